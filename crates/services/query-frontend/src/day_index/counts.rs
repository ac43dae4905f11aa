//! Answers metric queries that only count lines or bytes from the precomputed counts in a day index.
//!
//! For each leaf of the query, the counts come from the classes of a block's rollup, or from the totals of its
//! [chunks](skald_model::volume) in the index's stream table.
//!
//! A block is *resolved*, and need not be read, only if its counts are exact. No block that arrived earlier may
//! duplicate one of its entries, and its classes or chunks must be a [`Source`] for every leaf.

mod source;

use std::ops::Range;
use std::sync::Arc;

use skald_logql::metric::{MetricQuery, RangeLeaf, Steps};
use skald_model::{Cancellation, LabelsRef, QueryBounds, QueryStats, Result, Step, Timestamp, Verdict};
use skald_rpc::tasks::MetricResult;
use skald_storage::block::{FetchedBytes, Rollup};
use skald_storage::day_index::{BlockCounts, ClassCounts, DayIndex, StreamChunk, is_indexable};
use skald_storage::table::BlockEntry;
use xxhash_rust::xxh3::Xxh3;

use self::source::{Sections, Source, SourcePlanner, delete_scans};
use super::{CoveredBlock, Evaluation, Input, Operator, Resolved, hash_key};
use crate::overlaps::{EarlierBlocks, earlier_overlaps};

/// Computes the partial aggregates of a query that only counts lines or bytes.
#[derive(Clone)]
pub(crate) struct Count {
    text: Arc<str>,
    leaves: Vec<Arc<RangeLeaf>>,
    steps: Steps,
    bounds: QueryBounds,
    earlier: Arc<EarlierBlocks>,
    pass: Pass,
}

/// The stream table is far larger than the rollups, and is often needed only because a rollup turns out to omit a
/// label. It is therefore read in a second pass, for the blocks that the rollups did not resolve.
#[derive(Clone, Copy, Hash)]
enum Pass {
    /// Reads the rollups, and the stream table only if [`Count::needs_streams`] shows in advance that it is needed.
    Rollups,
    /// Reads the rollups and the stream table. Does nothing if the first pass already read both.
    Streams,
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
            earlier: Arc::new(earlier_overlaps(blocks, is_indexable)),
            pass: Pass::Rollups,
        })
    }

    /// Returns the operators to apply in order, each to the blocks that remain.
    pub(crate) fn into_passes(self) -> [Self; 2] {
        [self.clone(), Self { pass: Pass::Streams, ..self }]
    }

    /// Returns `true` if the rollup of `block` may not serve the query without the block's streams.
    fn needs_streams(&self, input: &Input, block: &BlockEntry) -> bool {
        input.rules.block_verdict(block) != Verdict::Keep
            || self.leaves.iter().any(|leaf| !block.summary.lists_labels(&leaf.selector))
    }
}

impl Operator for Count {
    type Output = MetricResult;

    /// Returns `true` if every window edge within the block is aligned to the time resolution of rollups.
    fn applies_to(&self, block: &BlockEntry) -> bool {
        self.leaves.iter().all(|leaf| {
            let granularity = leaf.window_granularity(self.steps, block.summary.min_ts, block.summary.max_ts);
            granularity.is_none_or(|nanos| nanos % Rollup::unit(leaf.needs_line_length()) == 0)
        })
    }

    /// Admits a block that overlaps earlier ones only if the index covers those too and rules out shared entries.
    fn admits(&self, index: &DayIndex, block: &CoveredBlock) -> bool {
        let Some(earlier) = self.earlier.get(&block.entry.path) else { return true };
        index.is_disjoint(block.ordinal) && earlier.iter().all(|other| index.ordinal(&other.path).is_some())
    }

    fn ranges(&self, input: &Input) -> Vec<Range<u64>> {
        if !input.is_dense() {
            return Vec::new();
        }

        let needs_streams = input.blocks.iter().any(|block| self.needs_streams(input, &block.entry));
        let streams = match (self.pass, input.index.streams_range()) {
            (Pass::Rollups, streams) if needs_streams => streams,
            (Pass::Rollups, _) => None,
            (Pass::Streams, Some(streams)) if !needs_streams => Some(streams),
            (Pass::Streams, _) => return Vec::new(),
        };

        let mut ranges: Vec<_> = input.index.counts_range().into_iter().chain(streams).collect();
        ranges.extend(delete_scans(input).values().flat_map(|scan| scan.search_ranges(&input.index)));
        ranges
    }

    fn cache_key(&self, _: &Input) -> Option<Xxh3> {
        Some(hash_key(("counts", &self.text, self.steps, self.pass)))
    }

