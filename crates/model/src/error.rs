//! The error that crosses service boundaries: a kind that says what the caller should do, and a message.

use std::time::Duration;

const CORRUPT_BLOCK: &str = "failed to read block ";

/// The kind of an error, which tells the caller what to do about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// The request is wrong; sending it again will not help (HTTP 400).
    InvalidArgument,
    /// The request names no tenant or has no credentials (HTTP 401).
    Unauthenticated,
    /// There is nothing by that name (HTTP 404).
    NotFound,
    /// The body is larger than a limit allows (HTTP 413).
    TooLarge,
    /// The request is well formed but holds nothing to do (HTTP 422).
    Unprocessable,
    /// Pushes are blocked by the tenant's settings, which name this HTTP status.
    Blocked(u16),
    /// A rate or memory limit is reached; try again later (HTTP 429).
    LimitExceeded,
    /// The caller has gone away (HTTP 499).
    Cancelled,
    /// The table version asked for is older than what the ingester still remembers: take a newer snapshot.
    SnapshotTooOld,
    /// A part of the system is not there right now; try again (HTTP 503).
    Unavailable,
    /// The deadline has passed (HTTP 504).
    Timeout,
    /// A fault of Skald or of its environment (HTTP 500).
    Internal,
}

/// An error as services hand it to each other and to the HTTP surface.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// Tells the caller what to do.
    pub kind: Kind,
    /// Says what went wrong, in words a user can act on.
    pub message: String,
    /// The time after which to try again, if it is known.
    pub retry_after: Option<Duration>,
}

impl Error {
    /// Returns an error of `kind`.
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), retry_after: None }
    }
    /// Returns the error of a wrong request.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(Kind::InvalidArgument, message)
    }
    /// Returns the error of a fault on our side.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(Kind::Internal, message)
    }
    /// Returns the error of a part of the system that is not there right now.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Kind::Unavailable, message)
    }
    /// Returns the error of a limit that is reached. The caller may come back `after` this time.
    pub fn limit(message: impl Into<String>, after: Duration) -> Self {
        Self { kind: Kind::LimitExceeded, message: message.into(), retry_after: Some(after) }
    }
    /// Returns the error for a missing or corrupt block. `path` is relative to its table.
    pub fn corrupt_block(path: &str, reason: impl std::fmt::Display) -> Self {
        Self::internal(format!("{CORRUPT_BLOCK}{path}: {reason}; see `skald table check`"))
    }

    /// Returns the path given to [`Error::corrupt_block`]. It is part of the message, so it survives remote calls.
    pub fn corrupt_block_path(&self) -> Option<&str> {
        let (_, rest) = self.message.split_once(CORRUPT_BLOCK).filter(|_| self.kind == Kind::Internal)?;
        Some(rest.split_once(": ")?.0)
    }

    /// Returns the same error with `context: ` before the message.
    #[must_use]
    pub fn context(mut self, context: &str) -> Self {
        self.message = format!("{context}: {}", self.message);
        self
    }
}

/// The result of a call to a service.
pub type Result<T> = std::result::Result<T, Error>;
