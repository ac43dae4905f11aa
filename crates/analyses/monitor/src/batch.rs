//! Makes the events of one examination, and the record that holds once they are stored. It does no I/O.
//!
//! The execution that decides the status of a run shares its events with the run. Every other gets *aside* events, and only for an
//! incident and its correction.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_diagnosis::{CRASH_LOOP, IncidentId, IncidentKind, Problem, Run, Status, Verdict};
use skald_model::Timestamp;
use skald_model::time::{SECOND, TimestampExt as _, epoch_day};
use skald_runs::events::{EventKind, RunEvent, STATUS_INTERVAL};
use skald_runs::watch::{Description, Examination};

use crate::Novelty;
use crate::incidents::{Cause, Matching, Stage};
use crate::lifecycle::{self, Milestone, Phase, Stamp, State};
use crate::record::Record;

/// A run that keeps crashing and restarting is another incident after this time.
const RECURRENCE: Duration = Duration::from_mins(15);

/// The events that an examination calls for.
pub(crate) struct Batch<'a> {
    examination: &'a Examination,
    pub(crate) record: Record,
    pub(crate) drafts: Vec<Draft>,
    matching: Matching,
    /// The state before the batch.
    previous: Option<State>,
    now: Timestamp,
}

/// An event, and its run for readers who may not see the kernel logs.
pub(crate) struct Draft {
    pub(crate) event: RunEvent,
    pub(crate) without_kernel: Option<Run>,
    /// Whether it is the first event of a failure that is news.
    pub(crate) is_new_failure: bool,
}

/// What the problem of an execution lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// It has had no event.
    Event,
    /// Its event has been erased, or has yet to resolve an incident that it supersedes.
    Rewrite,
    /// Its cause may have arrived.
    Review,
}

/// What an event does for its incident.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Opens,
    Explains,
    Restores,
    Mentions,
}

impl<'a> Batch<'a> {
    pub(crate) fn new(examination: &'a Examination, mut record: Record, now: Timestamp) -> Self {
        record.has_open_executions = examination.has_open_executions;
        Self {
            matching: record.incidents.find(&examination.verdicts),
            previous: record.latest.map(|latest| latest.state),
            drafts: Vec::new(),
            examination,
            record,
            now,
        }
    }

    /// Returns what the execution with the verdict at `index` lacks, if it has a problem.
    pub(crate) fn need(&self, index: usize) -> Option<Need> {
        let verdict = &self.examination.verdicts[index];
        verdict.problem?;
        let Some(position) = self.matching.incidents[index] else { return Some(Need::Event) };

        let recorded = &self.record.incidents.0[position];
        if recorded.is_erased || !self.superseded(index).is_empty() {
            Some(Need::Rewrite)
        } else {
            let is_own = self.matching.verdicts[position] == Some(index);
            (is_own && recorded.awaits_cause() && !self.record.is_reviewed(verdict)).then_some(Need::Review)
        }
    }

    /// Adds the event that the problem of an execution other than the decisive one lacks, if any.
    pub(crate) fn add_problem(&mut self, index: usize, description: &Description, novelty: Novelty) {
        let verdict = &self.examination.verdicts[index];
        let Some(problem) = verdict.problem else { return };
        let stamp = self.stamp(novelty, verdict.times.end - 1);
        let (position, role) = self.account_for(index, problem, description, stamp);
        if role == Role::Mentions && self.superseded(index).is_empty() {
            return;
        }

        let has_ended = description.run.platform.as_ref().is_some_and(|platform| platform.state.is_final());
        let phase = Phase { status: verdict.status, has_ended, needs_action: false };
        let recorded = self.record.incidents.0[position];
        let (kind, stamp) = match role {
            Role::Opens | Role::Restores => (phase.event_kind(), recorded.stamp),
            Role::Explains | Role::Mentions => (EventKind::Revised, stamp),
        };
        let mut draft = self.draft(kind, verdict, description, verdict.status, stamp);
        draft.event.incident = Some(recorded.to_incident(role != Role::Mentions));
        draft.event.is_aside = true;
        self.supersede(&mut draft.event, index);
        draft.is_new_failure =
            role == Role::Opens && problem.kind == IncidentKind::Failed && novelty == Novelty::News;
        self.push(draft, novelty);
    }

