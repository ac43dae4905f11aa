//! A zero-copy JSON scanner that reproduces the leniency and the errors of Loki's `jsonparser` library.
//!
//! That library validates lazily: it ignores input after the first object, does not check numbers, and picks
//! its error from a value's first character. Users see the error messages in `__error_details__`.
//! Unlike that library, the scanner accepts `NaN` and `Infinity`, which Python's `json.dumps` writes.

/// The type of a JSON value, determined by its first character.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    String,
    Number,
    Boolean,
    Null,
    Object,
    Array,
}

/// A `jsonparser` error message.
pub(crate) type ScanError = &'static str;

pub(crate) const MALFORMED_OBJECT: ScanError = "Value looks like object, but can't find closing '}' symbol";
pub(crate) const MALFORMED_ARRAY: ScanError = "Value looks like array, but can't find closing ']' symbol";
const MALFORMED_STRING: ScanError = "Value is string, but can't find closing '\"' symbol";
const UNKNOWN_VALUE_TYPE: ScanError = "Unknown value type";
pub(crate) const MALFORMED_JSON: ScanError = "Malformed JSON error";
pub(crate) const INVALID_ESCAPE: ScanError = "Encountered an invalid escape sequence in a string";

/// Whether to continue scanning after a visitor call.
pub(crate) enum Visit {
    Continue,
    Stop,
}

/// Returns the index of the first non-whitespace byte at or after `pos`.
#[inline]
pub(crate) fn skip_whitespace(data: &[u8], pos: usize) -> Option<usize> {
    if data.get(pos).is_some_and(|b| *b > b' ') {
        return Some(pos);
    }
    data[pos..].iter().position(|b| !matches!(b, b' ' | b'\n' | b'\r' | b'\t')).map(|p| pos + p)
}

/// Returns the index after the closing quote of the string whose content starts at `pos`, and whether the
/// string contains escapes.
#[inline]
pub(crate) fn string_end(data: &[u8], pos: usize) -> Option<(usize, bool)> {
    let mut from = pos;
    let mut escaped = false;
    loop {
        let found = from + find_quote_or_backslash(&data[from..])?;
        if data[found] == b'"' {
            return Some((found + 1, escaped));
        }
        escaped = true;
        from = (found + 2).min(data.len());
    }
}

/// Most keys and values are short, so their first bytes are searched without calling `memchr`, eight at a time.
#[inline]
fn find_quote_or_backslash(data: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::MAX / 0xff;
    // XOR with a repeated byte turns its occurrences into zero bytes. In the result of `zero_bytes`, the
    // lowest set bit is the high bit of the first one.
    let zero_bytes = |word: u64| word.wrapping_sub(ONES) & !word & (ONES << 7);
    let mut offset = 0;
    for word in data.as_chunks::<8>().0.iter().take(5).map(|bytes| u64::from_le_bytes(*bytes)) {
        let found =
            zero_bytes(word ^ (ONES * u64::from(b'"'))) | zero_bytes(word ^ (ONES * u64::from(b'\\')));
        if found != 0 {
            return Some(offset + found.trailing_zeros() as usize / 8);
        }
        offset += 8;
    }
    memchr::memchr2(b'"', b'\\', &data[offset..]).map(|found| offset + found)
}

/// Returns the index after the bracket that closes the one at `pos`.
pub(crate) fn block_end(data: &[u8], pos: usize, open: u8, close: u8) -> Option<usize> {
    let mut depth = 0usize;
    let mut i = pos;
    while i < data.len() {
        let b = data[i];
        if b == b'"' {
            i = string_end(data, i + 1)?.0;
            continue;
        }
        if b == open {
            depth += 1;
        } else if b == close {
            depth -= 1;
            if depth == 0 {
                return Some(i + 1);
            }
        }
        i += 1;
    }
    None
}

