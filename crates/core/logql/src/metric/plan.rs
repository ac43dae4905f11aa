//! Metric query planner: compiles the range aggregations, which are the *leaves* of the AST.
//!
//! Only the leaves read log entries. Each produces a mergeable *partial aggregate*, from which the rest of the tree
//! is evaluated. A *summary* is a special leaf that describes the lines themselves: their time span, their common
//! shapes and some examples.

use std::sync::Arc;

use skald_model::line_fields::is_same_name;
use skald_model::time::{duration, nanos};
use skald_model::{
    ColumnProjection, LabelProjection, LinePredicate, MatchOp, RequiredValue, Selector, SummarySpec,
    TimeRange, Timestamp,
};

use super::aggregate::PartialAggregate;
use super::window::{Steps, Windows};
use crate::ast::Stage;
use crate::ast::*;
use crate::error::ParseError;
use crate::functions::{AccumulatorKind, RangeFunction, SUMMARY, SampleSource, VectorFunction};
use crate::pipeline::{
    ColumnFilter, ColumnPlan, ERROR, Filter, NameId, Pipeline, RequiredLabels, Unsupported,
    unsupported_stage, unwrap_labels,
};
use crate::plan::{LogQuery, SplitStages};

/// A compiled metric query.
#[derive(Clone, Debug)]
pub struct MetricQuery {
    pub(crate) root: MetricExpr,
    /// The range aggregations of `root`, from left to right.
    pub(crate) leaves: Vec<Arc<RangeLeaf>>,
}

/// A leaf of the plan: one range aggregation with its pushed-down filters.
#[derive(Debug)]
pub struct RangeLeaf {
    /// The stream selector.
    pub selector: Selector,
    /// The pushed-down line filters; see [`LogQuery::predicate`].
    pub predicate: LinePredicate,
    /// See [`LogQuery::required_values`].
    pub required_values: Vec<RequiredValue>,
    /// See [`LogQuery::column_filters`].
    pub column_filters: Arc<[ColumnFilter]>,
    /// The error of an invalid stage; see [`LogQuery::deferred_error`].
    pub deferred_error: Option<ParseError>,
    /// The stages as they are written.
    pub(crate) stages: Vec<Stage>,
    pub(crate) pipeline: Arc<Pipeline>,
    /// The labels that the pipeline reads.
    pub(crate) pipeline_labels: LabelProjection,
    /// How to evaluate the leaf on stored columns, or the reason why it needs the lines.
    pub(crate) column_plan: Result<ColumnPlan, Unsupported>,
    pub(crate) function: &'static RangeFunction,
    pub(crate) parameter: f64,
    /// The length of the window.
    pub(crate) interval_nanos: i64,
    /// The `offset` modifier.
    pub(crate) offset_nanos: i64,
    pub(crate) unwrap: Option<Unwrap>,
    pub(crate) grouping: Option<Grouping>,
    /// Whether the query groups by `__error__`, in which case a pipeline error does not fail it.
    pub(crate) keeps_errors: bool,
    /// Set if the leaf is a summary that looks at each line.
    pub(crate) line_summary: Option<SummarySpec>,
}

impl MetricQuery {
    /// Plans a metric query. Invalid stages are [deferred](RangeLeaf::deferred_error).
    pub fn compile(expr: &MetricExpr) -> Self {
        let mut leaves = vec![];
        plan_leaves(expr, None, &mut leaves);
        Self { root: expr.clone(), leaves }
    }

    /// Plans the summary of the entries of `log` in a window of `interval_nanos`.
    ///
    /// It runs as an instant query with one range aggregation, but is not [evaluated](Self::evaluate). Its
    /// result is [`PartialAggregate::into_summaries`]. As in a log query, entries with pipeline errors count.
    pub fn summary(log: &LogExpr, spec: &SummarySpec, interval_nanos: i64) -> Self {
        let grouping = Some(Grouping { without: false, labels: spec.group_by.clone() });
        let range = RangeAggregation {
            function: &SUMMARY,
            parameter: None,
            log: log.clone(),
            unwrap: None,
            interval: duration(interval_nanos),
            offset_nanos: 0,
            grouping,
        };

        let mut leaf = RangeLeaf { keeps_errors: true, ..plan_leaf(&range, None) };
        if spec.shapes || spec.sample {
            leaf.column_plan = Err(Unsupported("the summary reads lines"));
            leaf.line_summary = Some(spec.clone());
        }
        Self { root: MetricExpr::Range(range.into()), leaves: vec![Arc::new(leaf)] }
    }

    /// Returns the range aggregations, in the order in which [`Self::evaluate`] expects their partials.
    pub fn leaves(&self) -> &[Arc<RangeLeaf>] {
        &self.leaves
    }
}

