//! The lines that the monitor writes, and how they are read back. `docs/analyses.md` describes them for users.
//!
//! | Stream | Line | Written |
//! |---|---|---|
//! | `{__event__="run", …}` | [`RunEvent`] | When the state of a run changes |
//! | `{__event__="run_status", …}` | [`RunEvent`] | Each [`STATUS_INTERVAL`], for each run that has not ended |
//! | `{__event__="run_monitor"}` | [`Progress`] | At least each [`STATUS_INTERVAL`] in which the tenant got logs, once it has had a run |
//! | `{__event__="node", …}` | [`NodeEvent`] | When a node is found suspect, at most once a day |

pub(super) mod history;
mod nodes;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_analysis::memory::Reservation;
use skald_analysis::{Analyzer, Pager, Selection};
use skald_diagnosis::{Confidence, ExecutionId, IncidentId, Run, Seen, Status};
use skald_logql::syntax::quote;
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Direction, LabelPolicy, Result, TimeRange, Timestamp, events};
use xxhash_rust::xxh3::xxh3_64;

pub use self::nodes::NodeEvent;
use crate::{Locator, RunKey};

/// How often the state of an unfinished run is repeated. Whoever looks for such runs need not read further back.
pub const STATUS_INTERVAL: Duration = Duration::from_hours(1);
/// [`STATUS_INTERVAL`], with time for the monitor to be late.
pub const STATUS_VALIDITY: Duration = Duration::from_mins(70);
/// How far back the monitor's progress is looked for.
const PROGRESS_LOOKBACK: Duration = Duration::from_hours(7 * 24);
const SEEN_LOOKBACK: Duration = Duration::from_hours(30 * 24);
const PAGE_EVENTS: usize = 10_000;
/// An event does not hold larger settings.
const MAX_SETTINGS_BYTES: usize = 8 << 10;

/// What has happened to a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// It has its first line or report.
    Started,
    /// It waits to start, or to be tried again.
    Waiting,
    /// It hangs, or is lost.
    Stalled,
    /// It runs again, after a hang or after its end.
    Resumed,
    /// It was restarted before its crash counted as a failure, or requeued because one of its nodes has failed.
    Interrupted,
    /// Its loss is no longer finite.
    Diverged,
    /// It has ended, with any status.
    Ended,
    /// More is known about how it ended.
    Revised,
    /// Nothing, for an hour.
    Ongoing,
}

/// The state of a run after a change.
#[derive(Clone, Debug)]
pub struct RunEvent {
    /// The timestamp of the entry.
    pub time: Timestamp,
    /// The change.
    pub kind: EventKind,
    /// Identifies and finds the run.
    pub locator: Locator,
    /// The execution that it is about. Release 0.4 wrote none.
    pub execution: Option<ExecutionId>,
    /// Set if the owner of the run should know of this state.
    pub incident: Option<Incident>,
    /// The status that was reported, if the run has gone on since.
    pub corrects: Option<Status>,
    /// The incidents that it corrects.
    pub resolves: Vec<IncidentId>,
    /// Whether its execution does not decide the status of the run, so that `run` describes only that execution.
    pub is_aside: bool,
    /// The number of the run's lines and reports. It is 0 if the event lacks some of what a list shows.
    pub entries: u64,
    /// Whether it is about old logs, and so no news.
    pub is_history: bool,
    /// Whether its lines arrived more than a day late, so that only a summary tells of it.
    pub is_late: bool,
    /// The run, without its executions. Only a final event has its settings.
    pub run: Run,
}

/// What an event says of its incident. Several events can have the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Incident {
    /// Identifies it within its run. All runs that are lost with one node have the same ID.
    pub id: IncidentId,
    /// The time of its first event. It is stored rounded up to a second.
    pub opened_at: Timestamp,
    /// Whether its cause has arrived since that event.
    pub is_follow_up: bool,
    /// The times of its execution, or without state reports, that of its cause. They are stored in whole seconds.
    pub times: TimeRange,
}

