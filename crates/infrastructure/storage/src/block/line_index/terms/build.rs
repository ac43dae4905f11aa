//! Term index builder. Processes one line page at a time.
//!
//! The parent module defines the classes of terms: words, dotted numbers and short IDs. Each class has a size
//! budget. A page that exceeds it becomes an overflow page for that class, and its terms of the class are not
//! indexed.
//!
//! The terms of a page are therefore first *staged*: collected per class, with an estimate of their encoded size.
//! At the end of the page, the staged terms of each class are either all committed to the index or all discarded.

use std::ops::Range;

use skald_model::varint::put_varint;
use skald_model::{Hazard, PREFETCH_BATCH, StringInterner};

use super::{FIRST_HAZARD, METADATA, OVERFLOW_SETS, SEPARATOR, TermIndex};
use crate::block::error::Result;
use crate::block::line_index::{EncodedIndex, IndexBuilder, LoadedPart, PageMasks, PageSet, PageText};
use crate::block::page::{Compressor, Tuning, put_compressed};

/// Sorted terms compress better at this level than at the one for lines, and there are few of them.
const ZSTD_LEVEL: i32 = 3;
/// Slots in the direct-mapped cache of the current page's terms, a power of two. It fits in the CPU's L1 cache.
const RECENT_SLOTS: usize = 2048;
/// Terms of up to this length are cached.
const MAX_RECENT_LEN: usize = 16;
/// Estimated encoded bytes that each class may spend initially, which lets it learn a large vocabulary.
const BASE_BUDGET_BYTES: usize = 256 << 10;
/// The budget that each page adds for each class: about 1% of its lines.
const BUDGET_BYTES_PER_PAGE: usize = 3 << 10;
/// The most that one page may spend on one class. Random text exceeds it, and so does not drain the budget.
const MAX_BYTES_PER_PAGE: usize = 24 << 10;

/// Builds the term index of a block.
#[derive(Default)]
pub(super) struct TermIndexBuilder {
    pages: usize,
    /// The budget that the pages so far have added for each class.
    earned_bytes: usize,
    /// The most that the current page may spend on one class.
    max_page_bytes: usize,
    dictionary: StringInterner,
    /// The terms of each page. Appending here and sorting once is cheaper than appending to a list per term, which
    /// misses the CPU cache.
    page_terms: Vec<Vec<u32>>,
    /// For each term, one past the last page for which it was staged.
    staged_until: Vec<u32>,
    /// Structured metadata counts as one more class.
    classes: [ClassState; METADATA + 1],
    overflow: [PageSet; OVERFLOW_SETS],
    metadata_masks: PageMasks,
    /// Zero-padded terms that occurred in the current page. Most terms repeat, and a hit saves a hash lookup.
    recent: Vec<u128>,
}

/// The budget of a class, and its terms in the current page. They are staged until their cost is known.
#[derive(Default)]
struct ClassState {
    spent_bytes: usize,
    /// The dictionary IDs of the staged terms that earlier pages have too.
    known_terms: Vec<u32>,
    /// The other staged terms, as ranges of the page's text.
    new_terms: Vec<Range<usize>>,
    staged_bytes: usize,
}

/// Which text of a page is being indexed.
#[derive(Clone, Copy)]
enum TextKind {
    Lines,
    Metadata,
}

/// A term in the text of the current page.
struct Occurrence {
    /// The index of the class whose budget the term counts against.
    class: usize,
    term: Range<usize>,
}

impl TermIndexBuilder {
    /// Indexes the lines or the structured metadata values of the current page.
    fn add_terms(&mut self, text: &[u8], masks: &PageMasks, word_starts: Option<&[u64]>, kind: TextKind) {
        let mut batch = Vec::with_capacity(PREFETCH_BATCH);
        masks.for_each_term(text, word_starts, |class, term| {
            if !self.insert_recent(text, &term) || !class.is_indexed(&text[term.clone()]) {
                return;
            }

            let class = match kind {
                TextKind::Lines => class as usize,
                TextKind::Metadata => METADATA,
            };
            batch.push(Occurrence { class, term });
            if batch.len() == PREFETCH_BATCH {
                self.stage_batch(text, &mut batch);
            }
        });
        self.stage_batch(text, &mut batch);

        let classes = match kind {
            TextKind::Lines => 0..METADATA,
            TextKind::Metadata => METADATA..METADATA + 1,
        };
        for class in classes {
            self.commit_staged(class, text);
        }
    }

