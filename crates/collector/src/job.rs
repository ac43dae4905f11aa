//! Runs a job: its source, its pipeline, and its deliveries.
//!
//! Reading, stages and compression are plain work on a thread for that, a turn at a time. Between two turns the job waits for
//! new lines, for a limit, or for a delivery before it. While a delivery is under way the next turns go on, until two more are
//! ready.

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

/// Lines that tell no time wait for so long while positions cannot be written.
const NOTE_PATIENCE: Duration = Duration::from_secs(60);

/// The time between two tries to write positions.
const NOTE_PAUSE: Duration = Duration::from_millis(500);

/// A delivery that takes longer means an outage.
const OUTAGE: Duration = Duration::from_secs(5);

/// The time between two looks during an outage if files may be deleted.
const OUTAGE_LOOKS: Duration = Duration::from_millis(250);

/// Gives lines to the feed of a job.
pub(crate) trait Source: Send + 'static {
    /// Works for a while: some milliseconds.
    fn turn(&mut self, feed: &mut Feed, now: Timestamp) -> Turn;

    /// Called when the clock has been set back: times that were noted lie in the future.
    fn clock_went_back(&mut self, _now: Timestamp) {}

    /// Called once after the last turn, when everything was delivered or given up.
    fn finish(&mut self) {}
}

/// The answer of a source after its turn: when it wants the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// There may be more at once.
    More,
    /// There is nothing before this time, unless the job is woken.
    Idle(Timestamp),
    /// There will be nothing more.
    End,
}

/// A source and the way of its lines.
pub(crate) struct Job<S> {
    pub(crate) source: S,
    pub(crate) feed: Feed,
}

/// The parts of the process that a job uses.
#[derive(Clone)]
pub(crate) struct Surroundings {
    pub(crate) clients: Arc<Clients>,
    pub(crate) positions: Arc<Positions>,
    /// Wakes the job before its time.
    pub(crate) wake: Arc<Notify>,
    /// Ends tries of deliveries.
    pub(crate) abandon: CancellationToken,
}

/// Runs a job until its source ends or `stop` is cancelled. What was read by then is delivered. During an outage, the spool
/// takes deliveries whose files may be deleted.
pub(crate) async fn run<S: Source>(
    job: Job<S>,
    surroundings: Surroundings,
    spool: Option<DeliverySpool>,
    stop: CancellationToken,
) {
    let (deliveries, queue) = mpsc::channel(1);
    let produce = produce(Box::new(job), SystemClock, deliveries, &surroundings.wake, stop);
    let deliver = Deliverer { queue, surroundings: &surroundings, held: None }.run(spool);
    let (job, ()) = tokio::join!(produce, deliver);
    if let Some(mut job) = job {
        let _ = blocking(move || job.source.finish()).await;
    }
}

/// Runs the turns of a source and queues their deliveries.
///
/// The wall clock is read once per turn, and waits run on the monotonic clock. With a second reading, a clock that is set back
/// between the two would suspend the job for the size of the jump.
async fn produce<S: Source>(
    mut job: Box<Job<S>>,
    clock: impl Clock,
    deliveries: mpsc::Sender<Delivery>,
    wake: &Notify,
    stop: CancellationToken,
) -> Option<Box<Job<S>>> {
    let (mut turn, mut last) = (Turn::More, 0);
    loop {
        let is_last = stop.is_cancelled() || turn == Turn::End;
        let (now, started) = (clock.now(), Instant::now());
        let worked = blocking(move || {
            if now < last {
                job.source.clock_went_back(now);
                job.feed.clock_went_back(now);
            }
            let turn = if is_last { Turn::End } else { job.source.turn(&mut job.feed, now) };
            if is_last {
                job.feed.finish(now);
            } else {
                job.feed.tick(now);
            }
            (job, turn)
        });
        match worked.await {
            Ok((worked, next)) => (job, turn, last) = (worked, next, now),
            Err(error) => {
                tracing::error!(%error, "a job has failed and ends");
                return None;
            }
        }
        if is_last {
            while let Some(delivery) = job.feed.take() {
                let _ = deliveries.send(delivery).await;
            }
            return Some(job);
        }
        while let Ok(place) = deliveries.try_reserve() {
            let Some(delivery) = job.feed.take() else { break };
            place.send(delivery);
        }
        let limit = job.feed.wait_until();
        let until = match turn {
            _ if limit > now => limit,
            // Rotations have to be noticed while deliveries wait.
            _ if job.feed.is_full() => now + 250_000_000,
            Turn::More | Turn::End => continue,
            Turn::Idle(until) => job.feed.next_tick().map_or(until, |tick| tick.min(until)),
        };
        let wait = Duration::from_nanos(u64::try_from(until - now).unwrap_or(0));
        let pause = wait.saturating_sub(started.elapsed()).max(Duration::from_millis(1));
        let has_ready = job.feed.has_ready();
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            Ok(_) = deliveries.reserve(), if has_ready => {}
            () = wake.notified(), if limit <= now => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Sends deliveries one after the other.
struct Deliverer<'s> {
    queue: mpsc::Receiver<Delivery>,
    surroundings: &'s Surroundings,
    /// A delivery that could not be kept on disk.
    held: Option<Delivery>,
}

impl Deliverer<'_> {
    async fn run(mut self, mut spool: Option<DeliverySpool>) {
        loop {
            if let Some(spool) = spool.as_mut().filter(|spool| !spool.is_empty()) {
                if !self.send_spooled(spool).await {
                    return;
                }
                continue;
            }
            let next = match self.held.take() {
                Some(delivery) => Some(delivery),
                None => self.queue.recv().await,
            };
            // Later deliveries must not be acknowledged before one that is not.
            let Some(delivery) = next else { return };
            note_times(&delivery, self.surroundings).await;
            if !self.send_or_keep(&delivery, spool.as_mut()).await {
                return;
            }
            delivery.acknowledge();
        }
    }

    /// Sends a delivery, or writes it to the spool if that takes long and is urgent. Returns false if the job has to end before.
    async fn send_or_keep(&self, delivery: &Delivery, mut spool: Option<&mut DeliverySpool>) -> bool {
        let Surroundings { clients, abandon, .. } = self.surroundings;
        loop {
            tokio::select! {
                biased;
                sent = clients.deliver(delivery, abandon) => return sent,
                () = outage(spool.as_deref_mut()) => {}
            }
            if let Some(spool) = &mut spool
                && spool.put(delivery).await
            {
                return true;
            }
        }
    }

    /// Sends the oldest delivery of the spool, which takes further ones meanwhile as long as that is urgent. Returns false if the
    /// job has to end before.
    async fn send_spooled(&mut self, spool: &mut DeliverySpool) -> bool {
        let Surroundings { clients, abandon, .. } = self.surroundings;
        let Some(first) = spool.first().await else { return true };
        let mut sending = pin!(clients.deliver(&first, abandon));
        let mut has_ended = false;
        loop {
            if let Some(delivery) = self.held.take_if(|_| spool.is_wanted()) {
                note_times(&delivery, self.surroundings).await;
                if spool.put(&delivery).await {
                    delivery.acknowledge();
                } else {
                    self.held = Some(delivery);
                    tokio::time::sleep(OUTAGE_LOOKS).await;
                }
            }
            let takes = !has_ended && self.held.is_none() && spool.is_wanted();
            tokio::select! {
                biased;
                sent = &mut sending => {
                    if sent {
                        spool.remove_first().await;
                    }
                    return sent;
                }
                // Nothing more may be awaited in this branch: if another one is ready first, what it has taken is lost.
                next = self.queue.recv(), if takes => {
                    self.held = next;
                    has_ended = self.held.is_none();
                }
                () = tokio::time::sleep(OUTAGE_LOOKS), if !takes => {}
            }
        }
    }
}

