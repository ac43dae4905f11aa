//! Gives each [execution](Executions) of a run its own status, and finds the one that decides the status of the run.
//!
//! Reports give most statuses. An execution is diagnosed on its own lines only if those can change its status, because they have an
//! error or a NaN or their steps have stopped, or if its cause is wanted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skald_analysis::Selection;
use skald_analysis::memory::Reservation;
use skald_diagnosis::{
    Execution, ExecutionId, ExecutionSummary, Executions, MIN_HANG_TIME, RETRY_GRACE, Rfc3339, Status,
    Verdict, Window,
};
use skald_formats::state_report::COMMAND_LABEL;
use skald_model::time::TimestampExt as _;
use skald_model::{Matcher, Result, TimeRange, Timestamp};
use skald_patterns::Extent;

use crate::candidate::{add_matcher, is_reports};
use crate::description::Description;
use crate::reader::Depth;
use crate::scope::Diagnoser;

/// How many executions of a run a list diagnoses and shows.
const MAX_LISTED: usize = 20;
/// How many a run's page, or one examination by the monitor, diagnoses.
const MAX_DIAGNOSED: usize = 100;
/// How many a run's page shows.
const MAX_SHOWN: usize = 1000;

/// What the monitor knows of the executions of a run.
#[derive(Clone, Debug, Default)]
pub struct Known {
    /// The statuses of those that have got no entry since they were diagnosed, with the [times](Execution::times) that they had then.
    pub statuses: BTreeMap<ExecutionId, (TimeRange, Status)>,
    /// The [names](ExecutionId::name) of those with an open incident, which only their lines can resolve.
    pub open: BTreeSet<u64>,
}

/// The executions of a run, with their statuses.
pub(crate) struct Survey {
    pub(crate) executions: Arc<Executions>,
    pub(crate) statuses: Vec<Status>,
    /// Those that were diagnosed on their own lines.
    pub(crate) descriptions: BTreeMap<usize, Description>,
    /// The one that gives the run its status. `None` if that comes from the lines of a command that has sent no report.
    pub(crate) decisive: Option<usize>,
    /// How many were not diagnosed, although their lines may change their status.
    pub(crate) unread: usize,
    /// See [`Executions::earlier_failures`].
    earlier_failures: BTreeMap<usize, Timestamp>,
    /// See [`Executions::main`].
    main: usize,
    /// Whether lines have the label of their command. If none has, times tell the lines of the commands apart.
    has_labels: bool,
    _memory: Reservation,
}

/// When each command has logged lines of some kind. The empty name stands for the lines without a command.
#[derive(Default)]
struct Marks(BTreeMap<String, Extent>);

impl Survey {
    pub(crate) fn new(diagnoser: &Diagnoser, executions: Arc<Executions>, memory: Reservation) -> Self {
        let mut streams = diagnoser.run.candidate.streams.iter().filter(|labels| !is_reports(labels));
        Self {
            statuses: executions.all().iter().map(Execution::reported_status).collect(),
            main: executions.main(),
            executions,
            descriptions: BTreeMap::new(),
            decisive: None,
            unread: 0,
            earlier_failures: BTreeMap::new(),
            has_labels: streams.any(|labels| labels.get(COMMAND_LABEL).is_some()),
            _memory: memory,
        }
    }

    /// Reads what the statuses need. `whole` is the diagnosis of all lines of the run's newest job.
    pub(crate) async fn read(
        &mut self,
        diagnoser: &Diagnoser,
        whole: &Description,
        depth: Depth,
        known: &Known,
    ) -> Result<()> {
        // The lines of a further command may have arrived before its reports.
        let own = &self.executions.all()[0].report.command_id;
        let mut commands =
            diagnoser.run.candidate.streams.iter().filter_map(|labels| labels.get(COMMAND_LABEL));
        if self.statuses.len() > 1 || commands.any(|id| id != own) {
            self.diagnose_suspects(diagnoser, depth, known).await?;
            self.earlier_failures = self.executions.earlier_failures(&self.statuses);
            self.descriptions.retain(|index, _| !self.earlier_failures.contains_key(index));
            self.decisive = self.worst(&self.verdicts(""));
        }
        match self.decisive {
            Some(index) if !self.descriptions.contains_key(&index) => {
                let description = self.diagnose(diagnoser, index, depth).await?;
                self.descriptions.insert(index, description);
            }
            Some(_) => {}
            None => self.attribute(whole),
        }
        Ok(())
    }

