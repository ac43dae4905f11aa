//! ID filter: a probabilistic inverted index from ID-like tokens to the line pages that may contain them.
//!
//! A token is a maximal run of ASCII letters and digits within one line, compared case-insensitively. It is
//! ID-like if it has at least eight characters, including a digit. The filter indexes two *anchors* per
//! ID-like token: its first and its last eight bytes. It also stores the set of lengths of each page's
//! ID-like tokens.
//!
//! # No false negatives
//!
//! If a line contains a needle, each ID-like run of the needle is a substring of a token of that line, and
//! that token is ID-like too. So for a run `t` of the needle and a page with such a line:
//!
//! * If another character of the needle precedes `t`, a token starts where `t` does, so the first anchor of
//!   `t` is indexed.
//! * If another character of the needle follows `t`, a token ends where `t` does, so the last anchor of `t`
//!   is indexed.
//! * Otherwise the token may extend beyond `t`, and the page has a token at least as long. If it has no
//!   longer token, the token is `t` itself, and both anchors are indexed.
//!
//! This holds wherever the needle occurs in the line, and for any substring of an ID.
//!
//! # Format
//!
//! Consecutive pages are grouped into *windows*. A window hashes its anchors into buckets and stores a
//! posting list of pages per bucket. The lists are short, so for an absent ID the lists of its two anchors
//! rarely intersect.
//!
//! The posting lists of adjacent buckets form a *slice* of about 1 KB, and the header locates the slices. A
//! lookup reads the header once, and then two slices per ID and window.
//!
//! ```text
//! header: u32 CRC-32 of the rest · u32 pages · u32 windows
//!         · per window: u32 pages, buckets, Rice parameter, byte length of its slices
//!         · per page: u64 bitset of token lengths (bit 63: 63 or more)
//!         · per window and slice: u32 end offset, u32 CRC-32 of the slice
//! slices: concatenated in window order
//! ```
//!
//! A posting is the integer `bucket within the slice * pages in the window + page`. A slice covers as many
//! buckets as keeps all postings below 32,768. Postings are sorted, and each gap minus one is Golomb-Rice
//! coded: the quotient in unary (zeros, then a one), followed by the low `rice_bits` bits. Bits are packed
//! LSB first.
//!
//! Legacy blocks store header and slices in one section, with smaller slices and without these checksums.

mod build;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

pub use build::{BuiltIdFilter, IdFilterBuilder};

use super::keys::IdRun;
use super::page_set::PageSet;
use super::{LineIndexKeys, MIN_ID_LEN};
use crate::block::error::{Error, Result, corrupt};
use crate::block::fetched::FetchedBytes;
use crate::cache::Weigh;

/// Size of the header's checksum, in bytes.
const CRC_LEN: usize = 4;
/// Size of the page count and the window count that follow the checksum, in bytes.
const HEADER_PREFIX_LEN: usize = 8;
const WINDOW_ENTRY_LEN: usize = 16;
/// Maximum pages per window, about 1 GiB of lines. Bounds the number of keys that the builder buffers.
const MAX_WINDOW_PAGES: usize = 4096;

/// A filter up to this size is read from object storage in full, which saves a request.
const MAX_FULL_READ_BYTES_REMOTE: u64 = 1 << 20;
/// The same threshold for a local directory.
const MAX_FULL_READ_BYTES_LOCAL: u64 = 64 << 10;

/// The byte ranges of an ID filter in a block file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdFilterLocation {
    /// The slices.
    pub slices: Range<u64>,
    /// The header, which directly follows the slices.
    pub header: Range<u64>,
}

impl IdFilterLocation {
    /// Returns the location of a filter that ends at file offset `end`, or `None` if the header is empty or
    /// the sizes exceed `end`.
    pub fn new(end: u64, header_bytes: u64, slices_bytes: u64) -> Option<Self> {
        let start = end.checked_sub(header_bytes).filter(|_| header_bytes > 0)?;
        Some(Self { slices: start.checked_sub(slices_bytes)?..start, header: start..end })
    }

    /// Returns the range to fetch first: all of a small filter, or the header of a large one. `is_remote`
    /// selects the size threshold for object storage.
    pub fn initial_read_range(&self, is_remote: bool) -> Range<u64> {
        let max_bytes = if is_remote { MAX_FULL_READ_BYTES_REMOTE } else { MAX_FULL_READ_BYTES_LOCAL };
        let is_small = self.header.end - self.slices.start <= max_bytes;
        if is_small { self.slices.start..self.header.end } else { self.header.clone() }
    }
}

