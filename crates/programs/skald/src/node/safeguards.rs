//! Background tasks that guard stored data against clock jumps, duplicate processes, full disks and stale
//! cache files.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use prometheus::IntGauge;
use skald_cluster::Role;
use skald_compactor::Compactor;
use skald_ingester::Ingester;
use skald_model::rfc3339;
use skald_model::time::SECOND;
use skald_rpc::Ingester as _;
use skald_rpc::health::{Condition, Fault};
use skald_runtime::{Clock, LogThrottle};
use skald_server_config::{Config, Storage};
use skald_storage::announcements::{Announcements, FALLBACK_INTERVAL, Listener};
use skald_storage::presence::{LostWal, Presence, Process, STANDALONE_IDENTITY};
use skald_storage::store::is_nearly_full;
use skald_storage::table::Catalog;
use tokio::time::{sleep, timeout};

use super::context::NodeContext;

const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CLOCK_CHECKS_PER_SAVE: u64 = 60;
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often to check the store for announcements.
const DIRECTORY_PRESENCE_INTERVAL: Duration = Duration::from_secs(2);
/// Longer than for a directory because requests are billed.
const BUCKET_PRESENCE_INTERVAL: Duration = Duration::from_secs(10);
/// A running process refreshes its heartbeat within one interval. This many without a change mean that it has stopped.
const POLLS_UNTIL_STOPPED: u32 = 2;
/// Timeout for deleting this process's heartbeat at shutdown.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);

const CLOCK_JUMP: &str = "the clock has jumped ahead, or Skald was down for that long; retention is paused at the last \
                          trusted time. If the clock is right, restart once with compactor.max_clock_jump=0s";
const DUPLICATE_INGESTER: &str =
    "another ingester has this name, probably from a cloned volume; stop one of them";
const DUPLICATE_STANDALONE: &str = "another standalone Skald uses this store; stop one of them, or form a \
                                    cluster with memberlist.join_members";

