//! Line index lookup keys, extracted from a line predicate once per query and evaluated against each block.

use std::ops::{BitAnd, BitOr};

use skald_model::LinePredicate;
use skald_model::line_filter::RequiredLiteral;

use crate::block::delta::load_u64_le;

use super::words::{self, WordIndex, WordRun};
use super::{IdFilter, LegacyIdFilter, MIN_ID_LEN, PageSet, anchor_hash};

/// The IDs and words that a line must contain to match a predicate, in conjunctive normal form. Empty if the
/// predicate requires none.
#[derive(Clone, Debug, Default)]
pub struct LineIndexKeys {
    /// All clauses must hold. A clause holds if at least one of its literals occurs.
    pub(super) clauses: Vec<Vec<Literal>>,
}

/// The keys of a search string. A line that contains the string contains all of them.
#[derive(Clone, Debug)]
pub(super) struct Literal {
    pub(super) ids: Vec<IdRun>,
    words: Vec<WordRun>,
}

/// An ID-like run of letters and digits in a needle.
#[derive(Clone, Debug)]
pub(super) struct IdRun {
    /// Hash of the first eight bytes.
    pub(super) first_anchor: u64,
    /// Hash of the last eight bytes.
    pub(super) last_anchor: u64,
    /// The run's bit in a page's bitset of token lengths: its length, capped at 63.
    pub(super) len_bit: u32,
    /// Whether a token must start where the run starts.
    pub(super) starts_token: bool,
    /// Whether a token must end where the run ends.
    pub(super) ends_token: bool,
}

impl LineIndexKeys {
    /// Extracts the keys of `predicate`.
    pub fn new(predicate: &LinePredicate) -> Self {
        let mut clauses = Vec::new();
        for clause in predicate.required_literals() {
            let literals: Vec<_> = clause.into_iter().map(Literal::new).collect();
            // A literal without IDs or words may occur in any page, so its clause cannot prune.
            if !literals.is_empty() && !literals.iter().any(Literal::is_empty) {
                clauses.push(literals);
            }
        }
        Self { clauses }
    }

    /// Extracts the keys for an exact match on a structured metadata value.
    pub fn for_metadata_value(value: &str) -> Self {
        // The filter indexes each value between delimiters, so both of its ends are token boundaries.
        let ids = id_runs(format!(" {value} ").as_bytes());
        let clauses = if ids.is_empty() { vec![] } else { vec![vec![Literal { ids, words: vec![] }]] };
        Self { clauses }
    }

    /// Returns `true` if the line index cannot prune any page for the predicate.
    pub fn is_empty(&self) -> bool {
        self.clauses.is_empty()
    }

    /// Returns the number of IDs to look up in the ID filter.
    pub fn id_count(&self) -> usize {
        self.ids().count()
    }

    /// Returns the ID runs of all literals.
    pub(super) fn ids(&self) -> impl Iterator<Item = &IdRun> {
        self.clauses.iter().flatten().flat_map(|literal| &literal.ids)
    }

    /// Returns `true` if every matching line must contain one of the IDs, which is highly selective.
    pub fn requires_id(&self) -> bool {
        self.clauses.iter().any(|literals| literals.iter().all(|l| !l.ids.is_empty()))
    }
}

impl Literal {
    fn new(substring: RequiredLiteral<'_>) -> Self {
        Self { ids: id_runs(substring.text), words: words::word_runs(substring) }
    }

    fn is_empty(&self) -> bool {
        self.ids.is_empty() && self.words.is_empty()
    }
}

impl IdRun {
    /// Returns `true` if the run may occur in a page whose ID-like tokens have `token_lengths`. `has_first`
    /// and `has_last` probe the page for the run's first and last anchor.
    pub(super) fn may_occur(
        &self,
        token_lengths: u64,
        has_first: impl FnOnce() -> bool,
        has_last: impl FnOnce() -> bool,
    ) -> bool {
        // Keep the lengths that are at least the run's. All lengths of 63 or more share one bit.
        let at_least = token_lengths >> self.len_bit;
        if at_least == 0 {
            return false;
        }
        let longer = if self.len_bit == 63 { at_least } else { at_least >> 1 };
        let must_be_equal = longer == 0;
        (!(self.starts_token || must_be_equal) || has_first())
            && (!(self.ends_token || must_be_equal) || has_last())
    }
}

/// The result of a line index lookup: the line pages of one block that may match a predicate.
///
/// There may be false positives, but no false negatives.
#[derive(Debug)]
pub struct PageProbe {
    /// The candidate pages, or `None` if no page is pruned.
    pages: Option<PageSet>,
}

impl PageProbe {
    /// Looks up `keys` in a block's ID filter and word index. An absent index prunes nothing.
    pub fn new(filter: Option<&IdFilter>, words: Option<&WordIndex>, keys: &LineIndexKeys) -> Self {
        Self::evaluate(|run| filter.map(|f| f.candidate_pages(run)), words, keys)
    }

    /// Like [`Self::new`], for a block with a legacy ID filter.
    pub(crate) fn for_legacy_block(
        filter: &LegacyIdFilter,
        words: Option<&WordIndex>,
        keys: &LineIndexKeys,
    ) -> Self {
        Self::evaluate(|run| Some(filter.candidate_pages(run)), words, keys)
    }

    fn evaluate(
        pages_for_id: impl Fn(&IdRun) -> Option<PageSet>,
        words: Option<&WordIndex>,
        keys: &LineIndexKeys,
    ) -> Self {
        let pages_for_literal = |literal: &Literal| {
            let ids = literal.ids.iter().filter_map(&pages_for_id).reduce(BitAnd::bitand);
            // Skip the word index if the ID filter has already pruned every page.
            if ids.as_ref().is_some_and(PageSet::is_empty) {
                return ids;
            }
            let words =
                words.filter(|_| !literal.words.is_empty()).map(|w| w.candidate_pages(&literal.words));
            ids.into_iter().chain(words).reduce(BitAnd::bitand)
        };
        // A clause cannot prune if one of its literals may occur in any page.
        let pages_for_clause = |literals: &Vec<Literal>| {
            let pages = literals.iter().map(pages_for_literal).collect::<Option<Vec<_>>>()?;
            pages.into_iter().reduce(BitOr::bitor)
        };
        Self { pages: keys.clauses.iter().filter_map(pages_for_clause).reduce(BitAnd::bitand) }
    }

    /// Returns `true` if line page `page` may contain a matching line.
    pub fn may_match(&self, page: usize) -> bool {
        self.pages.as_ref().is_none_or(|pages| pages.contains(page))
    }

    /// Returns `true` if any page may contain a matching line.
    pub fn may_match_any(&self) -> bool {
        self.pages.as_ref().is_none_or(|pages| !pages.is_empty())
    }
}

/// Returns the ID-like runs in `literal`.
fn id_runs(literal: &[u8]) -> Vec<IdRun> {
    let mut out = Vec::new();
    let mut start = 0;
    while start < literal.len() {
        if !literal[start].is_ascii_alphanumeric() {
            start += 1;
            continue;
        }
        let len = literal[start..].iter().take_while(|b| b.is_ascii_alphanumeric()).count();
        let run = &literal[start..start + len];
        if len >= MIN_ID_LEN && run.iter().any(u8::is_ascii_digit) {
            out.push(IdRun {
                first_anchor: anchor_hash(load_u64_le(run, 0)),
                last_anchor: anchor_hash(load_u64_le(run, len - MIN_ID_LEN)),
                len_bit: len.min(63) as u32,
                starts_token: start > 0,
                ends_token: start + len < literal.len(),
            });
        }
        start += len;
    }
    out
}
