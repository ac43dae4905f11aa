//! Mergeable partial aggregates: one accumulator per series and time bucket. The `window` module defines the
//! buckets.
//!
//! Each task of a metric query reads one source, such as a stored block or unflushed entries, and produces a
//! [`PartialAggregate`]. The query merges these before it computes the value of each window.

use skald_model::{Labels, LabelsRef, PREFETCH_BATCH, StringInterner, Timestamp};
use skald_patterns::Summary;
use smallvec::SmallVec;

use super::distinct::DistinctSet;
use super::sketch::Distribution;
use crate::functions::AccumulatorKind;

/// The default [`Position::sequence`], which sorts after that of every other source.
const LAST_SEQUENCE: u32 = u32::MAX;

/// Orders samples by timestamp, and then by the arrival order of their sources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) timestamp: Timestamp,
    /// See [`PartialAggregate::set_sequence`].
    pub(crate) sequence: u32,
}

/// The state of Welford's algorithm for the mean and variance.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Moments {
    pub(crate) count: f64,
    pub(crate) mean: f64,
    /// The sum of squared deviations from the mean.
    pub(crate) m2: f64,
}

impl Moments {
    pub(super) fn new(value: f64) -> Self {
        Self { count: 1.0, mean: value, m2: 0.0 }
    }

    #[inline]
    pub(super) fn add(&mut self, value: f64) {
        let delta = value - self.mean;
        self.count += 1.0;
        self.mean = merge_means(self.mean, value, 1.0, self.count);
        self.m2 += delta * (value - self.mean);
    }

    /// Adds many values in two passes, which need no division for each.
    fn add_all(&mut self, values: &[f64]) {
        const MIN_BATCH_VALUES: usize = 64;
        let Some(first) = values.first() else { return };

        // The mean of equal values is exact, because their differences are summed.
        let count = values.len() as f64;
        let mean = first + values.iter().map(|value| value - first).sum::<f64>() / count;
        let m2: f64 = values.iter().map(|value| (value - mean) * (value - mean)).sum();
        if values.len() >= MIN_BATCH_VALUES && m2.is_finite() {
            return self.merge(&Self { count, mean, m2 });
        }

        for value in values {
            self.add(*value);
        }
    }

    fn merge(&mut self, other: &Self) {
        let total = self.count + other.count;
        let delta = other.mean - self.mean;
        self.m2 += other.m2 + delta * delta * self.count * other.count / total;
        self.mean = merge_means(self.mean, other.mean, other.count, total);
        self.count = total;
    }

    /// Returns the population variance.
    pub(crate) fn variance(&self) -> f64 {
        if self.mean.is_finite() { self.m2 / self.count } else { f64::NAN }
    }
}

/// A sample with its timestamp.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Point {
    pub(crate) timestamp: Timestamp,
    pub(crate) value: f64,
}

/// The running aggregate of the samples in one bucket.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Accumulator {
    Sum(f64),
    Min(f64),
    Max(f64),
    Moments(Moments),
    /// Position and value of the earliest sample.
    First(Position, f64),
    /// Position and value of the latest sample.
    Last(Position, f64),
    Values(Distribution),
    /// All samples with their timestamps.
    Samples(Vec<Point>),
    /// The distinct sample values, which are hashes.
    Distinct(DistinctSet),
    /// Describes the log lines instead of the sample values. Adding a sample records only its timestamp; the caller
    /// adds the line through [`Buckets::summary`].
    Summary(Box<Summary>),
}

impl Accumulator {
    pub(crate) fn new(kind: AccumulatorKind, timestamp: Timestamp, value: f64) -> Self {
        match kind {
            AccumulatorKind::Sum => Accumulator::Sum(value),
            AccumulatorKind::Min => Accumulator::Min(value),
            AccumulatorKind::Max => Accumulator::Max(value),
            AccumulatorKind::Moments => Accumulator::Moments(Moments::new(value)),
            AccumulatorKind::First => {
                Accumulator::First(Position { timestamp, sequence: LAST_SEQUENCE }, value)
            }
            AccumulatorKind::Last => {
                Accumulator::Last(Position { timestamp, sequence: LAST_SEQUENCE }, value)
            }
            AccumulatorKind::Values => Accumulator::Values(Distribution::Exact(vec![value])),
            AccumulatorKind::Samples => Accumulator::Samples(vec![Point { timestamp, value }]),
            AccumulatorKind::Distinct => Accumulator::Distinct(DistinctSet::Exact(vec![value as u64])),
            AccumulatorKind::Summary => {
                let mut summary = Box::<Summary>::default();
                summary.extent.add(timestamp);
                Accumulator::Summary(summary)
            }
        }
    }

