//! What the monitor needs to know of an execution in order to tell of it.

use skald_model::{TimeRange, Timestamp};

use super::id::{ExecutionId, IncidentId, IncidentKind};
use crate::outcome::finding::Status;

/// The outcome of one execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The execution.
    pub execution: ExecutionId,
    /// The ID that the parts of a later attempt of a job have, for as long as only they are reported.
    pub alias: Option<ExecutionId>,
    /// The position of the verdict that stands for its failure: that on the job around a terminated command, or on the command with which
    /// a job or another command has failed. The two are one incident, whichever is reported first.
    pub delegate: Option<usize>,
    /// The [hash](Self::hash_command) of its command.
    pub command: Option<u64>,
    /// Whether it may still be waiting or running.
    pub is_open: bool,
    /// From its start to its end, or to its last report.
    pub times: TimeRange,
    /// The time of the newest entry that is known to be about it.
    pub observed: Timestamp,
    /// Its own status.
    pub status: Status,
    /// Set if it is an incident.
    pub problem: Option<Problem>,
    /// If it has been started again, the position of the verdict on the latest such start.
    pub latest_retry: Option<usize>,
    /// Whether it has ended so recently, by the times of the run's reports, that a retry can still make it no incident.
    pub may_be_retried: bool,
}

/// An incident, as far as its execution determines it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Its ID.
    pub id: IncidentId,
    /// What is wrong.
    pub kind: IncidentKind,
    /// Whether other executions can have the same incident, as those of a crash loop do.
    pub is_shared: bool,
}

impl Verdict {
    /// Returns a hash of a `command_id`, unless that is empty.
    pub fn hash_command(id: &str) -> Option<u64> {
        (!id.is_empty()).then(|| xxhash_rust::xxh3::xxh3_64(id.as_bytes()))
    }
}
