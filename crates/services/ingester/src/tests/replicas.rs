//! Replication tests: several ingesters share one in-memory table. No entry may be lost or released before it
//! is flushed, and without failures the table stores each entry exactly once.
//!
//! The replicas of each stream are ordered. The *primary* (position 0) flushes the stream at once. The others wait
//! a delay per position, and then *take over*: they flush the pushes that no block contains yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use skald_model::time::SECOND;
use skald_model::{Limits, PushStamp, TenantId, TimeRange};
use skald_rpc::Ingester as _;
use skald_rpc::ingester::IngesterPush;
use skald_rpc::ingester::WriteQuorum;
use skald_rpc::memory::QueryMemory;
use skald_rpc::tasks::StreamsTask;
use skald_runtime::Clock as _;
use skald_runtime::clock::ManualClock;
use tempfile::TempDir;
use tokio::sync::Notify;

use super::{Entry, Fault, MemoryTable, Node, START, config, memtable_entries};
use crate::Config;
use crate::query::MarkedMemtables;
use crate::takeover::{PositionFn, ReplicaOrder};
use crate::test_util::{TestEntry, batch, entries, tenant};

/// Replicates every stream to all members. The primary is the stream ID modulo the member count.
struct ModuloOrder {
    own_index: usize,
    members: usize,
}

impl ReplicaOrder for ModuloOrder {
    fn position_fn(&self, _: &TenantId) -> PositionFn {
        let own_index = self.own_index;
        let members = self.members;
        Box::new(move |stream| (own_index + members - stream.0 as usize % members) % members)
    }
}

struct Cluster {
    table: Arc<MemoryTable>,
    clock: ManualClock,
    dirs: Vec<TempDir>,
    nodes: Vec<Option<Node>>,
    sequence: u64,
    pushed: BTreeSet<Entry>,
    pace: ClockPace,
    writes_through: bool,
}

/// How the manual clock advances during a flush, in nanoseconds.
struct ClockPace {
    /// The advance per 5 ms of real time.
    step: i64,
    /// The maximum advance per flush. The takeover delay is 5 s per position.
    max_advance: i64,
}

/// Fast enough that a briefly delayed replica may have its streams taken over.
const FAST_CLOCK: ClockPace = ClockPace { step: SECOND / 4, max_advance: i64::MAX };
/// Gives primaries over a second to flush, and stops before position 2 can compete with position 1 for a takeover.
const SLOW_CLOCK: ClockPace = ClockPace { step: SECOND / 50, max_advance: 9 * SECOND };
/// No takeover occurs.
const FROZEN_CLOCK: ClockPace = ClockPace { step: 0, max_advance: 0 };

impl Cluster {
    async fn start(members: usize, pace: ClockPace) -> Self {
        let mut cluster = Self {
            pace,
            writes_through: false,
            table: Arc::default(),
            clock: ManualClock::new(START),
            dirs: (0..members).map(|_| tempfile::tempdir().unwrap()).collect(),
            nodes: (0..members).map(|_| None).collect(),
            sequence: 0,
            pushed: BTreeSet::new(),
        };
        for member in 0..members {
            cluster.restart(member).await;
        }
        cluster
    }

    async fn restart(&mut self, member: usize) {
        let config = Config {
            // Run housekeeping often. The manual clock determines when work is due.
            flush_interval: Duration::from_secs(1),
            ..config(self.dirs[member].path())
        };
        let replica_order: Arc<dyn ReplicaOrder> =
            Arc::new(ModuloOrder { own_index: member, members: self.nodes.len() });
        let clock = self.clock.clone();
        let limits = Limits::default();
        self.nodes[member] = Some(
            Node::start_with_replica_order(config, &self.table, limits, clock, Some(replica_order)).await,
        );
    }

    async fn crash(&mut self, member: usize) {
        if let Some(node) = self.nodes[member].take() {
            node.crash().await;
        }
    }

