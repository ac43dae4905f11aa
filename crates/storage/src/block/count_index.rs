//! The count index: how many rows there are in each minute, and how many bytes of lines in five, by labels with few values.
//!
//! Most queries that count ask by such labels: the application, the namespace, the level. A thousand streams may have one of a
//! hundred different sets of them, so a query that adds up these few *classes* needs neither the streams nor the other parts of the
//! block. The table log tells where the count index lies, so it costs one small read.
//!
//! ```text
//! u32 CRC-32 of what follows · classes · rows · bytes; each as u32 raw length · u32 stored length · zstd
//! classes: varint names left out · each: varint length, name · i64 first minute · varint minutes
//!          · varint classes · each: varint length, labels · varint length, metadata · varint streams whose first row is in it
//! rows:    for each class and minute: varint rows
//! bytes:   for each class and run of five minutes: 0 if it has no rows; otherwise varint bytes of lines + 1
//! ```
//!
//! Minutes and runs begin and end as those of the [minute index](super::minutes).

mod build;

use skald_model::time::MINUTE;
use skald_model::{Labels, Timestamp};

pub(crate) use build::CountIndexBuilder;

use super::error::{Error, Result, corrupt};
use super::minutes::{SUMMED_MINUTES, SUMMED_TIME};
use super::page::{Decompressor, take_compressed};
use super::texts::{take_name, take_text, take_varint};
use crate::cache::Weigh;

/// Most classes of a block.
const CLASSES_MAX: usize = 256;
/// Minutes of a day. The first one has only the first nanosecond of the day.
const DAY_MINUTES: usize = 24 * 60 + 1;
/// An index with no more bytes of numbers is added up in some tenths of a millisecond.
const SHORT_BYTES: usize = 64 << 10;

/// The count index of a block.
#[derive(Debug)]
pub struct CountIndex {
    left_out: Vec<String>,
    classes: Vec<RowClass>,
    /// The number of the first minute: that of minutes up to its end.
    first: i64,
    rows: ClassNumbers,
    bytes: ClassNumbers,
}

/// All rows of a block that have the same labels and the same structured metadata, without the names that are left out.
#[derive(Debug)]
pub struct RowClass {
    /// The labels of their streams.
    pub labels: Labels,
    /// Their structured metadata.
    pub metadata: Labels,
    /// Number of streams whose first row is one of them.
    pub streams: u64,
    number: usize,
}

/// As many numbers for each class, as they are stored.
#[derive(Debug)]
struct ClassNumbers {
    text: Vec<u8>,
    /// The end of the numbers of each class.
    ends: Vec<usize>,
    /// What the numbers of each class add up to.
    totals: Vec<u64>,
}

fn damaged(detail: &str) -> Error {
    corrupt("count index", detail)
}

/// Returns the number of the run of minutes that has the minute with this number.
fn run_of(minute: i64) -> i64 {
    (minute - 1).div_euclid(SUMMED_MINUTES) + 1
}

impl CountIndex {
    /// Reads the part of a block that [`BlockSummary::counts_bytes`](super::BlockSummary::counts_bytes) tells.
    pub fn read(part: &[u8]) -> Result<Self> {
        let cut_short = || damaged("cut short");
        let (crc, mut rest) = part.split_first_chunk::<4>().ok_or_else(cut_short)?;
        if crc32fast::hash(rest) != u32::from_le_bytes(*crc) {
            return Err(damaged("the checksum does not match"));
        }
        let (mut decompressor, mut texts) = (Decompressor::default(), [const { Vec::new() }; 3]);
        for text in &mut texts {
            let ((raw_len, stored), after) = take_compressed(rest).ok_or_else(cut_short)?;
            decompressor.decompress(stored, raw_len, text)?;
            rest = after;
        }
        Self::of_texts(texts).ok_or_else(|| damaged("malformed"))
    }

