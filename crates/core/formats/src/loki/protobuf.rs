//! Zero-copy decoder for Loki's protobuf push format.
//!
//! ```text
//! PushRequest        1 streams
//! StreamAdapter      1 labels      2 entries
//! EntryAdapter       1 timestamp   2 line      3 structuredMetadata
//! Timestamp          1 seconds     2 nanos
//! LabelPairAdapter   1 name        2 value
//! ```
//!
//! The decoder makes one pass over the wire format and records the offsets of the lines; only structured metadata
//! is copied. Property tests check that it accepts the same input as `prost`. Error messages match Go's decoder.

use std::ops::Range;

use bytes::Bytes;
use skald_model::batch::Entries;
use skald_model::time::SECOND;
use skald_model::{EntryRef, Error, Push, PushLabels, PushStream, Timestamp};

use super::malformed::MalformedRecords;
use crate::arrival::NO_TIMESTAMP;
use crate::budget::{
    BudgetExceeded, DecodeBudget, DecodeError, SizeLimit, max_overhead_bytes, overhead_bytes,
};
use crate::compression::snappy;
use crate::metadata::MetadataPacker;
use crate::protobuf::{FieldKey, FieldReader, ProtobufError};
use crate::utf8;

/// Estimates the memory to decode a typical message of `message_len` bytes, including the message.
pub(crate) fn estimate_decode_bytes(message_len: usize) -> usize {
    let entry_refs = message_len / 4;
    let metadata = message_len / 4;
    let fixed_overhead = 4096;
    message_len + entry_refs + metadata + fixed_overhead
}

/// Decompresses one raw Snappy block to at most `limit` bytes and decodes the `PushRequest` in it.
///
/// # Errors
/// The errors of [`snappy::decompress`] and [`decode`].
pub fn decode_snappy(
    block: &Bytes,
    limit: SizeLimit,
    malformed: Option<&mut MalformedRecords>,
    mut budget: DecodeBudget,
) -> Result<Push, DecodeError> {
    budget.try_reserve(snappy::decompressed_len(block).min(limit.bytes))?;
    decode(snappy::decompress(block, limit)?, malformed, budget)
}

/// Decodes an uncompressed `PushRequest`. Malformed entries and streams are skipped and added to `malformed`;
/// without it, they fail the request, as in Loki.
///
/// If a line contains invalid UTF-8, a repaired copy is appended to the body.
///
/// # Errors
/// `InvalidArgument` with the message of Go's decoder if `body` is malformed, `TooLarge` above 4 GiB, and
/// [`DecodeError::BudgetExceeded`] if `budget` is too small.
pub fn decode(
    body: Bytes,
    malformed: Option<&mut MalformedRecords>,
    budget: DecodeBudget,
) -> Result<Push, DecodeError> {
    let mut decoder = Decoder::new(&body, malformed, budget)?;
    decoder.decode_request().map_err(|error| match error {
        ProtobufError::BudgetExceeded => DecodeError::BudgetExceeded,
        error => Error::invalid(error.to_string()).into(),
    })?;

    let Decoder { refs, streams, metadata, repaired_lines, mut budget, .. } = decoder;
    if body.len() + repaired_lines.len() > u32::MAX as usize || metadata.len() > u32::MAX as usize {
        return Err(SizeLimit::ENTRY_OFFSETS.error(body.len() as u64).into());
    }

    let streams = streams
        .into_iter()
        .map(|stream| PushStream {
            labels: PushLabels::Text(body.slice(stream.labels)),
            entries: stream.entries,
        })
        .collect();
    let mut entries = Entries { body, metadata: metadata.into_packed().into(), refs };

    if !repaired_lines.is_empty() {
        budget.try_reserve(entries.body.len() + repaired_lines.len())?;
        entries.body = [&entries.body[..], &repaired_lines].concat().into();
    }
    Ok(Push { streams, entries, ..Push::default() })
}

struct Decoder<'a> {
    body: &'a [u8],
    refs: Vec<EntryRef>,
    streams: Vec<StreamRanges>,
    metadata: MetadataPacker,
    /// Repaired copies of lines with invalid UTF-8. They are appended to the body.
    repaired_lines: Vec<u8>,
    /// `None` if the decoder emulates Loki, and fails instead of skipping.
    malformed: Option<&'a mut MalformedRecords>,
    budget: DecodeBudget,
}

struct StreamRanges {
    /// A range of [`Decoder::body`].
    labels: Range<usize>,
    /// A range of [`Decoder::refs`].
    entries: Range<u32>,
}

