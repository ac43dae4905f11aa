//! Finds the runs that have lines in a selection, by the [identity](skald_diagnosis::identity) of each stream.

mod part;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;

use rustc_hash::FxHashSet;
use serde::{Deserialize, Serialize};
use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::identity::{self, FILENAME, Identity, TRAINING, run_file};
use skald_diagnosis::paths::{RunFile, join_task_files};
use skald_logql::syntax::quote;
use skald_model::time::TimestampExt as _;
use skald_model::{Labels, Limits, Matcher, Result, Selector, TimeRange, Timestamp};
use skald_records::origin;
use skald_rpc::frontend::{QueryData, QueryResponse, VolumeQuery};
use skald_rpc::memory::{RequestMemory, is_memory_error};
use xxhash_rust::xxh3::Xxh3DefaultBuilder;

use self::part::{Example, Part};
use crate::candidate::{MAX_MATCHER_VALUES, SERVICE, add_matcher, any_of, label_filters, none_of};
use crate::mentions::any_word;
use crate::resolve::MARGIN;
use crate::substreams::{self, LabelIndex, Substream, has_stages, stream_selector};
use crate::{airflow, events};

/// Reading more than this takes a querier most of the default query timeout.
const MAX_SCANNED_BYTES: u64 = 16 << 30;
/// The number of blocks is limited too, because reading even a small one takes about five storage requests.
const MAX_SCANNED_BLOCKS: u64 = 512;

/// How many words of a path find its files.
const PATH_WORDS: usize = 6;
/// How many entries suggest how a part is split.
const SAMPLE_ENTRIES: usize = 1000;
/// Most failed runs have one of these in a line or a state report.
const FAILURE_WORDS: [&str; 2] = ["Traceback", r#""failed""#];
/// The memory for remembering that a run was seen.
pub(crate) const SEEN_BYTES: usize = 24;

/// Identifies a run within its tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RunKey {
    /// See [`Identity::by`].
    pub by: String,
    /// See [`Identity::run`]. One trial of a process has that of the process, usually the first, and each other adds its ID.
    pub run: String,
}

/// What it takes to find a run again. It has no text of any line, apart from the IDs of a DAG run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locator {
    /// The run.
    pub key: RunKey,
    /// A selector for its streams, including future ones. It may select others too. Label filters follow if it has substreams.
    pub query: String,
    /// The time of the oldest line that it is known to have.
    pub first: Timestamp,
    /// The time of the newest.
    pub last: Timestamp,
    /// The number of ranks that it is known to have.
    pub ranks: usize,
}

/// A run in a selection.
#[derive(Debug)]
pub struct Found {
    /// The run.
    pub locator: Locator,
    /// The approximate number of its own lines in the selection.
    pub lines: u64,
    /// The approximate number of its lines and reports in the selection.
    pub entries: u64,
    /// The streams in which it was found.
    pub streams: BTreeSet<Labels>,
}

/// Finds the runs of a selection page by page. The selection chooses them, but does not decide what they are.
///
/// A page has as many streams as fit into the memory of a query, so that memory does not grow with their number.
pub struct Pages {
    analyzer: Analyzer,
    /// The tenant's `run_selectors`.
    selectors: Vec<Selector>,
    selection: Selection,
    /// What is left to do, last first.
    pending: Vec<(Search, Part)>,
    puts_failures_first: bool,
    /// What the last page was searched for.
    last: Option<Search>,
    reach: Option<Reach>,
    /// The labels that the streams have had, of those that identify runs.
    keys: BTreeSet<&'static str>,
}

/// What a page is searched for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Search {
    /// The runs that consist of streams.
    Streams,
    /// Those of them that have one of the [`FAILURE_WORDS`].
    Failures,
    /// The runs that Airflow's statements name.
    Airflow,
}

/// Which lines can be read to find runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// Those in this range, which includes that of the selection.
    Lines(TimeRange),
    /// None, because the selection is too large.
    Labels,
}

/// The most recently active of the runs in some pages.
pub(crate) struct Newest {
    limit: usize,
    runs: Vec<Found>,
    /// The hashes of the keys of all runs.
    seen: FxHashSet<u64>,
    memory: RequestMemory,
}

