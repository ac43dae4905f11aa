//! Parquet encoding of query responses.
//!
//! The columns match Loki's: `timestamp`, `labels` (a map), and either `line` or `value`.

use std::sync::Arc;

use parquet::basic::{Compression, ZstdLevel};
use parquet::data_type::{ByteArray, ByteArrayType, DataType, DoubleType, Int64Type};
use parquet::errors::{ParquetError, Result};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::parser::parse_message_type;
use skald_model::{Labels, ResultCells, ResultRows};

/// Streaming Parquet writer for one query response. Buffers one row group at a time.
pub struct ParquetResponseWriter {
    writer: SerializedFileWriter<Vec<u8>>,
}

impl ParquetResponseWriter {
    /// Creates a writer. The third column is `line` if `has_lines` is set, and `value` otherwise.
    ///
    /// # Errors
    /// Fails only if the `parquet` crate rejects the schema.
    pub fn new(has_lines: bool) -> Result<Self> {
        let last_column = if has_lines { "required binary line (STRING);" } else { "required double value;" };
        let schema = format!(
            "message answer {{
               required int64 timestamp (TIMESTAMP(NANOS,true));
               required group labels (MAP) {{
                 repeated group key_value {{ required binary key (STRING); required binary value (STRING); }}
               }}
               {last_column}
             }}"
        );

        let compression = Compression::ZSTD(ZstdLevel::try_new(1)?);
        let properties = WriterProperties::builder().set_compression(compression).build();
        let schema = Arc::new(parse_message_type(&schema)?);
        Ok(Self { writer: SerializedFileWriter::new(Vec::new(), schema, Arc::new(properties))? })
    }

    /// Writes `rows` as one row group and returns the next chunk of the file.
    ///
    /// # Errors
    /// Fails if the rows contain lines but the schema has a `value` column, or vice versa.
    pub fn write_rows(&mut self, rows: &ResultRows) -> Result<Vec<u8>> {
        let mut group = self.writer.next_row_group()?;
        write_column::<Int64Type>(&mut group, &rows.times, None)?;
        write_labels(&mut group, &rows.labels)?;
        match &rows.cells {
            ResultCells::Lines(lines) => {
                let lines: Vec<ByteArray> = lines.iter().map(|line| line.clone().into()).collect();
                write_column::<ByteArrayType>(&mut group, &lines, None)?;
            }
            ResultCells::Values(values) => write_column::<DoubleType>(&mut group, values, None)?,
        }

        group.close()?;
        Ok(std::mem::take(self.writer.inner_mut()))
    }

    /// Writes the footer and returns the final chunk of the file.
    ///
    /// # Errors
    /// Propagates errors from the `parquet` crate.
    pub fn finish(self) -> Result<Vec<u8>> {
        self.writer.into_inner()
    }
}

/// Parquet definition and repetition levels, which assign nested values to rows.
struct Levels {
    definition: Vec<i16>,
    repetition: Vec<i16>,
}

fn write_column<T: DataType>(
    group: &mut SerializedRowGroupWriter<'_, Vec<u8>>,
    values: &[T::T],
    levels: Option<&Levels>,
) -> Result<()> {
    let mut column =
        group.next_column()?.ok_or_else(|| ParquetError::General("schema has too few columns".into()))?;
    let definition = levels.map(|levels| &levels.definition[..]);
    let repetition = levels.map(|levels| &levels.repetition[..]);
    column.typed::<T>().write_batch(values, definition, repetition)?;
    column.close()
}

fn write_labels(group: &mut SerializedRowGroupWriter<'_, Vec<u8>>, labels: &[Labels]) -> Result<()> {
    let pairs = labels.iter().map(Labels::len).sum();
    let mut names = Vec::with_capacity(pairs);
    let mut values = Vec::with_capacity(pairs);
    let mut levels = Levels { definition: Vec::with_capacity(pairs), repetition: Vec::with_capacity(pairs) };

    for set in labels {
        for (i, (name, value)) in set.iter().enumerate() {
            names.push(ByteArray::from(name));
            values.push(ByteArray::from(value));
            // Definition level 1 marks a pair, and 0 an empty map.
            levels.definition.push(1);
            // Repetition level 0 starts a row.
            levels.repetition.push(if i == 0 { 0 } else { 1 });
        }
        if set.is_empty() {
            levels.definition.push(0);
            levels.repetition.push(0);
        }
    }

    write_column::<ByteArrayType>(group, &names, Some(&levels))?;
    write_column::<ByteArrayType>(group, &values, Some(&levels))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use parquet::file::reader::{FileReader as _, SerializedFileReader};

    #[test]
    fn rows_round_trip() {
        let labels = || vec![Labels::from_pairs([("app", "a"), ("env", "b")]), Labels::empty()];
        let lines = ResultCells::Lines(vec!["x".into(), "ü\n".into()]);
        for (cells, first, second) in [
            (lines, r#"line: "x""#, "line: \"ü\n\""),
            (ResultCells::Values(vec![0.5, 2.5]), "value: 0.5", "value: 2.5"),
        ] {
            let mut file = ParquetResponseWriter::new(matches!(cells, ResultCells::Lines(_))).unwrap();
            let rows = ResultRows { times: vec![7, 1_768_456_800_000_000_001], labels: labels(), cells };
            let mut written = file.write_rows(&rows).unwrap();
            written.extend(file.write_rows(&rows).unwrap());
            written.extend(file.finish().unwrap());
            let reader = SerializedFileReader::new(Bytes::from(written)).unwrap();
            let read: Vec<String> =
                reader.get_row_iter(None).unwrap().map(|row| row.unwrap().to_string()).collect();
            assert_eq!(read.len(), 4);
            assert!(read[0].contains(r#"labels: {"app" -> "a", "env" -> "b"}"#), "{}", read[0]);
            assert!(read[0].contains(first) && read[3].contains(second), "{read:?}");
            assert!(read[3].contains("labels: {}") && read[3].contains("1768456800000000001"), "{}", read[3]);
        }
    }
}
