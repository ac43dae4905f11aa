//! In-memory test cluster: fake ingesters, fake queriers and one table.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use async_trait::async_trait;
use object_store::memory::InMemory;
use parking_lot::Mutex;
use skald_cluster::ring::RingMember;
use skald_cluster::topology::{AbsentIngester, Member};
use skald_cluster::{Topology, View};
use skald_logql::ast::{Expr, LogExpr};
use skald_logql::metric::{MetricQuery, Steps};
use skald_model::{
    Chunk, Digest, Direction, EntryHash, EntryLabels, Error, GroupVolume, Labels, LabelsRef, Limits,
    LogEntry, LogMerger, RemovalSpec, Result, StreamId, TenantId, VolumeCollector,
};
use skald_rpc::ingester::{FlushProgress, IngesterPush, IngesterStreams, MemorySource, ReceiveTimes};
use skald_rpc::memory::QueryMemory;
use skald_rpc::querier::BlockRef;
use skald_rpc::tail::{TailStream, TailTask};
use skald_rpc::tasks::{
    EntryKey, EntryKeysTask, FieldColumnStats, FindEntriesTask, LogResult, LogTask, MetricResult, MetricTask,
    StreamStats, StreamsTask, VolumesTask,
};
use skald_rpc::{Ingester, Querier, Rejections};
use skald_runtime::SystemClock;
use skald_storage::table::{
    BlockOrigin, BlockSummary, Catalog, CatalogConfig, FlushCommit, IngestCommit, NewBlock, block_path,
};

use crate::{Config, Frontend};

/// A test entry. `number` distinguishes entries with the same stream and timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct FakeEntry {
    pub(crate) stream: u8,
    pub(crate) timestamp: i64,
    pub(crate) number: u8,
}

impl FakeEntry {
    pub(crate) fn line(&self) -> String {
        format!("{}-{}-{}", self.stream, self.timestamp, self.number)
    }

    fn labels(&self) -> Labels {
        Labels::from_pairs([("app", self.stream.to_string().as_str())])
    }

    pub(crate) fn stream_id(&self) -> StreamId {
        StreamId(u64::from(self.stream) + 1)
    }

    fn hash(&self) -> EntryHash {
        EntryHash::new(self.timestamp, self.line().as_bytes(), LabelsRef::EMPTY)
    }

    pub(crate) fn key(&self) -> EntryKey {
        EntryKey { stream: self.stream_id(), timestamp: self.timestamp, hash: self.hash() }
    }

    fn to_log_entry(self, sequence: u32) -> LogEntry {
        let stream = self.labels();
        let labels = EntryLabels { stream, structured_metadata: Labels::empty(), parsed: Labels::empty() };
        LogEntry {
            timestamp: self.timestamp,
            line: self.line().into(),
            labels: Arc::new(labels),
            stream: self.stream_id(),
            identity: self.hash(),
            sequence,
        }
    }
}

pub(crate) fn tenant() -> TenantId {
    TenantId::new("t").unwrap()
}

/// Returns the statistics of the streams that `task` selects, sorted by labels.
fn stream_stats(entries: &BTreeSet<FakeEntry>, task: &StreamsTask, with_digests: bool) -> Vec<StreamStats> {
    let mut by_stream: BTreeMap<Labels, (StreamStats, Digest)> = BTreeMap::new();
    for entry in entries {
        let labels = entry.labels();
        if !task.matches(labels.as_ref()) {
            continue;
        }
        let entry_stats = StreamStats {
            id: entry.stream_id(),
            labels: labels.clone(),
            min_ts: entry.timestamp,
            max_ts: entry.timestamp,
            entries: 1,
            bytes: entry.line().len() as u64,
            digest: Digest::default(),
        };
        let empty =
            StreamStats { entries: 0, bytes: 0, min_ts: i64::MAX, max_ts: i64::MIN, ..entry_stats.clone() };
        let (stats, digest) = by_stream.entry(labels).or_insert((empty, Digest::default()));
        digest.add(entry.hash());
        if task.range.contains(entry.timestamp) {
            stats.merge(&entry_stats);
        }
    }
    let attach_digest = |(stats, digest): (StreamStats, Digest)| StreamStats {
        digest: if with_digests { digest } else { Digest::default() },
        ..stats
    };
    by_stream.into_values().filter(|(stats, _)| stats.entries > 0).map(attach_digest).collect()
}

