//! Tests for quorum replication, hedging and write-through, using fake ingesters.
//!
//! The replication factor is 3 unless a test builds its own view of the cluster, so a quorum is 2. The number
//! passed to `Cluster::new` is the number of zones, and the number passed to `push` is the number of streams,
//! each of which has one line.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use async_trait::async_trait;
use parking_lot::Mutex;
use proptest::prelude::*;
use skald_cluster::ring::{RingMember, generate_tokens};
use skald_model::batch::{BatchStream, EntryRef};
use skald_model::{GroupVolume, Kind, Labels, StreamId};
use skald_rpc::ingester::{FlushProgress, IngesterStreams, MemorySource, ReceiveTimes};
use skald_rpc::tail::{TailStream, TailTask};
use skald_rpc::tasks::{
    EntryKey, EntryKeysTask, LogResult, LogTask, MetricResult, MetricTask, StreamsTask, VolumesTask,
};
use skald_rpc::{DiscardReason, Ingester};

use tokio::sync::Semaphore;

use super::*;

/// How a [`FakeIngester`] handles a push.
#[derive(Clone, Debug, Default)]
enum Behavior {
    #[default]
    Stores,
    /// Rejects the lines that end in one of these digits, and stores the others.
    Rejects(DiscardReason, String),
    Fails(Error),
    /// Fails this many times, then stores.
    FailsTimes(usize),
    /// Blocks until `gate` has a permit, then stores.
    Blocks,
}

/// An ingester that records the distinct lines it receives.
struct FakeIngester {
    behavior: Behavior,
    push_count: Mutex<usize>,
    gate: Semaphore,
    lines: Mutex<BTreeSet<String>>,
    /// Lines received in write-through requests.
    flushed: Mutex<BTreeSet<String>>,
}

#[async_trait]
impl Ingester for FakeIngester {
    async fn push(&self, push: IngesterPush) -> Result<Rejections> {
        let count = {
            let mut pushes = self.push_count.lock();
            *pushes += 1;
            *pushes
        };
        match &self.behavior {
            Behavior::Stores | Behavior::Rejects(..) => {}
            Behavior::Fails(e) => return Err(e.clone()),
            Behavior::FailsTimes(times) if count <= *times => return Err(Error::unavailable("starting")),
            Behavior::FailsTimes(_) => {}
            Behavior::Blocks => self.gate.acquire().await.unwrap().forget(),
        }
        let batch = push.batch.decompress().unwrap();
        let entries = &batch.entries;
        let lines = batch.streams.iter().flat_map(|s| batch.stream_entries(s));
        let mut lines: Vec<_> =
            lines.map(|e| String::from_utf8_lossy(entries.line(e)).into_owned()).collect();
        let mut rejections = Rejections::default();
        if let Behavior::Rejects(reason, digits) = &self.behavior {
            let is_rejected = |line: &String| line.ends_with(|digit| digits.contains(digit));
            (0..lines.len())
                .filter(|i| is_rejected(&lines[*i]))
                .for_each(|i| rejections.reject(i..i + 1, *reason));
            rejections.set_error(Error::invalid("entry too far behind"));
            lines.retain(|line| !is_rejected(line));
        }
        if push.write_through {
            self.flushed.lock().extend(lines.iter().cloned());
        }
        self.lines.lock().extend(lines);
        Ok(rejections)
    }
    async fn query_logs(&self, _: LogTask, _: i64, _: Arc<HashSet<StreamId>>) -> Result<LogResult> {
        Ok(LogResult::default())
    }
    async fn query_metric(&self, _: MetricTask, _: MemorySource) -> Result<MetricResult> {
        Ok(MetricResult::default())
    }
    async fn streams(&self, _: StreamsTask, _: i64) -> Result<IngesterStreams> {
        Ok(IngesterStreams::default())
    }
    async fn entry_keys(&self, _: EntryKeysTask, _: i64, _: u64) -> Result<Vec<EntryKey>> {
        Err(Error::internal("unexpected call"))
    }
    async fn fence(&self, _: TenantId, _: Option<i64>) -> Result<ReceiveTimes> {
        Ok(ReceiveTimes::default())
    }

