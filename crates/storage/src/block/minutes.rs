//! Minute index: row counts per stream and minute, and line bytes per stream and five minutes.
//!
//! Most metric queries have steps of whole minutes. They need only the minute of each row, which takes a
//! fifth of the space of its timestamp. A stream's rows are sorted by timestamp, so the counts per minute are
//! a run-length encoding of each row's minute.
//!
//! ```text
//! per row group (see `row_group_parts`): minutes · optional sums; each as u32 raw length · u32 stored length · zstd
//! minutes: per stream and non-empty minute: varint rows. A stream's first minute, and a minute after a gap,
//!          is preceded by a zero and the zigzag varint offset from the successor of the previous minute
//! sums:    per run of minutes: varint line bytes. A run ends with its stream, at a gap, and every 5 minutes
//! ```
//!
//! Minutes are left-open intervals, `(start, end]`, like the range windows of queries.

mod build;

use std::ops::Range;

use bytes::Bytes;
use skald_model::Timestamp;
use skald_model::time::MINUTE;
use skald_model::varint::get_varint;

pub(crate) use build::MinuteIndexBuilder;

use super::error::{Error, Result, corrupt};
use super::page::{Decompressor, take_compressed};
use super::row_group_parts::RowGroupParts;
use super::thrift::unzigzag;

/// The interval over which line bytes are summed. Sums per minute would take more than twice the space.
pub(crate) const SUM_INTERVAL_MINUTES: i64 = 5;
/// The same interval in nanoseconds. Its boundaries are multiples of this value.
pub(crate) const SUM_INTERVAL_NANOS: i64 = SUM_INTERVAL_MINUTES * MINUTE;

/// The minute index of a block.
#[derive(Debug)]
pub(crate) struct MinuteIndex(RowGroupParts);

fn corrupt_index(detail: &str) -> Error {
    corrupt("minute index", detail)
}

/// Returns `true` if `minute` starts a new run. `gap` is set at a stream's start and after empty minutes.
fn starts_run(minute: i64, gap: Option<i64>) -> bool {
    gap.is_some() || minute.wrapping_sub(1) % SUM_INTERVAL_MINUTES == 0
}

impl MinuteIndex {
    /// Opens the section. The caller must have verified its checksum.
    pub(crate) fn open(section: Bytes, groups: usize) -> Result<Self> {
        Ok(Self(RowGroupParts::open(section, groups, "minute index")?))
    }

    /// Returns `true` if the index has row counts for the row group.
    pub(crate) fn has_minutes(&self, group: usize) -> bool {
        !self.part_bytes(group).is_empty()
    }

    /// Returns `true` if the index also has line byte sums for the row group.
    pub(crate) fn has_sums(&self, group: usize) -> bool {
        take_compressed(self.part_bytes(group)).is_some_and(|(_, sums)| !sums.is_empty())
    }

    /// Returns the row group's encoded part, which is empty if the row group is not indexed.
    pub(crate) fn part_bytes(&self, group: usize) -> &[u8] {
        self.0.get(group)
    }

    pub(crate) fn section_len(&self) -> usize {
        self.0.section_len()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.0.memory_bytes()
    }
}

/// Decodes the minute of each row in one row group, and optionally the line byte sums.
#[derive(Debug, Default)]
pub(crate) struct GroupMinutes {
    first_row: u32,
    decoded: DecodedMinutes,
    buffer: Vec<u8>,
}

#[derive(Debug, Default)]
struct DecodedMinutes {
    /// The end timestamp of each row's minute.
    minute_ends: Vec<Timestamp>,
    /// The first row of each run of minutes.
    run_starts: Vec<usize>,
    /// A run's total line bytes at its first row, and 0 at all other rows.
    lengths: Vec<u32>,
}

