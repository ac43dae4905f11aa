//! One entry of a run, with the process that wrote it and the place to which it was written.

use std::sync::Arc;

use skald_model::{LabelsRef, Timestamp};
use skald_records::envelope::Contents;
use skald_records::level::Level as Declared;
use skald_records::progress_bar::has_bar;
use skald_records::trace::Part;
use skald_records::{Joiner, Record};

use crate::reading::length::Length;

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
    /// A hash of the name of its container, or 0.
    pub container: u64,
}

/// The process that wrote a line, as the line and its labels state it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin {
    /// The pod or host, or empty.
    pub host: String,
    /// The global rank, or the rank within the host.
    pub rank: Option<u32>,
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
    /// Identifies the command of a script, or is empty.
    pub command: String,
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
            self.envelope = Some(Length::Line.shorten(&stored));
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
            self.envelope.get_or_insert_with(|| Length::Line.shorten(&stored));
        }
        self.text = Length::Line.shorten(&contents.into_text());
        self
    }

    /// Returns the line as it is stored, with all its fields.
    pub fn stored(&self) -> &str {
        self.envelope.as_ref().unwrap_or(&self.text)
    }

    /// Returns `true` for an error record, or a row that is recognizably part of a trace. Their values say nothing about the run.
    pub(crate) fn is_failure(&self) -> bool {
        // Airflow makes an error of all that a task writes to its standard error, and a crash may end a progress bar's line.
        let is_error = self.level.is_error() && !self.stored().contains("task.stderr");
        let has_trace = || !Record::read(&self.text, LabelsRef::EMPTY).exceptions.is_empty();
        !has_bar(self.text.as_bytes())
            && (is_error || (Joiner::<()>::may_hold(self.text.as_bytes()) && has_trace()))
    }

    /// Returns the size of its texts.
    pub fn text_bytes(&self) -> usize {
        self.text.len() + self.envelope.as_ref().map_or(0, String::len)
    }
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
