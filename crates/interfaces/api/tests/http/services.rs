//! Mock services that record calls and return canned results, and an in-process HTTP client.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use prometheus::Registry;
use skald_api::cluster::{Lifecycle, MemberStatus, Members, ShutdownOptions};
use skald_api::status::ConfigView;
use skald_api::{ApiDeps, Config, DeleteApi, Node, router};
use skald_auth::Auth;
use skald_model::{
    Error, GroupVolume, Kind, LabelPolicy, Limits, Push, QueryStats, Result, StreamId, TenantId, TimeRange,
};
use skald_rpc::compaction::TableStatus;
use skald_rpc::deletes::{DeleteProgress, DeleteStatus, NewDeleteRequest};
use skald_rpc::frontend::{
    DetectedField, DetectedFieldsQuery, DetectedLabel, IndexStats, InstantQuery, MetadataRequest, QueryData,
    QueryResponse, RangeQuery, StoredVolumes, SummaryQuery, SummaryResponse, VolumeQuery,
};
use skald_rpc::health::{Inquiry, Report, Reporter};
use skald_rpc::ingester::{FlushProgress, IngesterPush, IngesterStreams, MemorySource, ReceiveTimes};
use skald_rpc::rules::{Change, GroupDocument, GroupFilter, RuleFilter};
use skald_rpc::searches::SavedSearch;
use skald_rpc::tail::{TailQuery, TailStream, TailTask};
use skald_rpc::tasks::{
    EntryKey, EntryKeysTask, FieldColumnStats, LogResult, LogTask, MetricResult, MetricTask, StreamStats,
    StreamsTask, VolumesTask,
};
use skald_rpc::{Compaction, DeleteRequests, Distributor, Ingester, QueryFrontend, Rejections, Rules};
use skald_rpc::{Precondition, SavedSearches};
use skald_runtime::Tasks;
use skald_runtime::clock::ManualClock;
use skald_runtime::metrics::BuildInfo;

/// 2026-01-15T06:00:00Z
pub const NOW: i64 = 1_768_456_800_000_000_000;

/// Implements every service trait. Holds the recorded calls and the canned results.
#[derive(Default)]
pub struct MockServices {
    pub pushes: Mutex<Vec<(TenantId, Push)>>,
    /// The result of every push.
    pub rejections: Mutex<Rejections>,
    /// If set, recorded calls fail with this error.
    pub error: Mutex<Option<Error>>,
    /// Every call to the query frontend waits while this is locked.
    pub query_gate: tokio::sync::Mutex<()>,
    pub calls: Mutex<Vec<String>>,
    /// The result of range, instant and volume queries. `None` yields a result without streams.
    pub data: Mutex<Option<QueryData>>,
    /// The result of every call that lists the names or values of labels or fields.
    pub names: Mutex<Vec<String>>,
    pub series: Mutex<Vec<StreamStats>>,
    /// A time at which entries were lost.
    pub lost_at: Option<i64>,
    pub not_ready_reason: Mutex<Option<String>>,
    pub log_level: Mutex<String>,
}

impl MockServices {
    pub fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut self.calls.lock().unwrap())
    }

    fn record_call<T>(&self, call: String, result: T) -> Result<T> {
        self.calls.lock().unwrap().push(call);
        self.error.lock().unwrap().clone().map_or(Ok(result), Err)
    }

    fn response(&self) -> QueryResponse {
        let data = self.data.lock().unwrap().clone().unwrap_or(QueryData::Streams(vec![]));
        QueryResponse::new(data, QueryStats::default())
    }
}

fn describe_metadata_call(method: &str, r: &MetadataRequest) -> String {
    format!(
        "{method} tenant={} start={} end={} selectors={:?}",
        r.tenant, r.range.start, r.range.end, r.selectors
    )
}

fn describe_fields_call(method: &str, q: &DetectedFieldsQuery) -> String {
    format!(
        "{method} tenant={} query={} start={} end={} line_limit={} limit={}",
        q.tenant, q.query, q.start, q.end, q.line_limit, q.limit
    )
}

#[async_trait]
impl DeleteRequests for MockServices {
    async fn add(&self, r: NewDeleteRequest) -> Result<String> {
        let end = r.end.unwrap_or(NOW);
        let call = format!("add tenant={} query={} start={} end={end}", r.tenant, r.query, r.start);
        self.record_call(call, "0123".to_owned())
    }

