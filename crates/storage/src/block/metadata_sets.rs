//! Metadata sets: a dictionary encoding of structured metadata, per row group.
//!
//! The `metadata` column is a Parquet map and slow to decode, but most rows have one of a few sets, such as
//! `{detected_level="info"}`. This section stores a dictionary of sets for each row group, and a set ID for
//! each row.
//!
//! With up to 16 sets, IDs are bit-packed at 4 bits. For random IDs, that compresses 25% smaller than one
//! byte per row and decodes three times as fast. Compressed, the IDs cost almost nothing for runs of equal
//! rows, and at most 3 bits per row.
//!
//! High-cardinality names, such as `trace_id`, would produce too many sets. They are excluded from the row
//! group's sets and stored only in the map.
//!
//! ```text
//! per row group (see `row_group_parts`): varint excluded names · each: varint length, name · u32 raw length
//!     · zstd( varint sets · each: varint length, packed labels · set IDs, omitted if there is one set )
//! set IDs: two per byte, low nibble first; or one per byte (over 16 sets, and in legacy blocks)
//! ```

mod build;
mod conditions;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;
use skald_model::varint::get_varint;
use skald_model::{Labels, LabelsRef, MetadataProjection};

pub(crate) use build::{MetadataSetsBuilder, project};
pub(crate) use conditions::{ConditionSet, SetConditions};

use super::codec::{take_length_prefixed, take_string};
use super::delta::unpack_nibbles;
use super::error::{Result, corrupt};
use super::page::Decompressor;
use super::row_group_parts::RowGroupParts;

/// Maximum number of sets per row group.
const MAX_SETS: usize = 255;
/// Maximum number of sets for which IDs are packed at 4 bits.
const MAX_4_BIT_SETS: usize = 16;

/// The metadata sets section of a block. Row groups are decoded on demand.
#[derive(Debug)]
pub(crate) struct MetadataSets {
    section: RowGroupParts,
    headers: Vec<Option<GroupHeader>>,
}

/// The uncompressed fields at the start of a row group's part.
#[derive(Debug)]
struct GroupHeader {
    /// Offset of the compressed payload within the part.
    payload_offset: usize,
    raw_len: usize,
    excluded_names: Vec<String>,
    /// The names that occur in the sets, computed on first use.
    names: OnceLock<BTreeSet<String>>,
}

/// Decodes the sets of the current row group. Recent row groups stay in a FIFO cache, because a top-k scan
/// alternates between them.
#[derive(Debug, Default)]
pub(crate) struct GroupSets {
    cache: [DecodedSets; Self::CACHE_SLOTS],
    /// The cache slot of the current row group.
    current: usize,
    /// The cache slot to evict next.
    next_slot: usize,
    buffer: Vec<u8>,
}

/// The decoded sets of one row group.
#[derive(Debug, Default)]
struct DecodedSets {
    group: Option<usize>,
    first_row: u32,
    sets: Vec<Labels>,
    /// The set ID of each row. Empty if there is only one set.
    set_ids: Vec<u8>,
}

fn corrupt_sets(detail: &str) -> super::Error {
    corrupt("metadata sets", detail)
}

impl MetadataSets {
    /// Opens the section and parses the row group headers. The caller must have verified its checksum.
    pub(crate) fn open(section: Bytes, groups: usize) -> Result<Self> {
        let section = RowGroupParts::open(section, groups, "metadata sets")?;
        let parse = |part: &[u8]| match part {
            [] => Ok(None),
            part => GroupHeader::parse(part).map(Some).ok_or_else(|| corrupt_sets("truncated header")),
        };
        let headers = section.iter().map(parse).collect::<Result<_>>()?;
        Ok(Self { section, headers })
    }

    /// Returns `true` if the row group has sets and excludes none of the names in `projection`.
    pub(crate) fn covers(&self, group: usize, projection: &MetadataProjection) -> bool {
        self.header(group)
            .is_some_and(|header| !header.excluded_names.iter().any(|name| projection.includes(name)))
    }

