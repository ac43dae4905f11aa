//! Tests that queries apply the current delete requests, and that tasks carry only the relevant ones.
//!
//! Assertions identify a delete request by the generation that added it, starting at 1.

use skald_cluster::Topology;
use skald_model::limits::DeletionMode;
use skald_model::time::SECOND;
use skald_model::{Direction, Limits};
use skald_removal::DeleteRequest;
use skald_rpc::QueryFrontend as _;
use skald_rpc::frontend::{InstantQuery, MetadataRequest, RangeQuery};

use crate::fakes::{
    FakeEntry, FakeIngester, FakeQuerier, TaskRecord, build_frontend, create_table, tenant, view,
};
use crate::{Config, Frontend};

use super::*;

struct Fixture {
    frontend: Frontend,
    ingester: Arc<FakeIngester>,
    querier: Arc<FakeQuerier>,
}

/// Builds two blocks with timestamps 0 to 9 and 100 to 109, and an ingester with one entry at 200.
async fn setup(limits: Limits) -> Fixture {
    let entries = |timestamps: std::ops::Range<i64>| {
        timestamps.map(|timestamp| FakeEntry { stream: 0, timestamp, number: 0 }).collect()
    };
    let ingester = FakeIngester::new([FakeEntry { stream: 0, timestamp: 200, number: 0 }]);
    let (catalog, blocks) = create_table(&[entries(0..10), entries(100..110)]).await;
    let querier = Arc::new(FakeQuerier { blocks, ..FakeQuerier::default() });
    let view = view(std::slice::from_ref(&ingester), std::slice::from_ref(&querier), 1, &[]);
    Fixture {
        frontend: build_frontend(&Config::default(), catalog, Topology::new(view), limits),
        ingester,
        querier,
    }
}

impl Fixture {
    async fn delete(&self, id: &str, query: &str, start: i64, end: i64) {
        let id = id.to_owned();
        let query = query.to_owned();
        let request = DeleteRequest {
            id,
            query,
            start,
            end,
            created: SECOND,
            is_open_ended: false,
            fence: None,
            generation: 0,
            processed: None,
        };
        let change = |loaded: &skald_removal::CompiledList| loaded.list.with_request(request.clone(), 0);
        self.frontend.resolver.lists().update(&tenant(), change).await.unwrap();
    }

    async fn cancel(&self, id: &str) {
        let change = |loaded: &skald_removal::CompiledList| {
            // The arguments after `id` force the cancellation, set the current time to 0, and report that
            // processing of the request has not started.
            loaded.list.without_request(id, true, 0, |_| false).map(Some)
        };
        self.frontend.resolver.lists().update(&tenant(), change).await.unwrap();
    }

    async fn query_logs(&self, start: i64, end: i64) {
        let query = RangeQuery {
            tenant: tenant(),
            policy: Default::default(),
            query: r#"{app=~".+"}"#.into(),
            start,
            end,
            step: 1,
            interval: 0,
            limit: 1000,
            direction: Direction::Forward,
            with_ties: false,
            requester: Default::default(),
        };
        self.frontend.query_range(query).await.unwrap();
    }

    async fn query_count(&self) {
        let query = InstantQuery {
            tenant: tenant(),
            policy: Default::default(),
            query: r#"count_over_time({app=~".+"}[1s])"#.into(),
            time: 500,
            limit: 100,
            direction: Direction::Forward,
            requester: Default::default(),
        };
        self.frontend.query(query).await.unwrap();
    }

    async fn query_series(&self) {
        let range = TimeRange::new(0, 150);
        let request =
            MetadataRequest { tenant: tenant(), policy: Default::default(), range, selectors: Vec::new() };
        self.frontend.series(request).await.unwrap();
    }

    /// Returns the block count and the delete request generations of each querier task since the last call.
    fn take_querier_tasks(&self) -> Vec<(usize, Vec<u64>)> {
        std::mem::take(&mut *self.querier.tasks.lock()).iter().map(TaskRecord::summary).collect()
    }

    /// Returns the delete request generations of each ingester task since the last call.
    fn take_ingester_tasks(&self) -> Vec<Vec<u64>> {
        std::mem::take(&mut *self.ingester.tasks.lock()).iter().map(|t| t.summary().1).collect()
    }
}

