//! Write-ahead log (WAL) errors.

use std::fmt;
use std::path::{Path, PathBuf};

/// The result of a WAL operation.
pub type Result<T> = std::result::Result<T, Error>;

/// An error from opening, replaying or writing the WAL.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file system operation failed.
    #[error("write-ahead log: error {operation} {path}: {source}", path = path.display())]
    Io {
        /// The operation that failed.
        operation: Operation,
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },

    /// Acknowledged records are corrupt.
    #[error(
        "write-ahead log: {path} is corrupt at byte {offset}: {reason}; restore the file, or set ingester.wal.corrupt_action to `skip` to discard the corrupt records",
        path = path.display()
    )]
    Corrupt {
        /// The segment file.
        path: PathBuf,
        /// Byte offset of the corruption.
        offset: u64,
        /// What is wrong with the bytes at that offset.
        reason: Corruption,
    },

    /// A segment file is intact, but has another format. Unlike corruption, it is never skipped.
    #[error(
        "write-ahead log: {path} has the unsupported format version {version}; flush it with the build that wrote it",
        path = path.display()
    )]
    UnsupportedVersion {
        /// The segment file.
        path: PathBuf,
        /// The version in its header.
        version: u32,
    },

    /// Another process holds the lock on the WAL directory.
    #[error(
        "write-ahead log: {path} is in use by another process; give each ingester its own directory (ingester.wal.dir)",
        path = path.display()
    )]
    InUse {
        /// The lock file.
        path: PathBuf,
    },

    /// The instance ID file is malformed.
    #[error(
        "write-ahead log: invalid instance file {path}: expected the lines `id=…` and `history=…`",
        path = path.display()
    )]
    Instance {
        /// The instance ID file.
        path: PathBuf,
    },

    /// The WAL rejects all writes after an unrecoverable failure.
    #[error("write-ahead log rejects writes after a failure: {0}; fix the disk and restart the ingester")]
    Failed(String),

    /// The disk is full. The write was rolled back, and later writes succeed once space is available.
    #[error("write-ahead log: no space left on device for {path}", path = path.display())]
    DiskFull {
        /// The WAL directory.
        path: PathBuf,
    },

    /// A push exceeds the maximum record size.
    #[error("write-ahead log: push of {len} bytes exceeds the maximum record size of {max} bytes")]
    TooLarge {
        /// Encoded size of the push in bytes.
        len: usize,
        /// Maximum payload size in bytes.
        max: usize,
    },

    /// The WAL is closed or closing.
    #[error("write-ahead log is closed: the ingester is shutting down")]
    Closed,
}

impl Error {
    pub(crate) fn io(operation: Operation, path: &Path, source: std::io::Error) -> Self {
        Error::Io { operation, path: path.to_owned(), source }
    }

    /// Returns the error kind, which determines whether the caller should retry.
    pub fn kind(&self) -> skald_model::Kind {
        use skald_model::Kind;
        match self {
            Error::Closed | Error::DiskFull { .. } => Kind::Unavailable,
            Error::TooLarge { .. } => Kind::TooLarge,
            _ => Kind::Internal,
        }
    }
}

impl From<Error> for skald_model::Error {
    fn from(e: Error) -> Self {
        skald_model::Error::new(e.kind(), e.to_string())
    }
}

/// An operation on a file or directory of the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Creating the directory, or a segment file with its header.
    Create,
    /// Listing the directory.
    List,
    /// Opening a file and reading its header.
    Open,
    /// Reading from an open file.
    Read,
    /// Appending to a file, or replacing it.
    Write,
    /// Making earlier writes durable.
    Sync,
    /// Cutting off a torn tail.
    Truncate,
    /// Deleting a flushed segment file.
    Remove,
    /// Starting the writer thread.
    SpawnWriter,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Create => "creating",
            Self::List => "listing",
            Self::Open => "opening",
            Self::Read => "reading",
            Self::Write => "writing",
            Self::Sync => "syncing",
            Self::Truncate => "truncating",
            Self::Remove => "removing",
            Self::SpawnWriter => "spawning the writer for",
        })
    }
}

/// Why the bytes at an offset of a segment file are invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Corruption(pub(super) String);
