//! The oracle of the differential tests in `skald-querier` and `skald-sim`.
//!
//! It writes entries to blocks, and evaluates queries on the same entries with a plain row-by-row scan.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

pub mod compare;
pub mod random;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use object_store::ObjectStoreExt as _;
use object_store::memory::InMemory;
use prometheus::Registry;
use skald_logql::{Expr, LogQuery, MetricQuery, PartialAggregate, PipelineTask, PlainLabels, Steps};
use skald_model::removal::RemovalSpec;
use skald_model::result::QueryData;
use skald_model::time::SECOND;
use skald_model::{Direction, EntryHash, Labels, LogEntry, Result, StreamId, TenantId, TimeRange, Timestamp};
use skald_querier::{Config, Querier};
use skald_rpc::memory::QueryMemory;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{EntryKey, LogTask, MetricResult, MetricTask};
use skald_storage::block::{BlockOptions, BlockWriter, FieldOptions};
use skald_storage::cache::CacheMetrics;
use skald_storage::reader::{BlockReader, BucketReadConfig};
use skald_storage::rewrite::{KeepAll, Removal, RewriteOptions, rewrite};
use skald_storage::table::{BlockEntry, BlockOrigin, Catalog, CatalogConfig, block_path};

/// A log entry, as it was pushed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// The labels of the entry's stream.
    pub stream: Labels,
    /// The timestamp, in nanoseconds.
    pub timestamp: Timestamp,
    /// The log line.
    pub line: Bytes,
    /// The structured metadata.
    pub metadata: Labels,
}

/// The output of one flush or compaction.
#[derive(Clone)]
pub struct SortedRun {
    /// Sorted by stream and timestamp, as in a block.
    pub entries: Vec<Entry>,
    /// The blocks that store the entries.
    pub blocks: Vec<Arc<BlockEntry>>,
}

/// A tenant's table.
pub struct Table {
    store: Arc<InMemory>,
    catalog: Arc<Catalog>,
    /// In arrival order.
    pub sorted_runs: Vec<SortedRun>,
    /// The number of flushes. It also serves as a clock: the block of the nth flush is received at second n.
    flushes: i64,
}

/// The values of a metric query, by series and timestamp.
pub type Samples = BTreeMap<(String, Timestamp), f64>;

/// Returns the tenant that owns all test data.
pub fn tenant() -> TenantId {
    TenantId::new("t").unwrap()
}

impl Entry {
    /// Returns an entry of the stream `{app="a"}`, without structured metadata.
    pub fn new(seconds: i64, line: &str) -> Self {
        Self {
            stream: Labels::from_pairs([("app", "a")]),
            timestamp: seconds * SECOND,
            line: line.to_owned().into(),
            metadata: Labels::empty(),
        }
    }

    /// Returns the key by which copies of the entry are deduplicated.
    pub fn key(&self) -> EntryKey {
        EntryKey {
            stream: StreamId::new(&tenant(), self.stream.as_ref()),
            timestamp: self.timestamp,
            hash: EntryHash::new(self.timestamp, &self.line, self.metadata.as_ref()),
        }
    }
}

impl Default for Table {
    fn default() -> Self {
        Self::new()
    }
}

impl Table {
    /// Creates an empty table in an in-memory store.
    pub fn new() -> Self {
        let store = Arc::new(InMemory::new());
        let catalog = Catalog::new(&CatalogConfig::default(), store.clone(), "", &Registry::new());
        Self { store, catalog: Arc::new(catalog.unwrap()), sorted_runs: Vec::new(), flushes: 0 }
    }

    /// Writes a block with the default options.
    pub async fn flush(&mut self, entries: impl IntoIterator<Item = Entry>) {
        self.flush_with(entries, &BlockOptions::default(), Some(field_options()), 0).await;
    }

