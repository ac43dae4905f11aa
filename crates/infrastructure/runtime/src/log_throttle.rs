//! Rate limiting for log messages about recurring failures.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How many keys can have a message within one interval.
const MAX_KEYS: usize = 100;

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
        self.0.lock().record()
    }
}

/// A [`LogThrottle`] for each key, such as a tenant, so that one frequent failure does not hide the others.
#[derive(Debug, Default)]
pub struct KeyedLogThrottle {
    hasher: RandomState,
    states: Mutex<HashMap<u64, State>>,
}

impl KeyedLogThrottle {
    /// Like [`LogThrottle::record`]. A new key gets no message while 100 others have had one in the last minute.
    pub fn record(&self, key: impl Hash) -> Option<u64> {
        let key = self.hasher.hash_one(key);
        let mut states = self.states.lock();
        if states.len() == MAX_KEYS && !states.contains_key(&key) {
            states.retain(|_, state| !state.is_due());
            if states.len() == MAX_KEYS {
                return None;
            }
        }
        states.entry(key).or_default().record()
    }
}

impl State {
    fn record(&mut self) -> Option<u64> {
        self.unlogged += 1;
        if !self.is_due() {
            return None;
        }

        self.last_logged = Some(Instant::now());
        Some(std::mem::take(&mut self.unlogged))
    }

    fn is_due(&self) -> bool {
        self.last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL)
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

    #[tokio::test(start_paused = true)]
    async fn logs_each_key_up_to_limit() {
        let throttle = KeyedLogThrottle::default();
        assert!((0..MAX_KEYS).all(|key| throttle.record(key) == Some(1)));
        assert_eq!([throttle.record(0_usize), throttle.record(MAX_KEYS)], [None, None]);
        tokio::time::advance(LOG_INTERVAL).await;
        assert_eq!([throttle.record(0_usize), throttle.record(MAX_KEYS)], [Some(2), Some(1)]);
    }
}