/// A substream, and what it is a part of.
pub(crate) struct Member<'s> {
    pub(crate) stream: &'s Substream,
    pub(crate) file: Option<RunFile>,
    pub(crate) identity: Identity,
}

/// What makes a stream a part of a run without a look at its lines, apart from its labels.
struct Declared {
    /// The tenant's `run_selectors`.
    selectors: Vec<Selector>,
    /// The pods that have events.
    pods: BTreeSet<RunKey>,
}

/// The values of the identifying labels of the entries that a query has matched.
struct Matches(Vec<Labels>);

impl Pages {
    /// Prepares to find the runs of `selection`.
    pub fn new(analyzer: &Analyzer, limits: &Limits, selection: Selection) -> Self {
        Self {
            analyzer: analyzer.clone(),
            selectors: limits.parse_run_selectors().unwrap_or_default(),
            selection,
            pending: vec![(Search::Airflow, Part::default()), (Search::Streams, Part::default())],
            puts_failures_first: true,
            last: None,
            reach: None,
            keys: BTreeSet::new(),
        }
    }

    /// Returns the next runs, which may be none, or `None` at the end. A run may be in several pages, which may count only some of its
    /// streams. If there are many pages, runs that seem to have failed come first.
    ///
    /// # Errors
    /// See [`Analyzer::summarize`]. The pages must not be used after an error.
    pub async fn next(&mut self) -> Result<Option<Vec<Found>>> {
        let Some((search, part)) = self.pending.pop() else { return Ok(None) };
        self.last = Some(search);
        let mut chosen = part.entries(&self.selection);
        if search == Search::Failures {
            chosen = chosen.with_stages(&any_word(&FAILURE_WORDS));
            if self.analyzer.sample(&chosen, 1).await?.is_empty() {
                return Ok(Some(Vec::new()));
            }
        }

        let is_first = search == Search::Streams && part == Part::default();
        let mut has_few_streams = false;
        let runs = if search == Search::Airflow {
            Box::pin(self.find_dags(&chosen)).await
        } else {
            match substreams::list(&self.analyzer, &part.streams(&self.plain()?)).await {
                Ok(streams) if streams.is_empty() && is_first => {
                    self.pending.clear();
                    return Ok(None);
                }
                Ok(streams) => {
                    has_few_streams = true;
                    Box::pin(self.find_in_streams(&part, &chosen, streams)).await
                }
                Err(error) => Err(error),
            }
        };

        match runs {
            Err(error) if is_memory_error(&error) => {
                let parts = Box::pin(self.split(&part, has_few_streams)).await?.ok_or(error)?;
                self.pending.extend(parts.iter().map(|part| (search, part.clone())));
                if is_first && self.puts_failures_first {
                    self.pending.extend(parts.into_iter().map(|part| (Search::Failures, part)));
                }
                Ok(Some(Vec::new()))
            }
            runs => runs.map(Some),
        }
    }

    /// Returns `true` if the runs of the last page came first because they seem to have failed.
    pub fn has_failures(&self) -> bool {
        self.last == Some(Search::Failures)
    }

    /// Returns the pages in any order, so that each stream is counted once.
    pub(crate) fn unordered(self) -> Self {
        Self { puts_failures_first: false, ..self }
    }

    /// Returns the labels that the streams have had so far, of those that identify runs.
    pub(crate) fn keys(&self) -> Vec<String> {
        crate::grouping::known_keys().filter(|key| self.keys.contains(key)).map(str::to_owned).collect()
    }

    /// Returns `true` if the selection was too large to read, so that only declared runs were found.
    pub(crate) fn is_from_labels(&self) -> bool {
        self.reach == Some(Reach::Labels)
    }

    /// Returns the selection without its stages.
    fn plain(&self) -> Result<Selection> {
        Ok(Selection {
            query: stream_selector(&self.selection.query)?.to_string(),
            range: self.selection.range,
        })
    }

