//! A run before its diagnosis, and the queries for its lines.
//!
//! A *key* is a label or field that identifies runs, such as `run_id`, and each value of a key is a
//! [`Candidate`] for a run. A run is executed by *processes*, such as pods.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_analysis::Selection;
use skald_analysis::patterns::LEVEL;
use skald_diagnosis::identity::is_airflow;
pub(super) use skald_diagnosis::identity::{FILENAME, is_reports, run_file};
use skald_diagnosis::paths::{self, RunFile};
use skald_diagnosis::{Level, MAX_PAUSE_LABEL, Rfc3339, Run, parse_pause};
use skald_formats::state_report;
use skald_logql::syntax::quote;
use skald_model::labels::SHARD_LABEL;
use skald_model::time::TimestampExt;
use skald_model::{Labels, MatchOp, Matcher, TimeRange, Timestamp, events};
use skald_patterns::Extent;
use skald_records::origin::{INSTANCE, Part};

use crate::substreams::Substream;

pub(super) const JOB_ID: &str = "job_id";
pub(super) const JOB_NAME: &str = "job_name";
pub(super) const NAMESPACE: &str = "namespace";
pub(super) const CLUSTER: &str = "cluster";
pub(super) const RANK: &str = Part::Rank.names()[0];
pub(super) const SERVICE: &str = "service_name";
/// The widest selector under `loki_strict`, which adds nothing to the matchers of a run.
pub(super) const MATCH_ALL: &str = r#"{service_name=~".+"}"#;
/// If at most this many lines per process or rank have the ID, the run only announces its ID instead of putting it
/// on every line.
const MAX_ANNOUNCEMENTS: u64 = 2;
/// How long after a run's last line an error can belong to it. PyTorch's collectives time out after 30 minutes.
const MAX_ERROR_DELAY: Duration = Duration::from_mins(35);
/// The maximum number of alternatives in a generated matcher.
pub(super) const MAX_MATCHER_VALUES: usize = 256;

/// The lines that have one value of a key.
#[derive(Clone, Debug, Default)]
pub(super) struct Candidate {
    pub(super) key: String,
    /// The value of the key. With a [`qualifier`], it is `QUALIFIER/NAME`, and for [`FILENAME`], [`RunFile::run`].
    pub(super) value: String,
    /// The name that users see: `value`, or a shortened form of it.
    pub(super) id: String,
    /// The matchers that select exactly its streams, if its identity gives them.
    pub(super) matchers: Vec<String>,
    /// The stages that select its substreams in those, with a leading space.
    pub(super) filters: String,
    /// Whether its identity is that of a stream with a pod.
    pub(super) has_pod: bool,
    /// The labels of the streams of its whole run, if it was found by its identity.
    pub(super) streams: BTreeSet<Labels>,
    /// Its substreams, by the label and the name of their node.
    pub(super) senders: BTreeMap<(&'static str, String), Vec<Substream>>,
    /// The longest pause that its labels state.
    pub(super) max_pause: Option<Duration>,
    /// All its lines, including its state reports.
    pub(super) extent: Extent,
    /// The lines that it has logged itself.
    pub(super) output: Extent,
    pub(super) errors: Extent,
    /// The selector for the reports of its pods, if those lack its ID.
    pub(super) reports_selector: Option<String>,
    pub(super) source: Source,
    /// Whether the key describes whole streams, as opposed to single lines.
    pub(super) is_label: bool,
    /// Whether the ID is known to be a label of all streams of the run, so that it can select them.
    pub(super) selects_streams: bool,
    /// Whether all labels of its processes are known to be those of streams.
    pub(super) has_stream_processes: bool,
    pub(super) processes: BTreeMap<Process, Extent>,
    pub(super) ranks: BTreeSet<String>,
    /// The number of ranks that it is otherwise known to have.
    pub(super) known_ranks: usize,
    /// The files of its processes, by path.
    pub(super) files: BTreeMap<String, RunFile>,
    /// `DAG/RUN_ID`, if its files are those of Airflow's tasks.
    pub(super) dag_run: Option<String>,
}

/// A writer of lines, such as a pod or a log file. It normally works on one run at a time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Process {
    /// See [`process_labels`].
    pub(super) labels: Labels,
    /// See [`RunFile::run`]. Empty for lines that are not from a file.
    pub(super) path: String,
}

impl Process {
    /// Returns the value of a label, which may be empty.
    pub(super) fn get(&self, name: &str) -> &str {
        self.labels.get(name).unwrap_or_default()
    }
}

/// Where in an entry a key is found. The query for a later variant also finds the keys of the earlier variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// A label or structured metadata.
    #[default]
    Stored,
    /// A top-level field of a JSON line.
    Json,
    /// Anywhere in the line: logfmt, nested JSON, a Python dict, or any of them behind a prefix.
    Text,
}

