//! Builds the stream index, which maps labels to streams and their rows.
//!
//! ```text
//! header (block totals) · directory (one entry per page) · bloom filters (one per page) · pages
//! ```
//!
//! A page has the labels and totals of up to [`STREAMS_PER_PAGE`] streams. Its bloom filter holds their label
//! *pairs* (name and value). The parent module describes the encoding.

use foldhash::HashMap;
use skald_model::labels::pack_pair_bytes;
use skald_model::varint::{put_varint, zigzag};
use skald_model::{Labels, StreamId, Timestamp};
use xxhash_rust::xxh3::xxh3_64;

use crate::block::error::Result;
use crate::block::page::Compressor;
use crate::block::writer::RowTotals;

use super::{BlockTotals, STREAMS_PER_PAGE, bloom_bits};

/// Labels compress about 10:1. This level is higher than the one for lines, at no measurable cost.
const ZSTD_LEVEL: i32 = 3;
const BLOOM_BITS_PER_PAIR: usize = 10;
/// An upper bound on the size of the header.
const MAX_HEADER_BYTES: usize = 96;

/// A stream, with the totals of the rows that the block writer has added to it.
pub(crate) struct BuiltStream {
    pub(crate) labels: Labels,
    pub(crate) id: StreamId,
    pub(crate) totals: RowTotals,
}

/// The output of [`StreamIndexBuilder::finish`].
pub(crate) struct FinishedStreamIndex {
    pub(crate) section: Vec<u8>,
    /// The section with each stream's structured metadata bytes, unless no row has any.
    pub(crate) metadata_sizes: Option<Vec<u8>>,
    pub(crate) totals: BlockTotals,
}

/// Builds the stream index of a block.
#[derive(Default)]
pub(crate) struct StreamIndexBuilder {
    pub(crate) totals: BlockTotals,
    pending: Vec<BuiltStream>,
    pending_first_row: u32,
    directory: Vec<u8>,
    filters: Vec<u8>,
    pages: Vec<u8>,
    page_count: u32,
    metadata_sizes: Vec<u8>,
}

impl StreamIndexBuilder {
    /// Adds the next stream in block order.
    pub(crate) fn add(&mut self, stream: BuiltStream) -> Result<()> {
        let totals = &mut self.totals;
        if totals.streams == 0 {
            totals.min_ts = stream.totals.min_ts;
            totals.max_ts = stream.totals.max_ts;
        }
        totals.streams += 1;
        totals.rows += u64::from(stream.totals.rows);
        totals.raw_bytes += stream.totals.bytes;
        totals.min_ts = totals.min_ts.min(stream.totals.min_ts);
        totals.max_ts = totals.max_ts.max(stream.totals.max_ts);
        totals.digest.merge(&stream.totals.digest);

        let metadata_bytes = u32::try_from(stream.totals.metadata_bytes).unwrap_or(u32::MAX);
        self.metadata_sizes.extend_from_slice(&metadata_bytes.to_le_bytes());
        self.pending.push(stream);
        if self.pending.len() == STREAMS_PER_PAGE { self.flush_page() } else { Ok(()) }
    }