    async fn reach(&mut self) -> Result<Reach> {
        if let Some(reach) = self.reach {
            return Ok(reach);
        }
        let Selection { query, range } = self.plain()?;
        // The steps of a pod may lie before the range, which has only its crash.
        let around = TimeRange::new(range.start.minus(MARGIN), range.end.plus(MARGIN));
        for range in [around, range] {
            if !is_too_large(&self.analyzer.for_skald(), &Selection { query: query.clone(), range }).await {
                return Ok(*self.reach.insert(Reach::Lines(range)));
            }
        }
        Ok(*self.reach.insert(Reach::Labels))
    }

    /// Only a part that `has_few_streams` is split by structured metadata, because that leaves its streams as many as they are.
    async fn split(&self, part: &Part, has_few_streams: bool) -> Result<Option<Vec<Part>>> {
        let entries = self.analyzer.for_skald().sample(&part.entries(&self.plain()?), SAMPLE_ENTRIES).await?;
        let part = part.clone();
        let split = move |_: &_| {
            let sample = entries.iter().map(|entry| {
                let stream = entry.labels.stream.clone();
                let metadata = entry.labels.structured_metadata.as_ref();
                let labels =
                    if has_few_streams { identity::substream(&stream, metadata) } else { stream.clone() };
                Example { stream, labels }
            });
            Ok(part.split(&sample.collect()))
        };
        self.analyzer.compute(split).await
    }

    async fn find_dags(&mut self, chosen: &Selection) -> Result<Vec<Found>> {
        let is_large = self.reach().await? == Reach::Labels;
        airflow::discover(&self.analyzer.for_skald(), chosen, is_large).await
    }

    /// Returns those runs of `part`, which has these `streams`, that have `chosen` entries.
    async fn find_in_streams(
        &mut self,
        part: &Part,
        chosen: &Selection,
        streams: Vec<Substream>,
    ) -> Result<Vec<Found>> {
        if streams.is_empty() {
            return Ok(Vec::new());
        }
        let filtered =
            if has_stages(&chosen.query) { Some(Matches::read(&self.analyzer, chosen).await?) } else { None };
        let reach = self.reach().await?;
        let streams = self.substreams(part, streams, reach).await?;
        let has_key = |key: &&str| streams.iter().any(|stream| stream.labels.get(key).is_some());
        self.keys.extend(crate::grouping::known_keys().filter(has_key));

        let declared =
            Declared { selectors: self.selectors.clone(), pods: self.recorded_pods(&streams, reach).await? };
        let sort = move |_: &_| {
            let undecided = undecided_matchers(&declared.identify(&streams));
            Ok((streams, declared, undecided))
        };
        let (streams, declared, undecided) = self.analyzer.compute(sort).await?;
        let mut training = Matches(Vec::new());
        if let (Reach::Lines(range), Some(matchers)) = (reach, undecided) {
            let query =
                matchers.iter().fold(self.plain()?.query, |query, matcher| add_matcher(&query, matcher));
            let filters =
                TRAINING.each_ref().map(|pattern| format!("|~ {}", quote(pattern.as_str()))).join(" ");
            let lines = part.entries(&Selection { query, range }).with_stages(&filters);
            training = Matches::read(&self.analyzer.for_skald(), &lines).await?;
        }

        let choose = move |_: &_| {
            let members = declared.identify(&streams);
            let mut chosen = training.runs(&members);
            chosen.extend(members.iter().filter(|member| member.identity.is_declared).map(Member::key));
            for service in members.iter().filter(|member| member.identity.is_service) {
                chosen.remove(&service.key());
            }
            if let Some(filtered) = filtered {
                chosen = &chosen & &filtered.runs(&members);
            }
            Ok(collect(&members, &chosen))
        };
        self.analyzer.compute(choose).await
    }

