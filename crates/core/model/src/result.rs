//! Query results and statistics.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::digest::EntryHash;
use crate::explain::Explain;
use crate::labels::{Labels, StreamId};
use crate::time::Timestamp;

/// The approximate overhead of the allocations behind an [`EntryLabels`].
const LABELS_OVERHEAD_BYTES: usize = 64;

/// The labels of a result entry, categorized by origin (Grafana's `categorize-labels`).
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct EntryLabels {
    /// Stream labels, after stages such as `label_format` and `drop`.
    pub stream: Labels,
    /// Structured metadata of the entry.
    pub structured_metadata: Labels,
    /// Labels extracted or created by the query's pipeline.
    pub parsed: Labels,
}

/// One entry of a log query result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Nanoseconds since the Unix epoch.
    pub timestamp: Timestamp,
    /// The line after the pipeline has run.
    pub line: Bytes,
    /// The entry's labels. Entries with equal labels share the allocation.
    pub labels: Arc<EntryLabels>,
    /// The ID of the stored stream, before the pipeline. Part of the deduplication key.
    pub stream: StreamId,
    /// The hash of the stored entry, used to deduplicate across sources.
    pub identity: EntryHash,
    /// The position of the entry's block in arrival order, or `u32::MAX` for an unflushed entry. Orders the
    /// entries of a stream that have the same timestamp.
    pub sequence: u32,
}

impl LogEntry {
    /// Returns the approximate memory size in bytes, excluding shared stream labels.
    pub fn memory_bytes(&self) -> usize {
        let EntryLabels { stream: _, structured_metadata, parsed } = &*self.labels;
        let labels = if structured_metadata.is_empty() && parsed.is_empty() {
            0
        } else {
            size_of::<EntryLabels>()
                + structured_metadata.packed().len()
                + parsed.packed().len()
                + LABELS_OVERHEAD_BYTES
        };
        size_of::<Self>() + self.line.len() + labels
    }
}

/// A time series.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// The labels that identify the series.
    pub labels: Labels,
    /// `(timestamp in nanoseconds, value)`, oldest first.
    pub samples: Vec<(Timestamp, f64)>,
}

impl Series {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.labels.packed().len() + size_of_val(self.samples.as_slice())
    }
}

/// The result data of a query.
#[derive(Clone, Debug, PartialEq)]
pub enum QueryData {
    /// Entries of all streams, merged in the query's direction.
    Streams(Vec<LogEntry>),
    /// The series of a range query.
    Matrix(Vec<Series>),
    /// Series with one sample each, in the order that the query specifies.
    Vector(Vec<Series>),
    /// A timestamp in nanoseconds and a value.
    Scalar(Timestamp, f64),
}

impl QueryData {
    /// Returns the approximate memory usage, in bytes.
    pub fn memory_bytes(&self) -> usize {
        match self {
            Self::Streams(entries) => entries.iter().map(LogEntry::memory_bytes).sum(),
            Self::Matrix(all) | Self::Vector(all) => all.iter().map(Series::memory_bytes).sum(),
            Self::Scalar(..) => 0,
        }
    }
}

/// A field found in entries: structured metadata, a label created by a pipeline stage, or a value that a
/// parser extracts from lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DetectedField {
    /// The field name, sanitized as a label name.
    pub name: String,
    /// The type of its values: `string`, `int`, `float`, `boolean`, `duration` or `bytes`.
    pub kind: String,
    /// Number of distinct values.
    pub cardinality: u64,
    /// The parsers that extract the field; empty for structured metadata.
    pub parsers: Vec<String>,
    /// Path of the field in JSON lines; empty if it does not come from JSON.
    pub json_path: Vec<String>,
}

/// Stream labels up to this size are not worth tracking.
const SHORT_LABELS_BYTES: usize = 1 << 10;

/// Measures the memory of a set of entries. Long stream labels count once for all entries that share them.
#[derive(Default)]
pub struct EntrySizer {
    /// The addresses of the stream label buffers that have been counted.
    addresses: HashSet<usize>,
}

impl EntrySizer {
    /// Returns the approximate size of `entries`, in bytes.
    pub fn total(entries: &[LogEntry]) -> usize {
        let mut sizer = Self::default();
        entries.iter().map(|entry| sizer.add(entry)).sum()
    }

    /// Returns the bytes that `entry` adds. Earlier entries must stay alive, or their addresses could be reused.
    pub fn add(&mut self, entry: &LogEntry) -> usize {
        let stream = entry.labels.stream.packed();
        let is_new = stream.len() > SHORT_LABELS_BYTES && self.addresses.insert(stream.as_ptr().addr());
        let stream_bytes = if is_new { stream.len() } else { 0 };
        entry.memory_bytes() + stream_bytes
    }
}

