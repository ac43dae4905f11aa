//! Joins the rows of an error: a traceback with its chain of exceptions, or a message with its details.
//!
//! Processes without a prefix write their tracebacks into each other. So nothing here relies on exact structure: a
//! trace collects every row that names an exception, and chooses among them at its end.
//!
//! Each row of a trace is one [`Part`]:
//!
//! ```text
//! Traceback (most recent call last):          Header
//!   File "train.py", line 7, in <module>      Frame
//!     main()                                  Code
//! KeyError: 'lr'                              Message
//! During handling of the above exception, …   Link
//! ```

use skald_model::time::{Timestamp, TimestampExt};
use skald_records::pattern::Pattern;
use skald_records::{MAX_PAUSE, progress_bar, trace};

use crate::events::event::{Event, Fault, Kind, Role, Severity};
use crate::events::messages::{Meaning, Meanings};
use crate::events::progress::Progress;
use crate::reading::length::Length;
use crate::reading::line::Level;
use crate::reading::marks::has_progress;
use crate::reading::normalize::Row;

/// The number of consecutive other rows after which a trace has ended.
const MAX_OTHER_ROWS: usize = 12;
/// The number of rows that a headline takes from the rest of a message.
const MAX_DETAILS: usize = 2;

/// The outermost frame of an exception that nothing caught.
static TOP_FRAME: Pattern = Pattern::new(r"in (?:<module>|_run_module_as_main)");
/// A whole exception with a message, as opposed to the pieces of several.
static INTACT: Pattern = Pattern::new(r"^[\w.]+(?: \w+)*: [^\s:^]");
/// Signs that the output of several processes is mixed in one message.
static GARBLED: Pattern = Pattern::new(r#"Error[\w.]*Error|\^\^|\^$|File ""#);
/// The repeated exception names and the carets that are removed from a garbled message.
static DEBRIS: Pattern = Pattern::new(r"(\w+?Error)(?:[\w.]*Error|[:^ ])*(: )|\^+");

/// What a row says about a traceback that follows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Announcement {
    #[default]
    None,
    /// The program logs the exception, and may go on or exit.
    Logged,
    /// The program reports the exception and says that it goes on.
    Handled,
    /// The traceback is not a fault.
    Discarded,
    /// The program dies of the exception.
    Fatal,
}

/// What a trace does with the next row of its process.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Offer {
    Taken,
    /// The row is not a part of the trace, but later rows may be.
    Declined,
    Ended,
}

/// The kind of the last row of a trace.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Header,
    Frame,
    Code,
    Message,
    /// A row that says that another traceback belongs to this one.
    Link,
}

/// The message of an exception or an error line.
struct Message {
    text: String,
    /// The number of further rows that `text` has.
    details: usize,
    /// The statement that raised the exception.
    code: Option<String>,
}

/// The rows of one error, while more may follow.
pub(super) struct Trace {
    /// The index of the event of the first row.
    event: usize,
    rows: Vec<String>,
    messages: Vec<Message>,
    announcement: Announcement,
    last: Part,
    /// The time of the latest part.
    time: Timestamp,
    /// The number of unrelated rows since the latest part.
    other_rows: usize,
    shape: Shape,
    is_uncaught: bool,
    quotation: Quotation,
}

/// Whether the details of a trace are the output of a command, and what that has had so far.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Quotation {
    None,
    WithoutError,
    WithError,
}

/// How much of a traceback a trace has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Shape {
    ErrorLine,
    /// Frames or an exception, without a header.
    Fragment,
    Traceback,
    /// The tracebacks of several processes.
    Mixed,
}

impl Announcement {
    pub(super) fn new(row: &Row<'_>, meanings: Meanings) -> Self {
        if meanings.has(Meaning::DiscardsNext) {
            Self::Discarded
        } else if meanings.has(Meaning::DiesOfNext) {
            Self::Fatal
        } else if meanings.has(Meaning::CarriesOn) && meanings.has(Meaning::Complaint) {
            Self::Handled
        } else if meanings.has_any(&[Meaning::CarriesOn, Meaning::Complaint]) || row.level == Level::Error {
            Self::Logged
        } else {
            Self::None
        }
    }
}

impl Trace {
    pub(super) fn new(event: usize, row: &Row<'_>, meanings: Meanings, announcement: Announcement) -> Self {
        let is_fragment = meanings.has_any(&[Meaning::Frame, Meaning::Exception]);
        // A program that logs a whole traceback as a warning has handled it.
        let is_warning = row.is_warning && meanings.has(Meaning::TraceHeader);
        let announcement = if is_warning { Announcement::Discarded } else { announcement };
        let quotes_output = Meanings::details(&row.text).has(Meaning::QuotesOutput);
        let mut trace = Self {
            event,
            rows: Vec::new(),
            messages: Vec::new(),
            announcement,
            last: Part::Link,
            time: row.line.time,
            other_rows: 0,
            shape: if is_fragment { Shape::Fragment } else { Shape::ErrorLine },
            is_uncaught: false,
            quotation: if quotes_output { Quotation::WithoutError } else { Quotation::None },
        };
        trace.push(row, meanings, trace.part(row, meanings).unwrap_or(Part::Message));
        trace
    }

