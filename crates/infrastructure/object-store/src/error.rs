//! Errors from opening a store, and classification of request errors.

use std::io;

use skald_model::Kind;

use super::service_error::describe;

/// HTTP's words for a range beyond the end of an object.
pub(crate) const OUT_OF_RANGE: &str = "Range Not Satisfiable";

/// The result of opening a store.
pub type Result<T> = std::result::Result<T, Error>;

/// An error from opening a store. The configuration, or the directory or bucket that it names, must be fixed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Settings conflict or a required setting is missing.
    #[error("storage configuration: {0}")]
    Config(String),

    /// The local directory is unusable.
    #[error(
        "data directory {path} is not usable: {source}; set common.storage.filesystem.chunks_directory (or \
         --data) to a directory that this user can write"
    )]
    Directory {
        /// The directory.
        path: String,
        /// The error of the file system or the probe.
        source: Box<dyn std::error::Error + Send + Sync>,
    },

    /// The probe request to a bucket failed.
    #[error(
        "{bucket} is not usable: {}; check the name, the credentials and the endpoint under {setting}",
        describe(.cause)
    )]
    Unusable {
        /// The bucket or container.
        bucket: String,
        /// The configuration section that names the bucket.
        setting: &'static str,
        /// The store's error. It is not a source, because the message has all that matters of it.
        cause: object_store::Error,
    },

    /// The bucket does not enforce create-only puts.
    #[error(
        "{bucket} does not support conditional put (If-None-Match): a second create of the same object \
         {outcome}; commits rely on conditional put, so data would be lost"
    )]
    NoConditionalPut {
        /// The bucket or container.
        bucket: String,
        /// What happened instead of the expected rejection.
        outcome: String,
    },
}

/// Returns `true` if a request failed because the store is out of space. An immediate retry would fail too.
pub fn is_full(error: &object_store::Error) -> bool {
    matches!(io_error_kind(error), Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
}

/// Returns the kind of the I/O error that caused `error`, if any.
pub(super) fn io_error_kind(error: &object_store::Error) -> Option<io::ErrorKind> {
    let mut causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    causes.find_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind)
}

/// Returns true if a read failed because the object ends before the requested range. `object_store` has no
/// public type for this.
pub(crate) fn is_out_of_range(error: &object_store::Error) -> bool {
    const MESSAGES: [&str; 5] = [
        OUT_OF_RANGE,
        "Wanted range starting at",
        "Requested range was invalid",
        "Out of range of file",
        "failed to fill whole buffer",
    ];
    let description = error.to_string();
    MESSAGES.iter().any(|message| description.contains(message))
}

impl Error {
    /// Classifies the error for callers.
    pub fn kind(&self) -> Kind {
        match self {
            Error::Config(_) => Kind::InvalidArgument,
            Error::Directory { .. } | Error::Unusable { .. } => Kind::Unavailable,
            Error::NoConditionalPut { .. } => Kind::Internal,
        }
    }
}

impl From<Error> for skald_model::Error {
    fn from(e: Error) -> Self {
        skald_model::Error::new(e.kind(), e.to_string())
    }
}
