//! Keeps the heartbeat of this process in the store, where commands and other processes look for it.
//!
//! A standalone process has no registration, so its heartbeat also tells a successor that a write-ahead log (WAL) is lost.
//! It therefore acknowledges no push before the heartbeat is written, and publishes its floor there.

mod watcher;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use skald_ingester::Ingester;
use skald_model::time::SECOND;
use skald_model::{TimeRange, Timestamp};
use skald_runtime::{Backoff, CancellationToken};
use skald_server_config::{Config, Storage};
use skald_storage::announcements::FALLBACK_INTERVAL;
use skald_storage::presence::{Heartbeat, Presence, Process, STANDALONE_IDENTITY};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use self::watcher::Watcher;
use super::context::NodeContext;

/// How often to check the store for announcements.
const DIRECTORY_PRESENCE_INTERVAL: Duration = Duration::from_secs(2);
/// Longer than for a directory because requests are billed.
const BUCKET_PRESENCE_INTERVAL: Duration = Duration::from_secs(10);
/// How long the start waits for the first heartbeat. Queries are served without it, as on a full disk.
const FIRST_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
const WRITE_BACKOFF: Backoff = Backoff { min: Duration::from_millis(100), max: Duration::from_secs(2) };
/// Timeout for deleting this process's heartbeat at shutdown.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);

/// What the answers of a standalone process may lack, beyond what the registry says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Suspicion {
    /// The *suspected* lost periods: those that the registry does not have yet, because a silent process may still prove to be
    /// running, or because the store refuses writes.
    pub(super) periods: Vec<TimeRange>,
    /// Whether a duplicate is running.
    pub(super) has_duplicate: bool,
}

/// Each message replaces the last. A period that is confirmed is in the registry before a message omits it. The channel is
/// closed if there is nothing to suspect.
pub(super) type SuspectedLosses = mpsc::Receiver<Suspicion>;

/// The result of [`start`]. The requests to the store that its fields wait for are already under way.
pub(super) struct Started {
    /// How the heartbeat names this process.
    pub(super) process: Process,
    pub(super) suspected_losses: SuspectedLosses,
    pub(super) first_write: FirstWrite,
}

/// The first attempt to write a heartbeat that pushes depend on.
pub(super) struct FirstWrite(oneshot::Receiver<()>);

impl FirstWrite {
    /// Waits until the attempt has ended, so that a server on a working store accepts pushes as soon as it is ready.
    pub(super) async fn wait(self) {
        let _ = timeout(FIRST_WRITE_TIMEOUT, self.0).await;
    }
}

/// Starts the task that keeps the heartbeat, and withdraws it at shutdown.
pub(super) fn start(config: &Config, context: &NodeContext, ingester: Option<&Arc<Ingester>>) -> Started {
    let presence = new_presence(context, ingester).with_max_rest(max_rest(&config.common.storage));
    let heartbeat = presence.heartbeat().clone();
    let period = presence_interval(&config.common.storage);

    let (suspect, suspected_losses) = mpsc::channel(1);
    let (attempted, first_write) = oneshot::channel();
    let started =
        Started { process: presence.process(), suspected_losses, first_write: FirstWrite(first_write) };

    let Some(ingester) = ingester.cloned() else {
        let work = refresh(presence, context, period);
        context.tasks.spawn("presence", move |token| run_until_withdrawn(work, heartbeat, None, token));
        return started;
    };

    // A process that this one replaces may commit and stop before the first poll.
    context.catalog.set_shared(true);
    heartbeat.set_unflushed_since(ingester.oldest_stamp().unwrap_or(context.clock.now() / SECOND));
    let watcher = Watcher::new(presence, ingester.clone(), suspect, context);
    let work = if context.cluster.is_some() {
        watcher.run(period).boxed()
    } else {
        ingester.begin_joining();
        let promises = vouch_for_wal(heartbeat.clone(), ingester.clone(), attempted);
        futures::future::join(watcher.run(period), promises).map(drop).boxed()
    };
    context.tasks.spawn("presence", move |token| run_until_withdrawn(work, heartbeat, Some(ingester), token));
    started
}

