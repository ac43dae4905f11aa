//! The ingester service, which buffers and serves entries until they are flushed to the tenant's
//! Delta Lake table.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use skald_model::{GroupVolume, PushStamp, Result, StreamId, TenantId, TimeRange};

use crate::Rejections;
use crate::batch::CompressedBatch;
use crate::tail::{TailStream, TailTask};
use crate::tasks::{
    EntryKey, EntryKeysTask, LogResult, LogTask, MetricResult, MetricTask, StreamStats, StreamsTask,
    VolumesTask,
};

/// One tenant's batch, addressed to one ingester.
#[derive(Clone, Debug)]
pub struct IngesterPush {
    /// The tenant that owns the entries.
    pub tenant: TenantId,
    /// Identifies the push that the batch belongs to, and when it was received.
    pub stamp: PushStamp,
    /// The entries.
    pub batch: CompressedBatch,
    /// Commit the entries to the table before responding, because no quorum of ingesters is available.
    pub write_through: bool,
    /// What the distributor waits for. If queries assume more about this ingester's entries, the ingester treats the
    /// push as if `write_through` were set.
    pub write_quorum: WriteQuorum,
    /// The zone in which the distributor counts this ingester, or empty for none. If the ingester has moved to another
    /// zone, it does not believe that `write_quorum` spans zones.
    pub assumed_zone: String,
}

/// The replicas that must store a push before it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteQuorum {
    /// The number of replicas.
    pub size: usize,
    /// Whether no two of them are in the same availability zone.
    pub spans_zones: bool,
}

impl WriteQuorum {
    /// The quorum without replication.
    pub const ONE: Self = Self { size: 1, spans_zones: true };

    /// Returns `true` if this quorum is at least as safe as `required`.
    pub fn satisfies(self, required: Self) -> bool {
        self.size >= required.size && (self.spans_zones || !required.spans_zones)
    }
}

/// Selects the in-memory entries of an ingester that a metric task reads.
#[derive(Clone, Debug)]
pub struct MemorySource {
    /// Read only entries that are not in this table version; −1 if there is no table.
    pub version: i64,
    /// Read only entries up to this position in the WAL, a log sequence number (LSN) from
    /// [`IngesterStreams::read_lsn`]. `None` reads all entries.
    pub read_lsn: Option<u64>,
    /// Read only entries in this range.
    pub range: TimeRange,
    /// Streams to skip, because the query reads them from another source, such as another replica.
    pub skip: Arc<HashSet<StreamId>>,
    /// Entries to skip, because they are duplicated in another source. Usually empty.
    pub exclude: Arc<HashSet<EntryKey>>,
}

impl MemorySource {
    /// Selects all entries that are not in the table at `version`.
    pub fn at_version(version: i64) -> Self {
        Self { version, read_lsn: None, range: TimeRange::ALL, skip: Arc::default(), exclude: Arc::default() }
    }
}

/// The streams that an ingester holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IngesterStreams {
    /// The WAL position up to which entries were counted. Later tasks that pass this LSN see the same
    /// entries, regardless of concurrent pushes.
    pub read_lsn: u64,
    /// The streams, sorted by labels.
    pub streams: Vec<StreamStats>,
}

/// How far an ingester has flushed its entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlushProgress {
    /// The name of the ingester.
    pub name: String,
    /// The receive time ([`PushStamp::second`]) of the oldest push that is not fully flushed, in Unix
    /// seconds; `None` if everything is flushed.
    pub oldest_stamp: Option<i64>,
}

/// What an ingester has recently received.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArrivalReport {
    /// The tenants that have pushed.
    pub tenants: Vec<Arrivals>,
    /// Whether the ingester does not remember as far back as was asked. What it has forgotten is in the tables.
    pub has_gap: bool,
    /// What arrives from now on gets at least this [`StreamArrival::serial`], unless the ingester restarts.
    pub next_serial: u64,
}

/// An entry that is older than this when it arrives is *late*.
pub const ON_TIME: Duration = Duration::from_secs(10);

/// The new entries of one stream, or of one of the pods that share it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamArrival {
    /// The stream.
    pub labels: skald_model::Labels,
    /// The same labels, and the structured metadata of the pod if they name none.
    pub substream: skald_model::Labels,
    /// Covers their timestamps, and ends with the newest.
    pub times: TimeRange,
    /// Whether one shows training.
    pub has_step: bool,
    /// Whether the last one does.
    pub ends_with_step: bool,
    /// Whether one is an error, a loss that is not finite, or a new fact of a scheduler.
    pub has_alarm: bool,
    /// Whether their sender states that all of them are [old logs](skald_model::Push::is_history).
    pub is_history: bool,
    /// The greatest age that an entry of the stream had on arrival.
    pub lateness: Duration,
    /// When the stream last got an entry that was older than [`ON_TIME`], or 0.
    pub late_at: skald_model::Timestamp,
    /// The number of pushes that the ingester had taken before the last one of this stream.
    pub serial: u64,
}

