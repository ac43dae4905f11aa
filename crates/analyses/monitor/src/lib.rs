//! The monitor of runs: diagnoses them in the background, and records each change of their state as an
//! [event](skald_runs::events). It runs beside the ruler, and each tenant has one owner among the rulers.
//!
//! ```text
//! ingesters ─► arrivals ─► sightings ─► schedule ─► examination ─► lifecycle ─► events
//!              (when)      (which runs)  (which now)  (state)        (what changed)
//! ```
//!
//! # Guarantees
//! - The events are the only stored state. Before a change is written, the run's latest event is read, so a restart or a handover
//!   neither skips nor repeats one. Two rulers that own a tenant at the same instant may both write it.
//! - Logs that arrive late, or whose events a delete request has erased, are examined too. Their events get the time of the logs.
//! - It pauses while a member runs a release that does not know events, and catches up afterward.
//! - The cost follows the new lines and the active runs. A tenant that pushes nothing and has no unfinished run is not queried.
//!
//! # Non-goals
//! The monitor notifies nobody. Rules on its events do.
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

mod announced;
mod arrivals;
mod backlog;
mod context;
mod crowds;
mod lifecycle;
mod metrics;
mod schedule;
mod tenant;
mod writer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use prometheus::Registry;
use skald_model::{TenantId, TimeRange};
use skald_runtime::Tasks;
use tokio::time::{Instant, MissedTickBehavior};

use crate::arrivals::ArrivalPoller;
use crate::context::Context;
pub use crate::context::Dependencies;
use crate::tenant::Tenant;

/// See the [crate documentation](crate).
pub struct Monitor {
    context: Arc<Context>,
    poller: ArrivalPoller,
    /// The tenants that this process owns.
    tenants: BTreeMap<TenantId, Slot>,
    /// Whether the tenants in the store have been listed since the rulers last changed.
    has_listed_tenants: bool,
}

struct Slot {
    /// `None` during a pass.
    tenant: Option<Box<Tenant>>,
    /// Where entries have arrived since the last pass began.
    arrivals: Vec<TimeRange>,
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
            poller: ArrivalPoller::default(),
            tenants: BTreeMap::new(),
            has_listed_tenants: false,
        })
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
                        self.poller = ArrivalPoller::default();
                        self.has_listed_tenants = false;
                    }
                    if rulers.is_empty() {
                        self.tenants.retain(|_, slot| slot.tenant.is_none());
                        continue;
                    }
                    self.find_work().await;
                    self.start_passes(&passes);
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
                    for tenant in &tenants {
                        self.slot(tenant);
                    }
                }
                Err(error) => self.context.report(None, "list the tenants", &error),
            }
        }

        for arrivals in self.poller.poll(&self.context).await {
            if let Some(slot) = self.slot(&arrivals.tenant) {
                slot.arrivals.extend(arrivals.ranges);
                slot.arrivals = TimeRange::merge(std::mem::take(&mut slot.arrivals));
            }
        }
    }

    /// Returns `None` if another ruler owns the tenant.
    fn slot(&mut self, id: &TenantId) -> Option<&mut Slot> {
        if id.is_audit() || !self.context.owns(id) {
            return None;
        }
        let new_slot = || Slot {
            tenant: Some(Box::new(Tenant::new(id.clone(), self.context.clone()))),
            arrivals: Vec::new(),
        };
        Some(self.tenants.entry(id.clone()).or_insert_with(new_slot))
    }

    fn start_passes(&mut self, passes: &Passes) {
        for slot in self.tenants.values_mut() {
            let Some(tenant) = &mut slot.tenant else { continue };
            tenant.add_arrivals(std::mem::take(&mut slot.arrivals));

            if let Some(mut tenant) = slot.tenant.take_if(|tenant| tenant.has_work()) {
                passes.push(Box::pin(async move {
                    tenant.pass().await;
                    tenant
                }));
            }
        }
    }

    fn put_back(&mut self, tenant: Box<Tenant>) {
        if let Some(slot) = self.tenants.get_mut(tenant.id()) {
            slot.tenant = Some(tenant);
        }
    }
}
