//! The error for a pattern that cannot be compiled.

/// An invalid or oversized pattern. Displays as the message of Go's `regexp` package.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("error parsing regexp: {code}: `{snippet}`")]
pub struct RegexError {
    code: ErrorCode,
    /// The offending part of the pattern.
    snippet: String,
}

/// What is wrong with a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ErrorCode {
    #[error("missing closing )")]
    MissingParen,
    #[error("unexpected )")]
    UnexpectedParen,
    #[error("missing closing ]")]
    MissingBracket,
    #[error("missing argument to repetition operator")]
    MissingRepeatArgument,
    #[error("invalid nested repetition operator")]
    NestedRepeat,
    #[error("invalid repeat count")]
    InvalidRepeatCount,
    #[error("invalid or unsupported Perl syntax")]
    InvalidPerlSyntax,
    #[error("invalid named capture")]
    InvalidNamedCapture,
    #[error("invalid character class range")]
    InvalidClassRange,
    #[error("invalid escape sequence")]
    InvalidEscape,
    #[error("trailing backslash at end of expression")]
    TrailingBackslash,
    #[error("expression nests too deeply")]
    TooDeep,
    #[error("expression too large")]
    TooLarge,
}

impl ErrorCode {
    /// Creates the error for `snippet`, the offending part of the pattern.
    pub(crate) fn at(self, snippet: &str) -> RegexError {
        RegexError { code: self, snippet: snippet.to_owned() }
    }
}