/// The lines of a run.
#[derive(Clone)]
pub(super) struct Scope {
    /// Selects the lines that count as the run's.
    pub(super) query: String,
    /// Those lines, and the ones that its processes logged meanwhile without naming a run.
    pub(super) context: Selection,
    /// Whether its processes have gone on to another run, or work on one beside it.
    pub(super) shares_processes: bool,
}

/// Returns the label within whose values those of `key` are unique.
pub(super) fn qualifier(key: &str) -> Option<&'static str> {
    match key {
        JOB_NAME => Some(NAMESPACE),
        JOB_ID => Some(CLUSTER),
        _ => None,
    }
}

/// Returns the matcher for the streams of state reports.
pub(super) fn reports_matcher() -> String {
    Matcher::equal(state_report::LABEL, state_report::LABEL_VALUE).to_string()
}

/// Returns the names of the labels that tell processes apart. The service comes first.
pub(super) fn process_keys() -> impl Iterator<Item = &'static str> {
    [SERVICE, "job"].into_iter().chain(Part::Pod.names().iter().copied()).chain(["host", INSTANCE])
}

pub(super) fn process_labels(labels: &Labels) -> Labels {
    Labels::from_pairs(process_keys().filter_map(|name| Some((name, labels.get(name)?))))
}

/// Returns a stage for each of `matchers`, with a leading space.
pub(super) fn label_filters(matchers: &[Matcher]) -> String {
    Vec::from_iter(matchers.iter().map(|matcher| format!(" | {matcher}"))).concat()
}

impl Source {
    /// Returns a name for the extracted value of `key` that does not collide with the stored one.
    pub(super) fn label(self, key: &str) -> String {
        format!("{key}_from_{}", if self == Self::Json { "json" } else { "text" })
    }

    /// Returns the stages that extract each of `keys` into its `label`, with a leading space.
    pub(super) fn parser(self, keys: &[&str], label: impl Fn(&str) -> String) -> String {
        let fields = keys.iter().map(|key| (key, label(key)));
        match self {
            Self::Stored => String::new(),
            Self::Json => {
                let fields: Vec<_> = fields.map(|(key, label)| format!("{label}=\"{key}\"")).collect();
                format!(" | json {} | drop __error__, __error_details__", fields.join(", "))
            }
            Self::Text => {
                let stages = fields.map(|(key, label)| {
                    format!(r#" | regexp `\b{key}["']?[=:] *["']?(?P<{label}>\w(?:[\w.:+/@-]*\w)?)`"#)
                });
                stages.collect()
            }
        }
    }
}

impl Candidate {
    pub(super) fn new(key: &str, id: &str) -> Self {
        Self { key: key.to_owned(), value: id.to_owned(), id: id.to_owned(), ..Self::default() }
    }

    /// Adds a group of lines.
    pub(super) fn add(&mut self, labels: &Labels, file: Option<&RunFile>, extent: Extent) {
        self.extent.merge(extent);
        if !is_reports(labels) {
            self.output.merge(extent);
        }
        if Level::new(labels.get(LEVEL)).is_error() {
            self.errors.merge(extent);
        }
        self.max_pause = self.max_pause.max(labels.get(MAX_PAUSE_LABEL).and_then(parse_pause));
        self.ranks.extend(labels.get(RANK).map(str::to_owned));

        let process =
            Process { labels: process_labels(labels), path: file.map_or_default(|file| file.run.clone()) };
        self.processes.entry(process).or_default().merge(extent);
        if let Some(file) = file
            && !self.files.contains_key(&file.source.file)
        {
            self.files.insert(file.source.file.clone(), file.clone());
            if !file.source.task.is_empty() {
                self.dag_run = paths::suffixes(&file.run).nth(1).map(str::to_owned);
            }
        }
    }

    /// Returns one of the files, if they are all of the same job.
    pub(super) fn only_job(&self) -> Option<&RunFile> {
        let mut files = self.files.values().filter(|file| file.is_log());
        let first = files.next()?;
        files.all(|file| file.run == first.run).then_some(first)
    }

    pub(super) fn has_name(&self, name: &str) -> bool {
        let has_job_id =
            self.key == FILENAME && self.only_job().is_some_and(|file| file.job_id.as_deref() == Some(name));
        self.id == name
            || self.value == name
            || has_job_id
            || (self.is_path() && paths::has_name(&self.value, name))
    }

    /// Returns the lines that it has logged itself, or its reports if it has logged nothing.
    pub(super) fn own_extent(&self) -> Extent {
        if self.output.lines > 0 { self.output } else { self.extent }
    }

