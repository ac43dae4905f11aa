//! Scan planning: prunes the pages and rows of a block using only its metadata and indexes.

use std::ops::Range;
use std::sync::Arc;

use skald_model::time::MINUTE;
use skald_model::{FieldProjection, LabelCondition, MetadataProjection, TimePrecision, TimeRange};

use super::columns::LineLengths;
use super::error::Result;
use super::fetched::sort_and_dedup;
use super::line_index::{IdFilter, PageProbe};
use super::meta::{BlockMeta, PageLocations};
use super::metadata_sets::{ConditionSet, GroupSets, SetConditions};
use super::minutes::{MinuteIndex, SUM_INTERVAL_NANOS};
use super::page::Decompressor;
use super::predicate::PreparedPredicate;

/// The parameters for planning a scan of one block.
#[derive(Clone, Copy, Debug)]
pub struct ScanRequest<'a> {
    /// Stream ordinals in ascending order, as returned by [`super::StreamIndex::select`].
    pub streams: &'a [u32],
    /// The time range to scan.
    pub range: TimeRange,
    /// The line filter.
    pub predicate: &'a PreparedPredicate,
    /// Label filters. The pushdown is inexact: rows are pruned only where the indexes suffice, without the
    /// `metadata` column, so the caller must apply the filters again.
    pub conditions: &'a [LabelCondition],
    /// The structured metadata to return with each row. Rows may have additional names.
    pub metadata: &'a MetadataProjection,
    /// The ID filter with the slices for `predicate` and `conditions`, if it was fetched.
    pub ids: Option<&'a IdFilter>,
}

/// The sources from which [`super::scan_columns`] reads timestamps and line lengths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ColumnSources {
    pub(crate) times: TimeSource,
    pub(crate) lengths: LengthSource,
}

/// The source of row timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeSource {
    /// Timestamps are not needed, so all rows get the same one.
    Constant,
    /// The minute index, at a resolution of one minute.
    MinuteIndex,
    /// The `timestamp` and `nanos` pages.
    Pages,
}

/// The source of line lengths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LengthSource {
    NotNeeded,
    /// The five-minute sums in the minute index.
    MinuteIndex,
    /// The length prefix of each line page.
    Pages,
}

/// The source of the requested structured metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MetadataSource {
    /// The rows have no structured metadata, or none is requested.
    Empty,
    /// The row group's metadata sets.
    Sets,
    /// The `metadata` column.
    MapColumn,
}

/// The rows of one stream in one line page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RowSpan {
    pub(crate) stream: u32,
    pub(crate) rows: Range<u32>,
    /// Some of the rows may be outside the time range.
    pub(crate) needs_time_filter: bool,
    /// The conditions that each row's metadata set must satisfy.
    pub(crate) conditions: ConditionSet,
}

/// A line page with rows that may match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlannedPage {
    pub(crate) page: usize,
    /// Indices into [`ScanPlan::spans`].
    pub(crate) spans: Range<usize>,
    pub(crate) metadata: MetadataSource,
    /// The row group's metadata sets are needed, either to return metadata or to evaluate conditions.
    pub(crate) needs_sets: bool,
}

/// The rows of a block that remain after pruning, in storage order.
#[derive(Clone, Debug)]
pub struct ScanPlan {
    pub(crate) spans: Vec<RowSpan>,
    pub(crate) pages: Vec<PlannedPage>,
    pub(crate) range: TimeRange,
    pub(crate) predicate: PreparedPredicate,
    pub(crate) conditions: Arc<[LabelCondition]>,
    /// The requested structured metadata. Empty if the block has none.
    metadata: MetadataProjection,
    /// The requested fields, if field columns cover all rows of the plan.
    pub(crate) fields: Option<FieldProjection>,
}

/// Plans a scan of a block.
///
/// Prunes streams by their time range, timestamp pages by their min/max statistics, line pages by the line
/// index, and rows by evaluating label filters on the metadata sets.
///
/// # Errors
/// Fails if an index is corrupt.
pub fn plan_scan(meta: &BlockMeta, request: &ScanRequest<'_>) -> Result<ScanPlan> {
    let plan = ScanPlan {
        spans: vec![],
        pages: vec![],
        range: request.range,
        predicate: request.predicate.clone(),
        conditions: request.conditions.iter().take(ConditionSet::BITS as usize).cloned().collect(),
        metadata: if meta.has_metadata() { request.metadata.clone() } else { MetadataProjection::empty() },
        fields: None,
    };
    let probe = meta.probe(request.predicate.keys(), request.ids);
    let probes = plan.conditions.iter().map(|c| meta.probe_metadata(c.value()?, request.ids));
    let metadata_probes = if meta.has_metadata() { probes.collect() } else { Vec::new() };
    let buffers = SetBuffers::default();
    let mut planner =
        Planner { meta, plan, probe, metadata_probes, last_pruned_page: None, cached_source: None, buffers };
    for stream in request.streams {
        let extent = meta.streams().extent(*stream)?;
        if !request.range.overlaps(extent.min_ts, extent.max_ts) {
            continue;
        }
        let Some(conditions) = planner.residual_conditions(*stream)? else { continue };
        let needs_time_filter = !request.range.covers(extent.min_ts, extent.max_ts);
        let mut add = |rows| planner.add(&RowSpan { stream: *stream, rows, needs_time_filter, conditions });
        if needs_time_filter {
            prune_by_time(meta, extent.rows, request.range).into_iter().try_for_each(add)?;
        } else {
            add(extent.rows)?;
        }
    }
    Ok(planner.plan)
}

