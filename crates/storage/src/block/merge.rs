//! Merges blocks of one day. The rows come out in order, exact copies once, and without the rows that have to go.
//!
//! [`Merge`] does no I/O. [`Rewriter::step`] works as far as the fetched bytes allow and then says what it needs next: an
//! input to be opened, some of its bytes, or bytes of the output to be taken away. So the memory does not depend on the size
//! of the blocks: it has the fetched bytes of the inputs, a decoded page of each, and the parts that the writer keeps for the
//! end of a block.
//!
//! Inputs come in *runs*: blocks whose streams follow each other, so that only one block of a run is open at a time. Runs come
//! in the order of their age, which decides the order of rows of one stream and time.
//!
//! [`Prune`] is for one block that only loses rows.

mod cursor;
mod fetch;
mod output;
mod prune;
mod row_test;
#[cfg(test)]
mod tests;
mod window;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;

use skald_model::{Labels, LabelsRef, StreamId, TimeRange, Timestamp, Verdict};

use super::error::{Error, Result};
use super::fetched::FetchedBytes;
use super::fields::FieldOptions;
use super::meta::BlockMeta;
use super::writer::BlockOptions;
use cursor::{Cursor, Head};
use output::Output;
pub use prune::Prune;
pub use row_test::RowTest;

/// Returns the verdict on one stream of an input, by its labels and by the times of its first and its last row.
pub type StreamVerdicts = Box<dyn FnMut(LabelsRef<'_>, Timestamp, Timestamp) -> Verdict<RowTest> + Send>;

/// Options of a merge.
#[derive(Clone, Debug)]
pub struct MergeOptions {
    /// Options of the written blocks.
    pub block: BlockOptions,
    /// Finds the fields of lines, if the written blocks shall have them.
    pub fields: Option<FieldOptions>,
    /// The wanted times; other rows are left out.
    pub range: TimeRange,
    /// The size of a file at which the next block begins with the next stream. At one and a half times this size the next
    /// block begins within a stream.
    pub target_bytes: u64,
    /// Compressed bytes of lines that are fetched of an input at a time.
    pub fetch_bytes: u64,
    /// Bytes of the output that are gathered before they have to be taken away.
    pub output_bytes: usize,
    /// Bytes that the writer may keep for the end of a block (line index, stream index) before the next block begins.
    pub writer_bytes: usize,
}

impl Default for MergeOptions {
    fn default() -> Self {
        Self {
            block: BlockOptions::default(),
            fields: None,
            range: TimeRange::ALL,
            target_bytes: 128 << 20,
            fetch_bytes: 1 << 20,
            output_bytes: 8 << 20,
            writer_bytes: 96 << 20,
        }
    }
}

/// The next step of a merge, which the caller has to do.
#[derive(Debug)]
pub enum MergeStep {
    /// Open this input, and call [`Rewriter::opened`].
    Open {
        /// The number of the input.
        input: usize,
    },
    /// Fetch these bytes of this input, and call [`Rewriter::fetched`].
    Fetch {
        /// The number of the input.
        input: usize,
        /// The place of the bytes in the file.
        ranges: Vec<Range<u64>>,
    },
    /// Take away the next bytes of the open block.
    Output(Vec<u8>),
    /// Take note that this block is complete; all of its bytes were given out.
    Block(Box<MergedBlock>),
    /// Take note that the only input stays as it is, and nothing was written.
    Unchanged {
        /// The least and the greatest stream id, as the signed column has them.
        stream_ids: (i64, i64),
    },
    /// Nothing: everything is merged.
    Done,
}

/// A block that a merge has written.
#[derive(Clone, Debug, PartialEq)]
pub struct MergedBlock {
    /// The summary of the block.
    pub summary: super::BlockSummary,
    /// The least and the greatest stream id, as the signed column has them.
    pub stream_ids: (i64, i64),
    /// The place of the list of pushes, if the block has one.
    pub pushes: Option<super::PushesPlace>,
}

/// Counts the work of a merge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeStats {
    /// Rows that were read.
    pub rows_read: u64,
    /// Rows that were written.
    pub rows_written: u64,
    /// Rows that were left out as exact copies.
    pub duplicates: u64,
    /// Bytes of the lines of these copies.
    pub duplicate_bytes: u64,
    /// Rows that were read and had to go.
    pub removed: u64,
    /// Written rows whose row groups were copied without decoding them.
    pub rows_copied: u64,
}

impl MergeStats {
    /// Adds the counts of another merge.
    pub fn add(&mut self, other: &Self) {
        self.rows_read += other.rows_read;
        self.rows_written += other.rows_written;
        self.duplicates += other.duplicates;
        self.duplicate_bytes += other.duplicate_bytes;
        self.removed += other.removed;
        self.rows_copied += other.rows_copied;
    }
}

/// The place of a stream in the order of blocks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct StreamKey {
    labels: Labels,
    id: StreamId,
}

/// Reads the blocks of a run.
struct RunReader {
    blocks: VecDeque<usize>,
    cursor: Option<Cursor>,
}

/// Rewrites blocks, step by step, as far as the fetched bytes allow.
pub trait Rewriter: Send {
    /// Gives the first written block a list of pushes.
    fn set_pushes(&mut self, pushes: super::PushList);

    /// Hands in the end of an input that a step asked for.
    fn opened(&mut self, input: usize, meta: BlockMeta);

    /// Hands in bytes of an input that a step asked for.
    fn fetched(&mut self, input: usize, bytes: FetchedBytes);

    /// Works as far as possible, and returns the next step for the caller.
    fn step(&mut self) -> Result<MergeStep>;

