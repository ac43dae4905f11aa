//! Catalog tests against healthy, slow and faulty object stores, and against foreign tables.

mod check;
mod days;
mod faults;
mod golden;
mod maintenance;
mod purpose;
mod reads;
mod repair;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use object_store::ObjectStore;
use object_store::memory::InMemory;
use prometheus::Registry;
use skald_model::time::DAY;
use skald_model::{Digest, TenantId};
use skald_testkit::fault::{FaultConfig, FaultHandle, FaultStore};

use super::*;
use crate::rewrite::KeepAll;
use crate::store::instrumented::{InstrumentedStore, StoreMetrics};
use crate::store::retry::{RetryPolicy, RetryStore};

const DATE: i32 = 20_000;

/// Treats every list of delete requests as empty.
const CODEC: DeleteListCodec =
    DeleteListCodec { compile: |_, _| Some(Arc::new(KeepAll::default())), renumber: |_, _| "{}".into() };

impl Catalog {
    pub(crate) async fn commit_flush(
        &self,
        tenant: &TenantId,
        commit: &FlushCommit,
    ) -> Result<CommitReceipt> {
        self.commit_after(tenant, &IngestCommit::Flush(commit.clone()), None).await
    }
}

fn tenant() -> TenantId {
    TenantId::new("fake").unwrap()
}

fn new_catalog(store: Arc<dyn ObjectStore>) -> Catalog {
    catalog_with_config(&CatalogConfig::default(), store)
}

fn catalog_with_config(config: &CatalogConfig, store: Arc<dyn ObjectStore>) -> Catalog {
    Catalog::new(config, store, "tables", &Registry::new()).unwrap()
}

async fn open_directory(dir: &std::path::Path) -> Arc<dyn ObjectStore> {
    let filesystem = Some(crate::store::FilesystemConfig { directory: dir.into() });
    let config = crate::store::StoreConfig { filesystem, ..Default::default() };
    crate::store::open(&config, &Registry::new()).await.unwrap()
}

/// An in-memory store with fault injection (disabled by default), retries and request counters.
struct Fixture {
    memory: Arc<InMemory>,
    store: Arc<dyn ObjectStore>,
    faults: FaultHandle,
    metrics: StoreMetrics,
}

fn fixture(config: FaultConfig) -> Fixture {
    let memory = Arc::new(InMemory::new());
    let inner: Arc<dyn ObjectStore> = memory.clone();
    let faulty = FaultStore::new(inner, config);
    let faults = faulty.handle();
    let metrics = StoreMetrics::new(&Registry::new()).unwrap();
    let policy = RetryPolicy { min_backoff: Duration::from_millis(1), ..Default::default() };
    let store = Arc::new(RetryStore::new(InstrumentedStore::new(faulty, metrics.clone()), policy));
    Fixture { memory, store, faults, metrics }
}

impl Fixture {
    /// Returns the number of requests so far, of any operation.
    fn requests(&self) -> u64 {
        use crate::store::instrumented::Operation::{Attributes, Delete, Get, GetRange, Iter, Upload};
        [Get, GetRange, Attributes, Upload, Delete, Iter].map(|kind| self.metrics.requests(kind)).iter().sum()
    }

    fn catalog(&self) -> Catalog {
        new_catalog(self.store.clone())
    }
}

/// Returns the metadata of a block that has no file.
fn block(name: &str) -> NewBlock {
    let start = i64::from(DATE) * DAY;
    let summary = BlockSummary {
        rows: 10,
        raw_bytes: 1000,
        streams: 2,
        min_ts: start + 17,
        max_ts: start + 1_000_018,
        file_size: 500,
        tail_offset: 400,
        digest: Digest { count: 10, sum: u128::MAX / 3 },
        label_values: std::collections::BTreeMap::from([(
            "app".to_owned(),
            Some(["a".to_owned(), "b".to_owned()].into()),
        )])
        .into(),
        ..Default::default()
    };
    let origin = BlockOrigin { min_received: 7, max_received: 7, writer: "i".into(), ..Default::default() };
    NewBlock { path: block_path(DATE, name), date: DATE, summary, origin, stream_ids: Some((-9, 9)) }
}

fn flush(app: &str, version: i64) -> FlushCommit {
    let blocks = vec![block(&format!("{app}-{version}"))];
    FlushCommit { blocks, app_id: app.to_owned(), app_version: version }
}

fn paths(snapshot: &Snapshot) -> Vec<&str> {
    snapshot.blocks.iter().map(|b| b.path.as_str()).collect()
}
