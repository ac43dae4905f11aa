//! The incidents of one run that have got an event, and when each is over. It does no I/O, and holds no text of any line.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_diagnosis::{Confidence, ExecutionId, IncidentId, IncidentKind, Problem, Run, Status, Verdict};
use skald_model::time::TimestampExt as _;
use skald_model::{TimeRange, Timestamp};
use skald_runs::events::{Incident, RunEvent};
use skald_runs::watch::Description;
use xxhash_rust::xxh3::xxh3_64;

use crate::lifecycle::Stamp;

/// A line can have a timestamp this far outside the reported times of its execution.
const MAX_LINE_OFFSET: Duration = Duration::from_secs(5);

/// Oldest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Incidents(pub(crate) Vec<Recorded>);

/// An incident that has got an event.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Recorded {
    pub(crate) id: IncidentId,
    pub(crate) kind: IncidentKind,
    pub(crate) stage: Stage,
    /// That of its first event, or of its follow-up.
    pub(crate) stamp: Stamp,
    /// Whether that event has been erased.
    pub(crate) is_erased: bool,
    execution: ExecutionId,
    /// See [`Verdict::command`].
    command: Option<u64>,
    /// See [`Incident::times`].
    first: Timestamp,
    last: Timestamp,
    opened_at: Timestamp,
    cause: Cause,
    has_follow_up: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    Open,
    /// An event says that the run has gone on, or that another incident has taken its place.
    Corrected,
    /// That event has been erased, perhaps before anybody has read it.
    CorrectionErased,
    /// It is over only because its lines were deleted, which is no news.
    Dropped,
}

/// The cause that was told.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Cause {
    signature: u64,
    /// A hash of the end of its text, with the numbers that a signature leaves out.
    detail: u64,
    confidence: Confidence,
    /// The number of lines and reports that the run had then.
    entries: u64,
}

/// Which verdict each recorded incident is about, and the reverse.
#[derive(Default)]
pub(crate) struct Matching {
    /// By the position of the incident.
    pub(crate) verdicts: Vec<Option<usize>>,
    /// The incident that stands for the problem of each verdict.
    pub(crate) incidents: Vec<Option<usize>>,
    /// The reverse of `verdicts`: all incidents that are about a verdict.
    pub(crate) about: BTreeMap<usize, Vec<usize>>,
    /// The incidents that their executions no longer have, by the verdict on the latest retry, or on the job that has ended them.
    pub(crate) withdrawn: BTreeMap<usize, Vec<usize>>,
}

impl Matching {
    /// Notes that a further incident is about the verdict at `index`.
    pub(crate) fn push(&mut self, index: usize) {
        self.about.entry(index).or_default().push(self.verdicts.len());
        self.verdicts.push(Some(index));
    }
}

impl Incidents {
    /// Pairs the incidents with `verdicts`. IDs alone would not do: an incident may have been told while reports were missing, as that of
    /// the job around a command, or of a run without reports.
    pub(crate) fn find(&self, verdicts: &[Verdict]) -> Matching {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (index, verdict) in verdicts.iter().enumerate() {
            for id in [verdict.execution].into_iter().chain(verdict.alias) {
                by_name.entry(id.name()).or_default().push(index);
            }
        }

        let mut matching = Matching { incidents: vec![None; verdicts.len()], ..Matching::default() };
        for (position, recorded) in self.0.iter().enumerate() {
            let namesakes = by_name.get(&recorded.execution.name()).into_iter().flatten().copied();
            let nearest = recorded.nearest(namesakes, verdicts);
            let own = nearest.map(|index| recorded.bearer(index, verdicts));
            matching.verdicts.push(own);
            // Lines alone can show the problems of several commands.
            if let Some(index) = own.filter(|index| {
                recorded.stands_for(&verdicts[*index])
                    && (!recorded.is_inferred() || recorded.may_share_command(&verdicts[*index]))
            }) && (own == nearest || matching.incidents[index].is_none())
            {
                matching.incidents[index] = Some(position);
            }
        }

        self.share(verdicts, &mut matching);
        self.adopt_inferred(verdicts, &mut matching);
        self.adopt_orphans(verdicts, &mut matching);
        for (position, index) in matching.verdicts.iter().enumerate() {
            let Some(index) = *index else { continue };
            matching.about.entry(index).or_default().push(position);
            if let Some(successor) = verdicts[index].latest_retry.or(verdicts[index].delegate)
                && verdicts[index].problem.is_none_or(|problem| problem.kind != self.0[position].kind)
            {
                matching.withdrawn.entry(successor).or_default().push(position);
            }
        }
        matching
    }

