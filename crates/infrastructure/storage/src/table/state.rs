//! What a process keeps in memory about a table: its header, one summary per day, and recent changes.
//!
//! The blocks of a large day stay in a [subfile](super::checkpoint::Subfile) of the checkpoint, from which a
//! [`TableView`](super::TableView) loads them on demand. All other blocks are *resident*: those of small days,
//! and those that were committed after the checkpoint.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skald_model::{TimeRange, Timestamp};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::checkpoint::Subfile;
use super::entry::{BlockEntry, string_heap_bytes};
use super::paths::partition_date;
use super::snapshot::{Changes, NO_VERSION, Snapshot, TableHeader};

/// A table with at most this many resident blocks gains nothing from moving to a newer checkpoint.
const SMALL_TABLE_BLOCKS: usize = 64;

/// A version of a table. Its memory use grows with the number of days, not with the number of blocks.
#[derive(Clone, Debug)]
pub struct TableState {
    header: TableHeader,
    /// The version of the checkpoint that the state builds on, or [`NO_VERSION`].
    pub(super) checkpoint: i64,
    pub(super) days: BTreeMap<i32, Arc<Day>>,
}

/// The blocks of one partition.
#[derive(Clone, Debug, Default)]
pub(super) struct Day {
    pub(super) stored: Option<StoredDay>,
    /// The differences from `stored` by path: `Some` for a resident block, `None` for a removed one.
    pub(super) changes: BTreeMap<Arc<str>, Option<Arc<BlockEntry>>>,
    change_bytes: usize,
}

/// The blocks of a day in the checkpoint.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct StoredDay {
    #[serde(rename = "segment")]
    pub(super) subfile: Subfile,
    pub(super) summary: DaySummary,
}

/// Totals over the blocks of one day.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaySummary {
    /// The number of blocks.
    pub blocks: u64,
    /// The number of blocks that are not compacted.
    pub flushed_blocks: u64,
    /// The size of the files in bytes.
    pub bytes: u64,
    /// The uncompressed size of the lines in bytes.
    pub raw_bytes: u64,
    /// The number of rows.
    pub rows: u64,
    /// The oldest timestamp, in nanoseconds.
    pub min_ts: Timestamp,
    /// When the last entry was received, in Unix seconds.
    pub max_received: i64,
    /// Identifies the set of files; see [`DaySummary::fingerprint`].
    pub fingerprint: u64,
}

impl DaySummary {
    pub(super) fn new(blocks: &[Arc<BlockEntry>]) -> Self {
        Self {
            blocks: blocks.len() as u64,
            flushed_blocks: blocks.iter().filter(|block| block.origin.level == 0).count() as u64,
            bytes: blocks.iter().map(|block| block.size()).sum(),
            raw_bytes: blocks.iter().map(|block| block.summary.raw_bytes).sum(),
            rows: blocks.iter().map(|block| block.summary.rows).sum(),
            min_ts: blocks.iter().map(|block| block.summary.min_ts).min().unwrap_or(Timestamp::MAX),
            max_received: blocks.iter().map(|block| block.origin.max_received).max().unwrap_or(0),
            fingerprint: Self::fingerprint(blocks.iter().map(|block| (&*block.path, block.size()))),
        }
    }

    /// Hashes a set of files, given as path and size, regardless of their order.
    pub fn fingerprint<'a>(files: impl Iterator<Item = (&'a str, u64)>) -> u64 {
        files.map(|(path, size)| xxh3_64_with_seed(path.as_bytes(), size)).fold(0, u64::wrapping_add)
    }
}

impl Deref for TableState {
    type Target = TableHeader;

    fn deref(&self) -> &TableHeader {
        &self.header
    }
}

impl TableState {
    /// Creates the state of a table that does not exist yet.
    pub(super) fn empty() -> Self {
        Self { header: Snapshot::empty().header, checkpoint: NO_VERSION, days: BTreeMap::new() }
    }

    /// Creates the state of a checkpoint from the actions that were read and the days that were not.
    pub(super) fn from_checkpoint(resident: Changes, stored: BTreeMap<i32, StoredDay>) -> Self {
        let days = stored
            .into_iter()
            .map(|(date, day)| (date, Arc::new(Day { stored: Some(day), ..Day::default() })));
        Self { checkpoint: resident.version, days: days.collect(), ..Self::empty() }.apply(&[resident])
    }

