//! Line predicates prepared for page-level literal search.
//!
//! The lines of a page are searched for literals as a single buffer. Only hits are mapped back to lines.

use memchr::memmem::Finder;
use skald_model::LinePredicate;
use skald_model::line_filter::LineFilter;
use std::ops::Range;

use super::decode::LinePage;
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

    /// Calls `visit` with the `rows` of `page` that match, in order.
    pub(crate) fn search(&self, page: &LinePage, mut rows: Range<u32>, mut visit: impl FnMut(Range<u32>)) {
        if self.is_trivial {
            return visit(rows);
        }
        if self.literals.is_empty() {
            return rows
                .filter(|row| self.predicate.matches(page.line(*row)))
                .for_each(|row| visit(row..row + 1));
        }
        let Range { start: mut offset, end } = page.data_range(&rows);
        let data = &page.data()[..end];
        let find =
            |literal: &Finder<'_>, from: usize| literal.find(&data[from..]).map_or(end, |found| from + found);
        // The offset of each literal's next occurrence, or `end`.
        let mut hits = [end; MAX_LITERALS];
        hits.iter_mut().zip(&self.literals).for_each(|(hit, literal)| *hit = find(literal, offset));
        while let Some(hit) = hits[..self.literals.len()].iter().copied().min().filter(|hit| *hit < end) {
            let row = page.row_at(hit, rows.start);
            offset = page.data_range(&(row..row + 1)).end;
            // A hit may extend into the next line.
            let is_certain = self.is_exact && hit + self.literals[0].needle().len() <= offset;
            if is_certain || self.predicate.matches(page.line(row)) {
                visit(row..row + 1);
            }
            rows.start = row + 1;
            for (hit, literal) in hits.iter_mut().zip(&self.literals).filter(|(hit, _)| **hit < offset) {
                *hit = find(literal, offset);
            }
        }
    }
}
