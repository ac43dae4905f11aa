//! Metadata queries: label names, label values and series.
//!
//! A result merges the streams of the table with those of the ingesters. Blocks are immutable, so the table's
//! streams are cached ([`crate::table_cache`]). Ingesters are queried on every request.

mod days;
mod labels;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use futures::future::{try_join, try_join_all};
use skald_cluster::View;
use skald_logql::ParseOptions;
use skald_model::limits::MetadataPrecision;
use skald_model::time::{TimestampExt as _, epoch_day, nanos};
use skald_model::{Error, Labels, Limits, Result, Selector, TenantId, TimeRange, VolumeGroups, VolumeSpec};
use skald_removal::RemovalRules;
use skald_rpc::Querier;
use skald_rpc::frontend::{DetectedLabel, MetadataRequest};
use skald_rpc::memory::QueryReservation;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{FieldColumnStats, StreamStats, StreamsTask, VolumesTask};
use skald_storage::table::{BlockEntry, TableView};

use crate::balance::group_by_querier;
use crate::log_query::block_ref;
use crate::parse::{EmptySelector, Parsed};
use crate::removals::RemainingBlocks;
use crate::replicas::{Replicas, TimeBounds, Warnings};
use crate::table_cache::{TableKey, TableResult};
use crate::{Freshness, Frontend, batches, replicas, with_timeout};

pub(crate) use days::DayStreams;
pub(crate) use labels::{label_names, label_values};

/// Maximum number of blocks sampled to determine which fields have columns.
const MAX_SAMPLED_BLOCKS: usize = 32;
/// The approximate size of a [`StreamStats`] without its labels.
const STREAM_OVERHEAD_BYTES: usize = 96;

/// The streams of a table, sorted by labels.
pub(crate) struct TableStreams(Vec<StreamStats>);

impl TableStreams {
    /// Returns the approximate memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        streams_memory_bytes(&self.0)
    }

    /// Returns the streams, sorted by labels.
    pub(crate) fn streams(&self) -> &[StreamStats] {
        &self.0
    }

    /// Returns the first and last timestamp of `stream` in the table, or `None` if it is absent.
    pub(crate) fn time_bounds(&self, stream: &StreamStats) -> Option<TimeBounds> {
        let index = self.0.binary_search_by(|stored| stored.labels.cmp(&stream.labels)).ok()?;
        Some(TimeBounds::from(&self.0[index]))
    }
}

/// Returns the approximate memory usage of `streams` in bytes.
pub(crate) fn streams_memory_bytes(streams: &[StreamStats]) -> usize {
    streams.iter().map(|stream| stream.labels.packed().len() + STREAM_OVERHEAD_BYTES).sum()
}

/// The matching streams of one table snapshot, and those with ingester entries that are not in the snapshot.
pub(crate) struct MatchedStreams {
    pub(crate) table: Arc<TableStreams>,
    /// Ingester streams, deduplicated: each comes from the replica with the most entries.
    pub(crate) in_memory: Vec<StreamStats>,
    /// Covers the streams and a response built from them.
    _reservation: QueryReservation,
}

pub(crate) async fn detected_labels(
    frontend: &Frontend,
    request: MetadataRequest,
) -> Result<Vec<DetectedLabel>> {
    let tenant = request.tenant.clone();
    let limits = frontend.limits.for_tenant(&tenant);
    let matched = find_streams(frontend, request).await?;

    frontend
        .compute(&tenant, move |_| {
            let streams = matched.table.streams().iter().chain(&matched.in_memory);
            Ok(detect_labels(streams.map(|stream| &stream.labels), &limits))
        })
        .await
}

/// Returns the labels that are useful for grouping, with their cardinalities.
pub(crate) fn detect_labels<'a>(
    streams: impl Iterator<Item = &'a Labels>,
    limits: &Limits,
) -> Vec<DetectedLabel> {
    let mut values: BTreeMap<&str, HashSet<&str>> = BTreeMap::new();
    for (name, value) in streams.flat_map(|labels| labels.iter()) {
        values.entry(name).or_default().insert(value);
    }

    let mut detected = Vec::new();
    for (name, values) in values {
        if ALWAYS_REPORTED_LABELS.contains(&name) || !values.iter().all(|value| is_id(value, limits)) {
            detected.push(DetectedLabel { name: name.to_owned(), cardinality: values.len() as u64 });
        }
    }
    detected
}

/// Labels that are reported even if all their values are IDs.
const ALWAYS_REPORTED_LABELS: [&str; 4] = ["cluster", "namespace", "instance", "pod"];

