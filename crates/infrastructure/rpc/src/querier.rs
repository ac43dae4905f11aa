//! The querier service, which runs query tasks over blocks.

use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{GroupVolume, Result, TenantId, Timestamp};

use crate::tasks::{
    EntryKey, FieldColumnStats, FindEntriesTask, LogResult, LogTask, MetricResult, MetricTask, StreamStats,
    StreamsTask, VolumesTask,
};

/// A reference to a block, with enough metadata to open it without reading the Delta log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct BlockRef {
    /// The path, relative to the tenant's table.
    pub path: Arc<str>,
    /// Size of the file in bytes.
    pub size: u64,
    /// The file offset of the block's tail (indexes and Parquet footer). One read from here to the end of the
    /// file is enough to open the block.
    pub tail_offset: u64,
    /// The encoded section directory, which locates the indexes that Skald adds to the Parquet file.
    pub sections: Arc<str>,
    /// The ID of the compaction that wrote the block, or 0 for a flushed block. A compaction deduplicates its
    /// output, so queries do not look for duplicates between blocks with the same nonzero ID.
    pub sorted_run: u64,
    /// The position of the block in that compaction's output.
    pub part: u32,
    /// The block's position among the blocks of a query, by [`Arrival`]. It orders entries with equal timestamps.
    /// It is 0 in metric tasks that ignore that order, so that their cache keys do not depend on other tasks' blocks.
    pub sequence: u32,
    /// When the earliest entry was received, in seconds since the Unix epoch; 0 if unknown.
    pub min_received: i64,
    /// When the latest entry was received, in seconds since the Unix epoch; 0 if unknown.
    pub max_received: i64,
    /// The [generation](skald_model::removal) up to which all delete requests have been applied to the block.
    pub delete_generation: u64,
    /// Timestamp of the oldest entry.
    pub min_ts: Timestamp,
    /// Timestamp of the newest entry.
    pub max_ts: Timestamp,
}

impl BlockRef {
    /// Returns the key that sorts blocks by arrival.
    pub fn arrival(&self) -> Arrival<'_> {
        Arrival { min_received: self.min_received, max_received: self.max_received, path: &self.path }
    }
}

/// The sort key of a block in arrival order, oldest first. Fields compare in the order of their declaration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Arrival<'a> {
    /// See [`BlockRef::min_received`].
    pub min_received: i64,
    /// See [`BlockRef::max_received`].
    pub max_received: i64,
    /// The block's path, which breaks ties. An ingester gives ascending names to the blocks that it flushes
    /// within one second.
    pub path: &'a str,
}

/// Runs query tasks over the blocks that the caller specifies.
#[async_trait]
pub trait Querier: Send + Sync + 'static {
    /// Returns the first entries of a log query.
    async fn query_logs(&self, task: LogTask, blocks: Vec<BlockRef>) -> Result<LogResult>;

    /// Returns the partial aggregates of a metric query over `blocks`. `others` are the blocks of the
    /// query's other tasks that overlap them in time. An entry that occurs in several blocks is counted in
    /// the one that arrived first.
    async fn query_metric(
        &self,
        task: MetricTask,
        blocks: Vec<BlockRef>,
        others: Vec<BlockRef>,
    ) -> Result<MetricResult>;

    /// Returns the distinct streams of the blocks, with their statistics merged across blocks.
    async fn streams(&self, task: StreamsTask, blocks: Vec<BlockRef>) -> Result<Vec<StreamStats>>;

    /// Returns those of the task's entries that the blocks have, in arbitrary order.
    async fn find_entries(&self, task: FindEntriesTask, blocks: Vec<BlockRef>) -> Result<Vec<EntryKey>>;

    /// Returns the volume of the matching streams, without reading lines.
    ///
    /// # Errors
    /// `Kind::InvalidArgument` if the result is too large.
    async fn volumes(&self, task: VolumesTask, blocks: Vec<BlockRef>) -> Result<Vec<GroupVolume>>;

    /// Reports which `json` and `logfmt` fields have their own Parquet column in the blocks.
    async fn field_columns(&self, tenant: TenantId, blocks: Vec<BlockRef>) -> Result<FieldColumnStats>;
}
