//! The ingester as a service: start, push, flush, shutdown.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use prometheus::Registry;
use skald_model::time::SECOND;
use skald_model::{EntryHash, Error, GroupVolume, PushStamp, Result, StreamId, TenantId, TenantLimits};
use skald_rpc::ingester::{FlushProgress, HeldStreams, IngesterPush, MemorySource};
use skald_rpc::memory::{QueryMemory, STEP_BYTES};
use skald_rpc::patterns::{PatternSeries, PatternsTask};
use skald_rpc::tail::{TailStream, TailTask, buffer};
use skald_rpc::tasks::{
    IdentitiesTask, LogResult, LogTask, MetricResult, MetricTask, StreamsTask, VolumesTask,
};
use skald_runtime::pool::{Cancellation, WorkPool};
use skald_runtime::{Clock, Tasks};
use tokio::time::Instant;

use crate::config::Config;
use crate::core::{AdmittedPush, Core};
use crate::instance::Instance;
use crate::log::Log;
use crate::metrics::Metrics;
use crate::patterns::Patterns;
use crate::table::Table;
use crate::tail::Workers;
use crate::wal::{self, Wal};
use crate::writers::Writers;
use crate::{flush, housekeeping, query, replay, tail, write_through};

/// The time that flushes and queries have to end when the ingester shuts down.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(30);
/// The time in which the store of the tables has to answer if it is there, and the pause between two questions.
const STORE_ANSWER: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(1));

/// An ingester: takes pushes in, keeps their entries until the table has them, and answers queries over them.
pub struct Ingester {
    pub(crate) core: Arc<Core>,
    tasks: Tasks,
    instance: Instance,
    pool: Arc<WorkPool>,
    query_memory: QueryMemory,
}

