//! Hangs, nodes and their kernel logs.

use super::*;
use crate::kernel::KernelLine;
use crate::paths::RunFile;
use crate::{Accounting, Activity, Category};

const XID_79: &str = "NVRM: Xid (PCI:0000:17:00): 79, pid=9, GPU has fallen off the bus.";
const KERNEL_KILL: &str = "Memory cgroup out of memory: Killed process 9 (python)";

impl Log {
    /// Returns the status after `minutes` of silence, if the accounting said `RUNNING` after `observed` of them.
    fn status_while_running(&self, observed: i64, minutes: i64) -> Status {
        let last = self.0.last().unwrap().time;
        let mut accounting = Accounting::default();
        accounting.add("sacct", "7|RUNNING", last + observed * 60 * SECOND);

        let mut evidence = Evidence::from_lines(self.0.clone());
        evidence.add_job(accounting.job(&RunFile::new("slurm-7.out")).unwrap(), last);
        evidence.diagnose(last + minutes * 60 * SECOND).status
    }

    #[track_caller]
    fn expect_hang_after(&self, minutes: i64) {
        let statuses = [minutes - 1, minutes + 1].map(|minutes| self.status_while_running(minutes, minutes));
        assert_eq!(statuses, [Status::Running, Status::Stalled]);
    }
}

#[test]
fn the_allowed_silence_follows_from_the_last_line() {
    for (last, minutes) in [
        ("step=30 loss=1", 8),
        ("lr changed", 8),
        ("max_pause=45m", 45),
        ("Running evaluation\n  Batch size = 8", 120),
        ("Saving checkpoint at step 30", 120),
    ] {
        Log::default().steps(&[0], 0..30).rank(30.0, 0, last).expect_hang_after(minutes);
    }
    Log::default().repeat(&[0], 0..200, "solved cell #").expect_hang_after(8);
    Log::default().rank(0.0, 0, "hello").rank(30.0, 0, "compiling").expect_hang_after(240);
}

#[test]
fn earlier_pauses_count_unless_they_preceded_the_first_step() {
    Log::default().steps(&[0], 0..31).steps(&[0], 1230..1260).expect_hang_after(60);
    Log::default().rank(0.0, 0, "hello").steps(&[0], 1230..1260).expect_hang_after(8);
}

#[test]
fn old_accounting_proves_no_hang() {
    assert_eq!(Log::default().steps(&[0], 0..30).status_while_running(2, 600), Status::Running);
}

#[test]
fn a_time_limit_after_hours_of_silence_is_a_hang() {
    let stop = "slurmstepd: error: *** JOB 7 ON n1 CANCELLED AT 2026-03-01T12:00:00 DUE TO TIME LIMIT ***";
    for (seconds, cause) in [(90.0, "slurmstepd"), (9030.0, "hung: no output for 2h30m after step 29; then")]
    {
        Log::default().steps(&[0], 0..30).line(seconds, "pod-0", stop).expect(Status::Failed, cause);
    }
}

fn failure(lines: &[&str]) -> Diagnosis {
    let mut log = Log::default();
    for line in lines {
        log.line(0.0, "", line);
    }
    log.diagnose_after(3600)
}

#[test]
fn finds_the_node_of_the_failed_rank() {
    let exits = [
        "srun: error: n1: task 0: Exited with exit code 1",
        "srun: error: n2.lab: tasks 1-2: Exited with exit code 1",
    ];
    let crash = ["[rank1]: KeyError: 3"];
    assert_eq!(failure(&[&crash[..], &exits].concat()).node, "n2");

    // The tasks are launchers here, and not ranks.
    let report = ["  host      : n1.lab", "  rank      : 1 (local_rank: 1)"];
    assert_eq!(failure(&[&crash[..], &report, &exits].concat()).node, "n1");
    assert_eq!(failure(&[&["0: [rank1]: KeyError: 3"][..], &exits].concat()).node, "");
}

#[test]
fn a_kernel_log_explains_only_what_it_can_have_caused() {
    for (error, kernel, expected) in [
        ("RuntimeError: CUDA error: unknown error", XID_79, Some(Category::Hardware)),
        ("RuntimeError: CUDA error: unknown error", "NVRM: Xid (PCI:0000:17:00): 31, MMU Fault", None),
        ("RuntimeError: CUDA error: unknown error", KERNEL_KILL, None),
        ("KeyError: 3", XID_79, None),
        ("srun: error: n1: task 0: Killed", KERNEL_KILL, Some(Category::OutOfMemory)),
    ] {
        let mut diagnosis = failure(&[error, "srun: error: n1: task 0: Exited with exit code 1"]);
        if diagnosis.kernel_range().is_some_and(|range| range.contains(0)) {
            diagnosis.add_kernel_log(&[KernelLine { node: "n1".into(), time: 0, text: kernel.into() }]);
        }

        let is_explained = diagnosis.findings[0].message.starts_with("kernel of n1");
        assert_eq!(is_explained.then(|| diagnosis.category.unwrap()), expected, "{error}, {kernel}");
    }
}

