//! HTTP request fuzzer.
//!
//! Each malformed request must be rejected with a 4xx status and an error message. It must have no side
//! effects: no stored entry, no table, no leaked memory and no panic in the log.
//!
//! Every request is invalid by construction, so a 2xx status is always a finding. A request is determined by
//! the seed and its number.

mod compressed;
mod push;
mod query;
mod request;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use skald_harness::push::{Entry, Stream, encode_json};
use skald_harness::server::{Client, Setup};
use skald_harness::usage::{MemorySampler, error_lines, resident_bytes};
use skald_harness::workspace;

use self::request::{Request, Response, generate};

const TENANT: &str = "fuzz";

/// Number of concurrent requests.
const THREADS: u64 = 8;

/// Maximum RSS growth after the warm-up. Some growth is normal, because the allocator retains different pages
/// in each round.
const MAX_GROWTH_BYTES: u64 = 24 << 20;

/// Maximum peak RSS. The server's memory budgets add up to more than this, but the large ones belong to
/// components that a rejected request never reaches.
const MAX_PEAK_BYTES: u64 = 250 << 20;

/// Maximum number of findings to print. The rest are only counted.
const MAX_SHOWN: usize = 20;

/// Small limits, so that a body can exceed them when decompressed and still be sent quickly.
const CONFIG: &str = "
auth_enabled: true
distributor: {max_recv_msg_size: 1MB, max_decompressed_size: 8MB, max_inflight_bytes: 48MB}
limits_config: {max_query_length: 721h}
";

/// Options of `fuzz-requests`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of requests.
    #[arg(long, default_value_t = 10_000)]
    count: u64,
    /// The RNG seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Send only the request with this number, and print it with its response.
    #[arg(long)]
    number: Option<u64>,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Sends the requests. Returns `true` if there are no findings.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let directory = crate::temp_dir("skald-fuzz-")?;
    let setup = Setup::new(&binary, directory.path(), CONFIG)?;
    let mut server = setup.start()?;
    if let Some(number) = args.number {
        let request = generate(args.seed, number);
        println!("{}: {request}\n", request.family);
        println!("{:?}", request.send(setup.port));
        server.stop()?;
        return Ok(true);
    }

    let findings = Findings::default();
    let sampler = Arc::new(MemorySampler::default());
    let pid = server.id();
    let sampling = Arc::clone(&sampler);
    thread::spawn(move || sampling.run(pid));

    // The first round fills caches and the allocator's pools.
    let warm_up = (args.count / 4).max(5000);
    send_requests(&setup, args.seed, 0..warm_up, &findings);
    thread::sleep(Duration::from_millis(500));
    let before = resident_bytes(server.id());

    let start = Instant::now();
    send_requests(&setup, args.seed, warm_up..warm_up + args.count, &findings);
    let seconds = start.elapsed().as_secs_f64();
    thread::sleep(Duration::from_millis(500));
    let after = resident_bytes(server.id());

    sampler.stop();
    if sampler.peak() > MAX_PEAK_BYTES {
        let peak = sampler.peak() >> 20;
        let limit = MAX_PEAK_BYTES >> 20;
        findings.add("memory", &format!("peak RSS of {peak} MiB exceeds {limit} MiB"));
    }

    if let Some(status) = server.try_wait()? {
        bail!("the server exited: {status}\n{}", server.log_tail());
    }
    match (before, after) {
        (Some(before), Some(after)) => check_memory_growth(before, after, &findings),
        _ => println!("fuzz-requests: skipping the memory check: RSS is not available on this platform"),
    }

    check_nothing_stored(&setup.client(), &setup.data_dir(), &findings)?;
    server.stop()?;
    let log = setup.log()?;
    for line in error_lines(&log) {
        findings.add("log", line);
    }

    findings.print();
    println!("fuzz-requests: {} requests with seed {} in {seconds:.1} s", args.count, args.seed);
    if findings.is_empty() {
        println!("fuzz-requests: all requests were rejected with an error message and without side effects");
    } else {
        println!("fuzz-requests: reproduce a request with --seed {} --number N", args.seed);
    }
    Ok(findings.is_empty())
}

/// Compares the RSS, in bytes, from `before` and `after` the requests that follow the warm-up.
fn check_memory_growth(before: u64, after: u64, findings: &Findings) {
    println!("fuzz-requests: memory {} MiB after the warm-up, {} MiB at the end", before >> 20, after >> 20);
    if after > before + MAX_GROWTH_BYTES {
        let growth = (after - before) >> 20;
        let limit = MAX_GROWTH_BYTES >> 20;
        findings.add("memory", &format!("grew by {growth} MiB, more than {limit} MiB"));
    }
}

