//! Crash and fault injection tests: compaction never loses or invents an entry.
//!
//! Compactors race each other on a faulty object store and are killed at arbitrary requests. Meanwhile blocks
//! are flushed, and both the latest and older snapshots are read. Time is simulated, and all randomness
//! derives from the seed.
//!
//! Vacuum deletes an orphan only if the table has all of its entries, and quarantines it otherwise.

#![expect(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]
#![expect(clippy::disallowed_methods, reason = "tests may read the system clock and the environment")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::StreamExt as _;
use object_store::ObjectStore;
use object_store::ObjectStoreExt as _;
use object_store::memory::InMemory;
use prometheus::Registry;
use skald_cluster::{Ownership, Role};
use skald_compactor::{
    Compactor, Config, Dependencies, RemovalPlan, RemovalPolicy, RetentionAndDeletes, roll_back,
};
use skald_model::limits::StreamRetention;
use skald_model::time::{DAY, SECOND, epoch_day};
use skald_model::{Labels, LabelsRef, Limits, StreamId, TenantId, TenantLimits, Timestamp};
use skald_rpc::Compaction as _;
use skald_runtime::{Clock, Deterministic, random};
use skald_storage::block::{self, BlockMeta, BlockOptions, BlockWriter};
use skald_storage::day_index::{DayIndex, DayIndexes};
use skald_storage::rewrite::KeepAll;
use skald_storage::store::retry::{RetryPolicy, RetryStore};
use skald_storage::table::check::CheckReport;
use skald_storage::table::{
    BlockOrigin, BlockSummary, Catalog, CatalogConfig, FlushCommit, IngestCommit, NewBlock, RepairOptions,
    RewriteCommit, Snapshot, TableView, VerifyDepth, block_path,
};
use skald_testkit::fault::{FaultConfig, FaultStore};

const HOUR: i64 = 3600;
/// `retention_delete_delay` in seconds: how long vacuum keeps unreferenced files.
const DELAY: i64 = 24 * HOUR;
const ROLLBACK_DELAY: Duration = Duration::from_secs(DELAY as u64);

/// Returns the number of seeds per test.
fn seed_count() -> u64 {
    std::env::var("SKALD_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(8)
}

/// A policy that removes nothing.
struct KeepAllPolicy;

#[async_trait::async_trait]
impl RemovalPolicy for KeepAllPolicy {
    async fn plan(&self, _: &TenantId, _: &TableView) -> skald_model::Result<RemovalPlan> {
        Ok(RemovalPlan::default())
    }
}

/// A clock in Unix seconds that moves only when a test advances it. It must be ahead of the system clock, because [`InMemory`]
/// uses that for modification times.
#[derive(Clone, Debug)]
struct ManualClock(Arc<AtomicI64>);

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        self.0.load(Ordering::Relaxed) * SECOND
    }
}

/// Stream, timestamp and line.
type Row = (String, Timestamp, String);

struct Simulation {
    store: Arc<InMemory>,
    clock: ManualClock,
    tenant: TenantId,
    /// The start of the day that contains all entries, in nanoseconds.
    day_start: i64,
    flushed: BTreeSet<Row>,
    /// The rows that were flushed more than once.
    duplicated: BTreeSet<Row>,
    flush_count: i64,
    /// The snapshots that running queries still read, each with the second at which the query started.
    open_snapshots: Vec<(i64, Arc<Snapshot>)>,
    faults: FaultConfig,
    /// At 0, the day keeps its slices, and so has enough blocks for a day index.
    min_block_bytes: u64,
}

fn chance(numerator: u64, denominator: u64) -> bool {
    random() % denominator < numerator
}

impl Simulation {
    fn new() -> Self {
        let today = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos() as i64 / DAY;
        // The time of day decides what has expired, so it follows from the seed.
        let second_of_day = (random() % (24 * HOUR) as u64) as i64;
        let clock = ManualClock(Arc::new(AtomicI64::new((today + 2) * 24 * HOUR + second_of_day)));
        let day = (clock.now() / DAY - 2) * DAY;
        Self {
            store: Arc::new(InMemory::new()),
            clock,
            tenant: TenantId::new("t").unwrap(),
            day_start: day,
            flushed: BTreeSet::new(),
            duplicated: BTreeSet::new(),
            flush_count: 0,
            min_block_bytes: Config::default().min_block_bytes,
            open_snapshots: Vec::new(),
            // These are the probabilities that a request fails (`error`), takes effect but reports a failure
            // (`lost`), stops halfway through an upload (`torn`), or is delayed (`slow`).
            faults: FaultConfig {
                error: 0.04,
                lost: 0.04,
                torn: 0.02,
                slow: 1.0,
                max_delay: Duration::from_millis(40),
                ..FaultConfig::default()
            },
        }
    }

