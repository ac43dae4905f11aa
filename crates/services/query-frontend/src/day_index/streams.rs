//! Lists streams and sums their volumes from a day index, with the same results as a querier gets from the blocks.
//!
//! The index has the time bounds, entry count and size of each [chunk](skald_model::volume). If the query's
//! time range or a step boundary splits a chunk, its totals are either *prorated* (divided in proportion to
//! time), or the block is left to a querier, which reads its Parquet pages.

use skald_model::{Cancellation, Chunk, Digest, GroupVolume, StepVolume, TimeRange, VolumeCollector};
use skald_removal::{EntrySource, estimate_remaining};
use skald_rpc::tasks::{StreamStats, StreamsTask, VolumesTask};
use skald_storage::block::{self, FetchedBytes};
use skald_storage::day_index::{StreamChunk, StreamTable};
use xxhash_rust::xxh3::Xxh3;

use super::{CoveredBlock, Evaluation, Input, Operator, Resolved, hash_key};
use crate::metadata::streams_memory_bytes;
use crate::table_cache::volumes_memory_bytes;

/// Finds the matching streams. Their digests are left empty.
pub(crate) struct ListStreams(pub(crate) StreamsTask);

/// Sums the volumes of the blocks whose pages need not be read.
pub(crate) struct SumVolumes(pub(crate) VolumesTask);

/// The streams of an index that a task selects.
struct Selection<'a> {
    task: &'a StreamsTask,
    input: &'a Input,
    table: StreamTable,
    /// For each stream of `table`, whether the task selects it.
    is_selected: Vec<bool>,
}

impl<'a> Selection<'a> {
    fn new(task: &'a StreamsTask, input: &'a Input, fetched: &FetchedBytes) -> block::Result<Option<Self>> {
        let Some(table) = input.index.streams(fetched)? else { return Ok(None) };
        let is_selected = table.streams().iter().map(|stream| task.matches(stream.labels.as_ref())).collect();
        Ok(Some(Self { task, input, table, is_selected }))
    }

    /// Returns the selected streams of `block` that overlap the task's time range.
    fn chunks(&self, block: &CoveredBlock) -> block::Result<Vec<StreamChunk>> {
        let mut chunks = self.table.chunks(block.ordinal, &block.entry)?;
        chunks.retain(|chunk| {
            self.is_selected[chunk.stream]
                && self.task.range.overlaps(chunk.totals.min_ts, chunk.totals.max_ts)
        });
        Ok(chunks)
    }

    /// Estimates the part of `totals` that is neither deleted nor expired, if any.
    fn remaining(&self, block: &CoveredBlock, stream: usize, totals: Chunk) -> Option<Chunk> {
        let rules = &self.input.rules;
        let source = EntrySource::from(&block.entry.origin);
        if !rules.may_affect(&source, totals.min_ts, totals.max_ts) {
            return Some(totals);
        }
        let labels = self.table.streams()[stream].labels.as_ref();
        estimate_remaining(&rules.stream_verdict(&source, labels, totals.min_ts, totals.max_ts), totals)
    }
}

impl Operator for ListStreams {
    type Output = Vec<StreamStats>;

    /// Disables caching, because the caller caches the streams of entire days.
    fn cache_key(&self, _: &Input) -> Option<Xxh3> {
        None
    }

    fn evaluate(
        &self,
        input: &Input,
        fetched: &FetchedBytes,
        cancellation: &Cancellation,
    ) -> Evaluation<Self::Output> {
        let Some(selection) = Selection::new(&self.0, input, fetched)? else {
            return Ok(Resolved::default());
        };

        let mut found: Vec<Option<StreamStats>> = vec![None; selection.is_selected.len()];
        for block in &input.blocks {
            cancellation.check()?;
            for chunk in selection.chunks(block)? {
                let remaining = selection.remaining(block, chunk.stream, chunk.totals);
                let Some(Chunk { min_ts, max_ts, entries, bytes, .. }) = remaining else { continue };
                if !self.0.range.overlaps(min_ts, max_ts) {
                    continue;
                }

                let total = found[chunk.stream].get_or_insert_with(|| {
                    let stream = &selection.table.streams()[chunk.stream];
                    StreamStats {
                        id: stream.id,
                        labels: stream.labels.clone(),
                        min_ts,
                        max_ts,
                        entries: 0,
                        bytes: 0,
                        digest: Digest::default(),
                    }
                });
                total.min_ts = total.min_ts.min(min_ts);
                total.max_ts = total.max_ts.max(max_ts);
                total.entries += entries;
                total.bytes += bytes;
            }
        }

        let ordinals = input.blocks.iter().map(|block| block.ordinal).collect();
        let output: Vec<_> = found.into_iter().flatten().collect();
        Ok(Resolved { ordinals, output_bytes: streams_memory_bytes(&output), output })
    }
}

