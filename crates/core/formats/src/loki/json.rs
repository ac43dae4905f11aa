//! Single-pass decoder for JSON pushes. Lines are unescaped into one buffer, which becomes the push body.
//!
//! Two formats are supported:
//!
//! - `/loki/api/v1/push`: `{"streams":[{"stream":{"a":"b"},"values":[["<ns>","line",{"k":"v"}]]}]}`
//! - `/api/prom/push`: `{"streams":[{"labels":"{a=\"b\"}","entries":[{"ts":"<RFC 3339>","line":"…"}]}]}`
//!
//! As in Loki, unknown keys and trailing data are ignored. The decoder has two modes:
//!
//! - In *strict* mode it emulates Loki, and any malformed part fails the request.
//! - In *lenient* mode it skips a malformed entry or stream, converts lines and metadata values of other types
//!   to text, and accepts other time formats.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use skald_model::batch::Entries;
use skald_model::label_text::{is_label_name, quoted};
use skald_model::labels::format_pairs;
use skald_model::{EntryRef, Error, Labels, Push, PushLabels, PushStream, Timestamp, rfc3339};
use skald_records::line_time;

use super::malformed::MalformedRecords;
use crate::arrival::NO_TIMESTAMP;
use crate::budget::{
    BudgetExceeded, DecodeBudget, DecodeError, SizeLimit, max_overhead_bytes, overhead_bytes,
};
use crate::json::{Reader, SyntaxError};
use crate::metadata::MetadataPacker;
use crate::utf8;

/// The version of the push API, which determines the JSON format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApiVersion {
    /// `/loki/api/v1/push`, with the keys `stream` and `values`.
    V1,
    /// `/api/prom/push`, with the keys `labels` and `entries`.
    Legacy,
}

/// Estimates the memory needed to decode a typical body of `body_len` bytes.
pub(crate) fn estimate_decode_bytes(body_len: usize) -> usize {
    let lines = body_len;
    let entry_refs = body_len / 4;
    let metadata = body_len / 2;
    let fixed_overhead = 4096;
    lines + entry_refs + metadata + fixed_overhead
}

/// Decodes a push from JSON. If `malformed` is given, the decoder is lenient and reports there what it skips.
/// Otherwise it is strict.
///
/// # Errors
/// `InvalidArgument` with the byte offset and the expected token if the JSON is malformed,
/// [`DecodeError::BudgetExceeded`] if `budget` is too small.
pub fn decode(
    body: &[u8],
    version: ApiVersion,
    malformed: Option<&mut MalformedRecords>,
    mut budget: DecodeBudget,
) -> Result<Push, DecodeError> {
    if body.is_empty() {
        return Err(Error::invalid("EOF").into());
    }

    let body = match simdutf8::basic::from_utf8(body) {
        Ok(_) => Cow::Borrowed(body),
        Err(_) => {
            // Each invalid byte expands to three, and the buffer grows by doubling.
            budget.try_reserve(body.len() * 4)?;
            let mut repaired = Vec::with_capacity(body.len() + 64);
            utf8::replace_invalid(body, &mut repaired);
            Cow::Owned(repaired)
        }
    };
    if body.len() > u32::MAX as usize {
        return Err(SizeLimit::ENTRY_OFFSETS.error(body.len() as u64).into());
    }

    // Even short entries take about 100 bytes, including JSON syntax.
    let entries = body.len() / 100 + 1;
    budget.try_reserve(body.len() + entries * size_of::<EntryRef>())?;
    let mut decoder = Decoder {
        budget,
        version,
        reader: if malformed.is_some() { Reader::lenient(&body) } else { Reader::new(&body) },
        malformed,
        lines: Vec::with_capacity(body.len()),
        refs: Vec::with_capacity(entries),
        streams: Vec::new(),
        metadata: MetadataPacker::default(),
        key: Vec::new(),
        value: Vec::new(),
    };
    decoder.decode_request()?;
    Ok(decoder.finish())
}

struct Decoder<'a> {
    budget: DecodeBudget,
    version: ApiVersion,
    reader: Reader<'a>,
    /// `None` in strict mode.
    malformed: Option<&'a mut MalformedRecords>,
    lines: Vec<u8>,
    refs: Vec<EntryRef>,
    streams: Vec<PushStream>,
    metadata: MetadataPacker,
    /// Scratch buffers for keys and short values.
    key: Vec<u8>,
    value: Vec<u8>,
}

/// An error from decoding part of a push.
enum RecordError {
    /// The value has the wrong shape, and may be skipped.
    Syntax(SyntaxError),
    /// The value exceeds a limit, and may be skipped.
    Limit(Box<Error>),
    /// The request cannot be decoded any further.
    Fatal(DecodeError),
}

