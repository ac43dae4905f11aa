//! Ingester tests against an in-memory table. Queries must see each entry exactly once as it moves from the
//! WAL and memory to the table.
//!
//! A push is written as a list of `(app label, entries)`, and an entry as `(timestamp, line, value)`, where
//! `value` is that of the structured metadata key `k`, or empty for no metadata. Table version -1 means that
//! the table does not exist yet, and the first commit creates version 0.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use proptest::prelude::*;
use skald_model::time::SECOND;
use skald_model::{Batch, Error, Kind, Limits, PushStamp, Result, TenantId};
use skald_rpc::Ingester as _;
use skald_rpc::ingester::IngesterPush;
use skald_rpc::ingester::WriteQuorum;
use skald_rpc::memory::QueryMemory;
use skald_runtime::clock::ManualClock;
use skald_storage::block::PushList;
use tokio::sync::Notify;

use crate::push_lists::PushListCache;
use crate::table::{FlushPart, PartWatermark, Table, TableWatermark};
use crate::takeover::ReplicaOrder;
use crate::test_util::{TestEntry, batch, tenant};
use crate::wal::{Lsn, WalConfig};
use crate::{Config, Ingester};

mod replicas;
mod stalled;

/// An in-memory table with fault injection.
#[derive(Debug, Default)]
pub(crate) struct MemoryTable {
    tenants: Mutex<BTreeMap<TenantId, TenantTable>>,
    faults: Mutex<VecDeque<Fault>>,
    /// A tenant whose commits all fail.
    unwritable: Mutex<Option<TenantId>>,
    /// While set, commits block until it is notified.
    commit_gate: Mutex<Option<Arc<Notify>>>,
    /// Unix second of the newest delete request that has expired from the tenant's list. Replay cannot tell
    /// whether entries received up to then have been deleted.
    delete_horizon: Mutex<i64>,
}

#[derive(Clone, Debug, Default)]
struct TenantTable {
    commits: Vec<Vec<Entry>>,
    /// The flush watermark of each ingester: the log sequence number (LSN) up to which the table contains its
    /// WAL records.
    flushed_lsns: BTreeMap<String, Lsn>,
    blocks: BTreeMap<String, StoredBlock>,
}

#[derive(Clone, Debug)]
struct StoredBlock {
    max_received: i64,
    /// The IDs of the pushes in the block, from which other replicas learn what is flushed.
    pushes: Option<PushList>,
    version: i64,
}

/// The `app` label, timestamp, line and structured metadata value of an entry.
pub(crate) type Entry = (String, i64, String, String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The commit fails without taking effect.
    Rejected,
    /// The commit takes effect but returns an error.
    LostResponse,
}

impl MemoryTable {
    pub(crate) fn inject_faults(&self, faults: impl IntoIterator<Item = Fault>) {
        self.faults.lock().extend(faults);
    }

    pub(crate) fn version(&self, id: &TenantId) -> i64 {
        self.tenants.lock().get(id).map_or(-1, |s| s.commits.len() as i64 - 1)
    }

    pub(crate) fn entries_at(&self, id: &TenantId, version: i64) -> Vec<Entry> {
        let tenants = self.tenants.lock();
        let commits = tenants.get(id).map_or(&[][..], |s| &s.commits[..]);
        commits.iter().take((version + 1) as usize).flatten().cloned().collect()
    }
}

fn injected_error() -> Error {
    Error::unavailable("injected store failure")
}

/// One ingester's handle to a shared [`MemoryTable`].
struct TableHandle {
    table: Arc<MemoryTable>,
    writer: String,
}

impl TenantTable {
    fn watermark(&self, writer: &str) -> TableWatermark {
        let flushed_lsn = self.flushed_lsns.get(writer).copied();
        TableWatermark { version: self.commits.len() as i64 - 1, flushed_lsn }
    }
}

#[async_trait]
impl Table for TableHandle {
    async fn watermark(&self, id: &TenantId) -> Result<TableWatermark> {
        Ok(self.table.tenants.lock().entry(id.clone()).or_default().watermark(&self.writer))
    }

