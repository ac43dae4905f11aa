//! Ruler API: rule group management at `/loki/api/v1/rules`, and evaluation state at
//! `/prometheus/api/v1/rules` and `/prometheus/api/v1/alerts`.

use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, stream};
use http::StatusCode;
use skald_http::error::{ApiError, HandlerResult, http_status};
use skald_http::params::{Params, decode_segment};
use skald_http::response::with_content_type;
use skald_model::{Error, Kind, LabelPolicy, TenantId};
use skald_rpc::Rules;
use skald_rpc::rules::{GroupFilter, RuleFilter, RuleKind};

use crate::request::context::RequestContext;
use crate::response::json;

/// State of the ruler handlers.
#[derive(Clone)]
pub(crate) struct RuleState {
    pub(crate) rules: Arc<dyn Rules>,
}

/// `GET /ruler/rule_groups`: the groups of all tenants, by tenant and namespace. Loads one tenant at a time.
pub(crate) async fn list_all(state: RuleState, _: RequestContext) -> HandlerResult {
    let mut tenants = state.rules.tenants().await?;
    tenants.sort();
    if tenants.is_empty() {
        return Ok(yaml_response("{}\n".to_owned()));
    }

    let sections = stream::iter(tenants).then(move |tenant| tenant_section(state.rules.clone(), tenant));
    Ok(with_content_type(Body::from_stream(sections), "application/yaml"))
}

/// Returns the groups of `tenant` as one key of a YAML mapping.
async fn tenant_section(rules: Arc<dyn Rules>, tenant: TenantId) -> Result<String, Error> {
    let filter = GroupFilter { namespace: None, labels: Vec::new() };
    let groups = match rules.groups(&tenant, &LabelPolicy::default(), &filter).await {
        Ok(groups) => groups,
        Err(error) if error.kind == Kind::NotFound => "{}\n".to_owned(),
        // One tenant's broken file must not hide the others.
        Err(error) => format!("null # {:?}\n", error.message),
    };

    let mut section = format!("\"{tenant}\":\n");
    section.extend(groups.lines().flat_map(|line| ["  ", line, "\n"]));
    Ok(section)
}

/// `GET /loki/api/v1/rules` and `GET /loki/api/v1/rules/{namespace}`
pub(crate) async fn list(state: RuleState, request: RequestContext) -> HandlerResult {
    let namespace = segment(&request, "namespace");
    let tenant = request.tenant()?;
    let params = &request.params;
    let labels = params.first("labels").split(',').map(str::trim).filter(|pair| !pair.is_empty());
    let labels = labels.map(|pair| {
        let (name, value) = pair.split_once(':').ok_or_else(|| {
            ApiError::bad_request(format!("invalid labels parameter {pair:?}: expected name:value"))
        })?;
        Ok((name.trim().to_owned(), value.trim().to_owned()))
    });
    let labels = labels.collect::<Result<Vec<_>, ApiError>>()?;
    Ok(yaml_response(state.rules.groups(&tenant, &request.policy, &GroupFilter { namespace, labels }).await?))
}

/// `GET /loki/api/v1/rules/{namespace}/{group}`
pub(crate) async fn get(state: RuleState, request: RequestContext) -> HandlerResult {
    let namespace = segment(&request, "namespace").unwrap_or_default();
    let group = segment(&request, "group").unwrap_or_default();
    Ok(yaml_response(state.rules.group(&request.tenant()?, &request.policy, &namespace, &group).await?))
}

/// `POST /loki/api/v1/rules/{namespace}`
pub(crate) async fn set(state: RuleState, request: RequestContext) -> HandlerResult {
    let namespace = segment(&request, "namespace").unwrap_or_default();
    let name =
        state.rules.set_group(&request.tenant()?, &request.policy, &namespace, &request.document).await?;
    skald_auth::audit::note(&request.parts.extensions, "rule_group", &name);
    Ok(accepted())
}

/// `DELETE /loki/api/v1/rules/{namespace}` and `DELETE /loki/api/v1/rules/{namespace}/{group}`
pub(crate) async fn delete(state: RuleState, request: RequestContext) -> HandlerResult {
    let namespace = segment(&request, "namespace").unwrap_or_default();
    let group = segment(&request, "group");
    delete_response(
        state.rules.delete(&request.tenant()?, &request.policy, &namespace, group.as_deref()).await,
    )
}

/// Returns the segment of the path that the route calls `name`, if it has one.
fn segment(request: &RequestContext, name: &str) -> Option<String> {
    let segment = request.path_param(name);
    (!segment.is_empty()).then(|| decode_segment(segment))
}

/// `GET /prometheus/api/v1/rules`
pub(crate) async fn group_states(state: RuleState, request: RequestContext) -> HandlerResult {
    let tenant = request.tenant()?;
    let filter = match parse_filter(&request.params) {
        Ok(filter) => filter,
        Err(error) => return Ok(prometheus_response(StatusCode::BAD_REQUEST, "null", "bad_data", &error)),
    };
    let groups = state.rules.group_states(&tenant, &request.policy, &filter).await?;
    Ok(prometheus_response(StatusCode::OK, &format!("{{\"groups\":{groups}}}"), "", ""))
}

/// `GET /prometheus/api/v1/alerts`
pub(crate) async fn alerts(state: RuleState, request: RequestContext) -> HandlerResult {
    let tenant = request.tenant()?;
    let alerts = state.rules.alerts(&tenant, &request.policy).await?;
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
}
