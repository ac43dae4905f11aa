//! Ingester lifecycle in the simulation: start, flush, crash, disk loss, join and leave.
//!
//! Each change reaches a process's view after a random delay. A [`Lineage`] lists the incarnations that wrote
//! to an ingester's WAL.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prometheus::Registry;
use skald_cluster::Topology;
use skald_cluster::quorum::Guarantee;
use skald_ingester::delta::{DeltaTable, FlushDeletes};
use skald_ingester::takeover::{ReplicaOrder, RingOrder};
use skald_ingester::wal::WalConfig;
use skald_ingester::{Ingester, Instance, Lineage};
use skald_model::{Error, Result, TenantLimits};
use skald_removal::DeleteLists;
use skald_rpc::Ingester as _;
use skald_rpc::memory::QueryMemory;
use skald_storage::block::BlockOptions;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64;

use crate::clock::SimClock;
use crate::cluster::{CANCEL_PERIOD, Cluster, READER, empty_topology};
use crate::network::CALL_TIMEOUT;
use crate::rng;
use crate::trace::trace_event;

/// Maximum time for a membership change to reach every process.
const MAX_VIEW_DELAY: Duration = Duration::from_secs(3);
/// Maximum time for a membership change to reach every process while an ingester is down.
const MAX_VIEW_DELAY_AFTER_CRASH: Duration = Duration::from_secs(6);
const TOKENS_PER_INGESTER: u64 = 8;

/// The replacement volume for [`Cluster::replace_volume`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Volume {
    /// A new, empty volume.
    Empty,
    /// A snapshot taken just before the ingester's last start.
    Snapshot,
}

/// The state of a registered ingester, whether or not it is running.
pub(crate) struct Member {
    pub(crate) dir: TempDir,
    /// A copy of the volume from before the last start.
    snapshot: Option<TempDir>,
    /// The incarnation ID recorded in the ingester's registration.
    registered_incarnation: Option<String>,
    /// The guarantee recorded in the ingester's registration.
    pub(crate) guarantee: Guarantee,
    /// Empty in a cluster without zones.
    pub(crate) zone: String,
    pub(crate) clock: SimClock,
    pub(crate) topology: Arc<Topology>,
    pub(crate) running: Option<RunningIngester>,
    pub(crate) is_starting: bool,
    pub(crate) is_flushing: bool,
    /// Whether the ingester owns ring tokens and so receives pushes.
    pub(crate) is_on_ring: bool,
    pub(crate) is_disk_lost: bool,
    pub(crate) start_count: u64,
}

impl Member {
    /// Marks the ingester as flushing. Returns `None` if it is not running or is already flushing.
    fn begin_flush(&mut self) -> Option<RunningIngester> {
        if self.is_flushing {
            return None;
        }
        let running = self.running.clone()?;
        self.is_flushing = true;
        Some(running)
    }

    /// Marks the ingester as starting and snapshots its volume. Returns `None` if it is running or starting.
    fn begin_start(&mut self) -> Option<StartingIngester> {
        if self.running.is_some() || self.is_starting {
            return None;
        }

        self.start_count += 1;
        self.snapshot = Some(copy_volume(self.dir.path()));
        self.is_starting = true;
        Some(StartingIngester {
            dir: self.dir.path().to_owned(),
            clock: self.clock.clone(),
            topology: self.topology.clone(),
            start_count: self.start_count,
            zone: self.zone.clone(),
        })
    }
}

/// The parts of a [`Member`] that a start needs after the lock is released.
struct StartingIngester {
    dir: PathBuf,
    clock: SimClock,
    topology: Arc<Topology>,
    start_count: u64,
    zone: String,
}

#[derive(Clone)]
pub(crate) struct RunningIngester {
    ingester: Arc<Ingester>,
    registry: Registry,
    /// Cancelled when the process stops.
    stopped: CancellationToken,
}

impl Cluster {
    /// Returns the names of the running ingesters.
    pub fn running(&self) -> Vec<String> {
        self.member_names(|m| m.running.is_some())
    }