fn new_presence(context: &NodeContext, ingester: Option<&Arc<Ingester>>) -> Presence {
    let store = context.catalog.store().clone();
    let Some(instance) = ingester.map(|ingester| ingester.instance()) else {
        return Presence::new(store, "member", &format!("{:016x}", skald_runtime::random()), Vec::new());
    };

    let identity = match context.cluster {
        Some(_) => format!("ingester-{}", instance.id),
        None => STANDALONE_IDENTITY.to_owned(),
    };
    // Each start on a WAL has its own ID. Heartbeats of earlier starts on this WAL are not duplicates.
    let predecessors = instance.lineage.predecessors().map(str::to_owned).collect();
    Presence::new(store, &identity, instance.lineage.current(), predecessors)
}

/// Returns the work of a process without an ingester.
fn refresh(
    mut presence: Presence,
    context: &NodeContext,
    period: Duration,
) -> impl Future<Output = ()> + use<> {
    let mut listener = context.announcements.listen();
    async move {
        loop {
            // Polling also writes the heartbeat. That fails on a querier with read-only credentials.
            let polled = presence.poll().await;
            if let Err(error) = &polled {
                tracing::debug!(%error, "failed to write the heartbeat");
            }
            listener.changed_or_retry(polled.is_err().then_some(period)).await;
        }
    }
}

/// Lets the standalone `ingester` accept pushes once its heartbeat is written, and then keeps its floor there.
async fn vouch_for_wal(heartbeat: Arc<Heartbeat>, ingester: Arc<Ingester>, attempted: oneshot::Sender<()>) {
    if let Err(error) = heartbeat.write().await {
        tracing::warn!(%error, "failed to write the heartbeat; pushes fail until the store accepts it");
        drop(attempted);
        write_with_retries(&heartbeat).await;
        ingester.finish_joining();
    } else {
        ingester.finish_joining();
        drop(attempted);
    }

    let publish = |floor: Option<Timestamp>| {
        heartbeat.set_floor(floor);
        write_with_retries(&heartbeat).map(|()| true).boxed()
    };
    ingester.maintain_floor(&publish).await;
}

async fn write_with_retries(heartbeat: &Heartbeat) {
    let mut failures = 0;
    while let Err(error) = heartbeat.write().await {
        tracing::debug!(%error, "failed to write the heartbeat");
        failures += 1;
        sleep(WRITE_BACKOFF.delay(failures)).await;
    }
}

/// Runs `work` until shutdown, and then deletes the heartbeat if the store allows it in time. A successor with another WAL
/// takes one that is left behind for a crash.
async fn run_until_withdrawn(
    work: impl Future<Output = ()>,
    heartbeat: Arc<Heartbeat>,
    ingester: Option<Arc<Ingester>>,
    token: CancellationToken,
) {
    let withdraw = async {
        token.cancelled().await;
        let unflushed_since = ingester.and_then(|ingester| ingester.oldest_stamp());
        let _ = timeout(WITHDRAW_TIMEOUT, heartbeat.withdraw(unflushed_since)).await;
    };
    // The work goes on meanwhile, because a write that is dropped could still arrive after the deletion.
    let work = work.then(|()| std::future::pending::<()>());
    futures::future::select(pin!(withdraw), pin!(work)).await;
}

/// Returns for how long a process may leave its heartbeat in `storage` alone.
pub(crate) fn max_rest(storage: &Storage) -> Duration {
    if storage.directory().is_some() { Duration::ZERO } else { FALLBACK_INTERVAL }
}

/// Returns how soon a process notices an announcement in `storage`.
pub(crate) fn presence_interval(storage: &Storage) -> Duration {
    if storage.directory().is_some() { DIRECTORY_PRESENCE_INTERVAL } else { BUCKET_PRESENCE_INTERVAL }
}
