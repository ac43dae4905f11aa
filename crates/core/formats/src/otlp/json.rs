//! Transcodes an OTLP/JSON request to protobuf, so that one decoder serves both encodings.
//!
//! Only broken JSON syntax fails a request. Beyond the specification, keys may be in snake_case, enums may be
//! names, IDs may be base64, and timestamps may be floats or RFC 3339. A body or attribute that is not a valid
//! `AnyValue` is kept as text.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use skald_model::Error;
use skald_model::varint::{MAX_VARINT_BYTES, put_varint};
use skald_records::line_time;

use super::response::PartialSuccess;
use super::value::MAX_DEPTH;
use crate::budget::{BudgetExceeded, DecodeBudget, DecodeError};
use crate::json::{Reader, SyntaxError};
use crate::protobuf::{FIXED64, LENGTH_DELIMITED, VARINT};

/// A length is known only after its content is written, so it gets a fixed size: a varint of zero that is padded
/// to five bytes. Each byte has a continuation bit and room for seven bits of the length.
const LENGTH_PLACEHOLDER: [u8; 5] = [0x80, 0x80, 0x80, 0x80, 0];
const LENGTH_BYTES: usize = LENGTH_PLACEHOLDER.len();

/// Exceeds the length of all known keys and enum names.
const NAME_BUFFER_BYTES: usize = 24;
/// The longest text that is parsed as a trace or span ID.
const MAX_ID_BYTES: usize = 64;
/// How much of an invalid value a warning quotes.
const MAX_QUOTED_BYTES: usize = 64;

// Numbers of the fields in which the transcoder preserves invalid input as text.
const STRING_VALUE: u8 = 1;
const ATTRIBUTE_KEY: u8 = 1;
const ATTRIBUTE_VALUE: u8 = 2;
const RECORD_BODY: u8 = 5;
const RECORD_ATTRIBUTES: u8 = 6;

/// The message types of OTLP logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Message {
    Request,
    ResourceLogs,
    Resource,
    ScopeLogs,
    Scope,
    LogRecord,
    KeyValue,
    AnyValue,
    ArrayValue,
    KeyValueList,
}

