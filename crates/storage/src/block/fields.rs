//! Field columns: fields of JSON and logfmt lines stored as Parquet columns, so that queries can use them
//! without reading lines.
//!
//! The lines themselves are stored unchanged. Only low-cardinality and numeric fields get a column. For each
//! row group, the field index records the format of each line, the fields that have a column, and the names
//! of the excluded fields. A field in neither list does not occur in the row group.
//!
//! ```text
//! field index, one part per row group (see `row_group_parts`):
//!   formats:  u32 raw length · u32 compressed length · zstd( u8 per row, or one u8 if all are equal )
//!   excluded: varint 0 (none), 1 (too many to list) or count + 1 · each: varint length, name
//!   columns:  varint count · each: varint length, name
//!             · varints: offset, dictionary page length, length, uncompressed length, non-null count
//! ```
//!
//! The column chunks (see `column`) follow the fixed columns of their row group. Their offsets are relative
//! to the row group's `line` chunk, so they stay valid when the row group is copied.

mod budget;
mod build;
mod check;
mod column;
mod plan;
mod row_group;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;
use skald_model::{FieldProjection, LineFormat, ProjectedField};

pub use build::FieldOptions;
pub(crate) use build::FieldsBuilder;
pub(crate) use check::FieldVerifier;
pub use plan::FieldPredicate;
pub(crate) use row_group::RowGroupFields;

use super::codec::take_string;
use super::error::{Error, Result, corrupt};
use super::footer::FieldChunk;
use super::page::{Decompressor, take_compressed};
use super::row_group_parts::RowGroupParts;
use skald_model::varint::take_varint;

/// Maximum number of distinct values in a column chunk. Dictionary codes are `u16`.
const MAX_DICTIONARY_VALUES: usize = u16::MAX as usize - 1;
/// Maximum number of rows in an indexed row group. Each row may need its own `u16` field set ID.
const MAX_ROWS: usize = u16::MAX as usize + 1;
/// Maximum number of field columns in the Parquet schema. Each enlarges the footer for every row group.
const MAX_EXPOSED_FIELDS: usize = 32;

fn corrupt_index(detail: &str) -> Error {
    corrupt("field index", detail)
}

/// The field index of a block.
#[derive(Debug)]
pub(crate) struct FieldIndex {
    section: RowGroupParts,
    /// File offset of each row group's `line` chunk.
    base_offsets: Vec<u64>,
    headers: Vec<OnceLock<Option<RowGroupHeader>>>,
}

/// The decoded field index entry of one row group.
#[derive(Debug)]
struct RowGroupHeader {
    /// Uncompressed length of the line formats, and the range of their compressed bytes within the part.
    formats: (usize, Range<usize>),
    /// Fields that occur in lines but have no column, or `None` if there are too many to list.
    excluded_names: Option<Vec<String>>,
    columns: Vec<ColumnLocation>,
}

/// Location and size of a field's column chunk.
#[derive(Debug)]
struct ColumnLocation {
    name: String,
    /// Byte range relative to the row group's `line` chunk.
    range: Range<u64>,
    dictionary_len: usize,
    uncompressed_len: u64,
    non_null_count: u64,
}

impl ColumnLocation {
    fn read(rest: &mut &[u8]) -> Option<Self> {
        let name = take_string(rest)?;
        let [offset, dictionary_len, length, uncompressed_len, non_null_count] =
            [(); 5].map(|()| take_varint(rest));
        let (offset, dictionary_len) = (offset?, usize::try_from(dictionary_len?).ok()?);
        let (uncompressed_len, non_null_count) = (uncompressed_len?, non_null_count?);
        let range = offset..offset.checked_add(length?)?;
        Some(Self { name, range, dictionary_len, uncompressed_len, non_null_count })
    }

    /// Returns the footer metadata. `base_offset` is the file offset of the row group's `line` chunk.
    fn to_chunk(&self, base_offset: u64) -> FieldChunk {
        let offset = base_offset + self.range.start;
        FieldChunk {
            dictionary_offset: Some(offset),
            data_page_offset: offset + self.dictionary_len as u64,
            compressed_size: self.range.end - self.range.start,
            uncompressed_size: self.uncompressed_len,
            non_null_count: self.non_null_count,
        }
    }
}

