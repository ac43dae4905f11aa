//! Stores events.

use std::time::Duration;

use skald_model::batch::Entries;
use skald_model::time::TimestampExt as _;
use skald_model::{EntryRef, Labels, Push, PushLabels, PushStream, Result, TenantId, Timestamp};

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

    if entries.iter().all(|entry| now.since(entry.time) < MAX_LIVE_AGE) {
        let rejections = services.distributor.push(tenant, to_push(entries)).await?;
        if rejections.iter().next().is_none() {
            return Ok(());
        }
    }

    // A tenant that has reached its limit of streams still gets its events. The ingesters drop those that they have already.
    let rejections = services.distributor.push(tenant, Push { imported: true, ..to_push(entries) }).await?;
    rejections.to_error().map_or(Ok(()), Err)
}

fn to_push(entries: &[Entry]) -> Push {
    let mut streams = Vec::new();
    let mut refs = Vec::new();
    let mut body = Vec::new();
    for (index, Entry { labels, time, line }) in (0..).zip(entries) {
        streams.push(PushStream { labels: PushLabels::Set(labels.clone()), entries: index..index + 1 });
        refs.push(EntryRef {
            timestamp: *time,
            line_start: body.len() as u32,
            line_len: line.len() as u32,
            metadata_start: 0,
            metadata_len: 0,
        });
        body.extend_from_slice(line.as_bytes());
    }
    Push { streams, entries: Entries { body: body.into(), refs, ..Entries::default() }, ..Push::default() }
}