    /// Gives the launches of a crash loop one incident: the last that was told of any of them, or that has its ID.
    fn share(&self, verdicts: &[Verdict], matching: &mut Matching) {
        let shared = |index: usize| verdicts[index].problem.filter(|own| own.is_shared).map(|own| own.id);
        let mut told = Vec::from_iter(
            (0..verdicts.len()).filter_map(|index| shared(index).zip(matching.incidents[index])),
        );
        told.sort_by_key(|(_, position)| *position);
        let mut ids = BTreeMap::from_iter(self.0.iter().zip(0..).map(|(own, position)| (own.id, position)));
        for &(id, position) in &told {
            ids.entry(id).and_modify(|last| *last = position.max(*last)).or_insert(position);
        }

        for (index, incident) in matching.incidents.iter_mut().enumerate() {
            let last = shared(index).and_then(|id| ids.get(&id).copied());
            *incident = last.filter(|last| self.0[*last].stands_for(&verdicts[index])).or(*incident);
        }
        // The others yield to it.
        for (id, position) in told {
            matching.verdicts[position] = matching.verdicts[ids[&id]];
        }
    }

    /// Gives each incident that was inferred from lines to the execution that has logged them, once its reports have arrived.
    fn adopt_inferred(&self, verdicts: &[Verdict], matching: &mut Matching) {
        for (position, recorded) in self.0.iter().enumerate().filter(|(_, recorded)| recorded.is_inferred()) {
            let is_reported = |index: &usize| verdicts[*index].execution != ExecutionId::INFERRED;
            let is_free = |index: &usize| {
                matching.incidents[*index].is_none() && recorded.stands_for(&verdicts[*index])
            };
            let mut authors = (0..verdicts.len())
                .filter(is_reported)
                .filter(|index| recorded.is_logged_by(&verdicts[*index], *index == 0));
            // Only a command is known to be the author even if it has no such problem.
            let author = if recorded.command.is_some() { authors.next_back() } else { authors.find(is_free) };

            let Some(index) = author else { continue };
            if let Some(earlier) = matching.verdicts[position].replace(index) {
                matching.incidents[earlier].take_if(|own| *own == position);
            }
            let index = recorded.bearer(index, verdicts);
            matching.verdicts[position] = Some(index);
            if recorded.stands_for(&verdicts[index]) {
                matching.incidents[index].get_or_insert(position);
            }
        }
    }

    /// Gives an incident whose execution no longer has the problem to the one that has it instead. The lines of a job may turn out to be
    /// copies of a command's, and only lines remain of an execution whose reports are deleted.
    fn adopt_orphans(&self, verdicts: &[Verdict], matching: &mut Matching) {
        let placed = BTreeSet::from_iter(matching.incidents.iter().flatten().copied());
        let orphans = self.0.iter().enumerate().filter(|(position, _)| !placed.contains(position));
        for (position, recorded) in orphans.filter(|(_, recorded)| !recorded.is_inferred()) {
            let own = matching.verdicts[position].map(|index| &verdicts[index]);
            let is_heir = |verdict: &Verdict| match own {
                None => verdict.execution == ExecutionId::INFERRED,
                Some(own) => own.command.is_none() && own.latest_retry.is_none() && verdict.command.is_some(),
            };
            let heir = verdicts.iter().zip(&matching.incidents).position(|(verdict, incident)| {
                incident.is_none()
                    && recorded.stands_for(verdict)
                    && recorded.may_share_command(verdict)
                    && verdict.times.overlaps(recorded.first, recorded.opened_at)
                    && is_heir(verdict)
            });
            if let Some(index) = heir {
                matching.verdicts[position] = Some(index);
                matching.incidents[index] = Some(position);
            }
        }
    }

