//! Checks that each service responds identically over gRPC and in process, using a fake service behind a real
//! server on a loopback socket. Property tests cover the conversions.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use prometheus::Registry;
use proptest::prelude::*;
use prost::Message as _;
use skald_model::batch::Entries;
use skald_model::explain::Rejection;
use skald_model::removal::{CutoffRule, DeleteRule, RemovalSpec};
use skald_model::{
    Batch, BatchStream, CacheStats, Digest, Direction, EntryHash, EntryLabels, EntryRef, Error, Explain,
    GroupVolume, Kind, Labels, LabelsRef, LogEntry, MatchOp, Matcher, Push, PushStamp, QueryStats, Result,
    Selector, Step, StepStats, StepVolume, StreamId, SummarySpec, TenantId, TimeRange, VolumeGroups,
    VolumeSpec,
};
use skald_runtime::CancellationToken;
use skald_runtime::http::{ConnectionLimits, Server, ServerMetrics};
use tokio_util::sync::DropGuard;

use super::entries::{CHUNK_BYTES, EntryReader, EntryWriter};
use super::*;
use crate::batch::CompressedBatch;
use crate::frontend::{
    DetectedField, DetectedFieldsQuery, DetectedLabel, IndexStats, InstantQuery, MetadataRequest, QueryData,
    QueryResponse, RangeQuery, Series, StoredVolumes, SummaryQuery, SummaryResponse, VolumeQuery,
};
use crate::ingester::WriteQuorum;
use crate::ingester::{FlushProgress, IngesterPush, IngesterStreams, MemorySource, ReceiveTimes};
use crate::querier::BlockRef;
use crate::tail::{DroppedEntries, DroppedEntry, TailBatch, TailQuery, TailStream, TailTask};
use crate::tasks::{
    EntryKey, EntryKeysTask, FieldColumnStats, FindEntriesTask, LogResult, LogTask, MetricResult, MetricTask,
    StreamStats, StreamsTask, SummaryTask, VolumesTask,
};
use crate::{DiscardReason, Rejections};
use crate::{Distributor, Ingester, Querier, QueryFrontend};

/// Implements every service. Records each request's `Debug` output, and returns canned data or `error`.
///
/// The canned data uses extreme values, and many lists are long enough to span several response chunks.
#[derive(Default)]
struct FakeService {
    requests: Mutex<Vec<String>>,
    error: Mutex<Option<Error>>,
    entry_count: usize,
}

impl FakeService {
    fn respond<T>(&self, request: &dyn std::fmt::Debug, response: impl FnOnce() -> T) -> Result<T> {
        self.requests.lock().push(format!("{request:?}"));
        match self.error.lock().clone() {
            Some(error) => Err(error),
            None => Ok(response()),
        }
    }

    fn log_result(&self) -> LogResult {
        LogResult { entries: entries(self.entry_count), stats: stats() }
    }

    fn metric_result(&self) -> MetricResult {
        let partials = (0..3 * CHUNK_BYTES + 5).map(|i| i as u8).collect::<Vec<_>>().into();
        MetricResult { partials, stats: stats() }
    }

    fn streams(&self) -> Vec<StreamStats> {
        let stream = |i: usize| StreamStats {
            id: StreamId(i as u64),
            labels: Labels::from_pairs([("app", format!("app-{i}").as_str())]),
            min_ts: i as i64 - 5,
            max_ts: i64::MAX,
            entries: 1,
            bytes: 2,
            digest: Digest { count: i as u64, sum: u128::from(i > 0) << 90 },
        };
        (0..40_000).map(stream).collect()
    }
}

fn labels(pairs: &[(&str, &str)]) -> Labels {
    Labels::from_pairs(pairs.iter().copied())
}

/// Builds `n` entries with two label sets. Lines are long, so a few thousand entries span several chunks.
fn entries(n: usize) -> Vec<LogEntry> {
    let sets = [("a", ""), ("b", "x")].map(|(app, trace)| {
        Arc::new(EntryLabels {
            stream: labels(&[("app", app)]),
            structured_metadata: labels(&[("trace", trace)]),
            parsed: labels(&[("status", "500")]),
        })
    });
    let entry = |i: usize| LogEntry {
        timestamp: 1_700_000_000_000_000_000 - i as i64,
        line: Bytes::from(format!("line {i} {}", "x".repeat(600))),
        labels: sets[i % 2].clone(),
        stream: StreamId(i as u64 % 2),
        identity: EntryHash::new(i as i64, b"line", LabelsRef::EMPTY),
        sequence: u32::MAX - i as u32,
    };
    (0..n).map(entry).collect()
}

fn entry_keys() -> Vec<EntryKey> {
    let key = |i| EntryKey {
        stream: StreamId(i),
        timestamp: 9 - i as i64,
        hash: EntryHash(u128::from(i) << 70 | 5),
    };
    (0..60_000).map(key).collect()
}

