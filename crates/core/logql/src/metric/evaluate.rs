//! Final phase of a metric query: evaluates the plan over the merged partial aggregates.
//!
//! Evaluation is vectorized over steps. Every node produces dense series with one optional value per step, so
//! labels are compared once per series instead of once per step. An instant query has one step. The code
//! calls these series `rows`.
//!
//! Steps are independent of each other. A query with many series is therefore evaluated in *chunks* of consecutive
//! steps, which bounds the memory of the dense series.

mod binary;
mod vector;

use std::borrow::Cow;
use std::iter::Zip;
use std::ops::Range;
use std::slice::Iter;
use std::sync::Arc;

use regex_automata::util::captures::Captures;
use rustc_hash::FxHashMap;
use skald_model::result::{QueryData, Series};
use skald_model::{Cancellation, Error, Labels, LabelsRef, StringInterner, Timestamp};
use smallvec::SmallVec;

use self::binary::Operation;
use super::aggregate::{Accumulator, Buckets, PartialAggregate, PipelineFailure, SERIES_OVERHEAD_BYTES};
use super::finalize::Window;
use super::plan::{MetricQuery, RangeLeaf};
use super::window::{BucketRange, Steps, Windows};
use crate::ast::{Binary, LabelReplace, MetricExpr};
use crate::pipeline::pack;

/// A series with one slot per step.
#[derive(Clone, Debug)]
struct DenseSeries {
    labels: Labels,
    values: Slots,
}

type Slots = SmallVec<Option<f64>, 1>;

enum NodeValue {
    Scalar(f64),
    Series(Vec<DenseSeries>),
}

/// Maximum bytes that `label_replace` may produce per chunk. Nested calls can grow labels exponentially.
const MAX_REPLACED_BYTES: usize = 16 << 20;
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
        let literals = self
            .root
            .nodes()
            .filter(|node| matches!(node, MetricExpr::Literal(_) | MetricExpr::VectorLiteral(_)));
        partials.iter().map(PartialAggregate::series_count).sum::<usize>() + literals.count()
    }

    fn chunk_steps(&self, partials: &[PartialAggregate]) -> usize {
        (MAX_CHUNK_SLOTS / self.input_series(partials).max(1)).max(1)
    }

    /// Evaluates the query. `partials` holds one merged partial aggregate per leaf, in the order of
    /// [`Self::leaves`]. Pass an empty one for a leaf that matched no stream. A `max_series` of 0 means unlimited.
    /// The series of a range query are sorted by labels.
    ///
    /// # Errors
    /// Fails if an entry had an unfiltered pipeline error, if vector matching is ambiguous, or if a series or
    /// size limit is exceeded.
    pub fn evaluate(
        &self,
        partials: &[PartialAggregate],
        steps: Steps,
        max_series: usize,
    ) -> Result<QueryData, Error> {
        self.evaluate_cancellable(partials, steps, max_series, &Cancellation::default(), &mut |_| Ok(()))
    }

    /// Like [`Self::evaluate`], but fails with `Cancelled` once `cancellation` is triggered. Before each chunk,
    /// `reserve` receives the size of the result so far in bytes, and may fail the evaluation.
    pub fn evaluate_cancellable(
        &self,
        partials: &[PartialAggregate],
        steps: Steps,
        max_series: usize,
        cancellation: &Cancellation,
        reserve: &mut dyn FnMut(usize) -> Result<(), Error>,
    ) -> Result<QueryData, Error> {
        if let Some(failure) = partials.iter().find_map(|partial| partial.error.as_ref()) {
            return Err(pipeline_error(failure));
        }

        let mut result = ResultBuilder::default();
        let chunk_steps = self.chunk_steps(partials);
        for first in (0..steps.count()).step_by(chunk_steps) {
            reserve(result.bytes)?;
            let chunk = first..steps.count().min(first + chunk_steps);
            let leaves = self.leaves.iter().zip(partials);
            let mut evaluator = Evaluator { leaves, steps, chunk, cancellation, replaced_bytes: 0 };
            let rows = match evaluator.eval(&self.root)? {
                NodeValue::Scalar(value) if steps.is_instant() => {
                    return Ok(QueryData::Scalar(steps.at(0), value));
                }
                NodeValue::Scalar(value) => evaluator.constant(value),
                NodeValue::Series(rows) => rows,
            };

            for row in rows {
                result.append(row, steps, first);
            }
            if max_series > 0 && result.series.len() > max_series {
                return Err(series_limit_error(max_series));
            }
        }
        Ok(result.finish(steps))
    }
}

