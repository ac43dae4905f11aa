//! Size queries: `index/stats`, `index/volume`, `index/volume_range`, and stored bytes.
//!
//! The numbers come from the stream indexes (per-block statistics of each stream) of one table snapshot and
//! from the ingesters. No log lines are read from blocks, except a few pages for stored bytes. An entry that
//! is duplicated across blocks counts once per block until compaction.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use skald_logql::Steps;
use skald_logql::limits::apply_range_limits;
use skald_logql::tenants::TENANT_LABEL;
use skald_model::limits::{MetadataPrecision, StepAlignment};
use skald_model::{
    Error, GroupVolume, LabelPolicy, Labels, Limits, MatchOp, Matcher, QueryStats, Result, Selector,
    StreamId, TenantId, TimeRange, Timestamp, VolumeCollector, VolumeGroups, VolumeSpec,
};
use skald_rpc::Ingester;
use skald_rpc::frontend::{
    IndexStats, MetadataRequest, QueryData, QueryResponse, Series, StoredVolumes, VolumeQuery,
};
use skald_rpc::tasks::{StreamsTask, VolumesTask};
use skald_runtime::pool::MAX_INLINE_BYTES;

use crate::day_index::{self, SumVolumes};
use crate::metadata::clamp_to_blocks;
use crate::parse::{EmptySelector, Parsed};
use crate::removals::RemainingBlocks;
use crate::replicas::{Replicas, Warnings};
use crate::sources::Sources;
use crate::table_cache::{TableKey, TableResult, volumes_memory_bytes};
use crate::{Frontend, batches, multi_tenant, replicas, with_timeout};

/// Maximum number of series in a response if the request sets no limit.
const DEFAULT_LIMIT: usize = 100;
const MILLISECOND: i64 = 1_000_000;
const PENDING_DELETE_WARNING: &str = "a delete request with a filter is pending; the lines that it deletes are \
    still stored, and count until the compactor removes them";

#[derive(Default)]
struct Volumes {
    groups: Vec<GroupVolume>,
    /// The number of blocks that the Delta log selects.
    blocks: u64,
    warnings: Vec<String>,
}

pub(crate) async fn index_stats(frontend: &Frontend, request: MetadataRequest) -> Result<IndexStats> {
    let limits = frontend.limits.for_tenant(&request.tenant);
    let [text] = &request.selectors[..] else {
        return Err(Error::invalid("index stats require exactly one selector"));
    };
    let Parsed { value: selector, memory: _memory } =
        parse_selector(frontend, &request.tenant, &request.policy, text, &limits, EmptySelector::Reject)
            .await?;

    let spec = VolumeSpec { groups: VolumeGroups::Streams, ..VolumeSpec::default() };
    let Some(range) = apply_range_limits(request.range, &limits, frontend.clock.now())? else {
        return Ok(IndexStats::default());
    };
    let Volumes { groups, .. } =
        tenant_volumes(frontend, &limits, &request.tenant, &selector, range, spec).await?;

    let mut stats = IndexStats { streams: groups.len() as u64, ..IndexStats::default() };
    for step in groups.iter().flat_map(|g| &g.steps) {
        stats.chunks += step.chunks;
        stats.entries += step.entries;
        stats.bytes += step.bytes;
    }
    Ok(stats)
}

