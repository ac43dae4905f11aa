//! Metric query execution. Queriers and ingesters compute partial aggregates of the range aggregations. The
//! frontend merges them and evaluates the rest of the expression.
//!
//! Each entry must count once, although several ingesters and the table may hold it. Each ingester therefore
//! first returns a listing of its streams, and the WAL position (`read_lsn`) that later requests read up to.
//! From the listings, `replicas::plan` assigns each stream to an ingester. Where replicas diverge or overlap
//! the table in time, single entries are compared by key, and the duplicates are excluded; see [`unflushed`].

mod blocks;
mod cached;
mod merge;
mod unflushed;

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::{try_join, try_join_all};
use parking_lot::Mutex;
use skald_logql::ast::{Expr, LogExpr, MetricExpr};
use skald_logql::limits::apply_range_limits;
use skald_logql::metric::{MetricQuery, PartialAggregate, RangeLeaf, Steps};
use skald_logql::syntax::canonical;
use skald_logql::tenants::{log_for_tenant, metric_for_tenant};
use skald_model::limits::{Enforcement, StepAlignment};
use skald_model::{Error, Limits, QueryStats, Result, Selector, StreamId, TenantId, TimeRange};
use skald_rpc::frontend::{
    InstantQuery, QueryData, QueryResponse, RangeQuery, SummaryQuery, SummaryResponse, allows_partial_results,
};
use skald_rpc::ingester::{IngesterStreams, MemorySource};
use skald_rpc::tasks::{MetricResult, MetricTask, StreamStats, StreamsTask, SummaryTask};

use self::merge::Aggregates;
use crate::admission::{ByteLimits, check_cardinality, total_bytes};
use crate::metadata::TableStreams;
use crate::replicas::{Warnings, time_span};
use crate::sources::Sources;
use crate::{Frontend, batches, metadata};

/// Logs Drilldown draws a series for each value of a field, even of an ID. Without `max_query_series`, it gets as many
/// as by Loki's default.
const DEFAULT_PARTIAL_SERIES: usize = 500;

/// Runs a range metric query. Queriers and ingesters receive the canonical `text`, which parses identically
/// for all tenants.
pub(crate) async fn run_range(
    frontend: &Frontend,
    query: &RangeQuery,
    expr: &MetricExpr,
    text: &str,
    limits: &Limits,
) -> Result<QueryResponse> {
    if apply_range_limits(TimeRange::new(query.start, query.end), limits, frontend.clock.now())?.is_none() {
        return Ok(QueryResponse::new(QueryData::Matrix(Vec::new()), QueryStats::default()));
    }
    check_representable(query)?;

    let steps = if limits.split_queries_by_interval.is_zero() {
        Steps::range(query.start, query.end, query.step)
    } else if limits.behavior.steps == StepAlignment::Multiples {
        // Loki aligns a range query to its step when it splits the query by time.
        Steps::aligned(query.start, query.end, query.step)
    } else {
        Steps::minute_aligned(query.start, query.end, query.step)
    };
    run(frontend, &query.tenant, text, query.requester.tags(), expr, steps, limits).await
}

/// Checks that the time range and its length fit into nanoseconds, also when they are aligned to the step.
fn check_representable(query: &RangeQuery) -> Result<()> {
    if padded_length(query).is_none() {
        return Err(Error::invalid(
            "the time range is too large: its steps must lie between the years 1678 and 2261, and span less than 292 years",
        ));
    }
    Ok(())
}

/// Returns the length of the time range with one more step at each end, or `None` on overflow.
fn padded_length(query: &RangeQuery) -> Option<i64> {
    let start = query.start.checked_sub(query.step)?;
    let end = query.end.checked_add(query.step)?;
    end.checked_sub(start)
}

/// Runs an instant metric query.
pub(crate) async fn run_instant(
    frontend: &Frontend,
    query: &InstantQuery,
    expr: &MetricExpr,
    text: &str,
    limits: &Limits,
) -> Result<QueryResponse> {
    run(frontend, &query.tenant, text, query.requester.tags(), expr, Steps::instant(query.time), limits).await
}

