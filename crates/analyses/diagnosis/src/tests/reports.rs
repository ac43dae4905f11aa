//! The platform says whether a run has failed, and its lines say why.

use skald_formats::state_report::{State, StateReport};

use super::*;
use crate::{Executions, Job, Run};

const CRASH: [&str; 3] =
    ["Traceback (most recent call last):", "  File \"t.py\", line 3, in <module>", "KeyError: 'label'"];

fn fold(reports: impl IntoIterator<Item = (i64, StateReport)>) -> Option<Job> {
    Some(Executions::new(reports.into_iter().collect())?.job())
}

fn whole(second: i64, state: State, reason: &str) -> (i64, StateReport) {
    let report = StateReport {
        id: "9f2c".into(),
        platform: "Kubernetes".into(),
        state,
        reason: reason.into(),
        ..StateReport::default()
    };
    (second * SECOND, report)
}

/// The pod starts at `start`, and exits ten seconds later if it has an `exit_code`.
fn pod(name: &str, start: i64, reason: &str, exit_code: Option<i32>) -> (i64, StateReport) {
    let state =
        exit_code.map_or(State::Running, |code| if code == 0 { State::Succeeded } else { State::Failed });
    let end_second = exit_code.map(|_| start + 10);
    let (time, report) = whole(end_second.unwrap_or(start), state, reason);
    (time, StateReport { part: name.into(), start_second: Some(start), end_second, exit_code, ..report })
}

impl Log {
    fn reported(&self, reports: &[(i64, StateReport)], second: i64) -> Run {
        let mut evidence = Evidence::from_lines(self.0.clone());
        let last = self.0.last().map_or(0, |line| line.time);
        evidence.add_job(fold(reports.to_vec()).unwrap(), last);
        evidence.diagnose(second * SECOND).to_run(&evidence)
    }

    fn fail(&mut self, second: f64, host: &str) -> &mut Self {
        for row in CRASH {
            self.line(second, host, row);
        }
        self
    }
}

#[track_caller]
fn assert_run(run: &Run, expected: &str) {
    let category = run.category.map_or_default(|category| format!(" {category}"));
    let answer = format!("{}{category}: {}", run.status, run.cause);
    assert!(answer.starts_with(expected), "{answer}");
}

#[test]
fn a_deadline_is_not_blamed_on_a_pod_that_was_replaced() {
    let mut log = Log::default();
    log.fail(9.0, "a").line(21.0, "b", "copying");
    let reports =
        [pod("a", 0, "Error", Some(1)), pod("b", 20, "", None), whole(50, State::Failed, "DeadlineExceeded")];
    assert_run(&log.reported(&reports, 60), "failed time_limit");
}

/// A command of a Slurm job that `skald push` has run after `attempt` requeues.
fn command(name: &str, attempt: u32, start: i64, exit_code: i32) -> (i64, StateReport) {
    let (time, part) = pod(name, start, "", Some(exit_code));
    (time, StateReport { platform: "skald push".into(), command_id: name.into(), attempt, ..part })
}

/// Returns the report of `end` for the launch `id` of its command line.
fn launched_as(id: &str, (time, end): (i64, StateReport)) -> (i64, StateReport) {
    (time, StateReport { command_id: id.into(), ..end })
}

#[test]
fn the_next_command_of_a_script_does_not_hide_a_crash_but_its_repetition_does() {
    let mut log = Log::default();
    log.line(1.0, "", "loading").line(21.0, "", "copying");
    for (rank, second, expected) in
        [(None, "cp", "failed"), (Some(1), "cp", "failed"), (None, "fit", "succeeded")]
    {
        let reports = [command("fit", 0, 0, 139), command(second, 0, 20, 0)];
        let reports =
            reports.map(|(time, part)| (time, StateReport { has_peers: rank.is_some(), rank, ..part }));
        assert_run(&log.reported(&reports, 35), expected);
    }
}

#[test]
fn a_command_that_is_skipped_after_a_requeue_does_not_keep_the_run_failed() {
    let mut log = Log::default();
    log.fail(9.0, "").line(21.0, "", "copying");
    // The first command ends in second 10.
    for start in [10, 20] {
        assert_run(&log.reported(&[command("a", 0, 0, 1), command("b", 1, start, 0)], 35), "succeeded");
    }
}

