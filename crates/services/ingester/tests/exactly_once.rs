//! Randomized exactly-once test with a real WAL, a Delta table on the local file system, and injected store
//! faults. After every step, memory and the table together must contain each acknowledged entry exactly once.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prometheus::Registry;
use skald_ingester::delta::DeltaTable;
use skald_ingester::wal::WalConfig;
use skald_ingester::{Config, Ingester};
use skald_model::time::{DAY, SECOND};
use skald_model::{
    Batch, BatchStream, Direction, EntryRef, Kind, Labels, Limits, PushStamp, StreamId, TenantId, TimeRange,
};
use skald_rpc::Ingester as _;
use skald_rpc::ingester::IngesterPush;
use skald_rpc::ingester::WriteQuorum;
use skald_rpc::memory::QueryMemory;
use skald_rpc::tasks::{LogTask, StreamsTask};
use skald_runtime::clock::{Clock, ManualClock};
use skald_storage::block::{BlockMeta, BlockOptions, Row, scan_all};
use skald_storage::store::retry::{RetryPolicy, RetryStore};
use skald_storage::store::{FilesystemConfig, StoreConfig, open};
use skald_storage::table::{Catalog, CatalogConfig};
use skald_testkit::fault::{FaultConfig, FaultStore};

/// Half an hour before midnight, so that entries span two days.
const START: i64 = 20_469 * DAY - 1800 * SECOND;

/// The `app` label, timestamp and line of an entry.
type Entry = (String, i64, String);

/// A simulated process: an ingester and a catalog in the test directory.
struct Process {
    ingester: Arc<Ingester>,
    catalog: Arc<Catalog>,
    clock: ManualClock,
}

fn tenant() -> TenantId {
    TenantId::new("t").unwrap()
}

impl Process {
    async fn start(dir: &Path, faults: Option<FaultConfig>) -> Self {
        let registry = Registry::new();
        let filesystem = Some(FilesystemConfig { directory: dir.join("table") });
        let mut store = open(&StoreConfig { filesystem, ..StoreConfig::default() }, &registry).await.unwrap();
        if let Some(faults) = faults {
            store = Arc::new(RetryStore::new(FaultStore::new(store, faults), RetryPolicy::default()));
        }
        let config = CatalogConfig { commit_timeout: Duration::from_millis(300), ..CatalogConfig::default() };
        let catalog = Arc::new(Catalog::new(&config, store, "", &registry).unwrap());
        let clock = ManualClock::new(START);
        let config = Config {
            wal: WalConfig { dir: dir.join("wal"), segment_bytes: 16 << 10, ..WalConfig::default() },
            segment_target_bytes: 64 << 10,
            flush_op_backoff_max: Duration::from_millis(20),
            ..Config::default()
        };
        let limits = Arc::new(Arc::new(Limits::default()));
        let table_catalog = catalog.clone();
        let ingester = Ingester::start(
            config,
            QueryMemory::default(),
            Arc::new(clock.clone()),
            limits,
            &registry,
            |instance| Arc::new(DeltaTable::new(table_catalog, BlockOptions::default(), instance)),
            |_| None,
        );
        Self { ingester: ingester.await.unwrap(), catalog, clock }
    }

    async fn push(&self, entries: &[Entry]) {
        let stamp = PushStamp::unnumbered(self.clock.now().div_euclid(SECOND));
        let push = IngesterPush {
            tenant: tenant(),
            stamp,
            batch: skald_rpc::batch::CompressedBatch::new(&batch(entries).encode(|_| true)),
            write_through: false,
            write_quorum: WriteQuorum::ONE,
            assumed_zone: String::new(),
        };
        self.ingester.push(push).await.unwrap().into_result().unwrap();
    }

    /// Returns the sorted entries in memory and in the blocks of the latest table version.
    async fn visible_entries(&self, dir: &Path) -> Vec<Entry> {
        loop {
            let Ok(snapshot) = self.catalog.snapshot(&tenant()).await else { continue };
            let task = LogTask {
                tenant: tenant(),
                query: r#"{app=~".+"}"#.into(),
                range: TimeRange::ALL,
                direction: Direction::Forward,
                limit: usize::MAX,
                max_bytes: u64::MAX,
                removals: None,
            };
            let memory = match self.ingester.query_logs(task, snapshot.version, Arc::default()).await {
                Ok(result) => result.entries,
                Err(e) if matches!(e.kind, Kind::SnapshotTooOld | Kind::Unavailable) => continue,
                Err(e) => panic!("{e}"),
            };
            let mut all: Vec<Entry> = memory
                .into_iter()
                .map(|e| {
                    let app = e.labels.stream.get("app").unwrap().to_owned();
                    (app, e.timestamp, String::from_utf8(e.line.to_vec()).unwrap())
                })
                .collect();
            for block in snapshot.blocks.iter() {
                let file = std::fs::read(dir.join("table/t").join(&block.path)).unwrap();
                all.extend(block_entries(file.into(), block.summary.tail_offset));
            }
            all.sort();
            return all;
        }
    }
}

