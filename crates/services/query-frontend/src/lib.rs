//! Query frontend: splits queries into tasks for queriers and ingesters, and merges the results.
//!
//! Queriers read blocks, and ingesters read the entries in their memory. The frontend plans from the table
//! snapshot and its day indexes, and never reads a block itself. The entry point is [`Frontend`], which
//! implements [`skald_rpc::QueryFrontend`] and is configured by [`Config`]. The HTTP API is in `skald_api`.
//! [`SearchStore`] keeps the saved searches that it serves beside the queries.
//!
//! # Guarantees
//!
//! - **Snapshot reads.** A query reads the blocks of one table version, plus the ingester entries that are
//!   not in that version. If an ingester has already released such entries, it returns
//!   [`Kind::SnapshotTooOld`], and the query restarts at a newer version.
//! - **Deduplication.** Log and metric queries see each acknowledged entry exactly once, however many
//!   replicas and blocks contain it.
//! - **Read quorum.** A query fails if too many ingesters are unreachable. With `query_partial_data`, it
//!   returns a partial result instead. A query of a period whose entries may be lost for good has a warning.
//! - **Label policies.** A request sees only the streams that its [`LabelPolicy`] allows. The policy becomes
//!   part of each of the request's selectors when they are parsed.
//! - **Fairness.** When all queriers are busy, tasks wait in a [`FairQueue`](skald_runtime::FairQueue) that serves
//!   tenants round-robin.
//!
//! # Example
//!
//! ```
//! use skald_query_frontend::Frontend;
//! use skald_model::{LabelPolicy, Result, TenantId, TimeRange};
//! use skald_rpc::QueryFrontend as _;
//! use skald_rpc::frontend::MetadataRequest;
//!
//! async fn list_apps(frontend: &Frontend, tenant: TenantId, range: TimeRange) -> Result<Vec<String>> {
//!     let selectors = vec![r#"{env="prod"}"#.to_owned()];
//!     let policy = LabelPolicy::default();
//!     frontend.label_values(MetadataRequest { tenant, policy, range, selectors }, "app").await
//! }
//! ```

mod admission;
mod balance;
mod batches;
mod config;
mod day_index;
#[cfg(test)]
mod fakes;
mod fields;
mod handover;
mod log_query;
mod metadata;
mod metric_query;
mod metrics;
mod multi_tenant;
mod overlaps;
mod parse;
mod queriers;
mod query_log;
mod removals;
mod replicas;
mod results_cache;
mod searches;
mod sources;
mod table_cache;
mod tail;
mod volume;

use std::sync::Arc;

use async_trait::async_trait;
use prometheus::Registry;
use skald_cluster::calls::FrontendQuery;
use skald_cluster::{Topology, View};
use skald_logql::ast::Expr;
use skald_logql::syntax::canonical;
use skald_model::limits::Behavior;
use skald_model::time::TimestampExt as _;
use skald_model::{Error, Kind, LabelPolicy, Limits, QueryStats, Result, TenantId, TenantLimits, TimeRange};
use skald_removal::{ClockGuard, Resolver};
use skald_rpc::frontend::{
    DetectedField, DetectedFieldsQuery, DetectedLabel, IndexStats, InstantQuery, MetadataRequest,
    PARTIAL_RESULT_WARNING, QueryData, QueryResponse, RangeQuery, Requester, StoredVolumes, SummaryQuery,
    SummaryResponse, VolumeQuery,
};
use skald_rpc::memory::QueryMemory;
use skald_rpc::tail::{TailQuery, TailStream};
use skald_rpc::tasks::{FieldColumnStats, StreamStats};
use skald_runtime::pool::WorkPool;
use skald_runtime::{Clock, Tasks};
use skald_storage::registry::{self, MIN_FLOOR_AGE};
use skald_storage::table::{Catalog, ObjectKind, TableView};
use tokio::time::Instant;

pub use crate::config::Config;
use crate::metadata::LabelQuery;
use crate::metrics::Metrics;
use crate::parse::Parsed;
use crate::queriers::QuerierPool;
use crate::replicas::{FanOutOptions, Replicas, Warnings};
use crate::results_cache::ResultsCache;
pub use crate::searches::SearchStore;
use crate::sources::Sources;
use crate::table_cache::{TableCache, new_table_cache};

