//! Copies one time slice: pages through the source, pushes to the target, and verifies the entry counts.
//!
//! A slice is a part of the import's time range, up to an hour long. The source and the target are the two
//! servers.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result};
use skald_model::time::{Direction, SECOND, TimeRange};
use skald_model::{Labels, Selector, Timestamp};
use skald_push::{Batch, PushOutcome};

use super::progress::Progress;
use super::selectors::{equality_selector, partition, split_by_weight};
use super::verify;
use crate::http::{Client, RetryMode};
use crate::pagination::{Pager, TimestampOverflow};
use crate::query::fetch_next_page;
use crate::response::{self, Entry, LabelMap, QueryResponse, QueryResult, SeriesResponse};

/// Entry limit of the first page request. It is lowered if the source reports a smaller maximum.
const INITIAL_PAGE_LINES: u64 = 10_000;
/// Later pages aim for this size, based on the average line length of the previous page.
const TARGET_PAGE_BYTES: u64 = 8 << 20;
/// A batch is pushed when it reaches this size. Loki's default limit is 4 MB.
const PUSH_BATCH_BYTES: usize = 3 << 20;
/// Time range of one probe for the oldest or newest entry. Loki limits queries to 30 days and 1 hour.
const PROBE_WINDOW_NANOS: i64 = 30 * 86_400 * SECOND;
/// The probes cover five years.
const MAX_PROBE_WINDOWS: i64 = 61;

/// Copies slices from the source to the target. Shared by all workers.
pub(super) struct Copier {
    pub(super) source: Client,
    pub(super) target: Client,
    /// The streams to copy, or `None` for all streams.
    pub(super) selector: Option<Selector>,
    /// The source's `max_entries_limit_per_query`, or `u64::MAX` until the source reports it.
    pub(super) max_lines: AtomicU64,
    /// Lines per stream in the last non-empty slice, used as the estimate for the next slice.
    pub(super) estimates: Mutex<HashMap<Arc<LabelMap>, u64>>,
}

/// The result of copying one slice.
#[derive(Debug, Default)]
pub(super) struct CopyReport {
    pub(super) lines: u64,
    pub(super) bytes: u64,
    /// Lines that verification did not find in the target, whether or not it accepted them.
    pub(super) missing: u64,
    /// The target's error message, if it rejected any entries.
    pub(super) rejection: Option<String>,
    /// One warning for each stream and timestamp whose entries could not all be read.
    pub(super) truncated: Vec<String>,
    pub(super) lines_by_stream: HashMap<Arc<LabelMap>, u64>,
}

impl CopyReport {
    pub(super) fn is_complete(&self) -> bool {
        self.missing == 0 && self.rejection.is_none() && self.truncated.is_empty()
    }
}

impl Copier {
    /// Finds the timestamp of the oldest (`Forward`) or newest (`Backward`) entry before `end`, if any.
    pub(super) async fn first_timestamp(
        &self,
        end: Timestamp,
        direction: Direction,
    ) -> Result<Option<Timestamp>> {
        for window in 0..MAX_PROBE_WINDOWS {
            let window =
                if direction == Direction::Forward { MAX_PROBE_WINDOWS - 1 - window } else { window };
            let range =
                TimeRange::new(end - (window + 1) * PROBE_WINDOW_NANOS, end - window * PROBE_WINDOW_NANOS);
            let streams = self.list_streams(range, self.selector.as_ref()).await?;
            let mut timestamps = Vec::new();
            for (selector, _) in self.group_streams(&streams) {
                // The page size and the overall limit are both 1, because only the first entry matters.
                let mut pager = Pager::new(direction, range.start, range.end, 1, 1);
                let entries = self.fetch_page(&mut pager, &selector).await?.unwrap_or_default();
                timestamps.extend(entries.first().map(|entry| entry.timestamp));
            }
            let first = match direction {
                Direction::Forward => timestamps.iter().min(),
                Direction::Backward => timestamps.iter().max(),
            };
            if first.is_some() {
                return Ok(first.copied());
            }
        }
        Ok(None)
    }

    /// Copies `slice` and verifies it against the target.
    pub(super) async fn copy_slice(&self, slice: TimeRange, progress: &Progress) -> Result<CopyReport> {
        let mut report = CopyReport::default();
        let streams = self.list_streams(slice, self.selector.as_ref()).await?;
        for selector in self.plan_selectors(slice, &streams).await? {
            self.copy_selector(slice, &selector, &mut report, progress).await?;
        }
        if !report.lines_by_stream.is_empty() {
            *self.estimates.lock().unwrap_or_else(PoisonError::into_inner) = report.lines_by_stream.clone();
        }
        report.missing = verify::count_missing(&self.target, slice, &report.lines_by_stream).await?;
        Ok(report)
    }

