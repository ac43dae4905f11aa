//! Tests that log tasks read only the blocks they need, and that caching never changes a result. Unreadable
//! blocks detect unnecessary reads. Random tasks are compared with a row-by-row reference model.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

mod model;

use std::collections::BTreeSet;

use proptest::prelude::*;
use skald_model::{Direction, LabelsRef, TimeRange};
use skald_querier::Config;
use skald_rpc::Querier as _;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::LogTask;
use skald_storage::block::{BlockOptions, BlockWriter};
use skald_storage::table::BlockOrigin;

use model::{
    APPS, Block, END, LINES, Row, Rules, STEP, blocks, labels, querier, querier_from_written, rules, tenant,
};

/// A log query whose range is in seconds.
#[derive(Clone, Copy, Debug)]
struct TestQuery {
    /// Matches only the line with this index in `LINES`.
    line: Option<usize>,
    range: (i64, i64),
    direction: Direction,
    limit: usize,
    has_rules: bool,
}

impl TestQuery {
    fn task(&self, rules: &Rules) -> LogTask {
        let filter = match self.line {
            None => "",
            Some(0) => r#"|= "plain""#,
            Some(1) => r#"|~ "s[e]cret""#,
            Some(2) => r#"| json | user="eve""#,
            // No index can prune a negative filter.
            Some(_) => r#"!= "plain""#,
        };
        LogTask {
            tenant: tenant(),
            query: format!(r#"{{app=~".+"}} {filter}"#).into(),
            range: TimeRange::new(self.range.0 * STEP, self.range.1 * STEP),
            direction: self.direction,
            limit: self.limit,
            max_bytes: u64::MAX,
            removals: self.has_rules.then(|| rules.spec()),
        }
    }

    fn matches(&self, rules: &Rules, block: &Block, row: &Row) -> bool {
        self.line.is_none_or(|line| line == row.line)
            && (self.range.0..self.range.1).contains(&row.time)
            && (!self.has_rules || rules.retains(block, row))
    }
}

fn arb_query() -> impl Strategy<Value = TestQuery> {
    let line = prop_oneof![Just(None), (0..3usize).prop_map(Some)];
    let direction = prop_oneof![Just(Direction::Forward), Just(Direction::Backward)];
    // Most ranges cover entire blocks.
    let range = prop_oneof![2 => Just((0, 100)), 1 => (0..10i64, 10..20i64)];
    (line, range, direction, prop_oneof![Just(3usize), Just(1000)], any::<bool>()).prop_map(
        |(line, range, direction, limit, has_rules)| TestQuery { line, range, direction, limit, has_rules },
    )
}

async fn check(blocks: Vec<Block>, rules: Rules, queries: Vec<TestQuery>) {
    let (querier, refs, _) = querier(&Config::default(), &blocks).await;
    for query in queries {
        let matching = |block: &Block| {
            block.rows.iter().filter(|r| query.matches(&rules, block, r)).copied().collect::<Vec<_>>()
        };
        let expected: BTreeSet<Row> = blocks.iter().flat_map(matching).collect();
        let result = querier.query_logs(query.task(&rules), refs.clone()).await.unwrap();
        let mut times: Vec<i64> = expected.iter().map(|row| row.time).collect();
        times.sort_unstable();
        if query.direction == Direction::Backward {
            times.reverse();
        }
        times.truncate(query.limit);
        let actual_times: Vec<i64> = result.entries.iter().map(|e| e.timestamp / STEP).collect();
        assert_eq!(actual_times, times, "{query:?}");
        for entry in result.entries {
            let app = APPS.iter().position(|app| Some(*app) == entry.labels.stream.get("app")).unwrap();
            let line = LINES.iter().position(|line| line.as_bytes() == &entry.line[..]).unwrap();
            assert!(expected.contains(&Row { app, time: entry.timestamp / STEP, line }));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn results_are_independent_of_earlier_queries(
        blocks in blocks(4), rules in rules(), queries in prop::collection::vec(arb_query(), 1..8),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(check(blocks, rules, queries));
    }
}

#[tokio::test]
async fn negative_cache_skips_blocks_without_matches() {
    let block = |times: std::ops::Range<i64>, min_received| Block {
        rows: times.map(|time| Row { app: 0, time, line: 0 }).collect(),
        min_received,
        delete_generation: 0,
    };
    let (querier, refs, _) = querier(&Config::default(), &[block(1..10, 1), block(10..20, 2)]).await;
    let rules = Rules { deletes: Vec::new(), app_b_cutoff: 0, cutoff: 0 };
    let all = TestQuery {
        line: Some(3),
        range: (0, 100),
        direction: Direction::Backward,
        limit: 10,
        has_rules: false,
    };
    let blocks_read = async |count: usize, query: TestQuery| {
        let result = querier.query_logs(query.task(&rules), refs[..count].to_vec()).await.unwrap();
        assert!(result.entries.is_empty());
        result.stats.blocks
    };
    assert_eq!(blocks_read(1, TestQuery { range: (5, 100), ..all }).await, 1);
    assert_eq!(blocks_read(1, all).await, 1, "the block was only partially searched");
    assert_eq!(blocks_read(1, all).await, 0);
    assert_eq!(blocks_read(2, TestQuery { range: (5, 100), ..all }).await, 1, "only the new block is read");
    assert_eq!(blocks_read(2, all).await, 0);
}

#[tokio::test]
async fn skips_older_blocks_once_limit_is_reached() {
    let rows = (10..20).map(|time| Row { app: 0, time, line: 0 }).collect();
    let newest = Block { rows, min_received: 1, delete_generation: 0 };
    let (querier, mut blocks, _) = querier(&Config::default(), &[newest]).await;
    // Its tail is so large that it is opened in a batch of its own.
    let missing = BlockRef {
        path: "date=1970-01-01/missing.parquet".into(),
        size: 1 << 30,
        tail_offset: 0,
        min_ts: 0,
        max_ts: 9 * STEP,
        ..blocks[0].clone()
    };
    blocks.push(missing);
    let task = |limit: usize| LogTask {
        tenant: tenant(),
        query: r#"{app="a"}"#.into(),
        range: TimeRange::new(0, END),
        direction: Direction::Backward,
        limit,
        max_bytes: u64::MAX,
        removals: None,
    };
    let result = querier.query_logs(task(10), blocks.clone()).await.unwrap();
    assert_eq!((result.entries.len(), result.stats.blocks_pruned), (10, 1));
    assert!(querier.query_logs(task(11), blocks).await.is_err(), "the missing block must be opened");
}

/// These ID filters are large enough that only the slices for the queried ID are read.
#[tokio::test]
async fn id_filter_prunes_blocks_before_opening() {
    let id =
        |block: u64, row: u64| format!("{:016x}", (block << 32 | row).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let write = |block: u64| {
        let mut writer = BlockWriter::with_output(Vec::new(), &BlockOptions::default()).unwrap();
        writer.begin_stream(&labels(0), model::id(0)).unwrap();
        for row in 0..50_000 {
            let line = format!("{} {}", id(block, 2 * row), id(block, 2 * row + 1));
            writer.add_row(row as i64, line.as_bytes(), LabelsRef::EMPTY).unwrap();
        }
        (writer.finish().unwrap(), BlockOrigin::default())
    };
    let (querier, mut blocks, _) = querier_from_written(&Config::default(), vec![write(1), write(2)]).await;
    assert!(blocks.iter().all(|block| block.id_filter_slices_bytes > 64 << 10), "{blocks:?}");
    // The wrong size makes opening this block fail.
    blocks[1].size += 1;
    let task = |id: &str| LogTask {
        tenant: tenant(),
        query: format!(r#"{{app="a"}} |= "{id}""#).into(),
        range: TimeRange::new(0, END),
        direction: Direction::Backward,
        limit: 10,
        max_bytes: u64::MAX,
        removals: None,
    };
    let result = querier.query_logs(task(&id(1, 77)), blocks.clone()).await.unwrap();
    assert_eq!((result.entries.len(), result.stats.blocks_pruned), (1, 1));
    assert!(querier.query_logs(task(&id(2, 77)), blocks).await.is_err(), "the corrupt block must be opened");
}