    async fn list(&self, tenant: &TenantId) -> Result<Vec<DeleteStatus>> {
        let status = |id: &str, progress| DeleteStatus {
            is_in_archive: false,
            id: id.into(),
            start: NOW - 3_600_000_000_000,
            end: NOW - 500_000_000,
            query: "{app=\"a\"} |= \"x\"".into(),
            progress,
            created: NOW,
        };
        let all = [DeleteProgress::Received, DeleteProgress::Percent(42), DeleteProgress::Processed];
        let all = all.into_iter().zip(["a", "b", "c"]).map(|(progress, id)| status(id, progress));
        self.record_call(format!("list tenant={tenant}"), all.collect())
    }

    async fn cancel(&self, tenant: &TenantId, id: &str, force: bool) -> Result<()> {
        self.record_call(format!("cancel tenant={tenant} id={id} force={force}"), ())
    }

    async fn generation(&self, tenant: &TenantId) -> Result<u64> {
        self.record_call(format!("generation tenant={tenant}"), 7)
    }
}

#[async_trait]
impl Distributor for MockServices {
    async fn push(&self, tenant: &TenantId, push: Push) -> Result<Rejections> {
        self.pushes.lock().unwrap().push((tenant.clone(), push));
        self.error.lock().unwrap().clone().map_or(Ok(self.rejections.lock().unwrap().clone()), Err)
    }
}

#[async_trait]
impl QueryFrontend for MockServices {
    fn loss_warnings(&self, _: &TenantId, range: TimeRange) -> Vec<String> {
        Vec::from_iter(self.lost_at.filter(|time| range.overlaps(*time, *time)).map(|_| "lost".to_owned()))
    }

    async fn query_range(&self, q: RangeQuery) -> Result<QueryResponse> {
        drop(self.query_gate.lock().await);
        let call = format!(
            "range tenant={} query={} start={} end={} step={} interval={} limit={} {:?}",
            q.tenant, q.query, q.start, q.end, q.step, q.interval, q.limit, q.direction
        );
        self.record_call(call, self.response())
    }

    async fn query(&self, q: InstantQuery) -> Result<QueryResponse> {
        drop(self.query_gate.lock().await);
        let call = format!(
            "instant tenant={} query={} time={} limit={} {:?}",
            q.tenant, q.query, q.time, q.limit, q.direction
        );
        self.record_call(call, self.response())
    }

    async fn label_names(&self, r: MetadataRequest) -> Result<Vec<String>> {
        drop(self.query_gate.lock().await);
        self.record_call(describe_metadata_call("names", &r), self.names.lock().unwrap().clone())
    }

    async fn label_values(&self, r: MetadataRequest, name: &str) -> Result<Vec<String>> {
        drop(self.query_gate.lock().await);
        let call = describe_metadata_call(&format!("values of {name}"), &r);
        self.record_call(call, self.names.lock().unwrap().clone())
    }

    async fn series(&self, r: MetadataRequest) -> Result<Vec<StreamStats>> {
        drop(self.query_gate.lock().await);
        self.record_call(describe_metadata_call("series", &r), self.series.lock().unwrap().clone())
    }

    async fn summarize(&self, _: SummaryQuery) -> Result<SummaryResponse> {
        drop(self.query_gate.lock().await);
        Err(unexpected_call())
    }

    async fn tail(&self, _: TailQuery) -> Result<TailStream> {
        drop(self.query_gate.lock().await);
        Err(unexpected_call())
    }
    async fn index_stats(&self, r: MetadataRequest) -> Result<IndexStats> {
        drop(self.query_gate.lock().await);
        let call = describe_metadata_call("stats", &r);
        self.record_call(call, IndexStats { streams: 1, chunks: 2, bytes: 3, entries: 4 })
    }

    async fn volume(&self, q: VolumeQuery) -> Result<QueryResponse> {
        drop(self.query_gate.lock().await);
        let call = format!(
            "volume tenant={} query={} start={} end={} step={} limit={} labels={:?} by_name={}",
            q.tenant, q.query, q.start, q.end, q.step, q.limit, q.target_labels, q.by_name
        );
        self.record_call(call, self.response())
    }

    async fn stored_volumes(&self, r: MetadataRequest, label: &str) -> Result<StoredVolumes> {
        drop(self.query_gate.lock().await);
        self.record_call(describe_metadata_call(label, &r), StoredVolumes::default())
    }

    async fn detected_labels(&self, r: MetadataRequest) -> Result<Vec<DetectedLabel>> {
        drop(self.query_gate.lock().await);
        let names = self.names.lock().unwrap().clone();
        let label = |name| DetectedLabel { name, cardinality: 2 };
        self.record_call(describe_metadata_call("labels", &r), names.into_iter().map(label).collect())
    }

