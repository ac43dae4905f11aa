//! Compaction, retention and vacuum for the tenants' Delta tables.
//!
//! The [`Compactor`] merges the small blocks that ingesters flush into large ones ([`plan`]), removes the
//! deleted and expired entries that a [`RemovalPolicy`] selects, checkpoints and cleans the Delta logs, and
//! deletes files that are provably obsolete ([`vacuum`]). [`roll_back()`] undoes rewrites.
//!
//! Any number of compactors may run. Each tenant is assigned to one live compactor
//! ([`skald_cluster::ownership`]). Large merges are spread over all of them. If two compactors rewrite the
//! same block, their commits conflict and only one succeeds.
//!
//! # Guarantees
//!
//! - Merges are streaming: memory use does not depend on the block size.
//! - A file is never deleted while a table references it, or while an in-flight commit may reference it.
//! - Tenants are served round-robin, so a backlog or a failure of one does not block the others.
//! - Query results do not change, except for the entries that the policy removes.
//!
//! # Example
//!
//! ```
//! use prometheus::Registry;
//! use skald_compactor::{Compactor, Config, Dependencies};
//! use skald_runtime::Tasks;
//!
//! fn start_compactor(deps: Dependencies, tasks: &Tasks) -> prometheus::Result<()> {
//!     let compactor = Compactor::new(&Config::default(), deps, &Registry::new())?;
//!     compactor.start(tasks);
//!     Ok(())
//! }
//! ```

pub mod archive;
mod config;
mod day_indexes;
mod metrics;
mod outbox;
mod pass;
pub mod plan;
mod policy;
pub mod removal;
mod rollback;
mod scheduler;
mod status;
mod turns;
pub mod vacuum;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::Registry;
use skald_cache::Cache;
use skald_cluster::Ownership;
use skald_model::TenantId;
use skald_rpc::Compaction;
use skald_rpc::compaction::TableStatus;
use skald_runtime::{Clock, Tasks};
use skald_storage::table::Catalog;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

pub use config::Config;
use metrics::Metrics;
use pass::{Duty, SettledDays};
pub use policy::RetentionAndDeletes;
pub use removal::{RemovalPlan, RemovalPolicy};
pub use rollback::{RollbackOutcome, roll_back};
use status::StatusRegistry;
use turns::Turns;

/// The capacity of [`Compactor::awaited_merges`].
const MAX_AWAITED_MERGES: u64 = 4096;

/// The dependencies of a [`Compactor`].
pub struct Dependencies {
    /// The name of this compactor. It must be unique among compactors and consist of `0-9A-Za-z._-`.
    pub name: String,
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// The tables of all tenants.
    pub catalog: Arc<Catalog>,
    /// Assigns tenants to compactors.
    pub ownership: Ownership,
    /// Selects the deleted and expired entries.
    pub removal_policy: Arc<dyn RemovalPolicy>,
    /// The tables that receive expired entries; `None` if archiving is disabled.
    pub archive: Option<Arc<Catalog>>,
    /// How long merges carry over the push list of a block, counted from when the block's last
    /// entry was received; see [`push_list_retention`].
    pub push_list_retention: Duration,
}

/// Compacts and vacuums the tables of the tenants that this process owns.
pub struct Compactor {
    pub(crate) config: Config,
    pub(crate) deps: Dependencies,
    pub(crate) metrics: Metrics,
    pub(crate) status: StatusRegistry,
    /// Per tenant, the ID of the last manifest (a list of files uploaded to the archive) whose files are
    /// known to be committed to the archive table.
    pub(crate) published_manifests: Mutex<HashMap<TenantId, i64>>,
    /// The time of the last vacuum of each table.
    pub(crate) last_vacuum: Mutex<HashMap<TenantId, vacuum::LastVacuum>>,
    /// Set while the disk that stores the tables is nearly full.
    pub(crate) disk_pressure: AtomicBool,
    /// Shares the compactor fairly among tenants.
    pub(crate) turns: Turns,
    /// One permit per share of the memory budget.
    pub(crate) large_tasks: Semaphore,
    /// When this compactor began to wait for a peer to run a merge, by the path of the merge's first input.
    pub(crate) awaited_merges: Cache<String, Instant>,
    /// Starts the next passes early.
    pub(crate) wakeup: Notify,
    /// The days that need no work until they change.
    pub(crate) settled_days: SettledDays,
    /// Held during a pass over the tenant's table.
    pub(crate) pass_locks: Mutex<HashMap<TenantId, Arc<tokio::sync::Mutex<()>>>>,
}

