//! Scan execution: visits the matching rows of a plan in storage order.
//!
//! Each line page is decompressed once and searched for literals as a single buffer. Only hits are mapped
//! back to lines.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use memchr::memmem::Finder;
use skald_model::{Labels, LabelsRef, RowColumns, Timestamp};

use super::columns::{LinePage, ScanBuffers};
use super::error::{Error, Result};
use super::fetched::{FetchedBytes, sort_and_dedup};
use super::meta::BlockMeta;
use super::metadata_sets::GroupSets;
use super::page::Decompressor;
use super::plan::{
    ColumnSources, LengthSource, MetadataSource, PlannedPage, RowSpan, ScanPlan, TimeSource, plan_all,
};
use super::predicate::PreparedPredicate;

/// A borrowed row, as passed to scan visitors.
#[derive(Clone, Copy, Debug)]
pub struct Row<'a> {
    /// Ordinal of the row's stream in the block.
    pub stream: u32,
    /// Index of the row in the block.
    pub row: u32,
    /// Nanoseconds since the Unix epoch.
    pub timestamp: Timestamp,
    /// The log line.
    pub line: &'a [u8],
    /// Structured metadata, if the plan requested it.
    pub metadata: LabelsRef<'a>,
}

/// Scan statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanStats {
    /// Line pages decompressed.
    pub pages: u64,
    /// Candidate rows in those pages.
    pub lines: u64,
    /// Uncompressed line bytes of the candidate rows.
    pub bytes: u64,
    /// Compressed bytes of the line pages.
    pub compressed_bytes: u64,
    /// Rows that matched.
    pub matched: u64,
}

impl ScanStats {
    /// Adds another scan's counters.
    pub fn merge(&mut self, other: &ScanStats) {
        self.pages += other.pages;
        self.lines += other.lines;
        self.bytes += other.bytes;
        self.compressed_bytes += other.compressed_bytes;
        self.matched += other.matched;
    }
}

/// A batch of a plan's line pages that is fetched and scanned as a unit.
#[derive(Clone, Debug)]
pub struct ScanPart {
    pages: Range<usize>,
}

impl ScanPlan {
    /// Splits the plan into parts of about `target_bytes` of compressed lines, in storage order.
    pub fn parts(&self, meta: &BlockMeta, target_bytes: u64) -> Vec<ScanPart> {
        let (mut parts, mut start, mut sum) = (vec![], 0, 0);
        for (i, p) in self.pages.iter().enumerate() {
            let range = meta.pages.line.byte_range(p.page);
            sum += range.end - range.start;
            if sum >= target_bytes || i + 1 == self.pages.len() {
                parts.push(ScanPart { pages: start..i + 1 });
                (start, sum) = (i + 1, 0);
            }
        }
        parts
    }

    /// Returns the byte ranges to fetch for `part`.
    pub fn part_ranges(&self, meta: &BlockMeta, part: &ScanPart) -> Vec<Range<u64>> {
        let mut out = vec![];
        let pages = &self.pages[part.pages.clone()];
        if let (Some(first), Some(last)) = (pages.first(), pages.last()) {
            self.push_timestamp_ranges(meta, first.spans.start..last.spans.end, &mut out);
        }
        pages.iter().for_each(|p| self.push_line_ranges(meta, p, &mut out));
        sort_and_dedup(out)
    }

    /// Returns the byte ranges of all field columns in the row groups that `part` overlaps.
    pub(crate) fn part_field_ranges(&self, meta: &BlockMeta, part: &ScanPart) -> Result<Vec<Range<u64>>> {
        let Some(index) = meta.field_index() else { return Ok(Vec::new()) };
        let pages = &self.pages[part.pages.clone()];
        let group = |p: &PlannedPage| meta.row_group_index(meta.pages.line.rows(p.page).start);
        let mut groups: Vec<usize> = pages.iter().map(group).collect();
        groups.dedup();
        let columns =
            groups.into_iter().map(|group| index.column_ranges(group)).collect::<Result<Vec<_>>>()?;
        Ok(columns.into_iter().flatten().collect())
    }

