//! Line predicates prepared for page-level literal search.
//!
//! The lines of a page are searched as a single buffer for the literals of one clause, such as `error` and `fatal` for
//! `|~ "error|fatal"`. Only the lines with a hit are then tested against the full predicate.

use std::ops::Range;

use skald_model::line_filter::LineFilter;
use skald_model::{ClauseSearch, LinePredicate};

use super::decode::LinePage;
use super::line_index::LineIndexKeys;

/// A line predicate with its prefilter literals and line index keys. Built once per query.
#[derive(Clone, Debug)]
pub struct PreparedPredicate {
    predicate: LinePredicate,
    /// `None` if every line must be tested.
    prefilter: Option<ClauseSearch>,
    /// The length of the literal, if the predicate is a single substring filter. A hit within a line then needs no test.
    exact_len: Option<usize>,
    is_trivial: bool,
    keys: LineIndexKeys,
}

impl PreparedPredicate {
    /// Extracts the prefilter literals and line index keys from `predicate`.
    pub fn new(predicate: &LinePredicate) -> Self {
        let exact_len = match &predicate.all[..] {
            [LineFilter::Contains(needle)] => Some(needle.bytes().len()),
            _ => None,
        };
        Self {
            prefilter: ClauseSearch::new(&predicate.clauses()),
            exact_len,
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

        let Range { start, end } = page.data_range(&rows);
        let lines = &page.data()[start..end];
        let Some(prefilter) =
            self.prefilter.as_ref().filter(|search| rows.len() > 1 && search.applies_to(lines))
        else {
            for row in rows.filter(|row| self.predicate.matches(page.line(*row))) {
                visit(row..row + 1);
            }
            return;
        };

        prefilter.for_each_hit(lines, |hit| {
            let row = page.row_at(start + hit, rows.start);
            let line_end = page.data_range(&(row..row + 1)).end - start;
            // A hit may extend into the next line.
            let is_certain = self.exact_len.is_some_and(|len| hit + len <= line_end);
            if is_certain || self.predicate.matches(page.line(row)) {
                visit(row..row + 1);
            }

            rows.start = row + 1;
            line_end
        });
    }
}