/// A faster query of a rule is logged only at the debug level.
const MIN_LOGGED_RULE_SECONDS: f64 = 1.0;

/// Maximum number of attempts of a query whose snapshot keeps going stale. Each retry reads the latest table
/// version, so even a second attempt is rare.
const MAX_SNAPSHOT_ATTEMPTS: usize = 8;

/// Maximum number of corrupt blocks that a query skips under `query_partial_data`. Each one restarts the query.
const MAX_SKIPPED_BLOCKS: usize = 64;

/// Maximum number of concurrent tasks that this frontend sends to one querier. Further tasks go to the
/// next querier. When all queriers are at the limit, tasks wait in the per-tenant fair queue. A higher
/// value keeps queriers busy while the object store is slow. A lower value is fairer.
const MAX_TASKS_PER_QUERIER: usize = 32;

/// The query frontend. See the [crate documentation](crate) for its guarantees. Clones share all state.
#[derive(Clone)]
pub struct Frontend {
    topology: Arc<Topology>,
    catalog: Arc<Catalog>,
    ingester_registry: Arc<registry::Registry>,
    limits: Arc<dyn TenantLimits>,
    clock: Arc<dyn Clock>,
    memory: QueryMemory,
    table_cache: TableCache,
    uses_day_indexes: bool,
    /// `None` if it is disabled.
    results_cache: Option<Arc<ResultsCache>>,
    resolver: Arc<Resolver>,
    metrics: Metrics,
    config: Config,
    /// The availability zone of this process.
    zone: Option<Arc<str>>,
    queriers: QuerierPool,
    /// Runs CPU-heavy work: compiling large regular expressions, and merging and evaluating metric queries.
    pool: Arc<WorkPool>,
}

/// Which version of a table a read needs.
#[derive(Clone, Copy)]
enum Freshness {
    /// The catalog may serve a cached version.
    Cached,
    /// The object store is checked for new commits.
    Latest,
}

impl Frontend {
    /// Creates a frontend that queries the members of `topology` and the tables of `catalog`. Query results
    /// reserve their memory in `memory`.
    ///
    /// # Errors
    ///
    /// Fails if the metrics cannot be registered in `registry`.
    pub fn new(
        config: &Config,
        memory: QueryMemory,
        clock: Arc<dyn Clock>,
        limits: Arc<dyn TenantLimits>,
        catalog: Arc<Catalog>,
        topology: Arc<Topology>,
        registry: &Registry,
    ) -> std::result::Result<Self, prometheus::Error> {
        skald_logql::syntax::init_tables();
        let metrics = Metrics::new(registry)?;

        let results_cache = (config.results_cache_bytes > 0).then(|| {
            Arc::new(ResultsCache::new(
                config.results_cache_bytes,
                catalog.clone(),
                clock.clone(),
                metrics.aggregate_failures.clone(),
            ))
        });
        Ok(Self {
            queriers: QuerierPool::new(
                topology.clone(),
                config.max_outstanding_per_tenant,
                MAX_TASKS_PER_QUERIER,
            ),
            topology,
            resolver: Arc::new(Resolver::new(catalog.clone(), limits.clone(), config.retention_enabled)),
            ingester_registry: Arc::new(registry::Registry::new(catalog.store().clone())),
            catalog,
            limits,
            clock,
            memory,
            table_cache: new_table_cache(config.metadata_cache_bytes),
            uses_day_indexes: true,
            results_cache,
            metrics,
            config: config.clone(),
            zone: None,
            // 0 means one worker per core.
            pool: Arc::new(WorkPool::new(0)),
        })
    }

    /// Spawns the task that stores aggregates. Without it, results are cached only in memory.
    pub fn start(&self, tasks: &Tasks) {
        let Some(cache) = self.results_cache.clone() else { return };
        tasks.spawn("aggregate-writer", move |token| async move { cache.run_writer(token).await });
    }

    /// Waits for the aggregates that are being stored, so that none appears after its tenant was erased.
    pub async fn finish_writes(&self) {
        if let Some(cache) = &self.results_cache {
            cache.finish_writes().await;
        }
    }

    /// Takes the current time for retention from `guard`, which protects against a faulty system clock.
    #[must_use]
    pub fn with_clock_guard(self, guard: Arc<ClockGuard>) -> Self {
        Self { resolver: Arc::new(Resolver::clone(&self.resolver).with_clock_guard(guard)), ..self }
    }