    async fn flush_progress(&self) -> Result<FlushProgress> {
        Err(Error::internal("unexpected call"))
    }
    async fn tail(&self, _: TailTask) -> Result<TailStream> {
        Err(Error::internal("unexpected call"))
    }
    async fn volumes(&self, _: VolumesTask, _: i64, _: Arc<HashSet<StreamId>>) -> Result<Vec<GroupVolume>> {
        Ok(vec![])
    }
    async fn flush(&self, _: Option<TenantId>) -> Result<()> {
        Ok(())
    }
}

fn batch(streams: usize) -> Batch {
    let tenant = TenantId::new("t").unwrap();
    let mut out = Batch::default();
    let mut body = Vec::new();
    for i in 0..streams {
        let line = format!("line {i}");
        let labels = Labels::from_pairs([("app", line.as_str())]);
        let id = StreamId::new(&tenant, labels.as_ref());
        out.streams.push(BatchStream { id, labels, entries: i as u32..i as u32 + 1 });
        let timestamp = i as i64;
        let line_start = body.len() as u32;
        let line_len = line.len() as u32;
        let entry = EntryRef { timestamp, line_start, line_len, metadata_start: 0, metadata_len: 0 };
        out.entries.refs.push(entry);
        body.extend_from_slice(line.as_bytes());
    }
    out.entries.body = body.into();
    out
}

struct Cluster {
    ingesters: Vec<Arc<FakeIngester>>,
    view: Arc<View>,
    replicator: Replicator,
}

impl Cluster {
    /// Creates one ingester per behavior, spread round-robin over `zones` zones (0 disables zones).
    fn new(behaviors: &[Behavior], zones: usize) -> Self {
        let fake = |behavior: &Behavior| FakeIngester {
            behavior: behavior.clone(),
            push_count: Mutex::new(0),
            gate: Semaphore::new(0),
            lines: Mutex::default(),
            flushed: Mutex::default(),
        };
        let ingesters: Vec<_> = behaviors.iter().map(|behavior| Arc::new(fake(behavior))).collect();
        let members = ingesters.iter().enumerate().map(|(i, f)| {
            let name = format!("ingester-{i}");
            let zone = if zones > 0 { format!("zone-{}", i % zones) } else { String::new() };
            let tokens = generate_tokens(&name, 64);
            (RingMember { name, zone, tokens }, f.clone() as Arc<dyn Ingester>)
        });
        let view = Arc::new(View::new(members.collect(), vec![], 3));
        Self { ingesters, view, replicator: replicator(&Config::default()) }
    }

    fn without_write_through(behaviors: &[Behavior], zones: usize) -> Self {
        let config = Config { write_through: false, ..Config::default() };
        Self { replicator: replicator(&config), ..Self::new(behaviors, zones) }
    }

    /// Returns the number of lines that each ingester wrote through.
    fn flushed_counts(&self) -> Vec<usize> {
        self.ingesters.iter().map(|f| f.flushed.lock().len()).collect()
    }

    async fn push(&self, streams: usize) -> Result<()> {
        self.push_with_shard_size(streams, 0).await?.into_result()
    }

    async fn push_with_shard_size(&self, streams: usize, shard_size: usize) -> Result<Rejections> {
        let tenant = TenantId::new("t").unwrap();
        self.replicator
            .replicate(&self.view, &tenant, PushStamp::default(), Arc::new(batch(streams)), shard_size)
            .await
    }

    /// Returns, for each line, the number of ingesters that store it.
    fn replica_counts(&self) -> BTreeMap<String, usize> {
        let mut copies = BTreeMap::new();
        for line in self.ingesters.iter().flat_map(|f| f.lines.lock().clone()) {
            *copies.entry(line).or_default() += 1;
        }
        copies
    }

