//! Differential test of the read path: random tasks over random tables must return what a plain scan returns,
//! whichever optimizations and caches serve them. `crates/testing/sim/tests/differential/main.rs` covers the query frontend
//! and the ingesters.
//!
//! `SKALD_SEEDS=N` runs N tables per test. A failure names its seed and its query.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skald_logql::Steps;
use skald_model::removal::RemovalSpec;
use skald_model::time::SECOND;
use skald_model::{Direction, Explain, Labels, LogEntry, Step, TimeRange, Verdict, VolumeGroups, VolumeSpec};
use skald_querier::{Config, Optimizations, Querier};
use skald_query_oracle::compare::{compare_logs, compare_samples};
use skald_query_oracle::random::{Generator, seeds};
use skald_query_oracle::{
    Entry, Samples, Table, compile_metric, log_task, merge_results, metric_task, rewrite_options, scan_logs,
    scan_metric, tenant,
};
use skald_removal::RemovalRules;
use skald_rpc::Querier as _;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{EntryKey, FindEntriesTask, LogTask, MetricTask, StreamsTask, VolumesTask};

const QUERIES_PER_TABLE: usize = 40;

/// A random table, and queriers that differ in their optimizations.
struct Fixture {
    random: Generator,
    table: Table,
    blocks: Vec<BlockRef>,
    removals: Arc<RemovalSpec>,
    /// Without a results cache.
    uncached: Vec<(String, Querier)>,
    cached: Querier,
}

/// What the tasks of a test have done.
#[derive(Default)]
struct Report {
    failures: Vec<String>,
    explain: Explain,
    rejections: BTreeSet<(Step, String)>,
    queries: usize,
    queries_with_results: usize,
}

#[tokio::test]
async fn log_queries_match_plain_scan() {
    let mut report = Report::default();
    for seed in seeds(8) {
        let mut fixture = Fixture::new(seed).await;
        for _ in 0..QUERIES_PER_TABLE {
            fixture.check_log_query(seed, &mut report).await;
        }
    }
    report.assert_success(&[
        // Each of these parts of query execution must have been used.
        Step::ResultsCache,
        Step::IdFilter,
        Step::TermIndex,
        Step::NumberFilter,
        Step::ColumnFilter,
        Step::Templates,
        Step::Lines,
    ]);
}

#[tokio::test]
async fn metric_queries_match_plain_scan() {
    let mut report = Report::default();
    for seed in seeds(14) {
        let mut fixture = Fixture::new(seed).await;
        for _ in 0..QUERIES_PER_TABLE {
            fixture.check_metric_query(seed, &mut report).await;
        }
    }
    // Every part of query execution must have been used. The first two are outside the querier.
    report.assert_success(&Step::ALL[3..]);
    // The fallback from each optimization must have been exercised too. A rollup holds a block's
    // pre-aggregated counts, and the other two optimizations filter and aggregate without reading lines.
    for (step, reason) in [
        (Step::Rollup, "duplicates"),
        (Step::Rollup, "not aligned"),
        (Step::Rollup, "delete request"),
        (Step::Rollup, "does not have the label"),
        (Step::ColumnFilter, "has no column"),
        (Step::Templates, "no templates"),
        (Step::Columns, "without field columns"),
        (Step::Columns, "structured metadata"),
        (Step::Columns, "some rows"),
    ] {
        let is_rejected =
            report.rejections.iter().any(|(found, text)| *found == step && text.contains(reason));
        assert!(is_rejected, "no query fell back from {step:?} because of {reason:?}");
    }
}

