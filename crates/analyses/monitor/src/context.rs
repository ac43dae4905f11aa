//! What the passes of all tenants share.

use std::sync::Arc;
use std::time::Duration;

use prometheus::Registry;
use skald_cluster::{Ownership, Role, Topology};
use skald_model::limits::TenantLimits;
use skald_model::{Error, Result, TenantId};
use skald_rpc::Distributor;
use skald_rpc::deletes::DeleteRequests;
use skald_runtime::memory::MemoryBudget;
use skald_runtime::{Clock, LogThrottle};
use skald_storage::table::Catalog;
use tokio::sync::{Mutex, MutexGuard, Semaphore};
use tokio::time::Instant;

use crate::Feed;
use crate::health::Trouble;
use crate::metrics::Metrics;

/// The memory for the watched runs of all tenants.
const WATCH_BUDGET_BYTES: usize = 64 << 20;
/// The number of tenants whose new lines are examined at once.
const MAX_PASSES: usize = 4;
/// How long the store has to list the tenants.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Hears of a tenant.
pub type Listener = Box<dyn Fn(&TenantId) + Send + Sync>;

/// The services that a [`Monitor`](crate::Monitor) needs.
pub struct Dependencies {
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// Tells which selectors a tenant accepts.
    pub limits: Arc<dyn TenantLimits>,
    /// Leads to the ingesters and the query frontends.
    pub topology: Arc<Topology>,
    /// Decides which tenants this process monitors.
    pub ownership: Ownership,
    /// Lists the tenants and their blocks. Its store holds the checkpoints.
    pub catalog: Arc<Catalog>,
    /// Tells when events have been erased.
    pub deletes: Arc<dyn DeleteRequests>,
    /// Stores the events. It must accept their reserved labels.
    pub distributor: Arc<dyn Distributor>,
    /// Reads the logs.
    pub feed: Arc<Feed>,
    /// Is told of each tenant of this process that has runs.
    pub on_runs: Listener,
}

pub(crate) struct Context {
    pub(crate) interval: Duration,
    pub(crate) services: Dependencies,
    pub(crate) metrics: Metrics,
    pub(crate) watch_memory: MemoryBudget,
    pub(crate) passes: Semaphore,
    background: Mutex<()>,
    throttle: LogThrottle,
}

/// Returns the key whose owner monitors the runs of `tenant`. Only that ruler [hears](Dependencies::on_runs) that the tenant
/// has runs, so their notifications must have the same key.
pub fn owner_key(tenant: &TenantId) -> &str {
    tenant.as_str()
}

impl Context {
    pub(crate) fn new(
        interval: Duration,
        services: Dependencies,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        Ok(Self {
            interval,
            services,
            metrics: Metrics::new(registry)?,
            watch_memory: MemoryBudget::new(WATCH_BUDGET_BYTES),
            passes: Semaphore::new(MAX_PASSES),
            background: Mutex::default(),
            throttle: LogThrottle::default(),
        })
    }

    /// Lets one tenant at a time read old logs or events, in the order of asking. Returns `None` from `deadline` on.
    pub(crate) async fn background_turn(&self, deadline: Instant) -> Option<MutexGuard<'_, ()>> {
        let turn = tokio::time::timeout_at(deadline, self.background.lock()).await.ok()?;
        (Instant::now() < deadline).then_some(turn)
    }

    /// Returns the rulers that share the tenants.
    pub(crate) fn rulers(&self) -> Vec<String> {
        self.services.topology.view().active(Role::Ruler).to_vec()
    }

    pub(crate) fn owns(&self, tenant: &TenantId) -> bool {
        self.services.ownership.owns(owner_key(tenant))
    }

    pub(crate) async fn stored_tenants(&self) -> Result<Vec<TenantId>> {
        match tokio::time::timeout(LIST_TIMEOUT, self.services.catalog.tenants()).await {
            Ok(tenants) => Ok(tenants?),
            Err(_) => Err(Error::unavailable("the object store did not respond in time")),
        }
    }

    /// Counts and logs a failure to do `action`, and keeps it in `trouble`.
    pub(crate) fn report(
        &self,
        tenant: Option<&TenantId>,
        action: &'static str,
        error: Error,
        trouble: &mut Trouble,
    ) {
        self.metrics.failures.inc();
        if let Some(failures) = self.throttle.record() {
            let tenant = tenant.map(TenantId::as_str);
            tracing::warn!(tenant, action, %error, failures, "the monitor of runs failed; events may be late");
        }
        trouble.fail(action, error);
    }
}