#[test]
fn a_requeue_in_the_second_of_the_crash_mends_it() {
    let mut log = Log::default();
    log.line(1.0, "", "step=1 loss=0.9").fail(10.2, "").by("a").line(10.9, "", "loading").by("b");
    let (time, crashed) = command("a", 0, 0, 1);
    let resumed = command("b", 1, 10, 0);
    let run = log.reported(&[(time + SECOND / 2, crashed), launch(&resumed, 800), resumed], 35);
    assert_run(&run, "succeeded: recovered from KeyError");
    assert_eq!(run.restarts, 1);
}

/// The report that `skald push` has sent when the command of `end` started, `millis` into its first second.
fn launch(end: &(i64, StateReport), millis: i64) -> (i64, StateReport) {
    let report = StateReport { state: State::Running, exit_code: None, end_second: None, ..end.1.clone() };
    (report.start_second.unwrap() * SECOND + millis * 1_000_000, report)
}

#[test]
fn the_steps_of_another_command_are_no_recovery() {
    let mut log = Log::default();
    log.line(1.0, "", "step=1 loss=0.9").line(2.0, "", "step=2 loss=0.8").fail(9.9, "");
    log.line(10.2, "", "step=1 loss=0.5").line(15.0, "", "step=2 loss=0.4").line(19.0, "", "done");
    // The second command follows the first, or runs beside it.
    for (has_peers, start) in [(false, 10), (true, 10), (false, 5)] {
        let mut fit = command("a", 0, 0, 1);
        let mut test = command("b", 0, start, 0);
        fit.1.has_peers = has_peers;
        test.1.has_peers = has_peers;
        fit.1.name = "fit.py".into();
        test.1.name = "test.py".into();

        let run = log.reported(&[launch(&fit, 0), fit, launch(&test, 100), test], 35);
        assert_run(&run, "failed code: KeyError");
        assert_eq!(run.usage.job_name, "fit.py");
    }
}

#[test]
fn a_peer_explains_the_exit_of_a_rank_after_it() {
    let mut log = Log::default();
    log.line(1.0, "a", "loading").line(1.0, "b", "loading").fail(10.5, "b");
    for (has_peers, expected) in [(true, "KeyError"), (false, "exited with code 1")] {
        let (time, exit) = command("a", 0, 0, 1);
        let run = log.reported(&[(time, StateReport { has_peers, ..exit })], 35);
        assert!(run.cause.contains(expected), "{}", run.cause);
    }
}

#[test]
fn the_order_of_standard_output_and_standard_error_does_not_change_the_cause() {
    let output = ["loading", "step=1 loss=0.9", "step=2 loss=0.8", "step=3 loss=0.7", "saving a checkpoint"];
    for position in 0..=output.len() {
        let mut log = Log::default();
        for line in [&output[..position], &CRASH, &output[position..]].concat() {
            log.line(9.0, "a", line);
        }

        let run = log.reported(&[pod("a", 0, "Error", Some(1))], 15);
        assert_run(&run, "failed code: KeyError");
        assert_eq!(run.restarts, 0, "{position}");
    }
}

#[test]
fn a_full_pipe_of_steps_does_not_undo_a_crash() {
    let mut log = Log::default();
    log.line(9.0, "a", "step=1 loss=0.5").fail(9.0, "a");
    for step in 2..3000 {
        log.line(9.01, "a", &format!("step={step} loss=0.5"));
    }
    for exit_code in [0, 1] {
        let run = log.reported(&[pod("a", 0, "", Some(exit_code))], 15);
        assert_run(&run, "failed code: ");
        assert!(run.cause.ends_with("KeyError: 'label'"), "{}", run.cause);
    }
}

#[test]
fn the_exception_of_a_command_that_succeeded_is_not_the_cause_of_the_next() {
    let mut log = Log::default();
    log.line(1.0, "", "loading").fail(10.1, "").line(10.6, "", "loading");
    let [first, second] = [command("a", 0, 0, 0), command("b", 0, 10, 3)];
    let run = log.reported(&[launch(&first, 0), first, launch(&second, 500), second], 35);
    assert_run(&run, "failed unknown: exited with code 3");
    assert_eq!(run.restarts, 0);
}

#[test]
fn the_steps_of_an_earlier_command_do_not_make_buffered_steps_a_recovery() {
    let mut log = Log::default();
    log.line(1.0, "", "step=8 loss=0.9").line(2.0, "", "step=9 loss=0.8").fail(19.0, "");
    log.line(19.0, "", "step=1 loss=0.9").line(19.0, "", "step=2 loss=0.8");
    let [first, second] = [command("a", 0, 0, 0), command("b", 0, 10, 1)];
    let run = log.reported(&[launch(&first, 0), first, launch(&second, 500), second], 35);
    assert_run(&run, "failed code: KeyError");
    assert_eq!(run.restarts, 0);
}