fn stats() -> QueryStats {
    let mut explain = Explain::default();
    *explain.step(Step::Lines) = StepStats { blocks: 1, pages: 2, rows: 3, bytes: 4, seconds: 0.5 };
    explain.reject(Step::Rollup, "the query has a line filter");
    QueryStats {
        blocks: 1,
        head_lines: 7,
        streams: 13,
        exec_seconds: 0.25,
        queue_seconds: 1e-9,
        page_cache: CacheStats { requested: 5, found: 3 },
        explain,
        ..Default::default()
    }
}

fn rejections() -> Rejections {
    let mut rejections = Rejections::default();
    rejections.reject(1..2, DiscardReason::StreamLimit);
    rejections.set_error(Error::limit("too many streams", Duration::from_secs(60)));
    rejections
}

#[async_trait]
impl Distributor for FakeService {
    async fn push(&self, tenant: &TenantId, push: Push) -> Result<Rejections> {
        self.respond(&(tenant, push), rejections)
    }
    async fn report_usage(&self, report: &[crate::distributor::Usage]) -> Result<()> {
        self.respond(&report, || ())
    }
}

#[async_trait]
impl Ingester for FakeService {
    async fn push(&self, push: IngesterPush) -> Result<Rejections> {
        self.respond(&push, rejections)
    }
    async fn query_logs(
        &self,
        task: LogTask,
        version: i64,
        skip: Arc<HashSet<StreamId>>,
    ) -> Result<LogResult> {
        self.respond(&(task, version, skip), || self.log_result())
    }
    async fn digests(&self, task: StreamsTask, version: i64) -> Result<IngesterStreams> {
        self.respond(&(task, version), || IngesterStreams { read_lsn: 7, streams: self.streams() })
    }
    async fn query_metric(&self, task: MetricTask, source: MemorySource) -> Result<MetricResult> {
        self.respond(&(task, source), || self.metric_result())
    }
    async fn streams(&self, task: StreamsTask, version: i64) -> Result<IngesterStreams> {
        self.respond(&(task, version), || IngesterStreams { read_lsn: u64::MAX, streams: self.streams() })
    }
    async fn entry_keys(&self, task: EntryKeysTask, version: i64, read_lsn: u64) -> Result<Vec<EntryKey>> {
        self.respond(&(task, version, read_lsn), entry_keys)
    }
    async fn volumes(
        &self,
        task: VolumesTask,
        version: i64,
        skip: Arc<HashSet<StreamId>>,
    ) -> Result<Vec<GroupVolume>> {
        self.respond(&(task, version, skip), volumes)
    }
    async fn fence(&self, _: TenantId, _: Option<i64>) -> Result<ReceiveTimes> {
        Ok(ReceiveTimes::default())
    }

    async fn flush_progress(&self) -> Result<FlushProgress> {
        self.respond(&(), || FlushProgress { name: "i".into(), oldest_stamp: Some(-1) })
    }
    async fn tail(&self, task: TailTask) -> Result<TailStream> {
        self.respond(&task, tail_stream)
    }
    async fn flush(&self, tenant: Option<TenantId>) -> Result<()> {
        self.respond(&tenant, || ())
    }
}

#[async_trait]
impl Querier for FakeService {
    async fn query_logs(&self, task: LogTask, blocks: Vec<BlockRef>) -> Result<LogResult> {
        self.respond(&(task, blocks), || self.log_result())
    }
    async fn query_metric(
        &self,
        task: MetricTask,
        blocks: Vec<BlockRef>,
        others: Vec<BlockRef>,
    ) -> Result<MetricResult> {
        self.respond(&(task, blocks, others), || self.metric_result())
    }
    async fn streams(&self, task: StreamsTask, blocks: Vec<BlockRef>) -> Result<Vec<StreamStats>> {
        self.respond(&(task, blocks), || self.streams())
    }
    async fn find_entries(&self, task: FindEntriesTask, blocks: Vec<BlockRef>) -> Result<Vec<EntryKey>> {
        self.respond(&(task, blocks), entry_keys)
    }
    async fn volumes(&self, task: VolumesTask, blocks: Vec<BlockRef>) -> Result<Vec<GroupVolume>> {
        self.respond(&(task, blocks), volumes)
    }
    async fn field_columns(&self, tenant: TenantId, blocks: Vec<BlockRef>) -> Result<FieldColumnStats> {
        self.respond(&(tenant, blocks), field_columns)
    }
}

