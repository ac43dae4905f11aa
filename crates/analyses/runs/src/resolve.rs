//! Finds all of a run, of which some lines are known. The list and the monitor both go through here, so no time range cuts a run.
//!
//! A process that announces one *trial* after another is split into a run for each.

use std::collections::BTreeSet;
use std::time::Duration;

use skald_analysis::search::widest_selector;
use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::identity::{self, FILENAME, ID_KEYS, run_file};
use skald_diagnosis::paths::short_names;
use skald_model::time::TimestampExt as _;
use skald_model::{Kind, Labels, Limits, Matcher, Result, Selector, TimeRange, Timestamp, events};
use skald_records::origin::Part;

use crate::airflow::{self, Dag};
use crate::candidate::{Candidate, Scope, label_filters, shared_matchers};
use crate::discovery::{Locator, Member, RunKey, identify};
use crate::grouping::Scan;
use crate::mentions::Mentions;
use crate::substreams::{self, Substream, has_stages, stream_selector};

/// How far around its known lines a run is first looked for.
pub(crate) const MARGIN: Duration = Duration::from_hours(24);
/// How far a run and its events are followed.
pub const MAX_REACH: Duration = Duration::from_hours(28 * 24);
/// A process with more IDs mentions them, and does not execute them.
const MAX_TRIALS: usize = 5000;

/// A run with all its streams.
#[derive(Clone)]
pub(crate) struct Resolved {
    pub(crate) locator: Locator,
    pub(crate) candidate: Candidate,
    pub(crate) scope: Scope,
    /// Where its reports are.
    pub(crate) range: TimeRange,
    /// Whether its process has gone on to another trial.
    pub(crate) is_superseded: bool,
    /// Set if it is one of the trials that its process runs in turn.
    pub(crate) turn: Option<Turn>,
    /// What Airflow says of it. `candidate` and `scope` then have the lines of one task.
    pub(crate) dag: Option<Dag>,
    /// The DAG run of which it has turned out to be a task. It then is no run of its own.
    pub(crate) parent: Option<Locator>,
}

/// The part of a process that one trial takes.
#[derive(Clone)]
pub(crate) struct Turn {
    /// The turns of a process cover all times.
    pub(crate) times: TimeRange,
    /// Its [`RunKey::run`], unless it has that of the process.
    pub(crate) own_name: String,
}

/// Returns the run of `locator`, or those of its trials that have lines in `active`. Returns none if its lines are gone.
///
/// Lines and reports from `until` on are ignored, except for a run of Airflow.
pub(crate) async fn resolve(
    analyzer: &Analyzer,
    limits: &Limits,
    locator: &Locator,
    active: TimeRange,
    until: Timestamp,
) -> Result<Vec<Resolved>> {
    if identity::is_airflow(&locator.key.by) {
        return Ok(Vec::from_iter(Box::pin(airflow::resolve(analyzer, limits, locator)).await?));
    }
    let Some((run, labels)) = resolve_whole(analyzer, limits, locator, until).await? else {
        return Ok(Vec::new());
    };

    let is_process = identity::is_process(&run.locator.key.by);
    let mentions =
        if is_process { Mentions::read(analyzer, &run.scope.context).await? } else { Mentions::default() };
    if run.may_be_task(&labels) {
        let mut runs = trials(analyzer, run, &mentions, active).await?;
        Box::pin(airflow::find_parents(analyzer, limits, &mut runs, &labels)).await?;
        return Ok(runs);
    }
    if is_process
        && let Some(mut dags) =
            Box::pin(airflow::served_by(analyzer, limits, &run, &labels, &mentions)).await?
    {
        // A scheduler or a worker is a part of none of its DAG runs.
        return Ok(if dags.len() == 1 { vec![Resolved { parent: dags.pop(), ..run }] } else { Vec::new() });
    }
    trials(analyzer, run, &mentions, active).await
}

/// Returns the run of `locator` with all its trials, and the labels of one of its substreams.
async fn resolve_whole(
    analyzer: &Analyzer,
    limits: &Limits,
    locator: &Locator,
    until: Timestamp,
) -> Result<Option<(Resolved, Labels)>> {
    let earliest = locator.last.minus(MAX_REACH);
    let mut range =
        TimeRange::new(locator.first.minus(MARGIN).max(earliest), locator.last.plus(MARGIN).min(until));
    loop {
        let selection = Selection { query: locator.query.clone(), range };
        let mut streams = substreams::list(analyzer, &selection).await?;
        // The pods that share the stream of a process are no part of it.
        if identity::is_process(&locator.key.by) && !has_stages(&locator.query) {
            streams = substreams::split(analyzer, &selection, streams).await?;
        }
        let own = locator.clone();
        let widest = Selection { query: widest_selector(limits, &[]), range };
        let Some((run, labels)) =
            analyzer.compute(move |_| Ok(Resolved::new(own, &streams, &widest))).await?
        else {
            return Ok(None);
        };

        let start = if run.may_begin_earlier() { earliest } else { range.start };
        let end = if run.may_end_later() { locator.last.plus(MAX_REACH).min(until) } else { range.end };
        if range == TimeRange::new(start, end) {
            return Ok(Some((run, labels)));
        }
        range = TimeRange::new(start, end);
    }
}

