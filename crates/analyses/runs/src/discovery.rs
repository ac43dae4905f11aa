//! Finds the runs among the entries of a log query.
//!
//! A run is identified by a [key](super::candidate), such as `run_id`, `job_name` or `filename`.
//!
//! 1. Lines are counted by the values of all keys. Each value of each key becomes a candidate.
//! 2. The lines of one process usually belong to several candidates, such as `run_id=7` and `pod=train-0`. For
//!    a list, [`choose`] keeps the candidates of the key with the best [`Reason`].

mod labels;
pub(super) mod stable;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skald_analysis::patterns::LEVEL;
use skald_analysis::{Analyzer, Selection, Summaries};
use skald_diagnosis::identify::{Content, RunFile, join_task_files, short_names};
use skald_formats::job_facts;
use skald_logql::Expr;
use skald_logql::syntax::quote;
use skald_model::{Error, Labels, MatchOp, Result, SummarySpec, TimeRange};
use skald_patterns::{Extent, Summary};
use skald_rpc::tasks::StreamStats;

pub(super) use self::labels::is_too_large;
use super::candidate::{
    CLUSTER, Candidate, FILENAME, JOB_ID, JOB_NAME, NAMESPACE, PROCESS_KEYS, Process, RANK, SERVICE, Source,
    any_of, facts_matcher, is_facts, process_labels, qualifier, run_file,
};

/// Keys that name a run, as a label, as structured metadata or in the line. Earlier ones take precedence.
const ID_KEYS: [&str; 4] = ["run_id", "mlflow_run_id", "run_name", "experiment_id"];
/// Labels by which schedulers name a job.
const JOB_KEYS: [&str; 4] = [JOB_ID, JOB_NAME, "k8s_job_name", FILENAME];
/// Labels that may name a job, but that long-running services have too.
const FALLBACK_KEYS: [&str; 3] = ["job", "pod", SERVICE];
/// The label `job` of `skald push`.
const PUSHED_JOB: &str = "skald-push";
/// A job is known by the IDs in its lines if at least one line in this many has one.
const MAX_LINES_PER_ID: u64 = 4;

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

/// Lines with the same labels.
struct Group<'a> {
    labels: &'a Labels,
    file: Option<RunFile>,
    extent: Extent,
    /// Whether the values of [`ID_KEYS`] are ignored.
    is_named_by_job: bool,
}

/// Why a candidate counts as a run, from the best reason to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    /// A stream label has a run ID.
    IdLabel,
    /// A scheduler's label or file name identifies a job.
    Scheduler,
    /// Individual lines have a run ID.
    IdInLines,
    /// Only a file, job or pod groups the lines. Most of these are services, so they count as runs only if they have
    /// ranks or files outside `/var/log`, or if no candidate has a better reason.
    Fallback,
}

/// Finds the runs of `selection`. `by` is the key that identifies a run, or `None` to detect it.
pub(super) async fn run(
    analyzer: &Analyzer,
    selection: &Selection,
    by: Option<&str>,
    wanted: Wanted<'_>,
) -> Result<Discovery> {
    let labels =
        analyzer.frontend.label_names(analyzer.metadata_request(selection.range, Vec::new())).await?;

    let mut run_labels = match by {
        Some(key) => vec![key],
        None => [ID_KEYS, JOB_KEYS].concat(),
    };
    run_labels.retain(|key| labels.iter().any(|label| label == key));
    if !run_labels.is_empty() && is_too_large(analyzer, selection).await {
        let labeled = labels::discover(analyzer, selection, &run_labels, wanted).await?;
        if !labeled.runs.is_empty() {
            return Ok(labeled);
        }
    }

    let scan = Scan::read(analyzer, selection, by, labels).await?;
    let by = by.map(str::to_owned);
    match wanted {
        Wanted::Id(id) => {
            let id = id.to_owned();
            analyzer.compute(move |_| Ok(scan.runs_around(&id, by.as_deref()))).await
        }
        Wanted::Newest(_) => analyzer.compute(move |_| Ok(scan.newest_runs(by.as_deref()))).await,
    }
}

/// What is read of a selection to find its runs.
struct Scan {
    /// The keys that may identify a run, in the order of precedence.
    keys: Vec<String>,
    /// The names of the tenant's stream labels.
    label_names: Vec<String>,
    /// All lines, by their labels and structured metadata.
    stored: Summaries,
    /// The lines that mention an ID key, also by the values in their text.
    parsed: Summaries,
    streams: Vec<StreamStats>,
}

