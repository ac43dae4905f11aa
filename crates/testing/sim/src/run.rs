//! A randomized simulation run: the seed determines the client workload and the fault schedule.

use std::time::Duration;

use futures::future::join_all;
use skald_model::{Direction, Kind, Result};
use skald_rpc::Ingester as _;

use crate::cluster::{Cluster, ClusterConfig};
use crate::compaction::{SLICE_DURATION, push_list_retention};
use crate::history::{APPS, Entry};
use crate::invariants::{
    Violation, check_deduplicated, check_deletes_applied, check_durability, check_memory_bound,
    check_parquet_readable, check_written_once,
};
use crate::network::NetworkFaults;
use crate::trace::trace_event;
use crate::{NO_LIMIT, QueryCounts, TraceDigest, Volume, rng, simulate};

const SECOND: i64 = 1_000_000_000;
/// One minute before midnight UTC, so that a run crosses a day boundary.
const NEARLY_MIDNIGHT: i64 = (1_768_608_000 - 60) * SECOND;
/// Each step of the workload draws a random number that selects an action. Numbers from this value up to
/// [`FIRST_DELETE_ACTION`] start a compaction.
const FIRST_COMPACTION_ACTION: u64 = 112;
/// Numbers from this value upward submit a delete request.
const FIRST_DELETE_ACTION: u64 = 119;
/// Simulated time after which a run is considered hung.
const RUN_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

/// The initial ingesters of clusters with zones. The first letter of a name is the zone, and `d` may join later.
const ZONE_LAYOUTS: [&[&str]; 4] = [
    &["a1", "a2", "b1", "b2", "c1", "c2"],
    &["a1", "a2", "b1", "c1", "e1"],
    &["a1", "a2", "b1"],
    &["a1", "a2", "a3"],
];

/// The outcome of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Invariant violations, in order of detection.
    pub violations: Vec<String>,
    /// Identifies the event trace. The same seed must produce the same digest.
    pub trace_digest: TraceDigest,
    /// The most recent trace events, oldest first.
    pub trace_tail: Vec<String>,
    /// The number of acknowledged entries.
    pub acknowledged: usize,
    /// The numbers of successful and failed queries.
    pub queries: QueryCounts,
}

/// Runs the simulation for `seed`. If `print_events` is set, prints the trace to standard error.
pub fn run(seed: u64, print_events: bool) -> Outcome {
    simulate(seed, || async move {
        let profile = RunProfile::random();
        let config = ClusterConfig { print_events, ..profile.cluster_config() };
        let cluster = Box::pin(Cluster::start(config)).await;
        trace_event!(cluster.0.trace, "{profile:?}");
        if profile.clock_skew {
            cluster.0.history.lock().allow_clock_skew();
        }

        let driver = Driver { cluster: cluster.clone(), profile };
        let workload = Box::pin(async {
            driver.run_workload().await;
            driver.quiesce_and_check().await;
        });
        if tokio::time::timeout(RUN_TIMEOUT, workload).await.is_err() {
            cluster.check(Err(Violation::Liveness("cluster did not quiesce".to_owned())));
        }

        let outcome = Outcome {
            violations: cluster.violations(),
            trace_digest: cluster.0.trace.digest(),
            trace_tail: cluster.0.trace.tail(),
            acknowledged: cluster.history().acknowledged().len(),
            queries: cluster.query_counts(),
        };
        for name in cluster.running() {
            cluster.crash(&name).await;
        }
        outcome
    })
}

/// Run parameters, drawn from the seed.
#[derive(Clone, Copy, Debug)]
struct RunProfile {
    start: i64,
    memory_budget: u64,
    steps: u64,
    /// The number of replicas per stream, and without zones also the initial number of ingesters. If only one ingester
    /// remains, it commits each push to the table before acknowledging it (write-through).
    replication_factor: usize,
    /// One of [`ZONE_LAYOUTS`], or `None` for a cluster without zones.
    zones: Option<&'static [&'static str]>,
    /// Whether fault injection is off. The table must then hold exactly one copy of each entry.
    is_fault_free: bool,
    /// Whether an ingester may lose its disk for good, and whether two may return with empty ones.
    disk_loss: bool,
    /// Whether clocks may be skewed, and jump in both directions.
    clock_skew: bool,
    /// Whether processes restart with other replication factors. No volume is lost then, because it could hold the
    /// only copy of an entry.
    factor_changes: bool,
}

