//! A single tenant's Delta table: its cached state, and all reads and writes of its Delta log.

mod commit_loop;
mod days;
mod load;
mod maintain;
mod recover;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use object_store::ObjectStore;
use object_store::path::Path;
use parking_lot::Mutex;
use skald_model::TenantId;
use tokio::time::Instant;

use super::config::CatalogConfig;
use super::error::{Error, Result};
use super::metrics::TableMetrics;
use super::snapshot::NO_VERSION;
use super::state::TableState;
use super::view::TableView;
use days::RebaseCheck;
pub(super) use days::{DayCache, new_day_cache};

pub use maintain::MaintenanceReport;
pub(super) use recover::LogScan;
pub use recover::Tombstones;

/// One tenant's table. The methods that access the Delta log are in the submodules `load`, `commit_loop`,
/// `maintain` and `recover`.
#[derive(Debug)]
pub(super) struct TenantTable {
    pub(super) tenant: TenantId,
    path: Path,
    store: Arc<dyn ObjectStore>,
    config: CatalogConfig,
    metrics: TableMetrics,
    cached: Mutex<Option<CachedState>>,
    day_cache: DayCache,
    /// See [`Catalog::set_protecting`](super::Catalog::set_protecting).
    protects: Arc<AtomicBool>,
    /// Allows only one replay of the log for an unreadable checkpoint at a time, because a replay loads all blocks.
    replay_lock: tokio::sync::Mutex<()>,
    /// When this process last looked for a newer checkpoint to base the cached state on.
    last_rebase_check: Mutex<RebaseCheck>,
    /// Set when a part of the checkpoint was unreadable. Loads then verify the entire file, until a load succeeds.
    verifies_checkpoint: AtomicBool,
    refresh_lock: tokio::sync::Mutex<()>,
    /// Sequence numbers of refreshes, used to coalesce concurrent ones.
    last_started_refresh: AtomicU64,
    last_successful_refresh: AtomicU64,
    /// Serializes the commits of this process, so that they do not race each other in the store.
    commit_lock: tokio::sync::Mutex<()>,
    /// When a commit of this process last found its version taken.
    lost_race_at: Mutex<Option<Instant>>,
    /// When a commit of this process last wrote the head file.
    head_written_at: Mutex<Option<Instant>>,
}

/// The latest state that this process has seen.
#[derive(Clone, Debug)]
struct CachedState {
    state: Arc<TableState>,
    /// When the store last confirmed that there is no newer version.
    validated_at: ClockReading,
    /// The version of the latest known checkpoint.
    checkpoint: i64,
}

/// Simultaneous readings of the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug)]
struct ClockReading {
    monotonic: Instant,
    /// Compared with the modification times of log files, which other hosts set.
    wall: SystemTime,
}

impl ClockReading {
    #[expect(clippy::disallowed_methods, reason = "object stores set modification times from the real clock")]
    fn now() -> Self {
        Self { monotonic: Instant::now(), wall: SystemTime::now() }
    }

    fn unix_millis(self) -> i64 {
        self.wall.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64
    }

    /// Returns the later reading of each clock.
    fn latest(self, other: Self) -> Self {
        Self { monotonic: self.monotonic.max(other.monotonic), wall: self.wall.max(other.wall) }
    }

    /// Checks both clocks, because the monotonic clock may stop during suspend and the wall clock may be set back.
    fn elapsed(self) -> Duration {
        self.monotonic.elapsed().max(self.wall.elapsed().unwrap_or_default())
    }
}

impl TenantTable {
    /// Creates a handle for the table at `path` in `store`. Performs no I/O.
    pub(super) fn new(
        config: CatalogConfig,
        tenant: TenantId,
        store: Arc<dyn ObjectStore>,
        path: Path,
        metrics: TableMetrics,
        day_cache: DayCache,
        protects: Arc<AtomicBool>,
    ) -> Self {
        Self {
            tenant,
            path,
            store,
            config,
            metrics,
            cached: Mutex::default(),
            day_cache,
            protects,
            replay_lock: tokio::sync::Mutex::default(),
            last_rebase_check: Mutex::new(RebaseCheck { version: NO_VERSION, at: Instant::now() }),
            verifies_checkpoint: AtomicBool::new(false),
            refresh_lock: tokio::sync::Mutex::default(),
            last_started_refresh: AtomicU64::new(0),
            last_successful_refresh: AtomicU64::new(0),
            commit_lock: tokio::sync::Mutex::default(),
            lost_race_at: Mutex::default(),
            head_written_at: Mutex::default(),
        }
    }

    /// Returns a view that loads the blocks of `state` from this table.
    pub(super) fn view(self: &Arc<Self>, state: Arc<TableState>) -> TableView {
        TableView::new(Arc::clone(self), state)
    }

    /// Returns the cached state unless it is stale.
    pub(super) fn cached(&self) -> Option<Arc<TableState>> {
        self.validated_within(Duration::MAX)
    }

