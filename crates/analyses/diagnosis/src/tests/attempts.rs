//! What follows a fault.

use super::verdicts::diagnose;
use super::*;
use crate::paths::RunFile;
use crate::{Category, Confidence, RetryVerdict};

const UNCAUGHT: &str = "Traceback (most recent call last):\n  File \"t.py\", line 3, in <module>\n";

impl Log {
    fn crash(&mut self, seconds: f64, rank: u32, exception: &str) -> &mut Self {
        for row in format!("{UNCAUGHT}{exception}").lines() {
            self.rank(seconds, rank, row);
        }
        self
    }
}

#[test]
fn steps_after_a_crash_are_a_new_attempt_in_any_file() {
    for file in ["fit.err", "nohup.out", "slurm-7.out", "fit.o4711", ""] {
        for opening in ["", "reading the shards\n"] {
            let log = format!(
                "{opening}{UNCAUGHT}TypeError: bad call\n{opening}step=1 loss=3\nstep=2 loss=2\n{UNCAUGHT}BrokenPipeError: Broken pipe"
            );
            let line = Line { source: RunFile::new(file).source.into(), ..Line::default() };
            let lines = log.lines().map(|text| line.clone().with_entry(text.as_bytes(), LabelsRef::EMPTY));

            let diagnosis = Evidence::from_lines(lines.collect()).diagnose(i64::MAX);
            let findings = Vec::from_iter(diagnosis.findings.iter().map(Finding::summary));
            assert_eq!(
                findings,
                ["BrokenPipeError: Broken pipe", "recovered from TypeError: bad call"],
                "{file}"
            );
            assert_eq!(diagnosis.restarts, 1, "{file}");
        }
    }
}

#[test]
fn steps_after_the_opening_line_were_not_in_a_buffer() {
    let run = diagnose("hello\n!KeyError: 7\nhello\nstep=1 loss=3\nstep=2 loss=2");
    assert_eq!((run.status, run.restarts), (Status::Stopped, 1));
}

#[test]
fn buffered_steps_do_not_part_a_crash_from_its_exit() {
    let run = diagnose("!KeyError: 7\nstep=1 loss=3\nstep=2 loss=2\nsaving\nCommand exited with code 1");
    assert_eq!((run.cause.as_str(), run.restarts), ("KeyError: 7", 0));

    let run =
        diagnose("hello\n!KeyError: 7\nhello\nstep=1 loss=3\nstep=2 loss=2\nCommand exited with code 1");
    assert_eq!((run.cause.as_str(), run.restarts), ("exited with code 1", 1));
}

#[test]
fn steps_of_another_rank_are_no_new_attempt() {
    let mut log = Log::default();
    log.steps(&[0], 0..200).steps(&[1], 0..9).crash(9.0, 1, "KeyError: 3").crash(200.0, 0, CLOSED);
    assert_eq!(log.expect(Status::Failed, "rank 1: KeyError").restarts, 0);
}

#[test]
fn steps_without_a_rank_are_a_new_attempt_if_the_ranks_had_ended() {
    let crash = |rank, exception| {
        Vec::from_iter(format!("{UNCAUGHT}{exception}").lines().map(|row| format!("[rank{rank}]: {row}\n")))
            .concat()
    };
    let exit = "failed (exitcode: 1) local_rank: 0 (pid: 7)\n";
    for (between, rank, cause) in [
        (String::new(), 0, "rank 0: OSError"),
        (crash(1, "KeyError: 3"), 1, "rank 1: OSError"),
        (exit.to_owned(), 1, "rank 1: OSError"),
        (String::new(), 1, "rank 0: KeyError"),
    ] {
        let log = [
            &crash(0, "KeyError: 3"),
            &between,
            "step=1 loss=3\nstep=2 loss=2\n",
            &crash(rank, "OSError: busy"),
        ]
        .concat();
        let run = diagnose(&log);
        assert!(run.cause.starts_with(cause), "{log}{}", run.cause);
        assert_eq!(run.restarts, usize::from(cause.ends_with("OSError")), "{log}");
    }
}

#[test]
fn ranks_that_restart_together_make_one_attempt() {
    let mut log = Log::default();
    log.steps(&[0, 1], 0..9).crash(9.0, 1, "KeyError: 3").steps(&[0], 10..11).crash(600.0, 0, CLOSED);
    log.steps(&[0, 1], 700..709).crash(709.0, 0, OOM);
    assert_eq!(log.expect(Status::Failed, "rank 0: torch.OutOfMemoryError").restarts, 1);
}

#[test]
fn the_restart_of_one_rank_mends_no_other() {
    let mut log = Log::default();
    log.rank(0.0, 0, "hello")
        .steps(&[0, 1], 0..9)
        .crash(9.0, 1, "KeyError: 3")
        .crash(10.0, 0, CLOSED)
        .steps(&[0], 90..99);
    log.expect(Status::Failed, "rank 1: KeyError");
}

#[test]
fn steps_that_go_on_at_once_are_no_new_attempt() {
    let mut log = Log::default();
    log.steps(&[0], 0..99).crash(50.5, 0, "KeyError: 3");
    assert_eq!(log.expect(Status::Stopped, "recovered from rank 0: KeyError").restarts, 0);
}

#[test]
fn the_same_crash_at_the_same_step_needs_a_fix() {
    let run = diagnose(&"step=1 loss=3\nstep=2 loss=2\n!acme.FrobError: no frob\n".repeat(2));
    assert_eq!((run.restarts, run.next.verdict), (1, Some(RetryVerdict::FixFirst)));
}

#[test]
fn many_later_lines_are_no_recovery() {
    let dump = "a block of the allocator\n".repeat(100);
    for fault in ["CUDA out of memory", "ERROR giving up\nKeyError: 7"] {
        assert_eq!(diagnose(&format!("{fault}\n{dump}")).status, Status::Failed, "{fault}");
    }
    assert_eq!(diagnose(&format!("ERROR no cache\nKeyError: 7\n{dump}Done.")).status, Status::Succeeded);
}

#[test]
fn a_stated_end_outranks_a_guess_from_a_word() {
    for (log, cause, category) in [
        ("Killed\nCommand exited with code 139", "ended by SIGSEGV", Category::Code),
        ("Killed\nCommand exited with code 143", "ended by SIGTERM", Category::Unknown),
        ("Killed\nCommand exited with code 3", "exited with code 3", Category::Unknown),
        ("Killed\nCommand exited with code 137", "Killed", Category::OutOfMemory),
        ("Killed\nCommand terminated by signal 11", "ended by SIGSEGV", Category::Code),
        ("Process finished with exit code 139", "ended by SIGSEGV", Category::Code),
        ("ERROR no libcuda.so here\nCommand exited with code 139", "ended by SIGSEGV", Category::Code),
    ] {
        let run = diagnose(log);
        assert!(run.cause.starts_with(cause) && run.category == Some(category), "{log}: {}", run.cause);
    }
}

#[test]
fn one_of_two_different_crashes_is_not_certain() {
    for (first, second, confidence) in [
        ("KeyError: 'lr'", "KeyError: 'seed'", Confidence::Medium),
        ("FileNotFoundError: '/a/x.csv'", "FileNotFoundError: '/a/y.csv'", Confidence::Medium),
        (OOM, "NameError: name 'x' is not defined", Confidence::Medium),
        (OOM, "RuntimeError: odd", Confidence::High),
        ("KeyError: 3", "KeyError: 4", Confidence::High),
    ] {
        let run = diagnose(&format!("!{first}\nstarting\n!{second}"));
        assert_eq!(run.confidence, Some(confidence), "{first}, {second}");
    }
}
