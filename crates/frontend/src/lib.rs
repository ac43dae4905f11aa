//! The query frontend answers queries. It cuts them into tasks for queriers, which read blocks, and for ingesters, which read
//! their memory, and merges the answers.
//!
//! It reads the table's snapshot, never a block, and knows LogQL only as far as it must to plan. Every answer is made
//! at one version of the table: from the blocks of that version, and from the entries of ingesters that it lacks. An
//! ingester that no longer has some of these, because a newer version has them, says so, and the query starts over at a
//! newer version.

mod admission;
mod config;
#[cfg(test)]
mod fakes;
mod field_use;
mod fields;
mod log_query;
mod metadata;
mod metric_query;
mod metrics;
mod parse;
mod patterns;
mod queriers;
mod removals;
mod replicas;
mod table_cache;
mod tail;
mod tenants;
mod volume;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use prometheus::Registry;
use skald_cluster::{Topology, View};
use skald_logql::ast::Expr;
use skald_logql::syntax::canonical;
use skald_model::{Error, Kind, Limits, Result, TenantId, TenantLimits};
use skald_removal::{ClockGuard, RemovalRules, Resolver};
use skald_rpc::frontend::{
    DetectedField, DetectedFieldsQuery, DetectedLabel, IndexStats, InstantQuery, MetadataRequest,
    PARTIAL_RESULT, QueryData, QueryResponse, RangeQuery, VolumeQuery,
};
use skald_rpc::memory::QueryMemory;
use skald_rpc::patterns::{PatternSeries, PatternsQuery};
use skald_rpc::tail::{TailQuery, TailStream};
use skald_rpc::tasks::{FieldColumns, HeldStream};
use skald_runtime::pool::WorkPool;
use skald_runtime::{Clock, FairQueue};
use skald_storage::table::{Catalog, ObjectKind, Snapshot};
use tokio::time::Instant;

pub use crate::config::Config;
use crate::field_use::UsedFields;
use crate::metrics::Metrics;
use crate::parse::ParsedQuery;
use crate::queriers::Queriers;
use crate::replicas::{AskOptions, Replicas, Warnings};
use crate::table_cache::TableCache;

/// Most times that a query begins because its snapshot has become too old. Each time it takes the newest version, so a second
/// time is rare and a third one hardly happens.
const SNAPSHOT_ATTEMPTS: usize = 8;

/// Most corrupt blocks that a query with `query_partial_data` skips. Each one restarts the query.
const SKIPPED_BLOCKS_MAX: usize = 64;

/// The query frontend; see the crate's documentation. Clones share everything.
#[derive(Clone)]
pub struct Frontend {
    topology: Arc<Topology>,
    catalog: Arc<Catalog>,
    limits: Arc<dyn TenantLimits>,
    clock: Arc<dyn Clock>,
    memory: QueryMemory,
    table_cache: TableCache,
    used_fields: Arc<UsedFields>,
    resolver: Arc<Resolver>,
    metrics: Metrics,
    tail: tail::Settings,
    ingester_timeout: Duration,
    queriers: Queriers,
    /// For what takes long here: large expressions, and the evaluation of metric queries.
    pool: Arc<WorkPool>,
}

impl Frontend {
    /// Creates a frontend over the members of `topology` and the tables of `catalog`. It reserves memory for answers in
    /// `memory`.
    pub fn new(
        config: &Config,
        memory: QueryMemory,
        clock: Arc<dyn Clock>,
        limits: Arc<dyn TenantLimits>,
        catalog: Arc<Catalog>,
        topology: Arc<Topology>,
        registry: &Registry,
    ) -> std::result::Result<Self, prometheus::Error> {
        skald_logql::syntax::prepare();
        let metrics = Metrics::new(registry)?;
        let waiting = Some(metrics.queue_length.clone());
        let queue = FairQueue::new(config.max_outstanding_per_tenant, waiting).with_guests();
        Ok(Self {
            topology,
            resolver: Arc::new(Resolver::new(catalog.clone(), limits.clone(), config.retention_enabled)),
            catalog,
            limits,
            clock,
            memory,
            table_cache: TableCache::new(config.metadata_cache_bytes),
            used_fields: Arc::default(),
            metrics,
            queriers: Queriers::new(queue, config.max_tasks_per_querier),
            tail: tail::Settings {
                duration_max: config.tail_max_duration,
                held_bytes_max: config.tail_buffer_bytes as usize,
            },
            ingester_timeout: config.ingester_timeout,
            pool: Arc::new(WorkPool::new(0)),
        })
    }

