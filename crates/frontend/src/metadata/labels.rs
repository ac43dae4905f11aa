//! Label name and label value queries.
//!
//! The Delta log stores a *summary* of each block, which includes its label values, except for
//! high-cardinality labels. Most queries therefore read no blocks, however long their time range is.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::try_join;
use skald_model::time::DAY;
use skald_model::{Result, TimeRange, Verdict};
use skald_removal::RemovalRules;
use skald_rpc::frontend::MetadataRequest;
use skald_rpc::tasks::{StreamStats, StreamsTask};
use skald_storage::table::{BlockEntry, Snapshot};

use super::{ingester_streams, streams_in_blocks, streams_task, with_snapshot_and_timeout};
use crate::Frontend;
use crate::removals::RemainingBlocks;
use crate::replicas::Replicas;

#[derive(Clone, Copy)]
enum LabelQuery<'a> {
    /// The names of all labels.
    Names,
    /// The values of the label with this name.
    Values(&'a str),
}

pub(crate) async fn label_names(frontend: &Frontend, request: MetadataRequest) -> Result<Vec<String>> {
    run(frontend, request, LabelQuery::Names).await
}

pub(crate) async fn label_values(
    frontend: &Frontend,
    request: MetadataRequest,
    name: &str,
) -> Result<Vec<String>> {
    run(frontend, request, LabelQuery::Values(name)).await
}

async fn run(frontend: &Frontend, request: MetadataRequest, query: LabelQuery<'_>) -> Result<Vec<String>> {
    let (task, _reservation) = streams_task(frontend, extend_to_whole_days(request)).await?;
    let attempt = |replicas, snapshot, rules| run_at(frontend, &task, query, replicas, snapshot, rules);
    with_snapshot_and_timeout(frontend, &task, attempt).await
}

/// Extends the time range to day boundaries. As in Loki, whose index has one file per day, label queries
/// cover every day that the range overlaps. Series queries use the exact range.
fn extend_to_whole_days(mut request: MetadataRequest) -> MetadataRequest {
    let TimeRange { start, end } = request.range;
    if start <= end {
        let next_day = end.saturating_sub(1).div_euclid(DAY).saturating_add(1);
        request.range =
            TimeRange::new(start.div_euclid(DAY).saturating_mul(DAY), next_day.saturating_mul(DAY));
    }
    request
}

/// Runs the query against one table snapshot.
async fn run_at(
    frontend: &Frontend,
    task: &StreamsTask,
    query: LabelQuery<'_>,
    replicas: Arc<Replicas>,
    snapshot: Arc<Snapshot>,
    rules: RemovalRules,
) -> Result<Vec<String>> {
    let mut remaining =
        RemainingBlocks::new(snapshot.select(task.range, &task.selectors), &rules, task.range);
    let mut results = BTreeSet::new();
    let rules_in_range = rules.within(task.range);
    // Keep only the blocks whose summary cannot provide the result.
    remaining.blocks.retain(|block| {
        let can_use_summary =
            selects_all_streams(block, task) && rules_in_range.block_verdict(block) == Verdict::Keep;
        !can_use_summary || !query.try_add_summary(block, &mut results)
    });
    let table = streams_in_blocks(frontend, task, replicas.view(), &snapshot, remaining);
    let (in_memory, table) = try_join(ingester_streams(task, &replicas, &snapshot, &rules), table).await?;
    for stream in table.streams().iter().chain(&in_memory) {
        query.add_stream(stream, &mut results);
    }
    Ok(results.into_iter().map(String::from).collect())
}

/// Returns `true` if `task` selects every stream of the block, over the block's entire time range.
fn selects_all_streams(block: &BlockEntry, task: &StreamsTask) -> bool {
    let summary = &block.summary;
    task.range.covers(summary.min_ts, summary.max_ts)
        && (task.selectors.is_empty() || task.selectors.iter().any(|s| summary.matches_all(s)))
}

impl LabelQuery<'_> {
    /// Adds the results for all streams of a block from its summary. Returns `false` if the summary omits the
    /// label's values.
    fn try_add_summary<'b>(self, block: &'b BlockEntry, results: &mut BTreeSet<&'b str>) -> bool {
        let labels = &block.summary.label_values;
        match self {
            Self::Names => results.extend(labels.keys().map(String::as_str)),
            Self::Values(name) => match labels.get(name) {
                // The empty value represents streams without the label.
                Some(Some(values)) => {
                    results.extend(values.iter().map(String::as_str).filter(|v| !v.is_empty()))
                }
                Some(None) => return false,
                None => {}
            },
        }
        true
    }

    fn add_stream<'s>(self, stream: &'s StreamStats, results: &mut BTreeSet<&'s str>) {
        match self {
            Self::Names => results.extend(stream.labels.iter().map(|(name, _)| name)),
            Self::Values(name) => results.extend(stream.labels.get(name)),
        }
    }
}
