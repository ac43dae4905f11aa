//! Watches the other processes that have, or had, the identity of this ingester.
//!
//! One that is running is a *duplicate*: a second standalone process on this store, or a second ingester with this name. A
//! query reaches only one of the two and misses the unflushed entries of the other, so this process flushes continuously while
//! the duplicate exists, and a standalone one warns. One that has stopped without flushing has taken its WAL with it.

use std::sync::Arc;
use std::time::Duration;

use object_store::Result;
use prometheus::IntGauge;
use skald_ingester::Ingester;
use skald_model::time::SECOND;
use skald_model::{TimeRange, Timestamp, rfc3339};
use skald_rpc::Ingester as _;
use skald_runtime::{Clock, LogThrottle};
use skald_storage::announcements::Listener;
use skald_storage::presence::{LostWal, Presence};
use skald_storage::registry::Registry;
use skald_storage::table::Catalog;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::Suspicion;
use crate::node::context::NodeContext;

/// A running process refreshes its heartbeat within one interval. This many without a change mean that it has stopped.
const POLLS_UNTIL_STOPPED: u32 = 2;

const DUPLICATE_INGESTER: &str =
    "another ingester has this name, probably from a cloned volume; stop one of them";
const DUPLICATE_STANDALONE: &str = "another standalone Skald uses this store; stop one of them, or form a \
                                    cluster with memberlist.join_members";

pub(super) struct Watcher {
    presence: Presence,
    ingester: Arc<Ingester>,
    listener: Listener,
    catalog: Arc<Catalog>,
    clock: Arc<dyn Clock>,
    is_clustered: bool,
    /// The number of duplicates at the last successful poll.
    duplicates: IntGauge,
    throttle: LogThrottle,

    /// The successful polls in a row that have found a silent heartbeat.
    silent_polls: u32,
    /// Whether another process may have left a note since the notes were last settled.
    may_have_notes: bool,
    /// The period of the records that this process's own WAL has lost, until it is recorded.
    own_loss: Option<TimeRange>,
    /// See [`SuspectedLosses`](super::SuspectedLosses).
    suspect: mpsc::Sender<Suspicion>,
    suspected: Option<Suspicion>,
    /// When the suspected periods end: the last time that no other WAL was suspected.
    noticed_at: Timestamp,
}

impl Watcher {
    pub(super) fn new(
        presence: Presence,
        ingester: Arc<Ingester>,
        suspect: mpsc::Sender<Suspicion>,
        context: &NodeContext,
    ) -> Self {
        let now = context.clock.now();
        let is_clustered = context.cluster.is_some();
        // Nothing says which timestamps the records had. In a cluster, the ingester registers their loss.
        let own_loss =
            (ingester.has_lost_records() && !is_clustered).then(|| TimeRange::new(0, now + SECOND));
        Self {
            presence,
            ingester,
            listener: context.announcements.listen(),
            catalog: context.catalog.clone(),
            clock: context.clock.clone(),
            is_clustered,
            duplicates: context.alarms.duplicates.clone(),
            throttle: LogThrottle::default(),
            silent_polls: 0,
            may_have_notes: true,
            own_loss,
            suspect,
            suspected: None,
            noticed_at: now,
        }
    }

    pub(super) async fn run(mut self, period: Duration) {
        while let Err(error) = self.claim_identity().await {
            tracing::warn!(%error, "failed to check for earlier processes");
            sleep(period).await;
        }

        loop {
            let polled = self.poll().await;
            if let Err(error) = &polled {
                tracing::debug!(%error, "failed to check for duplicate processes");
            }

            // A duplicate also commits to the tables, so queries must not rely on cached snapshots.
            let has_company = self.has_company();
            self.catalog.set_shared(has_company);
            if self.duplicates.get() > 0 {
                self.flush_for_duplicate().await;
            }

            if has_company || polled.is_err() {
                sleep(period).await;
            } else {
                self.listener.changed().await;
            }
        }
    }

    /// Looks for what earlier processes have left behind. It writes nothing, so it also works on a full disk.
    async fn claim_identity(&mut self) -> Result<()> {
        let mut wals = self.presence.claim_identity().await?;
        wals.extend(self.presence.silent_wals().await?);
        self.publish_suspicion(&wals).await;

        for lost in wals.iter().filter(|lost| lost.other_identity.is_some()) {
            self.report(lost);
        }
        Ok(())
    }