/// The ID filter of one block, queried in its encoded form. Clones share the underlying bytes.
#[derive(Clone, Debug)]
pub struct IdFilter {
    header: Bytes,
    pages: usize,
    windows: Arc<[Window]>,
    /// The slices fetched so far. A missing slice prunes no pages.
    slices: FetchedBytes,
}

/// The on-disk layout of a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    /// The header and the slices are separate sections.
    Split,
    /// The legacy layout, with both in one section.
    SingleSection,
}

impl Layout {
    /// Returns the number of distinct postings that a slice can represent.
    const fn slice_capacity(self) -> u32 {
        match self {
            Self::Split => 32_768,
            Self::SingleSection => 4096,
        }
    }

    /// Returns the size of a slice's entry in the header, in bytes.
    const fn slice_entry_len(self) -> usize {
        match self {
            Self::Split => 8,
            Self::SingleSection => 4,
        }
    }
}

/// A range of consecutive pages that share one set of buckets.
#[derive(Clone, Debug)]
struct Window {
    layout: Layout,
    pages: Range<usize>,
    buckets: u32,
    /// The Rice parameter: how many low bits of each gap are stored verbatim.
    rice_bits: u32,
    /// Offset of this window's slice entries in the header.
    slice_entries_offset: usize,
    slices: Range<u64>,
}

impl IdFilter {
    /// Opens a filter from `fetched`, which must contain the header and may contain the slices.
    ///
    /// # Errors
    /// Fails if the header was not fetched or is corrupt.
    pub fn read(location: &IdFilterLocation, fetched: FetchedBytes) -> Result<Self> {
        let (start, end) = (location.header.start, location.header.end);
        let header = fetched.get_bytes(&location.header).ok_or(Error::NotFetched { start, end })?;
        let filter = Self::open(header, start)?;
        Ok(if fetched.contains(&location.slices) { filter.with_slices(fetched) } else { filter })
    }

    /// Opens a filter from its header, which starts at file offset `offset`, directly after the slices.
    ///
    /// # Errors
    /// Fails if the header is corrupt.
    pub fn open(mut header: Bytes, offset: u64) -> Result<Self> {
        if header.len() < CRC_LEN {
            return Err(corrupt_filter("truncated header"));
        }
        let crc = header.split_to(CRC_LEN);
        if crc != crc32fast::hash(&header).to_le_bytes()[..] {
            return Err(corrupt_filter("header checksum mismatch"));
        }
        let (pages, mut windows, header_end) = read_windows(&header, Layout::Split)?;
        let bytes = windows.last().map_or(0, |w| w.slices.end);
        if header_end != header.len() || bytes > offset {
            return Err(corrupt_filter("length does not match header"));
        }
        windows.iter_mut().for_each(|w| w.shift(offset - bytes));
        Ok(Self { header, pages, windows: windows.into(), slices: FetchedBytes::new() })
    }

    /// Opens a filter in the legacy single-section layout. The caller must have verified its checksum.
    ///
    /// # Errors
    /// Fails if the section is malformed.
    pub fn open_single_section(section: Bytes) -> Result<Self> {
        let (pages, mut windows, header_end) = read_windows(&section, Layout::SingleSection)?;
        if header_end as u64 + windows.last().map_or(0, |w| w.slices.end) != section.len() as u64 {
            return Err(corrupt_filter("length does not match header"));
        }
        windows.iter_mut().for_each(|w| w.shift(header_end as u64));
        let slices = FetchedBytes::from_file(section.clone());
        Ok(Self { header: section, pages, windows: windows.into(), slices })
    }

    /// Returns a copy of the filter that reads its slices from `slices`.
    #[must_use]
    pub fn with_slices(&self, slices: FetchedBytes) -> Self {
        Self { slices, ..self.clone() }
    }

    #[cfg(test)]
    pub(super) fn slices(&self) -> &FetchedBytes {
        &self.slices
    }

