//! Reads the system's clock.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the time in nanoseconds since the Unix epoch, or 0 if the clock shows an earlier time.
pub fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_nanos() as i64)
}

/// Returns a number of up to six digits that differs from run to run.
pub fn seed() -> u64 {
    now() as u64 / 1_000_000 % 1_000_000
}