impl RunProfile {
    fn random() -> Self {
        Self {
            start: if rng::chance(0.25) { NEARLY_MIDNIGHT } else { ClusterConfig::default().start },
            memory_budget: if rng::chance(0.15) { 64 << 10 } else { 8 << 20 },
            steps: 25 + rng::below(35),
            replication_factor: if rng::chance(0.3) { 2 } else { 3 },
            zones: rng::chance(0.4).then(|| ZONE_LAYOUTS[rng::index(ZONE_LAYOUTS.len())]),
            is_fault_free: rng::chance(0.12),
            disk_loss: rng::chance(0.3),
            clock_skew: rng::chance(0.4),
            factor_changes: rng::chance(0.25),
        }
    }

    fn cluster_config(&self) -> ClusterConfig {
        let defaults = ClusterConfig::default();
        ClusterConfig {
            start: self.start,
            memory_budget: self.memory_budget,
            ingesters: self.zones.unwrap_or(&defaults.ingesters[..self.replication_factor]).to_vec(),
            has_zones: self.zones.is_some(),
            replication_factor: self.replication_factor,
            slow_put_probability: if self.is_fault_free { 0.0 } else { 0.02 },
            ..defaults
        }
    }
}

/// The membership changes so far. A run adds at most one ingester, and removes at most one ingester or two volumes.
#[derive(Default)]
struct MembershipChanges {
    has_joined: bool,
    /// Whether an ingester has left gracefully, or a volume was lost or replaced.
    has_removed: bool,
    has_lost_volume: bool,
}

impl MembershipChanges {
    fn record_lost_volume(&mut self) {
        self.has_lost_volume = true;
        self.has_removed = true;
    }
}

/// Generates the workload and injects faults.
struct Driver {
    cluster: Cluster,
    profile: RunProfile,
}

impl Driver {
    async fn run_workload(&self) {
        if self.profile.clock_skew && !self.profile.is_fault_free {
            self.skew_clocks();
        }

        let mut changes = MembershipChanges::default();
        for _ in 0..self.profile.steps {
            let delay = if rng::chance(0.12) {
                rng::millis_between(15_000, 40_000)
            } else {
                rng::millis_between(20, 2500)
            };
            tokio::time::sleep(delay).await;

            self.perform(self.draw_action(), &mut changes).await;
            self.check_memory(self.profile.memory_budget);
            self.cluster.record_unrecoverable_wals().await;
        }
    }

    /// Draws the number of the next action. A fault-free run has only pushes, queries, and compactions in
    /// place of forced flushes.
    fn draw_action(&self) -> u64 {
        if !self.profile.is_fault_free {
            return rng::below(122);
        }
        match rng::below(70) {
            push_or_query @ 0..=65 => push_or_query,
            _ => FIRST_COMPACTION_ACTION,
        }
    }

    /// Performs or spawns an action. The width of each range is the action's weight.
    async fn perform(&self, action: u64, changes: &mut MembershipChanges) {
        let Self { cluster, profile } = self;
        let changes_factors = profile.factor_changes && !profile.is_fault_free;

        match action {
            0..=9 | 110..=111 if changes_factors => self.change_factor(),
            10..=15 if profile.zones.is_some() && !profile.is_fault_free => self.split_off_zone(),
            0..=43 => self.spawn_push(),
            74..=76 if profile.disk_loss && !changes_factors => self.empty_two_volumes(changes).await,
            44..=58 => self.spawn(random_query),
            59..=65 => self.spawn(|cluster| async move { cluster.count().await }),
            66..=69 => {
                self.spawn_on_random(
                    cluster.running(),
                    |cluster, name| async move { cluster.flush(&name).await },
                );
            }
            70..=76 => self.crash_ingester().await,
            77..=84 => self.spawn_on_random(cluster.restartable(), |cluster, name| async move {
                cluster.restart(&name).await;
            }),
            85..=87 => self.partition_ingester(),
            88..=92 => cluster.heal(),
            93..=95 => self.spawn_on_random(cluster.running(), freeze_temporarily),
            96..=98 => cluster.set_store_faults(true),
            99..=101 => cluster.set_store_faults(false),
            102..=103 => cluster.set_network_faults(random_network_faults()),
            104..=105 if profile.clock_skew => self.skew_clocks(),
            106..=107 => self.add_ingester(changes),
            108..=109 => self.remove_ingester(changes),
            110 if profile.disk_loss => self.lose_disk(changes).await,
            111 => self.replace_volume(changes).await,
            FIRST_DELETE_ACTION.. => self.spawn(random_delete),
            FIRST_COMPACTION_ACTION.. => self.spawn(random_compaction),
            _ => {}
        }
    }

