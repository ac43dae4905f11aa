//! Tests that a querier's tasks (parts of queries) read no more than they need. A test detects an unnecessary
//! read either in the query statistics, or by making a block unreadable so that opening it fails.
//! `differential.rs` tests the results.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

use std::ops::Range;

use skald_logql::Steps;
use skald_model::time::SECOND;
use skald_model::{Labels, QueryStats, Result, Step, TimeRange};
use skald_querier::{Config, Querier};
use skald_query_oracle::{
    Entry, Samples, Table, compile_metric, field_options, log_task, merge_results, metric_task,
};
use skald_rpc::Querier as _;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{LogTask, MetricTask};
use skald_storage::block::format::ROLLUP;
use skald_storage::block::{BlockOptions, Derive, FieldOptions, SectionDirectory};

/// Its line filter makes this query read lines.
const COUNT_LINES: &str = r#"count_over_time({app="a"} |= "plain" [4s])"#;
const COUNT: &str = r#"sum(count_over_time({app="a"}[1m]))"#;

/// Writes one block per range of seconds, with one entry per second.
async fn plain_blocks(ranges: impl IntoIterator<Item = Range<i64>>) -> (Querier, Vec<BlockRef>) {
    let mut table = Table::new();
    for seconds in ranges {
        table.flush(seconds.map(|second| Entry::new(second, "plain"))).await;
    }
    (table.querier(&Config::default()), table.blocks())
}

/// Returns the steps of a range query that starts at `start_seconds` and advances `count` times.
fn steps(start_seconds: i64, count: i64, step_seconds: i64) -> Steps {
    Steps::range(
        start_seconds * SECOND,
        (start_seconds + count * step_seconds) * SECOND,
        step_seconds * SECOND,
    )
}

async fn run(querier: &Querier, blocks: &[BlockRef], task: MetricTask) -> Result<(Samples, QueryStats)> {
    let query = compile_metric(&task.query);
    let steps = Steps::range(task.start, task.end, task.step);
    let result = querier.query_metric(task, blocks.to_vec(), Vec::new()).await?;
    let stats = result.stats.clone();
    Ok((merge_results(&query, &[result], steps)?, stats))
}

