//! Timestamp-based pagination of log queries, without gaps or duplicates.
//!
//! A page can end between entries with the same timestamp, and servers do not guarantee an order for such
//! ties. The next page therefore starts at that timestamp again, and entries that were already emitted are
//! recognized by a hash of their content (fingerprint). Identical entries can occur, so each fingerprint is
//! counted.
//!
//! With [`Pager::enable_windows`], a request covers only a window at the front of the remaining range. A page
//! that is not full completes its window, and the next window is adjacent to it.

mod fetch;
mod window;

use std::collections::HashMap;
use std::time::Duration;

use skald_model::Timestamp;
use skald_model::time::{Direction, TimeRange};

use self::window::WindowSizer;
use crate::response::Entry;

pub(crate) use self::fetch::{FetchedPage, fetch_next_entries, fetch_next_page};

/// After a response of fewer bytes, a page size that had to shrink grows again.
const SMALL_RESPONSE_BYTES: usize = 1 << 20;
/// A page that the server refuses as too large is divided by this factor.
const SHRINK_DIVISOR: u64 = 4;

/// The `limit` of a [`Pager`] that yields all entries.
pub(crate) const UNLIMITED: u64 = 0;

/// The time range and entry limit of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageRequest {
    /// Inclusive.
    pub(crate) start: Timestamp,
    /// Exclusive.
    pub(crate) end: Timestamp,
    /// Maximum number of entries in the response.
    pub(crate) limit: u64,
}

impl PageRequest {
    /// Returns the parameters of the `query_range` request.
    pub(crate) fn to_parameters(self, query: &str, direction: Direction) -> Vec<(&'static str, String)> {
        let direction = match direction {
            Direction::Forward => "forward",
            Direction::Backward => "backward",
        };
        vec![
            ("query", query.to_owned()),
            ("start", self.start.to_string()),
            ("end", self.end.to_string()),
            ("limit", self.limit.to_string()),
            ("direction", direction.to_owned()),
        ]
    }
}

/// Pagination state of one log query. Performs no I/O.
#[derive(Debug)]
pub(crate) struct Pager {
    direction: Direction,
    start: Timestamp,
    end: Timestamp,
    /// Entries to request per page.
    page_size: u64,
    /// The page size that the caller asked for. After `page_size` has had to shrink, it grows back to this value.
    preferred_page_size: u64,
    /// The upper bound on entries per page, even to get past a timestamp with many entries.
    max_page_size: u64,
    /// Entries left until the overall limit is reached.
    remaining: u64,
    boundary: Boundary,
    /// The server's `max_entries_limit_per_query`, or `u64::MAX` until the server reports it.
    server_limit: u64,
    /// If `None`, each request covers the whole remaining range.
    windows: Option<WindowSizer>,
    exhausted: bool,
}

/// Pagination cannot advance, because more entries share one timestamp than fit in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot paginate: at least {entries} entries share the timestamp {timestamp} ns and the server returns no \
     more per query; narrow the query or raise the server's max_entries_limit_per_query"
)]
pub(crate) struct TimestampOverflow {
    entries: u64,
    pub(crate) timestamp: Timestamp,
}

impl Pager {
    /// Creates a pager that yields at most `limit` entries of `range`. The limit may be [`UNLIMITED`].
    pub(crate) fn new(direction: Direction, range: TimeRange, page_size: u64, limit: u64) -> Self {
        let TimeRange { start, end } = range;
        let remaining = if limit == UNLIMITED { u64::MAX } else { limit };
        Self {
            direction,
            start,
            end,
            page_size: page_size.max(1),
            preferred_page_size: page_size.max(1),
            max_page_size: u64::MAX,
            remaining,
            boundary: Boundary::default(),
            server_limit: u64::MAX,
            windows: None,
            exhausted: start >= end,
        }
    }

    /// Creates a pager that yields only the first entry of `range`.
    pub(crate) fn single_entry(direction: Direction, range: TimeRange) -> Self {
        Self::new(direction, range, 1, 1)
    }

    /// Limits each request to a time window. Only a log query can be split this way.
    pub(crate) fn enable_windows(&mut self) {
        self.windows = Some(WindowSizer::new());
    }

    pub(crate) fn has_windows(&self) -> bool {
        self.windows.is_some()
    }

    /// Returns the range in which later pages may have entries. It is empty after the last page.
    pub(crate) fn unsearched(&self) -> TimeRange {
        let is_done = self.exhausted || self.remaining == 0;
        match self.direction {
            Direction::Forward if is_done => TimeRange::new(self.end, self.end),
            Direction::Backward if is_done => TimeRange::new(self.start, self.start),
            Direction::Forward | Direction::Backward => TimeRange::new(self.start, self.end),
        }
    }

