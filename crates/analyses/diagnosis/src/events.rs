//! Stage 2 takes the rows of a run, and gives its [events](Event): errors, progress and verdicts.
//!
//! The *meanings* of a [row](crate::reading::normalize) are the sections of `messages.txt` that match it. Most rows
//! become one event each. The rows of a stack trace, or of an error line and its details, become one event together.

mod errors;
pub(crate) mod event;
mod exits;
pub(crate) mod messages;
pub(crate) mod platform;
pub(crate) mod progress;

use std::collections::VecDeque;

use rustc_hash::FxHashMap;
use skald_model::LabelsRef;
use skald_records::pattern::Pattern;

use self::errors::{Announcement, ErrorRows};
use self::event::{Claim, Event, Fault, Kind, Role, Severity, Verdict};
use self::exits::ExitReader;
use self::messages::{Meaning, Meanings};
use self::progress::Progress;
use crate::reading::known::{self, KnownFailures};
use crate::reading::length::Length;
use crate::reading::line::{Level, Line, Origin};
use crate::reading::marks::{has_nan, has_progress};
use crate::reading::normalize::{self, Row};
use crate::reading::workers::Roster;

/// In the order of precedence.
const VERDICTS: [(Meaning, Verdict); 7] = [
    (Meaning::Ended, Verdict::Ended),
    (Meaning::Succeeded, Verdict::Succeeded),
    (Meaning::Cancelled, Verdict::Cancelled),
    (Meaning::Retrying, Verdict::Retrying),
    (Meaning::Failed, Verdict::Failed),
    (Meaning::Paused, Verdict::Paused),
    (Meaning::ScriptCompleted, Verdict::ScriptCompleted),
];

/// A quality metric of a model with its value, such as `accuracy: 0.9`.
static QUALITY: Pattern =
    Pattern::new(r"(?i)(?:loss|accuracy|reward|perplexity|(?:\b|_)(?:acc|auc|rmse|mae|f1|ppl|bleu))\W+\d");

/// What the previous rows of one process mean for its next row.
#[derive(Default)]
struct Process {
    /// The event of the error that the last row was a part of.
    error: Option<usize>,
    announcement: Announcement,
    /// Whether the last row was a warning of Python, which the statement that caused it follows.
    has_warned: bool,
}

/// Returns the events of `rows`, in order.
pub(crate) fn events<'a>(rows: Vec<Row<'a>>, roster: &Roster, site: &KnownFailures) -> Vec<Event<'a>> {
    let mut events = Vec::with_capacity(rows.len());
    let mut sources = FxHashMap::default();
    let mut processes = FxHashMap::<_, Process>::default();
    let mut errors = FxHashMap::<usize, ErrorRows<'_>>::default();
    let mut trace_events = FxHashMap::default();
    let mut exits = ExitReader::default();

    let mut rows = VecDeque::from(rows);

    while let Some(mut row) = rows.pop_front() {
        let meanings = join_unfinished(&mut row, &mut rows);
        let line = row.line;
        let next_source = sources.len();
        let source = *sources.entry(&*line.source).or_insert(next_source);
        let process = processes.entry((source, &line.origin.host, row.rank, row.process)).or_default();

        let had_warned = std::mem::replace(&mut process.has_warned, meanings.has(Meaning::QuotesStatement));
        if had_warned && row.trace.is_none() && is_statement(&row.text, meanings) {
            continue;
        }

        let exit = exits.read(&row.text, meanings);
        let progress = Progress::parse(&row.text, meanings);
        let kind = match &exit {
            Some(exit) => Some(Kind::Fault(exit.fault)),
            None => classify(&row, meanings, progress.as_ref())
                .or_else(|| site.find_cause(&row.text).map(|_| Kind::Ordinary)),
        };

        // Reports of a launcher or a scheduler are never part of a trace.
        let stands_alone = exit.is_some() || matches!(kind, Some(Kind::Verdict(_) | Kind::Start));
        let may_be_detail = |index: &usize| progress.is_none() && errors[index].has_detail(&row, meanings);
        let trace_event = row.trace.and_then(|trace| trace_events.get(&trace).copied());
        process.error = if stands_alone { None } else { trace_event.or(process.error.filter(may_be_detail)) };
        if let Some(error) = process.error.and_then(|index| errors.get_mut(&index)) {
            error.rows.push(row);
            continue;
        }

        let Some(kind) = kind.or(row.trace.map(|_| Kind::Ordinary)) else { continue };
        let is_trace = row.trace.is_some() || meanings.has_any(&[Meaning::TraceHeader, Meaning::Exception]);
        if !stands_alone {
            if is_trace || matches!(kind, Kind::Fault(_)) {
                trace_events.extend(row.trace.map(|trace| (trace, events.len())));
                errors.insert(
                    events.len(),
                    ErrorRows { rows: vec![row.clone()], announcement: process.announcement },
                );
                process.error = Some(events.len());
            }
            process.announcement =
                if is_trace { Announcement::None } else { Announcement::new(&row, meanings) };
        }

        let origin = Origin { host: line.origin.host.clone(), rank: row.rank };
        let worker = match &exit {
            Some(exit) => exit.worker(&origin, roster),
            None => roster.resolve(&origin),
        };
        events.push(Event {
            index: events.len(),
            line,
            source,
            worker,
            kind,
            progress: if matches!(kind, Kind::Fault(_) | Kind::Verdict(_)) { None } else { progress },
            text: row.text,
            is_known_cause: false,
            headline: exit.map(|exit| exit.headline),
        });
    }

    for (index, error) in errors {
        error.finish(&mut events[index]);
    }
    for event in &mut events {
        apply_site(site, event);
    }
    events
}

