//! Incremental stream lookup: caches the streams of each day, so that only new blocks are queried.
//!
//! On a cache miss, a *day index* may save opening the blocks. It is one object, written by the compactor,
//! that lists the streams of a day's compacted blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::FutureExt as _;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use skald_cluster::View;
use skald_model::{Error, RemovalSpec, Result, Selector, TimeRange};
use skald_rpc::Querier;
use skald_rpc::tasks::{StreamStats, StreamsTask};
use skald_storage::block::{StreamIndex, StreamInfo};
use skald_storage::day_index::{DayIndexName, DayIndexes, is_indexed};
use skald_storage::table::{BlockEntry, Snapshot};

use super::{fan_out_to_queriers, streams_memory_bytes};
use crate::Frontend;
use crate::removals::RemainingBlocks;
use crate::table_cache::{TableKey, TableResult};

/// Maximum number of days looked up concurrently.
const DAY_CONCURRENCY: usize = 8;

/// The matching streams of a set of blocks from one day.
pub(crate) struct DayStreams {
    /// The blocks that `streams` was computed from. Each is identified by its path and by the version of the
    /// tenant's list of delete requests that the compactor last applied to it.
    blocks: BTreeSet<(String, u64)>,
    /// Sorted by labels.
    streams: Vec<StreamStats>,
}

impl DayStreams {
    /// Returns the approximate memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        streams_memory_bytes(&self.streams)
            + self.blocks.iter().map(|(path, _)| path.len() + 64).sum::<usize>()
    }
}

/// The days whose blocks a request covers completely, with those blocks. A day index can serve these days.
pub(super) struct CoveredDays<'a>(BTreeMap<i32, &'a [Arc<BlockEntry>]>);

impl<'a> CoveredDays<'a> {
    /// Finds the days of the `remaining` blocks that `range` covers and that no delete request or retention
    /// rule affects.
    pub(super) fn new(snapshot: &'a Snapshot, remaining: &RemainingBlocks<'_>, range: TimeRange) -> Self {
        if remaining.removals.is_some() {
            return Self(BTreeMap::new());
        }
        // `pruned_days` are the days in which a delete request or retention hides an entire block. A day
        // index would still list that block's streams, so it cannot serve those days.
        let dates: BTreeSet<i32> = remaining.blocks.iter().map(|b| b.date).collect();
        let days =
            dates.difference(&remaining.pruned_days).map(|date| (*date, snapshot.blocks_for_date(*date)));
        let covers = |b: &Arc<BlockEntry>| range.covers(b.summary.min_ts, b.summary.max_ts);
        Self(days.filter(|(_, blocks)| blocks.iter().all(covers)).collect())
    }
}

/// Finds the matching streams in `blocks`, deduplicated and sorted by labels.
pub(super) async fn find_streams(
    frontend: &Frontend,
    task: &StreamsTask,
    view: &View,
    blocks: Vec<&Arc<BlockEntry>>,
    covered_days: &CoveredDays<'_>,
) -> Result<Vec<StreamStats>> {
    // If the range covers a block, that block's result is independent of the range and can be cached per day.
    let covers = |b: &&Arc<BlockEntry>| task.range.covers(b.summary.min_ts, b.summary.max_ts);
    let (covered, partial): (Vec<_>, Vec<_>) = blocks.into_iter().partition(covers);
    let mut days: BTreeMap<i32, Vec<&Arc<BlockEntry>>> = BTreeMap::new();
    for block in covered {
        days.entry(block.date).or_default().push(block);
    }
    let lookups = days.into_iter().map(|(date, blocks)| {
        streams_for_day(frontend, task, view, date, covered_days.0.get(&date).copied(), blocks).boxed()
    });
    let lookups: Vec<_> = lookups.collect();
    let day_streams: Vec<_> = stream::iter(lookups).buffered(DAY_CONCURRENCY).try_collect().await?;
    let partial_streams = query_streams(frontend, task, view, partial).await?;
    Ok(match &day_streams[..] {
        [day] if partial_streams.is_empty() => day.streams.clone(),
        days => StreamStats::merge_all(
            days.iter().flat_map(|day| day.streams.iter().cloned()).chain(partial_streams),
        ),
    })
}

