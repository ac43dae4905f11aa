//! Final phase of a metric query: evaluates the plan over the merged partial aggregates.
//!
//! Evaluation is vectorized over steps. Every node produces dense series with one optional value per step, so
//! labels are compared once per series instead of once per step. An instant query has one step. The code
//! calls these series `rows`.
//!
//! Steps are independent of each other. A query with many series is therefore evaluated in *chunks* of consecutive
//! steps, which bounds the memory of the dense series.

use std::borrow::Cow;
use std::cell::Cell;
use std::cmp::Ordering;
use std::ops::Range;

use rustc_hash::FxHashMap;
use skald_model::labels::{pack_pair, pack_pair_bytes};
use skald_model::{Cancellation, Error, Labels, LabelsRef, StringInterner, Timestamp};
use smallvec::{SmallVec, smallvec};

use super::aggregate::{Accumulator, PartialAggregate, SERIES_OVERHEAD_BYTES};
use super::apply_binary_op;
use super::finalize::{GroupStats, Window};
use super::plan::{LabelReplaceNode, MetricQuery, Node, RangeLeaf};
use super::window::{Steps, Windows};
use crate::ast::{BinaryOp, Cardinality, Grouping, SetOp, VectorMatching};
use crate::functions::{VectorFunction, VectorKind};
use crate::pipeline::pack;

/// Limits on the result of a metric query.
#[derive(Clone, Copy, Debug)]
pub struct QueryLimits {
    /// The maximum number of series in the result. 0 means unlimited.
    pub max_series: usize,
}

/// The result of a metric query.
#[derive(Clone, Debug, PartialEq)]
pub enum QueryValue {
    /// The result of an instant query over a scalar expression.
    Scalar(Timestamp, f64),
    /// The result of an instant query: one sample per series.
    Vector(Vec<Sample>),
    /// The result of a range query, sorted by labels.
    Matrix(Vec<Series>),
}

/// An element of an instant vector.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// Labels of the series.
    pub labels: Labels,
    /// Nanoseconds since the Unix epoch.
    pub timestamp: Timestamp,
    /// The sample value.
    pub value: f64,
}

/// A time series in a range query result.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// Labels of the series.
    pub labels: Labels,
    /// Timestamps in nanoseconds with their values, oldest first.
    pub points: Vec<(Timestamp, f64)>,
}

/// A series with one slot per step.
#[derive(Clone, Debug)]
struct DenseSeries {
    labels: Labels,
    values: SmallVec<[Option<f64>; 1]>,
}

enum NodeValue {
    Scalar(f64),
    Series(Vec<DenseSeries>),
}

/// Maximum bytes that `label_replace` may produce per chunk. Nested calls can grow labels exponentially.
const MAX_REPLACED_BYTES: usize = 16 << 20;
/// A binary operation may produce four times the number of its input series, plus this many.
const JOIN_SERIES_SLACK: usize = 1000;
/// A chunk has at most this many slots in all input series together, or else a single step.
const MAX_CHUNK_SLOTS: usize = 512 << 10;

impl MetricQuery {
    /// Estimates the memory needed to evaluate one chunk: a slot and a result point per series and step.
    pub fn estimate_evaluation_bytes(&self, partials: &[PartialAggregate], steps: Steps) -> usize {
        const STEP_BYTES: usize = size_of::<Option<f64>>() + size_of::<(Timestamp, f64)>();
        self.input_series(partials) * steps.count().min(self.chunk_steps(partials)) * STEP_BYTES
    }

    /// Returns the number of series that evaluation starts from. Each literal in the query counts as one.
    fn input_series(&self, partials: &[PartialAggregate]) -> usize {
        partials.iter().map(PartialAggregate::series_count).sum::<usize>() + self.root.literal_count()
    }

    fn chunk_steps(&self, partials: &[PartialAggregate]) -> usize {
        (MAX_CHUNK_SLOTS / self.input_series(partials).max(1)).max(1)
    }