/// Returns `true` for a UUID. Loki also takes any number for an ID, which hides labels such as `rank` and `status`.
fn is_id(value: &str, limits: &Limits) -> bool {
    is_uuid(value) || (limits.behavior.metadata == MetadataPrecision::Coarse && value.parse::<f64>().is_ok())
}

fn is_uuid(value: &str) -> bool {
    const LENGTH: usize = 36;
    const DASHES: [usize; 4] = [8, 13, 18, 23];

    if value.len() != LENGTH {
        return false;
    }
    value
        .bytes()
        .enumerate()
        .all(|(index, byte)| if DASHES.contains(&index) { byte == b'-' } else { byte.is_ascii_hexdigit() })
}

/// Returns the matching streams of the table and the ingesters, each once.
pub(crate) async fn series(frontend: &Frontend, request: MetadataRequest) -> Result<Vec<StreamStats>> {
    let matched = find_streams(frontend, request).await?;
    if matched.in_memory.is_empty() {
        return Ok(matched.table.streams().to_vec());
    }
    let mut all = matched.table.streams().to_vec();
    all.extend(matched.in_memory);
    Ok(StreamStats::merge_all(all))
}

/// Returns the field columns (stored values of `json` and `logfmt` fields) in a sample of the blocks that may
/// contain the requested streams.
pub(crate) async fn field_columns(frontend: &Frontend, request: MetadataRequest) -> Result<FieldColumnStats> {
    let Parsed { value: task, memory: _memory } = streams_task(frontend, request).await?;
    if task.selectors.iter().any(|selector| !selector.policy.is_unrestricted()) {
        // Column names could reveal the fields of streams that the label policy hides.
        return Ok(FieldColumnStats::default());
    }

    let view = frontend.topology.view();
    let snapshot = frontend.snapshot(&task.tenant, Freshness::Cached).await?;
    let rules = frontend.query_rules(&task.tenant, &snapshot).await?;
    let limits = frontend.limits.for_tenant(&task.tenant);

    let dates = snapshot.dates(task.range);
    let stride = dates.len().div_ceil(MAX_SAMPLED_BLOCKS).max(1);
    let days = snapshot.load(dates.into_iter().rev().step_by(stride)).await?;
    let mut blocks =
        RemainingBlocks::new(days.select(task.range, &task.selectors), &rules, task.range).blocks;
    if !limits.max_query_lookback.is_zero() {
        // Any line of a block can name a column, so clamping the range would not hide the older lines' fields.
        let oldest = frontend.clock.now().minus(limits.max_query_lookback);
        blocks.retain(|block| block.summary.min_ts >= oldest);
    }

    // Blocks are sorted by day, so a fixed stride samples the whole time range.
    let sample = blocks.iter().copied().step_by(blocks.len().div_ceil(MAX_SAMPLED_BLOCKS).max(1));
    let requests = fan_out_to_queriers(frontend, &view, &task.tenant, sample, |querier, blocks| {
        let tenant = task.tenant.clone();
        async move { querier.field_columns(tenant, blocks).await }
    });

    let mut all = FieldColumnStats::default();
    for columns in with_timeout(&limits, requests).await? {
        all.merge(columns);
    }
    Ok(all)
}

async fn find_streams(frontend: &Frontend, request: MetadataRequest) -> Result<MatchedStreams> {
    let Parsed { value: task, memory: _memory } = streams_task(frontend, request).await?;
    let task = &task;
    with_snapshot_and_timeout(frontend, task, |replicas, snapshot, rules| async move {
        let mut matched =
            find_streams_at(frontend, task, replicas.clone(), snapshot.clone(), rules.clone()).await?;
        if frontend.limits.for_tenant(&task.tenant).behavior.metadata == MetadataPrecision::Exact {
            let active =
                without_idle_streams(frontend, task, replicas.view(), &snapshot, &rules, matched.table);
            // Boxing keeps this large future out of the callers' futures.
            matched.table = Box::pin(active).await?;
        }
        Ok(matched)
    })
    .await
}

