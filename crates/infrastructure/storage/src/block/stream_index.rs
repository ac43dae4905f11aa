//! Stream index: an inverted index from label pairs to the streams of a block and their row ranges.
//!
//! A stream's *ordinal* is its position in the block's sort order. The index is split into pages of
//! [`STREAMS_PER_PAGE`] streams, which are decoded lazily, so a query for ten streams does not load a
//! million. Pages are pruned by their time range and by a small bloom filter of their label pairs. A *digest*
//! is the count and hash sum of a set of rows.
//!
//! ```text
//! header     u32 streams · u32 pages · u64 rows, line bytes, metadata bytes · i64 min, max timestamp · digest
//! directory  per page: u32 first row · u32 length · u32 filter length · i64 min, max timestamp
//! filters    per page: bloom filter of its label pairs
//! pages      u32 pairs · u32 raw length · u32 stored length · zstd(sorted pairs; pair IDs of each stream)
//!            · per stream, varints: rows, min timestamp − page's min, max − min, bytes, digest count − rows
//!            · u64 stream IDs · u128 digest sums
//! ```
//!
//! If any row has structured metadata, a separate section stores its bytes per stream as a saturating `u32`.

mod build;
mod decode;
mod page;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use skald_model::{
    DictionaryColumn, Digest, Labels, MatchOp, Matcher, Selector, StreamId, TimeRange, Timestamp,
};
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use build::{BuiltStream, FinishedStreamIndex, StreamIndexBuilder};
use decode::DirectoryEntry;
use page::StreamPage;

use super::error::{Result, corrupt};

/// Maximum number of streams per index page. Only the last page may have fewer.
pub(crate) const STREAMS_PER_PAGE: usize = 1024;
/// The memory that decoding adds per stream. Measured: a stream with six labels takes 110 to 130 bytes, including
/// its encoded form.
const DECODED_STREAM_BYTES: usize = 96;

/// Totals for an entire block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockTotals {
    /// Number of streams.
    pub streams: u32,
    /// Number of rows.
    pub rows: u64,
    /// Uncompressed size of all lines, in bytes.
    pub raw_bytes: u64,
    /// Packed size of all structured metadata, in bytes.
    pub metadata_bytes: u64,
    /// Earliest timestamp, in nanoseconds.
    pub min_ts: Timestamp,
    /// Latest timestamp, in nanoseconds.
    pub max_ts: Timestamp,
    /// Digest of all rows.
    pub digest: Digest,
}

/// The stream index entry for one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamInfo {
    /// The stream's position in the block's sort order.
    pub ordinal: u32,
    /// The stream ID.
    pub id: StreamId,
    /// The stream's labels.
    pub labels: Labels,
    /// The stream's row range in the block.
    pub rows: Range<u32>,
    /// Earliest timestamp, in nanoseconds.
    pub min_ts: Timestamp,
    /// Latest timestamp, in nanoseconds.
    pub max_ts: Timestamp,
    /// Uncompressed size of the lines, in bytes.
    pub bytes: u64,
    /// Size of the structured metadata names and values, in bytes. If the block has no metadata sizes
    /// section, this is the block's total prorated by row count.
    pub metadata_bytes: u64,
    /// Digest of the stream's rows.
    pub digest: Digest,
}

/// A stream's row range and time bounds: the subset of [`StreamInfo`] that planning needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StreamExtent {
    pub(crate) rows: Range<u32>,
    pub(crate) min_ts: Timestamp,
    pub(crate) max_ts: Timestamp,
}

/// The stream index of one block.
#[derive(Debug)]
pub struct StreamIndex {
    section: Bytes,
    totals: BlockTotals,
    directory: Vec<DirectoryEntry>,
    pages: Vec<OnceLock<Arc<StreamPage>>>,
    /// The metadata sizes section, if the block has one: a `u32` per stream.
    metadata_sizes: Option<Bytes>,
}

impl StreamIndex {
    /// Returns the totals for the entire block.
    pub fn totals(&self) -> &BlockTotals {
        &self.totals
    }

    /// Returns the number of streams.
    pub fn len(&self) -> usize {
        self.totals.streams as usize
    }

    /// Returns `true` if the block has no streams.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the sorted ordinals of the streams that match `selector` and overlap `range`.
    ///
    /// # Errors
    /// Fails if an index page is corrupt.
    pub fn select(&self, selector: &Selector, range: TimeRange) -> Result<Vec<u32>> {
        let required: Vec<u64> = selector.matchers.iter().filter_map(required_pair_hash).collect();

        let mut out = Vec::new();
        for (page, entry) in self.directory.iter().enumerate() {
            let filter = &self.section[entry.filter.clone()];
            let may_match = range.overlaps(entry.min_ts, entry.max_ts)
                && required.iter().all(|hash| bloom_may_contain(filter, *hash))
                && selector.policy.evaluate(|matcher| bloom_may_match(filter, matcher));
            if may_match {
                self.page(page)?.select(selector, range, (page * STREAMS_PER_PAGE) as u32, &mut out);
            }
        }
        Ok(out)
    }