/// The result of [`summarize`].
pub(crate) struct Summary {
    pub(crate) response: SummaryResponse,
    pub(crate) stats: QueryStats,
}

/// Summarizes the entries of a log query, as an instant query whose window is the time range.
pub(crate) async fn summarize(
    frontend: &Frontend,
    query: &SummaryQuery,
    log: &LogExpr,
    limits: &Limits,
) -> Result<Summary> {
    let range =
        apply_range_limits(query.range, limits, frontend.clock.now())?.filter(|range| !range.is_empty());
    // Without a range nothing is read, but the query is still compiled, with a placeholder window.
    let interval = range.map_or(1, |range| range.end.saturating_sub(range.start));
    let summary = SummaryTask { spec: query.spec.clone(), interval };
    let source = Arc::new(QuerySource::Summary { log: log.clone(), summary: summary.clone() });
    let log = log.clone();
    let whole =
        frontend.pool.run_for(&query.tenant, move |_| Ok(TenantQuery::for_summary(log, summary))).await?;

    let warnings = Warnings::default();
    let Aggregates { partials, stats, mut reservation } = match range {
        Some(range) => {
            let steps = Steps::instant(range.end - 1);
            aggregate(frontend, &query.tenant, whole, source, steps, limits, &warnings).await?
        }
        None => Aggregates::empty(&whole.query, frontend.memory.new_tenant_reservation(&query.tenant)),
    };

    // The aggregate and its encoding are in memory at the same time.
    reservation.resize(2 * reservation.bytes()).await?;
    let encoded = frontend
        .pool
        .run_for(&query.tenant, move |_| Ok(partials.first().map_or_default(PartialAggregate::encode)))
        .await?;

    let response = SummaryResponse {
        aggregate: encoded.into(),
        warnings: warnings.to_vec(),
        memory: Some(Arc::new(reservation)),
    };
    Ok(Summary { response, stats })
}

#[tracing::instrument(name = "query_frontend::metric_query", level = "trace", skip_all)]
async fn run(
    frontend: &Frontend,
    tenant: &TenantId,
    text: &str,
    tags: &str,
    expr: &MetricExpr,
    steps: Steps,
    limits: &Limits,
) -> Result<QueryResponse> {
    // Compiling parses the regular expressions again, which can take too long for an async worker.
    let expr = expr.clone();
    let (query, expr) =
        frontend.pool.run_for(tenant, move |_| Ok((Arc::new(MetricQuery::compile(&expr)), expr))).await?;

    // A range selector reads before the start of the query, so `max_query_length` applies to it as well.
    for leaf in query.leaves() {
        apply_range_limits(leaf.time_range(Steps::instant(steps.end())), limits, frontend.clock.now())?;
    }

    let warnings = Warnings::new(tags);
    // The *leaves* of a query are its range aggregations. A query without any, such as `vector(1)`, reads no
    // entries.
    let aggregates = if query.leaves().is_empty() {
        Aggregates::empty(&query, frontend.memory.new_tenant_reservation(tenant))
    } else {
        let whole = TenantQuery { query: query.clone(), text: text.into(), summary: None };
        let source = Arc::new(QuerySource::Metric(expr));
        aggregate(frontend, tenant, whole, source, steps, limits, &warnings).await?
    };

    let mut response = evaluate(frontend, tenant, query, aggregates, steps, tags, limits).await?;
    response.warnings = [warnings.to_vec(), response.warnings].concat();
    Ok(response)
}

