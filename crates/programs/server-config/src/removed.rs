//! Settings that Skald no longer has. A file, variable or flag that sets one is refused, whatever the value.

use anyhow::{Result, bail};

/// A key that an earlier version of Skald had.
pub(crate) struct RemovedKey {
    pub(crate) key: &'static str,
    /// What to use instead, or the value at which the setting is now fixed.
    pub(crate) advice: &'static str,
}

pub(crate) const REMOVED_KEYS: &[RemovedKey] = &[
    RemovedKey { key: "frontend.max_tasks_per_querier", advice: "the limit is now always 32" },
    RemovedKey { key: "ingester.concurrent_queries", advice: "the limit is now always 4" },
    RemovedKey { key: "ingester.flush_wait", advice: "POST /flush now always waits for up to 1m" },
    RemovedKey { key: "ingester_client.flush_timeout", advice: "the timeout is now always 10m" },
];

/// Fails if the dotted `key` was removed.
pub(crate) fn check(key: &str) -> Result<()> {
    match REMOVED_KEYS.iter().find(|removed| removed.key == key) {
        Some(RemovedKey { advice, .. }) => bail!("{key} was removed; {advice}"),
        None => Ok(()),
    }
}