    /// Caches the term at `term` in `text` if possible. Returns `false` if it was cached already.
    #[inline]
    fn insert_recent(&mut self, text: &[u8], term: &Range<usize>) -> bool {
        let Some(bytes) = text[term.start..].first_chunk() else { return true };
        if term.len() > MAX_RECENT_LEN {
            return true;
        }

        // Load 16 bytes, and zero those after the term.
        let padded = u128::from_le_bytes(*bytes) & (u128::MAX >> (128 - 8 * term.len()));
        // Fold the halves together, and pick the slot from the high bits of a multiplicative hash.
        let folded = padded as u64 ^ ((padded >> 64) as u64).rotate_left(29);
        let hash = folded.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let slot = &mut self.recent[(hash >> 48) as usize % RECENT_SLOTS];
        std::mem::replace(slot, padded) != padded
    }

    /// Stages the terms in `batch` and empties it. Skips those whose class already exceeds its limit for this page.
    #[inline(never)]
    fn stage_batch(&mut self, text: &[u8], batch: &mut Vec<Occurrence>) {
        batch.retain(|found| self.classes[found.class].staged_bytes <= self.max_page_bytes);
        self.dictionary.prefetch(batch.iter().map(|found| &text[found.term.clone()]));
        for Occurrence { class, term } in batch.drain(..) {
            self.stage(class, text, term);
        }
    }

    /// Stages the term at `term` in `text` for the current page, and adds its estimated encoded size.
    fn stage(&mut self, class: usize, text: &[u8], term: Range<usize>) {
        let state = &mut self.classes[class];
        let Some(id) = self.dictionary.find(&text[term.clone()]) else {
            // The estimate is one byte for the posting, plus the term compressed to half its length.
            state.staged_bytes += 1 + term.len() / 2;
            state.new_terms.push(term);
            return;
        };

        // A known term costs one byte for its posting, the first time that it occurs in the page.
        let staged_until = &mut self.staged_until[id as usize];
        if std::mem::replace(staged_until, self.pages as u32 + 1) <= self.pages as u32 {
            state.staged_bytes += 1;
            state.known_terms.push(id);
        }
    }

    /// Indexes the staged terms of a class if they fit its budget. Otherwise the page overflows.
    fn commit_staged(&mut self, class: usize, text: &[u8]) {
        let mut state = std::mem::take(&mut self.classes[class]);
        let remaining_bytes = BASE_BUDGET_BYTES + self.earned_bytes - state.spent_bytes;

        if state.staged_bytes <= self.max_page_bytes.min(remaining_bytes) {
            state.spent_bytes += state.staged_bytes;
            state.known_terms.extend(state.new_terms.iter().map(|term| self.intern(&text[term.clone()])));
            self.page_terms[self.pages].reserve_exact(state.known_terms.len());
            self.page_terms[self.pages].extend(&state.known_terms);
        } else {
            self.overflow[class].insert(self.pages);
        }

        state.known_terms.clear();
        state.new_terms.clear();
        self.classes[class] = ClassState { staged_bytes: 0, ..state };
    }

    fn intern(&mut self, term: &[u8]) -> u32 {
        let id = self.dictionary.intern(term);
        self.staged_until.resize(self.dictionary.len(), 0);
        id
    }
}

impl IndexBuilder for TermIndexBuilder {
    fn add_page(&mut self, page: &PageText<'_>) {
        self.earned_bytes += page.scale_budget(BUDGET_BYTES_PER_PAGE);
        self.max_page_bytes = page.scale_budget(MAX_BYTES_PER_PAGE);

        self.page_terms.push(Vec::new());
        self.recent.clear();
        self.recent.resize(RECENT_SLOTS, 0);
        self.add_terms(page.lines, page.masks, page.word_starts, TextKind::Lines);

        // This skips terms that the lines have too. Those are indexed, or the page overflows for their class.
        let mut masks = std::mem::take(&mut self.metadata_masks);
        masks.fill(page.metadata, &[]);
        self.add_terms(page.metadata, &masks, None, TextKind::Metadata);
        self.metadata_masks = masks;

        for hazard in Hazard::ALL.into_iter().filter(|hazard| page.has_hazard(*hazard)) {
            self.overflow[FIRST_HAZARD + hazard as usize].insert(self.pages);
        }
        self.pages += 1;
    }

