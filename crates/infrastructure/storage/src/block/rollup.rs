//! Rollup: pre-aggregated row counts per minute and line bytes per five minutes, grouped by
//! low-cardinality labels.
//!
//! Most counting queries group by such labels: application, namespace, level. Rows with the same values for
//! them form a *class*. All other label and metadata names are *excluded*, that is, ignored. A thousand
//! streams may have only a hundred classes, and a query that sums classes needs no other part of the block.
//! The Delta log records where the rollup is in the file, so a query fetches it with one small read.
//!
//! ```text
//! classes · rows · bytes; each as u32 raw length · u32 compressed length · zstd
//! classes: varint excluded name count · each: varint length, name · i64 first minute · varint minute count
//!          · varint class count · each: varint length, labels · varint length, metadata
//!            · varint count of streams whose first row is in the class
//! rows:    per class and minute: varint row count
//! bytes:   per class and five-minute bucket: varint line bytes + 1, or 0 if there are no rows
//! ```
//!
//! Like the range windows of queries, minutes and buckets exclude their start and include their end.

mod build;

use skald_model::time::MINUTE;
use skald_model::varint::{take_length_prefixed, take_varint};
use skald_model::{Labels, Timestamp};

pub(crate) use build::{LEVEL_NAMES, RollupBuilder};

use super::codec::{decompress_parts, take_string};
use super::error::{Result, corrupt};

/// The interval over which line bytes are summed. Sums per minute would take more than twice the space.
const SUM_INTERVAL_MINUTES: i64 = 5;
/// Maximum number of classes in a block.
const MAX_CLASSES: usize = 256;
/// Maximum minutes in a block, which covers one day. A minute excludes its start, so an entry at exactly
/// 00:00 falls into the last minute of the previous day, which adds one.
const MINUTES_PER_BLOCK: usize = 24 * 60 + 1;
/// A block must start within this many minutes of the Unix epoch, so that no timestamp overflows.
const MAX_FIRST_MINUTE: u64 = i64::MAX as u64 / MINUTE as u64 - 2 * MINUTES_PER_BLOCK as u64;
/// Counters of up to this size can be summed in under a millisecond.
const SMALL_INDEX_BYTES: usize = 64 << 10;

/// The rollup of a block.
#[derive(Debug)]
pub struct Rollup {
    excluded_names: Vec<String>,
    classes: Vec<RowClass>,
    /// End of the first minute, in minutes since the Unix epoch.
    first_minute: i64,
    rows: ClassCounters,
    bytes: ClassCounters,
}

/// The rows of a block that have equal labels and structured metadata, ignoring the excluded names.
#[derive(Debug)]
pub struct RowClass {
    /// Stream labels, without the excluded names.
    pub labels: Labels,
    /// Structured metadata, without the excluded names.
    pub metadata: Labels,
    /// Number of streams whose first row is in this class.
    pub streams: u64,
    index: usize,
}

/// Varint-encoded counters, the same number for each class.
#[derive(Debug)]
struct ClassCounters {
    data: Vec<u8>,
    /// End offset of each class's counters in `data`.
    ends: Vec<usize>,
    /// Sum of each class's counters.
    totals: Vec<u64>,
}

/// Returns the five-minute bucket that contains `minute`. Both are numbered by their end: bucket 1 has minutes 1 to 5.
fn bucket_for_minute(minute: i64) -> i64 {
    (minute - 1).div_euclid(SUM_INTERVAL_MINUTES) + 1
}

impl Rollup {
    /// Decodes a checksum-verified section.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`](super::Error::Corrupt) if the section is malformed.
    pub fn read(section: &[u8]) -> Result<Self> {
        let [classes, rows, bytes] = decompress_parts(section, "rollup")?;
        Self::decode(&classes, rows, bytes).ok_or_else(|| corrupt("rollup", "malformed"))
    }

