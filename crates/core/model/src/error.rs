//! The error type that crosses service boundaries.

use std::time::Duration;

use skald_cancellation::Cancelled;

/// The category of an [`Error`]. Determines the HTTP status and whether the caller should retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// The request is invalid and must not be retried (HTTP 400).
    InvalidArgument,
    /// The request has no tenant ID or no credentials (HTTP 401).
    Unauthenticated,
    /// The resource does not exist (HTTP 404).
    NotFound,
    /// The request body exceeds a size limit (HTTP 413).
    TooLarge,
    /// The request is well formed but contains nothing to process (HTTP 422).
    Unprocessable,
    /// Ingestion is blocked for the tenant. Holds the configured HTTP status.
    Blocked(u16),
    /// A rate or memory limit was exceeded; retry later (HTTP 429).
    LimitExceeded,
    /// The caller cancelled the request or disconnected (HTTP 499).
    Cancelled,
    /// The requested table version is older than the ingester retains; retry with a newer snapshot.
    SnapshotTooOld,
    /// The push is not stamped after a delete request that precedes it; retry with a receive time after this
    /// Unix second. A wider type would enlarge every `Result`.
    StaleStamp(u32),
    /// A component is temporarily unavailable; retry (HTTP 503).
    Unavailable,
    /// The deadline was exceeded (HTTP 504).
    Timeout,
    /// A failure in Skald or its environment (HTTP 500).
    Internal,
}

/// An error returned between services and to the HTTP layer.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The error category.
    pub kind: Kind,
    /// An actionable, user-facing description.
    pub message: String,
    /// How long to wait before retrying, if known.
    pub retry_after: Option<Duration>,
    /// What callers need to know beyond the kind. Boxed to keep every `Result` small.
    pub cause: Option<Box<Cause>>,
}

/// A cause that a caller can work around.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The block with this path, relative to the table root, is missing or corrupt.
    CorruptBlock(String),
    /// A valid query exceeds the limit with this name, such as `limits_config.max_query_length`. A smaller one may succeed.
    Limit(String),
}

impl Error {
    /// Creates an error of the given kind.
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), retry_after: None, cause: None }
    }

    /// Creates a [`Kind::InvalidArgument`] error.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(Kind::InvalidArgument, message)
    }

    /// Creates a [`Kind::Internal`] error.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(Kind::Internal, message)
    }

    /// Creates a [`Kind::Unavailable`] error.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Kind::Unavailable, message)
    }

    /// Creates a [`Kind::LimitExceeded`] error with a retry delay.
    pub fn limit(message: impl Into<String>, retry_after: Duration) -> Self {
        Self { retry_after: Some(retry_after), ..Self::new(Kind::LimitExceeded, message) }
    }

    /// Creates the error for a missing or corrupt block. `path` is relative to the table root.
    pub fn corrupt_block(path: &str, reason: impl std::fmt::Display) -> Self {
        let message = format!("failed to read block {path}: {reason}; see `skald table check`");
        Self { cause: Some(Box::new(Cause::CorruptBlock(path.to_owned()))), ..Self::internal(message) }
    }

    /// Returns the path of the missing or corrupt block that caused the error, if any.
    pub fn corrupt_block_path(&self) -> Option<&str> {
        if let Cause::CorruptBlock(path) = self.cause.as_deref()? { Some(path) } else { None }
    }

    /// Creates the error for a query that exceeds `limit`. As in Loki, its kind is [`Kind::InvalidArgument`].
    pub fn over_limit(limit: &str, message: impl Into<String>) -> Self {
        Self::invalid(message).with_limit(limit)
    }

    /// Names the limit that has caused the error.
    #[must_use]
    pub fn with_limit(self, limit: &str) -> Self {
        Self { cause: Some(Box::new(Cause::Limit(limit.to_owned()))), ..self }
    }

    /// Returns the name of the limit that has caused the error, if any.
    pub fn exceeded_limit(&self) -> Option<&str> {
        if let Cause::Limit(limit) = self.cause.as_deref()? { Some(limit) } else { None }
    }

    /// Prefixes the message with `context` and a colon.
    #[must_use]
    pub fn context(mut self, context: &str) -> Self {
        self.message = format!("{context}: {}", self.message);
        self
    }
}

impl From<Cancelled> for Error {
    fn from(cancelled: Cancelled) -> Self {
        Self::new(Kind::Cancelled, cancelled.to_string())
    }
}

/// The result of a service call.
pub type Result<T> = std::result::Result<T, Error>;
