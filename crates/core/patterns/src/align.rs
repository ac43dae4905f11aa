//! Derives the pattern of a cluster by aligning its shapes.
//!
//! The shapes of a [cluster](crate::cluster), its *members*, have the same keywords. The text before, between
//! or after keywords is a *gap*.
//!
//! A shape is a sequence of *pieces*: punctuation, a token, punctuation, and so on. Within a gap, the members' pieces
//! are paired into *columns* from both ends, for as long as the punctuation and field names agree. One wildcard
//! stands for the unpaired *middle*, except for shared punctuation at its ends. With the keywords `copy` and `done`:
//!
//! ```text
//! member    copy /a [/x] done
//! member    copy /b [/y, /z] done
//! pattern   copy <_> [/<*>] done
//! ```
//!
//! An *outlier* is a value that is far rarer than the others in its position. A wildcard would hide it, so its
//! members get a pattern of their own.

use std::ops::Range;

use rustc_hash::FxHashMap;

use crate::Pattern;
use crate::pattern::{ANY, WORD, is_blank, is_marker};
use crate::token::{Role, Token};

/// Every regular value in a position has at least this many times the lines of an outlier.
const OUTLIER_RATIO: u64 = 100;
/// Replaces [`OUTLIER_RATIO`] in a position that has only one regular value.
const CONSTANT_OUTLIER_RATIO: u64 = 20;
/// If a position has more rare values than this, they are ordinary values of a variable and not outliers.
const MAX_OUTLIERS: usize = 3;

/// A shape of a cluster.
pub(crate) struct Member<'a> {
    /// The caller's index of the shape, which [`Aligned::shapes`] reports.
    pub(crate) index: usize,
    pub(crate) text: &'a str,
    pub(crate) lines: u64,
    pub(crate) tokens: &'a [Token],
    /// The indexes of the tokens that are the cluster's keywords.
    pub(crate) keyword_tokens: Vec<usize>,
}

/// A pattern and the indexes of its shapes.
pub(crate) struct Aligned {
    pub(crate) pattern: Pattern,
    pub(crate) shapes: Vec<usize>,
}

impl Aligned {
    fn new(pattern: String, members: &[Member<'_>]) -> Self {
        Self { pattern: Pattern(pattern), shapes: members.iter().map(|member| member.index).collect() }
    }
}

/// Whether the members agree in a piece.
#[derive(Clone, Copy)]
enum Column {
    Constant,
    Varying,
}

struct Alignment<'a> {
    members: &'a [Member<'a>],
    pattern: String,
    /// For each member, its first value that is an outlier.
    outliers: Vec<Option<&'a str>>,
}

/// Returns the pattern of `members` with their indexes. Members with an outlier get patterns of their own.
pub(crate) fn align(members: Vec<Member<'_>>) -> Vec<Aligned> {
    if let [member] = &members[..] {
        return vec![Aligned::new(member.text.to_owned(), &members)];
    }

    let Alignment { pattern, outliers, .. } = Alignment::new(&members);
    if outliers.iter().all(Option::is_none) {
        return vec![Aligned::new(pattern, &members)];
    }

    let outliers: Vec<_> = outliers.into_iter().map(|outlier| outlier.map(str::to_owned)).collect();
    let mut parts: FxHashMap<_, Vec<_>> = FxHashMap::default();
    for (member, outlier) in members.into_iter().zip(outliers) {
        parts.entry(outlier).or_default().push(member);
    }
    parts.values().map(|part| Aligned::new(Alignment::new(part).pattern, part)).collect()
}

/// Takes the line count of each value in a position, and returns the highest count that belongs to an outlier, or 0
/// if there is no outlier. For example, the counts `[2, 500, 900]` yield 2.
pub(crate) fn outlier_limit(mut lines: Vec<u64>) -> u64 {
    lines.sort_unstable();
    let max_outliers = MAX_OUTLIERS.min(lines.len().saturating_sub(1));

    for count in (1..=max_outliers).rev() {
        let largest_outlier = lines[count - 1];
        let regular = &lines[count..];
        let ratio = if regular.len() == 1 { CONSTANT_OUTLIER_RATIO } else { OUTLIER_RATIO };
        if largest_outlier <= regular[0] / ratio {
            return largest_outlier;
        }
    }
    0
}

