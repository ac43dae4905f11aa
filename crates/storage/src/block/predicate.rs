//! Line predicates prepared for page-level literal search.
//!
//! A *prefilter* is a set of literals of which every matching line contains at least one, such as `error` and `fatal`
//! for `|~ "error|fatal"`. The lines of a page are searched for these literals as a single buffer. Only the lines
//! with a hit are then tested against the full predicate.

use std::ops::Range;

use memchr::memmem::Finder;
use skald_model::LinePredicate;
use skald_model::line_filter::LineFilter;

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
    /// Whether the predicate is a single substring filter, so that a hit within a line needs no further test.
    is_exact: bool,
    is_trivial: bool,
    keys: LineIndexKeys,
}

impl PreparedPredicate {
    /// Extracts the prefilter literals and line index keys from `predicate`.
    pub fn new(predicate: &LinePredicate) -> Self {
        let literals = prefilter_literals(predicate);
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
    pub(crate) fn search(&self, page: &LinePage, rows: Range<u32>, mut visit: impl FnMut(Range<u32>)) {
        if self.is_trivial {
            visit(rows);
        } else if self.literals.is_empty() {
            for row in rows {
                if self.predicate.matches(page.line(row)) {
                    visit(row..row + 1);
                }
            }
        } else {
            self.search_literals(page, rows, visit);
        }
    }

    /// Like [`Self::search`], but tests only the lines in which a literal occurs.
    #[inline]
    fn search_literals(&self, page: &LinePage, mut rows: Range<u32>, mut visit: impl FnMut(Range<u32>)) {
        let Range { start, end } = page.data_range(&rows);
        let data = &page.data()[..end];

        // The offset of each literal's next occurrence, or `end`.
        let mut hits = [end; MAX_LITERALS];
        let hits = &mut hits[..self.literals.len()];
        for (hit, literal) in hits.iter_mut().zip(&self.literals) {
            *hit = find_from(literal, data, start);
        }

        while let Some(hit) = hits.iter().copied().min()
            && hit < end
        {
            let row = page.row_at(hit, rows.start);
            let line_end = page.data_range(&(row..row + 1)).end;
            // A hit may extend into the next line.
            let is_certain = self.is_exact && hit + self.literals[0].needle().len() <= line_end;
            if is_certain || self.predicate.matches(page.line(row)) {
                visit(row..row + 1);
            }

            // Continue after this line, and search again for each literal whose hit was in it.
            rows.start = row + 1;
            for (hit, literal) in hits.iter_mut().zip(&self.literals) {
                if *hit < line_end {
                    *hit = find_from(literal, data, line_end);
                }
            }
        }
    }
}

/// Returns the alternatives of the most selective clause that can serve as a prefilter, if there is one.
fn prefilter_literals(predicate: &LinePredicate) -> Vec<Finder<'static>> {
    // Clauses are ordered by selectivity, highest first.
    for clause in predicate.required_needles() {
        if clause.len() <= MAX_LITERALS && clause.iter().all(|needle| !needle.bytes().is_empty()) {
            return clause.iter().map(|needle| needle.finder().clone()).collect();
        }
    }
    Vec::new()
}

/// Returns the offset of the first occurrence of `literal` at or after `from`, or the length of `data`.
#[inline]
fn find_from(literal: &Finder<'_>, data: &[u8], from: usize) -> usize {
    literal.find(&data[from..]).map_or(data.len(), |found| from + found)
}
