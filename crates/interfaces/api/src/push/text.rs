//! The push endpoint for plain text.

use skald_formats::budget::DecodeBudget;
use skald_formats::documents::FieldMapping;
use skald_formats::text::{Decoder, parse_labels};
use skald_http::error::{HandlerResult, invalid};
use skald_http::response::no_content;

use super::state::{DECODE_OVERHEAD_BYTES, PushState, RawBody, decode_with_budget, memory_bytes};
use crate::request::context::RequestContext;

/// `POST /insert/lines`. The `labels` parameter sets the stream.
pub(crate) async fn push_lines(state: PushState, request: RequestContext) -> HandlerResult {
    let tenant = request.tenant()?;
    let limits = state.limits.for_tenant(&tenant);
    let labels = parse_labels(request.params.first("labels"), &limits)?;
    if let Some(name) = FieldMapping::field_param(|name| request.params.first(name)) {
        return Err(invalid(name, "plain lines have no fields; send JSON lines to /insert/jsonline"));
    }

    let RawBody { body: text, mut reservation } = state.read_decompressed(&request).await?;

    // A rough estimate suffices, because decoding is retried with more memory if it is too low.
    let estimate = (text.len() / 4 + DECODE_OVERHEAD_BYTES).min(reservation.max_growth_bytes());
    let budget = DecodeBudget::from_limits(&limits);
    let decoder = Decoder { labels, limits, arrival: state.arrival.clone(), now: state.clock.now() };
    let decode = move |budget| decoder.decode(text.clone(), budget);
    let push = decode_with_budget(&mut reservation, estimate, budget, decode).await?;
    reservation.resize(memory_bytes(&push)).await?;

    if !push.entries.refs.is_empty() {
        state.distribute(&request, &tenant, push, &mut reservation).await?.into_result()?;
    }
    Ok(no_content())
}