    pub(crate) fn add(&mut self, timestamp: Timestamp, value: f64) {
        match self {
            Accumulator::Sum(sum) => *sum += value,
            Accumulator::Min(min) => *min = min_ignoring_nan(*min, value),
            Accumulator::Max(max) => *max = max_ignoring_nan(*max, value),
            Accumulator::Moments(moments) => moments.add(value),
            Accumulator::First(..) => self.merge(&Self::new(AccumulatorKind::First, timestamp, value)),
            Accumulator::Last(..) => self.merge(&Self::new(AccumulatorKind::Last, timestamp, value)),
            Accumulator::Values(values) => values.add(&[value]),
            Accumulator::Samples(samples) => samples.push(Point { timestamp, value }),
            Accumulator::Distinct(set) => set.insert(value as u64),
            Accumulator::Summary(summary) => summary.extent.add(timestamp),
        }
    }

    /// Merges another accumulator of the same kind into this one.
    pub(crate) fn merge(&mut self, other: &Accumulator) {
        match (self, other) {
            (Accumulator::Sum(a), Accumulator::Sum(b)) => *a += b,
            (Accumulator::Min(a), Accumulator::Min(b)) => *a = min_ignoring_nan(*a, *b),
            (Accumulator::Max(a), Accumulator::Max(b)) => *a = max_ignoring_nan(*a, *b),
            (Accumulator::Moments(a), Accumulator::Moments(b)) => a.merge(b),
            (Accumulator::First(position, value), Accumulator::First(other_position, other_value)) => {
                if *other_position < *position {
                    *position = *other_position;
                    *value = *other_value;
                }
            }
            (Accumulator::Last(position, value), Accumulator::Last(other_position, other_value)) => {
                if *other_position >= *position {
                    *position = *other_position;
                    *value = *other_value;
                }
            }
            (Accumulator::Values(a), Accumulator::Values(b)) => a.merge(b),
            (Accumulator::Samples(a), Accumulator::Samples(b)) => a.extend_from_slice(b),
            (Accumulator::Distinct(a), Accumulator::Distinct(b)) => a.merge(b),
            (Accumulator::Summary(a), Accumulator::Summary(b)) => a.merge(b),
            // Accumulators of one aggregation always have the same kind.
            (
                Accumulator::Sum(_)
                | Accumulator::Min(_)
                | Accumulator::Max(_)
                | Accumulator::Moments(..)
                | Accumulator::First(..)
                | Accumulator::Last(..)
                | Accumulator::Values(_)
                | Accumulator::Samples(_)
                | Accumulator::Distinct(_)
                | Accumulator::Summary(_),
                _,
            ) => {}
        }
    }

    /// Adds a sample and returns the change in heap size, in bytes.
    fn add_and_measure(&mut self, timestamp: Timestamp, value: f64) -> isize {
        let before = self.heap_bytes() as isize;
        self.add(timestamp, value);
        self.heap_bytes() as isize - before
    }

    fn heap_bytes(&self) -> usize {
        match self {
            Accumulator::Values(values) => values.memory_bytes(),
            Accumulator::Samples(samples) => samples.capacity() * size_of::<Point>(),
            Accumulator::Distinct(set) => set.memory_bytes(),
            Accumulator::Summary(summary) => summary.memory_bytes(),
            Accumulator::Sum(_)
            | Accumulator::Min(_)
            | Accumulator::Max(_)
            | Accumulator::Moments(..)
            | Accumulator::First(..)
            | Accumulator::Last(..) => 0,
        }
    }
}

/// Returns the mean of `total` values, of which `other_count` have the mean `other` and the rest `mean`.
fn merge_means(mean: f64, other: f64, other_count: f64, total: f64) -> f64 {
    let step = (other - mean) * other_count / total;
    if step.is_finite() {
        return mean + step;
    }
    // The incremental form would subtract an infinity from itself.
    mean * ((total - other_count) / total) + other * (other_count / total)
}

/// Returns the minimum, which is NaN only if both values are.
pub(super) fn min_ignoring_nan(current: f64, value: f64) -> f64 {
    if value < current || current.is_nan() { value } else { current }
}

/// Returns the maximum, which is NaN only if both values are.
pub(super) fn max_ignoring_nan(current: f64, value: f64) -> f64 {
    if value > current || current.is_nan() { value } else { current }
}

/// Estimated memory per bucket, including spare `Vec` capacity.
const BUCKET_BYTES: usize = size_of::<(i64, Accumulator)>() * 3 / 2;
/// Estimated memory per series, excluding label bytes: its hash table slot and its `Buckets`.
pub(crate) const SERIES_OVERHEAD_BYTES: usize = 100;

