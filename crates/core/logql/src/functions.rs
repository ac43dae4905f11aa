//! Registry of LogQL's range and vector aggregation functions.
//!
//! The lexer, grammar, semantic checks, printer and evaluator are all driven by these tables. To add an
//! aggregation, add a row. A row only names its computation, a `Finalizer` or a `Statistic`;
//! `metric::finalize` implements them.

use self::SampleSource::{Entries, EntriesOrUnwrapped, LabelHashes, LineLengths, Unwrapped};

/// All range aggregation functions.
pub const RANGE_FUNCTIONS: &[RangeFunction] = &[
    range("rate", EntriesOrUnwrapped, AccumulatorKind::Sum, Finalizer::PerSecond)
        .with_combiner(Combiner::Sum),
    range("rate_counter", Unwrapped, AccumulatorKind::Samples, Finalizer::CounterRate),
    range("count_over_time", Entries, AccumulatorKind::Sum, Finalizer::Identity).with_combiner(Combiner::Sum),
    range("bytes_rate", LineLengths, AccumulatorKind::Sum, Finalizer::PerSecond).with_combiner(Combiner::Sum),
    range("bytes_over_time", LineLengths, AccumulatorKind::Sum, Finalizer::Identity)
        .with_combiner(Combiner::Sum),
    range("sum_over_time", Unwrapped, AccumulatorKind::Sum, Finalizer::Identity).with_combiner(Combiner::Sum),
    range("avg_over_time", Unwrapped, AccumulatorKind::Moments, Finalizer::Mean).with_grouping(),
    range("min_over_time", Unwrapped, AccumulatorKind::Min, Finalizer::Identity)
        .with_grouping()
        .with_combiner(Combiner::Min),
    range("max_over_time", Unwrapped, AccumulatorKind::Max, Finalizer::Identity)
        .with_grouping()
        .with_combiner(Combiner::Max),
    range("stdvar_over_time", Unwrapped, AccumulatorKind::Moments, Finalizer::Variance).with_grouping(),
    range("stddev_over_time", Unwrapped, AccumulatorKind::Moments, Finalizer::Stddev).with_grouping(),
    range("quantile_over_time", Unwrapped, AccumulatorKind::Values, Finalizer::Quantile)
        .with_grouping()
        .with_parameter(),
    range("first_over_time", Unwrapped, AccumulatorKind::First, Finalizer::Identity).with_grouping(),
    range("last_over_time", Unwrapped, AccumulatorKind::Last, Finalizer::Identity).with_grouping(),
    range("absent_over_time", EntriesOrUnwrapped, AccumulatorKind::Sum, Finalizer::Identity).absent(),
    range("approx_count_distinct", LabelHashes, AccumulatorKind::Distinct, Finalizer::DistinctCount)
        .with_grouping(),
];

/// The aggregation of [`crate::MetricQuery::summary`]. It has no syntax, and its result is not a number.
pub(crate) static SUMMARY: RangeFunction =
    range("summary", Entries, AccumulatorKind::Summary, Finalizer::Identity);

/// All vector aggregation functions.
pub const VECTOR_FUNCTIONS: &[VectorFunction] = &[
    vector("sum", VectorKind::Reduce(Statistic::Sum)).with_combiner(Combiner::Sum),
    vector("avg", VectorKind::Reduce(Statistic::Mean)),
    vector("max", VectorKind::Reduce(Statistic::Max)).with_combiner(Combiner::Max),
    vector("min", VectorKind::Reduce(Statistic::Min)).with_combiner(Combiner::Min),
    vector("count", VectorKind::Reduce(Statistic::Count)),
    vector("stddev", VectorKind::Reduce(Statistic::Stddev)),
    vector("stdvar", VectorKind::Reduce(Statistic::Variance)),
    vector("bottomk", VectorKind::TopK { order: Order::Ascending, approximate: false }),
    vector("topk", VectorKind::TopK { order: Order::Descending, approximate: false }),
    vector("approx_topk", VectorKind::TopK { order: Order::Descending, approximate: true }),
    vector("sort", VectorKind::Sort { order: Order::Ascending }),
    vector("sort_desc", VectorKind::Sort { order: Order::Descending }),
];

/// A range aggregation function, such as `rate`.
#[derive(Debug, PartialEq)]
pub struct RangeFunction {
    /// The function name in LogQL. In upper case, it is the token that syntax errors show.
    pub name: &'static str,
    /// Where its sample values come from.
    pub sample_source: SampleSource,
    /// Whether the first argument is a scalar parameter.
    pub has_parameter: bool,
    /// Whether a `by` or `without` clause is allowed.
    pub allows_grouping: bool,
    pub(crate) accumulator: AccumulatorKind,
    pub(crate) finalizer: Finalizer,
    /// Combines the results of several series into the result over all their samples, if that is possible.
    pub(crate) combiner: Option<Combiner>,
    /// Whether this is `absent_over_time`, which returns 1 for an empty window and no sample otherwise.
    pub(crate) is_absent: bool,
}

