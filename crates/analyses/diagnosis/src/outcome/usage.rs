//! What a run has cost in GPU hours, and how many of them its outcome has wasted.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use skald_model::Timestamp;

use crate::outcome::finding::{Finding, FindingKind, Status};
use crate::reading::host_list;
use crate::reading::job::{Job, round};

/// Who ran a run, and on how many GPUs. All fields are empty or 0 unless the scheduler has told.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// The user who submitted it.
    pub owner: String,
    /// Slurm's account, or the namespace.
    pub account: String,
    /// The name of the job.
    pub job_name: String,
    /// The platform's state of the job in capitals, such as `RUNNING`, or Slurm's word for its end, such as `TIMEOUT`.
    pub job_state: Option<String>,
    /// The number of GPUs.
    pub gpus: u32,
    /// The GPUs of each attempt, times the hours for which it held them.
    pub gpu_hours: f64,
    /// All `gpu_hours` of a run that failed or diverged, and otherwise `hung_gpu_hours` and those of attempts whose node failed.
    pub lost_gpu_hours: f64,
    /// The `gpu_hours` since the start of a hang.
    pub hung_gpu_hours: f64,
    /// The nodes whose failure has put it back into the queue.
    pub failed_nodes: BTreeSet<String>,
}

impl Usage {
    pub(crate) fn new(job: &Job, status: Status, findings: &[Finding], now: Timestamp) -> Self {
        let gpu_hours = job.gpu_hours(0, now);
        let silences =
            findings.iter().filter(|finding| finding.kind == FindingKind::Silent && !finding.recovered);
        let hung_gpu_hours =
            silences.map(|finding| finding.time.0).max().map_or(0.0, |start| job.gpu_hours(start, now));

        let interrupted_gpu_hours = job.gpu_hours_of(job.interrupted_parts(), 0, now);
        let failed = job
            .interrupted_parts()
            .map(|part| if part.down_nodes.is_empty() { &part.nodes } else { &part.down_nodes });

        let latest = job.latest();
        let is_slurms_end =
            latest.platform == "Slurm" && latest.state.is_final() && !latest.reason.is_empty();
        Self {
            failed_nodes: host_list::expand(failed.map(String::as_str)),
            owner: latest.owner.clone(),
            account: latest.account.clone(),
            job_name: latest.name.clone(),
            job_state: Some(if is_slurms_end {
                latest.reason.clone()
            } else {
                latest.state.to_string().to_uppercase()
            }),
            gpus: job.gpus(),
            gpu_hours,
            lost_gpu_hours: if status.is_failure() {
                gpu_hours
            } else {
                round(hung_gpu_hours + interrupted_gpu_hours).min(gpu_hours)
            },
            hung_gpu_hours,
        }
    }

    /// Returns `true` if the job holds its nodes.
    pub fn is_allocated(&self) -> bool {
        self.job_state.as_deref() == Some("RUNNING")
    }

    /// Returns a sentence such as `Job fit of ada: 8 GPUs, 12.00 GPU hours, 3.50 of them lost.`, if the owner is known.
    pub fn describe(&self) -> Option<String> {
        let Self { job_name, owner, gpus, gpu_hours, lost_gpu_hours, .. } = self;
        let plural = if *gpus == 1 { "" } else { "s" };
        let hours = match gpus {
            0 => String::new(),
            _ if *lost_gpu_hours == 0.0 => format!(": {gpus} GPU{plural}, {gpu_hours:.2} GPU hours"),
            _ => format!(": {gpus} GPU{plural}, {gpu_hours:.2} GPU hours, {lost_gpu_hours:.2} of them lost"),
        };
        let failed = Vec::from_iter(self.failed_nodes.iter().map(String::as_str)).join(", ");
        let requeue =
            if failed.is_empty() { failed } else { format!(" It was requeued after a failure of {failed}.") };
        let job = format!("Job {job_name}");
        (!owner.is_empty()).then(|| format!("{} of {owner}{hours}.{requeue}", job.trim_end()))
    }
}