impl<'a> Alignment<'a> {
    fn new(members: &'a [Member<'a>]) -> Self {
        let mut alignment = Self { members, pattern: String::new(), outliers: vec![None; members.len()] };
        for gap in 0..=members[0].keyword_tokens.len() {
            alignment.append_gap(gap);
            if gap < members[0].keyword_tokens.len() {
                // The keyword is the piece directly after the gap.
                alignment.append_column(Column::Constant, |member| member.gap_pieces(gap).end);
            }
        }
        alignment
    }

    /// Appends the pattern of gap number `gap`, which precedes the keyword with the same number.
    fn append_gap(&mut self, gap: usize) {
        let members = self.members;
        let shortest = members.iter().map(|member| member.gap_pieces(gap).len()).min().unwrap_or(0);
        let mut prefix = self.aligned_columns(shortest, |member, offset| member.nth(gap, offset));
        let mut suffix =
            self.aligned_columns(shortest - prefix.len(), |member, offset| member.nth_back(gap, offset));

        let has_middle = self.middles(gap, &prefix, &suffix).any(|text| !text.is_empty());
        // A wildcard matches at least one byte, so columns move into the middle until every member has text there.
        while has_middle && self.middles(gap, &prefix, &suffix).any(str::is_empty) {
            let taken = prefix.pop().or_else(|| suffix.pop());
            if taken.is_none() {
                break;
            }
        }

        for (offset, column) in prefix.iter().enumerate() {
            self.append_column(*column, |member| member.nth(gap, offset));
        }
        if has_middle {
            let texts: Vec<_> = self.middles(gap, &prefix, &suffix).collect();
            self.append_middle(&texts);
        }
        for (offset, column) in suffix.iter().enumerate().rev() {
            self.append_column(*column, |member| member.nth_back(gap, offset));
        }
    }

    /// Compares up to `limit` pieces of each member, for as long as only values differ.
    fn aligned_columns(&self, limit: usize, piece_at: impl Fn(&Member<'_>, usize) -> usize) -> Vec<Column> {
        let first = &self.members[0];
        let expected: Vec<_> = (0..limit).map(|offset| first.piece(piece_at(first, offset))).collect();

        let mut columns = vec![Column::Constant; limit];
        for member in &self.members[1..] {
            for offset in 0..columns.len() {
                let piece = piece_at(member, offset);
                if member.piece(piece) == expected[offset] {
                    continue;
                }
                if !member.is_value(piece) {
                    columns.truncate(offset);
                    break;
                }
                columns[offset] = Column::Varying;
            }
        }
        columns
    }

    /// Returns each member's text in `gap` between the aligned columns.
    fn middles(&self, gap: usize, prefix: &[Column], suffix: &[Column]) -> impl Iterator<Item = &'a str> {
        self.members.iter().map(move |member| {
            let pieces = member.gap_pieces(gap);
            member.pieces(pieces.start + prefix.len()..pieces.end - suffix.len())
        })
    }

    /// Appends the pattern of texts that do not align, keeping the punctuation that they start and end with.
    fn append_middle(&mut self, texts: &[&'a str]) {
        // The wildcard needs one byte of every text.
        let max_kept = texts.iter().map(|text| text.len().saturating_sub(1)).min().unwrap_or(0);
        let leading =
            (0..max_kept).take_while(|offset| share_punctuation(texts, |text| text[*offset])).count();
        let trailing = (1..=max_kept - leading)
            .take_while(|offset| share_punctuation(texts, |text| text[text.len() - offset]))
            .count();

        let first = texts[0];
        let inner: Vec<_> = texts.iter().map(|text| &text[leading..text.len() - trailing]).collect();
        self.pattern.push_str(&first[..leading]);
        self.append_text_or_wildcard(&inner);
        self.pattern.push_str(&first[first.len() - trailing..]);
    }

    /// Appends the pattern of one `piece` of each member.
    fn append_column(&mut self, column: Column, piece: impl Fn(&Member<'_>) -> usize) {
        let members = match column {
            Column::Constant => &self.members[..1],
            Column::Varying => self.members,
        };
        let texts: Vec<_> = members.iter().map(|member| member.piece(piece(member))).collect();
        self.append_text_or_wildcard(&texts);
    }

    /// Appends the text that all members have, or else a wildcard.
    fn append_text_or_wildcard(&mut self, texts: &[&'a str]) {
        if texts.iter().all(|text| *text == texts[0]) {
            self.pattern.push_str(texts[0]);
            return;
        }

        let has_blank = texts.iter().any(|text| text.bytes().any(is_blank));
        let wildcard = char::from(if has_blank { ANY } else { WORD });
        if !self.pattern.ends_with([wildcard, ANY.into()]) {
            self.pattern.push(wildcard);
        }
        self.record_outliers(texts);
    }

    /// Marks the members whose text under a wildcard is far rarer than the others.
    fn record_outliers(&mut self, texts: &[&'a str]) {
        let mut lines: FxHashMap<&str, u64> = FxHashMap::default();
        for (text, member) in texts.iter().zip(self.members) {
            let total = lines.entry(text).or_default();
            *total = total.saturating_add(member.lines);
        }
        let limit = outlier_limit(lines.values().copied().collect());
        if limit == 0 {
            return;
        }

        // If some texts contain masked values, the position holds identifiers such as hosts or paths, and a rare one is
        // expected. Only a plain word counts as an outlier there.
        let has_masks = lines.keys().any(|text| text.contains(is_marker));
        for (text, outlier) in texts.iter().zip(&mut self.outliers) {
            if lines[text] <= limit && (!has_masks || text.chars().all(char::is_alphabetic)) {
                outlier.get_or_insert(text);
            }
        }
    }
}

/// Returns `true` if `byte_at` selects the same space or punctuation in all `texts`.
fn share_punctuation(texts: &[&str], byte_at: impl Fn(&[u8]) -> u8) -> bool {
    let byte = byte_at(texts[0].as_bytes());
    (byte == b' ' || byte.is_ascii_punctuation()) && texts.iter().all(|text| byte_at(text.as_bytes()) == byte)
}

impl<'a> Member<'a> {
    /// Returns the range of pieces in gap number `gap`. Token `i` is piece `2i + 1`, and even pieces are punctuation.
    fn gap_pieces(&self, gap: usize) -> Range<usize> {
        let first_token = if gap == 0 { 0 } else { self.keyword_tokens[gap - 1] + 1 };
        let end_token = self.keyword_tokens.get(gap).copied().unwrap_or(self.tokens.len());
        2 * first_token..2 * end_token + 1
    }

    /// Returns the piece at `offset` from the start of `gap`.
    fn nth(&self, gap: usize, offset: usize) -> usize {
        self.gap_pieces(gap).start + offset
    }

    /// Returns the piece at `offset` from the end of `gap`.
    fn nth_back(&self, gap: usize, offset: usize) -> usize {
        self.gap_pieces(gap).end - 1 - offset
    }

    fn is_value(&self, piece: usize) -> bool {
        piece % 2 == 1 && self.tokens[piece / 2].role != Role::Key
    }

    fn piece(&self, piece: usize) -> &'a str {
        self.pieces(piece..piece + 1)
    }

    fn pieces(&self, pieces: Range<usize>) -> &'a str {
        &self.text[self.piece_start(pieces.start)..self.piece_start(pieces.end)]
    }

    /// Returns the offset of `piece` in the text.
    #[inline]
    fn piece_start(&self, piece: usize) -> usize {
        if piece == 0 {
            return 0;
        }
        match self.tokens.get((piece - 1) / 2) {
            Some(token) if piece % 2 == 1 => token.range().start,
            Some(previous) => previous.range().end,
            None => self.text.len(),
        }
    }
}
