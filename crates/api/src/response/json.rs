//! Low-level JSON writers whose output matches Go's encoders.

use std::borrow::Cow;
use std::io::Write as _;

use skald_model::{LabelsRef, Timestamp};

/// Appends a quoted string. Like Go, also escapes `<`, `>`, `&`, U+2028 and U+2029.
pub(crate) fn write_string(out: &mut Vec<u8>, text: &str) {
    out.push(b'"');
    let bytes = text.as_bytes();
    // `bytes[run_start..pos]` needs no escaping and has not been copied to `out` yet.
    let mut run_start = 0;
    let mut pos = 0;
    while let Some(skip) = bytes[pos..].iter().position(|b| MAY_NEED_ESCAPE[usize::from(*b)]) {
        pos += skip;
        let escape: &[u8] = match bytes[pos] {
            b'"' => b"\\\"",
            b'\\' => b"\\\\",
            b'\n' => b"\\n",
            b'\r' => b"\\r",
            b'\t' => b"\\t",
            0xe2 => match &bytes[pos..] {
                [_, 0x80, 0xa8, ..] => b"\\u2028",
                [_, 0x80, 0xa9, ..] => b"\\u2029",
                _ => {
                    pos += 1;
                    continue;
                }
            },
            b => {
                out.extend_from_slice(&bytes[run_start..pos]);
                out.extend_from_slice(b"\\u00");
                out.extend_from_slice(&[HEX[usize::from(b >> 4)], HEX[usize::from(b & 15)]]);
                pos += 1;
                run_start = pos;
                continue;
            }
        };
        out.extend_from_slice(&bytes[run_start..pos]);
        out.extend_from_slice(escape);
        pos += if bytes[pos] == 0xe2 { 3 } else { 1 };
        run_start = pos;
    }
    out.extend_from_slice(&bytes[run_start..]);
    out.push(b'"');
}

const HEX: &[u8; 16] = b"0123456789abcdef";

/// Bytes that [`write_string`] must escape, plus `0xe2`, the first byte of U+2028 and U+2029.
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
    table[0xe2] = true;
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
pub(crate) fn write_quoted_float(out: &mut Vec<u8>, v: f64) {
    out.push(b'"');
    // Fast path: most queries produce counts, and integers format several times faster.
    if v.fract() == 0.0 && v.abs() < MAX_EXACT_INTEGER && v != 0.0 {
        write_integer(out, v as i64);
    } else if v.is_infinite() {
        out.extend_from_slice(if v > 0.0 { b"+Inf" } else { b"-Inf" });
    } else {
        // Writing to a vector cannot fail.
        let _ = write!(out, "{v}");
    }
    out.push(b'"');
}

/// Appends a timestamp in seconds, with up to three decimal places.
pub(crate) fn write_seconds(out: &mut Vec<u8>, t: Timestamp) {
    let millis = t.div_euclid(1_000_000);
    if millis < 0 {
        out.push(b'-');
    }
    let whole = millis.unsigned_abs() / 1000;
    let fraction = millis.unsigned_abs() % 1000;
    write_integer(out, whole as i64);
    if fraction > 0 {
        let digit = |divisor: u64| b'0' + (fraction / divisor % 10) as u8;
        let digits = [b'.', digit(100), digit(10), digit(1)];
        let zeros = digits.iter().rev().take_while(|d| **d == b'0').count();
        out.extend_from_slice(&digits[..4 - zeros]);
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
