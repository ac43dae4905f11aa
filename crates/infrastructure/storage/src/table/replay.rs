//! Log replay: converts the actions of a commit or checkpoint into changes to a snapshot.
//!
//! A [`LogError`] tells a malformed file from one that another Delta writer or a later release wrote.

use std::sync::Arc;

use super::action::{self, Action};
use super::entry::{BlockEntry, decode_path};
use super::error::LogError;
use super::snapshot::Changes;
use crate::checksum::{self, Verification};

/// Validates and accumulates the actions of one commit or checkpoint.
#[derive(Debug, Default)]
pub(super) struct Replay {
    pub(super) changes: Changes,
    /// True once a `metaData` action has been applied.
    pub(super) has_metadata: bool,
    /// True once a `protocol` action has been applied.
    pub(super) has_protocol: bool,
}

impl Replay {
    /// Starts an empty replay for `version`.
    pub(super) fn new(version: i64) -> Self {
        Self { changes: Changes { version, ..Default::default() }, ..Default::default() }
    }

    /// Verifies, decodes and replays a commit file.
    pub(super) fn from_commit(version: i64, commit: &[u8]) -> Result<Self, LogError> {
        let verification = checksum::verify(commit, version).map_err(|e| corrupt(version, e))?;
        let actions = action::decode_complete(commit).map_err(|e| corrupt(version, e))?;

        // Skald adds a checksum to its commits, so one without it may come from an external writer. Commit 0
        // is excluded because it creates the table: if it is incompatible, the table is `Foreign`.
        let may_be_external = version > 0 && verification == Verification::NoChecksum;
        let mut replay = Self::new(version);
        for action in actions {
            match replay.apply(action) {
                Err(LogError::Foreign(reason) | LogError::UnsupportedFormat(reason)) if may_be_external => {
                    return Err(modified(version, &reason));
                }
                applied => applied?,
            }
        }

        // Vacuum permanently deletes the files that `remove` actions name, so reject those of an external writer.
        if may_be_external && !replay.changes.removes.is_empty() && !is_written_by_skald(commit) {
            return Err(modified(version, "contains remove actions"));
        }
        Ok(replay)
    }

    /// Validates and applies one action.
    pub(super) fn apply(&mut self, action: Action) -> Result<(), LogError> {
        match action {
            Action::CommitInfo(_) => {}
            Action::Protocol(protocol) => {
                self.has_protocol = true;
                protocol.validate()?;
            }
            Action::MetaData(metadata) => {
                self.has_metadata = true;
                metadata.validate()?;
                self.changes.metadata = Some(Arc::new(metadata));
            }
            Action::Txn(txn) => self.changes.txns.push((txn.app_id, txn.version)),
            Action::Add(add) => self.changes.adds.push(Arc::new(BlockEntry::from_add(&add)?)),
            Action::Remove(remove) => self.changes.removes.push(decode_path(&remove.path)?),
        }
        Ok(())
    }
}

/// Recognizes a commit of Skald by its `engineInfo`. One whose checksum has a damaged key seems to have no checksum,
/// and must not pass for a change by another writer, which a repair would revert.
fn is_written_by_skald(commit: &[u8]) -> bool {
    memchr::memmem::find(commit, br#""engineInfo":"skald/"#).is_some()
}

fn corrupt(version: i64, reason: impl std::fmt::Display) -> LogError {
    LogError::Corrupt(format!("commit {version}: {reason}"))
}

fn modified(version: i64, reason: &str) -> LogError {
    LogError::Modified(format!("commit {version}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_foreign_and_corrupt_commits() {
        let foreign =
            Replay::from_commit(0, br#"{"add":{"path":"x.parquet","partitionValues":{},"size":1}}"#);
        assert!(matches!(foreign, Err(LogError::Foreign(r)) if r.contains("x.parquet")));
        let raised = br#"{"protocol":{"minReaderVersion":3,"minWriterVersion":7,"readerFeatures":[]}}"#;
        let raised = Replay::from_commit(0, raised);
        assert!(matches!(raised, Err(LogError::Foreign(r)) if r.contains("reader 3")));
        assert!(matches!(Replay::from_commit(0, b"{\"add\":{\"pa"), Err(LogError::Corrupt(_))));
    }

    #[test]
    fn accepts_removes_without_a_checksum_only_from_skald() {
        let replay = |engine: &str| {
            let info = serde_json::json!({"commitInfo": {"engineInfo": engine, "skaldChecksun": "00000000"}});
            let remove = serde_json::json!({"remove": {"path": "x.parquet"}});
            Replay::from_commit(1, format!("{info}\n{remove}").as_bytes())
        };
        assert_eq!(replay("skald/0.1.0").unwrap().changes.removes, ["x.parquet"]);
        assert!(matches!(replay("Apache-Spark/4.0.0"), Err(LogError::Modified(_))));
    }
}