    /// Returns the selector for its reports, if it has any.
    pub(super) fn reports_query(&self) -> Option<String> {
        let has_own_reports = self.selects_streams && self.extent.lines > self.output.lines;
        if has_own_reports {
            return Some(format!("{{{}, {}}}{}", self.condition(), reports_matcher(), self.filters));
        }
        self.reports_selector.clone()
    }

    /// Returns `true` if `value` is a path. The ID is then a suffix of that path.
    fn is_path(&self) -> bool {
        self.key == FILENAME || qualifier(&self.key).is_some() || is_airflow(&self.key)
    }

    /// Returns the run without a diagnosis and queries.
    pub(super) fn to_run(&self) -> Run {
        Run {
            id: self.id.clone(),
            by: self.key.clone(),
            service: self.service().to_owned(),
            first: Rfc3339(self.extent.first),
            last: Rfc3339(self.own_extent().last),
            lines: self.output.lines,
            errors: self.errors.lines,
            files: if self.key == FILENAME { self.files.keys().cloned().collect() } else { Vec::new() },
            ..Run::default()
        }
    }

    /// Returns a matcher for the files. An Airflow workflow can have thousands, so those are matched by their
    /// directory.
    fn file_matcher(&self) -> String {
        let paths: BTreeSet<_> = self.files.keys().collect();
        if paths.len() > 2
            && let Some((directory, _)) = paths.first().and_then(|first| first.split_once("/task_id="))
            && paths.iter().all(|path| path.starts_with(directory))
        {
            return format!("{FILENAME}=~{}", quote(&format!("{}/.+", regex::escape(directory))));
        }
        any_of(FILENAME, &paths)
    }

    /// Narrows its `query` to the lines of `task`.
    pub(super) fn task_query(&self, query: &str, task: &str) -> String {
        let own = self.files.iter().filter(|(_, file)| file.source.task == task);
        match BTreeSet::from_iter(own.map(|(path, _)| path)) {
            paths if paths.is_empty() => {
                format!("{query} | task_id={}", quote(task.split('[').next().unwrap_or(task)))
            }
            paths => format!("{query} | {}", any_of(FILENAME, &paths)),
        }
    }

    /// Returns the service with the most lines.
    pub(super) fn service(&self) -> &str {
        let mut lines = BTreeMap::<&str, u64>::new();
        for (process, extent) in &self.processes {
            *lines.entry(process.get(SERVICE)).or_default() += extent.lines;
        }
        lines.into_iter().max_by_key(|(_, lines)| *lines).map_or("", |(service, _)| service)
    }

    /// Returns the query for the lines that name this run.
    pub(super) fn query(&self, selection: &Selection) -> String {
        let condition = self.condition();
        if !self.filters.is_empty() {
            return add_matcher(&selection.query, &condition) + &self.filters;
        }
        let query = self.narrow(&selection.query);
        if self.selects_streams {
            return add_matcher(&query, &condition);
        }
        let parser = self.source.parser(&[&self.key], str::to_owned);
        format!("{query}{parser} | {condition}")
    }

    /// Returns the matchers for the value of the key.
    fn condition(&self) -> String {
        if !self.matchers.is_empty() && self.key != FILENAME {
            return self.matchers.join(", ");
        }
        if self.key == FILENAME {
            return [&[self.file_matcher()], &self.matchers[..]].concat().join(", ");
        }
        let key = &self.key;
        match qualifier(key).zip(self.value.split_once('/')) {
            Some((_, ("", name))) => format!("{key}={}", quote(name)),
            Some((label, (value, name))) => format!("{key}={}, {label}={}", quote(name), quote(value)),
            None => format!("{key}={}", quote(&self.value)),
        }
    }

    /// Returns the lines of this run. `all` are the runs with which it may share processes.
    ///
    /// Tracebacks rarely name their run, and some programs log the ID only once. Lines without an ID therefore
    /// belong to the run that their process was working on, unless it worked on several at once.
    pub(super) fn scope(&self, selection: &Selection, all: &[Self]) -> Scope {
        let query = self.query(selection);
        let Extent { first, last, .. } = self.extent;
        let range = TimeRange::new(first, last.saturating_add(1));
        let strict =
            Scope { context: Selection { query: query.clone(), range }, query, shares_processes: false };

        let service = self.service();
        let own: Vec<_> = self.processes.keys().filter(|process| process.get(SERVICE) == service).collect();
        if self.is_label || own.len() > MAX_MATCHER_VALUES {
            return strict;
        }
        let next_run_start = self.next_run_start(&own, all);
        let shares_processes = next_run_start.is_some();
        let end = next_run_start.unwrap_or(selection.range.end);
        if end <= last {
            // Another run overlaps this one, so lines without an ID cannot be attributed.
            return Scope { shares_processes, ..strict };
        }

        let query = format!("{} or ({})", strict.query, self.unnamed_lines_filter(&own));
        if self.is_announced(own.len()) {
            return Scope {
                query: query.clone(),
                context: Selection { query, range: TimeRange::new(first, end) },
                shares_processes,
            };
        }

        let range = TimeRange::new(first, end.min(last.plus(MAX_ERROR_DELAY)));
        Scope { query: strict.query, context: Selection { query, range }, shares_processes }
    }