/// The fields of an event other than those of its run.
#[derive(Serialize, Deserialize)]
struct Header {
    event: EventKind,
    level: String,
    /// See [`RunKey::run`].
    run: String,
    /// `first` in Unix seconds, which LogQL can compare.
    first_second: i64,
    /// See [`events::to_sources`].
    #[serde(default)]
    sources: [i64; 2],
    #[serde(default, skip_serializing_if = "String::is_empty")]
    mixed: String,
    locator: String,
    /// See [`RunKey::by`]. Absent if it is the `by` of the run.
    #[serde(skip_serializing_if = "Option::is_none")]
    run_by: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    execution: Option<ExecutionId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    incident: Option<IncidentId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    incident_second: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    execution_seconds: Option<[i64; 2]>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    follow_up: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    corrects: Option<Status>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    resolves: Vec<IncidentId>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    aside: bool,
    #[serde(default)]
    entries: u64,
    /// The settings as JSON in a string. As fields, a setting such as `status` would match the filters of subscriptions.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    settings_json: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    history: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    late: bool,
}

/// How far the monitor has got in a tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// Logs that had arrived by this time were seen.
    pub seen_until: Timestamp,
    /// Older logs were examined only if they arrived late.
    pub history_start: Timestamp,
    /// The start and end of each time range that is yet to be examined.
    pub backlog: Vec<[Timestamp; 2]>,
    /// The time of the last delete request whose erased events are written again or in the backlog.
    pub deletes_until: Timestamp,
}

/// Reads events page by page, newest first.
pub struct EventReader {
    analyzer: Analyzer,
    pager: Pager,
    /// That of the last page, which now covers its events.
    memory: Reservation,
}

impl EventKind {
    /// Returns `true` if the run has ended as of such an event.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Ended | Self::Revised)
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl RunEvent {
    /// Returns the event as a JSON object. `sources` are the times of the entries that it draws on, and `mixed` lists the values of
    /// the labels in which their streams differ. Delete requests find it by these.
    pub fn to_line(&self, sources: TimeRange, mixed: &str) -> String {
        #[derive(Serialize)]
        struct Line<'a> {
            #[serde(flatten)]
            header: Header,
            #[serde(flatten)]
            run: &'a Run,
        }

        let level = match self.run.status {
            Status::Failed | Status::Diverged => "error",
            Status::Stalled | Status::Lost => "warn",
            _ if self.kind == EventKind::Interrupted || self.run.is_incident() => "warn",
            _ => "info",
        };
        let mut run = self.run.clone();
        let settings = std::mem::take(&mut run.facts.settings);
        let mut settings_json = String::new();
        if self.kind.is_final() && !self.is_aside && !settings.is_empty() {
            settings_json = serde_json::to_string(&settings).expect("strings are serializable");
        }
        let is_whole = settings_json.len() <= MAX_SETTINGS_BYTES;

        let header = Header {
            event: self.kind,
            level: level.to_owned(),
            run: self.locator.key.run.clone(),
            first_second: self.locator.first.div_euclid(SECOND),
            sources: events::to_sources(sources),
            mixed: mixed.to_owned(),
            locator: self.locator.query.clone(),
            run_by: Some(self.locator.key.by.clone()).filter(|by| *by != self.run.by),
            execution: self.execution,
            incident: self.incident.map(|incident| incident.id),
            incident_second: self
                .incident
                .map(|incident| incident.opened_at.saturating_add(SECOND - 1).div_euclid(SECOND)),
            execution_seconds: self.incident.map(|incident| events::to_sources(incident.times)),
            follow_up: self.incident.is_some_and(|incident| incident.is_follow_up),
            corrects: self.corrects,
            resolves: self.resolves.clone(),
            aside: self.is_aside,
            entries: if is_whole { self.entries } else { 0 },
            settings_json: if is_whole { settings_json } else { String::new() },
            history: self.is_history,
            late: self.is_late,
        };
        serde_json::to_string(&Line { header, run: &run }).expect("a run is serializable")
    }

