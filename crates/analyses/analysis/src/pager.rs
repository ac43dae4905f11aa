//! Reads the entries of a selection in pages, each exactly once.
//!
//! A *page* is bounded by a count and by bytes, and holds its query memory until it is dropped. Long lines make it shorter
//! than its limit, so only [`Page::is_last`] tells that a selection is exhausted.
//!
//! A query cannot be limited by bytes. The pager therefore sizes each query from the previous result, repeats a query that
//! exceeds the memory with a lower limit, and cuts what it gets. If even the entries of one timestamp (*ties*) exceed the
//! memory, it reads them in *slices*, which are ranges of their hashes.

mod position;

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;
use skald_logql::Expr;
use skald_logql::pipeline::{ENTRY_HASHES, HASH_FIELD};
use skald_model::{
    Direction, EntryLabels, EntrySizer, Error, Kind, Labels, LogEntry, Result, TimeRange, Timestamp, events,
};
use skald_rpc::frontend::{QueryData, RangeQuery};
use skald_rpc::memory::is_memory_error;

pub use self::position::Cursor;
use self::position::{Position, Split};
use crate::memory::Reservation;
use crate::{Analyzer, Selection};

/// The most that is kept of one query's result. A page is full at half of this, so it stays below one and a half times this.
const MAX_PART_BYTES: usize = 8 << 20;
/// With little memory, a part is this fraction of the limit of one query, which leaves room for what is derived from a page.
const PARTS_PER_QUERY: usize = 4;
const MAX_PART_ENTRIES: usize = 50_000;
/// A limit or a slice that does not fit in memory is divided by this factor.
const SHRINK_DIVISOR: usize = 8;
/// There are at most two million slices. One that still does not fit has an entry that is too large by itself.
const MIN_SLICE_HASHES: u64 = ENTRY_HASHES >> 21;
/// What [`abridge`] keeps of a line.
const ABRIDGED_BYTES: usize = 1 << 10;

/// Reads a selection page by page.
pub struct Pager {
    analyzer: Analyzer,
    query: String,
    position: Position,
    /// The number of entries that are expected to fill a part.
    part_entries: usize,
    /// The width of the next slice.
    slice_hashes: u64,
}

/// Consecutive entries of a selection, in the direction of reading.
#[derive(Debug, Default)]
pub struct Page {
    entries: Vec<LogEntry>,
    /// Whether the selection has no further entries. If not, it may have some.
    pub is_last: bool,
    /// Whether the page ends before its limit because of its bytes.
    pub is_short: bool,
    /// Warnings for the client, for example that the result is incomplete.
    pub warnings: Vec<String>,
    bytes: usize,
    memory: Reservation,
}

impl Pager {
    /// Starts at the beginning of `selection`, or at its end for a backward `direction`.
    pub fn new(analyzer: &Analyzer, selection: Selection, direction: Direction) -> Self {
        let part_bytes = MAX_PART_BYTES.min(analyzer.memory.max_query_bytes() / PARTS_PER_QUERY);
        Self {
            analyzer: analyzer.clone(),
            query: selection.query,
            position: Position::new(selection.range, direction, part_bytes),
            part_entries: MAX_PART_ENTRIES,
            slice_hashes: ENTRY_HASHES,
        }
    }

    /// Lets a page exceed its limit by at most `count` ties. By default, only its bytes bound them.
    #[must_use]
    pub fn with_max_extra_ties(mut self, count: usize) -> Self {
        self.position.max_extra_ties = count;
        self
    }

    /// Resumes at `cursor`.
    pub fn seek(&mut self, cursor: Cursor) {
        self.position.seek(cursor);
    }

    /// Returns the start of the next page, or `None` after the last.
    pub fn cursor(&self) -> Option<Cursor> {
        self.position.cursor()
    }

    /// Returns the time range that has not been read completely.
    pub fn remaining(&self) -> TimeRange {
        self.position.range
    }

    /// Returns `true` after the last page.
    pub fn is_done(&self) -> bool {
        self.remaining().is_empty()
    }

