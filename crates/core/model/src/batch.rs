//! Zero-copy entry batches for the write path, and their binary encoding.
//!
//! A request is decoded into a [`Push`] without copying lines: entries hold offsets into the decoded body.
//! The distributor parses the labels and hashes the streams to produce a [`Batch`], which ingesters hold by
//! reference until it is flushed. A batch has one encoding, which is compressed as a whole
//! for the wire and for the WAL:
//!
//! ```text
//! header:  u8 version (2), u8 body codec (0 plain, 1 raw Snappy block),
//!          varint body length, varint decoded body length,
//!          varint n, n × stream, the metadata bytes of all entries
//! stream:  u8 label kind (1, packed), varint length, labels, u64 ID (little-endian),
//!          varint n, n × entry
//! entry:   zigzag varint (timestamp − previous timestamp), zigzag varint (line offset − end of previous line),
//!          varint line length, varint metadata
//! body:    the buffer that contains the lines, directly after the header
//! ```
//!
//! `metadata` is `length << 1` if the entry has its own metadata. It is `slot << 1 | 1` if the entry reuses
//! an earlier entry's metadata, where `slot` indexes a ring buffer of the 16 most recent values.
//!
//! The body has only the lines of the entries, so nothing that was rejected, masked or dropped is ever sent or logged. A Snappy body,
//! and gaps between lines, occur only in the WALs of earlier builds.

use std::ops::Range;

use bytes::Bytes;

use crate::labels::{Labels, LabelsRef, StreamId};
use crate::time::Timestamp;
use crate::varint::{get_varint, put_varint, unzigzag, zigzag};

/// An entry's timestamp, and the byte ranges of its line and structured metadata in [`Entries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryRef {
    /// Nanoseconds since the Unix epoch.
    pub timestamp: Timestamp,
    /// Start of the line in the body.
    pub line_start: u32,
    /// Length of the line in bytes.
    pub line_len: u32,
    /// Start of the packed metadata in the metadata buffer.
    pub metadata_start: u32,
    /// Length of the packed metadata in bytes.
    pub metadata_len: u32,
}

impl EntryRef {
    fn metadata_span(&self) -> Span {
        Span { start: self.metadata_start, len: self.metadata_len }
    }
}

/// Entries of one or more streams, backed by shared buffers.
#[derive(Clone, Debug, Default)]
pub struct Entries {
    /// The buffer that contains the lines. Usually the decoded request, including the framing between lines.
    pub body: Bytes,
    /// Packed structured metadata ([`Labels::packed`]) of the entries that have any.
    pub metadata: Bytes,
    /// All entries, grouped by stream.
    pub refs: Vec<EntryRef>,
}

impl Entries {
    /// Returns the line of `entry`.
    #[inline]
    pub fn line(&self, entry: &EntryRef) -> &[u8] {
        &self.body[entry.line_start as usize..][..entry.line_len as usize]
    }

    /// Returns the structured metadata of `entry`.
    #[inline]
    pub fn metadata(&self, entry: &EntryRef) -> LabelsRef<'_> {
        LabelsRef::from_trusted(
            &self.metadata[entry.metadata_start as usize..][..entry.metadata_len as usize],
        )
    }

    /// Returns the approximate heap size in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.body.len() + self.metadata.len() + self.refs.capacity() * size_of::<EntryRef>()
    }
}

/// The labels of a pushed stream, before validation by the distributor.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PushLabels {
    /// An unparsed label string such as `{a="b"}`.
    Text(Bytes),
    /// Name-value pairs from JSON or OTLP.
    Set(Labels),
}

/// A pushed stream.
#[derive(Clone, Debug)]
pub struct PushStream {
    /// The labels as received.
    pub labels: PushLabels,
    /// The stream's index range in [`Entries::refs`].
    pub entries: Range<u32>,
}

