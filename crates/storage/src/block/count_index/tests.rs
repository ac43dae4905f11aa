use proptest::prelude::*;
use skald_model::LabelsRef;
use skald_model::time::DAY;

use super::*;
use crate::block::page::Compressor;

const SECOND: i64 = 1_000_000_000;

/// Timestamp in seconds, level, and line length.
type TestRow = (i64, u8, usize);

/// Builds and decodes an index. Each stream is `(app, pod, rows)`.
fn build(streams: &[(u8, u16, Vec<TestRow>)], block_bytes: u64) -> Option<CountIndex> {
    let (mut builder, mut last) = (CountIndexBuilder::default(), Labels::empty());
    for (app, pod, rows) in streams {
        let (app, pod) = (app.to_string(), pod.to_string());
        builder.begin_stream(&Labels::from_pairs([("app", app.as_str()), ("pod", pod.as_str())]));
        for (seconds, level, line_len) in rows {
            let metadata = metadata(*level);
            builder.add_row(seconds * SECOND, *line_len, metadata.as_ref(), metadata == last);
            last = metadata;
        }
    }
    let index = builder.finish(block_bytes, &mut Compressor::new(1).unwrap()).unwrap();
    index.map(|index| CountIndex::read(&index).unwrap())
}

/// Level 0 means no metadata.
fn metadata(level: u8) -> Labels {
    match level {
        0 => Labels::empty(),
        level => Labels::from_pairs([("level", level.to_string().as_str())]),
    }
}

fn arb_streams() -> impl Strategy<Value = Vec<(u8, u16, Vec<TestRow>)>> {
    let seconds = prop_oneof![0i64..900, 40_000i64..40_400, Just(DAY / SECOND - 1)];
    let rows = prop::collection::vec((seconds, 0u8..3, 0usize..300), 1..30).prop_map(|mut rows| {
        rows.sort_unstable();
        rows
    });
    prop::collection::vec((0u8..3, 0u16..4, rows), 1..6)
}

proptest! {
    #[test]
    fn sums_match_rows(
        streams in arb_streams(), app in 0u8..3, level in 0u8..3, from in 0i64..12, to in 0i64..12, line_bytes: bool,
    ) {
        let index = build(&streams, u64::MAX).unwrap();
        prop_assert!(index.excluded_names().is_empty());
        let unit = CountIndex::unit(line_bytes);
        let in_window = |time: &i64| from * unit < *time && *time <= to * unit;
        let app_streams = streams.iter().filter(|stream| stream.0 == app);
        let rows = app_streams.flat_map(|stream| &stream.2).filter(|row| row.1 == level && in_window(&(row.0 * SECOND)));
        let expected: u64 = rows.clone().map(|row| if line_bytes { row.2 as u64 } else { 1 }).sum();

        let app = app.to_string();
        let is_selected = |c: &&RowClass| c.labels.get("app") == Some(&app) && c.metadata == metadata(level);
        let classes = index.classes().iter().filter(is_selected);
        let sums = classes.flat_map(|c| index.sums(c, line_bytes)).filter(|(end, _)| in_window(end));
        let (units, sum) = sums.fold((0, 0), |(units, sum), (_, n)| (units + 1, sum + n));
        prop_assert_eq!(sum, expected);
        prop_assert_eq!(units > 0, rows.count() > 0, "lines may be empty");
        prop_assert_eq!(index.classes().iter().map(|c| c.streams).sum::<u64>(), streams.len() as u64);
    }

    #[test]
    fn corrupt_input_never_panics(
        classes in prop::collection::vec(any::<u8>(), 0..60), rows in prop::collection::vec(any::<u8>(), 0..9),
    ) {
        let _ = CountIndex::decode(&classes, rows.clone(), rows);
        let _ = CountIndex::read(&classes);
    }
}

#[test]
fn excludes_high_cardinality_name() {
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
fn oversized_index_excludes_names_or_is_omitted() {
    let rows =
        |app: u8| (0..1440).map(|minute| (60 * minute, 0, usize::from(app) * 99 + minute as usize)).collect();
    let streams: Vec<_> = (0..9).map(|app| (app, 0, rows(app))).collect();
    assert!(build(&streams, 100_000_000).unwrap().excluded_names().is_empty());
    assert_eq!(build(&streams, 1_000_000).unwrap().excluded_names(), ["app"]);
    assert!(build(&streams, 0).is_none());
}

#[test]
fn omits_index_for_multi_day_block() {
    let day = DAY / SECOND;
    assert!(
        build(&[(0, 0, vec![(0, 0, 1), (day, 0, 1)])], u64::MAX).is_some(),
        "midnight belongs to the last minute of the day"
    );
    assert!(build(&[(0, 0, vec![(0, 0, 1), (day + 1, 0, 1)])], u64::MAX).is_none());
}

#[test]
fn detects_bit_flip() {
    let mut builder = CountIndexBuilder::default();
    builder.begin_stream(&Labels::empty());
    builder.add_row(1, 1, LabelsRef::EMPTY, false);
    let mut index = builder.finish(u64::MAX, &mut Compressor::new(1).unwrap()).unwrap().unwrap();
    *index.last_mut().unwrap() ^= 1;
    assert!(CountIndex::read(&index).is_err());
}
