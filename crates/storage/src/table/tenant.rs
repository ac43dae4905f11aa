//! One tenant's table: the newest snapshot that this process has seen, and everything that reads or writes the table's log.

mod commit_loop;
mod load;
mod maintain;
mod recover;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use object_store::ObjectStore;
use object_store::path::Path;
use parking_lot::Mutex;
use skald_model::TenantId;
use tokio::time::Instant;

use super::config::CatalogConfig;
use super::error::{Error, Result};
use super::metrics::TableMetrics;
use super::snapshot::{NO_VERSION, Snapshot};

pub use maintain::Maintenance;
pub(super) use recover::LogScan;
pub use recover::Tombstones;

/// The table of one tenant. The functions that need its log are in files of their own: `load`, `commit_loop`, `maintain` and
/// `recover`.
#[derive(Debug)]
pub(super) struct TenantTable {
    pub(super) tenant: TenantId,
    path: Path,
    store: Arc<dyn ObjectStore>,
    config: CatalogConfig,
    metrics: TableMetrics,
    known: Mutex<Option<KnownSnapshot>>,
    refreshing: tokio::sync::Mutex<()>,
    /// Number of the newest refresh that began, and of the newest that succeeded.
    begun: AtomicU64,
    succeeded: AtomicU64,
    /// Held by whoever commits: writers of one process queue here instead of racing each other in the store.
    committing: tokio::sync::Mutex<()>,
}

/// The newest snapshot that this process has seen.
#[derive(Clone, Debug)]
struct KnownSnapshot {
    snapshot: Arc<Snapshot>,
    /// The moment at which the store last said that there is nothing newer.
    confirmed: Moment,
    /// The version of the newest checkpoint known.
    checkpoint: i64,
}

/// One moment by the monotonic clock and by the wall clock.
type Moment = (Instant, SystemTime);

/// The moment by this machine's clocks. Files of the log are compared with it, whose times other machines set by theirs.
#[expect(clippy::disallowed_methods, reason = "stores set the times of files by their own clock")]
fn now() -> Moment {
    (Instant::now(), SystemTime::now())
}

fn milliseconds(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as i64)
}

impl TenantTable {
    /// The table at `path` of `store`. Nothing is read yet.
    pub(super) fn new(
        config: CatalogConfig,
        tenant: TenantId,
        store: Arc<dyn ObjectStore>,
        path: Path,
        metrics: TableMetrics,
    ) -> Self {
        Self {
            tenant,
            path,
            store,
            config,
            metrics,
            known: Mutex::default(),
            refreshing: tokio::sync::Mutex::default(),
            begun: AtomicU64::new(0),
            succeeded: AtomicU64::new(0),
            committing: tokio::sync::Mutex::default(),
        }
    }

    /// The newest snapshot that this process has seen, if it is not too old to build on.
    pub(super) fn known(&self) -> Option<Arc<Snapshot>> {
        self.known.lock().as_ref().filter(|k| !self.is_stale(k)).map(|k| Arc::clone(&k.snapshot))
    }

    /// The known snapshot, if the store has said at most so long ago that there is nothing newer.
    pub(super) fn confirmed_within(&self, age: Duration) -> Option<Arc<Snapshot>> {
        let known = self.known.lock();
        let known = known.as_ref().filter(|k| !self.is_stale(k) && k.confirmed.0.elapsed() <= age)?;
        Some(Arc::clone(&known.snapshot))
    }

    /// The version of the newest checkpoint known; [`NO_VERSION`] if none is.
    fn checkpoint(&self) -> i64 {
        self.known.lock().as_ref().map_or(NO_VERSION, |k| k.checkpoint)
    }

    fn set_checkpoint(&self, version: i64) {
        if let Some(known) = self.known.lock().as_mut() {
            known.checkpoint = known.checkpoint.max(version);
        }
    }

    /// The known snapshot, or one from the store if none is known.
    pub(super) async fn known_or_load(&self) -> Result<Arc<Snapshot>> {
        match self.known() {
            Some(snapshot) => Ok(snapshot),
            None => self.refresh().await,
        }
    }

    /// A snapshot that is at least as new as the table was when this was called. Callers that come together
    /// share one look at the store.
    pub(super) async fn refresh(&self) -> Result<Arc<Snapshot>> {
        self.refresh_trusting(Duration::ZERO).await
    }

    /// The same, but a snapshot that somebody else has got meanwhile is new enough if the store has said at most `trust` ago that there
    /// is nothing newer.
    pub(super) async fn refresh_trusting(&self, trust: Duration) -> Result<Arc<Snapshot>> {
        let arrived = self.begun.load(Ordering::SeqCst);
        let _turn = self.refreshing.lock().await;
        if !trust.is_zero()
            && let Some(snapshot) = self.confirmed_within(trust)
        {
            return Ok(snapshot);
        }
        if self.succeeded.load(Ordering::SeqCst) > arrived
            && let Some(snapshot) = self.known()
        {
            return Ok(snapshot);
        }
        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let asked = now();
        let followed = match self.known() {
            Some(known) => Some(self.catch_up(&known).await),
            None => None,
        };
        let (snapshot, checkpoint) = match followed {
            // A checkpoint may have superseded the commit that cannot be applied.
            None | Some(Err(Error::Damaged { .. } | Error::Modified { .. })) => Box::pin(self.load()).await?,
            Some(followed) => (followed?, NO_VERSION),
        };
        let snapshot = self.publish(snapshot, asked, checkpoint);
        self.succeeded.store(number, Ordering::SeqCst);
        Ok(snapshot)
    }

    /// Makes `snapshot` the known one unless a newer one is. Returns the newer of both.
    fn publish(&self, snapshot: Arc<Snapshot>, confirmed: Moment, checkpoint: i64) -> Arc<Snapshot> {
        let mut known = self.known.lock();
        match known.as_mut() {
            Some(k) if !self.is_stale(k) && k.snapshot.version >= snapshot.version => {
                k.confirmed = (k.confirmed.0.max(confirmed.0), k.confirmed.1.max(confirmed.1));
                Arc::clone(&k.snapshot)
            }
            _ => {
                let checkpoint = checkpoint.max(known.as_ref().map_or(NO_VERSION, |k| k.checkpoint));
                *known = Some(KnownSnapshot { snapshot: Arc::clone(&snapshot), confirmed, checkpoint });
                snapshot
            }
        }
    }

    /// Returns true if a snapshot has to be loaded anew: the commits that follow on it may have been removed from the log,
    /// and their numbers look free. Two clocks are asked, as one may stand still while the machine sleeps, and the other
    /// may be set back.
    fn is_stale(&self, known: &KnownSnapshot) -> bool {
        let by_wall = known.confirmed.1.elapsed().unwrap_or_default();
        known.confirmed.0.elapsed().max(by_wall) > self.stale_after()
    }

    fn stale_after(&self) -> Duration {
        self.config.log_retention / 2
    }

    pub(super) fn failed(&self, what: &'static str, source: object_store::Error) -> Error {
        Error::Store { what, tenant: self.tenant.clone(), source: Arc::new(source) }
    }
}