    pub(super) fn is_traceback(&self) -> bool {
        self.shape >= Shape::Traceback
    }

    /// Offers the next row of the trace's process.
    pub(super) fn offer(&mut self, row: &Row<'_>, meanings: Meanings) -> Offer {
        let part = self.part(row, meanings);
        let is_over = row.line.time.since(self.time) > MAX_PAUSE || self.other_rows > MAX_OTHER_ROWS;
        if is_over
            || meanings.has(Meaning::DiscardsNext)
            || part.is_some_and(|part| self.is_ended_by(part, meanings))
        {
            return Offer::Ended;
        }

        if let Some(part) = part {
            self.push(row, meanings, part);
        } else if self.is_detail(row, meanings) {
            self.push_detail(row, meanings);
        } else {
            self.other_rows += 1;
            return Offer::Declined;
        }
        Offer::Taken
    }

    fn part(&self, row: &Row<'_>, meanings: Meanings) -> Option<Part> {
        let is_in_frames = matches!(self.last, Part::Header | Part::Frame | Part::Code);
        let is_indented = row.text.starts_with([' ', '\t']);
        let expects_exception = is_in_frames && self.other_rows == 0 && self.is_traceback();

        if meanings.has(Meaning::TraceHeader) {
            Some(Part::Header)
        } else if meanings.has(Meaning::Frame) {
            Some(Part::Frame)
        } else if meanings.has(Meaning::Exception) || (expects_exception && meanings.has(Meaning::Name)) {
            Some(Part::Message)
        } else if meanings.has(Meaning::Chain) {
            Some(Part::Link)
        } else if is_in_frames
            && ((is_indented && !progress_bar::has_bar(row.text.as_bytes())) || self.expects_code(row))
        {
            Some(Part::Code)
        } else {
            None
        }
    }

    /// Returns `true` if `row` is the source code of a frame, relayed by a logger or syslog, which removed its indentation.
    fn expects_code(&self, row: &Row<'_>) -> bool {
        self.rows.last().is_some_and(|last| last.starts_with(trace::PYTHON_FRAME)) && !has_progress(&row.text)
    }

    /// Returns `true` if a row of the kind `part` starts another error instead of continuing this one.
    fn is_ended_by(&self, part: Part, meanings: Meanings) -> bool {
        if self.shape == Shape::ErrorLine {
            return true;
        }
        let Some(message) = self.messages.last() else { return part == Part::Header && self.other_rows > 0 };

        let is_linked =
            self.last == Part::Link || meanings.has(Meaning::Chain) || message.text.ends_with(':');
        match part {
            Part::Header => !is_linked || message.text.contains("ChildFailedError"),
            Part::Message => !is_linked && self.other_rows > 0 && self.shape != Shape::Mixed,
            Part::Frame | Part::Code | Part::Link => false,
        }
    }

    /// Returns `true` if `row` continues the last message.
    fn is_detail(&self, row: &Row<'_>, meanings: Meanings) -> bool {
        let Some(message) = self.messages.last() else { return false };
        let is_adjacent = self.last == Part::Message && self.other_rows == 0;
        let is_independent =
            meanings.has_any(&[Meaning::Noise, Meaning::Fatal, Meaning::Done, Meaning::FrameworkDone])
                || Progress::parse(&row.text, meanings).is_some();
        let is_awaited = message.text.ends_with(':') && message.details < MAX_DETAILS;
        // Removing the header of a quoted line also removes its indentation.
        let is_quoted = self.quotation != Quotation::None && row.line.text.starts_with(' ');
        let is_reason = meanings.has(Meaning::Reason);
        is_adjacent
            && !is_independent
            && (is_reason || is_awaited || is_quoted || row.text.starts_with([' ', '\t', ':']))
    }

    fn push(&mut self, row: &Row<'_>, meanings: Meanings, part: Part) {
        match part {
            Part::Header if self.is_traceback() && self.messages.is_empty() => self.shape = Shape::Mixed,
            Part::Header => self.shape = self.shape.max(Shape::Traceback),
            // An exception is uncaught if its outermost frame is top-level code. Installed packages do not count,
            // because they catch failed imports in their top-level code.
            Part::Frame if self.last == Part::Header || row.text.starts_with('│') => {
                self.is_uncaught |= TOP_FRAME.is_match(&row.text) && !row.text.contains("-packages/");
            }
            Part::Message => self.push_message(&row.text),
            Part::Frame | Part::Code | Part::Link => {}
        }

        self.is_uncaught |= part != Part::Code && meanings.has_any(&[Meaning::Fatal, Meaning::Interrupted]);
        self.rows.push(row.text.clone());
        self.last = part;
        self.time = row.line.time;
        self.other_rows = 0;
    }