fn evaluate_metric(entries: impl Fn() -> Vec<FakeEntry>, task: &MetricTask) -> MetricResult {
    let Expr::Metric(expr) = skald_logql::parse(&task.query).unwrap() else { panic!("{}", task.query) };
    let query = MetricQuery::compile(&expr);
    let steps = Steps::range(task.start, task.end, task.step);
    let partials = query.leaves().iter().map(|leaf| {
        let mut observer = leaf.observer(steps).unwrap();
        for entry in entries() {
            let labels = entry.labels();
            let range = leaf.time_range(steps);
            if leaf.selector.matches(labels.as_ref()) && range.contains(entry.timestamp) {
                let line = entry.line();
                observer.observe(entry.timestamp, line.as_bytes(), &labels, LabelsRef::EMPTY).unwrap();
            }
        }
        observer.finish().encode()
    });
    MetricResult { partials: MetricResult::pack(&partials.collect::<Vec<_>>()), ..MetricResult::default() }
}

/// Evaluates a log task over entries in arrival order. Each entry comes with the position of its block in
/// that order, or with `u32::MAX` if it is unflushed. The position orders entries with equal timestamps.
fn evaluate_logs(entries: impl Iterator<Item = (FakeEntry, u32)>, task: &LogTask) -> LogResult {
    let Expr::Log(LogExpr { selector, .. }) = skald_logql::parse(&task.query).unwrap() else {
        panic!("{}", task.query)
    };
    let is_selected =
        |e: &FakeEntry| task.range.contains(e.timestamp) && selector.matches(e.labels().as_ref());
    let mut entries: Vec<_> =
        entries.filter(|(e, _)| is_selected(e)).map(|(e, sequence)| e.to_log_entry(sequence)).collect();
    if task.direction == Direction::Backward {
        entries.reverse();
    }
    let mut merger = LogMerger::new(task.direction, task.limit);
    merger.add(entries);
    LogResult { entries: merger.finish().entries, ..LogResult::default() }
}

/// The block count and the removal rules (delete requests and retention) of a received task.
#[derive(Clone, Debug)]
pub(crate) struct TaskRecord {
    pub(crate) blocks: usize,
    pub(crate) removals: Option<Arc<RemovalSpec>>,
}

impl TaskRecord {
    /// Returns the number of blocks in the task, and the generation of each of its delete requests.
    pub(crate) fn summary(&self) -> (usize, Vec<u64>) {
        let deletes = self.removals.iter().flat_map(|r| &r.deletes);
        (self.blocks, deletes.map(|d| d.generation).collect())
    }
}

/// An ingester backed by a list of entries.
#[derive(Default)]
pub(crate) struct FakeIngester {
    /// Appended entries in order, including duplicates from retried pushes.
    pub(crate) wal: Mutex<Vec<FakeEntry>>,
    /// Entries that the ingester considers committed to the table.
    pub(crate) flushed: Mutex<BTreeSet<FakeEntry>>,
    /// Entries that are appended right after the next response.
    pub(crate) pending_appends: Mutex<Vec<FakeEntry>>,
    /// Entries that become flushed right after the next response.
    pub(crate) pending_flushes: Mutex<BTreeSet<FakeEntry>>,
    /// Number of calls that succeed before the ingester becomes unavailable. `None` means unlimited.
    pub(crate) remaining_responses: Mutex<Option<usize>>,
    /// If `true`, calls never complete.
    pub(crate) hangs: Mutex<bool>,
    /// If `true`, log tasks never complete.
    pub(crate) hangs_in_logs: Mutex<bool>,
    /// The names of the methods called so far.
    pub(crate) calls: Mutex<Vec<&'static str>>,
    /// If `true`, stream statistics have no [`Digest`] (a checksum of the stream's entries). The frontend
    /// then cannot tell from the statistics whether two replicas of a stream are equal.
    pub(crate) omits_digests: bool,
    /// The tasks received so far.
    pub(crate) tasks: Mutex<Vec<TaskRecord>>,
}