    /// Evaluates the query. `partials` holds one merged partial aggregate per leaf, in the order of
    /// [`Self::leaves`]. Pass an empty one for a leaf that matched no stream.
    ///
    /// # Errors
    /// Fails if an entry had an unfiltered pipeline error, if vector matching is ambiguous, or if a series or
    /// size limit is exceeded.
    pub fn evaluate(
        &self,
        partials: &[PartialAggregate],
        steps: Steps,
        limits: QueryLimits,
    ) -> Result<QueryValue, Error> {
        self.evaluate_cancellable(partials, steps, limits, &Cancellation::default(), &mut |_| Ok(()))
    }

    /// Like [`Self::evaluate`], but fails with `Cancelled` once `cancellation` is triggered. Before each chunk,
    /// `reserve` receives the size of the result so far in bytes, and may fail the evaluation.
    pub fn evaluate_cancellable(
        &self,
        partials: &[PartialAggregate],
        steps: Steps,
        limits: QueryLimits,
        cancellation: &Cancellation,
        reserve: &mut dyn FnMut(usize) -> Result<(), Error>,
    ) -> Result<QueryValue, Error> {
        for partial in partials {
            if let Some((kind, series)) = &partial.error {
                return Err(pipeline_error(kind, series));
            }
        }
        let mut index = StringInterner::default();
        let mut series = Vec::<Series>::new();
        let mut bytes = 0;
        let chunk_steps = self.chunk_steps(partials);
        for first in (0..steps.count()).step_by(chunk_steps) {
            reserve(bytes)?;
            let chunk = first..steps.count().min(first + chunk_steps);
            let replaced_bytes = Cell::new(0);
            let evaluator = Evaluator { query: self, partials, steps, chunk, cancellation, replaced_bytes };
            let rows = match evaluator.eval(&self.root)? {
                NodeValue::Scalar(v) if steps.is_instant() => return Ok(QueryValue::Scalar(steps.at(0), v)),
                NodeValue::Scalar(v) => evaluator.constant(v),
                NodeValue::Series(rows) => rows,
            };
            for DenseSeries { labels, values } in
                rows.into_iter().filter(|r| r.values.iter().any(Option::is_some))
            {
                let position = index.intern(labels.packed()) as usize;
                if position == series.len() {
                    bytes += 2 * labels.packed().len() + SERIES_OVERHEAD_BYTES;
                    series.push(Series { labels, points: Vec::new() });
                }
                let points = &mut series[position].points;
                let count = values.iter().flatten().count();
                points.reserve(count);
                points
                    .extend(values.iter().zip(first..).filter_map(|(v, step)| Some((steps.at(step), (*v)?))));
                bytes += count * size_of::<(Timestamp, f64)>();
            }
            if limits.max_series > 0 && series.len() > limits.max_series {
                return Err(Error::invalid(format!(
                    "maximum number of series ({}) reached for a single query; consider reducing query cardinality by \
                     adding more specific stream selectors, reducing the time range, or aggregating results with \
                     functions like sum(), count() or topk()",
                    limits.max_series
                )));
            }
        }
        if steps.is_instant() {
            let sample =
                |Series { labels, points }| Sample { labels, timestamp: points[0].0, value: points[0].1 };
            return Ok(QueryValue::Vector(series.into_iter().map(sample).collect()));
        }
        series.sort_by(|a, b| a.labels.cmp(&b.labels));
        Ok(QueryValue::Matrix(series))
    }
}

/// Returns Loki's error for a sample that carries the `__error__` label.
fn pipeline_error(kind: &str, series: &str) -> Error {
    Error::invalid(format!(
        "pipeline error: '{kind}' for series: '{series}'.\nUse a label filter to intentionally skip this error. (e.g | \
         __error__!=\"{kind}\").\nTo skip all potential errors you can match empty errors.(e.g __error__=\"\")\nThe label \
         filter can also be specified after unwrap. (e.g | unwrap latency | __error__=\"\" )\n"
    ))
}

struct Evaluator<'a> {
    query: &'a MetricQuery,
    partials: &'a [PartialAggregate],
    steps: Steps,
    /// The indexes of the steps to evaluate.
    chunk: Range<usize>,
    cancellation: &'a Cancellation,
    /// Total label bytes produced by `label_replace` so far.
    replaced_bytes: Cell<usize>,
}