    /// Returns `true` if the owner of the run should be told.
    pub fn is_incident(&self) -> bool {
        self.incident.is_some()
    }

    /// Reads an entry, or returns `None` if a later release wrote a kind of event that this one does not know.
    pub fn parse(time: Timestamp, line: &[u8]) -> Option<Self> {
        let header: Header = serde_json::from_slice(line).ok()?;
        let mut run: Run = serde_json::from_slice(line).ok()?;
        if !header.settings_json.is_empty() {
            run.facts.settings = serde_json::from_str::<BTreeMap<_, _>>(&header.settings_json).ok()?;
        }
        let incident = header.incident(time, &run);
        let locator = Locator {
            key: RunKey { by: header.run_by.unwrap_or_else(|| run.by.clone()), run: header.run },
            query: header.locator,
            first: header.first_second.saturating_mul(SECOND),
            last: run.last.0,
            ranks: run.ranks,
        };
        Some(Self {
            time,
            kind: header.event,
            locator,
            execution: header.execution,
            incident,
            corrects: header.corrects,
            resolves: header.resolves,
            is_aside: header.aside,
            entries: header.entries,
            is_history: header.history,
            is_late: header.late,
            run,
        })
    }
}

impl Header {
    /// Events of release 0.4 have only the ID of their incident.
    fn incident(&self, time: Timestamp, run: &Run) -> Option<Incident> {
        let is_sequel = self.event == EventKind::Revised
            || (self.event == EventKind::Ended && matches!(run.status, Status::Stalled | Status::Lost));
        let [start, end] = self.execution_seconds.unwrap_or([run.last.0.div_euclid(SECOND); 2]);
        Some(Incident {
            id: self.incident?,
            opened_at: match self.incident_second {
                Some(second) => second.saturating_mul(SECOND),
                None if is_sequel => run.last.0,
                None => time,
            },
            is_follow_up: self.follow_up,
            times: TimeRange::new(start.saturating_mul(SECOND), end.saturating_add(1).saturating_mul(SECOND)),
        })
    }
}

impl Progress {
    /// Returns the latest progress in the analyzer's tenant, whatever its label policy.
    ///
    /// # Errors
    /// See [`Analyzer::summarize`].
    pub async fn load(analyzer: &Analyzer, now: Timestamp) -> Result<Option<Self>> {
        let selection = Selection {
            query: format!("{{{}={}}}", events::LABEL, quote(events::RUN_MONITOR)),
            range: TimeRange::new(now.minus(PROGRESS_LOOKBACK), now.plus(STATUS_INTERVAL)),
        };
        let entries = unrestricted(analyzer).entries(&selection, Direction::Backward, 1).await?;
        Ok(entries.first().and_then(|entry| serde_json::from_slice(&entry.line).ok()))
    }

    /// Returns the progress as a JSON object.
    pub fn to_line(&self) -> String {
        serde_json::to_string(self).expect("numbers are serializable")
    }
}

/// Which events of runs are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinds {
    /// Those of changes.
    Changes,
    /// Also the repeated states.
    All,
}

impl EventReader {
    /// Prepares to read the events in `range` whose labels satisfy the LogQL `matchers`.
    pub fn new(analyzer: &Analyzer, kinds: Kinds, matchers: &[String], range: TimeRange) -> Self {
        Self::for_selection(analyzer, Selection { query: selector(kinds, matchers), range })
    }

