//! Converts a block of the format versions 1 and 2 to the current one.
//!
//! Those blocks have every entry in the six fixed columns, and all their structured metadata in the map. They are
//! therefore read as plain Parquet, and their own indexes are ignored.

use std::collections::BTreeMap;
use std::str;

use bytes::Bytes;
use parquet::data_type::{ByteArray, ByteArrayType, DataType, Int32Type, Int64Type};
use parquet::file::reader::{FileReader as _, RowGroupReader, SerializedFileReader};
use skald_model::{Labels, StreamId, Timestamp};

use super::error::{Result, corrupt};
use super::merge::{MergedBlock, StreamIdBounds};
use super::{BlockOptions, BlockSummary, BlockWriter, FieldOptions};

/// The positions of the leaf columns.
const TIMESTAMP: usize = 0;
const NANOS: usize = 1;
const STREAM_ID: usize = 2;
const LABELS: usize = 3;
const LINE: usize = 4;
const METADATA_KEY: usize = 5;
const METADATA_VALUE: usize = 6;

const NANOS_PER_MICRO: i64 = 1000;
/// How many rows are decoded at once.
const BATCH_ROWS: usize = 1024;

/// A block in the current format.
pub(crate) struct Converted {
    pub(crate) file: Vec<u8>,
    pub(crate) block: MergedBlock,
}

struct Converter {
    writer: BlockWriter<Vec<u8>>,
    /// The labels of the current stream as they are stored, and its ID.
    stream: Option<(ByteArray, i64)>,
    stream_ids: StreamIdBounds,
}

/// Reads one leaf column in batches.
struct Column<T: DataType> {
    reader: parquet::column::reader::ColumnReaderImpl<T>,
    values: Vec<T::T>,
    definition_levels: Vec<i16>,
    repetition_levels: Vec<i16>,
}

/// Writes the entries of the outdated block `file` anew.
///
/// # Errors
/// Fails if the file is malformed, or if its entries are not those that `summary` describes.
pub(crate) fn convert(
    file: Bytes,
    summary: Option<&BlockSummary>,
    options: &BlockOptions,
    fields: Option<FieldOptions>,
) -> Result<Converted> {
    if summary.and_then(|summary| summary.crc32).is_some_and(|expected| expected != crc32fast::hash(&file)) {
        return Err(corrupt("file", "checksum mismatch"));
    }

    let mut writer = BlockWriter::new(options)?;
    if let Some(fields) = fields {
        writer.enable_field_columns(fields);
    }
    let mut converter = Converter { writer, stream: None, stream_ids: StreamIdBounds::default() };
    let reader = SerializedFileReader::new(file)?;
    for group in 0..reader.num_row_groups() {
        converter.add_row_group(&*reader.get_row_group(group)?)?;
    }

    // Version 1 has no checksum of the file. The digest covers the times, lines and metadata.
    let finished = converter.writer.finish()?;
    let found = &finished.summary;
    if summary.is_some_and(|summary| found.digest != summary.digest || found.streams != summary.streams) {
        return Err(corrupt("file", "the rows do not match the Delta log"));
    }
    let stream_ids = converter.stream_ids.min_max();
    Ok(Converted {
        file: finished.output,
        block: MergedBlock { summary: finished.summary, stream_ids, pushes: None },
    })
}

