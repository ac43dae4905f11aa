//! The findings of a whole run, and the [known failure](crate::reading::known) that its cause is.

use std::collections::{BTreeMap, BTreeSet};

use skald_formats::state_report::State;
use skald_model::Timestamp;

use crate::outcome::finding::{Confidence, Finding, FindingKind, NO_LOGS, Status};
use crate::outcome::task::Task;
use crate::outcome::usage::Usage;
use crate::reading::known::{self, Category, KnownFailure, KnownFailures};
use crate::reading::workers::{WorkerId, WorkerStats};

/// How a run ended, and why.
#[derive(Debug, Default)]
pub struct Diagnosis {
    /// How it ended.
    pub status: Status,
    /// What its platform says, unless its lines decide.
    pub(crate) reported: Option<State>,
    /// The kind of its cause, if it failed.
    pub category: Option<Category>,
    /// The cause first.
    pub findings: Vec<Finding>,
    /// The statistics of each worker, and of the launcher that started them.
    pub workers: BTreeMap<WorkerId, WorkerStats>,
    /// The tasks, if the lines name any.
    pub tasks: Vec<Task>,
    /// See [`Run::task`](crate::Run::task).
    pub task: String,
    /// Some of the other tasks that have failed.
    pub(crate) other_tasks: Vec<String>,
    /// See [`Run::restarts`](crate::Run::restarts).
    pub restarts: usize,
    /// See [`Run::nodes`](crate::Run::nodes).
    pub nodes: BTreeSet<String>,
    /// See [`Run::node`](crate::Run::node).
    pub node: String,
    /// See [`Run::usage`](crate::Run::usage).
    pub usage: Usage,
    /// What a kernel log has contributed, in words that quote nothing of it.
    pub kernel_fault: Option<String>,
    /// Advice on how to make its logs tell more.
    pub hints: Vec<String>,
    /// The time of the last progress, or the smallest timestamp.
    pub(crate) last_progress: Timestamp,
    /// The signature with which two attempts in a row have crashed, without progress.
    pub(crate) repeated: Option<String>,
}

impl Diagnosis {
    /// Sets the category of a failure, and lowers the confidence in a cause whose kind is guessed or unknown.
    pub(crate) fn classify(&mut self, site: &KnownFailures) {
        let Some(cause) = self.findings.first_mut() else { return };
        if !matches!(self.status, Status::Failed | Status::Retrying | Status::Waiting) || cause.recovered {
            return;
        }

        let known = look_up(cause, site);
        self.category = Some(known.and_then(|known| known.category).unwrap_or(Category::Unknown));
        let is_stated = cause.kind == FindingKind::Nan
            || known.is_some_and(|known| known.category.is_some() && !known.guess);
        if cause.confidence == Confidence::High && !is_stated {
            cause.confidence = Confidence::Medium;
        }
    }

    /// Returns `true` if a finding rests on the silence of the whole run, and so on [`Evidence::set_rhythm`](crate::Evidence::set_rhythm).
    pub fn depends_on_rhythm(&self) -> bool {
        self.findings.iter().any(Finding::is_hang)
    }

    /// Explains the silence of the run by that of all streams of its `node`.
    pub fn blame_sender(&mut self, node: &str) {
        let Some(hang) = self.findings.iter().find(|finding| finding.is_hang()) else { return };
        self.findings = vec![Finding { message: format!("{NO_LOGS} {node}"), ..hang.clone() }];
        self.status = Status::Lost;
        node.clone_into(&mut self.node);
    }
}

pub(crate) fn look_up<'k>(cause: &Finding, site: &'k KnownFailures) -> Option<&'k KnownFailure> {
    // The message of a long line has lost its middle.
    let own = site
        .find_cause(&cause.message)
        .or_else(|| site.find_cause(if cause.kind == FindingKind::Error { &cause.text } else { "" }));
    match own {
        Some((known, _)) => Some(known),
        None if cause.kind == FindingKind::Unexplained => None,
        // What the others say after a silence is no bug of theirs.
        None if cause.kind == FindingKind::Silent
            && matches!(known::category(&cause.message), Category::Code | Category::Data) =>
        {
            None
        }
        None => known::built_in(&cause.message),
    }
}
