//! Finds the DAG runs of Airflow and their lines. They share the streams of the scheduler, so only its [statements](airflow) tell them apart.
//!
//! The lines of a task are in one of four *places*. The first place that has any is read, because the earlier ones have more of them:
//!
//! 1. The streams of Skald's provider.
//! 2. The files in Airflow's log folder, which an agent has sent.
//! 3. The pod that KubernetesExecutor has made for the try.
//! 4. The standard output of the scheduler or of a worker, to which Airflow 3 copies the task's records with their IDs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use skald_analysis::search::widest_selector;
use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::airflow::{
    self, DAG_FILE, DAG_RUN, DETAILS, IMPORT_ERRORS, MAX_PARSE_INTERVAL, RUN_LINES, Statement, VERDICTS,
};
use skald_diagnosis::identity::{self, EVENT_STREAM, Identity};
use skald_diagnosis::paths::suffixes;
use skald_diagnosis::{TaskTry, Workflow};
use skald_formats::state_report;
use skald_logql::syntax::quote;
use skald_model::time::TimestampExt as _;
use skald_model::{Direction, Labels, Limits, LogEntry, Matcher, Result, Selector, TimeRange, events};
use skald_records::origin::{INSTANCE, Origin, Part};

use crate::candidate::{
    Candidate, FILENAME, MAX_MATCHER_VALUES, SERVICE, Scope, add_matcher, any_of, none_of, run_file,
    shared_matchers,
};
use crate::discovery::{Found, Locator};
use crate::mentions::Mentions;
use crate::resolve::{MARGIN, Resolved};
use crate::substreams::{self, has_stages};

/// How many of the latest statements are searched for runs. Of the older ones, only verdicts are.
const MAX_STATEMENTS: usize = 5000;
const MAX_VERDICTS: usize = 50_000;
/// How many of the latest statements of one DAG run are read. A try has about three.
const MAX_OWN_STATEMENTS: usize = 20_000;
/// How many lines are read where the latest few suffice.
const FEW_LINES: usize = 64;
/// The pod of a task that has logged more lines has mentioned Airflow.
const MAX_ANONYMOUS_LINES: u64 = 1000;
/// The lines of a try are looked for this far around its statements.
pub(crate) const TRY_MARGIN: Duration = Duration::from_mins(5);
/// The scheduler mentions a task at most this long before its first line.
const MAX_QUEUE_TIME: Duration = Duration::from_hours(1);
/// The exception follows the line `Failed to import` within this time.
const TRACEBACK_TIME: Duration = Duration::from_millis(100);

/// A DAG run or a DAG file, with the place of its lines.
#[derive(Clone)]
pub(crate) struct Dag {
    pub(crate) workflow: Workflow,
    /// The try whose lines the run has, with its details.
    pub(crate) focus: Option<TaskTry>,
    /// The labels of all streams that were read.
    pub(crate) streams: BTreeSet<Labels>,
    /// The address of its page, if the tenant has an `airflow_url`.
    pub(crate) link: Option<String>,
    places: Places,
    /// The index of the place that has the lines of the focus.
    place: usize,
}

/// What the queries for the lines of a DAG run are made of.
#[derive(Clone)]
struct Places {
    /// The widest selector.
    all: String,
    /// The stream of the newest statement, or for a DAG file, that of its exception.
    stream: Labels,
    metadata: Labels,
    /// `DAG/RUN_ID`.
    name: String,
}

/// Returns the DAG runs that have lines in `selection`, and the DAG files that do not import. Only indexes serve one that `is_large`.
pub(crate) async fn discover(
    analyzer: &Analyzer,
    selection: &Selection,
    is_large: bool,
) -> Result<Vec<Found>> {
    let pattern = if is_large {
        RUN_LINES.to_owned()
    } else if has_stages(&selection.query) {
        format!("dag_id|{RUN_LINES}|{IMPORT_ERRORS}")
    } else {
        format!("{RUN_LINES}|{IMPORT_ERRORS}")
    };
    search(analyzer, selection, &pattern).await
}

