//! The compaction loop. Every `compaction_interval`, it starts a *pass* over each table that has none
//! running. Passes are independent of each other, and share the compactor by taking [turns](crate::turns).

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, FuturesUnordered};
use futures::{Stream, StreamExt as _};
use skald_model::TenantId;
use skald_rpc::Compaction as _;
use skald_runtime::CancellationToken;
use tokio::time::Instant;

use crate::Compactor;
use crate::metrics::Action;
use crate::pass::{Duty, PassOutcome};

/// The minimum time between two listings of the tenants.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const NANOS_PER_SECOND: f64 = 1e9;

/// A *round* lasts until every owned table has had a complete pass. Only the metrics depend on it: no pass
/// waits for a round to end.
struct Round {
    started: Instant,
    remaining: HashSet<TenantId>,
    is_success: bool,
}

impl Round {
    fn new(tenants: &[TenantId]) -> Self {
        Self { started: Instant::now(), remaining: tenants.iter().cloned().collect(), is_success: true }
    }

    /// Stops waiting for the tenants that are no longer listed.
    fn retain(&mut self, tenants: &[TenantId]) {
        let listed: HashSet<&TenantId> = tenants.iter().collect();
        self.remaining.retain(|tenant| listed.contains(tenant));
    }

    /// Counts a pass, unless it started before the round.
    fn record(&mut self, pass: &FinishedPass) {
        if self.started <= pass.started {
            self.remaining.remove(&pass.tenant);
            self.is_success &= pass.outcome.is_some();
        }
    }
}

struct FinishedPass {
    tenant: TenantId,
    started: Instant,
    /// `None` if the pass failed.
    outcome: Option<PassOutcome>,
}

impl Compactor {
    /// Runs passes until cancelled. Cancellation is safe at any point: commits are atomic, and vacuum deletes
    /// files that were uploaded but not committed.
    pub(crate) async fn run(self: Arc<Self>, token: CancellationToken) {
        token.run_until_cancelled(self.run_passes()).await;
        self.metrics.running.set(0);
    }

    async fn run_passes(&self) {
        let mut listings = pin!(self.listings());
        let mut passes = FuturesUnordered::new();
        let mut running = HashSet::new();
        let mut round: Option<Round> = None;

        loop {
            tokio::select! {
                // Listings go first, so that passes that finish in quick succession cannot delay them.
                biased;
                Some(tenants) = listings.next() => {
                    round.get_or_insert_with(|| Round::new(&tenants)).retain(&tenants);
                    for tenant in tenants {
                        if running.insert(tenant.clone()) {
                            passes.push(self.run_pass_at(tenant, Instant::now()));
                        }
                    }
                    self.update_gauges();
                }
                Some(pass) = passes.next() => {
                    if let Some(round) = &mut round {
                        round.record(&pass);
                    }
                    if let Some(delay) = self.follow_up_delay(&pass) {
                        passes.push(self.run_pass_at(pass.tenant, Instant::now() + delay));
                    } else {
                        running.remove(&pass.tenant);
                    }
                }
            }

            self.metrics.running.set(i64::from(!running.is_empty()));
            if let Some(round) = round.take_if(|round| round.remaining.is_empty()) {
                self.update_gauges();
                self.record_round(round.started, round.is_success);
            }
        }
    }

    async fn run_pass_at(&self, tenant: TenantId, start: Instant) -> FinishedPass {
        tokio::time::sleep_until(start).await;

        let lock = self.pass_locks.lock().entry(tenant.clone()).or_default().clone();
        let _guard = lock.lock().await;
        let outcome = self.run_and_record_pass(&tenant).await;
        self.pass_locks.lock().remove(&tenant);
        FinishedPass { tenant, started: start, outcome }
    }

    /// Returns how soon the table needs another pass, or `None` if that can wait for the next listing.
    fn follow_up_delay(&self, pass: &FinishedPass) -> Option<Duration> {
        match pass.outcome? {
            PassOutcome::OutOfTime => Some(Duration::ZERO),
            PassOutcome::Busy => Some(self.config.busy_interval()),
            PassOutcome::Done | PassOutcome::NotOwned | PassOutcome::NoTable => None,
        }
    }

    /// Yields the tenants every `compaction_interval`, and early on disk pressure.
    fn listings(&self) -> impl Stream<Item = Vec<TenantId>> {
        let interval = self.config.compaction_interval;
        // A random fraction of the interval keeps compactors that start together from working at the same time.
        let jitter = (skald_runtime::random() % 1000) as f64 / 1000.0;
        let first = Instant::now() + interval.mul_f64(jitter);

        let listings = stream::unfold(first, move |due| async move {
            // The timeout is the usual outcome.
            let _ = tokio::time::timeout_at(due, self.wakeup.notified()).await;
            let next = Instant::now() + interval.max(MIN_INTERVAL);
            Some((self.list_tenants().await, next))
        });
        // Skip the listings that failed.
        listings.filter_map(std::future::ready)
    }

