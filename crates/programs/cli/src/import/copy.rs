//! Copies one time slice: pages through the source, pushes what the target lacks, and verifies the counts.
//!
//! A slice is a part of the import's time range, up to an hour long. The source and the target are the two
//! servers.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use skald_http_client::Error;
use skald_model::time::{Direction, TimeRange, TimestampExt as _};
use skald_model::{Labels, Selector, Timestamp};
use skald_sender::{Batch, is_batch_rejection};

use super::progress::Progress;
use super::reader::Reader;
use super::report::{CopyReport, Volumes, response_bytes};
use super::selectors::{Group, covering_selectors, partition, split_by_weight};
use super::{identity, verify};
use crate::response::{Entry, LabelMap};

/// Selectors are planned for pages of at most this many entries.
const PLANNED_PAGE_LINES: u64 = 10_000;
/// The number of pages from which the first slice is estimated. One page is too few, because pages start small.
const SAMPLE_PAGES: usize = 3;
/// A batch is pushed when it reaches this size. Loki's default limit is 4 MB.
const PUSH_BATCH_BYTES: usize = 3 << 20;
/// Time range of one probe for the oldest or newest entry. Loki limits queries to 30 days and 1 hour.
const PROBE_WINDOW: Duration = Duration::from_hours(30 * 24);
/// The probes cover five years.
const MAX_PROBE_WINDOWS: u32 = 61;
const SOURCE_FAILED: &str = "failed to read from the source";

/// Copies slices from the source to the target. Shared by all workers.
pub(super) struct Copier {
    pub(super) source: Reader,
    pub(super) target: Reader,
    /// The streams to copy, or `None` for all streams.
    pub(super) selector: Option<Selector>,
    /// The volumes of the last non-empty slice, used as the estimate for the next slice.
    pub(super) estimates: Mutex<Volumes>,
}

/// A selector that matches about one page of lines.
struct PlannedScan {
    selector: Selector,
    /// The expected size of an entry: the largest average among the selected streams, if all have an estimate.
    entry_bytes: Option<u64>,
}

