//! Runs `squeue`, `sacct` and `sinfo`, and reads their output.

use std::collections::HashMap;
use std::io;
use std::process::Command;
use std::time::Duration;

use skald_formats::state_report::{State, StateReport, count_gpus, cut_host_list};
use skald_runtime::process::Process;
use tokio::time::Instant;

use super::files::Naming;
use super::jobs::{Ending, Job, QueuedJob};

const TIMEOUT: Duration = Duration::from_mins(1);
/// The reports of all jobs wait for `sinfo`, which is asked once for each interrupted job.
const MAX_SINFO_TIME: Duration = Duration::from_secs(30);
const MAX_OUTPUT_BYTES: u64 = 256 << 20;
const IDS_PER_CALL: usize = 1000;
/// Longer job names and reasons are cut off.
const MAX_TEXT_BYTES: usize = 256;
/// A longer host list would make a report too large, and loses its last nodes.
const MAX_NODES_BYTES: usize = 6 << 10;
/// Greater numbers are Slurm's own codes, such as 125 for a lack of memory.
const MAX_SIGNAL: i32 = 64;

/// Parts of the reasons for which a job waits until a person acts (see `man squeue`). `PerJob` and `QOSMin` are in those of the limits
/// that a job violates alone. A hold by the job's owner is deliberate, and is not among them.
const LASTING_REASONS: [&str; 12] = [
    "DependencyNeverSatisfied",
    "PartitionTimeLimit",
    "PartitionNodeLimit",
    "PartitionConfig",
    "BadConstraints",
    "AccountNotAllowed",
    "QOSNotAllowed",
    "PerJob",
    "QOSMin",
    "JobHeldAdmin",
    "JobHoldMaxRequeue",
    "failed requeued held",
];

/// The columns of `squeue --Format`.
const COLUMNS: [&str; 28] = [
    "JobArrayID",
    "JobID",
    "ArrayJobID",
    "ArrayTaskID",
    "State",
    "Reason",
    "exit_code",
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

/// Returns the batch jobs that the controller knows, and that `admit` accepts.
pub(super) async fn queue(admit: impl FnMut(&QueuedJob) -> bool) -> io::Result<Vec<QueuedJob>> {
    // A job's owner chooses its name and paths, and could forge a row if the delimiter were known.
    let delimiter = format!("|{:016x}|", skald_runtime::random());
    let format = COLUMNS.map(|column| format!("{column}:{delimiter}")).join(",");

    // Unlike the arguments of a process, its environment is hidden from other users.
    let mut command = Command::new("squeue");
    command
        .args(["--noheader", "--all", "--states=all"])
        .env_remove("SQUEUE_FORMAT")
        .env("SQUEUE_FORMAT2", format);
    parse_queue(&run(command).await?, &delimiter, admit)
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
            "--format=JobID,State,End,ExitCode",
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

/// Finds the nodes that are down, during one refresh. Slurm does not record why it has requeued a job.
#[derive(Default)]
pub(super) struct DownNodes {
    /// The answer for each host list.
    known: HashMap<String, String>,
    spent: Duration,
}

impl DownNodes {
    /// Returns those of `nodes` that are down, as a host list. Returns none once `sinfo` has taken [`MAX_SINFO_TIME`].
    pub(super) async fn among(&mut self, nodes: &str) -> String {
        self.ask(nodes, ask_sinfo).await
    }

    async fn ask(&mut self, nodes: &str, sinfo: impl AsyncFnOnce(&str) -> String) -> String {
        if !self.known.contains_key(nodes) && self.spent < MAX_SINFO_TIME {
            let started = Instant::now();
            self.known.insert(nodes.to_owned(), sinfo(nodes).await);
            self.spent += started.elapsed();
        }
        self.known.get(nodes).cloned().unwrap_or_default()
    }
}

async fn ask_sinfo(nodes: &str) -> String {
    let mut command = Command::new("sinfo");
    command.args(["--noheader", "--all", "--states=down", "--format=%N", &format!("--nodes={nodes}")]);

    let output = run(command).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to ask sinfo whether a node has failed");
        String::new()
    });
    cut_host_list(&output.split_whitespace().collect::<Vec<_>>().join(","), MAX_NODES_BYTES)
}