#[tokio::test]
async fn field_rollups_match_plain_scan() {
    let mut report = Report::default();
    for seed in seeds(8) {
        let mut random = Generator::new(seed);
        let mut table = Table::new();
        for batch in 0..4 {
            // Structured metadata with the field's name rules the rollup out.
            let mut entries = random.batch(batch, 4, &[], 0);
            entries.retain(|entry| {
                batch == 0 || entry.metadata.iter().all(|(name, _)| !["level", "status"].contains(&name))
            });
            entries.push(Entry::new(3601 + 600 * batch, "started"));
            table.flush_with(entries, &random.block_options(), random.fields(), 0).await;
        }

        let querier = table.querier(&Config::default());
        for _ in 0..QUERIES_PER_TABLE {
            let (text, steps) = random.field_count_query();
            let query = compile_metric(&text);
            let expected = scan_metric(&table.entries(None), &query, steps);
            report.add_query(expected.as_ref().is_ok_and(|samples| !samples.is_empty()));

            let result =
                querier.query_metric(metric_task(&text, steps), table.blocks(), Vec::new()).await.unwrap();
            report.add_plan(&result.stats.explain);
            let difference = compare_samples(&merge_results(&query, &[result], steps), &expected);
            report.failures.extend(difference.map(|difference| format!("seed {seed}: {text}\n{difference}")));
        }
    }
    report.assert_success(&[Step::Rollup]);
    assert!(
        report.rejections.iter().any(|(step, reason)| *step == Step::Rollup && reason.contains("some rows"))
    );
}

