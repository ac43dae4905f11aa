//! Compares query results with those of the plain scan.

use std::collections::{BTreeMap, BTreeSet};

use skald_model::{EntryHash, Labels, LogEntry, Result, StreamId, Timestamp};
use skald_rpc::tasks::EntryKey;

use crate::Samples;

/// Describes how `actual` differs from the first `limit` of `expected`. Entries with equal timestamps must be in
/// arrival order within a result stream, except for `duplicates`, which have arrived more than once.
pub fn compare_logs(
    actual: &[LogEntry],
    expected: &[LogEntry],
    limit: usize,
    duplicates: &BTreeSet<EntryKey>,
) -> Option<String> {
    let actual_by_key: BTreeMap<_, _> = actual.iter().map(|e| (key(e), e)).collect();
    let expected_by_key: BTreeMap<_, _> = expected.iter().map(|e| (key(e), e)).collect();
    for entry in actual {
        let counterpart = expected_by_key.get(&key(entry));
        if counterpart.is_none_or(|e| (&e.line, &e.labels) != (&entry.line, &entry.labels)) {
            return Some(format!("got {entry:?}, expected {counterpart:?}"));
        }
    }

    let first = &expected[..limit.min(expected.len())];
    if actual_by_key.len() != actual.len()
        || !actual.iter().map(|e| e.timestamp).eq(first.iter().map(|e| e.timestamp))
    {
        let missing = first.iter().find(|e| !actual_by_key.contains_key(&key(e)));
        return Some(format!(
            "got {} entries, expected {}, among them {missing:?}",
            actual.len(),
            first.len()
        ));
    }

    let expected_ties = ties(expected, duplicates);
    let unordered =
        ties(actual, duplicates).into_iter().find(|(tie, order)| !expected_ties[tie].starts_with(order));
    unordered.map(|(tie, _)| format!("entries are out of order at {tie:?}"))
}

fn key(entry: &LogEntry) -> EntryKey {
    EntryKey { stream: entry.stream, timestamp: entry.timestamp, hash: entry.identity }
}

/// Returns the order of the entries that share a timestamp, a stream and a result stream.
fn ties(
    entries: &[LogEntry],
    duplicates: &BTreeSet<EntryKey>,
) -> BTreeMap<(Timestamp, StreamId, Labels), Vec<EntryHash>> {
    let mut ties: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for entry in entries.iter().filter(|entry| !duplicates.contains(&key(entry))) {
        ties.entry((entry.timestamp, entry.stream, entry.labels.stream.clone()))
            .or_default()
            .push(entry.identity);
    }
    ties
}

/// Describes how two results differ, apart from rounding and the entry that a pipeline error names.
pub fn compare_samples(actual: &Result<Samples>, expected: &Result<Samples>) -> Option<String> {
    let (actual, expected) = match (actual, expected) {
        (Ok(actual), Ok(expected)) => (actual, expected),
        (Err(a), Err(b)) if [a, b].iter().all(|e| e.message.contains("pipeline error")) => return None,
        _ => return Some(format!("got {:?}, expected {:?}", actual.as_ref().err(), expected.as_ref().err())),
    };
    actual.keys().chain(expected.keys()).find_map(|key| match (actual.get(key), expected.get(key)) {
        (Some(a), Some(b)) if is_close(*a, *b) => None,
        (a, b) => Some(format!("got {a:?}, expected {b:?} for {key:?}")),
    })
}

fn is_close(a: f64, b: f64) -> bool {
    a == b || (a.is_nan() && b.is_nan()) || (a - b).abs() / a.abs().max(1.0) < 1e-7
}
