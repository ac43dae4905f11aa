//! Value columns: structured metadata and the fields of lines, stored one column per name so that queries can
//! filter and aggregate without reading lines or the `metadata` map.
//!
//! The first [`METADATA_SLOTS`] metadata names of a row group get a *slot*: a column that holds their values
//! instead of the map. Any other column is a *copy*, and may be omitted. For each row group, the *column
//! directory* lists every metadata name and field that occurs, and locates those that have a column. A name
//! that is not listed is therefore null in all rows. The *format* column records how each line was parsed.
//!
//! ```text
//! one part per row group (see `row_group_parts`), as u32 raw length · u32 compressed length · zstd:
//!   u8 1 if all metadata names are listed · varint offset of the first chunk · varint count
//!   · each: u8 kind (0 metadata, 1 format, 2 field, 3 slot, 4 partial slot) · varint length, name
//!           · u8 1, varint length, keys | u8 0
//!           · varints: chunk length (0 without a column), dictionary page length, uncompressed length,
//!             non-null count
//! ```
//!
//! The [chunks](chunk) follow the fixed columns of their row group, in the order of the list: first the slots, by
//! name. Their offset is relative to the row group's `line` chunk, so it stays valid when the row group is copied.

mod build;
mod check;
mod chunk;
mod exposed;
mod fields;
mod layout;
mod values;

use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;
use skald_model::varint::take_varint;
use skald_model::{ColumnProjection, ColumnSource, FieldLookup, FieldRef, LabelProjection};

use super::codec::take_string;
use super::error::{Error, Result, corrupt};
use super::fetched::FetchedBytes;
use super::page::{Decompressor, take_compressed};
use super::row_group_parts::RowGroupParts;

pub(crate) use build::{ColumnsBuilder, MAX_ROW_GROUP_ROWS};
pub use build::{DEFAULT_COLUMN_BUDGET_PERCENT, FieldOptions};
pub(crate) use check::ColumnVerifier;
pub(crate) use chunk::PackedColumn;
pub(crate) use exposed::{FIELD_PREFIX, SLOT_NAMES_COLUMN, field_column_name, slot_column_name};

/// The number of metadata slots. They are columns of every table, so this is part of the SQL schema.
pub(crate) const METADATA_SLOTS: usize = 24;

/// A decoded entry is about this many times larger than an encoded one.
const DECODED_SIZE_FACTOR: usize = 6;

/// The kinds of directory entries, indexed by their code.
const ENTRY_KINDS: [(ColumnSource, Storage); 5] = [
    (ColumnSource::Metadata, Storage::Copy),
    (ColumnSource::Format, Storage::Copy),
    (ColumnSource::Field, Storage::Copy),
    (ColumnSource::Metadata, Storage::Slot),
    (ColumnSource::Metadata, Storage::PartialSlot),
];

/// Where a row group stores the values of a name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Storage {
    /// In the lines or the map. A column, if there is one, repeats them.
    #[default]
    Copy,
    /// Only in the column.
    Slot,
    /// Earlier rows have their value in the column, and later rows in the map. The writer switches to the map when
    /// the values turn out to be mostly unique, like trace IDs.
    PartialSlot,
}

/// The column directory of a block. Row groups are decoded on first use.
#[derive(Debug)]
pub(crate) struct ColumnDirectory {
    parts: RowGroupParts,
    /// File offset of each row group's `line` chunk.
    base_offsets: Vec<u64>,
    groups: Vec<OnceLock<RowGroupColumns>>,
}

/// The metadata names and fields of one row group.
#[derive(Debug)]
pub struct RowGroupColumns {
    lists_all_metadata: bool,
    uses_metadata_map: bool,
    entries: Vec<ColumnEntry>,
}

/// A name that occurs in a row group.
#[derive(Debug)]
pub(crate) struct ColumnEntry {
    pub(crate) source: ColumnSource,
    storage: Storage,
    pub(crate) name: String,
    /// For a field, its [JSON path](skald_model::line_fields::Field::json_path). For the format column, the
    /// [overwriting logfmt keys](skald_model::FieldReader::overwriting_keys), separated by commas. `None` if unknown.
    keys: Option<String>,
    /// Byte range of the column chunk in the file. Empty if the name has no column.
    pub(crate) range: Range<u64>,
    dictionary_len: u64,
    uncompressed_len: u64,
    non_null_count: u64,
}

