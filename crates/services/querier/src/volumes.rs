//! Volume tasks: entries and bytes per stream and time step.
//!
//! A block's stream index has the total entries and bytes of each stream. These suffice for a stream that
//! lies within one step and within the time range. For any other stream, the task reads the timestamps to
//! count the entries per step, and divides the bytes in proportion to those counts. Stored bytes are divided
//! in the same way. Long queries [prorate](VolumeSpec::prorates_block) large blocks instead.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use skald_model::{
    Cancellation, Result, Selector, StepVolume, TimeRange, Timestamp, VolumeCollector, VolumeSpec,
};
use skald_removal::RemovalRules;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::VolumesTask;
use skald_storage::block::{RowRange, RowSelection, StreamSizes};

use crate::blocks::Block;
use crate::executor::BlockTask;
use crate::removals::{entry_source, remaining_chunk};
use crate::timestamps::TimestampVisitor;

impl BlockTask<'_> {
    /// Adds the volumes of one block to `collector`.
    pub(crate) async fn add_volumes(
        &mut self,
        reference: &BlockRef,
        block: Arc<Block>,
        task: &VolumesTask,
        rules: &RemovalRules,
        collector: VolumeCollector,
    ) -> Result<VolumeCollector> {
        let stored = if task.spec.stored { self.stream_sizes(reference, &block).await? } else { Vec::new() };
        let mut counter = StepCounter {
            block: block.clone(),
            range: task.streams.range,
            spec: task.spec.clone(),
            collector,
            stored,
            stream: 0,
            counts: BTreeMap::new(),
        };

        let reference = reference.clone();
        let selectors = task.streams.selectors.clone();
        let rules = rules.clone();
        let (counter, split_rows) = self
            .compute_on_pool(move |cancellation| {
                let split_rows = counter.add_totals(&reference, &selectors, &rules, cancellation)?;
                Ok((counter, split_rows))
            })
            .await?;

        let mut counter = self.scan_timestamps(&block, &split_rows, counter).await?;
        counter.finish_stream()?;
        Ok(counter.collector)
    }

    /// Returns each stream's share of the size of the block, by ordinal.
    async fn stream_sizes(&mut self, reference: &BlockRef, block: &Arc<Block>) -> Result<Vec<u64>> {
        let opened = block.clone();
        let plan = self.compute_on_pool(move |_| opened.check(StreamSizes::plan(&opened.meta))).await?;
        let pages = self.querier.blocks.fetch(block, plan.ranges(&block.meta), &mut self.stats).await?;

        let block = block.clone();
        let file_size = reference.size;
        self.compute_on_pool(move |_| {
            // Move all of `pages` into the closure, not only `pages.fetched`, so that its reservation lasts as long.
            let pages = pages;
            block.check(plan.compute(&block.meta, &pages.fetched, file_size))
        })
        .await
    }
}

/// Counts the entries of a block per time step.
struct StepCounter {
    block: Arc<Block>,
    range: TimeRange,
    spec: VolumeSpec,
    collector: VolumeCollector,
    /// The stored bytes of each stream. Empty unless the task needs them.
    stored: Vec<u64>,
    /// The current stream, and its number of entries by step.
    stream: u32,
    counts: BTreeMap<i64, u64>,
}

impl TimestampVisitor for StepCounter {
    fn visit(&mut self, row_range: &RowRange, timestamps: &[Timestamp]) -> Result<()> {
        if row_range.stream != self.stream {
            self.finish_stream()?;
            self.stream = row_range.stream;
        }

        let mut rest = &timestamps[self.range.index_range(timestamps)];
        while let Some(first) = rest.first() {
            let step = self.spec.step_index(*first);
            let count = rest.partition_point(|timestamp| *timestamp < self.spec.step_end(step)).max(1);
            *self.counts.entry(step).or_default() += count as u64;
            rest = &rest[count..];
        }
        Ok(())
    }
}

impl StepCounter {
    /// Adds the streams whose totals suffice. Returns the rows of the others, which a step or the time range splits.
    fn add_totals(
        &mut self,
        reference: &BlockRef,
        selectors: &[Selector],
        rules: &RemovalRules,
        cancellation: &Cancellation,
    ) -> Result<RowSelection> {
        let block = &self.block;
        let index = block.meta.streams();
        let source = entry_source(reference);
        let span = TimeRange::inclusive(reference.min_ts, reference.max_ts);
        let is_prorated = self.spec.prorates_block(self.range, block.meta.rows().into(), span);

        let mut split_rows = RowSelection::default();
        for stream in block.check(index.select_any(selectors, self.range))? {
            cancellation.check()?;
            let info = block.check(index.get(stream))?;
            let bytes = info.bytes + info.metadata_bytes;
            let Some(chunk) = remaining_chunk(rules, &source, &info, bytes, self.stored_bytes(stream)) else {
                continue;
            };

            let is_split = !self.range.covers(info.min_ts, info.max_ts)
                || self.spec.step_index(info.min_ts) != self.spec.step_index(info.max_ts);
            // `add_chunk` does not read timestamps: like Loki, it spreads the totals evenly over the
            // stream's time span. That is exact for a stream that is not split. It also serves as an
            // estimate for a prorated block, or if some of the entries are deleted or expired.
            if is_split && !is_prorated && chunk.entries == info.rows.len() as u64 {
                block.check(split_rows.add_stream(&block.meta, stream, self.range))?;
            } else {
                self.collector.add_chunk(&info.labels, &chunk)?;
            }
        }
        Ok(split_rows)
    }

    /// Adds the counts of the current stream to the collector.
    fn finish_stream(&mut self) -> Result<()> {
        if self.counts.is_empty() {
            return Ok(());
        }
        let info = self.block.check(self.block.meta.streams().get(self.stream))?;
        let total_bytes = info.bytes + info.metadata_bytes;
        let total_stored_bytes = self.stored_bytes(self.stream);

        let mut steps = Vec::with_capacity(self.counts.len());
        let mut seen = 0;
        for (step, entries) in std::mem::take(&mut self.counts) {
            let rows = seen..seen + entries;
            let bytes = prorate(total_bytes, &rows, info.rows.len());
            let stored_bytes = prorate(total_stored_bytes, &rows, info.rows.len());
            steps.push(StepVolume { step, chunks: 1, entries, bytes, stored_bytes, estimated_bytes: 0 });
            seen = rows.end;
        }
        self.collector.add_exact(&info.labels, steps)
    }

    fn stored_bytes(&self, stream: u32) -> u64 {
        self.stored.get(stream as usize).copied().unwrap_or(0)
    }
}

/// Returns the part of `total` that falls to `rows` out of `row_count`. It is the difference of two cumulative
/// values, so that rounding errors do not accumulate over the steps.
#[inline]
fn prorate(total: u64, rows: &Range<u64>, row_count: usize) -> u64 {
    let before = u128::from(total) * u128::from(rows.start) / row_count as u128;
    let through = u128::from(total) * u128::from(rows.end) / row_count as u128;
    (through - before) as u64
}