/// An error that keeps an ingester from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The write-ahead log can't be opened or read.
    #[error(transparent)]
    Wal(#[from] wal::Error),
    /// The entries of the log can't be brought back into memory.
    #[error(transparent)]
    Replay(#[from] Error),
    /// Metrics are registered already.
    #[error("failed to register the metrics of the ingester: {0}")]
    Metrics(#[from] prometheus::Error),
}

/// The health of an ingester, for readiness and status pages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The reason why pushes are refused, if they are. The ingester is not ready then.
    pub refusing: Option<String>,
    /// The tenants whose last flush failed, with the reason. Their entries are safe, but memory and log grow.
    pub failing_flushes: Vec<(TenantId, String)>,
}

impl Ingester {
    /// Opens the log, replays it, and starts taking pushes in.
    ///
    /// The memory of queries is counted against `query_memory`. `open_table` gets the identity under which flushes are
    /// committed. `writers` tells which streams the ingester writes; it returns `None` if no other ingester keeps the
    /// same streams.
    pub async fn start(
        config: Config,
        query_memory: QueryMemory,
        clock: Arc<dyn Clock>,
        limits: Arc<dyn TenantLimits>,
        registry: &Registry,
        open_table: impl FnOnce(&Instance) -> Arc<dyn Table>,
        writers: impl FnOnce(&Instance) -> Option<Arc<dyn Writers>>,
    ) -> std::result::Result<Arc<Self>, StartError> {
        let metrics = Metrics::new(registry)?;
        let (instance, log, replay) = open_log(&config, &metrics)?;
        let table = open_table(&instance);
        let dir = config.wal.enabled.then_some(config.wal.dir.as_path());
        let (patterns, mining) =
            config.patterns.enabled.then(|| Patterns::open(&config.patterns, dir, &metrics.patterns)).unzip();
        let (core, flushes) =
            Core::new(config, clock, limits, metrics, log, table, patterns, writers(&instance));
        let tasks = Tasks::new();
        if let (Some(patterns), Some(queue)) = (core.patterns.clone(), mining) {
            let clock = core.clock.clone();
            let erasing =
                patterns.clone().erase_deleted(core.table.clone(), clock.clone(), core.config.flush_interval);
            tasks.spawn_cancellable("ingester-pattern-deletes", erasing);
            tasks.spawn("ingester-patterns", move |token| patterns.run(queue, clock, token));
        }
        let queue = Arc::new(tokio::sync::Mutex::new(flushes));
        for n in 0..flush::workers(&core.config) {
            let (core, queue) = (core.clone(), queue.clone());
            tasks.spawn(format!("ingester-flush-{n}"), move |token| flush::work(core, queue, token));
        }
        let writing = core.clone();
        tasks.spawn("ingester-write-through", move |token| write_through::work(writing, token));
        let pool = Arc::new(WorkPool::new(core.config.concurrent_queries.max(1)));
        let ingester = Arc::new(Self { core, tasks, instance, pool, query_memory });
        if let Some(replay) = replay
            && let Err(e) = replay::replay(&ingester.core, replay).await
        {
            ingester.stop().await;
            return Err(e.into());
        }
        if !ingester.core.unusable.held_back().is_empty() {
            let core = ingester.core.clone();
            ingester.tasks.spawn("ingester-held-back", move |token| replay::keep_trying(core, token));
        }
        let core = ingester.core.clone();
        ingester.tasks.spawn_every("ingester-housekeeping", housekeeping::period(&core.config), move || {
            housekeeping::tick(core.clone())
        });
        let core = ingester.core.clone();
        ingester.tasks.spawn_every("ingester-wal-rotation", core.config.flush_interval, move || {
            core.log.wal().into_iter().for_each(Wal::rotate);
            std::future::ready(())
        });
        Ok(ingester)
    }

    /// Returns the identity of the ingester in commits and file names.
    pub fn instance(&self) -> &Instance {
        &self.instance
    }

    /// Returns the health of the ingester.
    pub fn status(&self) -> Status {
        let refusing = self.core.refusal().map(|e| e.message);
        let failing = |t: &Arc<crate::tenant::Tenant>| {
            let error = t.progress().borrow().error.clone();
            error.map(|e| (t.id.clone(), e.message))
        };
        Status { refusing, failing_flushes: self.core.all().iter().filter_map(failing).collect() }
    }

    /// Ends all live tails. Their readers in other processes would otherwise keep connections open, for which the
    /// shutdown waits.
    pub fn end_tails(&self) {
        self.core.tails.end();
    }

    /// Refuses pushes until [`Ingester::take_pushes`] is called, because those who answer queries may not know this ingester
    /// yet. Queries are answered.
    pub fn wait_to_take_pushes(&self) {
        self.core.joining.store(true, Ordering::Release);
    }

    /// Takes pushes from now on.
    pub fn take_pushes(&self) {
        self.core.joining.store(false, Ordering::Release);
    }

    /// Refuses pushes from now on, so that everything in memory can be flushed. Queries are still answered.
    pub fn refuse_pushes(&self) {
        self.core.closing.store(true, Ordering::Release);
    }

    /// Stops the ingester: refuses pushes, flushes if the configuration says so or there is no log, ends all tasks, and
    /// closes the log.
    pub async fn shutdown(&self) {
        self.refuse_pushes();
        if self.core.config.flushes_at_end() {
            let outcome = tokio::select! {
                outcome = flush::flush_now(&self.core, self.core.all()) => outcome,
                error = self.store_is_gone() => Err(error),
            };
            if let Err(error) = outcome {
                tracing::error!(%error, "failed to flush at shutdown");
            }
        }
        self.stop().await;
    }

    /// Returns once the store of the tables has not answered for `ingester.lifecycler.store_timeout`. Who leaves should not
    /// wait for it any longer.
    pub async fn store_is_gone(&self) -> Error {
        let (answer_time, pause) = STORE_ANSWER;
        let timeout = self.core.config.lifecycler.store_timeout;
        let mut answered = Instant::now();
        loop {
            match tokio::time::timeout(answer_time, self.core.table.is_reachable()).await {
                Ok(true) => answered = Instant::now(),
                Ok(false) | Err(_) if answered.elapsed() >= timeout => {
                    return Error::unavailable(format!(
                        "the object store has not answered for {timeout:?} (ingester.lifecycler.store_timeout)"
                    ));
                }
                Ok(false) | Err(_) => {}
            }
            tokio::time::sleep(pause).await;
        }
    }

    pub(crate) async fn stop(&self) {
        self.tasks.shutdown(SHUTDOWN_DEADLINE).await;
        let core = self.core.clone();
        let closed = skald_runtime::blocking(move || core.log.wal().map(Wal::close)).await;
        if let Err(error) = closed {
            tracing::error!(%error, "closing the log panicked");
        }
        self.instance.release();
    }

    /// Refuses a stamp that is far from this ingester's clock, because replicas decide by stamps when to write their
    /// segments.
    fn check_stamp(&self, stamp: &PushStamp) -> Result<()> {
        let own = self.core.clock.now().div_euclid(SECOND);
        let off = stamp.second.abs_diff(own);
        let max = self.core.config.flush_interval.as_secs().max(1);
        if off > max {
            return Err(Error::unavailable(format!(
                "push is stamped {off} s away from the clock of this ingester, which takes at most {max} s \
                 (ingester.flush_interval); check that the clocks of distributors and ingesters agree"
            )));
        }
        Ok(())
    }
}

fn open_log(
    config: &Config,
    metrics: &Metrics,
) -> std::result::Result<(Instance, Log, Option<wal::Replay>), wal::Error> {
    if !config.wal.enabled {
        tracing::warn!("the write-ahead log is off: a crash loses what was not flushed");
        return Ok((Instance::without_log(&config.instance_id), Log::Off(AtomicU64::new(1)), None));
    }
    let mut instance = Instance::open(&config.wal.dir, &config.instance_id)?;
    let (wal, replay) = Wal::open(&config.wal, &metrics.wal)?;
    instance.lineage.begin(replay.oldest_lsn(), wal.first_lsn());
    instance.lineage.write(&config.wal.dir)?;
    Ok((instance, Log::On(wal), Some(replay)))
}

#[async_trait]
impl skald_rpc::Ingester for Ingester {
    async fn push(&self, push: IngesterPush) -> Result<()> {
        if let Some(refusal) = self.core.refusal() {
            return Err(refusal);
        }
        if self.core.joining.load(Ordering::Acquire) {
            return Err(Error::unavailable("ingester is joining the cluster and takes no pushes yet"));
        }
        self.core.unusable.check(&push.tenant)?;
        self.check_stamp(&push.stamp)?;
        let IngesterPush { tenant, stamp, batch, write_through } = push;
        if batch.entries.refs.is_empty() {
            return Ok(());
        }
        let reservation = self.core.reserve(&batch).await?;
        let record = self.core.log.admit(&tenant, &stamp, &batch).await?;
        let batch = Arc::try_unwrap(batch).unwrap_or_else(|shared| (*shared).clone());
        let (of_tenant, outcome) =
            self.core.append(&tenant, AdmittedPush { batch, stamp, reservation, record })?;
        if let Some(ack) = outcome.ack {
            let logged = ack.wait().await;
            self.core.take_in(&of_tenant);
            logged?;
        }
        if let Some(lsn) = outcome.lsn.filter(|_| write_through) {
            write_through::until_written(&self.core, &tenant, lsn).await?;
        }
        outcome.refusal.map_or(Ok(()), Err)
    }

    async fn query_logs(&self, task: LogTask, version: i64) -> Result<LogResult> {
        let segments = self.core.visible_at(&task.tenant, version).await?;
        if segments.is_empty() || task.range.is_empty() {
            return Ok(LogResult::default());
        }
        let (tenant, mut share) = (task.tenant.clone(), self.query_memory.share_of(&task.tenant));
        let mut of_query = self.query_memory.share_of(&tenant);
        share.resize(STEP_BYTES).await?;
        let scan = move |cancelled: &Cancellation| {
            let (query, bytes) = query::parse_log(&task.query, share.bounds())?;
            of_query.grow_to(bytes)?;
            query::query_logs(&segments, &query, &task, &mut share, cancelled)
        };
        let (mut result, waited) = self.pool.run_for(&tenant, scan).await?;
        result.stats.queue_seconds += waited;
        Ok(result)
    }

    async fn query_metric(&self, task: MetricTask, source: MemorySource) -> Result<MetricResult> {
        let segments = self.core.visible_at(&task.tenant, source.version).await?;
        let (tenant, mut share) = (task.tenant.clone(), self.query_memory.share_of(&task.tenant));
        let mut of_query = self.query_memory.share_of(&tenant);
        share.resize(STEP_BYTES).await?;
        let scan = move |cancelled: &Cancellation| {
            let (query, bytes) = query::parse_metric(&task.query, share.bounds())?;
            of_query.grow_to(bytes)?;
            query::query_metric(&segments, &query, &task, &source, &mut share, cancelled)
        };
        let (mut result, waited) = self.pool.run_for(&tenant, scan).await?;
        result.stats.queue_seconds += waited;
        Ok(result)
    }

    async fn streams(&self, task: StreamsTask, version: i64) -> Result<HeldStreams> {
        let segments = self.core.visible_at(&task.tenant, version).await?;
        if segments.is_empty() || task.range.is_empty() {
            return Ok(HeldStreams::default());
        }
        let tenant = task.tenant.clone();
        let find = move |cancelled: &Cancellation| query::streams(&segments, &task, cancelled);
        Ok(self.pool.run_for(&tenant, find).await?.0)
    }

    async fn identities(
        &self,
        task: IdentitiesTask,
        version: i64,
        cut: u64,
    ) -> Result<Vec<(StreamId, EntryHash)>> {
        let segments = self.core.visible_at(&task.tenant, version).await?;
        let tenant = task.tenant.clone();
        let find = move |cancelled: &Cancellation| query::identities(&segments, &task, cut, cancelled);
        Ok(self.pool.run_for(&tenant, find).await?.0)
    }

    async fn flush_progress(&self) -> Result<FlushProgress> {
        let oldest = |t: &Arc<crate::tenant::Tenant>| t.lock().oldest_second();
        let oldest_stamp =
            self.core.all().iter().filter_map(oldest).chain(self.core.unusable.oldest_second()).min();
        Ok(FlushProgress { name: self.instance.id.clone(), oldest_stamp })
    }

    async fn pattern_streams(&self, task: PatternsTask) -> Result<Vec<(StreamId, u64)>> {
        let Some(patterns) = self.core.patterns.clone() else { return Ok(Vec::new()) };
        patterns.apply_deletes(&task.tenant, &*self.core.table).await?;
        let tenant = task.tenant.clone();
        let work = move |_: &Cancellation| Ok(patterns.streams(&task.tenant, &task.selector, task.range));
        Ok(self.pool.run_for(&tenant, work).await?.0)
    }

    async fn patterns(&self, task: PatternsTask) -> Result<Vec<PatternSeries>> {
        let Some(patterns) = self.core.patterns.clone() else { return Ok(Vec::new()) };
        patterns.apply_deletes(&task.tenant, &*self.core.table).await?;
        let tenant = task.tenant.clone();
        let work = move |_: &Cancellation| {
            let PatternsTask { tenant, selector, range, step, exclude } = &task;
            Ok(patterns.patterns(tenant, selector, *range, *step, exclude))
        };
        Ok(self.pool.run_for(&tenant, work).await?.0)
    }

    async fn tail(&self, task: TailTask) -> Result<TailStream> {
        if let Some(refusal) = self.core.refusal() {
            return Err(refusal);
        }
        let workers = Workers {
            pool: self.pool.clone(),
            tenant: task.tenant.clone(),
            bounds: self.query_memory.bounds(),
        };
        let (text, bounds) = (task.query.clone(), workers.bounds);
        let parse = move |_: &Cancellation| query::parse_log(&text, bounds);
        let ((query, bytes), _) = self.pool.run_for(&task.tenant, parse).await?;
        let mut of_query = self.query_memory.share_of(&task.tenant);
        of_query.resize(bytes).await?;
        let (config, metrics) = (&self.core.config, &self.core.metrics);
        let tails_max = self.core.limits.of(&task.tenant).max_concurrent_tail_requests;
        let bytes_max = config.tail_buffer_bytes as usize;
        let (subscription, inbox) = self.core.tails.subscribe(&task.tenant, tails_max, bytes_max, metrics)?;
        let (writer, reader) = buffer(bytes_max);
        let metrics = metrics.clone();
        self.tasks.spawn("ingester-tail", move |token| async move {
            tail::run(inbox, query, writer, metrics, workers, token).await;
            drop(of_query);
        });
        Ok(Box::pin(tail::SubscribedReader::new(reader, subscription)))
    }

    async fn volumes(
        &self,
        task: VolumesTask,
        version: i64,
        skip: Arc<HashSet<StreamId>>,
    ) -> Result<Vec<GroupVolume>> {
        let segments = self.core.visible_at(&task.streams.tenant, version).await?;
        if segments.is_empty() || task.streams.range.is_empty() {
            return Ok(Vec::new());
        }
        let tenant = task.streams.tenant.clone();
        let count = move |cancelled: &Cancellation| query::volumes(&segments, task, &skip, cancelled);
        Ok(self.pool.run_for(&tenant, count).await?.0)
    }

    async fn flush(&self, tenant: Option<TenantId>) -> Result<()> {
        let tenants = match &tenant {
            Some(id) => self.core.known(id).into_iter().collect(),
            None => self.core.all(),
        };
        let is_asked = |id: &TenantId| tenant.as_ref().is_none_or(|tenant| tenant == id);
        let held_back = self.core.unusable.held_back().into_iter().find(is_asked);
        flush::flush_now(&self.core, tenants).await?;
        held_back.map_or(Ok(()), |tenant| self.core.unusable.check_replayed(&tenant))
    }
}
