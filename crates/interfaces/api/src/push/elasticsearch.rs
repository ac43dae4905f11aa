//! Elasticsearch's APIs for documents, and the requests that shippers such as Filebeat and Logstash make before they
//! send any.
//!
//! Skald has no templates, lifecycle policies or ingest pipelines. It reports that each exists, so that shippers
//! skip their setup, and acknowledges and ignores requests to create one.

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use serde_json::{Value, json};
use skald_formats::documents::DocumentPush;
use skald_formats::documents::bulk::{self, error_type};
use skald_http::error::{ApiError, http_status};
use skald_ingestion_rules::credentials;
use skald_model::{Error, Kind};
use skald_rpc::{DiscardReason, Rejections};

use super::documents::Upload;
use super::rejections::{MALFORMED, note};
use crate::headers::header_text;
use crate::push::state::PushState;
use crate::request::context::RequestContext;

const CLUSTER_NAME: &str = "skald";
/// The index of a bulk item if neither the item nor the request path names one.
const DEFAULT_INDEX: &str = "default";

/// `POST` or `PUT` to `/_bulk` or `/{index}/_bulk`. Each entry gets an `index` label.
pub(crate) async fn push_bulk(state: PushState, request: RequestContext) -> Response {
    match store_bulk(&state, request).await {
        Ok(body) => json_response(body),
        Err(error) => error_response(error),
    }
}

/// Stores the request and returns the response body. Overload and server errors fail the whole request.
async fn store_bulk(state: &PushState, request: RequestContext) -> Result<String, Error> {
    let default_index = match request.path_param("index") {
        "" => DEFAULT_INDEX.to_owned(),
        index => index.to_owned(),
    };
    let mut upload = Upload::read(state, &request).await?;
    // `items` has the outcome of each bulk action. Entry `i` of `push` belongs to `items[positions[i]]`.
    let (DocumentPush { push, positions }, mut items) = upload
        .decode(upload.body.len(), move |body, context, budget| {
            bulk::decode(body, &default_index, context, budget)
        })
        .await?;

    let result = if positions.is_empty() {
        Ok(Rejections::default())
    } else {
        state.distribute(&request, &upload.tenant, push, &mut upload.reservation).await
    };

    if let Some(failure) = items.iter().find_map(bulk::Item::failure) {
        note(&request, MALFORMED, &failure);
    }

    let blocked_status = http_status(Kind::Blocked(upload.context.limits.block_ingestion_status_code));
    match result {
        Ok(rejections) => {
            for (entry, position) in positions.into_iter().enumerate() {
                let Some(reason) = rejections.reason(entry) else { continue };
                items[position as usize].reject(item_status(reason, blocked_status), reason.description());
            }
        }
        // The status for blocked ingestion may be a 2xx, and clients then expect a result for each item.
        Err(Error { kind: Kind::Blocked(_), .. }) => {
            for position in positions {
                items[position as usize]
                    .reject(blocked_status, "ingestion is blocked (limits_config.block_ingestion_until)");
            }
        }
        Err(error) => return Err(error),
    }

    upload.reservation.run_cpu_bound(move || bulk::response_body(&items)).await
}

fn item_status(reason: DiscardReason, blocked_status: StatusCode) -> StatusCode {
    if reason.is_retryable() {
        StatusCode::TOO_MANY_REQUESTS
    } else if reason == DiscardReason::BlockedIngestionPolicy {
        blocked_status
    } else {
        StatusCode::BAD_REQUEST
    }
}

/// `/{index}/_doc` and its variants with an ID or a type.
pub(crate) async fn push_document(state: PushState, request: RequestContext) -> Response {
    if request.path_param("type").starts_with('_') {
        return unsupported_api();
    }
    // Clients of Elasticsearch 6 put the type before `_bulk`.
    if request.path_param("id") == "_bulk" {
        return push_bulk(state, request).await;
    }

    match store_document(&state, request).await {
        Ok(body) => with_json(StatusCode::CREATED.into_response(), body),
        Err(error) => error_response(error),
    }
}

async fn store_document(state: &PushState, request: RequestContext) -> Result<String, Error> {
    let index = request.path_param("index").to_owned();
    let id = match request.path_param("id") {
        "" => None,
        id => Some(id.to_owned()),
    };
    let response_id = id.clone().unwrap_or_else(|| format!("{:016x}", skald_runtime::random()));
    let response = bulk::single_response_body(&index, &response_id);

    let mut upload = Upload::read(state, &request).await?;
    // One document needs little more than the decoder's fixed overhead, so the memory estimate is 0.
    let decoded = upload
        .decode(0, move |body, context, budget| {
            bulk::decode_single(body, &index, id.as_deref(), context, budget)
        })
        .await?;
    state.distribute(&request, &upload.tenant, decoded.push, &mut upload.reservation).await?.into_result()?;
    Ok(response)
}

