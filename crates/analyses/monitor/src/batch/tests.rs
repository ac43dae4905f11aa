use skald_diagnosis::{Confidence, ExecutionId, Platform, Rfc3339, Usage};
use skald_formats::state_report::State as JobState;
use skald_model::TimeRange;
use skald_model::time::{DAY, MINUTE};

use super::*;

const START: Timestamp = 100 * DAY;

/// The record of a run, and its stored events.
#[derive(Default)]
struct Store {
    record: Record,
    events: Vec<RunEvent>,
}

/// Returns a run with `status` whose last line is in the minute `last`. Its platform says `job`.
fn run(last: i64, status: Status, job: Option<JobState>) -> Run {
    Run {
        status,
        last: Rfc3339(START + last * MINUTE),
        platform: job.map(|state| Platform { state, needs_action: true, ..Platform::default() }),
        usage: Usage { job_state: job.map(|state| state.to_string()), ..Usage::default() },
        ..Run::default()
    }
}

fn crash(last: i64, signature: &str, confidence: Confidence) -> Run {
    let run = run(last, Status::Failed, Some(JobState::Failed));
    Run { signature: signature.to_owned(), confidence: Some(confidence), ..run }
}

impl Store {
    /// Examines `run` in that `minute`. A second ruler, which knows only the events, must then find nothing to add.
    fn examine(&mut self, minute: i64, run: &Run, novelty: Novelty) {
        self.record = self.add_events(self.record.clone(), minute, run, novelty);
        let count = self.events.len();
        let mut other = Record::default();
        other.recall(self.events.iter().cloned());
        self.add_events(other, minute, run, novelty);
        assert_eq!(self.events.len(), count, "{:?}", self.story());
    }

    fn add_events(&mut self, record: Record, minute: i64, run: &Run, novelty: Novelty) -> Record {
        let now = START + minute * MINUTE;
        let execution = ExecutionId::INFERRED;
        let problem = |kind| Problem { id: IncidentId::new("7", kind, 0, 0), kind, is_shared: false };

        let mut examination = Examination::default();
        examination.description.run = run.clone();
        examination.description.cause_time = run.last.0;
        examination.locator.first = START;
        examination.locator.last = run.last.0;
        examination.observed = run.platform.as_ref().and(Some(now));
        examination.verdicts.push(Verdict {
            execution,
            alias: None,
            delegate: None,
            command: None,
            is_open: false,
            times: TimeRange::inclusive(START, run.last.0),
            observed: run.last.0,
            status: run.status,
            problem: IncidentKind::new(run.status, run.is_incident()).map(problem),
            latest_retry: None,
            may_be_retried: false,
        });

        let phase = Phase::new(&examination, now);
        let mut batch = Batch::new(&examination, record, now);
        let resolved = batch.corrections(phase, novelty).remove(&0).unwrap_or_default();
        batch.add_state(phase, &resolved, novelty);
        for Draft { event, .. } in batch.drafts {
            let line = event.to_line(examination.sources(), "");
            self.events.push(RunEvent::parse(event.time, line.as_bytes()).unwrap());
        }
        batch.record
    }

    fn erase(&mut self) {
        self.events.clear();
        self.record.recall(std::iter::empty());
    }

    /// Returns the kind, status and minute of each event. Incidents are numbered in the order of their first mention.
    fn story(&self) -> Vec<String> {
        let mut ids = Vec::new();
        let mut number = |id| {
            ids.extend((!ids.contains(&id)).then_some(id));
            ids.iter().position(|known| *known == id).unwrap()
        };
        let describe = |event: &RunEvent| {
            let mut words = format!("{} {} {}", event.kind, event.run.status, (event.time - START) / MINUTE);
            if let Some(incident) = event.incident {
                words +=
                    &format!(" #{}{}", number(incident.id), if incident.is_follow_up { "+" } else { "" });
            }
            words + &String::from_iter(event.resolves.iter().map(|id| format!(" -{}", number(*id))))
        };
        self.events.iter().filter(|event| event.kind != EventKind::Ongoing).map(describe).collect()
    }
}

fn story(runs: impl IntoIterator<Item = (i64, Run)>) -> Vec<String> {
    let mut store = Store::default();
    for (minute, run) in runs {
        store.examine(minute, &run, Novelty::News);
    }
    store.story()
}

#[test]
fn each_change_has_one_event() {
    let running = Some(JobState::Running);
    let runs = [
        (1, run(1, Status::Running, running)),
        (10, run(1, Status::Stalled, running)),
        (600, run(1, Status::Stalled, running)),
        (601, run(601, Status::Running, running)),
        (611, run(601, Status::Stalled, running)),
        (612, run(612, Status::Failed, running)),
        (613, run(612, Status::Failed, Some(JobState::Failed))),
    ];
    let expected = [
        "started running 0",
        "stalled stalled 10 #0",
        "resumed running 601 -0",
        "stalled stalled 611 #1",
        "ended failed 612 #2 -1",
        "revised failed 613 #2",
    ];
    assert_eq!(story(runs), expected);
}

