//! Query execution over memtables.
//!
//! A query reads immutable memtables (see [`crate::tenant`]). It runs on a blocking thread under a
//! concurrency limit, and stops when it is cancelled.

mod entry_keys;
mod flushed;
mod logs;
mod merge;
mod metric;
mod prefilter;
pub(crate) mod removals;
mod sources;
mod stored;
mod streams;
mod volumes;

#[cfg(test)]
mod removal_tests;
#[cfg(test)]
mod tests;

pub(crate) use entry_keys::entry_keys;
pub(crate) use flushed::MarkedMemtables;
pub(crate) use logs::{Stages, query_logs};
pub(crate) use metric::query_metric;
pub(crate) use streams::{Detail, is_selected, streams};
pub(crate) use volumes::volumes;

use skald_logql::metric::MetricQuery;
use skald_logql::{Expr, LogQuery, parse_canonical};
use skald_model::{Error, LabelsRef, QueryBounds, QueryStats, Result, Step};
use skald_regex::RegexBudget;
use skald_rpc::tasks::SummaryTask;
use skald_runtime::pool::Cancellation;
use tokio::time::Instant;

/// The byte limit and cancellation flag of a scan.
struct ScanBudget<'a> {
    max_bytes: u64,
    cancellation: &'a Cancellation,
}

impl ScanBudget<'_> {
    /// Adds a scanned line to `stats`. Fails if the scan exceeds its byte limit or was cancelled.
    #[inline]
    fn charge(&self, stats: &mut QueryStats, line: &[u8], metadata: LabelsRef<'_>) -> Result<()> {
        stats.head_lines += 1;
        stats.head_bytes += line.len() as u64;
        stats.structured_metadata_bytes += metadata.packed().len() as u64;

        if stats.head_bytes > self.max_bytes {
            return Err(Error::over_limit(
                "limits_config.max_query_bytes_read",
                format!(
                    "query read {} bytes of lines, exceeding limits_config.max_query_bytes_read or \
                 limits_config.max_querier_bytes_read; narrow the time range or the selector",
                    stats.head_bytes
                ),
            ));
        }

        // Check on every line, because a regex can be slow on a single line.
        Ok(self.cancellation.check()?)
    }
}

/// Records a finished scan as the [`Step::Ingester`] of the executed plan.
fn record_step(stats: &mut QueryStats, started: Instant) {
    let step = stats.explain.step(Step::Ingester);
    step.rows = stats.post_filter_lines;
    step.bytes = stats.head_bytes;
    step.seconds = started.elapsed().as_secs_f64();
}

/// A compiled query and the memory that it holds.
pub(crate) struct Compiled<Q> {
    pub(crate) query: Q,
    pub(crate) regex_bytes: usize,
}

/// Parses and compiles a log query.
pub(crate) fn parse_log(query: &str, bounds: QueryBounds) -> Result<Compiled<LogQuery>> {
    let mut regex_budget = RegexBudget::new(bounds.expression_bytes);
    match parse_canonical(query, &mut regex_budget)? {
        Expr::Log(log) => Ok(Compiled { query: LogQuery::compile(&log), regex_bytes: regex_budget.used() }),
        Expr::Metric(_) => Err(Error::invalid(format!("expected a log query, got the metric query {query}"))),
    }
}

/// Parses and compiles a metric query, or the `summary` of a log query.
pub(crate) fn parse_metric(
    query: &str,
    summary: Option<&SummaryTask>,
    bounds: QueryBounds,
) -> Result<Compiled<MetricQuery>> {
    let mut regex_budget = RegexBudget::new(bounds.expression_bytes);
    let compiled = match (parse_canonical(query, &mut regex_budget)?, summary) {
        (Expr::Metric(metric), None) => MetricQuery::compile(&metric),
        (Expr::Log(log), Some(summary)) => MetricQuery::summary(&log, &summary.spec, summary.interval),
        _ => {
            return Err(Error::invalid(format!(
                "expected a metric query or a summary of a log query, got {query}"
            )));
        }
    };
    Ok(Compiled { query: compiled, regex_bytes: regex_budget.used() })
}
