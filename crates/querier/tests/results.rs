//! Tests that cached results equal recomputed ones. Compares sequences of random queries over random,
//! possibly overlapping blocks with a row-by-row reference model. Example tests check which blocks are read
//! again.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

mod model;

use std::collections::BTreeSet;

use proptest::prelude::*;
use skald_logql::Expr;
use skald_logql::metric::{MetricQuery, PartialAggregate, Steps};
use skald_model::{QueryStats, Verdict};
use skald_querier::{Config, Querier};
use skald_removal::RemovalRules;
use skald_rpc::Querier as _;
use skald_rpc::querier::{BlockRef, Shard};
use skald_rpc::tasks::{MetricResult, MetricTask};
use skald_storage::table::BlockEntry;

use model::{APPS, Block, Row, Rules, STEP, Samples, blocks, evaluate, querier, rules, tenant};

/// A `count_over_time` query. All times are in seconds.
#[derive(Clone, Copy, Debug)]
struct TestQuery {
    /// Matches only the line with this index in `LINES`.
    line: Option<usize>,
    start: i64,
    steps: i64,
    step: i64,
    interval: i64,
    offset: i64,
}

impl TestQuery {
    fn text(&self) -> String {
        let filter = match self.line {
            None => "",
            Some(0) => r#"|= "plain""#,
            Some(1) => r#"|= "secret""#,
            Some(_) => r#"| json | user="eve""#,
        };
        let offset = if self.offset == 0 { String::new() } else { format!(" offset {}s", self.offset) };
        format!(r#"sum by (app) (count_over_time({{app=~".+"}} {filter} [{}s]{offset}))"#, self.interval)
    }

    fn steps(&self) -> Steps {
        let end = self.start + self.steps * self.step;
        Steps::range(self.start * STEP, end * STEP, self.step * STEP)
    }

    fn task(&self) -> MetricTask {
        let steps = self.steps();
        MetricTask {
            tenant: tenant(),
            query: self.text().into(),
            start: steps.start(),
            end: steps.end(),
            step: steps.step(),
            max_bytes: u64::MAX,
            removals: None,
        }
    }

    /// Evaluates the query on the reference model.
    fn expected_counts(&self, rows: &BTreeSet<Row>) -> Samples {
        let mut counts = Samples::new();
        for at in (0..=if self.step == 0 { 0 } else { self.steps }).map(|n| self.start + n * self.step) {
            let window = at - self.offset - self.interval + 1..=at - self.offset;
            for row in rows {
                if window.contains(&row.time) && self.line.is_none_or(|l| l == row.line) {
                    *counts.entry((APPS[row.app].to_owned(), at)).or_default() += 1.0;
                }
            }
        }
        counts
    }
}

fn arb_query() -> impl Strategy<Value = TestQuery> {
    let line = prop_oneof![2 => Just(None), 1 => (0..3usize).prop_map(Some)];
    // Few distinct shapes, so that queries often hit the cache.
    let shape =
        prop::sample::select(vec![(1, 1, 0), (4, 4, 0), (4, 6, 1), (3, 2, -2), (0, 8, 0), (0, 30, 2)]);
    (line, shape, -4i64..24, 0i64..10).prop_map(|(line, (step, interval, offset), start, steps)| TestQuery {
        line,
        start: if step == 0 { start } else { start / step * step },
        steps,
        step,
        interval,
        offset,
    })
}

/// Runs a query as the query frontend would, pruning blocks that are out of range or entirely removed.
async fn run_query(
    querier: &Querier,
    refs: &[BlockRef],
    entries: &[BlockEntry],
    rules: Option<&Rules>,
    query: &TestQuery,
) -> MetricResult {
    let Expr::Metric(expr) = skald_logql::parse(&query.text()).unwrap() else {
        panic!("expected a metric query")
    };
    let range = MetricQuery::compile(&expr).unwrap().leaves()[0].time_range(query.steps());
    let rules = rules.map_or_else(RemovalRules::default, |r| RemovalRules::compile(&r.spec()).unwrap());
    let rules = rules.within(range);
    let (mut candidates, mut removals) = (Vec::new(), None);
    for (block, entry) in refs.iter().zip(entries).filter(|(b, _)| range.overlaps(b.min_ts, b.max_ts)) {
        match rules.block_verdict(entry) {
            Verdict::Drop => continue,
            Verdict::Check(()) => removals = rules.to_spec(),
            Verdict::Keep => {}
        }
        candidates.push(block.clone());
    }
    let task = MetricTask { removals, ..query.task() };
    querier.query_metric(task, candidates, Shard::ALL).await.unwrap()
}

/// Runs queries in sequence. Each specifies how many blocks are flushed by then, and whether `rules` apply.
async fn check(cache_bytes: u64, blocks: Vec<Block>, rules: Rules, queries: Vec<(TestQuery, usize, bool)>) {
    let config = Config { results_cache_bytes: cache_bytes, ..Config::default() };
    let (querier, refs, entries) = querier(&config, &blocks).await;
    for (query, flushed, with_rules) in queries {
        let (flushed, rules) = (1 + flushed % blocks.len(), with_rules.then_some(&rules));
        let retained_rows = |block: &Block| {
            let retained = block.rows.iter().filter(|r| rules.is_none_or(|rules| rules.retains(block, r)));
            retained.copied().collect::<Vec<_>>()
        };
        let rows: BTreeSet<Row> = blocks[..flushed].iter().flat_map(retained_rows).collect();
        let result = run_query(&querier, &refs[..flushed], &entries, rules, &query).await;
        assert_eq!(
            evaluate(&query.text(), query.steps(), &result),
            query.expected_counts(&rows),
            "{query:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn cached_results_match_model(
        cache_bytes in prop::sample::select(vec![0, 2000, 1 << 20, 1 << 20]),
        blocks in blocks(4),
        rules in rules(),
        queries in prop::collection::vec((arb_query(), 0..4usize, any::<bool>()), 1..16),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(check(cache_bytes, blocks, rules, queries));
    }
}

/// Returns a block with one row per second.
fn block(times: std::ops::Range<i64>, min_received: i64) -> Block {
    let rows = times.map(|time| Row { app: 0, time, line: 0 }).collect();
    Block { rows, min_received, delete_generation: 0 }
}

const RANGE: TestQuery = TestQuery { line: Some(0), start: 0, steps: 12, step: 4, interval: 4, offset: 0 };

#[tokio::test]
async fn reads_only_uncached_blocks() {
    let blocks = [block(1..10, 1), block(10..20, 2), block(20..30, 3), block(29..40, 4)];
    let (querier, refs, entries) = querier(&Config::default(), &blocks).await;
    let query_stats = async |count: usize, rules: Option<&Rules>, query: TestQuery| -> QueryStats {
        run_query(&querier, &refs[..count], &entries, rules, &query).await.stats
    };
    assert_eq!(query_stats(2, None, RANGE).await.blocks, 2);
    let repeated = query_stats(2, None, RANGE).await;
    assert_eq!((repeated.blocks, repeated.block_bytes, repeated.compressed_bytes), (0, 0, 0));
    let shifted = TestQuery { start: 4, ..RANGE };
    assert_eq!(query_stats(2, None, shifted).await.blocks, 0, "a shift by one step hits the cache");
    assert_eq!(query_stats(3, None, shifted).await.blocks, 1, "only the new block is read");
    assert_eq!(
        query_stats(3, None, TestQuery { start: 1, ..RANGE }).await.blocks,
        3,
        "unaligned steps miss the cache"
    );
    // This delete request affects only the first block.
    let delete = model::Rule { app: Some(0), line: None, range: (0, 5), accepted: 9 };
    let rules = Rules { deletes: vec![delete], app_b_cutoff: 0, cutoff: 0 };
    assert_eq!(query_stats(3, Some(&rules), RANGE).await.blocks, 1);
    // The last block duplicates an entry of the previous block, of which only the overlap is read.
    let overlapping = query_stats(4, None, RANGE).await;
    assert!(overlapping.duplicates == 1 && overlapping.block_lines < 11 + 10, "{overlapping:?}");
}

#[tokio::test]
async fn fills_cache_once_partial_scans_cost_full_scan() {
    let blocks = [block(0..40, 1)];
    let (querier, refs, entries) = querier(&Config::default(), &blocks).await;
    let mut lines_read = Vec::new();
    for start in 0..6 {
        let query = TestQuery { start: 4 + 4 * start, steps: 2, ..RANGE };
        lines_read.push(run_query(&querier, &refs, &entries, None, &query).await.stats.block_lines);
    }
    let full_scan = lines_read.iter().position(|lines| *lines == 40).unwrap();
    assert!(
        full_scan > 1 && lines_read[..full_scan].iter().all(|lines| (1..40).contains(lines)),
        "{lines_read:?}"
    );
    assert!(lines_read[full_scan + 1..].iter().all(|lines| *lines == 0), "{lines_read:?}");
}

#[tokio::test]
async fn pipeline_error_fails_only_queries_covering_entry() {
    let mut block = block(1..40, 1);
    block.rows = block.rows.into_iter().map(|row| Row { line: 2, ..row }).collect();
    // This line is not JSON.
    block.rows.insert(Row { app: 0, time: 0, line: 0 });
    let (querier, refs, _) = querier(&Config::default(), &[block]).await;
    let fails = async |start: i64| {
        let query = r#"sum by (user) (count_over_time({app=~".+"} | json [4s]))"#.into();
        let task = MetricTask { query, ..TestQuery { start, steps: 2, ..RANGE }.task() };
        let result = querier.query_metric(task, refs.clone(), Shard::ALL).await.unwrap();
        let partials = MetricResult::unpack(&result.partials).unwrap();
        PartialAggregate::decode(partials[0]).unwrap().has_error()
    };
    // One of the later queries scans the whole block.
    for start in [4, 8, 12, 16, 20] {
        assert!(!fails(start).await, "{start}");
    }
    assert!(fails(0).await);
}

#[tokio::test]
async fn byte_limit_counts_cached_blocks() {
    let blocks = [block(1..10, 1), block(10..20, 2)];
    let (querier, refs, _) = querier(&Config::default(), &blocks).await;
    let run_query = async |query: TestQuery, max_bytes: u64| {
        let task = MetricTask { max_bytes, ..query.task() };
        querier.query_metric(task, refs.clone(), Shard::ALL).await.map(|r| r.stats)
    };
    let bytes_read = run_query(RANGE, u64::MAX).await.unwrap().block_bytes;
    let shifted = TestQuery { start: -4, ..RANGE };
    assert!(run_query(shifted, bytes_read).await.is_ok());
    let error = run_query(shifted, bytes_read - 1).await.unwrap_err();
    assert!(error.message.contains("max_query_bytes_read"), "{error}");
}
