//! Columnar encoding of log entries in chunks. Label sets are dictionary-encoded and sent once per call.

use std::collections::HashMap;
use std::sync::Arc;

use skald_model::{EntryHash, EntryLabels, Error, Labels, LogEntry, Result, StreamId};

use super::proto;

/// The target chunk size in bytes, which one entry may exceed. Larger chunks have less overhead but need more
/// memory, because each side briefly holds a chunk both encoded and decoded.
pub(super) const CHUNK_BYTES: usize = 1 << 20;

/// The size of [`LogEntry::identity`], the hash by which entries are deduplicated.
const IDENTITY_BYTES: usize = 16;

/// Encodes entries into chunks.
pub(super) struct EntryWriter {
    entries: std::vec::IntoIter<LogEntry>,
    /// The label dictionary, keyed by the labels' pointer and stream ID. Holding the `Arc` prevents the
    /// address from being reused.
    rows: HashMap<(usize, StreamId), (u32, Arc<EntryLabels>)>,
}

impl EntryWriter {
    pub(super) fn new(entries: Vec<LogEntry>) -> Self {
        Self { entries: entries.into_iter(), rows: HashMap::new() }
    }

    /// Returns the next chunk and whether it is the last. The chunk is empty if no entries remain.
    pub(super) fn next_chunk(&mut self) -> (proto::EntryChunk, bool) {
        let mut chunk = proto::EntryChunk::default();
        let mut size = 0;
        let mut previous = 0i64;
        let mut identities = Vec::new();
        while size < CHUNK_BYTES {
            let Some(entry) = self.entries.next() else { break };
            // Here and in `add_labels`, 16 bytes approximate the numeric fields and the protobuf framing.
            size += entry.line.len() + IDENTITY_BYTES + 16;
            size += self.add_labels(&mut chunk, entry.labels, entry.stream);
            chunk.timestamp_deltas.push(entry.timestamp.wrapping_sub(previous));
            previous = entry.timestamp;
            identities.extend_from_slice(&entry.identity.0.to_le_bytes());
            chunk.lines.push(entry.line);
            chunk.sequences.push(entry.sequence);
        }
        chunk.identities = identities.into();
        (chunk, self.entries.len() == 0)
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
        let (row, _) = self.rows.entry(key).or_insert_with(|| {
            let packed = |labels: &Labels| bytes::Bytes::copy_from_slice(labels.packed());
            let row = proto::EntryLabels {
                stream: packed(&labels.stream),
                structured_metadata: packed(&labels.structured_metadata),
                parsed: packed(&labels.parsed),
                stream_id: stream.0,
            };
            added_bytes = row.stream.len() + row.structured_metadata.len() + row.parsed.len() + 16;
            chunk.labels.push(row);
            (next_row, labels)
        });
        chunk.label_rows.push(*row);
        added_bytes
    }
}

/// Decodes entries from chunks.
#[derive(Default)]
pub(super) struct EntryReader {
    /// The label dictionary received so far. Entries refer to its rows by index.
    rows: Vec<(Arc<EntryLabels>, StreamId)>,
    entries: Vec<LogEntry>,
}

impl EntryReader {
    /// Decodes the next chunk. Lines share the chunk's buffer.
    pub(super) fn add(&mut self, chunk: proto::EntryChunk) -> Result<()> {
        let malformed = || Error::internal("peer sent malformed entries");
        let proto::EntryChunk { labels, label_rows, timestamp_deltas, lines, identities, sequences } = chunk;
        for row in labels {
            let unpack = |bytes: &[u8]| Labels::from_packed(bytes).ok_or_else(malformed);
            let labels = EntryLabels {
                stream: unpack(&row.stream)?,
                structured_metadata: unpack(&row.structured_metadata)?,
                parsed: unpack(&row.parsed)?,
            };
            self.rows.push((Arc::new(labels), StreamId(row.stream_id)));
        }
        let (identities, rest) = identities.as_chunks::<IDENTITY_BYTES>();
        let lengths = [label_rows.len(), timestamp_deltas.len(), identities.len()];
        if lengths != [lines.len(); 3] || !rest.is_empty() {
            return Err(malformed());
        }
        self.entries.reserve(lines.len());
        // An older peer sends no sequence numbers.
        let mut timestamp = 0i64;
        let mut sequences = sequences.into_iter();
        for (((row, delta), line), identity) in
            label_rows.into_iter().zip(timestamp_deltas).zip(lines).zip(identities)
        {
            let (labels, stream) = self.rows.get(row as usize).ok_or_else(malformed)?;
            timestamp = timestamp.wrapping_add(delta);
            self.entries.push(LogEntry {
                timestamp,
                line,
                labels: labels.clone(),
                stream: *stream,
                identity: EntryHash(u128::from_le_bytes(*identity)),
                sequence: sequences.next().unwrap_or_default(),
            });
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Vec<LogEntry> {
        self.entries
    }
}
