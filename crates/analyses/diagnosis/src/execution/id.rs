//! The IDs of executions and incidents. They are stored, and take no text from the log.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64;

use crate::outcome::finding::Status;

/// The bits of an [`ExecutionId`] that tell the launches with one name apart.
const LAUNCH_BITS: u64 = 0xffff;

/// Identifies an execution within its run. Its *name* is its job, command and attempt, which several launches can share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ExecutionId(Hash);

/// Identifies an incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IncidentId(Hash);

/// What is wrong with an execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IncidentKind {
    /// See [`Status::Failed`].
    Failed = 0,
    /// See [`Status::Diverged`].
    Diverged = 1,
    /// See [`Status::Stalled`].
    Stalled = 2,
    /// See [`Status::Lost`].
    Lost = 3,
    /// It cannot start until a person acts.
    Blocked = 4,
    /// Its lines show that it keeps crashing and starting again.
    Crashing = 5,
}

/// Is written as 16 hexadecimal digits, because JSON numbers lose precision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Hash(u64);

impl ExecutionId {
    /// The one execution of a run on which no platform reports.
    pub const INFERRED: Self = Self(Hash(0));

    /// Returns the ID of the first launch with this name.
    pub fn new(job: &str, command: &str, attempt: u32) -> Self {
        Self(Hash(xxh3_64(format!("{job}\0{command}\0{attempt}").as_bytes()) & !LAUNCH_BITS))
    }

    /// Returns the ID of a later launch with its name, which `second` tells from the others.
    #[must_use]
    pub fn relaunched(self, second: i64) -> Self {
        Self(Hash(self.name() | (xxh3_64(&second.to_le_bytes()) & LAUNCH_BITS)))
    }

    /// Returns the ID of the first launch with its name.
    #[must_use]
    pub fn first_launch(self) -> Self {
        Self(Hash(self.name()))
    }

    /// Returns what the launches with its name share.
    pub fn name(self) -> u64 {
        self.0.0 & !LAUNCH_BITS
    }
}

impl IncidentId {
    /// `subject` and `salt` tell the incidents of one `run` and `kind` apart.
    pub fn new(run: &str, kind: IncidentKind, subject: u64, salt: i64) -> Self {
        Self(Hash(xxh3_64(format!("{run}\0{}\0{subject}\0{salt}", kind as u8).as_bytes())))
    }

    /// Returns the ID for the next time that the same thing goes wrong.
    #[must_use]
    pub fn successor(self) -> Self {
        Self(Hash(xxh3_64(&self.0.0.to_le_bytes())))
    }
}

impl IncidentKind {
    /// Returns the kind of incident that an execution with `status` is, if any. `needs_action` is what its platform says.
    pub fn new(status: Status, needs_action: bool) -> Option<Self> {
        match status {
            Status::Failed => Some(Self::Failed),
            Status::Diverged => Some(Self::Diverged),
            Status::Stalled => Some(Self::Stalled),
            Status::Lost => Some(Self::Lost),
            Status::Waiting if needs_action => Some(Self::Blocked),
            _ => None,
        }
    }

    /// Returns the status of an execution with such an incident.
    pub fn status(self) -> Status {
        match self {
            Self::Failed => Status::Failed,
            Self::Diverged => Status::Diverged,
            Self::Stalled => Status::Stalled,
            Self::Lost => Status::Lost,
            Self::Blocked => Status::Waiting,
            Self::Crashing => Status::Running,
        }
    }
}

impl fmt::Display for ExecutionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

impl fmt::Display for IncidentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

impl fmt::Debug for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl Serialize for Hash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{self:?}"))
    }
}

impl<'de> Deserialize<'de> for Hash {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let digits = String::deserialize(deserializer)?;
        u64::from_str_radix(&digits, 16).map(Self).map_err(serde::de::Error::custom)
    }
}
