//! ID filter builder. Buffers and encodes one window at a time.
//!
//! The ID filter maps IDs, such as trace IDs, to the pages of log lines that may contain them. It indexes
//! *anchors*, which are eight-byte substrings: the first and the last of each ID, and a sample of the others
//! if the ID is long. A *key* is the 32 bits of an anchor's hash that select its bucket, and each bucket has
//! a posting list of pages.
//!
//! A *window* is a group of consecutive pages that share a set of buckets, and a *slice* is about 1 KB of the
//! window's posting lists. The parent module describes the format.

use std::ops::Range;

use memchr::memmem;
use skald_model::RequiredValue;

use super::{
    HAS_ESCAPES, HAS_LONG_TOKENS, IdFilter, MAX_HASH_LEN, MAX_SAMPLED_BLOB_BYTES, MAX_SHORT_TOKEN_LEN,
    MAX_WINDOW_PAGES, MIN_ID_LEN, SLICE_CAPACITY, Sampling, UNBOUNDED_LEN, WINDOW_ENTRY_LEN, anchor_hash,
    bucket_index, bucket_key, buckets_per_slice, for_each_posting,
};
use crate::block::delta::load_u64_le;
use crate::block::error::{Result, corrupt};
use crate::block::line_index::{IndexBuilder, LoadedPart, PageMasks, PageText};

/// Target mean gap between consecutive postings. It costs 7 bits per anchor and page, and gives a false positive rate
/// per page of 3% for an absent anchor and 0.1% for an absent ID.
const MEAN_GAP: f64 = 32.0;

/// Builds the ID filter of a block.
#[derive(Default)]
pub(super) struct IdFilterBuilder {
    /// The distinct keys of each page in the current window, concatenated.
    keys: Vec<u32>,
    /// The end offset in `keys` of each page in the current window.
    page_ends: Vec<u32>,
    anchors: PageAnchors,
    /// Open-addressing hash set that deduplicates the keys of a page.
    seen: Vec<u32>,
    /// The current window, if its pages are copied from another block.
    copied: Option<CopiedWindow>,
    /// Encoded output: the three tables of the header, and the slices.
    window_entries: Vec<u8>,
    page_flags: Vec<u8>,
    slice_entries: Vec<u8>,
    slices: Vec<u8>,
}

/// A window whose postings are copied from another block's filter.
struct CopiedWindow {
    pages: usize,
    buckets: u32,
    rice_bits: u32,
    postings: Vec<(u32, u16)>,
}

/// The anchors of a page. The buffers are reused across pages.
#[derive(Default)]
pub(super) struct PageAnchors {
    /// May contain duplicates.
    pub(super) hashes: Vec<u64>,
    metadata_masks: PageMasks,
}

impl PageAnchors {
    /// Replaces the hashes with those of `page`. Returns the page's token length and flags.
    ///
    /// The sampled blobs are subtracted from `blob_budget`, which is in bytes.
    pub(super) fn extract(&mut self, page: &PageText<'_>, sampling: Sampling, blob_budget: &mut usize) -> u8 {
        self.hashes.clear();
        let mut max_short_len = 0;
        let mut flags = if has_escapes(page.lines) { HAS_ESCAPES } else { 0 };
        self.metadata_masks.fill(page.metadata, &[]);
        for (text, masks) in [(page.lines, page.masks), (page.metadata, &self.metadata_masks)] {
            masks.for_each_id(|start, end| {
                self.hashes.push(anchor_hash(load_u64_le(text, start)));
                if end - start > MIN_ID_LEN {
                    self.hashes.push(anchor_hash(load_u64_le(text, end - MIN_ID_LEN)));
                }
                // Sampling a very long token (a *blob*) is expensive. Once the budget is used up,
                // the page records an unbounded token length instead, which tells lookups that any
                // string may occur inside a token.
                let blob_bytes = if end - start > MAX_HASH_LEN { end - start } else { 0 };
                if blob_bytes > *blob_budget {
                    *blob_budget = 0;
                    max_short_len = UNBOUNDED_LEN;
                } else if end - start > MAX_SHORT_TOKEN_LEN {
                    *blob_budget -= blob_bytes;
                    sampling.add_anchors(&text[start..end], &mut self.hashes);
                    flags |= HAS_LONG_TOKENS;
                } else {
                    max_short_len = max_short_len.max(end - start);
                }
            });
        }
        flags | max_short_len as u8
    }
}