    async fn diagnose_suspects(&mut self, diagnoser: &Diagnoser, depth: Depth, known: &Known) -> Result<()> {
        let executions = self.executions.clone();
        let mut suspects = self.suspects(diagnoser, known).await?;
        suspects.retain(|index| {
            let own = &executions.all()[*index];
            let status =
                known.statuses.get(&own.id).filter(|(times, _)| !own.is_open() && *times == own.times());
            self.statuses[*index] = status.map_or(self.statuses[*index], |(_, status)| *status);
            status.is_none()
        });

        let mut wanted = Vec::from_iter(suspects.iter().copied());
        if depth != Depth::Status {
            let has_failed =
                |index: &usize| self.statuses[*index] == Status::Failed && !self.is_whole(*index);
            wanted.extend((0..self.statuses.len()).filter(has_failed));
        }
        // What runs is diagnosed again each time, and must not keep the others from their turn.
        let is_open = |index: &usize| executions.all()[*index].is_open();
        let open = wanted.iter().filter(|index| is_open(index)).count();
        wanted.sort_by_key(|index| (!is_open(index), !executions.all()[*index].is_current(), *index));
        wanted.truncate(match depth {
            Depth::Status => open + MAX_DIAGNOSED,
            Depth::List => MAX_LISTED,
            Depth::Full => MAX_DIAGNOSED,
        });

        for index in wanted {
            let description = self.diagnose(diagnoser, index, depth).await?;
            // A command whose job has ended is not lost, even if it has never reported its end.
            let is_problem = description.run.is_incident() && description.run.status != Status::Lost;
            if suspects.remove(&index) && (is_problem || is_open(&index)) {
                self.statuses[index] = description.run.status;
            }
            self.descriptions.insert(index, description);
        }
        self.unread = suspects.len();
        Ok(())
    }

    /// Returns the executions whose lines may give them another status than their reports do.
    async fn suspects(&self, diagnoser: &Diagnoser, known: &Known) -> Result<BTreeSet<usize>> {
        let all = self.executions.all();
        let is_unexplained = |index: &usize| {
            matches!(self.statuses[*index], Status::Succeeded | Status::Stopped | Status::Running)
                && !self.is_whole(*index)
        };
        let (open, ended): (Vec<_>, Vec<_>) =
            (0..all.len()).filter(is_unexplained).partition(|index| all[*index].is_open());
        let open = Vec::from_iter(open.into_iter().filter(|index| all[*index].is_command()));
        if open.is_empty() && ended.is_empty() {
            return Ok(BTreeSet::new());
        }

        let lines = &diagnoser.lines;
        let nans = Marks::read(diagnoser, lines, Window::Divergence).await?;
        let errors = Marks::read(diagnoser, lines, Window::Errors).await?;
        let has_incident = |index: usize| known.open.contains(&all[index].id.name());
        let is_marked = |marks: &Marks, index: usize| self.last_mark(marks, index).is_some();
        let mut suspects = BTreeSet::from_iter(
            ended
                .into_iter()
                .filter(|&own| is_marked(&errors, own) || is_marked(&nans, own) || has_incident(own)),
        );

        // A command that has never logged a step may be a helper that has nothing to say.
        let silent_since = diagnoser.now.minus(MIN_HANG_TIME);
        let oldest = open.iter().map(|index| all[*index].first).min().filter(|first| *first < silent_since);
        let steps = match oldest {
            Some(start) => {
                let range = TimeRange::new(start.max(lines.range.start), lines.range.end);
                Marks::read(diagnoser, &Selection { query: lines.query.clone(), range }, Window::Progress)
                    .await?
            }
            None => Marks::default(),
        };
        suspects.extend(open.into_iter().filter(|&own| {
            let is_silent = self.last_mark(&steps, own).is_some_and(|last| last < silent_since);
            is_silent || all[own].last < silent_since || is_marked(&nans, own) || has_incident(own)
        }));
        Ok(suspects)
    }

    /// Returns the time of the last of `marks` that may be in the lines of an execution.
    fn last_mark(&self, marks: &Marks, index: usize) -> Option<Timestamp> {
        let own = &self.executions.all()[index];
        if self.has_label(own) {
            return Some(marks.0.get(&own.report.command_id)?.last);
        }
        let extent = marks.0.get("")?;
        self.executions.line_times(index, false).overlaps(extent.first, extent.last).then_some(extent.last)
    }

    fn has_label(&self, execution: &Execution) -> bool {
        execution.is_command() && self.has_labels
    }

    /// Returns `true` for the platform's newest job, whose diagnosis is that of the run.
    fn is_whole(&self, index: usize) -> bool {
        let own = &self.executions.all()[index];
        !own.is_command() && own.is_current() && index == self.main
    }

    /// Returns the current execution with the worst incident, and among equals the one that has ended first. Returns `None` if that is
    /// the job itself, and all lines of the run may explain it.
    fn worst(&self, verdicts: &[Verdict]) -> Option<usize> {
        let all = self.executions.all();
        let incidents =
            (0..all.len()).filter(|index| all[*index].is_current() && verdicts[*index].problem.is_some());
        let worst =
            incidents.min_by_key(|index| (self.statuses[*index], !self.is_whole(*index), all[*index].last));
        worst.filter(|index| !self.is_whole(*index) || self.earlier_failures.contains_key(index))
    }

