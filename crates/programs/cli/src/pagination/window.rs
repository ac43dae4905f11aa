//! Chooses the length of the time window that each request of a search covers.
//!
//! A server reports nothing until a query is complete. Searching a range in consecutive windows yields
//! results and progress after each of them, and keeps every request well below the query timeout. The web UI
//! applies the same rules, in `ui/src/window.ts`.

use std::time::Duration;

/// Equal to the default time range, so that a default search takes one request.
const INITIAL_LENGTH: Duration = Duration::from_secs(3600);
const MIN_LENGTH: Duration = Duration::from_secs(1);
/// Just below Loki's default `max_query_length`.
const MAX_LENGTH: Duration = Duration::from_hours(30 * 24);
const TARGET_RESPONSE_TIME: Duration = Duration::from_millis(1500);
/// Without a minimum, windows would hardly grow if every response took almost the target time.
const MIN_GROWTH: f64 = 1.25;
const MAX_GROWTH: f64 = 8.0;
/// A slow response at least halves the window.
const MAX_SHRINK_FACTOR: f64 = 0.5;
/// The last window may be this much longer, because a short remainder is not worth a request of its own.
const MAX_STRETCH: f64 = 1.5;
/// A window that has timed out is divided by this factor.
const TIMEOUT_DIVISOR: u32 = 8;
/// After this many slow responses in a row, the time is taken to be a fixed cost per request.
const MAX_SLOW_RESPONSES: usize = 3;

/// Adapts the window length to the response times. Performs no I/O.
#[derive(Debug)]
pub(super) struct WindowSizer {
    length: Duration,
    /// The response time to aim for. It is raised above [`TARGET_RESPONSE_TIME`] if shorter windows are no faster.
    target: Duration,
    /// The times of the latest consecutive responses that missed the target.
    slow_responses: Vec<Duration>,
    /// The unsearched length of the last window that timed out. Windows do not grow until it reaches zero.
    timed_out: Duration,
}

impl WindowSizer {
    pub(super) fn new() -> Self {
        Self {
            length: INITIAL_LENGTH,
            target: TARGET_RESPONSE_TIME,
            slow_responses: Vec::new(),
            timed_out: Duration::ZERO,
        }
    }

    /// Returns the length of the next window, which is at most the `remaining` length of the range.
    pub(super) fn next_length(&self, remaining: Duration) -> Duration {
        let longest = self.length.mul_f64(MAX_STRETCH).min(MAX_LENGTH);
        if remaining <= longest { remaining } else { self.length }
    }

    /// Records that the server searched a whole window in `elapsed`.
    pub(super) fn record_response(&mut self, elapsed: Duration) {
        self.adjust_target(elapsed);
        self.timed_out = self.timed_out.saturating_sub(self.length);

        let ratio = self.target.div_duration_f64(elapsed);
        let factor = if elapsed > self.target {
            ratio.min(MAX_SHRINK_FACTOR)
        } else if self.timed_out.is_zero() {
            ratio.clamp(MIN_GROWTH, MAX_GROWTH)
        } else {
            1.0
        };
        self.length = self.length.mul_f64(factor).clamp(MIN_LENGTH, MAX_LENGTH);
    }

    /// Records that the request for a window of `length` timed out.
    pub(super) fn record_timeout(&mut self, length: Duration) {
        self.timed_out = length;
        self.length = (length / TIMEOUT_DIVISOR).max(MIN_LENGTH);
    }

    /// Raises the target if shrinking does not help. Otherwise, a server with a high latency would be asked for
    /// ever shorter windows, and the search would never end.
    fn adjust_target(&mut self, elapsed: Duration) {
        if elapsed <= TARGET_RESPONSE_TIME {
            self.target = TARGET_RESPONSE_TIME;
        }
        if elapsed <= self.target {
            self.slow_responses.clear();
            return;
        }

        self.slow_responses.push(elapsed);
        if self.slow_responses.len() == MAX_SLOW_RESPONSES {
            let fixed_cost = self.slow_responses.drain(..).fold(elapsed, Duration::min);
            // Allow as much time for searching as for the fixed cost.
            self.target = fixed_cost * 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const MONTH: Duration = Duration::from_secs(30 * 86_400);
    const QUICK: Duration = Duration::from_millis(20);

    /// Searches a range on a server that needs `response_time` for a window. Returns the time of each request.
    fn simulate(mut remaining: Duration, response_time: impl Fn(Duration) -> Duration) -> Vec<Duration> {
        let mut sizer = WindowSizer::new();
        let mut times = Vec::new();
        while !remaining.is_zero() {
            let length = sizer.next_length(remaining);
            let elapsed = response_time(length);
            sizer.record_response(elapsed);
            remaining -= length;
            times.push(elapsed);
            assert!(times.len() < 10_000, "no progress");
        }
        times
    }

    #[test]
    fn short_range_takes_one_request() {
        assert_eq!(simulate(HOUR + Duration::from_secs(60), |_| QUICK).len(), 1);
    }

    #[test]
    fn indexed_search_of_a_month_takes_four_requests() {
        assert_eq!(simulate(MONTH, |_| QUICK).len(), 4);
        assert_eq!(simulate(MONTH, |_| Duration::ZERO).len(), 4);
    }

    #[test]
    fn scan_settles_near_target_response_time() {
        // An hour of logs takes 20 seconds to read.
        let times = simulate(24 * HOUR, |length| QUICK + length / 180);
        let settled = &times[1..times.len() - 1];
        assert!(settled.iter().all(|time| (0.7..2.0).contains(&time.as_secs_f64())), "{settled:?}");
    }

    #[test]
    fn fixed_cost_per_request_does_not_stall_search() {
        for millis in [1400, 1600, 3000, 30_000] {
            let requests = simulate(MONTH, |_| Duration::from_millis(millis)).len();
            assert!(requests < 30, "{requests} requests of {millis} ms");
        }
    }

    #[test]
    fn grows_only_after_window_that_timed_out() {
        let mut sizer = WindowSizer::new();
        sizer.record_timeout(HOUR);
        for _ in 0..8 {
            assert_eq!(sizer.next_length(MONTH), HOUR / 8);
            sizer.record_response(QUICK);
        }
        assert_eq!(sizer.next_length(MONTH), HOUR);
    }

    #[test]
    fn length_stays_within_bounds() {
        let mut sizer = WindowSizer::new();
        for _ in 0..10 {
            sizer.record_response(QUICK);
        }
        assert_eq!(sizer.next_length(MONTH + HOUR), MAX_LENGTH);

        sizer.record_timeout(Duration::from_nanos(1));
        assert_eq!(sizer.next_length(MONTH), MIN_LENGTH);
    }
}
