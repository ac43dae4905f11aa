//! Sorted insertion and deduplication of a stream's rows.
//!
//! A memtable stores each push as a *batch*, and keeps for each stream a vector of [`Row`]s that
//! point into the batches, sorted by timestamp. A *duplicate* has the same timestamp, line and metadata as an
//! existing row. It gets no row of its own, but can advance the time at which the entry was last received.
//!
//! Only rows with equal timestamps can be duplicates. A new row takes one of three paths:
//!
//! ```text
//! newer than the last row    appended without a check
//! tie with the last row      appended unless it duplicates one of the ties at the end
//! older ("late")             set aside, then deduplicated and merged with the other late rows
//! ```

use std::collections::hash_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use skald_model::{Digest, Timestamp};
use xxhash_rust::xxh3::xxh3_128;

use super::Batches;

/// An entry's timestamp and its position in a memtable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row {
    /// Nanoseconds since the Unix epoch.
    pub timestamp: Timestamp,
    /// Index of the batch in the memtable.
    pub batch: u32,
    /// Index of the entry in the batch.
    pub entry: u32,
}

/// Maximum number of entries with equal timestamps to deduplicate by linear scan. Larger groups use a hash
/// table to avoid quadratic cost.
const MAX_LINEAR_SCAN: usize = 16;

/// Hash index of the rows at a stream's newest timestamp. Built once there are more than [`MAX_LINEAR_SCAN`].
#[derive(Clone, Debug, Default)]
pub(super) struct NewestHashes {
    timestamp: Timestamp,
    hashes: Option<Box<FxHashMap<u128, Row>>>,
}

/// Totals for the inserted entries.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InsertedRows {
    pub(super) entries: u64,
    /// Number of duplicates that advanced an existing entry's receive time.
    pub(super) refreshed: u64,
    pub(super) bytes: u64,
    pub(super) metadata_bytes: u64,
    /// Order-independent checksum of the entries, if digests are enabled.
    pub(super) digest: Option<Digest>,
}

/// The totals of the rows that were last asked for, by a hash of their positions. All views of a stream share it.
#[derive(Clone, Debug, Default)]
pub(super) struct CachedTotals(Arc<Mutex<Option<Box<KeyedTotals>>>>);

#[derive(Debug)]
struct KeyedTotals {
    key: u128,
    totals: InsertedRows,
}

impl CachedTotals {
    pub(super) fn get(&self, rows: &[Row], batches: &Batches, has_digests: bool) -> InsertedRows {
        let positions: Vec<_> = rows.iter().map(|row| [row.batch, row.entry].map(u32::to_le_bytes)).collect();
        let key = xxh3_128(positions.as_flattened().as_flattened());

        // The panels of a dashboard ask at the same time, and wait here for the first.
        let mut cached = self.0.lock();
        if let Some(cached) = cached.as_deref()
            && cached.key == key
        {
            return cached.totals;
        }

        let mut totals =
            InsertedRows { digest: has_digests.then(Digest::default), ..InsertedRows::default() };
        for row in rows {
            totals.add_row(row, batches);
        }
        *cached = Some(Box::new(KeyedTotals { key, totals }));
        totals
    }
}

/// Inserts `new_rows`, given in arrival order, and skips duplicates. In-order rows are appended. Out-of-order
/// rows are merged in a single pass at the end.
pub(super) fn insert(
    rows: &mut Vec<Row>,
    newest_hashes: &mut NewestHashes,
    new_rows: impl ExactSizeIterator<Item = Row>,
    batches: &Batches,
    has_digests: bool,
) -> InsertedRows {
    let mut added = InsertedRows { digest: has_digests.then(Digest::default), ..InsertedRows::default() };
    let mut late = Vec::new();
    reserve_sparingly(rows, new_rows.len());

    for row in new_rows {
        let original = match rows.last() {
            Some(last) if row.timestamp < last.timestamp => {
                late.push(row);
                continue;
            }
            Some(last) if row.timestamp == last.timestamp => {
                newest_hashes.find_or_insert(rows, &row, batches)
            }
            // The row is newer than all others, so it cannot be a duplicate.
            _ => None,
        };

        match original {
            Some(original) => added.record_duplicate(&original, &row, batches),
            None => {
                added.add_row(&row, batches);
                rows.push(row);
            }
        }
    }

    if !late.is_empty() {
        merge_late(rows, late, batches, &mut added);
    }
    added
}

/// Grows a vector by 25% instead of doubling it, because rows are long-lived and many streams have few.
#[inline]
fn reserve_sparingly(rows: &mut Vec<Row>, additional: usize) {
    if rows.capacity() - rows.len() < additional {
        rows.reserve_exact(additional.max(rows.len() / 4));
    }
}

impl InsertedRows {
    fn add_row(&mut self, row: &Row, batches: &Batches) {
        self.entries += 1;
        self.bytes += batches.line_len(row);
        self.metadata_bytes += batches.metadata_text_len(row);
        if let Some(digest) = &mut self.digest {
            digest.add(batches.identity(row));
        }
    }