impl<'a> Decoder<'a> {
    fn new(
        body: &'a [u8],
        malformed: Option<&'a mut MalformedRecords>,
        mut budget: DecodeBudget,
    ) -> Result<Self, BudgetExceeded> {
        // Typical lines are about 150 bytes long, so most pushes need no reallocation.
        let entries = body.len() / 160 + 1;
        budget.try_reserve(entries * size_of::<EntryRef>())?;
        Ok(Self {
            body,
            refs: Vec::with_capacity(entries),
            streams: Vec::new(),
            metadata: MetadataPacker::default(),
            repaired_lines: Vec::new(),
            malformed,
            budget,
        })
    }

    fn decode_request(&mut self) -> Result<(), ProtobufError> {
        let mut fields = FieldReader::new(self.body, 0..self.body.len(), "PushRequest");
        while let Some(FieldKey { field_number, wire_type }) = fields.next_field()? {
            match field_number {
                1 => self.add_stream(fields.read_length_delimited(wire_type, "Streams")?)?,
                _ => fields.skip(field_number, wire_type)?,
            }
        }
        Ok(())
    }

    fn add_stream(&mut self, range: Range<usize>) -> Result<(), ProtobufError> {
        if self.streams.len() == self.streams.capacity() {
            self.check_overhead()?;
        }

        let first = self.refs.len();
        let labels = match self.decode_stream(range.clone()) {
            Ok(labels) => labels,
            Err(error) => {
                self.skip_record(error, self.refs.len() - first, range.len())?;
                self.refs.truncate(first);
                // An empty stream without labels takes its place, so that the later streams keep their indexes.
                0..0
            }
        };

        // A vector that doubles briefly holds three slots per element. Each stream later becomes a `PushStream`.
        self.budget.try_reserve(3 * size_of::<StreamRanges>() + size_of::<PushStream>())?;
        self.streams.push(StreamRanges { labels, entries: first as u32..self.refs.len() as u32 });
        Ok(())
    }

    /// Decodes the entries of a stream and returns the range of its labels.
    fn decode_stream(&mut self, range: Range<usize>) -> Result<Range<usize>, ProtobufError> {
        let mut labels = 0..0;
        let mut fields = FieldReader::new(self.body, range, "StreamAdapter");
        while let Some(FieldKey { field_number, wire_type }) = fields.next_field()? {
            match field_number {
                1 => labels = fields.read_length_delimited(wire_type, "Labels")?,
                2 => {
                    let entry = fields.read_length_delimited(wire_type, "Entries")?;
                    if let Err(error) = self.decode_entry(entry.clone()) {
                        self.skip_record(error, 1, entry.len())?;
                    }
                }
                _ => fields.skip(field_number, wire_type)?,
            }
        }

        // Unless the decoder emulates Loki, it leaves invalid UTF-8 for the distributor to replace.
        if self.malformed.is_none()
            && let Err(e) = str::from_utf8(&self.body[labels.clone()])
        {
            return Err(ProtobufError::InvalidLabels(e.valid_up_to() + 1));
        }
        Ok(labels)
    }

    /// Records that `entries` of the current stream are skipped because of `error`. Returns the error instead if it
    /// fails the whole request.
    #[cold]
    fn skip_record(
        &mut self,
        error: ProtobufError,
        entries: usize,
        bytes: usize,
    ) -> Result<(), ProtobufError> {
        let is_fatal = matches!(error, ProtobufError::BudgetExceeded | ProtobufError::ExcessiveOverhead);
        if is_fatal {
            return Err(error);
        }
        let Some(malformed) = &mut self.malformed else { return Err(error) };

        malformed.add_error(&error);
        malformed.add_entries(self.streams.len(), entries, bytes);

        // Drop the skipped entry's metadata, which would otherwise become part of the next entry.
        self.metadata.discard_entry();
        Ok(self.metadata.reserve_growth(&mut self.budget)?)
    }

    /// Rejects a flood of tiny entries or streams, which would expand to many times its size in memory.
    fn check_overhead(&self) -> Result<(), ProtobufError> {
        let overhead = overhead_bytes(self.refs.len(), self.streams.len());
        if overhead > max_overhead_bytes(self.body.len()) {
            Err(ProtobufError::ExcessiveOverhead)
        } else {
            Ok(())
        }
    }

