//! What to do next, and a site's known failures.

use skald_model::{LabelsRef, Timestamp};

use crate::{Category, Confidence, Evidence, KnownFailures, Line, RetryVerdict, Run, Status};

const SITE: &str = "
- {name: mount, pattern: client evicted, category: data, verdict: retry, example: client evicted}
- {name: guard, pattern: GuardError, role: consequence, example: 'GuardError: a step failed'}
- {name: probe, pattern: ProbeError, role: harmless, example: 'ProbeError: no sensor'}";

/// `!` stands for the frames of a traceback.
pub(super) fn diagnose(log: &str) -> Run {
    let log = log.replace(
        '!',
        "Traceback (most recent call last):\n  File \"t.py\", line 3, in <module>\n    main()\n",
    );
    let mut evidence = Evidence::from_lines(
        log.lines().map(|text| Line::default().with_entry(text.as_bytes(), LabelsRef::EMPTY)).collect(),
    );
    evidence.site = KnownFailures::parse(SITE).unwrap().into();
    evidence.diagnose(Timestamp::MAX).to_run(&evidence)
}

#[test]
fn a_default_is_not_given_as_knowledge() {
    for (log, category, confidence, verdict) in [
        ("!NameError: name 'x' is not defined", Category::Code, Confidence::High, RetryVerdict::FixFirst),
        ("!OSError: [Errno 116] Stale file handle", Category::Data, Confidence::High, RetryVerdict::Retry),
        ("!acme.FrobError: no frob", Category::Unknown, Confidence::Medium, RetryVerdict::Unknown),
        ("Killed", Category::OutOfMemory, Confidence::Medium, RetryVerdict::Unknown),
        ("client evicted\n!KeyError: 7", Category::Data, Confidence::High, RetryVerdict::Retry),
        ("!GuardError: no\n!KeyError: 7", Category::Code, Confidence::High, RetryVerdict::FixFirst),
    ] {
        let run = diagnose(log);
        assert_eq!(
            (run.category, run.confidence, run.next.verdict),
            (Some(category), Some(confidence), Some(verdict)),
            "{log}"
        );
    }
}

#[test]
fn advice_is_specific_to_the_cause_or_absent() {
    for (log, verdict) in [
        ("!IndexError: tuple index out of range", "fix first."),
        ("!ValueError: the port must be a number", "fix first."),
        ("!ImportError: libfit.so: undefined symbol: step", "fix first."),
        ("!BrokenPipeError: [Errno 32] Broken pipe", "retry."),
        ("!OSError: [Errno 28] No space left on device", "unknown. Free some space, or write elsewhere."),
    ] {
        assert_eq!(diagnose(log).describe_verdict().unwrap(), verdict, "{log}");
    }
}

#[test]
fn a_failure_of_cuda_within_nccl_is_not_one_of_the_network() {
    let run =
        diagnose("!DistBackendError: NCCL error\nLast error:\nCuda failure 'the driver is insufficient'");
    assert_eq!(run.category, Some(Category::Unknown), "{}", run.cause);
}

#[test]
fn a_known_failure_matches_the_whole_message() {
    let nccl = "torch.distributed.DistBackendError: NCCL error in: group.cpp:7, unhandled system error, NCCL version 2.21\n\
                ncclSystemError: System call (e.g. socket, malloc) or external library call failed or device error.\nLast error:";
    let abort = format!("terminate called after throwing an instance of 'c10::Error'\n  what():  {nccl}");
    let other = "acme.StepError: the step was given up\n  after 3 tries\n  in the first stage";
    for head in [&format!("!{nccl}"), nccl, &abort, &format!("!{other}"), other] {
        for (reason, category, verdict) in [
            (
                "nvmlInit_v2() failed: Driver/library version mismatch",
                Category::Hardware,
                RetryVerdict::RetryElsewhere,
            ),
            (
                "Duplicate GPU detected : rank 3 and rank 2 both on CUDA device 1a",
                Category::Code,
                RetryVerdict::FixFirst,
            ),
            ("Cuda failure 2 'out of memory'", Category::OutOfMemory, RetryVerdict::Unknown),
            ("cannot extend /dev/shm/nccl-x: No space left on device", Category::Data, RetryVerdict::Unknown),
            ("Net : Connection closed by remote peer n7", Category::Network, RetryVerdict::Retry),
        ] {
            let indent = if head.ends_with(':') { "" } else { "  " };
            let run = diagnose(&format!("{head}\n{indent}{reason}"));
            assert!(run.cause.contains(reason), "{head}: {}", run.cause);
            assert_eq!((run.category, run.next.verdict), (Some(category), Some(verdict)), "{}", run.cause);
        }
    }
}

#[test]
fn advice_on_debugging_is_no_part_of_a_cause() {
    let run = diagnose(
        "!RuntimeError: CUDA error: odd\nCompile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.",
    );
    assert_eq!(
        (run.cause.as_str(), run.category),
        ("RuntimeError: CUDA error: odd", Some(Category::Unknown))
    );
}

#[test]
fn the_same_crash_twice_without_progress_needs_a_fix() {
    let attempt =
        |step| format!("hello\nstep={step} loss=1\n!acme.FrobError: no frob\nCommand exited with code 1\n");
    assert_eq!(diagnose(&(attempt(7) + &attempt(7))).next.verdict, Some(RetryVerdict::FixFirst));
    assert_eq!(diagnose(&(attempt(7) + &attempt(9))).next.verdict, Some(RetryVerdict::Unknown));

    let elsewhere =
        attempt(7).replace('!', "Traceback (most recent call last):\n  File \"u.py\", line 3, in <module>\n");
    assert_eq!(diagnose(&(attempt(7) + &elsewhere)).next.verdict, Some(RetryVerdict::Unknown));
}

#[test]
fn an_error_of_an_orderly_end_is_no_failure() {
    for (log, has_failed) in [
        ("Shutting down\n!KeyError: 7\nApplication shutdown complete.", false),
        ("!KeyError: 7\nShutting down\nApplication shutdown complete.", true),
        ("step 8/8\n!RuntimeError: DataLoader worker (pid 9) is killed\nfinal accuracy: 0.7", false),
        ("step 4/8\n!RuntimeError: DataLoader worker (pid 9) is killed\nfinal accuracy: 0.7", true),
        ("!ProbeError: no sensor", false),
    ] {
        assert_eq!(diagnose(log).status == Status::Failed, has_failed, "{log}");
    }
}

#[test]
fn a_dump_of_stacks_is_no_recovery() {
    let dump = "Thread 81 (idle): \"worker\"\n    wait (threading.py:355)\n".repeat(100);
    assert_eq!(
        diagnose(&format!("Watchdog timeout (300 s)\nPyspy dump for PID 81:\n{dump}")).status,
        Status::Failed
    );
}

#[test]
fn buffered_steps_do_not_undo_a_crash() {
    assert_eq!(diagnose("!KeyError: 7\nstep=1 loss=3\nstep=2 loss=2\nstep=3 loss=1").status, Status::Failed);
}
