//! Cursor over one merge input. Yields its streams and rows in order, from bytes that the caller fetches.
//!
//! The cursor reads a [`Window`] of rows: the whole block for a merge, or one row group for a purge, which
//! only removes rows.
//!
//! For each stream, the caller's filter returns a verdict, which may include a row filter. A row filter may
//! have *removal keys*, which are search strings that every removed line contains. The cursor looks them up in
//! the block's line index to rule out pages without reading them.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use skald_model::{Labels, LabelsRef, StreamId, TimeRange, Timestamp, Verdict};

use super::fetch::FetchPlan;
use super::window::{Selection, Window, WindowStream};
use super::{MergeOptions, MergeStats, RowFilter, StreamFilter};
use crate::block::decode::ScanBuffers;
use crate::block::error::Result;
use crate::block::fetched::FetchedBytes;
use crate::block::line_index::{LineIndexKeys, PageSet};
use crate::block::meta::{BlockMeta, PageLocations};
use crate::block::page;
use crate::block::stream_index::{StreamInfo, StreamReader};
use crate::block::writer::SourcePage;

/// Maximum number of spans that a cursor looks ahead to plan a fetch.
const MAX_LOOKAHEAD_SPANS: usize = 1024;

/// Consumes the rows that a cursor reads.
pub(super) trait RowSink {
    /// Consumes a retained row.
    fn push_row(&mut self, timestamp: Timestamp, line: &[u8], metadata: LabelsRef<'_>) -> Result<RowOutcome>;

    /// Announces that the rows of `page` come next. If the sink accepts them all, it can reuse the compressed page.
    fn expect_page(&mut self, _page: SourcePage<'_>) -> Result<()> {
        Ok(())
    }

    /// Records that the row filter removed a row.
    fn record_removed(&mut self) {}

    /// Returns `true` if the cursor must pause (backpressure).
    fn is_full(&self) -> bool;
}

/// What a [`RowSink`] did with a row.
pub(super) enum RowOutcome {
    Accepted,
    /// The row duplicates an earlier one, and was dropped.
    Duplicate,
}

/// A contiguous range of rows of one stream.
pub(super) struct StreamSpan {
    pub(super) labels: Labels,
    pub(super) id: StreamId,
    /// The index of the stream in its block.
    pub(super) ordinal: u32,
    rows: Range<u32>,
    /// The last timestamp of the stream in its block.
    max_ts: Timestamp,
    /// Whether some rows may be outside the merge's time range.
    needs_time_filter: bool,
    verdict: Verdict<RowFilter>,
}

/// The position of a cursor within its current span.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Position {
    /// At a row with this timestamp.
    At(Timestamp),
    /// Past the last row.
    End,
    /// At a row whose bytes have not been fetched.
    NeedsFetch,
}

/// Reads the rows of one input in order.
pub(super) struct Cursor {
    input: usize,
    meta: BlockMeta,
    stream_filter: StreamFilter,
    range: TimeRange,
    fetch_bytes: u64,
    window: Window,
    reader: StreamReader,
    /// Cached line index lookups: the candidate pages for each set of keys.
    probe_cache: Vec<(Arc<LineIndexKeys>, PageSet)>,
    /// The ordinal of the next stream to look ahead to.
    next_stream: u32,
    /// The current span, followed by the lookahead.
    spans: VecDeque<StreamSpan>,
    row: u32,
    fetched: FetchedBytes,
    buffers: ScanBuffers,
    /// The rows of the line page that is decoded in `buffers`.
    line_rows: Range<u32>,
}

impl Cursor {
    pub(super) fn new(input: usize, meta: BlockMeta, filter: StreamFilter, options: &MergeOptions) -> Self {
        let window = Window { rows: 0..meta.rows(), first_stream: 0, selection: Selection::MaybeRetained };
        Self {
            window,
            input,
            meta,
            stream_filter: filter,
            range: options.range,
            fetch_bytes: options.fetch_bytes,
            reader: StreamReader::default(),
            probe_cache: Vec::new(),
            next_stream: 0,
            spans: VecDeque::new(),
            row: 0,
            fetched: FetchedBytes::new(),
            buffers: ScanBuffers::default(),
            line_rows: 0..0,
        }
    }

    pub(super) fn input(&self) -> usize {
        self.input
    }

    pub(super) fn meta(&self) -> &BlockMeta {
        &self.meta
    }

