//! ID filter: a probabilistic inverted index from ID-like tokens to the line pages that may contain them.
//!
//! A token is a maximal run of ASCII letters and digits within one line or structured metadata value, compared
//! case-insensitively. It is ID-like if it has at least eight characters, including a digit. The filter indexes
//! *anchors*, which are substrings of eight bytes: the first and the last of each ID-like token. For a *long* token
//! of more than 32 bytes, such as a SHA-256 hash, it also indexes *sampled* anchors: about one in eight of
//! the token's eight-byte substrings. A hash of the content selects them, so a search string selects the same
//! ones.
//!
//! ```text
//! token          4bf92f3577b34da6a3ce929d0e0e4736
//! first anchor   4bf92f35
//! last anchor                            0e0e4736
//! ```
//!
//! # No false negatives
//!
//! If a page contains a search string, each ID-like token `t` of the string is a substring of an ID-like token of
//! the page. If the string continues before or after `t`, the page's token starts or ends where `t` does, so that
//! anchor of `t` is indexed. In addition, one of these holds:
//!
//! * The page's token is `t`, and both anchors are indexed.
//! * It is longer than `t`, but has at most 32 bytes. The filter stores the maximum length of such tokens per
//!   page, and keeps the page if that length exceeds the length of `t`.
//! * It is long, and the sampled anchors of `t` are indexed.
//! * It is a *blob* of more than 128 bytes, in a page with too many blobs to sample them all. The page's
//!   maximum length is then stored as unbounded, so the length check always keeps it.
//!
//! A query for a field value also matches a line that spells the value with JSON escapes such as `\u0041`,
//! which yields different tokens. The filter flags pages with such escapes, and never prunes them for a field
//! value.
//!
//! # Format
//!
//! Consecutive pages are grouped into *windows*. A window hashes its anchors into buckets and stores a posting list
//! of pages per bucket. The posting lists of adjacent buckets form a *slice* of about 1 KB, and the header locates
//! the slices. A lookup reads the header once, and then one slice per anchor and window.
//!
//! ```text
//! header: u32 pages · u32 windows
//!         · per window: u32 pages, buckets, Rice parameter, byte length of its slices
//!         · per page: u8 maximum length of unsampled tokens | 0x40 with long tokens | 0x80 with escapes
//!         · per window and slice: u32 end offset, u32 CRC-32 of the slice
//! data:   the slices, in window order
//! ```
//!
//! A posting is the integer `bucket within the slice * pages in the window + page`. A slice covers as many buckets
//! as keeps all postings below 32,768. Postings are sorted, and each gap minus one is Golomb-Rice coded: the
//! quotient in unary (zeros, then a one), followed by the low `rice_bits` bits. Bits are packed LSB first.

pub(super) mod blocks;
mod build;
pub(super) mod entries;
pub(super) mod numbers;
mod sampling;

use std::ops::{BitAnd, Range};

use bytes::Bytes;
use skald_model::Step;

use self::sampling::Sampling;
use super::keys::{Literal, LiteralKind};
use super::tokenizer::MIN_ID_LEN;
use super::{IndexKind, PageIndex, PageMasks, PageSet};
use crate::block::delta::load_u64_le;
use crate::block::error::{Result, corrupt};
use crate::block::fetched::FetchedBytes;
use crate::block::sections::SectionKind;

pub(super) static ID_FILTER: IndexKind = IndexKind {
    header: SectionKind { name: "ids", version: 1 },
    data: Some(SectionKind { name: "id_slices", version: 1 }),
    step: Step::IdFilter,
    requirement: "no filter requires an ID of eight or more letters and digits",
    can_prune: |literal| !id_tokens(literal, Sampling::ByHash).is_empty(),
    new_builder: || Box::<build::IdFilterBuilder>::default(),
    open: |header, data_offset| Ok(Box::new(IdFilter::open(header, data_offset)?)),
};

