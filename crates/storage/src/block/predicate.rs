//! Line predicates prepared for page-level literal search.

use memchr::memmem::Finder;
use skald_model::LinePredicate;
use skald_model::line_filter::LineFilter;

use super::line_index::LineIndexKeys;

/// Maximum number of alternatives in a prefilter clause. Without such a clause, every line is tested.
const MAX_LITERALS: usize = 8;

/// A line predicate with its prefilter literals and line index keys. Built once per query.
#[derive(Clone, Debug)]
pub struct PreparedPredicate {
    predicate: LinePredicate,
    /// Every matching line contains at least one of these. Empty if there is no prefilter.
    literals: Vec<Finder<'static>>,
    /// Every line that contains a literal matches.
    is_exact: bool,
    is_trivial: bool,
    keys: LineIndexKeys,
}

impl PreparedPredicate {
    /// Extracts the prefilter literals and line index keys from `predicate`.
    pub fn new(predicate: &LinePredicate) -> Self {
        let clauses = predicate.required_needles();
        // Clauses are ordered by selectivity, highest first.
        let clause =
            clauses.iter().find(|c| c.len() <= MAX_LITERALS && c.iter().all(|n| !n.bytes().is_empty()));
        let literals: Vec<_> =
            clause.map(|c| c.iter().map(|n| n.finder().clone()).collect()).unwrap_or_default();
        let is_exact = matches!(&predicate.all[..], [LineFilter::Contains(_)]) && !literals.is_empty();
        Self {
            literals,
            is_exact,
            is_trivial: predicate.is_trivial(),
            keys: LineIndexKeys::new(predicate),
            predicate: predicate.clone(),
        }
    }

    /// Returns a predicate that matches every line.
    pub fn all() -> Self {
        Self::new(&LinePredicate::default())
    }

    /// Returns `true` if every line matches.
    pub fn is_trivial(&self) -> bool {
        self.is_trivial
    }

    /// Returns the keys for probing the line index.
    pub fn keys(&self) -> &LineIndexKeys {
        &self.keys
    }

    pub(crate) fn literals(&self) -> &[Finder<'static>] {
        &self.literals
    }

    #[inline]
    pub(crate) fn matches(&self, line: &[u8]) -> bool {
        self.is_trivial || self.predicate.matches(line)
    }

    /// Like [`Self::matches`], for a line that is known to contain one of the literals.
    #[inline]
    pub(crate) fn matches_hit(&self, line: &[u8]) -> bool {
        self.is_exact || self.predicate.matches(line)
    }
}
