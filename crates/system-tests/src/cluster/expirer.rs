//! A thread that pushes entries whose age is close to the retention period. Some have expired when they arrive,
//! some expire during the test, some stay. Queries must show no expired entry, and every other entry once. The
//! same entries also go to streams without a retention rule, so that blocks must be rewritten and do not go as a
//! whole.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result};
use skald_harness::answer;
use skald_harness::clock::now;
use skald_harness::push::{Entry, Stream};
use skald_harness::python::Row;
use skald_harness::random::Random;
use skald_harness::server::Client;

use super::Shared;
use super::checker::ok;
use super::pusher::push_with_retries;

/// The retention rule, as an item of `limits_config`.
pub(super) const RULE: &str = "  retention_stream: [{selector: '{job=\"expiring\", retention=\"limited\"}', priority: 1, period: 24h}]\n";

const SECOND: i64 = 1_000_000_000;
/// The cut-off between expired and other entries moves once a minute.
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;
/// The period of the retention rule; it cannot be shorter.
const PERIOD: i64 = 24 * HOUR;
/// Number of entries in a push.
const ENTRIES: usize = 30;

/// Streams that a retention rule matches, and streams without a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retention {
    Limited,
    Unlimited,
}

/// The age of an entry when it is pushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Age {
    /// It expired minutes ago.
    Old,
    /// It expires soon, or has just expired.
    Due,
    /// It lies in the future, on another day than the others. (Compactors do not rewrite a block for expired
    /// entries as long as it also has entries that stay.)
    New,
}

/// An entry, which goes to streams of both kinds.
#[derive(Clone, Copy, Debug)]
struct AgingEntry {
    timestamp: i64,
    age: Age,
    acknowledged: bool,
}

/// The entries that were pushed. The number of an entry is its index.
#[derive(Debug)]
pub(super) struct ExpiringEntries {
    entries: Mutex<Vec<AgingEntry>>,
    /// The time at which the last entry that does not stay expires.
    end: i64,
}

