//! Cancellation propagates over gRPC: dropping a call cancels it on the server.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks and read the system clock")]

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use prometheus::Registry;
use skald_model::{GroupVolume, Result, TenantId};
use skald_rpc::Querier;
use skald_rpc::grpc::{ClientConfig, Connection, QuerierClient, Services};
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{
    EntryKey, FieldColumnStats, FindEntriesTask, LogResult, LogTask, MetricResult, MetricTask, StreamStats,
    StreamsTask, VolumesTask,
};
use skald_runtime::CancellationToken;
use skald_runtime::grpc::MessageLimits;
use skald_runtime::http::{ConnectionLimits, Server, ServerMetrics};
use tokio::sync::mpsc;

/// A querier that never responds. It reports when a request starts and when its future is dropped.
struct HangingQuerier(mpsc::UnboundedSender<&'static str>);

struct DropNotifier(mpsc::UnboundedSender<&'static str>);

impl Drop for DropNotifier {
    fn drop(&mut self) {
        let _ = self.0.send("dropped");
    }
}

impl HangingQuerier {
    async fn hang<T>(&self) -> T {
        let _notifier = DropNotifier(self.0.clone());
        self.0.send("started").unwrap();
        std::future::pending().await
    }
}

#[async_trait]
impl Querier for HangingQuerier {
    async fn query_logs(&self, _: LogTask, _: Vec<BlockRef>) -> Result<LogResult> {
        self.hang().await
    }
    async fn query_metric(&self, _: MetricTask, _: Vec<BlockRef>, _: Vec<BlockRef>) -> Result<MetricResult> {
        self.hang().await
    }
    async fn streams(&self, _: StreamsTask, _: Vec<BlockRef>) -> Result<Vec<StreamStats>> {
        self.hang().await
    }
    async fn find_entries(&self, _: FindEntriesTask, _: Vec<BlockRef>) -> Result<Vec<EntryKey>> {
        self.hang().await
    }
    async fn volumes(&self, _: VolumesTask, _: Vec<BlockRef>) -> Result<Vec<GroupVolume>> {
        self.hang().await
    }
    async fn field_columns(&self, _: TenantId, _: Vec<BlockRef>) -> Result<FieldColumnStats> {
        self.hang().await
    }
}

#[tokio::test]
async fn dropping_call_cancels_querier_task() {
    let (events_tx, mut events_rx) = mpsc::unbounded_channel();
    let server = Server::bind("grpc", "127.0.0.1", 0, "server.grpc_listen_port").await.unwrap();
    let peer = server.address().to_string();
    let connection =
        Connection::new(&peer, &ClientConfig::default(), MessageLimits::default(), None).unwrap();
    let services = Services { querier: Some(Arc::new(HangingQuerier(events_tx))), ..Services::default() };
    let router = skald_runtime::grpc::router(services.into_routes(MessageLimits::default(), "i"));
    let metrics = ServerMetrics::new(&Registry::new()).unwrap();
    let stop = CancellationToken::new();
    let _stop = stop.clone().drop_guard();
    tokio::spawn(server.serve(router, ConnectionLimits::default(), metrics, stop, Duration::ZERO));

    let client = QuerierClient::new(connection);
    let task = MetricTask {
        summary: None,
        tenant: TenantId::new("t").unwrap(),
        query: r#"count_over_time({a="b"}[1m])"#.into(),
        start: 0,
        end: 0,
        step: 0,
        max_bytes: u64::MAX,
        removals: None,
    };
    let call = client.query_metric(task, Vec::new(), Vec::new());
    tokio::select! {
        response = call => panic!("{response:?}"),
        event = events_rx.recv() => assert_eq!(event, Some("started")),
    }
    // Leaving the `select!` dropped the call.
    assert_eq!(events_rx.recv().await, Some("dropped"));
}
