//! Tests of metric queries, from the query text through partial aggregates to the result.

use super::*;
use crate::ast::Expr;
use proptest::prelude::*;
use skald_model::result::{QueryData, Series};
use skald_model::{Labels, LabelsRef};

const SECOND: i64 = 1_000_000_000;

fn compile(query: &str) -> MetricQuery {
    let Expr::Metric(expr) = crate::parse(query).unwrap() else { panic!("expected a metric query") };
    MetricQuery::compile(&expr)
}

/// Timestamp in seconds, pod, and the value of `v` in the line.
type Entry = (i64, u8, i64);

/// Aggregates `entries` as one task would, and returns one partial aggregate per range aggregation. Each
/// entry has the line `v=<v> g=<v % 3>` and the stream `{app="a", pod="<pod>"}`. The query's selector is
/// ignored.
fn partials(query: &MetricQuery, steps: Steps, entries: &[Entry]) -> Vec<PartialAggregate> {
    let aggregate_leaf = |leaf: &std::sync::Arc<RangeLeaf>| {
        let mut observer = leaf.observer(steps).unwrap();
        for (t, pod, v) in entries {
            let stream = Labels::from_pairs([("app", "a"), ("pod", pod.to_string().as_str())]);
            let line = format!("v={v} g={}", v % 3);
            if leaf.predicate.matches(line.as_bytes()) {
                observer.observe(t * SECOND, line.as_bytes(), &stream, LabelsRef::EMPTY).unwrap();
            }
        }
        observer.finish()
    };
    query.leaves().iter().map(aggregate_leaf).collect()
}

const MAX_SERIES: usize = 500;

/// Formats each series as its labels followed by its value or, for a range query, by `second:value` points.
fn format_value(value: &QueryData) -> String {
    match value {
        QueryData::Streams(_) => panic!("expected samples"),
        QueryData::Scalar(_, v) => v.to_string(),
        QueryData::Vector(v) => v.iter().map(|s| format!("{} {}\n", s.labels, s.samples[0].1)).collect(),
        QueryData::Matrix(m) => m
            .iter()
            .map(|s| {
                let points: Vec<String> =
                    s.samples.iter().map(|(t, v)| format!("{}:{v}", t / SECOND)).collect();
                format!("{} {}\n", s.labels, points.join(" "))
            })
            .collect(),
    }
}

fn run(query: &str, steps: Steps, entries: &[Entry]) -> Result<String, String> {
    let query = compile(query);
    let partials = partials(&query, steps, entries);
    query.evaluate(&partials, steps, MAX_SERIES).map(|v| format_value(&v)).map_err(|e| e.message)
}

const ENTRIES: &[Entry] = &[(1, 0, 5), (2, 1, 7), (10, 0, 9), (11, 0, 1), (20, 1, 4)];

#[test]
fn limits_nested_label_replace_output() {
    let nested = "label_replace(".repeat(60)
        + r#"sum by (pod) (count_over_time({app="a"}[10s]))"#
        + &r#", "pod", "$1$1", "pod", "(.*)")"#.repeat(60);
    let error = run(&nested, Steps::instant(10 * SECOND), ENTRIES).unwrap_err();
    assert!(error.contains("label_replace output exceeds the limit of 16777216 bytes"), "{error}");
}

