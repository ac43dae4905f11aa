//! The compaction loop. Each *round* makes one *pass* over the table of every owned tenant.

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
use crate::pass::PassOutcome;

impl Compactor {
    /// Runs rounds until cancelled. Cancellation is safe at any point: commits are atomic, and vacuum deletes
    /// files that were uploaded but not committed.
    pub(crate) async fn run(self: Arc<Self>, token: CancellationToken) {
        tokio::select! {
            () = token.cancelled() => {}
            () = self.run_rounds() => {}
        }
        self.metrics.running.set(0);
    }

    async fn run_rounds(&self) {
        // Jitter keeps compactors that start together from running their rounds at the same time.
        let jitter = skald_runtime::random() % 1000;
        self.sleep_until(Instant::now() + self.config.compaction_interval.mul_f64(jitter as f64 / 1000.0))
            .await;
        loop {
            let started = Instant::now();
            self.metrics.running.set(1);
            let is_done = self.run_round().await;
            self.metrics.running.set(0);
            self.metrics.round_seconds.set(started.elapsed().as_secs_f64());
            // If a tenant ran out of time, start the next round right away.
            let interval = if is_done { self.config.compaction_interval } else { Duration::ZERO };
            self.sleep_until(started + interval.max(MIN_ROUND_INTERVAL)).await;
        }
    }

    /// Sleeps until `deadline`, or until disk pressure triggers an early wakeup.
    async fn sleep_until(&self, deadline: Instant) {
        // The timeout is the usual outcome.
        let _ = tokio::time::timeout_at(deadline, self.wakeup.notified()).await;
    }

    /// Makes one pass over each owned table. Returns `false` if a pass ran out of time with work left.
    pub async fn run_round(&self) -> bool {
        let started = Instant::now();
        let result = self.owned_tenants().await;
        let record_round = |is_success: bool| {
            self.metrics.record_round(started.elapsed(), is_success, self.deps.clock.now() as f64 / 1e9);
        };
        let tenants = match result {
            Ok(tenants) => tenants,
            Err(error) => {
                tracing::warn!(%error, "failed to list tables, retrying in the next round");
                record_round(false);
                return true;
            }
        };
        let owned: HashSet<&TenantId> = tenants.iter().collect();
        self.status.retain(|tenant| owned.contains(tenant));
        self.published_manifests.lock().retain(|tenant, _| owned.contains(tenant));
        self.last_vacuum.lock().retain(|tenant, _| owned.contains(tenant));
        self.queried_fields.retain(|tenant| owned.contains(tenant));
        self.day_indexes.retain(|tenant| owned.contains(tenant));
        let deadline = Instant::now() + self.config.compaction_interval;
        let concurrency = self.config.max_compaction_parallelism.max(1);
        let mut results = Vec::with_capacity(tenants.len());
        let mut queued = tenants.iter();
        // The future of a pass is large, so it is created only when it can start.
        let mut passes: FuturesUnordered<_> = queued
            .by_ref()
            .take(concurrency)
            .map(|tenant| self.run_and_record_pass(tenant, deadline).boxed())
            .collect();
        while let Some(result) = passes.next().await {
            results.push(result);
            passes.extend(queued.next().map(|tenant| self.run_and_record_pass(tenant, deadline).boxed()));
        }
        self.update_gauges();
        record_round(results.iter().all(Option::is_some));
        !results.contains(&Some(PassOutcome::OutOfTime))
    }

    /// Updates the gauges that aggregate over all tables.
    fn update_gauges(&self) {
        let tables = self.status.all();
        let metrics = &self.metrics;
        metrics.pending_merges.set(tables.iter().map(|s| s.pending_merges as i64).sum());
        metrics.tenants.set(tables.len() as i64);
        metrics.files_quarantined.set(tables.iter().map(|s| s.files_quarantined as i64).sum());
        let pending_files = tables.iter().map(|s| s.files_pending_vacuum as i64).sum();
        metrics.files_pending.set(pending_files);
        metrics.removal.files_pending.set(pending_files);
        let since = tables.iter().filter_map(|s| s.vacuum_pending_since).min();
        metrics.removal.pending_since.set(since.unwrap_or(0) as f64 / 1e9);
        metrics.removal.requests_pending.set(tables.iter().map(|s| s.pending_delete_requests as i64).sum());
        let oldest = tables.iter().filter_map(|s| s.oldest_delete_request).min();
        let age = oldest.map_or(0, |at| self.deps.clock.now().saturating_sub(at).max(0));
        metrics.removal.oldest_request_age.set(age as f64 / 1e9);
    }

    async fn owned_tenants(&self) -> Result<Vec<TenantId>> {
        let mut tenants = self.deps.catalog.tenants().await?;
        tenants.retain(|tenant| self.deps.ownership.owns(tenant.as_str()));
        Ok(tenants)
    }

    /// Makes a pass over one table and records its status and metrics. Returns `None` if the pass failed.
    async fn run_and_record_pass(&self, tenant: &TenantId, deadline: Instant) -> Option<PassOutcome> {
        let started = Instant::now();
        let removed_before = self.status.get(tenant).rows_removed;
        let result = self.run_pass(tenant, deadline).await;
        if matches!(result, Ok(PassOutcome::NoTable)) {
            return Some(PassOutcome::NoTable);
        }
        let status = self.status.get(tenant);
        let action = match status.rows_removed - removed_before {
            0 => Action::None,
            _ if status.blocks == 0 => Action::Deleted,
            _ => Action::Modified,
        };
        self.metrics.removal.record_pass(started.elapsed(), result.is_ok().then_some(action));
        let now = self.deps.clock.now();
        let error = result.as_ref().err().map(ToString::to_string);
        self.status.update(tenant, |s| (s.last_run, s.last_error) = (Some(now), error));
        match result {
            Ok(outcome) => Some(outcome),
            Err(error) => {
                tracing::warn!(%tenant, %error, "failed to compact table, retrying in the next round");
                None
            }
        }
    }
}

/// The minimum time between the starts of two rounds.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(100);