#[async_trait]
impl QueryFrontend for FakeService {
    async fn query_range(&self, query: RangeQuery) -> Result<QueryResponse> {
        let data = match query.query.as_str() {
            "matrix" => QueryData::Matrix(series(2000)),
            "empty" => QueryData::Matrix(vec![]),
            _ => QueryData::Streams(entries(self.entry_count)),
        };
        self.respond(&query, || QueryResponse {
            warnings: vec!["partial".into()],
            ..QueryResponse::new(data, stats())
        })
    }
    async fn query(&self, query: InstantQuery) -> Result<QueryResponse> {
        let data = match query.query.as_str() {
            "scalar" => QueryData::Scalar(-5, 0.1),
            _ => QueryData::Vector(series(1)),
        };
        self.respond(&query, || QueryResponse::new(data, stats()))
    }
    async fn label_names(&self, request: MetadataRequest) -> Result<Vec<String>> {
        self.respond(&request, || vec!["app".into(), "ümlaut".into()])
    }
    async fn label_values(&self, request: MetadataRequest, name: &str) -> Result<Vec<String>> {
        self.respond(&(request, name), || (0..200_000).map(|i| format!("value-{i}")).collect())
    }
    async fn series(&self, request: MetadataRequest) -> Result<Vec<StreamStats>> {
        self.respond(&request, || self.streams())
    }
    async fn summarize(&self, query: SummaryQuery) -> Result<SummaryResponse> {
        self.respond(&query, summary)
    }
    async fn tail(&self, query: TailQuery) -> Result<TailStream> {
        self.respond(&query, tail_stream)
    }
    async fn index_stats(&self, request: MetadataRequest) -> Result<IndexStats> {
        self.respond(&request, || IndexStats { streams: 1, chunks: 2, bytes: u64::MAX, entries: 4 })
    }
    async fn volume(&self, query: VolumeQuery) -> Result<QueryResponse> {
        let data = QueryData::Matrix(series(3));
        self.respond(&query, || QueryResponse::new(data, stats()))
    }
    async fn stored_volumes(&self, request: MetadataRequest, label: &str) -> Result<StoredVolumes> {
        self.respond(&(request, label), || StoredVolumes { groups: volumes(), warnings: vec!["w".into()] })
    }
    async fn detected_labels(&self, request: MetadataRequest) -> Result<Vec<DetectedLabel>> {
        let label = |i: u64| DetectedLabel { name: format!("label-{i}"), cardinality: i };
        self.respond(&request, || (0..30_000).map(label).collect())
    }
    async fn detected_fields(&self, query: DetectedFieldsQuery) -> Result<Vec<DetectedField>> {
        let field = |i: u64| DetectedField {
            name: format!("field-{i}"),
            kind: "int".into(),
            cardinality: i,
            parsers: vec!["json".into(); i as usize % 3],
            json_path: vec!["a".into(), "b".into()],
        };
        self.respond(&query, || (0..10).map(field).collect())
    }
    async fn detected_field_values(&self, query: DetectedFieldsQuery, name: &str) -> Result<Vec<String>> {
        self.respond(&(query, name), || vec!["200".into(), String::new()])
    }
    async fn field_columns(&self, request: MetadataRequest) -> Result<FieldColumnStats> {
        self.respond(&request, field_columns)
    }
}

fn summary() -> SummaryResponse {
    let aggregate = (0..3_000_000u32).map(|i| (i % 251) as u8).collect();
    SummaryResponse { aggregate, warnings: vec!["incomplete".into()], memory: None }
}

fn summary_spec() -> SummarySpec {
    SummarySpec { group_by: vec!["run".into()], shapes: true, step: 7, sample: false }
}

/// A tail that reports dropped entries and then fails.
fn tail_stream() -> TailStream {
    let samples = vec![DroppedEntry { timestamp: -7, labels: labels(&[("app", "a")]) }];
    let dropped = DroppedEntries { count: 9, samples };
    let batches = [
        Ok(TailBatch { entries: entries(3), ..TailBatch::default() }),
        Ok(TailBatch { entries: entries(5000), dropped }),
        Err(Error::new(Kind::Timeout, "reached tail max duration limit")),
    ];
    stream::iter(batches).boxed()
}

async fn collect_tail(tail: impl Future<Output = Result<TailStream>>) -> Result<Vec<Result<TailBatch>>> {
    Ok(tail.await?.collect().await)
}

fn field_columns() -> FieldColumnStats {
    FieldColumnStats { entries: 9, fields: [("status".to_owned(), 7), ("ü".to_owned(), u64::MAX)].into() }
}

fn volumes() -> Vec<GroupVolume> {
    let step = |n: i64| StepVolume {
        step: n * 3 - 5,
        chunks: 1,
        entries: n as u64,
        bytes: u64::MAX - n as u64,
        stored_bytes: 7,
        estimated_bytes: 2,
    };
    let group = |i: usize| GroupVolume {
        labels: Labels::from_pairs([("app", format!("app-{i}").as_str())]),
        steps: (0..20).map(step).collect(),
    };
    (0..10_000).map(group).collect()
}

fn volume_spec(groups: VolumeGroups) -> VolumeSpec {
    VolumeSpec { step: 60, origin: 7, groups, round_to_kib: true, stored: true }
}

fn policy() -> skald_model::LabelPolicy {
    "a\t{ns=\"x\\n\"}\t{ns!=\"\"}\nb".parse().unwrap()
}

fn volume_query() -> VolumeQuery {
    VolumeQuery {
        tenant: tenants(),
        policy: policy(),
        query: "{app=\"a\"}".into(),
        start: -1,
        end: 7,
        step: 2,
        limit: 3,
        target_labels: vec!["app".into(), "pod".into()],
        by_name: true,
        requester: crate::frontend::Requester::Skald,
    }
}

