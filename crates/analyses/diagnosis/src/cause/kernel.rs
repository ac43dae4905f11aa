//! Explains a failure or a hang from the kernel logs of the run's nodes.
//!
//! Drivers report faults of a GPU only there, and a process that the kernel kills logs nothing. But a node may run other jobs at
//! the same time, so a kernel's line never replaces a cause that it cannot have led to.

use std::time::Duration;

use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};
use skald_records::pattern::Pattern;

use crate::cause::diagnosis::Diagnosis;
pub use crate::cause::nodes::short_name;
use crate::events::messages::{Meaning, Meanings};
use crate::outcome::finding::{Confidence, Finding, FindingKind, Rfc3339, Status};
use crate::reading::known::Category;
use crate::reading::length::Length;

/// Each line that can explain a run contains one of these.
pub const KEYWORDS: [&str; 6] =
    ["Xid", "fallen off the bus", "GPU reset begin", " UE ", "Memory failure", "Killed process"];

/// A regular expression for the Xid errors of programs, which come in thousands.
pub const PROGRAM_ERRORS: &str = r"Xid \([^)]*\): (13|31|43|45),";

/// Peers notice a fault when their collective times out, after 30 minutes at most.
const MAX_DELAY: Duration = Duration::from_mins(35);
/// Allows for clocks and collectors.
const MARGIN: Duration = Duration::from_mins(1);
/// A hang begins some time after the last line.
const MAX_LOGGING_INTERVAL: Duration = Duration::from_mins(10);

static XID: Pattern = Pattern::new(r"Xid \([^)]*\): (\d{1,5})");

/// A line of a kernel log.
#[derive(Debug)]
pub struct KernelLine {
    /// The [short name](short_name) of its node.
    pub node: String,
    /// When it was written.
    pub time: Timestamp,
    /// The line.
    pub text: String,
}

impl Diagnosis {
    /// Returns the time in which the kernel log of one of the [nodes](Self::nodes) could explain the run.
    pub fn kernel_range(&self) -> Option<TimeRange> {
        let cause = self.findings.first()?;
        let is_open = matches!(cause.kind, FindingKind::Silent | FindingKind::Unexplained)
            || self.category == Some(Category::Hardware)
            || Meanings::details(&cause.message).has(Meaning::Symptom);
        if !is_open || self.nodes.is_empty() || !matches!(self.status, Status::Failed | Status::Stalled) {
            return None;
        }

        // The run has survived whatever came before its last progress.
        let time = cause.time.0;
        let start = self.last_progress.clamp(time.minus(MAX_DELAY), time);
        let end = time.plus(if cause.kind == FindingKind::Silent { MAX_LOGGING_INTERVAL } else { MARGIN });
        Some(TimeRange::new(start.minus(MARGIN), end))
    }

    /// Makes the best of `lines`, which are from the [`Self::kernel_range`] of the run's nodes, its cause.
    pub fn add_kernel_log(&mut self, lines: &[KernelLine]) {
        let suspects = lines.iter().filter_map(|line| Some((self.kernel_category(line)?, line)));
        let Some((category, line)) = suspects.min_by_key(|(_, line)| (line.node != self.node, line.time))
        else {
            return;
        };
        let Some(symptom) = self.findings.first() else { return };

        let is_same_node = line.node == self.node;
        let cause = Finding {
            kind: FindingKind::Error,
            worker: if is_same_node { symptom.worker.clone() } else { String::new() },
            time: Rfc3339(line.time),
            message: format!("kernel of {}: {}", line.node, Length::Headline.shorten(&line.text)),
            text: line.text.clone(),
            confidence: if is_same_node && self.category == Some(category) {
                Confidence::High
            } else {
                Confidence::Medium
            },
            recovered: false,
        };
        self.findings.insert(0, cause);
        self.kernel_fault = Some(describe(category, &line.text));
        self.node.clone_from(&line.node);
        self.category = (self.status == Status::Failed).then_some(category);
    }

    fn kernel_category(&self, line: &KernelLine) -> Option<Category> {
        let meanings = Meanings::details(&line.text);
        if meanings.has(Meaning::NodeFault) {
            return (self.category != Some(Category::OutOfMemory)).then_some(Category::Hardware);
        }

        // Other jobs run out of memory all the time, so a process of this one must have vanished there.
        let has_vanished = self.category == Some(Category::OutOfMemory)
            || self.findings.first()?.kind == FindingKind::Silent;
        (meanings.has(Meaning::KernelKill) && has_vanished && line.node == self.node)
            .then_some(Category::OutOfMemory)
    }
}

fn describe(category: Category, line: &str) -> String {
    match XID.capture(line) {
        Some(xid) => format!("the kernel reported Xid {xid}"),
        None if category == Category::OutOfMemory => {
            "the kernel ran out of memory and killed a process".to_owned()
        }
        None => "the kernel reported a hardware fault".to_owned(),
    }
}
