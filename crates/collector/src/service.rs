//! Starts and stops the jobs of one configuration.
//!
//! A job is one `scrape_configs` element. It reads either files or *receivers* (all other sources), and
//! passes the lines to its [`Feed`], which runs the pipeline and builds batches.

mod receivers;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use skald_push::{InputKind, Sender};
use skald_runtime::http::ServerMetrics;
use skald_runtime::{CancellationToken, Tasks, blocking};
use tokio::sync::Notify;

use crate::clients::Clients;
use crate::config::{Config, ScrapeConfig};
use crate::discovery::Discovery;
use crate::feed::{BatchConfig, Feed};
use crate::files::{FileSource, Positions};
use crate::job::{Job, JobContext, Source};
use crate::metrics::Metrics;
use crate::pipeline::{NameInterner, Pipeline, RateLimiter};
use crate::sources::spool::{self, ReceiverSpool};
use crate::sources::{channel, stdin};
use crate::targets::TargetRegistry;
use receivers::Receivers;
use skald_relabel::Relabeling;

/// Time allowed for pending deliveries at shutdown. The next start rereads any unacknowledged lines.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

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
    jobs: Vec<(ScrapeConfig, Relabeling, Feed)>,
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
    ) -> Result<Self, String> {
        let limits = &config.limits_config;
        let batch_config = Arc::new(BatchConfig {
            clients: clients.labels(),
            max_bytes: config.clients.iter().map(|client| client.batchsize).min().unwrap_or(1 << 20).max(1),
            max_wait: config.clients.iter().map(|c| c.batchwait.0.as_nanos() as i64).min().unwrap_or(0),
            max_streams: limits.max_streams as usize,
            max_line_bytes: limits.max_line_size.0,
            truncate_lines: limits.max_line_size_truncate,
            keep_internal_labels: options.keep_internal_labels,
        });
        let line_limit = limits.readline_rate_enabled.then(|| {
            let limit = RateLimiter::new(limits.readline_rate, f64::from(limits.readline_burst));
            (Arc::new(Mutex::new(limit)), limits.readline_rate_drop)
        });
        let job = |scrape: &ScrapeConfig| {
            let error = |e: String| format!("failed to create job {:?}: {e}", scrape.job_name);
            if let Some((name, hint)) = scrape.unsupported().next() {
                return Err(error(format!("{name} is not supported; {hint}")));
            }
            let relabeling =
                Relabeling::compile(&scrape.relabel_configs).map_err(|e| error(e.to_string()))?;
            let names = NameInterner::default();
            let stages = &scrape.pipeline_stages;
            let pipeline = Pipeline::compile(stages, &names, metrics, options.inspect).map_err(error)?;
            let feed = Feed::new(pipeline, names, batch_config.clone(), line_limit.clone(), metrics.clone());
            Ok((scrape.clone(), relabeling, feed))
        };
        let jobs = config.scrape_configs.iter().map(job).collect::<Result<_, _>>()?;
        Ok(Self { clients: Arc::new(clients), batch_config, jobs, config })
    }

    /// Starts all jobs.
    pub(crate) async fn start(self, process: &ProcessContext) -> Result<Service, String> {
        for (scrape, ..) in &self.jobs {
            if !scrape.has_source() {
                return Err(format!("no valid target scrape config defined for {:?}", scrape.job_name));
            }
        }
        let positions = Positions::load(&self.config.positions, self.clients.is_dry_run())?;
        let spool_dir = (!self.clients.is_dry_run()).then(|| self.config.spool_dir());
        let max_spool_bytes = self.config.spool.max_size.0 as u64;
        let metrics = process.metrics.clone();
        let mut service =
            Service::new(self.clients, positions.clone(), metrics, spool_dir.clone(), max_spool_bytes)
                .await?;
        for dir in spool_dir.iter().flat_map(|root| legacy_spools(root)) {
            tracing::warn!(dir = %dir.display(), "ignoring spool in an earlier format; send its lines with the previous build, or delete it");
        }
        let receiver_dir = spool_dir.map(|dir| dir.join("receivers"));
        let mut spooling_jobs = vec![];
        for (scrape, relabeling, feed) in self.jobs {
            let spool_dir =
                receiver_dir.as_ref().filter(|_| scrape.has_push_sources() && max_spool_bytes > 0);
            let spool = spool_dir.and_then(|dir| ReceiverSpool::create(dir, &scrape, max_spool_bytes));
            spooling_jobs.extend(spool.as_ref().map(|_| scrape.job_name.clone()));
            let started = service.start_job(&self.config, scrape, relabeling, feed, spool, process);
            if let Err(error) = Box::pin(started).await {
                service.stop().await;
                return Err(error);
            }
        }
        for orphan in receiver_dir.iter().flat_map(|dir| spool::orphans(dir, &spooling_jobs)) {
            if let Err(error) = service.drain_orphan(&orphan, &self.batch_config) {
                tracing::error!(error, dir = %orphan.display(), "failed to send spooled lines of a removed job, keeping them");
            }
        }
        let period = self.config.positions.sync_period.0.max(Duration::from_millis(10));
        service.tasks.spawn_every("positions", period, move || {
            let positions = positions.clone();
            async move {
                let _ = blocking(move || positions.save()).await;
            }
        });
        Ok(service)
    }

    /// Ships standard input through the first job's pipeline until EOF.
    pub(crate) async fn run_stdin(self, labels: Vec<(String, String)>) -> Result<(), String> {
        let Self { clients, batch_config, jobs, .. } = self;
        let feed = match jobs.into_iter().next() {
            Some((.., feed)) => feed,
            None => {
                let metrics = Metrics::new().map_err(|e| e.to_string())?;
                let names = NameInterner::default();
                let pipeline = Pipeline::compile(&[], &names, &metrics, false)?;
                Feed::new(pipeline, names, batch_config, None, metrics)
            }
        };
        let wake = Arc::new(Notify::new());
        let (outbox, inbox) = channel(&wake, None);
        let metrics = Metrics::new().map_err(|e| e.to_string())?;
        let service = Service::new(clients, Positions::in_memory(), metrics, None, 0).await?;
        let runtime = tokio::runtime::Handle::current();
        let send = move |batch| runtime.block_on(outbox.send(batch));
        let reader = blocking(move || stdin::send_lines(std::io::stdin().lock(), &labels, send));
        let producer = service.sender.producer("stdin", InputKind::Rereadable(Arc::default()));
        let job = Job { source: inbox, feed };
        let (read, ()) = tokio::join!(
            reader,
            crate::job::run(job, service.job_context(wake), producer, CancellationToken::new())
        );
        service.stop().await;
        read.map_err(|e| e.to_string())?.map_err(|e| format!("failed to read standard input: {e}"))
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
    ) -> Result<Self, String> {
        let destinations = clients.clone();
        let opened = blocking(move || destinations.open_sender(spool_dir.as_deref(), max_spool_bytes));
        let (sender, worker) = opened.await.map_err(|e| format!("failed to open the spool: {e}"))?;
        let sender_task = Tasks::new();
        sender_task.spawn("sender", async move |stop| match worker.run(stop).await {
            Ok(unsent) if unsent.spooled > 0 => {
                tracing::info!(entries = unsent.spooled, "spooled entries will be sent on the next start");
            }
            Ok(_) => {}
            Err(error) => tracing::error!(%error, "sender failed, no further entries are sent"),
        });
        let tasks = Tasks::new();
        let registries = vec![];
        Ok(Self { tasks, sender_task, sender, clients, positions, metrics, registries, has_receivers: false })
    }

    async fn start_job(
        &mut self,
        config: &Config,
        scrape: ScrapeConfig,
        relabeling: Relabeling,
        feed: Feed,
        spool: Option<Arc<ReceiverSpool>>,
        process: &ProcessContext,
    ) -> Result<(), String> {
        let name = scrape.job_name.clone();
        let wake = Arc::new(Notify::new());
        if scrape.has_receivers() {
            let (outbox, inbox) = channel(&wake, spool);
            let is_at_risk = inbox.is_at_risk.clone();
            self.spawn_job(&name, Job { source: inbox, feed }, wake, is_at_risk);
            self.has_receivers = true;
            return Receivers { service: self, process, job_name: &name, relabeling, outbox }
                .start(scrape)
                .await;
        }
        let registry = Arc::new(TargetRegistry::default());
        let files = process.metrics.files.clone();
        let files_at_risk = Arc::new(AtomicBool::new(false));
        let source = FileSource::new(
            &scrape,
            config,
            registry.clone(),
            self.positions.clone(),
            files,
            files_at_risk.clone(),
        )?;
        let active = process.metrics.targets_active.clone();
        let discovery = Discovery::new(&scrape, relabeling, &process.host_name, registry.clone(), active);
        let discovery = discovery.map_err(|e| format!("job {name:?}: {e}"))?;
        self.registries.push((name.clone(), registry));
        self.spawn_job(&name, Job { source, feed }, wake.clone(), files_at_risk);
        self.tasks.spawn(format!("discovery for {name}"), move |stop| discovery.run(wake, stop));
        Ok(())
    }

    /// Sends the lines that a renamed or removed job received, through the pipeline that the job had.
    fn drain_orphan(&self, dir: &Path, batch_config: &Arc<BatchConfig>) -> Result<(), String> {
        let (spool, job) = ReceiverSpool::open_orphan(dir)?;
        let names = NameInterner::default();
        let pipeline = Pipeline::compile(&job.pipeline_stages, &names, &self.metrics, false)?;
        let feed = Feed::new(pipeline, names, batch_config.clone(), None, self.metrics.clone());
        let wake = Arc::default();
        let (_, inbox) = channel(&wake, Some(spool));
        tracing::info!(job = job.job_name, "sending spooled lines of a removed job");
        self.spawn_job(
            &format!("{} (removed)", job.job_name),
            Job { source: inbox, feed },
            wake,
            Arc::default(),
        );
        Ok(())
    }

    /// Starts a job. Its source sets `is_at_risk` while unacknowledged lines might not be readable later.
    fn spawn_job<S: Source>(&self, name: &str, job: Job<S>, wake: Arc<Notify>, is_at_risk: Arc<AtomicBool>) {
        let context = self.job_context(wake);
        let producer = self.sender.producer(name, InputKind::Rereadable(is_at_risk));
        self.tasks.spawn(format!("job {name}"), move |stop| crate::job::run(job, context, producer, stop));
    }

    fn job_context(&self, wake: Arc<Notify>) -> JobContext {
        JobContext { clients: self.clients.clone(), positions: self.positions.clone(), wake }
    }

    /// Shuts down gracefully: stops all jobs, drains pending deliveries, and saves the positions.
    pub(crate) async fn stop(self) {
        let Self { tasks, sender_task, positions, metrics, registries, .. } = self;
        // The extra time lets the jobs finish after their deliveries are aborted.
        let stopped = tasks.shutdown(DRAIN_TIMEOUT + Duration::from_secs(2));
        let mut stopped = std::pin::pin!(stopped);
        tokio::select! {
            _ = &mut stopped => {}
            () = tokio::time::sleep(DRAIN_TIMEOUT) => {
                tracing::warn!("drain timed out, aborting deliveries; their lines will be reread on the next start");
                tokio::join!(sender_task.shutdown(DRAIN_TIMEOUT), stopped);
            }
        }
        sender_task.shutdown(DRAIN_TIMEOUT).await;
        registries
            .iter()
            .for_each(|(_, registry)| registry.close(&metrics.targets_active, &metrics.files.active));
        let _ = blocking(move || positions.save_final()).await;
    }
}

/// Returns the directories in `root` that hold data of the earlier spool format, which had one directory of
/// numbered files per job.
fn legacy_spools(root: &Path) -> Vec<PathBuf> {
    let list = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let has_data = |file: fs::DirEntry| {
        file.file_name().to_str().is_some_and(|name| name.parse::<u64>().is_ok())
            && file.metadata().is_ok_and(|metadata| metadata.len() > 0)
    };
    list(root).map(|entry| entry.path()).filter(|dir| list(dir.as_path()).any(has_data)).collect()
}

#[cfg(test)]
mod tests;