    /// Brings the record of `problem` up to date, and returns its position. A new message gets `stamp`.
    fn account_for(
        &mut self,
        index: usize,
        mut problem: Problem,
        description: &Description,
        stamp: Stamp,
    ) -> (usize, Role) {
        let verdicts = &self.examination.verdicts;
        let cause = Cause::new(&description.run, self.examination.entries);
        if let Some(position) = self.matching.incidents[index] {
            let recorded = &mut self.record.incidents.0[position];
            let is_own = self.matching.verdicts[position] == Some(index);
            let may_explain = (is_own || (problem.is_shared && recorded.lacks_cause()))
                && !stamp.is_history
                && !description.is_provisional();
            if may_explain && recorded.has_new_cause(&verdicts[index], cause) {
                recorded.explain(&verdicts[index], cause, stamp);
                return (position, Role::Explains);
            }
            if recorded.is_erased {
                recorded.restore(cause);
                return (position, Role::Restores);
            }
            return (position, Role::Mentions);
        }

        let run = &description.run;
        if run.is_lost_with_node() {
            // The signature has the node's label, and nothing else.
            problem.id = IncidentId::new(&run.signature, problem.kind, 0, epoch_day(run.last.0).into());
        }
        let position =
            self.record.incidents.open(&verdicts[index], problem, cause, description.cause_time, stamp);
        self.matching.push(index);
        self.matching.incidents[index] = Some(position);
        if problem.is_shared {
            for (verdict, incident) in verdicts.iter().zip(&mut self.matching.incidents) {
                *incident = incident.or((verdict.problem == Some(problem)).then_some(position));
            }
        }
        (position, Role::Opens)
    }

    /// Returns the open incidents that are over, by the verdict on the execution that shows it. The run is in `phase`.
    pub(crate) fn corrections(&mut self, phase: Phase, novelty: Novelty) -> BTreeMap<usize, Vec<usize>> {
        let Examination { verdicts, decisive, .. } = self.examination;
        let run_goes_on = matches!(phase.status, Status::Running | Status::Succeeded);

        let mut corrections = BTreeMap::<_, Vec<_>>::new();
        for (position, recorded) in self.record.incidents.0.iter_mut().enumerate() {
            if !recorded.is_open() {
                continue;
            }
            let own = self.matching.verdicts[position].or(recorded.is_inferred().then_some(*decisive));
            let Some(own) = own else { continue };
            let latest = verdicts[own].latest_retry.unwrap_or(own);
            let status = if latest == *decisive { phase.status } else { verdicts[latest].status };
            // While a command decides, the job around it has only the status of its reports.
            let is_unknown = latest != *decisive && self.examination.job == Some(latest) && latest == own;
            if is_unknown || verdicts[latest].problem.is_some() || !recorded.is_over(&verdicts[own], status) {
                continue;
            }

            if novelty == Novelty::History && latest == own && recorded.stage == Stage::Open {
                recorded.stage = Stage::Dropped;
            } else {
                corrections.entry(if run_goes_on { *decisive } else { latest }).or_default().push(position);
            }
        }
        corrections
    }

    /// Adds the event which says that the `incidents` are over, by an execution other than the decisive one.
    pub(crate) fn add_correction(
        &mut self,
        index: usize,
        incidents: &[usize],
        description: &Description,
        novelty: Novelty,
    ) {
        let verdict = &self.examination.verdicts[index];
        let has_ended = !matches!(verdict.status, Status::Waiting | Status::Running | Status::Retrying);
        let kind = Phase { status: verdict.status, has_ended, needs_action: false }.event_kind();
        let stamp = self.stamp(novelty, verdict.times.end - 1);

        let mut draft = self.draft(kind, verdict, description, verdict.status, stamp);
        draft.event.is_aside = true;
        self.correct(&mut draft.event, incidents);
        self.push(draft, novelty);
    }

    fn correct(&mut self, event: &mut RunEvent, incidents: &[usize]) {
        for position in incidents {
            let recorded = &mut self.record.incidents.0[*position];
            recorded.stage = Stage::Corrected;
            event.resolves.push(recorded.id);
            event.corrects = event.corrects.into_iter().chain([recorded.kind.status()]).min();
        }
    }

    /// Returns the positions of the open incidents whose place that of the execution at `index` has taken.
    fn superseded(&self, index: usize) -> Vec<usize> {
        let Some(own) = self.matching.incidents[index] else { return Vec::new() };
        let incidents = &self.record.incidents.0;
        // The incident of a crash loop may be about another of its launches.
        let verdicts = BTreeSet::from_iter(self.matching.verdicts[own].into_iter().chain([index]));
        let others = verdicts.iter().filter_map(|index| self.matching.about.get(index)).flatten().copied();
        let withdrawn = self.matching.withdrawn.get(&index).into_iter().flatten().copied();
        let withdrawn = withdrawn.filter(|other| *other != own && incidents[*other].is_open());
        others.filter(|other| incidents[*other].yields_to(&incidents[own])).chain(withdrawn).collect()
    }

