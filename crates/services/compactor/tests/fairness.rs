//! One tenant's backlog or failure does not hold back other work. Time is simulated, and every object store
//! request takes some.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use object_store::memory::InMemory;
use prometheus::Registry;
use skald_cluster::{Ownership, Role, Topology, View};
use skald_compactor::{Compactor, Config, Dependencies, RemovalPlan, RemovalPolicy};
use skald_model::time::{DAY, SECOND};
use skald_model::{Error, Labels, LabelsRef, Result, StreamId, TenantId, Timestamp};
use skald_runtime::{Clock, Deterministic, Tasks};
use skald_storage::block::{BlockOptions, BlockWriter};
use skald_storage::table::{
    BlockOrigin, Catalog, CatalogConfig, FlushCommit, IngestCommit, NewBlock, TableView, block_path,
};
use skald_testkit::fault::{FaultConfig, FaultStore};

const TODAY: i32 = 20_000;
/// The number of days in a backlog. Each needs one merge.
const BACKLOG: usize = 60;
const PEERS: [&str; 2] = ["c0", "c1"];

fn peer_ownership(name: &str) -> Ownership {
    let view =
        View::new(Vec::new(), Vec::new(), 1).with_active(Role::Compactor, PEERS.map(str::to_owned).into());
    Ownership::new(Topology::new(view), Role::Compactor, name.to_owned())
}

#[derive(Debug)]
struct FixedClock;

impl Clock for FixedClock {
    fn now(&self) -> Timestamp {
        i64::from(TODAY) * DAY
    }
}

/// Behaves as the tenant's name says.
struct PolicyByName;

#[async_trait]
impl RemovalPolicy for PolicyByName {
    async fn plan(&self, tenant: &TenantId, table: &TableView) -> Result<RemovalPlan> {
        let snapshot = table.load_all().await?;
        match tenant.as_str() {
            "hangs" => std::future::pending().await,
            "fails" => Err(Error::internal("corrupt")),
            "deletes-oldest" => {
                Ok(RemovalPlan { rewrite: vec![snapshot.blocks[0].path.clone()], ..RemovalPlan::default() })
            }
            _ => Ok(RemovalPlan::default()),
        }
    }
}

struct Fixture {
    store: Arc<InMemory>,
    catalog: Catalog,
    tasks: Tasks,
    _deterministic: Deterministic,
}

impl Fixture {
    fn new() -> Self {
        let store = Arc::new(InMemory::new());
        let catalog = Catalog::new(&CatalogConfig::default(), store.clone(), "", &Registry::new()).unwrap();
        Self { store, catalog, tasks: Tasks::new(), _deterministic: Deterministic::enter(1) }
    }

    fn start_compactor(&self) {
        let config = Config { compaction_interval: Duration::from_secs(1), ..Config::default() };
        self.start("c", Ownership::sole_owner(Role::Compactor), &config);
    }

    /// Starts one of the [`PEERS`], for which every merge is large.
    fn start_peer(&self, name: &str) {
        let config = Config {
            compaction_interval: Duration::from_secs(1),
            max_compaction_parallelism: 1,
            target_block_bytes: 16 << 10,
            retention_delete_delay: Duration::from_secs(120),
            ..Config::default()
        };
        self.start(name, peer_ownership(name), &config);
    }

    fn start(&self, name: &str, ownership: Ownership, config: &Config) {
        let faults =
            FaultConfig { slow: 1.0, max_delay: Duration::from_millis(40), ..FaultConfig::default() };
        let store = Arc::new(FaultStore::new(self.store.clone(), faults));
        let deps = Dependencies {
            name: name.into(),
            clock: Arc::new(FixedClock),
            catalog: Arc::new(Catalog::new(&CatalogConfig::default(), store, "", &Registry::new()).unwrap()),
            ownership,
            removal_policy: Arc::new(PolicyByName),
            archive: None,
            push_list_retention: Duration::ZERO,
        };
        Compactor::new(config, deps, &Registry::new()).unwrap().start(&self.tasks);
    }