pub(crate) async fn volume(frontend: &Frontend, query: VolumeQuery) -> Result<QueryResponse> {
    let limits = frontend.query_limits(&query.tenant, &query.requester);
    if !limits.volume_enabled {
        return Err(Error::invalid("volume queries are disabled (limits_config.volume_enabled)"));
    }

    let Parsed { value: mut selector, memory: _memory } =
        parse_selector(frontend, &query.tenant, &query.policy, &query.query, &limits, EmptySelector::Allow)
            .await?;
    let groups = grouping(&query, &selector);
    let tenants = split_tenants(&query.tenant, &mut selector);
    if !query.by_name {
        require_labels(&mut selector, &query.target_labels, &tenants)?;
    }

    let range = apply_range_limits(TimeRange::new(query.start, query.end), &limits, frontend.clock.now())?;
    let spec = VolumeSpec {
        step: query.step,
        origin: step_origin(&query, &limits),
        groups,
        round_to_kib: limits.behavior.metadata == MetadataPrecision::Coarse,
        stored: false,
    };
    let Volumes { groups, blocks, warnings } = match range {
        Some(range) => {
            sum_tenant_volumes(frontend, &limits, &tenants, &selector, range, spec.clone()).await?
        }
        None => Default::default(),
    };

    let limit = if query.limit == 0 { DEFAULT_LIMIT } else { query.limit };
    let limit = if limits.volume_max_series == 0 { limit } else { limit.min(limits.volume_max_series) };
    let data = build_result(&query, &spec, top_by_bytes(groups, limit));
    Ok(QueryResponse { warnings, ..QueryResponse::new(data, QueryStats { blocks, ..QueryStats::default() }) })
}

/// Makes `selector` exclude the streams that lack any of the labels `names`.
fn require_labels(selector: &mut Selector, names: &[String], tenants: &Tenants) -> Result<()> {
    for name in names {
        let is_tenant_label = tenants.has_label && name == TENANT_LABEL;
        let has_matcher = selector.matchers.iter().any(|matcher| *matcher.name == **name);
        if !is_tenant_label && !has_matcher {
            let present = Matcher::new(name, MatchOp::Match, ".+");
            selector.matchers.push(present.map_err(|error| Error::internal(error.to_string()))?);
        }
    }
    Ok(())
}

pub(crate) async fn stored_volumes(
    frontend: &Frontend,
    request: MetadataRequest,
    label: &str,
) -> Result<StoredVolumes> {
    let limits = frontend.limits.for_query(&request.tenant);
    let [text] = &request.selectors[..] else {
        return Err(Error::invalid("stored volumes require exactly one selector"));
    };
    let Parsed { value: mut selector, memory: _memory } =
        parse_selector(frontend, &request.tenant, &request.policy, text, &limits, EmptySelector::Allow)
            .await?;
    let tenants = split_tenants(&request.tenant, &mut selector);
    let Some(range) = apply_range_limits(request.range, &limits, frontend.clock.now())? else {
        return Ok(StoredVolumes::default());
    };

    let groups = VolumeGroups::Labels(vec![label.to_owned()]);
    let spec = VolumeSpec { groups, stored: true, ..VolumeSpec::default() };
    let Volumes { groups, warnings, .. } =
        sum_tenant_volumes(frontend, &limits, &tenants, &selector, range, spec).await?;
    Ok(StoredVolumes { groups, warnings })
}

async fn parse_selector(
    frontend: &Frontend,
    tenant: &TenantId,
    policy: &LabelPolicy,
    text: &str,
    limits: &Limits,
    empty: EmptySelector,
) -> Result<Parsed<Selector>> {
    let dialect = limits.behavior.dialect;
    let parsed = frontend.parse_selectors(tenant, policy, &[text.to_owned()], dialect, empty).await?;
    Ok(parsed.map(|mut selectors| selectors.pop().unwrap_or_default()))
}

/// Returns the first step boundary from the Unix epoch on. The boundaries are the points of a metric query with the
/// same range, so that daily volumes can start at local midnight. Loki uses multiples of the step.
fn step_origin(query: &VolumeQuery, limits: &Limits) -> Timestamp {
    if query.step <= 0 || limits.behavior.steps == StepAlignment::Multiples {
        return 0;
    }
    Steps::minute_aligned(query.start, query.end, query.step).start().rem_euclid(query.step)
}

/// Returns how streams are grouped: by label name, by the values of the target labels, or else by the values
/// of the selector's labels. Without any label, each stream is its own group.
fn grouping(query: &VolumeQuery, selector: &Selector) -> VolumeGroups {
    if query.by_name {
        return VolumeGroups::Names(query.target_labels.clone());
    }

    let mut names = query.target_labels.clone();
    if names.is_empty() {
        names = selector.matchers.iter().map(|m| m.name.to_string()).collect();
    }
    names.sort();
    names.dedup();
    if names.is_empty() { VolumeGroups::Streams } else { VolumeGroups::Labels(names) }
}

