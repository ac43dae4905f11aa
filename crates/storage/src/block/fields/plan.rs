//! Predicate pushdown to field columns: prunes rows before any line is read.

use std::ops::Range;

use skald_model::{ExtractedFields, FieldProjection, Labels, LabelsRef, MetadataProjection, ProjectedField};

use crate::block::columns::ScanBuffers;
use crate::block::error::Result;
use crate::block::fetched::FetchedBytes;
use crate::block::meta::BlockMeta;
use crate::block::page::Decompressor;
use crate::block::plan::{MetadataSource, PlannedPage, RowSpan, ScanPlan};

/// Maximum row ranges that pruning splits a span into. Beyond that, the last one grows over failing rows.
const MAX_RANGES_PER_SPAN: usize = 64;

/// Evaluates a filter on an entry's stream ordinal, structured metadata and field values. Returns `None` if
/// the line is needed to decide.
pub type FieldPredicate<'a> = dyn FnMut(u32, LabelsRef<'_>, &ExtractedFields) -> Result<Option<bool>> + 'a;

impl ScanPlan {
    /// Moves the rows for which field columns cover `projection` into a new plan for
    /// [`scan_columns`](crate::block::scan_columns). The rows that remain in `self` require reading their
    /// lines.
    pub fn split_off_columnar(&mut self, meta: &BlockMeta, projection: &FieldProjection) -> Result<ScanPlan> {
        let mut columnar = self.without_rows();
        columnar.fields = Some(projection.clone());
        let Some(index) = meta.field_index() else { return Ok(columnar) };
        let mut remaining = self.without_rows();
        let (mut decompressor, mut formats, mut formats_group) = (Decompressor::default(), Vec::new(), None);
        for page in &self.pages {
            let group = page_row_group(meta, page);
            let uncovered = match page.metadata {
                MetadataSource::MapColumn => None,
                MetadataSource::Empty | MetadataSource::Sets => index.uncovered_fields(group, projection)?,
            };
            let rows = meta.row_group_rows(group);
            if uncovered.is_some() && formats_group != Some(group) {
                index.read_formats(group, rows.len(), &mut decompressor, &mut formats)?;
                formats_group = Some(group);
            }
            for span in &self.spans[page.spans.clone()] {
                if !are_shadowed_by_labels(meta, span.stream, uncovered.as_deref())? {
                    remaining.push(page.page, span.clone(), page.metadata);
                    continue;
                }
                let mut row = span.rows.start;
                let formats = &formats[(row - rows.start) as usize..(span.rows.end - rows.start) as usize];
                let is_covered = |format: u8| projection.covers_format(format);
                for run in formats.chunk_by(|a, b| is_covered(*a) == is_covered(*b)) {
                    let part = RowSpan { rows: row..row + run.len() as u32, ..span.clone() };
                    row = part.rows.end;
                    let plan = if is_covered(run[0]) { &mut columnar } else { &mut remaining };
                    plan.push(page.page, part, page.metadata);
                }
            }
        }
        *self = remaining;
        Ok(columnar)
    }

    /// Returns the byte ranges of the projected field column chunks for all planned rows.
    pub fn field_ranges(&self, meta: &BlockMeta, projection: &FieldProjection) -> Vec<Range<u64>> {
        let Some(index) = meta.field_index() else { return Vec::new() };
        let mut groups: Vec<usize> = self.pages.iter().map(|page| page_row_group(meta, page)).collect();
        groups.dedup();
        // A corrupt index entry is reported when the row group is read.
        let ranges = groups.into_iter().filter_map(|g| index.projected_column_ranges(g, projection).ok());
        ranges.flatten().collect()
    }

