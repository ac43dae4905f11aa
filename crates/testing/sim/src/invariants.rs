//! History checkers for the system's invariants. Each compares an observation with the [`History`] or a
//! bound, and describes the first violation.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use skald_model::{Direction, Timestamp};

use crate::history::{CountBounds, Entry, ExpectedIds, History};
use crate::table::ReadError;

/// The result of an invariant check.
pub type CheckResult = Result<(), Violation>;

/// A violated invariant, with the observation that contradicts it.
#[derive(Debug, thiserror::Error)]
pub enum Violation {
    /// The acknowledged entries with these IDs were lost.
    #[error("durability: entries {0:?} are missing from the table")]
    Durability(Vec<u64>),
    /// A query returned a wrong result or an unexpected error.
    #[error("exactly-once reads: {0}")]
    ExactlyOnceReads(String),
    /// This ingester was taken for lost, although it may return, or other replicas have its entries.
    #[error("losses: {0} was taken for lost")]
    FalseLoss(String),
    /// A generic Parquet reader failed, or returned a wrong row.
    #[error("open storage format: {0}")]
    OpenFormat(String),
    /// An ingester holds too much memory.
    #[error("bounded memory: {ingester} uses {used} bytes, limit is {limit}")]
    BoundedMemory {
        /// The ingester's name.
        ingester: String,
        /// Bytes in use.
        used: u64,
        /// Bytes allowed.
        limit: u64,
    },
    /// A duplicate survived compaction.
    #[error("deduplication: {0:?} is duplicated after compaction")]
    Deduplication(Entry),
    /// A deleted entry survived compaction.
    #[error("deletion: {0:?} is still in the table")]
    Deletion(Entry),
    /// Entries were stored more than once in a fault-free run. Lists each ID with its number of copies.
    #[error("write once: duplicates as (ID, copies): {0:?}")]
    WriteOnce(Vec<(u64, u32)>),
    /// The cluster made no progress after the faults had ended.
    #[error("liveness: {0}")]
    Liveness(String),
}

/// Durability: after a full flush, the table has every acknowledged entry that no delete request affects.
pub fn check_durability(history: &History, stored: &[Entry]) -> CheckResult {
    let stored: BTreeSet<u64> = stored.iter().map(|e| e.id).collect();
    let mut lost = history.acknowledged();
    lost.retain(|id| history.is_live(*id) && !stored.contains(id));
    if lost.is_empty() { Ok(()) } else { Err(Violation::Durability(lost)) }
}

/// The parameters of a log query, and the state of the history when the query started.
#[derive(Clone, Debug)]
pub struct LogQueryExpectation {
    /// The entries that the query must and must not return.
    pub ids: ExpectedIds,
    /// Sort order of the result.
    pub direction: Direction,
    /// Maximum number of entries in the result.
    pub limit: usize,
}

impl LogQueryExpectation {
    fn sorts_after(&self, a: Timestamp, b: Timestamp) -> bool {
        match self.direction {
            Direction::Forward => a > b,
            Direction::Backward => a < b,
        }
    }

    /// Returns `true` if the limit does not excuse the absence of `entry`. A result that reaches the limit may
    /// omit entries at or beyond its last timestamp.
    fn is_within_limit(&self, entry: &Entry, returned: &[Entry]) -> bool {
        returned.len() < self.limit
            || returned.last().is_none_or(|last| self.sorts_after(last.timestamp, entry.timestamp))
    }
}

