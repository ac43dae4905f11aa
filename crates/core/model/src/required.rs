//! The text that every result of a query contains, by which indexes and scans skip what cannot match.

use std::cmp::Reverse;

use memchr::memmem::Finder;

use crate::hazard::Hazards;
use crate::labels::LabelsRef;

/// A literal yields at most this many fragments, which bounds the lookups for a long one.
const MAX_FRAGMENTS: usize = 4;
/// A search makes one pass over the text for each literal.
const MAX_SEARCHED_LITERALS: usize = 16;

/// A *clause* is a list of literals of which every matching line contains at least one, unless it has a hazard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Clause<'a> {
    /// The alternatives.
    pub literals: Vec<RequiredLiteral<'a>>,
    /// The hazards that exempt a line.
    pub unless: Hazards,
}

/// A literal of a [`Clause`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequiredLiteral<'a> {
    /// The literal's bytes, in lowercase if `folded` is set.
    pub text: &'a [u8],
    /// Whether the literal is matched against the ASCII-lowercased line.
    pub folded: bool,
}

impl<'a> Clause<'a> {
    /// Returns weaker clauses, whose literals are the longest *fragments*: the substrings that `split` returns.
    pub fn fragments(&self, unless: Hazards, split: impl Fn(&'a [u8]) -> Vec<&'a [u8]>) -> Vec<Self> {
        let mut by_literal = Vec::new();
        for literal in &self.literals {
            let mut fragments = split(literal.text);
            fragments.retain(|fragment| !fragment.is_empty());
            fragments.sort_by_key(|fragment| Reverse(fragment.len()));
            by_literal.push(fragments);
        }

        let count = by_literal.iter().map(Vec::len).min().unwrap_or(0).min(MAX_FRAGMENTS);
        let clauses = (0..count).map(|position| {
            let literals = std::iter::zip(&self.literals, &by_literal)
                .map(|(literal, fragments)| RequiredLiteral { text: fragments[position], ..*literal });
            Self { literals: literals.collect(), unless }
        });
        clauses.collect()
    }

    /// Ranks clauses by their shortest literal. Ties go to the one that is cheaper to search for.
    pub(crate) fn selectivity(&self) -> impl Ord + use<> {
        let shortest_len = self.literals.iter().map(|literal| literal.text.len()).min();
        (shortest_len, Reverse(self.literals.len()), !self.is_folded())
    }

    fn is_folded(&self) -> bool {
        self.literals.iter().any(|literal| literal.folded)
    }
}

/// Searches many concatenated lines at once for the literals of a clause. That is far faster than testing each line.
#[derive(Clone, Debug)]
pub struct ClauseSearch {
    finders: Vec<Finder<'static>>,
    is_folded: bool,
    unless: Hazards,
}

impl ClauseSearch {
    /// Prepares the search for the most selective of `clauses`, if any is suitable.
    pub fn new(clauses: &[Clause<'_>]) -> Option<Self> {
        let suitable = clauses.iter().filter(|clause| clause.literals.len() <= MAX_SEARCHED_LITERALS);
        let clause = suitable.max_by_key(|clause| clause.selectivity())?;

        let is_folded = clause.is_folded();
        let finders = clause.literals.iter().map(|literal| {
            let text = if is_folded { literal.text.to_ascii_lowercase() } else { literal.text.to_vec() };
            Finder::new(&text).into_owned()
        });
        Some(Self { finders: finders.collect(), is_folded, unless: clause.unless })
    }

    /// Returns `false` if some of the `lines` may have a hazard, so that a search could miss them.
    pub fn applies_to(&self, lines: &[u8]) -> bool {
        !self.unless.iter().any(|hazard| hazard.may_occur_in(lines))
    }

    /// Calls `visit` with the offset of the next occurrence of a literal in `lines`. It returns the larger offset at which
    /// to continue, which is the end of that line.
    #[inline]
    pub fn for_each_hit(&self, lines: &[u8], mut visit: impl FnMut(usize) -> usize) {
        let lowercase: Vec<u8>;
        let mut text = lines;
        if self.is_folded {
            lowercase = lines.iter().map(u8::to_ascii_lowercase).collect();
            text = &lowercase;
        }

        let mut hits = [0; MAX_SEARCHED_LITERALS];
        let hits = &mut hits[..self.finders.len()];
        for (hit, finder) in hits.iter_mut().zip(&self.finders) {
            *hit = find_from(finder, text, 0);
        }

        while let Some(first) = hits.iter().copied().min()
            && first < text.len()
        {
            let next = visit(first);
            for (hit, finder) in hits.iter_mut().zip(&self.finders) {
                if *hit < next {
                    *hit = find_from(finder, text, next);
                }
            }
        }
    }

    /// Returns `false` if none of the `lines` satisfies the clause.
    pub fn may_match(&self, lines: &[u8]) -> bool {
        self.first_candidate(lines).is_some()
    }

    /// Returns the offset of the first literal in `lines`, or 0 if they may satisfy the clause without one.
    pub(crate) fn first_candidate(&self, lines: &[u8]) -> Option<usize> {
        let mut first = None;
        self.for_each_hit(lines, |hit| {
            first = Some(hit);
            lines.len()
        });
        first.or_else(|| (!self.applies_to(lines)).then_some(0))
    }
}

/// Returns the offset of the first occurrence at or after `from`, or the length of `text`.
#[inline]
fn find_from(finder: &Finder<'_>, text: &[u8], from: usize) -> usize {
    finder.find(&text[from..]).map_or(text.len(), |found| from + found)
}

/// The counterpart of a [`Clause`] for label filters and entry filters. A value that does not come from a stream label
/// occurs in the entry's structured metadata or in its line, so an index can locate it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RequiredValue {
    /// Every result has at least one of these.
    pub alternatives: Vec<ValueText>,
    /// The hazards that exempt an entry.
    pub unless: Hazards,
}

/// An alternative of a [`RequiredValue`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ValueText {
    /// Where the text is.
    pub place: ValuePlace,
    /// In a label, every byte satisfies [`RequiredValue::is_verbatim`].
    pub text: String,
}

