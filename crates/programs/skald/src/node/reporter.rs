//! What this process knows to be wrong with itself and with the object store.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use object_store::ObjectStoreExt as _;
use skald_cluster::{Role, Topology, View};
use skald_model::time::TimestampExt as _;
use skald_model::{Result, TimeRange, Timestamp};
use skald_rpc::health::{Condition, Fault, Inquiry, Report, Reporter};
use skald_runtime::{Clock, Tasks};
use skald_server_config::Config;
use skald_storage::layout::Content;
use skald_storage::purpose::Purpose;
use skald_storage::store::instrumented::{Failure, FailureKind};
use skald_storage::store::{MeteredStore, disk_space, is_nearly_full};
use skald_storage::table::Catalog;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::cluster::Cluster;
use super::context::NodeContext;
use super::roles::{Roles, RunningRole};
use super::safeguards::Alarms;

/// The store counts as unavailable if it takes this long to answer. The member that asks waits a second longer.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// Only a read finds a damaged block, and nothing announces its repair. It counts for this long after the last such read.
const DAMAGE_LASTS: Duration = Duration::from_mins(10);
/// Nothing repairs a loss, and queries warn of it for good. It is a fault for long enough that somebody sees it.
const LOSS_LASTS: Duration = Duration::from_hours(24);

pub(super) struct ProcessReporter {
    name: String,
    clock: Arc<dyn Clock>,
    store: MeteredStore,
    store_location: String,
    /// The directories that the roles of this process write to.
    directories: Arc<Mutex<Vec<PathBuf>>>,
    cluster: Option<Arc<Cluster>>,
    topology: Arc<Topology>,
    /// See [`Report::replication_factor`].
    replication_factor: usize,
    roles: Vec<Arc<dyn RunningRole>>,
    alarms: Alarms,
    retention_enabled: bool,
    catalog: Arc<Catalog>,
    tasks: Tasks,
}

impl ProcessReporter {
    pub(super) fn new(config: &Config, context: &NodeContext, roles: &Roles) -> Self {
        let has_ingester = context.targets.has(Role::Ingester);
        let mut directories = Vec::new();
        if has_ingester && config.ingester.wal.enabled {
            directories.push(config.ingester.wal.dir.clone());
        }
        if has_ingester || context.targets.has(Role::Compactor) {
            directories
                .extend(config.common.storage.store_config().filesystem.map(|tables| tables.directory));
        }

        let replicates =
            context.cluster.is_some() && (has_ingester || context.targets.has(Role::Distributor));

        Self {
            name: context.member_name().to_owned(),
            clock: context.clock.clone(),
            store: context.store.clone(),
            store_location: config.common.storage.location(),
            directories: Arc::new(Mutex::new(directories)),
            cluster: context.cluster.clone(),
            topology: context.topology.clone(),
            replication_factor: if replicates { config.common.replication_factor } else { 0 },
            roles: roles.running.clone(),
            alarms: context.alarms.clone(),
            retention_enabled: context.retention_enabled,
            catalog: context.catalog.clone(),
            tasks: context.tasks.clone(),
        }
    }

    async fn conditions(&self, inquiry: &Inquiry) -> Vec<Condition> {
        let (store, disk) = tokio::join!(self.check_store(inquiry), self.check_disks());
        let mut conditions: Vec<_> = store.into_iter().chain(disk).collect();
        conditions.extend(self.alarms.conditions());
        conditions.extend(self.cluster.iter().flat_map(|cluster| cluster.conditions()));
        conditions.extend(self.roles.iter().flat_map(|role| role.conditions()));
        conditions.extend(recent_loss(&self.topology.view(), self.clock.now()));

        if self.catalog.since_corrupt_block().is_some_and(|age| age < DAMAGE_LASTS) {
            conditions.push(Condition::new(Fault::BlockDamaged, ""));
        }
        if self.retention_enabled && self.catalog.purpose() == Some(Purpose::Unknown) {
            conditions.push(Condition::new(Fault::RetentionSuspended, ""));
        }
        for (setting, error) in self.tasks.reload_errors().lock().iter() {
            conditions.push(Condition::new(Fault::FileInvalid, format!("{setting}: {error}")));
        }
        conditions
    }

