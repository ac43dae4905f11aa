//! Output side of a merge: deduplicates rows, writes them, and rolls over to a new block at the size limits.

use std::collections::VecDeque;

use rustc_hash::FxHashSet;
use skald_model::{EntryHash, Labels, LabelsRef, StreamId, Timestamp};

use super::cursor::{RowOutcome, RowSink};
use super::{MergeOptions, MergeStep, MergedBlock, StreamIdBounds};
use crate::block::error::Result;
use crate::block::meta::BlockMeta;
use crate::block::pushes::PushList;
use crate::block::row_groups::RowGroupLayout;
use crate::block::writer::{BlockWriter, SourcePage};

/// Deduplication scans a list for up to this many rows with the same timestamp, and uses a hash set for more.
const MAX_LINEAR_SCAN_ROWS: usize = 16;
/// Maximum rows per block, well below the format's limit.
const MAX_ROWS: u64 = 1 << 31;
/// Number of rows between checks of the writer's memory usage.
const MEMORY_CHECK_INTERVAL_ROWS: u64 = 4096;

/// Writes the rows of a merge into blocks.
pub(super) struct Output {
    options: MergeOptions,
    open_block: Option<OpenBlock>,
    stream: Option<CurrentStream>,
    deduplicator: Deduplicator,
    steps: VecDeque<MergeStep>,
    /// The list of the push requests that the input contains, from which ingester replicas learn what is
    /// already flushed. It is stored once, in the first block that is finished.
    pushes: PushList,
}

/// The stream that incoming rows belong to.
struct CurrentStream {
    labels: Labels,
    id: StreamId,
    /// An estimate of the rows, until the stream is started in a block.
    expected_rows: u64,
}

/// Accepts the rows of a row group that was copied to the output.
pub(super) struct CopiedRows<'a>(pub(super) &'a mut Output);

/// The block being written.
struct OpenBlock {
    writer: BlockWriter<Vec<u8>>,
    stream_ids: StreamIdBounds,
    rows: u64,
    /// Whether the writer has reached `max_writer_bytes`.
    is_over_memory_limit: bool,
    /// Whether the current stream has been started in this block.
    in_stream: bool,
}

impl OpenBlock {
    fn get_or_create<'a>(current: &'a mut Option<Self>, options: &MergeOptions) -> Result<&'a mut Self> {
        match current {
            Some(block) => Ok(block),
            none => {
                let mut writer = BlockWriter::new(&options.block)?;
                if let Some(fields) = &options.fields {
                    writer.enable_field_columns(fields.clone());
                }
                Ok(none.insert(Self {
                    writer,
                    stream_ids: StreamIdBounds::default(),
                    rows: 0,
                    is_over_memory_limit: false,
                    in_stream: false,
                }))
            }
        }
    }
}

/// Deduplicates the rows of the current stream. Rows arrive in timestamp order, so it only tracks the hashes
/// for the current timestamp.
#[derive(Default)]
struct Deduplicator {
    timestamp: Timestamp,
    /// The first [`MAX_LINEAR_SCAN_ROWS`] distinct hashes at `timestamp`. Empty at the start of a stream.
    list: Vec<u128>,
    /// All hashes at `timestamp`, once they no longer fit in `list`. Empty until then.
    set: FxHashSet<u128>,
}

impl Deduplicator {
    /// Records a row. Returns `false` if it is a duplicate.
    #[inline]
    fn insert(&mut self, timestamp: Timestamp, hash: EntryHash) -> bool {
        if timestamp != self.timestamp || self.list.is_empty() {
            self.timestamp = timestamp;
            self.list.clear();
            if !self.set.is_empty() {
                self.set.clear();
            }
            self.list.push(hash.0);
            return true;
        }

        if self.list.len() < MAX_LINEAR_SCAN_ROWS {
            let is_new = !self.list.contains(&hash.0);
            if is_new {
                self.list.push(hash.0);
            }
            return is_new;
        }

        if self.set.is_empty() {
            self.set.extend(&self.list);
        }
        self.set.insert(hash.0)
    }

    fn clear(&mut self) {
        self.list.clear();
        self.set = FxHashSet::default();
    }
}

impl Output {
    pub(super) fn new(options: &MergeOptions) -> Self {
        Self {
            options: options.clone(),
            open_block: None,
            stream: None,
            deduplicator: Deduplicator::default(),
            steps: VecDeque::new(),
            pushes: PushList::default(),
        }
    }

    /// Sets the list of push requests to carry over from the input block.
    pub(super) fn set_pushes(&mut self, pushes: PushList) {
        self.pushes = pushes;
    }

    /// Returns the next pending output step, if any.
    pub(super) fn take_step(&mut self) -> Option<MergeStep> {
        if self.steps.is_empty()
            && let Some(block) = &mut self.open_block
            && block.writer.output().len() >= self.options.output_bytes
        {
            return Some(MergeStep::Output(block.writer.take_output()));
        }
        self.steps.pop_front()
    }