    fn push_counts(&self) -> Vec<usize> {
        self.ingesters.iter().map(|f| *f.push_count.lock()).collect()
    }
}

fn replicator(config: &Config) -> Replicator {
    let metrics = crate::metrics::Metrics::new(&prometheus::Registry::new()).unwrap();
    Replicator::new(config, Arc::new(WorkPool::new(1)), metrics.replication)
}

fn replicator_with_budget(max_background_bytes: usize) -> Replicator {
    replicator(&Config { max_background_bytes, ..Config::default() })
}

fn down() -> Behavior {
    Behavior::Fails(Error::unavailable("down"))
}

fn rejects() -> Behavior {
    Behavior::Rejects(DiscardReason::TooFarBehind, "0".to_owned())
}

#[tokio::test]
async fn sends_each_stream_to_all_replicas() {
    let cluster = Cluster::new(&[(); 5].map(|()| Behavior::Stores), 0);
    cluster.push(40).await.unwrap();
    cluster.replicator.shutdown().await;
    let copies = cluster.replica_counts();
    assert_eq!(copies.len(), 40);
    assert!(copies.values().all(|n| *n == 3));
}

#[tokio::test(start_paused = true)]
async fn requires_quorum_and_names_failed_ingester() {
    Cluster::new(&[Behavior::Stores, Behavior::Stores, down()], 0).push(4).await.unwrap();
    let cluster = Cluster::without_write_through(&[Behavior::Stores, down(), down()], 0);
    let e = cluster.push(4).await.unwrap_err();
    assert_eq!(e.kind, Kind::Unavailable);
    assert!(e.message.starts_with("ingester-"), "{e}");
    let counts = cluster.push_counts();
    assert!(counts[1..].iter().all(|n| (3..=6).contains(n)), "expected retries, got {counts:?}");
}