    /// Writes a block. Entries of a stream with equal timestamps keep their order.
    ///
    /// `fields` selects the `json` and `logfmt` fields that are stored as columns. The delete requests up to
    /// `delete_generation` count as already applied to the block.
    pub async fn flush_with(
        &mut self,
        entries: impl IntoIterator<Item = Entry>,
        options: &BlockOptions,
        fields: Option<FieldOptions>,
        delete_generation: u64,
    ) {
        let entries = storage_order(entries);
        let mut writer = BlockWriter::new(options).unwrap();
        if let Some(fields) = fields {
            writer.enable_field_columns(fields);
        }
        for stream in entries.chunk_by(|a, b| a.stream == b.stream) {
            writer.begin_stream(&stream[0].stream, stream[0].key().stream).unwrap();
            for entry in stream {
                writer.add_row(entry.timestamp, &entry.line, entry.metadata.as_ref()).unwrap();
            }
        }

        self.flushes += 1;
        let block = writer.finish().unwrap();
        let path = block_path(0, &self.flushes.to_string());
        self.catalog.put_block(&tenant(), &path, block.output.into()).await.unwrap();

        let origin = BlockOrigin { min_received: self.flushes, delete_generation, ..BlockOrigin::default() };
        let block = BlockEntry { path, date: 0, summary: block.summary, origin };
        self.sorted_runs.push(SortedRun { entries, blocks: vec![Arc::new(block)] });
    }

    /// Merges the last `count` sorted runs into one.
    pub async fn compact(&mut self, count: usize, options: &RewriteOptions) {
        let sorted_runs = self.sorted_runs.split_off(self.sorted_runs.len() - count);
        let inputs: Vec<_> = sorted_runs.iter().map(|sorted_run| sorted_run.blocks.clone()).collect();
        let removal: Arc<dyn Removal> = Arc::new(KeepAll::default());
        let result = rewrite(&self.catalog, &tenant(), &inputs, &removal, options).await.unwrap();

        let blocks = result.blocks.into_iter().chain(result.unchanged).map(|block| {
            Arc::new(BlockEntry { path: block.path, date: 0, summary: block.summary, origin: block.origin })
        });
        let entries = storage_order(sorted_runs.into_iter().flat_map(|sorted_run| sorted_run.entries));
        self.sorted_runs.push(SortedRun { entries, blocks: blocks.collect() });
    }

    /// Inverts one byte of a block.
    pub async fn corrupt(&self, block: &BlockRef, offset: u64) {
        let mut file = self.catalog.read_range(&tenant(), &block.path, 0..block.size).await.unwrap().to_vec();
        file[offset as usize] ^= 0xff;
        self.store.put(&self.catalog.location(&tenant(), &block.path), file.into()).await.unwrap();
    }

    /// Returns the blocks in arrival order.
    pub fn blocks(&self) -> Vec<BlockRef> {
        let blocks = self.sorted_runs.iter().flat_map(|sorted_run| &sorted_run.blocks);
        blocks
            .zip(0..)
            .map(|(block, sequence)| BlockRef {
                path: block.path.as_str().into(),
                size: block.summary.file_size,
                tail_offset: block.summary.tail_offset,
                sections: block.summary.sections.clone().into(),
                sorted_run: block.origin.sorted_run,
                part: block.origin.part,
                sequence,
                min_received: block.origin.min_received,
                max_received: block.origin.max_received,
                delete_generation: block.origin.delete_generation,
                min_ts: block.summary.min_ts,
                max_ts: block.summary.max_ts,
            })
            .collect()
    }

    /// Returns a querier for the table, with empty caches.
    pub fn querier(&self, config: &Config) -> Querier {
        let registry = Registry::new();
        let caches = CacheMetrics::new(&registry).unwrap();
        Querier::new(config, QueryMemory::default(), self.catalog.clone(), &caches, &registry).unwrap()
    }

