//! Rounds over the tables.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use skald_model::{Result, TenantId};
use skald_runtime::CancellationToken;
use tokio::time::Instant;

use crate::Compactor;
use crate::metrics::Action;
use crate::work::Progress;

impl Compactor {
    /// Goes over all tables again and again until it is cancelled. Unfinished work is dropped then: its commit has happened
    /// or not, and vacuum finds files that were uploaded in vain.
    pub(crate) async fn run(self: Arc<Self>, token: CancellationToken) {
        tokio::select! {
            () = token.cancelled() => {}
            () = self.rounds() => {}
        }
        self.metrics.running.set(0);
    }

    async fn rounds(&self) {
        // Compactors that start together should not look at all tables at the same time.
        let spread = skald_runtime::random() % 1000;
        self.pause_until(Instant::now() + self.config.compaction_interval.mul_f64(spread as f64 / 1000.0))
            .await;
        loop {
            let begun = Instant::now();
            self.metrics.running.set(1);
            let is_done = self.round().await;
            self.metrics.running.set(0);
            self.metrics.round_seconds.set(begun.elapsed().as_secs_f64());
            // Work for which a tenant had no time goes on at once.
            let pause = if is_done { self.config.compaction_interval } else { Duration::ZERO };
            self.pause_until(begun + pause.max(ROUND_MIN)).await;
        }
    }

    async fn pause_until(&self, end: Instant) {
        // The timeout is the usual outcome.
        let _ = tokio::time::timeout_at(end, self.wake.notified()).await;
    }

    /// Looks at each table once. Returns true if nothing is left to do.
    pub async fn round(&self) -> bool {
        let begun = Instant::now();
        let outcome = self.tenants().await;
        let ended = |is_success: bool| {
            self.metrics.round(begun.elapsed(), is_success, self.parts.clock.now() as f64 / 1e9);
        };
        let tenants = match outcome {
            Ok(tenants) => tenants,
            Err(error) => {
                tracing::warn!(%error, "failed to list the tables; the next round tries again");
                ended(false);
                return true;
            }
        };
        let known: HashSet<&TenantId> = tenants.iter().collect();
        self.status.retain(|tenant| known.contains(tenant));
        self.delivered.lock().retain(|tenant, _| known.contains(tenant));
        self.vacuumed.lock().retain(|tenant, _| known.contains(tenant));
        self.used_fields.retain(|tenant| known.contains(tenant));
        self.day_indexes.retain(|tenant| known.contains(tenant));
        let deadline = Instant::now() + self.config.compaction_interval;
        let at_once = self.config.max_compaction_parallelism.max(1);
        let (mut outcomes, mut waiting) = (Vec::with_capacity(tenants.len()), tenants.iter());
        // A pass takes much memory, so it is made when its turn comes.
        let mut passes: FuturesUnordered<_> = waiting
            .by_ref()
            .take(at_once)
            .map(|tenant| self.pass_and_report(tenant, deadline).boxed())
            .collect();
        while let Some(outcome) = passes.next().await {
            outcomes.push(outcome);
            passes.extend(waiting.next().map(|tenant| self.pass_and_report(tenant, deadline).boxed()));
        }
        self.show_all();
        ended(outcomes.iter().all(Option::is_some));
        !outcomes.contains(&Some(Progress::OutOfTime))
    }

    /// Sets the gauges about all tables.
    fn show_all(&self) {
        let all = self.status.all();
        let metrics = &self.metrics;
        metrics.pending.set(all.iter().map(|s| s.pending_merges as i64).sum());
        metrics.tenants.set(all.len() as i64);
        metrics.files_quarantined.set(all.iter().map(|s| s.files_quarantined as i64).sum());
        let waiting = all.iter().map(|s| s.files_waiting as i64).sum();
        metrics.files_waiting.set(waiting);
        metrics.removal.files_waiting.set(waiting);
        let since = all.iter().filter_map(|s| s.waiting_since).min();
        metrics.removal.waiting_since.set(since.unwrap_or(0) as f64 / 1e9);
        metrics.removal.requests_open.set(all.iter().map(|s| s.open_requests as i64).sum());
        let oldest = all.iter().filter_map(|s| s.oldest_request).min();
        let age = oldest.map_or(0, |at| self.parts.clock.now().saturating_sub(at).max(0));
        metrics.removal.oldest_request.set(age as f64 / 1e9);
    }

    /// Returns the tenants that belong to this compactor.
    async fn tenants(&self) -> Result<Vec<TenantId>> {
        let mut tenants = self.parts.catalog.tenants().await?;
        tenants.retain(|tenant| self.parts.ownership.owns(tenant.as_str()));
        Ok(tenants)
    }

    /// Works on one table, and records the outcome. Returns `None` if the work failed.
    async fn pass_and_report(&self, tenant: &TenantId, deadline: Instant) -> Option<Progress> {
        let (begun, removed_before) = (Instant::now(), self.status.of(tenant).rows_removed);
        let outcome = self.pass(tenant, deadline).await;
        if matches!(outcome, Ok(Progress::NoTable)) {
            return Some(Progress::NoTable);
        }
        let status = self.status.of(tenant);
        let action = match status.rows_removed - removed_before {
            0 => Action::None,
            _ if status.blocks == 0 => Action::Deleted,
            _ => Action::Modified,
        };
        self.metrics.removal.looked_at(begun.elapsed(), outcome.is_ok().then_some(action));
        let now = self.parts.clock.now();
        let error = outcome.as_ref().err().map(ToString::to_string);
        self.status.change(tenant, |s| (s.last_run, s.last_error) = (Some(now), error));
        match outcome {
            Ok(progress) => Some(progress),
            Err(error) => {
                tracing::warn!(%tenant, %error, "failed to compact a table; the next round tries again");
                None
            }
        }
    }
}

/// The least time from the begin of one round to the next.
const ROUND_MIN: Duration = Duration::from_millis(100);
