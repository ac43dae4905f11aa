//! *Stored aggregates*: the partial aggregates of a query's leaf over the blocks of one day.
//!
//! Each is the object `_skald/aggregates/<tenant>/<date>/<leaf>.aggregate`. It is derived data, so the last writer wins, and it
//! is safe to delete. See `docs/internals/stored-aggregates.md`.
//!
//! ```text
//! i64 time of writing, in Unix seconds · records · u32 CRC-32 of the object's path and of all that precedes
//! record: varint length, block path · u128 inputs · i64 first timestamp · varints: cell length in nanoseconds, cells
//!         · u32 raw length · u32 compressed length · zstd(partial aggregate)
//! ```

mod store;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use skald_model::TimeGrid;
use skald_model::varint::{put_length_prefixed, put_varint, take_varint};
pub use store::{AggregateName, AggregateStore, ListedAggregate, MAX_UNUSED};

use crate::block::codec::{compress_parts, take_string};
use crate::block::page::{Decompressor, take_compressed};
use crate::block::{self, corrupt};
use crate::table::BlockEntry;

/// The size limit of an object. A query over 30 days decodes 30 of them.
pub const MAX_DAY_BYTES: usize = 4 << 20;
/// The limit for the uncompressed aggregate of one record.
pub const MAX_RECORD_RAW_BYTES: usize = 8 << 20;
/// A window that moves into a block adds a record each time. Beyond this many, the oldest is dropped.
const MAX_BLOCK_RECORDS: usize = 128;
/// The approximate size of a record without its aggregate.
const RECORD_OVERHEAD_BYTES: usize = 160;

/// The partial aggregate of a leaf over the entries of one block that are in a grid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// A hash of all else that decides which entries count: removal rules, and earlier blocks that may have duplicates.
    pub inputs: u128,
    /// The cells of the aggregate.
    pub grid: TimeGrid,
    compressed: Arc<[u8]>,
}

/// Decompresses the aggregates of records.
#[derive(Default)]
pub struct RecordReader(Decompressor);

/// The records of one leaf and day, by the path of their block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DayAggregates {
    blocks: BTreeMap<Arc<str>, Arc<[Record]>>,
    bytes: usize,
    /// When the object was last written, in Unix seconds.
    pub written: Option<i64>,
}

impl Record {
    /// Compresses an `aggregate` in the encoding of `skald-logql`. Returns `None` if it is too large.
    pub fn new(inputs: u128, grid: TimeGrid, aggregate: &[u8]) -> Option<Self> {
        if aggregate.len() > MAX_RECORD_RAW_BYTES {
            return None;
        }
        Some(Self { inputs, grid, compressed: compress_parts(&[aggregate]).ok()?.into() })
    }

    /// Returns the approximate size in memory and in the store.
    pub fn bytes(&self) -> usize {
        RECORD_OVERHEAD_BYTES + self.compressed.len()
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.inputs.to_le_bytes());
        out.extend_from_slice(&self.grid.start.to_le_bytes());
        put_varint(out, self.grid.cell_nanos as u64);
        put_varint(out, self.grid.cells.into());
        out.extend_from_slice(&self.compressed);
    }

    fn take(rest: &mut &[u8]) -> Option<Self> {
        let inputs = u128::from_le_bytes(take_array(rest)?);
        let grid = TimeGrid {
            start: i64::from_le_bytes(take_array(rest)?),
            cell_nanos: i64::try_from(take_varint(rest)?).ok().filter(|nanos| *nanos > 0)?,
            cells: take_varint(rest)?.try_into().ok()?,
        };

        let before = *rest;
        take_compressed(rest).filter(|aggregate| aggregate.uncompressed_size <= MAX_RECORD_RAW_BYTES)?;
        Some(Self { inputs, grid, compressed: before[..before.len() - rest.len()].into() })
    }
}

fn take_array<const LEN: usize>(rest: &mut &[u8]) -> Option<[u8; LEN]> {
    rest.split_off(..LEN)?.try_into().ok()
}

