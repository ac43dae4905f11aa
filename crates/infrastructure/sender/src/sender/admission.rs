//! Decides between backpressure, overflow and eviction, across all destinations.
//!
//! A *producer* is one input, and a *submission* is its next group of batches. Each destination has a
//! [`Dispatcher`], which queues batches in [lanes](super). When a lane does not drain, there are three
//! responses, in order of preference:
//!
//! 1. *Backpressure*: the producer's next submission waits instead of being *admitted* to the lanes.
//! 2. Overflow: the lane keeps growing, into the disk spool. This applies if backpressure would also hold back
//!    other streams, tenants or destinations, or input that cannot be read again.
//! 3. *Eviction*: if there is no room left to overflow, the oldest batches of a stuck lane are dropped.
//!
//! Throughout, `index` is the position of a destination in `Scheduler::dispatchers`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::attempts::{Attempt, CompletedAttempt, Dispatcher};
use super::backlog::{Backlog, EvictionLimit, Item, Lane, LaneKey, Origin, SpillMode};
use super::{Destination, Event, InputKind, Receipt, SendSettings, Unsent};
use crate::Push;
use crate::response::Scope;

/// The number of batches, beyond those in flight, at which a lane applies backpressure.
const MAX_QUEUED_BATCHES: usize = 2;

/// A lane lags once its oldest batch has waited this long.
const LAG_THRESHOLD: Duration = Duration::from_secs(1);

/// A tenant without progress for this long overflows, because the input may hold other tenants further on.
const TENANT_STALL: Duration = Duration::from_secs(5);

/// A lane without progress for this long is down rather than slow. Only then are its batches evicted.
const DOWN_THRESHOLD: Duration = Duration::from_secs(10);

/// Interval at which these thresholds and the producers' flags are checked while there is a backlog.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The state of a sender.
pub(super) struct Scheduler {
    dispatchers: Vec<Dispatcher>,
    producers: BTreeMap<Arc<str>, ProducerState>,
    /// Submissions under backpressure, at most one per producer.
    waiting: Vec<Submission>,
    next_sequence: u64,
}

struct ProducerState {
    kind: InputKind,
    first_tenant: Option<String>,
    has_several_tenants: bool,
}

#[derive(Debug)]
pub(super) struct Submission {
    pub(super) producer: Arc<str>,
    pub(super) kind: InputKind,
    /// The pushes for each destination.
    pub(super) pushes: Vec<Vec<Push>>,
    pub(super) reply: oneshot::Sender<Receipt>,
}

/// A submission that was accepted, and whose producer has yet to be told.
pub(super) struct Admitted {
    reply: oneshot::Sender<Receipt>,
    receipt: Receipt,
}

/// What the worker must do after [`Scheduler::step`].
pub(super) struct Step {
    pub(super) admitted: Vec<Admitted>,
    pub(super) attempts: Vec<Attempt>,
    /// When to step again if nothing else happens.
    pub(super) deadline: Option<Instant>,
}

impl Admitted {
    pub(super) fn reply(self) {
        let _ = self.reply.send(self.receipt);
    }
}

impl Scheduler {
    pub(super) fn open(destinations: Vec<(Arc<dyn Destination>, SendSettings)>, now: Instant) -> Self {
        let dispatchers: Vec<_> = destinations
            .into_iter()
            .map(|(destination, settings)| Dispatcher::new(Backlog::open(destination, settings, now), now))
            .collect();

        let next_sequence = dispatchers
            .iter()
            .flat_map(|dispatcher| dispatcher.backlog.lanes.values())
            .filter_map(|lane| lane.items.back())
            .map(|newest| newest.sequence + 1)
            .max()
            .unwrap_or(0);
        Self { dispatchers, producers: BTreeMap::new(), waiting: vec![], next_sequence }
    }

    /// Returns the number of unsent entries, summed over all destinations.
    pub(super) fn entries(&self) -> u64 {
        self.dispatchers.iter().map(|dispatcher| dispatcher.backlog.entries).sum()
    }

    pub(super) fn enqueue(&mut self, submission: Submission) {
        let producer = self.producers.entry(submission.producer.clone()).or_insert_with(|| ProducerState {
            kind: submission.kind.clone(),
            first_tenant: None,
            has_several_tenants: false,
        });
        // All destinations receive the same entries, so the pushes for the first one suffice.
        for push in submission.pushes.first().into_iter().flatten() {
            let first = producer.first_tenant.get_or_insert_with(|| push.tenant.clone());
            producer.has_several_tenants |= *first != push.tenant;
        }

        self.waiting.push(submission);
    }

    /// Applies a response, if there is one, and then does everything that is due.
    pub(super) fn step(&mut self, completed: Option<CompletedAttempt>, now: Instant) -> Step {
        if let Some(CompletedAttempt { attempt, response }) = completed {
            self.dispatchers[attempt.destination_index].complete(&attempt, &response, now);
        }

        for index in 0..self.dispatchers.len() {
            self.overflow(index, now);
        }

        let admitted = self.admit_waiting(now);
        let attempts = self.start_attempts(now);
        Step { admitted, attempts, deadline: self.deadline(now) }
    }

