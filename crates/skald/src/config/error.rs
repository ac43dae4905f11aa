//! Errors of loading the configuration and the per-tenant overrides.

use std::fmt;
use std::path::PathBuf;

use skald_config::{expand, yaml};
use skald_model::TenantId;

use super::keys::KeyError;
use super::s3_url::InvalidS3Url;

/// A configuration error. The message names the key and the file, variable or flag that set it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("configuration file {} does not exist", candidates.join(" or "))]
    FileNotFound { candidates: Vec<String> },
    #[error("failed to read {path}: {error}")]
    Read { path: PathBuf, error: std::io::Error },
    #[error("{path}: {error}")]
    Expand { path: PathBuf, error: expand::Error },
    #[error("{file}: {error}")]
    Yaml { file: String, error: yaml::Error },
    #[error("{file}: line {line}: unexpanded variable ${{{name}}}")]
    UnexpandedVariable { file: String, line: usize, name: String },
    #[error("environment variable {name}: {error}")]
    Variable { name: String, error: KeyError },
    #[error("flag {name}: {error}")]
    Flag { name: String, error: KeyError },
    #[error("{layer}: {error}")]
    S3Url { layer: &'static str, error: InvalidS3Url },
    /// Values do not have the type of their setting. Each has one line.
    #[error("{}", .0.join("\n"))]
    WrongTypes(Vec<String>),
    /// A value is out of range, or conflicts with another.
    #[error("{0}")]
    Invalid(anyhow::Error),
    #[error("overrides of tenant {tenant}: {error}")]
    InvalidOverrides { tenant: TenantId, error: anyhow::Error },
    #[error("audit.retention_period: {0}")]
    AuditLimits(serde_json::Error),
    #[error(transparent)]
    Metrics(#[from] prometheus::Error),
    /// The lines of another error, with positions in the file or with hints.
    #[error("{}", .0.join("\n"))]
    Annotated(Vec<String>),
}

impl Error {
    /// Appends `hint` to the message, as a line of its own.
    pub(super) fn with_hint(self, hint: impl fmt::Display) -> Self {
        Self::Annotated(vec![self.to_string(), hint.to_string()])
    }
}