impl Copier {
    /// Finds the timestamp of the oldest (`Forward`) or newest (`Backward`) entry before `end`, if any.
    pub(super) async fn first_timestamp(
        &self,
        end: Timestamp,
        direction: Direction,
    ) -> Result<Option<Timestamp>> {
        for probe in 0..MAX_PROBE_WINDOWS {
            let windows_back = match direction {
                Direction::Forward => MAX_PROBE_WINDOWS - 1 - probe,
                Direction::Backward => probe,
            };
            let window_end = end.minus(PROBE_WINDOW * windows_back);
            let range = TimeRange::new(window_end.minus(PROBE_WINDOW), window_end);

            let streams = self.list_streams(range).await?;
            let mut timestamps = Vec::new();
            for group in self.group_streams(&streams) {
                let first = self.source.first_timestamp(&group.selector(), range, direction).await;
                timestamps.extend(first.context(SOURCE_FAILED)?);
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
        let streams = self.list_streams(slice).await?;
        for PlannedScan { selector, entry_bytes } in self.plan_scans(slice, &streams).await? {
            let mut scan = self.source.scan(&selector, slice, entry_bytes);
            while let Some(entries) = scan.next().await.context(SOURCE_FAILED)? {
                self.copy_entries(entries, &mut report, progress).await?;
            }
            report.truncated.extend(scan.truncated.iter().map(|timestamp| {
                format!(
                    "{selector} has more similar entries at timestamp {timestamp} ns than the source returns per \
                     query; raise its max_entries_limit_per_query and grpc_server_max_recv_msg_size"
                )
            }));
        }

        if !report.volumes.is_empty() {
            *self.estimates.lock().unwrap_or_else(PoisonError::into_inner) = report.volumes.clone();
        }

        let copied = report.volumes.iter().map(|(stream, volume)| (&**stream, volume.lines));
        report.missing = verify::count_missing(&self.target.client, slice, copied).await?;
        Ok(report)
    }

    /// Partitions `streams` into disjoint selectors that each match about one page of lines. The source scans
    /// far less data for a few streams over the whole slice than for all streams over a short range.
    async fn plan_scans(&self, slice: TimeRange, streams: &[Arc<LabelMap>]) -> Result<Vec<PlannedScan>> {
        let mut estimates = self.estimates.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut scans = Vec::new();
        for group in self.group_streams(streams) {
            // A single stream cannot be split, so it needs no estimate.
            if estimates.is_empty() && group.streams.len() > 1 {
                estimates = self.estimate_volumes(slice, &group.selector()).await?;
            }

            // Aim for 80% of a page, so that a low estimate rarely costs a second request.
            let max_lines = self.source.max_entries().min(PLANNED_PAGE_LINES) * 4 / 5;
            for part in split_by_weight(group, &|stream| stream_weight(stream, &estimates), max_lines) {
                let entry_bytes = largest_entry_bytes(&part, &estimates);
                scans.push(PlannedScan { selector: part.selector(), entry_bytes });
            }
        }
        Ok(scans)
    }

    /// Estimates the volumes in `slice` by extrapolating from its first pages.
    async fn estimate_volumes(&self, slice: TimeRange, selector: &Selector) -> Result<Volumes> {
        let mut scan = self.source.scan(selector, slice, None);
        let mut sample = Vec::new();
        for _ in 0..SAMPLE_PAGES {
            sample.extend(scan.next().await.context(SOURCE_FAILED)?.unwrap_or_default());
        }

        // Assume that the rest of the slice has the same rate as the sample.
        let sample_end = match sample.last() {
            Some(last) if !scan.is_finished() => last.timestamp + 1,
            _ => slice.end,
        };
        let sample_nanos = (sample_end - slice.start).max(1);
        let factor = (((slice.end - slice.start) / sample_nanos) as u64).min(PLANNED_PAGE_LINES);

        let mut estimates = Volumes::new();
        for entry in sample {
            estimates.entry(entry.labels.clone()).or_default().add(&entry, factor);
        }
        Ok(estimates)
    }

    /// Pushes those of `entries` that the target does not have.
    async fn copy_entries(
        &self,
        mut entries: Vec<Entry>,
        report: &mut CopyReport,
        progress: &Progress,
    ) -> Result<()> {
        entries.retain(|entry| !identity::is_internal(&entry.labels));
        let absent = self.find_absent(&entries).await.context("failed to read from the target")?;

        let mut label_cache: HashMap<Arc<LabelMap>, Labels> = HashMap::new();
        let mut batch = Batch::default();
        for entry in entries {
            report.volumes.entry(entry.labels.clone()).or_default().add(&entry, 1);
            if !absent.contains(&identity::fingerprint(&entry)) {
                report.present += 1;
                continue;
            }

            let Entry { timestamp, line, labels: stream, mut metadata, parsed: _ } = entry;
            let labels = label_cache.entry(stream).or_insert_with_key(|stream| {
                Labels::from_pairs(stream.iter().map(|(name, value)| (name.as_str(), value.as_str())))
            });
            identity::remove_unknown_level(&mut metadata);
            let metadata: Vec<_> = metadata.into_iter().collect();
            batch.add(labels, skald_sender::Entry { timestamp, line: &line, metadata: &metadata });

            if batch.bytes() >= PUSH_BATCH_BYTES {
                self.send_batch(std::mem::take(&mut batch), report, progress).await?;
            }
        }
        self.send_batch(batch, report, progress).await
    }

    /// Returns the fingerprints of those of `entries`, which are in timestamp order, that the target lacks.
    ///
    /// The target's deduplication cannot decide this. It compares all labels and metadata, including those that
    /// the two servers added to an entry that was sent to both.
    async fn find_absent(&self, entries: &[Entry]) -> Result<HashSet<u128>> {
        let mut absent: HashSet<_> = entries.iter().map(identity::fingerprint).collect();
        if entries.is_empty() {
            return Ok(absent);
        }

        let range = TimeRange::inclusive(entries[0].timestamp, entries[entries.len() - 1].timestamp);
        let entry_bytes = entries.iter().map(response_bytes).sum::<u64>() / entries.len() as u64;
        let streams: HashSet<_> = entries.iter().map(|entry| &*entry.labels).collect();
        let streams: Vec<_> = streams.into_iter().map(identity::client_stream).collect();

        for selector in covering_selectors(&streams) {
            let mut scan = self.target.scan(&selector, range, Some(entry_bytes));
            while !absent.is_empty()
                && let Some(found) = scan.next().await?
            {
                for entry in &found {
                    absent.remove(&identity::fingerprint(entry));
                }
            }
        }
        Ok(absent)
    }

    async fn send_batch(&self, batch: Batch, report: &mut CopyReport, progress: &Progress) -> Result<()> {
        if batch.is_empty() {
            // Keep the progress output going while the target already has all entries.
            progress.record_push(0, 0);
            return Ok(());
        }

        let lines = batch.entries();
        let bytes = batch.bytes() as u64;
        match self.target.client.push(&batch.encode()?).await {
            Ok(()) => progress.record_push(lines, bytes),
            Err(Error::Status { status, message, .. }) if is_batch_rejection(status) => {
                report.rejection = Some(message);
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Partitions `streams` into groups that one selector each can match.
    fn group_streams<'a>(&self, streams: &'a [Arc<LabelMap>]) -> Vec<Group<'a>> {
        match &self.selector {
            Some(_) if streams.is_empty() => vec![],
            Some(selector) => {
                vec![Group { matchers: selector.matchers.clone(), streams: streams.iter().collect() }]
            }
            None => partition(streams),
        }
    }

    async fn list_streams(&self, range: TimeRange) -> Result<Vec<Arc<LabelMap>>> {
        let mut streams =
            self.source.list_streams(range, self.selector.as_ref()).await.context(SOURCE_FAILED)?;
        streams.retain(|stream| !identity::is_internal(stream));
        Ok(streams)
    }
}

/// Returns the estimated lines of a stream, plus one so that streams without an estimate count too.
fn stream_weight(stream: &LabelMap, estimates: &Volumes) -> u64 {
    1 + estimates.get(stream).map_or(0, |volume| volume.lines)
}

fn largest_entry_bytes(group: &Group<'_>, estimates: &Volumes) -> Option<u64> {
    let mut largest = 0;
    for stream in &group.streams {
        let volume = estimates.get(*stream)?;
        largest = largest.max(volume.bytes.checked_div(volume.lines)?);
    }
    Some(largest)
}
