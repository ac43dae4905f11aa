//! Mergeable distinct counting: an exact set of hashes that turns into a HyperLogLog sketch as it grows.
//!
//! The estimator is from Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches" (2017).

use std::f64::consts::LN_2;

/// Bits per hash. An `f64` holds this many exactly, so a hash can serve as a sample value.
const HASH_BITS: u32 = f64::MANTISSA_DIGITS;
/// Hash bits that select a register. The standard error is `1.04 / sqrt(REGISTERS)`, or 0.8%.
const INDEX_BITS: u32 = 14;
pub(super) const REGISTERS: usize = 1 << INDEX_BITS;
/// Counts are exact up to this many values, at which point the set is as large as the sketch.
pub(super) const MAX_EXACT_HASHES: usize = REGISTERS / size_of::<u64>();
/// Further terms of the series in [`sigma`] are negligible.
const SIGMA_TERMS: usize = 32;

/// Hashes a label value to a sample value. Nodes exchange hashes, so the function must not change.
pub(crate) fn hash_sample(value: &str) -> f64 {
    (xxhash_rust::xxh3::xxh3_64(value.as_bytes()) >> (u64::BITS - HASH_BITS)) as f64
}

/// A set of hashes from [`hash_sample`]. Its state does not depend on the order of insertions and merges.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum DistinctSet {
    /// The hashes in ascending order.
    Exact(Vec<u64>),
    /// For each register, the highest rank (trailing zeros plus one) of its hashes.
    Sketched(Box<[u8; REGISTERS]>),
}

impl DistinctSet {
    pub(crate) fn insert(&mut self, hash: u64) {
        match self {
            DistinctSet::Exact(hashes) => match hashes.binary_search(&hash) {
                Ok(_) => {}
                Err(position) if hashes.len() < MAX_EXACT_HASHES => hashes.insert(position, hash),
                Err(_) => {
                    // Merging an empty sketch converts the set.
                    self.merge(&DistinctSet::Sketched(Box::new([0; REGISTERS])));
                    self.insert(hash);
                }
            },
            DistinctSet::Sketched(registers) => {
                let rank = (hash >> INDEX_BITS).trailing_zeros().min(HASH_BITS - INDEX_BITS) as u8 + 1;
                let register = &mut registers[hash as usize % REGISTERS];
                *register = rank.max(*register);
            }
        }
    }

    pub(crate) fn merge(&mut self, other: &DistinctSet) {
        match (&mut *self, other) {
            (_, DistinctSet::Exact(hashes)) => {
                for hash in hashes {
                    self.insert(*hash);
                }
            }
            (DistinctSet::Sketched(registers), DistinctSet::Sketched(other)) => {
                for (rank, other_rank) in registers.iter_mut().zip(other.iter()) {
                    *rank = (*rank).max(*other_rank);
                }
            }
            (DistinctSet::Exact(_), DistinctSet::Sketched(_)) => {
                let exact = std::mem::replace(self, other.clone());
                self.merge(&exact);
            }
        }
    }

    /// Returns the number of distinct hashes, or an estimate of it.
    pub(crate) fn count(&self) -> f64 {
        match self {
            DistinctSet::Exact(hashes) => hashes.len() as f64,
            DistinctSet::Sketched(registers) => estimate(registers).round(),
        }
    }

    /// Returns the heap size in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        match self {
            DistinctSet::Exact(hashes) => hashes.capacity() * size_of::<u64>(),
            DistinctSet::Sketched(_) => REGISTERS,
        }
    }
}

/// Estimates the number of hashes from the harmonic mean of `2^rank`.
fn estimate(registers: &[u8; REGISTERS]) -> f64 {
    let mut histogram = [0u32; 256];
    for rank in registers {
        histogram[usize::from(*rank)] += 1;
    }

    // The sum of `2^-rank` over the non-empty registers, by Horner's method.
    let occupied = histogram[1..].iter().rev().fold(0.0, |sum, count| (sum + f64::from(*count)) / 2.0);
    let size = REGISTERS as f64;
    let empty = size * sigma(f64::from(histogram[0]) / size);
    size * size / (2.0 * LN_2) / (occupied + empty)
}

/// Ertl's correction for the fraction `x` of empty registers: `x + Σ x^(2^k) · 2^(k-1)` for `k ≥ 1`.
fn sigma(x: f64) -> f64 {
    let mut sum = 0.0;
    let mut power = x;
    let mut weight = 1.0;
    for _ in 0..SIGMA_TERMS {
        power *= power;
        sum += power * weight;
        weight *= 2.0;
    }
    x + sum
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(values: std::ops::Range<u32>) -> DistinctSet {
        let mut set = DistinctSet::Exact(vec![]);
        values.for_each(|value| set.insert(hash_sample(&value.to_string()) as u64));
        set
    }

    #[test]
    fn count_is_exact_for_small_sets_and_close_for_large_ones() {
        assert_eq!(set(0..2048).count(), 2048.0);
        for count in [2049, 10_000, 45_000, 500_000] {
            let set = set(0..count);
            assert!((set.count() / f64::from(count) - 1.0).abs() < 0.025, "{} for {count}", set.count());
            assert_eq!(set.memory_bytes(), REGISTERS);
        }
    }

    #[test]
    fn merge_is_union() {
        for (split, end) in [(10, 20), (1500, 3000), (10, 5000), (4990, 5000), (3000, 6000)] {
            let mut merged = set(split - 5..end);
            merged.merge(&set(0..split));
            assert!(merged == set(0..end), "{split} {end}");
        }
    }
}