/// Removes the *idle* streams, which have entries before and after the task's range but none within it. A stream's
/// time bounds cannot show this, so a volume query counts its entries in the range.
async fn without_idle_streams(
    frontend: &Frontend,
    task: &StreamsTask,
    view: &View,
    snapshot: &TableView,
    rules: &RemovalRules,
    table: Arc<TableStreams>,
) -> Result<Arc<TableStreams>> {
    let range = task.range;
    // Only a block that encloses the range can report an idle stream, and no block spans two days.
    if epoch_day(range.start) != epoch_day(range.end)
        || !table.0.iter().any(|stream| may_be_idle(stream, range))
    {
        return Ok(table);
    }

    let day = snapshot.load([epoch_day(range.start)]).await?;
    let remaining = RemainingBlocks::new(day.select(range, &task.selectors), rules, range);
    // The volumes of a partly deleted or expired block are estimates, so they cannot prove that a stream is idle.
    if remaining.removals.is_some() || !remaining.blocks.iter().any(|block| encloses(block, range)) {
        return Ok(table);
    }

    let active = active_groups(frontend, task, view, remaining, VolumeGroups::Streams).await?;
    let streams = table
        .0
        .iter()
        .filter(|stream| !may_be_idle(stream, range) || active.binary_search(&stream.labels).is_ok());
    Ok(Arc::new(TableStreams(streams.cloned().collect())))
}

/// Returns `true` if a stream starts before `range` and ends after it, so it need not have an entry within it.
fn may_be_idle(stream: &StreamStats, range: TimeRange) -> bool {
    stream.min_ts < range.start && range.end <= stream.max_ts
}

/// Returns `true` if `block` has entries both before and after `range`.
fn encloses(block: &BlockEntry, range: TimeRange) -> bool {
    block.summary.min_ts < range.start && range.end <= block.summary.max_ts
}

/// Returns the sorted labels of the `groups` that have entries in `blocks` within the task's range.
async fn active_groups(
    frontend: &Frontend,
    task: &StreamsTask,
    view: &View,
    blocks: RemainingBlocks<'_>,
    groups: VolumeGroups,
) -> Result<Vec<Labels>> {
    if blocks.blocks.is_empty() {
        return Ok(Vec::new());
    }

    let spec = VolumeSpec { step: 0, origin: 0, groups, round_to_kib: false, stored: false };
    let task = VolumesTask { streams: task.clone(), spec };
    let volumes = crate::volume::block_volumes(frontend, &task, view, blocks, &Warnings::default()).await?;
    let active = volumes.iter().filter(|group| group.steps.iter().any(|step| step.entries > 0));
    Ok(active.map(|group| group.labels.clone()).collect())
}

/// Validates `request` and converts it to a task. The reservation covers the compiled selectors.
async fn streams_task(frontend: &Frontend, request: MetadataRequest) -> Result<Parsed<StreamsTask>> {
    if request.range.end < request.range.start {
        let limits = frontend.limits.for_tenant(&request.tenant);
        return Err(Error::invalid(format!(
            "this data is no longer available, it is past now - max_query_lookback ({})",
            skald_logql::units::format_go_duration(nanos(limits.max_query_lookback))
        )));
    }

    let MetadataRequest { tenant, policy, range, selectors } = request;
    let options = ParseOptions { dialect: frontend.limits.for_tenant(&tenant).behavior.dialect };
    let parsed =
        frontend.parse_selectors(&tenant, &policy, &selectors, options, EmptySelector::Allow).await?;
    Ok(parsed.map(|mut selectors| {
        if selectors.is_empty() {
            // A task without selectors would also match events.
            selectors.push(Selector::default());
        }
        StreamsTask { tenant, range, selectors: selectors.into(), removals: None }
    }))
}

/// Runs `attempt` with [`Frontend::with_snapshot`], under the tenant's query timeout.
async fn with_snapshot_and_timeout<T, F>(
    frontend: &Frontend,
    task: &StreamsTask,
    attempt: impl FnMut(Arc<Replicas>, TableView, RemovalRules) -> F,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    // These responses have no warnings. The API adds those about lost periods.
    let warnings = Warnings::default();
    let limits = frontend.limits.for_tenant(&task.tenant);
    with_timeout(&limits, frontend.with_snapshot(&task.tenant, whole_days(task.range), &warnings, attempt))
        .await
}

/// Finds the matching streams in the ingesters and in `snapshot`. Applies the delete and retention `rules`
/// instead of `task.removals`.
pub(crate) async fn find_streams_at(
    frontend: &Frontend,
    task: &StreamsTask,
    replicas: Arc<Replicas>,
    snapshot: TableView,
    rules: RemovalRules,
) -> Result<MatchedStreams> {
    let table = table_streams(frontend, task, replicas.view(), &snapshot, &rules);
    let (in_memory, table) = try_join(ingester_streams(task, &replicas, &snapshot, &rules), table).await?;

    let mut reservation = frontend.memory.new_tenant_reservation(&task.tenant);
    // Reserve twice the size of the streams, because the response is built from a copy of them.
    reservation.resize(2 * (table.memory_bytes() + streams_memory_bytes(&in_memory))).await?;
    Ok(MatchedStreams { table, in_memory, _reservation: reservation })
}

