//! Low-level JSON writers whose output matches Go's encoders.

use std::borrow::Cow;
use std::io::Write as _;

use skald_model::{LabelsRef, Timestamp};

pub(super) const NANOS_PER_MILLI: i64 = 1_000_000;

/// Appends a quoted string. Like Go, also escapes `<`, `>`, `&`, U+2028 and U+2029.
pub(crate) fn write_string(out: &mut Vec<u8>, text: &str) {
    out.push(b'"');
    let mut rest = text.as_bytes();
    while let Some(plain_len) = rest.iter().position(|byte| MAY_NEED_ESCAPE[usize::from(*byte)]) {
        let (plain, special) = rest.split_at(plain_len);
        out.extend_from_slice(plain);
        rest = write_escaped(out, special);
    }
    out.extend_from_slice(rest);
    out.push(b'"');
}

/// Appends the start of `text`, which is a byte in [`MAY_NEED_ESCAPE`]. Returns the rest.
#[inline]
fn write_escaped<'a>(out: &mut Vec<u8>, text: &'a [u8]) -> &'a [u8] {
    match text[0] {
        b'"' => out.extend_from_slice(b"\\\""),
        b'\\' => out.extend_from_slice(b"\\\\"),
        b'\n' => out.extend_from_slice(b"\\n"),
        b'\r' => out.extend_from_slice(b"\\r"),
        b'\t' => out.extend_from_slice(b"\\t"),
        SEPARATOR_LEAD_BYTE => {
            if let Some(rest) = text.strip_prefix("\u{2028}".as_bytes()) {
                out.extend_from_slice(b"\\u2028");
                return rest;
            }
            if let Some(rest) = text.strip_prefix("\u{2029}".as_bytes()) {
                out.extend_from_slice(b"\\u2029");
                return rest;
            }
            out.push(SEPARATOR_LEAD_BYTE);
        }
        byte => {
            out.extend_from_slice(b"\\u00");
            out.extend_from_slice(&[HEX[usize::from(byte >> 4)], HEX[usize::from(byte & 0xf)]]);
        }
    }
    &text[1..]
}

const HEX: &[u8; 16] = b"0123456789abcdef";

/// The first byte of U+2028 and U+2029, and of many characters that need no escape.
const SEPARATOR_LEAD_BYTE: u8 = 0xe2;

/// Bytes that [`write_string`] must escape, plus [`SEPARATOR_LEAD_BYTE`].
const MAY_NEED_ESCAPE: [bool; 256] = {
    let mut table = [false; 256];
    let mut b = 0;
    while b < 0x20 {
        table[b] = true;
        b += 1;
    }

    table[b'"' as usize] = true;
    table[b'\\' as usize] = true;
    table[b'<' as usize] = true;
    table[b'>' as usize] = true;
    table[b'&' as usize] = true;
    table[SEPARATOR_LEAD_BYTE as usize] = true;
    table
};

/// Appends a log line, replacing invalid UTF-8. Stored lines are valid, but pipeline stages can change them.
pub(crate) fn write_line(out: &mut Vec<u8>, line: &[u8]) {
    let text = match simdutf8::basic::from_utf8(line) {
        Ok(text) => Cow::Borrowed(text),
        Err(_) => String::from_utf8_lossy(line),
    };
    write_string(out, &text);
}

/// Appends a label set as an object.
pub(crate) fn write_labels(out: &mut Vec<u8>, labels: LabelsRef<'_>) {
    out.push(b'{');
    for (i, (name, value)) in labels.iter().enumerate() {
        if i > 0 {
            out.push(b',');
        }
        write_string(out, name);
        out.push(b':');
        write_string(out, value);
    }
    out.push(b'}');
}

/// Appends an array of strings.
pub(crate) fn write_strings<'a>(out: &mut Vec<u8>, items: impl IntoIterator<Item = &'a str>) {
    out.push(b'[');
    for (i, item) in items.into_iter().enumerate() {
        if i > 0 {
            out.push(b',');
        }
        write_string(out, item);
    }
    out.push(b']');
}

