//! The run loop of a job: polls its source, runs its pipeline, and sends its deliveries.
//!
//! Reading, pipeline stages and compression run on the blocking thread pool, one poll at a time. Between
//! polls the job waits for new lines, for a rate limit, or for queue capacity. Polling continues while a
//! delivery is in flight, until the delivery queue fills up and the feed applies backpressure.
//!
//! A job is one `scrape_configs` element. Its [`Feed`] runs the pipeline and produces [`Delivery`]s: groups
//! of encoded batches that are acknowledged together. Files are *at risk* if they were rotated or deleted
//! while they had unacknowledged lines, because a restart might not find those lines again. During an outage,
//! the job protects such lines by writing its deliveries to a disk spool.

mod spool;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use skald_model::Timestamp;
use skald_runtime::{CancellationToken, Clock, SystemClock, blocking};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use crate::clients::Clients;
use crate::feed::{Delivery, Feed};
use crate::files::Positions;

pub(crate) use spool::DeliverySpool;

/// Maximum time for which a delivery with generated timestamps is delayed while positions cannot be saved.
const SAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Delay between attempts to save positions.
const SAVE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A delivery that takes longer than this indicates an outage.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(5);

/// Interval at which the sender checks during an outage whether it must spool.
const SPOOL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A source of log lines.
pub(crate) trait Source: Send + 'static {
    /// Pushes available lines into `feed`. Should return within a few milliseconds.
    fn poll(&mut self, feed: &mut Feed, now: Timestamp) -> PollResult;

    /// Called when the wall clock has been set back, so that stored timestamps may be in the future.
    fn on_clock_rollback(&mut self, _now: Timestamp) {}

    /// Called once after the last poll, when all deliveries have completed or were aborted.
    fn finish(&mut self) {}
}

/// The result of [`Source::poll`], which determines when the source is polled next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PollResult {
    /// More lines may be available immediately.
    More,
    /// No poll is needed before this time, unless the job is woken.
    Idle(Timestamp),
    /// The source is exhausted.
    End,
}

/// A source and the feed that processes its lines.
pub(crate) struct Job<S> {
    pub(crate) source: S,
    pub(crate) feed: Feed,
}

/// Shared resources that a job needs to run.
#[derive(Clone)]
pub(crate) struct JobContext {
    pub(crate) clients: Arc<Clients>,
    pub(crate) positions: Arc<Positions>,
    /// Wakes an idle job early.
    pub(crate) wake: Arc<Notify>,
    /// Aborts deliveries in flight, including their retries.
    pub(crate) abort: CancellationToken,
}

/// Runs a job until its source is exhausted or `stop` is cancelled, then delivers the lines already read.
///
/// During an outage, deliveries are written to `spool` if their files are at risk of deletion.
pub(crate) async fn run<S: Source>(
    job: Job<S>,
    context: JobContext,
    spool: Option<DeliverySpool>,
    stop: CancellationToken,
) {
    let (deliveries, queue) = mpsc::channel(1);
    let produce = produce(Box::new(job), SystemClock, deliveries, &context.wake, stop);
    let deliver = DeliverySender { queue, context: &context, pending: None }.run(spool);
    let (job, ()) = tokio::join!(produce, deliver);
    if let Some(mut job) = job {
        let _ = blocking(move || job.source.finish()).await;
    }
}

