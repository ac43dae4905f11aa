//! Zero-copy entry batches for the write path, and their binary encoding.
//!
//! A request is decoded into a [`Push`] without copying lines: entries hold offsets into the decoded body.
//! The distributor parses the labels and hashes the streams to produce a [`Batch`], which ingesters hold by
//! reference until it is flushed. Both types share one encoding, used on the wire and as the WAL record
//! payload:
//!
//! ```text
//! u8 version (2) · u8 body codec (0 plain, 1 raw snappy block) · varint body length · varint decoded length
//! varint streams · per stream: u8 kind (0 text, 1 packed) · varint len · labels · u64 id (LE) · varint entries
//! per entry: zigzag varint (timestamp − previous) · zigzag varint (line offset − end of previous line)
//!            varint line length · varint metadata
//! metadata bytes · body
//! ```
//!
//! `metadata` is `length << 1` if the entry has its own metadata. It is `slot << 1 | 1` if the entry reuses
//! an earlier entry's metadata, where `slot` indexes a ring buffer of the 16 most recent values.
//!
//! A Snappy-compressed client request is reused as the body, so a WAL append needs no compression.

use bytes::{Bytes, BytesMut};

use crate::labels::{Labels, LabelsRef, StreamId};
use crate::time::Timestamp;
use crate::varint::{get_varint, put_varint};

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

/// Entries of one or more streams, backed by shared buffers.
#[derive(Clone, Debug, Default)]
pub struct Entries {
    /// The buffer that contains the lines. Usually the decoded request, including the framing between lines.
    pub body: Bytes,
    /// `body` as a raw Snappy block, if the request was compressed that way.
    pub compressed: Option<Bytes>,
    /// Packed structured metadata ([`Labels::packed`]) of the entries that have any.
    pub metadata: Bytes,
    /// All entries, grouped by stream.
    pub refs: Vec<EntryRef>,
}

impl Entries {
    /// Returns the line of `entry`.
    pub fn line(&self, entry: &EntryRef) -> &[u8] {
        &self.body[entry.line_start as usize..][..entry.line_len as usize]
    }

    /// Returns the structured metadata of `entry`.
    pub fn metadata(&self, entry: &EntryRef) -> LabelsRef<'_> {
        LabelsRef::from_trusted(
            &self.metadata[entry.metadata_start as usize..][..entry.metadata_len as usize],
        )
    }

    /// Returns the approximate heap size in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.body.len()
            + self.compressed.as_ref().map_or(0, Bytes::len)
            + self.metadata.len()
            + self.refs.capacity() * size_of::<EntryRef>()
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
    pub entries: std::ops::Range<u32>,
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
}

/// A validated stream of a batch.
#[derive(Clone, Debug)]
pub struct BatchStream {
    /// The hash of the tenant and labels.
    pub id: StreamId,
    /// Canonical labels.
    pub labels: Labels,
    /// The stream's index range in [`Entries::refs`].
    pub entries: std::ops::Range<u32>,
}

/// Validated entries of one tenant, ready to be stored.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// The streams. The same stream may occur more than once.
    pub streams: Vec<BatchStream>,
    /// The entries of all streams.
    pub entries: Entries,
}

/// An error from decoding a [`Push`] or [`Batch`].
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

const VERSION: u8 = 2;
// Body codecs.
const PLAIN: u8 = 0;
const SNAPPY: u8 = 1;

impl Push {
    /// Encodes the push as `(header, body)`. The body is separate so that it can be written without a copy.
    pub fn encode(&self) -> (Vec<u8>, Bytes) {
        encode(
            &self.entries,
            self.streams.iter().map(|s| {
                let (kind, bytes) = match &s.labels {
                    PushLabels::Text(t) => (0, &t[..]),
                    PushLabels::Set(l) => (1, l.packed()),
                };
                (kind, bytes, StreamId(0), s.entries.clone())
            }),
        )
    }