#[derive(Clone, Copy)]
enum FieldType {
    Message(Message),
    Repeated(Message),
    String,
    Bool,
    Integer,
    Double,
    Timestamp,
    Severity,
    /// A trace or span ID, with the name of the attribute that keeps an invalid one.
    Id(&'static str),
}

impl Message {
    /// Returns the number and type of a field. `key` is in lower case, without underscores.
    fn field(self, key: &[u8]) -> Option<(u8, FieldType)> {
        Some(match (self, key) {
            (Self::Request, b"resourcelogs") => (1, FieldType::Repeated(Self::ResourceLogs)),
            (Self::ResourceLogs, b"resource") => (1, FieldType::Message(Self::Resource)),
            (Self::ResourceLogs, b"scopelogs") => (2, FieldType::Repeated(Self::ScopeLogs)),
            (Self::Resource, b"attributes") => (1, FieldType::Repeated(Self::KeyValue)),
            (Self::Resource, b"droppedattributescount") => (2, FieldType::Integer),
            (Self::ScopeLogs, b"scope") => (1, FieldType::Message(Self::Scope)),
            (Self::ScopeLogs, b"logrecords") => (2, FieldType::Repeated(Self::LogRecord)),
            (Self::Scope, b"name") => (1, FieldType::String),
            (Self::Scope, b"version") => (2, FieldType::String),
            (Self::Scope, b"attributes") => (3, FieldType::Repeated(Self::KeyValue)),
            (Self::Scope, b"droppedattributescount") => (4, FieldType::Integer),
            (Self::LogRecord, b"timeunixnano") => (1, FieldType::Timestamp),
            (Self::LogRecord, b"severitynumber") => (2, FieldType::Severity),
            (Self::LogRecord, b"severitytext") => (3, FieldType::String),
            (Self::LogRecord, b"body") => (RECORD_BODY, FieldType::Message(Self::AnyValue)),
            (Self::LogRecord, b"attributes") => (RECORD_ATTRIBUTES, FieldType::Repeated(Self::KeyValue)),
            (Self::LogRecord, b"droppedattributescount") => (7, FieldType::Integer),
            (Self::LogRecord, b"flags") => (8, FieldType::Integer),
            (Self::LogRecord, b"traceid") => (9, FieldType::Id("trace_id")),
            (Self::LogRecord, b"spanid") => (10, FieldType::Id("span_id")),
            (Self::LogRecord, b"observedtimeunixnano") => (11, FieldType::Timestamp),
            (Self::LogRecord, b"eventname") => (12, FieldType::String),
            (Self::KeyValue, b"key") => (ATTRIBUTE_KEY, FieldType::String),
            (Self::KeyValue, b"value") => (ATTRIBUTE_VALUE, FieldType::Message(Self::AnyValue)),
            // Bytes are stored as base64, so they need no decoding.
            (Self::AnyValue, b"stringvalue" | b"bytesvalue") => (STRING_VALUE, FieldType::String),
            (Self::AnyValue, b"boolvalue") => (2, FieldType::Bool),
            (Self::AnyValue, b"intvalue") => (3, FieldType::Integer),
            (Self::AnyValue, b"doublevalue") => (4, FieldType::Double),
            (Self::AnyValue, b"arrayvalue") => (5, FieldType::Message(Self::ArrayValue)),
            (Self::AnyValue, b"kvlistvalue") => (6, FieldType::Message(Self::KeyValueList)),
            (Self::ArrayValue, b"values") => (1, FieldType::Repeated(Self::AnyValue)),
            (Self::KeyValueList, b"values") => (1, FieldType::Repeated(Self::KeyValue)),
            _ => return None,
        })
    }
}

/// Returns the protobuf encoding of a JSON request, and records in `partial` what it skips. As in
/// protobuf, an empty input is an empty request, and consecutive requests are merged.
///
/// # Errors
/// `InvalidArgument` if the input is not a JSON object, and [`DecodeError::BudgetExceeded`] if `budget` is
/// too small.
pub(super) fn transcode(
    input: &[u8],
    budget: &mut DecodeBudget,
    partial: &mut PartialSuccess,
) -> Result<Vec<u8>, DecodeError> {
    let mut out = Vec::new();
    budget.reserve_capacity(&mut out, input.len())?;

    let mut transcoder = Transcoder { reader: Reader::lenient(input), out, depth: 0, budget, partial };
    while !transcoder.reader.rest().is_empty() {
        if !transcoder.reader.consume(b"{") {
            return Err(syntax_error(transcoder.reader.error("an object")));
        }
        transcoder.transcode_fields(Message::Request)?;
    }
    Ok(transcoder.out)
}

fn syntax_error(error: SyntaxError) -> DecodeError {
    Error::invalid(format!("failed to decode OTLP request: {error}")).into()
}

/// An unparsed value.
#[derive(Clone, Copy)]
enum Token<'a> {
    /// A string, with its quotes and escapes.
    String(&'a [u8]),
    /// Any other text.
    Raw(&'a [u8]),
}

impl<'a> Token<'a> {
    /// Returns the text without quotes.
    fn bytes(self) -> &'a [u8] {
        match self {
            Self::String(quoted) => &quoted[1..quoted.len() - 1],
            Self::Raw(text) => text,
        }
    }

    /// Returns the text without quotes and surrounding whitespace, or nothing if it is invalid UTF-8.
    #[inline]
    fn trimmed(self) -> &'a str {
        str::from_utf8(self.bytes()).unwrap_or_default().trim_ascii()
    }
}

/// Whether a JSON object is the message that was expected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Object {
    Recognized,
    /// It has keys, but none of that message.
    Unknown,
}

