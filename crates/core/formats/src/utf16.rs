//! UTF-16, which many programs on Windows write. It is recognized only by its byte order mark.

use std::borrow::Cow;
use std::io::Read;

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE};
use encoding_rs_io::DecodeReaderBytes;

use crate::budget::{DecodeBudget, DecodeError};
use crate::utf8::strip_bom;

/// Returns the encoding of a text that starts with `head`, if that has a byte order mark of UTF-16.
///
/// ```
/// assert!(skald_formats::utf16::detect(b"\xff\xfeh\0i\0").is_some());
/// assert!(skald_formats::utf16::detect(b"hi").is_none());
/// ```
pub fn detect(head: &[u8]) -> Option<&'static Encoding> {
    let (encoding, _) = Encoding::for_bom(head)?;
    (encoding == UTF_16LE || encoding == UTF_16BE).then_some(encoding)
}

/// Returns a whole `body` of text as UTF-8, without its byte order mark. Only UTF-16 is copied, and invalid UTF-8 is kept.
///
/// # Errors
/// Fails if `budget` is too small, or the result would exceed 4 GiB.
pub fn convert<'a>(body: &'a [u8], budget: &mut DecodeBudget) -> Result<Cow<'a, [u8]>, DecodeError> {
    // Damaged UTF-8 can start like a byte order mark too, but has no NUL. UTF-16 has one in each ASCII character.
    let encoding = match detect(body) {
        Some(encoding) if body.contains(&0) => encoding,
        _ => return Ok(Cow::Borrowed(strip_bom(body))),
    };

    // A code unit of two bytes becomes at most three.
    budget.reserve_body(body.len().div_ceil(2) * 3)?;
    let (text, _) = encoding.decode_with_bom_removal(body);
    Ok(Cow::Owned(text.into_owned().into_bytes()))
}

/// Returns a reader of `input` as UTF-8, without its byte order mark. An invalid code unit becomes U+FFFD.
pub fn to_utf8<'a>(input: Box<dyn Read + 'a>) -> Box<dyn Read + 'a> {
    Box::new(DecodeReaderBytes::new(input))
}
