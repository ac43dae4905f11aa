//! A thread that pushes entries, deletes them, and pushes to the same streams again: a new entry, or one of those that were
//! deleted. As soon as a delete request is accepted, no query may show the deleted entries. The later ones must be there.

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

/// Number of entries in a round that are deleted.
const DELETED: u64 = 20;
/// Longest time until all delete requests are processed, after all members are back. A request is processed only
/// when flushes that did not know it have had the time to end.
const CARRIED_OUT: Duration = Duration::from_secs(120);

/// The state of a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum RoundState {
    /// The entries that will be deleted are being pushed.
    #[default]
    Begun,
    /// The delete request was accepted.
    Deleted,
    /// The later entry may have been sent.
    LaterSent,
    /// The later entry was acknowledged.
    Later,
}

/// The states of all rounds.
#[derive(Debug, Default)]
pub(super) struct DeleteRounds(Mutex<Vec<RoundState>>);

impl DeleteRounds {
    fn set(&self, number: usize, round: RoundState) {
        let mut rounds = self.0.lock().expect("no thread panics with the rounds locked");
        let count = rounds.len().max(number + 1);
        rounds.resize(count, RoundState::Begun);
        rounds[number] = round;
    }

    fn get(&self, number: usize) -> RoundState {
        self.0.lock().expect("no thread panics with the rounds locked")[number]
    }

    /// Returns the number of rounds.
    pub(super) fn len(&self) -> usize {
        self.0.lock().expect("no thread panics with the rounds locked").len()
    }

    /// Returns the fewest and the most entries that may be left at the end.
    pub(super) fn left(&self) -> (u64, u64) {
        let rounds = self.0.lock().expect("no thread panics with the rounds locked");
        let count = |at_least: RoundState| rounds.iter().filter(|r| **r >= at_least).count() as u64;
        (count(RoundState::Later), count(RoundState::LaterSent))
    }
}

/// Runs one round after the other until the test ends.
pub(super) fn run(shared: &Shared) {
    let mut random = Random::new(shared.seed, 0xde1e7e);
    let mut number = 0;
    while !shared.stopped() {
        if let Err(error) = round(shared, number, &mut random) {
            return shared.add_finding(format!("round {number} of deletes: {error:#}"));
        }
        number += 1;
        sleep(random.millis(100..1500));
    }
}

fn round(shared: &Shared, number: usize, random: &mut Random) -> Result<()> {
    shared.rounds.set(number, RoundState::Begun);
    push(shared, number, 0..DELETED)?;
    let selector = selector(number);
    // Half of them name lines, so that blocks have to be rewritten row by row.
    let query = if random.percent(50) { selector } else { format!("{selector} |= \"of round\"") };
    // Until now, when it is accepted.
    let start = (shared.start / 1_000_000_000).to_string();
    let parameters = [("query", query.as_str()), ("start", &start)];
    with_retries(shared, "a delete request", |door| {
        let answer = door.post_with("/loki/api/v1/delete", &parameters)?;
        if answer.status == 204 { Ok(()) } else { bail!("status {}: {}", answer.status, answer.text()) }
    })?;
    shared.rounds.set(number, RoundState::Deleted);
    shared.rounds.set(number, RoundState::LaterSent);
    let later = if random.percent(50) { 0 } else { DELETED };
    push(shared, number, later..later + 1)?;
    shared.rounds.set(number, RoundState::Later);
    Ok(())
}

fn selector(number: usize) -> String {
    format!("{{job=\"deleted\", round=\"{number}\"}}")
}

fn push(shared: &Shared, number: usize, entries: std::ops::Range<u64>) -> Result<()> {
    let labels = vec![("job".into(), "deleted".into()), ("round".into(), number.to_string())];
    let entry = |n: u64| Entry {
        timestamp: shared.start + n as i64 * 1_000_000,
        line: format!("entry {n} of round {number} in run {}", shared.seed),
        metadata: Vec::new(),
    };
    push_with_retries(shared, &[Stream { labels, entries: entries.map(entry).collect() }])
}

/// Counts the entries of a round. Returns a finding if the number is wrong, and an error if the query was not
/// answered.
pub(super) fn count(shared: &Shared, door: &Client, number: usize) -> Result<Option<String>> {
    let before = shared.rounds.get(number);
    let end = shared.start / 1_000_000_000 + 3600;
    let query = format!("sum(count_over_time({}[3602s]))", selector(number));
    let parameters = [("query", query.as_str()), ("time", &end.to_string())];
    let answer = super::checker::ok(door.get("/loki/api/v1/query", &parameters)?)?.json()?;
    let after = shared.rounds.get(number);
    let counted = answer["data"]["result"][0]["value"][1].as_str().unwrap_or("0");
    let counted: u64 = counted.parse().with_context(|| format!("{counted} is not a number"))?;
    let least = u64::from(before == RoundState::Later);
    let most = match before {
        // The request may be accepted at any moment.
        RoundState::Begun => DELETED + u64::from(after >= RoundState::LaterSent),
        _ => u64::from(after >= RoundState::LaterSent),
    };
    Ok((!(least..=most).contains(&counted)).then(|| {
        format!("{query} is {counted}, {least} to {most} are right ({before:?} before, {after:?} after)")
    }))
}

/// Runs after all members are back: counts the entries of all rounds, and waits until all delete requests are
/// processed.
pub(super) fn finish(shared: &Shared) -> Result<()> {
    for number in 0..shared.rounds.len() {
        let found = count(shared, &shared.doors[0], number).context("counting what is deleted")?;
        found.into_iter().for_each(|finding| shared.add_finding(finding));
    }
    let begun = Instant::now();
    loop {
        let answer = shared.doors[0].get("/loki/api/v1/delete", &[])?.json()?;
        let requests = answer.as_array().context("no list of delete requests")?;
        let open = requests.iter().filter(|r| r["status"] != "processed").count();
        if open == 0 {
            println!(
                "cluster-test: {} delete requests carried out within {:.0} s",
                requests.len(),
                begun.elapsed().as_secs_f64()
            );
            break;
        }
        if begun.elapsed() > CARRIED_OUT {
            shared.add_finding(format!("{open} delete requests are not carried out after {CARRIED_OUT:?}"));
            break;
        }
        sleep(Duration::from_millis(500));
    }
    for number in 0..shared.rounds.len() {
        let found = count(shared, &shared.doors[0], number).context("counting what is left")?;
        found.into_iter().for_each(|finding| shared.add_finding(finding));
    }
    shared.answered.fetch_add(2 * shared.rounds.len() as u64, Ordering::Relaxed);
    Ok(())
}
