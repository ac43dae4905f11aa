//! Row selections: the rows of a block that remain candidates for a query, and the pages that hold them.

use std::ops::Range;

use skald_model::{Direction, TimeRange, Timestamp};

use super::decode::LineLengths;
use super::error::Result;
use super::line_index::PageSet;
use super::meta::{BlockMeta, PageLocations};

/// Consecutive rows of one stream. Their timestamps ascend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowRange {
    /// The ordinal of the stream in the block.
    pub stream: u32,
    /// Row indexes in the block. Never empty.
    pub rows: Range<u32>,
}

/// A set of rows of one block, as row ranges in storage order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RowSelection {
    row_ranges: Vec<RowRange>,
}

/// The rows of one stream in one timestamp page.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PageSpan {
    /// The timestamp that a scan must reach to see all of the rows. A backward scan stores `!min`, which reverses
    /// the sort order like `-min` but cannot overflow.
    reach: Timestamp,
    rows: usize,
}

impl RowSelection {
    /// Selects the rows of `streams`, which must ascend, except for timestamp pages that lie outside `range`.
    ///
    /// # Errors
    /// Fails if the stream index is corrupt.
    pub fn for_streams(meta: &BlockMeta, streams: &[u32], range: TimeRange) -> Result<Self> {
        let mut selection = Self::default();
        for stream in streams {
            selection.add_stream(meta, *stream, range)?;
        }
        Ok(selection)
    }

    /// Like [`Self::for_streams`], for one more stream.
    ///
    /// # Errors
    /// Fails if the stream index is corrupt.
    pub fn add_stream(&mut self, meta: &BlockMeta, stream: u32, range: TimeRange) -> Result<()> {
        let extent = meta.streams().extent(stream)?;
        if range.covers(extent.min_ts, extent.max_ts) {
            self.push(stream, extent.rows);
        } else if range.overlaps(extent.min_ts, extent.max_ts) {
            for rows in meta.pages.prune_by_time(&extent.rows, range) {
                self.push(stream, rows);
            }
        }
        Ok(())
    }

    /// Appends rows that follow all selected rows.
    pub fn push(&mut self, stream: u32, rows: Range<u32>) {
        if rows.is_empty() {
            return;
        }
        match self.row_ranges.last_mut() {
            Some(last) if last.stream == stream && last.rows.end == rows.start => last.rows.end = rows.end,
            _ => self.row_ranges.push(RowRange { stream, rows }),
        }
    }

    /// Returns the row ranges.
    pub fn row_ranges(&self) -> &[RowRange] {
        &self.row_ranges
    }

    /// Returns `true` if no row is selected.
    pub fn is_empty(&self) -> bool {
        self.row_ranges.is_empty()
    }

    /// Returns the number of rows.
    pub fn row_count(&self) -> u64 {
        self.row_ranges.iter().map(|row_range| row_range.rows.len() as u64).sum()
    }

    /// Returns the selection vector for a batch that starts at row `base`.
    pub fn to_indexes(&self, base: u32) -> Vec<u32> {
        let mut indexes = Vec::with_capacity(self.row_count() as usize);
        for row_range in &self.row_ranges {
            indexes.extend(row_range.rows.start - base..row_range.rows.end - base);
        }
        indexes
    }

    /// Returns the part of the selection that is in `indexes`, a subset of [`Self::to_indexes`].
    #[must_use]
    pub fn with_indexes(&self, base: u32, mut indexes: &[u32]) -> Self {
        let mut selection = Self::default();
        for row_range in &self.row_ranges {
            let count = indexes.iter().take_while(|index| base + **index < row_range.rows.end).count();
            let (in_range, rest) = indexes.split_at(count);
            indexes = rest;

            for consecutive in in_range.chunk_by(|a, b| a + 1 == *b) {
                let start = base + consecutive[0];
                selection.push(row_range.stream, start..start + consecutive.len() as u32);
            }
        }
        selection
    }

