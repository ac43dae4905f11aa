//! Loki's push endpoints.

use http::StatusCode;
use skald_http::config::IMPORT_HEADER;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::response::no_content;
use skald_model::Push;

use super::decode_budget::DecodeBudget;
use super::encoding::{self, Format};
use super::malformed::MalformedRecords;
use super::report::{self, PushLayout};
use super::state::{PushState, decode_with_budget, memory_bytes, no_streams_error};
use super::{json, protobuf};
use crate::request::context::RequestContext;

/// `POST /loki/api/v1/push`
pub(crate) async fn push_v1(state: PushState, request: RequestContext) -> HandlerResult {
    push(state, request, json::ApiVersion::V1).await
}

/// `POST /api/prom/push`
pub(crate) async fn push_legacy(state: PushState, request: RequestContext) -> HandlerResult {
    push(state, request, json::ApiVersion::Legacy).await
}

async fn push(state: PushState, request: RequestContext, version: json::ApiVersion) -> HandlerResult {
    let tenant = request.tenant()?;
    let imported = request.parts.headers.get(IMPORT_HEADER).is_some_and(|value| value == "true");
    if imported && !state.config.imports_allowed {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "imports are disabled because authentication is not configured; set auth.file or auth.imports_open",
        ));
    }
    let (body, mut reservation) = state.read_body(&request).await?;
    let (format, compression) = encoding::parse_headers(&request.parts.headers)?;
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
    let layout = report::is_requested(&request.parts.headers).then(|| PushLayout::new(&push));
    let rejections = state.distributor.push(&tenant, Push { imported, ..push }).await?;
    let Some(error) = malformed.to_error(rejections.to_error()) else { return Ok(no_content()) };
    match layout {
        Some(layout) => Ok(report::response(error, layout.report(&rejections, &malformed))),
        None => Err(error.into()),
    }
}
