//! Ruler API: rule group management at `/loki/api/v1/rules`, and evaluation state at
//! `/prometheus/api/v1/rules` and `/prometheus/api/v1/alerts`.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use http::request::Parts;
use serde::Deserialize;
use skald_auth::label_policy;
use skald_http::config::Config;
use skald_http::error::{ApiError, HandlerResult, http_status};
use skald_http::params::{Params, decode_segment};
use skald_http::response::with_content_type;
use skald_http::tenant::request_tenant;
use skald_model::{Error, Kind, LabelPolicy, TenantId};
use skald_rpc::Rules;
use skald_rpc::rules::{GroupFilter, RuleFilter, RuleKind};

use crate::body::BodyLimit;
use crate::request::form::FormBudget;
use crate::response::json;

/// Maximum size of a rule group definition.
const RULE_GROUP_LIMIT: BodyLimit =
    BodyLimit { bytes: 10 << 20, setting: "for rule group size (fixed at 10 MiB)" };

/// State of the ruler handlers.
#[derive(Clone)]
pub(crate) struct RuleState {
    pub(crate) config: Arc<Config>,
    pub(crate) rules: Arc<dyn Rules>,
}

impl RuleState {
    /// Returns the tenant and the label policy of a request.
    fn scope(&self, request: &Parts) -> Result<(TenantId, LabelPolicy), ApiError> {
        Ok((request_tenant(&request.headers, &self.config)?, label_policy(&request.extensions)?))
    }
}

/// `GET /loki/api/v1/rules`
pub(crate) async fn list(State(state): State<RuleState>, request: Request) -> HandlerResult {
    list_groups(&state, request.into_parts().0, None).await
}

/// `GET /loki/api/v1/rules/{namespace}`
pub(crate) async fn list_namespace(
    State(state): State<RuleState>,
    Path(namespace): Path<String>,
    request: Request,
) -> HandlerResult {
    list_groups(&state, request.into_parts().0, Some(decode_segment(&namespace))).await
}

async fn list_groups(state: &RuleState, request: Parts, namespace: Option<String>) -> HandlerResult {
    let (tenant, policy) = state.scope(&request)?;
    let params = Params::from_uri(&request.uri)?;
    let labels = params.first("labels").split(',').map(str::trim).filter(|pair| !pair.is_empty());
    let labels = labels.map(|pair| {
        let (name, value) = pair.split_once(':').ok_or_else(|| {
            ApiError::bad_request(format!("invalid labels parameter {pair:?}: expected name:value"))
        })?;
        Ok((name.trim().to_owned(), value.trim().to_owned()))
    });
    let labels = labels.collect::<Result<Vec<_>, ApiError>>()?;
    Ok(yaml_response(state.rules.groups(&tenant, &policy, &GroupFilter { namespace, labels }).await?))
}

/// `GET /loki/api/v1/rules/{namespace}/{group}`
pub(crate) async fn get(
    State(state): State<RuleState>,
    Path((namespace, group)): Path<(String, String)>,
    request: Parts,
) -> HandlerResult {
    let (tenant, policy) = state.scope(&request)?;
    Ok(yaml_response(
        state.rules.group(&tenant, &policy, &decode_segment(&namespace), &decode_segment(&group)).await?,
    ))
}

/// `POST /loki/api/v1/rules/{namespace}`
pub(crate) async fn set(
    State(state): State<RuleState>,
    Path(namespace): Path<String>,
    request: Request,
) -> HandlerResult {
    let (parts, body) = request.into_parts();
    let (tenant, policy) = state.scope(&parts)?;
    let budget = parts.extensions.get::<FormBudget>();
    let budget = budget.ok_or_else(|| Error::internal("missing form budget request extension"))?;
    let mut reservation = budget.0.empty_reservation();
    let text = reservation.read_body(&parts.headers, body, RULE_GROUP_LIMIT).await?;
    // Reserve memory for both the YAML source and the parsed group.
    reservation.grow_to(3 * text.len()).await?;
    state
        .rules
        .set_group(&tenant, &policy, &decode_segment(&namespace), &String::from_utf8_lossy(&text))
        .await?;
    // Parse only what the ruler has accepted.
    if let Ok(Some(group)) = reservation.run_cpu_bound(move || parse_group(&text)).await {
        skald_auth::audit::note(&parts.extensions, "rule_group", &group.name);
        for query in group.queries() {
            skald_auth::audit::note_query(&parts.extensions, query);
        }
    }
    Ok(accepted())
}

/// The parts of a rule group that the audit log records.
#[derive(Deserialize)]
struct AuditedGroup {
    name: String,
    labels: Option<Templates>,
    rules: Option<Vec<Option<AuditedRule>>>,
}

#[derive(Deserialize)]
struct AuditedRule {
    expr: Option<String>,
    labels: Option<Templates>,
    annotations: Option<Templates>,
}

/// Labels or annotations, by name.
type Templates = BTreeMap<String, Option<String>>;

impl AuditedGroup {
    /// Returns the expressions, followed by the templates that may run queries of their own.
    ///
    /// A template can call the function `query` only by its name.
    fn queries(&self) -> impl Iterator<Item = &str> {
        let rules = || self.rules.iter().flatten().flatten();
        let maps =
            self.labels.iter().chain(rules().flat_map(|rule| rule.labels.iter().chain(&rule.annotations)));
        let templates = maps.flat_map(BTreeMap::values).filter_map(Option::as_deref);
        let expressions = rules().filter_map(|rule| rule.expr.as_deref());
        expressions.chain(templates.filter(|text| text.contains("{{") && text.contains("query")))
    }
}

