//! Decides when a channel may get its next message.

use std::collections::HashMap;
use std::time::Duration;

use skald_runtime::Backoff;
use tokio::time::Instant;

/// In the long run, a channel gets one message in this time. It bounds the delay of a notification in a storm.
const PERIOD: Duration = Duration::from_secs(60);
/// A channel that has been quiet gets this many messages without that delay.
const BURST: u32 = 2;
const BACKOFF: Backoff = Backoff { min: Duration::from_secs(2), max: Duration::from_secs(30) };
/// A receiver that asks for a longer pause is tried again after this time.
const MAX_RETRY_AFTER: Duration = Duration::from_mins(10);

/// The time between two requests to one URL. Discord takes 30 messages a minute, and Slack 60.
const DESTINATION_PERIOD: Duration = Duration::from_secs(2);

/// When each URL may get its next request, from whichever tenant.
#[derive(Default)]
pub(super) struct Destinations(HashMap<u64, Instant>);

/// A rate limit in the form of the generic cell rate algorithm, with backoff after failures.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// When the messages so far would have been through, at one per [`PERIOD`].
    drained_at: Instant,
    /// The time of the last message, or the end of the backoff.
    pub(super) retry_at: Instant,
    failures: u32,
}

impl Destinations {
    /// Returns `true`, and counts a request, if `destination` may get one.
    pub(super) fn admit(&mut self, destination: u64, now: Instant) -> bool {
        self.0.retain(|_, ready_at| *ready_at > now);
        let is_ready = !self.0.contains_key(&destination);
        self.0.entry(destination).or_insert(now + DESTINATION_PERIOD);
        is_ready
    }

    pub(super) fn pause(&mut self, destination: u64, now: Instant, retry_after: Option<Duration>) {
        self.0.extend(
            retry_after.map(|pause| (destination, now + pause.clamp(DESTINATION_PERIOD, MAX_RETRY_AFTER))),
        );
    }
}

impl Pace {
    pub(super) fn new(now: Instant) -> Self {
        Self { drained_at: now, retry_at: now, failures: 0 }
    }

    pub(super) fn allows(&self, now: Instant) -> bool {
        now >= self.retry_at && self.drained_at <= now + PERIOD * (BURST - 1)
    }

    /// Returns `true` if earlier messages no longer matter.
    pub(super) fn is_rested(&self, now: Instant) -> bool {
        now >= self.retry_at + PERIOD && now >= self.drained_at
    }

    pub(super) fn record_message(&mut self, now: Instant) {
        *self = Self { drained_at: self.drained_at.max(now) + PERIOD, retry_at: now, failures: 0 };
    }

    pub(super) fn record_failure(&mut self, now: Instant, retry_after: Option<Duration>) {
        self.failures += 1;
        let asked = retry_after.unwrap_or_default().min(MAX_RETRY_AFTER);
        self.retry_at = now + BACKOFF.delay(self.failures).max(asked);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storm_gets_a_burst_and_then_one_message_a_minute() {
        let start = Instant::now();
        let mut pace = Pace::new(start);
        let mut sent = Vec::new();
        for second in 0..200 {
            let now = start + Duration::from_secs(second);
            if pace.allows(now) {
                pace.record_message(now);
                sent.push(second);
            }
        }
        assert_eq!(sent, [0, 1, 60, 120, 180]);
    }

    #[test]
    fn waits_as_long_as_the_receiver_asks() {
        let start = Instant::now();
        let mut pace = Pace::new(start);
        pace.record_failure(start, Some(Duration::from_secs(90)));
        assert!(!pace.allows(start + Duration::from_secs(89)));
        assert!(pace.allows(start + Duration::from_secs(90)));
    }
}
