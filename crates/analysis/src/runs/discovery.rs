//! Finds the runs of a selection, and builds the queries for their lines.

mod labels;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skald_logql::syntax::quote;
use skald_model::time::SECOND;
use skald_model::{Labels, Result, SummarySpec, TimeRange};
use skald_patterns::{Extent, Summary};

use super::events::Level;
use crate::patterns::LEVEL;
use crate::{Analyzer, Selection};

/// Keys that name a run, as a label, as structured metadata or in the line. Earlier ones take precedence.
const ID_KEYS: [&str; 4] = ["run_id", "mlflow_run_id", "run_name", "experiment_id"];
/// Labels that stand in for a run ID.
const FALLBACK_KEYS: [&str; 6] = ["job_id", "job_name", "k8s_job_name", "job", "pod", SERVICE];
/// The number of leading [`FALLBACK_KEYS`] that only jobs have, and services do not.
const JOB_KEYS: usize = 3;
const SERVICE: &str = "service_name";
/// Labels that tell processes apart. The service comes first.
const PROCESS_KEYS: [&str; 6] = [SERVICE, "job", "pod", "k8s_pod_name", "host", "instance"];
/// The selector with which the web UI and the command line select all streams.
const MATCH_ALL: &str = r#"{service_name=~".+"}"#;
/// A run with at most this many lines per process and rank only announces its ID.
const MAX_ANNOUNCEMENTS: u64 = 2;
/// How long after a run's last line an error can belong to it. PyTorch's collectives time out after 30 minutes.
pub(super) const MAX_ERROR_DELAY: i64 = 35 * 60 * SECOND;
/// The maximum number of alternatives in a generated matcher.
const MAX_MATCHER_VALUES: usize = 256;

/// The runs that a discovery must return. It may return others too.
#[derive(Clone, Copy)]
pub(super) enum Wanted<'a> {
    Newest(usize),
    Id(&'a str),
}

pub(super) struct Discovery {
    pub(super) keys: Vec<String>,
    /// Most recently active first.
    pub(super) runs: Vec<Candidate>,
    /// Includes the runs that were found, but are too old to be [`Wanted`].
    pub(super) total_runs: usize,
    /// Whether the selection was too large to read, so that only stream labels identified the runs.
    pub(super) is_from_labels: bool,
    pub(super) warnings: Vec<String>,
}

/// The lines that have one value of a key.
#[derive(Debug, Default)]
pub(super) struct Candidate {
    pub(super) key: String,
    pub(super) id: String,
    pub(super) extent: Extent,
    pub(super) errors: u64,
    source: Source,
    /// Whether the key describes whole streams, as opposed to single lines.
    is_label: bool,
    /// By the values of [`PROCESS_KEYS`].
    processes: BTreeMap<[String; PROCESS_KEYS.len()], Extent>,
    ranks: BTreeSet<String>,
    /// Whether the ID is known to be a label of all streams of the run, so that it can select them.
    selects_streams: bool,
}

/// Where lines have a key. Each source covers the ones before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    /// A label or structured metadata.
    #[default]
    Stored,
    /// A top-level field of a JSON line.
    Json,
    /// Anywhere in the line: logfmt, nested JSON, a Python dict, or any of them behind a prefix.
    Text,
}

/// The lines of a run.
pub(super) struct Scope {
    /// Selects the lines that count as the run's.
    pub(super) query: String,
    /// Those lines, and the ones that its processes logged meanwhile without naming a run.
    pub(super) context: Selection,
}

