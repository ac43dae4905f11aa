//! Metadata queries: label names, label values and series.
//!
//! A result merges the streams of the table with those of the ingesters. Blocks are immutable, so the table's
//! streams are cached ([`crate::table_cache`]). Ingesters are queried on every request.

mod days;
mod labels;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use futures::future::try_join;
use skald_model::limits::MetadataPrecision;
use skald_model::time::{TimestampExt as _, epoch_day, nanos};
use skald_model::{Error, Labels, Limits, Result, Selector, TimeRange, VolumeGroups, VolumeSpec};
use skald_rpc::frontend::{DetectedLabel, MetadataRequest};
use skald_rpc::memory::QueryReservation;
use skald_rpc::tasks::{FieldColumnStats, StreamStats, StreamsTask, VolumesTask};
use skald_storage::table::BlockEntry;

use crate::parse::{EmptySelector, Parsed};
use crate::removals::RemainingBlocks;
use crate::replicas::Warnings;
use crate::sources::Sources;
use crate::table_cache::{TableKey, TableResult};
use crate::{Freshness, Frontend, batches, replicas, with_timeout};

pub(crate) use days::DayStreams;
pub(crate) use labels::{LabelQuery, labels};

/// Maximum number of blocks sampled to determine which fields have columns.
const MAX_SAMPLED_BLOCKS: usize = 32;
/// The approximate size of a [`StreamStats`] without its labels.
const STREAM_OVERHEAD_BYTES: usize = 96;

/// The streams of a table, sorted by labels.
pub(crate) type TableStreams = Vec<StreamStats>;