/// Polls the source and queues the resulting deliveries. Returns the job, or `None` if a poll failed.
///
/// The wall clock is read once per poll, and waits use the monotonic clock. If it were read twice, a rollback
/// between the two readings would suspend the job for the size of the jump.
async fn produce<S: Source>(
    mut job: Box<Job<S>>,
    clock: impl Clock,
    deliveries: mpsc::Sender<Delivery>,
    wake: &Notify,
    stop: CancellationToken,
) -> Option<Box<Job<S>>> {
    let mut poll_result = PollResult::More;
    let mut last_poll = 0;
    loop {
        let is_last = stop.is_cancelled() || poll_result == PollResult::End;
        let (now, started) = (clock.now(), Instant::now());
        let task = blocking(move || {
            if now < last_poll {
                job.source.on_clock_rollback(now);
                job.feed.on_clock_rollback(now);
            }
            let poll_result = if is_last { PollResult::End } else { job.source.poll(&mut job.feed, now) };
            if is_last {
                job.feed.finish(now);
            } else {
                job.feed.tick(now);
            }
            (job, poll_result)
        });
        match task.await {
            Ok((polled_job, next)) => (job, poll_result, last_poll) = (polled_job, next, now),
            Err(error) => {
                tracing::error!(%error, "job failed, stopping it");
                return None;
            }
        }
        if is_last {
            while let Some(delivery) = job.feed.pop_delivery() {
                let _ = deliveries.send(delivery).await;
            }
            return Some(job);
        }
        while let Ok(permit) = deliveries.try_reserve() {
            let Some(delivery) = job.feed.pop_delivery() else { break };
            permit.send(delivery);
        }
        let throttled_until = job.feed.throttled_until();
        let until = match poll_result {
            _ if throttled_until > now => throttled_until,
            // Keep polling every 250 ms under backpressure, so that rotations are detected.
            _ if job.feed.is_full() => now + 250_000_000,
            PollResult::More | PollResult::End => continue,
            PollResult::Idle(until) => job.feed.next_tick().map_or(until, |tick| tick.min(until)),
        };
        let wait = Duration::from_nanos(u64::try_from(until - now).unwrap_or(0));
        let delay = wait.saturating_sub(started.elapsed()).max(Duration::from_millis(1));
        let has_ready = job.feed.has_ready();
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            Ok(_) = deliveries.reserve(), if has_ready => {}
            () = wake.notified(), if throttled_until <= now => {}
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// Sends deliveries sequentially, so that checkpoints advance in order.
struct DeliverySender<'s> {
    queue: mpsc::Receiver<Delivery>,
    context: &'s JobContext,
    /// A delivery that was received from the queue but has not been spooled or sent yet.
    pending: Option<Delivery>,
}

impl DeliverySender<'_> {
    async fn run(mut self, mut spool: Option<DeliverySpool>) {
        loop {
            if let Some(spool) = spool.as_mut().filter(|spool| !spool.is_empty()) {
                if !self.send_spooled(spool).await {
                    return;
                }
                continue;
            }
            let next = match self.pending.take() {
                Some(delivery) => Some(delivery),
                None => self.queue.recv().await,
            };
            let Some(delivery) = next else { return };
            persist_read_times(&delivery, self.context).await;
            if !self.send_or_spool(&delivery, spool.as_mut()).await {
                // Stop: no later delivery may be acknowledged while this one is not.
                return;
            }
            delivery.acknowledge();
        }
    }

    /// Sends a delivery, or spools it if an outage puts its files at risk. Returns `false` if aborted.
    async fn send_or_spool(&self, delivery: &Delivery, mut spool: Option<&mut DeliverySpool>) -> bool {
        let JobContext { clients, abort, .. } = self.context;
        loop {
            tokio::select! {
                biased;
                sent = clients.deliver(delivery, abort) => return sent,
                () = wait_until_spool_needed(spool.as_deref_mut()) => {}
            }
            if let Some(spool) = &mut spool
                && spool.push(delivery).await
            {
                return true;
            }
        }
    }

    /// Sends the oldest spooled delivery. Meanwhile, spools new deliveries as long as their files are at
    /// risk. Returns `false` if aborted.
    async fn send_spooled(&mut self, spool: &mut DeliverySpool) -> bool {
        let JobContext { clients, abort, .. } = self.context;
        let Some(oldest) = spool.read_oldest().await else { return true };
        let mut sending = pin!(clients.deliver(&oldest, abort));
        let mut is_queue_closed = false;
        loop {
            if let Some(delivery) = self.pending.take_if(|_| spool.should_spool()) {
                persist_read_times(&delivery, self.context).await;
                if spool.push(&delivery).await {
                    delivery.acknowledge();
                } else {
                    self.pending = Some(delivery);
                    tokio::time::sleep(SPOOL_CHECK_INTERVAL).await;
                }
            }
            let should_receive = !is_queue_closed && self.pending.is_none() && spool.should_spool();
            tokio::select! {
                biased;
                sent = &mut sending => {
                    if sent {
                        spool.remove_oldest().await;
                    }
                    return sent;
                }
                // Cancellation safety: this future must await nothing after `recv`, or the delivery is lost
                // when another branch completes first.
                next = self.queue.recv(), if should_receive => {
                    self.pending = next;
                    is_queue_closed = self.pending.is_none();
                }
                () = tokio::time::sleep(SPOOL_CHECK_INTERVAL), if !should_receive => {}
            }
        }
    }
}