    /// Decodes the concatenated header and body from [`Push::encode`].
    ///
    /// # Errors
    /// Fails if `bytes` is truncated or corrupt, or has an unsupported version or codec.
    pub fn decode(bytes: &Bytes, decompress: Decompress<'_>) -> Result<Self, DecodeError> {
        let mut streams = Vec::new();
        let entries = decode(bytes, decompress, |kind, labels, _, range| {
            let labels = match kind {
                0 => PushLabels::Text(labels),
                _ => PushLabels::Set(Labels::from_packed(&labels).ok_or(DecodeError::Labels)?),
            };
            streams.push(PushStream { labels, entries: range });
            Ok(())
        })?;
        Ok(Self { streams, entries, imported: false })
    }
}

impl Batch {
    /// Encodes the batch as `(header, body)`. The body is separate so that it can be written without a copy.
    pub fn encode(&self) -> (Vec<u8>, Bytes) {
        encode(&self.entries, self.streams.iter().map(|s| (1, s.labels.packed(), s.id, s.entries.clone())))
    }

    /// Decodes the concatenated header and body from [`Batch::encode`].
    ///
    /// # Errors
    /// Fails if `bytes` is truncated or corrupt, or has an unsupported version or codec.
    pub fn decode(bytes: &Bytes, decompress: Decompress<'_>) -> Result<Self, DecodeError> {
        let mut streams = Vec::new();
        let entries = decode(bytes, decompress, |_, labels, id, entries| {
            streams.push(BatchStream {
                id,
                labels: Labels::from_packed(&labels).ok_or(DecodeError::Labels)?,
                entries,
            });
            Ok(())
        })?;
        Ok(Self { streams, entries })
    }

    /// Returns the entries of `stream`.
    pub fn stream_entries<'a>(&'a self, stream: &BatchStream) -> &'a [EntryRef] {
        &self.entries.refs[stream.entries.start as usize..stream.entries.end as usize]
    }

    /// Copies the streams that pass `keep` into a new batch, for replicas that receive different streams.
    pub fn select(&self, mut keep: impl FnMut(&BatchStream) -> bool) -> Batch {
        let mut body = BytesMut::new();
        let mut metadata = BytesMut::new();
        let mut refs = Vec::new();
        let mut streams = Vec::new();
        // Entries that share metadata keep sharing it in the copy. `seen` holds ranges of the source buffer,
        // and `copied` holds the matching ranges of the new buffer in the same slots.
        let mut seen = RecentMetadata::default();
        let mut copied = RecentMetadata::default();
        for s in self.streams.iter().filter(|s| keep(s)) {
            let start = refs.len() as u32;
            for e in self.stream_entries(s) {
                let offset = match seen.find(e.metadata_start, e.metadata_len) {
                    Some(slot) => copied.get(slot).0,
                    None => {
                        let offset = metadata.len() as u32;
                        metadata.extend_from_slice(self.entries.metadata(e).packed());
                        seen.add(e.metadata_start, e.metadata_len);
                        copied.add(offset, e.metadata_len);
                        offset
                    }
                };
                refs.push(EntryRef {
                    timestamp: e.timestamp,
                    line_start: body.len() as u32,
                    line_len: e.line_len,
                    metadata_start: offset,
                    metadata_len: e.metadata_len,
                });
                body.extend_from_slice(self.entries.line(e));
            }
            streams.push(BatchStream {
                id: s.id,
                labels: s.labels.clone(),
                entries: start..refs.len() as u32,
            });
        }
        Batch {
            streams,
            entries: Entries { body: body.freeze(), compressed: None, metadata: metadata.freeze(), refs },
        }
    }
}

/// Ring buffer of recent `(start, len)` metadata ranges, for deduplication. Entries of a push often share
/// their metadata, typically the detected level.
#[derive(Default)]
struct RecentMetadata {
    ranges: [(u32, u32); RecentMetadata::SLOTS],
    next: usize,
}

impl RecentMetadata {
    const SLOTS: usize = 16;

    /// Returns the slot that holds this range. Empty metadata is never stored.
    fn find(&self, start: u32, len: u32) -> Option<usize> {
        if len == 0 { None } else { self.ranges.iter().position(|p| *p == (start, len)) }
    }

    fn get(&self, slot: usize) -> (u32, u32) {
        self.ranges[slot % Self::SLOTS]
    }

    fn add(&mut self, start: u32, len: u32) {
        if len > 0 {
            self.ranges[self.next] = (start, len);
            self.next = (self.next + 1) % Self::SLOTS;
        }
    }
}

