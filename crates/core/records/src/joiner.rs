//! Finds the lines of a stream that are one record.

mod state;

use std::collections::BTreeMap;
use std::time::Duration;

use rustc_hash::FxHashMap;
use skald_model::LabelsRef;

use self::state::{Line, State, Step};
use crate::envelope::Contents;
use crate::pattern::Pattern;
use crate::rows::without_colors;

/// The timestamps of consecutive lines of a trace are at most this far apart.
pub const MAX_PAUSE: Duration = Duration::from_secs(10);

/// Beyond these, the record that has waited longest is closed.
const MAX_OPEN_RECORDS: usize = 4096;
const MAX_OPEN_BYTES: usize = 32 << 20;
/// What a line counts for, apart from its text.
const LINE_OVERHEAD_BYTES: usize = 128;
/// The number of recent records to which a line without its prefix may belong.
const MAX_CANDIDATES: usize = 64;

/// Every line with which a record can begin has a match. Few others do, and so most lines are not read any further.
static OPENER: Pattern = Pattern::new(concat!(
    r#"rror|ERR|xception|WARN|WRN|warn|FATAL|FTL|fatal|EMERG|SEVERE|CRIT|[Ff]ail|nable to|ould not|annot|panic|Traceback|terminat|Throwable|Interrupt|SIG|File \\*""#,
    r"|(?:\s\s|\t|\\t|#011)at |[EWF]\d{3,8} |goroutine |[Bb]acktrace|stack trace|most recent|frame #|[ \[]0x|Aborted|[jt]s:\d|node:|\.[A-Z][\w$]*(?:: |$)",
    r#"|[:{\[]\s*(?:$|\\n")"#,
));

/// What a [`Joiner`] joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The lines of each stack trace.
    Trace,
    /// Also the *statement* that logged it, such as `ERROR Request failed`, and the further rows of an error that begins with a time and a
    /// level. Errors and warnings then wait for the next line.
    Record,
}

/// Groups the lines of stack traces, even if those of several processes alternate. A `T` is whatever the caller keeps for a line.
///
/// Each line that is held comes out exactly once, in a group of one or more lines. The groups depend only on the lines, and on when
/// the caller closes those that have waited too long.
///
/// ```
/// use skald_records::{Joiner, Scope};
///
/// let lines = ["ERROR failed", "java.io.IOException", "\tat shop.Cart.save(Cart.java:7)", "INFO next"];
/// let mut joiner = Joiner::new(Scope::Record, 1 << 20);
/// let mut groups = Vec::new();
/// for (number, line) in lines.into_iter().enumerate() {
///     if !joiner.push(line.as_bytes(), || number, &mut groups) {
///         groups.push(vec![number]);
///     }
/// }
/// joiner.close_while(|_| true, &mut groups);
/// assert_eq!(groups, [vec![0, 1, 2], vec![3]]);
/// ```
#[derive(Debug)]
pub struct Joiner<T> {
    scope: Scope,
    max_record_bytes: usize,
    /// The open records, by the number of their last line.
    open: BTreeMap<u64, Open<T>>,
    /// That number for each process.
    processes: FxHashMap<u64, u64>,
    line_count: u64,
    bytes: usize,
}

#[derive(Debug)]
struct Open<T> {
    state: State,
    process: u64,
    /// The process without its innermost prefix.
    parent: u64,
    lines: Vec<T>,
    /// The number of lines that are known to be one record. The others are only if more of the trace follows.
    confirmed: usize,
    text_bytes: usize,
}

impl<T> Joiner<T> {
    /// Creates a joiner whose groups have at most `max_record_bytes`, with a line feed between their lines.
    pub fn new(scope: Scope, max_record_bytes: usize) -> Self {
        Self {
            scope,
            max_record_bytes,
            open: BTreeMap::new(),
            processes: FxHashMap::default(),
            line_count: 0,
            bytes: 0,
        }
    }

    /// Returns `false` if an empty joiner would not hold `line`.
    pub fn may_hold(line: &[u8]) -> bool {
        OPENER.is_match_in_bytes(line)
    }

    /// Reads the next line, and appends the groups that it ends to `out`. Returns `true` if it holds the line, as the result of
    /// `keep`. Otherwise the line is a record by itself.
    pub fn push(&mut self, line: &[u8], keep: impl FnOnce() -> T, out: &mut Vec<Vec<T>>) -> bool {
        self.push_from("", line, keep, out)
    }

