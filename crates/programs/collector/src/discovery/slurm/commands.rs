//! Runs `squeue`, `sacct` and `sinfo`, and reads their output.

use std::collections::HashMap;
use std::io;
use std::process::Command;
use std::time::Duration;

use skald_formats::job_facts::{JobFacts, State, count_gpus};
use skald_runtime::process::Process;

use super::files::Naming;
use super::jobs::{Ending, Job, QueuedJob};

const TIMEOUT: Duration = Duration::from_mins(1);
const MAX_OUTPUT_BYTES: u64 = 256 << 20;
const IDS_PER_CALL: usize = 1000;
/// Longer job names are cut off.
const MAX_NAME_BYTES: usize = 256;

/// The columns of `squeue --Format`.
const COLUMNS: [&str; 26] = [
    "JobArrayID",
    "JobID",
    "ArrayJobID",
    "ArrayTaskID",
    "State",
    "BatchFlag",
    "BatchHost",
    "Name",
    "UserID",
    "UserName",
    "Account",
    "Cluster",
    "Partition",
    "NodeList",
    "NumNodes",
    "NumTasks",
    "tres-alloc",
    "tres-per-job",
    "tres-per-node",
    "tres-per-task",
    "StartTime",
    "EndTime",
    "RestartCnt",
    "WorkDir",
    "StdOut",
    "StdErr",
];

/// The values of [`COLUMNS`] for one job.
struct Row<'a>(&'a [&'a str]);

/// Returns the batch jobs that the controller knows.
pub(super) async fn queue() -> io::Result<Vec<QueuedJob>> {
    // A job's owner chooses its name and paths, and could forge a row if the delimiter were known.
    let delimiter = format!("|{:016x}|", skald_runtime::random());
    let format = COLUMNS.map(|column| format!("{column}:{delimiter}")).join(",");

    // Unlike the arguments of a process, its environment is hidden from other users.
    let mut command = Command::new("squeue");
    command
        .args(["--noheader", "--all", "--states=all"])
        .env_remove("SQUEUE_FORMAT")
        .env("SQUEUE_FORMAT2", format);
    parse_queue(&run(command).await?, &delimiter)
}

/// Returns how the jobs with `ids` ended, as far as the cluster keeps an accounting.
pub(super) async fn endings(ids: &[String]) -> HashMap<String, Ending> {
    let mut endings = HashMap::new();
    for ids in ids.chunks(IDS_PER_CALL) {
        let mut command = Command::new("sacct");
        command.args([
            "--noheader",
            "--parsable2",
            "--allocations",
            "--format=JobID,State,End",
            "--jobs",
            &ids.join(","),
        ]);

        match run(command).await {
            Ok(output) => endings.extend(output.lines().filter_map(parse_ending)),
            Err(error) => {
                tracing::warn!(%error, "failed to ask sacct how jobs ended that squeue no longer lists");
                break;
            }
        }
    }
    endings
}

/// Returns those of `nodes` that are down, as a host list. Slurm does not record why it has requeued a job.
pub(super) async fn down_nodes(nodes: &str) -> String {
    let mut command = Command::new("sinfo");
    command.args(["--noheader", "--all", "--states=down", "--format=%N", &format!("--nodes={nodes}")]);

    let output = run(command).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to ask sinfo whether a node has failed");
        String::new()
    });
    output.split_whitespace().collect::<Vec<_>>().join(",")
}

async fn run(mut command: Command) -> io::Result<String> {
    let process = Process::spawn(command.env("SLURM_TIME_FORMAT", "%s"))?;
    let output = process.output(TIMEOUT, MAX_OUTPUT_BYTES).await?;
    Ok(String::from_utf8_lossy(&output).into_owned())
}

fn parse_ending(row: &str) -> Option<(String, Ending)> {
    let (id, rest) = row.split_once('|')?;
    let (state, end) = rest.split_once('|')?;
    let state = State::from_slurm(state).filter(|state| !state.is_active())?;
    Some((id.to_owned(), Ending { state, second: end.parse().ok()? }))
}

fn parse_queue(output: &str, delimiter: &str) -> io::Result<Vec<QueuedJob>> {
    let values: Vec<_> = output.split(delimiter).collect();
    let rows = values.chunks_exact(COLUMNS.len());
    if !matches!(rows.remainder(), [rest] if rest.trim().is_empty()) {
        return Err(io::Error::other("its output does not have the requested columns"));
    }
    Ok(rows.filter_map(|values| Row(values).to_job()).collect())
}

