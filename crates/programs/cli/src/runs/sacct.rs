//! Asks Slurm's accounting about the jobs that wrote some files.

use std::io;
use std::process::Command;
use std::time::Duration;

use skald_diagnosis::{Accounting, Job};
use skald_model::Timestamp;
use skald_model::time::SECOND;
use skald_runtime::process::Process;

const TIMEOUT: Duration = Duration::from_secs(20);
const MAX_OUTPUT_BYTES: u64 = 64 << 20;
const IDS_PER_CALL: usize = 2000;
/// What `sacct` says on a cluster without a database, and on a machine that belongs to no cluster.
const NO_ACCOUNTING: [&str; 2] = ["storage is disabled", "configuration source"];
/// How long before or after a job its files can have been written, by the clock of a file server.
const SLACK_SECONDS: i64 = 15 * 60;

/// Returns the accounting of the jobs with `ids`, which is empty on a machine or cluster that has none.
pub(super) async fn ask(ids: &[String], now: Timestamp) -> io::Result<Accounting> {
    let mut accounting = Accounting::default();
    for ids in ids.chunks(IDS_PER_CALL) {
        let mut command = Command::new("sacct");
        command
            .args(["--parsable2", "--duplicates", "--format", Accounting::FORMAT, "--jobs", &ids.join(",")])
            .env("SLURM_TIME_FORMAT", "%s");
        let Ok(process) = Process::spawn(&mut command) else { break };

        match process.output(TIMEOUT, MAX_OUTPUT_BYTES).await {
            Ok(output) => {
                String::from_utf8_lossy(&output).lines().for_each(|row| accounting.add("/", row, now));
            }
            Err(error) if NO_ACCOUNTING.iter().any(|words| error.to_string().contains(words)) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(accounting)
}

/// Returns `true` if `job` ran at `time`. Files from another cluster have the IDs of unrelated jobs.
pub(super) fn ran_at(job: &Job, time: Timestamp) -> bool {
    let facts = job.latest();
    let second = time / SECOND;
    let has_started = facts.start_second.is_some_and(|start| start.saturating_sub(SLACK_SECONDS) <= second);
    has_started && facts.end_second.is_none_or(|end| second <= end.saturating_add(SLACK_SECONDS))
}
