//! Reads entries back and verifies them against the ledger, the record of what was sent and acknowledged.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skald_harness::push::Entry;
use skald_harness::random::Random;
use skald_harness::response;
use skald_harness::server::Client;

use super::ledger::State;
use super::pusher::Shared;
use super::workload::{DAY, STREAMS_PER_PUSHER, Workload};

/// Maximum number of entries per query, which is Loki's default. A time range with more entries is split.
const QUERY_LIMIT: usize = 5000;
/// Target number of entries per time range before any splitting.
const ENTRIES_PER_RANGE: usize = 3000;
const DAY_INDEX_TIMEOUT: Duration = Duration::from_secs(120);

/// Counts how often each entry was found, and collects violations.
pub(crate) struct FoundEntries {
    workload: Workload,
    counts: Vec<BTreeMap<usize, u32>>,
    violations: Vec<String>,
}

impl FoundEntries {
    pub(crate) fn new(workload: Workload) -> Self {
        Self { workload, counts: vec![BTreeMap::new(); workload.streams()], violations: Vec::new() }
    }

    /// Records an entry. Its labels, timestamp, line and metadata must equal those that were sent.
    pub(crate) fn add(&mut self, labels: &Value, entry: &Entry) {
        let id = self.workload.parse_id(&entry.line).filter(|&(stream, _)| stream < self.counts.len());
        let Some((stream, number)) = id else {
            self.violations.push(format!("never sent: {labels} {entry:?}"));
            return;
        };

        let expected_labels: Value = self.workload.labels(stream).into_iter().collect();
        if *labels != expected_labels {
            self.violations.push(format!("entry {stream}-{number} is in the wrong stream: {labels}"));
        }
        let expected = self.workload.entry(stream, number);
        if *entry != expected {
            self.violations
                .push(format!("entry {stream}-{number} was modified: expected {expected:?}, got {entry:?}"));
        }

        *self.counts[stream].entry(number).or_default() += 1;
    }

    /// Returns the number of distinct entries.
    pub(crate) fn len(&self) -> usize {
        self.counts.iter().map(BTreeMap::len).sum()
    }

    /// Returns all violations, given the ledger snapshots from `before` and `after` the queries:
    ///
    /// - missing entries, from number `since` onward, that are acknowledged in `before`;
    /// - found entries that are not in `after`, and so were never sent;
    /// - duplicates, if `exactly_once` is set.
    pub(crate) fn violations(
        mut self,
        before: &[Vec<State>],
        after: &[Vec<State>],
        since: &[usize],
        exactly_once: bool,
    ) -> Vec<String> {
        for (stream, counts) in self.counts.iter().enumerate() {
            let acknowledged = before[stream].iter().enumerate().skip(since[stream]);
            let acknowledged = acknowledged.filter(|(_, state)| **state == State::Acknowledged);
            let numbers = acknowledged.map(|(number, _)| number);
            let missing: Vec<usize> = numbers.filter(|number| !counts.contains_key(number)).collect();
            if let Some(first) = missing.first() {
                let count = missing.len();
                self.violations
                    .push(format!("stream {stream}: {count} acknowledged entries lost, first {first}"));
            }

            for (number, count) in counts {
                if *number >= after[stream].len() {
                    self.violations.push(format!("entry {stream}-{number} was never sent"));
                }
                if exactly_once && *count > 1 {
                    self.violations.push(format!("entry {stream}-{number} found {count} times"));
                }
            }
        }
        self.violations
    }
}

/// The result of [`read_back`].
pub(crate) struct ReadBack {
    pub(crate) violations: Vec<String>,
    /// Number of distinct entries that were found.
    pub(crate) count: usize,
}

/// Reads each stream from its entry number in `since`.
///
/// Pushes may run concurrently. Entries acknowledged before the call are required, later ones optional.
pub(crate) fn read_back(shared: &Shared, since: &[usize], random: &mut Random) -> Result<ReadBack> {
    let workload = &shared.workload;
    let before = shared.ledger.snapshot();
    let mut found = FoundEntries::new(*workload);
    let direction = if random.percent(50) { "forward" } else { "backward" };

    for (starts_before_midnight, operator) in [(true, "=~"), (false, "!~")] {
        // The first stream of each pusher starts shortly before the previous midnight, and the other streams
        // start half an hour before the run. The two groups may be hours apart, so each is read over its own
        // time range.
        let streams = (0..workload.streams())
            .filter(|s| s.is_multiple_of(STREAMS_PER_PUSHER) == starts_before_midnight);
        let mut low = i64::MAX;
        let mut high = i64::MIN;
        let mut expected = 0;
        for stream in streams {
            low = low.min(workload.time_bounds(stream, since[stream]).0);
            // The margin covers entries that are pushed during the read.
            high = high.max(workload.time_bounds(stream, before[stream].len() + 100_000).1);
            expected += before[stream].len() - since[stream].min(before[stream].len());
        }

        // Few entries are newer than the snapshot, so one final range covers them all.
        let end =
            (0..workload.streams()).map(|s| workload.time_bounds(s, before[s].len()).1).max().unwrap_or(high);
        let end = end.clamp(low, high);
        let range_count = (expected / ENTRIES_PER_RANGE) as i64 + 1;
        let range_nanos = (end - low) / range_count;

        let selector = midnight_selector(workload, operator);
        let mut from = low;
        for _ in 0..range_count {
            read_range(&shared.client, &selector, from, from + range_nanos, direction, &mut found)?;
            from += range_nanos;
        }
        read_range(&shared.client, &selector, from, high, direction, &mut found)?;
    }

    let mut violations = check_line_filters(shared, &before, random)?;
    let after = shared.ledger.snapshot();
    let count = found.len();
    violations.extend(found.violations(&before, &after, since, true));
    Ok(ReadBack { violations, count })
}

