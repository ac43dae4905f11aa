//! Reads checkpoints written by Skald or by other Delta writers.

use std::sync::Arc;

use bytes::Bytes;
use parquet::errors::ParquetError;
use parquet::file::reader::{FileReader, SerializedFileReader};
use parquet::schema::types::Type;

use super::subfiles::Directory;
use super::write::schema;
use crate::checksum::{self, Verification};
use crate::table::action::{self, Action};
use crate::table::error::LogError;
use crate::table::replay::Replay;

/// The actions and fields needed to build a snapshot.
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
    ("protocol", &["minReaderVersion", "minWriterVersion", "writerFeatures"]),
];

/// Applies a checkpoint file (or one part of a multi-part checkpoint) to `replay`. Reads only the columns
/// that snapshots need.
pub(in crate::table) fn read(file: Bytes, replay: &mut Replay) -> Result<(), LogError> {
    let verification = checksum::verify(&file, replay.changes.version).map_err(corrupt)?;

    let mut foreign = None;
    let mut is_skald_table = false;
    for_each_action(file, is_snapshot_field, |action| {
        is_skald_table |= matches!(&action, Action::MetaData(metadata) if metadata.has_known_format());
        match replay.apply(action) {
            Err(LogError::Foreign(reason)) => {
                foreign.get_or_insert(reason);
            }
            applied => applied?,
        }
        Ok(())
    })?;

    // `foreign` holds the first incompatibility with Skald. Skald's own checkpoints have a checksum, so if
    // the table is Skald's and this checkpoint has none, another Delta writer has changed the table. That is
    // reported as `Modified`, which a repair can revert. Otherwise the table itself is `Foreign`: it belongs
    // to another writer.
    match foreign {
        None => Ok(()),
        Some(reason) if is_skald_table && verification == Verification::NoChecksum => {
            Err(LogError::Modified(format!("checkpoint: {reason}")))
        }
        Some(reason) => Err(LogError::Foreign(reason)),
    }
}

/// Applies a verified subfile of a checkpoint to `replay`.
pub(in crate::table) fn read_subfile(subfile: Bytes, replay: &mut Replay) -> Result<(), LogError> {
    for_each_action(subfile, is_snapshot_field, |action| replay.apply(action))
}

fn is_snapshot_field(action: &str, field: &str) -> bool {
    SNAPSHOT_FIELDS.iter().any(|(name, fields)| *name == action && fields.contains(&field))
}

/// Verifies the checkpoint file of `version`, and calls `visit` for its `remove` actions. May skip the partitions
/// that are not `wanted`.
pub(in crate::table) fn read_tombstones(
    file: &Bytes,
    version: i64,
    wanted: impl Fn(i32) -> bool,
    mut visit: impl FnMut(&Action),
) -> Result<(), LogError> {
    checksum::verify(file, version).map_err(corrupt)?;

    let mut files = Vec::new();
    match Directory::read(file)? {
        Some(directory) => {
            files.push(directory.first.slice(file)?);
            for (_, day) in directory.tombstones.iter().filter(|(date, _)| wanted(**date)) {
                files.push(day.subfile.slice(file)?);
            }
        }
        None => files.push(file.clone()),
    }

    for file in files {
        for_each_action(file, is_tombstone_field, |action| {
            visit(&action);
            Ok(())
        })?;
    }
    Ok(())
}

fn is_tombstone_field(action: &str, field: &str) -> bool {
    match action {
        "remove" => matches!(field, "path" | "deletionTimestamp"),
        // Every checkpoint has a protocol, which keeps the projection from being empty.
        "protocol" => matches!(field, "minReaderVersion" | "minWriterVersion"),
        _ => false,
    }
}

/// Calls `apply` for every action in a checkpoint file. Reads all the fields that Skald writes.
pub(in crate::table) fn read_actions(
    file: Bytes,
    apply: impl FnMut(Action) -> Result<(), LogError>,
) -> Result<(), LogError> {
    let schema = schema().map_err(corrupt)?;
    for_each_action(file, |action, field| has_field(&schema, action, field), apply)
}

fn has_field(schema: &Type, action: &str, field: &str) -> bool {
    let column = schema.get_fields().iter().find(|column| column.name() == action);
    column.is_some_and(|column| column.get_fields().iter().any(|child| child.name() == field))
}

/// Calls `apply` for every action, reading only the columns selected by `is_projected(action, field)`.
fn for_each_action(
    file: Bytes,
    is_projected: impl Fn(&str, &str) -> bool,
    mut apply: impl FnMut(Action) -> Result<(), LogError>,
) -> Result<(), LogError> {
    let reader = SerializedFileReader::new(file).map_err(corrupt)?;
    let projection = projection(reader.metadata().file_metadata().schema(), is_projected).map_err(corrupt)?;

    for row in reader.get_row_iter(Some(projection)).map_err(corrupt)? {
        let row = row.map_err(corrupt)?.to_json_value();
        if let Some(action) = action::from_row(row).map_err(corrupt)? {
            apply(action)?;
        }
    }
    Ok(())
}

/// Returns the subset of `schema` selected by `is_projected(action, field)`.
fn projection(schema: &Type, is_projected: impl Fn(&str, &str) -> bool) -> Result<Type, ParquetError> {
    let mut columns = Vec::new();
    for column in schema.get_fields().iter().filter(|column| column.is_group()) {
        let fields = column.get_fields().iter().filter(|f| is_projected(column.name(), f.name()));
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

pub(super) fn corrupt(error: impl std::fmt::Display) -> LogError {
    LogError::Corrupt(format!("checkpoint: {error}"))
}
