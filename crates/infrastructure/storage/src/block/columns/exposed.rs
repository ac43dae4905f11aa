//! The value columns that a block *exposes* to other engines in its Parquet schema.
//!
//! The name in a [slot](super) may differ between row groups. Slots are exposed by position, so that the
//! table's schema does not depend on the names that occur. The most frequent fields are exposed by name:
//!
//! ```text
//! metadata_names   metadata_1   metadata_2   field_status
//! "level,pod"      "info"       "api-0"      "200"
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skald_model::ColumnSource;

use super::{ColumnEntry, RowGroupColumns, chunk};
use crate::block::error::Result;
use crate::block::footer::{ValueChunk, ValueColumn};
use crate::block::page::Compressor;

/// The prefix of a field's column name.
pub(crate) const FIELD_PREFIX: &str = "field_";
/// The column with the comma-separated names of a row's slots.
pub(crate) const SLOT_NAMES_COLUMN: &str = "metadata_names";
/// Maximum number of field columns in the Parquet schema. Each enlarges the footer for every row group.
const MAX_EXPOSED_FIELDS: usize = 32;

pub(crate) fn field_column_name(name: &str) -> String {
    format!("{FIELD_PREFIX}{name}")
}

/// Returns the column name of the slot at `index`. SQL counts from 1.
pub(crate) fn slot_column_name(index: usize) -> String {
    format!("metadata_{}", index + 1)
}

/// The exposed columns of a block.
pub(crate) struct ExposedColumns {
    /// In schema order.
    pub(crate) columns: Vec<ValueColumn>,
    /// The exposed fields, sorted.
    pub(crate) fields: Vec<String>,
    /// The chunks that no row group stores: the names of the slots, and nulls for missing columns.
    pub(crate) constant_chunks: Vec<u8>,
    /// The file offset of `constant_chunks`.
    position: u64,
    slot_count: usize,
}

impl ExposedColumns {
    /// Selects the columns. The caller adds the row groups, and writes the constant chunks at file offset `position`.
    pub(super) fn new(groups: &[RowGroupColumns], position: u64) -> Self {
        let slot_count = groups.iter().map(|group| group.slots().len()).max().unwrap_or(0);
        let fields: Vec<String> = select_exposed_fields(groups).into_iter().map(str::to_owned).collect();

        let mut names = Vec::new();
        if slot_count > 0 {
            names.push(SLOT_NAMES_COLUMN.to_owned());
        }
        names.extend((0..slot_count).map(slot_column_name));
        names.extend(fields.iter().map(|field| field_column_name(field)));

        let columns = names.into_iter().map(|name| ValueColumn { name, chunks: Vec::new() }).collect();
        Self { columns, fields, constant_chunks: Vec::new(), position, slot_count }
    }

    /// Adds a chunk to each column for the next row group, which has `rows` rows.
    pub(super) fn add_row_group(
        &mut self,
        group: &RowGroupColumns,
        rows: u64,
        compressor: &mut Compressor,
    ) -> Result<()> {
        let slots = group.slots();
        let mut entries: Vec<_> = (0..self.slot_count).map(|index| slots.get(index)).collect();
        entries.extend(self.fields.iter().map(|field| group.entry(ColumnSource::Field, field)));

        let mut chunks = Vec::new();
        if self.slot_count > 0 {
            let names: Vec<&str> = slots.iter().map(|slot| slot.name.as_str()).collect();
            chunks.push(self.add_constant_chunk(Some(&names.join(",")), rows, compressor)?);
        }
        for entry in entries {
            chunks.push(match entry {
                Some(entry) if !entry.range.is_empty() => stored_chunk(entry),
                // Each column gets its own page of nulls: readers with vectored I/O reject overlapping chunks.
                _ => self.add_constant_chunk(None, rows, compressor)?,
            });
        }

        for (column, chunk) in self.columns.iter_mut().zip(chunks) {
            column.chunks.push(chunk);
        }
        Ok(())
    }

    fn add_constant_chunk(
        &mut self,
        value: Option<&str>,
        rows: u64,
        compressor: &mut Compressor,
    ) -> Result<ValueChunk> {
        let offset = self.position + self.constant_chunks.len() as u64;
        let chunk = chunk::write_constant(value, rows as usize, compressor)?;
        self.constant_chunks.extend_from_slice(&chunk.bytes);

        Ok(ValueChunk {
            dictionary_offset: value.is_some().then_some(offset),
            data_page_offset: offset + chunk.dictionary_len as u64,
            compressed_size: chunk.bytes.len() as u64,
            uncompressed_size: chunk.uncompressed_len as u64,
            non_null_count: if value.is_some() { rows } else { 0 },
        })
    }
}

fn stored_chunk(entry: &ColumnEntry) -> ValueChunk {
    ValueChunk {
        dictionary_offset: Some(entry.range.start),
        data_page_offset: entry.range.start + entry.dictionary_len,
        compressed_size: entry.range.end - entry.range.start,
        uncompressed_size: entry.uncompressed_len,
        non_null_count: entry.non_null_count,
    }
}

/// Selects the fields to expose in the Parquet schema: those with the most non-null values. SQL names are
/// case-insensitive, so only the most frequent of names that differ in case is exposed.
fn select_exposed_fields(groups: &[RowGroupColumns]) -> Vec<&str> {
    let mut rows: BTreeMap<&str, u64> = BTreeMap::new();
    for entry in groups.iter().flat_map(RowGroupColumns::stored).filter(|e| e.source == ColumnSource::Field) {
        *rows.entry(&entry.name).or_default() += entry.non_null_count;
    }

    let mut names: Vec<(&str, u64)> = rows.into_iter().collect();
    names.sort_by_key(|(_, rows)| Reverse(*rows));
    let mut seen = BTreeSet::new();
    names.retain(|(name, _)| seen.insert(name.to_lowercase()));
    names.truncate(MAX_EXPOSED_FIELDS);

    names.sort_unstable();
    names.into_iter().map(|(name, _)| name).collect()
}
