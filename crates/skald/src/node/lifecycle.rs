//! Graceful shutdown: leaving the cluster either permanently, after flushing all entries, or for a restart.
//!
//! The *registry* in the object store lists every ingester that may hold unflushed entries, so that queries
//! notice when one is missing. An ingester therefore deregisters only after it has flushed everything.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use skald_api::cluster::Lifecycle;
use skald_ingester::Ingester;
use skald_model::{Error, Result};
use skald_rpc::Ingester as _;
use tokio::sync::{Mutex, Notify};

use super::cluster::Cluster;

/// A marker file in the WAL directory. If it exists, the next shutdown flushes and deregisters the ingester.
const SHUTDOWN_MARKER: &str = "shutdown-prepared";
/// Delay between flush attempts.
const FLUSH_RETRY_DELAY: Duration = Duration::from_millis(200);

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
        let unregister = self.cluster.as_ref().is_some_and(|c| c.lifecycler().unregister_on_shutdown);
        self.leave(unregister || self.is_shutdown_prepared()).await;
    }

    /// Leaves the cluster and, with `flush`, flushes all entries. Queries are still served meanwhile. Only
    /// the first call has an effect.
    async fn leave(&self, flush: bool) {
        let mut has_left = self.has_left.lock().await;
        if std::mem::replace(&mut *has_left, true) {
            return;
        }
        if let Some(cluster) = &self.cluster {
            cluster.begin_leaving().await;
        }
        let mut has_unflushed = false;
        if let Some(ingester) = &self.ingester {
            // A standalone process that does not flush can accept pushes until its server stops.
            if flush || self.cluster.is_some() {
                ingester.reject_pushes();
            }
            has_unflushed = !(flush && self.flush_all(ingester).await);
        }
        if let Some(cluster) = &self.cluster {
            if let Some(ingester) = &self.ingester
                && !has_unflushed
                && let Err(error) = deregister(cluster, ingester).await
            {
                tracing::warn!(error = format!("{error:#}"), "ingester remains registered in the cluster");
                has_unflushed = true;
            }
            cluster.finish_leaving(has_unflushed).await;
        }
        if flush
            && !has_unflushed
            && self.marker.exists()
            && let Err(error) = std::fs::remove_file(&self.marker)
        {
            tracing::warn!(%error, file = %self.marker.display(), "failed to remove shutdown marker");
        }
    }

    /// Flushes until no entries remain. Returns `false` on timeout or if the object store is unreachable.
    async fn flush_all(&self, ingester: &Ingester) -> bool {
        let flushing = async {
            loop {
                match ingester.flush(None).await {
                    // A push that was accepted earlier may have been applied after the flush started.
                    Ok(()) if is_fully_flushed(ingester).await => return,
                    Ok(()) => {}
                    Err(error) => tracing::warn!(%error, "failed to flush, retrying"),
                }
                tokio::time::sleep(FLUSH_RETRY_DELAY).await;
            }
        };
        let reason = tokio::select! {
            result = tokio::time::timeout(self.flush_timeout, flushing) => match result {
                Ok(()) => return true,
                Err(_) => format!("timed out after {:?} (ingester.lifecycler.shutdown_timeout)", self.flush_timeout),
            },
            error = ingester.wait_for_store_outage() => error.message,
        };
        tracing::error!(
            reason,
            "failed to flush all entries; restart this ingester with the same WAL to recover them"
        );
        false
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

    async fn shutdown(&self, flush: bool, terminate: bool) -> Result<()> {
        tracing::info!(flush, terminate, "shutting down ingester on request");
        self.leave(flush).await;
        if terminate {
            self.terminate.notify_one();
        }
        Ok(())
    }
}
