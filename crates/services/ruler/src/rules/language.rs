//! Distinguishes LogQL from PromQL, because `PrometheusRule` objects may contain either.

use std::str::Chars;

use serde_json::Value;

use crate::rules::parse_expression;

/// With the value [`LOGQL`], this label declares all rules in an object to be LogQL.
pub(crate) const LABEL: &str = "rules";
pub(crate) const LOGQL: &str = "logql";

/// Returns `true` if any rule in the JSON rule group has a LogQL query.
pub(crate) fn has_log_query(group: &Value) -> bool {
    let Some(rules) = group["rules"].as_array() else { return false };
    rules.iter().filter_map(|rule| rule["expr"].as_str()).any(is_log_query)
}

/// Returns `true` if the `queries` of a group are meant for Prometheus. The mistakes in a file must be reported, so unlike
/// [`has_log_query`], this takes an invalid query for LogQL if it has a selector without a metric name.
pub(super) fn is_promql_group(queries: &[&str]) -> bool {
    let may_read_logs = |expr: &&str| is_log_query(expr) || has_bare_selector(&strip_literals(expr));
    !queries.iter().any(may_read_logs) && queries.iter().any(|expr| parse_expression(expr).is_err())
}

fn has_bare_selector(code: &str) -> bool {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
    let mut prefixes = code.match_indices('{').map(|(offset, _)| code[..offset].trim_end());
    !code.contains("__name__") && prefixes.any(|prefix| !prefix.ends_with(is_name))
}

/// PromQL has no `|`, so a pipe marks a query as LogQL even if it is invalid; its parse error is reported
/// later. Without a pipe, the query must parse as LogQL and have a stream selector. That excludes PromQL,
/// which names a metric before the braces or with `__name__`, and queries like `vector(1)` that are valid in
/// both languages.
fn is_log_query(expr: &str) -> bool {
    let code = strip_literals(expr);
    if code.contains('|') {
        return true;
    }
    let has_stream_selector = code.contains('{') && !code.contains("__name__");
    has_stream_selector && parse_expression(expr).is_ok()
}

/// Removes string literals and comments.
fn strip_literals(expr: &str) -> String {
    let mut code = String::new();
    let mut chars = expr.chars();
    while let Some(character) = chars.next() {
        match character {
            '"' | '\'' | '`' => skip_past(&mut chars, character),
            '#' => skip_past(&mut chars, '\n'),
            _ => code.push(character),
        }
    }
    code
}

/// Consumes the rest of a literal or comment, including its `terminator`.
fn skip_past(chars: &mut Chars<'_>, terminator: char) {
    let has_escapes = matches!(terminator, '"' | '\'');
    while let Some(character) = chars.next()
        && character != terminator
    {
        if has_escapes && character == '\\' {
            chars.next();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_logql_from_promql() {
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