impl Log {
    /// Gives the lines that have no command yet to `command`.
    fn by(&mut self, command: &str) -> &mut Self {
        for line in self.0.iter_mut().filter(|line| line.source.command.is_empty()) {
            std::sync::Arc::make_mut(&mut line.source).command = command.into();
        }
        self
    }
}

#[test]
fn a_command_beside_or_after_a_crashed_one_does_not_hide_the_crash() {
    for (start, has_peers, exit_code) in
        [(0, false, 1), (0, true, 1), (0, false, 0), (11, false, 1), (11, true, 1), (11, false, 0)]
    {
        let mut log = Log::default();
        log.line(1.0, "", "step=1 loss=0.9").line(2.0, "", "step=2 loss=0.8").fail(3.0, "").by("a");
        for step in 1..10 {
            log.line(f64::from(start + step), "", &format!("step={step} loss=0.5"));
        }

        let [crashed, healthy] = [command("a", 0, 0, exit_code), command("b", 0, start.into(), 0)]
            .map(|(time, part)| (time, StateReport { has_peers, ..part }));
        let run = log.by("b").reported(&[launch(&crashed, 0), crashed, launch(&healthy, 100), healthy], 35);
        assert_run(&run, "failed code: ");
        assert!(run.cause.ends_with(CRASH[2]) && run.restarts == 0, "{start} {has_peers}: {}", run.cause);
    }
}

#[test]
fn a_retry_that_prints_nothing_mends_a_crash() {
    let mut log = Log::default();
    log.fail(9.0, "").by("a").line(41.0, "", "copying").by("b");
    let reports = [command("a", 0, 0, 1), command("a", 0, 20, 0), command("b", 0, 40, 0)];
    assert_run(&log.reported(&reports, 55), "succeeded: recovered from KeyError");
}

#[test]
fn the_same_command_line_is_a_retry_only_if_it_starts_after_the_crash() {
    // The first launch ends in second 10.
    for (start, expected) in
        [(0, "failed code: "), (9, "failed code: "), (10, "succeeded: recovered from KeyError")]
    {
        for (first, second) in [("a-1", "a-2"), ("a-2", "a-1")] {
            let mut log = Log::default();
            log.line(1.0, "", "step=1 loss=0.9").fail(9.9, "").by(first);
            for step in 1..10 {
                log.line(f64::from(start + step), "", &format!("step={step} loss=0.5"));
            }

            let crashed = launched_as(first, command("a", 0, 0, 1));
            let healthy = launched_as(second, command("a", 0, start.into(), 0));
            let run =
                log.by(second).reported(&[launch(&crashed, 0), crashed, launch(&healthy, 100), healthy], 35);
            assert_run(&run, expected);
            assert!(run.cause.ends_with(CRASH[2]), "{start}: {}", run.cause);
            assert_eq!(run.restarts, usize::from(start == 10));
        }
    }
}

#[test]
fn a_new_step_mends_all_ranks_of_the_old_one_but_a_rank_mends_only_itself() {
    let rank = |rank: u32, id, start, exit_code| {
        let (time, end) = launched_as(id, command(&format!("rank {rank}"), 0, start, exit_code));
        (time, StateReport { has_peers: true, rank: Some(rank), ..end })
    };
    for (id, expected) in [("a-1", "succeeded"), ("a-0", "failed")] {
        let reports = [rank(0, "a-0", 0, 1), rank(1, "a-0", 0, 1), rank(0, id, 20, 0)];
        assert_run(&Log::default().fail(9.0, "").by("a-0").reported(&reports, 35), expected);
    }
}

#[test]
fn a_command_that_still_reports_is_not_replaced_by_its_twin() {
    let first = launch(&launched_as("a-1", command("a", 0, 0, 0)), 0);
    // Without a report for ten minutes, the first was killed together with its sender.
    for (start, expected) in [(60, State::Running), (600, State::Succeeded)] {
        let twin = launched_as("a-2", command("a", 0, start, 0));
        assert_eq!(fold([first.clone(), twin]).unwrap().latest().state, expected);
    }
}

/// Returns the report of `end` for a command of another job of the same run.
fn in_other_job((time, end): (i64, StateReport)) -> (i64, StateReport) {
    (time, StateReport { id: "8".into(), ..end })
}