skald_runtime::metrics! {
    /// What the safeguards have found. Both gauges are normally 0.
    #[derive(Clone)]
    pub(super) struct Alarms {
        /// Seconds by which the clock is ahead of the last trusted time used for retention; normally 0.
        clock_jump_seconds: IntGauge = "skald_retention_clock_jump_seconds";
        /// Other standalone processes on this store, or other ingesters with this name.
        duplicates: IntGauge = "skald_duplicate_processes";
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

/// Starts the process-wide safeguards. Returns how the heartbeat names this process.
pub(super) fn start(config: &Config, context: &NodeContext, ingester: Option<&Arc<Ingester>>) -> Process {
    watch_clock(context);
    purge_disk_cache_periodically(config, context);
    match ingester {
        Some(ingester) => watch_duplicates(config, context, ingester.clone()),
        None => announce_presence(config, context),
    }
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

/// Detects a second standalone process on this store, or a second ingester with this name, through heartbeat
/// objects in the store. A query reaches only one of the two processes and misses the unflushed entries of
/// the other, so this process flushes continuously while the duplicate exists.
///
/// The heartbeat of a process that has stopped means that its WAL was lost, which is reported too.
fn watch_duplicates(config: &Config, context: &NodeContext, ingester: Arc<Ingester>) -> Process {
    let instance = ingester.instance();
    let identity = match context.cluster {
        Some(_) => format!("ingester-{}", instance.id),
        None => STANDALONE_IDENTITY.to_owned(),
    };
    // Each start on a WAL has its own ID. Heartbeats of earlier starts on this WAL are not duplicates.
    let predecessors = instance.lineage.predecessors().map(str::to_owned).collect();
    let store = context.catalog.store().clone();
    let presence = Presence::new(store, &identity, instance.lineage.current(), predecessors)
        .with_max_rest(max_rest(&config.common.storage));
    let process = presence.process();
    // A process that this one replaces may commit and stop before the first poll.
    context.catalog.set_shared(true);

    let mut watcher = DuplicateWatcher {
        presence,
        listener: context.announcements.listen(),
        announcements: context.announcements.clone(),
        catalog: context.catalog.clone(),
        ingester,
        clock: context.clock.clone(),
        is_clustered: context.cluster.is_some(),
        duplicates: context.alarms.duplicates.clone(),
    };
    let period = presence_interval(&config.common.storage);
    context.tasks.spawn("duplicate-processes", move |token| async move {
        token.run_until_cancelled(watcher.run(period)).await;
        watcher.presence.set_unflushed_since(watcher.ingester.oldest_stamp());
        withdraw(watcher.presence).await;
    });
    process
}

/// The task of [`watch_duplicates`].
struct DuplicateWatcher {
    presence: Presence,
    listener: Listener,
    announcements: Arc<Announcements>,
    catalog: Arc<Catalog>,
    ingester: Arc<Ingester>,
    clock: Arc<dyn Clock>,
    is_clustered: bool,
    /// The number of duplicates at the last successful poll.
    duplicates: IntGauge,
}

impl DuplicateWatcher {
    async fn run(&mut self, period: Duration) {
        let started = self.clock.now() / SECOND;
        while let Err(error) = self.claim_identity().await {
            tracing::debug!(%error, "failed to check for earlier processes");
            sleep(period).await;
        }

        let throttle = LogThrottle::default();
        let mut polls = 0;
        let mut has_reported = false;
        loop {
            self.presence
                .set_unflushed_since(self.ingester.oldest_stamp().or(Some(self.clock.now() / SECOND)));
            let polled = self.presence.poll().await;
            match &polled {
                Ok(others) => {
                    self.duplicates.set(others.len() as i64);
                    polls += 1;
                }
                Err(error) => tracing::debug!(%error, "failed to check for duplicate processes"),
            }

            if !has_reported
                && polled.is_ok()
                && polls > POLLS_UNTIL_STOPPED
                && let Ok(lost_wals) = self.presence.take_silent(started).await
            {
                has_reported = true;
                for lost in &lost_wals {
                    self.report_lost_wal(lost);
                }
            }

            let others = self.duplicates.get();
            // The duplicate also commits to the tables, so queries must not rely on cached snapshots.
            self.catalog.set_shared(others > 0 || self.presence.has_silent());

            if others > 0 {
                if throttle.record().is_some() {
                    tracing::error!(
                        others,
                        problem = if self.is_clustered { DUPLICATE_INGESTER } else { DUPLICATE_STANDALONE },
                        "duplicate process detected; queries may miss its newest entries"
                    );
                }
                // The ingester logs a failed flush itself.
                let _ = self.ingester.flush(None).await;
            }

            if others > 0 || polled.is_err() || !has_reported {
                sleep(period).await;
            } else {
                self.listener.changed().await;
            }
        }
    }

    async fn claim_identity(&mut self) -> Result<()> {
        self.presence.claim_identity().await?;
        for lost in self.presence.take_notes().await? {
            self.report_lost_wal(&lost);
        }
        Ok(())
    }

    fn report_lost_wal(&self, lost: &LostWal) {
        let time = |second: i64| rfc3339::format(second.saturating_mul(SECOND));
        let unless = if self.is_clustered { ", unless other replicas have them" } else { "" };
        if let Some(process) = &lost.other_identity {
            tracing::warn!(
                process,
                received_from = lost.unflushed_since.map(time),
                received_until = time(lost.stopped_by),
                "entries may be missing{unless}: another process stopped without flushing; start it with its \
                 write-ahead log, or if that is gone, delete its marker in _skald/unflushed"
            );
            return;
        }

        // The queries of a standalone process must learn of the lost period.
        self.announcements.wake();
        tracing::error!(
            received_from = lost.unflushed_since.map(time),
            received_until = time(lost.stopped_by),
            "entries may be missing{unless}: an earlier process stopped without flushing, and its write-ahead log is \
             not in this data directory; keep that directory on a persistent volume"
        );
    }
}

/// Keeps a heartbeat of a process without an ingester in the store, where commands look for it.
fn announce_presence(config: &Config, context: &NodeContext) -> Process {
    let incarnation = format!("{:016x}", skald_runtime::random());
    let mut presence = Presence::new(context.catalog.store().clone(), "member", &incarnation, Vec::new())
        .with_max_rest(max_rest(&config.common.storage));
    let mut listener = context.announcements.listen();
    let process = presence.process();
    let period = presence_interval(&config.common.storage);

    context.tasks.spawn("presence", move |token| async move {
        let refresh = async {
            loop {
                // Polling also writes the heartbeat. That fails on a querier with read-only credentials.
                let polled = presence.poll().await;
                if let Err(error) = &polled {
                    tracing::debug!(%error, "failed to write the heartbeat");
                }
                listener.changed_or_retry(polled.is_err().then_some(period)).await;
            }
        };
        token.run_until_cancelled(refresh).await;
        withdraw(presence).await;
    });
    process
}

/// Deletes the heartbeat if the store allows it in time. A successor with another WAL takes one that is left behind for
/// a crash.
async fn withdraw(presence: Presence) {
    let _ = timeout(WITHDRAW_TIMEOUT, presence.withdraw()).await;
}

/// Returns for how long a process may leave its heartbeat in `storage` alone.
pub(crate) fn max_rest(storage: &Storage) -> Duration {
    if storage.directory().is_some() { Duration::ZERO } else { FALLBACK_INTERVAL }
}

/// Returns how soon a process notices an announcement in `storage`.
pub(crate) fn presence_interval(storage: &Storage) -> Duration {
    if storage.directory().is_some() { DIRECTORY_PRESENCE_INTERVAL } else { BUCKET_PRESENCE_INTERVAL }
}
