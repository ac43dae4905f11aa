//! Decides whether a run has ended, and which events lead from its recorded state to its present one.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_diagnosis::{Platform, Rfc3339, Run, Status, Usage};
use skald_formats::state_report;
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_runs::Locator;
use skald_runs::events::{EventKind, RunEvent};
use skald_runs::watch::Examination;

use crate::Novelty;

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

/// A run in a phase.
#[derive(Clone, Copy)]
pub(crate) struct State<'a> {
    pub(crate) run: &'a Run,
    pub(crate) phase: Phase,
}

impl Phase {
    pub(crate) fn new(examination: &Examination, now: Timestamp) -> Self {
        let Examination { run, observed, .. } = examination;
        let is_scheduled = run.platform.as_ref().map(|platform| !platform.state.is_final());
        let absence = now.since(run.last.0.max(observed.unwrap_or(Timestamp::MIN)));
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

    pub(crate) fn is_incident(self) -> bool {
        self.status.is_incident() || self.needs_action
    }
}

impl<'a> State<'a> {
    fn from_event(event: &'a RunEvent) -> Self {
        let run = &event.run;
        Self {
            run,
            phase: Phase {
                status: run.status,
                has_ended: event.kind.is_final(),
                needs_action: needs_action(run),
            },
        }
    }

    /// Returns a hash of all that [`Self::change_from`] compares.
    pub(crate) fn digest(self) -> u64 {
        let end = self.phase.has_ended.then(|| verdict(self.run));
        let interruptions = (self.run.restarts, self.run.usage.failed_nodes.len());
        let text = format!("{:?} {end:?} {interruptions:?} {:?}", self.phase, platform_id(self.run));
        xxhash_rust::xxh3::xxh3_64(text.as_bytes())
    }

