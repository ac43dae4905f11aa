//! Flush workers: write sealed memtables to the table, with retries and bounded concurrency.
//!
//! With replication, one replica of each stream is responsible for
//! flushing it, and the others take over only after a delay (see [`crate::takeover`]). Each commit writes one
//! [`FlushPart`]: the streams of a memtable that are *due*, meaning that it is this replica's turn to flush
//! them.
//!
//! Before it writes, the worker checks what the table already has: this ingester's own [watermark](crate::wal),
//! and the [push lists](crate::push_lists) of other replicas.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use skald_model::{Error, Kind, Result, TenantId};
use skald_runtime::{Backoff, CancellationToken};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::Instant;

use crate::config::Config;
use crate::core::Core;
use crate::table::FlushPart;
use crate::takeover::TakeoverDelay;
use crate::tenant::{DuePart, FlushProgress, Refresh, SealReason, Tenant};
use crate::wal::Lsn;

/// Backoff delay after the first failure.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Minimum and maximum interval between table polls while waiting for other replicas to flush.
const POLL_INTERVAL_BOUNDS: RangeInclusive<Duration> = Duration::from_millis(300)..=Duration::from_secs(5);
/// Replaces [`POLL_INTERVAL_BOUNDS`] under memory pressure.
const URGENT_POLL_INTERVAL_BOUNDS: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_millis(500);
/// Within its bounds, the poll interval is the age of the newest sealed memtable divided by this number.
const POLL_AGE_DIVISOR: u32 = 4;

/// How long `POST /flush` waits before it responds with the data that is still unflushed.
const FLUSH_WAIT: Duration = Duration::from_secs(60);
/// Maximum number of per-tenant failures listed in one error.
const MAX_REPORTED_FAILURES: usize = 5;

/// Tenants that are due for a flush. Shared by all workers.
pub(crate) type FlushQueue = Arc<tokio::sync::Mutex<UnboundedReceiver<Arc<Tenant>>>>;

/// A large flush needs this many times the memory of a small one, which takes one permit.
const PERMITS_PER_LARGE_FLUSH: u32 = 8;

/// Limits concurrent flushes to bound the memory of blocks being built. Small flushes mostly wait for the
/// object store, so more of them may run concurrently.
#[derive(Debug)]
pub(crate) struct FlushLimiter {
    semaphore: Semaphore,
    /// Parts with fewer bytes of lines and metadata count as small.
    small_part_bytes: u64,
}

impl FlushLimiter {
    pub(crate) fn new(config: &Config) -> Self {
        let small_part_bytes = config.max_memtable_bytes() / u64::from(PERMITS_PER_LARGE_FLUSH);
        Self { semaphore: Semaphore::new(worker_count(config)), small_part_bytes }
    }

    async fn acquire(&self, part: &FlushPart) -> Option<SemaphorePermit<'_>> {
        let bytes: u64 =
            part.memtable.streams().iter().map(|stream| stream.bytes + stream.metadata_bytes).sum();
        let permits = if bytes < self.small_part_bytes { 1 } else { PERMITS_PER_LARGE_FLUSH };
        // The semaphore is never closed.
        self.semaphore.acquire_many(permits).await.ok()
    }
}

/// Returns the number of flush workers: enough to use all permits for small flushes.
pub(crate) fn worker_count(config: &Config) -> usize {
    config.concurrent_flushes.max(1).saturating_mul(PERMITS_PER_LARGE_FLUSH as usize)
}

/// Flushes queued tenants, one part at a time, until canceled.
///
/// Cancellation may leave a commit's outcome unknown. The next startup resolves it from the watermark.
pub(crate) async fn run_worker(core: Arc<Core>, queue: FlushQueue, token: CancellationToken) {
    loop {
        let next = async { queue.lock().await.recv().await };
        let tenant = tokio::select! {
            biased;
            () = token.cancelled() => return,
            next = next => next,
        };
        let Some(tenant) = tenant else { return };

        tenant.lock().flush_started(core.clock.now());
        let outcome = tokio::select! {
            biased;
            () = token.cancelled() => return,
            outcome = flush_step(&core, &tenant) => outcome,
        };
        match outcome {
            Ok(delay) => {
                core.unusable_tables.record_flush(&tenant.id, Ok(()));
                tenant.lock().flush_succeeded(delay.map(|delay| Instant::now() + delay));
            }
            Err(error) => record_failure(&core, &tenant, error),
        }

        // Requeue at the back, so that tenants are served round-robin.
        core.schedule_flush(&tenant);
        core.reclaim_memory_under_pressure();
    }
}