const HEADER_PREFIX_LEN: usize = 8;
const WINDOW_ENTRY_LEN: usize = 16;
const SLICE_ENTRY_LEN: usize = 8;
/// Maximum pages per window, about 1 GiB of lines. Bounds the number of keys that the builder buffers.
const MAX_WINDOW_PAGES: usize = 4096;
/// The number of distinct postings that a slice can represent.
const SLICE_CAPACITY: u32 = 32_768;
const MAX_RICE_BITS: u32 = 16;

/// Tokens above this length count as long, and get sampled anchors. Trace IDs have exactly this length.
const MAX_SHORT_TOKEN_LEN: usize = 32;
/// Longer tokens are blobs, such as encoded binary data. A SHA-512 hash has this length.
const MAX_HASH_LEN: usize = 128;
/// Only this many bytes of blobs are sampled per page, because sampling adds about one byte to the index for
/// every nine bytes of blob.
const MAX_SAMPLED_BLOB_BYTES: usize = 4096;
/// The stored token length of a page with unsampled blobs.
const UNBOUNDED_LEN: usize = 0x3f;
const HAS_LONG_TOKENS: u8 = 0x40;
const HAS_ESCAPES: u8 = 0x80;
const LENGTH_MASK: u8 = !(HAS_LONG_TOKENS | HAS_ESCAPES);
/// Limits on what one search string looks up. More would cost reads and hardly prune further.
const MAX_TOKENS: usize = 4;
const MAX_SAMPLED_ANCHORS: usize = 3;

/// The header of an ID filter, queried in its encoded form.
#[derive(Debug)]
struct IdFilter {
    header: Bytes,
    /// The token length and flags of each page.
    page_flags: Bytes,
    windows: Vec<Window>,
}

/// A range of consecutive pages that share one set of buckets.
#[derive(Clone, Debug)]
struct Window {
    pages: Range<usize>,
    buckets: u32,
    /// The Rice parameter: how many low bits of each gap are stored verbatim.
    rice_bits: u32,
    /// Offset of this window's slice entries in the header.
    slice_entries_offset: usize,
    slices: Range<u64>,
}

/// The position of a bucket in its window.
struct BucketPosition {
    slice: usize,
    /// The index within the slice.
    bucket: u32,
}

/// The byte range of a slice in the file, and its checksum.
struct SliceLocation {
    range: Range<u64>,
    crc: u32,
}

/// An ID-like token of a search string, with the hashes of its anchors.
struct IdToken {
    len: usize,
    first: u64,
    last: u64,
    sampled: Vec<u64>,
    /// Whether the page's token must start and end where this one does.
    is_start: bool,
    is_end: bool,
}

/// Which anchors of an [`IdToken`] a filter may have.
#[derive(Clone, Copy)]
struct FoundAnchors {
    first: bool,
    last: bool,
    /// All of the sampled anchors.
    sampled: bool,
}

impl IdToken {
    /// Returns the sampled anchors to look up, given the `flags` of each page. They matter only if a page has long tokens.
    fn needed_samples(&self, flags: &[u8]) -> &[u64] {
        if flags.iter().any(|flags| flags & HAS_LONG_TOKENS != 0) { &self.sampled } else { &[] }
    }

    /// Returns the pages that may contain the token. `flags` has one byte per page. `first`, `last` and `sampled` are
    /// the pages that may have the respective anchors; `sampled` is `None` if no sampled anchor was looked up.
    fn candidates(
        &self,
        flags: &[u8],
        first: &PageSet,
        last: &PageSet,
        sampled: Option<&PageSet>,
    ) -> PageSet {
        let mut candidates = PageSet::default();
        for (index, flags) in flags.iter().enumerate() {
            let found = FoundAnchors {
                first: first.contains(index),
                last: last.contains(index),
                sampled: sampled.is_none_or(|sampled| sampled.contains(index)),
            };
            if self.may_occur(*flags, found) {
                candidates.insert(index);
            }
        }
        candidates
    }

