//! Minute index builder: counts rows per minute while a block is written.

use skald_model::Timestamp;
use skald_model::time::MINUTE;
use skald_model::varint::put_varint;

use super::starts_run;
use crate::block::error::Result;
use crate::block::page::{Compressor, put_compressed};
use crate::block::row_group_parts::RowGroupPartsBuilder;
use crate::block::thrift::zigzag;

/// Size budget: the minutes and the sums may each take one byte per this many rows, plus
/// [`BASE_BUDGET_BYTES`]. Sparse streams exceed it, but reading their timestamps costs little more than the
/// index would.
const ROWS_PER_BYTE: usize = 4;
/// Size budget that every row group gets regardless of its row count.
const BASE_BUDGET_BYTES: usize = 256;

/// Builds the minute index of a block.
#[derive(Debug, Default)]
pub(crate) struct MinuteIndexBuilder {
    /// The encoded counts of the row group's completed minutes.
    minutes: Vec<u8>,
    /// The encoded sums of the row group's completed runs.
    sums: Vec<u8>,
    /// The current minute, identified by its end in minutes since the Unix epoch.
    minute: i64,
    /// The timestamp bounds `(start, end]` of the current minute.
    minute_bounds: (Timestamp, Timestamp),
    /// Rows in the current minute.
    minute_rows: u64,
    /// Line bytes in the current run.
    run_bytes: u64,
    /// Whether a sum exceeded `u32::MAX`.
    has_overflowed: bool,
    rows: usize,
    parts: RowGroupPartsBuilder,
}

impl MinuteIndexBuilder {
    /// Starts a new stream with the next row.
    pub(crate) fn begin_stream(&mut self) {
        // An empty interval forces the next row to start a new minute.
        self.minute_bounds = (0, 0);
    }

    /// Adds the next row.
    #[inline]
    pub(crate) fn add_row(&mut self, timestamp: Timestamp, line_len: usize) {
        if timestamp <= self.minute_bounds.0 || timestamp > self.minute_bounds.1 {
            self.start_minute(timestamp);
        }
        self.minute_rows += 1;
        self.run_bytes += line_len as u64;
        self.rows += 1;
    }

    fn start_minute(&mut self, timestamp: Timestamp) {
        self.finish_minute();
        let minute = timestamp.saturating_sub(1).div_euclid(MINUTE) + 1;
        let gap = minute.wrapping_sub(self.minute).wrapping_sub(1);
        let gap = (gap != 0 || self.minute_bounds == (0, 0)).then_some(gap);
        if starts_run(minute, gap) {
            self.finish_run();
        }
        if let Some(gap) = gap {
            self.minutes.push(0);
            put_varint(&mut self.minutes, zigzag(gap));
        }
        self.minute = minute;
        self.minute_bounds = ((minute - 1).saturating_mul(MINUTE), minute.saturating_mul(MINUTE));
    }

    fn finish_minute(&mut self) {
        if self.minute_rows > 0 {
            put_varint(&mut self.minutes, std::mem::take(&mut self.minute_rows));
        }
    }

    fn finish_run(&mut self) {
        if !self.minutes.is_empty() {
            self.has_overflowed |= self.run_bytes > u64::from(u32::MAX);
            put_varint(&mut self.sums, std::mem::take(&mut self.run_bytes));
        }
    }

    /// Encodes the current row group, omitting the sums or the entire part if they exceed the size budget.
    pub(crate) fn finish_group(&mut self, compressor: &mut Compressor) -> Result<()> {
        self.finish_minute();
        self.finish_run();
        let budget = self.rows / ROWS_PER_BYTE + BASE_BUDGET_BYTES;
        let mut part = Vec::new();
        if put_compressed(&self.minutes, budget, compressor, &mut part)? && !self.has_overflowed {
            put_compressed(&self.sums, budget, compressor, &mut part)?;
        }
        self.parts.add(&part);
        *self = Self {
            minutes: std::mem::take(&mut self.minutes),
            sums: std::mem::take(&mut self.sums),
            parts: std::mem::take(&mut self.parts),
            ..Self::default()
        };
        self.minutes.clear();
        self.sums.clear();
        Ok(())
    }

    /// Adds a row group by copying its encoded part, which may be empty, from another block.
    pub(crate) fn copy_group(&mut self, part: &[u8]) {
        self.parts.add(part);
    }

    /// Returns the builder's approximate memory usage, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.minutes.capacity() + self.sums.capacity() + self.parts.memory_bytes()
    }

    /// Returns the encoded section, or `None` if no row group is indexed.
    pub(crate) fn finish(self) -> Option<Vec<u8>> {
        (!self.parts.is_empty()).then(|| self.parts.finish())
    }
}