impl Evaluator<'_> {
    fn eval(&self, node: &Node) -> Result<NodeValue, Error> {
        self.cancellation.check()?;
        Ok(match node {
            Node::Leaf(i) => NodeValue::Series(match self.partials.get(*i) {
                Some(partial) => self.eval_leaf(&self.query.leaves[*i], partial)?,
                None => vec![],
            }),
            Node::Literal(v) => NodeValue::Scalar(*v),
            Node::VectorLiteral(v) => NodeValue::Series(self.constant(*v)),
            Node::Vector { function, parameter, grouping, inner } => {
                NodeValue::Series(aggregate(function, *parameter, grouping, self.eval_series(inner)?))
            }
            Node::Binary { op, returns_bool, matching, left, right } => {
                match (self.eval(left)?, self.eval(right)?) {
                    (NodeValue::Scalar(a), NodeValue::Scalar(b)) => {
                        NodeValue::Scalar(apply_binary_op(*op, a, b))
                    }
                    (NodeValue::Scalar(a), NodeValue::Series(rows)) => {
                        NodeValue::Series(vector_scalar_op(*op, *returns_bool, rows, a, true))
                    }
                    (NodeValue::Series(rows), NodeValue::Scalar(b)) => {
                        NodeValue::Series(vector_scalar_op(*op, *returns_bool, rows, b, false))
                    }
                    (NodeValue::Series(a), NodeValue::Series(b)) => NodeValue::Series(match op.as_set_op() {
                        Some(op) => set_operation(op, matching, a, b),
                        None => vector_vector_op(*op, *returns_bool, matching, a, b, self.chunk.len())?,
                    }),
                }
            }
            Node::LabelReplace(replace) => {
                NodeValue::Series(self.label_replace(replace, self.eval_series(&replace.inner)?)?)
            }
        })
    }

    fn constant(&self, value: f64) -> Vec<DenseSeries> {
        vec![DenseSeries { labels: Labels::empty(), values: smallvec![Some(value); self.chunk.len()] }]
    }

    fn eval_series(&self, node: &Node) -> Result<Vec<DenseSeries>, Error> {
        Ok(match self.eval(node)? {
            NodeValue::Series(rows) => rows,
            NodeValue::Scalar(v) => self.constant(v),
        })
    }

    /// Evaluates a range aggregation by sliding its window over the buckets of each series. A bucket
    /// aggregates the time between two adjacent window edges.
    fn eval_leaf(&self, leaf: &RangeLeaf, partial: &PartialAggregate) -> Result<Vec<DenseSeries>, Error> {
        let windows = Windows::new(self.steps, leaf.interval, leaf.offset);
        let (first_bucket, _) = windows.bucket_range(self.chunk.start);
        let (_, last_bucket) = windows.bucket_range(self.chunk.end - 1);
        let mut rows: Vec<DenseSeries> = Vec::with_capacity(partial.labels.len());
        for (labels, buckets) in partial.labels.iter().zip(&partial.buckets) {
            let buckets = &buckets.0[buckets.0.partition_point(|(bucket, _)| *bucket < first_bucket)..];
            if buckets.first().is_none_or(|(bucket, _)| *bucket > last_bucket) {
                continue;
            }
            let mut from = 0;
            let mut to = 0;
            let values = self.chunk.clone().map(|step| {
                let (first, last) = windows.bucket_range(step);
                while from < buckets.len() && buckets[from].0 < first {
                    from += 1;
                }
                to = to.max(from);
                while to < buckets.len() && buckets[to].0 <= last {
                    to += 1;
                }
                // Work per series can be quadratic (windows × buckets), so check cancellation per window.
                let accumulator =
                    merge_buckets(&buckets[from..to]).filter(|_| !self.cancellation.is_cancelled())?;
                let (start, end) = windows.bounds(step);
                let seconds = leaf.interval as f64 / 1e9;
                let window = Window { start, end, seconds, parameter: leaf.parameter };
                Some((leaf.function.finalize)(&accumulator, &window))
            });
            rows.push(DenseSeries {
                labels: LabelsRef::from_trusted(labels).to_owned(),
                values: values.collect(),
            });
            self.cancellation.check()?;
        }
        if !leaf.function.is_absent {
            return Ok(rows);
        }
        let absent = |step: usize| rows.iter().all(|r| r.values[step].is_none()).then_some(1.0);
        Ok(vec![DenseSeries {
            labels: leaf.absent_labels(),
            values: (0..self.chunk.len()).map(absent).collect(),
        }])
    }

    fn label_replace(
        &self,
        replace: &LabelReplaceNode,
        rows: Vec<DenseSeries>,
    ) -> Result<Vec<DenseSeries>, Error> {
        let engine = replace.regex.engine();
        let mut captures = engine.create_captures();
        let max_references = replace.replacement.matches('$').count();
        let relabel = |row: DenseSeries| {
            self.cancellation.check()?;
            let value = row.labels.get(&replace.source).unwrap_or_default();
            engine.captures(value, &mut captures);
            if !captures.is_match() {
                return Ok(row);
            }
            // Each `$` expands to at most the whole source value.
            let max_len =
                replace.replacement.len().saturating_add(max_references.saturating_mul(value.len()));
            if self.replaced_bytes.get().saturating_add(max_len) > MAX_REPLACED_BYTES {
                return Err(Error::invalid(format!(
                    "label_replace output exceeds the limit of {MAX_REPLACED_BYTES} bytes per query"
                )));
            }
            let mut expanded = vec![];
            replace.regex.expand(&replace.replacement, value.as_bytes(), &captures, &mut expanded);
            self.replaced_bytes.set(self.replaced_bytes.get() + expanded.len());
            let expanded = String::from_utf8_lossy(&expanded).into_owned();
            let others = row.labels.iter().filter(|(name, _)| *name != replace.destination);
            let destination =
                Some((replace.destination.as_str(), expanded.as_str())).filter(|(_, v)| !v.is_empty());
            Ok(DenseSeries { labels: pack(others.chain(destination).collect()), values: row.values.clone() })
        };
        Ok(merge_duplicate_series(rows.into_iter().map(relabel).collect::<Result<_, Error>>()?))
    }
}

