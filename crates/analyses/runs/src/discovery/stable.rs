//! Finds runs in a way that does not depend on the time range.
//!
//! A list names a job by the IDs in its lines if many lines have one, and counts services if there is nothing else. The monitor sees a
//! few seconds at a time, and must give a run the same name each time. So here the labels of a scheduler and the paths of files always
//! take precedence over IDs in lines.

use std::collections::BTreeSet;
use std::time::Duration;

use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::identify::join_task_files;
use skald_model::time::TimestampExt as _;
use skald_model::{Direction, Result, SummarySpec, TimeRange};
use skald_rpc::tasks::StreamStats;

use super::{
    Group, ID_KEYS, JOB_KEYS, PUSHED_JOB, Reason, Scan, claim_processes, group_by_key, has_users_files,
    labels, mentions, shorten_paths, stream_extent,
};
use crate::candidate::{
    CONTAINER_DIRECTORIES, Candidate, FILENAME, MAX_MATCHER_VALUES, RANK, SERVICE, add_matcher, any_of,
    run_file,
};

/// In a time range with more, only stream labels identify runs.
const MAX_SCANNED_BYTES: u64 = 2 << 30;
/// A range of at most this length is read without asking for its size.
const SHORT_RANGE: Duration = Duration::from_mins(1);

/// A run, or what may be one.
pub(crate) struct Found {
    pub(crate) run: Candidate,
    /// Whether nothing but a file or a process with ranks groups its lines, as it does those of many services.
    pub(crate) is_doubtful: bool,
    pub(crate) is_named_in_lines: bool,
}