    /// Returns the next `limit` entries and the ties of the last one, or as many as fit. Only the last page can be empty.
    ///
    /// # Errors
    /// See [`Analyzer::summarize`]. The pager must not be used after an error.
    pub async fn next(&mut self, limit: usize) -> Result<Page> {
        let limit = limit.max(1);
        let mut page = Page::default();
        while !self.is_done() && page.len() < limit && page.bytes <= self.position.max_bytes / 2 {
            let part = self.read_part(limit - page.len()).await?;
            page.append(part).await?;
        }

        page.is_last = self.is_done();
        page.is_short = !page.is_last && page.len() < limit;
        Ok(page)
    }

    /// Like [`Self::next`], for a reader that records its progress as a time. The page has all ties of its last entry, and
    /// those for which it has no room are abridged.
    ///
    /// # Errors
    /// See [`Self::next`].
    pub async fn next_with_all_ties(&mut self, limit: usize) -> Result<Page> {
        let mut page = self.next(limit).await?;
        while self.position.split.is_some() {
            let mut ties = self.read_part(1).await?;
            ties.entries = ties.iter().map(abridge).collect();
            ties.reserve().await?;
            page.append(ties).await?;
        }

        page.is_last = self.is_done();
        Ok(page)
    }

    /// Returns the next `limit` entries without further ties, or as many as fit.
    pub(crate) async fn sample(self, mut limit: usize) -> Result<Page> {
        loop {
            match self.fetch(RangeQuery { with_ties: false, ..self.next_query(limit) }).await {
                Err(error) if is_memory_error(&error) && limit > 1 => limit = limit.div_ceil(SHRINK_DIVISOR),
                result => return result,
            }
        }
    }

    /// Returns what is kept of one successful query, which can be nothing.
    async fn read_part(&mut self, limit: usize) -> Result<Page> {
        if let Some((timestamp, Split::Hash(boundary))) = self.position.split {
            return Box::pin(self.read_slice(timestamp, boundary, limit)).await;
        }

        let mut limit = limit.min(self.part_entries);
        let mut part = loop {
            match self.fetch(self.next_query(limit)).await {
                Ok(part) => break part,
                Err(error) if !is_memory_error(&error) => return Err(error),
                Err(_) if limit > 1 => limit = limit.div_ceil(SHRINK_DIVISOR),
                Err(error) => return Box::pin(self.start_slices(error)).await,
            }
        };

        if let Some(entry_bytes) = part.bytes.checked_div(part.len()) {
            self.part_entries = (self.position.max_bytes / entry_bytes).clamp(1, MAX_PART_ENTRIES);
        }
        self.position.advance(&mut part.entries, limit);
        part.reserve().await?;
        Ok(part)
    }

    /// Moves to the first slice of the next timestamp, whose ties have caused the memory `error`. Returns no entries.
    async fn start_slices(&mut self, error: Error) -> Result<Page> {
        // These ties have fitted before, so other queries are the cause. Slices would repeat what was returned of them.
        if self.position.split.is_some() && error.kind == Kind::LimitExceeded {
            return Err(error);
        }

        let first = self.fetch(RangeQuery { with_ties: false, ..self.next_query(1) }).await?;
        match first.first() {
            Some(entry) => self.position.start_slices(entry.timestamp),
            None => self.position.finish(),
        }
        self.slice_hashes = ENTRY_HASHES;
        Ok(Page { warnings: first.warnings, ..Page::default() })
    }

