//! Tests that count indexes return the same results as row scans. Runs random counting queries over random
//! blocks, with and without the indexes.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

use std::sync::Arc;

use object_store::memory::InMemory;
use prometheus::Registry;
use proptest::prelude::*;
use skald_logql::Expr;
use skald_logql::metric::{MetricQuery, PartialAggregate, QueryLimits, QueryValue, Steps};
use skald_model::removal::{CutoffRule, DeleteRule, NEVER, RemovalSpec};
use skald_model::{Labels, QueryStats, StreamId, TenantId, TimeRange};
use skald_querier::{Config, Querier};
use skald_rpc::Querier as _;
use skald_rpc::memory::QueryMemory;
use skald_rpc::querier::{BlockRef, Shard};
use skald_rpc::tasks::{MetricResult, MetricTask};
use skald_storage::block::{BlockOptions, BlockWriter};
use skald_storage::cache::CacheMetrics;
use skald_storage::table::{Catalog, CatalogConfig, block_path};

const SECOND: i64 = 1_000_000_000;

const QUERIES: [&str; 9] = [
    r#"sum by (app) (count_over_time({app=~".+"}[RANGE]))"#,
    r#"sum by (detected_level) (count_over_time({app="a"}[RANGE]))"#,
    r#"sum by (app, detected_level) (rate({app=~".+"} | detected_level="error" [RANGE]))"#,
    r#"sum by (app) (bytes_over_time({app!="b"}[RANGE]))"#,
    r#"sum by (id) (count_over_time({app=~".+"}[RANGE]))"#,
    r#"sum without (id) (bytes_rate({pod!="7"}[RANGE]))"#,
    r#"sum by (level) (count_over_time({app=~".+"} | label_format level=detected_level [RANGE] offset 1m))"#,
    r#"count_over_time({app=~".+"} | drop id [RANGE])"#,
    r#"absent_over_time({app="c"}[RANGE])"#,
];

/// App, pod, timestamp in seconds, level and line length.
type Row = (usize, u8, i64, usize, usize);

fn tenant() -> TenantId {
    TenantId::new("t").unwrap()
}

/// Writes one block per list of rows and returns a querier over them.
async fn querier(blocks: &[Vec<Row>]) -> (Querier, Vec<BlockRef>) {
    let registry = Registry::new();
    let store = Arc::new(InMemory::new());
    let catalog = Arc::new(Catalog::new(&CatalogConfig::default(), store, "", &registry).unwrap());
    let mut refs = Vec::new();
    for (index, rows) in (0i64..).zip(blocks) {
        let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
        writer.enable_count_index();
        let (mut rows, mut last) = (rows.clone(), None);
        rows.sort_unstable();
        for (id, (app, pod, seconds, level, length)) in rows.into_iter().enumerate() {
            if last != Some((app, pod)) {
                last = Some((app, pod));
                let pod = pod.to_string();
                let labels = Labels::from_pairs([("app", ["a", "b", "c"][app]), ("pod", pod.as_str())]);
                writer.begin_stream(&labels, StreamId::new(&tenant(), labels.as_ref())).unwrap();
            }
            // With many rows, the distinct IDs exceed the count index's class limit.
            let id = id.to_string();
            let metadata = [("detected_level", ["info", "error"][level]), ("id", id.as_str())];
            let line = "x".repeat(length);
            writer.add_row(seconds * SECOND, line.as_bytes(), Labels::from_pairs(metadata).as_ref()).unwrap();
        }
        let block = writer.finish().unwrap();
        let (path, summary) = (block_path(0, &index.to_string()), block.summary);
        catalog.put_block(&tenant(), &path, block.output.into()).await.unwrap();
        refs.push(BlockRef {
            path: path.into(),
            size: summary.file_size,
            tail_offset: summary.tail_offset,
            count_index_bytes: summary.count_index_bytes,
            id_filter_header_bytes: summary.id_filter_header_bytes,
            id_filter_slices_bytes: summary.id_filter_slices_bytes,
            min_received: index,
            delete_generation: 0,
            min_ts: summary.min_ts,
            max_ts: summary.max_ts,
        });
    }
    let caches = CacheMetrics::new(&registry).unwrap();
    // Disable the results cache.
    let config = Config { results_cache_bytes: 0, ..Config::default() };
    (Querier::new(&config, QueryMemory::default(), catalog, &caches, &registry).unwrap(), refs)
}

