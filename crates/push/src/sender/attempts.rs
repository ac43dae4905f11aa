//! Chooses the next requests to one destination, and applies their responses to its backlog.

use std::hash::{DefaultHasher, Hasher as _};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use skald_model::push_report::PushReport;
use tokio::time::Instant;

use super::backlog::{Backlog, Lane, LaneKey};
use super::{Destination, DropReason, Dropped, Event};
use crate::response::{Scope, SizeHint, Verdict};
use crate::split::{self, Stream};
use crate::{Compressor, Push, PushResponse};

/// Maximum number of concurrent requests, unless `parallel_requests` is higher.
const MAX_REQUESTS: usize = 8;

/// Throttled streams are retried only while fewer requests are in flight.
const MAX_STREAM_REQUESTS: usize = 4;

/// Minimum interval between repeated failures of throttled streams, of which there can be thousands.
const STREAM_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Upper bound on the delay that a server can request with `Retry-After`.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// How long a size limit is remembered. The server may have been reconfigured by then.
const SIZE_LIMIT_LIFETIME: Duration = Duration::from_secs(600);

/// No server refuses a request of this size for being too large, so such a refusal is an outage.
const MIN_TOO_LARGE_BYTES: usize = 1 << 10;

/// A single entry is dropped as too large only after its lane has made no progress for this long.
const TOO_LARGE_GRACE: Duration = Duration::from_secs(7);

/// A batch whose size may be the cause of its failures is split after this many.
const FAILURES_PER_SPLIT: u32 = 3;

/// A smaller request is not split just because its connection broke.
const MIN_SUSPECT_BYTES: usize = 64 << 10;

/// The sending state of one destination.
pub(super) struct Dispatcher {
    pub(super) backlog: Backlog,
    /// Whether the server has stored any entry.
    pub(super) has_succeeded: bool,
    /// The uncompressed size above which requests are split, and when that limit expires.
    size_limit: Option<(usize, Instant)>,
    /// The size of the smallest entry that was dropped as too large, and when that knowledge expires.
    dropped_size: Option<(usize, Instant)>,
    /// The earliest time at which a stream that has failed repeatedly is retried.
    stream_retry_at: Instant,
    last_request: u32,
    requests_in_flight: usize,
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

impl Attempt {
    pub(super) async fn send(self) -> (Self, PushResponse) {
        let response = self.destination.send(&self.push).await;
        (self, response)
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
        let is_paced = key.stream.is_some() && lane.failures > 1;
        if is_paced { lane.ready_at.max(self.stream_retry_at) } else { lane.ready_at }
    }

    /// Starts the next request that is due, if any.
    pub(super) fn next_attempt(&mut self, destination_index: usize, now: Instant) -> Option<Attempt> {
        loop {
            let (key, index) = self.next_item(now)?;
            let push = match self.backlog.load(&key, index) {
                Ok(push) => push,
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    self.backlog.discard(&key, index, DropReason::SpoolCorrupt, &error.to_string(), now);
                    continue;
                }
                Err(error) => {
                    let response = PushResponse::unavailable(format!("failed to read the spool: {error}"));
                    self.back_off(&key, Scope::Server, &response, now);
                    continue;
                }
            };
            let limit = self.size_limit.filter(|(_, expires_at)| now < *expires_at);
            let is_too_large = limit.is_some_and(|(bytes, _)| push.message_bytes() > bytes);
            if self.divert(&key, index, &push, now) || is_too_large && self.halve(&key, index, &push, now) {
                continue;
            }
            self.last_request = self.last_request.wrapping_add(1).max(1);
            self.requests_in_flight += 1;
            let lane = self.backlog.lanes.get_mut(&key)?;
            lane.items[index].request = self.last_request;
            lane.requests_in_flight += 1;
            lane.ready_at = now;
            if key.stream.is_some() && lane.failures > 1 {
                self.stream_retry_at = now + STREAM_RETRY_INTERVAL;
            }
            let destination = self.backlog.destination.clone();
            return Some(Attempt { destination_index, destination, key, request: self.last_request, push });
        }
    }