    /// Starts the next stream. `expected_rows` is an estimate, or 0 if there is none.
    pub(super) fn start_stream(&mut self, labels: Labels, id: StreamId, expected_rows: u64) {
        if let Some(block) = &mut self.open_block {
            block.in_stream = false;
        }
        self.stream = Some(CurrentStream { labels, id, expected_rows });
        self.deduplicator.clear();
    }

    /// Returns the open block, after starting the current stream in it if necessary.
    fn block_for_stream(&mut self) -> Result<&mut OpenBlock> {
        let block = OpenBlock::get_or_create(&mut self.open_block, &self.options)?;
        if !block.in_stream
            && let Some(CurrentStream { labels, id, expected_rows }) = &mut self.stream
        {
            block.writer.begin_stream(labels, *id)?;
            block.writer.expect_stream_rows(std::mem::take(expected_rows));
            block.in_stream = true;
            block.stream_ids.add(*id);
        }
        Ok(block)
    }

    /// Copies the `bytes` of a row group. The caller then passes its rows to [`CopiedRows`]. Copying never causes
    /// a rollover.
    pub(super) fn copy_group(
        &mut self,
        group: &RowGroupLayout,
        bytes: &[u8],
        source: &BlockMeta,
    ) -> Result<()> {
        let block = OpenBlock::get_or_create(&mut self.open_block, &self.options)?;
        block.rows += group.meta.num_rows;
        block.writer.copy_row_group(group, bytes, source)
    }

    /// Returns `true` if the next row must start a new block. A stream is not split below 1.5 times the
    /// target size. Rows of a stream with equal timestamps are never split, to preserve their order.
    fn should_roll_over(&self, block: &OpenBlock, is_new_timestamp: bool) -> bool {
        let bytes = block.writer.bytes_written();
        let is_at_limit = block.is_over_memory_limit || block.rows >= MAX_ROWS;
        if block.in_stream {
            let split_bytes = self.options.target_bytes.saturating_add(self.options.target_bytes / 2);
            is_new_timestamp && (is_at_limit || bytes >= split_bytes)
        } else {
            is_at_limit || bytes >= self.options.target_bytes
        }
    }

    /// Finishes the open block, if there is one.
    pub(super) fn finish(&mut self) -> Result<()> {
        let Some(OpenBlock { mut writer, stream_ids, rows, .. }) = self.open_block.take() else {
            return Ok(());
        };
        if rows > 0 {
            writer.set_pushes(std::mem::take(&mut self.pushes));
        }
        let finished = writer.finish()?;
        if rows == 0 {
            return Ok(());
        }

        if !finished.output.is_empty() {
            self.steps.push_back(MergeStep::Output(finished.output));
        }
        let stream_ids = stream_ids.min_max();
        let block = MergedBlock { summary: finished.summary, stream_ids, pushes: finished.pushes };
        self.steps.push_back(MergeStep::BlockFinished(Box::new(block)));
        Ok(())
    }
}

impl RowSink for Output {
    fn expect_page(&mut self, page: SourcePage<'_>) -> Result<()> {
        match &mut self.open_block {
            Some(block) => block.writer.expect_page(page),
            None => Ok(()),
        }
    }

    /// Writes a row of the current stream. Timestamps must not decrease.
    #[inline]
    fn push_row(&mut self, timestamp: Timestamp, line: &[u8], metadata: LabelsRef<'_>) -> Result<RowOutcome> {
        let hash = EntryHash::new(timestamp, line, metadata);
        let is_new_timestamp = timestamp != self.deduplicator.timestamp;
        if !self.deduplicator.insert(timestamp, hash) {
            return Ok(RowOutcome::Duplicate);
        }

        if self.open_block.as_ref().is_some_and(|block| self.should_roll_over(block, is_new_timestamp)) {
            self.finish()?;
        }

        let max_writer_bytes = self.options.max_writer_bytes;
        let block = match &mut self.open_block {
            Some(block) if block.in_stream => block,
            _ => self.block_for_stream()?,
        };
        block.rows += 1;
        block.writer.add_row_with_hash(timestamp, line, metadata, hash)?;
        if block.rows.is_multiple_of(MEMORY_CHECK_INTERVAL_ROWS) {
            block.is_over_memory_limit = block.writer.memory_bytes() >= max_writer_bytes;
        }
        Ok(RowOutcome::Accepted)
    }

    /// Returns `true` if the caller must drain the output before the next row.
    fn is_full(&self) -> bool {
        !self.steps.is_empty()
            || self
                .open_block
                .as_ref()
                .is_some_and(|block| block.writer.output().len() >= self.options.output_bytes)
    }
}

impl RowSink for CopiedRows<'_> {
    fn push_row(&mut self, timestamp: Timestamp, line: &[u8], metadata: LabelsRef<'_>) -> Result<RowOutcome> {
        self.0.block_for_stream()?.writer.count_copied_row(timestamp, line, metadata)?;
        Ok(RowOutcome::Accepted)
    }

    fn is_full(&self) -> bool {
        false
    }
}