/// Merges the accumulators of consecutive buckets. Returns `None` if there are none.
fn merge_buckets(buckets: &[(i64, Accumulator)]) -> Option<Cow<'_, Accumulator>> {
    let ((_, first), others) = buckets.split_first()?;
    if let Accumulator::Sum(first) = first {
        // Fast path: most queries are sums, and a window may span many buckets.
        let sums = others.iter().map(|(_, acc)| if let Accumulator::Sum(sum) = acc { *sum } else { 0.0 });
        return Some(Cow::Owned(Accumulator::Sum(sums.fold(*first, |total, sum| total + sum))));
    }
    let mut merged = Cow::Borrowed(first);
    others.iter().for_each(|(_, accumulator)| merged.to_mut().merge(accumulator));
    Some(merged)
}

fn is_grouping_pair(grouping: &Grouping, name: &[u8], value: &[u8]) -> bool {
    grouping.labels.iter().any(|label| label.as_bytes() == name) != grouping.without && !value.is_empty()
}

/// Returns `true` if the grouping key of a series has all of its labels.
fn is_own_group(labels: &Labels, grouping: &Grouping) -> bool {
    labels.as_ref().iter_bytes().all(|(name, value)| is_grouping_pair(grouping, name, value))
}

/// Appends the packed grouping key of a series to `key`.
fn pack_group_key(labels: &Labels, grouping: &Grouping, key: &mut Vec<u8>) {
    for (name, value) in labels.as_ref().iter_bytes() {
        if is_grouping_pair(grouping, name, value) {
            pack_pair_bytes(key, name, value);
        }
    }
}

/// The indexes of the series in a group.
type Members = SmallVec<[usize; 2]>;

