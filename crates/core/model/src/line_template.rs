//! Line templates, and the evaluation of line filters on them.
//!
//! A *line template* is a line in which wildcards replace the numbers (`◦`) and hexadecimal IDs (`•`). A row group of 65,536
//! lines typically has a few thousand, and most filters have the same result for all lines of a template:
//!
//! ```text
//! line       12:00:03 retry 2 of 5 for trace 4bf92f3577b34da6
//! template   ◦:◦:◦ retry ◦ of ◦ for trace •
//!
//! |~ `retry \d+ of`    always
//! |= "retry 3"         maybe, so the lines are read
//! |= "timeout"         never
//! ```

mod column;
mod mention;

use std::sync::OnceLock;

pub use column::{TemplateColumn, WordSearch};
pub use mention::{Mention, NameSearch};
pub use skald_regex::Match;
use skald_regex::{Wildcard, WildcardRegex};

use crate::ansi;
use crate::line_filter::{LineFilter, LinePredicate};
use crate::required::ClauseSearch;

/// Stands for a run of digits. The bytes of the wildcards do not occur in UTF-8.
pub const NUMBER: Wildcard = Wildcard { byte: 0xff, alphabet: b"0123456789" };
/// Stands for hexadecimal digits that no other letter or digit adjoins, except for an `x` before them.
pub const HEX_ID: Wildcard = Wildcard { byte: 0xfe, alphabet: b"0123456789abcdefABCDEF" };

/// A filter whose longest verbatim fragment is shorter would leave most templates undecided.
const MIN_FRAGMENT_BYTES: usize = 3;
/// The searches of one predicate that are evaluated on templates, which bounds the memory of their automata.
const MAX_SEARCHES: usize = 32;

/// Returns `true` if `template` stands for `line`.
pub fn stands_for(template: &[u8], mut line: &[u8]) -> bool {
    for byte in template {
        let len = match [NUMBER, HEX_ID].iter().find(|wildcard| wildcard.byte == *byte) {
            Some(wildcard) => line.iter().take_while(|next| wildcard.alphabet.contains(next)).count(),
            None => usize::from(line.first() == Some(byte)),
        };
        if len == 0 {
            return false;
        }
        line = &line[len..];
    }
    line.is_empty()
}

/// Returns the parts of `text` that are in the template of every line that contains it, in the same case as in the line.
///
/// ```
/// let fragments = skald_model::line_template::verbatim_fragments(b"retry 3 of db");
/// assert_eq!(fragments, [&b"retry "[..], b" of "]);
/// ```
pub fn verbatim_fragments(text: &[u8]) -> Vec<&[u8]> {
    let mut is_masked = Vec::with_capacity(text.len());
    for run in text.chunk_by(|a, b| a.is_ascii_hexdigit() && b.is_ascii_hexdigit()) {
        let start = is_masked.len();
        let may_be_id = run[0].is_ascii_hexdigit()
            && text[..start].last().is_none_or(|before| *before == b'x' || !before.is_ascii_alphanumeric())
            && text.get(start + run.len()).is_none_or(|after| !after.is_ascii_alphanumeric());
        is_masked.extend(run.iter().map(|byte| may_be_id || byte.is_ascii_digit() || is_wildcard(*byte)));
    }

    let mut is_masked = is_masked.into_iter();
    text.split(|_| is_masked.next() == Some(true)).filter(|fragment| !fragment.is_empty()).collect()
}

/// Returns `true` if `byte` is that of a wildcard.
pub fn is_wildcard(byte: u8) -> bool {
    byte == NUMBER.byte || byte == HEX_ID.byte
}

/// A line predicate that is prepared for templates.
#[derive(Clone, Debug)]
pub struct TemplateFilter {
    all: Vec<Condition>,
}

#[derive(Clone, Debug)]
enum Condition {
    Search(Box<Search>),
    Not(Box<Condition>),
    Any(Vec<Condition>),
    Decolorized(Box<Condition>),
    /// Only the lines can tell.
    Opaque,
}

/// A substring or regex search.
#[derive(Clone, Debug)]
struct Search {
    filter: LineFilter,
    /// Finds the templates that may match, in the dictionary.
    words: WordSearch,
    /// Rules out more of them, once they are decoded.
    prefilter: ClauseSearch,
    /// Decides about the rest. It is compiled on first use, and `None` if it is too large.
    regex: OnceLock<Option<WildcardRegex>>,
}

