//! Cursor-based pagination of log queries. Returns each entry exactly once, even if many share a timestamp.

use std::fmt;
use std::str::FromStr;

use skald_model::{Direction, Error, LogEntry, Timestamp};
use skald_rpc::frontend::RangeQuery;

/// A page may exceed its limit by this many entries in order to end on a timestamp boundary. Larger groups of
/// entries with equal timestamps (ties) are split across pages.
const MAX_EXTRA_TIES: usize = if cfg!(test) { 5 } else { 1000 };

/// A position between two entries in timestamp order. Clients receive its string form, `<timestamp>[.<key>]`.
///
/// Without a key, the cursor is just before the first entry at `timestamp`, so it is also a valid start or
/// end of a time range. With a key, it is just after the entry at `timestamp` that has this [`entry_key`], in
/// forward order. If that entry has been deleted, the next page repeats the other entries at `timestamp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cursor {
    timestamp: Timestamp,
    key: Option<u128>,
}

/// Identifies an entry among its ties, by combining the hash of its content with its stream ID. Depends only
/// on the entry, so it is stable across requests.
fn entry_key(entry: &LogEntry) -> u128 {
    entry.identity.0 ^ u128::from(entry.stream.0)
}

impl Cursor {
    /// Returns the position just before the entries at `timestamp`.
    fn before(timestamp: Timestamp) -> Self {
        Self { timestamp, key: None }
    }

