//! Says what an error of several rows means: a stack trace, or an error line with its details.
//!
//! [`skald_records`] finds the rows of a trace and reads its exceptions. This module only weighs them: whether the program has caught
//! them, and which of them explains most.

use skald_model::LabelsRef;
use skald_model::time::TimestampExt as _;
use skald_records::signature::{stated_reason, title};
use skald_records::trace::Part;
use skald_records::{Exception, MAX_PAUSE, Record};

use crate::events::event::{Event, Fault, Kind, Role, Severity};
use crate::events::messages::{Meaning, Meanings};
use crate::reading::known::{self, Category};
use crate::reading::length::Length;
use crate::reading::line::Level;
use crate::reading::normalize::Row;

/// The number of rows that a headline takes from the rest of a message.
const MAX_DETAILS: usize = 2;
/// The number of rows of a message in which a known failure is looked for.
const MAX_REASON_ROWS: usize = 16;
/// Such a row is no detail of the error before it.
const INDEPENDENT: [Meaning; 5] =
    [Meaning::Noise, Meaning::Fatal, Meaning::Done, Meaning::FrameworkDone, Meaning::Exception];

/// What a row says about an exception that follows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Announcement {
    #[default]
    None,
    /// The program logs the exception, and may go on or exit.
    Logged,
    /// The program reports the exception and says that it goes on.
    Handled,
    /// The exception is not a fault.
    Discarded,
    /// The program dies of the exception.
    Fatal,
}

/// The rows of one error.
pub(super) struct ErrorRows<'a> {
    /// There is at least one.
    pub(super) rows: Vec<Row<'a>>,
    pub(super) announcement: Announcement,
}

/// What an exception or an error line says.
struct Message {
    headline: String,
    role: Role,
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

impl ErrorRows<'_> {
    /// Returns `true` if `row`, which directly follows the error, continues its message although it is no part of a trace.
    pub(super) fn has_detail(&self, row: &Row<'_>, meanings: Meanings) -> bool {
        let last = &self.rows[self.rows.len() - 1];
        // Removing the header of a quoted line also removes its indentation.
        let is_quoted = self.quotes_output()
            && row.line.text.lines().nth(row.position).is_some_and(|line| line.starts_with(' '));
        let is_indented = row.text.starts_with([' ', '\t', ':']) && (last.has_header || !row.has_header);
        let is_awaited = last.text.ends_with(':') || meanings.has(Meaning::Reason);
        let is_late = row.line.time.since(last.line.time) > MAX_PAUSE;
        let is_independent = is_late || row.trace.is_some() || meanings.has_any(&INDEPENDENT);
        Part::new(&row.text) == Part::Note || (!is_independent && (is_awaited || is_indented || is_quoted))
    }

    fn quotes_output(&self) -> bool {
        Meanings::details(&self.rows[0].text).has(Meaning::QuotesOutput)
    }

    /// Writes the result into the `event` of the first row.
    pub(super) fn finish(self, event: &mut Event<'_>) {
        event.text = Vec::from_iter(self.rows.iter().map(|row| row.text.as_str())).join("\n");
        let first = &self.rows[0];
        let meanings = Meanings::for_row(&first.text);
        let is_named = meanings.has_any(&[Meaning::TraceHeader, Meaning::Exception]);
        let has_trace = is_named || first.trace.is_some();
        let exceptions =
            if has_trace { Record::read(&event.text, LabelsRef::EMPTY).exceptions } else { Vec::new() };
        let is_error_line = exceptions.is_empty() && !is_named;
        // A program that logs a whole trace as a warning has handled it.
        let is_warning = first.is_warning && first.trace.is_some();
        if !is_error_line && (self.announcement == Announcement::Discarded || is_warning) {
            event.kind = Kind::Ordinary;
            return;
        }

        let named = exceptions.iter().filter(|exception| !exception.kind.is_empty());
        let mut messages: Vec<_> = named.map(|exception| self.message(exception)).collect();
        if messages.is_empty() && event.fault().is_some() && !meanings.has(Meaning::TraceHeader) {
            messages.push(Message::new(&first.text, &self.details()));
        }

        let is_uncaught = meanings.has(Meaning::Fatal) || exceptions.iter().any(is_uncaught);
        // A stop signal takes precedence, because exceptions during a shutdown are its consequences. Otherwise the
        // smallest role is the most informative.
        let roles = messages.iter().rev().map(|message| message.role);
        let signal = roles.clone().find(|role| matches!(role, Role::Interrupted | Role::Terminated));
        let Some(role) = signal.or(roles.min()).or(is_uncaught.then_some(Role::Wrapper)) else { return };

        let severity = match self.announcement {
            _ if is_error_line => event.fault().map_or(Severity::Error, |fault| fault.severity),
            Announcement::Handled => Severity::Caught,
            Announcement::Fatal => Severity::Fatal,
            _ if is_uncaught => Severity::Fatal,
            Announcement::Logged => Severity::Caught,
            // The line that logs the exception quotes it.
            _ if Part::new(&first.text) == Part::Other && !is_named => Severity::Caught,
            Announcement::None | Announcement::Discarded => Severity::Crash,
        };
        messages.retain(|message| message.role == role);
        event.kind = Kind::Fault(Fault { severity, role });
        event.headline = chain_headline(&messages);
    }

