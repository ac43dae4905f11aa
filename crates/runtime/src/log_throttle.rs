//! Rate limiting for log messages about recurring failures.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Limits the log messages about one kind of failure to one per minute.
#[derive(Debug, Default)]
pub struct LogThrottle(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last_logged: Option<Instant>,
    unlogged: u64,
}

impl LogThrottle {
    /// Records a failure. If a message is due, returns the number of failures since the last message,
    /// including this one.
    pub fn record(&self) -> Option<u64> {
        let mut state = self.0.lock();
        state.unlogged += 1;
        if state.last_logged.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return None;
        }

        state.last_logged = Some(Instant::now());
        Some(std::mem::take(&mut state.unlogged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn logs_first_failure_then_once_per_interval() {
        let throttle = LogThrottle::default();
        assert_eq!([throttle.record(), throttle.record(), throttle.record()], [Some(1), None, None]);
        tokio::time::advance(LOG_INTERVAL).await;
        assert_eq!([throttle.record(), throttle.record()], [Some(3), None]);
    }
}
