//! Runs of batch and training jobs: which ones there are, and how each ended.
//!
//! `discovery` finds the runs of a selection, and `resolve` all streams of each. `reader` then reads a bounded number of lines, from
//! which [`skald_diagnosis`] draws the conclusions. The monitor does the same in the background, through [`watch`], and records the
//! results as [`events`]. A list takes ended runs from those, and very many or very large ones too. [`curves`] charts their metrics.
//!
//! The crate reads only through an [`Analyzer`], so its results obey deletes and label policies. It writes nothing.
//!
//! # Example
//! ```
//! use skald_runs::events::{EventReader, Kinds};
//!
//! async fn print_changes(analyzer: &skald_analysis::Analyzer, range: skald_model::TimeRange) -> skald_model::Result<()> {
//!     let mut reader = EventReader::new(analyzer, Kinds::Changes, &[], range);
//!     for event in reader.next_page().await?.unwrap_or_default() {
//!         println!("{} {}", event.run.id, event.kind);
//!     }
//!     Ok(())
//! }
//! ```

mod airflow;
mod candidate;
pub mod curves;
mod description;
mod discovery;
mod evaluator;
pub mod events;
mod executions;
mod grouping;
mod mentions;
mod reader;
mod resolve;
mod scope;
mod site;
mod substreams;
pub mod watch;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _};
use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::airflow::RUN_LINES;
use skald_diagnosis::aliases::{self, MlflowRun};
use skald_diagnosis::identity::{self, Identity, is_process};
use skald_diagnosis::paths::{RunFile, has_name, short_names};
pub use skald_diagnosis::summary::GroupBy;
use skald_diagnosis::summary::{RunSummary, Tally};
use skald_diagnosis::{Run, RunList, RunReport};
use skald_logql::limits::apply_range_limits;
use skald_model::{Direction, EntryLabels, LogEntry, Result, TenantLimits, TimeRange, Timestamp};

use self::candidate::{Candidate, FILENAME, JOB_ID};
use self::discovery::Newest;
pub use self::discovery::{Found, Locator, Pages, RunKey};
use self::evaluator::{Evaluator, QUERY_COPIES, memory_bytes};
use self::events::history::History;
use self::events::history::recorded::{self, Recorded};
use self::grouping::Scan;
use self::reader::Depth;
pub use self::resolve::MAX_REACH;
use self::resolve::{Resolved, resolve};

/// In a selection that is too large to read, a list diagnoses runs until they have this many lines together.
const MAX_DIAGNOSED_LINES: u64 = 5_000_000;
/// A list diagnoses at least this many runs, however large they are.
const MIN_DIAGNOSED_RUNS: usize = 20;
/// The number of runs among which one is looked for by name, before the lines are searched for it.
const MAX_SEARCHED_RUNS: usize = 100;
const MAX_CONCURRENT_DIAGNOSES: usize = 8;
/// How many of the latest lines that mention a name are searched for its run.
const MAX_MENTIONS: usize = 200;
/// How many of the runs that have one name a warning lists.
const MAX_NAMESAKES: usize = 6;
const MLFLOW_ID_LEN: usize = 32;
/// A summary that cannot use events diagnoses at most this many runs.
const MAX_SUMMARIZED_RUNS: usize = 2000;

/// A question about the runs of a selection.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// Reads on behalf of the caller.
    pub analyzer: &'a Analyzer,
    /// The limits and the known failures.
    pub limits: &'a dyn TenantLimits,
    /// Chooses the runs. Each is judged by all its lines.
    pub selection: &'a Selection,
    /// A valid label name. If it is set, each value of that label or field in the selection is a run instead.
    pub by: Option<&'a str>,
    /// The present.
    pub now: Timestamp,
}

/// The runs to diagnose.
#[derive(Default)]
struct Chosen {
    /// Most recently active first.
    runs: Vec<Resolved>,
    /// The diagnoses that events have of some of them.
    recorded: BTreeMap<RunKey, Run>,
    total_runs: usize,
    keys: Vec<String>,
    is_from_labels: bool,
    warnings: Vec<String>,
}

