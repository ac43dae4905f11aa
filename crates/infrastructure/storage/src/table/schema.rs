//! The Delta protocol versions, schema and properties of a Skald table. They are written at table creation
//! and validated on read.
//!
//! The metadata slots are the columns `metadata_1`, `metadata_2` and so on. Each holds one structured metadata
//! value, and `metadata_names` lists their names.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};

use super::action::{Format, Metadata, Protocol};
use super::error::LogError;
use crate::block::{FIELD_PREFIX, METADATA_SLOTS, SLOT_NAMES_COLUMN, field_column_name, slot_column_name};

/// The table property that identifies a Skald table. Its value is the format version.
pub(super) const FORMAT_PROPERTY: &str = "skald.format";
/// The format of a table that any Delta writer can change.
const OPEN_FORMAT: &str = "1";
/// The format of a *protected* table, which requires the [`WRITER_FEATURE`].
const PROTECTED_FORMAT: &str = "2";
/// Tells other engines for how long they can read the files of a replaced version.
const FILE_RETENTION_PROPERTY: &str = "delta.deletedFileRetentionDuration";
const PARTITION_COLUMN: &str = "date";

/// The lowest version, so that every Delta reader can open the table.
const READER_VERSION: i32 = 1;
const OPEN_WRITER_VERSION: i32 = 2;
/// The writer version that lists its features.
const FEATURE_WRITER_VERSION: i32 = 7;
/// Only Skald supports this feature, so the Delta protocol forbids other engines to write to the table.
const WRITER_FEATURE: &str = "skaldBlocks";

/// The base schema: the block columns and the partition column. All are nullable, as with other Delta
/// writers. Schema evolution appends the metadata slots with the first commit, and field columns when blocks
/// introduce them. Those hold values that the `json` and `logfmt` stages extract.
const SCHEMA: &str = concat!(
    r#"{"type":"struct","fields":["#,
    r#"{"name":"timestamp","type":"timestamp","nullable":true,"metadata":{}},"#,
    r#"{"name":"nanos","type":"integer","nullable":true,"metadata":{}},"#,
    r#"{"name":"stream_id","type":"long","nullable":true,"metadata":{}},"#,
    r#"{"name":"labels","type":"string","nullable":true,"metadata":{}},"#,
    r#"{"name":"line","type":"string","nullable":true,"metadata":{}},"#,
    r#"{"name":"metadata","type":{"type":"map","keyType":"string","valueType":"string","valueContainsNull":true},"nullable":true,"metadata":{}},"#,
    r#"{"name":"date","type":"date","nullable":true,"metadata":{}}]}"#,
);

/// Maximum number of field columns in the table schema. Additional ones are only readable directly from the
/// Parquet files.
const MAX_FIELDS: usize = 128;

impl Protocol {
    fn open() -> Self {
        Self {
            min_reader_version: READER_VERSION,
            min_writer_version: OPEN_WRITER_VERSION,
            writer_features: None,
        }
    }

    fn protected() -> Self {
        let writer_features = Some(vec![WRITER_FEATURE.to_owned()]);
        Self {
            min_reader_version: READER_VERSION,
            min_writer_version: FEATURE_WRITER_VERSION,
            writer_features,
        }
    }

    /// Checks that this version of Skald can read and write the table.
    pub(super) fn validate(&self) -> Result<(), LogError> {
        let reader = self.min_reader_version;
        let writer = self.min_writer_version;
        if (reader <= READER_VERSION && writer <= OPEN_WRITER_VERSION) || *self == Self::protected() {
            return Ok(());
        }
        Err(LogError::Foreign(format!(
            "unsupported Delta protocol: reader {reader} and writer {writer}, expected reader {READER_VERSION} and \
             no writer feature but {WRITER_FEATURE}"
        )))
    }
}

impl Metadata {
    /// Creates the metadata of a new table. `log_retention` only affects other writers; Skald cleans up the log
    /// itself.
    pub(super) fn for_new_table(log_retention: Duration, now_ms: i64) -> Self {
        let log_retention_hours = log_retention.as_secs() / 3600;
        let properties = [
            (FORMAT_PROPERTY, OPEN_FORMAT.to_owned()),
            // Statistics cover only `timestamp`, `nanos` and `stream_id`.
            ("delta.dataSkippingNumIndexedCols", "3".to_owned()),
            ("delta.logRetentionDuration", format!("interval {log_retention_hours} hours")),
            ("delta.enableExpiredLogCleanup", "false".to_owned()),
        ];

        Self {
            id: random_uuid(),
            name: None,
            description: None,
            format: Format::default(),
            schema_string: SCHEMA.to_owned(),
            partition_columns: vec![PARTITION_COLUMN.to_owned()],
            created_time: Some(now_ms),
            configuration: properties.map(|(name, value)| (name.to_owned(), Some(value))).into(),
        }
    }

