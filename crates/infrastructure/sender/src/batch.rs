//! Encoding of Loki's `PushRequest`: protobuf, compressed in the Snappy block format.
//!
//! The messages are written by hand, so that each line is copied only once.

use std::collections::HashMap;

use bytes::Bytes;
use skald_model::time::SECOND;
use skald_model::varint::{put_varint, varint_len};
use skald_model::{Labels, Timestamp};
use tokio::time::Instant;

/// Protobuf field numbers, named after their message and field.
pub(crate) mod field {
    pub(crate) const REQUEST_STREAM: u64 = 1;

    pub(crate) const STREAM_LABELS: u64 = 1;
    pub(crate) const STREAM_ENTRY: u64 = 2;

    pub(crate) const ENTRY_TIMESTAMP: u64 = 1;
    pub(crate) const ENTRY_LINE: u64 = 2;
    pub(crate) const ENTRY_METADATA: u64 = 3;

    pub(crate) const TIMESTAMP_SECONDS: u64 = 1;
    pub(crate) const TIMESTAMP_NANOS: u64 = 2;

    pub(crate) const PAIR_NAME: u64 = 1;
    pub(crate) const PAIR_VALUE: u64 = 2;
}

/// A protobuf tag is the field number, followed by this many bits for the wire type.
pub(crate) const WIRE_TYPE_BITS: u32 = 3;

/// The wire type of strings and nested messages. That of varints is 0.
const LENGTH_DELIMITED: u64 = 2;

/// A borrowed log entry to add to a [`Batch`].
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// Nanoseconds since the Unix epoch.
    pub timestamp: Timestamp,
    /// The log line.
    pub line: &'a str,
    /// Structured metadata as name-value pairs.
    pub metadata: &'a [(String, String)],
}

/// The protobuf-encoded entries of one stream. Each line is copied once and need not be valid UTF-8.
#[derive(Clone, Debug, Default)]
pub struct EncodedEntries(Vec<u8>);

/// The entries of one push request. They are encoded on insertion, so each line is buffered only once.
#[derive(Debug, Default)]
pub struct Batch {
    /// The encoded entries of each stream, including field tags and lengths.
    streams: HashMap<Labels, EncodedEntries>,
    entries: u64,
    bytes: usize,
    opened_at: Option<Instant>,
}

/// The body of a push request.
#[derive(Clone, Debug)]
pub struct EncodedBatch {
    /// The number of entries.
    pub entries: u64,
    /// The Snappy-compressed `PushRequest`.
    pub body: Bytes,
}

/// Builds push request bodies. Reuses its buffers, because page faults on fresh memory cost as much as a
/// third of the compression.
pub struct Compressor {
    message: Vec<u8>,
    compressed: Vec<u8>,
    encoder: snap::raw::Encoder,
}

impl Default for Compressor {
    fn default() -> Self {
        Self { message: vec![], compressed: vec![], encoder: snap::raw::Encoder::new() }
    }
}

/// A [`Compressor`] frees its buffers after a message larger than this.
const MAX_RETAINED_BUFFER_BYTES: usize = 2 << 20;

/// The batch exceeds Snappy's maximum input size.
#[derive(Debug, thiserror::Error)]
#[error("batch of {0} bytes is too large to compress")]
pub struct BatchTooLarge(usize);

impl Batch {
    /// Returns `true` if the batch has no entries.
    pub fn is_empty(&self) -> bool {
        self.entries == 0
    }

    /// Returns the number of entries.
    pub fn entries(&self) -> u64 {
        self.entries
    }

    /// Returns the approximate uncompressed size in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns when the first entry was added, or `None` if the batch is empty.
    pub fn opened_at(&self) -> Option<Instant> {
        self.opened_at
    }

    /// Adds an entry to the stream with `labels`.
    pub fn add(&mut self, labels: &Labels, entry: Entry<'_>) {
        self.opened_at.get_or_insert_with(Instant::now);
        let stream = match self.streams.get_mut(labels) {
            Some(stream) => stream,
            None => {
                self.bytes += labels.packed().len();
                self.streams.entry(labels.clone()).or_default()
            }
        };

        let before = stream.bytes();
        stream.add(entry.timestamp, entry.line.as_bytes(), entry.metadata);
        self.bytes += stream.bytes() - before;
        self.entries += 1;
    }

