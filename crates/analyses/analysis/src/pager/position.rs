//! Where a pager stands, and where it cuts a result. Returns each entry exactly once, even if many share a timestamp.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use skald_logql::pipeline::ENTRY_HASHES;
use skald_model::{Direction, EntrySizer, Error, LogEntry, TimeRange, Timestamp};

/// A position between two entries in timestamp order. Clients receive its string form, `<timestamp>[.<split>]`.
///
/// Without a split, the cursor is just before the first entry at `timestamp`, so it is also a valid start or
/// end of a time range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    timestamp: Timestamp,
    split: Option<Split>,
}

/// A position among ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Split {
    /// Just after the entry that has this [`entry_key`], in forward order. If that entry has been deleted, the next page
    /// repeats the other ties.
    Key(u128),
    /// Between two slices: after the ties with a lower hash.
    Hash(u64),
}

/// Identifies an entry among its ties, by combining the hash of its content with its stream ID. Depends only
/// on the entry, so it is stable across requests.
fn entry_key(entry: &LogEntry) -> u128 {
    entry.identity.0 ^ u128::from(entry.stream.0)
}

impl Cursor {
    /// Returns the position just before the entries at `timestamp`.
    fn before(timestamp: Timestamp) -> Self {
        Self { timestamp, split: None }
    }

    fn parse(text: &str) -> Option<Self> {
        let Some((timestamp, split)) = text.split_once('.') else {
            return text.parse().ok().map(Self::before);
        };
        let split = match split.strip_prefix('h') {
            Some(hash) => Split::Hash(u64::from_str_radix(hash, 16).ok()?.min(ENTRY_HASHES)),
            None => Split::Key(u128::from_str_radix(split, 16).ok()?),
        };
        Some(Self { timestamp: timestamp.parse().ok()?, split: Some(split) })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.split {
            None => write!(f, "{}", self.timestamp),
            Some(Split::Key(key)) => write!(f, "{}.{key:032x}", self.timestamp),
            Some(Split::Hash(hash)) => write!(f, "{}.h{hash:x}", self.timestamp),
        }
    }
}

impl FromStr for Cursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::parse(text).ok_or_else(|| {
            Error::invalid(format!(
                "invalid cursor {text:?}: expected the x-next-cursor header of a previous response"
            ))
        })
    }
}

/// What is left to read.
#[derive(Debug)]
pub(super) struct Position {
    /// Empty when all has been read. The query frontend would widen such a range, so it must not be queried.
    pub(super) range: TimeRange,
    pub(super) direction: Direction,
    /// Set if only some of the entries at the first timestamp are left.
    pub(super) split: Option<(Timestamp, Split)>,
    /// The most that is kept of a result, unless its first entry is larger.
    pub(super) max_bytes: usize,
    /// A result may exceed its limit by this many entries in order to end on a timestamp boundary.
    pub(super) max_extra_ties: usize,
}

impl Position {
    pub(super) fn new(range: TimeRange, direction: Direction, max_bytes: usize) -> Self {
        Self { range, direction, split: None, max_bytes, max_extra_ties: usize::MAX }
    }

    pub(super) fn seek(&mut self, cursor: Cursor) {
        let Cursor { timestamp, split } = cursor;
        let TimeRange { start, end } = &mut self.range;
        match self.direction {
            Direction::Forward => *start = timestamp.max(*start),
            Direction::Backward if split.is_none() => *end = timestamp.min(*end),
            Direction::Backward => *end = timestamp.saturating_add(1).min(*end),
        }
        self.split =
            if self.range.contains(timestamp) { split.map(|split| (timestamp, split)) } else { None };
    }

    pub(super) fn finish(&mut self) {
        self.seek(Cursor::before(if self.is_forward() { self.range.end } else { self.range.start }));
    }

    pub(super) fn cursor(&self) -> Option<Cursor> {
        match self.split {
            _ if self.range.is_empty() => None,
            Some((timestamp, split)) => Some(Cursor { timestamp, split: Some(split) }),
            None => Some(Cursor::before(if self.is_forward() { self.range.start } else { self.range.end })),
        }
    }

