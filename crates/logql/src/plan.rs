//! Log query planner: predicate pushdown and pipeline compilation.

use std::sync::Arc;

use skald_model::{LabelCondition, LinePredicate, MatchOp, Selector};

use crate::ast::{LabelFilter, LogExpr, Stage};
use crate::error::ParseError;
use crate::pipeline::{
    DUPLICATE_SUFFIX, ERROR, ERROR_DETAILS, FieldFilter, Filter, Pipeline, RequiredLabels, line,
};

/// A compiled log query: filters pushed down to storage, and a pipeline for the entries that pass them.
#[derive(Clone, Debug)]
pub struct LogQuery {
    /// The stream selector.
    pub selector: Selector,
    /// Line filters on the stored line. They are not part of the pipeline, so callers must apply them.
    pub predicate: LinePredicate,
    /// Conditions on stored labels that every result satisfies. They are only for pruning, since the pipeline
    /// rechecks them.
    pub conditions: Arc<[LabelCondition]>,
    /// The remaining stages. If `None`, use [`crate::pipeline::PlainLabels`] to build the labels of an entry.
    pub pipeline: Option<Arc<Pipeline>>,
    /// The leading filters of the pipeline, if they can be evaluated on field columns.
    pub field_filter: Option<FieldFilter>,
    /// The trailing `[range]` in nanoseconds, which restricts the query to that duration before its end time.
    pub range: Option<i64>,
    /// The error of an invalid stage. Loki builds stages lazily, so the query must fail only once a stream
    /// matches the selector. If this is set, `predicate` matches every line.
    pub deferred_error: Option<ParseError>,
}

impl LogQuery {
    /// Compiles a log query that returns entries with all their labels.
    pub fn compile(expr: &LogExpr) -> Self {
        Self::compile_with(expr, &[], &None)
    }

    /// Compiles a log query whose output is projected to the labels in `required`. The pipeline interns `names`
    /// first, in order.
    pub(crate) fn compile_with(expr: &LogExpr, names: &[&str], required: &RequiredLabels) -> Self {
        let (mut filters, stages, mut deferred_error) = PushdownFilters::split(&expr.stages);
        let mut pipeline = None;
        if !stages.is_empty() || !names.is_empty() {
            match Pipeline::compile_with(&stages, names, required) {
                Ok(compiled) => pipeline = Some(compiled),
                Err(e) => {
                    deferred_error.get_or_insert(e);
                }
            }
        }
        if deferred_error.is_some() {
            filters = PushdownFilters::default();
        }
        let PushdownFilters { predicate, conditions } = filters;
        let (selector, range) = (expr.selector.clone(), expr.range);
        let field_filter = FieldFilter::new(&stages).filter(|_| deferred_error.is_none());
        Self {
            selector,
            predicate,
            conditions: conditions.into(),
            pipeline,
            field_filter,
            range,
            deferred_error,
        }
    }
}

/// The filters of a log query that can be evaluated on stored data.
#[derive(Debug, Default)]
pub struct PushdownFilters {
    /// See [`LogQuery::predicate`].
    pub predicate: LinePredicate,
    /// See [`LogQuery::conditions`].
    pub conditions: Vec<LabelCondition>,
}

impl PushdownFilters {
    /// Extracts the filters without compiling the pipeline.
    pub fn from_expr(expr: &LogExpr) -> Self {
        Self::split(&expr.stages).0
    }

    /// Splits `stages` into pushdown filters and residual stages. Also returns the first line filter error.
    fn split(stages: &[Stage]) -> (Self, Vec<Stage>, Option<ParseError>) {
        let mut predicate = LinePredicate::default();
        let mut residual = vec![];
        let mut line_is_unmodified = true;
        let mut deferred_error = None;
        for stage in stages {
            match stage {
                // Line filters commute with all stages that do not rewrite the line.
                Stage::LineFilter(filter) if line_is_unmodified => match line::lower(filter) {
                    Ok(filters) => predicate.all.extend(filters),
                    Err(reason) => {
                        deferred_error.get_or_insert_with(|| ParseError::invalid_stage(stage, reason));
                    }
                },
                stage => {
                    if let Stage::LineFormat(_) | Stage::Unpack | Stage::Decolorize = stage {
                        line_is_unmodified = false;
                    }
                    residual.push(stage.clone());
                }
            }
        }
        (Self { predicate, conditions: pushdown_conditions(stages) }, residual, deferred_error)
    }
}

/// Collects conditions from the label filters that precede the first stage that can modify labels.
fn pushdown_conditions(stages: &[Stage]) -> Vec<LabelCondition> {
    fn collect_conjuncts(filter: &LabelFilter, out: &mut Vec<LabelCondition>) {
        match filter {
            LabelFilter::And(a, b) => {
                collect_conjuncts(a, out);
                collect_conjuncts(b, out);
            }
            // A label with the duplicate suffix may be stored in metadata under another name.
            LabelFilter::Matcher(m)
                if *m.name != *ERROR && *m.name != *ERROR_DETAILS && !m.name.ends_with(DUPLICATE_SUFFIX) =>
            {
                if m.op == MatchOp::Equal {
                    out.push(LabelCondition::equal(&m.name, &m.value));
                } else if let Ok(compiled) = Filter::compile(filter, &mut |_| 0) {
                    out.push(LabelCondition::new(&m.name, move |value| !compiled.rejects_value(value)));
                }
            }
            _ => {}
        }
    }
    let mut out = Vec::new();
    for stage in stages {
        match stage {
            Stage::LabelFilter(filter) => collect_conjuncts(filter, &mut out),
            Stage::LineFilter(_) => {}
            _ => break,
        }
    }
    out
}
