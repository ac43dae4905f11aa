//! Live tail tests against scripted ingesters.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use skald_cluster::ring::RingMember;
use skald_cluster::topology::Member;
use skald_cluster::{Topology, View};
use skald_model::time::SECOND;
use skald_model::{Error, GroupVolume, Labels, Result, StreamId, TenantId};
use skald_rpc::ingester::{FlushProgress, IngesterPush, IngesterStreams, MemorySource, ReceiveTimes};
use skald_rpc::querier::BlockRef;
use skald_rpc::tail::{DroppedEntries, TailQuery, TailStream, TailTask, TailWriter, buffer};
use skald_rpc::tasks::{
    EntryKey, EntryKeysTask, FieldColumnStats, FindEntriesTask, LogResult, LogTask, MetricResult, MetricTask,
    StreamStats, StreamsTask, VolumesTask,
};
use skald_rpc::{Ingester, Querier, QueryFrontend as _, Rejections};
use skald_runtime::clock::ManualClock;

use crate::tests::{Row, entry, evaluate_logs, frontend_without_blocks, tenant};
use crate::{Config, Frontend};

/// An ingester that stores rows and forwards them to its open tails.
#[derive(Default)]
struct FakeIngester {
    rows: Mutex<Vec<Row>>,
    tails: Mutex<Vec<TailWriter>>,
    /// Rows that are appended after the tail subscribes but before its initial query reads.
    racing_rows: Mutex<Vec<Row>>,
    tail_error: Mutex<Option<Error>>,
}

impl FakeIngester {
    fn append(&self, rows: &[Row]) {
        self.rows.lock().extend(rows);
        for tail in &*self.tails.lock() {
            tail.write(rows.iter().map(entry));
        }
    }

    /// Simulates a crash by closing all tails.
    fn crash(&self) {
        self.tails.lock().clear();
    }
}

#[async_trait]
impl Ingester for FakeIngester {
    async fn volumes(&self, _: VolumesTask, _: i64, _: Arc<HashSet<StreamId>>) -> Result<Vec<GroupVolume>> {
        Ok(vec![])
    }
    async fn push(&self, _: IngesterPush) -> Result<Rejections> {
        Ok(Rejections::default())
    }
    async fn query_logs(&self, task: LogTask, _: i64, _: Arc<HashSet<StreamId>>) -> Result<LogResult> {
        let racing_rows = std::mem::take(&mut *self.racing_rows.lock());
        self.append(&racing_rows);
        Ok(evaluate_logs(&self.rows.lock(), &task))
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
        if let Some(tail_error) = self.tail_error.lock().clone() {
            return Err(tail_error);
        }
        let (writer, reader) = buffer(1 << 20);
        self.tails.lock().push(writer);
        Ok(reader.boxed())
    }
    async fn flush(&self, _: Option<TenantId>) -> Result<()> {
        Ok(())
    }
}

struct EmptyQuerier;

#[async_trait]
impl Querier for EmptyQuerier {
    async fn volumes(&self, _: VolumesTask, _: Vec<BlockRef>) -> Result<Vec<GroupVolume>> {
        Ok(vec![])
    }
    async fn query_logs(&self, _: LogTask, _: Vec<BlockRef>) -> Result<LogResult> {
        Ok(LogResult::default())
    }
    async fn query_metric(&self, _: MetricTask, _: Vec<BlockRef>, _: Vec<BlockRef>) -> Result<MetricResult> {
        Ok(MetricResult::default())
    }
    async fn streams(&self, _: StreamsTask, _: Vec<BlockRef>) -> Result<Vec<StreamStats>> {
        Ok(vec![])
    }
    async fn find_entries(&self, _: FindEntriesTask, _: Vec<BlockRef>) -> Result<Vec<EntryKey>> {
        Ok(vec![])
    }
    async fn field_columns(&self, _: TenantId, _: Vec<BlockRef>) -> Result<FieldColumnStats> {
        Ok(FieldColumnStats::default())
    }
}

fn view(ingesters: &[&Arc<FakeIngester>]) -> View {
    let members = ingesters.iter().enumerate().map(|(n, fake)| {
        let ring_member = RingMember { name: format!("i{n}"), zone: String::new(), tokens: vec![n as u32] };
        (ring_member, Arc::clone(fake) as Arc<dyn Ingester>)
    });
    let querier = Member { name: "q".into(), service: Arc::new(EmptyQuerier) as Arc<dyn Querier> };
    View::new(members.collect(), vec![querier], 1)
}