    async fn delete_horizon(&self, _: &TenantId) -> Result<i64> {
        Ok(*self.table.delete_horizon.lock())
    }

    async fn read_push_lists(
        &self,
        id: &TenantId,
        lists: &mut PushListCache,
        since: i64,
    ) -> Result<TableWatermark> {
        let mut tenants = self.table.tenants.lock();
        let stored = tenants.entry(id.clone()).or_default();
        lists.version = Some(stored.watermark(&self.writer).version);
        for (name, block) in &stored.blocks {
            if let Some(pushes) = &block.pushes
                && block.max_received >= since
                && !lists.contains(name)
            {
                lists.insert(name, block.max_received, pushes.clone());
            }
        }
        Ok(stored.watermark(&self.writer))
    }

    async fn commit(&self, id: &TenantId, part: &FlushPart) -> Result<i64> {
        let gate = self.table.commit_gate.lock().clone();
        if let Some(gate) = gate {
            gate.notified().await;
        }
        let fault = self.table.faults.lock().pop_front();
        if fault == Some(Fault::Rejected) || self.table.unwritable.lock().as_ref() == Some(id) {
            return Err(injected_error());
        }
        let version = {
            let mut tenants = self.table.tenants.lock();
            let stored = tenants.entry(id.clone()).or_default();
            let previous = stored.flushed_lsns.get(&self.writer).copied();
            let flushed_lsn = match part.watermark {
                PartWatermark::Complete(last) => {
                    assert!(previous < Some(last), "memtable committed twice");
                    Some(last)
                }
                PartWatermark::Partial(flushed_lsn) => flushed_lsn,
            };
            stored.flushed_lsns.extend(previous.max(flushed_lsn).map(|lsn| (self.writer.clone(), lsn)));
            let version = stored.commits.len() as i64;
            // Include the writer: the fingerprint derives from LSNs, which are not unique across ingesters.
            let name = format!("{}-{:x}-{}", self.writer, part.fingerprint, part.attempt);
            let block = stored.blocks.entry(name).or_insert_with(|| StoredBlock {
                max_received: part.memtable.received_range().map_or(0, |received| received.max),
                pushes: part.pushes.clone(),
                version,
            });
            // A retry reuses the name of its block, so only a new block creates a commit.
            if block.version == version {
                stored.commits.push(memtable_entries(&part.memtable));
            }
            block.version
        };
        if fault == Some(Fault::LostResponse) { Err(injected_error()) } else { Ok(version) }
    }
}

fn memtable_entries(memtable: &crate::memtable::Memtable) -> Vec<Entry> {
    let mut out = Vec::new();
    for stream in memtable.streams() {
        for row in stream.rows.iter() {
            let line = String::from_utf8(memtable.batches().line(row).to_vec()).unwrap();
            let value = memtable.batches().metadata(row).get("k").unwrap_or("").to_owned();
            out.push((stream.labels.get("app").unwrap_or("").to_owned(), row.timestamp, line, value));
        }
    }
    out
}

/// An ingester under test, with its table and clock.
pub(crate) struct Node {
    pub(crate) ingester: Arc<Ingester>,
    pub(crate) table: Arc<MemoryTable>,
    pub(crate) clock: ManualClock,
}

/// Midnight UTC, 2026-01-17.
pub(crate) const START: i64 = 1_768_608_000 * SECOND;

pub(crate) fn config(dir: &Path) -> Config {
    Config {
        wal: WalConfig { dir: dir.to_owned(), ..WalConfig::default() },
        flush_op_backoff_max: Duration::from_millis(10),
        ..Config::default()
    }
}

impl Node {
    async fn start(config: Config, table: &Arc<MemoryTable>) -> Self {
        Self::start_with_limits(config, table, Limits::default()).await
    }

    /// Starts an unreplicated node with its own table.
    pub(crate) async fn standalone(config: Config, limits: Limits) -> Self {
        Self::start_with_limits(config, &Arc::default(), limits).await
    }

