//! The querier executes tasks, the parts into which a query frontend splits a query, over blocks (Parquet
//! files) in the object store.
//!
//! [`Querier`] implements the [`skald_rpc::Querier`] service and is configured by [`Config`]. It does not
//! plan queries or read table snapshots: the caller passes the blocks with each task.
//!
//! A pure planner chooses the access path for each block (pre-aggregated counts, columns, templates or
//! lines), and one executor runs it; see `docs/internals/queries.md`. The querier is stateless except for its
//! caches: block footers and indexes, compiled queries, compiled delete and retention rules, and results.
//!
//! # Guarantees
//! - Log and metric tasks filter out deleted and expired entries, and deduplicate entries across blocks.
//! - Fetched bytes are bounded by [`Config::max_fetch_bytes`]. Scans beyond that limit see backpressure.
//! - Scans run on blocking threads, at most [`Config::max_concurrent`] at a time.
//! - Dropping a task's future cancels the task at its next cancellation check.
//!
//! # Example
//! ```
//! use skald_querier::Querier;
//! use skald_rpc::Querier as _;
//! use skald_rpc::querier::BlockRef;
//! use skald_rpc::tasks::LogTask;
//!
//! async fn print_logs(querier: &Querier, task: LogTask, blocks: Vec<BlockRef>) -> skald_model::Result<()> {
//!     for entry in querier.query_logs(task, blocks).await?.entries {
//!         println!("{} {}", entry.timestamp, String::from_utf8_lossy(&entry.line));
//!     }
//!     Ok(())
//! }
//! ```

mod blocks;
mod dedup;
mod executor;
mod filters;
mod logs;
mod metric;
mod metrics;
mod planner;
mod query_cache;
mod removals;
mod results;
mod select;
mod streams;
mod timestamps;
mod volumes;

use std::sync::Arc;

use async_trait::async_trait;
use futures::stream::TryStreamExt;
use prometheus::Registry;
use rustc_hash::FxHashSet;
use serde::{Deserialize, Serialize};
use skald_model::{Error, GroupVolume, Result, TenantId};
use skald_rpc::memory::QueryMemory;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{
    EntryKey, FieldColumnStats, FindEntriesTask, LogResult, LogTask, MetricResult, MetricTask, StreamStats,
    StreamsTask, VolumesTask,
};
use skald_runtime::FairQueue;
use skald_runtime::pool::WorkPool;
use skald_storage::cache::CacheMetrics;
use skald_storage::table::Catalog;

use crate::blocks::{BlockLoader, OpenedBlock};
use crate::executor::BlockTask;
use crate::metrics::Metrics;
pub use crate::planner::Optimizations;
use crate::query_cache::QueryCache;
use crate::removals::entry_source;
use crate::results::ResultsCache;
use crate::streams::StreamCollector;

skald_config::with_defaults! {
    /// Querier configuration.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct Config {
        /// Maximum number of concurrent scans; 0 means one per core. Raise it if the object store is slow, or
        /// lower it to leave cores for other roles.
        pub max_concurrent: usize = 0,
        /// Capacity in bytes of the cache of block footers and indexes. A query whose
        /// blocks do not fit reads them again on every run.
        pub block_cache_bytes: u64 = 128 << 20,
        /// Memory budget in bytes for compressed block data that scans have fetched. Further scans wait.
        pub max_fetch_bytes: u64 = 128 << 20,
        /// Capacity in bytes of the results cache; 0 disables it.
        pub results_cache_bytes: u64 = 32 << 20,
    }
}

/// Executes query tasks over blocks. See the [crate documentation](crate).
pub struct Querier {
    blocks: BlockLoader,
    pool: WorkPool,
    /// Limits the scans in progress, each of which holds buffers, and divides them fairly among tenants.
    scan_queue: FairQueue<TenantId>,
    optimizations: Optimizations,
    metrics: Metrics,
    memory: QueryMemory,
    log_queries: QueryCache<logs::LogPlan>,
    metric_queries: QueryCache<metric::MetricPlan>,
    rules: skald_removal::RulesCache,
    results: ResultsCache,
}

impl Querier {
    /// Creates a querier that reads blocks from the object store of `catalog`. Tasks reserve from `memory`.
    pub fn new(
        config: &Config,
        memory: QueryMemory,
        catalog: Arc<Catalog>,
        cache_metrics: &CacheMetrics,
        registry: &Registry,
    ) -> std::result::Result<Self, prometheus::Error> {
        let pool = WorkPool::new(config.max_concurrent);
        Ok(Self {
            blocks: BlockLoader::new(catalog, config, cache_metrics),
            scan_queue: FairQueue::new(usize::MAX).with_overcommit(),
            optimizations: Optimizations::default(),
            metrics: Metrics::new(registry)?,
            pool,
            log_queries: QueryCache::new(memory.clone()),
            metric_queries: QueryCache::new(memory.clone()),
            memory,
            rules: skald_removal::RulesCache::default(),
            results: results::new_cache(config.results_cache_bytes, cache_metrics),
        })
    }

