//! Finds the nodes of a run, and the one on which its cause occurred.

use std::collections::{BTreeMap, BTreeSet};

use skald_records::pattern::Pattern;

use crate::cause::diagnosis::Diagnosis;
use crate::outcome::finding::{FindingKind, Status};
use crate::reading::evidence::Evidence;
use crate::reading::job::Job;
use crate::reading::known::Category;
use crate::reading::normalize::Row;
use crate::reading::ranks::numbers_a_launcher;

/// `srun` lists at most this many tasks for one node.
const MAX_TASKS_PER_NODE: usize = 1024;

/// The node that a message of Slurm, Open MPI, NCCL or HTCondor is about.
static NODE: Pattern = Pattern::new(concat!(
    r"^srun: error: ([\w.-]+): tasks? \d|Node failure on ([\w.-]+)| on node ([\w.-]+) exited on",
    r"|^([a-zA-Z][\w.-]*):\d+:\d+ \[\d+\] |\bslot[\d_]+@([\w.-]*\w)",
));
/// A node that only reports for its job.
static REPORTING_NODE: Pattern =
    Pattern::new(r"\*\*\* (?:JOB|STEP) \S+ ON ([\w.-]+) |^slurmstepd-([\w.-]+): ");
static TASKS: Pattern = Pattern::new(r"^srun: error: \S+ tasks? ([\d,-]+): |rank (\d+) with PID");
/// Two consecutive rows of torchrun's report.
static REPORTED_HOST: Pattern = Pattern::new(r"^ +host +: ([\w.-]+)$");
static REPORTED_RANK: Pattern = Pattern::new(r"^ +rank +: (\d+) \(local_rank");

/// Where the processes of a run were, as its lines tell.
#[derive(Default)]
pub(crate) struct Placement {
    nodes: BTreeSet<String>,
    by_rank: BTreeMap<u32, String>,
    /// The tasks of `srun` or `mpirun`, if they are ranks.
    by_task: BTreeMap<u32, String>,
    /// The nodes that failed, or on which a task ended of its own accord.
    failed: BTreeSet<String>,
}

/// Returns the name of a host without its domain and port, which only some programs print.
pub fn short_name(host: &str) -> &str {
    let is_address = host.starts_with(|c: char| c.is_ascii_digit());
    host.split(|c| c == ':' || (c == '.' && !is_address)).next().unwrap_or(host)
}

