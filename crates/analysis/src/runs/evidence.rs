//! Reads what the diagnosis of a run needs: exact counts, and a bounded number of lines.

use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashSet;
use skald_model::time::SECOND;
use skald_model::{Direction, LogEntry, Result, SummarySpec, TimeRange, Timestamp};
use skald_patterns::Extent;

use super::Status;
use super::diagnosis::{Diagnosis, diagnose};
use super::discovery::{Candidate, Scope, matcher};
use super::events::{Level, Line, NAN_PATTERN, RANK_PATTERN, has_nan, parse_rank};
use super::heartbeats::Heartbeats;
use super::workers::{Activity, Origin, WorkerId, WorkerStats};
use crate::patterns::LEVEL;
use crate::{Analyzer, Selection};

const RANK: &str = "rank";
const HOST_KEYS: [&str; 4] = ["pod", "k8s_pod_name", "host", "instance"];
/// Takes the place of the host if a run has several tasks.
const TASK: &str = "task_id";
/// Labels that change when a container restarts, apart from [`FILENAME`].
const INSTANCE_KEYS: [&str; 2] = ["container_id", "k8s_container_restart_count"];
const FILENAME: &str = "filename";
/// The number of lines that are read from the end of a run.
const TAIL_LINES: usize = 500;
/// The number of its latest error lines that are read.
const ERROR_LINES: usize = 2000;
/// The number of workers whose last lines are read separately, and the number of those lines.
const MAX_QUIET_WORKERS: usize = 4;
const WORKER_LINES: usize = 200;
/// The length to which lines are truncated.
const MAX_LINE_BYTES: usize = 32 << 10;

/// How much is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Depth {
    /// Enough for the status and the cause.
    List,
    /// Also the whole traceback of the cause, and a NaN loss anywhere in the run.
    Full,
}

#[derive(Default)]
pub(super) struct Evidence {
    /// The number of lines that [`Scope::query`] selects.
    pub(super) line_count: u64,
    pub(super) warnings: Vec<String>,
    activities: Vec<Activity>,
    lines: Vec<Line>,
    heartbeats: Heartbeats,
    seen: FxHashSet<(Timestamp, skald_model::StreamId, skald_model::digest::EntryHash)>,
    host_key: &'static str,
    /// The stage that extracts ranks from lines, or empty if they are stored.
    rank_parser: String,
}

/// Collects the evidence of a run and diagnoses it.
pub(super) async fn examine(
    analyzer: &Analyzer,
    run: &Candidate,
    scope: &Scope,
    depth: Depth,
    now: Timestamp,
) -> Result<(Evidence, Diagnosis)> {
    let (mut evidence, diagnosis) = Box::pin(examine_ending(analyzer, run, scope, depth, now)).await?;
    if diagnosis.status != Status::Running {
        return Ok((evidence, diagnosis));
    }
    let find = move |_: &_| {
        evidence.heartbeats = Heartbeats::new(&evidence.lines);
        Ok(evidence)
    };
    let mut evidence = analyzer.compute(find).await?;
    if evidence.heartbeats.is_empty() {
        return Ok((evidence, diagnosis));
    }
    // Heartbeats displace the last steps from the tail.
    if evidence.lines.len() >= TAIL_LINES {
        let work = scope.context.with_stages(&evidence.heartbeats.filter());
        evidence.read(analyzer, &work, Direction::Backward, TAIL_LINES).await?;
        for (id, stats) in &diagnosis.workers {
            if evidence.heartbeats.origins.iter().any(|origin| stats.origins.contains(origin)) {
                let query = evidence.worker_queries(&work.query, &diagnosis.workers, id).0;
                let selection = Selection { query, range: work.range };
                evidence.read(analyzer, &selection, Direction::Backward, WORKER_LINES).await?;
            }
        }
    }
    evidence.diagnose(analyzer, now).await
}

