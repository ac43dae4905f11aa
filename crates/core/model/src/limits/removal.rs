//! Retention and deletion settings.

use serde::{Deserialize, Serialize};

/// A `retention_stream` rule, which overrides the retention period for matching streams.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StreamRetention {
    /// A LogQL stream selector.
    pub selector: String,
    /// If several rules match a stream, the highest priority wins. Ties go to the shortest period.
    #[serde(default)]
    pub priority: i64,
    /// Age at which entries expire, in nanoseconds. At least 24 hours.
    pub period: i64,
}

/// `deletion_mode`: how delete requests are applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeletionMode {
    /// New requests are rejected, and existing ones have no effect.
    Disabled,
    /// Queries filter out matching entries, but the entries remain in storage.
    FilterOnly,
    /// Queries filter out matching entries. Rewrites remove them once the request cannot be cancelled.
    #[default]
    FilterAndDelete,
}
