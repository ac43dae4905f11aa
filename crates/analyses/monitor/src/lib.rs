//! The monitor of runs: diagnoses them in the background, and records each change of their state as an
//! [event](skald_runs::events). It runs beside the ruler, and each tenant has one owner among the rulers.
//!
//! ```text
//! ingesters ─►   feed   ─► identity ─► tracker ─► examination ─► minus the record ─► events
//!              (what is new) (whose)    (when)     (all verdicts)  (what is told)
//! ```
//!
//! # Guarantees
//! `skald-sim --runs` checks the first three.
//!
//! - **Told.** Each incident of each execution has an event, under one ID, in whatever order and however late its entries arrive. The
//!   *cursor*, up to which all arrivals are accounted for, is saved together with the runs and the times that await an examination.
//! - **Independent.** A run has the identity and the state that a list gives it.
//! - **Corrected.** If an execution or its retry goes on after an incident, or later reports withdraw the incident, an event says so.
//! - **Proportional.** A tenant without runs is queried only to catch up after a restart. Overload and errors show in its [`Health`], and
//!   lose nothing.
//!
//! # Non-goals
//! The monitor notifies nobody. Subscriptions to its events do, which read the [`Feed`].
//!
//! # Example
//! ```
//! use std::time::Duration;
//!
//! use skald_monitor::{Dependencies, Monitor};
//! use skald_runtime::Tasks;
//!
//! fn start(dependencies: Dependencies, tasks: &Tasks) -> prometheus::Result<()> {
//!     Monitor::new(Duration::from_secs(10), dependencies, &prometheus::Registry::new())?.start(tasks);
//!     Ok(())
//! }
//! ```

mod backlog;
mod batch;
mod checkpoint;
mod context;
mod feed;
mod health;
mod incidents;
mod lifecycle;
mod metrics;
mod news;
mod record;
mod tenant;
mod tracker;
mod writer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use prometheus::Registry;
use skald_model::time::TimestampExt as _;
use skald_model::{TenantId, Timestamp};
use skald_runtime::Tasks;
use tokio::time::{Instant, MissedTickBehavior};

pub use crate::backlog::Backlog;
use crate::context::Context;
pub use crate::context::{Dependencies, Listener, owner_key};
pub use crate::feed::{Changes, Cursor, Feed, LateArrival};
use crate::health::Trouble;
pub use crate::health::{Failure, Health};
pub use crate::news::{Arrival, Backlogs, Novelty, Source};
use crate::tenant::{Inbox, Tenant};

/// How far back a ruler asks the ingesters when it takes tenants over. That reaches the checkpoint of each.
const FIRST_LOOKBACK: Duration = Duration::from_mins(50);

/// See the [crate documentation](crate).
pub struct Monitor {
    context: Arc<Context>,
    cursor: Cursor,
    /// The tenants that this process owns.
    tenants: BTreeMap<TenantId, Slot>,
    /// Whether the tenants in the store have been listed since the rulers last changed.
    has_listed_tenants: bool,
    health: Health,
    listing: Trouble,
    polling: Trouble,
}

struct Slot {
    /// `None` during a pass.
    tenant: Option<Box<Tenant>>,
    inbox: Inbox,
    /// Since when its oldest work has been due, as of the start of the last pass.
    due_since: Timestamp,
    /// Its oldest failure and the number of its runs, as of the same time.
    failure: Option<Failure>,
    runs: usize,
}

type Passes = FuturesUnordered<BoxFuture<'static, Box<Tenant>>>;

impl Monitor {
    /// Creates a monitor that looks for new lines each `interval`, which must not be zero.
    ///
    /// # Errors
    /// Fails if its metrics are already registered.
    pub fn new(
        interval: Duration,
        dependencies: Dependencies,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        let context = Arc::new(Context::new(interval, dependencies, registry)?);
        Ok(Self {
            context,
            cursor: Cursor::default(),
            tenants: BTreeMap::new(),
            has_listed_tenants: false,
            health: Health::default(),
            listing: Trouble::default(),
            polling: Trouble::default(),
        })
    }

    /// Returns a handle that tells whether it is behind or failing.
    pub fn health(&self) -> Health {
        self.health.clone()
    }

    /// Runs the monitor until `tasks` shut down.
    pub fn start(self, tasks: &Tasks) {
        tasks.spawn_cancellable("run-monitor", self.run());
    }