    /// Cuts `entries`, the result of a query for the range with `limit` and ties, to those that are new and fit. Moves
    /// past them. None may be left even if more follow.
    pub(super) fn advance(&mut self, entries: &mut Vec<LogEntry>, limit: usize) {
        // A result with fewer entries than the limit has all that are left.
        let reached = entries.get(limit - 1).map(|last| last.timestamp);
        self.skip_already_returned(entries);

        let Some(excess) = entries.get(self.fitting_length(entries, limit)) else {
            return match reached {
                Some(timestamp) => self.pass(timestamp),
                None => self.finish(),
            };
        };

        let timestamp = excess.timestamp;
        match entries.iter().take_while(|entry| entry.timestamp != timestamp).count() {
            0 => self.split_ties(entries, limit),
            length => {
                self.pass(entries[length - 1].timestamp);
                entries.truncate(length);
            }
        }
    }

    /// Returns how many of `entries` are within the bounds, but at least one.
    pub(super) fn fitting_length(&self, entries: &[LogEntry], limit: usize) -> usize {
        let max_length =
            if entries.len() > limit.saturating_add(self.max_extra_ties) { limit } else { entries.len() };
        let mut sizer = EntrySizer::default();
        let mut bytes = 0;
        let excess = entries[..max_length].iter().position(|entry| {
            bytes += sizer.add(entry);
            bytes > self.max_bytes
        });
        excess.map_or(max_length, |length| length.max(1))
    }

    /// Moves before all hashes at `timestamp`.
    pub(super) fn start_slices(&mut self, timestamp: Timestamp) {
        let boundary = if self.is_forward() { 0 } else { ENTRY_HASHES };
        self.seek(Cursor { timestamp, split: Some(Split::Hash(boundary)) });
    }

    /// Returns the next `width` hashes from `boundary`.
    pub(super) fn slice(&self, boundary: u64, width: u64) -> Range<u64> {
        match self.direction {
            Direction::Forward => boundary..ENTRY_HASHES.min(boundary + width),
            Direction::Backward => boundary.saturating_sub(width)..boundary,
        }
    }

    /// Moves past the entries at `timestamp` that have one of `hashes`.
    pub(super) fn pass_slice(&mut self, timestamp: Timestamp, hashes: &Range<u64>) {
        match if self.is_forward() { hashes.end } else { hashes.start } {
            0 | ENTRY_HASHES => self.pass(timestamp),
            boundary => self.seek(Cursor { timestamp, split: Some(Split::Hash(boundary)) }),
        }
    }

    /// Moves past all entries at `timestamp`.
    fn pass(&mut self, timestamp: Timestamp) {
        self.seek(Cursor::before(if self.is_forward() { timestamp.saturating_add(1) } else { timestamp }));
    }

    /// Cuts `entries` among those at the first timestamp, which are too many, and moves to the cut.
    fn split_ties(&mut self, entries: &mut Vec<LogEntry>, limit: usize) {
        let timestamp = entries[0].timestamp;
        let tie_count = entries.partition_point(|entry| entry.timestamp == timestamp);
        self.order_ties(&mut entries[..tie_count]);
        let length = self.fitting_length(entries, limit).min(tie_count - 1);

        // A cursor holds the key of the entry that precedes it in forward order. In a forward query, that is
        // the last entry of this page. In a backward query, it is the first entry of the next page.
        let preceding = if self.is_forward() { length - 1 } else { length };
        self.seek(Cursor { timestamp, split: Some(Split::Key(entry_key(&entries[preceding]))) });
        entries.truncate(length);
    }

    /// Drops the entries at the split timestamp that earlier pages already returned.
    fn skip_already_returned(&self, entries: &mut Vec<LogEntry>) {
        let Some((timestamp, Split::Key(key))) = self.split else { return };
        let tie_count = entries.partition_point(|entry| entry.timestamp == timestamp);
        let ties = &mut entries[..tie_count];
        self.order_ties(ties);

        if let Some(position) = ties.iter().position(|entry| entry_key(entry) == key) {
            let returned = if self.is_forward() { position + 1 } else { position };
            entries.drain(..returned);
        }
    }

    /// Makes the backward order of `ties` the exact reverse of their forward order, so that a cursor between
    /// them is valid in both directions.
    ///
    /// The query frontend orders ties by stream. For a backward query, it reverses the entries within each
    /// stream but keeps the streams in ascending order, so this method reverses the order of the streams.
    fn order_ties(&self, ties: &mut [LogEntry]) {
        if self.direction == Direction::Backward {
            ties.sort_by(|a, b| b.labels.stream.cmp(&a.labels.stream).then_with(|| b.stream.cmp(&a.stream)));
        }
    }

