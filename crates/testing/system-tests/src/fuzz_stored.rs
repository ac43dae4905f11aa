//! Stored-state fuzzer: corrupts one tenant's delete requests and limit overrides, then restarts the server.
//!
//! The server must start, and another tenant must still be able to push and to query all of its entries.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use skald_harness::random::Random;
use skald_harness::server::{Client, Setup};
use skald_harness::{clock, workspace};

use crate::query_fuzzer;

/// The tenant whose files are corrupted.
const VICTIM: &str = "victim";

/// The tenant that must be unaffected.
const BYSTANDER: &str = "other";

const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

const CONFIG: &str = "
auth_enabled: true
compactor: {compaction_interval: 1s, delete_request_cancel_period: 1s, retention_enabled: true}
";

/// Options of `fuzz-stored`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Duration of the run.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The seed of the first round. Each further round uses the next seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Runs rounds until the time is up. Returns `true` if there are no findings.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let deadline = Instant::now() + Duration::from_secs(args.seconds);
    let mut seed = args.seed;
    let mut findings = 0;
    while Instant::now() < deadline && findings < 20 {
        let directory = crate::temp_dir("skald-stored-")?;
        if let Err(error) = run_round(seed, &binary, directory.path()) {
            findings += 1;
            println!("round {seed}: {error:#}\n  {}", directory.keep().display());
        }
        seed += 1;
    }
    println!("fuzz-stored: {} rounds, {findings} findings", seed - args.seed);
    Ok(findings == 0)
}

/// Stores entries and delete requests, corrupts the state of [`VICTIM`] while the server is down, and checks
/// [`BYSTANDER`] after the restart.
fn run_round(seed: u64, binary: &Path, directory: &Path) -> Result<()> {
    let mut random = Random::new(seed, 0);
    let overrides = directory.join("overrides.yaml");
    std::fs::write(&overrides, "").context("failed to write the overrides")?;
    let config = format!("{CONFIG}runtime_config: {{file: {}}}\n", overrides.display());
    let setup = Setup::new(binary, directory, &config)?;
    let client = setup.client();
    let mut server = setup.start()?;
    for n in 0..3 {
        push(&client, VICTIM, n)?;
        push(&client, BYSTANDER, n)?;
        // The first request is always valid, so that the table refers to a delete request list.
        let query =
            if n == 0 { r#"{app="x"} |= "9""#.to_owned() } else { query_fuzzer::query(random.next()) };
        let parameters = [("query", query.as_str()), ("start", "1700000000")];
        let response = client.post_params_as(VICTIM, "/loki/api/v1/delete", &parameters)?;
        if !matches!(response.status, 204 | 400) {
            bail!("delete request {query} returned status {}: {}", response.status, response.text());
        }
        if n == 1 {
            client.flush()?;
        }
    }
    server.stop()?;

    let deletes_directory = directory.join("data").join("tables").join(VICTIM).join("_skald").join("deletes");
    for file in files(&deletes_directory)? {
        let bytes = std::fs::read(&file).context("failed to read a delete request list")?;
        std::fs::write(&file, corrupt(&mut random, &bytes))
            .context("failed to corrupt a delete request list")?;
    }
    std::fs::write(&overrides, format!("overrides:\n  {VICTIM}: {}\n", random_limits(&mut random)))
        .context("failed to write the overrides")?;

    server = setup.spawn()?;
    setup.wait_ready(&mut server, STARTUP_TIMEOUT)?;
    for n in 3..5 {
        push(&client, BYSTANDER, n)?;
        // Any status is acceptable, but the server must respond.
        client.get_as(VICTIM, "/loki/api/v1/query_range", &[("query", r#"{app="x"}"#)])?;
        // A flush of all tenants may fail because of the victim, but that of the bystander must succeed.
        client.flush().ok();
        let flush = client.post_as(BYSTANDER, "/flush/tenant", "text/plain", b"")?;
        ensure!(flush.status == 204, "bystander's flush returned status {}: {}", flush.status, flush.text());
        let query = [("query", r#"sum(count_over_time({app="x"}[1h]))"#)];
        let found = client.get_as(BYSTANDER, "/loki/api/v1/query", &query)?.json()?;
        let found = found["data"]["result"][0]["value"][1].as_str().unwrap_or("0").to_owned();
        ensure!(found == (n + 1).to_string(), "expected {} entries for the bystander, got {found}", n + 1);
    }
    server.stop_within(Duration::from_secs(35))?;
    let log = setup.log()?;
    log.lines()
        .find(|line| line.contains("panicked"))
        .map_or(Ok(()), |line| bail!("panic in the server log: {line}"))
}

fn push(client: &Client, tenant: &str, n: u64) -> Result<()> {
    let values = serde_json::json!([[clock::now().to_string(), format!("number {n}")]]);
    let body = serde_json::json!({"streams": [{"stream": {"app": "x"}, "values": values}]}).to_string();
    match client.post_as(tenant, "/loki/api/v1/push", "application/json", body.as_bytes())? {
        response if response.status == 204 => Ok(()),
        response => bail!("push for {tenant} returned status {}: {}", response.status, response.text()),
    }
}

fn files(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries =
        std::fs::read_dir(directory).with_context(|| format!("failed to list {}", directory.display()))?;
    Ok(entries.filter_map(|entry| Some(entry.ok()?.path())).filter(|path| path.is_file()).collect())
}

/// Empties or truncates a delete request list, flips a bit, or substitutes garbage or random queries.
fn corrupt(random: &mut Random, bytes: &[u8]) -> Vec<u8> {
    let offset = random.index(bytes.len().max(1));
    match random.within(0..6) {
        0 => Vec::new(),
        1 => bytes[..offset].to_vec(),
        2 => {
            let mut bytes = bytes.to_vec();
            bytes.iter_mut().skip(offset).take(1).for_each(|byte| *byte ^= 1 << random.within(0..8));
            bytes
        }
        3 => (0..random.within(1..1000)).map(|_| random.within(0..256) as u8).collect(),
        _ => {
            let Ok(mut list) = serde_json::from_slice::<serde_json::Value>(bytes) else { return Vec::new() };
            for request in list["requests"].as_array_mut().into_iter().flatten() {
                request["query"] = query_fuzzer::query(random.next()).into();
                if random.percent(20) {
                    request["start"] = (random.next() as i64).into();
                }
            }
            list.to_string().into_bytes()
        }
    }
}

/// Returns random limit overrides, most of which are invalid.
fn random_limits(random: &mut Random) -> &'static str {
    const LIMITS: &[&str] = &[
        "{}",
        "7",
        "{max_line_size: x}",
        "{max_line_size: -1}",
        "{no_such_key: 1}",
        "{retention_period: 1ns}",
        "{retention_stream: [{selector: '{a=~\"(\"}', period: 24h}]}",
        "{retention_stream: [{selector: '{a=~\"\\pL{1000}\"}', period: 24h}]}",
        "{blocked_queries: [{pattern: '(', regex: true}]}",
        "{query_timeout: 1ns, max_query_series: 0}",
        "{deletion_mode: disabled}",
    ];
    random.pick(LIMITS)
}