fn fields_query() -> DetectedFieldsQuery {
    let query = "{app=\"a\"} | json".into();
    DetectedFieldsQuery {
        tenant: tenants(),
        policy: policy(),
        query,
        start: -1,
        end: 7,
        line_limit: 100,
        limit: 1000,
    }
}

fn series(points: usize) -> Vec<Series> {
    let series = |i: i64| Series {
        labels: Labels::from_pairs([("i", i.to_string().as_str())]),
        samples: (0..points as i64).map(|t| (t * 1_000_000_000 * i, t as f64 / 3.0)).collect(),
    };
    (0..100).map(series).collect()
}

fn tenant() -> TenantId {
    TenantId::new("team-a").unwrap()
}

fn tenants() -> TenantId {
    TenantId::parse_multi("team-a|team-b").unwrap()
}

fn batch() -> Batch {
    let body = Bytes::from_static(b"line oneline two");
    let meta = labels(&[("trace", "1")]);
    let entry = |timestamp, line_start, metadata: std::ops::Range<usize>| EntryRef {
        timestamp,
        line_start,
        line_len: 8,
        metadata_start: metadata.start as u32,
        metadata_len: metadata.len() as u32,
    };
    let end = meta.packed().len();
    let refs = vec![entry(5, 0, 0..end), entry(-5, 8, end..end)];
    Batch {
        streams: vec![BatchStream { id: StreamId(7), labels: labels(&[("app", "a")]), entries: 0..2 }],
        entries: Entries { body, metadata: Bytes::copy_from_slice(meta.packed()), refs },
    }
}

fn compressed_batch() -> CompressedBatch {
    CompressedBatch::new(&batch().encode(|_| true))
}

fn removals() -> Arc<RemovalSpec> {
    let delete = |generation, accepted, range, query: &str| DeleteRule {
        generation,
        accepted,
        range,
        query: query.into(),
    };
    Arc::new(RemovalSpec {
        generation: u64::MAX,
        deletes: vec![
            delete(1, -5, TimeRange::new(i64::MIN, 0), "{app=\"a\"} |= `x`"),
            delete(2, i64::MAX, TimeRange::ALL, "{}"),
        ],
        cutoffs: vec![CutoffRule { selector: "{a=\"b\"}".into(), cutoff: -9 }],
        cutoff: i64::MIN,
    })
}

fn blocks() -> Vec<BlockRef> {
    vec![BlockRef {
        path: "date=2024-01-01/x.parquet".into(),
        size: 9,
        tail_offset: 4,
        sections: "directory".into(),
        sorted_run: u64::MAX,
        part: 2,
        sequence: 3,
        min_received: -3,
        max_received: -2,
        delete_generation: 7,
        min_ts: -5,
        max_ts: 8,
    }]
}

fn log_task() -> LogTask {
    LogTask {
        tenant: tenant(),
        query: "{app=\"a\"} |= `x`".into(),
        range: TimeRange::new(-3, i64::MAX),
        direction: Direction::Forward,
        limit: 17,
        max_bytes: u64::MAX,
        removals: Some(removals()),
    }
}

fn metric_task() -> MetricTask {
    MetricTask {
        summary: Some(SummaryTask { spec: summary_spec(), interval: 9 }),
        tenant: tenant(),
        query: "count_over_time({app=\"a\"}[5m])".into(),
        start: 1,
        end: 2,
        step: 3,
        max_bytes: 0,
        removals: Some(removals()),
    }
}

fn streams_task() -> StreamsTask {
    let matcher = |name, op, value| Matcher::new(name, op, value).unwrap();
    let matchers = vec![matcher("app", MatchOp::Match, "a|b"), matcher("pod", MatchOp::NotEqual, "\"x\"\n")];
    StreamsTask {
        tenant: tenant(),
        range: TimeRange::ALL,
        selectors: [
            Selector::new(matchers),
            Selector::default(),
            Selector { policy: policy(), ..Selector::default() },
        ]
        .into(),
        removals: Some(removals()),
    }
}

fn entry_keys_task() -> EntryKeysTask {
    let streams = vec![StreamId(u64::MAX)];
    EntryKeysTask { tenant: tenant(), range: TimeRange::new(1, 2), streams, limit: 7, removals: None }
}

fn metadata() -> MetadataRequest {
    let selectors = vec!["{a=\"1\"}".into(), String::new()];
    MetadataRequest { tenant: tenant(), policy: policy(), range: TimeRange::ALL, selectors }
}

fn range_query(query: &str) -> RangeQuery {
    RangeQuery {
        tenant: tenant(),
        policy: policy(),
        query: query.into(),
        start: 1,
        end: 2,
        step: 3,
        interval: 4,
        limit: 5,
        direction: Direction::Backward,
        with_ties: true,
        requester: crate::frontend::Requester::Client("Source=logvolhist".into()),
    }
}

