//! The parse error type.

use std::fmt;

use skald_model::Kind;

/// A lexical, syntax or semantic error in a query. It is displayed in Loki's format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ParseError {
    /// The error message, without the position.
    pub message: String,
    /// The 1-based line of the offending token, or 0 where Loki reports none.
    pub line: usize,
    /// The 1-based column of the offending token in characters, or 0 where Loki reports none.
    pub column: usize,
    kind: ErrorKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ErrorKind {
    Invalid,
    /// The query may be valid, but it or its regular expressions are too large.
    TooLarge,
    /// The query is valid, but only a selector is allowed.
    NotASelector,
}

impl ParseError {
    /// Creates an error at a source position.
    pub(crate) fn at(message: impl Into<String>, line: usize, column: usize) -> Self {
        Self { message: message.into(), line, column, kind: ErrorKind::Invalid }
    }

    /// Creates an error without a source position, such as a semantic error.
    pub(crate) fn without_position(message: impl Into<String>) -> Self {
        Self::at(message, 0, 0)
    }

    /// Creates an error for a query that exceeds a size limit.
    pub(crate) fn too_large(message: String) -> Self {
        Self { kind: ErrorKind::TooLarge, ..Self::without_position(message) }
    }

    /// Creates the error for a query in place of a selector. It is displayed without the "parse error" prefix.
    pub(crate) fn not_a_selector() -> Self {
        Self { kind: ErrorKind::NotASelector, ..Self::without_position("only label matchers are supported") }
    }

    /// Creates an error for an invalid pipeline stage. Loki reports it only when the stage is first used.
    pub(crate) fn invalid_stage(stage: impl fmt::Display, reason: impl fmt::Display) -> Self {
        Self::without_position(format!("stage '{stage}' : {reason}"))
    }

    /// Returns `true` if the query exceeds the limit on its length or on the memory of its regular expressions.
    pub fn is_too_large(&self) -> bool {
        self.kind == ErrorKind::TooLarge
    }
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.kind == ErrorKind::NotASelector {
            f.write_str(&self.message)
        } else if self.line == 0 && self.column == 0 {
            write!(f, "parse error : {}", self.message)
        } else {
            write!(f, "parse error at line {}, col {}: {}", self.line, self.column, self.message)
        }
    }
}

impl From<ParseError> for skald_model::Error {
    fn from(e: ParseError) -> Self {
        skald_model::Error::new(Kind::InvalidArgument, e.to_string())
    }
}