    fn evaluate(
        &self,
        input: &Input,
        fetched: &FetchedBytes,
        cancellation: &Cancellation,
    ) -> Evaluation<MetricResult> {
        let Some(sections) = Sections::decode(input, fetched, cancellation)? else {
            return Ok(Resolved::default());
        };
        let planners: Vec<_> =
            self.leaves.iter().map(|leaf| SourcePlanner::new(leaf, self.steps, input, &sections)).collect();

        // A querier evaluates all range aggregations of a block, so the index must serve all of them or none.
        let mut ordinals = Vec::new();
        let mut served = Vec::new();
        for (position, block) in input.blocks.iter().enumerate() {
            cancellation.check()?;
            let Some(rollup) = sections.counts.block(block.ordinal, &block.entry)? else { continue };
            let chunks = sections.chunks(block)?;
            let sources = planners.iter().map(|planner| planner.plan(position, &rollup, chunks.as_deref()));
            if let Some(sources) = sources.collect() {
                ordinals.push(block.ordinal);
                served.push(ServedBlock { entry: &block.entry, rollup, sources });
            }
        }

        let mut stats = QueryStats { blocks: served.len() as u64, ..QueryStats::default() };
        let mut partials = Vec::new();
        for leaf in 0..self.leaves.len() {
            cancellation.check()?;
            partials.push(self.aggregate(leaf, &sections, &served, &mut stats, cancellation)?);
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

/// Numbers of rows or bytes, each with a timestamp that is in the same windows as those rows.
type Sums = Vec<(Timestamp, u64)>;

struct ServedBlock<'a> {
    entry: &'a BlockEntry,
    rollup: BlockCounts<'a>,
    /// One source for each leaf.
    sources: Vec<Source>,
}

impl Count {
    /// Returns the encoded partial aggregate of one range aggregation; empty if no class matches.
    fn aggregate(
        &self,
        leaf_index: usize,
        sections: &Sections,
        blocks: &[ServedBlock<'_>],
        stats: &mut QueryStats,
        cancellation: &Cancellation,
    ) -> Result<Vec<u8>> {
        let leaf = &self.leaves[leaf_index];
        let range = leaf.time_range(self.steps);
        let classes = sections.counts.classes();

        let mut sums_by_class: Vec<Sums> = vec![Vec::new(); classes.len()];
        let mut sums_by_stream: Vec<Sums> = vec![Vec::new(); sections.streams().len()];
        for block in blocks {
            if !range.overlaps(block.entry.summary.min_ts, block.entry.summary.max_ts) {
                continue;
            }

            match &block.sources[leaf_index] {
                Source::Classes(positions) => {
                    for class in positions.iter().map(|position| &block.rollup.classes[*position]) {
                        self.add_class_sums(leaf, block.entry, class, &mut sums_by_class[class.class]);
                        stats.streams += class.streams;
                        stats.block_lines += class.rows;
                    }
                }
                Source::Chunks(chunks) => {
                    for StreamChunk { stream, totals, .. } in chunks {
                        let total = if leaf.needs_line_length() { totals.bytes } else { totals.entries };
                        sums_by_stream[*stream].push((totals.min_ts, total));
                        stats.streams += 1;
                        stats.block_lines += totals.entries;
                    }
                }
            }
        }
        if sums_by_class.iter().chain(&sums_by_stream).all(Vec::is_empty) {
            return Ok(Vec::new());
        }

        let mut observer = leaf.observer(self.steps)?;
        observer.set_bounds(self.bounds, cancellation);
        let classes = classes.iter().map(|class| (&class.labels, class.metadata.as_ref())).zip(sums_by_class);
        let streams =
            sections.streams().iter().map(|stream| (&stream.labels, LabelsRef::EMPTY)).zip(sums_by_stream);
        for ((labels, metadata), mut sums) in classes.chain(streams) {
            sums.sort_by_key(|(timestamp, _)| *timestamp);
            observer.observe_sums(labels, metadata, sums.into_iter())?;
        }
        Ok(observer.finish().encode())
    }

    fn add_class_sums(&self, leaf: &RangeLeaf, block: &BlockEntry, class: &ClassCounts<'_>, sums: &mut Sums) {
        let summary = &block.summary;
        let by_time = class.sums(leaf.needs_line_length());
        if leaf.window_granularity(self.steps, summary.min_ts, summary.max_ts).is_some() {
            sums.extend(by_time);
            return;
        }

        // No window edge falls within the block, so `applies_to` did not check the alignment of the edges. The rollup's
        // rounded timestamps could then fall into the wrong window. Use one total at a real timestamp instead.
        let total = if leaf.needs_line_length() { by_time.map(|(_, sum)| sum).sum() } else { class.rows };
        sums.push((summary.min_ts, total));
    }
}