/// Finds the runs that have lines in `selection`, whose query is a plain selector.
pub(crate) async fn find_all(
    analyzer: &Analyzer,
    selection: &Selection,
    reads_lines: bool,
) -> Result<Vec<Found>> {
    let range = selection.range;
    let names = analyzer.frontend.label_names(analyzer.metadata_request(range, Vec::new())).await?;
    if names.is_empty() {
        return Ok(Vec::new());
    }

    if reads_lines && range.end.since(range.start) <= SHORT_RANGE {
        return scan(analyzer, selection, names).await;
    }
    if reads_lines && is_readable(analyzer, selection).await {
        let Some(selection) = narrow_to_possible_runs(analyzer, selection).await? else {
            return Ok(Vec::new());
        };
        return scan(analyzer, &selection, names).await;
    }

    let keys: Vec<_> =
        ID_KEYS.into_iter().chain(JOB_KEYS).filter(|key| names.iter().any(|name| name == key)).collect();
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    let selectors = keys.iter().map(|key| add_matcher(&selection.query, &format!(r#"{key}!="""#))).collect();
    let streams = analyzer.frontend.series(analyzer.metadata_request(range, selectors)).await?;
    analyzer.compute(move |_| Ok(choose(from_streams(&keys, &streams, range)))).await
}

/// Finds the runs of the newest `lines` that mention an ID. Finds none if `selection` has fewer, or is too large to read.
pub(crate) async fn sample(analyzer: &Analyzer, selection: &Selection, lines: usize) -> Result<Vec<Found>> {
    let names = analyzer.frontend.label_names(analyzer.metadata_request(selection.range, Vec::new())).await?;
    if names.is_empty() || !is_readable(analyzer, selection).await {
        return Ok(Vec::new());
    }

    let mut named = selection.with_stages(&mentions(&ID_KEYS));
    let entries = analyzer.entries(&named, Direction::Backward, lines).await?;
    let times = entries.iter().map(|entry| TimeRange::inclusive(entry.timestamp, entry.timestamp));
    named.range = match times.reduce(|all, time| all.hull(&time)) {
        Some(range) if entries.len() >= lines => range,
        _ => return Ok(Vec::new()),
    };
    drop(entries);

    scan(analyzer, &named, names).await
}

/// Returns `true` if `selection`, whose query is a plain selector, is small enough to look for IDs in its lines.
pub(crate) async fn is_readable(analyzer: &Analyzer, selection: &Selection) -> bool {
    !labels::exceeds(analyzer, selection, MAX_SCANNED_BYTES).await
}

async fn scan(analyzer: &Analyzer, selection: &Selection, label_names: Vec<String>) -> Result<Vec<Found>> {
    let scan = Scan::read(analyzer, selection, None, label_names).await?;
    analyzer.compute(move |_| Ok(choose(scan.all_runs(None).runs))).await
}

/// Leaves out the services that have nothing for which [`reason`] would accept a run. Returns `None` if none remains.
///
/// A scan makes several candidates of each pod, and a day can have 100,000 pods without any run.
async fn narrow_to_possible_runs(analyzer: &Analyzer, selection: &Selection) -> Result<Option<Selection>> {
    let containers = CONTAINER_DIRECTORIES.join("|");
    let conditions = ID_KEYS.into_iter().chain(JOB_KEYS).chain([RANK]).map(|key| match key {
        FILENAME => format!(r#"{key}!~"|.*({containers}).*""#),
        _ => format!(r#"{key}!="""#),
    });
    let has_key = format!("| {}", conditions.collect::<Vec<_>>().join(" or "));

    let mut services = BTreeSet::new();
    for filter in [has_key, mentions(&ID_KEYS)] {
        let spec = SummarySpec { group_by: vec![SERVICE.to_owned()], ..SummarySpec::default() };
        let found = analyzer.summarize(&selection.with_stages(&filter), spec).await?;
        services.extend(
            found.groups.iter().map(|(labels, _)| labels.get(SERVICE).unwrap_or_default().to_owned()),
        );
    }

    let query = match services.len() {
        0 => return Ok(None),
        1..=MAX_MATCHER_VALUES => {
            // A stream without the label may have it as structured metadata.
            services.insert(String::new());
            add_matcher(&selection.query, &any_of(SERVICE, &services))
        }
        _ => selection.query.clone(),
    };
    Ok(Some(Selection { query, range: selection.range }))
}

/// Finds the runs of `key` in `selection`. It reads no lines if the query is a plain selector.
pub(crate) async fn find_by_key(
    analyzer: &Analyzer,
    selection: &Selection,
    key: &str,
) -> Result<Vec<Candidate>> {
    if !selection.query.ends_with('}') {
        return find_in_lines(analyzer, selection, key).await;
    }

    let range = selection.range;
    let streams =
        analyzer.frontend.series(analyzer.metadata_request(range, vec![selection.query.clone()])).await?;
    let key = key.to_owned();
    analyzer.compute(move |_| Ok(from_streams(&[&key], &streams, range))).await
}

/// Finds the runs of `key` in the lines and the structured metadata of `selection`.
pub(crate) async fn find_in_lines(
    analyzer: &Analyzer,
    selection: &Selection,
    key: &str,
) -> Result<Vec<Candidate>> {
    let scan = Scan::read(analyzer, selection, Some(key), Vec::new()).await?;
    let key = key.to_owned();
    analyzer.compute(move |_| Ok(scan.all_runs(Some(&key)).runs)).await
}

fn from_streams(keys: &[&str], streams: &[StreamStats], range: TimeRange) -> Vec<Candidate> {
    let mut groups: Vec<_> = streams
        .iter()
        .map(|stream| Group {
            labels: &stream.labels,
            file: run_file(&stream.labels),
            extent: stream_extent(stream, range),
            is_named_by_job: false,
        })
        .collect();
    join_task_files(groups.iter_mut().filter_map(|group| group.file.as_mut()).collect());

    let mut runs: Vec<_> = keys.iter().flat_map(|key| group_by_key(key, &groups, &[])).collect();
    for run in &mut runs {
        run.is_label = true;
        run.selects_streams = true;
        run.has_stream_processes = true;
    }
    shorten_paths(&mut runs);
    runs
}

fn choose(candidates: Vec<Candidate>) -> Vec<Found> {
    let ranked = candidates.into_iter().filter_map(|run| Some((reason(&run)?, run)));
    let chosen = claim_processes(ranked.collect()).into_iter();
    let found = chosen.map(|(reason, run)| Found {
        run,
        is_doubtful: reason == Reason::Fallback,
        is_named_in_lines: reason == Reason::IdInLines,
    });
    found.collect()
}

fn reason(run: &Candidate) -> Option<Reason> {
    let key = run.key.as_str();
    if ID_KEYS.contains(&key) {
        return match (run.selects_streams, has_users_files(run)) {
            (true, _) => Some(Reason::IdLabel),
            (false, false) => Some(Reason::IdInLines),
            (false, true) => None,
        };
    }

    if key == FILENAME {
        let is_pushed =
            run.processes.keys().any(|process| process.labels.iter().any(|value| value == PUSHED_JOB));
        if is_pushed || run.files.values().any(|file| file.is_scheduled) {
            return Some(Reason::Scheduler);
        }
        return has_users_files(run).then_some(Reason::Fallback);
    }

    if JOB_KEYS.contains(&key) && run.selects_streams {
        return Some(Reason::Scheduler);
    }
    (!run.ranks.is_empty() && run.selects_streams && key != SERVICE).then_some(Reason::Fallback)
}