impl Compactor {
    /// Creates a compactor. It is idle until [`start`](Self::start) is called.
    ///
    /// # Errors
    /// Fails if its metrics are already registered.
    pub fn new(config: &Config, deps: Dependencies, registry: &Registry) -> prometheus::Result<Arc<Self>> {
        let metrics = Metrics::new(registry)?;
        Ok(Arc::new(Self {
            config: config.clone(),
            deps,
            metrics,
            status: StatusRegistry::default(),
            published_manifests: Mutex::default(),
            last_vacuum: Mutex::default(),
            disk_pressure: AtomicBool::new(false),
            turns: Turns::new(config),
            large_tasks: Semaphore::new(config.parallelism()),
            awaited_merges: Cache::new(skald_cache::Policy::new(MAX_AWAITED_MERGES).lru()),
            wakeup: Notify::new(),
            settled_days: SettledDays::default(),
            pass_locks: Mutex::default(),
        }))
    }

    /// Reports whether the disk that stores the tables is nearly full. If it is, passes start immediately,
    /// and vacuum deletes removed blocks without waiting for `retention_delete_delay`.
    pub fn report_disk_pressure(&self, is_nearly_full: bool) {
        let was_nearly_full = self.disk_pressure.swap(is_nearly_full, Ordering::Relaxed);
        if is_nearly_full {
            if !was_nearly_full {
                tracing::warn!(
                    "the disk is nearly full, deleting expired and compacted blocks without delay"
                );
            }
            self.wakeup.notify_one();
        }
    }

    /// Waits until the running pass over the tenant's table, if any, has ended. Nothing that the compactor writes
    /// afterwards comes from blocks that were removed before the call.
    pub async fn finish_pass(&self, tenant: &TenantId) {
        let lock = self.pass_locks.lock().get(tenant).cloned();
        if let Some(lock) = lock {
            drop(lock.lock().await);
        }
    }

    pub(crate) fn has_disk_pressure(&self) -> bool {
        self.disk_pressure.load(Ordering::Relaxed)
    }

    /// Returns what this compactor does for a tenant's table, if anything.
    pub(crate) fn duty(&self, tenant: &TenantId) -> Option<Duty> {
        let ownership = &self.deps.ownership;
        if ownership.owns(tenant.as_str()) {
            Some(Duty::Owner)
        } else if ownership.peers() > 0 {
            Some(Duty::Assistant)
        } else {
            None
        }
    }

    /// Spawns the compaction loop. It runs until `tasks` are cancelled.
    pub fn start(self: &Arc<Self>, tasks: &Tasks) {
        let compactor = self.clone();
        tasks.spawn("compactor", move |token| async move { compactor.run(token).await });
    }
}

impl Compaction for Compactor {
    fn tables(&self) -> Vec<TableStatus> {
        // Assisting with another compactor's table leaves a partial status.
        let mut tables = self.status.all();
        tables.retain(|table| self.deps.ownership.owns(&table.tenant));
        tables
    }
}

/// Returns how long merges must carry over the push list of a block.
///
/// Several ingesters hold replicas of each push, and they take turns to flush it. A flushed block has a *push
/// list*, which names the pushes that it contains. The other ingesters read that list and skip those pushes.
/// The list is therefore needed until every running ingester has had its turn.
///
/// An ingester that flushes even later writes duplicates, which the next merge removes.
pub fn push_list_retention(
    flush_interval: Duration,
    max_flush_delay: Duration,
    flush_grace: Duration,
    takeover_after: Duration,
) -> Duration {
    // A push may be buffered until the next flush interval, and each tenant's intervals have their own
    // offset. The third replica waits `2 * takeover_after` for the others; allow twice that.
    max_flush_delay + flush_interval * 2 + flush_grace + takeover_after * 4
}