async fn search(analyzer: &Analyzer, selection: &Selection, pattern: &str) -> Result<Vec<Found>> {
    let mut entries =
        analyzer.all_entries(&matching(selection, pattern), Direction::Backward, MAX_STATEMENTS).await?;
    if let Some(oldest) = entries.get(MAX_STATEMENTS - 1) {
        let mut older = matching(selection, VERDICTS);
        older.range.end = oldest.timestamp.saturating_add(1);
        entries.append(analyzer.all_entries(&older, Direction::Backward, MAX_VERDICTS).await?).await?;
    }
    analyzer.compute(move |_| Ok(find(&entries))).await
}

/// Returns one locator for each subject of `entries`.
fn merge(entries: &[LogEntry]) -> Vec<Locator> {
    find(entries).into_iter().map(|found| found.locator).collect()
}

fn find(entries: &[LogEntry]) -> Vec<Found> {
    let mut runs = BTreeMap::new();
    for entry in entries {
        for locator in locators(entry) {
            let times = locator.times();
            let new = Found { locator, lines: 0, entries: 0, streams: BTreeSet::new() };
            let run = runs.entry(new.locator.key.clone()).or_insert(new);
            run.locator.extend(times);
            run.streams.insert(entry.labels.stream.clone());
        }
    }
    runs.into_values().collect()
}

/// Returns the DAG runs and the DAG files that `entry` makes known.
pub(crate) fn locators(entry: &LogEntry) -> Vec<Locator> {
    let stream = &entry.labels.stream;
    let times = TimeRange::inclusive(entry.timestamp, entry.timestamp);
    let known = statements(entry).into_iter().filter(Statement::announces);
    known
        .map(|statement| Locator::new(&Identity::for_statement(stream, &statement), stream, stream, times))
        .collect()
}

fn statements(entry: &LogEntry) -> Vec<Statement> {
    identity::statements(&entry.labels.stream, entry.labels.structured_metadata.as_ref(), &entry.line)
}

/// Returns the DAG run or the DAG file of `locator`, or `None` if its statements are gone.
pub(crate) async fn resolve(
    analyzer: &Analyzer,
    limits: &Limits,
    locator: &Locator,
) -> Result<Option<Resolved>> {
    let (pattern, limit) = match locator.key.by.as_str() {
        DAG_FILE => (IMPORT_ERRORS, FEW_LINES),
        _ => (RUN_LINES, MAX_OWN_STATEMENTS),
    };
    let range = TimeRange::new(locator.first.minus(MARGIN), locator.last.plus(MARGIN));
    let mut selection = Selection { query: locator.query.clone(), range };
    let mut entries =
        analyzer.all_entries(&matching(&selection, pattern), Direction::Backward, limit).await?;

    // The tables after the last error tell whether the file imports again. The filters also match files with longer names.
    let is_own = |entry: &&LogEntry| locators(entry).iter().any(|own| own.key == locator.key);
    if locator.key.by == DAG_FILE
        && let Some(time) = entries.iter().find(is_own).map(|error| error.timestamp)
    {
        selection.range = TimeRange::inclusive(time, time.plus(MAX_PARSE_INTERVAL));
        let rows = matching(&selection, r"\.(?:py|zip)  ");
        entries.append(analyzer.all_entries(&rows, Direction::Forward, MAX_STATEMENTS).await?).await?;
    }

    let key = locator.key.run.clone();
    let limits = limits.clone();
    let Some(dag) = analyzer.compute(move |_| Ok(Dag::new(&entries, &key, &limits))).await? else {
        return Ok(None);
    };

    let extent = dag.workflow.extent;
    // Only the latest lines about a DAG file are read.
    let first = if locator.key.by == DAG_FILE { extent.first.min(locator.first) } else { extent.first };
    let locator = Locator { first, last: extent.last, ..locator.clone() };
    let focus = dag.workflow.focus().cloned();
    dag.resolve_try(analyzer, locator, focus).await.map(Some)
}

