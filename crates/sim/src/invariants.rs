//! History checkers for the system's invariants. Each compares an observation with the [`History`] or a
//! bound, and describes the first violation.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use skald_model::{Direction, Timestamp};

use crate::history::{Entry, History};

/// The result of an invariant check. The error describes the violation.
pub type CheckResult = Result<(), String>;

fn ensure(holds: bool, violation: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err(violation()) }
}

/// Durability: after a full flush, the table has every acknowledged entry that no delete request affects.
pub fn check_durability(history: &History, stored: &[Entry]) -> CheckResult {
    let stored: BTreeSet<u64> = stored.iter().map(|e| e.id).collect();
    let is_lost = |n: &u64| history.is_live(*n) && !stored.contains(n);
    let lost: Vec<u64> = history.acknowledged().into_iter().filter(is_lost).collect();
    ensure(lost.is_empty(), || format!("durability: entries {lost:?} are missing from the table"))
}

/// The parameters of a log query, and the state of the history when the query started.
#[derive(Clone, Debug)]
pub struct LogQueryExpectation {
    /// Sorted IDs of the entries that were acknowledged and not affected by a delete request.
    pub visible: Vec<u64>,
    /// Sorted IDs of the entries that were deleted.
    pub deleted: Vec<u64>,
    /// Sort order of the result.
    pub direction: Direction,
    /// Maximum number of entries in the result.
    pub limit: usize,
}

/// Exactly-once reads: up to its limit, a log query returns every entry that was acknowledged before it
/// started, in timestamp order. It returns no duplicates, no entries that were never pushed, and none that
/// were deleted before it started.
pub fn check_log_query(history: &History, expected: &LogQueryExpectation, returned: &[Entry]) -> CheckResult {
    let violation = |detail: String| Err(format!("exactly-once reads: {detail}"));
    let mut seen = BTreeSet::new();
    for entry in returned {
        if !history.was_pushed(entry) {
            return violation(format!("{entry:?} was never pushed"));
        }
        if !seen.insert(entry.id) {
            return violation(format!("{entry:?} is duplicated"));
        }
    }
    let still_deleted = history.deleted();
    let is_deleted =
        |n: &&u64| expected.deleted.binary_search(n).is_ok() && still_deleted.binary_search(n).is_ok();
    if let Some(id) = seen.iter().find(is_deleted) {
        return violation(format!("deleted entry {id} was returned"));
    }
    let sorts_after = |a: Timestamp, b: Timestamp| match expected.direction {
        Direction::Forward => a > b,
        Direction::Backward => a < b,
    };
    if let Some(pair) = returned.windows(2).find(|p| sorts_after(p[0].timestamp, p[1].timestamp)) {
        return violation(format!("{:?} and {:?} are out of order", pair[0], pair[1]));
    }
    // A result that reaches the limit may omit entries at or beyond its last timestamp.
    let last = returned.last().filter(|_| returned.len() >= expected.limit).map(|e| e.timestamp);
    let within_limit = |timestamp| last.is_none_or(|last| sorts_after(last, timestamp));
    let required = expected.visible.iter().map(|id| history.entries()[*id as usize].entry);
    let is_missing = |e: &Entry| history.is_live(e.id) && within_limit(e.timestamp) && !seen.contains(&e.id);
    let missing: Vec<u64> = required.filter(is_missing).map(|e| e.id).collect();
    if missing.is_empty() {
        Ok(())
    } else {
        violation(format!("entries {missing:?} are missing from a result of {} entries", returned.len()))
    }
}

/// Exactly-once reads for metric queries: each stream's count includes at least the entries acknowledged
/// before the query, and at most those that were pushed and not deleted. See [`History::count_bounds`] for
/// the parameters.
pub fn check_count_query(
    history: &History,
    visible: &[u64],
    deleted: &[u64],
    range: &RangeInclusive<Timestamp>,
    counts: &BTreeMap<String, u64>,
) -> CheckResult {
    for (app, (min, max)) in history.count_bounds(visible, deleted, range) {
        let count = counts.get(app).copied().unwrap_or(0);
        if !(min..=max).contains(&count) {
            return Err(format!("exactly-once reads: expected {min} to {max} entries in {app}, got {count}"));
        }
    }
    Ok(())
}

/// Open storage format: a generic Parquet reader can read every row that the blocks declare, and each row was
/// pushed.
pub fn check_parquet_readable(history: &History, rows: &Result<Vec<Entry>, String>) -> CheckResult {
    let violation = |detail: String| Err(format!("open storage format: {detail}"));
    match rows {
        Err(error) => violation(error.clone()),
        Ok(rows) => match rows.iter().find(|e| !history.was_pushed(e)) {
            Some(entry) => violation(format!("{entry:?} is in the table but was never pushed")),
            None => Ok(()),
        },
    }
}

/// Bounded memory: an ingester's entries use at most `budget` bytes, and none once everything is flushed.
pub fn check_memory_bound(name: &str, used: u64, budget: u64, all_flushed: bool) -> CheckResult {
    let limit = if all_flushed { 0 } else { budget };
    ensure(used <= limit, || format!("bounded memory: {name} uses {used} bytes, limit is {limit}"))
}

/// Deduplication: after full compaction, the table contains no duplicate entries.
pub fn check_deduplicated(stored: &[Entry]) -> CheckResult {
    let mut seen = BTreeSet::new();
    match stored.iter().find(|e| !seen.insert(e.id)) {
        None => Ok(()),
        Some(entry) => Err(format!("deduplication: {entry:?} is duplicated after compaction")),
    }
}

/// Deletion: after full compaction, the table contains no deleted entries.
pub fn check_deletes_applied(history: &History, stored: &[Entry]) -> CheckResult {
    let deleted = history.deleted();
    match stored.iter().find(|e| deleted.binary_search(&e.id).is_ok()) {
        None => Ok(()),
        Some(entry) => Err(format!("deletion: {entry:?} is still in the table")),
    }
}

/// Write once: in a fault-free run, an entry that was pushed once is stored once, despite replication.
pub fn check_written_once(history: &History, stored: &[Entry]) -> CheckResult {
    let mut copies: BTreeMap<u64, u32> = BTreeMap::new();
    stored.iter().for_each(|e| *copies.entry(e.id).or_default() += 1);
    let pushed_once = |id: &u64| history.entries()[*id as usize].push_count == 1;
    let duplicates: Vec<_> = copies.iter().filter(|(id, copies)| pushed_once(id) && **copies > 1).collect();
    ensure(duplicates.is_empty(), || format!("write once: duplicates as (ID, copies): {duplicates:?}"))
}
