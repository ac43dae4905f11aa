//! The error of compiling a pipeline stage.

use skald_regex::RegexError;

/// Why a stage is invalid. Where Loki rejects the stage too, the message is Loki's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct StageError(pub(super) String);

impl From<RegexError> for StageError {
    fn from(error: RegexError) -> Self {
        Self(error.to_string())
    }
}