/// A decoded push, not yet validated.
#[derive(Clone, Debug, Default)]
pub struct Push {
    /// The streams, in request order.
    pub streams: Vec<PushStream>,
    /// The entries of all streams.
    pub entries: Entries,
    /// Whether the entries are imported from another store that already accepted them. Imported entries must
    /// be well formed, but are exempt from age, ordering, rate and size limits.
    pub imported: bool,
    /// Whether the sender states that the entries are old logs, of which nobody needs to be notified.
    pub is_history: bool,
}

impl Push {
    /// Builds a push of entries without metadata, in the given order. Consecutive entries with equal labels share a stream.
    pub fn from_lines<'a>(lines: impl IntoIterator<Item = (&'a Labels, Timestamp, &'a str)>) -> Self {
        let mut push = Self::default();
        let mut body = Vec::new();
        for (index, (labels, timestamp, line)) in (0..).zip(lines) {
            match push.streams.last_mut() {
                Some(PushStream { labels: PushLabels::Set(last), entries }) if last == labels => {
                    entries.end += 1;
                }
                _ => push
                    .streams
                    .push(PushStream { labels: PushLabels::Set(labels.clone()), entries: index..index + 1 }),
            }

            push.entries.refs.push(EntryRef {
                timestamp,
                line_start: body.len() as u32,
                line_len: line.len() as u32,
                metadata_start: 0,
                metadata_len: 0,
            });
            body.extend_from_slice(line.as_bytes());
        }
        push.entries.body = body.into();
        push
    }
}

/// A validated stream of a batch.
#[derive(Clone, Debug)]
pub struct BatchStream {
    /// The hash of the tenant and labels.
    pub id: StreamId,
    /// Canonical labels.
    pub labels: Labels,
    /// The stream's index range in [`Entries::refs`].
    pub entries: Range<u32>,
}

/// Validated entries of one tenant, ready to be stored.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// The streams. The same stream may occur more than once.
    pub streams: Vec<BatchStream>,
    /// The entries of all streams.
    pub entries: Entries,
}

/// An encoded [`Batch`], in pieces, so that it can be compressed without a copy.
#[derive(Clone, Debug)]
pub struct Encoded<'a> {
    /// Describes the streams and entries, and holds their metadata.
    pub header: Vec<u8>,
    /// The lines, which follow the header in this order.
    pub lines: Vec<&'a [u8]>,
    /// What the encoding holds. Its bytes are those of the header and the lines.
    pub size: BatchSize,
}

/// What determines the memory of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct BatchSize {
    /// The bytes of its buffers and labels.
    pub bytes: usize,
    /// The number of entries.
    pub entries: usize,
    /// The number of streams.
    pub streams: usize,
}

/// An error from decoding a [`Batch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends early, or an offset or length is out of bounds.
    #[error("invalid batch: truncated input or length out of bounds")]
    Truncated,
    /// The format version or body codec is not supported.
    #[error("unsupported batch version or codec {0}")]
    Unknown(u8),
    /// Labels or structured metadata are malformed.
    #[error("invalid batch: malformed labels")]
    Labels,
    /// The body does not decompress to the stated length.
    #[error("failed to decompress batch body")]
    Body,
}

/// Decompresses a raw Snappy block to exactly the given length. Injected to avoid a codec dependency.
pub type Decompress<'a> = &'a dyn Fn(&[u8], usize) -> Option<Vec<u8>>;

/// The first byte of an encoding.
pub const VERSION: u8 = 2;

// Body codecs.
const PLAIN: u8 = 0;
const SNAPPY: u8 = 1;

/// The only kind of labels.
const PACKED_LABELS: u8 = 1;

/// The bit of an entry's `metadata` varint that marks a slot of [`RecentMetadata`].
const SHARED_METADATA: u64 = 1;