/// Plans a full scan of a block.
pub(crate) fn plan_all(meta: &BlockMeta) -> Result<ScanPlan> {
    let streams: Vec<u32> = (0..meta.streams().len() as u32).collect();
    let (range, predicate, metadata) = (TimeRange::ALL, &PreparedPredicate::all(), &MetadataProjection::All);
    plan_scan(
        meta,
        &ScanRequest { streams: &streams, range, predicate, conditions: &[], metadata, ids: None },
    )
}

/// Buffers for the metadata sets of the current row group.
#[derive(Default)]
struct SetBuffers {
    sets: GroupSets,
    conditions: SetConditions,
    decompressor: Decompressor,
}

/// Builds a [`ScanPlan`].
struct Planner<'a> {
    meta: &'a BlockMeta,
    plan: ScanPlan,
    probe: PageProbe,
    /// Per condition, the pages whose metadata may satisfy it, or `None` if the line index cannot prune.
    metadata_probes: Vec<Option<PageProbe>>,
    /// Avoids probing the same page again for the next stream.
    last_pruned_page: Option<usize>,
    /// The most recent row group and its metadata source.
    cached_source: Option<(usize, MetadataSource)>,
    buffers: SetBuffers,
}

/// Returns the subranges of `rows` whose timestamp pages overlap `range`.
pub(crate) fn prune_by_time(meta: &BlockMeta, rows: Range<u32>, range: TimeRange) -> Vec<Range<u32>> {
    meta.pages.timestamp.filter_rows(&rows, |page| {
        let (min, max) = meta.pages.time_bounds(page);
        range.overlaps(min, max)
    })
}