    fn copy_pages(&mut self, source: &LoadedPart, pages: Range<usize>) -> Result<()> {
        let source: &TermIndex = source.downcast()?;
        for (copied, overflow) in self.overflow.iter_mut().zip(&source.overflow) {
            for page in pages.clone().filter(|page| overflow.contains(*page)) {
                copied.insert(self.pages + page - pages.start);
            }
        }

        self.page_terms.resize(self.pages + pages.len(), Vec::new());
        for term in 0..source.term_count() {
            // The term enters the dictionary only if one of the copied pages has it.
            let mut id = None;
            for page in source.term_pages(term, pages.clone()) {
                let id = *id.get_or_insert_with(|| self.intern(source.term(term)));
                self.page_terms[self.pages + page - pages.start].push(id);
            }
        }

        self.pages += pages.len();
        self.earned_bytes += pages.len() * BUDGET_BYTES_PER_PAGE;
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        let posting_bytes: usize = self.page_terms.iter().map(|terms| size_of_val(&terms[..])).sum();
        self.dictionary.memory_bytes() + posting_bytes + size_of_val(&self.staged_until[..])
    }

    fn finish(self: Box<Self>) -> Result<EncodedIndex> {
        let mut pages = Vec::new();
        put_varint(&mut pages, self.pages as u64);
        for overflow in &self.overflow {
            overflow.write_bitmap(self.pages.div_ceil(8), &mut pages);
        }

        let lists = PostingLists::new(self.page_terms, self.dictionary.len());
        let mut dictionary = vec![SEPARATOR];
        let mut lengths = Vec::new();
        let mut postings = Vec::new();
        for (term, id) in self.dictionary.sorted() {
            dictionary.extend_from_slice(term);
            dictionary.push(SEPARATOR);

            let start = postings.len();
            lists.encode(id as usize, &mut postings);
            put_varint(&mut lengths, (postings.len() - start) as u64);
        }

        let header = compress([pages, dictionary, lengths, postings])?;
        Ok(EncodedIndex { header, data: Vec::new() })
    }
}

/// The pages of each term.
struct PostingLists {
    /// The concatenated lists.
    pages: Vec<u32>,
    /// The end offset of each list, by term ID.
    ends: Vec<usize>,
}

impl PostingLists {
    /// Inverts `page_terms` with a counting sort.
    fn new(page_terms: Vec<Vec<u32>>, term_count: usize) -> Self {
        let mut offsets = vec![0; term_count + 1];
        for id in page_terms.iter().flatten() {
            offsets[*id as usize + 1] += 1;
        }
        for id in 1..offsets.len() {
            offsets[id] += offsets[id - 1];
        }

        // This advances each start offset to the end of its list.
        let mut pages = vec![0; offsets[term_count]];
        for (page, terms) in (0u32..).zip(page_terms) {
            for id in terms {
                pages[offsets[id as usize]] = page;
                offsets[id as usize] += 1;
            }
        }
        Self { pages, ends: offsets }
    }

    /// Appends the gaps between the pages of a term.
    fn encode(&self, id: usize, out: &mut Vec<u8>) {
        let start = if id == 0 { 0 } else { self.ends[id - 1] };
        let mut next_page = 0;
        for page in &self.pages[start..self.ends[id]] {
            // A new term may have been staged twice for a page.
            if let Some(gap) = page.checked_sub(next_page) {
                put_varint(out, gap.into());
            }
            next_page = page + 1;
        }
    }
}

/// Compresses each part in two ways, and keeps the smaller result. The general settings suit words, which repeat
/// over long distances. Random IDs compress better with nearby matches only, because distant ones cost more than they save.
fn compress(parts: [Vec<u8>; 4]) -> Result<Vec<u8>> {
    let mut general = Compressor::new(ZSTD_LEVEL)?;
    let mut nearby = Compressor::tuned(Tuning::NEARBY)?;

    let mut out = Vec::new();
    for part in parts {
        let mut by_general = Vec::new();
        let mut by_nearby = Vec::new();
        put_compressed(&part, &mut general, &mut by_general)?;
        put_compressed(&part, &mut nearby, &mut by_nearby)?;
        out.extend(std::cmp::min_by_key(by_general, by_nearby, Vec::len));
    }
    Ok(out)
}