    /// Records a new incident of the execution of `verdict`, and returns its position.
    pub(crate) fn open(
        &mut self,
        verdict: &Verdict,
        problem: Problem,
        cause: Cause,
        cause_time: Timestamp,
        stamp: Stamp,
    ) -> usize {
        let mut id = problem.id;
        while self.0.iter().any(|earlier| earlier.id == id) {
            id = id.successor();
        }

        let is_inferred = verdict.execution == ExecutionId::INFERRED;
        let times = if is_inferred { TimeRange::inclusive(cause_time, cause_time) } else { verdict.times };
        self.0.push(Recorded {
            id,
            kind: problem.kind,
            stage: Stage::Open,
            stamp,
            is_erased: false,
            execution: verdict.execution,
            command: verdict.command,
            first: times.start,
            last: times.end - 1,
            opened_at: stamp.time,
            cause,
            has_follow_up: false,
        });
        self.0.len() - 1
    }

    /// Returns when the first incident has happened.
    pub(crate) fn first_time(&self) -> Option<Timestamp> {
        self.0.first().map(|recorded| recorded.last)
    }

    /// Returns the names of the executions that have an open incident.
    pub(crate) fn open_executions(&self) -> BTreeSet<u64> {
        self.0
            .iter()
            .filter(|recorded| recorded.is_open())
            .map(|recorded| recorded.execution.name())
            .collect()
    }

    /// Adds what a stored event shows. Events come oldest first.
    pub(crate) fn add_event(&mut self, event: &RunEvent) {
        // The corrections of release 0.4 name no incident.
        let is_corrected = |recorded: &&mut Recorded| {
            event.resolves.contains(&recorded.id) || (event.corrects.is_some() && event.execution.is_none())
        };
        if event.corrects.is_some() || !event.resolves.is_empty() {
            for recorded in self.0.iter_mut().filter(is_corrected) {
                recorded.stage = Stage::Corrected;
            }
        }

        let Some(incident) = event.incident else { return };
        let stored = Recorded::from_event(event, incident);
        match self.0.iter_mut().rfind(|recorded| recorded.id == incident.id) {
            Some(known) if incident.is_follow_up => *known = Recorded { stage: known.stage, ..stored },
            // Release 0.4 gave a recurrence the same ID.
            Some(known) if event.execution.is_none() => known.stage = Stage::Open,
            Some(_) => {}
            None => self.0.push(stored),
        }
    }

    /// Replaces what is remembered by what the `stored` events show, and notes which events have been erased.
    pub(crate) fn compare_with(&mut self, stored: Self) {
        let mut stored = BTreeMap::from_iter(stored.0.into_iter().map(|recorded| (recorded.id, recorded)));
        for known in &mut self.0 {
            let found = stored.remove(&known.id);
            let is_corrected = found.is_some_and(|found| found.stage == Stage::Corrected);
            known.stage = match known.stage {
                _ if is_corrected => Stage::Corrected,
                Stage::Corrected => Stage::CorrectionErased,
                stage => stage,
            };
            known.is_erased = found.is_none_or(|found| known.has_follow_up && !found.has_follow_up);
            if let Some(found) = found.filter(|found| found.has_follow_up) {
                *known = Recorded { stage: known.stage, ..found };
            }
        }
        self.0.extend(stored.into_values());
        self.0.sort_by_key(|recorded| recorded.opened_at);
    }
}

