//! Looks up what a row (one line of text) means in `messages.txt`, which also describes each meaning.
//!
//! That file consists of sections. Each has a heading `== KIND NAME`, followed by one regular expression per line.
//! `KIND` is `row` or `detail`, and `NAME` is a variant of [`Meaning`].

use std::sync::LazyLock;

use regex_automata::meta::Config;
use regex_automata::nfa::thompson::WhichCaptures;
use regex_automata::{Input, MatchKind, PatternSet};
use serde::Deserialize;
use skald_records::automaton::Automaton;
use skald_records::trace::Part;

const MESSAGES: &str = include_str!("messages.txt");
/// The memory that each concurrent search may use for the states of a table's automaton.
const MAX_AUTOMATON_BYTES: usize = 16 << 20;

static MEANINGS: LazyLock<Table> = LazyLock::new(|| Table::new("row"));
static DETAILS: LazyLock<Table> = LazyLock::new(|| Table::new("detail"));

/// A section of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Meaning {
    // Verdicts.
    Started,
    Succeeded,
    ScriptCompleted,
    Paused,
    Retrying,
    Failed,
    Ended,
    Cancelled,
    // Tracebacks.
    TraceHeader,
    Frame,
    Exception,
    Reason,
    Unfinished,
    DiscardsNext,
    DiesOfNext,
    // Other errors.
    Exit,
    Fatal,
    Crash,
    Error,
    Complaint,
    Interrupted,
    Terminated,
    CarriesOn,
    Noise,
    QuotesStatement,
    // Progress and completion.
    Preparation,
    Begins,
    FrameworkDone,
    Done,
    Closing,
    StageDone,
    // Details of the above.
    Peer,
    Distributed,
    LostConnection,
    Wrapper,
    Quotation,
    Partial,
    Result,
    Figure,
    QuotesOutput,
    Transport,
    LongStage,
    Retry,
    Shutdown,
    ShutdownDone,
    LostHelper,
    // Kernel logs.
    Symptom,
    NodeFault,
    KernelKill,
}

/// A set of meanings, with one bit for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Meanings(u64);

impl Meanings {
    /// Looks `text` up in the `row` sections, and among the parts of stack traces.
    pub(crate) fn for_row(text: &str) -> Self {
        let in_trace: &[_] = match Part::new(text) {
            Part::Start => &[Meaning::TraceHeader],
            Part::Frame | Part::Filler => &[Meaning::Frame],
            Part::Exception | Part::Reason | Part::Cause => &[Meaning::Exception],
            _ => &[],
        };
        Self::collect(MEANINGS.find(text).chain(in_trace.iter().copied()))
    }

    /// Looks an error or a completion up in the `detail` sections.
    pub(crate) fn details(text: &str) -> Self {
        Self::collect(DETAILS.find(text))
    }

    pub(crate) fn has(self, meaning: Meaning) -> bool {
        self.0 & (1 << meaning as u32) != 0
    }

    pub(crate) fn has_any(self, meanings: &[Meaning]) -> bool {
        meanings.iter().any(|meaning| self.has(*meaning))
    }

    fn collect(meanings: impl Iterator<Item = Meaning>) -> Self {
        Self(meanings.fold(0, |bits, meaning| bits | 1 << meaning as u32))
    }
}

/// The sections of one kind.
struct Table {
    sections: Vec<Meaning>,
    /// Finds the matches at the start of a text. A single automaton for all matches would need a state for each
    /// combination of the states of the two, and take a second to warm up.
    at_start: Automaton,
    /// Finds the matches from the second byte on.
    within: Automaton,
}

impl Table {
    fn new(kind: &str) -> Self {
        let mut sections = Vec::new();
        let mut patterns = Vec::new();
        for section in MESSAGES.split("\n== ").filter_map(|section| section.strip_prefix(kind)) {
            let mut lines = section.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
            let name = lines.next().unwrap_or_default().trim();
            let variant = serde_json::from_value(name.into()).expect("each section is named after a variant");
            sections.push(variant);

            let alternatives: Vec<_> = lines.map(|line| format!("(?:{line})")).collect();
            patterns.push(alternatives.join("|"));
        }

        let anchored: Vec<_> = patterns.iter().map(|pattern| format!("^(?:{pattern})")).collect();
        Self { sections, at_start: compile(&anchored), within: compile(&patterns) }
    }

    fn find(&self, text: &str) -> impl Iterator<Item = Meaning> {
        let second_byte = text.len().min(1);
        let found = matching_bits(&self.at_start, text, 0) | matching_bits(&self.within, text, second_byte);
        let indexes = (0..self.sections.len()).filter(move |index| found & (1 << index) != 0);
        indexes.map(|index| self.sections[index])
    }
}

/// Returns a bit for each pattern of `set` that matches `text` at or after `start`.
#[inline]
fn matching_bits(set: &Automaton, text: &str, start: usize) -> u64 {
    let input = Input::new(text).range(start..);
    set.with_cache(|regex, cache| {
        // Most texts have no match, and this test does not allocate.
        if !regex.is_match_with(cache, &input) {
            return 0;
        }

        let mut matching = PatternSet::new(regex.pattern_len());
        regex.which_overlapping_matches_with(cache, &input, &mut matching);
        matching.iter().fold(0, |bits, pattern| bits | 1 << pattern.as_usize())
    })
}

fn compile(patterns: &[String]) -> Automaton {
    let config = Config::new()
        .match_kind(MatchKind::All)
        .which_captures(WhichCaptures::None)
        .hybrid_cache_capacity(MAX_AUTOMATON_BYTES);
    Automaton::new(patterns, config)
}
