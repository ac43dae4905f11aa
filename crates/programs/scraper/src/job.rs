//! The run loop of a job: polls its source, runs its pipeline, and sends its deliveries.
//!
//! Reading, pipeline stages and compression run on the blocking thread pool, one poll at a time. Between
//! polls the job waits for new lines, for a rate limit, or for queue capacity. Polling continues while a
//! delivery is in flight, until the delivery queue fills up and the feed applies backpressure.
//!
//! A job is one `scrape_configs` element. Its [`Feed`] runs the pipeline and produces [`Delivery`]s: groups
//! of encoded batches that are acknowledged together. A delivery is acknowledged when every client has sent
//! it, dropped it or spooled it. [`skald_sender::Sender`] decides when to spool and when to apply backpressure.

mod acknowledge;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_runtime::{CancellationToken, Clock, SystemClock, blocking};
use skald_sender::Producer;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use crate::feed::{ClientLabels, Delivery, Feed};
use crate::files::{FileSource, Positions};
use crate::inbox::Inbox;
use crate::metrics::BatchMetrics;
use crate::source::{PollResult, Source};

/// Polling continues at this interval under backpressure, so that rotations are detected.
const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(250);

const MIN_POLL_DELAY: Duration = Duration::from_millis(1);

/// A source and the feed that processes its lines.
pub struct Job {
    source: Box<dyn Source>,
    feed: Feed,
}

/// Shared resources that a job needs to run.
#[derive(Clone)]
pub struct JobContext {
    /// The clients, in the order of the destinations of the sender.
    pub clients: Vec<ClientLabels>,
    /// Counts the bytes that are submitted to each client.
    pub metrics: BatchMetrics,
    /// Saved before a delivery whose lines could otherwise differ when they are read again.
    pub positions: Arc<Positions>,
    /// Wakes an idle job early.
    pub wake: Arc<Notify>,
}

impl Job {
    /// Creates a job that tails files.
    pub fn for_files(source: FileSource, feed: Feed) -> Self {
        Self { source: Box::new(source), feed }
    }

    /// Creates a job that reads what other sources send to the outboxes of `inbox`.
    pub fn for_inbox(inbox: Inbox, feed: Feed) -> Self {
        Self { source: Box::new(inbox), feed }
    }

    /// Runs until the source is exhausted or `stop` is cancelled, then delivers the lines already read.
    pub fn run(
        self,
        context: JobContext,
        producer: Producer,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (deliveries, queue) = mpsc::channel(1);
            let produce = produce(Box::new(self), SystemClock, deliveries, &context.wake, stop);
            let deliver = acknowledge::run(queue, producer, &context);
            let (job, ()) = tokio::join!(produce, deliver);

            if let Some(mut job) = job {
                let _ = blocking(move || job.source.finish()).await;
            }
        })
    }
}

/// Polls the source and queues the resulting deliveries. Returns the job, or `None` if a poll failed.
///
/// No wake-up can be lost, because each wait is on a condition rather than an event: queue capacity if a
/// delivery is ready, the feed's deadlines as they are after popping, and `wake`, which stores a permit.
///
/// The wall clock is read once per poll, and waits use the monotonic clock. If it were read twice, a rollback
/// between the two readings would suspend the job for the size of the jump.
async fn produce(
    mut job: Box<Job>,
    clock: impl Clock,
    deliveries: mpsc::Sender<Delivery>,
    wake: &Notify,
    stop: CancellationToken,
) -> Option<Box<Job>> {
    let mut poll_result = PollResult::More;
    let mut last_poll = 0;
    loop {
        let is_last = stop.is_cancelled() || poll_result == PollResult::End;
        let now = clock.now();
        let started = Instant::now();

        let task = blocking(move || {
            if now < last_poll {
                job.feed.on_clock_rollback(now);
            }
            let poll_result = if is_last { job.drain(now) } else { job.poll(now) };
            (job, poll_result)
        });
        (job, poll_result) =
            task.await.inspect_err(|error| tracing::error!(%error, "job failed, stopping it")).ok()?;
        last_poll = now;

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

        let Some(next_poll) = job.next_poll(poll_result, now) else { continue };
        let delay = next_poll.since(now).saturating_sub(started.elapsed()).max(MIN_POLL_DELAY);
        let is_throttled = job.feed.throttled_until() > now;
        let has_ready = job.feed.has_ready();
        // Every branch only ends the wait. The reserved permit is dropped: it just signals that the queue has
        // room for a ready delivery. New lines do not wake a throttled job, which could not read them yet.
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            Ok(_) = deliveries.reserve(), if has_ready => {}
            () = wake.notified(), if !is_throttled => {}
            () = tokio::time::sleep(delay) => {}
        }
    }
}

impl Job {
    fn poll(&mut self, now: Timestamp) -> PollResult {
        let result = self.source.poll(&mut self.feed, now);
        self.feed.tick(now);
        result
    }

    /// The last poll, which flushes the source and the feed.
    fn drain(&mut self, now: Timestamp) -> PollResult {
        self.source.drain(&mut self.feed, now);
        self.feed.finish(now);
        PollResult::End
    }

