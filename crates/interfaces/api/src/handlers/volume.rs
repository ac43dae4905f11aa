//! Index endpoints: `index/stats`, `index/volume`, `index/volume_range` and `index/shards`.

use std::time::Duration;

use serde_json::json;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::params::Params;
use skald_model::time::{TimeRange, Timestamp, nanos};
use skald_rpc::frontend::{IndexStats, MetadataRequest, VolumeQuery};

use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;
use crate::request::parse::Scope;
use crate::request::{parse, time};
use crate::response;
use crate::response::stats::StatsDetail;
use crate::response::streams::EncodingFlags;

type Result<T> = std::result::Result<T, ApiError>;

/// `/loki/api/v1/index/stats`
pub(crate) async fn stats(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = stats_request(&request.params, request.scope()?, request.now)?;
    let stats = state.frontend.index_stats(request).await?;
    Ok(response::query::json_response(stats_json(&stats).to_string().into_bytes()))
}

/// `/loki/api/v1/index/shards`: always returns one shard. Skald already parallelizes a query over its Parquet
/// files, so client-side sharding would not help.
pub(crate) async fn shards(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = stats_request(&request.params, request.scope()?, request.now)?;
    let stats = state.frontend.index_stats(request).await?;

    let shard = json!({ "bounds": { "min": 0, "max": u64::MAX }, "stats": stats_json(&stats) });
    let body = json!({ "shards": [shard], "statistics": {} });
    Ok(response::query::json_response(body.to_string().into_bytes()))
}

/// `/loki/api/v1/index/volume`
pub(crate) async fn volume(state: QueryState, request: RequestContext) -> HandlerResult {
    respond_with_volume(&state, &request, Duration::ZERO).await
}

/// `/loki/api/v1/index/volume_range`
pub(crate) async fn volume_range(state: QueryState, request: RequestContext) -> HandlerResult {
    let range = parse::checked_bounds(&request.params, request.now)?;
    let step = parse::step(&request.params, range)?;
    respond_with_volume(&state, &request, step).await
}

async fn respond_with_volume(state: &QueryState, request: &RequestContext, step: Duration) -> HandlerResult {
    let query = volume_query(&request.params, request.scope()?, request.now, step)?;
    let volume = state.frontend.volume(query).await?;

    let flags = EncodingFlags::from_headers(&request.parts.headers);
    response::query::respond(request.responder(), volume, flags, StatsDetail::Totals).await
}

fn stats_json(stats: &IndexStats) -> serde_json::Value {
    let IndexStats { streams, chunks, bytes, entries } = stats;
    json!({ "streams": streams, "chunks": chunks, "bytes": bytes, "entries": entries })
}

fn stats_request(params: &Params, scope: Scope, now: Timestamp) -> Result<MetadataRequest> {
    let range = parse::checked_bounds(params, now)?;
    let selectors = vec![params.first("query").to_owned()];
    let Scope { tenant, policy } = scope;
    Ok(MetadataRequest { tenant, policy, range, selectors })
}

/// Parses the parameters of a volume query. A `step` of zero requests one total for the whole range. A missing
/// `limit` becomes 0, which selects the tenant's limit.
fn volume_query(params: &Params, scope: Scope, now: Timestamp, step: Duration) -> Result<VolumeQuery> {
    let TimeRange { start, end } = parse::checked_bounds(params, now)?;
    let limit = match params.first("limit") {
        "" => 0,
        text => time::atoi(text)?,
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
        step: nanos(step),
        limit,
        target_labels: labels.map(str::to_owned).collect(),
        by_name,
        requester: Default::default(),
    })
}
