//! Finalizers, which compute a result value from an accumulator. The tables in [`crate::functions`] assign
//! one to each aggregation.

use std::cmp::Ordering;

use skald_model::Timestamp;

use super::aggregate::Accumulator::{Distinct, First, Last, Max, Min, Samples, Sum, Values};
use super::aggregate::{Accumulator, Moments, Point, max_ignoring_nan, min_ignoring_nan};
use super::sketch::Distribution;
use crate::functions::{Finalizer, Statistic};

/// A gap of this many average sample intervals suggests that a series starts or ends within the window.
const MAX_EXTRAPOLATED_INTERVALS: f64 = 1.1;

/// The window `(start, end]` of a range aggregation at one step, and the aggregation's parameter.
pub(super) struct Window {
    pub start: Timestamp,
    pub end: Timestamp,
    /// The length of the window.
    pub seconds: f64,
    pub parameter: f64,
}

impl Finalizer {
    /// Computes the result from the merged accumulator of a window.
    pub(super) fn apply(self, accumulator: &Accumulator, window: &Window) -> f64 {
        match (self, accumulator) {
            (Self::Identity, Sum(value) | Min(value) | Max(value) | First(_, value) | Last(_, value)) => {
                *value
            }
            (Self::PerSecond, Sum(sum)) => sum / window.seconds,
            (Self::Mean, Accumulator::Moments(moments)) => moments.mean,
            (Self::Variance, Accumulator::Moments(moments)) => moments.variance(),
            (Self::Stddev, Accumulator::Moments(moments)) => moments.variance().sqrt(),
            (Self::Quantile, Values(Distribution::Exact(values))) => {
                exact_quantile(window.parameter, &mut values.clone())
            }
            (Self::Quantile, Values(Distribution::Sketched(sketch))) => sketch.quantile(window.parameter),
            (Self::DistinctCount, Distinct(set)) => set.count(),
            (Self::CounterRate, Samples(samples)) => {
                let mut samples = samples.clone();
                samples.sort_by_key(|sample| sample.timestamp);
                extrapolated_rate(&samples, window)
            }
            // No function has any other combination.
            _ => f64::NAN,
        }
    }
}

/// Computes a quantile by linear interpolation between the two nearest ranks, as Prometheus does. NaN ranks
/// lowest.
fn exact_quantile(q: f64, values: &mut [f64]) -> f64 {
    if values.is_empty() || q.is_nan() {
        return f64::NAN;
    }
    if q < 0.0 {
        return f64::NEG_INFINITY;
    }
    if q > 1.0 {
        return f64::INFINITY;
    }

    let rank = q * (values.len() - 1) as f64;
    let lower = rank.floor() as usize;
    let (_, &mut low, above) = values.select_nth_unstable_by(lower, compare_nan_first);
    let high = above.iter().copied().min_by(compare_nan_first).unwrap_or(low);

    let weight = rank - rank.floor();
    // An infinite neighbor with a weight of zero must not turn the result into NaN.
    if weight == 0.0 { low } else { low * (1.0 - weight) + high * weight }
}

#[inline]
fn compare_nan_first(a: &f64, b: &f64) -> Ordering {
    a.partial_cmp(b).unwrap_or_else(|| b.is_nan().cmp(&a.is_nan()))
}

/// Computes the per-second rate of a counter, handling resets and extrapolating to the window bounds as
/// Prometheus does.
fn extrapolated_rate(samples: &[Point], window: &Window) -> f64 {
    let [first, .., last] = samples else { return 0.0 };

    let mut increase = last.value - first.value;
    for (previous, next) in samples.iter().zip(&samples[1..]) {
        let is_reset = next.value < previous.value;
        if is_reset {
            increase += previous.value;
        }
    }

    let sampled = seconds_between(first.timestamp, last.timestamp);
    let to_end = seconds_between(last.timestamp, window.end);
    let mut to_start = seconds_between(window.start, first.timestamp);
    if increase > 0.0 && first.value >= 0.0 {
        // Do not extrapolate past the point where the counter would be zero.
        to_start = to_start.min(sampled * (first.value / increase));
    }

    let average_interval = sampled / (samples.len() - 1) as f64;
    let covered =
        sampled + extrapolation(to_start, average_interval) + extrapolation(to_end, average_interval);
    increase * (covered / sampled) / window.seconds
}

/// Returns how far to extend a series into the `gap` between its samples and a window bound.
fn extrapolation(gap: f64, average_interval: f64) -> f64 {
    if gap < average_interval * MAX_EXTRAPOLATED_INTERVALS { gap } else { average_interval / 2.0 }
}

fn seconds_between(start: Timestamp, end: Timestamp) -> f64 {
    (end - start) as f64 / 1e9
}

/// Summary statistics of one group's values at one step.
#[derive(Clone, Copy, Debug)]
pub(super) struct GroupStats {
    sum: f64,
    min: f64,
    max: f64,
    moments: Moments,
}

impl GroupStats {
    /// Returns `None` if `values` is empty.
    pub(super) fn from_values(mut values: impl Iterator<Item = f64>) -> Option<Self> {
        let first = values.next()?;
        let mut group = Self { sum: first, min: first, max: first, moments: Moments::new(first) };
        for value in values {
            group.sum += value;
            group.min = min_ignoring_nan(group.min, value);
            group.max = max_ignoring_nan(group.max, value);
            group.moments.add(value);
        }
        Some(group)
    }

    pub(super) fn get(&self, statistic: Statistic) -> f64 {
        match statistic {
            Statistic::Sum => self.sum,
            Statistic::Mean => self.moments.mean,
            Statistic::Max => self.max,
            Statistic::Min => self.min,
            Statistic::Count => self.moments.count,
            Statistic::Stddev => self.moments.variance().sqrt(),
            Statistic::Variance => self.moments.variance(),
        }
    }
}