    async fn start_with_limits(config: Config, table: &Arc<MemoryTable>, limits: Limits) -> Self {
        Self::start_with_replica_order(config, table, limits, ManualClock::new(START), None).await
    }

    /// Starts a node, which is a replica if `replica_order` is set.
    pub(crate) async fn start_with_replica_order(
        config: Config,
        table: &Arc<MemoryTable>,
        limits: Limits,
        clock: ManualClock,
        replica_order: Option<Arc<dyn ReplicaOrder>>,
    ) -> Self {
        let shared_table = table.clone();
        let ingester = Ingester::start(
            config,
            QueryMemory::default(),
            Arc::new(clock.clone()),
            Arc::new(Arc::new(limits)),
            &prometheus::Registry::new(),
            |instance| Arc::new(TableHandle { table: shared_table, writer: instance.id.clone() }),
            |_| replica_order,
        )
        .await
        .unwrap();
        Self { ingester, table: table.clone(), clock }
    }

    async fn push_batch(&self, id: &TenantId, batch: Batch) -> Result<()> {
        use skald_runtime::Clock as _;
        let stamp = PushStamp::unnumbered(self.clock.now().div_euclid(SECOND));
        let push = IngesterPush {
            tenant: id.clone(),
            stamp,
            batch: Arc::new(batch).into(),
            write_through: false,
            write_quorum: WriteQuorum::ONE,
            assumed_zone: String::new(),
        };
        self.ingester.push(push).await?.into_result()
    }