    /// Returns `true` if text with these `flags` may contain the token, by the cases in the module documentation.
    fn may_occur(&self, flags: u8, found: FoundAnchors) -> bool {
        let max_short_len = usize::from(flags & LENGTH_MASK);
        let in_short = max_short_len == UNBOUNDED_LEN
            || max_short_len > self.len
            || (max_short_len == self.len && found.first && found.last);
        let in_long = flags & HAS_LONG_TOKENS != 0 && found.sampled;
        let boundaries_match = (found.first || !self.is_start) && (found.last || !self.is_end);
        boundaries_match && (in_short || in_long)
    }
}

/// Returns the ID-like tokens of a search string.
fn id_tokens(literal: &Literal, sampling: Sampling) -> Vec<IdToken> {
    let text = &literal.text[..];
    let mut masks = PageMasks::default();
    masks.fill(text, &[]);

    let mut tokens = Vec::new();
    masks.for_each_id(|start, end| {
        // A whole token may follow a color, whose last letter begins the token of the page.
        let is_start = literal.kind == LiteralKind::Value || start > 0;
        let is_end = literal.is_whole() || end < text.len();
        let mut sampled = Vec::new();
        sampling.add_anchors(&text[start..end], &mut sampled);
        // A token that is delimited on both sides is found by its first and last anchor alone.
        sampled.truncate(if is_start && is_end { 0 } else { MAX_SAMPLED_ANCHORS });

        tokens.push(IdToken {
            len: end - start,
            first: anchor_hash(load_u64_le(text, start)),
            last: anchor_hash(load_u64_le(text, end - MIN_ID_LEN)),
            sampled,
            is_start,
            is_end,
        });
    });

    tokens.truncate(MAX_TOKENS);
    tokens
}

/// Returns the positions of the `flags` that mark JSON escapes.
fn with_escapes(flags: &[u8]) -> PageSet {
    (0..flags.len()).filter(|index| flags[*index] & HAS_ESCAPES != 0).collect()
}

/// Lowercases eight ASCII letters or digits. Setting bit 5 leaves digits unchanged.
#[inline]
fn fold_case(anchor: u64) -> u64 {
    anchor | 0x2020_2020_2020_2020
}

/// Hashes an anchor, loaded as a little-endian integer, with two multiply-xorshift rounds.
#[inline]
fn anchor_hash(anchor: u64) -> u64 {
    let mut x = fold_case(anchor).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x ^= x >> 32;
    x = x.wrapping_mul(0xd6e8_feb8_6659_fd93);
    x ^ (x >> 32)
}

impl IdFilter {
    fn open(header: Bytes, data_offset: u64) -> Result<Self> {
        Self::parse(header, data_offset).ok_or_else(|| corrupt("ids", "malformed header"))
    }

    fn parse(header: Bytes, data_offset: u64) -> Option<Self> {
        let pages = read_u32(&header, 0)? as usize;
        let window_count = read_u32(&header, 4)? as usize;
        let flags_offset = HEADER_PREFIX_LEN + window_count * WINDOW_ENTRY_LEN;

        let mut first_page = 0;
        let mut slice_entries_offset = flags_offset + pages;
        let mut slices_offset = data_offset;
        let mut windows = Vec::new();
        for entry in header.get(HEADER_PREFIX_LEN..flags_offset)?.as_chunks::<WINDOW_ENTRY_LEN>().0 {
            let window = Window::parse(entry, first_page, slice_entries_offset, slices_offset)?;
            first_page = window.pages.end;
            slice_entries_offset += window.slice_count() * SLICE_ENTRY_LEN;
            slices_offset = window.slices.end;
            windows.push(window);
        }

        if first_page != pages || slice_entries_offset != header.len() {
            return None;
        }
        Some(Self { page_flags: header.slice(flags_offset..flags_offset + pages), header, windows })
    }

