//! Metric query planner: lowers the AST to an operator tree whose leaves are range aggregations.

use std::sync::Arc;

use skald_model::{
    Error, FieldProjection, LabelCondition, LinePredicate, MatchOp, MetadataProjection, Selector,
    TimePrecision, TimeRange, Timestamp,
};

use super::aggregate::{AccumulatorKind, PartialAggregate};
use super::window::{Steps, Windows};
use crate::ast::*;
use crate::error::ParseError;
use crate::functions::{RangeFunction, SampleSource, VectorFunction};
use crate::pipeline::{ERROR, FieldFilter, Pipeline, RequiredLabels, metadata_projection, unwrap_labels};
use crate::plan::LogQuery;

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
    pub regex: skald_model::regex::Regex,
}

/// A leaf of the plan: one range aggregation with its pushed-down filters.
#[derive(Debug)]
pub struct RangeLeaf {
    /// The stream selector.
    pub selector: Selector,
    /// The pushed-down line filters; see [`LogQuery::predicate`].
    pub predicate: LinePredicate,
    /// The pushed-down label filters; see [`LogQuery::conditions`].
    pub conditions: Arc<[LabelCondition]>,
    /// The error of an invalid stage; see [`LogQuery::deferred_error`].
    pub deferred_error: Option<ParseError>,
    pub(crate) pipeline: Option<Arc<Pipeline>>,
    /// Whether the pipeline has at least one stage.
    pub(crate) has_stages: bool,
    /// Whether any stage reads the line.
    reads_line: bool,
    metadata: MetadataProjection,
    fields: Option<FieldProjection>,
    field_filter: Option<FieldFilter>,
    pub(crate) function: &'static RangeFunction,
    pub(crate) parameter: f64,
    pub(crate) interval: i64,
    pub(crate) offset: i64,
    pub(crate) unwrap: Option<Unwrap>,
    pub(crate) grouping: Option<Grouping>,
    /// Whether the query groups by `__error__`, in which case a pipeline error does not fail it.
    pub(crate) keeps_errors: bool,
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

    /// Returns `true` if the aggregation depends only on labels, timestamps and line lengths. If the
    /// predicate is also trivial, callers may use [`super::RangeObserver::observe_columns`].
    pub fn is_line_independent(&self) -> bool {
        !self.reads_line && self.unwrap.is_none()
    }

    /// Returns the fields that the aggregation reads, if it needs nothing else from a line except its length.
    /// Callers may then use [`super::RangeObserver::observe_columns`] for rows that have field columns.
    pub fn required_fields(&self) -> Option<&FieldProjection> {
        self.fields.as_ref()
    }

    /// Returns the filter that can prune rows by their field columns before lines are read.
    pub fn field_filter(&self) -> Option<&FieldFilter> {
        self.field_filter.as_ref()
    }

    /// Returns the timestamp precision needed for entries in `min..=max`. Applies only to
    /// [line-independent](Self::is_line_independent) aggregations.
    pub fn required_time_precision(&self, steps: Steps, min: Timestamp, max: Timestamp) -> TimePrecision {
        let windows = Windows::new(steps, self.interval, self.offset);
        if windows.span(min).contains(max) {
            TimePrecision::Any
        } else {
            TimePrecision::Multiples(windows.edge_granularity())
        }
    }

    /// Returns the projection of structured metadata. Callers may omit all other keys.
    pub fn required_metadata(&self) -> &MetadataProjection {
        &self.metadata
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

/// Returns `true` if no stage, filter or grouping other than `unwrap` references the unwrapped label.
fn is_label_only_unwrapped(range: &RangeAggregation, unwrap: &Unwrap, grouping: &Option<Grouping>) -> bool {
    let ignores_label = |filter: &LabelFilter| !filter.label_names().contains(&unwrap.label.as_str());
    let stages_ignore_label = range.log.stages.iter().all(|stage| match stage {
        Stage::Json(_) | Stage::Logfmt { .. } => true,
        Stage::LabelFilter(filter) => ignores_label(filter),
        _ => false,
    });
    let grouping_ignores_label =
        grouping.as_ref().is_some_and(|g| !g.without && !g.labels.contains(&unwrap.label));
    stages_ignore_label && grouping_ignores_label && unwrap.filters.iter().all(ignores_label)
}

/// Plans a range aggregation. `outer` is the vector aggregation directly above it, if any.
fn plan_leaf(range: &RangeAggregation, outer: Option<(&VectorFunction, &Grouping)>) -> RangeLeaf {
    let function = range.function;
    // Grouping pushdown: if both aggregations have the same combiner, the leaf can group by the outer labels.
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
    let has_stages = log.pipeline.as_ref().is_some_and(|p| p.has_stages());
    let reads_line = log.pipeline.as_ref().is_some_and(|p| p.reads_line());
    let metadata =
        log.pipeline.as_ref().map_or_else(|| metadata_projection(&required), |p| p.required_metadata());
    // Some accumulators, such as first and last, depend on the order of entries with equal timestamps.
    use AccumulatorKind::{Max, Min, Moments, Sum, Values};
    let is_order_independent = matches!(function.accumulator, Sum | Min | Max | Moments | Values);
    let pipeline =
        log.pipeline.as_ref().filter(|_| reads_line && is_order_independent && log.predicate.is_trivial());
    let sample = || range.unwrap.as_ref().filter(|unwrap| is_label_only_unwrapped(range, unwrap, &grouping));
    let fields = pipeline.and_then(|pipeline| pipeline.field_projection());
    let fields = fields.filter(|required| required.order_guards.is_empty());
    let fields = fields.map(|required| {
        // A field that is renamed on collision with a label is also read under its `_extracted` name, so it
        // cannot be the sample column.
        let is_unambiguous =
            |name: &String| required.names.iter().any(|n| n.name == *name && !n.read_if_shadowed);
        let sample = sample().map(|unwrap| unwrap.label.clone()).filter(is_unambiguous);
        FieldProjection { sample, ..required }
    });
    RangeLeaf {
        selector: log.selector,
        predicate: log.predicate,
        conditions: log.conditions,
        deferred_error: log.deferred_error,
        pipeline: log.pipeline,
        has_stages,
        reads_line,
        metadata,
        fields,
        field_filter: log.field_filter,
        function,
        parameter: range.parameter.unwrap_or(0.0),
        interval: range.interval,
        offset: range.offset,
        unwrap: range.unwrap.clone(),
        grouping,
        keeps_errors,
    }
}