/// Joins the chunks of each series.
#[derive(Default)]
struct ResultBuilder {
    /// The packed labels of the series. Their IDs index `series`.
    index: StringInterner,
    series: Vec<Series>,
    /// The estimated memory usage.
    bytes: usize,
}

impl ResultBuilder {
    /// Appends the samples of `row`, whose slots start at `first_step`.
    fn append(&mut self, row: DenseSeries, steps: Steps, first_step: usize) {
        let count = row.values.iter().flatten().count();
        if count == 0 {
            return;
        }

        let position = self.index.intern(row.labels.packed()) as usize;
        if position == self.series.len() {
            // The labels are stored twice: in `index` and in the series.
            self.bytes += 2 * row.labels.packed().len() + SERIES_OVERHEAD_BYTES;
            self.series.push(Series { labels: row.labels, samples: Vec::new() });
        }

        let samples = &mut self.series[position].samples;
        samples.reserve(count);
        for (value, step) in row.values.iter().zip(first_step..) {
            if let Some(value) = value {
                samples.push((steps.at(step), *value));
            }
        }
        self.bytes += count * size_of::<(Timestamp, f64)>();
    }

    fn finish(mut self, steps: Steps) -> QueryData {
        if steps.is_instant() {
            for series in &mut self.series {
                series.samples = vec![series.samples[0]];
            }
            return QueryData::Vector(self.series);
        }

        self.series.sort_by(|a, b| a.labels.cmp(&b.labels));
        QueryData::Matrix(self.series)
    }
}

fn series_limit_error(max_series: usize) -> Error {
    Error::over_limit(
        "limits_config.max_query_series",
        format!(
            "maximum number of series ({max_series}) reached for a single query; consider reducing query \
         cardinality by adding more specific stream selectors, reducing the time range, or aggregating \
         results with functions like sum(), count() or topk()"
        ),
    )
}

/// Returns Loki's error for a sample that carries the `__error__` label.
fn pipeline_error(PipelineFailure { kind, series }: &PipelineFailure) -> Error {
    Error::invalid(format!(
        "pipeline error: '{kind}' for series: '{series}'.\nUse a label filter to intentionally skip this error. (e.g | \
         __error__!=\"{kind}\").\nTo skip all potential errors you can match empty errors.(e.g __error__=\"\")\nThe label \
         filter can also be specified after unwrap. (e.g | unwrap latency | __error__=\"\" )\n"
    ))
}

struct Evaluator<'a> {
    /// The leaves that are still to be evaluated, from left to right, each with its aggregate.
    leaves: Zip<Iter<'a, Arc<RangeLeaf>>, Iter<'a, PartialAggregate>>,
    steps: Steps,
    /// The indexes of the steps to evaluate.
    chunk: Range<usize>,
    cancellation: &'a Cancellation,
    /// Total label bytes produced by `label_replace` so far.
    replaced_bytes: usize,
}

