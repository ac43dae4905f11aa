//! The processes that run the ruler and the monitor. Each has its own view of the others, so two may own a tenant for a while.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use object_store::memory::InMemory;
use parking_lot::Mutex;
use prometheus::Registry;
use prometheus::proto::Metric;
use skald_cluster::topology::Member;
use skald_cluster::{Ownership, Role, Topology};
use skald_distributor::Distributor;
use skald_model::TenantLimits;
use skald_monitor::{Dependencies, Feed, Monitor};
use skald_removal::DeleteLists;
use skald_rpc::QueryFrontend;
use skald_rpc::memory::QueryMemory;
use skald_ruler::store::BucketRuleStore;
use skald_ruler::{FrontendQueryClient, Ruler};
use skald_runtime::Tasks;

use super::events::{Event, Recorder};
use super::receivers::Receivers;
use crate::cluster::{CANCEL_PERIOD, READER, empty_topology};
use crate::trace::trace_event;
use crate::{Cluster, rng};

const INTERVAL: Duration = Duration::from_secs(10);
/// How long the tasks of a ruler have to end when it stops cleanly.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Rulers {
    cluster: Cluster,
    pub(super) receivers: Arc<Receivers>,
    /// The bucket of the rules.
    rules: Arc<InMemory>,
    /// How many run, apart from faults.
    pub(super) count: usize,
    /// Oldest first.
    running: Mutex<Vec<Process>>,
    /// Each event that a monitor has tried to store.
    pub(super) written: Arc<Mutex<Vec<Event>>>,
}

struct Process {
    name: String,
    topology: Arc<Topology>,
    registry: Registry,
    tasks: Tasks,
    ruler: Option<Arc<Ruler>>,
}

impl Rulers {
    pub(super) fn new(cluster: &Cluster, receivers: Receivers, rules: Arc<InMemory>, count: usize) -> Self {
        Self {
            cluster: cluster.clone(),
            running: Mutex::default(),
            receivers: Arc::new(receivers),
            rules,
            count,
            written: Arc::default(),
        }
    }

    /// Starts all of them, with the same view.
    pub(super) fn start_all(&self) {
        for _ in 0..self.count {
            self.start();
        }
        self.update_views(f64::INFINITY);
    }

    /// Starts one more.
    pub(super) fn start(&self) {
        let cluster = &self.cluster;
        let name = format!("ruler-{}", rng::below(1 << 32));
        trace_event!(cluster.0.trace, "start {name}");

        let mut process = Process {
            name,
            topology: empty_topology(cluster.0.config.replication_factor),
            registry: Registry::new(),
            tasks: Tasks::new(),
            ruler: None,
        };
        process.ruler = Some(self.start_services(&process).expect("failed to register metrics"));
        self.running.lock().push(process);
        self.update_views(1.0);
    }

    fn start_services(
        &self,
        Process { name, topology, registry, tasks, .. }: &Process,
    ) -> prometheus::Result<Arc<Ruler>> {
        let cluster = &self.cluster;
        let clock = Arc::new(cluster.0.clock.fork());
        let limits: Arc<dyn TenantLimits> = Arc::new(cluster.0.limits.clone());
        let catalog = cluster.catalog_for(name, registry);
        let lists = Arc::new(DeleteLists::new(catalog.clone()));
        let deletes =
            skald_removal::Service::new(lists, clock.clone(), topology.clone(), CANCEL_PERIOD, registry)?;
        let distributor =
            Distributor::new(&Default::default(), clock.clone(), limits.clone(), topology.clone(), registry)?
                .for_events();

        let deletes = Arc::new(deletes);
        let memory = QueryMemory::new(&cluster.0.config.query_memory);
        let feed = Arc::new(Feed::new(clock.clone(), topology.clone(), catalog.clone(), memory));

        let dependencies = skald_ruler::Dependencies {
            name: name.clone(),
            clock: clock.clone(),
            limits: limits.clone(),
            ownership: Ownership::new(topology.clone(), Role::Ruler, name.clone()),
            query_client: Arc::new(FrontendQueryClient::new(topology.clone())),
            feed: Some(feed.clone()),
            transport: Some(self.receivers.clone().transport()),
            rules: Arc::new(BucketRuleStore::new(self.rules.clone())),
            kubernetes: None,
            state_storage: catalog.store().clone(),
            deletes: Some(deletes.clone()),
            accounts: None,
            ui: Default::default(),
        };
        let ruler = Ruler::new(&self.receivers.config(), dependencies, tasks, registry)?;
        ruler.start(tasks);

        let listener = ruler.clone();
        let dependencies = Dependencies {
            clock,
            limits,
            topology: topology.clone(),
            ownership: Ownership::new(topology.clone(), Role::Ruler, name.clone()),
            catalog,
            deletes,
            distributor: Arc::new(Recorder {
                cluster: cluster.clone(),
                distributor,
                written: self.written.clone(),
            }),
            feed,
            on_runs: Box::new(move |tenant| listener.notice_runs(tenant)),
        };
        Monitor::new(INTERVAL, dependencies, registry)?.start(tasks);
        Ok(ruler)
    }

