//! The steps that all push formats share.

use std::sync::Arc;

use bytes::Bytes;
use skald_http::config::Config;
use skald_model::{Error, Kind, Push, PushStream, TenantLimits};
use skald_rpc::Distributor;

use super::arrival::ArrivalClock;
use super::decode_budget::{DecodeBudget, DecodeError};
use super::decompress::decompress;
use super::encoding::Compression;
use super::otlp::rules::RuleCache;
use crate::body::BodyLimit;
use crate::body::budget::{BodyBudget, BodyReservation};
use crate::request::context::RequestContext;

/// Shared state of the push handlers.
#[derive(Clone)]
pub(crate) struct PushState {
    pub(crate) config: Arc<Config>,
    pub(crate) arrival: Arc<ArrivalClock>,
    pub(crate) limits: Arc<dyn TenantLimits>,
    pub(crate) distributor: Arc<dyn Distributor>,
    pub(crate) budget: Arc<BodyBudget>,
    pub(crate) otlp_rules: Arc<RuleCache>,
}

impl PushState {
    /// Reads the raw body and returns it with its memory reservation.
    pub(super) async fn read_body(
        &self,
        request: &RequestContext,
    ) -> Result<(Bytes, BodyReservation), Error> {
        let mut reservation = self.budget.empty_reservation();
        let limit =
            BodyLimit { bytes: self.config.max_recv_msg_size, setting: "distributor.max_recv_msg_size" };
        let body = reservation.read_body(&request.parts.headers, request.take_body(), limit).await?;
        Ok((body, reservation))
    }

    pub(super) async fn decompress(
        &self,
        reservation: &mut BodyReservation,
        body: Bytes,
        compression: Compression,
    ) -> Result<Bytes, Error> {
        decompress(reservation, body, compression, self.config.max_decompressed_size).await
    }
}

/// Runs `decode` with a budget of `estimate` bytes, added to `reservation`. If the decoder exceeds its
/// budget, grows the reservation and retries from scratch.
pub(super) async fn decode_with_budget<T: Send + 'static>(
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
pub(super) fn memory_bytes(push: &Push) -> usize {
    push.entries.memory_bytes() + push.streams.len() * size_of::<PushStream>()
}

/// Returns Loki's error for a push without streams.
pub(crate) fn no_streams_error() -> Error {
    Error::new(Kind::Unprocessable, "error at least one valid stream is required for ingestion")
}
