//! Delta checkpoints: the state of a table at one version, stored as a Parquet file with one action per row.
//!
//! Skald writes classic single-file checkpoints. Column names match the field names in commit files.

mod read;
mod reconcile;
mod subfiles;
mod write;

pub(super) use read::{read, read_subfile, read_tombstones};
pub(super) use reconcile::{Checkpoint, CheckpointBuilder, from_actions, from_log};
pub(super) use subfiles::{Directory, Subfile, seal};

use serde::{Deserialize, Serialize};

/// The content of `_last_checkpoint`, which points readers to the latest checkpoint.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct LastCheckpoint {
    pub(super) version: i64,
    /// Number of actions in the checkpoint.
    pub(super) size: i64,
    #[serde(default)]
    pub(super) size_in_bytes: i64,
    #[serde(default)]
    pub(super) num_of_add_files: i64,
}