/// Like [`examine`], but takes every line as a sign of life.
async fn examine_ending(
    analyzer: &Analyzer,
    run: &Candidate,
    scope: &Scope,
    depth: Depth,
    now: Timestamp,
) -> Result<(Evidence, Diagnosis)> {
    let context = &scope.context;
    let tail = analyzer.entries(context, Direction::Backward, TAIL_LINES).await?;
    let is_complete = tail.len() < TAIL_LINES;
    let tail_start = tail.iter().map(|entry| entry.timestamp).min().unwrap_or_default();
    let mut evidence = Evidence::default();
    // Without a parser, the summary reads no lines.
    if tail.iter().any(|entry| label(entry, RANK).is_none() && parse_rank(&text(entry)).is_some()) {
        evidence.rank_parser = format!(" | regexp `{RANK_PATTERN}`");
    }
    evidence.count(analyzer, run, scope).await?;
    evidence.add(tail, Direction::Backward);
    if is_complete {
        return evidence.diagnose(analyzer, now).await;
    }

    let errors: u64 = evidence.activities.iter().map(|activity| activity.errors).sum();
    if errors > 0 {
        let selection = context.with_stages(&format!("| {LEVEL}=~\"error|critical|fatal\""));
        evidence.read(analyzer, &selection, Direction::Backward, ERROR_LINES).await?;
    }
    if depth == Depth::Full && errors > ERROR_LINES as u64 {
        evidence
            .warnings
            .push(format!("only the latest {ERROR_LINES} of {errors} error lines were examined"));
    }
    if depth == Depth::Full || evidence.lines.iter().any(|line| has_nan(&line.text)) {
        let selection = context.with_stages(&format!("|~ `{NAN_PATTERN}`"));
        evidence.read(analyzer, &selection, Direction::Forward, WORKER_LINES).await?;
    }

    let (mut evidence, diagnosis) = evidence.diagnose(analyzer, now).await?;
    let workers = &diagnosis.workers;
    let mut ends: Vec<_> = workers.iter().map(|(id, stats)| (stats.extent, id)).collect();
    ends.retain(|(extent, _)| extent.lines > 0 && extent.last < tail_start);
    ends.sort_by_key(|(extent, _)| extent.last);
    let mut ends: Vec<_> =
        ends.iter().take(MAX_QUIET_WORKERS).map(|(extent, id)| (extent.last, *id)).collect();
    if let Some(cause) = diagnosis.findings.first().filter(|_| depth == Depth::Full) {
        let culprit = workers.keys().find(|id| id.to_string() == cause.worker);
        ends.extend(culprit.map(|id| (cause.time.0.saturating_add(SECOND), id)));
    }
    if ends.is_empty() {
        return Ok((evidence, diagnosis));
    }
    for (last, id) in ends {
        let range = TimeRange::new(context.range.start, context.range.end.min(last.saturating_add(1)));
        let selection = Selection { query: evidence.worker_queries(&context.query, workers, id).0, range };
        evidence.read(analyzer, &selection, Direction::Backward, WORKER_LINES).await?;
    }
    evidence.diagnose(analyzer, now).await
}

impl Evidence {
    /// Returns `query` narrowed to the lines of the worker `id`, and to those of the other workers.
    pub(super) fn worker_queries(
        &self,
        query: &str,
        workers: &BTreeMap<WorkerId, WorkerStats>,
        id: &WorkerId,
    ) -> (String, String) {
        let rank = |origin: &Origin| origin.rank.map(|rank| rank.to_string()).unwrap_or_default();
        let own = || workers.get(id).into_iter().flat_map(|stats| &stats.origins);
        let others =
            || workers.iter().filter(|(other, _)| *other != id).flat_map(|(_, stats)| &stats.origins);
        let mut ranks: BTreeSet<_> = own().map(rank).collect();
        ranks.extend(id.rank.map(|rank| rank.to_string()));
        let hosts: BTreeSet<_> = own().map(|origin| origin.host.clone()).collect();
        let parsed = format!("{query}{}", self.rank_parser);
        if !others().any(|origin| ranks.contains(&rank(origin))) {
            let own = matcher(RANK, &ranks, false);
            ranks.insert(String::new());
            return (format!("{parsed} | {own}"), format!("{parsed} | {}", matcher(RANK, &ranks, true)));
        }
        let [on_host, elsewhere] = [false, true].map(|is_negated| matcher(self.host_key, &hosts, is_negated));
        if !others().any(|origin| hosts.contains(&origin.host)) {
            return (format!("{query} | {on_host}"), format!("{query} | {elsewhere}"));
        }
        (
            format!("{parsed} | {on_host} | {}", matcher(RANK, &ranks, false)),
            format!("{parsed} | {elsewhere} or {}", matcher(RANK, &ranks, true)),
        )
    }