/// The non-empty buckets of one series, sorted by bucket index. An instant query has only one bucket, which
/// is stored inline.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Buckets(pub(crate) SmallVec<(i64, Accumulator), 1>);

impl Buckets {
    /// Adds a sample and returns the estimated change in memory usage, in bytes.
    #[inline]
    pub(crate) fn add(
        &mut self,
        kind: AccumulatorKind,
        bucket: i64,
        timestamp: Timestamp,
        value: f64,
    ) -> isize {
        // The common case is inlined, so that the CPU can overlap the cache misses of successive series.
        if let Some((last, Accumulator::Sum(sum))) = self.0.last_mut()
            && *last == bucket
        {
            *sum += value;
            return 0;
        }
        self.add_slow_path(kind, bucket, timestamp, value)
    }

    /// Like [`Self::add`] for each of the `samples`.
    #[inline]
    pub(crate) fn add_all(
        &mut self,
        kind: AccumulatorKind,
        bucket: i64,
        mut samples: impl Iterator<Item = Point>,
    ) -> isize {
        let Some(first) = samples.next() else { return 0 };
        let first_bytes = self.add(kind, bucket, first.timestamp, first.value);
        let (Ok(position) | Err(position)) = self.search(bucket);
        let accumulator = &mut self.0[position].1;

        let before = accumulator.heap_bytes() as isize;
        match accumulator {
            Accumulator::Moments(moments) => {
                moments.add_all(&samples.map(|sample| sample.value).collect::<Vec<_>>());
            }
            Accumulator::Values(values) => {
                values.add(&samples.map(|sample| sample.value).collect::<Vec<_>>());
            }
            _ => samples.for_each(|sample| accumulator.add(sample.timestamp, sample.value)),
        }
        first_bytes + accumulator.heap_bytes() as isize - before
    }

    fn add_slow_path(
        &mut self,
        kind: AccumulatorKind,
        bucket: i64,
        timestamp: Timestamp,
        value: f64,
    ) -> isize {
        // Entries arrive mostly in timestamp order, so the target is usually the last bucket or a new one.
        let position = match self.0.last_mut() {
            Some((last, accumulator)) if *last == bucket => {
                return accumulator.add_and_measure(timestamp, value);
            }
            Some((last, _)) if *last > bucket => self.search(bucket),
            _ => Err(self.0.len()),
        };

        match position {
            Ok(i) => self.0[i].1.add_and_measure(timestamp, value),
            Err(i) => {
                let accumulator = Accumulator::new(kind, timestamp, value);
                let bytes = BUCKET_BYTES + accumulator.heap_bytes();
                self.0.insert(i, (bucket, accumulator));
                bytes as isize
            }
        }
    }

    /// Returns the accumulator of a summary, which is an instant query and so has at most one bucket.
    pub(crate) fn summary(&mut self) -> Option<&mut Summary> {
        match self.0.first_mut() {
            Some((_, Accumulator::Summary(summary))) => Some(summary),
            _ => None,
        }
    }

    /// Finds a bucket's position, with the same result as a binary search.
    fn search(&self, bucket: i64) -> Result<usize, usize> {
        // Buckets usually have no gaps, so try one interpolation probe first.
        if let Some(guess) = self.interpolate(bucket)
            && self.0.get(guess).is_some_and(|(index, _)| *index == bucket)
        {
            return Ok(guess);
        }
        self.0.binary_search_by_key(&bucket, |(index, _)| *index)
    }

    /// Returns the position that `bucket` has if the buckets are evenly spaced.
    #[inline]
    fn interpolate(&self, bucket: i64) -> Option<usize> {
        let [(first, _), .., (last, _)] = &self.0[..] else { return None };
        let offset = u32::try_from(bucket - first).ok()?;
        let span = u32::try_from(last - first).ok()?;
        let position = (u64::from(offset) * (self.0.len() as u64 - 1)).checked_div(u64::from(span))?;
        Some(position as usize)
    }

    fn merge(&mut self, other: Buckets) {
        let Some((other_first, _)) = other.0.first() else { return };
        if self.0.last().is_none_or(|(last, _)| last < other_first) {
            self.0.extend(other.0);
            return;
        }

        for (bucket, accumulator) in other.0 {
            match self.search(bucket) {
                Ok(i) => self.0[i].1.merge(&accumulator),
                Err(i) => self.0.insert(i, (bucket, accumulator)),
            }
        }
    }
}

