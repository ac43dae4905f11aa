//! Quorum replication: sends each ingester its streams, and responds once every stream has a write quorum.
//!
//! Each push runs in its own task, which outlives both a cancelled caller and the response, until all
//! replicas have responded. While the client's request is open, the push's memory is charged to that request.
//! A task that outlives the request must instead reserve this memory from the *background budget*.
//!
//! If a slow or failed replica puts a stream's quorum at risk, a hedged request goes to the next ingester on
//! the ring. If there is none, the failed replica is retried. All *deliveries* (requests to ingesters) of a
//! push carry the same ID, in its [`PushStamp`], which lets ingesters deduplicate them. If no quorum is
//! reachable, the push falls back to write-through: one ingester commits it to the table (see [`quorum`]).

mod quorum;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use skald_cluster::View;
use skald_model::{Batch, Error, Kind, PushStamp, Result, TenantId};
use skald_rpc::Rejections;
use skald_rpc::ingester::IngesterPush;
use skald_runtime::Tasks;
use skald_runtime::memory::MemoryBudget;
use skald_runtime::pool::{Cancellation, MAX_INLINE_BYTES, WorkPool};
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::quorum::{Delivery, Quorum};
use crate::Config;
use crate::metrics::ReplicationMetrics;

/// Delay before retrying a failed replica.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Minimum interval between warnings about a missing write quorum.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How long shutdown waits for acknowledged pushes to reach their remaining replicas.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// Replicates batches to ingesters.
pub(crate) struct Replicator {
    tasks: Tasks,
    hedge_after: Duration,
    write_through: bool,
    /// Bounds the memory of pushes that are still in flight after their request has ended.
    background_budget: MemoryBudget,
    /// Splits large batches by ingester.
    pool: Arc<WorkPool>,
    metrics: ReplicationMetrics,
    quorum_warning: Arc<QuorumWarning>,
}

impl Replicator {
    pub(crate) fn new(config: &Config, pool: Arc<WorkPool>, metrics: ReplicationMetrics) -> Self {
        Self {
            tasks: Tasks::new(),
            hedge_after: config.hedge_after,
            write_through: config.write_through,
            background_budget: MemoryBudget::new(config.max_background_bytes),
            pool,
            metrics,
            quorum_warning: Arc::default(),
        }
    }

    /// Stores `batch` on the replicas of its streams, chosen from a tenant shard of `shard_size` ingesters (0
    /// means all). Returns once every entry is on a write quorum, committed to the table, or rejected.
    ///
    /// # Errors
    ///
    /// Failure to reach a quorum is retryable. After `Kind::StaleStamp`, the push needs a new stamp.
    pub(crate) async fn replicate(
        &self,
        view: &Arc<View>,
        tenant: &TenantId,
        stamp: PushStamp,
        batch: Arc<Batch>,
        shard_size: usize,
    ) -> Result<Rejections> {
        if view.writable_count() == 0 {
            return Err(Error::unavailable("no ingester is accepting pushes yet; retry the push"));
        }
        // Fast path: a single unreplicated ingester needs no quorum tracking.
        if let [only] = view.ingesters()
            && view.write_quorum() == 1
        {
            let push =
                IngesterPush { tenant: tenant.clone(), stamp, batch, write_through: false, write_quorum: 1 };
            return only.service.push(push).await;
        }
        let shuffle_shard = view.shuffle_shard(tenant, shard_size);
        let replicas = batch.streams.iter().map(|s| view.replicas(s.id, shuffle_shard.as_ref())).collect();
        let task = ReplicationTask {
            quorum: Quorum::new(view.clone(), &batch.streams, replicas, self.write_through),
            view: view.clone(),
            tenant: tenant.clone(),
            stamp,
            batch,
            hedge_after: self.hedge_after,
            background_budget: self.background_budget.clone(),
            pool: self.pool.clone(),
            metrics: self.metrics.clone(),
            quorum_warning: self.quorum_warning.clone(),
            memory_bytes: 0,
        };
        let (reply_tx, reply_rx) = oneshot::channel();
        self.tasks.spawn("distributor-push", move |_| task.run(reply_tx));
        let shutting_down = |_| Err(Error::unavailable("distributor is shutting down; retry the push"));
        reply_rx.await.unwrap_or_else(shutting_down)
    }

    /// Waits up to [`SHUTDOWN_TIMEOUT`] for in-flight pushes to finish.
    pub(crate) async fn shutdown(&self) {
        self.tasks.shutdown(SHUTDOWN_TIMEOUT).await;
    }
}

/// Drives the replication of one push.
struct ReplicationTask {
    quorum: Quorum,
    view: Arc<View>,
    tenant: TenantId,
    stamp: PushStamp,
    batch: Arc<Batch>,
    hedge_after: Duration,
    background_budget: MemoryBudget,
    pool: Arc<WorkPool>,
    metrics: ReplicationMetrics,
    quorum_warning: Arc<QuorumWarning>,
    /// Memory used by the batch and by the sub-batches copied from it.
    memory_bytes: usize,
}

/// Deliveries that each resolve to their ID and the ingester's response.
type InFlight = FuturesUnordered<BoxFuture<'static, (usize, Result<Rejections>)>>;