/// Maps signed to unsigned integers as in Protobuf, so that small negative values have short varints.
fn zigzag(v: i64) -> u64 {
    ((v << 1) ^ (v >> 63)) as u64
}

fn unzigzag(v: u64) -> i64 {
    (v >> 1) as i64 ^ -((v & 1) as i64)
}

/// Encodes `(header, body)`. Each stream is given as its label kind (0 text, 1 packed), labels, ID and entry
/// range.
fn encode<'a>(
    entries: &Entries,
    streams: impl ExactSizeIterator<Item = (u8, &'a [u8], StreamId, std::ops::Range<u32>)>,
) -> (Vec<u8>, Bytes) {
    let (codec, body) = match &entries.compressed {
        Some(c) => (SNAPPY, c.clone()),
        None => (PLAIN, entries.body.clone()),
    };
    let mut out =
        Vec::with_capacity(64 + streams.len() * 160 + entries.refs.len() * 10 + entries.metadata.len());
    out.extend_from_slice(&[VERSION, codec]);
    put_varint(&mut out, body.len() as u64);
    put_varint(&mut out, entries.body.len() as u64);
    put_varint(&mut out, streams.len() as u64);
    let mut metadata = Vec::new();
    let mut recent = RecentMetadata::default();
    for (kind, labels, id, range) in streams {
        out.push(kind);
        put_varint(&mut out, labels.len() as u64);
        out.extend_from_slice(labels);
        out.extend_from_slice(&id.0.to_le_bytes());
        let refs = &entries.refs[range.start as usize..range.end as usize];
        put_varint(&mut out, refs.len() as u64);
        let mut time = 0i64;
        let mut end = 0i64;
        for e in refs {
            put_varint(&mut out, zigzag(e.timestamp.wrapping_sub(time)));
            put_varint(&mut out, zigzag(i64::from(e.line_start) - end));
            put_varint(&mut out, u64::from(e.line_len));
            match recent.find(e.metadata_start, e.metadata_len) {
                Some(slot) => put_varint(&mut out, (slot as u64) << 1 | 1),
                None => {
                    put_varint(&mut out, u64::from(e.metadata_len) << 1);
                    metadata.extend_from_slice(entries.metadata(e).packed());
                    recent.add(e.metadata_start, e.metadata_len);
                }
            }
            time = e.timestamp;
            end = i64::from(e.line_start) + i64::from(e.line_len);
        }
    }
    out.extend_from_slice(&metadata);
    (out, body)
}