fn batch(entries: &[Entry]) -> Batch {
    let mut by_app: BTreeMap<&str, Vec<&Entry>> = BTreeMap::new();
    for entry in entries {
        by_app.entry(&entry.0).or_default().push(entry);
    }
    let mut out = Batch::default();
    let mut body = Vec::new();
    for (app, entries) in by_app {
        let start = out.entries.refs.len() as u32;
        for (_, timestamp, line) in entries {
            let line_start = body.len() as u32;
            let line_len = line.len() as u32;
            body.extend_from_slice(line.as_bytes());
            let entry_ref =
                EntryRef { timestamp: *timestamp, line_start, line_len, metadata_start: 0, metadata_len: 0 };
            out.entries.refs.push(entry_ref);
        }
        let labels = Labels::from_pairs([("app", app)]);
        let id = StreamId::new(&tenant(), labels.as_ref());
        out.streams.push(BatchStream { id, labels, entries: start..out.entries.refs.len() as u32 });
    }
    out.entries.body = body.into();
    out
}

/// Decodes the entries of a block, which is a Parquet file of the table. The block's metadata starts at
/// `tail_offset` and extends to the end of the file.
fn block_entries(file: Bytes, tail_offset: u64) -> Vec<Entry> {
    let meta = BlockMeta::parse(&file.slice(tail_offset as usize..), file.len() as u64).unwrap();
    let mut out = Vec::new();
    let visit = |row: Row<'_>| {
        let labels = meta.streams().get(row.stream).unwrap().labels;
        let line = String::from_utf8(row.line.to_vec()).unwrap();
        out.push((labels.get("app").unwrap().to_owned(), row.timestamp, line));
    };
    scan_all(&meta, file, visit).unwrap();
    out
}

/// A linear congruential generator, so that each seed yields a reproducible history.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }
}

/// Runs 40 random steps (60% pushes, 20% flushes, 20% restarts), and checks the visible entries after each.
async fn run_history(seed: u64, faults: Option<FaultConfig>) {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = Rng(seed);
    let mut process = Process::start(dir.path(), faults.clone()).await;
    let mut expected: Vec<Entry> = Vec::new();
    for step in 0..40 {
        match rng.below(10) {
            0..=5 => {
                let entries: Vec<Entry> = (0..1 + rng.below(40))
                    .map(|i| {
                        let time = START + (rng.below(3600) as i64) * SECOND;
                        (format!("app-{}", rng.below(4)), time, format!("seed {seed} step {step} line {i}"))
                    })
                    .collect();
                process.push(&entries).await;
                if rng.below(4) == 0 {
                    // Simulate a client that retries after a lost response.
                    process.push(&entries).await;
                }
                expected.extend(entries);
            }
            6 | 7 => drop(process.ingester.flush(None).await),
            _ => {
                process.ingester.shutdown().await;
                process = Process::start(dir.path(), faults.clone()).await;
            }
        }
        expected.sort();
        assert_eq!(process.visible_entries(dir.path()).await, expected, "seed {seed}, step {step}");
    }
    // Injected faults are transient, so a flush eventually succeeds.
    while process.ingester.flush(None).await.is_err() {}
    assert_eq!(process.visible_entries(dir.path()).await, expected, "seed {seed}, flushed");
    let version = process.catalog.snapshot(&tenant()).await.map_or(i64::MAX, |s| s.version);
    let task = StreamsTask { tenant: tenant(), range: TimeRange::ALL, selectors: [].into(), removals: None };
    if let Ok(in_memory) = process.ingester.streams(task, version).await {
        assert!(in_memory.streams.is_empty(), "flush should empty memory");
    }
    process.ingester.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_once_with_healthy_store() {
    for seed in 1..4 {
        run_history(seed, None).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_once_with_faulty_store() {
    for seed in 11..14 {
        let faults = FaultConfig {
            seed,
            error: 0.15,
            lost: 0.15,
            torn: 0.05,
            slow: 0.1,
            max_delay: Duration::from_millis(5),
        };
        run_history(seed, Some(faults)).await;
    }
}
