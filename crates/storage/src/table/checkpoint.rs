//! Checkpoints: the state of a table at one version as a Parquet file, one action per row.
//!
//! These are Delta's classic checkpoints: one file, every column of an action under the name that it has in commits.

mod read;
mod sum;
mod write;

pub(super) use read::{read, read_whole};
pub(super) use sum::{Checkpoint, from_actions, sum_up};

use serde::{Deserialize, Serialize};

/// The content of `_last_checkpoint`, which tells readers where to begin.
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
