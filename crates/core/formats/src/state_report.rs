//! A *state report* is what a platform says about a run, as a log line. Kubernetes, Slurm, Docker and `skald push --exec` are platforms.
//!
//! A report is a JSON object in a stream that has the labels of the run's output and `stream="run_state"`, so a job cannot forge one by
//! printing it. A source writes a report when the state changes, and repeats it every [`REPEAT_INTERVAL`] until the state is final.
//!
//! A report without a [`part`](StateReport::part) is about the whole run, and decides how the run ends. A report about a part, such as a pod,
//! says what that part does. The parts decide only if nobody reports on the whole run.
//!
//! # Example
//! ```
//! use skald_formats::state_report::{State, StateReport};
//!
//! let report = StateReport::parse(br#"{"id":"raysubmit_7","state":"failed","exit_code":1}"#).unwrap();
//! assert_eq!((report.state, report.exit_code), (State::Failed, Some(1)));
//!
//! let error = StateReport::parse(br#"{"id":"raysubmit_7","state":"broken"}"#).unwrap_err();
//! assert!(error.to_string().contains("unknown variant `broken`"));
//! ```

mod strings;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Serialize};
use skald_model::{Labels, events};

pub use strings::{ReportString, strings};

/// The name of the label that marks a stream of reports.
pub const LABEL: &str = "stream";
/// The value of that label. The server refuses any other line in such a stream.
pub const LABEL_VALUE: &str = "run_state";
/// The name of the label that tells the lines of a run's commands apart, because commands can run side by side.
pub const COMMAND_LABEL: &str = "command_id";
/// The reason of a command that has got `SIGTERM`, and does not know why. Another rank of its launch may.
pub const TERMINATED: &str = "SIGTERM";
/// How often a report is repeated while its state is not final. A reader thus knows that it still holds.
pub const REPEAT_INTERVAL: Duration = Duration::from_mins(5);
/// Text that only the lines of an [`Occasion::Repetition`] contain.
pub const REPETITION_TEXT: &str = r#""level":"debug""#;
/// The maximum size of a report. It keeps the event of a run small.
pub const MAX_BYTES: usize = 16 << 10;
/// Stands for an `id` of which a mask has left nothing.
const ERASED_ID: &str = "-";

/// The state of one attempt of a run, or of one of its parts. Only `id` and `state` are required.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StateReport {
    /// The platform's identity of the run: the UID of a Job, the number of a Slurm job, or one invocation of `skald push --exec`.
    pub id: String,
    /// Its state.
    pub state: State,
    /// The name of the platform, such as `Kubernetes`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub platform: String,
    /// The platform's word for why it is in that state, such as `ImagePullBackOff`, `DeadlineExceeded` or `TIMEOUT`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reason: String,
    /// The platform's sentence for that reason.
    #[serde(default, skip_serializing_if = "is_default")]
    pub message: String,
    /// Whether it will go on waiting or retrying until a person acts, as for a missing image. A place in a queue needs no action.
    #[serde(default, skip_serializing_if = "is_default")]
    pub needs_action: bool,
    /// The exit code of its process. A signal counts as 128 plus its number.
    #[serde(default, skip_serializing_if = "is_default")]
    pub exit_code: Option<i32>,
    /// The pod, task or command that the report is about, or empty for the whole run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub part: String,
    /// If the part is one command of a script, the value of [`COMMAND_LABEL`] on its lines. The ranks of one launch share that value.
    /// A command that is started again keeps its `part`, and should get a new `command_id`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub command_id: String,
    /// The `command_id` of the command that has started that one, and whose output includes its output.
    #[serde(default, skip_serializing_if = "is_default")]
    pub parent_command_id: String,
    /// Whether that command works together with others, whose lines may explain its failure.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_peers: bool,
    /// The rank of the part, if it is a single process.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rank: Option<u32>,
    /// The containers of the part whose lines do not explain its state, such as a proxy, or an init container that has succeeded.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sidecars: BTreeSet<String>,
    /// How often the run or the part was started again before this attempt.
    #[serde(default, skip_serializing_if = "is_default")]
    pub attempt: u32,
    /// The name of the run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub name: String,
    /// The CronJob or DAG that has started the run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub schedule: String,
    /// The person who submitted it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub owner: String,
    /// Slurm's account, or the namespace.
    #[serde(default, skip_serializing_if = "is_default")]
    pub account: String,
    /// Where it runs, as a host list such as `gpu[01-04,9]`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nodes: String,
    /// Those of its nodes whose failure has ended the attempt, as a host list.
    #[serde(default, skip_serializing_if = "is_default")]
    pub down_nodes: String,
    /// The number of GPUs on all its nodes. The GPUs of a run and of its parts are added up.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gpus: u32,
    /// When it got its nodes, in Unix seconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub start_second: Option<i64>,
    /// When it released them, in Unix seconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub end_second: Option<i64>,
    /// The HTTP or HTTPS addresses of its pages in other tools, by the name of the tool.
    #[serde(default, skip_serializing_if = "is_default")]
    pub links: BTreeMap<String, String>,
}

