//! Wall-clock helpers.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the current time in nanoseconds since the Unix epoch, or 0 if the clock is set before the epoch.
pub fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_nanos() as i64)
}

/// Returns an RNG seed of up to six digits, derived from the current time.
pub fn seed() -> u64 {
    now() as u64 / 1_000_000 % 1_000_000
}