    /// The counts so far.
    fn stats(&self) -> MergeStats;
}

/// Merges runs of blocks.
pub struct Merge {
    options: MergeOptions,
    /// One for each run, by age.
    sources: Vec<RunReader>,
    /// The verdicts on the streams of each input, taken when it is opened.
    verdicts: Vec<Option<StreamVerdicts>>,
    /// The runs whose next stream is not known yet.
    unsettled: Vec<usize>,
    /// The next streams of the other runs.
    waiting: BinaryHeap<Reverse<(StreamKey, usize)>>,
    /// The stream that is being written, and the runs that have rows of it.
    current: Option<(StreamKey, Vec<usize>)>,
    output: Output,
    stats: MergeStats,
}

impl Merge {
    /// Creates a merge. `runs` has the numbers of the inputs, the oldest run first, and `verdicts` has for each input the
    /// verdicts on its streams.
    pub fn new(runs: Vec<Vec<usize>>, verdicts: Vec<StreamVerdicts>, options: MergeOptions) -> Self {
        let sources: Vec<_> =
            runs.into_iter().map(|blocks| RunReader { blocks: blocks.into(), cursor: None }).collect();
        Self {
            unsettled: (0..sources.len()).collect(),
            sources,
            verdicts: verdicts.into_iter().map(Some).collect(),
            waiting: BinaryHeap::new(),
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

    fn opened(&mut self, input: usize, meta: BlockMeta) {
        let source = self.sources.iter_mut().find(|s| s.blocks.front() == Some(&input));
        if let (Some(source), Some(verdicts)) = (source, self.verdicts.get_mut(input).and_then(Option::take))
        {
            source.cursor = Some(Cursor::new(input, meta, verdicts, &self.options));
        }
    }

    fn fetched(&mut self, input: usize, bytes: FetchedBytes) {
        let mut cursors = self.sources.iter_mut().filter_map(|s| s.cursor.as_mut());
        if let Some(cursor) = cursors.find(|c| c.input() == input) {
            cursor.set_fetched(bytes);
        }
    }

    fn step(&mut self) -> Result<MergeStep> {
        loop {
            if let Some(step) = self.output.take_step() {
                return Ok(step);
            }
            if let Some(step) = self.settle()? {
                return Ok(step);
            }
            if self.current.is_some() {
                if let Some(step) = self.advance()? {
                    return Ok(step);
                }
            } else if !self.begin_stream() {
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
    /// Finds the next stream of each run for which it is not known.
    fn settle(&mut self) -> Result<Option<MergeStep>> {
        while let Some(&number) = self.unsettled.last() {
            let source = &mut self.sources[number];
            let Some(cursor) = &mut source.cursor else {
                match source.blocks.front() {
                    Some(&input) if self.verdicts[input].is_some() => {
                        return Ok(Some(MergeStep::Open { input }));
                    }
                    Some(&input) => return Err(Error::Order(format!("input {input} comes twice"))),
                    None => drop(self.unsettled.pop()),
                }
                continue;
            };
            let Some(piece) = cursor.piece()? else {
                source.cursor = None;
                source.blocks.pop_front();
                continue;
            };
            let key = StreamKey { labels: piece.labels.clone(), id: piece.id };
            self.unsettled.pop();
            match &mut self.current {
                // The next block of a run may go on with the last stream of the one before it.
                Some((current, members)) if *current == key => members.push(number),
                _ => self.waiting.push(Reverse((key, number))),
            }
        }
        Ok(None)
    }

    /// Turns to the next stream. Returns false if there is none.
    fn begin_stream(&mut self) -> bool {
        let Some(Reverse((key, number))) = self.waiting.pop() else { return false };
        let mut members = vec![number];
        while let Some(Reverse((next, _))) = self.waiting.peek()
            && *next == key
        {
            members.extend(self.waiting.pop().map(|Reverse((_, number))| number));
        }
        self.output.turn_to(key.labels.clone(), key.id, None);
        self.current = Some((key, members));
        true
    }

    /// Copies rows of the current stream from the run with the earliest row, up to the time at which another run has an
    /// earlier one.
    fn advance(&mut self) -> Result<Option<MergeStep>> {
        let Some((_, members)) = &mut self.current else { return Ok(None) };
        let mut first: Option<(Timestamp, usize)> = None;
        let mut second: Option<(Timestamp, usize)> = None;
        for at in 0..members.len() {
            let number = members[at];
            let Some(cursor) = &mut self.sources[number].cursor else { continue };
            match cursor.head()? {
                Head::Fetch => {
                    let ranges = cursor.plan_fetch()?;
                    return Ok(Some(MergeStep::Fetch { input: cursor.input(), ranges }));
                }
                Head::End => {
                    cursor.end_stream();
                    members.swap_remove(at);
                    self.unsettled.push(number);
                    return Ok(None);
                }
                Head::At(ts) => {
                    let head = Some((ts, number));
                    if first.is_none_or(|f| head < Some(f)) {
                        second = first;
                        first = head;
                    } else if second.is_none_or(|s| head < Some(s)) {
                        second = head;
                    }
                }
            }
        }
        let Some((_, number)) = first else {
            self.current = None;
            return Ok(None);
        };
        // Rows of one time come in the order of the runs' age.
        let last = match second {
            None => Timestamp::MAX,
            Some((ts, other)) if number < other => ts,
            Some((ts, _)) => ts - 1,
        };
        let Some(cursor) = &mut self.sources[number].cursor else { return Ok(None) };
        cursor.copy(last, &mut self.output, &mut self.stats)?;
        Ok(None)
    }
}