    fn decode(mut encoded_classes: &[u8], encoded_rows: Vec<u8>, encoded_bytes: Vec<u8>) -> Option<Self> {
        let rest = &mut encoded_classes;
        let excluded_names = (0..take_varint(rest)?).map(|_| take_string(rest)).collect::<Option<_>>()?;

        let first_minute = i64::from_le_bytes(rest.split_off(..size_of::<i64>())?.try_into().ok()?);
        let minutes = usize::try_from(take_varint(rest)?).ok()?;
        if first_minute.unsigned_abs() >= MAX_FIRST_MINUTE || !(1..=MINUTES_PER_BLOCK).contains(&minutes) {
            return None;
        }

        let count = usize::try_from(take_varint(rest)?).ok()?;
        if count > MAX_CLASSES {
            return None;
        }
        let classes = (0..count).map(|index| RowClass::take(rest, index)).collect::<Option<_>>()?;

        let last_minute = first_minute + minutes as i64 - 1;
        let buckets = bucket_for_minute(last_minute) - bucket_for_minute(first_minute) + 1;
        let rows = ClassCounters::read(encoded_rows, count, minutes)?;
        let bytes = ClassCounters::read(encoded_bytes, count, buckets as usize)?;
        Some(Self { excluded_names, classes, first_minute, rows, bytes })
    }

    /// Returns the label and metadata names that were excluded for high cardinality. The rollup cannot serve
    /// queries that reference them.
    pub fn excluded_names(&self) -> &[String] {
        &self.excluded_names
    }

    /// Returns all classes. Each row of the block is in exactly one.
    pub fn classes(&self) -> &[RowClass] {
        &self.classes
    }

    /// Returns the total number of rows in `class`.
    pub fn rows(&self, class: &RowClass) -> u64 {
        self.rows.totals[class.index]
    }

    /// Returns `true` if summing all classes takes under a millisecond.
    pub fn is_small(&self) -> bool {
        self.rows.data.len() + self.bytes.data.len() <= SMALL_INDEX_BYTES
    }

    /// Returns the approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        let names: usize = self.excluded_names.iter().map(String::capacity).sum();
        let classes: usize = self.classes.iter().map(RowClass::memory_bytes).sum();
        size_of::<Self>() + names + classes + self.rows.memory_bytes() + self.bytes.memory_bytes()
    }

    /// Returns the resolution of [`Rollup::sums`] in nanoseconds. A query can use the rollup only if the
    /// boundaries of its range windows are multiples of this.
    pub fn unit(line_bytes: bool) -> i64 {
        if line_bytes { SUM_INTERVAL_MINUTES * MINUTE } else { MINUTE }
    }

    /// Returns the end timestamp and row count of each non-empty [time unit](Rollup::unit) of `class`. If
    /// `line_bytes` is set, returns the line bytes instead of the row count.
    pub fn sums(&self, class: &RowClass, line_bytes: bool) -> impl Iterator<Item = (Timestamp, u64)> {
        let counters = if line_bytes { &self.bytes } else { &self.rows };
        let first = if line_bytes { bucket_for_minute(self.first_minute) } else { self.first_minute };
        // Line bytes are stored plus one, which distinguishes empty lines from no rows.
        let bias = if line_bytes { 1 } else { 0 };

        let mut rest = counters.get(class.index);
        let values = std::iter::from_fn(move || take_varint(&mut rest));
        let non_empty = (first..).zip(values).filter(|(_, value)| *value > 0);
        non_empty.map(move |(end, value)| (end * Self::unit(line_bytes), value - bias))
    }
}

impl RowClass {
    /// Consumes the class at `index` from the start of `rest`.
    fn take(rest: &mut &[u8], index: usize) -> Option<Self> {
        let labels = Labels::from_packed(take_length_prefixed(rest)?)?;
        let metadata = Labels::from_packed(take_length_prefixed(rest)?)?;
        Some(Self { labels, metadata, streams: take_varint(rest)?, index })
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.labels.packed().len() + self.metadata.packed().len()
    }
}

impl ClassCounters {
    /// Parses `per_class` counters for each class. Returns `None` if `data` has a different number of them.
    fn read(data: Vec<u8>, classes: usize, per_class: usize) -> Option<Self> {
        let mut rest = &data[..];
        let mut ends = Vec::new();
        let mut totals = Vec::new();
        for _ in 0..classes {
            let mut total = 0u64;
            for _ in 0..per_class {
                total = total.saturating_add(take_varint(&mut rest)?);
            }
            ends.push(data.len() - rest.len());
            totals.push(total);
        }
        rest.is_empty().then_some(Self { data, ends, totals })
    }

    fn get(&self, class: usize) -> &[u8] {
        let start = if class == 0 { 0 } else { self.ends[class - 1] };
        &self.data[start..self.ends[class]]
    }

    fn memory_bytes(&self) -> usize {
        self.data.capacity() + (size_of::<usize>() + size_of::<u64>()) * self.ends.capacity()
    }
}

#[cfg(test)]
mod tests;
