//! Tells LogQL from PromQL, because a cluster keeps the rules of both in `PrometheusRule` objects.

use serde_json::Value;

use crate::rules::parse_expression;

/// Returns true if a rule group, as JSON, has a query over logs.
pub(super) fn has_log_query(group: &Value) -> bool {
    group["rules"].as_array().into_iter().flatten().filter_map(|rule| rule["expr"].as_str()).any(is_log_query)
}

/// PromQL has no `|`, so a pipeline shows the intent even in an invalid query, which is then reported. Without one, the query must
/// parse and select streams: PromQL names a metric before the braces or by `__name__`, and `vector(1)` is valid in both languages.
fn is_log_query(expr: &str) -> bool {
    let code = strip_literals(expr);
    code.contains('|') || code.contains('{') && !code.contains("__name__") && parse_expression(expr).is_ok()
}

/// Removes strings and comments.
fn strip_literals(expr: &str) -> String {
    let (mut code, mut chars) = (String::new(), expr.chars());
    while let Some(c) = chars.next() {
        let end = match c {
            '"' | '\'' | '`' => c,
            '#' => '\n',
            _ => {
                code.push(c);
                continue;
            }
        };
        while let Some(c) = chars.next().filter(|c| *c != end) {
            if c == '\\' && matches!(end, '"' | '\'') {
                chars.next();
            }
        }
    }
    code
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logql_is_told_from_promql() {
        for (expr, expected) in [
            (r#"sum(rate({namespace="airflow"} |= "ERROR" [5m])) > 1"#, true),
            (r#"absent_over_time({app="mlflow"}[10m])"#, true),
            (r#"count_over_tim({app="a"} |= "a typo" [5m])"#, true),
            ("vector(1)", false),
            ("up == 0 # a | b", false),
            (r#"rate(requests_total{code=~"4..|5..", path="\"|"}[5m])"#, false),
            (r#"rate({__name__="requests_total"}[5m])"#, false),
        ] {
            assert_eq!(is_log_query(expr), expected, "{expr}");
        }
    }
}
