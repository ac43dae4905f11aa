//! Reads all entries of a selector from a server, within its limits on the length and size of a response.
//!
//! A [`Scan`] pages forward by timestamp. Entries with the same timestamp are *ties*. If a timestamp has more
//! ties than fit in a response, the scan queries that timestamp alone, and keeps dividing the query with
//! complementary LogQL filters until every part fits.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result};
use skald_http_client::Error;
use skald_model::time::{Direction, MINUTE, TimeRange};
use skald_model::{Selector, Timestamp};

use super::page_size::{MAX_ENTRIES, PageSize, TargetBytes};
use super::{bisect, identity};
use crate::http::{Client, RetryMode};
use crate::pagination::{FetchedPage, PageRequest, Pager, UNLIMITED, fetch_next_page};
use crate::response::{Entry, LabelMap, ListResponse, parse_entries};

/// No further filters are added to a query beyond this size, because proxies limit the length of URLs.
const MAX_FILTER_BYTES: usize = 2000;

/// Phrases in which Loki passes on gRPC's error for a message that is too large.
const MESSAGE_SIZE_PHRASES: [&str; 2] = ["ResourceExhausted", "larger than"];

/// A server, and what is known about its limits. Shared by all workers.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) client: Client,
    /// The server's `max_entries_limit_per_query`, once it has reported a lower one than [`MAX_ENTRIES`].
    max_entries: AtomicU64,
    target_bytes: TargetBytes,
    is_cross_checked: bool,
}

impl Reader {
    pub(super) fn new(client: Client) -> Self {
        Self {
            client,
            max_entries: AtomicU64::new(MAX_ENTRIES),
            target_bytes: TargetBytes::default(),
            is_cross_checked: false,
        }
    }

    /// Requests every page of a scan twice, to detect entries that the server omits without an error.
    ///
    /// Only `categorize-labels` separates structured metadata from labels. With that flag, however, Loki 3.7
    /// returns status 200 and a partial result if an ingester fails, as it does for a response over its gRPC
    /// limit. Without the flag, Loki reports the error.
    pub(super) fn with_cross_check(self) -> Self {
        Self { is_cross_checked: true, ..self }
    }

    /// Returns the upper bound on the entries in one page.
    pub(super) fn max_entries(&self) -> u64 {
        self.max_entries.load(Ordering::Relaxed)
    }

