//! Errors of syntax and of deserialization.

use std::fmt;

use serde::de::{self, Expected, Unexpected};

/// An error in a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// The 1-based line number, or 0 if the value is not from a file.
    pub line: usize,
    /// What is wrong.
    pub kind: ErrorKind,
    /// The keys that lead to the value, outermost first. They are not displayed.
    pub path: Vec<String>,
}

/// The kinds of [`Error`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ErrorKind {
    /// The text is not YAML.
    #[error("invalid YAML: {0}")]
    Syntax(String),
    /// Aliases expand to more than this many bytes.
    #[error("excessive aliasing: the YAML aliases expand to more than {0} bytes")]
    ExcessiveAliasing(usize),
    /// Collections are nested too deeply.
    #[error("the YAML is nested too deeply")]
    TooDeep,
    /// A key or a value does not fit the target type.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    pub(super) fn new(line: usize, kind: ErrorKind) -> Self {
        Self { line, kind, path: Vec::new() }
    }

    /// Creates an error for an invalid key or value.
    pub fn invalid(line: usize, message: impl Into<String>) -> Self {
        Self::new(line, ErrorKind::Invalid(message.into()))
    }

    /// Records that the value lies below `key`.
    pub(super) fn below(mut self, key: &str) -> Self {
        self.path.insert(0, key.to_owned());
        self
    }

    /// Attaches a line number, unless a nested value has attached one.
    pub(super) fn or_line(self, line: usize) -> Self {
        if self.line == 0 { Self { line, ..self } } else { self }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.line > 0 {
            write!(f, "line {}: ", self.line)?;
        }
        self.kind.fmt(f)
    }
}

impl std::error::Error for Error {}

impl de::Error for Error {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::invalid(0, message.to_string())
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::custom(format_args!("invalid type, expected {expected}"))
    }

    fn invalid_value(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::custom(format_args!("invalid value, expected {expected}"))
    }

    fn unknown_field(field: &str, expected: &'static [&'static str]) -> Self {
        Self::custom(format_args!("field {field} not found; known fields are {}", expected.join(", ")))
    }
}