/// Groups series by the labels that `pack_key` writes. Returns the groups in order of first occurrence.
fn group_by(rows: &[DenseSeries], pack_key: impl Fn(&Labels, &mut Vec<u8>)) -> Vec<(Labels, Members)> {
    let mut index = StringInterner::default();
    let mut groups = Vec::new();
    let mut key = Vec::new();
    for (i, DenseSeries { labels, .. }) in rows.iter().enumerate() {
        key.clear();
        pack_key(labels, &mut key);
        let group = index.intern(&key) as usize;
        if group == groups.len() {
            // If the key has all labels of the series, sharing them saves an allocation. This is common,
            // because the planner makes a range aggregation group by the outer labels where it can.
            let labels = if key == labels.packed() {
                labels.clone()
            } else {
                LabelsRef::from_trusted(&key).to_owned()
            };
            groups.push((labels, Members::new()));
        }
        groups[group].1.push(i);
    }
    groups
}

fn aggregate(
    function: &VectorFunction,
    parameter: usize,
    grouping: &Grouping,
    mut rows: Vec<DenseSeries>,
) -> Vec<DenseSeries> {
    match function.kind {
        VectorKind::Sort { descending } => sort_by_value(descending, rows),
        VectorKind::TopK { descending, approximate: _ } => top_k(descending, parameter, grouping, rows),
        // The range aggregation has usually grouped by the same labels already, which leaves one series per group.
        VectorKind::Reduce(reduce) if rows.iter().all(|row| is_own_group(&row.labels, grouping)) => {
            for value in rows.iter_mut().flat_map(|row| &mut row.values) {
                *value = GroupStats::from_values(value.iter().copied()).as_ref().map(reduce);
            }
            rows
        }
        VectorKind::Reduce(reduce) => {
            let steps = rows.first().map_or(0, |r| r.values.len());
            let groups = group_by(&rows, |labels, key| pack_group_key(labels, grouping, key));
            let reduce_group = |(labels, members): (Labels, Members)| {
                let group =
                    |step| GroupStats::from_values(members.iter().filter_map(|i| rows[*i].values[step]));
                DenseSeries {
                    labels,
                    values: (0..steps).map(|step| group(step).as_ref().map(reduce)).collect(),
                }
            };
            groups.into_iter().map(reduce_group).collect()
        }
    }
}

/// Orders NaN last in both directions.
fn compare_values(a: f64, b: f64, descending: bool) -> Ordering {
    match a.partial_cmp(&b) {
        Some(order) if descending => order.reverse(),
        Some(order) => order,
        None => a.is_nan().cmp(&b.is_nan()),
    }
}

/// Sorts the series of an instant query by value. Range queries are left unsorted.
fn sort_by_value(descending: bool, mut rows: Vec<DenseSeries>) -> Vec<DenseSeries> {
    if rows.first().is_some_and(|r| r.values.len() == 1) {
        let value = |row: &DenseSeries| row.values[0].unwrap_or(f64::NAN);
        rows.sort_by(|a, b| {
            compare_values(value(a), value(b), descending).then_with(|| a.labels.cmp(&b.labels))
        });
    }
    rows
}

/// Keeps the `k` largest (`descending`) or smallest values of each group at each step.
fn top_k(descending: bool, k: usize, grouping: &Grouping, mut rows: Vec<DenseSeries>) -> Vec<DenseSeries> {
    let steps = rows.first().map_or(0, |r| r.values.len());
    let mut order: Vec<usize> = vec![];
    // Ties are broken by labels, because the order of the series depends on how partials were merged.
    let compare = |rows: &[DenseSeries], &(a, i): &(f64, usize), &(b, j): &(f64, usize)| {
        compare_values(a, b, descending).then_with(|| rows[i].labels.cmp(&rows[j].labels))
    };
    let mut present: Vec<(f64, usize)> = vec![];
    let mut groups = group_by(&rows, |labels, key| pack_group_key(labels, grouping, key));
    groups.sort_by_cached_key(|(_, members)| members.iter().map(|i| &rows[*i].labels).min());
    for (_, members) in groups {
        for step in 0..steps {
            present.clear();
            present.extend(members.iter().filter_map(|i| rows[*i].values[step].map(|v| (v, *i))));
            if k < present.len() {
                present.select_nth_unstable_by(k, |a, b| compare(&rows, a, b));
                for (_, i) in present.drain(k..) {
                    rows[i].values[step] = None;
                }
            }
            if steps == 1 {
                present.sort_unstable_by(|a, b| compare(&rows, a, b));
                order.extend(present.iter().map(|(_, i)| *i));
            }
        }
    }
    if steps == 1 {
        return order.into_iter().map(|i| rows[i].clone()).collect();
    }
    rows
}

