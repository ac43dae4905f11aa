//! Starts and stops the jobs of one configuration.
//!
//! A job is one `scrape_configs` element. It reads either files or receivers, and passes the lines to its
//! [`Feed`], which runs the pipeline and builds batches.

mod receivers;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use skald_relabel::Relabeling;
use skald_runtime::http::ServerMetrics;
use skald_runtime::{CancellationToken, Tasks, blocking};
use skald_scraper::{
    BatchConfig, Feed, FileSource, FileSourceConfig, Job, JobContext, LineLimit, Orphan, Outbox, Pipeline,
    Positions, ReceiverSpool, SpooledJob, TargetRegistry, channel,
};
use skald_sender::{InputKind, Sender};
use tokio::sync::Notify;

use crate::clients::Clients;
use crate::config::{Config, ScrapeConfig};
use crate::discovery::{Discovery, SlurmDiscoverer};
use crate::metrics::Metrics;
use crate::sources::{SourceContext, stdin};
use receivers::Receivers;

/// Time allowed for pending deliveries at shutdown. The next start rereads any unacknowledged lines.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Additional time for the jobs to finish after their deliveries are aborted.
const ABORT_GRACE: Duration = Duration::from_secs(2);

/// The batch size if no client sets one.
const DEFAULT_BATCH_BYTES: u64 = 1 << 20;

/// The lower bound of `positions.sync_period`.
const MIN_SAVE_INTERVAL: Duration = Duration::from_millis(10);

/// Process-wide state that survives configuration reloads.
#[derive(Clone)]
pub(crate) struct ProcessContext {
    pub(crate) metrics: Metrics,
    pub(crate) server_metrics: ServerMetrics,
    /// Compared with `__host__` labels, and used as the Kubernetes node name.
    pub(crate) host_name: String,
}

/// Options that come from the command line rather than the configuration.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RunOptions {
    /// Whether labels that start with `__` are sent.
    pub(crate) keep_internal_labels: bool,
    /// Whether each stage prints its changes to each entry.
    pub(crate) inspect: bool,
}

/// A validated configuration with compiled pipelines, ready to start.
pub(crate) struct ServicePlan {
    config: Config,
    clients: Arc<Clients>,
    batch_config: Arc<BatchConfig>,
    jobs: Vec<JobPlan>,
}

struct JobPlan {
    scrape: ScrapeConfig,
    relabeling: Relabeling,
    feed: Feed,
    /// For the facts of Slurm's jobs.
    facts_feed: Option<Feed>,
}

/// The running jobs and background tasks of one configuration.
pub(crate) struct Service {
    tasks: Tasks,
    /// The sender's worker, which outlives the jobs.
    sender_task: Tasks,
    sender: Sender,
    clients: Arc<Clients>,
    positions: Arc<Positions>,
    metrics: Metrics,
    pub(crate) registries: Vec<(String, Arc<TargetRegistry>)>,
    /// Whether any job has a source other than files.
    pub(crate) has_receivers: bool,
}

