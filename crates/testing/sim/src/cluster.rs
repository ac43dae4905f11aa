//! The simulated cluster: wires the services to the simulated network and object store, and injects faults.
//!
//! Each process has its own view of the cluster, which may be outdated. A `Topology` holds the current one. The
//! *history* records the clients' pushes and delete requests, and query results are checked against it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use object_store::memory::InMemory;
use parking_lot::Mutex;
use prometheus::Registry;
use skald_cluster::ring::RingMember;
use skald_cluster::topology::{AbsentIngester, Member as ViewMember};
use skald_cluster::{Topology, View};
use skald_distributor::Distributor;
use skald_model::{Limits, TenantId, TenantLimits, TimeRange, Timestamp};
use skald_querier::Querier;
use skald_query_frontend::Frontend;
use skald_removal::DeleteLists;
use skald_rpc::memory::{QueryMemory, QueryMemoryConfig};
use skald_runtime::Clock as _;
use skald_storage::block::FieldOptions;
use skald_storage::cache::CacheMetrics;
use skald_storage::store::retry::{RetryPolicy, RetryStore};
use skald_storage::table::{Catalog, CatalogConfig};
use skald_testkit::fault::{FaultConfig, FaultHandle, FaultStore};
use tokio_util::task::TaskTracker;

use crate::client::QueryCounts;
use crate::clock::SimClock;
use crate::history::History;
use crate::ingesters::{Member, tokens};
use crate::link::Link;
use crate::network::{Network, NetworkFaults};
use crate::store::SimStore;
use crate::trace::{Trace, trace_event};

/// How long a delete request can be cancelled.
pub(crate) const CANCEL_PERIOD: Duration = Duration::from_secs(30);
/// Names of the distributor processes.
const DISTRIBUTORS: [&str; 2] = ["distributor-0", "distributor-1"];
/// Name of the process that hosts the query frontend and the querier.
pub(crate) const READER: &str = "reader";

/// Initial configuration of a simulated cluster.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// Wall-clock time at which the simulation starts.
    pub start: Timestamp,
    /// Names of the initial ingesters.
    pub ingesters: Vec<&'static str>,
    /// Whether ingesters have zones. The zone is the first letter of the name.
    pub has_zones: bool,
    /// Number of replicas per stream.
    pub replication_factor: usize,
    /// Memory budget of each ingester, in bytes.
    pub memory_budget: u64,
    /// Memory for the queries of each process.
    pub query_memory: QueryMemoryConfig,
    /// Flush timing and out-of-order window of the ingesters.
    pub ingester: skald_ingester::Config,
    /// Selects the JSON and logfmt fields that flushed blocks also store as columns of their own, if any.
    pub fields: Option<FieldOptions>,
    /// The tenant's limits, except for the retention period.
    pub limits: Limits,
    /// Retention period; zero disables retention.
    pub retention: Duration,
    /// Probability that an object store put takes 0.5 to 8 seconds.
    pub slow_put_probability: f64,
    /// Object store faults to inject once [`Cluster::set_store_faults`] enables them.
    pub store_faults: FaultConfig,
    /// Whether to print trace events to standard error as they happen.
    pub print_events: bool,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            start: 1_768_608_000_000_000_000,
            ingesters: vec!["a", "b", "c"],
            has_zones: false,
            replication_factor: 3,
            memory_budget: 8 << 20,
            query_memory: QueryMemoryConfig::default(),
            // Entries are accepted up to half of `max_chunk_age`, two minutes, out of order.
            ingester: skald_ingester::Config {
                max_chunk_age: Duration::from_secs(240),
                ..ingester_flush_config()
            },
            fields: None,
            limits: Limits { max_entries_limit_per_query: 1 << 20, ..Limits::default() },
            retention: Duration::ZERO,
            slow_put_probability: 0.0,
            store_faults: FaultConfig {
                error: 0.06,
                lost: 0.06,
                torn: 0.03,
                slow: 0.06,
                max_delay: Duration::from_secs(3),
                ..FaultConfig::default()
            },
            print_events: false,
        }
    }
}

