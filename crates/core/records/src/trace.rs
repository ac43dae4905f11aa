//! Classifies the rows of stack traces.
//!
//! ```text
//! Traceback (most recent call last):      Start        java.lang.IllegalStateException: closed      Exception
//!   File "train.py", line 7, in main      Frame            at shop.Cart.total(Cart.java:7)          Frame
//!     config["lr"]                        Other        Caused by: java.io.IOException               Cause
//! KeyError: 'lr'                          Exception        ... 5 more                               Filler
//! ```

use std::sync::LazyLock;

use serde::Deserialize;

use crate::pattern::Pattern;
use crate::table::{Groups, Table, variant};

/// The first row of a Python traceback, without its colon.
pub const PYTHON_START: &str = "Traceback (most recent call last)";
/// What one of its frames starts with, after the indentation.
pub const PYTHON_FRAME: &str = "File \"";

/// Only this much of a row is classified.
const MAX_ROW_BYTES: usize = 2048;
const MAX_MARGIN_BYTES: usize = 256;

const SOURCE: &str = include_str!("traces.txt");

static ROWS: LazyLock<Table<Syntax>> = LazyLock::new(|| {
    Table::new(SOURCE, |heading| {
        let (part, language) = heading.split_once(' ').expect("a heading has two words");
        Syntax { part: variant(part), language: variant(language) }
    })
});

/// The frames that can be recognized behind any text.
static INNER_FRAME: Pattern = Pattern::new(
    r#"File "[^"]*"(?:, line \d|$)|\sat (?:[\w.$/<>]+\(|.*:\d+:\d+\)?$)|goroutine \d+ \[|stack backtrace:|what\(\): "#,
);
/// An exception or a crash behind any text.
pub(crate) static INNER_EXCEPTION: Pattern = Pattern::new(
    r"\b(?:[a-z]\w*\.)+[A-Z][\w$]*(?:Exception|Error|Failure|Fault|Throwable)\b|\b(?:[A-Z]\w*)?(?:Exception|Error)(?: \[\w+\])?: |\bpanic: |thread '[^']*' (?:\(\d+\) )?panicked|terminate called",
);

/// The role of a row in a stack trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// What a runtime prints before a trace, such as the thread or the place.
    Prelude,
    /// The first row of a traceback whose exception follows its frames.
    Start,
    /// The first row of a runtime's report of an uncaught exception, a panic or an abort.
    Crash,
    /// The message of a crash, on a row of its own.
    Reason,
    /// An exception with its message.
    Exception,
    /// What is an exception only next to frames, such as `Timeout: 5`.
    Name,
    /// An exception that caused the previous one.
    Cause,
    /// Says that the previous exception caused the next.
    Link,
    /// Says that the next exception occurred while the previous one was handled.
    Context,
    /// Precedes a member of a group of exceptions.
    Member,
    /// A frame, or the heading of a stack.
    Frame,
    /// A row among frames that proves no trace by itself, such as carets.
    Filler,
    /// A frame that looks like an item of any list.
    Numbered,
    /// Text that is known to continue a trace.
    Note,
    /// Anything else.
    Other,
}

/// The runtime whose layout a row has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Language {
    Python,
    Java,
    Go,
    Node,
    Rust,
    Native,
    Unknown,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Syntax {
    pub(crate) part: Part,
    pub(crate) language: Language,
}

/// A *margin* is an unknown header that a wrapper repeats on each row of a trace. Its digits may differ between the rows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Margin(String);

impl Part {
    /// Classifies the text of a [row](crate::rows).
    pub fn new(text: &str) -> Self {
        Syntax::new(text).part
    }
}

impl Syntax {
    pub(crate) fn new(text: &str) -> Self {
        ROWS.find(beginning(text))
            .map_or(Self { part: Part::Other, language: Language::Unknown }, |found| found.kind)
    }
}

/// Returns the `type`, `message`, `file` and `function` of a row.
pub(crate) fn groups(text: &str) -> Groups<'_> {
    ROWS.groups(beginning(text))
}

pub(crate) fn beginning(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_ROW_BYTES)]
}

impl Margin {
    /// Returns the text before a frame in `row`, if `head`, with which the trace begins, starts with it too.
    pub(crate) fn learn(head: &str, row: &str) -> Option<Self> {
        let before = row[..INNER_FRAME.find(beginning(row))?.start].trim_end();
        // Text with `Error` is the end of another traceback that ran into this one.
        if before.is_empty() || before.len() > MAX_MARGIN_BYTES || before.contains("Error:") {
            return None;
        }

        let margin = Self(before.replace(|c: char| c.is_ascii_digit(), ""));
        margin.strip(head).is_some().then_some(margin)
    }

    /// Returns the rest of `row`, if it has this margin.
    pub(crate) fn strip<'t>(&self, row: &'t str) -> Option<&'t str> {
        let mut rest = skip_digits(row);
        for c in self.0.chars() {
            rest = skip_digits(rest.strip_prefix(c)?);
        }
        (rest.len() < row.len()).then(|| rest.trim_prefix(' '))
    }
}

fn skip_digits(text: &str) -> &str {
    text.trim_start_matches(|c: char| c.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_each_example() {
        assert_eq!(ROWS.faults(SOURCE), [""; 0]);
    }

    #[test]
    fn a_host_is_no_exception() {
        assert_eq!(Part::new("gpu7.example.org: rank 2 died from signal 6"), Part::Other);
    }
}