    /// Has `event` resolve them. The message of their successor is their correction.
    fn supersede(&mut self, event: &mut RunEvent, index: usize) {
        for position in self.superseded(index) {
            let recorded = &mut self.record.incidents.0[position];
            recorded.stage = Stage::Corrected;
            event.resolves.push(recorded.id);
        }
    }

    /// Adds what the events of the whole run lack, which is in `phase`. The `resolved` incidents are over.
    pub(crate) fn add_state(&mut self, phase: Phase, resolved: &[usize], novelty: Novelty) {
        let Examination { description, verdicts, decisive, locator, .. } = self.examination;
        let verdict = &verdicts[*decisive];
        let state = State::new(&description.run, phase);
        let change = state.change_from(self.previous.as_ref());
        self.start(novelty);

        // An erased event keeps its time, so that no rule takes it for news.
        let erased = self.record.erased.take().filter(|erased| erased.state.phase == phase);
        let new_stamp = self.stamp(novelty, locator.last);
        let problem = self.decisive_problem(if erased.is_some() { None } else { change });
        let incident = problem.map(|problem| self.account_for(*decisive, problem, description, new_stamp));
        let role = incident.map(|(_, role)| role);

        // While a reported incident decides the status, the launches around it end nothing.
        let is_same = self.examination.is_reported
            && matches!(role, Some(Role::Mentions | Role::Explains))
            && self.previous.is_some_and(|previous| previous.phase == phase);
        let is_loop = problem.is_some_and(|problem| problem.is_shared);
        let is_noise = is_same && (is_loop || change == Some(phase.event_kind()));
        let kind = match (role, if is_noise { None } else { change }) {
            (Some(Role::Opens), Some(EventKind::Interrupted)) => EventKind::Interrupted,
            (Some(Role::Opens | Role::Restores), _) => phase.event_kind(),
            // The incident has had an event of that kind, and only the run is new to this state.
            (Some(Role::Mentions), Some(EventKind::Diverged | EventKind::Stalled)) if erased.is_none() => {
                EventKind::Resumed
            }
            (_, Some(kind)) => kind,
            (Some(Role::Explains), None) => EventKind::Revised,
            (Some(Role::Mentions), None) if !self.superseded(*decisive).is_empty() => EventKind::Revised,
            (_, None) if !resolved.is_empty() && phase.has_ended => EventKind::Revised,
            (_, None) if !resolved.is_empty() => phase.event_kind(),
            (_, None) => return self.keep_fresh(phase),
        };
        let is_message = matches!(role, Some(Role::Opens | Role::Explains));
        let mut stamp = match erased {
            Some(erased) if !is_message => erased.stamp,
            _ => new_stamp,
        };
        stamp.time = stamp.time.max(self.after_latest());

        let mut draft = self.draft(kind, verdict, description, phase.status, stamp);
        let earlier = if kind == EventKind::Ended { erased } else { erased.or(self.record.latest) };
        if !self.examination.is_reported && phase.has_ended {
            // Each end of an inferred run is that of another launch.
            let own = verdict.execution.relaunched(locator.last.div_euclid(SECOND));
            draft.event.execution = earlier.and_then(|earlier| earlier.execution).or(Some(own));
        }
        draft.event.incident = incident
            .map(|(position, role)| self.record.incidents.0[position].to_incident(role != Role::Mentions));
        draft.is_new_failure =
            role == Some(Role::Opens) && phase.status == Status::Failed && novelty == Novelty::News;
        self.correct(&mut draft.event, resolved);
        if problem.is_some() {
            self.supersede(&mut draft.event, *decisive);
        }

        // A monitor that was late must still write the event of a hang that is over.
        let is_hang = matches!(phase.status, Status::Stalled | Status::Lost);
        if kind == EventKind::Ended && is_hang && role == Some(Role::Opens) && novelty == Novelty::News {
            let event = RunEvent { kind: EventKind::Stalled, ..draft.event.clone() };
            self.push(
                Draft { event, without_kernel: draft.without_kernel.clone(), is_new_failure: false },
                novelty,
            );
            draft.event.time += 1;
        }
        self.push(draft, novelty);
        self.keep_fresh(phase);
    }

