//! Loki's push endpoints.
//!
//! By default, decoding is tolerant: Skald detects the format of a body and fills in missing timestamps. With
//! *strict* decoding, a tenant gets Loki's behavior instead. An *import* is a push that carries the import header.
//! Strict pushes and imports are taken *verbatim*, which means that Skald does not adjust their entries.

use http::{HeaderMap, StatusCode, header};
use skald_formats::budget::DecodeBudget;
use skald_formats::compression::Compression;
use skald_formats::loki::{ApiVersion, Decoded, Decoder, Format, MalformedRecords};
use skald_http::config::IMPORT_HEADER;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::media_type::media_type;
use skald_http::response::no_content;
use skald_model::limits::PushDecoding;
use skald_model::{Error, Push, TenantId};

use super::rejections::{MALFORMED, note};
use super::report::{self, PushLayout};
use super::state::{PushState, RawBody, decode_with_budget, memory_bytes};
use crate::body::budget::BodyReservation;
use crate::request::context::RequestContext;

/// `POST /loki/api/v1/push`
pub(crate) async fn push_v1(state: PushState, request: RequestContext) -> HandlerResult {
    push(state, request, ApiVersion::V1).await
}

/// `POST /api/prom/push`
pub(crate) async fn push_legacy(state: PushState, request: RequestContext) -> HandlerResult {
    push(state, request, ApiVersion::Legacy).await
}

async fn push(state: PushState, request: RequestContext, version: ApiVersion) -> HandlerResult {
    let tenant = request.tenant()?;
    let imported = is_import(&state, &request.parts.headers)?;

    let headers = &request.parts.headers;
    let limits = state.limits.for_tenant(&tenant);
    let RawBody { body, mut reservation } = state.read_body(&request).await?;
    let is_strict = limits.behavior.decoding == PushDecoding::Strict;
    let compression =
        if is_strict { strict_compression(headers)? } else { Compression::for_loki_request(headers, &body)? };
    let message = state.decompress(&mut reservation, body, compression).await?;

    let mut decoder = Decoder::for_request(headers, &message, version, state.decompressed_limit());
    if is_strict {
        decoder = Decoder { format: strict_format(headers)?, decoding: PushDecoding::Strict, ..decoder };
    }
    let is_verbatim = is_strict || imported;
    decoder.keeps_repetitions &= !is_verbatim;

    let estimate = decoder.estimate_bytes(&message);
    let budget = DecodeBudget::from_limits(&limits);
    let Decoded { mut push, malformed } =
        decode_with_budget(&mut reservation, estimate, budget, move |budget| {
            decoder.decode(&message, budget)
        })
        .await?;
    reservation.resize(memory_bytes(&push)).await?;
    if !is_verbatim {
        state.arrival.fill_missing(&mut push.entries.refs, state.clock.now());
    }

    let is_history = headers.get(IMPORT_HEADER).is_some_and(|value| value == "true");
    store(&state, &request, &tenant, Push { imported, is_history, ..push }, &mut reservation, &malformed)
        .await
}

/// Returns whether the push is marked as an import, or 403 if it is and imports are disabled.
fn is_import(state: &PushState, headers: &HeaderMap) -> Result<bool, ApiError> {
    let imported = headers.get(IMPORT_HEADER).is_some_and(|value| value == "true" || value == "live");
    if imported && !state.config.imports_allowed {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "imports are disabled because authentication is not configured; set auth.file or auth.imports_open",
        ));
    }
    Ok(imported)
}

/// Passes `push` to the distributor, and reports the entries that were malformed or rejected.
async fn store(
    state: &PushState,
    request: &RequestContext,
    tenant: &TenantId,
    push: Push,
    reservation: &mut BodyReservation,
    malformed: &MalformedRecords,
) -> HandlerResult {
    let layout = report::is_requested(&request.parts.headers).then(|| PushLayout::new(&push));
    let rejections = state.distribute(request, tenant, push, reservation).await?;
    if let Some(error) = malformed.to_error(None) {
        note(request, MALFORMED, &error.message);
    }

    let Some(error) = malformed.to_error(rejections.to_error()) else { return Ok(no_content()) };
    match layout {
        Some(layout) => Ok(report::response(error, layout.report(&rejections, malformed))),
        None => Err(error.into()),
    }
}

/// Parses `Content-Encoding` as Loki does.
fn strict_compression(headers: &HeaderMap) -> Result<Option<Compression>, Error> {
    match headers.get(header::CONTENT_ENCODING).map_or(&b""[..], |value| value.as_bytes()) {
        b"" | b"snappy" => Ok(None),
        b"gzip" => Ok(Some(Compression::Gzip)),
        b"deflate" => Ok(Some(Compression::Deflate)),
        other => {
            let other = String::from_utf8_lossy(other);
            Err(Error::invalid(format!("Content-Encoding \"{other}\" not supported")))
        }
    }
}

/// Parses `Content-Type` as Loki does.
fn strict_format(headers: &HeaderMap) -> Result<Format, Error> {
    match media_type(headers)?.as_str() {
        "application/json" => Ok(Format::Json),
        _ => Ok(Format::SnappyProtobuf),
    }
}