impl Scan {
    async fn read(
        analyzer: &Analyzer,
        selection: &Selection,
        by: Option<&str>,
        label_names: Vec<String>,
    ) -> Result<Self> {
        let known = [&ID_KEYS[..], &JOB_KEYS, &FALLBACK_KEYS].concat();
        let custom = by.filter(|by| !known.contains(by));
        let id_keys: Vec<_> = custom.into_iter().chain(ID_KEYS).collect();
        let keys: Vec<_> = custom.into_iter().chain(known).map(str::to_owned).collect();

        let mut stages = mentions(&id_keys);
        let mut keys_and_fields = keys.clone();
        for source in [Source::Json, Source::Text] {
            stages += &source.parser(&id_keys, |key| source.label(key));
            keys_and_fields.extend(id_keys.iter().map(|key| source.label(key)));
        }

        // Pushes arrive between these queries, so their order matters. A process that only `parsed` had would seem to
        // lack its labels, and each ID in its lines would become a run.
        let parsed = analyzer.summarize(&selection.with_stages(&stages), spec(&keys_and_fields)).await?;
        let stored = analyzer.summarize(selection, spec(&keys)).await?;

        let Expr::Log(log) = skald_logql::parse(&selection.query)? else {
            return Err(Error::invalid("expected a log query, got a metric query"));
        };
        let request = analyzer.metadata_request(selection.range, vec![log.selector.to_string()]);
        let streams = analyzer.frontend.series(request).await?;
        Ok(Self { keys, label_names, stored, parsed, streams })
    }

    /// Returns the runs for a list, in which each process is named by one key.
    fn newest_runs(&self, by: Option<&str>) -> Discovery {
        let mut discovery = self.all_runs(by);
        if by.is_none() {
            discovery.runs = choose(discovery.runs, &self.label_names);
            discovery.total_runs = discovery.runs.len();
        }
        discovery.runs.sort_by_key(|run| Reverse(run.extent.last));
        discovery
    }

    /// Returns runs among which one may have the name `id`. That may also be an ID which a job has printed.
    fn runs_around(&self, id: &str, by: Option<&str>) -> Discovery {
        let discovery = self.all_runs(by);
        if by.is_some() || discovery.runs.iter().any(|run| run.has_name(id)) {
            return discovery;
        }
        self.runs_except_in(&BTreeSet::new(), by)
    }

    /// Returns the runs of the key `by`, or else of every key, in the order of their keys.
    fn all_runs(&self, by: Option<&str>) -> Discovery {
        // A job with facts is one run. It can print any ID, also that of another person's run.
        let facts = self
            .streams
            .iter()
            .map(|stream| &stream.labels)
            .filter(|labels| by.is_none() && is_facts(labels));
        let unnamed = facts.filter(|labels| ID_KEYS.iter().all(|key| labels.get(key).is_none()));
        self.runs_except_in(&unnamed.filter_map(job_name).collect(), by)
    }

    /// Like [`Self::all_runs`], but ignores the IDs in the lines of `jobs`.
    fn runs_except_in(&self, jobs: &BTreeSet<Cow<'_, str>>, by: Option<&str>) -> Discovery {
        let mut stored = groups(&self.stored.groups);
        for group in &mut stored {
            group.is_named_by_job = job_name(group.labels).is_some_and(|job| jobs.contains(&job));
        }
        let mut parsed = groups(&self.parsed.groups);
        parsed.retain(|group| {
            !is_facts(group.labels) && job_name(group.labels).is_none_or(|job| !jobs.contains(&job))
        });

        let mut runs = candidates(&self.keys, &self.label_names, &stored, &parsed);
        find_stream_labels(&mut runs, &self.streams);
        find_facts_of_pods(&mut runs, &self.streams);
        // A `filename` in structured metadata is not the path of a log, unless it is a scheduler's, as with Airflow.
        runs.retain(|run| {
            run.key != FILENAME || run.selects_streams || run.files.values().any(|file| file.is_scheduled)
        });

        let mut keys = self.keys.clone();
        keys.retain(|key| runs.iter().any(|run| run.key == *key));
        if let Some(by) = by {
            runs.retain(|run| run.key == by);
        }

        let warnings = self.stored.warnings.iter().chain(&self.parsed.warnings).cloned().collect();
        Discovery { keys, total_runs: runs.len(), runs, is_from_labels: false, warnings }
    }
}

