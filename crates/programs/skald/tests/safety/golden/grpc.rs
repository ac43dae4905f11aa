//! Calls between the real clients and a real server. They cover what the schema does not describe: the encodings
//! inside `bytes` and `string` fields, hashes, and the metadata of calls and errors.

use std::sync::Arc;

use skald_logql::{Expr, MetricQuery, PartialAggregate, Steps};
use skald_model::batch::Entries;
use skald_model::result::QueryData;
use skald_model::{
    Batch, BatchStream, Digest, Direction, EntryHash, EntryRef, Kind, Labels, PushStamp, StreamId,
    SummarySpec, TenantId, TimeRange,
};
use skald_rpc::frontend::SummaryQuery;
use skald_rpc::grpc::{ClientConfig, Connection, IngesterClient, QueryFrontendClient};
use skald_rpc::ingester::{IngesterPush, MemorySource};
use skald_rpc::tasks::{EntryKey, EntryKeysTask, LogTask, MetricResult, MetricTask, StreamsTask};
use skald_rpc::{Ingester as _, QueryFrontend as _};
use skald_runtime::grpc::MessageLimits;
use skald_storage::table::NO_VERSION;
use tokio::runtime::Runtime;

use super::proxy::{Mode, Proxy};
use super::*;

pub(super) const GRPC: Fixture =
    Fixture { name: "grpc", since: "0.4.0", write: |directory| make_calls(directory, Mode::Record) };

const ENTRIES: [(i64, &str); 3] =
    [(START + SECOND, "n=2"), (START + 2 * SECOND, "n=8"), (START + 3 * SECOND, "n=5")];

/// One query over [`ENTRIES`] for each kind of partial aggregate, with its result.
const AGGREGATES: [(&str, f64); 9] = [
    ("sum_over_time({app=`a`} | logfmt | unwrap n [4s])", 15.0),
    ("min_over_time({app=`a`} | logfmt | unwrap n [4s])", 2.0),
    ("max_over_time({app=`a`} | logfmt | unwrap n [4s])", 8.0),
    ("stdvar_over_time({app=`a`} | logfmt | unwrap n [4s])", 6.0),
    ("first_over_time({app=`a`} | logfmt | unwrap n [4s])", 2.0),
    ("last_over_time({app=`a`} | logfmt | unwrap n [4s])", 5.0),
    ("quantile_over_time(0.75, {app=`a`} | logfmt | unwrap n [4s])", 6.5),
    // The counter grows by 6, is reset, and grows by 5. Extrapolation adds 2 before and 5.5 after that.
    ("rate_counter({app=`a`} | logfmt | unwrap n [4s])", 18.5 / 4.0),
    ("approx_count_distinct(n, {app=`a`} | logfmt [4s]) by (app)", 3.0),
];

#[test]
fn serves_requests_of_each_release() {
    for directory in GRPC.copies() {
        make_calls(directory.path(), Mode::ReplayRequests);
    }
}

#[test]
fn understands_responses_of_each_release() {
    for directory in GRPC.copies() {
        make_calls(directory.path(), Mode::ReplayResponses);
    }
}

fn make_calls(directory: &Path, mode: Mode) {
    let data = tempfile::tempdir().unwrap();
    let mut server = start_member(data.path(), "golden", UNREACHABLE);
    let calls = Calls {
        runtime: Runtime::new().unwrap(),
        mode,
        directory,
        server_address: server.wait_for_log("protocol=grpc").split("address=").nth(1).unwrap().to_owned(),
        tokens: skald_cluster::PeerTokens::load(&data.path().join("gossip.key")).unwrap(),
    };

    calls.push_to_ingester();
    calls.query_logs();
    calls.compare_replica();
    for (query, expected) in AGGREGATES {
        calls.aggregate(query, expected);
    }
    push_other_stream(&server);
    calls.summarize();
    calls.fail();
}

fn push_other_stream(server: &Server) {
    let values =
        Vec::from_iter(ENTRIES[..2].iter().map(|(timestamp, line)| json!([timestamp.to_string(), line])));
    let body = json!({"streams": [{"stream": {"app": "b"}, "values": values}]}).to_string();
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &body).0, 204);
}

struct Calls<'a> {
    runtime: Runtime,
    mode: Mode,
    directory: &'a Path,
    server_address: String,
    tokens: skald_cluster::PeerTokens,
}