impl FakeIngester {
    pub(crate) fn new(entries: impl IntoIterator<Item = FakeEntry>) -> Arc<Self> {
        Arc::new(Self { wal: Mutex::new(entries.into_iter().collect()), ..Self::default() })
    }

    async fn handle_call(&self, method: &'static str) -> Result<()> {
        let hangs = *self.hangs.lock();
        if hangs {
            std::future::pending::<()>().await;
        }
        self.calls.lock().push(method);
        if let Some(remaining) = &mut *self.remaining_responses.lock() {
            if *remaining == 0 {
                return Err(Error::unavailable("connection refused"));
            }
            *remaining -= 1;
        }
        Ok(())
    }

    /// Returns the unflushed entries among the first `read_lsn` entries of the WAL. Here, a WAL position
    /// (LSN) is a count of entries.
    fn unflushed(&self, read_lsn: u64) -> BTreeSet<FakeEntry> {
        let flushed = self.flushed.lock();
        let wal = self.wal.lock();
        wal.iter().take(read_lsn as usize).filter(|e| !flushed.contains(e)).copied().collect()
    }

    fn record_task(&self, removals: &Option<Arc<RemovalSpec>>) {
        self.tasks.lock().push(TaskRecord { blocks: 0, removals: removals.clone() });
    }

    fn apply_pending(&self) {
        self.wal.lock().append(&mut self.pending_appends.lock());
        self.flushed.lock().append(&mut self.pending_flushes.lock());
    }
}

#[async_trait]
impl Ingester for FakeIngester {
    async fn push(&self, _: IngesterPush) -> Result<Rejections> {
        Err(Error::internal("unexpected call"))
    }
    async fn query_logs(&self, task: LogTask, _: i64, skip: Arc<HashSet<StreamId>>) -> Result<LogResult> {
        self.handle_call("logs").await?;
        let hangs = *self.hangs_in_logs.lock();
        if hangs {
            std::future::pending::<()>().await;
        }
        self.record_task(&task.removals);
        let entries = self.unflushed(u64::MAX).into_iter().filter(|e| !skip.contains(&e.stream_id()));
        let result = evaluate_logs(entries.map(|e| (e, u32::MAX)), &task);
        self.apply_pending();
        Ok(result)
    }
    async fn query_metric(&self, task: MetricTask, source: MemorySource) -> Result<MetricResult> {
        self.handle_call("metric").await?;
        self.record_task(&task.removals);
        let is_included = |e: &FakeEntry| {
            source.range.contains(e.timestamp)
                && !source.skip.contains(&e.stream_id())
                && !source.exclude.contains(&e.key())
        };
        let read_lsn = source.read_lsn.unwrap_or(u64::MAX);
        let entries: Vec<_> = self.unflushed(read_lsn).into_iter().filter(is_included).collect();
        let mut result = evaluate_metric(|| entries.clone(), &task);
        result.stats.ingesters = 1;
        result.stats.streams = entries.chunk_by(|a, b| a.stream == b.stream).count() as u64;
        self.apply_pending();
        Ok(result)
    }
    async fn streams(&self, task: StreamsTask, _: i64) -> Result<IngesterStreams> {
        self.handle_call("streams").await?;
        self.record_task(&task.removals);
        let unflushed = self.unflushed(u64::MAX);
        let read_lsn = self.wal.lock().len() as u64;
        let streams = stream_stats(&unflushed, &task, !self.omits_digests);
        self.apply_pending();
        Ok(IngesterStreams { read_lsn, streams })
    }
    async fn entry_keys(&self, task: EntryKeysTask, _: i64, read_lsn: u64) -> Result<Vec<EntryKey>> {
        self.handle_call("entry_keys").await?;
        self.record_task(&task.removals);
        let is_selected =
            |e: &&FakeEntry| task.range.contains(e.timestamp) && task.streams.contains(&e.stream_id());
        let unflushed = self.unflushed(read_lsn);
        let found = unflushed.iter().filter(is_selected).take(task.limit).map(FakeEntry::key).collect();
        self.apply_pending();
        Ok(found)
    }
    async fn fence(&self, _: TenantId, _: Option<i64>) -> Result<ReceiveTimes> {
        Ok(ReceiveTimes::default())
    }