#[test]
fn a_run_that_cannot_start_has_one_event_until_it_does() {
    let waiting = |minute| (minute, run(minute, Status::Waiting, Some(JobState::Waiting)));
    let runs = [waiting(3), waiting(90), (91, run(91, Status::Running, Some(JobState::Running)))];
    assert_eq!(story(runs), ["started waiting 0", "waiting waiting 3 #0", "resumed running 91 -0"]);
}

#[test]
fn completed_stage_does_not_end_a_job_that_still_runs() {
    let runs = [(5, JobState::Running), (9, JobState::Succeeded)];
    let runs = runs.map(|(minute, job)| (minute, run(minute, Status::Succeeded, Some(job))));
    assert_eq!(story(runs), ["started running 0", "ended succeeded 9"]);
}

#[test]
fn crashes_that_were_retried_at_once_are_an_incident_from_the_tenth_and_again_after_a_quarter_of_an_hour() {
    let runs = [(1, 0), (2, 9), (3, 9), (4, 10), (5, 11), (30, 12)].map(|(minute, restarts)| {
        (
            minute,
            Run { restarts, cause: "recovered from OSError".into(), ..run(minute, Status::Running, None) },
        )
    });
    let expected = [
        "started running 0",
        "interrupted running 2",
        "interrupted running 4 #0",
        "interrupted running 5 #0",
        "interrupted running 30 #1",
        "ended succeeded 31 -0 -1",
    ];
    assert_eq!(story(runs.into_iter().chain([(31, run(31, Status::Succeeded, None))])), expected);
}

#[test]
fn without_reports_each_crash_is_an_incident_although_it_has_the_same_cause() {
    let runs = [(1, 0), (4, 1)].map(|(minute, restarts)| {
        (minute, Run { restarts, signature: "KeyError".into(), ..run(minute, Status::Failed, None) })
    });
    assert_eq!(story(runs), ["started running 0", "ended failed 1 #0", "ended failed 4 #1"]);
}

#[test]
fn hang_without_a_scheduler_ends_after_an_hour() {
    let runs = [6, 62].map(|minute| (minute, run(1, Status::Stalled, None)));
    assert_eq!(story(runs), ["started running 0", "stalled stalled 6 #0", "ended stalled 62 #0"]);
}

#[test]
fn a_better_cause_has_one_follow_up() {
    let causes = [("exit", Confidence::Low), ("error", Confidence::Medium), ("KeyError", Confidence::High)];
    let runs = (1..).zip(causes).map(|(minute, (cause, confidence))| (minute, crash(1, cause, confidence)));
    assert_eq!(
        story(runs),
        ["started running 0", "ended failed 1 #0", "revised failed 2 #0+", "revised failed 3 #0"]
    );
}

#[test]
fn old_run_has_events_at_its_own_time() {
    let mut store = Store::default();
    store.examine(5000, &run(20, Status::Failed, None), Novelty::History);
    assert_eq!(store.story(), ["started running 0", "ended failed 20 #0"]);
}

#[test]
fn an_erased_incident_keeps_its_id_and_time_although_its_cause_is_gone() {
    let mut store = Store::default();
    store.examine(2, &crash(1, "KeyError", Confidence::High), Novelty::News);
    let told = store.events[1].incident;

    store.erase();
    store.examine(50, &crash(1, "error", Confidence::Medium), Novelty::History);
    assert_eq!(store.story(), ["started running 0", "ended failed 2 #0"]);
    assert_eq!((store.events[1].incident, store.events[1].is_history), (told, false));
}

#[test]
fn a_failure_that_goes_with_its_deleted_lines_gets_no_correction() {
    let mut store = Store::default();
    store.examine(2, &run(1, Status::Failed, None), Novelty::News);
    store.erase();
    store.examine(50, &run(1, Status::Stopped, None), Novelty::History);
    assert_eq!(store.story(), ["started running 0", "ended stopped 1"]);
}

#[test]
fn an_incident_of_release_0_4_keeps_its_id_and_is_corrected() {
    let hang = run(1, Status::Stalled, Some(JobState::Running));
    let mut store = Store::default();
    store.examine(10, &hang, Novelty::News);
    for event in &mut store.events {
        event.execution = None;
        event.incident =
            event.incident.map(|own| skald_runs::events::Incident { id: own.id.successor(), ..own });
    }
    store.record = Record::default();
    store.record.recall(store.events.clone().into_iter());

    store.examine(11, &hang, Novelty::News);
    store.examine(12, &run(12, Status::Running, Some(JobState::Running)), Novelty::News);
    assert_eq!(store.story(), ["started running 0", "stalled stalled 10 #0", "resumed running 12 -0"]);
}
