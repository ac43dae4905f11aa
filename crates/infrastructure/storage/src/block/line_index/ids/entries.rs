//! The ID filter of entries that are still in memory. It is the [filter of a block](super::blocks), sized for one push.

use skald_model::batch::Entries;

use super::blocks::{BlockFilter, FilterShape, PendingText};
use super::{IdToken, Sampling, id_tokens};
use crate::block::line_index::LineIndexKeys;

/// The filter has one byte for this many bytes of entries: 19 bits per anchor if each line of 150 bytes has a new trace ID.
const TEXT_BYTES_PER_BYTE: usize = 32;
const MIN_BYTES: usize = 16;
/// Text is tokenized in pieces of this size, which stay in the CPU's cache.
const PIECE_BYTES: usize = 16 << 10;

/// Tells which IDs the entries of one push cannot contain.
#[derive(Debug)]
pub struct EntriesFilter(BlockFilter);

/// The IDs that a matching entry must contain, in conjunctive normal form.
#[derive(Default)]
pub struct IdSearch {
    clauses: Vec<Vec<Alternative>>,
}

struct Alternative {
    tokens: Vec<IdToken>,
    /// Whether a line may spell it with JSON escapes.
    is_parsed: bool,
}

impl EntriesFilter {
    /// Indexes the lines and the structured metadata of `entries`.
    pub fn new(entries: &Entries) -> Self {
        let bytes = Self::memory_bytes(entries.body.len() + entries.metadata.len());
        let mut filter = BlockFilter::new(FilterShape::unpartitioned(bytes as u32));

        let mut text = PendingText::default();
        for entry in &entries.refs {
            text.push(entries.line(entry), entries.metadata(entry));
            if text.bytes() >= PIECE_BYTES {
                filter.add_text(&mut text);
            }
        }
        filter.add_text(&mut text);
        Self(filter)
    }

    /// Returns the size of the filter of entries with `text_bytes` of lines and structured metadata.
    pub fn memory_bytes(text_bytes: usize) -> usize {
        MIN_BYTES.max(text_bytes / TEXT_BYTES_PER_BYTE)
    }

    /// Returns `false` if none of the entries has the IDs of `search`.
    pub fn may_match(&self, search: &IdSearch) -> bool {
        let may_occur = |Alternative { tokens, is_parsed }: &Alternative| {
            (*is_parsed && self.0.has_escapes()) || tokens.iter().all(|token| self.0.may_contain(token))
        };
        search.clauses.iter().all(|clause| clause.iter().any(may_occur))
    }
}

impl IdSearch {
    /// Also requires the IDs among `keys`.
    pub fn require(&mut self, keys: &LineIndexKeys) {
        for clause in keys.clauses() {
            let alternatives = clause.iter().map(|literal| {
                let tokens = id_tokens(literal, Sampling::Minimizers);
                (!tokens.is_empty()).then(|| Alternative { tokens, is_parsed: literal.is_parsed() })
            });
            // An alternative without an ID may be in any entry.
            self.clauses.extend(alternatives.collect::<Option<Vec<_>>>());
        }
    }

    /// Returns `true` if it requires no ID.
    pub fn is_empty(&self) -> bool {
        self.clauses.is_empty()
    }
}