/// Delays the tenant's next flush, and reports `error` to the operator and to waiting callers.
fn record_failure(core: &Core, tenant: &Tenant, error: Error) {
    let delay = tenant.lock().flush_failed(Instant::now(), |failures| backoff(&core.config).delay(failures));
    tenant.lock().set_flush_error(core.clock.now(), error.message.clone());
    core.metrics.flushes.with_label_values(&["error"]).inc();
    core.unusable_tables.record_flush(&tenant.id, Err(&error));

    if let Some(failures) = core.flush_error_throttle.record() {
        tracing::warn!(
            tenant = %tenant.id,
            %error,
            ?delay,
            failures,
            "failed to flush, will retry; entries remain in memory and in the WAL"
        );
    }
    tenant.report_failure(error);
}

/// Refreshes the tenant's watermark and push lists, then flushes at most one part due on this replica.
///
/// Returns the delay before the next step, or `None` if no sealed memtables remain.
async fn flush_step(core: &Arc<Core>, tenant: &Arc<Tenant>) -> Result<Option<Duration>> {
    let Some(Refresh { since, mut lists }) = tenant.lock().begin_refresh() else { return Ok(None) };
    let watermark = core.table.read_push_lists(&tenant.id, &mut lists, since).await;
    // Put the lists back even after an error, so that the retry need not read them again.
    tenant.lock().sealed.restore_lists(lists);
    core.apply_watermark(tenant, watermark?);

    let now = core.clock.now();
    let under_memory_pressure = core.is_memory_low();
    let takeover =
        TakeoverDelay::new(core.config.takeover_after, under_memory_pressure || core.is_shutting_down());
    let due = {
        let position = core.position_fn(&tenant.id);
        tenant.lock().sealed.next_part(now, &*position, takeover, core.config.flush_abandon_after)
    };
    let Some(due) = due else {
        // No stream is due on this replica yet. Poll less often as the newest memtable ages.
        let bounds = if under_memory_pressure { URGENT_POLL_INTERVAL_BOUNDS } else { POLL_INTERVAL_BOUNDS };
        let age = tenant.lock().sealed.age(now);
        return Ok(age.map(|age| (age / POLL_AGE_DIVISOR).clamp(*bounds.start(), *bounds.end())));
    };

    flush_part(core, tenant, due).await?;
    Ok(Some(Duration::ZERO))
}

/// Commits a part and releases its memory.
#[tracing::instrument(name = "ingester::flush", level = "debug", parent = None, skip_all, fields(tenant = %tenant.id))]
async fn flush_part(core: &Core, tenant: &Arc<Tenant>, due: DuePart) -> Result<()> {
    let version = {
        let _permit = core.flush_limiter.acquire(&due.part).await;
        tenant.lock().sealed.begin_commit(&due);
        match core.table.commit(&tenant.id, &due.part).await {
            // Another replica has just committed some of the same pushes. The next `flush_step` selects a
            // new part without them.
            Err(error) if error.kind == Kind::SnapshotTooOld => return Ok(()),
            version => version?,
        }
    };

    core.metrics.flushes.with_label_values(&["success"]).inc();
    if due.taken_over > 0 {
        tracing::info!(
            tenant = %tenant.id,
            streams = due.taken_over,
            entries = due.part.memtable.entries(),
            "took over streams that other replicas did not flush in time"
        );
    }

    let released = tenant.lock().sealed.finish_commit(&due, version, core.clock.now());
    // Drop the last reference to the entries before waiters are notified that their memory is free.
    drop(due);
    core.release_memtables(tenant, released);
    Ok(())
}

