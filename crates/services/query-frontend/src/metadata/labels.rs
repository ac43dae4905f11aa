//! Label name and label value queries.
//!
//! The Delta log stores a summary of each block, which includes its label values, except for high-cardinality
//! labels. Day indexes have the rest, so most queries read no blocks.

use std::collections::HashSet;

use futures::future::try_join;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use skald_model::limits::MetadataPrecision;
use skald_model::{Labels, Result, Selector, Verdict, VolumeGroups, events};
use skald_rpc::frontend::MetadataRequest;
use skald_rpc::tasks::StreamsTask;
use skald_runtime::pool::MAX_INLINE_BYTES;
use skald_storage::table::BlockEntry;

use super::{
    active_groups, encloses, ingester_streams, streams_in_blocks, streams_task, whole_days,
    with_snapshot_and_timeout,
};
use crate::Frontend;
use crate::day_index::MAX_CONCURRENT_DAYS;
use crate::parse::Parsed;
use crate::removals::RemainingBlocks;
use crate::sources::Sources;

#[derive(Clone, Copy)]
pub(crate) enum LabelQuery<'a> {
    /// The names of all labels.
    Names,
    /// The values of the label with this name.
    Values(&'a str),
}

pub(crate) async fn labels(
    frontend: &Frontend,
    mut request: MetadataRequest,
    query: LabelQuery<'_>,
) -> Result<Vec<String>> {
    if frontend.limits.for_tenant(&request.tenant).behavior.metadata == MetadataPrecision::Coarse {
        // Loki's index has one file per day, and a label query covers every file that its range overlaps.
        request.range = whole_days(request.range);
    }

    let Parsed { value: task, memory: _memory } = streams_task(frontend, request).await?;
    with_snapshot_and_timeout(frontend, &task, |sources| run_at(sources, &task, query)).await
}

/// Runs the query against one table snapshot.
async fn run_at(sources: Sources<'_>, task: &StreamsTask, query: LabelQuery<'_>) -> Result<Vec<String>> {
    let mut reservation = sources.reservation();
    let stored = async {
        let days = stream::iter(sources.snapshot.dates(task.range))
            .map(|date| run_on_day(&sources, task, query, date).boxed());
        let mut days = days.buffer_unordered(MAX_CONCURRENT_DAYS);

        let mut results = HashSet::new();
        let mut bytes = 0;
        while let Some(found) = days.try_next().await? {
            for text in found {
                // The factor 2 allows for the unused capacity of the set.
                let text_bytes = 2 * size_of::<String>() + text.len();
                if results.insert(text) {
                    bytes += text_bytes;
                }
            }
            reservation.grow_to(bytes)?;
        }
        Ok(results)
    };
    let (in_memory, mut results) = try_join(ingester_streams(&sources, task), stored).await?;

    let mut unflushed = HashSet::new();
    for stream in &in_memory {
        query.add_labels(&stream.labels, &mut unflushed);
    }
    reservation.grow_to(reservation.bytes() + unflushed.iter().map(|text| text.len()).sum::<usize>())?;
    results.extend(unflushed.into_iter().map(String::from));

    let is_short = reservation.bytes() <= MAX_INLINE_BYTES;
    sources
        .frontend
        .pool
        .run_inline_if(is_short, &task.tenant, move |_| {
            let mut results = Vec::from_iter(results);
            results.sort_unstable();
            Ok(results)
        })
        .await
}

/// Returns the results in the blocks of one day, so that a query never holds the streams of its entire range.
async fn run_on_day(
    sources: &Sources<'_>,
    task: &StreamsTask,
    query: LabelQuery<'_>,
    date: i32,
) -> Result<Vec<String>> {
    let Sources { snapshot, rules, .. } = sources;
    let day = snapshot.load([date]).await?;
    let mut remaining = sources.remaining_blocks(&day, task);
    let mut results = HashSet::new();

    // Take the results from the summaries where possible, and keep the other blocks.
    remaining.blocks.retain(|block| {
        let can_use_summary =
            selects_all_streams(block, task) && remaining.rules.block_verdict(block) == Verdict::Keep;
        let is_answered = can_use_summary && query.try_add_summary(block, &mut results);
        !is_answered
    });

    if !task.selectors.iter().any(Selector::names_events) {
        remaining.blocks.retain(|block| query.may_add(block, &results));
    }

    // In a block that extends past both ends of the range, a stream may overlap the range without an entry in it.
    // Set such blocks aside to count their entries, unless deletes or retention would make the counts estimates.
    let enclosing: Vec<_> = remaining
        .blocks
        .extract_if(.., |block| encloses(block, task.range) && rules.block_verdict(block) == Verdict::Keep)
        .collect();
    let streams = streams_in_blocks(sources, task, remaining).await?;
    for stream in streams.iter() {
        query.add_labels(&stream.labels, &mut results);
    }

    // From the enclosing blocks, take only the labels that have entries within the range.
    let to_count = RemainingBlocks::new(enclosing.into_iter(), rules, task.range);
    let active = active_groups(sources, task, to_count, query.groups()).await?;
    for labels in &active {
        query.add_labels(labels, &mut results);
    }
    Ok(results.into_iter().map(String::from).collect())
}

/// Returns `true` if `task` selects every stream of logs in the block, over the block's entire time range.
///
/// Most blocks of a tenant with runs also have events. Their labels are copied from logs, so they need not keep the summary from
/// being used.
fn selects_all_streams(block: &BlockEntry, task: &StreamsTask) -> bool {
    let summary = &block.summary;
    let mut for_logs = task.selectors.iter().filter(|selector| !selector.names_events());
    task.range.covers(summary.min_ts, summary.max_ts)
        && for_logs.any(|selector| summary.matches_all(&selector.clone().with_events()))
}

impl LabelQuery<'_> {
    /// Adds the results for all streams of logs in a block from its summary. Returns `false` if the summary omits
    /// some of them.
    fn try_add_summary<'b>(self, block: &'b BlockEntry, results: &mut HashSet<&'b str>) -> bool {
        let labels = &block.summary.label_values;
        match self {
            Self::Names if labels.has_all_names() => {
                results.extend(labels.names().filter(|name| !events::is_reserved(name)));
            }
            Self::Names => return false,
            Self::Values(name) if events::is_reserved(name) => {}
            Self::Values(name) => match labels.values(name) {
                // The empty value represents streams without the label.
                Some(values) => results.extend(values.filter(|value| !["", events::MIXED].contains(value))),
                None => return false,
            },
        }
        true
    }

    /// Returns `false` if the summary of `block` shows that it has only what is already in `results`.
    fn may_add(self, block: &BlockEntry, results: &HashSet<&str>) -> bool {
        let mut listed = HashSet::new();
        !self.try_add_summary(block, &mut listed) || !listed.is_subset(results)
    }

    /// Returns the coarsest grouping of streams that keeps the result.
    fn groups(self) -> VolumeGroups {
        match self {
            Self::Names => VolumeGroups::Names(Vec::new()),
            Self::Values(name) => VolumeGroups::Labels(vec![name.to_owned()]),
        }
    }

    fn add_labels<'s>(self, labels: &'s Labels, results: &mut HashSet<&'s str>) {
        match self {
            Self::Names => results.extend(labels.iter().map(|(name, _)| name)),
            Self::Values(name) => results.extend(labels.get(name)),
        }
    }
}
