//! The minute index: how many rows each stream has in each minute, and how many bytes of lines in five.
//!
//! Most queries that count have steps of whole minutes. They need to know the minute of each row, not its time, and the minutes
//! take a fifth of the space of the times. Rows of a stream follow each other in order of time, so the numbers of rows in one
//! minute after the other tell the minute of each row.
//!
//! ```text
//! part of a row group (see `group_parts`): minutes · sums, or nothing; both as u32 raw length · u32 stored length · zstd
//! minutes: of one stream after the other, each minute with rows: varint rows. Before the first one of a stream, and after a gap,
//!          a zero, and the signed varint distance from the minute after the last one
//! sums:    varint bytes of the lines in each run of minutes, which ends with a stream, before a gap, and every five minutes
//! ```
//!
//! A minute begins after its first nanosecond and ends with the first one of the next, as the windows of queries do.

mod build;

use std::ops::Range;

use bytes::Bytes;
use skald_model::Timestamp;
use skald_model::labels::get_varint;
use skald_model::time::MINUTE;

pub(crate) use build::MinuteIndexBuilder;

use super::error::{Error, Result, corrupt};
use super::group_parts::GroupParts;
use super::page::{Decompressor, take_compressed};
use super::thrift::unzigzag;

/// Number of minutes for which the bytes of lines are summed up. Sums for each minute would take more than twice the space.
pub(crate) const SUMMED_MINUTES: i64 = 5;
/// The borders of sums are multiples of this time.
pub(crate) const SUMMED_TIME: i64 = SUMMED_MINUTES * MINUTE;

/// The minute index of a block.
#[derive(Debug)]
pub(crate) struct MinuteIndex(GroupParts);

fn damaged(detail: &str) -> Error {
    corrupt("minute index", detail)
}

/// Returns true if a run of minutes ends before the minute with this number: `distance` minutes lie between.
fn begins_run(minute: i64, distance: Option<i64>) -> bool {
    distance.is_some() || minute.wrapping_sub(1) % SUMMED_MINUTES == 0
}

impl MinuteIndex {
    /// Reads the head of a section whose checksum has been verified.
    pub(crate) fn open(section: Bytes, groups: usize) -> Result<Self> {
        Ok(Self(GroupParts::open(section, groups, "minute index")?))
    }

    /// Returns true if the minutes of the rows of a row group are known.
    pub(crate) fn has_minutes(&self, group: usize) -> bool {
        !self.part_bytes(group).is_empty()
    }

    /// Returns true if the sums of a row group are known, too.
    pub(crate) fn has_sums(&self, group: usize) -> bool {
        take_compressed(self.part_bytes(group)).is_some_and(|(_, sums)| !sums.is_empty())
    }

    /// Returns the bytes of a row group's part; none if nothing is known of it.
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

/// The minutes of the rows of one row group, and the sums of their lines if they are wanted.
#[derive(Debug, Default)]
pub(crate) struct GroupMinutes {
    first_row: u32,
    rows: MinuteRows,
    buffer: Vec<u8>,
}

#[derive(Debug, Default)]
struct MinuteRows {
    /// The end of the minute of each row.
    ends: Vec<Timestamp>,
    /// The first row of each run of minutes.
    runs: Vec<usize>,
    /// For the first row of a run the bytes of all lines of the run; 0 for the others.
    lengths: Vec<u32>,
}

impl GroupMinutes {
    /// Turns to the wanted ones of the rows of a row group. Sums are known only of all rows.
    pub(crate) fn turn_to(
        &mut self,
        all: &MinuteIndex,
        group: usize,
        (rows, wanted): (Range<u32>, Range<u32>),
        with_sums: bool,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        let wanted = if with_sums { rows.clone() } else { wanted };
        let place = |row: u32| (row - rows.start) as usize;
        let do_not_fit = || damaged("it does not fit the rows");
        let missing = || damaged("a row group has none");
        let ((raw_len, stored), sums) = take_compressed(all.part_bytes(group)).ok_or_else(missing)?;
        decompressor.decompress(stored, raw_len, &mut self.buffer)?;
        let places = place(wanted.start)..place(wanted.end);
        self.rows.read_minutes(&self.buffer, rows.len(), places).ok_or_else(do_not_fit)?;
        if with_sums {
            let ((raw_len, stored), _) = take_compressed(sums).ok_or_else(missing)?;
            decompressor.decompress(stored, raw_len, &mut self.buffer)?;
            self.rows.read_sums(&self.buffer).ok_or_else(do_not_fit)?;
        }
        self.first_row = wanted.start;
        Ok(())
    }

    /// Returns the ends of the minutes of some rows of the row group at hand.
    pub(crate) fn ends(&self, rows: &Range<u32>) -> &[Timestamp] {
        &self.rows.ends[self.places(rows)]
    }

    /// Returns numbers for some rows of the row group at hand. In any window whose borders are multiples of [`SUMMED_TIME`], they
    /// have the same sum as the lengths of the lines.
    pub(crate) fn lengths(&self, rows: &Range<u32>) -> &[u32] {
        &self.rows.lengths[self.places(rows)]
    }

    fn places(&self, rows: &Range<u32>) -> Range<usize> {
        (rows.start - self.first_row) as usize..(rows.end - self.first_row) as usize
    }
}

impl MinuteRows {
    /// Reads the minutes of the wanted ones of `rows` rows. Returns `None` if there are more or fewer rows.
    fn read_minutes(&mut self, mut bytes: &[u8], rows: usize, wanted: Range<usize>) -> Option<()> {
        let Self { ends, runs, .. } = self;
        ends.clear();
        ends.reserve(wanted.len());
        runs.clear();
        let (mut minute, mut row) = (0i64, 0);
        // Nothing is read after the last wanted row.
        let end = if wanted.end == rows { usize::MAX } else { wanted.end };
        while !bytes.is_empty() && row < end {
            let (mut count, mut rest) = get_varint(bytes)?;
            let mut distance = None;
            minute = minute.wrapping_add(1);
            if count == 0 {
                let (told, after) = get_varint(rest)?;
                minute = minute.wrapping_add(unzigzag(told));
                distance = Some(unzigzag(told));
                (count, rest) = get_varint(after)?;
            }
            if begins_run(minute, distance) {
                runs.push(ends.len());
            }
            row = usize::try_from(count).ok()?.checked_add(row).filter(|row| *row <= rows)?;
            let known = row.min(wanted.end).saturating_sub(wanted.start);
            ends.resize(known.max(ends.len()), minute.saturating_mul(MINUTE));
            bytes = rest;
        }
        (row == rows || row >= end).then_some(())
    }

    /// Reads the sums of the runs. Returns `None` if there are more or fewer.
    fn read_sums(&mut self, mut bytes: &[u8]) -> Option<()> {
        self.lengths.clear();
        self.lengths.resize(self.ends.len(), 0);
        for first in &self.runs {
            let (sum, rest) = get_varint(bytes)?;
            *self.lengths.get_mut(*first)? = u32::try_from(sum).ok()?;
            bytes = rest;
        }
        bytes.is_empty().then_some(())
    }
}

#[cfg(test)]
mod tests;
