//! Keeps the day indexes of a table, which save opening all blocks of a day.

use std::collections::{BTreeSet, HashMap};

use parking_lot::Mutex;
use skald_model::TenantId;
use skald_model::time::{DAY, SECOND};
use skald_storage::day_index::{DayIndexName, DayIndexes};
use skald_storage::rewrite::slices;
use skald_storage::table::{self, Snapshot};
use tokio::time::Instant;

use crate::Compactor;

/// The indexes that tenants have, as far as this compactor has listed or written them.
#[derive(Default)]
pub(crate) struct KnownDayIndexes(Mutex<HashMap<TenantId, BTreeSet<DayIndexName>>>);

impl KnownDayIndexes {
    pub(crate) fn retain(&self, is_known: impl Fn(&TenantId) -> bool) {
        self.0.lock().retain(|tenant, _| is_known(tenant));
    }
}

impl Compactor {
    /// Writes the indexes that days lack, the newest first, and removes those that fit no day any more. Without them only questions
    /// about series are slower, so a failure is no reason to end a pass.
    pub(crate) async fn keep_day_indexes(&self, tenant: &TenantId, snapshot: &Snapshot, deadline: Instant) {
        let known = self.day_indexes.0.lock().remove(tenant);
        match self.try_keep_day_indexes(tenant, snapshot, known, deadline).await {
            Ok(known) => drop(self.day_indexes.0.lock().insert(tenant.clone(), known)),
            Err(error) => tracing::warn!(%tenant, %error, "failed to keep the indexes of days"),
        }
    }

    async fn try_keep_day_indexes(
        &self,
        tenant: &TenantId,
        snapshot: &Snapshot,
        known: Option<BTreeSet<DayIndexName>>,
        deadline: Instant,
    ) -> table::Result<BTreeSet<DayIndexName>> {
        let indexes = DayIndexes::new(&self.parts.catalog, tenant);
        let mut known = match known {
            Some(known) => known,
            None => indexes.names().await?.into_iter().collect(),
        };
        let now = self.parts.clock.now();
        let quiet = i64::try_from(self.config.close_after.as_secs()).unwrap_or(i64::MAX / 4);
        let is_over = |date| {
            let day = slices(date, DAY).last();
            day.is_some_and(|day| now.saturating_sub(day.end).div_euclid(SECOND) >= quiet)
        };
        let mut wanted = BTreeSet::new();
        for day in snapshot.blocks.chunk_by(|a, b| a.date == b.date).rev().filter(|day| is_over(day[0].date))
        {
            let Some(name) = DayIndexName::of(day) else { continue };
            if !known.contains(&name) && Instant::now() < deadline {
                match indexes.write(&name, day).await {
                    Err(error @ table::Error::Unreadable { .. }) => {
                        tracing::warn!(%tenant, %error, "skipping the index of a day")
                    }
                    written => {
                        written?;
                        known.insert(name.clone());
                    }
                }
            }
            wanted.insert(name);
        }
        for name in known.difference(&wanted) {
            indexes.remove(name).await?;
        }
        known.retain(|name| wanted.contains(name));
        Ok(known)
    }
}
