//! HTML, JavaScript and URL escaping, compatible with Go's `text/template` and `net/url`.

use skald_literals::strings::quote;

use crate::budget::{BoundedBuffer, BudgetExceeded};
use crate::error::TemplateError;

/// Escapes HTML special characters, like Go's `template.HTMLEscape`.
pub(crate) fn html(text: &[u8], out: &mut BoundedBuffer<'_>) -> Result<(), BudgetExceeded> {
    text.iter().try_for_each(|b| match b {
        0 => out.push("\u{fffd}".as_bytes()),
        b'"' => out.push(b"&#34;"),
        b'\'' => out.push(b"&#39;"),
        b'&' => out.push(b"&amp;"),
        b'<' => out.push(b"&lt;"),
        b'>' => out.push(b"&gt;"),
        b => out.push(&[*b]),
    })
}

/// Escapes `text` for a JavaScript string literal.
pub(crate) fn js(text: &str, out: &mut BoundedBuffer<'_>) -> Result<(), BudgetExceeded> {
    text.chars().try_for_each(|c| match c {
        '\\' => out.push(b"\\\\"),
        '\'' => out.push(b"\\'"),
        '"' => out.push(b"\\\""),
        '<' | '>' | '&' | '=' | '\0'..' ' | '\u{7f}' => out.push(format!("\\u{:04X}", c as u32).as_bytes()),
        c => out.push(c.encode_utf8(&mut [0; 4]).as_bytes()),
    })
}

/// Percent-encodes a URL query component, like Go's `url.QueryEscape`. Fails if `out` is full.
pub fn url_query(text: &[u8], out: &mut BoundedBuffer<'_>) -> Result<(), BudgetExceeded> {
    text.iter().try_for_each(|b| match b {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => out.push(&[*b]),
        b' ' => out.push(b"+"),
        b => out.push(format!("%{b:02X}").as_bytes()),
    })
}

/// Reverses [`url_query`], like Go's `url.QueryUnescape`.
///
/// # Errors
/// Returns Go's error message if a `%` is not followed by two hex digits.
pub fn url_unescape(text: &[u8]) -> Result<Vec<u8>, TemplateError> {
    let mut out = Vec::with_capacity(text.len());
    let mut offset = 0;
    while offset < text.len() {
        match text[offset] {
            b'+' => out.push(b' '),
            b'%' => {
                let sequence = &text[offset..(offset + 3).min(text.len())];
                let Some(byte) = decode_percent(sequence) else {
                    let quoted = quote(&String::from_utf8_lossy(sequence));
                    return Err(TemplateError::new(format!("invalid URL escape {quoted}")));
                };
                out.push(byte);
                offset += 2;
            }
            b => out.push(b),
        }
        offset += 1;
    }
    Ok(out)
}

/// Decodes `%` and two hex digits.
fn decode_percent(sequence: &[u8]) -> Option<u8> {
    let [b'%', high, low] = *sequence else { return None };
    let high = char::from(high).to_digit(16)?;
    let low = char::from(low).to_digit(16)?;
    Some((high * 16 + low) as u8)
}