/// What a platform says of a run or a part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It was submitted, and does not run yet. It may also be suspended.
    #[default]
    Waiting,
    /// It holds its nodes.
    Running,
    /// This attempt has failed or was preempted, and the platform will start another.
    Retrying,
    /// It is over, and the platform no longer knows how. Its lines decide.
    Ended,
    /// A person has ended it.
    Cancelled,
    /// It has done its work.
    Succeeded,
    /// It has failed, and the platform has given up on it.
    Failed,
}

/// Why a line is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// The report is new.
    Change,
    /// [`REPEAT_INTERVAL`] has passed.
    Repetition,
}

impl StateReport {
    /// Reads a line. Unknown fields are ignored.
    ///
    /// # Errors
    /// Says what is wrong with the line: its size, its syntax, an empty `id`, or a link that is not HTTP or HTTPS.
    pub fn parse(line: &[u8]) -> serde_json::Result<Self> {
        if line.len() > MAX_BYTES {
            return Err(serde_json::Error::custom(format!(
                "it has {} bytes, and the limit is {MAX_BYTES}",
                line.len()
            )));
        }

        let report: Self = serde_json::from_slice(line)?;
        if report.id.is_empty() {
            Err(serde_json::Error::custom("its `id` is empty"))
        } else if !report.links.values().all(|link| is_web_page(link)) {
            Err(serde_json::Error::custom("one of its `links` is not HTTP or HTTPS"))
        } else {
            Ok(report)
        }
    }

    /// Returns the report with the `state` and the `reason` for a state as `squeue` and `sacct` print it, such as `CANCELLED by 1000`.
    /// Returns `None` for one that says nothing about the job, such as `COMPLETING`.
    pub fn with_slurm_state(self, text: &str) -> Option<Self> {
        let word = text.split(' ').next()?;
        let (state, reason) = match word {
            "PENDING" | "CONFIGURING" => (State::Waiting, ""),
            "SUSPENDED" | "STOPPED" => (State::Waiting, word),
            "RUNNING" => (State::Running, ""),
            "REQUEUED" | "REQUEUE_HOLD" | "REQUEUE_FED" | "SPECIAL_EXIT" => (State::Retrying, "REQUEUED"),
            "CANCELLED" => (State::Cancelled, word),
            "COMPLETED" => (State::Succeeded, word),
            "FAILED" | "TIMEOUT" | "DEADLINE" | "OUT_OF_MEMORY" | "NODE_FAIL" | "BOOT_FAIL" | "PREEMPTED" => {
                (State::Failed, word)
            }
            _ => return None,
        };
        Some(Self { state, reason: reason.to_owned(), platform: "Slurm".to_owned(), ..self })
    }

    /// Returns the report as a JSON object of at most [`MAX_BYTES`]. If it is larger, its longest fields lose their ends.
    pub fn to_line(&self, occasion: Occasion) -> String {
        let mut line = self.to_whole_line(occasion);
        let mut max_field_bytes = MAX_BYTES;
        while line.len() > MAX_BYTES {
            max_field_bytes /= 2;
            line = self.clone().shortened(max_field_bytes).to_whole_line(occasion);
        }
        line
    }

    fn to_whole_line(&self, occasion: Occasion) -> String {
        #[derive(Serialize)]
        struct Line<'a> {
            level: &'a str,
            #[serde(flatten)]
            report: &'a StateReport,
        }