fn instant_query(query: &str) -> InstantQuery {
    let direction = Direction::Forward;
    InstantQuery {
        tenant: tenant(),
        policy: policy(),
        query: query.into(),
        time: 9,
        limit: 5,
        direction,
        requester: crate::frontend::Requester::Skald,
    }
}

/// Serves `fake` until the returned guard is dropped, and returns a connection to it.
async fn serve(fake: Arc<FakeService>, config: &ClientConfig) -> (Connection, DropGuard) {
    let services = Services {
        distributor: Some(fake.clone()),
        ingester: Some(fake.clone()),
        lineage: vec!["second".into(), "first".into()],
        querier: Some(fake.clone()),
        frontend: Some(fake),
        probe: None,
        reporter: None,
    };
    serve_services(services, config).await
}

async fn serve_services(services: Services, config: &ClientConfig) -> (Connection, DropGuard) {
    let server = Server::bind("grpc", "127.0.0.1", 0, "server.grpc_listen_port").await.unwrap();
    let peer = server.address().to_string();
    let connection = Connection::new(&peer, config, MessageLimits::default(), None).unwrap();
    let router = skald_runtime::grpc::router(services.into_routes(MessageLimits::default(), "i"));
    let metrics = ServerMetrics::new(&Registry::new()).unwrap();
    let stop = CancellationToken::new();
    let limits = ConnectionLimits::default();
    tokio::spawn(server.serve(router, limits, metrics, stop.clone(), Duration::from_secs(1)));
    (connection, stop.drop_guard())
}

/// Runs `$call` in process and over gRPC, with and without injected errors, and asserts that the requests and
/// the results match. Compares `Debug` output, which covers everything except raw buffers.
macro_rules! assert_same_response {
    ($fake:expr, $client:expr, $service:ident, |$s:ident| $call:expr) => {{
        for error in [
            None,
            Some(Error::invalid("line one\nline two: 100 % \"wrong\" ü")),
            Some(Error::limit("slow down", Duration::new(3, 7))),
            Some(Error::new(Kind::SnapshotTooOld, "")),
            Some(Error::new(Kind::StaleStamp(7), "stale")),
            Some(Error::internal("x".repeat(60_000))),
        ] {
            *$fake.error.lock() = error;
            $fake.requests.lock().clear();
            let local = {
                let $s: &dyn $service = &*$fake;
                format!("{:?}", $call.await)
            };
            let remote = {
                let $s: &dyn $service = &$client;
                format!("{:?}", $call.await)
            };
            assert!(local == remote, "local {:.2000}\nremote {:.2000}", local, remote);
            let requests = $fake.requests.lock();
            assert_eq!(requests[0], requests[1]);
        }
        *$fake.error.lock() = None;
    }};
}

#[tokio::test]
async fn distributor_client_matches_local_service() {
    let fake = Arc::new(FakeService::default());
    let (connection, _server) = serve(fake.clone(), &ClientConfig::default()).await;
    let client = DistributorClient::new(connection);
    let report = [crate::distributor::Usage { tenant: tenant(), bytes: 7 }];
    client.report_usage(&report).await.unwrap();
    fake.report_usage(&report).await.unwrap();
    let requests = fake.requests.lock();
    assert_eq!(requests[0], requests[1]);
}

#[tokio::test]
async fn ingester_client_matches_local_service() {
    let fake = Arc::new(FakeService { entry_count: 4000, ..FakeService::default() });
    let (connection, _server) = serve(fake.clone(), &ClientConfig::default()).await;
    let client = IngesterClient::new(connection, "i", "");
    let push = IngesterPush {
        tenant: tenant(),
        stamp: PushStamp {
            origin: u64::MAX,
            sequence: 1,
            second: -3,
            partial: false,
            imported: true,
            is_history: false,
        },
        batch: compressed_batch(),
        write_through: false,
        write_quorum: WriteQuorum::ONE,
        assumed_zone: String::new(),
    };
    assert_same_response!(fake, client, Ingester, |s| s.push(push.clone()));
    let push = IngesterPush { write_through: true, ..push };
    assert_same_response!(fake, client, Ingester, |s| s.push(push.clone()));
    let skip = Arc::new(HashSet::from([StreamId(8)]));
    assert_same_response!(fake, client, Ingester, |s| s.query_logs(log_task(), -1, skip.clone()));
    let source = MemorySource {
        version: 4,
        read_lsn: Some(0),
        range: TimeRange::new(-6, 11),
        skip: Arc::new(HashSet::from([StreamId(9)])),
        exclude: Arc::new(HashSet::from([EntryKey {
            stream: StreamId(3),
            timestamp: -4,
            hash: EntryHash(u128::MAX - 5),
        }])),
    };
    for source in [source, MemorySource::at_version(-1)] {
        assert_same_response!(fake, client, Ingester, |s| s.query_metric(metric_task(), source.clone()));
    }
    assert_same_response!(fake, client, Ingester, |s| s.streams(streams_task(), 5));
    assert_same_response!(fake, client, Ingester, |s| s.digests(streams_task(), 5));
    assert_same_response!(fake, client, Ingester, |s| s.entry_keys(entry_keys_task(), 5, 7));
    assert_same_response!(fake, client, Ingester, |s| s.flush_progress());
    let task = TailTask { tenant: tenant(), query: "{app=\"a\"}".into() };
    assert_same_response!(fake, client, Ingester, |s| collect_tail(s.tail(task.clone())));
    let names = volume_spec(VolumeGroups::Names(vec!["app".into()]));
    let task = VolumesTask { streams: streams_task(), spec: names };
    let skip = Arc::new(HashSet::from([StreamId(3)]));
    assert_same_response!(fake, client, Ingester, |s| s.volumes(task.clone(), 5, skip.clone()));
    assert_same_response!(fake, client, Ingester, |s| s.flush(None));
    assert_same_response!(fake, client, Ingester, |s| s.flush(Some(tenant())));
}

