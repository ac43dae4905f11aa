//! A thread that tests delete requests.
//!
//! Each round pushes entries, deletes them, and then pushes one more entry to the same stream: either a new
//! one or a copy of a deleted one. Once the delete request is accepted, no query may return the deleted
//! entries. The entry pushed afterwards must be returned.

use std::ops::{Range, RangeInclusive};
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use skald_harness::push::{Entry, Stream};
use skald_harness::random::Random;
use skald_harness::server::Client;

use super::Shared;
use super::pusher::{push_with_retries, with_retries};

const DELETED_PER_ROUND: u64 = 20;
/// Maximum time for all delete requests to be processed after the cluster has recovered. A flush that started
/// before a request may still commit matching entries, so the compactor waits for such flushes before it
/// marks the request as processed.
const PROCESSING_TIMEOUT: Duration = Duration::from_secs(120);

/// The progress of one round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum RoundState {
    /// The entries to be deleted are being pushed.
    #[default]
    Started,
    /// The delete request was accepted.
    Deleted,
    /// The push that follows the delete request may have been sent.
    RepushSent,
    /// The push that follows the delete request was acknowledged.
    RepushAcknowledged,
}

#[derive(Debug, Default)]
pub(super) struct DeleteRounds {
    /// Indexed by round number.
    states: Mutex<Vec<RoundState>>,
    running: Mutex<()>,
}

impl DeleteRounds {
    /// Runs `work` while no other round can begin.
    pub(super) fn exclusively<T>(&self, work: impl FnOnce() -> T) -> T {
        let _guard = self.running.lock().expect("lock poisoned");
        work()
    }

    fn set(&self, round: usize, state: RoundState) {
        let mut rounds = self.states.lock().expect("lock poisoned");
        let count = rounds.len().max(round + 1);
        rounds.resize(count, RoundState::Started);
        rounds[round] = state;
    }

    fn get(&self, round: usize) -> RoundState {
        self.states.lock().expect("lock poisoned")[round]
    }

    pub(super) fn len(&self) -> usize {
        self.states.lock().expect("lock poisoned").len()
    }

    /// Returns the minimum and maximum number of entries that may remain at the end.
    pub(super) fn remaining_bounds(&self) -> RangeInclusive<u64> {
        let rounds = self.states.lock().expect("lock poisoned");
        let acknowledged = rounds.iter().filter(|state| **state >= RoundState::RepushAcknowledged).count();
        let sent = rounds.iter().filter(|state| **state >= RoundState::RepushSent).count();
        acknowledged as u64..=sent as u64
    }
}

/// Runs rounds until the test ends.
pub(super) fn run(shared: &Shared, max_pause: Duration) {
    let mut random = Random::new(shared.seed, 0xde1e7e);
    let mut round = 0;
    while !shared.is_stopped() {
        if let Err(error) = shared.delete_rounds.exclusively(|| run_round(shared, round, &mut random)) {
            return shared.add_finding(format!("delete round {round}: {error:#}"));
        }
        round += 1;
        sleep(random.millis(100..max_pause.as_millis() as u64));
    }
}

fn run_round(shared: &Shared, round: usize, random: &mut Random) -> Result<()> {
    shared.delete_rounds.set(round, RoundState::Started);
    push(shared, round, 0..DELETED_PER_ROUND)?;

    let selector = selector(round);
    // Half of the requests have a line filter, which forces row-level block rewrites.
    let query = if random.percent(50) { selector } else { format!("{selector} |= \"of round\"") };
    // Without `end`, the range extends to the time when the request is accepted.
    let start = (shared.start / 1_000_000_000).to_string();
    let parameters = [("query", query.as_str()), ("start", &start)];
    with_retries(shared, "a delete request", |gateway| {
        let response = gateway.post_params("/loki/api/v1/delete", &parameters)?;
        if response.status == 204 { Ok(()) } else { bail!("status {}: {}", response.status, response.text()) }
    })?;
    shared.delete_rounds.set(round, RoundState::Deleted);

    shared.delete_rounds.set(round, RoundState::RepushSent);
    // Entry 0 is a copy of a deleted entry; entry `DELETED_PER_ROUND` is new.
    let repushed = if random.percent(50) { 0 } else { DELETED_PER_ROUND };
    push(shared, round, repushed..repushed + 1)?;
    shared.delete_rounds.set(round, RoundState::RepushAcknowledged);
    Ok(())
}

fn selector(round: usize) -> String {
    format!("{{job=\"deleted\", round=\"{round}\"}}")
}

fn push(shared: &Shared, round: usize, numbers: Range<u64>) -> Result<()> {
    let mut entries = Vec::new();
    for number in numbers {
        let line = format!("entry {number} of round {round} in run {}", shared.seed);
        entries.push(Entry::new(shared.start + number as i64 * 1_000_000, line));
    }
    push_with_retries(shared, &[Stream::new(&[("job", "deleted"), ("round", &round.to_string())], entries)])
}

/// Counts the entries of a round. Returns a finding if the count is wrong, and an error if the query failed.
pub(super) fn count(shared: &Shared, gateway: &Client, round: usize) -> Result<Option<String>> {
    let before = shared.delete_rounds.get(round);
    // All entries have timestamps at the start of the run. The range covers the hour after that start, and
    // two seconds before it to allow for rounding.
    let end = shared.start / 1_000_000_000 + 3600;
    let query = format!("sum(count_over_time({}[3602s]))", selector(round));
    let counted = super::checker::query_count(gateway, &query, end)?;
    let after = shared.delete_rounds.get(round);

    // The round may advance during the query, so the bounds depend on its state before and after.
    let min = u64::from(before == RoundState::RepushAcknowledged);
    let max = match before {
        // The request may be accepted at any moment.
        RoundState::Started => DELETED_PER_ROUND + u64::from(after >= RoundState::RepushSent),
        _ => u64::from(after >= RoundState::RepushSent),
    };
    if (min..=max).contains(&counted) {
        return Ok(None);
    }
    Ok(Some(format!("{query}: expected {min} to {max}, got {counted} ({before:?} before, {after:?} after)")))
}

/// After recovery, verifies all rounds before and after their delete requests are processed.
pub(super) fn finish(shared: &Shared) -> Result<()> {
    verify_rounds(shared).context("failed to count entries before delete processing")?;

    let start = Instant::now();
    loop {
        let response = shared.gateways[0].get("/loki/api/v1/delete", &[])?.json()?;
        let requests = response.as_array().context("expected a list of delete requests")?;
        let pending = requests.iter().filter(|r| r["status"] != "processed").count();
        if pending == 0 {
            let total = requests.len();
            let seconds = start.elapsed().as_secs_f64();
            println!("cluster-test: {total} delete requests processed within {seconds:.0} s");
            break;
        }
        if start.elapsed() > PROCESSING_TIMEOUT {
            shared.add_finding(format!(
                "{pending} delete requests are still pending after {PROCESSING_TIMEOUT:?}"
            ));
            break;
        }
        sleep(Duration::from_millis(500));
    }

    verify_rounds(shared).context("failed to count entries after delete processing")?;
    shared.queries_succeeded.fetch_add(2 * shared.delete_rounds.len() as u64, Ordering::Relaxed);
    Ok(())
}

fn verify_rounds(shared: &Shared) -> Result<()> {
    for round in 0..shared.delete_rounds.len() {
        if let Some(finding) = count(shared, &shared.gateways[0], round)? {
            shared.add_finding(finding);
        }
    }
    Ok(())
}
