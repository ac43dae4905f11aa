//! Maps a protobuf `ExportLogsServiceRequest` to a push, directly from the wire format.
//!
//! ```text
//! request → ResourceLogs (a resource, such as a pod) → ScopeLogs (a scope, such as a logger) → LogRecord
//! ```
//!
//! All three levels have attributes, which the tenant's rules turn into stream labels or structured metadata.
//! The attributes of a resource or scope are encoded once, and each of its records inherits them.
//!
//! Every nested message has a length, so decoding can continue after a malformed one: an attribute is dropped,
//! and a record is rejected. Unknown fields and fields of the wrong wire type are skipped. Field numbers are
//! those of `opentelemetry/proto/logs/v1/logs.proto`.

use std::collections::HashMap;

use bytes::Bytes;
use skald_model::batch::Entries;
use skald_model::limits::{OtlpAction, PushDecoding};
use skald_model::{EntryRef, Error, Kind, Labels, Push, PushLabels, PushStream, Timestamp};

use super::format::Format;
use super::json;
use super::response::PartialSuccess;
use super::rules::OtlpRules;
use super::value::{Attribute, TextWriter, Value, for_each_element, repair};
use crate::arrival::{NO_TIMESTAMP, is_missing};
use crate::budget::{BudgetExceeded, DecodeBudget, DecodeError, max_overhead_bytes, overhead_bytes};
use crate::metadata::{Level, MetadataPacker, MetadataSpan};
use crate::protobuf::{ProtobufError, WireValue, for_each_field};
use crate::ties::separate_repetitions;

/// Upper bound on the metadata capacity that is allocated in advance, in bytes.
const MAX_PREALLOCATED_METADATA_BYTES: usize = 4 << 20;

/// Joins the keys of nested maps. It becomes `_`, but tells `{"user": {"id": …}}` from an attribute `user_id`.
const NESTING_SEPARATOR: &[u8] = b"\0";

/// A decoded request.
#[derive(Debug)]
pub struct Decoded {
    /// Records without a time have the timestamp [`NO_TIMESTAMP`].
    pub push: Push,
    /// The records and values that are missing from `push`.
    pub partial: PartialSuccess,
    /// Whether the request has any record, stored or not.
    pub has_records: bool,
}

/// Estimates the memory needed to decode a typical request of `message_len` bytes.
pub fn estimate_decode_bytes(message_len: usize) -> usize {
    3 * message_len + 2 * metadata_capacity(message_len) + (16 << 10)
}

/// Inherited attributes typically make the metadata twice as large as the request.
fn metadata_capacity(message_len: usize) -> usize {
    (2 * message_len).min(MAX_PREALLOCATED_METADATA_BYTES)
}

/// Decodes a request.
///
/// # Errors
/// `InvalidArgument` if the JSON syntax or the outermost protobuf message is malformed, `TooLarge` if the
/// request expands excessively, and [`DecodeError::BudgetExceeded`] if `budget` is too small.
pub fn decode(
    format: Format,
    message: &[u8],
    rules: &OtlpRules,
    mut budget: DecodeBudget,
) -> Result<Decoded, DecodeError> {
    let mut partial = PartialSuccess::default();
    let transcoded;
    let message = match format {
        Format::Protobuf => message,
        Format::Json => {
            let text = crate::utf16::convert(message, &mut budget)?;
            transcoded = json::transcode(&text, &mut budget, &mut partial)?;
            &transcoded
        }
    };

    let mut lines = Vec::new();
    budget.reserve_capacity(&mut lines, message.len())?;
    let mut decoder = Decoder {
        rules,
        has_records: partial.rejected_log_records > 0,
        partial,
        lines,
        labels: MetadataPacker::default(),
        metadata: MetadataPacker::with_capacity(metadata_capacity(message.len()), &mut budget)?,
        text: Vec::new(),
        streams: Vec::new(),
        stream_indexes: HashMap::new(),
        budget,
    };

    decoder.add_request(message).map_err(|error| match error {
        ProtobufError::BudgetExceeded => DecodeError::BudgetExceeded,
        error => Error::invalid(format!("failed to decode OTLP request: {error}")).into(),
    })?;
    decoder.finish(message.len())
}

