//! Cache of the blocks' push lists.
//!
//! A block's [`PushList`] holds the IDs of the pushes that it contains, per stream. A replica uses these
//! lists to detect pushes that another has already flushed.

use std::collections::VecDeque;

use rustc_hash::FxHashSet;
use skald_storage::block::PushList;

/// The push lists that an ingester has read from blocks, in insertion order.
#[derive(Debug, Default)]
pub struct PushListCache {
    paths: FxHashSet<String>,
    lists: VecDeque<CachedList>,
    /// Index of the front of `lists`. Indexes are stable across evictions and never reused.
    first_index: u64,
    /// A table version that has the pushes of all lists.
    pub(crate) version: Option<i64>,
}

/// The push lists that a tenant's queries have read. Flushes keep their own, so that neither waits for the other.
#[derive(Debug, Default)]
pub(crate) struct QueryLists {
    pub(crate) cache: PushListCache,
    /// Queries try once per table version, so that a store that hangs does not delay them all.
    pub(crate) attempted_version: Option<i64>,
}

#[derive(Debug)]
struct CachedList {
    path: String,
    /// Unix second in which the block's newest entry was received.
    max_received: i64,
    pushes: PushList,
}

impl PushListCache {
    /// Returns `true` if the list of the block at `path` is cached.
    pub fn contains(&self, path: &str) -> bool {
        self.paths.contains(path)
    }

    /// Caches the list of the block at `path`, unless it is already cached. `max_received` is the Unix second
    /// in which the block's newest entry was received.
    pub fn insert(&mut self, path: &str, max_received: i64, pushes: PushList) {
        if self.paths.insert(path.to_owned()) {
            self.lists.push_back(CachedList { path: path.to_owned(), max_received, pushes });
        }
    }

    /// Returns an empty cache that skips the blocks whose lists this one has.
    pub(crate) fn for_later_blocks(&self) -> Self {
        Self { paths: self.paths.clone(), ..Self::default() }
    }

    /// Takes the contents of the lists. Their blocks still count as read.
    pub(crate) fn take_pushes(&mut self) -> Vec<PushList> {
        self.lists.iter_mut().map(|list| std::mem::take(&mut list.pushes)).collect()
    }

    /// Returns the lists from index `from` onward.
    pub(crate) fn iter_from(&self, from: u64) -> impl Iterator<Item = &PushList> {
        let skip = from.saturating_sub(self.first_index) as usize;
        self.lists.iter().skip(skip).map(|list| &list.pushes)
    }

    /// Returns the index of the next list to be inserted.
    pub(crate) fn next_index(&self) -> u64 {
        self.first_index + self.lists.len() as u64
    }

    /// Evicts lists from the front, stopping at the first block with an entry received in or after `second`.
    pub(crate) fn evict_before(&mut self, second: i64) {
        while let Some(oldest) = self.lists.front()
            && oldest.max_received < second
        {
            self.paths.remove(&oldest.path);
            self.lists.pop_front();
            self.first_index += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iterates_incrementally_and_evicts_old_lists() {
        let mut lists = PushListCache::default();
        lists.insert("a", 5, PushList::default());
        lists.insert("b", 9, PushList::default());
        lists.insert("a", 5, PushList::default());
        assert_eq!((lists.iter_from(0).count(), lists.next_index()), (2, 2));
        lists.evict_before(6);
        assert!(!lists.contains("a") && lists.contains("b"));
        lists.insert("c", 9, PushList::default());
        assert_eq!((lists.iter_from(2).count(), lists.next_index()), (1, 3));
        assert_eq!(lists.iter_from(0).count(), 2, "an evicted index starts at the oldest cached list");
    }
}
