//! Builds the value columns of a block, and selects those that fit the size budget.
//!
//! A value column holds one structured metadata name or one parsed field of a row group. There are two kinds:
//!
//! - A slot replaces the block's `metadata` map for its name, so it is always written. If its values turn out to be
//!   mostly unique, it becomes a *partial slot*, and further values go to the map.
//! - A copy is optional. It is *abandoned* if it is excluded or its dictionary grows too large: the column
//!   directory still lists its name, but its values are not stored.

use std::collections::BTreeSet;
use std::sync::Arc;

use skald_model::labels::pack_pair_bytes;
use skald_model::varint::{put_length_prefixed, put_varint};
use skald_model::{ColumnSource, FieldReaderFactory, LabelsRef, StringInterner};

use super::chunk::EncodedChunk;
use super::exposed::ExposedColumns;
use super::fields::FieldsBuilder;
use super::values::ColumnBuilder;
use super::{ColumnDirectory, ENTRY_KINDS, METADATA_SLOTS, RowGroupColumns, Storage};
use crate::block::derived::PageTemplates;
use crate::block::error::Result;
use crate::block::footer::RowGroupMeta;
use crate::block::line_index::PageText;
use crate::block::page::{Compressor, put_compressed};
use crate::block::row_group_parts::RowGroupPartsBuilder;

/// The default for [`FieldOptions::budget_percent`], and the budget of a block without field columns.
pub const DEFAULT_COLUMN_BUDGET_PERCENT: u8 = 15;
/// The fixed part of a row group's size budget. The budget also includes one byte per row, and a percentage
/// of the compressed data.
const BASE_BUDGET_BYTES: usize = 4096;
/// Maximum number of columns in a row group, apart from the slots.
const MAX_COLUMNS: usize = 128;
/// What it costs to take up one of the [`MAX_COLUMNS`]: about that share of a full row group's size budget.
const COLUMN_COST_BYTES: usize = 2048;
/// Maximum number of structured metadata names listed per row group and per block.
const MAX_METADATA_NAMES: usize = 256;
/// Dictionary indices have 16 bits.
pub(crate) const MAX_ROW_GROUP_ROWS: usize = 1 << 16;
/// A row group ends at this decompressed size of its slots, because a reader of any of its rows holds them all.
const MAX_SLOT_BYTES: usize = 1 << 20;
/// The number of rows between two checks of [`MAX_SLOT_BYTES`].
const SLOT_CHECK_INTERVAL_ROWS: usize = 32;

/// Options for extracting fields and selecting those that get a column.
#[derive(Clone, Debug)]
pub struct FieldOptions {
    /// Creates the field parsers.
    pub readers: FieldReaderFactory,
    /// Size budget for the columns, as a percentage of the compressed lines and structured metadata.
    pub budget_percent: u8,
    /// Fields that are selected before all others. They share an additional budget with `retained`.
    pub preferred: Arc<[String]>,
    /// Fields that have a column in the block that is being rewritten, and are to keep it.
    pub retained: Arc<[String]>,
    /// Fields that never get a column.
    pub excluded: Arc<[String]>,
}

impl FieldOptions {
    /// Returns the rank of a preferred or retained field. Lower ranks are selected first.
    pub(super) fn priority(&self, name: &str) -> Option<usize> {
        self.preferred.iter().chain(self.retained.iter()).position(|field| field == name)
    }
}

/// Builds the column directory and the value columns of a block.
#[derive(Default)]
pub(crate) struct ColumnsBuilder {
    options: Option<FieldOptions>,
    group: RowGroupBuilder,
    /// The packed structured metadata of the current row that has no slot.
    unslotted: Vec<u8>,
    /// The structured metadata names of the finished row groups.
    metadata_names: BTreeSet<String>,
    has_unlisted_metadata: bool,
    parts: RowGroupPartsBuilder,
}

/// The output of [`ColumnsBuilder::finish`].
pub(crate) struct FinishedColumns {
    pub(crate) directory: Vec<u8>,
    pub(crate) exposed: ExposedColumns,
}

