//! Reading checkpoints, whoever wrote them.

use std::sync::Arc;

use bytes::Bytes;
use parquet::errors::ParquetError;
use parquet::file::reader::{FileReader, SerializedFileReader};
use parquet::schema::types::Type;

use super::write::schema;
use crate::checksum;
use crate::table::action::{self, Action};
use crate::table::error::LogError;
use crate::table::replay::Replay;

/// The actions and their fields that a snapshot is made from.
const SNAPSHOT_FIELDS: [(&str, &[&str]); 4] = [
    ("txn", &["appId", "version"]),
    ("add", &["path", "partitionValues", "tags"]),
    (
        "metaData",
        &[
            "id",
            "name",
            "description",
            "format",
            "schemaString",
            "partitionColumns",
            "createdTime",
            "configuration",
        ],
    ),
    ("protocol", &["minReaderVersion", "minWriterVersion"]),
];

/// Reads the file of a checkpoint, or of a part of one, into `replay`. Columns that snapshots do not need are not read.
pub(in crate::table) fn read(file: Bytes, replay: &mut Replay) -> Result<(), LogError> {
    let is_read = |action: &str, field: &str| {
        SNAPSHOT_FIELDS.iter().any(|(name, fields)| *name == action && fields.contains(&field))
    };
    let has_checksum = checksum::verify(&file, replay.changes.version).map_err(damaged)?;
    let (mut foreign, mut is_skald_table) = (None, false);
    for_each_action(file, is_read, |action| {
        is_skald_table |= matches!(&action, Action::MetaData(metadata) if metadata.has_known_format());
        match replay.apply(action) {
            Err(LogError::Foreign(reason)) => drop(foreign.get_or_insert(reason)),
            applied => applied?,
        }
        Ok(())
    })?;
    match foreign {
        None => Ok(()),
        Some(reason) if is_skald_table && !has_checksum => {
            Err(LogError::Modified(format!("checkpoint: {reason}")))
        }
        Some(reason) => Err(LogError::Foreign(reason)),
    }
}

/// Hands every action of a checkpoint's file to `apply`, with the fields that Skald writes.
pub(in crate::table) fn read_whole(
    file: Bytes,
    apply: impl FnMut(Action) -> Result<(), LogError>,
) -> Result<(), LogError> {
    let schema = schema().map_err(damaged)?;
    let is_read = |action: &str, field: &str| {
        let action = schema.get_fields().iter().find(|column| column.name() == action);
        action.is_some_and(|action| action.get_fields().iter().any(|f| f.name() == field))
    };
    for_each_action(file, is_read, apply)
}

/// Reads the fields for which `is_read`, called with the names of action and field, returns true.
fn for_each_action(
    file: Bytes,
    is_read: impl Fn(&str, &str) -> bool,
    mut apply: impl FnMut(Action) -> Result<(), LogError>,
) -> Result<(), LogError> {
    let reader = SerializedFileReader::new(file).map_err(damaged)?;
    let projection = projection(reader.metadata().file_metadata().schema(), is_read).map_err(damaged)?;
    for row in reader.get_row_iter(Some(projection)).map_err(damaged)? {
        let row = row.map_err(damaged)?.to_json_value();
        if let Some(action) = action::from_row(row).map_err(damaged)? {
            apply(action)?;
        }
    }
    Ok(())
}

/// The part of `schema` for which `is_read` returns true.
fn projection(schema: &Type, is_read: impl Fn(&str, &str) -> bool) -> Result<Type, ParquetError> {
    let mut columns = Vec::new();
    for column in schema.get_fields().iter().filter(|column| column.is_group()) {
        let fields = column.get_fields().iter().filter(|f| is_read(column.name(), f.name()));
        let fields: Vec<_> = fields.cloned().collect();
        if !fields.is_empty() {
            let group = Type::group_type_builder(column.name())
                .with_repetition(column.get_basic_info().repetition())
                .with_fields(fields)
                .build()?;
            columns.push(Arc::new(group));
        }
    }
    Type::group_type_builder(schema.name()).with_fields(columns).build()
}

fn damaged(error: impl std::fmt::Display) -> LogError {
    LogError::Damaged(format!("checkpoint: {error}"))
}
