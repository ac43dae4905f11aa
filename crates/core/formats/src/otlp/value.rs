//! Reads OTLP values from the protobuf wire format and converts them to text, like OpenTelemetry's Go library.
//!
//! Field numbers are those of `opentelemetry/proto/common/v1/common.proto`.

use std::borrow::Cow;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use crate::budget::{BudgetExceeded, DecodeBudget};
use crate::protobuf::{ProtobufError, WireValue, for_each_field};
use crate::utf8;

/// Maximum nesting depth of arrays and maps.
pub(super) const MAX_DEPTH: u32 = 64;

/// An `AnyValue`, borrowed from the request. Strings may be invalid UTF-8.
#[derive(Clone, Copy, Debug)]
pub(super) enum Value<'a> {
    Empty,
    String(&'a [u8]),
    Bool(bool),
    Int(i64),
    Double(f64),
    /// An encoded `ArrayValue`.
    Array(&'a [u8]),
    /// An encoded `KeyValueList`.
    Map(&'a [u8]),
    Bytes(&'a [u8]),
}

/// A `KeyValue`, borrowed from the request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attribute<'a> {
    pub(super) key: &'a [u8],
    pub(super) value: Value<'a>,
}

impl<'a> Attribute<'a> {
    #[inline]
    pub(super) fn parse(message: &'a [u8]) -> Result<Self, ProtobufError> {
        let mut attribute = Self { key: b"", value: Value::Empty };
        for_each_field(message, "KeyValue", |number, field| {
            match (number, field) {
                (1, WireValue::Bytes(key)) => attribute.key = key,
                (2, WireValue::Bytes(value)) => attribute.value = Value::parse(value)?,
                _ => {}
            }
            Ok(())
        })?;
        Ok(attribute)
    }
}

impl<'a> Value<'a> {
    #[inline]
    pub(super) fn parse(message: &'a [u8]) -> Result<Self, ProtobufError> {
        let mut value = Self::Empty;
        for_each_field(message, "AnyValue", |number, field| {
            value = match (number, field) {
                (1, WireValue::Bytes(text)) => Self::String(text),
                (2, WireValue::Varint(n)) => Self::Bool(n != 0),
                (3, WireValue::Varint(n)) => Self::Int(n as i64),
                (4, WireValue::Fixed64(bits)) => Self::Double(f64::from_bits(bits)),
                (5, WireValue::Bytes(values)) => Self::Array(values),
                (6, WireValue::Bytes(pairs)) => Self::Map(pairs),
                (7, WireValue::Bytes(bytes)) => Self::Bytes(bytes),
                _ => value,
            };
            Ok(())
        })?;
        Ok(value)
    }
}

/// Calls `visit` with each encoded element of an `ArrayValue` or a `KeyValueList`.
///
/// # Errors
/// Fails if the list is malformed, or if its nesting `depth` has reached [`MAX_DEPTH`].
pub(super) fn for_each_element<'a>(
    list: &'a [u8],
    depth: u32,
    mut visit: impl FnMut(&'a [u8]) -> Result<(), ProtobufError>,
) -> Result<(), ProtobufError> {
    if depth >= MAX_DEPTH {
        return Err(ProtobufError::ValueTooDeep(MAX_DEPTH));
    }

    for_each_field(list, "AnyValue", |number, field| match (number, field) {
        (1, WireValue::Bytes(element)) => visit(element),
        _ => Ok(()),
    })
}

/// Returns `text` with each byte of invalid UTF-8 replaced by U+FFFD.
#[inline]
pub(super) fn repair<'a>(text: &'a [u8], budget: &mut DecodeBudget) -> Result<Cow<'a, [u8]>, BudgetExceeded> {
    if text.is_ascii() || simdutf8::basic::from_utf8(text).is_ok() {
        return Ok(Cow::Borrowed(text));
    }

    let mut repaired = Vec::new();
    budget.reserve_capacity(&mut repaired, 3 * text.len())?;
    utf8::replace_invalid(text, &mut repaired);
    Ok(Cow::Owned(repaired))
}

/// Appends values to a buffer, within a budget. The output is valid UTF-8.
pub(super) struct TextWriter<'a> {
    pub(super) out: &'a mut Vec<u8>,
    pub(super) budget: &'a mut DecodeBudget,
}