#[test]
fn an_event_of_a_pod_is_no_sign_of_life() {
    let mut log = Log::default();
    log.steps(&[0], 0..30).line(
        400.0,
        "",
        r#"level=info msg="Marking for deletion" reason=TaintManagerEviction kind=Pod name=fit"#,
    );
    assert_eq!(log.status_while_running(3, 3), Status::Stalled);
}

#[test]
fn a_resubmitted_job_has_its_own_cause() {
    let mut log = Log::default();
    log.line(0.0, "fit-a", "hello").line(1.0, "fit-a", "SyntaxError: old");
    log.line(300.0, "fit-b", "starting").line(301.0, "fit-b", "SyntaxError: new");
    assert_eq!(Evidence::from_lines(log.0).diagnose(400 * SECOND).findings[0].message, "SyntaxError: new");
}

#[test]
fn the_first_line_of_a_pod_begins_a_job_unless_it_waited_for_the_old_one() {
    for (first_line, is_new) in [
        ("SyntaxError: new", true),
        ("ModuleNotFoundError: No module named 'timm'", true),
        ("ConnectionRefusedError: [Errno 111] Connection refused", true),
        ("[rank1]: EOFError: Ran out of input", false),
        ("RuntimeError: Rank 1 successfully reached monitoredBarrier, but received errors", false),
        ("RuntimeError: Connection closed by peer [10.0.0.7]:4711", false),
        ("torch.distributed.DistNetworkError: The client socket has timed out after 600000ms", false),
        (
            "torch.distributed.DistStoreError: Timed out after 601 seconds waiting for clients. 1/2 clients joined.",
            false,
        ),
    ] {
        let mut log = Log::default();
        log.line(0.0, "fit-a", "[rank0]: hello").line(1.0, "fit-a", "[rank0]: SyntaxError: old");
        log.line(600.0, "fit-b", first_line);

        let diagnosis = Evidence::from_lines(log.0).diagnose(900 * SECOND);
        let cause = if is_new { first_line } else { "SyntaxError: old" };
        assert_eq!(diagnosis.findings[0].message, cause);
    }
}

#[test]
fn a_second_crash_in_one_stream_has_its_own_cause() {
    let mut log = Log::default();
    log.line(0.0, "fit", "hello").line(1.0, "fit", "SyntaxError: old").line(
        3000.0,
        "fit",
        "SyntaxError: new",
    );
    assert_eq!(Evidence::from_lines(log.0).diagnose(3100 * SECOND).findings[0].message, "SyntaxError: new");
}

#[test]
fn a_container_that_crashes_at_once_has_its_own_cause_unless_it_is_in_a_crash_loop() {
    for (restart, cause) in [(300.0, "SyntaxError: old"), (3000.0, "SyntaxError: new")] {
        let mut log = Log::default();
        log.line(0.0, "fit", "step=1 loss=1").line(1.0, "fit", "SyntaxError: old");
        log.line(restart, "fit", "SyntaxError: new");

        let container = |line: &Line| {
            let instance = Some((line.time > SECOND).to_string());
            let mut activity = Activity { instance, ..Activity::for_line(line) };
            activity.add(line);
            activity
        };
        let activities = log.0.iter().map(container).collect();
        let evidence = Evidence { activities, ..Evidence::from_lines(log.0) };
        assert_eq!(evidence.diagnose(3100 * SECOND).findings[0].message, cause);
    }
}

impl Log {
    /// Adds what a handler in top-level code logs.
    fn handle(&mut self, seconds: f64) -> &mut Self {
        let rows = [
            "ERROR upload failed",
            "Traceback (most recent call last):",
            "  File \"t.py\", line 3, in <module>",
            "OSError: busy",
        ];
        for row in rows {
            self.rank(seconds, 0, row);
        }
        self
    }
}

#[test]
fn a_pause_after_a_handler_in_top_level_code_is_no_restart() {
    let mut log = Log::default();
    log.steps(&[0], 0..9).handle(9.0).steps(&[0], 90..99).handle(99.0);
    let diagnosis = log.diagnose_after(60);
    assert_eq!((diagnosis.status, diagnosis.restarts), (Status::Running, 0));
}

#[test]
fn a_restart_from_a_late_checkpoint_is_no_handler() {
    let mut log = Log::default();
    log.steps(&[0], 0..9)
        .handle(9.0)
        .rank(80.0, 0, "loading the checkpoint")
        .steps(&[0], 90..99)
        .handle(99.0);
    assert_eq!(log.diagnose_after(60).status, Status::Failed);
}

#[test]
fn reports_that_keep_coming_decide_whether_a_logged_exception_was_caught() {
    let mut log = Log::default();
    log.steps(&[0], 0..9).handle(9.0);
    let mut accounting = Accounting::default();
    accounting.add("sacct", "7|RUNNING", 9 * SECOND);
    let job = accounting.job(&RunFile::new("slurm-7.out")).unwrap();

    let status = |job, seconds| {
        let mut evidence = Evidence::from_lines(log.0.clone());
        evidence.add_job(job, 9 * SECOND);
        evidence.diagnose(seconds * SECOND).status
    };
    assert_eq!(status(job.clone(), 90), Status::Failed);
    assert_eq!(status(job.clone().repeated(), 90), Status::Running);
    assert_eq!(status(job.repeated(), 900), Status::Lost);
}