    async fn with_flushes(count: usize) -> Self {
        let mut sim = Self::new();
        for _ in 0..count {
            sim.flush().await;
        }
        sim
    }

    async fn snapshot(&self) -> Arc<Snapshot> {
        self.catalog().snapshot(&self.tenant).await.unwrap()
    }

    fn now(&self) -> i64 {
        self.clock.now() / SECOND
    }

    fn catalog(&self) -> Catalog {
        open_catalog(&self.store)
    }

    /// Returns a catalog whose store injects faults and retries requests.
    fn faulty_catalog(&self, store: &Arc<InMemory>) -> Catalog {
        let inner: Arc<dyn ObjectStore> = store.clone();
        let faulty = FaultStore::new(inner, FaultConfig { seed: random(), ..self.faults.clone() });
        let store = Arc::new(RetryStore::new(faulty, RetryPolicy::default()));
        let config = CatalogConfig { checkpoint_interval: 1 << 40, ..CatalogConfig::default() };
        Catalog::new(&config, store, "", &Registry::new()).unwrap()
    }

    fn compactor(&self, catalog: Catalog) -> Arc<Compactor> {
        self.compactor_with(catalog, Arc::new(KeepAllPolicy), None)
    }

    fn compactor_with(
        &self,
        catalog: Catalog,
        removal_policy: Arc<dyn RemovalPolicy>,
        archive: Option<Catalog>,
    ) -> Arc<Compactor> {
        let config = Config {
            min_blocks: 3,
            min_block_bytes: self.min_block_bytes,
            memory_budget: 32 << 20,
            target_block_bytes: 4 << 10,
            retention_delete_delay: Duration::from_secs(DELAY as u64),
            // Vacuum in every round.
            vacuum_interval: Duration::from_nanos(1),
            compaction_interval: Duration::from_secs(3600),
            // The blocks are tiny, so field columns need a large budget.
            field_columns_percent: 100,
            ..Config::default()
        };
        let deps = Dependencies {
            name: format!("c{}", random() % 100),
            clock: Arc::new(self.clock.clone()),
            catalog: Arc::new(catalog),
            ownership: Ownership::sole_owner(Role::Compactor),
            removal_policy,
            archive: archive.map(Arc::new),
            push_list_retention: Duration::ZERO,
        };
        Compactor::new(&config, deps, &Registry::new()).unwrap()
    }

    /// Flushes a block of random rows, sometimes including a duplicate of an earlier row.
    async fn flush(&mut self) {
        self.flush_count += 1;
        let mut rows: BTreeMap<(String, Timestamp), Vec<String>> = BTreeMap::new();
        let base_second = (random() % 86_000) as i64;
        for _ in 0..1 + random() % 12 {
            let stream = format!("s{}", random() % 5);
            let second = if chance(1, 5) {
                random() % 86_400
            } else {
                (base_second as u64 + random() % 400).min(86_399)
            };
            let ts = self.day_start + second as i64 * SECOND;
            rows.entry((stream, ts)).or_default().push(format!("line={}", random() % 3));
        }
        if chance(1, 3) {
            let duplicate = self.flushed.iter().nth((random() as usize) % self.flushed.len().max(1)).cloned();
            rows.extend(duplicate.map(|(stream, ts, line)| ((stream, ts), vec![line])));
        }
        let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
        let mut last_stream = String::new();
        for ((stream, ts), mut lines) in rows {
            lines.sort();
            lines.dedup();
            if stream != last_stream {
                let labels = Labels::from_pairs([("app", stream.as_str())]);
                writer.begin_stream(&labels, StreamId::new(&self.tenant, labels.as_ref())).unwrap();
                last_stream.clone_from(&stream);
            }
            for line in lines {
                writer.add_row(ts, line.as_bytes(), LabelsRef::EMPTY).unwrap();
                let row = (stream.clone(), ts, line);
                if !self.flushed.insert(row.clone()) {
                    self.duplicated.insert(row);
                }
            }
        }
        let finished = writer.finish().unwrap();
        let date = epoch_day(self.day_start);
        let path = block_path(date, &format!("{}-i-0-{:016x}", self.now(), self.flush_count));
        let catalog = self.catalog();
        let received = self.now();
        catalog.put_block(&self.tenant, &path, finished.output.into()).await.unwrap();
        let origin = BlockOrigin {
            min_received: received,
            max_received: received,
            writer: "i".into(),
            ..BlockOrigin::default()
        };
        let block = NewBlock { path, date, summary: finished.summary, origin, stream_ids: None };
        let commit = FlushCommit { blocks: vec![block], app_id: "i".into(), app_version: self.flush_count };
        catalog.commit_after(&self.tenant, &IngestCommit::Flush(commit), None).await.unwrap();
    }