/// Sets the `parent` of those of `tasks` whose DAG run the scheduler has mentioned. `labels` are those of one of their streams.
pub(crate) async fn find_parents(
    analyzer: &Analyzer,
    limits: &Limits,
    tasks: &mut [Resolved],
    labels: &Labels,
) -> Result<()> {
    let Some(times) = tasks.iter().map(|task| task.locator.times()).reduce(|all, own| all.hull(&own)) else {
        return Ok(());
    };
    let dag = labels.get("dag_id").unwrap_or_default();
    // KubernetesPodOperator may put its pod into any namespace.
    let (scope, name) = match (&tasks[0].candidate.dag_run, tasks.len()) {
        (Some(name), 1) => (identity::namespace_matchers(labels), name.as_str()),
        (Some(_), _) => (identity::namespace_matchers(labels), dag),
        (None, _) => (cluster_matchers(labels), dag),
    };
    let selection = Selection {
        query: loosely(&widest_selector(limits, &[]), scope) + &identity::line_filters(name),
        range: TimeRange::new(times.start.minus(MAX_QUEUE_TIME), times.end.plus(TRY_MARGIN)),
    };

    let found = search(analyzer, &selection, RUN_LINES).await?;
    let known = Vec::from_iter(found.into_iter().map(|found| found.locator));
    let by_name =
        BTreeMap::from_iter(known.iter().filter_map(|run| Some((suffixes(&run.key.run).nth(1)?, run))));
    for task in tasks {
        // Labels name only the DAG, or have an altered run ID. The task then belongs to the run that has begun last before it.
        let earlier = by_name
            .iter()
            .filter(|(name, run)| name.split('/').next() == Some(dag) && run.first <= task.locator.last);
        let parent = match &task.candidate.dag_run {
            Some(name) => by_name.get(name.as_str()),
            None => earlier.map(|(_, run)| run).max_by_key(|run| run.first),
        };
        task.parent = parent.map(|run| Locator::clone(run));
    }
    Ok(())
}

/// Returns some of the DAG runs for which a `process` has worked, or `None` if it is no part of Airflow. `labels` are those of one of its streams.
pub(crate) async fn served_by(
    analyzer: &Analyzer,
    limits: &Limits,
    process: &Resolved,
    labels: &Labels,
    mentions: &Mentions,
) -> Result<Option<Vec<Locator>>> {
    if mentions.has_airflow {
        let statements = matching(&process.scope.context, RUN_LINES);
        let dags = merge(&analyzer.entries(&statements, Direction::Backward, FEW_LINES).await?);
        if !dags.is_empty() {
            return Ok(Some(dags));
        }
    } else if process.candidate.output.lines > MAX_ANONYMOUS_LINES {
        return Ok(None);
    }
    let Some(pod) = identity::origin(labels).get(Part::Pod) else { return Ok(None) };

    // The pod of a task may have no statement of its own, or no line at all.
    let first = process.locator.first;
    let nearby = loosely(&widest_selector(limits, &[]), identity::namespace_matchers(labels));
    let creation = Selection {
        query: format!(
            r#"{nearby} |= "Creating kubernetes pod for job is" |= {}"#,
            quote(&format!("with pod name {pod},"))
        ),
        range: TimeRange::new(first.minus(MAX_QUEUE_TIME), first.plus(TRY_MARGIN)),
    };
    let creations = analyzer.entries(&creation, Direction::Backward, 1).await?;
    Ok((!creations.is_empty()).then(|| merge(&creations)))
}