/// Gives `event` the role that the site has stated. What a scheduler or a launcher reports stays as it is.
fn apply_site(site: &KnownFailures, event: &mut Event<'_>) {
    if site.is_empty() || event.is_exit() || matches!(event.kind, Kind::Verdict(_) | Kind::Start) {
        return;
    }

    if let Some((_, row)) = site.find_cause(&event.text) {
        let severity = event.fault().map_or(Severity::Caught, |fault| fault.severity.max(Severity::Caught));
        event.headline = Some(Length::Headline.shorten(row));
        event.kind = Kind::Fault(Fault { severity, role: Role::Specific });
        event.progress = None;
        event.is_known_cause = true;
        return;
    }
    event.kind = match (site.find(&event.message()).map(|entry| entry.role), event.kind) {
        (Some(known::Role::Consequence), Kind::Fault(fault)) => {
            Kind::Fault(Fault { role: Role::Wrapper, ..fault })
        }
        (
            Some(known::Role::Consequence | known::Role::Harmless),
            Kind::Fault(_) | Kind::Complaint | Kind::Nan,
        ) => Kind::Ordinary,
        (_, kind) => kind,
    };
}

/// Returns `true` if `text` is indented as Python's warnings indent a statement, and is not a part of other output.
fn is_statement(text: &str, meanings: Meanings) -> bool {
    let is_indented = text.strip_prefix("  ").is_some_and(|code| !code.starts_with(' '));
    is_indented && !meanings.has_any(&[Meaning::Frame, Meaning::Exit]) && !has_progress(text)
}

/// Appends the rows that a message continues in, and returns the meanings of the whole.
fn join_unfinished(row: &mut Row<'_>, later: &mut VecDeque<Row<'_>>) -> Meanings {
    /// The rows of other writers that may come between.
    const LOOKAHEAD: usize = 64;

    let mut meanings = Meanings::for_row(&row.text);
    while meanings.has(Meaning::Unfinished)
        && let Some(index) = later.iter().take(LOOKAHEAD).position(|next| next.line.writer == row.line.writer)
        && later[index].line.source == row.line.source
        && !later[index].has_header
        && let Some(next) = later.remove(index)
    {
        row.text = format!("{} {}", row.text, next.text.trim());
        meanings = Meanings::for_row(&row.text);
    }
    meanings
}