impl Converter {
    fn add_row_group(&mut self, group: &dyn RowGroupReader) -> Result<()> {
        let mut micros = Column::<Int64Type>::open(group, TIMESTAMP)?;
        let mut nanos = Column::<Int32Type>::open(group, NANOS)?;
        let mut ids = Column::<Int64Type>::open(group, STREAM_ID)?;
        let mut labels = Column::<ByteArrayType>::open(group, LABELS)?;
        let mut lines = Column::<ByteArrayType>::open(group, LINE)?;
        let mut keys = Column::<ByteArrayType>::open(group, METADATA_KEY)?;
        let mut values = Column::<ByteArrayType>::open(group, METADATA_VALUE)?;

        let mut remaining = usize::try_from(group.metadata().num_rows()).unwrap_or_default();
        while remaining > 0 {
            let rows = remaining.min(BATCH_ROWS);
            remaining -= rows;

            let micros = micros.read_required(rows)?;
            let nanos = nanos.read_required(rows)?;
            let ids = ids.read_required(rows)?;
            let labels = labels.read_required(rows)?;
            let lines = lines.read_required(rows)?;
            keys.read(rows)?;
            values.read(rows)?;
            let max_level = group.metadata().column(METADATA_KEY).column_descr().max_def_level();
            let metadata = maps(&keys, &values.values, max_level)?;

            for (row, metadata) in metadata.iter().enumerate().take(rows) {
                self.select_stream(&labels[row], ids[row])?;
                let timestamp: Timestamp =
                    micros[row].saturating_mul(NANOS_PER_MICRO).saturating_add(nanos[row].into());
                self.writer.add_row(timestamp, text(&lines[row])?.as_bytes(), metadata.as_ref())?;
            }
        }
        Ok(())
    }

    fn select_stream(&mut self, json: &ByteArray, id: i64) -> Result<()> {
        if self.stream.as_ref().is_some_and(|(labels, current)| *current == id && labels == json) {
            return Ok(());
        }

        let pairs: BTreeMap<String, String> =
            serde_json::from_slice(json.data()).map_err(|error| corrupt("labels", error.to_string()))?;
        let labels = Labels::from_pairs(pairs.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        let stream_id = StreamId(id.cast_unsigned());
        self.writer.begin_stream(&labels, stream_id)?;
        self.stream_ids.add(stream_id);
        self.stream = Some((json.clone(), id));
        Ok(())
    }
}

/// Assembles the map of each row. A key is present where its definition level is `max_level`.
fn maps(keys: &Column<ByteArrayType>, values: &[ByteArray], max_level: i16) -> Result<Vec<Labels>> {
    if keys.values.len() != values.len() {
        return Err(corrupt("metadata", "a key has no value"));
    }

    let mut pairs = keys.values.iter().zip(values);
    let levels: Vec<_> = keys.repetition_levels.iter().zip(&keys.definition_levels).collect();
    let rows = levels.chunk_by(|_, (repetition, _)| **repetition != 0);
    rows.map(|row| {
        let count = row.iter().filter(|(_, definition)| **definition == max_level).count();
        let pairs = pairs.by_ref().take(count).map(|(key, value)| Ok((text(key)?, text(value)?)));
        Ok(Labels::from_pairs(pairs.collect::<Result<Vec<_>>>()?))
    })
    .collect()
}

fn text(value: &ByteArray) -> Result<&str> {
    str::from_utf8(value.data()).map_err(|error| corrupt("text", error.to_string()))
}

impl<T: DataType> Column<T> {
    fn open(group: &dyn RowGroupReader, index: usize) -> Result<Self> {
        let reader = (index < group.num_columns()).then(|| group.get_column_reader(index)).transpose()?;
        let reader = reader.and_then(T::get_column_reader);
        let reader = reader.ok_or_else(|| corrupt("footer", format!("column {index} is missing")))?;
        Ok(Self { reader, values: Vec::new(), definition_levels: Vec::new(), repetition_levels: Vec::new() })
    }

    fn read(&mut self, rows: usize) -> Result<()> {
        let Self { reader, values, definition_levels, repetition_levels } = self;
        values.clear();
        definition_levels.clear();
        repetition_levels.clear();

        let (read, ..) =
            reader.read_records(rows, Some(definition_levels), Some(repetition_levels), values)?;
        if read == rows { Ok(()) } else { Err(corrupt("column", "too few rows")) }
    }

    /// Reads a column that has one value in each row.
    fn read_required(&mut self, rows: usize) -> Result<&[T::T]> {
        self.read(rows)?;
        if self.values.len() == rows {
            Ok(&self.values)
        } else {
            Err(corrupt("column", "a value is missing"))
        }
    }
}
