//! Log query planner: predicate pushdown and pipeline compilation.

use std::sync::Arc;
use std::time::Duration;

use skald_model::{LinePredicate, MatchOp, Matcher, RequiredValue, Selector};

use crate::ast::{LabelFilter, LogExpr, Stage};
use crate::error::ParseError;
use crate::pipeline::{
    ColumnFilter, DUPLICATE_SUFFIX, ERROR, ERROR_DETAILS, EntryFilter, Pipeline, RequiredLabels, line,
};

/// Maximum number of label values that a query looks up in indexes.
const MAX_REQUIRED_VALUES: usize = 8;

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
    /// The trailing `[range]`, which restricts the query to that duration before its end time.
    pub range: Option<Duration>,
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
        let SplitStages { mut filters, residual, error: mut deferred_error } = SplitStages::new(&expr.stages);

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
            selector: expr.selector.clone(),
            predicate: filters.predicate,
            required_values: filters.required_values,
            pipeline,
            column_filters,
            range: expr.range,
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

impl SplitStages {
    pub(crate) fn new(stages: &[Stage]) -> Self {
        let mut predicate = LinePredicate::default();
        let mut residual = vec![];
        let mut line_is_unmodified = true;
        let mut error = None;

        for stage in stages {
            match stage {
                // Line filters commute with all stages that do not rewrite the line.
                Stage::LineFilter(filter) if line_is_unmodified && !filter.is_entry_filter() => {
                    match line::lower(filter) {
                        Ok(filters) => predicate.all.extend(filters),
                        Err(reason) => {
                            error.get_or_insert_with(|| ParseError::invalid_stage(stage, reason));
                        }
                    }
                }
                stage => {
                    if let Stage::LineFormat(_) | Stage::Unpack | Stage::Decolorize = stage {
                        line_is_unmodified = false;
                    }
                    residual.push(stage.clone());
                }
            }
        }

        let filters = PushdownFilters { predicate, required_values: required_values(stages) };
        Self { filters, residual, error }
    }
}

/// Collects the values that storage can look up in an index: those of `label="value"` filters and entry filters.
///
/// The index knows only stored labels and the complete values of JSON or logfmt keys. The search therefore
/// ends at the first stage that could produce any other value, such as `regexp` or `label_format`.
fn required_values(stages: &[Stage]) -> Vec<RequiredValue> {
    let label_values = stages
        .iter()
        .take_while(|stage| keeps_values(stage))
        .flat_map(conjuncts)
        .filter_map(required_label_value);
    let texts = stages.iter().filter_map(required_text);
    label_values.chain(texts).take(MAX_REQUIRED_VALUES).collect()
}

/// Returns `true` if `stage` yields only label values that the index knows.
fn keeps_values(stage: &Stage) -> bool {
    use Stage::{Drop, Json, Keep, LabelFilter, LineFilter, Logfmt};
    matches!(stage, LineFilter(_) | LabelFilter(_) | Json(_) | Logfmt { .. } | Drop(_) | Keep(_))
}

fn conjuncts(stage: &Stage) -> Vec<&LabelFilter> {
    match stage {
        Stage::LabelFilter(filter) => filter.conjuncts(),
        _ => Vec::new(),
    }
}

fn required_label_value(filter: &LabelFilter) -> Option<RequiredValue> {
    let LabelFilter::Matcher(Matcher { name, op: MatchOp::Equal, value, .. }) = filter else { return None };

    // The error labels are not stored, and a label that ends in `_extracted` may be stored under the name without
    // that suffix.
    let is_stored = !matches!(&**name, ERROR | ERROR_DETAILS) && !name.ends_with(DUPLICATE_SUFFIX);
    if !is_stored || !value.bytes().all(RequiredValue::is_verbatim) {
        return None;
    }
    Some(RequiredValue { name: Some(name.to_string()), value: value.to_string() })
}

fn required_text(stage: &Stage) -> Option<RequiredValue> {
    let Stage::LineFilter(filter) = stage else { return None };
    let entry_filter = EntryFilter::new(filter).ok()?;
    let text = std::str::from_utf8(entry_filter.required_text()?).ok()?;
    Some(RequiredValue { name: None, value: text.to_owned() })
}