    /// Returns the rows after the first. Of the output of a command, only the errors count, or else the complaints.
    fn details(&self) -> Vec<&str> {
        let quotes_output = self.quotes_output();
        let rows = &self.rows[1..];
        let first_error = rows.iter().position(|row| quotes_output && is_error(row));
        let is_complaint = |row: &Row<'_>| {
            is_error(row) || Meanings::for_row(&row.text).has_any(&[Meaning::Complaint, Meaning::Crash])
        };
        let rows = rows[first_error.unwrap_or(0)..].iter().filter(|row| !quotes_output || is_complaint(row));
        rows.map(|row| row.text.trim()).collect()
    }

    fn message(&self, exception: &Exception) -> Message {
        let Exception { kind, message, details, .. } = exception;
        let first = self.rows[0].text.trim();
        let is_crash = Part::new(first) == Part::Crash
            && self.rows.iter().all(|row| Part::new(&row.text) != Part::Cause);
        let head = if is_crash && first.contains(message) {
            first.to_owned()
        } else if is_crash {
            // The type of a C++ exception says nothing, and the row of a panic has its place.
            if first.starts_with("terminate") { message.clone() } else { format!("{first} {message}") }
        } else if let Some(statement) = self.statement(kind) {
            format!("{kind} (at `{statement}`)")
        } else {
            title(kind, message)
        };
        Message::new(&head, &Vec::from_iter(details.iter().map(String::as_str)))
    }

    /// Returns the statement that raised an exception without a message, such as `AssertionError`.
    fn statement(&self, kind: &str) -> Option<&str> {
        let position = self.rows.iter().position(|row| row.text == kind && !kind.contains("Interrupt"))?;
        // A row of carets may stand between the statement and the exception.
        let mut previous = self.rows[..position].iter().rev().take(2).map(|row| &row.text);
        previous.find(|row| row.starts_with("    ") && !row.contains('^')).map(|row| row.trim())
    }
}

impl Message {
    /// Reads a message whose first row is `head`. Its headline has the row that gives the reason, wherever that is.
    fn new(head: &str, details: &[&str]) -> Self {
        let whole = [&[head], details].concat().join("\n");
        // Notes, such as CUDA's advice on debugging, are the same for any cause.
        let own_rows = details.iter().copied().filter(|row| Part::new(row) != Part::Note);
        let lead = Vec::from_iter([head].into_iter().chain(own_rows.clone().take(MAX_DETAILS))).join(" ");
        let lead = Length::Headline.shorten(&lead);

        let name = |text: &str| known::built_in(text).map(|known| &known.name);
        let explains_more = |row: &&str| {
            Meanings::for_row(row).has(Meaning::Reason) || name(&format!("{lead}\n{row}")) != name(&lead)
        };
        let Some(reason) =
            stated_reason(&whole).or_else(|| own_rows.take(MAX_REASON_ROWS).find(explains_more))
        else {
            return Self { role: Role::for_message(&lead), headline: lead };
        };

        let (kind, rest) =
            head.split_once(": ").filter(|(kind, _)| !kind.contains(' ')).unwrap_or(("", head));
        // NCCL only passes this on, so its own words would make it seem a fault of the network.
        if reason.starts_with("Cuda failure") {
            return Self { role: Role::Specific, headline: Length::Headline.shorten(&title(kind, reason)) };
        }
        let headline = Length::Headline.shorten(&format!("{} ({rest})", title(kind, reason)));
        let is_own = !matches!(known::category(reason), Category::Network | Category::Unknown);
        Self { role: if is_own { Role::Specific } else { Role::for_message(&headline) }, headline }
    }
}

fn is_error(row: &Row<'_>) -> bool {
    (row.has_header && row.level == Level::Error) || Meanings::for_row(&row.text).has(Meaning::Error)
}

/// An exception is uncaught if its outermost frame is top-level code. Installed packages do not count, because they catch failed
/// imports in their top-level code.
fn is_uncaught(exception: &Exception) -> bool {
    let is_top_level = exception.frames.last().is_some_and(|frame| {
        ["<module>", "_run_module_as_main"].contains(&frame.function.as_str())
            && !frame.file.contains("-packages/")
    });
    is_top_level
        || Meanings::for_row(&title(&exception.kind, &exception.message))
            .has_any(&[Meaning::Fatal, Meaning::Interrupted])
}

/// Returns a headline with the outermost and the innermost of chained exceptions, because either may be the real cause.
fn chain_headline(messages: &[Message]) -> Option<String> {
    let outer = &messages.first()?.headline;
    let root = &messages.last()?.headline;
    let root_words = root.split_once(": ").map_or(root.as_str(), |(_, words)| words);
    Some(if outer.contains(root_words) { outer.clone() } else { format!("{outer} (after {root})") })
}
