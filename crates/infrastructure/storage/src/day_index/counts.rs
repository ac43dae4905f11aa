//! The counts of a day index: the [rollups](Rollup) of its blocks, as [records](super::records).
//!
//! The section stores each distinct class of the blocks' rollups once, as a key, and has one record per block
//! that refers to the keys by number.
//!
//! ```text
//! key:    varint length, packed labels · packed metadata
//! record: empty without a rollup, or varint excluded name count · each: varint length, name
//!         · per class: varint key, streams, rows · varint length, row sums · varint length, byte sums
//! sums:   per non-empty time unit, varints: units since the previous one or the block's start, sum
//! ```

use skald_model::varint::{put_length_prefixed, put_varint, take_length_prefixed, take_varint};
use skald_model::{Labels, Timestamp};

use super::records::{Records, RecordsBuilder, malformed};
use crate::block::{LEVEL_NAMES, Result, Rollup};
use crate::table::BlockEntry;

/// The rollups of all blocks of an index.
#[derive(Debug)]
pub struct CountTable(Records<CountClass>);

/// What the rows of a [class](crate::block::RowClass) have in common.
#[derive(Debug)]
pub struct CountClass {
    /// Stream labels, without the excluded names.
    pub labels: Labels,
    /// Structured metadata, without the excluded names.
    pub metadata: Labels,
}

/// The rollup of one block.
#[derive(Debug)]
pub struct BlockCounts<'a> {
    /// See [`Rollup::excluded_names`].
    pub excluded_names: Vec<&'a str>,
    /// Each row of the block is in exactly one class.
    pub classes: Vec<ClassCounts<'a>>,
}

/// The counts of one class in one block.
#[derive(Debug)]
pub struct ClassCounts<'a> {
    /// The position in [`CountTable::classes`].
    pub class: usize,
    /// The number of streams whose first row is in this class.
    pub streams: u64,
    /// The number of rows.
    pub rows: u64,
    row_sums: &'a [u8],
    byte_sums: &'a [u8],
    block_start: Timestamp,
}

impl CountTable {
    pub(super) fn decode(section: &[u8]) -> Result<Self> {
        let records = Records::decode(section, |mut key| {
            let labels = Labels::from_packed(take_length_prefixed(&mut key)?)?;
            Some(CountClass { labels, metadata: Labels::from_packed(key)? })
        });
        records.map(Self)
    }

    /// Returns the distinct classes of all blocks.
    pub fn classes(&self) -> &[CountClass] {
        &self.0.keys
    }

    /// Returns the rollup of `block`, which has this `ordinal` in the index, or `None` if it has none.
    ///
    /// # Errors
    /// Fails if the section is malformed.
    pub fn block(&self, ordinal: usize, block: &BlockEntry) -> Result<Option<BlockCounts<'_>>> {
        match self.0.record(ordinal)? {
            [] => Ok(None),
            record => self.decode_record(record, block.summary.min_ts).ok_or_else(malformed).map(Some),
        }
    }

    /// Returns `false` if no row of a block has structured metadata called `name`. `streams` are the labels of the
    /// block's streams.
    pub fn may_have_metadata<'l>(
        &self,
        block: &BlockCounts<'_>,
        mut streams: impl Iterator<Item = &'l Labels>,
        name: &str,
    ) -> bool {
        // `excluded_names` has one listing for an excluded stream label, and one for structured metadata of that name.
        // A listing that no label accounts for therefore stands for metadata. Log levels are not listed as metadata.
        let listings = block.excluded_names.iter().filter(|excluded| **excluded == name).count();
        let is_in_classes =
            block.classes.iter().any(|class| self.classes()[class.class].labels.get(name).is_some());
        let is_excluded_label = !is_in_classes && streams.any(|labels| labels.get(name).is_some());
        let label_listings = if is_excluded_label { 1 } else { 0 };

        LEVEL_NAMES.contains(&name) || listings > label_listings
    }

    fn decode_record<'a>(&self, mut rest: &'a [u8], block_start: Timestamp) -> Option<BlockCounts<'a>> {
        let mut excluded_names = Vec::new();
        for _ in 0..take_varint(&mut rest)? {
            excluded_names.push(str::from_utf8(take_length_prefixed(&mut rest)?).ok()?);
        }

        let mut classes = Vec::new();
        while !rest.is_empty() {
            let class = take_varint(&mut rest)?;
            if class >= self.classes().len() as u64 {
                return None;
            }
            classes.push(ClassCounts {
                class: class as usize,
                streams: take_varint(&mut rest)?,
                rows: take_varint(&mut rest)?,
                row_sums: take_length_prefixed(&mut rest)?,
                byte_sums: take_length_prefixed(&mut rest)?,
                block_start,
            });
        }
        Some(BlockCounts { excluded_names, classes })
    }
}

impl ClassCounts<'_> {
    /// Yields the end of each non-empty time unit with its sum: of line bytes if `line_bytes`, and otherwise of rows.
    pub fn sums(&self, line_bytes: bool) -> impl Iterator<Item = (Timestamp, u64)> {
        let unit = Rollup::unit(line_bytes);
        let mut rest = if line_bytes { self.byte_sums } else { self.row_sums };
        let mut end = self.block_start.div_euclid(unit);
        std::iter::from_fn(move || {
            end = end.saturating_add_unsigned(take_varint(&mut rest)?);
            Some((end.saturating_mul(unit), take_varint(&mut rest)?))
        })
    }
}

/// Encodes the record of `block`, and adds its classes to the dictionary of `records`.
pub(super) fn encode_record(block: &BlockEntry, rollup: &Rollup, records: &mut RecordsBuilder) -> Vec<u8> {
    let mut record = Vec::new();
    put_varint(&mut record, rollup.excluded_names().len() as u64);
    for name in rollup.excluded_names() {
        put_length_prefixed(&mut record, name.as_bytes());
    }

    for class in rollup.classes() {
        let mut key = Vec::new();
        put_length_prefixed(&mut key, class.labels.packed());
        key.extend_from_slice(class.metadata.packed());
        put_varint(&mut record, records.intern(&key).into());
        put_varint(&mut record, class.streams);
        put_varint(&mut record, rollup.rows(class));

        for line_bytes in [false, true] {
            let sums =
                encode_sums(rollup.sums(class, line_bytes), block.summary.min_ts, Rollup::unit(line_bytes));
            put_length_prefixed(&mut record, &sums);
        }
    }
    record
}

fn encode_sums(sums: impl Iterator<Item = (Timestamp, u64)>, block_start: Timestamp, unit: i64) -> Vec<u8> {
    let mut encoded = Vec::new();
    let mut previous = block_start.div_euclid(unit);
    for (end, sum) in sums {
        put_varint(&mut encoded, (end / unit).abs_diff(previous));
        put_varint(&mut encoded, sum);
        previous = end / unit;
    }
    encoded
}
