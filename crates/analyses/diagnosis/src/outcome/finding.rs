//! The state of a run, and the *findings* that say what went wrong in it.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skald_model::{Timestamp, rfc3339};

use crate::events::event::{Event, Fault, Kind, Role, Severity, signature};

/// The signatures of hangs.
pub(crate) const RUN_HUNG: &str = "the run hung";
pub(crate) const NO_LOGS: &str = "no logs from node";
const RUN_LOST: &str = "the run was lost";
pub(crate) const RANK_SILENT: &str = "a rank went silent";

/// The state of a run, from worst to best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// It did not recover from an error, or its scheduler ended it.
    Failed,
    /// Its latest loss is NaN or infinite.
    Diverged,
    /// It hangs: a rank went silent before the others, or all did although the job still runs.
    Stalled,
    /// It is gone without a word: its signs of life have stopped, or its steps short of their end.
    Lost,
    /// A person stopped it.
    Cancelled,
    /// An attempt has failed, and its platform will start another.
    Retrying,
    /// It was submitted, and does not run yet.
    Waiting,
    /// Its platform says that it runs, or it logged recently.
    Running,
    /// It no longer logs, and no line says why.
    Stopped,
    /// It did all its work.
    Succeeded,
    /// It was not diagnosed.
    #[default]
    Unknown,
}

/// Something that went wrong in a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Finding {
    /// What happened.
    pub kind: FindingKind,
    /// The [name](crate::Worker::name) of the worker, or empty if it is unknown.
    pub worker: String,
    /// The time of the error, or of the last line of a silent worker.
    pub time: Rfc3339,
    /// A description in one line.
    pub message: String,
    /// The whole error with its traceback, or the last lines of a worker that logged no error.
    pub text: String,
    /// How sure it is.
    #[serde(default)]
    pub confidence: Confidence,
    /// Whether the run went on afterward.
    pub recovered: bool,
}

/// The kind of a [`Finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FindingKind {
    /// An exception or an error line.
    Error,
    /// An exit or a verdict that no line explains.
    Unexplained,
    /// A signal or the scheduler ended the process.
    Killed,
    /// A worker stopped logging without an error, apart from a heartbeat.
    Silent,
    /// The first loss that is NaN or infinite.
    Nan,
    /// An error that came after the cause, usually as its consequence.
    FollowUp,
}

/// How sure it is that a finding is the cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Confidence {
    /// It is the best candidate, but may be a symptom.
    Low,
    /// It is inferred, such as from the order of lines or by comparing ranks.
    #[default]
    Medium,
    /// A crash or the scheduler states it, and its category.
    High,
}

/// A timestamp in nanoseconds that serializes as an RFC 3339 string, because JSON numbers lose precision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rfc3339(pub Timestamp);

impl Status {
    /// Returns `true` if the run's owner should be told.
    pub fn is_incident(self) -> bool {
        self <= Self::Lost
    }

    /// Returns `true` if the run's work is in vain.
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::Diverged)
    }
}

impl Finding {
    /// Returns the worker and the message in one line.
    pub fn summary(&self) -> String {
        let lead = if self.recovered { "recovered from " } else { "" };
        let separator = if self.worker.is_empty() { "" } else { ": " };
        format!("{lead}{}{separator}{}", self.worker, self.message)
    }

    pub(crate) fn is_hang(&self) -> bool {
        self.kind == FindingKind::Silent && self.worker.is_empty()
    }

    pub(crate) fn signature(&self) -> String {
        match self.kind {
            _ if self.is_hang() && self.message.starts_with(NO_LOGS) => self.message.clone(),
            _ if self.is_hang() && self.message.starts_with("lost") => RUN_LOST.to_owned(),
            _ if self.is_hang() => RUN_HUNG.to_owned(),
            FindingKind::Nan => "the loss is not finite".to_owned(),
            FindingKind::Silent => RANK_SILENT.to_owned(),
            _ => signature(&self.message),
        }
    }
}

impl Event<'_> {
    pub(crate) fn to_finding(&self, kind: FindingKind) -> Finding {
        Finding {
            kind,
            worker: self.worker.to_string(),
            time: Rfc3339(self.time()),
            message: self.message(),
            text: self.text.clone(),
            confidence: self.confidence(kind),
            recovered: false,
        }
    }

    fn confidence(&self, kind: FindingKind) -> Confidence {
        match (kind, self.kind) {
            (FindingKind::Silent, _) => Confidence::Medium,
            (FindingKind::Killed | FindingKind::Nan, _) => Confidence::High,
            (FindingKind::Error, Kind::Fault(Fault { role: Role::Specific, severity })) => {
                if severity >= Severity::Crash || self.is_known_cause {
                    Confidence::High
                } else {
                    Confidence::Medium
                }
            }
            _ => Confidence::Low,
        }
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Confidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for FindingKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl Serialize for Rfc3339 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&rfc3339::format(self.0))
    }
}

impl<'de> Deserialize<'de> for Rfc3339 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        rfc3339::parse(text.as_bytes())
            .map(Self)
            .ok_or_else(|| serde::de::Error::custom("expected an RFC 3339 time"))
    }
}