    fn decode_entry(&mut self, range: Range<usize>) -> Result<(), ProtobufError> {
        if self.refs.len() == self.refs.capacity() {
            // The vector is about to double.
            self.check_overhead()?;
            self.budget.try_reserve(2 * size_of_val(&self.refs[..]))?;
        }

        let mut time: Option<WireTimestamp> = None;
        let mut line = 0..0;
        let mut fields = FieldReader::new(self.body, range, "EntryAdapter");
        while let Some(FieldKey { field_number, wire_type }) = fields.next_field()? {
            match field_number {
                1 => {
                    let range = fields.read_length_delimited(wire_type, "Timestamp")?;
                    time.get_or_insert_default().merge(self.body, range)?;
                }
                2 => line = fields.read_length_delimited(wire_type, "Line")?,
                3 => {
                    let range = fields.read_length_delimited(wire_type, "StructuredMetadata")?;
                    self.decode_pair(range)?;
                }
                _ => fields.skip(field_number, wire_type)?,
            }
        }

        let timestamp = match time {
            Some(time) => time.to_nanoseconds()?,
            None => NO_TIMESTAMP,
        };
        let line = self.repair_line(line)?;
        let metadata = self.metadata.finish_entry(&mut self.budget)?;

        self.refs.push(EntryRef {
            timestamp,
            line_start: line.start as u32,
            line_len: line.len() as u32,
            metadata_start: metadata.start,
            metadata_len: metadata.len,
        });
        Ok(())
    }

    /// Adds a pair of structured metadata to the current entry.
    #[inline]
    fn decode_pair(&mut self, range: Range<usize>) -> Result<(), ProtobufError> {
        let mut name = 0..0;
        let mut value = 0..0;
        let mut fields = FieldReader::new(self.body, range, "LabelPairAdapter");
        while let Some(FieldKey { field_number, wire_type }) = fields.next_field()? {
            match field_number {
                1 => name = fields.read_length_delimited(wire_type, "Name")?,
                2 => value = fields.read_length_delimited(wire_type, "Value")?,
                _ => fields.skip(field_number, wire_type)?,
            }
        }

        self.metadata.add(&self.body[name], &self.body[value]);
        Ok(self.metadata.reserve_growth(&mut self.budget)?)
    }

    /// Returns `line` unchanged if it is valid UTF-8, and otherwise the range of a repaired copy.
    fn repair_line(&mut self, line: Range<usize>) -> Result<Range<usize>, BudgetExceeded> {
        let bytes = &self.body[line.clone()];
        if simdutf8::basic::from_utf8(bytes).is_ok() {
            return Ok(line);
        }

        // Each invalid byte expands to three, and the buffer grows by doubling.
        self.budget.try_reserve(6 * bytes.len())?;
        let start = self.repaired_lines.len();
        utf8::replace_invalid(bytes, &mut self.repaired_lines);
        Ok(self.body.len() + start..self.body.len() + self.repaired_lines.len())
    }
}

/// A `google.protobuf.Timestamp`.
#[derive(Clone, Copy, Default)]
struct WireTimestamp {
    seconds: i64,
    nanos: i32,
}

impl WireTimestamp {
    /// 0001-01-01.
    const MIN_SECONDS: i64 = -62_135_596_800;
    /// 10000-01-01.
    const MAX_SECONDS: i64 = 253_402_300_800;

    /// Decodes the message at `range` into `self`. Protobuf merges a message field that is repeated.
    fn merge(&mut self, body: &[u8], range: Range<usize>) -> Result<(), ProtobufError> {
        let mut fields = FieldReader::new(body, range, "Timestamp");
        while let Some(FieldKey { field_number, wire_type }) = fields.next_field()? {
            match field_number {
                1 => self.seconds = fields.read_integer(wire_type, "Seconds")? as i64,
                2 => self.nanos = fields.read_integer(wire_type, "Nanos")? as i32,
                _ => fields.skip(field_number, wire_type)?,
            }
        }
        Ok(())
    }

    /// Values outside the `i64` range saturate; the entry age limits reject them later.
    fn to_nanoseconds(self) -> Result<Timestamp, ProtobufError> {
        if self.seconds < Self::MIN_SECONDS {
            return Err(self.error("before 0001-01-01"));
        }
        if self.seconds >= Self::MAX_SECONDS {
            return Err(self.error("after 10000-01-01"));
        }

        let nanos = i64::from(self.nanos);
        if !(0..SECOND).contains(&nanos) {
            return Err(self.error("nanos not in range [0, 1e9)"));
        }
        Ok(self.seconds.saturating_mul(SECOND).saturating_add(nanos))
    }

    fn error(self, reason: &'static str) -> ProtobufError {
        ProtobufError::InvalidTimestamp(self.seconds, self.nanos, reason)
    }
}

#[cfg(test)]
mod tests;