/// Returns the `limit` largest groups in descending order of bytes.
fn top_by_bytes(mut groups: Vec<GroupVolume>, limit: usize) -> Vec<GroupVolume> {
    // The input is sorted by labels and the sort is stable, so ties stay in label order.
    groups.sort_by_cached_key(|group| {
        let total_bytes: u64 = group.steps.iter().map(|step| step.bytes).sum();
        std::cmp::Reverse(total_bytes)
    });
    groups.truncate(limit);
    groups
}

/// Builds the result in Loki's format: a matrix with a sample at the last millisecond of each step, except
/// that the final sample is at the end of the range. Returns a vector if there is only one step or no group.
fn build_result(query: &VolumeQuery, spec: &VolumeSpec, groups: Vec<GroupVolume>) -> QueryData {
    let last_step = spec.step_index(query.end.saturating_sub(1));
    let is_single_step = spec.step_index(query.start) >= last_step;
    let is_vector = is_single_step || groups.is_empty();

    let timestamp = |step: i64| {
        if step >= last_step { query.end } else { spec.step_end(step).saturating_sub(MILLISECOND) }
    };
    let series = groups.into_iter().map(|group| Series {
        labels: if query.by_name { name_only(&group) } else { group.labels },
        samples: group.steps.iter().map(|volume| (timestamp(volume.step), volume.bytes as f64)).collect(),
    });
    if is_vector { QueryData::Vector(series.collect()) } else { QueryData::Matrix(series.collect()) }
}

/// Returns the label name of a by-name group, with an empty value.
fn name_only(group: &GroupVolume) -> Labels {
    let mut packed = Vec::new();
    for (name, _) in group.labels.iter() {
        skald_model::labels::pack_pair(&mut packed, name, "");
    }
    skald_model::LabelsRef::from_trusted(&packed).to_owned()
}

/// The tenants that a query selects.
struct Tenants {
    selected: Vec<TenantId>,
    /// Whether their streams have the label `__tenant_id__`, because the request names several tenants.
    has_label: bool,
}

/// Returns the individual tenants that the query selects. For a multi-tenant query, also removes the
/// `__tenant_id__` matchers from `selector`.
fn split_tenants(tenant: &TenantId, selector: &mut Selector) -> Tenants {
    if !tenant.is_multi_tenant() {
        return Tenants { selected: vec![tenant.clone()], has_label: false };
    }
    let selected = tenant.tenants().filter(|t| multi_tenant::selector_for(selector, t).is_some()).collect();
    selector.matchers.retain(|m| &*m.name != TENANT_LABEL);
    Tenants { selected, has_label: true }
}

/// Sums the volumes of several tenants by group labels.
async fn sum_tenant_volumes(
    frontend: &Frontend,
    limits: &Limits,
    tenants: &Tenants,
    selector: &Selector,
    range: TimeRange,
    spec: VolumeSpec,
) -> Result<Volumes> {
    if let [tenant] = &tenants.selected[..]
        && !tenants.has_label
    {
        return tenant_volumes(frontend, limits, tenant, selector, range, spec).await;
    }

    // The memory of the combined result is charged to the first tenant.
    let Some(first_tenant) = tenants.selected.first() else { return Ok(Volumes::default()) };
    let mut collector = frontend.memory.volume_collector(first_tenant, spec.clone(), range);
    let mut blocks = 0;
    let mut warnings = BTreeSet::new();
    for tenant in &tenants.selected {
        let volumes = labeled_volumes(frontend, limits, tenant, selector, range, &spec).await?;
        blocks += volumes.blocks;
        warnings.extend(volumes.warnings);
        collector = merge(frontend, tenant, collector, volumes.groups).await?;
    }
    Ok(Volumes { groups: collector.finish(), blocks, warnings: warnings.into_iter().collect() })
}

