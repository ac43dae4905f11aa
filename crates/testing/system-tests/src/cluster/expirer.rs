//! A thread that tests retention by pushing entries whose age is close to the retention period.
//!
//! Some entries have expired on arrival, some expire during the test, and some are retained. Queries must
//! return no expired entry, and every other entry exactly once. The same entries also go to streams without a
//! retention rule, so that blocks must be rewritten rather than dropped.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use skald_harness::clock::now;
use skald_harness::push::{Entry, Stream};
use skald_harness::python::Row;
use skald_harness::random::Random;
use skald_harness::response;
use skald_harness::server::Client;

use super::Shared;
use super::checker::query_count;
use super::pusher::push_with_retries;

/// The retention rule, as a YAML line within `limits_config`.
pub(super) const RETENTION_RULE: &str = "  retention_stream: [{selector: '{job=\"expiring\", retention=\"limited\"}', priority: 1, period: 48h}]\n";

const SECOND: i64 = 1_000_000_000;
/// The retention cutoff advances once a minute.
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;
/// The period in [`RETENTION_RULE`]. It exceeds a day, so that expiring entries never share a day, and thus a
/// block, with those of the other threads, even if the run crosses midnight. The compactor leaves expired
/// entries in a block until the cutoff has passed the block's newest entry.
const RETENTION_PERIOD: i64 = 48 * HOUR;
const ENTRIES_PER_PUSH: usize = 30;
/// Expired entries are spread over this many compaction slices, so that one day has enough blocks for an index.
const OLD_SLICES: i64 = 5;
const SLICE: i64 = 2 * HOUR;
const DAY_INDEX_TIMEOUT: Duration = Duration::from_secs(120);

/// Whether a stream matches the retention rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retention {
    Limited,
    Unlimited,
}

/// The age of an entry when it is pushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Age {
    /// Expired minutes or hours ago.
    Old,
    /// About to expire, or just expired.
    Due,
    /// An hour in the future, so the entry is retained. It falls on a different day than the expiring
    /// entries, and therefore into a different block. That matters because the compactor does not remove
    /// expired entries from a block while their streams still have unexpired entries in that block.
    New,
}

/// An entry that is pushed to both a limited and an unlimited stream.
#[derive(Clone, Copy, Debug)]
struct AgingEntry {
    timestamp: i64,
    age: Age,
    acknowledged: bool,
}

impl AgingEntry {
    /// Returns `true` if the entry has not expired at `now` in a stream with the given retention.
    fn is_retained(&self, retention: Retention, now: i64) -> bool {
        retention == Retention::Unlimited || self.timestamp >= cutoff(now)
    }
}

/// All pushed entries, indexed by entry number.
#[derive(Debug)]
pub(super) struct ExpiringEntries {
    entries: Mutex<Vec<AgingEntry>>,
    /// The time by which all `Old` and `Due` entries have expired.
    last_expiry: i64,
}

