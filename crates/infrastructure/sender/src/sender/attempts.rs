//! Chooses the next requests to one destination, and applies their responses to its backlog.
//!
//! The backlog queues batches, called *items*, in [lanes](super) that back off independently. Each producer and
//! tenant has a *main* lane. A stream that the server throttles is *deferred*: it is cut out of its batch and
//! gets a lane of its own, so that it does not delay the others. While that lane exists, the stream's later
//! entries are *diverted* to it before they are sent. A batch that is too large is halved until it fits.
//!
//! [`Dispatcher::next_attempt`] starts a request, and [`Dispatcher::complete`] applies its response.

use std::hash::{DefaultHasher, Hasher as _};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use skald_model::push_report::PushReport;
use tokio::time::Instant;

use super::backlog::{Backlog, Lane, LaneKey, NO_REQUEST, Position};
use super::{Destination, DropReason, Dropped, Event};
use crate::response::{Scope, SizeHint, Verdict};
use crate::split::{self, Stream};
use crate::{Compressor, Push, PushResponse};

/// Maximum number of concurrent requests, unless `parallel_requests` is higher.
const MAX_REQUESTS: usize = 8;

/// Throttled streams are retried only while fewer than this many requests are in flight.
const MAX_STREAM_REQUESTS: usize = 4;

/// Minimum interval between retries, across all throttled streams that keep failing. There can be thousands.
const STREAM_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Upper bound on the delay that a server can request with `Retry-After`.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// How long a size limit is remembered. The server may have been reconfigured by then.
const SIZE_LIMIT_LIFETIME: Duration = Duration::from_secs(600);

/// No server refuses a request of this size for being too large, so such a refusal is an outage.
const MIN_TOO_LARGE_BYTES: usize = 1 << 10;

/// A single entry is dropped as too large only after its lane has made no progress for this long.
const TOO_LARGE_GRACE: Duration = Duration::from_secs(7);

/// A batch whose size may be the cause of its failures is split after this many failures.
const FAILURES_PER_SPLIT: u32 = 3;

/// A broken connection is blamed on the size of a request only above this size.
const MIN_SUSPECT_BYTES: usize = 64 << 10;

/// The sending state of one destination.
pub(super) struct Dispatcher {
    pub(super) backlog: Backlog,
    /// Whether the server has stored any entry.
    pub(super) has_succeeded: bool,
    /// The size above which requests are split.
    size_limit: Option<LearnedSize>,
    /// The size of the smallest entry that was dropped as too large.
    dropped_size: Option<LearnedSize>,
    /// The earliest time at which a stream that has failed repeatedly is retried.
    stream_retry_at: Instant,
    last_request: u32,
    requests_in_flight: usize,
}

/// An uncompressed request size that was learned from the server's refusals.
#[derive(Clone, Copy)]
struct LearnedSize {
    bytes: usize,
    expires_at: Instant,
}

impl LearnedSize {
    fn new(bytes: usize, now: Instant) -> Self {
        Self { bytes, expires_at: now + SIZE_LIMIT_LIFETIME }
    }
}

/// The order in which ready lanes are served, lowest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    /// Main lanes take turns.
    Main { ready_at: Instant },
    /// Throttled streams that make progress go before those that keep failing.
    Throttled { failures: u32, ready_at: Instant },
}

impl Priority {
    fn new(key: &LaneKey, lane: &Lane) -> Self {
        let Lane { failures, ready_at, .. } = *lane;
        match key.stream {
            None => Self::Main { ready_at },
            Some(_) => Self::Throttled { failures, ready_at },
        }
    }
}

/// One request.
pub(super) struct Attempt {
    /// The position of the destination in the sender.
    pub(super) destination_index: usize,
    destination: Arc<dyn Destination>,
    key: LaneKey,
    request: u32,
    push: Push,
}

/// A request and its response.
pub(super) struct CompletedAttempt {
    pub(super) attempt: Attempt,
    pub(super) response: PushResponse,
}

impl Attempt {
    pub(super) async fn send(self) -> CompletedAttempt {
        let response = self.destination.send(&self.push).await;
        CompletedAttempt { attempt: self, response }
    }
}