    /// Returns the metadata of the table once it is protected, and keeps replaced files for `file_retention`.
    pub(super) fn protected(mut self, file_retention: Duration) -> Self {
        let interval = match file_retention.as_secs() {
            seconds if seconds.is_multiple_of(3600) => format!("interval {} hours", seconds / 3600),
            seconds => format!("interval {seconds} seconds"),
        };
        self.configuration.insert(FORMAT_PROPERTY.to_owned(), Some(PROTECTED_FORMAT.to_owned()));
        self.configuration.insert(FILE_RETENTION_PROPERTY.to_owned(), Some(interval));
        self
    }

    /// Returns the protocol that goes with the format. Whatever keeps the metadata thus keeps the protection.
    pub(super) fn protocol(&self) -> Protocol {
        if self.format() == Some(PROTECTED_FORMAT) { Protocol::protected() } else { Protocol::open() }
    }

    /// Returns true if Skald created the table and this version supports its format.
    pub(super) fn has_known_format(&self) -> bool {
        matches!(self.format(), Some(OPEN_FORMAT | PROTECTED_FORMAT))
    }

    fn format(&self) -> Option<&str> {
        self.configuration.get(FORMAT_PROPERTY)?.as_deref()
    }

    /// Checks the format property, schema and partitioning. The error describes the first mismatch.
    pub(super) fn validate(&self) -> Result<(), LogError> {
        let Some(format) = self.configuration.get(FORMAT_PROPERTY) else {
            return Err(LogError::Foreign(format!("missing table property {FORMAT_PROPERTY}")));
        };
        let format = format.as_deref().unwrap_or("null");
        if !self.has_known_format() {
            let reason = format!(
                "unsupported {FORMAT_PROPERTY}: expected {OPEN_FORMAT:?} or {PROTECTED_FORMAT:?}, got {format:?}"
            );
            return Err(LogError::UnsupportedFormat(reason));
        }

        let unparsable = |error| LogError::Foreign(format!("failed to parse schema: {error}"));
        let found = describe_columns(&self.schema_string).map_err(unparsable)?;
        let expected = describe_columns(SCHEMA).map_err(unparsable)?;
        let added = found.strip_prefix(&expected[..]);
        if !added.is_some_and(|added| added.iter().all(|column| is_value_column(column))) {
            let reason =
                format!("invalid columns: expected ({}), got ({})", expected.join(", "), found.join(", "));
            return Err(LogError::Foreign(reason));
        }

        if self.partition_columns != [PARTITION_COLUMN] {
            let found = &self.partition_columns;
            let reason = format!("invalid partition columns: expected {PARTITION_COLUMN:?}, got {found:?}");
            return Err(LogError::Foreign(reason));
        }
        Ok(())
    }

    /// Returns `false` for the base schema, which the first commit extends.
    fn has_slots(&self) -> bool {
        self.schema_string.contains(&format!("\"{SLOT_NAMES_COLUMN}\""))
    }

    /// Returns the metadata with only the columns that every table has, and those of `fields`.
    pub(super) fn with_only_fields<'f>(
        &self,
        fields: impl IntoIterator<Item = &'f String>,
    ) -> serde_json::Result<Self> {
        let base = Self { schema_string: SCHEMA.to_owned(), ..self.clone() };
        Ok(base.with_fields(fields)?.unwrap_or(base))
    }

    /// Schema evolution: returns the metadata with the metadata slots, and with a column for each new field, up to
    /// [`MAX_FIELDS`]. Returns `None` if no column was added.
    pub(super) fn with_fields<'f>(
        &self,
        fields: impl IntoIterator<Item = &'f String>,
    ) -> serde_json::Result<Option<Self>> {
        let mut fields = fields.into_iter().peekable();
        if fields.peek().is_none() && self.has_slots() {
            return Ok(None);
        }

        let mut schema: Value = serde_json::from_str(&self.schema_string)?;
        let Some(columns) = schema["fields"].as_array_mut() else { return Ok(None) };
        let max_columns = describe_columns(SCHEMA)?.len() + slot_columns().count() + MAX_FIELDS;

        // SQL column names are case-insensitive.
        let names = columns.iter().map(|column| column["name"].as_str().unwrap_or_default());
        let mut existing: BTreeSet<String> = names.map(str::to_lowercase).collect();
        let before = columns.len();
        for name in slot_columns().chain(fields.map(|field| field_column_name(field))) {
            if columns.len() < max_columns && existing.insert(name.to_lowercase()) {
                columns.push(json!({"name": name, "type": "string", "nullable": true, "metadata": {}}));
            }
        }

        if columns.len() == before {
            return Ok(None);
        }
        Ok(Some(Self { schema_string: schema.to_string(), ..self.clone() }))
    }
}