    /// Like [`Self::push`], for a line whose `rank` is known even if its prefix has been removed.
    pub fn push_from(
        &mut self,
        rank: &str,
        stored: &[u8],
        keep: impl FnOnce() -> T,
        out: &mut Vec<Vec<T>>,
    ) -> bool {
        let may_open = Self::may_hold(stored);
        if self.open.is_empty() && !may_open {
            return false;
        }

        let text = String::from_utf8_lossy(stored);
        let contents = Contents::new(&text, LabelsRef::EMPTY);
        let plain = without_colors(&contents.message);
        let line = self.attribute(Line::new(&plain, rank, &contents));
        self.line_count += 1;

        if let Some(number) = self.owner(&line) {
            let mut record = self.remove(number);
            let is_full = record.text_bytes + stored.len() > self.max_record_bytes;
            match if is_full { Step::End } else { record.state.advance(&line) } {
                Step::End => record.close(out),
                Step::Pass => {
                    self.insert(number, record);
                    return false;
                }
                step => {
                    record.push(keep(), stored.len(), step);
                    if !line.is_blank() {
                        record.process = line.header.process;
                        if let Some(earlier) = self.processes.get(&record.process).copied() {
                            self.remove(earlier).close(out);
                        }
                    }
                    self.hold(record, out);
                    return true;
                }
            }
        }

        let state = if may_open { State::new(&line, self.scope) } else { None };
        let Some(state) = state else { return false };
        let header = line.header;
        let mut record = Open {
            state,
            process: header.process,
            parent: header.parent,
            lines: Vec::new(),
            confirmed: 0,
            text_bytes: 0,
        };
        record.push(keep(), stored.len(), Step::Take);
        self.hold(record, out);
        true
    }

    /// Closes the records that have waited longest, for as long as `is_due` accepts their last lines.
    pub fn close_while(&mut self, is_due: impl Fn(&T) -> bool, out: &mut Vec<Vec<T>>) {
        while self.oldest().is_some_and(&is_due) {
            self.close_oldest(out);
        }
    }

    /// Returns the last line of the record that has waited longest, or `None` if no line is held.
    pub fn oldest(&self) -> Option<&T> {
        self.open.values().next()?.lines.last()
    }

    /// Returns the lines that are held.
    pub fn lines(&self) -> impl Iterator<Item = &T> {
        self.open.values().flat_map(|record| &record.lines)
    }

    /// Within a native stack, `12: main` is a frame and not a line of rank 12.
    fn attribute<'l>(&self, line: Line<'l>) -> Line<'l> {
        let parent = self.processes.get(&line.header.parent).map(|number| &self.open[number]);
        if parent.is_some_and(|record| record.state.numbers_frames()) {
            line.into_numbered_frame()
        } else {
            line
        }
    }

    /// Returns the number of the record that `line` may continue.
    fn owner(&self, line: &Line<'_>) -> Option<u64> {
        let process = line.header.process;
        let own = self.processes.get(&process).copied();
        let mut children =
            self.open.iter().rev().take(MAX_CANDIDATES).filter(|(_, record)| record.parent == process);

        // PyTorch omits its prefix from blank lines, and its C++ logger and scripts print theirs only before the first line.
        let child = if line.is_blank() {
            children.find(|(_, record)| record.state.awaits_blank())
        } else if line.is_within_trace() && own.is_none_or(|number| self.open[&number].state.is_at_rest()) {
            children
                .next()
                .filter(|(number, record)| **number + 1 == self.line_count && record.lines.len() == 1)
        } else {
            None
        };
        child.map(|(number, _)| *number).or(own)
    }

    fn hold(&mut self, record: Open<T>, out: &mut Vec<Vec<T>>) {
        self.insert(self.line_count, record);
        while self.open.len() > MAX_OPEN_RECORDS || self.bytes > MAX_OPEN_BYTES {
            self.close_oldest(out);
        }
    }

    fn close_oldest(&mut self, out: &mut Vec<Vec<T>>) {
        if let Some(number) = self.open.keys().next().copied() {
            self.remove(number).close(out);
        }
    }

    fn insert(&mut self, number: u64, record: Open<T>) {
        self.bytes += record.bytes();
        self.processes.insert(record.process, number);
        self.open.insert(number, record);
    }

    fn remove(&mut self, number: u64) -> Open<T> {
        let record = self.open.remove(&number).expect("the number is that of an open record");
        self.processes.remove(&record.process);
        self.bytes -= record.bytes();
        record
    }
}

impl<T> Open<T> {
    fn push(&mut self, line: T, len: usize, step: Step) {
        self.lines.push(line);
        self.text_bytes += len + 1;
        if step == Step::Take {
            self.confirmed = self.lines.len();
        }
    }

    fn bytes(&self) -> usize {
        self.text_bytes + self.lines.len() * (LINE_OVERHEAD_BYTES + size_of::<T>())
    }

    fn close(mut self, out: &mut Vec<Vec<T>>) {
        let others = self.lines.split_off(self.confirmed);
        out.push(self.lines);
        out.extend(others.into_iter().map(|line| vec![line]));
    }
}
