//! Starts and stops the jobs of one configuration.
//!
//! A job is one `scrape_configs` element. It reads either files or *receivers* (all other sources), and
//! passes the lines to its [`Feed`], which runs the pipeline and builds batches.

mod receivers;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use skald_runtime::http::ServerMetrics;
use skald_runtime::{CancellationToken, Tasks, blocking};
use tokio::sync::Notify;

use crate::clients::Clients;
use crate::config::{Config, ScrapeConfig};
use crate::discovery::Discovery;
use crate::feed::{BatchConfig, Feed};
use crate::files::{FileSource, Positions};
use crate::job::{DeliverySpool, Job, JobContext};
use crate::metrics::Metrics;
use crate::pipeline::{NameInterner, Pipeline, RateLimiter};
use crate::relabel::Relabeling;
use crate::sources::spool::{Spool, SpoolReader, job_dir_name};
use crate::sources::{Outbox, memory_channel, stdin};
use crate::targets::TargetRegistry;
use receivers::Receivers;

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
    /// Aborts the pushes in flight if draining times out.
    abort: CancellationToken,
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
            let relabeling = Relabeling::compile(&scrape.relabel_configs).map_err(error)?;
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
        let mut service = Service {
            tasks: Tasks::new(),
            abort: CancellationToken::new(),
            positions: positions.clone(),
            metrics: process.metrics.clone(),
            registries: vec![],
            has_receivers: false,
        };
        for (scrape, relabeling, feed) in self.jobs {
            let started = service.start_job(&self.config, &self.clients, scrape, relabeling, feed, process);
            let started = Box::pin(started).await;
            if let Err(error) = started {
                service.stop().await;
                return Err(error);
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
                let (metrics, names) = (Metrics::new().map_err(|e| e.to_string())?, NameInterner::default());
                let pipeline = Pipeline::compile(&[], &names, &metrics, false)?;
                Feed::new(pipeline, names, batch_config, None, metrics)
            }
        };
        let wake = Arc::new(Notify::new());
        let (outbox, inbox) = memory_channel(&wake);
        let Outbox::Memory(sender, _) = outbox else { return Ok(()) };
        let positions = Positions::in_memory();
        let context = JobContext { clients, positions, wake: wake.clone(), abort: CancellationToken::new() };
        let reader = async {
            let read = blocking(move || stdin::send_lines(std::io::stdin().lock(), &labels, &sender)).await;
            // The job may be idle after the last line. Wake it so that it sees EOF.
            wake.notify_one();
            read
        };
        let job = crate::job::run(Job { source: inbox, feed }, context, None, CancellationToken::new());
        let (read, ()) = tokio::join!(reader, job);
        read.map_err(|e| e.to_string())?.map_err(|e| format!("failed to read standard input: {e}"))
    }
}

impl Service {
    async fn start_job(
        &mut self,
        config: &Config,
        clients: &Arc<Clients>,
        scrape: ScrapeConfig,
        relabeling: Relabeling,
        feed: Feed,
        process: &ProcessContext,
    ) -> Result<(), String> {
        let name = scrape.job_name.clone();
        let wake = Arc::new(Notify::new());
        let context = JobContext {
            clients: clients.clone(),
            positions: self.positions.clone(),
            wake: wake.clone(),
            abort: self.abort.clone(),
        };
        if scrape.has_receivers() {
            let outbox = match self.open_receiver_spool(config, clients, &scrape, &wake) {
                Some((spool, reader)) => {
                    self.spawn_job(&name, Job { source: reader, feed }, context, None);
                    Outbox::Disk(spool)
                }
                None => {
                    let (outbox, inbox) = memory_channel(&wake);
                    self.spawn_job(&name, Job { source: inbox, feed }, context, None);
                    outbox
                }
            };
            self.has_receivers = true;
            return Receivers { service: self, process, job_name: &name, relabeling, outbox }
                .start(scrape)
                .await;
        }
        let registry = Arc::new(TargetRegistry::default());
        let files = process.metrics.files.clone();
        let files_at_risk = Arc::new(AtomicBool::new(false));
        // The suffix separates the spools of jobs that have the same name.
        let duplicate_index = self.registries.iter().filter(|(other, _)| *other == name).count();
        let dir_name = format!("{}.{duplicate_index}", job_dir_name(&name));
        let spool = self.open_delivery_spool(config, clients, &dir_name, files_at_risk.clone());
        let source =
            FileSource::new(&scrape, config, registry.clone(), self.positions.clone(), files, files_at_risk)?;
        let active = process.metrics.targets_active.clone();
        let discovery = Discovery::new(&scrape, relabeling, &process.host_name, registry.clone(), active);
        let discovery = discovery.map_err(|e| format!("job {name:?}: {e}"))?;
        self.registries.push((name.clone(), registry));
        self.spawn_job(&name, Job { source, feed }, context, spool);
        self.tasks.spawn(format!("discovery for {name}"), move |stop| discovery.run(wake, stop));
        Ok(())
    }