    /// Flushes two blocks for each of `days` past days.
    async fn flush(&self, tenant: &str, days: usize) {
        let tenant = TenantId::new(tenant).unwrap();
        let labels = Labels::from_pairs([("app", "a")]);
        let mut blocks = Vec::new();
        for number in 0..2 * days as i32 {
            let date = TODAY - 2 - number / 2;
            let timestamp = i64::from(date) * DAY + i64::from(number);
            let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
            writer.begin_stream(&labels, StreamId::new(&tenant, labels.as_ref())).unwrap();
            writer.add_row(timestamp, b"line", LabelsRef::EMPTY).unwrap();
            let finished = writer.finish().unwrap();
            let received = timestamp / SECOND;
            let path = block_path(date, &format!("{received}-i-0-{number:016x}"));
            self.catalog.put_block(&tenant, &path, finished.output.into()).await.unwrap();
            let origin = BlockOrigin {
                min_received: received,
                max_received: received,
                writer: "i".into(),
                ..BlockOrigin::default()
            };
            blocks.push(NewBlock { path, date, summary: finished.summary, origin, stream_ids: None });
        }
        let commit = FlushCommit { blocks, app_id: "i".into(), app_version: 1 };
        self.catalog.commit_after(&tenant, &IngestCommit::Flush(commit), None).await.unwrap();
    }

    async fn merged_days(&self, tenant: &str) -> Vec<i32> {
        let snapshot = self.catalog.snapshot(&TenantId::new(tenant).unwrap()).await.unwrap();
        snapshot.blocks.iter().filter(|block| block.origin.level > 0).map(|block| block.date).collect()
    }

    /// Waits for up to a minute until the tenant has `count` merged days, and returns them.
    async fn wait_for_merges(&self, tenant: &str, count: usize) -> Vec<i32> {
        let merged = async {
            loop {
                let days = self.merged_days(tenant).await;
                if days.len() >= count {
                    return days;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), merged).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn backlogs_delay_neither_the_last_tenant_nor_a_new_one() {
    let fixture = Fixture::new();
    for (tenant, days) in [("a", BACKLOG), ("b", BACKLOG), ("c", BACKLOG), ("z", 1)] {
        fixture.flush(tenant, days).await;
    }
    fixture.start_compactor();
    fixture.wait_for_merges("z", 1).await;
    assert!(fixture.merged_days("a").await.len() < 5);
    fixture.flush("new", 1).await;
    fixture.wait_for_merges("new", 1).await;
    for tenant in ["a", "b", "c"] {
        let merged = fixture.merged_days(tenant).await.len();
        assert!((1..BACKLOG / 3).contains(&merged), "{tenant} has merged {merged} days");
    }
}

#[tokio::test(start_paused = true)]
async fn tables_that_hang_or_fail_do_not_block_others() {
    let fixture = Fixture::new();
    for tenant in ["fails", "hangs", "y"] {
        fixture.flush(tenant, 10).await;
    }
    fixture.start_compactor();
    fixture.wait_for_merges("y", 10).await;
    fixture.flush("z", 1).await;
    fixture.wait_for_merges("z", 1).await;
}

#[tokio::test(start_paused = true)]
async fn merge_that_removes_entries_precedes_the_backlog() {
    let fixture = Fixture::new();
    fixture.flush("deletes-oldest", BACKLOG).await;
    fixture.start_compactor();
    assert_eq!(fixture.wait_for_merges("deletes-oldest", 1).await[0], TODAY - 1 - BACKLOG as i32);
}

#[tokio::test(start_paused = true)]
async fn peers_share_the_backlog_of_one_tenant() {
    let fixture = Fixture::new();
    fixture.flush("a", BACKLOG).await;
    for name in PEERS {
        fixture.start_peer(name);
    }
    fixture.wait_for_merges("a", BACKLOG).await;

    let snapshot = fixture.catalog.snapshot(&TenantId::new("a").unwrap()).await.unwrap();
    assert_eq!(snapshot.blocks.len(), BACKLOG);
    for name in PEERS {
        let merged = snapshot.blocks.iter().filter(|block| block.origin.writer == name).count();
        assert!(merged >= BACKLOG / 3, "{name} has merged {merged} days");
    }
}

#[tokio::test(start_paused = true)]
async fn owner_finishes_the_merges_of_an_idle_peer() {
    let fixture = Fixture::new();
    fixture.flush("a", 20).await;
    let owner = PEERS.into_iter().find(|name| peer_ownership(name).owns("a")).unwrap();
    fixture.start_peer(owner);
    fixture.wait_for_merges("a", 20).await;
}