    /// Returns a querier that treats the store as remote, so that it coalesces requests, reads ahead and caches pages.
    pub async fn bucket_querier(&self, config: &Config) -> Querier {
        let registry = Registry::new();
        let caches = CacheMetrics::new(&registry).unwrap();
        let reads = BucketReadConfig {
            max_requests: 4,
            memory_bytes: 30_000,
            max_idle: Duration::from_secs(600),
            disk: None,
        };
        let reader = BlockReader::for_bucket(self.store.clone(), reads, &caches).await;

        let catalog = Catalog::new(&CatalogConfig::default(), self.store.clone(), "", &registry).unwrap();
        Querier::new(
            config,
            QueryMemory::default(),
            Arc::new(catalog.with_reader(reader)),
            &caches,
            &registry,
        )
        .unwrap()
    }

    /// Returns the entries that are neither deleted nor expired in arrival order, each only once.
    pub fn entries(&self, removals: Option<&RemovalSpec>) -> Vec<&Entry> {
        let mut seen = BTreeSet::new();
        let retained = self.sorted_runs.iter().flat_map(|sorted_run| sorted_run.retained(removals));
        retained.filter(|entry| seen.insert(*entry)).collect()
    }
}

impl SortedRun {
    /// Returns the entries that are neither deleted nor expired. A delete request applies if it is newer than
    /// those already applied to the blocks (its `generation` is higher), and was accepted after they were
    /// received.
    pub fn retained(&self, removals: Option<&RemovalSpec>) -> Vec<&Entry> {
        let mut entries = self.entries.iter().collect::<Vec<_>>();
        let origin = &self.blocks[0].origin;
        let Some(spec) = removals else { return entries };

        for rule in &spec.deletes {
            if rule.generation > origin.delete_generation && origin.min_received <= rule.accepted {
                let mut process = processor_with(&rule.query, PipelineTask::requiring_certainty);
                entries.retain(|entry| !rule.range.contains(entry.timestamp) || process(entry).is_none());
            }
        }

        let mut cutoffs: Vec<_> =
            spec.cutoffs.iter().map(|rule| (processor(&rule.selector), rule.cutoff)).collect();
        entries.retain(|entry| {
            let cutoff = cutoffs.iter_mut().find_map(|(process, cutoff)| process(entry).map(|_| *cutoff));
            entry.timestamp >= cutoff.unwrap_or(spec.cutoff)
        });
        entries
    }
}

fn storage_order(entries: impl IntoIterator<Item = Entry>) -> Vec<Entry> {
    let mut seen = BTreeSet::new();
    let mut entries: Vec<_> = entries.into_iter().filter(|entry| seen.insert(entry.clone())).collect();
    entries.sort_by(|a, b| (&a.stream, a.timestamp).cmp(&(&b.stream, b.timestamp)));
    entries
}

/// Returns options that store the cheapest fields as columns.
pub fn field_options() -> FieldOptions {
    FieldOptions {
        readers: skald_logql::field_readers(),
        budget_percent: 15,
        preferred: [].into(),
        retained: [].into(),
        excluded: [].into(),
    }
}

/// Returns options that merge all inputs into one block.
pub fn rewrite_options() -> RewriteOptions {
    RewriteOptions {
        block: BlockOptions::default(),
        fields: Some(field_options()),
        target_bytes: 1 << 30,
        memory_bytes: 256 << 20,
        slice: std::time::Duration::ZERO,
        level: 1,
        is_lasting: false,
        sorted_run_position: None,
        keep_pushes_since: i64::MIN,
        writer: "test".into(),
    }
}

/// Returns a backward task over all time.
pub fn log_task(query: &str, limit: usize) -> LogTask {
    LogTask {
        tenant: tenant(),
        query: query.into(),
        range: TimeRange::ALL,
        direction: Direction::Backward,
        limit,
        max_bytes: u64::MAX,
        removals: None,
    }
}

/// Returns a task without a byte limit, retention or delete requests.
pub fn metric_task(query: &str, steps: Steps) -> MetricTask {
    MetricTask {
        summary: None,
        tenant: tenant(),
        query: query.into(),
        start: steps.start(),
        end: steps.end(),
        step: steps.step(),
        max_bytes: u64::MAX,
        removals: None,
    }
}

fn parse(query: &str) -> Expr {
    skald_logql::parse(query).unwrap_or_else(|e| panic!("{query}: {e}"))
}

