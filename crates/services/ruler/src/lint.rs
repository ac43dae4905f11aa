//! Lints for rules that are valid but probably do not do what their author intended.

mod never_fires;

use std::collections::BTreeSet;
use std::time::Duration;

use skald_literals::units::format_prometheus_duration;
use skald_logql::ast::{Binary, BinaryOp, LineOp, LineOperand, RangeAggregation, Stage, VectorAggregation};
use skald_logql::{Expr, MetricExpr};
use skald_model::Selector;
use skald_model::time::nanos;

use crate::rules::{Rule, RuleGroup, parse_expression};

/// Lints the rule at `index` of a group that has passed [`crate::rules::validate_groups`]. `default_interval` applies if the
/// group sets no interval. Each message describes a problem and, where possible, the fix.
pub fn lint_rule(group: &RuleGroup, index: usize, default_interval: Duration) -> Vec<String> {
    let rule = &group.rules[index];
    let mut messages = lint_query(rule, group.interval.unwrap_or(default_interval));
    if group.rules[..index].contains(rule) {
        messages.push("duplicate rule in group".to_owned());
    }
    messages.dedup();
    messages
}

/// Returns the stream selectors of a rule's query, so that the caller can check that they match any streams.
/// Empty if the query does not parse.
pub fn selectors(rule: &Rule) -> Vec<Selector> {
    let Ok(expr) = parse_expression(&rule.expr) else { return vec![] };
    expr.selectors().into_iter().cloned().collect()
}

fn lint_query(rule: &Rule, interval: Duration) -> Vec<String> {
    let metric = match parse_expression(&rule.expr) {
        Ok(Expr::Log(log)) if rule.is_subscription() => return lint_line_filters(&log.stages),
        Ok(Expr::Metric(metric)) if rule.is_subscription() => {
            return metric.ranges().flat_map(|range| lint_line_filters(&range.log.stages)).collect();
        }
        Ok(Expr::Metric(metric)) => metric,
        Ok(Expr::Log(_)) => {
            return vec![
                "a log query returns no samples, so the rule always fails; use a metric query such as \
                 `count_over_time(… [5m]) > 0`"
                    .into(),
            ];
        }
        Err(error) => return vec![error.to_string()],
    };

    let mut messages = vec![];
    for range in metric.ranges() {
        messages.extend(lint_line_filters(&range.log.stages));
        messages.extend(lint_range_length(range, interval));
    }
    if rule.is_alerting() {
        messages.extend(never_fires::lint(&metric).or_else(|| lint_condition(&metric)));
        messages.extend(lint_template_labels(rule, &metric));
    }
    messages
}

/// Reports literal line filters whose text is probably meant as a regular expression.
fn lint_line_filters(stages: &[Stage]) -> Vec<String> {
    let mut messages = vec![];
    for stage in stages {
        let Stage::LineFilter(filter) = stage else { continue };
        let regex_op = match filter.op {
            LineOp::Contains => "|~",
            LineOp::NotContains => "!~",
            _ => continue,
        };

        for operand in &filter.alternatives {
            if let LineOperand::Text(text) = operand
                && looks_like_regex(text)
            {
                let op = filter.op.as_str();
                messages.push(format!(
                    "`{op} {text:?}` matches a literal string; use `{regex_op} {text:?}` for a regular expression"
                ));
            }
        }
    }
    messages
}

fn lint_range_length(range: &RangeAggregation, interval: Duration) -> Option<String> {
    if range.interval >= interval {
        return None;
    }
    Some(format!(
        "range {} is shorter than the evaluation interval {}, so some lines are never evaluated",
        format_prometheus_duration(nanos(range.interval)),
        format_prometheus_duration(nanos(interval))
    ))
}

/// Returns `true` if `text` contains syntax that is common in regular expressions but rare in log lines.
fn looks_like_regex(text: &str) -> bool {
    let markers = [".*", ".+", "\\d", "\\w", "\\s", "\\b", "(?i)", "[0-9]", "[a-z]", "[A-Z]", "[^"];
    let is_word = |part: &str| !part.is_empty() && part.chars().all(char::is_alphabetic);
    let is_alternation = text.contains('|') && text.split('|').all(is_word);
    is_alternation
        || markers.iter().any(|marker| text.contains(marker))
        || (text.starts_with('^') && text.len() > 1)
}