/// Handle to a simulated cluster. Clones refer to the same cluster.
#[derive(Clone)]
pub struct Cluster(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    pub(crate) config: ClusterConfig,
    pub(crate) trace: Trace,
    pub(crate) clock: SimClock,
    pub(crate) store: Arc<InMemory>,
    pub(crate) network: Network,
    pub(crate) tenant: TenantId,
    pub(crate) limits: Arc<Limits>,
    pub(crate) members: Mutex<BTreeMap<String, Member>>,
    /// A copy of those in the registry.
    pub(crate) lost_periods: Mutex<Vec<TimeRange>>,
    /// The cluster view of each process other than the ingesters.
    views: Vec<(&'static str, Arc<Topology>)>,
    /// The processes whose replication factor differs from the initial one.
    replication_factors: Mutex<BTreeMap<String, usize>>,
    /// The processes on the small side of a split. Each side lists the ingesters of the other as absent.
    minority: Mutex<Vec<String>>,
    /// The processes whose view of the cluster is no longer updated.
    pub(crate) outdated: Mutex<Vec<String>>,
    pub(crate) distributors: Vec<Distributor>,
    distributor_clocks: [SimClock; DISTRIBUTORS.len()],
    deletes_clock: SimClock,
    pub(crate) frontend: Frontend,
    pub(crate) deletes: skald_removal::Service,
    querier: Arc<Querier>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) store_faults: Arc<Mutex<StoreFaults>>,
    pub(crate) history: Mutex<History>,
    pub(crate) violations: Mutex<Vec<String>>,
    pub(crate) tasks: TaskTracker,
    /// In-flight client and operator actions.
    pub(crate) clients: TaskTracker,
    pub(crate) query_counts: Mutex<QueryCounts>,
}

#[derive(Default)]
pub(crate) struct StoreFaults {
    enabled: bool,
    handles: Vec<FaultHandle>,
}

impl Cluster {
    /// Creates a catalog, the access point to the tenants' Delta tables, for `process`. It has its own object
    /// store client and fault injector.
    pub(crate) fn catalog_for(&self, process: &str, registry: &Registry) -> Arc<Catalog> {
        let store = SimStore {
            inner: self.0.store.clone(),
            network: self.0.network.clone(),
            trace: self.0.trace.clone(),
            process: process.to_owned(),
            slow_put_probability: self.0.config.slow_put_probability,
        };
        build_catalog(store, &self.0.config.store_faults, &self.0.store_faults, registry)
    }

    /// Starts the cluster, with a complete cluster view in every process.
    pub async fn start(config: ClusterConfig) -> Self {
        let cluster = Self::new(config);
        for name in &cluster.0.config.ingesters {
            cluster.register(name);
            cluster.restart(name).await;
            cluster.update_member(name, |member| member.is_on_ring = true);
        }

        for (name, topology) in cluster.topologies() {
            topology.publish(cluster.view_for(&name));
        }
        cluster
    }