    /// Encodes the batch as a request body.
    ///
    /// # Errors
    /// Fails if the batch is 4 GiB or larger.
    pub fn encode(self) -> Result<EncodedBatch, BatchTooLarge> {
        let streams: Vec<_> =
            self.streams.iter().map(|(labels, entries)| (labels.to_string(), entries)).collect();
        let streams: Vec<_> = streams.iter().map(|(labels, entries)| (labels.as_str(), *entries)).collect();
        Compressor::default().encode(self.entries, &streams)
    }
}

impl Compressor {
    /// Encodes `streams` as a request body. Each stream is a label string such as `{app="x"}` and its
    /// entries. `entries` is the total entry count.
    ///
    /// # Errors
    /// Fails if the batch is 4 GiB or larger.
    pub fn encode(
        &mut self,
        entries: u64,
        streams: &[(&str, &EncodedEntries)],
    ) -> Result<EncodedBatch, BatchTooLarge> {
        self.encode_raw(entries, streams.iter().map(|(labels, entries)| (labels.as_bytes(), &entries.0[..])))
    }

    /// Like [`Compressor::encode`], for the bytes of each stream's labels and encoded entries.
    pub(crate) fn encode_raw<'s>(
        &mut self,
        entries: u64,
        streams: impl Iterator<Item = (&'s [u8], &'s [u8])> + Clone,
    ) -> Result<EncodedBatch, BatchTooLarge> {
        let Self { message, compressed, encoder } = self;

        let total =
            streams.clone().map(|(labels, entries)| field_len(stream_message_len(labels, entries))).sum();
        message.clear();
        message.reserve(total);
        for (labels, entries) in streams {
            put_field_header(message, field::REQUEST_STREAM, stream_message_len(labels, entries));
            put_bytes_field(message, field::STREAM_LABELS, labels);
            message.extend_from_slice(entries);
        }

        let max_compressed = snap::raw::max_compress_len(total);
        if compressed.len() < max_compressed {
            compressed.resize(max_compressed, 0);
        }
        let length = encoder.compress(message, compressed).map_err(|_| BatchTooLarge(total))?;
        // Bodies can stay queued throughout an outage, so allocate exactly the required size.
        let body = Bytes::copy_from_slice(&compressed[..length]);

        if total > MAX_RETAINED_BUFFER_BYTES {
            *message = vec![];
            *compressed = vec![];
        }
        Ok(EncodedBatch { entries, body })
    }
}

impl EncodedEntries {
    /// Returns the size in bytes.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Removes all entries and retains up to `max_bytes` of capacity.
    pub fn clear(&mut self, max_bytes: usize) {
        self.0.clear();
        self.0.shrink_to(max_bytes);
    }

    /// Appends an entry.
    pub fn add<T: AsRef<[u8]>>(&mut self, timestamp: Timestamp, line: &[u8], metadata: &[(T, T)]) {
        let out = &mut self.0;
        let message_len = entry_message_len(timestamp, line, metadata);
        out.reserve(field_len(message_len));
        put_field_header(out, field::STREAM_ENTRY, message_len);

        let [seconds, nanoseconds] = split_timestamp(timestamp);
        put_field_header(out, field::ENTRY_TIMESTAMP, timestamp_len(timestamp));
        put_varint_field(out, field::TIMESTAMP_SECONDS, seconds);
        put_varint_field(out, field::TIMESTAMP_NANOS, nanoseconds);

        put_bytes_field(out, field::ENTRY_LINE, line);

        for (name, value) in metadata {
            let name = name.as_ref();
            let value = value.as_ref();
            put_field_header(out, field::ENTRY_METADATA, pair_message_len(name, value));
            put_bytes_field(out, field::PAIR_NAME, name);
            put_bytes_field(out, field::PAIR_VALUE, value);
        }
    }
}

impl Entry<'_> {
    /// Returns the number of bytes that the entry adds to a batch, excluding stream labels.
    pub fn encoded_len(&self) -> usize {
        field_len(entry_message_len(self.timestamp, self.line.as_bytes(), self.metadata))
    }
}