impl Recorded {
    fn from_event(event: &RunEvent, incident: Incident) -> Self {
        Self {
            id: incident.id,
            kind: IncidentKind::new(event.run.status, true).unwrap_or(IncidentKind::Crashing),
            stage: Stage::Open,
            stamp: Stamp::from_event(event),
            is_erased: false,
            execution: event.execution.map_or(ExecutionId::INFERRED, ExecutionId::first_launch),
            command: Verdict::hash_command(&event.run.command_id),
            first: incident.times.start,
            last: incident.times.end - 1,
            opened_at: incident.opened_at,
            cause: Cause::new(&event.run, event.entries),
            // What release 0.4 has told is not told again with a better cause.
            has_follow_up: incident.is_follow_up || event.execution.is_none(),
        }
    }

    /// Returns that of the launches with the name of its execution which it is about.
    fn nearest(&self, namesakes: impl Iterator<Item = usize>, verdicts: &[Verdict]) -> Option<usize> {
        let overlap = |index: &usize| {
            let times = verdicts[*index].times;
            (times.end - 1).min(self.last).saturating_sub(times.start.max(self.first))
        };
        let nearest = namesakes.max_by_key(overlap)?;
        // The times of a launch grow as its reports arrive, and those of an inferred run shrink as its lines are deleted.
        // An earlier copy of its final report moves its end back.
        let own = &verdicts[nearest];
        let is_same = self.execution == ExecutionId::INFERRED
            || (own.times.start..=own.observed).contains(&self.last)
            || overlap(&nearest) >= -(MAX_LINE_OFFSET.as_nanos() as i64);
        is_same.then_some(nearest)
    }

    /// Returns the verdict that stands for it, given the `index` of that on its execution.
    fn bearer(&self, index: usize, verdicts: &[Verdict]) -> usize {
        let has_it = |delegate: &usize| verdicts[*delegate].problem.is_some_and(|own| own.kind == self.kind);
        let delegate = verdicts[index].delegate;
        delegate.filter(|delegate| self.kind == IncidentKind::Failed || has_it(delegate)).unwrap_or(index)
    }

    /// Returns `true` if its cause may be a line of the execution of `verdict`. No execution precedes the one that `is_first`.
    fn is_logged_by(&self, verdict: &Verdict, is_first: bool) -> bool {
        let start = if is_first { Timestamp::MIN } else { verdict.times.start.minus(MAX_LINE_OFFSET) };
        // The label of a command outweighs its end, whose report may be missing.
        let may_go_on = verdict.is_open || self.command.is_some();
        let end = if may_go_on { Timestamp::MAX } else { verdict.times.end.plus(MAX_LINE_OFFSET) };
        (self.command.is_none() || self.command == verdict.command)
            && TimeRange::new(start, end).overlaps(self.first, self.last)
    }

    fn may_share_command(&self, verdict: &Verdict) -> bool {
        self.command.zip(verdict.command).is_none_or(|(own, other)| own == other)
    }

    /// Returns `true` if it is the incident of the problem in `verdict`. One that is over can happen again, unless it was a retry that
    /// has ended it.
    fn stands_for(&self, verdict: &Verdict) -> bool {
        verdict.problem.is_some_and(|problem| {
            problem.kind == self.kind && (self.stage == Stage::Open || verdict.latest_retry.is_some())
        })
    }