/// Finds the matching streams in the ingesters. Each stream comes from the replica with the most entries.
async fn ingester_streams(
    task: &StreamsTask,
    replicas: &Replicas,
    snapshot: &TableView,
    rules: &RemovalRules,
) -> Result<Vec<StreamStats>> {
    let task = StreamsTask { removals: rules.within(task.range).to_spec(), ..task.clone() };
    let responses = replicas.list_streams(&task, snapshot.version).await?;
    Ok(replicas::dedup_streams(responses.into_iter().map(|(_, response)| response.streams).collect()))
}

/// Finds the matching streams in the table, pruning blocks that cannot contain them. Applies `rules` instead
/// of `task.removals`.
pub(crate) async fn table_streams(
    frontend: &Frontend,
    task: &StreamsTask,
    view: &View,
    snapshot: &TableView,
    rules: &RemovalRules,
) -> Result<Arc<TableStreams>> {
    let mut reservation = frontend.memory.new_tenant_reservation(&task.tenant);
    let mut all = Arc::new(TableStreams(Vec::new()));
    for dates in batches::largest(snapshot, task.range) {
        reservation.resize(all.memory_bytes()).await?;
        let batch = snapshot.load(dates).await?;
        let remaining = RemainingBlocks::new(batch.select(task.range, &task.selectors), rules, task.range);
        let found = streams_in_blocks(frontend, task, view, remaining).await?;
        all = if all.0.is_empty() {
            found
        } else {
            Arc::new(TableStreams(StreamStats::merge_all(all.0.iter().chain(&found.0).cloned())))
        };
    }
    Ok(all)
}

/// Finds the matching streams in the `remaining` blocks, using the table cache. These are the candidate
/// blocks that delete requests and retention do not hide entirely.
async fn streams_in_blocks(
    frontend: &Frontend,
    task: &StreamsTask,
    view: &View,
    remaining: RemainingBlocks<'_>,
) -> Result<Arc<TableStreams>> {
    let range = clamp_to_blocks(task.range, remaining.blocks.iter().copied());
    let key = TableKey::new(&task.tenant, range, &task.selectors, None, &remaining);
    if let Some(TableResult::Streams(table)) = frontend.table_cache.get(&key) {
        return Ok(table);
    }

    let RemainingBlocks { blocks, removals, rules } = remaining;
    let task = StreamsTask { range, removals, ..task.clone() };
    let table = Arc::new(TableStreams(days::find_streams(frontend, &task, view, blocks, &rules).await?));
    frontend.table_cache.insert(key, TableResult::Streams(table.clone()));
    Ok(table)
}

/// Sends one task to each preferred querier of `blocks`, concurrently, and returns the responses.
pub(crate) async fn fan_out_to_queriers<'a, T, F>(
    frontend: &Frontend,
    view: &View,
    tenant: &TenantId,
    blocks: impl IntoIterator<Item = &'a Arc<BlockEntry>>,
    send: impl Fn(Arc<dyn Querier>, Vec<BlockRef>) -> F,
) -> Result<Vec<T>>
where
    F: Future<Output = Result<T>>,
{
    let requests = group_by_querier(view, blocks).into_iter().map(|group| {
        let refs: Vec<_> = group.blocks.iter().map(|b| block_ref(b)).collect();
        let send = &send;
        async move { frontend.queriers.run(group.route(tenant), |querier| send(querier, refs.clone())).await }
    });
    Ok(try_join_all(requests).await?.into_iter().map(|completed| completed.result).collect())
}

/// Extends `range` to day boundaries, unless it is reversed.
pub(crate) fn whole_days(range: TimeRange) -> TimeRange {
    if range.start > range.end {
        return range;
    }
    let first = TimeRange::for_day(epoch_day(range.start));
    let last = TimeRange::for_day(epoch_day(range.end.saturating_sub(1)));
    TimeRange::new(first.start, last.end)
}

/// Clamps `range` to the time bounds of `blocks`. Requests that differ only outside these bounds then share a
/// cache entry.
pub(crate) fn clamp_to_blocks<'a>(
    range: TimeRange,
    blocks: impl Iterator<Item = &'a Arc<BlockEntry>>,
) -> TimeRange {
    let mut min = i64::MAX;
    let mut max = i64::MIN;
    for block in blocks {
        min = min.min(block.summary.min_ts);
        max = max.max(block.summary.max_ts);
    }

    if min > max {
        return TimeRange::new(0, 0);
    }
    range.intersect(&TimeRange::inclusive(min, max))
}

#[cfg(test)]
mod tests;
