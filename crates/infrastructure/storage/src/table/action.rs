//! Delta log actions.
//!
//! An action is a JSON line in a commit file or a Parquet row in a checkpoint, with the same field names in
//! both. Only fields Skald's tables use are modeled; the Delta protocol treats a missing field as null.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Serialize};

use crate::checksum;

/// A string map with nullable values.
pub(super) type Properties = BTreeMap<String, Option<String>>;

/// A single change to a table.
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

/// Commit provenance information, for operators and tools.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CommitInfo {
    pub(super) timestamp: i64,
    pub(super) operation: &'static str,
    pub(super) operation_parameters: BTreeMap<&'static str, &'static str>,
    pub(super) is_blind_append: bool,
    pub(super) engine_info: &'static str,
    /// The number of actions in the commit, including this one. Lets readers detect truncation.
    pub(super) actions: usize,
    /// See [`crate::checksum`].
    pub(super) skald_checksum: &'static str,
}

/// The minimum Delta protocol versions required to read and to write the table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Protocol {
    pub(super) min_reader_version: i32,
    pub(super) min_writer_version: i32,
    /// What a writer must support. Present from writer version 7 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) writer_features: Option<Vec<String>>,
}

/// The table's schema, partitioning and properties.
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

skald_config::with_defaults! {
    /// The format of the data files.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) struct Format {
        pub(super) provider: String = "parquet".to_owned(),
        #[serde(default)]
        pub(super) options: Properties = Properties::new(),
    }
}

/// A transaction identifier: the latest committed version of an application, used for idempotent writes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Txn {
    pub(super) app_id: String,
    pub(super) version: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) last_updated: Option<i64>,
}

/// Adds a data file, or replaces the metadata of an existing one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Add {
    /// Percent-encoded path, relative to the table root.
    pub(super) path: String,
    #[serde(default)]
    pub(super) partition_values: Properties,
    #[serde(default)]
    pub(super) size: i64,
    /// Milliseconds since the Unix epoch.
    #[serde(default)]
    pub(super) modification_time: i64,
    /// False if the commit only rearranges entries that are already in the table.
    #[serde(default)]
    pub(super) data_change: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stats: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tags: Option<Properties>,
}

/// Removes a data file. Checkpoints retain the action as a tombstone until it expires.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Remove {
    /// Percent-encoded path, relative to the table root.
    pub(super) path: String,
    /// Milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) deletion_timestamp: Option<i64>,
    #[serde(default)]
    pub(super) data_change: bool,
    /// True if `partition_values` and `size` are present.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) extended_file_metadata: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) partition_values: Option<Properties>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) size: Option<i64>,
}

/// A deserialized commit line or checkpoint row. All fields are `None` for action types that Skald ignores.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RawAction {
    commit_info: Option<CommitInfoSummary>,
    protocol: Option<Protocol>,
    meta_data: Option<Metadata>,
    txn: Option<Txn>,
    add: Option<Add>,
    remove: Option<Remove>,
}

/// The subset of [`CommitInfo`] that readers need.
#[derive(Debug, Deserialize)]
struct CommitInfoSummary {
    /// Absent in commits by other writers.
    #[serde(default)]
    actions: Option<usize>,
}

impl RawAction {
    fn into_action(self) -> Option<Action> {
        let Self { commit_info: _, protocol, meta_data, txn, add, remove } = self;
        protocol
            .map(Action::Protocol)
            .or(meta_data.map(Action::MetaData))
            .or(txn.map(Action::Txn))
            .or(add.map(Action::Add))
            .or(remove.map(Action::Remove))
    }
}

/// Encodes commit `version` as NDJSON. Fills in the action count and checksum of its `commitInfo`.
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

/// Decodes the actions of a commit, skipping action types that Skald ignores.
pub(super) fn decode(commit: &[u8]) -> impl Iterator<Item = serde_json::Result<Action>> {
    let lines = serde_json::Deserializer::from_slice(commit).into_iter::<RawAction>();
    lines.filter_map(|line| line.map(RawAction::into_action).transpose())
}

/// Like [`decode`], but also verifies that the commit is not truncated.
pub(super) fn decode_complete(commit: &[u8]) -> serde_json::Result<Vec<Action>> {
    let mut actions = Vec::new();
    let mut lines = 0;
    let mut expected = None;
    for line in serde_json::Deserializer::from_slice(commit).into_iter::<RawAction>() {
        let line = line?;
        lines += 1;
        expected = expected.or(line.commit_info.as_ref().and_then(|info| info.actions));
        actions.extend(line.into_action());
    }

    if lines == 0 {
        return Err(serde_json::Error::custom("file is empty"));
    }
    if let Some(expected) = expected
        && expected != lines
    {
        return Err(serde_json::Error::custom(format!("expected {expected} actions, got {lines}")));
    }
    Ok(actions)
}

/// Decodes a checkpoint row. Returns `None` for action types that Skald ignores.
pub(super) fn from_row(row: serde_json::Value) -> serde_json::Result<Option<Action>> {
    serde_json::from_value(row).map(RawAction::into_action)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_unused_action_types() {
        let commit = b"{\"cdc\":{\"path\":\"x\"}}\n{\"domainMetadata\":{\"domain\":\"d\"}}\n{\"txn\":{\"appId\":\"a\",\"version\":3,\"lastUpdated\":1}}";
        let actions: Vec<Action> = decode(commit).map(Result::unwrap).collect();
        assert_eq!(actions, [Action::Txn(Txn { app_id: "a".into(), version: 3, last_updated: Some(1) })]);
    }

    #[test]
    fn rejects_truncated_commit() {
        let commit = b"{\"commitInfo\":{\"actions\":2}}\n{\"txn\":{\"appId\":\"a\",\"version\":3}}\n";
        assert_eq!(decode_complete(commit).unwrap().len(), 1);
        for length in 0..commit.len() - 1 {
            assert!(decode_complete(&commit[..length]).is_err(), "{length}");
        }
        assert_eq!(decode_complete(b"").unwrap_err().to_string(), "file is empty");
        let foreign = b"{\"commitInfo\":{}}\n{\"txn\":{\"appId\":\"a\",\"version\":3}}\n";
        assert_eq!(decode_complete(foreign).unwrap().len(), 1);
    }

    #[test]
    fn omits_null_fields() {
        let remove = Remove { path: "p".into(), ..Default::default() };
        let encoded = encode(vec![Action::Remove(remove)], 0).unwrap();
        assert_eq!(encoded, "{\"remove\":{\"path\":\"p\",\"dataChange\":false}}\n");
    }
}