impl Request<'_> {
    /// Lists the `limit` most recently active runs.
    ///
    /// # Errors
    /// See [`Analyzer::summarize`].
    pub async fn list(self, limit: usize) -> Result<RunList> {
        match self.history().await? {
            Some(history) => history.list(limit).await,
            None => self.list_from_logs(limit).await,
        }
    }

    /// Adds up the runs.
    ///
    /// # Errors
    /// See [`Analyzer::summarize`].
    pub async fn summarize(self, group_by: GroupBy) -> Result<RunSummary> {
        let mut tally = Tally::new(group_by);
        let warnings = match self.history().await? {
            Some(history) => history.add_to(&mut tally).await?,
            None => {
                let list = self.list_from_logs(MAX_SUMMARIZED_RUNS).await?;
                for run in &list.runs {
                    tally.add(run);
                }
                list.warnings
            }
        };
        self.analyzer.compute(move |_| Ok(RunSummary { warnings, ..tally.finish() })).await
    }

    /// Diagnoses the run that has the ID or the [alias](skald_diagnosis::aliases) `id`, or else the lines that have that ID. If `id` is
    /// empty, diagnoses the run of the newest line in the selection. Returns `None` if there is none.
    ///
    /// # Errors
    /// See [`Analyzer::summarize`].
    pub async fn diagnose(self, id: &str) -> Result<Option<RunReport>> {
        let found = if id.is_empty() {
            Vec::from_iter(Box::pin(self.find_newest_line()).await?)
        } else {
            Box::pin(self.find(id)).await?
        };
        let namesakes =
            Vec::from_iter(found.iter().take(MAX_NAMESAKES).map(|run| run.locator.key.run.clone()));
        let Some(run) = self.whole_run(found.into_iter().next()).await? else { return Ok(None) };

        let evaluator =
            Evaluator::new(self.analyzer, self.limits, std::slice::from_ref(&run), self.now).await?;
        // Boxing keeps the large future of the report out of the futures of the callers.
        let mut report = Box::pin(evaluator.report(&run, Depth::Full)).await?;

        if let [own, others @ ..] = &namesakes[..]
            && !others.is_empty()
        {
            report.warnings.push(format!(
                "several runs have this name; this is {own}, and others are {}",
                others.join(", ")
            ));
        }
        match events::seen(self.analyzer, &report.run, self.now).await {
            Ok(seen) => report.run.next.seen = seen,
            Err(error) => {
                report.warnings.push(format!("failed to count earlier incidents: {}", error.message));
            }
        }
        report
            .warnings
            .extend(self.analyzer.frontend.loss_warnings(&self.analyzer.tenant, self.selection.range));
        report.warnings.sort();
        report.warnings.dedup();
        Ok(Some(report))
    }

    async fn history(&self) -> Result<Option<History<'_>>> {
        // Runs and events are read as Skald, but the client has chosen the range, so `max_query_length` applies to it.
        apply_range_limits(self.selection.range, &self.limits.for_query(&self.analyzer.tenant), self.now)?;

        if self.by.is_some() {
            Ok(None)
        } else {
            History::open(self.analyzer, self.selection, self.now).await
        }
    }

    fn pages(self) -> Pages {
        Pages::new(self.analyzer, &self.limits.for_query(&self.analyzer.tenant), self.selection.clone())
            .unordered()
    }

    /// Returns the `limit` most recently active runs in `pages`.
    async fn discover(self, pages: &mut Pages, limit: usize) -> Result<Newest> {
        let mut newest = Newest::new(self.analyzer, limit);
        while let Some(page) = pages.next().await? {
            newest.add(page)?;
        }
        Ok(newest)
    }

    /// Returns the runs that have this name, the best match first.
    async fn find(self, id: &str) -> Result<Vec<Resolved>> {
        let mut named = Newest::new(self.analyzer, MAX_SEARCHED_RUNS);
        let mut others = Newest::new(self.analyzer, MAX_SEARCHED_RUNS);
        let mut pages = self.pages();
        while let Some(mut page) = pages.next().await? {
            named.add(page.extract_if(.., |run| may_be_named(&run.locator.key, id)).collect())?;
            // Only its lines tell the ID of a trial, and only its labels the name of a job.
            page.retain(|run| is_process(&run.locator.key.by) || run.locator.key.by == JOB_ID);
            others.add(page)?;
        }
        let mut found = named.runs();
        if found.is_empty() {
            if let Some(run) = Box::pin(self.find_mention(id)).await? {
                return Ok(vec![run]);
            }
            found = others.runs();
        }

        let mut runs = self.resolve_all(found.iter().collect()).await?;
        runs.retain(|run| {
            (run.candidate.has_name(id) || run.locator.key.run == id)
                && (run.parent.is_some() || self.by.is_none_or(|by| run.candidate.key == by))
        });
        // An ID that several processes log stands for all of them.
        let is_shared = runs.len() > 1 && runs.iter().all(|run| run.candidate.key != run.locator.key.by);
        if runs.is_empty() || is_shared {
            let name = id.to_owned();
            runs = self.groups(MAX_SEARCHED_RUNS, move |group| group.has_name(&name)).await?.runs;
        }
        runs.sort_by_key(|run| run.candidate.id != id);
        Ok(runs)
    }

    /// Finds a run by a line that has `id` as the name or the ID of an MLflow run, or as that of a DAG run.
    async fn find_mention(self, id: &str) -> Result<Option<Resolved>> {
        let mentions = self.selection.with_stages(&identity::line_filters(id));
        let announcements = airflow::matching(&mentions, &format!("{}|{RUN_LINES}", aliases::MARK));
        // A name may be used again. An ID belongs to whoever has printed it first.
        let is_mlflow_id = id.len() == MLFLOW_ID_LEN && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let direction = if is_mlflow_id { Direction::Forward } else { Direction::Backward };
        for entry in self.analyzer.entries(&announcements, direction, MAX_MENTIONS).await?.iter() {
            let line = String::from_utf8_lossy(&entry.line);
            let is_alias = MlflowRun::read(&line).is_some_and(|run| run.name == id || run.id == id);
            if is_alias || airflow::locators(entry).iter().any(|locator| has_name(&locator.key.run, id)) {
                return self.resolve_line(entry, |_| true).await;
            }
        }

        // MLflow's client prints nothing until its run ends, but a program may log the ID when it starts.
        if is_mlflow_id {
            for entry in self.analyzer.entries(&mentions, Direction::Forward, MAX_MENTIONS).await?.iter() {
                if !String::from_utf8_lossy(&entry.line).contains(" HTTP/")
                    && let Some(run) = self.resolve_line(entry, |_| true).await?
                {
                    return Ok(Some(run));
                }
            }
        }
        Ok(None)
    }

    async fn find_newest_line(self) -> Result<Option<Resolved>> {
        let newest = self.analyzer.entries(self.selection, Direction::Backward, 1).await?;
        let Some(entry) = newest.first() else { return Ok(None) };
        let known = self.discover(&mut self.pages(), 0).await?;
        self.resolve_line(entry, |key| known.has_seen(key)).await
    }

    /// Returns the DAG run that `entry` names, or else the run of its stream if that `is_run`.
    async fn resolve_line(
        self,
        entry: &LogEntry,
        is_run: impl Fn(&RunKey) -> bool,
    ) -> Result<Option<Resolved>> {
        let analyzer = self.analyzer.for_skald();
        let limits = self.limits.for_query(&analyzer.tenant);
        let times = TimeRange::inclusive(entry.timestamp, entry.timestamp);

        let EntryLabels { stream, structured_metadata: metadata, .. } = &*entry.labels;
        let labels = identity::substream(stream, metadata.as_ref());
        let identity =
            Identity::new(&labels, identity::run_file(&labels).as_ref(), &[]).filter(|own| !own.is_service);
        let own = identity
            .map(|identity| Locator::new(&identity, stream, &labels, times))
            .filter(|own| is_run(&own.key));
        let Some(locator) = airflow::locators(entry).pop().or(own) else { return Ok(None) };

        // Trials that share a stream may overlap.
        let runs = resolve(&analyzer, &limits, &locator, times, Timestamp::MAX).await?;
        let file = metadata.get(FILENAME).map_or_default(|path| RunFile::new(path).run);
        Ok(runs.into_iter().rev().max_by_key(|run| run.candidate.has_name(&file)))
    }

    async fn list_from_logs(self, limit: usize) -> Result<RunList> {
        let chosen = if self.by.is_some() {
            self.groups(limit, |_| true).await?
        } else {
            Box::pin(self.newest(limit)).await?
        };
        let Chosen { runs: mut listed, mut recorded, total_runs, keys, is_from_labels, mut warnings } =
            chosen;
        let order = Vec::from_iter(listed.iter().map(|run| run.locator.key.clone()));
        listed.retain(|run| !recorded.contains_key(&run.locator.key));

        let diagnosed = if is_from_labels { affordable_runs(&listed) } else { listed.len() };
        let evaluator = Evaluator::new(self.analyzer, self.limits, &listed, self.now).await?;
        let mut others = evaluator.list(&listed, diagnosed, &mut warnings).await?.into_iter();
        let mut runs =
            Vec::from_iter(order.iter().filter_map(|key| recorded.remove(key).or_else(|| others.next())));
        make_ids_unique(&mut runs, &Vec::from_iter(&order));

        if is_from_labels {
            warnings.push(
            "the selection is too large to read, so only runs with a stream label are listed; narrow the \
             query or the time range to find the others"
                .to_owned(),
        );
        }
        if diagnosed < listed.len() {
            warnings.push(format!(
                "the runs are large, so only the latest {diagnosed} were diagnosed in advance"
            ));
        }
        warnings.extend(limit_warning(limit, total_runs));
        warnings.extend(self.analyzer.frontend.loss_warnings(&self.analyzer.tenant, self.selection.range));

        warnings.sort();
        warnings.dedup();
        Ok(RunList { keys, total_runs, runs, warnings })
    }

    async fn newest(self, limit: usize) -> Result<Chosen> {
        let mut pages = self.pages();
        let found = self.discover(&mut pages, limit).await?;

        let mut runs = Vec::new();
        let mut recorded = BTreeMap::new();
        for Recorded { resolved, run } in
            recorded::find(self.analyzer, self.limits, found.runs(), self.now).await?
        {
            recorded.insert(resolved.locator.key.clone(), run);
            runs.push(resolved);
        }
        let others = found.runs().iter().filter(|run| !recorded.contains_key(&run.locator.key));
        let others = self.resolve_all(others.collect()).await?;
        // The file of a task may lead to a recorded job.
        runs.extend(others.into_iter().filter(|run| !recorded.contains_key(&run.locator.key)));
        runs.sort_by(|a, b| (b.locator.last, &a.locator.key).cmp(&(a.locator.last, &b.locator.key)));
        let total_runs = runs.len() + found.older_runs();
        runs.truncate(limit);
        let wholes = futures::stream::iter(runs)
            .map(|run| self.whole_run(Some(run)))
            .buffered(MAX_CONCURRENT_DIAGNOSES);
        let runs: Vec<_> = wholes.try_filter_map(futures::future::ok).try_collect().await?;

        let mut keys = pages.keys();
        for run in &runs {
            if run.dag.is_none() && !keys.contains(&run.candidate.key) {
                keys.insert(0, run.candidate.key.clone());
            }
        }
        Ok(Chosen {
            runs,
            recorded,
            total_runs,
            keys,
            is_from_labels: pages.is_from_labels(),
            warnings: Vec::new(),
        })
    }

    async fn resolve_all(self, found: Vec<&Found>) -> Result<Vec<Resolved>> {
        let analyzer = self.analyzer.for_skald();
        let limits = self.limits.for_query(&analyzer.tenant);
        let runs = futures::stream::iter(0..found.len()).map(|index| {
            Box::pin(resolve(&analyzer, &limits, &found[index].locator, self.selection.range, Timestamp::MAX))
        });
        let mut runs: Vec<Resolved> = runs.buffered(MAX_CONCURRENT_DIAGNOSES).try_concat().await?;

        // The files of several tasks lead to the same job.
        let mut seen = BTreeSet::new();
        runs.sort_by_key(|run| run.parent.is_some());
        runs.retain(|run| seen.insert(run.parent.as_ref().unwrap_or(&run.locator).key.clone()));
        Ok(runs)
    }

    /// Returns `run`, or the DAG run of which it is a task.
    async fn whole_run(self, run: Option<Resolved>) -> Result<Option<Resolved>> {
        let Some(parent) = run.as_ref().and_then(|run| run.parent.as_ref()) else { return Ok(run) };
        let analyzer = self.analyzer.for_skald();
        Box::pin(airflow::resolve(&analyzer, &self.limits.for_query(&analyzer.tenant), parent)).await
    }

    /// Returns the newest `limit` groups of the key `by`, or of any key, that are `wanted`.
    async fn groups(
        self,
        limit: usize,
        wanted: impl Fn(&Candidate) -> bool + Send + 'static,
    ) -> Result<Chosen> {
        let scan = Scan::read(self.analyzer, self.selection, self.by).await?;
        let by = self.by.map(str::to_owned);
        let selection = self.selection.clone();
        let memory = self.analyzer.memory.clone();
        let choose = move |_: &_| {
            let all = scan.candidates();
            let mut keys: Vec<_> = all.iter().map(|group| group.key.clone()).collect();
            keys.dedup();

            let mut groups: Vec<_> = all
                .iter()
                .filter(|group| by.as_ref().is_none_or(|by| group.key == *by) && wanted(group))
                .collect();
            groups.sort_by_key(|group| Reverse(group.extent.last));
            memory.charge(QUERY_COPIES * selection.query.len() * groups.len().min(limit))?;
            let runs =
                groups.iter().take(limit).map(|group| Resolved::for_group(group, &selection, &all)).collect();
            Ok(Chosen {
                runs,
                total_runs: groups.len(),
                keys,
                warnings: scan.warnings(),
                ..Chosen::default()
            })
        };
        self.analyzer.compute(choose).await
    }
}

