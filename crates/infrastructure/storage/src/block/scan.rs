//! Decodes the selected rows of a block, as column batches or as entries.

use std::ops::Range;

use bytes::Bytes;
use memchr::memmem::Finder;
use skald_model::line_template::TemplateColumn;
use skald_model::{
    ColumnBatch, ColumnProjection, ColumnSource, DictionaryColumn, Hazards, LabelProjection, LabelsRef,
    RequiredValue, Timestamp, ValuePlace, ValueText,
};

use super::decode::ScanBuffers;
use super::error::Result;
use super::fetched::FetchedBytes;
use super::meta::BlockMeta;
use super::predicate::PreparedPredicate;
use super::selection::RowSelection;

/// A borrowed entry.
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
    /// Structured metadata.
    pub metadata: LabelsRef<'a>,
}

/// Decodes fetched pages of one block.
///
/// All methods fail with [`Error::NotFetched`](super::Error::NotFetched) if the pages that they need were not
/// fetched, and with [`Error::Corrupt`](super::Error::Corrupt) if those are corrupt.
pub struct BlockDecoder<'a> {
    meta: &'a BlockMeta,
    fetched: &'a FetchedBytes,
    buffers: &'a mut ScanBuffers,
}

impl<'a> BlockDecoder<'a> {
    /// Creates a decoder. `buffers` caches decoded pages, so it must not have been used for another block.
    pub fn new(meta: &'a BlockMeta, fetched: &'a FetchedBytes, buffers: &'a mut ScanBuffers) -> Self {
        Self { meta, fetched, buffers }
    }

    /// Decodes the timestamps of `selection` into `timestamps`, which starts at row `base`.
    pub fn read_timestamps(
        &mut self,
        selection: &RowSelection,
        base: u32,
        timestamps: &mut Vec<Timestamp>,
    ) -> Result<()> {
        timestamps.resize(selection_end(selection, base), 0);

        let ScanBuffers { timestamps: page, decompressor, .. } = &mut *self.buffers;
        for mut rows in selection.row_ranges().iter().map(|row_range| row_range.rows.clone()) {
            while !rows.is_empty() {
                let decoded = page.slice(self.meta, self.fetched, &rows, decompressor)?;
                timestamps[(rows.start - base) as usize..][..decoded.len()].copy_from_slice(decoded);
                rows.start += decoded.len() as u32;
            }
        }
        Ok(())
    }

    /// Returns the timestamps of a row group's rows, rounded up to its [time unit](super::DerivedColumns::time_unit) or to the
    /// last timestamp of the block.
    pub fn read_rounded_times(&mut self, group: usize) -> Result<Vec<Timestamp>> {
        let rows = self.meta.row_group_rows(group).len();
        let max = self.meta.streams().totals().max_ts;
        self.meta.derived_columns(group).read_times(self.fetched, rows, max, &mut self.buffers.decompressor)
    }

