//! One version of a table, with what the planning of queries and rewrites needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use skald_model::{Selector, TimeRange};

use super::action::Metadata;
use super::entry::{BlockEntry, text_bytes, tree_bytes};
use crate::block::BlockSummary;

/// The version of a table that does not exist yet.
pub const NO_VERSION: i64 = -1;

/// The application id of all rewrites. Its version grows with each, so that of two with the same base one wins.
pub(super) const REWRITES: &str = "skald.rewrite";

/// The application id whose version is the generation of the tenant's delete requests.
pub(super) const DELETES: &str = "skald.deletes";

/// The application id of reset commits. The state of such a version is in its checkpoint alone, not derived from earlier commits.
pub(super) const RESETS: &str = "skald.reset";

/// The application id whose version names the last list of blocks that was handed over to the archive.
pub const ARCHIVE_APP: &str = "skald.archive";

/// The prefix of application ids that mark a break in a table's history. The version counts the earlier table versions whose
/// entries are accounted for: all up to the restored one after a restore, those before the first lost commit after a loss of commits,
/// and none after a repair that gave up a block.
const FORK_PREFIX: &str = "skald.fork.";

/// Returns a new application id with [`FORK_PREFIX`].
pub(super) fn new_fork_id() -> String {
    format!("{FORK_PREFIX}{:016x}", skald_runtime::random())
}

/// The prefix of ingesters' application ids. Each process start uses a new id, so checkpoints expire the old ones.
pub const INGESTER_APP_PREFIX: &str = "skald-ingester-";

/// A table at one version. Immutable; sharing it is cheap.
#[derive(Clone, Debug, PartialEq)]
pub struct Snapshot {
    /// The Delta version; [`NO_VERSION`] while there is no table.
    pub version: i64,
    /// All blocks, in order of their path, and so of their day.
    pub blocks: Arc<[Arc<BlockEntry>]>,
    /// For each application id the newest version of it that is committed.
    pub txns: Arc<BTreeMap<String, i64>>,
    /// The schema and the properties; `None` while there is no table.
    pub(super) metadata: Option<Arc<Metadata>>,
    blocks_bytes: usize,
}

/// The changes that one commit makes.
#[derive(Clone, Debug, Default)]
pub(super) struct Changes {
    pub(super) version: i64,
    pub(super) adds: Vec<Arc<BlockEntry>>,
    pub(super) removes: Vec<String>,
    pub(super) txns: Vec<(String, i64)>,
    pub(super) metadata: Option<Arc<Metadata>>,
}

impl Changes {
    /// Returns true if readers must load this version from its checkpoint.
    pub(super) fn is_reset(&self) -> bool {
        self.txns.iter().any(|(id, _)| id == RESETS)
    }

    /// Returns true if the commit is a rewrite.
    pub(super) fn is_rewrite(&self) -> bool {
        self.txns.iter().any(|(id, _)| id == REWRITES)
    }
}

impl Snapshot {
    /// The table that does not exist yet.
    pub fn empty() -> Self {
        Self::new(NO_VERSION, Vec::new(), BTreeMap::new())
    }

    /// A version with `blocks`, in any order.
    pub fn new(version: i64, mut blocks: Vec<Arc<BlockEntry>>, txns: BTreeMap<String, i64>) -> Self {
        blocks.sort_by(|a, b| a.path.cmp(&b.path));
        let blocks_bytes = blocks.iter().map(|b| b.memory_bytes()).sum();
        Self { version, blocks: blocks.into(), txns: Arc::new(txns), metadata: None, blocks_bytes }
    }

    /// Returns the table's UUID; `None` while there is no table.
    pub fn table_id(&self) -> Option<&str> {
        self.metadata.as_ref().map(|metadata| metadata.id.as_str())
    }

    /// Returns true if this is a later state of `earlier`, reached without losing data, so that a copy of `earlier` is dispensable.
    pub(super) fn supersedes(&self, earlier: &Self) -> bool {
        let forks = |of: &Self, other: &Self| -> Vec<i64> {
            let own = of.txns.iter().filter(|(id, _)| id.starts_with(FORK_PREFIX) && other.txn(id).is_none());
            own.map(|(_, shared_versions)| *shared_versions).collect()
        };
        let is_same = || self.blocks.iter().all(|block| earlier.block(&block.path).is_some());
        // Without an id, `earlier` is empty or its log is unreadable.
        earlier.table_id().is_none_or(|id| self.table_id() == Some(id))
            && (self.version > earlier.version
                || self.version == earlier.version && (earlier.blocks.is_empty() || is_same()))
            && forks(earlier, self).is_empty()
            && forks(self, earlier).iter().all(|shared_versions| *shared_versions > earlier.version)
    }

    /// Returns the same version without the blocks at `paths`.
    #[must_use]
    pub fn without(&self, paths: Vec<String>) -> Self {
        self.after(&[Changes { version: self.version, removes: paths, ..Changes::default() }])
    }

    /// The block at `path`.
    pub fn block(&self, path: &str) -> Option<&Arc<BlockEntry>> {
        let at = self.blocks.binary_search_by(|b| b.path.as_str().cmp(path)).ok()?;
        Some(&self.blocks[at])
    }

    /// The blocks of a day.
    pub fn of_day(&self, date: i32) -> &[Arc<BlockEntry>] {
        let start = self.blocks.partition_point(|b| b.date < date);
        let count = self.blocks[start..].partition_point(|b| b.date == date);
        &self.blocks[start..start + count]
    }

    /// The newest committed version of the application `id`.
    pub fn txn(&self, id: &str) -> Option<i64> {
        self.txns.get(id).copied()
    }