impl IndexBuilder for IdFilterBuilder {
    fn add_page(&mut self, page: &PageText<'_>) {
        let mut blob_budget = page.scale_budget(MAX_SAMPLED_BLOB_BYTES);
        let flags = self.anchors.extract(page, Sampling::ByHash, &mut blob_budget);
        if self.copied.is_some() {
            self.flush_window();
        }
        self.add_distinct_keys();
        self.page_ends.push(self.keys.len() as u32);
        self.page_flags.push(flags);
        if self.page_ends.len() == MAX_WINDOW_PAGES {
            self.flush_window();
        }
    }

    /// Copies the postings of `pages`. If successive calls copy from the same source window, their pages
    /// share one window in the output too.
    fn copy_pages(&mut self, source: &LoadedPart, pages: Range<usize>) -> Result<()> {
        let filter: &IdFilter = source.downcast()?;
        for window in &filter.windows {
            let overlap = window.pages.start.max(pages.start)..window.pages.end.min(pages.end);
            if overlap.is_empty() {
                continue;
            }
            let buckets = window.buckets;
            let rice_bits = window.rice_bits;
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
            let window_pages = window.pages.len();
            let per_slice = buckets_per_slice(window.pages.len());
            let source_pages = overlap.start - window.pages.start..overlap.end - window.pages.start;
            for slice in 0..window.slice_count() {
                let bytes = filter
                    .slice(window, slice, &source.data)
                    .ok_or_else(|| corrupt("ids", "invalid slice"))?;
                for_each_posting(bytes, rice_bits, |posting| {
                    let bucket = posting / window_pages as u32;
                    let page = posting as usize % window_pages;
                    if source_pages.contains(&page) {
                        let page = copied.pages + page - source_pages.start;
                        copied.postings.push((slice as u32 * per_slice + bucket, page as u16));
                    }
                    true
                });
            }
            copied.pages += overlap.len();
            self.page_flags.extend_from_slice(&filter.page_flags[overlap]);
        }
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        let buffers = [&self.window_entries, &self.page_flags, &self.slice_entries, &self.slices];
        let copied = self.copied.as_ref().map_or(0, |c| c.postings.capacity() * size_of::<(u32, u16)>());
        buffers.iter().map(|part| part.capacity()).sum::<usize>() + size_of_val(&self.keys[..]) + copied
    }

    fn finish(mut self: Box<Self>) -> Result<(Vec<u8>, Vec<u8>)> {
        self.flush_window();
        let counts = [self.page_flags.len(), self.window_entries.len() / WINDOW_ENTRY_LEN]
            .map(|n| (n as u32).to_le_bytes());
        let header =
            [counts.as_flattened(), &self.window_entries, &self.page_flags, &self.slice_entries].concat();
        Ok((header, self.slices))
    }
}

impl IdFilterBuilder {
    /// Deduplicates the keys of `hashes` and appends them to the current window.
    fn add_distinct_keys(&mut self) {
        let capacity = (self.anchors.hashes.len() * 2).next_power_of_two();
        self.seen.clear();
        self.seen.resize(capacity, 0);
        for hash in &self.anchors.hashes {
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
        let keys = std::mem::take(&mut self.keys);
        let page_ends = std::mem::take(&mut self.page_ends);
        if page_ends.is_empty() {
            return;
        }
        let buckets = (keys.len() as f64 * MEAN_GAP / page_ends.len() as f64).ceil().max(1.0) as u32;
        // Counting sort by bucket. Keys arrive in page order, so each posting list comes out sorted.
        let mut starts = vec![0u32; buckets as usize + 1];
        keys.iter().for_each(|key| starts[bucket_index(*key, buckets) as usize + 1] += 1);
        for i in 1..starts.len() {
            starts[i] += starts[i - 1];
        }
        let mut pages = vec![0u16; keys.len()];
        let mut first = 0;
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
        let rice_bits = (mean_gap * 0.7).log2().clamp(0.0, f64::from(SLICE_CAPACITY.ilog2())) as u32;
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
        let per_slice = buckets_per_slice(pages);
        let mut slice = 0;
        let mut next = 0;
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
}

/// Returns `true` if `lines` has a JSON escape for a byte that is normally written verbatim.
fn has_escapes(lines: &[u8]) -> bool {
    memmem::find_iter(lines, br"\u00").any(|offset| {
        let digits = lines.get(offset + 4..offset + 6).and_then(|digits| std::str::from_utf8(digits).ok());
        digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()).is_some_and(RequiredValue::is_verbatim)
    })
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
