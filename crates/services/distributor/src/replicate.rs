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
//!
//! An ingester that was slow or failed is a [suspect](skald_cluster::health), and is left out while the others form a
//! quorum. Deliveries to a hung ingester would otherwise use up the background budget, and then hold up every push.

mod quorum;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use skald_cluster::View;
use skald_model::{Batch, Error, Kind, PushStamp, Result, TenantId};
use skald_rpc::Rejections;
use skald_rpc::batch::CompressedBatch;
use skald_rpc::ingester::{IngesterPush, WriteQuorum};
use skald_runtime::memory::{MemoryBudget, Reservation};
use skald_runtime::pool::{MAX_INLINE_BYTES, WorkPool};
use skald_runtime::{LogThrottle, Tasks};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::Instrument as _;

use self::quorum::{Delivery, Quorum};
use crate::Config;
use crate::metrics::ReplicationMetrics;

/// Delay before retrying a failed replica.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long shutdown waits for acknowledged pushes to reach their remaining replicas.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// Replicates batches to ingesters.
pub(crate) struct Replicator {
    tasks: Tasks,
    hedge_after: Duration,
    write_through: bool,
    /// Bounds the memory of pushes that are still in flight after their request has ended.
    background_budget: MemoryBudget,
    /// Compresses large batches.
    pool: Arc<WorkPool>,
    metrics: ReplicationMetrics,
    quorum_warning: Arc<LogThrottle>,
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
    /// Failure to reach a quorum is retryable. `Kind::StaleStamp` means that the receive time in `stamp` is not
    /// after the tenant's latest delete request, so the caller must retry with a later time.
    #[tracing::instrument(name = "distributor::replicate", level = "trace", skip_all)]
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
            && view.write_quorum().size == 1
        {
            let push = IngesterPush {
                tenant: tenant.clone(),
                stamp,
                batch: compress(&self.pool, tenant, batch, CompressedBatch::unreplicated).await?,
                write_through: false,
                write_quorum: WriteQuorum::ONE,
                assumed_zone: view.quorums().zone(&only.name).to_owned(),
            };
            return only.service.push(push).await;
        }

        let shuffle_shard = view.shuffle_shard(tenant, shard_size);
        let replicas =
            batch.streams.iter().map(|stream| view.replicas(stream.id, shuffle_shard.as_ref())).collect();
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
            compressed: None,
            memory_bytes: 0,
        };

        let (reply_tx, reply_rx) = oneshot::channel();
        let span = tracing::Span::current();
        self.tasks.spawn("distributor-push", move |_| task.run(reply_tx).instrument(span));
        reply_rx.await.map_err(|_| Error::unavailable("distributor is shutting down; retry the push"))?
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
    quorum_warning: Arc<LogThrottle>,
    /// The whole batch, once an ingester needs it.
    compressed: Option<CompressedBatch>,
    /// Memory used by the batch and by its compressed forms.
    memory_bytes: usize,
}

type InFlight = FuturesUnordered<BoxFuture<'static, DeliveryResult>>;

/// An ingester's response to the delivery `id`.
struct DeliveryResult {
    id: usize,
    result: Result<Rejections>,
}

/// What wakes up a [`ReplicationTask`].
enum Event {
    Response(DeliveryResult),
    CallerCancelled,
    HedgeTimeout,
}

/// The caller's channel, until the response is sent.
struct Responder(Option<oneshot::Sender<Result<Rejections>>>);

impl Responder {
    fn is_pending(&self) -> bool {
        self.0.is_some()
    }

    fn respond(&mut self, response: Result<Rejections>) {
        if let Some(sender) = self.0.take() {
            // The caller may have been cancelled.
            let _ = sender.send(response);
        }
    }

    /// Completes when the caller drops its receiver. Never completes once the response has been sent.
    async fn cancelled(&mut self) {
        match &mut self.0 {
            Some(sender) => sender.closed().await,
            None => std::future::pending().await,
        }
    }
}

impl ReplicationTask {
    /// Sends deliveries until none is in flight, and responds on `reply_tx` as soon as the outcome is known.
    async fn run(mut self, reply_tx: oneshot::Sender<Result<Rejections>>) {
        let mut responder = Responder(Some(reply_tx));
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
                let may_respond = in_flight.is_empty() || self.try_reserve_once(&mut reservation);
                if may_respond && responder.is_pending() {
                    responder.respond(Ok(self.quorum.rejections()));
                }
            }
            if in_flight.is_empty() {
                break;
            }

