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
            let quote = quote_for_number(text, span).unwrap_or_default();
            out.extend_from_slice(&[quote, MASK.as_bytes(), quote].concat());
        }
        copied = (span.end..=text.len()).find(is_boundary).unwrap_or(text.len()).max(copied);
    }
    out.extend_from_slice(&text[copied..]);
    out
}

/// Like [`replace`], for a text.
pub(crate) fn replace_in_text(text: &str, spans: &mut [Range<usize>]) -> String {
    String::from_utf8_lossy_owned(replace(text.as_bytes(), spans))
}

/// If `span` is the number of a JSON member, returns the quote of its name, with which the object stays valid.
fn quote_for_number<'t>(text: &'t [u8], span: &Range<usize>) -> Option<&'t [u8]> {
    let is_whole = matches!(text.get(span.end), None | Some(b',' | b'}' | b' ' | b'\n'));
    if !is_whole || !text[span.clone()].iter().all(u8::is_ascii_digit) {
        return None;
    }

    let name = text[..span.start].trim_ascii_end().strip_suffix(b":")?.trim_ascii_end();
    let last = name.strip_suffix(b"\"")?.iter().rposition(|byte| *byte != b'\\')?;
    name[last].is_ascii_alphanumeric().then(|| &name[last + 1..])
}
