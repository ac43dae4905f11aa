//! Query tasks: the units of work that queriers and ingesters execute.
//!
//! Both services accept the same tasks. A separate argument says which data to read: a [`crate::Querier`]
//! gets a list of blocks, and an [`crate::Ingester`] gets the version of the Delta Lake table
//! that the query reads and the streams or entries to skip.
//!
//! Queries are in the canonical form of `skald-logql`. Like selectors, they carry the caller's label policy.

use std::collections::BTreeMap;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use skald_model::{
    Digest, Direction, EntryHash, Labels, LabelsRef, LogEntry, QueryStats, RemovalSpec, Selector, StreamId,
    SummarySpec, TenantId, TimeRange, Timestamp, VolumeSpec,
};

/// Finds the first `limit` entries of a log query.
#[derive(Clone, Debug)]
pub struct LogTask {
    /// The tenant to query.
    pub tenant: TenantId,
    /// The LogQL log query.
    pub query: Arc<str>,
    /// The time range to scan.
    pub range: TimeRange,
    /// The sort order of the entries.
    pub direction: Direction,
    /// The maximum number of entries to return.
    pub limit: usize,
    /// The maximum uncompressed line bytes to read. Beyond it, the task fails with `max_query_bytes_read`.
    pub max_bytes: u64,
    /// Delete and retention rules to apply; `None` if there are none.
    pub removals: Option<Arc<RemovalSpec>>,
}

/// The result of a [`LogTask`].
#[derive(Clone, Debug, Default)]
pub struct LogResult {
    /// The first `limit` entries in the task's direction, deduplicated.
    pub entries: Vec<LogEntry>,
    /// Execution statistics.
    pub stats: QueryStats,
}

/// Which extracted fields (`json`, `logfmt`) a set of blocks stores in their own Parquet columns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldColumnStats {
    /// The number of entries in the blocks.
    pub entries: u64,
    /// For each field, the sum of the entry counts of those blocks that have a column for it.
    pub fields: BTreeMap<String, u64>,
}

impl FieldColumnStats {
    /// Merges in the statistics of other blocks.
    pub fn merge(&mut self, other: Self) {
        self.entries += other.entries;
        for (name, entries) in other.fields {
            *self.fields.entry(name).or_default() += entries;
        }
    }
}

/// Computes partial aggregates for the range aggregations of a metric query.
#[derive(Clone, Debug)]
pub struct MetricTask {
    /// The tenant to query.
    pub tenant: TenantId,
    /// The LogQL metric query, or the log query of a summary.
    pub query: Arc<str>,
    /// Set if the task computes a summary.
    pub summary: Option<SummaryTask>,
    /// The first evaluation time, in nanoseconds.
    pub start: Timestamp,
    /// The last evaluation time, in nanoseconds, inclusive.
    pub end: Timestamp,
    /// The evaluation step, in nanoseconds; 0 for an instant query (`start == end`).
    pub step: i64,
    /// The maximum uncompressed line bytes to read. Beyond it, the task fails with `max_query_bytes_read`.
    pub max_bytes: u64,
    /// Delete and retention rules to apply; `None` if there are none.
    pub removals: Option<Arc<RemovalSpec>>,
}

/// Makes a [`MetricTask`] summarize the entries of a log query, as an instant query.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SummaryTask {
    /// What to compute.
    pub spec: SummarySpec,
    /// The length of the time range, which ends with the task's evaluation time, in nanoseconds.
    pub interval: i64,
}

/// The result of a [`MetricTask`]: partial aggregates, to be merged with those of other tasks.
#[derive(Clone, Debug, Default)]
pub struct MetricResult {
    /// One partial aggregate per range aggregation, in query order. Each is a little-endian `u32` length
    /// followed by the `skald-logql` encoding. The length is 0 if no stream matched.
    pub partials: bytes::Bytes,
    /// Execution statistics.
    pub stats: QueryStats,
}

impl MetricResult {
    /// Encodes partial aggregates in the format of [`MetricResult::partials`].
    pub fn pack(aggregates: &[Vec<u8>]) -> bytes::Bytes {
        let total_bytes = aggregates.iter().map(|aggregate| size_of::<u32>() + aggregate.len()).sum();
        let mut out = Vec::with_capacity(total_bytes);
        for aggregate in aggregates {
            out.extend_from_slice(&(aggregate.len() as u32).to_le_bytes());
            out.extend_from_slice(aggregate);
        }
        out.into()
    }

