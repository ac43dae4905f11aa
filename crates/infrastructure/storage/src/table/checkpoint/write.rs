//! Writes Delta actions as the rows of a Parquet checkpoint file.
//!
//! An action is serialized to JSON and then *shredded*: the schema is walked depth-first, and each leaf field appends
//! its value, or a null, to its own column.

use std::sync::Arc;

use parquet::basic::{Compression, Repetition};
use parquet::column::writer::{ColumnWriter, ColumnWriterImpl};
use parquet::data_type::DataType;
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use parquet::schema::types::Type;
use serde_json::Value;

use crate::table::action::Action;

/// The checkpoint schema, as defined by the Delta protocol.
const SCHEMA: &str = "
message checkpoint {
  optional group txn {
    required binary appId (STRING);
    required int64 version;
    optional int64 lastUpdated;
  }
  optional group add {
    required binary path (STRING);
    required group partitionValues (MAP) {
      repeated group key_value { required binary key (STRING); optional binary value (STRING); }
    }
    required int64 size;
    required int64 modificationTime;
    required boolean dataChange;
    optional binary stats (STRING);
    optional group tags (MAP) {
      repeated group key_value { required binary key (STRING); optional binary value (STRING); }
    }
  }
  optional group remove {
    required binary path (STRING);
    optional int64 deletionTimestamp;
    required boolean dataChange;
    optional boolean extendedFileMetadata;
    optional group partitionValues (MAP) {
      repeated group key_value { required binary key (STRING); optional binary value (STRING); }
    }
    optional int64 size;
  }
  optional group metaData {
    required binary id (STRING);
    optional binary name (STRING);
    optional binary description (STRING);
    required group format {
      required binary provider (STRING);
      required group options (MAP) {
        repeated group key_value { required binary key (STRING); optional binary value (STRING); }
      }
    }
    required binary schemaString (STRING);
    required group partitionColumns (LIST) {
      repeated group list { required binary element (STRING); }
    }
    optional int64 createdTime;
    required group configuration (MAP) {
      repeated group key_value { required binary key (STRING); optional binary value (STRING); }
    }
  }
  optional group protocol {
    required int32 minReaderVersion;
    required int32 minWriterVersion;
    optional group readerFeatures (LIST) {
      repeated group list { required binary element (STRING); }
    }
    optional group writerFeatures (LIST) {
      repeated group list { required binary element (STRING); }
    }
  }
}";

/// String bytes buffered per row group. Writers and readers hold about one row group in memory.
const ROW_GROUP_BYTES: usize = 8 << 20;

/// Parses the checkpoint schema.
pub(super) fn schema() -> Result<Type> {
    parse_message_type(SCHEMA)
}

/// Streaming checkpoint writer. Buffers the compressed file and one uncompressed row group.
pub(super) struct ActionWriter {
    file: SerializedFileWriter<Vec<u8>>,
    schema: Arc<Type>,
    columns: Vec<Column>,
    /// String bytes buffered in `columns`.
    buffered_bytes: usize,
}

impl ActionWriter {
    pub(super) fn new() -> Result<Self> {
        let schema = Arc::new(schema()?);
        let checksum = KeyValue::new("skald.checksum".to_owned(), crate::checksum::unsealed_field());
        let properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(Default::default()))
            // Omit the page index. This file may be embedded in a larger checkpoint, where its offsets would be wrong.
            .set_statistics_enabled(EnabledStatistics::Chunk)
            .set_offset_index_disabled(true)
            .set_key_value_metadata(Some(vec![checksum]))
            .build();

        let file = SerializedFileWriter::new(Vec::new(), Arc::clone(&schema), Arc::new(properties))?;
        let columns = vec![Column::default(); file.schema_descr().num_columns()];
        Ok(Self { file, schema, columns, buffered_bytes: 0 })
    }

    /// Appends `action` as a row.
    pub(super) fn write(&mut self, action: &Action) -> Result<()> {
        let row = serde_json::to_value(action).map_err(|e| ParquetError::External(Box::new(e)))?;
        let mut shredder = Shredder { columns: &mut self.columns, string_bytes: 0 };
        shredder.shred_fields(&self.schema, row, 0, Levels::default())?;
        self.buffered_bytes += shredder.string_bytes;
        if self.buffered_bytes >= ROW_GROUP_BYTES {
            self.flush_row_group()?;
        }
        Ok(())
    }

    /// Flushes the last row group and returns the encoded file.
    pub(super) fn finish(mut self) -> Result<Vec<u8>> {
        self.flush_row_group()?;
        self.file.into_inner()
    }

    fn flush_row_group(&mut self) -> Result<()> {
        self.buffered_bytes = 0;
        let mut group = self.file.next_row_group()?;
        for column in &mut self.columns {
            let Some(mut writer) = group.next_column()? else { break };
            std::mem::take(column).write(writer.untyped())?;
            writer.close()?;
        }
        group.close()?;
        Ok(())
    }
}

/// The buffered values of a leaf column, with their definition and repetition levels.
#[derive(Clone, Default)]
struct Column {
    values: Vec<Value>,
    definition_levels: Vec<i16>,
    repetition_levels: Vec<i16>,
}

