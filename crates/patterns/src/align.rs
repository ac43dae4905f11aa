//! Derives the pattern of a cluster by aligning its shapes.
//!
//! A shape is a sequence of *pieces*: punctuation, a token, punctuation, and so on. The keywords align the
//! shapes. Between two keywords, pieces are aligned from both ends for as long as the punctuation agrees, and
//! one wildcard stands for the rest.

use std::ops::Range;

use rustc_hash::FxHashMap;

use crate::Pattern;
use crate::pattern::{ANY, WORD, is_blank, is_marker};
use crate::token::{Role, Token};

/// An outlier has at most this fraction of the lines of every regular value in its position.
const OUTLIER_RATIO: u64 = 100;
/// The fraction for a position that has only one regular value.
const CONSTANT_OUTLIER_RATIO: u64 = 20;
/// More rare values than this are the tail of a variable's distribution.
const MAX_OUTLIERS: usize = 3;

/// A shape of a cluster.
pub(crate) struct Member<'a> {
    pub(crate) index: usize,
    pub(crate) text: &'a str,
    pub(crate) lines: u64,
    pub(crate) tokens: &'a [Token],
    /// The indexes of the tokens that are the cluster's keywords.
    pub(crate) anchors: Vec<usize>,
}

struct Alignment<'a> {
    members: &'a [Member<'a>],
    pattern: String,
    /// For each member, its first value that is an outlier.
    outliers: Vec<Option<&'a str>>,
}