    /// Returns the event that leads to this state from the `previous` one, or from the start of the run.
    fn change_from(self, previous: Option<State<'_>>) -> Option<EventKind> {
        let start = Phase { status: Status::Running, has_ended: false, needs_action: false };
        let known_nodes = previous.map_or(0, |previous| previous.run.usage.failed_nodes.len());
        let has_lost_node = self.run.usage.failed_nodes.len() > known_nodes;
        if previous.map_or(start, |previous| previous.phase) != self.phase {
            return Some(match self.phase.status {
                _ if self.phase.has_ended => EventKind::Ended,
                Status::Stalled | Status::Lost => EventKind::Stalled,
                Status::Diverged => EventKind::Diverged,
                Status::Retrying if has_lost_node => EventKind::Interrupted,
                Status::Waiting | Status::Retrying => EventKind::Waiting,
                _ => EventKind::Resumed,
            });
        }

        if !self.phase.has_ended {
            let known_restarts = previous.map_or(0, |previous| previous.run.own_restarts());
            let was_retried = self.run.own_restarts() > known_restarts && !self.run.cause.is_empty();
            return (has_lost_node || was_retried).then_some(EventKind::Interrupted);
        }

        let previous = previous?.run;
        let has_restarted = self.run.restarts > previous.restarts && self.run.last > previous.last;
        let has_new_cause = self.run.signature != previous.signature
            && self.run.last.0.since(previous.last.0) > MAX_SHUTDOWN_TIME;
        if has_restarted || has_new_cause {
            Some(EventKind::Ended)
        } else {
            (verdict(self.run) != verdict(previous)).then_some(EventKind::Revised)
        }
    }
}

fn needs_action(run: &Run) -> bool {
    run.status == Status::Waiting && run.is_incident()
}

fn platform_id(run: &Run) -> Option<&str> {
    run.platform.as_ref().map(|platform| platform.id.as_str())
}

/// Returns the details of a run's end for which an event is revised.
fn verdict(run: &Run) -> impl PartialEq + std::fmt::Debug {
    (run.category, &run.signature, &run.node, &run.usage.job_state)
}

/// Returns the events to write for `run` in `phase`, whose latest stored event is `stored`. Without a `news_time`, they get the time of
/// its last line, so that no rule takes them for news. `reported` is the status in its last event if that is an incident, even if that was erased.
pub(crate) fn new_events(
    stored: Option<&RunEvent>,
    state: State<'_>,
    locator: &Locator,
    reported: Option<Status>,
    news_time: Option<Timestamp>,
    novelty: Novelty,
) -> Vec<RunEvent> {
    let new_event = |time, kind, corrects, run| RunEvent {
        time,
        kind,
        locator: locator.clone(),
        corrects,
        is_history: novelty == Novelty::History,
        is_late: novelty == Novelty::Doubtful,
        run,
    };
    let mut events = Vec::new();
    if stored.is_none() {
        events.push(new_event(locator.first, EventKind::Started, None, at_start(state.run)));
    }

    // A platform may give the name of an earlier run to a new one, which corrects nothing.
    let ids = stored.and_then(|stored| platform_id(&stored.run)).zip(platform_id(state.run));
    let is_new_run = ids.is_some_and(|(old, new)| old != new);
    let change = if is_new_run {
        state.change_from(None).or(Some(EventKind::Started))
    } else if state.phase.status == Status::Running && reported.is_some() {
        Some(EventKind::Resumed)
    } else {
        state.change_from(stored.map(State::from_event))
    };
    if let Some(kind) = change {
        let time = news_time.map_or(locator.last, |time| time.max(locator.last));
        let after_previous = stored.map_or(locator.first, |stored| stored.time).saturating_add(1);

        let run = Run { status: state.phase.status, ..state.run.clone() };
        let incident = stored.filter(|stored| stored.run.is_incident()).map(|stored| stored.run.status);
        let before = if is_new_run { None } else { incident.into_iter().chain(reported).min() };
        let corrects =
            if state.phase.is_incident() || run.status == Status::Cancelled { None } else { before };
        let mut event = new_event(time.max(after_previous), kind, corrects, run);

        // A monitor that was late must still tell of a hang that is over.
        let is_untold =
            matches!(event.run.status, Status::Stalled | Status::Lost) && before != Some(event.run.status);
        if kind == EventKind::Ended && is_untold && novelty == Novelty::News {
            events.push(RunEvent { kind: EventKind::Stalled, ..event.clone() });
            event.time += 1;
        }
        events.push(event);
    }
    events
}

/// Returns what is true of `run` from its first line on.
fn at_start(run: &Run) -> Run {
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

#[cfg(test)]
mod tests {
    use skald_formats::state_report::State as JobState;
    use skald_model::time::{DAY, MINUTE};

    use super::*;

    const START: Timestamp = 100 * DAY;

    /// What an examination finds: the minute, that of the last line, the status, and the scheduler's state.
    type Finding = (i64, i64, Status, Option<JobState>);

    /// Returns the kind, status and minute of each event. Each examination is done twice, as by two rulers in turn.
    fn events(findings: &[Finding]) -> Vec<String> {
        let mut stored = Vec::new();
        for (minute, last, status, job_state) in findings.iter().flat_map(|finding| [*finding; 2]) {
            let now = START + minute * MINUTE;
            let last = START + last * MINUTE;
            let run = Run {
                status,
                last: Rfc3339(last),
                platform: job_state.map(|state| Platform {
                    state,
                    needs_action: true,
                    ..Platform::default()
                }),
                usage: Usage { job_state: job_state.map(|state| state.to_string()), ..Usage::default() },
                ..Run::default()
            };
            let examination =
                Examination { run, observed: job_state.and(Some(now)), ..Examination::default() };

            let state = State { run: &examination.run, phase: Phase::new(&examination, now) };
            let locator = Locator { first: START, last, ..Locator::default() };
            stored.extend(new_events(
                stored.last(),
                state,
                &locator,
                None,
                (now - last < DAY).then_some(now),
                if now - last < DAY { Novelty::News } else { Novelty::History },
            ));
        }

        let stored = stored.iter().map(|event| {
            RunEvent::parse(event.time, event.to_line(event.locator.times()).as_bytes()).unwrap()
        });
        stored
            .map(|event| format!("{:?} {} {}", event.kind, event.run.status, (event.time - START) / MINUTE))
            .collect()
    }

    #[test]
    fn each_change_has_one_event() {
        let running = Some(JobState::Running);
        let findings = [
            (1, 1, Status::Running, running),
            (10, 1, Status::Stalled, running),
            (600, 1, Status::Stalled, running),
            (601, 601, Status::Running, running),
            (602, 602, Status::Failed, running),
            (603, 602, Status::Failed, Some(JobState::Failed)),
        ];
        let expected = [
            "Started running 0",
            "Stalled stalled 10",
            "Resumed running 601",
            "Ended failed 602",
            "Revised failed 603",
        ];
        assert_eq!(events(&findings), expected);
    }

    #[test]
    fn a_run_that_cannot_start_has_one_event_until_it_does() {
        let waiting = Some(JobState::Waiting);
        let findings = [
            (3, 3, Status::Waiting, waiting),
            (90, 90, Status::Waiting, waiting),
            (91, 91, Status::Running, Some(JobState::Running)),
        ];
        assert_eq!(events(&findings), ["Started waiting 0", "Waiting waiting 3", "Resumed running 91"]);
    }

    #[test]
    fn completed_stage_does_not_end_a_job_that_still_runs() {
        let findings = [
            (5, 5, Status::Succeeded, Some(JobState::Running)),
            (9, 9, Status::Succeeded, Some(JobState::Succeeded)),
        ];
        assert_eq!(events(&findings), ["Started running 0", "Ended succeeded 9"]);
    }

    #[test]
    fn each_crash_that_was_retried_at_once_has_one_event() {
        let mut stored = Vec::new();
        let crash = "recovered from OSError";
        for (restarts, cause) in [(0, ""), (1, ""), (2, crash), (2, crash), (3, crash)] {
            let run = Run { status: Status::Running, restarts, cause: cause.to_owned(), ..Run::default() };
            let state = State {
                run: &run,
                phase: Phase { status: run.status, has_ended: false, needs_action: false },
            };
            stored.extend(new_events(
                stored.last(),
                state,
                &Locator::default(),
                None,
                Some(START),
                Novelty::News,
            ));
        }

        let events = Vec::from_iter(stored.iter().map(|event| (event.kind, event.run.restarts)));
        assert_eq!(
            events,
            [(EventKind::Started, 0), (EventKind::Interrupted, 2), (EventKind::Interrupted, 3)]
        );
    }

    #[test]
    fn old_run_has_events_at_its_own_time() {
        assert_eq!(events(&[(5000, 20, Status::Failed, None)]), ["Started running 0", "Ended failed 20"]);
    }

    #[test]
    fn hang_without_a_scheduler_ends_after_an_hour() {
        let findings = [(6, 1, Status::Stalled, None), (62, 1, Status::Stalled, None)];
        assert_eq!(events(&findings), ["Started running 0", "Stalled stalled 6", "Ended stalled 62"]);
    }
}