    /// Starts a scan. `entry_bytes` is the expected size of an entry in a response, if known.
    pub(super) fn scan(&self, selector: &Selector, range: TimeRange, entry_bytes: Option<u64>) -> Scan<'_> {
        Scan {
            reader: self,
            selector: selector.to_string(),
            end: range.end,
            pager: scan_pager(range),
            page_size: PageSize::new(&self.target_bytes, entry_bytes),
            ties: Vec::new(),
            dedup: Deduplicator::default(),
            truncated: BTreeSet::new(),
        }
    }

    /// Returns the timestamp of the first entry of `range` in `direction`.
    pub(super) async fn first_timestamp(
        &self,
        selector: &Selector,
        range: TimeRange,
        direction: Direction,
    ) -> Result<Option<Timestamp>> {
        let mut pager = Pager::single_entry(direction, range);
        let mut page_size = PageSize::new(&self.target_bytes, None);
        let entries = self.fetch(&mut pager, &selector.to_string(), &mut page_size).await?;
        Ok(entries.and_then(|entries| Some(entries.first()?.timestamp)))
    }

    /// Lists the streams of `range` without their shard labels. Halves the range if the response is too large.
    pub(super) async fn list_streams(
        &self,
        range: TimeRange,
        selector: Option<&Selector>,
    ) -> Result<Vec<Arc<LabelMap>>> {
        let mut ranges = vec![range];
        let mut streams = BTreeSet::new();
        let mut failures = 0;

        while let Some(range) = ranges.pop() {
            let mut parameters = vec![("start", range.start.to_string()), ("end", range.end.to_string())];
            parameters.extend(selector.map(|selector| ("match[]", selector.to_string())));

            match self.client.get_once("/loki/api/v1/series", &parameters).await {
                Ok(body) => {
                    streams.extend(parse_streams(&body)?);
                    failures = 0;
                }
                Err(error) if may_be_too_large(&error) && range.end - range.start > MINUTE => {
                    let middle = range.start.midpoint(range.end);
                    ranges.extend([TimeRange::new(middle, range.end), TimeRange::new(range.start, middle)]);
                }
                Err(error) => {
                    failures += 1;
                    self.client.back_off(failures, error).await?;
                    ranges.push(range);
                }
            }
        }
        Ok(streams.into_iter().collect())
    }

    /// Fetches the next page, and retries failures. Returns `None` after the last page, and also if the pager is
    /// stuck at a timestamp with too many ties.
    async fn fetch(
        &self,
        pager: &mut Pager,
        query: &str,
        page_size: &mut PageSize<'_>,
    ) -> Result<Option<Vec<Entry>>> {
        let mut failures = 0;
        loop {
            let error = match self.fetch_once(pager, query, page_size).await {
                Ok(entries) => return Ok(entries),
                Err(error) => error,
            };

            // A failure does not advance the pager, so its next request is the failed one, unless it is stuck.
            let Ok(Some(page)) = pager.next_request() else { return Ok(None) };
            // Only errors of the HTTP client can be retried.
            let error = error.downcast::<Error>()?;
            let has_shrunk = may_be_too_large(&error) && page_size.record_failure(page.limit);
            if !has_shrunk {
                failures += 1;
                self.client.back_off(failures, error).await?;
            }
        }
    }

    /// Makes one attempt to fetch the next page, and advances the pager if it succeeds.
    async fn fetch_once(
        &self,
        pager: &mut Pager,
        query: &str,
        page_size: &mut PageSize<'_>,
    ) -> Result<Option<Vec<Entry>>> {
        pager.lower_server_limit(self.max_entries());
        pager.set_max_page_size(page_size.entries());
        let result = fetch_next_page(&self.client, pager, query, &[], RetryMode::Never).await;
        // If the server has reported its entry limit, share it with the other workers.
        self.max_entries.fetch_min(pager.server_limit(), Ordering::Relaxed);

        let Some(FetchedPage { request, body, .. }) = result? else { return Ok(None) };
        let entries = parse_entries(&body)?;
        let cross_check_bytes = self.cross_check(query, request, pager.direction(), &entries).await?;

        page_size.record_response(entries.len() as u64, cross_check_bytes.max(body.len()) as u64);
        Ok(Some(pager.accept(request, entries)))
    }

    /// Repeats the request for `entries` without `categorize-labels`, and fails if the response shows that entries
    /// were omitted. Returns the size of the response, or 0 if no check is needed.
    async fn cross_check(
        &self,
        query: &str,
        page: PageRequest,
        direction: Direction,
        entries: &[Entry],
    ) -> Result<usize> {
        // A probe for one entry cannot be too large, and may race with ingestion.
        if !self.is_cross_checked || page.limit == 1 {
            return Ok(0);
        }

        let path = "/loki/api/v1/query_range";
        let parameters = page.to_parameters(query, direction);
        let body = self.client.get_once(path, &parameters).await?;
        let expected = parse_entries(&body)?;

        // Later entries from other ingesters can fill the page in place of the omitted ones. The page then has the
        // expected length, but ends at a later timestamp.
        let is_full = expected.len() as u64 >= page.limit;
        let has_gap = is_full && newest_timestamp(entries) > newest_timestamp(&expected);
        if entries.len() < expected.len() || has_gap {
            let reason = "the server omitted entries without reporting an error".to_owned();
            return Err(Error::InvalidResponse { path: path.to_owned(), reason }.into());
        }
        Ok(body.len())
    }
}

/// Returns a pager over all of `range`, whose page size [`Reader::fetch`] lowers.
fn scan_pager(range: TimeRange) -> Pager {
    // Reading forward preserves the order of entries with equal timestamps.
    Pager::new(Direction::Forward, range, MAX_ENTRIES, UNLIMITED)
}

fn newest_timestamp(entries: &[Entry]) -> Option<Timestamp> {
    entries.iter().map(|entry| entry.timestamp).max()
}

fn parse_streams(body: &[u8]) -> Result<impl Iterator<Item = Arc<LabelMap>>> {
    let series: ListResponse<LabelMap> =
        serde_json::from_slice(body).context("unexpected response: expected a Loki series response")?;
    Ok(series.data.into_iter().map(Arc::new).map(identity::unsharded))
}

/// Loki reports a response over its gRPC message size with status 500, or lets the request time out.
fn may_be_too_large(error: &Error) -> bool {
    match error {
        Error::Status { status, message, .. } => {
            matches!(status.as_u16(), 413 | 500 | 504)
                || MESSAGE_SIZE_PHRASES.iter().any(|phrase| message.contains(phrase))
        }
        Error::IncompleteResponse { .. } | Error::InvalidResponse { .. } => true,
        Error::Connect { .. } => false,
    }
}