pub(super) async fn run(
    analyzer: &Analyzer,
    selection: &Selection,
    by: Option<&str>,
    wanted: Wanted<'_>,
) -> Result<Discovery> {
    let custom = by.filter(|by| !ID_KEYS.contains(by) && !FALLBACK_KEYS.contains(by));
    let id_keys: Vec<_> = custom.into_iter().chain(ID_KEYS).collect();
    let keys: Vec<_> = id_keys.iter().chain(&FALLBACK_KEYS).map(|key| (*key).to_owned()).collect();

    let labels =
        analyzer.frontend.label_names(analyzer.metadata_request(selection.range, Vec::new())).await?;
    let run_labels: Vec<&str> =
        by.map_or_else(|| [&ID_KEYS[..], &FALLBACK_KEYS[..JOB_KEYS]].concat(), |by| vec![by]);
    let run_labels: Vec<&str> =
        run_labels.into_iter().filter(|key| labels.iter().any(|label| label == key)).collect();
    if !run_labels.is_empty() && labels::is_too_large(analyzer, selection).await {
        let labeled = labels::discover(analyzer, selection, &run_labels, wanted).await?;
        if !labeled.runs.is_empty() {
            return Ok(labeled);
        }
    }

    let spec = |extra: Vec<String>| {
        let names = PROCESS_KEYS.into_iter().chain(["rank", LEVEL]).map(str::to_owned);
        let names: BTreeSet<_> = names.chain(keys.iter().cloned()).chain(extra).collect();
        SummarySpec { group_by: names.into_iter().collect(), ..SummarySpec::default() }
    };
    // The line filter lets the indexes skip the services that never name a run.
    let mut stages = format!("|= {}", id_keys.iter().map(|key| quote(key)).collect::<Vec<_>>().join(" or "));
    let mut fields = Vec::new();
    for source in [Source::Json, Source::Text] {
        for key in &id_keys {
            stages += &source.parser(key, &source.label(key));
            fields.push(source.label(key));
        }
    }
    let named = selection.with_stages(&stages);
    let (stored, parsed) = futures::try_join!(
        analyzer.summarize(selection, spec(Vec::new())),
        analyzer.summarize(&named, spec(fields)),
    )?;
    let by = by.map(str::to_owned);
    let build = move |_: &_| {
        let groups = keys.iter().map(|key| {
            let is_label = labels.contains(key) || FALLBACK_KEYS.contains(&key.as_str());
            (key.clone(), group(key, is_label, &stored.groups, &parsed.groups))
        });
        let groups: Vec<_> = groups.filter(|(_, runs)| !runs.is_empty()).collect();
        let keys = groups.iter().map(|(key, _)| key.clone()).collect();
        let mut runs = match by {
            Some(by) => groups.into_iter().filter(|(key, _)| *key == by).flat_map(|(_, runs)| runs).collect(),
            None => choose(groups),
        };
        runs.sort_by_key(|run| Reverse(run.extent.last));
        Ok(Discovery {
            keys,
            total_runs: runs.len(),
            runs,
            is_from_labels: false,
            warnings: [&stored.warnings[..], &parsed.warnings[..]].concat(),
        })
    };
    analyzer.compute(build).await
}

/// Adds `matcher` to the selector with which `query` starts.
fn add_matcher(query: &str, matcher: &str) -> String {
    let rest = query.split_once('{').map_or(query, |(_, rest)| rest).trim_start();
    let separator = if rest.starts_with('}') { "" } else { ", " };
    format!("{{{matcher}{separator}{rest}")
}

/// Returns one candidate per value of `key`.
fn group(
    key: &str,
    is_label: bool,
    stored: &[(Labels, Summary)],
    parsed: &[(Labels, Summary)],
) -> Vec<Candidate> {
    let mut runs = BTreeMap::<String, Candidate>::new();
    let mut add = |id: &str, source: Source, labels: &Labels, extent: Extent| {
        let run = runs.entry(id.to_owned()).or_insert_with(|| Candidate {
            key: key.to_owned(),
            id: id.to_owned(),
            ..Candidate::default()
        });
        run.source = run.source.max(source);
        run.is_label = is_label && run.source == Source::Stored;
        run.extent.merge(extent);
        run.errors += if Level::new(labels.get(LEVEL)).is_error() { extent.lines } else { 0 };
        let process = PROCESS_KEYS.map(|name| labels.get(name).unwrap_or_default().to_owned());
        run.processes.entry(process).or_default().merge(extent);
        run.ranks.extend(labels.get("rank").map(str::to_owned));
    };
    for (labels, summary) in stored {
        if let Some(id) = labels.get(key) {
            add(id, Source::Stored, labels, summary.extent);
        }
    }
    let fields = [Source::Json, Source::Text].map(|source| (source, source.label(key)));
    for (labels, summary) in parsed.iter().filter(|(labels, _)| labels.get(key).is_none()) {
        let found = fields.iter().find_map(|(source, name)| Some((labels.get(name)?, *source)));
        if let Some((id, source)) = found.filter(|(id, _)| !["null", "None"].contains(id)) {
            add(id, source, labels, summary.extent);
        }
    }
    runs.into_values().collect()
}

/// Names the runs of each process by the best key that it has. Most jobs and pods are not runs, so they count only
/// if they have ranks or there is nothing better.
fn choose(groups: Vec<(String, Vec<Candidate>)>) -> Vec<Candidate> {
    let (mut chosen, mut claimed) = (Vec::new(), BTreeSet::new());
    for (key, mut runs) in groups {
        let takes_all = ID_KEYS.contains(&key.as_str()) || (chosen.is_empty() && key != SERVICE);
        runs.retain(|run| {
            (takes_all || !run.ranks.is_empty())
                && !run.processes.keys().any(|process| claimed.contains(process))
        });
        claimed.extend(runs.iter().flat_map(|run| run.processes.keys().cloned()));
        chosen.append(&mut runs);
    }
    chosen
}

impl Source {
    /// Returns a name for the extracted value of `key` that does not collide with the stored one.
    fn label(self, key: &str) -> String {
        format!("{key}_from_{}", if self == Self::Json { "json" } else { "text" })
    }