#[test]
fn a_later_job_of_the_same_run_replaces_the_failure_of_the_one_before() {
    let mut log = Log::default();
    log.fail(9.0, "").by("a").line(81.0, "", "loading").by("b");
    for (exit_code, expected) in [(0, "succeeded"), (3, "failed unknown: exited with code 3")] {
        let reports = [command("a", 0, 0, 1), in_other_job(command("b", 0, 80, exit_code))];
        assert_run(&log.reported(&reports, 95), expected);
    }
}

#[test]
fn the_next_job_replaces_an_end_at_once() {
    for first in [State::Failed, State::Cancelled] {
        for (exit_code, expected) in [(0, State::Succeeded), (3, State::Failed)] {
            let reports =
                [ended_as(first, "", command("a", 0, 0, 1)), in_other_job(command("b", 0, 11, exit_code))];
            let job = fold(reports).unwrap();
            assert_eq!((job.latest().state, job.latest().exit_code), (expected, Some(exit_code)));
        }
    }
}

/// Returns `ends`, each after the report of its launch.
fn with_launches<const N: usize>(ends: [(i64, StateReport); N]) -> Vec<(i64, StateReport)> {
    ends.into_iter().flat_map(|end| [launch(&end, 0), end]).collect()
}

#[test]
fn another_job_begins_a_new_run_only_if_no_command_runs() {
    for (start, expected) in [(9, None), (11, Some(11 * SECOND))] {
        let job = fold(with_launches([command("a", 0, 0, 0), in_other_job(command("b", 0, start, 0))]));
        assert_eq!(job.unwrap().reused_at, expected);
    }
}

#[test]
fn an_earlier_job_that_starts_again_replaces_a_failure() {
    let again = launched_as("a-2", command("a", 0, 40, 3));
    let job = fold(with_launches([command("a", 0, 0, 0), in_other_job(command("b", 0, 20, 1)), again]));
    assert_eq!(job.unwrap().latest().exit_code, Some(3));
}

#[test]
fn a_retry_mends_a_crash_after_which_the_command_exited_with_0() {
    let mut log = Log::default();
    log.fail(9.0, "").by("a").line(21.0, "", "step=1 loss=0.5").by("next");
    for (name, expected) in [("a", "succeeded"), ("b", "failed code: ")] {
        let reports = with_launches([command("a", 0, 0, 0), launched_as("next", command(name, 0, 20, 0))]);
        assert_run(&log.reported(&reports, 35), expected);
    }
}

#[test]
fn a_retry_mends_all_launches_of_a_command_that_keeps_its_id() {
    let ends = [command("a", 0, 0, 0), command("a", 0, 20, 1), launched_as("next", command("a", 0, 40, 0))];
    assert_eq!(fold(with_launches(ends)).unwrap().retried["a"], 30 * SECOND);
}

#[test]
fn the_tenth_crash_stands_until_a_restart_has_lasted() {
    let end = |number: i64, code| launched_as(&number.to_string(), command("a", 0, 20 * number, code));
    for (crashes, expected) in [(9, "running"), (10, "failed unknown: exited with code 2")] {
        let mut reports = Vec::from_iter((0..crashes).flat_map(|number| with_launches([end(number, 2)])));
        let (time, restart) = launch(&end(crashes, 0), 0);
        reports.push((time, restart.clone()));
        assert_run(&Log::default().reported(&reports, time / SECOND + 5), expected);

        for (next, expected) in [((time + 300 * SECOND, restart), "running"), (end(crashes, 0), "succeeded")]
        {
            let reports = [&reports[..], &[next]].concat();
            assert_run(&Log::default().reported(&reports, time / SECOND + 305), expected);
        }
    }
}

#[test]
fn the_crashes_of_a_command_count_although_other_jobs_run_in_between() {
    let round = |number: i64| {
        let train = launched_as(&number.to_string(), command("a", 0, 40 * number + 20, 2));
        with_launches([
            in_other_job(launched_as(&format!("b{number}"), command("b", 0, 40 * number, 0))),
            train,
        ])
    };
    let mut reports = Vec::from_iter((0..=10).flat_map(round));
    reports.pop();
    let job = fold(reports).unwrap();
    assert_eq!((job.latest().state, job.latest().exit_code), (State::Failed, Some(2)));
}