    /// Admits the submissions whose producers have capacity.
    fn admit_waiting(&mut self, now: Instant) -> Vec<Admitted> {
        let mut admitted = vec![];
        for submission in std::mem::take(&mut self.waiting) {
            if self.has_capacity(&submission.producer, now) {
                admitted.push(self.admit(submission, now));
            } else {
                self.waiting.push(submission);
            }
        }
        admitted
    }

    /// Starts all requests that are due, and reports each destination's backlog.
    fn start_attempts(&mut self, now: Instant) -> Vec<Attempt> {
        let mut attempts = vec![];
        for (index, dispatcher) in self.dispatchers.iter_mut().enumerate() {
            while let Some(attempt) = dispatcher.next_attempt(index, now) {
                attempts.push(attempt);
            }

            let backlog = &dispatcher.backlog;
            let entries = backlog.entries;
            let spool_bytes = backlog.spool_bytes();
            backlog.destination.observe(Event::Backlog { entries, spool_bytes });
        }
        attempts
    }

    fn deadline(&self, now: Instant) -> Option<Instant> {
        let has_work = self.entries() > 0 || !self.waiting.is_empty();
        let check_at = has_work.then(|| now + CHECK_INTERVAL);
        let retries = self.dispatchers.iter().filter_map(|dispatcher| dispatcher.deadline(now));
        retries.chain(check_at).min()
    }

    /// Spools what could not be read again after a restart, and discards the rest of the memory.
    pub(super) fn close(mut self, now: Instant) -> Unsent {
        for submission in std::mem::take(&mut self.waiting) {
            self.admit(submission, now).reply();
        }

        let mut total = Unsent::default();
        for index in 0..self.dispatchers.len() {
            let keys = self.lanes_in_memory(index, |key, lane| {
                self.is_at_risk(&key.producer) || self.may_overflow(index, key, lane, now)
            });
            let backlog = &mut self.dispatchers[index].backlog;
            backlog.spill(&keys, SpillMode::Final, now);

            let unsent = backlog.unsent();
            total.spooled += unsent.spooled;
            total.discarded += unsent.discarded;
        }
        total
    }

    fn admit(&mut self, submission: Submission, now: Instant) -> Admitted {
        let Submission { producer, pushes, reply, .. } = submission;
        let (complete, receipt) = oneshot::channel();
        let origin = Arc::new(Origin::Producer(complete));

        for (dispatcher, pushes) in self.dispatchers.iter_mut().zip(pushes) {
            for push in pushes {
                let key =
                    LaneKey { producer: producer.clone(), tenant: push.tenant.as_str().into(), stream: None };
                let item = Item::new(push, self.next_sequence, origin.clone(), now);
                dispatcher.backlog.append(key, item, now);
            }
        }
        self.next_sequence += 1;

        // No item holds the origin of an empty submission, so its receipt completes at once.
        if let Some(Origin::Producer(complete)) = Arc::into_inner(origin) {
            let _ = complete.send(());
        }
        Admitted { reply, receipt }
    }

    /// Returns `true` if all lanes of a producer can take another batch.
    fn has_capacity(&self, producer: &Arc<str>, now: Instant) -> bool {
        self.dispatchers.iter().enumerate().all(|(index, Dispatcher { backlog, .. })| {
            producer_lanes(backlog, producer).all(|(key, lane)| {
                let has_memory = lane.memory_bytes == 0 || !backlog.is_memory_full();
                let is_short = lane.items.len() < backlog.settings.parallel_requests + MAX_QUEUED_BATCHES;
                has_memory && (is_short || self.may_overflow(index, key, lane, now))
            })
        })
    }

    /// Moves the overflowing lanes of a destination to its spool, evicting batches if that is allowed.
    fn overflow(&mut self, index: usize, now: Instant) {
        loop {
            // While memory lasts, spool only lagging lanes. The others will probably send their batches soon.
            let is_memory_full = self.dispatchers[index].backlog.is_memory_full();
            let keys = self.lanes_in_memory(index, |key, lane| {
                (is_memory_full || lags(lane, now)) && self.may_overflow(index, key, lane, now)
            });
            let backlog = &mut self.dispatchers[index].backlog;
            backlog.spill(&keys, SpillMode::WithinBudget, now);

            let is_blocked = keys.iter().any(|key| backlog.lanes[key].memory_bytes > 0);
            let is_full = backlog.is_spool_full() || backlog.is_memory_full();
            if !is_blocked || !is_full {
                return;
            }

            let limits = self.eviction_limits(index, now);
            if !self.dispatchers[index].backlog.evict(&limits, now) {
                return;
            }
        }
    }

