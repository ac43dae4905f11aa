//! Finds the lines that belong to a failure, although they do not stand out by themselves.
//!
//! A *passage* is a sequence of lines of one stream around a [`Grade::Failure`]: indented lines such as stack frames,
//! variants, rare errors, and the blank lines between them. Any other line ends it, so ordinary traffic between
//! two failures stays out.
//!
//! The scan keeps one *chain* of related lines for each stream. The lines of a chain are pending until the chain
//! contains a failure, which turns it into a passage. A *variant* is a slight change of a line that the baseline
//! has.

use std::time::Duration;

use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::time::TimestampExt;
use skald_model::{EntryHash, LogEntry, StreamId, TimeRange, Timestamp};
use skald_patterns::Shaper;

use super::grades::{Grade, Grades};
use super::kinds::Severity;
use super::words::Words;

/// A longer pause ends a passage.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// An error that also occurs in the baseline joins a passage only within this time, as part of the same message.
const MAX_ERROR_PAUSE: Duration = Duration::from_millis(100);
/// More consecutive lines without words end a passage.
const MAX_BLANK_LINES: usize = 3;

/// Identifies an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct EntryKey {
    stream: StreamId,
    identity: EntryHash,
}

/// The passages among the entries scanned so far.
#[derive(Default)]
pub(super) struct Passages {
    /// The entries of passages that are below [`Grade::Notable`].
    pub(super) context: FxHashSet<EntryKey>,
    /// Time ranges that cover `context`, at most one per scan. They may overlap.
    pub(super) windows: Vec<TimeRange>,
    streams: FxHashMap<StreamId, Chain>,
}

/// The latest lines of a stream, if they are or may become a passage.
#[derive(Default)]
struct Chain {
    /// Whether the chain has a failure, which makes it a passage.
    is_passage: bool,
    /// Whether it started with a failure that the baseline has too.
    has_known_head: bool,
    /// Whether it is in a Python traceback, which ends with the exception on an unindented line.
    is_in_traceback: bool,
    /// The level and indentation of the latest line that was not a continuation.
    severity: Severity,
    indent: usize,
    blank_lines: usize,
    last: Timestamp,
    /// The lines that are added if a line of a passage follows.
    pending: Vec<PendingLine>,
}

struct PendingLine {
    timestamp: Timestamp,
    key: EntryKey,
}

/// What decides whether an entry belongs to a chain.
struct Line {
    key: EntryKey,
    timestamp: Timestamp,
    grade: Grade,
    severity: Severity,
    indent: usize,
    /// Whether it has no words apart from a level.
    is_blank: bool,
    is_traceback_header: bool,
    has_failure_word: bool,
}

impl EntryKey {
    pub(super) fn new(entry: &LogEntry) -> Self {
        Self { stream: entry.stream, identity: entry.identity }
    }
}

impl Passages {
    /// Scans the next entries, oldest first.
    pub(super) fn scan<'a>(&mut self, entries: impl Iterator<Item = &'a LogEntry>, grades: &Grades) {
        let mut shaper = Shaper::default();
        let mut window = None::<TimeRange>;
        for entry in entries {
            let line = Line::new(entry, grades.get(&mut shaper, entry));
            let previous = self.streams.remove(&entry.stream);
            let Some(mut chain) = Chain::advance(previous, &line) else { continue };

            if chain.is_passage && chain.blank_lines == 0 {
                for PendingLine { timestamp, key } in chain.pending.drain(..) {
                    let instant = TimeRange::new(timestamp, timestamp + 1);
                    window = Some(window.map_or(instant, |window| window.hull(&instant)));
                    self.context.insert(key);
                }
            }
            self.streams.insert(entry.stream, chain);
        }
        self.windows.extend(window);
    }

    /// Ends all chains, because the next entries do not follow the previous ones.
    pub(super) fn skip(&mut self) {
        self.streams.clear();
    }

    /// Returns `true` if an entry at `timestamp` could continue a passage.
    pub(super) fn is_open_at(&self, timestamp: Timestamp) -> bool {
        self.streams.values().any(|chain| chain.is_passage && chain.reaches(timestamp))
    }
}

impl Chain {
    /// Returns the chain that ends with `line`: the stream's `previous` one, a new one, or none.
    fn advance(previous: Option<Self>, line: &Line) -> Option<Self> {
        let previous = previous.filter(|chain| chain.reaches(line.timestamp));
        let is_continuation = previous.as_ref().is_some_and(|chain| chain.is_continued_by(line));
        let mut chain = match previous {
            Some(chain) if is_continuation || chain.accepts(line) => chain,
            _ => Self::start(line)?,
        };

        if is_continuation {
            chain.blank_lines = 0;
        } else if line.is_blank {
            chain.blank_lines += 1;
        } else {
            chain.blank_lines = 0;
            chain.severity = line.severity;
            chain.indent = line.indent;
            chain.is_in_traceback = line.is_traceback_header;
        }

        chain.is_passage |= line.grade == Grade::Failure;
        chain.last = line.timestamp;
        if line.grade < Grade::Notable {
            chain.pending.push(PendingLine { timestamp: line.timestamp, key: line.key });
        }
        Some(chain)
    }

    /// Returns an empty chain, if one can start with `line`.
    fn start(line: &Line) -> Option<Self> {
        if line.is_blank {
            None
        } else if line.grade == Grade::Failure || (line.may_be_error() && line.grade >= Grade::Variant) {
            Some(Self::default())
        } else if line.severity == Severity::Error || line.has_failure_word {
            Some(Self { has_known_head: true, ..Self::default() })
        } else {
            None
        }
    }

    /// Returns `true` if `line` is indented below a failure, as a stack frame is.
    fn is_continued_by(&self, line: &Line) -> bool {
        let has_head = self.is_passage || self.has_known_head;
        has_head && self.may_share_record(line) && line.indent > self.indent
    }

    /// Returns `true` if `line` belongs to the chain although it is not a continuation.
    fn accepts(&self, line: &Line) -> bool {
        if line.is_blank {
            return self.may_share_record(line) && self.blank_lines < MAX_BLANK_LINES;
        }
        if self.is_in_traceback && self.may_share_record(line) {
            return true;
        }
        if !self.is_passage {
            return !self.has_known_head && line.may_be_error() && line.grade >= Grade::Variant;
        }

        let is_same_message =
            line.grade == Grade::RareError && line.timestamp.since(self.last) <= MAX_ERROR_PAUSE;
        let is_related = line.grade >= Grade::Variant || line.is_traceback_header || is_same_message;
        line.grade == Grade::Failure || (line.may_be_error() && is_related)
    }

    /// Returns `true` if the level of `line` allows it to be part of the same multi-line message as the chain.
    fn may_share_record(&self, line: &Line) -> bool {
        line.may_be_error() || line.severity == self.severity
    }

    fn reaches(&self, timestamp: Timestamp) -> bool {
        timestamp.since(self.last) <= MAX_PAUSE
    }
}

impl Line {
    fn new(entry: &LogEntry, grade: Grade) -> Self {
        let text = String::from_utf8_lossy(&entry.line);
        let words = Words::new(&text);
        Self {
            key: EntryKey::new(entry),
            timestamp: entry.timestamp,
            grade,
            severity: Severity::for_entry(entry),
            indent: words.indent,
            is_blank: words.message().is_empty(),
            is_traceback_header: words.message().first().is_some_and(|word| word.text == "Traceback"),
            has_failure_word: words.has_failure(),
        }
    }

    fn may_be_error(&self) -> bool {
        matches!(self.severity, Severity::Unknown | Severity::Error)
    }
}
