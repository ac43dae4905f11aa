//! Errors of parsing and validating rules. The messages match Loki's.

use std::fmt;

use skald_config::yaml;
use skald_gotext::TemplateError;
use skald_logql::ParseError;

/// A rule file or Kubernetes manifest that cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    /// The YAML is malformed, or has an unknown key.
    #[error(transparent)]
    Yaml(#[from] yaml::Error),
    /// The YAML is well-formed, but its rules are invalid.
    #[error(transparent)]
    Invalid(#[from] ValidationErrors),
    /// The error is in one object of a manifest.
    #[error("{name}: {cause}")]
    InObject {
        /// The object's `metadata.name`.
        name: String,
        /// The error in its `spec`.
        cause: Box<Self>,
    },
}

/// Everything that is wrong with a list of rule groups. Displayed with commas between the errors.
#[derive(Debug, thiserror::Error)]
pub struct ValidationErrors(pub(super) Vec<ValidationError>);

impl fmt::Display for ValidationErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let messages: Vec<_> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&messages.join(", "))
    }
}

/// One defect of a rule group or a rule.
#[derive(Debug, thiserror::Error)]
pub(super) enum ValidationError {
    #[error("group {index}: Groupname must not be empty")]
    EmptyGroupName { index: usize },
    #[error("groupname: \"{0}\" is repeated in the same file")]
    DuplicateGroupName(String),
    #[error("only one of 'record' and 'alert' must be set")]
    BothRecordAndAlert,
    #[error("one of 'record' or 'alert' must be set")]
    NeitherRecordNorAlert,
    #[error("field 'expr' must be set in rule")]
    MissingExpression,
    #[error("could not parse expression for {kind} '{rule}' in group '{group}': {cause}")]
    InvalidExpression { kind: &'static str, rule: String, group: String, cause: Box<ParseError> },
    #[error("invalid field '{0}' in recording rule")]
    AlertFieldInRecordingRule(&'static str),
    #[error("invalid recording rule name: {0}")]
    InvalidMetricName(String),
    #[error("invalid label name: {0}")]
    InvalidLabelName(String),
    #[error("invalid annotation name: {0}")]
    InvalidAnnotationName(String),
    #[error("{kind} \"{name}\": {cause}")]
    InvalidTemplate { kind: &'static str, name: String, cause: TemplateError },
}