impl Batch {
    /// Encodes the streams whose indexes pass `keep`.
    pub fn encode(&self, keep: impl Fn(usize) -> bool) -> Encoded<'_> {
        let mut encoder = Encoder::new(&self.entries);
        for (_, stream) in self.streams.iter().enumerate().filter(|(index, _)| keep(*index)) {
            encoder.put_stream(stream);
        }
        encoder.finish()
    }

    /// Decodes the concatenated header and body from [`Batch::encode`].
    ///
    /// # Errors
    /// Fails if `bytes` is truncated or corrupt, or has an unsupported version or codec.
    pub fn decode(bytes: &Bytes, decompress: Decompress<'_>) -> Result<Self, DecodeError> {
        let mut reader = Reader { bytes, pos: 0 };
        let version = reader.u8()?;
        if version != VERSION {
            return Err(DecodeError::Unknown(version));
        }
        let codec = reader.u8()?;
        let encoded_body_len = reader.length_field()?;
        let body_len = reader.length_field()?;
        let stream_count = reader.varint()?;

        let mut decoder = StreamDecoder { body_len, ..StreamDecoder::default() };
        let mut streams = Vec::new();
        for _ in 0..stream_count {
            streams.push(decoder.read_stream(&mut reader)?);
        }

        let metadata = reader.slice(decoder.metadata_len)?;
        validate_metadata(&metadata, &decoder.refs)?;

        let body = reader.slice(encoded_body_len)?;
        let body = match codec {
            PLAIN => body,
            SNAPPY => decompress(&body, body_len).ok_or(DecodeError::Body)?.into(),
            other => return Err(DecodeError::Unknown(other)),
        };
        if body.len() != body_len {
            return Err(DecodeError::Body);
        }
        decoder.refs.shrink_to_fit();
        Ok(Self { streams, entries: Entries { body, metadata, refs: decoder.refs } })
    }

    /// Returns the entries of `stream`.
    pub fn stream_entries<'a>(&'a self, stream: &BatchStream) -> &'a [EntryRef] {
        &self.entries.refs[stream.entries.start as usize..stream.entries.end as usize]
    }

    /// Returns the size of the batch.
    pub fn size(&self) -> BatchSize {
        let Entries { body, metadata, refs } = &self.entries;
        let labels: usize = self.streams.iter().map(|stream| stream.labels.packed().len()).sum();
        BatchSize {
            bytes: body.len() + metadata.len() + labels,
            entries: refs.len(),
            streams: self.streams.len(),
        }
    }
}

/// A byte range of a metadata buffer.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Span {
    start: u32,
    len: u32,
}

/// Ring buffer of recent metadata spans, for deduplication. Entries of a push often share their metadata,
/// typically the detected level.
#[derive(Default)]
struct RecentMetadata {
    spans: [Span; RecentMetadata::SLOTS],
    next: usize,
}

impl RecentMetadata {
    const SLOTS: usize = 16;

    /// Returns the slot that holds `span`. Empty metadata is never stored.
    fn find(&self, span: Span) -> Option<usize> {
        if span.len == 0 {
            return None;
        }
        self.spans.iter().position(|recent| *recent == span)
    }

    fn get(&self, slot: usize) -> Span {
        self.spans[slot % Self::SLOTS]
    }

    fn add(&mut self, span: Span) {
        if span.len > 0 {
            self.spans[self.next] = span;
            self.next = (self.next + 1) % Self::SLOTS;
        }
    }
}

/// Writes a header stream by stream.
struct Encoder<'a> {
    entries: &'a Entries,
    /// The part of the header that describes the streams.
    header: Vec<u8>,
    stream_count: usize,
    lines: Vec<&'a [u8]>,
    body_len: usize,
    /// The deduplicated metadata, which ends the header.
    metadata: Vec<u8>,
    recent: RecentMetadata,
}

impl<'a> Encoder<'a> {
    fn new(entries: &'a Entries) -> Self {
        Self {
            entries,
            header: Vec::new(),
            stream_count: 0,
            lines: Vec::new(),
            body_len: 0,
            metadata: Vec::new(),
            recent: RecentMetadata::default(),
        }
    }