fn stream_message_len(labels: &[u8], encoded_entries: &[u8]) -> usize {
    field_len(labels.len()) + encoded_entries.len()
}

fn entry_message_len<T: AsRef<[u8]>>(timestamp: Timestamp, line: &[u8], metadata: &[(T, T)]) -> usize {
    let metadata_len: usize =
        metadata.iter().map(|(name, value)| field_len(pair_message_len(name.as_ref(), value.as_ref()))).sum();
    field_len(timestamp_len(timestamp)) + field_len(line.len()) + metadata_len
}

#[inline]
fn pair_message_len(name: &[u8], value: &[u8]) -> usize {
    field_len(name.len()) + field_len(value.len())
}

/// Splits a timestamp into the `seconds` and `nanos` fields of `google.protobuf.Timestamp`.
fn split_timestamp(timestamp: Timestamp) -> [u64; 2] {
    [timestamp.div_euclid(SECOND), timestamp.rem_euclid(SECOND)].map(i64::cast_unsigned)
}

fn timestamp_len(timestamp: Timestamp) -> usize {
    split_timestamp(timestamp).map(|value| 1 + varint_len(value)).iter().sum()
}

/// Writes a protobuf varint field.
fn put_varint_field(out: &mut Vec<u8>, number: u64, value: u64) {
    put_varint(out, number << WIRE_TYPE_BITS);
    put_varint(out, value);
}

/// Writes a length-delimited protobuf field.
fn put_bytes_field(out: &mut Vec<u8>, number: u64, bytes: &[u8]) {
    put_field_header(out, number, bytes.len());
    out.extend_from_slice(bytes);
}

/// Writes the tag and length of a length-delimited protobuf field.
fn put_field_header(out: &mut Vec<u8>, number: u64, length: usize) {
    put_varint(out, number << WIRE_TYPE_BITS | LENGTH_DELIMITED);
    put_varint(out, length as u64);
}

/// Returns the encoded size of a field with `length` bytes of payload. All tags used here fit in one byte.
fn field_len(length: usize) -> usize {
    1 + varint_len(length as u64) + length
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decompressed_message(batch: Batch) -> Vec<u8> {
        snap::raw::Decoder::new().decompress_vec(&batch.encode().unwrap().body).unwrap()
    }

    #[test]
    fn encodes_wire_format() {
        let labels = Labels::from_pairs([("app", "a\"b")]);
        let metadata = [("k".to_owned(), "v".to_owned())];
        let mut batch = Batch::default();
        batch.add(&labels, Entry { timestamp: 1_000_000_300, line: "x", metadata: &metadata });
        batch.add(&labels, Entry { timestamp: 1_000_000_300, line: "y", metadata: &[] });
        assert_eq!(batch.entries(), 2);

        let first = b"\x0a\x05\x08\x01\x10\xac\x02\x12\x01x\x1a\x06\x0a\x01k\x12\x01v";
        let second = b"\x0a\x05\x08\x01\x10\xac\x02\x12\x01y";
        let mut stream = b"\x0a\x0c{app=\"a\\\"b\"}".to_vec();
        for entry in [&first[..], &second[..]] {
            stream.extend_from_slice(&[0x12, entry.len() as u8]);
            stream.extend_from_slice(entry);
        }
        let mut request = vec![0x0a, stream.len() as u8];
        request.extend_from_slice(&stream);
        assert_eq!(decompressed_message(batch), request);
    }

    #[test]
    fn encoded_len_matches_output() {
        let labels = Labels::from_pairs([("app", "x")]);
        for size in [0, 1, 127, 128, 16_383, 16_384, 100_000] {
            let line = "l".repeat(size);
            let metadata = [("k".repeat(size), "v".repeat(size))];
            for timestamp in [0, -1, i64::MAX] {
                let entry = Entry { timestamp, line: &line, metadata: &metadata };
                let mut batch = Batch::default();
                batch.add(&labels, entry);
                let added = batch.bytes() - labels.packed().len();
                assert_eq!(entry.encoded_len(), added, "{size} {timestamp}");
                let expected = field_len(field_len(r#"{app="x"}"#.len()) + added);
                assert_eq!(decompressed_message(batch).len(), expected);
            }
        }
    }
}
