//! Decides whether a run has ended, and which kind of event leads from its recorded state to its present one.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_diagnosis::{ExecutionId, Platform, Rfc3339, Run, Status, Usage};
use skald_formats::state_report;
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_runs::events::{EventKind, RunEvent};
use skald_runs::watch::Examination;
use xxhash_rust::xxh3::xxh3_64;

/// A run that neither logs nor is mentioned by a scheduler for this long has ended, even if it seemed to hang.
const MAX_ABSENCE: Duration = Duration::from_hours(1);
/// The same for a run whose loss has diverged.
const MAX_ABSENCE_AFTER_DIVERGENCE: Duration = Duration::from_mins(5);
/// Another cause in lines that come later than this is that of another program with the same ID.
const MAX_SHUTDOWN_TIME: Duration = Duration::from_mins(5);

/// The state of a run, without its details.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Phase {
    pub(crate) status: Status,
    pub(crate) has_ended: bool,
    /// Whether it waits for a person.
    #[serde(default)]
    pub(crate) needs_action: bool,
}

/// What of a run is compared to find a change. It has no text of any line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) phase: Phase,
    restarts: usize,
    own_restarts: usize,
    failed_nodes: usize,
    has_cause: bool,
    last: Timestamp,
    /// Hashes of its signature, of the details for which an end is revised, and of its platform's ID.
    signature: u64,
    details: u64,
    job: Option<u64>,
}

/// When an event is dated, and whether it is news.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    pub(crate) time: Timestamp,
    pub(crate) is_history: bool,
    pub(crate) is_late: bool,
}

/// An event that gives the state of a whole run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Milestone {
    pub(crate) state: State,
    pub(crate) stamp: Stamp,
    pub(crate) execution: Option<ExecutionId>,
}

impl Phase {
    const START: Self = Self { status: Status::Running, has_ended: false, needs_action: false };

    pub(crate) fn new(examination: &Examination, now: Timestamp) -> Self {
        let run = &examination.description.run;
        let is_scheduled = run.platform.as_ref().map(|platform| !platform.state.is_final());
        let absence = now.since(run.last.0.max(examination.observed.unwrap_or(Timestamp::MIN)));
        let is_gone = absence > MAX_ABSENCE;

        let has_ended = match run.status {
            Status::Failed | Status::Cancelled | Status::Stopped | Status::Unknown => true,
            // A script may go on to its next program.
            Status::Succeeded => is_scheduled != Some(true) || is_gone,
            Status::Diverged if is_scheduled.is_none() => absence > MAX_ABSENCE_AFTER_DIVERGENCE,
            Status::Diverged | Status::Stalled | Status::Lost => is_scheduled == Some(false) || is_gone,
            Status::Waiting | Status::Retrying => false,
            Status::Running => is_scheduled == Some(false) || (is_gone && run.usage.is_allocated()),
        };

        let status = match run.status {
            Status::Succeeded if !has_ended => Status::Running,
            Status::Running if has_ended => Status::Stopped,
            status => status,
        };
        Self { status, has_ended, needs_action: needs_action(run) }
    }

    /// Returns the kind of the event with which a run enters it.
    pub(crate) fn event_kind(self) -> EventKind {
        match self.status {
            _ if self.has_ended => EventKind::Ended,
            Status::Stalled | Status::Lost => EventKind::Stalled,
            Status::Diverged => EventKind::Diverged,
            Status::Waiting | Status::Retrying => EventKind::Waiting,
            _ => EventKind::Resumed,
        }
    }
}

impl State {
    pub(crate) fn new(run: &Run, phase: Phase) -> Self {
        let details = format!("{:?}", (run.category, &run.signature, &run.node, &run.usage.job_state));
        Self {
            phase,
            restarts: run.restarts,
            own_restarts: run.own_restarts(),
            failed_nodes: run.usage.failed_nodes.len(),
            has_cause: !run.cause.is_empty(),
            last: run.last.0,
            signature: xxh3_64(run.signature.as_bytes()),
            details: xxh3_64(details.as_bytes()),
            job: run.platform.as_ref().map(|platform| xxh3_64(platform.id.as_bytes())),
        }
    }

    /// Returns the kind of the event that leads to this state from the `previous` one, or from the start of the run.
    pub(crate) fn change_from(&self, previous: Option<&Self>) -> Option<EventKind> {
        // A platform may give the name of an earlier job to a new one.
        if previous.and_then(|previous| previous.job).zip(self.job).is_some_and(|(old, new)| old != new) {
            return self.change_from(None).or(Some(EventKind::Started));
        }

        let has_lost_node = self.failed_nodes > previous.map_or(0, |previous| previous.failed_nodes);
        if previous.map_or(Phase::START, |previous| previous.phase) != self.phase {
            let is_interrupted = has_lost_node && self.phase.status == Status::Retrying;
            return Some(if is_interrupted { EventKind::Interrupted } else { self.phase.event_kind() });
        }

        if !self.phase.has_ended {
            let was_retried =
                self.own_restarts > previous.map_or(0, |previous| previous.own_restarts) && self.has_cause;
            return (has_lost_node || was_retried).then_some(EventKind::Interrupted);
        }

        let previous = previous?;
        let has_restarted = self.restarts > previous.restarts && self.last > previous.last;
        let has_new_cause =
            self.signature != previous.signature && self.last.since(previous.last) > MAX_SHUTDOWN_TIME;
        if has_restarted || has_new_cause {
            Some(EventKind::Ended)
        } else {
            (self.details != previous.details).then_some(EventKind::Revised)
        }
    }
}

impl Stamp {
    pub(crate) fn from_event(event: &RunEvent) -> Self {
        Self { time: event.time, is_history: event.is_history, is_late: event.is_late }
    }
}

impl Milestone {
    pub(crate) fn from_event(event: &RunEvent) -> Self {
        let run = &event.run;
        let phase =
            Phase { status: run.status, has_ended: event.kind.is_final(), needs_action: needs_action(run) };
        Self { state: State::new(run, phase), stamp: Stamp::from_event(event), execution: event.execution }
    }
}

fn needs_action(run: &Run) -> bool {
    run.status == Status::Waiting && run.is_incident()
}

/// Returns what is true of `run` from its first line on.
pub(crate) fn at_start(run: &Run) -> Run {
    let Usage { owner, account, job_name, gpus, .. } = run.usage.clone();
    Run {
        id: run.id.clone(),
        by: run.by.clone(),
        service: run.service.clone(),
        status: if run.status == Status::Waiting { Status::Waiting } else { Status::Running },
        platform: run.platform.as_ref().map(|platform| Platform {
            name: platform.name.clone(),
            id: platform.id.clone(),
            state: if run.status == Status::Waiting { platform.state } else { state_report::State::Running },
            ..Platform::default()
        }),
        nodes: run.nodes.clone(),
        first: run.first,
        last: Rfc3339(run.first.0),
        usage: Usage { owner, account, job_name, gpus, ..Usage::default() },
        files: run.files.clone(),
        query: run.query.clone(),
        context_query: run.context_query.clone(),
        ..Run::default()
    }
}
