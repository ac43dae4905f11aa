//! Errors of tables.

use std::sync::Arc;
use std::time::Duration;

use object_store::path::Path;
use skald_model::{Kind, TenantId};

/// A result of this module.
pub type Result<T> = std::result::Result<T, Error>;

/// An error of a table. Cheap to clone, so that one failure can be told to all who waited for it.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The folder holds a table that is not Skald's, or one of a later version. Nothing was changed.
    #[error(
        "the table at {table} was not written by this version of Skald: {reason}; nothing was changed, move it away or choose another directory"
    )]
    Foreign {
        /// The place of the table.
        table: String,
        /// The difference.
        reason: String,
    },

    /// Another Delta writer has changed one of Skald's tables.
    #[error(
        "the table at {table} was modified by another program: {reason}; `skald table repair` reverts the change"
    )]
    Modified {
        /// The location of the table.
        table: String,
        /// The change.
        reason: String,
    },
    /// The Delta log or another metadata file of the table is corrupt.
    #[error("the table at {table} is corrupt: {reason}; see `skald table check`")]
    Damaged {
        /// The place of the table.
        table: String,
        /// The fault.
        reason: String,
    },

    /// Updating a backup would delete data that its source lacks.
    #[error(
        "the backup of tenant {tenant} may hold data that the table lacks, because the table was replaced, restored or rolled back, or has lost commits or blocks; keep this backup and choose another location"
    )]
    Diverged {
        /// The tenant.
        tenant: TenantId,
    },
    /// A block that the caller wants to commit breaks a rule of the table.
    #[error("block {path} can't be added to the table: {reason}")]
    InvalidBlock {
        /// The block's path.
        path: String,
        /// Which rule.
        reason: String,
    },

    /// A block's file can't be read as one.
    #[error("failed to read block {path} of tenant {tenant}: {reason}")]
    Unreadable {
        /// The tenant.
        tenant: TenantId,
        /// The block's path.
        path: String,
        /// The fault.
        reason: String,
    },

    /// A rewrite took so long that its files might have been taken for garbage. Nothing was committed.
    #[error(
        "a rewrite of the table of tenant {tenant} took longer than {limit:?}, a quarter of compactor.retention_delete_delay; nothing was changed"
    )]
    TooSlow {
        /// The tenant.
        tenant: TenantId,
        /// The time it had.
        limit: Duration,
    },

    /// Another commit was faster that excludes this one: begin anew from a new snapshot.
    #[error("another commit to the table of tenant {tenant} was faster: {reason}")]
    Conflict {
        /// The tenant.
        tenant: TenantId,
        /// The change that is in the way.
        reason: String,
    },

    /// The commit could not be brought to an end in time. It may still take place: ask with the same
    /// application id and version again.
    #[error(
        "commit to the table of tenant {tenant} was not confirmed within {limit:?} (setting commit_timeout): {reason}"
    )]
    Unconfirmed {
        /// The tenant.
        tenant: TenantId,
        /// The time it was given.
        limit: Duration,
        /// The last thing that went wrong.
        reason: String,
    },

    /// The store failed.
    #[error("failed to {what} of tenant {tenant}: {source}")]
    Store {
        /// The action that failed.
        what: &'static str,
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

    /// A file of the table's log could not be encoded.
    #[error("failed to encode {file} of the table of tenant {tenant}: {reason}")]
    Encode {
        /// The kind of file.
        file: &'static str,
        /// The tenant.
        tenant: TenantId,
        /// The reason.
        reason: String,
    },
}

impl Error {
    pub(crate) fn unreadable(tenant: &TenantId, path: &str, reason: impl std::fmt::Display) -> Self {
        Self::Unreadable { tenant: tenant.clone(), path: path.to_owned(), reason: reason.to_string() }
    }

    /// The kind of error, by what the caller should do next.
    pub fn kind(&self) -> Kind {
        match self {
            Error::Foreign { .. }
            | Error::Damaged { .. }
            | Error::Modified { .. }
            | Error::Diverged { .. }
            | Error::InvalidBlock { .. }
            | Error::Unreadable { .. } => Kind::Internal,
            Error::Conflict { .. }
            | Error::TooSlow { .. }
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

/// The reason why a part of the log can't be used.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LogError {
    /// Well formed, but not of Skald's kind.
    Foreign(String),
    /// A well formed change to Skald's table by another writer.
    Modified(String),
    /// Not well formed.
    Damaged(String),
}

impl LogError {
    /// The error of the table at `table`.
    pub(super) fn at(self, table: &Path) -> Error {
        let table = table.to_string();
        match self {
            Self::Foreign(reason) => Error::Foreign { table, reason },
            Self::Modified(reason) => Error::Modified { table, reason },
            Self::Damaged(reason) => Error::Damaged { table, reason },
        }
    }
}