/// Returns the line filter for any of `keys`. It lets the indexes skip the services that never name a run.
fn mentions(keys: &[&str]) -> String {
    format!("|= {}", keys.iter().map(|key| quote(key)).collect::<Vec<_>>().join(" or "))
}

fn spec(keys: &[String]) -> SummarySpec {
    let names: BTreeSet<_> = keys
        .iter()
        .map(String::as_str)
        .chain(PROCESS_KEYS)
        .chain([RANK, LEVEL, NAMESPACE, CLUSTER, job_facts::LABEL])
        .collect();
    SummarySpec { group_by: names.into_iter().map(str::to_owned).collect(), ..SummarySpec::default() }
}

fn groups(summaries: &[(Labels, Summary)]) -> Vec<Group<'_>> {
    let mut groups: Vec<_> = summaries
        .iter()
        .map(|(labels, summary)| Group {
            labels,
            file: run_file(labels),
            extent: summary.extent,
            is_named_by_job: false,
        })
        .collect();
    join_task_files(groups.iter_mut().filter_map(|group| group.file.as_mut()).collect());
    groups
}

/// Returns one candidate for each value of each of `keys`. `labels` are the names of the tenant's stream labels.
fn candidates(
    keys: &[String],
    labels: &[String],
    stored: &[Group<'_>],
    parsed: &[Group<'_>],
) -> Vec<Candidate> {
    let mut all = Vec::new();
    for key in keys {
        let is_label =
            labels.contains(key) || JOB_KEYS.iter().chain(&FALLBACK_KEYS).any(|known| known == key);
        for mut run in group_by_key(key, stored, parsed) {
            run.is_label = is_label && run.source == Source::Stored;
            all.push(run);
        }
    }

    add_sibling_files(&mut all);
    shorten_paths(&mut all);
    all
}

/// Returns one candidate for each value of `key`.
fn group_by_key(key: &str, stored: &[Group<'_>], parsed: &[Group<'_>]) -> Vec<Candidate> {
    let mut runs = BTreeMap::new();
    let is_id = ID_KEYS.contains(&key);
    for Group { labels, file, extent, .. } in stored.iter().filter(|group| !(is_id && group.is_named_by_job))
    {
        if let Some(id) = stored_id(key, labels, file.as_ref()) {
            let run = runs.entry(id).or_insert_with_key(|id| Candidate::new(key, id));
            run.add(labels, file.as_ref(), *extent);
        }
    }

    let fields = [Source::Json, Source::Text].map(|source| (source, source.label(key)));
    for Group { labels, file, extent, .. } in parsed {
        if labels.get(key).is_some() || file.as_ref().is_some_and(|file| !is_log(file)) {
            continue;
        }

        let found = fields.iter().find_map(|(source, name)| Some((labels.get(name)?, *source)));
        if let Some((id, source)) = found
            && !matches!(id, "null" | "None")
        {
            let run = runs.entry(id.into()).or_insert_with(|| Candidate::new(key, id));
            run.source = run.source.max(source);
            run.add(labels, file.as_ref(), *extent);
        }
    }
    runs.into_values().collect()
}

/// See [`Candidate::value`].
fn stored_id<'a>(key: &str, labels: &'a Labels, file: Option<&'a RunFile>) -> Option<Cow<'a, str>> {
    if key == FILENAME {
        return Some(file.filter(|file| is_log(file))?.run.as_str().into());
    }

    let name = labels.get(key)?;
    Some(match qualifier(key) {
        Some(qualifier) => format!("{}/{name}", labels.get(qualifier).unwrap_or_default()).into(),
        None => name.into(),
    })
}

/// Returns the name of the Slurm job or the Kubernetes workload that has `labels`.
fn job_name(labels: &Labels) -> Option<Cow<'_, str>> {
    [JOB_ID, JOB_NAME].into_iter().find_map(|key| stored_id(key, labels, None))
}

fn is_log(file: &RunFile) -> bool {
    Content::from_path(&file.source.file) == Content::Log
}

/// The standard error of a process belongs to its run, even if only the standard output has the ID.
fn add_sibling_files(runs: &mut [Candidate]) {
    let (by_path, others): (Vec<_>, Vec<_>) = runs.iter_mut().partition(|run| run.key == FILENAME);
    let by_path: BTreeMap<_, _> = by_path.iter().map(|run| (&run.id, &run.files)).collect();
    for run in others.into_iter().filter(|run| !run.is_label) {
        for files in run.processes.keys().filter_map(|process| by_path.get(&process.path)) {
            run.files.extend((*files).clone());
        }
    }
}

/// Finds out which labels of `runs` are stream labels, which a summary does not distinguish from structured metadata.
/// Only stream labels can go into a selector, where they avoid reading the lines of concurrent runs.
fn find_stream_labels(runs: &mut [Candidate], streams: &[StreamStats]) {
    let keys: BTreeSet<_> = runs.iter().map(|run| run.key.clone()).collect();
    let mut ids_by_process = BTreeMap::<_, BTreeSet<_>>::new();
    for StreamStats { labels, .. } in streams {
        let ids = keys.iter().filter_map(|key| Some((key.as_str(), stored_id(key, labels, None)?)));
        ids_by_process.entry(process_labels(labels)).or_default().extend(ids);
    }
    let files: BTreeSet<_> = streams.iter().filter_map(|stream| stream.labels.get(FILENAME)).collect();

    for run in runs {
        let id = (run.key.as_str(), Cow::Borrowed(run.value.as_str()));
        let processes = run
            .processes
            .keys()
            .map(|process| ids_by_process.get(&process.labels.each_ref().map(String::as_str)));
        let Some(ids) = processes.collect::<Option<Vec<_>>>() else { continue };

        run.has_stream_processes = run.files.keys().all(|path| files.contains(path.as_str()));
        run.selects_streams = if run.key == FILENAME {
            run.has_stream_processes
        } else {
            run.is_label && ids.iter().all(|ids| ids.contains(&id))
        };
    }
}

/// Gives the runs whose ID is only in their lines the facts of their pods.
fn find_facts_of_pods(runs: &mut [Candidate], streams: &[StreamStats]) {
    let facts = streams.iter().map(|stream| &stream.labels).filter(|labels| is_facts(labels));
    let pods: BTreeSet<_> =
        facts.filter_map(|labels| Some([labels.get("job")?, labels.get("pod")?])).collect();

    for run in runs.iter_mut().filter(|run| !run.is_label) {
        let own = run.processes.keys().map(Process::job_and_pod).filter(|pod| pods.contains(pod));
        let (jobs, pods): (BTreeSet<_>, BTreeSet<_>) = own.map(|[job, pod]| (job, pod)).unzip();
        if !pods.is_empty() {
            let matchers = [any_of("job", &jobs), any_of("pod", &pods), facts_matcher(MatchOp::Equal)];
            run.facts_selector = Some(format!("{{{}}}", matchers.join(", ")));
        }
    }
}

/// Returns the part of `stream` that is within `range`. It may count lines outside.
fn stream_extent(stream: &StreamStats, range: TimeRange) -> Extent {
    Extent {
        lines: stream.entries,
        first: stream.min_ts.max(range.start),
        last: stream.max_ts.min(range.end - 1),
    }
}

/// Shortens the IDs that are file paths or `QUALIFIER/NAME`, as far as they stay unique.
pub(super) fn shorten_paths(runs: &mut [Candidate]) {
    let paths: Vec<_> = runs.iter().filter(|run| run.key == FILENAME).map(|run| run.id.as_str()).collect();
    let names: Vec<_> = short_names(&paths).into_iter().map(str::to_owned).collect();
    for (run, name) in runs.iter_mut().filter(|run| run.key == FILENAME).zip(names) {
        run.id = name;
    }

    let mut namesakes = BTreeMap::<_, Vec<_>>::new();
    for run in runs.iter_mut().filter(|run| qualifier(&run.key).is_some()) {
        let (_, name) = run.value.split_once('/').unwrap_or_default();
        namesakes.entry((run.key.clone(), name.to_owned())).or_default().push(run);
    }
    for ((_, name), mut jobs) in namesakes {
        if let [only] = &mut jobs[..] {
            only.id = name;
        }
    }
}

/// Keeps the candidates that best identify each process. `candidates` must be in the order of precedence of their
/// keys, which breaks ties.
fn choose(candidates: Vec<Candidate>, labels: &[String]) -> Vec<Candidate> {
    let neighbors = Neighbors::new(&candidates);
    let reasons: Vec<_> = candidates.iter().map(|run| neighbors.reason(run, labels)).collect();
    let ranked: Vec<_> =
        reasons.into_iter().zip(candidates).filter_map(|(reason, run)| Some((reason?, run))).collect();
    let has_better = ranked.iter().any(|(reason, _)| *reason < Reason::Fallback);

    let runs = ranked.into_iter().filter(|(reason, run)| {
        *reason < Reason::Fallback
            || !run.ranks.is_empty()
            || ((has_users_files(run) || !has_better) && run.key != SERVICE)
    });
    claim_processes(runs.collect()).into_iter().map(|(_, run)| run).collect()
}

fn has_users_files(run: &Candidate) -> bool {
    !run.files.is_empty() && !run.files.values().any(RunFile::is_system_log)
}

/// Drops the runs that share a process with one of another key and a better reason.
fn claim_processes(mut ranked: Vec<(Reason, Candidate)>) -> Vec<(Reason, Candidate)> {
    ranked.sort_by_key(|(reason, _)| *reason);

    let mut chosen = Vec::new();
    // The key that has claimed each process. Candidates of other keys cannot use that process.
    let mut keys = BTreeMap::<Process, String>::new();
    for (reason, run) in ranked {
        let is_free = run.processes.keys().all(|process| keys.get(process).is_none_or(|key| *key == run.key));
        if is_free {
            keys.extend(run.processes.keys().map(|process| (process.clone(), run.key.clone())));
            chosen.push((reason, run));
        }
    }
    chosen
}

/// Totals over all candidates, from which the [`Reason`] of a single candidate is decided.
#[derive(Default)]
struct Neighbors<'a> {
    /// The number of lines of each process that have an ID.
    named_lines: BTreeMap<&'a Process, u64>,
    /// The folders by their process labels.
    folders: BTreeMap<&'a [String], Folder>,
}

