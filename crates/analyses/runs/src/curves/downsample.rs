//! Reduces any number of values to a bounded curve, in one pass and in any order.
//!
//! Values with the same `x` form one point. If that gives too many points, `x` is divided into intervals whose
//! width doubles as needed. Each point keeps its minimum and maximum, so no spike is lost. NaN and infinities
//! are reduced separately, so they neither hide nor are hidden by finite values.

use std::collections::BTreeMap;

use serde::{Serialize, Serializer};
use skald_analysis::Rfc3339;
use skald_model::Timestamp;

/// The maximum number of finite points of a curve, and also of non-finite ones.
const MAX_POINTS: usize = if cfg!(test) { 16 } else { 1000 };

/// A number that serializes as `"NaN"`, `"+Inf"` or `"-Inf"` if it is not finite, which JSON cannot express.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Value(pub f64);

/// One or more values of a curve.
#[derive(Debug, Serialize)]
pub struct Point {
    /// The position of the value that is furthest from the mean, or of the first non-finite value.
    pub x: f64,
    /// The mean of the values, or the first non-finite value.
    pub y: Value,
    /// The smallest value, if the values are finite and differ.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min: Option<f64>,
    /// The largest value, if the values are finite and differ.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max: Option<f64>,
    /// The number of values.
    pub count: u64,
    /// The time of the line that has the value at `x`.
    pub timestamp: Rfc3339,
}

/// One value of a field. `x` is finite.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    pub(super) x: f64,
    pub(super) y: f64,
    pub(super) timestamp: Timestamp,
}

/// A curve under construction.
#[derive(Debug, Default)]
pub(super) struct Downsampler {
    finite: Buckets,
    non_finite: Buckets,
}

#[derive(Debug, Default)]
struct Buckets {
    /// A power of two, or 0 while each distinct `x` has a bucket.
    width: f64,
    /// The buckets by the bit pattern of the start of their interval.
    buckets: BTreeMap<u64, Bucket>,
}

/// The values in one interval of `x`. `low` and `high` are the observations with the smallest and the largest `y`.
/// In a bucket of non-finite values, both are the observation with the smallest `x`.
#[derive(Clone, Copy, Debug)]
struct Bucket {
    low: Observation,
    high: Observation,
    mean: f64,
    count: u64,
}

impl Downsampler {
    pub(super) fn add(&mut self, observation: Observation) {
        let buckets = if observation.y.is_finite() { &mut self.finite } else { &mut self.non_finite };
        buckets.insert(Bucket { low: observation, high: observation, mean: observation.y, count: 1 });
        while buckets.buckets.len() > MAX_POINTS {
            buckets.coarsen();
        }
    }

    /// Returns the points, sorted by `x`.
    pub(super) fn into_points(self) -> Vec<Point> {
        let buckets = self.finite.buckets.into_values().chain(self.non_finite.buckets.into_values());
        let mut points: Vec<_> = buckets.map(Bucket::into_point).collect();
        points.sort_by(|a, b| a.x.total_cmp(&b.x));
        points
    }
}

impl Buckets {
    fn insert(&mut self, bucket: Bucket) {
        let x = bucket.low.x;
        let start = if self.width == 0.0 { x } else { (x / self.width).floor() * self.width };
        self.buckets.entry(start.to_bits()).and_modify(|existing| existing.merge(&bucket)).or_insert(bucket);
    }

    fn coarsen(&mut self) {
        self.width = if self.width == 0.0 { self.initial_width() } else { self.width * 2.0 };
        for bucket in std::mem::take(&mut self.buckets).into_values() {
            self.insert(bucket);
        }
    }

    /// Returns the spacing of evenly spread points, rounded down to a power of two.
    fn initial_width(&self) -> f64 {
        let positions = self.buckets.values().map(|bucket| bucket.low.x / MAX_POINTS as f64);
        let lowest = positions.clone().fold(f64::MAX, f64::min);
        let highest = positions.fold(f64::MIN, f64::max);
        let spacing = (highest - lowest).max(f64::MIN_POSITIVE);
        spacing.log2().floor().exp2()
    }
}

impl Bucket {
    fn merge(&mut self, other: &Self) {
        self.count += other.count;
        if !self.low.y.is_finite() {
            if other.low.x < self.low.x {
                *self = Self { count: self.count, ..*other };
            }
            return;
        }

        if other.low.y < self.low.y {
            self.low = other.low;
        }
        if other.high.y > self.high.y {
            self.high = other.high;
        }

        // Unlike a sum, a weighted mean does not overflow.
        let weight = other.count as f64 / self.count as f64;
        self.mean = (self.mean * (1.0 - weight) + other.mean * weight).clamp(self.low.y, self.high.y);
    }

    fn into_point(self) -> Point {
        let Self { low, high, mean, count } = self;
        let furthest = if mean - low.y > high.y - mean { low } else { high };
        let varies = low.y < high.y;
        Point {
            x: furthest.x,
            y: Value(mean),
            min: varies.then_some(low.y),
            max: varies.then_some(high.y),
            count,
            timestamp: Rfc3339(furthest.timestamp),
        }
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            f64::INFINITY => serializer.serialize_str("+Inf"),
            f64::NEG_INFINITY => serializer.serialize_str("-Inf"),
            value if value.is_nan() => serializer.serialize_str("NaN"),
            value => serializer.serialize_f64(value),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn downsample(values: impl IntoIterator<Item = (f64, f64)>) -> Vec<Point> {
        let mut downsampler = Downsampler::default();
        for ((x, y), timestamp) in values.into_iter().zip(0..) {
            downsampler.add(Observation { x, y, timestamp });
        }
        downsampler.into_points()
    }

    #[test]
    fn long_curve_keeps_a_single_spike_and_a_single_nan() {
        let value = |step| match step {
            31_337 => 90.0,
            31_338 => f64::NAN,
            _ => 1.0,
        };
        let points = downsample((0..100_000).map(|step| (f64::from(step), value(step))));
        assert!((MAX_POINTS / 2..=MAX_POINTS + 1).contains(&points.len()));
        let spike = points.iter().position(|point| point.max == Some(90.0)).unwrap();
        assert_eq!((points[spike].x, points[spike].timestamp), (31_337.0, Rfc3339(31_337)));
        assert!(points[spike + 1].y.0.is_nan() && points[spike + 1].x == 31_338.0);
    }

    proptest! {
        #[test]
        fn is_bounded_and_keeps_counts_and_extremes(
            values in prop::collection::vec((prop_oneof![any::<f64>(), -9.0..9.0], prop::num::f64::ANY), 0..200),
        ) {
            let points = downsample(values.iter().copied());
            prop_assert!(points.len() <= 2 * MAX_POINTS && points.is_sorted_by(|a, b| a.x <= b.x));
            let (finite, other): (Vec<_>, Vec<_>) = points.iter().partition(|point| point.y.0.is_finite());
            let ys: Vec<_> = values.iter().map(|(_, y)| *y).filter(|y| y.is_finite()).collect();
            let count = |points: &[&Point]| points.iter().map(|point| point.count as usize).sum::<usize>();
            prop_assert_eq!((count(&finite), count(&other)), (ys.len(), values.len() - ys.len()));
            let max = finite.iter().map(|point| point.max.unwrap_or(point.y.0)).reduce(f64::max);
            let min = finite.iter().map(|point| point.min.unwrap_or(point.y.0)).reduce(f64::min);
            prop_assert_eq!((min, max), (ys.iter().copied().reduce(f64::min), ys.iter().copied().reduce(f64::max)));
        }
    }
}