    /// Returns the pages that may contain `token`.
    fn pages_with_token(&self, token: &IdToken, data: &FetchedBytes) -> PageSet {
        let first = self.pages_with_anchor(token.first, data);
        let last = self.pages_with_anchor(token.last, data);
        let samples = token.needed_samples(&self.page_flags);
        let sampled =
            samples.iter().map(|anchor| self.pages_with_anchor(*anchor, data)).reduce(BitAnd::bitand);
        token.candidates(&self.page_flags, &first, &last, sampled.as_ref())
    }

    /// Returns the pages that may contain the anchor with this hash.
    fn pages_with_anchor(&self, hash: u64, data: &FetchedBytes) -> PageSet {
        let mut found = PageSet::default();
        for window in &self.windows {
            let BucketPosition { slice, bucket } = window.locate_anchor(hash);
            let pages = window.pages.len() as u32;
            let postings = bucket * pages..(bucket + 1) * pages;
            let Some(encoded) = self.slice(window, slice, data) else {
                // An unreadable slice rules out no page.
                found.extend(window.pages.clone());
                continue;
            };

            for_each_posting(encoded, window.rice_bits, |posting| {
                if postings.contains(&posting) {
                    found.insert(window.pages.start + (posting - postings.start) as usize);
                }
                posting < postings.end
            });
        }
        found
    }

    /// Returns the byte ranges that [`Self::pages_with_anchor`] reads.
    fn anchor_ranges(&self, hash: u64) -> impl Iterator<Item = Range<u64>> {
        self.windows.iter().filter_map(move |window| {
            Some(self.locate_slice(window, window.locate_anchor(hash).slice)?.range)
        })
    }

    /// Returns a slice, or `None` if it was not fetched or is corrupt.
    fn slice<'d>(&self, window: &Window, index: usize, data: &'d FetchedBytes) -> Option<&'d [u8]> {
        let SliceLocation { range, crc } = self.locate_slice(window, index)?;
        let slice = if range.is_empty() { &[] } else { data.get(range).ok()? };
        (crc32fast::hash(slice) == crc).then_some(slice)
    }

    fn locate_slice(&self, window: &Window, index: usize) -> Option<SliceLocation> {
        let entry = window.slice_entries_offset + index * SLICE_ENTRY_LEN;
        let relative_start = if index == 0 { 0 } else { read_u32(&self.header, entry - SLICE_ENTRY_LEN)? };
        let relative_end = read_u32(&self.header, entry)?;
        let crc = read_u32(&self.header, entry + 4)?;

        let start = window.slices.start.saturating_add(relative_start.into());
        let end = window.slices.start.saturating_add(relative_end.into());
        let is_valid = start <= end && end <= window.slices.end;
        is_valid.then_some(SliceLocation { range: start..end, crc })
    }
}

impl PageIndex for IdFilter {
    fn pages(&self) -> usize {
        self.page_flags.len()
    }

    fn data_ranges(&self, literal: &Literal) -> Vec<Range<u64>> {
        let mut ranges = Vec::new();
        for token in id_tokens(literal, Sampling::ByHash) {
            for anchor in [token.first, token.last].iter().chain(token.needed_samples(&self.page_flags)) {
                ranges.extend(self.anchor_ranges(*anchor));
            }
        }
        ranges
    }

    fn candidate_pages(&self, literal: &Literal, data: &FetchedBytes) -> PageSet {
        let sets =
            id_tokens(literal, Sampling::ByHash).into_iter().map(|token| self.pages_with_token(&token, data));
        let found = sets.reduce(BitAnd::bitand).unwrap_or_else(|| (0..self.pages()).collect());
        if literal.is_parsed() { found | with_escapes(&self.page_flags) } else { found }
    }

    fn memory_bytes(&self) -> usize {
        self.header.len() + self.windows.len() * size_of::<Window>()
    }
}