    async fn flush_progress(&self) -> Result<FlushProgress> {
        self.handle_call("flush_progress").await?;
        Ok(FlushProgress { name: String::new(), oldest_stamp: None })
    }
    async fn tail(&self, _: TailTask) -> Result<TailStream> {
        Err(Error::internal("unexpected call"))
    }
    async fn volumes(
        &self,
        task: VolumesTask,
        _: i64,
        skip: Arc<HashSet<StreamId>>,
    ) -> Result<Vec<GroupVolume>> {
        self.handle_call("volumes").await?;
        let mut collector = VolumeCollector::new(task.spec, task.streams.range);
        let unflushed = self.unflushed(u64::MAX);
        for s in stream_stats(&unflushed, &task.streams, false) {
            if !skip.contains(&s.id) {
                let min_ts = s.min_ts;
                let max_ts = s.max_ts;
                let entries = s.entries;
                let bytes = s.bytes;
                collector.add_chunk(&s.labels, &Chunk { min_ts, max_ts, entries, bytes, stored_bytes: 0 })?;
            }
        }
        Ok(collector.finish())
    }
    async fn flush(&self, _: Option<TenantId>) -> Result<()> {
        Err(Error::internal("unexpected call"))
    }
}

/// A querier backed by one list of entries per block.
#[derive(Default)]
pub(crate) struct FakeQuerier {
    pub(crate) blocks: Arc<Vec<(String, Vec<FakeEntry>)>>,
    /// If `true`, all calls fail as unavailable.
    pub(crate) is_down: Mutex<bool>,
    /// The names of the methods called so far.
    pub(crate) calls: Mutex<Vec<&'static str>>,
    /// If set, each call waits for a permit and consumes it.
    pub(crate) gate: Option<Arc<tokio::sync::Semaphore>>,
    /// The tasks received so far.
    pub(crate) tasks: Mutex<Vec<TaskRecord>>,
    /// How long each call takes.
    pub(crate) delay: std::time::Duration,
    /// For each metric task received so far, the blocks to aggregate and the other blocks that overlap them.
    pub(crate) metric_tasks: Mutex<Vec<(Vec<BlockRef>, Vec<BlockRef>)>>,
    /// The entries that `find_entries` was asked for so far.
    pub(crate) lookups: Mutex<Vec<EntryKey>>,
}

impl FakeQuerier {
    async fn handle_call(&self, method: &'static str) -> Result<()> {
        self.calls.lock().push(method);
        if let Some(gate) = &self.gate {
            gate.acquire().await.unwrap().forget();
        }
        if !self.delay.is_zero() {
            tokio::time::sleep(self.delay).await;
        }
        let is_down = *self.is_down.lock();
        if is_down { Err(Error::unavailable("connection refused")) } else { Ok(()) }
    }

    fn record_task(&self, blocks: &[BlockRef], removals: &Option<Arc<RemovalSpec>>) {
        self.tasks.lock().push(TaskRecord { blocks: blocks.len(), removals: removals.clone() });
    }