#[tokio::test]
async fn querier_client_matches_local_service() {
    let fake = Arc::new(FakeService { entry_count: 1, ..FakeService::default() });
    let (connection, _server) = serve(fake.clone(), &ClientConfig::default()).await;
    let client = QuerierClient::new(connection);
    assert_same_response!(fake, client, Querier, |s| s.query_logs(log_task(), blocks()));
    let others = || vec![BlockRef { path: "other".into(), ..BlockRef::default() }];
    assert_same_response!(fake, client, Querier, |s| s.query_metric(metric_task(), blocks(), others()));
    assert_same_response!(fake, client, Querier, |s| s.streams(streams_task(), blocks()));
    let task = FindEntriesTask {
        tenant: tenant(),
        entries: entry_keys()[8..11].to_vec(),
        removals: Some(removals()),
    };
    assert_same_response!(fake, client, Querier, |s| s.find_entries(task.clone(), blocks()));
    for groups in [VolumeGroups::Streams, VolumeGroups::Labels(vec!["app".into()])] {
        let task = VolumesTask { streams: streams_task(), spec: volume_spec(groups) };
        assert_same_response!(fake, client, Querier, |s| s.volumes(task.clone(), blocks()));
    }
    assert_same_response!(fake, client, Querier, |s| s.field_columns(tenant(), blocks()));
}

#[tokio::test]
async fn frontend_client_matches_local_service() {
    let fake = Arc::new(FakeService { entry_count: 3000, ..FakeService::default() });
    let (connection, _server) = serve(fake.clone(), &ClientConfig::default()).await;
    let client = QueryFrontendClient::new(connection);
    for query in ["streams", "matrix", "empty"] {
        assert_same_response!(fake, client, QueryFrontend, |s| s.query_range(range_query(query)));
    }
    for query in ["scalar", "vector"] {
        assert_same_response!(fake, client, QueryFrontend, |s| s.query(instant_query(query)));
    }
    assert_same_response!(fake, client, QueryFrontend, |s| s.label_names(metadata()));
    assert_same_response!(fake, client, QueryFrontend, |s| s.label_values(metadata(), "app"));
    assert_same_response!(fake, client, QueryFrontend, |s| s.series(metadata()));
    let query = SummaryQuery {
        tenant: tenants(),
        policy: policy(),
        query: "{a=\"b\"}".into(),
        range: TimeRange::new(-3, 4),
        spec: summary_spec(),
        requester: crate::frontend::Requester::Client("a=b".into()),
    };
    assert_same_response!(fake, client, QueryFrontend, |s| s.summarize(query.clone()));
    let delay = Duration::from_millis(1500);
    let query = TailQuery {
        tenant: tenant(),
        policy: policy(),
        query: "{app=\"a\"}".into(),
        start: -5,
        limit: 10,
        delay,
    };
    assert_same_response!(fake, client, QueryFrontend, |s| collect_tail(s.tail(query.clone())));
    assert_same_response!(fake, client, QueryFrontend, |s| s.index_stats(metadata()));
    assert_same_response!(fake, client, QueryFrontend, |s| s.volume(volume_query()));
    assert_same_response!(fake, client, QueryFrontend, |s| s.detected_labels(metadata()));
    assert_same_response!(fake, client, QueryFrontend, |s| s.stored_volumes(metadata(), "app"));
    assert_same_response!(fake, client, QueryFrontend, |s| s.detected_fields(fields_query()));
    assert_same_response!(fake, client, QueryFrontend, |s| s.detected_field_values(fields_query(), "status"));
    assert_same_response!(fake, client, QueryFrontend, |s| s.field_columns(metadata()));
}

#[tokio::test]
async fn unreachable_peer_error_names_peer() {
    // Port 1 is outside the ephemeral range, so no concurrent test can listen on it.
    let peer = "127.0.0.1:1".to_owned();
    let connection =
        Connection::new(&peer, &ClientConfig::default(), MessageLimits::default(), None).unwrap();
    let error = Ingester::flush(&IngesterClient::new(connection, "i", ""), None).await.unwrap_err();
    assert_eq!(error.kind, Kind::Unavailable);
    assert!(error.message.contains(&peer), "{error}");
}

