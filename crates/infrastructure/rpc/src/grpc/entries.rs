//! Columnar encoding of log entries in chunks. Label sets are dictionary-encoded and sent once per call.
//!
//! A chunk is one gRPC message. It has the new *rows* of the dictionary, and one column for each field of an entry:
//!
//! ```text
//!                    chunk 1                chunk 2
//! labels             {app="a"} {app="b"}    {app="c"}    dictionary rows 0, 1 and 2
//! label_rows         0    1   0             2    0       the row of each entry
//! timestamp_deltas   100  5   2             110  1       the first of a chunk is absolute
//! ```

use std::collections::HashMap;
use std::sync::Arc;

use skald_model::{EntryHash, EntryLabels, Error, Labels, LogEntry, Result, StreamId};

use super::convert::{decode_deltas, encode_labels};
use super::proto;

/// The target chunk size in bytes, which one entry may exceed. Larger chunks have less overhead but need more
/// memory, because each side briefly holds a chunk both encoded and decoded.
pub(super) const CHUNK_BYTES: usize = 1 << 20;

/// The size of [`LogEntry::identity`], the hash by which entries are deduplicated.
const IDENTITY_BYTES: usize = 16;

/// The approximate size of the numeric fields and the protobuf framing of an entry or a dictionary row.
const OVERHEAD_BYTES: usize = 16;

/// Encodes entries into chunks.
pub(super) struct EntryWriter {
    entries: std::vec::IntoIter<LogEntry>,
    /// The label dictionary, keyed by the labels' address and stream ID.
    rows: HashMap<(usize, StreamId), SentRow>,
}

struct SentRow {
    index: u32,
    /// Keeps the labels alive, so that no other label set can get the address that serves as their key.
    _labels: Arc<EntryLabels>,
}

impl EntryWriter {
    pub(super) fn new(entries: Vec<LogEntry>) -> Self {
        Self { entries: entries.into_iter(), rows: HashMap::new() }
    }

    /// Returns whether all entries have been encoded.
    pub(super) fn is_finished(&self) -> bool {
        self.entries.len() == 0
    }

    /// Returns the next chunk, which is empty if no entries remain.
    pub(super) fn next_chunk(&mut self) -> proto::EntryChunk {
        let mut chunk = proto::EntryChunk::default();
        let mut size = 0;
        let mut previous = 0i64;
        let mut identities = Vec::new();

        while size < CHUNK_BYTES {
            let Some(entry) = self.entries.next() else { break };
            size += entry.line.len() + IDENTITY_BYTES + OVERHEAD_BYTES;
            size += self.add_labels(&mut chunk, entry.labels, entry.stream);
            chunk.timestamp_deltas.push(entry.timestamp.wrapping_sub(previous));
            previous = entry.timestamp;
            identities.extend_from_slice(&entry.identity.0.to_le_bytes());
            chunk.lines.push(entry.line);
            chunk.sequences.push(entry.sequence);
        }

        chunk.identities = identities.into();
        chunk
    }

    /// Appends the entry's dictionary index to `chunk`, and the dictionary row if it is new. Returns the size
    /// of the new row in bytes, or 0.
    fn add_labels(
        &mut self,
        chunk: &mut proto::EntryChunk,
        labels: Arc<EntryLabels>,
        stream: StreamId,
    ) -> usize {
        let next_row = self.rows.len() as u32;
        let key = (Arc::as_ptr(&labels) as usize, stream);
        let mut added_bytes = 0;
        let row = self.rows.entry(key).or_insert_with(|| {
            let row = proto::EntryLabels {
                stream: encode_labels(&labels.stream),
                structured_metadata: encode_labels(&labels.structured_metadata),
                parsed: encode_labels(&labels.parsed),
                stream_id: stream.0,
            };
            added_bytes =
                row.stream.len() + row.structured_metadata.len() + row.parsed.len() + OVERHEAD_BYTES;
            chunk.labels.push(row);
            SentRow { index: next_row, _labels: labels }
        });

        chunk.label_rows.push(row.index);
        added_bytes
    }
}

/// Decodes entries from chunks.
#[derive(Default)]
pub(super) struct EntryReader {
    /// The label dictionary received so far. Entries refer to its rows by index.
    rows: Vec<ReceivedRow>,
    entries: Vec<LogEntry>,
}

struct ReceivedRow {
    labels: Arc<EntryLabels>,
    stream: StreamId,
}

impl ReceivedRow {
    fn decode(row: &proto::EntryLabels) -> Option<Self> {
        let labels = EntryLabels {
            stream: Labels::from_packed(&row.stream)?,
            structured_metadata: Labels::from_packed(&row.structured_metadata)?,
            parsed: Labels::from_packed(&row.parsed)?,
        };
        Some(Self { labels: Arc::new(labels), stream: StreamId(row.stream_id) })
    }
}

impl EntryReader {
    /// Decodes the next chunk. Lines share the chunk's buffer.
    pub(super) fn add(&mut self, chunk: proto::EntryChunk) -> Result<()> {
        let proto::EntryChunk { labels, label_rows, timestamp_deltas, lines, identities, sequences } = chunk;
        for row in labels {
            self.rows.push(ReceivedRow::decode(&row).ok_or_else(malformed)?);
        }

        let (identities, rest) = identities.as_chunks::<IDENTITY_BYTES>();
        // Every column must have one value per line.
        let lengths = [label_rows.len(), timestamp_deltas.len(), identities.len(), sequences.len()];
        if lengths != [lines.len(); 4] || !rest.is_empty() {
            return Err(malformed());
        }

        self.entries.reserve(lines.len());
        for (index, (timestamp, line)) in decode_deltas(&timestamp_deltas).zip(lines).enumerate() {
            let row = self.rows.get(label_rows[index] as usize).ok_or_else(malformed)?;
            self.entries.push(LogEntry {
                timestamp,
                line,
                labels: row.labels.clone(),
                stream: row.stream,
                identity: EntryHash(u128::from_le_bytes(identities[index])),
                sequence: sequences[index],
            });
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Vec<LogEntry> {
        self.entries
    }
}

fn malformed() -> Error {
    Error::internal("peer sent malformed entries")
}