    pub(crate) fn direction(&self) -> Direction {
        self.direction
    }

    /// Returns the next request, or `None` after the last page.
    ///
    /// If many entries at the boundary timestamp were already emitted, the limit exceeds the page size, so
    /// that the response can always include a new entry.
    pub(crate) fn next_request(&self) -> Result<Option<PageRequest>, TimestampOverflow> {
        if self.exhausted || self.remaining == 0 {
            return Ok(None);
        }

        let seen = self.boundary.seen();
        // Every response repeats the `seen` entries. Give up if they fill a whole response, or if they take more than
        // half of the largest allowed page, so that each request would yield only a few new entries.
        if seen >= self.server_limit || seen > self.max_page_size / 2 {
            let timestamp = self.boundary.timestamp.unwrap_or_default();
            return Err(TimestampOverflow { entries: seen, timestamp });
        }

        // Leave room for at least as many new entries as repeated ones.
        let wanted = self.page_size.max(seen.saturating_mul(2));
        let needed = self.remaining.saturating_add(seen);
        let allowed = self.server_limit.min(self.max_page_size);
        let TimeRange { start, end } = self.next_window();
        Ok(Some(PageRequest { start, end, limit: wanted.min(needed).min(allowed) }))
    }

    fn next_window(&self) -> TimeRange {
        let Some(windows) = &self.windows else { return TimeRange::new(self.start, self.end) };
        let remaining = Duration::from_nanos(self.end.abs_diff(self.start));
        let length_nanos = windows.next_length(remaining).as_nanos() as i64;
        match self.direction {
            Direction::Forward => TimeRange::new(self.start, self.start + length_nanos),
            Direction::Backward => TimeRange::new(self.end - length_nanos, self.end),
        }
    }

    /// Sizes later windows, given that the server took `elapsed` to return `entries` entries for `page`.
    pub(crate) fn adapt_window(&mut self, page: PageRequest, entries: usize, elapsed: Duration) {
        // The server stops at the limit, so the time of a full page does not depend on the window.
        let is_full = entries as u64 >= page.limit;
        if let Some(windows) = &mut self.windows
            && !is_full
        {
            windows.record_response(elapsed);
        }
    }

    /// Shortens the window of the next request, after that request timed out.
    pub(crate) fn shrink_window(&mut self) {
        let window = self.next_window();
        if let Some(windows) = &mut self.windows {
            windows.record_timeout(Duration::from_nanos(window.end.abs_diff(window.start)));
        }
    }

    /// Requests fewer entries, after those of `page` were too large. Returns `false` if no smaller page makes progress.
    pub(crate) fn shrink_page(&mut self, page: PageRequest) -> bool {
        self.page_size = (page.limit / SHRINK_DIVISOR).max(1);
        matches!(self.next_request(), Ok(Some(next)) if next.limit < page.limit)
    }

    /// Lets the page size recover after a successful response of `bytes`.
    pub(crate) fn record_response_size(&mut self, bytes: usize) {
        if bytes < SMALL_RESPONSE_BYTES {
            self.page_size = self.page_size.saturating_mul(2).min(self.preferred_page_size);
        }
    }

    /// Caps later requests at the server's `limit`. Returns `false` if the cap was already that low.
    pub(crate) fn lower_server_limit(&mut self, limit: u64) -> bool {
        let is_lower = limit < self.server_limit;
        self.server_limit = self.server_limit.min(limit);
        is_lower
    }

    pub(crate) fn server_limit(&self) -> u64 {
        self.server_limit
    }

    pub(crate) fn set_max_page_size(&mut self, entries: u64) {
        self.max_page_size = entries.max(1);
    }

    /// Consumes the response to `page` and advances. Returns the deduplicated entries in query order.
    pub(crate) fn accept(&mut self, page: PageRequest, mut entries: Vec<Entry>) -> Vec<Entry> {
        let is_full = entries.len() as u64 >= page.limit;
        match self.direction {
            Direction::Forward => entries.sort_by_key(|entry| entry.timestamp),
            Direction::Backward => entries.sort_by_key(|entry| std::cmp::Reverse(entry.timestamp)),
        }

        let mut new = self.boundary.deduplicate(entries);
        new.truncate(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        self.remaining -= new.len() as u64;

        if is_full {
            self.advance_to_boundary(&new);
        } else {
            self.advance_past_window(page);
        }
        new
    }

    /// Continues at the timestamp of the last `emitted` entry, which may have more entries.
    fn advance_to_boundary(&mut self, emitted: &[Entry]) {
        self.boundary.advance(emitted);
        let Some(boundary) = self.boundary.timestamp else { return };
        match self.direction {
            Direction::Forward => self.start = boundary,
            Direction::Backward => self.end = boundary.saturating_add(1),
        }
    }

    /// Continues after the range of `page`, all of whose entries were emitted.
    fn advance_past_window(&mut self, page: PageRequest) {
        self.boundary = Boundary::default();
        match self.direction {
            Direction::Forward => self.start = page.end,
            Direction::Backward => self.end = page.start,
        }
        self.exhausted = self.start >= self.end;
    }
}

/// The entries already emitted at the timestamp where the last page ended.
#[derive(Debug, Default)]
struct Boundary {
    timestamp: Option<Timestamp>,
    /// Number of emitted entries per fingerprint.
    counts: HashMap<u128, u64>,
}

impl Boundary {
    /// Returns the number of entries emitted at the boundary timestamp.
    fn seen(&self) -> u64 {
        self.counts.values().sum()
    }