    async fn read_file(&self, path: &str) -> Bytes {
        self.read_file_from(&self.store, path).await
    }

    async fn read_file_from(&self, store: &InMemory, path: &str) -> Bytes {
        let file = store.get(&self.catalog().location(&self.tenant, path)).await;
        file.unwrap_or_else(|e| panic!("failed to read a referenced block: {e}")).bytes().await.unwrap()
    }

    /// Returns each row of `snapshot` with its number of occurrences.
    async fn rows(&self, snapshot: &Snapshot) -> BTreeMap<Row, usize> {
        self.rows_from(&self.store, snapshot).await
    }

    async fn rows_from(&self, store: &InMemory, snapshot: &Snapshot) -> BTreeMap<Row, usize> {
        let mut rows = BTreeMap::new();
        for entry in snapshot.blocks.iter() {
            for (row, count) in Self::decode_rows(&self.read_file_from(store, &entry.path).await) {
                *rows.entry(row).or_default() += count;
            }
        }
        rows
    }

    fn decode_rows(file: &Bytes) -> BTreeMap<Row, usize> {
        let mut rows = BTreeMap::new();
        let meta = BlockMeta::parse(file, file.len() as u64).unwrap();
        let visit = |r: block::Row<'_>| {
            let labels = meta.streams().get(r.stream).unwrap().labels;
            let line = String::from_utf8(r.line.to_vec()).unwrap();
            let row = (labels.get("app").unwrap().to_owned(), r.timestamp, line);
            *rows.entry(row).or_default() += 1;
        };
        block::scan_all(&meta, file.clone(), visit).unwrap();
        rows
    }

    /// Checks that the latest snapshot has exactly the flushed rows, and that open snapshots stay readable.
    async fn check_invariants(&mut self) {
        let newest = self.snapshot().await;
        let rows = self.rows(&newest).await;
        assert!(rows.keys().eq(self.flushed.iter()), "version {}", newest.version);
        let now = self.now();
        self.open_snapshots.retain(|(since, _)| now - since < DELAY);
        // Vacuum would break the oldest snapshots first.
        for (_, snapshot) in self.open_snapshots.iter().take(2) {
            assert!(self.rows(snapshot).await.keys().all(|row| self.flushed.contains(row)));
        }
        self.open_snapshots.push((now, newest));
    }

    /// Compacts and vacuums until all delays have passed. Returns the number of quarantined files.
    async fn run_past_delays(&self) -> u64 {
        let mut quarantined = 0;
        for _ in 0..4 {
            self.advance_clock(2 * DELAY);
            let compactor = self.compactor(self.catalog());
            compactor.run_round().await;
            quarantined = compactor.tables()[0].files_quarantined;
        }
        quarantined
    }

    /// Returns the intact day indexes.
    async fn day_indexes(&self) -> Vec<Arc<DayIndex>> {
        // Opening a torn index deletes it, which is the compactor's job.
        let catalog = open_catalog(&Arc::new(self.store.fork()));
        let indexes = DayIndexes::new(&catalog, &self.tenant);
        let listing = indexes.list(Duration::ZERO).await.unwrap();
        indexes.open_day(&listing, epoch_day(self.day_start)).await.unwrap().into_iter().flatten().collect()
    }

    /// Checks that no day index has the labels and terms of a block that vacuum has deleted.
    async fn check_index_erasure(&self) {
        let files = self.files().await;
        for index in self.day_indexes().await {
            let existing = files.iter().filter(|path| index.ordinal(path).is_some()).count();
            assert_eq!(existing, index.block_count(), "{} covers a deleted block", index.name());
        }
    }

    fn advance_clock(&self, seconds: i64) {
        self.clock.0.fetch_add(seconds, Ordering::Relaxed);
    }

    async fn files(&self) -> BTreeSet<String> {
        list_files(&self.catalog(), &self.tenant).await
    }
}