impl SumVolumes {
    /// Returns `true` if the split chunks of `block` may be prorated.
    fn prorates(&self, block: &CoveredBlock) -> bool {
        let summary = &block.entry.summary;
        let span = TimeRange::inclusive(summary.min_ts, summary.max_ts);
        self.0.spec.prorates_block(self.0.streams.range, summary.rows, span)
    }

    /// Returns `true` if only the pages of `block` can tell the volume of `chunk`.
    fn needs_pages(&self, block: &CoveredBlock, chunk: &Chunk) -> bool {
        let lacks_stored_size = self.0.spec.stored && chunk.stored_bytes == 0;
        (self.splits(chunk) && !self.prorates(block)) || lacks_stored_size
    }

    /// Returns `true` if the time range or a step divides `chunk`.
    fn splits(&self, chunk: &Chunk) -> bool {
        let VolumesTask { streams, spec } = &self.0;
        !streams.range.covers(chunk.min_ts, chunk.max_ts)
            || spec.step_index(chunk.min_ts) != spec.step_index(chunk.max_ts)
    }
}

impl Operator for SumVolumes {
    type Output = Vec<GroupVolume>;

    fn cache_key(&self, input: &Input) -> Option<Xxh3> {
        let VolumesTask { streams, spec } = &self.0;
        let prorated: Vec<bool> = input.blocks.iter().map(|block| self.prorates(block)).collect();
        Some(hash_key(("volumes", &streams.selectors, input.clamp(streams.range), spec, prorated)))
    }

    fn evaluate(
        &self,
        input: &Input,
        fetched: &FetchedBytes,
        cancellation: &Cancellation,
    ) -> Evaluation<Self::Output> {
        let VolumesTask { streams: task, spec } = &self.0;
        let Some(selection) = Selection::new(task, input, fetched)? else { return Ok(Resolved::default()) };
        let streams = selection.table.streams();

        let mut ordinals = Vec::new();
        let mut collector = VolumeCollector::new(spec.clone(), task.range);
        // Grouping is expensive, so whole chunks are summed by stream first.
        let mut steps_by_stream: Vec<Vec<StepVolume>> = vec![Vec::new(); streams.len()];
        for block in &input.blocks {
            cancellation.check()?;
            let chunks = selection.chunks(block)?;
            if chunks.iter().any(|chunk| self.needs_pages(block, &chunk.totals)) {
                continue;
            }

            ordinals.push(block.ordinal);
            for StreamChunk { stream, totals, metadata_bytes } in chunks {
                let stored_bytes = if spec.stored { totals.stored_bytes } else { 0 };
                let totals = Chunk { bytes: totals.bytes + metadata_bytes, stored_bytes, ..totals };
                let Some(remaining) = selection.remaining(block, stream, totals) else { continue };

                let counts_whole = remaining == totals && !spec.round_to_kib && !self.splits(&totals);
                if counts_whole {
                    add_to_step(&mut steps_by_stream[stream], spec.step_index(totals.min_ts), &totals);
                } else {
                    collector.add_chunk(&streams[stream].labels, &remaining)?;
                }
            }
        }

        for (stream, steps) in streams.iter().zip(steps_by_stream) {
            collector.add_exact(&stream.labels, steps)?;
        }
        let output = collector.finish();
        Ok(Resolved { ordinals, output_bytes: volumes_memory_bytes(&output), output })
    }
}

/// Adds `chunk` to the last element of `steps` if that element is for `step`, and otherwise appends a new one.
fn add_to_step(steps: &mut Vec<StepVolume>, step: i64, chunk: &Chunk) {
    let mut volume =
        steps.pop_if(|last| last.step == step).unwrap_or(StepVolume { step, ..StepVolume::default() });
    volume.chunks += 1;
    volume.entries += chunk.entries;
    volume.bytes += chunk.bytes;
    volume.stored_bytes += chunk.stored_bytes;
    steps.push(volume);
}
