//! Word index builder. Processes one line page at a time.

use std::ops::Range;

use skald_model::varint::put_varint;

use super::{HEADER_LEN, MAX_WORD_LEN, MIN_WORD_LEN, PageSet, WordIndex, is_hex};

use crate::block::line_index::tokenizer::PageMasks;

/// Slots in the direct-mapped cache of recently seen words, a power of two. Logs repeat a small vocabulary,
/// and a cache of this size fits in the CPU's L1 cache.
const RECENT_CACHE_SLOTS: usize = 2048;
/// The dictionary's initial size budget.
const BASE_BUDGET_BYTES: usize = 32 << 10;
/// The budget that each page adds: 0.4% of the page size.
const BUDGET_BYTES_PER_PAGE: usize = 1 << 10;
/// Approximate cost of a word in addition to its letters.
const WORD_OVERHEAD_BYTES: usize = 8;
/// Marks a word without a posting list, because it consists only of hexadecimal digits.
const NOT_INDEXED: u32 = u32::MAX;
/// Maximum number of such words in the hash table.
const MAX_UNINDEXED_WORDS: usize = 1 << 14;

/// Builds the word index of a block.
pub struct WordIndexBuilder {
    recent: Box<[RecentWord]>,
    /// Open-addressing hash table of indexes into `entries`, plus one. Its length is a power of two, and its
    /// load factor is at most 0.5.
    table: Vec<u32>,
    entries: Vec<WordEntry>,
    /// The letters of all entries, concatenated.
    arena: Vec<u8>,
    lists: Vec<PostingList>,
    overflow: PageSet,
    long_word_pages: PageSet,
    pages: u32,
    budget_bytes: usize,
    /// Total number of postings, excluding the first of each list.
    extra_postings: usize,
}

/// The first 16 letters of a word, and the 1-based page in which it last occurred.
#[derive(Clone, Copy, Default)]
struct RecentWord {
    prefix: (u64, u64),
    page: u32,
}

#[derive(Clone, Copy)]
struct WordEntry {
    prefix: (u64, u64),
    offset: u32,
    len: u32,
    last_page: u32,
    /// The index of the word's posting list, or [`NOT_INDEXED`].
    list: u32,
}

/// The pages that contain an indexed word.
struct PostingList {
    word: u32,
    pages: Vec<u32>,
}

impl Default for WordIndexBuilder {
    fn default() -> Self {
        Self {
            recent: vec![RecentWord::default(); RECENT_CACHE_SLOTS].into(),
            table: vec![0; 1 << 12],
            entries: vec![],
            arena: vec![],
            lists: vec![],
            overflow: PageSet::default(),
            long_word_pages: PageSet::default(),
            pages: 0,
            budget_bytes: BASE_BUDGET_BYTES,
            extra_postings: 0,
        }
    }
}

impl WordIndexBuilder {
    /// Adds the next line page. `masks` must have been filled from `data`.
    pub fn add_page(&mut self, data: &[u8], masks: &PageMasks) {
        self.pages += 1;
        self.budget_bytes += BUDGET_BYTES_PER_PAGE;
        let page = self.pages;
        masks.for_each_word(|start, len| {
            let prefix = load_prefix(data, start, len);
            let hash = hash_prefix(prefix);
            let recent = &mut self.recent[hash as usize % RECENT_CACHE_SLOTS];
            if recent.page == page && recent.prefix == prefix && len <= 16 {
                return;
            }
            *recent = RecentWord { prefix, page: if len <= 16 { page } else { 0 } };
            self.add_word(data, start, len, prefix, hash);
        });
    }

    /// Copies the postings of `pages` from another block's index.
    pub(crate) fn copy_pages(&mut self, index: &WordIndex, pages: Range<usize>) {
        let first_page = self.pages;
        let remap = |page: usize| first_page + (page - pages.start) as u32;
        self.pages += pages.len() as u32;
        self.budget_bytes += BUDGET_BYTES_PER_PAGE * pages.len();
        for page in pages.clone() {
            if index.overflow.contains(page) {
                self.overflow.insert(remap(page));
            }
            if index.long_word_pages.contains(page) {
                self.long_word_pages.insert(remap(page));
            }
        }
        let mut word_pages = Vec::new();
        for word_index in 0..index.word_count() {
            word_pages.clear();
            index.for_each_page(word_index, &pages, |page| word_pages.push(remap(page)));
            if !word_pages.is_empty() {
                let word = index.word(word_index);
                let prefix = load_prefix(word, 0, word.len());
                self.insert(word, prefix, hash_prefix(prefix), &word_pages);
            }
        }
    }

    #[inline(never)]
    fn add_word(&mut self, data: &[u8], start: usize, len: usize, prefix: (u64, u64), hash: u64) {
        if len > MAX_WORD_LEN {
            self.long_word_pages.insert(self.pages - 1);
            return;
        }
        self.insert(&data[start..start + len], prefix, hash, &[self.pages - 1]);
    }