struct Transcoder<'a> {
    reader: Reader<'a>,
    out: Vec<u8>,
    /// Number of enclosing `AnyValue`s.
    depth: u32,
    budget: &'a mut DecodeBudget,
    partial: &'a mut PartialSuccess,
}

impl<'a> Transcoder<'a> {
    /// Transcodes an object whose opening brace has been consumed.
    fn transcode_fields(&mut self, message: Message) -> Result<Object, DecodeError> {
        let mut first = true;
        let mut has_known = false;
        let mut has_unknown = false;

        while self.next_element(b'}', &mut first)? {
            let key = self.read_key()?;
            let Some((number, field_type)) = message.field(normalize(key, &mut [0; NAME_BUFFER_BYTES]))
            else {
                has_unknown = true;
                self.read_token()?;
                continue;
            };

            has_known = true;
            if !self.reader.consume(b"null") {
                self.transcode_field(message, number, field_type)?;
            }
        }

        Ok(if has_unknown && !has_known { Object::Unknown } else { Object::Recognized })
    }

    fn transcode_field(&mut self, parent: Message, number: u8, field: FieldType) -> Result<(), DecodeError> {
        match field {
            FieldType::Repeated(message) if self.reader.consume(b"[") => {
                let mut first = true;
                while self.next_element(b']', &mut first)? {
                    self.transcode_message(number, message)?;
                }
                Ok(())
            }
            FieldType::Repeated(_) if parent == Message::Request && !self.is_at_object() => {
                Err(syntax_error(self.reader.error("an array")))
            }
            // An `arrayValue` or `kvlistValue` that is not an object is kept as text.
            FieldType::Message(_) if parent == Message::AnyValue && !self.is_at_object() => {
                self.transcode_field(parent, STRING_VALUE, FieldType::String)
            }
            // A repeated field may have a single message in place of an array.
            FieldType::Message(message) | FieldType::Repeated(message) => {
                self.transcode_message(number, message)
            }
            _ => {
                let token = self.read_token()?;
                Ok(self.put_scalar(parent, number, field, token)?)
            }
        }
    }

    fn transcode_message(&mut self, number: u8, message: Message) -> Result<(), DecodeError> {
        if message != Message::AnyValue && !self.is_at_object() {
            self.read_token()?;
            match message {
                Message::LogRecord => self.partial.reject(1, format_args!("log record is not a JSON object")),
                _ => self.partial.warn(format_args!("dropped a {message:?} that is not a JSON object")),
            }
            return Ok(());
        }

        let input = self.reader.rest();
        let start = self.begin(number)?;
        if message == Message::AnyValue {
            self.transcode_any_value()?;
        } else if self.reader.consume(b"{") && self.transcode_fields(message)? == Object::Unknown {
            let text = Token::Raw(self.reader.consumed_since(input));
            self.put_unknown_object(message, text)?;
        }
        self.end(start);
        Ok(())
    }

    fn transcode_any_value(&mut self) -> Result<(), DecodeError> {
        let input = self.reader.rest();
        if self.depth < MAX_DEPTH && self.reader.consume(b"{") {
            self.depth += 1;
            if self.transcode_fields(Message::AnyValue)? == Object::Unknown {
                self.put_text(STRING_VALUE, Token::Raw(self.reader.consumed_since(input)))?;
            }
            self.depth -= 1;
        } else if !self.reader.consume(b"null") {
            let token = self.read_token()?;
            self.put_text(STRING_VALUE, token)?;
        }
        Ok(())
    }

    /// Handles an object that has none of the fields of `message`. In place of a log record, it becomes the line.
    fn put_unknown_object(&mut self, message: Message, text: Token<'_>) -> Result<(), BudgetExceeded> {
        if message == Message::LogRecord {
            let body = self.begin(RECORD_BODY)?;
            self.put_text(STRING_VALUE, text)?;
            self.end(body);
        } else if matches!(message, Message::KeyValue | Message::ArrayValue | Message::KeyValueList) {
            self.partial.warn(format_args!("dropped an object that is not a valid {message:?}"));
        }
        Ok(())
    }