impl ServicePlan {
    /// Validates the configuration and compiles its pipelines.
    pub(crate) fn new(
        config: Config,
        clients: Clients,
        metrics: &Metrics,
        options: RunOptions,
    ) -> Result<Self> {
        let limits = &config.limits_config;
        // All clients receive the same batches, so the smallest size and wait apply.
        let batch_config = Arc::new(BatchConfig {
            clients: clients.labels(),
            max_bytes: config
                .clients
                .iter()
                .map(|client| client.batchsize)
                .min()
                .unwrap_or(DEFAULT_BATCH_BYTES)
                .max(1),
            max_wait: config.clients.iter().map(|client| client.batchwait.0).min().unwrap_or_default(),
            max_streams: limits.max_streams as usize,
            max_line_bytes: limits.max_line_size.0,
            truncate_lines: limits.max_line_size_truncate,
            keep_internal_labels: options.keep_internal_labels,
        });
        let line_limit = limits
            .readline_rate_enabled
            .then(|| LineLimit::new(limits.readline_rate, limits.readline_burst, limits.readline_rate_drop));

        let mut jobs = vec![];
        for scrape in &config.scrape_configs {
            let failure = || format!("failed to create job {:?}", scrape.job_name);
            if let Some(unsupported) = scrape.unsupported().next() {
                return Err(unsupported).with_context(failure);
            }

            let relabeling = Relabeling::compile(&scrape.relabel_configs).with_context(failure)?;
            let new_feed = || -> Result<Feed> {
                let pipeline = Pipeline::compile(&scrape.pipeline_stages, &metrics.jobs, options.inspect)
                    .with_context(failure)?;
                Ok(Feed::new(pipeline, batch_config.clone(), line_limit.clone(), metrics.jobs.clone()))
            };

            let feed = new_feed()?;
            let facts_feed = scrape.slurm.is_some().then(new_feed).transpose()?;
            jobs.push(JobPlan { scrape: scrape.clone(), relabeling, feed, facts_feed });
        }

        Ok(Self { clients: Arc::new(clients), batch_config, jobs, config })
    }

    /// Starts all jobs.
    pub(crate) async fn start(self, process: &ProcessContext) -> Result<Service> {
        if let Some(job) = self.jobs.iter().find(|job| !job.scrape.has_source()) {
            bail!("no valid target scrape config defined for {:?}", job.scrape.job_name);
        }

        let positions = Positions::load(&self.config.positions, self.clients.is_dry_run())?;
        let spool_dir = (!self.clients.is_dry_run()).then(|| self.config.spool_dir());
        let max_spool_bytes = self.config.spool.max_size.0 as u64;
        let metrics = process.metrics.clone();
        let mut service =
            Service::new(self.clients, positions, metrics, spool_dir.clone(), max_spool_bytes).await?;

        let receiver_dir = spool_dir.map(|dir| dir.join("receivers"));
        let mut spooling_jobs = vec![];
        for job in self.jobs {
            let spool = match &receiver_dir {
                Some(dir) if job.scrape.has_push_sources() && max_spool_bytes > 0 => {
                    let job_name = job.scrape.job_name.clone();
                    let pipeline_stages = job.scrape.pipeline_stages.clone();
                    ReceiverSpool::create(dir, &SpooledJob { job_name, pipeline_stages }, max_spool_bytes)
                }
                _ => None,
            };
            if spool.is_some() {
                spooling_jobs.push(job.scrape.job_name.clone());
            }

            let started = service.start_job(&self.config, job, spool, process);
            // The future is boxed because it is large.
            if let Err(error) = Box::pin(started).await {
                service.stop().await;
                return Err(error);
            }
        }

        if let Some(dir) = &receiver_dir {
            service.drain_orphans(dir, &spooling_jobs, &self.batch_config);
        }
        service.save_positions_every(self.config.positions.sync_period.0.max(MIN_SAVE_INTERVAL));
        Ok(service)
    }

    /// Ships standard input through the first job's pipeline until EOF.
    pub(crate) async fn run_stdin(self, labels: Vec<(String, String)>) -> Result<()> {
        let Self { clients, batch_config, jobs, .. } = self;
        let feed = match jobs.into_iter().next() {
            Some(job) => job.feed,
            None => {
                let metrics = Metrics::new()?;
                let inspect = false;
                let pipeline = Pipeline::compile(&[], &metrics.jobs, inspect)?;
                Feed::new(pipeline, batch_config, None, metrics.jobs)
            }
        };

        let wake = Arc::new(Notify::new());
        let (outbox, inbox) = channel(&wake, None);
        let metrics = Metrics::new()?;
        let service = Service::new(clients, Positions::in_memory(), metrics, None, 0).await?;

        let runtime = tokio::runtime::Handle::current();
        let reader = blocking(move || {
            stdin::send_lines(std::io::stdin().lock(), &labels, |batch| runtime.block_on(outbox.send(batch)))
        });

        let producer = service.sender.producer("stdin", InputKind::Rereadable(Arc::default()));
        let job = Job::for_inbox(inbox, feed);
        // The job ends at EOF, so nothing cancels its token.
        let (read, ()) =
            tokio::join!(reader, job.run(service.job_context(wake), producer, CancellationToken::new()));
        service.stop().await;
        read?.context("failed to read standard input")
    }
}