        let level = if occasion == Occasion::Change { "info" } else { "debug" };
        serde_json::to_string(&Line { level, report: self }).expect("strings and numbers are serializable")
    }

    fn shortened(mut self, max_field_bytes: usize) -> Self {
        for text in [
            &mut self.id,
            &mut self.platform,
            &mut self.reason,
            &mut self.message,
            &mut self.part,
            &mut self.command_id,
            &mut self.parent_command_id,
            &mut self.name,
            &mut self.schedule,
            &mut self.owner,
            &mut self.account,
        ] {
            text.truncate(text.floor_char_boundary(max_field_bytes));
        }
        for list in [&mut self.nodes, &mut self.down_nodes] {
            *list = cut_host_list(list, max_field_bytes);
        }

        let mut sidecar_bytes = 0;
        self.sidecars.retain(|name| {
            sidecar_bytes += name.len() + 1;
            sidecar_bytes <= max_field_bytes
        });
        let mut link_bytes = 0;
        self.links.retain(|tool, link| {
            link_bytes += tool.len() + link.len();
            link_bytes <= max_field_bytes
        });
        self
    }
}

impl State {
    /// Returns `true` if the run or the part will not run again by itself.
    pub fn is_final(self) -> bool {
        self >= Self::Ended
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Returns `true` if each line of the stream with `labels` must be a report.
pub fn is_report_stream(labels: &Labels) -> bool {
    // The events of a run that has only reports inherit their label.
    labels.get(LABEL) == Some(LABEL_VALUE) && labels.get(events::LABEL).is_none()
}

/// Makes a report valid again whose [`strings`] were masked. A mask can make it too large, erase its `id`, or break a link.
pub fn repair(masked: Vec<u8>) -> Vec<u8> {
    if StateReport::parse(&masked).is_ok() {
        return masked;
    }
    let Ok(mut report) = serde_json::from_slice::<StateReport>(&masked) else { return masked };

    if report.id.is_empty() {
        ERASED_ID.clone_into(&mut report.id);
    }
    report.links.retain(|_, link| is_web_page(link));
    let is_repetition = memchr::memmem::find(&masked, REPETITION_TEXT.as_bytes()).is_some();
    report.to_line(if is_repetition { Occasion::Repetition } else { Occasion::Change }).into_bytes()
}

/// Cuts a host list of more than `max_bytes` at a comma, so that it stays valid.
pub fn cut_host_list(list: &str, max_bytes: usize) -> String {
    if list.len() <= max_bytes {
        return list.to_owned();
    }
    let (kept, _) = list[..list.floor_char_boundary(max_bytes)].rsplit_once(',').unwrap_or_default();
    if kept.rfind('[') > kept.rfind(']') { format!("{kept}]") } else { kept.to_owned() }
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

fn is_web_page(link: &str) -> bool {
    link.starts_with("https://") || link.starts_with("http://")
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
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
    fn a_long_message_loses_only_its_end() {
        let report =
            StateReport { id: "7".into(), message: "ü".repeat(MAX_BYTES), ..StateReport::default() };
        let read = StateReport::parse(report.to_line(Occasion::Change).as_bytes()).unwrap();
        assert_eq!(read, StateReport { message: "ü".repeat(MAX_BYTES / 4), ..report });
    }

    #[test]
    fn a_line_is_valid_however_large_the_fields_are() {
        let text = || "\u{1}".repeat(MAX_BYTES);
        let names = || (0..MAX_BYTES).map(|number| number.to_string());
        let report = StateReport {
            id: text(),
            state: State::Failed,
            platform: text(),
            reason: text(),
            message: text(),
            part: text(),
            command_id: text(),
            parent_command_id: text(),
            name: text(),
            schedule: text(),
            owner: text(),
            account: text(),
            nodes: format!("gpu[{}]", Vec::from_iter(names()).join(",")),
            down_nodes: text(),
            sidecars: names().collect(),
            links: names().map(|name| (name, "https://ray".to_owned())).collect(),
            ..StateReport::default()
        };

        let read = StateReport::parse(report.to_line(Occasion::Change).as_bytes()).unwrap();
        assert_eq!(read.state, State::Failed);
        assert!(read.nodes.starts_with("gpu[0,1,") && read.nodes.ends_with(']'), "{}", read.nodes);
    }

    #[test]
    fn repairs_what_a_mask_has_broken() {
        let masked = br#"{"level":"debug","id":"","state":"running","links":{"a":"x","b":"http://b"}}"#;
        let repaired = br#"{"level":"debug","id":"-","state":"running","links":{"b":"http://b"}}"#;
        assert_eq!(repair(masked.to_vec()), repaired);
    }
}