    /// A hanging file system blocks its caller. The lock lets that happen to only one thread.
    async fn check_disks(&self) -> Option<Condition> {
        let check = async {
            let directories = self.directories.clone().lock_owned().await;
            skald_runtime::blocking(move || directories.iter().find_map(|directory| check_disk(directory)))
                .await
        };
        match timeout(STORE_TIMEOUT, check).await {
            Ok(result) => result.ok().flatten(),
            Err(_) => Some(Condition::new(Fault::MemberHanging, "its disk does not answer")),
        }
    }

    async fn check_store(&self, inquiry: &Inquiry) -> Option<Condition> {
        let describe = |Failure { kind, message }| {
            let fault = match kind {
                FailureKind::Refusal => Fault::StoreRefusing,
                FailureKind::SkewedClock => Fault::ClockSkew,
                FailureKind::MissingBucket | FailureKind::Other => Fault::StoreUnavailable,
            };
            Condition::new(fault, format!("{}: {message}", self.store_location))
        };

        let Some(failure) = self.probe_store(inquiry).await else {
            return self.store.metrics.refused_write().map(describe);
        };
        let since = Some(self.clock.now().minus(self.store.metrics.unanswered_for()));
        Some(Condition { since, ..describe(failure) })
    }

    /// Reads one small object, which need not exist.
    async fn probe_store(&self, inquiry: &Inquiry) -> Option<Failure> {
        if *inquiry == Inquiry::Faults && self.store.metrics.unanswered_for() < STORE_TIMEOUT {
            return None;
        }

        let path = Content::ClusterId.path().into();
        let result = timeout(STORE_TIMEOUT, self.store.store.get(&path)).await;
        let failure = self.store.metrics.last_failure();
        match result {
            Ok(Ok(_)) => None,
            Ok(Err(object_store::Error::NotFound { .. })) => {
                failure.filter(|failure| failure.kind == FailureKind::MissingBucket)
            }
            _ => failure.or_else(|| {
                Some(Failure {
                    kind: FailureKind::Other,
                    message: format!("no answer within {STORE_TIMEOUT:?}"),
                })
            }),
        }
    }
}

/// Returns a condition for the latest lost period, if it is recent. A period ends when the loss was noticed.
fn recent_loss(view: &View, now: Timestamp) -> Option<Condition> {
    let period = view.lost_periods().last().filter(|period| now.since(period.end) < LOSS_LASTS)?;
    let warning = view.loss_warnings(TimeRange::new(period.start, period.end), Duration::ZERO).pop()?;
    Some(Condition { since: Some(period.end.min(now)), ..Condition::new(Fault::EntriesLost, warning) })
}

fn check_disk(directory: &Path) -> Option<Condition> {
    if !is_nearly_full(directory) {
        return None;
    }

    let space = disk_space(directory).ok()?;
    let [free, total] = [space.free_bytes, space.total_bytes].map(|bytes| bytes / 1_000_000);
    Some(Condition::new(Fault::DiskFull, format!("{} has {free} of {total} MB free", directory.display())))
}

#[async_trait]
impl Reporter for ProcessReporter {
    async fn report(&self, inquiry: &Inquiry) -> Result<Report> {
        let conditions = match inquiry {
            Inquiry::Faults | Inquiry::Conditions => self.conditions(inquiry).await,
            Inquiry::Rejections(_) => Vec::new(),
        };
        let dismissed = self.cluster.iter().flat_map(|cluster| cluster.dismissed()).collect();
        Ok(Report {
            name: self.name.clone(),
            now: self.clock.now(),
            replication_factor: self.replication_factor,
            conditions,
            dismissed,
            rejections: Vec::new(),
        })
    }
}