    /// Opens the disk spool for a job that only receives pushed lines. Such lines cannot be read again from
    /// their source, so the spool holds them during an outage. Returns `None` if the job has no spool, in
    /// which case it buffers lines in memory.
    fn open_receiver_spool(
        &self,
        config: &Config,
        clients: &Clients,
        scrape: &ScrapeConfig,
        wake: &Arc<Notify>,
    ) -> Option<(Arc<Spool>, SpoolReader)> {
        if clients.is_dry_run() || !scrape.has_only_push_sources() || config.spool.max_size.0 == 0 {
            return None;
        }
        let dir = config.spool_dir();
        let (max_bytes, positions) = (config.spool.max_size.0 as u64, self.positions.clone());
        let opened = Spool::open(&dir, &scrape.job_name, max_bytes, positions, wake.clone());
        let warn = |error: &std::io::Error| {
            tracing::warn!(%error, dir = %dir.display(), "failed to open spool, buffering received lines in memory only");
        };
        opened.inspect_err(warn).ok()
    }

    /// Opens the disk spool for lines from files that are rotated or deleted during an outage.
    fn open_delivery_spool(
        &self,
        config: &Config,
        clients: &Clients,
        dir_name: &str,
        files_at_risk: Arc<AtomicBool>,
    ) -> Option<DeliverySpool> {
        if clients.is_dry_run() || config.spool.max_size.0 == 0 {
            return None;
        }
        let dir = config.spool_dir().join(dir_name);
        let opened = DeliverySpool::open(&dir, config.spool.max_size.0 as u64, clients.urls(), files_at_risk);
        let warn = |error: &std::io::Error| {
            tracing::warn!(%error, dir = %dir.display(), "failed to open spool, files deleted during an outage may lose lines");
        };
        opened.inspect_err(warn).ok()
    }

    fn spawn_job<S: crate::job::Source>(
        &self,
        name: &str,
        job: Job<S>,
        context: JobContext,
        spool: Option<DeliverySpool>,
    ) {
        let run = move |stop| crate::job::run(job, context, spool, stop);
        self.tasks.spawn(format!("job {name}"), run);
    }

    /// Shuts down gracefully: stops all jobs, drains pending deliveries, and saves the positions.
    pub(crate) async fn stop(self) {
        let Self { tasks, abort, positions, metrics, registries, .. } = self;
        // The extra time lets the jobs finish after their deliveries are aborted.
        let stopped = tasks.shutdown(DRAIN_TIMEOUT + Duration::from_secs(2));
        let mut stopped = std::pin::pin!(stopped);
        tokio::select! {
            _ = &mut stopped => {}
            () = tokio::time::sleep(DRAIN_TIMEOUT) => {
                tracing::warn!("drain timed out, aborting deliveries; their lines will be reread on the next start");
                abort.cancel();
                stopped.await;
            }
        }
        registries
            .iter()
            .for_each(|(_, registry)| registry.close(&metrics.targets_active, &metrics.files.active));
        let _ = blocking(move || positions.save_final()).await;
    }
}

#[cfg(test)]
mod tests;
