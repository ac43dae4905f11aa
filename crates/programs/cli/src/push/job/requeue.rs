//! Tells a requeue from Slurm's other reasons for `SIGTERM`. Slurm names the reason only in the job's file.

use std::process::Command;
use std::time::Duration;

use skald_runtime::process::Process;

use crate::session::env_var;

/// The job's exit waits for the answer.
const TIMEOUT: Duration = Duration::from_secs(1);
const MAX_OUTPUT_BYTES: u64 = 1 << 10;

/// Returns `true` if this is the first task of a job that Slurm is going to start again. The other tasks spare the controller.
pub(super) async fn is_requeued() -> bool {
    let is_first = env_var("SLURM_PROCID").is_none_or(|task| task == "0");
    let restarts_before = env_var("SLURM_RESTART_COUNT").and_then(|count| count.parse().ok()).unwrap_or(0);
    is_first && restarts().await > Some(restarts_before)
}

async fn restarts() -> Option<u32> {
    let mut command = Command::new("squeue");
    command.args(["--noheader", "--Format=RestartCnt", "--jobs", &super::identity::slurm_job(&env_var)?]);
    let output = Process::spawn(&mut command).ok()?.output(TIMEOUT, MAX_OUTPUT_BYTES).await.ok()?;
    String::from_utf8_lossy(&output).trim().parse().ok()
}