impl TextWriter<'_> {
    /// Appends strings verbatim, numbers in decimal, maps and arrays as JSON, and bytes as base64.
    pub(super) fn write(&mut self, value: Value<'_>) -> Result<(), ProtobufError> {
        match value {
            Value::Empty => Ok(()),
            Value::String(text) => {
                let text = repair(text, self.budget)?;
                self.append(&text)
            }
            Value::Bool(flag) => self.append(if flag { b"true" } else { b"false" }),
            Value::Int(n) => self.append(itoa::Buffer::new().format(n).as_bytes()),
            Value::Double(v) => self.append(format_double(v).as_bytes()),
            Value::Bytes(bytes) => {
                // Chunking bounds the temporary string. Chunks whose size is a multiple of three need no base64
                // padding, so their encodings can be concatenated.
                for chunk in bytes.chunks(3 << 10) {
                    self.append(BASE64_STANDARD.encode(chunk).as_bytes())?;
                }
                Ok(())
            }
            Value::Array(_) | Value::Map(_) => self.write_json(value, 0),
        }
    }

    fn write_json(&mut self, value: Value<'_>, depth: u32) -> Result<(), ProtobufError> {
        match value {
            Value::Empty => self.append(b"null"),
            Value::String(text) => self.write_json_string(text),
            // JSON has no numbers for NaN and infinity.
            Value::Double(v) if !v.is_finite() => self.write_json_string(format_double(v).as_bytes()),
            Value::Bool(_) | Value::Int(_) | Value::Double(_) => self.write(value),
            Value::Bytes(_) => {
                self.append(b"\"")?;
                self.write(value)?;
                self.append(b"\"")
            }
            Value::Array(list) => self.write_json_array(list, depth),
            Value::Map(list) => self.write_json_object(list, depth),
        }
    }

    fn write_json_array(&mut self, list: &[u8], depth: u32) -> Result<(), ProtobufError> {
        self.append(b"[")?;
        let mut separator: &[u8] = b"";
        for_each_element(list, depth, |element| {
            self.append(separator)?;
            separator = b",";
            self.write_json(Value::parse(element)?, depth + 1)
        })?;
        self.append(b"]")
    }

    /// Sorts by key, as Go does. For duplicate keys, the last value wins.
    fn write_json_object(&mut self, list: &[u8], depth: u32) -> Result<(), ProtobufError> {
        let mut pairs = Vec::new();
        let available = self.budget.remaining_bytes;
        for_each_element(list, depth, |element| {
            self.budget.reserve_capacity(&mut pairs, 1)?;
            pairs.push(Attribute::parse(element)?);
            Ok(())
        })?;
        let pairs_bytes = available - self.budget.remaining_bytes;

        // The sort is stable and `dedup_by_key` keeps the first duplicate, so reversing makes the last one win.
        pairs.reverse();
        pairs.sort_by_key(|pair| pair.key);
        pairs.dedup_by_key(|pair| pair.key);

        self.append(b"{")?;
        for (index, pair) in pairs.into_iter().enumerate() {
            if index > 0 {
                self.append(b",")?;
            }
            self.write_json_string(pair.key)?;
            self.append(b":")?;
            self.write_json(pair.value, depth + 1)?;
        }

        // `pairs` has been freed, so return its memory to the budget.
        self.budget.remaining_bytes += pairs_bytes;
        self.append(b"}")
    }

    fn write_json_string(&mut self, text: &[u8]) -> Result<(), ProtobufError> {
        let text = repair(text, self.budget)?;
        // An escape takes at most five more bytes than its character.
        let escapes = text.iter().filter(|byte| matches!(byte, ..0x20 | b'"' | b'\\')).count();
        self.budget.reserve_capacity(self.out, text.len() + 5 * escapes + 2)?;

        serde_json::to_writer(&mut *self.out, &String::from_utf8_lossy(&text))
            .expect("writing a string to a vector cannot fail");
        Ok(())
    }

    #[inline]
    fn append(&mut self, bytes: &[u8]) -> Result<(), ProtobufError> {
        self.budget.reserve_capacity(self.out, bytes.len())?;
        self.out.extend_from_slice(bytes);
        Ok(())
    }
}

/// Formats a float like Go's JSON encoder: as a decimal, unless its magnitude is below 1e-6 or at least 1e21.
/// NaN and infinity are spelled as in protobuf's JSON mapping.
fn format_double(value: f64) -> String {
    if value.is_infinite() {
        let text = if value > 0.0 { "Infinity" } else { "-Infinity" };
        return text.to_owned();
    }

    let magnitude = value.abs();
    if magnitude == 0.0 || (1e-6..1e21).contains(&magnitude) {
        return value.to_string();
    }

    let text = format!("{value:e}");
    if magnitude >= 1e21 { text.replace('e', "e+") } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_doubles_like_go() {
        for (v, expected) in [
            (1.5, "1.5"),
            (2.0, "2"),
            (1e21, "1e+21"),
            (-1e-7, "-1e-7"),
            (1e-6, "0.000001"),
            (0.0, "0"),
            (f64::NAN, "NaN"),
            (f64::NEG_INFINITY, "-Infinity"),
        ] {
            assert_eq!(format_double(v), expected);
        }
    }
}