    /// Appends `pages` to the word's posting list. They must be sorted and not precede any page in the list.
    fn insert(&mut self, word: &[u8], prefix: (u64, u64), hash: u64, pages: &[u32]) {
        let (len, last) = (word.len(), pages.last().map_or(0, |p| p + 1));
        let mask = self.table.len() - 1;
        let mut slot = (hash >> 16) as usize & mask;
        while let Some(index) = self.table[slot].checked_sub(1) {
            let entry = &mut self.entries[index as usize];
            if entry.prefix == prefix
                && entry.len as usize == len
                && (len <= 16 || self.arena[entry.offset as usize..][..len] == *word)
            {
                if entry.last_page != last {
                    entry.last_page = last;
                    if entry.list != NOT_INDEXED {
                        self.lists[entry.list as usize].pages.extend_from_slice(pages);
                        self.extra_postings += pages.len();
                    }
                }
                return;
            }
            slot = (slot + 1) & mask;
        }
        let list = if is_hex(word) {
            // The table holds unindexed words only to skip them quickly.
            if self.entries.len() - self.lists.len() == MAX_UNINDEXED_WORDS {
                return;
            }
            NOT_INDEXED
        } else {
            let Some(remaining) = self.budget_bytes.checked_sub(len + WORD_OVERHEAD_BYTES) else {
                pages.iter().for_each(|page| self.overflow.insert(*page));
                return;
            };
            self.budget_bytes = remaining;
            self.lists.push(PostingList { word: self.entries.len() as u32, pages: pages.to_vec() });
            self.extra_postings += pages.len() - 1;
            self.lists.len() as u32 - 1
        };
        let offset = self.arena.len() as u32;
        self.arena.extend_from_slice(word);
        self.entries.push(WordEntry { prefix, offset, len: len as u32, last_page: last, list });
        self.table[slot] = self.entries.len() as u32;
        if self.entries.len() * 2 > self.table.len() {
            self.grow();
        }
    }

    fn grow(&mut self) {
        let mask = self.table.len() * 2 - 1;
        self.table.clear();
        self.table.resize(mask + 1, 0);
        for (index, entry) in self.entries.iter().enumerate() {
            let mut slot = (hash_prefix(entry.prefix) >> 16) as usize & mask;
            while self.table[slot] != 0 {
                slot = (slot + 1) & mask;
            }
            self.table[slot] = index as u32 + 1;
        }
    }

    /// Returns the builder's approximate memory usage, in bytes.
    pub fn memory_bytes(&self) -> usize {
        // A growing `Vec` has up to twice the capacity it needs, so count 6 bytes per `u32`.
        self.extra_postings * 6
            + self.lists.len() * (size_of::<PostingList>() + 16)
            + self.entries.capacity() * size_of::<WordEntry>()
            + self.arena.capacity()
            + self.table.len() * 4
    }

    /// Returns the encoded section.
    pub fn finish(self) -> Vec<u8> {
        let (mut words, mut postings) = (Vec::new(), Vec::new());
        for list in &self.lists {
            let entry = &self.entries[list.word as usize];
            words.extend_from_slice(&self.arena[entry.offset as usize..][..entry.len as usize]);
            words.push(super::SEPARATOR);
            write_posting_list(&list.pages, self.pages, &mut postings);
        }
        let bitmap_len = self.pages.div_ceil(8) as usize;
        let mut out = Vec::with_capacity(HEADER_LEN + 2 * bitmap_len + words.len() + postings.len());
        for n in [self.pages, self.lists.len() as u32, words.len() as u32, postings.len() as u32] {
            out.extend_from_slice(&n.to_le_bytes());
        }
        self.overflow.write_bitmap(bitmap_len, &mut out);
        self.long_word_pages.write_bitmap(bitmap_len, &mut out);
        out.extend_from_slice(&words);
        out.extend_from_slice(&postings);
        out
    }
}

/// Appends the sorted `pages` in the smallest of the three posting list encodings.
fn write_posting_list(pages: &[u32], page_count: u32, out: &mut Vec<u8>) {
    if pages.len() == page_count as usize {
        out.push(super::ENCODING_ALL);
        return;
    }
    let start = out.len();
    out.push(super::ENCODING_DELTAS);
    put_varint(out, pages.len() as u64);
    let mut next = 0;
    for page in pages {
        put_varint(out, u64::from(page - next));
        next = page + 1;
    }
    let bitmap_len = page_count.div_ceil(8) as usize;
    if out.len() - start > 1 + bitmap_len {
        out.truncate(start);
        out.push(super::ENCODING_BITMAP);
        let mut set = PageSet::default();
        pages.iter().for_each(|p| set.insert(*p));
        set.write_bitmap(bitmap_len, out);
    }
}

/// Loads the first 16 letters of a word as two zero-padded integers. Letters are never zero, so this uniquely
/// identifies a word of up to 16 letters.
#[inline]
fn load_prefix(data: &[u8], start: usize, len: usize) -> (u64, u64) {
    let (first, second) = PREFIX_MASKS[len.min(16)];
    if let Some(chunk) = data.get(start..start + 16) {
        let (a, b) = chunk.split_at(8);
        let to_u64 = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("slice is 8 bytes long"));
        return (to_u64(a) & first, to_u64(b) & second);
    }
    let mut padded = [0; 16];
    let rest = &data[start..];
    padded[..rest.len()].copy_from_slice(rest);
    load_prefix(&padded, 0, len)
}

const PREFIX_MASKS: [(u64, u64); 17] = {
    let mut masks = [(0, 0); 17];
    let mut len = MIN_WORD_LEN;
    while len <= 16 {
        masks[len] = if len <= 8 {
            (u64::MAX >> (64 - 8 * len), 0)
        } else {
            (u64::MAX, u64::MAX >> (64 - 8 * (len - 8)))
        };
        len += 1;
    }
    masks
};

#[inline]
fn hash_prefix(prefix: (u64, u64)) -> u64 {
    let x = (prefix.0 ^ prefix.1.rotate_left(29)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x ^ (x >> 32)
}
