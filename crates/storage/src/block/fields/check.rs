//! Verifies a block's field index and field columns against its lines.

use std::ops::Range;

use skald_model::{FieldReader, FieldReaderFactory, FieldValues as _, LineFormat};

use super::column::ColumnValues;
use super::{FieldIndex, RowGroupHeader, corrupt_index};
use crate::block::error::Result;
use crate::block::fetched::FetchedBytes;
use crate::block::meta::BlockMeta;
use crate::block::page::Decompressor;

/// Parses each line again and compares the result with the field index and the field columns.
pub(crate) struct FieldVerifier {
    readers: FieldReaderFactory,
    reader: Box<dyn FieldReader>,
    decompressor: Decompressor,
    group: Option<DecodedRowGroup>,
}

/// The line formats and field columns of the current row group.
struct DecodedRowGroup {
    ordinal: usize,
    rows: Range<u32>,
    formats: Vec<u8>,
    /// In the order of the field index.
    columns: Vec<ColumnValues>,
    /// Indices of the columns whose field occurred in the current line.
    seen: Vec<usize>,
}

impl DecodedRowGroup {
    fn read(
        index: &FieldIndex,
        fetched: &FetchedBytes,
        ordinal: usize,
        rows: Range<u32>,
        decompressor: &mut Decompressor,
    ) -> Result<Self> {
        let (mut formats, mut columns) = (Vec::new(), Vec::new());
        if let Some(header) = index.header(ordinal)? {
            index.read_formats(ordinal, rows.len(), decompressor, &mut formats)?;
            for column in &header.columns {
                let bytes = fetched.get(index.column_range(ordinal, column))?;
                let num_rows = rows.len();
                columns.push(ColumnValues::read(
                    bytes,
                    column.dictionary_len,
                    num_rows,
                    0..num_rows,
                    decompressor,
                )?);
            }
        }
        Ok(Self { ordinal, rows, formats, columns, seen: Vec::new() })
    }

    /// Compares a row's field values with its line. Returns a description of the first mismatch.
    fn compare(
        &mut self,
        header: &RowGroupHeader,
        row: u32,
        line: &[u8],
        reader: &mut dyn FieldReader,
    ) -> Option<String> {
        let Self { rows, formats, columns, seen, .. } = self;
        let row = (row - rows.start) as usize;
        let mut mismatch = None;
        seen.clear();
        let format = reader.read(line, &mut |name, value| {
            let position = header.columns.iter().position(|column| column.name == name);
            let is_consistent = match position {
                // For duplicate names, the first value wins.
                Some(column) if seen.contains(&column) => true,
                Some(column) => {
                    seen.push(column);
                    let values = &columns[column];
                    values.get(values.codes[row]) == value && value.is_some()
                }
                None => !header.covers(name),
            };
            if !is_consistent {
                mismatch.get_or_insert_with(|| format!("field {name:?} does not match the line"));
            }
            true
        });
        if formats[row] != format as u8 {
            return Some(format!("line format mismatch: line parses as {format:?}"));
        }
        if !matches!(format, LineFormat::Json | LineFormat::Logfmt) {
            (mismatch, *seen) = (None, Vec::new());
        }
        let extra =
            || (0..columns.len()).find(|column| columns[*column].codes[row] > 0 && !seen.contains(column));
        let missing_field = |column: usize| format!("line has no field {:?}", header.columns[column].name);
        mismatch.or_else(|| extra().map(missing_field))
    }
}

impl FieldVerifier {
    pub(crate) fn new(readers: FieldReaderFactory) -> Self {
        Self { readers, reader: (readers.0)(), decompressor: Decompressor::default(), group: None }
    }

    /// Verifies one row. Rows must come in order, and `fetched` must contain the row group's field columns.
    ///
    /// # Errors
    /// Fails on a mismatch, or if the columns cannot be decoded.
    pub(crate) fn verify_row(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        row: u32,
        line: &[u8],
    ) -> Result<()> {
        let Some(index) = meta.field_index() else { return Ok(()) };
        let Self { readers, reader, decompressor, group } = self;
        if reader.is_full() {
            *reader = (readers.0)();
        }
        let group = match group {
            Some(group) if group.rows.contains(&row) => group,
            _ => {
                let ordinal = meta.row_group_index(row);
                let rows = meta.row_group_rows(ordinal);
                group.insert(DecodedRowGroup::read(index, fetched, ordinal, rows, decompressor)?)
            }
        };
        let Some(header) = index.header(group.ordinal)? else { return Ok(()) };
        match group.compare(header, row, line, &mut **reader) {
            Some(mismatch) => Err(corrupt_index(&format!("row {row}: {mismatch}"))),
            None => Ok(()),
        }
    }
}
