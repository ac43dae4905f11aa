//! Confines delete requests to the caller's label policy.
//!
//! The policy becomes part of the stored query, so the services that apply requests need not know about it.

use http::StatusCode;
use skald_http::error::ApiError;
use skald_logql::{Expr, LogExpr, canonical, parse_with_budget};
use skald_model::limits::Dialect;
use skald_model::{LabelPolicy, TenantId};
use skald_regex::RegexBudget;

/// Maximum number of stored requests for one call. Storing one takes up to a second.
const MAX_REQUESTS: usize = 8;

/// Returns `true` if `query` can only delete from streams that `policy` allows.
pub(super) fn is_confined(policy: &LabelPolicy, tenant: &TenantId, query: &str) -> bool {
    policy.is_unrestricted()
        || parse_query(query).is_ok_and(|log| policy.contains_selector(tenant, &log.selector))
}

/// Returns the queries that together delete what `query` selects within `policy`.
///
/// # Errors
/// Returns 403 if that is provably nothing, or if it takes too many queries.
pub(super) fn confine(policy: &LabelPolicy, tenant: &TenantId, query: &str) -> Result<Vec<String>, ApiError> {
    if is_confined(policy, tenant, query) {
        return Ok(vec![query.to_owned()]);
    }

    let log = parse_query(query)?;
    let Some(selectors) = policy.intersect(tenant, &log.selector, MAX_REQUESTS) else {
        return Err(forbidden(&format!(
            "overlaps more than {MAX_REQUESTS} selectors of your label policy; add the matchers of one to \
             the query"
        )));
    };
    if selectors.is_empty() {
        return Err(forbidden("selects only streams outside your label policy"));
    }

    let queries: Vec<_> = selectors
        .into_iter()
        .map(|selector| canonical(&Expr::Log(LogExpr { selector, ..log.clone() })))
        .collect();
    // Check the text that will be stored, which can exceed the limits of the parser.
    if !queries.iter().all(|query| is_confined(policy, tenant, query)) {
        return Err(forbidden(
            "cannot be combined with your label policy; name the streams with `=` matchers",
        ));
    }
    Ok(queries)
}

/// Parses the log query of a delete request.
pub(super) fn parse_query(query: &str) -> Result<LogExpr, ApiError> {
    match parse_with_budget(query, Dialect::Extended, &mut RegexBudget::for_inline()) {
        Ok(Expr::Log(log)) => Ok(log),
        Ok(Expr::Metric(_)) => Err(invalid("only log selector is supported")),
        Err(e) => Err(invalid(&e.to_string())),
    }
}

fn forbidden(reason: &str) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, format!("the delete query {reason}"))
}

fn invalid(reason: &str) -> ApiError {
    ApiError::bad_request(format!("invalid query expression: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn confined(selectors: &[&str], query: &str) -> Result<Vec<String>, StatusCode> {
        let policy = format!("t\t{}", selectors.join("\t")).parse().unwrap();
        confine(&policy, &TenantId::new("t").unwrap(), query).map_err(|error| error.status)
    }

    #[test]
    fn adds_matchers_of_each_overlapping_selector() {
        let policy = [r#"{ns="a"}"#, r#"{ns=~"b.*"}"#];
        assert_eq!(
            confined(&policy, r#"{app="x"} |= "secret" | json | user="u""#).unwrap(),
            [
                r#"{app="x", ns="a"} |= "secret" | json | user="u""#,
                r#"{app="x", ns=~"b.*"} |= "secret" | json | user="u""#
            ]
        );
        assert_eq!(confined(&policy, r#"{ns!="a"}"#).unwrap(), [r#"{ns!="a", ns=~"b.*"}"#]);
        assert_eq!(confined(&policy, r#"{ ns="b1" }"#).unwrap(), [r#"{ ns="b1" }"#]);
    }

    #[test]
    fn ignores_matchers_outside_stream_selector() {
        let query = "# {ns=\"a\"}\n{app=\"x\"} | label_format ns=\"a\" | ns=\"a\"";
        assert!(confined(&[r#"{ns="a"}"#], query).unwrap()[0].starts_with(r#"{app="x", ns="a"}"#));
    }

    #[test]
    fn refuses_what_it_cannot_confine() {
        assert_eq!(confined(&[r#"{ns="a"}"#], r#"{ns="b"}"#), Err(StatusCode::FORBIDDEN));
        let many: Vec<_> = (0..=MAX_REQUESTS).map(|n| format!("{{ns=\"{n}\"}}")).collect();
        let many: Vec<_> = many.iter().map(String::as_str).collect();
        assert_eq!(confined(&many, r#"{app="x"}"#), Err(StatusCode::FORBIDDEN));
        assert!(confined(&many, r#"{app="x", ns="3"}"#).is_ok());
    }
}