/// The intermediate result of one range aggregation over a subset of its entries.
///
/// Partial aggregates of the same query over disjoint sets of entries can be merged in any order.
#[derive(Clone, Debug)]
pub struct PartialAggregate {
    pub(crate) kind: AccumulatorKind,
    /// The packed labels of the series. Their IDs index `buckets`.
    pub(crate) labels: StringInterner,
    pub(crate) buckets: Vec<Buckets>,
    /// The first pipeline error.
    pub(crate) error: Option<PipelineFailure>,
}

/// An entry whose pipeline error fails the query.
#[derive(Clone, Debug)]
pub(crate) struct PipelineFailure {
    /// The value of `__error__`.
    pub(crate) kind: String,
    /// The formatted labels of the entry.
    pub(crate) series: String,
}

impl PartialAggregate {
    pub(crate) fn new(kind: AccumulatorKind) -> Self {
        Self { kind, labels: StringInterner::default(), buckets: vec![], error: None }
    }

    /// Returns the number of series.
    pub fn series_count(&self) -> usize {
        self.labels.len()
    }

    /// Returns the estimated memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        let labels: usize = self.labels.iter().map(|l| l.len() + SERIES_OVERHEAD_BYTES).sum();
        let buckets: usize = self.buckets.iter().map(|b| b.0.len() * BUCKET_BYTES).sum();

        // The other accumulator kinds do not allocate.
        let values: usize = match self.kind {
            AccumulatorKind::Values
            | AccumulatorKind::Samples
            | AccumulatorKind::Distinct
            | AccumulatorKind::Summary => {
                self.buckets.iter().flat_map(|b| &b.0).map(|(_, accumulator)| accumulator.heap_bytes()).sum()
            }
            _ => 0,
        };
        labels + buckets + values
    }

    /// Returns the non-empty groups of a [summary](crate::MetricQuery::summary), sorted by their labels.
    pub fn into_summaries(self) -> Vec<(Labels, Summary)> {
        let mut groups = Vec::new();
        for (labels, mut buckets) in self.labels.iter().zip(self.buckets) {
            if let Some(summary) = buckets.summary() {
                groups.push((LabelsRef::from_trusted(labels).to_owned(), std::mem::take(summary)));
            }
        }
        groups.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        groups
    }

    /// Returns the index of the series with these packed labels, inserting it if necessary.
    #[inline]
    pub(crate) fn get_or_insert_series(&mut self, labels: &[u8]) -> u32 {
        let series = self.labels.intern(labels);
        if series as usize == self.buckets.len() {
            self.buckets.push(Buckets::default());
        }
        series
    }

    /// Records the rank of the aggregate's source in arrival order. `first_over_time` and `last_over_time` use the rank
    /// to choose among samples with equal timestamps. By default a source ranks last, which suits unflushed entries.
    pub fn set_sequence(&mut self, sequence: u32) {
        if !self.kind.is_order_sensitive() {
            return;
        }
        for (_, accumulator) in self.buckets.iter_mut().flat_map(|buckets| &mut buckets.0) {
            if let Accumulator::First(position, _) | Accumulator::Last(position, _) = accumulator {
                position.sequence = sequence;
            }
        }
    }

    /// Returns `true` if an entry had a pipeline error that fails the query.
    pub fn has_error(&self) -> bool {
        self.error.is_some()
    }

    /// Merges another partial aggregate of the same aggregation and steps into this one.
    pub fn merge(&mut self, other: PartialAggregate) {
        self.error = self.error.take().or(other.error);
        if self.labels.is_empty() && other.buckets.iter().all(|buckets| !buckets.0.is_empty()) {
            self.labels = other.labels;
            self.buckets = other.buckets;
            return;
        }

        for (buckets, id) in other.buckets.into_iter().zip(0..) {
            // Load the hash table slots of the next series into the CPU cache before they are looked up.
            if (id as usize).is_multiple_of(PREFETCH_BATCH) {
                self.labels.prefetch((id..other.labels.len() as u32).map(|id| other.labels.get(id)));
            }
            if !buckets.0.is_empty() {
                let series = self.get_or_insert_series(other.labels.get(id));
                self.buckets[series as usize].merge(buckets);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_of_a_batch_equal_those_of_its_values() {
        let varied: Vec<_> = (0..200).map(|n| 1e6 + f64::from(n * n % 17)).collect();
        for values in [vec![0.1; 200], [&varied[..], &[f64::INFINITY]].concat(), varied] {
            let mut batched = Moments::new(values[0]);
            batched.add_all(&values);
            let mut single = Moments::new(values[0]);
            for value in values {
                single.add(value);
            }

            let rounded =
                |moments: Moments| format!("{} {:.8e} {:.6e}", moments.count, moments.mean, moments.m2);
            assert_eq!(rounded(batched), rounded(single));
        }
    }
}
