//! `GET /loki/api/v1/drilldown-limits`, which Grafana's Logs Drilldown requests on startup.

use http::StatusCode;
use serde_json::{Map, Value, json};
use skald_http::error::{ApiError, HandlerResult};
use skald_http::response::json_response;

use crate::handlers::status::{LOKI_VERSION, StatusState};
use crate::request::context::RequestContext;

/// Returns the tenant limits listed in `tenant_limits_allow_publish`, and the enabled features.
pub(crate) async fn limits(_: StatusState, request: RequestContext) -> HandlerResult {
    let tenant = request.tenant()?;
    let limits = request.shared.limits.for_tenant(&tenant);
    let all = serde_json::to_value(&*limits).map_err(|e| {
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("failed to serialize limits: {e}"))
    })?;

    let mut published = Map::new();
    for name in &limits.tenant_limits_allow_publish {
        if let Some(value) = all.get(name) {
            published.insert(name.clone(), format_limit(name, value));
        }
    }

    Ok(json_response(&json!({
        "limits": published,
        "pattern_ingester_enabled": request.shared.config.patterns_enabled,
        "version": LOKI_VERSION,
    })))
}

/// Converts a duration limit from nanoseconds to a Prometheus duration string. Other limits are unchanged.
fn format_limit(name: &str, value: &Value) -> Value {
    match value.as_i64() {
        Some(nanos) if DURATION_LIMITS.contains(&name) => {
            Value::from(skald_logql::units::format_prometheus_duration(nanos))
        }
        _ => value.clone(),
    }
}

/// Limits that Grafana expects as duration strings.
const DURATION_LIMITS: [&str; 5] =
    ["max_query_length", "max_query_lookback", "max_query_range", "query_timeout", "retention_period"];
