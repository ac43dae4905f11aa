//! A zero-copy JSON scanner that reproduces the leniency and the errors of Loki's `jsonparser` library.
//!
//! That library validates lazily: it ignores input after the first object, does not check numbers, and picks
//! its error from a value's first character. Users see the error messages in `__error_details__`.
//! Unlike that library, the scanner accepts `NaN` and `Infinity`, which Python's `json.dumps` writes.

use std::ops::Range;

/// A word whose bytes are all 1.
const ONES: u64 = u64::MAX / 0xff;
/// How many eight-byte words of a string are searched before `memchr` takes over.
const INLINE_SEARCH_WORDS: usize = 5;

const HIGH_SURROGATES: Range<u32> = 0xd800..0xdc00;
const LOW_SURROGATES: Range<u32> = 0xdc00..0xe000;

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

/// A value in the input.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RawValue<'d> {
    /// The bytes of the value. A string has no quotes, but is still escaped.
    pub text: &'d [u8],
    pub kind: Kind,
    /// The index after the value.
    pub end: usize,
}

/// The key of an object member.
pub(crate) struct MemberKey<'k> {
    /// The unescaped key.
    pub text: &'k [u8],
    /// The index after the colon.
    pub end: usize,
}

struct StringEnd {
    /// The index after the closing quote.
    end: usize,
    has_escapes: bool,
}

/// A syntax error, as `jsonparser` classifies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScanError {
    MalformedObject,
    MalformedArray,
    MalformedString,
    UnknownValueType,
    MalformedJson,
    InvalidEscape,
}

impl ScanError {
    /// Returns the message of `jsonparser`. Every line of a stream may need it, so it is static.
    pub(crate) fn message(self) -> &'static str {
        match self {
            Self::MalformedObject => "Value looks like object, but can't find closing '}' symbol",
            Self::MalformedArray => "Value looks like array, but can't find closing ']' symbol",
            Self::MalformedString => "Value is string, but can't find closing '\"' symbol",
            Self::UnknownValueType => "Unknown value type",
            Self::MalformedJson => "Malformed JSON error",
            Self::InvalidEscape => "Encountered an invalid escape sequence in a string",
        }
    }
}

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

/// Finds the end of the string whose content starts at `pos`.
#[inline]
fn string_end(data: &[u8], pos: usize) -> Option<StringEnd> {
    let mut from = pos;
    let mut has_escapes = false;
    loop {
        let found = from + find_quote_or_backslash(&data[from..])?;
        if data[found] == b'"' {
            return Some(StringEnd { end: found + 1, has_escapes });
        }
        has_escapes = true;
        // Skip the backslash and the byte that it escapes.
        from = (found + 2).min(data.len());
    }
}

/// Most keys and values are short, so their first bytes are searched without calling `memchr`, eight at a time.
#[inline]
fn find_quote_or_backslash(data: &[u8]) -> Option<usize> {
    let (words, _) = data.as_chunks::<8>();
    let mut offset = 0;
    for bytes in words.iter().take(INLINE_SEARCH_WORDS) {
        let word = u64::from_le_bytes(*bytes);
        let found = mark_byte(word, b'"') | mark_byte(word, b'\\');
        if found != 0 {
            return Some(offset + found.trailing_zeros() as usize / 8);
        }
        offset += 8;
    }
    memchr::memchr2(b'"', b'\\', &data[offset..]).map(|found| offset + found)
}

/// Returns a mask whose lowest set bit is the high bit of the first `byte` in `word`, or 0 if there is none.
#[inline]
fn mark_byte(word: u64, byte: u8) -> u64 {
    // XOR with a repeated byte turns its occurrences into zero bytes.
    let zeroed = word ^ (ONES * u64::from(byte));
    // Subtracting 1 sets the high bit of a zero byte. `!zeroed` excludes the bytes whose high bit was already set.
    zeroed.wrapping_sub(ONES) & !zeroed & (ONES << 7)
}

/// Returns the index after the bracket that closes the one at `pos`.
pub(crate) fn block_end(data: &[u8], mut pos: usize, open: u8, close: u8) -> Option<usize> {
    let mut depth = 0usize;
    while let Some(&byte) = data.get(pos) {
        pos += 1;
        if byte == b'"' {
            pos = string_end(data, pos)?.end;
        } else if byte == open {
            depth += 1;
        } else if byte == close {
            depth -= 1;
            if depth == 0 {
                return Some(pos);
            }
        }
    }
    None
}

