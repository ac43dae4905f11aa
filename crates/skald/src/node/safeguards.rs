//! Background tasks that protect stored data from its environment: a wrong clock, a duplicate process, a full disk, a stale cache.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use skald_compactor::Compactor;
use skald_ingester::Ingester;
use skald_model::time::SECOND;
use skald_rpc::Ingester as _;
use skald_runtime::{Instruments, Repeats};
use skald_storage::presence::Presence;
use skald_storage::store::is_nearly_full;
use tokio::time::{sleep, timeout};

use super::foundation::Foundation;
use super::target::Role;
use crate::config::{Config, Storage};

const CLOCK_PERIOD: Duration = Duration::from_secs(5);
const CLOCK_PERIODS_PER_SAVE: u64 = 60;
const DISK_PERIOD: Duration = Duration::from_secs(5);
const DIRECTORY_PRESENCE_PERIOD: Duration = Duration::from_secs(2);
/// Longer, because listing a bucket costs money.
const BUCKET_PRESENCE_PERIOD: Duration = Duration::from_secs(10);
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the safeguards that belong to the whole process.
pub(super) fn start(config: &Config, base: &Foundation, ingester: Option<&Arc<Ingester>>) -> Result<()> {
    watch_clock(base)?;
    if let Some(ingester) = ingester {
        watch_duplicates(config, base, ingester.clone())?;
    }
    let (catalog, period) = (base.catalog.clone(), config.compactor.compaction.vacuum_interval);
    base.tasks.spawn_cancellable("disk-cache-purge", async move {
        loop {
            sleep(period).await;
            if let Err(error) = catalog.purge_disk_cache().await {
                tracing::warn!(%error, "failed to purge deleted blocks from the disk cache");
            }
        }
    });
    Ok(())
}

/// Tells the compactor when the disk of the tables is nearly full.
pub(super) fn watch_disk(storage: &Storage, base: &Foundation, compactor: Arc<Compactor>) {
    let Some(tables) = storage.store().filesystem else { return };
    base.tasks.spawn_cancellable("disk-pressure", async move {
        loop {
            compactor.report_disk_pressure(is_nearly_full(&tables.directory));
            sleep(DISK_PERIOD).await;
        }
    });
}

fn watch_clock(base: &Foundation) -> Result<()> {
    let help = "Seconds by which the clock has jumped ahead of the time that retention trusts; 0 normally.";
    let gauge = Instruments(&base.registry).gauge("skald_retention_clock_jump_seconds", help)?;
    let (guard, clock, saves) =
        (base.clock_guard.clone(), base.clock.clone(), base.targets.has(Role::Compactor));
    base.tasks.spawn_cancellable("clock-guard", async move {
        for period in 0u64.. {
            let elapsed = if period == 0 { Duration::ZERO } else { CLOCK_PERIOD };
            let ahead_seconds = guard.advance(clock.now(), elapsed).await / SECOND;
            let is_due = period.is_multiple_of(CLOCK_PERIODS_PER_SAVE);
            if ahead_seconds > 0 && (is_due || gauge.get() == 0) {
                tracing::error!(
                    ahead_seconds,
                    "the clock has jumped ahead, or Skald was down for that long; retention is paused at the last trusted time. If \
                     the clock is right, restart once with compactor.max_clock_jump=0s"
                );
            }
            gauge.set(ahead_seconds);
            if saves && is_due && let Err(error) = guard.save().await {
                tracing::debug!(%error, "failed to store the trusted time");
            }
            sleep(CLOCK_PERIOD).await;
        }
    });
    Ok(())
}

/// Detects a process with the same identity. Queries cannot reach the memory of both, so this one flushes continuously meanwhile.
fn watch_duplicates(config: &Config, base: &Foundation, ingester: Arc<Ingester>) -> Result<()> {
    let help = "Other standalone processes on this store, or other ingesters with this name.";
    let gauge = Instruments(&base.registry).gauge("skald_duplicate_processes", help)?;
    let (instance, catalog) = (ingester.instance(), base.catalog.clone());
    let (identity, problem) = if base.cluster.is_some() {
        (
            format!("ingester-{}", instance.id),
            "another ingester has this name, probably from a cloned volume; stop one of them",
        )
    } else {
        (
            "standalone".to_owned(),
            "another standalone Skald uses this store; stop one of them, or form a cluster with memberlist.join_members",
        )
    };
    let predecessors = instance.lineage.predecessors().map(str::to_owned).collect();
    let mut presence =
        Presence::new(catalog.store().clone(), &identity, instance.lineage.current(), predecessors);
    let period = if config.common.storage.directory().is_some() {
        DIRECTORY_PRESENCE_PERIOD
    } else {
        BUCKET_PRESENCE_PERIOD
    };
    base.tasks.spawn("duplicate-processes", move |token| async move {
        let reports = Repeats::default();
        let watch = async {
            loop {
                match presence.poll().await {
                    Ok(others) => gauge.set(others.len() as i64),
                    Err(error) => tracing::debug!(%error, "failed to look for duplicate processes"),
                }
                catalog.set_shared(gauge.get() > 0);
                if gauge.get() > 0 {
                    if reports.count().is_some() {
                        tracing::error!(
                            others = gauge.get(),
                            problem,
                            "duplicate process detected; queries may miss its newest entries"
                        );
                    }
                    // The ingester logs a failed flush itself.
                    drop(ingester.flush(None).await);
                }
                sleep(period).await;
            }
        };
        token.run_until_cancelled(watch).await;
        drop(timeout(WITHDRAW_TIMEOUT, presence.withdraw()).await);
    });
    Ok(())
}