    /// Returns `true` if a run of this many `processes` logs its ID only at its start.
    fn is_announced(&self, processes: usize) -> bool {
        self.extent.lines <= MAX_ANNOUNCEMENTS * processes.max(self.ranks.len()) as u64
    }

    /// Returns the earliest start of another run on the `own` processes, ignoring runs that ended before this one
    /// began.
    fn next_run_start(&self, own: &[&Process], all: &[Self]) -> Option<Timestamp> {
        let others = all.iter().filter(|other| other.key == self.key && other.id != self.id);
        let shared = others.flat_map(|other| own.iter().filter_map(|process| other.processes.get(*process)));
        shared.filter(|other| other.last >= self.extent.first).map(|other| other.first).min()
    }

    /// Returns a label filter for the lines of the `own` processes that name no run.
    fn unnamed_lines_filter(&self, own: &[&Process]) -> String {
        let mut unnamed = format!("{}=\"\"", self.key);
        for name in process_keys() {
            let values: BTreeSet<_> = own.iter().map(|process| process.get(name)).collect();
            if values.iter().any(|value| !value.is_empty()) {
                unnamed += &format!(" and {}", any_of(name, &values));
            }
        }
        if own.iter().all(|process| !process.path.is_empty()) {
            unnamed += &format!(" and {}", self.file_matcher());
        }
        unnamed
    }

    /// Restricts the selector of `query` to the run's services and pods, so that no other stream is read.
    pub(super) fn narrow(&self, query: &str) -> String {
        let needs_processes = self.has_stream_processes && !self.selects_streams;

        let mut matchers = Vec::new();
        for name in process_keys().filter(|name| needs_processes || *name == SERVICE) {
            let values: BTreeSet<_> = self.processes.keys().map(|process| process.get(name)).collect();
            let matcher = any_of(name, &values);
            if !values.contains("") && values.len() <= MAX_MATCHER_VALUES && !query.contains(&matcher) {
                matchers.push(matcher);
            }
        }
        if needs_processes && self.processes.keys().all(|process| !process.path.is_empty()) {
            matchers.push(self.file_matcher());
        }

        if matchers.is_empty() || !query.starts_with('{') {
            return query.to_owned();
        }
        match query.strip_prefix(MATCH_ALL) {
            Some(stages) => format!("{{{}}}{stages}", matchers.join(", ")),
            None => add_matcher(query, &matchers.join(", ")),
        }
    }
}

/// Returns a matcher for each of the [`shared`](events::shared_labels) labels in which all shards of their streams agree.
pub(super) fn shared_matchers(shared: &Labels) -> impl Iterator<Item = Matcher> {
    let pairs = shared.iter().filter(|(name, value)| *value != events::MIXED && *name != SHARD_LABEL);
    pairs.map(|(name, value)| Matcher::equal(name, value))
}

/// Returns a LogQL matcher for any of `values`.
pub(super) fn any_of(name: &str, values: &BTreeSet<impl AsRef<str>>) -> String {
    format_matcher(name, values, MatchOp::Equal, MatchOp::Match)
}

/// Returns a LogQL matcher for anything but `values`.
pub(super) fn none_of(name: &str, values: &BTreeSet<impl AsRef<str>>) -> String {
    format_matcher(name, values, MatchOp::NotEqual, MatchOp::NotMatch)
}

fn format_matcher(
    name: &str,
    values: &BTreeSet<impl AsRef<str>>,
    literal_op: MatchOp,
    regex_op: MatchOp,
) -> String {
    if values.len() == 1
        && let Some(value) = values.iter().next()
    {
        return format!("{name}{}{}", literal_op.as_str(), quote(value.as_ref()));
    }

    // Hyphens need no escape outside a class, and most pod names have some.
    let escaped = values.iter().map(|value| regex::escape(value.as_ref()).replace("\\-", "-"));
    let pattern = escaped.collect::<Vec<_>>().join("|");
    format!("{name}{}{}", regex_op.as_str(), quote(&pattern))
}

/// Adds `matcher` to the selector with which `query` starts.
pub(super) fn add_matcher(query: &str, matcher: &str) -> String {
    let rest = query.split_once('{').map_or(query, |(_, rest)| rest).trim_start();
    let separator = if rest.starts_with('}') { "" } else { ", " };
    format!("{{{matcher}{separator}{rest}")
}