    fn put_stream(&mut self, stream: &BatchStream) {
        let labels = stream.labels.packed();
        self.stream_count += 1;
        self.header.push(PACKED_LABELS);
        put_varint(&mut self.header, labels.len() as u64);
        self.header.extend_from_slice(labels);
        self.header.extend_from_slice(&stream.id.0.to_le_bytes());
        self.put_entries(&stream.entries);
    }

    fn put_entries(&mut self, range: &Range<u32>) {
        let refs = &self.entries.refs[range.start as usize..range.end as usize];
        put_varint(&mut self.header, refs.len() as u64);

        let mut previous_timestamp = 0;
        let mut offset = self.body_len as i64;
        for entry in refs {
            put_varint(&mut self.header, zigzag(entry.timestamp.wrapping_sub(previous_timestamp)));
            // The line directly follows the previous one of its stream.
            put_varint(&mut self.header, zigzag(std::mem::take(&mut offset)));
            put_varint(&mut self.header, u64::from(entry.line_len));
            self.put_metadata(entry);

            self.lines.push(self.entries.line(entry));
            self.body_len += entry.line_len as usize;
            previous_timestamp = entry.timestamp;
        }
    }

    #[inline]
    fn put_metadata(&mut self, entry: &EntryRef) {
        let span = entry.metadata_span();
        if let Some(slot) = self.recent.find(span) {
            put_varint(&mut self.header, (slot as u64) << 1 | SHARED_METADATA);
            return;
        }

        put_varint(&mut self.header, u64::from(span.len) << 1);
        self.metadata.extend_from_slice(self.entries.metadata(entry).packed());
        self.recent.add(span);
    }

    fn finish(self) -> Encoded<'a> {
        let mut preamble = vec![VERSION, PLAIN];
        for length in [self.body_len, self.body_len, self.stream_count] {
            put_varint(&mut preamble, length as u64);
        }

        let header = [preamble, self.header, self.metadata].concat();
        let size = BatchSize {
            bytes: header.len() + self.body_len,
            entries: self.lines.len(),
            streams: self.stream_count,
        };
        Encoded { header, lines: self.lines, size }
    }
}

fn validate_metadata(metadata: &[u8], refs: &[EntryRef]) -> Result<(), DecodeError> {
    let mut validated_end = 0;
    for span in refs.iter().map(EntryRef::metadata_span) {
        // Shared metadata points back into the validated prefix, so it needs no second check.
        if span.len == 0 || span.start < validated_end {
            continue;
        }

        let packed = &metadata[span.start as usize..][..span.len as usize];
        LabelsRef::try_from_packed(packed).ok_or(DecodeError::Labels)?;
        validated_end = span.start + span.len;
    }
    Ok(())
}

/// Reads the streams of a header and collects their entries.
#[derive(Default)]
struct StreamDecoder {
    /// The length of the decompressed body, within which all lines must lie.
    body_len: usize,
    refs: Vec<EntryRef>,
    /// The length of the metadata that `refs` point to.
    metadata_len: usize,
    recent: RecentMetadata,
}

impl StreamDecoder {
    fn read_stream(&mut self, reader: &mut Reader<'_>) -> Result<BatchStream, DecodeError> {
        let _label_kind = reader.u8()?;
        let labels_len = reader.length_field()?;
        let labels = Labels::from_packed(&reader.slice(labels_len)?).ok_or(DecodeError::Labels)?;
        let id = StreamId(reader.u64_le()?);

        let first_entry = self.refs.len() as u32;
        self.read_entries(reader)?;
        Ok(BatchStream { id, labels, entries: first_entry..self.refs.len() as u32 })
    }

