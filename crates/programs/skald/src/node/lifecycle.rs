//! Graceful shutdown: leaving the cluster either permanently, after flushing all entries, or for a restart.
//!
//! Queries notice that an ingester is missing only if it is in the ingester registry. An ingester therefore
//! deregisters only after it has flushed everything.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use skald_api::cluster::{Lifecycle, ShutdownOptions};
use skald_ingester::Ingester;
use skald_model::{Error, Result};
use skald_rpc::Ingester as _;
use tokio::sync::{Mutex, Notify};

use super::cluster::{Cluster, Departure};

/// A marker file in the WAL directory. If it exists, the next shutdown flushes and deregisters the ingester.
const SHUTDOWN_MARKER: &str = "shutdown-prepared";
/// Delay between flush attempts.
const FLUSH_RETRY_DELAY: Duration = Duration::from_millis(200);

/// What the ingester does with its unflushed entries when the process leaves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LeaveMode {
    /// Flush them and deregister, so that the process need not return.
    Permanent,
    /// Keep them in the WAL.
    Restart,
}

/// Removes this process from the cluster, at exit or on a request to the shutdown API.
pub(super) struct ShutdownHandler {
    ingester: Option<Arc<Ingester>>,
    cluster: Option<Arc<Cluster>>,
    marker: PathBuf,
    /// Timeout for flushing all entries.
    flush_timeout: Duration,
    /// Notified when a shutdown request also terminates the process.
    terminate: Arc<Notify>,
    has_left: Mutex<bool>,
}

impl ShutdownHandler {
    pub(super) fn new(
        ingester: Option<Arc<Ingester>>,
        cluster: Option<Arc<Cluster>>,
        config: &skald_ingester::Config,
        terminate: Arc<Notify>,
    ) -> Self {
        Self {
            ingester,
            cluster,
            marker: config.wal.dir.join(SHUTDOWN_MARKER),
            flush_timeout: config.lifecycler.shutdown_timeout,
            terminate,
            has_left: Mutex::new(false),
        }
    }

    /// Leaves the cluster at process exit. Flushes first if `unregister_on_shutdown` is set or the marker
    /// file exists.
    pub(super) async fn on_exit(&self) {
        let unregisters =
            self.cluster.as_ref().is_some_and(|cluster| cluster.lifecycler().unregister_on_shutdown);
        if unregisters || self.is_shutdown_prepared() {
            self.leave(LeaveMode::Permanent).await;
        } else {
            self.leave(LeaveMode::Restart).await;
        }
    }

    /// Leaves the cluster. Queries are still served meanwhile. Only the first call has an effect.
    async fn leave(&self, mode: LeaveMode) {
        let mut has_left = self.has_left.lock().await;
        if *has_left {
            return;
        }
        *has_left = true;

        if let Some(cluster) = &self.cluster {
            cluster.begin_leaving().await;
        }
        let departure = match &self.ingester {
            Some(ingester) => self.retire_ingester(ingester, mode).await,
            None => Departure::Flushed,
        };
        if let Some(cluster) = &self.cluster {
            cluster.finish_leaving(departure).await;
        }

        let has_left_for_good = mode == LeaveMode::Permanent && departure == Departure::Flushed;
        if has_left_for_good
            && self.marker.exists()
            && let Err(error) = std::fs::remove_file(&self.marker)
        {
            tracing::warn!(%error, file = %self.marker.display(), "failed to remove shutdown marker");
        }
    }

    /// Stops the pushes to `ingester` and, unless it is to restart, flushes and deregisters it.
    async fn retire_ingester(&self, ingester: &Ingester, mode: LeaveMode) -> Departure {
        // A standalone process that does not flush can accept pushes until its server stops.
        if mode == LeaveMode::Permanent || self.cluster.is_some() {
            ingester.reject_pushes();
        }
        if mode == LeaveMode::Restart {
            return Departure::Unflushed;
        }

        if let Err(error) = self.flush_all(ingester).await {
            tracing::error!(
                reason = error.message,
                "failed to flush all entries; restart this ingester with the same WAL to recover them"
            );
            return Departure::Unflushed;
        }

        if let Some(cluster) = &self.cluster
            && let Err(error) = deregister(cluster, ingester).await
        {
            tracing::warn!(error = format!("{error:#}"), "ingester remains registered in the cluster");
            return Departure::Unflushed;
        }
        Departure::Flushed
    }

    /// Flushes until no entries remain. Fails on timeout, or if the object store is unreachable.
    async fn flush_all(&self, ingester: &Ingester) -> Result<()> {
        let timeout = self.flush_timeout;
        tokio::select! {
            result = tokio::time::timeout(timeout, flush_until_empty(ingester)) => result.map_err(|_| {
                Error::unavailable(format!("timed out after {timeout:?} (ingester.lifecycler.shutdown_timeout)"))
            }),
            error = ingester.wait_for_store_outage() => Err(error),
        }
    }
}

async fn flush_until_empty(ingester: &Ingester) {
    loop {
        match ingester.flush(None).await {
            // A push that was accepted earlier may have been applied after the flush started.
            Ok(()) if is_fully_flushed(ingester).await => return,
            Ok(()) => {}
            Err(error) => tracing::warn!(%error, "failed to flush, retrying"),
        }
        tokio::time::sleep(FLUSH_RETRY_DELAY).await;
    }
}

/// Deregisters the ingester. Aborts if the object store, which holds the registry, is unreachable.
async fn deregister(cluster: &Cluster, ingester: &Ingester) -> anyhow::Result<()> {
    tokio::select! {
        result = cluster.deregister() => result,
        error = ingester.wait_for_store_outage() => Err(anyhow::anyhow!(error.message)),
    }
}

async fn is_fully_flushed(ingester: &Ingester) -> bool {
    // `oldest_stamp` is the receive time of the oldest unflushed push.
    ingester.flush_progress().await.is_ok_and(|progress| progress.oldest_stamp.is_none())
}

#[async_trait]
impl Lifecycle for ShutdownHandler {
    fn is_shutdown_prepared(&self) -> bool {
        self.marker.exists()
    }

    async fn prepare_shutdown(&self, prepared: bool) -> Result<()> {
        let result = if prepared {
            skald_runtime::replace_file(&self.marker, b"")
        } else {
            match std::fs::remove_file(&self.marker) {
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
                other => other,
            }
        };
        result.map_err(|e| Error::internal(format!("{}: {e}", self.marker.display())))
    }

    async fn shutdown(&self, options: ShutdownOptions) -> Result<()> {
        let ShutdownOptions { flush, terminate } = options;
        tracing::info!(flush, terminate, "shutting down ingester on request");
        self.leave(if flush { LeaveMode::Permanent } else { LeaveMode::Restart }).await;
        if terminate {
            self.terminate.notify_one();
        }
        Ok(())
    }
}