    /// Writes `token` as the field `number` of `parent`, if it is valid for the type of that field.
    fn put_scalar(
        &mut self,
        parent: Message,
        number: u8,
        field: FieldType,
        token: Token<'_>,
    ) -> Result<(), BudgetExceeded> {
        let (wire_type, value) = match field {
            FieldType::Bool => (VARINT, token.trimmed().parse::<bool>().ok().map(u64::from)),
            FieldType::Integer => (VARINT, token.trimmed().parse::<i64>().ok().map(i64::cast_unsigned)),
            FieldType::Double => (FIXED64, token.trimmed().parse().ok().map(f64::to_bits)),
            FieldType::Timestamp => (FIXED64, parse_timestamp(token.trimmed())),
            FieldType::Severity => (VARINT, parse_severity(token.trimmed())),
            FieldType::Id(_) => {
                return match parse_id(token.bytes()) {
                    Some(id) => self.put_text(number, Token::Raw(&id)),
                    None => self.put_invalid_scalar(parent, field, token),
                };
            }
            _ => return self.put_text(number, token),
        };
        let Some(value) = value else { return self.put_invalid_scalar(parent, field, token) };

        self.budget.reserve_capacity(&mut self.out, 1 + MAX_VARINT_BYTES)?;
        self.out.push(field_key(number, wire_type));
        match wire_type {
            FIXED64 => self.out.extend_from_slice(&value.to_le_bytes()),
            _ => put_varint(&mut self.out, value),
        }
        Ok(())
    }

    /// Keeps an invalid value or ID as text, and drops any other field.
    fn put_invalid_scalar(
        &mut self,
        parent: Message,
        field: FieldType,
        token: Token<'_>,
    ) -> Result<(), BudgetExceeded> {
        match field {
            _ if parent == Message::AnyValue => self.put_text(STRING_VALUE, token)?,
            _ if token.bytes().is_empty() => {}
            FieldType::Id(name) => {
                let attribute = self.begin(RECORD_ATTRIBUTES)?;
                self.put_text(ATTRIBUTE_KEY, Token::Raw(name.as_bytes()))?;
                let value = self.begin(ATTRIBUTE_VALUE)?;
                self.put_text(STRING_VALUE, token)?;
                self.end(value);
                self.end(attribute);
            }
            _ => {
                let text =
                    String::from_utf8_lossy(token.bytes().get(..MAX_QUOTED_BYTES).unwrap_or(token.bytes()));
                self.partial.warn(format_args!("ignored the invalid value {text:?} in a {parent:?}"));
            }
        }
        Ok(())
    }

    fn put_text(&mut self, number: u8, token: Token<'_>) -> Result<(), BudgetExceeded> {
        let start = self.begin(number)?;
        self.budget.reserve_capacity(&mut self.out, token.bytes().len() + 1)?;
        match token {
            Token::String(quoted) => {
                Reader::lenient(quoted)
                    .read_string(&mut self.out, "a string")
                    .expect("the string was read before");
            }
            Token::Raw(text) => self.out.extend_from_slice(text),
        }
        self.end(start);
        Ok(())
    }

    /// Begins a length-delimited field, and returns the offset of its content.
    fn begin(&mut self, number: u8) -> Result<usize, BudgetExceeded> {
        self.budget.reserve_capacity(&mut self.out, 1 + LENGTH_BYTES)?;
        self.out.push(field_key(number, LENGTH_DELIMITED));
        self.out.extend_from_slice(&LENGTH_PLACEHOLDER);
        Ok(self.out.len())
    }

    /// Fills in the length of the field whose content began at `start`.
    fn end(&mut self, start: usize) {
        let len = self.out.len() - start;
        for (i, byte) in self.out[start - LENGTH_BYTES..start].iter_mut().enumerate() {
            *byte |= (len >> (7 * i)) as u8 & 0x7f;
        }
    }