    /// Counts the lines and errors of each process.
    async fn count(&mut self, analyzer: &Analyzer, run: &Candidate, scope: &Scope) -> Result<()> {
        let names = [run.key.as_str(), RANK, LEVEL, TASK, FILENAME, "service_name", "container", "stream"];
        let names: BTreeSet<_> = names.into_iter().chain(HOST_KEYS).chain(INSTANCE_KEYS).collect();
        let group_by = names.into_iter().map(str::to_owned).collect();
        let spec = SummarySpec { group_by, ..SummarySpec::default() };
        let summaries = analyzer.summarize(&scope.context.with_stages(&self.rank_parser), spec).await?;
        let is_present = |key: &&str| summaries.groups.iter().any(|(labels, _)| labels.get(key).is_some());
        let tasks: BTreeSet<_> = summaries.groups.iter().filter_map(|(labels, _)| labels.get(TASK)).collect();
        let host_key = HOST_KEYS.into_iter().find(is_present).unwrap_or(HOST_KEYS[0]);
        self.host_key = if tasks.len() > 1 { TASK } else { host_key };
        for (labels, summary) in &summaries.groups {
            let value = |name: &str| labels.get(name).unwrap_or_default();
            let is_counted = scope.query == scope.context.query || labels.get(&run.key).is_some();
            let errors = if Level::new(labels.get(LEVEL)).is_error() { summary.extent.lines } else { 0 };
            self.line_count += if is_counted { summary.extent.lines } else { 0 };
            // The kubelet names a log file after the container's restart count.
            let stem = value(FILENAME).rsplit('/').next().and_then(|name| name.strip_suffix(".log"));
            let attempt = stem.filter(|stem| stem.parse::<u32>().is_ok()).unwrap_or_default();
            let instance = [value(INSTANCE_KEYS[0]), value(INSTANCE_KEYS[1]), attempt].join("/");
            self.activities.push(Activity {
                origin: Origin { host: value(self.host_key).to_owned(), rank: value(RANK).parse().ok() },
                container: [value("service_name"), value("container"), value(TASK)].join("/"),
                instance: (value("stream") != "events").then_some(instance),
                extent: if is_counted || errors > 0 { summary.extent } else { Extent::default() },
                errors,
            });
        }
        self.activities.retain(|activity| activity.extent.lines > 0);
        self.warnings.extend(summaries.warnings);
        Ok(())
    }

    async fn read(
        &mut self,
        analyzer: &Analyzer,
        selection: &Selection,
        direction: Direction,
        limit: usize,
    ) -> Result<()> {
        let entries = analyzer.entries(selection, direction, limit).await?;
        let mut evidence = std::mem::take(self);
        let add = move |_: &_| {
            evidence.add(entries, direction);
            Ok(evidence)
        };
        *self = analyzer.compute(add).await?;
        Ok(())
    }

    fn add(&mut self, mut entries: Vec<LogEntry>, direction: Direction) {
        if direction == Direction::Backward {
            entries.reverse();
        }
        entries.retain(|entry| self.seen.insert((entry.timestamp, entry.stream, entry.identity)));
        for entry in &entries {
            let text = text(entry);
            let rank = label(entry, RANK).map_or_else(|| parse_rank(&text), |rank| rank.parse().ok());
            let origin = Origin { host: label(entry, self.host_key).unwrap_or_default().to_owned(), rank };
            self.lines.push(Line {
                time: entry.timestamp,
                origin,
                level: Level::new(label(entry, LEVEL)),
                text,
            });
        }
    }

    async fn diagnose(mut self, analyzer: &Analyzer, now: Timestamp) -> Result<(Self, Diagnosis)> {
        let work = move |_: &_| {
            self.lines.sort_by_key(|line| line.time);
            let diagnosis = diagnose(&self.activities, &self.lines, &self.heartbeats, now);
            Ok((self, diagnosis))
        };
        analyzer.compute(work).await
    }
}

fn label<'a>(entry: &'a LogEntry, name: &str) -> Option<&'a str> {
    let labels = &*entry.labels;
    [&labels.stream, &labels.structured_metadata, &labels.parsed].into_iter().find_map(|set| set.get(name))
}

/// Returns the line. A long one loses its middle, because a traceback ends with its exception.
fn text(entry: &LogEntry) -> String {
    let (line, half) = (&entry.line[..], MAX_LINE_BYTES / 2);
    if line.len() <= MAX_LINE_BYTES {
        return String::from_utf8_lossy(line).into_owned();
    }
    let [head, tail] = [&line[..half], &line[line.len() - half..]].map(String::from_utf8_lossy);
    format!("{head} … {tail}")
}
