//! Aggregates the rollups in a day index.
//!
//! A block is resolved only if its counts are exact: no earlier block can have one of its entries, no rule removes
//! an entry of a matching stream, and its rollup has the resolution and the labels that the query needs.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use skald_logql::metric::{MetricQuery, RangeLeaf, Steps};
use skald_model::{Cancellation, QueryBounds, QueryStats, Result, Step, Timestamp, Verdict};
use skald_removal::EntrySource;
use skald_rpc::tasks::MetricResult;
use skald_storage::block::{FetchedBytes, Rollup};
use skald_storage::day_index::{
    BlockCounts, CountTable, DayIndex, IndexedStream, StreamChunk, StreamTable, is_indexable,
};
use skald_storage::table::BlockEntry;
use xxhash_rust::xxh3::Xxh3;

use super::{CoveredBlock, Evaluation, Input, Operator, Resolved, hash_key};
use crate::log_query::arrival;

/// Computes the partial aggregates of a query that only counts lines or bytes.
pub(crate) struct Count {
    text: Arc<str>,
    leaves: Vec<Arc<RangeLeaf>>,
    steps: Steps,
    bounds: QueryBounds,
    /// For each block by path, the earlier blocks that may share entries with it.
    earlier: HashMap<String, Vec<Arc<BlockEntry>>>,
}

/// Which classes of a block a range aggregation counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Classes {
    None,
    Matching,
    All,
}

impl Count {
    /// Returns `None` if `query` reads lines. `blocks` are all of its blocks in the days to aggregate.
    pub(crate) fn new(
        query: &MetricQuery,
        text: &Arc<str>,
        steps: Steps,
        bounds: QueryBounds,
        blocks: &[&Arc<BlockEntry>],
    ) -> Option<Self> {
        let leaves = query.leaves();
        if !leaves.iter().all(|leaf| leaf.predicate.is_trivial() && leaf.is_line_independent()) {
            return None;
        }
        Some(Self {
            text: text.clone(),
            leaves: leaves.to_vec(),
            steps,
            bounds,
            earlier: earlier_overlaps(blocks),
        })
    }

    /// Returns `true` if only the streams of `block` can tell whether its rollup serves the query.
    fn needs_streams(&self, input: &Input, block: &BlockEntry) -> bool {
        input.rules.block_verdict(block) != Verdict::Keep
            || self.leaves.iter().any(|leaf| !block.summary.lists_labels(&leaf.selector))
    }
}

/// Finds the earlier blocks that overlap each compacted block in time, and that another compaction wrote.
fn earlier_overlaps(blocks: &[&Arc<BlockEntry>]) -> HashMap<String, Vec<Arc<BlockEntry>>> {
    let mut by_start = blocks.to_vec();
    by_start.sort_by_key(|block| block.summary.min_ts);

    let mut overlaps: HashMap<String, Vec<_>> = HashMap::new();
    let mut active: Vec<&Arc<BlockEntry>> = Vec::new();
    for block in by_start {
        active.retain(|other| other.overlaps(block));
        for other in &active {
            let is_same_compaction = block.origin.run != 0
                && block.origin.run == other.origin.run
                && block.origin.part != other.origin.part;
            let [earlier, later] =
                if arrival(block) < arrival(other) { [block, other] } else { [other, block] };
            if !is_same_compaction && is_indexable(later) {
                overlaps.entry(later.path.clone()).or_default().push(Arc::clone(earlier));
            }
        }
        active.push(block);
    }
    overlaps
}

impl Operator for Count {
    type Output = MetricResult;

    fn applies_to(&self, block: &BlockEntry) -> bool {
        self.leaves.iter().all(|leaf| {
            let granularity = leaf.window_granularity(self.steps, block.summary.min_ts, block.summary.max_ts);
            granularity.is_none_or(|nanos| nanos % Rollup::unit(leaf.needs_line_length()) == 0)
        })
    }

    fn admits(&self, index: &DayIndex, block: &CoveredBlock) -> bool {
        let Some(earlier) = self.earlier.get(&block.entry.path) else { return true };
        index.is_disjoint(block.ordinal) && earlier.iter().all(|other| index.ordinal(&other.path).is_some())
    }

    fn ranges(&self, input: &Input) -> Vec<Range<u64>> {
        let mut ranges = Vec::new();
        if input.is_dense() {
            ranges.extend(input.index.counts_range());
            if input.blocks.iter().any(|block| self.needs_streams(input, &block.entry)) {
                ranges.extend(input.index.streams_range());
            }
        }
        ranges
    }

    fn cache_key(&self, _: &Input) -> Option<Xxh3> {
        Some(hash_key(("counts", &self.text, self.steps)))
    }

    fn evaluate(
        &self,
        input: &Input,
        fetched: &FetchedBytes,
        cancellation: &Cancellation,
    ) -> Evaluation<MetricResult> {
        let Some(counts) = input.index.counts(fetched)? else { return Ok(Resolved::default()) };
        let streams = input.index.streams(fetched)?;
        let selections: Vec<_> =
            self.leaves.iter().map(|leaf| LeafSelection::new(leaf, input, streams.as_ref())).collect();

        // A querier evaluates all range aggregations of a block, so the index must serve all of them or none.
        let mut ordinals = Vec::new();
        let mut served = Vec::new();
        for block in &input.blocks {
            cancellation.check()?;
            let Some(rollup) = counts.block(block.ordinal, &block.entry)? else { continue };
            let chunks =
                streams.as_ref().map(|streams| streams.chunks(block.ordinal, &block.entry)).transpose()?;
            let classes = selections
                .iter()
                .map(|selection| selection.classes(&block.entry, &rollup, chunks.as_deref()));
            if let Some(classes) = classes.collect() {
                ordinals.push(block.ordinal);
                served.push(ServedBlock { entry: &block.entry, rollup, classes });
            }
        }

        let mut stats = QueryStats { blocks: served.len() as u64, ..QueryStats::default() };
        let mut partials = Vec::new();
        for leaf in 0..self.leaves.len() {
            cancellation.check()?;
            partials.push(self.aggregate(leaf, &counts, &served, &mut stats, cancellation)?);
        }
        stats.post_filter_lines = stats.block_lines;
        stats.explain.step(Step::DayIndex).rows = stats.block_lines;

        let partials = MetricResult::pack(&partials);
        Ok(Resolved {
            ordinals,
            output_bytes: size_of::<MetricResult>() + partials.len(),
            output: MetricResult { partials, stats },
        })
    }
}

