//! Discovery of labels and fields to filter by: `detected_labels`, `detected_fields`,
//! `detected_field/{name}/values` and `field-columns`.

use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json};
use skald_http::error::{ApiError, HandlerResult};
use skald_http::params::Params;
use skald_model::{TimeRange, Timestamp};
use skald_rpc::frontend::{DetectedField, DetectedFieldsQuery, DetectedLabel};
use skald_rpc::tasks::FieldColumnStats;

use crate::handlers::query::{QueryState, labels_request};
use crate::request::context::RequestContext;
use crate::request::parse::{self, Scope};
use crate::response;

/// Default number of entries to sample.
const DEFAULT_LINE_LIMIT: usize = 100;
/// Default maximum number of fields or values to return.
const DEFAULT_LIMIT: usize = 1000;
/// Upper bound for both the number of sampled entries and the number of results.
const MAX_LIMIT: usize = 20_000;

/// `/loki/api/v1/detected_labels`
pub(crate) async fn labels(state: QueryState, request: RequestContext) -> HandlerResult {
    let labels = state.frontend.detected_labels(labels_request(&request)?).await?;
    let list = List { name: "detectedLabels", items: labels, to_json: label_json, limit: None };
    request.responder().json(list).await
}

fn label_json(label: &DetectedLabel) -> Value {
    json!({ "label": label.name, "cardinality": label.cardinality })
}

/// `/loki/api/v1/detected_fields`
pub(crate) async fn fields(state: QueryState, request: RequestContext) -> HandlerResult {
    let query = parse_query(&request.params, request.scope()?, request.now)?;
    let limit = query.limit;
    let fields = state.frontend.detected_fields(query).await?;

    let list = List { name: "fields", items: fields, to_json: field_json, limit: Some(limit) };
    request.responder().json(list).await
}

fn field_json(field: &DetectedField) -> Value {
    let parsers = if field.parsers.is_empty() { Value::Null } else { json!(field.parsers) };
    let mut object = json!({
        "label": field.name,
        "type": field.kind,
        "cardinality": field.cardinality,
        "parsers": parsers,
    });
    if !field.json_path.is_empty() {
        object["jsonPath"] = json!(field.json_path);
    }
    object
}

/// `/api/v1/field-columns`: lists the `json` and `logfmt` fields that are stored in their own Parquet column,
/// each with the fraction of entries in files that have that column.
pub(crate) async fn field_columns(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = labels_request(&request)?;
    let FieldColumnStats { entries, fields } = state.frontend.field_columns(request).await?;

    let mut fractions = Map::new();
    for (name, count) in fields {
        fractions.insert(name, json!(count as f64 / entries.max(1) as f64));
    }
    Ok(response::query::json_response(json!({ "fields": fractions }).to_string().into_bytes()))
}

/// `/loki/api/v1/detected_field/{name}/values`
pub(crate) async fn field_values(state: QueryState, request: RequestContext) -> HandlerResult {
    let query = parse_query(&request.params, request.scope()?, request.now)?;
    let limit = query.limit;
    let values = state.frontend.detected_field_values(query, request.path_param("name")).await?;

    let list = List { name: "values", items: values, to_json: |value| json!(value), limit: Some(limit) };
    request.responder().json(list).await
}

/// Serializes as an object with `items` under the key `name`. As in Loki, an empty list yields an empty object.
struct List<T> {
    name: &'static str,
    items: Vec<T>,
    /// Called for one item at a time, because a JSON value takes many times the memory of its text.
    to_json: fn(&T) -> Value,
    limit: Option<usize>,
}

/// Serializes as the array in a [`List`].
struct Items<'a, T>(&'a List<T>);

impl<T> Serialize for List<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(None)?;
        if !self.items.is_empty() {
            object.serialize_entry(self.name, &Items(self))?;
            if let Some(limit) = self.limit {
                object.serialize_entry("limit", &limit)?;
            }
        }
        object.end()
    }
}

impl<T> Serialize for Items<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.items.iter().map(self.0.to_json))
    }
}

fn parse_query(params: &Params, scope: Scope, now: Timestamp) -> Result<DetectedFieldsQuery, ApiError> {
    let TimeRange { start, end } = parse::checked_bounds(params, now)?;
    let line_limit = bounded_limit(params, "line_limit", DEFAULT_LINE_LIMIT)?;
    let limit_name = if params.first("limit").is_empty() { "field_limit" } else { "limit" };
    let limit = bounded_limit(params, limit_name, DEFAULT_LIMIT)?;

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

fn bounded_limit(params: &Params, name: &str, default: usize) -> Result<usize, ApiError> {
    // A value that Loki also rejects must get Loki's message, so Loki's check runs before the stricter one.
    parse::parse_limit(params.first(name), default)?;
    parse::count(params, name, default, 1..=MAX_LIMIT)
}
