//! OpenTelemetry log ingestion over OTLP/HTTP and OTLP/gRPC.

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
use skald_model::{Error, Kind, TenantId};

use self::format::declared_format;
use super::state::{PushState, decode_with_budget, memory_bytes};
use crate::body::budget::BodyReservation;
use crate::request::context::RequestContext;

pub(crate) use self::format::{DEFAULT_HTTP_PATH, HTTP_PATH};
pub(crate) use self::response::encode_errors;

/// The path of OTLP/gRPC. Clients cannot add a prefix to it.
pub const GRPC_PATH: &str = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";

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
    let loki_strict = state.limits.for_tenant(&tenant).loki_strict;
    let (body, mut reservation) = state.read_body(&request).await?;
    let compression = Compression::for_request(&request.parts.headers, &body)?;
    let message = state.decompress(&mut reservation, body, compression).await?;

    let format = match declared_format(&request.parts.headers) {
        Err(error) if !loki_strict => Format::detect(&message).ok_or(error)?,
        declared => declared?,
    };
    if message.is_empty() && format == Format::Json && compression.is_some() {
        // Unlike an empty body, this is a sign of truncation.
        return Err(Error::invalid("EOF").into());
    }

    let is_loki_push = format == Format::Json
        && memchr::memmem::find(&message[..message.len().min(32)], br#""streams""#).is_some();
    if is_loki_push && !loki_strict {
        return Err(Error::invalid("body is a Loki push, not OTLP; send it to /loki/api/v1/push").into());
    }

    let partial = Export { tenant, message, format, reservation }.store(&state).await?;
    match partial {
        None if loki_strict => Err(no_streams_error().into()),
        Some(PartialSuccess { rejected_log_records: 0, .. }) if loki_strict => Ok(no_content()),
        Some(partial) if loki_strict => Err(Error::invalid(partial.error_message).into()),
        partial => {
            let body = partial.unwrap_or_default().into_export_response(format);
            Ok((StatusCode::OK, [(header::CONTENT_TYPE, format.media_type())], body).into_response())
        }
    }
}

/// `LogsService.Export`
pub(crate) async fn export_grpc(state: PushState, request: RequestContext) -> HandlerResult {
    let tenant = request.tenant()?;
    let (frame, mut reservation) = state.read_body(&request).await?;
    let (body, compression) = grpc::unframe(&request.parts.headers, &frame)?;
    drop(frame);
    let message = state.decompress(&mut reservation, body, compression).await?;

    let format = Format::Protobuf;
    let partial = Export { tenant, message, format, reservation }.store(&state).await?;
    Ok(grpc::response(&partial.unwrap_or_default().into_export_response(format)))
}

impl Export {
    /// Stores the valid records and reports the others. Returns `None` if the request is empty.
    async fn store(self, state: &PushState) -> Result<Option<PartialSuccess>, Error> {
        let Self { tenant, message, format, mut reservation } = self;
        let limits = state.limits.for_tenant(&tenant);
        let rules = state.otlp_rules.get_or_compile(&limits);
        let budget = DecodeBudget::from_limits(&limits);
        // The estimate is generous, so only the decoder can tell that a request does not fit.
        let estimate = otlp::estimate_decode_bytes(message.len()).min(reservation.max_growth_bytes());
        let work = move |budget| otlp::decode(format, &message, &rules, budget);
        let Decoded { mut push, mut partial, has_records } =
            decode_with_budget(&mut reservation, estimate, budget, work).await?;
        reservation.resize(memory_bytes(&push)).await?;
        if push.streams.is_empty() {
            return Ok((has_records || partial != PartialSuccess::default()).then_some(partial));
        }
        state.arrival.fill_missing(&mut push.entries.refs, state.clock.now());
        let records = push.entries.refs.len();
        let (rejected, error) = match state.distributor.push(&tenant, push).await {
            Ok(rejections) => (rejections.iter().count(), rejections.to_error()),
            Err(error) if is_blocked_silently(&error) => (records, Some(error)),
            Err(error) => return Err(error),
        };
        match error {
            None => {}
            Some(error)
                if error.kind == Kind::InvalidArgument
                    || is_blocked_silently(&error) && !limits.loki_strict =>
            {
                partial.reject(rejected as u64, format_args!("{error}"));
            }
            // OTLP can only retry the entire request. Stored records are then deduplicated if they have a time.
            Some(error) => return Err(error),
        }
        Ok(Some(partial))
    }
}

/// Returns `true` if ingestion is blocked with a 2xx status such as Loki's 260, which OTLP does not have.
fn is_blocked_silently(error: &Error) -> bool {
    matches!(error.kind, Kind::Blocked(200..300))
}
