//! Stores events.

use std::time::Duration;

use skald_model::time::TimestampExt as _;
use skald_model::{Labels, Push, Result, TenantId, Timestamp};

use crate::context::Context;

/// Older entries are imported: they bypass the limits on streams, and live tails do not show them.
const MAX_LIVE_AGE: Duration = Duration::from_mins(10);

/// An event as it is stored.
pub(crate) struct Entry {
    pub(crate) labels: Labels,
    pub(crate) time: Timestamp,
    pub(crate) line: String,
}

/// Stores `entries`. After an error, some may have been stored.
pub(crate) async fn write(context: &Context, tenant: &TenantId, entries: &[Entry]) -> Result<()> {
    let services = &context.services;
    let now = services.clock.now();
    let push = || Push::from_lines(entries.iter().map(|entry| (&entry.labels, entry.time, &*entry.line)));

    if entries.iter().all(|entry| now.since(entry.time) < MAX_LIVE_AGE) {
        let rejections = services.distributor.push(tenant, push()).await?;
        if rejections.iter().next().is_none() {
            return Ok(());
        }
    }

    // A tenant that has reached its limit of streams still gets its events. The ingesters drop those that they have already.
    let rejections = services.distributor.push(tenant, Push { imported: true, ..push() }).await?;
    rejections.to_error().map_or(Ok(()), Err)
}
