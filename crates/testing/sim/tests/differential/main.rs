//! Differential test of the query frontend: random queries must return what a plain scan returns, whether the
//! entries are in memory, partly flushed, re-sent or partly deleted.
//!
//! A *plain scan* is the reference implementation in `skald-query-oracle`, which evaluates a query row by row.
//! A *layout* is the way the entries are spread over ingester memory and blocks. It is
//! described by the operations that led to it.
//!
//! `SKALD_SEEDS=N` runs N clusters per test. A failure shows its seed, query, layout and both results.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

mod day_indexes;
mod label_policy;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

use skald_logql::{PartialAggregate, Steps};
use skald_model::batch::{PushLabels, PushStream};
use skald_model::removal::DeleteRule;
use skald_model::time::SECOND;
use skald_model::{Direction, EntryRef, Labels, Limits, LogEntry, Push, QueryStats, Result, SummarySpec};
use skald_patterns::{Shaper, Summary};
use skald_query_oracle::compare::{compare_logs, compare_samples};
use skald_query_oracle::random::{Generator, seeds};
use skald_query_oracle::{Entry, Samples, compile_metric, log_task, scan_logs, scan_metric, tenant};
use skald_rpc::deletes::NewDeleteRequest;
use skald_rpc::frontend::{InstantQuery, QueryData, QueryResponse, RangeQuery, SummaryQuery};
use skald_rpc::tasks::{EntryKey, LogTask};
use skald_sim::{Cluster, ClusterConfig, simulate};

const BATCHES: i64 = 4;
/// The number of log queries, and of metric queries, per layout.
const QUERIES_PER_LAYOUT: usize = 4;
const MAX_PRINTED_FAILURES: usize = 5;
const MAX_PRINTED_RESULTS: usize = 20;

/// A simulated cluster, and the entries that it must return.
struct Fixture<'a> {
    seed: u64,
    random: Generator,
    cluster: Cluster,
    /// The probability that a push does not reach the ingester `c`.
    missed_push_percent: u32,
    /// Every entry that was pushed, including deleted ones and duplicates.
    pushed: Vec<Entry>,
    /// The entries that queries must return, in arrival order and without duplicates.
    retained: Vec<Entry>,
    /// Descriptions of the operations so far, for failure messages.
    layout: Vec<String>,
    log_queries: Vec<LogTask>,
    metric_queries: Vec<(String, Steps)>,
    report: &'a mut Report,
}

/// What a test has done over all seeds.
#[derive(Default)]
struct Report {
    failures: Vec<String>,
    queries: usize,
    queries_with_results: usize,
    queries_on_memory_only: usize,
    queries_on_memory_and_blocks: usize,
    deleted_entries: usize,
    cached_blocks: u64,
}

#[test]
fn queries_on_one_ingester_match_plain_scan() {
    assert_queries_match(&["a"]);
}

#[test]
fn queries_on_three_replicas_match_plain_scan() {
    assert_queries_match(&["a", "b", "c"]);
}