/// An ingester has no ring tokens while it is joining, and must not receive pushes yet. Query frontends may
/// not have discovered it, so they would miss its entries.
#[tokio::test]
async fn skips_sole_ingester_while_joining() {
    let mut cluster = Cluster::new(&[Behavior::Stores], 0);
    let view = |tokens: Vec<u32>| {
        let member = RingMember { name: "ingester-0".into(), zone: String::new(), tokens };
        Arc::new(View::new(vec![(member, cluster.ingesters[0].clone() as Arc<dyn Ingester>)], vec![], 1))
    };
    let joining = view(Vec::new());
    let active = view(vec![7]);
    cluster.view = joining;
    assert_eq!(cluster.push(1).await.unwrap_err().kind, Kind::Unavailable);
    assert_eq!(cluster.push_counts(), [0]);
    cluster.view = active;
    cluster.push(1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn responds_at_quorum_and_finishes_in_background() {
    let cluster = Cluster::new(&[Behavior::Stores, Behavior::Blocks, Behavior::Stores], 0);
    let start = Instant::now();
    cluster.push(2).await.unwrap();
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert_eq!(cluster.replica_counts().values().copied().collect::<Vec<_>>(), [2, 2]);
    assert!(cluster.replicator.background_budget.used() > 0);
    cluster.ingesters[1].gate.add_permits(1);
    cluster.replicator.shutdown().await;
    assert_eq!(cluster.replica_counts().values().copied().collect::<Vec<_>>(), [3, 3]);
    assert_eq!(cluster.replicator.background_budget.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn applies_backpressure_when_background_budget_is_exhausted() {
    let mut cluster = Cluster::new(&[Behavior::Stores, Behavior::Blocks, Behavior::Stores], 0);
    cluster.replicator = replicator_with_budget(10);
    let mut push = Box::pin(cluster.push(2));
    assert!(tokio::time::timeout(Duration::from_secs(60), &mut push).await.is_err());
    cluster.ingesters[1].gate.add_permits(1);
    push.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn continues_after_caller_cancellation() {
    let cluster = Cluster::new(&[(); 3].map(|()| Behavior::Blocks), 0);
    assert!(tokio::time::timeout(Duration::from_millis(10), cluster.push(1)).await.is_err());
    for f in &cluster.ingesters {
        f.gate.add_permits(1);
    }
    cluster.replicator.shutdown().await;
    assert_eq!(cluster.replica_counts().values().copied().collect::<Vec<_>>(), [3]);
}

#[tokio::test(start_paused = true)]
async fn drops_cancelled_push_over_background_budget() {
    let mut cluster = Cluster::new(&[(); 3].map(|()| Behavior::Blocks), 0);
    cluster.replicator = replicator_with_budget(10);
    assert!(tokio::time::timeout(Duration::from_millis(10), cluster.push(1)).await.is_err());
    let start = Instant::now();
    cluster.replicator.shutdown().await;
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert!(cluster.replica_counts().is_empty());
}

#[tokio::test(start_paused = true)]
async fn hedges_failed_and_hung_replicas() {
    for faulty in [down(), Behavior::Blocks] {
        let behaviors = [Behavior::Stores, Behavior::Stores, faulty.clone(), faulty, Behavior::Stores];
        let cluster = Cluster::new(&behaviors, 0);
        cluster.push(60).await.unwrap();
        let copies = cluster.replica_counts();
        assert_eq!(copies.len(), 60);
        assert!(copies.values().all(|n| (2..=3).contains(n)), "{copies:?}");
        assert!(cluster.replicator.metrics.hedged_pushes.get() > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn hedges_to_zone_without_copy() {
    // Both ingesters of zone-0 and the second one of zone-1 are down.
    let behaviors = [down(), Behavior::Stores, Behavior::Stores, down(), down(), Behavior::Stores];
    let cluster = Cluster::new(&behaviors, 3);
    cluster.push(60).await.unwrap();
    cluster.replicator.shutdown().await;
    for line in cluster.replica_counts().keys() {
        let has_line = |f: &&Arc<FakeIngester>| f.lines.lock().contains(line);
        let zones =
            (0..6).filter(|i| has_line(&&cluster.ingesters[*i])).map(|i| i % 3).collect::<BTreeSet<_>>();
        assert_eq!(zones, BTreeSet::from([1, 2]), "{line}");
    }
    // Two copies in one zone do not form a quorum.
    let behaviors = [down(), down(), Behavior::Stores, down(), down(), Behavior::Stores];
    let error = Cluster::without_write_through(&behaviors, 3).push(9).await.unwrap_err();
    assert_eq!(error.kind, Kind::Unavailable);
    let cluster = Cluster::new(&behaviors, 3);
    cluster.push(9).await.unwrap();
    assert_eq!(cluster.flushed_counts().iter().sum::<usize>(), 9, "each line should be written through once");
}

#[tokio::test(start_paused = true)]
async fn writes_through_without_quorum() {
    for faulty in [down(), Behavior::Blocks] {
        let cluster = Cluster::new(&[faulty.clone(), Behavior::Stores, faulty], 0);
        let start = Instant::now();
        cluster.push(4).await.unwrap();
        assert!(start.elapsed() < Duration::from_secs(3), "{:?}", start.elapsed());
        assert_eq!(cluster.flushed_counts(), [0, 4, 0]);
    }
    let cluster = Cluster::new(&[Behavior::Stores, down(), Behavior::Stores], 0);
    cluster.push(4).await.unwrap();
    assert_eq!(cluster.flushed_counts(), [0, 0, 0], "a quorum should not need write-through");
    let cluster = Cluster::new(&[down(), down(), down()], 0);
    assert_eq!(cluster.push(4).await.unwrap_err().kind, Kind::Unavailable);
}

/// The cluster has only one ingester left, which is too few for a quorum. The first request is therefore
/// already a write-through request, and a second one is sent only if the first fails.
#[tokio::test(start_paused = true)]
async fn resends_to_sole_ingester_only_after_failure() {
    for (behavior, expected_pushes) in [(Behavior::Stores, 1), (Behavior::FailsTimes(1), 2)] {
        let cluster = Cluster::new(&[behavior], 0);
        cluster.push(3).await.unwrap();
        assert_eq!((cluster.flushed_counts(), cluster.push_counts()), (vec![3], vec![expected_pushes]));
    }
}

#[tokio::test(start_paused = true)]
async fn write_through_timeout_is_retryable() {
    let times_out = Behavior::Fails(Error::new(Kind::Timeout, "flush timed out"));
    let cluster = Cluster::new(&[times_out], 0);
    let error = cluster.push(3).await.unwrap_err();
    assert_eq!((error.kind, cluster.push_counts()), (Kind::Unavailable, vec![1]));
    assert!(error.message.contains("flush timed out"), "{error}");
}

/// Under high load all replicas are slow, and write-through would add even more load.
#[tokio::test(start_paused = true)]
async fn waits_for_slow_replicas_before_write_through() {
    let cluster = Cluster::new(&[Behavior::Stores, Behavior::Blocks, Behavior::Blocks], 0);
    let mut push = Box::pin(cluster.push(2));
    // Write-through would start at the second hedge timeout, after 2 s.
    assert!(tokio::time::timeout(Duration::from_millis(1900), &mut push).await.is_err());
    cluster.ingesters[1].gate.add_permits(1);
    push.await.unwrap();
    assert_eq!(cluster.flushed_counts(), [0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn retries_failed_replica_when_no_other_ingester_exists() {
    let cluster = Cluster::new(&[Behavior::Stores, Behavior::FailsTimes(1), down()], 0);
    cluster.push(3).await.unwrap();
    assert!(cluster.replica_counts().values().all(|n| *n == 2));
}

#[tokio::test(start_paused = true)]
async fn reports_rejection_unless_quorum_accepts() {
    let e = Cluster::new(&[rejects(), rejects(), rejects()], 0).push(1).await.unwrap_err();
    assert_eq!(e.message, "entry too far behind");
    // Two rejections decide the result without waiting for the third ingester.
    let e = Cluster::new(&[rejects(), Behavior::Blocks, rejects()], 0).push(1).await.unwrap_err();
    assert_eq!(e.message, "entry too far behind");
    // Only one of three rejects, so a quorum stores the entries.
    Cluster::new(&[Behavior::Stores, Behavior::Stores, rejects()], 0).push(1).await.unwrap();
    let e = Cluster::new(&[Behavior::Stores, down(), rejects()], 0).push(1).await.unwrap_err();
    assert_eq!(e.message, "entry too far behind");
}

#[tokio::test(start_paused = true)]
async fn rejects_only_entries_without_quorum() {
    let throttles = |digits: &str| Behavior::Rejects(DiscardReason::StreamLimit, digits.to_owned());
    Cluster::new(&[throttles("0"), throttles("1"), throttles("2")], 0).push(3).await.unwrap();
    let cluster = Cluster::new(&[throttles("01"), rejects(), down()], 0);
    let rejections = cluster.push_with_shard_size(3, 0).await.unwrap();
    assert_eq!(rejections.iter().collect::<Vec<_>>(), [0, 1].map(|i| (i, DiscardReason::StreamLimit)));
}

#[tokio::test(start_paused = true)]
async fn returns_limit_error_verbatim_without_hedging() {
    let limited = Behavior::Fails(Error::limit("memory budget exhausted", Duration::from_secs(1)));
    let cluster = Cluster::new(&[limited.clone(), limited.clone(), limited, Behavior::Stores], 0);
    let e = cluster.push(1).await.unwrap_err();
    assert_eq!((e.kind, &*e.message), (Kind::LimitExceeded, "memory budget exhausted"));
    assert_eq!(cluster.push_counts().iter().sum::<usize>(), 3);
}

#[tokio::test]
async fn confines_streams_to_tenant_shard() {
    let cluster = Cluster::new(&[(); 8].map(|()| Behavior::Stores), 0);
    cluster.push_with_shard_size(100, 4).await.unwrap().into_result().unwrap();
    cluster.replicator.shutdown().await;
    assert_eq!(cluster.push_counts().iter().filter(|n| **n > 0).count(), 4);
    assert!(cluster.replica_counts().values().all(|n| *n == 3));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// For any mix of ingester behaviors, each entry that is not reported as rejected is in two failure domains
    /// or in the table.
    #[test]
    fn acknowledged_push_is_durable(
        behaviors in prop::collection::vec(
            prop_oneof![
                3 => Just(Behavior::Stores),
                1 => Just(down()),
                1 => Just(Behavior::Blocks),
                1 => Just(Behavior::FailsTimes(1)),
                2 => "[0-4]{1,3}".prop_map(|digits| Behavior::Rejects(DiscardReason::StreamLimit, digits)),
            ],
            3..8,
        ),
        zones in prop_oneof![Just(0usize), Just(3)], streams in 1usize..12,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let cluster = Cluster::new(&behaviors, zones);
            let push = tokio::time::timeout(Duration::from_secs(60), cluster.push_with_shard_size(streams, 0)).await;
            if let Ok(Ok(rejections)) = &push {
                prop_assert!(rejections.iter().all(|(i, _)| i % 10 <= 4), "{rejections:?}");
                for line in (0..streams).filter(|i| rejections.reason(*i).is_none()).map(|i| format!("line {i}")) {
                    let holders = (0..behaviors.len()).filter(|i| cluster.ingesters[*i].lines.lock().contains(&line));
                    let domains: BTreeSet<_> = holders.map(|i| if zones > 0 { i % zones } else { i }).collect();
                    let is_flushed = cluster.ingesters.iter().any(|f| f.flushed.lock().contains(&line));
                    prop_assert!(domains.len() >= 2 || is_flushed, "{line} is only in {domains:?}");
                }
            }
            let healthy = behaviors.iter().filter(|d| matches!(d, Behavior::Stores | Behavior::FailsTimes(_))).count();
            if healthy >= 1 {
                prop_assert!(matches!(push, Ok(Ok(_))), "one healthy ingester should suffice, got {push:?}");
            }
            Ok(())
        })?;
    }
}

/// Without avoidance, each push would keep its memory until the delivery to the hung ingester times out.
#[tokio::test(start_paused = true)]
async fn hung_ingester_gets_only_trials() {
    let cluster = Cluster::new(&[Behavior::Stores, Behavior::Blocks, Behavior::Stores], 0);
    for _ in 0..100 {
        cluster.push(2).await.unwrap();
        tokio::time::sleep(Duration::from_millis(110)).await;
    }
    // Ten pushes go by until the first one is slow. Trials follow after 1, 3 and 7 s.
    assert_eq!(cluster.push_counts(), [100, 10 + 3, 100]);
}

#[tokio::test]
async fn unreachable_zones_do_not_shrink_quorum() {
    let mut cluster = Cluster::new(&[Behavior::Stores, Behavior::Stores], 1);
    let members = cluster.view.ring().members().iter().zip(cluster.view.ingesters());
    let members = members.map(|(member, ingester)| (member.clone(), ingester.service.clone()));
    let absent = skald_cluster::AbsentIngester { name: "far".into(), zone: "zone-1".into() };
    cluster.view = Arc::new(View::new(members.collect(), vec![], 3).with_absent(vec![absent]));

    cluster.push(1).await.unwrap();
    assert_eq!(cluster.flushed_counts().iter().sum::<usize>(), 1);
}