/// The source of a range aggregation's sample values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SampleSource {
    /// Each entry counts as 1.
    Entries,
    /// Each entry counts as the length of its line.
    LineLengths,
    /// The value produced by `unwrap`, which is required.
    Unwrapped,
    /// The value produced by `unwrap` if there is one, otherwise 1 per entry.
    EntriesOrUnwrapped,
    /// The hash of the label that the first argument names.
    LabelHashes,
}

impl SampleSource {
    /// Returns `true` if the aggregation accepts an `unwrap` clause.
    pub(crate) fn allows_unwrap(self) -> bool {
        match self {
            Self::Unwrapped | Self::EntriesOrUnwrapped => true,
            Self::Entries | Self::LineLengths | Self::LabelHashes => false,
        }
    }
}

/// What a range aggregation keeps of the samples in a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccumulatorKind {
    Sum,
    Min,
    Max,
    Moments,
    First,
    Last,
    Values,
    Samples,
    Distinct,
    Summary,
}

impl AccumulatorKind {
    /// Returns `true` if the result depends on the order of samples with equal timestamps.
    pub(crate) fn is_order_sensitive(self) -> bool {
        matches!(self, Self::First | Self::Last | Self::Samples)
    }
}

/// How the result of a range aggregation follows from the merged accumulator of a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Finalizer {
    Identity,
    PerSecond,
    Mean,
    Variance,
    Stddev,
    Quantile,
    DistinctCount,
    CounterRate,
}

/// The combiner of a decomposable aggregation: e.g. the maximum of partial maxima is the overall maximum.
///
/// If a vector aggregation and the range aggregation inside it have the same combiner, as in `sum by (a)
/// (count_over_time(…))`, the planner applies the grouping already in the range aggregation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Combiner {
    Sum,
    Min,
    Max,
}

/// A vector aggregation function, such as `sum`.
#[derive(Debug, PartialEq)]
pub struct VectorFunction {
    /// The function name in LogQL. In upper case, it is the token that syntax errors show.
    pub name: &'static str,
    pub(crate) kind: VectorKind,
    /// Set if the aggregation is decomposable.
    pub(crate) combiner: Option<Combiner>,
}

/// How a vector aggregation derives its output series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VectorKind {
    /// Reduces each group to one series.
    Reduce(Statistic),
    /// Keeps the first `k` samples of each group. The result is always exact; `approximate` only disallows grouping.
    TopK { order: Order, approximate: bool },
    /// Sorts all series by value.
    Sort { order: Order },
}

/// The statistic of a group's values that a vector aggregation returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Statistic {
    Sum,
    Mean,
    Max,
    Min,
    Count,
    Stddev,
    Variance,
}

/// The direction in which samples are ranked by value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Ascending,
    Descending,
}

const fn range(
    name: &'static str,
    sample_source: SampleSource,
    accumulator: AccumulatorKind,
    finalizer: Finalizer,
) -> RangeFunction {
    RangeFunction {
        name,
        sample_source,
        has_parameter: false,
        allows_grouping: false,
        accumulator,
        finalizer,
        combiner: None,
        is_absent: false,
    }
}

impl RangeFunction {
    /// Looks up a function by its token name.
    pub(crate) fn from_token(token: &str) -> Option<&'static Self> {
        RANGE_FUNCTIONS.iter().find(|f| f.name.eq_ignore_ascii_case(token))
    }

    const fn with_parameter(self) -> Self {
        Self { has_parameter: true, ..self }
    }

    const fn with_grouping(self) -> Self {
        Self { allows_grouping: true, ..self }
    }

    const fn with_combiner(self, combiner: Combiner) -> Self {
        Self { combiner: Some(combiner), ..self }
    }

    const fn absent(self) -> Self {
        Self { is_absent: true, ..self }
    }
}

const fn vector(name: &'static str, kind: VectorKind) -> VectorFunction {
    VectorFunction { name, kind, combiner: None }
}

impl VectorFunction {
    /// Looks up a function by its token name.
    pub(crate) fn from_token(token: &str) -> Option<&'static Self> {
        VECTOR_FUNCTIONS.iter().find(|f| f.name.eq_ignore_ascii_case(token))
    }

    const fn with_combiner(self, combiner: Combiner) -> Self {
        Self { combiner: Some(combiner), ..self }
    }
}