/// Evaluates the expression above the range aggregations, and enforces `max_query_series`.
#[tracing::instrument(name = "logql::evaluate", level = "trace", skip_all)]
async fn evaluate(
    frontend: &Frontend,
    tenant: &TenantId,
    query: Arc<MetricQuery>,
    aggregates: Aggregates,
    steps: Steps,
    tags: &str,
    limits: &Limits,
) -> Result<QueryResponse> {
    let allows_partial = allows_partial_results(tags);
    // The evaluator enforces the series limit with Loki's message. Unless that message is wanted, turn its limit
    // off (0) and leave the check to `check_series`, whose message names the setting.
    let fails_like_loki = limits.behavior.enforcement == Enforcement::Loki && !allows_partial;
    let max_series = if fails_like_loki { limits.max_query_series } else { 0 };

    let Aggregates { partials, stats, mut reservation } = aggregates;
    reservation.resize(reservation.bytes() + query.estimate_evaluation_bytes(&partials, steps)).await?;
    let base_bytes = reservation.bytes();
    let (mut response, mut reservation) = frontend
        .pool
        .run_for(tenant, move |cancellation| {
            let reserve = &mut |result_bytes| reservation.grow_to(base_bytes + result_bytes);
            let value = query.evaluate_cancellable(&partials, steps, max_series, cancellation, reserve)?;
            Ok((QueryResponse::new(value, stats), reservation))
        })
        .await?;

    if allows_partial {
        let max = if limits.max_query_series == 0 { DEFAULT_PARTIAL_SERIES } else { limits.max_query_series };
        truncate_series(&mut response, max);
    }
    check_series(&response.data, limits.max_query_series)?;

    reservation.resize(response.data.memory_bytes()).await?;
    response.memory = Some(Arc::new(reservation));
    Ok(response)
}

/// The syntax tree from which a multi-tenant request compiles one [`TenantQuery`] per tenant.
enum QuerySource {
    Metric(MetricExpr),
    Summary { log: LogExpr, summary: SummaryTask },
}

impl QuerySource {
    fn compile_for(&self, tenant: &TenantId) -> TenantQuery {
        match self {
            Self::Metric(expr) => TenantQuery::for_metric(metric_for_tenant(expr, tenant)),
            Self::Summary { log, summary } => {
                TenantQuery::for_summary(log_for_tenant(log, tenant), summary.clone())
            }
        }
    }
}

/// A query for one tenant: compiled, and as queriers and ingesters receive it.
struct TenantQuery {
    query: Arc<MetricQuery>,
    text: Arc<str>,
    summary: Option<SummaryTask>,
}

impl TenantQuery {
    fn for_metric(expr: MetricExpr) -> Self {
        let query = Arc::new(MetricQuery::compile(&expr));
        Self { query, text: canonical(&Expr::Metric(expr)).into(), summary: None }
    }

    fn for_summary(log: LogExpr, summary: SummaryTask) -> Self {
        let query = Arc::new(MetricQuery::summary(&log, &summary.spec, summary.interval));
        Self { query, text: canonical(&Expr::Log(log)).into(), summary: Some(summary) }
    }
}

/// Returns one merged partial aggregate per range aggregation of `whole`. For several tenants, it merges the
/// results of the queries that `source` compiles for each.
async fn aggregate(
    frontend: &Frontend,
    tenant: &TenantId,
    whole: TenantQuery,
    source: Arc<QuerySource>,
    steps: Steps,
    limits: &Limits,
    warnings: &Warnings,
) -> Result<Aggregates> {
    if !tenant.is_multi_tenant() {
        return aggregate_tenant(frontend, tenant, whole, steps, limits, warnings).await;
    }

    let mut merged = Vec::<PartialAggregate>::new();
    let mut stats = QueryStats::default();
    let mut reservation = frontend.memory.new_tenant_reservation(tenant);
    for tenant in tenant.tenants() {
        let source = source.clone();
        let id = tenant.clone();
        let query = frontend.pool.run_for(&tenant, move |_| Ok(source.compile_for(&id))).await?;
        let Aggregates { partials, stats: tenant_stats, reservation: tenant_reservation } =
            aggregate_tenant(frontend, &tenant, query, steps, limits, warnings).await?;

        stats.merge(&tenant_stats);
        if merged.is_empty() {
            merged = partials;
        } else {
            merged = frontend
                .pool
                .run_for(&tenant, move |_| {
                    for (total, partial) in merged.iter_mut().zip(partials) {
                        total.merge(partial);
                    }
                    Ok(merged)
                })
                .await?;
        }

        drop(tenant_reservation);
        reservation.resize(merged.iter().map(PartialAggregate::memory_bytes).sum()).await?;
    }
    Ok(Aggregates { partials: merged, stats, reservation })
}