/// Appends an integer.
pub(crate) fn write_integer(out: &mut Vec<u8>, n: i64) {
    out.extend_from_slice(itoa::Buffer::new().format(n).as_bytes());
}

/// Integers below this magnitude have at most 15 digits, which an `f64` represents exactly.
const MAX_EXACT_INTEGER: f64 = 1e15;

/// Appends a quoted float, formatted like Go's `FormatFloat(v, 'f', -1, 64)`: the shortest representation
/// that round-trips, without an exponent.
pub(crate) fn write_quoted_float(out: &mut Vec<u8>, value: f64) {
    out.push(b'"');
    // Fast path: most queries produce counts, and integers format several times faster.
    if value.fract() == 0.0 && value.abs() < MAX_EXACT_INTEGER && value != 0.0 {
        write_integer(out, value as i64);
    } else if value.is_infinite() {
        out.extend_from_slice(if value > 0.0 { b"+Inf" } else { b"-Inf" });
    } else {
        write!(out, "{value}").expect("writing to a vector cannot fail");
    }
    out.push(b'"');
}

/// Appends a timestamp in seconds, with up to three decimal places.
pub(crate) fn write_seconds(out: &mut Vec<u8>, timestamp: Timestamp) {
    let millis = timestamp.div_euclid(NANOS_PER_MILLI);
    if millis < 0 {
        out.push(b'-');
    }
    write_integer(out, millis.abs() / 1000);

    let fraction = millis.abs() % 1000;
    if fraction > 0 {
        let digits = [fraction / 100, fraction / 10 % 10, fraction % 10].map(|digit| b'0' + digit as u8);
        let trailing_zeros = digits.iter().rev().take_while(|digit| **digit == b'0').count();
        out.push(b'.');
        out.extend_from_slice(&digits[..digits.len() - trailing_zeros]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn encode(write: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut out = Vec::new();
        write(&mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn escapes_strings_like_go() {
        let s = |text: &str| encode(|out| write_string(out, text));
        assert_eq!(s(""), r#""""#);
        assert_eq!(s("plain ünï 日本 🚀 …"), "\"plain ünï 日本 🚀 …\"");
        assert_eq!(s("\"\\\n\r\t\0\u{8}\u{1b}\u{7f}"), "\"\\\"\\\\\\n\\r\\t\\u0000\\u0008\\u001b\u{7f}\"");
        assert_eq!(s("<a>&\u{2028}\u{2029}x"), r#""\u003ca\u003e\u0026\u2028\u2029x""#);
        assert_eq!(encode(|out| write_line(out, b"a\xffb")), "\"a\u{fffd}b\"");
    }

    #[test]
    fn formats_numbers_like_go() {
        for (v, expected) in [
            (1.0, "1"),
            (-70.0, "-70"),
            (0.0, "0"),
            (999_999_999_999_999.0, "999999999999999"),
            (1e15, "1000000000000000"),
            (0.1, "0.1"),
            (-0.0, "-0"),
            (1e21, "1000000000000000000000"),
            (1e-7, "0.0000001"),
            (0.0038888888888888888, "0.0038888888888888888"),
            (f64::NAN, "NaN"),
            (f64::INFINITY, "+Inf"),
            (f64::NEG_INFINITY, "-Inf"),
        ] {
            assert_eq!(encode(|out| write_quoted_float(out, v)), format!("\"{expected}\""));
        }
        for (t, expected) in [
            (1_768_442_400_000_000_000, "1768442400"),
            (1_768_442_422_500_000_000, "1768442422.5"),
            (1_768_442_422_050_999_999, "1768442422.05"),
            (1_768_442_422_001_000_000, "1768442422.001"),
            (-1_500_000_000, "-1.5"),
            (0, "0"),
        ] {
            assert_eq!(encode(|out| write_seconds(out, t)), expected);
        }
    }

    proptest! {
        #[test]
        fn string_round_trips(text in "\\PC{0,20}|[\\x00-\\x7f\u{2020}-\u{2030}]{0,20}") {
            let json = encode(|out| write_string(out, &text));
            prop_assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
        }
    }
}
