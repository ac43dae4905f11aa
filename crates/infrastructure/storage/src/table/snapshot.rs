//! Table snapshots: the state of a Delta table at one version, used to plan queries and rewrites.
//!
//! Besides its blocks, a table has *transactions*: version numbers that commits store under an application ID.
//! Skald uses them as named counters and markers.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use skald_model::{Selector, TimeRange};

use super::action::Metadata;
use super::entry::{BlockEntry, btree_heap_bytes, string_heap_bytes};
use crate::block::BlockSummary;

/// The version of a table that does not exist yet.
pub const NO_VERSION: i64 = -1;

/// The application ID that marks a commit as a rewrite. Each rewrite increments its version.
pub(super) const REWRITE_APP_ID: &str = "skald.rewrite";

/// The application ID whose version is the generation (version number) of the tenant's list of delete
/// requests.
pub(super) const DELETES_APP_ID: &str = "skald.deletes";

/// The application ID of reset commits. The state at such a version comes only from its checkpoint, not from
/// earlier commits.
pub(super) const RESET_APP_ID: &str = "skald.reset";

/// The application ID whose version identifies the latest list of blocks handed over to the archive.
pub const ARCHIVE_APP_ID: &str = "skald.archive";

/// The prefix of application IDs that mark a *fork*: a restore or a data loss, after which the table may lack
/// entries that a backup of it still has.
///
/// The transaction version is the number of table versions, counted from version 0, that the fork leaves
/// intact. Only a backup of one of these versions is safe to overwrite. The intact versions are:
/// * after a restore, all versions up to the restored one;
/// * after lost commits, the versions before the first lost one;
/// * after a repair that discarded a block, none.
const FORK_PREFIX: &str = "skald.fork.";

/// Generates a random application ID with [`FORK_PREFIX`].
pub(super) fn new_fork_id() -> String {
    format!("{FORK_PREFIX}{:016x}", skald_runtime::random())
}

/// The prefix of ingester application IDs. Each process start uses a new ID, so checkpoints expire old ones.
pub const INGESTER_APP_PREFIX: &str = "skald-ingester-";

/// Estimated memory of a table's metadata, apart from its schema.
const METADATA_OVERHEAD_BYTES: usize = 512;

/// Everything about a version of a table except its blocks. Cheap to clone.
#[derive(Clone, Debug, PartialEq)]
pub struct TableHeader {
    /// The Delta table version; [`NO_VERSION`] if the table does not exist.
    pub version: i64,
    /// The latest committed transaction version of each application ID.
    pub txns: Arc<BTreeMap<String, i64>>,
    /// The schema and properties; `None` if the table does not exist.
    pub(super) metadata: Option<Arc<Metadata>>,
}

/// A version of a table, with the blocks of the days that were [loaded](super::TableView::load). Cheap to clone.
#[derive(Clone, Debug, PartialEq)]
pub struct Snapshot {
    pub(super) header: TableHeader,
    /// The active blocks, sorted by path and therefore by date.
    pub blocks: Arc<[Arc<BlockEntry>]>,
}

impl Deref for Snapshot {
    type Target = TableHeader;

    fn deref(&self) -> &TableHeader {
        &self.header
    }
}

/// The effect of one commit or checkpoint on a snapshot.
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
        self.txns.iter().any(|(id, _)| id == RESET_APP_ID)
    }

    /// Returns true if the commit is a rewrite.
    pub(super) fn is_rewrite(&self) -> bool {
        self.txns.iter().any(|(id, _)| id == REWRITE_APP_ID)
    }
}

impl TableHeader {
    /// Returns the table's UUID; `None` if the table does not exist.
    pub fn table_id(&self) -> Option<&str> {
        self.metadata.as_ref().map(|metadata| metadata.id.as_str())
    }

    /// Returns when the table was created, in Unix seconds. If the whole log was lost, that is the time of the repair.
    pub(crate) fn created_at(&self) -> Option<i64> {
        Some(self.metadata.as_ref()?.created_time? / 1000)
    }

    /// Returns the latest committed transaction version of application `id`.
    pub fn txn(&self, id: &str) -> Option<i64> {
        self.txns.get(id).copied()
    }

