//! Mergeable quantile sketch with logarithmic bins, in the style of DDSketch.
//!
//! Bin boundaries grow by a factor of [`GAMMA`], which bounds the relative error of a quantile to 0.5%.
//! Merging sketches loses no further accuracy.

use std::collections::BTreeMap;

/// Quantiles are exact up to this many values per window.
const MAX_EXACT_VALUES: usize = 16_384;
/// Ratio of a bin's upper bound to its lower bound.
const GAMMA: f64 = 1.01;
/// Magnitudes below this count as zero.
const MIN_MAGNITUDE: f64 = 1e-300;
/// Memory per bin, assuming B-tree nodes that are two-thirds full, plus node headers.
const BIN_BYTES: usize = 24;

/// The values of a window. They are stored exactly up to [`MAX_EXACT_VALUES`], and as a sketch beyond that.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Distribution {
    Exact(Vec<f64>),
    Sketched(Box<Sketch>),
}

impl Distribution {
    pub(crate) fn add(&mut self, new_values: &[f64]) {
        match self {
            Distribution::Exact(values) if values.len() + new_values.len() <= MAX_EXACT_VALUES => {
                values.extend_from_slice(new_values);
            }
            Distribution::Exact(values) => {
                let mut sketch = Sketch::default();
                sketch.add(values);
                sketch.add(new_values);
                *self = Distribution::Sketched(Box::new(sketch));
            }
            Distribution::Sketched(sketch) => sketch.add(new_values),
        }
    }

    pub(crate) fn merge(&mut self, other: &Distribution) {
        match (&mut *self, other) {
            (_, Distribution::Exact(values)) => self.add(values),
            (Distribution::Sketched(sketch), Distribution::Sketched(other)) => sketch.merge(other),
            (Distribution::Exact(values), Distribution::Sketched(other)) => {
                let mut sketch = other.clone();
                sketch.add(values);
                *self = Distribution::Sketched(sketch);
            }
        }
    }

    /// Returns the heap size in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        match self {
            Distribution::Exact(values) => values.capacity() * size_of::<f64>(),
            Distribution::Sketched(sketch) => sketch.memory_bytes(),
        }
    }
}

/// A histogram with logarithmic bins.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Sketch {
    /// Count per bin index. Indexes sort in value order and have the sign of their values.
    pub(crate) bins: BTreeMap<i32, u64>,
}

/// Bias added to the logarithm so that it is always positive. Bin 0 is reserved for zero.
const BIN_OFFSET: i32 = 1 << 20;
/// NaN ranks lowest, as in an exact quantile.
const NAN_BIN: i32 = i32::MIN;
const INFINITY_BIN: i32 = i32::MAX;

fn bin_index(value: f64) -> i32 {
    let index = match value.abs() {
        magnitude if magnitude.is_nan() => return NAN_BIN,
        ..MIN_MAGNITUDE => 0,
        f64::INFINITY => INFINITY_BIN,
        magnitude => (magnitude.ln() / GAMMA.ln()).ceil() as i32 + BIN_OFFSET,
    };
    if value < 0.0 { -index } else { index }
}

fn bin_value(bin: i32) -> f64 {
    let magnitude = match bin.checked_abs() {
        None => f64::NAN,
        Some(0) => 0.0,
        Some(INFINITY_BIN) => f64::INFINITY,
        // This representative minimizes the relative error within the bin.
        Some(index) => GAMMA.powi(index - BIN_OFFSET) * 2.0 / (1.0 + GAMMA),
    };
    if bin < 0 { -magnitude } else { magnitude }
}

impl Sketch {
    fn add(&mut self, values: &[f64]) {
        for value in values {
            *self.bins.entry(bin_index(*value)).or_default() += 1;
        }
    }

    fn merge(&mut self, other: &Sketch) {
        for (bin, count) in &other.bins {
            *self.bins.entry(*bin).or_default() += count;
        }
    }

    pub(crate) fn quantile(&self, q: f64) -> f64 {
        if q < 0.0 {
            return f64::NEG_INFINITY;
        }
        if q > 1.0 {
            return f64::INFINITY;
        }

        let total: u64 = self.bins.values().sum();
        let rank = q * total.saturating_sub(1) as f64;
        let mut cumulative = 0;
        for (bin, count) in &self.bins {
            cumulative += count;
            if cumulative as f64 > rank {
                return bin_value(*bin);
            }
        }
        f64::NAN
    }

    fn memory_bytes(&self) -> usize {
        self.bins.len() * BIN_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn preserves_non_finite_values() {
        let mut sketch = Sketch::default();
        sketch.add(&[f64::INFINITY, f64::NAN, f64::NEG_INFINITY]);
        assert_eq!([0.0, 0.5, 1.0].map(|q| sketch.quantile(q).to_string()), ["NaN", "-inf", "inf"]);
    }

    proptest! {
        #[test]
        fn relative_error_is_within_half_percent(
            values in prop::collection::vec(prop_oneof![-1e9f64..1e9, -1.0..1.0, Just(0.0)], 1..200),
            q in 0.0f64..=1.0,
            split in 0usize..200,
        ) {
            let (mut a, mut b) = (Sketch::default(), Sketch::default());
            for (i, v) in values.iter().enumerate() {
                if i < split { a.add(&[*v]) } else { b.add(&[*v]) }
            }
            a.merge(&b);
            let mut sorted = values.clone();
            sorted.sort_by(f64::total_cmp);
            let exact = sorted[(q * (values.len() - 1) as f64).floor() as usize];
            prop_assert!((a.quantile(q) - exact).abs() <= 0.0051 * exact.abs() + 1e-290, "{} {}", a.quantile(q), exact);
        }
    }
}
