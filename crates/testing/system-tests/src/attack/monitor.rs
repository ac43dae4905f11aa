//! Monitors a server's availability and memory during an attack. The server passes if:
//!
//! - the process stays alive, and `/ready` always responds within [`MAX_READY_LATENCY`];
//! - another tenant's pushes and queries succeed within [`MAX_REQUEST_LATENCY`], and none of its entries are
//!   lost;
//! - resident memory stays below the sum of the configured memory budgets plus [`OVERHEAD_MIB`], and is
//!   released afterwards.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use skald_harness::clock;
use skald_harness::process::Process;
use skald_harness::server::{Client, Setup};
use skald_harness::usage::{MemorySampler, resident_bytes};

use crate::budgets;

const MAX_READY_LATENCY: Duration = Duration::from_secs(2);

/// Maximum latency of one push and query by another tenant.
const MAX_REQUEST_LATENCY: Duration = Duration::from_secs(10);

/// Memory allowed on top of the budgets.
const OVERHEAD_MIB: u64 = 150;

/// Maximum time for the server to release the memory that an attack consumed.
const MEMORY_RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// The well-behaved tenant.
const BYSTANDER: &str = "bystander";

/// The background threads that probe the server.
pub(super) struct Monitor {
    stop: Arc<AtomicBool>,
    sampler: Arc<MemorySampler>,
    resident_before: u64,
    ready: JoinHandle<Vec<String>>,
    bystander: JoinHandle<Observations>,
}

/// The outcome of monitoring.
pub(super) struct Observations {
    pub(super) findings: Vec<String>,
    /// The well-behaved tenant, whose entries must also survive a restart.
    pub(super) bystander: Bystander,
}

impl Monitor {
    pub(super) fn start(setup: &Setup, server: &Process) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let sampler = Arc::new(MemorySampler::default());
        let mut bystander = Bystander::default();
        bystander.push_and_verify(&setup.client()).context("before the attack")?;

        let resident_before = resident_bytes(server.id()).unwrap_or_default();
        let pid = server.id();
        let sampling = Arc::clone(&sampler);
        thread::spawn(move || sampling.run(pid));

        let client = setup.client();
        let stopped = Arc::clone(&stop);
        let ready = thread::spawn(move || {
            probe(&stopped, MAX_READY_LATENCY, "/ready", || match client.get("/ready", &[])?.status {
                200 => Ok(()),
                status => bail!("status {status}"),
            })
        });

        let client = setup.client();
        let stopped = Arc::clone(&stop);
        let bystander = thread::spawn(move || {
            let findings =
                probe(&stopped, MAX_REQUEST_LATENCY, "another tenant", || bystander.push_and_verify(&client));
            Observations { findings, bystander }
        });

        Ok(Self { stop, sampler, resident_before, ready, bystander })
    }

    /// Stops monitoring and checks the server's memory.
    pub(super) fn finish(self, server: &Process) -> Observations {
        self.stop.store(true, Ordering::Relaxed);
        let mut findings = self.ready.join().expect("readiness probe panicked");
        let observed = self.bystander.join().expect("bystander thread panicked");
        findings.extend(observed.findings);

        let limit = budgets::total_mib() + OVERHEAD_MIB;
        let peak = self.sampler.peak() >> 20;
        if peak > limit {
            findings.push(format!("peak RSS of {peak} MiB exceeds {limit} MiB"));
        }

        let start = Instant::now();
        let limit = self.resident_before + (OVERHEAD_MIB << 20);
        while resident_bytes(server.id()).unwrap_or_default() > limit {
            if start.elapsed() > MEMORY_RELEASE_TIMEOUT {
                let now = resident_bytes(server.id()).unwrap_or_default() >> 20;
                findings.push(format!(
                    "RSS is still {now} MiB after {MEMORY_RELEASE_TIMEOUT:?}, was {} MiB before the attack",
                    self.resident_before >> 20
                ));
                break;
            }
            sleep(Duration::from_millis(50));
        }

        self.sampler.stop();
        Observations { findings, bystander: observed.bystander }
    }
}

/// Repeats `call` until `stop` is set. Reports the first failure, and a maximum latency above `limit`.
fn probe(
    stop: &AtomicBool,
    limit: Duration,
    name: &str,
    mut call: impl FnMut() -> Result<()>,
) -> Vec<String> {
    let mut max_latency = Duration::ZERO;
    let mut failure = None;
    while !stop.load(Ordering::Relaxed) {
        let start = Instant::now();
        let result = call();
        max_latency = max_latency.max(start.elapsed());
        if let Err(error) = result {
            failure.get_or_insert(format!("{name} failed: {error:#}"));
        }
        sleep(Duration::from_millis(50));
    }

    let mut findings = Vec::from_iter(failure);
    if max_latency > limit {
        findings.push(format!("{name} waited {max_latency:.1?}, longer than {limit:?}"));
    }
    findings
}

/// A well-behaved tenant that repeatedly pushes an entry and verifies its entry count.
#[derive(Debug, Default)]
pub(super) struct Bystander {
    acknowledged: u64,
}

impl Bystander {
    pub(super) fn push_and_verify(&mut self, client: &Client) -> Result<()> {
        let line = format!("number {}", self.acknowledged + 1);
        let entry = serde_json::json!([clock::now().to_string(), line]);
        let body =
            serde_json::json!({"streams": [{"stream": {"app": "work"}, "values": [entry]}]}).to_string();
        let response = client.post_as(BYSTANDER, "/loki/api/v1/push", "application/json", body.as_bytes())?;
        ensure!(response.status == 204, "push returned status {}: {}", response.status, response.text());
        self.acknowledged += 1;

        if let Some(finding) = self.verify_count(client)? {
            bail!(finding);
        }
        Ok(())
    }

    /// Returns a finding if the stored entry count differs from the acknowledged count.
    pub(super) fn verify_count(&self, client: &Client) -> Result<Option<String>> {
        let query = r#"sum(count_over_time({app="work"}[1h]))"#;
        let response = client.get_as(BYSTANDER, "/loki/api/v1/query", &[("query", query)])?.json()?;
        let count = response["data"]["result"][0]["value"][1].as_str().unwrap_or("0").to_owned();
        let finding = format!("expected {} entries for the bystander, got {count}", self.acknowledged);
        Ok((count != self.acknowledged.to_string()).then_some(finding))
    }
}