    /// Returns the indices of the `timestamps` of `span` that are within the plan's time range.
    pub(crate) fn indices_in_range(&self, span: &RowSpan, timestamps: &[Timestamp]) -> Range<usize> {
        if span.needs_time_filter { self.range.index_range(timestamps) } else { 0..timestamps.len() }
    }
}

/// Visits the matching rows of `part` in storage order, until `visit` breaks.
///
/// # Errors
/// Fails if `fetched` lacks one of the [`ScanPlan::part_ranges`], a page is corrupt, or on cancellation.
pub fn scan_pages(
    meta: &BlockMeta,
    plan: &ScanPlan,
    part: &ScanPart,
    fetched: &FetchedBytes,
    buffers: &mut ScanBuffers,
    mut visit: impl FnMut(Row<'_>) -> ControlFlow<()>,
) -> Result<(ScanStats, ControlFlow<()>)> {
    let mut scan = PageScan::new(meta, plan, fetched, fetched, buffers);
    for planned in &plan.pages[part.pages.clone()] {
        if scan.scan_page(planned, &mut |_, _| true, &mut visit)?.is_break() {
            return Ok((scan.stats, ControlFlow::Break(())));
        }
    }
    Ok((scan.stats, ControlFlow::Continue(())))
}

/// Visits all rows of a block. `file` is the complete file.
pub fn scan_all(meta: &BlockMeta, file: Bytes, mut visit: impl FnMut(Row<'_>)) -> Result<()> {
    let plan = plan_all(meta)?;
    let all_pages = ScanPart { pages: 0..plan.pages.len() };
    let visit = |row: Row<'_>| {
        visit(row);
        ControlFlow::Continue(())
    };
    scan_pages(meta, &plan, &all_pages, &FetchedBytes::from_file(file), &mut ScanBuffers::new(), visit)
        .map(drop)
}

/// Visits the plan's rows in column batches without decompressing lines.
///
/// `visit` receives a stream ordinal and the timestamps, line lengths, structured metadata and fields of some
/// of its rows, in storage order. [`ScanPlan::can_scan_columns`] must hold. The line predicate is not
/// evaluated per row; it has only pruned pages.
///
/// # Errors
/// Fails if `fetched` lacks one of the [`ScanPlan::column_ranges`], a page is corrupt, or on cancellation.
pub fn scan_columns(
    meta: &BlockMeta,
    plan: &ScanPlan,
    fetched: &FetchedBytes,
    buffers: &mut ScanBuffers,
    columns: ColumnSources,
    mut visit: impl FnMut(u32, RowColumns<'_>),
) -> Result<()> {
    buffers.reset();
    let ScanBuffers { decompressor, timestamps, minutes, lengths, sets, fields, cancellation, .. } = buffers;
    let no_metadata = [Labels::empty()];
    let placeholder_timestamp = meta.streams().totals().min_ts;
    let (mut constant_timestamps, mut last_group) = (Vec::new(), None);
    for (page_index, planned) in plan.pages.iter().enumerate() {
        if cancellation.is_cancelled() {
            return Err(Error::Cancelled);
        }
        if columns.lengths == LengthSource::Pages {
            lengths.load(meta, fetched, planned.page, decompressor)?;
        }
        meta.load_metadata_sets(planned, sets, decompressor)?;
        let group = meta.row_group_index(meta.pages.line.rows(planned.page).start);
        if last_group != Some(group) {
            last_group = Some(group);
            let with_sums = columns.lengths == LengthSource::MinuteIndex;
            if (with_sums || columns.times == TimeSource::MinuteIndex)
                && let Some(minute_index) = meta.minute_index()
            {
                let (rows, selected) = (meta.row_group_rows(group), plan.rows_in_row_group(meta, page_index));
                minutes.load_group(minute_index, group, rows, selected, with_sums, decompressor)?;
            }
            if let Some(projection) = &plan.fields {
                fields.load(meta, fetched, plan, page_index, projection, decompressor)?;
            }
        }
        let has_sets = planned.metadata == MetadataSource::Sets;
        for span in &plan.spans[planned.spans.clone()] {
            let mut rows = span.rows.clone();
            while !rows.is_empty() {
                let batch = match columns.times {
                    TimeSource::Pages => timestamps.slice(meta, fetched, &rows)?,
                    TimeSource::MinuteIndex => minutes.minute_ends(&rows),
                    TimeSource::Constant => {
                        constant_timestamps
                            .resize(constant_timestamps.len().max(rows.len()), placeholder_timestamp);
                        &constant_timestamps[..rows.len()]
                    }
                };
                let in_range = plan.indices_in_range(span, batch);
                let part = rows.start + in_range.start as u32..rows.start + in_range.end as u32;
                rows.start += batch.len() as u32;
                if part.is_empty() {
                    continue;
                }
                let (metadata, set_ids) =
                    if has_sets { (sets.sets(), sets.set_ids(&part)) } else { (&no_metadata[..], &[][..]) };
                let lengths = match columns.lengths {
                    LengthSource::NotNeeded => &[],
                    LengthSource::MinuteIndex => minutes.lengths(&part),
                    LengthSource::Pages => lengths.get(&part),
                };
                let fields = plan.fields.as_ref().map(|_| fields.slice(&part));
                let times = &batch[in_range];
                visit(span.stream, RowColumns { times, lengths, metadata, sets: set_ids, fields });
            }
        }
    }
    Ok(())
}

impl BlockMeta {
    /// Loads the metadata sets of the page's row group into `sets`, if the plan needs them.
    pub(crate) fn load_metadata_sets(
        &self,
        planned: &PlannedPage,
        sets: &mut GroupSets,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        let Some(all_sets) = self.metadata_sets().filter(|_| planned.needs_sets) else { return Ok(()) };
        let group = self.row_group_index(self.pages.line.rows(planned.page).start);
        sets.load_group(all_sets, group, self.row_group_rows(group), decompressor)
    }
}

/// Scans individual line pages, in any order.
pub(crate) struct PageScan<'a> {
    meta: &'a BlockMeta,
    plan: &'a ScanPlan,
    /// The fetched timestamp pages.
    timestamps: &'a FetchedBytes,
    /// The fetched line and metadata pages.
    lines: &'a FetchedBytes,
    buffers: &'a mut ScanBuffers,
    pub(crate) stats: ScanStats,
}

impl<'a> PageScan<'a> {
    pub(crate) fn new(
        meta: &'a BlockMeta,
        plan: &'a ScanPlan,
        timestamps: &'a FetchedBytes,
        lines: &'a FetchedBytes,
        buffers: &'a mut ScanBuffers,
    ) -> Self {
        buffers.reset();
        Self { meta, plan, timestamps, lines, buffers, stats: ScanStats::default() }
    }

    /// Visits the matching rows of `planned`. `keep_row(row, timestamp)` runs before the line is tested.
    pub(crate) fn scan_page(
        &mut self,
        planned: &PlannedPage,
        keep_row: &mut impl FnMut(u32, Timestamp) -> bool,
        visit: &mut impl FnMut(Row<'_>) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>> {
        let ScanBuffers { decompressor, lines, timestamps, metadata, sets, conditions, cancellation, .. } =
            &mut *self.buffers;
        if cancellation.is_cancelled() {
            return Err(Error::Cancelled);
        }
        lines.load(self.meta, self.lines, planned.page, decompressor)?;
        self.meta.load_metadata_sets(planned, sets, decompressor)?;
        let bytes = self.meta.pages.line.byte_range(planned.page);
        self.stats.pages += 1;
        self.stats.compressed_bytes += bytes.end - bytes.start;
        for span in &self.plan.spans[planned.spans.clone()] {
            let rows = if span.needs_time_filter {
                rows_in_range(span, self.plan, |row| timestamps.get(self.meta, self.timestamps, row))?
            } else {
                span.rows.clone()
            };
            if rows.is_empty() {
                continue;
            }
            self.stats.lines += rows.len() as u64;
            self.stats.bytes += lines.data_range(&rows).len() as u64;
            let all_sets = self.meta.metadata_sets();
            let matching_sets =
                conditions.matching_sets(all_sets, sets, &self.plan.conditions, span.conditions);
            let mut candidates = Candidates::new(lines, &self.plan.predicate, rows);
            while let Some(row) = candidates.next() {
                if matching_sets.is_some_and(|matches| !matches[usize::from(sets.set_id(row))]) {
                    continue;
                }
                let timestamp = timestamps.get(self.meta, self.timestamps, row)?;
                if !keep_row(row, timestamp) {
                    continue;
                }
                let line = lines.line(row);
                if !candidates.matches(line) {
                    continue;
                }
                self.stats.matched += 1;
                let metadata = match planned.metadata {
                    MetadataSource::Empty => LabelsRef::EMPTY,
                    MetadataSource::Sets => sets.get(row),
                    MetadataSource::MapColumn => metadata.get(self.meta, self.lines, row, decompressor)?,
                };
                if visit(Row { stream: span.stream, row, timestamp, line, metadata }).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// Binary-searches `span`, whose timestamps ascend, for the rows within the plan's time range.
fn rows_in_range(
    span: &RowSpan,
    plan: &ScanPlan,
    mut timestamp_at: impl FnMut(u32) -> Result<Timestamp>,
) -> Result<Range<u32>> {
    let mut lower_bound = |t: Timestamp, from: u32| {
        let (mut low, mut high) = (from, span.rows.end);
        while low < high {
            let middle = low + (high - low) / 2;
            if timestamp_at(middle)? < t { low = middle + 1 } else { high = middle }
        }
        Ok::<_, super::Error>(low)
    };
    let start = lower_bound(plan.range.start, span.rows.start)?;
    Ok(start..lower_bound(plan.range.end, start)?)
}

/// Iterates over the rows of a span that contain a literal, or over all if the predicate has none.
struct Candidates<'a> {
    page: &'a LinePage,
    predicate: &'a PreparedPredicate,
    rows: Range<u32>,
    search: Option<LiteralSearch<'a>>,
}

impl<'a> Candidates<'a> {
    fn new(page: &'a LinePage, predicate: &'a PreparedPredicate, rows: Range<u32>) -> Self {
        let literals = predicate.literals();
        let search = (!literals.is_empty()).then(|| {
            let span = page.data_range(&rows);
            LiteralSearch::new(literals, &page.data()[..span.end], span.start)
        });
        Self { page, predicate, rows, search }
    }

    #[inline]
    fn next(&mut self) -> Option<u32> {
        let Some(search) = &mut self.search else { return self.rows.next() };
        loop {
            let hit = search.next()?;
            let row = self.page.row_at(hit.start, self.rows.start);
            let end = self.page.data_range(&(row..row + 1)).end;
            if hit.end > end {
                // The hit crosses a line boundary.
                search.advance_to(hit.start + 1);
                continue;
            }
            search.advance_to(end);
            self.rows.start = row + 1;
            return Some(row);
        }
    }

    #[inline]
    fn matches(&self, line: &[u8]) -> bool {
        if self.search.is_some() { self.predicate.matches_hit(line) } else { self.predicate.matches(line) }
    }
}

/// Finds the next occurrence of any of several literals.
struct LiteralSearch<'a> {
    finders: &'a [Finder<'static>],
    data: &'a [u8],
    offset: usize,
    /// Offset of each literal's next occurrence, or `data.len()` if none. Unused for a single literal.
    next: [usize; 8],
}

impl<'a> LiteralSearch<'a> {
    fn new(finders: &'a [Finder<'static>], data: &'a [u8], offset: usize) -> Self {
        let mut search = Self { finders, data, offset, next: [0; 8] };
        if finders.len() > 1 {
            (0..finders.len()).for_each(|i| search.find(i));
        }
        search
    }

    fn find(&mut self, i: usize) {
        let found = self.finders[i].find(&self.data[self.offset..]);
        self.next[i] = found.map_or(self.data.len(), |n| self.offset + n);
    }

    #[inline]
    fn next(&mut self) -> Option<Range<usize>> {
        if let [finder] = self.finders {
            let start = self.offset + finder.find(&self.data[self.offset..])?;
            return Some(start..start + finder.needle().len());
        }
        let n = self.finders.len();
        let (start, i) = self.next[..n].iter().copied().zip(0..).min()?;
        (start < self.data.len()).then(|| start..start + self.finders[i].needle().len())
    }

    fn advance_to(&mut self, offset: usize) {
        self.offset = offset;
        if self.finders.len() > 1 {
            for i in 0..self.finders.len() {
                if self.next[i] < offset {
                    self.find(i);
                }
            }
        }
    }
}