    /// Prepares to read all events of the run `key` in `range`.
    pub fn for_run(analyzer: &Analyzer, key: &RunKey, range: TimeRange) -> Self {
        // The second matches `by` and `run_by`.
        let fields = [("\"run", &key.run), ("by", &key.by)];
        let filters = fields.map(|(name, value)| {
            format!("|= {}", quote(&format!(r#"{name}":{}"#, serde_json::json!(value))))
        });
        let query = format!("{} {}", selector(Kinds::All, &[]), filters.join(" "));
        Self::for_selection(analyzer, Selection { query, range })
    }

    fn for_selection(analyzer: &Analyzer, selection: Selection) -> Self {
        let analyzer = analyzer.for_skald();
        let pager = Pager::new(&analyzer, selection, Direction::Backward);
        Self { analyzer, pager, memory: Reservation::default() }
    }

    /// Returns the next events, or `None` after the last. Their memory is reserved until the next call.
    ///
    /// # Errors
    /// See [`Analyzer::summarize`].
    pub async fn next_page(&mut self) -> Result<Option<Vec<RunEvent>>> {
        self.next_page_of(PAGE_EVENTS).await
    }

    async fn next_page_of(&mut self, limit: usize) -> Result<Option<Vec<RunEvent>>> {
        self.memory = Reservation::default();
        let page = self.pager.next(limit).await?;
        if page.is_empty() {
            return Ok(None);
        }

        let parsed = self.analyzer.compute(move |_| {
            let events =
                page.iter().filter_map(|entry| RunEvent::parse(entry.timestamp, &entry.line)).collect();
            Ok((events, page.into_memory()))
        });
        let (events, memory) = parsed.await?;
        self.memory = memory;
        Ok(Some(events))
    }
}

/// Counts the incidents of the last 30 days that have the signature of `run`, up to 10,000. Returns `None` if it is the only one.
///
/// # Errors
/// See [`Analyzer::summarize`].
pub async fn seen(analyzer: &Analyzer, run: &Run, now: Timestamp) -> Result<Option<Seen>> {
    // Failures that nothing explains have only their wording in common.
    if !run.is_incident() || run.confidence == Some(Confidence::Low) {
        return Ok(None);
    }

    let range = TimeRange::new(now.minus(SEEN_LOOKBACK), now.plus(STATUS_INTERVAL));
    let signature = quote(&format!(r#""signature":{}"#, serde_json::json!(run.signature)));
    let query = format!("{} |= {signature}", selector(Kinds::Changes, &[]));
    let mut reader = EventReader::for_selection(analyzer, Selection { query, range });

    // Its own event may not have been written yet, and others have several.
    let incident =
        |run: &Run| (xxh3_64(format!("{}{}", run.context_query, run.command_id).as_bytes()), run.restarts);
    let mut incidents = BTreeSet::from([incident(run)]);
    let mut first = run.last;
    let mut count = 0;
    while count < PAGE_EVENTS
        && let Some(events) = reader.next_page_of(PAGE_EVENTS - count).await?
    {
        count += events.len();
        incidents.extend(events.iter().map(|event| incident(&event.run)));
        first = events.iter().map(|event| event.run.last).fold(first, Ord::min);
    }
    Ok((incidents.len() > 1).then_some(Seen { times: incidents.len() as u64, first }))
}

/// Returns a query for the events of the runs that are identified by one of the labels `names`.
pub(crate) fn query_by(names: &BTreeSet<&str>) -> String {
    // This matches `by` and `run_by`.
    let fields = Vec::from_iter(names.iter().map(|name| quote(&format!(r#"by":"{name}""#))));
    format!("{} |= {}", selector(Kinds::All, &[]), fields.join(" or "))
}

fn selector(kinds: Kinds, matchers: &[String]) -> String {
    let mut all = vec![match kinds {
        Kinds::Changes => format!(r#"{}="{}""#, events::LABEL, events::RUN),
        Kinds::All => format!(r#"{}=~"{}|{}""#, events::LABEL, events::RUN, events::RUN_STATUS),
    }];
    all.extend_from_slice(matchers);
    format!("{{{}}}", all.join(", "))
}

fn unrestricted(analyzer: &Analyzer) -> Analyzer {
    Analyzer { policy: LabelPolicy::default(), ..analyzer.for_skald() }
}