/// `GET /elasticsearch`: the version check.
pub(crate) async fn info<S>(_: S, _: RequestContext) -> Response {
    let body = json!({
        "name": CLUSTER_NAME,
        "cluster_name": CLUSTER_NAME,
        "cluster_uuid": CLUSTER_NAME,
        "version": {
            "number": "8.9.0",
            "build_flavor": "default",
            "minimum_wire_compatibility_version": "7.17.0",
            "minimum_index_compatibility_version": "7.0.0",
        },
        "tagline": "You Know, for Search",
    });
    json_response(body.to_string())
}

/// `/`: the version check for Elasticsearch clients. Other clients get 404, as they do from Loki.
pub(crate) async fn root<S>(state: S, request: RequestContext) -> Response {
    if is_elasticsearch_client(&request.parts.headers) && request.parts.method != Method::POST {
        info(state, request).await
    } else {
        ApiError::not_found().into_response()
    }
}

fn is_elasticsearch_client(headers: &HeaderMap) -> bool {
    let accept = header_text(headers, header::ACCEPT).to_lowercase();
    let user_agent = header_text(headers, header::USER_AGENT).to_lowercase();
    ["elasticsearch", "application/json"].iter().any(|word| accept.contains(word))
        || ["elastic", "logstash", "beat", "opensearch"].iter().any(|word| user_agent.contains(word))
        || headers.keys().any(|name| name.as_str().starts_with("x-elastic-"))
}

/// `/_{api}`: the cluster and setup APIs.
pub(crate) async fn probe(state: PushState, request: RequestContext) -> Response {
    // Templates are large, and most clients read the response only after they have sent the whole body.
    if let Err(error) = state.read_body(&request).await {
        return error_response(error);
    }

    let segments: Vec<_> =
        request.path_param("api").split('/').filter(|segment| !segment.is_empty()).collect();
    let body = match request.parts.method {
        Method::GET | Method::HEAD => cluster_state(&segments).or_else(|| resource(&segments)),
        _ => resource(&segments).map(|_| json!({"acknowledged": true})),
    };
    match body {
        Some(body) => json_response(body.to_string()),
        None => unsupported_api(),
    }
}

fn unsupported_api() -> Response {
    error_response(Error::new(Kind::NotFound, "unsupported Elasticsearch API; use _bulk or INDEX/_doc"))
}

/// Returns the response of a read-only API. The first of `segments` lacks its underscore.
fn cluster_state(segments: &[&str]) -> Option<Value> {
    let license = json!({"uid": CLUSTER_NAME, "type": "basic", "mode": "basic", "status": "active"});
    Some(match segments {
        ["license"] | ["xpack", "license"] => json!({"license": license}),
        ["xpack"] => {
            json!({"license": license, "features": {"ilm": {"available": false, "enabled": false}}})
        }
        ["nodes", ..] => json!({"cluster_name": CLUSTER_NAME, "nodes": {}}),
        ["cluster", "health", ..] => {
            json!({"cluster_name": CLUSTER_NAME, "status": "green", "timed_out": false})
        }
        ["cluster", "settings"] => json!({"persistent": {}, "transient": {}}),
        _ => return None,
    })
}

/// Returns an empty description of a resource that shippers create during their setup.
fn resource(segments: &[&str]) -> Option<Value> {
    Some(match segments {
        ["ilm", "policy", ..] | ["ingest", "pipeline", ..] | ["template" | "alias", ..] => json!({}),
        ["index_template", ..] => json!({"index_templates": []}),
        ["component_template", ..] => json!({"component_templates": []}),
        ["data_stream", ..] => json!({"data_streams": []}),
        _ => return None,
    })
}

fn json_response(body: String) -> Response {
    with_json(StatusCode::OK.into_response(), body)
}

/// Returns the response for an error of the whole request.
fn error_response(error: Error) -> Response {
    let error = ApiError::from(error);
    let cause = json!({"type": error_type(error.status), "reason": credentials::mask(&error.message)});
    let details = json!({"type": cause["type"], "reason": cause["reason"], "root_cause": [cause]});
    let body = json!({"error": details, "status": error.status.as_u16()});
    with_json(error.into_response(), body.to_string())
}

fn with_json(mut response: Response, body: String) -> Response {
    *response.body_mut() = Body::from(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    // Elasticsearch clients reject responses without this header.
    headers.insert("x-elastic-product", HeaderValue::from_static("Elasticsearch"));
    response
}