            let event = tokio::select! {
                biased;
                Some(response) = in_flight.next() => Event::Response(response),
                // Cancellation no longer matters once the background budget covers the push.
                () = responder.cancelled(), if reservation.is_none() => Event::CallerCancelled,
                () = &mut hedge_timer, if is_timer_armed => Event::HedgeTimeout,
            };
            match event {
                Event::Response(DeliveryResult { result: Err(error), .. })
                    if matches!(error.kind, Kind::StaleStamp(_)) && responder.is_pending() =>
                {
                    // This replica knows of a delete request that would wrongly apply to the push. The other
                    // replicas may not know of it yet, so even a quorum of them must not acknowledge the push.
                    responder.respond(Err(error));
                    return;
                }
                Event::Response(DeliveryResult { id, result }) => self.quorum.record_result(id, result),
                Event::CallerCancelled => {
                    // The request no longer accounts for this memory. The push is unacknowledged, so it can
                    // be dropped if the budget is exhausted.
                    if !self.try_reserve_once(&mut reservation) {
                        return;
                    }
                }
                Event::HedgeTimeout => {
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
            let hedged = deliveries.iter().filter(|delivery| !delivery.write_through).count();
            self.metrics.hedged_pushes.inc_by(hedged as u64);
            self.send(deliveries, &mut in_flight).await;
        }

        if responder.is_pending() {
            responder.respond(Err(self.quorum.failure()));
        }
        drop(reservation);
    }

    /// Charges the push to the background budget, unless it already is. Returns `false` if it does not fit.
    fn try_reserve_once(&self, reservation: &mut Option<Reservation>) -> bool {
        if reservation.is_none() {
            *reservation = self.background_budget.try_reserve(self.memory_bytes);
        }
        reservation.is_some()
    }

    async fn send(&mut self, deliveries: Vec<Delivery>, in_flight: &mut InFlight) {
        for Delivery { id, ingester, stream_mask, is_retry, write_through } in deliveries {
            if write_through {
                self.metrics.write_through_pushes.inc();
                if self.quorum_warning.record().is_some() {
                    tracing::warn!(
                        "too few ingesters for a write quorum, falling back to write-through with higher push latency \
                         (distributor.write_through)"
                    );
                }
            }

            let batch = match self.sub_batch(stream_mask).await {
                Ok(batch) => batch,
                Err(error) => {
                    in_flight.push(Box::pin(std::future::ready(DeliveryResult { id, result: Err(error) })));
                    continue;
                }
            };

            let member = &self.view.ingesters()[ingester];
            let push = IngesterPush {
                tenant: self.tenant.clone(),
                stamp: self.stamp,
                batch,
                write_through,
                write_quorum: self.view.write_quorum(),
                assumed_zone: self.view.quorums().zone(&member.name).to_owned(),
            };
            let service = member.service.clone();
            in_flight.push(Box::pin(async move {
                if is_retry {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                DeliveryResult { id, result: service.push(push).await }
            }));
        }
    }

    /// Returns the streams selected by `stream_mask`. The ingesters that get all streams share one compressed batch.
    async fn sub_batch(&mut self, stream_mask: Vec<bool>) -> Result<CompressedBatch> {
        let is_whole = stream_mask.iter().all(|included| *included);
        if is_whole && let Some(compressed) = &self.compressed {
            return Ok(compressed.clone());
        }

        let select = move |batch: Arc<Batch>| {
            if is_whole {
                batch.into()
            } else {
                CompressedBatch::new(&batch.encode(|index| stream_mask[index]))
            }
        };
        let compressed = compress(&self.pool, &self.tenant, self.batch.clone(), select).await?;
        self.memory_bytes += compressed.bytes().len();
        if is_whole {
            self.compressed = Some(compressed.clone());
        }
        Ok(compressed)
    }
}

/// Calls `work`, on a thread of `pool` unless the batch is small.
async fn compress(
    pool: &WorkPool,
    tenant: &TenantId,
    batch: Arc<Batch>,
    work: impl FnOnce(Arc<Batch>) -> CompressedBatch + Send + 'static,
) -> Result<CompressedBatch> {
    // Compressing takes several times as long as the scans for which that limit is meant.
    let is_small = batch.entries.memory_bytes() <= MAX_INLINE_BYTES / 4;
    pool.run_inline_if(is_small, tenant, move |_| Ok(work(batch))).await
}

#[cfg(test)]
mod tests;