fn tail_frontend(topology: &Arc<Topology>, max_duration: Duration) -> Frontend {
    let config = Config { tail_max_duration: max_duration, ..Config::default() };
    Frontend { clock: Arc::new(ManualClock::new(NOW)), ..frontend_without_blocks(&config, topology.clone()) }
}

const HOUR: Duration = Duration::from_secs(3600);
/// Midnight UTC, 2026-01-17.
const NOW: i64 = 1_768_608_000 * SECOND;

fn query(limit: usize, delay: Duration) -> TailQuery {
    TailQuery {
        tenant: tenant(),
        policy: Default::default(),
        query: r#"{app="a"}"#.into(),
        start: NOW - SECOND,
        limit,
        delay,
    }
}

/// Reads at least `count` entries and returns their timestamps relative to `base`.
async fn next_offsets(tail: &mut TailStream, count: usize, base: i64) -> Vec<i64> {
    let mut offsets = Vec::new();
    while offsets.len() < count {
        let batch = tail.next().await.unwrap().unwrap();
        offsets.extend(batch.entries.iter().map(|e| e.timestamp - base));
    }
    offsets
}

#[tokio::test]
async fn switches_from_history_to_live_without_gaps_or_duplicates() {
    let a = Arc::new(FakeIngester::default());
    let b = Arc::new(FakeIngester::default());
    let t = NOW;
    a.append(&[(t, 0), (t + 1, 0), (t + 2, 0)]);
    // A second replica has one of these entries, and receives another while the tail starts.
    b.append(&[(t + 2, 0)]);
    b.racing_rows.lock().push((t + 3, 0));
    let topology = Topology::new(view(&[&a, &b]));
    let frontend = tail_frontend(&topology, HOUR);
    let mut tail = frontend.tail(query(3, Duration::ZERO)).await.unwrap();
    assert_eq!(next_offsets(&mut tail, 3, t).await, [1, 2, 3]);
    a.append(&[(t + 3, 0), (t + 4, 0)]);
    b.append(&[(t + 4, 0), (t + 5, 0)]);
    let mut rest = next_offsets(&mut tail, 2, t).await;
    rest.sort();
    assert_eq!(rest, [4, 5]);
    assert!(tail.next().now_or_never().is_none());
    assert_eq!(frontend.metrics.active_tails.get(), 1);
    drop(tail);
    assert_eq!(frontend.metrics.active_tails.get(), 0);
}

/// An ingester beyond a partition writes through, so its entries reach queries but no subscription.
#[tokio::test(start_paused = true)]
async fn polls_while_ingester_is_absent() {
    let reachable = Arc::new(FakeIngester::default());
    let absent = skald_cluster::AbsentIngester { name: "far".into(), zone: String::new() };
    let guarantee = skald_cluster::quorum::Guarantee { written_factor: Some(3), spans_zones: false };
    let view =
        view(&[&reachable]).with_absent(vec![absent]).with_guarantees([("far".into(), guarantee)].into());
    let mut tail = tail_frontend(&Topology::new(view), HOUR).tail(query(10, Duration::ZERO)).await.unwrap();

    for offset in [1, 2] {
        reachable.rows.lock().push((NOW + offset, 0));
        assert_eq!(next_offsets(&mut tail, 1, NOW).await, [offset]);
    }
}

#[tokio::test]
async fn deduplicates_replicas_with_different_batch_sizes() {
    let fakes = [(); 3].map(|()| Arc::new(FakeIngester::default()));
    let topology = Topology::new(view(&fakes.each_ref()));
    let frontend = tail_frontend(&topology, HOUR);
    let mut tail = frontend.tail(query(10, Duration::ZERO)).await.unwrap();
    let t = NOW;
    let rows: Vec<Row> = (0..60).map(|i| (t + i / 2, i as u32)).collect();
    for (fake, batch_size) in fakes.iter().zip([1, 7, 60]) {
        for batch in rows.chunks(batch_size) {
            fake.append(batch);
        }
    }
    let mut all = next_offsets(&mut tail, 60, t).await;
    all.sort();
    assert_eq!(all, (0..60).map(|i| i / 2).collect::<Vec<_>>());
    assert!(tail.next().now_or_never().is_none());
}