async fn run(mut command: Command) -> io::Result<String> {
    // By default, the list of an array's tasks is cut off after 64 characters.
    let process = Process::spawn(command.env("SLURM_TIME_FORMAT", "%s").env("SLURM_BITSTR_LEN", "0"))?;
    let output = process.output(TIMEOUT, MAX_OUTPUT_BYTES).await?;
    Ok(String::from_utf8_lossy_owned(output))
}

fn parse_ending(row: &str) -> Option<(String, Ending)> {
    let [id, state, end, exit] = row.split('|').collect::<Vec<_>>().try_into().ok()?;
    let StateReport { state, reason, .. } = StateReport::default().with_slurm_state(state)?;
    let ending = Ending { state, reason, exit_code: exit_code(state, exit), second: end.parse().ok()? };
    state.is_final().then(|| (job_id(id), ending))
}

fn parse_queue(
    output: &str,
    delimiter: &str,
    mut admit: impl FnMut(&QueuedJob) -> bool,
) -> io::Result<Vec<QueuedJob>> {
    let mut queue = Vec::new();
    let mut values = Vec::new();
    for value in output.split(delimiter) {
        values.push(value);
        if values.len() == COLUMNS.len() {
            queue.extend(Row(&values).to_job().filter(&mut admit));
            values.clear();
        }
    }

    if !matches!(values[..], [rest] if rest.trim().is_empty()) {
        return Err(io::Error::other("its output does not have the requested columns"));
    }
    Ok(queue)
}

/// The tasks of an array that have not started are one row, such as `7_[3-900%4]`. The last of them stands for all, since it starts last.
fn job_id(text: &str) -> String {
    let Some((array, tasks)) = text.trim().split_once("_[") else { return text.trim().to_owned() };
    let last_range = tasks.rsplit([',', '-']).next().unwrap_or_default();
    format!("{array}_{}", last_range.split([':', '%', ']']).next().unwrap_or_default())
}

/// Reads how the batch script has exited: as `code:signal`, or as the status of `wait`, which `squeue` prints in Slurm 22.05.
fn exit_code(state: State, text: &str) -> Option<i32> {
    let (code, signal) = if let Some((code, signal)) = text.split_once(':') {
        (code.parse().ok()?, signal.parse().ok()?)
    } else {
        let status: i32 = text.parse().ok()?;
        (status >> 8, status & 0x7f)
    };

    match signal {
        _ if !state.is_final() => None,
        // A job that Slurm has ended may have no code of its own.
        0 => (code != 0 || state == State::Succeeded).then_some(code),
        1..=MAX_SIGNAL if code == 0 => Some(128 + signal),
        _ => None,
    }
}