    fn read_entries(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        let entry_count = reader.length_field()?;
        let mut timestamp = 0i64;
        let mut previous_end = 0i64;

        for _ in 0..entry_count {
            timestamp = timestamp.wrapping_add(unzigzag(reader.varint()?));
            let gap = unzigzag(reader.varint()?);
            let line_start = previous_end.checked_add(gap).ok_or(DecodeError::Truncated)?;
            let line_len = reader.length_field()?;
            let metadata = self.read_metadata_span(reader)?;

            let line_end = line_start.saturating_add(line_len as i64);
            if line_start < 0 || line_end > self.body_len as i64 {
                return Err(DecodeError::Truncated);
            }

            self.refs.push(EntryRef {
                timestamp,
                line_start: line_start as u32,
                line_len: line_len as u32,
                metadata_start: metadata.start,
                metadata_len: metadata.len,
            });
            previous_end = line_end;
        }
        Ok(())
    }

    #[inline]
    fn read_metadata_span(&mut self, reader: &mut Reader<'_>) -> Result<Span, DecodeError> {
        let tagged = reader.varint()?;
        if tagged & SHARED_METADATA != 0 {
            return Ok(self.recent.get((tagged >> 1) as usize));
        }

        let len = u32::try_from(tagged >> 1).map_err(|_| DecodeError::Truncated)?;
        let start = u32::try_from(self.metadata_len).map_err(|_| DecodeError::Truncated)?;
        self.metadata_len = self.metadata_len.checked_add(len as usize).ok_or(DecodeError::Truncated)?;

        let span = Span { start, len };
        self.recent.add(span);
        Ok(span)
    }
}

struct Reader<'a> {
    bytes: &'a Bytes,
    pos: usize,
}

