//! Wires up the audit log. Every process serves requests, so each has a distributor of its own for the events.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use prometheus::Registry;
use skald_auth::audit::AuditLog;
use skald_cluster::Topology;
use skald_distributor::Distributor;
use skald_model::TenantLimits;
use skald_runtime::{Clock, Tasks};
use skald_server_config::Config;

use super::internal_distributor;

/// How long shutdown waits for acknowledged events to reach their remaining replicas.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The audit log of this process.
pub(super) struct Audit {
    pub(super) log: AuditLog,
    distributor: Arc<Distributor>,
}

impl Audit {
    pub(super) fn start(
        config: &Config,
        clock: &Arc<dyn Clock>,
        limits: &Arc<dyn TenantLimits>,
        topology: &Arc<Topology>,
        tasks: &Tasks,
        registry: &Registry,
    ) -> Result<Self> {
        let rate_limit = config.audit.account_rate_limit;
        let distributor = internal_distributor::create(&config.distributor, clock, limits, topology)?;
        let distributor = Arc::new(distributor);

        let log = AuditLog::start(distributor.clone(), rate_limit, tasks, registry)?;
        Ok(Self { log, distributor })
    }

    /// Stores the queued events. Called after requests have drained, and before the roles stop.
    pub(super) async fn stop(self) {
        self.log.drain().await;
        let _ = tokio::time::timeout(REPLICATION_TIMEOUT, self.distributor.shutdown()).await;
    }
}
