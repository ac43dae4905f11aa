//! Replaces byte ranges of a text with the mask.

use std::ops::Range;

/// What takes the place of masked text. It needs no escape in JSON or logfmt.
pub const MASK: &str = "<masked>";

/// Returns `text` with one [`MASK`] for each group of `spans` that overlap or touch. Spans are widened to whole characters.
pub(crate) fn replace(text: &[u8], spans: &mut [Range<usize>]) -> Vec<u8> {
    spans.sort_unstable_by_key(|span| span.start);
    // Continuation bytes have the form `10xxxxxx`.
    let is_boundary = |index: &usize| text.get(*index).is_none_or(|byte| byte & 0xc0 != 0x80);

    let mut out = Vec::with_capacity(text.len());
    let mut copied = 0;
    for span in spans {
        let start = (0..=span.start).rfind(is_boundary).unwrap_or(0);
        if start > copied || out.is_empty() {
            out.extend_from_slice(&text[copied..start]);
            out.extend_from_slice(MASK.as_bytes());
        }
        copied = (span.end..=text.len()).find(is_boundary).unwrap_or(text.len()).max(copied);
    }
    out.extend_from_slice(&text[copied..]);
    out
}