    /// Partitions `streams` into disjoint selectors that each match about one page of lines. The source scans
    /// far less data for a few streams over the whole slice than for all streams over a short range.
    async fn plan_selectors(&self, slice: TimeRange, streams: &[Arc<LabelMap>]) -> Result<Vec<Selector>> {
        let mut estimates = self.estimates.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut selectors = Vec::new();
        for (selector, streams) in self.group_streams(streams) {
            if estimates.is_empty() {
                estimates = self.estimate_lines(slice, &selector).await?;
            }
            // Aim for 80% of a page, so that a low estimate rarely costs a second request.
            let max_lines = self.max_lines.load(Ordering::Relaxed).min(INITIAL_PAGE_LINES) * 4 / 5;
            let weight = |stream: &Arc<LabelMap>| 1 + estimates.get(stream).copied().unwrap_or_default();
            let groups = split_by_weight(streams, selector.matchers, &weight, max_lines);
            selectors.extend(groups.into_iter().map(|(matchers, _)| Selector { matchers }));
        }
        Ok(selectors)
    }

    /// Estimates the lines per stream in `slice` by extrapolating from the first page.
    async fn estimate_lines(
        &self,
        slice: TimeRange,
        selector: &Selector,
    ) -> Result<HashMap<Arc<LabelMap>, u64>> {
        let mut pager = self.new_pager(Direction::Forward, slice);
        let entries = self.fetch_page(&mut pager, selector).await?.unwrap_or_default();
        let is_exhausted = matches!(pager.next_request(), Ok(None));
        let end = entries.last().filter(|_| !is_exhausted).map_or(slice.end, |last| last.timestamp + 1);
        // The first page covers `slice.start..end`. Assume the same rate for the rest of the slice.
        let pages = ((slice.end - slice.start) / (end - slice.start).max(1)) as u64;
        let mut estimates = HashMap::new();
        for entry in entries {
            *estimates.entry(entry.labels).or_default() += pages;
        }
        Ok(estimates)
    }

    async fn copy_selector(
        &self,
        slice: TimeRange,
        selector: &Selector,
        report: &mut CopyReport,
        progress: &Progress,
    ) -> Result<()> {
        // Always read forward, even if the newest slices go first, to preserve the order of entries with
        // equal timestamps (ties).
        let mut dedup = Deduplicator::default();
        let mut remaining = slice;
        while remaining.start < remaining.end {
            let mut pager = self.new_pager(Direction::Forward, remaining);
            let timestamp = loop {
                match self.fetch_page(&mut pager, selector).await {
                    Ok(Some(entries)) => {
                        let bytes: u64 = entries.iter().map(|e| e.line.len() as u64).sum();
                        let average_line_bytes = bytes / (entries.len() as u64).max(1) + 1;
                        pager.set_page_size(
                            (TARGET_PAGE_BYTES / average_line_bytes).clamp(100, 10 * INITIAL_PAGE_LINES),
                        );
                        self.push_entries(entries, &mut dedup, report, progress).await?;
                    }
                    Ok(None) => return Ok(()),
                    Err(error) => match error.downcast_ref::<TimestampOverflow>() {
                        Some(overflow) => break overflow.timestamp,
                        None => return Err(error),
                    },
                }
            };
            // More entries share this timestamp than fit in one response.
            self.copy_timestamp(timestamp, selector, &mut dedup, report, progress).await?;
            remaining.start = timestamp + 1;
        }
        Ok(())
    }

    /// Copies the entries with one timestamp, querying each stream separately.
    ///
    /// Pagination advances by timestamp, so it cannot get past a timestamp that has more entries than fit in
    /// one response. A single stream has fewer entries. If they still fill a response in both directions,
    /// this method adds a warning to `report`.
    async fn copy_timestamp(
        &self,
        timestamp: Timestamp,
        selector: &Selector,
        dedup: &mut Deduplicator,
        report: &mut CopyReport,
        progress: &Progress,
    ) -> Result<()> {
        let instant = TimeRange::new(timestamp, timestamp + 1);
        for stream in self.list_streams(instant, Some(selector)).await? {
            // The server decides the order of ties, so the opposite direction may return different entries.
            for direction in [Direction::Forward, Direction::Backward] {
                let mut pager = self.new_pager(direction, instant);
                let mut entries =
                    self.fetch_page(&mut pager, &equality_selector(&stream)).await?.unwrap_or_default();
                if direction == Direction::Backward {
                    entries.reverse();
                }
                self.push_entries(entries, dedup, report, progress).await?;
                if pager.next_request()?.is_none() {
                    break;
                }
                if direction == Direction::Backward {
                    report.truncated.push(format!(
                        "stream {} has more entries at timestamp {timestamp} ns than the source returns per query; \
                         raise its max_entries_limit_per_query",
                        equality_selector(&stream)
                    ));
                }
            }
        }
        Ok(())
    }

