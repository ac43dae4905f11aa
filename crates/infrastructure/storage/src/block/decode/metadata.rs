//! Reassembles the structured metadata of rows from the metadata slots and the `metadata` map.
//!
//! Metadata pairs are either in [slots](crate::block::columns) or in the Parquet map.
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

        // Merge the slots with the pairs of the map. Both are sorted by name.
        self.packed.clear();
        for slot in &group.slots {
            let Some(value) = slot.values.get((row - group.rows.start) as usize)? else { continue };
            while !pairs.is_empty() && self.map.keys.get(pairs.start).iter().lt(slot.name.as_bytes()) {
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
                *found |= pairs.any(|pair| self.map.values.get(pair) == value);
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
    keys: StringPage,
    values: StringPage,
    /// The levels are the same in both pages, so only those of the keys are decoded.
    repetition_levels: Vec<u32>,
    definition_levels: Vec<u32>,
    /// Scratch space for the lengths of the keys or the values.
    lengths: Vec<i64>,
}

/// A decompressed page of keys or values.
#[derive(Default)]
struct StringPage {
    buffer: Vec<u8>,
    /// The offset of each string in the buffer, followed by the buffer's length.
    offsets: Vec<u32>,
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
        pack_pair_bytes(out, self.keys.get(pair), self.values.get(pair));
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

        let key_page = fetched.get(meta.pages.metadata_key.byte_range(page))?;
        let pair_count = self.decode_keys(key_page, decompressor)?;
        let value_page = fetched.get(meta.pages.metadata_value.byte_range(page))?;
        self.decode_values(value_page, pair_count, decompressor)?;

        self.locate_rows()?;
        self.is_loaded = true;
        Ok(())
    }

    /// Decodes the levels and the keys. Returns the number of pairs.
    fn decode_keys(&mut self, page: &[u8], decompressor: &mut Decompressor) -> Result<usize> {
        let header = decompressor.read_page(page, &mut self.keys.buffer)?;
        check_header(&header, Encoding::DeltaLengthByteArray, None)?;

        let mut offset = 0;
        for levels in [&mut self.repetition_levels, &mut self.definition_levels] {
            let runs = self.keys.locate_levels(offset)?;
            offset = runs.end;
            levels.clear();
            hybrid::decode(&self.keys.buffer[runs], 1, header.num_values, levels)?;
        }

        let pair_count = self.definition_levels.iter().filter(|level| **level == 1).count();
        self.keys.locate_strings(offset, pair_count, &mut self.lengths)?;
        Ok(pair_count)
    }

    fn decode_values(
        &mut self,
        page: &[u8],
        pair_count: usize,
        decompressor: &mut Decompressor,
    ) -> Result<()> {
        let header = decompressor.read_page(page, &mut self.values.buffer)?;
        check_header(&header, Encoding::DeltaLengthByteArray, None)?;

        let repetition = self.values.locate_levels(0)?;
        let definition = self.values.locate_levels(repetition.end)?;
        self.values.locate_strings(definition.end, pair_count, &mut self.lengths)
    }

    /// Finds each row's pairs. Repetition level 0 starts a row, and definition level 1 marks a pair.
    fn locate_rows(&mut self) -> Result<()> {
        self.first_pairs.clear();
        let mut pairs = 0;
        for (repetition, definition) in self.repetition_levels.iter().zip(&self.definition_levels) {
            if *repetition == 0 {
                self.first_pairs.push(pairs);
            }
            if *definition == 1 {
                pairs += 1;
            }
        }
        self.first_pairs.push(pairs);

        if self.first_pairs.len() != self.rows.len() + 1 {
            return Err(corrupt("metadata page", "row count does not match the page index"));
        }
        Ok(())
    }
}

impl StringPage {
    #[inline]
    fn get(&self, index: usize) -> &[u8] {
        &self.buffer[self.offsets[index] as usize..self.offsets[index + 1] as usize]
    }

    /// Returns the byte range of the encoded levels whose length prefix is at `offset`.
    fn locate_levels(&self, offset: usize) -> Result<Range<usize>> {
        let prefix =
            self.buffer[offset..].first_chunk().ok_or_else(|| corrupt("metadata page", "truncated"))?;
        let start = offset + size_of::<u32>();
        let end = start.saturating_add(u32::from_le_bytes(*prefix) as usize);
        if end > self.buffer.len() {
            return Err(corrupt("metadata page", "truncated"));
        }
        Ok(start..end)
    }

    /// Fills `offsets` from the `count` lengths that are encoded at `offset`.
    fn locate_strings(&mut self, offset: usize, count: usize, lengths: &mut Vec<i64>) -> Result<()> {
        lengths.clear();
        let data_offset = offset + delta::decode(&self.buffer[offset..], count, lengths)?;

        let total = lengths.iter().copied().fold(0, i64::saturating_add);
        let has_negative = lengths.iter().any(|length| *length < 0);
        if lengths.len() != count || has_negative || data_offset as i64 + total != self.buffer.len() as i64 {
            return Err(corrupt("metadata page", "string lengths do not match the page size"));
        }

        prefix_sums(lengths, data_offset as u32, &mut self.offsets);
        Ok(())
    }
}