    /// Returns the lane and index of the next item to send. Main lanes take turns and go first. Of the
    /// throttled streams, those that make progress go before those that keep failing.
    fn next_item(&self, now: Instant) -> Option<(LaneKey, usize)> {
        let Backlog { lanes, settings, .. } = &self.backlog;
        if self.requests_in_flight >= MAX_REQUESTS.max(settings.parallel_requests) {
            return None;
        }
        // Throttled streams of spooled batches pass through memory. If they cannot be spooled again, reading
        // further records would exceed the budget.
        let throttled = lanes.iter().filter(|(key, _)| key.stream.is_some());
        let can_read =
            throttled.map(|(_, lane)| lane.memory_bytes).sum::<u64>() < 2 * settings.max_memory_bytes;
        let ready = lanes.iter().filter_map(|(key, lane)| {
            let is_main = key.stream.is_none();
            let parallel = if is_main && lane.failures == 0 { settings.parallel_requests } else { 1 };
            let index = lane.items.iter().position(|item| item.request == 0)?;
            let has_capacity = if is_main {
                can_read || lane.items[index].submitted_at().is_some()
            } else {
                self.requests_in_flight < MAX_STREAM_REQUESTS
            };
            let is_ready =
                has_capacity && lane.requests_in_flight < parallel && self.ready_at(key, lane) <= now;
            is_ready.then_some((((!is_main).then_some(lane.failures), lane.ready_at), key, index))
        });
        ready.min_by_key(|(priority, ..)| *priority).map(|(_, key, index)| (key.clone(), index))
    }

