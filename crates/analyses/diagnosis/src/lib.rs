//! Reads the logs of a batch job: how it ended and why, its [`metrics`] and its [`settings`].
//!
//! The diagnosis has five stages, one module each:
//!
//! 1. [`identity`] finds the run to which a stream belongs, and [`identify`] that of a file.
//! 2. `normalize` splits lines into rows, and removes colors and prefixes.
//! 3. `extract` turns rows into events: errors, progress and verdicts. What each framework prints is in `messages.txt`.
//! 4. `outcome` decides how the run ended. It asks `recovery` which errors the run survived.
//! 5. `cause` ranks the remaining errors. It asks `silence` and `collectives` which ranks the others waited for.
//!
//! `next` then looks the cause up among the [`KnownFailures`], and says whether to retry.
//!
//! Beside them, `hangs` judges the silence of a whole run, `nodes` finds where the cause occurred, and [`kernel`] adds what
//! the kernels of those nodes logged. [`summary`] adds up many runs by node, owner or category.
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

mod accounting;
mod attempts;
mod cause;
mod collectives;
mod completion;
mod divergence;
mod event;
mod evidence;
mod extract;
mod facts;
mod handlers;
mod hangs;
mod headway;
mod heartbeats;
pub mod identify;
pub mod identity;
mod job;
pub mod kernel;
mod known;
mod messages;
pub mod metrics;
mod next;
mod nodes;
mod normalize;
mod outcome;
mod ranks;
mod recovery;
mod report;
pub mod settings;
mod silence;
pub mod summary;
#[cfg(test)]
mod tests;
mod timeline;
mod window;
mod workers;

pub use accounting::Accounting;
pub use divergence::has_nan;
pub use evidence::{Evidence, Level, Line, Rhythm, Source};
pub use extract::{has_progress, is_evidence, is_stack_frame};
pub use facts::Facts;
pub use hangs::{MAX_PAUSE_LABEL, parse_pause};
pub use headway::Headway;
pub use heartbeats::Heartbeats;
pub use job::{Job, Usage};
pub use known::KnownFailures;
pub use next::{NextStep, RetryVerdict, Seen};
pub use report::{
    Category, Confidence, Diagnosis, Finding, FindingKind, Rfc3339, Run, RunList, RunReport, Status, Worker,
};
pub use window::Window;
pub use workers::{Activity, Origin, WorkerId, WorkerStats};