    /// Creates every service except the ingesters.
    fn new(cluster_config: ClusterConfig) -> Self {
        let trace = Trace::new(cluster_config.print_events);
        let clock = SimClock::new(cluster_config.start);
        let network = Network::new(trace.clone());
        let store = Arc::new(InMemory::new());
        let limits = Limits {
            retention_period: i64::try_from(cluster_config.retention.as_nanos()).unwrap_or(i64::MAX),
            ..cluster_config.limits.clone()
        };
        let limits = Arc::new(limits);
        let store_faults = Arc::default();
        let views: Vec<_> = DISTRIBUTORS
            .into_iter()
            .chain([READER])
            .map(|name| (name, empty_topology(cluster_config.replication_factor)))
            .collect();

        let registry = Registry::new();
        let reader_store = SimStore {
            inner: store.clone(),
            network: network.clone(),
            trace: trace.clone(),
            process: READER.to_owned(),
            slow_put_probability: cluster_config.slow_put_probability,
        };
        let catalog = build_catalog(reader_store, &cluster_config.store_faults, &store_faults, &registry);
        let cache_metrics = CacheMetrics::new(&registry).expect("failed to register metrics");
        let config = skald_querier::Config { max_concurrent: 4, ..Default::default() };
        let memory = QueryMemory::new(&cluster_config.query_memory);
        let querier = Querier::new(&config, memory.clone(), catalog.clone(), &cache_metrics, &registry)
            .expect("failed to create querier");

        let provider: Arc<dyn TenantLimits> = Arc::new(limits.clone());
        let config = skald_query_frontend::Config {
            ingester_timeout: Duration::from_secs(4),
            retention_enabled: !cluster_config.retention.is_zero(),
            ..Default::default()
        };
        let reader_clock = Arc::new(clock.fork());
        let view = views[DISTRIBUTORS.len()].1.clone();
        let frontend =
            Frontend::new(&config, memory, reader_clock, provider.clone(), catalog.clone(), view, &registry)
                .expect("failed to create frontend");

        let lists = Arc::new(DeleteLists::new(catalog.clone()));
        let deletes_clock = clock.fork();
        let view = views[DISTRIBUTORS.len()].1.clone();
        let deletes = skald_removal::Service::new(
            lists,
            Arc::new(deletes_clock.clone()),
            view,
            CANCEL_PERIOD,
            &Registry::new(),
        )
        .expect("failed to create delete service");

        let distributor_clocks = DISTRIBUTORS.map(|_| clock.fork());
        let distributors = views.iter().zip(&distributor_clocks).map(|((_, view), clock)| {
            let config = skald_distributor::Config::default();
            Distributor::new(
                &config,
                Arc::new(clock.clone()),
                provider.clone(),
                view.clone(),
                &Registry::new(),
            )
            .expect("failed to create distributor")
        });
        let distributors = distributors.collect();

        Self(Arc::new(Inner {
            trace,
            clock,
            store,
            network,
            tenant: TenantId::new("t").expect("invalid tenant ID"),
            limits,
            members: Mutex::default(),
            lost_periods: Mutex::default(),
            views,
            replication_factors: Mutex::default(),
            minority: Mutex::default(),
            outdated: Mutex::default(),
            distributors,
            distributor_clocks,
            deletes_clock,
            frontend,
            deletes,
            querier: Arc::new(querier),
            catalog,
            store_faults,
            history: Mutex::default(),
            violations: Mutex::default(),
            tasks: TaskTracker::new(),
            clients: TaskTracker::new(),
            query_counts: Mutex::default(),
            config: cluster_config,
        }))
    }

    /// Returns the true simulated time, without any clock skew.
    pub fn now(&self) -> Timestamp {
        self.0.clock.now()
    }

    /// Returns the first distributor, `distributor-0`. The history does not record its pushes.
    pub fn distributor(&self) -> &dyn skald_rpc::Distributor {
        &self.0.distributors[0]
    }

    /// Returns the query frontend. Its results are not checked against the history.
    pub fn frontend(&self) -> &dyn skald_rpc::QueryFrontend {
        &self.0.frontend
    }

    /// Returns a query frontend that ignores day indexes.
    pub fn frontend_without_day_indexes(&self) -> impl skald_rpc::QueryFrontend + use<> {
        self.0.frontend.clone().without_day_indexes()
    }