    /// Removes the rows of `other`.
    pub fn subtract(&mut self, other: &Self) {
        let mut removed = other.row_ranges.iter().map(|row_range| &row_range.rows).peekable();
        for RowRange { stream, mut rows } in std::mem::take(&mut self.row_ranges) {
            while let Some(gap) = removed.peek().filter(|gap| gap.start < rows.end) {
                self.push(stream, rows.start..gap.start);
                rows.start = rows.start.max(gap.end);
                if gap.end > rows.end {
                    // The gap extends past this row range, so it may also affect the next one.
                    break;
                }
                removed.next();
            }
            self.push(stream, rows);
        }
    }

    /// Removes the rows outside `pages`, in the streams for which `applies_to` returns `true`.
    pub fn retain_pages(
        &mut self,
        meta: &BlockMeta,
        pages: &PageSet,
        mut applies_to: impl FnMut(u32) -> bool,
    ) {
        for RowRange { stream, rows } in std::mem::take(&mut self.row_ranges) {
            let kept = meta.pages.line.filter_rows(&rows, |page| pages.contains(page));
            // Call `applies_to` only if the row range would lose rows.
            if kept.first() == Some(&rows) || applies_to(stream) {
                for rows in kept {
                    self.push(stream, rows);
                }
            } else {
                self.push(stream, rows);
            }
        }
    }

    /// Removes the rows outside `range`. `timestamps` starts at row `base`, and must cover the selection.
    pub fn retain_time_range(&mut self, range: TimeRange, base: u32, timestamps: &[Timestamp]) {
        self.row_ranges.retain_mut(|RowRange { rows, .. }| {
            let inside =
                range.index_range(&timestamps[(rows.start - base) as usize..(rows.end - base) as usize]);
            *rows = rows.start + inside.start as u32..rows.start + inside.end as u32;
            !inside.is_empty()
        });
    }

    /// Narrows `range` to a part that has the first `limit` rows in `direction`, using page statistics only.
    ///
    /// # Errors
    /// Fails if the stream index is corrupt.
    pub fn range_of_first_rows(
        &self,
        meta: &BlockMeta,
        range: TimeRange,
        direction: Direction,
        limit: usize,
    ) -> Result<TimeRange> {
        let mut spans = self.spans_within(meta, range, direction)?;
        // Each span has at least one row, so only the first `limit` spans need to be sorted.
        if spans.len() > limit {
            spans.select_nth_unstable(limit);
            spans.truncate(limit);
        }
        spans.sort_unstable();

        let mut rows = 0;
        for span in spans {
            rows += span.rows;
            if rows >= limit {
                return Ok(match direction {
                    Direction::Forward => TimeRange::inclusive(range.start, span.reach),
                    Direction::Backward => TimeRange::new(!span.reach, range.end),
                });
            }
        }
        Ok(range)
    }

    /// Returns the spans whose rows are all in `range`.
    fn spans_within(
        &self,
        meta: &BlockMeta,
        range: TimeRange,
        direction: Direction,
    ) -> Result<Vec<PageSpan>> {
        let mut spans = Vec::new();
        for row_range in &self.row_ranges {
            let stream = meta.streams().extent(row_range.stream)?;
            for (page, rows) in meta.pages.timestamp.split(&row_range.rows) {
                let bounds = meta.pages.time_bounds(page);
                let min = bounds.min.max(stream.min_ts);
                let max = bounds.max.min(stream.max_ts);

                if range.covers(min, max) {
                    let reach = if direction == Direction::Forward { max } else { !min };
                    spans.push(PageSpan { reach, rows: rows.len() });
                }
            }
        }
        Ok(spans)
    }

    /// Splits the selection by row group.
    pub fn split_by_row_group(&self, meta: &BlockMeta) -> Vec<(usize, Self)> {
        self.split(|row| meta.row_group_index(row), |group| meta.row_group_rows(group))
    }

