//! The tasks of a workflow, such as a DAG run of Airflow, with their tries.

use serde::{Deserialize, Serialize};

use crate::outcome::finding::{Rfc3339, Status};

/// A task of a workflow.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Task {
    /// For example `train`, or `evaluate[2]` for one index of a mapped task.
    pub name: String,
    /// Its tries, oldest first. The last one has the result of the task.
    pub tries: Vec<Try>,
    /// Why its last try has failed, in one line. Empty if it has not failed, or was not diagnosed.
    pub cause: String,
    /// The LogQL query for its lines.
    pub query: String,
}

/// One execution of a task.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Try {
    /// Its number, from 1.
    pub number: u32,
    /// How it ended. It is `retrying` if it has failed, and the next try has not begun.
    pub status: Status,
    /// The platform's word, if that says more than the status, such as `skipped`. Otherwise empty.
    pub reason: String,
    /// When it began.
    pub first: Rfc3339,
    /// When it ended, or else when it was last heard of.
    pub last: Rfc3339,
}

/// Prints a line such as `load: try 1 failed, try 2 failed. KeyError: 'day'`.
impl std::fmt::Display for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let tries = self.tries.iter().map(|Try { number, status, reason, .. }| {
            if reason.is_empty() {
                format!("try {number} {status}")
            } else {
                format!("try {number} {status} ({reason})")
            }
        });
        write!(f, "{}: {}", self.name, Vec::from_iter(tries).join(", "))?;
        if self.cause.is_empty() { Ok(()) } else { write!(f, ". {}", self.cause) }
    }
}