/// Parses the rule group in the first document of `yaml`.
fn parse_group(yaml: &[u8]) -> Option<AuditedGroup> {
    let yaml = String::from_utf8_lossy(yaml);
    let document = serde_yaml_ng::Deserializer::from_str(&yaml).next()?;
    AuditedGroup::deserialize(document).ok()
}

/// `DELETE /loki/api/v1/rules/{namespace}`
pub(crate) async fn delete_namespace(
    State(state): State<RuleState>,
    Path(namespace): Path<String>,
    request: Parts,
) -> HandlerResult {
    let (tenant, policy) = state.scope(&request)?;
    delete_response(state.rules.delete(&tenant, &policy, &decode_segment(&namespace), None).await)
}

/// `DELETE /loki/api/v1/rules/{namespace}/{group}`
pub(crate) async fn delete(
    State(state): State<RuleState>,
    Path((namespace, group)): Path<(String, String)>,
    request: Parts,
) -> HandlerResult {
    let (tenant, policy) = state.scope(&request)?;
    let group = decode_segment(&group);
    delete_response(state.rules.delete(&tenant, &policy, &decode_segment(&namespace), Some(&group)).await)
}

/// `GET /prometheus/api/v1/rules`
pub(crate) async fn group_states(State(state): State<RuleState>, request: Parts) -> HandlerResult {
    let (tenant, policy) = state.scope(&request)?;
    let filter = match parse_filter(&Params::from_uri(&request.uri)?) {
        Ok(filter) => filter,
        Err(error) => return Ok(prometheus_response(StatusCode::BAD_REQUEST, "null", "bad_data", &error)),
    };
    let groups = state.rules.group_states(&tenant, &policy, &filter).await?;
    Ok(prometheus_response(StatusCode::OK, &format!("{{\"groups\":{groups}}}"), "", ""))
}

/// `GET /prometheus/api/v1/alerts`
pub(crate) async fn alerts(State(state): State<RuleState>, request: Parts) -> HandlerResult {
    let (tenant, policy) = state.scope(&request)?;
    let alerts = state.rules.alerts(&tenant, &policy).await?;
    Ok(prometheus_response(StatusCode::OK, &format!("{{\"alerts\":{alerts}}}"), "", ""))
}

/// Parses the rule filter parameters. Lists are accepted as `name` or, from newer clients, as `name[]`.
fn parse_filter(params: &Params) -> Result<RuleFilter, String> {
    let kind = match params.first("type").to_lowercase().as_str() {
        "" => None,
        "alert" => Some(RuleKind::Alerting),
        "record" => Some(RuleKind::Recording),
        _ => return Err(format!("not supported value {:?}", params.first("type"))),
    };
    let all = |name: &str| {
        let with_brackets = format!("{name}[]");
        let values = params.all(name).chain(params.all(&with_brackets)).filter(|value| !value.is_empty());
        values.map(str::to_owned).collect()
    };
    Ok(RuleFilter {
        kind,
        names: all("rule_name"),
        groups: all("rule_group"),
        namespaces: all("file"),
        selectors: all("match"),
        exclude_alerts: params.first("exclude_alerts") == "true",
    })
}

fn yaml_response(text: String) -> Response {
    with_content_type(text, "application/yaml")
}

fn accepted() -> Response {
    prometheus_response(StatusCode::ACCEPTED, "null", "", "")
}

/// Builds the response to a deletion. As in Loki, storage errors are returned as JSON.
fn delete_response(result: Result<(), Error>) -> Result<Response, ApiError> {
    match result {
        Ok(()) => Ok(accepted()),
        Err(error) if error.kind == Kind::Internal => {
            Ok(prometheus_response(http_status(error.kind), "null", "server_error", &error.message))
        }
        Err(error) => Err(error.into()),
    }
}

/// Wraps `data`, which must be encoded JSON, in the Prometheus API response envelope.
fn prometheus_response(status: StatusCode, data: &str, error_type: &str, error: &str) -> Response {
    let status_text = if status.is_success() { "success" } else { "error" };
    let mut body =
        format!("{{\"status\":\"{status_text}\",\"data\":{data},\"errorType\":\"{error_type}\",\"error\":");
    let mut quoted = vec![];
    json::write_string(&mut quoted, error);
    body.push_str(&String::from_utf8_lossy(&quoted));
    body.push('}');
    (status, with_content_type(body, "application/json")).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_filter_with_repeated_parameters() {
        let parse = |query: &str| {
            let uri = format!("/x?{query}").parse().unwrap();
            parse_filter(&Params::from_uri(&uri).unwrap())
        };
        let filter = parse("type=ALERT&rule_name=a&rule_name[]=b&file=n&exclude_alerts=true").unwrap();
        assert_eq!(filter.kind, Some(RuleKind::Alerting));
        assert_eq!((filter.names, filter.namespaces), (vec!["a".into(), "b".into()], vec!["n".into()]));
        assert!(filter.exclude_alerts && filter.groups.is_empty());
        assert_eq!(parse("type=recording").unwrap_err(), "not supported value \"recording\"");
        assert_eq!(parse("type=").unwrap(), RuleFilter::default());
    }

    #[test]
    fn audits_templates_that_may_run_queries() {
        let yaml = br#"
name: g
labels: {a: '{{ query "group" }}', number: 1, empty: null}
rules:
- alert: A
  expr: vector(1)
  labels: {b: '{{ "label" | query }}'}
  annotations: {c: '{{ query "annotation" }}', d: '{{ $value }}', e: slow query}
- {alert: B, expr: vector(2), labels: null}
"#;
        let group = parse_group(yaml).unwrap();
        let expected = [
            "vector(1)",
            "vector(2)",
            r#"{{ query "group" }}"#,
            r#"{{ "label" | query }}"#,
            r#"{{ query "annotation" }}"#,
        ];
        assert_eq!(group.queries().collect::<Vec<_>>(), expected);
    }
}
