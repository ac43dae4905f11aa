//! The steps that all push formats share.

use std::sync::Arc;

use bytes::Bytes;
use skald_formats::arrival::ArrivalClock;
use skald_formats::budget::{DecodeBudget, DecodeError, SizeLimit};
use skald_formats::compression::Compression;
use skald_formats::otlp::RuleCache;
use skald_http::config::Config;
use skald_model::{Error, Push, PushStream, TenantId, TenantLimits};
use skald_rpc::{Distributor, Rejections};
use skald_runtime::Clock;

use super::decompress::decompress;
use super::rejections;
use crate::body::budget::{BodyBudget, BodyReservation};
use crate::request::context::RequestContext;

/// Added to the estimate of a decoder's memory, for what does not depend on the size of the body.
pub(super) const DECODE_OVERHEAD_BYTES: usize = 4096;

/// Shared state of the push handlers.
#[derive(Clone)]
pub(crate) struct PushState {
    pub(crate) config: Arc<Config>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) arrival: Arc<ArrivalClock>,
    pub(crate) limits: Arc<dyn TenantLimits>,
    pub(crate) distributor: Arc<dyn Distributor>,
    pub(crate) budget: Arc<BodyBudget>,
    pub(crate) otlp_rules: Arc<RuleCache>,
}

/// A body that is not yet decoded, and the reservation that accounts for it.
pub(super) struct RawBody {
    pub(super) body: Bytes,
    pub(super) reservation: BodyReservation,
}

impl PushState {
    #[tracing::instrument(name = "api::read_body", level = "trace", skip_all)]
    pub(super) async fn read_body(&self, request: &RequestContext) -> Result<RawBody, Error> {
        let mut reservation = self.budget.empty_reservation();
        let limit = SizeLimit {
            bytes: self.config.max_recv_msg_size,
            setting: Some("distributor.max_recv_msg_size"),
        };
        let body = reservation.read_body(&request.parts.headers, request.take_body(), limit).await?;
        Ok(RawBody { body, reservation })
    }

    /// Reads the body, and decompresses it as its headers or its first bytes say.
    pub(super) async fn read_decompressed(&self, request: &RequestContext) -> Result<RawBody, Error> {
        let RawBody { body, mut reservation } = self.read_body(request).await?;
        let compression = Compression::for_request(&request.parts.headers, &body)?;
        let body = self.decompress(&mut reservation, body, compression).await?;
        Ok(RawBody { body, reservation })
    }

    #[tracing::instrument(name = "api::decompress", level = "trace", skip_all)]
    pub(super) async fn decompress(
        &self,
        reservation: &mut BodyReservation,
        body: Bytes,
        compression: Option<Compression>,
    ) -> Result<Bytes, Error> {
        match compression {
            Some(compression) => decompress(reservation, body, compression, self.decompressed_limit()).await,
            None => Ok(body),
        }
    }

    /// Passes `push` to the distributor, and notes the entries that it rejects.
    pub(super) async fn distribute(
        &self,
        request: &RequestContext,
        tenant: &TenantId,
        push: Push,
        reservation: &mut BodyReservation,
    ) -> Result<Rejections, Error> {
        let limits = self.limits.for_tenant(tenant);
        if limits.mask_credentials || !limits.ingestion_rules.is_empty() {
            // Rules copy the masked lines, and then the batch. The cap keeps them from making a push too large.
            let copies = (2 * push.entries.memory_bytes()).min(reservation.max_growth_bytes());
            reservation.resize(reservation.bytes() + copies).await?;
        }

        let lines = push.entries.refs.len();
        let result = self.distributor.push(tenant, push).await;
        match &result {
            Ok(rejections) => rejections::note_entries(request, rejections),
            Err(error) => rejections::note_refusal(request, lines, error),
        }
        result
    }

    pub(super) fn decompressed_limit(&self) -> SizeLimit {
        SizeLimit {
            bytes: self.config.max_decompressed_size,
            setting: Some("distributor.max_decompressed_size"),
        }
    }
}

/// Runs `decode` with a budget of `estimate` bytes, added to `reservation`. If the decoder exceeds its
/// budget, grows the reservation and retries from scratch.
#[tracing::instrument(name = "formats::decode", level = "trace", skip_all)]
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
        // The job must own `decode`, and hands it back for the next attempt.
        let (result, returned_decode) = reservation.run_cpu_bound(move || (decode(budget), decode)).await?;
        match result {
            Ok(decoded) => return Ok(decoded),
            Err(DecodeError::Invalid(error)) => return Err(*error),
            Err(DecodeError::BudgetExceeded) => bytes = reservation.next_retry_size(base, bytes)?,
        }
        decode = returned_decode;
    }
}

/// Returns the memory usage of a decoded push, in bytes.
pub(super) fn memory_bytes(push: &Push) -> usize {
    push.entries.memory_bytes() + push.streams.len() * size_of::<PushStream>()
}