    /// Returns the builder's approximate memory usage, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.directory.capacity() + self.filters.capacity() + self.pages.capacity()
    }

    pub(crate) fn finish(mut self, metadata_bytes: u64) -> Result<FinishedStreamIndex> {
        self.flush_page()?;
        self.totals.metadata_bytes = metadata_bytes;
        let totals = &self.totals;
        let mut out = Vec::with_capacity(
            MAX_HEADER_BYTES + self.directory.len() + self.filters.len() + self.pages.len(),
        );

        out.extend_from_slice(&totals.streams.to_le_bytes());
        out.extend_from_slice(&self.page_count.to_le_bytes());
        out.extend_from_slice(&totals.rows.to_le_bytes());
        out.extend_from_slice(&totals.raw_bytes.to_le_bytes());
        out.extend_from_slice(&totals.metadata_bytes.to_le_bytes());
        out.extend_from_slice(&totals.min_ts.to_le_bytes());
        out.extend_from_slice(&totals.max_ts.to_le_bytes());
        out.extend_from_slice(&totals.digest.count.to_le_bytes());
        out.extend_from_slice(&totals.digest.sum.to_le_bytes());

        out.extend_from_slice(&self.directory);
        out.extend_from_slice(&self.filters);
        out.extend_from_slice(&self.pages);
        let metadata_sizes = self.metadata_sizes.iter().any(|byte| *byte != 0).then_some(self.metadata_sizes);
        Ok(FinishedStreamIndex { section: out, metadata_sizes, totals: self.totals })
    }

    /// Encodes the pending streams as one page, with its bloom filter and directory entry.
    fn flush_page(&mut self) -> Result<()> {
        let streams = std::mem::take(&mut self.pending);
        let Some(min_ts) = streams.iter().map(|stream| stream.totals.min_ts).min() else { return Ok(()) };
        let max_ts = streams.iter().map(|stream| stream.totals.max_ts).max().unwrap_or(min_ts);

        let filter_start = self.filters.len();
        let page_start = self.pages.len();
        self.write_labels(&streams)?;
        self.write_totals(&streams, min_ts);

        let page_len = (self.pages.len() - page_start) as u32;
        let filter_len = (self.filters.len() - filter_start) as u32;
        self.directory.extend_from_slice(&self.pending_first_row.to_le_bytes());
        self.directory.extend_from_slice(&page_len.to_le_bytes());
        self.directory.extend_from_slice(&filter_len.to_le_bytes());
        self.directory.extend_from_slice(&min_ts.to_le_bytes());
        self.directory.extend_from_slice(&max_ts.to_le_bytes());

        self.pending_first_row += streams.iter().map(|stream| stream.totals.rows).sum::<u32>();
        self.page_count += 1;
        Ok(())
    }

    /// Starts a page with the labels of its streams, and adds its bloom filter.
    fn write_labels(&mut self, streams: &[BuiltStream]) -> Result<()> {
        let PairDictionary { pairs, stream_pairs } = PairDictionary::new(streams);
        let filter_start = self.filters.len();
        self.filters.resize(filter_start + (pairs.len() * BLOOM_BITS_PER_PAIR).div_ceil(8), 0);
        let filter = &mut self.filters[filter_start..];

        let mut raw = Vec::new();
        for (name, value) in &pairs {
            let start = raw.len();
            pack_pair_bytes(&mut raw, name, value);
            for (byte, bit) in bloom_bits(xxh3_64(&raw[start..]), filter.len()) {
                filter[byte] |= bit;
            }
        }
        raw.extend(stream_pairs);

        let mut compressor = Compressor::new(ZSTD_LEVEL)?;
        let compressed = compressor.compress(&raw)?;
        for len in [pairs.len(), raw.len(), compressed.len()] {
            self.pages.extend_from_slice(&(len as u32).to_le_bytes());
        }
        self.pages.extend_from_slice(compressed);
        Ok(())
    }

    /// Completes a page, whose earliest timestamp is `min_ts`, with the totals and IDs of its streams.
    fn write_totals(&mut self, streams: &[BuiltStream], min_ts: Timestamp) {
        let out = &mut self.pages;
        for stream in streams {
            put_varint(out, u64::from(stream.totals.rows));
            put_varint(out, stream.totals.min_ts.wrapping_sub(min_ts) as u64);
            put_varint(out, stream.totals.max_ts.wrapping_sub(stream.totals.min_ts) as u64);
            put_varint(out, stream.totals.bytes);
            put_varint(out, zigzag(stream.totals.digest.count as i64 - i64::from(stream.totals.rows)));
        }

        for stream in streams {
            out.extend_from_slice(&stream.id.0.to_le_bytes());
        }
        for stream in streams {
            out.extend_from_slice(&stream.totals.digest.sum.to_le_bytes());
        }
    }
}

/// The labels of a page's streams.
struct PairDictionary<'a> {
    /// The distinct names and values, sorted.
    pairs: Vec<(&'a [u8], &'a [u8])>,
    /// Varints per stream: the number of its pairs, and their positions in `pairs`.
    stream_pairs: Vec<u8>,
}

impl<'a> PairDictionary<'a> {
    fn new(streams: &'a [BuiltStream]) -> Self {
        let all_pairs = streams.iter().flat_map(|stream| stream.labels.as_ref().iter_bytes());
        // The map first serves to remove duplicates. It gets the real positions once the pairs are sorted.
        let mut positions = HashMap::default();
        // In stream order, the values of a name are mostly sorted already, which a stable sort exploits.
        let mut pairs: Vec<_> = all_pairs.filter(|pair| positions.insert(*pair, 0).is_none()).collect();
        pairs.sort_by_key(|(name, _)| *name);
        for same_name in pairs.chunk_by_mut(|(a, _), (b, _)| a == b) {
            same_name.sort_by_key(|(_, value)| *value);
        }
        positions.extend(pairs.iter().copied().zip(0..));

        let mut stream_pairs = Vec::new();
        for labels in streams.iter().map(|stream| stream.labels.as_ref()) {
            put_varint(&mut stream_pairs, labels.iter_bytes().count() as u64);
            for pair in labels.iter_bytes() {
                put_varint(&mut stream_pairs, positions[&pair]);
            }
        }
        Self { pairs, stream_pairs }
    }
}