impl ExpiringEntries {
    /// Creates an empty set for a run that starts at `start`, in nanoseconds since the Unix epoch.
    pub(super) fn new(start: i64, duration: Duration) -> Self {
        let end = start + duration.as_nanos() as i64;
        Self { entries: Mutex::default(), last_expiry: (end.div_euclid(MINUTE) + 1) * MINUTE }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<AgingEntry>> {
        self.entries.lock().expect("lock poisoned")
    }

    /// Returns all entries sent so far.
    fn sent(&self) -> Vec<AgingEntry> {
        self.lock().clone()
    }
}

/// Pushes until the test ends.
pub(super) fn run(shared: &Shared) {
    let mut random = Random::new(shared.seed, 0xa6e5);
    while !shared.is_stopped() {
        if let Err(error) = push(shared, &mut random) {
            return shared.add_finding(format!("failed to push expiring entries: {error:#}"));
        }
        sleep(random.millis(100..1500));
    }
}

fn push(shared: &Shared, random: &mut Random) -> Result<()> {
    let now = now();
    let first = shared.expiring.lock().len();
    let batch: Vec<AgingEntry> = (0..ENTRIES_PER_PUSH).map(|_| random_entry(shared, now, random)).collect();

    let mut streams = Vec::new();
    for retention in [Retention::Limited, Retention::Unlimited] {
        for age in [Age::Old, Age::Due, Age::New] {
            let matching = (first..).zip(&batch).filter(|(_, e)| e.age == age);
            let entries = matching.map(|(n, e)| Entry::new(e.timestamp, line(shared.seed, n))).collect();
            let age = age_label(age);
            let retention = retention_label(retention);
            let labels = [("age", &*age), ("job", "expiring"), ("retention", &*retention)];
            streams.push(Stream::new(&labels, entries));
        }
    }
    streams.retain(|s| !s.entries.is_empty());

    shared.expiring.lock().extend(batch);
    push_with_retries(shared, &streams)?;
    shared.expiring.lock()[first..].iter_mut().for_each(|e| e.acknowledged = true);
    Ok(())
}

fn age_label(age: Age) -> String {
    format!("{age:?}").to_lowercase()
}

fn random_entry(shared: &Shared, now: i64, random: &mut Random) -> AgingEntry {
    let mut within = |from: i64, to: i64| from + random.within(0..(to - from).cast_unsigned()).cast_signed();
    let (age, timestamp) = match within(0, 10) {
        0..3 => {
            (Age::Old, now - RETENTION_PERIOD - within(0, OLD_SLICES) * SLICE - within(MINUTE, 10 * MINUTE))
        }
        // Cap the timestamp so that the entry expires by `last_expiry`. The compactor then has no further
        // work coming, and the test can check the final table.
        3..8 => {
            let latest = shared.expiring.last_expiry - RETENTION_PERIOD - 1;
            (Age::Due, latest.min(now - RETENTION_PERIOD + within(-MINUTE, MINUTE * 3 / 4)))
        }
        _ => (Age::New, now + HOUR - within(0, MINUTE)),
    };
    AgingEntry { timestamp, age, acknowledged: false }
}

fn retention_label(retention: Retention) -> String {
    format!("{retention:?}").to_lowercase()
}

fn line(seed: u64, number: usize) -> String {
    format!("entry {number} that ages in run {seed}")
}

/// Returns the retention cutoff at `now`. Entries before it have expired.
fn cutoff(now: i64) -> i64 {
    now.div_euclid(MINUTE) * MINUTE - RETENTION_PERIOD
}

/// Runs a random query. Returns a finding if the result is wrong, and an error if the query failed.
pub(super) fn check(shared: &Shared, gateway: &Client, random: &mut Random) -> Result<Option<String>> {
    match random.within(0..4) {
        0 => count(shared, gateway, Retention::Unlimited),
        1 => count(shared, gateway, Retention::Limited),
        2 => read(shared, gateway, Age::New),
        _ => read(shared, gateway, Age::Due),
    }
}

/// The numbers of the entries that a result must contain, and of those that it may contain.
struct Expected {
    required: BTreeSet<usize>,
    allowed: BTreeSet<usize>,
}

/// Runs `query` and computes bounds for its result, since entries are pushed and expire concurrently.
///
/// An entry is required if it was acknowledged before the query and has not expired by the end of the query.
/// It is allowed if it was sent by the end of the query and had not expired at the start.
fn query_with_expectation<T>(
    shared: &Shared,
    retention: Retention,
    filter: impl Fn(&AgingEntry) -> bool,
    query: impl FnOnce() -> Result<T>,
) -> Result<(T, Expected)> {
    let sent_before = shared.expiring.sent();
    let start = now();
    let response = query()?;
    let sent_after = shared.expiring.sent();
    let end = now();

    let required = numbers_where(&sent_before, |entry| {
        filter(entry) && entry.acknowledged && entry.is_retained(retention, end)
    });
    let allowed = numbers_where(&sent_after, |entry| filter(entry) && entry.is_retained(retention, start));
    Ok((response, Expected { required, allowed }))
}

fn numbers_where(entries: &[AgingEntry], predicate: impl Fn(&AgingEntry) -> bool) -> BTreeSet<usize> {
    (0..entries.len()).filter(|&number| predicate(&entries[number])).collect()
}

/// Counts all entries in the streams with the given retention.
fn count(shared: &Shared, gateway: &Client, retention: Retention) -> Result<Option<String>> {
    let now = now();
    let end = (now + 2 * HOUR) / SECOND;
    let range_seconds = end - (shared.start - RETENTION_PERIOD - OLD_SLICES * SLICE) / SECOND;
    let query = format!(
        "sum(count_over_time({{job=\"expiring\", retention=\"{}\"}}[{range_seconds}s]))",
        retention_label(retention)
    );
    let (counted, expected) =
        query_with_expectation(shared, retention, |_| true, || query_count(gateway, &query, end))?;

    let min = expected.required.len();
    let max = expected.allowed.len();
    if (min..=max).contains(&(counted as usize)) {
        return Ok(None);
    }
    Ok(Some(format!("{query} at {now}: expected {min} to {max}, got {counted}")))
}

/// Reads entries of the limited streams: either those near the cutoff, or the newest ones.
fn read(shared: &Shared, gateway: &Client, age: Age) -> Result<Option<String>> {
    let now = now();
    let range = match age {
        Age::New => now + HOUR - 3 * MINUTE..now + HOUR,
        Age::Old | Age::Due => now - RETENTION_PERIOD - 12 * MINUTE..now - RETENTION_PERIOD + 2 * MINUTE,
    };
    let start = range.start.to_string();
    let end = range.end.to_string();
    let query = format!("{{job=\"expiring\", retention=\"{}\"}}", retention_label(Retention::Limited));
    let parameters = [("query", query.as_str()), ("start", &start), ("end", &end), ("limit", "5000")];

    let (found, expected) = query_with_expectation(
        shared,
        Retention::Limited,
        |entry| range.contains(&entry.timestamp),
        || query_lines(gateway, &parameters),
    )?;

    let required = lines(shared.seed, &expected.required);
    let allowed = lines(shared.seed, &expected.allowed);
    let distinct: BTreeSet<String> = found.iter().cloned().collect();
    let missing: Vec<&String> = required.difference(&distinct).collect();
    let unexpected: Vec<&String> = distinct.difference(&allowed).collect();
    let duplicates = found.len() - distinct.len();
    if missing.is_empty() && unexpected.is_empty() && duplicates == 0 {
        return Ok(None);
    }

    Ok(Some(format!(
        "{query} from {start} to {end} at {now}: {} of {} missing, {} expired or never sent, {duplicates} \
         duplicates; first missing: {:?}, first unexpected: {:?}",
        missing.len(),
        required.len(),
        unexpected.len(),
        missing.first(),
        unexpected.first()
    )))
}

fn query_lines(gateway: &Client, parameters: &[(&str, &str)]) -> Result<Vec<String>> {
    let response = gateway.get("/loki/api/v1/query_range", parameters)?.json()?;
    Ok(response::entries(&response)?.into_iter().map(|(_, entry)| entry.line).collect())
}

fn lines(seed: u64, numbers: &BTreeSet<usize>) -> BTreeSet<String> {
    numbers.iter().map(|number| line(seed, *number)).collect()
}

/// Waits until every gateway uses a day index for the old entries, so that the checks that follow cover it.
pub(super) fn await_day_index(shared: &Shared) -> Result<()> {
    let parameters = [("query", r#"{job="expiring"} |= "Xylophone""#), ("since", "72h"), ("explain", "true")];
    let started = Instant::now();
    for gateway in &shared.gateways {
        while !gateway.get("/loki/api/v1/query_range", &parameters)?.json()?.to_string().contains("day_index")
        {
            ensure!(started.elapsed() < DAY_INDEX_TIMEOUT, "no day index within {DAY_INDEX_TIMEOUT:?}");
            sleep(Duration::from_millis(500));
        }
    }
    Ok(())
}

/// Runs after the cluster has recovered. Keeps verifying until all `Old` and `Due` entries have expired.
pub(super) fn finish(shared: &Shared) -> Result<()> {
    loop {
        let is_done = now() >= shared.expiring.last_expiry;
        for gateway in &shared.gateways {
            let found = [
                count(shared, gateway, Retention::Limited),
                count(shared, gateway, Retention::Unlimited),
                read(shared, gateway, Age::Due),
                read(shared, gateway, Age::New),
            ];
            for found in found {
                if let Some(finding) = found.context("failed to verify retention")? {
                    shared.add_finding(finding);
                }
                shared.queries_succeeded.fetch_add(1, Ordering::Relaxed);
            }
        }
        if is_done {
            break;
        }
        sleep(Duration::from_millis(500));
    }

    let entries = shared.expiring.sent();
    let retained = entries.iter().filter(|e| e.age == Age::New).count();
    println!(
        "cluster-test: {} entries expired, {retained} retained in the same streams",
        entries.len() - retained
    );
    Ok(())
}

/// Verifies the final rows of the table. Duplicate rows are allowed.
pub(super) fn check_rows(shared: &Shared, rows: &[Row]) {
    let entries = shared.expiring.sent();
    for retention in [Retention::Limited, Retention::Unlimited] {
        let matching = rows.iter().filter(|r| r.labels["retention"] == retention_label(retention).as_str());
        let found: BTreeSet<&str> = matching.map(|r| r.entry.line.as_str()).collect();

        let retained: Vec<_> = entries
            .iter()
            .filter(|entry| retention == Retention::Unlimited || entry.age == Age::New)
            .collect();
        let min = retained.iter().filter(|entry| entry.acknowledged).count();
        let max = retained.len();
        if !(min..=max).contains(&found.len()) {
            let found = found.len();
            let retention = retention_label(retention);
            shared.add_finding(format!(
                "expected {min} to {max} entries with retention=\"{retention}\" in the table, got {found}"
            ));
        }
    }
}

/// Verifies that the archive contains all expired entries and nothing else.
pub(super) fn check_archive(shared: &Shared, rows: &[Row]) {
    let mut lines: Vec<&str> = rows.iter().map(|r| r.entry.line.as_str()).collect();
    lines.sort_unstable();
    let row_count = lines.len();
    lines.dedup();
    println!("cluster-test: {row_count} rows in the archive for {} entries", lines.len());

    let missing = count_unarchived(shared, rows);
    if missing > 0 {
        shared.add_finding(format!("{missing} expired entries are missing from the archive"));
    }

    let unexpired: Vec<_> = rows.iter().filter(|row| !is_expired(row)).collect();
    if let Some(first) = unexpired.first() {
        let count = unexpired.len();
        shared.add_finding(format!(
            "the archive has {count} rows that have not expired, such as {} {:?}",
            first.labels, first.entry.line
        ));
    }
}

/// Returns the number of acknowledged entries that have expired, but are not among the `rows` of the archive.
pub(super) fn count_unarchived(shared: &Shared, rows: &[Row]) -> usize {
    let lines: BTreeSet<&str> = rows.iter().map(|row| row.entry.line.as_str()).collect();
    let entries = shared.expiring.sent();
    let expired = (0..).zip(&entries).filter(|(_, e)| e.acknowledged && e.age != Age::New);
    expired.filter(|(n, _)| !lines.contains(line(shared.seed, *n).as_str())).count()
}

fn is_expired(row: &Row) -> bool {
    row.labels["job"] == "expiring"
        && row.labels["retention"] == retention_label(Retention::Limited)
        && row.labels["age"] != age_label(Age::New)
}