    /// Restricts the optimizations that the querier uses.
    #[must_use]
    pub fn with_optimizations(self, optimizations: Optimizations) -> Self {
        Self { optimizations, ..self }
    }

    /// Returns the maximum number of scans in progress: two per worker, so that one can fetch while the other runs.
    fn max_scans(&self) -> usize {
        self.pool.concurrency().saturating_mul(2)
    }
}

/// Returns the error for a task that has exceeded its byte limit. The message has no byte count, because a task
/// does not know how much the rest of the query has read.
fn bytes_limit_error() -> Error {
    Error::over_limit(
        "limits_config.max_query_bytes_read",
        "query read too many bytes of lines, exceeding limits_config.max_query_bytes_read or \
         limits_config.max_querier_bytes_read; narrow the time range or the selector",
    )
}

#[async_trait]
impl skald_rpc::Querier for Querier {
    #[tracing::instrument(name = "Querier::query_logs", level = "trace", skip_all)]
    async fn query_logs(&self, task: LogTask, blocks: Vec<BlockRef>) -> Result<LogResult> {
        logs::run(self, task, blocks).await.inspect(|result| self.metrics.record(&result.stats.explain))
    }

    #[tracing::instrument(name = "Querier::query_metric", level = "trace", skip_all)]
    async fn query_metric(
        &self,
        task: MetricTask,
        blocks: Vec<BlockRef>,
        others: Vec<BlockRef>,
    ) -> Result<MetricResult> {
        metric::run(self, &task, &blocks, &others)
            .await
            .inspect(|result| self.metrics.record(&result.stats.explain))
    }

    #[tracing::instrument(name = "Querier::streams", level = "trace", skip_all)]
    async fn streams(&self, task: StreamsTask, blocks: Vec<BlockRef>) -> Result<Vec<StreamStats>> {
        let StreamsTask { tenant, range, selectors, removals } = task;
        let rules = self.rules.compile(&self.pool, &tenant, removals.as_ref()).await?;
        let mut collector = StreamCollector::default();
        let mut reservation = self.memory.new_tenant_reservation(&tenant);

        let mut opened = self.blocks.open_all(&tenant, &blocks);
        while let Some(OpenedBlock { reference, block }) = opened.try_next().await? {
            let selectors = selectors.clone();
            let rules = rules.clone();
            let source = entry_source(reference);
            collector = self
                .pool
                .run_for(&tenant, move |_| {
                    block.add_streams(&selectors, range, &rules, &source, &mut collector)?;
                    Ok(collector)
                })
                .await?;
            reservation.resize(collector.memory_bytes()).await?;
        }
        Ok(collector.finish())
    }

    async fn find_entries(&self, task: FindEntriesTask, blocks: Vec<BlockRef>) -> Result<Vec<EntryKey>> {
        let FindEntriesTask { tenant, entries, removals } = task;
        let rules = self.rules.compile(&self.pool, &tenant, removals.as_ref()).await?;
        let mut missing: FxHashSet<_> = entries.into_iter().collect();
        let mut found = Vec::new();

        let mut opened = self.blocks.open_all(&tenant, &blocks);
        while let Some(OpenedBlock { reference, .. }) = opened.try_next().await? {
            let mut task = BlockTask::new(self, &tenant, u64::MAX);
            for key in task.find_entries(reference, &missing, &rules).await? {
                if missing.remove(&key) {
                    found.push(key);
                }
            }
        }
        Ok(found)
    }

    async fn volumes(&self, task: VolumesTask, blocks: Vec<BlockRef>) -> Result<Vec<GroupVolume>> {
        let StreamsTask { tenant, range, removals, .. } = &task.streams;
        let rules = self.rules.compile(&self.pool, tenant, removals.as_ref()).await?;
        let mut collector = self.memory.volume_collector(tenant, task.spec.clone(), *range);

        let mut opened = self.blocks.open_all(tenant, &blocks);
        while let Some(OpenedBlock { reference, block }) = opened.try_next().await? {
            collector = BlockTask::new(self, tenant, u64::MAX)
                .add_volumes(reference, block, &task, &rules, collector)
                .await?;
        }
        Ok(collector.finish())
    }

    async fn field_columns(&self, tenant: TenantId, blocks: Vec<BlockRef>) -> Result<FieldColumnStats> {
        let mut columns = FieldColumnStats::default();
        let mut opened = self.blocks.open_all(&tenant, &blocks);
        while let Some(OpenedBlock { block, .. }) = opened.try_next().await? {
            columns = self
                .pool
                .run_for(&tenant, move |_| {
                    columns.merge(block.field_columns()?);
                    Ok(columns)
                })
                .await?;
        }
        Ok(columns)
    }
}
