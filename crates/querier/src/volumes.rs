//! Volume tasks: entries and bytes per stream and time step.
//!
//! A block's stream index has the total entries and bytes of each stream. These suffice for a stream that
//! lies within one step and within the time range. For any other stream, the task reads the timestamps to
//! count the entries per step, and divides the bytes in proportion to those counts. Stored bytes are divided
//! in the same way. Long queries [prorate](VolumeSpec::prorates_block) large blocks instead.

use std::collections::BTreeMap;
use std::sync::Arc;

use skald_model::{Cancellation, Result, StepVolume, TimeRange, Timestamp, VolumeCollector, VolumeSpec};
use skald_removal::RemovalRules;
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::VolumesTask;
use skald_storage::block::{RowRun, RowSelection, StreamSizes};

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
        mut collector: VolumeCollector,
    ) -> Result<VolumeCollector> {
        let streams = task.streams.clone();
        let spec = task.spec.clone();
        let rules = rules.clone();
        let source = entry_source(reference);
        let stored = if spec.stored { self.stream_sizes(reference, &block).await? } else { Vec::new() };
        let span = TimeRange::inclusive(reference.min_ts, reference.max_ts);
        let is_prorated = spec.prorates_block(streams.range, block.meta.rows().into(), span);
        let opened = block.clone();
        let add_totals = move |cancellation: &Cancellation| {
            let index = opened.meta.streams();
            let mut split_rows = RowSelection::default();
            for stream in opened.check(index.select_any(&streams.selectors, streams.range))? {
                cancellation.check()?;
                let info = opened.check(index.get(stream))?;
                let bytes = info.bytes + info.metadata_bytes;
                let stored_bytes = stream_size(&stored, stream);
                let Some(chunk) = remaining_chunk(&rules, &source, &info, bytes, stored_bytes) else {
                    continue;
                };
                let is_split = !streams.range.covers(info.min_ts, info.max_ts)
                    || spec.step_index(info.min_ts) != spec.step_index(info.max_ts);
                // `add_chunk` does not read timestamps: like Loki, it spreads the totals evenly over the
                // stream's time span. That is exact for a stream that is not split. It also serves as an
                // estimate for a prorated block, or if some of the entries are deleted or expired.
                if is_split && !is_prorated && chunk.entries == info.rows.len() as u64 {
                    opened.check(split_rows.add_stream(&opened.meta, stream, streams.range))?;
                } else {
                    collector.add_chunk(&info.labels, &chunk)?;
                }
            }
            Ok((collector, split_rows, stored))
        };
        let (collector, split_rows, stored) = self.compute(false, add_totals).await?;
        let counter = StepCounter {
            block: block.clone(),
            range: task.streams.range,
            spec: task.spec.clone(),
            collector,
            stored,
            stream: 0,
            counts: BTreeMap::new(),
        };
        let mut counter = self.scan_timestamps(&block, &split_rows, counter).await?;
        counter.finish_stream()?;
        Ok(counter.collector)
    }

    /// Returns each stream's share of the size of the block, by ordinal.
    async fn stream_sizes(&mut self, reference: &BlockRef, block: &Arc<Block>) -> Result<Vec<u64>> {
        let opened = block.clone();
        let plan = self.compute(false, move |_| opened.check(StreamSizes::plan(&opened.meta))).await?;
        let pages = self.querier.blocks.fetch(block, plan.ranges(&block.meta), &mut self.stats).await?;
        let block = block.clone();
        let file_size = reference.size;
        let apportion = move |_: &_| {
            // Capturing all of `pages` holds their share of the fetch budget.
            let pages = pages;
            block.check(plan.compute(&block.meta, &pages.fetched, file_size))
        };
        self.compute(false, apportion).await
    }
}

fn stream_size(stored: &[u64], stream: u32) -> u64 {
    stored.get(stream as usize).copied().unwrap_or(0)
}

/// Counts the entries per time step of the streams that a step or the time range splits.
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
    fn visit(&mut self, run: &RowRun, timestamps: &[Timestamp]) -> Result<()> {
        if run.stream != self.stream {
            self.finish_stream()?;
            self.stream = run.stream;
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
    fn finish_stream(&mut self) -> Result<()> {
        if self.counts.is_empty() {
            return Ok(());
        }
        let info = self.block.check(self.block.meta.streams().get(self.stream))?;
        // Prorate cumulatively and take differences, so that rounding errors do not accumulate over the
        // steps.
        let prefix = |total: u64, entries: u64| {
            (u128::from(total) * u128::from(entries) / info.rows.len() as u128) as u64
        };
        let stored_bytes = stream_size(&self.stored, self.stream);
        let mut seen = 0;
        let steps = std::mem::take(&mut self.counts).into_iter().map(|(step, entries)| {
            seen += entries;
            let part = |total| prefix(total, seen) - prefix(total, seen - entries);
            let bytes = part(info.bytes + info.metadata_bytes);
            let stored_bytes = part(stored_bytes);
            StepVolume { step, chunks: 1, entries, bytes, stored_bytes, estimated_bytes: 0 }
        });
        self.collector.add_exact(&info.labels, steps.collect())
    }
}
