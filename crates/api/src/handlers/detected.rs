//! Discovery of labels and fields to filter by: `detected_labels`, `detected_fields`,
//! `detected_field/{name}/values` and `field-columns`.

use axum::extract::{Path, Request, State};
use serde_json::{Map, Value, json};
use skald_http::error::{ApiError, HandlerResult};
use skald_http::params::Params;
use skald_model::Timestamp;
use skald_rpc::frontend::DetectedFieldsQuery;
use skald_rpc::tasks::FieldColumnStats;

use crate::handlers::query::QueryState;
use crate::request::parse;
use crate::request::parse::Scope;
use crate::response;

/// Default number of entries to sample.
const DEFAULT_LINE_LIMIT: usize = 100;
/// Default maximum number of fields or values to return.
const DEFAULT_LIMIT: usize = 1000;

/// `/loki/api/v1/detected_labels`
pub(crate) async fn labels(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, _, params) = state.parse_request(request).await?;
    let labels =
        state.frontend.detected_labels(parse::labels_request(&params, scope, state.clock.now())?).await?;
    let labels: Vec<Value> =
        labels.iter().map(|l| json!({ "label": l.name, "cardinality": l.cardinality })).collect();
    Ok(respond("detectedLabels", labels, None))
}

/// `/loki/api/v1/detected_fields`
pub(crate) async fn fields(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, _, params) = state.parse_request(request).await?;
    let query = parse_query(&params, scope, state.clock.now())?;
    let limit = query.limit;
    let fields = state.frontend.detected_fields(query).await?;
    let field = |f: &skald_rpc::frontend::DetectedField| {
        let parsers = if f.parsers.is_empty() { Value::Null } else { json!(f.parsers) };
        let mut field =
            json!({ "label": f.name, "type": f.kind, "cardinality": f.cardinality, "parsers": parsers });
        if !f.json_path.is_empty() {
            field["jsonPath"] = json!(f.json_path);
        }
        field
    };
    Ok(respond("fields", fields.iter().map(field).collect(), Some(limit)))
}

/// `/api/v1/field-columns`: lists the `json` and `logfmt` fields that are stored in their own Parquet column,
/// each with the fraction of entries in files that have that column.
pub(crate) async fn field_columns(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, _, params) = state.parse_request(request).await?;
    let request = parse::labels_request(&params, scope, state.clock.now())?;
    let FieldColumnStats { entries, fields } = state.frontend.field_columns(request).await?;
    let to_fraction = |(name, count): (String, u64)| (name, json!(count as f64 / entries.max(1) as f64));
    let fractions: Map<String, Value> = fields.into_iter().map(to_fraction).collect();
    Ok(response::query::json_response(json!({ "fields": fractions }).to_string().into_bytes()))
}

/// `/loki/api/v1/detected_field/{name}/values`
pub(crate) async fn field_values(
    State(state): State<QueryState>,
    Path(name): Path<String>,
    request: Request,
) -> HandlerResult {
    let (scope, _, params) = state.parse_request(request).await?;
    let query = parse_query(&params, scope, state.clock.now())?;
    let limit = query.limit;
    let values = state.frontend.detected_field_values(query, &name).await?;
    Ok(respond("values", values.into_iter().map(Value::from).collect(), Some(limit)))
}

/// Encodes `items` under the key `name`. As in Loki, an empty list yields an empty object.
fn respond(name: &str, items: Vec<Value>, limit: Option<usize>) -> axum::response::Response {
    let mut body = Map::new();
    if !items.is_empty() {
        body.insert(name.to_owned(), items.into());
        body.extend(limit.map(|limit| ("limit".to_owned(), limit.into())));
    }
    response::query::json_response(Value::Object(body).to_string().into_bytes())
}

fn parse_query(params: &Params, scope: Scope, now: Timestamp) -> Result<DetectedFieldsQuery, ApiError> {
    let (start, end) = parse::time_bounds(params, now)?;
    if end < start {
        return Err(ApiError::bad_request("end timestamp must not be before or equal to start time"));
    }
    let line_limit = parse::parse_limit(params.first("line_limit"), DEFAULT_LINE_LIMIT)?;
    let limit = match params.first("limit") {
        "" => params.first("field_limit"),
        text => text,
    };
    let limit = parse::parse_limit(limit, DEFAULT_LIMIT)?;
    let Scope { tenant, policy } = scope;
    Ok(DetectedFieldsQuery {
        tenant,
        policy,
        query: params.first("query").to_owned(),
        start,
        end,
        line_limit,
        limit,
    })
}
