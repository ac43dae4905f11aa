//! Random helpers on top of the seeded simulation RNG.

use std::time::Duration;

/// Returns a number in `0..bound`, or 0 if `bound` is 0.
pub(crate) fn below(bound: u64) -> u64 {
    skald_runtime::random() % bound.max(1)
}

/// Returns an index in `0..len`.
pub(crate) fn index(len: usize) -> usize {
    below(len as u64) as usize
}

/// Returns `true` with probability `p`.
pub(crate) fn chance(p: f64) -> bool {
    (below(1 << 32) as f64) < p * (1u64 << 32) as f64
}

/// Returns a duration of `min..=max` milliseconds.
pub(crate) fn millis_between(min: u64, max: u64) -> Duration {
    Duration::from_millis(min + below(max.saturating_sub(min) + 1))
}

/// Returns `items` in random order (Fisher-Yates shuffle).
pub(crate) fn shuffled<T>(mut items: Vec<T>) -> Vec<T> {
    for i in (1..items.len()).rev() {
        items.swap(i, index(i + 1));
    }
    items
}

/// Returns one of `items`, which must not be empty.
pub(crate) fn pick<T: Copy>(items: &[T]) -> T {
    items[index(items.len())]
}
