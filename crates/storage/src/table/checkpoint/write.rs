//! Writing actions as rows of a Parquet file.

use std::sync::Arc;

use parquet::basic::{Compression, Repetition, Type as PhysicalType};
use parquet::data_type::{BoolType, ByteArray, ByteArrayType, Int32Type, Int64Type};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedColumnWriter, SerializedFileWriter};
use parquet::schema::parser::parse_message_type;
use parquet::schema::types::Type;
use serde_json::Value;

use crate::table::action::Action;

/// The columns, as the Delta protocol names them.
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
  }
}";

/// Bytes of text that are gathered for one row group. Writers and readers hold about one in memory.
const ROW_GROUP_BYTES: usize = 8 << 20;

/// The schema of the file.
pub(super) fn schema() -> Result<Type> {
    parse_message_type(SCHEMA)
}

/// Writes a file action by action. Holds the file, which is compressed, and one row group.
pub(super) struct ActionWriter {
    file: SerializedFileWriter<Vec<u8>>,
    schema: Arc<Type>,
    columns: Vec<Column>,
    /// Bytes of text in `columns`.
    gathered: usize,
}

impl ActionWriter {
    /// Begins a file.
    pub(super) fn new() -> Result<Self> {
        let schema = Arc::new(schema()?);
        let checksum = KeyValue::new("skald.checksum".to_owned(), crate::checksum::unsealed_field());
        let properties = WriterProperties::builder()
            .set_compression(Compression::SNAPPY)
            .set_key_value_metadata(Some(vec![checksum]))
            .build();
        let file = SerializedFileWriter::new(Vec::new(), Arc::clone(&schema), Arc::new(properties))?;
        let columns = file.schema_descr().columns().iter().map(|c| Column::new(c.physical_type()));
        let columns = columns.collect::<Result<_>>()?;
        Ok(Self { file, schema, columns, gathered: 0 })
    }

    /// Adds a row.
    pub(super) fn write(&mut self, action: &Action) -> Result<()> {
        let row = serde_json::to_value(action).map_err(|e| ParquetError::External(Box::new(e)))?;
        let mut shredder = Shredder { columns: &mut self.columns, text_bytes: 0 };
        shredder.shred_fields(&self.schema, Some(row), 0, Levels::default())?;
        self.gathered += shredder.text_bytes;
        if self.gathered >= ROW_GROUP_BYTES {
            self.end_row_group()?;
        }
        Ok(())
    }

    /// Ends the file and returns it.
    pub(super) fn finish(mut self) -> Result<Vec<u8>> {
        self.end_row_group()?;
        self.file.into_inner()
    }

    fn end_row_group(&mut self) -> Result<()> {
        self.gathered = 0;
        let mut group = self.file.next_row_group()?;
        for column in &mut self.columns {
            let Some(mut writer) = group.next_column()? else { break };
            column.write(&mut writer)?;
            writer.close()?;
            column.clear();
        }
        group.close().map(drop)
    }
}

/// The gathered values of a column, with the levels by which Parquet tells where they belong.
struct Column {
    values: Values,
    definition_levels: Vec<i16>,
    repetition_levels: Vec<i16>,
}

enum Values {
    Bool(Vec<bool>),
    Int32(Vec<i32>),
    Int64(Vec<i64>),
    Text(Vec<ByteArray>),
}

impl Column {
    fn new(kind: PhysicalType) -> Result<Self> {
        let values = match kind {
            PhysicalType::BOOLEAN => Values::Bool(Vec::new()),
            PhysicalType::INT32 => Values::Int32(Vec::new()),
            PhysicalType::INT64 => Values::Int64(Vec::new()),
            PhysicalType::BYTE_ARRAY => Values::Text(Vec::new()),
            other => return Err(ParquetError::NYI(format!("columns of type {other}"))),
        };
        Ok(Self { values, definition_levels: Vec::new(), repetition_levels: Vec::new() })
    }

    fn push(&mut self, name: &str, value: Value) -> Result<()> {
        match (&mut self.values, value) {
            (Values::Bool(values), Value::Bool(value)) => values.push(value),
            (Values::Text(values), Value::String(value)) => values.push(value.into_bytes().into()),
            (Values::Int32(values), Value::Number(n)) => values.extend(n.as_i64().map(|n| n as i32)),
            (Values::Int64(values), Value::Number(n)) => values.extend(n.as_i64()),
            (_, value) => return Err(ParquetError::General(format!("field {name} can't be {value}"))),
        }
        Ok(())
    }

    fn write(&self, writer: &mut SerializedColumnWriter<'_>) -> Result<()> {
        let levels = (Some(&self.definition_levels[..]), Some(&self.repetition_levels[..]));
        match &self.values {
            Values::Bool(values) => writer.typed::<BoolType>().write_batch(values, levels.0, levels.1),
            Values::Int32(values) => writer.typed::<Int32Type>().write_batch(values, levels.0, levels.1),
            Values::Int64(values) => writer.typed::<Int64Type>().write_batch(values, levels.0, levels.1),
            Values::Text(values) => writer.typed::<ByteArrayType>().write_batch(values, levels.0, levels.1),
        }
        .map(drop)
    }