    /// Makes log queries prefer the ingesters of the availability `zone`, unless that is empty.
    #[must_use]
    pub fn with_zone(self, zone: &str) -> Self {
        Self { zone: (!zone.is_empty()).then(|| zone.into()), ..self }
    }

    /// Returns a frontend that ignores day indexes and caches nothing. Tests use it to verify that indexes and
    /// caches change no result.
    #[must_use]
    pub fn without_day_indexes(self) -> Self {
        Self { uses_day_indexes: false, table_cache: new_table_cache(0), results_cache: None, ..self }
    }

    /// Returns a snapshot of the tenant's table.
    #[tracing::instrument(name = "Frontend::snapshot", level = "trace", skip_all)]
    async fn snapshot(&self, tenant: &TenantId, freshness: Freshness) -> Result<TableView> {
        if tenant.is_multi_tenant() {
            return Err(Error::invalid(format!("this request supports only one tenant, got {tenant}")));
        }

        let snapshot = match freshness {
            Freshness::Cached => self.catalog.view_for_query(tenant).await,
            Freshness::Latest => self.catalog.view(tenant).await,
        };
        snapshot.map_err(|e| Error::unavailable(e.to_string()))
    }

    /// Runs `attempt` on the latest table snapshot, and retries while an ingester reports that the snapshot
    /// is too old. Its [`Sources`] also have the ingesters to query, and the delete and retention rules to
    /// apply.
    ///
    /// The order matters: take the view (the list of cluster members), then the snapshot, then query the
    /// members. In the meantime, an ingester may flush entries to a newer table version and release them from
    /// memory. Those entries are then in neither the snapshot nor the ingester, so the ingester reports that
    /// the snapshot is too old.
    ///
    /// A block that was vacuumed (deleted from the object store) since the snapshot surfaces as a corrupt block.
    /// If the latest table version no longer has the block, the snapshot was merely stale, and the query is retried.
    /// Otherwise the corruption is real: the query fails or, with `query_partial_data`, is retried without the block.
    ///
    /// If too many ingesters are unreachable, the query is retried with those that it had left out earlier, and then
    /// without those that hold nothing in `range`.
    async fn with_snapshot<'a, T, F>(
        &'a self,
        tenant: &'a TenantId,
        range: TimeRange,
        warnings: &Warnings,
        attempt: impl FnMut(Sources<'a>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        tokio::select! {
            biased;
            error = self.handover_begun(tenant) => Err(error),
            result = self.retry_stale_snapshots(tenant, range, warnings, attempt) => result,
        }
    }

    async fn retry_stale_snapshots<'a, T, F>(
        &'a self,
        tenant: &'a TenantId,
        range: TimeRange,
        warnings: &Warnings,
        mut attempt: impl FnMut(Sources<'a>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut stale_attempts = 0;
        let mut skipped_blocks = Vec::new();
        let mut unneeded = Vec::new();
        let mut has_asked_again = false;
        loop {
            let mut view = self.topology.leased_view().await?;
            if !unneeded.is_empty() {
                view = Arc::new(view.without_ingesters(&unneeded));
            }
            let freshness = if stale_attempts == 0 { Freshness::Cached } else { Freshness::Latest };
            // Delete requests depend on the table version, so the rules are resolved again on each attempt.
            let mut sources = self.sources(tenant, view, freshness, warnings).await?;
            if !skipped_blocks.is_empty() {
                sources.snapshot = sources.snapshot.without_blocks(skipped_blocks.clone());
            }

            let replicas = sources.replicas.clone();
            let error = match attempt(sources).await {
                Ok(result) => {
                    for warning in self.loss_warnings_in(replicas.view(), tenant, range) {
                        warnings.add(warning);
                    }
                    return Ok(result);
                }
                Err(error) => error,
            };
            match error.corrupt_block_path() {
                // The corrupt block is still in the latest table version, so a plain retry would fail again.
                Some(path) if self.snapshot(tenant, Freshness::Latest).await?.contains(path).await? => {
                    self.catalog.count_corruption(ObjectKind::Block);
                    if !self.allows_partial(tenant, warnings) || skipped_blocks.len() == MAX_SKIPPED_BLOCKS {
                        return Err(error);
                    }
                    warnings.add(format!("{PARTIAL_RESULT_WARNING}: {error}"));
                    skipped_blocks.push(path.to_owned());
                    continue;
                }
                // The block has left the table, for example through a compaction, and may have been vacuumed.
                Some(_) => {}
                None if error.kind == Kind::SnapshotTooOld => {}
                None if !has_asked_again && replicas.may_regain_read_quorum() => has_asked_again = true,
                None if unneeded.is_empty() && !replicas.has_read_quorum_without(&[]) => {
                    unneeded = Box::pin(self.ingesters_without_entries(range)).await;
                    if unneeded.is_empty() {
                        return Err(error);
                    }
                }
                None => return Err(error),
            }

            stale_attempts += 1;
            if stale_attempts == MAX_SNAPSHOT_ATTEMPTS {
                let message = format!("table snapshot became stale on every query attempt: {error}");
                return Err(Error::unavailable(message));
            }
        }
    }

    /// Returns the ingesters whose [floor](skald_storage::registry::Registration::floor) is above `range`. What they have
    /// acknowledged in it is in every snapshot that is taken after this call.
    async fn ingesters_without_entries(&self, range: TimeRange) -> Vec<String> {
        if range.end >= self.clock.now().minus(MIN_FLOOR_AGE) {
            return Vec::new();
        }
        let registrations = self.ingester_registry.list().await.unwrap_or_default().into_iter();
        registrations
            .filter(|ingester| ingester.floor > Some(range.end))
            .map(|ingester| ingester.name)
            .collect()
    }

    fn allows_partial(&self, tenant: &TenantId, warnings: &Warnings) -> bool {
        self.limits.for_tenant(tenant).query_partial_data && !warnings.is_for_rule
    }

    fn loss_warnings_in(&self, view: &View, tenant: &TenantId, range: TimeRange) -> Vec<String> {
        let grace_periods =
            tenant.tenants().map(|tenant| self.limits.for_tenant(&tenant).creation_grace_period);
        view.loss_warnings(range, grace_periods.max().unwrap_or_default())
    }

    /// Prepares a query of `tenant` to the ingesters in `view`, and takes a snapshot of its table.
    async fn sources<'a>(
        &'a self,
        tenant: &'a TenantId,
        view: Arc<View>,
        freshness: Freshness,
        warnings: &Warnings,
    ) -> Result<Sources<'a>> {
        let options = FanOutOptions {
            timeout: self.config.ingester_timeout,
            allows_partial: self.allows_partial(tenant, warnings),
            warnings: warnings.clone(),
            failures_total: self.metrics.ingester_request_failures.clone(),
        };
        let replicas = Arc::new(Replicas::new(view, options));
        let snapshot = self.snapshot(tenant, freshness).await?;
        let rules = self.query_rules(tenant, &snapshot).await?;
        Ok(Sources { frontend: self, tenant, replicas, snapshot, rules })
    }
}