impl Dispatcher {
    pub(super) fn new(backlog: Backlog, now: Instant) -> Self {
        Self {
            backlog,
            has_succeeded: false,
            size_limit: None,
            dropped_size: None,
            stream_retry_at: now,
            last_request: 0,
            requests_in_flight: 0,
        }
    }

    /// Returns the earliest end of a backoff that is still running.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let times = self.backlog.lanes.iter().map(|(key, lane)| self.ready_at(key, lane));
        times.filter(|time| *time > now).min()
    }

    fn ready_at(&self, key: &LaneKey, lane: &Lane) -> Instant {
        if is_paced(key, lane) { lane.ready_at.max(self.stream_retry_at) } else { lane.ready_at }
    }

    /// Starts the next request that is due, if any.
    pub(super) fn next_attempt(&mut self, destination_index: usize, now: Instant) -> Option<Attempt> {
        loop {
            let Position { key, index } = self.next_item(now)?;
            let key = key.clone();
            let Some(push) = self.load(&key, index, now) else { continue };

            // Diverting and halving replace the item with its parts, so the choice starts over.
            if self.divert(&key, index, &push, now) {
                continue;
            }
            if self.exceeds_size_limit(&push, now) && self.halve(&key, index, &push, now) {
                continue;
            }

            let request = self.mark_in_flight(&key, index, now)?;
            let destination = self.backlog.destination.clone();
            return Some(Attempt { destination_index, destination, key, request, push });
        }
    }

    /// Returns the next item to send, by [`Priority`].
    fn next_item(&self, now: Instant) -> Option<Position<'_>> {
        let Backlog { lanes, settings, .. } = &self.backlog;
        if self.requests_in_flight >= MAX_REQUESTS.max(settings.parallel_requests) {
            return None;
        }

        // Sending a spooled batch may move its throttled streams into memory, where they stay if the spool
        // cannot be written. Stop reading the spool once such streams take twice the memory budget.
        let can_read_spool = self.backlog.throttled_memory_bytes() < 2 * settings.max_memory_bytes;

        let ready = lanes.iter().filter_map(|(key, lane)| {
            let index = self.ready_index(key, lane, can_read_spool, now)?;
            Some((Position { key, index }, lane))
        });
        let (next, _) = ready.min_by_key(|(position, lane)| Priority::new(position.key, lane))?;
        Some(next)
    }

    /// Returns the index of a lane's first waiting item, if it may be sent now.
    fn ready_index(&self, key: &LaneKey, lane: &Lane, can_read_spool: bool, now: Instant) -> Option<usize> {
        let is_main = key.stream.is_none();
        let max_requests =
            if is_main && lane.failures == 0 { self.backlog.settings.parallel_requests } else { 1 };
        if lane.requests_in_flight >= max_requests || now < self.ready_at(key, lane) {
            return None;
        }

        let index = lane.items.iter().position(|item| item.request == NO_REQUEST)?;
        let has_capacity = if is_main {
            let is_in_memory = lane.items[index].submitted_at().is_some();
            is_in_memory || can_read_spool
        } else {
            self.requests_in_flight < MAX_STREAM_REQUESTS
        };
        has_capacity.then_some(index)
    }

    /// Loads an item. Drops it if it is corrupt, and delays its lane if the spool cannot be read.
    fn load(&mut self, key: &LaneKey, index: usize, now: Instant) -> Option<Push> {
        match self.backlog.load(key, index) {
            Ok(push) => Some(push),
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                self.backlog.discard(key, index, DropReason::SpoolCorrupt, &error.to_string(), now);
                None
            }
            Err(error) => {
                let response = PushResponse::unavailable(format!("failed to read the spool: {error}"));
                self.back_off(key, Scope::Server, &response, now);
                None
            }
        }
    }

    fn exceeds_size_limit(&self, push: &Push, now: Instant) -> bool {
        self.size_limit.is_some_and(|limit| now < limit.expires_at && push.message_bytes() > limit.bytes)
    }

    /// Assigns a new request ID to an item, and returns it.
    fn mark_in_flight(&mut self, key: &LaneKey, index: usize, now: Instant) -> Option<u32> {
        self.last_request = self.last_request.wrapping_add(1).max(NO_REQUEST + 1);
        self.requests_in_flight += 1;

        let lane = self.backlog.lanes.get_mut(key)?;
        lane.items[index].request = self.last_request;
        lane.requests_in_flight += 1;
        lane.ready_at = now;

        if is_paced(key, lane) {
            self.stream_retry_at = now + STREAM_RETRY_INTERVAL;
        }
        Some(self.last_request)
    }

    /// Moves the streams of an item that already have a lane to that lane, so that they stay in order.
    /// Returns `false` if there are none.
    fn divert(&mut self, key: &LaneKey, index: usize, push: &Push, now: Instant) -> bool {
        if key.stream.is_some() || !self.backlog.has_throttled_streams(key) {
            return false;
        }

        let message = push.message();
        let (throttled, others): (Vec<_>, Vec<_>) = split::streams(&message)
            .into_iter()
            .partition(|stream| self.backlog.lanes.contains_key(&stream_key(key, stream)));
        if throttled.is_empty() {
            return false;
        }

        let mut parts = split_by_stream(key, push, &throttled);
        if !others.is_empty() {
            parts.push((key.clone(), push.with_streams(&others, &mut Compressor::default())));
        }
        self.backlog.replace(key, index, parts, now);
        true
    }

    /// Replaces an item with its halves. Returns `false` if it has only one entry.
    fn halve(&mut self, key: &LaneKey, index: usize, push: &Push, now: Instant) -> bool {
        let Some(halves) = push.halve(&mut Compressor::default()) else { return false };
        self.backlog.replace(key, index, halves.map(|half| (key.clone(), half)).into(), now);
        true
    }

    /// Applies the response to a request.
    pub(super) fn complete(&mut self, attempt: &Attempt, response: &PushResponse, now: Instant) {
        let Attempt { key, push, request, .. } = attempt;
        self.requests_in_flight -= 1;

        let lane = self.backlog.lanes.get_mut(key).expect("an item in flight is never removed");
        let index = lane.items.iter().position(|item| item.request == *request);
        let index = index.expect("an item in flight is never removed");
        lane.requests_in_flight -= 1;
        lane.items[index].request = NO_REQUEST;

        let mut outcome = Outcome { dispatcher: self, key, index, push, response, now };
        match &response.verdict {
            Verdict::Stored => {
                outcome.report_sent(push.batch.entries);
                outcome.finish(vec![]);
            }
            Verdict::Invalid => outcome.reject(),
            Verdict::TooLarge => outcome.shrink(),
            Verdict::Reported(report) => outcome.apply_report(report),
            Verdict::Retry(Scope::Streams, _) if key.stream.is_none() => {
                outcome.defer(&split::streams(&push.message()), Accuracy::UpperBound);
            }
            Verdict::Retry(scope, hint) => outcome.retry(*scope, *hint),
        }
    }

    /// Delays the next request of a lane.
    fn back_off(&mut self, key: &LaneKey, scope: Scope, response: &PushResponse, now: Instant) {
        let Some(lane) = self.backlog.lanes.get_mut(key) else { return };
        lane.failures = lane.failures.saturating_add(1);
        lane.scope = scope;

        let requested = match key.stream {
            None => response.retry_after.unwrap_or_default(),
            // One `Retry-After` covers all streams of a response, so it is too long for most of them.
            Some(_) => Duration::ZERO,
        };
        let delay = self.backlog.settings.backoff.delay(lane.failures).max(requested.min(MAX_RETRY_AFTER));
        lane.ready_at = now + delay.max(Duration::from_millis(1));

        let event = Event::Retrying { tenant: &key.tenant, delay, message: &response.message };
        self.backlog.destination.observe(event);
    }
}