/// Yields each entry of a selector once, in timestamp order and without shard labels.
#[derive(Debug)]
pub(super) struct Scan<'a> {
    reader: &'a Reader,
    selector: String,
    end: Timestamp,
    pager: Pager,
    page_size: PageSize<'a>,
    /// The queries that remain for a timestamp with more entries than fit in one response.
    ties: Vec<TieQuery>,
    dedup: Deduplicator,
    /// The timestamps whose entries could not all be read.
    pub(super) truncated: BTreeSet<Timestamp>,
}

/// A query for some of the entries of one timestamp.
#[derive(Debug)]
struct TieQuery {
    timestamp: Timestamp,
    filters: String,
}

impl TieQuery {
    /// Divides this query in two. `entries` is its response, which has reached the entry limit.
    fn bisect(&self, entries: &[Entry]) -> Option<[Self; 2]> {
        let halves = bisect::filters(entries)?;

        // A server that ignores a filter would get the same one again, and double the queries each time.
        let is_repeated = halves.iter().any(|half| self.filters.contains(half));
        if is_repeated || self.filters.len() >= MAX_FILTER_BYTES {
            return None;
        }
        Some(
            halves
                .map(|half| Self { timestamp: self.timestamp, filters: format!("{} {half}", self.filters) }),
        )
    }
}

impl Scan<'_> {
    /// Returns the next entries, or `None` at the end. An empty list does not mean that the scan has ended.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Entry>>> {
        let Some(mut entries) = self.fetch().await? else { return Ok(None) };

        entries.retain_mut(|entry| {
            entry.labels = identity::unsharded(entry.labels.clone());
            self.dedup.insert(entry)
        });
        Ok(Some(entries))
    }

    /// Returns `true` if no entries remain.
    pub(super) fn is_finished(&self) -> bool {
        self.ties.is_empty() && matches!(self.pager.next_request(), Ok(None))
    }

    async fn fetch(&mut self) -> Result<Option<Vec<Entry>>> {
        if let Some(tie) = self.ties.pop() {
            return self.fetch_ties(tie).await.map(Some);
        }
        if let Some(entries) = self.reader.fetch(&mut self.pager, &self.selector, &mut self.page_size).await?
        {
            return Ok(Some(entries));
        }

        // If the pager is stuck at a timestamp, query that separately and continue after it.
        let Err(overflow) = self.pager.next_request() else { return Ok(None) };
        self.ties.push(TieQuery { timestamp: overflow.timestamp, filters: String::new() });
        self.pager = scan_pager(TimeRange::new(overflow.timestamp + 1, self.end));
        Ok(Some(Vec::new()))
    }

    /// Runs `tie`. If its response is full, queues queries that cover the same entries.
    async fn fetch_ties(&mut self, tie: TieQuery) -> Result<Vec<Entry>> {
        let mut pager = scan_pager(TimeRange::inclusive(tie.timestamp, tie.timestamp));
        let query = format!("{}{}", self.selector, tie.filters);
        let entries = self.reader.fetch(&mut pager, &query, &mut self.page_size).await?.unwrap_or_default();
        if matches!(pager.next_request(), Ok(None)) {
            return Ok(entries);
        }

        let next_limit = self.page_size.entries().min(self.reader.max_entries());
        if next_limit >= 2 * entries.len() as u64 {
            // The page size is still growing, so the same query may fit next time.
            self.ties.push(tie);
        } else if let Some(halves) = tie.bisect(&entries) {
            self.ties.extend(halves);
        } else {
            self.truncated.insert(tie.timestamp);
        }
        Ok(entries)
    }
}

/// Deduplicates entries that arrive in timestamp order. Tracks only the most recent timestamp.
#[derive(Debug, Default)]
struct Deduplicator {
    timestamp: Option<Timestamp>,
    fingerprints: HashSet<u128>,
}

impl Deduplicator {
    /// Records `entry`. Returns `false` if it is a duplicate.
    fn insert(&mut self, entry: &Entry) -> bool {
        if self.timestamp != Some(entry.timestamp) {
            self.timestamp = Some(entry.timestamp);
            self.fingerprints.clear();
        }
        self.fingerprints.insert(identity::fingerprint(entry))
    }
}