/// Cancels `future` with a timeout error after the tenant's `query_timeout`.
async fn with_timeout<T>(limits: &Limits, future: impl Future<Output = Result<T>>) -> Result<T> {
    if limits.query_timeout.is_zero() {
        return future.await;
    }
    let limit = limits.query_timeout;
    tokio::time::timeout(limit, future).await.unwrap_or_else(|_| {
        let message = format!("the query ran longer than {limit:?} (limits_config.query_timeout)");
        Err(Error::new(Kind::Timeout, message))
    })
}

#[async_trait]
impl skald_rpc::QueryFrontend for Frontend {
    fn loss_warnings(&self, tenant: &TenantId, range: TimeRange) -> Vec<String> {
        self.loss_warnings_in(&self.topology.view(), tenant, range)
    }

    #[tracing::instrument(name = "Frontend::query_range", level = "trace", skip_all)]
    async fn query_range(&self, query: RangeQuery) -> Result<QueryResponse> {
        let started = Instant::now();
        let limits = self.query_limits(&query.tenant, &query.requester);
        let Parsed { value: mut expr, memory: _memory } =
            self.parse_and_admit(&query.tenant, &query.policy, &query.query, &limits).await?;
        if let Expr::Metric(metric) = &mut expr
            && skald_rpc::frontend::is_log_volume(query.requester.tags())
        {
            skald_logql::ignore_pipeline_errors(metric);
        }

        let text = canonical(&expr);
        let result = match &expr {
            Expr::Log(log) if query.tenant.is_multi_tenant() => {
                with_timeout(&limits, multi_tenant::query_logs(self, &query, log, &limits)).await
            }
            Expr::Log(log) => log_query::run(self, &query, log, &text, &limits).await,
            Expr::Metric(metric) => {
                with_timeout(&limits, metric_query::run_range(self, &query, metric, &text, &limits)).await
            }
        };
        if let Some(forwarder) = self.forwarder(&result) {
            return self.forward(FrontendQuery::Range(query), forwarder).await;
        }
        self.finish_query(result, started, &query.query, &query.requester, &limits, "range")
    }