    fn push_message(&mut self, text: &str) {
        let text = text
            .trim()
            .trim_start_matches("what():")
            .trim_start_matches("Caused by")
            .trim_start_matches("caused by")
            .trim_start_matches("[cause]")
            .trim_start_matches([':', ' ']);

        // A row of carets may stand between the statement and the message.
        let mut previous_rows = self.rows.iter().rev().take(2);
        let statement = previous_rows.find(|row| row.starts_with("    ") && !row.contains('^'));
        let code = statement.map(|row| row.trim().to_owned());
        self.messages.push(Message { text: text.to_owned(), details: 0, code });
    }

    fn push_detail(&mut self, row: &Row<'_>, meanings: Meanings) {
        let text = &row.text;
        self.rows.push(text.clone());
        if meanings.has(Meaning::Reason)
            && let Some(message) = self.messages.last_mut()
        {
            let kind = message.text.split(':').next().unwrap_or_default();
            message.text = format!("{kind}: {text}");
            return;
        }
        if self.quotation != Quotation::None {
            let is_error = (row.has_header && row.level == Level::Error) || meanings.has(Meaning::Error);
            if !is_error && !meanings.has_any(&[Meaning::Complaint, Meaning::Crash]) {
                return;
            }

            // An outright error says more than the complaints before it.
            if is_error && self.quotation == Quotation::WithoutError {
                self.quotation = Quotation::WithError;
                self.messages = vec![Message { text: self.rows[0].clone(), details: 0, code: None }];
            }
        }

        if let Some(message) = self.messages.last_mut()
            && message.details < MAX_DETAILS
            && (self.shape != Shape::Mixed || !INTACT.is_match(&message.text))
        {
            message.text = format!("{} {}", message.text, text.trim());
            message.details += 1;
        }
    }

    /// Writes the result into the event of the first row.
    pub(super) fn finish(self, events: &mut [Event<'_>]) {
        let event = &mut events[self.event];
        event.text = self.rows.join("\n");
        if self.shape != Shape::ErrorLine && self.announcement == Announcement::Discarded {
            event.kind = Kind::Ordinary;
            return;
        }

        let roles: Vec<Role> = self.messages.iter().map(|message| Role::for_message(&message.text)).collect();
        // A stop signal takes precedence, because exceptions during a shutdown are its consequences. Otherwise the
        // smallest role is the most informative.
        let signal = roles.iter().find(|role| matches!(role, Role::Interrupted | Role::Terminated));
        let Some(&role) = signal.or(roles.iter().min()) else {
            if self.is_uncaught {
                event.kind = Kind::Fault(Fault { severity: Severity::Fatal, role: Role::Wrapper });
            }
            return;
        };
        let best: Vec<&Message> = self
            .messages
            .iter()
            .zip(&roles)
            .filter(|(_, other)| **other == role)
            .map(|(message, _)| message)
            .collect();

        let severity = match event.fault() {
            Some(fault) if self.shape == Shape::ErrorLine => fault.severity,
            _ => self.severity(),
        };
        event.kind = Kind::Fault(Fault { severity, role });
        event.headline =
            if self.shape == Shape::Mixed { self.mixed_headline(&best) } else { chain_headline(&best) };
    }

    fn severity(&self) -> Severity {
        match self.announcement {
            Announcement::Handled => Severity::Caught,
            Announcement::Fatal => Severity::Fatal,
            _ if self.is_uncaught => Severity::Fatal,
            Announcement::Logged => Severity::Caught,
            Announcement::None | Announcement::Discarded => Severity::Crash,
        }
    }

    /// Returns the headline of interleaved tracebacks. Prefers the last intact message, because no other process
    /// interferes with the last one to write.
    fn mixed_headline(&self, messages: &[&Message]) -> Option<String> {
        let texts = messages.iter().map(|message| &message.text);
        if let Some(intact) = texts.clone().rfind(|text| INTACT.is_match(text) && !GARBLED.is_match(text)) {
            return Some(Length::Headline.shorten(intact));
        }

        let is_piece =
            |row: &&String| row.contains("Error") && row.contains(": ") && !row.starts_with("frame #");
        let longest = texts.chain(self.rows.iter().filter(is_piece)).max_by_key(|text| text.len())?;
        Some(Length::Headline.shorten(&DEBRIS.replace_all(longest, "$1$2")))
    }
}

/// Returns a headline with the first and the last of chained exceptions, because either may be the real cause.
fn chain_headline(messages: &[&Message]) -> Option<String> {
    let first = messages.first()?.headline();
    let last = messages.last()?.headline();
    let first_words = first.split_once(": ").map_or(first.as_str(), |(_, words)| words);
    Some(if last.contains(first_words) { last } else { format!("{last} (after {first})") })
}

impl Message {
    /// Returns the message. A bare exception name, such as `AssertionError`, gets the statement that raised it.
    fn headline(&self) -> String {
        match &self.code {
            Some(code) if !self.text.contains(' ') && !self.text.contains("Interrupt") => {
                Length::Headline.shorten(&format!("{} (at `{code}`)", self.text))
            }
            _ => Length::Headline.shorten(&self.text),
        }
    }
}
