//! ID filter builder. Buffers and encodes one window at a time.
//!
//! A *key* is the 32 bits of an anchor's hash that select its bucket, and each bucket has a posting list of
//! pages.
//!
//! The [parent module](super) describes the format, with its anchors, windows and slices.

use std::ops::Range;

use memchr::memmem;
use skald_model::RequiredValue;

use super::{
    HAS_ESCAPES, HAS_LONG_TOKENS, IdFilter, MAX_HASH_LEN, MAX_SAMPLED_BLOB_BYTES, MAX_SHORT_TOKEN_LEN,
    MAX_WINDOW_PAGES, MIN_ID_LEN, SLICE_CAPACITY, Sampling, UNBOUNDED_LEN, WINDOW_ENTRY_LEN, Window,
    anchor_hash, bucket_index, bucket_key, buckets_per_slice, for_each_posting,
};
use crate::block::delta::load_u64_le;
use crate::block::error::{Result, corrupt};
use crate::block::fetched::FetchedBytes;
use crate::block::line_index::{EncodedIndex, IndexBuilder, LoadedPart, PageMasks, PageText};

/// Target mean gap between consecutive postings. It costs 7 bits per anchor and page, and gives a false positive rate
/// per page of 3% for an absent anchor and 0.1% for an absent ID.
const ID_MEAN_GAP: u32 = 32;

/// Builds the ID filter of a block.
#[derive(Default)]
pub(super) struct IdFilterBuilder {
    anchors: PageAnchors,
    postings: PostingsBuilder<ID_MEAN_GAP>,
}

/// Encodes which pages have which hashes. One page in `MEAN_GAP` seems to have a hash that it lacks.
#[derive(Default)]
pub(super) struct PostingsBuilder<const MEAN_GAP: u32> {
    /// The distinct keys of each page in the current window, concatenated.
    keys: Vec<u32>,
    /// The end offset in `keys` of each page in the current window.
    page_ends: Vec<u32>,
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
    postings: Vec<Posting>,
}

/// Records that a page of a window has an anchor in a bucket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Posting {
    bucket: u32,
    page: u16,
}

impl CopiedWindow {
    fn new(source: &Window) -> Self {
        Self { pages: 0, buckets: source.buckets, rice_bits: source.rice_bits, postings: Vec::new() }
    }

    /// Returns `true` if the `pages` of `source` can join the pages that are already copied.
    fn can_extend(&self, source: &Window, pages: &Range<usize>) -> bool {
        pages.start > source.pages.start
            && self.buckets == source.buckets
            && self.rice_bits == source.rice_bits
            && self.pages + pages.len() <= MAX_WINDOW_PAGES
    }

    /// Copies the postings of `pages` from the `bytes` of the slice at `index` in `source`.
    fn copy_slice(&mut self, source: &Window, index: usize, bytes: &[u8], pages: &Range<usize>) {
        let window_pages = source.pages.len();
        let first_bucket = index as u32 * buckets_per_slice(window_pages);

        for_each_posting(bytes, source.rice_bits, |posting| {
            let source_page = source.pages.start + posting as usize % window_pages;
            if pages.contains(&source_page) {
                self.postings.push(Posting {
                    bucket: first_bucket + posting / window_pages as u32,
                    page: (self.pages + source_page - pages.start) as u16,
                });
            }
            true
        });
    }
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
        let mut flags = if has_escapes(page) { HAS_ESCAPES } else { 0 };
        self.metadata_masks.fill(page.metadata, &[]);