/// Returns the volumes of one tenant as if its streams had the label `__tenant_id__`.
async fn labeled_volumes(
    frontend: &Frontend,
    limits: &Limits,
    tenant: &TenantId,
    selector: &Selector,
    range: TimeRange,
    spec: &VolumeSpec,
) -> Result<Volumes> {
    let mut volumes = tenant_volumes(frontend, limits, tenant, selector, range, spec.clone()).await?;

    match &spec.groups {
        VolumeGroups::Names(names) if names.is_empty() || has_tenant_label(names) => {
            // The group for the name `__tenant_id__` has the tenant's total volume. No stored stream has that label, so
            // grouping by its value puts all streams into one group, which is the total.
            let spec =
                VolumeSpec { groups: VolumeGroups::Labels(vec![TENANT_LABEL.to_owned()]), ..spec.clone() };
            for total in tenant_volumes(frontend, limits, tenant, selector, range, spec).await?.groups {
                volumes.groups.push(GroupVolume {
                    labels: Labels::from_pairs([(TENANT_LABEL, TENANT_LABEL)]),
                    ..total
                });
            }
        }
        VolumeGroups::Names(_) => {}
        VolumeGroups::Labels(names) if !has_tenant_label(names) => {}
        VolumeGroups::Labels(_) | VolumeGroups::Streams => {
            for group in &mut volumes.groups {
                group.labels = multi_tenant::with_tenant_label(&group.labels, tenant.as_str());
            }
        }
    }
    Ok(volumes)
}

fn has_tenant_label(names: &[String]) -> bool {
    names.iter().any(|name| name == TENANT_LABEL)
}

/// Returns the volumes of one tenant.
async fn tenant_volumes(
    frontend: &Frontend,
    limits: &Limits,
    tenant: &TenantId,
    selector: &Selector,
    range: TimeRange,
    spec: VolumeSpec,
) -> Result<Volumes> {
    let selector = Selector { policy: selector.policy.for_tenant(tenant), ..selector.clone() };
    let tenant = tenant.clone();
    let selectors = [selector].into();
    let task = VolumesTask { streams: StreamsTask { tenant, range, selectors, removals: None }, spec };

    let warnings = Warnings::default();
    let query = frontend.with_snapshot(&task.streams.tenant, range, &warnings, |sources| {
        volumes_at(sources, &task, &warnings)
    });
    let volumes = with_timeout(limits, query).await?;
    Ok(Volumes { warnings: warnings.to_vec(), ..volumes })
}

/// Computes volumes against one table snapshot. Applies the rules of `sources` instead of those in
/// `task`.
async fn volumes_at(sources: Sources<'_>, task: &VolumesTask, warnings: &Warnings) -> Result<Volumes> {
    let Sources { frontend, tenant, replicas, snapshot, rules } = &sources;
    let VolumesTask { streams, spec } = task;

    let mut collector = frontend.memory.volume_collector(tenant, spec.clone(), streams.range);
    let ingester_task = narrow_task(task, streams.range, rules.within(streams.range).to_spec());
    let unflushed = replicas
        .retry_on_ingester_loss(|| ingester_volumes(replicas, &ingester_task, snapshot.version))
        .await?;
    collector = merge(frontend, tenant, collector, unflushed).await?;

    let mut blocks = 0;
    for dates in batches::largest(snapshot, streams.range) {
        let batch = snapshot.load(dates).await?;
        let remaining = sources.remaining_blocks(&batch, streams);
        blocks += remaining.blocks.len() as u64;
        let groups = block_volumes(&sources, task, remaining, warnings).await?;
        collector = merge(frontend, tenant, collector, groups.to_vec()).await?;
    }
    Ok(Volumes { groups: collector.finish(), blocks, warnings: Vec::new() })
}

/// Adds `groups` to `collector`, on the work pool if they are large.
async fn merge(
    frontend: &Frontend,
    tenant: &TenantId,
    mut collector: VolumeCollector,
    groups: Vec<GroupVolume>,
) -> Result<VolumeCollector> {
    let is_short = volumes_memory_bytes(&groups) <= MAX_INLINE_BYTES;
    frontend
        .pool
        .run_inline_if(is_short, tenant, move |_| {
            for group in groups {
                collector.merge(group)?;
            }
            Ok(collector)
        })
        .await
}