    /// Gives the status of the `whole` run to the execution that it is about.
    fn attribute(&mut self, whole: &Description) {
        let main = self.main;
        let is_by_report = self.statuses[main] == whole.run.status;
        self.decisive = if whole.run.is_incident() && !is_by_report && !whole.command.is_empty() {
            self.executions.find_command(&whole.command, whole.cause_time)
        } else {
            Some(main)
        };

        if let Some(index) = self.decisive
            && (whole.run.is_incident() || self.statuses.len() == 1 || self.is_whole(index))
        {
            self.statuses[index] = whole.run.status;
            self.descriptions.remove(&index);
        }
    }

    pub(crate) fn verdicts(&self, run: &str) -> Vec<Verdict> {
        self.executions.verdicts(run, &self.statuses)
    }

    /// Diagnoses one execution as if it were a run of its own.
    pub(crate) async fn diagnose(
        &self,
        diagnoser: &Diagnoser,
        index: usize,
        depth: Depth,
    ) -> Result<Description> {
        let own = &self.executions.all()[index];
        let lines = self.lines(diagnoser, index);
        let examined = diagnoser.examine(lines.clone(), Some(self.executions.own_job(index)), depth).await?;

        let mut named = diagnoser.name();
        named.first = Rfc3339(own.first);
        named.last = Rfc3339(own.last);
        named.query = lines.query;
        named.command_id.clone_from(&own.report.command_id);
        diagnoser.analyzer.compute(move |_| Ok(Description::new(&examined, named))).await
    }

    fn lines(&self, diagnoser: &Diagnoser, index: usize) -> Selection {
        let own = &self.executions.all()[index];
        let Selection { query, range } = &diagnoser.lines;
        let mut range = range.intersect(&self.executions.line_times(index, self.has_label(own)));
        if let Some(failure) = self.earlier_failures.get(&index) {
            range.start = range.start.max(failure.plus(RETRY_GRACE));
        }
        if range.is_empty() {
            range = own.times();
        }
        if self.has_label(own) {
            let matcher = Matcher::equal(COMMAND_LABEL, &own.report.command_id);
            Selection { query: add_matcher(query, &matcher.to_string()), range }
        } else {
            Selection { query: query.clone(), range }
        }
    }

    /// Returns the number of executions that people are shown, or 0 if that is one.
    pub(crate) fn total(&self) -> usize {
        let total = self.executions.all().iter().filter(|own| !own.is_announcement()).count();
        if total > 1 { total } else { 0 }
    }

    /// Returns the executions that people are shown. `whole` describes the one that decides, unless that has a description of its own.
    pub(crate) fn summaries(
        &self,
        diagnoser: &Diagnoser,
        whole: &Description,
        depth: Depth,
    ) -> Vec<ExecutionSummary> {
        let all = self.executions.all();
        let mut shown = Vec::from_iter((0..all.len()).filter(|index| !all[*index].is_announcement()));
        // The first problems and the last starts.
        shown.sort_by_key(|&index| {
            let is_plain = !self.statuses[index].is_incident();
            (Some(index) != self.decisive, is_plain, if is_plain { all.len() - index } else { index })
        });
        shown.truncate(match depth {
            _ if self.total() == 0 => 0,
            Depth::Status => 0,
            Depth::List => MAX_LISTED,
            Depth::Full => MAX_SHOWN,
        });
        shown.sort_unstable();

        let summarize = |index: usize| {
            let own = &all[index];
            let status = self.statuses[index];
            let description =
                self.descriptions.get(&index).or((Some(index) == self.decisive).then_some(whole));
            let run = description.map(|description| &description.run).filter(|run| !run.signature.is_empty());
            ExecutionSummary {
                id: own.id,
                name: own.report.name.clone(),
                job: own.report.id.clone(),
                command_id: own.report.command_id.clone(),
                attempt: own.report.attempt,
                status,
                cause: run.map_or_default(|run| run.cause.clone()),
                category: run.and_then(|run| run.category),
                exit_code: own.report.exit_code,
                is_retried: own.latest_retry.is_some(),
                first: Rfc3339(own.first),
                last: Rfc3339(own.last),
                query: self.lines(diagnoser, index).query,
            }
        };
        shown.into_iter().map(summarize).collect()
    }
}

impl Marks {
    async fn read(diagnoser: &Diagnoser, lines: &Selection, window: Window) -> Result<Self> {
        let marked = lines.with_stages(&window.filter());
        let groups = diagnoser.analyzer.count_by(&marked, [COMMAND_LABEL].into()).await?.groups;
        let extents = groups.into_iter().map(|(labels, summary)| {
            (labels.get(COMMAND_LABEL).unwrap_or_default().to_owned(), summary.extent)
        });
        Ok(Self(extents.collect()))
    }
}