/// Returns one merged partial aggregate per range aggregation, over the entries of one tenant.
async fn aggregate_tenant(
    frontend: &Frontend,
    tenant: &TenantId,
    TenantQuery { query, text, summary }: TenantQuery,
    steps: Steps,
    limits: &Limits,
    warnings: &Warnings,
) -> Result<Aggregates> {
    let task = MetricTask {
        tenant: tenant.clone(),
        query: text,
        summary,
        start: steps.start(),
        end: steps.end(),
        step: steps.step(),
        // Each attempt sets these two.
        max_bytes: 0,
        removals: None,
    };

    let query = &*query;
    let range = read_range(query, steps);
    let byte_limits = ByteLimits::new(limits, query.leaves().iter().map(|leaf| &leaf.selector));
    frontend
        .with_snapshot(tenant, range, warnings, |mut sources| {
            sources.rules = sources.rules.within(range);
            let max_bytes = byte_limits.read_limit(sources.replicas.view()).bytes();
            let task = MetricTask { removals: sources.rules.to_spec(), max_bytes, ..task.clone() };
            execute(Attempt { sources, query, task, steps, limits, byte_limits })
        })
        .await
}

/// Fails if the result has more than `max` series. A `max` of 0 means unlimited.
fn check_series(data: &QueryData, max: usize) -> Result<()> {
    match data {
        QueryData::Matrix(series) | QueryData::Vector(series) if max > 0 && series.len() > max => {
            Err(Error::over_limit(
                "limits_config.max_query_series",
                format!(
                    "maximum number of series ({max}) reached for a single query; the result has {} (limits_config.max_query_series)",
                    series.len()
                ),
            ))
        }
        _ => Ok(()),
    }
}

/// Truncates the result to `max` series and adds a warning if it had more.
fn truncate_series(response: &mut QueryResponse, max: usize) {
    if let QueryData::Matrix(series) | QueryData::Vector(series) = &mut response.data
        && series.len() > max
    {
        series.truncate(max);
        response.warnings.push(format!(
            "maximum number of series ({max}) reached for a single query; returning partial results"
        ));
    }
}

/// Computes one merged partial aggregate per range aggregation against one table snapshot.
///
/// The listings are requested before any slow work. The longer the query waits, the more likely it is that an
/// ingester flushes entries to a newer table version and drops them from memory, which forces the query to
/// restart.
async fn execute(attempt: Attempt<'_>) -> Result<Aggregates> {
    let mut stats = QueryStats::default();
    // The results of blocks precede those of ingesters, whose entries were received later. This order breaks
    // ties between equal timestamps in `first_over_time` and `last_over_time`.
    let results = if attempt.sources.replicas.is_single() {
        aggregate_with_single_ingester(&attempt, &mut stats).await?
    } else {
        aggregate_with_replicas(&attempt, &mut stats).await?
    };

    let mut merged = Aggregates::empty(attempt.query, attempt.sources.reservation());
    merged.stats = stats;
    merged.add(&attempt.sources, results).await?;
    // Fail if the tasks together have exceeded the read limit.
    attempt.byte_limits.read_limit(attempt.sources.replicas.view()).remaining(&merged.stats)?;
    Ok(merged)
}

/// Returns the results of the blocks, followed by those of the cluster's only ingester.
///
/// The ingester aggregates speculatively while the table's streams are looked up. It aggregates again only if
/// the table turns out to have some of its entries.
async fn aggregate_with_single_ingester(
    attempt: &Attempt<'_>,
    stats: &mut QueryStats,
) -> Result<Vec<MetricResult>> {
    let listings = attempt.list_ingester_streams().await?;
    let speculation = attempt.aggregate_speculatively(&listings);
    let (speculative, tables) = try_join(speculation, attempt.check_limits_and_list_table(&listings)).await?;

    let ingester_work = attempt.aggregate_ingesters(ListedStreams { listings, tables }, Some(speculative));
    let (unflushed, blocks) = try_join(ingester_work, attempt.aggregate_blocks(stats)).await?;
    // `None` means that the ingester became unreachable, which is tolerated only with `query_partial_data`.
    Ok([blocks, unflushed.unwrap_or_default()].concat())
}