impl Reader<'_> {
    fn u8(&mut self) -> Result<u8, DecodeError> {
        let byte = *self.bytes.get(self.pos).ok_or(DecodeError::Truncated)?;
        self.pos += 1;
        Ok(byte)
    }

    fn u64_le(&mut self) -> Result<u64, DecodeError> {
        let bytes = self.bytes[self.pos..].first_chunk().ok_or(DecodeError::Truncated)?;
        self.pos += bytes.len();
        Ok(u64::from_le_bytes(*bytes))
    }

    fn varint(&mut self) -> Result<u64, DecodeError> {
        let rest = &self.bytes[self.pos..];
        let (value, after) = get_varint(rest).ok_or(DecodeError::Truncated)?;
        self.pos += rest.len() - after.len();
        Ok(value)
    }

    /// Reads a length, which must fit in a `u32`.
    fn length_field(&mut self) -> Result<usize, DecodeError> {
        let len = u32::try_from(self.varint()?).map_err(|_| DecodeError::Truncated)?;
        Ok(len as usize)
    }

    fn slice(&mut self, len: usize) -> Result<Bytes, DecodeError> {
        if len > self.bytes.len() - self.pos {
            return Err(DecodeError::Truncated);
        }
        let start = self.pos;
        self.pos += len;
        Ok(self.bytes.slice(start..self.pos))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TenantId;
    use proptest::prelude::*;

    /// `(timestamp, line, metadata value)`.
    type TestEntry = (i64, String, Option<String>);

    fn batch(streams: Vec<(String, Vec<TestEntry>)>) -> Batch {
        let tenant = TenantId::new("t").unwrap();
        let mut body = Vec::new();
        let mut metadata = Vec::new();
        let mut out = Batch::default();
        for (name, entries) in streams {
            let start = out.entries.refs.len() as u32;
            for (timestamp, line, meta) in entries {
                body.push(b'#');
                let m = meta.map_or(Labels::empty(), |m| Labels::from_pairs([("k", m.as_str())]));
                out.entries.refs.push(EntryRef {
                    timestamp,
                    line_start: body.len() as u32,
                    line_len: line.len() as u32,
                    metadata_start: metadata.len() as u32,
                    metadata_len: m.packed().len() as u32,
                });
                body.extend_from_slice(line.as_bytes());
                metadata.extend_from_slice(m.packed());
            }
            let labels = Labels::from_pairs([("app", name.as_str())]);
            let id = StreamId::new(&tenant, labels.as_ref());
            out.streams.push(BatchStream { id, labels, entries: start..out.entries.refs.len() as u32 });
        }
        out.entries.body = body.into();
        out.entries.metadata = metadata.into();
        out
    }

    fn concat(parts: Encoded<'_>) -> Bytes {
        let bytes = [parts.header, parts.lines.concat()].concat();
        assert_eq!(bytes.len(), parts.size.bytes);
        bytes.into()
    }

    fn batches_equal(a: &Batch, b: &Batch) -> bool {
        a.streams.len() == b.streams.len()
            && a.streams.iter().zip(&b.streams).all(|(x, y)| {
                x.id == y.id
                    && x.labels == y.labels
                    && a.stream_entries(x).len() == b.stream_entries(y).len()
                    && a.stream_entries(x).iter().zip(b.stream_entries(y)).all(|(e, f)| {
                        e.timestamp == f.timestamp
                            && a.entries.line(e) == b.entries.line(f)
                            && a.entries.metadata(e) == b.entries.metadata(f)
                    })
            })
    }

    #[test]
    fn encodes_shared_metadata_once() {
        let mut b = batch(vec![("a".into(), vec![(1, "x".into(), Some("info".into())); 100])]);
        let unshared = b.encode(|_| true).header.len();
        for e in &mut b.entries.refs {
            e.metadata_start = 0;
        }
        let shared = b.encode(|_| true).header.len();
        // The packed metadata takes 7 bytes, and 99 of the 100 entries reuse it.
        assert!(unshared - shared > 99 * 6, "{unshared} {shared}");
        let decoded = Batch::decode(&concat(b.encode(|_| true)), &no_decompress).unwrap();
        assert!(batches_equal(&b, &decoded) && decoded.entries.metadata.len() < 16);
    }

    #[test]
    fn rejects_version_1() {
        let empty = Bytes::from_static(&[1, 0, 0, 0, 0]);
        assert!(matches!(Batch::decode(&empty, &no_decompress), Err(DecodeError::Unknown(1))));
    }

    fn no_decompress(_: &[u8], _: usize) -> Option<Vec<u8>> {
        None
    }

    proptest! {
        #[test]
        fn encoding_round_trips(b in arb_batch()) {
            let decoded = Batch::decode(&concat(b.encode(|_| true)), &no_decompress).unwrap();
            prop_assert!(batches_equal(&b, &decoded));
        }

        #[test]
        fn encodes_only_the_lines_of_the_selected_streams(mut b in arb_batch()) {
            let decoded = Batch::decode(&concat(b.encode(|index| index % 2 == 1)), &no_decompress).unwrap();
            b.streams = b.streams.into_iter().skip(1).step_by(2).collect();
            prop_assert!(batches_equal(&b, &decoded));
            let line_bytes: usize = decoded.entries.refs.iter().map(|entry| entry.line_len as usize).sum();
            prop_assert_eq!(decoded.entries.body.len(), line_bytes);
        }

        #[test]
        fn corrupt_input_never_panics(b in arb_batch(), index in any::<prop::sample::Index>(), mask in any::<u8>()) {
            let bytes = concat(b.encode(|_| true));
            let _ = Batch::decode(&bytes.slice(..index.index(bytes.len())), &no_decompress);
            let mut corrupted = bytes.to_vec();
            let i = index.index(corrupted.len());
            corrupted[i] ^= mask;
            let _ = Batch::decode(&corrupted.into(), &no_decompress);
        }
    }

    fn arb_batch() -> impl Strategy<Value = Batch> {
        let entry = (any::<i64>(), ".{0,12}", proptest::option::of("[a-z]{1,4}"));
        proptest::collection::vec(("[a-z]{1,4}", proptest::collection::vec(entry, 0..5)), 0..4)
            .prop_map(batch)
    }
}