    fn is_at_object(&mut self) -> bool {
        self.reader.rest().starts_with(b"{")
    }

    fn read_token(&mut self) -> Result<Token<'a>, DecodeError> {
        let text = self.reader.read_unvalidated().map_err(syntax_error)?;
        Ok(if text.starts_with(b"\"") { Token::String(text) } else { Token::Raw(text) })
    }

    fn read_key(&mut self) -> Result<&'a [u8], DecodeError> {
        if !self.reader.rest().starts_with(b"\"") {
            return Err(syntax_error(self.reader.error("a key")));
        }
        let key = self.read_token()?;
        self.reader.expect_colon().map_err(syntax_error)?;
        Ok(key.bytes())
    }

    /// Like [`Reader::next_element`], but accepts a trailing comma.
    fn next_element(&mut self, close: u8, first: &mut bool) -> Result<bool, DecodeError> {
        Ok(self.reader.next_element(close, first).map_err(syntax_error)? && !self.reader.consume(&[close]))
    }
}

/// Returns the protobuf key of a field. It fits into one byte, because all field numbers here are below 16.
#[inline]
fn field_key(field_number: u8, wire_type: u8) -> u8 {
    (field_number << 3) | wire_type
}

/// Returns the start of `name` in lower case and without underscores.
fn normalize<'a>(name: &[u8], buffer: &'a mut [u8; NAME_BUFFER_BYTES]) -> &'a [u8] {
    let mut len = 0;
    for (slot, byte) in buffer.iter_mut().zip(name.iter().filter(|byte| **byte != b'_')) {
        *slot = byte.to_ascii_lowercase();
        len += 1;
    }
    &buffer[..len]
}

/// Parses Unix nanoseconds as an integer, or else any other notation of a time.
fn parse_timestamp(text: &str) -> Option<u64> {
    text.parse().ok().or_else(|| line_time::parse(text.as_bytes())?.try_into().ok())
}

/// Parses a `SeverityNumber`: `17`, `SEVERITY_NUMBER_ERROR`, or a short name such as `WARN2`.
fn parse_severity(text: &str) -> Option<u64> {
    const NAMES: [&[u8]; 6] = [b"trace", b"debug", b"info", b"warn", b"error", b"fatal"];
    const STEPS_PER_NAME: u64 = 4;

    if let Ok(number) = text.parse::<f64>() {
        return Some(number as u64);
    }

    let mut buffer = [0; NAME_BUFFER_BYTES];
    let name = normalize(text.trim_prefix("SEVERITY_NUMBER_").as_bytes(), &mut buffer);
    let (name, step) = match name {
        b"unspecified" => return Some(0),
        [name @ .., digit @ b'2'..=b'4'] => (name, digit - b'0'),
        name => (name, 1),
    };
    let index = NAMES.iter().position(|known| *known == name)?;
    Some(STEPS_PER_NAME * index as u64 + u64::from(step))
}

/// Parses a trace or span ID: hexadecimal as in OTLP, or base64 as in protobuf's standard JSON mapping.
fn parse_id(text: &[u8]) -> Option<Vec<u8>> {
    if text.len() > MAX_ID_BYTES {
        return None;
    }
    hex::decode(text).ok().or_else(|| parse_base64_id(text))
}

fn parse_base64_id(text: &[u8]) -> Option<Vec<u8>> {
    const SPAN_ID_BYTES: usize = 8;
    const TRACE_ID_BYTES: usize = 16;

    // Some encoders escape slashes, or use the URL-safe alphabet.
    let standard = text.iter().filter(|byte| !b"=\\".contains(byte)).map(|byte| match byte {
        b'-' => b'+',
        b'_' => b'/',
        byte => *byte,
    });
    let id = BASE64_STANDARD_NO_PAD.decode(standard.collect::<Vec<_>>()).ok()?;
    matches!(id.len(), SPAN_ID_BYTES | TRACE_ID_BYTES).then_some(id)
}
