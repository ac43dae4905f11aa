//! ID filter builder. Buffers and encodes one window at a time.

use std::ops::Range;

use skald_model::LabelsRef;

use super::{
    CRC_LEN, HEADER_PREFIX_LEN, IdFilter, Layout, MAX_WINDOW_PAGES, MIN_ID_LEN, bucket_index, bucket_key,
    buckets_per_slice, for_each_posting,
};
use crate::block::delta::load_u64_le;
use crate::block::error::Result;
use crate::block::fetched::FetchedBytes;
use crate::block::line_index::{PageMasks, anchor_hash};

/// Bits that a key costs in addition to log2 of the mean gap.
const RICE_OVERHEAD_BITS: f64 = 2.0;

/// Builds the ID filter of a block.
pub struct IdFilterBuilder {
    /// Target mean gap between consecutive postings. The false positive rate per anchor is about its inverse.
    mean_gap: f64,
    /// The distinct keys of each page in the current window, concatenated.
    keys: Vec<u32>,
    /// The end offset in `keys` of each page in the current window.
    page_ends: Vec<u32>,
    /// The current page's metadata values that are long enough to contain an ID, separated by spaces.
    metadata: Vec<u8>,
    metadata_masks: PageMasks,
    hashes: Vec<u64>,
    /// Open-addressing hash set that deduplicates the keys of a page.
    seen: Vec<u32>,
    /// The current window, if its pages are copied from another block.
    copied: Option<CopiedWindow>,
    /// Encoded output: the three tables of the header, and the slices.
    window_entries: Vec<u8>,
    token_lengths: Vec<u8>,
    slice_entries: Vec<u8>,
    slices: Vec<u8>,
}

/// The two encoded sections of an ID filter.
#[derive(Debug)]
pub struct BuiltIdFilter {
    /// The slices, which come first in the file.
    pub slices: Vec<u8>,
    /// The header, which directly follows the slices.
    pub header: Vec<u8>,
}

impl BuiltIdFilter {
    /// Opens the filter in memory, with all slices loaded.
    ///
    /// # Errors
    /// Fails if the header is corrupt.
    pub fn open(self) -> Result<IdFilter> {
        let filter = IdFilter::open(self.header.into(), self.slices.len() as u64)?;
        Ok(filter.with_slices(FetchedBytes::from_file(self.slices.into())))
    }
}

/// A window whose postings are copied from another block's filter.
struct CopiedWindow {
    pages: usize,
    buckets: u32,
    rice_bits: u32,
    postings: Vec<(u32, u16)>,
}

impl IdFilterBuilder {
    /// Creates a builder that spends `bits_per_key` bits on each distinct anchor of a page. With 7 bits, the
    /// false positive rate per page is 3% for an absent anchor and 0.1% for an absent ID.
    pub fn new(bits_per_key: f64) -> Self {
        Self {
            mean_gap: (bits_per_key - RICE_OVERHEAD_BITS).exp2().max(1.0),
            keys: vec![],
            page_ends: vec![],
            metadata: vec![],
            metadata_masks: PageMasks::default(),
            hashes: vec![],
            seen: vec![],
            copied: None,
            window_entries: vec![],
            token_lengths: vec![],
            slice_entries: vec![],
            slices: vec![],
        }
    }

    /// Adds the structured metadata of one row of the next line page.
    pub(crate) fn add_metadata(&mut self, metadata: LabelsRef<'_>) {
        for (_, value) in metadata.iter().filter(|(_, value)| value.len() >= MIN_ID_LEN) {
            self.metadata.extend_from_slice(value.as_bytes());
            self.metadata.push(b' ');
        }
    }

    /// Adds the next line page. `masks` must have been filled from `data`.
    pub fn add_page(&mut self, data: &[u8], masks: &PageMasks) {
        self.hashes.clear();
        let mut token_lengths = add_anchors(data, masks, &mut self.hashes);
        if !self.metadata.is_empty() {
            self.metadata_masks.fill(&self.metadata, &[self.metadata.len() as u32]);
            token_lengths |= add_anchors(&self.metadata, &self.metadata_masks, &mut self.hashes);
            self.metadata.clear();
        }
        if self.copied.is_some() {
            self.flush_window();
        }
        self.add_distinct_keys();
        self.page_ends.push(self.keys.len() as u32);
        self.token_lengths.extend_from_slice(&token_lengths.to_le_bytes());
        if self.page_ends.len() == MAX_WINDOW_PAGES {
            self.flush_window();
        }
    }