fn read_u32(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

impl Window {
    /// Parses a window's entry in the header. The other arguments tell where the previous window ends.
    fn parse(
        entry: &[u8],
        first_page: usize,
        slice_entries_offset: usize,
        slices_offset: u64,
    ) -> Option<Self> {
        let pages = read_u32(entry, 0)? as usize;
        let buckets = read_u32(entry, 4)?;
        let rice_bits = read_u32(entry, 8)?;
        let slice_bytes = read_u32(entry, 12)?;
        if pages == 0 || pages > MAX_WINDOW_PAGES || buckets == 0 || rice_bits > MAX_RICE_BITS {
            return None;
        }

        Some(Self {
            pages: first_page..first_page + pages,
            buckets,
            rice_bits,
            slice_entries_offset,
            slices: slices_offset..slices_offset.saturating_add(slice_bytes.into()),
        })
    }

    fn slice_count(&self) -> usize {
        self.buckets.div_ceil(buckets_per_slice(self.pages.len())) as usize
    }

    /// Locates the bucket of the anchor with this hash.
    fn locate_anchor(&self, hash: u64) -> BucketPosition {
        let bucket = bucket_index(bucket_key(hash), self.buckets);
        let per_slice = buckets_per_slice(self.pages.len());
        BucketPosition { slice: (bucket / per_slice) as usize, bucket: bucket % per_slice }
    }
}

/// Returns the number of buckets per slice for a window of `pages` pages.
fn buckets_per_slice(pages: usize) -> u32 {
    (SLICE_CAPACITY / pages as u32).max(1)
}

/// Returns the bits of an anchor's hash that select its bucket.
fn bucket_key(hash: u64) -> u32 {
    (hash >> 32) as u32
}

/// Maps `key` to `0..buckets` by multiplying and shifting, which avoids a division.
#[inline]
fn bucket_index(key: u32, buckets: u32) -> u32 {
    ((u64::from(key) * u64::from(buckets)) >> 32) as u32
}

/// Decodes a Golomb-Rice coded slice, visiting postings in ascending order until `visit` returns `false`.
fn for_each_posting(slice: &[u8], rice_bits: u32, mut visit: impl FnMut(u32) -> bool) {
    let mut reader = BitReader { rest: slice, word: 0, filled: 0 };
    let mut next = 0u32;
    while let Some(quotient) = reader.read_unary() {
        let remainder = reader.read_bits(rice_bits);
        let posting = next.saturating_add(quotient << rice_bits | remainder);
        if !visit(posting) {
            return;
        }
        next = posting.saturating_add(1);
    }
}

/// Reads bits LSB first.
struct BitReader<'a> {
    rest: &'a [u8],
    word: u64,
    /// The number of unread bits in `word`.
    filled: u32,
}

impl BitReader<'_> {
    /// Counts the zeros before the next one. Returns `None` if only the padding of the last byte is left.
    #[inline]
    fn read_unary(&mut self) -> Option<u32> {
        let mut skipped = 0;
        self.refill();
        while self.word == 0 {
            if self.filled == 0 {
                return None;
            }
            skipped += self.filled;
            self.filled = 0;
            self.refill();
        }

        let zeros = self.word.trailing_zeros();
        self.word = self.word >> zeros >> 1;
        self.filled -= zeros + 1;
        Some(skipped + zeros)
    }

    /// Reads `count` bits. Those past the end are zero.
    #[inline]
    fn read_bits(&mut self, count: u32) -> u32 {
        self.refill();
        let bits = self.word & ((1 << count) - 1);
        self.word >>= count;
        self.filled = self.filled.saturating_sub(count);
        bits as u32
    }

    #[inline]
    fn refill(&mut self) {
        while self.filled <= u64::BITS - u8::BITS
            && let Some((byte, after)) = self.rest.split_first()
        {
            self.word |= u64::from(*byte) << self.filled;
            self.filled += u8::BITS;
            self.rest = after;
        }
    }
}
