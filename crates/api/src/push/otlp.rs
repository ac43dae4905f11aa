//! OpenTelemetry log ingestion over OTLP/HTTP and OTLP/gRPC, with Loki's mapping of records to entries.
//!
//! By default, selected resource attributes become labels, and all other resource, scope and record
//! attributes become structured metadata. The tenant's `otlp_config` can override this. The body of a record
//! becomes the line.
//!
//! An invalid record never fails its request. The response counts it in `partial_success`, and exporters do
//! not retry it. See <https://opentelemetry.io/docs/specs/otlp/>.

mod decode;
mod format;
mod grpc;
mod json;
mod response;
pub(super) mod rules;
mod status;
mod value;

use axum::response::IntoResponse as _;
use bytes::Bytes;
use http::{HeaderMap, StatusCode, header};
use skald_http::error::HandlerResult;
use skald_http::response::no_content;
use skald_model::{Error, Kind, TenantId};

use self::decode::Decoded;
use self::format::Format;
use self::response::PartialSuccess;
use super::decode_budget::DecodeBudget;
use super::encoding::Compression;
use super::state::{PushState, decode_with_budget, memory_bytes, no_streams_error};
use crate::body::budget::BodyReservation;
use crate::request::context::RequestContext;

pub(crate) use self::format::HTTP_PATH;
pub(crate) use self::response::encode_errors;

/// The path of OTLP/gRPC. Clients cannot add a prefix to it.
pub const GRPC_PATH: &str = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";

/// An export request whose body has been read.
struct Export {
    tenant: TenantId,
    body: Bytes,
    format: Format,
    compression: Compression,
    reservation: BodyReservation,
}

/// `POST /otlp/v1/logs`
pub(crate) async fn export_http(state: PushState, request: RequestContext) -> HandlerResult {
    let tenant = request.tenant()?;
    let (body, reservation) = state.read_body(&request).await?;
    let (format, compression) =
        (Format::from_headers(&request.parts.headers)?, compression(&request.parts.headers)?);
    let loki_strict = state.limits.for_tenant(&tenant).loki_strict;
    let partial = Export { tenant, body, format, compression, reservation }.store(&state).await?;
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
    let (frame, reservation) = state.read_body(&request).await?;
    let (body, compression) = grpc::unframe(&request.parts.headers, &frame)?;
    drop(frame);
    let format = Format::Protobuf;
    let partial = Export { tenant, body, format, compression, reservation }.store(&state).await?;
    Ok(grpc::response(&partial.unwrap_or_default().into_export_response(format)))
}

impl Export {
    /// Stores the valid records and reports the others. Returns `None` if the request is empty.
    async fn store(self, state: &PushState) -> Result<Option<PartialSuccess>, Error> {
        let Self { tenant, body, format, compression, mut reservation } = self;
        let message = state.decompress(&mut reservation, body, compression).await?;
        if message.is_empty() && format == Format::Json && compression != Compression::None {
            // Unlike an empty body, this is a sign of truncation.
            return Err(Error::invalid("EOF"));
        }
        let limits = state.limits.for_tenant(&tenant);
        let (rules, budget) = (state.otlp_rules.get_or_compile(&limits), DecodeBudget::from_limits(&limits));
        // The estimate is generous, so only the decoder can tell that a request does not fit.
        let estimate = decode::estimate_decode_bytes(message.len()).min(reservation.max_growth_bytes());
        let work = move |budget| decode::decode(format, &message, &rules, budget);
        let Decoded { mut push, mut partial, has_records } =
            decode_with_budget(&mut reservation, estimate, budget, work).await?;
        reservation.resize(memory_bytes(&push)).await?;
        if push.streams.is_empty() {
            return Ok((has_records || partial != PartialSuccess::default()).then_some(partial));
        }
        state.arrival.fill_missing(&mut push.entries.refs);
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

fn compression(headers: &HeaderMap) -> Result<Compression, Error> {
    match headers.get(header::CONTENT_ENCODING).map_or(&b""[..], |v| v.as_bytes()) {
        b"" | b"identity" => Ok(Compression::None),
        b"gzip" => Ok(Compression::Gzip),
        b"deflate" => Ok(Compression::Zlib),
        b"zstd" => Ok(Compression::Zstd),
        b"lz4" => Ok(Compression::Lz4),
        other => {
            let other = String::from_utf8_lossy(other);
            Err(Error::invalid(format!("Content-Encoding \"{other}\" not supported")))
        }
    }
}

#[cfg(test)]
mod tests;
