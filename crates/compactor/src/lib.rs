//! The compactor keeps tables small, sorted and clean.
//!
//! It merges the small blocks that ingesters flush into large ones ([`plan`] decides which), removes entries that a
//! [`RemovalPolicy`] names, checkpoints tables and cleans their logs, and deletes files that are provably obsolete
//! ([`vacuum`]). Any number of compactors may run: each tenant belongs to one of the living compactors
//! ([`skald_cluster::ownership`]). If two compactors believe that they own a tenant, the table lets one of their rewrites
//! win.
//!
//! The compactor never holds a block in memory, never deletes a file that a table names or that a commit under way may name,
//! and never changes the answer to a query, unless the policy says which entries go.

pub mod archive;
mod config;
mod day_indexes;
mod metrics;
mod outbox;
pub mod plan;
mod policy;
pub mod removal;
mod restore;
mod run;
mod status;
mod used_fields;
pub mod vacuum;
mod work;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::Registry;
use skald_cluster::Ownership;
use skald_model::TenantId;
use skald_rpc::Compaction;
use skald_rpc::compaction::TableStatus;
use skald_runtime::{Clock, Tasks};
use skald_storage::table::Catalog;
use tokio::sync::Notify;
use tokio::time::Instant;

pub use config::Config;
use day_indexes::KnownDayIndexes;
use metrics::Metrics;
pub use policy::RetentionAndDeletes;
pub use removal::{KeepEverything, RemovalPlan, RemovalPolicy};
pub use restore::{RestoreOutcome, restore};
use status::Status;
use used_fields::UsedFields;

/// The things that a compactor works with.
pub struct Dependencies {
    /// The name, unique among compactors, with the characters `0-9A-Za-z._-`.
    pub name: String,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The tables of all tenants.
    pub catalog: Arc<Catalog>,
    /// Knows which tenants belong to this compactor.
    pub ownership: Ownership,
    /// Decides which entries have to go.
    pub removals: Arc<dyn RemovalPolicy>,
    /// The tables that get entries before they expire; `None` if there is no archive.
    pub archive: Option<Arc<Catalog>>,
    /// The time after the last entry of a block was received for which replicas need its list of pushes; see
    /// [`settle_after`].
    pub settle_after: Duration,
}

/// The compactor. See the documentation of the crate.
pub struct Compactor {
    pub(crate) config: Config,
    pub(crate) parts: Dependencies,
    pub(crate) metrics: Metrics,
    pub(crate) status: Status,
    /// For each tenant the number of the last list that the archive certainly has.
    pub(crate) delivered: Mutex<HashMap<TenantId, i64>>,
    /// The time of the last vacuum of each table.
    pub(crate) vacuumed: Mutex<HashMap<TenantId, Instant>>,
    /// True while the disk of the tables is nearly full.
    pub(crate) disk_pressure: AtomicBool,
    /// Starts the next round early.
    pub(crate) wake: Notify,
    pub(crate) used_fields: UsedFields,
    pub(crate) day_indexes: KnownDayIndexes,
}

impl Compactor {
    /// Creates a compactor, which does not work yet.
    ///
    /// # Errors
    /// Fails if its metrics are registered already.
    pub fn new(config: &Config, parts: Dependencies, registry: &Registry) -> prometheus::Result<Arc<Self>> {
        let metrics = Metrics::new(registry)?;
        Ok(Arc::new(Self {
            config: config.clone(),
            parts,
            metrics,
            status: Status::default(),
            delivered: Mutex::default(),
            vacuumed: Mutex::default(),
            disk_pressure: AtomicBool::new(false),
            wake: Notify::new(),
            used_fields: UsedFields::default(),
            day_indexes: KnownDayIndexes::default(),
        }))
    }

    /// Reports whether the disk of the tables is nearly full. If it is, a round starts at once, and vacuum deletes removed blocks
    /// without waiting for `retention_delete_delay`.
    pub fn report_disk_pressure(&self, is_nearly_full: bool) {
        let was_nearly_full = self.disk_pressure.swap(is_nearly_full, Ordering::Relaxed);
        if is_nearly_full {
            if !was_nearly_full {
                tracing::warn!(
                    "the disk is nearly full, deleting expired and compacted blocks without delay"
                );
            }
            self.wake.notify_one();
        }
    }

    pub(crate) fn has_disk_pressure(&self) -> bool {
        self.disk_pressure.load(Ordering::Relaxed)
    }

    /// Starts the work, as a task that ends with the others.
    pub fn start(self: &Arc<Self>, tasks: &Tasks) {
        let compactor = self.clone();
        tasks.spawn("compactor", move |token| async move { compactor.run(token).await });
    }
}

impl Compaction for Compactor {
    fn tables(&self) -> Vec<TableStatus> {
        self.status.all()
    }
}

/// Returns the time for which a block's list of pushes has to stay: until every replica that holds the same pushes has
/// sealed them, waited for its turn, and looked. A replica that comes later writes its copies again, and the next merge
/// removes them.
pub fn settle_after(
    flush_interval: Duration,
    max_flush_delay: Duration,
    flush_grace: Duration,
    takeover_after: Duration,
) -> Duration {
    // A stamp may lie an epoch off, and the epochs of a tenant begin at an offset of its own. The last replica waits twice.
    max_flush_delay + flush_interval * 2 + flush_grace + takeover_after * 4
}