    /// Makes one pass over each owned table. Returns `false` if a pass ran out of time with work left.
    pub async fn run_round(&self) -> bool {
        let tenants = self.list_tenants().await.unwrap_or_default();
        let passes = tenants.iter().map(|tenant| self.run_and_record_pass(tenant));
        let outcomes = futures::future::join_all(passes).await;
        !outcomes.contains(&Some(PassOutcome::OutOfTime))
    }

    /// Returns the tenants to work on, and evicts the state of all others. Returns `None` if the listing failed.
    async fn list_tenants(&self) -> Option<Vec<TenantId>> {
        let started = Instant::now();
        let mut tenants = match self.deps.catalog.tenants().await {
            Ok(tenants) => tenants,
            Err(error) => {
                tracing::warn!(%error, "failed to list tables, retrying after the compaction interval");
                let is_success = false;
                self.record_round(started, is_success);
                return None;
            }
        };
        tenants.retain(|tenant| self.duty(tenant).is_some());

        let listed: HashSet<&TenantId> = tenants.iter().collect();
        let owned: HashSet<&TenantId> =
            tenants.iter().filter(|tenant| self.duty(tenant) == Some(Duty::Owner)).collect();
        self.status.retain(|tenant| owned.contains(tenant));
        self.published_manifests.lock().retain(|tenant, _| owned.contains(tenant));
        self.last_vacuum.lock().retain(|tenant, _| owned.contains(tenant));
        self.settled_days.retain(|tenant| listed.contains(tenant));
        Some(tenants)
    }

    fn record_round(&self, started: Instant, is_success: bool) {
        self.metrics.record_round(
            started.elapsed(),
            is_success,
            self.deps.clock.now() as f64 / NANOS_PER_SECOND,
        );
    }

    /// Updates the gauges that aggregate over all tables.
    fn update_gauges(&self) {
        let tables = self.tables();
        let metrics = &self.metrics;
        metrics.pending_merges.set(tables.iter().map(|s| s.pending_merges as i64).sum());

        metrics.files_quarantined.set(tables.iter().map(|s| s.files_quarantined as i64).sum());
        let pending_files = tables.iter().map(|s| s.files_pending_vacuum as i64).sum();
        metrics.files_pending.set(pending_files);
        metrics.removal.files_pending.set(pending_files);
        let since = tables.iter().filter_map(|s| s.vacuum_pending_since).min();
        metrics.removal.pending_since.set(since.unwrap_or(0) as f64 / NANOS_PER_SECOND);

        metrics.removal.requests_pending.set(tables.iter().map(|s| s.pending_delete_requests as i64).sum());
        let oldest = tables.iter().filter_map(|s| s.oldest_delete_request).min();
        let age = oldest.map_or(0, |at| self.deps.clock.now().saturating_sub(at).max(0));
        metrics.removal.oldest_request_age.set(age as f64 / NANOS_PER_SECOND);
    }

    /// Makes a pass over one table and records its status and metrics. Returns `None` if the pass failed.
    async fn run_and_record_pass(&self, tenant: &TenantId) -> Option<PassOutcome> {
        if self.duty(tenant) != Some(Duty::Owner) {
            // The owner reports the state of the table.
            return Some(self.assist(tenant).await);
        }

        let started = Instant::now();
        let removed_before = self.status.get(tenant).rows_removed;
        let result = self.run_pass(tenant, Duty::Owner).await;
        if matches!(result, Ok(PassOutcome::NoTable)) {
            return Some(PassOutcome::NoTable);
        }

        let status = self.status.get(tenant);
        // The status is forgotten if the table has passed to another compactor meanwhile.
        let action = match status.rows_removed.saturating_sub(removed_before) {
            0 => Action::None,
            _ if status.blocks == 0 => Action::Deleted,
            _ => Action::Modified,
        };
        self.metrics.removal.record_pass(started.elapsed(), result.is_ok().then_some(action));

        let now = self.deps.clock.now();
        let error = result.as_ref().err().map(ToString::to_string);
        self.status.update(tenant, |status| {
            status.last_run = Some(now);
            status.failing_since = error.as_ref().map(|_| status.failing_since.unwrap_or(now));
            status.last_error = error;
        });

        match result {
            Ok(outcome) => Some(outcome),
            Err(error) => {
                tracing::warn!(%tenant, %error, "failed to compact table, retrying after the compaction interval");
                None
            }
        }
    }

    /// Runs this compactor's share of the large merges of a table that another compactor owns.
    async fn assist(&self, tenant: &TenantId) -> PassOutcome {
        self.run_pass(tenant, Duty::Assistant).await.unwrap_or_else(|error| {
            tracing::warn!(%tenant, %error, "failed to assist in compacting a table");
            PassOutcome::NotOwned
        })
    }
}
