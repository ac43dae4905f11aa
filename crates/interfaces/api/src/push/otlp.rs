//! OpenTelemetry log ingestion over OTLP/HTTP and OTLP/gRPC.
//!
//! By default, responses follow the OTLP specification: invalid records are reported as a *partial success*. A
//! tenant with strict decoding gets Loki's responses over HTTP instead.

mod format;
mod grpc;
mod response;
mod status;

use axum::response::IntoResponse as _;
use bytes::Bytes;
use http::{StatusCode, header};
use skald_formats::budget::DecodeBudget;
use skald_formats::compression::Compression;
use skald_formats::loki::no_streams_error;
use skald_formats::otlp::{self, Decoded, Format, PartialSuccess};
use skald_http::error::HandlerResult;
use skald_http::response::no_content;
use skald_ingestion_rules::credentials;
use skald_model::limits::PushDecoding;
use skald_model::{Error, Kind, TenantId};

use self::format::declared_format;
use super::rejections::{MALFORMED, note};
use super::state::{PushState, RawBody, decode_with_budget, memory_bytes};
use crate::body::budget::BodyReservation;
use crate::request::context::RequestContext;

pub(crate) use self::format::{DEFAULT_HTTP_PATH, HTTP_PATH};
pub(crate) use self::response::encode_errors;

/// The path of OTLP/gRPC. Clients cannot add a prefix to it.
pub const GRPC_PATH: &str = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";

/// The part of a JSON body that is searched for the first key of a Loki push.
const SNIFFED_BYTES: usize = 32;

/// An export request whose body has been read and decompressed.
struct Export {
    tenant: TenantId,
    message: Bytes,
    format: Format,
    reservation: BodyReservation,
}

/// `POST /otlp/v1/logs`
pub(crate) async fn export_http(state: PushState, request: RequestContext) -> HandlerResult {
    let tenant = request.tenant()?;
    let is_strict = state.limits.for_tenant(&tenant).behavior.decoding == PushDecoding::Strict;
    let RawBody { body, mut reservation } = state.read_body(&request).await?;
    let compression = Compression::for_request(&request.parts.headers, &body)?;
    let message = state.decompress(&mut reservation, body, compression).await?;

    let format = match declared_format(&request.parts.headers) {
        Err(error) if !is_strict => Format::detect(&message).ok_or(error)?,
        declared => declared?,
    };
    if message.is_empty() && format == Format::Json && compression.is_some() {
        // An empty body is valid, but compressed JSON that expands to nothing was probably truncated.
        return Err(Error::invalid("EOF").into());
    }

    let is_loki_push = format == Format::Json && starts_like_loki_push(&message);
    if is_loki_push && !is_strict {
        return Err(Error::invalid("body is a Loki push, not OTLP; send it to /loki/api/v1/push").into());
    }

    let partial = Export { tenant, message, format, reservation }.store(&state, &request).await?;
    if is_strict {
        return loki_response(partial);
    }
    let body = export_response(partial, format);
    Ok((StatusCode::OK, [(header::CONTENT_TYPE, format.media_type())], body).into_response())
}

/// Encodes the result of [`Export::store`]. Its message may quote attributes, and exporters log it.
fn export_response(partial: Option<PartialSuccess>, format: Format) -> Vec<u8> {
    let mut partial = partial.unwrap_or_default();
    partial.error_message = credentials::mask(&partial.error_message);
    partial.into_export_response(format)
}

/// Responds to the result of [`Export::store`] as Loki does: an empty request or any rejected record is an error.
fn loki_response(partial: Option<PartialSuccess>) -> HandlerResult {
    match partial {
        None => Err(no_streams_error().into()),
        Some(PartialSuccess { rejected_log_records: 0, .. }) => Ok(no_content()),
        Some(partial) => Err(Error::invalid(partial.error_message).into()),
    }
}

fn starts_like_loki_push(json: &[u8]) -> bool {
    let start = &json[..json.len().min(SNIFFED_BYTES)];
    memchr::memmem::find(start, br#""streams""#).is_some()
}

/// `LogsService.Export`
pub(crate) async fn export_grpc(state: PushState, request: RequestContext) -> HandlerResult {
    let tenant = request.tenant()?;
    let RawBody { body: frame, mut reservation } = state.read_body(&request).await?;
    let grpc::Unframed { body, compression } = grpc::unframe(&request.parts.headers, &frame)?;
    drop(frame);
    let message = state.decompress(&mut reservation, body, compression).await?;

    let format = Format::Protobuf;
    let partial = Export { tenant, message, format, reservation }.store(&state, &request).await?;
    Ok(grpc::response(&export_response(partial, format)))
}

impl Export {
    /// Stores the valid records and reports the others. Returns `None` if the request is empty.
    async fn store(
        self,
        state: &PushState,
        request: &RequestContext,
    ) -> Result<Option<PartialSuccess>, Error> {
        let Self { tenant, message, format, mut reservation } = self;
        let limits = state.limits.for_tenant(&tenant);
        let rules = state.otlp_rules.get_or_compile(&limits);
        let budget = DecodeBudget::from_limits(&limits);

        // The estimate is generous, so only the decoder can tell that a request does not fit.
        let estimate = otlp::estimate_decode_bytes(message.len()).min(reservation.max_growth_bytes());
        let Decoded { mut push, mut partial, has_records } =
            decode_with_budget(&mut reservation, estimate, budget, move |budget| {
                otlp::decode(format, &message, &rules, budget)
            })
            .await?;
        reservation.resize(memory_bytes(&push)).await?;
        if partial.rejected_log_records > 0 {
            note(request, MALFORMED, &partial.error_message);
        }

        if push.streams.is_empty() {
            let is_empty = !has_records && partial == PartialSuccess::default();
            return Ok(if is_empty { None } else { Some(partial) });
        }

        state.arrival.fill_missing(&mut push.entries.refs, state.clock.now());
        let sent = push.entries.refs.len();
        let (records, error) = match state.distribute(request, &tenant, push, &mut reservation).await {
            Ok(rejections) => (rejections.iter().count(), rejections.to_error()),
            Err(error) if is_blocked_silently(&error) => (sent, Some(error)),
            Err(error) => return Err(error),
        };
        let Some(error) = error else { return Ok(Some(partial)) };

        let is_tolerant = limits.behavior.decoding == PushDecoding::Tolerant;
        let is_partial_success =
            error.kind == Kind::InvalidArgument || (is_tolerant && is_blocked_silently(&error));
        if !is_partial_success {
            // OTLP can only retry the entire request. Stored records are then deduplicated if they have a time.
            return Err(error);
        }
        partial.reject(records as u64, format_args!("{error}"));
        Ok(Some(partial))
    }
}

/// Returns `true` if ingestion is blocked with a 2xx status such as Loki's 260, which OTLP does not have.
fn is_blocked_silently(error: &Error) -> bool {
    matches!(error.kind, Kind::Blocked(200..300))
}
