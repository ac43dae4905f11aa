//! Converts OTLP values to strings, matching OpenTelemetry's Go library.

use std::borrow::Cow;

use base64::Engine as _;
use base64::alphabet;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use base64::prelude::BASE64_STANDARD;

use super::message::{AnyValue, KeyValue, Value};
use crate::push::decode_budget::BudgetExceeded;

/// Appends a value to `out`: strings verbatim, numbers in decimal, maps and arrays as JSON, bytes as base64.
/// Fails if `out` could exceed `max_len` bytes.
pub(super) fn write_value(
    out: &mut Vec<u8>,
    value: Option<&AnyValue>,
    max_len: usize,
) -> Result<(), BudgetExceeded> {
    match value.and_then(|v| v.value.as_ref()) {
        None => {}
        Some(Value::String(text)) => append(out, text.as_bytes(), max_len)?,
        Some(Value::Double(v)) => append(out, format_double(*v).as_bytes(), max_len)?,
        Some(Value::Bytes(bytes)) => {
            check_capacity(out, bytes.len() * 2, max_len)?;
            out.extend_from_slice(encode_base64(bytes).as_bytes());
        }
        Some(value) => write_json(out, Some(value), max_len)?,
    }
    Ok(())
}

fn append(out: &mut Vec<u8>, bytes: &[u8], max_len: usize) -> Result<(), BudgetExceeded> {
    check_capacity(out, bytes.len(), max_len)?;
    out.extend_from_slice(bytes);
    Ok(())
}

fn check_capacity(out: &[u8], additional: usize, max_len: usize) -> Result<(), BudgetExceeded> {
    if out.len().saturating_add(additional) > max_len { Err(BudgetExceeded) } else { Ok(()) }
}

/// Callback that receives the name and string value of an attribute.
pub(super) type AttributeVisitor<'a> = &'a mut dyn FnMut(&str, &str) -> Result<(), BudgetExceeded>;

/// Calls `visit` for every attribute. Nested maps are flattened by joining keys with `_`. Values that need
/// formatting are limited to `max_len` bytes.
pub(super) fn flatten(
    attributes: &[KeyValue],
    max_len: usize,
    visit: AttributeVisitor<'_>,
) -> Result<(), BudgetExceeded> {
    flatten_with_prefix("", attributes, max_len, visit)
}

fn flatten_with_prefix(
    prefix: &str,
    attributes: &[KeyValue],
    max_len: usize,
    visit: AttributeVisitor<'_>,
) -> Result<(), BudgetExceeded> {
    for attribute in attributes {
        let name = match prefix {
            "" => Cow::Borrowed(attribute.key.as_str()),
            prefix => Cow::Owned(format!("{prefix}_{}", attribute.key)),
        };
        match attribute.value.as_ref().and_then(|v| v.value.as_ref()) {
            Some(Value::Map(map)) => flatten_with_prefix(&name, &map.values, max_len, visit)?,
            Some(Value::String(text)) => visit(&name, text)?,
            _ => {
                let mut text = Vec::new();
                write_value(&mut text, attribute.value.as_ref(), max_len)?;
                visit(&name, &String::from_utf8_lossy(&text))?;
            }
        }
    }
    Ok(())
}

