//! Copies row groups and line pages of other blocks into a block without re-encoding them.

use std::io::Write;

use skald_model::{EntryHash, LabelsRef, Timestamp};

use super::{BlockWriter, Compression, SourcePage, check_limit};
use crate::block::error::{Error, Result};
use crate::block::footer::RowGroupMeta;
use crate::block::format::MAX_BLOCK_ROWS;
use crate::block::meta::BlockMeta;
use crate::block::row_groups::RowGroupLayout;

impl<W: Write> BlockWriter<W> {
    /// Announces that the next rows are probably those of `source`, whose compressed bytes can then be reused. A wrong
    /// announcement only costs a short page.
    pub(crate) fn expect_page(&mut self, source: SourcePage<'_>) -> Result<()> {
        // The body also has the lengths of the lines.
        let usual_bytes = self.page_bytes / 2..self.page_bytes * 9 / 8;
        let is_reusable = match self.compression {
            Compression::Fast => usual_bytes.contains(&source.uncompressed.len()),
            Compression::Strong => {
                source.compression == Compression::Strong && source.uncompressed.len() >= usual_bytes.start
            }
        };
        if is_reusable {
            self.flush_line_page()?;
            self.lines.expect_page(source);
        }
        Ok(())
    }

    /// Copies the `bytes` of row group `group` of block `source`, whose indexes must be loaded. The caller must
    /// then pass each of its rows to [`BlockWriter::count_copied_row`].
    pub(crate) fn copy_row_group(
        &mut self,
        group: &RowGroupLayout,
        bytes: &[u8],
        source: &BlockMeta,
    ) -> Result<()> {
        self.flush_row_group()?;
        self.flush_full_index_part()?;
        let rows = group.meta.num_rows;
        check_limit("row count", self.rows + rows, MAX_BLOCK_ROWS)?;

        for (builder, index) in self.line_indexes.iter_mut().zip(&source.line_indexes) {
            index.copy_pages(&group.line_pages, &mut **builder)?;
        }
        self.columns.copy_row_group(source.column_directory(), group.ordinal)?;
        self.derived.add_row_group(source.derived_columns(group.ordinal), group.meta.line_offset());

        let meta = relocate(group, self.output.position);
        self.write_columns(&meta, bytes)?;
        self.row_groups.push(meta);
        self.rows += rows;
        Ok(())
    }

    /// Adds a copied row of the current stream to the stream index and the rollup.
    pub(crate) fn count_copied_row(
        &mut self,
        timestamp: Timestamp,
        line: &[u8],
        metadata: LabelsRef<'_>,
    ) -> Result<()> {
        let Some(stream) = &mut self.stream else {
            return Err(Error::OutOfOrder("row before the first stream".into()));
        };

        stream.totals.add_row(timestamp, line, metadata, EntryHash::new(timestamp, line, metadata));
        self.roll_up_row(timestamp, line, metadata);
        self.metadata_bytes += metadata.packed().len() as u64;
        Ok(())
    }
}

/// Returns the footer metadata for a copy of `group` that starts at the file offset `position`.
fn relocate(group: &RowGroupLayout, position: u64) -> RowGroupMeta {
    let mut meta = group.meta.clone();
    for chunk in &mut meta.chunks {
        let page_offsets = chunk.pages.iter_mut().map(|page| &mut page.offset);
        for offset in page_offsets.chain(&mut chunk.dictionary_offset) {
            *offset = *offset - group.bytes.start + position;
        }
    }
    meta
}