impl GroupMinutes {
    /// Decodes the `selected` rows of a row group whose row range is `rows`. With `with_sums`, decodes all
    /// rows, because the sums require it.
    pub(crate) fn load_group(
        &mut self,
        index: &MinuteIndex,
        group: usize,
        rows: Range<u32>,
        selected: Range<u32>,
        with_sums: bool,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        let selected = if with_sums { rows.clone() } else { selected };
        let relative = |row: u32| (row - rows.start) as usize;
        let mismatch = || corrupt_index("does not match the rows of the row group");
        let missing = || corrupt_index("missing for row group");
        let ((raw_len, compressed), sums) = take_compressed(index.part_bytes(group)).ok_or_else(missing)?;
        decompressor.decompress(compressed, raw_len, &mut self.buffer)?;
        let range = relative(selected.start)..relative(selected.end);
        self.decoded.read_minutes(&self.buffer, rows.len(), range).ok_or_else(mismatch)?;
        if with_sums {
            let ((raw_len, compressed), _) = take_compressed(sums).ok_or_else(missing)?;
            decompressor.decompress(compressed, raw_len, &mut self.buffer)?;
            self.decoded.read_sums(&self.buffer).ok_or_else(mismatch)?;
        }
        self.first_row = selected.start;
        Ok(())
    }

    /// Returns the end timestamp of the minute of each of `rows`, which must have been loaded.
    pub(crate) fn minute_ends(&self, rows: &Range<u32>) -> &[Timestamp] {
        &self.decoded.minute_ends[self.relative_range(rows)]
    }

    /// Returns surrogate line lengths for `rows`. Over any window aligned to [`SUM_INTERVAL_NANOS`], they
    /// have the same sum as the real lengths.
    pub(crate) fn lengths(&self, rows: &Range<u32>) -> &[u32] {
        &self.decoded.lengths[self.relative_range(rows)]
    }

    fn relative_range(&self, rows: &Range<u32>) -> Range<usize> {
        (rows.start - self.first_row) as usize..(rows.end - self.first_row) as usize
    }
}

impl DecodedMinutes {
    /// Decodes the minutes of the `selected` rows, or `None` if the data is malformed or not of `rows` rows.
    fn read_minutes(&mut self, mut bytes: &[u8], rows: usize, selected: Range<usize>) -> Option<()> {
        let Self { minute_ends, run_starts, .. } = self;
        minute_ends.clear();
        minute_ends.reserve(selected.len());
        run_starts.clear();
        let (mut minute, mut row) = (0i64, 0);
        // Stop after the last selected row.
        let end = if selected.end == rows { usize::MAX } else { selected.end };
        while !bytes.is_empty() && row < end {
            let (mut count, mut rest) = get_varint(bytes)?;
            let mut gap = None;
            minute = minute.wrapping_add(1);
            if count == 0 {
                let (encoded_gap, after) = get_varint(rest)?;
                minute = minute.wrapping_add(unzigzag(encoded_gap));
                gap = Some(unzigzag(encoded_gap));
                (count, rest) = get_varint(after)?;
            }
            if starts_run(minute, gap) {
                run_starts.push(minute_ends.len());
            }
            row = usize::try_from(count).ok()?.checked_add(row).filter(|row| *row <= rows)?;
            let selected_so_far = row.min(selected.end).saturating_sub(selected.start);
            minute_ends.resize(selected_so_far.max(minute_ends.len()), minute.saturating_mul(MINUTE));
            bytes = rest;
        }
        (row == rows || row >= end).then_some(())
    }

    /// Decodes the sums. Returns `None` unless there is exactly one per run.
    fn read_sums(&mut self, mut bytes: &[u8]) -> Option<()> {
        self.lengths.clear();
        self.lengths.resize(self.minute_ends.len(), 0);
        for run_start in &self.run_starts {
            let (sum, rest) = get_varint(bytes)?;
            *self.lengths.get_mut(*run_start)? = u32::try_from(sum).ok()?;
            bytes = rest;
        }
        bytes.is_empty().then_some(())
    }
}

#[cfg(test)]
mod tests;