impl RangeLeaf {
    /// Returns the time range to scan for `steps`.
    pub fn time_range(&self, steps: Steps) -> TimeRange {
        self.windows(steps).time_range()
    }

    pub(crate) fn windows(&self, steps: Steps) -> Windows {
        Windows::new(steps, self.interval_nanos, self.offset_nanos)
    }

    /// Returns `true` if the aggregation sums line lengths.
    pub fn needs_line_length(&self) -> bool {
        self.function.sample_source == SampleSource::LineLengths
    }

    /// Returns `true` if the aggregation depends only on labels, timestamps and line lengths. If the predicate is
    /// also trivial, callers may use [`super::RangeObserver::observe_sums`].
    pub fn is_line_independent(&self) -> bool {
        self.has_series_per_labels() && self.function.accumulator != AccumulatorKind::Summary
    }

    /// Returns `true` if the aggregation counts rows, reads the field `name`, and needs no other text of the lines than fields. If
    /// the predicate is also trivial, callers may use [`super::RangeObserver::observe_counts`].
    pub fn counts_by_field(&self, name: &str) -> bool {
        let counts_rows = self.function.accumulator == AccumulatorKind::Sum
            && self.unwrap.is_none()
            && !self.needs_line_length();
        counts_rows && self.column_plan.as_ref().is_ok_and(|plan| plan.centers_on_field(name))
    }

    /// Returns `true` if a stream label or structured metadata called `name` can affect a count.
    pub fn reads_label(&self, name: &str) -> bool {
        let is_listed =
            |names: Vec<String>| names.iter().any(|other| is_same_name(other.as_bytes(), name.as_bytes()));
        self.selector.reads(name) || self.pipeline.relevant_names().is_none_or(is_listed)
    }

    /// Returns `true` if the labels of an entry determine whether it counts, and in which series.
    pub(crate) fn has_series_per_labels(&self) -> bool {
        !self.pipeline.reads_line() && self.unwrap.is_none()
    }

    /// Returns the columns on which [`super::RangeObserver::observe_batch`] evaluates the aggregation.
    ///
    /// # Errors
    /// Returns the reason if the aggregation needs the lines.
    pub fn columns(&self) -> Result<&ColumnProjection, Unsupported> {
        self.column_plan.as_ref().map(|plan| &plan.projection).map_err(|reason| *reason)
    }

    /// Returns a duration, in nanoseconds, of which every window boundary is a multiple. Counts that were
    /// pre-aggregated over such durations never straddle a boundary.
    ///
    /// Returns `None` if no boundary separates `min` from `max`. All timestamps between them then fall into
    /// the same windows.
    pub fn window_granularity(&self, steps: Steps, min: Timestamp, max: Timestamp) -> Option<i64> {
        let windows = self.windows(steps);
        if windows.span(min).contains(max) { None } else { Some(windows.edge_granularity()) }
    }

    /// Returns `true` if the aggregation uses timestamps for more than assigning entries to windows.
    pub fn needs_timestamps(&self) -> bool {
        self.is_order_sensitive() || self.function.accumulator == AccumulatorKind::Summary
    }

    /// Returns `true` if the result depends on the order of entries with equal timestamps.
    pub fn is_order_sensitive(&self) -> bool {
        self.function.accumulator.is_order_sensitive()
    }

    /// Returns the stream labels and structured metadata that the aggregation reads.
    pub fn labels(&self) -> &LabelProjection {
        let is_sampled = self.line_summary.as_ref().is_some_and(|spec| spec.sample);
        if is_sampled { &LabelProjection::All } else { &self.pipeline_labels }
    }

    /// Returns an empty partial aggregate, the identity of [`PartialAggregate::merge`].
    pub fn empty_aggregate(&self) -> PartialAggregate {
        PartialAggregate::new(self.function.accumulator)
    }

    /// Returns the labels of `absent_over_time`: those whose only matcher in the selector is an equality.
    pub(crate) fn absent_labels(&self) -> skald_model::Labels {
        let matchers = &self.selector.matchers;
        let mut pairs = vec![];
        for matcher in matchers.iter().filter(|matcher| matcher.op == MatchOp::Equal) {
            let is_unique = matchers.iter().filter(|other| other.name == matcher.name).count() == 1;
            if is_unique {
                pairs.push((&*matcher.name, &*matcher.value));
            }
        }
        skald_model::Labels::from_pairs(pairs)
    }
}

/// The vector aggregation directly above an expression.
#[derive(Clone, Copy)]
struct Outer<'a> {
    function: &'a VectorFunction,
    grouping: &'a Grouping,
}

