//! The streams of a day index, as [records](super::records).
//!
//! Each distinct stream is stored once, as a key. Each block has one record, which refers to the keys by
//! number. A record has the totals of each of the block's chunks.
//!
//! ```text
//! key:    u64 stream ID · packed labels
//! record: per stream, varints: key, rows, line bytes, metadata bytes, stored bytes, min timestamp − block's min, max − min
//! ```

use skald_model::varint::{put_varint, take_varint};
use skald_model::{Chunk, Labels, StreamId, Timestamp};

use super::records::{Records, RecordsBuilder, malformed};
use crate::block::{BlockMeta, FetchedBytes, Result, StreamInfo, StreamReader, StreamSizes};
use crate::table::BlockEntry;

/// The streams of all blocks of an index.
#[derive(Debug)]
pub struct StreamTable(Records<IndexedStream>);

/// A stream that occurs in at least one block.
#[derive(Debug)]
pub struct IndexedStream {
    /// The stream ID.
    pub id: StreamId,
    /// The stream's labels.
    pub labels: Labels,
}

/// The totals of one stream in one block.
#[derive(Clone, Copy, Debug)]
pub struct StreamChunk {
    /// The position in [`StreamTable::streams`].
    pub stream: usize,
    /// The time bounds, the number of entries and the size of their lines. The stored bytes are 0 if they
    /// depend on the contents of the block's pages.
    pub totals: Chunk,
    /// The size of the structured metadata names and values, in bytes.
    pub metadata_bytes: u64,
}

impl StreamTable {
    pub(super) fn decode(section: &[u8]) -> Result<Self> {
        let records = Records::decode(section, |key| {
            let (id, labels) = key.split_first_chunk()?;
            Some(IndexedStream {
                id: StreamId(u64::from_le_bytes(*id)),
                labels: Labels::from_packed(labels)?,
            })
        });
        records.map(Self)
    }

    /// Returns the distinct streams, in no particular order.
    pub fn streams(&self) -> &[IndexedStream] {
        &self.0.keys
    }

    /// Returns the streams of `block`, which has this `ordinal` in the index.
    ///
    /// # Errors
    /// Fails if the section is malformed.
    pub fn chunks(&self, ordinal: usize, block: &BlockEntry) -> Result<Vec<StreamChunk>> {
        let mut rest = self.0.record(ordinal)?;
        let mut chunks = Vec::with_capacity(rest.len().min(block.summary.streams as usize));
        while !rest.is_empty() {
            match take_chunk(&mut rest, block.summary.min_ts) {
                Some(chunk) if chunk.stream < self.streams().len() => chunks.push(chunk),
                _ => return Err(malformed()),
            }
        }
        Ok(chunks)
    }
}

/// Appends the totals of the stream with dictionary key `stream`. Timestamps are stored relative to `base`.
fn put_chunk(out: &mut Vec<u8>, stream: u32, info: &StreamInfo, stored_bytes: u64, base: Timestamp) {
    put_varint(out, stream.into());
    put_varint(out, info.rows.len() as u64);
    put_varint(out, info.bytes);
    put_varint(out, info.metadata_bytes);
    put_varint(out, stored_bytes);
    put_varint(out, info.min_ts.abs_diff(base));
    put_varint(out, info.max_ts.abs_diff(info.min_ts));
}

/// Consumes what [`put_chunk`] wrote.
fn take_chunk(rest: &mut &[u8], base: Timestamp) -> Option<StreamChunk> {
    let stream = take_varint(rest)? as usize;
    let entries = take_varint(rest)?;
    let bytes = take_varint(rest)?;
    let metadata_bytes = take_varint(rest)?;
    let stored_bytes = take_varint(rest)?;
    let min_ts = base.checked_add_unsigned(take_varint(rest)?)?;
    let max_ts = min_ts.checked_add_unsigned(take_varint(rest)?)?;
    Some(StreamChunk {
        stream,
        totals: Chunk { min_ts, max_ts, entries, bytes, stored_bytes },
        metadata_bytes,
    })
}

#[derive(Default)]
pub(super) struct StreamsBuilder {
    records: RecordsBuilder,
    spans: Vec<Span>,
    blocks: u32,
}

/// The time span of a stream in a block.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    stream: u32,
    min_ts: Timestamp,
    max_ts: Timestamp,
    block: u32,
}

impl StreamsBuilder {
    /// Adds the streams of the next block. Gives up and returns `None` beyond `max_bytes` of memory.
    pub(super) fn add_block(
        mut self,
        block: &BlockEntry,
        meta: &BlockMeta,
        max_bytes: usize,
    ) -> Result<Option<Self>> {
        let index = meta.streams();
        let sizes = StreamSizes::plan(meta)?;
        // If computing the compressed size of each stream would take page reads, the sizes are recorded as 0 (unknown).
        let stored = if sizes.ranges(meta).is_empty() {
            sizes.compute(meta, &FetchedBytes::new(), block.size())?
        } else {
            vec![0; index.len()]
        };

        let mut reader = StreamReader::default();
        let mut record = Vec::new();
        for (ordinal, stored_bytes) in (0..).zip(stored) {
            let info = reader.info(index, ordinal)?;
            let key = [&info.id.0.to_le_bytes()[..], info.labels.packed()].concat();
            let stream = self.records.intern(&key);
            put_chunk(&mut record, stream, &info, stored_bytes, block.summary.min_ts);

            self.spans.push(Span { stream, min_ts: info.min_ts, max_ts: info.max_ts, block: self.blocks });
            if self.records.memory_bytes() + size_of_val(&self.spans[..]) > max_bytes {
                return Ok(None);
            }
        }

        self.records.push(&record);
        self.blocks += 1;
        Ok(Some(self))
    }

    /// Returns for each block whether another block has one of its streams in an overlapping time span.
    pub(super) fn overlapping_blocks(&mut self) -> Vec<bool> {
        self.spans.sort_unstable();

        let mut overlaps = vec![false; self.blocks as usize];
        for spans in self.spans.chunk_by(|a, b| a.stream == b.stream) {
            // The spans of a stream are sorted by start. `latest` is the span that ends last among those seen so far.
            let mut latest = &spans[0];
            for span in &spans[1..] {
                if span.min_ts <= latest.max_ts {
                    overlaps[span.block as usize] = true;
                    overlaps[latest.block as usize] = true;
                }
                if span.max_ts > latest.max_ts {
                    latest = span;
                }
            }
        }
        overlaps
    }

    pub(super) fn finish(self) -> Result<Vec<u8>> {
        self.records.finish()
    }
}
