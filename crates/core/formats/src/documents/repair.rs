//! Converts UTF-16, and replaces invalid Unicode with U+FFFD. Line numbers stay the same, and a valid body is not copied.

use std::borrow::Cow;

use bytes::Bytes;

use crate::budget::{DecodeBudget, DecodeError};
use crate::json::{HIGH_SURROGATES, LOW_SURROGATES};
use crate::{utf8, utf16};

/// Converts UTF-16, or replaces each byte of invalid UTF-8.
pub(super) fn repair_text(body: Bytes, budget: &mut DecodeBudget) -> Result<Bytes, DecodeError> {
    if simdutf8::basic::from_utf8(&body).is_ok() {
        return Ok(body);
    }

    if let Cow::Owned(converted) = utf16::convert(&body, budget)? {
        return Ok(converted.into());
    }

    budget.reserve_body(utf8::repaired_len(&body))?;
    Ok(utf8::repair(&body).into_owned().into())
}

/// Like [`repair_text`], and also replaces escapes of unpaired surrogates, which many JSON parsers reject.
pub(super) fn repair_json(body: Bytes, budget: &mut DecodeBudget) -> Result<Bytes, DecodeError> {
    let body = repair_text(body, budget)?;
    if lone_surrogates(&body).next().is_none() {
        return Ok(body);
    }
    budget.try_reserve(body.len())?;
    Ok(replace_lone_surrogates(&body).into_owned().into())
}

/// Returns `json` with `\ufffd` in place of each escape of an unpaired surrogate. Python writes them for undecodable bytes.
pub fn replace_lone_surrogates(json: &[u8]) -> Cow<'_, [u8]> {
    let mut repaired = Cow::Borrowed(json);
    for offset in lone_surrogates(json) {
        repaired.to_mut()[offset..offset + ESCAPE_BYTES].copy_from_slice(br"\ufffd");
    }
    repaired
}

/// The length of a `\uXXXX` escape.
const ESCAPE_BYTES: usize = 6;

/// Yields the offset of each escape of a UTF-16 surrogate that is not part of a pair.
fn lone_surrogates(json: &[u8]) -> impl Iterator<Item = usize> {
    let mut offset = 0;
    std::iter::from_fn(move || {
        loop {
            offset += memchr::memchr(b'\\', json.get(offset..)?)?;
            let start = offset;
            let unit = escaped_code_unit(json, start).unwrap_or(0);
            let is_high = HIGH_SURROGATES.contains(&unit);

            if is_high && is_low_surrogate_at(json, start + ESCAPE_BYTES) {
                offset += 2 * ESCAPE_BYTES;
            } else if is_high || LOW_SURROGATES.contains(&unit) {
                offset += ESCAPE_BYTES;
                return Some(start);
            } else {
                // Also skip the escaped character, which may be a backslash.
                offset += 2;
            }
        }
    })
}

fn is_low_surrogate_at(json: &[u8], offset: usize) -> bool {
    escaped_code_unit(json, offset).is_some_and(|unit| LOW_SURROGATES.contains(&unit))
}

/// Parses the `\uXXXX` escape at `offset`, if there is one.
#[inline]
fn escaped_code_unit(json: &[u8], offset: usize) -> Option<u32> {
    let digits = json.get(offset..offset + ESCAPE_BYTES)?.strip_prefix(br"\u")?;
    u32::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}
