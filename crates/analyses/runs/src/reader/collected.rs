//! Converts the entries and summaries of a run into evidence, and workers back into queries.
//!
//! The *evidence* of a run is the lines and counts that its diagnosis uses. Each line has a source and an
//! origin: its host and its rank.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};
use skald_analysis::Summaries;
use skald_analysis::memory::Reservation;
use skald_analysis::patterns::LEVEL;
use skald_diagnosis::identity;
use skald_diagnosis::{Activity, Evidence, Level, Line, Origin, Source, WorkerId, WorkerStats};
use skald_formats::state_report::COMMAND_LABEL;
use skald_logql::syntax::quote;
use skald_model::digest::EntryHash;
use skald_model::{EntryLabels, Labels, LogEntry, Result, StreamId, Timestamp};
use skald_patterns::Extent;
use skald_records::envelope::{Contents, LEAD_PATTERN};
use skald_records::origin::Part;
use skald_records::rank;

use crate::candidate::{Candidate, FILENAME, RANK, SERVICE, any_of, none_of, run_file};

/// Takes the place of the host if a run has several tasks.
const TASK: &str = "task_id";
/// Labels that change when a container restarts, apart from [`FILENAME`].
const INSTANCE_KEYS: [&str; 2] = ["container_id", "k8s_container_restart_count"];
/// The size of the lines beyond which further reads are discarded.
const MAX_BYTES: usize = 16 << 20;

/// What has been read of a run.
#[derive(Default)]
pub(crate) struct Collected {
    pub(crate) evidence: Evidence,
    /// The number of lines that count as the run's.
    pub(crate) line_count: u64,
    pub(crate) warnings: Vec<String>,
    /// Whether all lines were read.
    pub(crate) is_complete: bool,
    /// The time from which all lines were read.
    pub(super) tail_start: Timestamp,
    /// The stage that extracts ranks from lines. It is empty if no line in the tail has a rank, so that counting does
    /// not have to read the text of the lines.
    pub(super) rank_parser: String,
    /// If set, only the lines with this label count.
    only_named: Option<String>,
    /// The label that tells the hosts of the run apart.
    host_key: &'static str,
    /// What its hosts are, unless they are tasks.
    host_part: Option<Part>,
    /// The values of `host_key` for each host.
    host_values: BTreeMap<String, BTreeSet<String>>,
    sources: BTreeMap<Arc<Source>, Extent>,
    /// The files of the workers that only paths tell apart.
    files: BTreeMap<Origin, BTreeSet<String>>,
    /// The task of `srun` that wrote each file, if any did.
    srun_tasks: BTreeMap<String, u32>,
    seen: FxHashSet<(Timestamp, StreamId, EntryHash)>,
    bytes: usize,
    memory: Reservation,
}

/// The lines of one source.
pub(super) struct SourceLines {
    /// The stage that selects them.
    pub(super) filter: String,
    pub(super) extent: Extent,
}

/// The queries for the lines of a worker, and for those of all others.
pub(crate) struct WorkerQueries {
    pub(crate) own: String,
    pub(crate) others: String,
}

/// Lines with the same labels and rank.
struct Group {
    labels: Labels,
    parsed_rank: Option<u32>,
    extent: Extent,
}

impl Collected {
    /// `tail` are the last entries of the run, oldest first.
    pub(super) fn new(
        run: &Candidate,
        only_named: Option<String>,
        tail: &[LogEntry],
        memory: Reservation,
    ) -> Self {
        Self {
            only_named,
            tail_start: tail.first().map_or(0, |entry| entry.timestamp),
            rank_parser: rank_parser(tail),
            srun_tasks: run
                .files
                .iter()
                .filter_map(|(path, file)| Some((path.clone(), file.srun_task?)))
                .collect(),
            memory,
            ..Self::default()
        }
    }

    pub(super) fn label_names(&self) -> impl Iterator<Item = &str> {
        let names = [RANK, LEVEL, TASK, FILENAME, SERVICE, "stream"].into_iter().chain(INSTANCE_KEYS);
        names.chain(identity::substream_names()).map(|name| name as &str).chain(self.only_named.as_deref())
    }

    /// Returns only those of an entry's labels that the diagnosis uses.
    fn project(&self, labels: &EntryLabels) -> Labels {
        Labels::from_pairs(self.label_names().filter_map(|name| Some((name, label(labels, name)?))))
    }

    pub(super) fn count_summaries(&mut self, summaries: Summaries) {
        self.warnings.extend(summaries.warnings);
        let groups: Vec<_> = summaries
            .groups
            .into_iter()
            .map(|(labels, summary)| Group { labels, parsed_rank: None, extent: summary.extent })
            .collect();
        self.count(&groups);
    }

