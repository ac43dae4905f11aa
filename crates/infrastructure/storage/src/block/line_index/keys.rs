//! Line index lookup keys, extracted once per query and evaluated against each block.
//!
//! Line indexes are probed with the literals that a matching line must contain. For example, the filters
//! `|= "timeout" |= "disk" or "socket"` yield the clauses `[timeout]` and `[disk, socket]`. The candidates are
//! then `pages(timeout) ∩ (pages(disk) ∪ pages(socket))`.

use std::convert::Infallible;
use std::ops::BitAnd;

use skald_model::required::RequiredLiteral;
use skald_model::{Hazard, Hazards, LineFilter, LinePredicate, RequiredValue, ValuePlace, ValueText};

use super::{IndexKind, LINE_INDEXES, LoadedIndex, PageSet, ids};
use crate::block::fetched::FetchedBytes;

/// The strings that a matching entry must contain, in conjunctive normal form. Empty if no index can prune.
#[derive(Clone, Debug, Default, Hash)]
pub struct LineIndexKeys {
    /// All clauses must hold. A clause holds if at least one of its literals occurs.
    clauses: Vec<Vec<Literal>>,
}

/// A search string.
#[derive(Clone, Debug, Hash)]
pub(super) struct Literal {
    pub(super) text: Box<[u8]>,
    pub(super) kind: LiteralKind,
}

/// Where and how a [`Literal`] occurs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum LiteralKind {
    /// Anywhere in the line.
    Substring,
    /// Anywhere in the ASCII-lowercased line.
    FoldedSubstring,
    /// As a whole structured metadata value or field of the line.
    Value,
    /// Anywhere in a structured metadata value or field of the line, in any ASCII case.
    InValue,
    /// Anywhere in the ASCII-lowercased line or structured metadata values.
    Anywhere,
    /// The same, as whole [tokens](skald_model::token).
    Token,
    /// Not a string, but a line with this hazard.
    Hazard(Hazard),
}

impl Literal {
    /// Returns `true` if a line may spell the literal with JSON escapes.
    pub(super) fn is_parsed(&self) -> bool {
        matches!(self.kind, LiteralKind::Value | LiteralKind::InValue)
    }

    pub(super) fn is_anywhere(&self) -> bool {
        matches!(self.kind, LiteralKind::Anywhere | LiteralKind::Token)
    }

    /// Returns `true` if no letter or digit continues it.
    pub(super) fn is_whole(&self) -> bool {
        matches!(self.kind, LiteralKind::Value | LiteralKind::Token)
    }

    pub(super) fn hazard(&self) -> Option<Hazard> {
        if let LiteralKind::Hazard(hazard) = self.kind { Some(hazard) } else { None }
    }

    /// Returns `true` if some index can look up the literal.
    fn is_indexed(&self) -> bool {
        LINE_INDEXES.iter().any(|kind| (kind.can_prune)(self))
    }
}

impl From<RequiredLiteral<'_>> for Literal {
    fn from(required: RequiredLiteral<'_>) -> Self {
        let kind = if required.folded { LiteralKind::FoldedSubstring } else { LiteralKind::Substring };
        Self { text: required.text.into(), kind }
    }
}

impl From<&ValueText> for Literal {
    fn from(value: &ValueText) -> Self {
        let kind = match value.place {
            ValuePlace::Label(_) => LiteralKind::Value,
            ValuePlace::InLabel(_) => LiteralKind::InValue,
            ValuePlace::Anywhere => LiteralKind::Anywhere,
            ValuePlace::Token => LiteralKind::Token,
        };
        Self { text: value.text.as_bytes().into(), kind }
    }
}

/// Returns a clause in which each hazard is one more alternative.
fn with_hazards(literals: impl IntoIterator<Item = impl Into<Literal>>, hazards: Hazards) -> Vec<Literal> {
    let hazards =
        hazards.iter().map(|hazard| Literal { text: Box::default(), kind: LiteralKind::Hazard(hazard) });
    literals.into_iter().map(Into::into).chain(hazards).collect()
}

/// A lookup of strings that a matching entry must contain.
#[derive(Clone, Debug, Hash)]
pub struct LineSearch {
    /// What to look up.
    pub keys: LineIndexKeys,
    /// Set if the string comes from a filter such as `| json | user="eve"` or `|= anywhere("eve")`. The search
    /// does not apply to streams whose labels may satisfy the filter, because their entries can pass it without
    /// containing the value.
    pub unless_label: Option<RequiredValue>,
}

