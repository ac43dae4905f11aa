//! Reads the logs of a batch job: how it ended and why, its [`metrics`] and its [`settings`].
//!
//! The diagnosis has five stages, one folder each:
//!
//! 1. `reading` gathers the [`Evidence`] of a run. [`identity`] finds the run to which a stream belongs, and [`paths`] that of a file.
//! 2. `events` turns its lines into errors, progress and verdicts. What each framework prints is in `events/messages.txt`.
//!    Stack traces are joined and read by [`skald_records`].
//! 3. `outcome` splits the events into attempts, and decides the [`Status`] of each: which errors it survived, and whether it hangs.
//! 4. `cause` ranks the remaining errors, and finds the category and the node of the first. [`kernel`] adds what that node's kernel logged.
//! 5. `report` makes a [`Run`] of the [`Diagnosis`], and says whether to retry. [`summary`] adds up many runs by node, owner or category.
//!
//! A stage uses only the stages before it, and no two files use each other. [`Evidence::diagnose`] runs stages 2 to 4.
//!
//! [`Executions`] splits a run by its state reports, and says which executions are incidents. Each is diagnosed like a run of its own.
//!
//! The crate does no I/O. The server feeds it stored entries, and `skald runs PATH` feeds it files.
//!
//! # Example
//! ```
//! use skald_diagnosis::{Category, Evidence, Line, Status};
//!
//! let texts = ["step=1 loss=2.3", "torch.OutOfMemoryError: CUDA out of memory"];
//! let lines = texts.map(|text| Line { text: text.to_owned(), ..Line::default() });
//! let diagnosis = Evidence::from_lines(lines.into()).diagnose(0);
//! assert_eq!(diagnosis.status, Status::Failed);
//! assert_eq!(diagnosis.category, Some(Category::OutOfMemory));
//! ```

mod cause;
mod diagnose;
mod events;
mod execution;
pub mod metrics;
mod outcome;
mod reading;
mod report;
pub mod settings;
#[cfg(test)]
mod tests;

pub use cause::diagnosis::Diagnosis;
pub use cause::kernel;
pub use events::{is_evidence, is_stack_frame};
pub use execution::id::{ExecutionId, IncidentId, IncidentKind};
pub use execution::unit::Execution;
pub use execution::verdict::{Problem, Verdict};
pub use execution::{CRASH_LOOP, Executions, RETRY_GRACE};
pub use outcome::finding::{Confidence, Finding, FindingKind, Rfc3339, Status};
pub use outcome::silent_run::{MAX_PAUSE_LABEL, parse_pause};
pub use outcome::task::{Task, Try};
pub use outcome::usage::Usage;
pub use reading::accounting::Accounting;
pub use reading::evidence::Evidence;
pub use reading::heartbeats::Heartbeats;
pub use reading::job::Job;
pub use reading::known::{Category, KnownFailures, RetryVerdict};
pub use reading::launch::Reports;
pub use reading::line::{Level, Line, Origin, Source};
pub use reading::marks::{has_nan, has_progress};
pub use reading::rhythm::{MIN_HANG_TIME, Rhythm};
pub use reading::window::Window;
pub use reading::workers::{Activity, WorkerId, WorkerStats};
pub use reading::{airflow, aliases, identity, paths};
pub use report::facts::Facts;
pub use report::next::{NextStep, Seen};
pub use report::progress::RunProgress;
pub use report::run::{ExecutionSummary, Platform, Run, RunList, RunReport, Worker};
pub use report::summary;
pub use report::workflow::{TaskTry, Workflow};
