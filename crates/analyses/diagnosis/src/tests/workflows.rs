//! Tests of the fold of Airflow's statements. The tests of the server read whole recordings.

use std::time::Duration;

use proptest::prelude::*;
use skald_formats::state_report::{State, StateReport};
use skald_model::Timestamp;
use skald_model::time::{DAY, SECOND, TimestampExt as _};

use crate::airflow::{self, Statement};
use crate::{Evidence, Line, Source, Status, Workflow};

/// Lines of Airflow 2.11 about a run that has failed, and has succeeded after it was cleared.
const CLEARED: &str = include_str!("cleared_dag_run.log");

fn statements() -> Vec<(Timestamp, Statement)> {
    let lines = (1..).map(|second| second * 100 * SECOND).zip(CLEARED.lines());
    lines.flat_map(|(time, line)| airflow::statements(line).into_iter().map(move |own| (time, own))).collect()
}

/// Returns the platform's ID and state after the first `count` statements and a `silence`.
fn after(count: usize, silence: Duration) -> (bool, State) {
    let workflow = Workflow::new(statements()[..count].to_vec()).unwrap();
    let job = workflow.to_job(workflow.focus(), None, workflow.extent.last.plus(silence)).unwrap();
    (job.latest().id.ends_with("(2)"), job.latest().state)
}

#[test]
fn a_run_that_is_cleared_is_a_new_one() {
    let mut states = Vec::from_iter((1..=statements().len()).map(|count| after(count, Duration::ZERO)));
    states.dedup();
    assert_eq!(
        states,
        [(false, State::Running), (false, State::Failed), (true, State::Running), (true, State::Succeeded)]
    );
}

#[test]
fn a_run_without_a_verdict_ends_some_time_after_its_last_task() {
    assert_eq!(after(1, Duration::from_hours(48)).1, State::Running);

    let mut unfinished = statements();
    unfinished.retain(|(_, statement)| !statement.report.part.is_empty());
    let workflow = Workflow::new(unfinished).unwrap();
    assert_eq!(workflow.to_job(None, None, DAY).unwrap().latest().state, State::Ended);
}

#[test]
fn a_silent_task_hangs_only_if_it_has_made_steps() {
    let workflow = Workflow::new(statements()[..1].to_vec()).unwrap();
    for (text, expected) in [("Poking for file #", Status::Running), ("step=# loss=0.5", Status::Stalled)] {
        let line = |step: i64| Line {
            time: (100 + 10 * step) * SECOND,
            text: text.replace('#', &step.to_string()),
            ..Line::default()
        };
        let mut evidence = Evidence::from_lines((1..50).map(line).collect());
        evidence.add_job(workflow.to_job(workflow.focus(), None, DAY).unwrap(), 600 * SECOND);

        let mut diagnosis = evidence.diagnose(DAY);
        workflow.complete(&mut diagnosis, workflow.focus(), DAY);
        assert_eq!(diagnosis.status, expected, "{text}");
    }
}

#[test]
fn a_task_has_recovered_only_if_its_last_try_has_not_failed() {
    const CRASH: &str = "Traceback (most recent call last):\n  File \"dag.py\", line 15, in build\nOperationalError: no such column: age";
    for (last, status, findings) in
        [(CRASH, Status::Failed, [false]), ("Done. Returned value was: None", Status::Succeeded, [true])]
    {
        let line = |(attempt, text): (u32, &str)| Line {
            time: i64::from(attempt) * 300 * SECOND,
            source: Source {
                task: "build".to_owned(),
                attempt,
                file: format!("attempt={attempt}.log"),
                ..Source::default()
            }
            .into(),
            text: text.to_owned(),
            ..Line::default()
        };
        let diagnosis = Evidence::from_lines((1..).zip([CRASH, last]).map(line).collect()).diagnose(DAY);
        assert_eq!(Vec::from_iter(diagnosis.findings.iter().map(|finding| finding.recovered)), findings);
        assert_eq!(
            Vec::from_iter(diagnosis.tasks[0].tries.iter().map(|own| own.status)),
            [Status::Failed, status]
        );
    }
}

#[test]
fn a_line_that_quotes_a_statement_has_none() {
    let (_, verdict) = CLEARED.lines().nth(1).unwrap().split_once(" INFO - ").unwrap();
    let count = |line: &str| airflow::statements(&line.replace('@', verdict)).len();
    assert_eq!(
        ["@", "INFO:airflow.models.dagrun.DagRun: @", r#"{"level":"info","message":"@"}"#].map(count),
        [1; 3]
    );

    assert_eq!(["Run 3 of 5 has timed-out", "WARNING: Failed to import: plugins/a.py"].map(count), [0; 2]);

    let printed = "2027-01-04T15:22:49.815891Z [info     ] @ [task.stdout]";
    assert_eq!(
        [printed, r#"10.0.0.7 - - "GET / HTTP/1.1" 200 5 "-" "@""#, "the scheduler wrote @"].map(count),
        [0; 3]
    );
}

#[test]
fn joined_lines_have_the_statements_of_all() {
    assert_eq!(airflow::statements(CLEARED).len(), statements().len());
}

#[test]
fn a_success_that_began_before_the_failure_does_not_hide_it() {
    let mut verdicts = statements();
    verdicts.retain(|(_, statement)| statement.report.part.is_empty());
    verdicts[1].1.duration = Duration::from_mins(10);
    assert_eq!(Workflow::new(verdicts).unwrap().whole.report.state, State::Failed);
}

#[test]
fn the_cause_is_not_in_a_task_after_which_the_run_went_on() {
    let focus = |tasks: &[(&str, State)]| {
        let (_, finished) = statements().swap_remove(2);
        let end = |(index, (name, state)): (i64, &(&str, State))| {
            let report = StateReport { part: (*name).to_owned(), state: *state, ..finished.report.clone() };
            (index * 100 * SECOND, Statement { report, ..finished.clone() })
        };
        Workflow::new((1..).zip(tasks).map(end).collect()).unwrap().failed()[0].latest.report.part.clone()
    };
    assert_eq!(
        focus(&[("optional", State::Failed), ("join", State::Succeeded), ("real", State::Failed)]),
        "real"
    );
    assert_eq!(
        focus(&[("setup", State::Succeeded), ("real", State::Failed), ("teardown", State::Failed)]),
        "real"
    );
}

proptest! {
    #[test]
    fn order_and_repetition_do_not_matter(shuffled in Just([statements(), statements()].concat()).prop_shuffle()) {
        prop_assert_eq!(format!("{:?}", Workflow::new(shuffled)), format!("{:?}", Workflow::new(statements())));
    }

    #[test]
    fn no_damaged_line_panics(line in 0..CLEARED.lines().count(), cut in 0..600usize, insertion in "['\"\\\\é, =()\\[]{0,3}") {
        let line = CLEARED.lines().nth(line).unwrap();
        let (head, tail) = line.split_at(cut.min(line.len()));
        for damaged in [head.to_owned(), format!("{head}{insertion}{tail}")] {
            Workflow::new(airflow::statements(&damaged).into_iter().map(|statement| (0, statement)).collect());
        }
    }
}