    pub(super) fn count_entries(&mut self, entries: &[LogEntry]) {
        let mut groups = FxHashMap::default();
        for entry in entries {
            let parsed_rank = if self.rank_parser.is_empty() { None } else { parsed_rank(entry) };
            let group = groups.entry((&*entry.labels, parsed_rank)).or_insert_with(|| Group {
                labels: self.project(&entry.labels),
                parsed_rank,
                extent: Extent::default(),
            });
            group.extent.add(entry.timestamp);
        }
        self.count(&groups.into_values().collect::<Vec<_>>());
    }

    fn count(&mut self, groups: &[Group]) {
        self.choose_hosts(groups);
        for group in groups {
            self.count_group(group);
        }
    }

    /// Decides whether the hosts of the run are its tasks, its pods or its nodes.
    fn choose_hosts(&mut self, groups: &[Group]) {
        let tasks: BTreeSet<_> =
            groups.iter().map(|group| self.line_template(&group.labels).source.task.clone()).collect();
        if tasks.len() > 1 {
            self.host_key = TASK;
            return;
        }

        let label = |part| {
            groups.iter().filter_map(|group| Some(identity::origin(&group.labels).source(part)?.name)).min()
        };
        let part = if label(Part::Pod).is_some() { Part::Pod } else { Part::Node };
        self.host_key = label(part).unwrap_or(part.names()[0]);
        self.host_part = Some(part);
    }

    /// Returns the pod of the `culprit`, or else the only pod.
    pub(super) fn pod(&self, culprit: Option<&WorkerStats>) -> Option<String> {
        let pods = Vec::from_iter(self.host_values.keys().filter(|host| !host.is_empty()));
        let pod =
            pods.iter().find(|pod| pods.len() == 1 || culprit.is_some_and(|stats| stats.host == ***pod))?;
        (self.host_part == Some(Part::Pod)).then(|| (*pod).clone())
    }

    fn count_group(&mut self, group: &Group) {
        let Group { labels, parsed_rank, extent } = group;
        let Line { mut origin, source, level, .. } = self.line_template(labels);
        let srun_task = if parsed_rank.is_some() { None } else { self.srun_task(&source) };
        let is_named_by_path = (origin.rank.or(srun_task).is_some() && labels.get(RANK).is_none())
            || (self.host_key == TASK && labels.get(TASK).is_none());
        origin.rank = origin.rank.or(*parsed_rank).or(srun_task);
        self.record_host(&origin.host, labels);
        if is_named_by_path {
            self.files.entry(origin.clone()).or_default().insert(source.file.clone());
        }
        self.sources.entry(source.clone()).or_default().merge(*extent);

        let is_counted = self.only_named.as_ref().is_none_or(|key| labels.get(key).is_some());
        if is_counted {
            self.line_count += extent.lines;
        }
        if is_counted || level.is_error() {
            let service = labels.get(SERVICE).unwrap_or_default();
            let container = identity::origin(labels).get(Part::Container).unwrap_or_default();
            self.evidence.activities.push(Activity {
                origin,
                container: [service, container, &source.task].join("/"),
                instance: if source.file.is_empty() { container_instance(labels) } else { None },
                extent: *extent,
                errors: if level.is_error() { extent.lines } else { 0 },
            });
        }
    }

    fn srun_task(&self, source: &Source) -> Option<u32> {
        self.srun_tasks.get(&source.file).copied()
    }

    fn record_host(&mut self, host: &str, labels: &Labels) {
        let value = labels.get(self.host_key).unwrap_or(host);
        self.host_values.entry(host.to_owned()).or_default().insert(value.to_owned());

        let node = identity::origin(labels).get(Part::Node);
        if host.is_empty() || self.host_key == TASK {
            self.evidence.nodes.extend(node.map(|node| (node.to_owned(), node.to_owned())));
            return;
        }
        let known = self.evidence.nodes.entry(host.to_owned()).or_default();
        if let Some(node) = node {
            node.clone_into(known);
        }
    }

    /// Returns a line without time and text that has the origin, source and level of the lines with `labels`.
    fn line_template(&self, labels: &Labels) -> Line {
        let file = run_file(labels).unwrap_or_default();
        let mut source = file.source;
        if source.task.is_empty() {
            labels.get(TASK).unwrap_or_default().clone_into(&mut source.task);
        }

        let stated = identity::origin(labels);
        let host = self.host_part.map_or(source.task.as_str(), |part| stated.get(part).unwrap_or_default());
        let origin = Origin { host: host.to_owned(), rank: stated.rank().or(file.rank) };
        Line { origin, source: Arc::new(source), level: Level::new(labels.get(LEVEL)), ..Line::default() }
    }

