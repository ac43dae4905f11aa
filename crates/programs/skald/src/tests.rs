//! Inflates each parameter of each route, against a server in this process whose allocations are counted.
//!
//! The routes come from `docs/openapi.yaml`, which a test of `skald-api` compares with the route table. A new route or
//! parameter is therefore covered as soon as it is documented.

mod crowd;
mod requests;

use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use peak_alloc::PeakAlloc;
use skald_harness::push::{Entry, Stream, encode_json};
use skald_harness::server::Client;
use skald_server_config::{Config, Flag, Sources};

use self::requests::{Operation, Request};

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

/// The tests measure the allocations of the whole process, so they take turns.
static TURN: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(1);

const SETTINGS: [(&str, &str); 6] = [
    ("server.http_listen_port", "0"),
    ("auth_enabled", "true"),
    ("querier.multi_tenant_queries_enabled", "true"),
    ("querier.query_memory_budget", "32MB"),
    ("audit.enabled", "true"),
    ("audit.account_rate_limit", "0"),
];
/// Three times the query budget. Budgets count the bytes in use, but a vector that doubles briefly has thrice that allocated.
const MAX_GROWTH_BYTES: usize = 96 << 20;
const BYSTANDER_INTERVAL: Duration = Duration::from_millis(100);
/// Long enough for an unoptimized build on a busy machine.
const MAX_STALL: Duration = Duration::from_secs(15);
/// The client disconnects after reading this much.
const MAX_READ_BYTES: u64 = 512 << 10;
/// A copy of a long query or of wide labels for each of this many rows would exceed [`MAX_GROWTH_BYTES`].
const ROWS: usize = 1000;
/// Each has one shape of data. The last one is a multi-tenant query.
const TENANTS: [&str; 4] = ["wide-labels", "many-streams", "many-fields", "empty|wide-labels"];

struct Tester {
    client: Client,
    agent: ureq::Agent,
    /// Identifies a request in the audit log, as its `X-Forwarded-For`.
    last_id: Ipv4Addr,
    audited: Vec<(Ipv4Addr, String)>,
    failures: Vec<String>,
}

/// With one async thread, a single request that blocks it also blocks the bystander.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn every_request_is_bounded_fair_and_audited() {
    check(&[], Tester::run).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a minute of CPU, because it is a load test"]