    /// Adds the template column of a row group to its `batch`, unless that has it.
    pub fn read_templates<'b>(
        &mut self,
        group: usize,
        batch: &'b mut ColumnBatch,
    ) -> Result<&'b TemplateColumn> {
        let columns = self.meta.derived_columns(group);
        let rows = self.meta.row_group_rows(group).len();
        Ok(match &mut batch.templates {
            Some(templates) => templates,
            none => {
                none.insert(columns.read_templates(self.fetched, rows, &mut self.buffers.decompressor)?)
            }
        })
    }

    /// Decodes the line lengths of `selection` into `lengths`, which starts at row `base`.
    pub fn read_line_lengths(
        &mut self,
        selection: &RowSelection,
        base: u32,
        lengths: &mut Vec<u32>,
    ) -> Result<()> {
        lengths.resize(selection_end(selection, base), 0);
        for (page, part) in selection.split_by_page(self.meta) {
            self.buffers.lengths.load(self.meta, self.fetched, page, &mut self.buffers.decompressor)?;
            for row_range in part.row_ranges() {
                lengths[relative(&row_range.rows, base)]
                    .copy_from_slice(self.buffers.lengths.get(&row_range.rows));
            }
        }
        Ok(())
    }

    /// Adds the columns of `projection` that `batch` lacks. The batch is row group `group`, of which `selection` is
    /// the selected part. Structured metadata that has no column is omitted.
    pub fn read_columns(
        &mut self,
        group: usize,
        selection: &RowSelection,
        projection: &ColumnProjection,
        batch: &mut ColumnBatch,
    ) -> Result<()> {
        let columns = self.meta.row_group_columns(group)?;
        let rows = self.meta.row_group_rows(group);
        for entry in columns.projected(projection) {
            if batch.column(entry.source, &entry.name).is_none() {
                let column = entry.read(self.fetched, rows.len(), &mut self.buffers.decompressor)?;
                batch.insert(entry.source, &entry.name, column.unpack()?);
            }
        }
        batch.unavailable_fields.extend(columns.unavailable_fields(projection).cloned());
        if projection.templates {
            self.read_templates(group, batch)?;
        }

        match &projection.labels {
            LabelProjection::All => self.read_labels(None, selection, &rows, batch)?,
            LabelProjection::Names(names) => {
                for name in names.iter() {
                    self.read_labels(Some(name), selection, &rows, batch)?;
                }
            }
        }
        Ok(())
    }

    /// Adds the column of a stream label from the stream index, unless `batch` has it. Without a `label`, all
    /// labels together form one column with an empty name. `rows` are those of the batch.
    fn read_labels(
        &self,
        label: Option<&str>,
        selection: &RowSelection,
        rows: &Range<u32>,
        batch: &mut ColumnBatch,
    ) -> Result<()> {
        let source = if label.is_some() { ColumnSource::Label } else { ColumnSource::Stream };
        let name = label.unwrap_or_default();
        if batch.column(source, name).is_some() {
            return Ok(());
        }

        let mut column = DictionaryColumn::default();
        let streams = selection.row_ranges().iter().map(|row_range| row_range.stream);
        let codes = self.meta.streams().encode_labels(streams, label, &mut column)?;

        // Code 0 is null, so a label that no selected stream has gets no column.
        if column.code_count() > 1 {
            column.codes = vec![0; rows.len()];
            for (row_range, code) in selection.row_ranges().iter().zip(codes) {
                column.codes[relative(&row_range.rows, rows.start)].fill(code);
            }
            batch.insert(source, name, column);
        }
        Ok(())
    }

    /// Decompresses a line page up to the last row of `selection`, which must lie within that page.
    pub fn load_page(&mut self, page: usize, selection: &RowSelection) -> Result<()> {
        let end = selection_end(selection, 0) as u32;
        self.buffers.lines.load(self.meta, self.fetched, page, end, &mut self.buffers.decompressor)
    }

    /// Decompresses a line page, and returns the rows of `selection` that match `predicate`. The selection must lie
    /// within that page.
    pub fn search_page(
        &mut self,
        page: usize,
        selection: &RowSelection,
        predicate: &PreparedPredicate,
    ) -> Result<RowSelection> {
        self.load_page(page, selection)?;
        let mut matches = RowSelection::default();
        for row_range in selection.row_ranges() {
            predicate.search(&self.buffers.lines, row_range.rows.clone(), |rows| {
                matches.push(row_range.stream, rows);
            });
        }
        Ok(matches)
    }

    /// Removes the rows of `selection` that cannot have the `required` value. They must be in the page searched last.
    ///
    /// A row stays if its stream has a label of the required name, or if the value may occur in its line or its
    /// structured metadata. This check is far cheaper than assembling the row's metadata.
    pub fn retain_value(&mut self, selection: &mut RowSelection, required: &RequiredValue) -> Result<()> {
        if required.unless != Hazards::NONE {
            return Ok(());
        }

        let mut lacking = selection.clone();
        for ValueText { place, text } in &required.alternatives {
            let ValuePlace::Label(name) = place else { return Ok(()) };
            let found = self.rows_with_value(&lacking, name, &Finder::new(text))?;
            lacking.subtract(&found);
        }
        selection.subtract(&lacking);
        Ok(())
    }

    /// Returns the rows of `selection` in which the label `name` may have `value`.
    fn rows_with_value(
        &mut self,
        selection: &RowSelection,
        name: &str,
        value: &Finder<'_>,
    ) -> Result<RowSelection> {
        let ScanBuffers { lines, metadata, decompressor, .. } = &mut *self.buffers;
        let mut candidates = RowSelection::default();
        for row_range in selection.row_ranges() {
            if self.meta.streams().label_value(row_range.stream, name)?.is_some() {
                candidates.push(row_range.stream, row_range.rows.clone());
                continue;
            }

            let is_in_lines = may_have_field(value, &lines.data()[lines.data_range(&row_range.rows)]);
            let found = metadata.find_value(
                self.meta,
                self.fetched,
                row_range.rows.clone(),
                value.needle(),
                decompressor,
            )?;
            for (row, is_in_metadata) in row_range.rows.clone().zip(found) {
                if is_in_metadata || (is_in_lines && may_have_field(value, lines.line(row))) {
                    candidates.push(row_range.stream, row..row + 1);
                }
            }
        }
        Ok(candidates)
    }

    /// Returns the total length of the lines of `selection`, which must be in the page searched last.
    pub fn line_bytes(&self, selection: &RowSelection) -> u64 {
        selection
            .row_ranges()
            .iter()
            .map(|row_range| self.buffers.lines.data_range(&row_range.rows).len() as u64)
            .sum()
    }

    /// Returns a selected line of the page loaded last.
    #[inline]
    pub fn line(&self, row: u32) -> &[u8] {
        self.buffers.lines.line(row)
    }

    /// Returns the timestamp of a row.
    #[inline]
    pub fn timestamp(&mut self, row: u32) -> Result<Timestamp> {
        self.buffers.timestamps.get(self.meta, self.fetched, row, &mut self.buffers.decompressor)
    }

    /// Returns a selected row of the page loaded last, with its structured metadata.
    #[inline]
    pub fn row(&mut self, stream: u32, row: u32) -> Result<Row<'_>> {
        let timestamp = self.timestamp(row)?;
        self.row_with_timestamp(stream, row, timestamp)
    }

    /// Like [`Self::row`], for a caller that knows the timestamp. Rows that are visited out of order would otherwise
    /// decode the same timestamp pages again and again.
    #[inline]
    pub fn row_with_timestamp(&mut self, stream: u32, row: u32, timestamp: Timestamp) -> Result<Row<'_>> {
        let ScanBuffers { lines, metadata, decompressor, .. } = &mut *self.buffers;
        let metadata = metadata.get(self.meta, self.fetched, row, decompressor)?;
        Ok(Row { stream, row, timestamp, line: lines.line(row), metadata })
    }

    /// Visits the rows of `selection` in storage order. Needs its [`RowSelection::entry_ranges`].
    pub fn for_each_row(
        &mut self,
        selection: &RowSelection,
        mut visit: impl FnMut(Row<'_>) -> Result<()>,
    ) -> Result<()> {
        for (page, part) in selection.split_by_page(self.meta) {
            self.load_page(page, &part)?;
            for row_range in part.row_ranges() {
                for row in row_range.rows.clone() {
                    visit(self.row(row_range.stream, row)?)?;
                }
            }
        }
        Ok(())
    }
}