    fn of_texts([classes, rows, bytes]: [Vec<u8>; 3]) -> Option<Self> {
        let rest = &mut &classes[..];
        let left_out = (0..take_varint(rest)?).map(|_| take_name(rest)).collect::<Option<_>>()?;
        let (first, after) = rest.split_first_chunk::<8>()?;
        let first = i64::from_le_bytes(*first);
        // So no time overflows.
        let is_near = first.unsigned_abs() < i64::MAX as u64 / MINUTE as u64 - 2 * DAY_MINUTES as u64;
        *rest = after;
        let minutes =
            usize::try_from(take_varint(rest)?).ok().filter(|n| is_near && (1..=DAY_MINUTES).contains(n))?;
        let count = usize::try_from(take_varint(rest)?).ok().filter(|n| *n <= CLASSES_MAX)?;
        let class = |number| {
            let labels = Labels::from_packed(take_text(rest)?)?;
            let metadata = Labels::from_packed(take_text(rest)?)?;
            Some(RowClass { labels, metadata, streams: take_varint(rest)?, number })
        };
        let classes = (0..count).map(class).collect::<Option<_>>()?;
        let runs = run_of(first + minutes as i64 - 1) - run_of(first) + 1;
        let (rows, bytes) =
            (ClassNumbers::read(rows, count, minutes)?, ClassNumbers::read(bytes, count, runs as usize)?);
        Some(Self { left_out, classes, first, rows, bytes })
    }

    /// Returns the names of labels and metadata with too many values. The index can't answer a query that looks at one of them.
    pub fn left_out(&self) -> &[String] {
        &self.left_out
    }

    /// Returns the classes of all rows.
    pub fn classes(&self) -> &[RowClass] {
        &self.classes
    }

    /// Returns the number of all rows of a class.
    pub fn rows(&self, class: &RowClass) -> u64 {
        self.rows.totals[class.number]
    }

    /// Returns true if adding up all classes takes some tenths of a millisecond at most.
    pub fn is_short(&self) -> bool {
        self.rows.text.len() + self.bytes.text.len() <= SHORT_BYTES
    }

    /// Returns the time of which the borders of a window have to be multiples, so that [`CountIndex::sums`] tells what is in it.
    pub fn unit(lengths: bool) -> i64 {
        if lengths { SUMMED_TIME } else { MINUTE }
    }

    /// Returns the number of rows of a class, or the bytes of their lines, in each [unit](CountIndex::unit) that has any, with the
    /// time at which the unit ends.
    pub fn sums(&self, class: &RowClass, lengths: bool) -> impl Iterator<Item = (Timestamp, u64)> {
        let (numbers, first, less) = match lengths {
            true => (&self.bytes, run_of(self.first), 1),
            false => (&self.rows, self.first, 0),
        };
        let mut rest = numbers.of(class.number);
        let numbers = std::iter::from_fn(move || take_varint(&mut rest));
        let any = (first..).zip(numbers).filter(|(_, number)| *number > 0);
        any.map(move |(end, number)| (end * Self::unit(lengths), number - less))
    }
}

impl ClassNumbers {
    /// Reads `each` numbers for each class. Returns `None` if there are more or fewer.
    fn read(text: Vec<u8>, classes: usize, each: usize) -> Option<Self> {
        let (mut rest, mut ends, mut totals) = (&text[..], Vec::new(), Vec::new());
        for _ in 0..classes {
            let mut total = 0u64;
            for _ in 0..each {
                total = total.saturating_add(take_varint(&mut rest)?);
            }
            ends.push(text.len() - rest.len());
            totals.push(total);
        }
        rest.is_empty().then_some(Self { text, ends, totals })
    }

    fn of(&self, class: usize) -> &[u8] {
        let start = if class == 0 { 0 } else { self.ends[class - 1] };
        &self.text[start..self.ends[class]]
    }
}

impl Weigh for CountIndex {
    fn weight(&self) -> usize {
        let names: usize = self.left_out.iter().map(String::capacity).sum();
        let labels = |class: &RowClass| class.labels.packed().len() + class.metadata.packed().len();
        let classes: usize = self.classes.iter().map(|class| size_of::<RowClass>() + labels(class)).sum();
        let numbers = |numbers: &ClassNumbers| numbers.text.capacity() + 16 * numbers.ends.capacity();
        size_of::<Self>() + names + classes + numbers(&self.rows) + numbers(&self.bytes)
    }
}

#[cfg(test)]
mod tests;