    /// Returns the pods that have events as runs. The monitor has seen their steps, so their lines need no search for one.
    async fn recorded_pods(&self, streams: &[Substream], reach: Reach) -> Result<BTreeSet<RunKey>> {
        let sources =
            streams.iter().filter_map(|own| identity::origin(&own.stream).source(origin::Part::Pod));
        let names = BTreeSet::from_iter(sources.map(|source| source.name));
        let Reach::Lines(range) = reach else { return Ok(BTreeSet::new()) };
        if names.is_empty() || self.analyzer.tenant.is_multi_tenant() {
            return Ok(BTreeSet::new());
        }

        let events = Selection { query: events::query_by(&names), range };
        let Matches(groups) = match Matches::read(&self.analyzer.for_skald(), &events).await {
            // A smaller page would have as many events.
            Err(error) if is_memory_error(&error) => return Ok(BTreeSet::new()),
            matches => matches?,
        };
        let identities = groups.iter().filter_map(|labels| Identity::new(labels, None, &[]));
        let pods = identities.filter(|identity| names.contains(identity.by));
        Ok(pods.map(|pod| RunKey { by: pod.by.to_owned(), run: pod.run }).collect())
    }

    /// Replaces the `streams` of `part` by their substreams, as far as the `reach` allows.
    async fn substreams(&self, part: &Part, streams: Vec<Substream>, reach: Reach) -> Result<Vec<Substream>> {
        let analyzer = self.analyzer.for_skald();
        let mut selection = part.entries(&self.plain()?);
        if part.divides_streams() {
            return substreams::read(&analyzer, &selection, streams).await;
        }
        if reach == Reach::Labels {
            let services = services_with_unknown_pods(&identify(&streams, &self.selectors));
            if services.is_empty() {
                return Ok(streams);
            }
            selection.query = add_matcher(&selection.query, &any_of(SERVICE, &services));
        }
        substreams::split(&analyzer, &selection, streams).await
    }
}

impl Newest {
    /// Prepares to keep `limit` runs.
    pub(crate) fn new(analyzer: &Analyzer, limit: usize) -> Self {
        Self { limit, runs: Vec::new(), seen: FxHashSet::default(), memory: analyzer.memory.clone() }
    }

    pub(crate) fn add(&mut self, page: Vec<Found>) -> Result<()> {
        let known = self.seen.len();
        self.seen.extend(page.iter().map(|run| run.locator.key.digest()));
        self.memory.charge(SEEN_BYTES * (self.seen.len() - known))?;

        self.runs.extend(page);
        self.runs.sort_by(|a, b| a.locator.key.cmp(&b.locator.key));
        self.runs.dedup_by(|other, run| {
            let is_same = other.locator.key == run.locator.key;
            if is_same {
                run.merge(other);
            }
            is_same
        });
        self.runs.sort_by_key(|run| Reverse(run.locator.last));
        self.runs.truncate(self.limit);
        Ok(())
    }

    /// Returns the runs that it has kept, most recently active first.
    pub(crate) fn runs(&self) -> &[Found] {
        &self.runs
    }

    /// Returns the number of the other runs.
    pub(crate) fn older_runs(&self) -> usize {
        self.seen.len().saturating_sub(self.runs.len())
    }

    /// Returns `true` if a page has had the run `key`.
    pub(crate) fn has_seen(&self, key: &RunKey) -> bool {
        self.seen.contains(&key.digest())
    }
}

impl RunKey {
    pub(crate) fn digest(&self) -> u64 {
        Xxh3DefaultBuilder::new().hash_one(self)
    }
}

impl Found {
    /// Adds `other` streams of the run.
    fn merge(&mut self, other: &Self) {
        self.locator.widen(&other.locator);
        self.locator.extend(other.locator.times());
        self.lines += other.lines;
        self.entries += other.entries;
        self.streams.extend(other.streams.iter().cloned());
    }
}