    /// Evaluates retention at the time that `guard` trusts.
    #[must_use]
    pub fn with_clock_guard(self, guard: Arc<ClockGuard>) -> Self {
        Self { resolver: Arc::new(Resolver::clone(&self.resolver).with_clock_guard(guard)), ..self }
    }

    /// Returns the newest snapshot of the tenant's table. If `is_repeated`, the last one was too old.
    async fn snapshot(&self, tenant: &TenantId, is_repeated: bool) -> Result<Arc<Snapshot>> {
        if tenant.is_joined() {
            return Err(Error::invalid(format!(
                "this request is for one tenant, not for several ({tenant})"
            )));
        }
        let snapshot = match is_repeated {
            true => self.catalog.snapshot(tenant).await,
            false => self.catalog.snapshot_for_query(tenant).await,
        };
        snapshot.map_err(|e| Error::unavailable(e.to_string()))
    }

    /// Runs `attempt` at the newest version of the table, and again as long as an ingester says that the version is too old.
    ///
    /// The view of the members is taken before the snapshot, and the members are asked after it. Entries that an ingester
    /// lets go of in between are in a newer version, and the ingester then refuses the older one.
    ///
    /// If the tenant allows partial data, the attempt is also repeated without each block that turns out to be corrupt.
    async fn at_one_version<T, F>(
        &self,
        tenant: &TenantId,
        warnings: &Warnings,
        mut attempt: impl FnMut(Arc<Replicas>, Arc<Snapshot>, RemovalRules) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let (mut outdated, mut skipped) = (0, Vec::new());
        loop {
            let replicas = self.replicas(tenant, self.topology.view(), warnings);
            let mut snapshot = self.snapshot(tenant, outdated > 0).await?;
            // Each version has its own delete requests.
            let rules = self.resolver.at(tenant, &snapshot, self.clock.now()).await?;
            if !skipped.is_empty() {
                snapshot = Arc::new(snapshot.without(skipped.clone()));
            }
            let error = match attempt(replicas, snapshot, rules).await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            match error.corrupt_block_path() {
                Some(path) if self.snapshot(tenant, true).await?.block(path).is_some() => {
                    self.catalog.count_corruption(ObjectKind::Block);
                    if !self.limits.of(tenant).query_partial_data || skipped.len() == SKIPPED_BLOCKS_MAX {
                        return Err(error);
                    }
                    warnings.add(format!("{PARTIAL_RESULT}: {error}"));
                    skipped.push(path.to_owned());
                    continue;
                }
                // A compaction or a repair has replaced the block.
                Some(_) => {}
                None if error.kind == Kind::SnapshotTooOld => self.metrics.snapshot_too_old.inc(),
                None => return Err(error),
            }
            outdated += 1;
            if outdated == SNAPSHOT_ATTEMPTS {
                return Err(Error::unavailable(format!(
                    "the table changes faster than the query can read it: {error}"
                )));
            }
        }
    }

    /// Returns the ingesters of `view`, to be asked for a query of `tenant`.
    fn replicas(&self, tenant: &TenantId, view: Arc<View>, warnings: &Warnings) -> Arc<Replicas> {
        let options = AskOptions {
            timeout: self.ingester_timeout,
            allows_partial: self.limits.of(tenant).query_partial_data,
            warnings: warnings.clone(),
            lacking_total: self.metrics.ingesters_lacking.clone(),
        };
        Arc::new(Replicas::new(view, options))
    }

    /// Ends a query when the tenant's `query_timeout` has passed.
    async fn timed<T>(&self, limits: &Limits, work: impl Future<Output = Result<T>>) -> Result<T> {
        if limits.query_timeout <= 0 {
            return work.await;
        }
        let limit = Duration::from_nanos(limits.query_timeout as u64);
        tokio::time::timeout(limit, work).await.unwrap_or_else(|_| {
            Err(Error::new(
                Kind::Timeout,
                format!("the query ran longer than {limit:?} (limits_config.query_timeout)"),
            ))
        })
    }
}

#[async_trait]
impl skald_rpc::QueryFrontend for Frontend {
    async fn query_range(&self, query: RangeQuery) -> Result<QueryResponse> {
        let started = Instant::now();
        let limits = self.limits.of_query(&query.tenant);
        let ParsedQuery { expr, memory: _memory } = self.parse(&query.tenant, &query.query, &limits).await?;
        self.admit(&query.tenant, &query.query, &expr, &limits)?;
        self.used_fields.count(&query.tenant, &expr);
        let text = canonical(&expr);
        let answer = match &expr {
            Expr::Log(log) if query.tenant.is_joined() => {
                self.timed(&limits, tenants::log(self, &query, log, &limits)).await
            }
            Expr::Log(log) => self.timed(&limits, log_query::run(self, &query, log, &text, &limits)).await,
            Expr::Metric(metric) => {
                self.timed(&limits, metric_query::range(self, &query, metric, &text, &limits)).await
            }
        };
        self.finish(answer, started, (&query.query, &query.tags), "range")
    }

