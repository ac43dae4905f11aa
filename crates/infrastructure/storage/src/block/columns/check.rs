//! Verifies the value columns of a row group against its lines and structured metadata.
//!
//! A value column is a copy of one structured metadata name or one parsed field, so it must agree with every
//! row.

use skald_model::{ColumnBatch, ColumnSource, FieldReader, FieldReaderFactory, FieldValues, LabelsRef};

use super::{RowGroupColumns, corrupt_columns};
use crate::block::error::{Error, Result};
use crate::block::fetched::FetchedBytes;
use crate::block::page::Decompressor;

/// Compares the rows of a row group with its columns, in order.
pub(crate) struct ColumnVerifier<'a> {
    columns: &'a RowGroupColumns,
    /// The decoded columns.
    batch: ColumnBatch,
    reader: Box<dyn FieldReader>,
    values: FieldValues,
    next_row: u32,
}

/// A value that a row has according to its line or structured metadata.
struct ExpectedValue<'a> {
    source: ColumnSource,
    name: &'a str,
    value: &'a [u8],
}

impl<'a> ColumnVerifier<'a> {
    /// Decodes the columns of a row group with `rows` rows. `fetched` must contain them.
    pub(crate) fn new(
        columns: &'a RowGroupColumns,
        rows: usize,
        fetched: &FetchedBytes,
        readers: FieldReaderFactory,
    ) -> Result<Self> {
        let mut batch = ColumnBatch::default();
        let mut decompressor = Decompressor::default();
        for entry in columns.complete() {
            let column = entry.read(fetched, rows, &mut decompressor)?.unpack()?;
            batch.insert(entry.source, &entry.name, column);
        }

        Ok(Self { columns, batch, reader: (readers.0)(), values: FieldValues::default(), next_row: 0 })
    }

    /// Fails if the next row differs from the columns.
    pub(crate) fn verify_row(&mut self, line: &[u8], metadata: LabelsRef<'_>) -> Result<()> {
        let row = self.next_row;
        self.next_row += 1;

        // Parsing the line fills `self.values`, and returns the one-byte code of the line's format.
        let format = self.columns.has_fields().then(|| [self.reader.read(line, &mut self.values) as u8]);
        let mut expected = Vec::new();
        for (name, value) in metadata.iter() {
            expected.push(ExpectedValue { source: ColumnSource::Metadata, name, value: value.as_bytes() });
        }
        for (field, value) in self.values.iter() {
            let name = &self.reader.fields()[field as usize].name;
            expected.push(ExpectedValue { source: ColumnSource::Field, name, value });
        }
        if let Some(value) = &format {
            expected.push(ExpectedValue { source: ColumnSource::Format, name: "", value });
        }

        self.check_listed(&expected, row)?;
        self.check_values(&expected, row)
    }

    /// Checks that the column directory lists the names of the row. It may omit metadata names only if it says so.
    fn check_listed(&self, expected: &[ExpectedValue<'_>], row: u32) -> Result<()> {
        for &ExpectedValue { source, name, .. } in expected {
            let must_be_listed = source != ColumnSource::Metadata || self.columns.lists_all_metadata;
            if must_be_listed && self.columns.entry(source, name).is_none() {
                return Err(mismatch(source, name, row));
            }
        }
        Ok(())
    }

    /// Checks that each column has the expected value, or a null if there is none.
    fn check_values(&self, expected: &[ExpectedValue<'_>], row: u32) -> Result<()> {
        for named in &self.batch.columns {
            let found =
                expected.iter().find(|value| value.source == named.source && value.name == named.name);
            if found.map(|found| found.value) != named.column.get(row) {
                return Err(mismatch(named.source, &named.name, row));
            }
        }
        Ok(())
    }
}

fn mismatch(source: ColumnSource, name: &str, row: u32) -> Error {
    corrupt_columns(format!("{source:?} column {name:?} does not match row {row} of its row group"))
}
