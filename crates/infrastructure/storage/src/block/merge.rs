//! K-way merge of one day's blocks. The output is sorted, deduplicated and free of deleted and expired rows.
//!
//! [`Merge`] is a sans-I/O state machine. [`Rewriter::step`] runs until the caller must open an input, fetch
//! byte ranges or write output. Memory usage is therefore independent of block size. It consists of the
//! fetched bytes, one decoded page per input, and the indexes that the writer buffers until the block ends.
//!
//! Only one block of each sorted run is open at a time. Sorted runs are ordered oldest first, which breaks ties
//! between rows with the same stream and timestamp.
//!
//! [`Purge`] is a faster path that only removes rows from a single block.

mod cursor;
mod fetch;
mod output;
mod purge;
mod row_filter;
#[cfg(test)]
mod tests;
mod window;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;

use skald_model::{Labels, LabelsRef, StreamId, TimeRange, Timestamp, Verdict};

use super::columns::FieldOptions;
use super::error::{Error, Result};
use super::fetched::FetchedBytes;
use super::meta::BlockMeta;
use super::writer::BlockOptions;
use cursor::{Cursor, Position};
use output::Output;
pub use purge::Purge;
pub use row_filter::RowFilter;

/// Decides whether to keep, drop or filter an input stream, given its labels and first and last timestamp.
pub type StreamFilter = Box<dyn FnMut(LabelsRef<'_>, Timestamp, Timestamp) -> Verdict<RowFilter> + Send>;

/// Options for a merge.
#[derive(Clone, Debug)]
pub struct MergeOptions {
    /// Options for the output blocks.
    pub block: BlockOptions,
    /// How to extract field columns, or `None` to write none.
    pub fields: Option<FieldOptions>,
    /// The time range to keep. Rows outside it are skipped.
    pub range: TimeRange,
    /// Target file size. Once a block reaches it, the next stream starts a new block. At 1.5 times this size,
    /// a stream is split across blocks.
    pub target_bytes: u64,
    /// Compressed bytes of line pages to fetch from an input at a time.
    pub fetch_bytes: u64,
    /// Bytes of output to buffer before returning [`MergeStep::Output`].
    pub output_bytes: usize,
    /// Memory limit for the writer, which buffers the line index and the stream index. Reaching it starts a
    /// new block.
    pub max_writer_bytes: usize,
}

/// The action that the caller must take before it calls [`Rewriter::step`] again.
#[derive(Debug)]
pub enum MergeStep {
    /// Open an input and call [`Rewriter::supply_meta`].
    Open {
        /// The index of the input.
        input: usize,
    },
    /// Fetch byte ranges of an input and call [`Rewriter::supply_bytes`].
    Fetch {
        /// The index of the input.
        input: usize,
        /// The byte ranges in the input file.
        ranges: Vec<Range<u64>>,
    },
    /// Append these bytes to the current output block.
    Output(Vec<u8>),
    /// The current output block is complete. All of its bytes have been returned.
    BlockFinished(Box<MergedBlock>),
    /// The single input has no rows to remove, so nothing was written.
    Unchanged {
        /// The minimum and maximum stream ID, compared as signed integers like the `stream_id` column.
        stream_ids: (i64, i64),
    },
    /// The merge is complete.
    Done,
}

/// An output block of a merge.
#[derive(Clone, Debug, PartialEq)]
pub struct MergedBlock {
    /// The block's summary.
    pub summary: super::BlockSummary,
    /// The minimum and maximum stream ID, compared as signed integers like the `stream_id` column.
    pub stream_ids: (i64, i64),
    /// The location of the block's list of the push requests that it contains, if it has one.
    pub pushes: Option<super::Section>,
}

/// Row and byte counters of a merge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeStats {
    /// Rows decoded.
    pub rows_read: u64,
    /// Rows written.
    pub rows_written: u64,
    /// Rows dropped by deduplication.
    pub duplicates: u64,
    /// Line bytes of the duplicate rows.
    pub duplicate_bytes: u64,
    /// Rows decoded and then dropped by a [`RowFilter`].
    pub removed: u64,
    /// Written rows whose row group was copied verbatim.
    pub rows_copied: u64,
}

impl MergeStats {
    /// Adds the counters of another merge.
    pub fn add(&mut self, other: &Self) {
        self.rows_read += other.rows_read;
        self.rows_written += other.rows_written;
        self.duplicates += other.duplicates;
        self.duplicate_bytes += other.duplicate_bytes;
        self.removed += other.removed;
        self.rows_copied += other.rows_copied;
    }
}