    /// The generation of the tenant's delete requests; 0 when there never were any.
    pub fn deletes(&self) -> u64 {
        self.txn(DELETES).and_then(|g| u64::try_from(g).ok()).unwrap_or(0)
    }

    /// Returns the blocks that may hold entries in `range` of streams that one of `selectors` matches; without selectors,
    /// of any streams.
    pub fn select<'a>(
        &'a self,
        range: TimeRange,
        selectors: &'a [Selector],
    ) -> impl Iterator<Item = &'a Arc<BlockEntry>> {
        let may_hold = move |summary: &BlockSummary| match selectors {
            [] => summary.may_hold(&Selector::default(), range),
            some => some.iter().any(|s| summary.may_hold(s, range)),
        };
        self.blocks.iter().filter(move |b| may_hold(&b.summary))
    }

    /// The table after the commits of `log`, which follow on this version in order.
    pub(super) fn after(&self, log: &[Changes]) -> Self {
        let Some(last) = log.last() else { return self.clone() };
        let mut txns = Arc::clone(&self.txns);
        for (id, version) in log.iter().flat_map(|c| &c.txns) {
            Arc::make_mut(&mut txns).insert(id.clone(), *version);
        }
        let (blocks, blocks_bytes) = self.blocks_after(log);
        let metadata = log.iter().rev().find_map(|changes| changes.metadata.as_ref());
        let metadata = metadata.or(self.metadata.as_ref()).cloned();
        Self { version: last.version, blocks, txns, metadata, blocks_bytes }
    }

    /// The blocks after `log` and their bytes in memory.
    fn blocks_after(&self, log: &[Changes]) -> (Arc<[Arc<BlockEntry>]>, usize) {
        // The last word on each path: there (with its entry) or gone.
        let mut changed: BTreeMap<&str, Option<&Arc<BlockEntry>>> = BTreeMap::new();
        for changes in log {
            changed.extend(changes.removes.iter().map(|path| (path.as_str(), None)));
            changed.extend(changes.adds.iter().map(|block| (block.path.as_str(), Some(block))));
        }
        if changed.is_empty() {
            return (Arc::clone(&self.blocks), self.blocks_bytes);
        }
        let mut bytes = self.blocks_bytes;
        bytes += changed.values().flatten().map(|b| b.memory_bytes()).sum::<usize>();
        let mut blocks = Vec::with_capacity(self.blocks.len() + changed.len());
        let mut changed = changed.into_iter().peekable();
        for block in self.blocks.iter() {
            while let Some((_, new)) = changed.next_if(|(path, _)| *path < block.path.as_str()) {
                blocks.extend(new.cloned());
            }
            match changed.next_if(|(path, _)| *path == block.path) {
                Some((_, new)) => {
                    bytes -= block.memory_bytes();
                    blocks.extend(new.cloned());
                }
                None => blocks.push(Arc::clone(block)),
            }
        }
        blocks.extend(changed.filter_map(|(_, new)| new.cloned()));
        (blocks.into(), bytes)
    }

    /// Bytes in memory, about.
    pub(super) fn memory_bytes(&self) -> usize {
        let txns = tree_bytes(self.txns.len(), size_of::<String>() + size_of::<i64>());
        let names = self.txns.keys().map(|id| text_bytes(id)).sum::<usize>();
        let metadata = self.metadata.as_ref().map_or(0, |metadata| 512 + metadata.schema_string.len());
        256 + self.blocks_bytes + 8 * self.blocks.len() + txns + names + metadata
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn entry(n: u8) -> Arc<BlockEntry> {
        Arc::new(BlockEntry {
            path: format!("b{n:03}"),
            date: 0,
            summary: Default::default(),
            origin: Default::default(),
        })
    }

    fn changes(version: i64, add: &BTreeSet<u8>, remove: &BTreeSet<u8>) -> Changes {
        Changes {
            version,
            adds: add.iter().map(|n| entry(*n)).collect(),
            // One commit never names a path twice.
            removes: remove.difference(add).map(|n| entry(*n).path.clone()).collect(),
            txns: vec![("a".into(), version)],
            metadata: None,
        }
    }

    proptest! {
        #[test]
        fn commits_one_by_one_or_together_give_the_model(
            log in prop::collection::vec((prop::collection::btree_set(0u8..40, 0..6), prop::collection::btree_set(0u8..40, 0..6)), 1..12),
            cut in 0usize..12,
        ) {
            let mut model = BTreeSet::new();
            let log: Vec<Changes> = log.iter().enumerate().map(|(i, (add, remove))| {
                model.retain(|n| !remove.contains(n));
                model.extend(add);
                changes(i as i64, add, remove)
            }).collect();
            let cut = cut.min(log.len());
            let together = Snapshot::empty().after(&log);
            let in_two = Snapshot::empty().after(&log[..cut]).after(&log[cut..]);
            let paths: Vec<String> = model.into_iter().map(|n| entry(n).path.clone()).collect();
            prop_assert_eq!(together.blocks.iter().map(|b| b.path.clone()).collect::<Vec<_>>(), paths);
            prop_assert_eq!(together.version, log.len() as i64 - 1);
            prop_assert_eq!(together.txn("a"), Some(together.version));
            prop_assert!(together.blocks.iter().all(|b| together.block(&b.path).is_some()));
            prop_assert_eq!(&together, &in_two);
            let anew = Snapshot::new(together.version, together.blocks.to_vec(), (*together.txns).clone());
            prop_assert_eq!(&together, &anew);
        }
    }
}