    /// Prunes the rows whose field values fail `predicate`, which receives the structured metadata selected
    /// by `metadata`. `fetched` must contain the [`Self::field_ranges`].
    ///
    /// Returns `true` if the pushdown is exact: every remaining row passed the predicate.
    pub fn prune_by_fields(
        &mut self,
        meta: &BlockMeta,
        projection: &FieldProjection,
        metadata: &MetadataProjection,
        fetched: &FetchedBytes,
        buffers: &mut ScanBuffers,
        predicate: &mut FieldPredicate<'_>,
    ) -> Result<bool> {
        let Some(index) = meta.field_index() else { return Ok(false) };
        let needs_metadata = meta.has_metadata() && !metadata.is_empty();
        buffers.reset();
        let ScanBuffers { decompressor, fields, sets, .. } = buffers;
        let empty = Labels::empty();
        let mut pruned = self.without_rows();
        let (mut verdicts, mut ranges, mut all_passed) = (VerdictCache::default(), Vec::new(), true);
        for (page_index, page) in self.pages.iter().enumerate() {
            let group = page_row_group(meta, page);
            let all_sets = meta.metadata_sets().filter(|all| all.covers(group, metadata));
            let uncovered = if needs_metadata && all_sets.is_none() {
                None
            } else {
                index.uncovered_fields(group, projection)?
            };
            if uncovered.is_some() {
                fields.load(meta, fetched, self, page_index, projection, decompressor)?;
                if let Some(all) = all_sets.filter(|_| needs_metadata) {
                    sets.load_group(all, group, meta.row_group_rows(group), decompressor)?;
                }
            }
            for span in &self.spans[page.spans.clone()] {
                if !are_shadowed_by_labels(meta, span.stream, uncovered.as_deref())? {
                    pruned.push(page.page, span.clone(), page.metadata);
                    all_passed = false;
                    continue;
                }
                verdicts.select_stream(meta, group, span.stream, metadata)?;
                let columns = fields.slice(&span.rows);
                for (row, field_set) in span.rows.clone().zip(columns.ids) {
                    if Some(*field_set) == columns.rejected_set {
                        continue;
                    }
                    let metadata_set = if needs_metadata { sets.set_id(row) } else { 0 };
                    let verdict = verdicts.get_mut(metadata_set, *field_set);
                    if *verdict == Verdict::NotEvaluated {
                        let fields = columns.sets.get(*field_set);
                        let metadata = if needs_metadata { sets.get(row) } else { empty.as_ref() };
                        let passes = if projection.covers_format(fields.format as u8) {
                            predicate(span.stream, metadata, &fields)?
                        } else {
                            None
                        };
                        *verdict = match passes {
                            Some(true) => Verdict::Pass,
                            Some(false) => Verdict::Fail,
                            None => Verdict::NeedsLine,
                        };
                    }
                    if *verdict == Verdict::Fail {
                        continue;
                    }
                    all_passed &= *verdict == Verdict::Pass;
                    let is_full = ranges.len() == MAX_RANGES_PER_SPAN;
                    match ranges.last_mut() {
                        Some(Range { end, .. }) if *end == row => *end = row + 1,
                        Some(Range { end, .. }) if is_full => (*end, all_passed) = (row + 1, false),
                        _ => ranges.push(row..row + 1),
                    }
                }
                for rows in ranges.drain(..) {
                    pruned.push(page.page, RowSpan { rows, ..span.clone() }, page.metadata);
                }
            }
        }
        *self = pruned;
        Ok(all_passed)
    }

    /// Returns the range that covers all planned rows in the row group of `self.pages[page]`, which must be
    /// the row group's first planned page.
    pub(crate) fn rows_in_row_group(&self, meta: &BlockMeta, page: usize) -> Range<u32> {
        let spans = &self.spans[self.spans_in_row_group(meta, page)];
        spans.first().map_or(0, |first| first.rows.start)..spans.last().map_or(0, |last| last.rows.end)
    }