    /// Returns `true` if any set of the row group contains a name in `projection`.
    pub(crate) fn contains_any(
        &self,
        group: usize,
        projection: &MetadataProjection,
        decompressor: &mut Decompressor,
    ) -> Result<bool> {
        let header = self.header(group).ok_or_else(|| corrupt_sets("missing for row group"))?;
        let names = match header.names.get() {
            Some(names) => names,
            None => {
                let (mut buffer, mut sets) = (Vec::new(), Vec::new());
                let payload = &self.part_bytes(group)[header.payload_offset..];
                decompressor.decompress(payload, header.raw_len, &mut buffer)?;
                read_sets(&buffer, &mut sets).ok_or_else(|| corrupt_sets("malformed sets"))?;
                let names = sets.iter().flat_map(Labels::iter).map(|(name, _)| name.to_owned()).collect();
                header.names.get_or_init(|| names)
            }
        };
        Ok(names.iter().any(|name| projection.includes(name)))
    }

    /// Returns `true` if the row group has sets and does not exclude `name`.
    fn covers_name(&self, group: usize, name: &str) -> bool {
        self.header(group)
            .is_some_and(|header| !header.excluded_names.iter().any(|excluded| excluded == name))
    }

    /// Returns `true` if the row group has sets.
    pub(crate) fn has_group(&self, group: usize) -> bool {
        self.header(group).is_some()
    }

    /// Returns the row group's encoded part, which is empty if it has no sets.
    pub(crate) fn part_bytes(&self, group: usize) -> &[u8] {
        self.section.get(group)
    }

    fn header(&self, group: usize) -> Option<&GroupHeader> {
        self.headers.get(group)?.as_ref()
    }

    pub(crate) fn section_len(&self) -> usize {
        self.section.section_len()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let names = |p: &GroupHeader| {
            p.excluded_names.iter().map(|n| n.capacity() + size_of::<String>()).sum::<usize>()
        };
        self.section.memory_bytes()
            + self.headers.capacity() * size_of::<Option<GroupHeader>>()
            + self.headers.iter().flatten().map(names).sum::<usize>()
    }
}

impl GroupHeader {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let (count, mut rest) = get_varint(bytes)?;
        let excluded_names = (0..count).map(|_| take_string(&mut rest)).collect::<Option<_>>()?;
        let (raw_len, payload) = rest.split_first_chunk::<4>()?;
        let (payload_offset, raw_len) = (bytes.len() - payload.len(), u32::from_le_bytes(*raw_len) as usize);
        Some(Self { payload_offset, raw_len, excluded_names, names: OnceLock::new() })
    }
}

/// Parses the dictionary at the start of a decompressed payload. Returns the offset at which it ends.
fn read_sets(buffer: &[u8], sets: &mut Vec<Labels>) -> Option<usize> {
    let (count, mut rest) = get_varint(buffer)?;
    sets.clear();
    for _ in 0..count {
        sets.push(Labels::from_packed(take_length_prefixed(&mut rest)?)?);
    }
    Some(buffer.len() - rest.len())
}

impl GroupSets {
    const CACHE_SLOTS: usize = 8;

    /// Invalidates the cache. Must be called before reading another block.
    pub(crate) fn reset(&mut self) {
        self.cache.iter_mut().for_each(|sets| sets.group = None);
    }

    /// Makes `group` the current row group, decoding it on a cache miss. `rows` is its row range.
    pub(crate) fn load_group(
        &mut self,
        section: &MetadataSets,
        group: usize,
        rows: Range<u32>,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        if self.group() == Some(group) {
            return Ok(());
        }
        if let Some(slot) = self.cache.iter().position(|sets| sets.group == Some(group)) {
            self.current = slot;
            return Ok(());
        }
        self.current = self.next_slot;
        self.next_slot = (self.next_slot + 1) % Self::CACHE_SLOTS;
        self.cache[self.current].decode(section, group, rows, decompressor, &mut self.buffer)
    }

    fn group(&self) -> Option<usize> {
        self.cache[self.current].group
    }