impl RowGroupHeader {
    fn read(bytes: &[u8]) -> Option<Self> {
        let ((uncompressed_len, compressed), mut rest) = take_compressed(bytes)?;
        let end = bytes.len() - rest.len();
        let formats = (uncompressed_len, end - compressed.len()..end);
        let excluded_names = match take_varint(&mut rest)? {
            1 => None,
            n => Some((1..n).map(|_| take_string(&mut rest)).collect::<Option<_>>()?),
        };
        let mut columns = Vec::new();
        for _ in 0..take_varint(&mut rest)? {
            columns.push(ColumnLocation::read(&mut rest)?);
        }
        rest.is_empty().then_some(Self { formats, excluded_names, columns })
    }

    fn column(&self, name: &str) -> Option<&ColumnLocation> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Returns `true` if the field has a column or is known not to occur in the row group.
    fn covers(&self, name: &str) -> bool {
        let is_excluded = |names: &Vec<String>| names.iter().any(|excluded| excluded == name);
        self.column(name).is_some() || self.excluded_names.as_ref().is_some_and(|names| !is_excluded(names))
    }
}

/// Selects the fields to expose in the Parquet schema: those with the most non-null values. SQL names are
/// case-insensitive, so only the most frequent of names that differ in case is exposed.
fn select_exposed_fields<'h>(headers: impl Iterator<Item = &'h RowGroupHeader>) -> Vec<String> {
    let mut rows: BTreeMap<&str, u64> = BTreeMap::new();
    for column in headers.flat_map(|header| &header.columns) {
        *rows.entry(&column.name).or_default() += column.non_null_count;
    }
    let mut names: Vec<(&str, u64)> = rows.into_iter().collect();
    names.sort_by_key(|(_, rows)| Reverse(*rows));
    let mut seen = BTreeSet::new();
    names.retain(|(name, _)| seen.insert(name.to_lowercase()));
    names.truncate(MAX_EXPOSED_FIELDS);
    names.sort_unstable();
    names.into_iter().map(|(name, _)| name.to_owned()).collect()
}

impl FieldIndex {
    /// Opens a checksum-verified section. `base_offsets` has each row group's `line` chunk file offset.
    pub(crate) fn open(section: Bytes, base_offsets: Vec<u64>) -> Result<Self> {
        let section = RowGroupParts::open(section, base_offsets.len(), "field index")?;
        Ok(Self { section, headers: base_offsets.iter().map(|_| OnceLock::new()).collect(), base_offsets })
    }

    /// Returns the encoded part of a row group, for copying it to another block.
    pub(crate) fn part_bytes(&self, group: usize) -> &[u8] {
        self.section.get(group)
    }

    /// Returns the byte ranges of a row group's field column pages, in file order.
    pub(crate) fn page_ranges(&self, group: usize) -> Result<Vec<Range<u64>>> {
        let columns = self.header(group)?.map_or(&[][..], |header| &header.columns);
        let pages = columns.iter().flat_map(|column| {
            let range = self.column_range(group, column);
            let data_offset = range.start.saturating_add(column.dictionary_len as u64).min(range.end);
            [range.start..data_offset, data_offset..range.end]
        });
        Ok(pages.collect())
    }

    fn header(&self, group: usize) -> Result<Option<&RowGroupHeader>> {
        let bytes = self.section.get(group);
        let Some(cell) = self.headers.get(group).filter(|_| !bytes.is_empty()) else { return Ok(None) };
        match cell.get_or_init(|| RowGroupHeader::read(bytes)) {
            Some(header) => Ok(Some(header)),
            None => Err(corrupt_index("malformed row group entry")),
        }
    }