    /// Moves the cursor to another window. Fetched bytes remain available.
    pub(super) fn set_window(&mut self, window: Window) {
        self.spans.clear();
        self.next_stream = window.first_stream;
        self.window = window;
    }

    /// Returns the most recently fetched bytes.
    pub(super) fn fetched(&self) -> &FetchedBytes {
        &self.fetched
    }

    pub(super) fn set_fetched(&mut self, bytes: FetchedBytes) {
        self.fetched = bytes;
    }

    /// Returns the current span, or `None` at the end of the window.
    pub(super) fn current_span(&mut self) -> Result<Option<&StreamSpan>> {
        if self.spans.is_empty() && self.look_ahead()? {
            self.row = self.spans[0].rows.start;
        }
        Ok(self.spans.front())
    }

    /// Returns the number of rows in the current span, before any are filtered out.
    pub(super) fn span_rows(&self) -> u64 {
        self.spans.front().map_or(0, |span| span.rows.len() as u64)
    }

    pub(super) fn next_span(&mut self) {
        self.spans.pop_front();
        if let Some(next) = self.spans.front() {
            self.row = next.rows.start;
        }
    }

    /// Queues the spans of the next stream that has selected rows. Returns `false` if there is none.
    fn look_ahead(&mut self) -> Result<bool> {
        while (self.next_stream as usize) < self.meta.streams().len() {
            let ordinal = self.next_stream;
            let extent = self.reader.extent(self.meta.streams(), ordinal)?;
            if extent.rows.start >= self.window.rows.end {
                break;
            }
            self.next_stream += 1;
            if !self.range.overlaps(extent.min_ts, extent.max_ts) {
                continue;
            }

            let stream = self.window_stream(ordinal)?;
            let is_selected = match self.window.selection {
                Selection::MaybeRetained | Selection::All => !matches!(stream.verdict, Verdict::Drop),
                Selection::NeedsCheck => stream.needs_check(),
            };
            if is_selected && !stream.rows.is_empty() {
                self.queue_stream(stream);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Queues the rows of `stream`. If the window only looks for rows to remove, the pages in which the line index
    /// finds no removal key are skipped.
    fn queue_stream(&mut self, stream: WindowStream) {
        let WindowStream { info, rows, verdict } = stream;
        if self.window.selection == Selection::NeedsCheck
            && let Verdict::Check(RowFilter { removal_keys: Some(keys), .. }) = &verdict
        {
            for candidates in self.candidate_rows(&rows, keys) {
                // Each span owns its row filter, so each needs its own verdict.
                let span_verdict = self.verdict(&info, info.min_ts, info.max_ts);
                self.queue_span(&info, candidates, span_verdict);
            }
        } else {
            self.queue_span(&info, rows, verdict);
        }
    }

    fn queue_span(&mut self, info: &StreamInfo, rows: Range<u32>, verdict: Verdict<RowFilter>) {
        let needs_time_filter = !self.range.covers(info.min_ts, info.max_ts) && self.range != TimeRange::ALL;
        self.spans.push_back(StreamSpan {
            labels: info.labels.clone(),
            id: info.id,
            ordinal: info.ordinal,
            rows,
            max_ts: info.max_ts,
            needs_time_filter,
            verdict,
        });
    }

    /// Returns a stream's rows within the window, and the verdict for them.
    pub(super) fn window_stream(&mut self, ordinal: u32) -> Result<WindowStream> {
        let info = self.reader.info(self.meta.streams(), ordinal)?;
        let rows = info.rows.start.max(self.window.rows.start)..info.rows.end.min(self.window.rows.end);
        if self.window.selection == Selection::All {
            return Ok(WindowStream { info, rows, verdict: Verdict::Keep });
        }

        let verdict = self.verdict_for_rows(&info, &rows);
        Ok(WindowStream { info, rows, verdict })
    }

    /// Returns the verdict for a range of a stream's rows. [`Verdict::Check`] becomes [`Verdict::Keep`] if
    /// the line index shows that no row can be removed.
    fn verdict_for_rows(&mut self, info: &StreamInfo, rows: &Range<u32>) -> Verdict<RowFilter> {
        let mut min_ts = info.min_ts;
        let mut max_ts = info.max_ts;
        if *rows != info.rows {
            // The Parquet page index has narrower bounds for a part of the stream.
            let pages = &self.meta.pages;
            min_ts = min_ts.max(pages.time_bounds(pages.timestamp.page_for_row(rows.start)).min);
            max_ts = max_ts.min(pages.time_bounds(pages.timestamp.page_for_row(rows.end - 1)).max);
        }

        match self.verdict(info, min_ts, max_ts) {
            Verdict::Check(RowFilter { removal_keys: Some(keys), .. })
                if self.candidate_rows(rows, &keys).is_empty() =>
            {
                Verdict::Keep
            }
            verdict => verdict,
        }
    }

    fn verdict(&mut self, info: &StreamInfo, min_ts: Timestamp, max_ts: Timestamp) -> Verdict<RowFilter> {
        let first = min_ts.max(self.range.start);
        let last = max_ts.min(self.range.end.saturating_sub(1));
        (self.stream_filter)(info.labels.as_ref(), first, last)
    }

    /// Returns the subranges of `rows` whose line pages may match any of `key_sets`.
    fn candidate_rows(&mut self, rows: &Range<u32>, key_sets: &[Arc<LineIndexKeys>]) -> Vec<Range<u32>> {
        for keys in key_sets {
            if !self.probe_cache.iter().any(|(cached, _)| Arc::ptr_eq(cached, keys)) {
                let pages = self.meta.probe(keys).unwrap_or_else(|| (0..self.meta.line_pages()).collect());
                self.probe_cache.push((keys.clone(), pages));
            }
        }

        let lookups = self
            .probe_cache
            .iter()
            .filter(|(cached, _)| key_sets.iter().any(|keys| Arc::ptr_eq(cached, keys)));
        let sets: Vec<&PageSet> = lookups.map(|(_, pages)| pages).collect();
        self.meta.pages.line.filter_rows(rows, |page| sets.iter().any(|set| set.contains(page)))
    }

    /// Skips rows before the time range and returns the cursor's position.
    pub(super) fn peek(&mut self) -> Result<Position> {
        let Some(span) = self.spans.front() else { return Ok(Position::End) };
        while self.row < span.rows.end {
            if span.needs_time_filter {
                let pages = &self.meta.pages.timestamp;
                let page = pages.page_for_row(self.row);
                let bounds = self.meta.pages.time_bounds(page);
                if bounds.max < self.range.start {
                    self.row = pages.rows(page).end;
                    continue;
                }
                if bounds.min >= self.range.end {
                    return Ok(Position::End);
                }
            }

            if !self.is_row_available() {
                return Ok(Position::NeedsFetch);
            }
            let ScanBuffers { timestamps, decompressor, .. } = &mut self.buffers;
            let ts = timestamps.get(&self.meta, &self.fetched, self.row, decompressor)?;
            if !span.needs_time_filter {
                return Ok(Position::At(ts));
            }
            if ts >= self.range.end {
                return Ok(Position::End);
            }
            if ts >= self.range.start {
                return Ok(Position::At(ts));
            }

            // The row is before the time range. Skip all such rows of its page.
            let rows = self.row..span.rows.end;
            let page_timestamps = timestamps.slice(&self.meta, &self.fetched, &rows, decompressor)?;
            self.row += page_timestamps.partition_point(|t| *t < self.range.start) as u32;
        }
        Ok(Position::End)
    }

    /// Returns `true` if every column of the current row is fetched or already decoded.
    fn is_row_available(&self) -> bool {
        let row = self.row;
        let pages = &self.meta.pages;

        let lines = self.line_rows.contains(&row) || self.is_page_fetched(&pages.line);
        let timestamps = self.buffers.timestamps.contains(row)
            || (self.is_page_fetched(&pages.timestamp)
                && self.is_page_fetched(&pages.nanos)
                && self.fetched.contains(&self.meta.row_group_for_row(row).nanos_dictionary));
        lines && timestamps && self.buffers.metadata.is_available(&self.meta, &self.fetched, row)
    }

    /// Returns `true` if the page of `column` with the current row is fetched.
    #[inline]
    fn is_page_fetched(&self, column: &PageLocations) -> bool {
        self.fetched.contains(&column.byte_range(column.page_for_row(self.row)))
    }

    /// Returns the byte ranges to fetch next: the line pages from the current row onward, and the other
    /// columns of their rows.
    pub(super) fn plan_fetch(&mut self) -> Result<Vec<Range<u64>>> {
        let mut plan = FetchPlan::new(self.fetch_bytes, self.buffers.metadata.row_group());
        let mut index = 0;
        // Add the queued spans, and queue further ones, until the plan is full.
        while index < self.spans.len() || (index < MAX_LOOKAHEAD_SPANS && self.look_ahead()?) {
            let span = &self.spans[index];
            let start = if index == 0 { self.row } else { span.rows.start };
            let rows = start..span.rows.end;
            let row_ranges = if span.needs_time_filter {
                self.meta.pages.prune_by_time(&rows, self.range)
            } else {
                vec![rows]
            };
            let all_fit = row_ranges.into_iter().all(|rows| plan.add(&self.meta, rows));
            if !all_fit {
                break;
            }
            index += 1;
        }
        Ok(plan.into_ranges())
    }

    /// Passes rows of the current span up to `max_ts` (inclusive) to `sink`. Stops early if the sink is full
    /// or bytes must be fetched.
    pub(super) fn emit_rows(
        &mut self,
        max_ts: Timestamp,
        sink: &mut impl RowSink,
        stats: &mut MergeStats,
    ) -> Result<()> {
        let Some(span) = self.spans.front() else { return Ok(()) };
        let max_ts = if span.needs_time_filter { max_ts.min(self.range.end - 1) } else { max_ts };
        let end = span.rows.end;

        while self.row < end && !sink.is_full() && self.is_row_available() {
            let rows = self.row..self.next_page_boundary(end);
            if !self.emit_page_rows(&rows, max_ts, sink, stats)? {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Returns the next row at which any column starts a new page, capped at `end`.
    fn next_page_boundary(&self, end: u32) -> u32 {
        let row = self.row;
        let pages = &self.meta.pages;
        let columns = [&pages.line, &pages.timestamp, &pages.metadata_key];
        columns.into_iter().map(|column| column.rows(column.page_for_row(row)).end).fold(end, u32::min)
    }

    /// Passes `rows` up to `max_ts` (inclusive) to `sink`. They must be within a single page of each column.
    /// Returns `true` if all of them were consumed.
    fn emit_page_rows(
        &mut self,
        rows: &Range<u32>,
        max_ts: Timestamp,
        sink: &mut impl RowSink,
        stats: &mut MergeStats,
    ) -> Result<bool> {
        let Self { meta, fetched, spans, row, line_rows, buffers, .. } = self;
        let ScanBuffers { decompressor, lines, timestamps, metadata, .. } = buffers;
        let Some(span) = spans.front_mut() else { return Ok(false) };

        if !line_rows.contains(&rows.start) {
            let page = meta.pages.line.page_for_row(rows.start);
            // If the load fails, the buffer holds no valid page.
            *line_rows = 0..0;
            lines.load(meta, fetched, page, meta.pages.line.rows(page).end, decompressor)?;
            *line_rows = meta.pages.line.rows(page);

            let is_whole_page = line_rows.start == rows.start && line_rows.end <= span.rows.end;
            if is_whole_page && span.max_ts <= max_ts && matches!(span.verdict, Verdict::Keep) {
                let (_, compressed) = page::read(fetched.get(meta.pages.line.byte_range(page))?)?;
                sink.expect_page(SourcePage {
                    rows: line_rows.len(),
                    compression: meta.compression,
                    uncompressed: lines.body(),
                    compressed,
                })?;
            }
        }

        let row_timestamps = timestamps.slice(meta, fetched, rows, decompressor)?;
        let count = row_timestamps.partition_point(|t| *t <= max_ts);
        for ts in &row_timestamps[..count] {
            let line = lines.line(*row);
            let row_metadata = metadata.get(meta, fetched, *row, decompressor)?;
            *row += 1;
            stats.rows_read += 1;

            if let Verdict::Check(filter) = &mut span.verdict
                && !filter.keeps(*ts, line, row_metadata)
            {
                stats.removed += 1;
                sink.record_removed();
                continue;
            }
            match sink.push_row(*ts, line, row_metadata)? {
                RowOutcome::Accepted => stats.rows_written += 1,
                RowOutcome::Duplicate => {
                    stats.duplicates += 1;
                    stats.duplicate_bytes += line.len() as u64;
                }
            }
        }
        Ok(count == row_timestamps.len())
    }
}