async fn list_files(catalog: &Catalog, tenant: &TenantId) -> BTreeSet<String> {
    catalog.data_files(tenant).await.unwrap().into_iter().map(|f| f.path).collect()
}

/// Opens a catalog on `store` without fault injection.
fn open_catalog(store: &Arc<InMemory>) -> Catalog {
    Catalog::new(&CatalogConfig::default(), store.clone(), "", &Registry::new()).unwrap()
}

/// Runs `work` with seeded randomness and paused Tokio time.
fn simulate<T, F: Future<Output = T>>(seed: u64, work: impl FnOnce() -> F) -> T {
    let _deterministic = Deterministic::enter(seed);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(async { work().await })
}

#[test]
fn crashes_leave_no_loss_duplicates_or_orphans() {
    for seed in 0..seed_count() {
        simulate(seed, || async move {
            let mut sim = Simulation::with_flushes(1).await;
            for _ in 0..20 {
                for _ in 0..random() % 4 {
                    sim.flush().await;
                }
                let compactor = || sim.compactor(sim.faulty_catalog(&sim.store));
                let a = compactor();
                let b = compactor();
                // A timeout drops the round at its current request, like a crash.
                let kill_after = |max_ms: u64| Duration::from_millis(random() % max_ms);
                let first = kill_after(3000);
                let second = kill_after(3000);
                let race = async {
                    if chance(1, 3) {
                        let _ = tokio::time::timeout(second, b.run_round()).await;
                    }
                };
                let (_, ()) = tokio::join!(tokio::time::timeout(first, a.run_round()), race);
                sim.check_invariants().await;
                sim.advance_clock((random() % (6 * HOUR) as u64) as i64);
            }
            assert_converges(&mut sim, seed).await;
        });
    }
}

#[test]
fn day_indexes_converge_after_crashes() {
    for seed in 0..seed_count() {
        simulate(seed, || async move {
            let mut sim = Simulation::with_flushes(8).await;
            sim.min_block_bytes = 0;
            for _ in 0..16 {
                if chance(1, 3) {
                    sim.flush().await;
                }
                sim.advance_clock((random() % DELAY as u64) as i64);
                let compactor = sim.compactor(sim.faulty_catalog(&sim.store));
                let _ =
                    tokio::time::timeout(Duration::from_millis(random() % 5000), compactor.run_round()).await;
                sim.check_index_erasure().await;
            }

            sim.run_past_delays().await;
            sim.check_invariants().await;
            let indexes = sim.day_indexes().await;
            assert_eq!(
                sim.store.list(Some(&"_skald/days".into())).count().await,
                indexes.len(),
                "seed {seed}"
            );
            for block in sim.snapshot().await.blocks.iter().filter(|block| block.origin.level > 0) {
                let covering = indexes.iter().filter(|index| index.ordinal(&block.path).is_some()).count();
                assert_eq!(covering, 1, "seed {seed}: {}", block.path);
            }
        });
    }
}

#[test]
fn vacuum_deletes_index_along_with_its_block() {
    simulate(8, || async {
        let mut sim = Simulation::with_flushes(20).await;
        sim.min_block_bytes = 0;
        sim.advance_clock(2 * HOUR);
        let compactor = sim.compactor(sim.catalog());
        compactor.run_round().await;
        assert_eq!(sim.day_indexes().await.len(), 1);

        let base = sim.snapshot().await;
        let removed = base.blocks[0].path.clone();
        let commit = RewriteCommit {
            base,
            removes: vec![removed.clone()],
            adds: Vec::new(),
            data_change: true,
            extra_txn: None,
        };
        sim.catalog().commit_rewrite(&sim.tenant, &commit).await.unwrap();
        // This deletes the file before the index is due to be rewritten.
        compactor.report_disk_pressure(true);
        compactor.run_round().await;

        assert!(!sim.files().await.contains(&removed));
        sim.check_index_erasure().await;
    });
}

