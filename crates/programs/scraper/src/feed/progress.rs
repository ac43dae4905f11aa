//! The progress of one file through the feed, from which its checkpoints are derived.
//!
//! The position of a checkpoint never passes a line that a stage still buffers. Later lines may be
//! acknowledged before that one. Reading them again could produce different entries, such as the end of a
//! joined line on its own, so the checkpoint lists them and the feed skips them after a restart.
//!
//! ```text
//! lines:       | batched | buffered | batched | buffered | batched | unread
//! checkpoint:            ^ position [ range 1 ]          [ range 2 ]
//!                                                                  ^ consumed
//! ```

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::checkpoint::{Checkpoint, CheckpointUpdate, FeedState, SavedState, Snapshot};
use super::timestamps::Timestamps;
use crate::pipeline::Offsets;

/// Maximum number of acknowledged ranges in a checkpoint. The lines of further ranges are read again.
const MAX_ACKNOWLEDGED_RANGES: usize = 1024;

/// Maximum number of started streams in a checkpoint.
const MAX_STARTED_STREAMS: usize = 64;

/// The progress of a registered file.
#[derive(Default)]
pub(super) struct FileProgress {
    pub(super) checkpoint: Arc<Checkpoint>,
    /// The position up to which lines have entered the pipeline or were skipped.
    consumed: u64,
    /// The value that the checkpoint takes once all batches sealed so far have been acknowledged.
    batched: Snapshot,
    /// Whether the file is in the feed's list of files whose checkpoint may have to be updated.
    pub(super) is_in_advanced_files: bool,
    /// The ranges that were acknowledged before a restart, and that reading has not passed yet.
    acknowledged: VecDeque<Range<u64>>,
    /// Likewise, the partly acknowledged lines: the position of each, and where its remaining text starts.
    divided: VecDeque<(u64, Offsets)>,
    /// Hashes of the streams in which a `multiline` stage has seen a first line, oldest first.
    pub(super) started_streams: Vec<u64>,
    pub(super) timestamps: Timestamps,
}

/// Lines that a stage buffers.
#[derive(Clone)]
pub(super) struct BufferedRange {
    pub(super) range: Range<u64>,
    /// Where the buffered text starts within the first line.
    pub(super) offsets: Offsets,
}

impl FileProgress {
    pub(super) fn new(checkpoint: Arc<Checkpoint>) -> Self {
        let Snapshot { position, state } = checkpoint.snapshot();
        let empty = SavedState::default();
        let saved = state.saved().unwrap_or(&empty);
        Self {
            checkpoint,
            consumed: position,
            is_in_advanced_files: false,
            acknowledged: saved.acknowledged.iter().cloned().collect(),
            divided: saved.divided.iter().copied().collect(),
            started_streams: saved.started_streams.clone(),
            timestamps: Timestamps::restore(saved.timestamps.clone()),
            batched: Snapshot { position, state },
        }
    }

    /// Records that the line at `line` has been read. Returns `None` if it is already acknowledged, and
    /// otherwise the offsets at which its unacknowledged text starts.
    pub(super) fn consume(&mut self, line: &Range<u64>) -> Option<Offsets> {
        self.consumed = self.consumed.max(line.end);

        let mut is_acknowledged = false;
        while let Some(range) = self.acknowledged.front() {
            is_acknowledged |= range.start <= line.start && line.end <= range.end;
            if range.end > line.end {
                break;
            }
            self.acknowledged.pop_front();
        }

        let mut offsets = Offsets::default();
        while let Some((start, restored)) = self.divided.pop_front_if(|(start, _)| *start < line.end) {
            if start == line.start {
                offsets = restored;
            }
        }
        (!is_acknowledged).then_some(offsets)
    }

    pub(super) fn add_started_stream(&mut self, hash: u64) {
        if !self.started_streams.contains(&hash) {
            if self.started_streams.len() >= MAX_STARTED_STREAMS {
                self.started_streams.remove(0);
            }
            self.started_streams.push(hash);
        }
    }

    /// Returns `true` if the last update covers every line that was read.
    pub(super) fn is_batched(&self) -> bool {
        self.batched.position >= self.consumed
    }

    /// Returns the update for the batch that is being sealed, or `None` if the checkpoint stays the same.
    pub(super) fn next_update(&mut self, mut buffered: Vec<BufferedRange>) -> Option<CheckpointUpdate> {
        buffered.sort_by_key(|lines| (lines.range.start, lines.offsets));
        let position = buffered.first().map_or(self.consumed, |first| first.range.start.min(self.consumed));

        // The gaps between the buffered ranges are acknowledged along with this batch.
        let mut acknowledged = vec![];
        let mut divided = vec![];
        let mut end = position;
        for BufferedRange { range, offsets } in buffered {
            // If several ranges start in one line, only the first counts, because it has the lowest offsets.
            if range.start >= end && offsets != Offsets::default() {
                divided.push((range.start, offsets));
            }
            acknowledged.push(end..range.start);
            end = end.max(range.end);
        }

        acknowledged.push(end..self.consumed);

        // Carry over what was acknowledged before a restart and has not been reached again.
        acknowledged.extend(self.acknowledged.iter().map(|range| range.start.max(self.consumed)..range.end));
        acknowledged.retain(|range| !range.is_empty());
        acknowledged.truncate(MAX_ACKNOWLEDGED_RANGES);
        divided.extend(&self.divided);
        divided.truncate(MAX_ACKNOWLEDGED_RANGES);

        let started_streams = self.started_streams.clone();
        let timestamps = self.timestamps.saved();
        let state =
            FeedState::new(SavedState { position, acknowledged, divided, started_streams, timestamps });
        if position == self.batched.position && state == self.batched.state {
            return None;
        }
        self.batched = Snapshot { position, state: state.clone() };
        Some(CheckpointUpdate { checkpoint: self.checkpoint.clone(), position, state })
    }
}