    /// Like [`Self::select`], for the union of `selectors`. An empty slice matches all streams.
    ///
    /// # Errors
    /// Fails if an index page is corrupt.
    pub fn select_any(&self, selectors: &[Selector], range: TimeRange) -> Result<Vec<u32>> {
        if selectors.is_empty() {
            return self.select(&Selector::default().with_events(), range);
        }

        let mut out = Vec::new();
        for selector in selectors {
            out.extend(self.select(selector, range)?);
        }
        out.sort_unstable();
        out.dedup();
        Ok(out)
    }

    /// Returns the stream at `ordinal`.
    ///
    /// # Errors
    /// Fails if `ordinal` is out of range or its index page is corrupt.
    pub fn get(&self, ordinal: u32) -> Result<StreamInfo> {
        let page = self.page_for_stream(ordinal)?;
        Ok(self.with_metadata_bytes(page.info(ordinal)))
    }

    /// Returns all streams, by ordinal.
    pub(crate) fn decode_all(&self) -> Result<Vec<StreamInfo>> {
        (0..self.totals.streams).map(|ordinal| self.get(ordinal)).collect()
    }

    /// Returns the stream at `ordinal` if it has these `labels`, which the result shares to avoid allocating.
    ///
    /// # Errors
    /// Same as [`Self::get`].
    pub fn get_with_labels(&self, ordinal: u32, labels: &Labels) -> Result<Option<StreamInfo>> {
        let page = self.page_for_stream(ordinal)?;
        Ok(page.info_if_labels_match(ordinal, labels).map(|info| self.with_metadata_bytes(info)))
    }

    fn with_metadata_bytes(&self, mut info: StreamInfo) -> StreamInfo {
        info.metadata_bytes = self.metadata_bytes(info.ordinal, info.rows.len() as u64);
        info
    }

    pub(crate) fn set_metadata_sizes(&mut self, section: Bytes) -> Result<()> {
        let expected = self.len() * size_of::<u32>();
        let actual = section.len();
        if actual != expected {
            let detail = format!("expected {expected} bytes for {} streams, got {actual}", self.len());
            return Err(corrupt("metadata sizes", detail));
        }
        self.metadata_sizes = Some(section);
        Ok(())
    }

    /// Returns the size of the structured metadata of the stream at `ordinal`, which has `rows` rows.
    pub(crate) fn metadata_bytes(&self, ordinal: u32, rows: u64) -> u64 {
        if let Some(section) = &self.metadata_sizes {
            let (sizes, _) = section.as_chunks();
            if let Some(size) = sizes.get(ordinal as usize) {
                return u32::from_le_bytes(*size).into();
            }
        }

        let total_rows = u128::from(self.totals.rows.max(1));
        (u128::from(self.totals.metadata_bytes) * u128::from(rows) / total_rows) as u64
    }

