//! Tests of the diagnosis, on recorded and on invented runs.

use proptest::prelude::*;
use skald_model::LabelsRef;
use skald_model::time::SECOND;
use skald_records::rank::parse as parse_rank;

mod attempts;
mod clusters;
mod envelopes;
mod executions;
mod jobs;
mod reports;
mod verdicts;
mod workflows;

use crate::{Diagnosis, Evidence, Finding, FindingKind, Level, Line, Origin, Status};

const NCCL_TIMEOUT: &str = "[E1226 ProcessGroupNCCL.cpp:616] Watchdog caught collective operation timeout: \
                            WorkNCCL(SeqNum=91, OpType=ALLREDUCE) ran for 600011 milliseconds before timing out.";
const CLOSED: &str = "RuntimeError: Connection closed by peer [10.0.0.7]:4410";
const OOM: &str = "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB";

/// The lines of a run, as they are stored without the collector's stages.
#[derive(Default)]
struct Log(Vec<Line>);

impl Log {
    fn line(&mut self, seconds: f64, host: &str, text: &str) -> &mut Self {
        let level = [("ERROR", Level::Error), ("WARN", Level::Harmless), ("INFO", Level::Harmless)];
        let level =
            level.into_iter().find(|(name, _)| text.contains(name)).map_or(Level::Unknown, |pair| pair.1);
        let origin = Origin { host: host.to_owned(), rank: parse_rank(text) };
        let line = Line { time: (seconds * SECOND as f64) as i64, origin, level, ..Line::default() };
        self.0.push(line.with_entry(text.as_bytes(), LabelsRef::EMPTY));
        self
    }

    /// Adds a line of a rank that has its own pod.
    fn rank(&mut self, seconds: f64, rank: u32, text: &str) -> &mut Self {
        self.line(seconds, &format!("pod-{rank}"), &format!("[rank{rank}]: {text}"))
    }

    /// Adds one step per second.
    fn steps(&mut self, ranks: &[u32], steps: std::ops::Range<u32>) -> &mut Self {
        for (step, rank) in steps.flat_map(|step| ranks.iter().map(move |rank| (step, *rank))) {
            self.rank(step.into(), rank, &format!("step={step} loss=0.5"));
        }
        self
    }

    /// Adds a line every 20 seconds, with the second in place of `#`.
    fn repeat(&mut self, ranks: &[u32], seconds: std::ops::Range<u32>, text: &str) -> &mut Self {
        for (second, rank) in
            seconds.step_by(20).flat_map(|second| ranks.iter().map(move |rank| (second, *rank)))
        {
            self.rank(second.into(), rank, &text.replace('#', &second.to_string()));
        }
        self
    }

    /// Returns the status and the cause just after the last line.
    fn state(&mut self) -> String {
        let Diagnosis { status, findings, .. } = self.diagnose_after(1);
        format!("{status:?} {}", findings.first().map_or_default(Finding::summary)).trim().to_owned()
    }

    fn raise(&mut self, seconds: f64, ranks: &[u32], exception: &str) -> &mut Self {
        let rows = ["Traceback (most recent call last):", "  File \"t.py\", line 3, in step", exception];
        for (row, rank) in rows.iter().flat_map(|row| ranks.iter().map(move |rank| (row, *rank))) {
            self.rank(seconds, rank, row);
        }
        self
    }

    fn diagnose_after(&mut self, seconds: i64) -> Diagnosis {
        self.0.sort_by_key(|line| line.time);
        let now = self.0.last().map_or(0, |line| line.time) + seconds * SECOND;
        Evidence::from_lines(self.0.clone()).diagnose(now)
    }

    /// Asserts the status an hour after the last line, and how the cause begins.
    #[track_caller]
    fn expect(&mut self, status: Status, cause: &str) -> Diagnosis {
        let diagnosis = self.diagnose_after(3600);
        let summary = diagnosis.findings.first().map_or_default(Finding::summary);
        let is_expected = summary.starts_with(cause) && summary.is_empty() == cause.is_empty();
        assert!(diagnosis.status == status && is_expected, "{:?}, {summary:?}", diagnosis.status);
        diagnosis
    }
}

fn recording(name: &str) -> Log {
    let path =
        format!("{}/../../programs/skald/tests/analysis/torchrun/{name}.log", env!("CARGO_MANIFEST_DIR"));
    let mut log = Log::default();
    for row in std::fs::read_to_string(path).unwrap().lines() {
        let fields: Vec<_> = row.splitn(4, ' ').collect();
        let clock = fields[0][11..].trim_end_matches('Z').split(':');
        log.line(clock.fold(0.0, |sum, part| sum * 60.0 + part.parse::<f64>().unwrap()), "pod", fields[3]);
    }
    log
}

