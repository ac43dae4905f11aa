//! Incremental stream lookup: caches the streams of each day, so that only new blocks are queried.
//!
//! On a cache miss, [day indexes](crate::day_index) save opening most of the blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::FutureExt as _;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use skald_model::{QueryStats, RemovalSpec, Result, TimeRange};
use skald_removal::RemovalRules;
use skald_rpc::tasks::{StreamStats, StreamsTask};
use skald_storage::table::BlockEntry;

use super::streams_memory_bytes;
use crate::day_index::{self, ListStreams, MAX_CONCURRENT_DAYS};
use crate::sources::Sources;
use crate::table_cache::{TableKey, TableResult};

/// The approximate memory of a [`BlockVersion`] in a set, without its path.
const BLOCK_OVERHEAD_BYTES: usize = 64;
/// The collected streams are deduplicated whenever their number has grown by this factor.
const MERGE_GROWTH_FACTOR: usize = 3;

/// The matching streams of a set of blocks from one day.
pub(crate) struct DayStreams {
    /// The blocks that `streams` was computed from.
    blocks: BTreeSet<BlockVersion>,
    /// Sorted by labels.
    streams: Vec<StreamStats>,
}

impl DayStreams {
    /// Returns the approximate memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        streams_memory_bytes(&self.streams)
            + self.blocks.iter().map(|block| block.path.len() + BLOCK_OVERHEAD_BYTES).sum::<usize>()
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BlockVersion {
    path: String,
    /// The generation of the delete requests that the compactor last applied to the block.
    delete_generation: u64,
}

impl BlockVersion {
    fn new(block: &BlockEntry) -> Self {
        Self { path: block.path.clone(), delete_generation: block.origin.delete_generation }
    }
}

/// Finds the matching streams in `blocks`, deduplicated and sorted by labels.
pub(super) async fn find_streams(
    sources: &Sources<'_>,
    task: &StreamsTask,
    blocks: Vec<&Arc<BlockEntry>>,
    rules: &RemovalRules,
) -> Result<Vec<StreamStats>> {
    // If the range covers a block, that block's result is independent of the range and can be cached per day.
    let mut days: BTreeMap<i32, Vec<&Arc<BlockEntry>>> = BTreeMap::new();
    let mut partial = Vec::new();
    for block in blocks {
        if task.range.covers(block.summary.min_ts, block.summary.max_ts) {
            days.entry(block.date).or_default().push(block);
        } else {
            partial.push(block);
        }
    }

    let lookups: Vec<_> = days
        .into_iter()
        .map(|(date, blocks)| streams_for_day(sources, task, date, rules, blocks).boxed())
        .collect();
    let mut lookups = stream::iter(lookups).buffer_unordered(MAX_CONCURRENT_DAYS);

    let mut reservation = sources.reservation();
    let mut streams = Vec::new();
    // The length of `streams` when it was last known to be sorted and free of duplicates.
    let mut merged_count = 0;
    while let Some(day) = lookups.try_next().await? {
        streams.extend_from_slice(&day.streams);
        // Most streams recur every day. Merging at growing intervals bounds both the duplicates and the work.
        if streams.len() > MERGE_GROWTH_FACTOR * merged_count {
            // The streams of the first day are already merged.
            if merged_count > 0 {
                streams = StreamStats::merge_all(streams);
            }
            merged_count = streams.len();
            reservation.grow_to(streams_memory_bytes(&streams))?;
        }
    }

    streams.extend(query_streams(sources, task, rules, partial).await?);
    Ok(if streams.len() == merged_count { streams } else { StreamStats::merge_all(streams) })
}

/// Finds the matching streams in the `blocks` of one day, querying only blocks that are not in the cached
/// result.
async fn streams_for_day(
    sources: &Sources<'_>,
    task: &StreamsTask,
    date: i32,
    rules: &RemovalRules,
    mut blocks: Vec<&Arc<BlockEntry>>,
) -> Result<Arc<DayStreams>> {
    // Retention cutoffs advance with the clock, so a cache key that contains them is never used twice. Leave the
    // removal rules out if they cannot affect these blocks.
    let removals = task.removals.clone().filter(|spec| may_affect(spec, &blocks));
    let task = StreamsTask { range: TimeRange::ALL, removals, ..task.clone() };

    let key = TableKey::for_day(&task, date);
    let block_keys: BTreeSet<_> = blocks.iter().map(|block| BlockVersion::new(block)).collect();
    let cached = match sources.frontend.table_cache.get(&key) {
        Some(TableResult::Day(cached)) if cached.blocks.is_subset(&block_keys) => Some(cached),
        _ => None,
    };
    if let Some(cached) = &cached {
        blocks.retain(|block| !cached.blocks.contains(&BlockVersion::new(block)));
        if blocks.is_empty() {
            return Ok(cached.clone());
        }
    }

    let base: Vec<StreamStats> = cached.iter().flat_map(|cached| cached.streams.iter().cloned()).collect();
    let new = query_streams(sources, &task, rules, blocks).await?;
    let streams = if new.is_empty() { base } else { StreamStats::merge_all(base.into_iter().chain(new)) };

    let day = Arc::new(DayStreams { blocks: block_keys, streams });
    sources.frontend.table_cache.insert(key, TableResult::Day(day.clone()));
    Ok(day)
}

/// Returns `true` if `spec` has a delete request, or if its retention may expire entries of `blocks`.
fn may_affect(spec: &RemovalSpec, blocks: &[&Arc<BlockEntry>]) -> bool {
    let latest_cutoff = spec.cutoffs.iter().map(|rule| rule.cutoff).fold(spec.cutoff, i64::max);
    !spec.deletes.is_empty() || blocks.iter().any(|block| block.summary.min_ts < latest_cutoff)
}

/// Asks the day indexes and then the queriers for the matching streams in `blocks`. A stream may occur repeatedly.
async fn query_streams(
    sources: &Sources<'_>,
    task: &StreamsTask,
    rules: &RemovalRules,
    blocks: Vec<&Arc<BlockEntry>>,
) -> Result<Vec<StreamStats>> {
    let operator = ListStreams(task.clone());
    let indexed = day_index::apply(sources, operator, blocks, rules, &mut QueryStats::default()).await?;

    let responses = sources
        .fan_out_to_queriers(indexed.remaining, |querier, blocks| {
            let task = task.clone();
            async move { querier.streams(task, blocks).await }
        })
        .await?;

    let from_indexes = indexed.results.iter().flat_map(|result| &result.output).cloned();
    Ok(responses.into_iter().flatten().chain(from_indexes).collect())
}
