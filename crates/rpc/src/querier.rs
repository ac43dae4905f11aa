//! The querier service, which runs query tasks over blocks.

use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{EntryHash, GroupVolume, Result, StreamId, TenantId, Timestamp};

use crate::tasks::{
    FieldColumnStats, IdentitiesTask, LogResult, LogTask, MetricResult, MetricTask, StreamStats, StreamsTask,
    VolumesTask,
};

/// A reference to a block, with enough metadata to open it without reading the Delta log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BlockRef {
    /// The path, relative to the tenant's table.
    pub path: Arc<str>,
    /// Size of the file in bytes.
    pub size: u64,
    /// The file offset of the block's tail (indexes and Parquet footer). One read from here to the end of the
    /// file is enough to open the block.
    pub tail_offset: u64,
    /// Length of the count index, which ends at `tail_offset`; 0 if the block has none.
    pub count_index_bytes: u64,
    /// Length of the ID filter's header, which directly precedes the count index; 0 if not stored there.
    pub id_filter_header_bytes: u64,
    /// Length of the ID filter's slices, which directly precede its header.
    pub id_filter_slices_bytes: u64,
    /// When the earliest entry was received, in seconds since the Unix epoch; 0 if unknown.
    pub min_received: i64,
    /// All delete requests up to this generation have been applied to the block.
    pub delete_generation: u64,
    /// Timestamp of the oldest entry.
    pub min_ts: Timestamp,
    /// Timestamp of the newest entry.
    pub max_ts: Timestamp,
}

/// One of `count` hash partitions of a tenant's streams, by stream ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shard {
    /// The index of this shard, less than `count`.
    pub index: u32,
    /// The number of shards, at least 1.
    pub count: u32,
}

impl Shard {
    /// The single shard that contains all streams.
    pub const ALL: Self = Self { index: 0, count: 1 };

    /// Returns `true` if `stream` belongs to this shard.
    pub fn contains(self, stream: StreamId) -> bool {
        stream.0 % u64::from(self.count) == u64::from(self.index)
    }
}

/// Runs query tasks over the blocks that the caller specifies.
#[async_trait]
pub trait Querier: Send + Sync + 'static {
    /// Returns the first entries of a log query.
    async fn query_logs(&self, task: LogTask, blocks: Vec<BlockRef>) -> Result<LogResult>;

    /// Returns the partial aggregates of a metric query over the streams of `shard`. Entries are deduplicated
    /// across `blocks`.
    async fn query_metric(
        &self,
        task: MetricTask,
        blocks: Vec<BlockRef>,
        shard: Shard,
    ) -> Result<MetricResult>;

    /// Returns the distinct streams of the blocks, with their statistics merged across blocks.
    async fn streams(&self, task: StreamsTask, blocks: Vec<BlockRef>) -> Result<Vec<StreamStats>>;

    /// Returns the identities of entries, for deduplication.
    ///
    /// # Errors
    /// `Kind::InvalidArgument` if there are too many entries to compare.
    async fn identities(
        &self,
        task: IdentitiesTask,
        blocks: Vec<BlockRef>,
    ) -> Result<Vec<(StreamId, EntryHash)>>;

    /// Returns the volume of the matching streams, computed from the blocks' stream indexes alone.
    ///
    /// # Errors
    /// `Kind::InvalidArgument` if the result is too large.
    async fn volumes(&self, task: VolumesTask, blocks: Vec<BlockRef>) -> Result<Vec<GroupVolume>>;

    /// Returns the field columns of the blocks.
    async fn field_columns(&self, tenant: TenantId, blocks: Vec<BlockRef>) -> Result<FieldColumnStats>;
}