    fn entries_in<'a>(&self, blocks: impl IntoIterator<Item = &'a BlockRef>) -> BTreeSet<FakeEntry> {
        let entries =
            |block: &BlockRef| &self.blocks.iter().find(|(path, _)| **path == *block.path).unwrap().1;
        blocks.into_iter().flat_map(entries).copied().collect()
    }
}

#[async_trait]
impl Querier for FakeQuerier {
    async fn query_logs(&self, task: LogTask, blocks: Vec<BlockRef>) -> Result<LogResult> {
        self.handle_call("logs").await?;
        self.record_task(&blocks, &task.removals);
        let entries = blocks.iter().flat_map(|b| self.entries_in([b]).into_iter().map(|e| (e, b.sequence)));
        Ok(evaluate_logs(entries, &task))
    }
    async fn query_metric(
        &self,
        task: MetricTask,
        blocks: Vec<BlockRef>,
        others: Vec<BlockRef>,
    ) -> Result<MetricResult> {
        self.handle_call("metric").await?;
        self.record_task(&blocks, &task.removals);
        // Like a real querier, count an entry only in the earliest block that has it.
        let mut counted = BTreeSet::new();
        for block in &blocks {
            let earlier = blocks.iter().chain(&others).filter(|b| b.arrival() < block.arrival());
            counted.extend(&self.entries_in([block]) - &self.entries_in(earlier));
        }
        self.metric_tasks.lock().push((blocks, others));
        Ok(evaluate_metric(|| counted.iter().copied().collect(), &task))
    }
    async fn streams(&self, task: StreamsTask, blocks: Vec<BlockRef>) -> Result<Vec<StreamStats>> {
        self.handle_call("streams").await?;
        self.record_task(&blocks, &task.removals);
        Ok(stream_stats(&self.entries_in(&blocks), &task, false))
    }
    async fn find_entries(&self, task: FindEntriesTask, blocks: Vec<BlockRef>) -> Result<Vec<EntryKey>> {
        self.handle_call("find_entries").await?;
        self.record_task(&blocks, &task.removals);
        self.lookups.lock().extend(&task.entries);
        Ok(self
            .entries_in(&blocks)
            .iter()
            .map(FakeEntry::key)
            .filter(|key| task.entries.contains(key))
            .collect())
    }
    async fn volumes(&self, task: VolumesTask, blocks: Vec<BlockRef>) -> Result<Vec<GroupVolume>> {
        self.handle_call("volumes").await?;
        let mut collector = VolumeCollector::new(task.spec, task.streams.range);
        for stream in stream_stats(&self.entries_in(&blocks), &task.streams, false) {
            let StreamStats { labels, min_ts, max_ts, entries, bytes, .. } = stream;
            collector.add_chunk(
                &labels,
                &skald_model::Chunk { min_ts, max_ts, entries, bytes, stored_bytes: 0 },
            )?;
        }
        Ok(collector.finish())
    }
    async fn field_columns(&self, _: TenantId, blocks: Vec<BlockRef>) -> Result<FieldColumnStats> {
        self.handle_call("columns").await?;
        // Only the first block has a field column.
        let with_column = blocks.iter().filter(|block| *block.path == *self.blocks[0].0).count() as u64;
        Ok(FieldColumnStats {
            entries: blocks.len() as u64,
            fields: [("status".to_owned(), with_column)].into(),
        })
    }
}

pub(crate) fn empty_catalog() -> Catalog {
    let registry = prometheus::Registry::new();
    Catalog::new(&CatalogConfig::default(), Arc::new(InMemory::new()), "", &registry).unwrap()
}