    fn is_forward(&self) -> bool {
        self.direction == Direction::Forward
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;
    use skald_model::{EntryHash, EntryLabels, Labels, LabelsRef, StreamId, page_length};

    use super::*;

    fn entry(timestamp: Timestamp, index: u32) -> LogEntry {
        let line = index.to_le_bytes();
        let labels = EntryLabels {
            stream: Labels::empty(),
            structured_metadata: Labels::empty(),
            parsed: Labels::empty(),
        };
        LogEntry {
            timestamp,
            line: line.to_vec().into(),
            labels: Arc::new(labels),
            stream: StreamId(u64::from(index % 3)),
            identity: EntryHash::new(timestamp, &line, LabelsRef::EMPTY),
            sequence: 0,
        }
    }

    const MAX_EXTRA_TIES: usize = 5;

    fn start(direction: Direction, max_bytes: usize) -> Position {
        Position {
            max_extra_ties: MAX_EXTRA_TIES,
            ..Position::new(TimeRange::new(0, 100), direction, max_bytes)
        }
    }

    /// Models the frontend, which returns up to `limit` entries plus all ties with the last one, and cuts its result.
    fn read(all: &[LogEntry], position: &mut Position, limit: usize) -> Vec<LogEntry> {
        let mut entries: Vec<_> =
            all.iter().filter(|e| position.range.contains(e.timestamp)).cloned().collect();
        if position.direction == Direction::Backward {
            entries.reverse();
            entries.sort_by_key(|e| (std::cmp::Reverse(e.timestamp), e.stream));
        } else {
            entries.sort_by_key(|e| (e.timestamp, e.stream));
        }
        entries.truncate(page_length(&entries, limit));
        position.advance(&mut entries, limit);
        entries
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        #[test]
        fn returns_each_entry_exactly_once_and_in_order(
            counts in prop::collection::vec(0u32..30, 0..6),
            limit in 1usize..12, max_bytes in 0usize..4000, backward in any::<bool>(), resume_from_cursor in any::<bool>(),
        ) {
            let all: Vec<_> = counts.iter().enumerate().flat_map(|(t, n)| (0..*n).map(move |i| entry(t as i64, i))).collect();
            let direction = if backward { Direction::Backward } else { Direction::Forward };
            let mut position = start(direction, max_bytes);
            let mut received = Vec::new();
            while position.cursor().is_some() {
                let page = read(&all, &mut position, limit);
                prop_assert!(page.len() <= limit + MAX_EXTRA_TIES);
                prop_assert!(page.len() <= 1 || EntrySizer::total(&page) <= max_bytes);
                received.extend(page);
                // Simulate a client that passes the cursor to a new request.
                if resume_from_cursor && let Some(cursor) = position.cursor() {
                    position = start(direction, max_bytes);
                    position.seek(cursor.to_string().parse().unwrap());
                }
            }
            if backward {
                received.reverse();
            }
            prop_assert!(received.is_sorted_by_key(|e| e.timestamp));
            let by_stream = |mut entries: Vec<LogEntry>| {
                entries.sort_by_key(|e| e.stream);
                entries.iter().map(entry_key).collect::<Vec<_>>()
            };
            prop_assert_eq!(by_stream(received), by_stream(all));
        }
    }

    #[test]
    fn cursor_is_valid_in_both_directions() {
        let all: Vec<_> = (0..300).map(|i| entry(5, i)).collect();
        let mut backward = start(Direction::Backward, usize::MAX);
        let backward_page = read(&all, &mut backward, 100);
        let mut forward = start(Direction::Forward, usize::MAX);
        forward.seek(backward.cursor().unwrap());
        let forward_page = read(&all, &mut forward, 100);
        let keys =
            |entries: &[LogEntry]| entries.iter().map(entry_key).collect::<std::collections::BTreeSet<_>>();
        assert_eq!(keys(&forward_page), keys(&backward_page));
        assert!("5.x".parse::<Cursor>().is_err() && "now".parse::<Cursor>().is_err());
    }
}