fn may_be_named(key: &RunKey, id: &str) -> bool {
    let is_trial = id.strip_prefix(&key.run).is_some_and(|rest| rest.starts_with('/'));
    has_name(&key.run, id)
        || is_trial
        || (key.by == FILENAME && RunFile::new(&key.run).job_id.as_deref() == Some(id))
}

/// Lengthens the IDs that several of `runs` have, up to their `keys`.
fn make_ids_unique(runs: &mut [Run], keys: &[&RunKey]) {
    let mut counts = BTreeMap::<_, usize>::new();
    for run in runs.iter() {
        *counts.entry((run.by.clone(), run.id.clone())).or_default() += 1;
    }

    let paths = short_names(&Vec::from_iter(keys.iter().map(|key| key.run.as_str())));
    for ((run, key), path) in runs.iter_mut().zip(keys).zip(paths) {
        if counts[&(run.by.clone(), run.id.clone())] > 1 {
            run.id = if key.by == FILENAME { path.to_owned() } else { key.run.clone() };
        }
    }
}

fn limit_warning(limit: usize, total_runs: usize) -> Option<String> {
    (total_runs > limit).then(|| {
        format!("only the latest {limit} of {total_runs} runs are listed; narrow the query or the time range")
    })
}

/// Returns how many of the first `runs` can be diagnosed within the budget of lines.
fn affordable_runs(runs: &[Resolved]) -> usize {
    let mut lines = 0;
    let within_budget = runs.iter().take_while(|run| {
        lines += run.candidate.extent.lines;
        lines <= MAX_DIAGNOSED_LINES
    });
    within_budget.count().max(MIN_DIAGNOSED_RUNS).min(runs.len())
}

/// Counts the runs of `list` by service, status and category, in the text format of Prometheus.
pub fn to_prometheus(list: &RunList) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for run in &list.runs {
        *counts.entry((&run.service, run.status, run.category)).or_default() += 1;
    }

    let mut text =
        "# HELP skald_runs Runs with lines in the time range.\n# TYPE skald_runs gauge\n".to_owned();
    for ((service, status, category), count) in counts {
        let service = service.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let category = category.map(|category| category.to_string()).unwrap_or_default();
        let labels = format!(r#"service="{service}",status="{status}",category="{category}""#);
        text += &format!("skald_runs{{{labels}}} {count}\n");
    }
    text
}