/// The values of the current row group.
#[derive(Default)]
struct RowGroupBuilder {
    rows: usize,
    metadata_names: StringInterner,
    /// Indexed like `metadata_names`.
    metadata: Vec<ColumnBuilder>,
    has_unlisted_metadata: bool,
    /// The metadata name at each position of the previous row. Saves a hash lookup if the names repeat.
    metadata_order: Vec<u32>,
    fields: Option<FieldsBuilder>,
    dictionary_bytes: usize,
}

/// A metadata name or field of the finished row group, which gets a column if it fits the budget.
pub(super) struct Candidate {
    pub(super) source: ColumnSource,
    pub(super) name: String,
    pub(super) keys: Option<String>,
    pub(super) builder: ColumnBuilder,
}

impl ColumnsBuilder {
    /// Enables field extraction for subsequent row groups.
    pub(crate) fn enable_fields(&mut self, options: FieldOptions) {
        self.options = Some(options);
    }

    /// Adds a row. Returns the part of `metadata` that no slot stores, which belongs in the map.
    pub(crate) fn add_metadata(&mut self, metadata: LabelsRef<'_>) -> LabelsRef<'_> {
        debug_assert!(
            metadata.iter_bytes().is_sorted_by(|a, b| a.0 < b.0),
            "readers restore the order by name"
        );

        self.unslotted.clear();
        self.group.add_metadata(metadata, &mut self.unslotted);
        self.group.rows += 1;
        LabelsRef::from_trusted(&self.unslotted)
    }

    /// Adds the fields of the rows that were added since the last page.
    pub(crate) fn add_fields(&mut self, page: &PageText<'_>, templates: Option<&PageTemplates<'_>>) {
        let Some(options) = &self.options else { return };
        let fields = self.group.fields.get_or_insert_with(|| FieldsBuilder::new(options.clone()));
        fields.add_page(page, templates, &mut self.group.dictionary_bytes);
    }

    /// Returns `true` if the row group must end, to bound the memory of its readers.
    pub(crate) fn are_slots_full(&self) -> bool {
        if !self.group.rows.is_multiple_of(SLOT_CHECK_INTERVAL_ROWS) {
            return false;
        }
        let slots = self.group.metadata.iter().take(METADATA_SLOTS);
        slots.map(ColumnBuilder::decompressed_bytes).sum::<usize>() >= MAX_SLOT_BYTES
    }

    /// Finishes the row group and returns its column chunks. `data_bytes` is the compressed size of its lines and
    /// `metadata` map. The caller must write the chunks `offset` bytes after the start of the `line` chunk.
    pub(crate) fn finish_row_group(
        &mut self,
        data_bytes: usize,
        offset: u64,
        compressor: &mut Compressor,
    ) -> Result<Vec<u8>> {
        let group = std::mem::take(&mut self.group);
        let rows = group.rows;
        let lists_all_metadata = !group.has_unlisted_metadata;
        let mut candidates = group.into_candidates();
        self.has_unlisted_metadata |= !lists_all_metadata;
        for candidate in candidates.iter().filter(|c| c.source == ColumnSource::Metadata) {
            self.add_metadata_name(&candidate.name);
        }

        let mut part = vec![u8::from(lists_all_metadata)];
        put_varint(&mut part, offset);
        put_varint(&mut part, candidates.len() as u64);

        let mut chunks = Vec::new();
        let mut slots: Vec<_> = candidates.extract_if(.., |c| c.builder.storage != Storage::Copy).collect();
        slots.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        for slot in &slots {
            let chunk = slot.builder.encode(rows, compressor)?;
            slot.write_entry(&chunk, &mut part);
            chunks.extend_from_slice(&chunk.bytes);
        }

        let percent = self.options.as_ref().map_or(DEFAULT_COLUMN_BUDGET_PERCENT, |o| o.budget_percent);
        let mut budget = CopyBudget::new(data_bytes + chunks.len(), percent, rows);
        candidates.sort_by_cached_key(Candidate::budget_order);
        for copy in &candidates {
            let chunk = budget.encode(&copy.builder, rows, compressor)?.unwrap_or_default();
            copy.write_entry(&chunk, &mut part);
            chunks.extend_from_slice(&chunk.bytes);
        }

        let mut compressed = Vec::new();
        put_compressed(&part, compressor, &mut compressed)?;
        self.parts.add(&compressed);
        Ok(chunks)
    }

    /// Returns the columns of the last row group, whose `line` chunk is at `line_offset`.
    pub(crate) fn last_row_group(&self, line_offset: u64) -> Result<RowGroupColumns> {
        RowGroupColumns::decode(self.parts.iter().last().unwrap_or_default(), line_offset)
    }

    /// Adds the directory part of a row group that is copied, with its columns, from another block.
    pub(crate) fn copy_row_group(&mut self, source: &ColumnDirectory, group: usize) -> Result<()> {
        let columns = source.row_group(group)?;
        self.has_unlisted_metadata |= !columns.lists_all_metadata;
        for entry in columns.entries.iter().filter(|entry| entry.source == ColumnSource::Metadata) {
            self.add_metadata_name(&entry.name);
        }

        self.parts.add(source.part_bytes(group));
        Ok(())
    }

    fn add_metadata_name(&mut self, name: &str) {
        self.has_unlisted_metadata |= self.metadata_names.len() == MAX_METADATA_NAMES;
        if !self.has_unlisted_metadata {
            self.metadata_names.insert(name.to_owned());
        }
    }

    /// Returns the structured metadata names of the finished row groups, or `None` if they are not all known.
    pub(crate) fn metadata_names(&self) -> Option<&BTreeSet<String>> {
        (!self.has_unlisted_metadata).then_some(&self.metadata_names)
    }

    /// Returns the approximate memory in bytes that is held until the block is finished.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.parts.memory_bytes()
    }