    /// Crashes a random ingester, though rarely while another is down.
    async fn crash_ingester(&self) {
        let Some(name) = choose(self.cluster.running()) else { return };
        if self.cluster.dead().is_empty() || rng::chance(0.15) {
            self.cluster.crash(&name).await;
        }
    }

    fn partition_ingester(&self) {
        let caller = ["distributor-0", "distributor-1", "reader"][rng::index(3)];
        if let Some(name) = choose(self.cluster.running()) {
            if rng::chance(0.3) {
                self.cluster.drop_responses(caller, &name);
            } else {
                self.cluster.partition(caller, &name);
            }
        }
    }

    /// Cuts off the first two ingesters, which share a zone, with a distributor.
    fn split_off_zone(&self) {
        self.cluster.split(&["a1", "a2", "distributor-1"]);
    }

    fn add_ingester(&self, changes: &mut MembershipChanges) {
        if changes.has_joined {
            return;
        }
        changes.has_joined = true;
        self.spawn(|cluster| async move { cluster.join("d").await });
    }

    fn remove_ingester(&self, changes: &mut MembershipChanges) {
        if changes.has_removed || !self.has_spare_ingester() {
            return;
        }
        changes.has_removed = true;
        self.spawn_on_random(self.cluster.on_ring(), |cluster, name| async move {
            cluster.leave(&name).await;
        });
    }

    async fn lose_disk(&self, changes: &mut MembershipChanges) {
        if changes.has_lost_volume || !self.has_spare_ingester() {
            return;
        }
        if let Some(name) = choose(self.cluster.running())
            && !changes.has_removed
        {
            changes.record_lost_volume();
            self.cluster.lose_disk(&name).await;
        }
    }

    async fn replace_volume(&self, changes: &mut MembershipChanges) {
        if changes.has_removed {
            return;
        }
        let Some(name) = choose(self.cluster.running()) else { return };

        changes.record_lost_volume();
        let volume = if rng::chance(0.5) { Volume::Empty } else { Volume::Snapshot };
        self.cluster.replace_volume(&name, volume).await;
        self.spawn(|cluster| async move { cluster.restart(&name).await });
    }

    /// Restarts two ingesters with empty volumes, after a push that reaches only them.
    async fn empty_two_volumes(&self, changes: &mut MembershipChanges) {
        if changes.has_removed {
            return;
        }

        changes.record_lost_volume();
        let mut names = rng::shuffled(self.cluster.running());
        for spared in names.split_off(names.len().min(2)) {
            self.cluster.partition("distributor-0", &spared);
        }
        // Like any other push, this one may fail.
        let _ = self.cluster.push(0, &self.cluster.entry_per_app()).await;

        for name in names {
            self.cluster.replace_volume(&name, Volume::Empty).await;
            self.spawn(|cluster| async move { cluster.restart(&name).await });
        }
    }

    fn has_spare_ingester(&self) -> bool {
        self.cluster.on_ring().len() > self.profile.replication_factor
    }

    /// Restarts a random process with a random replication factor.
    fn change_factor(&self) {
        let processes = self.cluster.topologies().into_iter().map(|(name, _)| name).collect();
        let factor = 1 + rng::index(3);
        self.spawn_on_random(processes, |cluster, name| async move {
            cluster.set_replication_factor(&name, factor).await;
        });
    }

