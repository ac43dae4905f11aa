//! Which executions are incidents depends only on the set of reports.

use std::collections::BTreeSet;

use proptest::prelude::*;
use skald_formats::state_report::{State, StateReport};
use skald_model::time::SECOND;

use crate::{Execution, Executions, Status, Verdict};

type Reports = Vec<(i64, StateReport)>;

/// Returns the two reports of a launch of the command `part` in the job `id`, which takes five seconds.
fn command(id: &str, part: &str, start: i64, state: State) -> Reports {
    let running = StateReport {
        id: id.into(),
        part: part.into(),
        command_id: format!("{part}-{start}"),
        state: State::Running,
        start_second: Some(start),
        ..StateReport::default()
    };
    let end = StateReport { state, end_second: Some(start + 5), ..running.clone() };
    vec![(start * SECOND, running), ((start + 5) * SECOND, end)]
}

/// Returns the report that the job `7`, which has started in second 0, is in `state` from `second` on.
fn job(second: i64, state: State, reason: &str) -> Reports {
    let report = StateReport {
        id: "7".into(),
        state,
        reason: reason.into(),
        start_second: Some(0),
        ..StateReport::default()
    };
    vec![(second * SECOND, report)]
}

fn changed(mut reports: Reports, change: impl Fn(&mut StateReport)) -> Reports {
    for (_, report) in &mut reports {
        change(report);
    }
    reports
}

fn verdicts(reports: Reports) -> Vec<Verdict> {
    let executions = Executions::new(reports.into_iter().collect()).unwrap();
    executions.verdicts("run", &Vec::from_iter(executions.all().iter().map(Execution::reported_status)))
}

/// Returns the second in which the first execution of each incident has started.
fn incidents(launches: impl IntoIterator<Item = Reports>) -> Vec<i64> {
    let mut ids = BTreeSet::new();
    let mut verdicts = verdicts(launches.into_iter().flatten().collect());
    verdicts.retain(|verdict| verdict.problem.is_some_and(|problem| ids.insert(problem.id)));
    verdicts.iter().map(|verdict| verdict.times.start / SECOND).collect()
}

#[test]
fn a_failure_is_an_incident_unless_its_part_starts_again_within_the_grace_time() {
    for (part, start, expected) in [("a", 15, 0), ("a", 16, 1), ("b", 6, 1), ("a", 4, 1)] {
        let launches = [command("7", "a", 0, State::Failed), command("7", part, start, State::Succeeded)];
        assert_eq!(incidents(launches).len(), expected, "{part} {start}");
    }
}

#[test]
fn a_late_retry_is_the_sequel_of_all_earlier_failures() {
    let states = [(0, State::Failed), (60, State::Failed), (120, State::Succeeded)];
    let verdicts =
        verdicts(states.into_iter().flat_map(|(start, state)| command("7", "a", start, state)).collect());
    assert_eq!(Vec::from_iter(verdicts.iter().map(|own| own.latest_retry)), [Some(2), Some(2), None]);
}

#[test]
fn a_trial_that_overlaps_others_keeps_the_run_failed() {
    let trials = [("a", 0, State::Failed), ("b", 4, State::Succeeded), ("c", 8, State::Succeeded)];
    let reports = trials.into_iter().flat_map(|(name, start, state)| command(name, name, start, state));
    assert_eq!(Executions::new(reports.collect()).unwrap().job().latest().state, State::Failed);
}

#[test]
fn the_ranks_of_a_launch_fail_as_one_whichever_is_reported_first() {
    let rank = |number: i64| {
        changed(command("7", &format!("rank {number}"), number, State::Failed), |report| {
            report.command_id = "fit".into();
            report.has_peers = true;
        })
    };
    let problems = |reports| Vec::from_iter(verdicts(reports).iter().map(|verdict| verdict.problem.unwrap()));
    assert_eq!(problems([rank(0), rank(1)].concat()), problems(rank(1)));
}

#[test]
fn a_job_fails_as_one_with_its_command_unless_it_is_stopped_later() {
    for (second, reason, expected) in
        [(900, "FAILED", &[1][..]), (9, "TIMEOUT", &[1]), (900, "TIMEOUT", &[0, 1])]
    {
        let launches = [job(second, State::Failed, reason), command("7", "a", 1, State::Failed)];
        assert_eq!(incidents(launches), expected, "{second} {reason}");
    }
}

#[test]
fn a_terminated_command_leaves_the_outcome_to_its_job() {
    let helper = changed(command("7", "a", 1, State::Failed), |report| report.reason = "SIGTERM".into());
    assert_eq!(incidents([helper.clone(), job(9, State::Succeeded, "")]), [0; 0]);
    assert_eq!(incidents([helper]), [1]);
}

#[test]
fn a_requeue_excuses_only_the_failure_that_it_follows() {
    for (second, expected) in [(60, 0), (3600, 1)] {
        let launches = [command("7", "a", 1, State::Failed), job(second, State::Retrying, "REQUEUED")];
        assert_eq!(incidents(launches).len(), expected);
    }
}