/// Where an entry has a [`ValueText`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ValuePlace {
    /// It is the value of this label.
    Label(String),
    /// It is a substring of the value of this label, if ASCII case is ignored.
    InLabel(String),
    /// It is a substring of the line, of a structured metadata value or of a stream label value, after ASCII lowercasing.
    Anywhere,
    /// Like [`Self::Anywhere`], as whole [tokens](crate::token).
    Token,
}

impl RequiredValue {
    /// Requires one text, without exceptions.
    pub fn new(place: ValuePlace, text: &str) -> Self {
        Self { alternatives: vec![ValueText { place, text: text.to_owned() }], unless: Hazards::NONE }
    }

    /// Returns `true` if the stream's `labels` may supply the value. Its entries can then match without containing the
    /// value themselves, so an index must not be used to skip them.
    pub fn may_be_label(&self, labels: LabelsRef<'_>) -> bool {
        self.alternatives.iter().any(|value| value.may_be_label(labels))
    }

    /// Returns `true` for the bytes that JSON and logfmt encoders do not normally escape.
    pub fn is_verbatim(byte: u8) -> bool {
        byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte)
    }
}

impl ValueText {
    /// Returns the name of the label that has the text, unless it may be anywhere.
    pub fn label(&self) -> Option<&str> {
        match &self.place {
            ValuePlace::Label(name) | ValuePlace::InLabel(name) => Some(name),
            ValuePlace::Anywhere | ValuePlace::Token => None,
        }
    }

    /// See [`RequiredValue::may_be_label`].
    pub fn may_be_label(&self, labels: LabelsRef<'_>) -> bool {
        match self.label() {
            Some(name) => labels.get(name).is_some(),
            None => labels.iter().any(|(_, label)| label.to_ascii_lowercase().contains(&self.text)),
        }
    }
}