struct Decoder<'a> {
    rules: &'a OtlpRules,
    budget: DecodeBudget,
    partial: PartialSuccess,
    has_records: bool,
    /// Lines are copied out of the request. Otherwise memory and the WAL would hold its encoded attributes too.
    lines: Vec<u8>,
    /// The labels of the current resource, scope or record.
    labels: MetadataPacker,
    /// The metadata of all records, and that of the current resource, scope or record.
    metadata: MetadataPacker,
    /// Scratch buffer for a formatted value.
    text: Vec<u8>,
    streams: Vec<Stream>,
    stream_indexes: HashMap<Labels, usize>,
}

struct Stream {
    labels: Labels,
    entries: Vec<EntryRef>,
}

/// Where a pair is stored.
#[derive(Clone, Copy)]
enum Target {
    Labels,
    Metadata,
}

/// What a resource or scope passes on to its records.
struct Inherited<'p> {
    labels: Level<'p>,
    metadata: Level<'p>,
    /// The index of the stream for `labels`, once it has a record.
    stream: Option<usize>,
}

/// The rules for the attributes of a resource, a scope or a record.
type Rule = fn(&OtlpRules, &[u8]) -> OtlpAction;

impl Decoder<'_> {
    fn add_request(&mut self, message: &[u8]) -> Result<(), ProtobufError> {
        for_each_field(message, "ExportLogsServiceRequest", |number, field| match (number, field) {
            (1, WireValue::Bytes(resource)) => {
                let result = self.add_resource_logs(resource);
                self.reject_on_error(result, "ResourceLogs")
            }
            _ => Ok(()),
        })
    }

    fn add_resource_logs(&mut self, message: &[u8]) -> Result<(), ProtobufError> {
        self.visit_resource_or_scope(message, "resource", |decoder, number, field| match (number, field) {
            (1, WireValue::Bytes(attribute)) => decoder.add_attribute(attribute, OtlpRules::resource_action),
            (2, WireValue::Varint(n)) => decoder.add_number("resource_dropped_attributes_count", n as i64),
            _ => Ok(()),
        })?;
        let resource = self.take_inherited(None)?;

        for_each_field(message, "ResourceLogs", |number, field| match (number, field) {
            (2, WireValue::Bytes(scope)) => {
                let result = self.add_scope_logs(scope, &resource);
                self.reject_on_error(result, "ScopeLogs")
            }
            _ => Ok(()),
        })
    }

    fn add_scope_logs(&mut self, message: &[u8], resource: &Inherited<'_>) -> Result<(), ProtobufError> {
        self.visit_resource_or_scope(message, "scope", |decoder, number, field| match (number, field) {
            (1, WireValue::Bytes(name)) => decoder.add_metadata("scope_name", name),
            (2, WireValue::Bytes(version)) => decoder.add_metadata("scope_version", version),
            (3, WireValue::Bytes(attribute)) => decoder.add_attribute(attribute, OtlpRules::scope_action),
            (4, WireValue::Varint(n)) => decoder.add_number("scope_dropped_attributes_count", n as i64),
            _ => Ok(()),
        })?;
        let mut scope = self.take_inherited(Some(resource))?;

        for_each_field(message, "ScopeLogs", |number, field| match (number, field) {
            (2, WireValue::Bytes(record)) => {
                self.has_records = true;
                let lines_len = self.lines.len();
                let result = self.add_record(record, &mut scope);
                if result.is_err() {
                    self.lines.truncate(lines_len);
                    self.labels.discard_entry();
                    self.metadata.discard_entry();
                }
                self.reject_on_error(result, "log record")
            }
            _ => Ok(()),
        })
    }

    /// Visits the fields of the resource or scope, which is field 1 of `parent` and may follow the records.
    fn visit_resource_or_scope(
        &mut self,
        parent: &[u8],
        name: &'static str,
        visit: impl Fn(&mut Self, u32, WireValue<'_>) -> Result<(), ProtobufError>,
    ) -> Result<(), ProtobufError> {
        let result = for_each_field(parent, name, |number, field| match (number, field) {
            (1, WireValue::Bytes(header)) => for_each_field(header, name, |n, field| visit(self, n, field)),
            _ => Ok(()),
        });
        self.warn_on_error(result, name)
    }

    /// Finishes a resource or scope, whose own pairs override those of its parent.
    fn take_inherited<'p>(
        &mut self,
        parent: Option<&'p Inherited<'p>>,
    ) -> Result<Inherited<'p>, BudgetExceeded> {
        Ok(Inherited {
            labels: self.labels.take_level(parent.map(|parent| &parent.labels), &mut self.budget)?,
            metadata: self.metadata.take_level(parent.map(|parent| &parent.metadata), &mut self.budget)?,
            stream: None,
        })
    }

    /// Adds the attributes of a `LogRecord` to the current entry, and returns its other fields.
    #[inline]
    fn parse_record<'m>(&mut self, message: &'m [u8]) -> Result<Record<'m>, ProtobufError> {
        let mut record = Record::default();
        for_each_field(message, "LogRecord", |number, field| {
            match (number, field) {
                (1, WireValue::Fixed64(n) | WireValue::Varint(n)) => record.time = n,
                (2, WireValue::Varint(n)) => record.severity_number = n as i32,
                (3, WireValue::Bytes(text)) => record.severity_text = text,
                (5, WireValue::Bytes(body)) => record.body = body,
                (6, WireValue::Bytes(attribute)) => {
                    self.add_attribute(attribute, OtlpRules::record_action)?;
                }
                (7, WireValue::Varint(n)) => record.dropped_attributes_count = n as u32,
                (8, WireValue::Fixed32(n)) => record.flags = n,
                (8, WireValue::Varint(n)) => record.flags = n as u32,
                (9, WireValue::Bytes(id)) => record.trace_id = id,
                (10, WireValue::Bytes(id)) => record.span_id = id,
                (11, WireValue::Fixed64(n) | WireValue::Varint(n)) => record.observed_time = n,
                (12, WireValue::Bytes(name)) => record.event_name = name,
                _ => {}
            }
            Ok(())
        })?;
        Ok(record)
    }

    fn add_record(&mut self, message: &[u8], scope: &mut Inherited<'_>) -> Result<(), ProtobufError> {
        let record = self.parse_record(message)?;

        let line_start = self.lines.len();
        TextWriter { out: &mut self.lines, budget: &mut self.budget }.write(Value::parse(record.body)?)?;

        self.add_record_fields(&record)?;
        let MetadataSpan { start: metadata_start, len: metadata_len } =
            self.metadata.finish_entry_over(Some(&scope.metadata), &mut self.budget)?;

        // Loki accepts an empty record, but does not store it.
        if self.rules.decoding == PushDecoding::Strict && self.lines.len() == line_start && metadata_len == 0
        {
            self.labels.discard_entry();
            return Ok(());
        }

        let entry = EntryRef {
            timestamp: record.timestamp(),
            line_start: line_start as u32,
            line_len: (self.lines.len() - line_start) as u32,
            metadata_start,
            metadata_len,
        };

        let stream = self.stream_index(scope)?;
        let entries = &mut self.streams[stream].entries;
        self.budget.reserve_capacity(entries, 1)?;
        entries.push(entry);
        Ok(())
    }

    /// Adds the fields of a record as metadata. They take their names from attributes that have the same.
    fn add_record_fields(&mut self, record: &Record<'_>) -> Result<(), ProtobufError> {
        self.add_number("dropped_attributes_count", record.dropped_attributes_count.into())?;
        self.add_metadata("event_name", record.event_name)?;
        self.add_number("flags", record.flags.into())?;
        // Without an event time, the observed time is already the entry's timestamp.
        if record.time != 0 {
            self.add_number("observed_timestamp", to_timestamp(record.observed_time))?;
        }

        self.add_number("severity_number", record.severity_number.into())?;
        let target = if self.rules.severity_text_as_label { Target::Labels } else { Target::Metadata };
        self.add_pair(target, b"severity_text", Value::String(record.severity_text))?;

        self.add_id("span_id", record.span_id)?;
        self.add_id("trace_id", record.trace_id)
    }

    /// Returns the stream of the current record, creating it if necessary.
    fn stream_index(&mut self, scope: &mut Inherited<'_>) -> Result<usize, BudgetExceeded> {
        if !self.labels.is_entry_empty() {
            // The record has labels of its own, so it does not share the stream of its scope.
            let labels = self.labels.take_entry(Some(&scope.labels), &mut self.budget)?;
            return self.find_or_add_stream(labels);
        }
        if let Some(index) = scope.stream {
            return Ok(index);
        }

        let index = self.find_or_add_stream(scope.labels.labels.clone())?;
        scope.stream = Some(index);
        Ok(index)
    }

    #[inline]
    fn find_or_add_stream(&mut self, labels: Labels) -> Result<usize, BudgetExceeded> {
        let index = *self.stream_indexes.entry(labels.clone()).or_insert(self.streams.len());
        if index == self.streams.len() {
            // Allow four slots per stream for the growing hash table. Each stream later becomes a `PushStream`.
            self.budget.try_reserve(4 * size_of::<(Labels, usize)>() + size_of::<PushStream>())?;
            self.budget.reserve_capacity(&mut self.streams, 1)?;
            self.streams.push(Stream { labels, entries: Vec::new() });
        }
        Ok(index)
    }

    fn add_attribute(&mut self, message: &[u8], rule: Rule) -> Result<(), ProtobufError> {
        let result =
            Attribute::parse(message).and_then(|Attribute { key, value }| match rule(self.rules, key) {
                OtlpAction::Drop => Ok(()),
                OtlpAction::IndexLabel => self.add_flattened(Target::Labels, key, value, 0),
                OtlpAction::StructuredMetadata => self.add_flattened(Target::Metadata, key, value, 0),
            });
        self.warn_on_error(result, "attribute")
    }

    /// Adds a pair, or the pairs of a map with their keys appended to `name`.
    fn add_flattened(
        &mut self,
        target: Target,
        name: &[u8],
        value: Value<'_>,
        depth: u32,
    ) -> Result<(), ProtobufError> {
        let Value::Map(list) = value else { return self.add_pair(target, name, value) };
        for_each_element(list, depth, |element| {
            let Attribute { key, value } = Attribute::parse(element)?;
            // Charging for every temporary name also bounds the time spent on copying a long `name` for each key.
            self.budget.try_reserve(name.len() + 1 + key.len())?;
            let name = if name.is_empty() { key.to_vec() } else { [name, NESTING_SEPARATOR, key].concat() };
            self.add_flattened(target, &name, value, depth + 1)
        })
    }

    /// Adds a label or a pair of metadata, unless the value is empty.
    #[inline]
    fn add_pair(&mut self, target: Target, name: &[u8], value: Value<'_>) -> Result<(), ProtobufError> {
        let packer = match target {
            Target::Labels => &mut self.labels,
            Target::Metadata => &mut self.metadata,
        };

        match value {
            Value::Empty | Value::String([]) => return Ok(()),
            _ if name.is_empty() => self.partial.warn(format_args!("dropped an attribute without a name")),
            Value::String(text) => packer.add(name, &repair(text, &mut self.budget)?),
            value => {
                self.text.clear();
                TextWriter { out: &mut self.text, budget: &mut self.budget }.write(value)?;
                packer.add(name, &self.text);
            }
        }
        Ok(packer.reserve_growth(&mut self.budget)?)
    }

    fn add_metadata(&mut self, name: &str, text: &[u8]) -> Result<(), ProtobufError> {
        self.add_pair(Target::Metadata, name.as_bytes(), Value::String(text))
    }

    /// Adds a number as metadata. Zero means "absent".
    fn add_number(&mut self, name: &str, number: i64) -> Result<(), ProtobufError> {
        if number == 0 {
            Ok(())
        } else {
            self.add_pair(Target::Metadata, name.as_bytes(), Value::Int(number))
        }
    }

    /// Adds a trace or span ID as metadata, in hexadecimal. All zeros mean "absent".
    fn add_id(&mut self, name: &str, id: &[u8]) -> Result<(), ProtobufError> {
        if id.iter().all(|byte| *byte == 0) {
            return Ok(());
        }

        self.text.clear();
        self.budget.reserve_capacity(&mut self.text, 2 * id.len())?;
        self.text.extend(id.iter().flat_map(|&byte| hex_digits(byte)));
        self.metadata.add(name.as_bytes(), &self.text);
        Ok(())
    }

    /// Counts a malformed message as one rejected record. The unreadable rest of a `ResourceLogs` or
    /// `ScopeLogs` may have held more.
    fn reject_on_error(
        &mut self,
        result: Result<(), ProtobufError>,
        name: &str,
    ) -> Result<(), ProtobufError> {
        match result {
            Ok(()) | Err(ProtobufError::BudgetExceeded) => return result,
            Err(error) => self.partial.reject(1, format_args!("invalid {name}: {error}")),
        }
        Ok(())
    }

    fn warn_on_error(&mut self, result: Result<(), ProtobufError>, name: &str) -> Result<(), ProtobufError> {
        match result {
            Ok(()) | Err(ProtobufError::BudgetExceeded) => return result,
            Err(error) => self.partial.warn(format_args!("dropped an invalid {name}: {error}")),
        }
        Ok(())
    }

    fn finish(self, message_len: usize) -> Result<Decoded, DecodeError> {
        let Self { rules, mut budget, mut partial, has_records, lines, metadata, streams, .. } = self;
        if lines.len().max(metadata.len()) > u32::MAX as usize {
            return Err(Error::new(Kind::TooLarge, "decoded log records exceed 4 GiB").into());
        }
        let records = streams.iter().map(|stream| stream.entries.len()).sum();
        if overhead_bytes(records, streams.len()) > max_overhead_bytes(message_len) {
            return Err(Error::new(Kind::TooLarge, "request has too many records for its size").into());
        }

        let body = freeze(lines);
        let metadata = freeze(metadata.into_packed());
        let mut push = Push { entries: Entries { body, metadata, ..Entries::default() }, ..Push::default() };
        budget.reserve_capacity(&mut push.entries.refs, records)?;

        for Stream { labels, entries } in streams {
            if let Err(error) = budget.check_label_names(labels.len()) {
                partial.reject(entries.len() as u64, format_args!("{error}"));
                continue;
            }

            let first = push.entries.refs.len() as u32;
            push.entries.refs.extend(entries);
            let entries = first..push.entries.refs.len() as u32;
            push.streams.push(PushStream { labels: PushLabels::Set(labels), entries });
        }

        if rules.decoding == PushDecoding::Tolerant {
            // Keep equal records from being deduplicated. Those without a time get distinct timestamps later.
            separate_repetitions(&mut push, is_missing, budget)?;
        }
        Ok(Decoded { push, partial, has_records })
    }
}

