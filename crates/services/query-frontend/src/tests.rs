//! Frontend tests against an in-memory table, one fake ingester and one fake querier.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use proptest::prelude::*;
use skald_cluster::ring::RingMember;
use skald_cluster::topology::Member;
use skald_cluster::{Topology, View};
use skald_model::{
    Chunk, Digest, Direction, EntryHash, EntryLabels, Error, GroupVolume, Kind, Labels, LabelsRef, Limits,
    LogEntry, LogMerger, Result, StreamId, TenantId, TimeRange, VolumeCollector,
};
use skald_rpc::frontend::{DetectedLabel, IndexStats, MetadataRequest, QueryData, RangeQuery, VolumeQuery};
use skald_rpc::ingester::{FlushProgress, IngesterPush, IngesterStreams, MemorySource, ReceiveTimes};
use skald_rpc::querier::BlockRef;
use skald_rpc::tail::{TailStream, TailTask};
use skald_rpc::tasks::{
    EntryKey, EntryKeysTask, FieldColumnStats, FindEntriesTask, LogResult, LogTask, MetricResult, MetricTask,
    StreamStats, StreamsTask, VolumesTask,
};
use skald_rpc::{Ingester, Querier, QueryFrontend, Rejections};
use skald_storage::table::BlockSummary;

pub(crate) use crate::fakes::tenant;
use crate::fakes::{build_frontend, commit_block, empty_catalog};
use crate::{Config, Frontend};

/// An entry's timestamp and the number in its line. All rows belong to one stream.
pub(crate) type Row = (i64, u32);

fn labels() -> Labels {
    Labels::from_pairs([("app", "a")])
}

pub(crate) fn entry(&(timestamp, number): &Row) -> LogEntry {
    let line = number.to_string();
    let labels =
        EntryLabels { stream: labels(), structured_metadata: Labels::empty(), parsed: Labels::empty() };
    LogEntry {
        timestamp,
        identity: EntryHash::new(timestamp, line.as_bytes(), LabelsRef::EMPTY),
        line: line.into(),
        labels: Arc::new(labels),
        stream: StreamId(1),
        sequence: 0,
    }
}

pub(crate) fn evaluate_logs(rows: &[Row], task: &LogTask) -> LogResult {
    let mut merger = LogMerger::new(task.direction, task.limit);
    merger.add(rows.iter().filter(|i| task.range.contains(i.0)).map(entry).collect());
    LogResult { entries: merger.finish().entries, ..LogResult::default() }
}

fn stream_stats(rows: &[Row]) -> Vec<StreamStats> {
    let timestamps = rows.iter().map(|i| i.0);
    let Some((min_ts, max_ts)) = timestamps.clone().min().zip(timestamps.max()) else { return vec![] };
    vec![StreamStats {
        id: StreamId(1),
        labels: labels(),
        min_ts,
        max_ts,
        entries: rows.len() as u64,
        bytes: 1,
        digest: Digest::default(),
    }]
}

/// Adds a chunk of ten bytes per entry.
fn add_volume(collector: &mut VolumeCollector, rows: &[Row]) -> Result<()> {
    stream_stats(rows).iter().try_for_each(|s| {
        let min_ts = s.min_ts;
        let max_ts = s.max_ts;
        let entries = s.entries;
        collector
            .add_chunk(&s.labels, &Chunk { min_ts, max_ts, entries, bytes: entries * 10, stored_bytes: 0 })
    })
}

/// An ingester that serves `rows` from memory.
///
/// A real ingester releases entries from memory once they are flushed, and can then no longer serve a query
/// that reads an older table version. This one simulates that by rejecting log queries for table versions
/// before `released_version`.
#[derive(Default)]
struct FakeIngester {
    rows: Vec<Row>,
    released_version: i64,
}