impl Column {
    fn write(self, writer: &mut ColumnWriter<'_>) -> Result<()> {
        match writer {
            ColumnWriter::BoolColumnWriter(writer) => self.write_as(writer, Value::as_bool),
            ColumnWriter::Int32ColumnWriter(writer) => self.write_as(writer, |n| Some(n.as_i64()? as i32)),
            ColumnWriter::Int64ColumnWriter(writer) => self.write_as(writer, Value::as_i64),
            ColumnWriter::ByteArrayColumnWriter(writer) => {
                self.write_as(writer, |s| s.as_str().map(Into::into))
            }
            _ => Err(ParquetError::NYI("a column of this type".to_owned())),
        }
    }

    fn write_as<T: DataType>(
        self,
        writer: &mut ColumnWriterImpl<'_, T>,
        convert: fn(&Value) -> Option<T::T>,
    ) -> Result<()> {
        let invalid =
            |value| ParquetError::General(format!("invalid value for {}: {value}", T::get_physical_type()));
        let values = self.values.into_iter().map(|value| convert(&value).ok_or_else(|| invalid(value)));
        let values = values.collect::<Result<Vec<_>>>()?;
        writer.write_batch(&values, Some(&self.definition_levels), Some(&self.repetition_levels))?;
        Ok(())
    }
}

/// The Parquet (Dremel) levels of a value, which encode its position in a nested row.
#[derive(Clone, Copy, Default)]
struct Levels {
    /// The number of optional and repeated fields in the value's path that are present.
    definition: i16,
    /// The depth of the repeated field in which this value starts a new element; 0 if it starts a new row.
    repetition: i16,
    /// The number of repeated fields in the value's path.
    depth: i16,
}

/// Shreds a JSON row into leaf columns. Each method writes to the columns starting at `index` and
/// returns the index of the next column.
struct Shredder<'a> {
    columns: &'a mut [Column],
    string_bytes: usize,
}

impl Shredder<'_> {
    /// Shreds the fields of a non-null group.
    fn shred_fields(
        &mut self,
        group: &Type,
        value: Value,
        mut index: usize,
        levels: Levels,
    ) -> Result<usize> {
        let mut fields = match value {
            Value::Object(fields) => fields,
            other => {
                let name = group.name();
                return Err(ParquetError::General(format!("invalid value for group {name}: {other}")));
            }
        };

        for field in group.get_fields() {
            let value = fields.remove(field.name()).filter(|value| !value.is_null());
            index = self.shred(field, value, index, levels)?;
        }
        Ok(index)
    }

    /// Shreds one field of a non-null group.
    fn shred(
        &mut self,
        field: &Type,
        value: Option<Value>,
        index: usize,
        mut levels: Levels,
    ) -> Result<usize> {
        let is_optional = field.get_basic_info().repetition() == Repetition::OPTIONAL;
        let value = match value {
            Some(value) => value,
            None if is_optional => return Ok(self.shred_null(field, index, levels)),
            None => return Err(ParquetError::General(format!("field {} is missing", field.name()))),
        };
        if is_optional {
            levels.definition += 1;
        }

        if field.is_primitive() {
            if let Value::String(string) = &value {
                self.string_bytes += string.len();
            }
            let column = &mut self.columns[index];
            column.values.push(value);
            column.definition_levels.push(levels.definition);
            column.repetition_levels.push(levels.repetition);
            return Ok(index + 1);
        }

        // A list or map is a group with a single repeated field.
        match field.get_fields() {
            [elements] if elements.get_basic_info().repetition() == Repetition::REPEATED => {
                self.shred_elements(elements, into_elements(value), index, levels)
            }
            _ => self.shred_fields(field, value, index, levels),
        }
    }

    /// Shreds the elements of a list or map. All elements go to the same columns.
    fn shred_elements(
        &mut self,
        element: &Type,
        values: Vec<Value>,
        index: usize,
        levels: Levels,
    ) -> Result<usize> {
        if values.is_empty() {
            return Ok(self.shred_null(element, index, levels));
        }

        let definition = levels.definition + 1;
        let depth = levels.depth + 1;
        let mut end = index;
        for (n, value) in values.into_iter().enumerate() {
            let repetition = if n == 0 { levels.repetition } else { depth };
            end = self.shred_fields(element, value, index, Levels { definition, repetition, depth })?;
        }
        Ok(end)
    }

    /// Writes a null to every leaf column under `field`.
    fn shred_null(&mut self, field: &Type, index: usize, levels: Levels) -> usize {
        if field.is_primitive() {
            self.columns[index].definition_levels.push(levels.definition);
            self.columns[index].repetition_levels.push(levels.repetition);
            return index + 1;
        }
        field.get_fields().iter().fold(index, |index, field| self.shred_null(field, index, levels))
    }
}

/// Converts a JSON array or object to the repeated groups of a Parquet `LIST` (`element`) or `MAP` (`key`,
/// `value`).
fn into_elements(value: Value) -> Vec<Value> {
    match value {
        Value::Array(elements) => {
            elements.into_iter().map(|element| Value::from_iter([("element", element)])).collect()
        }
        Value::Object(entries) => entries
            .into_iter()
            .map(|(key, value)| Value::from_iter([("key", Value::String(key)), ("value", value)]))
            .collect(),
        _ => Vec::new(),
    }
}
