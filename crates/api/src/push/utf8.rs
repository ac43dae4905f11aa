//! Repairs invalid UTF-8 byte by byte, as Go does.

const REPLACEMENT: &[u8] = "\u{fffd}".as_bytes();

/// Appends `bytes` to `out`, replacing each invalid byte with U+FFFD. `String::from_utf8_lossy` differs: it
/// emits one U+FFFD for a whole invalid sequence.
pub(crate) fn replace_invalid(bytes: &[u8], out: &mut Vec<u8>) {
    for chunk in bytes.utf8_chunks() {
        out.extend_from_slice(chunk.valid().as_bytes());
        for _ in chunk.invalid() {
            out.extend_from_slice(REPLACEMENT);
        }
    }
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