impl Dag {
    /// Folds the statements in `entries` that are about the run `key`.
    fn new(entries: &[LogEntry], key: &str, limits: &Limits) -> Option<Self> {
        let mut own = Vec::new();
        let mut streams = BTreeSet::new();
        let mut newest = None;
        let mut exception = None;
        for entry in entries {
            for statement in statements(entry) {
                if own.len() < MAX_OWN_STATEMENTS
                    && Identity::for_statement(&entry.labels.stream, &statement).run == key
                {
                    streams.insert(entry.labels.stream.clone());
                    newest.get_or_insert(entry);
                    if statement.by == DAG_FILE && !statement.is_result {
                        exception.get_or_insert(entry);
                    }
                    own.push((entry.timestamp, statement));
                }
            }
        }

        let workflow = Workflow::new(own)?;
        let labels = &exception.or(newest)?.labels;
        let places = Places {
            all: widest_selector(limits, &[]),
            stream: labels.stream.clone(),
            metadata: labels.structured_metadata.clone(),
            name: workflow.whole.report.id.clone(),
        };
        let link = page(limits.airflow_url.expose(), &workflow);
        Some(Self { workflow, focus: None, streams, link, places, place: Places::COUNT - 1 })
    }

    /// Returns the run as if it had failed by a task. A task may fail while the run goes on, or succeeds.
    pub(crate) fn for_failure(&self) -> Self {
        let mut dag = self.clone();
        dag.workflow.whole.report.state = state_report::State::Failed;
        dag.workflow.whole.report.reason.clear();
        dag
    }

    /// Returns the run of `locator` with the lines of `focus`.
    pub(crate) async fn resolve_try(
        mut self,
        analyzer: &Analyzer,
        mut locator: Locator,
        focus: Option<TaskTry>,
    ) -> Result<Resolved> {
        let mut candidate = Candidate::new(&locator.key.by, &locator.key.run);
        candidate.is_label = true;
        candidate.id.clone_from(&self.places.name);
        // An empty range has no lines.
        let mut context =
            Selection { query: locator.query.clone(), range: TimeRange::new(locator.last, locator.last) };

        self.focus = focus;
        self.read_details(analyzer).await?;
        for (place, selection) in self.selections() {
            let streams = substreams::list(analyzer, &selection).await?;
            if streams.is_empty() {
                continue;
            }

            for stream in &streams {
                candidate.add(&stream.labels, run_file(&stream.labels).as_ref(), stream.extent);
                self.streams.insert(stream.stream.clone());
            }
            let shared = events::shared_labels(streams.iter().map(|stream| &stream.stream));
            let query = restrict(&selection.query, shared_matchers(&shared));
            context = Selection { query, range: selection.range };
            self.place = place;
            break;
        }

        candidate.extent.merge(self.workflow.extent);
        locator.extend(TimeRange::inclusive(candidate.extent.first, candidate.extent.last));
        let scope = Scope { query: context.query.clone(), context, shares_processes: false };
        Ok(Resolved {
            range: locator.times(),
            locator,
            candidate,
            scope,
            is_superseded: false,
            turn: None,
            dag: Some(self),
            parent: None,
        })
    }

    /// Completes the focus with the lines that have its UUID. Those may name its pod, which other lines explain.
    async fn read_details(&mut self, analyzer: &Analyzer) -> Result<()> {
        let Some(focus) = &mut self.focus else { return Ok(()) };
        if focus.latest.by == DAG_FILE {
            // Other files are parsed at the same time, so the traceback ends before the next record.
            let start = focus.extent.last.saturating_add(1);
            let after = Selection {
                query: self.places.own_stream(),
                range: TimeRange::new(start, start.plus(TRACEBACK_TIME)),
            };
            let next = analyzer.entries(&matching(&after, r"^\[?\d{4}-|^\{"), Direction::Forward, 1).await?;
            focus.extent.last = next.first().map_or(after.range.end, |next| next.timestamp) - 1;
        }

        let range = try_range(focus, &self.workflow);
        let keys: [fn(&Statement) -> &str; 2] = [|own| &own.uuid, |own| &own.pod];
        for key in keys {
            if key(&focus.latest).is_empty() {
                continue;
            }

            let query = format!("{} |= {}", self.places.namespace(), quote(key(&focus.latest)));
            let entries = analyzer
                .entries(&matching(&Selection { query, range }, DETAILS), Direction::Backward, FEW_LINES)
                .await?;
            for entry in entries.iter().rev() {
                airflow::add_detail(&mut focus.latest, &String::from_utf8_lossy(&entry.line));
                self.streams.insert(entry.labels.stream.clone());
            }
        }
        Ok(())
    }

