//! Request hedging: repeats a slow read concurrently and uses the first response.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use object_store::Result;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

const RATE_WINDOW: Duration = Duration::from_secs(1);

skald_config::with_defaults! {
    /// Request hedging settings, named as in Loki.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct HedgingConfig {
        /// Time without a response after which a hedged request is sent. The first response wins. 0 disables hedging.
        #[serde(with = "skald_config::units::duration")]
        pub at: Duration = Duration::from_millis(500),
        /// Maximum requests per read, including the original.
        pub up_to: usize = 2,
        /// Maximum hedged requests per second.
        pub max_per_second: usize = 5,
    }
}

impl HedgingConfig {
    /// Disables hedging.
    pub const OFF: Self = Self { at: Duration::ZERO, up_to: 1, max_per_second: 0 };
}

/// Sends hedged requests within the configured limits.
#[derive(Debug)]
pub(super) struct Hedging {
    config: HedgingConfig,
    window: Mutex<Option<RateWindow>>,
}

/// The current window of the rate limit.
#[derive(Debug)]
struct RateWindow {
    start: Instant,
    /// Includes the hedges that the limit refused.
    attempts: usize,
}

impl Hedging {
    pub(super) fn new(config: HedgingConfig) -> Self {
        Self { config, window: Mutex::default() }
    }

    /// Runs `request` with hedging. Returns the first success, or the last error.
    pub(super) async fn run<T, F: Future<Output = Result<T>>>(&self, request: impl Fn() -> F) -> Result<T> {
        let HedgingConfig { at, up_to, .. } = self.config;
        if at.is_zero() || up_to < 2 {
            return request().await;
        }

        let mut in_flight = FuturesUnordered::from_iter([request()]);
        let mut remaining_hedges = up_to - 1;
        loop {
            let next = in_flight.next();
            let waited = if remaining_hedges > 0 { timeout(at, next).await } else { Ok(next.await) };
            let Ok(finished) = waited else {
                // No response came in time. The hedge is used up even if the rate limit refuses it.
                remaining_hedges -= 1;
                if self.try_acquire() {
                    in_flight.push(request());
                }
                continue;
            };

            // An error is final only if no other request can still succeed.
            let response = finished.expect("at least one request is in flight");
            if response.is_ok() || in_flight.is_empty() {
                return response;
            }
        }
    }

    /// Returns `true` if the rate limit allows another hedged request.
    fn try_acquire(&self) -> bool {
        let mut window = self.window.lock();
        window.take_if(|window| window.start.elapsed() >= RATE_WINDOW);

        let window = window.get_or_insert_with(|| RateWindow { start: Instant::now(), attempts: 0 });
        window.attempts += 1;
        window.attempts <= self.config.max_per_second
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// Runs a read whose first request takes 10 s and whose hedges take 100 ms. Returns the latency in
    /// seconds and the request count.
    async fn timed_request(hedging: &Hedging) -> (f64, u64) {
        let start = Instant::now();
        let requests = AtomicU64::new(0);
        let request = || async {
            let millis = if requests.fetch_add(1, Ordering::Relaxed) == 0 { 10_000 } else { 100 };
            tokio::time::sleep(Duration::from_millis(millis)).await;
            Ok(())
        };
        hedging.run(request).await.unwrap();
        (start.elapsed().as_secs_f64(), requests.load(Ordering::Relaxed))
    }

    #[tokio::test(start_paused = true)]
    async fn hedges_slow_request_within_rate_limit() {
        let config = HedgingConfig { at: Duration::from_millis(500), up_to: 2, max_per_second: 1 };
        let hedging = Hedging::new(config);
        let (seconds, requests) = timed_request(&hedging).await;
        assert!(seconds < 1.0 && requests == 2, "{seconds} s, {requests} requests");
        tokio::time::sleep(Duration::from_secs(1)).await;
        let both = futures::join!(timed_request(&hedging), timed_request(&hedging));
        assert_eq!(both.0.1 + both.1.1, 3, "only one hedge is allowed per second");
        assert_eq!(timed_request(&Hedging::new(HedgingConfig::OFF)).await.1, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn fails_only_if_all_requests_fail() {
        let hedging = Hedging::new(HedgingConfig::default());
        let requests = AtomicU64::new(0);
        let failure = || object_store::Error::Generic { store: "x", source: "no".into() };
        let request = || async {
            let is_first = requests.fetch_add(1, Ordering::Relaxed) == 0;
            tokio::time::sleep(Duration::from_millis(700)).await;
            if is_first { Err(failure()) } else { Ok(7) }
        };
        assert_eq!(hedging.run(request).await.unwrap(), 7);
        assert!(hedging.run(|| async { Err::<(), _>(failure()) }).await.is_err());
    }
}
