//! Errors of parsing and validating rules. The messages match Loki's.

use std::fmt;

use skald_config::yaml;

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
#[error("{0}")]
pub(super) struct ValidationError(pub(super) String);
