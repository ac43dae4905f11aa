//! Log query planner: predicate pushdown and pipeline compilation.

mod required;

use std::sync::Arc;

use skald_model::{LineFilter, LinePredicate, RequiredValue, Selector};

use self::required::required_values;
use crate::ast::{LogExpr, Stage};
use crate::error::ParseError;
use crate::normalize::{normalize_selector, normalize_stages};
use crate::pipeline::{ColumnFilter, Pipeline, RequiredLabels, line};

/// A compiled log query: filters pushed down to storage, and a pipeline for the entries that pass them.
#[derive(Clone, Debug)]
pub struct LogQuery {
    /// The stream selector.
    pub selector: Selector,
    /// Line filters on the stored line. They are not part of the pipeline, so callers must apply them.
    pub predicate: LinePredicate,
    /// Label values that every result has. They are only for pruning, since the pipeline rechecks them.
    pub required_values: Vec<RequiredValue>,
    /// The remaining stages. If `None`, use [`crate::pipeline::PlainLabels`] to build the labels of an entry.
    pub pipeline: Option<Arc<Pipeline>>,
    /// The label filters that can be evaluated on stored columns without lines, also only for pruning.
    pub column_filters: Arc<[ColumnFilter]>,
    /// The error of an invalid stage. Loki builds stages lazily, so the query must fail only once a stream
    /// matches the selector. If this is set, `predicate` matches every line.
    pub deferred_error: Option<ParseError>,
}

impl LogQuery {
    /// Compiles a log query that returns entries with all their labels.
    pub fn compile(expr: &LogExpr) -> Self {
        Self::compile_with(expr, SplitStages::new(&expr.stages), &[], &None)
    }

    /// Compiles a log query with the given `stages`, whose output is projected to the labels in `required`. The pipeline
    /// interns `names` first, in order.
    pub(crate) fn compile_with(
        expr: &LogExpr,
        stages: SplitStages,
        names: &[&str],
        required: &RequiredLabels,
    ) -> Self {
        let SplitStages { mut filters, residual, error: mut deferred_error } = stages;

        let mut pipeline = None;
        if !residual.is_empty() || !names.is_empty() {
            match Pipeline::compile_with(&residual, names, required) {
                Ok(compiled) => pipeline = Some(compiled),
                Err(error) => deferred_error = deferred_error.or(Some(error)),
            }
        }

        let mut column_filters = Arc::default();
        if deferred_error.is_some() {
            filters = PushdownFilters::default();
        } else {
            column_filters = ColumnFilter::for_stages(&residual).into();
        }

        Self {
            selector: normalize_selector(&expr.selector),
            predicate: filters.predicate,
            required_values: filters.required_values,
            pipeline,
            column_filters,
            deferred_error,
        }
    }
}

/// The filters of a log query that can be evaluated on stored data.
#[derive(Debug, Default)]
pub struct PushdownFilters {
    /// See [`LogQuery::predicate`].
    pub predicate: LinePredicate,
    /// See [`LogQuery::required_values`].
    pub required_values: Vec<RequiredValue>,
}

impl PushdownFilters {
    /// Extracts the filters without compiling the pipeline.
    pub fn from_expr(expr: &LogExpr) -> Self {
        SplitStages::new(&expr.stages).filters
    }
}

/// The stages of a query, divided between storage and the pipeline.
pub(crate) struct SplitStages {
    filters: PushdownFilters,
    /// The stages that the pipeline must run.
    pub(crate) residual: Vec<Stage>,
    /// The error of the first invalid line filter.
    error: Option<ParseError>,
}

/// How the line that a stage sees relates to the stored one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CurrentLine {
    Stored,
    Decolorized,
    Rewritten,
}

impl SplitStages {
    pub(crate) fn new(stages: &[Stage]) -> Self {
        let stages = normalize_stages(stages);
        let mut filters = PushdownFilters { required_values: required_values(&stages), ..Default::default() };
        let mut residual = vec![];
        let mut current = CurrentLine::Stored;
        let mut error = None;

        for stage in stages {
            if let Stage::LineFilter(filter) = &stage
                && current != CurrentLine::Rewritten
                && !filter.is_entry_filter()
            {
                match line::lower(filter) {
                    Ok(lowered) => {
                        filters.predicate.all.extend(lowered.into_iter().map(|filter| current.adapt(filter)));
                    }
                    Err(reason) => {
                        error.get_or_insert_with(|| ParseError::invalid_stage(&stage, reason));
                    }
                }
            } else {
                current = current.after(&stage);
                residual.push(stage);
            }
        }
        Self { filters, residual, error }
    }

    /// Removes a `decolorize` stage whose line no later stage reads, for a consumer that does not read it either.
    pub(crate) fn ignore_output_line(&mut self) {
        let last_reader = self.residual.iter().rposition(|stage| match stage {
            Stage::LineFilter(filter) => !filter.is_entry_filter(),
            stage => !matches!(stage, Stage::LabelFilter(_) | Stage::Drop(_) | Stage::Keep(_)),
        });
        if let Some(position) = last_reader.filter(|position| self.residual[*position] == Stage::Decolorize) {
            self.residual.remove(position);
        }
    }
}

impl CurrentLine {
    fn after(self, stage: &Stage) -> Self {
        match stage {
            Stage::Decolorize if self == Self::Stored => Self::Decolorized,
            stage if stage.rewrites_line() => Self::Rewritten,
            _ => self,
        }
    }

    /// Converts a filter on this line to one on the stored line.
    fn adapt(self, filter: LineFilter) -> LineFilter {
        if self == Self::Decolorized { LineFilter::Decolorized(Box::new(filter)) } else { filter }
    }
}
