//! Index endpoints: `index/stats`, `index/volume`, `index/volume_range` and `index/shards`.

use axum::extract::{Request, State};
use serde_json::json;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::params::Params;
use skald_model::{TimeRange, Timestamp};
use skald_rpc::frontend::{IndexStats, MetadataRequest, VolumeQuery};

use crate::handlers::query::QueryState;
use crate::request::parse::Scope;
use crate::request::{parse, time};
use crate::response;
use crate::response::streams::EncodingFlags;

type Result<T> = std::result::Result<T, ApiError>;

/// `/loki/api/v1/index/stats`
pub(crate) async fn stats(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, _, params) = state.parse_request(request).await?;
    let request = stats_request(&params, scope, state.clock.now())?;
    let stats = state.frontend.index_stats(request).await?;
    Ok(response::query::json_response(stats_json(&stats).to_string().into_bytes()))
}

/// `/loki/api/v1/index/shards`: always returns one shard. Skald already parallelizes a query over its Parquet
/// files, so client-side sharding would not help.
pub(crate) async fn shards(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, _, params) = state.parse_request(request).await?;
    let request = stats_request(&params, scope, state.clock.now())?;
    let stats = state.frontend.index_stats(request).await?;
    let shard = json!({ "bounds": { "min": 0, "max": u64::MAX }, "stats": stats_json(&stats) });
    Ok(response::query::json_response(
        json!({ "shards": [shard], "statistics": {} }).to_string().into_bytes(),
    ))
}

/// `/loki/api/v1/index/volume`
pub(crate) async fn volume(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, parts, params) = state.parse_request(request).await?;
    let query = volume_query(&params, scope, state.clock.now(), 0)?;
    let flags = EncodingFlags::from_headers(&parts.headers);
    Ok(response::query::respond(state.frontend.volume(query).await?, &flags, false))
}

/// `/loki/api/v1/index/volume_range`
pub(crate) async fn volume_range(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (scope, parts, params) = state.parse_request(request).await?;
    let now = state.clock.now();
    let (start, end) = checked_bounds(&params, now)?;
    let step = parse::step(&params, start, end)?;
    let query = volume_query(&params, scope, now, step)?;
    let flags = EncodingFlags::from_headers(&parts.headers);
    Ok(response::query::respond(state.frontend.volume(query).await?, &flags, false))
}

fn stats_json(stats: &IndexStats) -> serde_json::Value {
    let IndexStats { streams, chunks, bytes, entries } = stats;
    json!({ "streams": streams, "chunks": chunks, "bytes": bytes, "entries": entries })
}

fn stats_request(params: &Params, scope: Scope, now: Timestamp) -> Result<MetadataRequest> {
    let (start, end) = checked_bounds(params, now)?;
    let selectors = vec![params.first("query").to_owned()];
    let Scope { tenant, policy } = scope;
    Ok(MetadataRequest { tenant, policy, range: TimeRange::new(start, end), selectors })
}

fn checked_bounds(params: &Params, now: Timestamp) -> Result<(Timestamp, Timestamp)> {
    let (start, end) = parse::time_bounds(params, now)?;
    if end < start {
        return Err(ApiError::bad_request("end timestamp must not be before or equal to start time"));
    }
    Ok((start, end))
}

/// Parses the parameters of a volume query. `step` is in nanoseconds, and 0 requests one total for the whole
/// range. A missing `limit` becomes 0, which selects the tenant's limit.
fn volume_query(params: &Params, scope: Scope, now: Timestamp, step: i64) -> Result<VolumeQuery> {
    let (start, end) = checked_bounds(params, now)?;
    let limit = match params.first("limit") {
        "" => 0,
        text => time::parse_int(text, "Atoi").map_err(ApiError::bad_request)?,
    };
    let limit =
        usize::try_from(limit).map_err(|_| ApiError::bad_request("limit must be a positive value"))?;
    let labels = params.first("targetLabels").split(',').map(str::trim).filter(|l| !l.is_empty());
    let by_name = match params.first("aggregateBy") {
        "" | "series" => false,
        "labels" => true,
        _ => return Err(ApiError::bad_request("invalid aggregation option")),
    };
    let Scope { tenant, policy } = scope;
    Ok(VolumeQuery {
        tenant,
        policy,
        query: params.first("query").to_owned(),
        start,
        end,
        step,
        limit,
        target_labels: labels.map(str::to_owned).collect(),
        by_name,
    })
}