/// The log files that have the same process labels.
#[derive(Clone, Copy, Default)]
struct Folder {
    runs: usize,
    /// Whether any of the runs has a run ID or a scheduler's file.
    has_jobs: bool,
}

impl<'a> Neighbors<'a> {
    fn new(candidates: &'a [Candidate]) -> Self {
        let mut neighbors = Self::default();
        for run in candidates {
            for (process, extent) in &run.processes {
                let folder = neighbors.folders.entry(&process.labels).or_default();
                if ID_KEYS.contains(&run.key.as_str()) {
                    *neighbors.named_lines.entry(process).or_default() += extent.lines;
                    folder.has_jobs = true;
                } else if run.key == FILENAME {
                    folder.runs += 1;
                    folder.has_jobs |= run.files.values().any(|file| file.is_scheduled);
                }
            }
        }
        neighbors
    }

    /// Returns `None` if `run` must not be listed. `labels` are the names of the tenant's stream labels.
    fn reason(&self, run: &Candidate, labels: &[String]) -> Option<Reason> {
        let key = run.key.as_str();
        if ID_KEYS.contains(&key) {
            return Some(if run.is_label { Reason::IdLabel } else { Reason::IdInLines });
        }
        if key == FILENAME && run.files.values().any(|file| file.is_scheduled) {
            return Some(Reason::Scheduler);
        }

        let named_lines: u64 = run.processes.keys().filter_map(|process| self.named_lines.get(process)).sum();
        if !JOB_KEYS.contains(&key)
            || !labels.contains(&run.key)
            || named_lines * MAX_LINES_PER_ID >= run.own_extent().lines
        {
            return Some(Reason::Fallback);
        }

        let process = run.processes.keys().next()?;
        if key != FILENAME || process.labels.iter().any(|value| value == PUSHED_JOB) {
            return Some(Reason::Scheduler);
        }
        match self.folders[&process.labels[..]] {
            // The labels name a single file better than its path.
            Folder { runs: 1, .. } => None,
            Folder { has_jobs: true, .. } => Some(Reason::Scheduler),
            Folder { .. } => Some(Reason::Fallback),
        }
    }
}
