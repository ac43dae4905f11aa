//! Distinguishes LogQL from PromQL, because `PrometheusRule` objects may contain either.

use std::str::Chars;

use serde_json::Value;

use crate::rules::parse_expression;

/// Returns `true` if any rule in the JSON rule group has a LogQL query.
pub(super) fn has_log_query(group: &Value) -> bool {
    let Some(rules) = group["rules"].as_array() else { return false };
    rules.iter().filter_map(|rule| rule["expr"].as_str()).any(is_log_query)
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
