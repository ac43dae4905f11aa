//! Metric query execution. Queriers and ingesters compute partial aggregates of the range aggregations. The
//! frontend merges them and evaluates the rest of the expression.

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::{try_join, try_join_all};
use parking_lot::Mutex;
use skald_logql::ast::{Expr, MetricExpr};
use skald_logql::metric::{MetricQuery, PartialAggregate, QueryLimits, QueryValue, RangeLeaf, Sample, Steps};
use skald_logql::syntax::canonical;
use skald_logql::tenants::metric_for_tenant;
use skald_model::rendezvous::rank;
use skald_model::{Error, Limits, QueryStats, Result, Selector, StreamId, TenantId, TimeRange};
use skald_removal::RemovalRules;
use skald_rpc::frontend::{
    InstantQuery, QueryData, QueryResponse, RangeQuery, Series, allows_partial_results,
};
use skald_rpc::ingester::{IngesterStreams, MemorySource};
use skald_rpc::memory::QueryReservation;
use skald_rpc::querier::Shard;
use skald_rpc::tasks::{
    IdentitiesTask, MetricResult, MetricTask, StreamStats, StreamsTask, check_identity_limit,
};
use skald_rpc::{Ingester, Querier};
use skald_runtime::pool::Cancellation;
use skald_storage::table::{BlockEntry, Snapshot};

use crate::admission::{check_bytes, check_cardinality, total_bytes};
use crate::log_query::{apply_range_limits, block_ref};
use crate::metadata::TableStreams;
use crate::queriers::Route;
use crate::removals::RemainingBlocks;
use crate::replicas::{IdentitiesBySource, Identity, MAX_COMPARED_ENTRIES, Plan, Replicas, Source, Warnings};
use crate::{Frontend, metadata, replicas};

/// Maximum number of times that the ingesters' streams are listed again because too many entries diverge.
const MAX_DIVERGENCE_RETRIES: usize = 2;
/// Encoded partial aggregates below this size are merged inline instead of on the work pool.
const MAX_INLINE_MERGE_BYTES: usize = 256 << 10;
/// If more entries than this are in divergent streams, the streams are listed again before comparing entries.
const MAX_DIVERGENT_ENTRIES: u64 = 50_000;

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
        return Ok(build_response(QueryValue::Matrix(Vec::new()), QueryStats::default()));
    }
    // Loki aligns a range query to its step when it splits the query by time.
    let steps = if limits.split_queries_by_interval > 0 {
        Steps::aligned(query.start, query.end, query.step)
    } else {
        Steps::range(query.start, query.end, query.step)
    };
    run(frontend, &query.tenant, text, &query.tags, expr, steps, limits).await
}

/// Runs an instant metric query.
pub(crate) async fn run_instant(
    frontend: &Frontend,
    query: &InstantQuery,
    expr: &MetricExpr,
    text: &str,
    limits: &Limits,
) -> Result<QueryResponse> {
    run(frontend, &query.tenant, text, &query.tags, expr, Steps::instant(query.time), limits).await
}

async fn run(
    frontend: &Frontend,
    tenant: &TenantId,
    text: &str,
    tags: &str,
    expr: &MetricExpr,
    steps: Steps,
    limits: &Limits,
) -> Result<QueryResponse> {
    let query = Arc::new(MetricQuery::compile(expr)?);
    let allows_partial = allows_partial_results(tags);
    let query_limits = QueryLimits { max_series: if allows_partial { 0 } else { limits.max_query_series } };
    let warnings = Warnings::default();
    let finish = async |merged: Vec<PartialAggregate>, stats, mut reservation: QueryReservation| {
        reservation.resize(reservation.bytes() + query.estimate_evaluation_bytes(&merged, steps)).await?;
        let query = query.clone();
        let evaluate = move |cancellation: &Cancellation| {
            let value = query.evaluate_cancellable(&merged, steps, query_limits, cancellation);
            value.map(|value| build_response(value, stats))
        };
        let (mut response, _) = frontend.pool.run_for(tenant, evaluate).await?;
        response.warnings = warnings.to_vec();
        if allows_partial {
            truncate_series(&mut response, limits.max_query_series);
        }
        reservation.resize(response.data.memory_bytes()).await?;
        response.memory = Some(Arc::new(reservation));
        Ok(response)
    };
    if query.leaves().is_empty() {
        return finish(Vec::new(), QueryStats::default(), frontend.memory.new_tenant_reservation(tenant))
            .await;
    }
    if !tenant.is_multi_tenant() {
        let (partials, stats, reservation) =
            aggregate_tenant(frontend, tenant, text, &query, steps, limits, &warnings).await?;
        return finish(partials, stats, reservation).await;
    }
    let (mut merged, mut stats) = (Vec::<PartialAggregate>::new(), QueryStats::default());
    let mut reservation = frontend.memory.new_tenant_reservation(tenant);
    for tenant in tenant.tenants() {
        let expr = metric_for_tenant(expr, tenant.as_str());
        let query = MetricQuery::compile(&expr)?;
        let text = canonical(&Expr::Metric(expr));
        let (partials, tenant_stats, tenant_reservation) =
            aggregate_tenant(frontend, &tenant, &text, &query, steps, limits, &warnings).await?;
        stats.merge(&tenant_stats);
        if merged.is_empty() {
            merged = partials;
        } else {
            merged.iter_mut().zip(partials).for_each(|(total, partial)| total.merge(partial));
        }
        drop(tenant_reservation);
        reservation.resize(merged.iter().map(PartialAggregate::memory_bytes).sum()).await?;
    }
    finish(merged, stats, reservation).await
}

