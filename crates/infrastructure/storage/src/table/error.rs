//! Table error types.

use std::sync::Arc;
use std::time::Duration;

use object_store::path::Path;
use skald_model::{Kind, TenantId};

/// The result type of table operations.
pub type Result<T> = std::result::Result<T, Error>;

/// A table operation error. Cheap to clone, so that one failure can be returned to all waiting callers.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The directory contains a table that was created by another Delta writer. Nothing was changed.
    #[error(
        "the table at {table} was not written by this version of Skald: {reason}; nothing was changed, \
         move it away or choose another directory"
    )]
    Foreign {
        /// The location of the table.
        table: String,
        /// The incompatibility.
        reason: String,
    },

    /// A Skald table, or one of its files, has a format that this build does not read. Nothing was changed.
    #[error(
        "cannot read the table at {table}: {reason}; nothing was changed, use the release of Skald that wrote it"
    )]
    UnsupportedFormat {
        /// The location of the table.
        table: String,
        /// The file or property, and its format.
        reason: String,
    },

    /// An intact block has an earlier format version. Nothing was changed.
    #[error("the table of tenant {tenant} has blocks in an outdated format; run `skald table migrate` once")]
    Outdated {
        /// The tenant.
        tenant: TenantId,
    },

    /// Another Delta writer has modified a Skald table.
    #[error(
        "the table at {table} was modified by another Delta writer: {reason}; `skald table repair` reverts \
         the change"
    )]
    Modified {
        /// The location of the table.
        table: String,
        /// A description of the change.
        reason: String,
    },

    /// The Delta log or another metadata file of the table is corrupt.
    #[error("the table at {table} is corrupt: {reason}; see `skald table check`")]
    Corrupt {
        /// The location of the table.
        table: String,
        /// A description of the corruption.
        reason: String,
    },

    /// Updating a backup would delete data that is missing from the source table.
    #[error(
        "the backup of tenant {tenant} may contain data that is missing from the table, because the table \
         was replaced, restored or rolled back, or has lost commits or blocks; keep this backup and choose \
         another location"
    )]
    Diverged {
        /// The tenant.
        tenant: TenantId,
    },

    /// Updating a backup would remove half of its rows or more.
    #[error(
        "the table of tenant {tenant} has shrunk to {kept_rows} of the {backup_rows} rows in its backup, \
         which was left unchanged; check the retention settings and delete requests, and if this is \
         intended, pass --tenant {tenant} --allow-shrink"
    )]
    Shrunk {
        /// The tenant.
        tenant: TenantId,
        /// The number of rows in the backup.
        backup_rows: u64,
        /// How many of them the table still has, at most.
        kept_rows: u64,
    },

    /// A block in a commit violates a table invariant.
    #[error("cannot commit invalid block {path}: {reason}")]
    InvalidBlock {
        /// The block's path.
        path: String,
        /// The violated invariant.
        reason: String,
    },

    /// A block file is missing or corrupt.
    #[error("failed to read block {path} of tenant {tenant}: {reason}")]
    Unreadable {
        /// The tenant.
        tenant: TenantId,
        /// The block's path.
        path: String,
        /// A description of the corruption.
        reason: String,
    },

    /// A rewrite took so long that vacuum might have deleted its uncommitted files. Nothing was committed.
    #[error(
        "a rewrite of the table of tenant {tenant} took longer than {limit:?}, a quarter of \
         compactor.retention_delete_delay; nothing was changed"
    )]
    RewriteTimeout {
        /// The tenant.
        tenant: TenantId,
        /// The time limit.
        limit: Duration,
    },

    /// A conflicting commit was written first. Retry from a new snapshot.
    #[error("conflicting commit to the table of tenant {tenant}: {reason}")]
    Conflict {
        /// The tenant.
        tenant: TenantId,
        /// The conflicting change.
        reason: String,
    },

    /// The commit timed out and its outcome is unknown. Retry with the same application ID and version.
    #[error(
        "commit to the table of tenant {tenant} was not confirmed within {limit:?} (setting \
         commit_timeout): {reason}"
    )]
    Unconfirmed {
        /// The tenant.
        tenant: TenantId,
        /// The timeout.
        limit: Duration,
        /// The error of the last attempt.
        reason: String,
    },

    /// An object store request failed.
    #[error("failed to {operation} of tenant {tenant}: {source}")]
    Store {
        /// The operation that failed.
        operation: &'static str,
        /// The tenant.
        tenant: TenantId,
        /// The store's error.
        source: Arc<object_store::Error>,
    },

    /// The store failed to list the tables.
    #[error("failed to list the tables: {source}")]
    Listing {
        /// The store's error.
        source: Arc<object_store::Error>,
    },

    /// A Delta log file could not be encoded.
    #[error("failed to encode {file} of the table of tenant {tenant}: {reason}")]
    Encode {
        /// The kind of file.
        file: &'static str,
        /// The tenant.
        tenant: TenantId,
        /// The encoder's error message.
        reason: String,
    },
}

impl Error {
    pub(crate) fn unreadable(tenant: &TenantId, path: &str, reason: impl std::fmt::Display) -> Self {
        Self::Unreadable { tenant: tenant.clone(), path: path.to_owned(), reason: reason.to_string() }
    }

    /// Classifies the error, which determines whether the caller should retry.
    pub fn kind(&self) -> Kind {
        match self {
            Error::Foreign { .. }
            | Error::UnsupportedFormat { .. }
            | Error::Outdated { .. }
            | Error::Corrupt { .. }
            | Error::Modified { .. }
            | Error::Diverged { .. }
            | Error::Shrunk { .. }
            | Error::InvalidBlock { .. }
            | Error::Unreadable { .. } => Kind::Internal,
            Error::Conflict { .. }
            | Error::RewriteTimeout { .. }
            | Error::Unconfirmed { .. }
            | Error::Store { .. }
            | Error::Listing { .. }
            | Error::Encode { .. } => Kind::Unavailable,
        }
    }
}

impl From<Error> for skald_model::Error {
    fn from(e: Error) -> Self {
        match e {
            Error::Unreadable { path, reason, .. } => Self::corrupt_block(&path, reason),
            e => Self::new(e.kind(), e.to_string()),
        }
    }
}

/// The reason why a commit or checkpoint cannot be applied.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LogError {
    /// Well formed, but not compatible with Skald.
    Foreign(String),
    /// Written by a later release of Skald.
    UnsupportedFormat(String),
    /// A well formed change to Skald's table by another writer.
    Modified(String),
    /// Malformed or missing.
    Corrupt(String),
}

impl LogError {
    /// Converts to an [`Error`] for the table at `table`.
    pub(super) fn into_error(self, table: &Path) -> Error {
        let table = table.to_string();
        match self {
            Self::Foreign(reason) => Error::Foreign { table, reason },
            Self::UnsupportedFormat(reason) => Error::UnsupportedFormat { table, reason },
            Self::Modified(reason) => Error::Modified { table, reason },
            Self::Corrupt(reason) => Error::Corrupt { table, reason },
        }
    }
}