/// Query results in columnar form, for export to a file.
#[derive(Clone, Debug, PartialEq)]
pub struct ResultRows {
    /// The timestamp of each row.
    pub times: Vec<Timestamp>,
    /// The labels of each row.
    pub labels: Vec<Labels>,
    /// The line or sample value of each row.
    pub cells: ResultCells,
}

/// The value column of [`ResultRows`].
#[derive(Clone, Debug, PartialEq)]
pub enum ResultCells {
    /// UTF-8 lines of a log query.
    Lines(Vec<Bytes>),
    /// Sample values of a metric query.
    Values(Vec<f64>),
}

/// Query execution statistics, summed over tasks. `skald-api` converts them to Loki's response format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct QueryStats {
    /// Blocks whose data was read.
    pub blocks: u64,
    /// Blocks pruned by an index or a filter.
    pub blocks_pruned: u64,
    /// Uncompressed line bytes scanned in blocks.
    pub block_bytes: u64,
    /// Lines scanned in blocks.
    pub block_lines: u64,
    /// Compressed bytes fetched from the object store.
    pub compressed_bytes: u64,
    /// Uncompressed line bytes scanned in ingester memory.
    pub head_bytes: u64,
    /// Lines scanned in ingester memory.
    pub head_lines: u64,
    /// Structured metadata bytes scanned.
    pub structured_metadata_bytes: u64,
    /// Lines that passed all filters.
    pub post_filter_lines: u64,
    /// Entries dropped by deduplication.
    pub duplicates: u64,
    /// Entries in the result.
    pub entries_returned: u64,
    /// Ingesters queried.
    pub ingesters: u64,
    /// Streams that matched.
    pub streams: u64,
    /// Tasks run.
    pub subqueries: u64,
    /// Wall-clock execution time in seconds.
    pub exec_seconds: f64,
    /// Seconds spent waiting in queues.
    pub queue_seconds: f64,
    /// Lookups of blocks and tasks in the results cache.
    pub results_cache: CacheStats,
    /// Lookups of block footers and indexes in their cache.
    pub section_cache: CacheStats,
    /// Lookups of pages in the page caches.
    pub page_cache: CacheStats,
    /// The executed plan.
    pub explain: Explain,
}

/// A query's lookups in one cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheStats {
    /// Entries looked up.
    pub requested: u64,
    /// Entries found.
    pub found: u64,
}

impl CacheStats {
    /// Records one lookup.
    pub fn record(&mut self, is_hit: bool) {
        self.requested += 1;
        if is_hit {
            self.found += 1;
        }
    }

    /// Adds other lookups.
    pub fn merge(&mut self, other: Self) {
        self.requested += other.requested;
        self.found += other.found;
    }
}

impl QueryStats {
    /// Corrects the block counts of merged statistics whose tasks have all worked on the same block.
    pub fn count_as_one_block(&mut self) {
        let steps = self.explain.steps.iter_mut().map(|(_, step)| &mut step.blocks);
        let rejections = self.explain.rejections.iter_mut().map(|rejection| &mut rejection.blocks);
        for blocks in steps.chain(rejections).chain([&mut self.blocks]) {
            *blocks = (*blocks).min(1);
        }
        self.blocks_pruned = self.blocks_pruned.min(1 - self.blocks);
    }

    /// Adds a task's counters. Skips `exec_seconds`, which the caller measures for the entire query.
    pub fn merge(&mut self, other: &QueryStats) {
        self.blocks += other.blocks;
        self.blocks_pruned += other.blocks_pruned;
        self.block_bytes += other.block_bytes;
        self.block_lines += other.block_lines;
        self.compressed_bytes += other.compressed_bytes;
        self.head_bytes += other.head_bytes;
        self.head_lines += other.head_lines;
        self.structured_metadata_bytes += other.structured_metadata_bytes;
        self.post_filter_lines += other.post_filter_lines;
        self.duplicates += other.duplicates;
        self.entries_returned += other.entries_returned;
        self.ingesters += other.ingesters;
        self.streams += other.streams;
        self.subqueries += other.subqueries;
        self.queue_seconds += other.queue_seconds;

        self.results_cache.merge(other.results_cache);
        self.section_cache.merge(other.section_cache);
        self.page_cache.merge(other.page_cache);
        self.explain.merge(&other.explain);
    }
}
