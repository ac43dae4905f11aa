//! The sets of structured metadata that many rows share.
//!
//! The column `metadata` is a map, and slow to decode. But most rows have one of a few sets, such as
//! `{detected_level="info"}`. So a section lists the sets of each row group, and tells the set of each row by a number. Two numbers
//! share a byte if there are no more than 16 sets: where neighbours differ at random, this takes a quarter less than a byte for each,
//! and is read three times as fast. Compression leaves little of these numbers: nothing where neighbours are alike, and at most three
//! bits.
//!
//! Names with many values (`trace_id`) would make too many sets. They are left out of the sets of a row group, and only
//! the map has them.
//!
//! ```text
//! part of a row group (see `group_parts`): varint names left out · each: varint length, name · u32 raw length
//!       · zstd( varint sets · each: varint length, packed labels · the number of each row's set; nothing if there is one set )
//! numbers: of two rows in a byte, the first in the lower bits; or of one row in a byte, as blocks of older builds have them
//! ```

mod build;
mod conditions;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;
use skald_model::labels::get_varint;
use skald_model::{Labels, LabelsRef, MetadataNeeds};

pub(crate) use build::{MetadataSetsBuilder, project};
pub(crate) use conditions::{ConditionSet, SetConditions};

use super::delta::unpack_pairs;
use super::error::{Result, corrupt};
use super::group_parts::GroupParts;
use super::page::Decompressor;
use super::texts::{take_name, take_text};

/// Most sets of a row group.
const SETS_MAX: usize = 255;
/// Most sets of a row group with two numbers in a byte.
const PAIRED_SETS_MAX: usize = 16;

/// The section of a block, of which each part is decoded when it is needed.
#[derive(Debug)]
pub(crate) struct MetadataSets {
    section: GroupParts,
    parts: Vec<Option<Part>>,
}

/// The part of one row group.
#[derive(Debug)]
struct Part {
    /// The place of the compressed bytes in the part.
    stored: usize,
    raw_len: usize,
    left_out: Vec<String>,
    /// The names in the sets, once somebody has asked for them.
    names: OnceLock<BTreeSet<String>>,
}

/// The decoded sets of the row group at hand, and of those before it, as a search goes to and fro between them.
#[derive(Debug, Default)]
pub(crate) struct GroupSets {
    recent: [DecodedSets; Self::RECENT],
    /// The place of the row group at hand.
    current: usize,
    /// The place that the next row group gets.
    next: usize,
    buffer: Vec<u8>,
}

/// The decoded sets of one row group.
#[derive(Debug, Default)]
struct DecodedSets {
    group: Option<usize>,
    first_row: u32,
    sets: Vec<Labels>,
    /// The numbers of all rows; nothing if there is only one set.
    numbers: Vec<u8>,
}

fn damaged(detail: &str) -> super::Error {
    corrupt("metadata sets", detail)
}

impl MetadataSets {
    /// Reads the head of a section whose checksum has been verified.
    pub(crate) fn open(section: Bytes, groups: usize) -> Result<Self> {
        let section = GroupParts::open(section, groups, "metadata sets")?;
        let read = |part: &[u8]| match part {
            [] => Ok(None),
            part => Part::read(part).map(Some).ok_or_else(|| damaged("cut short")),
        };
        let parts = section.iter().map(read).collect::<Result<_>>()?;
        Ok(Self { section, parts })
    }

    /// Returns true if the sets of a row group tell all metadata that a query looks at.
    pub(crate) fn tell_all(&self, group: usize, needs: &MetadataNeeds) -> bool {
        self.part(group).is_some_and(|part| !part.left_out.iter().any(|name| needs.includes(name)))
    }