/// The plain scan of a metric query extracts only the labels that it needs. A log query extracts all of them.
#[tokio::test]
async fn plain_scan_counts_the_entries_of_the_log_query() {
    let mut failures = Vec::new();
    for seed in seeds(4) {
        let mut random = Generator::new(seed);
        let table = random.table().await;
        let mut entries = table.entries(None);
        let end = 86_400 * SECOND;
        // The parser of a metric query stops once it has the labels that it needs, so it does not notice an
        // error later in the line, whereas that of a log query does. The test therefore omits unterminated
        // JSON objects, and queries that filter on `__error__`.
        let count = |entry: &Entry, byte: u8| entry.line.iter().filter(|found| **found == byte).count();
        entries.retain(|entry| count(entry, b'{') == count(entry, b'}'));
        let queries = (0..QUERIES_PER_TABLE).map(|_| (random.log_query(), random.name()));
        for (log, name) in queries.filter(|(log, _)| !log.contains("| __error__")) {
            let mut expected = Samples::new();
            for LogEntry { labels, .. } in scan_logs(&entries, &log_task(&log, 0)) {
                let value = [&labels.parsed, &labels.structured_metadata, &labels.stream]
                    .iter()
                    .find_map(|l| l.get(name));
                let series = Labels::from_pairs(value.filter(|v| !v.is_empty()).map(|value| (name, value)));
                *expected.entry((series.to_string(), end)).or_default() += 1.0;
            }
            let query = format!("sum by ({name}) (count_over_time({log} | drop __error__ [1d]))");
            let actual = scan_metric(&entries, &compile_metric(&query), Steps::instant(end));
            let difference = compare_samples(&actual, &Ok(expected));
            failures.extend(difference.map(|difference| format!("seed {seed}: {query}\n{difference}")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[tokio::test]
async fn kept_labels_distinguish_series_without_a_grouping() {
    let mut table = Table::new();
    table.flush([Entry::new(1, "level=info"), Entry::new(2, "level=warn")]).await;
    let text = r#"count_over_time({app="a"} | logfmt | keep level [1m])"#;
    let steps = Steps::instant(9 * SECOND);
    let querier = table.querier(&Config::default());
    let result = querier.query_metric(metric_task(text, steps), table.blocks(), Vec::new()).await.unwrap();
    assert_eq!(result.stats.explain.get(Step::Columns).unwrap().rows, 2);
    assert_eq!(merge_results(&compile_metric(text), &[result], steps).unwrap().len(), 2);
}

#[tokio::test]
async fn finds_exactly_the_retained_entries() {
    for seed in seeds(4) {
        let Fixture { mut random, table, blocks, removals, cached, .. } = Fixture::new(seed).await;
        for (removals, percent) in [(None, 1), (None, 100), (Some(removals), 50)] {
            let mut entries = BTreeSet::new();
            for entry in table.entries(None).into_iter().filter(|_| random.chance(percent)) {
                entries.extend([entry.key(), Entry { line: "absent".into(), ..entry.clone() }.key()]);
            }
            let retained: BTreeSet<EntryKey> =
                table.entries(removals.as_deref()).iter().map(|e| e.key()).collect();
            let task =
                FindEntriesTask { tenant: tenant(), entries: entries.iter().copied().collect(), removals };
            let mut found = cached.find_entries(task, blocks.clone()).await.unwrap();
            found.sort_unstable();
            assert!(
                found.iter().eq(entries.intersection(&retained)),
                "seed {seed}, {percent}% of the entries"
            );
        }
    }
}

#[tokio::test]
async fn index_tasks_list_every_stream_with_retained_entries() {
    for seed in seeds(4) {
        let Fixture { table, blocks, removals, cached, .. } = Fixture::new(seed).await;
        let task = StreamsTask { removals: Some(removals.clone()), ..streams_task(TimeRange::ALL) };
        let streams = cached.streams(task.clone(), blocks.clone()).await.unwrap();
        let retained = table.entries(Some(&removals));
        for entry in &retained {
            let stream = streams.iter().find(|stream| stream.labels == entry.stream);
            assert!(stream.is_some_and(|s| (s.min_ts..=s.max_ts).contains(&entry.timestamp)), "seed {seed}");
        }
        // Only the lines can tell whether a delete request has left a stream empty.
        if removals.deletes.is_empty() {
            assert_eq!(streams.len(), retained.iter().map(|e| &e.stream).collect::<BTreeSet<_>>().len());
        }
        let volumes =
            cached.volumes(VolumesTask { streams: task, spec: volume_spec(0) }, blocks).await.unwrap();
        assert!(volumes.iter().map(|v| &v.labels).eq(streams.iter().map(|s| &s.labels)), "seed {seed}");
    }
}

#[tokio::test]
async fn volumes_count_the_entries_of_each_step() {
    for seed in seeds(4) {
        let Fixture { mut random, table, blocks, cached, .. } = Fixture::new(seed).await;
        for step in [0, 7, 60, 900] {
            let task = VolumesTask { streams: streams_task(random.range()), spec: volume_spec(step) };
            // Volumes are not deduplicated.
            let mut expected: BTreeMap<(&Labels, i64), u64> = BTreeMap::new();
            for entry in table.sorted_runs.iter().flat_map(|sorted_run| &sorted_run.entries) {
                if task.streams.range.contains(entry.timestamp) {
                    *expected.entry((&entry.stream, task.spec.step_index(entry.timestamp))).or_default() += 1;
                }
            }
            let volumes = cached.volumes(task, blocks.clone()).await.unwrap();
            let actual =
                volumes.iter().flat_map(|v| v.steps.iter().map(|s| ((&v.labels, s.step), s.entries)));
            assert_eq!(actual.collect::<BTreeMap<_, _>>(), expected, "seed {seed}, step {step}");
        }
    }
}

#[tokio::test]
async fn volume_of_a_burst_survives_compaction() {
    let mut table = Table::new();
    table.flush([Entry::new(0, "0000")]).await;
    table.flush((0..2000).map(|n| Entry::new(1830, &format!("{n:04}")))).await;
    table.flush([Entry::new(5000, "0000")]).await;
    table.compact(3, &rewrite_options()).await;
    let task = VolumesTask {
        streams: streams_task(TimeRange::ALL),
        spec: VolumeSpec { origin: 0, ..volume_spec(60) },
    };
    let volumes = table.querier(&Config::default()).volumes(task, table.blocks()).await.unwrap();
    let steps: Vec<_> = volumes[0].steps.iter().map(|s| (s.step, s.entries, s.bytes)).collect();
    // Step index, entries and bytes. Prorating by time would have spread the burst over all steps.
    assert_eq!(steps, [(0, 1, 4), (30, 2000, 8000), (83, 1, 4)]);
}

fn streams_task(range: TimeRange) -> StreamsTask {
    StreamsTask { tenant: tenant(), range, selectors: [].into(), removals: None }
}

fn volume_spec(step_seconds: i64) -> VolumeSpec {
    VolumeSpec {
        step: step_seconds * SECOND,
        origin: 7 * SECOND,
        groups: VolumeGroups::Streams,
        round_to_kib: false,
        stored: false,
    }
}

impl Fixture {
    async fn new(seed: u64) -> Self {
        let mut random = Generator::new(seed);
        let table = random.table().await;
        let removals = random.removals();
        let all = Optimizations::default();
        let uncached = [
            all,
            Optimizations { rollup: false, ..all },
            Optimizations { line_indexes: false, ..all },
            Optimizations { column_filters: false, ..all },
            Optimizations { columns: false, ..all },
            Optimizations { templates: false, ..all },
            Optimizations { time_columns: false, ..all },
            Optimizations {
                rollup: false,
                line_indexes: false,
                column_filters: false,
                columns: false,
                templates: false,
                time_columns: false,
            },
        ];
        let config = Config { results_cache_bytes: 0, ..Config::default() };
        let mut uncached =
            Vec::from(uncached.map(|o| (format!("{o:?}"), table.querier(&config).with_optimizations(o))));
        let small = Config { max_concurrent: 1, max_fetch_bytes: 8000, block_cache_bytes: 50_000, ..config };
        uncached.push(("bucket with small budgets".to_owned(), table.bucket_querier(&small).await));
        let results_cache_bytes = random.pick(&[20_000, 32 << 20, 32 << 20]);
        let cached = table.querier(&Config { results_cache_bytes, ..config });
        Self { blocks: table.blocks(), random, table, removals, uncached, cached }
    }

    /// Returns the blocks that a query frontend passes to tasks: those that are not entirely removed.
    fn candidates(&self, removals: Option<&RemovalSpec>) -> Vec<BlockRef> {
        let rules = removals.map_or_default(|spec| RemovalRules::compile(spec).unwrap());
        let entries = self.table.sorted_runs.iter().flat_map(|sorted_run| &sorted_run.blocks);
        let candidates =
            entries.zip(&self.blocks).filter(|(entry, _)| rules.block_verdict(entry) != Verdict::Drop);
        candidates.map(|(_, block)| block.clone()).collect()
    }

    async fn check_log_query(&mut self, seed: u64, report: &mut Report) {
        let query = self.random.log_query();
        let stored = self.table.sorted_runs.iter().flat_map(|sorted_run| &sorted_run.entries);
        let mut seen = BTreeSet::new();
        let duplicates: BTreeSet<EntryKey> =
            stored.map(Entry::key).filter(|key| !seen.insert(*key)).collect();
        // The later rounds find what the earlier ones cached, for other ranges and rules.
        for round in 0..3 {
            let task = LogTask {
                range: self.random.range(),
                direction: self.random.pick(&[Direction::Forward, Direction::Backward]),
                removals: self.random.chance(35).then(|| self.removals.clone()),
                ..log_task(&query, self.random.pick(&[1, 7, 100, 5000]))
            };
            let expected = scan_logs(&self.table.entries(task.removals.as_deref()), &task);
            let task = LogTask { query: self.random.respell(&query).into(), ..task };
            let blocks = self.candidates(task.removals.as_deref());
            report.add_query(!expected.is_empty());
            for (name, querier) in self.queriers(round) {
                let result = querier.query_logs(task.clone(), blocks.clone()).await;
                let difference = result.map_or_else(
                    |error| Some(error.to_string()),
                    |result| {
                        report.add_plan(&result.stats.explain);
                        // A querier may return one entry beyond the limit, which the frontend drops.
                        let entries = &result.entries[..result.entries.len().min(task.limit)];
                        compare_logs(entries, &expected, task.limit, &duplicates)
                    },
                );
                if let Some(difference) = difference {
                    let LogTask { query, range, direction, limit, removals, .. } = &task;
                    let context =
                        format!("{range:?} {direction:?}, limit {limit}, rules: {}", removals.is_some());
                    return report
                        .failures
                        .push(format!("seed {seed}: {query}\n{context}, {name}\n{difference}"));
                }
            }
        }
    }

    async fn check_metric_query(&mut self, seed: u64, report: &mut Report) {
        let (text, first_steps) = self.random.metric_query();
        let query = compile_metric(&text);
        // The later rounds have shifted steps, other rules and other spellings.
        for round in 0..3 {
            let shift = round * first_steps.step().max(60 * SECOND);
            let steps =
                Steps::range(first_steps.start() + shift, first_steps.end() + shift, first_steps.step());
            let removals = self.random.chance(30).then(|| self.removals.clone());
            let text = self.random.respell(&text);
            let task = MetricTask { removals, ..metric_task(&text, steps) };
            let expected = scan_metric(&self.table.entries(task.removals.as_deref()), &query, steps);
            let blocks = self.candidates(task.removals.as_deref());
            // Each task gets consecutive blocks, because samples with equal timestamps are ordered by the
            // order in which results are merged, and that must match the order of the blocks.
            let blocks_per_task = self.random.pick(&[1, 2, usize::MAX]);
            report.add_query(expected.as_ref().is_ok_and(|samples| !samples.is_empty()));
            for (name, querier) in self.queriers(round) {
                let actual = async {
                    let mut results = Vec::new();
                    for own in blocks.chunks(blocks_per_task) {
                        let others = blocks.iter().filter(|block| !own.contains(block)).cloned().collect();
                        let result = querier.query_metric(task.clone(), own.to_vec(), others).await?;
                        report.add_plan(&result.stats.explain);
                        results.push(result);
                    }
                    merge_results(&query, &results, steps)
                };
                if let Some(difference) = compare_samples(&actual.await, &expected) {
                    let context = format!("{steps:?}, rules: {}", task.removals.is_some());
                    return report
                        .failures
                        .push(format!("seed {seed}: {text}\n{context}, {name}\n{difference}"));
                }
            }
        }
    }

    /// Returns the queriers to compare in a round. The one with a cache occurs twice, so that it is also warm.
    fn queriers(&self, round: i64) -> impl Iterator<Item = (&str, &Querier)> {
        let uncached = self.uncached.iter().filter(move |_| round == 0);
        let cached = [("results cache", &self.cached), ("warm results cache", &self.cached)];
        uncached.map(|(name, querier)| (name.as_str(), querier)).chain(cached)
    }
}

impl Report {
    fn add_query(&mut self, has_results: bool) {
        self.queries += 1;
        self.queries_with_results += usize::from(has_results);
    }

    fn add_plan(&mut self, explain: &Explain) {
        self.explain.merge(explain);
        // A *rejection* records why an optimization was not used. `merge` keeps only the first few, so the
        // report collects all of them separately.
        self.rejections.extend(explain.rejections.iter().map(|r| (r.step, r.reason.clone())));
    }

    /// Asserts that all results were right, that enough were not empty, and that each of `steps` (parts of
    /// query execution, as in EXPLAIN) contributed to them.
    fn assert_success(&self, steps: &[Step]) {
        let Self { failures, queries, queries_with_results, .. } = self;
        let first_failures = failures[..failures.len().min(20)].join("\n\n");
        assert!(failures.is_empty(), "{} queries failed:\n{first_failures}", failures.len());
        assert!(
            4 * queries_with_results > *queries,
            "{queries_with_results} of {queries} queries had results"
        );
        for step in steps {
            let stats = self.explain.get(*step).copied().unwrap_or_default();
            let work = if *step == Step::ResultsCache { stats.blocks } else { stats.rows + stats.pages };
            assert!(work > 0, "no query used {step:?}");
        }
    }
}
