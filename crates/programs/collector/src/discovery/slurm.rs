//! The Slurm source (`slurm`): follows the output files of batch jobs, and writes their [state reports](skald_formats::state_report).
//!
//! It asks `squeue`, which also lists a job for some minutes after its end. The jobs that it knows are saved in the positions
//! file, so that after a longer outage it reads the rest of their files and asks `sacct` how they ended.

mod commands;
mod files;
mod jobs;

use std::collections::HashMap;
use std::sync::Arc;

use prometheus::IntCounter;
use skald_formats::state_report::{self, Occasion, State};
use skald_model::Timestamp;
use skald_relabel::{Relabeling, TargetLabels};
use skald_runtime::{Clock as _, SystemClock};
use skald_scraper::{
    IncomingLine, LineBatch, OWNER_LABEL, Outbox, Positions, REPORT_FILE_LABEL, TargetGroup, TargetRegistry,
    TimeSource,
};

use super::MIN_REFRESH_INTERVAL;
use super::groups::GroupSink;
use crate::config::Slurm;
use jobs::{Job, Jobs};

/// Publishes a target for each job, and sends its reports to `outbox`.
pub(crate) struct SlurmDiscoverer {
    pub(crate) job_name: String,
    pub(crate) config: Slurm,
    pub(crate) relabeling: Relabeling,
    pub(crate) outbox: Outbox,
    pub(crate) positions: Arc<Positions>,
    pub(crate) registry: Arc<TargetRegistry>,
    pub(crate) failures: IntCounter,
}

/// The published targets, by job ID. The registry compiles a group again only if it is a new allocation.
type Groups = HashMap<String, Arc<TargetGroup>>;

impl SlurmDiscoverer {
    /// Refreshes the jobs until the future is dropped. While Slurm does not answer, they stay as they are.
    pub(crate) async fn run(self, sink: GroupSink) {
        let cursor_key = format!("cursor-{}-slurm-jobs", self.job_name);
        let saved = self.positions.cursor(&cursor_key);
        // The jobs that version 0.3 has saved are in another format. Those that `squeue` still lists are found again.
        let mut jobs: Jobs = saved.and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default();

        let mut groups = Groups::new();
        loop {
            if let Err(error) = self.refresh(&mut jobs).await {
                self.failures.inc();
                tracing::warn!(job = self.job_name, %error, "failed to list the jobs of Slurm with squeue");
            }
            if let Ok(json) = serde_json::to_string(&jobs) {
                self.positions.set_cursor(&cursor_key, &json);
            }

            let current = self.groups(&jobs, &groups);
            if current != groups {
                groups = current;
                sink.update(groups.values().cloned().collect());
            }
            tokio::time::sleep(self.config.refresh_interval.0.max(MIN_REFRESH_INTERVAL)).await;
        }
    }

    async fn refresh(&self, jobs: &mut Jobs) -> std::io::Result<()> {
        let queue = commands::queue(jobs.admission()).await?;
        let endings = commands::endings(&jobs.missing_from(&queue)).await;

        let now = SystemClock.now();
        jobs.retire(self.registry.unacknowledged_since().unwrap_or(now));
        let mut down_nodes = commands::DownNodes::default();
        for (mut job, occasion) in jobs.update(queue, &endings, now) {
            let report = &mut job.report;
            let is_interrupted = report.state == State::Retrying || report.reason == "NODE_FAIL";
            if is_interrupted && occasion == Occasion::Change && !report.nodes.is_empty() {
                report.down_nodes = down_nodes.among(&report.nodes).await;
                jobs.set_down_nodes(report);
            }
            self.send_report(&job, occasion, now).await;
        }
        Ok(())
    }

    async fn send_report(&self, job: &Job, occasion: Occasion, now: Timestamp) {
        let mut labels = self.labels(job, files::pattern(&job.outputs));
        if !self.relabeling.apply(&mut labels) {
            return;
        }
        labels.retain(|name, value| !name.starts_with("__") && !value.is_empty());
        labels.insert(state_report::LABEL.into(), state_report::LABEL_VALUE.into());
        labels.extend(job.outputs.first().map(|file| (REPORT_FILE_LABEL.to_owned(), file.clone())));

        let text = job.report.to_line(occasion).into_bytes();
        let lines = vec![IncomingLine { timestamp: Some(now), text, metadata: vec![] }];
        let labels = labels.into_iter().collect();
        self.outbox.send(LineBatch { labels, lines, ack: None, time_source: TimeSource::Upstream }).await;
    }

    fn groups(&self, jobs: &Jobs, previous: &Groups) -> Groups {
        let groups = jobs.outputs().map(|(job, outputs)| {
            let mut labels = self.labels(job, files::pattern(outputs));
            labels.extend(job.shared_by_array.clone().map(|array| ("job_id".to_owned(), array)));

            let group = TargetGroup { targets: vec![], labels };
            let unchanged = previous.get(&job.report.id).filter(|previous| ***previous == group);
            (job.report.id.clone(), unchanged.cloned().unwrap_or_else(|| Arc::new(group)))
        });
        groups.collect()
    }

    /// Returns the labels of a job before relabeling.
    fn labels(&self, job: &Job, pattern: String) -> TargetLabels {
        let labels = [
            ("job", "slurm".to_owned()),
            ("job_id", job.report.id.clone()),
            ("user", job.report.owner.clone()),
            ("account", job.report.account.clone()),
            ("__meta_slurm_cluster", job.cluster.clone()),
            ("__meta_slurm_job_name", job.report.name.clone()),
            ("__meta_slurm_partition", job.partition.clone()),
        ];
        let labels = labels.into_iter().filter(|(_, value)| !value.is_empty());
        let mut labels: TargetLabels = labels.map(|(name, value)| (name.to_owned(), value)).collect();

        labels.extend(self.config.labels.clone());
        labels.insert("__path__".into(), pattern);
        labels.insert(OWNER_LABEL.into(), job.user_id.to_string());
        labels
    }
}
