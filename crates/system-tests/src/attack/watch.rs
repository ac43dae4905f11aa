//! Watches a server during an attack, as others see it. The server holds if:
//!
//! - the process lives, and `/ready` answers within [`READY_MAX`] all the while;
//! - another tenant's pushes and queries are answered, each within [`ANSWER_MAX`], and nothing of it is lost;
//! - resident memory stays below the sum of the budgets and [`ALLOWANCE`], and comes back.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use skald_harness::clock;
use skald_harness::process::Process;
use skald_harness::server::{Client, Setup};
use skald_harness::usage::{Sampler, resident_bytes};

use crate::budgets;

/// Longest time that `/ready` may take.
const READY_MAX: Duration = Duration::from_secs(2);

/// Longest time that a push or a query of another tenant may take.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// Memory beyond the budgets, in MiB.
const ALLOWANCE: u64 = 150;

/// Time after which memory that an attack took must be free again.
const RETURN_MAX: Duration = Duration::from_secs(20);

/// The tenant that only wants to work.
const BYSTANDER: &str = "bystander";

/// The threads that watch a server.
pub(super) struct Watch {
    stop: Arc<AtomicBool>,
    sampler: Arc<Sampler>,
    resident_before: u64,
    ready: JoinHandle<Vec<String>>,
    bystander: JoinHandle<(Vec<String>, Bystander)>,
}

impl Watch {
    /// Begins to watch.
    pub(super) fn start(setup: &Setup, server: &Process) -> Result<Self> {
        let (stop, sampler) = (Arc::new(AtomicBool::new(false)), Arc::new(Sampler::default()));
        let mut bystander = Bystander::default();
        bystander.work(&setup.client()).context("before the attack")?;
        let resident_before = resident_bytes(server.id()).unwrap_or_default();
        let (pid, sampling) = (server.id(), Arc::clone(&sampler));
        thread::spawn(move || sampling.run(pid));
        let (client, stopped) = (setup.client(), Arc::clone(&stop));
        let ready = thread::spawn(move || {
            repeat(&stopped, READY_MAX, "/ready", || match client.get("/ready", &[])?.status {
                200 => Ok(()),
                status => bail!("status {status}"),
            })
        });
        let (client, stopped) = (setup.client(), Arc::clone(&stop));
        let bystander = thread::spawn(move || {
            let findings = repeat(&stopped, ANSWER_MAX, "another tenant", || bystander.work(&client));
            (findings, bystander)
        });
        Ok(Self { stop, sampler, resident_before, ready, bystander })
    }

    /// Ends the watch. Returns what went wrong, and the other tenant.
    pub(super) fn end(self, server: &Process) -> (Vec<String>, Bystander) {
        self.stop.store(true, Ordering::Relaxed);
        let mut findings = self.ready.join().expect("the thread does not panic");
        let (more, bystander) = self.bystander.join().expect("the thread does not panic");
        findings.extend(more);
        let limit = budgets::sum() + ALLOWANCE;
        let peak = self.sampler.peak() >> 20;
        if peak > limit {
            findings.push(format!("{peak} MiB resident, more than {limit} MiB"));
        }
        let (start, limit) = (Instant::now(), self.resident_before + (ALLOWANCE << 20));
        while resident_bytes(server.id()).unwrap_or_default() > limit {
            if start.elapsed() > RETURN_MAX {
                let now = resident_bytes(server.id()).unwrap_or_default() >> 20;
                findings.push(format!(
                    "{now} MiB resident {RETURN_MAX:?} later, {} MiB before the attack",
                    self.resident_before >> 20
                ));
                break;
            }
            sleep(Duration::from_millis(50));
        }
        self.sampler.stop();
        (findings, bystander)
    }
}

/// Repeats a call until it is stopped. Returns the first failure, and the longest time if it is over `limit`.
fn repeat(
    stop: &AtomicBool,
    limit: Duration,
    name: &str,
    mut call: impl FnMut() -> Result<()>,
) -> Vec<String> {
    let (mut longest, mut failure) = (Duration::ZERO, None);
    while !stop.load(Ordering::Relaxed) {
        let start = Instant::now();
        let result = call();
        longest = longest.max(start.elapsed());
        if let Err(error) = result {
            failure.get_or_insert(format!("{name} failed: {error:#}"));
        }
        sleep(Duration::from_millis(50));
    }
    let slow = (longest > limit).then(|| format!("{name} waited {longest:.1?}, longer than {limit:?}"));
    failure.into_iter().chain(slow).collect()
}

/// A tenant that pushes an entry and finds it, again and again.
#[derive(Debug, Default)]
pub(super) struct Bystander {
    acknowledged: u64,
}

impl Bystander {
    pub(super) fn work(&mut self, client: &Client) -> Result<()> {
        let line = format!("number {}", self.acknowledged + 1);
        let entry = serde_json::json!([clock::now().to_string(), line]);
        let body =
            serde_json::json!({"streams": [{"stream": {"app": "work"}, "values": [entry]}]}).to_string();
        let answer = client.post_as(BYSTANDER, "/loki/api/v1/push", "application/json", body.as_bytes())?;
        if answer.status != 204 {
            bail!("its push got status {}: {}", answer.status, answer.text());
        }
        self.acknowledged += 1;
        self.missing(client)?.map_or(Ok(()), |missing| bail!(missing))
    }

    /// Returns a finding if not every acknowledged entry is there once.
    pub(super) fn missing(&self, client: &Client) -> Result<Option<String>> {
        let query = r#"sum(count_over_time({app="work"}[1h]))"#;
        let answer = client.get_as(BYSTANDER, "/loki/api/v1/query", &[("query", query)])?.json()?;
        let counted = answer["data"]["result"][0]["value"][1].as_str().unwrap_or("0").to_owned();
        let finding = format!("another tenant finds {counted} of its {} entries", self.acknowledged);
        Ok((counted != self.acknowledged.to_string()).then_some(finding))
    }
}
