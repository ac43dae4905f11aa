//! Encodes responses off the async threads, and within the query memory budget.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use serde::Serialize;
use skald_http::error::HandlerResult;
use skald_http::response::with_content_type;
use skald_model::{Cancellation, Error, LabelPolicy, Result, TenantId};
use skald_rpc::memory::{QueryMemory, QueryReservation, RequestMemory, SMALL_RESULT_BYTES};
use skald_runtime::pool::WorkPool;

use super::chunks::{BodyWriter, CHUNK_BYTES, Progress};

/// The media type of Loki's query results.
pub(crate) const JSON_MEDIA_TYPE: &str = "application/json; charset=UTF-8";
/// The least by which a [`ChargedBuffer`] grows.
const MIN_GROWTH_BYTES: usize = 4 << 10;

/// Encodes the response to one request.
#[derive(Clone)]
pub(crate) struct Responder {
    tenant: TenantId,
    pub(super) policy: LabelPolicy,
    budget: QueryMemory,
    pool: Arc<WorkPool>,
    /// Covers a result that is built in memory, and its JSON.
    pub(crate) memory: RequestMemory,
}

/// What it takes to stream a result.
#[derive(Clone, Copy)]
pub(crate) struct Cost {
    /// The approximate size of the result, in bytes.
    pub(crate) result_bytes: usize,
    /// The memory of the writer that no other reservation covers, in bytes.
    pub(crate) unreserved_bytes: usize,
}

/// A body that is not complete yet.
struct Unfinished {
    writer: Box<dyn BodyWriter>,
    _reservation: QueryReservation,
}

/// A part of a body, and what remains to be encoded after it.
struct Chunk {
    bytes: Bytes,
    rest: Option<Unfinished>,
}

/// A buffer that reserves memory before it grows, and holds it until the client has read the body.
struct ChargedBuffer {
    bytes: Vec<u8>,
    memory: RequestMemory,
    cancellation: Cancellation,
}

impl Responder {
    pub(crate) fn new(
        tenant: TenantId,
        policy: LabelPolicy,
        budget: &QueryMemory,
        pool: Arc<WorkPool>,
    ) -> Self {
        Self {
            memory: RequestMemory::new(budget.new_tenant_reservation(&tenant)),
            tenant,
            policy,
            budget: budget.clone(),
            pool,
        }
    }

    /// Responds with `result` as JSON.
    pub(crate) async fn json(&self, result: impl Serialize + Send + 'static) -> HandlerResult {
        let memory = self.memory.clone();
        let body = self.encode(move || ChargedBuffer::serialize(&result, memory)).await?;
        Ok(with_content_type(body, JSON_MEDIA_TYPE))
    }

    /// Responds with the chunks of the writer that `build` returns. Each is encoded when the client is ready for it.
    pub(crate) async fn stream<W: BodyWriter>(
        &self,
        content_type: &'static str,
        cost: Cost,
        build: impl FnOnce() -> W + Send + 'static,
    ) -> HandlerResult {
        let reservation = self.reserve(cost).await?;
        let start = move || Unfinished { writer: Box::new(build()), _reservation: reservation }.next_chunk();

        let is_small = cost.result_bytes <= CHUNK_BYTES;
        let first = if is_small { start()? } else { self.encode(start).await? };
        Ok(with_content_type(self.body(first), content_type))
    }

    /// Reserves the memory for streaming a result.
    pub(crate) async fn reserve(&self, cost: Cost) -> Result<QueryReservation> {
        let mut reservation = self.budget.new_tenant_reservation(&self.tenant);
        let bytes = cost.unreserved_bytes + cost.result_bytes.min(2 * CHUNK_BYTES);
        if bytes > SMALL_RESULT_BYTES {
            reservation.resize(bytes).await?;
        }
        Ok(reservation)
    }

    /// Runs one short step of encoding on the pool.
    pub(crate) async fn encode<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.pool.run_for(&self.tenant, move |_| work()).await
    }

    fn body(&self, first: Chunk) -> Body {
        if first.rest.is_none() {
            return Body::from(first.bytes);
        }

        let later = stream::try_unfold((self.clone(), first.rest), |(responder, rest)| async move {
            let Some(rest) = rest else { return Ok::<_, Error>(None) };
            let Chunk { bytes, rest } = responder.encode(move || rest.next_chunk()).await?;
            Ok(Some((bytes, (responder, rest))))
        });
        Body::from_stream(stream::iter([Ok(first.bytes)]).chain(later))
    }
}

impl Unfinished {
    fn next_chunk(mut self) -> Result<Chunk> {
        let mut bytes = Vec::new();
        let rest = match self.writer.write_chunk(&mut bytes)? {
            Progress::Unfinished => Some(self),
            Progress::Complete => None,
        };
        Ok(Chunk { bytes: bytes.into(), rest })
    }
}

impl ChargedBuffer {
    fn serialize(result: &impl Serialize, memory: RequestMemory) -> Result<Bytes> {
        let mut buffer = Self { bytes: Vec::new(), memory, cancellation: Cancellation::current() };
        if let Err(error) = serde_json::to_writer(&mut buffer, result) {
            // An error of `grow` comes back inside an I/O error.
            let own_error = io::Error::from(error).downcast();
            return Err(own_error.unwrap_or_else(|other| Error::internal(other.to_string())));
        }
        Ok(Bytes::from_owner(buffer))
    }

    #[cold]
    fn grow(&mut self, needed: usize) -> Result<()> {
        self.cancellation.check()?;
        let growth = needed.max(self.bytes.len() / 2).max(MIN_GROWTH_BYTES);
        self.memory.charge(growth)?;
        self.bytes.reserve_exact(growth);
        Ok(())
    }
}

impl io::Write for ChargedBuffer {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.bytes.len() + data.len() > self.bytes.capacity() {
            self.grow(data.len()).map_err(io::Error::other)?;
        }
        self.bytes.extend_from_slice(data);
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsRef<[u8]> for ChargedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