    /// Moves the streams of an item that already have a lane to that lane, so that they stay in order.
    /// Returns `false` if there are none.
    fn divert(&mut self, key: &LaneKey, index: usize, push: &Push, now: Instant) -> bool {
        let with_stream = |hash| LaneKey { stream: Some(hash), ..key.clone() };
        let lanes = &self.backlog.lanes;
        if key.stream.is_some() || lanes.range(with_stream(0)..=with_stream(u64::MAX)).next().is_none() {
            return false;
        }
        let message = push.message();
        let is_throttled = |stream: &Stream<'_>| lanes.contains_key(&stream_key(key, stream));
        let (throttled, others): (Vec<_>, Vec<_>) =
            split::streams(&message).into_iter().partition(is_throttled);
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
        lane.items[index].request = 0;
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
                outcome.defer(&split::streams(&push.message()), false);
            }
            Verdict::Retry(scope, hint) => outcome.retry(*scope, *hint),
        }
    }

    /// Delays the next request of a lane.
    fn back_off(&mut self, key: &LaneKey, scope: Scope, response: &PushResponse, now: Instant) {
        let Some(lane) = self.backlog.lanes.get_mut(key) else { return };
        (lane.failures, lane.scope) = (lane.failures.saturating_add(1), scope);
        // One `Retry-After` covers all streams of a response, so it is too long for most of them.
        let requested = response.retry_after.filter(|_| key.stream.is_none()).unwrap_or_default();
        let delay = self.backlog.settings.backoff.delay(lane.failures).max(requested.min(MAX_RETRY_AFTER));
        lane.ready_at = now + delay.max(Duration::from_millis(1));
        let event = Event::Retrying { tenant: &key.tenant, delay, message: &response.message };
        self.backlog.destination.observe(event);
    }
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
        self.report_dropped(DropReason::Invalid, entries, bytes, ignored.is_some() || total == 1);
        self.report_sent(total - entries);
        self.finish(vec![]);
    }

    /// Splits a batch that is too large, and remembers the size for later batches.
    fn shrink(&mut self) {
        if !self.dispatcher.halve(self.key, self.index, self.push, self.now) {
            return self.reject_oversized();
        }
        // The halves are only about equal, and the larger one deserves an attempt.
        let limit = self.push.message_bytes() / 4 * 3;
        self.dispatcher.size_limit = Some((limit, self.now + SIZE_LIMIT_LIFETIME));
    }

    /// Drops a single entry that is too large, once it is clear that the refusal is not a passing fault.
    fn reject_oversized(&mut self) {
        let Self { key, push, now, .. } = *self;
        let bytes = push.message_bytes();
        let known =
            self.dispatcher.dropped_size.filter(|(size, expires_at)| *size <= bytes && now < *expires_at);
        let lane = &self.dispatcher.backlog.lanes[key];
        let is_persistent = lane.failures > 0 && now >= lane.progress_at + TOO_LARGE_GRACE;
        if bytes > MIN_TOO_LARGE_BYTES && (known.is_some() || is_persistent) {
            self.dispatcher.dropped_size = known.or(Some((bytes, now + SIZE_LIMIT_LIFETIME)));
            return self.reject();
        }
        // The limit that splitting arrived at may be an artifact of the fault.
        self.dispatcher.size_limit = None;
        self.retry(Scope::Server, SizeHint::None);
    }

    fn apply_report(&mut self, report: &PushReport) {
        let message = if report.throttled_streams.is_empty() { vec![] } else { self.push.message() };
        let streams = split::streams(&message).into_iter().zip(0..);
        let throttled = streams.filter(|(_, index)| report.throttled_streams.binary_search(index).is_ok());
        let throttled: Vec<_> = throttled.map(|(stream, _)| stream).collect();
        if throttled.len() < report.throttled_streams.len() {
            // The report does not match the request, so it proves nothing.
            return self.retry(Scope::Server, SizeHint::None);
        }
        if self.key.stream.is_some() && !throttled.is_empty() {
            let rate = crate::response::parse_rate(&report.message);
            return self.retry(Scope::Streams, rate.map_or(SizeHint::None, SizeHint::Rate));
        }
        let finished = self.push.batch.entries.saturating_sub(throttled.iter().map(Stream::entries).sum());
        let invalid = report.invalid_entries.min(finished);
        self.report_dropped(DropReason::Invalid, invalid, report.invalid_bytes, true);
        self.report_sent(finished - invalid);
        self.defer(&throttled, true);
    }

    /// Finishes the item except for `streams`, each of which moves to a lane of its own. `is_exact` is `false`
    /// if some of them may have been stored.
    fn defer(&mut self, streams: &[Stream<'_>], is_exact: bool) {
        let mut parts = split_by_stream(self.key, self.push, streams);
        if !parts.is_empty()
            && let Some(reason) = self.count_failure()
        {
            let bytes = parts.iter().map(|(_, part)| part.bytes).sum();
            self.report_dropped(reason, streams.iter().map(Stream::entries).sum(), bytes, is_exact);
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
        // More than one second's worth may exceed the burst, and the halves take no longer to send.
        if let SizeHint::Rate(rate @ 1..) = hint
            && push.bytes > rate
            && !self.dispatcher.backlog.settings.drop_rate_limited
            && self.dispatcher.halve(key, index, push, now)
        {
            return;
        }
        if let Some(reason) = self.count_failure() {
            self.report_dropped(reason, push.batch.entries, push.bytes, true);
            return self.finish(vec![]);
        }
        let failures = self.dispatcher.backlog.lanes[key].failures + 1;
        let is_persistent = failures.is_multiple_of(FAILURES_PER_SPLIT);
        let should_split = match hint {
            SizeHint::None | SizeHint::Rate(0) => false,
            SizeHint::Interrupted => is_persistent && push.message_bytes() > MIN_SUSPECT_BYTES,
            // The burst can be lower than the rate.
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
        let is_exhausted = (1..=item.failed_attempts).contains(&settings.max_attempts);
        if self.response.status == Some(429) {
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
            (lane.failures, lane.scope, lane.progress_at) = (0, Scope::Server, self.now);
        }
    }

    fn report_sent(&mut self, entries: u64) {
        if entries > 0 {
            self.dispatcher.has_succeeded = true;
            let body_bytes = self.push.batch.body.len() as u64;
            self.dispatcher.backlog.destination.observe(Event::Sent { entries, body_bytes });
        }
    }

    fn report_dropped(&self, reason: DropReason, entries: u64, bytes: u64, is_exact: bool) {
        if entries > 0 {
            let tenant = &*self.key.tenant;
            let message = self.response.message.as_str();
            let dropped = Dropped { tenant, reason, entries, bytes, is_exact, message };
            self.dispatcher.backlog.destination.observe(Event::Dropped(dropped));
        }
    }
}

/// Returns one push per stream, each with the key of the stream's own lane.
fn split_by_stream(key: &LaneKey, push: &Push, streams: &[Stream<'_>]) -> Vec<(LaneKey, Push)> {
    let mut compressor = Compressor::default();
    let part =
        |stream: &Stream<'_>| (stream_key(key, stream), push.with_streams(&[*stream], &mut compressor));
    streams.iter().map(part).collect()
}

fn stream_key(key: &LaneKey, stream: &Stream<'_>) -> LaneKey {
    let mut hasher = DefaultHasher::new();
    hasher.write(stream.labels);
    LaneKey { stream: Some(hasher.finish()), ..key.clone() }
}
