//! Background tasks that guard stored data against clock jumps, full disks and stale cache files.

use std::sync::Arc;
use std::time::Duration;

use prometheus::IntGauge;
use skald_cluster::Role;
use skald_compactor::Compactor;
use skald_rpc::health::{Condition, Fault};
use skald_server_config::{Config, Storage};
use skald_storage::store::is_nearly_full;
use tokio::time::sleep;

use super::context::NodeContext;

const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CLOCK_CHECKS_PER_SAVE: u64 = 60;
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(5);

const CLOCK_JUMP: &str = "the clock has jumped ahead, or Skald was down for that long; retention is paused at the last \
                          trusted time. If the clock is right, restart once with compactor.max_clock_jump=0s";

skald_runtime::metrics! {
    /// What the safeguards have found. Both gauges are normally 0.
    #[derive(Clone)]
    pub(super) struct Alarms {
        /// Seconds by which the clock is ahead of the last trusted time used for retention; normally 0.
        clock_jump_seconds: IntGauge = "skald_retention_clock_jump_seconds";
        /// Other standalone processes on this store, or other ingesters with this name.
        pub(super) duplicates: IntGauge = "skald_duplicate_processes";
    }
}

impl Alarms {
    pub(super) fn conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        if self.duplicates.get() > 0 {
            conditions.push(Condition::new(Fault::DuplicateProcess, ""));
        }
        if self.clock_jump_seconds.get() > 0 {
            conditions.push(Condition::new(Fault::ClockSkew, CLOCK_JUMP));
        }
        conditions
    }
}

/// Starts the process-wide safeguards.
pub(super) fn start(config: &Config, context: &NodeContext) {
    watch_clock(context);
    purge_disk_cache_periodically(config, context);
}

/// Removes the blocks that the vacuum has deleted from the disk cache too.
fn purge_disk_cache_periodically(config: &Config, context: &NodeContext) {
    let catalog = context.catalog.clone();
    let period = config.compactor.compaction.vacuum_interval;

    context.tasks.spawn_cancellable("disk-cache-purge", async move {
        loop {
            sleep(period).await;
            if let Err(error) = catalog.purge_disk_cache().await {
                tracing::warn!(%error, "failed to purge deleted blocks from the disk cache");
            }
        }
    });
}

/// Reports disk pressure to the compactor if the tables are in a local directory.
pub(super) fn watch_disk(storage: &Storage, context: &NodeContext, compactor: Arc<Compactor>) {
    let Some(tables) = storage.store_config().filesystem else { return };
    context.tasks.spawn_cancellable("disk-pressure", async move {
        loop {
            compactor.report_disk_pressure(is_nearly_full(&tables.directory));
            sleep(DISK_CHECK_INTERVAL).await;
        }
    });
}

/// Keeps a clock that jumps ahead from expiring entries early.
///
/// Retention is evaluated at the *trusted time*, which follows the wall clock but, after a large jump,
/// advances only with uptime. This task advances the trusted time and reports how far the clock is ahead. A
/// compactor also saves the trusted time in the store, so that a jump is detected across restarts.
fn watch_clock(context: &NodeContext) {
    let gauge = context.alarms.clock_jump_seconds.clone();
    let guard = context.clock_guard.clone();
    let clock = context.clock.clone();
    let should_save = context.targets.has(Role::Compactor);

    context.tasks.spawn_cancellable("clock-guard", async move {
        for tick in 0..=u64::MAX {
            let elapsed = if tick == 0 { Duration::ZERO } else { CLOCK_CHECK_INTERVAL };
            let ahead_seconds = guard.advance(clock.now(), elapsed).await.as_secs() as i64;
            let is_save_tick = tick.is_multiple_of(CLOCK_CHECKS_PER_SAVE);

            // Log a jump when it is first seen, and repeat the message at the interval of the saves.
            if ahead_seconds > 0 && (is_save_tick || gauge.get() == 0) {
                tracing::error!(ahead_seconds, "{CLOCK_JUMP}");
            }
            gauge.set(ahead_seconds);

            if should_save
                && is_save_tick
                && let Err(error) = guard.save().await
            {
                tracing::debug!(%error, "failed to store the trusted time");
            }
            sleep(CLOCK_CHECK_INTERVAL).await;
        }
    });
}
