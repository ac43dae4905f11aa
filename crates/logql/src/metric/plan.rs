//! Metric query planner: lowers the AST to an operator tree whose leaves are range aggregations.

use std::sync::Arc;

use skald_model::{
    ColumnProjection, Error, LabelProjection, LinePredicate, MatchOp, RequiredValue, Selector, SummarySpec,
    TimeRange, Timestamp,
};

use super::aggregate::{AccumulatorKind, PartialAggregate};
use super::window::{Steps, Windows};
use crate::ast::*;
use crate::error::ParseError;
use crate::functions::{RangeFunction, SUMMARY, SampleSource, VectorFunction};
use crate::pipeline::{
    ColumnFilter, ColumnPlan, ERROR, Filter, Pipeline, RequiredLabels, Unsupported, unsupported_stage,
    unwrap_labels,
};
use crate::plan::{LogQuery, PushdownFilters};

/// A compiled metric query.
#[derive(Clone, Debug)]
pub struct MetricQuery {
    pub(crate) root: Node,
    pub(crate) leaves: Vec<Arc<RangeLeaf>>,
}

/// A node of the operator tree. `Leaf` holds an index into [`MetricQuery::leaves`].
#[derive(Clone, Debug)]
pub(crate) enum Node {
    Leaf(usize),
    Vector { function: &'static VectorFunction, parameter: usize, grouping: Grouping, inner: Box<Node> },
    Binary { op: BinaryOp, returns_bool: bool, matching: VectorMatching, left: Box<Node>, right: Box<Node> },
    Literal(f64),
    VectorLiteral(f64),
    LabelReplace(Box<LabelReplaceNode>),
}

#[derive(Clone, Debug)]
pub(crate) struct LabelReplaceNode {
    pub inner: Node,
    pub destination: String,
    pub replacement: String,
    pub source: String,
    pub regex: skald_regex::Regex,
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
    pub(crate) pipeline: Arc<Pipeline>,
    /// The labels that the pipeline reads.
    pub(crate) pipeline_labels: LabelProjection,
    pub(crate) column_plan: Result<ColumnPlan, Unsupported>,
    pub(crate) function: &'static RangeFunction,
    pub(crate) parameter: f64,
    /// The length of the window, in nanoseconds.
    pub(crate) interval: i64,
    /// The `offset` modifier, in nanoseconds.
    pub(crate) offset: i64,
    pub(crate) unwrap: Option<Unwrap>,
    pub(crate) grouping: Option<Grouping>,
    /// Whether the query groups by `__error__`, in which case a pipeline error does not fail it.
    pub(crate) keeps_errors: bool,
    /// Set if the leaf is a summary that looks at each line.
    pub(crate) line_summary: Option<SummarySpec>,
}

impl Node {
    /// Counts the literals in this subtree. Each may be expanded to a series.
    pub(crate) fn literal_count(&self) -> usize {
        match self {
            Node::Leaf(_) => 0,
            Node::Literal(_) | Node::VectorLiteral(_) => 1,
            Node::Vector { inner, .. } => inner.literal_count(),
            Node::Binary { left, right, .. } => left.literal_count() + right.literal_count(),
            Node::LabelReplace(replace) => replace.inner.literal_count(),
        }
    }
}

impl MetricQuery {
    /// Plans a metric query.
    ///
    /// # Errors
    /// Currently never fails. Invalid stages are [deferred](RangeLeaf::deferred_error).
    pub fn compile(expr: &MetricExpr) -> Result<Self, Error> {
        let mut leaves = vec![];
        let root = plan_node(expr, None, &mut leaves)?;
        Ok(Self { root, leaves: leaves.into_iter().map(Arc::new).collect() })
    }

    /// Plans the summary of the entries of `log` in a window of `interval` nanoseconds.
    ///
    /// It runs as an instant query with one range aggregation, but is not [evaluated](Self::evaluate). Its
    /// result is [`PartialAggregate::into_summaries`]. As in a log query, entries with pipeline errors count.
    pub fn summary(log: &LogExpr, spec: &SummarySpec, interval: i64) -> Self {
        let grouping = Some(Grouping { without: false, labels: spec.group_by.clone() });
        let log = log.clone();
        let range = RangeAggregation {
            function: &SUMMARY,
            parameter: None,
            log,
            unwrap: None,
            interval,
            offset: 0,
            grouping,
        };
        let mut leaf = RangeLeaf { keeps_errors: true, ..plan_leaf(&range, None) };
        if spec.shapes || spec.sample {
            leaf.column_plan = Err("the summary reads lines");
            leaf.line_summary = Some(spec.clone());
        }
        Self { root: Node::Leaf(0), leaves: vec![Arc::new(leaf)] }
    }