    /// Returns a new catalog of the cluster's tables.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.catalog_for("test", &Registry::new())
    }

    /// Returns the delete request service. The history does not record its requests.
    pub fn delete_requests(&self) -> &dyn skald_rpc::DeleteRequests {
        &self.0.deletes
    }

    /// Returns the clock of the distributor with the given index.
    pub fn distributor_clock(&self, distributor: usize) -> &SimClock {
        &self.0.distributor_clocks[distributor]
    }

    /// Returns the clock of the process that accepts delete requests.
    pub fn deletes_clock(&self) -> &SimClock {
        &self.0.deletes_clock
    }

    /// Sets the probabilities of message loss and delay.
    pub fn set_network_faults(&self, faults: NetworkFaults) {
        trace_event!(self.0.trace, "network faults: {faults:?}");
        self.0.network.set_faults(faults);
    }

    /// Partitions `caller` (`distributor-0`, `distributor-1` or `reader`) from an ingester, until
    /// [`Self::heal`].
    pub fn partition(&self, caller: &str, ingester: &str) {
        trace_event!(self.0.trace, "partition {caller} from {ingester}");
        self.0.network.partition(caller, ingester);
    }

    /// Drops the responses of an ingester to `caller`, but not the requests, until [`Self::heal`].
    pub fn drop_responses(&self, caller: &str, ingester: &str) {
        trace_event!(self.0.trace, "drop responses of {ingester} to {caller}");
        self.0.network.drop_responses(caller, ingester);
    }

    /// Cuts the processes of `minority` off from all others, until [`Self::heal`]. Unlike with [`Self::partition`],
    /// the failure detectors of both sides notice. All still reach the object store.
    pub fn split(&self, minority: &[&str]) {
        trace_event!(self.0.trace, "split off {minority:?}");
        let processes = self.topologies();
        for (majority, _) in processes.iter().filter(|(name, _)| !minority.contains(&name.as_str())) {
            for name in minority {
                self.0.network.partition(name, majority);
                self.0.network.partition(majority, name);
            }
        }

        *self.0.minority.lock() = minority.iter().map(|name| (*name).to_owned()).collect();
        self.propagate_views();
    }

    /// Keeps all further changes of membership from `process`.
    pub fn stop_view_updates(&self, process: &str) {
        self.0.outdated.lock().push(process.to_owned());
    }

    /// Freezes or thaws an ingester or the reader. A frozen process makes no progress on its simulated I/O.
    pub fn freeze(&self, name: &str, frozen: bool) {
        trace_event!(self.0.trace, "{} {name}", if frozen { "freeze" } else { "thaw" });
        self.0.network.freeze(name, frozen);
    }

    /// Clears all network faults and partitions, thaws all processes, and resets clock skew.
    pub fn heal(&self) {
        trace_event!(self.0.trace, "heal");
        self.0.network.heal();
        if !std::mem::take(&mut *self.0.minority.lock()).is_empty() {
            self.propagate_views();
        }
        self.0.distributor_clocks.iter().for_each(|clock| clock.set_skew(0));
        self.0.deletes_clock.set_skew(0);
        self.0.members.lock().values().for_each(|m| m.clock.set_skew(0));
    }

    /// Enables or disables fault injection in the object store.
    pub fn set_store_faults(&self, enabled: bool) {
        trace_event!(self.0.trace, "store faults enabled: {enabled}");
        let mut faults = self.0.store_faults.lock();
        faults.enabled = enabled;
        faults.handles.iter().for_each(|h| h.set_enabled(enabled));
    }

    /// Returns the fault injection handle of each object store client, in order of creation.
    pub fn fault_handles(&self) -> Vec<FaultHandle> {
        self.0.store_faults.lock().handles.clone()
    }

    /// Returns the name and topology of each process.
    pub(crate) fn topologies(&self) -> Vec<(String, Arc<Topology>)> {
        let members = self.0.members.lock();
        let ingesters = members.iter().map(|(name, m)| (name.clone(), m.topology.clone()));
        let others = self.0.views.iter().map(|(name, view)| ((*name).to_owned(), view.clone()));
        others.chain(ingesters).collect()
    }

    /// Builds an up-to-date cluster view whose ingester links originate at `caller`.
    pub(crate) fn view_for(&self, caller: &str) -> View {
        let members = self.0.members.lock();
        let mut ingesters = Vec::new();
        let mut absent = Vec::new();
        let is_in_minority = |process: &str| self.0.minority.lock().iter().any(|name| name == process);
        for (name, member) in members.iter() {
            let zone = member.zone.clone();
            if member.running.is_none() || is_in_minority(name) != is_in_minority(caller) {
                absent.push(AbsentIngester { name: name.clone(), zone });
                continue;
            }

            let link =
                Link { network: self.0.network.clone(), caller: caller.to_owned(), ingester: name.clone() };
            let tokens = if member.is_on_ring { tokens(name) } else { Vec::new() };
            let ring_member = RingMember { name: name.clone(), zone, tokens };
            ingesters.push((ring_member, Arc::new(link) as Arc<dyn skald_rpc::Ingester>));
        }

        let service: Arc<dyn skald_rpc::Querier> = self.0.querier.clone();
        let queriers = vec![ViewMember { name: READER.to_owned(), service }];
        let guarantees = members.iter().map(|(name, member)| (name.clone(), member.guarantee));
        View::new(ingesters, queriers, self.replication_factor(caller))
            .with_absent(absent)
            .with_lost_periods(self.lost_periods())
            .with_guarantees(guarantees.collect())
    }

    /// Returns the replication factor that `process` is configured with.
    pub(crate) fn replication_factor(&self, process: &str) -> usize {
        self.0.replication_factors.lock().get(process).copied().unwrap_or(self.0.config.replication_factor)
    }

    /// Restarts a distributor, the reader or a running ingester with another replication factor.
    pub async fn set_replication_factor(&self, process: &str, factor: usize) {
        if self.dead().iter().any(|name| name == process) {
            return;
        }

        trace_event!(self.0.trace, "set replication factor of {process} to {factor}");
        self.crash(process).await;
        self.0.replication_factors.lock().insert(process.to_owned(), factor);
        self.publish_view(process);
        self.restart(process).await;
    }

    /// Brings the view of `process` up to date.
    pub(crate) fn publish_view(&self, process: &str) {
        for (_, topology) in self.topologies().into_iter().filter(|(name, _)| name == process) {
            topology.publish(self.view_for(process));
        }
    }
}

