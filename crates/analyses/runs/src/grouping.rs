//! Groups lines by a [key](super::candidate) in their labels, structured metadata or text.
//!
//! This finds the trials within a process, and serves those who ask for a key or an ID by name. It does not decide what a run is.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use skald_analysis::patterns::LEVEL;
use skald_analysis::{Analyzer, Selection, Summaries};
use skald_diagnosis::paths::{RunFile, join_task_files, short_names};
use skald_formats::state_report;
use skald_model::{Labels, Result};
use skald_patterns::{Extent, Summary};
use skald_records::origin::Part;

use super::candidate::{
    CLUSTER, Candidate, FILENAME, JOB_ID, JOB_NAME, NAMESPACE, RANK, SERVICE, Source, any_of, is_reports,
    process_keys, process_labels, qualifier, reports_matcher, run_file,
};
use crate::mentions::any_word;
use crate::substreams::{list_streams, stream_selector};

/// Keys that name a run, as a label, as structured metadata or in the line. Earlier ones take precedence.
const ID_KEYS: [&str; 4] = ["run_id", "mlflow_run_id", "run_name", "experiment_id"];
/// Labels by which schedulers name a job.
const JOB_KEYS: [&str; 4] = [JOB_ID, JOB_NAME, "k8s_job_name", FILENAME];
/// Labels that may name a job, but that long-running services have too.
const FALLBACK_KEYS: [&str; 3] = ["job", POD, SERVICE];
/// The name that the collector gives to the pod of its reports.
const POD: &str = Part::Pod.names()[0];

/// Lines with the same labels.
struct Group<'a> {
    labels: &'a Labels,
    file: Option<RunFile>,
    extent: Extent,
}

/// Returns the keys by which lines can be grouped without naming them.
pub(super) fn known_keys() -> impl Iterator<Item = &'static str> {
    ID_KEYS.into_iter().chain(JOB_KEYS).chain(FALLBACK_KEYS)
}

/// What is read of a selection to find its runs.
pub(super) struct Scan {
    /// The keys that may identify a run, in the order of precedence.
    keys: Vec<String>,
    /// All lines, by their labels and structured metadata.
    stored: Summaries,
    /// The lines that mention an ID key, also by the values in their text.
    parsed: Option<Summaries>,
    streams: BTreeSet<Labels>,
}

impl Scan {
    /// `by` is a key in addition to the known ones.
    pub(super) async fn read(analyzer: &Analyzer, selection: &Selection, by: Option<&str>) -> Result<Self> {
        let custom = by.filter(|by| known_keys().all(|known| known != *by));
        let id_keys: Vec<_> = custom.into_iter().chain(ID_KEYS).collect();
        let scan = Self::count(analyzer, selection, custom, &id_keys).await?;
        let streams = list_streams(analyzer, &[stream_selector(&selection.query)?], selection.range).await?;
        Ok(Self { streams: streams.into_iter().map(|stream| stream.stream).collect(), ..scan })
    }

    /// Reads the `lines` of a process, which are in `streams` and mention no other keys than `id_keys`.
    pub(super) async fn read_process(
        analyzer: &Analyzer,
        lines: &Selection,
        streams: BTreeSet<Labels>,
        id_keys: &[&str],
    ) -> Result<Self> {
        Ok(Self { streams, ..Self::count(analyzer, lines, None, id_keys).await? })
    }

    /// Returns a scan without its streams. `id_keys` are looked for in the text.
    async fn count(
        analyzer: &Analyzer,
        selection: &Selection,
        custom: Option<&str>,
        id_keys: &[&str],
    ) -> Result<Self> {
        let keys: Vec<_> =
            custom.map(str::to_owned).into_iter().chain(known_keys().map(str::to_owned)).collect();
        let mut stages = any_word(id_keys);
        let mut keys_and_fields = keys.clone();
        for source in [Source::Json, Source::Text] {
            stages += &source.parser(id_keys, |key| source.label(key));
            keys_and_fields.extend(id_keys.iter().map(|key| source.label(key)));
        }

        // Pushes arrive between these queries, so their order matters. A process that only `parsed` had would seem to
        // lack its labels, and each ID in its lines would become a run.
        let mut parsed = None;
        if !id_keys.is_empty() {
            parsed = Some(
                analyzer.count_by(&selection.with_stages(&stages), group_names(&keys_and_fields)).await?,
            );
        }
        let stored = analyzer.count_by(selection, group_names(&keys)).await?;
        Ok(Self { keys, stored, parsed, streams: BTreeSet::new() })
    }

    /// Returns the warnings of its queries.
    pub(super) fn warnings(&self) -> Vec<String> {
        self.parsed.iter().chain([&self.stored]).flat_map(|summaries| summaries.warnings.clone()).collect()
    }