#[tokio::test]
async fn tasks_carry_only_relevant_delete_requests() {
    let fixture = setup(Limits::default()).await;
    fixture.query_logs(0, 300).await;
    // There are two querier tasks, each with one block and no delete requests.
    assert_eq!(fixture.take_querier_tasks(), [(1, vec![]), (1, vec![])]);
    assert_eq!(fixture.take_ingester_tasks(), [[] as [u64; 0]]);

    fixture.delete("a", r#"{app="0"} |= "0-1""#, 0, 5).await;
    fixture.query_logs(0, 300).await;
    assert_eq!(fixture.take_querier_tasks(), [(1, vec![1]), (1, vec![])], "the second block is unaffected");
    assert_eq!(fixture.take_ingester_tasks(), [[1]]);
    fixture.query_logs(50, 300).await;
    assert_eq!(
        (fixture.take_querier_tasks(), fixture.take_ingester_tasks()),
        (vec![(1, vec![])], vec![vec![]]),
        "the delete request is outside the query range"
    );

    // Request "b" (generation 2) deletes the entire second block, so only the first block gets a task.
    fixture.delete("b", "{}", 100, 109).await;
    fixture.query_logs(0, 300).await;
    assert_eq!(
        (fixture.take_querier_tasks(), fixture.take_ingester_tasks()),
        (vec![(1, vec![1, 2])], vec![vec![1, 2]])
    );
    fixture.query_count().await;
    assert!(
        fixture
            .take_querier_tasks()
            .iter()
            .all(|(blocks, generations)| (*blocks, &generations[..]) == (1, &[1, 2]))
    );
    assert!(fixture.take_ingester_tasks().iter().all(|generations| generations == &[1, 2]));
    fixture.query_series().await;
    assert_eq!(fixture.take_querier_tasks(), [(1, vec![1, 2])]);
    fixture.query_series().await;
    assert_eq!(fixture.take_querier_tasks(), [], "expected a cache hit");

    fixture.cancel("b").await;
    fixture.query_series().await;
    assert_eq!(
        fixture.take_querier_tasks(),
        [(2, vec![1])],
        "expected a cache miss after the delete requests changed"
    );
    fixture.cancel("a").await;
    fixture.query_logs(0, 300).await;
    assert_eq!(fixture.take_querier_tasks(), [(1, vec![]), (1, vec![])]);
}

#[tokio::test]
async fn ignores_delete_requests_when_deletion_is_disabled() {
    let fixture = setup(Limits { deletion_mode: DeletionMode::Disabled, ..Limits::default() }).await;
    fixture.delete("a", "{}", 0, 300).await;
    fixture.query_logs(0, 300).await;
    assert_eq!(fixture.take_querier_tasks(), [(1, vec![]), (1, vec![])]);
}

#[test]
fn fingerprint_depends_on_remaining_blocks() {
    let block = |path: &str, bounds: (i64, i64)| {
        let summary = skald_storage::table::BlockSummary {
            rows: 1,
            min_ts: bounds.0,
            max_ts: bounds.1,
            ..Default::default()
        };
        Arc::new(BlockEntry { path: path.into(), date: 0, summary, origin: Default::default() })
    };
    let blocks = [block("a", (0, 9)), block("b", (5, 15)), block("c", (20, 30))];
    // Entries before `cutoff` are expired. Returns the number of blocks left, whether tasks must filter them,
    // and the fingerprint.
    let remaining = |cutoff| {
        let spec = RemovalSpec { cutoff, ..RemovalSpec::default() };
        let rules = RemovalRules::compile(&spec).unwrap();
        let remaining = RemainingBlocks::new(blocks.iter(), &rules, TimeRange::ALL);
        (remaining.blocks.len(), remaining.removals.is_some(), remaining.fingerprint())
    };
    assert_eq!((remaining(0).0, remaining(0).1), (3, false));
    assert_eq!((remaining(10).0, remaining(10).1), (2, true), "block b is partially expired");
    assert_eq!((remaining(16).0, remaining(16).1), (1, false), "the remaining block is unaffected");
    assert_ne!(remaining(16).2, remaining(0).2);
}