    /// Returns true if any set of a row group has metadata that a query looks at.
    pub(crate) fn have_any(
        &self,
        group: usize,
        needs: &MetadataNeeds,
        decompressor: &mut Decompressor,
    ) -> Result<bool> {
        let part = self.part(group).ok_or_else(|| damaged("a row group has none"))?;
        let names = match part.names.get() {
            Some(names) => names,
            None => {
                let (mut buffer, mut sets) = (Vec::new(), Vec::new());
                decompressor.decompress(&self.part_bytes(group)[part.stored..], part.raw_len, &mut buffer)?;
                read_sets(&buffer, &mut sets).ok_or_else(|| damaged("malformed sets"))?;
                let names = sets.iter().flat_map(Labels::iter).map(|(name, _)| name.to_owned()).collect();
                part.names.get_or_init(|| names)
            }
        };
        Ok(names.iter().any(|name| needs.includes(name)))
    }

    /// Returns true if the sets of a row group tell the metadata with this name.
    fn tell(&self, group: usize, name: &str) -> bool {
        self.part(group).is_some_and(|part| !part.left_out.iter().any(|left_out| left_out == name))
    }

    /// Returns true if the row group has sets.
    pub(crate) fn has_group(&self, group: usize) -> bool {
        self.part(group).is_some()
    }

    /// Returns the bytes of a row group's part; none if nothing is known of it.
    pub(crate) fn part_bytes(&self, group: usize) -> &[u8] {
        self.section.get(group)
    }

    fn part(&self, group: usize) -> Option<&Part> {
        self.parts.get(group)?.as_ref()
    }

    pub(crate) fn section_len(&self) -> usize {
        self.section.section_len()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let names = |p: &Part| p.left_out.iter().map(|n| n.capacity() + size_of::<String>()).sum::<usize>();
        self.section.memory_bytes()
            + self.parts.capacity() * size_of::<Option<Part>>()
            + self.parts.iter().flatten().map(names).sum::<usize>()
    }
}

impl Part {
    fn read(bytes: &[u8]) -> Option<Self> {
        let (count, mut rest) = get_varint(bytes)?;
        let mut left_out = Vec::new();
        for _ in 0..count {
            left_out.push(take_name(&mut rest)?);
        }
        let (raw_len, stored) = rest.split_first_chunk::<4>()?;
        let stored = bytes.len() - stored.len();
        Some(Self {
            stored,
            raw_len: u32::from_le_bytes(*raw_len) as usize,
            left_out,
            names: OnceLock::new(),
        })
    }
}

/// Reads the sets at the start of a decompressed part, and returns the place after them.
fn read_sets(buffer: &[u8], sets: &mut Vec<Labels>) -> Option<usize> {
    let (count, mut rest) = get_varint(buffer)?;
    sets.clear();
    for _ in 0..count {
        sets.push(Labels::from_packed(take_text(&mut rest)?)?);
    }
    Some(buffer.len() - rest.len())
}

impl GroupSets {
    /// Number of row groups whose sets are kept.
    const RECENT: usize = 8;

    /// Forgets the sets, which may be another block's.
    pub(crate) fn reset(&mut self) {
        self.recent.iter_mut().for_each(|sets| sets.group = None);
    }

    /// Turns to a row group, which has these rows.
    pub(crate) fn turn_to(
        &mut self,
        all: &MetadataSets,
        group: usize,
        rows: Range<u32>,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        if self.group() == Some(group) {
            return Ok(());
        }
        if let Some(known) = self.recent.iter().position(|sets| sets.group == Some(group)) {
            self.current = known;
            return Ok(());
        }
        self.current = self.next;
        self.next = (self.next + 1) % Self::RECENT;
        self.recent[self.current].decode(all, group, rows, (decompressor, &mut self.buffer))
    }

    /// Returns the number of the row group at hand.
    fn group(&self) -> Option<usize> {
        self.recent[self.current].group
    }