    #[tracing::instrument(name = "Frontend::query", level = "trace", skip_all)]
    async fn query(&self, query: InstantQuery) -> Result<QueryResponse> {
        let started = Instant::now();
        let limits = self.query_limits(&query.tenant, &query.requester);
        let Parsed { value: expr, memory: _memory } =
            self.parse_and_admit(&query.tenant, &query.policy, &query.query, &limits).await?;

        let text = canonical(&expr);
        let Expr::Metric(metric) = expr else {
            return Err(Error::invalid(
                "log queries are not supported as an instant query type, please change your query to a range query type",
            ));
        };

        let result =
            with_timeout(&limits, metric_query::run_instant(self, &query, &metric, &text, &limits)).await;
        if let Some(forwarder) = self.forwarder(&result) {
            return self.forward(FrontendQuery::Instant(query), forwarder).await;
        }
        self.finish_query(result, started, &query.query, &query.requester, &limits, "instant")
    }

    async fn label_names(&self, request: MetadataRequest) -> Result<Vec<String>> {
        if request.tenant.is_multi_tenant() {
            return multi_tenant::label_names(self, &request).await;
        }
        metadata::labels(self, request, LabelQuery::Names).await
    }

    async fn label_values(&self, request: MetadataRequest, name: &str) -> Result<Vec<String>> {
        if request.tenant.is_multi_tenant() {
            return multi_tenant::label_values(self, &request, name).await;
        }
        metadata::labels(self, request, LabelQuery::Values(name)).await
    }

    async fn series(&self, request: MetadataRequest) -> Result<Vec<StreamStats>> {
        if request.tenant.is_multi_tenant() {
            return multi_tenant::series(self, &request).await;
        }
        metadata::series(self, request).await
    }

    #[tracing::instrument(name = "Frontend::summarize", level = "trace", skip_all)]
    async fn summarize(&self, query: SummaryQuery) -> Result<SummaryResponse> {
        let started = Instant::now();
        let limits = self.query_limits(&query.tenant, &query.requester);
        // Analyses add stages that use Skald's extensions.
        let limits = Limits { behavior: Behavior::SKALD, ..Limits::clone(&limits) };
        let Parsed { value: expr, memory: _memory } =
            self.parse_and_admit(&query.tenant, &query.policy, &query.query, &limits).await?;

        let Expr::Log(log) = &expr else {
            return Err(Error::invalid("expected a log query, got a metric query"));
        };

        let result = with_timeout(&limits, metric_query::summarize(self, &query, log, &limits)).await;
        let outcome = result.as_ref().map(|summary| ("summary", &summary.stats));
        self.record_query(outcome, started, &query.query, &query.requester, "range");
        let mut response = result?.response;
        response.warnings.extend(limits.levels_warning_for(&query.query));
        Ok(response)
    }

    async fn tail(&self, query: TailQuery) -> Result<TailStream> {
        tail::start(self.clone(), query).await
    }

    async fn index_stats(&self, request: MetadataRequest) -> Result<IndexStats> {
        if request.tenant.is_multi_tenant() {
            return multi_tenant::index_stats(self, &request).await;
        }
        volume::index_stats(self, request).await
    }

    async fn volume(&self, query: VolumeQuery) -> Result<QueryResponse> {
        volume::volume(self, query).await
    }

    async fn stored_volumes(&self, request: MetadataRequest, label: &str) -> Result<StoredVolumes> {
        volume::stored_volumes(self, request, label).await
    }