#[test]
fn a_lasting_nan_explains_an_exit_that_nothing_else_does() {
    let mut log = Log::default();
    log.line(1.0, "", "step=1 loss=0.5").line(2.0, "", "step=2 loss=nan");
    let reports = [command("a", 0, 0, 1)];
    assert!(log.reported(&reports, 15).cause.starts_with("the loss became NaN"));
    assert_run(&log.fail(9.0, "").reported(&reports, 15), "failed code: KeyError");
}

#[test]
fn a_job_that_ran_beside_the_failed_one_does_not_replace_it() {
    let beside = [command("b", 0, 5, 0), command("c", 0, 200, 0)].map(in_other_job);
    let job = fold(beside.into_iter().chain([command("a", 0, 0, 1)])).unwrap();
    assert_eq!(job.latest().state, State::Failed);
}

/// Returns the report of `end` with another `state` and `reason`.
fn ended_as(state: State, reason: &str, (time, end): (i64, StateReport)) -> (i64, StateReport) {
    (time, StateReport { state, reason: reason.into(), ..end })
}

#[test]
fn what_slurm_tells_one_rank_holds_for_those_that_got_the_same_signal() {
    let rank = |name, exit_code| launched_as("a", command(name, 0, 20, exit_code));
    let mut log = Log::default();
    log.line(1.0, "", "prepared").by("p").line(21.0, "", "step=1 loss=0.5").by("a");
    for (state, reason, peer_reason, expected) in [
        (State::Cancelled, "CANCELLED", "SIGTERM", "cancelled"),
        (State::Failed, "TIMEOUT", "SIGTERM", "failed time_limit"),
        (State::Failed, "SIGTERM", "SIGTERM", "failed unknown: ended by SIGTERM"),
        (State::Cancelled, "CANCELLED", "", "failed"),
    ] {
        for [first, second] in [["rank 0", "rank 1"], ["rank 1", "rank 0"]] {
            let asked = ended_as(state, reason, rank(first, 143));
            let peer = ended_as(State::Failed, peer_reason, rank(second, 143));
            let run = log.reported(&[command("p", 0, 0, 0), asked, peer], 35);
            assert_run(&run, expected);
            assert_eq!(run.restarts, 0);
        }
    }
}

#[test]
fn ranks_that_are_killed_while_they_save_end_as_slurm_has_said() {
    for (state, reason) in [(State::Cancelled, "CANCELLED"), (State::Retrying, "REQUEUED")] {
        let rank = |name| launch(&launched_as("a", command(name, 0, 0, 0)), 0);
        let reports =
            [ended_as(state, reason, rank("rank 0")), ended_as(State::Running, "SIGTERM", rank("rank 1"))];
        assert_eq!(fold(reports).unwrap().latest().state, state);
    }
}

#[test]
fn the_success_of_one_command_does_not_decide_for_one_whose_outcome_is_unknown() {
    let reports = [command("a", 0, 0, 0), ended_as(State::Ended, "SIGTERM", command("b", 0, 20, 0))];
    assert_eq!(fold(reports).unwrap().latest().state, State::Ended);
}

#[test]
fn a_crashed_command_fails_a_job_that_slurm_calls_completed_or_cancelled() {
    let mut log = Log::default();
    // The collector sends the same lines without a command.
    log.fail(9.0, "").by("a").fail(9.5, "").line(15.0, "", "step=1 loss=0.5").line(
        19.0,
        "",
        "step=2 loss=0.4",
    );
    for (state, attempt, reason, expected) in [
        (State::Succeeded, 0, "", "failed code: KeyError"),
        (State::Cancelled, 0, "", "failed code: KeyError"),
        (State::Succeeded, 0, "PREEMPTED", "failed"),
        (State::Succeeded, 1, "", "succeeded"),
        (State::Succeeded, 0, "SIGTERM", "succeeded"),
    ] {
        let (time, job) = whole(30, state, "");
        let job = StateReport { platform: "Slurm".into(), start_second: Some(0), attempt, ..job };
        let crashed = ended_as(State::Failed, reason, command("a", 0, 0, 1));
        assert_run(&log.reported(&[crashed, command("b", 0, 10, 0), (time, job)], 35), expected);
    }
}

#[test]
fn a_retry_does_not_hide_the_divergence_of_another_command() {
    let mut log = Log::default();
    log.line(1.0, "", "step=1 loss=0.5").line(2.0, "", "step=2 loss=nan").by("b");
    log.fail(9.0, "").by("a");
    let reports = [command("b", 0, 0, 0), command("a", 0, 0, 1), launched_as("a-2", command("a", 0, 20, 0))];
    assert_run(&log.reported(&reports, 35), "diverged");
}