impl TemplateFilter {
    /// Prepares `predicate`. Returns `None` if templates can decide none of its filters.
    pub fn new(predicate: &LinePredicate) -> Option<Self> {
        let mut searches = 0;
        let mut all: Vec<_> =
            predicate.all.iter().filter_map(|filter| Condition::new(filter, &mut searches)).collect();
        if all.is_empty() {
            return None;
        }
        if all.len() < predicate.all.len() {
            all.push(Condition::Opaque);
        }
        Some(Self { all })
    }

    /// Returns for each code of `templates` whether its lines match.
    pub fn evaluate(&self, templates: &TemplateColumn) -> Vec<Match> {
        combine(&self.all, templates, Match::Always, Match::min)
    }
}

fn combine(
    conditions: &[Condition],
    templates: &TemplateColumn,
    identity: Match,
    operator: impl Fn(Match, Match) -> Match,
) -> Vec<Match> {
    let mut combined = vec![identity; templates.code_count()];
    for condition in conditions {
        for (all, next) in combined.iter_mut().zip(condition.evaluate(templates)) {
            *all = operator(*all, next);
        }
    }
    combined
}

impl Condition {
    fn new(filter: &LineFilter, searches: &mut usize) -> Option<Self> {
        Some(match filter {
            LineFilter::Contains(_) | LineFilter::Matches(_) if *searches < MAX_SEARCHES => {
                *searches += 1;
                Self::Search(Box::new(Search::new(filter)?))
            }
            LineFilter::NotContains(needle) => {
                Self::Not(Self::new(&LineFilter::Contains(needle.clone()), searches)?.into())
            }
            LineFilter::NotMatches(regex) => {
                Self::Not(Self::new(&LineFilter::Matches(regex.clone()), searches)?.into())
            }
            LineFilter::Any(filters) => {
                Self::Any(filters.iter().map(|filter| Self::new(filter, searches)).collect::<Option<_>>()?)
            }
            LineFilter::Decolorized(filter) => Self::Decolorized(Self::new(filter, searches)?.into()),
            LineFilter::Contains(_) | LineFilter::Matches(_) | LineFilter::Custom(_) => return None,
        })
    }

    fn evaluate(&self, templates: &TemplateColumn) -> Vec<Match> {
        match self {
            Self::Search(search) => search.evaluate(templates),
            Self::Not(condition) => condition.evaluate(templates).into_iter().map(|result| !result).collect(),
            Self::Any(conditions) => combine(conditions, templates, Match::Never, Match::max),
            Self::Decolorized(condition) => {
                let mut results = condition.evaluate(templates);
                for (result, has_escape) in
                    results.iter_mut().zip(templates.map(&WordSearch::ALL, true, ansi::has_escape))
                {
                    if has_escape {
                        *result = Match::Maybe;
                    }
                }
                results
            }
            Self::Opaque => vec![Match::Maybe; templates.code_count()],
        }
    }
}

impl Search {
    fn new(filter: &LineFilter) -> Option<Self> {
        let clauses = filter.clauses();
        let mut fragments: Vec<_> =
            clauses.iter().flat_map(|clause| clause.fragments(clause.unless, verbatim_fragments)).collect();
        fragments
            .retain(|clause| clause.literals.iter().all(|literal| literal.text.len() >= MIN_FRAGMENT_BYTES));
        Some(Self {
            filter: filter.clone(),
            words: WordSearch::new(&clauses),
            prefilter: ClauseSearch::new(&fragments)?,
            regex: OnceLock::new(),
        })
    }

    fn evaluate(&self, templates: &TemplateColumn) -> Vec<Match> {
        let is_plain_literal = matches!(&self.filter, LineFilter::Contains(needle) if !needle.bytes().iter().copied().any(is_wildcard));
        let mut searcher = None;

        templates.map(&self.words, Match::Never, |template| {
            if is_plain_literal && self.filter.matches(template) {
                return Match::Always;
            }
            let Some(hint) = self.prefilter.first_candidate(template) else { return Match::Never };
            let Some(regex) = self.regex() else { return Match::Maybe };
            searcher.get_or_insert_with(|| regex.searcher([NUMBER, HEX_ID])).search_with_hint(template, hint)
        })
    }

    fn regex(&self) -> Option<&WildcardRegex> {
        let regex = self.regex.get_or_init(|| match &self.filter {
            LineFilter::Contains(needle) => WildcardRegex::for_literal(needle.bytes()),
            LineFilter::Matches(expression) => WildcardRegex::new(&expression.regex),
            _ => None,
        });
        regex.as_ref()
    }
}