/// Tracks the minimum and maximum stream ID, compared as signed integers like the `stream_id` column.
#[derive(Clone, Copy, Default)]
pub(super) struct StreamIdBounds(Option<(i64, i64)>);

impl StreamIdBounds {
    pub(super) fn add(&mut self, id: StreamId) {
        let signed = id.0 as i64;
        let (min, max) = self.0.unwrap_or((signed, signed));
        self.0 = Some((min.min(signed), max.max(signed)));
    }

    /// Returns zeros if there was no stream.
    pub(super) fn min_max(self) -> (i64, i64) {
        self.0.unwrap_or_default()
    }
}

/// The sort key of a stream within a block.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct StreamKey {
    labels: Labels,
    id: StreamId,
}

/// The stream being written.
struct CurrentStream {
    key: StreamKey,
    /// The sorted runs that have rows for it.
    active_runs: Vec<usize>,
}

/// The next row of a sorted run. On equal timestamps, the older one sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NextRow {
    timestamp: Timestamp,
    sorted_run: usize,
}

impl NextRow {
    /// Returns the last timestamp at which the rows of this sorted run still sort before `other`.
    fn last_timestamp_before(self, other: Self) -> Timestamp {
        if self.sorted_run < other.sorted_run { other.timestamp } else { other.timestamp - 1 }
    }
}

/// Reads the blocks of one sorted run, one at a time.
struct SortedRunReader {
    /// The input indexes of the remaining blocks. `cursor` reads the first one, once it is open.
    blocks: VecDeque<usize>,
    cursor: Option<Cursor>,
}

/// A sans-I/O block rewrite, which the caller drives with [`Rewriter::step`].
pub trait Rewriter: Send {
    /// Sets the push list, which tells ingester replicas which push requests a block contains, so that they
    /// do not flush them again. The compactor carries the list over when it rewrites a single block in place.
    /// If the output has several blocks, only the first stores the list.
    fn set_pushes(&mut self, pushes: super::PushList);

    /// Supplies an input's metadata in response to [`MergeStep::Open`].
    fn supply_meta(&mut self, input: usize, meta: BlockMeta);

    /// Supplies an input's bytes in response to [`MergeStep::Fetch`].
    fn supply_bytes(&mut self, input: usize, bytes: FetchedBytes);

    /// Runs until the caller must act, and returns that action.
    ///
    /// # Errors
    /// Fails if an input is corrupt or out of order, or if the output exceeds a limit of the format.
    fn step(&mut self) -> Result<MergeStep>;

    /// Returns the counters so far.
    fn stats(&self) -> MergeStats;
}

/// A k-way merge of sorted runs of blocks.
pub struct Merge {
    options: MergeOptions,
    /// One reader per sorted run, oldest first.
    readers: Vec<SortedRunReader>,
    /// The stream filter of each input. It moves into the input's cursor when the input is opened.
    stream_filters: Vec<Option<StreamFilter>>,
    /// The sorted runs that must advance to their next stream before they can enter the heap.
    unpositioned: Vec<usize>,
    /// Min-heap of the other sorted runs, keyed by their next stream.
    heap: BinaryHeap<Reverse<(StreamKey, usize)>>,
    current: Option<CurrentStream>,
    output: Output,
    stats: MergeStats,
}

impl Merge {
    /// Creates a merge. `sorted_runs` lists the input indexes of each sorted run, oldest first. `stream_filters`
    /// has one element per input.
    pub fn new(
        sorted_runs: Vec<Vec<usize>>,
        stream_filters: Vec<StreamFilter>,
        options: MergeOptions,
    ) -> Self {
        let readers: Vec<_> = sorted_runs
            .into_iter()
            .map(|blocks| SortedRunReader { blocks: blocks.into(), cursor: None })
            .collect();
        Self {
            unpositioned: (0..readers.len()).collect(),
            readers,
            stream_filters: stream_filters.into_iter().map(Some).collect(),
            heap: BinaryHeap::new(),
            current: None,
            output: Output::new(&options),
            options,
            stats: MergeStats::default(),
        }
    }
}

impl Rewriter for Merge {
    fn set_pushes(&mut self, pushes: super::PushList) {
        self.output.set_pushes(pushes);
    }

    fn supply_meta(&mut self, input: usize, meta: BlockMeta) {
        let Some(stream_filter) = self.stream_filters.get_mut(input).and_then(Option::take) else { return };
        if let Some(reader) = self.readers.iter_mut().find(|reader| reader.blocks.front() == Some(&input)) {
            reader.cursor = Some(Cursor::new(input, meta, stream_filter, &self.options));
        }
    }