fn corrupt_columns(detail: impl Into<String>) -> Error {
    corrupt("columns", detail)
}

fn malformed_directory() -> Error {
    corrupt_columns("malformed directory")
}

impl ColumnDirectory {
    /// Opens a checksum-verified section. `base_offsets` has the file offset of each row group's `line` chunk.
    pub(crate) fn open(section: Bytes, base_offsets: Vec<u64>) -> Result<Self> {
        let parts = RowGroupParts::open(section, base_offsets.len(), "columns")?;
        Ok(Self { parts, groups: base_offsets.iter().map(|_| OnceLock::new()).collect(), base_offsets })
    }

    pub(crate) fn row_group(&self, group: usize) -> Result<&RowGroupColumns> {
        if let Some(columns) = self.groups[group].get() {
            return Ok(columns);
        }
        let columns = RowGroupColumns::decode(self.parts.get(group), self.base_offsets[group])?;
        Ok(self.groups[group].get_or_init(|| columns))
    }

    /// Returns the encoded part of a row group, for copying it to another block.
    pub(crate) fn part_bytes(&self, group: usize) -> &[u8] {
        self.parts.get(group)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let parts = self.parts.iter().filter_map(|mut part| take_compressed(&mut part));
        let encoded_bytes: usize = parts.map(|part| part.uncompressed_size).sum();
        self.parts.memory_bytes() + DECODED_SIZE_FACTOR * encoded_bytes
    }
}

impl RowGroupColumns {
    fn decode(mut part: &[u8], base_offset: u64) -> Result<Self> {
        let compressed = take_compressed(&mut part).ok_or_else(malformed_directory)?;
        let raw = compressed.decompress(&mut Decompressor::default())?;
        Self::parse(&raw, base_offset).ok_or_else(malformed_directory)
    }

    fn parse(mut raw: &[u8], base_offset: u64) -> Option<Self> {
        let rest = &mut raw;
        let lists_all_metadata = *rest.split_off_first()? == 1;
        let mut offset = base_offset.checked_add(take_varint(rest)?)?;

        let mut entries = Vec::new();
        for _ in 0..take_varint(rest)? {
            let entry = ColumnEntry::take(rest, offset)?;
            offset = entry.range.end;
            entries.push(entry);
        }
        if !rest.is_empty() {
            return None;
        }

        let uses_metadata_map = !lists_all_metadata || entries.iter().any(ColumnEntry::is_in_metadata_map);
        Some(Self { lists_all_metadata, uses_metadata_map, entries })
    }

    /// Returns the metadata slots in use, in name order.
    pub(crate) fn slots(&self) -> &[ColumnEntry] {
        &self.entries[..self.entries.partition_point(|entry| entry.storage != Storage::Copy)]
    }

    /// Returns `true` if the `metadata` map has any pair.
    pub(crate) fn uses_metadata_map(&self) -> bool {
        self.uses_metadata_map
    }

    /// Returns a structured metadata name that `projection` reads and that may occur in the row group, but
    /// has no column. Returns `"*"` if the projection reads all names and the directory does not list them
    /// all.
    pub fn unavailable_metadata<'a>(&'a self, projection: &'a ColumnProjection) -> Option<&'a str> {
        for entry in self.entries.iter().filter(|entry| entry.source == ColumnSource::Metadata) {
            if !entry.is_complete() && projection.includes_metadata(&entry.name) {
                return Some(&entry.name);
            }
        }
        if self.lists_all_metadata {
            return None;
        }

        match &projection.labels {
            LabelProjection::All => Some("*"),
            LabelProjection::Names(names) => names
                .iter()
                .map(String::as_str)
                .find(|name| self.entry(ColumnSource::Metadata, name).is_none()),
        }
    }

    /// Returns `true` if the lines were parsed when the row group was written.
    pub fn has_fields(&self) -> bool {
        self.entry(ColumnSource::Format, "").is_some()
    }

