//! Prunes the batches in which no entry can match a query.
//!
//! The ID filter of a batch decides first. If it cannot, the *body* of the batch is searched, which is one buffer with all of its lines.

use std::sync::Arc;

use skald_model::{ClauseSearch, LinePredicate, RequiredValue};
use skald_storage::block::{IdSearch, LineIndexKeys};

use super::sources::Sources;
use crate::memtable::{Memtable, Row};

/// Entire bodies are searched only if the query selects at least one in this many rows.
const SEARCH_RATIO: usize = 8;

/// Decides once for each batch, when the query reaches its first row.
pub(super) struct Prefilter<'a> {
    memtables: &'a [Arc<Memtable>],
    ids: IdSearch,
    /// A matching line contains at least one literal of each clause.
    search: Option<ClauseSearch>,
    /// The decisions so far, by memtable and batch. Empty if there is nothing to decide by.
    cache: Vec<Vec<Option<bool>>>,
}

impl<'a> Prefilter<'a> {
    pub(super) fn new(
        memtables: &'a [Arc<Memtable>],
        predicate: &LinePredicate,
        values: &[RequiredValue],
        sources: &Sources<'_>,
    ) -> Self {
        let mut ids = IdSearch::default();
        ids.require(&LineIndexKeys::new(predicate));
        for value in values {
            // A label can satisfy the filter for entries that lack the value.
            if !sources.list.iter().any(|source| value.may_be_label(source.stream.labels.as_ref())) {
                ids.require(&LineIndexKeys::for_value(value));
            }
        }

        let selected_rows: usize = sources.list.iter().map(|source| source.rows().len()).sum();
        // The bodies also have the lines of the streams and pushes that a memtable hides from this query.
        let batches = memtables.iter().flat_map(|memtable| memtable.batches().iter());
        let total_rows: usize = batches.map(|buffered| buffered.batch.entries.refs.len()).sum();
        let is_worthwhile = selected_rows * SEARCH_RATIO >= total_rows;
        let search = if is_worthwhile { ClauseSearch::new(&predicate.clauses()) } else { None };

        let mut cache = Vec::new();
        if search.is_some() || !ids.is_empty() {
            cache.extend(memtables.iter().map(|memtable| vec![None; memtable.batches().len()]));
        }
        Self { memtables, ids, search, cache }
    }

    /// Returns `true` if the query requires an ID that no batch has, so that its rows need not be visited.
    pub(super) fn rules_out_all(&mut self) -> bool {
        if self.ids.is_empty() {
            return false;
        }
        let memtables = self.memtables.iter().enumerate();
        let mut batches = memtables.flat_map(|(index, memtable)| {
            (0..memtable.batches().len() as u32).map(move |batch| (index, batch))
        });
        !batches.any(|(memtable, batch)| self.may_match_in(memtable, batch))
    }

    #[inline]
    pub(super) fn may_match(&mut self, memtable: usize, row: &Row) -> bool {
        self.cache.is_empty() || self.may_match_in(memtable, row.batch)
    }

    #[inline]
    fn may_match_in(&mut self, memtable: usize, batch: u32) -> bool {
        *self.cache[memtable][batch as usize].get_or_insert_with(|| {
            let buffered = self.memtables[memtable].batches().get(batch);
            buffered.may_have(&self.ids)
                && self.search.as_ref().is_none_or(|search| search.may_match(&buffered.batch.entries.body))
        })
    }
}