#[test]
fn a_job_that_is_requeued_within_two_minutes_is_no_incident() {
    for (second, expected) in [(130, 0), (131, 1)] {
        let requeue = changed(job(second, State::Waiting, ""), |report| {
            report.attempt = 1;
            report.start_second = None;
        });
        assert_eq!(incidents([job(10, State::Failed, "NODE_FAIL"), requeue]).len(), expected, "{second}");
    }
}

#[test]
fn a_script_fails_as_one_with_the_command_that_it_has_started() {
    let inside = |parent: &str, name, start, state| {
        changed(command("7", name, start, state), |report| report.parent_command_id = parent.into())
    };
    let script = || command("7", "a", 1, State::Failed);
    let nested = [script(), inside("a-1", "b", 2, State::Failed), inside("b-2", "c", 3, State::Failed)];
    assert_eq!(incidents(nested.into_iter().chain([job(9, State::Failed, "FAILED")])), [3]);
    assert_eq!(incidents([script(), inside("a-1", "b", 2, State::Succeeded)]), [1]);
    assert_eq!(incidents([script(), inside("other", "b", 2, State::Failed)]), [1, 2]);
}

#[test]
fn a_pod_is_an_incident_only_if_nobody_reports_on_its_job_or_replaces_it() {
    let pod =
        |name, start, state| changed(command("7", name, start, state), |report| report.command_id.clear());
    assert_eq!(incidents([pod("a", 1, State::Failed), job(0, State::Running, "")]), [0; 0]);
    assert_eq!(incidents([pod("a", 1, State::Failed), pod("b", 9, State::Succeeded)]), [0; 0]);
    assert_eq!(incidents([pod("a", 1, State::Failed), pod("b", 99, State::Succeeded)]), [1]);
}

#[test]
fn a_crash_loop_is_one_incident_from_its_tenth_failure_and_another_each_quarter_of_an_hour() {
    let failures = |count: i64| (0..count).map(|round| command("7", "a", 10 * round, State::Failed));
    assert_eq!(incidents(failures(9).chain([command("7", "a", 90, State::Succeeded)])), [0; 0]);
    assert_eq!(incidents(failures(12)), [90]);
    assert_eq!(incidents(failures(200)), [90, 990, 1890]);
}

#[test]
fn a_late_early_failure_does_not_change_the_id_of_a_loop() {
    let id = |first: i64| {
        let reports = (first..20).flat_map(|round| command("7", "a", 10 * round, State::Failed));
        verdicts(reports.collect()).last().unwrap().problem.unwrap().id
    };
    assert_eq!(id(0), id(3));
}

#[test]
fn a_command_that_keeps_its_id_has_an_incident_for_each_launch() {
    let launch =
        |start| changed(command("7", "a", start, State::Failed), |report| report.command_id = "a".into());
    let [first, second] = verdicts([launch(0), launch(60)].concat())[..] else { panic!() };
    assert_ne!(first.problem, second.problem);
    assert_eq!(verdicts(launch(60))[0].problem, second.problem);
}

#[test]
fn repetitions_take_no_memory() {
    let repetitions = (0..1000).flat_map(|minute| job(60 * minute, State::Running, ""));
    assert_eq!(crate::Reports::from_iter(repetitions).held(), 1);
}

fn any_report() -> impl Strategy<Value = (i64, StateReport)> {
    let states =
        [State::Waiting, State::Running, State::Retrying, State::Ended, State::Succeeded, State::Failed];
    let names = ("[12]", "[ab]?", "[xy]?", 0..2u32);
    let times = (0..900i64, prop::option::of(0..5i64), prop::option::of(0..900i64));
    (names, times, prop::sample::select(states.to_vec()), any::<bool>()).prop_map(
        |((id, part, command_id, attempt), (second, start, end_second), state, has_peers)| {
            let start_second = start.map(|start| 100 * start);
            let own = StateReport { id, part, command_id, attempt, state, ..StateReport::default() };
            (second * SECOND, StateReport { start_second, end_second, has_peers, ..own })
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), cases: 2000, ..Default::default() })]

    #[test]
    fn any_reports_give_the_same_executions_in_any_order(reports in prop::collection::vec(any_report(), 1..12), seed: u64) {
        let mut mixed = [&reports[..], &reports[..reports.len() / 2]].concat();
        fastrand::Rng::with_seed(seed).shuffle(&mut mixed);
        let executions = Executions::new(reports.into_iter().collect()).unwrap();
        prop_assert_eq!(&executions, &Executions::new(mixed.into_iter().collect()).unwrap());

        // No reports, however contradictory, leave a run or an execution without a state.
        executions.job();
        let verdicts = executions.verdicts("run", &vec![Status::Failed; executions.all().len()]);
        for (index, verdict) in verdicts.iter().enumerate() {
            executions.own_job(index);
            prop_assert!(!executions.line_times(index, false).is_empty());
            prop_assert_ne!(verdict.latest_retry, Some(index));
        }
    }
}