    fn supply_bytes(&mut self, input: usize, bytes: FetchedBytes) {
        let mut cursors = self.readers.iter_mut().filter_map(|reader| reader.cursor.as_mut());
        if let Some(cursor) = cursors.find(|c| c.input() == input) {
            cursor.set_fetched(bytes);
        }
    }

    fn step(&mut self) -> Result<MergeStep> {
        loop {
            if let Some(step) = self.output.take_step() {
                return Ok(step);
            }
            if let Some(step) = self.refill_heap()? {
                return Ok(step);
            }

            if self.current.is_some() {
                if let Some(step) = self.merge_rows()? {
                    return Ok(step);
                }
            } else if !self.start_next_stream() {
                self.output.finish()?;
                return Ok(self.output.take_step().unwrap_or(MergeStep::Done));
            }
        }
    }

    fn stats(&self) -> MergeStats {
        self.stats
    }
}

impl Merge {
    /// Advances each unpositioned sorted run to its next stream. Returns a step if an input must be opened first.
    fn refill_heap(&mut self) -> Result<Option<MergeStep>> {
        while let Some(&sorted_run) = self.unpositioned.last() {
            let reader = &mut self.readers[sorted_run];
            let Some(cursor) = &mut reader.cursor else {
                let Some(&input) = reader.blocks.front() else {
                    self.unpositioned.pop();
                    continue;
                };
                if self.stream_filters[input].is_none() {
                    return Err(Error::OutOfOrder(format!("duplicate input {input}")));
                }
                return Ok(Some(MergeStep::Open { input }));
            };

            let Some(span) = cursor.current_span()? else {
                reader.cursor = None;
                reader.blocks.pop_front();
                continue;
            };

            let key = StreamKey { labels: span.labels.clone(), id: span.id };
            self.unpositioned.pop();
            match &mut self.current {
                // A stream may continue from one block of a sorted run into the next.
                Some(current) if current.key == key => current.active_runs.push(sorted_run),
                _ => self.heap.push(Reverse((key, sorted_run))),
            }
        }
        Ok(None)
    }

    /// Pops the next stream from the heap. Returns `false` if there is none.
    fn start_next_stream(&mut self) -> bool {
        let Some(Reverse((key, sorted_run))) = self.heap.pop() else { return false };
        let mut active_runs = vec![sorted_run];
        while let Some(Reverse((next, sorted_run))) = self.heap.peek()
            && *next == key
        {
            active_runs.push(*sorted_run);
            self.heap.pop();
        }

        let cursors = active_runs.iter().filter_map(|sorted_run| self.readers[*sorted_run].cursor.as_ref());
        self.output.start_stream(key.labels.clone(), key.id, cursors.map(Cursor::span_rows).sum());
        self.current = Some(CurrentStream { key, active_runs });
        true
    }

    /// Advances the current stream. Finds the sorted run with the earliest next row, and writes its rows until the
    /// runner-up has an earlier one. Returns early if a sorted run has finished the stream, or with a step if one
    /// needs a fetch.
    fn merge_rows(&mut self) -> Result<Option<MergeStep>> {
        let Some(CurrentStream { active_runs, .. }) = &mut self.current else { return Ok(None) };

        let mut earliest: Option<NextRow> = None;
        let mut runner_up: Option<NextRow> = None;
        for i in 0..active_runs.len() {
            let sorted_run = active_runs[i];
            let Some(cursor) = &mut self.readers[sorted_run].cursor else { continue };
            match cursor.peek()? {
                Position::NeedsFetch => {
                    let ranges = cursor.plan_fetch()?;
                    return Ok(Some(MergeStep::Fetch { input: cursor.input(), ranges }));
                }
                Position::End => {
                    cursor.next_span();
                    active_runs.swap_remove(i);
                    self.unpositioned.push(sorted_run);
                    return Ok(None);
                }
                Position::At(timestamp) => {
                    let row = NextRow { timestamp, sorted_run };
                    if earliest.is_none_or(|earliest| row < earliest) {
                        runner_up = earliest.replace(row);
                    } else if runner_up.is_none_or(|runner_up| row < runner_up) {
                        runner_up = Some(row);
                    }
                }
            }
        }

        let Some(earliest) = earliest else {
            self.current = None;
            return Ok(None);
        };
        let max_ts = runner_up.map_or(Timestamp::MAX, |runner_up| earliest.last_timestamp_before(runner_up));
        if let Some(cursor) = &mut self.readers[earliest.sorted_run].cursor {
            cursor.emit_rows(max_ts, &mut self.output, &mut self.stats)?;
        }
        Ok(None)
    }
}