#[test]
fn a_command_that_announced_a_requeue_need_not_start_again() {
    let (time, cut) = command("a", 0, 0, 143);
    let cut = StateReport { state: State::Retrying, ..cut };
    let next =
        StateReport { attempt: 1, start_second: None, end_second: None, exit_code: None, ..cut.clone() };
    let mut log = Log::default();
    log.line(1.0, "", "loading").by("a");

    let reports = vec![(time, cut), (time + 1, next)];
    for (now, expected) in [(15, "retrying"), (20 * 3600, "retrying"), (25 * 3600, "lost")] {
        assert_run(&log.reported(&reports, now), expected);
    }
    for name in ["a", "b"] {
        let resumed = launched_as("c", command(name, 1, 20, 0));
        assert_run(&log.reported(&[&reports[..], &[resumed]].concat(), 35), "succeeded");
    }
}

#[test]
fn the_completion_of_one_command_does_not_excuse_the_hang_of_the_next() {
    let [first, second] = [command("a", 0, 0, 0), command("b", 0, 20, 0)];
    for (steps, now, expected) in [(40, 3600, "stalled"), (0, 3600, "running"), (0, 5 * 3600, "stalled")] {
        let mut log = Log::default();
        log.line(1.0, "", "step=1/2 loss=0.9").line(2.0, "", "step=2/2 loss=0.8");
        log.line(3.0, "", "Training complete").by("a").line(20.5, "", "loading");
        for step in 1..=steps {
            log.line(f64::from(20 + step), "", &format!("step={step}/99 loss=0.5"));
        }

        let reports = [first.clone(), launch(&second, 0), (now * SECOND, launch(&second, 0).1)];
        assert_run(&log.by("b").reported(&reports, now + 1), expected);
    }
}

#[test]
fn a_command_that_died_with_its_node_does_not_outlive_the_requeue() {
    let mut log = Log::default();
    log.line(1.0, "", "loading").by("a").line(21.0, "", "resuming").by("b");
    let reports = [launch(&command("a", 0, 0, 1), 0), command("b", 1, 20, 0)];
    assert_run(&log.reported(&reports, 900), "succeeded");
}

#[test]
fn a_quiet_command_after_the_training_is_no_hang() {
    let mut log = Log::default();
    for step in 1..=40 {
        log.line(f64::from(step), "", &format!("step={step} loss=0.5"));
    }
    log.by("a");

    let [training, upload] = [command("a", 0, 0, 0), command("b", 0, 40, 0)];
    let ended = (40 * SECOND, StateReport { end_second: Some(40), ..training.1.clone() });
    let repeated = |end| (3600 * SECOND, launch(end, 0).1);
    let hanging = [launch(&training, 0), repeated(&training)];
    assert_run(&log.reported(&hanging, 3601), "stalled");
    let uploading = [launch(&training, 0), ended, launch(&upload, 100), repeated(&upload)];
    assert_run(&log.reported(&uploading, 3601), "running");
}

#[test]
fn the_loss_of_another_command_is_no_recovery_from_nan() {
    let mut log = Log::default();
    log.line(1.0, "", "step=1 loss=0.5").line(2.0, "", "step=2 loss=nan").by("a");
    log.line(21.0, "", "step=1 loss=0.3").by("b");
    assert_run(&log.reported(&[command("a", 0, 0, 0), command("b", 0, 20, 0)], 35), "diverged");
}

#[test]
fn the_next_command_does_not_undo_an_interruption() {
    let (time, first) = command("a", 0, 0, 130);
    let reports = [(time, StateReport { state: State::Cancelled, ..first }), command("b", 0, 20, 0)];
    assert_run(&Log::default().line(1.0, "", "loading").reported(&reports, 35), "cancelled");
}

#[test]
fn the_only_command_has_the_lines_whose_timestamps_are_rounded_down() {
    let end = command("a", 0, 0, 1);
    assert_run(
        &Log::default().fail(0.0, "").reported(&[launch(&end, 500), end], 35),
        "failed code: KeyError",
    );
}

#[test]
fn a_relaunch_begins_with_its_report_and_not_with_its_second() {
    let mut log = Log::default();
    log.fail(20.1, "").line(20.6, "", "loading");
    let [first, second] = [pod("", 0, "", Some(1)), pod("", 20, "", Some(3))];
    assert_run(
        &log.reported(&[first, launch(&second, 500), second], 35),
        "failed unknown: exited with code 3",
    );
}