    /// Returns `true` unless a stored event says that it is over.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Open | Stage::CorrectionErased)
    }

    pub(crate) fn is_inferred(&self) -> bool {
        self.execution == ExecutionId::INFERRED
    }

    /// Returns `true` if no line has explained it.
    pub(crate) fn lacks_cause(&self) -> bool {
        self.cause.confidence == Confidence::Low
    }

    /// Returns `true` if it can still get a follow-up.
    pub(crate) fn awaits_cause(&self) -> bool {
        self.kind == IncidentKind::Failed && self.stage == Stage::Open && !self.has_follow_up
    }

    /// Returns `true` if `description` has another cause than the one that was told.
    pub(crate) fn differs_from(&self, description: &Description) -> bool {
        Cause::new(&description.run, 0).signature != self.cause.signature
    }

    /// Returns `true` if entries have arrived that give it a better `cause`, which is that of the execution of `verdict`.
    pub(crate) fn has_new_cause(&self, verdict: &Verdict, cause: Cause) -> bool {
        let has_moved = verdict.execution.name() != self.execution.name();
        let differs =
            cause.signature != self.cause.signature || (has_moved && cause.detail != self.cause.detail);
        let is_better = cause.entries > self.cause.entries
            || (cause.entries == self.cause.entries && cause.confidence > self.cause.confidence);
        // A line that moves up when the cause is deleted is no news.
        let is_explained = self.lacks_cause() || (is_better && !self.is_erased);
        self.awaits_cause() && differs && cause.confidence > Confidence::Low && is_explained
    }

    /// Returns `true` if the incident `other` of the same execution takes its place: a failure ends a hang, a silence or a failure has
    /// turned out to be another problem, or two that were told of different executions have turned out to be one.
    pub(crate) fn yields_to(&self, other: &Self) -> bool {
        let is_disproved = match self.kind {
            IncidentKind::Failed | IncidentKind::Lost => true,
            IncidentKind::Stalled if other.kind == IncidentKind::Diverged => true,
            _ => other.kind == IncidentKind::Failed,
        };
        self.is_open()
            && is_disproved
            && (self.kind != other.kind || self.execution.name() != other.execution.name())
    }

    /// Records its follow-up, which says that it is about the execution of `verdict`.
    pub(crate) fn explain(&mut self, verdict: &Verdict, cause: Cause, stamp: Stamp) {
        self.restore(cause);
        self.has_follow_up = true;
        self.stamp = stamp;
        if verdict.execution != ExecutionId::INFERRED {
            self.execution = verdict.execution;
            self.command = verdict.command;
            self.first = verdict.times.start;
            self.last = verdict.times.end - 1;
        }
    }

    /// Records that its erased event is written again, with the `cause` that remains.
    pub(crate) fn restore(&mut self, cause: Cause) {
        self.cause = cause;
        self.is_erased = false;
    }

    /// Returns `true` if it is over, given the verdict on its `own` execution and the `status` of the latest start of that.
    pub(crate) fn is_over(&self, own: &Verdict, status: Status) -> bool {
        let is_withdrawn = own.problem.is_none();
        match (self.kind, status) {
            (_, Status::Succeeded) => true,
            (IncidentKind::Crashing, _) => false,
            (_, Status::Running) => true,
            (_, Status::Stopped)
            | (IncidentKind::Failed, Status::Waiting | Status::Retrying | Status::Cancelled)
            | (IncidentKind::Lost, Status::Waiting | Status::Retrying) => is_withdrawn,
            _ => false,
        }
    }

    /// Returns `true` if its cause was logged, and its execution had ended, clearly before `time`.
    pub(crate) fn precedes(&self, time: Timestamp) -> bool {
        time.since(self.last) > MAX_LINE_OFFSET
    }

    /// Returns what an event says of it. That `is_message` if it is the first event or the follow-up.
    pub(crate) fn to_incident(self, is_message: bool) -> Incident {
        Incident {
            id: self.id,
            opened_at: self.opened_at,
            is_follow_up: is_message && self.has_follow_up,
            times: TimeRange::inclusive(self.first, self.last),
        }
    }
}

impl Cause {
    pub(crate) fn new(run: &Run, entries: u64) -> Self {
        Self {
            signature: xxh3_64(run.signature.as_bytes()),
            detail: xxh3_64(run.cause.rsplit(": ").next().unwrap_or_default().as_bytes()),
            confidence: run.confidence.unwrap_or(Confidence::Low),
            entries,
        }
    }
}