    /// Returns `true` if backpressure from this lane would hold back entries that could be sent, or that
    /// could be lost.
    fn may_overflow(&self, index: usize, key: &LaneKey, lane: &Lane, now: Instant) -> bool {
        if self.is_deferred(key, lane, now) || self.is_unblockable(&key.producer) {
            return true;
        }
        if !lags(lane, now) {
            return false;
        }
        self.is_at_risk(&key.producer)
            || self.others(index).any(|other| self.is_idle(other, &key.producer, now))
    }

    /// Returns `true` if a destination has sent all it can of a producer's batches.
    fn is_idle(&self, dispatcher: &Dispatcher, producer: &Arc<str>, now: Instant) -> bool {
        producer_lanes(&dispatcher.backlog, producer).all(|(key, lane)| self.is_deferred(key, lane, now))
    }

    /// Returns `true` if the server refuses only this lane's stream or tenant.
    fn is_deferred(&self, key: &LaneKey, lane: &Lane, now: Instant) -> bool {
        if key.stream.is_some() {
            return true;
        }
        if lane.scope != Scope::Tenant {
            return false;
        }

        let is_stalled = now >= lane.progress_at + TENANT_STALL;
        is_stalled || self.producers.get(&key.producer).is_some_and(|producer| producer.has_several_tenants)
    }

    /// Returns `true` if the producer may be unable to read its input again.
    fn is_at_risk(&self, producer: &str) -> bool {
        self.producers.get(producer).is_some_and(|producer| match &producer.kind {
            InputKind::Rereadable(is_at_risk) => is_at_risk.load(Ordering::Relaxed),
            InputKind::Pipe | InputKind::Unblockable => true,
        })
    }

    fn is_unblockable(&self, producer: &str) -> bool {
        self.producers.get(producer).is_some_and(|producer| matches!(producer.kind, InputKind::Unblockable))
    }

    /// Returns what may be evicted from the lanes that are down, or whose producer cannot wait.
    fn eviction_limits(&self, index: usize, now: Instant) -> Vec<EvictionLimit> {
        let mut by_producer_and_tenant = BTreeMap::new();
        let mut limits = vec![];
        for (key, lane) in &self.dispatchers[index].backlog.lanes {
            if now < lane.progress_at + DOWN_THRESHOLD && !self.is_unblockable(&key.producer) {
                continue;
            }

            let keep_from = *by_producer_and_tenant
                .entry((&key.producer, &key.tenant))
                .or_insert_with(|| self.first_sequence_to_keep(index, key));
            if keep_from > 0 {
                limits.push(EvictionLimit { lane: key.clone(), keep_from });
            }
        }
        limits
    }

    /// Returns the sequence number below which a lane's batches may be evicted: 0 for none, `u64::MAX` for
    /// all.
    ///
    /// Any batch of a pipe may be evicted, because its writer must not block. Other batches may be evicted
    /// only if another, working destination has finished with them.
    fn first_sequence_to_keep(&self, index: usize, key: &LaneKey) -> u64 {
        if let Some(ProducerState { kind: InputKind::Pipe | InputKind::Unblockable, .. }) =
            self.producers.get(&key.producer)
        {
            return u64::MAX;
        }

        self.others(index)
            .filter(|other| other.has_succeeded)
            .map(|other| first_unsent_sequence(&other.backlog, key))
            .max()
            .unwrap_or(0)
    }

    /// Returns the lanes of a destination that have batches in memory and satisfy `predicate`.
    fn lanes_in_memory(&self, index: usize, predicate: impl Fn(&LaneKey, &Lane) -> bool) -> Vec<LaneKey> {
        let lanes = self.dispatchers[index].backlog.lanes.iter();
        lanes
            .filter(|(key, lane)| lane.memory_bytes > 0 && predicate(key, lane))
            .map(|(key, _)| key.clone())
            .collect()
    }

    fn others(&self, index: usize) -> impl Iterator<Item = &Dispatcher> {
        self.dispatchers[..index].iter().chain(&self.dispatchers[index + 1..])
    }
}

/// Returns `true` if the lane's oldest batch has waited too long, or is already spooled.
fn lags(lane: &Lane, now: Instant) -> bool {
    lane.items.front().is_some_and(|item| item.submitted_at().is_none_or(|time| now >= time + LAG_THRESHOLD))
}

/// Returns the oldest sequence number in `backlog` for the producer and tenant of `key`, or `u64::MAX`.
fn first_unsent_sequence(backlog: &Backlog, key: &LaneKey) -> u64 {
    producer_lanes(backlog, &key.producer)
        .filter(|(other, _)| other.tenant == key.tenant)
        .filter_map(|(_, lane)| lane.items.front())
        .map(|oldest| oldest.sequence)
        .min()
        .unwrap_or(u64::MAX)
}

fn producer_lanes<'b>(
    backlog: &'b Backlog,
    producer: &'b Arc<str>,
) -> impl Iterator<Item = (&'b LaneKey, &'b Lane)> {
    let first = LaneKey { producer: producer.clone(), tenant: Arc::default(), stream: None };
    backlog.lanes.range(first..).take_while(move |(key, _)| key.producer == *producer)
}