/// The timestamps of the entries that a tenant has recently pushed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arrivals {
    /// The tenant.
    pub tenant: TenantId,
    /// Ranges that cover the timestamps, to within 2 seconds. They are coarser for entries that are over an hour off.
    pub ranges: Vec<TimeRange>,
    /// The streams of the entries. Empty if there are too many.
    pub streams: Vec<StreamArrival>,
    /// If there are too many, those [with an alarm](StreamArrival::has_alarm), as far as there is room.
    pub alarms: Vec<StreamArrival>,
    /// Like `ranges`, for its [events](skald_model::events).
    pub event_ranges: Vec<TimeRange>,
    /// Like `ranges`, for the entries that are stated to be [old logs](skald_model::Push::is_history). `ranges` omits those.
    pub history_ranges: Vec<TimeRange>,
}

/// Asks which unflushed entries are [old logs](skald_model::Push::is_history).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportsTask {
    /// The tenant.
    pub tenant: TenantId,
    /// The entries in this version of the table are left out.
    pub version: i64,
    /// The timestamps of the entries.
    pub range: TimeRange,
    /// Their streams.
    pub streams: Vec<StreamId>,
}

/// Consecutive entries of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamSpan {
    /// The stream.
    pub stream: StreamId,
    /// Covers their timestamps.
    pub times: TimeRange,
    /// Whether all of them are [old logs](skald_model::Push::is_history).
    pub is_import: bool,
}

/// What an ingester knows about the time of a tenant's pushes, in Unix seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReceiveTimes {
    /// The ingester's clock.
    pub now: i64,
    /// An upper bound on the [`PushStamp::second`] of the unflushed pushes that the ingester has acknowledged.
    pub latest_stamp: i64,
}

/// Stores entries durably and serves them until they are flushed.
///
/// A query reads the tenant's table at one `version` (−1 if there is no table), and ingesters serve the
/// entries that are not in that version. Reads fail with `Kind::SnapshotTooOld` if some of those entries were
/// flushed to a newer version and evicted from memory.
#[async_trait]
pub trait Ingester: Send + Sync + 'static {
    /// Appends a batch, except for the entries in the returned [`Rejections`], which violate a per-stream
    /// limit. The others are synced to the WAL and visible to queries. With [`IngesterPush::write_through`],
    /// they are also committed to the table.
    ///
    /// # Errors
    /// - `Kind::LimitExceeded` if the ingester is still over its memory budget after briefly applying
    ///   backpressure.
    /// - `Kind::Timeout` if a write-through was not committed in time. The entries are in memory and in the
    ///   WAL.
    /// - `Kind::StaleStamp` if the push is not stamped after the tenant's [fence](Self::fence).
    async fn push(&self, push: IngesterPush) -> Result<Rejections>;

    /// Returns the first entries of a log query. Omits the streams in `skip`, which another replica reads.
    async fn query_logs(
        &self,
        task: LogTask,
        version: i64,
        skip: Arc<HashSet<StreamId>>,
    ) -> Result<LogResult>;

    /// Returns the partial aggregates of a metric query.
    async fn query_metric(&self, task: MetricTask, source: MemorySource) -> Result<MetricResult>;

    /// Returns the matching streams that have entries in memory.
    async fn streams(&self, task: StreamsTask, version: i64) -> Result<IngesterStreams>;

    /// Like [`Self::streams`], for a caller that only compares replicas. The streams may lack their labels and sizes, and
    /// be in any order.
    async fn digests(&self, task: StreamsTask, version: i64) -> Result<IngesterStreams> {
        self.streams(task, version).await
    }

    /// Returns the distinct keys of the entries up to `read_lsn` ([`IngesterStreams::read_lsn`]), sorted. A
    /// key identifies an entry, so the caller can use the keys to find entries that several sources hold.
    async fn entry_keys(&self, task: EntryKeysTask, version: i64, read_lsn: u64) -> Result<Vec<EntryKey>>;

    /// Returns the volume of the matching streams, counted entry by entry. Omits the streams in `skip`, which
    /// another source counts.
    ///
    /// # Errors
    /// `Kind::InvalidArgument` if the result is too large.
    async fn volumes(
        &self,
        task: VolumesTask,
        version: i64,
        skip: Arc<HashSet<StreamId>>,
    ) -> Result<Vec<GroupVolume>>;

    /// Returns how far the ingester has flushed its entries.
    async fn flush_progress(&self) -> Result<FlushProgress>;

    /// Returns the tenants whose logs this ingester has received `within` the given time, of at most an hour.
    async fn arrivals(&self, _within: Duration) -> Result<ArrivalReport> {
        Ok(ArrivalReport::default())
    }

    /// Returns spans that cover the entries of `task`.
    async fn imports(&self, _task: ImportsTask) -> Result<Vec<StreamSpan>> {
        Ok(Vec::new())
    }

    /// Raises the tenant's fence to the Unix `second` of a committed delete request, if one is given. Later
    /// pushes must be stamped after the fence, so that the request does not apply to them.
    async fn fence(&self, tenant: TenantId, second: Option<i64>) -> Result<ReceiveTimes>;

    /// Subscribes to appended entries. Every entry that becomes visible to queries after this call returns is
    /// delivered, including duplicates from retried pushes.
    ///
    /// # Errors
    /// `Kind::InvalidArgument` if the tenant has reached its limit of concurrent tails.
    async fn tail(&self, task: TailTask) -> Result<TailStream>;

    /// Flushes the entries currently in memory, of one tenant or of all, and waits for the commit.
    async fn flush(&self, tenant: Option<TenantId>) -> Result<()>;
}