/// Returns what a row is on its own, or `None` for noise.
fn classify(row: &Row<'_>, meanings: Meanings, progress: Option<&Progress>) -> Option<Kind> {
    if let Some((_, verdict)) = VERDICTS.iter().find(|(meaning, _)| meanings.has(*meaning)) {
        return Some(Kind::Verdict(*verdict));
    }
    if meanings.has(Meaning::Started) {
        return Some(Kind::Start);
    }
    if meanings.has(Meaning::Noise) {
        return None;
    }
    if meanings.has_any(&[Meaning::Frame, Meaning::DiscardsNext]) {
        return Some(Kind::Ordinary);
    }

    let severity = severity(row, meanings);
    // `None` sorts lowest, so this accepts rows that are no fault or only an error line.
    if severity <= Some(Severity::Error) && has_nan(&row.text) {
        return Some(Kind::Nan);
    }
    if let Some(severity) = severity {
        return Some(Kind::Fault(Fault { severity, role: Role::for_message(&row.text) }));
    }
    // Libraries report the ends and the failures of their inner steps at this level.
    if row.is_debug && !meanings.has_any(&[Meaning::Done, Meaning::FrameworkDone]) {
        return Some(Kind::Ordinary);
    }
    if let Some(claim) = claim(&row.text, meanings, progress) {
        return Some(Kind::Completion(claim));
    }

    let is_complaint = meanings.has_any(&[Meaning::Complaint, Meaning::Crash]) && progress.is_none();
    Some(if is_complaint { Kind::Complaint } else { Kind::Ordinary })
}

fn severity(row: &Row<'_>, meanings: Meanings) -> Option<Severity> {
    if meanings.has_any(&[Meaning::Fatal, Meaning::Interrupted]) {
        return Some(Severity::Fatal);
    }
    if meanings.has_any(&[Meaning::TraceHeader, Meaning::Exception, Meaning::Terminated]) {
        return Some(Severity::Crash);
    }
    if meanings.has(Meaning::CarriesOn) {
        return None;
    }
    if meanings.has(Meaning::Crash) && row.level != Level::Harmless {
        return Some(Severity::Crash);
    }
    // Tools such as git call any error fatal, and scripts go on without them.
    if row.level == Level::Fatal && !row.text.starts_with("fatal: ") {
        return Some(Severity::Caught);
    }

    // A line can get its level from an exception that it only quotes.
    let is_error_level = row.level == Level::Error
        && (row.has_header
            || meanings.has(Meaning::Complaint)
            || !Meanings::details(&row.text).has(Meaning::Quotation));
    (is_error_level || meanings.has(Meaning::Error)).then_some(Severity::Error)
}

/// Returns how strongly a row claims that the whole run has completed, if at all.
fn claim(text: &str, meanings: Meanings, progress: Option<&Progress>) -> Option<Claim> {
    if meanings.has(Meaning::FrameworkDone) {
        return Some(Claim::Framework);
    }
    let claim = if meanings.has(Meaning::Done) {
        Claim::Sentence
    } else if meanings.has(Meaning::Closing) && progress.is_none_or(|progress| progress.counters.is_empty()) {
        Claim::Closing
    } else if meanings.has(Meaning::StageDone) && progress.is_none() && !meanings.has(Meaning::Complaint) {
        Claim::Word
    } else {
        return None;
    };

    let is_short = progress.is_some_and(Progress::is_short_of_total)
        && !text.to_ascii_lowercase().contains("early stop");
    let is_partial = is_short || Meanings::details(text).has(Meaning::Partial);
    if is_partial { None } else { Some(claim) }
}

/// Returns `true` if diagnoses or curves need `text`, because it has training progress or says how a run ended.
pub fn is_evidence(text: &str) -> bool {
    let lines = [Line::default().with_entry(text.as_bytes(), LabelsRef::EMPTY)];
    events(normalize::rows(&lines), &Roster::default(), &KnownFailures::default()).iter().any(|event| {
        event.progress.is_some()
            || QUALITY.is_match(&event.text)
            || event.is_at_least(Severity::Caught)
            || matches!(
                event.kind,
                Kind::Nan | Kind::Verdict(_) | Kind::Completion(Claim::Sentence | Claim::Framework)
            )
    })
}

/// Returns `true` if `text` is a part of a traceback other than its exception, or a progress bar.
pub fn is_stack_frame(text: &str) -> bool {
    let lines = [Line::default().with_entry(text.as_bytes(), LabelsRef::EMPTY)];
    normalize::rows(&lines).iter().all(|row| {
        Meanings::for_row(&row.text).has_any(&[Meaning::Frame, Meaning::TraceHeader])
            || row.text.starts_with("    ")
            || skald_records::progress_bar::has_bar(row.text.as_bytes())
    })
}