    fn clear(&mut self) {
        match &mut self.values {
            Values::Bool(values) => values.clear(),
            Values::Int32(values) => values.clear(),
            Values::Int64(values) => values.clear(),
            Values::Text(values) => values.clear(),
        }
        self.definition_levels.clear();
        self.repetition_levels.clear();
    }
}

/// The place of a value in a row, as Parquet's levels describe it.
#[derive(Clone, Copy, Default)]
struct Levels {
    /// Number of optional and repeated fields on the way to the value that are there.
    definition: i16,
    /// Number of the repeated field on the way that begins a new element with this value; 0 if a new row begins.
    repetition: i16,
    /// Number of repeated fields on the way.
    depth: i16,
}

/// Takes a row in its JSON form apart into columns.
struct Shredder<'a> {
    columns: &'a mut [Column],
    text_bytes: usize,
}

impl Shredder<'_> {
    /// Adds the fields of a group (`None`: the group is missing) to the columns from number `at` on. Returns the number of
    /// the column behind them, as all functions here do.
    fn shred_fields(
        &mut self,
        group: &Type,
        value: Option<Value>,
        at: usize,
        levels: Levels,
    ) -> Result<usize> {
        let mut fields = match value {
            Some(Value::Object(fields)) => Some(fields),
            Some(other) => return Err(ParquetError::General(format!("{} can't be {other}", group.name()))),
            None => None,
        };
        let mut at = at;
        for field in group.get_fields() {
            let value = fields.as_mut().and_then(|f| f.remove(field.name())).filter(|v| !v.is_null());
            at = match fields {
                Some(_) => self.shred(field, value, at, levels)?,
                None => self.shred_missing(field, at, levels),
            };
        }
        Ok(at)
    }

    /// Adds a field of a group that is there.
    fn shred(&mut self, field: &Type, value: Option<Value>, at: usize, mut levels: Levels) -> Result<usize> {
        let is_optional = field.get_basic_info().repetition() == Repetition::OPTIONAL;
        let value = match value {
            Some(value) => value,
            None if is_optional => return Ok(self.shred_missing(field, at, levels)),
            None => return Err(ParquetError::General(format!("field {} is missing", field.name()))),
        };
        levels.definition += i16::from(is_optional);
        if field.is_primitive() {
            if let Value::String(text) = &value {
                self.text_bytes += text.len();
            }
            let column = &mut self.columns[at];
            column.push(field.name(), value)?;
            column.definition_levels.push(levels.definition);
            column.repetition_levels.push(levels.repetition);
            return Ok(at + 1);
        }
        // Lists and maps have one field, which is repeated.
        match field.get_fields() {
            [elements] if elements.get_basic_info().repetition() == Repetition::REPEATED => {
                self.shred_elements(elements, elements_of(value), at, levels)
            }
            _ => self.shred_fields(field, Some(value), at, levels),
        }
    }

    fn shred_elements(
        &mut self,
        element: &Type,
        values: Vec<Value>,
        at: usize,
        levels: Levels,
    ) -> Result<usize> {
        if values.is_empty() {
            return Ok(self.shred_missing(element, at, levels));
        }
        let (definition, depth) = (levels.definition + 1, levels.depth + 1);
        let mut end = at;
        for (n, value) in values.into_iter().enumerate() {
            let repetition = if n == 0 { levels.repetition } else { depth };
            end = self.shred_fields(element, Some(value), at, Levels { definition, repetition, depth })?;
        }
        Ok(end)
    }

    /// Notes in all columns below `field` that it is missing.
    fn shred_missing(&mut self, field: &Type, at: usize, levels: Levels) -> usize {
        if field.is_primitive() {
            self.columns[at].definition_levels.push(levels.definition);
            self.columns[at].repetition_levels.push(levels.repetition);
            return at + 1;
        }
        field.get_fields().iter().fold(at, |at, field| self.shred_missing(field, at, levels))
    }
}

/// The elements of a list or a map under the names that Parquet has for their parts.
fn elements_of(value: Value) -> Vec<Value> {
    let group =
        |fields: Vec<(&str, Value)>| fields.into_iter().map(|(name, v)| (name.to_owned(), v)).collect();
    match value {
        Value::Array(elements) => {
            elements.into_iter().map(|element| group(vec![("element", element)])).collect()
        }
        Value::Object(entries) => entries
            .into_iter()
            .map(|(key, value)| group(vec![("key", Value::String(key)), ("value", value)]))
            .collect(),
        _ => Vec::new(),
    }
}
