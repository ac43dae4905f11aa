//! Pushes: from a request to [`Distributor::push`].
//!
//! Every format takes the same way: the body is read, decompressed and decoded. Each of these
//! takes memory from `distributor.inflight_bytes_max` before it uses it, and works on a thread of its own if there is much
//! to do.

pub mod allowance;
pub(crate) mod documents;
pub mod encoding;
pub(crate) mod inflate;
pub mod json;
mod metadata;
pub mod otlp;
pub mod protobuf;
mod utf8;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use skald_model::{EntryRef, Error, Kind, Push, PushStream, TenantLimits, Timestamp};
use skald_rpc::Distributor;
use skald_runtime::Clock;

use self::allowance::{Allowance, Stop};
use self::encoding::{Compression, Format};
use self::inflate::inflate;
use crate::body::BodyLimit;
use crate::body::budget::{BodyBudget, BodyMemory};
use crate::config::Config;
use crate::error::{ApiError, HandlerResult};
use crate::tenant::tenant;

/// The timestamp that Loki gives an entry without a time: Go's zero time, 0001-01-01, which wraps around in 64 bits of
/// nanoseconds to some day of 1754.
pub const NO_TIMESTAMP: Timestamp = -6_795_364_578_871_345_152;

/// The header of pushes whose entries come from another store: `X-Skald-Import: true`.
pub const IMPORT: &str = "x-skald-import";

/// State of the handlers for pushes.
#[derive(Clone)]
pub(crate) struct PushState {
    pub(crate) config: Arc<Config>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) limits: Arc<dyn TenantLimits>,
    pub(crate) distributor: Arc<dyn Distributor>,
    pub(crate) budget: Arc<BodyBudget>,
    pub(crate) otlp_rules: Arc<otlp::RuleCache>,
}

impl PushState {
    /// Reads a body, as it came, and returns it with its memory.
    async fn read(&self, headers: &HeaderMap, body: Body) -> Result<(Bytes, BodyMemory), Error> {
        let mut memory = self.budget.reserve_none();
        let limit =
            BodyLimit { bytes: self.config.max_recv_msg_size, setting: "distributor.max_recv_msg_size" };
        let body = memory.read(headers, body, limit).await?;
        Ok((body, memory))
    }

    /// Decompresses a body.
    async fn inflate(
        &self,
        memory: &mut BodyMemory,
        body: Bytes,
        compression: Compression,
    ) -> Result<Bytes, Error> {
        inflate(memory, body, compression, self.config.max_decompressed_size).await
    }
}

/// `POST /loki/api/v1/push`
pub(crate) async fn push_v1(state: State<PushState>, request: Request) -> HandlerResult {
    push(state, request, json::Form::V1).await
}

/// `POST /api/prom/push`
pub(crate) async fn push_legacy(state: State<PushState>, request: Request) -> HandlerResult {
    push(state, request, json::Form::Legacy).await
}

async fn push(State(state): State<PushState>, request: Request, form: json::Form) -> HandlerResult {
    let (parts, body) = request.into_parts();
    let tenant = tenant(&parts.headers, &state.config)?;
    let imported = parts.headers.get(IMPORT).is_some_and(|value| value == "true");
    if imported && !state.config.imports_allowed {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "imports are not allowed, as this server does not know its users; set auth.file, or auth.imports_open",
        ));
    }
    let (body, mut memory) = state.read(&parts.headers, body).await?;
    let (format, compression) = encoding::of_headers(&parts.headers)?;
    let message = state.inflate(&mut memory, body, compression).await?;
    let (limit, allowance) = (state.config.max_decompressed_size, Allowance::of(&state.limits.of(&tenant)));
    let push = match format {
        Format::Json => {
            let usual = json::usual_bytes(message.len());
            let work = move |allowance| json::decode(&message, form, allowance);
            decode(&mut memory, usual, allowance, work).await?
        }
        Format::SnappyProtobuf => {
            let usual = protobuf::usual_bytes(encoding::unsnapped_len(&message).min(limit));
            let work = move |allowance| protobuf::decode_snappy(&message, limit, allowance);
            decode(&mut memory, usual, allowance, work).await?
        }
    };
    memory.set_to(memory_bytes(&push)).await?;
    if push.streams.is_empty() {
        return Err(no_streams().into());
    }
    state.distributor.push(&tenant, Push { imported, ..push }).await?;
    Ok(no_content())
}

/// Decodes a body that `memory` has. `decode` may take the `usual` bytes of memory. If it needs more, it begins anew with more.
async fn decode<T: Send + 'static>(
    memory: &mut BodyMemory,
    usual: usize,
    allowance: Allowance,
    mut decode: impl Fn(Allowance) -> Result<T, Stop> + Send + 'static,
) -> Result<T, Error> {
    let (before, mut bytes) = (memory.bytes(), usual);
    loop {
        memory.grow_to(before + bytes).await?;
        let allowance = Allowance { bytes, ..allowance };
        let (result, again) = memory.work(move || (decode(allowance), decode)).await?;
        match result {
            Ok(decoded) => return Ok(decoded),
            Err(Stop::Invalid(error)) => return Err(*error),
            Err(Stop::NoRoom) => bytes = memory.more_than(before, bytes)?,
        }
        decode = again;
    }
}

/// Returns the memory that a decoded push takes, in bytes.
fn memory_bytes(push: &Push) -> usize {
    push.entries.memory_bytes() + push.streams.len() * size_of::<PushStream>()
}

/// Returns the memory that so many entries and streams take besides the body of their push, in bytes.
fn overhead_bytes(entries: usize, streams: usize) -> usize {
    entries * size_of::<EntryRef>() + streams * size_of::<PushStream>()
}

/// Returns the most [`overhead_bytes`] that a push may have for a body of this size. Pushes from real clients stay far
/// below, since a timestamp alone takes twelve bytes. Without a bound, a body of empty entries would take a dozen times
/// its size.
fn overhead_bytes_max(body_bytes: usize) -> usize {
    body_bytes * 4 + (1 << 20)
}

/// Returns the refusal of a push without streams.
pub(crate) fn no_streams() -> Error {
    Error::new(Kind::Unprocessable, "error at least one valid stream is required for ingestion")
}

fn no_content() -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
