//! The push endpoint for JSON lines, and the steps that it shares with those of Elasticsearch.

use std::sync::Arc;

use bytes::Bytes;
use skald_formats::budget::{DecodeBudget, DecodeError};
use skald_formats::documents::{DecodeContext, DocumentPush, FieldMapping, json_lines};
use skald_formats::loki::no_streams_error;
use skald_http::error::HandlerResult;
use skald_http::response::no_content;
use skald_model::{Error, TenantId};
use skald_rpc::Rejections;

use super::state::{DECODE_OVERHEAD_BYTES, PushState, RawBody, decode_with_budget};
use crate::body::budget::BodyReservation;
use crate::request::context::RequestContext;

/// `POST /insert/jsonline`
pub(crate) async fn push_json_lines(state: PushState, request: RequestContext) -> HandlerResult {
    let mut upload = Upload::read(&state, &request).await?;
    // `positions` maps each entry of `push` to its place in the body. `failed` collects the invalid documents.
    let (DocumentPush { push, positions }, mut failed) =
        upload.decode(upload.body.len(), json_lines::decode).await?;
    let total = positions.len() + failed.count();
    if total == 0 {
        return Err(no_streams_error().into());
    }

    let rejections = if positions.is_empty() {
        Rejections::default()
    } else {
        state.distribute(&request, &upload.tenant, push, &mut upload.reservation).await?
    };
    for (index, reason) in rejections.iter() {
        failed.add(positions.get(index).copied().unwrap_or_default(), || reason.description().to_owned());
    }

    match failed.into_error(total, rejections.to_error()) {
        Some(error) => Err(error.into()),
        None => Ok(no_content()),
    }
}

/// A request whose body has been read and decompressed.
pub(super) struct Upload {
    pub(super) tenant: TenantId,
    pub(super) body: Bytes,
    pub(super) context: Arc<DecodeContext>,
    /// Accounts for the body and everything decoded from it, until the upload is dropped.
    pub(super) reservation: BodyReservation,
}

impl Upload {
    pub(super) async fn read(state: &PushState, request: &RequestContext) -> Result<Self, Error> {
        let tenant = request.tenant()?;
        let limits = state.limits.for_tenant(&tenant);
        let mapping = FieldMapping::from_params(|name| request.params.first(name), &limits)?;

        let RawBody { body, reservation } = state.read_decompressed(request).await?;
        let context = Arc::new(DecodeContext {
            mapping,
            limits,
            arrival: state.arrival.clone(),
            now: state.clock.now(),
        });
        Ok(Self { tenant, body, context, reservation })
    }

    /// Runs `decode`, which typically allocates up to `estimate` bytes, and reserves what it did allocate.
    pub(super) async fn decode<T: Send + 'static>(
        &mut self,
        estimate: usize,
        decode: impl Fn(Bytes, &DecodeContext, &mut DecodeBudget) -> Result<T, DecodeError> + Send + 'static,
    ) -> Result<T, Error> {
        let budget = DecodeBudget::from_limits(&self.context.limits);
        let body_bytes = self.reservation.bytes();
        let estimate = (estimate + DECODE_OVERHEAD_BYTES).min(self.reservation.max_growth_bytes());

        let body = self.body.clone();
        let context = self.context.clone();
        let (decoded, used_bytes) =
            decode_with_budget(&mut self.reservation, estimate, budget, move |mut budget| {
                let available_bytes = budget.remaining_bytes;
                let decoded = decode(body.clone(), &context, &mut budget)?;
                Ok((decoded, available_bytes - budget.remaining_bytes))
            })
            .await?;

        self.reservation.shrink_to(body_bytes + used_bytes);
        Ok(decoded)
    }
}
