//! Reader for the legacy ID filter: a blocked bloom filter of anchors per line page. Lookups probe them all.
//!
//! ```text
//! u32 pages · u32 0
//! · per page: u32 end index of its bloom blocks · u64 bitset of token lengths (bit 63: 63 or more)
//! · bloom blocks
//! ```
//!
//! A bloom block has 512 bits, and each key sets three of them.

use bytes::Bytes;

use super::keys::IdRun;
use super::page_set::PageSet;
use crate::block::error::{Result, corrupt};

const HEADER_LEN: usize = 8;
const PAGE_ENTRY_LEN: usize = 12;
const BLOOM_BLOCK_LEN: usize = 64;

/// The ID filter of a legacy block, queried in its encoded form.
#[derive(Clone, Debug)]
pub(crate) struct LegacyIdFilter {
    section: Bytes,
    pages: usize,
}

impl LegacyIdFilter {
    /// Opens the section. The caller must have verified its checksum.
    pub(crate) fn open(section: Bytes) -> Result<Self> {
        let header = section.get(..4).ok_or_else(|| corrupt("ID filter", "truncated header"))?;
        let pages = u32::from_le_bytes(header.try_into().expect("slice is 4 bytes long")) as usize;
        let filter = Self { section, pages };
        let directory = pages.checked_mul(PAGE_ENTRY_LEN).and_then(|n| n.checked_add(HEADER_LEN));
        let blocks = match directory {
            Some(n) if n <= filter.section.len() => {
                let mut previous = 0;
                for i in 0..pages {
                    let (end, _) = filter.entry(i);
                    if end < previous {
                        return Err(corrupt("ID filter", "bloom blocks are out of order"));
                    }
                    previous = end;
                }
                previous as usize
            }
            _ => return Err(corrupt("ID filter", format!("section is too short for {pages} pages"))),
        };
        let length = HEADER_LEN + pages * PAGE_ENTRY_LEN + blocks * BLOOM_BLOCK_LEN;
        if length != filter.section.len() {
            let found = filter.section.len();
            return Err(corrupt("ID filter", format!("expected {length} bytes, got {found}")));
        }
        Ok(filter)
    }

    /// Returns the number of line pages.
    pub(crate) fn pages(&self) -> usize {
        self.pages
    }

    /// Returns the filter's memory usage, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.section.len()
    }

    /// Returns the pages that may contain `run`.
    pub(super) fn candidate_pages(&self, run: &IdRun) -> PageSet {
        (0..self.pages).filter(|page| self.page(*page).may_contain(run)).collect()
    }

    /// Returns the bloom filter of one line page.
    fn page(&self, page: usize) -> PageFilter<'_> {
        let start = if page == 0 { 0 } else { self.entry(page - 1).0 };
        let (end, token_lengths) = self.entry(page);
        PageFilter { blocks: self.blocks(start as usize, end as usize), token_lengths }
    }

    fn entry(&self, page: usize) -> (u32, u64) {
        let offset = HEADER_LEN + page * PAGE_ENTRY_LEN;
        let entry = &self.section[offset..offset + PAGE_ENTRY_LEN];
        let end = u32::from_le_bytes(entry[..4].try_into().expect("slice is 4 bytes long"));
        (end, u64::from_le_bytes(entry[4..].try_into().expect("slice is 8 bytes long")))
    }

    fn blocks(&self, start: usize, end: usize) -> &[u8] {
        let base = HEADER_LEN + self.pages * PAGE_ENTRY_LEN;
        &self.section[base + start * BLOOM_BLOCK_LEN..base + end * BLOOM_BLOCK_LEN]
    }
}

struct PageFilter<'a> {
    blocks: &'a [u8],
    token_lengths: u64,
}

impl PageFilter<'_> {
    fn may_contain(&self, run: &IdRun) -> bool {
        run.may_occur(
            self.token_lengths,
            || self.has_anchor(run.first_anchor),
            || self.has_anchor(run.last_anchor),
        )
    }

    fn has_anchor(&self, hash: u64) -> bool {
        let block_count = self.blocks.len() / BLOOM_BLOCK_LEN;
        if block_count == 0 {
            return false;
        }
        let block = &self.blocks[block_index(hash, block_count) * BLOOM_BLOCK_LEN..][..BLOOM_BLOCK_LEN];
        bit_positions(hash).into_iter().all(|bit| block[bit / 8] & (1 << (bit % 8)) != 0)
    }
}

/// Maps a key to one of `block_count` bloom blocks.
#[inline]
fn block_index(hash: u64, block_count: usize) -> usize {
    (((hash >> 32) * block_count as u64) >> 32) as usize
}

/// Returns the bits that a key sets in its bloom block.
#[inline]
fn bit_positions(hash: u64) -> [usize; 3] {
    [hash as usize & 511, (hash >> 9) as usize & 511, (hash >> 18) as usize & 511]
}