    /// Returns the places that may have the lines of the focus, with their indexes.
    fn selections(&self) -> Vec<(usize, Selection)> {
        let Some(focus) = &self.focus else { return Vec::new() };
        if focus.latest.by == DAG_FILE {
            let range = TimeRange::inclusive(focus.extent.first, focus.extent.last);
            return vec![(self.place, Selection { query: self.places.own_stream(), range })];
        }

        let range = try_range(focus, &self.workflow);
        let report = &focus.latest.report;
        let queries =
            self.places.queries(Some(&report.part), Some(report.attempt.saturating_add(1)), &[focus]);
        queries
            .into_iter()
            .enumerate()
            .filter_map(|(place, query)| Some((place, Selection { query: query?, range })))
            .collect()
    }

    /// Returns the query for the lines that mention it.
    pub(crate) fn mentions(&self) -> String {
        self.places.mentions()
    }

    pub(crate) fn service(&self) -> String {
        self.places.stream.get(SERVICE).unwrap_or_default().to_owned()
    }

    /// Returns the query for the lines of all tries of `task`, or of the whole run.
    pub(crate) fn query(&self, task: Option<&str>) -> Option<String> {
        if self.workflow.whole.by != DAG_RUN {
            return None;
        }
        // The tries are sorted by task.
        let all = &self.workflow.tries;
        let start = all.partition_point(|own| Some(own.latest.report.part.as_str()) < task);
        let tries =
            all[start..].iter().take_while(|own| task.is_none_or(|task| own.latest.report.part == task));
        let mut queries = self.places.queries(task, None, &Vec::from_iter(tries));
        queries[self.place].take().or_else(|| queries[Places::COUNT - 1].take())
    }
}

impl Places {
    const COUNT: usize = 4;

    fn own_stream(&self) -> String {
        Selector::new(shared_matchers(&self.stream).collect()).to_string()
    }

    fn namespace(&self) -> String {
        restrict(&self.all, identity::namespace_matchers(&self.stream))
    }

    fn mentions(&self) -> String {
        self.namespace() + &identity::line_filters(&self.name)
    }

    /// Returns the query for each place, for one try or all, of one task or all. `tries` are those tries.
    fn queries(
        &self,
        task: Option<&str>,
        number: Option<u32>,
        tries: &[&TaskTry],
    ) -> [Option<String>; Self::COUNT] {
        let (dag, run) = self.name.split_once('/').unwrap_or_default();
        let (task, index) = match task.and_then(|task| task.strip_suffix(']')?.rsplit_once('[')) {
            Some((task, index)) => (Some(task), Some(index)),
            None => (task, None),
        };
        let number = number.map(|number| number.to_string());

        let parts = [("dag_id", Some(dag)), ("run_id", Some(run)), ("task_id", task), ("map_index", index)];
        let parts =
            Vec::from_iter(parts.into_iter().filter_map(|(name, value)| Some((name, regex::escape(value?)))));
        let folder = Vec::from_iter(parts.iter().map(|(name, value)| format!("{name}={value}/"))).concat();
        let file = number.as_ref().map_or_default(|number| format!(r"attempt={number}\.log"));
        let files = format!("{FILENAME}=~{}", quote(&format!(".*{folder}{file}.*")));
        let nearby = loosely(&self.all, identity::namespace_matchers(&self.stream));

        // The scheduler's own lines put a comma after each ID, and are wanted only for the whole run.
        let mut output = self.mentions();
        let fields = parts
            .into_iter()
            .filter(|(name, _)| *name != "run_id")
            .chain(number.map(|number| ("try_number", number)));
        for (name, value) in fields {
            // Quotes, escapes and colors may stand between a name and its value.
            let ends = if name == "dag_id" && task.is_some() { ",'/" } else { "" };
            output += &format!(" |~ {}", quote(&format!(r"{name}(\W|u001b|\d+m)+{value}([^\w.{ends}-]|$)")));
        }

        let provider = add_matcher(&nearby, &Matcher::equal("dag_id", dag).to_string());
        [
            Some(format!("{provider} | {files}")),
            Some(add_matcher(&nearby, &files)),
            self.pods(tries),
            Some(output),
        ]
    }

