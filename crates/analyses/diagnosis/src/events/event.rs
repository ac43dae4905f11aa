//! The events of a run, which the later stages read.
//!
//! A *source* is a log file, or other lines whose order is known.

use std::time::Duration;

use skald_model::time::{Timestamp, TimestampExt};
use skald_records::pattern::Pattern;

use crate::events::messages::{Meaning, Meanings};
use crate::events::progress::Progress;
use crate::reading::known::{self, Category};
use crate::reading::length::Length;
use crate::reading::line::Line;
use crate::reading::workers::WorkerId;

static WARNING: Pattern = Pattern::new(r"(?i)warn|\bW\d{4} ");
static SLURM_PREAMBLE: Pattern = Pattern::new(
    r"^.*\*\*\* (?:JOB|STEP) \S+ (?:ON \S+ )?(CANCELLED) AT \S+| \*\*\*.*|^slurmstepd\S* error: ",
);

/// A row, or all rows of a traceback.
#[derive(Clone, Debug)]
pub(crate) struct Event<'a> {
    /// The position among the events of the run.
    pub(crate) index: usize,
    /// The line in which the event begins.
    pub(crate) line: &'a Line,
    /// Identifies the source of that line.
    pub(crate) source: usize,
    /// The worker that the event is about.
    pub(crate) worker: WorkerId,
    pub(crate) kind: Kind,
    pub(crate) progress: Option<Progress>,
    /// The rows, without their prefixes.
    pub(crate) text: String,
    /// Describes the event, if the first row does not.
    pub(crate) headline: Option<String>,
    /// Whether the site's file calls it a cause.
    pub(crate) is_known_cause: bool,
}

/// What an event means for the outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Ordinary,
    /// An ordinary line with a word such as `failed`.
    Complaint,
    /// A loss that is not finite.
    Nan,
    Fault(Fault),
    Completion(Claim),
    Verdict(Verdict),
    /// The first line of an attempt.
    Start,
}

/// Something that may have ended the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) severity: Severity,
    pub(crate) role: Role,
}

/// How certain it is that a fault ended its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Severity {
    /// An error line, which programs often survive.
    Error,
    /// An exception that the program logged itself, or that ended only a thread.
    Caught,
    /// An exception or a crash that may have been caught.
    Crash,
    /// An uncaught exception, or an exit.
    Fatal,
}

/// What a fault explains, from most to least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    /// The message says what went wrong.
    Specific,
    /// A signal ended the process before it could say anything.
    Killed,
    /// A connection broke, to something that need not be a rank.
    LostConnection,
    /// Another rank is gone or late.
    Peer,
    /// A person stopped the process.
    Interrupted,
    /// Something told the process to stop.
    Terminated,
    /// The process exited with a code.
    Exit,
    /// The message only reports that something else failed.
    Wrapper,
}

/// How strongly a line claims that the run has completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Claim {
    /// A word such as `done`, which may end any stage.
    Word,
    /// Words such as `Total time`, which count only near the end.
    Closing,
    /// A sentence such as `Training completed`. A wrapper script prints it after a crash too.
    Sentence,
    /// A framework or a launcher reports the completion.
    Framework,
}

/// What a scheduler says, from least to most informative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    /// The script exited with 0, which says nothing about the commands before its last.
    ScriptCompleted,
    /// The job waits to go on.
    Paused,
    Succeeded,
    /// The attempt has failed, and the scheduler will make another.
    Retrying,
    Failed,
    Cancelled,
    /// The scheduler ended the job, for example at its time limit.
    Ended,
}

impl Role {
    /// Returns what the error `message` explains.
    pub(crate) fn for_message(message: &str) -> Self {
        let meanings = Meanings::for_row(message);
        let details = Meanings::details(message);

        if meanings.has(Meaning::Interrupted) {
            Self::Interrupted
        } else if meanings.has(Meaning::Terminated) {
            Self::Terminated
        } else if meanings.has(Meaning::TraceHeader) || details.has(Meaning::Wrapper) {
            Self::Wrapper
        } else if details.has(Meaning::Peer) && !known::category(message).is_local() {
            Self::Peer
        } else if details.has(Meaning::LostConnection) {
            Self::LostConnection
        } else {
            Self::Specific
        }
    }
}

impl Event<'_> {
    pub(crate) fn time(&self) -> Timestamp {
        self.line.time
    }

    /// Returns the time from `earlier` to this event, or zero if this one came first.
    pub(crate) fn since(&self, earlier: &Event<'_>) -> Duration {
        self.time().since(earlier.time())
    }

    pub(crate) fn step(&self) -> Option<u64> {
        self.progress.as_ref()?.step
    }

    pub(crate) fn fault(&self) -> Option<Fault> {
        if let Kind::Fault(fault) = self.kind { Some(fault) } else { None }
    }

    pub(crate) fn has_role(&self, role: Role) -> bool {
        self.fault().is_some_and(|fault| fault.role == role)
    }

    pub(crate) fn is_at_least(&self, severity: Severity) -> bool {
        self.fault().is_some_and(|fault| fault.severity >= severity)
    }

    /// Returns `true` if the event reports that a process has ended.
    pub(crate) fn is_exit(&self) -> bool {
        self.has_role(Role::Exit) || self.has_role(Role::Killed)
    }

    /// Returns `true` if a person or a program told the process to stop.
    pub(crate) fn is_stop_signal(&self) -> bool {
        self.has_role(Role::Interrupted) || self.has_role(Role::Terminated)
    }

    /// Returns `true` for a line that shows only that its process was at work.
    pub(crate) fn is_routine(&self) -> bool {
        matches!(self.kind, Kind::Ordinary | Kind::Complaint | Kind::Nan | Kind::Completion(Claim::Word))
    }

    pub(crate) fn is_warning(&self) -> bool {
        WARNING.is_match(self.line.stored())
    }

    /// Returns `true` if this event is known to come after `other`.
    pub(crate) fn follows(&self, other: &Self) -> bool {
        self.source == other.source && self.index > other.index
    }

    /// Returns `true` if the worker of the routine line `earlier` writes it again here, apart from its values.
    pub(crate) fn repeats(&self, earlier: &Self) -> bool {
        self.is_routine()
            && self.index > earlier.index
            && self.worker == earlier.worker
            && signature(&self.text) == signature(&earlier.text)
    }

    /// Returns a description in one line.
    pub(crate) fn message(&self) -> String {
        self.headline
            .clone()
            .unwrap_or_else(|| Length::Headline.shorten(self.text.lines().next().unwrap_or_default()))
    }

    pub(crate) fn category(&self) -> Category {
        known::category(&self.message())
    }
}

/// Returns the part of `message` that is the same whenever the error occurs, and whichever exception has wrapped it.
pub(crate) fn signature(message: &str) -> String {
    let root = message.rsplit_once(" (after ").and_then(|(_, root)| root.strip_suffix(')'));
    let root = root.filter(|root| root.contains(": ")).unwrap_or(message);
    skald_records::signature::shape(&SLURM_PREAMBLE.replace_all(root, "$1"))
}
