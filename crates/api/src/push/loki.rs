//! Loki's push endpoints.

use axum::extract::{Request, State};
use http::StatusCode;
use skald_http::config::IMPORT_HEADER;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::response::no_content;
use skald_http::tenant::request_tenant;
use skald_model::Push;

use super::decode_budget::DecodeBudget;
use super::encoding::{self, Format};
use super::malformed::MalformedRecords;
use super::report::{self, PushLayout};
use super::state::{PushState, decode_with_budget, memory_bytes, no_streams_error};
use super::{json, protobuf};

/// `POST /loki/api/v1/push`
pub(crate) async fn push_v1(state: State<PushState>, request: Request) -> HandlerResult {
    push(state, request, json::ApiVersion::V1).await
}

/// `POST /api/prom/push`
pub(crate) async fn push_legacy(state: State<PushState>, request: Request) -> HandlerResult {
    push(state, request, json::ApiVersion::Legacy).await
}

async fn push(State(state): State<PushState>, request: Request, version: json::ApiVersion) -> HandlerResult {
    let (parts, body) = request.into_parts();
    let tenant = request_tenant(&parts.headers, &state.config)?;
    let imported = parts.headers.get(IMPORT_HEADER).is_some_and(|value| value == "true");
    if imported && !state.config.imports_allowed {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "imports are disabled because authentication is not configured; set auth.file or auth.imports_open",
        ));
    }
    let (body, mut reservation) = state.read_body(&parts.headers, body).await?;
    let (format, compression) = encoding::parse_headers(&parts.headers)?;
    let message = state.decompress(&mut reservation, body, compression).await?;
    let limit = state.config.max_decompressed_size;
    let limits = state.limits.for_tenant(&tenant);
    let is_lenient = !limits.loki_strict;
    let estimate = match format {
        Format::Json => json::estimate_decode_bytes(message.len()),
        Format::SnappyProtobuf => {
            protobuf::estimate_decode_bytes(encoding::snappy_decompressed_len(&message).min(limit))
        }
    };
    let work = move |budget| {
        let mut malformed = MalformedRecords::default();
        let collector = is_lenient.then_some(&mut malformed);
        let push = match format {
            Format::Json => json::decode(&message, version, collector, budget)?,
            Format::SnappyProtobuf => protobuf::decode_snappy(&message, limit, collector, budget)?,
        };
        Ok((push, malformed))
    };
    let budget = DecodeBudget::from_limits(&limits);
    let (mut push, malformed) = decode_with_budget(&mut reservation, estimate, budget, work).await?;
    reservation.resize(memory_bytes(&push)).await?;
    if push.streams.is_empty() {
        return Err(no_streams_error().into());
    }
    if is_lenient && !imported {
        state.arrival.fill_missing(&mut push.entries.refs);
    }
    let layout = report::is_requested(&parts.headers).then(|| PushLayout::new(&push));
    let rejections = state.distributor.push(&tenant, Push { imported, ..push }).await?;
    let Some(error) = malformed.to_error(rejections.to_error()) else { return Ok(no_content()) };
    match layout {
        Some(layout) => Ok(report::response(error, layout.report(&rejections, &malformed))),
        None => Err(error.into()),
    }
}