/// The findings of all threads.
#[derive(Default)]
struct Findings {
    messages: Mutex<Vec<String>>,
    /// The number of responses, by the request's family (the category of its defect) and the HTTP status.
    statuses: Mutex<BTreeMap<(&'static str, u16), u64>>,
}

impl Findings {
    fn add(&self, family: &str, message: &str) {
        self.messages.lock().expect("lock poisoned").push(format!("{family}: {message}"));
    }

    fn count(&self, family: &'static str, status: u16) {
        let mut statuses = self.statuses.lock().expect("lock poisoned");
        *statuses.entry((family, status)).or_default() += 1;
    }

    fn is_empty(&self) -> bool {
        self.messages.lock().expect("lock poisoned").is_empty()
    }

    fn print(&self) {
        for ((family, status), count) in &*self.statuses.lock().expect("lock poisoned") {
            println!("fuzz-requests: {family:<10} {status} {count:6}");
        }

        let messages = self.messages.lock().expect("lock poisoned");
        for message in messages.iter().take(MAX_SHOWN) {
            println!("fuzz-requests FINDING {message}");
        }
        if messages.len() > MAX_SHOWN {
            println!("fuzz-requests: and {} more findings", messages.len() - MAX_SHOWN);
        }
    }
}

fn send_requests(setup: &Setup, seed: u64, numbers: std::ops::Range<u64>, findings: &Findings) {
    let next = AtomicU64::new(numbers.start);
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= numbers.end {
                        return;
                    }
                    let request = generate(seed, number);
                    check(number, &request, request.send(setup.port), findings);
                }
            });
        }
    });
}

fn check(number: u64, request: &Request, response: Result<Response>, findings: &Findings) {
    let finding = match response {
        Err(error) => format!("no response: {error:#}"),
        Ok(response) => {
            findings.count(request.family, response.status);
            match response.status {
                400..500 if request.expects_message && response.body.trim().is_empty() => {
                    "empty error message".into()
                }
                400..500 => return,
                status => format!("status {status}: {}", response.body.chars().take(300).collect::<String>()),
            }
        }
    };
    findings.add(request.family, &format!("request {number}: {finding}\n    {request}"));
}

/// Verifies that queries return nothing before and after a flush, and that no tenant has a table. Finally
/// pushes a valid entry as a positive control.
fn check_nothing_stored(client: &Client, data: &Path, findings: &Findings) -> Result<()> {
    for when in ["before", "after"] {
        let series = count_series(client)?;
        let lines = count_streams_with_lines(client)?;
        if series > 0 || lines > 0 {
            findings.add("stored", &format!("{series} streams, {lines} with lines, {when} a flush"));
        }
        flush(client)?;
    }

    let tenants = tables(data)?;
    if !tenants.is_empty() {
        findings.add("stored", &format!("unexpected tables for tenants {tenants:?}"));
    }

    let entry = Entry::new(skald_harness::clock::now(), "good");
    let body = encode_json(&[Stream::new(&[("a", "b")], vec![entry])])?;
    let response = client.post_as(TENANT, "/loki/api/v1/push", body.media_type, &body.bytes)?;
    ensure!(response.status == 204, "valid push was rejected: {} {}", response.status, response.text());
    flush(client)?;

    let series = count_series(client)?;
    let lines = count_streams_with_lines(client)?;
    let tables = tables(data)?.iter().filter(|name| *name == TENANT).count();
    ensure!(
        series > 0 && lines > 0 && tables > 0,
        "positive control failed: valid entry not found (streams, streams with lines, tables: \
         ({series}, {lines}, {tables}))"
    );
    Ok(())
}

fn count_series(client: &Client) -> Result<usize> {
    let response = client.get_as(TENANT, "/loki/api/v1/series", &[("since", "7d")])?.json()?;
    Ok(response["data"].as_array().map_or(0, Vec::len))
}

fn count_streams_with_lines(client: &Client) -> Result<usize> {
    let parameters = [("query", r#"{a=~".*"}"#), ("since", "7d"), ("limit", "10")];
    let response = client.get_as(TENANT, "/loki/api/v1/query_range", &parameters)?.json()?;
    Ok(response["data"]["result"].as_array().map_or(0, Vec::len))
}

fn flush(client: &Client) -> Result<()> {
    let response = client.post_as(TENANT, "/flush", "text/plain", b"")?;
    ensure!(response.status == 204, "POST /flush: status {}: {}", response.status, response.text());
    Ok(())
}

fn tables(data: &Path) -> Result<Vec<String>> {
    let directory = data.join("tables");
    let Ok(entries) = std::fs::read_dir(&directory) else { return Ok(Vec::new()) };
    let mut tables = Vec::new();
    for entry in entries {
        let name = entry.context("failed to list the tables")?.file_name().to_string_lossy().into_owned();
        // This directory holds the server's own state and exists without any tenant.
        if name != "_skald" {
            tables.push(name);
        }
    }
    Ok(tables)
}