    /// Returns the cached state if it was validated against the store within `max_age`.
    pub(super) fn validated_within(&self, max_age: Duration) -> Option<Arc<TableState>> {
        let cached = self.cached.lock();
        let entry = cached.as_ref()?;
        if self.is_stale(entry) || entry.validated_at.monotonic.elapsed() > max_age {
            return None;
        }
        Some(Arc::clone(&entry.state))
    }

    /// Returns the version of the latest known checkpoint, or [`NO_VERSION`].
    fn checkpoint_version(&self) -> i64 {
        self.cached.lock().as_ref().map_or(NO_VERSION, |entry| entry.checkpoint)
    }

    fn record_checkpoint(&self, version: i64) {
        if let Some(cached) = self.cached.lock().as_mut() {
            cached.checkpoint = cached.checkpoint.max(version);
        }
    }

    /// Returns the cached state, or loads one if there is none.
    pub(super) async fn cached_or_load(&self) -> Result<Arc<TableState>> {
        match self.cached() {
            Some(state) => Ok(state),
            None => self.refresh().await,
        }
    }

    /// Returns a state that includes every commit acknowledged before the call. Concurrent calls are
    /// coalesced into one refresh.
    pub(super) async fn refresh(&self) -> Result<Arc<TableState>> {
        self.refresh_with_max_staleness(Duration::ZERO).await
    }

    /// Like [`Self::refresh`], but accepts a cached state that was validated within `max_staleness`.
    pub(super) fn refresh_with_max_staleness<'a>(
        &'a self,
        max_staleness: Duration,
    ) -> BoxFuture<'a, Result<Arc<TableState>>> {
        Box::pin(async move {
            let started_before_call = self.last_started_refresh.load(Ordering::SeqCst);
            let _guard = self.refresh_lock.lock().await;

            if !max_staleness.is_zero()
                && let Some(state) = self.validated_within(max_staleness)
            {
                return Ok(state);
            }
            // A refresh that started after this call, while it waited for the lock, is recent enough.
            if self.last_successful_refresh.load(Ordering::SeqCst) > started_before_call
                && let Some(state) = self.cached()
            {
                return Ok(state);
            }

            let sequence = self.last_started_refresh.fetch_add(1, Ordering::SeqCst) + 1;
            let started_at = ClockReading::now();
            let state = self.publish(self.read_latest().await?, started_at);
            self.last_successful_refresh.store(sequence, Ordering::SeqCst);
            Ok(state)
        })
    }

    /// Bases the cached state, if there is one, on the latest checkpoint.
    pub(super) async fn reload(&self) -> Result<()> {
        if self.cached().is_some() {
            let started_at = ClockReading::now();
            self.publish(Box::pin(self.load()).await?, started_at);
        }
        Ok(())
    }

    /// Reads the latest state from the store, incrementally if possible.
    async fn read_latest(&self) -> Result<Arc<TableState>> {
        if let Some(cached) = self.cached() {
            let updated = self.catch_up(&cached).await;
            match updated {
                Ok(state) => return Ok(self.rebase_if_due(state).await),
                // Fall back to a full load: a checkpoint may have superseded the commit that cannot be applied.
                Err(Error::Corrupt { .. } | Error::Modified { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        // Boxing keeps the large future of a full load out of the future of every refresh.
        Box::pin(self.load()).await
    }

    /// Caches `state` unless a newer one is already cached. Returns the newer of the two.
    fn publish(&self, state: Arc<TableState>, validated_at: ClockReading) -> Arc<TableState> {
        let mut cached = self.cached.lock();
        if let Some(entry) = cached.as_mut()
            && !self.is_stale(entry)
            && !state.is_newer_than(&entry.state)
        {
            entry.validated_at = entry.validated_at.latest(validated_at);
            return Arc::clone(&entry.state);
        }

        let checkpoint = state.checkpoint.max(cached.as_ref().map_or(NO_VERSION, |entry| entry.checkpoint));
        *cached = Some(CachedState { state: Arc::clone(&state), validated_at, checkpoint });
        state
    }

    /// Returns true if the state must be reloaded instead of updated incrementally: log cleanup may have
    /// deleted the commits after it, so their versions would look unused.
    fn is_stale(&self, cached: &CachedState) -> bool {
        cached.validated_at.elapsed() > self.stale_after()
    }

    fn stale_after(&self) -> Duration {
        self.config.log_retention / 2
    }

    fn encode_error(&self, file: &'static str, error: impl std::fmt::Display) -> Error {
        Error::Encode { file, tenant: self.tenant.clone(), reason: error.to_string() }
    }

    fn conflict(&self, reason: String) -> Error {
        Error::Conflict { tenant: self.tenant.clone(), reason }
    }

    pub(super) fn store_error(&self, operation: &'static str, source: object_store::Error) -> Error {
        Error::Store { operation, tenant: self.tenant.clone(), source: Arc::new(source) }
    }
}
