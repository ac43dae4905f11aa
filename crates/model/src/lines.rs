//! Lossless handling of raw text lines, shared by the collector, `skald push` and the text ingestion
//! endpoints.
//!
//! The server rejects entries over `max_line_size`, and deduplicates entries with the same timestamp and
//! line. [`split`] and [`TieBreaker`] keep both rules from discarding a line that a program wrote.

use memchr::memrchr2;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::Timestamp;

/// The default of the server's `max_line_size`, and the size at which Skald's own clients split lines.
pub const MAX_LINE_BYTES: usize = 256 << 10;

/// Returns the length of the first piece of `text`, which is at most `max_bytes` but at least one byte
/// unless `text` is empty.
///
/// Prefers to cut after the last line feed or carriage return in the second half of the allowed range, then
/// after the last space or comma there, so that messages and words stay searchable. Otherwise it cuts at a
/// UTF-8 character boundary. The result depends only on the first `max_bytes + 1` bytes.
pub fn split_point(text: &[u8], max_bytes: usize) -> usize {
    let max_bytes = max_bytes.max(1);
    if text.len() <= max_bytes {
        return text.len();
    }
    let min_bytes = max_bytes / 2;
    let window = &text[min_bytes..max_bytes];
    let is_char_boundary = |offset: &usize| text[*offset] & 0xc0 != 0x80;
    memrchr2(b'\n', b'\r', window)
        .or_else(|| memrchr2(b' ', b',', window))
        .map(|offset| min_bytes + offset + 1)
        .or_else(|| (1..=max_bytes).rev().take(4).find(is_char_boundary))
        .unwrap_or(max_bytes)
}

/// Splits `line` at [`split_point`]s. The pieces concatenate to `line`; an empty line is one empty piece.
pub fn split(line: &[u8], max_bytes: usize) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(line);
    std::iter::from_fn(move || {
        let text = rest?;
        let (piece, tail) = text.split_at(split_point(text, max_bytes));
        rest = Some(tail).filter(|tail| !tail.is_empty());
        Some(piece)
    })
}

/// Number of recent timestamps whose lines a [`TieBreaker`] tracks.
const MAX_TRACKED_TIMESTAMPS: usize = 8;

/// Separates equal lines that have the same coarse timestamp, by adding nanoseconds.
///
/// Lines with the same timestamp keep their order. The result depends only on the sequence of calls, so
/// entries that are sent again get the same timestamps and are still deduplicated. The state has a fixed
/// size, and can be serialized to resume the sequence after a restart.
///
/// A timestamp is unchanged unless its line may be a repetition. That is conservative in two cases: a false
/// positive of a small Bloom filter, and a timestamp within the range of those that are no longer tracked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TieBreaker {
    /// In order of first occurrence.
    recent: Vec<Tie>,
    /// The range of the timestamps that were evicted from `recent`, inclusive.
    evicted: Option<(Timestamp, Timestamp)>,
    /// The largest offset that an evicted timestamp had.
    max_evicted_offset: u32,
}

/// The lines seen with one timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Tie {
    timestamp: Timestamp,
    /// Nanoseconds added to the timestamp. Incremented by each repetition.
    offset: u32,
    /// A Bloom filter of the lines that were given the current offset.
    lines: [u64; 2],
}

impl TieBreaker {
    /// Returns the timestamp to store `line` with, which is `timestamp` or slightly later.
    pub fn assign(&mut self, timestamp: Timestamp, line: &[u8]) -> Timestamp {
        let hash = xxh3_64(line);
        let bit = |shift: u32| 1u64 << ((hash >> shift) & 63);
        let bits = [bit(0) | bit(6), bit(12) | bit(18)];
        let tie = self.tie(timestamp);
        if tie.lines[0] & bits[0] == bits[0] && tie.lines[1] & bits[1] == bits[1] {
            (tie.offset, tie.lines) = (tie.offset.wrapping_add(1), [0; 2]);
        }
        tie.lines = [tie.lines[0] | bits[0], tie.lines[1] | bits[1]];
        timestamp.saturating_add(i64::from(tie.offset))
    }

    fn tie(&mut self, timestamp: Timestamp) -> &mut Tie {
        if let Some(index) = self.recent.iter().rposition(|tie| tie.timestamp == timestamp) {
            return &mut self.recent[index];
        }
        let may_be_evicted = self.evicted.is_some_and(|(min, max)| (min..=max).contains(&timestamp));
        let offset = if may_be_evicted { self.max_evicted_offset.wrapping_add(1) } else { 0 };
        if self.recent.len() >= MAX_TRACKED_TIMESTAMPS {
            let oldest = self.recent.remove(0);
            let (min, max) = self.evicted.unwrap_or((oldest.timestamp, oldest.timestamp));
            self.evicted = Some((min.min(oldest.timestamp), max.max(oldest.timestamp)));
            self.max_evicted_offset = self.max_evicted_offset.max(oldest.offset);
        }
        let index = self.recent.len();
        self.recent.push(Tie { timestamp, offset, lines: [0; 2] });
        &mut self.recent[index]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{HashMap, HashSet};

    use proptest::prelude::*;

    use super::*;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn keeps_message_after_progress_bar_in_one_piece() {
        let pieces: Vec<_> = split(b"1%\r2%\r3%\r4%\rout of memory", 20).collect();
        assert_eq!(pieces, [&b"1%\r2%\r3%\r4%\r"[..], b"out of memory"]);
    }

    #[test]
    fn changes_only_timestamps_from_first_repetition_on() {
        let mut ties = TieBreaker::default();
        let lines = [(SECOND, "a"), (SECOND, "b"), (SECOND, "a"), (SECOND, "c"), (2 * SECOND, "a")];
        let assigned = lines.map(|(timestamp, line)| ties.assign(timestamp, line.as_bytes()));
        assert_eq!(assigned, [SECOND, SECOND, SECOND + 1, SECOND + 1, 2 * SECOND]);
    }

    proptest! {
        #[test]
        fn pieces_are_bounded_text_and_concatenate_to_line(line in "[a é😀\r]{0,60}", max in 4..20usize) {
            let pieces: Vec<_> = split(line.as_bytes(), max).collect();
            prop_assert!(pieces.iter().all(|piece| piece.len() <= max && str::from_utf8(piece).is_ok()));
            prop_assert_eq!(pieces.concat(), line.as_bytes());
        }

        #[test]
        fn entries_are_distinct_and_ordered(lines in prop::collection::vec((0..20i64, 0..3u8), 0..300)) {
            let (mut ties, mut entries, mut last) = (TieBreaker::default(), HashSet::new(), HashMap::new());
            for (second, line) in lines {
                let assigned = ties.assign(second * SECOND, &[line]);
                prop_assert!(entries.insert((assigned, line)));
                prop_assert_eq!(assigned / SECOND, second);
                prop_assert!(last.insert(second, assigned).is_none_or(|previous| previous <= assigned));
            }
        }
    }
}