fn decode(
    bytes: &Bytes,
    decompress: Decompress<'_>,
    mut on_stream: impl FnMut(u8, Bytes, StreamId, std::ops::Range<u32>) -> Result<(), DecodeError>,
) -> Result<Entries, DecodeError> {
    let mut reader = Reader { bytes, pos: 0 };
    let version = reader.u8()?;
    if version != VERSION {
        return Err(DecodeError::Unknown(version));
    }
    let codec = reader.u8()?;
    let packed_len = reader.len()?;
    let body_len = reader.len()?;
    let stream_count = reader.varint()?;
    let mut refs: Vec<EntryRef> = Vec::new();
    let mut metadata_len = 0usize;
    let mut recent = RecentMetadata::default();
    for _ in 0..stream_count {
        let kind = reader.u8()?;
        let len = reader.len()?;
        let labels = reader.slice(len)?;
        let id = StreamId(u64::from_le_bytes(
            reader.slice(8)?.as_ref().try_into().map_err(|_| DecodeError::Truncated)?,
        ));
        let entry_count = reader.len()?;
        let first = refs.len() as u32;
        let mut time = 0i64;
        let mut end = 0i64;
        for _ in 0..entry_count {
            time = time.wrapping_add(unzigzag(reader.varint()?));
            let start = end.checked_add(unzigzag(reader.varint()?)).ok_or(DecodeError::Truncated)?;
            let line_len = reader.len()?;
            let (meta_start, meta_len) = match reader.varint()? {
                slot if slot & 1 == 1 => recent.get((slot >> 1) as usize),
                shifted_len => {
                    let len = u32::try_from(shifted_len >> 1).map_err(|_| DecodeError::Truncated)?;
                    let start = u32::try_from(metadata_len).map_err(|_| DecodeError::Truncated)?;
                    metadata_len = metadata_len.checked_add(len as usize).ok_or(DecodeError::Truncated)?;
                    recent.add(start, len);
                    (start, len)
                }
            };
            let in_bounds = start >= 0 && (start as u64).saturating_add(line_len as u64) <= body_len as u64;
            if !in_bounds {
                return Err(DecodeError::Truncated);
            }
            refs.push(EntryRef {
                timestamp: time,
                line_start: start as u32,
                line_len: line_len as u32,
                metadata_start: meta_start,
                metadata_len: meta_len,
            });
            end = start + line_len as i64;
        }
        on_stream(kind, labels, id, first..refs.len() as u32)?;
    }
    let metadata = reader.slice(metadata_len)?;
    // Shared metadata points back into the validated prefix, so it needs no second check.
    let mut validated_end = 0;
    for e in refs.iter().filter(|e| e.metadata_len > 0) {
        if e.metadata_start < validated_end {
            continue;
        }
        validated_end = e.metadata_start + e.metadata_len;
        LabelsRef::try_from_packed(&metadata[e.metadata_start as usize..][..e.metadata_len as usize])
            .ok_or(DecodeError::Labels)?;
    }
    let packed = reader.slice(packed_len)?;
    let (body, compressed) = match codec {
        PLAIN if packed.len() == body_len => (packed, None),
        SNAPPY => (Bytes::from(decompress(&packed, body_len).ok_or(DecodeError::Body)?), Some(packed)),
        PLAIN => return Err(DecodeError::Body),
        other => return Err(DecodeError::Unknown(other)),
    };
    if body.len() != body_len {
        return Err(DecodeError::Body);
    }
    Ok(Entries { body, compressed, metadata, refs })
}

struct Reader<'a> {
    bytes: &'a Bytes,
    pos: usize,
}

impl Reader<'_> {
    fn u8(&mut self) -> Result<u8, DecodeError> {
        let b = *self.bytes.get(self.pos).ok_or(DecodeError::Truncated)?;
        self.pos += 1;
        Ok(b)
    }
    fn varint(&mut self) -> Result<u64, DecodeError> {
        let rest = &self.bytes[self.pos..];
        let (v, after) = get_varint(rest).ok_or(DecodeError::Truncated)?;
        self.pos += rest.len() - after.len();
        Ok(v)
    }
    /// Reads a length, which must fit in a `u32`.
    fn len(&mut self) -> Result<usize, DecodeError> {
        u32::try_from(self.varint()?).map(|v| v as usize).map_err(|_| DecodeError::Truncated)
    }
    fn slice(&mut self, len: usize) -> Result<Bytes, DecodeError> {
        let end =
            self.pos.checked_add(len).filter(|e| *e <= self.bytes.len()).ok_or(DecodeError::Truncated)?;
        let s = self.bytes.slice(self.pos..end);
        self.pos = end;
        Ok(s)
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

    fn concat(parts: (Vec<u8>, Bytes)) -> Bytes {
        let mut bytes = parts.0;
        bytes.extend_from_slice(&parts.1);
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
        let unshared = b.encode().0.len();
        for e in &mut b.entries.refs {
            e.metadata_start = 0;
        }
        let shared = b.encode().0.len();
        // The packed metadata takes 7 bytes, and 99 of the 100 entries reuse it.
        assert!(unshared - shared > 99 * 6, "{unshared} {shared}");
        let decoded = Batch::decode(&concat(b.encode()), &no_decompress).unwrap();
        assert!(batches_equal(&b, &decoded) && decoded.entries.metadata.len() < 16);
        assert!(batches_equal(&b, &b.select(|_| true)) && b.select(|_| true).entries.metadata.len() < 16);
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
            let decoded = Batch::decode(&concat(b.encode()), &no_decompress).unwrap();
            prop_assert!(batches_equal(&b, &decoded));
            prop_assert!(batches_equal(&b, &b.select(|_| true)));
        }

        #[test]
        fn corrupt_input_never_panics(b in arb_batch(), index in any::<prop::sample::Index>(), mask in any::<u8>()) {
            let bytes = concat(b.encode());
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