    /// Returns the days that overlap `range` and may have blocks, as ascending days since the Unix epoch.
    pub fn dates(&self, range: TimeRange) -> Vec<i32> {
        let mut dates = Vec::new();
        for date in self.days.keys() {
            let day = TimeRange::for_day(*date);
            // An empty range can still select the blocks that span it.
            if range.overlaps(day.start, day.end - 1) {
                dates.push(*date);
            }
        }
        dates
    }

    /// Returns the days that may have entries received in or after the Unix second `since`.
    pub fn dates_received_since(&self, since: i64) -> Vec<i32> {
        self.days.iter().filter(|(_, day)| day.max_received() >= since).map(|(date, _)| *date).collect()
    }

    /// Returns when the last entry was received, in Unix seconds; 0 for an empty table.
    pub fn max_received(&self) -> i64 {
        self.days.values().map(|day| day.max_received()).max().unwrap_or(0)
    }

    /// Like [`Self::max_received`], for the days that overlap `range`.
    pub fn max_received_in(&self, range: TimeRange) -> i64 {
        self.dates(range).iter().map(|date| self.days[date].max_received()).max().unwrap_or(0)
    }

    /// Returns the number of blocks of a day. Blocks that changed since the checkpoint may be miscounted.
    pub fn estimated_blocks(&self, date: i32) -> usize {
        let Some(day) = self.days.get(&date) else { return 0 };
        let stored = day.stored.map_or(0, |stored| stored.summary.blocks as usize);
        stored + day.resident().count()
    }

    /// Returns `true` if this state has a later version than `other`, or builds on a later checkpoint.
    pub(super) fn is_newer_than(&self, other: &Self) -> bool {
        (self.version, self.checkpoint) > (other.version, other.checkpoint)
    }

    /// Returns the state that results from applying the commits in `log`, in order.
    pub(super) fn apply(&self, log: &[Changes]) -> Self {
        let mut days = self.days.clone();
        for changes in log {
            for path in &changes.removes {
                // A path that names no date could belong to any day.
                let dates = partition_date(path).map_or(i32::MIN..=i32::MAX, |date| date..=date);
                for (_, day) in days.range_mut(dates) {
                    Arc::make_mut(day).set(path, None);
                }
            }
            for block in &changes.adds {
                Arc::make_mut(days.entry(block.date).or_default()).set(&block.path, Some(block));
            }
        }

        days.retain(|_, day| day.stored.is_some() || !day.changes.is_empty());
        Self { header: self.header.apply(log), checkpoint: self.checkpoint, days }
    }

    /// Returns the resident blocks. These are all blocks if the entire checkpoint was read.
    pub(super) fn resident(&self) -> Snapshot {
        let blocks = self.days.values().flat_map(|day| day.resident()).cloned().collect();
        Snapshot { header: self.header.clone(), blocks }
    }

    /// Returns `true` if the state is small and does not depend on a checkpoint file.
    pub(super) fn is_self_contained(&self) -> bool {
        self.days.values().all(|day| day.stored.is_none())
            && self.days.values().map(|day| day.changes.len()).sum::<usize>() <= SMALL_TABLE_BLOCKS
    }

    /// Estimates the memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let days: usize = self.days.values().map(|day| 2 * size_of::<Day>() + day.change_bytes).sum();
        self.header.memory_bytes() + days
    }
}

impl Day {
    fn resident(&self) -> impl Iterator<Item = &Arc<BlockEntry>> {
        self.changes.values().flatten()
    }

    fn max_received(&self) -> i64 {
        let stored = self.stored.map_or(0, |stored| stored.summary.max_received);
        self.resident().map(|block| block.origin.max_received).fold(stored, i64::max)
    }

    /// Adds, replaces or removes the block at `path`.
    fn set(&mut self, path: &str, block: Option<&Arc<BlockEntry>>) {
        if let Some(previous) = self.changes.remove(path) {
            self.change_bytes -= change_bytes(path, previous.as_ref());
        }
        // A removal needs a record only if the checkpoint may have the block.
        if block.is_some() || self.stored.is_some() {
            self.change_bytes += change_bytes(path, block);
            self.changes.insert(path.into(), block.cloned());
        }
    }
}

fn change_bytes(path: &str, block: Option<&Arc<BlockEntry>>) -> usize {
    const MAP_ENTRY_BYTES: usize = 56;

    MAP_ENTRY_BYTES + string_heap_bytes(path) + block.map_or(0, |block| block.memory_bytes())
}