/// Reports an alerting query that fires regardless of its value, or separately for every stream.
fn lint_condition(metric: &MetricExpr) -> Option<String> {
    match metric {
        MetricExpr::Binary(binary) if binary.op.is_comparison() => lint_comparison(binary),
        MetricExpr::Binary(binary)
            if matches!(binary.op, BinaryOp::And | BinaryOp::Or | BinaryOp::Unless) =>
        {
            lint_condition(&binary.left)
        }
        MetricExpr::Range(range) if range.function.name == "absent_over_time" => None,
        MetricExpr::LabelReplace(replace) => lint_condition(&replace.inner),
        MetricExpr::VectorLiteral(_) => None,
        _ => Some(
            "missing comparison such as `> 0`: the alert fires for every result, regardless of its value"
                .into(),
        ),
    }
}

fn lint_comparison(binary: &Binary) -> Option<String> {
    if binary.returns_bool {
        return Some(
            "a `bool` comparison returns 0 instead of no result, which also fires; remove `bool`".into(),
        );
    }

    let range = [&binary.left, &binary.right].into_iter().find_map(|side| match side {
        MetricExpr::Range(range) if range.grouping.is_none() && range.function.name != "absent_over_time" => {
            Some(range)
        }
        _ => None,
    })?;
    Some(format!(
        "`{}` returns one series per stream and detected_level, so one cause fires several alerts and the \
         threshold applies to each separately; aggregate them: `sum by (app) ({}(…)) > …`",
        range.function.name, range.function.name
    ))
}

/// Reports labels that a template references but the query cannot return.
fn lint_template_labels(rule: &Rule, metric: &MetricExpr) -> Vec<String> {
    let Some(available) = result_labels(metric) else { return vec![] };
    let templates = rule.labels.iter().chain(&rule.annotations);
    let used: BTreeSet<_> = templates.flat_map(|(_, text)| referenced_labels(text)).collect();

    let names = available.iter().cloned().collect::<Vec<_>>().join(", ");
    let names = if names.is_empty() { "none" } else { names.as_str() };
    let missing = used.into_iter().filter(|name| !available.contains(*name));
    let messages = missing.map(|name| {
        format!(
            "template references label {name}, which the query does not return (available labels: \
             {names}); it expands to an empty string"
        )
    });
    messages.collect()
}

/// Returns the label names that the query can return; `None` if they are not statically known.
fn result_labels(metric: &MetricExpr) -> Option<BTreeSet<String>> {
    match metric {
        MetricExpr::Literal(_) | MetricExpr::VectorLiteral(_) => Some(BTreeSet::new()),
        MetricExpr::Range(range) => match &range.grouping {
            Some(grouping) if !grouping.without => Some(grouping.labels.iter().cloned().collect()),
            _ => None,
        },
        MetricExpr::Vector(vector) => aggregation_labels(vector),
        MetricExpr::Binary(binary) if matches!(binary.left, MetricExpr::Literal(_)) => {
            result_labels(&binary.right)
        }
        MetricExpr::Binary(binary) if binary.op == BinaryOp::Or => {
            Some(&result_labels(&binary.left)? | &result_labels(&binary.right)?)
        }
        MetricExpr::Binary(binary) => {
            let mut labels = result_labels(&binary.left)?;
            labels.extend(binary.matching.include.iter().cloned());
            Some(labels)
        }
        MetricExpr::LabelReplace(replace) => {
            let mut labels = result_labels(&replace.inner)?;
            labels.insert(replace.destination.clone());
            Some(labels)
        }
    }
}

fn aggregation_labels(vector: &VectorAggregation) -> Option<BTreeSet<String>> {
    let label_preserving = ["topk", "bottomk", "approx_topk", "sort", "sort_desc"];
    if label_preserving.contains(&vector.function.name) {
        return result_labels(&vector.inner);
    }

    match &vector.grouping {
        None => Some(BTreeSet::new()),
        Some(grouping) if grouping.without => None,
        Some(grouping) => Some(grouping.labels.iter().cloned().collect()),
    }
}