    /// Returns the names of the registered ingesters that are not running.
    pub fn dead(&self) -> Vec<String> {
        self.member_names(|m| m.running.is_none())
    }

    /// Returns the names of the stopped ingesters that still have their disk and are not already starting.
    pub fn restartable(&self) -> Vec<String> {
        self.member_names(|m| m.running.is_none() && !m.is_starting && !m.is_disk_lost)
    }

    /// Returns the names of the ingesters that own ring tokens.
    pub fn on_ring(&self) -> Vec<String> {
        self.member_names(|m| m.is_on_ring)
    }

    fn member_names(&self, predicate: impl Fn(&Member) -> bool) -> Vec<String> {
        let members = self.0.members.lock();
        members.iter().filter(|(_, m)| predicate(m)).map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn update_member<R>(&self, name: &str, update: impl FnOnce(&mut Member) -> R) -> Option<R> {
        self.0.members.lock().get_mut(name).map(update)
    }

    /// Returns the ingester `name`, or `None` if it is not running.
    pub fn ingester(&self, name: &str) -> Option<Arc<Ingester>> {
        Some(self.0.members.lock().get(name)?.running.as_ref()?.ingester.clone())
    }

    /// Flushes all of an ingester's in-memory data. Fails if the ingester is not running, is already
    /// flushing, or crashes during the flush.
    pub async fn flush(&self, name: &str) -> Result<()> {
        let claimed = self.update_member(name, Member::begin_flush).flatten();
        let Some(RunningIngester { ingester, stopped, .. }) = claimed else {
            return Err(Error::unavailable(format!("{name} is not running or is already flushing")));
        };

        trace_event!(self.0.trace, "flush {name}");
        let _flushing = FlushGuard { cluster: self, name };
        let result = tokio::select! {
            biased;
            () = stopped.cancelled() => Err(Error::unavailable(format!("{name} was killed"))),
            result = ingester.flush(None) => result,
        };
        trace_event!(self.0.trace, "flushed {name}: {result:?}");
        result
    }

    /// Reads a gauge from a running ingester's metrics.
    pub(crate) fn gauge(&self, name: &str, metric: &str) -> Option<f64> {
        let registry = self.0.members.lock().get(name)?.running.as_ref()?.registry.clone();
        let families = registry.gather();
        let family = families.iter().find(|f| f.name() == metric)?;
        let metric = family.get_metric().first()?;
        Some(metric.get_gauge().get_value())
    }

    /// Kills an ingester without flushing. Its WAL survives.
    pub async fn crash(&self, name: &str) {
        let Some(Some(running)) = self.update_member(name, |m| m.running.take()) else { return };
        trace_event!(self.0.trace, "crash {name}");
        self.0.network.unbind(name);
        self.0.network.freeze(name, false);
        // Shutdown does not flush, so it is immediate and no simulated time passes.
        running.ingester.shutdown().await;
        self.propagate_views();
    }

    /// Kills an ingester and destroys its disk. It is deregistered once its peers have flushed every push
    /// that it may have held.
    pub async fn lose_disk(&self, name: &str) {
        self.crash(name).await;
        let crash_second = self.now() / 1_000_000_000;
        self.update_member(name, |member| {
            member.is_on_ring = false;
            member.is_disk_lost = true;
        });
        trace_event!(self.0.trace, "{name} lost its disk");

        let cluster = self.clone();
        let name = name.to_owned();
        self.0.tasks.spawn(async move {
            // The 30 seconds allow for distributor clocks, which set receive times, being ahead.
            while !cluster.peers_flushed_through(&name, crash_second + 30).await {
                tokio::time::sleep(Duration::from_secs(2)).await;
                cluster.record_unrecoverable_wals().await;
                if !cluster.dead().contains(&name) {
                    return;
                }
            }
            cluster.deregister(&name);
        });
    }

    /// Kills an ingester and replaces its volume. It can then restart under the same name.
    pub async fn replace_volume(&self, name: &str, volume: Volume) {
        self.crash(name).await;
        trace_event!(self.0.trace, "replace volume of {name}: {volume:?}");
        self.update_member(name, |member| {
            member.dir = match member.snapshot.take() {
                Some(snapshot) if volume == Volume::Snapshot => snapshot,
                _ => empty_volume(),
            };
        });
    }

    /// Changes the zone of a stopped ingester.
    pub fn move_to_zone(&self, name: &str, zone: &str) {
        self.update_member(name, |member| zone.clone_into(&mut member.zone));
    }

    /// Adds a stopped ingester `clone` with a copy of the volume of `name`, and thus the same instance ID.
    pub fn clone_volume(&self, name: &str, clone: &str) {
        self.register(clone);
        let dir = self.update_member(name, |m| copy_volume(m.dir.path())).expect("unknown ingester");
        self.update_member(clone, |member| {
            member.dir = dir;
            member.is_on_ring = true;
        });
    }

    /// Registers a new incarnation. If its lineage does not include the previously registered incarnation,
    /// the volume was replaced and acknowledged pushes may be missing from it. In that case, this registers a
    /// placeholder ingester that never runs, so that queries count the lost WAL as an
    /// unavailable replica. It then waits until every process sees the placeholder, before the new
    /// incarnation can serve queries.
    async fn register_incarnation(&self, name: &str, lineage: &Lineage) {
        let current = lineage.current().to_owned();
        let previous = self.update_member(name, |m| m.registered_incarnation.replace(current)).flatten();
        if self.0.config.replication_factor > 1
            && let Some(previous) = previous.filter(|id| !lineage.descends_from(id))
        {
            let lost = skald_model::lost_wal::name(name, &previous);
            self.register(&lost);
            let guarantee = self.update_member(name, |m| m.guarantee).unwrap_or_default();
            self.update_member(&lost, |m| m.guarantee = guarantee);
            self.lose_disk(&lost).await;
            tokio::time::sleep(MAX_VIEW_DELAY_AFTER_CRASH).await;
        }
    }

    /// Registers the guarantee of a starting ingester, and strengthens it as a real member does.
    fn register_guarantee(&self, name: &str, ingester: &Arc<Ingester>, stopped: &CancellationToken) {
        let previous = self.update_member(name, |m| m.guarantee).unwrap_or_default();
        let written_factor = Some(ingester.written_factor(previous.written_factor));
        let initial = Guarantee { written_factor, spans_zones: false };
        self.update_member(name, |m| m.guarantee = initial);
        if previous != initial {
            // An ingester accepts no push until the frontends have discovered it, and thus its guarantee.
            self.publish_view(READER);
        }

        let cluster = self.clone();
        let name = name.to_owned();
        let ingester = ingester.clone();
        self.0.tasks.spawn(stopped.clone().run_until_cancelled_owned(async move {
            let configured = Some(cluster.replication_factor(&name));
            if written_factor != configured {
                ingester.flush_replayed().await;
                cluster.update_member(&name, |m| m.guarantee.written_factor = configured);
                cluster.propagate_views();
            }

            if cluster.0.config.has_zones {
                while !cluster.view_for(&name).quorums().has_enough_zones() {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                ingester.require_distinct_zones(CALL_TIMEOUT).await;
                cluster.update_member(&name, |m| m.guarantee.spans_zones = true);
                cluster.propagate_views();
            }
        }));
    }

    /// Returns `true` if the ingesters that have their disks suffice, are running, and have flushed every push received up to
    /// the Unix `second`.
    async fn peers_flushed_through(&self, name: &str, second: i64) -> bool {
        if self.now() / 1_000_000_000 < second {
            return false;
        }

        let lost = self.member_names(|m| m.is_disk_lost);
        if lost.len() > 1 && !self.view_for(name).quorums().can_read_without(lost.iter().map(String::as_str))
        {
            return false;
        }
        for other in self.member_names(|m| !m.is_disk_lost) {
            let Some(ingester) = self.ingester(&other) else { return false };
            let Ok(progress) = ingester.flush_progress().await else { return false };
            // `oldest_stamp` is the receive time of the oldest unflushed push, or `None` if there is none.
            if progress.oldest_stamp.is_some_and(|oldest| oldest <= second) {
                return false;
            }
        }
        true
    }

    /// Starts an ingester from its WAL, retrying until it succeeds. Does nothing if it is already running or
    /// starting.
    pub async fn restart(&self, name: &str) {
        let claimed = self.update_member(name, Member::begin_start).flatten();
        let Some(StartingIngester { dir, clock, topology, start_count, zone }) = claimed else { return };
        trace_event!(self.0.trace, "start {name} (start #{start_count})");

        loop {
            let registry = Registry::new();
            let catalog = self.catalog_for(name, &registry);
            let limits: Arc<dyn TenantLimits> = Arc::new(self.0.limits.clone());
            let lists = Arc::new(DeleteLists::new(catalog.clone()));
            let clock = Arc::new(clock.clone());
            let deletes = FlushDeletes {
                lists,
                limits: limits.clone(),
                clock: clock.clone(),
                cancel_period: CANCEL_PERIOD,
            };
            let fields = self.0.config.fields.clone();
            let open_table = move |instance: &Instance| -> Arc<dyn skald_ingester::table::Table> {
                let table = DeltaTable::new(catalog, BlockOptions::default(), instance);
                Arc::new(table.with_deletes(deletes).with_fields(fields))
            };

            let replica_order =
                RingOrder { topology: topology.clone(), limits: limits.clone(), name: name.to_owned() };
            let is_standalone = self.0.config.ingesters.len() == 1 && self.0.config.replication_factor == 1;
            let replica_order = (!is_standalone).then(|| Arc::new(replica_order) as Arc<dyn ReplicaOrder>);

            let mut config = self.ingester_config(name, &dir);
            config.lifecycler.availability_zone.clone_from(&zone);
            let memory = QueryMemory::new(&self.0.config.query_memory);
            let start =
                Ingester::start(config, memory, clock, limits, &registry, open_table, |_| replica_order);
            match Box::pin(start).await {
                Ok(ingester) => {
                    self.bring_online(name, ingester, registry, topology).await;
                    return;
                }
                Err(error) => trace_event!(self.0.trace, "{name} failed to start: {error}"),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Registers a started ingester and makes it reachable.
    async fn bring_online(
        &self,
        name: &str,
        ingester: Arc<Ingester>,
        registry: Registry,
        topology: Arc<Topology>,
    ) {
        self.register_incarnation(name, &ingester.instance().lineage).await;
        let stopped = CancellationToken::new();
        ingester.set_topology(topology);
        self.register_guarantee(name, &ingester, &stopped);

        self.0.network.bind(name, ingester.clone(), stopped.clone());
        self.update_member(name, |member| {
            member.running = Some(RunningIngester { ingester, registry, stopped });
            member.is_starting = false;
        });
        trace_event!(self.0.trace, "{name} is up");
        self.propagate_views();
    }

    fn ingester_config(&self, name: &str, dir: &Path) -> skald_ingester::Config {
        skald_ingester::Config {
            instance_id: name.to_owned(),
            // No fsync is needed: only processes crash, so the page cache survives. `cargo system-test
            // power-loss` covers the rest.
            wal: WalConfig {
                dir: dir.to_owned(),
                fsync: false,
                // A crash is simulated by a shutdown.
                flush_on_shutdown: false,
                segment_bytes: 32 << 10,
                ..Default::default()
            },
            min_flush_bytes: 0,
            memory_budget: self.0.config.memory_budget,
            flush_op_backoff_max: Duration::from_secs(3),
            flush_abandon_after: Duration::from_secs(90),
            ..self.0.config.ingester.clone()
        }
    }

    /// Starts a new ingester. It registers, waits for all readers to discover it, and then joins the ring.
    pub async fn join(&self, name: &str) {
        trace_event!(self.0.trace, "{name} joins");
        self.register(name);
        self.restart(name).await;
        tokio::time::sleep(MAX_VIEW_DELAY + Duration::from_secs(1)).await;
        self.update_member(name, |m| m.is_on_ring = true);
        self.propagate_views();
    }

    /// Gracefully removes an ingester: it leaves the ring, flushes everything, and stops. Aborts if the
    /// ingester crashes in the meantime.
    pub async fn leave(&self, name: &str) {
        trace_event!(self.0.trace, "{name} leaves");
        self.remove_from_ring(name);
        // Wait until all distributors have the new view and in-flight pushes have completed.
        tokio::time::sleep(MAX_VIEW_DELAY + Duration::from_secs(12)).await;

        loop {
            if self.ingester(name).is_none() {
                return;
            }
            let flushed = self.flush(name).await;
            let Some(ingester) = self.ingester(name) else { return };
            if flushed.is_ok() && ingester.flush_progress().await.is_ok_and(|p| p.oldest_stamp.is_none()) {
                break;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }

        self.crash(name).await;
        self.deregister(name);
    }

    /// Removes an ingester's ring tokens. It keeps running and serving queries.
    pub fn remove_from_ring(&self, name: &str) {
        self.update_member(name, |m| m.is_on_ring = false);
        self.propagate_views();
    }

    pub(crate) fn register(&self, name: &str) {
        let member = Member {
            dir: empty_volume(),
            snapshot: None,
            registered_incarnation: None,
            guarantee: Guarantee::default(),
            zone: if self.0.config.has_zones { name[..1].to_owned() } else { String::new() },
            clock: self.0.clock.fork(),
            topology: empty_topology(self.0.config.replication_factor),
            running: None,
            is_starting: false,
            is_flushing: false,
            is_on_ring: false,
            is_disk_lost: false,
            start_count: 0,
        };
        self.0.members.lock().insert(name.to_owned(), member);
        self.propagate_views();
    }

    pub(crate) fn deregister(&self, name: &str) {
        trace_event!(self.0.trace, "{name} deregistered");
        self.0.members.lock().remove(name);
        self.propagate_views();
    }

    /// Publishes the current cluster view to each process after a random delay. A process with an empty view
    /// also gets it immediately.
    pub(crate) fn propagate_views(&self) {
        let any_dead = !self.dead().is_empty();
        for (name, topology) in self.topologies() {
            if topology.view().ingesters().is_empty() {
                topology.publish(self.view_for(&name));
            }

            let max_delay = if any_dead { MAX_VIEW_DELAY_AFTER_CRASH } else { MAX_VIEW_DELAY };
            let delay = rng::millis_between(10, max_delay.as_millis() as u64);
            let cluster = self.clone();
            self.0.tasks.spawn(async move {
                tokio::time::sleep(delay).await;
                let is_outdated = cluster.0.outdated.lock().contains(&name);
                if !is_outdated {
                    topology.publish(cluster.view_for(&name));
                }
            });
        }
    }
}

/// Clears [`Member::is_flushing`] on drop, including when the flush is cancelled.
struct FlushGuard<'a> {
    cluster: &'a Cluster,
    name: &'a str,
}

impl Drop for FlushGuard<'_> {
    fn drop(&mut self) {
        self.cluster.update_member(self.name, |m| m.is_flushing = false);
    }
}

/// Returns the ring tokens of an ingester, derived deterministically from its name.
pub(crate) fn tokens(name: &str) -> Vec<u32> {
    (0..TOKENS_PER_INGESTER).map(|n| xxh3_64(format!("{name}/{n}").as_bytes()) as u32).collect()
}

fn copy_volume(dir: &Path) -> TempDir {
    let copy = empty_volume();
    let entries = std::fs::read_dir(dir).expect("failed to list volume");
    for file in entries.flatten().filter(|entry| entry.path().is_file()) {
        std::fs::copy(file.path(), copy.path().join(file.file_name())).expect("failed to copy file");
    }
    copy
}

fn empty_volume() -> TempDir {
    tempfile::tempdir().expect("failed to create WAL directory")
}