/// Scans the next value at or after `pos`. Returns its bytes (without quotes for strings), its kind, and the
/// index after it.
#[inline]
pub(crate) fn scan_value(data: &[u8], pos: usize) -> Result<(&[u8], Kind, usize), ScanError> {
    let pos = skip_whitespace(data, pos).ok_or(MALFORMED_JSON)?;
    match data[pos] {
        b'"' => {
            let (end, _) = string_end(data, pos + 1).ok_or(MALFORMED_STRING)?;
            Ok((&data[pos + 1..end - 1], Kind::String, end))
        }
        b'[' => {
            let end = block_end(data, pos, b'[', b']').ok_or(MALFORMED_ARRAY)?;
            Ok((&data[pos..end], Kind::Array, end))
        }
        b'{' => {
            let end = block_end(data, pos, b'{', b'}').ok_or(MALFORMED_OBJECT)?;
            Ok((&data[pos..end], Kind::Object, end))
        }
        first => {
            let len = data[pos..]
                .iter()
                .position(|b| matches!(b, b' ' | b'\n' | b'\r' | b'\t' | b',' | b'}' | b']'))
                .unwrap_or(data.len() - pos);
            let text = &data[pos..pos + len];
            let kind = match first {
                b't' | b'f' if text == b"true" || text == b"false" => Kind::Boolean,
                b'n' | b'u' if text == b"null" => Kind::Null,
                b'0'..=b'9' | b'-' => Kind::Number,
                b'N' | b'I' if text == b"NaN" || text == b"Infinity" => Kind::Number,
                _ => return Err(UNKNOWN_VALUE_TYPE),
            };
            Ok((text, kind, pos + len))
        }
    }
}

/// Calls `visit` with the unescaped key, raw value and kind of each member of the object starting `data`.
pub(crate) fn for_each_pair<'d, E: From<ScanError>>(
    data: &'d [u8],
    visit: &mut impl FnMut(&[u8], &'d [u8], Kind) -> Result<Visit, E>,
) -> Result<(), E> {
    let mut pos = match skip_whitespace(data, 0) {
        Some(pos) if data[pos] == b'{' => pos + 1,
        _ => return Err(MALFORMED_OBJECT.into()),
    };
    pos = skip_whitespace(data, pos).ok_or(MALFORMED_JSON)?;
    if data[pos] == b'}' {
        return Ok(());
    }
    loop {
        match data[pos] {
            b'"' => pos += 1,
            b'}' => return Ok(()),
            _ => return Err(MALFORMED_OBJECT.into()),
        }
        let (end, escaped) = string_end(data, pos).ok_or(MALFORMED_JSON)?;
        let key = &data[pos..end - 1];
        let colon = skip_whitespace(data, end).ok_or(MALFORMED_JSON)?;
        let mut unescaped = Vec::new();
        let key = if escaped {
            if !unescape(key, &mut unescaped) {
                return Err(INVALID_ESCAPE.into());
            }
            &unescaped[..]
        } else {
            key
        };
        if data[colon] != b':' {
            return Err(MALFORMED_JSON.into());
        }
        let (text, kind, after) = scan_value(data, colon + 1)?;
        if let Visit::Stop = visit(key, text, kind)? {
            return Ok(());
        }
        pos = skip_whitespace(data, after).ok_or(MALFORMED_ARRAY)?;
        match data[pos] {
            b'}' => return Ok(()),
            b',' => pos += 1,
            _ => return Err(MALFORMED_OBJECT.into()),
        }
        pos = skip_whitespace(data, pos).ok_or(MALFORMED_ARRAY)?;
    }
}

/// Returns the element at `index` of the array `data`, or `None` if the array is too short or malformed.
pub(crate) fn nth_element(data: &[u8], index: usize) -> Option<(&[u8], Kind)> {
    let mut pos = skip_whitespace(data, 0).filter(|pos| data[*pos] == b'[')? + 1;
    let mut i = 0;
    loop {
        pos = skip_whitespace(data, pos)?;
        if data[pos] == b']' {
            return None;
        }
        let (text, kind, after) = scan_value(data, pos).ok()?;
        if i == index {
            return Some((text, kind));
        }
        i += 1;
        pos = skip_whitespace(data, after)?;
        if data[pos] != b',' {
            return None;
        }
        pos += 1;
    }
}