#[test]
fn an_attempt_begins_with_its_first_command() {
    let mut log = Log::default();
    log.line(9.0, "", "ValueError: first").line(29.0, "", "KeyError: second").line(41.0, "", "copying");
    for (crashed, next) in [("a", "b"), ("b", "a")] {
        let reports = [command(crashed, 0, 0, 1), command(crashed, 1, 20, 1), command(next, 1, 40, 0)];
        assert_run(&log.reported(&reports, 55), "failed code: KeyError: second");
    }
}

#[test]
fn a_run_that_is_started_again_under_its_id_has_the_cause_of_its_last_launch() {
    let mut log = Log::default();
    log.line(9.0, "", "ValueError: first").line(29.0, "", "KeyError: second");
    let reports = [pod("", 0, "", Some(1)), pod("", 20, "", Some(1))];
    assert_run(&log.reported(&reports, 35), "failed code: KeyError: second");
}

#[test]
fn a_retry_that_needs_action_is_a_failure() {
    let mut log = Log::default();
    log.fail(9.0, "a");
    let (time, crash) = pod("a", 0, "Error", Some(1));
    for (needs_action, expected) in [(false, "retrying code: KeyError"), (true, "failed code: KeyError")] {
        let crash = StateReport { state: State::Retrying, needs_action, ..crash.clone() };
        assert_run(&log.reported(&[whole(0, State::Waiting, ""), (time, crash)], 150), expected);
    }
}

#[test]
fn an_end_need_not_repeat_the_start_or_know_the_outcome() {
    let mut log = Log::default();
    log.line(1.0, "", "copying");
    let (time, running) = whole(0, State::Running, "");
    let running = (time, StateReport { start_second: Some(0), ..running });
    for (state, expected) in [(State::Failed, "failed"), (State::Ended, "stopped")] {
        assert_run(&log.reported(&[running.clone(), whole(5, state, "")], 6), expected);
    }
}

#[test]
fn a_job_retries_until_its_platform_gives_up_or_a_pod_succeeds() {
    let mut log = Log::default();
    log.fail(9.0, "a");
    let mut reports = vec![whole(0, State::Running, ""), pod("a", 0, "Error", Some(1))];
    assert_run(&log.reported(&reports, 15), "retrying code: KeyError");

    let failed =
        log.reported(&[&reports[..], &[whole(12, State::Failed, "BackoffLimitExceeded")]].concat(), 15);
    assert_run(&failed, "failed code: KeyError");
    assert_eq!((&*failed.pod, failed.platform.unwrap().exit_code), ("a", Some(1)));

    log.line(21.0, "b", "copying");
    reports.extend([pod("b", 20, "", Some(0)), whole(31, State::Succeeded, "")]);
    let run = log.reported(&reports, 35);
    assert_run(&run, "succeeded: recovered from a: KeyError");
    assert_eq!((run.is_incident(), run.restarts), (false, 1));
}

#[test]
fn the_next_pod_is_no_silent_peer_of_the_failed_one() {
    let mut log = Log::default();
    for (second, host, step) in [(1.0, "a", 1), (2.0, "a", 2), (21.0, "b", 1), (22.0, "b", 2)] {
        log.line(second, host, &format!("step={step} loss=0.5"));
    }
    for row in [CRASH[0], CRASH[1], "ConnectionResetError: [Errno 104] Connection reset by peer"] {
        log.line(9.0, "a", row);
    }

    let reports = [pod("a", 0, "Error", Some(1)), pod("b", 20, "", Some(0)), whole(31, State::Succeeded, "")];
    assert_run(&log.reported(&reports, 35), "succeeded: recovered from a: ConnectionResetError");
}

#[test]
fn the_last_error_is_the_cause_although_the_exit_is_rounded_down() {
    let mut log = Log::default();
    log.line(1.0, "a", "Scoring the batch").line(10.4, "a", "psql: error: Connection refused");
    let reports = [pod("a", 0, "Error", Some(2)), whole(11, State::Failed, "BackoffLimitExceeded")];
    assert_run(&log.reported(&reports, 15), "failed network: psql");
}