    /// Decodes the output of [`MetricResult::pack`]. Returns `None` if it is malformed.
    pub fn unpack(partials: &[u8]) -> Option<Vec<&[u8]>> {
        let mut rest = partials;
        let mut aggregates = Vec::new();
        while !rest.is_empty() {
            let (len, after) = rest.split_first_chunk::<4>()?;
            let (aggregate, after) = after.split_at_checked(u32::from_le_bytes(*len) as usize)?;
            aggregates.push(aggregate);
            rest = after;
        }
        Some(aggregates)
    }
}

/// Lists the streams that match a set of selectors.
#[derive(Clone, Debug)]
pub struct StreamsTask {
    /// The tenant to query.
    pub tenant: TenantId,
    /// Only streams with entries in this range are returned.
    pub range: TimeRange,
    /// Stream selectors, combined with OR. An empty list matches all streams.
    pub selectors: Arc<[Selector]>,
    /// Delete and retention rules to apply, if any. Streams left without entries are omitted.
    pub removals: Option<Arc<RemovalSpec>>,
}

impl StreamsTask {
    /// Returns `true` if the task selects a stream with these labels.
    pub fn matches(&self, labels: LabelsRef<'_>) -> bool {
        self.selectors.is_empty() || self.selectors.iter().any(|s| s.matches(labels))
    }
}

/// Computes the volume of the streams that a [`StreamsTask`] selects.
#[derive(Clone, Debug)]
pub struct VolumesTask {
    /// The streams and time range to count.
    pub streams: StreamsTask,
    /// The grouping and step.
    pub spec: VolumeSpec,
}

/// Identifies an entry within a tenant, for deduplication across sources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryKey {
    /// The entry's stream.
    pub stream: StreamId,
    /// The entry's timestamp, by which a block can find it.
    pub timestamp: Timestamp,
    /// The hash of its timestamp, line and structured metadata.
    pub hash: EntryHash,
}

/// Lists the [keys](EntryKey) of entries.
#[derive(Clone, Debug)]
pub struct EntryKeysTask {
    /// The tenant to query.
    pub tenant: TenantId,
    /// Only entries in this range are collected.
    pub range: TimeRange,
    /// Only entries of these streams are collected.
    pub streams: Vec<StreamId>,
    /// The maximum number of keys. A response with fewer is complete. Otherwise it is an arbitrary subset.
    pub limit: usize,
    /// Delete and retention rules to apply; `None` if there are none.
    pub removals: Option<Arc<RemovalSpec>>,
}

/// Looks up entries in blocks.
#[derive(Clone, Debug)]
pub struct FindEntriesTask {
    /// The tenant to query.
    pub tenant: TenantId,
    /// The entries to look up.
    pub entries: Vec<EntryKey>,
    /// Delete and retention rules to apply; `None` if there are none.
    pub removals: Option<Arc<RemovalSpec>>,
}

/// A stream and the statistics of its entries in one source (an ingester or a set of blocks).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamStats {
    /// The stream ID.
    pub id: StreamId,
    /// The stream labels.
    pub labels: Labels,
    /// Timestamp of the oldest entry.
    pub min_ts: Timestamp,
    /// Timestamp of the newest entry.
    pub max_ts: Timestamp,
    /// Number of entries.
    pub entries: u64,
    /// Uncompressed size of the lines, in bytes.
    pub bytes: u64,
    /// The count and hash sum of all of the stream's entries in the source, including those outside the
    /// task's range. Sources with equal digests hold the same entries. Empty if it was not computed.
    pub digest: Digest,
}

impl StreamStats {
    /// Merges in the statistics of the same stream from another source.
    pub fn merge(&mut self, other: &StreamStats) {
        self.min_ts = self.min_ts.min(other.min_ts);
        self.max_ts = self.max_ts.max(other.max_ts);
        self.entries += other.entries;
        self.bytes += other.bytes;
        self.digest.merge(&other.digest);
    }

    /// Merges the streams of several sources into one item per label set, sorted by labels.
    pub fn merge_all(streams: impl IntoIterator<Item = StreamStats>) -> Vec<StreamStats> {
        let mut positions: FxHashMap<Labels, usize> = FxHashMap::default();
        let mut merged: Vec<StreamStats> = Vec::new();
        for stream in streams {
            let position = *positions.entry(stream.labels.clone()).or_insert(merged.len());
            match merged.get_mut(position) {
                Some(existing) => existing.merge(&stream),
                None => merged.push(stream),
            }
        }

        // Most sources are sorted, and the stable sort only has to merge such runs.
        merged.sort_by(|a, b| a.labels.cmp(&b.labels));
        merged
    }
}
