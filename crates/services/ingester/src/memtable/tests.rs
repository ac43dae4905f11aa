//! Tests of insertion, deduplication and partitioning in a [`Memtable`].
//!
//! Each push into a memtable has a log sequence number (LSN), which is its
//! position in the write-ahead log.
//!
//! A push is written as a list of `(app label, entries)`, and an entry as `(timestamp, line, value)`, where
//! `value` is that of the structured metadata key `k`, or empty for no metadata.

use proptest::prelude::*;
use skald_model::time::DAY;

use skald_storage::table::{ArrivalKind, ArrivalSpan};

use super::*;
use crate::test_util::{TestEntry, batch, tenant};
use skald_runtime::memory::MemoryBudget;

fn buffered(batch: Batch, lsn: Lsn, second: i64) -> BufferedBatch {
    let bytes = memory_cost(batch.size());
    let reservation = MemoryBudget::new(1 << 40).try_reserve(bytes).unwrap();
    BufferedBatch::new(batch, lsn, PushStamp::unnumbered(second), reservation)
}

/// Inserts a push with a fixed receive time, Unix second 7.
fn push(memtable: &mut Memtable, lsn: Lsn, streams: &[(&str, &[TestEntry<'_>])]) -> InsertStats {
    push_at(memtable, lsn, 7, streams)
}

/// Inserts a push that was received at Unix time `second`.
fn push_at(
    memtable: &mut Memtable,
    lsn: Lsn,
    second: i64,
    streams: &[(&str, &[TestEntry<'_>])],
) -> InsertStats {
    memtable.insert(buffered(batch(&tenant("t"), streams), lsn, second))
}

/// Returns a stream's entries as (timestamp, line, metadata).
fn dump(memtable: &Memtable, stream: &StreamRows) -> Vec<(i64, String, String)> {
    let batches = memtable.batches();
    let line = |row: &Row| String::from_utf8(batches.line(row).to_vec()).unwrap();
    let value = |row: &Row| batches.metadata(row).get("k").unwrap_or("").to_owned();
    stream.rows.iter().map(|r| (r.timestamp, line(r), value(r))).collect()
}

/// Formats each entry of the first stream as its timestamp followed by its line, such as `5x`.
fn lines(memtable: &Memtable) -> Vec<String> {
    dump(memtable, &memtable.streams()[0]).into_iter().map(|(t, l, _)| format!("{t}{l}")).collect()
}

#[test]
fn remaining_rows_have_their_own_totals() {
    let mut memtable = Memtable::new(true);
    push(&mut memtable, 1, &[("a", &[(1, "x", "m"), (2, "yy", ""), (3, "zzz", "nn")])]);

    // The first two hide the same row, before and after a push. The third hides as many rows, but another one.
    for (lsn, index) in [(2, 0), (3, 0), (4, 1)] {
        push(&mut memtable, lsn, &[("a", &[(10 + lsn as i64, "new", "")])]);
        let view = memtable.read_view();
        let stream = &view.streams()[0];
        let mut rows = stream.rows.to_vec();
        let hidden = [rows.remove(index)];

        let mut expected = view.without_streams();
        expected.add_rows(stream, rows.clone());
        let mut actual = view.without_streams();
        actual.add_remaining_rows(stream, rows, &hidden);

        let totals = |memtable: &Memtable| {
            let stream = &memtable.streams()[0];
            (memtable.entries(), stream.rows.clone(), stream.bytes, stream.metadata_bytes, stream.digest)
        };
        assert_eq!(totals(&actual), totals(&expected), "push {lsn}");
    }
}

#[test]
fn sorts_late_entries_with_stable_ties() {
    let mut s = Memtable::default();
    push(&mut s, 1, &[("a", &[(5, "x", ""), (5, "y", ""), (9, "z", "")])]);
    push(&mut s, 2, &[("a", &[(7, "q", ""), (5, "w", ""), (9, "v", ""), (1, "u", ""), (5, "x", "")])]);
    assert_eq!(lines(&s), ["1u", "5x", "5y", "5w", "7q", "9z", "9v"]);
    assert_eq!(s.entries(), 7);
}

#[test]
fn deduplicates_only_identical_entries() {
    let mut s = Memtable::default();
    let first = push(&mut s, 1, &[("a", &[(5, "x", ""), (5, "x", "m"), (5, "x", "")])]);
    assert_eq!(first.entries, 2);
    let second = push(&mut s, 2, &[("a", &[(5, "x", "m")]), ("b", &[(5, "x", "m")])]);
    assert_eq!((second.entries, second.new_streams), (1, 1));
}

#[test]
fn drops_duplicate_batch_but_advances_lsn() {
    let mut s = Memtable::default();
    push(&mut s, 1, &[("a", &[(5, "x", "")])]);
    let memory = s.memory_bytes();
    push(&mut s, 9, &[("a", &[(5, "x", "")])]);
    assert_eq!(
        (s.batches().len(), s.memory_bytes(), s.lsn_range()),
        (1, memory, Some(Bounds { min: 1, max: 9 }))
    );
}

/// A delete request accepted between two copies of an entry must apply only to the first.
#[test]
fn duplicate_advances_receive_time() {
    // Returns the receive time of each row, as seen by a query that reads up to `read_lsn`.
    let seconds = |s: &Memtable, read_lsn| -> Vec<i64> {
        s.streams()[0].rows.iter().map(|r| s.batches().received_second(r, read_lsn)).collect()
    };
    let mut s = Memtable::default();
    push_at(&mut s, 1, 7, &[("a", &[(5, "x", ""), (9, "z", "")])]);
    let memory = s.memory_bytes();
    let reader = s.read_view();
    push_at(&mut s, 2, 9, &[("a", &[(5, "x", ""), (9, "z", "")])]);
    assert_eq!((s.entries(), s.memory_bytes()), (2, memory), "duplicates are not buffered");
    assert_eq!((seconds(&s, Lsn::MAX), seconds(&s, 1)), (vec![9, 9], vec![7, 7]));
    assert_eq!(seconds(&reader, Lsn::MAX), [7, 7], "existing read views are unaffected");
    // Receive times may be out of order.
    push_at(&mut s, 3, 8, &[("a", &[(5, "x", ""), (9, "z", "")])]);
    push_at(&mut s, 4, 10, &[("a", &[(9, "z", ""), (9, "new", "")])]);
    assert_eq!(seconds(&s, Lsn::MAX), [9, 10, 10]);
    assert_eq!(lines(&s.after_lsn(2)), ["9z", "9new"], "later duplicates are still unflushed");
}

#[test]
fn separates_streams_with_colliding_ids() {
    let mut s = Memtable::default();
    for (lsn, name) in [(1, "a"), (2, "b"), (3, "c"), (4, "b")] {
        let mut b = batch(&tenant("t"), &[(name, &[(lsn as i64, name, "")])]);
        b.streams[0].id = StreamId(42);
        s.insert(buffered(b, lsn, 7));
    }
    let names: Vec<_> = s.streams().iter().map(|s| (s.labels.get("app").unwrap(), s.rows.len())).collect();
    assert_eq!(names, [("a", 1), ("b", 2), ("c", 1)]);
}

#[test]
fn isolates_readers_from_later_inserts() {
    let mut s = Memtable::default();
    push(&mut s, 1, &[("a", &[(5, "x", "")])]);
    let seen = s.streams()[0].rows.clone();
    let batches = s.batches().clone();
    push(&mut s, 2, &[("a", &[(4, "y", ""), (6, "z", "")])]);
    assert_eq!((seen.len(), batches.line(&seen[0])), (1, &b"x"[..]));
    assert_eq!(lines(&s), ["4y", "5x", "6z"]);
}

#[test]
fn partitions_by_day_in_label_order() {
    let mut s = Memtable::default();
    push(&mut s, 1, &[("b", &[(-1, "x", ""), (0, "y", ""), (DAY, "z", "")]), ("a", &[(DAY - 1, "w", "")])]);
    let days: Vec<_> = s.rows_by_day().into_iter().collect();
    // Streams are numbered in order of arrival, so `b` is 0 and `a` is 1. Within a day, `a` comes first.
    let rows = |stream, rows| DayRows { stream, rows };
    let expected =
        [(-1, vec![rows(0, 0..1)]), (0, vec![rows(1, 0..1), rows(0, 1..2)]), (1, vec![rows(0, 2..3)])];
    assert_eq!(days, expected);
    push(&mut s, 2, &[("b", &[(i64::MAX, "end", ""), (i64::MIN, "start", "")])]);
    assert_eq!(s.rows_by_day().values().flatten().map(|d| d.rows.len()).sum::<usize>(), 6);
}

#[test]
fn row_range_is_half_open() {
    let mut s = Memtable::default();
    push(&mut s, 1, &[("a", &[(1, "x", ""), (2, "y", ""), (3, "z", "")])]);
    let stream = &s.streams()[0];
    assert_eq!(stream.row_range(&TimeRange::new(2, 3)), 1..2);
    assert_eq!(stream.row_range(&TimeRange::ALL), 0..3);
    assert_eq!(stream.row_range(&TimeRange::new(3, 2)).len(), 0);
    assert_eq!(stream.time_bounds(), Some(Bounds { min: 1, max: 3 }));
}

#[test]
fn after_lsn_drops_flushed_entries() {
    let mut s = Memtable::default();
    push(&mut s, 1, &[("a", &[(1, "x", "")]), ("b", &[(1, "x", "")])]);
    push(&mut s, 2, &[("a", &[(1, "x", ""), (2, "y", "")])]);
    push(&mut s, 3, &[("c", &[(3, "z", "")])]);
    // `2y` and `3z` remain. The second `1x` arrived in the same second as the first, so the entry still
    // belongs to LSN 1.
    let rest = s.after_lsn(1);
    assert_eq!(
        (rest.entries(), rest.lsn_range(), rest.streams().len()),
        (2, Some(Bounds { min: 2, max: 3 }), 2)
    );
    assert_eq!(lines(&rest), ["2y"]);
    assert!(s.after_lsn(3).is_empty());
}

#[test]
fn releases_memory_with_last_reference() {
    let memory = MemoryBudget::new(1 << 20);
    let b = batch(&tenant("t"), &[("a", &[(1, "x", "")])]);
    let mut s = Memtable::default();
    s.insert(BufferedBatch::new(b, 1, PushStamp::default(), memory.try_reserve(1024).unwrap()));
    let reader = s.batches().clone();
    assert_eq!((memory.used(), s.memory_bytes()), (1024, 1024));
    drop(s);
    assert_eq!(memory.used(), 1024);
    drop(reader);
    assert_eq!(memory.used(), 0);
}

/// Reference model: append, skip duplicates, then stable-sort by timestamp.
fn naive_insert(pushes: &[Vec<(i64, String, String)>]) -> Vec<(i64, String, String)> {
    let mut all: Vec<(i64, String, String)> = Vec::new();
    for e in pushes.iter().flatten() {
        if !all.contains(e) {
            all.push(e.clone());
        }
    }
    all.sort_by_key(|e| e.0);
    all
}

fn check_against_naive(pushes: &[Vec<(i64, String, String)>]) -> std::result::Result<(), TestCaseError> {
    let mut s = Memtable::default();
    // Receive times are deliberately out of order.
    let second = |push: usize| [3, 5, 4, 8, 7][push % 5];
    for (lsn, entries) in pushes.iter().enumerate() {
        let entries: Vec<_> = entries.iter().map(|(t, l, m)| (*t, l.as_str(), m.as_str())).collect();
        push_at(&mut s, lsn as Lsn, second(lsn), &[("a", &entries)]);
    }
    let expected = naive_insert(pushes);
    for (row, entry) in s.streams().iter().flat_map(|s| s.rows.iter()).zip(&expected) {
        let copies = pushes.iter().enumerate().filter(|(_, entries)| entries.contains(entry));
        let last = copies.map(|(push, _)| second(push)).max();
        prop_assert_eq!(Some(s.batches().received_second(row, Lsn::MAX)), last);
    }
    let got = s.streams().first().map_or_default(|stream| dump(&s, stream));
    prop_assert_eq!(&got, &expected);
    prop_assert_eq!(s.entries(), expected.len() as u64);
    let bytes: usize = expected.iter().map(|e| e.1.len()).sum();
    prop_assert_eq!(s.streams().first().map_or(0, |s| s.bytes), bytes as u64);
    Ok(())
}

proptest! {
    #[test]
    fn insert_matches_naive_model(
        pushes in proptest::collection::vec(
            proptest::collection::vec((0i64..12, "[xy]{0,2}", "[m]{0,1}"), 0..8), 0..8)
    ) {
        check_against_naive(&pushes)?;
    }

    #[test]
    fn hash_deduplication_matches_naive_model(
        pushes in proptest::collection::vec(
            proptest::collection::vec((0i64..2, "[a-e]{2}", ""), 0..60), 0..5)
    ) {
        check_against_naive(&pushes)?;
    }
}

#[test]
fn an_entry_is_an_import_only_if_no_live_push_had_it() {
    let import = |entries: &[TestEntry<'_>], lsn, second| {
        let mut buffered = buffered(batch(&tenant("t"), &[("a", entries)]), lsn, second);
        buffered.stamp.is_history = true;
        buffered
    };
    let mut memtable = Memtable::new(false);
    push_at(&mut memtable, 1, 7, &[("a", &[(1, "live first", "")])]);
    memtable.insert(import(&[(1, "live first", ""), (2, "imported", ""), (3, "live later", "")], 2, 8));
    push_at(&mut memtable, 3, 9, &[("a", &[(3, "live later", "")])]);

    let expected = [(ArrivalKind::Live, 1, 7), (ArrivalKind::Live, 3, 9), (ArrivalKind::Import, 2, 8)];
    let expected = expected.map(|(kind, timestamp, second)| ArrivalSpan::for_entry(kind, timestamp, second));
    assert_eq!(memtable.arrivals(&memtable.rows_by_day()[&0]), expected);
}

#[test]
fn a_block_lists_the_import_that_lies_among_live_lines_of_another_stream() {
    let mut import = buffered(batch(&tenant("t"), &[("job", &[(2, "a", ""), (4, "b", "")])]), 1, 7);
    import.stamp.is_history = true;
    let mut memtable = Memtable::new(false);
    memtable.insert(import);
    push_at(&mut memtable, 2, 7, &[("service", &[(1, "a", ""), (3, "b", ""), (5, "c", "")])]);

    let streams = &memtable.rows_by_day()[&0];
    let listed = memtable.listed_imports(streams, &memtable.arrivals(streams));
    let job = memtable.streams()[0].id;
    assert_eq!(
        Vec::from_iter(listed.iter().map(|import| (import.stream, import.times))),
        [(job, TimeRange::new(2, 5))]
    );

    let pause = memtable.stream_spans(&[job].into(), TimeRange::new(3, 4));
    assert_eq!(
        Vec::from_iter(pause.iter().map(|span| (span.times, span.is_import))),
        [(TimeRange::new(2, 5), true)]
    );
}
