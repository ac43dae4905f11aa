//! The push endpoint for plain text.

use skald_formats::budget::DecodeBudget;
use skald_formats::compression::Compression;
use skald_formats::text::{Decoder, parse_labels};
use skald_http::error::HandlerResult;
use skald_http::response::no_content;

use super::state::{PushState, RawBody, decode_with_budget, memory_bytes};
use crate::request::context::RequestContext;

/// Added to the estimate of the decoder's memory, for what does not depend on the size of the body.
const DECODE_OVERHEAD_BYTES: usize = 4096;

/// `POST /insert/lines`. The `labels` parameter sets the stream.
pub(crate) async fn push_lines(state: PushState, request: RequestContext) -> HandlerResult {
    let tenant = request.tenant()?;
    let limits = state.limits.for_tenant(&tenant);
    let labels = parse_labels(request.params.first("labels"), &limits)?;

    let RawBody { body, mut reservation } = state.read_body(&request).await?;
    let compression = Compression::for_request(&request.parts.headers, &body)?;
    let text = state.decompress(&mut reservation, body, compression).await?;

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