        for (text, masks) in [(page.lines, page.masks), (page.metadata, &self.metadata_masks)] {
            masks.for_each_id(|start, end| {
                let len = end - start;
                self.hashes.push(anchor_hash(load_u64_le(text, start)));
                if len > MIN_ID_LEN {
                    self.hashes.push(anchor_hash(load_u64_le(text, end - MIN_ID_LEN)));
                }

                // Sampling a blob is expensive. Once the budget is used up, the page records an unbounded token
                // length instead, which tells lookups that any string may occur inside a token.
                let blob_bytes = if len > MAX_HASH_LEN { len } else { 0 };
                if blob_bytes > *blob_budget {
                    *blob_budget = 0;
                    max_short_len = UNBOUNDED_LEN;
                } else if len > MAX_SHORT_TOKEN_LEN {
                    *blob_budget -= blob_bytes;
                    sampling.add_anchors(&text[start..end], &mut self.hashes);
                    flags |= HAS_LONG_TOKENS;
                } else {
                    max_short_len = max_short_len.max(len);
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
        self.postings.add_page(&self.anchors.hashes, flags);
    }

    fn copy_pages(&mut self, source: &LoadedPart, pages: Range<usize>) -> Result<()> {
        self.postings.copy_pages(source.downcast()?, &source.data, pages)
    }

    fn memory_bytes(&self) -> usize {
        self.postings.memory_bytes()
    }

    fn finish(self: Box<Self>) -> Result<EncodedIndex> {
        Ok(self.postings.finish())
    }
}

impl<const MEAN_GAP: u32> PostingsBuilder<MEAN_GAP> {
    pub(super) fn add_page(&mut self, hashes: &[u64], flags: u8) {
        if self.copied.is_some() {
            self.flush_window();
        }

        self.add_distinct_keys(hashes);
        self.page_ends.push(self.keys.len() as u32);
        self.page_flags.push(flags);
        if self.page_ends.len() == MAX_WINDOW_PAGES {
            self.flush_window();
        }
    }

    /// Copies the postings of `pages`. If successive calls copy from the same source window, their pages
    /// share one window in the output too.
    pub(super) fn copy_pages(
        &mut self,
        filter: &IdFilter,
        data: &FetchedBytes,
        pages: Range<usize>,
    ) -> Result<()> {
        for window in &filter.windows {
            let overlap = window.pages.start.max(pages.start)..window.pages.end.min(pages.end);
            if overlap.is_empty() {
                continue;
            }

            if !self.copied.as_ref().is_some_and(|copied| copied.can_extend(window, &overlap)) {
                self.flush_window();
            }
            let copied = self.copied.get_or_insert_with(|| CopiedWindow::new(window));
            for slice in 0..window.slice_count() {
                let bytes =
                    filter.slice(window, slice, data).ok_or_else(|| corrupt("ids", "invalid slice"))?;
                copied.copy_slice(window, slice, bytes, &overlap);
            }

            copied.pages += overlap.len();
            self.page_flags.extend_from_slice(&filter.page_flags[overlap]);
        }
        Ok(())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let buffers = [&self.window_entries, &self.page_flags, &self.slice_entries, &self.slices];
        let copied = self.copied.as_ref().map_or(0, |c| c.postings.capacity() * size_of::<Posting>());
        buffers.iter().map(|part| part.capacity()).sum::<usize>() + size_of_val(&self.keys[..]) + copied
    }

    pub(super) fn finish(mut self) -> EncodedIndex {
        self.flush_window();

        let page_count = self.page_flags.len() as u32;
        let window_count = (self.window_entries.len() / WINDOW_ENTRY_LEN) as u32;
        let header = [
            &page_count.to_le_bytes()[..],
            &window_count.to_le_bytes(),
            &self.window_entries,
            &self.page_flags,
            &self.slice_entries,
        ]
        .concat();
        EncodedIndex { header, data: self.slices }
    }

    /// Deduplicates the keys of `hashes` and appends them to the current window.
    fn add_distinct_keys(&mut self, hashes: &[u64]) {
        // The hash set stays at most half full, which keeps linear probing short.
        let capacity = (hashes.len() * 2).next_power_of_two();
        self.seen.clear();
        self.seen.resize(capacity, 0);

        for hash in hashes {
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

    /// Encodes the current window, if there is one. A window has either copied pages or newly added ones, never both.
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

        let buckets =
            (keys.len() as f64 * f64::from(MEAN_GAP) / page_ends.len() as f64).ceil().max(1.0) as u32;
        // The best Rice divisor is about ln 2 ≈ 0.7 times the mean gap. The unary quotient then averages 1.5 bits.
        let mean_gap = page_ends.len() as f64 * f64::from(buckets) / keys.len().max(1) as f64;
        let rice_bits = (mean_gap * 0.7).log2().clamp(0.0, f64::from(SLICE_CAPACITY.ilog2())) as u32;
        let lists = PostingLists::new(&keys, &page_ends, buckets);
        self.write_window(page_ends.len(), buckets, rice_bits, lists.iter());

        // The next window reuses the buffers.
        self.keys = keys;
        self.keys.clear();
        self.page_ends = page_ends;
        self.page_ends.clear();
    }

    /// Encodes a window. `postings` are sorted and may contain duplicates.
    fn write_window(
        &mut self,
        pages: usize,
        buckets: u32,
        rice_bits: u32,
        postings: impl Iterator<Item = Posting>,
    ) {
        let window_start = self.slices.len();
        let per_slice = buckets_per_slice(pages);
        let mut slice = 0;
        // Gaps count from the previous posting of the slice plus one. A posting below that is a duplicate.
        let mut next = 0;
        let mut out = BitWriter::default();
        let mut slice_start = window_start;

        for Posting { bucket, page } in postings {
            while slice < bucket / per_slice {
                slice_start = self.finish_slice(&mut out, window_start, slice_start);
                slice += 1;
                next = 0;
            }

            let posting = bucket % per_slice * pages as u32 + u32::from(page);
            if posting >= next {
                out.write_rice(posting - next, rice_bits, &mut self.slices);
                next = posting + 1;
            }
        }
        for _ in slice..buckets.div_ceil(per_slice) {
            slice_start = self.finish_slice(&mut out, window_start, slice_start);
        }

        let window_bytes = (self.slices.len() - window_start) as u32;
        for value in [pages as u32, buckets, rice_bits, window_bytes] {
            self.window_entries.extend_from_slice(&value.to_le_bytes());
        }
    }

    /// Ends the current slice, and adds its entry to the header. Returns the start of the next one.
    #[inline]
    fn finish_slice(&mut self, out: &mut BitWriter, window_start: usize, slice_start: usize) -> usize {
        out.flush(&mut self.slices);

        let end = (self.slices.len() - window_start) as u32;
        let crc = crc32fast::hash(&self.slices[slice_start..]);
        self.slice_entries.extend_from_slice(&end.to_le_bytes());
        self.slice_entries.extend_from_slice(&crc.to_le_bytes());
        self.slices.len()
    }
}

/// The pages of each bucket of a window.
struct PostingLists {
    /// The concatenated lists.
    pages: Vec<u16>,
    /// The end offset of each bucket's list.
    ends: Vec<u32>,
}

impl PostingLists {
    /// Groups `keys` by bucket with a counting sort. They are in page order, so each list comes out sorted.
    fn new(keys: &[u32], page_ends: &[u32], buckets: u32) -> Self {
        let mut offsets = vec![0u32; buckets as usize + 1];
        for key in keys {
            offsets[bucket_index(*key, buckets) as usize + 1] += 1;
        }
        for bucket in 1..offsets.len() {
            offsets[bucket] += offsets[bucket - 1];
        }

        let mut pages = vec![0u16; keys.len()];
        let mut first = 0;
        for (page, end) in page_ends.iter().enumerate() {
            for key in &keys[first..*end as usize] {
                let position = &mut offsets[bucket_index(*key, buckets) as usize];
                pages[*position as usize] = page as u16;
                *position += 1;
            }
            first = *end as usize;
        }

        // Each bucket's start offset has now advanced to its end offset.
        offsets.truncate(buckets as usize);
        Self { pages, ends: offsets }
    }

    #[inline]
    fn iter(&self) -> impl Iterator<Item = Posting> {
        let mut first = 0;
        self.ends.iter().enumerate().flat_map(move |(bucket, end)| {
            let list = &self.pages[first..*end as usize];
            first = *end as usize;
            list.iter().map(move |page| Posting { bucket: bucket as u32, page: *page })
        })
    }
}

/// Returns `true` if `lines` has a JSON escape for a byte that is normally written verbatim.
pub(super) fn has_escapes(page: &PageText<'_>) -> bool {
    let lines = page.lines;
    page.masks.has_backslash()
        && memmem::find_iter(lines, br"\u00").any(|offset| {
            // The two hexadecimal digits after `\u00` are the escaped byte.
            let digits = lines.get(offset + 4..offset + 6).and_then(|digits| str::from_utf8(digits).ok());
            digits
                .and_then(|digits| u8::from_str_radix(digits, 16).ok())
                .is_some_and(RequiredValue::is_verbatim)
        })
}

/// Packs bits LSB first.
#[derive(Default)]
struct BitWriter {
    word: u64,
    filled: u32,
}

impl BitWriter {
    /// Writes the Golomb-Rice code of `value`: the quotient in unary, and then the low `rice_bits` bits.
    #[inline]
    fn write_rice(&mut self, value: u32, rice_bits: u32, out: &mut Vec<u8>) {
        let remainder = u64::from(value & ((1 << rice_bits) - 1));
        self.write_zeros(value >> rice_bits, out);
        self.write_bits(1 | remainder << 1, rice_bits + 1, out);
    }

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