/// How well the number of dropped entries is known.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Accuracy {
    Exact,
    /// The server may have stored some of them.
    UpperBound,
}

/// A response and the item that it is for.
struct Outcome<'o> {
    dispatcher: &'o mut Dispatcher,
    key: &'o LaneKey,
    index: usize,
    push: &'o Push,
    response: &'o PushResponse,
    now: Instant,
}

impl Outcome<'_> {
    /// Drops the entries that the server rejected without a report.
    fn reject(&mut self) {
        let total = self.push.batch.entries;
        let ignored = self.response.ignored_entries(total);
        let entries = ignored.unwrap_or(total);
        // The message has no sizes, so assume that the entries are of average size.
        let bytes = self.push.bytes * entries / total.max(1);
        let accuracy = if ignored.is_some() || total == 1 { Accuracy::Exact } else { Accuracy::UpperBound };

        self.report_dropped(DropReason::Invalid, entries, bytes, accuracy);
        self.report_sent(total - entries);
        self.finish(vec![]);
    }

    /// Splits a batch that is too large, and remembers the size for later batches.
    fn shrink(&mut self) {
        if !self.dispatcher.halve(self.key, self.index, self.push, self.now) {
            return self.reject_oversized();
        }

        // Use three quarters of the refused size rather than half. The halves are only about equal, and the
        // larger one should be tried before it is split again.
        let limit = self.push.message_bytes() / 4 * 3;
        self.dispatcher.size_limit = Some(LearnedSize::new(limit, self.now));
    }

    /// Drops a single entry that is too large, once it is clear that the refusal is not a passing fault.
    fn reject_oversized(&mut self) {
        let Self { key, push, now, .. } = *self;
        let bytes = push.message_bytes();
        let known = self.dispatcher.dropped_size.filter(|size| size.bytes <= bytes && now < size.expires_at);
        let lane = &self.dispatcher.backlog.lanes[key];
        let is_persistent = lane.failures > 0 && now >= lane.progress_at + TOO_LARGE_GRACE;

        if bytes > MIN_TOO_LARGE_BYTES && (known.is_some() || is_persistent) {
            self.dispatcher.dropped_size = Some(known.unwrap_or(LearnedSize::new(bytes, now)));
            return self.reject();
        }

        // The refusal may be a temporary fault, so forget the size limit that was learned from it.
        self.dispatcher.size_limit = None;
        self.retry(Scope::Server, SizeHint::None);
    }

    /// Accounts for the stored and invalid entries of a push report, and defers its throttled streams.
    fn apply_report(&mut self, report: &PushReport) {
        // Decompress the request only if streams have to be cut out of it.
        let message = if report.throttled_streams.is_empty() { vec![] } else { self.push.message() };
        let mut throttled = vec![];
        for (index, stream) in (0..).zip(split::streams(&message)) {
            if report.throttled_streams.binary_search(&index).is_ok() {
                throttled.push(stream);
            }
        }

        if throttled.len() < report.throttled_streams.len() {
            // The report does not match the request, so it proves nothing.
            return self.retry(Scope::Server, SizeHint::None);
        }
        if self.key.stream.is_some() && !throttled.is_empty() {
            return self.retry(Scope::Streams, SizeHint::from_rate_limit(&report.message));
        }

        let finished = self.push.batch.entries.saturating_sub(throttled.iter().map(Stream::entries).sum());
        let invalid = report.invalid_entries.min(finished);
        self.report_dropped(DropReason::Invalid, invalid, report.invalid_bytes, Accuracy::Exact);
        self.report_sent(finished - invalid);
        self.defer(&throttled, Accuracy::Exact);
    }

    /// Finishes the item except for `streams`, each of which moves to a lane of its own.
    fn defer(&mut self, streams: &[Stream<'_>], accuracy: Accuracy) {
        let mut parts = split_by_stream(self.key, self.push, streams);
        if !parts.is_empty()
            && let Some(reason) = self.count_failure()
        {
            let bytes = parts.iter().map(|(_, part)| part.bytes).sum();
            self.report_dropped(reason, streams.iter().map(Stream::entries).sum(), bytes, accuracy);
            parts.clear();
        }

        let keys: Vec<_> = parts.iter().map(|(key, _)| key.clone()).collect();
        self.finish(parts);
        for key in keys {
            self.dispatcher.back_off(&key, Scope::Streams, self.response, self.now);
        }
    }

    /// Retries the item later, in smaller parts if that may help.
    fn retry(&mut self, scope: Scope, hint: SizeHint) {
        let Self { key, index, push, now, .. } = *self;
        // A batch with more than one second's worth of the rate limit may exceed the server's burst size, and
        // would then never be accepted. Halve it at once, without counting a failure.
        if let SizeHint::Rate(rate @ 1..) = hint
            && push.bytes > rate
            && !self.dispatcher.backlog.settings.drop_rate_limited
            && self.dispatcher.halve(key, index, push, now)
        {
            return;
        }

        if let Some(reason) = self.count_failure() {
            self.report_dropped(reason, push.batch.entries, push.bytes, Accuracy::Exact);
            return self.finish(vec![]);
        }

        let failures = self.dispatcher.backlog.lanes[key].failures + 1;
        let is_persistent = failures.is_multiple_of(FAILURES_PER_SPLIT);
        let should_split = match hint {
            SizeHint::None | SizeHint::Rate(0) => false,
            SizeHint::Interrupted => is_persistent && push.message_bytes() > MIN_SUSPECT_BYTES,
            // Even a smaller batch may exceed the burst size, which can be configured below the rate.
            SizeHint::Rate(_) => failures >= FAILURES_PER_SPLIT,
        };
        if should_split {
            self.dispatcher.halve(key, index, push, now);
        }
        self.dispatcher.back_off(key, scope, self.response, now);
    }

    /// Counts a failed attempt. Returns a reason if the settings require dropping the item.
    fn count_failure(&mut self) -> Option<DropReason> {
        let Backlog { lanes, settings, .. } = &mut self.dispatcher.backlog;
        let item = &mut lanes.get_mut(self.key)?.items[self.index];
        item.failed_attempts = item.failed_attempts.saturating_add(1);

        let is_exhausted = settings.max_attempts > 0 && item.failed_attempts >= settings.max_attempts;
        if self.response.status == Some(StatusCode::TOO_MANY_REQUESTS.as_u16()) {
            (is_exhausted || settings.drop_rate_limited).then_some(DropReason::RateLimited)
        } else {
            is_exhausted.then_some(DropReason::RetriesExhausted)
        }
    }

    /// Removes the item from its lane, which can then continue. `remaining` are parts for other lanes.
    fn finish(&mut self, remaining: Vec<(LaneKey, Push)>) {
        let backlog = &mut self.dispatcher.backlog;
        backlog.replace(self.key, self.index, remaining, self.now);
        if let Some(lane) = backlog.lanes.get_mut(self.key) {
            lane.failures = 0;
            lane.scope = Scope::Server;
            lane.progress_at = self.now;
        }
    }

    fn report_sent(&mut self, entries: u64) {
        if entries > 0 {
            self.dispatcher.has_succeeded = true;
            let body_bytes = self.push.batch.body.len() as u64;
            self.dispatcher.backlog.destination.observe(Event::Sent { entries, body_bytes });
        }
    }

    fn report_dropped(&self, reason: DropReason, entries: u64, bytes: u64, accuracy: Accuracy) {
        if entries > 0 {
            let tenant = &*self.key.tenant;
            let message = self.response.message.as_str();
            let is_exact = accuracy == Accuracy::Exact;
            let dropped = Dropped { tenant, reason, entries, bytes, is_exact, message };
            self.dispatcher.backlog.destination.observe(Event::Dropped(dropped));
        }
    }
}

/// Returns `true` for a throttled stream that keeps failing, to which [`STREAM_RETRY_INTERVAL`] applies.
fn is_paced(key: &LaneKey, lane: &Lane) -> bool {
    key.stream.is_some() && lane.failures > 1
}

/// Returns one push per stream, each with the key of the stream's own lane.
fn split_by_stream(key: &LaneKey, push: &Push, streams: &[Stream<'_>]) -> Vec<(LaneKey, Push)> {
    let mut compressor = Compressor::default();
    streams
        .iter()
        .map(|stream| (stream_key(key, stream), push.with_streams(&[*stream], &mut compressor)))
        .collect()
}

fn stream_key(key: &LaneKey, stream: &Stream<'_>) -> LaneKey {
    let mut hasher = DefaultHasher::new();
    hasher.write(stream.labels);
    key.with_stream(hasher.finish())
}
