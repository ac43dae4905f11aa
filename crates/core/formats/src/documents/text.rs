//! Plain text, timestamped on arrival.

use std::ops::Range;

use bytes::Bytes;
use skald_model::batch::Entries;
use skald_model::{EntryRef, Limits, Push, PushLabels, PushStream};

use super::DecodeContext;
use super::builder::entry;
use super::repair::repair_text;
use crate::budget::{DecodeBudget, DecodeError};
use crate::lines::{ranges, split};
use crate::utf8::{MAX_CHAR_BYTES, strip_bom};

/// Makes an entry of every line, including empty ones, and several of an oversized line.
///
/// # Errors
/// Fails if `budget` is too small, or the repaired text exceeds 4 GiB.
pub fn decode(body: Bytes, context: &DecodeContext, budget: &mut DecodeBudget) -> Result<Push, DecodeError> {
    let body = repair_text(body, budget)?;
    let body = body.slice_ref(strip_bom(&body));
    let max_bytes = max_piece_bytes(&context.limits);
    let count = pieces(&body, max_bytes).count();
    budget.try_reserve(count * size_of::<EntryRef>())?;

    let first_timestamp = context.arrival.reserve(count, context.now);
    let mut refs = Vec::with_capacity(count);
    for (line, timestamp) in pieces(&body, max_bytes).zip(first_timestamp..) {
        refs.push(entry(timestamp, line));
    }

    let labels = PushLabels::Set(context.mapping.labels.clone());
    let stream = PushStream { labels, entries: 0..count as u32 };
    let entries = Entries { body, refs, ..Entries::default() };
    Ok(Push { streams: vec![stream], entries, ..Push::default() })
}

/// Returns the size above which a line is split. Lines stay whole if the tenant prefers truncation.
fn max_piece_bytes(limits: &Limits) -> usize {
    if limits.max_line_size == 0 || limits.max_line_size_truncate {
        return usize::MAX;
    }
    // A piece must have space for any UTF-8 character.
    limits.max_line_size.max(MAX_CHAR_BYTES)
}

fn pieces(body: &[u8], max_bytes: usize) -> impl Iterator<Item = Range<u32>> {
    ranges(body).flat_map(move |line| {
        let mut end = line.start as u32;
        split(&body[line], max_bytes).map(move |piece| {
            let start = end;
            end += piece.len() as u32;
            start..end
        })
    })
}