/// Appends the unescaped content of a JSON string to `out`. Returns `false` on an invalid escape sequence.
pub(crate) fn unescape(text: &[u8], out: &mut Vec<u8>) -> bool {
    let mut rest = text;
    while let Some(pos) = memchr::memchr(b'\\', rest) {
        out.extend_from_slice(&rest[..pos]);
        let Some(kind) = rest.get(pos + 1) else { return false };
        rest = &rest[pos + 2..];
        let byte = match kind {
            b'"' | b'\\' | b'/' => *kind,
            b'b' => 8,
            b'f' => 12,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'u' => {
                let Some(mut code) = parse_hex4(rest) else { return false };
                rest = &rest[4..];
                // A UTF-16 high surrogate must be followed by a low one.
                if (0xd800..0xdc00).contains(&code) {
                    let low = rest
                        .strip_prefix(b"\\u")
                        .and_then(parse_hex4)
                        .filter(|l| (0xdc00..0xe000).contains(l));
                    let Some(low) = low else { return false };
                    rest = &rest[6..];
                    code = 0x10000 + ((code - 0xd800) << 10) + (low - 0xdc00);
                }
                let c = char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER);
                out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                continue;
            }
            _ => return false,
        };
        out.push(byte);
    }
    out.extend_from_slice(rest);
    true
}

fn parse_hex4(text: &[u8]) -> Option<u32> {
    let digits = std::str::from_utf8(text.get(..4)?).ok()?;
    digits.bytes().all(|b| b.is_ascii_hexdigit()).then(|| u32::from_str_radix(digits, 16).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> (Vec<(String, String)>, Option<ScanError>) {
        let mut out = vec![];
        let result = for_each_pair::<ScanError>(text.as_bytes(), &mut |k, v, _| {
            out.push((String::from_utf8_lossy(k).into(), String::from_utf8_lossy(v).into()));
            Ok(Visit::Continue)
        });
        (out, result.err())
    }

    #[test]
    fn yields_pairs_until_first_error() {
        assert_eq!(pairs(r#"{"a":1}{"a":2}"#).0.len(), 1);
        assert_eq!(pairs("not json").1, Some(MALFORMED_OBJECT));
        assert_eq!(pairs(r#"{"level":"error","msg":"trunc"#).1, Some(MALFORMED_STRING));
        assert_eq!(pairs(r#"{"k":"v" "z":1}"#), (vec![("k".into(), "v".into())], Some(MALFORMED_OBJECT)));
        assert_eq!(pairs(r#"{"l":'single'}"#).1, Some(UNKNOWN_VALUE_TYPE));
        assert_eq!(pairs(r#"{"l":"w",}"#).1, None);
        assert_eq!(pairs(r#"{"a":"\\\"}"}"#).0[0].1, r#"\\\"}"#);
    }

    #[test]
    fn unescapes_strings() {
        let mut out = vec![];
        assert!(unescape(br#"tab\tquote\"o\u0041\ud83d\ude00"#, &mut out));
        assert_eq!(out, "tab\tquote\"oA😀".as_bytes());
        assert!(!unescape(br"\x", &mut out));
    }

    proptest::proptest! {
        #[test]
        fn never_panics_on_arbitrary_input(data in proptest::collection::vec(proptest::sample::select(&b"{}[]\":, \\u01atn"[..]), 0..40)) {
            let _ = for_each_pair::<ScanError>(&data, &mut |k, v, _| { let mut o = k.to_vec(); unescape(v, &mut o); Ok(Visit::Continue) });
            let _ = nth_element(&data, 1);
        }
    }
}