    /// Returns the stages that extract `key` into `label`, with a leading space.
    fn parser(self, key: &str, label: &str) -> String {
        match self {
            Self::Stored => String::new(),
            Self::Json => format!(" | json {label}=\"{key}\" | drop __error__, __error_details__"),
            Self::Text => format!(r#" | regexp `\b{key}["']?[=:] *["']?(?P<{label}>\w(?:[\w.:+/@-]*\w)?)`"#),
        }
    }
}

impl Candidate {
    /// Returns the service with the most lines.
    pub(super) fn service(&self) -> &str {
        let mut lines = BTreeMap::<&str, u64>::new();
        for (process, extent) in &self.processes {
            *lines.entry(&process[0]).or_default() += extent.lines;
        }
        lines.into_iter().max_by_key(|(_, lines)| *lines).map_or("", |(service, _)| service)
    }

    /// Returns the query for the lines that name this run.
    pub(super) fn query(&self, selection: &Selection) -> String {
        if self.selects_streams {
            return add_matcher(&self.narrow(&selection.query), &format!("{}={}", self.key, quote(&self.id)));
        }
        let parser = self.source.parser(&self.key, &self.key);
        format!("{}{parser} | {}={}", self.narrow(&selection.query), self.key, quote(&self.id))
    }

    /// Returns the lines of this run. `all` are the runs with which it may share processes.
    ///
    /// Tracebacks rarely name their run, and some programs log the ID only once. Lines without an ID therefore
    /// belong to the run that their process was working on, unless it worked on several at once.
    pub(super) fn scope(&self, selection: &Selection, all: &[Self]) -> Scope {
        let (query, Extent { lines, first, last }) = (self.query(selection), self.extent);
        let range = TimeRange::new(first, last.saturating_add(1));
        let strict = Scope { context: Selection { query: query.clone(), range }, query };
        let service = self.service();
        let own: Vec<_> = self.processes.keys().filter(|process| process[0] == service).collect();
        if self.is_label || own.len() > MAX_MATCHER_VALUES {
            return strict;
        }
        let others = all.iter().filter(|other| other.key == self.key && other.id != self.id);
        let shared = others.flat_map(|other| own.iter().filter_map(|process| other.processes.get(*process)));
        let next = shared.filter(|other| other.last >= first).map(|other| other.first).min();
        let mut end = next.unwrap_or(selection.range.end);
        if end <= last {
            return strict;
        }
        let mut unnamed = format!("{}=\"\"", self.key);
        for (index, name) in PROCESS_KEYS.iter().enumerate() {
            let values: BTreeSet<_> = own.iter().map(|process| process[index].as_str()).collect();
            if values.iter().any(|value| !value.is_empty()) {
                unnamed += &format!(" and {}", matcher(name, &values, false));
            }
        }
        let context = format!("{} or ({unnamed})", strict.query);
        let is_announced = lines <= MAX_ANNOUNCEMENTS * own.len().max(self.ranks.len()) as u64;
        if !is_announced {
            end = end.min(last.saturating_add(MAX_ERROR_DELAY));
        }
        Scope {
            query: if is_announced { context.clone() } else { strict.query },
            context: Selection { query: context, range: TimeRange::new(first, end) },
        }
    }

    /// Restricts the selector of `query` to the run's services, so that no other stream is read.
    fn narrow(&self, query: &str) -> String {
        let services: BTreeSet<_> = self.processes.keys().map(|process| process[0].as_str()).collect();
        let matcher = matcher(SERVICE, &services, false);
        let is_useful =
            !services.contains("") && services.len() <= MAX_MATCHER_VALUES && !query.contains(&matcher);
        let Some(rest) = query.strip_prefix('{').filter(|_| is_useful) else { return query.to_owned() };
        match query.strip_prefix(MATCH_ALL).or_else(|| rest.trim_start().strip_prefix('}')) {
            Some(stages) => format!("{{{matcher}}}{stages}"),
            None => format!("{{{matcher}, {rest}"),
        }
    }
}

/// Returns a LogQL matcher for any of `values`, or for none of them.
pub(super) fn matcher(name: &str, values: &BTreeSet<impl AsRef<str> + Ord>, is_negated: bool) -> String {
    if let (Some(value), 1) = (values.first(), values.len()) {
        return format!("{name}{}{}", if is_negated { "!=" } else { "=" }, quote(value.as_ref()));
    }
    // Hyphens need no escape outside a class, and most pod names have some.
    let escaped = values.iter().map(|value| regex::escape(value.as_ref()).replace("\\-", "-"));
    let pattern = escaped.collect::<Vec<_>>().join("|");
    format!("{name}{}{}", if is_negated { "!~" } else { "=~" }, quote(&pattern))
}