    async fn detected_labels(&self, request: MetadataRequest) -> Result<Vec<DetectedLabel>> {
        if request.tenant.is_multi_tenant() {
            return multi_tenant::detected_labels(self, &request).await;
        }
        metadata::detected_labels(self, request).await
    }

    async fn detected_fields(&self, query: DetectedFieldsQuery) -> Result<Vec<DetectedField>> {
        fields::detected_fields(self, query).await
    }

    async fn detected_field_values(&self, query: DetectedFieldsQuery, name: &str) -> Result<Vec<String>> {
        fields::detected_field_values(self, query, name).await
    }

    async fn field_columns(&self, request: MetadataRequest) -> Result<FieldColumnStats> {
        metadata::field_columns(self, request).await
    }
}

impl Frontend {
    /// Parses a query, and checks the limits that depend only on its text.
    async fn parse_and_admit(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        query: &str,
        limits: &Limits,
    ) -> Result<Parsed<Expr>> {
        let parsed = self.parse(tenant, policy, query, limits).await?;
        self.admit(tenant, query, &parsed.value, limits)?;
        Ok(parsed)
    }

    /// Records the query's latency in the response and the metrics, and writes the query log line.
    fn finish_query(
        &self,
        result: Result<QueryResponse>,
        started: Instant,
        query: &str,
        requester: &Requester,
        limits: &Limits,
        range_type: &'static str,
    ) -> Result<QueryResponse> {
        let outcome = result.as_ref().map(|response| (query_type(&response.data), &response.stats));
        let seconds = self.record_query(outcome, started, query, requester, range_type);

        let mut response = result?;
        response.stats.exec_seconds = seconds;
        // Grafana groups each histogram by the level, without being asked to.
        if limits.behavior != Behavior::LOKI && !skald_rpc::frontend::is_log_volume(requester.tags()) {
            response.warnings.extend(limits.levels_warning_for(query));
        }
        Ok(response)
    }

    /// Records a query in the metrics and the log, and returns its latency in seconds. The `outcome` of a
    /// successful query is its type and statistics.
    fn record_query(
        &self,
        outcome: std::result::Result<(&str, &QueryStats), &Error>,
        started: Instant,
        query: &str,
        requester: &Requester,
        range_type: &'static str,
    ) -> f64 {
        let seconds = started.elapsed().as_secs_f64();
        // The monitor reports its own failures. Its many small queries would drown those of users.
        let Requester::Client(tags) = requester else { return seconds };

        let kind = outcome.map_or("unknown", |(kind, _)| kind);
        let status = match outcome.map_err(|error| error.kind) {
            Ok(_) => "200",
            Err(Kind::Internal | Kind::Unavailable) => "500",
            Err(Kind::Timeout) => "504",
            Err(_) => "400",
        };
        self.metrics.query_seconds.with_label_values(&[kind, range_type, status]).observe(seconds);

        // The enclosing request span records the tenant.
        tracing::debug!(query, tags, "query text");
        // Rules repeat their queries all day.
        if outcome.is_ok() && tags.starts_with("source=ruler,") && seconds < MIN_LOGGED_RULE_SECONDS {
            return seconds;
        }

        // Search terms must stay out of the info log, and the name of a rule often reveals them.
        let tags = tags.split(",rule_name=").next().unwrap_or_default();
        let query = query_log::without_search_terms(query);
        match outcome {
            Err(error) => {
                // The error of a pipeline quotes labels and parsed fields.
                let error = skald_ingestion_rules::credentials::mask(&error.to_string());
                tracing::info!(query, status, latency_seconds = seconds, %error, "query failed");
            }
            Ok((_, stats)) => tracing::info!(
                query,
                tags,
                status,
                query_type = kind,
                latency_seconds = seconds,
                total_bytes = stats.block_bytes + stats.head_bytes,
                total_lines = stats.block_lines + stats.head_lines,
                blocks = stats.blocks,
                entries = stats.entries_returned,
                "query done"
            ),
        }
        seconds
    }
}

/// Returns the `type` label of the latency metric.
fn query_type(data: &QueryData) -> &'static str {
    match data {
        QueryData::Streams(_) => "filter",
        QueryData::Matrix(_) | QueryData::Vector(_) | QueryData::Scalar(..) => "metric",
    }
}

#[cfg(test)]
mod tests;