impl Decoder<'_> {
    #[inline]
    fn is_lenient(&self) -> bool {
        self.malformed.is_some()
    }

    fn finish(mut self) -> Push {
        // The buffer lives until its entries are flushed, so release the capacity that JSON syntax and
        // escapes left unused.
        if self.lines.capacity() - self.lines.len() > self.lines.len() / 8 {
            self.lines.shrink_to_fit();
        }
        let entries = Entries {
            body: Bytes::from(self.lines),
            metadata: Bytes::from(self.metadata.into_packed()),
            refs: self.refs,
        };
        Push { streams: self.streams, entries, ..Push::default() }
    }

    /// Decodes the top-level object and ignores trailing data.
    fn decode_request(&mut self) -> Result<(), DecodeError> {
        if self.reader.consume_null()? {
            return Ok(());
        }

        let mut first = true;
        self.reader.expect_byte(b'{', "an object")?;
        while self.next_key(&mut first)? {
            if !self.key.eq_ignore_ascii_case(b"streams") {
                self.reader.skip_value()?;
                continue;
            }

            // If the key is repeated, Loki discards all values but the last.
            if !self.is_lenient() {
                self.streams.clear();
                self.refs.clear();
            }
            if self.reader.consume_null()? {
                continue;
            }

            let mut first = true;
            self.reader.expect_byte(b'[', "an array of streams")?;
            while self.reader.next_element(b']', &mut first)? {
                self.add_stream()?;
            }
        }
        Ok(())
    }

    /// Reads the next key of an object into `self.key`. Returns `false` at the end of the object.
    fn next_key(&mut self, first: &mut bool) -> Result<bool, SyntaxError> {
        if !self.reader.next_element(b'}', first)? {
            return Ok(false);
        }
        self.key.clear();
        self.reader.read_string(&mut self.key, "a key")?;
        self.reader.expect_colon()?;
        Ok(true)
    }

    /// Runs `decode` on the next value. If it is malformed, skips the value and returns `None`.
    #[inline]
    fn decode_or_skip<T>(
        &mut self,
        decode: impl FnOnce(&mut Self) -> Result<T, RecordError>,
    ) -> Result<Option<T>, DecodeError> {
        let start = self.reader.clone();
        let error = match decode(self) {
            Ok(decoded) => return Ok(Some(decoded)),
            Err(error) => error,
        };

        self.reader = start;
        self.skip_malformed(error)?;
        Ok(None)
    }

    /// Skips the value that caused `error`, or returns the error if it fails the whole request.
    #[cold]
    fn skip_malformed(&mut self, error: RecordError) -> Result<(), DecodeError> {
        let reason: &dyn std::fmt::Display = match &error {
            RecordError::Syntax(reason) => reason,
            RecordError::Limit(reason) => reason,
            RecordError::Fatal(_) => return Err(error.into()),
        };

        if let Some(malformed) = &mut self.malformed
            && self.reader.skip_value().is_ok()
        {
            malformed.add_error(reason);
            return Ok(());
        }
        Err(error.into())
    }

    /// Counts skipped entries of the current stream.
    fn count_skipped(&mut self, entries: usize, bytes: usize) {
        if let Some(malformed) = &mut self.malformed {
            malformed.add_entries(self.streams.len(), entries, bytes);
        }
    }

    fn add_stream(&mut self) -> Result<(), DecodeError> {
        // Before the vector grows, reject a flood of tiny streams, which would expand many times in memory.
        if self.streams.len() == self.streams.capacity()
            && overhead_bytes(self.refs.len(), self.streams.len()) > max_overhead_bytes(self.reader.len())
        {
            return Err(SyntaxError::new(self.reader.offset(), "fewer streams in a push of this size").into());
        }

        let start = self.refs.len();
        let labels = match self.decode_or_skip(Self::decode_stream)?.flatten() {
            Some(labels) => labels,
            None => {
                // The stream or its labels are malformed. An empty stream takes its place, so that the later
                // streams keep their indexes.
                self.discard_entries_from(start);
                PushLabels::Set(Labels::empty())
            }
        };

        let label_bytes = match &labels {
            PushLabels::Text(text) => text.len(),
            PushLabels::Set(labels) => labels.packed().len(),
        };
        // A vector that doubles briefly holds three slots per element: the old buffer and the new one.
        self.budget.try_reserve(label_bytes + 3 * size_of::<PushStream>())?;
        self.streams.push(PushStream { labels, entries: start as u32..self.refs.len() as u32 });
        Ok(())
    }

    fn discard_entries_from(&mut self, start: usize) {
        let discarded = &self.refs[start..];
        let bytes = discarded.iter().map(|entry| entry.line_len as usize + entry.metadata_len as usize).sum();
        self.count_skipped(discarded.len(), bytes);
        self.refs.truncate(start);
    }

    /// Decodes the entries of a stream and returns its labels, or `None` if they are malformed.
    fn decode_stream(&mut self) -> Result<Option<PushLabels>, RecordError> {
        let (labels_key, entries_key, mut labels) = match self.version {
            ApiVersion::V1 => ("stream", "values", Some(PushLabels::Set(Labels::empty()))),
            ApiVersion::Legacy => ("labels", "entries", Some(PushLabels::Text(Bytes::new()))),
        };

        let mut first = true;
        self.reader.expect_byte(b'{', "a stream object")?;
        while self.next_key(&mut first)? {
            if self.version == ApiVersion::Legacy {
                self.key.make_ascii_lowercase();
            }
            if self.key == labels_key.as_bytes() {
                labels = self.decode_or_skip(Self::decode_labels)?;
            } else if self.key != entries_key.as_bytes() {
                self.reader.skip_value()?;
            } else if !self.reader.consume_null()? {
                self.decode_entries()?;
            }
        }
        Ok(labels)
    }

    fn decode_entries(&mut self) -> Result<(), RecordError> {
        let expected = match self.version {
            ApiVersion::V1 => "an array of values",
            ApiVersion::Legacy => "an array of entries",
        };
        self.reader.expect_byte(b'[', expected)?;

        let mut first = true;
        while self.reader.next_element(b']', &mut first)? {
            let offset = self.reader.offset();
            let line_start = self.lines.len();
            let decoded = match self.version {
                ApiVersion::V1 => self.decode_or_skip(Self::decode_entry)?,
                ApiVersion::Legacy => self.decode_or_skip(Self::decode_legacy_entry)?,
            };

            if decoded.is_none() {
                self.lines.truncate(line_start);
                // Drop the skipped entry's metadata, which would otherwise become part of the next entry.
                self.metadata.discard_entry();
                self.count_skipped(1, self.reader.offset() - offset);
            }
        }
        Ok(())
    }

    /// Decodes a legacy label string, or a label object, whose non-string values are kept as raw JSON.
    fn decode_labels(&mut self) -> Result<PushLabels, RecordError> {
        if self.version == ApiVersion::Legacy {
            self.value.clear();
            self.reader.read_string(&mut self.value, "a label set string")?;
            return Ok(PushLabels::Text(Bytes::copy_from_slice(&self.value)));
        }

        let mut pairs = BTreeMap::new();
        let mut first = true;
        self.reader.expect_byte(b'{', "an object of labels")?;
        while self.next_key(&mut first)? {
            self.value.clear();
            if self.reader.is_at_string() {
                self.reader.read_string(&mut self.value, "a label value")?;
            } else {
                let raw = self.reader.read_raw()?;
                self.value.extend_from_slice(raw);
            }

            let name = String::from_utf8_lossy(&self.key).into_owned();
            let value = String::from_utf8_lossy(&self.value).into_owned();
            pairs.insert(name, value);
            self.budget.check_label_names(pairs.len()).map_err(|e| RecordError::Limit(e.into()))?;
        }

        if pairs.keys().all(|name| is_label_name(name)) {
            let pairs = pairs.iter().map(|(name, value)| (name.as_str(), value.as_str()));
            return Ok(PushLabels::Set(Labels::from_pairs(pairs)));
        }

        // `Labels` cannot hold an invalid name, so pass the labels on as text for the distributor to parse. Its
        // parser sanitizes a quoted name, and rejects an unquoted one with Loki's message.
        if self.is_lenient() {
            pairs = pairs.into_iter().map(|(name, value)| (quoted(&name), value)).collect();
        }
        Ok(PushLabels::Text(format_pairs(&Vec::from_iter(pairs)).into()))
    }

    /// Decodes `["<ns>", "line", {…}]` and ignores further elements.
    fn decode_entry(&mut self) -> Result<(), RecordError> {
        let start = self.lines.len();
        let mut timestamp = NO_TIMESTAMP;
        let mut has_line = false;
        let mut first = true;
        let mut index = 0;

        self.reader.expect_byte(b'[', "an entry as an array")?;
        while self.reader.next_element(b']', &mut first)? {
            match index {
                0 => {
                    timestamp = self
                        .decode_timestamp(|r| r.read_quoted_integer("a timestamp string in nanoseconds"))?;
                }
                1 => {
                    self.decode_line()?;
                    has_line = true;
                }
                2 => self.decode_metadata()?,
                _ => self.reader.skip_value()?,
            }
            index += 1;
        }
        if has_line { self.add_entry(timestamp, start) } else { Ok(()) }
    }

    /// Reads a timestamp with `read`. Unless the decoder emulates Loki, falls back to other formats.
    #[inline]
    fn decode_timestamp(
        &mut self,
        read: impl FnOnce(&mut Reader<'_>) -> Result<Timestamp, SyntaxError>,
    ) -> Result<Timestamp, SyntaxError> {
        let start = self.reader.clone();
        match read(&mut self.reader) {
            Err(error) if self.is_lenient() => {
                self.reader = start;
                match self.reader.read_raw()? {
                    b"null" | b"\"\"" => Ok(NO_TIMESTAMP),
                    [b'"', text @ .., b'"'] | text => line_time::parse(text).ok_or(error),
                }
            }
            result => result,
        }
    }

    #[inline]
    fn decode_line(&mut self) -> Result<(), SyntaxError> {
        const EXPECTED: &str = "a log line string";
        if self.reader.is_at_string() || !self.is_lenient() {
            return self.reader.read_string(&mut self.lines, EXPECTED);
        }

        let offset = self.reader.offset();
        match self.reader.read_raw()? {
            b"null" => return Err(SyntaxError::new(offset, EXPECTED)),
            raw => self.lines.extend_from_slice(raw),
        }
        Ok(())
    }

    fn decode_metadata(&mut self) -> Result<(), RecordError> {
        let is_lenient = self.is_lenient();
        if is_lenient && self.reader.consume_null()? {
            return Ok(());
        }

        let mut first = true;
        self.reader.expect_byte(b'{', "structured metadata as an object")?;
        while self.next_key(&mut first)? {
            self.value.clear();
            if self.reader.is_at_string() || !is_lenient {
                self.reader.read_string(&mut self.value, "a structured metadata value string")?;
            } else if !self.reader.consume_null()? {
                self.value.extend_from_slice(self.reader.read_raw()?);
            }
            self.metadata.add(&self.key, &self.value);
            self.metadata.reserve_growth(&mut self.budget)?;
        }
        Ok(())
    }

    /// Decodes `{"ts": "<RFC 3339>", "line": "…"}`.
    fn decode_legacy_entry(&mut self) -> Result<(), RecordError> {
        let start = self.lines.len();
        let mut timestamp = NO_TIMESTAMP;

        let mut first = true;
        self.reader.expect_byte(b'{', "an entry as an object")?;
        while self.next_key(&mut first)? {
            if self.key.eq_ignore_ascii_case(b"ts") {
                if self.reader.consume_null()? {
                    continue;
                }
                let mut text = std::mem::take(&mut self.value);
                timestamp = self.decode_timestamp(|reader| read_rfc3339(reader, &mut text))?;
                self.value = text;
            } else if self.key.eq_ignore_ascii_case(b"line") {
                self.lines.truncate(start);
                self.decode_line()?;
            } else {
                self.reader.skip_value()?;
            }
        }
        self.add_entry(timestamp, start)
    }

    /// Adds an entry whose line is `self.lines[start..]`.
    fn add_entry(&mut self, timestamp: Timestamp, start: usize) -> Result<(), RecordError> {
        let metadata = self.metadata.finish_entry(&mut self.budget)?;
        if self.refs.len() == self.refs.capacity() {
            // The vector is about to double.
            self.budget.try_reserve(2 * size_of_val(&self.refs[..]))?;
        }

        self.refs.push(EntryRef {
            timestamp,
            line_start: start as u32,
            line_len: (self.lines.len() - start) as u32,
            metadata_start: metadata.start,
            metadata_len: metadata.len,
        });
        Ok(())
    }
}

