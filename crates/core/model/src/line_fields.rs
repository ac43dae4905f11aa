//! The interface through which storage extracts the fields of lines, without depending on LogQL.
//!
//! A *field* is a name and value that the `json` or `logfmt` stage extracts from a line (an extracted label
//! in Loki). Storage writes some fields as columns, and each line's [`LineFormat`] in a *format column*.

use std::fmt;
use std::ops::Range;

/// Follows each key in a [`Field::json_path`], so the path `a.b` is stored as `a"b"`.
pub const PATH_TERMINATOR: char = '"';

/// Compares names as the entry filter `field()` does, without regard to case. As in label names, `_` stands for any separator.
#[inline]
pub fn is_same_name(a: &[u8], b: &[u8]) -> bool {
    let normalize = |byte: &u8| if b".-@".contains(byte) { b'_' } else { byte.to_ascii_lowercase() };
    a.len() == b.len() && a.iter().map(normalize).eq(b.iter().map(normalize))
}

/// The format of a line, which determines the parser stages that its fields can serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum LineFormat {
    /// A JSON object in which `logfmt` finds nothing. The fields are those of the object.
    Json = 0,
    /// A JSON object in which `logfmt` also finds pairs. The fields are those of the object.
    JsonWithPairs = 1,
    /// Not a JSON object. The fields are its logfmt pairs, if it has any.
    Text = 2,
    /// Not a JSON object, and its logfmt pairs were not extracted.
    UnparsedText = 3,
    /// Anything else, such as a truncated object. Every parser needs the line.
    Unknown = 4,
}

impl LineFormat {
    /// Decodes a value of the format column. Null and unknown values are [`LineFormat::Unknown`].
    pub fn from_value(value: Option<&[u8]>) -> Self {
        let known = [Self::Json, Self::JsonWithPairs, Self::Text, Self::UnparsedText];
        known.into_iter().find(|format| value == Some(&[*format as u8])).unwrap_or(Self::Unknown)
    }
}

/// A field that a [`FieldReader`] has seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// The label name that the `json` and `logfmt` stages give the field.
    pub name: String,
    /// The JSON keys that lead to the field, each followed by `"` as a terminator. For example, the field
    /// `req_ms` of `{"req":{"ms":5}}` has the path `req"ms"`. The path is empty if the field occurs only in
    /// logfmt.
    ///
    /// This is `None` if a query that extracts the path, such as `| json a="req.ms"`, could get a value other
    /// than the field's. That happens if several keys map to the same name, or if the key has held an object
    /// or an array.
    pub json_path: Option<String>,
}

/// The field values of one line.
#[derive(Debug, Default)]
pub struct FieldValues {
    data: Vec<u8>,
    ends: Vec<ValueEnd>,
}

/// Where the value of a field ends in the data of [`FieldValues`].
#[derive(Debug)]
struct ValueEnd {
    field: u32,
    offset: usize,
}

impl FieldValues {
    /// Removes all values.
    pub fn clear(&mut self) {
        self.data.clear();
        self.ends.clear();
    }

    /// Adds the value of the field with this index into [`FieldReader::fields`].
    #[inline]
    pub fn push(&mut self, field: u32, value: &[u8]) {
        self.data.extend_from_slice(value);
        self.ends.push(ValueEnd { field, offset: self.data.len() });
    }

    /// Iterates over the field indexes and their values.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &[u8])> {
        let mut start = 0;
        self.ends.iter().map(move |end| {
            let value = &self.data[start..end.offset];
            start = end.offset;
            (end.field, value)
        })
    }
}

/// A part of a line in which other digits would change neither its keys nor its structure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValueSpan {
    /// Its bytes.
    pub range: Range<usize>,
    /// Whether it must begin like a number.
    pub is_number: bool,
    /// What the reader makes of it.
    pub usage: SpanUse,
}

/// What a [`FieldReader`] makes of a [`ValueSpan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanUse {
    /// It yields no value.
    Ignored,
    /// It is the value of this field.
    Verbatim(u32),
    /// It yields a value that differs from its bytes.
    Decoded,
}

/// Extracts fields from lines with the same semantics as the LogQL parser stages. Its memory is bounded: once it
/// has seen too many keys, it leaves lines with new ones unparsed.
pub trait FieldReader: Send {
    /// Replaces `values` with the fields of `line`, at most one value per field, and returns the line's format.
    fn read(&mut self, line: &[u8], values: &mut FieldValues) -> LineFormat;

    /// Returns the values of the `line` that was read last, in order. Any line that differs only in the digits, decimal or hexadecimal,
    /// of those values has the same format and the same fields. Returns `None` if the reader cannot promise that.
    fn value_spans(&mut self, _line: &[u8]) -> Option<Vec<ValueSpan>> {
        None
    }

    /// Returns `true` if it has seen so many keys that it no longer keeps the promise of [`Self::value_spans`].
    fn is_exhausted(&self) -> bool {
        false
    }

    /// Returns the fields seen so far. No other field occurs in a line whose fields were extracted.
    fn fields(&self) -> &[Field];

    /// Returns the names of the logfmt keys that may have overwritten an earlier value of their line, because they were
    /// repeated or had no value. Returns `None` if that is not known.
    fn overwriting_keys(&self) -> Option<Vec<String>> {
        None
    }

    /// Allows the reader to omit all further values of a field.
    fn skip(&mut self, field: u32);
}

/// Creates [`FieldReader`]s.
#[derive(Clone, Copy)]
pub struct FieldReaderFactory(pub fn() -> Box<dyn FieldReader>);

impl fmt::Debug for FieldReaderFactory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FieldReaderFactory")
    }
}
