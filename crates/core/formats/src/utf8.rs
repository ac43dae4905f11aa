//! Repairs invalid UTF-8 byte by byte, as Go does.

use std::borrow::Cow;

/// The length of the longest character.
pub(crate) const MAX_CHAR_BYTES: usize = 4;

/// Returns `bytes` with each invalid byte replaced by U+FFFD, which takes three bytes.
///
/// `String::from_utf8_lossy` differs: it emits one U+FFFD for a whole invalid sequence.
pub fn repair(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = simdutf8::basic::from_utf8(bytes) {
        return Cow::Borrowed(text);
    }

    let mut text = String::with_capacity(repaired_len(bytes));
    text.extend(repaired_pieces(bytes));
    Cow::Owned(text)
}

/// Returns `true` for a byte of the form `10xxxxxx`, which cannot start a character.
#[inline]
pub fn is_continuation(byte: u8) -> bool {
    byte & 0xc0 == 0x80
}

/// Returns `bytes` without a leading byte order mark.
#[inline]
pub fn strip_bom(bytes: &[u8]) -> &[u8] {
    bytes.trim_prefix("\u{feff}".as_bytes())
}

/// Returns the length of the result of [`repair`].
pub(crate) fn repaired_len(bytes: &[u8]) -> usize {
    repaired_pieces(bytes).map(str::len).sum()
}

/// Appends the result of [`repair`] to `out`.
pub(crate) fn replace_invalid(bytes: &[u8], out: &mut Vec<u8>) {
    for piece in repaired_pieces(bytes) {
        out.extend_from_slice(piece.as_bytes());
    }
}

fn repaired_pieces(bytes: &[u8]) -> impl Iterator<Item = &str> {
    // An invalid sequence has at most three bytes.
    const REPLACEMENTS: &str = "\u{fffd}\u{fffd}\u{fffd}";
    bytes.utf8_chunks().flat_map(|chunk| [chunk.valid(), &REPLACEMENTS[..3 * chunk.invalid().len()]])
}

/// Appends `bytes` to `out`, omitting invalid bytes.
pub(crate) fn strip_invalid(bytes: &[u8], out: &mut Vec<u8>) {
    for chunk in bytes.utf8_chunks() {
        out.extend_from_slice(chunk.valid().as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(bytes: &[u8], expected: &str) {
        let mut out = Vec::new();
        replace_invalid(bytes, &mut out);
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn replaces_each_invalid_byte() {
        check(b"bad \xff\xfe utf8", "bad \u{fffd}\u{fffd} utf8");
        check(b"cut \xe2\x82", "cut \u{fffd}\u{fffd}");
        check(b"\xe2\x82x", "\u{fffd}\u{fffd}x");
        check(b"surrogate \xed\xa0\x80", "surrogate \u{fffd}\u{fffd}\u{fffd}");
        check("ünï".as_bytes(), "ünï");
    }
}