/// Returns one merged partial aggregate per range aggregation, over the entries of one tenant.
async fn aggregate_tenant(
    frontend: &Frontend,
    tenant: &TenantId,
    text: &str,
    query: &MetricQuery,
    steps: Steps,
    limits: &Limits,
    warnings: &Warnings,
) -> Result<(Vec<PartialAggregate>, QueryStats, QueryReservation)> {
    let task = MetricTask {
        tenant: tenant.clone(),
        query: text.into(),
        start: steps.start(),
        end: steps.end(),
        step: steps.step(),
        max_bytes: if limits.max_query_bytes_read == 0 { u64::MAX } else { limits.max_query_bytes_read },
        removals: None,
    };
    let attempt = |replicas, snapshot, rules: RemovalRules| {
        let range = read_range(query, steps);
        let rules = rules.within(range);
        let task = MetricTask { removals: rules.to_spec(), ..task.clone() };
        execute(Attempt { frontend, query, task, steps, limits, replicas, snapshot, rules })
    };
    frontend.with_snapshot(tenant, warnings, attempt).await
}

/// Truncates the result to `max` series and adds a warning if it had more. A `max` of 0 means unlimited.
fn truncate_series(response: &mut QueryResponse, max: usize) {
    if let QueryData::Matrix(series) | QueryData::Vector(series) = &mut response.data
        && max > 0
        && series.len() > max
    {
        series.truncate(max);
        response.warnings.push(format!(
            "maximum number of series ({max}) reached for a single query; returning partial results"
        ));
    }
}

fn build_response(value: QueryValue, stats: QueryStats) -> QueryResponse {
    let data = match value {
        QueryValue::Scalar(time, value) => QueryData::Scalar(time, value),
        QueryValue::Vector(samples) => {
            let series = |s: Sample| Series { labels: s.labels, samples: vec![(s.timestamp, s.value)] };
            QueryData::Vector(samples.into_iter().map(series).collect())
        }
        QueryValue::Matrix(series) => QueryData::Matrix(
            series.into_iter().map(|s| Series { labels: s.labels, samples: s.points }).collect(),
        ),
    };
    QueryResponse::new(data, stats)
}