/// Returns the pattern of `members` with their indexes. Members with an outlier get patterns of their own.
pub(crate) fn align(members: Vec<Member<'_>>) -> Vec<(Pattern, Vec<usize>)> {
    let indexes = |members: &[Member<'_>]| members.iter().map(|member| member.index).collect();
    if let [member] = &members[..] {
        return vec![(Pattern(member.text.to_owned()), indexes(&members))];
    }
    let Alignment { pattern, outliers, .. } = Alignment::new(&members);
    if outliers.iter().all(Option::is_none) {
        return vec![(Pattern(pattern), indexes(&members))];
    }
    let outliers: Vec<_> = outliers.into_iter().map(|outlier| outlier.map(str::to_owned)).collect();
    let mut parts: FxHashMap<_, Vec<_>> = FxHashMap::default();
    for (member, outlier) in members.into_iter().zip(outliers) {
        parts.entry(outlier).or_default().push(member);
    }
    parts.values().map(|part| (Pattern(Alignment::new(part).pattern), indexes(part))).collect()
}

/// Given the number of lines of each value in a position, returns the number up to which a value is an
/// outlier: one of a few that are far rarer than all others. Returns 0 if there is none.
pub(crate) fn outlier_limit(mut lines: Vec<u64>) -> u64 {
    lines.sort_unstable();
    let ratio =
        |regular: usize| if regular + 1 == lines.len() { CONSTANT_OUTLIER_RATIO } else { OUTLIER_RATIO };
    let first_regular =
        (1..lines.len().min(MAX_OUTLIERS + 1)).rfind(|i| lines[i - 1] <= lines[*i] / ratio(*i));
    first_regular.map_or(0, |index| lines[index - 1])
}

impl<'a> Alignment<'a> {
    fn new(members: &'a [Member<'a>]) -> Self {
        let mut alignment = Self { members, pattern: String::new(), outliers: vec![None; members.len()] };
        for gap in 0..=members[0].anchors.len() {
            alignment.gap(gap);
            if gap < members[0].anchors.len() {
                alignment.column(false, |member| member.gap(gap).end);
            }
        }
        alignment
    }

    /// Appends the pattern of the text before the keyword `gap`.
    fn gap(&mut self, gap: usize) {
        let members = self.members;
        let from_start = |member: &Member<'_>, offset: usize| member.gap(gap).start + offset;
        let from_end = |member: &Member<'_>, offset: usize| member.gap(gap).end - 1 - offset;
        let shortest = members.iter().map(|member| member.gap(gap).len()).min().unwrap_or(0);
        let first_columns = self.aligned_columns(shortest, from_start);
        let last_columns = self.aligned_columns(shortest - first_columns.len(), from_end);
        let mut prefix = first_columns.len();
        let mut suffix = last_columns.len();
        let middle = |member: &'a Member<'a>, prefix: usize, suffix: usize| {
            member.pieces(member.gap(gap).start + prefix..member.gap(gap).end - suffix)
        };
        let has_middle = members.iter().any(|member| !middle(member, prefix, suffix).is_empty());
        // A wildcard matches at least one byte.
        while has_middle && members.iter().any(|member| middle(member, prefix, suffix).is_empty()) {
            match (prefix, suffix) {
                (0, 0) => break,
                (0, _) => suffix -= 1,
                _ => prefix -= 1,
            }
        }
        for (offset, varies) in first_columns[..prefix].iter().enumerate() {
            self.column(*varies, |member| from_start(member, offset));
        }
        if has_middle {
            self.middle(&members.iter().map(|member| middle(member, prefix, suffix)).collect::<Vec<_>>());
        }
        for (offset, varies) in last_columns[..suffix].iter().enumerate().rev() {
            self.column(*varies, |member| from_end(member, offset));
        }
    }

    /// Compares up to `limit` pieces of each member, for as long as only values differ. Returns for each of those
    /// columns whether it varies.
    fn aligned_columns(&self, limit: usize, piece: impl Fn(&Member<'_>, usize) -> usize) -> Vec<bool> {
        let first = &self.members[0];
        let expected: Vec<_> = (0..limit).map(|offset| first.piece(piece(first, offset))).collect();
        let mut columns = vec![false; limit];
        for member in &self.members[1..] {
            let mismatch = columns.iter_mut().enumerate().position(|(offset, varies)| {
                let piece = piece(member, offset);
                let differs = member.piece(piece) != expected[offset];
                *varies |= differs;
                differs && !member.is_value(piece)
            });
            columns.truncate(mismatch.unwrap_or(limit));
        }
        columns
    }

    /// Appends the pattern of texts that do not align, keeping the punctuation that they start and end with.
    fn middle(&mut self, texts: &[&'a str]) {
        let first = texts[0].as_bytes();
        let room = texts.iter().map(|text| text.len().saturating_sub(1)).min().unwrap_or(0);
        let is_common = |byte: u8, at: &dyn Fn(&[u8]) -> u8| {
            (byte == b' ' || byte.is_ascii_punctuation())
                && texts.iter().all(|text| at(text.as_bytes()) == byte)
        };
        let start = (0..room).take_while(|i| is_common(first[*i], &|text| text[*i])).count();
        let end = (1..=room - start)
            .take_while(|i| is_common(first[first.len() - i], &|text| text[text.len() - i]))
            .count();
        self.pattern.push_str(&texts[0][..start]);
        self.push(&texts.iter().map(|text| &text[start..text.len() - end]).collect::<Vec<_>>());
        self.pattern.push_str(&texts[0][first.len() - end..]);
    }

    fn column(&mut self, varies: bool, piece: impl Fn(&Member<'_>) -> usize) {
        let members = if varies { self.members } else { &self.members[..1] };
        self.push(&members.iter().map(|member| member.piece(piece(member))).collect::<Vec<_>>());
    }

    /// Appends the text that all members have, or else a wildcard.
    fn push(&mut self, texts: &[&'a str]) {
        if texts.iter().all(|text| *text == texts[0]) {
            return self.pattern.push_str(texts[0]);
        }
        let has_blank = texts.iter().any(|text| text.bytes().any(is_blank));
        let wildcard = if has_blank { ANY } else { WORD }.into();
        if !self.pattern.ends_with([wildcard, ANY.into()]) {
            self.pattern.push(wildcard);
        }

        let mut lines: FxHashMap<&str, u64> = FxHashMap::default();
        for (text, member) in texts.iter().zip(self.members) {
            let total = lines.entry(text).or_default();
            *total = total.saturating_add(member.lines);
        }
        let limit = outlier_limit(lines.values().copied().collect());
        if limit == 0 {
            return;
        }
        // Where values are masked, another host or path is no news, but a plain word is.
        let has_masks = lines.keys().any(|text| text.contains(is_marker));
        for (text, outlier) in texts.iter().zip(&mut self.outliers) {
            if lines[text] <= limit && (!has_masks || text.chars().all(char::is_alphabetic)) {
                outlier.get_or_insert(text);
            }
        }
    }
}

impl<'a> Member<'a> {
    /// Returns the pieces before the keyword `gap`, back to the previous keyword. Token `i` is piece `2i + 1`.
    fn gap(&self, gap: usize) -> Range<usize> {
        let start = gap.checked_sub(1).map_or(0, |previous| 2 * self.anchors[previous] + 2);
        start..2 * self.anchors.get(gap).unwrap_or(&self.tokens.len()) + 1
    }

    fn is_value(&self, piece: usize) -> bool {
        piece % 2 == 1 && self.tokens[piece / 2].role != Role::Key
    }

    fn piece(&self, piece: usize) -> &'a str {
        self.pieces(piece..piece + 1)
    }

    fn pieces(&self, pieces: Range<usize>) -> &'a str {
        let offset = |piece: usize| match piece.checked_sub(1).map(|index| self.tokens.get(index / 2)) {
            None => 0,
            Some(None) => self.text.len(),
            Some(Some(token)) if piece % 2 == 1 => token.range().start,
            Some(Some(token)) => token.range().end,
        };
        &self.text[offset(pieces.start)..offset(pieces.end)]
    }
}
