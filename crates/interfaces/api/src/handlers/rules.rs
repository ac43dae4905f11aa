//! Ruler API: rule group management at `/loki/api/v1/rules`, and evaluation state at
//! `/prometheus/api/v1/rules` and `/prometheus/api/v1/alerts`, and notifications.

use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, stream};
use http::{StatusCode, header};
use skald_auth::Permission;
use skald_http::error::{ApiError, HandlerResult, http_status};
use skald_http::params::{Params, decode_segment};
use skald_http::response::with_content_type;
use skald_model::{Error, Kind, LabelPolicy, TenantId};
use skald_rpc::Rules;
use skald_rpc::rules::{Change, GroupDocument, GroupFilter, Owner, PERSONAL_NAMESPACE, RuleFilter, RuleKind};

use crate::request::context::RequestContext;
use crate::request::precondition::precondition;
use crate::response::json;

/// `GET /ruler/rule_groups`: the groups of all tenants, by tenant and namespace. Loads one tenant at a time.
pub(crate) async fn list_all(rules: Arc<dyn Rules>, _: RequestContext) -> HandlerResult {
    let mut tenants = rules.tenants().await?;
    tenants.sort();
    if tenants.is_empty() {
        return Ok(yaml_response("{}\n".to_owned()));
    }

    let sections = stream::iter(tenants).then(move |tenant| tenant_section(rules.clone(), tenant));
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
pub(crate) async fn list(rules: Arc<dyn Rules>, request: RequestContext) -> HandlerResult {
    let namespace = segment(&request, "namespace");
    let tenant = request.tenant()?;
    let labels = parse_labels(request.params.first("labels"))?;

    let groups = rules.groups(&tenant, &request.policy, &GroupFilter { namespace, labels }).await?;
    Ok(yaml_response(groups))
}

/// Parses a list such as `team:a,env:prod`.
fn parse_labels(text: &str) -> Result<Vec<(String, String)>, ApiError> {
    let mut labels = Vec::new();
    for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
        let Some((name, value)) = pair.split_once(':') else {
            return Err(ApiError::bad_request(format!(
                "invalid labels parameter {pair:?}: expected name:value"
            )));
        };
        labels.push((name.trim().to_owned(), value.trim().to_owned()));
    }
    Ok(labels)
}

/// `GET /loki/api/v1/rules/{namespace}/{group}`
pub(crate) async fn get(rules: Arc<dyn Rules>, request: RequestContext) -> HandlerResult {
    let namespace = segment(&request, "namespace").unwrap_or_default();
    let group = segment(&request, "group").unwrap_or_default();
    let GroupDocument { yaml, json, version } =
        rules.group(&request.tenant()?, &request.policy, &namespace, &group).await?;

    let wants_json = request.params.first("format") == "json";
    let body = if wants_json { with_content_type(json, "application/json") } else { yaml_response(yaml) };
    Ok(([(header::ETAG, format!("\"{version}\""))], body).into_response())
}

/// `POST /loki/api/v1/rules/{namespace}`
pub(crate) async fn set(rules: Arc<dyn Rules>, request: RequestContext) -> HandlerResult {
    let namespace = segment(&request, "namespace").unwrap_or_default();
    let tenant = request.tenant()?;
    let change = Change {
        expected: precondition(&request.parts.headers)?,
        owner: owner(&request, &tenant, &namespace),
    };

    let name = rules.set_group(&tenant, &request.policy, &namespace, &request.document, &change).await?;
    skald_auth::audit::note(&request.parts.extensions, "rule_group", &name);
    Ok(accepted())
}

/// Returns the owner of a new group. A group that an unrestricted account stores for the whole tenant has none, so that
/// the tenant's alerts do not stop when an administrator leaves.
fn owner(request: &RequestContext, tenant: &TenantId, namespace: &str) -> Option<Owner> {
    let account = request.caller.account.as_ref()?;
    let is_restricted = account.selectors(tenant, Permission::Read).is_some();
    (is_restricted || namespace == PERSONAL_NAMESPACE).then(|| account.to_owner())
}

