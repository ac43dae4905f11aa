//! The errors of compiling a pipeline stage.

use skald_gotext::TemplateError;
use skald_literals::strings::quote;
use skald_regex::RegexError;

use super::ERROR;

/// Why a stage is invalid. Where Loki rejects the stage too, the message is Loki's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StageError {
    // Line filters and label filters.
    #[error("ip: invalid pattern: {}", quote(.0))]
    InvalidIpPattern(String),
    #[error("ip: invalid operation")]
    InvalidIpOperator,
    #[error(transparent)]
    InvalidMinedPattern(#[from] skald_patterns::ParsePatternError),
    #[error("pattern() requires the operator |= or !=")]
    InvalidMinedPatternOperator,
    #[error("anywhere() and field() require the operator |= or !=")]
    InvalidEntryFilterOperator,
    #[error("anywhere() and field() cannot be combined with other operands")]
    MixedEntryFilter,
    #[error("an entry filter needs more than the line")]
    NotALineFilter,
    #[error("field() expects a condition such as status=500 or duration>2s")]
    InvalidFieldCondition,

    // Parsers.
    #[error("too many parsers in one pipeline (limit {limit})")]
    TooManyParsers { limit: usize },
    #[error("cannot parse expression [{expression}]: {reason}")]
    InvalidExpression { expression: String, reason: ExpressionError },
    #[error("JSON expression has {steps} steps (limit {limit})")]
    JsonPathTooLong { steps: usize, limit: usize },

    // Regular expressions.
    #[error(transparent)]
    InvalidRegex(#[from] RegexError),
    #[error("at least one named capture must be supplied")]
    NoNamedGroup,
    #[error("duplicate extracted label name '{0}'")]
    DuplicateGroup(String),

    // Patterns.
    #[error("parse error at line 1, col 1: syntax error: unexpected $end, expecting IDENTIFIER or LITERAL")]
    EmptyPattern,
    #[error("at least one capture is required")]
    NoNamedCapture,
    #[error("duplicate capture name ({0}): invalid expression")]
    DuplicateCapture(String),
    #[error("found consecutive capture '<{first}><{second}>': invalid expression")]
    ConsecutiveCaptures { first: String, second: String },
    #[error("named captures are not allowed: found '<{0}>'")]
    NamedCaptureInFilter(String),

    // Formatting stages.
    #[error("invalid line template: {0}")]
    InvalidLineTemplate(TemplateError),
    #[error("invalid template for label '{label}': {reason}")]
    InvalidLabelTemplate { label: String, reason: TemplateError },
    #[error("{ERROR} cannot be formatted")]
    FormatsErrorLabel,
    #[error("multiple label name '{0}' not allowed in a single format operation")]
    DuplicateFormatLabel(String),
}

/// A syntax error in the expression of a `json` or `logfmt` stage. Tokens have their names in Loki's grammar.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExpressionError {
    #[error("unexpected char {0}")]
    InvalidChar(char),
    #[error("syntax error: unexpected {0}")]
    UnexpectedToken(&'static str),
    #[error("syntax error: unexpected {found}, expecting {expected}")]
    ExpectedToken { found: &'static str, expected: &'static str },
}