/// Returns `true` if a field of `text` may have `value`, either verbatim or spelled with backslash escapes.
#[inline]
fn may_have_field(value: &Finder<'_>, text: &[u8]) -> bool {
    value.find(text).is_some() || memchr::memchr(b'\\', text).is_some()
}

fn relative(rows: &Range<u32>, base: u32) -> Range<usize> {
    (rows.start - base) as usize..(rows.end - base) as usize
}

fn selection_end(selection: &RowSelection, base: u32) -> usize {
    selection.row_ranges().last().map_or(0, |row_range| (row_range.rows.end - base) as usize)
}

/// Selects all rows of a block.
pub(crate) fn select_all(meta: &BlockMeta) -> Result<RowSelection> {
    let mut selection = RowSelection::default();
    for stream in 0..meta.streams().len() as u32 {
        selection.push(stream, meta.streams().extent(stream)?.rows);
    }
    Ok(selection)
}

/// Visits all rows of a block. `file` is the complete file.
///
/// # Errors
/// Fails if the block is corrupt.
pub fn scan_all(meta: &BlockMeta, file: Bytes, mut visit: impl FnMut(Row<'_>)) -> Result<()> {
    let fetched = FetchedBytes::from_file(file);
    let mut buffers = ScanBuffers::default();
    BlockDecoder::new(meta, &fetched, &mut buffers).for_each_row(&select_all(meta)?, |row| {
        visit(row);
        Ok(())
    })
}