/// Scans the next value at or after `pos`.
#[inline]
pub(crate) fn scan_value(data: &[u8], pos: usize) -> Result<RawValue<'_>, ScanError> {
    let pos = skip_whitespace(data, pos).ok_or(ScanError::MalformedJson)?;
    match data[pos] {
        b'"' => {
            let end = string_end(data, pos + 1).ok_or(ScanError::MalformedString)?.end;
            Ok(RawValue { text: &data[pos + 1..end - 1], kind: Kind::String, end })
        }
        b'[' => {
            let end = block_end(data, pos, b'[', b']').ok_or(ScanError::MalformedArray)?;
            Ok(RawValue { text: &data[pos..end], kind: Kind::Array, end })
        }
        b'{' => {
            let end = block_end(data, pos, b'{', b'}').ok_or(ScanError::MalformedObject)?;
            Ok(RawValue { text: &data[pos..end], kind: Kind::Object, end })
        }
        _ => scan_bare_value(data, pos),
    }
}

/// Scans the number, boolean or null at `pos`.
#[inline]
fn scan_bare_value(data: &[u8], pos: usize) -> Result<RawValue<'_>, ScanError> {
    let rest = &data[pos..];
    let len = rest.iter().position(|b| matches!(b, b' ' | b'\n' | b'\r' | b'\t' | b',' | b'}' | b']'));
    let text = &rest[..len.unwrap_or(rest.len())];

    let kind = match text {
        [b'0'..=b'9' | b'-', ..] | b"NaN" | b"Infinity" => Kind::Number,
        b"true" | b"false" => Kind::Boolean,
        b"null" => Kind::Null,
        _ => return Err(ScanError::UnknownValueType),
    };
    Ok(RawValue { text, kind, end: pos + text.len() })
}

/// Calls `visit` with the unescaped key and the value of each member of the object starting `data`. Returns the
/// syntax error that ended the scan, if any.
pub(crate) fn for_each_pair<'d>(
    data: &'d [u8],
    mut visit: impl FnMut(&[u8], RawValue<'d>) -> Visit,
) -> Option<ScanError> {
    visit_members(data, &mut visit).err()
}

fn visit_members<'d>(
    data: &'d [u8],
    visit: &mut impl FnMut(&[u8], RawValue<'d>) -> Visit,
) -> Result<(), ScanError> {
    let brace = object_start(data).ok_or(ScanError::MalformedObject)?;
    let mut pos = skip_whitespace(data, brace + 1).ok_or(ScanError::MalformedJson)?;
    let mut unescaped = Vec::new();

    while data[pos] != b'}' {
        let key = scan_key(data, pos, &mut unescaped)?;
        let value = scan_value(data, key.end)?;
        if let Visit::Stop = visit(key.text, value) {
            break;
        }
        pos = next_member(data, value.end)?;
    }
    Ok(())
}

/// Returns the index of the opening brace, if `data` starts with an object.
#[inline]
pub(crate) fn object_start(data: &[u8]) -> Option<usize> {
    skip_whitespace(data, 0).filter(|pos| data[*pos] == b'{')
}

/// Scans the key at `pos` and its colon. A key with escapes is stored in `buffer`.
#[inline(always)]
pub(crate) fn scan_key<'k>(
    data: &'k [u8],
    pos: usize,
    buffer: &'k mut Vec<u8>,
) -> Result<MemberKey<'k>, ScanError> {
    if data[pos] != b'"' {
        return Err(ScanError::MalformedObject);
    }
    let StringEnd { end, has_escapes } = string_end(data, pos + 1).ok_or(ScanError::MalformedJson)?;
    let colon = skip_whitespace(data, end).ok_or(ScanError::MalformedJson)?;

    let mut text = &data[pos + 1..end - 1];
    if has_escapes {
        buffer.clear();
        if !unescape(text, buffer) {
            return Err(ScanError::InvalidEscape);
        }
        text = buffer;
    }

    if data[colon] != b':' {
        return Err(ScanError::MalformedJson);
    }
    Ok(MemberKey { text, end: colon + 1 })
}