/// Returns those runs of `locators` that are no tasks and lie near their known lines, each with all its trials. The runs that consist of
/// whole streams share one query.
pub(crate) async fn resolve_plain(
    analyzer: &Analyzer,
    limits: &Limits,
    locators: Vec<Locator>,
) -> Result<Vec<Resolved>> {
    let Some(times) = locators.iter().map(Locator::times).reduce(|all, own| all.hull(&own)) else {
        return Ok(Vec::new());
    };
    let range = TimeRange::new(times.start.minus(MARGIN), times.end.plus(MARGIN));
    let (filtered, plain): (Vec<_>, Vec<_>) =
        locators.into_iter().partition(|locator| has_stages(&locator.query));

    let mut runs = Vec::new();
    for locator in &filtered {
        runs.extend(resolve_whole(analyzer, limits, locator, Timestamp::MAX).await?);
    }
    if !plain.is_empty() {
        let selectors =
            plain.iter().map(|locator| stream_selector(&locator.query)).collect::<Result<Vec<_>>>()?;
        let streams = substreams::list_streams(analyzer, &selectors, range).await?;
        let widest = Selection { query: widest_selector(limits, &[]), range };
        let assemble = move |_: &_| {
            let resolve = |(locator, selector): (Locator, &Selector)| {
                let own = streams.iter().filter(|stream| selector.matches(stream.stream.as_ref()));
                Resolved::new(locator, &Vec::from_iter(own.cloned()), &widest)
            };
            Ok(Vec::from_iter(plain.into_iter().zip(&selectors).filter_map(resolve)))
        };
        runs.extend(analyzer.compute(assemble).await?);
    }

    runs.retain(|(run, labels)| !(run.may_be_task(labels) || run.may_begin_earlier() || run.may_end_later()));
    Ok(runs.into_iter().map(|(run, _)| run).collect())
}

async fn trials(
    analyzer: &Analyzer,
    run: Resolved,
    mentions: &Mentions,
    active: TimeRange,
) -> Result<Vec<Resolved>> {
    if !identity::is_process(&run.locator.key.by) {
        return Ok(vec![run]);
    }

    match Scan::read_process(analyzer, &run.scope.context, run.candidate.streams.clone(), &mentions.keys)
        .await
    {
        Ok(scan) => analyzer.compute(move |_| Ok(run.split(scan.candidates(), active))).await,
        // It has too many IDs for a query.
        Err(error) if error.kind == Kind::InvalidArgument => Ok(vec![run]),
        Err(error) => Err(error),
    }
}

/// Returns the run `key` among `streams`. The file of a task turns out to be a part of its job here.
fn assemble(key: &RunKey, streams: &[Substream]) -> Option<(RunKey, Candidate, Labels)> {
    let members = identify(streams, &[]);
    let is_task = |member: &&Member<'_>| {
        key.by == FILENAME && run_file(&member.stream.labels).is_some_and(|file| key.run.ends_with(&file.run))
    };
    let first = members
        .iter()
        .find(|member| member.key() == (&key.by, &key.run))
        .or_else(|| members.iter().find(is_task))?;
    let (own, others): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.key() == first.key());

    let identity = &first.identity;
    let mut run = Candidate {
        is_label: true,
        selects_streams: true,
        has_stream_processes: true,
        has_pod: identity::has_pod(&first.stream.labels),
        ..Candidate::new(identity.by, &identity.run)
    };
    for member in &own {
        let Substream { stream, labels, extent } = member.stream;
        run.streams.insert(stream.clone());
        run.add(labels, member.file.as_ref(), *extent);
        if let Some(node) = identity::origin(labels).source(Part::Node) {
            run.senders.entry((node.name, node.value.to_owned())).or_default().push(member.stream.clone());
        }
    }

    // Only some streams of a job may have the name that a person gave it.
    let mut names = own.iter().map(|member| &member.identity.name);
    let name = names.find(|name| !identity.run.ends_with(*name)).unwrap_or(&identity.name);
    let id = if identity.by == FILENAME { short_names(&[&identity.name])[0] } else { name };
    id.clone_into(&mut run.id);

    // Its namesakes may have further labels.
    let names = |members: &[&Member<'_>]| {
        let namesakes =
            members.iter().filter(|member| identity.by != FILENAME || member.identity.name == identity.name);
        BTreeSet::from_iter(
            identity::label_names()
                .filter(|name| namesakes.clone().any(|member| member.stream.labels.get(name).is_some())),
        )
    };
    let exclusions = (&names(&others) - &names(&own)).into_iter().map(|name| Matcher::equal(name, ""));
    let (filters, mut matchers): (Vec<_>, Vec<_>) = (identity.matchers.iter().cloned().chain(exclusions))
        .partition(|matcher| members.iter().any(|member| member.stream.has_metadata(&matcher.name)));
    // Events get the labels of all streams that the selector matches, so it should match no others.
    if !filters.is_empty() {
        let shared = events::shared_labels(own.iter().map(|member| &member.stream.stream));
        matchers.retain(|matcher| shared.get(&matcher.name) != Some(&*matcher.value));
        matchers.extend(shared_matchers(&shared));
    }
    run.matchers = matchers.iter().map(Matcher::to_string).collect();
    run.filters = label_filters(&filters);
    Some((RunKey { by: identity.by.to_owned(), run: identity.run.clone() }, run, first.stream.labels.clone()))
}

