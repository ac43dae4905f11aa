//! Queries over the entries in memory.
//!
//! A query works on segments that do not change any more (see [`crate::tenant`]). It runs on a blocking thread, with a
//! bounded number of others, and stops when nobody waits for it.

mod identities;
mod logs;
mod merge;
mod metric;
pub(crate) mod removals;
mod sources;
mod streams;
mod volumes;

#[cfg(test)]
mod removal_tests;
#[cfg(test)]
mod tests;

pub(crate) use identities::identities;
pub(crate) use logs::{Stages, query_logs};
pub(crate) use metric::query_metric;
pub(crate) use streams::streams;
pub(crate) use volumes::volumes;

use skald_logql::metric::MetricQuery;
use skald_logql::{Expr, LogQuery, ParseOptions, parse_within};
use skald_model::regex::RegexBudget;
use skald_model::{Error, LabelsRef, QueryBounds, QueryStats, Result};
use skald_runtime::pool::Cancellation;

/// The bounds of a scan.
struct Budget<'a> {
    bytes_max: u64,
    cancelled: &'a Cancellation,
}

impl Budget<'_> {
    /// Counts a line that the scan looks at. Returns an error once there are too many bytes, or nobody waits any more.
    fn spend(&self, stats: &mut QueryStats, line: &[u8], metadata: LabelsRef<'_>) -> Result<()> {
        stats.head_lines += 1;
        stats.head_bytes += line.len() as u64;
        stats.structured_metadata_bytes += metadata.packed().len() as u64;
        if stats.head_bytes > self.bytes_max {
            return Err(Error::invalid(format!(
                "the query has read {} bytes of lines, more than it may (limits_config.max_query_bytes_read); narrow \
                 its time range or its selector",
                stats.head_bytes
            )));
        }
        // One line may take an expression long.
        self.cancelled.check()
    }
}

/// Parses a log query. Returns the bytes that its regular expressions take, too.
pub(crate) fn parse_log(text: &str, bounds: QueryBounds) -> Result<(LogQuery, usize)> {
    let mut expressions = RegexBudget::new(bounds.expression_bytes);
    match parse_within(text, ParseOptions::default(), &mut expressions)? {
        Expr::Log(log) => Ok((LogQuery::compile(&log), expressions.used())),
        Expr::Metric(_) => Err(Error::invalid(format!("expected a log query, got the metric query {text}"))),
    }
}

/// Parses and compiles a metric query. Returns the bytes that its regular expressions take, too.
pub(crate) fn parse_metric(text: &str, bounds: QueryBounds) -> Result<(MetricQuery, usize)> {
    let mut expressions = RegexBudget::new(bounds.expression_bytes);
    match parse_within(text, ParseOptions::default(), &mut expressions)? {
        Expr::Metric(metric) => Ok((MetricQuery::compile(&metric)?, expressions.used())),
        Expr::Log(_) => Err(Error::invalid(format!("expected a metric query, got the log query {text}"))),
    }
}