/// Exactly-once reads: up to its limit, a log query returns every entry that was acknowledged before it
/// started, in timestamp order. It returns no duplicates, no entries that were never pushed, and none that
/// were deleted before it started.
pub fn check_log_query(history: &History, expected: &LogQueryExpectation, returned: &[Entry]) -> CheckResult {
    let mut seen = BTreeSet::new();
    for entry in returned {
        if !history.was_pushed(entry) {
            return read_violation(format!("{entry:?} was never pushed"));
        }
        if !seen.insert(entry.id) {
            return read_violation(format!("{entry:?} is duplicated"));
        }
    }

    let still_deleted = history.deleted();
    for id in &seen {
        if expected.ids.was_deleted(*id) && still_deleted.binary_search(id).is_ok() {
            return read_violation(format!("deleted entry {id} was returned"));
        }
    }

    for pair in returned.windows(2) {
        if expected.sorts_after(pair[0].timestamp, pair[1].timestamp) {
            return read_violation(format!("{:?} and {:?} are out of order", pair[0], pair[1]));
        }
    }

    let mut missing = Vec::new();
    for &id in &expected.ids.visible {
        let entry = &history.entries()[id as usize].entry;
        if history.is_live(id) && expected.is_within_limit(entry, returned) && !seen.contains(&id) {
            missing.push(id);
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    read_violation(format!("entries {missing:?} are missing from a result of {} entries", returned.len()))
}

/// Exactly-once reads for metric queries: each stream's count includes at least the entries acknowledged
/// before the query, and at most those that were pushed and not deleted. See [`History::count_bounds`] for
/// the parameters.
pub fn check_count_query(
    history: &History,
    expected: &ExpectedIds,
    range: &RangeInclusive<Timestamp>,
    counts: &BTreeMap<String, u64>,
) -> CheckResult {
    for (app, CountBounds { min, max }) in history.count_bounds(expected, range) {
        let count = counts.get(app).copied().unwrap_or(0);
        if !(min..=max).contains(&count) {
            return read_violation(format!("expected {min} to {max} entries in {app}, got {count}"));
        }
    }
    Ok(())
}

pub(crate) fn read_violation(detail: String) -> CheckResult {
    Err(Violation::ExactlyOnceReads(detail))
}

/// Open storage format: a generic Parquet reader can read every row that the blocks declare, and each row was
/// pushed.
pub fn check_parquet_readable(history: &History, rows: &Result<Vec<Entry>, ReadError>) -> CheckResult {
    let rows = rows.as_ref().map_err(|error| Violation::OpenFormat(error.to_string()))?;
    match rows.iter().find(|entry| !history.was_pushed(entry)) {
        None => Ok(()),
        Some(entry) => Err(Violation::OpenFormat(format!("{entry:?} is in the table but was never pushed"))),
    }
}

/// Bounded memory: an ingester's entries use at most `limit` bytes. The limit is the memory budget, or zero
/// once everything is flushed.
pub fn check_memory_bound(ingester: &str, used: u64, limit: u64) -> CheckResult {
    if used > limit {
        return Err(Violation::BoundedMemory { ingester: ingester.to_owned(), used, limit });
    }
    Ok(())
}

/// Deduplication: after full compaction, the table contains no duplicate entries.
pub fn check_deduplicated(stored: &[Entry]) -> CheckResult {
    let mut seen = BTreeSet::new();
    match stored.iter().find(|e| !seen.insert(e.id)) {
        None => Ok(()),
        Some(entry) => Err(Violation::Deduplication(*entry)),
    }
}

/// Deletion: after full compaction, the table contains no deleted entries.
pub fn check_deletes_applied(history: &History, stored: &[Entry]) -> CheckResult {
    let deleted = history.deleted();
    match stored.iter().find(|e| deleted.binary_search(&e.id).is_ok()) {
        None => Ok(()),
        Some(entry) => Err(Violation::Deletion(*entry)),
    }
}

/// Write once: in a fault-free run, an entry that was pushed once is stored once, despite replication.
pub fn check_written_once(history: &History, stored: &[Entry]) -> CheckResult {
    let mut copies: BTreeMap<u64, u32> = BTreeMap::new();
    for entry in stored {
        *copies.entry(entry.id).or_default() += 1;
    }

    copies.retain(|id, count| history.entries()[*id as usize].push_count == 1 && *count > 1);
    if copies.is_empty() { Ok(()) } else { Err(Violation::WriteOnce(copies.into_iter().collect())) }
}