#[test]
fn hyperparameters_are_not_ranks() {
    assert_eq!(parse_rank("{'lora_rank': 16}"), None);
    assert_eq!(parse_rank("2026-01-02 03:04:05,678 INFO [rank 1] step 19"), Some(1));
    assert_eq!(parse_rank(r#"{"lora_rank": 16, "global_rank": 3}"#), Some(3));
}

#[test]
fn a_quoted_exception_is_not_a_failure() {
    for (line, level, status) in [
        ("INFO read, skipped 3 samples (ValueError: bad)", Level::Harmless, Status::Stopped),
        ("read, skipped 3 samples (ValueError: bad)", Level::Error, Status::Stopped),
        ("Training completed, skipped 3 samples (ValueError: bad)", Level::Error, Status::Succeeded),
        ("ERROR no samples left (ValueError: bad)", Level::Error, Status::Failed),
        ("loading samples (ValueError: bad) failed", Level::Error, Status::Failed),
        ("ValueError: bad (KeyError: 3)", Level::Error, Status::Failed),
    ] {
        let mut log = Log::default();
        log.steps(&[0], 0..9).rank(9.0, 0, line).0.last_mut().unwrap().level = level;
        assert_eq!(log.diagnose_after(3600).status, status, "{line}");
    }
}

#[test]
fn global_rank_takes_precedence() {
    assert_eq!(parse_rank(r#"{"local_rank": 1, "rank": 9}"#), Some(9));
    assert_eq!(parse_rank(r#"{"local_rank": 1}"#), Some(1));
}

#[test]
fn explains_recorded_torchrun_jobs() {
    recording("success").expect(Status::Succeeded, "");
    recording("exception").expect(Status::Failed, "rank 2: RuntimeError: mat1 and mat2");
    recording("exception-plain").expect(Status::Failed, "rank 3: RuntimeError: mat1 and mat2");
    recording("kill").expect(Status::Failed, "rank 1: killed by SIGKILL");
    // torchrun's own report names another rank as the root cause of both hangs.
    recording("hang").expect(Status::Failed, "rank 3: went silent after step 11");
    recording("hang-plain").expect(Status::Failed, "rank 2: went silent");
    recording("nan").expect(Status::Diverged, "rank 1: the loss became NaN: step=12 loss=nan");
    let restart = recording("restart").expect(Status::Succeeded, "recovered from rank 1: RuntimeError: mat1");
    assert_eq!(restart.restarts, 1);
}

#[test]
fn joins_interleaved_tracebacks() {
    let mut log = Log::default();
    log.steps(&[0, 1, 2], 0..9).raise(9.0, &[0, 1, 2], OOM);
    let text = &log.expect(Status::Failed, "rank 0: torch.OutOfMemoryError").findings[0].text;
    assert_eq!(*text, format!("Traceback (most recent call last):\n  File \"t.py\", line 3, in step\n{OOM}"));
}

#[test]
fn reports_the_last_exception_of_a_chain() {
    let mut log = Log::default();
    log.raise(1.0, &[0], "KeyError: 'label'")
        .rank(1.0, 0, "")
        .rank(1.0, 0, "During handling of the above exception, another exception occurred:")
        .raise(1.0, &[0], "data.BadSample: row 7");
    assert!(
        log.expect(Status::Failed, "rank 0: data.BadSample: row 7").findings[0].text.contains("KeyError")
    );
}

#[test]
fn names_the_root_of_a_chain() {
    let mut log = Log::default();
    log.raise(1.0, &[0], "OSError: No space left on device")
        .rank(1.0, 0, "During handling of the above exception, another exception occurred:")
        .raise(1.0, &[0], "RuntimeError: unexpected pos")
        .expect(
            Status::Failed,
            "rank 0: RuntimeError: unexpected pos (after OSError: No space left on device)",
        );
}

#[test]
fn explains_a_native_abort() {
    for (what, cause) in
        [("CUDA error: ECC", "rank 1: CUDA error: ECC"), (NCCL_TIMEOUT, "rank 2: went silent")]
    {
        let mut log = Log::default();
        log.steps(&[0, 1, 2], 0..9)
            .rank(9.0, 1, "terminate called after throwing an instance of 'c10::Error'")
            .rank(9.0, 1, &format!("  what():  {what}"))
            .rank(9.0, 1, "The stacktrace below might be incorrect.")
            .rank(9.0, 1, "frame #0: c10d::ProcessGroupNCCL::abort()")
            .rank(600.0, 0, NCCL_TIMEOUT);
        assert!(
            log.expect(Status::Failed, cause)
                .findings
                .iter()
                .any(|finding| finding.text.contains("frame #0"))
        );
    }
}

#[test]
fn quotes_the_last_words_of_a_silent_rank() {
    for (line, ending) in [
        ("Shard 7 is corrupt, exiting", "; its last line: Shard 7 is corrupt, exiting"),
        ("No data at step 8", "; its last line: No data at step 8"),
        ("step=8 loss=0.4", ", without an error"),
    ] {
        let mut log = Log::default();
        log.steps(&[0, 1, 2], 0..9).rank(9.0, 1, line).raise(12.0, &[0, 2], CLOSED);
        log.expect(Status::Failed, &format!("rank 1: went silent after step 8{ending}"));
    }
}

#[test]
fn external_connection_error_precedes_those_of_collectives() {
    let mut log = Log::default();
    log.steps(&[0, 1, 2], 0..9).raise(9.0, &[0, 1], CLOSED);
    log.raise(10.0, &[2], "ConnectionResetError: [Errno 104] Connection reset by peer");
    log.expect(Status::Failed, "rank 2: ConnectionResetError");
}

#[test]
fn rank_recovers_by_completing() {
    for (ranks, remark) in [(&[0, 1][..], "uploading"), (&[0][..], "WARNING upload failed, continuing")] {
        let mut log = Log::default();
        log.steps(ranks, 0..9).rank(9.0, 0, remark).raise(9.0, &[0], "HTTPError: 502");
        for rank in ranks {
            log.rank(14.0, *rank, "Training completed");
        }
        log.expect(Status::Succeeded, "recovered from rank 0: HTTPError");
        log.rank(15.0, 0, "Job finished with exit code 1").expect(Status::Failed, "rank 0: HTTPError");
    }
}

#[test]
fn handled_errors_are_not_failures() {
    let mut log = Log::default();
    log.steps(&[0, 1], 0..20).raise(5.5, &[1], "OSError: upload failed").rank(7.5, 0, "ERROR cache miss");
    log.expect(Status::Stopped, "recovered from rank 1: OSError");
    assert_eq!(log.diagnose_after(10).status, Status::Running);
    log.rank(20.0, 0, "Training completed").expect(Status::Succeeded, "recovered from rank 1: OSError");
    log.raise(21.0, &[0], "OSError: disk quota").expect(Status::Failed, "rank 0: OSError: disk quota");
}

#[test]
fn epilogues_do_not_undo_a_crash() {
    for epilogue in [
        "srun: error: gpu-03: task 0: Exited with exit code 1\nJob finished at Sat Dec 26 12:00:00 UTC 2026",
        "Training finished with exit code 1",
        "Training completed",
        "wandb: Run summary:\nwandb:   train/global_step 30\nwandb:   epoch 3\nwandb:   loss 0.66",
        "Summary:\nglobal_step 30\nepoch 3\nloss 0.66",
        "Removing the checkpoint of step 10\nSaving emergency checkpoint at step 31",
        "40%|## | 401/1000 [03:26<05:00]\n40%|## | 401/1000 [03:27<05:00]",
    ] {
        for (exception, delay) in [(OOM, 1.0), (OOM, 100.0), ("KeyError: 3", 5.0)] {
            let mut log = Log::default();
            log.steps(&[0], 0..31).raise(31.0, &[0], exception);
            for row in epilogue.lines() {
                log.rank(31.0 + delay, 0, row);
            }
            log.expect(Status::Failed, &format!("rank 0: {exception}"));
        }
    }
    let mut log = Log::default();
    log.steps(&[0], 0..9).rank(9.0, 0, "Training finished with exit code 1");
    log.expect(Status::Failed, "rank 0: exited with code 1");
}

#[test]
fn job_without_steps_recovers_by_logging_on() {
    let mut log = Log::default();
    log.raise(1.0, &[0], "OSError: retrying")
        .rank(90.0, 0, "working")
        .expect(Status::Failed, "rank 0: OSError");
    log.rank(91.0, 0, "working").rank(92.0, 0, "working").expect(Status::Stopped, "recovered from rank 0");
}

#[test]
fn lines_of_a_sidecar_are_no_recovery() {
    let mut log = Log::default();
    log.repeat(&[0], 0..400, "GET /healthz 200 # ms");
    for line in &mut log.0 {
        line.container = 1;
    }
    log.raise(1.0, &[0], "ValueError: bad shape").expect(Status::Failed, "rank 0: ValueError");

    for line in &mut log.0 {
        line.container = 0;
    }
    log.expect(Status::Stopped, "recovered from rank 0");
}

#[test]
fn repeated_lines_of_a_sidecar_hide_no_hang() {
    for chatter in ["level=info msg=\"flushed\"", "level=error msg=\"failed to flush: connection refused\""] {
        let mut log = Log::default();
        for step in 1..=110 {
            log.line(f64::from(step), "fit", &format!("step={step}/5000 loss=1.5"));
        }
        for second in (115..1000).step_by(10) {
            log.line(f64::from(second), "fit", chatter);
            log.0.last_mut().unwrap().container = 1;
        }
        assert_eq!(Evidence::from_lines(log.0).diagnose(1000 * SECOND).status, Status::Lost, "{chatter}");
    }
}

#[test]
fn only_a_retry_undoes_the_failure_of_a_task() {
    for [train, cleanup] in [["train", "cleanup"], ["", ""]] {
        let mut log = Log::default();
        log.line(0.0, train, "INFO - Starting attempt 1")
            .line(50.0, train, "Traceback (most recent call last):\n  File \"t.py\"\nKeyError: 3")
            .line(51.0, train, "INFO - Marking task as FAILED. dag_id=d, task_id=train")
            .line(70.0, cleanup, "INFO - Marking task as SUCCESS. dag_id=d, task_id=cleanup");
        let cause = if train.is_empty() { "KeyError" } else { "train: KeyError" };
        log.expect(Status::Failed, cause);
        log.line(200.0, train, "INFO - Marking task as SUCCESS. dag_id=d, task_id=train");
        log.expect(Status::Succeeded, &format!("recovered from {cause}"));
    }
}

#[test]
fn blames_the_rank_whose_last_words_were_a_warning() {
    let mut log = Log::default();
    log.steps(&[0, 1, 2, 3], 0..30).rank(3.5, 1, "WARN slow disk");
    log.rank(31.0, 2, "WARN the mount does not respond");
    for rank in 0..4 {
        log.rank(630.0, rank, NCCL_TIMEOUT);
    }
    log.expect(Status::Failed, "rank 2: went silent after a warning: the mount");
}

#[test]
fn quiet_ranks_do_not_explain_an_error_of_another() {
    let mut log = Log::default();
    log.steps(&[1, 2, 3], 0..3).steps(&[0], 0..60).expect(Status::Stopped, "");
    assert_eq!(log.raise(60.0, &[0], OOM).expect(Status::Failed, "rank 0: torch.Out").findings.len(), 1);
    let mut log = Log::default();
    log.steps(&[1], 0..3).steps(&[0], 0..60).raise(60.0, &[0], "KeyError: 3");
    assert_eq!(log.expect(Status::Failed, "rank 0: KeyError").findings[1].kind, FindingKind::Silent);
}

#[test]
fn understands_how_frameworks_end() {
    for ending in [
        "`Trainer.fit` stopped: `max_epochs=2` reached.",
        "Monitored metric val_loss did not improve in the last 3 records. Signaling Trainer to stop.",
        "Training completed\nException ignored in: <function Loader.__del__>\nTraceback (most recent call last):\n  File\nKeyError: 3",
    ] {
        let mut log = Log::default();
        log.steps(&[0], 0..9);
        for row in ending.lines() {
            log.rank(9.0, 0, row);
        }
        log.expect(Status::Succeeded, "");
    }
    let mut log = Log::default();
    // Mixed precision skips a step whose gradients overflow.
    log.line(1.0, "", "{'loss': 0.07, 'grad_norm': nan}").expect(Status::Stopped, "");
    log.line(2.0, "", "{'loss': 0.0, 'grad_norm': nan}").line(
        3.0,
        "",
        "{'train_runtime': 3, 'train_loss': 0.9}",
    );
    log.expect(Status::Diverged, "the loss became NaN");
}

#[test]
fn exit_shows_the_last_lines_that_name_no_rank() {
    let mut log = Log::default();
    log.line(1.0, "pod", "shard 0042 has no samples left");
    for pid in 0..7 {
        log.line(2.0, "pod", &format!("Sending process {pid} closing signal SIGTERM"));
    }
    log.line(3.0, "pod", "failed (exitcode: 1) local_rank: 2 (pid: 7)");
    assert!(
        log.expect(Status::Failed, "rank 2: exited with code 1").findings[0].text.starts_with("shard 0042")
    );
}

#[test]
fn success_needs_evidence() {
    for text in ["epoch 3 training finished", "training finished with errors", "step done", "saving model"] {
        Log::default().steps(&[0], 0..5).rank(5.0, 0, text).expect(Status::Stopped, "");
    }
    Log::default().steps(&[0], 0..9).rank(2.5, 0, "warm-up run completed").expect(Status::Stopped, "");
}

#[test]
fn partial_completion_is_not_success() {
    for text in [
        "Finished training epoch 2 of 10",
        "Finished training epoch 2",
        "Training completed for epoch 2/10",
        "Training finished, 2/10 epochs",
        "Fold 1/5: training finished after epoch 10/10",
        "Training complete: 40%",
        "Tokenizer training completed",
        "Checkpoint completed successfully",
        "Do not interrupt before training is complete.",
        "Training finished. Could not save the model",
    ] {
        let mut log = Log::default();
        assert_eq!(log.steps(&[0], 0..5).rank(5.0, 0, text).state(), "Running", "{text}");
        let status = Evidence::from_lines(log.0.clone()).diagnose(skald_model::time::DAY).status;
        assert!(matches!(status, Status::Stopped | Status::Lost), "{text}: {status}");
    }
}

#[test]
fn remarks_do_not_undo_a_completion() {
    for text in [
        "Training completed. Do not forget to share your model on huggingface.co/models =)",
        "Finished training epoch 10 of 10",
        "Training complete: 100%",
        "Training complete: 95% accuracy",
        "12/26 18:00:00 Training completed, best epoch 7/10, 93/100 correct",
        "Early stopping at epoch 7/100",
        "Training completed for 10 epochs",
    ] {
        assert_eq!(Log::default().steps(&[0], 0..5).rank(5.0, 0, text).state(), "Succeeded", "{text}");
    }
}

#[test]
fn completion_of_a_stage_does_not_hide_a_hang() {
    for text in ["Finished training epoch 2 of 10", "Reward model training completed"] {
        for end in [10, 20] {
            let mut log = Log::default();
            log.steps(&[2], 0..end).steps(&[0, 1, 3], 0..60);
            for rank in 0..4 {
                log.rank(9.5, rank, text);
            }
            log.expect(Status::Stalled, "rank 2: went silent");
        }
    }
}

#[test]
fn rank_that_completes_early_neither_ends_nor_stalls_the_run() {
    let mut log = Log::default();
    log.steps(&[2], 0..10).rank(10.0, 2, "Training completed").steps(&[0, 1], 0..60);
    assert_eq!(log.state(), "Running");
    log.expect(Status::Stopped, "");
    log.rank(60.0, 0, "Training completed").expect(Status::Succeeded, "");
}

#[test]
fn evaluation_on_one_rank_does_not_undo_a_completion() {
    let mut log = Log::default();
    log.steps(&[0, 1], 0..10).rank(10.0, 0, "Training completed").rank(10.0, 1, "Training completed");
    log.repeat(&[0], 20..200, "eval batch #").expect(Status::Succeeded, "");
}

#[test]
fn jax_shutdown_is_a_follow_up_error() {
    let mut log = Log::default();
    log.steps(&[0, 1, 2, 3], 0..9);
    for rank in [0, 1, 3] {
        let text = "F1226 client.h:80] Terminating process because the JAX distributed service detected fatal \
                    errors. This most likely indicates that another task died";
        log.rank(10.0, rank, text).0.last_mut().unwrap().level = Level::Fatal;
    }
    log.expect(Status::Failed, "rank 2: went silent after step 8");
    log.raise(11.0, &[2], OOM).expect(Status::Failed, "rank 2: torch.OutOfMemoryError");
}

#[test]
fn explains_a_program_that_did_not_start() {
    for (text, cause) in [
        ("/bin/bash: line 1: torchrun: command not found\nJob finished", "/bin/bash: line 1: torchrun"),
        ("python: can't open file 't.py': [Errno 2] No such file or directory", "python: can't open file"),
        ("python3: can't open file 't.py': [Errno 2] No such file or directory", "python3: can't open file"),
        ("/usr/bin/python3: No module named train", "/usr/bin/python3: No module"),
        ("sh: 1: ./train: not found", "sh: 1: ./train"),
        ("bash: ./train: Permission denied", "bash: ./train"),
    ] {
        let mut log = Log::default();
        for row in text.lines() {
            log.line(1.0, "", row);
        }
        log.expect(Status::Failed, cause);
    }
    let mut log = Log::default();
    log.line(1.0, "", "job.sh: line 3: module: command not found").line(2.0, "", "loading data");
    assert_eq!(log.state(), "Running");
}

#[test]
fn explains_uncaught_errors_of_julia_and_r() {
    for (text, cause) in [
        ("ERROR: LoadError: bad size\nStacktrace:\n [1] top-level scope", "LoadError: bad size"),
        ("ERROR: MethodError: no f\nClosest candidates are:\nStacktrace:\n [1] g()", "MethodError"),
        ("Error in fit(x) : bad label\nExecution halted", "Error in fit(x) : bad label"),
        (
            "Error in fit(x) :\n  bad label\nCalls: main -> fit\nExecution halted",
            "Error in fit(x) : bad label",
        ),
    ] {
        for rows in [text.lines().collect(), vec![text]] {
            let mut log = Log::default();
            log.steps(&[0], 0..9);
            for row in rows {
                log.rank(9.0, 0, row);
            }
            assert_eq!(
                log.expect(Status::Failed, &format!("rank 0: {cause}")).findings[0].text,
                text.trim_start_matches("ERROR: ")
            );
        }
    }
    // R's `try` prints the error and goes on.
    let mut log = Log::default();
    assert_eq!(
        log.line(1.0, "", "Error in fit(x) : bad label").line(2.0, "", "next model").state(),
        "Running"
    );
}

#[test]
fn finds_the_rank_that_the_others_left_behind() {
    let mut log = Log::default();
    log.steps(&[2], 0..10).steps(&[0, 1, 3], 0..60);
    assert_eq!(log.diagnose_after(1).status, Status::Stalled);
    let cause = "rank 2: went silent after step 9, while the others reached step 59";
    log.expect(Status::Stalled, cause);
    log.raise(90.0, &[0, 1, 3], "RuntimeError: no data for 30 s").expect(Status::Failed, cause);
}

#[test]
fn finds_a_silent_rank_without_steps() {
    let mut log = Log::default();
    for (rank, count) in [(0, 200), (1, 5), (2, 200)] {
        for second in 0..count {
            log.rank(f64::from(second), rank, "working");
        }
    }
    log.expect(Status::Stalled, "rank 1: went silent");
}

#[test]
fn heartbeats_do_not_hide_a_hang() {
    for text in ["2026-01-01 12:00:00,# watchdog ok", "heartbeat seq=# mem=7.#", "step=9 waiting, uptime=#s"]
    {
        let mut log = Log::default();
        assert_eq!(log.steps(&[0, 1, 2], 0..10).repeat(&[0, 1, 2], 10..1700, text).state(), "Running");
        assert_eq!(
            log.repeat(&[0, 1, 2], 1700..2000, text).state(),
            "Stalled only heartbeats for 32 minutes"
        );
        assert!(log.steps(&[0, 2], 10..11).state().starts_with("Stalled rank 1: went silent after step 9"));

        let mut log = Log::default();
        assert_eq!(
            log.steps(&[1], 0..10).steps(&[0, 2], 0..200).repeat(&[1], 10..200, text).state(),
            "Running"
        );
        assert_eq!(
            log.steps(&[0, 2], 200..400).repeat(&[1], 200..400, text).state(),
            "Stalled rank 1: went silent after step 9, while the others reached step 399; it logs only a heartbeat"
        );
    }
}

#[test]
fn healthy_runs_with_repetitive_lines_are_running() {
    const ALL: &[u32] = &[0, 1, 2];
    for text in ["evaluated # samples", "wrote a shard in #ms", "heartbeat step=#", "alive, #/9000 files"] {
        assert_eq!(Log::default().steps(ALL, 0..10).repeat(ALL, 10..4000, text).state(), "Running", "{text}");
    }
    let beating = |ranks: &[u32]| {
        let mut log = Log::default();
        log.repeat(ranks, 10..4000, "heartbeat");
        log
    };
    assert_eq!(beating(ALL).state(), "Running", "no steps");
    assert_eq!(
        beating(&[1, 2]).steps(&[1, 2], 0..5).steps(&[0], 0..4000).state(),
        "Running",
        "only rank 0 logs"
    );
    assert_eq!(
        beating(ALL).steps(ALL, 0..5).repeat(&[0], 5..4000, "scored #").state(),
        "Running",
        "rank 0 works"
    );
    assert_eq!(beating(ALL).steps(ALL, 0..1).steps(ALL, 1500..1501).state(), "Running", "slow steps");
}

#[test]
fn only_rank_without_an_error_is_not_healthy() {
    let mut log = Log::default();
    log.steps(&[0, 1, 2], 0..9).raise(9.0, &[0, 2], "RuntimeError: odd");
    let findings = log.expect(Status::Failed, "rank 0: RuntimeError: odd").findings;
    assert_eq!((findings[1].kind, findings[1].worker.as_str()), (FindingKind::Silent, "rank 1"));
}

#[test]
fn ingestion_delay_is_not_silence() {
    assert_eq!(
        Log::default().steps(&[0], 0..50).steps(&[1], 0..60).diagnose_after(1).status,
        Status::Running
    );
}

#[test]
fn error_of_a_rank_stands_although_the_others_continue() {
    let mut log = Log::default();
    log.steps(&[2], 0..10).steps(&[0, 1], 0..200).rank(10.0, 2, "CUDA out of memory");
    log.expect(Status::Failed, "rank 2: CUDA out of memory");
}

#[test]
fn rank_0_speaks_for_ranks_that_log_no_progress() {
    let mut log = Log::default();
    for rank in 0..4 {
        log.rank(0.0, rank, "starting");
    }
    log.steps(&[0], 1..200).raise(20.0, &[1], "OSError: retrying").expect(Status::Stopped, "recovered");
    log.rank(800.0, 0, NCCL_TIMEOUT).expect(Status::Failed, "rank 0: Watchdog");
    log.rank(800.0, 1, NCCL_TIMEOUT)
        .rank(800.0, 2, NCCL_TIMEOUT)
        .expect(Status::Failed, "rank 3: went silent");
    log.raise(199.5, &[3], OOM).expect(Status::Failed, "rank 3: torch.OutOfMemoryError");
}

#[test]
fn finds_a_rank_that_never_logged() {
    let mut log = Log::default();
    log.rank(0.0, 0, "world_size=3")
        .raise(9.0, &[0, 1], CLOSED)
        .expect(Status::Failed, "rank 2: went silent");
}

#[test]
fn blames_the_straggler_if_every_rank_times_out() {
    let mut log = Log::default();
    log.steps(&[1], 0..9).steps(&[0, 2], 0..10);
    for rank in 0..3 {
        log.rank(610.0, rank, NCCL_TIMEOUT);
    }
    log.expect(Status::Failed, "rank 1: went silent after step 8");
}

#[test]
fn network_error_is_the_cause_if_no_rank_is_missing() {
    let mut log = Log::default();
    log.steps(&[0, 1], 0..9).raise(9.0, &[1], "ConnectionResetError: Connection reset by peer");
    log.raise(10.0, &[0], CLOSED).expect(Status::Failed, "rank 1: ConnectionResetError");
}

#[test]
fn understands_exits_reported_by_other_launchers() {
    for (host, report, cause) in [
        (
            "pod-1",
            "msg=\"container main ended\" reason=OOMKilled exit_code=137",
            "rank 1: killed because it ran",
        ),
        (
            "head",
            "mpirun noticed that process rank 1 with PID 0 on node n exited on signal 11",
            "rank 1: ended by",
        ),
        ("head", "srun: error: n3: task 1: Out Of Memory", "rank 1: killed because it ran out of memory"),
        (
            "head",
            "ProcessExitedException: process 1 terminated with signal SIGKILL",
            "rank 1: killed by SIGKILL",
        ),
        (
            "pod-1",
            "[launch.py:325] ['python', 't.py'] exits with return code = -9",
            "rank 1: killed by SIGKILL",
        ),
        ("pod-1", "failed (exitcode: 3) local_rank: 0 (pid: 7)", "rank 1: exited with code 3"),
    ] {
        let mut log = Log::default();
        log.steps(&[0, 1, 2], 0..9)
            .raise(9.0, &[0], CLOSED)
            .line(12.0, host, report)
            .expect(Status::Failed, cause);
    }
}

#[test]
fn keeps_ray_workers_apart() {
    let mut log = Log::default();
    let rows = |exception| ["Traceback (most recent call last):", "  File \"t.py\", line 3", exception];
    for (peer, own) in rows(CLOSED).into_iter().zip(rows(OOM)) {
        log.line(1.0, "head", &format!("\x1b[36m(RayTrainWorker pid=7)\x1b[0m {peer}"));
        log.line(1.0, "head", &format!("\x1b[36m(RayTrainWorker pid=8)\x1b[0m {own}"));
    }
    log.expect(Status::Failed, OOM);
}

#[test]
fn tells_local_ranks_of_several_nodes_apart() {
    let mut log = Log::default();
    for (host, local, global) in [("a", 0, 0), ("a", 1, 1), ("b", 0, 2), ("b", 1, 3)] {
        for step in 0..9 {
            log.line(step.into(), host, &format!("[default{local}]:step={step}"));
        }
        if global != 3 {
            log.line(600.0, host, &format!("[default{local}]:[rank{global}]:{NCCL_TIMEOUT}"));
        }
    }
    assert_eq!(log.expect(Status::Failed, "rank 3: went silent").workers.len(), 4);
}

#[test]
fn launcher_names_the_rank_of_an_unprefixed_traceback() {
    let mut log = Log::default();
    log.line(1.0, "pod", "Traceback (most recent call last):\n  File \"t.py\"\nImportError: no apex");
    log.line(2.0, "pod", "failed (exitcode: 1) local_rank: 2 (pid: 7)");
    log.expect(Status::Failed, "rank 2: ImportError: no apex");
}

#[test]
fn preemption_blames_no_rank() {
    let mut log = Log::default();
    log.steps(&[0, 1], 0..9).line(9.0, "head", "api.SignalException: Process 1 got signal: 15");
    log.expect(Status::Failed, "head: api.SignalException");
}

#[test]
fn new_pod_supersedes_the_failure_once_it_makes_progress() {
    let mut log = Log::default();
    log.line(1.0, "job-a", "step=1")
        .line(2.0, "job-a", "ERROR CUDA out of memory")
        .line(30.0, "job-b", "starting");
    log.expect(Status::Failed, "job-a: CUDA out of memory");
    log.line(31.0, "job-b", "step=1").line(32.0, "job-b", "Training completed");
    assert_eq!(log.expect(Status::Succeeded, "recovered from job-a").restarts, 1);
}

#[test]
fn reads_errors_from_json_lines() {
    let line = r#"{"rank":1,"msg":"step failed","exc_info":"Traceback (most recent call last):\n  File\nKeyError: 3"}"#;
    Log::default().line(1.0, "pod", line).expect(Status::Failed, "rank 1: KeyError: 3");
}

#[test]
fn nan_is_the_cause_only_if_it_lasts() {
    let mut log = Log::default();
    log.steps(&[0, 1], 0..9).rank(3.5, 1, "{'loss': nan, 'epoch': 0.1}").rank(8.5, 0, "best loss: inf");
    log.expect(Status::Stopped, "recovered from rank 1: a loss that was NaN");
    // The clock of rank 0 is behind.
    log.rank(10.0, 1, "step=9 loss=inf").rank(9.5, 0, "step=10 loss=nan");
    log.expect(Status::Diverged, "rank 1: the loss became infinite");
    log.raise(11.0, &[0], "ValueError: loss is NaN")
        .expect(Status::Failed, "rank 1: the loss became infinite");
}

proptest! {
    #[test]
    fn clock_skew_does_not_change_the_culprit(
        culprit in 0u32..4,
        skews in prop::array::uniform4(-SECOND / 2..SECOND / 2),
        raises in any::<bool>(),
    ) {
        let (mut log, others): (_, Vec<_>) = (Log::default(), (0..4).filter(|rank| *rank != culprit).collect());
        log.steps(&[0, 1, 2, 3], 1..9).raise(9.1, &others, CLOSED);
        if raises {
            log.raise(9.0, &[culprit], OOM);
        }
        log.0.iter_mut().for_each(|line| line.time += skews[line.origin.rank.unwrap() as usize]);
        let findings = log.expect(Status::Failed, &format!("rank {culprit}: ")).findings;
        let kinds: Vec<_> = findings.iter().map(|finding| finding.kind).collect();
        prop_assert_eq!(kinds[0], if raises { FindingKind::Error } else { FindingKind::Silent });
        prop_assert_eq!(&kinds[1..], &[FindingKind::FollowUp; 3]);
    }

    /// Any excerpt of a run is valid evidence, because the time range can cut it anywhere.
    #[test]
    fn failed_runs_always_have_a_cause(
        name in prop::sample::select(vec!["kill", "hang", "restart"]),
        keep in prop::collection::vec(prop::bool::weighted(0.2), 300),
    ) {
        let (mut log, mut keep) = (recording(name), keep.into_iter());
        log.0.retain(|_| keep.next().unwrap_or(true));
        let diagnosis = log.diagnose_after(0);
        prop_assert!(diagnosis.status != Status::Failed || !diagnosis.findings[0].recovered);
    }
}
