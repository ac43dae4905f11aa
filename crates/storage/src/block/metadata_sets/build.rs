//! Metadata sets builder: dictionary-encodes the structured metadata of each row group.

use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashMap;
use skald_model::LabelsRef;
use skald_model::labels::pack_pair;
use skald_model::varint::put_varint;

use super::{MAX_4_BIT_SETS, MAX_SETS};
use crate::block::delta::pack;
use crate::block::error::Result;
use crate::block::page::Compressor;
use crate::block::row_group_parts::RowGroupPartsBuilder;

/// Size budget for the compressed set IDs, on top of [`BASE_BUDGET_BYTES`]. Fits log levels in random order.
const MAX_BITS_PER_ROW: usize = 3;
/// Size budget that every row group gets regardless of its row count.
const BASE_BUDGET_BYTES: usize = 256;
/// A row group with more high-cardinality names than this gets no sets.
const MAX_EXCLUDED_NAMES: usize = 16;

/// Builds the metadata sets section of a block.
#[derive(Default)]
pub(crate) struct MetadataSetsBuilder {
    /// The dictionary of the current row group: packed sets without the excluded names.
    sets: Vec<Box<[u8]>>,
    ids_by_set: FxHashMap<Box<[u8]>, u8>,
    /// The set ID of each row.
    set_ids: Vec<u8>,
    excluded_names: Vec<String>,
    /// Whether the current row group gets no sets.
    is_disabled: bool,
    /// The previous row's metadata and set ID, to skip the lookup for repeated rows.
    last_metadata: Vec<u8>,
    last_id: Option<u8>,
    scratch: Vec<u8>,
    parts: RowGroupPartsBuilder,
    has_metadata: bool,
}

impl MetadataSetsBuilder {
    /// Adds the next row. Returns `true` if its metadata is known to equal the previous row's.
    #[inline]
    pub(crate) fn add_row(&mut self, metadata: LabelsRef<'_>) -> bool {
        let repeated = self.last_id.filter(|_| self.last_metadata == metadata.packed());
        let id = match repeated {
            Some(id) => id,
            None => self.intern(metadata),
        };
        self.set_ids.push(id);
        repeated.is_some()
    }

    /// Returns the set ID for `metadata`, inserting it if new. Excludes names while the dictionary is full.
    fn intern(&mut self, metadata: LabelsRef<'_>) -> u8 {
        self.has_metadata |= !metadata.is_empty();
        let id = loop {
            if self.is_disabled {
                return 0;
            }
            let mut set = std::mem::take(&mut self.scratch);
            set.clear();
            project(metadata, &self.excluded_names, &mut set);
            let existing = self.ids_by_set.get(&set[..]).copied();
            let id = existing.or_else(|| (self.sets.len() < MAX_SETS).then(|| self.insert_set(&set)));
            self.scratch = set;
            match id {
                Some(id) => break id,
                None => self.exclude_highest_cardinality_name(),
            }
        };
        self.last_metadata.clear();
        self.last_metadata.extend_from_slice(metadata.packed());
        self.last_id = Some(id);
        id
    }

    fn insert_set(&mut self, set: &[u8]) -> u8 {
        let id = self.sets.len() as u8;
        self.sets.push(set.into());
        self.ids_by_set.insert(set.into(), id);
        id
    }

    /// Excludes the name with the most distinct values, and merges the sets that become equal.
    fn exclude_highest_cardinality_name(&mut self) {
        if self.excluded_names.len() == MAX_EXCLUDED_NAMES {
            self.is_disabled = true;
            // `last_metadata` is no longer updated, so invalidate it.
            self.last_id = None;
            return;
        }
        let mut values: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for set in &self.sets {
            for (name, value) in LabelsRef::from_trusted(set).iter() {
                values.entry(name).or_default().insert(value);
            }
        }
        let Some((name, _)) = values.into_iter().max_by_key(|(_, values)| values.len()) else { return };
        self.excluded_names.push(name.to_owned());
        let old = std::mem::take(&mut self.sets);
        self.ids_by_set.clear();
        let mut new_ids = [0u8; MAX_SETS];
        let mut projected = Vec::new();
        for (new, set) in new_ids.iter_mut().zip(&old) {
            projected.clear();
            project(LabelsRef::from_trusted(set), &self.excluded_names, &mut projected);
            *new = match self.ids_by_set.get(&projected[..]) {
                Some(id) => *id,
                None => self.insert_set(&projected),
            };
        }
        self.set_ids.iter_mut().for_each(|id| *id = new_ids[usize::from(*id)]);
        self.last_id = None;
    }