    /// Copies the postings of `pages` from another block's filter. Consecutive ranges of one source window
    /// are merged back into one window.
    pub(crate) fn copy_pages(&mut self, filter: &IdFilter, pages: Range<usize>) {
        for window in &*filter.windows {
            let overlap = window.pages.start.max(pages.start)..window.pages.end.min(pages.end);
            if overlap.is_empty() {
                continue;
            }
            let (buckets, rice_bits) = (window.buckets, window.rice_bits);
            let can_extend = |c: &CopiedWindow| {
                overlap.start > window.pages.start
                    && (c.buckets, c.rice_bits) == (buckets, rice_bits)
                    && c.pages + overlap.len() <= MAX_WINDOW_PAGES
            };
            if !self.copied.as_ref().is_some_and(can_extend) {
                self.flush_window();
            }
            let copied = self.copied.get_or_insert_with(|| CopiedWindow {
                pages: 0,
                buckets,
                rice_bits,
                postings: vec![],
            });
            let (window_pages, per_slice) = (window.pages.len(), window.buckets_per_slice());
            let source_pages = overlap.start - window.pages.start..overlap.end - window.pages.start;
            for slice in 0..window.slice_count() {
                for_each_posting(filter.slice(window, slice).unwrap_or_default(), rice_bits, |posting| {
                    let (bucket, page) = (posting / window_pages as u32, posting as usize % window_pages);
                    if source_pages.contains(&page) {
                        let page = copied.pages + page - source_pages.start;
                        copied.postings.push((slice as u32 * per_slice + bucket, page as u16));
                    }
                    true
                });
            }
            copied.pages += overlap.len();
            overlap.for_each(|page| {
                self.token_lengths.extend_from_slice(&filter.token_lengths(page).to_le_bytes())
            });
        }
    }

    /// Deduplicates the keys of `hashes` and appends them to the current window.
    fn add_distinct_keys(&mut self) {
        let capacity = (self.hashes.len() * 2).next_power_of_two();
        self.seen.clear();
        self.seen.resize(capacity, 0);
        for hash in &self.hashes {
            // Zero marks an empty slot.
            let key = bucket_key(*hash).max(1);
            let mut slot = *hash as usize & (capacity - 1);
            while self.seen[slot] != key {
                if self.seen[slot] == 0 {
                    self.seen[slot] = key;
                    self.keys.push(key);
                    break;
                }
                slot = (slot + 1) & (capacity - 1);
            }
        }
    }

    /// Encodes the current window, if there is one.
    fn flush_window(&mut self) {
        if let Some(CopiedWindow { pages, buckets, rice_bits, mut postings }) = self.copied.take() {
            postings.sort();
            self.write_window(pages, buckets, rice_bits, postings.into_iter());
        }
        let (keys, page_ends) = (std::mem::take(&mut self.keys), std::mem::take(&mut self.page_ends));
        if page_ends.is_empty() {
            return;
        }
        let buckets = (keys.len() as f64 * self.mean_gap / page_ends.len() as f64).ceil().max(1.0) as u32;
        // Counting sort by bucket. Keys arrive in page order, so each posting list comes out sorted.
        let mut starts = vec![0u32; buckets as usize + 1];
        keys.iter().for_each(|key| starts[bucket_index(*key, buckets) as usize + 1] += 1);
        for i in 1..starts.len() {
            starts[i] += starts[i - 1];
        }
        let (mut pages, mut first) = (vec![0u16; keys.len()], 0);
        for (page, end) in page_ends.iter().enumerate() {
            for key in &keys[first..*end as usize] {
                let position = &mut starts[bucket_index(*key, buckets) as usize];
                pages[*position as usize] = page as u16;
                *position += 1;
            }
            first = *end as usize;
        }
        // Each bucket's start offset has now advanced to its end offset.
        let mut first = 0;
        let postings = starts[..buckets as usize].iter().enumerate().flat_map(|(bucket, end)| {
            let range = first..*end as usize;
            first = range.end;
            pages[range].iter().map(move |page| (bucket as u32, *page))
        });
        // With this Rice parameter, the unary quotient averages about 1.5 bits.
        let mean_gap = page_ends.len() as f64 * f64::from(buckets) / keys.len().max(1) as f64;
        let rice_bits =
            (mean_gap * 0.7).log2().clamp(0.0, f64::from(Layout::Split.slice_capacity().ilog2())) as u32;
        self.write_window(page_ends.len(), buckets, rice_bits, postings);
        (self.keys, self.page_ends) = (keys, page_ends);
        self.keys.clear();
        self.page_ends.clear();
    }