    async fn detected_fields(&self, q: DetectedFieldsQuery) -> Result<Vec<DetectedField>> {
        drop(self.query_gate.lock().await);
        let names = self.names.lock().unwrap().clone();
        let field = |(i, name): (usize, String)| DetectedField {
            json_path: if i == 0 { vec![] } else { vec![name.clone(), "x".into()] },
            parsers: vec!["json".into(); i],
            name,
            kind: "int".into(),
            cardinality: 7,
        };
        let call = describe_fields_call("fields", &q);
        self.record_call(call, names.into_iter().enumerate().map(field).collect())
    }

    async fn detected_field_values(&self, q: DetectedFieldsQuery, name: &str) -> Result<Vec<String>> {
        drop(self.query_gate.lock().await);
        let call = describe_fields_call(&format!("values of {name}"), &q);
        self.record_call(call, self.names.lock().unwrap().clone())
    }

    async fn field_columns(&self, r: MetadataRequest) -> Result<FieldColumnStats> {
        drop(self.query_gate.lock().await);
        let fields = [("level".to_owned(), 4), ("status".to_owned(), 1)].into();
        self.record_call(describe_metadata_call("columns", &r), FieldColumnStats { entries: 4, fields })
    }
}

#[async_trait]
impl Ingester for MockServices {
    async fn push(&self, _: IngesterPush) -> Result<Rejections> {
        Err(unexpected_call())
    }
    async fn query_logs(&self, _: LogTask, _: i64, _: Arc<HashSet<StreamId>>) -> Result<LogResult> {
        Err(unexpected_call())
    }
    async fn query_metric(&self, _: MetricTask, _: MemorySource) -> Result<MetricResult> {
        Err(unexpected_call())
    }
    async fn streams(&self, _: StreamsTask, _: i64) -> Result<IngesterStreams> {
        Err(unexpected_call())
    }
    async fn entry_keys(&self, _: EntryKeysTask, _: i64, _: u64) -> Result<Vec<EntryKey>> {
        Err(unexpected_call())
    }
    async fn fence(&self, _: TenantId, _: Option<i64>) -> Result<ReceiveTimes> {
        Ok(ReceiveTimes::default())
    }

    async fn flush_progress(&self) -> Result<FlushProgress> {
        Err(unexpected_call())
    }
    async fn tail(&self, _: TailTask) -> Result<TailStream> {
        Err(unexpected_call())
    }
    async fn volumes(&self, _: VolumesTask, _: i64, _: Arc<HashSet<StreamId>>) -> Result<Vec<GroupVolume>> {
        Err(unexpected_call())
    }
    async fn flush(&self, tenant: Option<TenantId>) -> Result<()> {
        self.record_call(format!("flush {tenant:?}"), ())
    }
}

#[async_trait]
impl Members for MockServices {
    fn members(&self) -> Vec<MemberStatus> {
        let roles = skald_cluster::Role::ALL.map(|role| role.name().to_owned()).into();
        vec![MemberStatus { name: "local".to_owned(), roles, is_local: true, ..MemberStatus::default() }]
    }
    async fn forget(&self, name: &str) -> Result<()> {
        self.record_call(format!("forget {name}"), ())
    }
}

#[async_trait]
impl Reporter for MockServices {
    async fn report(&self, _: &Inquiry) -> Result<Report> {
        Ok(Report { now: NOW, ..Report::default() })
    }
}

#[async_trait]
impl Lifecycle for MockServices {
    fn is_shutdown_prepared(&self) -> bool {
        false
    }
    async fn prepare_shutdown(&self, prepared: bool) -> Result<()> {
        self.record_call(format!("prepare_shutdown {prepared}"), ())
    }
    async fn shutdown(&self, options: ShutdownOptions) -> Result<()> {
        let ShutdownOptions { flush, terminate } = options;
        self.record_call(format!("shutdown flush={flush} terminate={terminate}"), ())
    }
}

impl Compaction for MockServices {
    fn tables(&self) -> Vec<TableStatus> {
        vec![]
    }
}

fn unexpected_call() -> Error {
    Error::new(Kind::Internal, "unexpected call from the HTTP API")
}

impl Node for MockServices {
    fn not_ready_reason(&self) -> Option<String> {
        self.not_ready_reason.lock().unwrap().clone()
    }
    fn services(&self) -> Vec<(String, String)> {
        vec![("ingester".to_owned(), "Running".to_owned())]
    }
    fn config(&self, view: ConfigView) -> String {
        format!("view: {view:?}\n")
    }
    fn tenant_limits(&self, tenant: &TenantId) -> String {
        format!("of: {tenant}\n")
    }
    fn runtime_config(&self, overrides_only: bool) -> String {
        format!("overrides: {{}}\nown: {overrides_only}\n")
    }
    fn log_level(&self) -> String {
        self.log_level.lock().unwrap().clone()
    }
    fn set_log_level(&self, level: &str) -> Result<()> {
        if level == "debug" {
            *self.log_level.lock().unwrap() = level.to_owned();
            return Ok(());
        }
        Err(Error::invalid(format!("unrecognized log level {level:?}")))
    }
    fn build_info(&self) -> BuildInfo {
        BuildInfo { version: "0.1.0", revision: "abc", branch: "main", date: "today" }
    }
}