/// Returns the label names that a template references as `$labels.app` or `.Labels.app`.
fn referenced_labels(text: &str) -> Vec<&str> {
    let mut names = vec![];
    for prefix in ["$labels.", ".Labels."] {
        for (offset, _) in text.match_indices(prefix) {
            let rest = &text[offset + prefix.len()..];
            let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
            if end > 0 {
                names.push(&rest[..end]);
            }
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_lints(expr: &str, annotation: &str, expected: &[&str]) {
        let annotations = [("summary".to_owned(), annotation.to_owned())].into();
        let rule = Rule { alert: "A".into(), expr: expr.into(), annotations, ..Rule::default() };
        let group = RuleGroup { name: "g".into(), rules: vec![rule], ..RuleGroup::default() };
        let lints = lint_rule(&group, 0, Duration::from_secs(60));
        assert_eq!(lints.len(), expected.len(), "{lints:?}");
        for (lint, fragment) in lints.iter().zip(expected) {
            assert!(lint.contains(fragment), "{lint:?}");
        }
    }

    #[test]
    fn lints_documented_examples() {
        assert_lints(r#"sum(rate({namespace="airflow"} |= "ERROR" [5m])) > 1"#, "{{ $value }}", &[]);
        assert_lints(
            r#"count_over_time({namespace="airflow"} |= "DAG.*failed" [10m]) > 0"#,
            "",
            &["`|~ \"DAG.*failed\"`", "detected_level"],
        );
        assert_lints(r#"sum(count_over_time({namespace="airflow"} |~ "DAG.*failed" [10m])) > 0"#, "", &[]);
        assert!(looks_like_regex("ERROR|FATAL") && !looks_like_regex("| ERROR |"));
    }

    #[test]
    fn lints_only_the_line_filters_of_a_subscription() {
        let annotations = [("skald_subscription".to_owned(), "all".to_owned())].into();
        let expr = r#"{a="b"} |= "DAG.*failed""#.into();
        let rule = Rule { alert: "A".into(), expr, annotations, ..Rule::default() };
        let [lint] = &lint_query(&rule, Duration::from_secs(60))[..] else { panic!() };
        assert!(lint.contains("matches a literal string"), "{lint}");
    }

    #[test]
    fn lints_always_or_never_firing_conditions() {
        assert_lints(r#"{a="b"}"#, "", &["returns no samples"]);
        assert_lints(r#"sum(rate({a="b"}[5m]))"#, "", &["missing comparison"]);
        assert_lints(r#"sum(rate({a="b"}[5m])) > bool 1"#, "", &["`bool`"]);
        assert_lints(r#"absent_over_time({a="b"}[5m])"#, "", &[]);
        let short_range = r#"sum(rate({a="b"}[10s])) > 1"#;
        assert_lints(short_range, "", &["10s is shorter than the evaluation interval 1m"]);
    }

    /// Expands `COUNT` and `RATE` to sums over five minutes of `LOGS`.
    fn expand(expr: &str) -> String {
        let expr = expr.replace("COUNT", "sum(count_over_time(LOGS))").replace("RATE", "sum(rate(LOGS))");
        expr.replace("LOGS", r#"{a="b"}[5m]"#)
    }

    #[test]
    fn lints_comparisons_that_wait_for_zero() {
        for expr in [
            "RATE == 0",
            "RATE <= 0",
            "0 == RATE",
            "RATE < 0.001",
            "RATE * 60 == 0",
            "COUNT < 1",
            "1 > COUNT",
            "0 >= COUNT",
            "COUNT == vector(0)",
            "COUNT / COUNT == 0",
            "RATE > 5 and COUNT == 0",
            "COUNT == 0 or vector(1) and COUNT < 1",
            "count_over_time(LOGS) == 0",
            "count(rate(LOGS)) < 1",
            "sum by (app) (bytes_rate(LOGS)) == 0",
            "max without (pod) (bytes_over_time(LOGS)) <= 0",
        ] {
            assert_lints(&expand(expr), "", &["absent_over_time"]);
        }
    }

    #[test]
    fn accepts_low_thresholds_that_can_be_reached() {
        for expr in [
            "RATE < 1",
            "COUNT <= 1",
            "COUNT < 2",
            "0 < COUNT",
            "COUNT != 0",
            "COUNT / 10 < 1",
            "COUNT / COUNT < 0.5",
            "COUNT - COUNT == 0",
            "(COUNT or vector(0)) == 0",
            "(RATE or RATE * 0) <= 0",
            "COUNT == 0 or absent_over_time(LOGS)",
            "RATE > 5 unless COUNT == 0",
            "stddev(rate(LOGS)) == 0",
            r#"sum(rate({a="b"} | unwrap n [5m])) == 0"#,
        ] {
            assert_lints(&expand(expr), "", &[]);
        }
    }

    #[test]
    fn lints_unknown_template_labels() {
        let annotation = "{{ $labels.app }} {{ .Labels.pod }}";
        assert_lints(r#"sum by (app) (rate({a="b"}[5m])) > 1"#, annotation, &["label pod"]);
        assert_lints(r#"sum(rate({a="b"}[5m])) > 1"#, "{{ $labels.app }}", &["available labels: none"]);
        assert_lints(r#"sum without (pod) (rate({a="b"}[5m])) > 1"#, "{{ $labels.app }}", &[]);
    }
}