/// Checks that, without faults, compaction converges and leaves no duplicates, orphans or corruption.
/// Returns the number of torn uploads, which are the exception.
async fn assert_converges(sim: &mut Simulation, seed: u64) -> u64 {
    let mut quarantined = 0;
    for _ in 0..4 {
        sim.advance_clock(2 * DELAY);
        let compactor = sim.compactor(sim.catalog());
        assert!(compactor.run_round().await, "seed {seed}: compaction does not converge");
        let status = compactor.tables().remove(0);
        assert_eq!(status.last_error, None, "seed {seed}");
        assert_eq!(status.vacuum_pending_since.is_some(), status.files_pending_vacuum > 0, "seed {seed}");
        quarantined = status.files_quarantined;
        sim.check_invariants().await;
    }

    // A crash can leave a torn upload. Vacuum cannot prove an unreadable file redundant, so it must report it.
    assert_eq!(remove_unreadable_files(sim).await, quarantined, "seed {seed}");

    let snapshot = sim.snapshot().await;
    let rows = sim.rows(&snapshot).await;
    let duplicates: Vec<_> = rows.iter().filter(|(_, n)| **n > 1).collect();
    let blocks: Vec<_> =
        snapshot.blocks.iter().map(|b| (&b.path, &b.origin, b.summary.min_ts, b.summary.max_ts)).collect();
    assert!(duplicates.is_empty(), "seed {seed}: duplicates remain: {duplicates:?} in {blocks:#?}");
    let referenced: BTreeSet<String> = snapshot.blocks.iter().map(|b| b.path.clone()).collect();
    assert_eq!(sim.files().await, referenced, "seed {seed}: orphans remain");
    assert_eq!(check(&sim.catalog(), &sim.tenant).await.problem_count(), 0, "seed {seed}");
    let row_count: usize = snapshot.blocks.iter().map(|b| b.summary.rows as usize).sum();
    assert_eq!(row_count, sim.flushed.len(), "seed {seed}");
    quarantined
}

/// Returns how many there were.
async fn remove_unreadable_files(sim: &Simulation) -> u64 {
    let catalog = sim.catalog();
    let mut count = 0;
    for file in catalog.data_files(&sim.tenant).await.unwrap() {
        if catalog.describe_file(&sim.tenant, &file).await.is_err() {
            catalog.remove_file(&sim.tenant, &file.path).await.unwrap();
            count += 1;
        }
    }
    count
}

async fn check(catalog: &Catalog, tenant: &TenantId) -> CheckReport {
    let depth = VerifyDepth::Rows(skald_logql::field_readers());
    Box::pin(catalog.check(tenant, depth, skald_removal::DELETE_LIST_CODEC, &KeepAll::default()))
        .await
        .unwrap()
        .unwrap()
}

async fn repair(catalog: &Catalog, tenant: &TenantId) {
    let options = RepairOptions { fields: None, memory_bytes: 32 << 20, now: 0 };
    catalog.repair(tenant, &check(catalog, tenant).await, &options).await.unwrap();
    assert_eq!(check(catalog, tenant).await.problem_count(), 0);
}

/// Per-stream retention periods that all end during the test.
struct ShortRetention;