    pub(crate) async fn push(&self, tenant_id: &str, streams: &[(&str, &[TestEntry<'_>])]) -> Result<()> {
        let id = tenant(tenant_id);
        self.push_batch(&id, batch(&id, streams)).await
    }

    /// Returns the sorted entries that a query sees in memory and in the latest table version.
    async fn visible(&self, tenant_id: &str) -> Vec<Entry> {
        let id = tenant(tenant_id);
        loop {
            let version = self.table.version(&id);
            if let Some(unflushed) = self.unflushed(tenant_id, version).await {
                let mut all = self.table.entries_at(&id, version);
                all.extend(unflushed);
                all.sort();
                return all;
            }
        }
    }

    /// Returns the in-memory entries that table `version` does not contain, or `None` if it is too old.
    pub(crate) async fn unflushed(&self, tenant_id: &str, version: i64) -> Option<Vec<Entry>> {
        match self.ingester.core.visible_at(&tenant(tenant_id), version).await {
            Ok(memtables) => Some(memtables.iter().flat_map(|s| memtable_entries(s)).collect()),
            Err(e) if e.kind == Kind::SnapshotTooOld => None,
            Err(e) => panic!("{e}"),
        }
    }

    /// Stops the node without flushing, to simulate a crash after all pushes were acknowledged.
    pub(crate) async fn crash(self) {
        self.ingester.stop().await;
    }
}

/// Returns an empty WAL directory and table.
fn storage() -> (tempfile::TempDir, Arc<MemoryTable>) {
    (tempfile::tempdir().unwrap(), Arc::default())
}

fn entry(app: &str, time: i64, line: &str) -> Entry {
    (app.to_owned(), time, line.to_owned(), String::new())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_stays_history_after_a_crash() {
    let (dir, table) = storage();
    let node = Node::start(config(dir.path()), &table).await;
    let push = IngesterPush {
        tenant: tenant("t"),
        stamp: PushStamp { is_history: true, ..PushStamp::unnumbered(START / SECOND) },
        batch: Arc::new(batch(&tenant("t"), &[("a", &[(START, "old", "")])])).into(),
        write_through: false,
        write_quorum: WriteQuorum::ONE,
        assumed_zone: String::new(),
    };
    node.ingester.push(push).await.unwrap().into_result().unwrap();
    node.crash().await;

    let node = Node::start(config(dir.path()), &table).await;
    let arrivals = node.ingester.arrivals(Duration::from_hours(1)).await.unwrap().tenants.remove(0);
    assert_eq!((arrivals.ranges.len(), arrivals.history_ranges.len()), (0, 1));
    assert!(arrivals.streams[0].is_history);
}

/// Replay must not resurrect entries that an expired delete request may have deleted.
#[tokio::test(flavor = "multi_thread")]
async fn quarantines_records_older_than_expired_deletes() {
    let (dir, table) = storage();
    let node = Node::start(config(dir.path()), &table).await;
    node.push("t", &[("a", &[(START, "old", "")])]).await.unwrap();
    node.clock.set(START + SECOND);
    node.push("t", &[("a", &[(START + 1, "new", "")])]).await.unwrap();
    node.crash().await;
    *table.delete_horizon.lock() = START / SECOND;
    let node = Node::start(config(dir.path()), &table).await;
    assert_eq!(node.visible("t").await, [entry("a", START + 1, "new")]);
    let quarantine_dir = dir.path().join("quarantine/t");
    let files: Vec<_> = std::fs::read_dir(&quarantine_dir).unwrap().map(|f| f.unwrap().path()).collect();
    assert_eq!(files.len(), 1);
    assert!(std::fs::read_to_string(&files[0]).unwrap().contains(r#""line":"old""#));
    node.ingester.flush(None).await.unwrap();
    assert_eq!(node.visible("t").await, [entry("a", START + 1, "new")]);
}

/// The checksum may or may not reveal the damage, which can predate it.
#[tokio::test(flavor = "multi_thread")]
async fn damaged_compressed_record_loses_only_its_own_entries() {
    for has_valid_checksum in [false, true] {
        let (dir, table) = storage();
        let node = Node::start(config(dir.path()), &table).await;
        for (timestamp, line) in (START..).zip(["one", "two", "three"]) {
            node.push("t", &[("a", &[(timestamp, line, "")])]).await.unwrap();
        }
        node.crash().await;

        let path = dir.path().join(format!("{:020}.wal", 1));
        let mut bytes = std::fs::read(&path).unwrap();
        let find = |magic: &[u8]| -> Vec<usize> {
            (0..bytes.len()).filter(|at| bytes[*at..].starts_with(magic)).collect()
        };
        let records = find(b"\xd7Sk\x1e");
        let frames = find(b"\x28\xb5\x2f\xfd");
        bytes[frames[1] + 5] ^= 0x55;
        if has_valid_checksum {
            let (header, payload) = bytes[records[1]..records[2]].split_at_mut(32);
            header[24..28].copy_from_slice(&crc32fast::hash(payload).to_le_bytes());
            let checksum = crc32fast::hash(&header[..28]);
            header[28..].copy_from_slice(&checksum.to_le_bytes());
        }
        std::fs::write(&path, bytes).unwrap();

        let mut config = config(dir.path());
        config.wal.corrupt_action = crate::wal::CorruptAction::Skip;
        let node = Node::start(config, &table).await;
        assert_eq!(node.visible("t").await, [entry("a", START, "one"), entry("a", START + 2, "three")]);
        assert_eq!(dir.path().join("quarantine/t").exists(), has_valid_checksum);
        assert_eq!(node.ingester.has_lost_records(), !has_valid_checksum);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_replay_decides_whether_records_are_lost() {
    let (dir, table) = storage();
    let node = Node::start(config(dir.path()), &table).await;
    node.push("t", &[("a", &[(START, "one", "")])]).await.unwrap();
    node.ingester.core.metrics.wal.corruptions.inc();
    assert!(!node.ingester.has_lost_records());

    node.crash().await;
    let node = Node::start(config(dir.path()), &table).await;
    assert!(!node.ingester.has_lost_records());
    node.push("t", &[("a", &[(START, "two", "")])]).await.unwrap();
    node.crash().await;

    std::fs::remove_file(dir.path().join(format!("{:020}.wal", 2))).unwrap();
    assert!(Node::start(config(dir.path()), &table).await.ingester.has_lost_records());
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_visible_exactly_once_across_flush_and_restart() {
    let (dir, table) = storage();
    let node = Node::start(config(dir.path()), &table).await;
    node.push("t", &[("a", &[(START, "one", ""), (START + 1, "two", "")])]).await.unwrap();
    node.push("t", &[("a", &[(START, "one", "")]), ("b", &[(START, "three", "")])]).await.unwrap();
    let all = [entry("a", START, "one"), entry("a", START + 1, "two"), entry("b", START, "three")];
    assert_eq!(node.visible("t").await, all);
    node.crash().await;

    let node = Node::start(config(dir.path()), &table).await;
    assert_eq!(node.visible("t").await, all, "replayed");
    node.ingester.flush(None).await.unwrap();
    assert_eq!((node.visible("t").await, table.version(&tenant("t"))), (all.to_vec(), 0));
    let metrics = &node.ingester.core.metrics;
    assert_eq!(metrics.memory_chunks.get(), 0, "flush should empty memory");
    assert_eq!(node.ingester.core.memory.used(), 0);
    node.push("t", &[("b", &[(START + 2, "four", "")])]).await.unwrap();
    node.crash().await;

    let node = Node::start(config(dir.path()), &table).await;
    let mut all = all.to_vec();
    all.push(entry("b", START + 2, "four"));
    assert_eq!(node.visible("t").await, all);
    node.ingester.flush(Some(tenant("t"))).await.unwrap();
    assert_eq!((node.visible("t").await, table.version(&tenant("t"))), (all, 1));
    node.crash().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_commit_response_causes_no_duplicates() {
    let (dir, table) = storage();
    let node = Node::start(config(dir.path()), &table).await;
    node.push("t", &[("a", &[(START, "one", "")])]).await.unwrap();
    table.inject_faults([Fault::LostResponse]);
    // Fails, unless a retry has already discovered the commit.
    drop(node.ingester.flush(None).await);
    assert!(table.faults.lock().is_empty());
    // The commit succeeded, but the ingester may not know yet. The query resolves this from the table.
    assert_eq!(node.visible("t").await, [entry("a", START, "one")]);
    node.ingester.flush(None).await.unwrap();
    assert_eq!(table.version(&tenant("t")), 0);
    assert_eq!(node.ingester.core.memory.used(), 0);

    node.push("t", &[("a", &[(START, "two", "")])]).await.unwrap();
    table.inject_faults([Fault::LostResponse]);
    drop(node.ingester.flush(None).await);
    node.crash().await;
    let node = Node::start(config(dir.path()), &table).await;
    assert_eq!(node.visible("t").await, [entry("a", START, "one"), entry("a", START, "two")]);
    assert_eq!(node.ingester.core.memory.used(), 0, "replay should skip committed records");
    node.crash().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_failed_flush_without_data_loss() {
    let (dir, table) = storage();
    let node = Node::start(config(dir.path()), &table).await;
    node.push("t", &[("a", &[(START, "one", "")])]).await.unwrap();
    // Inject enough faults that no retry succeeds before the assertions.
    table.inject_faults([Fault::Rejected; 500]);
    let error = node.ingester.flush(None).await.unwrap_err();
    assert!(error.message.contains("failed to flush tenant t: injected store failure"), "{error}");
    assert_eq!(node.visible("t").await, [entry("a", START, "one")]);
    let mut progress = node.ingester.core.get_or_create_tenant(&tenant("t")).progress();
    assert!(progress.borrow().error.is_some());
    *table.faults.lock() = [Fault::Rejected, Fault::Rejected].into();
    // Housekeeping retries without another flush request.
    progress.wait_for(|p| p.flushed_lsn > 0).await.unwrap();
    assert_eq!(node.visible("t").await, [entry("a", START, "one")]);
    assert_eq!(table.version(&tenant("t")), 0);
    assert!(progress.borrow().error.is_none());
    node.crash().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joining_ingester_serves_queries_and_rejects_pushes() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(config(dir.path()), &Arc::default()).await;
    node.ingester.begin_joining();
    let error = node.push("t", &[("a", &[(START, "one", "")])]).await.unwrap_err();
    assert_eq!(error.kind, Kind::Unavailable);
    assert_eq!(node.visible("t").await, []);
    node.ingester.finish_joining();
    node.push("t", &[("a", &[(START, "one", "")])]).await.unwrap();
    assert_eq!(node.visible("t").await, [entry("a", START, "one")]);
    node.crash().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_snapshot_older_than_last_release() {
    let (dir, table) = storage();
    let node = Node::start(config(dir.path()), &table).await;
    let id = tenant("t");
    node.push("t", &[("a", &[(START, "one", "")])]).await.unwrap();
    assert_eq!(node.ingester.core.visible_at(&id, -1).await.unwrap().len(), 1);
    node.ingester.flush(None).await.unwrap();
    let error = node.ingester.core.visible_at(&id, -1).await.unwrap_err();
    assert_eq!(error.kind, Kind::SnapshotTooOld);
    node.crash().await;

    let node = Node::start(config(dir.path()), &table).await;
    let error = node.ingester.core.visible_at(&id, -1).await.unwrap_err();
    assert_eq!(error.kind, Kind::SnapshotTooOld, "also after a restart with nothing to replay");
    assert!(node.ingester.core.visible_at(&id, 0).await.unwrap().is_empty());
    assert!(node.ingester.core.visible_at(&tenant("nobody"), -1).await.unwrap().is_empty());
    node.crash().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn seals_at_epoch_end_and_rejects_skewed_stamp() {
    let (dir, table) = storage();
    let node = Node::start(Config { min_flush_bytes: 0, ..config(dir.path()) }, &table).await;
    node.push("t", &[("a", &[(START, "one", "")])]).await.unwrap();
    let mut progress = node.ingester.core.get_or_create_tenant(&tenant("t")).progress();
    // Past the flush interval (300 s), the grace period (10 s) and the tenant's jitter (below 300 s).
    node.clock.set(START + 700 * SECOND);
    progress.wait_for(|p| p.flushed_lsn > 0).await.unwrap();
    assert_eq!(table.version(&tenant("t")), 0);
    let push = IngesterPush {
        tenant: tenant("t"),
        // This receive time is now 700 s behind the ingester's clock, which is more than it tolerates.
        stamp: PushStamp::unnumbered(START / SECOND),
        batch: Arc::new(batch(&tenant("t"), &[("a", &[(START, "late", "")])])).into(),
        write_through: false,
        write_quorum: WriteQuorum::ONE,
        assumed_zone: String::new(),
    };
    let error = node.ingester.push(push).await.unwrap_err();
    assert_eq!(error.kind, Kind::Unavailable);
    node.crash().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn applies_backpressure_when_memory_is_full_and_recovers() {
    let (dir, table) = storage();
    let config =
        Config { memory_budget: 32 << 10, memory_wait: Duration::from_millis(20), ..config(dir.path()) };
    let node = Node::start(config, &table).await;
    let gate = Arc::new(Notify::new());
    *table.commit_gate.lock() = Some(gate.clone());
    let line = "x".repeat(4 << 10);
    let mut sent = 0;
    let error = loop {
        match node.push("t", &[("a", &[(START + sent, &line, "")])]).await {
            Ok(()) => sent += 1,
            Err(e) => break e,
        }
        assert!(sent < 100, "memory budget was not enforced");
    };
    assert_eq!(error.kind, Kind::LimitExceeded);
    assert!(error.retry_after.is_some());
    assert!(error.message.contains("ingester.memory_budget"), "{error}");
    *table.commit_gate.lock() = None;
    gate.notify_one();
    node.ingester.flush(None).await.unwrap();
    node.push("t", &[("a", &[(START + sent, &line, "")])]).await.unwrap();
    assert_eq!(node.visible("t").await.len() as i64, sent + 1);
    // This push alone exceeds the whole budget.
    let error = node.push("t", &[("a", &[(0, &"y".repeat(64 << 10), "")])]).await.unwrap_err();
    assert_eq!((error.kind, error.retry_after), (Kind::TooLarge, None));
    node.crash().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flushes_make_room_for_any_number_of_streams() {
    let (dir, table) = storage();
    let config =
        Config { memory_budget: 256 << 10, memory_wait: Duration::from_secs(600), ..config(dir.path()) };
    let node = Node::start(config, &table).await;
    let names: Vec<String> = (0..5200).map(|i| i.to_string()).collect();
    let entries: &[TestEntry<'_>] = &[(START, "done", "")];
    for names in names.chunks(200) {
        let streams: Vec<_> = names.iter().map(|name| (name.as_str(), entries)).collect();
        node.push("t", &streams).await.unwrap();
    }
    assert!(table.version(&tenant("t")) >= 0, "streams should be charged to the memory budget");
    node.ingester.flush(None).await.unwrap();
    assert_eq!(node.visible("t").await.len(), names.len());
    node.crash().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_flushes_when_wal_exceeds_memory_budget() {
    let (dir, table) = storage();
    let node = Node::start(config(dir.path()), &table).await;
    let line = "x".repeat(1 << 10);
    for i in 0..100 {
        node.push(["t", "u"][i % 2], &[("a", &[(START + i as i64, &line, "")])]).await.unwrap();
    }
    node.crash().await;
    let small = Config { memory_budget: 32 << 10, ..config(dir.path()) };
    let node = Node::start(small, &table).await;
    assert_eq!((node.visible("t").await.len(), node.visible("u").await.len()), (50, 50));
    assert!(table.version(&tenant("t")) >= 0, "replay should have flushed");
    node.ingester.flush(None).await.unwrap();
    assert_eq!((node.visible("t").await.len(), node.visible("u").await.len()), (50, 50));
    let wal = node.ingester.core.wal.get().unwrap();
    assert!(wal.bytes() < 1000, "WAL was not truncated: {} bytes", wal.bytes());
    node.crash().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_rejection_persists_only_accepted_entries() {
    let (dir, table) = storage();
    let limits = Limits { max_global_streams_per_user: 2, ..Limits::loki() };
    let node = Node::start_with_limits(config(dir.path()), &table, limits.clone()).await;
    // Just outside the out-of-order window of one hour.
    let old = START - 3601 * SECOND;
    let error = node.push("t", &[("a", &[(START, "new", ""), (old, "old", "")])]).await.unwrap_err();
    assert!(error.message.contains("too far behind"), "{error}");
    let error = node.push("t", &[("a", &[(old, "old", "")])]).await.unwrap_err();
    assert_eq!(error.kind, Kind::InvalidArgument);
    let streams: &[(&str, &[TestEntry<'_>])] = &[("b", &[(START, "b", "")]), ("c", &[(START, "c", "")])];
    let error = node.push("t", streams).await.unwrap_err();
    assert_eq!(error.kind, Kind::LimitExceeded);
    let accepted = [entry("a", START, "new"), entry("b", START, "b")];
    assert_eq!(node.visible("t").await, accepted);
    node.crash().await;
    let node = Node::start_with_limits(config(dir.path()), &table, limits).await;
    assert_eq!(node.visible("t").await, accepted);
    let error = node.push("t", &[("a", &[(old, "old", "")])]).await.unwrap_err();
    assert_eq!(error.kind, Kind::InvalidArgument, "replay should restore the out-of-order window");
    node.crash().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_flushes_if_configured_and_rejects_pushes() {
    let (dir, table) = storage();
    let mut config = config(dir.path());
    config.wal.flush_on_shutdown = true;
    let node = Node::start(config, &table).await;
    node.push("t", &[("a", &[(START, "one", "")])]).await.unwrap();
    node.ingester.shutdown().await;
    assert_eq!(table.entries_at(&tenant("t"), 0), [entry("a", START, "one")]);
    let error = node.push("t", &[("a", &[(START, "two", "")])]).await.unwrap_err();
    assert_eq!(error.kind, Kind::Unavailable);
    assert!(node.ingester.rejection_reason().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn flushes_on_shutdown_when_wal_is_disabled() {
    let (dir, table) = storage();
    let mut config = config(dir.path());
    config.wal.enabled = false;
    let node = Node::start(config, &table).await;
    node.push("t", &[("a", &[(START, "one", "")])]).await.unwrap();
    assert_eq!(node.visible("t").await.len(), 1);
    node.ingester.shutdown().await;
    assert_eq!(table.entries_at(&tenant("t"), 0).len(), 1, "shutdown should flush when the WAL is disabled");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_reads_see_acknowledged_entries_exactly_once() {
    let (dir, table) = storage();
    let mut config = config(dir.path());
    config.wal.segment_bytes = 4 << 10;
    config.segment_target_bytes = 8 << 10;
    let node = Arc::new(Node::start(config, &table).await);
    let acknowledged = Arc::new(std::sync::atomic::AtomicI64::new(0));
    const PUSHES: i64 = 400;
    let pusher = {
        let node = node.clone();
        let acknowledged = acknowledged.clone();
        tokio::spawn(async move {
            for i in 0..PUSHES {
                let line = format!("{i:05}");
                let entries = [(START + i, line.as_str(), ""), (START - i, line.as_str(), "m")];
                node.push("t", &[("a", &entries)]).await.unwrap();
                acknowledged.store(i + 1, std::sync::atomic::Ordering::SeqCst);
            }
        })
    };
    let flusher = {
        let node = node.clone();
        tokio::spawn(async move {
            for i in 0..40 {
                if i % 3 == 0 {
                    node.table.inject_faults([[Fault::LostResponse, Fault::Rejected][i % 2]]);
                }
                // Injected faults surface as errors here; the flush is retried in the background.
                let _ = node.ingester.flush(None).await;
            }
        })
    };
    let mut reads = 0;
    while !pusher.is_finished() || !flusher.is_finished() || reads == 0 {
        let before = acknowledged.load(std::sync::atomic::Ordering::SeqCst);
        let seen = node.visible("t").await;
        let distinct: std::collections::BTreeSet<_> = seen.iter().collect();
        assert_eq!(distinct.len(), seen.len(), "duplicate entries");
        let len = seen.len() as i64;
        assert!(len >= 2 * before, "saw {len} entries after {before} acknowledged pushes");
        reads += 1;
    }
    pusher.await.unwrap();
    flusher.await.unwrap();
    assert_eq!(node.visible("t").await.len() as i64, 2 * PUSHES);
    node.ingester.stop().await;
}

/// One step of a randomized test history.
#[derive(Clone, Debug)]
enum Step {
    /// Pushes one entry to the stream with this number, at this offset from `START`.
    Push(u8, i64),
    Flush,
    /// Fails the next commit: after it takes effect if `true`, and before otherwise.
    Fault(bool),
    Crash,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        5 => (0u8..3, 0i64..30).prop_map(|(s, t)| Step::Push(s, t)),
        2 => Just(Step::Flush),
        1 => any::<bool>().prop_map(Step::Fault),
        2 => Just(Step::Crash),
    ];
    proptest::collection::vec(step, 1..25)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn exactly_once_under_random_faults_and_crashes(steps in steps()) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(async {
            let (dir, table) = storage();
            let mut node = Node::start(config(dir.path()), &table).await;
            let mut expected = std::collections::BTreeSet::new();
            for (n, step) in steps.iter().enumerate() {
                match step {
                    Step::Push(stream, time) => {
                        let (app, line) = (format!("s{stream}"), format!("l{n}"));
                        node.push("t", &[(&app, &[(START + time, &line, "")])]).await.unwrap();
                        expected.insert(entry(&app, START + time, &line));
                    }
                    Step::Flush => drop(node.ingester.flush(None).await),
                    Step::Fault(lost) => table.inject_faults([if *lost { Fault::LostResponse } else { Fault::Rejected }]),
                    Step::Crash => {
                        node.crash().await;
                        node = Node::start(config(dir.path()), &table).await;
                    }
                }
                let seen = node.visible("t").await;
                assert_eq!(seen, expected.iter().cloned().collect::<Vec<_>>(), "after step {n}");
            }
            node.crash().await;
        });
    }
}