    /// Returns the tenant's delete request generation; 0 if there have never been any requests.
    pub fn delete_generation(&self) -> u64 {
        self.txn(DELETES_APP_ID).and_then(|g| u64::try_from(g).ok()).unwrap_or(0)
    }

    /// Returns the header that results from applying the commits in `log`, in order.
    pub(super) fn apply(&self, log: &[Changes]) -> Self {
        let mut next = self.clone();
        for changes in log {
            next.version = changes.version;
            for (id, version) in &changes.txns {
                Arc::make_mut(&mut next.txns).insert(id.clone(), *version);
            }
            if changes.metadata.is_some() {
                next.metadata.clone_from(&changes.metadata);
            }
        }
        next
    }

    /// Estimates the memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let txns = btree_heap_bytes(self.txns.len(), size_of::<String>() + size_of::<i64>());
        let names = self.txns.keys().map(|id| string_heap_bytes(id)).sum::<usize>();
        let metadata = self
            .metadata
            .as_ref()
            .map_or(0, |metadata| METADATA_OVERHEAD_BYTES + metadata.schema_string.len());
        size_of::<Self>() + txns + names + metadata
    }
}

impl Snapshot {
    /// Creates the snapshot of a table that does not exist yet.
    pub fn empty() -> Self {
        Self::new(NO_VERSION, Vec::new(), BTreeMap::new())
    }

    /// Creates a snapshot without table metadata. `blocks` may be in any order.
    pub fn new(version: i64, mut blocks: Vec<Arc<BlockEntry>>, txns: BTreeMap<String, i64>) -> Self {
        blocks.sort_by(|a, b| a.path.cmp(&b.path));
        Self { header: TableHeader { version, txns: Arc::new(txns), metadata: None }, blocks: blocks.into() }
    }

    /// Returns true if this snapshot descends from `earlier` without data loss, so that a backup of `earlier`
    /// can be overwritten.
    pub(super) fn supersedes(&self, earlier: &Self) -> bool {
        // `earlier` has no ID if it is empty or its log is unreadable.
        let is_same_table = earlier.table_id().is_none_or(|id| self.table_id() == Some(id));
        let knows_all_forks = earlier.forks_unknown_to(self).next().is_none();
        let forks_leave_intact = self.forks_unknown_to(earlier).all(|intact| intact > earlier.version);

        is_same_table && knows_all_forks && forks_leave_intact && self.is_at_least_as_new(earlier)
    }

    /// Returns the number of intact versions for each fork that this snapshot has and `other` lacks.
    fn forks_unknown_to(&self, other: &Self) -> impl Iterator<Item = i64> {
        self.txns
            .iter()
            .filter(|(id, _)| id.starts_with(FORK_PREFIX) && other.txn(id).is_none())
            .map(|(_, intact_versions)| *intact_versions)
    }

    /// Returns `true` if this snapshot has a later version than `earlier`. At the same version, it must have no block
    /// that `earlier` lacks, unless `earlier` is empty.
    fn is_at_least_as_new(&self, earlier: &Self) -> bool {
        match self.version.cmp(&earlier.version) {
            Ordering::Less => false,
            Ordering::Equal => {
                earlier.blocks.is_empty()
                    || self.blocks.iter().all(|block| earlier.block(&block.path).is_some())
            }
            Ordering::Greater => true,
        }
    }

    /// Returns the same version without the blocks at `paths`.
    #[must_use]
    pub fn without_blocks(&self, paths: Vec<String>) -> Self {
        self.apply(&[Changes { version: self.version, removes: paths, ..Changes::default() }])
    }

    /// Looks up a block by path.
    pub fn block(&self, path: &str) -> Option<&Arc<BlockEntry>> {
        let index = self.blocks.binary_search_by(|b| b.path.as_str().cmp(path)).ok()?;
        Some(&self.blocks[index])
    }

    /// Returns the blocks in partition `date` (days since the Unix epoch).
    pub fn blocks_for_date(&self, date: i32) -> &[Arc<BlockEntry>] {
        let start = self.blocks.partition_point(|b| b.date < date);
        let count = self.blocks[start..].partition_point(|b| b.date == date);
        &self.blocks[start..start + count]
    }