/// Returns the time span of `stream` in `table`, or `None` if it is absent.
pub(crate) fn time_span_in(table: &TableStreams, stream: &StreamStats) -> Option<TimeRange> {
    let index = table.binary_search_by(|stored| stored.labels.cmp(&stream.labels)).ok()?;
    Some(replicas::time_span(&table[index]))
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
        .pool
        .run_for(&tenant, move |_| {
            let streams = matched.table.iter().chain(&matched.in_memory);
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
        return Ok(matched.table.to_vec());
    }
    let mut all = matched.table.to_vec();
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

    let sources = frontend
        .sources(&task.tenant, frontend.topology.view(), Freshness::Cached, &Warnings::default())
        .await?;
    let limits = frontend.limits.for_tenant(&task.tenant);

    let dates = sources.snapshot.dates(task.range);
    let stride = dates.len().div_ceil(MAX_SAMPLED_BLOCKS).max(1);
    let days = sources.snapshot.load(dates.into_iter().rev().step_by(stride)).await?;
    let mut blocks = sources.remaining_blocks(&days, &task).blocks;
    if !limits.max_query_lookback.is_zero() {
        // Any line of a block can name a column, so clamping the range would not hide the older lines' fields.
        let oldest = frontend.clock.now().minus(limits.max_query_lookback);
        blocks.retain(|block| block.summary.min_ts >= oldest);
    }

    // Blocks are sorted by day, so a fixed stride samples the whole time range.
    let sample = blocks.iter().copied().step_by(blocks.len().div_ceil(MAX_SAMPLED_BLOCKS).max(1));
    let requests = sources.fan_out_to_queriers(sample, |querier, blocks| {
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
    with_snapshot_and_timeout(frontend, task, |sources| async move {
        let mut matched = find_streams_at(&sources, task).await?;
        if frontend.limits.for_tenant(&task.tenant).behavior.metadata == MetadataPrecision::Exact {
            let active = without_idle_streams(&sources, task, matched.table);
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
    sources: &Sources<'_>,
    task: &StreamsTask,
    table: Arc<TableStreams>,
) -> Result<Arc<TableStreams>> {
    let range = task.range;
    // Only a block that encloses the range can report an idle stream, and no block spans two days.
    if epoch_day(range.start) != epoch_day(range.end)
        || !table.iter().any(|stream| may_be_idle(stream, range))
    {
        return Ok(table);
    }

    let day = sources.snapshot.load([epoch_day(range.start)]).await?;
    let remaining = sources.remaining_blocks(&day, task);
    // The volumes of a partly deleted or expired block are estimates, so they cannot prove that a stream is idle.
    if remaining.removals.is_some() || !remaining.blocks.iter().any(|block| encloses(block, range)) {
        return Ok(table);
    }

    let active = active_groups(sources, task, remaining, VolumeGroups::Streams).await?;
    let streams = table
        .iter()
        .filter(|stream| !may_be_idle(stream, range) || active.binary_search(&stream.labels).is_ok());
    Ok(Arc::new(streams.cloned().collect()))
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
    sources: &Sources<'_>,
    task: &StreamsTask,
    blocks: RemainingBlocks<'_>,
    groups: VolumeGroups,
) -> Result<Vec<Labels>> {
    if blocks.blocks.is_empty() {
        return Ok(Vec::new());
    }

    let spec = VolumeSpec { groups, ..VolumeSpec::default() };
    let task = VolumesTask { streams: task.clone(), spec };
    let volumes = crate::volume::block_volumes(sources, &task, blocks, &Warnings::default()).await?;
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
    let dialect = frontend.limits.for_tenant(&tenant).behavior.dialect;
    let parsed =
        frontend.parse_selectors(&tenant, &policy, &selectors, dialect, EmptySelector::Allow).await?;
    Ok(parsed.map(|mut selectors| {
        if selectors.is_empty() {
            // A task without selectors would also match events.
            selectors.push(Selector::default());
        }
        StreamsTask { tenant, range, selectors: selectors.into(), removals: None }
    }))
}

/// Runs `attempt` with [`Frontend::with_snapshot`], under the tenant's query timeout.
async fn with_snapshot_and_timeout<'a, T, F>(
    frontend: &'a Frontend,
    task: &'a StreamsTask,
    attempt: impl FnMut(Sources<'a>) -> F,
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

/// Finds the matching streams in the ingesters and in the snapshot. Applies the rules of `sources`
/// instead of `task.removals`.
pub(crate) async fn find_streams_at(sources: &Sources<'_>, task: &StreamsTask) -> Result<MatchedStreams> {
    let (in_memory, table) = try_join(ingester_streams(sources, task), table_streams(sources, task)).await?;

    let mut reservation = sources.reservation();
    // Reserve twice the size of the streams, because the response is built from a copy of them.
    reservation.resize(2 * (streams_memory_bytes(&table) + streams_memory_bytes(&in_memory))).await?;
    Ok(MatchedStreams { table, in_memory, _reservation: reservation })
}

/// Finds the matching streams in the ingesters. Each stream comes from the replica with the most entries.
async fn ingester_streams(sources: &Sources<'_>, task: &StreamsTask) -> Result<Vec<StreamStats>> {
    let task = StreamsTask { removals: sources.rules.within(task.range).to_spec(), ..task.clone() };
    let responses = sources.replicas.list_streams(&task, sources.snapshot.version).await?;
    Ok(replicas::dedup_streams(responses.into_iter().map(|(_, response)| response.streams).collect()))
}

/// Finds the matching streams in the table, pruning blocks that cannot contain them. Applies the rules of `sources`
/// instead of `task.removals`.
pub(crate) async fn table_streams(sources: &Sources<'_>, task: &StreamsTask) -> Result<Arc<TableStreams>> {
    let mut reservation = sources.reservation();
    let mut all = Arc::new(Vec::new());
    for dates in batches::largest(&sources.snapshot, task.range) {
        reservation.resize(streams_memory_bytes(&all)).await?;
        let batch = sources.snapshot.load(dates).await?;
        let found = streams_in_blocks(sources, task, sources.remaining_blocks(&batch, task)).await?;
        all = if all.is_empty() {
            found
        } else {
            Arc::new(StreamStats::merge_all(all.iter().chain(&*found).cloned()))
        };
    }
    Ok(all)
}

/// Finds the matching streams in the `remaining` blocks, using the table cache. These are the candidate
/// blocks that delete requests and retention do not hide entirely.
async fn streams_in_blocks(
    sources: &Sources<'_>,
    task: &StreamsTask,
    remaining: RemainingBlocks<'_>,
) -> Result<Arc<TableStreams>> {
    let range = clamp_to_blocks(task.range, remaining.blocks.iter().copied());
    let key = TableKey::new(&task.tenant, range, &task.selectors, None, &remaining);
    if let Some(TableResult::Streams(table)) = sources.frontend.table_cache.get(&key) {
        return Ok(table);
    }

    let RemainingBlocks { blocks, removals, rules } = remaining;
    let task = StreamsTask { range, removals, ..task.clone() };
    let table = Arc::new(days::find_streams(sources, &task, blocks, &rules).await?);
    sources.frontend.table_cache.insert(key, TableResult::Streams(table.clone()));
    Ok(table)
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
    let spans = blocks.map(|block| TimeRange::inclusive(block.summary.min_ts, block.summary.max_ts));
    spans.reduce(|a, b| a.hull(&b)).map_or(TimeRange::new(0, 0), |all| range.intersect(&all))
}

#[cfg(test)]
mod tests;
