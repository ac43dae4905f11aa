//! The schema and the properties that a table of Skald's has: written when a table is made, checked when one is read.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::{Value, json};

use super::action::{Format, Metadata, Protocol};
use crate::block::{FIELD_PREFIX, field_column};

/// The table property that marks a table as Skald's, and its value in this version.
pub(super) const FORMAT_PROPERTY: &str = "skald.format";
const FORMAT: &str = "1";
const PARTITION_COLUMN: &str = "date";

/// The oldest protocol that has what is needed, so that every Delta reader opens the table.
const PROTOCOL: Protocol = Protocol { min_reader_version: 1, min_writer_version: 2 };

/// The columns that every table has: those of a block, and the partition. All are nullable, as other writers make them; that
/// constrains no reader. The columns of fields come after them, as blocks bring them.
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

/// Most columns of fields that a table has. Further ones can only be read from its files.
const FIELDS_MAX: usize = 128;

impl Protocol {
    /// The protocol of a new table.
    pub(super) fn of_new_table() -> Self {
        PROTOCOL
    }

    /// Returns what is wrong if this version of Skald may not read or write the table.
    pub(super) fn check(&self) -> Result<(), String> {
        let (reader, writer) = (PROTOCOL.min_reader_version, PROTOCOL.min_writer_version);
        if self.min_reader_version > reader || self.min_writer_version > writer {
            return Err(format!(
                "its Delta protocol was raised to reader {} and writer {}; Skald keeps to {reader} and {writer}",
                self.min_reader_version, self.min_writer_version
            ));
        }
        Ok(())
    }
}

impl Metadata {
    /// The metadata of a new table. `log_retention_hours` is for other writers' clean-up; Skald does its own.
    pub(super) fn of_new_table(log_retention_hours: u64, now_ms: i64) -> Self {
        let properties = [
            (FORMAT_PROPERTY, FORMAT.to_owned()),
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

    /// Returns true if Skald created the table, in the format of this version.
    pub(super) fn has_known_format(&self) -> bool {
        self.configuration.get(FORMAT_PROPERTY).is_some_and(|format| format.as_deref() == Some(FORMAT))
    }

    /// Returns what is different if this is not a table of Skald's.
    pub(super) fn check(&self) -> Result<(), String> {
        match self.configuration.get(FORMAT_PROPERTY).map(Option::as_deref) {
            Some(Some(FORMAT)) => {}
            Some(other) => {
                let other = other.unwrap_or("null");
                return Err(format!(
                    "its property {FORMAT_PROPERTY} is {other:?}, this version knows {FORMAT:?}"
                ));
            }
            None => return Err(format!("it has no property {FORMAT_PROPERTY}")),
        }
        let columns = |schema| columns(schema).map_err(|e| format!("its schema can't be read: {e}"));
        let (found, expected) = (columns(&self.schema_string)?, columns(SCHEMA)?);
        let is_field = |column: &String| column.starts_with(FIELD_PREFIX) && column.ends_with(" string");
        if !found.starts_with(&expected) || !found[expected.len()..].iter().all(is_field) {
            let (found, expected) = (found.join(", "), expected.join(", "));
            return Err(format!("its columns are ({found}) where ({expected}) are expected"));
        }
        if self.partition_columns != [PARTITION_COLUMN] {
            return Err(format!(
                "it is partitioned by {:?}, not by {PARTITION_COLUMN:?}",
                self.partition_columns
            ));
        }
        Ok(())
    }

    /// Returns the metadata with columns for more fields; `None` if it has them, or as many as it can have.
    pub(super) fn with_fields<'f>(
        &self,
        fields: impl IntoIterator<Item = &'f String>,
    ) -> serde_json::Result<Option<Self>> {
        let mut fields = fields.into_iter().peekable();
        if fields.peek().is_none() {
            return Ok(None);
        }
        let mut schema: Value = serde_json::from_str(&self.schema_string)?;
        let Some(columns) = schema["fields"].as_array_mut() else { return Ok(None) };
        let most = self::columns(SCHEMA)?.len() + FIELDS_MAX;
        // SQL does not tell names apart by case.
        let name_of = |column: &Value| column["name"].as_str().unwrap_or_default().to_lowercase();
        let mut known: BTreeSet<String> = columns.iter().map(name_of).collect();
        let before = columns.len();
        for name in fields.map(|field| field_column(field)) {
            if columns.len() < most && known.insert(name.to_lowercase()) {
                columns.push(json!({"name": name, "type": "string", "nullable": true, "metadata": {}}));
            }
        }
        if columns.len() == before {
            return Ok(None);
        }
        Ok(Some(Self { schema_string: schema.to_string(), ..self.clone() }))
    }
}

/// A UUID of version 4.
fn random_uuid() -> String {
    let (high, low) = (skald_runtime::random(), skald_runtime::random());
    let (time, version) = (high >> 16, 0x4000 | high & 0x0fff);
    let (variant, node) = (0x8000 | low >> 48 & 0x3fff, low & 0xffff_ffff_ffff);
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

/// The names and types of a schema's columns, without the comments and settings that other writers may attach.
fn columns(schema: &str) -> serde_json::Result<Vec<String>> {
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

    #[test]
    fn a_new_table_passes_its_own_check_and_others_are_told_what_differs() {
        let metadata = Metadata::of_new_table(24, 1);
        metadata.check().unwrap();
        let schema_string =
            SCHEMA.replace("\"name\":\"line\",\"type\":\"string\"", "\"name\":\"line\",\"type\":\"binary\"");
        let reason = Metadata { schema_string, ..metadata.clone() }.check().unwrap_err();
        assert!(reason.contains("line binary, metadata map<string, string>, date date) where ("), "{reason}");
        let commented = SCHEMA.replace("\"metadata\":{}", "\"metadata\":{\"comment\":\"c\"}");
        Metadata { schema_string: commented, ..metadata }.check().unwrap();
    }

    #[test]
    fn fields_become_columns_once_and_not_without_end() {
        let metadata = Metadata::of_new_table(24, 1);
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        assert_eq!(metadata.with_fields(&names(&[])).unwrap(), None);
        let more = metadata.with_fields(&names(&["status", "Status", "level"])).unwrap().unwrap();
        more.check().unwrap();
        assert_eq!(columns(&more.schema_string).unwrap()[7..], ["field_status string", "field_level string"]);
        assert_eq!(Metadata { schema_string: metadata.schema_string.clone(), ..more.clone() }, metadata);
        assert_eq!(more.with_fields(&names(&["level", "STATUS"])).unwrap(), None);
        let many: Vec<String> = (0..1000).map(|n| format!("f{n}")).collect();
        let most = more.with_fields(&many).unwrap().unwrap();
        assert_eq!(columns(&most.schema_string).unwrap().len(), 7 + FIELDS_MAX);
        let foreign = more.schema_string.replace("field_level", "level");
        assert!(Metadata { schema_string: foreign, ..more }.check().is_err());
    }

    #[test]
    fn ids_of_tables_are_random_uuids() {
        let id = random_uuid();
        let lengths: Vec<usize> = id.split('-').map(str::len).collect();
        assert_eq!(lengths, [8, 4, 4, 4, 12]);
        assert_eq!(id.as_bytes()[14], b'4');
        assert!(b"89ab".contains(&id.as_bytes()[19]), "{id}");
        assert_ne!(id, random_uuid());
    }
}
