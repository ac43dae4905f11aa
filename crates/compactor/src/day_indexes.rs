//! Maintenance of day indexes, which let series queries avoid opening every block of a day.
//!
//! A day index lists the streams of all compacted blocks of one day. It is written once the day has been over
//! for `close_after`.

use std::collections::{BTreeSet, HashMap};

use parking_lot::Mutex;
use skald_model::TenantId;
use skald_model::time::{DAY, SECOND};
use skald_storage::day_index::{DayIndexName, DayIndexes};
use skald_storage::rewrite::slices;
use skald_storage::table::{self, Snapshot};
use tokio::time::Instant;

use crate::Compactor;

/// The day indexes of each tenant that this compactor has listed or written.
#[derive(Default)]
pub(crate) struct DayIndexRegistry(Mutex<HashMap<TenantId, BTreeSet<DayIndexName>>>);

impl DayIndexRegistry {
    pub(crate) fn retain(&self, keep: impl Fn(&TenantId) -> bool) {
        self.0.lock().retain(|tenant, _| keep(tenant));
    }
}

impl Compactor {
    /// Writes missing day indexes, newest first, and deletes stale ones. Returns `false` if it stopped at
    /// `deadline`, after at least one index. Errors are only logged, because a missing index only slows down
    /// series queries.
    pub(crate) async fn update_day_indexes(
        &self,
        tenant: &TenantId,
        snapshot: &Snapshot,
        deadline: Instant,
    ) -> bool {
        let existing = self.day_indexes.0.lock().remove(tenant);
        match self.try_update_day_indexes(tenant, snapshot, existing, deadline).await {
            Ok((existing, is_done)) => {
                self.day_indexes.0.lock().insert(tenant.clone(), existing);
                is_done
            }
            Err(error) => {
                tracing::warn!(%tenant, %error, "failed to update day indexes");
                true
            }
        }
    }

    /// Returns the indexes that exist afterwards, and whether all are written.
    async fn try_update_day_indexes(
        &self,
        tenant: &TenantId,
        snapshot: &Snapshot,
        existing: Option<BTreeSet<DayIndexName>>,
        deadline: Instant,
    ) -> table::Result<(BTreeSet<DayIndexName>, bool)> {
        let indexes = DayIndexes::new(&self.deps.catalog, tenant);
        let mut existing = match existing {
            Some(existing) => existing,
            None => indexes.list().await?.into_iter().collect(),
        };
        let now = self.deps.clock.now();
        let close_after_secs = i64::try_from(self.config.close_after.as_secs()).unwrap_or(i64::MAX / 4);
        let is_closed = |date| {
            let day = slices(date, DAY).last();
            day.is_some_and(|day| now.saturating_sub(day.end).div_euclid(SECOND) >= close_after_secs)
        };
        let mut required = BTreeSet::new();
        let (mut has_written, mut is_done) = (false, true);
        for day in
            snapshot.blocks.chunk_by(|a, b| a.date == b.date).rev().filter(|day| is_closed(day[0].date))
        {
            // The name contains a hash of the day's compacted blocks. When they change, the day needs an
            // index with a new name, and the old one is deleted below. A day with too few compacted blocks
            // gets no index.
            let Some(name) = DayIndexName::for_blocks(day) else { continue };
            let is_missing = !existing.contains(&name);
            if is_missing && has_written && Instant::now() >= deadline {
                is_done = false;
            } else if is_missing {
                match indexes.write(&name, day).await {
                    Err(error @ table::Error::Unreadable { .. }) => {
                        tracing::warn!(%tenant, %error, "skipping day index because a block is unreadable")
                    }
                    result => {
                        result?;
                        existing.insert(name.clone());
                        has_written = true;
                    }
                }
            }
            required.insert(name);
        }
        for name in existing.difference(&required) {
            indexes.remove(name).await?;
        }
        existing.retain(|name| required.contains(name));
        Ok((existing, is_done))
    }
}