impl Service {
    /// Creates a service without jobs, and starts sending what earlier runs have spooled.
    async fn new(
        clients: Arc<Clients>,
        positions: Arc<Positions>,
        metrics: Metrics,
        spool_dir: Option<PathBuf>,
        max_spool_bytes: u64,
    ) -> Result<Self> {
        let destinations = clients.clone();
        let opened = blocking(move || destinations.open_sender(spool_dir.as_deref(), max_spool_bytes));
        let (sender, worker) = opened.await.context("failed to open the spool")?;

        let sender_task = Tasks::new();
        sender_task.spawn("sender", async move |stop| match worker.run(stop).await {
            Ok(unsent) if unsent.spooled > 0 => {
                tracing::info!(entries = unsent.spooled, "spooled entries will be sent on the next start");
            }
            Ok(_) => {}
            Err(error) => tracing::error!(%error, "sender failed, no further entries are sent"),
        });

        Ok(Self {
            tasks: Tasks::new(),
            sender_task,
            sender,
            clients,
            positions,
            metrics,
            registries: vec![],
            has_receivers: false,
        })
    }

    async fn start_job(
        &mut self,
        config: &Config,
        job: JobPlan,
        spool: Option<Arc<ReceiverSpool>>,
        process: &ProcessContext,
    ) -> Result<()> {
        let JobPlan { scrape, relabeling, feed, facts_feed } = job;
        let name = scrape.job_name.clone();

        if scrape.has_receivers() {
            let outbox = self.start_inbox(&name, feed, spool);
            let positions = self.positions.clone();
            let context = SourceContext { relabeling, outbox, positions, metrics: process.metrics.clone() };
            return Receivers { service: self, process, job_name: &name, context }.start(scrape).await;
        }

        let registry = Arc::new(TargetRegistry::default());
        let source_config = FileSourceConfig {
            job_name: name.clone(),
            encoding: scrape.encoding.clone(),
            decompression: scrape.decompression.clone(),
            poll_interval: config.global.file_watch_config.min_poll_frequency.0,
            sync_period: config.target_config.sync_period.0,
        };
        let files_at_risk = Arc::new(AtomicBool::new(false));
        let source = FileSource::new(
            &source_config,
            registry.clone(),
            self.positions.clone(),
            &process.metrics.jobs,
            files_at_risk.clone(),
        )?;

        let active = process.metrics.sources.targets_active.clone();
        let discovery =
            Discovery::new(&scrape, relabeling.clone(), &process.host_name, registry.clone(), active);
        let mut discovery = discovery.with_context(|| format!("job {name:?}"))?;
        let slurm = scrape.slurm.zip(facts_feed).map(|(config, feed)| SlurmDiscoverer {
            outbox: self.start_inbox(&format!("{name} (facts)"), feed, spool),
            job_name: name.clone(),
            config,
            relabeling,
            positions: self.positions.clone(),
            registry: registry.clone(),
            failures: process.metrics.sources.slurm_failures.clone(),
        });
        if let Some(slurm) = slurm {
            discovery.add(|sink| slurm.run(sink));
        }

        let wake = Arc::new(Notify::new());
        self.registries.push((name.clone(), registry));
        self.spawn_job(&name, Job::for_files(source, feed), wake.clone(), files_at_risk);
        self.tasks.spawn(format!("discovery for {name}"), move |stop| discovery.run(wake, stop));
        Ok(())
    }

