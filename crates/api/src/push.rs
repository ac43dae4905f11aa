//! Push handlers: decode an HTTP request and pass it to [`Distributor::push`].
//!
//! All formats go through the same steps: read, decompress, decode. Each step reserves memory from
//! `distributor.max_inflight_bytes` before allocating it. Large bodies are decompressed and decoded on a work
//! pool.

pub mod arrival;
pub mod decode_budget;
pub(crate) mod decompress;
pub(crate) mod documents;
pub mod encoding;
pub mod json;
pub mod malformed;
mod metadata;
pub mod otlp;
pub mod protobuf;
mod report;
mod utf8;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use skald_model::{EntryRef, Error, Kind, Push, PushStream, TenantLimits, Timestamp};
use skald_rpc::Distributor;

use self::arrival::ArrivalClock;
use self::decode_budget::{DecodeBudget, DecodeError};
use self::decompress::decompress;
use self::encoding::{Compression, Format};
use self::malformed::MalformedRecords;
use self::report::PushLayout;
use crate::body::BodyLimit;
use crate::body::budget::{BodyBudget, BodyReservation};
use crate::config::Config;
use crate::error::{ApiError, HandlerResult};
use crate::tenant::request_tenant;

/// The timestamp that Loki assigns to an entry without one: Go's zero time, 0001-01-01, which as 64-bit
/// nanoseconds wraps around to a date in 1754.
pub const NO_TIMESTAMP: Timestamp = -6_795_364_578_871_345_152;

/// Header that marks a push as an import from another store: `X-Skald-Import: true`.
pub const IMPORT_HEADER: &str = "x-skald-import";

/// Shared state of the push handlers.
#[derive(Clone)]
pub(crate) struct PushState {
    pub(crate) config: Arc<Config>,
    pub(crate) arrival: Arc<ArrivalClock>,
    pub(crate) limits: Arc<dyn TenantLimits>,
    pub(crate) distributor: Arc<dyn Distributor>,
    pub(crate) budget: Arc<BodyBudget>,
    pub(crate) otlp_rules: Arc<otlp::RuleCache>,
}

impl PushState {
    /// Reads the raw body and returns it with its memory reservation.
    async fn read_body(&self, headers: &HeaderMap, body: Body) -> Result<(Bytes, BodyReservation), Error> {
        let mut reservation = self.budget.empty_reservation();
        let limit =
            BodyLimit { bytes: self.config.max_recv_msg_size, setting: "distributor.max_recv_msg_size" };
        let body = reservation.read_body(headers, body, limit).await?;
        Ok((body, reservation))
    }

    async fn decompress(
        &self,
        reservation: &mut BodyReservation,
        body: Bytes,
        compression: Compression,
    ) -> Result<Bytes, Error> {
        decompress(reservation, body, compression, self.config.max_decompressed_size).await
    }
}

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

/// Runs `decode` with a budget of `estimate` bytes, added to `reservation`. If the decoder exceeds its
/// budget, grows the reservation and retries from scratch.
async fn decode_with_budget<T: Send + 'static>(
    reservation: &mut BodyReservation,
    estimate: usize,
    budget: DecodeBudget,
    mut decode: impl Fn(DecodeBudget) -> Result<T, DecodeError> + Send + 'static,
) -> Result<T, Error> {
    let base = reservation.bytes();
    let mut bytes = estimate;
    loop {
        reservation.grow_to(base + bytes).await?;
        let budget = DecodeBudget { remaining_bytes: bytes, ..budget };
        let (result, decoder) = reservation.run_cpu_bound(move || (decode(budget), decode)).await?;
        match result {
            Ok(decoded) => return Ok(decoded),
            Err(DecodeError::Invalid(error)) => return Err(*error),
            Err(DecodeError::BudgetExceeded) => bytes = reservation.next_retry_size(base, bytes)?,
        }
        decode = decoder;
    }
}

/// Returns the memory usage of a decoded push, in bytes.
fn memory_bytes(push: &Push) -> usize {
    push.entries.memory_bytes() + push.streams.len() * size_of::<PushStream>()
}

/// Returns the memory that a decoded push uses in addition to its body, in bytes. Each entry needs an
/// `EntryRef`, which locates its line in the body, and each stream needs a `PushStream`.
fn overhead_bytes(entries: usize, streams: usize) -> usize {
    entries * size_of::<EntryRef>() + streams * size_of::<PushStream>()
}

/// Returns the maximum [`overhead_bytes`] allowed for a body of `body_bytes`.
///
/// An empty protobuf entry takes two bytes in the body but needs a whole `EntryRef`, so without this limit a
/// body of empty entries would expand to 12 times its size. Real pushes stay far below the limit, because the
/// timestamp of each entry alone takes about 12 bytes of the body.
fn max_overhead_bytes(body_bytes: usize) -> usize {
    body_bytes * 4 + (1 << 20)
}

/// Returns Loki's error for a push without streams.
pub(crate) fn no_streams_error() -> Error {
    Error::new(Kind::Unprocessable, "error at least one valid stream is required for ingestion")
}

pub(crate) fn no_content() -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
