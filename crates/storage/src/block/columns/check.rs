//! Verifies the value columns of a row group against its lines and structured metadata.
//!
//! A value column is a copy of one structured metadata name or one parsed field, so it must agree with every
//! row.

use skald_model::{
    ColumnBatch, ColumnSource, FieldReader, FieldReaderFactory, FieldValues, LabelsRef, LineFormat,
};

use super::{RowGroupColumns, corrupt_columns};
use crate::block::error::Result;
use crate::block::fetched::FetchedBytes;
use crate::block::page::Decompressor;

/// Returns a function that compares the next row of a row group with its columns. `fetched` must contain them.
///
/// # Errors
/// Fails if the columns cannot be decoded. The function fails on a mismatch.
pub(crate) fn verify_columns<'a>(
    columns: &'a RowGroupColumns,
    rows: usize,
    fetched: &FetchedBytes,
    readers: FieldReaderFactory,
) -> Result<impl FnMut(&[u8], LabelsRef<'_>) -> Result<()> + Send + use<'a>> {
    let mut batch = ColumnBatch::default();
    let mut decompressor = Decompressor::default();
    for entry in columns.complete() {
        batch.insert(entry.source, &entry.name, entry.read(fetched, rows, &mut decompressor)?.unpack()?);
    }
    let mut reader = (readers.0)();
    let mut values = FieldValues::default();
    let mut next_row = 0;
    Ok(move |line: &[u8], metadata: LabelsRef<'_>| {
        let row = next_row;
        next_row += 1;
        match find_mismatch(columns, &batch, row, line, metadata, &mut *reader, &mut values) {
            Some(name) => Err(corrupt_columns(format!("{name} does not match row {row} of its row group"))),
            None => Ok(()),
        }
    })
}

/// Returns a description of a column that differs from the row, if there is one.
fn find_mismatch(
    columns: &RowGroupColumns,
    batch: &ColumnBatch,
    row: u32,
    line: &[u8],
    metadata: LabelsRef<'_>,
    reader: &mut dyn FieldReader,
    values: &mut FieldValues,
) -> Option<String> {
    let format = columns.has_fields().then(|| reader.read(line, values));
    let format_value = [format.unwrap_or(LineFormat::Unknown) as u8];
    let fields = values
        .iter()
        .map(|(field, value)| (ColumnSource::Field, &*reader.fields()[field as usize].name, value));
    let mut expected: Vec<_> = metadata
        .iter()
        .map(|(name, value)| (ColumnSource::Metadata, name, value.as_bytes()))
        .chain(fields)
        .collect();
    expected.extend(format.map(|_| (ColumnSource::Format, "", &format_value[..])));

    let is_unlisted = |source: ColumnSource, name: &str| {
        columns.entry(source, name).is_none()
            && (source != ColumnSource::Metadata || columns.lists_all_metadata)
    };
    let unlisted =
        expected.iter().map(|(source, name, _)| (*source, *name)).find(|(s, n)| is_unlisted(*s, n));
    let different = batch.columns.iter().find(|named| {
        let value = expected.iter().find(|(source, name, _)| *source == named.source && *name == named.name);
        value.map(|(.., value)| *value) != named.column.get(row)
    });
    let (source, name) = unlisted.or(different.map(|named| (named.source, named.name.as_str())))?;
    Some(format!("{source:?} column {name:?}"))
}