    /// Starts a job for the lines that are sent to the returned outbox.
    fn start_inbox(&mut self, name: &str, feed: Feed, spool: Option<Arc<ReceiverSpool>>) -> Outbox {
        let wake = Arc::new(Notify::new());
        let (outbox, inbox) = channel(&wake, spool);
        let is_at_risk = inbox.is_at_risk.clone();

        self.spawn_job(name, Job::for_inbox(inbox, feed), wake, is_at_risk);
        self.has_receivers = true;
        outbox
    }

    fn save_positions_every(&self, period: Duration) {
        let positions = self.positions.clone();
        self.tasks.spawn_every("positions", period, move || {
            let positions = positions.clone();
            async move {
                let _ = blocking(move || positions.save()).await;
            }
        });
    }

    /// Drains the spools below `root` that belong to none of `jobs`.
    fn drain_orphans(&self, root: &Path, jobs: &[String], batch_config: &Arc<BatchConfig>) {
        for dir in ReceiverSpool::find_orphans(root, jobs) {
            if let Err(error) = self.drain_orphan(&dir, batch_config) {
                let error = format!("{error:#}");
                let dir = dir.display();
                tracing::error!(%error, %dir, "failed to send spooled lines of a removed job, keeping them");
            }
        }
    }

    /// Sends the lines that a renamed or removed job received, through the pipeline that the job had.
    fn drain_orphan(&self, dir: &Path, batch_config: &Arc<BatchConfig>) -> Result<()> {
        let Orphan { spool, job } = ReceiverSpool::open_orphan(dir)?;
        let inspect = false;
        let pipeline = Pipeline::compile(&job.pipeline_stages, &self.metrics.jobs, inspect)?;
        let feed = Feed::new(pipeline, batch_config.clone(), None, self.metrics.jobs.clone());

        let wake = Arc::default();
        // The outbox is dropped at once, so the job ends when it has emptied the spool.
        let (_, inbox) = channel(&wake, Some(spool));
        tracing::info!(job = job.job_name, "sending spooled lines of a removed job");
        self.spawn_job(
            &format!("{} (removed)", job.job_name),
            Job::for_inbox(inbox, feed),
            wake,
            Arc::default(),
        );
        Ok(())
    }

    /// Starts a job. Its source sets `is_at_risk` while unacknowledged lines might not be readable later.
    fn spawn_job(&self, name: &str, job: Job, wake: Arc<Notify>, is_at_risk: Arc<AtomicBool>) {
        let context = self.job_context(wake);
        let producer = self.sender.producer(name, InputKind::Rereadable(is_at_risk));
        self.tasks.spawn(format!("job {name}"), move |stop| job.run(context, producer, stop));
    }

    fn job_context(&self, wake: Arc<Notify>) -> JobContext {
        JobContext {
            clients: self.clients.labels(),
            metrics: self.clients.metrics.clone(),
            positions: self.positions.clone(),
            wake,
        }
    }

    /// Shuts down gracefully: stops all jobs, drains pending deliveries, and saves the positions.
    pub(crate) async fn stop(self) {
        let Self { tasks, sender_task, positions, metrics, registries, .. } = self;

        // Stop the jobs before the sender, which they need for their last deliveries. If they take too long,
        // stopping the sender aborts those deliveries and thereby unblocks the jobs.
        let stopped = tasks.shutdown(DRAIN_TIMEOUT + ABORT_GRACE);
        let mut stopped = std::pin::pin!(stopped);
        tokio::select! {
            _ = &mut stopped => {}
            () = tokio::time::sleep(DRAIN_TIMEOUT) => {
                tracing::warn!("drain timed out, aborting deliveries; their lines will be reread on the next start");
                tokio::join!(sender_task.shutdown(DRAIN_TIMEOUT), stopped);
            }
        }
        // This does nothing if the timeout has already stopped the sender.
        sender_task.shutdown(DRAIN_TIMEOUT).await;

        for (_, registry) in &registries {
            registry.close(&metrics.sources.targets_active, metrics.jobs.active_files());
        }
        let _ = blocking(move || positions.save_final()).await;
    }
}

#[cfg(test)]
mod tests;