#[async_trait]
impl Ingester for FakeIngester {
    async fn push(&self, _: IngesterPush) -> Result<Rejections> {
        Ok(Rejections::default())
    }
    async fn query_logs(&self, task: LogTask, version: i64, _: Arc<HashSet<StreamId>>) -> Result<LogResult> {
        if version < self.released_version {
            return Err(Error::new(Kind::SnapshotTooOld, "snapshot too old"));
        }
        Ok(evaluate_logs(&self.rows, &task))
    }
    async fn query_metric(&self, _: MetricTask, _: MemorySource) -> Result<MetricResult> {
        Ok(MetricResult::default())
    }
    async fn streams(&self, _: StreamsTask, _: i64) -> Result<IngesterStreams> {
        Ok(IngesterStreams { read_lsn: 0, streams: stream_stats(&self.rows) })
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
    async fn volumes(
        &self,
        task: VolumesTask,
        _: i64,
        _: Arc<HashSet<StreamId>>,
    ) -> Result<Vec<GroupVolume>> {
        let mut collector = VolumeCollector::new(task.spec, task.streams.range);
        add_volume(&mut collector, &self.rows)?;
        Ok(collector.finish())
    }
    async fn flush(&self, _: Option<TenantId>) -> Result<()> {
        Ok(())
    }
}

/// A querier that stores rows by block path and records which blocks it reads.
#[derive(Default)]
struct FakeQuerier {
    blocks: Vec<(String, Vec<Row>)>,
    blocks_read: Mutex<Vec<String>>,
}

#[async_trait]
impl Querier for FakeQuerier {
    async fn query_logs(&self, task: LogTask, blocks: Vec<BlockRef>) -> Result<LogResult> {
        let mut rows = Vec::new();
        for b in &blocks {
            self.blocks_read.lock().push(b.path.to_string());
            rows.extend(self.blocks.iter().filter(|(p, _)| **p == *b.path).flat_map(|(_, i)| i.clone()));
        }
        Ok(evaluate_logs(&rows, &task))
    }
    async fn query_metric(&self, _: MetricTask, _: Vec<BlockRef>, _: Vec<BlockRef>) -> Result<MetricResult> {
        Ok(MetricResult::default())
    }
    async fn find_entries(&self, _: FindEntriesTask, _: Vec<BlockRef>) -> Result<Vec<EntryKey>> {
        Err(Error::internal("unexpected call"))
    }
    async fn streams(&self, _: StreamsTask, blocks: Vec<BlockRef>) -> Result<Vec<StreamStats>> {
        let is_requested = |p: &str| blocks.iter().any(|b| &*b.path == p);
        Ok(StreamStats::merge_all(
            self.blocks.iter().filter(|(p, _)| is_requested(p)).flat_map(|(_, i)| stream_stats(i)),
        ))
    }
    async fn volumes(&self, task: VolumesTask, blocks: Vec<BlockRef>) -> Result<Vec<GroupVolume>> {
        let is_requested = |p: &str| blocks.iter().any(|b| &*b.path == p);
        let mut collector = VolumeCollector::new(task.spec, task.streams.range);
        for (path, rows) in self.blocks.iter().filter(|(p, _)| is_requested(p)) {
            self.blocks_read.lock().push(path.clone());
            add_volume(&mut collector, rows)?;
        }
        Ok(collector.finish())
    }
    async fn field_columns(&self, _: TenantId, _: Vec<BlockRef>) -> Result<FieldColumnStats> {
        Err(Error::internal("unexpected call"))
    }
}

/// Builds a frontend with `ingester` and a table that has one commit per block.
async fn setup(blocks: &[Vec<Row>], ingester: FakeIngester, limits: Limits) -> (Frontend, Arc<FakeQuerier>) {
    let catalog = empty_catalog();
    let mut querier = FakeQuerier::default();
    for (n, rows) in blocks.iter().enumerate() {
        let timestamps = rows.iter().map(|i| i.0);
        let (min_ts, max_ts) = timestamps.clone().min().zip(timestamps.max()).unwrap();
        let label_values = BTreeMap::from([("app".to_owned(), Some(BTreeSet::from(["a".to_owned()])))]);
        let summary = BlockSummary {
            rows: 1,
            streams: 1,
            min_ts,
            max_ts,
            file_size: 10,
            label_values: label_values.into(),
            ..BlockSummary::default()
        };
        querier.blocks.push((commit_block(&catalog, n, summary).await, rows.clone()));
    }
    let querier = Arc::new(querier);
    let ring_member = RingMember { name: "local".into(), zone: String::new(), tokens: vec![0] };
    let member: Member<dyn skald_rpc::Querier> = Member { name: "local".into(), service: querier.clone() };
    let topology = Topology::new(View::new(vec![(ring_member, Arc::new(ingester))], vec![member], 1));
    (build_frontend(&Config::default(), catalog, topology, limits), querier)
}

/// Builds a frontend with the members of `topology` and an empty table.
pub(crate) fn frontend_without_blocks(config: &Config, topology: Arc<Topology>) -> Frontend {
    build_frontend(config, empty_catalog(), topology, Limits::default())
}

/// Builds a log query for the test stream that returns at most `limit` entries.
fn query(range: TimeRange, limit: usize, direction: Direction) -> RangeQuery {
    RangeQuery {
        tenant: tenant(),
        policy: Default::default(),
        query: r#"{app="a"}"#.into(),
        start: range.start,
        end: range.end,
        step: 1,
        interval: 0,
        limit,
        direction,
        with_ties: false,
        requester: Default::default(),
    }
}

async fn query_timestamps(frontend: &Frontend, q: RangeQuery) -> Result<Vec<i64>> {
    match frontend.query_range(q).await?.data {
        QueryData::Streams(entries) => Ok(entries.iter().map(|e| e.timestamp).collect()),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn reads_only_blocks_that_can_affect_result() {
    let blocks: Vec<Vec<Row>> = (0..8).map(|b| (0..10).map(|i| (b * 10 + i, i as u32)).collect()).collect();
    let (frontend, querier) = setup(&blocks, FakeIngester::default(), Limits::default()).await;
    let all = TimeRange::new(0, 1000);
    assert_eq!(query_timestamps(&frontend, query(all, 3, Direction::Backward)).await.unwrap(), [79, 78, 77]);
    assert_eq!(querier.blocks_read.lock().len(), 1);
    assert_eq!(query_timestamps(&frontend, query(all, 3, Direction::Forward)).await.unwrap(), [0, 1, 2]);
    assert_eq!(querier.blocks_read.lock().len(), 2);
    assert_eq!(
        query_timestamps(&frontend, query(TimeRange::new(35, 37), 9, Direction::Forward)).await.unwrap(),
        [35, 36]
    );
    assert_eq!(querier.blocks_read.lock().len(), 3);
}

#[tokio::test]
async fn persistently_stale_snapshot_is_retryable_error() {
    // The table stays at an earlier version than the ingester requires, so every retry fails.
    let ingester = FakeIngester { released_version: 7, ..FakeIngester::default() };
    let (frontend, _) = setup(&[vec![(1, 1)]], ingester, Limits::loki()).await;
    let error = query_timestamps(&frontend, query(TimeRange::ALL, 1, Direction::Forward)).await.unwrap_err();
    assert_eq!(error.kind, Kind::InvalidArgument, "the range is too long: {error}");
    let error =
        query_timestamps(&frontend, query(TimeRange::new(0, 9), 1, Direction::Forward)).await.unwrap_err();
    assert_eq!(error.kind, Kind::Unavailable);
}

#[tokio::test]
async fn limit_errors_include_values() {
    let limits = Limits { max_query_length: Duration::from_hours(1), ..Limits::default() };
    let (frontend, _) = setup(&[], FakeIngester::default(), limits).await;
    let error =
        query_timestamps(&frontend, query(TimeRange::new(0, 7_200_000_000_000), 1, Direction::Forward))
            .await
            .unwrap_err();
    assert_eq!(
        error.message,
        "the query time range exceeds the limit (query length: 2h0m0s, limit: 1h) (limits_config.max_query_length)"
    );
    let error =
        query_timestamps(&frontend, query(TimeRange::new(0, 1), 5001, Direction::Forward)).await.unwrap_err();
    assert!(error.message.ends_with("(5001 > 5000)"), "{error}");
}

#[tokio::test]
async fn interval_samples_merged_result() {
    let ingester = FakeIngester { rows: (0..20).map(|t| (t, t as u32)).collect(), ..FakeIngester::default() };
    let (frontend, _) = setup(&[(20..40).map(|t| (t, 0)).collect()], ingester, Limits::default()).await;
    let q = RangeQuery { interval: 8, ..query(TimeRange::new(0, 100), 4, Direction::Forward) };
    assert_eq!(query_timestamps(&frontend, q).await.unwrap(), [0, 8, 16, 24]);
    let q = RangeQuery { interval: 15, ..query(TimeRange::new(0, 100), 9, Direction::Backward) };
    assert_eq!(query_timestamps(&frontend, q).await.unwrap(), [39, 24, 9]);
}

#[tokio::test]
async fn interval_spans_multiple_pages() {
    // Without blocks, the table does not exist and its version is -1.
    let ingester = FakeIngester { rows: (0..5000).map(|t| (t, 0)).collect(), released_version: -1 };
    let (frontend, _) = setup(&[], ingester, Limits::default()).await;
    let q = RangeQuery { interval: 999, ..query(TimeRange::new(0, 5000), 4, Direction::Forward) };
    assert_eq!(query_timestamps(&frontend, q).await.unwrap(), [0, 999, 1998, 2997]);
    let q = RangeQuery { interval: 2, ..query(TimeRange::new(0, 5000), 2000, Direction::Backward) };
    assert_eq!(
        query_timestamps(&frontend, q).await.unwrap(),
        (0..2000).map(|i| 4999 - 2 * i).collect::<Vec<_>>()
    );
}

#[tokio::test]
async fn metadata_merges_table_and_ingesters() {
    let ingester = FakeIngester { rows: vec![(5, 1)], ..FakeIngester::default() };
    let (frontend, _) = setup(&[vec![(1, 1)], vec![(9, 1)]], ingester, Limits::default()).await;
    let request =
        |range| MetadataRequest { tenant: tenant(), policy: Default::default(), range, selectors: vec![] };
    for _ in 0..2 {
        let all = request(TimeRange::new(0, 100));
        assert_eq!(frontend.label_names(all.clone()).await.unwrap(), ["app"]);
        assert_eq!(frontend.label_values(all.clone(), "app").await.unwrap(), ["a"]);
        assert!(frontend.label_values(all.clone(), "nosuch").await.unwrap().is_empty());
        let backwards = frontend.label_names(request(TimeRange::new(9, 3))).await.unwrap_err();
        assert!(backwards.message.starts_with("this data is no longer available"), "{backwards}");
        let series = frontend.series(all).await.unwrap();
        assert_eq!((series.len(), series[0].entries, series[0].min_ts, series[0].max_ts), (1, 3, 1, 9));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// However entries are distributed and duplicated across blocks and the ingester, the result must match a
    /// single sorted list.
    #[test]
    fn result_matches_model_for_any_layout(
        rows in prop::collection::btree_map(0i64..60, 0u32..4, 1..40),
        placements in prop::collection::vec((0usize..5, 0usize..5), 40),
        range in (0i64..30, 30i64..61), limit in 1usize..12, backward in any::<bool>(),
    ) {
        let rows: Vec<Row> = rows.into_iter().collect();
        let mut sources = vec![Vec::new(); 5];
        for (row, (a, b)) in rows.iter().zip(&placements) {
            sources[*a].push(*row);
            if a != b {
                sources[*b].push(*row);
            }
        }
        // The table may not exist yet, in which case its version is -1.
        let ingester = FakeIngester { rows: sources.pop().unwrap_or_default(), released_version: -1 };
        sources.retain(|p| !p.is_empty());
        let direction = if backward { Direction::Backward } else { Direction::Forward };
        let range = TimeRange::new(range.0, range.1);
        let mut expected: Vec<i64> = rows.iter().map(|i| i.0).filter(|t| range.contains(*t)).collect();
        if backward {
            expected.reverse();
        }
        expected.truncate(limit);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let actual = runtime.block_on(async {
            let (frontend, _) = setup(&sources, ingester, Limits::default()).await;
            query_timestamps(&frontend, query(range, limit, direction)).await
        });
        prop_assert_eq!(actual.unwrap(), expected);
    }
}

fn metadata_request(start: i64, end: i64) -> MetadataRequest {
    let selectors = vec![r#"{app="a"}"#.into()];
    MetadataRequest {
        tenant: tenant(),
        policy: Default::default(),
        range: TimeRange::new(start, end),
        selectors,
    }
}

#[tokio::test]
async fn index_stats_sum_sources_and_cache_table_result() {
    let ingester = FakeIngester { rows: vec![(50, 1)], ..FakeIngester::default() };
    let (frontend, querier) =
        setup(&[vec![(1, 1), (9, 2)], vec![(20, 3)]], ingester, Limits::default()).await;
    // The two blocks and the ingester each report one chunk, and each entry counts as ten bytes.
    let expected = IndexStats { streams: 1, chunks: 3, bytes: 40, entries: 4 };
    assert_eq!(frontend.index_stats(metadata_request(0, 100)).await.unwrap(), expected);
    assert_eq!(std::mem::take(&mut *querier.blocks_read.lock()).len(), 2);
    // A later end time selects the same part of the table.
    assert_eq!(frontend.index_stats(metadata_request(0, 1000)).await.unwrap(), expected);
    assert!(querier.blocks_read.lock().is_empty(), "expected a cache hit");
    let empty = frontend.index_stats(metadata_request(100, 200)).await.unwrap();
    assert_eq!(empty, IndexStats::default());
    let all = MetadataRequest { selectors: vec![r#"{app="a"} |= "x""#.into()], ..metadata_request(0, 100) };
    assert_eq!(frontend.index_stats(all).await.unwrap_err().message, "only label matchers are supported");
}

fn volume_query(step: i64) -> VolumeQuery {
    VolumeQuery {
        tenant: tenant(),
        policy: Default::default(),
        query: r#"{app="a"}"#.into(),
        start: 0,
        end: 60_000_000,
        step,
        limit: 0,
        target_labels: vec![],
        by_name: false,
        requester: Default::default(),
    }
}

#[tokio::test]
async fn skald_can_size_a_scan_while_volumes_are_disabled() {
    let limits = Limits { volume_enabled: false, ..Limits::default() };
    let (frontend, _) = setup(&[vec![(1, 1)]], FakeIngester::default(), limits).await;
    assert!(frontend.volume(volume_query(0)).await.is_err());

    let requester = skald_rpc::frontend::Requester::Skald;
    frontend.volume(VolumeQuery { requester, ..volume_query(0) }).await.unwrap();
}

#[tokio::test]
async fn volume_returns_vector_or_matrix_by_step() {
    let ingester = FakeIngester { rows: vec![(50_000_000, 1)], ..FakeIngester::default() };
    let blocks = [vec![(1, 1), (9, 2)], vec![(20_000_000, 3)]];
    let (frontend, _) = setup(&blocks, ingester, Limits::default()).await;
    let volume = async |q: VolumeQuery| frontend.volume(q).await.map(|r| r.data);
    let QueryData::Vector(series) = volume(volume_query(0)).await.unwrap() else {
        panic!("expected a vector")
    };
    assert_eq!(series.len(), 1);
    assert_eq!(
        (series[0].labels.to_string(), series[0].samples.clone()),
        (labels().to_string(), vec![(60_000_000, 40.0)])
    );
    let QueryData::Matrix(series) = volume(volume_query(20_000_000)).await.unwrap() else {
        panic!("expected a matrix")
    };
    // Each sample is at the last millisecond of its 20 ms step, except that the final one is at the end of
    // the range. Each entry counts as ten bytes.
    assert_eq!(series[0].samples, [(19_000_000, 20.0), (39_000_000, 10.0), (60_000_000, 10.0)]);
    let by_name = VolumeQuery { by_name: true, ..volume_query(0) };
    let QueryData::Vector(series) = volume(by_name).await.unwrap() else { panic!("expected a vector") };
    assert_eq!(series[0].labels.to_string(), r#"{app=""}"#);
    let disabled = Limits { volume_enabled: false, ..Limits::default() };
    let (frontend, _) = setup(&[], FakeIngester::default(), disabled).await;
    assert!(frontend.volume(volume_query(0)).await.unwrap_err().message.contains("volume_enabled"));
}

#[tokio::test]
async fn detected_labels_report_cardinality() {
    let ingester = FakeIngester { rows: vec![(50, 1)], ..FakeIngester::default() };
    let (frontend, _) = setup(&[vec![(1, 1)]], ingester, Limits::default()).await;
    let labels = frontend.detected_labels(metadata_request(0, 100)).await.unwrap();
    assert_eq!(labels, [DetectedLabel { name: "app".into(), cardinality: 1 }]);
}

#[tokio::test]
async fn index_stats_deduplicate_replicas() {
    use crate::fakes::{self, FakeIngester as Replica};
    let entry = |timestamp, number| fakes::FakeEntry { stream: 0, timestamp, number };
    let all = [entry(1, 0), entry(2, 0), entry(3, 0)];
    let ingesters = [Replica::new(all), Replica::new(all[..2].to_vec()), Replica::new(all)];
    // The table has no blocks, and the replication factor is 3.
    let (frontend, _) = fakes::cluster(&ingesters, &[], 3).await;
    let request = MetadataRequest {
        tenant: tenant(),
        policy: Default::default(),
        range: TimeRange::new(0, 100),
        selectors: vec![r#"{app="0"}"#.into()],
    };
    let stats = frontend.index_stats(request.clone()).await.unwrap();
    assert_eq!((stats.streams, stats.entries), (1, 3));
    let series = frontend.series(request).await.unwrap();
    assert_eq!((series.len(), series[0].entries), (1, 3));
}
