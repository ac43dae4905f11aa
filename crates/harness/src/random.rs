//! Random numbers from a seed. The same seed gives the same numbers on every machine, so they are not for secrets.

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;

/// A generator of numbers.
#[derive(Clone, Debug)]
pub struct Random(Rng);

impl Random {
    /// Makes a generator. Generators with one seed and different purposes are independent.
    pub fn new(seed: u64, purpose: u64) -> Self {
        Self(Rng::with_seed(seed ^ mix(purpose)))
    }

    /// Returns the next 64 bits.
    #[expect(clippy::should_implement_trait, reason = "the sequence has no end")]
    pub fn next(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// Returns a number from `range`, which must not be empty.
    pub fn within(&mut self, range: Range<u64>) -> u64 {
        self.0.u64(range)
    }

    /// Returns true in about `percent` of a hundred calls.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.within(0..100) < percent
    }

    /// Returns a number of milliseconds from `range`.
    pub fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.within(range))
    }
}

/// Returns a number that belongs to `x`, and looks unlike those of its neighbours.
pub fn mix(x: u64) -> u64 {
    Rng::with_seed(x).u64(..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_gives_the_same_numbers_and_another_purpose_others() {
        let numbers = |seed, purpose| {
            let mut random = Random::new(seed, purpose);
            (0..100).map(|_| random.within(10..20)).collect::<Vec<_>>()
        };
        assert_eq!(numbers(7, 1), numbers(7, 1));
        assert_ne!(numbers(7, 1), numbers(7, 2));
        assert_ne!(numbers(7, 1), numbers(8, 1));
        assert!(numbers(7, 1).iter().all(|n| (10..20).contains(n)));
    }
}
