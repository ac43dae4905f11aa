//! Errors of opening a store.

use skald_model::Kind;

/// A result of this module.
pub type Result<T> = std::result::Result<T, Error>;

/// A store that can't be opened. All of them want a change of the configuration or of the place it names.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The settings contradict each other or lack something.
    #[error("storage configuration: {0}")]
    Config(String),

    /// The local directory can't be used.
    #[error(
        "data directory {path} is not usable: {source}; set common.storage.filesystem.chunks_directory (or --data) to a directory that this user can write"
    )]
    Directory {
        /// The directory.
        path: String,
        /// The error of the file system or the probe.
        source: Box<dyn std::error::Error + Send + Sync>,
    },

    /// A bucket refused the probe.
    #[error(
        "{place} is not usable: {source}; check the name, the credentials and the endpoint under {setting}"
    )]
    Unusable {
        /// The bucket or container.
        place: String,
        /// The section of the configuration that names it.
        setting: &'static str,
        /// The store's error.
        source: object_store::Error,
    },

    /// The bucket overwrites objects that it was told to create only.
    #[error(
        "{place} does not honour conditional put (If-None-Match): a second create of the same object {outcome}; Skald commits by conditional put and would lose data here"
    )]
    NoConditionalPut {
        /// The bucket or container.
        place: String,
        /// The outcome in place of a refusal.
        outcome: String,
    },
}

/// The source of an error of a store that has no room left.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct StorageFull(pub(crate) String);

/// Returns true if a request failed because the store has no room left. Trying again at once does not help then.
pub(crate) fn is_full(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::Generic { source, .. } if source.is::<StorageFull>())
}

/// Returns true if a read failed because the object ends before the requested range. `object_store` has no public type for this.
pub(crate) fn is_out_of_range(error: &object_store::Error) -> bool {
    const MESSAGES: [&str; 5] = [
        "Range Not Satisfiable",
        "Wanted range starting at",
        "Requested range was invalid",
        "Out of range of file",
        "failed to fill whole buffer",
    ];
    let text = error.to_string();
    MESSAGES.iter().any(|message| text.contains(message))
}

impl Error {
    /// The kind of error, by what the caller should do next.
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