/// Runs a metric query and returns its result as a string.
async fn run_query(
    querier: &Querier,
    blocks: &[BlockRef],
    query: &str,
    steps: Steps,
    removals: Option<&Arc<RemovalSpec>>,
) -> (String, QueryStats) {
    let Expr::Metric(expr) = skald_logql::parse(query).unwrap() else { panic!("{query}") };
    let (start, end, step) = (steps.start(), steps.end(), steps.step());
    let (query, removals) = (query.into(), removals.cloned());
    let task = MetricTask { tenant: tenant(), query, start, end, step, max_bytes: u64::MAX, removals };
    let result = querier.query_metric(task, blocks.to_vec(), Shard::ALL).await.unwrap();
    let compiled = MetricQuery::compile(&expr).unwrap();
    let partial = match MetricResult::unpack(&result.partials).unwrap()[0] {
        [] => compiled.leaves()[0].empty_aggregate(),
        partial => PartialAggregate::decode(partial).unwrap(),
    };
    let value = compiled.evaluate(&[partial], steps, QueryLimits { max_series: 0 }).unwrap();
    let mut series: Vec<String> = match value {
        QueryValue::Vector(samples) => samples.iter().map(|s| format!("{s:?}")).collect(),
        QueryValue::Matrix(series) => series.iter().map(|s| format!("{s:?}")).collect(),
        QueryValue::Scalar(..) => panic!("expected series, got a scalar"),
    };
    series.sort();
    (series.join("\n"), result.stats)
}

fn without_count_indexes(blocks: &[BlockRef]) -> Vec<BlockRef> {
    blocks.iter().map(|block| BlockRef { count_index_bytes: 0, ..block.clone() }).collect()
}

/// Generates blocks that span up to 20 minutes each and may overlap.
fn arb_blocks() -> impl Strategy<Value = Vec<Vec<Row>>> {
    let row = (0usize..3, 0u8..3, 0i64..1200, 0usize..2, 0usize..40);
    let block = (prop::collection::vec(row, 1..40), 0i64..4).prop_map(|(mut rows, period)| {
        rows.iter_mut().for_each(|row| row.2 += period * 1200);
        rows
    });
    prop::collection::vec(block, 1..4)
}

fn arb_removals() -> impl Strategy<Value = Option<Arc<RemovalSpec>>> {
    let spec = (0i64..80, 0i64..10, 0i64..20).prop_map(|(from, length, cutoff)| {
        let range = TimeRange::new(from * 60 * SECOND, (from + length) * 60 * SECOND);
        let delete = DeleteRule { generation: 1, accepted: 99, range, query: r#"{app="a"}"#.into() };
        let cutoff = CutoffRule { selector: r#"{app="b"}"#.into(), cutoff: cutoff * 100 * SECOND };
        let (deletes, cutoffs) = (vec![delete], vec![cutoff]);
        Arc::new(RemovalSpec { generation: 1, deletes, cutoffs, cutoff: NEVER })
    });
    prop::option::weighted(0.3, spec)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn count_index_matches_row_scan(
        blocks in arb_blocks(), removals in arb_removals(), query in 0..QUERIES.len(),
        (start, steps) in (0i64..90, 0i64..9),
        (unit, step, range) in (prop::sample::select(vec![1i64, 30, 60, 60, 300, 300]), 0i64..7, 1i64..9),
    ) {
        let query = QUERIES[query].replace("RANGE", &format!("{}s", range * unit));
        let (start, step) = (start * 60 / unit * unit, step * unit);
        let steps = Steps::range(start * SECOND, (start + steps * step) * SECOND, step * SECOND);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (querier, refs) = querier(&blocks).await;
            let (counted, _) = run_query(&querier, &refs, &query, steps, removals.as_ref()).await;
            let unindexed = without_count_indexes(&refs);
            let (scanned, _) = run_query(&querier, &unindexed, &query, steps, removals.as_ref()).await;
            assert_eq!(counted, scanned, "{query}");
        });
    }
}

#[tokio::test]
async fn reads_only_count_index_unless_corrupt_or_label_excluded() {
    let rows = (1..=600).map(|second| (0, 0, second, 0, 9)).collect();
    let (querier, refs) = querier(&[rows]).await;
    let steps = Steps::range(60 * SECOND, 600 * SECOND, 60 * SECOND);
    // The wrong size makes the footer unreadable.
    let corrupt = [BlockRef { size: refs[0].size - 1, ..refs[0].clone() }];
    let (result, stats) =
        run_query(&querier, &corrupt, &QUERIES[0].replace("RANGE", "1m"), steps, None).await;
    assert_eq!((stats.block_lines, stats.streams, result.matches("60.0").count()), (600, 1, 10), "{result}");
    // A corrupt count index falls back to a row scan.
    let corrupt = [BlockRef { count_index_bytes: refs[0].count_index_bytes - 1, ..refs[0].clone() }];
    let (scanned, _) = run_query(&querier, &corrupt, &QUERIES[0].replace("RANGE", "1m"), steps, None).await;
    assert_eq!(scanned, result);
    let by_id = QUERIES[4].replace("RANGE", "1m");
    let (scanned, _) = run_query(&querier, &refs, &by_id, steps, None).await;
    assert_eq!(scanned.lines().count(), 600);
}