    /// Returns what the lines with the labels and the structured metadata of `entry` have in common.
    fn entry_template(&self, entry: &LogEntry) -> Line {
        let name = skald_records::origin::Origin::for_entry(entry).get(Part::Container);
        let container = name.map_or(0, |name| xxhash_rust::xxh3::xxh3_64(name.as_bytes()));
        Line { container, ..self.line_template(&self.project(&entry.labels)) }
    }

    /// Adds those of `entries`, which are oldest first, that are new.
    pub(super) fn add(&mut self, entries: &[LogEntry]) {
        if self.bytes > MAX_BYTES {
            self.warnings.push(format!("only {} MiB of the lines of a run were examined", MAX_BYTES >> 20));
            return;
        }

        let mut templates = FxHashMap::default();
        for entry in entries {
            if !self.seen.insert((entry.timestamp, entry.stream, entry.identity)) {
                continue;
            }

            let template = templates.entry(&*entry.labels).or_insert_with(|| self.entry_template(entry));
            let mut line = to_line(entry, template);
            line.origin.rank = line.origin.rank.or(self.srun_task(&line.source));
            self.bytes += line_bytes(&line);
            self.evidence.lines.push(line);
        }
    }

    /// Adds the first entries of one source.
    pub(super) fn add_head(&mut self, entries: &[LogEntry]) {
        let Some(first) = entries.first() else { return };
        let template = self.entry_template(first);
        self.evidence.head.extend(entries.iter().map(|entry| to_line(entry, &template)));
    }

    /// Charges the lines added so far to the query memory budget, until `self` is dropped.
    pub(super) async fn reserve(&mut self) -> Result<()> {
        let head_bytes: usize = self.evidence.head.iter().map(line_bytes).sum();
        self.memory.resize(self.bytes + head_bytes).await
    }

    /// Returns the sources, most recently active first.
    pub(super) fn sources(&self) -> Vec<SourceLines> {
        let mut sources: Vec<_> = self
            .sources
            .iter()
            .map(|(source, extent)| SourceLines { filter: source_filter(source), extent: *extent })
            .collect();
        sources.sort_by_key(|source| Reverse(source.extent.last));
        sources
    }

    /// Returns `query` narrowed to the lines of the worker `id`, and to those of the other workers.
    ///
    /// Uses the first of these that sets the worker apart: its files, its rank, its host, or both host and rank.
    pub(crate) fn worker_queries(
        &self,
        query: &str,
        workers: &BTreeMap<WorkerId, WorkerStats>,
        id: &WorkerId,
    ) -> WorkerQueries {
        let own: Vec<_> = workers.get(id).into_iter().flat_map(|stats| &stats.origins).collect();
        let others: Vec<_> =
            workers.iter().filter(|(other, _)| *other != id).flat_map(|(_, stats)| &stats.origins).collect();

        let files: BTreeSet<_> = own.iter().filter_map(|origin| self.files.get(origin)).flatten().collect();
        if !files.is_empty() {
            return WorkerQueries::by_label(query, FILENAME, &files);
        }

        let parsed = &format!("{query}{}", self.rank_parser);
        let mut ranks: BTreeSet<_> = own.iter().map(|origin| rank_value(origin.rank)).collect();
        ranks.extend(id.rank.map(|rank| rank.to_string()));
        if !others.iter().any(|origin| ranks.contains(&rank_value(origin.rank))) {
            let own = WorkerQueries::by_label(parsed, RANK, &ranks).own;
            // Lines without a rank are the launcher's, so the query for the other workers excludes them too.
            ranks.insert(String::new());
            return WorkerQueries { own, ..WorkerQueries::by_label(parsed, RANK, &ranks) };
        }

        let hosts: BTreeSet<_> = own.iter().map(|origin| &origin.host).collect();
        let values: BTreeSet<_> =
            hosts.iter().filter_map(|host| self.host_values.get(*host)).flatten().collect();
        if !others.iter().any(|origin| hosts.contains(&origin.host)) {
            return WorkerQueries::by_label(query, self.host_key, &values);
        }
        let by_host = WorkerQueries::by_label(parsed, self.host_key, &values);
        WorkerQueries {
            own: format!("{} | {}", by_host.own, any_of(RANK, &ranks)),
            others: format!("{} or {}", by_host.others, none_of(RANK, &ranks)),
        }
    }
}