    /// Splits the selection by line page.
    pub fn split_by_page(&self, meta: &BlockMeta) -> Vec<(usize, Self)> {
        let lines = &meta.pages.line;
        self.split(|row| lines.page_for_row(row), |page| lines.rows(page))
    }

    /// Returns the index and the selected rows of each part that has any.
    fn split(
        &self,
        part_for_row: impl Fn(u32) -> usize,
        part_rows: impl Fn(usize) -> Range<u32>,
    ) -> Vec<(usize, Self)> {
        let mut parts = Vec::<(usize, Self)>::new();
        let mut part_end = 0;
        for RowRange { stream, mut rows } in self.row_ranges.iter().cloned() {
            while !rows.is_empty() {
                if rows.start >= part_end {
                    let part = part_for_row(rows.start);
                    part_end = part_rows(part).end;
                    parts.push((part, Self::default()));
                }

                let end = rows.end.min(part_end);
                if let Some((_, part)) = parts.last_mut() {
                    part.push(stream, rows.start..end);
                }
                rows.start = end;
            }
        }
        parts
    }

    /// Returns the byte ranges of the selected rows' line pages.
    pub fn line_ranges<'a>(&'a self, meta: &'a BlockMeta) -> impl Iterator<Item = Range<u64>> + 'a {
        self.pages(&meta.pages.line).map(|page| meta.pages.line.byte_range(page))
    }

    /// Returns the byte ranges that hold the selected rows' line lengths.
    pub fn line_length_ranges<'a>(&'a self, meta: &'a BlockMeta) -> impl Iterator<Item = Range<u64>> + 'a {
        self.pages(&meta.pages.line).map(|page| LineLengths::byte_range(meta, page))
    }

    /// Returns the byte ranges that hold the selected rows' timestamps.
    pub fn timestamp_ranges<'a>(&'a self, meta: &'a BlockMeta) -> impl Iterator<Item = Range<u64>> + 'a {
        let pages = &meta.pages;
        self.pages(&pages.timestamp).flat_map(|page| {
            let dictionary =
                meta.row_group_for_row(pages.timestamp.rows(page).start).nanos_dictionary.clone();
            [pages.timestamp.byte_range(page), pages.nanos.byte_range(page), dictionary]
        })
    }

    /// Returns the byte ranges that hold the selected rows' structured metadata: slots, and pages of the map.
    pub fn metadata_ranges(&self, meta: &BlockMeta) -> Vec<Range<u64>> {
        let keys = &meta.pages.metadata_key;
        let mut ranges = Vec::new();
        let mut previous_group = None;

        for page in self.pages(keys) {
            let group = meta.row_group_index(keys.rows(page).start);
            if previous_group != Some(group) {
                previous_group = Some(group);
                ranges.extend(meta.slot_ranges(group));
            }
            if meta.uses_metadata_map(group) {
                ranges.extend([keys.byte_range(page), meta.pages.metadata_value.byte_range(page)]);
            }
        }
        ranges
    }

    /// Returns all byte ranges that are needed to read the selected rows as entries.
    pub fn entry_ranges(&self, meta: &BlockMeta) -> Vec<Range<u64>> {
        self.timestamp_ranges(meta).chain(self.line_ranges(meta)).chain(self.metadata_ranges(meta)).collect()
    }

    /// Iterates over the pages of a column that have selected rows.
    fn pages<'a>(&'a self, column: &'a PageLocations) -> impl Iterator<Item = usize> + 'a {
        // The end row of the last page that was returned. Row ranges may share a page, which must not be repeated.
        let mut covered_until = 0;
        self.row_ranges.iter().flat_map(move |row_range| {
            if row_range.rows.end <= covered_until {
                return 0..0;
            }
            let first = column.page_for_row(row_range.rows.start.max(covered_until));
            let last = column.page_for_row(row_range.rows.end - 1);
            covered_until = column.rows(last).end;
            first..last + 1
        })
    }

    /// Returns the memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.row_ranges.capacity() * size_of::<RowRange>()
    }
}