/// `DELETE /loki/api/v1/rules/{namespace}` and `DELETE /loki/api/v1/rules/{namespace}/{group}`
pub(crate) async fn delete(rules: Arc<dyn Rules>, request: RequestContext) -> HandlerResult {
    let namespace = segment(&request, "namespace").unwrap_or_default();
    let group = segment(&request, "group");
    let expected = precondition(&request.parts.headers)?;

    match rules.delete(&request.tenant()?, &request.policy, &namespace, group.as_deref(), &expected).await {
        Ok(()) => Ok(accepted()),
        // As in Loki, storage errors are returned as JSON.
        Err(error) if error.kind == Kind::Internal => Ok(failure("server_error", &error)),
        Err(error) => Err(error.into()),
    }
}

/// Returns the segment of the path that the route calls `name`, if it has one.
fn segment(request: &RequestContext, name: &str) -> Option<String> {
    match request.path_param(name) {
        "" => None,
        segment => Some(decode_segment(segment)),
    }
}

/// `GET /prometheus/api/v1/rules`
pub(crate) async fn group_states(rules: Arc<dyn Rules>, request: RequestContext) -> HandlerResult {
    let tenant = request.tenant()?;
    let filter = match parse_filter(&request.params) {
        Ok(filter) => filter,
        Err(error) => return Ok(failure("bad_data", &error)),
    };

    let groups = rules.group_states(&tenant, &request.policy, &filter).await?;
    Ok(success(StatusCode::OK, &format!("{{\"groups\":{groups}}}")))
}

/// `GET /prometheus/api/v1/alerts`
pub(crate) async fn alerts(rules: Arc<dyn Rules>, request: RequestContext) -> HandlerResult {
    let tenant = request.tenant()?;
    let alerts = rules.alerts(&tenant, &request.policy).await?;
    Ok(success(StatusCode::OK, &format!("{{\"alerts\":{alerts}}}")))
}

/// `GET /api/v1/notifications`
pub(crate) async fn notifications(rules: Arc<dyn Rules>, request: RequestContext) -> HandlerResult {
    let body = rules.notifications(&request.tenant()?, &request.policy).await?;
    Ok(with_content_type(body, "application/json"))
}

/// `POST /api/v1/channels/{channel}/test`
pub(crate) async fn test_channel(rules: Arc<dyn Rules>, request: RequestContext) -> HandlerResult {
    rules.test_channel(&request.tenant()?, request.path_param("channel"), request.account_name()).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

fn parse_filter(params: &Params) -> Result<RuleFilter, Error> {
    let kind = match params.first("type").to_lowercase().as_str() {
        "" => None,
        "alert" => Some(RuleKind::Alerting),
        "record" => Some(RuleKind::Recording),
        _ => return Err(Error::invalid(format!("not supported value {:?}", params.first("type")))),
    };

    Ok(RuleFilter {
        kind,
        names: list_param(params, "rule_name"),
        groups: list_param(params, "rule_group"),
        namespaces: list_param(params, "file"),
        selectors: list_param(params, "match"),
        exclude_alerts: params.first("exclude_alerts") == "true",
    })
}

/// Returns a list that is given as `name` or, by newer clients, as `name[]`.
fn list_param(params: &Params, name: &str) -> Vec<String> {
    let with_brackets = format!("{name}[]");
    let values = params.all(name).chain(params.all(&with_brackets)).filter(|value| !value.is_empty());
    values.map(str::to_owned).collect()
}

fn yaml_response(text: String) -> Response {
    with_content_type(text, "application/yaml")
}

fn accepted() -> Response {
    success(StatusCode::ACCEPTED, "null")
}

/// Wraps `data`, which must be encoded JSON, in the Prometheus API response envelope.
fn success(status: StatusCode, data: &str) -> Response {
    let body = format!(r#"{{"status":"success","data":{data},"errorType":"","error":""}}"#);
    (status, with_content_type(body, "application/json")).into_response()
}

/// Wraps `error` in the Prometheus API response envelope.
fn failure(error_type: &str, error: &Error) -> Response {
    let mut body =
        format!(r#"{{"status":"error","data":null,"errorType":"{error_type}","error":"#).into_bytes();
    json::write_string(&mut body, &error.message);
    body.push(b'}');
    (http_status(error.kind), with_content_type(body, "application/json")).into_response()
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
        assert_eq!(parse("type=recording").unwrap_err().message, "not supported value \"recording\"");
        assert_eq!(parse("type=").unwrap(), RuleFilter::default());
    }
}
