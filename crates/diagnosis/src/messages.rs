//! Looks up what a row means in `messages.txt`, which also describes each meaning.

use std::sync::LazyLock;

use regex::bytes::{RegexSet, RegexSetBuilder};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::Category;

/// The memory that each thread may use for the states of a table's automaton.
const MAX_AUTOMATON_BYTES: usize = 16 << 20;

static MEANINGS: LazyLock<Table<Meaning>> = LazyLock::new(|| Table::new("row"));
static DETAILS: LazyLock<Table<Meaning>> = LazyLock::new(|| Table::new("detail"));
static CATEGORIES: LazyLock<Table<Category>> = LazyLock::new(|| Table::new("category"));

/// A section of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Meaning {
    // Verdicts.
    Started,
    Succeeded,
    ScriptCompleted,
    Paused,
    Failed,
    Ended,
    Cancelled,
    // Tracebacks.
    TraceHeader,
    Frame,
    Exception,
    Chain,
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
    // Progress and completion.
    Preparation,
    FrameworkDone,
    Done,
    Closing,
    StageDone,
    // Details of the above.
    Peer,
    LostConnection,
    Wrapper,
    Quotation,
    Partial,
}

/// A set of meanings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Meanings(u64);

impl Meanings {
    /// Looks `text` up in the `row` sections.
    pub(crate) fn for_row(text: &str) -> Self {
        Self::collect(MEANINGS.find(text))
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
        Self(meanings.map(|meaning| 1 << meaning as u32).sum())
    }
}

/// Returns the first category that matches `message`.
pub(crate) fn category(message: &str) -> Category {
    CATEGORIES.find(message).next().unwrap_or(Category::Unknown)
}

/// The sections of one kind, which are searched in a single pass.
struct Table<T> {
    sections: Vec<T>,
    set: RegexSet,
}

impl<T: Copy + DeserializeOwned> Table<T> {
    fn new(kind: &str) -> Self {
        let mut sections = Vec::new();
        let mut patterns = Vec::new();
        for section in
            include_str!("messages.txt").split("\n== ").filter_map(|section| section.strip_prefix(kind))
        {
            let mut lines = section.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
            let name = lines.next().unwrap_or_default().trim();
            sections
                .push(serde_json::from_value(name.into()).expect("each section is named after a variant"));
            patterns.push(lines.map(|line| format!("(?:{line})")).collect::<Vec<_>>().join("|"));
        }

        let set = RegexSetBuilder::new(patterns).unicode(false).dfa_size_limit(MAX_AUTOMATON_BYTES).build();
        Self { sections, set: set.expect("the patterns are valid") }
    }

    fn find(&self, text: &str) -> impl Iterator<Item = T> {
        self.set.matches(text.as_bytes()).into_iter().map(|index| self.sections[index])
    }
}