    /// Returns the byte ranges of the unfetched slices that a lookup of `keys` needs.
    pub fn missing_slices<'a>(&self, keys: impl IntoIterator<Item = &'a LineIndexKeys>) -> Vec<Range<u64>> {
        let runs = keys.into_iter().flat_map(LineIndexKeys::ids);
        let anchors: Vec<u64> = runs.flat_map(|run| [run.first_anchor, run.last_anchor]).collect();
        let ranges = self.windows.iter().flat_map(|window| {
            anchors.iter().filter_map(|anchor| self.slice_range(window, window.locate_anchor(*anchor).0))
        });
        ranges.map(|(range, _)| range).filter(|r| !r.is_empty() && !self.slices.contains(r)).collect()
    }

    /// Returns the number of line pages.
    pub fn pages(&self) -> usize {
        self.pages
    }

    /// Returns the size of the header in bytes, or of the entire filter in the single-section layout.
    pub(crate) fn header_len(&self) -> usize {
        self.header.len()
    }

    /// Returns the filter's memory usage, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.weight()
    }

    /// Returns the number of pages without ID-like tokens.
    pub fn empty_pages(&self) -> usize {
        (0..self.pages).filter(|page| self.token_lengths(*page) == 0).count()
    }

    /// Returns the pages that may contain `run`.
    pub(super) fn candidate_pages(&self, run: &IdRun) -> PageSet {
        let (first, last) =
            (self.pages_with_anchor(run.first_anchor), self.pages_with_anchor(run.last_anchor));
        let may_contain = |page: &usize| {
            run.may_occur(self.token_lengths(*page), || first.contains(*page), || last.contains(*page))
        };
        (0..self.pages).filter(may_contain).collect()
    }

    /// Returns the pages that may contain the anchor with this hash.
    fn pages_with_anchor(&self, hash: u64) -> PageSet {
        let mut found = PageSet::default();
        for window in &*self.windows {
            let (slice, bucket) = window.locate_anchor(hash);
            let pages = window.pages.len() as u32;
            let postings = bucket * pages..(bucket + 1) * pages;
            let Some(slice) = self.slice(window, slice) else {
                window.pages.clone().for_each(|page| found.insert(page as u32));
                continue;
            };
            for_each_posting(slice, window.rice_bits, |posting| {
                if postings.contains(&posting) {
                    found.insert(window.pages.start as u32 + posting - postings.start);
                }
                posting < postings.end
            });
        }
        found
    }

    /// Returns the lengths of the page's ID-like tokens as a bitset.
    fn token_lengths(&self, page: usize) -> u64 {
        let offset = HEADER_PREFIX_LEN + self.windows.len() * WINDOW_ENTRY_LEN + page * 8;
        u64::from_le_bytes(self.header[offset..offset + 8].try_into().expect("slice is 8 bytes long"))
    }

    /// Returns a slice, or `None` if it was not fetched or is corrupt.
    fn slice(&self, window: &Window, index: usize) -> Option<&[u8]> {
        let (range, crc) = self.slice_range(window, index)?;
        let slice = self.slices.get(range).ok()?;
        crc.is_none_or(|crc| crc32fast::hash(slice) == crc).then_some(slice)
    }

    /// Returns the byte range of a slice, and its checksum if the layout stores one.
    fn slice_range(&self, window: &Window, index: usize) -> Option<(Range<u64>, Option<u32>)> {
        let entry = |index: usize| {
            let offset = window.slice_entries_offset + index * window.layout.slice_entry_len();
            self.header.get(offset..offset + window.layout.slice_entry_len())
        };
        let read_u32 =
            |entry: &[u8], offset: usize| Some(u32::from_le_bytes(*entry.get(offset..)?.first_chunk()?));
        let slice_end = |index: usize| read_u32(entry(index)?, 0).map(u64::from);
        let start = if index == 0 { 0 } else { slice_end(index - 1)? };
        let range = window.slices.start + start..window.slices.start + slice_end(index)?;
        let crc = read_u32(entry(index)?, 4);
        (range.start <= range.end && range.end <= window.slices.end).then_some((range, crc))
    }
}

impl Weigh for IdFilter {
    fn weight(&self) -> usize {
        self.header.len() + self.slices.len() + self.windows.len() * size_of::<Window>()
    }
}