    async fn poll(&mut self) -> Result<()> {
        let now = self.clock.now();
        if self.suspected.as_ref().is_none_or(|suspected| suspected.periods.is_empty()) {
            self.noticed_at = now;
        }
        self.presence.heartbeat().set_unflushed_since(self.ingester.oldest_stamp().unwrap_or(now / SECOND));

        let others = self.presence.poll().await?;
        self.duplicates.set(others.len() as i64);
        self.silent_polls = if self.presence.has_silent() { self.silent_polls + 1 } else { 0 };

        if let Some(period) = self.own_loss {
            self.presence.record_loss(period).await?;
            self.own_loss = None;
        }
        if self.may_have_notes {
            self.presence.discard_own_notes().await?;
            self.discard_own_registration().await?;
            self.give_up(self.presence.notes().await?).await?;
        }
        self.may_have_notes = self.has_company();

        if self.silent_polls > POLLS_UNTIL_STOPPED {
            self.give_up(self.presence.silent_wals().await?).await?;
        }
        let silent = self.presence.silent_wals().await?;
        self.publish_suspicion(&silent).await;
        Ok(())
    }

    /// Deregisters the ingester that this standalone process was in a cluster. The heartbeat now stands for its entries.
    async fn discard_own_registration(&self) -> Result<()> {
        if self.is_clustered {
            return Ok(());
        }
        let instance = self.ingester.instance();
        let registry = Registry::new(self.catalog.store().clone());
        if registry.find(&instance.id).await?.is_some_and(|registration| instance.holds_wal(&registration)) {
            registry.deregister(&instance.id).await?;
        }
        Ok(())
    }

    fn has_company(&self) -> bool {
        self.duplicates.get() > 0 || self.presence.has_silent()
    }

    /// Gives up on those of `wals` whose identity this process has taken over.
    async fn give_up(&mut self, wals: Vec<LostWal>) -> Result<()> {
        for lost in wals.iter().filter(|lost| lost.other_identity.is_none()) {
            self.presence.give_up(lost, self.noticed_at).await?;
            self.report(lost);
        }
        Ok(())
    }

    async fn publish_suspicion(&mut self, wals: &[LostWal]) {
        let replaced = wals.iter().filter(|lost| lost.other_identity.is_none());
        let periods: Vec<_> =
            replaced.map(|lost| lost.period(self.noticed_at)).chain(self.own_loss).collect();
        let suspicion = Suspicion { periods, has_duplicate: self.duplicates.get() > 0 };
        if self.suspected.as_ref() != Some(&suspicion) {
            self.suspected = Some(suspicion.clone());
            // A cluster does not listen, because its registry tells of lost WALs.
            let _ = self.suspect.send(suspicion).await;
        }
    }

    async fn flush_for_duplicate(&self) {
        if self.throttle.record().is_some() {
            tracing::error!(
                others = self.duplicates.get(),
                problem = if self.is_clustered { DUPLICATE_INGESTER } else { DUPLICATE_STANDALONE },
                "duplicate process detected; queries may miss its newest entries"
            );
        }
        // The ingester logs a failed flush itself.
        let _ = self.ingester.flush(None).await;
    }

    fn report(&self, lost: &LostWal) {
        let received_from = lost.unflushed.since.map(|second| rfc3339::format(second.saturating_mul(SECOND)));
        let received_until = rfc3339::format_seconds(self.noticed_at);
        let unless = if self.is_clustered { ", unless other replicas have them" } else { "" };
        if let Some(process) = &lost.other_identity {
            tracing::warn!(
                process,
                received_from,
                received_until,
                "entries may be missing{unless}: another process stopped without flushing; start it with its \
                 write-ahead log, or if that is gone, delete its marker in _skald/unflushed"
            );
        } else {
            tracing::error!(
                received_from,
                received_until,
                "entries may be missing{unless}: an earlier process stopped without flushing, and its write-ahead log is \
                 not in this data directory; keep that directory on a persistent volume"
            );
        }
    }
}
