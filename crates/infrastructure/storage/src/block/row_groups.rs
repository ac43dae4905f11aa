//! Physical layout of row groups, for copying them into another block without re-encoding.

use std::ops::Range;

use parquet::file::metadata::{ColumnChunkMetaData, ParquetMetaData};
use parquet::file::page_index::column_index::ColumnIndexMetaData;
use parquet::file::statistics::Statistics;

use super::columns::{ColumnDirectory, ColumnEntry};
use super::derived::DerivedColumns;
use super::footer::{Bounds, ChunkBounds, ColumnChunkMeta, PageLocation, RowGroupMeta};
use super::format::Column;

/// The layout of a row group that is stored contiguously.
#[derive(Clone, Debug)]
pub(crate) struct RowGroupLayout {
    /// Index of the row group in its block.
    pub(crate) ordinal: usize,
    /// Byte range in the file.
    pub(crate) bytes: Range<u64>,
    /// Block-wide indices of its line pages.
    pub(crate) line_pages: Range<usize>,
    /// Footer and page index metadata.
    pub(crate) meta: RowGroupMeta,
    /// Byte ranges of the pages of the value columns and the derived columns.
    pub(crate) value_pages: Vec<Range<u64>>,
}

impl RowGroupLayout {
    /// Returns the byte ranges of all dictionary and data pages, in file order.
    pub(crate) fn pages(&self) -> Vec<Range<u64>> {
        let mut pages = Vec::new();
        for chunk in &self.meta.chunks {
            if let (Some(start), Some(first)) = (chunk.dictionary_offset, chunk.pages.first()) {
                pages.push(start..first.offset);
            }
            for page in &chunk.pages {
                pages.push(page.offset..page.offset.saturating_add(u64::from(page.size)));
            }
        }
        pages.extend_from_slice(&self.value_pages);
        pages
    }

    /// Returns the byte range of all pages, if they are contiguous and end before the tail.
    fn contiguous_range(&self, tail_offset: u64) -> Option<Range<u64>> {
        let pages = self.pages();
        let range = pages.first()?.start..pages.last()?.end;
        let is_contiguous = pages.windows(2).all(|pair| pair[0].end == pair[1].start);
        let is_valid = pages.iter().all(|page| page.start < page.end) && range.end <= tail_offset;
        (is_contiguous && is_valid).then_some(range)
    }
}

/// Returns the layout of each row group, or `None` for one whose pages are not contiguous, in schema order
/// and before `tail_offset`. `metadata` must include the page index.
pub(crate) fn row_group_layouts(
    metadata: &ParquetMetaData,
    directory: &ColumnDirectory,
    derived: &[DerivedColumns],
    tail_offset: u64,
) -> Vec<Option<RowGroupLayout>> {
    let Some(index) = metadata.page_index() else { return Vec::new() };

    let mut line_page = 0;
    let groups = (0..metadata.num_row_groups()).map(|ordinal| {
        let line_pages =
            line_page..line_page + index.offset_index(ordinal, Column::Line as usize)?.page_locations().len();
        line_page = line_pages.end;

        let meta = row_group_meta(metadata, ordinal)?;
        let columns = directory.row_group(ordinal).ok()?.stored();
        let value_pages =
            columns.flat_map(ColumnEntry::page_ranges).chain(derived.get(ordinal)?.pages()).collect();
        let mut group = RowGroupLayout { ordinal, bytes: 0..0, line_pages, meta, value_pages };
        group.bytes = group.contiguous_range(tail_offset)?;
        Some(group)
    });
    groups.collect()
}

fn row_group_meta(metadata: &ParquetMetaData, ordinal: usize) -> Option<RowGroupMeta> {
    let group = metadata.row_group(ordinal);
    let mut chunks = Vec::with_capacity(Column::ALL.len());
    for column in Column::ALL {
        let chunk = group.columns().get(column as usize)?;
        chunks.push(column_chunk_meta(metadata, ordinal, column, chunk)?);
    }
    Some(RowGroupMeta { num_rows: group.num_rows().try_into().ok()?, chunks })
}

fn column_chunk_meta(
    metadata: &ParquetMetaData,
    group: usize,
    column: Column,
    chunk: &ColumnChunkMetaData,
) -> Option<ColumnChunkMeta> {
    let page_index = metadata.page_index()?;
    let locations = page_index.offset_index(group, column as usize)?.page_locations();
    let mut pages = Vec::with_capacity(locations.len());
    for location in locations {
        pages.push(PageLocation {
            offset: location.offset.try_into().ok()?,
            size: location.compressed_page_size.try_into().ok()?,
            first_row: location.first_row_index.try_into().ok()?,
        });
    }
    let dictionary_offset =
        if column.has_dictionary() { Some(chunk.dictionary_page_offset()?.try_into().ok()?) } else { None };

    let bounds = match page_index.column_index(group, column as usize) {
        None => None,
        Some(index) => {
            let per_page = page_bounds(index).filter(|bounds| bounds.len() == pages.len())?;
            Some(ChunkBounds { chunk: chunk_bounds(chunk.statistics()?)?, pages: per_page })
        }
    };

    Some(ColumnChunkMeta {
        column,
        num_values: chunk.num_values().try_into().ok()?,
        uncompressed_size: chunk.uncompressed_size().try_into().ok()?,
        compressed_size: chunk.compressed_size().try_into().ok()?,
        dictionary_offset,
        pages,
        bounds,
    })
}

/// Returns the min and max of each page. The column index does not record whether they are exact, and copying
/// does not need it.
fn page_bounds(index: &ColumnIndexMetaData) -> Option<Vec<Bounds>> {
    match index {
        ColumnIndexMetaData::INT64(index) => {
            let pairs = index.min_values().iter().zip(index.max_values());
            Some(pairs.map(|(min, max)| inexact_bounds(&min.to_le_bytes(), &max.to_le_bytes())).collect())
        }
        ColumnIndexMetaData::BYTE_ARRAY(index) => {
            let pairs = index.min_values_iter().zip(index.max_values_iter());
            pairs.map(|(min, max)| Some(inexact_bounds(min?, max?))).collect()
        }
        _ => None,
    }
}

fn inexact_bounds(min: &[u8], max: &[u8]) -> Bounds {
    Bounds { min: min.into(), max: max.into(), is_exact: false }
}

fn chunk_bounds(statistics: &Statistics) -> Option<Bounds> {
    Some(Bounds {
        min: statistics.min_bytes_opt()?.into(),
        max: statistics.max_bytes_opt()?.into(),
        is_exact: statistics.min_is_exact() && statistics.max_is_exact(),
    })
}
