//! Tests that queries on field columns skip reading lines and return the same results. Compares the same
//! lines in blocks with and without field columns.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

mod model;

use skald_logql::metric::Steps;
use skald_model::{Direction, LabelsRef, QueryStats, TimeRange};
use skald_querier::{Config, Querier};
use skald_rpc::Querier as _;
use skald_rpc::querier::{BlockRef, Shard};
use skald_rpc::tasks::{LogTask, MetricTask};
use skald_storage::block::{BlockOptions, BlockWriter};
use skald_storage::table::BlockOrigin;

use model::{STEP, Samples, evaluate, field_options, id, labels, querier_from_written, tenant};

const ROWS: i64 = 600;

/// Returns a querier over one block with two streams, one of JSON lines and one of logfmt lines.
async fn setup(with_columns: bool) -> (Querier, Vec<BlockRef>) {
    let options = BlockOptions { line_page_bytes: 2000, ..BlockOptions::default() };
    let mut writer = BlockWriter::with_output(Vec::new(), &options).unwrap();
    if with_columns {
        writer.enable_field_columns(field_options(100));
    }
    for app in 0..2 {
        writer.begin_stream(&labels(app), id(app)).unwrap();
        for row in 0..ROWS {
            let (status, ms) = (200 + 100 * (row % 4), row * 37 % 211);
            let line = match app {
                0 => format!(r#"{{"status":{status},"ms":{ms},"level":"l{}"}}"#, row % 3),
                _ => format!("status={status} took={ms}ms level=l{}", row % 3),
            };
            writer.add_row(row * STEP / 10, line.as_bytes(), LabelsRef::EMPTY).unwrap();
        }
    }
    let (querier, blocks, _) =
        querier_from_written(&Config::default(), vec![(writer.finish().unwrap(), BlockOrigin::default())])
            .await;
    (querier, blocks)
}

async fn run_metric_query(with_columns: bool, query: &str) -> (Samples, QueryStats) {
    let (querier, blocks) = setup(with_columns).await;
    let task = MetricTask {
        tenant: tenant(),
        query: query.into(),
        start: 20 * STEP,
        end: 60 * STEP,
        step: 20 * STEP,
        max_bytes: u64::MAX,
        removals: None,
    };
    let steps = Steps::range(task.start, task.end, task.step);
    let result = querier.query_metric(task, blocks, Shard::ALL).await.unwrap();
    (evaluate(query, steps, &result), result.stats)
}

#[tokio::test]
async fn metric_queries_on_field_columns_read_no_lines() {
    for query in [
        // Filters.
        r#"sum by (app) (count_over_time({app="a"} | json | status >= 400 [20s]))"#,
        r#"sum by (app) (count_over_time({app="b"} | logfmt | took > 100ms | level="l1" [20s]))"#,
        r#"sum by (app) (count_over_time({app="a"} | json | status >= 300 | status < 500 [20s]))"#,
        // Grouping by a field.
        r#"label_replace(sum by (level) (count_over_time({app="a"} | json [20s])), "app", "$1", "level", "(.*)")"#,
        r#"label_replace(sum by (level) (rate({app="b"} | logfmt | keep level [20s])), "app", "$1", "level", "(.*)")"#,
        r#"sum by (app) (bytes_over_time({app="a"} | json | level="l1" [20s]))"#,
        // Unwrapped values.
        r#"quantile_over_time(0.9, {app="a"} | json | status >= 400 | unwrap ms [20s]) by (app)"#,
        r#"avg_over_time({app="b"} | logfmt | unwrap duration(took) [20s]) by (app)"#,
    ] {
        let (by_columns, column_stats) = run_metric_query(true, query).await;
        let (by_lines, line_stats) = run_metric_query(false, query).await;
        assert!(!by_columns.is_empty(), "{query}");
        assert_eq!(by_columns, by_lines, "{query}");
        assert_eq!((column_stats.block_bytes, line_stats.block_bytes > 0), (0, true), "{query}");
    }
}

#[tokio::test]
async fn field_filters_prune_lines() {
    for (query, lines) in [
        (r#"{app="a"} | json | status >= 400"#, 300),
        (r#"{app="a"} | json | status >= 400 | ms < 100 | level="l1""#, 48),
        (r#"{app="b"} | logfmt | took > 200ms"#, 29),
    ] {
        let run_query = async |with_columns: bool| {
            let (querier, blocks) = setup(with_columns).await;
            let task = LogTask {
                tenant: tenant(),
                query: query.into(),
                range: TimeRange::ALL,
                direction: Direction::Backward,
                limit: 1000,
                max_bytes: u64::MAX,
                removals: None,
            };
            let result = querier.query_logs(task, blocks).await.unwrap();
            let entries: Vec<_> = result.entries.iter().map(|e| (e.timestamp, e.line.clone())).collect();
            (entries, result.stats.block_lines)
        };
        let ((by_columns, lines_read), (by_lines, _)) = (run_query(true).await, run_query(false).await);
        assert_eq!(by_columns, by_lines, "{query}");
        assert_eq!((by_columns.len(), lines_read), (lines, lines as u64), "{query}");
    }
}