struct ServedBlock<'a> {
    entry: &'a BlockEntry,
    rollup: BlockCounts<'a>,
    /// By range aggregation.
    classes: Vec<Classes>,
}

impl Count {
    /// Returns the encoded partial aggregate of one range aggregation; empty if no class matches.
    fn aggregate(
        &self,
        leaf_index: usize,
        counts: &CountTable,
        blocks: &[ServedBlock<'_>],
        stats: &mut QueryStats,
        cancellation: &Cancellation,
    ) -> Result<Vec<u8>> {
        let leaf = &self.leaves[leaf_index];
        let range = leaf.time_range(self.steps);
        let matches: Vec<bool> =
            counts.classes().iter().map(|class| leaf.selector.matches(class.labels.as_ref())).collect();

        let mut sums_by_class: Vec<Vec<(Timestamp, u64)>> = vec![Vec::new(); matches.len()];
        for ServedBlock { entry, rollup, classes } in blocks {
            let summary = &entry.summary;
            if classes[leaf_index] == Classes::None || !range.overlaps(summary.min_ts, summary.max_ts) {
                continue;
            }

            // If no window edge falls within the block, the edges need not be aligned, and the end of a minute may
            // lie in another window than its entries.
            let is_undivided = leaf.window_granularity(self.steps, summary.min_ts, summary.max_ts).is_none();
            for class in rollup
                .classes
                .iter()
                .filter(|class| classes[leaf_index] == Classes::All || matches[class.class])
            {
                let sums = class.sums(leaf.needs_line_length());
                if is_undivided {
                    let total =
                        if leaf.needs_line_length() { sums.map(|(_, sum)| sum).sum() } else { class.rows };
                    sums_by_class[class.class].push((summary.min_ts, total));
                } else {
                    sums_by_class[class.class].extend(sums);
                }
                stats.streams += class.streams;
                stats.block_lines += class.rows;
            }
        }
        if sums_by_class.iter().all(Vec::is_empty) {
            return Ok(Vec::new());
        }

        let mut observer = leaf.observer(self.steps)?;
        observer.set_bounds(self.bounds, cancellation);
        for (class, mut sums) in counts.classes().iter().zip(sums_by_class) {
            sums.sort_by_key(|(timestamp, _)| *timestamp);
            observer.observe_sums(&class.labels, class.metadata.as_ref(), sums.into_iter())?;
        }
        Ok(observer.finish().encode())
    }
}

/// The streams of an index that one range aggregation selects.
struct LeafSelection<'a> {
    leaf: &'a RangeLeaf,
    input: &'a Input,
    /// Empty if the streams were not read.
    streams: &'a [IndexedStream],
    is_selected: Vec<bool>,
}

impl<'a> LeafSelection<'a> {
    fn new(leaf: &'a RangeLeaf, input: &'a Input, streams: Option<&'a StreamTable>) -> Self {
        let streams = streams.map_or(&[][..], StreamTable::streams);
        let is_selected =
            streams.iter().map(|stream| leaf.selector.matches(stream.labels.as_ref())).collect();
        Self { leaf, input, streams, is_selected }
    }

    /// Returns the classes to count, or `None` if the rollup cannot serve the aggregation.
    fn classes(
        &self,
        block: &BlockEntry,
        rollup: &BlockCounts<'_>,
        chunks: Option<&[StreamChunk]>,
    ) -> Option<Classes> {
        let selector = &self.leaf.selector;
        if chunks.is_some_and(|chunks| !chunks.iter().any(|chunk| self.is_selected[chunk.stream])) {
            return Some(Classes::None);
        }

        let is_intact = self.input.rules.block_verdict(block) == Verdict::Keep
            || chunks.is_some_and(|chunks| !chunks.iter().any(|chunk| self.loses_entries(block, chunk)));
        if !is_intact || rollup.excluded_names.iter().any(|name| self.leaf.labels().includes(name)) {
            return None;
        }

        if !rollup.excluded_names.iter().any(|name| selector.reads(name)) {
            return Some(Classes::Matching);
        }
        let selects_all = match chunks {
            Some(chunks) => chunks.iter().all(|chunk| self.is_selected[chunk.stream]),
            None => block.summary.matches_all(selector),
        };
        selects_all.then_some(Classes::All)
    }

    /// Returns `true` if the stream is selected, and a rule may remove some of its entries.
    fn loses_entries(&self, block: &BlockEntry, chunk: &StreamChunk) -> bool {
        if !self.is_selected[chunk.stream] {
            return false;
        }
        let labels = self.streams[chunk.stream].labels.as_ref();
        let verdict = self.input.rules.stream_verdict(
            &EntrySource::from(&block.origin),
            labels,
            chunk.totals.min_ts,
            chunk.totals.max_ts,
        );
        !matches!(verdict, Verdict::Keep)
    }
}