/// Returns an ingester configuration with the simulation's flush timing.
pub(crate) fn ingester_flush_config() -> skald_ingester::Config {
    skald_ingester::Config {
        flush_interval: Duration::from_secs(30),
        flush_grace: Duration::from_secs(2),
        max_flush_delay: Duration::from_secs(60),
        takeover_after: Duration::from_secs(10),
        ..skald_ingester::Config::default()
    }
}

pub(crate) fn empty_topology(replication_factor: usize) -> Arc<Topology> {
    Topology::new(View::new(Vec::new(), Vec::new(), replication_factor))
}

/// Builds a catalog on `sim_store`, wrapped in a new fault injector and a retry layer. Registers the injector
/// in `store_faults`.
fn build_catalog(
    sim_store: SimStore,
    config: &FaultConfig,
    store_faults: &Mutex<StoreFaults>,
    registry: &Registry,
) -> Arc<Catalog> {
    let fault_store =
        FaultStore::new(sim_store, FaultConfig { seed: skald_runtime::random(), ..config.clone() });
    let handle = fault_store.handle();
    let mut store_faults = store_faults.lock();
    handle.set_enabled(store_faults.enabled);
    store_faults.handles.push(handle);

    let store = RetryStore::new(fault_store, RetryPolicy::default());
    let catalog_config = CatalogConfig {
        commit_timeout: Duration::from_secs(15),
        // Low enough that even a short run writes several checkpoints.
        checkpoint_interval: 10,
        ..CatalogConfig::default()
    };
    Arc::new(Catalog::new(&catalog_config, Arc::new(store), "", registry).expect("failed to create catalog"))
}
