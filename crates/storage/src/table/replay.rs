//! The change that a commit or a checkpoint makes to a snapshot.

use std::sync::Arc;

use super::action::{self, Action};
use super::entry::{BlockEntry, decode_path};
use super::error::LogError;
use super::snapshot::Changes;
use crate::checksum;

/// The actions of a commit or a checkpoint, checked and summed up.
#[derive(Debug, Default)]
pub(super) struct Replay {
    pub(super) changes: Changes,
    /// It has a (checked) `metaData` action.
    pub(super) has_metadata: bool,
    /// It has a (checked) `protocol` action.
    pub(super) has_protocol: bool,
}

impl Replay {
    /// Begins with no actions of `version`.
    pub(super) fn new(version: i64) -> Self {
        Self { changes: Changes { version, ..Default::default() }, ..Default::default() }
    }

    /// Reads a whole commit.
    pub(super) fn of_commit(version: i64, commit: &[u8]) -> Result<Self, LogError> {
        let mut replay = Self::new(version);
        let corrupt = |reason| LogError::Damaged(format!("commit {version}: {reason}"));
        let has_checksum = checksum::verify(commit, version).map_err(corrupt)?;
        let actions = action::decode_whole(commit).map_err(corrupt)?;
        // The first commit decides whose table this is.
        let may_be_external = version > 0 && !has_checksum;
        let modified = |reason: &str| LogError::Modified(format!("commit {version}: {reason}"));
        match actions.into_iter().try_for_each(|action| replay.apply(action)) {
            Err(LogError::Foreign(reason)) if may_be_external => return Err(modified(&reason)),
            applied => applied?,
        }
        // Vacuum trusts tombstones, so only Skald may write them.
        let changes = &replay.changes;
        let names_skald = || memchr::memmem::find(commit, br#""engineInfo":"skald/"#).is_some();
        if may_be_external && !changes.removes.is_empty() && !changes.is_rewrite() && !names_skald() {
            return Err(modified("it removes files"));
        }
        Ok(replay)
    }

    /// Adds one action.
    pub(super) fn apply(&mut self, action: Action) -> Result<(), LogError> {
        match action {
            Action::CommitInfo(_) => {}
            Action::Protocol(protocol) => {
                self.has_protocol = true;
                protocol.check().map_err(LogError::Foreign)?;
            }
            Action::MetaData(metadata) => {
                self.has_metadata = true;
                metadata.check().map_err(LogError::Foreign)?;
                self.changes.metadata = Some(Arc::new(metadata));
            }
            Action::Txn(txn) => self.changes.txns.push((txn.app_id, txn.version)),
            Action::Add(add) => self.changes.adds.push(Arc::new(BlockEntry::from_add(&add)?)),
            Action::Remove(remove) => self.changes.removes.push(decode_path(&remove.path)?),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_of_others_are_refused_with_the_reason() {
        let foreign = Replay::of_commit(0, br#"{"add":{"path":"x.parquet","partitionValues":{},"size":1}}"#);
        assert!(matches!(foreign, Err(LogError::Foreign(r)) if r.contains("x.parquet")));
        let raised = br#"{"protocol":{"minReaderVersion":3,"minWriterVersion":7,"readerFeatures":[]}}"#;
        let raised = Replay::of_commit(0, raised);
        assert!(matches!(raised, Err(LogError::Foreign(r)) if r.contains("reader 3")));
        assert!(matches!(Replay::of_commit(0, b"{\"add\":{\"pa"), Err(LogError::Damaged(_))));
    }
}
