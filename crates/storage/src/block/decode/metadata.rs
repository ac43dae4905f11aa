//! Reassembles the structured metadata of rows from the metadata slots and the `metadata` map.
//!
//! The result has the *packed* encoding of labels: pairs in name order, each name and value after its length.

use std::ops::Range;

use skald_model::LabelsRef;
use skald_model::labels::pack_pair_bytes;

use super::{check_header, prefix_sums};
use crate::block::columns::PackedColumn;
use crate::block::error::{Result, corrupt};
use crate::block::fetched::FetchedBytes;
use crate::block::format::Encoding;
use crate::block::meta::BlockMeta;
use crate::block::page::Decompressor;
use crate::block::{delta, hybrid};

/// Caches the slots of one row group and one page of the map.
#[derive(Default)]
pub(crate) struct MetadataReader {
    group: Option<LoadedGroup>,
    map: MapPage,
    packed: Vec<u8>,
}

struct LoadedGroup {
    index: usize,
    rows: Range<u32>,
    /// In name order.
    slots: Vec<Slot>,
    uses_map: bool,
}

struct Slot {
    name: String,
    values: PackedColumn,
}

impl MetadataReader {
    /// Returns the row group whose slots are decoded.
    pub(crate) fn row_group(&self) -> Option<usize> {
        self.group.as_ref().map(|group| group.index)
    }

    /// Returns `true` if all metadata of `row` is fetched or already decoded.
    pub(crate) fn is_available(&self, meta: &BlockMeta, fetched: &FetchedBytes, row: u32) -> bool {
        let group = meta.row_group_index(row);
        if self.row_group() != Some(group) && meta.slot_ranges(group).any(|slot| !fetched.contains(&slot)) {
            return false;
        }
        if self.map.contains(row) || !meta.uses_metadata_map(group) {
            return true;
        }

        let page = meta.pages.metadata_key.page_for_row(row);
        fetched.contains(&meta.pages.metadata_key.byte_range(page))
            && fetched.contains(&meta.pages.metadata_value.byte_range(page))
    }

    pub(crate) fn get(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        row: u32,
        decompressor: &mut Decompressor,
    ) -> Result<LabelsRef<'_>> {
        let group = LoadedGroup::get_or_load(&mut self.group, meta, fetched, row, decompressor)?;
        let mut pairs = if group.uses_map { self.map.pairs(meta, fetched, row, decompressor)? } else { 0..0 };

        self.packed.clear();
        for slot in &group.slots {
            let Some(value) = slot.values.get((row - group.rows.start) as usize)? else { continue };
            while !pairs.is_empty() && self.map.key(pairs.start).iter().lt(slot.name.as_bytes()) {
                self.map.pack(pairs.start, &mut self.packed);
                pairs.start += 1;
            }
            pack_pair_bytes(&mut self.packed, slot.name.as_bytes(), value);
        }
        for pair in pairs {
            self.map.pack(pair, &mut self.packed);
        }
        Ok(LabelsRef::from_trusted(&self.packed))
    }

    /// Returns for each of `rows`, which are in one row group, whether it has `value` under any name.
    pub(crate) fn find_value(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        rows: Range<u32>,
        value: &[u8],
        decompressor: &mut Decompressor,
    ) -> Result<Vec<bool>> {
        let group = LoadedGroup::get_or_load(&mut self.group, meta, fetched, rows.start, decompressor)?;
        let mut found = vec![false; rows.len()];

        for slot in group.slots.iter().filter(|slot| slot.values.contains(value)) {
            for (found, row) in found.iter_mut().zip(rows.clone()) {
                *found |= slot.values.get((row - group.rows.start) as usize)? == Some(value);
            }
        }
        if group.uses_map {
            for (found, row) in found.iter_mut().zip(rows) {
                let mut pairs = self.map.pairs(meta, fetched, row, decompressor)?;
                *found |= pairs.any(|pair| self.map.value(pair) == value);
            }
        }
        Ok(found)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.group.iter().flat_map(|group| &group.slots).map(|slot| slot.values.memory_bytes()).sum()
    }
}

impl LoadedGroup {
    #[inline]
    fn get_or_load<'g>(
        cached: &'g mut Option<Self>,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        row: u32,
        decompressor: &mut Decompressor,
    ) -> Result<&'g Self> {
        cached.take_if(|group| !group.rows.contains(&row));
        match cached {
            Some(group) => Ok(group),
            none => Ok(none.insert(Self::load(meta, fetched, row, decompressor)?)),
        }
    }

    fn load(
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        row: u32,
        decompressor: &mut Decompressor,
    ) -> Result<Self> {
        let index = meta.row_group_index(row);
        let rows = meta.row_group_rows(index);
        let columns = meta.row_group_columns(index)?;

        let mut slots = Vec::new();
        for entry in columns.slots() {
            slots.push(Slot {
                name: entry.name.clone(),
                values: entry.read(fetched, rows.len(), decompressor)?,
            });
        }
        Ok(Self { index, rows, slots, uses_map: columns.uses_metadata_map() })
    }
}

