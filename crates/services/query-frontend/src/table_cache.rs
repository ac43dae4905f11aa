//! Cache of stream and volume results from the table.
//!
//! Entries are never invalidated, only evicted: blocks are immutable, and each key covers the
//! blocks and removal rules (delete requests and retention) that its result was computed from.

use std::any::Any;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use skald_cache::{Cache, Policy};
use skald_model::{GroupVolume, Selector, TenantId, TimeRange, VolumeSpec};
use skald_rpc::tasks::StreamsTask;
use xxhash_rust::xxh3::Xxh3;

use crate::metadata::{DayStreams, TableStreams, streams_memory_bytes};
use crate::removals::RemainingBlocks;

/// The approximate size of a key and of the cache's own data for an entry.
const ENTRY_OVERHEAD_BYTES: usize = 512;
/// The approximate size of a [`GroupVolume`] without its labels and steps.
const GROUP_OVERHEAD_BYTES: usize = 64;
/// Nobody asks again for a result whose blocks have been merged, or whose time range has moved on.
const MAX_IDLE: Duration = Duration::from_hours(6);

/// A cache with a capacity in bytes. Clones share the same entries.
pub(crate) type TableCache = Cache<TableKey, TableResult>;

/// A hash of the inputs that a cached result depends on.
///
/// The cache weighs only its values, so a key must not hold the inputs themselves: one compiled regex of a selector
/// is larger than most results.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct TableKey {
    tenant: TenantId,
    hash: u128,
}

impl TableKey {
    /// Returns the key for a result over the `remaining` blocks. `volume_spec` is `None` for a stream result.
    pub(crate) fn new(
        tenant: &TenantId,
        range: TimeRange,
        selectors: &[Selector],
        volume_spec: Option<&VolumeSpec>,
        remaining: &RemainingBlocks<'_>,
    ) -> Self {
        let inputs = (remaining.fingerprint(), range, selectors, volume_spec, &remaining.removals);
        Self::from_inputs(tenant, "blocks", inputs)
    }

    /// Returns the key for the result of a day index. `hash` covers its blocks, the query and the removal rules.
    pub(crate) fn for_day_index(tenant: &TenantId, hash: u128) -> Self {
        Self::from_inputs(tenant, "day index", hash)
    }

    /// Returns the key for the matching streams in the blocks of `date` that `task.range` fully covers.
    pub(crate) fn for_day(task: &StreamsTask, date: i32) -> Self {
        Self::from_inputs(&task.tenant, "day", (date, &task.selectors, &task.removals))
    }

    fn from_inputs(tenant: &TenantId, kind: &str, inputs: impl Hash) -> Self {
        Self { tenant: tenant.clone(), hash: hash_key((kind, inputs)).digest128() }
    }
}

/// Returns a hasher that has consumed `key`.
pub(crate) fn hash_key(key: impl Hash) -> Xxh3 {
    let mut hasher = Xxh3::new();
    key.hash(&mut hasher);
    hasher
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
    /// The result of a [`crate::day_index::Operator`], and its size.
    DayIndex { result: Arc<dyn Any + Send + Sync>, bytes: usize },
}

impl TableResult {
    /// Estimates the size in bytes.
    fn memory_bytes(&self) -> usize {
        match self {
            Self::Streams(table) => streams_memory_bytes(table),
            Self::Day(day) => day.memory_bytes(),
            Self::Volumes(groups) => volumes_memory_bytes(groups),
            Self::DayIndex { bytes, .. } => *bytes,
        }
    }
}

/// Estimates the size of `groups` in bytes.
pub(crate) fn volumes_memory_bytes(groups: &[GroupVolume]) -> usize {
    groups
        .iter()
        .map(|group| group.labels.packed().len() + GROUP_OVERHEAD_BYTES + size_of_val(&group.steps[..]))
        .sum()
}

pub(crate) fn new_table_cache(capacity_bytes: u64) -> TableCache {
    let weigh = |result: &TableResult| result.memory_bytes() + ENTRY_OVERHEAD_BYTES;
    Cache::weighted(Policy::new(capacity_bytes).time_to_idle(MAX_IDLE), weigh)
}
