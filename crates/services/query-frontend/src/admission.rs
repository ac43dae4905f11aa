//! Admission control: rejects queries that exceed a limit before any entries are read, and limits the bytes that they read.
//!
//! By default (`Enforcement::Skald`), a [`ReadLimit`] counts the bytes as a query reads them. With the `loki_strict`
//! setting or a label policy, the size of the selected streams is checked in advance; see [`ByteLimits`]. A limit of 0 is off.
//!
//! `log_query` enforces the limit on entries, `metric_query` that on series, and `skald_logql::limits` those on the time range.

use std::sync::Arc;
use std::time::Duration;

use skald_cluster::View;
use skald_logql::ast::{Expr, Stage};
use skald_logql::units::format_bytes;
use skald_model::limits::{BlockedQuery, Enforcement};
use skald_model::{Error, Limits, QueryStats, Result, Selector, TenantId, TimeRange};
use skald_regex::{Mode, Regex};
use skald_removal::matches_logs;
use skald_rpc::frontend::Requester;
use skald_rpc::tasks::{StreamStats, StreamsTask};

use crate::sources::Sources;
use crate::{Frontend, metadata};

impl Frontend {
    /// Returns the limits that apply to `requester`.
    ///
    /// Most limits make a client ask for less, which Skald cannot do without missing a failed run. Its own queries keep the
    /// timeout and the memory budgets, and `max_query_lookback`, because events must not quote what that hides.
    pub(crate) fn query_limits(&self, tenant: &TenantId, requester: &Requester) -> Arc<Limits> {
        let limits = self.limits.for_query(tenant);
        match requester {
            Requester::Client(_) => limits,
            Requester::Skald => Arc::new(Limits {
                blocked_queries: Vec::new(),
                cardinality_limit: 0,
                max_entries_limit_per_query: 0,
                max_querier_bytes_read: 0,
                max_query_bytes_read: 0,
                max_query_length: Duration::ZERO,
                max_query_range: Duration::ZERO,
                max_query_series: 0,
                max_streams_matchers_per_query: 0,
                volume_enabled: true,
                ..without_required_labels(&limits)
            }),
        }
    }

    /// Checks the limits that depend only on the query text: blocked queries, matchers and ranges.
    pub(crate) fn admit(&self, tenant: &TenantId, text: &str, expr: &Expr, limits: &Limits) -> Result<()> {
        // Required labels prevent scans of all logs. The bundled rules read all events.
        if expr.selectors().into_iter().any(matches_logs) {
            skald_logql::limits::check(expr, limits)?;
        } else {
            skald_logql::limits::check(expr, &without_required_labels(limits))?;
        }

        if is_blocked(text, expr, &limits.blocked_queries) {
            self.metrics.blocked_queries.with_label_values(&[tenant.as_str()]).inc();
            return Err(skald_logql::limits::refusal(
                limits,
                "blocked_queries",
                "query blocked by policy".into(),
            ));
        }
        Ok(())
    }
}

/// Checks the size of the streams that a log query selects, if the [`ByteLimits`] apply to it.
///
/// The first estimate is the total size of the candidate blocks. Only if that exceeds a limit are the
/// blocks' stream indexes read, for the size of the matching streams.
pub(crate) async fn check_log_bytes(
    sources: &Sources<'_>,
    range: TimeRange,
    selector: &Selector,
    limits: ByteLimits,
) -> Result<()> {
    if !limits.applies_to_selection() {
        return Ok(());
    }

    let selectors = Arc::from([selector.clone()]);
    let mut bytes = 0;
    for dates in crate::batches::largest(&sources.snapshot, range) {
        let batch = sources.snapshot.load(dates).await?;
        bytes += batch.select(range, &selectors).map(|block| block.summary.raw_bytes).sum::<u64>();
    }
    if limits.check_selection(bytes).is_ok() {
        return Ok(());
    }

    let task = StreamsTask { tenant: sources.tenant.clone(), range, selectors, removals: None };
    let found = metadata::find_streams_at(sources, &task).await?;
    limits.check_selection(total_bytes(&found.in_memory) + total_bytes(&found.table))
}

fn without_required_labels(limits: &Limits) -> Limits {
    Limits { required_labels: Vec::new(), minimum_labels_number: 0, ..limits.clone() }
}

/// Returns the total size of the lines in `streams`.
pub(crate) fn total_bytes(streams: &[StreamStats]) -> u64 {
    streams.iter().map(|s| s.bytes).sum()
}