/// Completes once an outage has lasted [`OUTAGE_THRESHOLD`] and the spool should be used. Never completes
/// without a spool.
async fn wait_until_spool_needed(spool: Option<&mut DeliverySpool>) {
    let Some(spool) = spool else { return std::future::pending().await };
    tokio::time::sleep(OUTAGE_THRESHOLD).await;
    while !spool.should_spool() {
        tokio::time::sleep(SPOOL_CHECK_INTERVAL).await;
    }
}

/// Saves the times at which the delivery's lines were read, before the delivery is sent.
///
/// A line without a timestamp of its own gets a *generated* one, derived from its read time. If the line is
/// sent again after a restart, the server can deduplicate it only if that timestamp is the same.
///
/// Retries for up to [`SAVE_TIMEOUT`]. Then the delivery proceeds, and a restart may produce duplicates.
async fn persist_read_times(delivery: &Delivery, context: &JobContext) {
    if !delivery.has_generated_timestamps {
        return;
    }
    let deadline = Instant::now() + SAVE_TIMEOUT;
    loop {
        let positions = context.positions.clone();
        let saved = blocking(move || positions.save_read_times()).await;
        if saved.unwrap_or(true) || Instant::now() > deadline {
            return;
        }
        tokio::select! {
            () = context.abort.cancelled() => return,
            () = tokio::time::sleep(SAVE_RETRY_DELAY) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use skald_model::time::SECOND;
    use skald_runtime::clock::ManualClock;

    use super::*;
    use crate::feed::{BatchConfig, ClientLabels};
    use crate::metrics::Metrics;
    use crate::pipeline::{NameInterner, Origin, Pipeline};

    impl<F: FnMut(&mut Feed, Timestamp) -> PollResult + Send + 'static> Source for F {
        fn poll(&mut self, feed: &mut Feed, now: Timestamp) -> PollResult {
            self(feed, now)
        }
    }

    /// Creates a job that produces one delivery per line.
    fn job<S>(source: S) -> Box<Job<S>> {
        let (metrics, names) = (Metrics::new().unwrap(), NameInterner::default());
        let batch_config =
            BatchConfig { clients: vec![ClientLabels::default()], max_bytes: 1, ..BatchConfig::default() };
        let pipeline = Pipeline::compile(&[], &names, &metrics, false).unwrap();
        Box::new(Job { source, feed: Feed::new(pipeline, names, Arc::new(batch_config), None, metrics) })
    }

    #[tokio::test(start_paused = true)]
    async fn clock_rollback_during_poll_does_not_delay_next_poll() {
        let clock = ManualClock::new(1000 * SECOND);
        let source_clock = clock.clone();
        let source = move |_: &mut Feed, now: Timestamp| {
            source_clock.set(SECOND);
            if now == SECOND { PollResult::End } else { PollResult::Idle(now + SECOND) }
        };
        let (deliveries, _queue) = mpsc::channel(1);
        let started = Instant::now();
        produce(job(source), clock, deliveries, &Notify::new(), CancellationToken::new()).await;
        assert_eq!(started.elapsed().as_secs(), 1);
    }

    /// The source produces two deliveries at once and then idles forever. The queue holds only one, so the
    /// second must follow as soon as there is capacity.
    #[tokio::test(start_paused = true)]
    async fn queues_blocked_delivery_without_new_input() {
        let mut lines = 0..2;
        let source = move |feed: &mut Feed, now: Timestamp| {
            let labels = feed.new_label_set([("job", "a")]);
            for start in lines.by_ref() {
                // Push bytes `0..4` of the buffer as one line, which ends at position `start + 1`.
                feed.line_writer(b"line", &labels, now).push(0, 4, now, Origin { file: 0, start }, start + 1);
            }
            PollResult::Idle(Timestamp::MAX)
        };
        let (deliveries, mut queue) = mpsc::channel(1);
        let wake = Notify::new();
        let stop = CancellationToken::new();
        let receive = async {
            for _ in 0..2 {
                tokio::time::sleep(OUTAGE_THRESHOLD).await;
                assert!(queue.try_recv().is_ok());
            }
            stop.cancel();
        };
        tokio::join!(produce(job(source), ManualClock::new(0), deliveries, &wake, stop.clone()), receive);
    }
}