/// Applies `op` to two samples. A comparison without `bool` returns `left` if it holds, else `None`.
fn apply_to_samples(op: BinaryOp, returns_bool: bool, left: f64, right: f64) -> Option<f64> {
    let value = apply_binary_op(op, left, right);
    if op.is_comparison() && !returns_bool { (value == 1.0).then_some(left) } else { Some(value) }
}

fn vector_scalar_op(
    op: BinaryOp,
    returns_bool: bool,
    mut rows: Vec<DenseSeries>,
    scalar: f64,
    scalar_is_left: bool,
) -> Vec<DenseSeries> {
    for slot in rows.iter_mut().flat_map(|row| &mut row.values) {
        *slot = slot.and_then(|v| {
            let (a, b) = if scalar_is_left { (scalar, v) } else { (v, scalar) };
            let result = apply_to_samples(op, returns_bool, a, b)?;
            // A filtering comparison keeps the vector's value, even if the vector is the right operand.
            Some(if op.is_comparison() && !returns_bool { v } else { result })
        });
    }
    rows
}

/// Returns the join key of a series for vector matching.
fn signature(labels: &Labels, matching: &VectorMatching) -> Labels {
    let is_listed = |name: &str| matching.labels.iter().any(|l| l == name);
    let mut out = vec![];
    for (name, value) in labels.iter().filter(|(name, v)| is_listed(name) == matching.on && !v.is_empty()) {
        pack_pair(&mut out, name, value);
    }
    Labels::from_packed(&out).unwrap_or_else(Labels::empty)
}

fn set_operation(
    op: SetOp,
    matching: &VectorMatching,
    mut left: Vec<DenseSeries>,
    mut right: Vec<DenseSeries>,
) -> Vec<DenseSeries> {
    let steps = left.first().or(right.first()).map_or(0, |r| r.values.len());
    // Maps each signature to the steps at which the operand has a sample.
    let presence = |rows: &[DenseSeries]| {
        let mut out: FxHashMap<Labels, Vec<bool>> = FxHashMap::default();
        for row in rows {
            let seen = out.entry(signature(&row.labels, matching)).or_insert_with(|| vec![false; steps]);
            for (seen, value) in seen.iter_mut().zip(&row.values) {
                *seen |= value.is_some();
            }
        }
        out
    };
    let filter_steps =
        |rows: &mut [DenseSeries], other: &FxHashMap<Labels, Vec<bool>>, keep_if_present: bool| {
            for row in rows {
                let seen = other.get(&signature(&row.labels, matching));
                for (step, value) in row.values.iter_mut().enumerate() {
                    if seen.is_some_and(|s| s[step]) != keep_if_present {
                        *value = None;
                    }
                }
            }
        };
    match op {
        SetOp::And => filter_steps(&mut left, &presence(&right), true),
        SetOp::Unless => filter_steps(&mut left, &presence(&right), false),
        SetOp::Or => {
            filter_steps(&mut right, &presence(&left), false);
            left.extend(right);
            return merge_duplicate_series(left);
        }
    }
    left
}

/// Merges series with identical labels. If several have a sample at a step, the first one wins.
fn merge_duplicate_series(rows: Vec<DenseSeries>) -> Vec<DenseSeries> {
    let mut index: FxHashMap<Labels, usize> = FxHashMap::default();
    let mut out: Vec<DenseSeries> = Vec::with_capacity(rows.len());
    for row in rows {
        match index.get(&row.labels) {
            Some(i) => {
                for (slot, value) in out[*i].values.iter_mut().zip(row.values) {
                    *slot = slot.or(value);
                }
            }
            None => {
                index.insert(row.labels.clone(), out.len());
                out.push(row);
            }
        }
    }
    out
}