    /// Builds the directory and the footer metadata. `position` is the file offset for the constant chunks.
    pub(crate) fn finish(
        self,
        groups: &[RowGroupMeta],
        position: u64,
        compressor: &mut Compressor,
    ) -> Result<FinishedColumns> {
        let mut columns = Vec::with_capacity(groups.len());
        for (part, group) in self.parts.iter().zip(groups) {
            columns.push(RowGroupColumns::decode(part, group.line_offset())?);
        }

        let mut exposed = ExposedColumns::new(&columns, position);
        for (group, columns) in groups.iter().zip(&columns) {
            exposed.add_row_group(columns, group.num_rows, compressor)?;
        }
        Ok(FinishedColumns { directory: self.parts.finish(), exposed })
    }
}

impl Candidate {
    /// The budget is spent in this order: the format column, prioritized fields, structured metadata, and then the
    /// other fields, by their cost per value. Those come last because unstructured lines can yield hundreds of them.
    fn budget_order(&self) -> impl Ord + use<> {
        (
            self.source != ColumnSource::Format,
            self.builder.priority.unwrap_or(usize::MAX),
            self.source != ColumnSource::Metadata,
            (COLUMN_COST_BYTES + self.builder.estimate_bytes()) * MAX_ROW_GROUP_ROWS
                / self.builder.indices.len().max(1),
        )
    }

    /// Appends the entry of the column directory. `chunk` is empty if the name has no column.
    fn write_entry(&self, chunk: &EncodedChunk, out: &mut Vec<u8>) {
        let kind = ENTRY_KINDS.iter().position(|kind| *kind == (self.source, self.builder.storage));
        out.push(kind.expect("only metadata has slots") as u8);
        put_length_prefixed(out, self.name.as_bytes());

        out.push(u8::from(self.keys.is_some()));
        if let Some(keys) = &self.keys {
            put_length_prefixed(out, keys.as_bytes());
        }

        put_varint(out, chunk.bytes.len() as u64);
        put_varint(out, chunk.dictionary_len as u64);
        put_varint(out, chunk.uncompressed_len as u64);
        put_varint(out, self.builder.indices.len() as u64);
    }
}