/// Returns a function that runs a log query on one entry.
fn processor(query: &str) -> impl FnMut(&Entry) -> Option<LogEntry> + use<> {
    processor_with(query, std::convert::identity)
}

fn processor_with(
    query: &str,
    prepare: fn(PipelineTask) -> PipelineTask,
) -> impl FnMut(&Entry) -> Option<LogEntry> + use<> {
    let Expr::Log(log) = parse(query) else { panic!("expected a log query: {query}") };
    let query = LogQuery::compile(&log);
    assert!(query.deferred_error.is_none(), "{:?}", query.deferred_error);
    let mut pipeline = query.pipeline.as_ref().map(|p| prepare(p.task()));
    let mut plain = PlainLabels::default();
    move |entry| {
        let Entry { stream, timestamp, line, metadata } = entry;
        if !query.selector.matches(stream.as_ref()) || !query.predicate.matches(line) {
            return None;
        }
        let (line, labels) = match &mut pipeline {
            Some(task) => task
                .process(*timestamp, line, stream, metadata.as_ref())
                .unwrap()
                .map(|e| (e.line, e.labels))?,
            None => (line.clone(), plain.labels(stream, metadata.as_ref())),
        };
        let EntryKey { stream, timestamp, hash } = entry.key();
        Some(LogEntry { timestamp, line, labels, stream, identity: hash, sequence: 0 })
    }
}

/// Returns all results of a log task in its direction, ignoring its limit.
pub fn scan_logs(entries: &[&Entry], task: &LogTask) -> Vec<LogEntry> {
    let in_range = entries.iter().copied().filter(|entry| task.range.contains(entry.timestamp));
    let mut results: Vec<_> = in_range.filter_map(processor(&task.query)).collect();
    results.sort_by_key(|entry| entry.timestamp);
    if task.direction == Direction::Backward {
        results.reverse();
    }
    results
}

/// Compiles a metric query, which must be valid.
pub fn compile_metric(query: &str) -> MetricQuery {
    let Expr::Metric(expr) = parse(query) else { panic!("expected a metric query: {query}") };
    MetricQuery::compile(&expr)
}

/// Evaluates a metric query on the lines of `entries`.
pub fn scan_metric(entries: &[&Entry], query: &MetricQuery, steps: Steps) -> Result<Samples> {
    let mut partials = Vec::new();
    for leaf in query.leaves() {
        let mut observer = leaf.observer(steps).unwrap();
        for Entry { stream, timestamp, line, metadata } in entries {
            if leaf.selector.matches(stream.as_ref()) && leaf.predicate.matches(line) {
                observer.observe(*timestamp, line, stream, metadata.as_ref()).unwrap();
            }
        }
        partials.push(observer.finish());
    }
    evaluate(query, &partials, steps)
}

/// Merges the results of a query's tasks and evaluates it, as a query frontend does.
pub fn merge_results(query: &MetricQuery, results: &[MetricResult], steps: Steps) -> Result<Samples> {
    let mut partials: Vec<_> = query.leaves().iter().map(|leaf| leaf.empty_aggregate()).collect();
    for result in results {
        let encoded = MetricResult::unpack(&result.partials).unwrap();
        assert_eq!(encoded.len(), partials.len());
        for (partial, encoded) in partials.iter_mut().zip(encoded).filter(|(_, e)| !e.is_empty()) {
            partial.merge(PartialAggregate::decode(encoded).unwrap());
        }
    }
    evaluate(query, &partials, steps)
}

fn evaluate(query: &MetricQuery, partials: &[PartialAggregate], steps: Steps) -> Result<Samples> {
    let mut samples = Samples::new();
    match query.evaluate(partials, steps, 0)? {
        QueryData::Vector(matrix) | QueryData::Matrix(matrix) => {
            for series in matrix {
                let labels = series.labels.to_string();
                samples.extend(series.samples.iter().map(|(time, value)| ((labels.clone(), *time), *value)));
            }
        }
        other => panic!("expected series, got {other:?}"),
    }
    Ok(samples)
}