    /// Prunes blocks by time range and labels. Returns those that may contain entries in `range` for a stream
    /// that matches any of `selectors`. An empty `selectors` matches all streams.
    pub fn select<'a>(
        &'a self,
        range: TimeRange,
        selectors: &'a [Selector],
    ) -> impl Iterator<Item = &'a Arc<BlockEntry>> {
        self.blocks.iter().filter(move |block| may_contain_any(&block.summary, selectors, range))
    }

    /// Returns the snapshot that results from applying the commits in `log`, in order.
    pub(super) fn apply(&self, log: &[Changes]) -> Self {
        // The latest action per path wins: `Some` for an add, `None` for a remove.
        let mut changed: BTreeMap<&str, Option<&Arc<BlockEntry>>> = BTreeMap::new();
        for changes in log {
            changed.extend(changes.removes.iter().map(|path| (path.as_str(), None)));
            changed.extend(changes.adds.iter().map(|block| (block.path.as_str(), Some(block))));
        }
        Self { header: self.header.apply(log), blocks: merge_changes(&self.blocks, changed.into_iter()) }
    }
}

fn may_contain_any(summary: &BlockSummary, selectors: &[Selector], range: TimeRange) -> bool {
    if selectors.is_empty() {
        return summary.may_contain(&Selector::default().with_events(), range);
    }
    selectors.iter().any(|selector| summary.may_contain(selector, range))
}

/// Applies `changes` to `blocks`. Both are sorted by path. A change is `Some` for an add and `None` for a remove.
pub(super) fn merge_changes<'a>(
    blocks: &[Arc<BlockEntry>],
    changes: impl Iterator<Item = (&'a str, Option<&'a Arc<BlockEntry>>)>,
) -> Arc<[Arc<BlockEntry>]> {
    let mut merged = Vec::with_capacity(blocks.len());
    let mut changes = changes.peekable();

    for block in blocks {
        while let Some((_, new)) = changes.next_if(|(path, _)| *path < block.path.as_str()) {
            merged.extend(new.cloned());
        }
        match changes.next_if(|(path, _)| *path == block.path) {
            Some((_, new)) => merged.extend(new.cloned()),
            None => merged.push(Arc::clone(block)),
        }
    }

    merged.extend(changes.filter_map(|(_, new)| new.cloned()));
    merged.into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn entry(n: u8) -> Arc<BlockEntry> {
        let path = format!("b{n:03}");
        Arc::new(BlockEntry { path, date: 0, summary: Default::default(), origin: Default::default() })
    }

    fn changes(version: i64, add: &BTreeSet<u8>, remove: &BTreeSet<u8>) -> Changes {
        Changes {
            version,
            adds: add.iter().map(|n| entry(*n)).collect(),
            // A commit has at most one action per path.
            removes: remove.difference(add).map(|n| entry(*n).path.clone()).collect(),
            txns: vec![("a".into(), version)],
            metadata: None,
        }
    }

    proptest! {
        #[test]
        fn batched_and_incremental_replay_match_model(
            log in prop::collection::vec((prop::collection::btree_set(0u8..40, 0..6), prop::collection::btree_set(0u8..40, 0..6)), 1..12),
            split in 0usize..12,
        ) {
            let mut model = BTreeSet::new();
            let log: Vec<Changes> = log.iter().enumerate().map(|(i, (add, remove))| {
                model.retain(|n| !remove.contains(n));
                model.extend(add);
                changes(i as i64, add, remove)
            }).collect();
            let split = split.min(log.len());
            let batched = Snapshot::empty().apply(&log);
            let incremental = Snapshot::empty().apply(&log[..split]).apply(&log[split..]);
            let paths: Vec<String> = model.into_iter().map(|n| entry(n).path.clone()).collect();
            prop_assert_eq!(batched.blocks.iter().map(|b| b.path.clone()).collect::<Vec<_>>(), paths);
            prop_assert_eq!(batched.version, log.len() as i64 - 1);
            prop_assert_eq!(batched.txn("a"), Some(batched.version));
            prop_assert!(batched.blocks.iter().all(|b| batched.block(&b.path).is_some()));
            prop_assert_eq!(&batched, &incremental);
            let rebuilt = Snapshot::new(batched.version, batched.blocks.to_vec(), (*batched.txns).clone());
            prop_assert_eq!(&batched, &rebuilt);
        }
    }
}