/// Checks the number of streams that a selector matches against `cardinality_limit`.
pub(crate) fn check_cardinality(selector: &Selector, streams: usize, limits: &Limits) -> Result<()> {
    if limits.cardinality_limit > 0 && streams > limits.cardinality_limit {
        // Quote the selector as the client wrote it, without the label policy.
        let selector = Selector::new(selector.matchers.clone());
        return Err(Error::over_limit(
            "limits_config.cardinality_limit",
            format!(
                "cardinality limit exceeded for {selector}; {streams} entries, more than limit of {} \
             (limits_config.cardinality_limit)",
                limits.cardinality_limit
            ),
        ));
    }
    Ok(())
}

/// What `max_query_bytes_read` and `max_querier_bytes_read` mean for one query.
#[derive(Clone, Copy)]
pub(crate) struct ByteLimits {
    /// Applies in advance, to the size of the selected streams.
    selected: MaxBytes,
    /// Applies to the lines that the query does read.
    read: MaxBytes,
}

#[derive(Clone, Copy, Default)]
struct MaxBytes {
    per_query: u64,
    per_querier: u64,
}

impl ByteLimits {
    /// Returns the limits of a query with `selectors`.
    ///
    /// What a query reads depends on the streams that its label policy hides: an index prunes a page only if none of its
    /// streams has the search term. A restricted query is therefore judged by its selection alone. It is exempt from
    /// `max_querier_bytes_read`, whose default would refuse an indexed search of a month.
    pub(crate) fn new<'a>(limits: &Limits, selectors: impl IntoIterator<Item = &'a Selector>) -> Self {
        let both =
            MaxBytes { per_query: limits.max_query_bytes_read, per_querier: limits.max_querier_bytes_read };
        let per_query = MaxBytes { per_querier: 0, ..both };
        let none = MaxBytes::default();

        let is_restricted = selectors.into_iter().any(|selector| !selector.policy.is_unrestricted());
        match limits.behavior.enforcement {
            Enforcement::Skald if is_restricted => Self { selected: per_query, read: none },
            Enforcement::Skald => Self { selected: none, read: both },
            Enforcement::Loki if is_restricted => Self { selected: both, read: none },
            // A task must not fail first, with another message than Loki's.
            Enforcement::Loki => Self { selected: both, read: per_query },
        }
    }

    /// Returns `true` if [`Self::check_selection`] can fail.
    pub(crate) fn applies_to_selection(self) -> bool {
        self.selected.per_query > 0 || self.selected.per_querier > 0
    }

    /// Checks the size of the selected streams.
    pub(crate) fn check_selection(self, bytes: u64) -> Result<()> {
        let MaxBytes { per_query, per_querier } = self.selected;
        if per_query > 0 && bytes > per_query {
            return Err(Error::over_limit(
                "limits_config.max_query_bytes_read",
                format!(
                    "the query would read too many bytes (query: {}, limit: {}); consider adding more specific stream \
                 selectors or reduce the time range of the query",
                    format_bytes(bytes),
                    format_bytes(per_query)
                ),
            ));
        }

        if per_querier > 0 && bytes > per_querier {
            return Err(Error::over_limit(
                "limits_config.max_querier_bytes_read",
                format!(
                    "query too large to execute on a single querier: (query: {}, limit: {}); consider adding more specific \
                 stream selectors, reduce the time range of the query, or adjust parallelization settings",
                    format_bytes(bytes),
                    format_bytes(per_querier)
                ),
            ));
        }
        Ok(())
    }

    /// Returns the lower of the limit per query and the combined limit of the queriers in `view`.
    pub(crate) fn read_limit(self, view: &View) -> ReadLimit {
        let querier_bytes = self.read.per_querier;
        let all_queriers = querier_bytes.saturating_mul(view.queriers().len().max(1) as u64);
        let task_bytes = if querier_bytes == 0 { u64::MAX } else { querier_bytes };

        let per_query = ReadLimit { bytes: self.read.per_query, setting: "max_query_bytes_read", task_bytes };
        let per_querier = ReadLimit { bytes: all_queriers, setting: "max_querier_bytes_read", task_bytes };
        let lowest = [per_query, per_querier]
            .into_iter()
            .filter(|limit| limit.bytes > 0)
            .min_by_key(|limit| limit.bytes);
        lowest.unwrap_or(ReadLimit { bytes: u64::MAX, ..per_query })
    }
}

/// The uncompressed bytes of lines that a query may read.
#[derive(Clone, Copy)]
pub(crate) struct ReadLimit {
    /// The limit for the whole query.
    bytes: u64,
    /// The name of the setting that `bytes` comes from.
    setting: &'static str,
    /// The limit for one task. A task runs on one querier, so this is the limit per querier.
    task_bytes: u64,
}

impl ReadLimit {
    /// Returns the number of bytes that a task may read when the query has read nothing yet.
    pub(crate) fn bytes(self) -> u64 {
        self.bytes.min(self.task_bytes)
    }