fn write_json(out: &mut Vec<u8>, value: Option<&Value>, max_len: usize) -> Result<(), BudgetExceeded> {
    // Enough for any number, boolean or null. Strings and nested values do their own check.
    check_capacity(out, 32, max_len)?;
    match value {
        None => out.extend_from_slice(b"null"),
        Some(Value::String(text)) => write_json_string(out, text, max_len)?,
        Some(Value::Bool(b)) => out.extend_from_slice(if *b { b"true" } else { b"false" }),
        Some(Value::Int(n)) => out.extend_from_slice(itoa::Buffer::new().format(*n).as_bytes()),
        // Go prints whole numbers without `.0`. Below 1e15, the conversion to an integer is exact.
        Some(Value::Double(v)) if v.fract() == 0.0 && v.abs() < 1e15 => {
            out.extend_from_slice(itoa::Buffer::new().format(*v as i64).as_bytes());
        }
        Some(Value::Double(v)) => out.extend_from_slice(serde_json::json!(v).to_string().as_bytes()),
        Some(Value::Bytes(bytes)) => write_json_string(out, &encode_base64(bytes), max_len)?,
        Some(Value::Array(list)) => {
            out.push(b'[');
            for (i, item) in list.values.iter().enumerate() {
                if i > 0 {
                    out.push(b',');
                }
                write_json(out, item.value.as_ref(), max_len)?;
            }
            out.push(b']');
        }
        Some(Value::Map(map)) => {
            // Sort by key, as Go does. For duplicate keys, the last value wins.
            let mut pairs: Vec<&KeyValue> = map.values.iter().collect();
            pairs.sort_by(|a, b| a.key.cmp(&b.key));
            out.push(b'{');
            let mut is_first = true;
            for (i, pair) in pairs.iter().enumerate() {
                if pairs.get(i + 1).is_some_and(|next| next.key == pair.key) {
                    continue;
                }
                if !std::mem::take(&mut is_first) {
                    out.push(b',');
                }
                write_json_string(out, &pair.key, max_len)?;
                out.push(b':');
                write_json(out, pair.value.as_ref().and_then(|v| v.value.as_ref()), max_len)?;
            }
            out.push(b'}');
        }
    }
    Ok(())
}

fn write_json_string(out: &mut Vec<u8>, text: &str, max_len: usize) -> Result<(), BudgetExceeded> {
    // Escaping expands a byte to at most six.
    check_capacity(out, text.len().saturating_mul(6), max_len)?;
    serde_json::to_writer(&mut *out, text).map_err(|_| BudgetExceeded)
}

/// Formats a float like Go's JSON encoder: as a decimal, unless its magnitude is below 1e-6 or at least 1e21.
fn format_double(v: f64) -> String {
    let magnitude = v.abs();
    if v.is_finite() && magnitude != 0.0 && !(1e-6..1e21).contains(&magnitude) {
        let text = format!("{v:e}");
        return if magnitude >= 1e21 { text.replace('e', "e+") } else { text };
    }
    v.to_string()
}

/// Formats a trace or span ID in hexadecimal. An all-zero ID means "absent" and yields an empty string.
pub(super) fn format_id(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    if bytes.iter().all(|b| *b == 0) {
        return String::new();
    }
    let digit = |n: u8| char::from(DIGITS[usize::from(n)]);
    bytes.iter().flat_map(|b| [digit(b >> 4), digit(b & 15)]).collect()
}

fn encode_base64(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(bytes)
}

/// Decodes base64 in the standard or URL-safe alphabet, with or without padding.
pub(super) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    const LENIENT: GeneralPurpose =
        GeneralPurpose::new(&alphabet::STANDARD, NO_PAD.with_decode_allow_trailing_bits(true));
    LENIENT.decode(text.trim_end_matches('=').replace('-', "+").replace('_', "/")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn formats_doubles_like_go() {
        for (v, expected) in
            [(1.5, "1.5"), (2.0, "2"), (1e21, "1e+21"), (-1e-7, "-1e-7"), (1e-6, "0.000001"), (0.0, "0")]
        {
            assert_eq!(format_double(v), expected);
        }
    }

    proptest! {
        #[test]
        fn base64_round_trips(bytes in proptest::collection::vec(any::<u8>(), 0..20)) {
            prop_assert_eq!(decode_base64(&encode_base64(&bytes)), Some(bytes));
        }
    }

    #[test]
    fn base64_is_padded() {
        assert_eq!(
            [encode_base64(b"a"), encode_base64(b"ab"), encode_base64(b"abc")],
            ["YQ==", "YWI=", "YWJj"]
        );
        assert_eq!(decode_base64("a*"), None);
    }
}