impl ReplicationTask {
    async fn run(mut self, reply_tx: oneshot::Sender<Result<Rejections>>) {
        let mut reply_tx = Some(reply_tx);
        let mut reservation = None;
        let mut in_flight = InFlight::new();
        self.memory_bytes = self.batch.entries.memory_bytes();
        let initial = self.quorum.initial_deliveries();
        self.send(initial, &mut in_flight).await;
        let mut hedge_timer = std::pin::pin!(tokio::time::sleep(self.hedge_after));
        let mut is_timer_armed = true;
        loop {
            if self.quorum.is_decided() {
                // Backpressure: respond early only if the background budget covers the remaining deliveries.
                if reservation.is_none() && !in_flight.is_empty() {
                    reservation = self.background_budget.try_reserve(self.memory_bytes);
                }
                if (reservation.is_some() || in_flight.is_empty())
                    && let Some(reply_tx) = reply_tx.take()
                {
                    // The caller may have been cancelled.
                    let _ = reply_tx.send(Ok(self.quorum.rejections()));
                }
            }
            if in_flight.is_empty() {
                break;
            }
            tokio::select! {
                biased;
                Some((id, result)) = in_flight.next() => match result {
                    Err(error @ Error { kind: Kind::StaleStamp(_), .. }) if reply_tx.is_some() => {
                        // The other replicas may not know the delete request, so their responses do not count.
                        let _ = reply_tx.map(|reply_tx| reply_tx.send(Err(error)));
                        return;
                    }
                    result => self.quorum.record_result(id, result),
                },
                () = caller_cancelled(&mut reply_tx), if reservation.is_none() => {
                    // The request no longer accounts for this memory. The push is unacknowledged, so it can
                    // be dropped if the budget is exhausted.
                    reservation = self.background_budget.try_reserve(self.memory_bytes);
                    if reservation.is_none() {
                        return;
                    }
                }
                () = &mut hedge_timer, if is_timer_armed => {
                    // Mark the unanswered deliveries as slow, and those that were slow already as
                    // unresponsive. The timer must fire again only if some delivery has just become slow.
                    is_timer_armed = self.quorum.age_pending();
                    hedge_timer.as_mut().reset(Instant::now() + self.hedge_after);
                }
            }
            let deliveries = self.quorum.next_deliveries();
            if !deliveries.is_empty() {
                hedge_timer.as_mut().reset(Instant::now() + self.hedge_after);
                is_timer_armed = true;
            }
            self.metrics.hedged_pushes.inc_by(deliveries.iter().filter(|d| !d.write_through).count() as u64);
            self.send(deliveries, &mut in_flight).await;
        }
        if let Some(reply_tx) = reply_tx {
            let _ = reply_tx.send(Err(self.quorum.failure()));
        }
        drop(reservation);
    }

    async fn send(&mut self, deliveries: Vec<Delivery>, in_flight: &mut InFlight) {
        for Delivery { id, ingester, stream_mask, is_retry, write_through } in deliveries {
            if write_through {
                self.metrics.write_through_pushes.inc();
                self.quorum_warning.log();
            }
            let batch = match self.sub_batch(stream_mask).await {
                Ok(batch) => batch,
                Err(error) => {
                    in_flight.push(Box::pin(std::future::ready((id, Err(error)))));
                    continue;
                }
            };
            let push = IngesterPush {
                tenant: self.tenant.clone(),
                stamp: self.stamp,
                batch,
                write_through,
                write_quorum: self.view.write_quorum(),
            };
            let service = self.view.ingesters()[ingester].service.clone();
            in_flight.push(Box::pin(async move {
                if is_retry {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                (id, service.push(push).await)
            }));
        }
    }

    /// Returns the streams selected by `stream_mask`. Copies them unless the whole batch is selected.
    async fn sub_batch(&mut self, stream_mask: Vec<bool>) -> Result<Arc<Batch>> {
        if stream_mask.iter().all(|included| *included) {
            return Ok(self.batch.clone());
        }
        let batch = self.batch.clone();
        let is_small = self.batch.entries.memory_bytes() <= MAX_INLINE_BYTES;
        let select = move |_: &Cancellation| Ok(select_streams(&batch, &stream_mask));
        let (selected, _) = self.pool.run_inline_if(is_small, &self.tenant, select).await?;
        self.memory_bytes += selected.entries.memory_bytes();
        Ok(Arc::new(selected))
    }
}

/// Rate-limited warning about a missing write quorum.
#[derive(Default)]
struct QuorumWarning(Mutex<Option<Instant>>);

impl QuorumWarning {
    fn log(&self) {
        let mut last_logged = self.0.lock();
        if last_logged.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *last_logged = Some(Instant::now());
            tracing::warn!(
                "too few ingesters for a write quorum, falling back to write-through with higher push latency \
                 (distributor.write_through)"
            );
        }
    }
}

/// Completes when the caller drops its receiver. Never completes once the response has been sent.
async fn caller_cancelled(reply_tx: &mut Option<oneshot::Sender<Result<Rejections>>>) {
    match reply_tx {
        Some(reply_tx) => reply_tx.closed().await,
        None => std::future::pending().await,
    }
}

/// Copies the streams selected by `stream_mask` into a new batch.
fn select_streams(batch: &Batch, stream_mask: &[bool]) -> Batch {
    let mut mask = stream_mask.iter();
    batch.select(|_| mask.next() == Some(&true))
}

#[cfg(test)]
mod tests;