/// Waits until there is an outage during which deliveries have to be kept on disk.
async fn outage(spool: Option<&mut DeliverySpool>) {
    let Some(spool) = spool else { return std::future::pending().await };
    tokio::time::sleep(OUTAGE).await;
    while !spool.is_wanted() {
        tokio::time::sleep(OUTAGE_LOOKS).await;
    }
}

/// Writes down which times lines got, before they are sent. Where that is not possible, delivery waits, but not for ever: then a
/// line that has to be sent again will arrive twice.
async fn note_times(delivery: &Delivery, surroundings: &Surroundings) {
    if !delivery.has_made_up_times {
        return;
    }
    let end = Instant::now() + NOTE_PATIENCE;
    loop {
        let positions = surroundings.positions.clone();
        let saved = blocking(move || positions.save_times()).await;
        if saved.unwrap_or(true) || Instant::now() > end {
            return;
        }
        tokio::select! {
            () = surroundings.abandon.cancelled() => return,
            () = tokio::time::sleep(NOTE_PAUSE) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use skald_model::time::SECOND;
    use skald_runtime::clock::ManualClock;

    use super::*;
    use crate::feed::{BatchRules, ClientLabels};
    use crate::metrics::Metrics;
    use crate::pipeline::{Names, Origin, Pipeline};

    impl<F: FnMut(&mut Feed, Timestamp) -> Turn + Send + 'static> Source for F {
        fn turn(&mut self, feed: &mut Feed, now: Timestamp) -> Turn {
            self(feed, now)
        }
    }

    /// Returns a job that makes one delivery per line.
    fn job<S>(source: S) -> Box<Job<S>> {
        let (metrics, names) = (Metrics::new().unwrap(), Names::default());
        let rules =
            BatchRules { clients: vec![ClientLabels::default()], bytes_max: 1, ..BatchRules::default() };
        let pipeline = Pipeline::compile(&[], &names, &metrics, false).unwrap();
        Box::new(Job { source, feed: Feed::new(pipeline, names, Arc::new(rules), None, metrics) })
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_set_back_during_a_turn_does_not_delay_the_next_turn() {
        let clock = ManualClock::new(1000 * SECOND);
        let set_back = clock.clone();
        let source = move |_: &mut Feed, now: Timestamp| {
            set_back.set(SECOND);
            if now == SECOND { Turn::End } else { Turn::Idle(now + SECOND) }
        };
        let ((deliveries, _queue), started) = (mpsc::channel(1), Instant::now());
        produce(job(source), clock, deliveries, &Notify::new(), CancellationToken::new()).await;
        assert_eq!(started.elapsed().as_secs(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_delivery_that_found_the_queue_full_is_queued_without_another_line() {
        let mut lines = 0..2;
        let source = move |feed: &mut Feed, now: Timestamp| {
            let labels = feed.label_set([("job", "a")]);
            for start in lines.by_ref() {
                feed.lines(b"line", &labels, now).take(0, 4, now, Origin { file: 0, start }, start + 1);
            }
            Turn::Idle(Timestamp::MAX)
        };
        let ((deliveries, mut queue), wake, stop) =
            (mpsc::channel(1), Notify::new(), CancellationToken::new());
        let receive = async {
            for _ in 0..2 {
                tokio::time::sleep(OUTAGE).await;
                assert!(queue.try_recv().is_ok());
            }
            stop.cancel();
        };
        tokio::join!(produce(job(source), ManualClock::new(0), deliveries, &wake, stop.clone()), receive);
    }
}
