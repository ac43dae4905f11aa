//! Repairs JSON that has escapes of unpaired UTF-16 surrogates, which many parsers reject.

use std::borrow::Cow;

use crate::json::{HIGH_SURROGATES, LOW_SURROGATES};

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
pub(crate) fn lone_surrogates(json: &[u8]) -> impl Iterator<Item = usize> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_unpaired_surrogates() {
        let json = br#"["\ud83d \uDC00\ud83d\ud83d\ude80","\\ud83d","C:\users"]"#;
        let expected = br#"["\ufffd \ufffd\ufffd\ud83d\ude80","\\ud83d","C:\users"]"#;
        assert_eq!(&*replace_lone_surrogates(json), expected);
    }
}