impl Resolved {
    /// Returns the run of `locator` among `streams`, which are those in `all`, and the labels of one of its substreams.
    fn new(locator: Locator, streams: &[Substream], all: &Selection) -> Option<(Self, Labels)> {
        let (key, mut candidate, labels) = assemble(&locator.key, streams)?;
        candidate.known_ranks = locator.ranks;
        let run = Self {
            locator: Locator { key, first: candidate.extent.first, last: candidate.extent.last, ..locator },
            scope: candidate.scope(all, &[]),
            candidate,
            range: all.range,
            is_superseded: false,
            turn: None,
            dag: None,
            parent: None,
        };
        Some((run, labels))
    }

    /// Lines near an end of the range may go on beyond it.
    fn may_begin_earlier(&self) -> bool {
        self.locator.first.since(self.range.start) < MARGIN / 2
    }

    fn may_end_later(&self) -> bool {
        self.range.end.since(self.locator.last) < MARGIN / 2
    }

    /// `labels` are those of one of its substreams.
    fn may_be_task(&self, labels: &Labels) -> bool {
        let names_dag = self.candidate.dag_run.is_some() || labels.get("dag_id").is_some();
        names_dag && !identity::is_job(&self.locator.key.by)
    }

    /// Returns a group that a caller has asked for by its key. `all` are the groups with which it may share processes.
    pub(crate) fn for_group(candidate: &Candidate, selection: &Selection, all: &[Candidate]) -> Self {
        let key = RunKey { by: candidate.key.clone(), run: candidate.value.clone() };
        let locator =
            Locator { key, first: candidate.extent.first, last: candidate.extent.last, ..Locator::default() };
        Self {
            locator,
            scope: candidate.scope(selection, all),
            candidate: candidate.clone(),
            range: selection.range,
            is_superseded: false,
            turn: None,
            dag: None,
            parent: None,
        }
    }

    /// Names a process after its only trial, or splits it into those of its trials that have lines in `active`.
    fn split(mut self, mut trials: Vec<Candidate>, active: TimeRange) -> Vec<Self> {
        // Without a pod, many processes may share a stream, and tell themselves apart in structured metadata.
        let is_pod = self.candidate.has_pod;
        let keys = if is_pod { ID_KEYS.to_vec() } else { [&[FILENAME][..], &ID_KEYS].concat() };
        let key = keys.into_iter().find(|key| trials.iter().any(|trial| trial.key == *key));
        trials.retain(|trial| Some(trial.key.as_str()) == key);
        trials.sort_by_key(|trial| trial.extent.first);

        if let [only] = &trials[..] {
            self.candidate.key.clone_from(&only.key);
            self.candidate.id.clone_from(&only.id);
            self.candidate.dag_run.clone_from(&only.dag_run);
        }
        let is_sequence = trials.windows(2).all(|pair| pair[0].extent.last < pair[1].extent.first);
        if !(2..=MAX_TRIALS).contains(&trials.len()) || (is_pod && !is_sequence) {
            return vec![self];
        }

        let mut runs = Vec::new();
        for (index, trial) in trials.iter().enumerate() {
            let next_start = trials.get(index + 1).map_or(active.end, |next| next.extent.first);
            if trial.extent.first >= active.end || next_start.max(trial.extent.last + 1) <= active.start {
                continue;
            }

            let mut run = Self::for_group(trial, &self.scope.context, &trials);
            run.candidate.streams.clone_from(&self.candidate.streams);
            run.is_superseded = is_sequence && index + 1 < trials.len();
            run.locator =
                Locator { first: run.locator.first, last: run.locator.last, ..self.locator.clone() };
            let own_name = format!("{}/{}", self.locator.key.run, trial.value);
            // The first one was the whole run until the second began.
            if index == 0 {
                run.locator.first = self.locator.first;
            } else {
                run.locator.key.run.clone_from(&own_name);
            }
            if is_sequence {
                let start = if index == 0 { Timestamp::MIN } else { trial.extent.first };
                let end = trials.get(index + 1).map_or(Timestamp::MAX, |next| next.extent.first);
                run.turn = Some(Turn { times: TimeRange::new(start, end), own_name });
            }
            runs.push(run);
        }
        runs
    }
}
