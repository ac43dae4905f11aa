//! Tests of log, metric, stream and volume queries over memtables.
//!
//! A push is written as a list of `(app label, entries)`, and an
//! entry as `(timestamp, line, value)`, where `value` is that of the structured metadata key `k`, or empty
//! for no metadata. Metric queries read at table version -1, which means that nothing has been flushed yet.

use std::sync::Arc;

use proptest::prelude::*;
use skald_model::{Direction, LogEntry, PushStamp, TimeRange};
use skald_removal::RemovalRules;
use skald_rpc::ingester::MemorySource;
use skald_rpc::memory::QueryMemory;
use skald_rpc::tasks::{EntryKey, LogResult, LogTask, StreamsTask, VolumesTask};
use std::collections::HashSet;

use super::*;
use crate::memtable::{BufferedBatch, Memtable};
use crate::test_util::{TestEntry, batch, tenant};
use skald_runtime::memory::MemoryBudget;
use skald_runtime::pool::Cancellation;

/// Builds a memtable from a single push, whose position in the write-ahead log is `lsn`.
fn memtable(lsn: u64, streams: &[(&str, &[TestEntry<'_>])]) -> Arc<Memtable> {
    let reservation = MemoryBudget::new(1 << 20).try_reserve(64).unwrap();
    let mut memtable = Memtable::default();
    let buffered = BufferedBatch::new(batch(&tenant("t"), streams), lsn, PushStamp::default(), reservation);
    buffered.index();
    memtable.insert(buffered);
    Arc::new(memtable)
}

fn task(query: &str, direction: Direction, limit: usize) -> LogTask {
    LogTask {
        tenant: tenant("t"),
        query: query.into(),
        range: TimeRange::ALL,
        direction,
        limit,
        max_bytes: u64::MAX,
        removals: None,
    }
}

fn streams_task(selectors: &[&str], range: TimeRange) -> StreamsTask {
    let selectors = selectors.iter().map(|s| skald_model::label_text::parse_selector(s).unwrap()).collect();
    StreamsTask { tenant: tenant("t"), range, selectors, removals: None }
}

pub(super) fn log_query(logql: &str) -> Result<LogQuery> {
    parse_log(logql, QueryBounds::default()).map(|compiled| compiled.query)
}

fn run(memtables: &[Arc<Memtable>], task: &LogTask) -> Result<LogResult> {
    let mut reservation = QueryMemory::default().new_reservation();
    query_logs(
        memtables,
        &RemovalRules::default(),
        &log_query(&task.query)?,
        task,
        &HashSet::new(),
        &mut reservation,
        &Cancellation::default(),
    )
}

/// Formats an entry as its timestamp followed by its line, such as `1x`.
fn format_entry(e: &LogEntry) -> String {
    format!("{}{}", e.timestamp, String::from_utf8_lossy(&e.line))
}

/// Asserts that `query` returns `expected`, written as by `format_entry`, when limited to `limit` entries.
#[track_caller]
fn check(memtables: &[Arc<Memtable>], query: &str, direction: Direction, limit: usize, expected: &[&str]) {
    let got: Vec<_> =
        run(memtables, &task(query, direction, limit)).unwrap().entries.iter().map(format_entry).collect();
    assert_eq!(got, expected, "{query} {direction:?} {limit}");
}

use Direction::{Backward, Forward};

#[test]
fn merges_streams_and_memtables_up_to_limit() {
    let memtables = [
        memtable(1, &[("a", &[(1, "x", ""), (4, "y", "")]), ("b", &[(2, "x", "")])]),
        memtable(2, &[("a", &[(3, "z", "")]), ("c", &[(5, "x", "")])]),
    ];
    check(&memtables, r#"{app=~"a|b"}"#, Forward, 9, &["1x", "2x", "3z", "4y"]);
    check(&memtables, r#"{app=~"a|b"}"#, Backward, 2, &["4y", "3z"]);
    check(&memtables, r#"{app=~".+"} |= "x""#, Backward, 2, &["5x", "2x"]);
    check(&memtables, r#"{app=~".+"} != "x""#, Forward, 9, &["3z", "4y"]);
    check(&memtables, r#"{app="nothing"}"#, Forward, 9, &[]);
    check(&memtables, r#"{app=~".+"}"#, Forward, 0, &[]);
}

#[test]
fn deduplicates_across_memtables_with_stable_ties() {
    let memtables = [
        memtable(1, &[("a", &[(1, "p", ""), (1, "q", "m"), (2, "r", "")])]),
        memtable(2, &[("a", &[(1, "q", "m"), (1, "q", ""), (2, "r", "")])]),
    ];
    let result = run(&memtables, &task(r#"{app="a"}"#, Forward, 9)).unwrap();
    assert_eq!(result.entries.iter().map(format_entry).collect::<Vec<_>>(), ["1p", "1q", "1q", "2r"]);
    // `head_lines` counts the lines scanned in memory, including the duplicates.
    assert_eq!((result.stats.duplicates, result.stats.streams, result.stats.head_lines), (2, 1, 6));
    let backward: Vec<_> = run(&memtables, &task(r#"{app="a"}"#, Backward, 9)).unwrap().entries;
    let metadata = |e: &LogEntry| e.labels.structured_metadata.get("k").unwrap_or("").to_owned();
    assert_eq!(backward.iter().map(format_entry).collect::<Vec<_>>(), ["2r", "1q", "1q", "1p"]);
    assert_eq!(backward.iter().map(metadata).collect::<Vec<_>>(), ["", "", "m", ""]);
}

#[test]
fn orders_ties_by_first_arrival() {
    let memtables = [
        memtable(1, &[("a", &[(1, "r", ""), (2, "z", ""), (1, "p", "")])]),
        memtable(2, &[("a", &[(1, "s", ""), (1, "r", ""), (1, "q", "")])]),
    ];
    let mut expected = ["1r", "1p", "1s", "1q", "2z"];
    for direction in [Forward, Backward] {
        for limit in 1..=expected.len() {
            check(&memtables, r#"{app="a"}"#, direction, limit, &expected[..limit]);
        }
        expected.reverse();
    }
}

#[test]
fn explains_log_scan() {
    let memtables = [memtable(1, &[("a", &[(1, "xx", ""), (2, "yyy", "")])])];
    let stats = run(&memtables, &task(r#"{app="a"} != "y""#, Forward, 9)).unwrap().stats;
    let step = stats.explain.get(Step::Ingester).unwrap();
    // The plan reports one matching row, out of 2 + 3 scanned bytes.
    assert_eq!((step.rows, step.bytes), (1, 5));
}

#[test]
fn runs_pipeline_and_separates_label_categories() {
    let memtables = [memtable(1, &[("a", &[(1, "level=info n=1", "m"), (2, "level=warn n=2", "")])])];
    let result =
        run(&memtables, &task(r#"{app="a"} | logfmt | level="info" | line_format "{{.n}}""#, Backward, 9));
    let entries = result.unwrap().entries;
    // The timestamp 1, followed by the formatted line `1`.
    assert_eq!(entries.iter().map(format_entry).collect::<Vec<_>>(), ["11"]);
    let labels = &entries[0].labels;
    assert_eq!(labels.stream.get("app"), Some("a"));
    assert_eq!(labels.structured_metadata.get("k"), Some("m"));
    assert_eq!(labels.parsed.get("level"), Some("info"));
}

#[test]
fn enforces_half_open_range_and_byte_limit() {
    let memtables = [memtable(1, &[("a", &[(1, "xx", ""), (2, "yy", ""), (3, "zz", "")])])];
    let mut t = task(r#"{app="a"}"#, Forward, 9);
    t.range = TimeRange::new(2, 3);
    assert_eq!(run(&memtables, &t).unwrap().entries.iter().map(format_entry).collect::<Vec<_>>(), ["2yy"]);
    t.range = TimeRange::ALL;
    t.max_bytes = 5;
    let error = run(&memtables, &t).unwrap_err();
    assert!(error.message.contains("max_query_bytes_read"), "{error}");
}

#[test]
fn rejects_invalid_queries_and_defers_stage_errors() {
    assert!(log_query(r#"rate({app="a"}[1m])"#).is_err());
    assert!(log_query("{").is_err());
    let memtables = [memtable(1, &[("a", &[(1, "x", "")])])];
    let run = |selector: &str| {
        let mut query = log_query(selector).unwrap();
        // Any error can stand in for an invalid stage. The query reports it only if a stream matches.
        query.deferred_error = skald_logql::parse("{").err();
        let mut reservation = QueryMemory::default().new_reservation();
        query_logs(
            &memtables,
            &RemovalRules::default(),
            &query,
            &task(selector, Forward, 9),
            &HashSet::new(),
            &mut reservation,
            &Cancellation::default(),
        )
    };
    assert!(run(r#"{app="a"}"#).is_err());
    assert!(run(r#"{app="b"}"#).unwrap().entries.is_empty());
}

#[test]
fn lists_one_digest_per_stream() {
    let memtables = [
        memtable(1, &[("a", &[(1, "x", "")]), ("b", &[(1, "x", "")])]),
        memtable(2, &[("a", &[(3, "y", "")])]),
    ];
    let task = streams_task(&[], TimeRange::ALL);
    let listing =
        streams(&memtables, &RemovalRules::default(), &task, Detail::Digests, &Cancellation::default());

    let mut entries: Vec<_> = listing.unwrap().streams.iter().map(|stream| stream.entries).collect();
    entries.sort_unstable();
    assert_eq!(entries, [1, 2]);
}

#[test]
fn log_query_skips_streams() {
    let memtables = [memtable(1, &[("a", &[(1, "x", "")]), ("b", &[(2, "y", "")])])];
    let task = task(r#"{app=~".+"}"#, Direction::Forward, 1);
    let query = log_query(&task.query).unwrap();
    let skip = HashSet::from([memtables[0].streams()[0].id]);
    let mut reservation = QueryMemory::default().new_reservation();

    let rules = RemovalRules::default();
    let result =
        query_logs(&memtables, &rules, &query, &task, &skip, &mut reservation, &Cancellation::default());
    assert_eq!(result.unwrap().entries[0].timestamp, 2);
}

#[test]
fn lists_streams_with_stats() {
    let memtables = [
        memtable(1, &[("b", &[(1, "x", "")]), ("a", &[(1, "xx", ""), (4, "y", "")])]),
        memtable(2, &[("a", &[(3, "zzz", "")])]),
    ];
    let find = |selectors: &[&str], range| {
        let task = streams_task(selectors, range);
        let found =
            streams(&memtables, &RemovalRules::default(), &task, Detail::Full, &Cancellation::default())
                .unwrap()
                .streams;
        let summarize = |s: &skald_rpc::tasks::StreamStats| {
            (s.labels.get("app").unwrap().to_owned(), s.min_ts, s.max_ts, s.entries, s.bytes)
        };
        found.iter().map(summarize).collect::<Vec<_>>()
    };
    assert_eq!(find(&[], TimeRange::ALL), [("a".into(), 1, 4, 3, 6), ("b".into(), 1, 1, 1, 1)]);
    assert_eq!(find(&[r#"{app="a"}"#], TimeRange::new(2, 5)), [("a".into(), 3, 4, 2, 4)]);
    assert_eq!(find(&[r#"{app="b"}"#, r#"{app="c"}"#], TimeRange::new(2, 5)), []);
}

proptest! {
    #[test]
    fn matches_sorted_model(
        pushes in proptest::collection::vec(
            proptest::collection::vec((0usize..3, 0i64..6, "[xy]{1,2}"), 0..10), 0..5),
        needle in "[xy]{0,2}", limit in 1usize..12, backward in any::<bool>(),
        start in 0i64..3, len in 1i64..6,
    ) {
        let names = ["a", "b", "c"];
        let mut all = std::collections::BTreeSet::new();
        let memtables: Vec<_> = pushes.iter().enumerate().map(|(lsn, push)| {
            let mut by_stream: Vec<Vec<TestEntry<'_>>> = vec![Vec::new(); 3];
            for (s, t, line) in push {
                by_stream[*s].push((*t, line, ""));
                all.insert((*t, names[*s], line.clone()));
            }
            let streams: Vec<_> = names.iter().zip(&by_stream).map(|(n, e)| (*n, e.as_slice())).collect();
            memtable(lsn as u64 + 1, &streams)
        }).collect();
        let direction = if backward { Backward } else { Forward };
        let mut t = task(&format!(r#"{{app=~"a|b"}} |= "{needle}""#), direction, limit);
        t.range = TimeRange::new(start, start + len);
        let got = run(&memtables, &t).unwrap().entries;
        let mut expected: Vec<_> = all
            .into_iter()
            .filter(|(timestamp, name, line)| t.range.contains(*timestamp) && *name != "c" && line.contains(&needle))
            .collect();
        if backward {
            expected.reverse();
        }
        let timestamps: Vec<_> = expected.iter().take(limit).map(|e| e.0).collect();
        prop_assert_eq!(got.iter().map(|e| e.timestamp).collect::<Vec<_>>(), timestamps);
        let key = |e: &LogEntry| {
            (e.timestamp, e.labels.stream.get("app").unwrap().to_owned(), String::from_utf8(e.line.to_vec()).unwrap())
        };
        let mut keys: Vec<_> = got.iter().map(key).collect();
        keys.sort();
        keys.dedup();
        prop_assert_eq!(keys.len(), got.len(), "no duplicates");
        let candidates: Vec<_> = expected.iter().map(|(t, n, l)| (*t, (*n).to_owned(), l.clone())).collect();
        prop_assert!(keys.iter().all(|k| candidates.contains(k)));
    }
}

#[test]
fn range_aggregations_deduplicate_entries() {
    use skald_logql::metric::{PartialAggregate, Steps};
    use skald_model::{EntryHash, LabelsRef, StreamId};
    use skald_rpc::tasks::{MetricResult, MetricTask};
    const S: i64 = 1_000_000_000;
    let memtables = [
        memtable(1, &[("a", &[(S, "x", ""), (2 * S, "y", "")]), ("b", &[(S, "x", "")])]),
        memtable(2, &[("a", &[(2 * S, "y", ""), (3 * S, "x", "")])]),
    ];
    let logql = r#"sum(count_over_time({app=~"a|b"} |= "x" [10s])) + sum(count_over_time({app="a"}[10s]))"#;
    let query = parse_metric(logql, None, QueryBounds::default()).unwrap().query;
    // Runs the query without the streams in `skip` and the entries in `exclude`. The query frontend uses
    // these to omit what it counts from a block or another ingester.
    let run = |skip: &[StreamId], exclude: &[EntryKey]| {
        let task = MetricTask {
            summary: None,
            tenant: tenant("t"),
            query: logql.into(),
            start: 5 * S,
            end: 5 * S,
            step: 0,
            max_bytes: u64::MAX,
            removals: None,
        };
        let skip = skip.iter().copied().collect();
        let exclude = exclude.iter().copied().collect();
        let source =
            MemorySource { skip: Arc::new(skip), exclude: Arc::new(exclude), ..MemorySource::at_version(-1) };
        let mut reservation = QueryMemory::default().new_reservation();
        query_metric(
            &memtables,
            &RemovalRules::default(),
            &query,
            &task,
            &source,
            &mut reservation,
            &Cancellation::default(),
        )
        .unwrap()
    };
    let unfiltered = run(&[], &[]);
    assert_eq!((unfiltered.stats.duplicates, unfiltered.stats.post_filter_lines), (1, 6));
    let step = unfiltered.stats.explain.get(Step::Ingester).unwrap();
    // Every line has one byte. The first aggregation scans five lines, and the second four.
    assert_eq!((step.rows, step.bytes), (6, 9));
    let partials = MetricResult::unpack(&unfiltered.partials).unwrap();
    let partials: Vec<_> = partials.into_iter().map(|s| PartialAggregate::decode(s).unwrap()).collect();
    let value = query.evaluate(&partials, Steps::instant(5 * S), 9).unwrap();
    assert!(format!("{value:?}").contains("6.0"), "3 lines with x plus 3 entries in stream a: {value:?}");
    let a = &memtables[0].streams()[0];
    assert_eq!(run(&[a.id], &[]).stats.post_filter_lines, 1, "stream a is served by another source");
    let in_table = EntryKey { stream: a.id, timestamp: S, hash: EntryHash::new(S, b"x", LabelsRef::EMPTY) };
    let excluded = run(&[], &[in_table]);
    assert_eq!(excluded.stats.post_filter_lines, 4, "both aggregations skip the excluded entry");
}

#[test]
fn counts_only_distinct_keys_toward_limit() {
    let mut memtables: Vec<_> = (1..=4).map(|n| memtable(n, &[("a", &[(1, "x", "")])])).collect();
    memtables.push(memtable(5, &[("a", &[(2, "x", ""), (3, "x", "")])]));
    let count_keys = |limit| {
        let range = TimeRange::ALL;
        let streams = vec![memtables[0].streams()[0].id];
        let task =
            skald_rpc::tasks::EntryKeysTask { tenant: tenant("t"), range, streams, limit, removals: None };
        let mut reservation = QueryMemory::default().new_reservation();
        entry_keys(
            &memtables,
            &RemovalRules::default(),
            &task,
            u64::MAX,
            &mut reservation,
            &Cancellation::default(),
        )
        .unwrap()
        .len()
    };
    // The six stored entries have only three distinct keys (stream, timestamp and hash).
    assert_eq!([1, 2, 3, 4].map(count_keys), [1, 2, 3, 3]);
}

#[test]
fn reads_only_range_of_memory_source() {
    let memtables = [memtable(1, &[("a", &[(1, "x", ""), (2, "x", ""), (3, "x", ""), (4, "x", "")])])];
    let logql = r#"count_over_time({app="a"}[1s])"#;
    let query = parse_metric(logql, None, QueryBounds::default()).unwrap().query;
    let task = skald_rpc::tasks::MetricTask {
        summary: None,
        tenant: tenant("t"),
        query: logql.into(),
        start: 3,
        end: 3,
        step: 0,
        max_bytes: u64::MAX,
        removals: None,
    };
    let count_lines = |start| {
        let source = MemorySource { range: TimeRange::new(start, 9), ..MemorySource::at_version(-1) };
        let mut reservation = QueryMemory::default().new_reservation();
        let result = query_metric(
            &memtables,
            &RemovalRules::default(),
            &query,
            &task,
            &source,
            &mut reservation,
            &Cancellation::default(),
        );
        result.unwrap().stats.post_filter_lines
    };
    // The query window ends at 3. Reading from 2 finds the entries at 2 and 3, and reading from 5 finds none.
    assert_eq!([2, 5].map(count_lines), [2, 0]);
}

#[test]
fn enforces_query_memory_limit() {
    use skald_model::Kind;
    use skald_rpc::memory::QueryMemoryConfig;
    let line = "x".repeat(100_000);
    let entries: Vec<TestEntry<'_>> = (0..20).map(|t| (t, line.as_str(), "")).collect();
    let memtables = [memtable(1, &[("a", &entries)])];
    let run = |max_query_bytes, limit| {
        let config = QueryMemoryConfig { budget: 1 << 20, max_query_bytes, ..QueryMemoryConfig::default() };
        let mut reservation = QueryMemory::new(&config).new_reservation();
        let task = task(r#"{app="a"}"#, Direction::Forward, limit);
        let query = log_query(&task.query).unwrap();
        query_logs(
            &memtables,
            &RemovalRules::default(),
            &query,
            &task,
            &HashSet::new(),
            &mut reservation,
            &Cancellation::default(),
        )
    };
    assert_eq!(run(1 << 20, 9).unwrap().entries.len(), 9);
    let error = run(1 << 20, 20).unwrap_err();
    assert_eq!(error.kind, Kind::InvalidArgument, "{error}");
    assert!(error.message.contains("querier.max_query_memory"), "{error}");
}

#[test]
fn computes_exact_volumes() {
    use skald_model::{StepVolume, VolumeGroups, VolumeSpec};
    let memtables = [
        memtable(1, &[("a", &[(1, "xx", ""), (12, "y", "meta"), (25, "z", "")])]),
        memtable(2, &[("a", &[(13, "zzz", "")]), ("b", &[(14, "q", "")])]),
    ];
    let count = |step, selector: &str, range| {
        let spec =
            VolumeSpec { step, origin: 0, groups: VolumeGroups::Streams, round_to_kib: false, stored: false };
        let task = VolumesTask { streams: streams_task(&[selector], range), spec };
        volumes(
            &memtables,
            &RemovalRules::default(),
            &task.streams,
            skald_model::VolumeCollector::new(task.spec, task.streams.range),
            &HashSet::new(),
            &Cancellation::default(),
        )
        .unwrap()
    };
    let metadata = skald_model::volume::metadata_text_bytes(
        memtables[0].batches().metadata(&memtables[0].streams()[0].rows[1]),
    );
    assert!(metadata > 4);
    let all = count(0, r#"{app=~".+"}"#, TimeRange::ALL);
    // A step length of 0 puts everything into one step. A stream counts as one chunk per memtable.
    let a = StepVolume { step: 0, chunks: 2, entries: 4, bytes: 7 + metadata, ..StepVolume::default() };
    let b = StepVolume { step: 0, chunks: 1, entries: 1, bytes: 1, ..StepVolume::default() };
    assert_eq!(all.iter().map(|g| g.steps.clone()).collect::<Vec<_>>(), [[a], [b]]);
    let stepped = count(10, r#"{app="a"}"#, TimeRange::new(2, 26));
    // `step` is an index: with a length of 10, step 1 covers the timestamps from 10 to 19.
    let steps = [
        StepVolume { step: 1, chunks: 2, entries: 2, bytes: 4 + metadata, ..StepVolume::default() },
        StepVolume { step: 2, chunks: 1, entries: 1, bytes: 1, ..StepVolume::default() },
    ];
    assert_eq!(stepped[0].steps, steps);
}

#[test]
fn an_id_is_searched_only_in_the_pushes_that_may_have_it() {
    const ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    let line = format!("trace={ID}");
    let memtables = [
        memtable(1, &[("a", &[(1, &line, "")])]),
        memtable(2, &[("b", &[(2, "in metadata", ID)])]),
        memtable(3, &[("c", &[(3, "trace=0af7651916cd43dd8448eb211c80319c", "")])]),
        memtable(4, &[(ID, &[(4, "in a label", "")])]),
    ];
    for (query, times, scanned) in [
        (format!(r#"{{app=~".+"}} |= "{ID}""#), vec![1], 1),
        (format!(r#"{{app=~"."}} | k="{ID}""#), vec![2], 2),
        (format!(r#"{{app=~"."}} |= anywhere("{ID}")"#), vec![1, 2], 2),
        (format!(r#"{{app=~".+"}} |= anywhere("{ID}")"#), vec![1, 2, 4], 4),
        (r#"{app=~".+"} | logfmt | trace="00112233445566778899aabbccddeeff""#.to_owned(), vec![], 0),
    ] {
        let result = run(&memtables, &task(&query, Direction::Forward, 10)).unwrap();
        let found = Vec::from_iter(result.entries.iter().map(|entry| entry.timestamp));
        assert_eq!((found, result.stats.head_lines), (times, scanned), "{query}");
    }
}

proptest! {
    #[test]
    fn the_id_filter_hides_no_part_of_any_line(
        lines in proptest::collection::vec("([0-9a-fx]{1,45}[ -]?){1,4}", 1..6),
        pick in any::<[proptest::sample::Index; 3]>(),
    ) {
        let line = pick[0].get(&lines);
        let start = pick[1].index(line.len());
        let part = &line[start..=start + pick[2].index(line.len() - start)];

        let entries = Vec::from_iter(lines.iter().zip(1..).map(|(line, time)| (time, line.as_str(), "")));
        let query = format!(r#"{{app="a"}} |= "{part}""#);
        let result = run(&[memtable(1, &[("a", &entries)])], &task(&query, Direction::Forward, 10)).unwrap();
        prop_assert_eq!(result.entries.len(), lines.iter().filter(|line| line.contains(part)).count());
    }
}
