//! Finalizers, which compute a result value from an accumulator. The tables in [`crate::functions`] assign
//! one to each aggregation.

use super::aggregate::{Accumulator, max_ignoring_nan, merge_means, min_ignoring_nan};
use super::sketch::Distribution;

/// The window of a range aggregation at one step, and the aggregation's parameter. The window is `(start,
/// end]` in nanoseconds, and `seconds` long.
pub(crate) struct Window {
    pub start: i64,
    pub end: i64,
    pub seconds: f64,
    pub parameter: f64,
}

/// Returns the value of a single-valued accumulator unchanged.
pub(crate) fn identity(accumulator: &Accumulator, _: &Window) -> f64 {
    match accumulator {
        Accumulator::Sum(v)
        | Accumulator::Min(v)
        | Accumulator::Max(v)
        | Accumulator::First(_, v)
        | Accumulator::Last(_, v) => *v,
        Accumulator::Moments(..)
        | Accumulator::Values(_)
        | Accumulator::Samples(_)
        | Accumulator::Distinct(_)
        | Accumulator::Summary(_) => f64::NAN,
    }
}

pub(crate) fn per_second(accumulator: &Accumulator, window: &Window) -> f64 {
    identity(accumulator, window) / window.seconds
}

pub(crate) fn mean(accumulator: &Accumulator, _: &Window) -> f64 {
    if let Accumulator::Moments(_, mean, _) = accumulator { *mean } else { f64::NAN }
}

pub(crate) fn variance(accumulator: &Accumulator, _: &Window) -> f64 {
    match accumulator {
        Accumulator::Moments(n, mean, m2) if mean.is_finite() => m2 / n,
        _ => f64::NAN,
    }
}

pub(crate) fn stddev(accumulator: &Accumulator, window: &Window) -> f64 {
    variance(accumulator, window).sqrt()
}

/// Returns the quantile given by the aggregation's parameter.
pub(crate) fn quantile(accumulator: &Accumulator, window: &Window) -> f64 {
    match accumulator {
        Accumulator::Values(Distribution::Exact(values)) => {
            exact_quantile(window.parameter, &mut values.clone())
        }
        Accumulator::Values(Distribution::Sketched(sketch)) => sketch.quantile(window.parameter),
        Accumulator::Sum(_)
        | Accumulator::Min(_)
        | Accumulator::Max(_)
        | Accumulator::Moments(..)
        | Accumulator::First(..)
        | Accumulator::Last(..)
        | Accumulator::Samples(_)
        | Accumulator::Distinct(_)
        | Accumulator::Summary(_) => f64::NAN,
    }
}

pub(crate) fn distinct_count(accumulator: &Accumulator, _: &Window) -> f64 {
    if let Accumulator::Distinct(set) = accumulator { set.count() } else { f64::NAN }
}

pub(crate) fn counter_rate(accumulator: &Accumulator, window: &Window) -> f64 {
    let Accumulator::Samples(samples) = accumulator else { return f64::NAN };
    let mut samples = samples.clone();
    samples.sort_by_key(|(t, _)| *t);
    extrapolated_rate(&samples, window)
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
    let order = |a: &f64, b: &f64| a.partial_cmp(b).unwrap_or_else(|| b.is_nan().cmp(&a.is_nan()));
    let (_, low, above) = values.select_nth_unstable_by(lower, order);
    let low = *low;
    let high = above.iter().copied().min_by(order).unwrap_or(low);
    let weight = rank - rank.floor();
    // An infinite neighbor with a weight of zero must not turn the result into NaN.
    if weight == 0.0 { low } else { low * (1.0 - weight) + high * weight }
}

/// Computes the per-second rate of a counter, handling resets and extrapolating to the window bounds as
/// Prometheus does.
fn extrapolated_rate(samples: &[(i64, f64)], window: &Window) -> f64 {
    let Window { start, end, seconds, .. } = *window;
    let (Some(first), Some(last)) = (samples.first(), samples.last()) else { return 0.0 };
    if samples.len() < 2 {
        return 0.0;
    }
    let mut increase = last.1 - first.1;
    for pair in samples.windows(2) {
        if pair[1].1 < pair[0].1 {
            increase += pair[0].1;
        }
    }
    let seconds_between = |a: i64, b: i64| (b - a) as f64 / 1e9;
    let sampled_interval = seconds_between(first.0, last.0);
    let average_interval = sampled_interval / (samples.len() - 1) as f64;
    let mut to_start = seconds_between(start, first.0);
    if increase > 0.0 && first.1 >= 0.0 {
        // Do not extrapolate past the point where the counter would be zero.
        to_start = to_start.min(sampled_interval * (first.1 / increase));
    }
    let to_end = seconds_between(last.0, end);
    // A gap of more than 110% of the average interval suggests that the series starts or ends within the
    // window.
    let threshold = average_interval * 1.1;
    let extrapolate = |gap: f64| if gap < threshold { gap } else { average_interval / 2.0 };
    increase * ((sampled_interval + extrapolate(to_start) + extrapolate(to_end)) / sampled_interval) / seconds
}

/// Summary statistics of one group's values at one step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupStats {
    pub count: f64,
    pub sum: f64,
    pub min: f64,
    pub max: f64,
    pub mean: f64,
    /// The sum of squared deviations from the mean (Welford's algorithm).
    m2: f64,
}

impl GroupStats {
    /// Returns `None` if `values` is empty.
    pub(crate) fn from_values(mut values: impl Iterator<Item = f64>) -> Option<Self> {
        let first = values.next()?;
        let group = Self { count: 1.0, sum: first, min: first, max: first, mean: first, m2: 0.0 };
        Some(values.fold(group, Self::with_value))
    }

    fn with_value(self, value: f64) -> Self {
        let count = self.count + 1.0;
        let delta = value - self.mean;
        let mean = merge_means(self.mean, value, 1.0, count);
        Self {
            count,
            sum: self.sum + value,
            min: min_ignoring_nan(self.min, value),
            max: max_ignoring_nan(self.max, value),
            mean,
            m2: self.m2 + delta * (value - mean),
        }
    }

    pub(crate) fn variance(&self) -> f64 {
        if self.mean.is_finite() { self.m2 / self.count } else { f64::NAN }
    }
}