    /// Drops entries that were already emitted. Of identical entries, it drops only as many as were emitted.
    fn deduplicate(&self, mut entries: Vec<Entry>) -> Vec<Entry> {
        let mut duplicates = self.counts.clone();
        entries.retain(|entry| {
            if Some(entry.timestamp) != self.timestamp {
                return true;
            }
            match duplicates.get_mut(&entry.fingerprint()) {
                Some(count) if *count > 0 => {
                    *count -= 1;
                    false
                }
                _ => true,
            }
        });
        entries
    }

    /// Moves the boundary to the timestamp of the last emitted entry.
    fn advance(&mut self, emitted: &[Entry]) {
        let Some(last) = emitted.last() else { return };
        if self.timestamp != Some(last.timestamp) {
            self.timestamp = Some(last.timestamp);
            self.counts.clear();
        }
        for entry in emitted.iter().rev().take_while(|entry| entry.timestamp == last.timestamp) {
            *self.counts.entry(entry.fingerprint()).or_default() += 1;
        }
    }
}

/// A refusal by the server that a smaller page may avoid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageRefusal {
    /// The request exceeds this `max_entries_limit_per_query`.
    EntryLimit(u64),
    /// The query exceeds its memory limit.
    MemoryLimit,
}

impl PageRefusal {
    /// Classifies the error message of a server.
    pub(crate) fn from_message(message: &str) -> Option<Self> {
        if let Some(limit) = parse_entry_limit(message) {
            return Some(Self::EntryLimit(limit));
        }
        message.contains("querier.max_query_memory").then_some(Self::MemoryLimit)
    }
}