    /// Returns the problem of the execution that decides the status of the run, whose state has had this `change`.
    fn decisive_problem(&mut self, change: Option<EventKind>) -> Option<Problem> {
        let Examination { description, verdicts, decisive, locator, .. } = self.examination;
        let verdict = &verdicts[*decisive];
        let run = &description.run;

        // The retries of commands have their own rule.
        let keeps_crashing = run.own_restarts().saturating_sub(self.examination.retries) >= CRASH_LOOP;
        if verdict.problem.is_none() && change == Some(EventKind::Interrupted) && keeps_crashing {
            let kind = IncidentKind::Crashing;
            let incidents = &self.record.incidents.0;
            let last = incidents.iter().rposition(|own| own.kind == kind && own.is_open());
            self.matching.incidents[*decisive] =
                last.filter(|last| self.now.since(incidents[*last].stamp.time) <= RECURRENCE);
            let name = format!("{}={}", locator.key.by, locator.key.run);
            let id = IncidentId::new(&name, kind, verdict.execution.name(), epoch_day(locator.first).into());
            return Some(Problem { id, kind, is_shared: false });
        }

        // Without reports, only a second end shows that the program has run again.
        let has_ended_again =
            change == Some(EventKind::Ended) && self.previous.is_some_and(|state| state.phase.has_ended);
        if has_ended_again && !self.examination.is_reported {
            self.matching.incidents[*decisive].take_if(|position| {
                let recorded = &self.record.incidents.0[*position];
                recorded.differs_from(description) || recorded.precedes(description.cause_time)
            });
        }
        verdict.problem
    }

    /// Repeats the state of an unfinished run that has had no event for [`STATUS_INTERVAL`].
    fn keep_fresh(&mut self, phase: Phase) {
        let Examination { description, verdicts, decisive, locator, .. } = self.examination;
        let is_stale = |latest: Milestone| self.now.since(latest.stamp.time) >= STATUS_INTERVAL;
        if !phase.has_ended && self.record.latest.is_some_and(is_stale) {
            let stamp = self.stamp(Novelty::News, locator.last);
            let mut draft =
                self.draft(EventKind::Ongoing, &verdicts[*decisive], description, phase.status, stamp);
            let recorded =
                self.matching.incidents[*decisive].map(|position| self.record.incidents.0[position]);
            if verdicts[*decisive].problem.is_some() {
                draft.event.incident = recorded.map(|own| own.to_incident(false));
            }
            self.push(draft, Novelty::News);
        }
    }

    /// Adds the first event of the run, unless it has one.
    fn start(&mut self, novelty: Novelty) {
        let Examination { description, verdicts, locator, .. } = self.examination;
        if self.record.latest.is_none() {
            let run = lifecycle::at_start(&description.run);
            let stamp = Stamp { time: locator.first, ..self.stamp(novelty, locator.first) };
            let mut draft = self.draft(EventKind::Started, &verdicts[0], description, run.status, stamp);
            draft.event.run = run;
            draft.without_kernel = None;
            self.record.latest = Some(Milestone::from_event(&draft.event));
            self.drafts.push(draft);
        }
    }

    /// News are dated now. Other events get the time of their `last` entry, so that no rule takes them for news.
    fn stamp(&self, novelty: Novelty, last: Timestamp) -> Stamp {
        let after_batch = self.drafts.iter().map(|draft| draft.event.time.saturating_add(1)).max();
        let time = match novelty {
            Novelty::News => {
                after_batch.into_iter().fold(self.now.max(last).max(self.after_latest()), Timestamp::max)
            }
            Novelty::Doubtful | Novelty::History => last,
        };
        Stamp { time, is_history: novelty == Novelty::History, is_late: novelty == Novelty::Doubtful }
    }

    fn after_latest(&self) -> Timestamp {
        self.record.latest.map_or(Timestamp::MIN, |latest| latest.stamp.time.saturating_add(1))
    }

    fn draft(
        &self,
        kind: EventKind,
        verdict: &Verdict,
        description: &Description,
        status: Status,
        stamp: Stamp,
    ) -> Draft {
        let event = RunEvent {
            time: stamp.time,
            kind,
            locator: self.examination.locator.clone(),
            execution: Some(verdict.execution),
            incident: None,
            corrects: None,
            resolves: Vec::new(),
            is_aside: false,
            entries: self.examination.entries,
            is_history: stamp.is_history,
            is_late: stamp.is_late,
            run: Run { status, ..description.run.clone() },
        };
        let without_kernel = description.without_kernel.clone().map(|run| Run { status, ..run });
        Draft { event, without_kernel, is_new_failure: false }
    }

    fn push(&mut self, draft: Draft, novelty: Novelty) {
        self.start(novelty);
        if !draft.event.is_aside {
            self.record.latest = Some(Milestone::from_event(&draft.event));
        }
        self.drafts.push(draft);
    }
}

#[cfg(test)]
mod tests;