    /// Returns the estimated memory usage with all pages decoded, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.section_len()
            + self.len() * DECODED_STREAM_BYTES
            + self.directory.len() * size_of::<DirectoryEntry>()
    }

    fn section_len(&self) -> usize {
        self.section.len() + self.metadata_sizes.as_ref().map_or(0, Bytes::len)
    }

    /// Returns the earliest and latest timestamp of the stream at `ordinal`, in nanoseconds.
    ///
    /// # Errors
    /// Same as [`Self::get`].
    pub fn time_bounds(&self, ordinal: u32) -> Result<(Timestamp, Timestamp)> {
        self.extent(ordinal).map(|e| (e.min_ts, e.max_ts))
    }

    pub(crate) fn extent(&self, ordinal: u32) -> Result<StreamExtent> {
        let page = self.page_for_stream(ordinal)?;
        Ok(page.extent(ordinal))
    }

    /// Adds the values of label `name` in `streams` to the dictionary of `column`. Returns for each stream the
    /// code that identifies its value in that dictionary. If `name` is `None`, each value is a stream's entire
    /// label set.
    pub(crate) fn encode_labels(
        &self,
        streams: impl Iterator<Item = u32>,
        name: Option<&str>,
        column: &mut DictionaryColumn,
    ) -> Result<Vec<u32>> {
        let streams = streams.collect::<Vec<_>>();
        let mut codes = Vec::new();
        for in_page in streams.chunk_by(|a, b| page_index(*a) == page_index(*b)) {
            let page = self.page_for_stream(in_page[in_page.len() - 1])?;
            page.encode_labels(in_page, name, column, &mut codes);
        }
        Ok(codes)
    }

    /// Returns the value of label `name` of the stream at `ordinal`.
    ///
    /// # Errors
    /// Same as [`Self::get`].
    pub fn label_value(&self, ordinal: u32, name: &str) -> Result<Option<&str>> {
        let page = self.page_for_stream(ordinal)?;
        Ok(page.label_value(ordinal, name))
    }

    /// Returns the ID of the stream at `ordinal`.
    ///
    /// # Errors
    /// Same as [`Self::get`].
    pub fn id(&self, ordinal: u32) -> Result<StreamId> {
        let page = self.page_for_stream(ordinal)?;
        Ok(page.id(ordinal))
    }

    /// Returns the page with the stream at `ordinal`.
    fn page_for_stream(&self, ordinal: u32) -> Result<&StreamPage> {
        self.check_ordinal(ordinal)?;
        self.page(page_index(ordinal))
    }

    fn check_ordinal(&self, ordinal: u32) -> Result<()> {
        if ordinal >= self.totals.streams {
            return Err(corrupt("stream index", format!("stream ordinal {ordinal} is out of range")));
        }
        Ok(())
    }

    fn page(&self, i: usize) -> Result<&StreamPage> {
        if let Some(page) = self.pages[i].get() {
            return Ok(page);
        }
        let page = self.decode_page(i)?;
        Ok(self.pages[i].get_or_init(|| Arc::new(page)))
    }

    fn decode_page(&self, i: usize) -> Result<StreamPage> {
        let entry = &self.directory[i];
        let streams = (self.len() - i * STREAMS_PER_PAGE).min(STREAMS_PER_PAGE);
        StreamPage::decode(&self.section[entry.page.clone()], streams, entry.first_row, entry.min_ts)
    }
}

/// Sequential reader of a stream index. Unlike [`StreamIndex`], it caches only one decoded page.
#[derive(Default)]
pub(crate) struct StreamReader {
    page: Option<(usize, StreamPage)>,
}

impl StreamReader {
    pub(crate) fn extent(&mut self, index: &StreamIndex, ordinal: u32) -> Result<StreamExtent> {
        Ok(self.page(index, ordinal)?.extent(ordinal))
    }

    pub(crate) fn info(&mut self, index: &StreamIndex, ordinal: u32) -> Result<StreamInfo> {
        let info = self.page(index, ordinal)?.info(ordinal);
        Ok(index.with_metadata_bytes(info))
    }

    fn page(&mut self, index: &StreamIndex, ordinal: u32) -> Result<&StreamPage> {
        index.check_ordinal(ordinal)?;

        let page_index = page_index(ordinal);
        let page = match self.page.take() {
            Some((cached, page)) if cached == page_index => page,
            _ => index.decode_page(page_index)?,
        };
        let (_, page) = self.page.insert((page_index, page));
        Ok(page)
    }
}

fn page_index(ordinal: u32) -> usize {
    ordinal as usize / STREAMS_PER_PAGE
}

/// Returns the hash of the label pair that a stream must have to match `matcher`, if there is such a pair.
fn required_pair_hash(matcher: &Matcher) -> Option<u64> {
    let is_exact = matcher.op == MatchOp::Equal && !matcher.value.is_empty();
    is_exact.then(|| pair_hash(&matcher.name, &matcher.value))
}

/// Hashes a label pair for the bloom filters.
fn pair_hash(name: &str, value: &str) -> u64 {
    let mut packed = Vec::with_capacity(name.len() + value.len() + 4);
    skald_model::labels::pack_pair(&mut packed, name, value);
    xxh3_64(&packed)
}

/// Number of bloom filter bits that each pair sets. At 10 bits per pair, the false positive rate is about 1%.
const BLOOM_HASH_COUNT: u64 = 4;

/// Returns the byte offset and mask of each bit for `hash` in a filter of `len` bytes, by double hashing.
fn bloom_bits(hash: u64, len: usize) -> impl Iterator<Item = (usize, u8)> {
    let step = (hash >> 32) | 1;
    (0..BLOOM_HASH_COUNT).map(move |i| {
        let bit = hash.wrapping_add(step.wrapping_mul(i)) as u32 as usize % (len * 8);
        (bit / 8, 1 << (bit % 8))
    })
}

fn bloom_may_match(filter: &[u8], matcher: &Matcher) -> bool {
    required_pair_hash(matcher).is_none_or(|hash| bloom_may_contain(filter, hash))
}

fn bloom_may_contain(filter: &[u8], hash: u64) -> bool {
    !filter.is_empty() && bloom_bits(hash, filter.len()).all(|(byte, bit)| filter[byte] & bit != 0)
}