/// Computes one merged partial aggregate per range aggregation against one table snapshot.
///
/// Ingesters first list their streams, then aggregate the streams assigned to them. A single ingester
/// aggregates speculatively while the table's streams are looked up, and aggregates again only if the table
/// has some of its entries. Listing comes first because it is fast: later, an ingester may have released
/// entries that are not in the snapshot.
async fn execute(attempt: Attempt<'_>) -> Result<(Vec<PartialAggregate>, QueryStats, QueryReservation)> {
    let mut stats = QueryStats::default();
    let tenant = &attempt.task.tenant;
    let mut reservation = attempt.frontend.memory.new_tenant_reservation(tenant);
    let mut results = if attempt.replicas.is_single() {
        let listings = attempt.list_ingester_streams().await?;
        let speculative = attempt.aggregate_speculatively(&listings);
        let (speculative, tables) =
            try_join(speculative, attempt.check_limits_and_list_table(&listings)).await?;
        let unflushed = attempt.aggregate_ingesters(listings, tables, Some(speculative));
        let (unflushed, blocks) = try_join(unflushed, attempt.aggregate_blocks(&mut stats)).await?;
        // `None` is possible only with `query_partial_data`.
        [unflushed.unwrap_or_default(), blocks].concat()
    } else {
        let initial = Mutex::new(Some(attempt.list_streams().await?));
        let unflushed = attempt.replicas.retry_on_ingester_loss(|| async {
            let initial = initial.lock().take();
            let (listings, tables) = match initial {
                Some(initial) => initial,
                None => attempt.list_streams().await?,
            };
            attempt.aggregate_ingesters(listings, tables, None).await
        });
        let (unflushed, blocks) = try_join(unflushed, attempt.aggregate_blocks(&mut stats)).await?;
        [unflushed, blocks].concat()
    };
    let mut partials: Vec<_> = attempt.query.leaves().iter().map(|l| l.empty_aggregate()).collect();
    // The reservation covers the merged aggregates and all results that are still encoded.
    let mut encoded_bytes: usize = results.iter().map(|r| r.partials.len()).sum();
    for result in results.drain(..) {
        let merged_bytes: usize = partials.iter().map(PartialAggregate::memory_bytes).sum();
        reservation.resize(encoded_bytes + merged_bytes).await?;
        encoded_bytes -= result.partials.len();
        stats.subqueries += 1;
        stats.merge(&result.stats);
        if result.partials.len() < MAX_INLINE_MERGE_BYTES {
            merge_result(&mut partials, &result)?;
            continue;
        }
        let merge = move |_: &Cancellation| merge_result(&mut partials, &result).map(|()| partials);
        (partials, _) = attempt.frontend.pool.run_for(tenant, merge).await?;
    }
    reservation.resize(partials.iter().map(PartialAggregate::memory_bytes).sum()).await?;
    Ok((partials, stats, reservation))
}

/// Decodes the partial aggregates of a task result and merges them into `partials`.
fn merge_result(partials: &mut [PartialAggregate], result: &MetricResult) -> Result<()> {
    let malformed = || Error::internal("malformed partial aggregates in task result");
    let encoded_partials = MetricResult::unpack(&result.partials).ok_or_else(malformed)?;
    for (merged, encoded) in partials.iter_mut().zip(encoded_partials) {
        if !encoded.is_empty() {
            merged.merge(PartialAggregate::decode(encoded).map_err(|_| malformed())?);
        }
    }
    Ok(())
}

/// The stream listing of each responding ingester, with its position in the view.
type StreamsByIngester = Vec<(usize, IngesterStreams)>;

/// One attempt to execute a query against one table snapshot.
struct Attempt<'a> {
    frontend: &'a Frontend,
    query: &'a MetricQuery,
    task: MetricTask,
    steps: Steps,
    limits: &'a Limits,
    replicas: Arc<Replicas>,
    snapshot: Arc<Snapshot>,
    rules: RemovalRules,
}

/// Returns the smallest time range that covers all range aggregations of the query.
fn read_range(query: &MetricQuery, steps: Steps) -> TimeRange {
    let ranges = query.leaves().iter().map(|l| l.time_range(steps));
    ranges.reduce(|a, b| a.hull(&b)).unwrap_or(TimeRange::new(0, 0))
}