    fn spans_in_row_group(&self, meta: &BlockMeta, page: usize) -> Range<usize> {
        let (first, group) = (&self.pages[page], page_row_group(meta, &self.pages[page]));
        let last = self.pages[page..].iter().take_while(|page| page_row_group(meta, page) == group).last();
        first.spans.start..last.unwrap_or(first).spans.end
    }

    /// Returns `true` if a planned stream in the row group of `self.pages[page]` has the label `name`, or if
    /// a row may have structured metadata of that name.
    pub(super) fn may_have_label(
        &self,
        meta: &BlockMeta,
        page: usize,
        name: &str,
        decompressor: &mut Decompressor,
    ) -> Result<bool> {
        if meta.has_metadata() {
            let group = page_row_group(meta, &self.pages[page]);
            let projection = MetadataProjection::Names([name.to_owned()].into());
            match meta.metadata_sets().filter(|sets| sets.covers(group, &projection)) {
                Some(sets) if !sets.contains_any(group, &projection, decompressor)? => {}
                _ => return Ok(true),
            }
        }
        let spans = &self.spans[self.spans_in_row_group(meta, page)];
        for spans in spans.chunk_by(|a, b| a.stream == b.stream) {
            if meta.streams().label_value(spans[0].stream, name)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The predicate's result for entries with equal metadata and field values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Verdict {
    #[default]
    NotEvaluated,
    Pass,
    Fail,
    /// The field columns are not sufficient to decide.
    NeedsLine,
}

/// Memoizes verdicts within a row group, across streams that agree on the labels that the predicate reads.
#[derive(Debug, Default)]
struct VerdictCache {
    group_and_stream: Option<(usize, u32)>,
    /// Indexed by metadata set ID, then by field set ID.
    by_sets: Vec<Vec<Verdict>>,
}

impl VerdictCache {
    /// Clears the cache if the row group or the relevant stream labels have changed.
    fn select_stream(
        &mut self,
        meta: &BlockMeta,
        group: usize,
        stream: u32,
        labels: &MetadataProjection,
    ) -> Result<()> {
        let is_reusable = match self.group_and_stream {
            Some((g, last)) if g == group => last == stream || have_equal_labels(meta, last, stream, labels)?,
            _ => false,
        };
        if !is_reusable {
            self.by_sets.iter_mut().for_each(Vec::clear);
        }
        self.group_and_stream = Some((group, stream));
        Ok(())
    }

    fn get_mut(&mut self, metadata_set: u8, field_set: u16) -> &mut Verdict {
        let (metadata_set, field_set) = (usize::from(metadata_set), usize::from(field_set));
        if self.by_sets.len() <= metadata_set {
            self.by_sets.resize_with(metadata_set + 1, Vec::new);
        }
        let verdicts = &mut self.by_sets[metadata_set];
        if verdicts.len() <= field_set {
            verdicts.resize(field_set + 1, Verdict::NotEvaluated);
        }
        &mut verdicts[field_set]
    }
}

/// Returns `true` if streams `a` and `b` have equal values for the names in `labels`.
fn have_equal_labels(meta: &BlockMeta, a: u32, b: u32, labels: &MetadataProjection) -> Result<bool> {
    let MetadataProjection::Names(names) = labels else { return Ok(false) };
    for name in names.iter() {
        if meta.streams().label_value(a, name)? != meta.streams().label_value(b, name)? {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(super) fn page_row_group(meta: &BlockMeta, page: &PlannedPage) -> usize {
    meta.row_group_index(meta.pages.line.rows(page.page).start)
}

/// Returns `true` if stream labels shadow all `uncovered` fields, so that their values are not needed. `None`
/// means that the row group is not indexed.
fn are_shadowed_by_labels(
    meta: &BlockMeta,
    stream: u32,
    uncovered: Option<&[&ProjectedField]>,
) -> Result<bool> {
    let Some(uncovered) = uncovered else { return Ok(false) };
    for field in uncovered {
        if field.read_if_shadowed || meta.streams().label_value(stream, &field.name)?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}