/// Commits the `n`th block, a file of ten bytes received in second `n`, and returns its path.
pub(crate) async fn commit_block(catalog: &Catalog, n: usize, summary: BlockSummary) -> String {
    let path = block_path(skald_model::time::epoch_day(summary.min_ts), &format!("b{n}"));
    catalog.put_block(&tenant(), &path, bytes::Bytes::from_static(b"0123456789")).await.unwrap();
    let origin = BlockOrigin { min_received: n as i64, max_received: n as i64, ..BlockOrigin::default() };
    let block = NewBlock { path: path.clone(), date: 0, summary, origin, stream_ids: None };
    let commit = FlushCommit { blocks: vec![block], app_id: "i".into(), app_version: n as i64 };
    catalog.commit_after(&tenant(), &IngestCommit::Flush(commit), None).await.unwrap();
    path
}

/// Creates a table with one commit per non-empty block. Returns the catalog, and the entries by block path.
pub(crate) async fn create_table(blocks: &[Vec<FakeEntry>]) -> (Catalog, Arc<Vec<(String, Vec<FakeEntry>)>>) {
    let catalog = empty_catalog();
    let mut committed = Vec::new();
    for (n, entries) in blocks.iter().enumerate().filter(|(_, entries)| !entries.is_empty()) {
        let timestamps = entries.iter().map(|e| e.timestamp);
        let (min_ts, max_ts) = timestamps.clone().min().zip(timestamps.max()).unwrap();
        let apps = entries.iter().map(|e| e.stream.to_string());
        let summary = BlockSummary {
            rows: entries.len() as u64,
            streams: 1,
            min_ts,
            max_ts,
            file_size: 10,
            raw_bytes: entries.iter().map(|e| e.line().len() as u64).sum(),
            label_values: BTreeMap::from([("app".to_owned(), Some(apps.collect()))]).into(),
            ..BlockSummary::default()
        };
        committed.push((commit_block(&catalog, n, summary).await, entries.clone()));
    }
    (catalog, Arc::new(committed))
}

/// Builds a cluster view with ingesters `i0`, `i1`, … and queriers `q0`, `q1`, …. `absent` names further
/// ingesters that belong to the cluster but cannot be queried.
pub(crate) fn view(
    fakes: &[Arc<FakeIngester>],
    queriers: &[Arc<FakeQuerier>],
    replication_factor: usize,
    absent: &[&str],
) -> View {
    let ingesters = fakes.iter().enumerate().map(|(n, fake)| {
        let ring_member = RingMember { name: format!("i{n}"), zone: String::new(), tokens: vec![n as u32] };
        (ring_member, fake.clone() as Arc<dyn Ingester>)
    });
    let queriers = queriers
        .iter()
        .enumerate()
        .map(|(n, querier)| Member { name: format!("q{n}"), service: querier.clone() as Arc<dyn Querier> });
    let absent = absent.iter().map(|name| AbsentIngester { name: (*name).into(), zone: String::new() });
    View::new(ingesters.collect(), queriers.collect(), replication_factor).with_absent(absent.collect())
}

/// Builds a frontend with the given ingesters and one querier that serves `blocks`.
pub(crate) async fn cluster(
    fakes: &[Arc<FakeIngester>],
    blocks: &[Vec<FakeEntry>],
    replication_factor: usize,
) -> (Frontend, Arc<FakeQuerier>) {
    let (catalog, blocks) = create_table(blocks).await;
    let querier = Arc::new(FakeQuerier { blocks, ..FakeQuerier::default() });
    let view = view(fakes, std::slice::from_ref(&querier), replication_factor, &[]);
    (build_frontend(&Config::default(), catalog, Topology::new(view), Limits::default()), querier)
}

pub(crate) fn build_frontend(
    config: &Config,
    catalog: Catalog,
    topology: Arc<Topology>,
    limits: Limits,
) -> Frontend {
    let catalog = Arc::new(catalog);
    let limits = Arc::new(Arc::new(limits));
    let registry = prometheus::Registry::new();
    Frontend::new(config, QueryMemory::default(), Arc::new(SystemClock), limits, catalog, topology, &registry)
        .unwrap()
}
