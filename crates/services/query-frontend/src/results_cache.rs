//! The cache of partial aggregates: [stored aggregates](skald_storage::aggregates), their copies in memory, and the writer that
//! adds new records to the store.
//!
//! Nothing is ever invalidated. Blocks are immutable, and a record names all other inputs. A query never waits for a write,
//! and a failure of the store only makes it compute more.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use prometheus::IntCounter;
use skald_cache::{Cache, Policy};
use skald_logql::metric::Resolution;
use skald_model::TenantId;
use skald_model::time::SECOND;
use skald_runtime::{CancellationToken, Clock, LogThrottle};
use skald_storage::aggregates::{AggregateName, AggregateStore, DayAggregates, MAX_UNUSED, Record};
use skald_storage::table::{self, BlockEntry, Catalog};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// An object is rewritten once its new records took this long to compute, which costs about twice as much as the requests,
/// or else after [`MAX_WRITE_DELAY`]. A new object is written at once.
const MIN_WORK_PER_WRITE: Duration = Duration::from_secs(1);
const MAX_WRITE_DELAY: Duration = Duration::from_secs(3600);
/// The writer runs after each query that has computed something, and at this interval during long ones.
const WRITE_INTERVAL: Duration = Duration::from_secs(30);
const MAX_CONCURRENT_WRITES: usize = 8;
/// Unsaved records get a quarter of the capacity, up to this.
const MAX_UNSAVED_BYTES: usize = 32 << 20;

/// How long a query waits for a stored aggregate, and how long shutdown waits for the writer.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// After this long, another frontend may have stored the records that a copy lacks.
const MAX_COPY_AGE: Duration = Duration::from_secs(60);

/// How many oversized leaves are remembered, and for how long.
const MAX_OVERSIZED_LEAVES: u64 = 4096;
const OVERSIZED_TTL: Duration = Duration::from_secs(3600);
/// The approximate size of a key and of the cache's own data for an entry.
const ENTRY_OVERHEAD_BYTES: usize = 512;

pub(crate) struct ResultsCache {
    catalog: Arc<Catalog>,
    clock: Arc<dyn Clock>,
    copies: Cache<DayKey, DayCopy>,
    /// The resolution of the leaves whose aggregates have been too large, or `None` if they are at any.
    oversized: Cache<LeafKey, Option<Resolution>>,
    /// Its lock also makes the updates of `copies` atomic.
    unsaved: Mutex<Unsaved>,
    wakeup: Notify,
    /// Held while objects are written.
    writing: tokio::sync::Mutex<()>,
    failures: IntCounter,
    failure_log: LogThrottle,
}

/// Identifies the aggregates of a leaf.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LeafKey {
    pub(crate) tenant: TenantId,
    pub(crate) hash: u128,
    /// If `false`, they stay in memory.
    pub(crate) is_stored: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct DayKey {
    pub(crate) leaf: LeafKey,
    pub(crate) date: i32,
}

/// The records of a day that are in memory.
#[derive(Clone, Default)]
struct DayCopy {
    records: Arc<DayAggregates>,
    /// When the stored ones were added.
    read_at: Option<Instant>,
}

#[derive(Default)]
struct Unsaved {
    days: BTreeMap<DayKey, UnsavedDay>,
    bytes: usize,
    /// Beyond this, new records are cached only in memory. At half of it, all are written.
    max_bytes: usize,
}

#[derive(Default)]
struct UnsavedDay {
    records: DayAggregates,
    /// How long the records took to compute.
    work: Duration,
    /// What this adds to [`Unsaved::bytes`].
    bytes: usize,
}

/// Wakes the writer when a query ends, also by its timeout.
pub(crate) struct WriteOnDrop<'a>(&'a ResultsCache);

impl Drop for WriteOnDrop<'_> {
    fn drop(&mut self) {
        self.0.wakeup.notify_one();
    }
}

impl DayKey {
    fn name(&self) -> AggregateName {
        AggregateName { leaf: self.leaf.hash, date: self.date }
    }
}

