//! `/insert/lines`: plain text, timestamped on arrival.

use std::ops::Range;

use bytes::Bytes;
use skald_http::error::HandlerResult;
use skald_http::response::no_content;
use skald_model::batch::Entries;
use skald_model::lines::split;
use skald_model::{EntryRef, Limits, Push, PushLabels, PushStream};

use super::builder::entry;
use super::repair::repair_text;
use super::{DecodeContext, Upload, lines};
use crate::push::decode_budget::{DecodeBudget, DecodeError};
use crate::push::state::PushState;
use crate::request::context::RequestContext;

/// `POST /insert/lines`. The `labels` parameter sets the stream.
pub(crate) async fn push(state: PushState, request: RequestContext) -> HandlerResult {
    let mut upload = Upload::read(&state, request).await?;
    let push = upload.decode(upload.body.len() / 4, decode).await?;
    if !push.entries.refs.is_empty() {
        state.distributor.push(&upload.tenant, push).await?.into_result()?;
    }
    Ok(no_content())
}

/// Makes an entry of every line, including empty ones, and several of an oversized line.
pub(super) fn decode(
    body: Bytes,
    context: &DecodeContext,
    budget: &mut DecodeBudget,
) -> Result<Push, DecodeError> {
    let body = repair_text(body, budget)?;
    let max_bytes = max_piece_bytes(&context.limits);
    let count = pieces(&body, max_bytes).count();
    budget.try_reserve(count * size_of::<EntryRef>())?;
    let mut refs = Vec::with_capacity(count);
    refs.extend(
        pieces(&body, max_bytes).zip(context.arrival.reserve(count)..).map(|(line, time)| entry(time, line)),
    );
    let stream =
        PushStream { labels: PushLabels::Set(context.mapping.labels.clone()), entries: 0..count as u32 };
    Ok(Push { streams: vec![stream], entries: Entries { body, refs, ..Entries::default() }, imported: false })
}

/// Returns the size above which a line is split. Lines stay whole if the tenant prefers truncation.
fn max_piece_bytes(limits: &Limits) -> usize {
    if limits.max_line_size == 0 || limits.max_line_size_truncate {
        return usize::MAX;
    }
    // A piece must have space for any UTF-8 character.
    limits.max_line_size.max(4)
}

fn pieces(body: &[u8], max_bytes: usize) -> impl Iterator<Item = Range<u32>> {
    lines(body).flat_map(move |line| {
        let mut end = line.range.start as u32;
        split(&body[line.range], max_bytes).map(move |piece| {
            let start = end;
            end += piece.len() as u32;
            start..end
        })
    })
}