/// Deletes WAL segment files whose records are all flushed.
pub(crate) async fn truncate_wal(core: &Arc<Core>) {
    let core = core.clone();
    let truncation = skald_runtime::blocking(move || core.wal.get().map(|wal| wal.remove_flushed()));
    match truncation.await {
        Ok(Some(Err(error))) => tracing::warn!(%error, "failed to delete flushed WAL files"),
        Ok(_) => {}
        Err(error) => tracing::error!(%error, "WAL truncation panicked"),
    }
}

/// Returns the backoff policy for retrying table operations.
pub(crate) fn backoff(config: &Config) -> Backoff {
    Backoff { min: MIN_RETRY_DELAY, max: config.flush_op_backoff_max }
}

/// Seals the active memtables of `tenants` and waits until they are flushed.
///
/// # Errors
/// Fails if a flush attempt fails or [`FLUSH_WAIT`] elapses. The error names the affected tenants.
/// Their flushes continue in the background.
pub(crate) async fn flush_now(core: &Arc<Core>, tenants: Vec<Arc<Tenant>>) -> Result<()> {
    let deadline = Instant::now() + FLUSH_WAIT;
    let tenant_count = tenants.len();
    let flushes: Vec<_> = tenants.into_iter().filter_map(|tenant| force_flush(core, tenant)).collect();

    let mut failed = Vec::new();
    for ForcedFlush { tenant, mut progress, last_lsn, earlier_failures } in flushes {
        let attempt_ended = progress.wait_for(|p| p.flushed_lsn >= last_lsn || p.failures > earlier_failures);
        let error = match tokio::time::timeout_at(deadline, attempt_ended).await {
            Ok(Ok(state)) if state.flushed_lsn >= last_lsn => continue,
            Ok(Ok(state)) => state.error.clone(),
            Ok(Err(_channel_closed)) => return Err(Error::unavailable("ingester is shutting down")),
            Err(_timed_out) => None,
        };
        let error = error.unwrap_or_else(timeout_error);
        failed.push((tenant.id.clone(), error));
    }

    truncate_wal(core).await;
    combine_errors(&failed, tenant_count)
}

/// A flush that [`flush_now`] waits for.
struct ForcedFlush {
    tenant: Arc<Tenant>,
    progress: watch::Receiver<FlushProgress>,
    last_lsn: Lsn,
    /// The number of attempts that had failed before. Only later failures are reported.
    earlier_failures: u64,
}

/// Seals the tenant's active memtable and expedites its flush. Returns `None` if there is nothing to flush.
fn force_flush(core: &Core, tenant: Arc<Tenant>) -> Option<ForcedFlush> {
    let progress = tenant.progress();
    let earlier_failures = progress.borrow().failures;

    core.seal_and_schedule(&tenant, SealReason::Forced);
    let last_lsn = {
        let mut state = tenant.lock();
        state.expedite();
        state.sealed.last_lsn()
    };
    core.schedule_flush(&tenant);

    last_lsn.map(|last_lsn| ForcedFlush { tenant, progress, last_lsn, earlier_failures })
}

fn timeout_error() -> Error {
    let message = format!("timed out after {FLUSH_WAIT:?}; the flush continues in the background");
    Error::new(Kind::Timeout, message)
}

/// Combines per-tenant failures into one error that lists at most [`MAX_REPORTED_FAILURES`] of them.
fn combine_errors(failed: &[(TenantId, Error)], tenant_count: usize) -> Result<()> {
    match failed {
        [] => Ok(()),
        [(tenant, error)] => Err(error.clone().context(&format!("failed to flush tenant {tenant}"))),
        [(_, first), ..] => {
            let details: Vec<_> = failed
                .iter()
                .take(MAX_REPORTED_FAILURES)
                .map(|(tenant, error)| format!("tenant {tenant}: {}", error.message))
                .collect();

            let mut message = format!("failed to flush {} of {tenant_count} tenants: ", failed.len());
            message += &details.join("; ");
            if failed.len() > MAX_REPORTED_FAILURES {
                message += "; …";
            }
            Err(Error::new(first.kind, message))
        }
    }
}
