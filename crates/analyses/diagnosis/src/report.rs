//! Stage 5 takes a [`Diagnosis`](crate::Diagnosis) and its evidence, and gives the [`Run`](run::Run) that users see.
//!
//! [`next`] says whether to retry, [`progress`] how far the run has come, and [`facts`] gives its duration, loss and settings.
//! [`summary`] adds up many runs.

pub(crate) mod facts;
pub(crate) mod next;
pub(crate) mod progress;
pub(crate) mod run;
pub mod summary;
pub(crate) mod workflow;
