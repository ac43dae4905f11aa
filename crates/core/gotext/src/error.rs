//! The error type of templates and their functions.

use skald_literals::units::ParseUnitError;

use crate::budget::BudgetExceeded;

/// A failure to parse or execute a template.
///
/// Users see the message, for example in the label `__error_details__`, so it has Go's wording. To find out
/// whether an execution ran out of budget, see [`Meter::exceeded`](crate::Meter::exceeded).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct TemplateError {
    message: String,
}

impl TemplateError {
    /// Creates an error. For a function, `message` is the part of Go's message after `error calling name: `.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into() }
    }

    /// Returns the message.
    pub fn message(&self) -> &str {
        &self.message
    }
}

impl From<BudgetExceeded> for TemplateError {
    fn from(exceeded: BudgetExceeded) -> Self {
        Self::new(exceeded.to_string())
    }
}

impl From<ParseUnitError> for TemplateError {
    fn from(error: ParseUnitError) -> Self {
        Self::new(error.to_string())
    }
}