#[tokio::test]
async fn negative_cache_skips_blocks_without_matches() {
    let (querier, blocks) = plain_blocks([1..10, 10..20]).await;
    // Searches the first `count` blocks from `start_seconds` on, and returns how many of them were read. No
    // line matches. The querier remembers that for a block once it has searched all of the block.
    let blocks_read = async |count: usize, start_seconds: i64| {
        // No index can prune a negative filter.
        let range = TimeRange::new(start_seconds * SECOND, 100 * SECOND);
        let task = LogTask { range, ..log_task(r#"{app="a"} != "plain""#, 10) };
        querier.query_logs(task, blocks[..count].to_vec()).await.unwrap().stats.blocks
    };
    assert_eq!(blocks_read(1, 5).await, 1);
    assert_eq!(blocks_read(1, 0).await, 1, "the block was only partially searched");
    assert_eq!(blocks_read(1, 0).await, 0);
    assert_eq!(blocks_read(2, 5).await, 1, "only the new block is read");
    assert_eq!(blocks_read(2, 0).await, 0);
}

#[tokio::test]
async fn skips_older_blocks_once_limit_is_reached() {
    let (querier, mut blocks) = plain_blocks([10..20, 1..10]).await;
    blocks[1].path = "date=1970-01-01/missing.parquet".into();
    let result = querier.query_logs(log_task(r#"{app="a"}"#, 10), blocks.clone()).await.unwrap();
    assert_eq!((result.entries.len(), result.stats.blocks_pruned), (10, 1));
    let result = querier.query_logs(log_task(r#"{app="a"}"#, 11), blocks).await;
    assert!(result.is_err(), "the missing block must be opened");
}

/// An ID filter is the index of a block that tells whether it may contain an ID. These are large enough that
/// only the parts for the queried ID are read.
#[tokio::test]
async fn id_filter_prunes_blocks_before_opening() {
    // The multiplication scrambles the bits, so that the IDs look random.
    let id =
        |block: u64, row: u64| format!("{:016x}", (block << 32 | row).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let mut table = Table::new();
    for block in [1, 2] {
        let line = |row: u64| format!("{} {}", id(block, 2 * row), id(block, 2 * row + 1));
        table.flush((0..50_000).map(|row| Entry::new(row as i64, &line(row)))).await;
    }
    let querier = table.querier(&Config::default());
    let mut blocks = table.blocks();
    // The wrong size makes opening this block fail.
    blocks[1].size += 1;
    let task = |id: &str| log_task(&format!(r#"{{app="a"}} |= "{id}""#), 10);
    let result = querier.query_logs(task(&id(1, 77)), blocks.clone()).await.unwrap();
    assert_eq!((result.entries.len(), result.stats.blocks_pruned), (1, 1));
    assert!(querier.query_logs(task(&id(2, 77)), blocks).await.is_err(), "the corrupt block must be opened");
}

#[tokio::test]
async fn entry_filters_read_only_the_pages_with_the_id() {
    for id in ["4bf92f3577b34da6a3ce929d0e0e4736", "550e8400-e29b-41d4-a716-446655440000", "req-8f3a"] {
        let mut entries: Vec<_> = (0..2000).map(|row| Entry::new(row, "a request was served")).collect();
        entries[100].line = format!("request {} failed", id.to_uppercase()).into();
        entries[900].metadata = Labels::from_pairs([("parent", &*format!("00-{id}-01"))]);
        entries[1500].stream = Labels::from_pairs([("app", "a"), ("request", id)]);
        let mut table = Table::new();
        let options = BlockOptions { line_page_bytes: 2000, ..BlockOptions::default() };
        table.flush_with(entries, &options, None, 0).await;
        let task = log_task(&format!(r#"{{app="a"}} |= anywhere("{id}")"#), 10);
        let mut result = table.querier(&Config::default()).query_logs(task, table.blocks()).await.unwrap();
        assert_eq!((result.entries.len(), result.stats.explain.step(Step::Lines).pages), (3, 3), "{id}");
    }
}

/// The row groups of the random tests have too few values for a merge join.
#[tokio::test]
async fn groups_by_large_dictionaries_without_lines() {
    let entry = |row: i64| {
        let number = row * 7919 % 6007;
        let user = match number % 50 {
            0 => String::new(),
            1 => format!("a-name-that-is-too-long-to-join-{number}"),
            2 if number < 200 && row > 8000 => format!("ü{number}"),
            _ => format!("u{number}"),
        };
        let metadata = Labels::from_pairs([("user", &*user), ("zone", ["x", "y", "y"][row as usize % 3])]);
        Entry { metadata, ..Entry::new(1 + row, "plain") }
    };
    let mut table = Table::new();
    let options = BlockOptions { row_group_rows: 5000, ..BlockOptions::default() };
    table.flush_with((0..15_000).map(entry), &options, None, 0).await;
    let querier = table.querier(&Config::default());

    let run_query = async |query: String| {
        run(&querier, &table.blocks(), metric_task(&query, steps(7500, 1, 7500))).await.unwrap()
    };
    for query in [
        r#"sum by (user) (count_over_time({app="a"} STAGE [7500s]))"#,
        r#"sum by (app, user, zone) (bytes_over_time({app="a"} STAGE [7500s]))"#,
        r#"sum by (user) (count_over_time({app="a"} STAGE | user!~"u1.*" | zone="y" [7500s]))"#,
    ] {
        let (from_columns, stats) = run_query(query.replace("STAGE", "")).await;
        assert!(stats.explain.get(Step::Lines).is_none(), "{query}");

        let (from_lines, stats) = run_query(query.replace("STAGE", "| decolorize |= `plain`")).await;
        assert!(stats.explain.get(Step::Lines).is_some(), "{query}");
        assert!(from_columns == from_lines, "{query}");
    }
}

/// Returns a querier over a block of several pages. Its stream `a` has JSON lines, and `b` has logfmt lines.
async fn structured_block() -> (Querier, Vec<BlockRef>) {
    let entries = (0..600).flat_map(|row| {
        let status = 200 + 100 * (row % 4);
        let ms = row * 37 % 211;
        let level = row % 3;
        let json = format!(r#"{{"status":{status},"req":{{"ms":{ms}}},"level":"l{level}"}}"#);
        let logfmt = format!("status={status} took={ms}ms level=l{level}");
        let metadata = Labels::from_pairs([("user", row.to_string().as_str())]);
        let stream = Labels::from_pairs([("app", "b")]);
        [Entry { metadata, ..Entry::new(row, &json) }, Entry { stream, ..Entry::new(row, &logfmt) }]
    });
    let mut table = Table::new();
    let options = BlockOptions { line_page_bytes: 2000, derive: Derive::Always, ..BlockOptions::default() };
    table.flush_with(entries, &options, Some(field_options()), 0).await;
    (table.querier(&Config::default()), table.blocks())
}

#[tokio::test]
async fn metric_queries_on_columns_read_no_lines() {
    let (querier, blocks) = structured_block().await;
    for query in [
        r#"sum(count_over_time({app="a"} | json | status >= 300 | status < 500 [20s]))"#,
        r#"sum(count_over_time({app="b"} | logfmt | took > 100ms | level="l1" [20s]))"#,
        r#"sum by (user) (count_over_time({app="a"} [20s]))"#,
        r#"sum by (level) (rate({app=~"a|b"} | json | logfmt | drop __error__, __error_details__ [20s]))"#,
        r#"sum(rate({app="b"} | logfmt | keep level [20s]))"#,
        r#"sum by (code) (rate({app="b"} | logfmt level, code="status" | level="l1" [20s]))"#,
        r#"sum by (level) (rate({app="b"} | decolorize |= "took" | logfmt [20s]))"#,
        r#"sum(rate({app=~"a|b"} |~ `(?i)TOOK=\d+ms` != "req" [20s]))"#,
        r#"sum(rate({app=~"a|b"} |= field("status=500") != anywhere("took") [20s]))"#,
        r#"sum(bytes_over_time({app="a"} | json | level="l1" [20s]))"#,
        r#"quantile_over_time(0.9, {app="a"} | json ms="req.ms" | unwrap ms [20s]) by (app)"#,
        r#"avg_over_time({app="b"} | logfmt | unwrap duration(took) [20s]) by (app)"#,
    ] {
        let (samples, stats) = run(&querier, &blocks, metric_task(query, steps(20, 10, 20))).await.unwrap();
        assert!(!samples.is_empty() && stats.block_bytes == 0, "{query}: {:?}", stats.explain);
    }
}

#[tokio::test]
async fn column_filters_leave_only_matching_lines() {
    let (querier, blocks) = structured_block().await;
    for (query, count) in [
        (r#"{app="a"} | user="77""#, 1),
        (r#"{app="a"} | json | status >= 400"#, 300),
        (r#"{app="a"} | json | status >= 400 | req_ms < 100 | level="l1""#, 48),
        (r#"{app="b"} | logfmt | took > 200ms"#, 29),
    ] {
        let result = querier.query_logs(log_task(query, 1000), blocks.clone()).await.unwrap();
        let lines_read = result.stats.explain.get(Step::Lines).unwrap().rows;
        assert_eq!((result.entries.len(), lines_read), (count, count as u64), "{query}");
    }
}

/// A rollup is the part of a block that holds its row counts, pre-aggregated by minute.
#[tokio::test]
async fn rollup_serves_counts_without_opening_the_block() {
    let (querier, mut blocks) = plain_blocks(Some(1..601)).await;
    // The wrong size makes opening this block fail.
    blocks[0].size += 1;
    let (samples, stats) = run(&querier, &blocks, metric_task(COUNT, steps(60, 9, 60))).await.unwrap();
    assert_eq!(samples.into_values().collect::<Vec<_>>(), [60.0; 10]);
    assert_eq!((stats.block_lines, stats.streams), (600, 1));
}

#[tokio::test]
async fn corrupt_rollup_falls_back_to_a_scan() {
    let mut table = Table::new();
    table.flush((1..601).map(|second| Entry::new(second, "plain"))).await;
    let blocks = table.blocks();
    let rollup = SectionDirectory::from(blocks[0].sections.clone()).get(ROLLUP).unwrap();
    table.corrupt(&blocks[0], rollup.byte_range().start).await;
    let task = metric_task(COUNT, steps(60, 9, 60));
    let (samples, stats) = run(&table.querier(&Config::default()), &blocks, task).await.unwrap();
    assert_eq!(samples.into_values().collect::<Vec<_>>(), [60.0; 10]);
    assert!(stats.explain.rejections.iter().any(|r| r.reason == "the rollup is corrupt"), "{stats:?}");
}

#[tokio::test]
async fn late_entry_keeps_the_rollup_in_use() {
    let mut table = Table::new();
    table.flush((1..601).map(|second| Entry::new(second, "plain"))).await;
    table.flush([Entry::new(30, "late"), Entry::new(500, "late")]).await;
    let task = metric_task(COUNT, steps(60, 9, 60));
    let (samples, stats) = run(&table.querier(&Config::default()), &table.blocks(), task).await.unwrap();
    assert_eq!((samples.values().sum::<f64>(), stats.explain.get(Step::Rollup).unwrap().blocks), (602.0, 2));
}

#[tokio::test]
async fn counts_by_one_common_field_read_only_its_rollup() {
    let (querier, blocks) = structured_block().await;
    for query in [
        "sum by (app, status) (rate({app=`a`} | json [1m]))",
        "sum by (app) (rate({app=~`a|b`} |= field(`status=500`) [1m]))",
        "sum by (app) (rate({app=`b`} | logfmt status | status >= 500 [1m]))",
        "sum by (code) (rate({app=`a`} | json code=`status` [1m]))",
        "sum by (level) (rate({app=~`a|b`} | json | logfmt | drop __error__, __error_details__ [1m]))",
    ] {
        let (_, stats) = run(&querier, &blocks, metric_task(query, steps(0, 10, 60))).await.unwrap();
        assert!(
            stats.explain.get(Step::Rollup).is_some() && stats.explain.get(Step::Columns).is_none(),
            "{query}: {stats:?}"
        );
    }
}

#[tokio::test]
async fn field_filter_needs_only_the_metadata_with_its_name() {
    // Unique values leave `span` without a column.
    let entries = (1..=1000).map(|row| Entry {
        metadata: Labels::from_pairs([
            ("Http_Code", if row == 7 { "503" } else { "" }),
            ("span", &format!("{row:032}")),
        ]),
        ..Entry::new(row, if row == 9 { "http_code=503" } else { "http_code=200" })
    });
    let mut table = Table::new();
    table
        .flush_with(
            entries,
            &BlockOptions { derive: Derive::Always, ..BlockOptions::default() },
            Some(field_options()),
            0,
        )
        .await;

    let query = "sum(count_over_time({app=`a`} |= field(`http_code=503`) [1h]))";
    let task = metric_task(query, Steps::instant(3600 * SECOND));
    let (_, stats) = run(&table.querier(&Config::default()), &table.blocks(), task).await.unwrap();
    assert_eq!(stats.post_filter_lines, 2);
    assert!(stats.explain.get(Step::Lines).is_none(), "{stats:?}");
}

#[tokio::test]
async fn identical_task_reads_nothing() {
    let (querier, blocks) = plain_blocks([1..10, 10..20]).await;
    for expected in [2, 0] {
        let (_, stats) = run(&querier, &blocks, metric_task(COUNT_LINES, steps(0, 12, 4))).await.unwrap();
        assert_eq!(stats.blocks, expected);
    }
}

#[tokio::test]
async fn byte_limit_counts_all_blocks_of_a_task() {
    let (querier, blocks) = plain_blocks([1..10, 10..20]).await;
    let limited = async |max_bytes: u64| {
        let task = MetricTask { max_bytes, ..metric_task(COUNT_LINES, steps(0, 12, 4)) };
        run(&querier, &blocks, task).await.map(|(_, stats)| stats.block_bytes)
    };
    let bytes = limited(u64::MAX).await.unwrap();
    assert_eq!(limited(bytes).await.unwrap(), bytes);
    let error = limited(bytes - 1).await.unwrap_err();
    assert!(error.message.contains("max_query_bytes_read"), "{error}");
}

#[tokio::test]
async fn every_spelling_of_a_search_opens_only_the_block_with_the_match() {
    const ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    let mut table = Table::new();
    for (second, text) in
        (0..).zip(["served", &format!("Disk full id={ID}"), "served id=0123456789abcdef0123456789abcdef"])
    {
        let entry = Entry::new(second, &format!("\x1b[31mERROR\x1b[0m {text}"));
        table.flush_with([entry], &BlockOptions::default(), None, 0).await;
    }

    for stages in [
        "|~ `(?i)disk`",
        "| decolorize |= `ERROR Disk`",
        "| decolorize |~ `(?i)disk|ssl`",
        "| logfmt | id=~`ID`",
        "| logfmt | id=~`ID|fedcba9876543210`",
        "| logfmt | id=~`(?i).*ID.*`",
        "| logfmt | id=`ID` or span=`ID`",
        "| decolorize | logfmt | id=`ID`",
        "|= anywhere(`ID`) or anywhere(`absent`)",
    ] {
        let task = log_task(&format!("{{app=`a`}} {}", stages.replace("ID", ID)), 10);
        let result = table.querier(&Config::default()).query_logs(task, table.blocks()).await.unwrap();
        assert_eq!((result.entries.len(), result.stats.blocks), (1, 1), "{stages}");
    }
}

#[tokio::test]
async fn a_phrase_of_common_words_reads_few_pages() {
    let line = |row| if row == 5 { "write failed" } else { ["read failed", "write done"][row as usize % 2] };
    let options = BlockOptions { line_page_bytes: 100, derive: Derive::Always, ..BlockOptions::default() };
    let mut table = Table::new();
    table.flush_with((0..600).map(|row| Entry::new(row, line(row))), &options, None, 0).await;

    let task = log_task("{app=`a`} |= `write failed`", 10);
    let result = table.querier(&Config::default()).query_logs(task, table.blocks()).await.unwrap();
    assert_eq!((result.entries.len(), result.stats.explain.get(Step::Lines).unwrap().pages), (1, 2));
}

#[tokio::test]
async fn groups_by_thousands_of_values_without_reading_lines() {
    let mut table = Table::new();
    // Empty and non-ASCII values go through the pipeline, and the others through a template.
    let user = |n: i64| {
        ["", "é"].get(n as usize).map_or_else(|| format!("u{}", n % 1500), |user| (*user).to_owned())
    };
    let entries =
        (0..4000).map(|n| Entry::new(1 + n, &format!(r#"{{"a":{},"user":"{}","z":1}}"#, n % 2, user(n))));
    let fields = FieldOptions { preferred: ["user".to_owned()].into(), ..field_options() };
    table.flush_with(entries, &BlockOptions::default(), Some(fields), 0).await;

    let query = r#"sum by (a, user, z) (count_over_time({app="a"} | json | user != "u7" [2h]))"#;
    let steps = steps(7200, 0, 60);
    let querier = table.querier(&Config::default());
    let (samples, stats) = run(&querier, &table.blocks(), metric_task(query, steps)).await.unwrap();

    assert_eq!(
        samples,
        skald_query_oracle::scan_metric(&table.entries(None), &compile_metric(query), steps).unwrap()
    );
    assert_eq!((samples.len(), stats.block_bytes), (1501, 0));
}