    /// Returns the projected fields that may occur in the row group but have no column, or `None` if the row
    /// group is not indexed.
    pub(crate) fn uncovered_fields<'n>(
        &self,
        group: usize,
        projection: &'n FieldProjection,
    ) -> Result<Option<Vec<&'n ProjectedField>>> {
        let Some(header) = self.header(group)? else { return Ok(None) };
        Ok(Some(projection.names.iter().filter(|field| !header.covers(&field.name)).collect()))
    }

    /// Returns the byte ranges of the projected column chunks of a row group.
    pub(crate) fn projected_column_ranges(
        &self,
        group: usize,
        projection: &FieldProjection,
    ) -> Result<Vec<Range<u64>>> {
        let Some(header) = self.header(group)? else { return Ok(Vec::new()) };
        let columns = projection.names.iter().filter_map(|field| header.column(&field.name));
        Ok(columns.map(|column| self.column_range(group, column)).collect())
    }

    /// Returns the byte ranges of all field column chunks of a row group.
    pub(crate) fn column_ranges(&self, group: usize) -> Result<Vec<Range<u64>>> {
        let columns = self.header(group)?.map_or(&[][..], |header| &header.columns);
        Ok(columns.iter().map(|column| self.column_range(group, column)).collect())
    }

    fn column_range(&self, group: usize, column: &ColumnLocation) -> Range<u64> {
        let to_absolute = |offset: u64| self.base_offsets[group].saturating_add(offset);
        to_absolute(column.range.start)..to_absolute(column.range.end)
    }

    /// Decodes the line format of each row of a row group into `formats`.
    pub(crate) fn read_formats(
        &self,
        group: usize,
        rows: usize,
        decompressor: &mut Decompressor,
        formats: &mut Vec<u8>,
    ) -> Result<()> {
        let header = self.header(group)?.ok_or_else(|| corrupt_index("row group is not indexed"))?;
        let (uncompressed_len, range) = &header.formats;
        decompressor.decompress(&self.section.get(group)[range.clone()], *uncompressed_len, formats)?;
        if let [format] = formats[..] {
            formats.resize(rows, format);
        }
        let max_format = formats.iter().copied().fold(0, u8::max);
        let is_valid = formats.len() == rows && max_format <= LineFormat::Unknown as u8;
        if is_valid { Ok(()) } else { Err(corrupt_index("line formats do not match the rows")) }
    }

    /// Returns the byte ranges of all field column chunks. Skips corrupt entries, which fail when read.
    pub(crate) fn all_column_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        (0..self.headers.len()).flat_map(|group| self.column_ranges(group).unwrap_or_default())
    }

    /// Returns the names of the fields in the Parquet schema.
    pub(crate) fn exposed_fields(&self) -> Result<Vec<String>> {
        let headers = (0..self.headers.len()).map(|group| self.header(group)).collect::<Result<Vec<_>>>()?;
        Ok(select_exposed_fields(headers.into_iter().flatten()))
    }

    /// Returns each field that has a column, with the compressed size of its chunks in bytes.
    pub(crate) fn column_sizes(&self) -> Result<Vec<(&str, u64)>> {
        let mut sizes: Vec<(&str, u64)> = Vec::new();
        for group in 0..self.headers.len() {
            for column in self.header(group)?.map_or(&[][..], |header| &header.columns) {
                let bytes = column.range.end - column.range.start;
                match sizes.iter_mut().find(|(name, _)| *name == column.name) {
                    Some((_, sum)) => *sum += bytes,
                    None => sizes.push((&column.name, bytes)),
                }
            }
        }
        Ok(sizes)
    }

    /// Returns the sizes in bytes of the index section and of all field column chunks.
    pub(crate) fn compressed_sizes(&self) -> Result<(u64, u64)> {
        let columns = self.column_sizes()?.iter().map(|(_, bytes)| bytes).sum();
        Ok((self.section.section_len() as u64, columns))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        // A decoded header is about as large as its encoded part.
        let group = size_of::<OnceLock<Option<RowGroupHeader>>>() + size_of::<u64>();
        2 * self.section.memory_bytes() + self.headers.capacity() * group
    }
}

#[cfg(test)]
mod tests;