#[test]
fn without_an_error_the_platform_gives_the_cause() {
    for (job_reason, pod_reason, code, expected) in [
        ("DeadlineExceeded", "Error", 137, "failed time_limit: reached its time limit"),
        ("BackoffLimitExceeded", "OOMKilled", 137, "failed out_of_memory: killed because"),
        ("BackoffLimitExceeded", "Error", 137, "failed unknown: ended by SIGKILL"),
        ("BackoffLimitExceeded", "Evicted", 137, "failed preempted: was evicted"),
        ("BackoffLimitExceeded", "StartError", 128, "failed code: cannot start: StartError"),
    ] {
        let reports = [pod("a", 0, pod_reason, Some(code)), whole(11, State::Failed, job_reason)];
        assert_run(&Log::default().line(1.0, "a", "hello").reported(&reports, 15), expected);
        assert_run(&Log::default().reported(&reports, 15), expected);
    }
}

#[test]
fn success_hides_only_a_crash_with_which_the_log_ends() {
    let reports = [whole(11, State::Succeeded, "")];
    let mut log = Log::default();
    log.fail(9.0, "a");
    assert_run(
        &log.reported(&reports, 15),
        "failed code: exited with code 0, but its log ends with an uncaught exception: KeyError",
    );
    assert_run(&log.line(9.0, "a", "using the default").reported(&reports, 15), "succeeded");
}

#[test]
fn lines_do_not_end_a_run_that_is_reported() {
    let mut log = Log::default();
    log.fail(9.0, "a");
    assert_run(&log.reported(&[whole(90, State::Running, "")], 99), "running");
    assert_run(&log.reported(&[whole(90, State::Cancelled, "")], 99), "cancelled");
}

#[test]
fn a_run_waits_until_its_reports_stop() {
    let (time, queued) = whole(9000, State::Waiting, "ImagePullBackOff");
    let blocked = StateReport { part: "a".into(), needs_action: true, ..queued.clone() };
    assert!(!Log::default().reported(&[(time, queued)], 9001).is_incident());

    let reports = [whole(0, State::Running, ""), (time, blocked)];
    let run = Log::default().reported(&reports, 9001);
    assert_run(&run, "waiting code: cannot start: ImagePullBackOff");
    assert!(run.is_incident());
    assert_run(&Log::default().reported(&reports, 9900), "lost");
}

#[test]
fn the_newest_run_of_a_name_counts() {
    let (time, second) = whole(20, State::Running, "");
    let job = fold([
        whole(0, State::Running, ""),
        (time, StateReport { id: "1".into(), ..second }),
        whole(30, State::Failed, ""),
    ]);
    assert_eq!(job.map(|job| (job.latest().state, job.reused_at)), Some((State::Running, Some(time))));
}

fn any_report() -> impl Strategy<Value = (i64, StateReport)> {
    let states = [
        State::Waiting,
        State::Running,
        State::Retrying,
        State::Ended,
        State::Cancelled,
        State::Succeeded,
        State::Failed,
    ];
    let seconds = || prop::option::of(0..5i64);
    (
        0..9i64,
        "[12]",
        "[ab]?",
        0..2u32,
        prop::sample::select(states.to_vec()),
        seconds(),
        seconds(),
        any::<bool>(),
    )
        .prop_map(|(second, id, part, attempt, state, start_second, end_second, needs_action)| {
            let report = StateReport {
                id,
                part,
                attempt,
                state,
                start_second,
                end_second,
                needs_action,
                ..StateReport::default()
            };
            (second * SECOND, report)
        })
}

proptest! {
    #[test]
    fn duplicates_and_the_order_of_reports_do_not_matter(reports in prop::collection::vec(any_report(), 1..9), seed: u64) {
        let mut mixed = [&reports[..], &reports[..reports.len() / 2]].concat();
        fastrand::Rng::with_seed(seed).shuffle(&mut mixed);
        let job = fold(reports);
        prop_assert!(job.is_some());
        prop_assert_eq!(job, fold(mixed));
    }

    #[test]
    fn a_late_repetition_does_not_undo_an_end(delay in 0..999i64, code in 0..2i32, has_job: bool) {
        let start = [whole(0, State::Running, ""), pod("a", 0, "", None)];
        let end = [whole(11, State::Cancelled, ""), pod("a", 0, "", Some(code))];
        let from = usize::from(!has_job);
        let reports = [&start[from..], &end[from..]].concat();
        let late = start[from..].iter().map(|(_, report)| (delay * SECOND, report.clone()));

        let state = |job: Option<Job>| job.unwrap().latest().state;
        prop_assert_eq!(state(fold(reports.iter().cloned().chain(late))), state(fold(reports)));
    }
}