impl Evaluator<'_> {
    fn eval(&mut self, expr: &MetricExpr) -> Result<NodeValue, Error> {
        self.cancellation.check()?;
        Ok(match expr {
            MetricExpr::Range(_) => NodeValue::Series(match self.leaves.next() {
                Some((leaf, partial)) => self.eval_leaf(leaf, partial)?,
                None => vec![],
            }),
            MetricExpr::Literal(value) => NodeValue::Scalar(*value),
            MetricExpr::VectorLiteral(value) => NodeValue::Series(self.constant(*value)),
            MetricExpr::Vector(vector) => {
                NodeValue::Series(vector::aggregate(vector, self.eval_series(&vector.inner)?))
            }
            MetricExpr::Binary(binary) => {
                let Binary { op, returns_bool, matching, left, right } = &**binary;
                let operation =
                    Operation { op: *op, returns_bool: *returns_bool, matching, steps: self.chunk.len() };
                operation.apply(self.eval(left)?, self.eval(right)?)?
            }
            MetricExpr::LabelReplace(replace) => {
                let rows = self.eval_series(&replace.inner)?;
                NodeValue::Series(self.label_replace(replace, rows)?)
            }
        })
    }

    fn constant(&self, value: f64) -> Vec<DenseSeries> {
        vec![DenseSeries {
            labels: Labels::empty(),
            values: std::iter::repeat_n(Some(value), self.chunk.len()).collect(),
        }]
    }

    fn eval_series(&mut self, expr: &MetricExpr) -> Result<Vec<DenseSeries>, Error> {
        Ok(match self.eval(expr)? {
            NodeValue::Series(rows) => rows,
            NodeValue::Scalar(value) => self.constant(value),
        })
    }

    /// Evaluates a range aggregation by sliding its window over the buckets of each series. A bucket
    /// aggregates the time between two adjacent window edges.
    fn eval_leaf(&self, leaf: &RangeLeaf, partial: &PartialAggregate) -> Result<Vec<DenseSeries>, Error> {
        let windows = leaf.windows(self.steps);
        let first_bucket = windows.bucket_range(self.chunk.start).first;
        let last_bucket = windows.bucket_range(self.chunk.end - 1).last;

        let mut rows = Vec::with_capacity(partial.labels.len());
        for (labels, Buckets(buckets)) in partial.labels.iter().zip(&partial.buckets) {
            let buckets = &buckets[buckets.partition_point(|(bucket, _)| *bucket < first_bucket)..];
            if buckets.first().is_none_or(|(bucket, _)| *bucket > last_bucket) {
                continue;
            }

            let values = self.slide_window(leaf, &windows, buckets);
            self.cancellation.check()?;
            rows.push(DenseSeries { labels: LabelsRef::from_trusted(labels).to_owned(), values });
        }

        Ok(if leaf.function.is_absent { vec![self.absence(leaf, &rows)] } else { rows })
    }

    /// Returns the value of one series at each step. The result is incomplete if the query is cancelled.
    #[inline]
    fn slide_window(&self, leaf: &RangeLeaf, windows: &Windows, buckets: &[(i64, Accumulator)]) -> Slots {
        let seconds = leaf.interval_nanos as f64 / 1e9;
        let mut values = Slots::with_capacity(self.chunk.len());
        // `buckets[from..to]` is the current window. Both ends only move forward.
        let mut from = 0;
        let mut to = 0;

        for step in self.chunk.clone() {
            let BucketRange { first, last } = windows.bucket_range(step);
            from += buckets[from..].iter().take_while(|(bucket, _)| *bucket < first).count();
            to = to.max(from);
            to += buckets[to..].iter().take_while(|(bucket, _)| *bucket <= last).count();

            let Some(accumulator) = merge_buckets(&buckets[from..to]) else {
                values.push(None);
                continue;
            };
            // Work per series can be quadratic (windows × buckets), so check cancellation per window.
            if self.cancellation.is_cancelled() {
                break;
            }

            let (start, end) = windows.bounds(step);
            let window = Window { start, end, seconds, parameter: leaf.parameter };
            values.push(Some(leaf.function.finalizer.apply(&accumulator, &window)));
        }
        values
    }

    /// Returns the result of `absent_over_time`: 1 at each step where `rows` have no sample.
    fn absence(&self, leaf: &RangeLeaf, rows: &[DenseSeries]) -> DenseSeries {
        let values = (0..self.chunk.len()).map(|step| {
            let is_absent = rows.iter().all(|row| row.values[step].is_none());
            is_absent.then_some(1.0)
        });
        DenseSeries { labels: leaf.absent_labels(), values: values.collect() }
    }

    fn label_replace(
        &mut self,
        replace: &LabelReplace,
        mut rows: Vec<DenseSeries>,
    ) -> Result<Vec<DenseSeries>, Error> {
        let engine = replace.regex.engine();
        let mut captures = engine.create_captures();

        for row in &mut rows {
            self.cancellation.check()?;
            let source = row.labels.get(&replace.source).unwrap_or_default();
            engine.captures(source, &mut captures);
            if !captures.is_match() {
                continue;
            }

            let value = self.expand_replacement(replace, source, &captures)?;
            let mut pairs: Vec<_> =
                row.labels.iter().filter(|(name, _)| *name != replace.destination).collect();
            if !value.is_empty() {
                pairs.push((&replace.destination, &value));
            }
            row.labels = pack(pairs);
        }
        Ok(merge_duplicate_series(rows))
    }

    /// Returns the new label value, and counts it toward [`MAX_REPLACED_BYTES`].
    fn expand_replacement(
        &mut self,
        replace: &LabelReplace,
        source: &str,
        captures: &Captures,
    ) -> Result<String, Error> {
        // Each `$` expands to at most the whole source value.
        let max_captured_bytes = replace.replacement.matches('$').count().saturating_mul(source.len());
        let max_len = replace.replacement.len().saturating_add(max_captured_bytes);
        if self.replaced_bytes.saturating_add(max_len) > MAX_REPLACED_BYTES {
            return Err(Error::over_limit(
                "label_replace output",
                format!("label_replace output exceeds the limit of {MAX_REPLACED_BYTES} bytes per query"),
            ));
        }

        let mut expanded = vec![];
        replace.regex.expand(&replace.replacement, source.as_bytes(), captures, &mut expanded);
        self.replaced_bytes += expanded.len();
        Ok(String::from_utf8_lossy(&expanded).into_owned())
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
    for (_, accumulator) in others {
        merged.to_mut().merge(accumulator);
    }
    Some(merged)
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