fn assert_queries_match(ingesters: &[&'static str]) {
    let mut report = Report::default();
    for seed in seeds(4) {
        let run = Box::pin(async { Fixture::new(seed, ingesters, &mut report).await.run().await });
        let result = simulate(seed, || tokio::time::timeout(Duration::from_secs(3600), run));
        assert!(result.is_ok(), "seed {seed} timed out");
    }
    let Report { failures, queries, queries_with_results, .. } = &report;
    let first_failures = failures[..failures.len().min(MAX_PRINTED_FAILURES)].join("\n\n");
    assert!(failures.is_empty(), "{} of {queries} queries failed:\n{first_failures}", failures.len());
    assert!(4 * queries_with_results > *queries, "{queries_with_results} of {queries} queries had results");
    assert!(report.queries_on_memory_only > 0, "no query read only memory");
    assert!(report.queries_on_memory_and_blocks > 0, "no query read both memory and blocks");
    assert!(report.cached_blocks > 0, "no metric query used the results cache");
    assert!(report.deleted_entries > 0, "no delete request matched an entry");
}

impl<'a> Fixture<'a> {
    async fn new(seed: u64, ingesters: &[&'static str], report: &'a mut Report) -> Self {
        let mut random = Generator::new(seed);
        let defaults = ClusterConfig::default();
        let config = ClusterConfig {
            // Shortly after the newest generated entry, at the start of a flush interval.
            start: skald_model::time::DAY + 7200 * SECOND,
            ingesters: ingesters.to_vec(),
            replication_factor: ingesters.len(),
            // Only explicit flushes happen.
            memory_budget: 64 << 20,
            ingester: skald_ingester::Config {
                flush_interval: Duration::from_secs(3600),
                // As by default, entries may be arbitrarily late.
                max_chunk_age: Duration::ZERO,
                ..defaults.ingester.clone()
            },
            fields: random.fields(),
            // The plain scan adds no labels and has no series limit.
            limits: Limits {
                discover_service_name: Vec::new(),
                discover_log_levels: false,
                max_query_series: 0,
                ..Limits::default()
            },
            ..defaults
        };
        Self {
            seed,
            layout: vec![format!("ingesters {ingesters:?}, field columns: {}", config.fields.is_some())],
            cluster: Box::pin(Cluster::start(config)).await,
            missed_push_percent: if ingesters.len() > 1 { random.pick(&[0, 50]) } else { 0 },
            random,
            pushed: Vec::new(),
            retained: Vec::new(),
            log_queries: Vec::new(),
            metric_queries: Vec::new(),
            report,
        }
    }

    async fn run(mut self) {
        self.push_batch(0, 0).await;
        self.push_batch(1, 100).await;
        self.check_queries().await;

        self.flush().await;
        // In half of the runs this batch has no late entries. Memory and blocks then do not overlap in time,
        // and queries take a different code path.
        self.push_batch(2, 50).await;
        self.check_queries().await;

        self.resend().await;
        self.check_queries().await;

        self.delete().await;
        self.check_queries().await;

        // Deleted entries that are pushed again must reappear.
        self.resend().await;
        self.push_batch(3, 50).await;
        self.check_queries().await;

        self.flush().await;
        self.check_queries().await;
    }

    /// Pushes entries for the time range `index`, out of `BATCHES` consecutive ranges. With a probability of
    /// `late_percent` percent, the batch also has late entries that overlap earlier batches.
    async fn push_batch(&mut self, index: i64, late_percent: u32) {
        let entries = self.random.batch(index, BATCHES, &self.pushed, late_percent);
        self.push("push", entries).await;
    }

    /// Pushes the first entry and a random fraction of the others again.
    async fn resend(&mut self) {
        let percent = self.random.pick(&[1, 30, 100]);
        let others = self.pushed[1..].iter().filter(|_| self.random.chance(percent));
        let entries = self.pushed[..1].iter().chain(others).cloned().collect();
        self.push("re-send", entries).await;
    }

    async fn push(&mut self, operation: &str, entries: Vec<Entry>) {
        let is_missed = self.random.chance(self.missed_push_percent);
        if is_missed {
            self.cluster.partition("distributor-0", "c");
        }
        self.layout.push(format!(
            "{operation} {} entries{}",
            entries.len(),
            if is_missed { " without c" } else { "" }
        ));
        let result = self.cluster.distributor().push(&tenant(), build_push(&entries)).await;
        let result = result.and_then(skald_rpc::Rejections::into_result);
        self.assert_ok(result);
        // A quorum acknowledges the push. Simulated time must pass for it to reach or miss the last replica.
        tokio::time::sleep(Duration::from_secs(3)).await;
        self.cluster.heal();
        let mut seen: BTreeSet<_> = self.retained.iter().map(Entry::key).collect();
        self.retained.extend(entries.iter().filter(|entry| seen.insert(entry.key())).cloned());
        self.pushed.extend(entries);
    }

    /// Flushes either all ingesters or only the first, at random. In the second case, the other replicas
    /// still hold the flushed entries in memory.
    async fn flush(&mut self) {
        let mut names = self.cluster.running();
        names.truncate(self.random.pick(&[1, usize::MAX]));
        self.layout.push(format!("flush {names:?}"));
        let flushes = names.iter().map(|name| self.cluster.flush(name));
        self.assert_ok(futures::future::try_join_all(flushes).await);
    }

    async fn delete(&mut self) {
        let DeleteRule { query, range, .. } = self.random.delete_rule(1);
        let matches = scan_logs(&self.entries(), &LogTask { range, ..log_task(&query, 0) });
        let key = |e: &LogEntry| EntryKey { stream: e.stream, timestamp: e.timestamp, hash: e.identity };
        let deleted: BTreeSet<_> = matches.iter().map(key).collect();
        self.retained.retain(|entry| !deleted.contains(&entry.key()));
        self.report.deleted_entries += deleted.len();
        self.layout.push(format!("delete {query} in {range:?} ({} entries)", deleted.len()));
        let request = NewDeleteRequest {
            tenant: tenant(),
            query: query.to_string(),
            start: range.start,
            end: Some(range.end - 1),
        };
        self.assert_ok(self.cluster.delete_requests().add(request).await);
    }

    async fn check_queries(&mut self) {
        // Keep the first query of each kind and run it on every layout, to check that the frontend does not
        // serve outdated results that it cached for an earlier layout.
        self.log_queries.truncate(1);
        self.metric_queries.truncate(1);
        while self.log_queries.len() < QUERIES_PER_LAYOUT {
            self.log_queries.push(LogTask {
                range: self.random.range(),
                direction: self.random.pick(&[Direction::Forward, Direction::Backward]),
                ..log_task(&self.random.log_query(), self.random.pick(&[1, 7, 100, 5000]))
            });
            let (query, steps) = self.random.metric_query();
            self.metric_queries.push((without_ties_between_streams(query), steps));
        }
        for task in self.log_queries.clone() {
            self.check_log_query(&task).await;
            self.check_summary(&task).await;
        }
        for (query, steps) in self.metric_queries.clone() {
            self.check_metric_query(&query, steps).await;

            // This one finds some or all of its aggregates in the results cache.
            let respelled = self.random.respell(&query);
            let shift = self.random.pick(&[0, -300, 60, 13]) * SECOND;
            let step = self.random.pick(&[steps.step(), 3 * steps.step(), 60 * SECOND, 0]);
            self.check_metric_query(
                &respelled,
                Steps::range(steps.start() + shift, steps.end() + shift, step),
            )
            .await;
        }
    }

    async fn check_log_query(&mut self, task: &LogTask) {
        let LogTask { query, range, direction, limit, .. } = task.clone();
        let request = RangeQuery { limit, direction, ..range_query(&query, range.start, range.end, SECOND) };
        let response = self.cluster.frontend().query_range(request).await;
        let expected = scan_logs(&self.entries(), task);
        self.report.add_query(&response, !expected.is_empty());
        let actual = response.map(|response| match response.data {
            QueryData::Streams(entries) => entries,
            data => panic!("expected streams, got {data:?}"),
        });
        let mut seen = BTreeSet::new();
        let duplicates = self.pushed.iter().map(Entry::key).filter(|key| !seen.insert(*key)).collect();
        let difference = match &actual {
            Ok(actual) => compare_logs(actual, &expected, limit, &duplicates),
            Err(error) => Some(error.to_string()),
        };
        if let Some(difference) = difference {
            let query = format!("{query}\n  {range:?} {direction:?}, limit {limit}");
            let expected = &expected[..limit.min(expected.len())];
            self.fail(&query, &difference, &describe(actual), &describe(Ok(expected)));
        }
    }

    /// Checks that a summary covers exactly the entries that the log query returns.
    async fn check_summary(&mut self, task: &LogTask) {
        let name = self.random.pick(&["app", "level", "status"]);
        let shapes = self.random.chance(50);
        let sample = self.random.chance(50);
        let spec = SummarySpec { group_by: vec![name.to_owned()], shapes, step: 60 * SECOND, sample };
        let stored: BTreeMap<_, _> = self.retained.iter().map(|entry| (entry.key(), entry)).collect();
        let mut expected = BTreeMap::<Labels, Summary>::new();
        for LogEntry { timestamp, line, labels, stream, identity, .. } in scan_logs(&self.entries(), task) {
            let value = [&labels.parsed, &labels.structured_metadata, &labels.stream]
                .iter()
                .find_map(|labels| labels.get(name));
            let summary = expected.entry(Labels::from_pairs(value.map(|value| (name, value)))).or_default();
            summary.extent.add(timestamp);
            if shapes {
                summary.shapes.add(&mut Shaper::default(), timestamp, &line, spec.step);
            }
            if sample {
                let entry = stored[&EntryKey { stream, timestamp, hash: identity }];
                summary.sample.add(timestamp, &entry.line, &entry.stream, entry.metadata.as_ref());
            }
        }
        let description = format!("{}\n  {:?} {spec:?}", task.query, task.range);
        let query = SummaryQuery {
            tenant: tenant(),
            policy: Default::default(),
            query: task.query.to_string(),
            range: task.range,
            spec,
            requester: Default::default(),
        };
        let response = self.cluster.frontend().summarize(query).await;
        let actual =
            response.map(|response| PartialAggregate::decode(&response.aggregate).unwrap().into_summaries());
        let expected: Vec<_> = expected.into_iter().collect();
        if actual.as_ref().ok() != Some(&expected) {
            let extents = |groups: Vec<(Labels, Summary)>| {
                groups.into_iter().map(|(labels, summary)| (labels, summary.extent)).collect::<Vec<_>>()
            };
            self.fail(
                &description,
                "the summaries differ",
                &describe(actual.map(extents)),
                &describe(Ok(extents(expected))),
            );
        }
    }

    async fn check_metric_query(&mut self, query: &str, steps: Steps) {
        let frontend = self.cluster.frontend();
        let start = steps.start();
        let request = range_query(query, start, steps.end(), steps.step());
        let response = if steps.is_instant() {
            let RangeQuery { tenant, policy, query, limit, direction, requester, .. } = request;
            frontend
                .query(InstantQuery { tenant, policy, query, time: start, limit, direction, requester })
                .await
        } else {
            frontend.query_range(request).await
        };
        // The frontend aligns a range query to the minute.
        let aligned = Steps::minute_aligned(start, steps.end(), steps.step());
        let expected = scan_metric(&self.entries(), &compile_metric(query), aligned);
        self.report.add_query(&response, expected.as_ref().is_ok_and(|samples| !samples.is_empty()));
        self.report.cached_blocks +=
            response.as_ref().map_or(0, |response| response.stats.results_cache.found);
        let actual = response.map(|response| samples(response.data));
        if let Some(difference) = compare_samples(&actual, &expected) {
            self.fail(&format!("{query}\n  {steps:?}"), &difference, &describe(actual), &describe(expected));
        }
    }

    fn entries(&self) -> Vec<&Entry> {
        self.retained.iter().collect()
    }

    fn assert_ok<T>(&self, result: Result<T>) {
        if let Err(error) = result {
            panic!(
                "seed {}: the last operation failed: {error}\nlayout: {}",
                self.seed,
                self.layout.join("; ")
            );
        }
    }

    fn fail(&mut self, query: &str, difference: &str, actual: &str, expected: &str) {
        let seed = self.seed;
        let layout = self.layout.join("; ");
        self.report.failures.push(format!(
            "seed {seed}\nquery: {query}\nlayout: {layout}\ndifference: {difference}\n\
             frontend: {actual}\nplain scan: {expected}"
        ));
    }
}

impl Report {
    fn add_query(&mut self, response: &Result<QueryResponse>, has_results: bool) {
        self.queries += 1;
        self.queries_with_results += usize::from(has_results);
        // `head_lines` counts the lines that the query read from ingester memory.
        if let Ok(QueryResponse { stats: QueryStats { head_lines: 1.., blocks, .. }, .. }) = response {
            self.queries_on_memory_only += usize::from(*blocks == 0);
            self.queries_on_memory_and_blocks += usize::from(*blocks > 0);
        }
    }
}

/// Restricts a query to one stream if its result depends on the order of entries with equal timestamps. That
/// order is defined only within a stream.
fn without_ties_between_streams(query: String) -> String {
    if ["first_over_time", "last_over_time", "rate_counter"].iter().any(|name| query.contains(name)) {
        // These matchers fix the value of every label that the generator varies between streams.
        query.replace("({", r#"({app="json", pod="1", status="", user="", req_ms="", "#)
    } else {
        query
    }
}

fn build_push(entries: &[Entry]) -> Push {
    let mut entries: Vec<_> = entries.iter().collect();
    entries.sort_by_key(|entry| &entry.stream);
    let mut push = Push::default();
    let mut body = Vec::new();
    let mut metadata = Vec::new();
    for stream in entries.chunk_by(|a, b| a.stream == b.stream) {
        let labels = PushLabels::Set(stream[0].stream.clone());
        let start = push.entries.refs.len() as u32;
        push.streams.push(PushStream { labels, entries: start..start + stream.len() as u32 });
        for entry in stream {
            push.entries.refs.push(EntryRef {
                timestamp: entry.timestamp,
                line_start: body.len() as u32,
                line_len: entry.line.len() as u32,
                metadata_start: metadata.len() as u32,
                metadata_len: entry.metadata.packed().len() as u32,
            });
            body.extend_from_slice(&entry.line);
            metadata.extend_from_slice(entry.metadata.packed());
        }
    }
    (push.entries.body, push.entries.metadata) = (body.into(), metadata.into());
    push
}

fn range_query(query: &str, start: i64, end: i64, step: i64) -> RangeQuery {
    RangeQuery {
        tenant: tenant(),
        policy: Default::default(),
        query: query.to_owned(),
        start,
        end,
        step,
        interval: 0,
        limit: 100,
        direction: Direction::Backward,
        with_ties: false,
        requester: Default::default(),
    }
}

fn samples(data: QueryData) -> Samples {
    let (QueryData::Matrix(all) | QueryData::Vector(all)) = data else {
        panic!("expected series, got {data:?}")
    };
    let mut samples = Samples::new();
    for series in all {
        let labels = series.labels.to_string();
        samples.extend(series.samples.iter().map(|(time, value)| ((labels.clone(), *time), *value)));
    }
    samples
}

/// Formats the size of a result and its first entries or samples.
fn describe(result: Result<impl IntoIterator<Item: Debug>>) -> String {
    let items: Vec<_> = match result {
        Ok(items) => items.into_iter().map(|item| format!("\n  {item:?}")).collect(),
        Err(error) => return format!("error: {error}"),
    };
    format!("{} results{}", items.len(), items[..items.len().min(MAX_PRINTED_RESULTS)].concat())
}