    /// Returns the range aggregations, in the order in which [`Self::evaluate`] expects their partials.
    pub fn leaves(&self) -> &[Arc<RangeLeaf>] {
        &self.leaves
    }
}

impl RangeLeaf {
    /// Returns the time range to scan for `steps`.
    pub fn time_range(&self, steps: Steps) -> TimeRange {
        Windows::new(steps, self.interval, self.offset).time_range()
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
        let windows = Windows::new(steps, self.interval, self.offset);
        (!windows.span(min).contains(max)).then(|| windows.edge_granularity())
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
        let is_unique = |name: &str| matchers.iter().filter(|m| &*m.name == name).count() == 1;
        let equalities = matchers.iter().filter(|m| m.op == MatchOp::Equal && is_unique(&m.name));
        skald_model::Labels::from_pairs(equalities.map(|m| (&*m.name, &*m.value)))
    }
}

fn plan_node(
    expr: &MetricExpr,
    outer: Option<(&VectorFunction, &Grouping)>,
    leaves: &mut Vec<RangeLeaf>,
) -> Result<Node, Error> {
    Ok(match expr {
        MetricExpr::Range(range) => {
            leaves.push(plan_leaf(range, outer));
            Node::Leaf(leaves.len() - 1)
        }
        MetricExpr::Vector(v) => {
            // Without a grouping clause, all series form one group with no labels.
            let grouping = v.grouping.clone().unwrap_or(Grouping { without: false, labels: vec![] });
            let inner = plan_node(&v.inner, Some((v.function, &grouping)), leaves)?.into();
            let parameter = v.parameter.unwrap_or(0).max(0) as usize;
            Node::Vector { function: v.function, parameter, grouping, inner }
        }
        MetricExpr::Binary(b) => Node::Binary {
            op: b.op,
            returns_bool: b.returns_bool,
            matching: b.matching.clone(),
            left: plan_node(&b.left, None, leaves)?.into(),
            right: plan_node(&b.right, None, leaves)?.into(),
        },
        MetricExpr::Literal(v) => Node::Literal(*v),
        MetricExpr::VectorLiteral(v) => Node::VectorLiteral(*v),
        MetricExpr::LabelReplace(r) => Node::LabelReplace(Box::new(LabelReplaceNode {
            inner: plan_node(&r.inner, None, leaves)?,
            destination: r.destination.clone(),
            replacement: r.replacement.clone(),
            source: r.source.clone(),
            regex: r.regex.clone(),
        })),
    })
}

/// Plans a range aggregation. `outer` is the vector aggregation directly above it, if any.
fn plan_leaf(range: &RangeAggregation, outer: Option<(&VectorFunction, &Grouping)>) -> RangeLeaf {
    let function = range.function;
    // A combiner (sum, min or max) is the operation that merges the results of several series. If both
    // aggregations have the same one, as in `sum by (a) (count_over_time(…))`, the leaf can group by the
    // outer labels itself. The result is the same, and the leaf produces far fewer series.
    let outer = outer.filter(|(outer, _)| function.combiner.is_some() && outer.combiner == function.combiner);
    let single_group = Grouping { without: false, labels: vec![] };
    let grouping = match (&range.grouping, outer) {
        _ if function.is_absent => Some(single_group),
        (Some(own), _) => Some(own.clone()),
        (None, outer) => outer.map(|(_, g)| g.clone()),
    };
    let mut names: Vec<&str> = grouping.iter().flat_map(|g| &g.labels).map(String::as_str).collect();
    let unwrapped = range.unwrap.as_ref().map(unwrap_labels).unwrap_or_default();
    names.extend(unwrapped.iter().map(String::as_str));
    let required: RequiredLabels = match &grouping {
        Some(g) if !g.without => Some(names.iter().map(|n| (*n).to_owned()).collect()),
        _ => None,
    };
    let log = LogQuery::compile_with(&range.log, &names, &required);
    let keeps_errors = grouping.as_ref().is_some_and(|g| !g.without && g.labels.iter().any(|l| l == ERROR));
    let pipeline = log.pipeline.unwrap_or_else(|| Pipeline::empty(&required));
    let column_plan = plan_columns(range, grouping.as_ref(), &pipeline);
    RangeLeaf {
        selector: log.selector,
        predicate: log.predicate,
        required_values: log.required_values,
        column_filters: log.column_filters,
        deferred_error: log.deferred_error,
        pipeline_labels: pipeline.label_projection(),
        pipeline,
        column_plan,
        function,
        parameter: range.parameter.unwrap_or(0.0),
        interval: range.interval,
        offset: range.offset,
        unwrap: range.unwrap.clone(),
        grouping,
        keeps_errors,
        line_summary: None,
    }
}

/// Plans the evaluation of a range aggregation on stored columns, or returns why it needs the lines.
fn plan_columns(
    range: &RangeAggregation,
    grouping: Option<&Grouping>,
    pipeline: &Pipeline,
) -> Result<ColumnPlan, Unsupported> {
    let (_, stages, _) = PushdownFilters::split(&range.log.stages);
    stages.iter().find_map(unsupported_stage).map_or(Ok(()), Err)?;
    let mut names = Vec::new();
    let mut intern = |name: &str| {
        names.push(name.to_owned());
        names.len() as u32 - 1
    };
    let filters = range
        .unwrap
        .iter()
        .flat_map(|unwrap| &unwrap.filters)
        .map(|filter| Filter::compile(filter, &mut intern));
    let filters: Vec<Filter> = filters.collect::<Result<_, _>>().map_err(|_| "a filter is invalid")?;
    let leaves: Vec<_> =
        filters.iter().flat_map(Filter::leaves).map(|(id, leaf)| (&*names[id as usize], leaf)).collect();
    let outputs = grouping.filter(|grouping| !grouping.without).map(|grouping| &grouping.labels[..]);
    ColumnPlan::new(pipeline, outputs, range.unwrap.as_ref().map(|unwrap| &*unwrap.label), &leaves)
}