/// Parses a header into the page count, the windows and the offset at which the header ends. Slice ranges are
/// relative to the first slice.
fn read_windows(header: &[u8], layout: Layout) -> Result<(usize, Vec<Window>, usize)> {
    let read_u32 = |offset: usize| {
        let bytes = header.get(offset..).and_then(<[u8]>::first_chunk);
        let bytes = bytes.ok_or_else(|| corrupt_filter("truncated header"))?;
        Ok::<_, Error>(u32::from_le_bytes(*bytes) as usize)
    };
    let (pages, count) = (read_u32(0)?, read_u32(4)?);
    if count > pages {
        return Err(corrupt_filter("more windows than pages"));
    }
    let mut windows = Vec::with_capacity(count.min(header.len() / WINDOW_ENTRY_LEN));
    let mut first_page = 0;
    let mut slice_entries_offset = HEADER_PREFIX_LEN + count * WINDOW_ENTRY_LEN + pages * 8;
    let mut slices_offset = 0;
    for i in 0..count {
        let offset = HEADER_PREFIX_LEN + i * WINDOW_ENTRY_LEN;
        let (pages, buckets) = (read_u32(offset)?, read_u32(offset + 4)? as u32);
        let (rice_bits, bytes) = (read_u32(offset + 8)? as u32, read_u32(offset + 12)? as u64);
        if pages == 0 || pages > MAX_WINDOW_PAGES || buckets == 0 || rice_bits > 16 {
            return Err(corrupt_filter("invalid window parameters"));
        }
        let pages = first_page..first_page + pages;
        let slices = slices_offset..slices_offset + bytes;
        let window = Window { layout, pages, buckets, rice_bits, slice_entries_offset, slices };
        first_page = window.pages.end;
        slice_entries_offset += window.slice_count() * layout.slice_entry_len();
        slices_offset += bytes;
        windows.push(window);
    }
    if first_page != pages || slice_entries_offset > header.len() {
        return Err(corrupt_filter("length does not match header"));
    }
    Ok((pages, windows, slice_entries_offset))
}

fn corrupt_filter(detail: &str) -> Error {
    corrupt("ID filter", detail)
}

impl Window {
    fn buckets_per_slice(&self) -> u32 {
        buckets_per_slice(self.layout, self.pages.len())
    }

    fn slice_count(&self) -> usize {
        self.buckets.div_ceil(self.buckets_per_slice()) as usize
    }

    /// Returns the index of the slice that holds an anchor's bucket, and the bucket's index within it.
    fn locate_anchor(&self, hash: u64) -> (usize, u32) {
        let bucket = bucket_index(bucket_key(hash), self.buckets);
        ((bucket / self.buckets_per_slice()) as usize, bucket % self.buckets_per_slice())
    }

    fn shift(&mut self, offset: u64) {
        self.slices = self.slices.start + offset..self.slices.end + offset;
    }
}

/// Returns the number of buckets per slice for a window of `pages` pages.
fn buckets_per_slice(layout: Layout, pages: usize) -> u32 {
    (layout.slice_capacity() / pages as u32).max(1)
}

/// Returns the bits of an anchor's hash that select its bucket.
fn bucket_key(hash: u64) -> u32 {
    (hash >> 32) as u32
}

#[inline]
fn bucket_index(key: u32, buckets: u32) -> u32 {
    ((u64::from(key) * u64::from(buckets)) >> 32) as u32
}

/// Decodes a Golomb-Rice coded slice, visiting postings in ascending order until `visit` returns `false`.
fn for_each_posting(slice: &[u8], rice_bits: u32, mut visit: impl FnMut(u32) -> bool) {
    let (mut rest, mut word, mut filled) = (slice, 0u64, 0);
    let mut refill = |word: &mut u64, filled: &mut u32| {
        while *filled <= 56
            && let Some((byte, after)) = rest.split_first()
        {
            *word |= u64::from(*byte) << *filled;
            *filled += 8;
            rest = after;
        }
    };
    let mut next = 0u32;
    loop {
        let mut quotient = 0;
        refill(&mut word, &mut filled);
        while word == 0 {
            // Trailing zeros pad the last byte of the slice.
            if filled == 0 {
                return;
            }
            quotient += filled;
            filled = 0;
            refill(&mut word, &mut filled);
        }
        let zeros = word.trailing_zeros();
        quotient += zeros;
        word = word >> zeros >> 1;
        filled -= zeros + 1;
        refill(&mut word, &mut filled);
        let remainder = word & ((1 << rice_bits) - 1);
        word >>= rice_bits;
        filled = filled.saturating_sub(rice_bits);
        let posting = next.saturating_add(quotient << rice_bits | remainder as u32);
        if !visit(posting) {
            return;
        }
        next = posting.saturating_add(1);
    }
}