impl Row<'_> {
    fn to_job(&self) -> Option<QueuedJob> {
        if self.number("BatchFlag")? == 0 {
            return None;
        }

        let state = State::from_slurm(self.text("State"));
        let has_ended = state.is_some_and(|state| !state.is_active());
        let name = self.text("Name");
        let facts = JobFacts {
            job: self.text("JobArrayID").trim().to_owned(),
            state: state.unwrap_or_default(),
            name: name[..name.floor_char_boundary(MAX_NAME_BYTES)].to_owned(),
            owner: self.text("UserName").to_owned(),
            account: self.text("Account").to_owned(),
            nodes: self.text("NodeList").to_owned(),
            down_nodes: String::new(),
            gpus: self.gpus(),
            start_second: self.text("StartTime").parse().ok(),
            // For an active job, this is its time limit.
            end_second: if has_ended { self.text("EndTime").parse().ok() } else { None },
            requeues: self.number("RestartCnt").unwrap_or(0),
        };

        let naming = Naming {
            id: self.text("JobID"),
            array: self.number("ArrayTaskID").map(|_| [self.text("ArrayJobID"), self.text("ArrayTaskID")]),
            name,
            user: &facts.owner,
            first_node: self.text("BatchHost"),
            directory: self.text("WorkDir"),
            requeues: facts.requeues,
            has_many_tasks: self.number("NumTasks").max(self.number("NumNodes")) > Some(1),
        };
        let job = Job {
            user_id: self.number("UserID")?,
            cluster: self.text("Cluster").to_owned(),
            partition: self.text("Partition").to_owned(),
            shared_by_array: naming.sharing_array(self.text("StdOut")).map(str::to_owned),
            outputs: naming.outputs([self.text("StdOut"), self.text("StdErr")]),
            facts,
        };
        Some(QueuedJob { job, is_in_transition: state.is_none() })
    }

    /// The allocation lists GPUs only if the accounting tracks them. Otherwise, they are counted from the request.
    fn gpus(&self) -> u32 {
        let times = |resources, count| {
            count_gpus(self.text(resources)).saturating_mul(self.number(count).unwrap_or(1))
        };
        let counts = [
            count_gpus(self.text("tres-alloc")),
            count_gpus(self.text("tres-per-job")),
            times("tres-per-node", "NumNodes"),
            times("tres-per-task", "NumTasks"),
        ];
        counts.into_iter().find(|count| *count > 0).unwrap_or(0)
    }

    fn text(&self, column: &str) -> &str {
        let value = COLUMNS.iter().zip(self.0).find(|(name, _)| **name == column);
        value
            .map(|(_, value)| *value)
            .filter(|value| !["(null)", "N/A", "n/a"].contains(value))
            .unwrap_or_default()
    }

    fn number(&self, column: &str) -> Option<u32> {
        self.text(column).parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A row of Slurm 22.05, with `NAME` for the name of the job.
    const ROW: &str = "7_3#9#7#3#RUNNING#1#gpu1#NAME#1001#ada#(null)#lab#main#gpu[1-2]#2#2#cpu=2,node=2#N/A#gres:gpu:4#N/A#100#3700#0#/w#\
                       /w/slurm-9.out#/w/slurm-9.out#\n";

    #[test]
    fn a_name_cannot_forge_a_row() {
        let forged = format!("a\n{}", ROW.replace('#', "|"));
        let queue = parse_queue(&ROW.replace("NAME", &forged).repeat(2), "#").unwrap();

        assert_eq!(queue.len(), 2);
        let Job { facts, user_id, outputs, .. } = &queue[1].job;
        assert_eq!((facts.job.as_str(), facts.account.as_str(), *user_id), ("7_3", "", 1001));
        assert_eq!((facts.gpus, facts.start_second, facts.end_second), (8, Some(100), None));
        assert_eq!(outputs[0], "/w/slurm-7_3.out");
    }

    #[test]
    fn other_output_is_not_an_empty_queue() {
        assert!(parse_queue("", "#").unwrap().is_empty());
        assert!(parse_queue("7 main fit ada R\n", "#").is_err());
    }
}