    /// Returns the time of the next poll, or `None` if it is due at once.
    fn next_poll(&self, last_result: PollResult, now: Timestamp) -> Option<Timestamp> {
        if self.feed.throttled_until() > now {
            return Some(self.feed.throttled_until());
        }
        if self.feed.is_full() {
            return Some(now.plus(BACKPRESSURE_POLL_INTERVAL));
        }

        match last_result {
            PollResult::More | PollResult::End => None,
            PollResult::Idle(until) => Some(self.feed.next_tick().map_or(until, |tick| tick.min(until))),
        }
    }
}

#[cfg(test)]
mod tests {
    use skald_model::time::SECOND;
    use skald_runtime::clock::ManualClock;
    use skald_sender::{Destination, Event, InputKind, Push, PushResponse, SendSettings, Sender};

    use super::*;

    use crate::feed::BatchConfig;
    use crate::files::PositionsConfig;
    use crate::inbox::{IncomingLine, LineBatch};
    use crate::metrics::JobMetrics;
    use crate::pipeline::{Origin, Pipeline};

    impl<F: FnMut(&mut Feed, Timestamp) -> PollResult + Send + 'static> Source for F {
        fn poll(&mut self, feed: &mut Feed, now: Timestamp) -> PollResult {
            self(feed, now)
        }
    }

    /// A client for deliveries without pushes.
    struct UnusedClient;

    impl Destination for UnusedClient {
        fn send<'a>(&'a self, _push: &'a Push) -> BoxFuture<'a, PushResponse> {
            Box::pin(std::future::pending())
        }

        fn observe(&self, _event: Event<'_>) {}
    }

    /// Creates a job that produces one delivery per line.
    fn job(source: impl Source) -> Box<Job> {
        job_with_batch_size(source, 1)
    }

    fn job_with_batch_size(source: impl Source, max_bytes: u64) -> Box<Job> {
        let metrics = JobMetrics::new(&prometheus::Registry::new()).unwrap();
        let batch_config =
            BatchConfig { clients: vec![ClientLabels::default()], max_bytes, ..BatchConfig::default() };
        let pipeline = Pipeline::compile(&[], &metrics, false).unwrap();
        Box::new(Job {
            source: Box::new(source),
            feed: Feed::new(pipeline, Arc::new(batch_config), None, metrics),
        })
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

    /// The source produces several deliveries at once and then idles forever. The queue holds only one, so
    /// each of the others must follow as soon as there is capacity.
    #[tokio::test(start_paused = true)]
    async fn queues_blocked_delivery_without_new_input() {
        let mut lines = 0..5;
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
            for _ in 0..5 {
                tokio::time::sleep(Duration::from_secs(5)).await;
                assert!(queue.try_recv().is_ok());
            }
            stop.cancel();
        };
        tokio::join!(produce(job(source), ManualClock::new(0), deliveries, &wake, stop.clone()), receive);
    }

    /// Lines arrive seconds apart during an outage, so the last one is in a batch whose deadline passes under
    /// backpressure. It must be delivered when the outage ends, without a further line.
    #[tokio::test(start_paused = true)]
    async fn delivers_open_batch_after_outage() {
        for count in 1..8 {
            let wake = Arc::new(Notify::new());
            let stop = CancellationToken::new();
            let clock = ManualClock::new(0);
            let (outbox, inbox) = crate::inbox::channel(&wake, None);
            let (deliveries, mut queue) = mpsc::channel::<Delivery>(1);
            let script = async {
                for second in 0..count {
                    let lines = vec![IncomingLine { text: b"x".into(), ..IncomingLine::default() }];
                    outbox.send(LineBatch { lines, ..LineBatch::default() }).await;
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    clock.set((second + 1) * SECOND);
                }
                let mut entries = 0;
                while entries < count {
                    let delivery = tokio::time::timeout(Duration::from_secs(1), queue.recv()).await;
                    entries += delivery.unwrap().unwrap().pushes[0][0].batch.entries.cast_signed();
                }
                stop.cancel();
            };
            let job = job_with_batch_size(inbox, 1 << 20);
            tokio::join!(produce(job, clock.clone(), deliveries, &wake, stop.clone()), script);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unwritable_positions_delay_only_first_delivery() {
        let dir = tempfile::tempdir().unwrap();
        let filename = dir.path().join("state/positions.yaml").display().to_string();
        let positions =
            Positions::load(&PositionsConfig { filename, ..PositionsConfig::default() }, false).unwrap();
        let _ = std::fs::remove_dir_all(dir.path().join("state"));
        std::fs::write(dir.path().join("state"), "not a directory").unwrap();
        positions.set_cursor("cursor-a", "makes a save necessary");
        assert!(!positions.save_read_times());

        let (sender, worker) = Sender::open(vec![(Arc::new(UnusedClient), SendSettings::default())]);
        tokio::spawn(worker.run(CancellationToken::new()));
        let (deliveries, queue) = mpsc::channel(10);
        for _ in 0..10 {
            let mut delivery = Delivery::default();
            delivery.has_generated_timestamps = true;
            deliveries.send(delivery).await.unwrap();
        }
        drop(deliveries);
        let metrics = JobMetrics::new(&prometheus::Registry::new()).unwrap().batches;
        let context =
            JobContext { clients: vec![ClientLabels::default()], metrics, positions, wake: Arc::default() };
        let started = Instant::now();
        acknowledge::run(queue, sender.producer("job", InputKind::Rereadable(Arc::default())), &context)
            .await;
        assert_eq!(started.elapsed().as_secs(), 5);
    }
}