impl Planner<'_> {
    /// Evaluates the conditions on the labels of `stream`. Returns those that must still be checked per row,
    /// or `None` if the stream can be pruned.
    fn residual_conditions(&self, stream: u32) -> Result<Option<ConditionSet>> {
        let mut residual = 0;
        for (i, condition) in self.plan.conditions.iter().enumerate() {
            let passes = match self.meta.streams().label_value(stream, condition.name())? {
                Some(value) => condition.matches(value),
                None if self.meta.has_metadata() => {
                    residual |= 1 << i;
                    true
                }
                None => condition.matches(""),
            };
            if !passes {
                return Ok(None);
            }
        }
        Ok(Some(residual))
    }

    /// Splits `input` at line page boundaries and adds the parts that may contain a match.
    fn add(&mut self, input: &RowSpan) -> Result<()> {
        let lines = &self.meta.pages.line;
        let mut row = input.rows.start;
        if input.rows.is_empty() {
            return Ok(());
        }
        // Streams are contiguous, so a stream usually starts in the page in which the previous one ended.
        let last = self.plan.pages.last().map(|p| p.page).filter(|p| lines.rows(*p).contains(&row));
        let mut page = last.unwrap_or_else(|| lines.page_for_row(row));
        while row < input.rows.end {
            let end = lines.rows(page).end.min(input.rows.end);
            let mut span = RowSpan { rows: row..end, ..input.clone() };
            if self.metadata_may_match(page, span.conditions)
                && self.lines_may_match(page)
                && self.sets_may_match(&mut span)?
            {
                let metadata = self.metadata_source(span.rows.start)?;
                self.plan.push(page, span, metadata);
            }
            row = end;
            page += 1;
        }
        Ok(())
    }

    /// Returns `false` if the line index proves that no structured metadata in `page` satisfies one of
    /// `conditions`.
    fn metadata_may_match(&self, page: usize, conditions: ConditionSet) -> bool {
        let probes = self.metadata_probes.iter().enumerate();
        let mut relevant =
            probes.filter(|(i, _)| conditions & (1 << i) != 0).filter_map(|(_, probe)| probe.as_ref());
        relevant.all(|probe| probe.may_match(page))
    }

    /// Returns `false` if the line index prunes `page`.
    fn lines_may_match(&mut self, page: usize) -> bool {
        if self.plan.pages.last().is_some_and(|p| p.page == page) {
            return true;
        }
        if self.last_pruned_page == Some(page) {
            return false;
        }
        let may_match = self.probe.may_match(page);
        if !may_match {
            self.last_pruned_page = Some(page);
        }
        may_match
    }

    /// Returns the source of the requested structured metadata for `row`.
    fn metadata_source(&mut self, row: u32) -> Result<MetadataSource> {
        if self.plan.metadata.is_empty() {
            return Ok(MetadataSource::Empty);
        }
        let group = self.meta.row_group_index(row);
        if let Some((cached_group, source)) = self.cached_source
            && cached_group == group
        {
            return Ok(source);
        }
        let projection = &self.plan.metadata;
        let source = match self.meta.metadata_sets().filter(|sets| sets.covers(group, projection)) {
            None => MetadataSource::MapColumn,
            Some(sets) if sets.contains_any(group, projection, &mut self.buffers.decompressor)? => {
                MetadataSource::Sets
            }
            Some(_) => MetadataSource::Empty,
        };
        self.cached_source = Some((group, source));
        Ok(source)
    }

    /// Returns `false` if the metadata sets prove that no row of `span` satisfies its conditions. Clears the
    /// conditions if the row group has no sets.
    fn sets_may_match(&mut self, span: &mut RowSpan) -> Result<bool> {
        if span.conditions == 0 {
            return Ok(true);
        }
        let SetBuffers { sets, conditions, decompressor } = &mut self.buffers;
        let group = self.meta.row_group_index(span.rows.start);
        let Some(all_sets) = self.meta.metadata_sets().filter(|all_sets| all_sets.has_group(group)) else {
            span.conditions = 0;
            return Ok(true);
        };
        sets.load_group(all_sets, group, self.meta.row_group_rows(group), decompressor)?;
        let matching_sets =
            conditions.matching_sets(Some(all_sets), sets, &self.plan.conditions, span.conditions);
        Ok(matching_sets.is_none_or(|matching_sets| sets.any_row_matches(&span.rows, matching_sets)))
    }
}

impl ScanPlan {
    /// Appends a span in line page `page`.
    pub(crate) fn push(&mut self, page: usize, span: RowSpan, metadata: MetadataSource) {
        let (span_index, conditions) = (self.spans.len(), span.conditions);
        self.spans.push(span);
        if let Some(last) = self.pages.last_mut().filter(|p| p.page == page) {
            last.spans.end = span_index + 1;
            last.needs_sets |= conditions != 0;
            return;
        }
        let needs_sets = conditions != 0 || metadata == MetadataSource::Sets;
        self.pages.push(PlannedPage { page, spans: span_index..span_index + 1, metadata, needs_sets });
    }

    /// Moves all rows into a new plan, leaving this one empty.
    pub fn take(&mut self) -> Self {
        let empty = self.without_rows();
        std::mem::replace(self, empty)
    }

    /// Returns an empty plan with the same parameters.
    pub(crate) fn without_rows(&self) -> Self {
        Self {
            spans: Vec::new(),
            pages: Vec::new(),
            range: self.range,
            predicate: self.predicate.clone(),
            conditions: self.conditions.clone(),
            metadata: self.metadata.clone(),
            fields: self.fields.clone(),
        }
    }

    /// Returns `true` if [`super::scan_columns`] can provide the requested structured metadata for all rows.
    pub fn can_scan_columns(&self) -> bool {
        self.pages.iter().all(|p| p.metadata != MetadataSource::MapColumn)
    }

    /// Returns `true` if no row can match.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Returns the number of line pages to read.
    pub fn pages(&self) -> usize {
        self.pages.len()
    }