    /// Returns the metadata of a row in the current row group, without the excluded names.
    #[inline]
    pub(crate) fn get(&self, row: u32) -> LabelsRef<'_> {
        self.cache[self.current].sets[usize::from(self.set_id(row))].as_ref()
    }

    /// Returns the set ID of a row in the current row group.
    #[inline]
    pub(crate) fn set_id(&self, row: u32) -> u8 {
        let sets = &self.cache[self.current];
        sets.set_ids.get((row - sets.first_row) as usize).copied().unwrap_or(0)
    }

    /// Returns the dictionary of the current row group.
    pub(crate) fn sets(&self) -> &[Labels] {
        &self.cache[self.current].sets
    }

    /// Returns the set IDs of `rows`, or an empty slice if there is only one set.
    pub(crate) fn set_ids(&self, rows: &Range<u32>) -> &[u8] {
        let sets = &self.cache[self.current];
        let range = (rows.start - sets.first_row) as usize..(rows.end - sets.first_row) as usize;
        sets.set_ids.get(range).unwrap_or_default()
    }
}

impl DecodedSets {
    fn decode(
        &mut self,
        section: &MetadataSets,
        group: usize,
        rows: Range<u32>,
        decompressor: &mut Decompressor,
        buffer: &mut Vec<u8>,
    ) -> Result<()> {
        self.group = None;
        let header = section.header(group).ok_or_else(|| corrupt_sets("missing for row group"))?;
        let payload = &section.part_bytes(group)[header.payload_offset..];
        decompressor.decompress(payload, header.raw_len, buffer)?;
        let set_ids_offset =
            read_sets(buffer, &mut self.sets).ok_or_else(|| corrupt_sets("malformed sets"))?;
        let encoded = &buffer[set_ids_offset..];
        self.set_ids.clear();
        if self.sets.len() <= MAX_4_BIT_SETS && encoded.len() == rows.len().div_ceil(2) {
            unpack_nibbles(encoded, &mut self.set_ids);
            self.set_ids.truncate(rows.len());
        } else {
            self.set_ids.extend_from_slice(encoded);
        }
        let is_valid = match self.sets.len() {
            1 => encoded.is_empty(),
            sets => {
                let max_id = self.set_ids.iter().copied().max().map_or(0, usize::from);
                self.set_ids.len() == rows.len() && max_id < sets
            }
        };
        if !is_valid {
            return Err(corrupt_sets("set IDs do not match the row count or the dictionary"));
        }
        self.first_row = rows.start;
        self.group = Some(group);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use skald_model::varint::put_varint;

    use super::*;
    use crate::block::codec::put_length_prefixed;
    use crate::block::page::Compressor;
    use crate::block::row_group_parts::RowGroupPartsBuilder;

    #[test]
    fn decodes_4_bit_and_8_bit_set_ids() {
        let sets = ["info", "error", "warn"].map(|level| Labels::from_pairs([("level", level)]));
        let decode = |encoded: &[u8]| {
            let (mut raw, mut part) = (Vec::new(), vec![0]);
            put_varint(&mut raw, sets.len() as u64);
            sets.iter().for_each(|set| put_length_prefixed(&mut raw, set.packed()));
            raw.extend_from_slice(encoded);
            part.extend_from_slice(&(raw.len() as u32).to_le_bytes());
            part.extend_from_slice(Compressor::new(1).unwrap().compress(&raw).unwrap());
            let mut parts = RowGroupPartsBuilder::default();
            parts.add(&part);
            let section = MetadataSets::open(parts.finish().into(), 1).unwrap();
            let mut group = GroupSets::default();
            let result = group.load_group(&section, 0, 10..15, &mut Decompressor::default());
            result.map(|()| group.set_ids(&(10..15)).to_vec()).map_err(|e| e.to_string())
        };
        assert_eq!(decode(&[0, 2, 1, 1, 2]), Ok(vec![0, 2, 1, 1, 2]));
        assert_eq!(decode(&[0x20, 0x11, 0x02]), Ok(vec![0, 2, 1, 1, 2]));
        assert!(decode(&[0x30, 0x11, 0x02]).is_err(), "set ID 3 is out of range");
        assert!(decode(&[0x20, 0x11]).is_err(), "too few rows");
    }
}