/// Returns a router backed by `services`, with authentication disabled.
pub fn test_router(services: &Arc<MockServices>) -> Router {
    test_router_with(services, Config { auth_enabled: false, ..Config::default() })
}

pub fn test_router_with(services: &Arc<MockServices>, config: Config) -> Router {
    router(deps(services, config, None)).unwrap()
}

/// Returns dependencies that include every service, so that all routes are registered.
pub fn deps(services: &Arc<MockServices>, config: Config, auth: Option<Arc<Auth>>) -> ApiDeps {
    ApiDeps {
        config,
        clock: Arc::new(ManualClock::new(NOW)),
        registry: Registry::new(),
        node: services.clone(),
        limits: Arc::new(Arc::new(Limits::loki())),
        query_memory: Default::default(),
        distributor: Some(services.clone()),
        frontend: Some(services.clone()),
        parquet_encoders: None,
        deletes: Some(DeleteApi { requests: services.clone(), max_interval: Duration::from_secs(3600) }),
        flush: Some(services.clone()),
        members: services.clone(),
        reporter: services.clone(),
        topology: None,
        lifecycle: Some(services.clone()),
        compaction: Some(services.clone()),
        rules: Some(services.clone()),
        searches: Some(services.clone()),
        auth,
        audit: None,
        tasks: Tasks::new(),
    }
}

/// A response with its body fully buffered.
#[derive(Debug)]
pub struct TestResponse {
    pub status: StatusCode,
    pub headers: http::HeaderMap,
    pub body: Vec<u8>,
}

impl TestResponse {
    pub fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap().trim_end()
    }
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |v| v.to_str().unwrap())
    }
}

pub async fn send(router: &Router, request: Request<Body>) -> TestResponse {
    let response: Response<Body> = tower::ServiceExt::oneshot(router.clone(), request).await.unwrap();
    let (parts, body) = response.into_parts();
    let body = body.collect().await.unwrap().to_bytes().to_vec();
    TestResponse { status: parts.status, headers: parts.headers, body }
}

pub async fn get(router: &Router, uri: &str) -> TestResponse {
    send(router, Request::get(uri).body(Body::empty()).unwrap()).await
}

/// Behaves like a tenant that has no rules and rejects new ones.
#[async_trait]
impl Rules for MockServices {
    async fn tenants(&self) -> Result<Vec<TenantId>> {
        Ok(Vec::new())
    }
    async fn groups(&self, _: &TenantId, _: &LabelPolicy, _: &GroupFilter) -> Result<String> {
        Err(Error::new(Kind::NotFound, "no rule groups found"))
    }
    async fn group(&self, _: &TenantId, _: &LabelPolicy, _: &str, _: &str) -> Result<GroupDocument> {
        Err(Error::new(Kind::NotFound, "group does not exist"))
    }
    async fn set_group(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        _: &str,
        text: &str,
        _: &Change,
    ) -> Result<String> {
        Err(Error::invalid(format!("rejected: {text}")))
    }
    async fn delete(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        _: &str,
        _: Option<&str>,
        _: &Precondition,
    ) -> Result<()> {
        Err(Error::new(Kind::NotFound, "group does not exist"))
    }
    async fn group_states(&self, _: &TenantId, _: &LabelPolicy, _: &RuleFilter) -> Result<String> {
        Ok("[]".into())
    }
    async fn alerts(&self, _: &TenantId, _: &LabelPolicy) -> Result<String> {
        Ok("[]".into())
    }
    async fn notifications(&self, _: &TenantId, _: &LabelPolicy) -> Result<String> {
        Ok("{}".into())
    }
    async fn test_channel(&self, _: &TenantId, _: &str, _: &str) -> Result<()> {
        Ok(())
    }
}

/// Behaves like a tenant that has no saved searches and forgets new ones.
#[async_trait]
impl SavedSearches for MockServices {
    async fn list(&self, _: &TenantId, _: &LabelPolicy) -> Result<Vec<SavedSearch>> {
        Ok(Vec::new())
    }
    async fn save(&self, _: &TenantId, _: &LabelPolicy, _: SavedSearch, _: &Precondition) -> Result<String> {
        Ok(String::new())
    }
    async fn delete(&self, _: &TenantId, _: &LabelPolicy, _: &str, _: &Precondition) -> Result<()> {
        Ok(())
    }
}