/// The fields of a `LogRecord` other than its attributes.
#[derive(Default)]
struct Record<'a> {
    time: u64,
    observed_time: u64,
    severity_number: i32,
    severity_text: &'a [u8],
    /// An encoded `AnyValue`.
    body: &'a [u8],
    dropped_attributes_count: u32,
    flags: u32,
    trace_id: &'a [u8],
    span_id: &'a [u8],
    event_name: &'a [u8],
}

impl Record<'_> {
    fn timestamp(&self) -> Timestamp {
        match (self.time, self.observed_time) {
            (0, 0) => NO_TIMESTAMP,
            (0, time) | (time, _) => to_timestamp(time),
        }
    }
}

#[inline]
fn hex_digits(byte: u8) -> [u8; 2] {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    [DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 0x0f)]]
}

/// Saturates, so that the distributor rejects a time after the year 2262 as too new.
fn to_timestamp(unix_nanos: u64) -> Timestamp {
    Timestamp::try_from(unix_nanos).unwrap_or(Timestamp::MAX)
}

/// Releases unused capacity, because the buffer lives until its entries are flushed.
fn freeze(mut buffer: Vec<u8>) -> Bytes {
    if buffer.capacity() - buffer.len() > buffer.len() / 8 {
        buffer.shrink_to_fit();
    }
    buffer.into()
}