    async fn run(mut self) {
        let period = self.context.interval;
        let mut ticks = tokio::time::interval_at(Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut rulers = Vec::new();
        let mut passes = Passes::new();

        loop {
            tokio::select! {
                biased;
                Some(tenant) = passes.next() => self.put_back(tenant),
                _ = ticks.tick() => {
                    let current = self.context.rulers();
                    if current != rulers {
                        rulers = current;
                        self.cursor = Cursor::new(self.context.services.clock.now().minus(FIRST_LOOKBACK));
                        self.has_listed_tenants = false;
                    }
                    if rulers.is_empty() {
                        self.tenants.retain(|_, slot| slot.tenant.is_none());
                        continue;
                    }
                    self.find_work().await;
                    self.start_passes(&passes);
                    self.report_health();
                }
            }
        }
    }

    async fn find_work(&mut self) {
        // The slot of a running pass stays, so that a tenant never has two.
        self.tenants.retain(|id, slot| slot.tenant.is_none() || self.context.owns(id));

        if !self.has_listed_tenants {
            match self.context.stored_tenants().await {
                Ok(tenants) => {
                    self.has_listed_tenants = true;
                    self.listing.clear();
                    for tenant in &tenants {
                        self.slot(tenant);
                    }
                }
                Err(error) => self.context.report(None, "list the tenants", error, &mut self.listing),
            }
        }

        let overlap = self.context.interval.min(feed::TIMEOUT);
        let round = self.context.services.feed.round(&self.cursor, overlap).await;
        match round.delay() {
            Some(error) => self.context.report(None, "poll the ingesters", error, &mut self.polling),
            None => self.polling.clear(),
        }
        let received = self.cursor.time;
        let cursor = self.cursor.clone();
        for (arrivals, first_serial) in round.arrivals_since(&cursor) {
            if let Some(slot) = self.slot(&arrivals.tenant) {
                slot.inbox.add(arrivals, first_serial, received);
            }
        }

        // A tenant may have had all its entries in the gap.
        let has_gap = round.has_gap(&self.cursor);
        self.has_listed_tenants &= !has_gap;
        self.cursor = round.advance(&self.cursor);
        for slot in self.tenants.values_mut() {
            slot.inbox.has_gap |= has_gap;
            slot.inbox.cursor = self.cursor.time;
        }
    }

    /// Returns `None` if another ruler owns the tenant.
    fn slot(&mut self, id: &TenantId) -> Option<&mut Slot> {
        if id.is_audit() || !self.context.owns(id) {
            return None;
        }
        let new_slot = || Slot {
            tenant: Some(Box::new(Tenant::new(id.clone(), self.context.clone()))),
            inbox: Inbox::default(),
            due_since: Timestamp::MAX,
            failure: None,
            runs: 0,
        };
        Some(self.tenants.entry(id.clone()).or_insert_with(new_slot))
    }

    fn start_passes(&mut self, passes: &Passes) {
        for slot in self.tenants.values_mut() {
            let Some(tenant) = &mut slot.tenant else { continue };
            tenant.receive(&mut slot.inbox);
            slot.due_since = tenant.due_since();
            slot.failure = tenant.failure();
            slot.runs = tenant.watched_runs();

            if let Some(mut tenant) = slot.tenant.take_if(|tenant| tenant.has_work()) {
                passes.push(Box::pin(async move {
                    tenant.pass().await;
                    tenant
                }));
            }
        }
    }

    fn report_health(&self) {
        let now = self.context.services.clock.now();
        let lags = self.tenants.values().map(|slot| now.since(slot.due_since.min(slot.inbox.cursor)));
        let lag = lags.max().unwrap_or_default();
        self.context.metrics.lag.set(lag.as_secs() as i64);
        self.context.metrics.runs.set(self.tenants.values().map(|slot| slot.runs as i64).sum());

        let shared =
            [&self.listing, &self.polling].into_iter().filter_map(|trouble| trouble.to_failure(None));
        let failures = self.tenants.values().filter_map(|slot| slot.failure.clone()).chain(shared);
        self.health.set(lag, failures.max_by_key(|failure| failure.since));
    }

    fn put_back(&mut self, tenant: Box<Tenant>) {
        if let Some(slot) = self.tenants.get_mut(&tenant.id) {
            slot.tenant = Some(tenant);
        }
    }
}