    /// Encodes a window. `postings` are sorted `(bucket, page)` pairs and may contain duplicates.
    fn write_window(
        &mut self,
        pages: usize,
        buckets: u32,
        rice_bits: u32,
        postings: impl Iterator<Item = (u32, u16)>,
    ) {
        let window_start = self.slices.len();
        let per_slice = buckets_per_slice(Layout::Split, pages);
        let (mut slice, mut next) = (0, 0);
        let mut out = BitWriter::default();
        let mut slice_start = window_start;
        let mut finish_slice = |out: &mut BitWriter, slices: &mut Vec<u8>| {
            out.flush(slices);
            self.slice_entries.extend_from_slice(&((slices.len() - window_start) as u32).to_le_bytes());
            self.slice_entries.extend_from_slice(&crc32fast::hash(&slices[slice_start..]).to_le_bytes());
            slice_start = slices.len();
        };
        for (bucket, page) in postings {
            while slice < bucket / per_slice {
                finish_slice(&mut out, &mut self.slices);
                (slice, next) = (slice + 1, 0);
            }
            let posting = bucket % per_slice * pages as u32 + u32::from(page);
            if posting >= next {
                let gap = posting - next;
                out.write_zeros(gap >> rice_bits, &mut self.slices);
                out.write_bits(
                    1 | u64::from(gap & ((1 << rice_bits) - 1)) << 1,
                    rice_bits + 1,
                    &mut self.slices,
                );
                next = posting + 1;
            }
        }
        for _ in slice..buckets.div_ceil(per_slice) {
            finish_slice(&mut out, &mut self.slices);
        }
        for value in [pages as u32, buckets, rice_bits, (self.slices.len() - window_start) as u32] {
            self.window_entries.extend_from_slice(&value.to_le_bytes());
        }
    }

    /// Returns the builder's approximate memory usage, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let buffers = [&self.window_entries, &self.token_lengths, &self.slice_entries, &self.slices];
        let copied = self.copied.as_ref().map_or(0, |c| c.postings.capacity() * size_of::<(u32, u16)>());
        buffers.iter().map(|part| part.capacity()).sum::<usize>() + self.keys.capacity() * 4 + copied
    }

    /// Flushes the last window and returns the encoded filter.
    pub fn finish(mut self) -> BuiltIdFilter {
        self.flush_window();
        let parts = [&self.window_entries, &self.token_lengths, &self.slice_entries];
        let mut header =
            Vec::with_capacity(CRC_LEN + HEADER_PREFIX_LEN + parts.iter().map(|p| p.len()).sum::<usize>());
        header.extend_from_slice(&[0; CRC_LEN]);
        header.extend_from_slice(&((self.token_lengths.len() / 8) as u32).to_le_bytes());
        header
            .extend_from_slice(&((self.window_entries.len() / super::WINDOW_ENTRY_LEN) as u32).to_le_bytes());
        parts.iter().for_each(|part| header.extend_from_slice(part));
        let crc = crc32fast::hash(&header[CRC_LEN..]);
        header[..CRC_LEN].copy_from_slice(&crc.to_le_bytes());
        BuiltIdFilter { slices: self.slices, header }
    }
}

/// Appends the anchor hashes of `data` to `hashes`. Returns the lengths of its ID-like tokens as a bitset.
fn add_anchors(data: &[u8], masks: &PageMasks, hashes: &mut Vec<u64>) -> u64 {
    let mut token_lengths = 0;
    masks.for_each_id(|start, end| {
        hashes.push(anchor_hash(load_u64_le(data, start)));
        if end - start > MIN_ID_LEN {
            hashes.push(anchor_hash(load_u64_le(data, end - MIN_ID_LEN)));
        }
        token_lengths |= 1 << (end - start).min(63);
    });
    token_lengths
}

/// Packs bits LSB first.
#[derive(Default)]
struct BitWriter {
    word: u64,
    filled: u32,
}

impl BitWriter {
    /// Writes the low `count` bits of `bits`. `count` must be at most 32, and all higher bits must be zero.
    fn write_bits(&mut self, bits: u64, count: u32, out: &mut Vec<u8>) {
        self.word |= bits << self.filled;
        self.filled += count;
        while self.filled >= 8 {
            out.push(self.word as u8);
            self.word >>= 8;
            self.filled -= 8;
        }
    }

    fn write_zeros(&mut self, mut count: u32, out: &mut Vec<u8>) {
        while count > 0 {
            let chunk = count.min(32);
            self.write_bits(0, chunk, out);
            count -= chunk;
        }
    }

    /// Pads the last byte with zeros and writes it.
    fn flush(&mut self, out: &mut Vec<u8>) {
        if self.filled > 0 {
            out.push(self.word as u8);
        }
        *self = Self::default();
    }
}