/// The remaining size budget for the copies of a row group.
struct CopyBudget {
    /// Prioritized fields have their own budget, 1.5 times the other, so that they do not displace the small columns.
    prioritized_bytes: usize,
    other_bytes: usize,
    columns: usize,
}

impl CopyBudget {
    fn new(data_bytes: usize, percent: u8, rows: usize) -> Self {
        let bytes = data_bytes * usize::from(percent) / 100 + rows + BASE_BUDGET_BYTES;
        Self { prioritized_bytes: bytes * 3 / 2, other_bytes: bytes, columns: MAX_COLUMNS }
    }

    /// Encodes a column and subtracts it from the budget. Returns `None` if the column is empty or does not fit.
    fn encode(
        &mut self,
        column: &ColumnBuilder,
        rows: usize,
        compressor: &mut Compressor,
    ) -> Result<Option<EncodedChunk>> {
        let remaining =
            if column.priority.is_some() { &mut self.prioritized_bytes } else { &mut self.other_bytes };
        if column.indices.is_empty() || self.columns == 0 || column.min_bytes() > *remaining {
            return Ok(None);
        }

        let chunk = column.encode(rows, compressor)?;
        if chunk.bytes.len() > *remaining {
            return Ok(None);
        }

        *remaining -= chunk.bytes.len();
        self.columns -= 1;
        Ok(Some(chunk))
    }
}

impl RowGroupBuilder {
    /// Adds a row's metadata to the columns, and appends the pairs that no slot stores to `unslotted`.
    fn add_metadata(&mut self, metadata: LabelsRef<'_>, unslotted: &mut Vec<u8>) {
        for (position, (name, value)) in metadata.iter_bytes().enumerate() {
            let predicted =
                self.metadata_order.get(position).filter(|id| self.metadata_names.get(**id) == name);
            let Some(id) = predicted.copied().or_else(|| self.intern_metadata_name(position, name)) else {
                self.has_unlisted_metadata = true;
                pack_pair_bytes(unslotted, name, value);
                continue;
            };

            let column = &mut self.metadata[id as usize];
            if column.storage != Storage::Slot {
                pack_pair_bytes(unslotted, name, value);
            }
            if column.storage != Storage::PartialSlot {
                column.push(self.rows, value, &mut self.dictionary_bytes);
            }
        }
    }

    /// Returns the ID of `name`, and remembers it for this `position` of the next row. Creates a column for a new
    /// name, or returns `None` if there are too many names.
    fn intern_metadata_name(&mut self, position: usize, name: &[u8]) -> Option<u32> {
        let has_capacity = self.metadata.len() < MAX_METADATA_NAMES;
        let id =
            if has_capacity { self.metadata_names.intern(name) } else { self.metadata_names.find(name)? };
        if id as usize == self.metadata.len() {
            // The names of the slots are stored as one comma-separated string.
            let gets_slot = self.metadata.len() < METADATA_SLOTS && name.is_ascii() && !name.contains(&b',');
            let storage = if gets_slot { Storage::Slot } else { Storage::Copy };
            self.metadata.push(ColumnBuilder::for_metadata(storage));
        }

        self.metadata_order.resize(self.metadata_order.len().max(position + 1), id);
        self.metadata_order[position] = id;
        Some(id)
    }

    fn into_candidates(mut self) -> Vec<Candidate> {
        for builder in &mut self.metadata {
            builder.intern_pending(&mut self.dictionary_bytes);
        }

        let mut candidates = Vec::new();
        for (builder, id) in self.metadata.into_iter().zip(0..) {
            let name = String::from_utf8_lossy(self.metadata_names.get(id)).into_owned();
            candidates.push(Candidate { source: ColumnSource::Metadata, name, keys: None, builder });
        }

        if let Some(fields) = self.fields {
            candidates.extend(fields.into_candidates(&mut self.dictionary_bytes));
        }
        candidates
    }
}
