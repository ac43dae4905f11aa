//! Error type for reading and writing blocks.

use super::format::VERSION;

/// An error while reading or writing a block.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another engine wrote or rewrote the Parquet file.
    #[error("not a Skald block: {0}")]
    Foreign(&'static str),
    /// This build cannot read the block's format version.
    #[error("unsupported block format version {found}: this build reads version {VERSION}")]
    UnsupportedVersion {
        /// The version in the file.
        found: u32,
    },
    /// The block has an earlier format version, which only the migration reads.
    #[error("block format version {found} is outdated; run `skald table migrate` once")]
    Outdated {
        /// The version in the file.
        found: u32,
    },
    /// The supplied tail is too short. The caller must fetch from `offset` to the end of the file and retry.
    #[error("incomplete block tail: need bytes from offset {offset}")]
    NeedTail {
        /// File offset of the first required byte.
        offset: u64,
    },
    /// The block is malformed or fails a checksum.
    #[error("corrupt block: {what}: {detail}")]
    Corrupt {
        /// The affected part of the file.
        what: &'static str,
        /// Description of the corruption.
        detail: String,
    },
    /// The caller did not supply a required byte range.
    #[error("bytes {start}..{end} of the block were not fetched")]
    NotFetched {
        /// Start offset, inclusive.
        start: u64,
        /// End offset, exclusive.
        end: u64,
    },
    /// The writer's input is not sorted by labels, stream ID and timestamp.
    #[error("rows are out of order: {0}")]
    OutOfOrder(String),
    /// A row, page or file exceeds a size limit.
    #[error("{what} of {value} exceeds the limit of {limit}")]
    TooLarge {
        /// The quantity that exceeds the limit.
        what: &'static str,
        /// Its value.
        value: u64,
        /// The limit.
        limit: u64,
    },
    /// The `parquet` crate failed to read the file.
    #[error("failed to read the Parquet file: {0}")]
    Parquet(#[from] parquet::errors::ParquetError),
    /// Writing to the output failed.
    #[error("failed to write the block: {0}")]
    Io(#[from] std::io::Error),
}

/// Result type for block operations.
pub type Result<T> = std::result::Result<T, Error>;

/// Creates an [`Error::Corrupt`].
pub(crate) fn corrupt(what: &'static str, detail: impl Into<String>) -> Error {
    Error::Corrupt { what, detail: detail.into() }
}
