//! Log query planner: predicate pushdown and pipeline compilation.

use std::sync::Arc;

use skald_model::{LinePredicate, MatchOp, RequiredValue, Selector};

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
        let PushdownFilters { predicate, required_values } = filters;
        let selector = expr.selector.clone();
        let range = expr.range;
        let column_filters =
            if deferred_error.is_none() { ColumnFilter::for_stages(&stages).into() } else { Arc::default() };
        Self { selector, predicate, required_values, pipeline, column_filters, range, deferred_error }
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
        Self::split(&expr.stages).0
    }

    /// Splits `stages` into pushdown filters and residual stages. Also returns the first line filter error.
    pub(crate) fn split(stages: &[Stage]) -> (Self, Vec<Stage>, Option<ParseError>) {
        let mut predicate = LinePredicate::default();
        let mut residual = vec![];
        let mut line_is_unmodified = true;
        let mut deferred_error = None;
        for stage in stages {
            match stage {
                // Line filters commute with all stages that do not rewrite the line.
                Stage::LineFilter(filter) if line_is_unmodified && !filter.is_entry_filter() => {
                    match line::lower(filter) {
                        Ok(filters) => predicate.all.extend(filters),
                        Err(reason) => {
                            deferred_error.get_or_insert_with(|| ParseError::invalid_stage(stage, reason));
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
        (Self { predicate, required_values: required_values(stages) }, residual, deferred_error)
    }
}

/// Collects the values that storage can look up in an index: those of `label="value"` filters and entry filters.
///
/// The index knows only stored labels and the complete values of JSON or logfmt keys. The search therefore
/// ends at the first stage that could produce any other value, such as `regexp` or `label_format`.
fn required_values(stages: &[Stage]) -> Vec<RequiredValue> {
    let keeps_values = |stage: &&Stage| {
        use Stage::{Drop, Json, Keep, LabelFilter, LineFilter, Logfmt};
        matches!(stage, LineFilter(_) | LabelFilter(_) | Json(_) | Logfmt { .. } | Drop(_) | Keep(_))
    };
    let conjuncts = stages.iter().take_while(keeps_values).flat_map(|stage| match stage {
        Stage::LabelFilter(filter) => filter.conjuncts(),
        _ => Vec::new(),
    });
    let required = conjuncts.filter_map(|conjunct| {
        let LabelFilter::Matcher(m) = conjunct else { return None };
        // The error labels are not stored, and a label that ends in `_extracted` may be stored under the name
        // without that suffix.
        let is_stored = ![ERROR, ERROR_DETAILS].contains(&&*m.name) && !m.name.ends_with(DUPLICATE_SUFFIX);
        let is_usable =
            is_stored && m.op == MatchOp::Equal && m.value.bytes().all(RequiredValue::is_verbatim);
        is_usable.then(|| RequiredValue { name: Some(m.name.to_string()), value: m.value.to_string() })
    });
    let texts = stages.iter().filter_map(|stage| {
        let Stage::LineFilter(filter) = stage else { return None };
        let value = String::from_utf8(EntryFilter::new(filter).ok()?.required_text()?.to_vec()).ok()?;
        Some(RequiredValue { name: None, value })
    });
    required.chain(texts).take(MAX_REQUIRED_VALUES).collect()
}
