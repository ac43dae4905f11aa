//! Table catalog configuration.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// With a shorter retention, a busy process could miss a commit before it is removed from the log.
const MIN_LOG_RETENTION: Duration = Duration::from_secs(3600);

/// Configuration of the [`Catalog`](super::Catalog).
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CatalogConfig {
    /// Maximum time to retry a commit. A longer timeout rides out longer object store outages; a shorter one
    /// reports the failure to the flush sooner.
    #[serde(with = "skald_config::units::duration")]
    pub commit_timeout: Duration,
    /// Number of commits between checkpoints. Lower values speed up table loads but write more checkpoints.
    pub checkpoint_interval: u64,
    /// How long old table versions stay readable; at least one hour. A process that has not refreshed a table
    /// for half of this time reloads it from the latest checkpoint.
    #[serde(with = "skald_config::units::duration")]
    pub log_retention: Duration,
    /// Memory budget for the cached snapshots of all tenants. Evicted snapshots are reloaded on demand.
    #[serde(with = "skald_config::units::bytes")]
    pub snapshot_cache_bytes: u64,
}

impl Default for CatalogConfig {
    fn default() -> Self {
        Self {
            commit_timeout: Duration::from_secs(60),
            checkpoint_interval: 50,
            log_retention: Duration::from_secs(24 * 3600),
            snapshot_cache_bytes: 256 << 20,
        }
    }
}

impl CatalogConfig {
    /// Raises `log_retention` to at least [`MIN_LOG_RETENTION`].
    pub(super) fn clamped(self) -> Self {
        Self { log_retention: self.log_retention.max(MIN_LOG_RETENTION), ..self }
    }
}
