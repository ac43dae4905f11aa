//! Tests of the rollup.

use std::collections::BTreeSet;

use proptest::prelude::*;
use skald_model::time::DAY;

use super::*;
use crate::block::page::Compressor;
use crate::block::tests::fixtures::{Entry, arb_corruption, assert_rollup_matches};

const SECOND: i64 = 1_000_000_000;

/// Timestamp in seconds, level, and line length.
type TestRow = (i64, u8, usize);

/// Returns the rows of `streams`. Each stream is `(app, pod, rows)`. Level 0 means no metadata.
fn entries(streams: &[(u8, u16, Vec<TestRow>)]) -> Vec<Entry> {
    let mut entries = Vec::new();
    for (app, pod, rows) in streams {
        let labels = Labels::from_pairs([("app", &*app.to_string()), ("pod", &*pod.to_string())]);
        for (seconds, level, line_len) in rows {
            let metadata = match level {
                0 => Labels::empty(),
                1 => Labels::from_pairs([("level", "info")]),
                _ => Labels::from_pairs([
                    ("detected_level", &*level.to_string()),
                    ("user", &*line_len.to_string()),
                ]),
            };
            let timestamp = seconds * SECOND;
            let line = "x".repeat(*line_len);
            entries.push(Entry { labels: labels.clone(), timestamp, line, metadata });
        }
    }
    entries
}

fn encode(entries: &[Entry], block_bytes: u64) -> Option<Vec<u8>> {
    let mut builder = RollupBuilder::default();
    let mut names = BTreeSet::new();
    for stream in entries.chunk_by(|a, b| a.labels == b.labels) {
        builder.begin_stream(&stream[0].labels);
        for entry in stream {
            builder.add_row(entry.timestamp, entry.line.len(), entry.metadata.as_ref());
            names.extend(entry.metadata.iter().map(|(name, _)| name.to_owned()));
        }
    }
    builder.finish(block_bytes, &names, &mut Compressor::new(1).unwrap()).unwrap()
}

/// Builds and decodes a rollup, and checks it against the rows. The rollup's size budget grows with
/// `block_bytes`, the size of the block, so `u64::MAX` means no limit. Returns `None` if the builder writes
/// no rollup.
fn build(streams: &[(u8, u16, Vec<TestRow>)], block_bytes: u64) -> Option<Rollup> {
    let entries = entries(streams);
    let rollup = Rollup::read(&encode(&entries, block_bytes)?).unwrap();
    assert_rollup_matches(&rollup, &entries);
    Some(rollup)
}

fn arb_streams() -> impl Strategy<Value = Vec<(u8, u16, Vec<TestRow>)>> {
    let seconds = prop_oneof![0i64..900, 40_000i64..40_400, Just(DAY / SECOND - 1)];
    let rows = prop::collection::vec((seconds, prop_oneof![0u8..3, 0u8..14], 0usize..300), 1..30).prop_map(
        |mut rows| {
            rows.sort_unstable();
            rows
        },
    );
    prop::collection::vec((0u8..3, 0u16..4, rows), 1..6)
}

proptest! {
    /// Metadata other than the level is always excluded.
    #[test]
    fn sums_match_rows(streams in arb_streams()) {
        let rollup = build(&streams, u64::MAX).unwrap();
        let has_user = streams.iter().flat_map(|stream| &stream.2).any(|row| row.1 > 1);
        prop_assert_eq!(rollup.excluded_names(), Vec::from_iter(has_user.then_some("user")));
        // A tight budget excludes more names.
        build(&streams, 0);
    }

    #[test]
    fn corrupt_section_never_panics(streams in arb_streams(), corruption in arb_corruption()) {
        let section = encode(&entries(&streams), u64::MAX).unwrap();
        for section in [corruption.apply(&section), corruption.apply_decompressed(&section)] {
            let Ok(rollup) = Rollup::read(&section) else { continue };
            for class in rollup.classes() {
                let _ = (rollup.rows(class), rollup.sums(class, false).count(), rollup.sums(class, true).count());
            }
        }
    }
}

#[test]
fn excludes_high_cardinality_name() {
    // There is one pod more than the class limit. The first 100 pods belong to app 0, and the rest to app 1.
    // Each has one row in the first minute and one in the second.
    let pods = 0..MAX_CLASSES as u16 + 1;
    let streams: Vec<_> = pods.map(|pod| (u8::from(pod > 99), pod, vec![(7, 1, 10), (70, 1, 20)])).collect();
    let index = build(&streams, u64::MAX).unwrap();
    assert_eq!(index.excluded_names(), ["pod"]);
    let rows = |c: &RowClass| index.sums(c, false).collect::<Vec<_>>();
    let actual: Vec<_> = index.classes().iter().map(|c| (c.labels.to_string(), c.streams, rows(c))).collect();
    let expected = |streams| vec![(MINUTE, streams), (2 * MINUTE, streams)];
    let streams = [100, MAX_CLASSES as u64 - 99];
    let class = |app: usize| (format!("{{app=\"{app}\"}}"), streams[app], expected(streams[app]));
    assert_eq!(actual, [class(0), class(1)]);
}

#[test]
fn excludes_labels_before_a_level_with_more_values() {
    // 5 apps with 5 pods each and 12 levels are 300 classes.
    let rows: Vec<TestRow> = (2..14).map(|level| (7, level, 10)).collect();
    let streams: Vec<_> = (0..25).map(|n| (n / 5, u16::from(n % 5), rows.clone())).collect();
    assert_eq!(build(&streams, u64::MAX).unwrap().excluded_names(), ["pod", "user"]);
}

#[test]
fn oversized_rollup_excludes_names_or_is_omitted() {
    let rows =
        |app: u8| (0..1440).map(|minute| (60 * minute, 0, usize::from(app) * 99 + minute as usize)).collect();
    let streams: Vec<_> = (0..9).map(|app| (app, 0, rows(app))).collect();
    assert!(build(&streams, 100_000_000).unwrap().excluded_names().is_empty());
    assert_eq!(build(&streams, 1_000_000).unwrap().excluded_names(), ["app"]);
    assert!(build(&streams, 0).is_none());
}

#[test]
fn omits_rollup_for_multi_day_block() {
    let day = DAY / SECOND;
    assert!(
        build(&[(0, 0, vec![(0, 0, 1), (day, 0, 1)])], u64::MAX).is_some(),
        "midnight belongs to the last minute of the day"
    );
    assert!(build(&[(0, 0, vec![(0, 0, 1), (day + 1, 0, 1)])], u64::MAX).is_none());
}