impl TenantLimits for ShortRetention {
    fn for_tenant(&self, _: &TenantId) -> Arc<Limits> {
        let stream = |selector: &str, hours: i64| StreamRetention {
            selector: selector.into(),
            priority: 1,
            period: hours * HOUR * SECOND,
        };
        Arc::new(Limits {
            retention_period: 90 * HOUR * SECOND,
            retention_stream: vec![stream(r#"{app="s0"}"#, 60), stream(r#"{app=~"s[12]"}"#, 75)],
            ..Limits::default()
        })
    }
}

#[test]
fn archives_expired_entries_exactly_once() {
    for seed in 0..seed_count() {
        simulate(seed, || async move {
            let mut sim = Simulation::new();
            let archive_store = Arc::new(InMemory::new());
            let archive = open_catalog(&archive_store);
            let removal = skald_removal::Config { retention_enabled: true, ..Default::default() };
            let removal_policy = |sim: &Simulation| -> Arc<dyn RemovalPolicy> {
                let catalog = Arc::new(sim.catalog());
                let clock = Arc::new(sim.clock.clone());
                let limits = Arc::new(ShortRetention);
                Arc::new(RetentionAndDeletes::new(catalog, limits, clock, &removal, Duration::ZERO))
            };
            for _ in 0..12 {
                for _ in 0..1 + random() % 3 {
                    sim.flush().await;
                }
                let compactor = || {
                    let catalog = sim.faulty_catalog(&sim.store);
                    let policy = removal_policy(&sim);
                    sim.compactor_with(catalog, policy, Some(sim.faulty_catalog(&archive_store)))
                };
                let a = compactor();
                let b = compactor();
                let kill_after = || Duration::from_millis(random() % 6000);
                let first = kill_after();
                let second = kill_after();
                // A second compactor also acts as the owner. It starts later, when more entries have expired.
                let race = async {
                    if chance(1, 3) {
                        tokio::time::sleep(Duration::from_millis(random() % 2000)).await;
                        sim.advance_clock((random() % HOUR as u64) as i64);
                        let _ = tokio::time::timeout(second, b.run_round()).await;
                    }
                };
                let (_, ()) = tokio::join!(tokio::time::timeout(first, a.run_round()), race);
                sim.advance_clock((random() % (6 * HOUR) as u64) as i64);
                let snapshot = sim.snapshot().await;
                let mut rows = sim.rows(&snapshot).await;
                // Include staged files that the archive table does not reference yet.
                for path in list_files(&archive, &sim.tenant).await {
                    let file = sim.read_file_from(&archive_store, &path).await;
                    // The compactor may be killed before it retries a torn upload, which then holds no entries.
                    if BlockMeta::parse(&file, file.len() as u64).is_ok() {
                        rows.extend(Simulation::decode_rows(&file));
                    }
                }
                assert!(
                    rows.keys().eq(sim.flushed.iter()),
                    "seed {seed}: an entry is in neither the table nor the archive"
                );
            }
            for _ in 0..3 {
                sim.advance_clock(2 * DELAY);
                let archive_catalog = open_catalog(&archive_store);
                let compactor =
                    sim.compactor_with(sim.catalog(), removal_policy(&sim), Some(archive_catalog));
                assert!(compactor.run_round().await, "seed {seed}");
            }
            let remaining = sim.snapshot().await;
            assert_eq!(remaining.blocks.len(), 0, "seed {seed}");
            let archived = archive.snapshot(&sim.tenant).await.unwrap();
            let rows = sim.rows_from(&archive_store, &archived).await;
            assert!(rows.keys().eq(sim.flushed.iter()), "seed {seed}");
            let duplicates = rows.iter().find(|(row, n)| **n > 1 && !sim.duplicated.contains(row));
            assert_eq!(duplicates, None, "seed {seed}: an entry was archived twice");
            let referenced: BTreeSet<String> = archived.blocks.iter().map(|b| b.path.clone()).collect();
            // A compactor that is killed after a torn upload leaves half a file, which no real store does. Vacuum
            // keeps it, because it cannot prove that an unreadable file is obsolete.
            for path in list_files(&archive, &sim.tenant).await.difference(&referenced) {
                if !sim.read_file_from(&archive_store, path).await.ends_with(b"PAR1") {
                    println!("seed {seed}: torn upload {path}");
                    archive.remove_file(&sim.tenant, path).await.unwrap();
                }
            }
            let files = list_files(&archive, &sim.tenant).await;
            assert_eq!(files, referenced, "seed {seed}: orphans in the archive");
            let manifests = archive_store.list(Some(&"_skald/archive".into())).count().await;
            assert_eq!(manifests, 0, "seed {seed}: archive manifests remain");
            assert_eq!(check(&archive, &sim.tenant).await.problem_count(), 0, "seed {seed}");
        });
    }
}

#[test]
fn rollback_undoes_rewrites_and_keeps_later_flushes() {
    simulate(1, || async {
        let mut sim = Simulation::with_flushes(9).await;
        let before = sim.snapshot().await;
        sim.advance_clock(2 * HOUR);
        let compactor = sim.compactor(sim.catalog());
        let started = sim.now();
        assert!(compactor.run_round().await);
        let status = compactor.tables().remove(0);
        let since = status.vacuum_pending_since.unwrap() / SECOND;
        assert!(status.files_pending_vacuum > 0 && (started..=sim.now()).contains(&since), "{status:?}");
        let compacted = sim.snapshot().await;
        assert!(compacted.blocks.iter().all(|b| b.origin.level > 0 || before.block(&b.path).is_some()));
        sim.flush().await;
        let catalog = sim.catalog();
        let now = sim.now();
        let restored = roll_back(&catalog, &sim.tenant, before.version, now, ROLLBACK_DELAY).await.unwrap();
        let after = catalog.snapshot(&sim.tenant).await.unwrap();
        assert_eq!(after.version, restored.version);
        assert!(before.blocks.iter().all(|b| after.block(&b.path).is_some()));
        assert_eq!(after.blocks.len(), before.blocks.len() + 1);
        sim.check_invariants().await;
        // The rollback is a rewrite too, and can be undone.
        roll_back(&catalog, &sim.tenant, compacted.version, now, ROLLBACK_DELAY).await.unwrap();
        let undone = catalog.snapshot(&sim.tenant).await.unwrap();
        assert!(compacted.blocks.iter().all(|b| undone.block(&b.path).is_some()));
        sim.check_invariants().await;
        // After the deletion delay, a rewrite can no longer be undone.
        sim.advance_clock(2 * HOUR);
        assert!(sim.compactor(sim.catalog()).run_round().await);
        // The files still exist, but a rollback is rejected in the last eighth of the delay.
        sim.advance_clock(DELAY * 15 / 16);
        let error =
            roll_back(&catalog, &sim.tenant, before.version, sim.now(), ROLLBACK_DELAY).await.unwrap_err();
        assert!(error.to_string().contains("about to remove"), "{error}");
        sim.advance_clock(DELAY);
        assert!(sim.compactor(sim.catalog()).run_round().await);
        let error =
            roll_back(&catalog, &sim.tenant, before.version, sim.now(), ROLLBACK_DELAY).await.unwrap_err();
        assert!(error.to_string().contains("vacuum has removed"), "{error}");
        let unknown = roll_back(&catalog, &sim.tenant, 1000, sim.now(), ROLLBACK_DELAY).await.unwrap_err();
        assert!(unknown.to_string().contains("invalid version"), "{unknown}");
    });
}

#[test]
fn reports_and_skips_corrupt_blocks() {
    simulate(2, || async {
        let sim = Simulation::with_flushes(6).await;
        let catalog = sim.catalog();
        let tenant = sim.tenant.clone();
        let snapshot = catalog.snapshot(&tenant).await.unwrap();
        let [missing, truncated, flipped, ..] = &snapshot.blocks[..] else { panic!("expected six blocks") };
        let location = |b: &skald_storage::table::BlockEntry| catalog.location(&tenant, &b.path);
        let half = sim.read_file(&truncated.path).await.slice(..truncated.size() as usize / 2);
        let mut corrupt = sim.read_file(&flipped.path).await.to_vec();
        corrupt[20] ^= 1;
        sim.store.delete(&location(missing)).await.unwrap();
        sim.store.put(&location(truncated), half.into()).await.unwrap();
        sim.store.put(&location(flipped), corrupt.into()).await.unwrap();
        // Skald does not generate this file name, so both the check and vacuum must ignore the file.
        let orphan = block_path(epoch_day(sim.day_start), "orphan");
        sim.store.put(&catalog.location(&tenant, &orphan), "x".into()).await.unwrap();
        let report = check(&catalog, &tenant).await;
        let found: Vec<_> =
            report.corrupt.iter().map(|c| (c.block.path.as_str(), c.reason.as_str())).collect();
        assert_eq!(found.len(), 3, "{found:?}");
        assert_eq!(found[0], (missing.path.as_str(), "the file is missing"));
        assert!(found[1].0 == truncated.path && found[1].1.contains("invalid file size"), "{found:?}");
        assert!(found[2].0 == flipped.path && found[2].1.contains("checksum"), "{found:?}");
        assert_eq!(report.problem_count(), 3, "a foreign file must not count as a problem");

        sim.run_past_delays().await;
        let files = sim.files().await;
        assert!(
            snapshot.blocks[3..].iter().all(|b| !files.contains(&b.path)),
            "the intact blocks must be merged and vacuumed"
        );
        assert!(files.contains(&orphan) && files.contains(&truncated.path));
    });
}

#[test]
fn rebuilds_lost_delta_log() {
    simulate(3, || async {
        let sim = Simulation::with_flushes(20).await;
        sim.advance_clock(2 * HOUR);
        assert!(sim.compactor(sim.catalog()).run_round().await);
        let before = sim.snapshot().await;
        let rows = sim.rows(&before).await;

        // Delete the Delta log, then rebuild it from the blocks.
        let log = sim.catalog().location(&sim.tenant, "_delta_log");
        let files: Vec<_> = futures::executor::block_on_stream(sim.store.list(Some(&log))).collect();
        for file in files {
            sim.store.delete(&file.unwrap().location).await.unwrap();
        }
        let catalog = sim.catalog();
        assert!(!catalog.has_delta_log(&sim.tenant).await.unwrap());
        repair(&catalog, &sim.tenant).await;
        let rebuilt = catalog.snapshot(&sim.tenant).await.unwrap();
        assert_eq!(sim.rows(&rebuilt).await, rows);
        let summaries = |s: &Snapshot| {
            s.blocks.iter().map(|b| BlockSummary { crc32: None, ..b.summary.clone() }).collect::<Vec<_>>()
        };
        assert_eq!(summaries(&rebuilt), summaries(&before));
        let levels = |s: &Snapshot| s.blocks.iter().map(|b| b.origin.level).collect::<Vec<_>>();
        assert_eq!(levels(&rebuilt), levels(&before));
    });
}

#[test]
fn quarantines_block_of_lost_commit_until_repair() {
    simulate(4, || async {
        let mut sim = Simulation::with_flushes(4).await;
        // Delete the last commit, which makes its block an orphan. Also delete `head.json`, which records the
        // latest version outside the Delta log and would reveal that a commit is missing.
        for path in ["_delta_log/00000000000000000003.json", "_skald/head.json"] {
            sim.store.delete(&sim.catalog().location(&sim.tenant, path)).await.unwrap();
        }
        // Vacuum quarantines exactly one file, the orphan.
        assert_eq!(sim.run_past_delays().await, 1);
        repair(&sim.catalog(), &sim.tenant).await;
        assert_eq!(assert_converges(&mut sim, 4).await, 0);
    });
}

/// Without the rules, entries that were deleted or have expired would seem to be lost.
#[test]
fn judges_no_orphan_without_removal_rules() {
    struct UnavailablePolicy;

    #[async_trait::async_trait]
    impl RemovalPolicy for UnavailablePolicy {
        async fn plan(&self, _: &TenantId, _: &TableView) -> skald_model::Result<RemovalPlan> {
            Err(skald_model::Error::unavailable("the delete requests cannot be read"))
        }
    }

    simulate(4, || async {
        let sim = Simulation::with_flushes(4).await;
        for path in ["_delta_log/00000000000000000003.json", "_skald/head.json"] {
            sim.store.delete(&sim.catalog().location(&sim.tenant, path)).await.unwrap();
        }

        let compactor = sim.compactor_with(sim.catalog(), Arc::new(UnavailablePolicy), None);
        for _ in 0..3 {
            sim.advance_clock(2 * DELAY);
            tokio::time::sleep(Duration::from_hours(2)).await;
            compactor.run_round().await;
        }
        assert_eq!(compactor.tables()[0].files_quarantined, 0);
        assert_eq!(sim.run_past_delays().await, 1, "the orphan was kept");
    });
}

/// The output of a merge is lost. Vacuum must keep the inputs, so that a repair can add them again.
#[test]
fn recovers_lost_output_from_inputs() {
    simulate(5, || async {
        let mut sim = Simulation::with_flushes(4).await;
        sim.compactor(sim.catalog()).run_round().await;
        let output = sim.snapshot().await.blocks[0].clone();
        assert!(output.origin.level > 0);
        sim.store.delete(&sim.catalog().location(&sim.tenant, &output.path)).await.unwrap();
        assert!(sim.run_past_delays().await > 0);
        repair(&sim.catalog(), &sim.tenant).await;
        assert_eq!(assert_converges(&mut sim, 5).await, 0);
    });
}

#[test]
fn disk_pressure_skips_deletion_delay() {
    simulate(6, || async {
        let mut sim = Simulation::with_flushes(4).await;
        let flushed = sim.files().await;
        let compactor = sim.compactor(sim.catalog());
        compactor.run_round().await;
        assert!(sim.files().await.is_superset(&flushed));
        compactor.report_disk_pressure(true);
        compactor.run_round().await;
        let snapshot = sim.snapshot().await;
        let live: BTreeSet<_> = snapshot.blocks.iter().map(|block| block.path.clone()).collect();
        assert!(!live.is_superset(&flushed));
        assert_eq!(sim.files().await, live);
        sim.check_invariants().await;
    });
}