#[tokio::test]
async fn catches_up_on_new_and_restarted_ingesters() {
    let a = Arc::new(FakeIngester::default());
    let b = Arc::new(FakeIngester::default());
    let topology = Topology::new(view(&[&a]));
    let frontend = tail_frontend(&topology, HOUR);
    let mut tail = frontend.tail(query(10, Duration::ZERO)).await.unwrap();
    let t = NOW;
    b.append(&[(t, 1)]);
    topology.publish(view(&[&a, &b]));
    assert_eq!(next_offsets(&mut tail, 1, t).await, [0], "expected the entry from the catch-up query");
    b.append(&[(t + 1, 1)]);
    a.append(&[(t + 2, 1)]);
    let mut both = next_offsets(&mut tail, 2, t).await;
    both.sort();
    assert_eq!(both, [1, 2]);
    b.crash();
    b.append(&[(t + 3, 1)]);
    // The tail detects the closed stream and resubscribes without a view change.
    assert_eq!(next_offsets(&mut tail, 1, t).await, [3]);
    b.append(&[(t + 4, 1)]);
    assert_eq!(next_offsets(&mut tail, 1, t).await, [4]);
}

#[tokio::test]
async fn catch_up_covers_entire_disconnection() {
    for is_down_at_start in [true, false] {
        let a = Arc::new(FakeIngester::default());
        let b = Arc::new(FakeIngester::default());
        let topology = Topology::new(view(&[&a, &b]));
        let clock = ManualClock::new(NOW);
        let frontend = Frontend { clock: Arc::new(clock.clone()), ..tail_frontend(&topology, HOUR) };
        let refused = Error::unavailable("connection refused");
        *b.tail_error.lock() = is_down_at_start.then(|| refused.clone());
        let mut tail = frontend.tail(query(10, Duration::ZERO)).await.unwrap();
        *b.tail_error.lock() = Some(refused);
        b.crash();
        assert!(tail.next().now_or_never().is_none());
        b.append(&[(NOW, 1)]);

        // Each view change triggers an attempt to subscribe. The first one fails.
        clock.set(NOW + 60 * SECOND);
        topology.publish(view(&[&a, &b]));
        assert!(tail.next().now_or_never().is_none());
        b.append(&[(NOW + 60 * SECOND, 1)]);
        *b.tail_error.lock() = None;
        topology.publish(view(&[&a, &b]));
        assert_eq!(next_offsets(&mut tail, 1, NOW).await, [0, 60 * SECOND], "{is_down_at_start}");
    }
}

#[tokio::test]
async fn tolerates_unavailable_ingester_but_not_rejection() {
    let a = Arc::new(FakeIngester::default());
    let b = Arc::new(FakeIngester::default());
    let topology = Topology::new(view(&[&a, &b]));
    let frontend = tail_frontend(&topology, HOUR);
    *b.tail_error.lock() = Some(Error::unavailable("connection refused"));
    assert!(frontend.tail(query(10, Duration::ZERO)).await.is_ok());
    *a.tail_error.lock() = Some(Error::unavailable("connection refused"));
    let error = frontend.tail(query(10, Duration::ZERO)).await.err().unwrap();
    assert!(error.message.contains("failed to tail any ingester"), "{error}");
    *a.tail_error.lock() = None;
    *b.tail_error.lock() = Some(Error::invalid("too many"));
    assert_eq!(frontend.tail(query(10, Duration::ZERO)).await.err().unwrap().message, "too many");
    let metric = TailQuery { query: r#"rate({app="a"}[1m])"#.into(), ..query(10, Duration::ZERO) };
    assert_eq!(frontend.tail(metric).await.err().unwrap().message, "only log selector is supported");
}

#[tokio::test(start_paused = true)]
async fn reorders_late_entries_within_delay() {
    let a = Arc::new(FakeIngester::default());
    let topology = Topology::new(view(&[&a]));
    let frontend = tail_frontend(&topology, HOUR);
    let mut tail = frontend.tail(query(10, Duration::from_secs(3))).await.unwrap();
    let t = NOW;
    a.append(&[(t + 2, 0), (t + 1, 0)]);
    let reading = next_offsets(&mut tail, 3, t);
    let late = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        a.append(&[(t + 9, 0), (t, 0)]);
    };
    assert_eq!(futures::join!(reading, late).0, [0, 1, 2]);
    assert_eq!(next_offsets(&mut tail, 1, t).await, [9]);
}

#[tokio::test(start_paused = true)]
async fn reports_dropped_entries_and_stops_at_max_duration() {
    let a = Arc::new(FakeIngester::default());
    let topology = Topology::new(view(&[&a]));
    let frontend = tail_frontend(&topology, Duration::from_secs(10));
    let mut tail = frontend.tail(query(10, Duration::ZERO)).await.unwrap();
    let mut dropped = DroppedEntries::default();
    dropped.add(7, &Labels::empty());
    a.tails.lock()[0].add_dropped(dropped.clone());
    assert_eq!(tail.next().await.unwrap().unwrap().dropped, dropped);
    let error = tail.next().await.unwrap().unwrap_err();
    assert_eq!(error.message, "reached tail max duration limit");
    assert!(tail.next().await.is_none());
}