    /// Encodes the current row group, excluding names until it fits the size budget.
    pub(crate) fn finish_group(&mut self, compressor: &mut Compressor) -> Result<()> {
        let mut part = Vec::new();
        while !self.is_disabled {
            let mut raw = std::mem::take(&mut self.scratch);
            raw.clear();
            put_varint(&mut raw, self.sets.len() as u64);
            for set in &self.sets {
                put_varint(&mut raw, set.len() as u64);
                raw.extend_from_slice(set);
            }
            let dictionary_len = raw.len();
            match self.sets.len() {
                0..2 => {}
                2..=MAX_4_BIT_SETS => pack(self.set_ids.iter().copied().map(u64::from), 4, &mut raw),
                _ => raw.extend_from_slice(&self.set_ids),
            }
            let compressed = compressor.compress(&raw)?;
            let budget = dictionary_len + self.set_ids.len() * MAX_BITS_PER_ROW / 8 + BASE_BUDGET_BYTES;
            let is_within_budget = self.sets.len() <= 1 || compressed.len() <= budget;
            if is_within_budget {
                put_varint(&mut part, self.excluded_names.len() as u64);
                for name in &self.excluded_names {
                    put_varint(&mut part, name.len() as u64);
                    part.extend_from_slice(name.as_bytes());
                }
                part.extend_from_slice(&(raw.len() as u32).to_le_bytes());
                part.extend_from_slice(compressed);
            }
            self.scratch = raw;
            if is_within_budget {
                break;
            }
            self.exclude_highest_cardinality_name();
        }
        self.parts.add(&part);
        self.sets.clear();
        self.ids_by_set.clear();
        self.set_ids.clear();
        self.excluded_names.clear();
        self.is_disabled = false;
        self.last_id = None;
        Ok(())
    }

    /// Adds a row group by copying its encoded part, which may be empty, from another block.
    pub(crate) fn copy_group(&mut self, part: &[u8]) {
        self.has_metadata |= !part.is_empty();
        self.parts.add(part);
    }

    /// Returns the builder's approximate memory usage, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.parts.memory_bytes() + self.set_ids.capacity()
    }

    /// Returns the encoded section, or `None` if no row has metadata.
    pub(crate) fn finish(self) -> Option<Vec<u8>> {
        self.has_metadata.then(|| self.parts.finish())
    }
}

/// Appends the packed `labels` to `out`, omitting `excluded_names`.
pub(crate) fn project(labels: LabelsRef<'_>, excluded_names: &[String], out: &mut Vec<u8>) {
    if excluded_names.is_empty() {
        return out.extend_from_slice(labels.packed());
    }
    for (name, value) in
        labels.iter().filter(|(name, _)| !excluded_names.iter().any(|excluded| excluded == name))
    {
        pack_pair(out, name, value);
    }
}

#[cfg(test)]
mod tests {
    use skald_model::Labels;

    use super::*;

    #[test]
    fn excludes_names_over_size_budget() {
        let has_sets = |name: &str, values: u64| {
            let mut builder = MetadataSetsBuilder::default();
            for row in 0..60_000u64 {
                let value = xxhash_rust::xxh3::xxh3_64(&row.to_le_bytes()) % values;
                builder.add_row(Labels::from_pairs([(name, value.to_string().as_str())]).as_ref());
            }
            builder.finish_group(&mut Compressor::new(1).unwrap()).unwrap();
            builder.parts.finish().len() > 10_000
        };
        assert!(has_sets("detected_level", 5));
        assert!(!has_sets("host", 32));
    }

    #[test]
    fn reports_no_stale_repeat_after_disabling() {
        let names: Vec<String> = (0..=MAX_EXCLUDED_NAMES).map(|n| format!("name_{n}")).collect();
        let metadata = |row: usize| {
            let value = row.to_string();
            Labels::from_pairs(names.iter().map(|name| (name.as_str(), value.as_str())))
        };
        let mut builder = MetadataSetsBuilder::default();
        // The last row overflows the dictionary, and there are too many names to exclude.
        (0..=MAX_SETS).for_each(|row| assert!(!builder.add_row(metadata(row).as_ref())));
        assert!(builder.is_disabled);
        assert!(!builder.add_row(metadata(MAX_SETS - 1).as_ref()));
    }
}
