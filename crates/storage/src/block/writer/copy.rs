//! Copies row groups of other blocks into a block without decoding them.
//!
//! A stream's *totals* are its statistics in the stream index. The writer does not see copied rows, so the
//! caller supplies their totals.

use std::io::Write;

use super::{BlockWriter, RowTotals};
use crate::block::error::{Error, Result, corrupt};
use crate::block::footer::RowGroupMeta;
use crate::block::format::MAX_BLOCK_ROWS;
use crate::block::meta::BlockMeta;
use crate::block::row_groups::RowGroupLayout;

impl<W: Write> BlockWriter<W> {
    /// Starts copying row group `group` of block `source`, whose indexes must be loaded. The caller then
    /// supplies the bytes with [`BlockWriter::copy_bytes`] and the row totals with
    /// [`BlockWriter::add_copied_rows`].
    pub(crate) fn copy_row_group(&mut self, group: &RowGroupLayout, source: &BlockMeta) -> Result<()> {
        self.flush_row_group()?;
        self.flush_full_index_part()?;
        let rows = group.meta.num_rows;
        if self.rows + rows > MAX_BLOCK_ROWS {
            return Err(Error::TooLarge {
                what: "row count",
                value: self.rows + rows,
                limit: MAX_BLOCK_ROWS,
            });
        }
        for (builder, index) in self.line_indexes.iter_mut().zip(&source.line_indexes) {
            index.copy_pages(&group.line_pages, &mut **builder)?;
        }
        let directory = source.column_directory().ok_or_else(|| corrupt("columns", "not loaded"))?;
        self.columns.copy_row_group(directory.part_bytes(group.ordinal));
        // The rollup (precomputed row counts by time and labels) covers a whole block, so the share of one
        // row group cannot be copied from it. The new block therefore gets no rollup.
        self.rollup.disable();
        let relocate = |offset: u64| offset - group.bytes.start + self.output.position;
        let mut chunks = group.meta.chunks.clone();
        for chunk in &mut chunks {
            chunk.dictionary_offset = chunk.dictionary_offset.map(relocate);
            chunk.pages.iter_mut().for_each(|page| page.offset = relocate(page.offset));
        }
        self.row_groups.push(RowGroupMeta { num_rows: rows, chunks });
        self.rows += rows;
        Ok(())
    }

    /// Accounts for the current stream's rows in the copied row group.
    pub(crate) fn add_copied_rows(&mut self, totals: &RowTotals) -> Result<()> {
        let stream = self.stream.as_mut();
        let stream = stream.ok_or_else(|| Error::OutOfOrder("rows before the first stream".into()))?;
        stream.added.merge(totals);
        Ok(())
    }

    /// Sets the current stream's final totals to those that it has in the source block.
    ///
    /// The writer then stores these totals instead of the ones that it sums up itself, so the caller need not
    /// hash any entries, and may report only a row count for copied rows. If the caller later
    /// [subtracts](BlockWriter::subtract_rows) rows, it must also report the timestamps of the remaining
    /// rows, from which the writer recomputes the stream's time range.
    pub(crate) fn set_stream_totals(&mut self, totals: RowTotals) {
        if let Some(stream) = &mut self.stream {
            stream.precomputed = Some(totals);
        }
    }

    /// Subtracts removed rows from the totals set by [`BlockWriter::set_stream_totals`].
    pub(crate) fn subtract_rows(&mut self, removed: &RowTotals) {
        if let Some(stream) = &mut self.stream {
            stream.precomputed = stream.precomputed.map(|totals| totals.without(removed, &stream.added));
        }
    }

    /// Writes the next bytes of the copied row group. `metadata_bytes` is the packed size of the structured
    /// metadata that they contain.
    pub(crate) fn copy_bytes(&mut self, bytes: &[u8], metadata_bytes: u64) -> Result<()> {
        self.output.write_all(bytes)?;
        self.metadata_bytes += metadata_bytes;
        Ok(())
    }
}