    /// The pods of tasks are named as the scheduler's pod is.
    fn pods(&self, tries: &[&TaskTry]) -> Option<String> {
        let pods = BTreeSet::from_iter(tries.iter().map(|own| &own.latest.pod));
        if pods.first()?.is_empty() || pods.len() > MAX_MATCHER_VALUES {
            return None;
        }

        let source = Origin::new(self.stream.as_ref(), self.metadata.as_ref()).source(Part::Pod)?;
        let matcher = match source.name {
            INSTANCE => format!(
                "{INSTANCE}=~{}",
                quote(&format!(".*/({}):.*", Vec::from_iter(pods.into_iter().cloned()).join("|")))
            ),
            name => any_of(name, &pods),
        };
        let output = none_of(state_report::LABEL, &[state_report::LABEL_VALUE, EVENT_STREAM].into());
        Some(if source.is_label {
            add_matcher(&loosely(&self.all, cluster_matchers(&self.stream)), &format!("{matcher}, {output}"))
        } else {
            format!("{} | {matcher}", add_matcher(&self.namespace(), &output))
        })
    }
}

/// Returns the address of the page of `workflow` in the Airflow at `base`.
fn page(base: &str, workflow: &Workflow) -> Option<String> {
    let base = Some(base.trim_end_matches('/')).filter(|base| !base.is_empty())?;
    let Some((dag, run)) = workflow.whole.report.id.split_once('/') else { return Some(format!("{base}/")) };

    const RESERVED: &percent_encoding::AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-').remove(b'.');
    let [dag, run] = [dag, run].map(|id| utf8_percent_encode(id, RESERVED));
    Some(if workflow.is_airflow_2 {
        format!("{base}/dags/{dag}/grid?dag_run_id={run}")
    } else {
        format!("{base}/dags/{dag}/runs/{run}")
    })
}

fn try_range(own: &TaskTry, workflow: &Workflow) -> TimeRange {
    let is_open = own.latest.report.state == state_report::State::Running;
    let last = if is_open { workflow.extent.last.plus(7 * MARGIN) } else { own.extent.last };
    TimeRange::inclusive(own.extent.first.minus(TRY_MARGIN), last.plus(TRY_MARGIN))
}

pub(crate) fn matching(selection: &Selection, pattern: &str) -> Selection {
    selection.with_stages(&format!("|~ {}", quote(pattern)))
}

pub(crate) fn restrict(query: &str, matchers: impl IntoIterator<Item = Matcher>) -> String {
    matchers.into_iter().fold(query.to_owned(), |query, matcher| add_matcher(&query, &matcher.to_string()))
}

/// Restricts `selector` to the streams that do not contradict `matchers`. An agent may add labels that the provider lacks.
fn loosely(selector: &str, matchers: Vec<Matcher>) -> String {
    let loose = |matcher: Matcher| any_of(&matcher.name, &[&*matcher.value, ""].into());
    matchers.into_iter().fold(selector.to_owned(), |query, matcher| add_matcher(&query, &loose(matcher)))
}

fn cluster_matchers(labels: &Labels) -> Vec<Matcher> {
    let mut matchers = identity::namespace_matchers(labels);
    matchers.retain(|matcher| !Part::Namespace.names().contains(&&*matcher.name));
    matchers
}