impl From<SyntaxError> for RecordError {
    fn from(error: SyntaxError) -> Self {
        Self::Syntax(error)
    }
}

impl From<DecodeError> for RecordError {
    fn from(error: DecodeError) -> Self {
        Self::Fatal(error)
    }
}

impl From<BudgetExceeded> for RecordError {
    fn from(error: BudgetExceeded) -> Self {
        Self::Fatal(error.into())
    }
}

impl From<RecordError> for DecodeError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Syntax(error) => error.into(),
            RecordError::Limit(error) => Self::Invalid(error),
            RecordError::Fatal(error) => error,
        }
    }
}

impl From<SyntaxError> for DecodeError {
    fn from(error: SyntaxError) -> Self {
        Error::invalid(error.to_string()).into()
    }
}

fn read_rfc3339(reader: &mut Reader<'_>, scratch: &mut Vec<u8>) -> Result<Timestamp, SyntaxError> {
    let offset = reader.offset();
    scratch.clear();
    reader.read_string(scratch, "a timestamp string")?;
    let timestamp = str::from_utf8(scratch).ok().and_then(rfc3339::parse_saturating);
    timestamp.ok_or_else(|| SyntaxError::new(offset, "a timestamp in RFC 3339"))
}

#[cfg(test)]
mod tests;