fn cut(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

impl Row<'_> {
    fn to_job(&self) -> Option<QueuedJob> {
        if self.number("BatchFlag")? == 0 {
            return None;
        }

        let verdict = StateReport::default().with_slurm_state(self.text("State"));
        let is_in_transition = verdict.is_none();
        let report = self.to_report(verdict.unwrap_or_default());
        let naming = Naming {
            id: self.text("JobID"),
            array: self.number("ArrayTaskID").map(|_| [self.text("ArrayJobID"), self.text("ArrayTaskID")]),
            name: self.text("Name"),
            user: &report.owner,
            first_node: self.text("BatchHost"),
            directory: self.text("WorkDir"),
            requeues: report.attempt,
            has_many_tasks: self.number("NumTasks").max(self.number("NumNodes")) > Some(1),
        };
        let job = Job {
            user_id: self.number("UserID")?,
            cluster: self.text("Cluster").to_owned(),
            partition: self.text("Partition").to_owned(),
            shared_by_array: naming.sharing_array(self.text("StdOut")).map(str::to_owned),
            outputs: naming.outputs([self.text("StdOut"), self.text("StdErr")]),
            has_started: !report.nodes.is_empty(),
            report,
        };
        Some(QueuedJob { job, is_in_transition })
    }

    fn to_report(&self, mut verdict: StateReport) -> StateReport {
        let state = verdict.state;
        let reason = self.text("Reason");
        let is_queued = self.text("State") == "PENDING" || state == State::Retrying;
        if is_queued && reason != "None" {
            cut(reason, MAX_TEXT_BYTES).clone_into(&mut verdict.reason);
            verdict.needs_action = LASTING_REASONS.iter().any(|part| reason.contains(part));
        }

        // A queued job has an estimated start, and one that runs has its time limit as its end.
        let nodes =
            if is_queued { String::new() } else { cut_host_list(self.text("NodeList"), MAX_NODES_BYTES) };
        StateReport {
            id: job_id(self.text("JobArrayID")),
            state: if is_queued { State::Waiting } else { state },
            exit_code: if nodes.is_empty() { None } else { exit_code(state, self.text("exit_code")) },
            attempt: self.number("RestartCnt").unwrap_or(0),
            name: cut(self.text("Name"), MAX_TEXT_BYTES).to_owned(),
            owner: self.text("UserName").to_owned(),
            account: self.text("Account").to_owned(),
            gpus: self.gpus(),
            start_second: if nodes.is_empty() { None } else { self.text("StartTime").parse().ok() },
            end_second: if state.is_final() { self.text("EndTime").parse().ok() } else { None },
            nodes,
            ..verdict
        }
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
    const ROW: &str = "7_3#9#7#3#RUNNING#None#0#1#gpu1#NAME#1001#ada#(null)#lab#main#gpu[1-2]#2#2#cpu=2,node=2#N/A#gres:gpu:4#N/A#100#3700#0#/w#\
                       /w/slurm-9.out#/w/slurm-9.out#\n";

    #[test]
    fn a_name_cannot_forge_a_row() {
        let forged = format!("a\n{}", ROW.replace('#', "|"));
        let queue = parse_queue(&ROW.replace("NAME", &forged).repeat(2), "#", |_| true).unwrap();

        assert_eq!(queue.len(), 2);
        let Job { report, user_id, outputs, .. } = &queue[1].job;
        assert_eq!((report.id.as_str(), report.account.as_str(), *user_id), ("7_3", "", 1001));
        assert_eq!((report.gpus, report.start_second, report.end_second), (8, Some(100), None));
        assert_eq!(outputs[0], "/w/slurm-7_3.out");
    }

    #[test]
    fn reads_states_reasons_and_exit_codes() {
        // Recorded from Slurm 22.05.
        let queue = parse_queue(include_str!("squeue.txt"), "#", |_| true).unwrap();
        let reports = queue.iter().map(|queued| {
            let StateReport { id, state, reason, needs_action, exit_code, start_second, .. } =
                &queued.job.report;
            format!("{id} {state} {reason} {needs_action} {exit_code:?} {}", start_second.is_some())
        });
        assert_eq!(
            Vec::from_iter(reports),
            [
                "7_9 cancelled CANCELLED false None false",
                "1 failed FAILED false Some(3) true",
                "3 failed FAILED false Some(139) true",
                "8 failed FAILED false None true",
                "4 failed OUT_OF_MEMORY false None true",
                "2 waiting DependencyNeverSatisfied true None false",
                "10 waiting Licenses false None false",
                "6 waiting JobHeldAdmin true None false",
                "5_900 waiting JobHeldUser false None false",
                "9 running  false None true",
            ]
        );
    }

    #[test]
    fn reads_endings_from_the_accounting() {
        let code = |row| parse_ending(row).map(|(_, ending)| ending.exit_code);
        assert_eq!(code("1|FAILED|1799067660|3:0"), Some(Some(3)));
        assert_eq!(code("3|FAILED|1799067660|0:11"), Some(Some(139)));
        assert_eq!(code("4|OUT_OF_MEMORY|1799067660|0:125"), Some(None));
        assert_eq!(code("9|RUNNING|Unknown|0:0"), None);
    }

    #[test]
    fn other_output_is_not_an_empty_queue() {
        assert!(parse_queue("", "#", |_| true).unwrap().is_empty());
        assert!(parse_queue("7 main fit ada R\n", "#", |_| true).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_sinfo_delays_a_refresh_once_and_not_for_each_job() {
        let slow = async |nodes: &str| {
            tokio::time::sleep(TIMEOUT).await;
            nodes.to_owned()
        };
        let started = Instant::now();
        let mut down = DownNodes::default();

        for (nodes, expected) in [("a", "a"), ("b", ""), ("a", "a")] {
            assert_eq!(down.ask(nodes, slow).await, expected);
        }
        assert!(started.elapsed() < 2 * TIMEOUT);
    }
}
