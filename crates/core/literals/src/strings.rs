//! Quoting and unquoting of Go string literals.
//!
//! Unlike Rust strings, Go strings may contain invalid UTF-8 (`"\xff"`). Each such byte is represented by the
//! private-use character U+10FF00 plus the byte, which does not occur in practice. [`to_bytes`] restores the
//! original bytes.

use std::fmt::{self, Write as _};

const RAW_BYTE_BASE: u32 = 0x10_FF00;

/// Converts a string to bytes, restoring the invalid UTF-8 bytes that [`unquote`] encoded.
pub fn to_bytes(text: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    for c in text.chars() {
        match raw_byte(c) {
            Some(byte) => out.push(byte),
            None => out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    out
}

/// Returns the invalid UTF-8 byte that `c` represents, if any.
fn raw_byte(c: char) -> Option<u8> {
    let offset = u32::from(c).checked_sub(RAW_BYTE_BASE)?;
    u8::try_from(offset).ok().filter(|byte| !byte.is_ascii())
}

fn from_bytes(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        out.push_str(chunk.valid());
        out.extend(chunk.invalid().iter().filter_map(|b| char::from_u32(RAW_BYTE_BASE + u32::from(*b))));
    }
    out
}

/// Quotes a string like Go's `strconv.Quote`.
pub fn quote(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for c in text.chars() {
        let written = match raw_byte(c) {
            Some(byte) => write!(out, "\\x{byte:02x}"),
            None => write_escaped(&mut out, c),
        };
        written.expect("writing to a `String` cannot fail");
    }
    out.push('"');
    out
}

/// Writes `c` as Go's `strconv.Quote` does between the quotes.
///
/// # Errors
/// Fails only if the writer fails.
#[inline]
pub fn write_escaped(out: &mut impl fmt::Write, c: char) -> fmt::Result {
    match c {
        '"' => out.write_str("\\\""),
        '\\' => out.write_str("\\\\"),
        '\n' => out.write_str("\\n"),
        '\r' => out.write_str("\\r"),
        '\t' => out.write_str("\\t"),
        '\u{7}' => out.write_str("\\a"),
        '\u{8}' => out.write_str("\\b"),
        '\u{b}' => out.write_str("\\v"),
        '\u{c}' => out.write_str("\\f"),
        '\0'..' ' | '\u{7f}' => write!(out, "\\x{:02x}", c as u32),
        // Go escapes all non-printable characters. These are the ones that occur in practice.
        '\u{80}'..='\u{a0}'
        | '\u{ad}'
        | '\u{2000}'..='\u{200f}'
        | '\u{2028}'..='\u{202f}'
        | '\u{205f}'..='\u{206f}'
        | '\u{3000}'
        | '\u{feff}'
        | '\u{fff9}'..='\u{fffb}' => write!(out, "\\u{:04x}", c as u32),
        c => out.write_char(c),
    }
}

/// Parses a Go string literal, including its quotes. Returns `None` if it is invalid.
pub fn unquote(literal: &str) -> Option<String> {
    let mut chars = literal.chars();
    let quote = chars.next()?;
    if literal.len() < 2 || chars.next_back() != Some(quote) {
        return None;
    }

    let body = chars.as_str();
    if quote == '`' {
        return Some(body.replace('\r', ""));
    }
    if !body.contains('\\') {
        return Some(body.to_owned());
    }

    let mut out = Vec::with_capacity(body.len());
    let mut rest = body;
    while let Some((plain, escape)) = rest.split_once('\\') {
        out.extend_from_slice(plain.as_bytes());
        rest = unescape(escape, quote, &mut out)?;
    }
    out.extend_from_slice(rest.as_bytes());
    Some(from_bytes(&out))
}

/// Appends the Go escape sequence at the start of `text` to `out`. `text` follows a backslash in a literal that `quote` delimits.
///
/// Returns the text after the sequence, or `None` if the sequence is invalid.
pub fn unescape<'t>(text: &'t str, quote: char, out: &mut Vec<u8>) -> Option<&'t str> {
    let kind = text.chars().next()?;
    let mut rest = &text[kind.len_utf8()..];

    match kind {
        'a' => out.push(b'\x07'),
        'b' => out.push(b'\x08'),
        'f' => out.push(b'\x0c'),
        'n' => out.push(b'\n'),
        'r' => out.push(b'\r'),
        't' => out.push(b'\t'),
        'v' => out.push(b'\x0b'),
        '\\' => out.push(b'\\'),
        _ if kind == quote => out.push(quote as u8),
        'x' => out.push(take_number(&mut rest, 2, 16)? as u8),
        '0'..='7' => {
            // The first of the three digits is `kind`.
            rest = text;
            let code = take_number(&mut rest, 3, 8)?;
            out.push(u8::try_from(code).ok()?);
        }
        'u' | 'U' => {
            let len = if kind == 'u' { 4 } else { 8 };
            let c = char::from_u32(take_number(&mut rest, len, 16)?)?;
            out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
        }
        _ => return None,
    }
    Some(rest)
}

/// Consumes a number of exactly `len` digits.
fn take_number(rest: &mut &str, len: usize, base: u32) -> Option<u32> {
    let (digits, after) = rest.split_at_checked(len)?;
    if !digits.chars().all(|c| c.is_digit(base)) {
        return None;
    }
    *rest = after;
    u32::from_str_radix(digits, base).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literals_round_trip() {
        for (literal, bytes) in [
            (r#""a\nb""#, &b"a\nb"[..]),
            (r#""\x41\u00e9\101""#, "A\u{e9}A".as_bytes()),
            (r#""\xff\"""#, b"\xff\""),
            ("`a\\n`", b"a\\n"),
        ] {
            let text = unquote(literal).unwrap();
            assert_eq!(to_bytes(&text), bytes, "{literal}");
            assert_eq!(unquote(&quote(&text)).as_deref(), Some(text.as_str()));
        }
        assert_eq!(unquote(r#""\'""#), None);
        assert_eq!(quote(&unquote(r#""\xff""#).unwrap()), r#""\xff""#);
    }
}