    async fn query(&self, query: InstantQuery) -> Result<QueryResponse> {
        let started = Instant::now();
        let limits = self.limits.of_query(&query.tenant);
        let ParsedQuery { expr, memory: _memory } = self.parse(&query.tenant, &query.query, &limits).await?;
        self.admit(&query.tenant, &query.query, &expr, &limits)?;
        self.used_fields.count(&query.tenant, &expr);
        let text = canonical(&expr);
        let Expr::Metric(metric) = expr else {
            return Err(Error::invalid(
                "log queries are not supported as an instant query type, please change your query to a range query type",
            ));
        };
        let answer = self.timed(&limits, metric_query::instant(self, &query, &metric, &text, &limits)).await;
        self.finish(answer, started, (&query.query, &query.tags), "instant")
    }

    async fn label_names(&self, request: MetadataRequest) -> Result<Vec<String>> {
        if request.tenant.is_joined() {
            return tenants::label_names(self, &request).await;
        }
        metadata::label_names(self, request).await
    }

    async fn label_values(&self, request: MetadataRequest, name: &str) -> Result<Vec<String>> {
        if request.tenant.is_joined() {
            return tenants::label_values(self, &request, name).await;
        }
        metadata::label_values(self, request, name).await
    }

    async fn series(&self, request: MetadataRequest) -> Result<Vec<HeldStream>> {
        if request.tenant.is_joined() {
            return tenants::series(self, &request).await;
        }
        metadata::series(self, request).await
    }

    async fn patterns(&self, query: PatternsQuery) -> Result<Vec<PatternSeries>> {
        if query.tenant.is_joined() {
            return tenants::patterns(self, &query).await;
        }
        patterns::run(self, query).await
    }

    async fn tail(&self, query: TailQuery) -> Result<TailStream> {
        tail::begin(self.clone(), query).await
    }

    async fn index_stats(&self, request: MetadataRequest) -> Result<IndexStats> {
        if request.tenant.is_joined() {
            return tenants::index_stats(self, &request).await;
        }
        volume::index_stats(self, request).await
    }

    async fn volume(&self, query: VolumeQuery) -> Result<QueryResponse> {
        volume::volume(self, query).await
    }

    async fn detected_labels(&self, request: MetadataRequest) -> Result<Vec<DetectedLabel>> {
        if request.tenant.is_joined() {
            return tenants::detected_labels(self, &request).await;
        }
        metadata::detected_labels(self, request).await
    }

    async fn detected_fields(&self, query: DetectedFieldsQuery) -> Result<Vec<DetectedField>> {
        fields::detected_fields(self, query).await
    }

    async fn detected_field_values(&self, query: DetectedFieldsQuery, name: &str) -> Result<Vec<String>> {
        fields::values(self, query, name).await
    }

    async fn field_columns(&self, request: MetadataRequest) -> Result<FieldColumns> {
        metadata::field_columns(self, request).await
    }
}

impl Frontend {
    /// Adds the duration to an answer, counts the query, and writes the line of log that operators search for.
    fn finish(
        &self,
        answer: Result<QueryResponse>,
        started: Instant,
        (query, tags): (&str, &str),
        range_type: &'static str,
    ) -> Result<QueryResponse> {
        let seconds = started.elapsed().as_secs_f64();
        let (kind, status) = match &answer {
            Ok(r) if matches!(r.data, QueryData::Streams(_)) => ("filter", "200"),
            Ok(_) => ("metric", "200"),
            Err(e) if matches!(e.kind, Kind::Internal | Kind::Unavailable) => ("unknown", "500"),
            Err(e) if e.kind == Kind::Timeout => ("unknown", "504"),
            Err(_) => ("unknown", "400"),
        };
        self.metrics.query_seconds.with_label_values(&[kind, range_type, status]).observe(seconds);
        let mut answer = answer.inspect_err(|e| {
            tracing::info!(query, status, latency_seconds = seconds, error = %e, "query failed");
        })?;
        answer.stats.exec_seconds = seconds;
        // The span around the request has the tenant.
        tracing::info!(
            query,
            tags,
            status,
            query_type = kind,
            latency_seconds = seconds,
            total_bytes = answer.stats.block_bytes + answer.stats.head_bytes,
            total_lines = answer.stats.block_lines + answer.stats.head_lines,
            blocks = answer.stats.blocks,
            entries = answer.stats.entries_returned,
            "query done"
        );
        Ok(answer)
    }
}

#[cfg(test)]
mod tests;