/// Finds the matching streams in the `blocks` of one day, querying only blocks that are not in the cached
/// result. On a cache miss, starts from the day index if `covered_day` is set and the index exists.
async fn streams_for_day(
    frontend: &Frontend,
    task: &StreamsTask,
    view: &View,
    date: i32,
    covered_day: Option<&[Arc<BlockEntry>]>,
    mut blocks: Vec<&Arc<BlockEntry>>,
) -> Result<Arc<DayStreams>> {
    // Cutoffs advance with the clock, so a key that contains them is never used twice. Leave them out if they
    // precede the day.
    let affects_day = |spec: &Arc<RemovalSpec>| {
        let cutoff = spec.cutoffs.iter().map(|rule| rule.cutoff).fold(spec.cutoff, i64::max);
        !spec.deletes.is_empty() || blocks.iter().any(|block| block.summary.min_ts < cutoff)
    };
    let removals = task.removals.clone().filter(affects_day);
    let task = StreamsTask { range: TimeRange::ALL, removals, ..task.clone() };
    let key = TableKey::for_day(&task, date);
    let block_keys: BTreeSet<_> =
        blocks.iter().map(|b| (b.path.clone(), b.origin.delete_generation)).collect();
    let cached = match frontend.table_cache.get(&key) {
        Some(TableResult::Day(cached)) if cached.blocks.is_subset(&block_keys) => Some(cached),
        _ => None,
    };
    if let Some(cached) = &cached {
        blocks.retain(|b| !cached.blocks.contains(&(b.path.clone(), b.origin.delete_generation)));
        if blocks.is_empty() {
            return Ok(cached.clone());
        }
    }
    let mut base: Vec<StreamStats> =
        cached.iter().flat_map(|cached| cached.streams.iter().cloned()).collect();
    if let Some(name) = covered_day.filter(|_| cached.is_none()).and_then(DayIndexName::for_blocks)
        && let Some(index) = DayIndexes::new(&frontend.catalog, &task.tenant).read(&name).await?
    {
        let selectors = task.selectors.clone();
        let select = move |_: &_| select_streams(&index, &selectors);
        (base, _) = frontend.pool.run_for(&task.tenant, select).await?;
        // The index covers only the compacted blocks, so the queriers must still read the others.
        blocks.retain(|block| !is_indexed(block));
    }
    let new = query_streams(frontend, &task, view, blocks).await?;
    let streams = if new.is_empty() { base } else { StreamStats::merge_all(base.into_iter().chain(new)) };
    let day = Arc::new(DayStreams { blocks: block_keys, streams });
    frontend.table_cache.insert(key, TableResult::Day(day.clone()));
    Ok(day)
}

/// Returns the streams in `index` that match any selector, sorted by labels. An empty list matches all
/// streams.
fn select_streams(index: &StreamIndex, selectors: &[Selector]) -> Result<Vec<StreamStats>> {
    let corrupt = |e: skald_storage::block::Error| Error::internal(format!("corrupt day index: {e}"));
    let positions = index.select_any(selectors, TimeRange::ALL).map_err(corrupt)?;
    let stream = |position| {
        let StreamInfo { id, labels, min_ts, max_ts, bytes, digest, rows, .. } = index.get(position)?;
        let entries = u64::from(rows.end - rows.start);
        Ok(StreamStats { id, labels, min_ts, max_ts, entries, bytes, digest })
    };
    positions.into_iter().map(stream).collect::<std::result::Result<_, _>>().map_err(corrupt)
}

/// Asks the queriers for the matching streams in `blocks`. A stream may occur once per querier.
async fn query_streams(
    frontend: &Frontend,
    task: &StreamsTask,
    view: &View,
    blocks: Vec<&Arc<BlockEntry>>,
) -> Result<Vec<StreamStats>> {
    let send = |querier: Arc<dyn Querier>, blocks| {
        let task = task.clone();
        async move { querier.streams(task, blocks).await }
    };
    let responses = fan_out_to_queriers(frontend, view, &task.tenant, blocks, send).await?;
    Ok(responses.into_iter().flatten().collect())
}
