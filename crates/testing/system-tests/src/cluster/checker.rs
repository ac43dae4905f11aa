//! A thread that continuously runs queries and verifies their results.
//!
//! Pushes continue meanwhile, so a result must include every entry that was acknowledged before the query,
//! and may include any that was sent before it returned.
//!
//! The entries come from *pushers*, which are test threads that each push their own numbered sequence.

use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use skald_harness::random::Random;
use skald_harness::response;
use skald_harness::server::Client;

use super::pusher::{entry, selector};
use super::{Shared, deleter, expirer};

/// Maximum time without a successful query, given that at most one member is down at a time.
const MAX_UNAVAILABILITY: Duration = Duration::from_secs(45);

/// Sends queries until the test ends.
pub(super) fn run(shared: &Shared, index: usize) {
    let mut random = Random::new(shared.seed, 0xc4ec + index as u64);
    let mut last_response = Instant::now();
    while !shared.is_stopped() {
        match random_query(shared, &mut random) {
            Ok(None) => {
                shared.queries_succeeded.fetch_add(1, Ordering::Relaxed);
                last_response = Instant::now();
            }
            Ok(Some(finding)) => {
                shared.add_finding(finding);
                last_response = Instant::now();
            }
            // A failed query is not a wrong result, so errors are tolerated for a limited time.
            Err(error) => {
                shared.add_failure(&format!("query: {error:#}"));
                if last_response.elapsed() > MAX_UNAVAILABILITY {
                    shared.add_finding(format!("no query succeeded for {MAX_UNAVAILABILITY:?}: {error:#}"));
                    last_response = Instant::now();
                }
            }
        }
        sleep(random.millis(20..200));
    }
}

/// Runs one query through a random ready gateway. A wrong result is a finding, and a failed query an error.
fn random_query(shared: &Shared, random: &mut Random) -> Result<Option<String>> {
    let pusher = random.index(shared.pushers.len());
    let gateways = shared.ready_gateways();
    let gateway = &gateways[random.index(gateways.len())];
    match random.within(0..100) {
        0..50 => count(shared, gateway, pusher),
        50..70 => read_sample(shared, gateway, pusher, random),
        70..85 => expirer::check(shared, gateway, random),
        _ => match shared.delete_rounds.len() as u64 {
            0 => Ok(None),
            rounds => deleter::count(shared, gateway, random.within(0..rounds) as usize),
        },
    }
}

/// Counts all entries of one pusher. A wrong count is a finding, and a failed query an error.
fn count(shared: &Shared, gateway: &Client, pusher: usize) -> Result<Option<String>> {
    let progress = &shared.pushers[pusher];
    let min = progress.acknowledged();
    if min == 0 {
        return Ok(None);
    }

    // Entries are 1 ms apart. The 600 s margin covers those that are sent while the query runs.
    let end = shared.start / 1_000_000_000 + progress.sent() as i64 / 1000 + 600;
    let range_seconds = end - shared.start / 1_000_000_000 + 2;
    let query = format!("sum(count_over_time({}[{range_seconds}s]))", selector(pusher));
    let counted = query_count(gateway, &query, end)?;
    let max = progress.sent();

    if (min..=max).contains(&counted) {
        return Ok(None);
    }
    Ok(Some(format!(
        "{query}: expected {min} (acknowledged before) to {max} (sent by the end), got {counted}"
    )))
}

/// Reads and verifies a random range of up to 500 acknowledged entries.
fn read_sample(
    shared: &Shared,
    gateway: &Client,
    pusher: usize,
    random: &mut Random,
) -> Result<Option<String>> {
    let acknowledged = shared.pushers[pusher].acknowledged();
    if acknowledged == 0 {
        return Ok(None);
    }

    // Prefer recent entries. A flush may be moving them from the ingesters to the table, which is when a
    // query is most likely to miss them or to return them twice.
    let first = if random.percent(70) {
        acknowledged.saturating_sub(random.within(1..1000))
    } else {
        random.within(0..acknowledged)
    };
    read(shared, gateway, pusher, first, (first + 500).min(acknowledged))
}

/// Reads and verifies the entries `first..end`, all of which were acknowledged.
fn read(shared: &Shared, gateway: &Client, pusher: usize, first: u64, end: u64) -> Result<Option<String>> {
    let nth = |n: u64| entry(shared.start, shared.seed, pusher, n);
    let query = selector(pusher);
    let direction = if first.is_multiple_of(2) { "forward" } else { "backward" };
    let from = nth(first).timestamp.to_string();
    let to = nth(end).timestamp.to_string();
    let parameters =
        [("query", &*query), ("start", &from), ("end", &to), ("limit", "5000"), ("direction", direction)];
    let response = gateway.get("/loki/api/v1/query_range", &parameters)?.json()?;

    let mut found: Vec<(i64, String)> =
        response::entries(&response)?.into_iter().map(|(_, e)| (e.timestamp, e.line)).collect();
    found.sort();
    let expected: Vec<(i64, String)> = (first..end).map(nth).map(|e| (e.timestamp, e.line)).collect();
    if found == expected {
        return Ok(None);
    }

    let missing = expected.iter().filter(|e| !found.contains(e)).count();
    let unexpected = found.len() + missing - expected.len();
    let first_missing = expected.iter().find(|e| !found.contains(e));
    Ok(Some(format!(
        "{query} from {first} to {end} {direction}: {missing} of {} missing, {unexpected} unexpected; first missing: \
         {first_missing:?}",
        expected.len()
    )))
}

/// Runs an instant query at `time`, in Unix seconds, and returns its value. An empty result counts as 0.
pub(super) fn query_count(gateway: &Client, query: &str, time: i64) -> Result<u64> {
    let parameters = [("query", query), ("time", &time.to_string())];
    let response = gateway.get("/loki/api/v1/query", &parameters)?.json()?;
    let counted = response["data"]["result"][0]["value"][1].as_str().unwrap_or("0");
    counted.parse().with_context(|| format!("{counted} is not a number"))
}

/// Verifies every pusher's entry count through every gateway. The pushers must have stopped.
pub(super) fn count_all(shared: &Shared, phase: &str) -> Result<()> {
    for gateway in &shared.gateways {
        for pusher in 0..shared.pushers.len() {
            let found =
                count(shared, gateway, pusher).with_context(|| format!("failed to count entries {phase}"))?;
            if let Some(finding) = found {
                shared.add_finding(format!("{phase}: {finding}"));
            }
        }
    }
    println!("cluster-test: checked entry counts {phase}");
    Ok(())
}

/// Reads and verifies all acknowledged entries.
pub(super) fn read_all(shared: &Shared) -> Result<()> {
    for pusher in 0..shared.pushers.len() {
        let acknowledged = shared.pushers[pusher].acknowledged();
        for first in (0..acknowledged).step_by(4000) {
            let end = (first + 4000).min(acknowledged);
            let found = read(shared, &shared.gateways[0], pusher, first, end)
                .context("failed to read all entries")?;
            if let Some(finding) = found {
                shared.add_finding(finding);
            }
        }
    }
    Ok(())
}