    /// Returns the approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.spans.capacity() * size_of::<RowSpan>() + self.pages.capacity() * size_of::<PlannedPage>()
    }

    /// Returns the number of candidate rows.
    pub fn rows(&self) -> u64 {
        self.spans.iter().map(|span| u64::from(span.rows.end - span.rows.start)).sum()
    }

    /// Selects the sources from which [`super::scan_columns`] reads timestamps and, if `lengths` is set, line
    /// lengths. Prefers the minute index when its resolution suffices, because it needs no page reads.
    pub fn column_sources(&self, meta: &BlockMeta, times: TimePrecision, lengths: bool) -> ColumnSources {
        let needs_time_filter = self.spans.iter().any(|span| span.needs_time_filter);
        let is_aligned = |unit: i64| {
            let is_boundary = |time: i64| time.saturating_sub(1) % unit == 0;
            match times {
                TimePrecision::Any => !needs_time_filter,
                TimePrecision::Multiples(step) => {
                    step % unit == 0
                        && (!needs_time_filter
                            || (is_boundary(self.range.start) && is_boundary(self.range.end)))
                }
            }
        };
        let index = meta.minute_index();
        let all_groups = |is_indexed: fn(&MinuteIndex, usize) -> bool| {
            let group = |page: &PlannedPage| meta.row_group_index(meta.pages.line.rows(page.page).start);
            index.is_some_and(|index| self.pages.iter().all(|page| is_indexed(index, group(page))))
        };
        // The sums cover all rows, so they cannot be filtered or grouped by metadata or fields.
        let counts_all_rows = || {
            let any_metadata =
                self.fields.is_some() || self.pages.iter().any(|page| page.metadata != MetadataSource::Empty);
            self.conditions.is_empty() && self.predicate.is_trivial() && !any_metadata
        };
        let lengths = if !lengths {
            LengthSource::NotNeeded
        } else if is_aligned(SUM_INTERVAL_NANOS) && counts_all_rows() && all_groups(MinuteIndex::has_sums) {
            LengthSource::MinuteIndex
        } else {
            LengthSource::Pages
        };
        let times = match times {
            TimePrecision::Any if !needs_time_filter => TimeSource::Constant,
            _ if is_aligned(MINUTE) && all_groups(MinuteIndex::has_minutes) => TimeSource::MinuteIndex,
            _ => TimeSource::Pages,
        };
        ColumnSources { times, lengths }
    }

    /// Returns the byte ranges to fetch for [`super::scan_columns`].
    pub fn column_ranges(&self, meta: &BlockMeta, columns: ColumnSources) -> Vec<Range<u64>> {
        let mut out = vec![];
        out.extend(self.fields.iter().flat_map(|projection| self.field_ranges(meta, projection)));
        if columns.times == TimeSource::Pages {
            self.push_timestamp_ranges(meta, 0..self.spans.len(), &mut out);
        }
        if columns.lengths == LengthSource::Pages {
            out.extend(self.pages.iter().map(|p| LineLengths::byte_range(meta, p.page)));
        }
        sort_and_dedup(out)
    }

    /// Returns the byte ranges to fetch for the timestamps of all planned rows.
    pub(crate) fn timestamp_ranges(&self, meta: &BlockMeta) -> Vec<Range<u64>> {
        self.column_ranges(meta, ColumnSources { times: TimeSource::Pages, lengths: LengthSource::NotNeeded })
    }

    /// Appends the byte ranges of the timestamp pages for `spans` to `out`.
    pub(crate) fn push_timestamp_ranges(
        &self,
        meta: &BlockMeta,
        spans: Range<usize>,
        out: &mut Vec<Range<u64>>,
    ) {
        let (mut last_page, mut last_page_rows) = (None, 0..0);
        for span in &self.spans[spans] {
            if last_page_rows.contains(&span.rows.start) && span.rows.end <= last_page_rows.end {
                continue;
            }
            for_each_page(&meta.pages.timestamp, &span.rows, |page| {
                if last_page.replace(page) == Some(page) {
                    return;
                }
                last_page_rows = meta.pages.timestamp.rows(page);
                out.push(meta.pages.timestamp.byte_range(page));
                out.push(meta.pages.nanos.byte_range(page));
                let dictionary = &meta.row_group_for_row(span.rows.start).nanos_dictionary;
                out.push(dictionary.clone());
                out.push(meta.row_group_for_row(span.rows.end - 1).nanos_dictionary.clone());
            });
        }
    }

    /// Appends the byte range of a line page to `out`, and those of its `metadata` pages if they are needed.
    pub(crate) fn push_line_ranges(&self, meta: &BlockMeta, page: &PlannedPage, out: &mut Vec<Range<u64>>) {
        out.push(meta.pages.line.byte_range(page.page));
        if page.metadata == MetadataSource::MapColumn {
            for span in &self.spans[page.spans.clone()] {
                for_each_page(&meta.pages.metadata_key, &span.rows, |p| {
                    out.push(meta.pages.metadata_key.byte_range(p));
                    out.push(meta.pages.metadata_value.byte_range(p));
                });
            }
        }
    }
}

/// Calls `visit` with the index of each page that overlaps `rows`.
fn for_each_page(pages: &PageLocations, rows: &Range<u32>, mut visit: impl FnMut(usize)) {
    if !rows.is_empty() {
        (pages.page_for_row(rows.start)..=pages.page_for_row(rows.end - 1)).for_each(&mut visit);
    }
}
