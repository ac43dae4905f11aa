//! Asks Slurm why a command has got `SIGTERM`. Slurm states the reason only in the job's file, which the command does not see.

use std::io::ErrorKind;
use std::process::Command;
use std::time::Duration;

use skald_runtime::env_var;
use skald_runtime::process::Process;

/// The job's exit waits for the answer.
const TIMEOUT: Duration = Duration::from_secs(1);
const TRIES: usize = 3;
const MAX_OUTPUT_BYTES: u64 = 1 << 10;
const FORMAT: &str = "--Format=RestartCnt:|,State:|,Reason:|,PreemptTime";

/// Slurm's controller, as one command sees it.
pub(super) struct Controller {
    /// The ID of the job, while there is a point in asking about it.
    job: Option<String>,
    attempt: u32,
}

impl Controller {
    /// `attempt` is the number of requeues before this start of the job.
    pub(super) fn new(attempt: u32) -> Self {
        // The other tasks of a step spare the controller.
        let is_first_task = env_var("SLURM_PROCID").is_none_or(|task| task == "0");
        Self { job: if is_first_task { super::identity::slurm_job(&env_var) } else { None }, attempt }
    }

    /// Returns the state, as `sacct` names it, in which the job's attempt is ending. Returns `None` if the job goes on, or if Slurm does
    /// not say. Once Slurm has named a state or has been too slow, it is not asked again.
    pub(super) async fn final_state(&mut self) -> Option<&'static str> {
        let mut command = Command::new("squeue");
        command.args(["--noheader", "--states=all", FORMAT, "--jobs", self.job.as_ref()?]);

        // At a time limit, Slurm signals all processes of the job twice, which can end `squeue`.
        for _ in 0..TRIES {
            let state = match Process::spawn(&mut command).ok()?.output(TIMEOUT, MAX_OUTPUT_BYTES).await {
                Ok(row) => Some(parse(&String::from_utf8_lossy(&row), self.attempt)?),
                Err(error) if error.kind() == ErrorKind::TimedOut => None,
                Err(_) => continue,
            };
            self.job = None;
            return state;
        }
        None
    }
}

/// While the processes of a job end, its state is `COMPLETING`, and only other fields tell what the state will be.
fn parse(row: &str, attempt: u32) -> Option<&'static str> {
    Some(match Vec::from_iter(row.split('|'))[..] {
        [restarts, ..] if restarts.parse().ok() > Some(attempt) => "REQUEUED",
        [.., time] if time.starts_with(char::is_numeric) => "PREEMPTED",
        [_, _, "TimeLimit", _] => "TIMEOUT",
        [_, _, "NodeDown", _] => "NODE_FAIL",
        // This is also how a job looks whose script has succeeded and left the command behind.
        [_, "COMPLETING" | "CANCELLED", "None", _] => "CANCELLED",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Slurm 22.05 has printed these rows for processes that had just got `SIGTERM`.
    #[test]
    fn tells_why_a_job_ends() {
        for (row, expected) in [
            ("0|COMPLETING|None|N/A ", Some("CANCELLED")),
            ("0|COMPLETING|TimeLimit|N/A ", Some("TIMEOUT")),
            ("0|COMPLETING|NodeDown|N/A ", Some("NODE_FAIL")),
            ("0|COMPLETING|None|2027-01-06T06:41:52 ", Some("PREEMPTED")),
            ("1|COMPLETING|job requeued in held state|N/A ", Some("REQUEUED")),
            ("0|COMPLETING|NonZeroExitCode|N/A ", None),
            ("0|RUNNING|None|N/A ", None),
            ("", None),
        ] {
            assert_eq!(parse(row, 0), expected, "{row}");
        }
        assert_eq!(parse("1|COMPLETING|None|N/A ", 1), Some("CANCELLED"));
    }
}