/// Returns the results of the blocks, followed by those of the ingesters, which first list their streams and then
/// aggregate the streams assigned to them.
async fn aggregate_with_replicas(attempt: &Attempt<'_>, stats: &mut QueryStats) -> Result<Vec<MetricResult>> {
    // List the streams before the work on blocks starts. The closure uses this listing on its first call,
    // and lists the streams again if it is retried because an ingester became unreachable.
    let first_listing = Mutex::new(Some(attempt.list_streams().await?));
    let ingester_work = attempt.sources.replicas.retry_on_ingester_loss(|| async {
        let unused_listing = first_listing.lock().take();
        let listed = match unused_listing {
            Some(listed) => listed,
            None => attempt.list_streams().await?,
        };
        attempt.aggregate_ingesters(listed, None).await
    });

    let (unflushed, blocks) = try_join(ingester_work, attempt.aggregate_blocks(stats)).await?;
    Ok([blocks, unflushed].concat())
}

/// The stream listing of each responding ingester, with its position in the view (this attempt's list of
/// cluster members).
type StreamsByIngester = Vec<(usize, IngesterStreams)>;

/// The streams from which the work of the ingesters is planned.
struct ListedStreams {
    listings: StreamsByIngester,
    /// For each range aggregation, the table streams that may overlap ingester entries.
    tables: Vec<Arc<TableStreams>>,
}

/// Iterates over the streams of all ingesters, once per replica.
fn all_streams(listings: &StreamsByIngester) -> impl Iterator<Item = &StreamStats> {
    listings.iter().flat_map(|(_, listing)| &listing.streams)
}

/// One attempt to execute a query against one table snapshot.
struct Attempt<'a> {
    sources: Sources<'a>,
    query: &'a MetricQuery,
    task: MetricTask,
    steps: Steps,
    limits: &'a Limits,
    byte_limits: ByteLimits,
}

/// Returns the smallest time range that covers all range aggregations of the query.
fn read_range(query: &MetricQuery, steps: Steps) -> TimeRange {
    let ranges = query.leaves().iter().map(|leaf| leaf.time_range(steps));
    ranges.reduce(|a, b| a.hull(&b)).unwrap_or(TimeRange::new(0, 0))
}