    /// Pushes to the live members among `targets` and records the entries as acknowledged.
    async fn push(&mut self, targets: &[usize], streams: &[(&str, &[TestEntry<'_>])]) {
        self.sequence += 1;
        let id = tenant("t");
        let second = self.clock.now() / SECOND;
        // All replicas receive the same push ID: an arbitrary distributor ID (`origin`) and a sequence
        // number.
        let stamp = PushStamp {
            origin: 9,
            sequence: self.sequence,
            second,
            partial: false,
            imported: false,
            is_history: false,
        };
        let batch = Arc::new(batch(&id, streams));
        self.pushed.extend(entries(&batch));
        for member in targets {
            let Some(node) = &self.nodes[*member] else { continue };
            let push = IngesterPush {
                tenant: id.clone(),
                stamp,
                batch: batch.clone().into(),
                write_through: self.writes_through,
                write_quorum: WriteQuorum::ONE,
                assumed_zone: String::new(),
            };
            node.ingester.push(push).await.unwrap().into_result().unwrap();
        }
    }

    /// Flushes `members` concurrently, retrying until all succeed, while advancing the clock.
    async fn flush(&self, members: &[usize]) {
        let nodes = members.iter().filter_map(|m| self.nodes[*m].as_ref());
        let flushes = nodes.map(|node| async move { while node.ingester.flush(None).await.is_err() {} });
        let end = self.clock.now().saturating_add(self.pace.max_advance);
        let advance_clock = async {
            loop {
                tokio::time::sleep(Duration::from_millis(5)).await;
                self.clock.set(end.min(self.clock.now() + self.pace.step));
            }
        };
        tokio::select! {
            _ = futures::future::join_all(flushes) => {}
            () = advance_clock => {}
        }
    }

    /// Counts each entry's copies in the table and in the memory of all live members, at one table version.
    async fn visible_counts(&self) -> BTreeMap<Entry, usize> {
        'retry: loop {
            let version = self.table.version(&tenant("t"));
            let mut seen: BTreeMap<Entry, usize> = BTreeMap::new();
            let mut add = |entries: Vec<Entry>| {
                for e in entries.into_iter() {
                    *seen.entry(e).or_default() += 1;
                }
            };
            add(self.table.entries_at(&tenant("t"), version));
            for node in self.nodes.iter().flatten() {
                match node.unflushed("t", version).await {
                    Some(unflushed) => add(unflushed),
                    None => continue 'retry,
                }
            }
            return seen;
        }
    }

    /// Returns the entries of `member` that a metric query counts beside table `version`.
    async fn counted(&self, member: usize, version: i64) -> Vec<Entry> {
        let core = &self.nodes[member].as_ref().unwrap().ingester.core;
        let marked = MarkedMemtables::load(core, &tenant("t"), version).await.unwrap();
        let mut reservation = QueryMemory::default().new_reservation();
        let memtables = marked.unflushed(u64::MAX, &mut reservation, |_| true).unwrap();
        memtables.iter().flat_map(|memtable| memtable_entries(memtable)).collect()
    }

    /// Returns the entries in the table, including duplicates.
    fn stored(&self) -> Vec<Entry> {
        let id: TenantId = tenant("t");
        self.table.entries_at(&id, self.table.version(&id))
    }

    async fn assert_all_visible(&self, context: &str) {
        let seen: BTreeSet<_> = self.visible_counts().await.into_keys().collect();
        assert_eq!(seen, self.pushed, "{context}");
    }

    async fn stop(mut self) {
        for member in 0..self.nodes.len() {
            self.crash(member).await;
        }
    }
}

const ALL: [usize; 3] = [0, 1, 2];
const STREAMS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Pushes one entry to each stream.
async fn push_to_all_streams(cluster: &mut Cluster, targets: &[usize], n: i64) {
    let line = format!("line {n}");
    let entry = [(START + n, line.as_str(), "")];
    let streams: Vec<_> = STREAMS.iter().map(|name| (*name, &entry[..])).collect();
    cluster.push(targets, &streams).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_replicas_flush_one_copy() {
    let mut cluster = Cluster::start(3, FROZEN_CLOCK).await;
    for n in 0..20 {
        push_to_all_streams(&mut cluster, &ALL, n).await;
    }
    cluster.assert_all_visible("in memory").await;
    cluster.flush(&ALL).await;
    assert_eq!(cluster.stored().len(), cluster.pushed.len(), "one copy");
    cluster.assert_all_visible("in the table").await;
    for node in cluster.nodes.iter().flatten() {
        assert_eq!(node.ingester.core.memory.used(), 0);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_take_over_from_crashed_primary() {
    let mut cluster = Cluster::start(3, SLOW_CLOCK).await;
    for n in 0..10 {
        push_to_all_streams(&mut cluster, &ALL, n).await;
    }
    cluster.crash(1).await;
    cluster.flush(&[0, 2]).await;
    assert_eq!(cluster.stored().len(), cluster.pushed.len());
    // The restarted member replays its WAL, finds all pushes in the table, and writes nothing.
    cluster.restart(1).await;
    cluster.assert_all_visible("after the restart").await;
    cluster.flush(&ALL).await;
    assert_eq!(cluster.stored().len(), cluster.pushed.len());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_flush_pushes_missed_by_primary() {
    let mut cluster = Cluster::start(3, SLOW_CLOCK).await;
    push_to_all_streams(&mut cluster, &ALL, 0).await;
    push_to_all_streams(&mut cluster, &[0, 2], 1).await;
    push_to_all_streams(&mut cluster, &[1, 2], 2).await;
    push_to_all_streams(&mut cluster, &[0, 1], 3).await;
    cluster.flush(&ALL).await;
    let stored: BTreeSet<_> = cluster.stored().into_iter().collect();
    assert_eq!(stored, cluster.pushed);
    assert_eq!(cluster.stored().len(), cluster.pushed.len(), "each push should be flushed by one replica");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_retains_entries_until_flushed() {
    let mut cluster = Cluster::start(3, FAST_CLOCK).await;
    push_to_all_streams(&mut cluster, &ALL, 0).await;
    // The clock is frozen, so no takeover occurs.
    let node = cluster.nodes[0].as_ref().unwrap();
    let core = node.ingester.core.clone();
    let tenant_state = core.get_or_create_tenant(&tenant("t"));
    core.seal_and_schedule(&tenant_state, crate::tenant::SealReason::Epoch);
    while cluster.table.version(&tenant("t")) < 0 {
        tokio::task::yield_now().await;
    }
    let written: BTreeSet<_> = cluster.stored().into_iter().collect();
    assert!(
        (1..STREAMS.len()).contains(&written.len()),
        "should flush only its primary streams: {written:?}"
    );
    cluster.crash(1).await;
    cluster.crash(2).await;
    cluster.assert_all_visible("with one surviving replica").await;
    // Eventually the flushed streams are served only from the table.
    loop {
        let seen = cluster.visible_counts().await;
        if seen.values().all(|n| *n == 1) {
            break;
        }
        tokio::task::yield_now().await;
    }
    cluster.stop().await;
}

/// A write-through push is acknowledged only once it is in the table, so the ingester flushes it without
/// waiting for the primary. Pushes that arrive during that flush are batched into the next block.
#[tokio::test(flavor = "multi_thread")]
async fn write_through_commits_before_acknowledging() {
    let cluster = Cluster::start(3, FAST_CLOCK).await;
    let node = cluster.nodes[0].as_ref().unwrap();
    let gate = Arc::new(Notify::new());
    *cluster.table.commit_gate.lock() = Some(gate.clone());
    let push = |n: i64| {
        let ingester = node.ingester.clone();
        let id = tenant("t");
        let line = format!("line {n}");
        let entry = [(START + n, line.as_str(), "")];
        let streams: Vec<_> = STREAMS.iter().map(|name| (*name, &entry[..])).collect();
        let batch = Arc::new(batch(&id, &streams));
        let second = START / SECOND;
        let stamp = PushStamp {
            origin: 9,
            sequence: n as u64,
            second,
            partial: false,
            imported: false,
            is_history: false,
        };
        // The clock is frozen, so no takeover occurs.
        tokio::spawn(async move {
            ingester
                .push(IngesterPush {
                    tenant: id,
                    stamp,
                    batch: batch.into(),
                    write_through: true,
                    write_quorum: WriteQuorum::ONE,
                    assumed_zone: String::new(),
                })
                .await?
                .into_result()
        })
    };
    let tenant_state = node.ingester.core.get_or_create_tenant(&tenant("t"));
    let mut pushes = vec![push(1)];
    while tenant_state.lock().sealed.last_lsn().is_none() {
        tokio::task::yield_now().await;
    }
    pushes.extend((2..=9).map(push));
    while tenant_state.write_through_waiters.lock().waiter_count() < 9 {
        tokio::task::yield_now().await;
    }
    assert!(pushes.iter().all(|p| !p.is_finished()) && cluster.stored().is_empty());
    *cluster.table.commit_gate.lock() = None;
    gate.notify_one();
    for pushed in pushes {
        pushed.await.unwrap().unwrap();
    }
    assert_eq!(cluster.stored().len(), 9 * STREAMS.len());
    // Versions start at 0, so version 1 is the second commit.
    assert_eq!(cluster.table.version(&tenant("t")), 1, "two blocks for nine pushes");
    cluster.stop().await;
}

/// Returns a cluster in which only the first member has sealed push 0, and written it as version 0.
async fn cluster_with_different_memtables() -> Cluster {
    let mut cluster = Cluster::start(3, FROZEN_CLOCK).await;
    push_to_all_streams(&mut cluster, &ALL, 0).await;
    cluster.assert_all_visible("before the flush").await;

    let core = &cluster.nodes[0].as_ref().unwrap().ingester.core;
    let state = core.get_or_create_tenant(&tenant("t"));
    state.wait_for_flush(core.begin_write_through(&state).unwrap()).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_seal_at_different_pushes_list_the_same_entries() {
    let mut cluster = cluster_with_different_memtables().await;
    push_to_all_streams(&mut cluster, &ALL, 1).await;

    let task =
        StreamsTask { tenant: tenant("t"), range: TimeRange::ALL, selectors: Arc::default(), removals: None };
    let mut listings = Vec::new();
    for node in cluster.nodes.iter().flatten() {
        listings.push(node.ingester.streams(task.clone(), 0).await.unwrap().streams);
    }
    assert_eq!(listings[0].len(), STREAMS.len());
    assert_eq!(listings[1], listings[0]);
    assert_eq!(listings[2], listings[0]);

    let expected: BTreeMap<_, _> = listings[0].iter().map(|stream| (stream.id, stream.digest)).collect();
    for node in cluster.nodes.iter().flatten() {
        let brief = node.ingester.digests(task.clone(), 0).await.unwrap().streams;
        assert_eq!(BTreeMap::from_iter(brief.iter().map(|stream| (stream.id, stream.digest))), expected);
    }

    let before_flush = cluster.counted(1, -1).await;
    assert_eq!(BTreeSet::from_iter(before_flush), cluster.pushed);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flushed_entry_is_visible_if_pushed_again() {
    let mut cluster = cluster_with_different_memtables().await;
    assert_eq!(cluster.counted(1, 0).await, []);

    cluster.clock.set(START + SECOND);
    push_to_all_streams(&mut cluster, &ALL, 0).await;
    assert_eq!(cluster.counted(1, 0).await.len(), STREAMS.len());
    cluster.stop().await;
}

/// Returns a cluster whose first member has written version 0 through, and then rejected a query.
async fn cluster_after_rejection() -> Cluster {
    let mut cluster = Cluster::start(3, FROZEN_CLOCK).await;
    cluster.writes_through = true;
    push_to_all_streams(&mut cluster, &[0], 0).await;
    assert_eq!(cluster.nodes[0].as_ref().unwrap().unflushed("t", -1).await, None);
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_query_outlasts_later_flushes() {
    let mut cluster = cluster_after_rejection().await;
    push_to_all_streams(&mut cluster, &[0], 1).await;
    // Each replica flushes a part of this push.
    cluster.writes_through = false;
    push_to_all_streams(&mut cluster, &[0, 1, 2], 2).await;
    cluster.flush(&[0, 1, 2]).await;

    let node = cluster.nodes[0].as_ref().unwrap();
    let latest = cluster.table.version(&tenant("t"));
    for version in 0..latest {
        let mut visible = BTreeSet::from_iter(cluster.table.entries_at(&tenant("t"), version));
        visible.extend(node.unflushed("t", version).await.expect("the version is still readable"));
        assert_eq!(visible, cluster.pushed, "version {version}");
    }
    assert_eq!(node.unflushed("t", latest).await, Some(Vec::new()));

    cluster.clock.set(START + 60 * SECOND);
    crate::housekeeping::tick(node.ingester.core.clone()).await;
    assert_eq!(node.ingester.core.memory.used(), 0);
    assert_eq!(node.unflushed("t", 1).await, None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lingering_entries_yield_to_push() {
    let mut cluster = cluster_after_rejection().await;
    push_to_all_streams(&mut cluster, &[0], 1).await;

    let memory = &cluster.nodes[0].as_ref().unwrap().ingester.core.memory;
    let _rest = memory.try_reserve(memory.total() - memory.used()).unwrap();
    push_to_all_streams(&mut cluster, &[0], 2).await;
    cluster.assert_all_visible("after the release").await;
    cluster.stop().await;
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]

    /// Pushes reach any two or three of the three members, commits fail or lose their responses, and members
    /// crash and restart. Queries must always see every entry, and the table must eventually contain all of
    /// them.
    #[test]
    fn no_data_loss_under_random_faults_and_crashes(
        steps in proptest::collection::vec((0u8..8, 0usize..3, proptest::sample::subsequence(vec![0usize, 1, 2, 3, 4], 1..4)), 5..25),
        faults in proptest::collection::vec(prop_oneof![Just(Fault::Rejected), Just(Fault::LostResponse)], 0..4),
    ) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(async {
            let mut cluster = Cluster::start(3, FAST_CLOCK).await;
            for (n, (action, member, streams)) in steps.into_iter().enumerate() {
                // 0 to 2: push to all but `member`; 3 and 4: push to all; 5: flush; 6: crash or restart; 7:
                // inject commit faults.
                match action {
                    0..=4 => {
                        let line = format!("line {n}");
                        // Every push also repeats an earlier entry.
                        let entry = [(START + n as i64 / 2, line.as_str(), ""), (START, "again", "")];
                        let streams: Vec<_> = streams.iter().map(|s| (STREAMS[*s], &entry[..])).collect();
                        // An acknowledgment needs a quorum of two live members.
                        let targets: Vec<usize> =
                            if action < 3 { ALL.into_iter().filter(|m| *m != member).collect() } else { ALL.to_vec() };
                        let dead = targets.iter().filter(|m| cluster.nodes[**m].is_none()).count();
                        if targets.len() - dead < 2 {
                            continue;
                        }
                        cluster.push(&targets, &streams).await;
                    }
                    5 => cluster.flush(&[member]).await,
                    6 => {
                        let dead = (0..3).find(|m| cluster.nodes[*m].is_none());
                        match dead {
                            Some(dead) => cluster.restart(dead).await,
                            None => cluster.crash(member).await,
                        }
                    }
                    _ => cluster.table.inject_faults(faults.iter().copied()),
                }
                cluster.assert_all_visible(&format!("after step {n}")).await;
            }
            for member in ALL {
                if cluster.nodes[member].is_none() {
                    cluster.restart(member).await;
                }
            }
            cluster.flush(&ALL).await;
            let stored: BTreeSet<_> = cluster.stored().into_iter().collect();
            assert_eq!(stored, cluster.pushed);
            cluster.stop().await;
        });
    }
}