fn slot_columns() -> impl Iterator<Item = String> {
    std::iter::once(SLOT_NAMES_COLUMN.to_owned()).chain((0..METADATA_SLOTS).map(slot_column_name))
}

/// Returns `true` if `column`, given as `<name> <type>`, may follow the base schema.
fn is_value_column(column: &str) -> bool {
    let Some(name) = column.strip_suffix(" string") else { return false };
    name.starts_with(FIELD_PREFIX) || slot_columns().any(|slot| slot == name)
}

/// Generates a version 4 UUID (RFC 9562).
fn random_uuid() -> String {
    let high = skald_runtime::random();
    let low = skald_runtime::random();
    // All bits are random except the version (4) and the variant (binary 10).
    let time = high >> 16;
    let version = 0x4000 | high & 0x0fff;
    let variant = 0x8000 | low >> 48 & 0x3fff;
    let node = low & 0xffff_ffff_ffff;
    format!("{:08x}-{:04x}-{version:04x}-{variant:04x}-{node:012x}", time >> 16, time & 0xffff)
}

#[derive(Deserialize)]
struct Schema {
    fields: Vec<Column>,
}

#[derive(Deserialize)]
struct Column {
    name: String,
    #[serde(rename = "type")]
    kind: Value,
}

/// Returns each column as `<name> <type>`, ignoring column metadata that other writers may attach.
fn describe_columns(schema: &str) -> serde_json::Result<Vec<String>> {
    let Schema { fields } = serde_json::from_str(schema)?;
    Ok(fields.iter().map(|column| format!("{} {}", column.name, type_name(&column.kind))).collect())
}

fn type_name(kind: &Value) -> String {
    match (kind.as_str(), kind["type"].as_str()) {
        (Some(name), _) => name.to_owned(),
        (_, Some("map")) => {
            format!("map<{}, {}>", type_name(&kind["keyType"]), type_name(&kind["valueType"]))
        }
        _ => kind.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG_RETENTION: Duration = Duration::from_secs(24 * 3600);

    #[test]
    fn validates_schema_and_reports_mismatch() {
        let metadata = Metadata::for_new_table(LOG_RETENTION, 1);
        metadata.validate().unwrap();
        let schema_string =
            SCHEMA.replace("\"name\":\"line\",\"type\":\"string\"", "\"name\":\"line\",\"type\":\"binary\"");
        let result = Metadata { schema_string, ..metadata.clone() }.validate();
        let Err(LogError::Foreign(reason)) = result else { panic!("{result:?}") };
        assert!(reason.contains("line binary, metadata map<string, string>, date date)"), "{reason}");
        let commented = SCHEMA.replace("\"metadata\":{}", "\"metadata\":{\"comment\":\"c\"}");
        Metadata { schema_string: commented, ..metadata }.validate().unwrap();
    }

    #[test]
    fn deduplicates_and_caps_field_columns() {
        let metadata = Metadata::for_new_table(LOG_RETENTION, 1).with_fields([]).unwrap().unwrap();
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        assert_eq!(metadata.with_fields(&names(&[])).unwrap(), None);
        let extended = metadata.with_fields(&names(&["status", "Status", "level"])).unwrap().unwrap();
        extended.validate().unwrap();
        assert_eq!(
            describe_columns(&extended.schema_string).unwrap()[32..],
            ["field_status string", "field_level string"]
        );
        assert_eq!(Metadata { schema_string: metadata.schema_string.clone(), ..extended.clone() }, metadata);
        assert_eq!(extended.with_fields(&names(&["level", "STATUS"])).unwrap(), None);
        let many: Vec<String> = (0..1000).map(|n| format!("f{n}")).collect();
        let capped = extended.with_fields(&many).unwrap().unwrap();
        assert_eq!(describe_columns(&capped.schema_string).unwrap().len(), 32 + MAX_FIELDS);
        let foreign = extended.schema_string.replace("field_level", "level");
        assert!(Metadata { schema_string: foreign, ..extended }.validate().is_err());
    }

    #[test]
    fn table_ids_are_v4_uuids() {
        let id = random_uuid();
        let lengths: Vec<usize> = id.split('-').map(str::len).collect();
        assert_eq!(lengths, [8, 4, 4, 4, 12]);
        assert_eq!(id.as_bytes()[14], b'4');
        assert!(b"89ab".contains(&id.as_bytes()[19]), "{id}");
        assert_ne!(id, random_uuid());
    }
}
