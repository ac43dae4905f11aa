//! Remembers why samples do not reach their endpoints, for the health of the cluster.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skald_model::time::TimestampExt as _;
use skald_model::{TenantId, Timestamp};
use skald_rpc::health::{Condition, Fault};
use skald_runtime::Clock;

/// Refused samples are not sent again, so a repair shows only with the next ones. Without those, a failure counts for this long.
const FAILURE_COUNTS_FOR: Duration = Duration::from_mins(15);

/// The steps of remote write whose last attempt has failed.
pub(super) struct Failures {
    clock: Arc<dyn Clock>,
    by_step: Mutex<BTreeMap<(TenantId, String), Failure>>,
}

struct Failure {
    error: String,
    first: Timestamp,
    last: Timestamp,
}

/// One step for one tenant: finding a destination, the append to its WAL, or the requests of one client.
pub(super) struct Step {
    failures: Arc<Failures>,
    key: (TenantId, String),
}

impl Failures {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { clock, by_step: Mutex::default() })
    }

    pub(super) fn destination(self: &Arc<Self>, tenant: &TenantId) -> Step {
        Step { failures: self.clone(), key: (tenant.clone(), "no endpoint".to_owned()) }
    }

    pub(super) fn wal(self: &Arc<Self>, tenant: &TenantId) -> Step {
        Step { failures: self.clone(), key: (tenant.clone(), "the ruler's WAL".to_owned()) }
    }

    pub(super) fn client(self: &Arc<Self>, tenant: &TenantId, name: &str) -> Step {
        Step { failures: self.clone(), key: (tenant.clone(), format!("client {name}")) }
    }

    /// Forgets the failures of `tenant`, whose clients have stopped.
    pub(super) fn clear(&self, tenant: &TenantId) {
        self.by_step.lock().retain(|(owner, _), _| owner != tenant);
    }

    pub(super) fn conditions(&self) -> Vec<Condition> {
        let now = self.clock.now();
        let mut by_step = self.by_step.lock();
        by_step.retain(|_, failure| now.since(failure.last) < FAILURE_COUNTS_FOR);

        let mut conditions = Vec::new();
        for ((tenant, step), Failure { error, first, .. }) in &*by_step {
            let detail = format!("{step}: {error}");
            conditions.push(Condition::for_tenant(
                Fault::RemoteWriteFailing,
                tenant.as_str(),
                detail,
                *first,
            ));
        }
        conditions
    }
}

impl Step {
    pub(super) fn fail(&self, error: &impl Display) {
        let now = self.failures.clock.now();
        let mut by_step = self.failures.by_step.lock();
        let first = by_step.get(&self.key).map_or(now, |earlier| earlier.first);
        by_step.insert(self.key.clone(), Failure { error: error.to_string(), first, last: now });
    }

    pub(super) fn succeed(&self) {
        self.failures.by_step.lock().remove(&self.key);
    }
}
