//! Per-tenant limits that are checked on the AST and the time range before a query runs.

use skald_model::limits::{Dialect, Enforcement};
use skald_model::time::{TimestampExt as _, nanos};
use skald_model::{Error, Limits, Result, Selector, TimeRange, Timestamp};

use crate::ast::{Expr, MetricExpr, RangeAggregation};
use crate::units::{format_go_duration, format_prometheus_duration};

/// Checks the selectors and range intervals of a query against `limits`.
///
/// # Errors
/// Returns `InvalidArgument` with Loki's message if the query violates `max_streams_matchers_per_query`,
/// `required_labels`, `minimum_labels_number` or `max_query_range`. With `loki_strict`, returns `Internal` for
/// an approximate aggregation that is not in `shard_aggregations`, as Loki does.
pub fn check(expr: &Expr, limits: &Limits) -> Result<()> {
    expr.selectors().into_iter().try_for_each(|selector| check_selector(selector, limits))?;
    let Expr::Metric(metric) = expr else { return Ok(()) };
    if limits.behavior.dialect == Dialect::Loki {
        metric.nodes().try_for_each(|node| check_approximation(node, &limits.shard_aggregations))?;
    }
    metric.ranges().try_for_each(|range| check_interval(range, limits))
}

fn check_interval(range: &RangeAggregation, limits: &Limits) -> Result<()> {
    if !limits.max_query_range.is_zero() && range.interval > limits.max_query_range {
        return Err(refusal(
            limits,
            "max_query_range",
            format!(
                "[interval] value exceeds limit: [{}] > [{}]",
                format_prometheus_duration(nanos(range.interval)),
                format_prometheus_duration(nanos(limits.max_query_range))
            ),
        ));
    }
    Ok(())
}

/// Clamps `range` to `max_query_lookback`, and rejects it if it exceeds `max_query_length`. Returns `None` if
/// the whole range is older than the lookback.
///
/// # Errors
/// Returns the [`refusal`] for `max_query_length`.
pub fn apply_range_limits(
    mut range: TimeRange,
    limits: &Limits,
    now: Timestamp,
) -> Result<Option<TimeRange>> {
    if !limits.max_query_lookback.is_zero() {
        let oldest = now.minus(limits.max_query_lookback);
        if range.end < oldest {
            return Ok(None);
        }
        range.start = range.start.max(oldest);
    }

    if let Some(message) = length_violation(range, limits) {
        return Err(refusal(limits, "max_query_length", message));
    }
    Ok(Some(range))
}

/// Returns Loki's message if `range` is longer than `max_query_length`.
pub fn length_violation(range: TimeRange, limits: &Limits) -> Option<String> {
    let length = range.end.saturating_sub(range.start);
    let limit = nanos(limits.max_query_length);
    (limit > 0 && length > limit).then(|| {
        format!(
            "the query time range exceeds the limit (query length: {}, limit: {})",
            format_go_duration(length),
            format_prometheus_duration(limit)
        )
    })
}

/// Returns the error for a query that violates `setting` of `limits_config`. `message` is Loki's, and is followed by
/// the name of the setting unless `loki_strict` is set.
pub fn refusal(limits: &Limits, setting: &str, message: String) -> Error {
    let limit = format!("limits_config.{setting}");
    if limits.behavior.enforcement == Enforcement::Loki {
        Error::over_limit(&limit, message)
    } else {
        Error::over_limit(&limit, format!("{message} ({limit})"))
    }
}

fn check_approximation(expr: &MetricExpr, enabled: &[String]) -> Result<()> {
    let name = match expr {
        MetricExpr::Range(range) => range.function.name,
        MetricExpr::Vector(vector) => vector.function.name,
        _ => "",
    };
    if name.starts_with("approx_") && !enabled.iter().any(|enabled| enabled == name) {
        return Err(Error::internal(format!("{name} is not enabled. See -limits.shard_aggregations")));
    }
    Ok(())
}

fn check_selector(selector: &Selector, limits: &Limits) -> Result<()> {
    let count = selector.matchers.len();
    let max = limits.max_streams_matchers_per_query;
    if max > 0 && count > max {
        let message =
            format!("max streams matchers per query exceeded, matchers-count > limit ({count} > {max})");
        return Err(refusal(limits, "max_streams_matchers_per_query", message));
    }

    let present: Vec<&str> = selector.matchers.iter().map(|matcher| &*matcher.name).collect();
    let missing: Vec<&str> =
        limits.required_labels.iter().map(String::as_str).filter(|name| !present.contains(name)).collect();
    if !missing.is_empty() {
        let message = format!(
            "stream selector is missing required matchers [{}], labels present in the query were [{}]",
            missing.join(", "),
            present.join(", ")
        );
        return Err(refusal(limits, "required_labels", message));
    }

    if count < limits.minimum_labels_number {
        let message = format!(
            "stream selector has less label matchers than required: (present: [{}], number_label_matchers: \
             {count}, required_number_label_matchers: {})",
            present.join(", "),
            limits.minimum_labels_number
        );
        return Err(refusal(limits, "minimum_labels_number", message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skald_model::limits::Behavior;

    use super::*;

    #[track_caller]
    fn assert_rejected(query: &str, limits: &Limits, expected: &str) {
        let expr = crate::parse(query).unwrap();
        let strict = Limits { behavior: Behavior::LOKI, ..limits.clone() };
        assert_eq!(check(&expr, &strict).unwrap_err().message, expected);
        assert!(
            check(&expr, limits).unwrap_err().message.starts_with(&format!("{expected} (limits_config."))
        );
    }

    #[test]
    fn strict_mode_requires_enabling_approximations() {
        let expr = crate::parse(r#"approx_topk(1, rate({a="b"}[1m]))"#).unwrap();
        let strict = Limits { behavior: Behavior::LOKI, ..Limits::default() };
        assert!(super::check(&expr, &Limits::default()).is_ok() && super::check(&expr, &strict).is_err());
        assert!(
            super::check(&expr, &Limits { shard_aggregations: vec!["approx_topk".into()], ..strict }).is_ok()
        );
    }

    #[test]
    fn enforces_matcher_and_range_limits() {
        let query = r#"sum(rate({app="a", env="b"}[2h])) / sum(rate({app="a"}[1m]))"#;
        assert!(check(&crate::parse(query).unwrap(), &Limits::default()).is_ok());
        assert_rejected(
            query,
            &Limits { max_query_range: Duration::from_hours(1), ..Limits::default() },
            "[interval] value exceeds limit: [2h] > [1h]",
        );
        assert_rejected(
            query,
            &Limits { required_labels: vec!["env".into()], ..Limits::default() },
            "stream selector is missing required matchers [env], labels present in the query were [app]",
        );
        assert_rejected(
            query,
            &Limits { minimum_labels_number: 2, ..Limits::default() },
            "stream selector has less label matchers than required: (present: [app], number_label_matchers: 1, \
             required_number_label_matchers: 2)",
        );
        assert_rejected(
            query,
            &Limits { max_streams_matchers_per_query: 1, ..Limits::default() },
            "max streams matchers per query exceeded, matchers-count > limit (2 > 1)",
        );
    }
}