    /// Returns the number of bytes that a task may read after the work in `stats`. Fails if the query has
    /// already exceeded the limit.
    pub(crate) fn remaining(self, stats: &QueryStats) -> Result<u64> {
        let Self { bytes, setting, task_bytes } = self;
        let read = stats.block_bytes + stats.head_bytes;
        bytes.checked_sub(read).map(|left| left.min(task_bytes)).ok_or_else(|| {
            Error::over_limit(
                &format!("limits_config.{setting}"),
                format!(
                    "query read {read} bytes of lines, exceeding limits_config.{setting}; \
                 narrow the time range or the selector"
                ),
            )
        })
    }
}

/// Returns `true` if the first rule that matches the query applies to its query type.
pub(crate) fn is_blocked(text: &str, expr: &Expr, rules: &[BlockedQuery]) -> bool {
    let text = text.trim();
    let Some(rule) = rules.iter().find(|rule| matches_query(rule, text)) else { return false };
    rule.types.is_empty() || rule.types.iter().any(|kind| kind == query_type(expr))
}

/// Returns `true` if a rule names the query by its hash, its exact text or a regular expression.
fn matches_query(rule: &BlockedQuery, text: &str) -> bool {
    let pattern = rule.pattern.trim();
    (rule.hash != 0 && rule.hash == fnv1_32(text))
        || (!pattern.is_empty() && pattern == text)
        || (rule.regex
            && Regex::new(pattern, Mode::Search).is_ok_and(|regex| regex.is_match(text.as_bytes())))
}

/// Returns the query type as Loki names it.
fn query_type(expr: &Expr) -> &'static str {
    match expr {
        Expr::Metric(_) => "metric",
        Expr::Log(log) if log.stages.iter().any(|s| matches!(s, Stage::LineFilter(_))) => "filter",
        Expr::Log(_) => "limited",
    }
}

/// Returns the 32-bit FNV-1 hash, which Loki logs as the query hash.
fn fnv1_32(text: &str) -> u32 {
    const OFFSET_BASIS: u32 = 0x811c_9dc5;
    const PRIME: u32 = 0x0100_0193;
    text.bytes().fold(OFFSET_BASIS, |hash, byte| hash.wrapping_mul(PRIME) ^ u32::from(byte))
}

#[cfg(test)]
mod tests {
    use skald_model::limits::Behavior;

    use super::*;

    fn is_query_blocked(query: &str, rules: &[BlockedQuery]) -> bool {
        is_blocked(query, &skald_logql::parse(query).unwrap(), rules)
    }

    fn rule(pattern: &str, regex: bool, types: &[&str]) -> BlockedQuery {
        let types = types.iter().map(|t| (*t).to_owned()).collect();
        BlockedQuery { pattern: pattern.into(), regex, types, hash: 0 }
    }

    #[test]
    fn blocks_queries_by_text_regex_hash_and_type() {
        let log = r#"{app="x"} |= "y""#;
        assert!(!is_query_blocked(log, &[]));
        assert!(is_query_blocked(log, &[rule(log, false, &[])]));
        assert!(is_query_blocked(log, &[rule("app=.x", true, &[])]));
        assert!(!is_query_blocked(log, &[rule("app=.x", false, &[])]));
        assert!(is_query_blocked(log, &[rule(log, false, &["filter"])]));
        assert!(!is_query_blocked(log, &[rule(log, false, &["metric", "limited"])]));
        assert!(is_query_blocked(r#"{app="x"}"#, &[rule(".*", true, &["limited"])]));
        // The first matching rule wins.
        assert!(!is_query_blocked(log, &[rule(".*", true, &["metric"]), rule(".*", true, &["filter"])]));
        let hash = BlockedQuery { hash: fnv1_32(log), ..BlockedQuery::default() };
        assert!(
            is_query_blocked(log, std::slice::from_ref(&hash)) && !is_query_blocked(r#"{app="y"}"#, &[hash])
        );
        assert_eq!(fnv1_32("a"), 0x050c_5d7e);
    }

    #[test]
    fn enforces_byte_and_cardinality_limits() {
        let limits = Limits { max_query_bytes_read: 10, max_querier_bytes_read: 5, ..Limits::loki() };
        let check_bytes =
            |bytes, limits: &Limits| ByteLimits::new(limits, [&Selector::default()]).check_selection(bytes);
        assert!(check_bytes(11, &Limits { behavior: Behavior::SKALD, ..limits.clone() }).is_ok());
        assert!(check_bytes(5, &limits).is_ok());
        assert!(check_bytes(6, &limits).unwrap_err().message.starts_with("query too large to execute"));
        assert!(
            check_bytes(11, &limits).unwrap_err().message.starts_with("the query would read too many bytes")
        );
        assert!(check_cardinality(&Selector::default(), 100_001, &limits).is_err());
    }
}
