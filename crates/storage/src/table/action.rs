//! The actions of a Delta log.
//!
//! An action is a line of a commit (as JSON) and a row of a checkpoint (as Parquet), with the same names in both. Only the
//! fields that tables of Skald's protocol use are here; the Delta protocol reads a missing field as null.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::checksum;

/// Names with values that may be null.
pub(super) type Properties = BTreeMap<String, Option<String>>;

/// One change of a table.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Action {
    CommitInfo(CommitInfo),
    Protocol(Protocol),
    MetaData(Metadata),
    Txn(Txn),
    Add(Add),
    Remove(Remove),
}

/// Describes the commit that it stands in, for people and tools.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CommitInfo {
    pub(super) timestamp: i64,
    pub(super) operation: &'static str,
    pub(super) operation_parameters: BTreeMap<&'static str, &'static str>,
    pub(super) is_blind_append: bool,
    pub(super) engine_info: &'static str,
    /// The number of actions in the commit, this one included. So a reader sees if the end is lost.
    pub(super) actions: usize,
    /// See [`crate::checksum`].
    pub(super) skald_checksum: &'static str,
}

/// The versions of the Delta protocol that a reader and a writer of the table need.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Protocol {
    pub(super) min_reader_version: i32,
    pub(super) min_writer_version: i32,
}

/// The schema and the properties of the table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Metadata {
    #[serde(default)]
    pub(super) id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) description: Option<String>,
    #[serde(default)]
    pub(super) format: Format,
    pub(super) schema_string: String,
    #[serde(default)]
    pub(super) partition_columns: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) created_time: Option<i64>,
    #[serde(default)]
    pub(super) configuration: Properties,
}

/// The format of the data files.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Format {
    pub(super) provider: String,
    #[serde(default)]
    pub(super) options: Properties,
}

impl Default for Format {
    fn default() -> Self {
        Self { provider: "parquet".to_owned(), options: Properties::new() }
    }
}

/// Sets the version of an application.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Txn {
    pub(super) app_id: String,
    pub(super) version: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) last_updated: Option<i64>,
}

/// Adds a data file, or replaces what the log says of it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Add {
    /// Path below the table's folder, percent-encoded.
    pub(super) path: String,
    #[serde(default)]
    pub(super) partition_values: Properties,
    #[serde(default)]
    pub(super) size: i64,
    /// Milliseconds since the Unix epoch.
    #[serde(default)]
    pub(super) modification_time: i64,
    /// False if the same entries were in the table before.
    #[serde(default)]
    pub(super) data_change: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stats: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tags: Option<Properties>,
}

/// Removes a data file. It stays in checkpoints as a tombstone until nobody reads the file any more.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Remove {
    /// Path below the table's folder, percent-encoded.
    pub(super) path: String,
    /// Milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) deletion_timestamp: Option<i64>,
    #[serde(default)]
    pub(super) data_change: bool,
    /// True if the partition and the size are there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) extended_file_metadata: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) partition_values: Option<Properties>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) size: Option<i64>,
}

/// A line or a row as it is read. All fields are missing if the action is of a kind that does not matter to Skald.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Line {
    commit_info: Option<CommitLength>,
    protocol: Option<Protocol>,
    meta_data: Option<Metadata>,
    txn: Option<Txn>,
    add: Option<Add>,
    remove: Option<Remove>,
}

/// The part of a [`CommitInfo`] that matters to readers.
#[derive(Debug, Deserialize)]
struct CommitLength {
    /// Missing in commits of other programs.
    #[serde(default)]
    actions: Option<usize>,
}

impl Line {
    fn action(self) -> Option<Action> {
        let Self { commit_info: _, protocol, meta_data, txn, add, remove } = self;
        protocol
            .map(Action::Protocol)
            .or(meta_data.map(Action::MetaData))
            .or(txn.map(Action::Txn))
            .or(add.map(Action::Add))
            .or(remove.map(Action::Remove))
    }
}

/// Encodes commit `version` with one action per line, and completes its `commitInfo`.
pub(super) fn encode(mut actions: Vec<Action>, version: i64) -> serde_json::Result<Bytes> {
    let count = actions.len();
    if let Some(Action::CommitInfo(info)) = actions.first_mut() {
        info.actions = count;
    }
    let mut out = Vec::with_capacity(1024 * actions.len());
    for action in &actions {
        serde_json::to_writer(&mut out, action)?;
        out.push(b'\n');
    }
    checksum::seal(&mut out, version);
    Ok(out.into())
}

/// Reads the actions of a commit. Kinds that do not matter to Skald are left out.
pub(super) fn decode(commit: &[u8]) -> impl Iterator<Item = serde_json::Result<Action>> {
    let lines = serde_json::Deserializer::from_slice(commit).into_iter::<Line>();
    lines.filter_map(|line| line.map(Line::action).transpose())
}

/// Reads the actions of a commit like [`decode`], and checks that it is there to its end.
///
/// # Errors
/// The fault of the commit.
pub(super) fn decode_whole(commit: &[u8]) -> Result<Vec<Action>, String> {
    let (mut actions, mut lines, mut expected) = (Vec::new(), 0, None);
    for line in serde_json::Deserializer::from_slice(commit).into_iter::<Line>() {
        let line = line.map_err(|e| e.to_string())?;
        lines += 1;
        expected = expected.or(line.commit_info.as_ref().and_then(|info| info.actions));
        actions.extend(line.action());
    }
    match expected.unwrap_or(lines) {
        _ if lines == 0 => Err("it is empty".into()),
        expected if expected != lines => Err(format!("it has {lines} of {expected} actions")),
        _ => Ok(actions),
    }
}

/// Reads an action from a row of a checkpoint, as [`decode`] reads a line.
pub(super) fn from_row(row: serde_json::Value) -> serde_json::Result<Option<Action>> {
    serde_json::from_value(row).map(Line::action)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_that_do_not_matter_are_left_out() {
        let commit = b"{\"cdc\":{\"path\":\"x\"}}\n{\"domainMetadata\":{\"domain\":\"d\"}}\n{\"txn\":{\"appId\":\"a\",\"version\":3,\"lastUpdated\":1}}";
        let actions: Vec<Action> = decode(commit).map(Result::unwrap).collect();
        assert_eq!(actions, [Action::Txn(Txn { app_id: "a".into(), version: 3, last_updated: Some(1) })]);
    }

    #[test]
    fn a_commit_without_its_end_is_damaged() {
        let commit = b"{\"commitInfo\":{\"actions\":2}}\n{\"txn\":{\"appId\":\"a\",\"version\":3}}\n";
        assert_eq!(decode_whole(commit).unwrap().len(), 1);
        for length in 0..commit.len() - 1 {
            assert!(decode_whole(&commit[..length]).is_err(), "{length}");
        }
        assert_eq!(decode_whole(b"").unwrap_err(), "it is empty");
        let foreign = b"{\"commitInfo\":{}}\n{\"txn\":{\"appId\":\"a\",\"version\":3}}\n";
        assert_eq!(decode_whole(foreign).unwrap().len(), 1);
    }

    #[test]
    fn missing_fields_are_not_written() {
        let remove = Remove { path: "p".into(), ..Default::default() };
        let text = encode(vec![Action::Remove(remove)], 0).unwrap();
        assert_eq!(text, "{\"remove\":{\"path\":\"p\",\"dataChange\":false}}\n");
    }
}