/// Returns matchers for at least the streams of which only lines can tell whether they are a run. Returns `None` if there are none.
fn undecided_matchers(members: &[Member<'_>]) -> Option<Vec<String>> {
    let is_decided = |member: &&Member<'_>| member.identity.is_declared || member.identity.is_service;
    let decided = BTreeSet::from_iter(members.iter().filter(is_decided).map(Member::key));
    let (decided, undecided): (Vec<_>, Vec<_>) =
        members.iter().partition(|member| decided.contains(&member.key()));
    if undecided.is_empty() {
        return None;
    }

    let mut values = BTreeMap::<_, BTreeSet<_>>::new();
    for Member { identity, stream, .. } in decided {
        let is_declared_pod = identity.is_declared && origin::Part::Pod.names().contains(&identity.by);
        if is_declared_pod || !identity::is_process(identity.by) {
            values.entry(identity.by).or_default().extend(stream.stream.get(identity.by));
        }
    }
    let exclusion = |(name, values): (&str, BTreeSet<&str>)| {
        let mut own = undecided.iter().filter_map(|member| member.stream.stream.get(name));
        let is_shared = own.clone().any(|value| values.contains(value));
        let others =
            ((1..=MAX_MATCHER_VALUES).contains(&values.len()) && !is_shared).then(|| none_of(name, &values));
        // An undecided run may have a file that lies outside the range, and a pod may be both a label and structured metadata.
        if name == FILENAME || identity::is_process(name) {
            others
        } else {
            own.next().is_none().then(|| Matcher::equal(name, "").to_string())
        }
    };
    Some(values.into_iter().filter_map(exclusion).collect())
}

/// Returns the services of the declared processes without a pod. Only their lines tell whether they are several runs.
fn services_with_unknown_pods(members: &[Member<'_>]) -> BTreeSet<String> {
    let unknown = members.iter().filter(|Member { identity, stream, .. }| {
        identity.is_declared && identity::is_process(identity.by) && !identity::has_pod(&stream.labels)
    });
    unknown.map(|member| member.stream.labels.get(SERVICE).unwrap_or_default().to_owned()).collect()
}

fn collect(members: &[Member<'_>], chosen: &BTreeSet<(&str, &str)>) -> Vec<Found> {
    let mut runs = BTreeMap::<_, Found>::new();
    for member in members.iter().filter(|member| chosen.contains(&member.key())) {
        let Substream { stream, labels, extent } = member.stream;
        let times = TimeRange::inclusive(extent.first, extent.last);
        let is_output = !identity::is_reports(labels) && !identity::is_events(labels);
        let found = Found {
            locator: Locator::new(&member.identity, stream, labels, times),
            lines: if is_output { extent.lines } else { 0 },
            entries: extent.lines,
            streams: BTreeSet::from([stream.clone()]),
        };
        runs.entry(member.key()).and_modify(|run| run.merge(&found)).or_insert(found);
    }
    runs.into_values().collect()
}

pub(crate) fn identify<'s>(streams: &'s [Substream], selectors: &[Selector]) -> Vec<Member<'s>> {
    let mut files: Vec<_> = streams.iter().map(|stream| run_file(&stream.labels)).collect();
    join_task_files(files.iter_mut().flatten().collect());

    let members = streams.iter().zip(files).filter_map(|(stream, file)| {
        Some(Member { identity: Identity::new(&stream.labels, file.as_ref(), selectors)?, stream, file })
    });
    members.collect()
}

impl Member<'_> {
    pub(crate) fn key(&self) -> (&str, &str) {
        (self.identity.by, &self.identity.run)
    }
}

impl Declared {
    fn identify<'s>(&self, streams: &'s [Substream]) -> Vec<Member<'s>> {
        let mut members = identify(streams, &self.selectors);
        for Member { identity, .. } in &mut members {
            let key = RunKey { by: identity.by.to_owned(), run: identity.run.clone() };
            identity.is_declared |= self.pods.contains(&key);
        }
        members
    }
}

impl Matches {
    async fn read(analyzer: &Analyzer, selection: &Selection) -> Result<Self> {
        let summaries = analyzer.count_by(selection, identity::label_names().collect()).await?;
        Ok(Self(summaries.groups.into_iter().map(|(labels, _)| labels).collect()))
    }

    /// Returns the runs to which the entries belong.
    fn runs<'m>(&self, members: &'m [Member<'_>]) -> BTreeSet<(&'m str, &'m str)> {
        let index = LabelIndex::new(members.iter().map(|member| {
            let pairs =
                identity::label_names().filter_map(|name| Some((name, member.stream.labels.get(name)?)));
            (pairs, member.key())
        }));
        self.0.iter().filter_map(|labels| index.find(labels)).collect()
    }
}