impl WorkerQueries {
    fn by_label(query: &str, name: &str, values: &BTreeSet<impl AsRef<str>>) -> Self {
        Self {
            own: format!("{query} | {}", any_of(name, values)),
            others: format!("{query} | {}", none_of(name, values)),
        }
    }
}

/// Returns the stage that selects the lines of `source`, which may be empty.
pub(super) fn source_filter(source: &Source) -> String {
    if !source.file.is_empty() {
        format!("| {FILENAME}={}", quote(&source.file))
    } else if !source.task.is_empty() {
        format!("| {TASK}={}", quote(&source.task))
    } else {
        String::new()
    }
}

/// See [`Activity::instance`].
fn container_instance(labels: &Labels) -> Option<String> {
    if identity::is_events(labels) {
        return None;
    }

    // The kubelet names a log file after the container's restart count.
    let stem = labels.get(FILENAME).and_then(|path| path.rsplit('/').next()?.strip_suffix(".log"));
    let restarts = stem.filter(|stem| stem.parse::<u32>().is_ok());
    let parts = [labels.get(INSTANCE_KEYS[0]), labels.get(INSTANCE_KEYS[1]), restarts];
    Some(parts.map(Option::unwrap_or_default).join("/"))
}

fn to_line(entry: &LogEntry, template: &Line) -> Line {
    let mut line = Line { time: entry.timestamp, ..template.clone() }
        .with_entry(&entry.line, entry.labels.structured_metadata.as_ref());
    // Standard output is read separately, so its lines can land inside a traceback.
    line.writer ^= u64::from(label(&entry.labels, "stream") == Some("stderr"));
    // This is not a part of the template, because a script with many commands would then get a query for each.
    if let Some(command) = entry.labels.stream.get(COMMAND_LABEL) {
        Arc::make_mut(&mut line.source).command = command.into();
    }
    line
}

fn contents(entry: &LogEntry) -> Option<Contents<'_>> {
    Some(Contents::new(str::from_utf8(&entry.line).ok()?, entry.labels.structured_metadata.as_ref()))
}

/// Returns the stages that extract the forms of ranks that `entries` have.
fn rank_parser(entries: &[LogEntry]) -> String {
    let unlabeled = entries.iter().filter(|entry| label(&entry.labels, RANK).is_none());
    let ranked: Vec<_> =
        unlabeled.filter_map(contents).filter(|contents| contents.rank().is_some()).collect();
    let texts: Vec<_> = ranked.iter().map(|contents| &*contents.message).collect();

    let start =
        if ranked.iter().any(Contents::was_wrapped) { format!("^{LEAD_PATTERN}*?") } else { "^".to_owned() };
    let stages = rank::patterns(&texts)
        .into_iter()
        .map(|pattern| format!(" | regexp `{}`", pattern.replacen('^', &start, 1)));
    Vec::from_iter(stages).concat()
}

fn line_bytes(line: &Line) -> usize {
    size_of::<Line>() + line.text_bytes()
}

fn rank_value(rank: Option<u32>) -> String {
    rank.map_or_default(|rank| rank.to_string())
}

/// Returns the rank in the line of an entry that has none as a label.
fn parsed_rank(entry: &LogEntry) -> Option<u32> {
    let rank = contents(entry)?.rank()?;
    label(&entry.labels, RANK).is_none().then_some(rank)
}

fn label<'a>(labels: &'a EntryLabels, name: &str) -> Option<&'a str> {
    [&labels.stream, &labels.structured_metadata, &labels.parsed].into_iter().find_map(|set| set.get(name))
}

#[cfg(test)]
mod tests {
    use skald_rpc::memory::QueryMemory;

    use super::*;

    #[tokio::test]
    async fn holds_query_memory_for_its_lines() {
        let labels = EntryLabels {
            stream: Labels::empty(),
            structured_metadata: Labels::empty(),
            parsed: Labels::empty(),
        };
        let entry = LogEntry {
            timestamp: 1,
            line: "x".repeat(100).into(),
            labels: Arc::new(labels),
            stream: StreamId(1),
            identity: EntryHash(1),
            sequence: 0,
        };
        let entries: Vec<_> = (0..1000).map(|timestamp| LogEntry { timestamp, ..entry.clone() }).collect();

        let budget = QueryMemory::default();
        let mut collected = Collected::new(
            &Candidate::default(),
            None,
            &entries,
            Reservation(Some(Arc::new(budget.new_reservation()))),
        );
        collected.add(&entries);
        collected.reserve().await.unwrap();
        assert!(budget.used() >= 100 * entries.len());

        drop(collected);
        assert_eq!(budget.used(), 0);
    }
}
