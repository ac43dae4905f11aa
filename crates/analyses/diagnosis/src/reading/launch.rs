//! Folds [state reports](skald_formats::state_report) into *launches*: the starts of a whole job, or of one of its pods, commands or ranks.
//!
//! The state of a launch only advances. The fold therefore ignores order and repeats, and keeps one report for each launch.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use skald_formats::state_report::{REPEAT_INTERVAL, State, StateReport};
use skald_model::Timestamp;
use skald_model::time::SECOND;

/// For this long after it was reported, a state is taken to hold still.
pub(crate) const MAX_STATE_AGE: Duration = REPEAT_INTERVAL.saturating_add(Duration::from_mins(1));

/// The reports of a run, each with the time of its line.
#[derive(Debug, Default)]
pub struct Reports(BTreeMap<(Name, Option<i64>), Launch>);

/// What the reports of a launch share, apart from its `start_second`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    part: String,
    attempt: u32,
    command_id: String,
    id: String,
}

/// What a report is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// The whole job.
    Job,
    /// A pod or a task, which the platform may replace by another.
    Part,
    /// A command of a script, or one of its ranks.
    Command,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Launch {
    /// Its most advanced report.
    pub(crate) report: StateReport,
    /// The time of `report`.
    pub(crate) reported_at: Timestamp,
    pub(crate) first_seen: Timestamp,
    pub(crate) last_seen: Timestamp,
    /// The time of a report that was written as it started, which is more exact than `start_second`.
    pub(crate) launched_at: Option<Timestamp>,
    /// The time of the first report that it runs.
    pub(crate) running_since: Option<Timestamp>,
    /// The time of the first report that it is over.
    over_since: Option<Timestamp>,
    /// Whether it is a command that has been started again within its attempt.
    pub(crate) is_repeated: bool,
}

impl Reports {
    /// Adds a report whose line has this `time`.
    pub fn add(&mut self, time: Timestamp, report: StateReport) {
        let name = Name {
            part: report.part.clone(),
            attempt: report.attempt,
            command_id: report.command_id.clone(),
            id: report.id.clone(),
        };
        match self.0.entry((name, report.start_second)) {
            Entry::Occupied(known) => known.into_mut().merge(Launch::new(time, report)),
            Entry::Vacant(unknown) => _ = unknown.insert(Launch::new(time, report)),
        }
    }

    /// Returns the number of reports that it holds.
    pub fn held(&self) -> usize {
        self.0.len()
    }

    /// Returns the launches by their part, attempt and command, and then oldest first.
    pub(crate) fn into_launches(self) -> Vec<Launch> {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for ((name, _), launch) in self.0 {
            by_name.entry(name).or_default().push(launch);
        }
        by_name.into_values().flat_map(join_starts).collect()
    }
}

impl FromIterator<(Timestamp, StateReport)> for Reports {
    fn from_iter<I: IntoIterator<Item = (Timestamp, StateReport)>>(reports: I) -> Self {
        let mut all = Self::default();
        for (time, report) in reports {
            all.add(time, report);
        }
        all
    }
}

/// Joins the folds of one name, which are sorted by their start. Only a start after a final state is another launch.
fn join_starts(mut folds: Vec<Launch>) -> Vec<Launch> {
    // An end need not repeat the start.
    if let [unstarted, started @ ..] = &mut folds[..]
        && unstarted.report.start_second.is_none()
        && unstarted.report.state.is_final()
        && let Some(own) = started.iter_mut().rfind(|own| own.start() <= Some(unstarted.reported_at))
    {
        unstarted.report.start_second = own.report.start_second;
        own.merge(unstarted.clone());
        folds.remove(0);
    }

    let mut launches = Vec::<Launch>::new();
    for fold in folds {
        match launches.last_mut() {
            Some(last) if !last.report.state.is_final() || fold.start() < Some(last.end() - SECOND) => {
                last.launched_at = None;
                last.merge(fold);
            }
            _ => launches.push(fold),
        }
    }
    launches
}

impl Subject {
    pub(crate) fn new(report: &StateReport) -> Self {
        if report.part.is_empty() {
            Self::Job
        } else if report.command_id.is_empty() {
            Self::Part
        } else {
            Self::Command
        }
    }
}

impl Launch {
    fn new(time: Timestamp, report: StateReport) -> Self {
        let is_running = report.state == State::Running;
        let is_exact = report.start_second == Some(time.div_euclid(SECOND));
        Self {
            reported_at: time,
            first_seen: time,
            last_seen: time,
            launched_at: (is_running && is_exact).then_some(time),
            running_since: is_running.then_some(time),
            over_since: (report.state >= State::Retrying).then_some(time),
            is_repeated: false,
            report,
        }
    }

    fn merge(&mut self, other: Self) {
        let earliest = |a: Option<Timestamp>, b| a.into_iter().chain(b).min();
        self.first_seen = self.first_seen.min(other.first_seen);
        self.last_seen = self.last_seen.max(other.last_seen);
        self.launched_at = earliest(self.launched_at, other.launched_at);
        self.running_since = earliest(self.running_since, other.running_since);
        self.over_since = earliest(self.over_since, other.over_since);

        if other.advance() > self.advance() {
            self.report = other.report;
            self.reported_at = other.reported_at;
        }
    }

    /// Orders its reports. The time of an end may be before that at which its source saw it run, so time only breaks ties.
    fn advance(&self) -> impl Ord {
        let StateReport { start_second, state, end_second, .. } = self.report;
        let stage = (start_second, state.is_final(), state != State::Ended, end_second.is_some());
        (stage, self.reported_at, &self.report)
    }

    /// Forgets that it has been repeated.
    pub(crate) fn alone(self) -> Self {
        Self { is_repeated: false, ..self }
    }

    pub(crate) fn subject(&self) -> Subject {
        Subject::new(&self.report)
    }

    pub(crate) fn is_over(&self) -> bool {
        self.report.state >= State::Retrying
    }

    /// Returns when it has started, if that is known.
    pub(crate) fn start(&self) -> Option<Timestamp> {
        let stated = self.report.start_second.map(|second| second.saturating_mul(SECOND).min(self.last_seen));
        self.launched_at.or(stated)
    }

    /// Returns when it has started, or else when it was first reported.
    pub(crate) fn beginning(&self) -> Timestamp {
        self.start().unwrap_or(self.first_seen)
    }

    /// Returns when it has ended, or else when it was last reported. A late or repeated report does not move an end.
    pub(crate) fn end(&self) -> Timestamp {
        if !self.is_over() {
            return self.last_seen;
        }
        let reported = self.over_since.expect("a report has said that it is over");
        let stated = self.report.end_second.map(|second| second.saturating_mul(SECOND));
        stated.filter(|stated| reported.saturating_sub(*stated) >= SECOND).unwrap_or(reported)
    }

    /// Returns `true` if its only report is that of its start.
    pub(crate) fn has_just_started(&self) -> bool {
        self.launched_at == Some(self.last_seen) && !self.is_over()
    }
}