    /// Gives each process its own skew, so that any two differ by less than the flush interval.
    fn skew_clocks(&self) {
        let cluster = &self.cluster;
        let mut clocks: Vec<_> =
            cluster.0.members.lock().values().map(|member| member.clock.clone()).collect();
        clocks.extend(
            [cluster.distributor_clock(0), cluster.distributor_clock(1), cluster.deletes_clock()]
                .map(Clone::clone),
        );

        for (index, clock) in clocks.iter().enumerate() {
            let skew = rng::below(28 * SECOND as u64) as i64 - 14 * SECOND;
            trace_event!(cluster.0.trace, "skew clock {index} by {} ms", skew / 1_000_000);
            clock.set_skew(skew);
        }
    }

    /// Spawns a client and discards its result. Operations may fail under faults, and the cluster itself
    /// records an unexpected query error as a violation.
    fn spawn<F: Future<Output: Send> + Send + 'static>(&self, action: impl FnOnce(Cluster) -> F) {
        self.cluster.0.clients.spawn(action(self.cluster.clone()));
    }

    fn spawn_on_random<F: Future<Output: Send> + Send + 'static>(
        &self,
        names: Vec<String>,
        action: impl FnOnce(Cluster, String) -> F,
    ) {
        if let Some(name) = choose(names) {
            self.spawn(|cluster| action(cluster, name));
        }
    }

    /// Spawns a client that pushes random entries, with up to three attempts.
    fn spawn_push(&self) {
        let entries = self.choose_entries();
        let distributor = rng::index(2);
        self.spawn(|cluster| async move {
            for _ in 0..3 {
                match cluster.push(distributor, &entries).await {
                    Err(e) if e.kind != Kind::InvalidArgument => {
                        tokio::time::sleep(rng::millis_between(100, 3000)).await;
                    }
                    _ => break,
                }
            }
        });
    }

    fn choose_entries(&self) -> Vec<Entry> {
        let mut entries = Vec::new();
        for app in rng::shuffled((0..APPS.len()).collect()).into_iter().take(1 + rng::index(4)) {
            entries.extend(self.cluster.new_entries(app, 1 + rng::index(3)));
            if !self.profile.is_fault_free && rng::chance(0.1) {
                // Add a late entry, which ingesters that hold newer entries may reject as too far out of
                // order. Normally one replica flushes a push and records its ID in the block, so that the
                // others skip it. The ID of a partially accepted push is not recorded, so every replica
                // flushes its own copy.
                let lateness = rng::below(200) as i64 * SECOND;
                entries.push(self.cluster.new_entry_at(app, self.cluster.now() - lateness));
            }
        }

        // Send an existing entry again, as a retrying client would.
        if !self.profile.is_fault_free && rng::chance(0.2) {
            let history = self.cluster.history();
            let records = history.entries();
            entries.push(records[rng::index(records.len())].entry);
            entries.dedup();
        }
        entries
    }

    fn check_memory(&self, limit_bytes: u64) {
        for name in self.cluster.running() {
            if let Some(used) = self.cluster.gauge(&name, "skald_ingester_memory_bytes") {
                self.cluster.check(check_memory_bound(&name, used as u64, limit_bytes));
            }
        }
    }

    /// Stops fault injection, waits for the cluster to quiesce, and checks the final invariants.
    async fn quiesce_and_check(&self) {
        let cluster = &self.cluster;
        trace_event!(cluster.0.trace, "quiescing");
        cluster.set_store_faults(false);
        cluster.heal();
        cluster.0.clients.close();
        cluster.0.clients.wait().await;
        cluster.heal();

        for name in cluster.restartable() {
            cluster.restart(&name).await;
        }
        // Wait for the restarts to reach every process's view of the cluster.
        tokio::time::sleep(Duration::from_secs(15)).await;
        if self.profile.disk_loss {
            // Only then can a loss be recorded, which must reach the views too.
            tokio::time::sleep(Duration::from_secs(15)).await;
        }
        self.check_queries_succeed("after recovery").await;

        self.flush_all().await;
        // Wait for housekeeping to release lingering entries and to update the memory gauge. A slow store can delay
        // it by several seconds.
        tokio::time::sleep(Duration::from_secs(25)).await;
        self.check_memory(0);
        self.check_queries_succeed("after the final flush").await;

        for period in cluster.lost_periods() {
            cluster.0.history.lock().allow_loss(period);
        }

        let stored = cluster.read_table().await;
        let history = cluster.history();
        cluster.check(check_parquet_readable(&history, &stored));
        let stored = stored.unwrap_or_default();
        cluster.check(check_durability(&history, &stored));
        if self.profile.is_fault_free {
            cluster.check(check_written_once(&history, &stored));
        }
        self.compact_all().await;
    }

    /// Compacts the whole table, and checks that duplicates and deleted entries are removed regardless of
    /// earlier faults.
    async fn compact_all(&self) {
        let cluster = &self.cluster;
        for _ in 0..2 {
            // Wait for the current compaction time window to close, and for blocks to become mergeable.
            tokio::time::sleep(push_list_retention() + SLICE_DURATION).await;
            if !cluster.compact("compactor-0", push_list_retention(), RUN_TIMEOUT).await {
                self.report_stall("compaction failed without injected faults");
            }
        }

        let stored = cluster.read_table().await;
        let history = cluster.history();
        cluster.check(check_parquet_readable(&history, &stored));
        let stored = stored.unwrap_or_default();
        cluster.check(check_durability(&history, &stored));
        cluster.check(check_deduplicated(&stored));
        cluster.check(check_deletes_applied(&history, &stored));
    }

    async fn check_queries_succeed(&self, phase: &str) {
        if let Err(error) = self.cluster.query(Direction::Forward, NO_LIMIT).await {
            self.report_stall(format!("log query failed {phase}: {error}"));
        }
        if let Err(error) = self.cluster.count().await {
            self.report_stall(format!("metric query failed {phase}: {error}"));
        }
    }

    async fn flush_all(&self) {
        for _ in 0..20 {
            let names = self.cluster.running();
            let flushed = join_all(names.iter().map(|name| self.cluster.flush(name))).await;
            let mut has_unflushed = false;
            for name in &names {
                let Some(ingester) = self.cluster.ingester(name) else { continue };
                // `oldest_stamp` is the receive time of the oldest unflushed push, if there is one.
                has_unflushed |= ingester.flush_progress().await.is_ok_and(|p| p.oldest_stamp.is_some());
            }

            if flushed.iter().all(Result::is_ok) && !has_unflushed {
                return;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        self.report_stall("flushes did not complete without injected faults");
    }

    fn report_stall(&self, detail: impl Into<String>) {
        self.cluster.check(Err(Violation::Liveness(detail.into())));
    }
}

async fn random_query(cluster: Cluster) -> Result<Vec<Entry>> {
    let direction = if rng::chance(0.5) { Direction::Forward } else { Direction::Backward };
    let limit = if rng::chance(0.3) { 1 + rng::below(20) as usize } else { NO_LIMIT };
    cluster.query(direction, limit).await
}

/// Submits a delete request. If it fails, its effect on the entries is indeterminate.
async fn random_delete(cluster: Cluster) -> Result<()> {
    if rng::chance(0.3) {
        // This request makes compactors scan every block, but matches nothing.
        cluster.delete("{app=~\".+\"} |= \"no line has this\"").await?;
        return Ok(());
    }

    let deleted = cluster.delete_app(rng::index(APPS.len())).await?;
    // Push some of the deleted entries again. The new copies must survive the delete.
    let newest = &deleted[deleted.len().saturating_sub(3)..];
    if !newest.is_empty() && rng::chance(0.7) {
        cluster.push(rng::index(2), newest).await?;
    }
    Ok(())
}

async fn random_compaction(cluster: Cluster) {
    let name = ["compactor-0", "compactor-1"][rng::index(2)];
    let timeout = if rng::chance(0.5) { rng::millis_between(50, 3000) } else { RUN_TIMEOUT };
    cluster.compact(name, push_list_retention(), timeout).await;
}

async fn freeze_temporarily(cluster: Cluster, name: String) {
    cluster.freeze(&name, true);
    tokio::time::sleep(rng::millis_between(500, 20_000)).await;
    cluster.freeze(&name, false);
}

fn random_network_faults() -> NetworkFaults {
    NetworkFaults {
        request_loss: rng::below(15) as f64 / 100.0,
        response_loss: rng::below(15) as f64 / 100.0,
        slow_calls: rng::below(20) as f64 / 100.0,
    }
}

/// Picks a random name, or `None` if `names` is empty.
fn choose(mut names: Vec<String>) -> Option<String> {
    (!names.is_empty()).then(|| names.swap_remove(rng::index(names.len())))
}