impl Calls<'_> {
    fn push_to_ingester(&self) {
        let streams = vec![BatchStream { id: stream_id(), labels: labels(), entries: 0..3 }];
        let push = IngesterPush {
            tenant: tenant(),
            stamp: PushStamp {
                origin: 7,
                sequence: 1,
                second: now() / SECOND,
                partial: false,
                imported: false,
                is_history: false,
            },
            batch: Arc::new(Batch { streams, entries: entries() }).into(),
            write_through: false,
            write_quorum: skald_rpc::ingester::WriteQuorum { size: 1, spans_zones: false },
            assumed_zone: String::new(),
        };
        self.runtime.block_on(self.ingester("ingester-push").push(push)).unwrap().into_result().unwrap();
    }

    fn query_logs(&self) {
        let task = log_task("{app=`a`} | logfmt | n > 2");
        let result = self
            .runtime
            .block_on(self.ingester("logs").query_logs(task, NO_VERSION, Arc::default()))
            .unwrap();

        assert_eq!(result.entries.len(), 2);
        for (entry, (timestamp, line)) in result.entries.iter().zip(&ENTRIES[1..]) {
            assert_eq!((entry.timestamp, &entry.line[..]), (*timestamp, line.as_bytes()));
            assert_eq!((entry.stream, entry.identity), (stream_id(), entry_hash(*timestamp, line)));
            assert_eq!(entry.labels.stream, labels());
            assert_eq!(entry.labels.structured_metadata, metadata());
            assert_eq!(entry.labels.parsed, Labels::from_pairs([("n", &line[2..])]));
        }
    }

    /// Replicas of different releases must agree on digests and entry keys, or their entries are counted twice.
    fn compare_replica(&self) {
        let range = TimeRange::new(START, END);
        let keys = ENTRIES.map(|(timestamp, line)| EntryKey {
            stream: stream_id(),
            timestamp,
            hash: entry_hash(timestamp, line),
        });
        let mut digest = Digest::default();
        for key in &keys {
            digest.add(key.hash);
        }

        let selector =
            skald_logql::parse_selector("{app=~`a|b`}", skald_logql::Dialect::Extended, false).unwrap();
        let task = StreamsTask { tenant: tenant(), range, selectors: [selector].into(), removals: None };
        let found = self.runtime.block_on(self.ingester("streams").streams(task, NO_VERSION)).unwrap();
        assert_eq!((&found.streams[0].labels, found.streams[0].digest), (&labels(), digest));

        let task =
            EntryKeysTask { tenant: tenant(), range, streams: vec![stream_id()], limit: 9, removals: None };
        let found = self.runtime.block_on(self.ingester("entry-keys").entry_keys(task, NO_VERSION, u64::MAX));
        assert_eq!(found.unwrap(), keys);
    }

    fn aggregate(&self, query: &str, expected: f64) {
        let steps = Steps::instant(START + 4 * SECOND);
        let task = MetricTask {
            tenant: tenant(),
            query: query.into(),
            summary: None,
            start: steps.start(),
            end: steps.end(),
            step: steps.step(),
            max_bytes: u64::MAX,
            removals: None,
        };
        let client = self.ingester(query.split('(').next().unwrap());
        let result =
            self.runtime.block_on(client.query_metric(task, MemorySource::at_version(NO_VERSION))).unwrap();
        let partial = PartialAggregate::decode(MetricResult::unpack(&result.partials).unwrap()[0]).unwrap();

        let Ok(Expr::Metric(expr)) = skald_logql::parse(query) else {
            panic!("{query} is not a metric query")
        };
        let value = MetricQuery::compile(&expr).evaluate(&[partial], steps, 1);
        let Ok(QueryData::Vector(samples)) = value else { panic!("{query}: {value:?}") };
        assert!((samples[0].samples[0].1 - expected).abs() < 1e-9, "{query}: {samples:?}");
    }

    /// The label policy leaves only the entries of [`push_other_stream`].
    fn summarize(&self) {
        let query = SummaryQuery {
            tenant: tenant(),
            policy: "team\t{app=\"b\"}".parse().unwrap(),
            query: ALL_STREAMS.into(),
            range: TimeRange::new(START, END),
            spec: SummarySpec { group_by: vec![], shapes: true, step: DAY, sample: true },
            requester: Default::default(),
        };
        let client = QueryFrontendClient::new(self.connect("summary"));
        let response = self.runtime.block_on(client.summarize(query)).unwrap();

        let (_, summary) = PartialAggregate::decode(&response.aggregate).unwrap().into_summaries().remove(0);
        assert_eq!((summary.extent.lines, summary.extent.last), (2, START + 2 * SECOND));
        assert_eq!(summary.shapes.counts().map(|shape| shape.bytes).sum::<u64>(), 6);
        let mut lines: Vec<_> = summary.sample.entries().into_iter().map(|entry| &entry.line[..]).collect();
        lines.sort_unstable();
        assert_eq!(lines, [b"n=2", b"n=8"]);
    }

    fn fail(&self) {
        let result = self.runtime.block_on(self.ingester("error").query_logs(
            log_task("{"),
            NO_VERSION,
            Arc::default(),
        ));
        assert_eq!(result.unwrap_err().kind, Kind::InvalidArgument);
    }

    fn ingester(&self, call: &str) -> IngesterClient {
        IngesterClient::new(self.connect(call), "golden", "")
    }

    fn connect(&self, call: &str) -> Connection {
        let proxy = Proxy {
            mode: self.mode,
            recording: self.directory.join(call),
            server_address: self.server_address.clone(),
        };
        let router =
            axum::Router::new().fallback(move |request: axum::extract::Request| proxy.forward(request));
        let address = serve(&self.runtime, router);

        let _context = self.runtime.enter();
        let connection = Connection::new(&address, &ClientConfig::default(), MessageLimits::default(), None);
        connection.unwrap().with_token(self.tokens.own())
    }
}

fn log_task(query: &str) -> LogTask {
    LogTask {
        tenant: tenant(),
        query: query.into(),
        range: TimeRange::new(START, END),
        direction: Direction::Forward,
        limit: 9,
        max_bytes: u64::MAX,
        removals: None,
    }
}

fn entries() -> Entries {
    let metadata = metadata().packed().to_vec();
    let mut body = String::new();
    let mut refs = Vec::new();
    for (timestamp, line) in ENTRIES {
        refs.push(EntryRef {
            timestamp,
            line_start: body.len() as u32,
            line_len: line.len() as u32,
            metadata_start: 0,
            metadata_len: metadata.len() as u32,
        });
        body.push_str(line);
    }
    Entries { body: body.into(), metadata: metadata.into(), refs }
}

fn entry_hash(timestamp: i64, line: &str) -> EntryHash {
    EntryHash::new(timestamp, line.as_bytes(), metadata().as_ref())
}

fn stream_id() -> StreamId {
    StreamId::new(&tenant(), labels().as_ref())
}

fn tenant() -> TenantId {
    TenantId::new("team").unwrap()
}

fn labels() -> Labels {
    Labels::from_pairs([("app", "a")])
}

fn metadata() -> Labels {
    Labels::from_pairs([("user", "ann")])
}