    /// Returns a candidate for each value of each key, in the order of the keys.
    pub(super) fn candidates(&self) -> Vec<Candidate> {
        let stored = groups(&self.stored.groups);
        let mut parsed = self.parsed.as_ref().map_or_default(|parsed| groups(&parsed.groups));
        parsed.retain(|group| !is_reports(group.labels));

        let label_names = self.streams.iter().flat_map(Labels::iter).map(|(name, _)| name).collect();
        let mut runs = candidates(&self.keys, &label_names, &stored, &parsed);
        find_stream_labels(&mut runs, &self.streams);
        find_reports_of_pods(&mut runs, &self.streams);
        // A `filename` in structured metadata is not the path of a log, unless it is a scheduler's, as with Airflow.
        runs.retain(|run| {
            run.key != FILENAME || run.selects_streams || run.files.values().any(|file| file.is_scheduled)
        });

        runs
    }
}

fn group_names(keys: &[String]) -> BTreeSet<&str> {
    let mut names = BTreeSet::from_iter(process_keys());
    names.extend([RANK, LEVEL, NAMESPACE, CLUSTER, state_report::LABEL]);
    names.extend(keys.iter().map(String::as_str));
    names
}

fn groups(summaries: &[(Labels, Summary)]) -> Vec<Group<'_>> {
    let mut groups: Vec<_> = summaries
        .iter()
        .map(|(labels, summary)| Group { labels, file: run_file(labels), extent: summary.extent })
        .collect();
    join_task_files(groups.iter_mut().filter_map(|group| group.file.as_mut()).collect());
    groups
}

/// Returns one candidate for each value of each of `keys`. `labels` are the names of the tenant's stream labels.
fn candidates(
    keys: &[String],
    labels: &BTreeSet<&str>,
    stored: &[Group<'_>],
    parsed: &[Group<'_>],
) -> Vec<Candidate> {
    let mut all = Vec::new();
    for key in keys {
        let is_label =
            labels.contains(key.as_str()) || JOB_KEYS.iter().chain(&FALLBACK_KEYS).any(|known| known == key);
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
    for Group { labels, file, extent, .. } in stored {
        if let Some(id) = stored_id(key, labels, file.as_ref()) {
            let run = runs.entry(id).or_insert_with_key(|id| Candidate::new(key, id));
            run.add(labels, file.as_ref(), *extent);
        }
    }

    let fields = [Source::Json, Source::Text].map(|source| (source, source.label(key)));
    for Group { labels, file, extent, .. } in parsed {
        if labels.get(key).is_some() || file.as_ref().is_some_and(|file| !file.is_log()) {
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
        return Some(file.filter(|file| file.is_log())?.run.as_str().into());
    }

    let name = labels.get(key)?;
    Some(match qualifier(key) {
        Some(qualifier) => format!("{}/{name}", labels.get(qualifier).unwrap_or_default()).into(),
        None => name.into(),
    })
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
fn find_stream_labels(runs: &mut [Candidate], streams: &BTreeSet<Labels>) {
    let keys: BTreeSet<_> = runs.iter().map(|run| run.key.clone()).collect();
    let mut ids_by_process = BTreeMap::<_, BTreeSet<_>>::new();
    for labels in streams {
        let ids = keys.iter().filter_map(|key| Some((key.as_str(), stored_id(key, labels, None)?)));
        ids_by_process.entry(process_labels(labels)).or_default().extend(ids);
    }
    let files: BTreeSet<_> = streams.iter().filter_map(|stream| stream.get(FILENAME)).collect();

    for run in runs {
        let id = (run.key.as_str(), Cow::Borrowed(run.value.as_str()));
        let processes = run.processes.keys().map(|process| ids_by_process.get(&process.labels));
        let Some(ids) = processes.collect::<Option<Vec<_>>>() else { continue };

        run.has_stream_processes = run.files.keys().all(|path| files.contains(path.as_str()));
        run.selects_streams = if run.key == FILENAME {
            run.has_stream_processes
        } else {
            run.is_label && ids.iter().all(|ids| ids.contains(&id))
        };
    }
}

/// Gives the runs whose ID is only in their lines the reports of their pods.
fn find_reports_of_pods(runs: &mut [Candidate], streams: &BTreeSet<Labels>) {
    let reports = streams.iter().filter(|labels| is_reports(labels));
    let pods: BTreeSet<_> =
        reports.filter_map(|labels| Some([labels.get("job")?, labels.get(POD)?])).collect();

    for run in runs.iter_mut().filter(|run| !run.is_label) {
        let own = run
            .processes
            .keys()
            .map(|process| [process.get("job"), process.get(POD)])
            .filter(|pod| pods.contains(pod));
        let (jobs, pods): (BTreeSet<_>, BTreeSet<_>) = own.map(|[job, pod]| (job, pod)).unzip();
        if !pods.is_empty() {
            let matchers = [any_of("job", &jobs), any_of(POD, &pods), reports_matcher()];
            run.reports_selector = Some(format!("{{{}}}", matchers.join(", ")));
        }
    }
}

/// Shortens the IDs that are file paths or `QUALIFIER/NAME`, as far as they stay unique.
fn shorten_paths(runs: &mut [Candidate]) {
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