    /// Returns the ties at `timestamp` whose hashes are next to `boundary`.
    async fn read_slice(&mut self, timestamp: Timestamp, boundary: u64, limit: usize) -> Result<Page> {
        let query = self.query.clone();
        let ties = Selection {
            query: self.analyzer.compute(move |_| without_trailing_range(&query)).await?,
            range: TimeRange::inclusive(timestamp, timestamp),
        };

        loop {
            let hashes = self.position.slice(boundary, self.slice_hashes);
            let slice = ties.with_stages(&format!(
                r#"|= field("{HASH_FIELD}>={}") |= field("{HASH_FIELD}<{}")"#,
                hashes.start, hashes.end
            ));
            let is_narrowest = self.slice_hashes <= MIN_SLICE_HASHES;

            match self.fetch(self.analyzer.log_query(&slice, self.position.direction, 1)).await {
                Ok(part) if is_narrowest || self.position.fitting_length(&part, limit) == part.len() => {
                    if part.bytes < self.position.max_bytes / 4 {
                        self.slice_hashes = ENTRY_HASHES.min(2 * self.slice_hashes);
                    }
                    self.position.pass_slice(timestamp, &hashes);
                    return Ok(part);
                }
                Err(error) if is_narrowest || !is_memory_error(&error) => return Err(error),
                _ => self.slice_hashes /= SHRINK_DIVISOR as u64,
            }
        }
    }

    fn next_query(&self, limit: usize) -> RangeQuery {
        let rest = Selection { query: self.query.clone(), range: self.remaining() };
        self.analyzer.log_query(&rest, self.position.direction, limit)
    }

    async fn fetch(&self, query: RangeQuery) -> Result<Page> {
        let response = self.analyzer.frontend.query_range(query).await?;
        let QueryData::Streams(entries) = response.data else { return Err(not_a_log_query()) };

        // A frontend in another process has reserved nothing in this one.
        let memory =
            response.memory.map_or_else(|| self.analyzer.reservation(), |own| Reservation(Some(own)));
        let mut part = Page { entries, warnings: response.warnings, memory, ..Page::default() };
        part.reserve().await?;
        Ok(part)
    }
}

impl Page {
    /// Returns the memory of the entries, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds the entries of `later`, and ends where it does.
    ///
    /// # Errors
    /// Fails if both together exceed the memory of a query.
    pub async fn append(&mut self, mut later: Self) -> Result<()> {
        self.bytes += later.bytes;
        if self.is_empty() {
            self.memory = later.memory;
            self.entries = later.entries;
        } else {
            self.memory.resize(self.bytes).await?;
            self.entries.append(&mut later.entries);
        }

        self.warnings.append(&mut later.warnings);
        self.is_last = later.is_last;
        Ok(())
    }

    /// Frees the entries, and keeps their reservation for values that were derived from them.
    pub fn into_memory(self) -> Reservation {
        self.memory
    }

    /// Fits the reservation to the entries.
    async fn reserve(&mut self) -> Result<()> {
        self.entries.shrink_to_fit();
        self.bytes = EntrySizer::total(&self.entries);
        self.memory.resize(self.bytes).await
    }
}

impl Deref for Page {
    type Target = [LogEntry];

    fn deref(&self) -> &[LogEntry] {
        &self.entries
    }
}

impl DerefMut for Page {
    fn deref_mut(&mut self) -> &mut [LogEntry] {
        &mut self.entries
    }
}

impl<'a> IntoIterator for &'a Page {
    type Item = &'a LogEntry;
    type IntoIter = std::slice::Iter<'a, LogEntry>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// Returns `entry` with only its stream labels and the first KiB of its line. An event stays whole, as it must be parsed.
fn abridge(entry: &LogEntry) -> LogEntry {
    let stream = entry.labels.stream.clone();
    if stream.get(events::LABEL).is_some() {
        return entry.clone();
    }

    LogEntry {
        line: Bytes::copy_from_slice(&entry.line[..entry.line.len().min(ABRIDGED_BYTES)]),
        labels: Arc::new(EntryLabels {
            stream,
            structured_metadata: Labels::empty(),
            parsed: Labels::empty(),
        }),
        ..*entry
    }
}

/// Returns `query` in a form to which stages can be appended.
fn without_trailing_range(query: &str) -> Result<String> {
    let Expr::Log(mut log) = skald_logql::parse(query)? else { return Err(not_a_log_query()) };
    log.range = None;
    Ok(skald_logql::canonical(&Expr::Log(log)))
}

fn not_a_log_query() -> Error {
    Error::invalid("metric queries are not supported by this endpoint; use /loki/api/v1/query_range")
}