/// Applies an arithmetic or comparison operator to two vectors, using a hash join on the matching labels.
fn vector_vector_op(
    op: BinaryOp,
    returns_bool: bool,
    matching: &VectorMatching,
    left: Vec<DenseSeries>,
    right: Vec<DenseSeries>,
    steps: usize,
) -> Result<Vec<DenseSeries>, Error> {
    // The "one" side is the build side and the "many" side is the probe side.
    let swapped = matching.cardinality == Cardinality::OneToMany;
    let one_to_one = matching.cardinality == Cardinality::OneToOne;
    let (many, one) = if swapped { (right, left) } else { (left, right) };
    let pack_signature =
        |labels: &Labels, key: &mut Vec<u8>| key.extend(signature(labels, matching).packed());
    let one_groups: FxHashMap<Labels, Members> = group_by(&one, pack_signature).into_iter().collect();
    for members in one_groups.values() {
        for step in 0..steps {
            if members.iter().filter(|i| one[**i].values[step].is_some()).count() > 1 {
                let side = if swapped { "left" } else { "right" };
                return Err(Error::internal(format!(
                    "found duplicate series on the {side} hand-side;many-to-many matching not allowed: matching labels \
                     must be unique on one side"
                )));
            }
        }
    }
    let mut out: Vec<DenseSeries> = vec![];
    // A "many" series usually yields one output series, but the included labels can change from step to step.
    let max_series = 4 * (many.len() + one.len()) + JOIN_SERIES_SLACK;
    let mut index: FxHashMap<Labels, usize> = FxHashMap::default();
    for (key, members) in group_by(&many, pack_signature) {
        let Some(candidates) = one_groups.get(&key) else { continue };
        for step in 0..steps {
            let partner = candidates.iter().find_map(|i| one[*i].values[step].map(|v| (*i, v)));
            let Some((one_index, b)) = partner else {
                continue;
            };
            let mut matched = 0;
            for i in &members {
                let Some(a) = many[*i].values[step] else { continue };
                matched += 1;
                if one_to_one && matched > 1 {
                    return Err(Error::internal(
                        "multiple matches for labels: many-to-one matching must be explicit (group_left/group_right)",
                    ));
                }
                let labels = result_labels(&many[*i].labels, &one[one_index].labels, matching);
                let (x, y) = if swapped { (b, a) } else { (a, b) };
                let row = *index.entry(labels.clone()).or_insert_with(|| {
                    out.push(DenseSeries { labels, values: smallvec![None; steps] });
                    out.len() - 1
                });
                if out.len() > max_series {
                    return Err(Error::invalid(format!(
                        "binary operation exceeds the limit of {max_series} series; include fewer labels in \
                         group_left or group_right"
                    )));
                }
                if out[row].values[step].is_some() {
                    return Err(Error::internal(
                        "multiple matches for labels: grouping labels must ensure unique matches",
                    ));
                }
                out[row].values[step] = apply_to_samples(op, returns_bool, x, y);
            }
        }
    }
    Ok(out)
}

/// Returns the labels of an output series. One-to-one matching keeps the labels selected by `on` or
/// `ignoring`. Otherwise the labels come from the "many" side, plus those that the group modifier copies from
/// the "one" side.
fn result_labels(many: &Labels, one: &Labels, matching: &VectorMatching) -> Labels {
    if matching.cardinality == Cardinality::OneToOne {
        return if matching.explicit { signature(many, matching) } else { many.clone() };
    }
    if matching.include.is_empty() {
        return many.clone();
    }
    let is_included = |name: &str| matching.include.iter().any(|l| l == name);
    let kept = many.iter().filter(|(name, _)| !is_included(name));
    let copied = one.iter().filter(|(name, value)| is_included(name) && !value.is_empty());
    pack(kept.chain(copied).collect())
}