/// Counts all entries until a day index serves the count. It must be `expected` every time.
pub(crate) fn count_with_day_index(shared: &Shared, expected: usize) -> Result<()> {
    let time = (shared.workload.start + DAY).to_string();
    let query = r#"sum(count_over_time({job="crash-test"}[3d]))"#;
    let parameters = [("query", query), ("time", &time), ("explain", "true")];

    let started = Instant::now();
    loop {
        let response = shared.client.get("/loki/api/v1/query", &parameters)?.json()?;
        let count = &response["data"]["result"][0]["value"][1];
        ensure!(
            count.as_str() == Some(&expected.to_string()),
            "counted {count} entries instead of {expected}"
        );

        if response.to_string().contains("day_index") {
            return Ok(());
        }
        ensure!(started.elapsed() < DAY_INDEX_TIMEOUT, "no day index within {DAY_INDEX_TIMEOUT:?}");
        sleep(Duration::from_millis(200));
    }
}

/// Returns a selector for the streams that start before midnight (`operator` is `=~`), or for the others (`!~`).
fn midnight_selector(workload: &Workload, operator: &str) -> String {
    let streams: Vec<String> =
        (0..workload.pushers).map(|pusher| (pusher * STREAMS_PER_PUSHER).to_string()).collect();
    format!("{{job=\"crash-test\",stream{operator}\"{}\"}}", streams.join("|"))
}

/// Reads a time range, and bisects it if the response reaches the limit.
fn read_range(
    client: &Client,
    query: &str,
    low: i64,
    high: i64,
    direction: &str,
    found: &mut FoundEntries,
) -> Result<()> {
    let response = query_range(client, query, low, high, direction)?;
    let entries = response::entries(&response)?;
    if entries.len() < QUERY_LIMIT || high - low <= 1 {
        for (labels, entry) in &entries {
            if !(low..high).contains(&entry.timestamp) {
                found.violations.push(format!("outside of [{low}, {high}): {entry:?}"));
            }
            found.add(labels, entry);
        }
        return Ok(());
    }

    let middle = low + (high - low) / 2;
    read_range(client, query, low, middle, direction, found)?;
    read_range(client, query, middle, high, direction, found)
}

fn query_range(client: &Client, query: &str, low: i64, high: i64, direction: &str) -> Result<Value> {
    let low = low.to_string();
    let high = high.to_string();
    let limit = QUERY_LIMIT.to_string();
    let parameters =
        [("query", query), ("start", &low), ("end", &high), ("limit", &limit), ("direction", direction)];
    let response = client.get("/loki/api/v1/query_range", &parameters)?;
    response.json().with_context(|| format!("{query} [{low}, {high})"))
}

/// Looks up some random entries with a line filter. An acknowledged entry must be found exactly once.
fn check_line_filters(
    shared: &Shared,
    acknowledged: &[Vec<State>],
    random: &mut Random,
) -> Result<Vec<String>> {
    let mut violations = Vec::new();
    for _ in 0..5 {
        let stream = random.index(shared.workload.streams());
        let states = &acknowledged[stream];
        if states.is_empty() {
            continue;
        }

        let number = random.index(states.len());
        let (low, high) = shared.workload.time_bounds(stream, number);
        let query = format!("{{job=\"crash-test\"}} |= \"id={stream}-{number} \"");
        let response = query_range(&shared.client, &query, low, high, "backward")?;
        let count = response::entries(&response)?.len();
        if count > 1 || (count == 0 && states[number] == State::Acknowledged) {
            violations.push(format!("{query}: found {count} times"));
        }
    }
    Ok(violations)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const WORKLOAD: Workload = Workload { seed: 1, start: 1_790_000_000_000_000_000, pushers: 1 };

    /// Returns the violations for one stream whose entries have the states in `sent`, if a query returns the
    /// entries with the numbers in `found`, each altered by `mutate`.
    fn check(sent: &[State], found: &[usize], mutate: impl Fn(&mut Entry)) -> Vec<String> {
        let mut entries = FoundEntries::new(WORKLOAD);
        for &number in found {
            let mut entry = WORKLOAD.entry(1, number);
            mutate(&mut entry);
            entries.add(&json!({"job": "crash-test", "pusher": "0", "stream": "1"}), &entry);
        }
        let states: Vec<Vec<State>> = vec![vec![], sent.to_vec(), vec![], vec![]];
        entries.violations(&states, &states, &[0; 4], true)
    }

    #[test]
    fn requires_only_acknowledged_entries() {
        use State::{Acknowledged, Sent};
        assert!(check(&[Acknowledged, Sent, Acknowledged], &[0, 2], |_| ()).is_empty());
        assert!(check(&[Acknowledged, Sent, Acknowledged], &[0, 1, 2], |_| ()).is_empty());
        assert_eq!(check(&[Acknowledged, Sent, Acknowledged], &[0, 1], |_| ()).len(), 1);
    }

    #[test]
    fn detects_duplicate_unsent_and_modified_entries() {
        let sent = [State::Acknowledged; 2];
        assert_eq!(check(&sent, &[0, 1, 1], |_| ()).len(), 1);
        assert_eq!(check(&sent, &[0, 1, 2], |_| ()).len(), 1);
        assert_eq!(check(&sent, &[0, 1], |entry| entry.line.push('x')).len(), 2);
        assert_eq!(check(&sent, &[0, 1], |entry| entry.timestamp += 1).len(), 2);
    }
}
