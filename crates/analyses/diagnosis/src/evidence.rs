//! The input of a diagnosis.

use std::collections::BTreeMap;
use std::sync::Arc;

use skald_model::{TimeRange, Timestamp};

use crate::nodes::Placement;
use crate::workers::Roster;
use crate::{Activity, Diagnosis, Heartbeats, Job, Origin, attempts, extract, hangs, normalize, ranks};

/// A longer line is shortened by cutting out its middle.
const MAX_LINE_BYTES: usize = 32 << 10;
/// The source of the line that stands for the accounting.
pub(crate) const ACCOUNTING_FILE: &str = "sacct";

/// What is known about a run.
#[derive(Debug, Default)]
pub struct Evidence {
    /// Counts that cover all lines of the run.
    pub activities: Vec<Activity>,
    /// Some of the lines, sorted by time. They must include the last ones of each source.
    pub lines: Vec<Line>,
    /// The first lines of the sources whose start is not in `lines`. They count only for the [`Facts`](crate::Facts)
    /// and the planned length, because a gap after their steps would look like silence.
    pub head: Vec<Line>,
    /// The lines that processes keep repeating without making progress. If there are any, `lines` must also include
    /// the last non-heartbeat lines of the run, and of each process that sends heartbeats.
    pub heartbeats: Heartbeats,
    /// The node of each [`Origin::host`], as labels state it. It is empty for a pod whose node is unknown.
    pub nodes: BTreeMap<String, String>,
    pub(crate) job: Option<Job>,
    pub(crate) pauses: Vec<TimeRange>,
}

/// An entry of a run.
#[derive(Clone, Debug, Default)]
pub struct Line {
    /// When the line was written or, if that is unknown, read.
    pub time: Timestamp,
    /// The process that wrote it.
    pub origin: Origin,
    /// Where it was written to.
    pub source: Arc<Source>,
    /// The detected level.
    pub level: Level,
    /// The text, which may have several lines.
    pub text: String,
}

/// A sequence of lines whose order is known, such as a log file.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Source {
    /// The task of a workflow, or empty.
    pub task: String,
    /// The number of the attempt, if each has its own file. Otherwise 0.
    pub attempt: u32,
    /// The file, whose lines may have the time at which it was read. Empty for all lines that got their timestamps
    /// as they were written, such as those of containers.
    pub file: String,
}

/// The level of a line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Level {
    /// The line has none.
    #[default]
    Unknown,
    /// A warning or less.
    Harmless,
    /// An error.
    Error,
    /// Critical or fatal.
    Fatal,
}

impl Evidence {
    /// Returns the evidence of a run that has only `lines`, and no containers that restart.
    pub fn from_lines(mut lines: Vec<Line>) -> Self {
        lines.sort_by_key(|line| line.time);

        let mut activities = BTreeMap::new();
        for line in &lines {
            activities.entry(&line.origin).or_insert_with(|| Activity::for_line(line)).add(line);
        }
        let mut evidence = Self { activities: activities.into_values().collect(), lines, ..Self::default() };
        evidence.drop_doubtful_ranks();
        evidence.heartbeats = Heartbeats::new(&evidence.lines);
        evidence.set_rhythm(evidence.lines.iter().map(|line| line.time).collect());
        evidence
    }

    /// Adds what the scheduler says about a run whose last line has this `time`.
    pub fn add_job(&mut self, job: Job, time: Timestamp) {
        if let Some(text) = job.verdict() {
            let source = Source { file: ACCOUNTING_FILE.to_owned(), ..Source::default() };
            self.lines.push(Line { time, source: source.into(), text, ..Line::default() });
        }
        self.job = Some(job);
    }

    /// Returns what the scheduler says about the run.
    pub fn job(&self) -> Option<&Job> {
        self.job.as_ref()
    }

    /// Learns how long the run usually pauses from `times`: those of consecutive lines, or of the minutes that have lines.
    pub fn set_rhythm(&mut self, mut times: Vec<Timestamp>) {
        times.sort_unstable();
        self.pauses = hangs::longest_pauses(&times);
    }

    /// Removes the ranks of lines that only look as if a launcher had numbered them, such as R's `[1] "done"`.
    pub fn drop_doubtful_ranks(&mut self) {
        ranks::drop_doubtful(self);
    }

    /// Diagnoses the run as of `now`.
    pub fn diagnose(&self, now: Timestamp) -> Diagnosis {
        let roster = Roster::new(&self.activities, &self.lines);
        let rows = normalize::rows(&self.lines);
        let placement = Placement::new(&rows, self);
        let events = extract::events(rows, &roster);

        let mut diagnosis = attempts::diagnose(self, &roster, events, now);
        placement.locate(self, &mut diagnosis);
        if let Some(mut job) = self.job.clone() {
            for line in self.lines.iter().filter(|line| line.text.contains("DUE TO NODE FAILURE")) {
                job.add_node_failure(line.time);
            }
            diagnosis.restarts = diagnosis.restarts.max(job.latest().requeues as usize);
            diagnosis.usage = job.usage(&diagnosis, now);
        }
        diagnosis
    }
}

impl Line {
    /// Returns the text of a stored line. A long one loses its middle, because a traceback ends with its exception.
    pub fn decode(line: &[u8]) -> String {
        if line.len() <= MAX_LINE_BYTES {
            return skald_formats::utf8::repair(line).into_owned();
        }
        let head = String::from_utf8_lossy(&line[..MAX_LINE_BYTES / 2]);
        let tail = String::from_utf8_lossy(&line[line.len() - MAX_LINE_BYTES / 2..]);
        format!("{head} … {tail}")
    }
}

impl Level {
    /// Converts a value of `detected_level`.
    pub fn new(name: Option<&str>) -> Self {
        match name {
            None | Some("unknown") => Self::Unknown,
            Some("error") => Self::Error,
            Some("critical" | "fatal") => Self::Fatal,
            Some(_) => Self::Harmless,
        }
    }

    /// Returns `true` for an error or worse.
    pub fn is_error(self) -> bool {
        matches!(self, Self::Error | Self::Fatal)
    }
}