impl ResultsCache {
    pub(crate) fn new(
        capacity_bytes: u64,
        catalog: Arc<Catalog>,
        clock: Arc<dyn Clock>,
        failures: IntCounter,
    ) -> Self {
        let weigh = |copy: &DayCopy| ENTRY_OVERHEAD_BYTES + copy.records.bytes();
        let max_bytes = MAX_UNSAVED_BYTES.min(capacity_bytes as usize / 4);
        Self {
            catalog,
            clock,
            copies: Cache::weighted(Policy::new(capacity_bytes - max_bytes as u64).lru(), weigh),
            oversized: Cache::new(Policy::new(MAX_OVERSIZED_LEAVES).time_to_live(OVERSIZED_TTL)),
            unsaved: Mutex::new(Unsaved { max_bytes, ..Unsaved::default() }),
            wakeup: Notify::new(),
            writing: tokio::sync::Mutex::default(),
            failures,
            failure_log: LogThrottle::default(),
        }
    }

    /// Returns the records of a day that has `blocks`, of which the query needs `wanted`.
    pub(crate) async fn get(
        &self,
        key: &DayKey,
        blocks: &[Arc<BlockEntry>],
        wanted: &[&Arc<BlockEntry>],
    ) -> Arc<DayAggregates> {
        let copy = self.copies.get(key).unwrap_or_default();
        // A flushed block is rarely in the store before compaction replaces it.
        let is_incomplete =
            wanted.iter().any(|block| block.origin.level > 0 && copy.records.records(&block.path).is_empty());
        let is_outdated = copy.read_at.is_none_or(|at| is_incomplete && at.elapsed() >= MAX_COPY_AGE);
        let stored = if key.leaf.is_stored && is_outdated { self.read(key).await } else { None };

        let mut unsaved = self.unsaved.lock();
        let mut copy = self.copies.get(key).unwrap_or(copy);
        if stored.is_some() || copy.records.has_other_blocks(blocks) {
            let records = Arc::make_mut(&mut copy.records);
            records.retain_blocks(blocks);
            if let Some(stored) = stored {
                records.written = stored.written;
                records.merge(&stored);
                // The copy may have been evicted before its records were written.
                if let Some(day) = unsaved.days.get(key) {
                    records.merge(&day.records);
                }
                copy.read_at = Some(Instant::now());
            }
            self.copies.insert(key.clone(), copy.clone());
        }

        // Writing an object again keeps it from expiring.
        if copy.records.written.is_some() && self.is_older(&copy.records, MAX_UNUSED / 2) {
            unsaved.reserve(key, 0);
        }
        copy.records
    }

    async fn read(&self, key: &DayKey) -> Option<DayAggregates> {
        let store = AggregateStore::new(&self.catalog, &key.leaf.tenant);
        match timeout(STORE_TIMEOUT, Box::pin(store.read(key.name()))).await {
            Ok(Ok(stored)) => return Some(stored),
            Ok(Err(error)) => self.report_failure("read", &error),
            Err(elapsed) => self.report_failure("read", &elapsed),
        }
        None
    }

    /// Adds a record of the block at `path`, which took `work` to compute. Returns `false` if the day has no room for it.
    pub(crate) fn insert(&self, key: &DayKey, path: &str, record: Record, work: Duration) -> bool {
        let mut unsaved = self.unsaved.lock();
        let mut copy = self.copies.get(key).unwrap_or_default();
        if !Arc::make_mut(&mut copy.records).insert(path, record.clone()) {
            return false;
        }

        if key.leaf.is_stored
            && let Some(day) = unsaved.reserve(key, record.bytes())
        {
            day.records.insert(path, record);
            day.records.written = copy.records.written;
            day.work += work;
        }
        if unsaved.is_half_full() {
            self.wakeup.notify_one();
        }
        self.copies.insert(key.clone(), copy);
        true
    }

    /// Returns the resolution for new aggregates of a leaf, or `None` if they are too large to cache.
    pub(crate) fn resolution(&self, leaf: &LeafKey) -> Option<Resolution> {
        self.oversized.get(leaf).unwrap_or(Some(Resolution::Minutes))
    }