impl ExpiringEntries {
    /// Prepares for a run that begins at `start` (nanoseconds).
    pub(super) fn new(start: i64, length: Duration) -> Self {
        let end = start + length.as_nanos() as i64;
        Self { entries: Mutex::default(), end: (end.div_euclid(MINUTE) + 1) * MINUTE }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<AgingEntry>> {
        self.entries.lock().expect("no thread panics with the entries locked")
    }

    /// Returns all entries that were sent until now.
    fn sent(&self) -> Vec<AgingEntry> {
        self.lock().clone()
    }
}

/// Pushes until the test ends.
pub(super) fn run(shared: &Shared) {
    let mut random = Random::new(shared.seed, 0xa6e5);
    while !shared.stopped() {
        if let Err(error) = push(shared, &mut random) {
            return shared.add_finding(format!("pushing what expires: {error:#}"));
        }
        sleep(random.millis(100..1500));
    }
}

fn push(shared: &Shared, random: &mut Random) -> Result<()> {
    let now = now();
    let first = shared.expiring.lock().len();
    let new: Vec<AgingEntry> = (0..ENTRIES).map(|_| aging(shared, now, random)).collect();
    let mut streams = Vec::new();
    for retention in [Retention::Limited, Retention::Unlimited] {
        for age in [Age::Old, Age::Due, Age::New] {
            let of_age = (first..).zip(&new).filter(|(_, e)| e.age == age);
            let entries: Vec<Entry> = of_age
                .map(|(number, e)| Entry {
                    timestamp: e.timestamp,
                    line: line(shared.seed, number),
                    metadata: Vec::new(),
                })
                .collect();
            let labels = vec![
                ("age".into(), age_label(age)),
                ("job".into(), "expiring".into()),
                ("retention".into(), label(retention)),
            ];
            streams.push(Stream { labels, entries });
        }
    }
    streams.retain(|s| !s.entries.is_empty());
    shared.expiring.lock().extend(new);
    push_with_retries(shared, &streams)?;
    shared.expiring.lock()[first..].iter_mut().for_each(|e| e.acknowledged = true);
    Ok(())
}

fn age_label(age: Age) -> String {
    format!("{age:?}").to_lowercase()
}

fn aging(shared: &Shared, now: i64, random: &mut Random) -> AgingEntry {
    let mut within = |from: i64, to: i64| from + random.within(0..(to - from).cast_unsigned()).cast_signed();
    let (age, timestamp) = match within(0, 10) {
        0..3 => (Age::Old, now - PERIOD - within(MINUTE, 10 * MINUTE)),
        // Nothing expires later than the run is long, to the minute, so that compactors come to rest then.
        3..8 => {
            let latest = shared.expiring.end - PERIOD - 1;
            (Age::Due, latest.min(now - PERIOD + within(-MINUTE, MINUTE * 3 / 4)))
        }
        _ => (Age::New, now + HOUR - within(0, MINUTE)),
    };
    AgingEntry { timestamp, age, acknowledged: false }
}

fn label(retention: Retention) -> String {
    format!("{retention:?}").to_lowercase()
}

fn line(seed: u64, number: usize) -> String {
    format!("entry {number} that ages in run {seed}")
}

/// Returns the time before which entries have expired at `now`.
fn cutoff(now: i64) -> i64 {
    now.div_euclid(MINUTE) * MINUTE - PERIOD
}

/// Sends a random query. Returns a finding if the answer is wrong, and an error if there was none.
pub(super) fn check(shared: &Shared, door: &Client, random: &mut Random) -> Result<Option<String>> {
    match random.within(0..4) {
        0 => count(shared, door, Retention::Unlimited),
        1 => count(shared, door, Retention::Limited),
        2 => read(shared, door, Age::New),
        _ => read(shared, door, Age::Due),
    }
}

/// The entries that an answer must have at least, and those that it may have at most.
struct Expected {
    least: BTreeSet<usize>,
    most: BTreeSet<usize>,
}

/// Sends a query and works out the right answers. While the query runs, entries are pushed and others expire, so
/// there may be several.
fn ask<T>(
    shared: &Shared,
    retention: Retention,
    of: impl Fn(&AgingEntry) -> bool,
    query: impl FnOnce() -> Result<T>,
) -> Result<(T, Expected)> {
    let numbers = |entries: &[AgingEntry], cutoff: i64, acknowledged: bool| {
        let is_left = |e: &AgingEntry| {
            (retention == Retention::Unlimited || e.timestamp >= cutoff) && (e.acknowledged || !acknowledged)
        };
        let left = entries.iter().enumerate().filter(|(_, e)| of(e) && is_left(e));
        left.map(|(number, _)| number).collect::<BTreeSet<_>>()
    };
    let (sent_before, begin) = (shared.expiring.sent(), now());
    let answer = query()?;
    let (sent_after, end) = (shared.expiring.sent(), now());
    let least = numbers(&sent_before, cutoff(end), true);
    Ok((answer, Expected { least, most: numbers(&sent_after, cutoff(begin), false) }))
}

/// Counts all entries in streams of one kind.
fn count(shared: &Shared, door: &Client, retention: Retention) -> Result<Option<String>> {
    let now = now();
    let end = (now + 2 * HOUR) / SECOND;
    let length = end - (shared.start - 25 * HOUR) / SECOND;
    let query =
        format!("sum(count_over_time({{job=\"expiring\", retention=\"{}\"}}[{length}s]))", label(retention));
    let parameters = [("query", query.as_str()), ("time", &end.to_string())];
    let count = || {
        let answer = ok(door.get("/loki/api/v1/query", &parameters)?)?.json()?;
        let counted = answer["data"]["result"][0]["value"][1].as_str().unwrap_or("0");
        counted.parse::<usize>().with_context(|| format!("{counted} is not a number"))
    };
    let (counted, Expected { least, most }) = ask(shared, retention, |_| true, count)?;
    let (least, most) = (least.len(), most.len());
    Ok((!(least..=most).contains(&counted))
        .then(|| format!("{query} at {now} is {counted}, {least} to {most} are right")))
}

/// Reads some entries of streams with a retention rule: those near the cut-off, or the newest ones.
fn read(shared: &Shared, door: &Client, age: Age) -> Result<Option<String>> {
    let now = now();
    let range = match age {
        Age::New => now + HOUR - 3 * MINUTE..now + HOUR,
        Age::Old | Age::Due => now - PERIOD - 12 * MINUTE..now - PERIOD + 2 * MINUTE,
    };
    let (start, end) = (range.start.to_string(), range.end.to_string());
    let query = format!("{{job=\"expiring\", retention=\"{}\"}}", label(Retention::Limited));
    let parameters = [("query", query.as_str()), ("start", &start), ("end", &end), ("limit", "5000")];
    let read = || {
        let answer = ok(door.get("/loki/api/v1/query_range", &parameters)?)?.json()?;
        let lines: Vec<String> = answer::entries(&answer)?.into_iter().map(|(_, e)| e.line).collect();
        Ok(lines)
    };
    let (found, expected) = ask(shared, Retention::Limited, |e| range.contains(&e.timestamp), read)?;
    let lines = |numbers: &BTreeSet<usize>| -> BTreeSet<String> {
        numbers.iter().map(|number| line(shared.seed, *number)).collect()
    };
    let (least, most) = (lines(&expected.least), lines(&expected.most));
    let distinct: BTreeSet<String> = found.iter().cloned().collect();
    let missing: Vec<&String> = least.difference(&distinct).collect();
    let excess: Vec<&String> = distinct.difference(&most).collect();
    let twice = found.len() - distinct.len();
    Ok((!missing.is_empty() || !excess.is_empty() || twice > 0).then(|| {
        format!(
            "{query} from {start} to {end} at {now}: {} of {} are missing, {} have expired or were never sent, {twice} are \
             there twice; the first missing {:?}, the first too many {:?}",
            missing.len(),
            least.len(),
            excess.len(),
            missing.first(),
            excess.first()
        )
    }))
}

/// Runs after all members are back: checks until all entries have expired that do not stay.
pub(super) fn finish(shared: &Shared) -> Result<()> {
    loop {
        let is_over = now() >= shared.expiring.end;
        for door in &shared.doors {
            let found = [
                count(shared, door, Retention::Limited),
                count(shared, door, Retention::Unlimited),
                read(shared, door, Age::Due),
                read(shared, door, Age::New),
            ];
            for found in found {
                found
                    .context("looking for what has expired")?
                    .into_iter()
                    .for_each(|f| shared.add_finding(f));
                shared.answered.fetch_add(1, Ordering::Relaxed);
            }
        }
        if is_over {
            break;
        }
        sleep(Duration::from_millis(500));
    }
    let entries = shared.expiring.sent();
    let stay = entries.iter().filter(|e| e.age == Age::New).count();
    println!(
        "cluster-test: {} entries have expired, {stay} of the same streams have not",
        entries.len() - stay
    );
    Ok(())
}

/// Checks the rows that the table has at the end. It may have a row more than once.
pub(super) fn check_rows(shared: &Shared, rows: &[Row]) {
    let entries = shared.expiring.sent();
    for retention in [Retention::Limited, Retention::Unlimited] {
        let of_kind = rows.iter().filter(|r| r.labels["retention"] == label(retention).as_str());
        let found: BTreeSet<&str> = of_kind.map(|r| r.entry.line.as_str()).collect();
        let stay = || entries.iter().filter(|e| retention == Retention::Unlimited || e.age == Age::New);
        let (least, most) = (stay().filter(|e| e.acknowledged).count(), stay().count());
        if !(least..=most).contains(&found.len()) {
            let found = found.len();
            let retention = label(retention);
            shared.add_finding(format!(
                "the table has {found} entries with retention=\"{retention}\"; {least} to {most} are right"
            ));
        }
    }
}

/// Checks that the archive has all expired entries and nothing else.
pub(super) fn check_archive(shared: &Shared, rows: &[Row]) {
    let mut lines: Vec<&str> = rows.iter().map(|r| r.entry.line.as_str()).collect();
    lines.sort_unstable();
    let copies = lines.len();
    lines.dedup();
    println!("cluster-test: {copies} rows in the archive for {} entries", lines.len());
    let entries = shared.expiring.sent();
    let expired = (0..).zip(&entries).filter(|(_, e)| e.acknowledged && e.age != Age::New);
    let missing =
        expired.filter(|(n, _)| lines.binary_search(&line(shared.seed, *n).as_str()).is_err()).count();
    if missing > 0 {
        shared.add_finding(format!("{missing} entries have expired and are not in the archive"));
    }
    let new = age_label(Age::New);
    let is_right = |r: &&Row| {
        r.labels["job"] == "expiring"
            && r.labels["retention"] == label(Retention::Limited)
            && r.labels["age"] != new.as_str()
    };
    let wrong: Vec<_> = rows.iter().filter(|r| !is_right(r)).collect();
    if let Some(first) = wrong.first() {
        let count = wrong.len();
        shared.add_finding(format!(
            "the archive has {count} rows that have not expired, such as {} {:?}",
            first.labels, first.entry.line
        ));
    }
}