impl Locator {
    /// Creates the locator of what has lines at `times` in the `substream` of a `stream`.
    pub fn new(identity: &Identity, stream: &Labels, substream: &Labels, times: TimeRange) -> Self {
        let key = RunKey { by: identity.by.to_owned(), run: identity.run.clone() };
        let query = if identity::is_airflow(identity.by) {
            // The scheduler, its workers and the pods of tasks have only their namespace in common.
            let selector = match stream.iter().find(|(name, _)| *name == SERVICE).or(stream.iter().next()) {
                Some((name, _)) if identity.matchers.is_empty() => format!(r#"{{{name}=~".+"}}"#),
                _ => Selector::new(identity.matchers.clone()).to_string(),
            };
            format!("{selector}{}", identity::line_filters(&identity.name))
        } else {
            Self::query(identity, stream, substream)
        };
        Self { key, query, first: times.start, last: times.end - 1, ranks: 0 }
    }

    fn query(identity: &Identity, stream: &Labels, substream: &Labels) -> String {
        let (mut matchers, mut filters): (Vec<_>, Vec<_>) =
            identity.matchers.iter().cloned().partition(|matcher| stream.get(&matcher.name).is_some());
        // Only a query with a filter is searched for substreams.
        if filters.is_empty() && stream != substream {
            filters.extend(matchers.first().cloned());
        }

        let selector = if identity.by == FILENAME {
            airflow::restrict(&file_selector(&identity.name), matchers)
        } else {
            if matchers.is_empty() {
                let service = identity::origin(stream)
                    .source(origin::Part::Service)
                    .map(|label| (label.name, label.value));
                matchers.extend(
                    service.or(stream.iter().next()).map(|(name, value)| Matcher::equal(name, value)),
                );
            }
            Selector::new(matchers).to_string()
        };
        selector + &label_filters(&filters)
    }

    /// Takes the query of another locator of the run if only that finds substreams. The reports of such a pod have it as a label.
    pub fn widen(&mut self, other: &Self) {
        if self.query != other.query && has_stages(&other.query) && !has_stages(&self.query) {
            self.query.clone_from(&other.query);
        }
    }

    /// Notes that it also has lines at `times`.
    pub fn extend(&mut self, times: TimeRange) {
        self.first = self.first.min(times.start);
        self.last = self.last.max(times.end - 1);
    }

    /// Returns the times of its known lines.
    pub fn times(&self) -> TimeRange {
        TimeRange::inclusive(self.first, self.last)
    }
}

/// The path of each file has the words of its run's path, in order.
fn file_selector(run: &str) -> String {
    let mut words: Vec<_> =
        run.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
    // In `fit-4711-3`, the last number may be that of a task. Only the other files of the job can tell.
    if let [.., job, task] = words[..]
        && [job, task].iter().all(|word| word.parse::<u64>().is_ok())
    {
        words.pop();
    }
    let pattern = format!(".*{}.*", words[words.len().saturating_sub(PATH_WORDS)..].join(".*"));
    format!("{{{FILENAME}=~{}}}", quote(&pattern))
}

/// Returns `true` if `selection` is a plain stream selector with more than [`MAX_SCANNED_BYTES`] or
/// [`MAX_SCANNED_BLOCKS`].
pub(crate) async fn is_too_large(analyzer: &Analyzer, selection: &Selection) -> bool {
    if has_stages(&selection.query) {
        return false;
    }

    // A volume query is cheaper than index stats, which would list all streams. A step of 0 asks for one total.
    let query = VolumeQuery {
        tenant: analyzer.tenant.clone(),
        policy: analyzer.policy.clone(),
        query: selection.query.clone(),
        start: selection.range.start,
        end: selection.range.end,
        step: 0,
        limit: 1,
        target_labels: vec![SERVICE.to_owned()],
        by_name: true,
        requester: analyzer.requester.clone(),
    };
    // An error is ignored here, because the caller then scans the selection and reports the error of that scan.
    let Ok(QueryResponse { data: QueryData::Vector(names), stats, .. }) =
        analyzer.frontend.volume(query).await
    else {
        return false;
    };

    let bytes: f64 = names.iter().flat_map(|name| &name.samples).map(|(_, bytes)| bytes).sum();
    bytes as u64 > MAX_SCANNED_BYTES || stats.blocks > MAX_SCANNED_BLOCKS
}
