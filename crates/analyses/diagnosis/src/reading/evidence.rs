//! The input of a diagnosis.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skald_model::{LabelsRef, TimeRange, Timestamp};
use skald_records::envelope::Contents;
use skald_records::level::Level as Declared;
use skald_records::trace::Part;

use crate::cause::nodes::Placement;
use crate::events::{self, has_progress};
use crate::outcome::{attempts, silent_run};
use crate::reading::heartbeats::Heartbeats;
use crate::reading::job::Job;
use crate::reading::known::KnownFailures;
use crate::reading::workers::{Activity, Origin, Roster};
use crate::reading::{normalize, ranks};
use crate::report::run::{Diagnosis, Status};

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
    /// The longest pause that the run has stated in a label.
    pub max_pause: Option<Duration>,
    /// The site's own known failures.
    pub site: Arc<KnownFailures>,
    pub(crate) job: Option<Job>,
    pub(crate) pauses: Vec<TimeRange>,
    pub(crate) step_pauses: Vec<TimeRange>,
}

/// When a run has logged. The minutes are enough.
#[derive(Debug, Default)]
pub struct Rhythm {
    /// The times of its lines.
    pub lines: Vec<Timestamp>,
    /// The times of its steps.
    pub steps: Vec<Timestamp>,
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
    /// The record as a plain logger would write it, which may have several rows.
    pub text: String,
    /// The line as it is stored, if that differs.
    pub envelope: Option<String>,
    /// Whether its level is that of a structured logger.
    pub is_structured: bool,
    /// See [`Contents::writer`].
    pub writer: u64,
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
        evidence.set_rhythm(Rhythm::new(&evidence.lines));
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

    /// Learns how long the run usually pauses.
    pub fn set_rhythm(&mut self, mut rhythm: Rhythm) {
        rhythm.lines.sort_unstable();
        rhythm.steps.sort_unstable();
        self.pauses = silent_run::longest_pauses(&rhythm.lines);
        self.step_pauses = silent_run::longest_pauses(&rhythm.steps);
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
        let events = events::events(rows, &roster, &self.site);

        let mut diagnosis = attempts::diagnose(self, &roster, events, now);
        diagnosis.classify(&self.site);
        diagnosis.hints.extend(silent_run::buffering_hint(self));
        placement.locate(self, &mut diagnosis);
        if matches!(diagnosis.status, Status::Stalled | Status::Lost)
            && let [node] = &Vec::from_iter(diagnosis.nodes.clone())[..]
            && silent_run::has_lost_node(self, diagnosis.last_progress)
        {
            diagnosis.blame_sender(node);
        }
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

impl Rhythm {
    /// Returns the rhythm of consecutive `lines`.
    pub fn new(lines: &[Line]) -> Self {
        let steps = lines.iter().filter(|line| has_progress(&line.text));
        Self {
            lines: lines.iter().map(|line| line.time).collect(),
            steps: steps.map(|line| line.time).collect(),
        }
    }
}

impl Line {
    /// Adds the text of a stored `line`, whose structured metadata is `attributes`. Reads the rank and the level if they are unknown.
    #[must_use]
    pub fn with_entry(mut self, line: &[u8], attributes: LabelsRef<'_>) -> Self {
        let stored = skald_formats::utf8::repair(line);
        let mut contents = Contents::new(&stored, attributes);
        self.origin.rank = self.origin.rank.or_else(|| contents.rank());
        self.writer = contents.writer;

        // A field may be a copy of what the text says.
        let fields = contents.fields.iter().chain(attributes.iter());
        let is_new = |(path, value): &(&str, &str)| {
            let name = path.rsplit('.').next().unwrap_or_default();
            !contents.message.contains(name) || !contents.message.contains(value)
        };
        let measurements = format_measurements(fields.filter(is_new));
        if contents.was_wrapped() {
            self.envelope = Some(shorten(&stored));
            self.is_structured = contents.is_structured();
        }

        // The priority of syslog or the journal is that of the whole stream.
        if contents.has_priority || self.level == Level::Unknown {
            let outer = (contents.was_wrapped() && !contents.has_priority).then_some(&stored);
            let mut levels =
                outer.into_iter().chain([&contents.message]).map(|text| Declared::in_line(text.as_bytes()));
            self.level = levels.find(|level| *level != Declared::Unknown).map_or(Level::Unknown, Level::from);
        }

        if !measurements.is_empty() && Part::new(&contents.message) == Part::Other {
            let row_end = contents.message.find('\n').unwrap_or(contents.message.len());
            contents.message.to_mut().insert_str(row_end, &measurements);
            self.envelope.get_or_insert_with(|| shorten(&stored));
        }
        self.text = shorten(&contents.into_text());
        self
    }

    /// Returns the line as it is stored, with all its fields.
    pub fn stored(&self) -> &str {
        self.envelope.as_ref().unwrap_or(&self.text)
    }

    /// Returns the size of its texts.
    pub fn text_bytes(&self) -> usize {
        self.text.len() + self.envelope.as_ref().map_or(0, String::len)
    }
}

/// A long text loses its middle, because a traceback ends with its exception.
fn shorten(text: &str) -> String {
    if text.len() <= MAX_LINE_BYTES {
        return text.to_owned();
    }
    let head = &text[..text.floor_char_boundary(MAX_LINE_BYTES / 2)];
    let tail = &text[text.ceil_char_boundary(text.len() - MAX_LINE_BYTES / 2)..];
    format!("{head} … {tail}")
}

/// Returns the fields that show progress or an outcome, as ` name=value`.
fn format_measurements<'f>(fields: impl Iterator<Item = (&'f str, &'f str)>) -> String {
    const WORDS: [&str; 6] = ["step", "iter", "epoch", "loss", "grad_norm", "world_size"];

    let mut text = String::new();
    for (path, value) in fields.filter(|(path, _)| !path.starts_with("kubernetes")) {
        let name = path.rsplit('.').next().unwrap_or_default();
        let is_number = value.split('/').all(|part| part.parse::<f64>().is_ok());
        if name == "final_state" || (is_number && WORDS.iter().any(|word| name.contains(word))) {
            text += &format!(" {name}={value}");
        }
    }
    text
}

impl From<Declared> for Level {
    fn from(level: Declared) -> Self {
        Self::new(Some(level.as_str()))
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