impl Placement {
    pub(crate) fn new(rows: &[Row<'_>], evidence: &Evidence) -> Self {
        let mut placement = Self::default();
        // In a pod, programs take its name for that of their host.
        if evidence.nodes.iter().any(|(host, node)| host != node) {
            return placement;
        }

        let mut reported_host = None;
        for row in rows {
            placement.add_row(row);
            if let Some(host) = reported_host
                && let Some(rank) = REPORTED_RANK.capture(&row.text).and_then(|rank| rank.parse().ok())
            {
                placement.by_rank.insert(rank, short_name(host).to_owned());
            }
            reported_host = REPORTED_HOST.capture(&row.text);
        }

        // Often each task is a whole `torchrun`.
        let last_task = placement.by_task.keys().next_back().copied();
        if rows.iter().any(|row| {
            row.rank > last_task || row.text.contains("local_rank: ") || numbers_a_launcher(row.line)
        }) {
            placement.by_task.clear();
        }
        placement.nodes.extend(placement.by_rank.values().cloned());

        // A job can print any name, so only its scheduler decides where it ran.
        let allocated = evidence.job.as_ref().map_or_default(Job::nodes);
        placement
            .retain(|node| if allocated.is_empty() { node != "localhost" } else { allocated.contains(node) });

        if let Some(down) = evidence.job.as_ref().map(Job::down_nodes).filter(|down| !down.is_empty()) {
            placement.failed = down;
        }
        placement
    }

    fn retain(&mut self, is_real: impl Fn(&String) -> bool) {
        self.nodes.retain(&is_real);
        self.failed.retain(&is_real);
        self.by_rank.retain(|_, node| is_real(node));
        self.by_task.retain(|_, node| is_real(node));
    }

    fn add_row(&mut self, row: &Row<'_>) {
        self.nodes.extend(REPORTING_NODE.capture(&row.text).map(|node| short_name(node).to_owned()));
        let Some(node) = NODE.capture(&row.text).map(short_name) else { return };
        self.nodes.insert(node.to_owned());

        if row.text.starts_with("srun") && !row.text.ends_with("Terminated") {
            self.failed.insert(node.to_owned());
        }
        match TASKS.capture(&row.text) {
            Some(tasks) => self.by_task.extend(parse_tasks(tasks).map(|task| (task, node.to_owned()))),
            None => self.by_rank.extend(row.rank.map(|rank| (rank, node.to_owned()))),
        }
    }

    /// Sets the nodes of `diagnosis`, and the hosts of its workers.
    pub(crate) fn locate(mut self, evidence: &Evidence, diagnosis: &mut Diagnosis) {
        let mut allocated = evidence.job.as_ref().map_or_default(Job::nodes);
        // The label of a file on a shared file system names the host of the collector, so labels count last.
        let has_pods = evidence.nodes.iter().any(|(host, node)| host != node);
        let uses_labels = has_pods || (allocated.is_empty() && self.nodes.is_empty());
        if uses_labels {
            allocated.extend(
                evidence
                    .nodes
                    .values()
                    .filter(|node| !node.is_empty())
                    .map(|node| short_name(node).to_owned()),
            );
        }

        let culprit = diagnosis.findings.first().map_or("", |cause| &cause.worker);
        let mut culprit_node = None;
        for (id, stats) in diagnosis.workers.iter_mut().filter(|(id, _)| id.is_known()) {
            let stated = id.rank.and_then(|rank| self.rank_node(rank));
            if let Some(node) = stated {
                stats.host.clone_from(node);
            }
            if id.to_string() == culprit {
                let labeled = evidence.nodes.get(&stats.host).filter(|node| !node.is_empty());
                culprit_node = if uses_labels { labeled } else { stated };
            }
        }

        let node = self.cause_node(diagnosis, culprit_node.or(only(&allocated)));
        diagnosis.node = short_name(node.unwrap_or_default()).to_owned();
        let mut known = diagnosis.workers.iter_mut().filter(|(id, _)| id.is_known());
        if !uses_labels
            && !diagnosis.node.is_empty()
            && let Some((_, stats)) = known.find(|(id, _)| id.to_string() == culprit)
        {
            stats.host.clone_from(&diagnosis.node);
        }

        self.nodes.append(&mut allocated);
        diagnosis.nodes = self.nodes;
    }

    fn rank_node(&self, rank: u32) -> Option<&String> {
        self.by_rank.get(&rank).or(self.by_task.get(&rank))
    }

    fn cause_node<'a>(
        &'a self,
        diagnosis: &'a Diagnosis,
        culprit_node: Option<&'a String>,
    ) -> Option<&'a str> {
        let cause = diagnosis.findings.first()?;
        let is_silent = cause.kind == FindingKind::Silent;
        let is_schedulers_choice =
            !is_silent && matches!(diagnosis.category, Some(Category::TimeLimit | Category::Preempted));
        if !matches!(diagnosis.status, Status::Failed | Status::Stalled) || is_schedulers_choice {
            return None;
        }

        let named = NODE.capture(&cause.message).filter(|node| self.nodes.contains(short_name(node)));
        // After a hang or a broken connection, those that exit are the ones that waited.
        let exited = if is_silent || diagnosis.category == Some(Category::Network) {
            None
        } else {
            only(&self.failed)
        };
        // An exit is better evidence than the number of a task.
        let node = if self.by_rank.is_empty() { exited.or(culprit_node) } else { culprit_node.or(exited) };
        named.or(node.map(String::as_str))
    }
}

fn only(nodes: &BTreeSet<String>) -> Option<&String> {
    if nodes.len() == 1 { nodes.first() } else { None }
}

/// Expands a list such as `0-3,5`.
fn parse_tasks(list: &str) -> impl Iterator<Item = u32> {
    let ranges = list.split(',').filter_map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
    });
    ranges.flatten().map(u32::from).take(MAX_TASKS_PER_NODE)
}
