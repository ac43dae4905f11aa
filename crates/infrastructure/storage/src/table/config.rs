//! Table catalog configuration.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// With a shorter retention, a busy process could miss a commit before it is removed from the log.
const MIN_LOG_RETENTION: Duration = Duration::from_secs(3600);

skald_config::with_defaults! {
    /// Configuration of the [`Catalog`](super::Catalog).
    #[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct CatalogConfig {
        /// How long a commit is retried. A longer timeout tolerates longer object store outages.
        #[serde(with = "skald_config::units::duration")]
        pub commit_timeout: Duration = Duration::from_secs(60),
        /// Number of commits between checkpoints. A smaller value makes tables open faster.
        ///
        /// Only for tests.
        pub checkpoint_interval: u64 = 50,
        /// How long old Delta log versions are retained after a checkpoint. At least one hour.
        #[serde(with = "skald_config::units::duration")]
        pub log_retention: Duration = Duration::from_secs(24 * 3600),
        /// Memory for the [metadata of all tables](internals/table.md#snapshots), which is loaded and evicted by day.
        #[serde(with = "skald_config::units::bytes")]
        pub snapshot_cache_bytes: u64 = 256 << 20,
        /// Whether the tables are in a bucket, which may limit how often one object is overwritten.
        #[serde(skip)]
        pub is_in_bucket: bool = false,
        /// How long vacuum keeps a replaced block. The tables state it for other engines.
        #[serde(skip)]
        pub file_retention: Duration = Duration::from_hours(2),
        /// The storage class of [lasting](super::BlockUpload::set_lasting) blocks. `None` is the bucket's default.
        #[serde(skip)]
        pub storage_class: Option<&'static str> = None,
    }
}

impl CatalogConfig {
    /// Raises `log_retention` to at least [`MIN_LOG_RETENTION`].
    pub(super) fn clamped(self) -> Self {
        Self { log_retention: self.log_retention.max(MIN_LOG_RETENTION), ..self }
    }
}