/// Restarted ingesters may swap addresses, and must not be mistaken for each other.
#[tokio::test]
async fn rejects_call_for_different_ingester() {
    let (connection, _server) = serve(Arc::default(), &ClientConfig::default()).await;
    IngesterClient::new(connection.clone(), "i", "").flush_progress().await.unwrap();
    let error = IngesterClient::new(connection, "j", "").flush_progress().await.unwrap_err();
    assert_eq!(error.kind, Kind::Unavailable);
    assert_eq!(error.message, "this is ingester i, not j");
}

/// An ingester with an empty disk must not pass for the one that the caller's view knows.
#[tokio::test]
async fn rejects_call_for_a_wal_that_is_gone() {
    let (connection, _server) = serve(Arc::default(), &ClientConfig::default()).await;
    let client = |incarnation| IngesterClient::new(connection.clone(), "i", incarnation);
    client("first").flush_progress().await.unwrap();
    assert_eq!(client("wiped").flush_progress().await.unwrap_err().kind, Kind::Unavailable);
}

#[tokio::test]
async fn call_times_out_at_deadline() {
    struct Stuck;
    #[async_trait]
    impl Distributor for Stuck {
        async fn push(&self, _: &TenantId, _: Push) -> Result<Rejections> {
            std::future::pending().await
        }
        async fn report_usage(&self, _: &[crate::distributor::Usage]) -> Result<()> {
            std::future::pending().await
        }
    }
    let config = ClientConfig { remote_timeout: Duration::from_millis(30), ..ClientConfig::default() };
    let services = Services { distributor: Some(Arc::new(Stuck)), ..Services::default() };
    let (connection, _server) = serve_services(services, &config).await;
    let error = DistributorClient::new(connection).report_usage(&[]).await.unwrap_err();
    assert_eq!(error.kind, Kind::Timeout);
}

#[tokio::test]
async fn oversized_message_error_names_setting() {
    let fake = Arc::new(FakeService { entry_count: 100, ..FakeService::default() });
    let (mut connection, _server) = serve(fake, &ClientConfig::default()).await;
    connection.limits.receive = 1000;
    let error = Querier::query_logs(&QuerierClient::new(connection), log_task(), blocks()).await.unwrap_err();
    assert!(error.message.contains("server.grpc_server_max_recv_msg_size"), "{error}");
}

#[tokio::test]
async fn push_above_message_limit_is_too_large() {
    let (mut connection, _server) = serve(Arc::new(FakeService::default()), &ClientConfig::default()).await;
    connection.limits.send = 1;
    let stamp = PushStamp::default();
    let batch = compressed_batch();
    let push = IngesterPush {
        tenant: tenant(),
        stamp,
        batch,
        write_through: false,
        write_quorum: WriteQuorum::ONE,
        assumed_zone: String::new(),
    };
    let error = IngesterClient::new(connection, "i", "").push(push).await.unwrap_err();
    assert_eq!(error.kind, Kind::TooLarge);
}

#[test]
fn deduplicates_label_sets_and_bounds_chunks() {
    let mut writer = EntryWriter::new(entries(5000));
    let mut chunks = 0;
    let mut sets = 0;
    loop {
        let chunk = writer.next_chunk();
        let is_last = writer.is_finished();
        chunks += 1;
        sets += chunk.labels.len();
        assert!(chunk.encoded_len() < CHUNK_BYTES + (64 << 10));
        if is_last {
            break;
        }
    }
    assert_eq!(sets, 2);
    assert!(chunks > 2);
}

#[test]
fn holds_memory_reservation_while_sending_series() {
    let memory = Arc::new(crate::memory::QueryMemory::default().new_reservation());
    let response = QueryResponse::new(QueryData::Matrix(series(1)), stats());
    let mut chunks = chunks::chunk_query_response(QueryResponse { memory: Some(memory.clone()), ..response });
    chunks.next().unwrap();
    assert_eq!(Arc::strong_count(&memory), 2);
}

#[test]
fn rejects_malformed_entries() {
    let chunk = || EntryWriter::new(entries(3)).next_chunk();
    let corruptions: [fn(&mut proto::EntryChunk); 4] = [
        |c| c.label_rows[0] = 99,
        |c| c.identities = c.identities.slice(1..),
        |c| drop(c.lines.pop()),
        |c| c.labels[0].parsed = Bytes::from_static(&[9]),
    ];
    for corrupt in corruptions {
        let mut chunk = chunk();
        corrupt(&mut chunk);
        assert!(EntryReader::default().add(chunk).is_err());
    }
}

#[test]
fn rejects_truncated_entry_keys() {
    let encoded = convert::encode_entry_keys(entry_keys()[..2].iter());
    assert_eq!(convert::decode_entry_keys::<Vec<_>>(&encoded).unwrap(), entry_keys()[..2]);
    assert!(convert::decode_entry_keys::<Vec<_>>(&encoded[1..]).is_err());
}