impl RecordReader {
    /// Returns the encoded aggregate of `record`.
    ///
    /// # Errors
    /// Fails if it is malformed despite its checksum.
    pub fn read(&mut self, record: &Record) -> block::Result<Vec<u8>> {
        let compressed = take_compressed(&mut &record.compressed[..])
            .ok_or_else(|| corrupt("stored aggregate", "truncated"))?;
        compressed.decompress(&mut self.0)
    }
}

impl DayAggregates {
    /// Returns the records of the block at `path`.
    pub fn records(&self, path: &str) -> &[Record] {
        self.blocks.get(path).map_or(&[], |records| records)
    }

    /// Returns the approximate size in memory and in the store.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a record of the block at `path`. Returns `false` if that would exceed [`MAX_DAY_BYTES`].
    ///
    /// A block keeps the records for two inputs: the latest, and the first, which is valid again once a delete request turns
    /// out not to affect the block.
    pub fn insert(&mut self, path: &str, record: Record) -> bool {
        let old = self.records(path);
        if old.iter().any(|known| known.inputs == record.inputs && known.grid == record.grid) {
            return true;
        }

        let mut records = old.to_vec();
        records.retain(|known| known.inputs == record.inputs || known.inputs == old[0].inputs);
        records.push(record);
        records.drain(..records.len().saturating_sub(MAX_BLOCK_RECORDS));

        let bytes = self.bytes - total_bytes(old) + total_bytes(&records);
        if bytes <= MAX_DAY_BYTES {
            self.bytes = bytes;
            self.blocks.insert(path.into(), records.into());
        }
        bytes <= MAX_DAY_BYTES
    }

    /// Adds the records of `other`, as far as they fit.
    pub fn merge(&mut self, other: &Self) {
        for (path, records) in &other.blocks {
            for record in records.iter() {
                self.insert(path, record.clone());
            }
        }
    }

    /// Returns `true` if there are records of other blocks than `blocks`, which are sorted by path.
    pub fn has_other_blocks(&self, blocks: &[Arc<BlockEntry>]) -> bool {
        self.blocks.keys().any(|path| !contains(blocks, path))
    }

    /// Drops the records of other blocks than `blocks`, which are sorted by path.
    pub fn retain_blocks(&mut self, blocks: &[Arc<BlockEntry>]) {
        self.blocks.retain(|path, _| contains(blocks, path));
        self.bytes = self.blocks.values().map(|records| total_bytes(records)).sum();
    }

    fn encode(&self, location: &str) -> Vec<u8> {
        let mut out = self.written.unwrap_or(0).to_le_bytes().to_vec();
        for (path, records) in &self.blocks {
            for record in records.iter() {
                put_length_prefixed(&mut out, path.as_bytes());
                record.put(&mut out);
            }
        }
        out.extend(checksum(location, &out));
        out
    }

    fn decode(location: &str, object: &[u8]) -> Option<Self> {
        let (mut rest, stored_checksum) = object.split_last_chunk()?;
        if checksum(location, rest) != *stored_checksum {
            return None;
        }

        let mut day = Self { written: Some(i64::from_le_bytes(take_array(&mut rest)?)), ..Self::default() };
        while !rest.is_empty() {
            day.insert(&take_string(&mut rest)?, Record::take(&mut rest)?);
        }
        Some(day)
    }
}

fn contains(blocks: &[Arc<BlockEntry>], path: &str) -> bool {
    blocks.binary_search_by(|block| block.path.as_str().cmp(path)).is_ok()
}

fn total_bytes(records: &[Record]) -> usize {
    records.iter().map(Record::bytes).sum()
}

/// Covers the location, so that an intact object of another leaf or tenant is rejected.
fn checksum(location: &str, body: &[u8]) -> [u8; 4] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(location.as_bytes());
    crc.update(body);
    crc.finalize().to_le_bytes()
}