    /// Returns the metadata of a row of the row group at hand, without the names that are left out.
    #[inline]
    pub(crate) fn get(&self, row: u32) -> LabelsRef<'_> {
        self.recent[self.current].sets[usize::from(self.number(row))].as_ref()
    }

    /// Returns the number of a row's set.
    #[inline]
    pub(crate) fn number(&self, row: u32) -> u8 {
        let sets = &self.recent[self.current];
        sets.numbers.get((row - sets.first_row) as usize).copied().unwrap_or(0)
    }

    /// Returns all sets of the row group at hand.
    pub(crate) fn sets(&self) -> &[Labels] {
        &self.recent[self.current].sets
    }

    /// Returns the numbers of the sets of some rows; nothing if there is only one set.
    pub(crate) fn numbers(&self, rows: &Range<u32>) -> &[u8] {
        let sets = &self.recent[self.current];
        let place = (rows.start - sets.first_row) as usize..(rows.end - sets.first_row) as usize;
        sets.numbers.get(place).unwrap_or_default()
    }
}

impl DecodedSets {
    fn decode(
        &mut self,
        all: &MetadataSets,
        group: usize,
        rows: Range<u32>,
        (decompressor, buffer): (&mut Decompressor, &mut Vec<u8>),
    ) -> Result<()> {
        self.group = None;
        let part = all.part(group).ok_or_else(|| damaged("a row group has none"))?;
        decompressor.decompress(&all.part_bytes(group)[part.stored..], part.raw_len, buffer)?;
        let numbers_at = read_sets(buffer, &mut self.sets).ok_or_else(|| damaged("malformed sets"))?;
        let stored = &buffer[numbers_at..];
        self.numbers.clear();
        if self.sets.len() <= PAIRED_SETS_MAX && stored.len() == rows.len().div_ceil(2) {
            unpack_pairs(stored, &mut self.numbers);
            self.numbers.truncate(rows.len());
        } else {
            self.numbers.extend_from_slice(stored);
        }
        let fits = match self.sets.len() {
            1 => stored.is_empty(),
            sets => {
                let greatest = self.numbers.iter().copied().max().map_or(0, usize::from);
                self.numbers.len() == rows.len() && greatest < sets
            }
        };
        if !fits {
            return Err(damaged("the numbers of sets do not fit the rows"));
        }
        self.first_row = rows.start;
        self.group = Some(group);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use skald_model::labels::put_varint;

    use super::*;
    use crate::block::group_parts::GroupPartsBuilder;
    use crate::block::page::Compressor;
    use crate::block::texts::put_text;

    #[test]
    fn two_numbers_in_a_byte_and_one_are_the_same() {
        let sets = ["info", "error", "warn"].map(|level| Labels::from_pairs([("level", level)]));
        let numbers = |stored: &[u8]| {
            let (mut raw, mut part) = (Vec::new(), vec![0]);
            put_varint(&mut raw, sets.len() as u64);
            sets.iter().for_each(|set| put_text(&mut raw, set.packed()));
            raw.extend_from_slice(stored);
            part.extend_from_slice(&(raw.len() as u32).to_le_bytes());
            part.extend_from_slice(Compressor::new(1).unwrap().compress(&raw).unwrap());
            let mut parts = GroupPartsBuilder::default();
            parts.add(&part);
            let all = MetadataSets::open(parts.finish().into(), 1).unwrap();
            let mut group = GroupSets::default();
            let outcome = group.turn_to(&all, 0, 10..15, &mut Decompressor::default());
            outcome.map(|()| group.numbers(&(10..15)).to_vec()).map_err(|e| e.to_string())
        };
        assert_eq!(numbers(&[0, 2, 1, 1, 2]), Ok(vec![0, 2, 1, 1, 2]));
        assert_eq!(numbers(&[0x20, 0x11, 0x02]), Ok(vec![0, 2, 1, 1, 2]));
        assert!(numbers(&[0x30, 0x11, 0x02]).is_err(), "there is no fourth set");
        assert!(numbers(&[0x20, 0x11]).is_err(), "a row is missing");
    }
}