impl LineSearch {
    /// Returns the searches for the required `values` of a query and for the keys of its line filters, except those that cannot prune.
    pub fn for_query(values: &[RequiredValue], line: LineIndexKeys) -> Vec<Self> {
        let values = values
            .iter()
            .map(|value| Self { keys: LineIndexKeys::for_value(value), unless_label: Some(value.clone()) });
        values
            .chain([Self { keys: line, unless_label: None }])
            .filter(|search| !search.keys.is_empty())
            .collect()
    }
}

impl LineIndexKeys {
    /// Extracts the keys of `predicate`.
    pub fn new(predicate: &LinePredicate) -> Self {
        let clauses = predicate.clauses().into_iter();
        let mut clauses: Vec<_> =
            clauses.map(|clause| with_hazards(clause.literals, clause.unless)).collect();

        let to_literal = |token: &String| Literal { text: token.as_bytes().into(), kind: LiteralKind::Token };
        for filter in &predicate.all {
            if let LineFilter::Matches(regex) = filter {
                clauses.extend(regex.tokens.iter().map(|tokens| tokens.iter().map(to_literal).collect()));
            }
        }
        Self::from_clauses(clauses)
    }

    /// Extracts the keys of a required value.
    pub fn for_value(required: &RequiredValue) -> Self {
        Self::from_clauses(vec![with_hazards(&required.alternatives, required.unless)])
    }

    fn from_clauses(mut clauses: Vec<Vec<Literal>>) -> Self {
        // A literal that no index knows may occur in any page, so its clause cannot prune.
        clauses.retain(|clause| !clause.is_empty() && clause.iter().all(Literal::is_indexed));
        Self { clauses }
    }

    /// Returns `true` if no index can prune any page.
    pub fn is_empty(&self) -> bool {
        self.clauses.is_empty()
    }

    /// Returns `true` if an index of this kind can help to prune pages.
    pub fn uses(&self, kind: &IndexKind) -> bool {
        self.literals().any(kind.can_prune)
    }

    /// Returns `true` if every match must contain one of a few IDs, which is highly selective.
    pub fn requires_id(&self) -> bool {
        self.clauses.iter().any(|clause| {
            clause.iter().filter(|literal| literal.hazard().is_none()).all(ids::ID_FILTER.can_prune)
        })
    }

    pub(super) fn clauses(&self) -> &[Vec<Literal>] {
        &self.clauses
    }

    pub(super) fn literals(&self) -> impl Iterator<Item = &Literal> {
        self.clauses.iter().flatten()
    }
}

/// A lookup of [`LineIndexKeys`] in the indexes of one block. There may be false positives, but no false negatives.
#[derive(Clone, Debug)]
pub struct PageProbe {
    /// The candidate pages of each literal, by clause. `None` until an index has pruned for the literal.
    clauses: Vec<Vec<Option<PageSet>>>,
}

impl PageProbe {
    /// Starts a lookup in which all pages are candidates.
    pub fn new(keys: &LineIndexKeys) -> Self {
        Self { clauses: keys.clauses.iter().map(|clause| vec![None; clause.len()]).collect() }
    }

    /// Narrows the candidates with `index`. `fetched` should contain its [`LoadedIndex::missing_ranges`].
    pub fn apply(&mut self, keys: &LineIndexKeys, index: &LoadedIndex, fetched: &FetchedBytes) {
        let Ok(()) = self
            .narrow::<Infallible>(keys, index.kind, |literal| Ok(index.candidate_pages(literal, fetched)));
    }

    /// Narrows the candidates of each literal that an index of this `kind` can look up.
    pub(super) fn narrow<E>(
        &mut self,
        keys: &LineIndexKeys,
        kind: &IndexKind,
        mut lookup: impl FnMut(&Literal) -> Result<PageSet, E>,
    ) -> Result<(), E> {
        for (literal, pages) in keys.literals().zip(self.clauses.iter_mut().flatten()) {
            if (kind.can_prune)(literal) {
                let found = lookup(literal)?;
                *pages = match pages.take() {
                    Some(previous) => Some(previous & found),
                    None => Some(found),
                };
            }
        }
        Ok(())
    }

    /// Returns the candidate pages, or `None` if all pages are candidates.
    pub fn pages(&self) -> Option<PageSet> {
        self.clauses.iter().filter_map(|clause| clause_pages(clause)).reduce(BitAnd::bitand)
    }
}

/// Returns the pages that may have any literal of a clause, or `None` if one of them may be anywhere.
fn clause_pages(literals: &[Option<PageSet>]) -> Option<PageSet> {
    let (first, rest) = literals.split_first()?;
    let mut union = first.clone()?;
    for pages in rest {
        union = union | pages.clone()?;
    }
    Some(union)
}
