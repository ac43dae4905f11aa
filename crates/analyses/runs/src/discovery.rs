//! Finds the runs that have lines in a selection, by the [identity](skald_diagnosis::identity) of each stream.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::identity::{self, FILENAME, Identity, TRAINING, run_file};
use skald_diagnosis::paths::{RunFile, join_task_files};
use skald_logql::syntax::quote;
use skald_model::time::TimestampExt as _;
use skald_model::{Labels, Limits, Matcher, Result, Selector, TimeRange, Timestamp};
use skald_records::origin::Part;
use skald_rpc::frontend::{QueryData, QueryResponse, VolumeQuery};

use crate::airflow;
use crate::candidate::{SERVICE, add_matcher, any_of, label_filters};
use crate::resolve::MARGIN;
use crate::substreams::{self, LabelIndex, Substream, has_stages, stream_selector};

/// Reading more than this takes a querier most of the default query timeout.
const MAX_SCANNED_BYTES: u64 = 16 << 30;
/// The number of blocks is limited too, because reading even a small one takes about five storage requests.
const MAX_SCANNED_BLOCKS: u64 = 512;

/// How many words of a path find its files.
const PATH_WORDS: usize = 6;

/// Identifies a run within its tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RunKey {
    /// See [`Identity::by`].
    pub by: String,
    /// See [`Identity::run`]. Each trial after the first adds its ID.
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

/// The runs of a selection.
#[derive(Debug, Default)]
pub struct Discovery {
    /// Most recently active first.
    pub runs: Vec<Found>,
    /// The labels that the streams have, of those that identify runs.
    pub keys: Vec<String>,
    /// Whether the selection was too large to read, so that only declared runs were found.
    pub is_from_labels: bool,
}

/// A run in a selection.
#[derive(Debug)]
pub struct Found {
    /// The run.
    pub locator: Locator,
    /// The approximate number of its own lines in the selection.
    pub lines: u64,
}

/// A substream, and what it is a part of.
pub(crate) struct Member<'s> {
    pub(crate) stream: &'s Substream,
    pub(crate) file: Option<RunFile>,
    pub(crate) identity: Identity,
}

/// The values of the identifying labels of the entries that a query has matched.
struct Matches(Vec<Labels>);

/// Finds the runs of `selection`. The selection chooses them, but does not decide what they are.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn discover(analyzer: &Analyzer, limits: &Limits, selection: &Selection) -> Result<Discovery> {
    let range = selection.range;
    let mut plain = Selection { query: stream_selector(&selection.query)?.to_string(), range };
    let mut streams = substreams::list(analyzer, &plain).await?;
    if streams.is_empty() {
        return Ok(Discovery::default());
    }
    let filtered =
        if has_stages(&selection.query) { Some(Matches::read(analyzer, selection).await?) } else { None };

    // The steps of a pod may lie before the range, which has only its crash.
    let mut around = Selection {
        query: plain.query.clone(),
        range: TimeRange::new(range.start.minus(MARGIN), range.end.plus(MARGIN)),
    };
    let own = analyzer.for_skald();
    let mut is_from_labels = false;
    if is_too_large(&own, &around).await {
        around.range = range;
        is_from_labels = is_too_large(&own, &around).await;
    }
    let filters = TRAINING.each_ref().map(|pattern| format!("|~ {}", quote(pattern.as_str()))).join(" ");
    let training = if is_from_labels {
        Matches(Vec::new())
    } else {
        Matches::read(&own, &around.with_stages(&filters)).await?
    };

    let selectors = limits.parse_run_selectors().unwrap_or_default();
    if is_from_labels {
        let services = services_with_unknown_pods(&identify(&streams, &selectors));
        if !services.is_empty() {
            plain.query = add_matcher(&plain.query, &any_of(SERVICE, &services));
            streams = substreams::split(&own, &plain, streams).await?;
        }
    } else {
        streams = substreams::split(&own, &plain, streams).await?;
    }

    let dags = airflow::discover(&own, selection, is_from_labels).await?;
    let choose = move |_: &_| {
        let members = identify(&streams, &selectors);
        let mut chosen = training.runs(&members);
        chosen.extend(members.iter().filter(|member| member.identity.is_declared).map(Member::key));
        for service in members.iter().filter(|member| member.identity.is_service) {
            chosen.remove(&service.key());
        }
        if let Some(filtered) = filtered {
            chosen = &chosen & &filtered.runs(&members);
        }

        let keys = crate::grouping::known_keys()
            .filter(|key| streams.iter().any(|stream| stream.labels.get(key).is_some()));
        let mut runs = collect(&members, &chosen);
        runs.extend(dags);
        runs.sort_by_key(|run| Reverse(run.locator.last));
        Ok(Discovery { runs, keys: keys.map(str::to_owned).collect(), is_from_labels })
    };
    analyzer.compute(choose).await
}

/// Returns the services of the declared processes without a pod. Only their lines tell whether they are several runs.
fn services_with_unknown_pods(members: &[Member<'_>]) -> BTreeSet<String> {
    let unknown = members.iter().filter(|Member { identity, stream, .. }| {
        identity.is_declared && identity::is_process(identity.by) && !identity::has_pod(&stream.labels)
    });
    unknown.map(|member| member.stream.labels.get(SERVICE).unwrap_or_default().to_owned()).collect()
}

fn collect(members: &[Member<'_>], chosen: &BTreeSet<(&str, &str)>) -> Vec<Found> {
    let mut runs = BTreeMap::new();
    for member in members.iter().filter(|member| chosen.contains(&member.key())) {
        let Substream { stream, labels, extent } = member.stream;
        let times = TimeRange::inclusive(extent.first, extent.last);
        let locator = Locator::new(&member.identity, stream, labels, times);
        let found = runs.entry(member.key()).or_insert_with(|| Found { locator: locator.clone(), lines: 0 });
        found.locator.widen(&locator);
        found.locator.extend(times);
        found.lines +=
            if identity::is_reports(labels) || identity::is_events(labels) { 0 } else { extent.lines };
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
                let service =
                    identity::origin(stream).source(Part::Service).map(|label| (label.name, label.value));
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