#[test]
fn cancellation_aborts_evaluation() {
    let query = compile(r#"sum(count_over_time({app="a"}[10s]))"#);
    let steps = Steps::instant(10 * SECOND);
    let partials = partials(&query, steps, ENTRIES);
    let cancellation = skald_model::Cancellation::default();
    assert!(query.evaluate_cancellable(&partials, steps, MAX_SERIES, &cancellation, &mut |_| Ok(())).is_ok());
    cancellation.cancel();
    let error =
        query.evaluate_cancellable(&partials, steps, MAX_SERIES, &cancellation, &mut |_| Ok(())).unwrap_err();
    assert_eq!(error.kind, skald_model::Kind::Cancelled);
}

#[test]
fn windows_are_left_open() {
    let steps = Steps::range(0, 30 * SECOND, 10 * SECOND);
    let actual = run(r#"sum(count_over_time({app="a"}[10s]))"#, steps, ENTRIES);
    assert_eq!(actual.unwrap(), "{} 10:3 20:2\n");
    let actual = run(r#"sum by (pod) (count_over_time({app="a"}[15s] offset 5s))"#, steps, ENTRIES);
    assert_eq!(actual.unwrap(), "{pod=\"0\"} 10:1 20:3 30:1\n{pod=\"1\"} 10:1 20:1 30:1\n");
}

#[test]
fn evaluates_instant_queries() {
    let steps = Steps::instant(20 * SECOND);
    for (query, expected) in [
        (
            r#"sum_over_time({app="a"} | logfmt | keep pod, v | unwrap v [20s])"#,
            "{pod=\"0\"} 15\n{pod=\"1\"} 11\n",
        ),
        (r#"max_over_time({app="a"} | logfmt | unwrap v [20s]) by (app)"#, "{app=\"a\"} 9\n"),
        (r#"first_over_time({app="a"} | logfmt | unwrap v [20s]) by (app)"#, "{app=\"a\"} 5\n"),
        (r#"quantile_over_time(0.5, {app="a"} | logfmt | unwrap v [20s]) by (app)"#, "{app=\"a\"} 5\n"),
        (
            r#"stdvar_over_time({app="a"} | logfmt | unwrap v [20s]) by (app)"#,
            "{app=\"a\"} 7.359999999999999\n",
        ),
        (r#"topk(1, sum by (pod) (count_over_time({app="a"}[20s])))"#, "{pod=\"0\"} 3\n"),
        (r#"absent_over_time({app="x", b=~"c"} |= "nothing" [20s])"#, "{app=\"x\"} 1\n"),
        (r#"sum(count_over_time({app="a"}[20s])) / 0"#, "{} NaN\n"),
        (r#"2 > bool sum(count_over_time({app="a"}[20s]))"#, "{} 0\n"),
        (
            r#"vector(1) or sum by (pod) (count_over_time({app="a"}[20s]))"#,
            "{} 1\n{pod=\"0\"} 3\n{pod=\"1\"} 2\n",
        ),
        ("2 ^ 10", "1024"),
    ] {
        assert_eq!(run(query, steps, ENTRIES).as_deref(), Ok(expected), "{query}");
    }
}

#[test]
fn pipeline_error_fails_query() {
    let steps = Steps::instant(20 * SECOND);
    let e = run(r#"sum by (g) (count_over_time({app="a"} | json [20s]))"#, steps, ENTRIES).unwrap_err();
    assert!(e.starts_with("pipeline error: 'JSONParserErr' for series: '{__error__="), "{e}");
    // As in Loki, the parser is skipped if the query references no label.
    assert_eq!(run(r#"sum(count_over_time({app="a"} | json [20s]))"#, steps, ENTRIES).unwrap(), "{} 5\n");
    let none = run(r#"sum(count_over_time({app="a"} | json | __error__="" [20s]))"#, steps, ENTRIES);
    assert_eq!(none.unwrap(), "");
    let ok = run(r#"sum by (__error__) (count_over_time({app="a"} | json [20s]))"#, steps, ENTRIES);
    assert_eq!(ok.unwrap(), "{__error__=\"JSONParserErr\"} 5\n");
}

#[test]
fn rejects_ambiguous_vector_matching() {
    let steps = Steps::instant(20 * SECOND);
    let by_pod = r#"sum by (app, pod) (count_over_time({app="a"}[20s]))"#;
    let e = run(&format!("{by_pod} / on (app) {by_pod}"), steps, ENTRIES).unwrap_err();
    assert!(e.starts_with("found duplicate series on the right hand-side"), "{e}");
    let e = run(&format!("{by_pod} / on (app) sum by (app) ({by_pod})"), steps, ENTRIES).unwrap_err();
    assert!(e.starts_with("multiple matches for labels: many-to-one"), "{e}");
    let ok = run(&format!("{by_pod} / on (app) group_left sum by (app) ({by_pod})"), steps, ENTRIES);
    assert_eq!(ok.unwrap(), "{app=\"a\", pod=\"0\"} 0.6\n{app=\"a\", pod=\"1\"} 0.4\n");
}

#[test]
fn observer_tracks_memory_usage() {
    for query in [
        r#"sum by (pod) (count_over_time({app="a"}[10s]))"#,
        r#"quantile_over_time(0.9, {app="a"} | logfmt | unwrap v [10s]) by (pod)"#,
        r#"rate_counter({app="a"} | logfmt | unwrap v [10s])"#,
    ] {
        let query = compile(query);
        let mut observer = query.leaves()[0].observer(Steps::range(0, 100 * SECOND, 10 * SECOND)).unwrap();
        for i in 0..5000 {
            let stream = Labels::from_pairs([("app", "a"), ("pod", (i % 100).to_string().as_str())]);
            let line = format!("v={i}");
            observer.observe(i % 90 * SECOND, line.as_bytes(), &stream, LabelsRef::EMPTY).unwrap();
        }
        let tracked = observer.memory_bytes();
        let actual = observer.finish().memory_bytes();
        // The observer also counts its series cache, whose keys include labels that are not part of any series.
        assert!((actual..4 * actual).contains(&tracked), "tracked {tracked} bytes, actual {actual}");
    }
}

#[test]
fn large_quantile_input_uses_sketch() {
    let query = compile(r#"quantile_over_time(0.9, {a="b"} | logfmt | unwrap v [100h]) by (app)"#);
    let steps = Steps::instant(100_000 * SECOND);
    let entries: Vec<Entry> = (1..=40_000).map(|i| (i, 0, i)).collect();
    let mut merged = partials(&query, steps, &entries[..20_000]);
    for part in partials(&query, steps, &entries[20_000..]) {
        merged[0].merge(PartialAggregate::decode(&part.encode()).unwrap());
    }
    let QueryData::Vector(v) = query.evaluate(&merged, steps, MAX_SERIES).unwrap() else {
        panic!("expected a vector")
    };
    // The exact 0.9 quantile of 1 to 40,000 is about 36,000, and the sketch may be off by 0.5%.
    assert!((v[0].samples[0].1 / 36_000.0 - 1.0).abs() < 0.006, "{}", v[0].samples[0].1);
    assert!(merged[0].memory_bytes() < 64 << 10);
}

/// Each of 4,000 series has one entry, so 1,000 steps take several chunks.
#[test]
fn evaluates_many_sparse_series_in_chunks() {
    let entries: Vec<Entry> = (0..4000).map(|v| (v / 4 + 1, 0, v)).collect();
    let query = compile(r#"sum(topk(5, sum by (v) (count_over_time({a="b"} | logfmt [3s]))))"#);
    let steps = Steps::range(SECOND, 1000 * SECOND, SECOND);
    let partials = partials(&query, steps, &entries);
    assert!(query.estimate_evaluation_bytes(&partials, steps) <= 16 << 20);
    let samples = (1..=1000).map(|second| (second * SECOND, if second == 1 { 4.0 } else { 5.0 })).collect();
    let QueryData::Matrix(series) = query.evaluate(&partials, steps, MAX_SERIES).unwrap() else {
        panic!("expected a matrix")
    };
    assert_eq!(series, [Series { labels: Labels::empty(), samples }]);
}

#[test]
fn breaks_timestamp_ties_by_source_in_any_merge_order() {
    for (function, expected) in [("first", "{} 10\n"), ("last", "{} 12\n")] {
        let query = compile(&format!(r#"{function}_over_time({{a="b"}} | logfmt | unwrap v [5s]) by ()"#));
        let steps = Steps::instant(SECOND);
        let mut merged = query.leaves()[0].empty_aggregate();
        for sequence in [1, 0, 2, 1] {
            let mut partial = partials(&query, steps, &[(1, 0, 10 + i64::from(sequence))]).remove(0);
            partial.set_sequence(sequence);
            merged.merge(PartialAggregate::decode(&partial.encode()).unwrap());
        }
        assert_eq!(format_value(&query.evaluate(&[merged], steps, MAX_SERIES).unwrap()), expected);
    }
}

/// A block's rollup supplies entry counts per timestamp instead of entries. Counts of 1 must give the same result
/// as the entries themselves.
#[test]
fn sums_match_entries() {
    let query = compile(r#"sum by (pod) (rate({a="b"}[25s]))"#);
    let steps = Steps::range(0, 100 * SECOND, 10 * SECOND);
    let leaf = &query.leaves()[0];
    assert!(leaf.is_line_independent());
    let mut observer = leaf.observer(steps).unwrap();
    for (t, pod, _) in ENTRIES {
        let stream = Labels::from_pairs([("app", "a"), ("pod", pod.to_string().as_str())]);
        observer.observe_sums(&stream, LabelsRef::EMPTY, std::iter::once((t * SECOND, 1))).unwrap();
    }
    let from_sums = query.evaluate(&[observer.finish()], steps, MAX_SERIES).unwrap();
    assert_eq!(from_sums, query.evaluate(&partials(&query, steps, ENTRIES), steps, MAX_SERIES).unwrap());
}

proptest! {
    /// For any partitioning of the entries, encoding, decoding and merging the partial aggregates gives the
    /// single-task result.
    #[test]
    fn merged_partials_match_single_task(
        entries in prop::collection::vec((0i64..100, 0u8..3, -5i64..50), 0..40),
        assignments in prop::collection::vec(0usize..4, 40),
        op in prop::sample::select(vec![
            "count_over_time({a=\"b\"}[W])", "rate({a=\"b\"}[W])", "bytes_over_time({a=\"b\"} |= \"1\" [W])",
            "sum_over_time({a=\"b\"} | logfmt | unwrap v [W])", "avg_over_time({a=\"b\"} | logfmt | unwrap v [W]) by (g)",
            "min_over_time({a=\"b\"} | logfmt | unwrap v [W]) by (pod)", "max_over_time({a=\"b\"} | logfmt | unwrap v [W]) by (app)",
            "stddev_over_time({a=\"b\"} | logfmt | unwrap v [W]) by (app)", "quantile_over_time(0.7, {a=\"b\"} | logfmt | unwrap v [W]) by (app)",
            "rate_counter({a=\"b\"} | logfmt | keep app, v | unwrap v [W])", "absent_over_time({a=\"b\"}[W])",
            "sum by (pod) (count_over_time({a=\"b\"} | logfmt | g=`1` [W])) / 2",
        ]),
        window in prop::sample::select(vec!["7s", "10s", "25s", "30s"]),
        step in prop::sample::select(vec![3i64, 10, 20]),
    ) {
        // Entries with equal timestamps are unordered across tasks, and `rate_counter` is order-dependent.
        let mut entries = entries;
        entries.sort_by_key(|e| e.0);
        entries.dedup_by_key(|e| e.0);
        let query = compile(&op.replace('W', window));
        let steps = Steps::range(0, 100 * SECOND, step * SECOND);
        let single_task = query.evaluate(&partials(&query, steps, &entries), steps, MAX_SERIES);
        let mut merged: Vec<PartialAggregate> = partials(&query, steps, &[]);
        for task in 0..4 {
            let part: Vec<Entry> =
                entries.iter().zip(&assignments).filter(|(_, c)| **c == task).map(|(e, _)| *e).collect();
            for (total, part) in merged.iter_mut().zip(partials(&query, steps, &part)) {
                total.merge(PartialAggregate::decode(&part.encode()).unwrap());
            }
        }
        let multi_task = query.evaluate(&merged, steps, MAX_SERIES);
        let (a, b) = (single_task.unwrap(), multi_task.unwrap());
        let (QueryData::Matrix(a), QueryData::Matrix(b)) = (a, b) else { panic!("expected matrices") };
        prop_assert_eq!(a.len(), b.len());
        for (a, b) in a.iter().zip(&b) {
            prop_assert_eq!(&a.labels, &b.labels);
            prop_assert_eq!(a.samples.len(), b.samples.len());
            for (p, q) in a.samples.iter().zip(&b.samples) {
                prop_assert_eq!(p.0, q.0);
                prop_assert!((p.1 - q.1).abs() <= 1e-9 * p.1.abs().max(1.0), "{:?} {:?}", p, q);
            }
        }
    }

    #[test]
    fn decode_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
        let _ = PartialAggregate::decode(&bytes);
    }
}

/// Evaluates an instant query over one line `v=<value>` per value, each in its own stream. The first `split`
/// lines go to another partial aggregate than the rest.
fn run_split(query: &str, values: &[&str], split: usize) -> String {
    let query = compile(query);
    let steps = Steps::instant(SECOND);
    let leaf = &query.leaves()[0];
    let mut merged = leaf.empty_aggregate();
    for part in [0..split, split..values.len()] {
        let mut observer = leaf.observer(steps).unwrap();
        for i in part {
            let stream = Labels::from_pairs([("pod", i.to_string().as_str())]);
            observer
                .observe(SECOND, format!("v={}", values[i]).as_bytes(), &stream, LabelsRef::EMPTY)
                .unwrap();
        }
        merged.merge(PartialAggregate::decode(&observer.finish().encode()).unwrap());
    }
    format_value(&query.evaluate(&[merged], steps, MAX_SERIES).unwrap())
}

#[test]
fn non_finite_values_aggregate_in_any_order() {
    for (query, mut values, expected) in [
        ("avg_over_time(RANGE) by ()", ["inf", "2", "3"], "inf"),
        ("avg_over_time(RANGE) by ()", ["-Infinity", "-inf", "3"], "-inf"),
        ("avg_over_time(RANGE) by ()", ["inf", "-inf", "3"], "NaN"),
        ("avg(sum_over_time(RANGE))", ["inf", "2", "3"], "inf"),
        ("sum(sum_over_time(RANGE))", ["inf", "2", "3"], "inf"),
        ("stddev_over_time(RANGE) by ()", ["inf", "2", "3"], "NaN"),
        ("stdvar(sum_over_time(RANGE))", ["inf", "2", "3"], "NaN"),
        ("max_over_time(RANGE) by ()", ["NaN", "2", "3"], "3"),
        ("quantile_over_time(0.5, RANGE) by ()", ["inf", "2", "3"], "3"),
        ("quantile_over_time(1, RANGE) by ()", ["inf", "NaN", "3"], "inf"),
        ("sum(topk(1, sum_over_time(RANGE)))", ["NaN", "-inf", "3"], "3"),
        ("sum(bottomk(1, sum_over_time(RANGE)))", ["NaN", "inf", "3"], "3"),
    ] {
        let query = query.replace("RANGE", r#"{a="b"} | logfmt | unwrap v [1m]"#);
        // Three rotations of the values, each split at three positions.
        for case in 0..9 {
            values.rotate_left(1);
            assert_eq!(
                run_split(&query, &values, case / 3),
                format!("{{}} {expected}\n"),
                "{query} {values:?}"
            );
        }
    }
}

#[test]
fn approx_count_distinct_counts_label_values() {
    let count = |query, split| run_split(query, &["1", "01", "", "1"], split);
    for split in 0..4 {
        assert_eq!(count(r#"approx_count_distinct(v, {a="b"} | logfmt [1m]) by ()"#, split), "{} 2\n");
    }
    let ungrouped = r#"approx_count_distinct(v,{a="b"} | logfmt | pod="1"[1m])"#;
    assert_eq!(count(ungrouped, 0), "{pod=\"1\"} 1\n");
    assert_eq!(crate::canonical(&crate::parse(ungrouped).unwrap()), ungrouped);
    assert!(crate::parse(r#"approx_count_distinct(v, {a="b"} | unwrap v [1m])"#).is_err());
}

#[test]
fn distinct_sketches_survive_encoding() {
    let values: Vec<String> = (0..5000).map(|value| value.to_string()).collect();
    let values: Vec<&str> = values.iter().map(String::as_str).collect();
    let count = |split| run_split(r#"approx_count_distinct(v, {a="b"} | logfmt [1m]) by ()"#, &values, split);
    assert_eq!(count(10), count(2500));
}

#[test]
fn approx_topk_is_exact() {
    let query = r#"approx_topk(1, sum by (v) (count_over_time({a="b"} | logfmt [1m])))"#;
    assert_eq!(run_split(query, &["x", "y", "y"], 2), "{v=\"y\"} 2\n");
}