#[test]
fn rejects_batch_that_is_truncated_or_misstates_its_size() {
    let decode = |bytes: Bytes| CompressedBatch::from_bytes(bytes)?.decompress();
    let bytes = compressed_batch().bytes().clone();
    assert!(decode(bytes.clone()).is_ok());
    for len in 0..bytes.len() {
        assert!(decode(bytes.slice(..len)).is_err(), "{len}");
    }
    for (index, change) in [(1, 1), (1, -1), (2, -1), (3, -1)] {
        let mut wrong = bytes.to_vec();
        wrong[index] = wrong[index].wrapping_add_signed(change);
        assert!(decode(wrong.into()).is_err(), "{index}");
    }
}

#[tokio::test]
async fn counts_the_traffic_of_a_connection() {
    let (connection, _server) = serve(Arc::default(), &ClientConfig::default()).await;
    let traffic = prometheus::IntCounter::new("traffic", "traffic").unwrap();
    connection.count_traffic(traffic.clone());
    DistributorClient::new(connection).report_usage(&[]).await.unwrap();
    assert!(traffic.get() > 0);
}

fn any_labels() -> impl Strategy<Value = Labels> {
    proptest::collection::btree_map("[a-z]{1,4}", ".{1,6}", 0..3)
        .prop_map(|m| Labels::from_pairs(m.iter().map(|(k, v)| (k.as_str(), v.as_str()))))
}

fn any_entry() -> impl Strategy<Value = LogEntry> {
    let set = (any_labels(), any_labels(), any_labels());
    (any::<i64>(), proptest::collection::vec(any::<u8>(), 0..40), set, any::<(u64, u128, u32)>()).prop_map(
        |(timestamp, line, (stream, structured_metadata, parsed), (id, identity, sequence))| LogEntry {
            timestamp,
            line: line.into(),
            labels: Arc::new(EntryLabels { stream, structured_metadata, parsed }),
            stream: StreamId(id),
            identity: EntryHash(identity),
            sequence,
        },
    )
}

proptest! {
    #[test]
    fn entries_round_trip(entries in proptest::collection::vec(any_entry(), 0..20)) {
        let mut writer = EntryWriter::new(entries.clone());
        let mut reader = EntryReader::default();
        loop {
            let chunk = writer.next_chunk();
            let is_last = writer.is_finished();
            reader.add(proto::EntryChunk::decode(chunk.encode_to_vec().as_slice()).unwrap()).unwrap();
            if is_last {
                break;
            }
        }
        prop_assert_eq!(format!("{:?}", reader.finish()), format!("{entries:?}"));
    }

    #[test]
    fn series_round_trip(labels in any_labels(), samples in proptest::collection::vec((any::<i64>(), any::<f64>()), 0..9)) {
        let series = Series { labels, samples };
        let decoded = convert::series_from_proto(&convert::series_to_proto(&series)).unwrap();
        prop_assert_eq!(format!("{decoded:?}"), format!("{series:?}"));
    }

    #[test]
    fn streams_round_trip(labels in any_labels(), n in any::<[u64; 3]>(), t in any::<[i64; 2]>(), sum in any::<u128>()) {
        let info = StreamStats { id: StreamId(n[0]), labels, min_ts: t[0], max_ts: t[1], entries: n[1], bytes: n[2],
            digest: if sum % 2 == 0 { Digest::default() } else { Digest { count: n[1].max(1), sum } } };
        prop_assert_eq!(convert::stream_from_proto(&convert::stream_to_proto(&info)).unwrap(), info);
    }

    #[test]
    fn stats_round_trip(n in any::<[u64; 25]>(), seconds in any::<[f32; 3]>(), reason in ".{0,9}") {
        let cache = |i: usize| CacheStats { requested: n[i], found: n[i + 1] };
        let step = StepStats { blocks: n[20], pages: n[21], rows: n[22], bytes: n[23], seconds: seconds[2].into() };
        let explain = Explain {
            steps: Step::ALL.map(|name| (name, step)).into(),
            rejections: Step::ALL.map(|step| Rejection { step, reason: reason.clone(), blocks: n[24] }).into(),
        };
        let stats = QueryStats {
            blocks: n[0], blocks_pruned: n[1], block_bytes: n[2], block_lines: n[3], compressed_bytes: n[4],
            head_bytes: n[5], head_lines: n[6], structured_metadata_bytes: n[7], post_filter_lines: n[8],
            duplicates: n[9], entries_returned: n[10], ingesters: n[11], streams: n[12], subqueries: n[13],
            exec_seconds: f64::from(seconds[0]), queue_seconds: f64::from(seconds[1]),
            results_cache: cache(14), section_cache: cache(16), page_cache: cache(18), explain,
        };
        prop_assert_eq!(convert::stats_from_proto(&convert::stats_to_proto(&stats)), stats);
    }

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = CompressedBatch::from_bytes([&[3, 99, 1, 1], &bytes[..]].concat().into()).unwrap().decompress();
        if let Ok(chunk) = proto::EntryChunk::decode(&bytes[..]) {
            let _ = EntryReader::default().add(chunk);
        }
    }
}
