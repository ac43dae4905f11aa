//! Simulated wall clock with injectable skew.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use skald_model::Timestamp;
use skald_runtime::Clock;
use tokio::time::Instant;

/// A wall clock driven by Tokio's paused time, which advances only when all tasks are idle. Clones share
/// their skew.
#[derive(Clone, Debug)]
pub struct SimClock {
    start: Timestamp,
    started_at: Instant,
    /// Offset from true simulated time, in nanoseconds.
    skew: Arc<AtomicI64>,
}

impl SimClock {
    /// Creates a clock that currently reads `start`.
    pub(crate) fn new(start: Timestamp) -> Self {
        Self { start, started_at: Instant::now(), skew: Arc::default() }
    }

    /// Returns a clock on the same timeline with an independent skew, initially zero.
    pub(crate) fn fork(&self) -> Self {
        Self { skew: Arc::default(), ..self.clone() }
    }

    /// Sets the clock's offset from true simulated time, in nanoseconds.
    pub fn set_skew(&self, nanos: i64) {
        self.skew.store(nanos, Ordering::Relaxed);
    }
}

impl Clock for SimClock {
    fn now(&self) -> Timestamp {
        self.start + self.started_at.elapsed().as_nanos() as i64 + self.skew.load(Ordering::Relaxed)
    }
}
