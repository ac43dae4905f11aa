//! Exponential backoff with jitter.

use std::time::Duration;

use crate::deterministic::random;

/// Caps the exponent, so that the factor cannot overflow.
const MAX_DOUBLINGS: u32 = 16;

/// Exponential backoff: the delay doubles after each failure. Jitter shortens it by up to half, so that
/// clients that failed together do not retry together.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff {
    /// The delay after the first failure, before jitter.
    pub min: Duration,
    /// The maximum delay.
    pub max: Duration,
}

impl Backoff {
    /// Returns the delay after `failures` consecutive failures.
    pub fn delay(&self, failures: u32) -> Duration {
        let doublings = failures.saturating_sub(1).min(MAX_DOUBLINGS);
        let base = self.min.saturating_mul(1 << doublings).min(self.max);

        let random_fraction = random() as f64 / u64::MAX as f64;
        base.mul_f64(1.0 - random_fraction / 2.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_up_to_max_with_jitter() {
        let backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(30) };
        for (failures, base) in [(1, 500), (2, 1000), (3, 2000), (7, 30_000), (60, 30_000)] {
            let base = Duration::from_millis(base);
            let delays: Vec<_> = (0..20).map(|_| backoff.delay(failures)).collect();
            assert!(delays.iter().all(|delay| (base / 2..=base).contains(delay)), "{failures}: {delays:?}");
            assert!(delays.iter().any(|delay| *delay != delays[0]), "{failures}: {delays:?}");
        }
    }
}
