//! Finds the lines that belong to a failure, although they do not stand out by themselves.
//!
//! A *block* is a run of lines of one stream around a [`Grade::Failure`]: indented lines such as stack frames,
//! variants, rare errors, and the blank lines between them. Any other line ends it, so ordinary traffic between
//! two failures stays out.

use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::time::SECOND;
use skald_model::{EntryHash, LogEntry, StreamId, TimeRange, Timestamp};
use skald_patterns::Shaper;

use super::grades::{Grade, Grades};
use super::kinds::Severity;
use super::words::Words;

/// A longer pause ends a block.
const MAX_PAUSE: i64 = 5 * SECOND;
/// An error that the baseline has too must follow this closely, as the next line of one message does.
const MAX_ERROR_PAUSE: i64 = SECOND / 10;
/// More consecutive lines without words end a block.
const MAX_BLANK_LINES: usize = 3;

/// Identifies an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct EntryKey(StreamId, EntryHash);

/// The blocks among the entries scanned so far.
#[derive(Default)]
pub(super) struct Blocks {
    /// The entries of blocks that are below [`Grade::Notable`].
    pub(super) context: FxHashSet<EntryKey>,
    /// Time ranges that cover `context`, at most one per scan. They may overlap.
    pub(super) windows: Vec<TimeRange>,
    streams: FxHashMap<StreamId, Run>,
}

/// The latest lines of a stream, if they are or may become a block.
#[derive(Default)]
struct Run {
    /// Whether the run has a failure, which makes it a block.
    is_block: bool,
    /// Whether it started with a failure that the baseline has too.
    has_known_head: bool,
    /// Whether it is in a Python traceback, which ends with the exception on an unindented line.
    is_in_traceback: bool,
    /// The level and indentation of the latest line that was not a continuation.
    severity: Severity,
    indent: usize,
    blank_lines: usize,
    last: Timestamp,
    /// The lines that are added if a line of a block follows.
    pending: Vec<(Timestamp, EntryKey)>,
}

impl EntryKey {
    pub(super) fn new(entry: &LogEntry) -> Self {
        Self(entry.stream, entry.identity)
    }
}

impl Blocks {
    /// Scans the next entries, oldest first.
    pub(super) fn scan<'a>(&mut self, entries: impl Iterator<Item = &'a LogEntry>, grades: &Grades) {
        let mut shaper = Shaper::default();
        let mut window = None::<TimeRange>;
        for entry in entries {
            let run = self.streams.remove(&entry.stream);
            let Some(mut run) = Run::advance(run, entry, grades.get(&mut shaper, entry)) else { continue };
            if run.is_block && run.blank_lines == 0 {
                for (timestamp, key) in run.pending.drain(..) {
                    let instant = TimeRange::new(timestamp, timestamp + 1);
                    window = Some(window.map_or(instant, |window| window.hull(&instant)));
                    self.context.insert(key);
                }
            }
            self.streams.insert(entry.stream, run);
        }
        self.windows.extend(window);
    }

    /// Ends all runs, because the next entries do not follow the previous ones.
    pub(super) fn skip(&mut self) {
        self.streams.clear();
    }

    /// Returns `true` if an entry at `timestamp` could continue a block.
    pub(super) fn is_open_at(&self, timestamp: Timestamp) -> bool {
        self.streams.values().any(|run| run.is_block && run.reaches(timestamp))
    }
}

impl Run {
    /// Returns the run that ends with `entry`: the stream's `previous` one, a new one, or none.
    fn advance(previous: Option<Self>, entry: &LogEntry, grade: Grade) -> Option<Self> {
        let text = String::from_utf8_lossy(&entry.line);
        let words = Words::new(&text);
        let severity = Severity::for_entry(entry);
        let is_traceback = words.message().first().is_some_and(|word| word.text == "Traceback");
        let is_blank = words.message().is_empty();
        let is_related = matches!(severity, Severity::Unknown | Severity::Error);

        let mut is_continuation = false;
        let previous = previous.filter(|run| run.reaches(entry.timestamp)).filter(|run| {
            let has_head = run.is_block || run.has_known_head;
            let is_same_record = is_related || severity == run.severity;
            is_continuation = has_head && is_same_record && words.indent > run.indent;
            if is_blank && !is_continuation {
                is_same_record && run.blank_lines < MAX_BLANK_LINES
            } else if is_continuation || (run.is_in_traceback && is_same_record) {
                true
            } else if run.is_block {
                let is_same_message =
                    grade == Grade::RareError && entry.timestamp - run.last <= MAX_ERROR_PAUSE;
                grade == Grade::Failure
                    || (is_related && (grade >= Grade::Variant || is_traceback || is_same_message))
            } else {
                !run.has_known_head && is_related && grade >= Grade::Variant
            }
        });
        let mut run = match previous {
            Some(run) => run,
            None if is_blank => return None,
            None if grade == Grade::Failure || (is_related && grade >= Grade::Variant) => Self::default(),
            None if severity == Severity::Error || words.has_failure() => {
                Self { has_known_head: true, ..Self::default() }
            }
            None => return None,
        };
        if !is_blank && !is_continuation {
            (run.severity, run.indent, run.is_in_traceback) = (severity, words.indent, is_traceback);
        }
        run.is_block |= grade == Grade::Failure;
        run.blank_lines = if is_blank && !is_continuation { run.blank_lines + 1 } else { 0 };
        run.last = entry.timestamp;
        if grade < Grade::Notable {
            run.pending.push((entry.timestamp, EntryKey::new(entry)));
        }
        Some(run)
    }

    fn reaches(&self, timestamp: Timestamp) -> bool {
        timestamp.saturating_sub(self.last) <= MAX_PAUSE
    }
}