/// Extracts the server's limit from Loki's error `max entries limit per query exceeded … (5000 > 1000)`.
fn parse_entry_limit(message: &str) -> Option<u64> {
    let (_, rest) = message.split_once("max entries limit per query exceeded")?;
    let (_, rest) = rest.split_once('(')?;
    let (numbers, _) = rest.split_once(')')?;
    let (_, limit) = numbers.split_once('>')?;
    limit.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skald_model::time::MINUTE;

    use super::*;
    use crate::response::tests::entry;

    /// The distance between timestamps. The first window spans two, so entries lie on its edge.
    const TICK: i64 = 30 * MINUTE;

    /// Provides only the guarantees of the API: the order of ties changes with every request.
    struct FakeServer {
        entries: Vec<Entry>,
        requests: u64,
    }

    impl FakeServer {
        fn query(&mut self, page: PageRequest, direction: Direction) -> Vec<Entry> {
            self.requests += 1;
            let mut found = self.entries.clone();
            found.retain(|e| (page.start..page.end).contains(&e.timestamp));
            // A multiplicative hash that depends on the request number gives each response a new order.
            let shuffle_key = |e: &Entry| {
                (e.fingerprint() as u64).wrapping_mul(self.requests.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
            };
            match direction {
                Direction::Forward => found.sort_by_key(|e| (e.timestamp, shuffle_key(e))),
                Direction::Backward => {
                    found.sort_by_key(|e| (std::cmp::Reverse(e.timestamp), shuffle_key(e)));
                }
            }
            found.truncate(page.limit as usize);
            // Real responses are grouped by stream, so they are not sorted overall.
            found.sort_by_key(shuffle_key);
            found
        }
    }

    /// The first requests take `response_times`, where `None` is a timeout. Later ones take no time.
    fn fetch_all(
        server: &mut FakeServer,
        mut pager: Pager,
        response_times: Vec<Option<Duration>>,
    ) -> Vec<Entry> {
        let mut response_times = response_times.into_iter();
        let mut all = Vec::new();
        while let Some(page) = pager.next_request().unwrap() {
            let Some(elapsed) = response_times.next().unwrap_or(Some(Duration::ZERO)) else {
                pager.shrink_window();
                continue;
            };

            let entries = server.query(page, pager.direction);
            pager.adapt_window(page, entries.len(), elapsed);
            all.extend(pager.accept(page, entries));
            assert!(server.requests < 1000, "no progress");
        }
        all
    }

    fn sorted(entries: &[Entry]) -> Vec<(Timestamp, String)> {
        let mut keys: Vec<_> = entries.iter().map(|e| (e.timestamp, e.line.clone())).collect();
        keys.sort();
        keys
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]
        #[test]
        fn yields_each_entry_once_in_order(
            // Small value ranges produce many timestamp ties and some identical entries.
            entries in prop::collection::vec((0i64..8, 0u32..6), 0..60),
            page_size in 1u64..12,
            forward in any::<bool>(),
            limit in prop_oneof![Just(0u64), 1u64..70],
            has_windows in any::<bool>(),
            response_times in prop::collection::vec(prop::option::of((0u64..5).prop_map(Duration::from_secs)), 0..8),
        ) {
            let entries: Vec<_> = entries.into_iter().map(|(t, line)| entry(t * TICK, line)).collect();
            let direction = if forward { Direction::Forward } else { Direction::Backward };
            let mut server = FakeServer { entries: entries.clone(), requests: 0 };
            let range = TimeRange::new(TICK, 7 * TICK);
            let mut pager = Pager::new(direction, range, page_size, limit);
            if has_windows {
                pager.enable_windows();
            }
            let actual = fetch_all(&mut server, pager, response_times);

            let in_range: Vec<_> = entries.into_iter().filter(|e| range.contains(e.timestamp)).collect();
            let times: Vec<_> = actual.iter().map(|e| e.timestamp).collect();
            let mut ordered = times.clone();
            ordered.sort_unstable();
            let mut expected_times: Vec<_> = in_range.iter().map(|e| e.timestamp).collect();
            expected_times.sort_unstable();
            if !forward {
                ordered.reverse();
                expected_times.reverse();
            }
            prop_assert_eq!(&times, &ordered);
            if limit == 0 || limit as usize >= in_range.len() {
                prop_assert_eq!(sorted(&actual), sorted(&in_range));
            } else {
                // The server may pick any entries at the last timestamp, so compare only timestamps.
                expected_times.truncate(limit as usize);
                prop_assert_eq!(times, expected_times);
                let mut unmatched = sorted(&in_range);
                for key in sorted(&actual) {
                    let index = unmatched.iter().position(|k| *k == key);
                    prop_assert!(index.is_some(), "{:?} was returned more often than it occurs", key);
                    unmatched.remove(index.unwrap());
                }
            }
        }
    }

    #[test]
    fn shrinks_pages_to_server_limit() {
        // The pager reads the range `0..10` in pages of 5000 entries, with no overall limit.
        let mut pager = Pager::new(Direction::Backward, TimeRange::new(0, 10), 5000, 0);
        let message =
            "max entries limit per query exceeded, limit > max_entries_limit_per_query (5000 > 1000)";
        assert_eq!(parse_entry_limit(message), Some(1000));
        assert_eq!(parse_entry_limit("parse error (1 > 2)"), None);
        assert!(pager.lower_server_limit(1000));
        assert_eq!(pager.next_request().unwrap().unwrap().limit, 1000);
        assert!(!pager.lower_server_limit(1000), "the limit is unchanged");
        let page = pager.next_request().unwrap().unwrap();
        // The first page has 400 entries at timestamp 4 and 600 at timestamp 3. The next request starts at
        // timestamp 3 again, so its response repeats those 600.
        pager.accept(page, (0..1000).map(|line| entry(3 + i64::from(line < 400), line)).collect());
        assert_eq!(pager.next_request().unwrap().unwrap().limit, 1000, "600 duplicates plus 400 new entries");
        let page = pager.next_request().unwrap().unwrap();
        // The second page lies entirely at timestamp 3, so no further response has room for a new entry.
        pager.accept(page, (400..1400).map(|line| entry(3, line)).collect());
        assert_eq!(pager.next_request(), Err(TimestampOverflow { entries: 1000, timestamp: 3 }));
    }

    #[test]
    fn overflows_when_duplicates_would_fill_most_of_max_page() {
        let mut pager = Pager::new(Direction::Forward, TimeRange::new(0, 10), 10, 0);
        let page = pager.next_request().unwrap().unwrap();
        pager.accept(page, (0..10).map(|line| entry(3, line)).collect());
        pager.set_max_page_size(11);
        assert_eq!(pager.next_request(), Err(TimestampOverflow { entries: 10, timestamp: 3 }));
        pager.set_max_page_size(20);
        assert_eq!(pager.next_request().unwrap().unwrap().limit, 20);
    }

    #[test]
    fn empty_range_sends_no_request() {
        assert_eq!(Pager::new(Direction::Forward, TimeRange::new(5, 5), 10, 0).next_request(), Ok(None));
    }
}