    /// Records that `row` is a duplicate of `existing`.
    fn record_duplicate(&mut self, existing: &Row, row: &Row, batches: &Batches) {
        let advanced_receive_time = batches.record_duplicate(existing, row.batch);
        if advanced_receive_time {
            self.refreshed += 1;
        }
    }
}

impl NewestHashes {
    /// Returns the existing row that `row` duplicates. If there is none, adds `row` to the hash index, if one
    /// is in use. `row` must have the same timestamp as the last of `rows`.
    fn find_or_insert(&mut self, rows: &[Row], row: &Row, batches: &Batches) -> Option<Row> {
        if self.timestamp != row.timestamp {
            *self = Self { timestamp: row.timestamp, hashes: None };
        }

        let mut ties = rows.iter().rev().take_while(|other| other.timestamp == row.timestamp);
        if self.hashes.is_none() && ties.clone().nth(MAX_LINEAR_SCAN).is_some() {
            self.hashes = Some(Box::new(index_by_hash(ties.clone(), batches)));
        }

        match &mut self.hashes {
            Some(hashes) => find_or_index(hashes, row, batches),
            None => ties.find(|other| batches.is_same_entry(other, row)).copied(),
        }
    }
}

fn index_by_hash<'a>(rows: impl Iterator<Item = &'a Row>, batches: &Batches) -> FxHashMap<u128, Row> {
    rows.map(|row| (batches.identity(row).0, *row)).collect()
}

/// Returns the row in `hashes` that `row` duplicates. If there is none, adds `row` to `hashes`.
#[inline]
fn find_or_index(hashes: &mut FxHashMap<u128, Row>, row: &Row, batches: &Batches) -> Option<Row> {
    match hashes.entry(batches.identity(row).0) {
        Entry::Occupied(existing) => Some(*existing.get()),
        Entry::Vacant(vacant) => {
            vacant.insert(*row);
            None
        }
    }
}

/// Merges out-of-order rows, given in arrival order, into `rows`. On equal timestamps, old rows come first.
fn merge_late(rows: &mut Vec<Row>, mut late: Vec<Row>, batches: &Batches, added: &mut InsertedRows) {
    late.sort_by_key(|r| r.timestamp);
    let late = deduplicate(rows, &late, batches, added);
    for row in &late {
        added.add_row(row, batches);
    }

    // Merge back to front, so that each row moves at most once.
    let mut old_len = rows.len();
    let mut late_len = late.len();
    rows.extend_from_slice(&late);
    while late_len > 0 {
        let dest = old_len + late_len - 1;
        if old_len > 0 && rows[old_len - 1].timestamp > late[late_len - 1].timestamp {
            old_len -= 1;
            rows[dest] = rows[old_len];
        } else {
            late_len -= 1;
            rows[dest] = late[late_len];
        }
    }
}

/// Returns the distinct rows of `late` (one push, sorted by timestamp) that are not already in `rows`.
fn deduplicate(rows: &[Row], late: &[Row], batches: &Batches, added: &mut InsertedRows) -> Vec<Row> {
    let mut unique: Vec<Row> = Vec::with_capacity(late.len());
    for group in late.chunk_by(|a, b| a.timestamp == b.timestamp) {
        let timestamp = group[0].timestamp;
        let start = rows.partition_point(|r| r.timestamp < timestamp);
        let len = rows[start..].partition_point(|r| r.timestamp == timestamp);
        let stored = &rows[start..start + len];

        // The stored and the late rows each get an allowance of `MAX_LINEAR_SCAN`, which they share.
        if stored.len() + group.len() <= 2 * MAX_LINEAR_SCAN {
            deduplicate_by_scan(stored, group, batches, added, &mut unique);
        } else {
            deduplicate_by_hash(stored, group, batches, added, &mut unique);
        }
    }
    unique
}

/// Appends to `unique` the distinct rows of `group` that are not in `stored`. All of these rows are ties.
#[inline]
fn deduplicate_by_scan(
    stored: &[Row],
    group: &[Row],
    batches: &Batches,
    added: &mut InsertedRows,
    unique: &mut Vec<Row>,
) {
    let group_start = unique.len();
    for row in group {
        let mut earlier = stored.iter().chain(&unique[group_start..]);
        match earlier.find(|other| batches.is_same_entry(other, row)) {
            Some(existing) => added.record_duplicate(existing, row, batches),
            None => unique.push(*row),
        }
    }
}

/// Does the same as [`deduplicate_by_scan`] in linear time, at the cost of hashing every row.
fn deduplicate_by_hash(
    stored: &[Row],
    group: &[Row],
    batches: &Batches,
    added: &mut InsertedRows,
    unique: &mut Vec<Row>,
) {
    let mut hashes = index_by_hash(stored.iter(), batches);
    for row in group {
        match find_or_index(&mut hashes, row, batches) {
            Some(existing) => added.record_duplicate(&existing, row, batches),
            None => unique.push(*row),
        }
    }
}