    pub(super) async fn stop_oldest(&self) {
        let process = self.running.lock().remove(0);
        self.stop(&process).await;
    }

    pub(super) async fn stop_all(&self) {
        let processes = std::mem::take(&mut *self.running.lock());
        join_all(processes.iter().map(|process| self.stop(process))).await;
    }

    /// Lets it save its state.
    async fn stop(&self, process: &Process) {
        trace_event!(self.cluster.0.trace, "stop {}", process.name);
        process.shut_down(SHUTDOWN_TIMEOUT).await;
    }

    /// Kills it wherever it waits.
    pub(super) async fn kill_oldest(&self) {
        let process = self.running.lock().remove(0);
        trace_event!(self.cluster.0.trace, "kill {}", process.name);
        // It reaches the store no more, so it cannot save its state.
        self.cluster.freeze(&process.name, true);
        let stopping = process.shut_down(Duration::from_millis(1));
        let _ = tokio::time::timeout(Duration::from_millis(10), stopping).await;
    }

    pub(super) async fn kill_all(&self) {
        while !self.running.lock().is_empty() {
            self.kill_oldest().await;
        }
    }

    /// Keeps the views nearly up to date, forever.
    pub(super) async fn gossip(&self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.update_views(0.4);
        }
    }

    /// Updates the view of the newest ruler with this `probability`, and those of the others more rarely.
    fn update_views(&self, probability: f64) {
        let running = self.running.lock();
        let names: Vec<_> = running.iter().map(|process| process.name.clone()).collect();
        for (age, process) in (1..).zip(running.iter().rev()) {
            if rng::chance(probability / f64::from(age)) {
                let service: Arc<dyn QueryFrontend> = Arc::new(self.cluster.0.frontend.clone());
                let view = self
                    .cluster
                    .view_for(&process.name)
                    .with_frontends(vec![Member { name: READER.to_owned(), service }]);
                process.topology.publish(view.with_active(Role::Ruler, names.clone()));
            }
        }
    }

    /// Returns the largest lag that a monitor reports, in seconds.
    pub(super) fn lag(&self) -> Option<f64> {
        let gauges = self.metrics("skald_run_monitor_lag_seconds");
        gauges.iter().map(|metric| metric.get_gauge().get_value()).reduce(f64::max)
    }

    /// Returns how often the monitors that now run have examined a run.
    pub(super) fn examinations(&self) -> f64 {
        let counters = self.metrics("skald_run_monitor_examinations_total");
        assert!(!counters.is_empty(), "a monitor counts its examinations");
        counters.iter().map(|metric| metric.get_counter().get_value()).sum()
    }

    fn metrics(&self, name: &str) -> Vec<Metric> {
        let running = self.running.lock();
        let families = running.iter().flat_map(|process| process.registry.gather());
        families
            .filter(|family| family.name() == name)
            .flat_map(|family| family.get_metric().to_vec())
            .collect()
    }
}

impl Process {
    async fn shut_down(&self, timeout: Duration) {
        self.tasks.shutdown(timeout).await;
        if let Some(ruler) = &self.ruler {
            ruler.stop().await;
        }
    }
}
