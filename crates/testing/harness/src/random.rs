//! Seeded RNG. A seed produces the same sequence on every machine. Not cryptographically secure.

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;

/// A deterministic random number generator.
#[derive(Clone, Debug)]
pub struct Random(Rng);

impl Random {
    /// Creates a generator. The same seed with different salts gives independent sequences.
    pub fn new(seed: u64, salt: u64) -> Self {
        Self(Rng::with_seed(seed ^ mix(salt)))
    }

    /// Returns the next 64 random bits.
    #[expect(clippy::should_implement_trait, reason = "the sequence is infinite")]
    pub fn next(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// Returns a uniformly distributed number in `range`, which must not be empty.
    pub fn within(&mut self, range: Range<u64>) -> u64 {
        self.0.u64(range)
    }

    /// Returns a uniformly distributed index below `len`, which must not be 0.
    pub fn index(&mut self, len: usize) -> usize {
        self.within(0..len as u64) as usize
    }

    /// Returns a random item. `items` must not be empty.
    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.index(items.len())]
    }

    /// Returns `true` with a probability of `percent` / 100.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.within(0..100) < percent
    }

    /// Returns a random duration in `range`, given in milliseconds.
    pub fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.within(range))
    }
}

/// Hashes `x`, so that adjacent inputs give unrelated outputs.
pub fn mix(x: u64) -> u64 {
    Rng::with_seed(x).u64(..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_is_determined_by_seed_and_salt() {
        let numbers = |seed, salt| {
            let mut random = Random::new(seed, salt);
            (0..100).map(|_| random.within(10..20)).collect::<Vec<_>>()
        };
        assert_eq!(numbers(7, 1), numbers(7, 1));
        assert_ne!(numbers(7, 1), numbers(7, 2));
        assert_ne!(numbers(7, 1), numbers(8, 1));
        assert!(numbers(7, 1).iter().all(|n| (10..20).contains(n)));
    }
}