    /// Records that an aggregate of a leaf was too large at `resolution`.
    pub(crate) fn report_oversized(&self, leaf: &LeafKey, resolution: Resolution) {
        if self.resolution(leaf).is_some() {
            self.oversized
                .insert(leaf.clone(), (resolution == Resolution::Minutes).then_some(Resolution::Query));
        }
    }

    fn report_failure(&self, operation: &str, error: &dyn Display) {
        self.failures.inc();
        if self.failure_log.record().is_some() {
            tracing::warn!(%error, "failed to {operation} stored aggregates; repeated queries may be slower");
        }
    }

    pub(crate) fn write_on_drop(&self) -> WriteOnDrop<'_> {
        WriteOnDrop(self)
    }

    /// Waits for the writes in progress. Later ones omit the blocks that have left their table by now.
    pub(crate) async fn finish_writes(&self) {
        drop(self.writing.lock().await);
    }

    /// Writes new records until `token` is cancelled, and then all that remain.
    pub(crate) async fn run_writer(&self, token: CancellationToken) {
        let writer = async {
            while token.run_until_cancelled(timeout(WRITE_INTERVAL, self.wakeup.notified())).await.is_some() {
                self.write_due(MIN_WORK_PER_WRITE).await;
            }
            self.write_due(Duration::ZERO).await;
        };
        let deadline = async {
            token.cancelled().await;
            tokio::time::sleep(STORE_TIMEOUT).await;
        };
        futures::future::select(Box::pin(writer), Box::pin(deadline)).await;
    }

    async fn write_due(&self, min_work: Duration) {
        let _writing = self.writing.lock().await;
        stream::iter(self.take_due(min_work))
            .for_each_concurrent(MAX_CONCURRENT_WRITES, |(key, day)| async move {
                if let Err(error) = self.write(&key, day.records).await {
                    self.report_failure("write", &error);
                }
            })
            .await;
    }

    fn take_due(&self, min_work: Duration) -> Vec<(DayKey, UnsavedDay)> {
        let mut unsaved = self.unsaved.lock();
        let min_work = if unsaved.is_half_full() { Duration::ZERO } else { min_work };
        let due: Vec<_> = unsaved
            .days
            .extract_if(.., |_, day| day.work >= min_work || self.is_older(&day.records, MAX_WRITE_DELAY))
            .collect();
        unsaved.bytes -= due.iter().map(|(_, day)| day.bytes).sum::<usize>();
        due
    }

    /// Adds `new` records to the stored ones.
    async fn write(&self, key: &DayKey, mut new: DayAggregates) -> table::Result<()> {
        let store = AggregateStore::new(&self.catalog, &key.leaf.tenant);
        let mut day = store.read(key.name()).await?;

        // Vacuum erases the records of removed blocks only once, so they must not come back.
        let blocks = self.catalog.view(&key.leaf.tenant).await?.day(key.date).await?;
        day.retain_blocks(&blocks);
        new.retain_blocks(&blocks);
        day.merge(&new);
        day.written = Some(self.clock.now().div_euclid(SECOND));
        store.write(key.name(), &day).await?;

        let _unsaved = self.unsaved.lock();
        if let Some(mut copy) = self.copies.get(key) {
            Arc::make_mut(&mut copy.records).written = day.written;
            self.copies.insert(key.clone(), copy);
        }
        Ok(())
    }

    /// Returns `true` if the object has not been written within `age`.
    fn is_older(&self, day: &DayAggregates, age: Duration) -> bool {
        day.written
            .is_none_or(|written| self.clock.now().div_euclid(SECOND).abs_diff(written) >= age.as_secs())
    }
}

impl Unsaved {
    /// Returns the day with room for a record of `bytes`, unless the writer is too far behind.
    fn reserve(&mut self, key: &DayKey, bytes: usize) -> Option<&mut UnsavedDay> {
        let bytes = if self.days.contains_key(key) { bytes } else { ENTRY_OVERHEAD_BYTES + bytes };
        if self.bytes + bytes > self.max_bytes {
            return None;
        }

        self.bytes += bytes;
        let day = self.days.entry(key.clone()).or_default();
        day.bytes += bytes;
        Some(day)
    }

    fn is_half_full(&self) -> bool {
        self.bytes >= self.max_bytes / 2
    }
}