    fn parse(text: &str) -> Option<Self> {
        let Some((timestamp, key)) = text.split_once('.') else { return text.parse().ok().map(Self::before) };
        let key = u128::from_str_radix(key, 16).ok()?;
        Some(Self { timestamp: timestamp.parse().ok()?, key: Some(key) })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.key {
            None => write!(f, "{}", self.timestamp),
            Some(key) => write!(f, "{}.{key:032x}", self.timestamp),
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

/// Splits a range query into a sequence of page queries.
#[derive(Debug)]
pub(super) struct Paginator {
    /// The query for the next page.
    query: RangeQuery,
    /// The start of the next page, if it splits entries with equal timestamps.
    split_at: Option<Cursor>,
    is_done: bool,
}

impl Paginator {
    /// Starts at the beginning of the query's time range, or at its end for backward queries.
    pub(super) fn new(query: RangeQuery) -> Self {
        // `with_ties` makes the query frontend exceed the limit to return all ties of the last entry.
        Self { query: RangeQuery { with_ties: true, ..query }, split_at: None, is_done: false }
    }

    /// Resumes at `cursor`.
    pub(super) fn seek(&mut self, cursor: Cursor) {
        let RangeQuery { start, end, direction, .. } = &mut self.query;
        match direction {
            Direction::Forward => *start = cursor.timestamp.max(*start),
            Direction::Backward if cursor.key.is_none() => *end = cursor.timestamp.min(*end),
            Direction::Backward => *end = cursor.timestamp.saturating_add(1).min(*end),
        }

        self.split_at = if cursor.key.is_some() { Some(cursor) } else { None };
        // An empty range must not be queried: the query frontend would widen it to one nanosecond, and could
        // return entries from outside the range.
        self.is_done = start >= end;
    }

    /// Returns the query for the next page, or `None` when done.
    pub(super) fn next_query(&self) -> Option<&RangeQuery> {
        if self.is_done { None } else { Some(&self.query) }
    }

    /// Stops after the current page.
    pub(super) fn finish(&mut self) {
        self.is_done = true;
    }

    /// Sets the entry limit of subsequent pages.
    pub(super) fn set_limit(&mut self, limit: usize) {
        self.query.limit = limit;
    }

    /// Returns the start of the next page, or `None` when done.
    pub(super) fn cursor(&self) -> Option<Cursor> {
        let query = self.next_query()?;
        let timestamp = if self.is_forward() { query.start } else { query.end };
        Some(self.split_at.unwrap_or(Cursor::before(timestamp)))
    }

    /// Consumes the result of [`Self::next_query`] and returns the entries of the page. A page can be empty
    /// even if more pages follow.
    pub(super) fn advance(&mut self, mut entries: Vec<LogEntry>) -> Vec<LogEntry> {
        let limit = self.query.limit.max(1);
        // A result with fewer entries than the limit is the last page.
        if entries.len() < limit {
            self.is_done = true;
            self.skip_already_returned(&mut entries);
            return entries;
        }

        let last_timestamp = entries[entries.len() - 1].timestamp;
        self.skip_already_returned(&mut entries);
        let next = if entries.len() > limit + MAX_EXTRA_TIES {
            self.split_ties(&mut entries, last_timestamp, limit)
        } else if self.is_forward() {
            Cursor::before(last_timestamp.saturating_add(1))
        } else {
            Cursor::before(last_timestamp)
        };

        self.seek(next);
        entries
    }

    /// Cuts `entries`, of which too many share the last `timestamp`, to `limit`. Returns the position of the cut.
    fn split_ties(&self, entries: &mut Vec<LogEntry>, timestamp: Timestamp, limit: usize) -> Cursor {
        let first_tie = entries.partition_point(|entry| entry.timestamp != timestamp);
        self.order_ties(&mut entries[first_tie..]);

        // A cursor holds the key of the entry that precedes it in forward order. In a forward query, that is
        // the last entry of this page. In a backward query, it is the first entry of the next page.
        let preceding = if self.is_forward() { limit - 1 } else { limit };
        let key = entry_key(&entries[preceding]);
        entries.truncate(limit);
        Cursor { timestamp, key: Some(key) }
    }

    /// Drops the entries at the split timestamp that earlier pages already returned.
    fn skip_already_returned(&self, entries: &mut Vec<LogEntry>) {
        let Some(Cursor { timestamp, key: Some(key) }) = self.split_at else { return };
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
        if self.query.direction == Direction::Backward {
            ties.sort_by(|a, b| b.labels.stream.cmp(&a.labels.stream).then_with(|| b.stream.cmp(&a.stream)));
        }
    }

    fn is_forward(&self) -> bool {
        self.query.direction == Direction::Forward
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;
    use skald_model::{EntryHash, EntryLabels, Labels, LabelsRef, StreamId, TenantId, page_length};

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

    fn query(direction: Direction, limit: usize) -> RangeQuery {
        RangeQuery {
            tenant: TenantId::new("t").unwrap(),
            policy: Default::default(),
            query: "{}".into(),
            start: 0,
            end: 100,
            step: 1,
            interval: 0,
            limit,
            direction,
            with_ties: false,
            requester: Default::default(),
        }
    }

    /// Models the frontend: returns up to `limit` entries, plus all ties with the last one.
    fn execute(all: &[LogEntry], query: &RangeQuery) -> Vec<LogEntry> {
        let mut entries: Vec<_> =
            all.iter().filter(|e| (query.start..query.end).contains(&e.timestamp)).cloned().collect();
        if query.direction == Direction::Backward {
            entries.reverse();
            entries.sort_by_key(|e| (std::cmp::Reverse(e.timestamp), e.stream));
        } else {
            entries.sort_by_key(|e| (e.timestamp, e.stream));
        }
        entries.truncate(page_length(&entries, query.limit));
        entries
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        #[test]
        fn returns_each_entry_exactly_once_and_in_order(
            counts in prop::collection::vec(0u32..30, 0..6),
            limit in 1usize..12, backward in any::<bool>(), resume_from_cursor in any::<bool>(),
        ) {
            let all: Vec<_> = counts.iter().enumerate().flat_map(|(t, n)| (0..*n).map(move |i| entry(t as i64, i))).collect();
            let direction = if backward { Direction::Backward } else { Direction::Forward };
            let mut paginator = Paginator::new(query(direction, limit));
            let mut received = Vec::new();
            while let Some(page_query) = paginator.next_query() {
                let entries = execute(&all, page_query);
                let page = paginator.advance(entries);
                prop_assert!(page.len() <= limit + MAX_EXTRA_TIES);
                received.extend(page);
                // Simulate a client that passes the cursor to a new request.
                if resume_from_cursor && let Some(cursor) = paginator.cursor() {
                    paginator = Paginator::new(query(direction, limit));
                    paginator.seek(cursor.to_string().parse().unwrap());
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
        let mut paginator = Paginator::new(query(Direction::Backward, 100));
        let backward_page = paginator.advance(execute(&all, &query(Direction::Backward, 100)));
        let cursor = paginator.cursor().unwrap();
        let mut forward = Paginator::new(query(Direction::Forward, 100));
        forward.seek(cursor);
        let forward_page = forward.advance(execute(&all, forward.next_query().unwrap()));
        let keys =
            |entries: &[LogEntry]| entries.iter().map(entry_key).collect::<std::collections::BTreeSet<_>>();
        assert_eq!(keys(&forward_page), keys(&backward_page));
        assert!("5.x".parse::<Cursor>().is_err() && "now".parse::<Cursor>().is_err());
    }
}