    /// Returns the projected fields that occur in the row group but cannot be read from a column.
    pub fn unavailable_fields<'p>(
        &self,
        projection: &'p ColumnProjection,
    ) -> impl Iterator<Item = &'p FieldRef> {
        projection.fields.iter().flatten().filter(|field| self.is_unavailable(field))
    }

    pub(crate) fn is_unavailable(&self, field: &FieldRef) -> bool {
        // A block may store the field under a name with `_` for every non-ASCII character. The field then occurs in
        // the row group, although the directory does not list its real name.
        if !field.name.is_ascii() {
            let ascii_name = field.name.replace(|c: char| !c.is_ascii(), "_");
            if self.entry(ColumnSource::Field, &ascii_name).is_some() {
                return true;
            }
        }

        let entry = self.entry(ColumnSource::Field, &field.name);
        let finds_first_value = match &field.lookup {
            FieldLookup::First => true,
            // Different paths can yield the same field name. An empty path means that no JSON line has the field.
            FieldLookup::JsonPath(path) => entry.is_none_or(|entry| {
                entry.keys.as_ref().is_some_and(|stored| stored == path || stored.is_empty())
            }),
            FieldLookup::LastPair => !self.may_overwrite(&field.name),
        };
        !finds_first_value || entry.is_some_and(|entry| entry.range.is_empty())
    }

    fn may_overwrite(&self, name: &str) -> bool {
        let keys = self.entry(ColumnSource::Format, "").and_then(|formats| formats.keys.as_ref());
        keys.is_none_or(|keys| keys.split(',').any(|key| key == name))
    }

    /// Returns the byte ranges of the columns that `projection` reads.
    pub fn byte_ranges(&self, projection: &ColumnProjection) -> impl Iterator<Item = Range<u64>> {
        self.projected(projection).map(|entry| entry.range.clone())
    }

    /// Iterates over the stored columns that `projection` reads.
    pub(crate) fn projected(&self, projection: &ColumnProjection) -> impl Iterator<Item = &ColumnEntry> {
        self.complete().filter(|entry| match entry.source {
            ColumnSource::Format => projection.fields.is_some(),
            ColumnSource::Field => projection.fields.iter().flatten().any(|field| field.name == entry.name),
            _ => projection.includes_metadata(&entry.name),
        })
    }

    fn complete(&self) -> impl Iterator<Item = &ColumnEntry> {
        self.entries.iter().filter(|entry| entry.is_complete())
    }

    /// Iterates over the stored columns, in file order.
    pub(crate) fn stored(&self) -> impl Iterator<Item = &ColumnEntry> {
        self.entries.iter().filter(|entry| !entry.range.is_empty())
    }

    fn entry(&self, source: ColumnSource, name: &str) -> Option<&ColumnEntry> {
        self.entries.iter().find(|entry| entry.source == source && entry.name == name)
    }
}

impl ColumnEntry {
    /// Consumes an entry from the start of `rest`. Its chunk starts at the file offset `offset`.
    fn take(rest: &mut &[u8], offset: u64) -> Option<Self> {
        let kind = usize::from(*rest.split_off_first()?);
        let (source, storage) = *ENTRY_KINDS.get(kind)?;
        let name = take_string(rest)?;
        let has_keys = *rest.split_off_first()? == 1;
        let keys = if has_keys { Some(take_string(rest)?) } else { None };

        Some(Self {
            source,
            storage,
            name,
            keys,
            range: offset..offset.checked_add(take_varint(rest)?)?,
            dictionary_len: take_varint(rest)?,
            uncompressed_len: take_varint(rest)?,
            non_null_count: take_varint(rest)?,
        })
    }

    /// Decodes the column of a row group with `rows` rows.
    pub(crate) fn read(
        &self,
        fetched: &FetchedBytes,
        rows: usize,
        decompressor: &mut Decompressor,
    ) -> Result<PackedColumn> {
        PackedColumn::read(fetched.get(self.range.clone())?, self.dictionary_len as usize, rows, decompressor)
    }

    /// Returns the byte ranges of the dictionary page and the data page.
    pub(crate) fn page_ranges(&self) -> [Range<u64>; 2] {
        let data_offset = self.range.start.saturating_add(self.dictionary_len).min(self.range.end);
        [self.range.start..data_offset, data_offset..self.range.end]
    }

    /// Returns `true` if the name has a column with all of its values.
    fn is_complete(&self) -> bool {
        !self.range.is_empty() && self.storage != Storage::PartialSlot
    }

    /// Returns `true` if the `metadata` map stores some of the values.
    fn is_in_metadata_map(&self) -> bool {
        self.source == ColumnSource::Metadata && self.storage != Storage::Slot
    }
}

#[cfg(test)]
mod tests;