/// Skips the comma after a member. Returns the index of the next member or of the closing brace.
#[inline(always)]
pub(crate) fn next_member(data: &[u8], value_end: usize) -> Result<usize, ScanError> {
    // `jsonparser` blames an array if the input ends here.
    let pos = skip_whitespace(data, value_end).ok_or(ScanError::MalformedArray)?;
    match data[pos] {
        b'}' => Ok(pos),
        b',' => skip_whitespace(data, pos + 1).ok_or(ScanError::MalformedArray),
        _ => Err(ScanError::MalformedObject),
    }
}

/// Returns the element at `index` of the array `data`, or `None` if the array is too short or malformed.
pub(crate) fn nth_element(data: &[u8], index: usize) -> Option<RawValue<'_>> {
    let bracket = skip_whitespace(data, 0).filter(|pos| data[*pos] == b'[')?;
    let mut element = scan_value(data, bracket + 1).ok()?;
    for _ in 0..index {
        let comma = skip_whitespace(data, element.end).filter(|pos| data[*pos] == b',')?;
        element = scan_value(data, comma + 1).ok()?;
    }
    Some(element)
}

/// Appends the unescaped content of a JSON string to `out`. Returns `false` on an invalid escape sequence.
pub(crate) fn unescape(text: &[u8], out: &mut Vec<u8>) -> bool {
    let mut rest = text;
    while let Some(pos) = memchr::memchr(b'\\', rest) {
        out.extend_from_slice(&rest[..pos]);
        let Some(kind) = rest.get(pos + 1) else { return false };
        rest = &rest[pos + 2..];

        match kind {
            b'"' | b'\\' | b'/' => out.push(*kind),
            b'b' => out.push(b'\x08'),
            b'f' => out.push(b'\x0c'),
            b'n' => out.push(b'\n'),
            b'r' => out.push(b'\r'),
            b't' => out.push(b'\t'),
            b'u' => {
                let Some(c) = take_unicode_escape(&mut rest) else { return false };
                out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            }
            _ => return false,
        }
    }

    out.extend_from_slice(rest);
    true
}

/// Consumes the digits after `\u`. A UTF-16 high surrogate must be followed by a low one.
#[inline]
fn take_unicode_escape(rest: &mut &[u8]) -> Option<char> {
    let mut code = take_hex4(rest)?;
    if HIGH_SURROGATES.contains(&code) {
        *rest = rest.strip_prefix(b"\\u")?;
        let low = take_hex4(rest).filter(|low| LOW_SURROGATES.contains(low))?;
        code = 0x10000 + ((code - HIGH_SURROGATES.start) << 10) + (low - LOW_SURROGATES.start);
    }
    Some(char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER))
}

fn take_hex4(rest: &mut &[u8]) -> Option<u32> {
    let mut code = 0;
    for digit in rest.split_off(..4)? {
        code = code * 16 + char::from(*digit).to_digit(16)?;
    }
    Some(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> (Vec<(String, String)>, Option<ScanError>) {
        let mut out = vec![];
        let error = for_each_pair(text.as_bytes(), |key, value| {
            out.push((String::from_utf8_lossy(key).into(), String::from_utf8_lossy(value.text).into()));
            Visit::Continue
        });
        (out, error)
    }

    #[test]
    fn yields_pairs_until_first_error() {
        assert_eq!(pairs(r#"{"a":1}{"a":2}"#).0.len(), 1);
        assert_eq!(pairs("not json").1, Some(ScanError::MalformedObject));
        assert_eq!(pairs(r#"{"level":"error","msg":"trunc"#).1, Some(ScanError::MalformedString));
        assert_eq!(
            pairs(r#"{"k":"v" "z":1}"#),
            (vec![("k".into(), "v".into())], Some(ScanError::MalformedObject))
        );
        assert_eq!(pairs(r#"{"l":'single'}"#).1, Some(ScanError::UnknownValueType));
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
            for_each_pair(&data, |key, value| {
                unescape(value.text, &mut key.to_vec());
                Visit::Continue
            });
            let _ = nth_element(&data, 1);
        }
    }
}