/// A decoded page of the `metadata` map.
#[derive(Default)]
struct MapPage {
    is_loaded: bool,
    rows: Range<u32>,
    /// The index of each row's first pair, followed by the number of pairs.
    first_pairs: Vec<u32>,
    /// The decompressed key page and value page.
    buffers: [Vec<u8>; 2],
    /// The repetition levels and the definition levels, which are the same in both pages.
    levels: [Vec<u32>; 2],
    /// The lengths of the keys or values that were decoded last.
    lengths: Vec<i64>,
    /// The offset of each key and each value in its buffer, followed by the buffer's length.
    offsets: [Vec<u32>; 2],
}

impl MapPage {
    /// Returns `true` if `row` is in the cached page.
    fn contains(&self, row: u32) -> bool {
        self.is_loaded && self.rows.contains(&row)
    }

    /// Returns the indexes of the pairs of `row`, decoding its page if necessary.
    fn pairs(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        row: u32,
        decompressor: &mut Decompressor,
    ) -> Result<Range<usize>> {
        if !self.contains(row) {
            self.load(meta, fetched, row, decompressor)?;
        }
        let index = (row - self.rows.start) as usize;
        Ok(self.first_pairs[index] as usize..self.first_pairs[index + 1] as usize)
    }

    fn pack(&self, pair: usize, out: &mut Vec<u8>) {
        pack_pair_bytes(out, self.key(pair), self.value(pair));
    }

    fn key(&self, pair: usize) -> &[u8] {
        self.string(0, pair)
    }

    fn value(&self, pair: usize) -> &[u8] {
        self.string(1, pair)
    }

    fn string(&self, column: usize, pair: usize) -> &[u8] {
        let offsets = &self.offsets[column];
        &self.buffers[column][offsets[pair] as usize..offsets[pair + 1] as usize]
    }

    fn load(
        &mut self,
        meta: &BlockMeta,
        fetched: &FetchedBytes,
        row: u32,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        let page = meta.pages.metadata_key.page_for_row(row);
        self.is_loaded = false;
        self.rows = meta.pages.metadata_key.rows(page);
        for (column, pages) in [&meta.pages.metadata_key, &meta.pages.metadata_value].into_iter().enumerate()
        {
            let data_offset = self.decode_page(column, fetched.get(pages.byte_range(page))?, decompressor)?;
            prefix_sums(&self.lengths, data_offset as u32, &mut self.offsets[column]);
        }
        self.locate_rows()?;
        self.is_loaded = true;
        Ok(())
    }

    /// Decodes the levels and lengths of a key page (`column` 0), or the lengths of its value page (`column` 1).
    /// Returns the offset of the string data in that column's buffer.
    fn decode_page(&mut self, column: usize, page: &[u8], decompressor: &mut Decompressor) -> Result<usize> {
        let header = decompressor.read_page(page, &mut self.buffers[column])?;
        check_header(&header, Encoding::DeltaLengthByteArray, None)?;
        let buffer = &self.buffers[column];
        let mut offset = 0;
        for level in &mut self.levels {
            let len = buffer.get(offset..offset + 4).ok_or_else(|| corrupt("metadata page", "truncated"))?;
            let len = u32::from_le_bytes(len.try_into().expect("four bytes")) as usize;
            let runs = buffer.get(offset + 4..(offset + 4).saturating_add(len));
            let runs = runs.ok_or_else(|| corrupt("metadata page", "truncated"))?;
            if column == 0 {
                level.clear();
                hybrid::decode(runs, 1, header.num_values, level)?;
            }
            offset += 4 + len;
        }

        let num_entries = self.levels[1].iter().filter(|l| **l == 1).count();
        let lengths = &mut self.lengths;
        lengths.clear();
        let data_offset = offset + delta::decode(&buffer[offset..], num_entries, lengths)?;
        let total: i64 = lengths.iter().fold(0, |sum, l| sum.saturating_add(*l));
        let has_negative = lengths.iter().any(|l| *l < 0);
        if lengths.len() != num_entries || has_negative || data_offset as i64 + total != buffer.len() as i64 {
            return Err(corrupt("metadata page", "string lengths do not match the page size"));
        }
        Ok(data_offset)
    }

    /// Finds each row's pairs. Repetition level 0 starts a row, and definition level 1 marks a pair.
    fn locate_rows(&mut self) -> Result<()> {
        self.first_pairs.clear();
        let mut pairs = 0;
        for (repetition, definition) in self.levels[0].iter().zip(&self.levels[1]) {
            self.first_pairs.extend((*repetition == 0).then_some(pairs));
            pairs += u32::from(*definition == 1);
        }
        self.first_pairs.push(pairs);
        if self.first_pairs.len() != self.rows.len() + 1 {
            return Err(corrupt("metadata page", "row count does not match the page index"));
        }
        Ok(())
    }
}
