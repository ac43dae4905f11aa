//! *Scheduler facts*: what Slurm or Kubernetes says about a job, as a log line.
//!
//! The collector, or `skald push` for a command that it runs, writes such a line when the facts change, and repeats it while the job runs. The lines have the labels of the
//! job's output, and `stream="scheduler"`, so the job cannot forge them by printing one.
//!
//! # Example
//! ```
//! use skald_formats::job_facts::{JobFacts, Occasion, State};
//!
//! let facts = JobFacts { job: "4711".into(), state: State::Running, gpus: 8, ..JobFacts::default() };
//! let line = facts.to_line(Occasion::Change);
//! assert!(line.starts_with(r#"{"level":"info","job":"4711","state":"RUNNING","#));
//! assert_eq!(JobFacts::parse(line.as_bytes()), Some(facts));
//! ```

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use serde::de::IntoDeserializer as _;
use serde::{Deserialize, Serialize};

/// The name of the label that marks a stream of facts.
pub const LABEL: &str = "stream";
/// The value of that label.
pub const LABEL_VALUE: &str = "scheduler";
/// How often unchanged facts of a running job are repeated. A reader thus knows that they still hold.
pub const REPEAT_INTERVAL: Duration = Duration::from_mins(5);
/// Text that only the lines of an [`Occasion::Repetition`] contain.
pub const REPETITION_TEXT: &str = r#""level":"debug""#;

/// The facts of one attempt of a Slurm job, or of one pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobFacts {
    /// Slurm's ID of the job, such as `4711` or `4711_3`, or the UID of the pod.
    pub job: String,
    /// Its state.
    pub state: State,
    /// The name of the job.
    pub name: String,
    /// The user who submitted it.
    pub owner: String,
    /// Slurm's account, or the namespace.
    pub account: String,
    /// A host list, such as `gpu[01-04,9]`.
    pub nodes: String,
    /// Those of its nodes that were down when it was requeued or failed for that reason, as a host list.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub down_nodes: String,
    /// The number of GPUs on all nodes.
    pub gpus: u32,
    /// When it got its nodes, in Unix seconds.
    pub start_second: Option<i64>,
    /// When it released them, in Unix seconds.
    pub end_second: Option<i64>,
    /// How often Slurm has requeued it.
    pub requeues: u32,
}

/// The state of a job, in the terms of `sacct`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum State {
    /// It holds its nodes.
    Running,
    /// It waits for nodes, or is suspended.
    Pending,
    /// It was put back into the queue.
    Requeued,
    /// Its script exited with 0.
    Completed,
    /// Its script exited with another code.
    Failed,
    /// A person ended it.
    Cancelled,
    /// It reached its time limit.
    Timeout,
    /// It reached its deadline.
    Deadline,
    /// It exceeded its memory.
    OutOfMemory,
    /// One of its nodes failed.
    NodeFail,
    /// One of its nodes did not start.
    BootFail,
    /// Another job took its nodes.
    Preempted,
    /// It is over, and the facts do not say how.
    #[default]
    #[serde(other)]
    Ended,
}

/// Why a line is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// The facts are new.
    Change,
    /// [`REPEAT_INTERVAL`] has passed.
    Repetition,
}

impl JobFacts {
    /// Reads a line, or returns `None` if it has no facts.
    pub fn parse(line: &[u8]) -> Option<Self> {
        serde_json::from_slice::<Self>(line).ok().filter(|facts| !facts.job.is_empty())
    }

    /// Returns the facts as a JSON object.
    pub fn to_line(&self, occasion: Occasion) -> String {
        #[derive(Serialize)]
        struct Line<'a> {
            level: &'a str,
            #[serde(flatten)]
            facts: &'a JobFacts,
        }

        let level = if occasion == Occasion::Change { "info" } else { "debug" };
        serde_json::to_string(&Line { level, facts: self }).expect("strings and numbers are serializable")
    }
}

impl State {
    /// Reads a state as `squeue` and `sacct` print it, such as `CANCELLED by 1000`. Returns `None` for one that says nothing about the
    /// job, such as `COMPLETING`.
    pub fn from_slurm(text: &str) -> Option<Self> {
        let state = match text.split(' ').next()? {
            "SUSPENDED" | "STOPPED" | "CONFIGURING" => Self::Pending,
            "REQUEUE_HOLD" | "REQUEUE_FED" | "SPECIAL_EXIT" => Self::Requeued,
            word => {
                Self::deserialize(word.into_deserializer()).map_err(|_: serde::de::value::Error| ()).ok()?
            }
        };
        (state != Self::Ended).then_some(state)
    }

    /// Returns `true` if the job runs, or will run again.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Pending | Self::Requeued)
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Returns where the values of the free text are in a `line` of facts: the name, the owner and the account. Returns `None` unless
/// [`JobFacts::to_line`] has written exactly this line.
pub fn free_text(line: &[u8]) -> Option<Vec<Range<usize>>> {
    let facts = JobFacts::parse(line)?;
    let line = [Occasion::Change, Occasion::Repetition]
        .map(|occasion| facts.to_line(occasion))
        .into_iter()
        .find(|own| own.as_bytes() == line)?;

    let values = [("name", facts.name), ("owner", facts.owner), ("account", facts.account)].into_iter().map(
        |(name, value)| {
            let lead = format!(r#","{name}":""#);
            let start = line.find(&lead)? + lead.len();
            Some(start..start + serde_json::to_string(&value).ok()?.len() - 2)
        },
    );
    values.collect()
}

/// Returns the number of GPUs in one of Slurm's lists of trackable resources, such as `cpu=8,gres/gpu=4` or `gres:gpu:a100:4`.
pub fn count_gpus(resources: &str) -> u32 {
    let mut total = None;
    let mut by_type = 0u32;
    for resource in resources.split(',') {
        let name = resource.trim_start_matches("gres").trim_start_matches([':', '/']);
        let mut parts = name.split([':', '=']);
        if parts.next() != Some("gpu") {
            continue;
        }

        let parts: Vec<_> = parts.collect();
        let count = parts.last().and_then(|count| count.parse().ok());
        match (parts.len(), count) {
            (0, _) => total = Some(1),
            (1, Some(count)) => total = Some(count),
            _ => by_type = by_type.saturating_add(count.unwrap_or(1)),
        }
    }
    // An allocation lists both the total and each type.
    total.unwrap_or(by_type)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_gpus_in_each_notation() {
        for (resources, gpus) in [
            ("cpu=8,gres/gpu:a100=4,gres/gpu=4,gres/gpumem=80", 4),
            ("gres:gpu:2", 2),
            ("gres/gpu:a100:2,gres/gpu:v100:1", 3),
            ("gres:gpu", 1),
            ("gpu:a100", 1),
            ("cpu=1,node=1", 0),
            ("N/A", 0),
        ] {
            assert_eq!(count_gpus(resources), gpus, "{resources}");
        }
    }

    #[test]
    fn reads_the_states_of_slurm() {
        assert_eq!(State::from_slurm("CANCELLED by 1000"), Some(State::Cancelled));
        assert_eq!(State::from_slurm("OUT_OF_MEMORY"), Some(State::OutOfMemory));
        assert_eq!(State::from_slurm("SUSPENDED"), Some(State::Pending));
        assert_eq!(State::from_slurm("COMPLETING"), None);
    }
}
