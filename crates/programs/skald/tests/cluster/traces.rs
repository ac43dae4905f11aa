//! The traces that a cluster exports over OTLP.

use std::sync::Arc;

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use super::{Cluster, wait_for_ring};
use crate::support::{Server, now, poll_until, url_encode};

const CANARY: &str = "Swordfish";

/// Each line is a span after some of its ancestors. A `call` is the step into another process.
const EXPECTED: [&str; 18] = [
    "client request Distributor::push distributor::replicate rpc::call",
    "client request api::read_body",
    "client request formats::decode",
    "client request Distributor::push distributor::validate",
    "client request Distributor::push distributor::replicate call Ingester::push Wal::append",
    "client request Distributor::push distributor::replicate call Ingester::push ingester::memtable",
    "client request Frontend::query_range query_frontend::log_query Frontend::snapshot",
    "client request Frontend::query_range query_frontend::log_query removal::Resolver",
    "client request Frontend::query_range query_frontend::log_query call Ingester::query_logs",
    "client request Frontend::query_range query_frontend::log_query TableView::load",
    "client request Frontend::query_range query_frontend::log_query Snapshot::select",
    "client request Frontend::query_range query_frontend::log_query query_frontend::day_index",
    "client request Frontend::query_range call Querier::query_logs querier::select",
    "client request Frontend::query_range call Querier::query_logs querier::executor logql",
    "client request Frontend::query_range call Querier::query_logs object_store",
    "root ingester::flush table::commit object_store",
    "root compactor::pass object_store",
    "root monitor::pass call Frontend::query_range",
];
const CLIENT_SPAN: [u8; 8] = [0x11; 8];

#[derive(Clone, Default)]
struct Receiver(Arc<Mutex<Vec<Span>>>);

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let scopes =
            request.into_inner().resource_spans.into_iter().flat_map(|resource| resource.scope_spans);
        self.0.lock().extend(scopes.flat_map(|scope| scope.spans));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Receiver {
    /// Returns the ancestry of each span, which starts with `client`, `root` or `missing`.
    fn paths(&self) -> Vec<Vec<String>> {
        let spans = self.0.lock();
        let by_id: std::collections::HashMap<_, _> =
            spans.iter().map(|span| ((&span.trace_id, &span.span_id), span)).collect();

        let paths = spans.iter().map(|span| {
            let parent = |span: &&Span| by_id.get(&(&span.trace_id, &span.parent_span_id)).copied();
            let ancestry: Vec<_> = std::iter::successors(Some(span), parent).collect();
            let origin = match &ancestry.last().unwrap().parent_span_id[..] {
                [] => "root",
                id if id == CLIENT_SPAN => "client",
                _ => "missing",
            };
            [origin.to_owned()]
                .into_iter()
                .chain(ancestry.iter().rev().map(|span| span.name.clone()))
                .collect()
        });
        paths.collect()
    }

    fn missing(&self) -> Vec<&'static str> {
        let paths = self.paths();
        EXPECTED
            .into_iter()
            .filter(|expected| !paths.iter().any(|path| is_subsequence(expected, path)))
            .collect()
    }
}

fn is_subsequence(expected: &str, path: &[String]) -> bool {
    let mut names = path.iter();
    expected.split(' ').all(|wanted| names.any(|name| name == wanted))
}

#[test]
fn push_and_query_give_connected_traces_without_log_text() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let endpoint = format!("--set=tracing.endpoint=http://{}", listener.local_addr().unwrap());
    let receiver = Receiver::default();
    let routes = tonic::service::Routes::new(TraceServiceServer::new(receiver.clone()));
    runtime.spawn(axum::serve(listener, routes.into_axum_router()).into_future());

    let cluster = Cluster::new();
    let start = |name, target, port| {
        let settings = [
            "common.replication_factor=1",
            "ruler.run_monitor_interval=1s",
            "compactor.compaction_interval=1s",
        ];
        let mut command = cluster.command(name, target, port);
        command.arg(&endpoint).args(settings.map(|setting| format!("--set={setting}")));
        Server::spawn(command.env("OTEL_BSP_SCHEDULE_DELAY", "100"))
    };
    let gateway = start("gateway", "distributor,query-frontend", cluster.seed_port);
    let members = [start("a", "ingester", 0), start("b", "querier,compactor,ruler", 0)];
    wait_for_ring(&gateway, &[("a", "ACTIVE")]);
    for member in members.iter().chain([&gateway]) {
        member.wait_for_status("/ready", 200);
    }

    let parent = |trace: u8| format!("00-{trace:032x}-{:016x}-01", u64::from_be_bytes(CLIENT_SPAN));
    // The job ID makes the stream a run, which the monitor examines.
    let labels = serde_json::json!({"app": CANARY, "job_id": "7"});
    let push = serde_json::json!({"streams": [{"stream": labels, "values": [[now().to_string(), CANARY]]}]});
    assert_eq!(
        gateway.post_with_headers("/loki/api/v1/push", &[("traceparent", &parent(1))], &push.to_string()).0,
        204
    );
    gateway.flush();
    let query = format!(
        "/loki/api/v1/query_range?query={}",
        url_encode(&format!(r#"{{app="{CANARY}"}} |= "{CANARY}""#))
    );
    assert!(gateway.get_with_headers(&query, &[("traceparent", &parent(2))]).1.contains(CANARY));

    poll_until(|| receiver.missing().is_empty(), || format!("the spans {:#?}", receiver.missing()));
    assert!(!receiver.paths().iter().any(|path| path[..2] == ["root", "object_store"]));
    assert!(!format!("{:?}", receiver.0.lock()).contains(CANARY));
}
