//! Stream selection: finds the streams that an aggregation reads in each block, and those that overlap across
//! blocks.

use futures::stream::TryStreamExt as _;
use rustc_hash::FxHashMap;
use skald_model::{Result, TimeRange};

use super::Aggregation;
use super::inputs::{BlockInput, ranges_to_read};
use crate::Querier;
use crate::overlap::{Overlap, OverlapByStream, Span};
use crate::removals::{BlockDeleteFilter, RemainingStreams};

/// The streams of one block that an aggregation reads.
pub(super) struct SelectedStreams {
    /// Streams that overlap no other block in time.
    pub(super) exclusive: Vec<u32>,
    /// The other streams, with the time spans in which they overlap.
    pub(super) shared: OverlapByStream,
    pub(super) range: TimeRange,
    /// Filters out deleted and expired rows, if any stream may have some.
    pub(super) delete_filter: Option<BlockDeleteFilter>,
}

impl Aggregation {
    /// Selects the streams of each block, or `None` for a block that need not be read. For a cached block,
    /// only streams that overlap other blocks are selected.
    ///
    /// Blocks are opened a few at a time and reopened, usually from the cache, when they are scanned. This
    /// avoids holding all of them in memory.
    pub(super) async fn select_streams(
        &self,
        querier: &Querier,
        inputs: &[BlockInput<'_>],
    ) -> Result<Vec<Option<SelectedStreams>>> {
        let ranges = ranges_to_read(inputs, self.leaf.time_range(self.steps));
        let multiple_blocks = ranges.iter().flatten().count() > 1;
        let mut selected = Vec::with_capacity(inputs.len());
        let to_open =
            inputs.iter().zip(&ranges).filter(|(_, range)| range.is_some()).map(|(input, _)| input.block);
        let mut opened = querier.blocks.open_all(&self.tenant, to_open);
        // Maps a stream ID to its time span, block index and ordinal in each block that contains it.
        let mut occurrences: FxHashMap<u64, Vec<(Span, usize, u32)>> = FxHashMap::default();
        for (block_index, (input, range)) in inputs.iter().zip(ranges).enumerate() {
            let Some(range) = range else {
                selected.push(None);
                continue;
            };
            let Some((block, source)) = opened.try_next().await? else { break };
            let index = block.meta.streams();
            let read_error = |e| block.read_error(&e);
            let mut ordinals = Vec::new();
            for ordinal in index.select(&self.leaf.selector, range).map_err(read_error)? {
                if self.shard.contains(index.id(ordinal).map_err(read_error)?) {
                    ordinals.push(ordinal);
                }
            }
            let RemainingStreams { streams, range, delete_filter } =
                RemainingStreams::new(&self.rules, &block, &source, ordinals, range)?;
            for ordinal in streams.iter().copied().filter(|_| multiple_blocks) {
                let id = index.id(ordinal).map_err(read_error)?.0;
                let (min, max) = index.time_bounds(ordinal).map_err(read_error)?;
                let span = (min.max(range.start), max.min(range.end.saturating_sub(1)));
                if span.0 <= span.1 {
                    occurrences.entry(id).or_default().push((span, block_index, ordinal));
                }
            }
            let exclusive = if input.is_cached() { Vec::new() } else { streams };
            selected.push(Some(SelectedStreams {
                exclusive,
                shared: OverlapByStream::default(),
                range,
                delete_filter,
            }));
        }
        let has_uncached = |list: &Vec<(Span, usize, u32)>| {
            list.iter().any(|(_, block_index, _)| !inputs[*block_index].is_cached())
        };
        for list in occurrences.into_values().filter(|l| l.len() > 1 && has_uncached(l)) {
            let overlap = Overlap::from_spans(list.iter().map(|(span, ..)| *span).collect());
            for (span, block_index, ordinal) in list {
                if let Some(streams) = &mut selected[block_index]
                    && overlap.intersects(span)
                {
                    streams.shared.insert(ordinal, overlap.clone());
                }
            }
        }
        for SelectedStreams { exclusive, shared, .. } in selected.iter_mut().flatten() {
            exclusive.retain(|ordinal| !shared.contains_key(ordinal));
        }
        Ok(selected)
    }
}