/// Puts all series into one group with no labels.
pub(super) static SINGLE_GROUP: Grouping = Grouping { without: false, labels: Vec::new() };

fn plan_leaves(expr: &MetricExpr, outer: Option<Outer<'_>>, leaves: &mut Vec<Arc<RangeLeaf>>) {
    match expr {
        MetricExpr::Range(range) => leaves.push(Arc::new(plan_leaf(range, outer))),
        MetricExpr::Vector(vector) => {
            let grouping = vector.grouping.as_ref().unwrap_or(&SINGLE_GROUP);
            plan_leaves(&vector.inner, Some(Outer { function: vector.function, grouping }), leaves);
        }
        _ => {
            for operand in expr.operands() {
                plan_leaves(operand, None, leaves);
            }
        }
    }
}

/// Plans a range aggregation.
fn plan_leaf(range: &RangeAggregation, outer: Option<Outer<'_>>) -> RangeLeaf {
    let grouping = leaf_grouping(range, outer);
    let by_labels = grouping.as_ref().and_then(Grouping::by_labels);
    let keeps_errors = by_labels.is_some_and(|labels| labels.iter().any(|label| label == ERROR));

    let mut names: Vec<&str> = grouping.iter().flat_map(|g| &g.labels).map(String::as_str).collect();
    let unwrapped = range.unwrap.as_ref().map_or_default(unwrap_labels);
    names.extend(unwrapped.iter().map(String::as_str));
    // Without `by`, every label is part of the series, so all are required (`None`).
    let required: RequiredLabels = by_labels.map(|labels| [labels, &unwrapped].concat());

    let mut stages = SplitStages::new(&range.log.stages);
    if range.function.sample_source != SampleSource::LineLengths && *range.function != SUMMARY {
        stages.ignore_output_line();
    }
    let unsupported = stages.residual.iter().find_map(unsupported_stage);

    let log = LogQuery::compile_with(&range.log, stages, &names, &required);
    let pipeline = log.pipeline.unwrap_or_else(|| Pipeline::empty(&required));
    let column_plan = unsupported.map_or_else(|| plan_columns(range, by_labels, &pipeline), Err);

    RangeLeaf {
        // `absent_over_time` takes its labels from the matchers as they are written.
        selector: range.log.selector.clone(),
        predicate: log.predicate,
        required_values: log.required_values,
        column_filters: log.column_filters,
        deferred_error: log.deferred_error,
        stages: range.log.stages.clone(),
        pipeline_labels: pipeline.label_projection(),
        pipeline,
        column_plan,
        function: range.function,
        parameter: range.parameter.unwrap_or(0.0),
        interval_nanos: nanos(range.interval),
        offset_nanos: range.offset_nanos,
        unwrap: range.unwrap.clone(),
        grouping,
        keeps_errors,
        line_summary: None,
    }
}

/// Returns the grouping that a leaf applies while it accumulates.
fn leaf_grouping(range: &RangeAggregation, outer: Option<Outer<'_>>) -> Option<Grouping> {
    if range.function.is_absent {
        return Some(SINGLE_GROUP.clone());
    }
    if range.grouping.is_some() {
        return range.grouping.clone();
    }

    // A combiner (sum, min or max) is the operation that merges the results of several series. If both aggregations
    // have the same one, as in `sum by (a) (count_over_time(…))`, the leaf can group by the outer labels itself.
    // The result is the same, and the leaf produces far fewer series.
    let combiner = range.function.combiner?;
    let outer = outer.filter(|outer| outer.function.combiner == Some(combiner))?;
    Some(outer.grouping.clone())
}

/// Plans the evaluation of a range aggregation on stored columns, or returns why it needs the lines.
fn plan_columns(
    range: &RangeAggregation,
    by_labels: Option<&[String]>,
    pipeline: &Pipeline,
) -> Result<ColumnPlan, Unsupported> {
    let Some(unwrap) = &range.unwrap else { return ColumnPlan::new(pipeline, by_labels, None, &[]) };

    // The column planner identifies labels by name, so the filters get temporary IDs that index `names`.
    let mut names = Vec::new();
    let mut filters = Vec::new();
    for filter in &unwrap.filters {
        let compiled = Filter::compile(filter, &mut |name| {
            names.push(name.to_owned());
            names.len() as NameId - 1
        });
        filters.push(compiled.map_err(|_| Unsupported("a filter is invalid"))?);
    }

    let label_filters: Vec<_> =
        filters.iter().flat_map(Filter::leaves).map(|(id, leaf)| (&*names[id as usize], leaf)).collect();
    ColumnPlan::new(pipeline, by_labels, Some(&unwrap.label), &label_filters)
}