async fn crowds_that_read_long_lines_stay_within_the_budget() {
    check(&crowd::SETTINGS, Tester::send_crowds).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_through_more_entries_of_one_timestamp_than_fit_in_memory() {
    check(&crowd::SETTINGS, Tester::page_through_ties).await;
}

/// Starts a server, and expects that `run` returns no failures.
async fn check(more_settings: &[(&str, &str)], run: fn(Tester) -> Vec<String>) {
    let _turn = TURN.acquire().await.unwrap();
    let directory = tempfile::tempdir().unwrap();
    let settings = SETTINGS
        .into_iter()
        .chain(more_settings.iter().copied())
        .chain([("common.path_prefix", directory.path().to_str().unwrap())]);
    let flags =
        settings.map(|(key, value)| Flag { name: key.into(), key: Some(key.into()), value: value.into() });
    let config = Config::load(&Sources { flags: flags.collect(), ..Sources::default() }).unwrap();

    let test = async |address| skald_runtime::blocking(move || run(Tester::new(address))).await.unwrap();
    let failures = Box::pin(crate::node::run_guarded(config, &|router, _| router, test)).await.unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

impl Tester {
    fn new(address: SocketAddr) -> Self {
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .max_response_header_size(100 << 10);
        Self {
            client: Client::new(format!("http://{address}")),
            agent: config.timeout_global(Some(Duration::from_secs(120))).build().into(),
            last_id: Ipv4Addr::new(10, 0, 0, 0),
            audited: Vec::new(),
            failures: Vec::new(),
        }
    }

    fn run(mut self) -> Vec<String> {
        self.push_data();
        for operation in requests::operations() {
            for (name, request) in operation.oversized() {
                let (status, text) = self.send(&request);
                if status != 400 || !text.contains(&format!("'{name}'")) {
                    self.failures.push(format!("{request}: {status} {text:.200} does not refuse '{name}'"));
                }
            }
            self.send_largest(&operation);
        }

        self.check_audit_log();
        self.failures
    }

    /// Half of each tenant's entries are flushed.
    fn push_data(&self) {
        let now = skald_harness::clock::now();
        let value = "v".repeat(16_000);
        let wide = ["a", "b", "c", "d", "e", "f", "g"].map(|name| (name, value.as_str()));
        let word = |row: usize| {
            row.to_string().bytes().map(|digit| char::from(digit - b'0' + b'g')).collect::<String>()
        };
        let entry = |row: usize, fields: usize| {
            let fields: String = (0..fields).map(|field| format!(" k{row}_{field}=1")).collect();
            Entry::new(
                now - row as i64 * 1_000_000,
                format!("{} run_id=r{} step=1 loss=1{fields}", word(row), row % 2),
            )
        };

        for rows in [0..ROWS / 2, ROWS / 2..ROWS] {
            self.client.flush().unwrap();
            let entries = |fields| rows.clone().map(|row| entry(row, fields)).collect();
            let single = |row: usize| {
                Stream::new(&[("job", "j"), ("app", &word(row)), ("run_id", &word(row))], vec![entry(row, 0)])
            };

            self.push(TENANTS[0], &[Stream::new(&[&wide[..], &[("job", "j")]].concat(), entries(0))]);
            self.push(TENANTS[1], &rows.clone().map(single).collect::<Vec<_>>());
            self.push(TENANTS[2], &[Stream::new(&[("job", "j")], entries(50))]);
        }
    }

    fn push(&self, tenant: &str, streams: &[Stream]) {
        let body = encode_json(streams).unwrap();
        let response =
            self.client.post_as(tenant, "/loki/api/v1/push", body.media_type, &body.bytes).unwrap();
        assert_eq!(response.status, 204, "{}", response.text());
    }

    fn send_largest(&mut self, operation: &Operation) {
        // Other routes get a tenant without data, because they may delete it.
        let tenants = if operation.access == "read" { &TENANTS[..] } else { &["empty"] };
        for request in operation.largest(tenants) {
            self.last_id = Ipv4Addr::from_bits(self.last_id.to_bits() + 1);
            let before = ALLOCATOR.current_usage();
            ALLOCATOR.reset_peak_usage();

            let (status, text) = std::thread::scope(|scope| {
                let (running, finished) = mpsc::channel::<()>();
                let response = scope.spawn(|| {
                    let _running = running;
                    self.send(&request)
                });
                while finished.recv_timeout(BYSTANDER_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    self.serve_bystander();
                }
                response.join().unwrap()
            });
            self.await_idle(&request.to_string());

            let growth = ALLOCATOR.peak_usage().saturating_sub(before);
            if status >= 500 || growth > MAX_GROWTH_BYTES {
                self.failures.push(format!("{request}: {} MiB, {status} {text:.200}", growth >> 20));
            }
            if operation.is_audited() {
                self.audited.push((self.last_id, request.to_string()));
            }
        }
        // The oversized requests that follow must not pass for the last of these.
        self.last_id = Ipv4Addr::from_bits(self.last_id.to_bits() + 1);
    }

    fn await_idle(&self, request: &str) {
        poll_until(&format!("the end of {request}"), || {
            self.client.get_json("/api/v1/active-queries/all").unwrap()["queries"][0].is_null()
        });
    }

    fn serve_bystander(&self) {
        let ready = self.agent.get(format!("{}/ready", self.client.base_url()));
        assert_eq!(ready.config().timeout_global(Some(MAX_STALL)).build().call().unwrap().status(), 200);
        self.push(
            "bystander",
            &[Stream::new(&[("job", "j")], vec![Entry::new(skald_harness::clock::now(), "line")])],
        );
    }

    /// Returns the status, and the start of the body.
    fn send(&self, request: &Request) -> (u16, String) {
        let response = self.agent.run(request.to_http(self.client.base_url(), self.last_id));
        let response = response.unwrap_or_else(|error| panic!("{request}: {error}"));
        let status = response.status().as_u16();

        let mut body = Vec::new();
        // An export that exceeds the budget in a later page is aborted.
        let _ = response.into_body().into_reader().take(MAX_READ_BYTES).read_to_end(&mut body);
        (status, String::from_utf8_lossy(&body).into_owned())
    }

    fn check_audit_log(&mut self) {
        // Events are stored in order, and a change returns only after its own.
        self.client.flush().unwrap();
        let query = r#"sum by (id) (count_over_time({action=~".+"} | json id="forwarded_for" [1d]))"#;
        let log = self.client.get_as("_audit", "/loki/api/v1/query", &[("query", query)]).unwrap();
        assert_eq!(log.status, 200, "{}", log.text());
        let log = log.json().unwrap();
        let series = log["data"]["result"].as_array().unwrap();
        let recorded: BTreeSet<_> =
            series.iter().filter_map(|series| series["metric"]["id"].as_str()).collect();

        assert!(self.audited.len() > 100, "too few requests were generated");
        let missing = self.audited.iter().filter(|(id, _)| !recorded.contains(id.to_string().as_str()));
        self.failures.extend(missing.map(|(_, request)| format!("{request}: not audited")));
    }
}

fn poll_until(what: &str, condition: impl Fn() -> bool) {
    for _ in 0..6000 {
        if condition() {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("timed out waiting for {what}");
}
