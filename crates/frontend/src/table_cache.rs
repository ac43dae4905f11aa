//! Cache of stream and volume results from the table.
//!
//! Entries are never invalidated, only evicted by size: blocks are immutable, and each entry records the
//! blocks and removal rules (delete requests and retention) that it was computed from.

use std::sync::Arc;

use skald_model::{GroupVolume, RemovalSpec, Selector, TenantId, TimeRange, VolumeSpec};
use skald_rpc::tasks::StreamsTask;

use crate::metadata::{DayStreams, TableStreams};
use crate::removals::RemainingBlocks;

/// A cache with a capacity in bytes. Clones share the same entries.
#[derive(Clone)]
pub(crate) struct TableCache(moka::sync::Cache<TableKey, TableResult>);

/// The inputs that a cached result depends on.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct TableKey {
    tenant: TenantId,
    blocks: BlockSet,
    range: TimeRange,
    selectors: Arc<[Selector]>,
    /// The grouping and step of a volume result. `None` for a stream result.
    volume_spec: Option<VolumeSpec>,
    /// The removal rules that the queriers applied.
    removals: Option<Arc<RemovalSpec>>,
}

/// The blocks that a result was computed from.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum BlockSet {
    /// Exactly the blocks with this [`RemainingBlocks::fingerprint`].
    Fingerprint(u64),
    /// A subset of the blocks of this day. The cached [`DayStreams`] lists them.
    Day(i32),
}

impl TableKey {
    /// Returns the key for a result over the `remaining` blocks.
    pub(crate) fn new(
        tenant: &TenantId,
        range: TimeRange,
        selectors: &Arc<[Selector]>,
        volume_spec: Option<&VolumeSpec>,
        remaining: &RemainingBlocks<'_>,
    ) -> Self {
        Self {
            tenant: tenant.clone(),
            blocks: BlockSet::Fingerprint(remaining.fingerprint()),
            range,
            selectors: selectors.clone(),
            volume_spec: volume_spec.cloned(),
            removals: remaining.removals.clone(),
        }
    }

    /// Returns the key for the matching streams in the blocks of `date` that `task.range` fully covers.
    pub(crate) fn for_day(task: &StreamsTask, date: i32) -> Self {
        Self {
            tenant: task.tenant.clone(),
            blocks: BlockSet::Day(date),
            range: TimeRange::ALL,
            selectors: task.selectors.clone(),
            volume_spec: None,
            removals: task.removals.clone(),
        }
    }
}

/// A cached result, computed from blocks only.
#[derive(Clone)]
pub(crate) enum TableResult {
    /// The matching streams.
    Streams(Arc<TableStreams>),
    /// The matching streams in a subset of one day's blocks.
    Day(Arc<DayStreams>),
    /// The volumes of the matching streams.
    Volumes(Arc<Vec<GroupVolume>>),
}

impl TableResult {
    /// Estimates the size in bytes. The constant stands for the fixed size of a group.
    fn memory_bytes(&self) -> usize {
        match self {
            Self::Streams(table) => table.memory_bytes(),
            Self::Day(day) => day.memory_bytes(),
            Self::Volumes(groups) => {
                let group_bytes = |g: &GroupVolume| {
                    g.labels.packed().len() + 64 + g.steps.len() * size_of::<skald_model::StepVolume>()
                };
                groups.iter().map(group_bytes).sum()
            }
        }
    }
}

impl TableCache {
    pub(crate) fn new(capacity_bytes: u64) -> Self {
        // 256 bytes approximate the key and the cache's own overhead per entry.
        let weigh = |_: &TableKey, v: &TableResult| u32::try_from(v.memory_bytes() + 256).unwrap_or(u32::MAX);
        Self(moka::sync::Cache::builder().max_capacity(capacity_bytes).weigher(weigh).build())
    }

    pub(crate) fn get(&self, key: &TableKey) -> Option<TableResult> {
        self.0.get(key)
    }

    pub(crate) fn insert(&self, key: TableKey, result: TableResult) {
        self.0.insert(key, result);
    }
}