fn narrow_task(
    task: &VolumesTask,
    range: TimeRange,
    removals: Option<Arc<skald_model::RemovalSpec>>,
) -> VolumesTask {
    VolumesTask { streams: StreamsTask { range, removals, ..task.streams.clone() }, spec: task.spec.clone() }
}

/// Computes the volumes of the `remaining` blocks, from the table cache, day indexes and queriers.
pub(crate) async fn block_volumes(
    sources: &Sources<'_>,
    task: &VolumesTask,
    remaining: RemainingBlocks<'_>,
    warnings: &Warnings,
) -> Result<Arc<Vec<GroupVolume>>> {
    let Sources { frontend, tenant, .. } = sources;
    let VolumesTask { streams, spec } = task;
    let range = clamp_to_blocks(streams.range, remaining.blocks.iter().copied());
    let key = TableKey::new(tenant, range, &streams.selectors, Some(spec), &remaining);
    let RemainingBlocks { blocks, removals, rules } = remaining;

    // Under a label policy, the warning could reveal a delete request for streams that the client cannot see.
    let is_unrestricted = streams.selectors.iter().all(|selector| selector.policy.is_unrestricted());
    if spec.stored && is_unrestricted && removals.as_deref().is_some_and(has_filtered_delete) {
        warnings.add(PENDING_DELETE_WARNING.to_owned());
    }
    if let Some(TableResult::Volumes(cached)) = frontend.table_cache.get(&key) {
        return Ok(cached);
    }

    let task = narrow_task(task, range, removals);
    let operator = SumVolumes(task.clone());
    let indexed = day_index::apply(sources, operator, blocks, &rules, &mut QueryStats::default()).await?;
    let responses = sources
        .fan_out_to_queriers(indexed.remaining, |querier, blocks| {
            let task = task.clone();
            async move { querier.volumes(task, blocks).await }
        })
        .await?;

    let mut collector = frontend.memory.volume_collector(tenant, spec.clone(), range);
    let from_indexes = indexed.results.iter().flat_map(|result| &result.output).cloned();
    let groups = responses.into_iter().flatten().chain(from_indexes).collect();
    collector = merge(frontend, tenant, collector, groups).await?;
    let volumes = Arc::new(collector.finish());
    frontend.table_cache.insert(key, TableResult::Volumes(volumes.clone()));
    Ok(volumes)
}

/// Returns `true` if a delete request for logs has a filter. A query without one ends with the closing brace of its selector.
fn has_filtered_delete(removals: &skald_model::RemovalSpec) -> bool {
    let is_for_events = |query: &str| {
        query.strip_prefix('{').is_some_and(|query| query.starts_with(skald_model::events::LABEL))
    };
    removals
        .deletes
        .iter()
        .any(|delete| !delete.query.trim_end().ends_with('}') && !is_for_events(&delete.query))
}

/// Computes the volumes of unflushed entries. Each stream is counted by the replica with the most entries.
/// Returns `None` if an ingester became unreachable during the attempt.
async fn ingester_volumes(
    replicas: &Replicas,
    task: &VolumesTask,
    version: i64,
) -> Result<Option<Vec<GroupVolume>>> {
    let send = |ingester: Arc<dyn Ingester>, skip: HashSet<StreamId>| {
        let task = task.clone();
        async move { ingester.volumes(task, version, Arc::new(skip)).await }
    };

    let responses = if replicas.is_single() {
        Some(replicas.query_all(|ingester| send(ingester, HashSet::new())).await?)
    } else {
        let listings = replicas.list_streams(&task.streams, version).await?;
        let streams: Vec<_> = listings.iter().map(|(_, listing)| &listing.streams[..]).collect();

        let mut requests = Vec::new();
        for ((position, listing), skip) in listings.iter().zip(replicas::streams_to_skip(&streams)) {
            if listing.streams.len() > skip.len() {
                let ingester = replicas.view().ingesters()[*position].service.clone();
                requests.push((*position, send(ingester, skip)));
            }
        }
        replicas.query_assigned(requests).await?
    };

    Ok(responses.map(|all| all.into_iter().flat_map(|(_, groups)| groups).collect()))
}