impl Attempt<'_> {
    /// Aggregates all entries of the single ingester, on the assumption that the table has none of them.
    async fn aggregate_speculatively(&self, listings: &StreamsByIngester) -> Result<Vec<MetricResult>> {
        let read_lsn = listings.first().map(|(_, listing)| listing.read_lsn);
        let send = |ingester: Arc<dyn Ingester>| {
            let task = self.task.clone();
            let source = MemorySource { read_lsn, ..MemorySource::at_version(self.snapshot.version) };
            async move { ingester.query_metric(task, source).await }
        };
        Ok(self.replicas.query_all(send).await?.into_iter().map(|(_, result)| result).collect())
    }

    /// Returns the distinct selectors of the query's range aggregations.
    fn selectors(&self) -> Vec<Selector> {
        let mut all: Vec<Selector> = Vec::new();
        for leaf in self.query.leaves() {
            if !all.contains(&leaf.selector) {
                all.push(leaf.selector.clone());
            }
        }
        all
    }

    /// Lists the matching streams of each ingester.
    async fn list_ingester_streams(&self) -> Result<StreamsByIngester> {
        let task = StreamsTask {
            tenant: self.task.tenant.clone(),
            range: read_range(self.query, self.steps),
            selectors: self.selectors().into(),
            removals: self.task.removals.clone(),
        };
        let send = |ingester: Arc<dyn Ingester>| {
            let (task, version) = (task.clone(), self.snapshot.version);
            async move { ingester.streams(task, version).await }
        };
        self.replicas.query_all(send).await
    }

    /// Lists the streams of the ingesters, then those of the table.
    async fn list_streams(&self) -> Result<(StreamsByIngester, Vec<Arc<TableStreams>>)> {
        let listings = self.list_ingester_streams().await?;
        let tables = self.check_limits_and_list_table(&listings).await?;
        Ok((listings, tables))
    }

    /// Checks the query against the tenant's limits. Returns, for each range aggregation, the table streams
    /// that may overlap ingester entries.
    ///
    /// Lists the query's entire time range only if the block summaries cannot prove that the query is within
    /// the limits.
    async fn check_limits_and_list_table(
        &self,
        listings: &StreamsByIngester,
    ) -> Result<Vec<Arc<TableStreams>>> {
        if self.is_within_limits(listings) {
            let streams = || listings.iter().flat_map(|(_, listing)| &listing.streams);
            let Some(start) = streams().map(|s| s.min_ts).min() else { return Ok(Vec::new()) };
            let end = streams().map(|s| s.max_ts).max().unwrap_or(start);
            let unflushed = TimeRange::inclusive(start, end);
            return self.table_streams_in(|leaf| leaf.time_range(self.steps).intersect(&unflushed)).await;
        }
        // Try block-aligned ranges first: their results stay cached while the query's time range slides.
        let tables = self.table_streams_in(|leaf| self.block_aligned_range(leaf)).await?;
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
        let Self { frontend, replicas, snapshot, rules, .. } = self;
        let lookups = self.query.leaves().iter().map(|leaf| {
            let task = StreamsTask {
                tenant: self.task.tenant.clone(),
                range: range(leaf),
                selectors: [leaf.selector.clone()].into(),
                removals: None,
            };
            async move { metadata::table_streams(frontend, &task, replicas.view(), snapshot, rules).await }
        });
        try_join_all(lookups).await
    }

    /// Returns the blocks that may contain entries for a range aggregation.
    fn candidate_blocks(&self, leaf: &RangeLeaf) -> impl Iterator<Item = &Arc<BlockEntry>> {
        let range = leaf.time_range(self.steps);
        self.snapshot.blocks.iter().filter(move |b| b.summary.may_contain(&leaf.selector, range))
    }

    /// Returns the time range of a range aggregation, extended to cover its candidate blocks completely.
    fn block_aligned_range(&self, leaf: &RangeLeaf) -> TimeRange {
        let ranges =
            self.candidate_blocks(leaf).map(|b| TimeRange::inclusive(b.summary.min_ts, b.summary.max_ts));
        ranges.fold(leaf.time_range(self.steps), |range, block| range.hull(&block))
    }

    /// Returns `true` if the query is within the tenant's limits even if all streams of the candidate blocks
    /// match.
    fn is_within_limits(&self, listings: &StreamsByIngester) -> bool {
        let ingester_streams = listings.iter().flat_map(|(_, listing)| &listing.streams);
        let (stream_count, ingester_bytes) =
            ingester_streams.fold((0, 0), |(n, bytes), s| (n + 1, bytes + s.bytes));
        let mut bytes = 0;
        self.query.leaves().iter().all(|leaf| {
            let mut streams = 0;
            for summary in self.candidate_blocks(leaf).map(|b| &b.summary) {
                streams += summary.streams as usize;
                bytes += summary.raw_bytes;
            }
            bytes += ingester_bytes;
            check_cardinality(&leaf.selector, streams.max(stream_count), self.limits).is_ok()
                && check_bytes(bytes, self.limits).is_ok()
        })
    }

    /// Checks the streams and bytes that the query would read against the tenant's limits.
    fn check_limits(&self, listings: &StreamsByIngester, tables: &[Arc<TableStreams>]) -> Result<()> {
        let mut by_id: HashMap<StreamId, &StreamStats> = HashMap::new();
        for s in listings.iter().flat_map(|(_, listing)| &listing.streams) {
            let largest = by_id.entry(s.id).or_insert(s);
            if s.entries > largest.entries {
                *largest = s;
            }
        }
        let mut bytes = 0;
        for (leaf, table) in self.query.leaves().iter().zip(tables) {
            let range = leaf.time_range(self.steps);
            let is_selected = |s: &&&StreamStats| {
                range.overlaps(s.min_ts, s.max_ts) && leaf.selector.matches(s.labels.as_ref())
            };
            let (streams, ingester_bytes) =
                by_id.values().filter(is_selected).fold((0, 0), |(n, bytes), s| (n + 1, bytes + s.bytes));
            check_cardinality(&leaf.selector, table.streams().len().max(streams), self.limits)?;
            bytes += ingester_bytes + total_bytes(table.streams());
            check_bytes(bytes, self.limits)?;
        }
        Ok(())
    }

    /// Aggregates the ingesters' entries, deduplicated across replicas and against the table.
    ///
    /// `speculative` is the result of [`Self::aggregate_speculatively`]. It is reused if no entry has to be
    /// excluded. Returns `None` if an ingester became unreachable during the attempt.
    async fn aggregate_ingesters(
        &self,
        mut listings: StreamsByIngester,
        mut tables: Vec<Arc<TableStreams>>,
        speculative: Option<Vec<MetricResult>>,
    ) -> Result<Option<Vec<MetricResult>>> {
        let mut plan = self.plan(&listings, &tables);
        // Replicas usually diverge only because a push is in flight, so a new listing often agrees.
        for _ in 0..MAX_DIVERGENCE_RETRIES {
            if plan.divergent_entries > MAX_DIVERGENT_ENTRIES {
                (listings, tables) = self.list_streams().await?;
                plan = self.plan(&listings, &tables);
            }
        }
        let Some(compared) = self.fetch_identities(&listings, &plan).await? else { return Ok(None) };
        let mut exclude =
            replicas::exclusions(compared, &plan.evaluators.keys().copied().collect::<Vec<_>>());
        if speculative.is_some() && exclude.is_empty() {
            return Ok(speculative);
        }
        let tasks = plan.evaluators.into_iter().map(|(n, skip)| {
            let (position, listing) = &listings[n];
            let source = MemorySource {
                version: self.snapshot.version,
                read_lsn: Some(listing.read_lsn),
                skip: Arc::new(skip),
                exclude: Arc::new(exclude.remove(&n).unwrap_or_default()),
            };
            let ingester = self.replicas.view().ingesters()[*position].service.clone();
            (*position, async move { ingester.query_metric(self.task.clone(), source).await })
        });
        let results = self.replicas.query_assigned(tasks).await?;
        Ok(results.map(|all| all.into_iter().map(|(_, result)| result).collect()))
    }

    fn plan(&self, listings: &StreamsByIngester, tables: &[Arc<TableStreams>]) -> Plan {
        let view = self.replicas.view();
        let streams: Vec<&[StreamStats]> = listings.iter().map(|(_, listing)| &listing.streams[..]).collect();
        let table_bounds = |s: &StreamStats| {
            let bounds = tables.iter().filter_map(|t| t.time_bounds(s));
            bounds.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
        };
        let positions = |indexes: &[usize]| indexes.iter().map(|n| listings[*n].0).collect::<Vec<_>>();
        let has_quorum_without =
            |indexes: &[usize]| self.replicas.has_read_quorum_without(&positions(indexes));
        // Rendezvous hashing on the query text spreads different queries across the ingesters.
        let names = listings.iter().map(|(position, _)| &*view.ingesters()[*position].name);
        let preference: Vec<usize> = rank(&self.task.query, names).collect();
        replicas::plan(&streams, table_bounds, view.write_quorum(), has_quorum_without, &preference)
    }

    /// Fetches the entry identities that `plan` needs for deduplication. Returns `None` if an ingester became
    /// unreachable during the attempt.
    async fn fetch_identities(
        &self,
        listings: &StreamsByIngester,
        plan: &Plan,
    ) -> Result<Option<IdentitiesBySource>> {
        let compared = Mutex::new((IdentitiesBySource::new(), 0));
        let add = |source, identities: Vec<Identity>| {
            let mut compared = compared.lock();
            compared.1 += identities.len();
            compared.0.entry(source).or_default().extend(identities);
            check_identity_limit(compared.1, MAX_COMPARED_ENTRIES)
        };
        let requests_for =
            |source| plan.compared.get(&source).map_or_else(Vec::new, |s| replicas::group_requests(s));
        let table = async {
            for (range, streams) in requests_for(Source::Table) {
                for identities in self.table_identities(range, streams).await? {
                    add(Source::Table, identities)?;
                }
            }
            Ok(())
        };
        let ingester_requests = listings.iter().enumerate().map(|(n, (position, listing))| {
            let ingester = self.replicas.view().ingesters()[*position].service.clone();
            let (add, requests) = (&add, requests_for(Source::Ingester(n)));
            let fetch = async move {
                for (range, streams) in requests {
                    let (tenant, removals) = (self.task.tenant.clone(), self.task.removals.clone());
                    let task = IdentitiesTask { tenant, range, streams, removals };
                    let identities =
                        ingester.identities(task, self.snapshot.version, listing.read_lsn).await?;
                    add(Source::Ingester(n), identities)?;
                }
                Ok(())
            };
            (*position, fetch)
        });
        let (all, ()) = try_join(self.replicas.query_assigned(ingester_requests), table).await?;
        Ok(all.map(|_| compared.into_inner().0))
    }

    async fn table_identities(&self, range: TimeRange, streams: Vec<StreamId>) -> Result<Vec<Vec<Identity>>> {
        // These streams match the query's selectors, so the selectors can prune blocks here too.
        let selectors = self.selectors();
        let blocks = self.snapshot.select(range, &selectors);
        let RemainingBlocks { blocks, removals, .. } = RemainingBlocks::new(blocks, &self.rules, range);
        let task = IdentitiesTask { tenant: self.task.tenant.clone(), range, streams, removals };
        let send = |querier: Arc<dyn Querier>, blocks| {
            let task = task.clone();
            async move { querier.identities(task, blocks).await }
        };
        let view = self.replicas.view();
        metadata::fan_out_to_queriers(self.frontend, view, &self.task.tenant, blocks, send).await
    }

    /// Aggregates the table's entries on the queriers.
    ///
    /// Large scans are sharded by stream. Every shard receives all blocks, because deduplication needs all
    /// entries of a stream on one querier.
    async fn aggregate_blocks(&self, stats: &mut QueryStats) -> Result<Vec<MetricResult>> {
        let leaves = self.query.leaves();
        let is_candidate = |b: &&Arc<BlockEntry>| {
            leaves.iter().any(|l| b.summary.may_contain(&l.selector, l.time_range(self.steps)))
        };
        let candidates = self.snapshot.blocks.iter().filter(is_candidate);
        let RemainingBlocks { blocks: candidates, removals, .. } =
            RemainingBlocks::new(candidates, &self.rules, read_range(self.query, self.steps));
        stats.blocks_pruned = (self.snapshot.blocks.len() - candidates.len()) as u64;
        if candidates.is_empty() {
            return Ok(Vec::new());
        }
        let view = self.replicas.view();
        let bytes = candidates.iter().map(|b| b.summary.raw_bytes).sum();
        let shard_count = shard_count(bytes, view.queriers().len(), self.limits.max_query_parallelism);
        let blocks: Vec<_> = candidates.into_iter().map(|b| block_ref(b)).collect();
        let key = format!("{}/{}", self.task.tenant, self.task.query);
        let tasks = (0..shard_count).map(|shard| {
            let task = MetricTask { removals: removals.clone(), ..self.task.clone() };
            let blocks = &blocks;
            let route = Route { tenant: &self.task.tenant, key: &key, shard };
            let shard = Shard { index: shard as u32, count: shard_count as u32 };
            async move {
                let run = |querier: Arc<dyn Querier>| {
                    let (task, blocks) = (task.clone(), blocks.clone());
                    async move { querier.query_metric(task, blocks, shard).await }
                };
                self.frontend.queriers.run(view, route, run).await
            }
        });
        let mut results = Vec::with_capacity(shard_count);
        for (result, queue_seconds) in try_join_all(tasks).await? {
            stats.queue_seconds += queue_seconds;
            results.push(result);
        }
        Ok(results)
    }
}

/// Minimum uncompressed bytes per shard. A querier scans this much in a few hundred milliseconds.
const MIN_SHARD_BYTES: u64 = 256 << 20;

/// Returns the number of shards for a scan of `bytes` uncompressed bytes.
fn shard_count(bytes: u64, queriers: usize, max_parallelism: usize) -> usize {
    let by_size = usize::try_from(bytes / MIN_SHARD_BYTES).unwrap_or(usize::MAX);
    by_size.min(queriers).min(max_parallelism).max(1)
}

#[cfg(test)]
mod tests;