impl Attempt<'_> {
    /// Aggregates all entries of the single ingester, on the assumption that the table has none of them.
    async fn aggregate_speculatively(&self, listings: &StreamsByIngester) -> Result<Vec<MetricResult>> {
        let read_lsn = listings.first().map(|(_, listing)| listing.read_lsn);
        let responses = self.sources.replicas.query_all(|ingester| {
            let task = self.task.clone();
            let source = MemorySource { read_lsn, ..MemorySource::at_version(self.sources.snapshot.version) };
            async move { ingester.query_metric(task, source).await }
        });
        Ok(responses.await?.into_iter().map(|(_, result)| result).collect())
    }

    /// Returns selectors for the streams that any of the query's range aggregations reads.
    fn selectors(&self) -> Vec<Selector> {
        let mut all: Vec<Selector> = Vec::new();
        for leaf in self.query.leaves() {
            if !all.contains(&leaf.selector) {
                all.push(leaf.selector.clone());
            }
        }

        // All selectors have the same label policy, which a task should carry only once.
        let policy = all.first().map_or_default(|selector| selector.policy.clone());
        policy.apply(&self.task.tenant, all)
    }

    /// Lists the matching streams of each ingester.
    async fn list_ingester_streams(&self) -> Result<StreamsByIngester> {
        let task = StreamsTask {
            tenant: self.task.tenant.clone(),
            range: read_range(self.query, self.steps),
            selectors: self.selectors().into(),
            removals: self.task.removals.clone(),
        };
        self.sources.replicas.list_streams(&task, self.sources.snapshot.version).await
    }

    /// Lists the streams of the ingesters, then those of the table.
    async fn list_streams(&self) -> Result<ListedStreams> {
        let listings = self.list_ingester_streams().await?;
        let tables = self.check_limits_and_list_table(&listings).await?;
        Ok(ListedStreams { listings, tables })
    }

    /// Checks the query against the tenant's limits. Returns, for each range aggregation, the table streams
    /// that may overlap ingester entries.
    ///
    /// Lists the query's entire time range only if the block statistics in the Delta log cannot prove that
    /// the query is within the limits.
    async fn check_limits_and_list_table(
        &self,
        listings: &StreamsByIngester,
    ) -> Result<Vec<Arc<TableStreams>>> {
        if self.is_within_limits(listings).await? {
            let spans = all_streams(listings).map(time_span);
            let Some(unflushed) = spans.reduce(|a, b| a.hull(&b)) else { return Ok(Vec::new()) };
            return self.table_streams_in(|leaf| leaf.time_range(self.steps).intersect(&unflushed)).await;
        }

        // First list the streams of whole days. This overestimates what the query reads, but the result
        // stays cached while a dashboard's time range slides. The exact range is needed only if the
        // overestimate exceeds a limit.
        let tables = self.table_streams_in(|leaf| metadata::whole_days(leaf.time_range(self.steps))).await?;
        if self.check_limits(listings, &tables).is_ok() {
            return Ok(tables);
        }

        let tables = self.table_streams_in(|leaf| leaf.time_range(self.steps)).await?;
        self.check_limits(listings, &tables)?;
        Ok(tables)
    }

    /// Lists the table's streams for each range aggregation, in the time range that `range` returns for it.
    async fn table_streams_in(
        &self,
        range: impl Fn(&RangeLeaf) -> TimeRange,
    ) -> Result<Vec<Arc<TableStreams>>> {
        let lookups = self.query.leaves().iter().map(|leaf| {
            let task = StreamsTask {
                tenant: self.task.tenant.clone(),
                range: range(leaf),
                selectors: [leaf.selector.clone()].into(),
                removals: None,
            };
            async move { metadata::table_streams(&self.sources, &task).await }
        });
        try_join_all(lookups).await
    }

    /// Returns `true` if the query is within the tenant's limits even if all streams of the candidate blocks
    /// match.
    async fn is_within_limits(&self, listings: &StreamsByIngester) -> Result<bool> {
        if !self.byte_limits.applies_to_selection() && self.limits.cardinality_limit == 0 {
            return Ok(true);
        }

        let stream_count = all_streams(listings).count();
        let ingester_bytes: u64 = all_streams(listings).map(|stream| stream.bytes).sum();

        let mut bytes = 0;
        for leaf in self.query.leaves() {
            let range = leaf.time_range(self.steps);
            let mut streams = 0;
            for dates in batches::largest(&self.sources.snapshot, range) {
                let batch = self.sources.snapshot.load(dates).await?;
                for block in batch.select(range, std::slice::from_ref(&leaf.selector)) {
                    streams += block.summary.streams as usize;
                    bytes += block.summary.raw_bytes;
                }
            }
            bytes += ingester_bytes;
            if check_cardinality(&leaf.selector, streams.max(stream_count), self.limits).is_err() {
                return Ok(false);
            }
        }
        Ok(self.byte_limits.check_selection(bytes).is_ok())
    }

    /// Checks the streams and bytes that the query would read against the tenant's limits.
    fn check_limits(&self, listings: &StreamsByIngester, tables: &[Arc<TableStreams>]) -> Result<()> {
        let mut by_id: HashMap<StreamId, &StreamStats> = HashMap::new();
        for stream in all_streams(listings) {
            let largest = by_id.entry(stream.id).or_insert(stream);
            if stream.entries > largest.entries {
                *largest = stream;
            }
        }

        let mut bytes = 0;
        for (leaf, table) in self.query.leaves().iter().zip(tables) {
            let range = leaf.time_range(self.steps);
            let mut ingester_streams = 0;
            for stream in by_id.values() {
                if range.overlaps(stream.min_ts, stream.max_ts)
                    && leaf.selector.matches(stream.labels.as_ref())
                {
                    ingester_streams += 1;
                    bytes += stream.bytes;
                }
            }
            bytes += total_bytes(table);

            check_cardinality(&leaf.selector, table.len().max(ingester_streams), self.limits)?;
            self.byte_limits.check_selection(bytes)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