    /// Deduplicates `entries` and pushes them in batches.
    async fn push_entries(
        &self,
        mut entries: Vec<Entry>,
        dedup: &mut Deduplicator,
        report: &mut CopyReport,
        progress: &Progress,
    ) -> Result<()> {
        entries.retain(|entry| dedup.insert(entry));
        let mut label_cache: HashMap<Arc<LabelMap>, Labels> = HashMap::new();
        let mut batch = Batch::default();
        for entry in entries {
            let Entry { timestamp, line, labels: stream, metadata, parsed: _ } = entry;
            report.lines += 1;
            report.bytes += line.len() as u64;
            match report.lines_by_stream.get_mut(&stream) {
                Some(lines) => *lines += 1,
                None => drop(report.lines_by_stream.insert(stream.clone(), 1)),
            }
            let labels = label_cache.entry(stream.clone()).or_insert_with(|| {
                Labels::from_pairs(stream.iter().map(|(name, value)| (name.as_str(), value.as_str())))
            });
            let metadata: Vec<_> = metadata.into_iter().collect();
            batch.add(labels, skald_push::Entry { timestamp, line: &line, metadata: &metadata });
            if batch.bytes() >= PUSH_BATCH_BYTES {
                self.send_batch(std::mem::take(&mut batch), report, progress).await?;
            }
        }
        self.send_batch(batch, report, progress).await
    }

    async fn send_batch(&self, batch: Batch, report: &mut CopyReport, progress: &Progress) -> Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        let (lines, bytes) = (batch.entries(), batch.bytes() as u64);
        match self.target.push(&batch.encode()?).await {
            PushOutcome::Accepted => progress.record_push(lines, bytes),
            PushOutcome::Rejected { reason, .. } => report.rejection = Some(reason),
            PushOutcome::Failed(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn new_pager(&self, direction: Direction, range: TimeRange) -> Pager {
        // The last argument is the overall entry limit, and 0 means unlimited.
        let mut pager = Pager::new(direction, range.start, range.end, INITIAL_PAGE_LINES, 0);
        pager.lower_server_limit(self.max_lines.load(Ordering::Relaxed));
        pager
    }

    /// Fetches the next page from the source. Returns `None` after the last page.
    async fn fetch_page(&self, pager: &mut Pager, selector: &Selector) -> Result<Option<Vec<Entry>>> {
        let query = selector.to_string();
        let Some((page, body)) =
            fetch_next_page(&self.source, pager, &query, &[], RetryMode::WaitForServer).await?
        else {
            return Ok(None);
        };
        self.max_lines.fetch_min(pager.server_limit(), Ordering::Relaxed);
        let response: QueryResponse = serde_json::from_slice(&body)
            .context("unexpected response from source: expected a Loki query response")?;
        let QueryResult::Streams(streams) = response.data else {
            anyhow::bail!("unexpected result type from source: expected streams")
        };
        Ok(Some(pager.accept(page, response::flatten_streams(streams))))
    }

    /// Partitions `streams` into groups and returns a selector for each group.
    fn group_streams<'a>(&self, streams: &'a [Arc<LabelMap>]) -> Vec<(Selector, Vec<&'a Arc<LabelMap>>)> {
        match &self.selector {
            Some(_) if streams.is_empty() => vec![],
            Some(selector) => vec![(selector.clone(), streams.iter().collect())],
            None => partition(streams)
                .into_iter()
                .map(|(matchers, streams)| (Selector { matchers }, streams))
                .collect(),
        }
    }

    async fn list_streams(
        &self,
        range: TimeRange,
        selector: Option<&Selector>,
    ) -> Result<Vec<Arc<LabelMap>>> {
        let mut parameters = vec![("start", range.start.to_string()), ("end", range.end.to_string())];
        parameters.extend(selector.map(|selector| ("match[]", selector.to_string())));
        let body = self.source.get_waiting_for_server("/loki/api/v1/series", &parameters).await?;
        let series: SeriesResponse = serde_json::from_slice(&body)
            .context("unexpected response from source: expected a Loki series response")?;
        Ok(series.data.into_iter().map(Arc::new).collect())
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
        self.fingerprints.insert(entry.fingerprint())
    }
}
