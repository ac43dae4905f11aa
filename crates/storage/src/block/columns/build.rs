//! Builds the value columns of a block, and selects those that fit the size budget.
//!
//! A value column is a dictionary-encoded copy of one structured metadata name or one parsed field in a row
//! group. A column is *abandoned* if it is excluded or its dictionary grows too large: its name is still
//! listed, but its values are not stored.
//!
//! The *column directory* lists the names of each row group and locates their columns. The *format* column
//! records how each line was parsed. The most frequent fields are *exposed*: they also appear in the Parquet
//! schema, where other engines can read them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use skald_model::varint::put_varint;
use skald_model::{
    ColumnSource, FieldReader, FieldReaderFactory, FieldValues, LabelsRef, PREFETCH_BATCH, StringInterner,
};

use super::chunk::{self, EncodedChunk};
use super::{ColumnDirectory, RowGroupColumns, STORED_SOURCES, select_exposed_fields};
use crate::block::codec::put_length_prefixed;
use crate::block::error::Result;
use crate::block::footer::{FieldChunk, FieldColumn, RowGroupMeta};
use crate::block::page::{Compressor, put_compressed};
use crate::block::row_group_parts::RowGroupPartsBuilder;

/// The default for [`FieldOptions::budget_percent`], and the budget of a block without field columns.
pub const DEFAULT_COLUMN_BUDGET_PERCENT: u8 = 15;
/// The fixed part of a row group's size budget. The budget also includes one byte per row, and a percentage
/// of the compressed data.
const BASE_BUDGET_BYTES: usize = 4096;
/// Maximum number of columns in a row group.
const MAX_COLUMNS: usize = 128;
/// Maximum number of structured metadata names listed per row group and per block.
const MAX_METADATA_NAMES: usize = 256;
/// Memory budget for all dictionaries of a row group.
const MAX_DICTIONARY_BYTES: usize = 16 << 20;
/// Estimated memory per dictionary value, in addition to its bytes.
const VALUE_OVERHEAD_BYTES: usize = 56;
/// A dictionary with this many values tends to miss the CPU cache, so further values are looked up in batches.
const MIN_BATCHED_VALUES: usize = 1024;
/// Longer values are looked up at once, because a batch does not count toward [`MAX_DICTIONARY_BYTES`].
const MAX_BATCHED_VALUE_BYTES: usize = 256;
/// Mostly distinct values of this average length are IDs, timestamps or messages. Their column would be as large
/// as their share of the lines, so it is abandoned early.
const ID_LIKE_VALUE_BYTES: usize = 16;
/// Columns with fewer distinct values are never considered to be ID-like.
const MIN_ID_LIKE_VALUES: usize = 512;

/// Options for extracting fields and selecting those that get a column.
#[derive(Clone, Debug)]
pub struct FieldOptions {
    /// Creates the field parsers.
    pub readers: FieldReaderFactory,
    /// Size budget for the columns, as a percentage of the compressed lines and structured metadata.
    pub budget_percent: u8,
    /// Fields that are selected before all others. They share an additional budget with `queried`.
    pub preferred: Arc<[String]>,
    /// Fields that queries reference, most used first.
    pub queried: Arc<[String]>,
    /// Fields that never get a column.
    pub excluded: Arc<[String]>,
}

impl FieldOptions {
    /// Returns the rank of a preferred or queried field. Lower ranks are selected first.
    fn priority(&self, name: &str) -> Option<usize> {
        self.preferred.iter().chain(self.queried.iter()).position(|field| field == name)
    }
}

/// Builds the column directory and the value columns of a block.
#[derive(Default)]
pub(crate) struct ColumnsBuilder {
    options: Option<FieldOptions>,
    group: RowGroupBuilder,
    values: FieldValues,
    /// The structured metadata names of the finished row groups.
    metadata_names: BTreeSet<String>,
    has_unlisted_metadata: bool,
    parts: RowGroupPartsBuilder,
}

/// The output of [`ColumnsBuilder::finish`].
pub(crate) struct FinishedColumns {
    pub(crate) directory: Vec<u8>,
    /// The columns in the Parquet schema, sorted by name.
    pub(crate) exposed: Vec<FieldColumn>,
    /// All-null pages for the row groups in which an exposed field has no column.
    pub(crate) null_pages: Vec<u8>,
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
    reader: Option<Box<dyn FieldReader>>,
    formats: ColumnBuilder,
    /// Indexed like [`FieldReader::fields`].
    fields: Vec<ColumnBuilder>,
    dictionary_bytes: usize,
}

/// Dictionary-encodes the values of one column.
#[derive(Default)]
struct ColumnBuilder {
    dictionary: StringInterner,
    value_bytes: usize,
    /// The dictionary index of each non-null value.
    indices: Vec<u16>,
    /// The concatenated values that follow those of `indices` and await their lookup, and their ranges.
    pending: (Vec<u8>, Vec<Range<usize>>),
    /// One bit per row, set if it has a value. Trailing nulls are omitted.
    validity: Vec<u64>,
    priority: Option<usize>,
    is_abandoned: bool,
}

/// A metadata name or field of the finished row group, which gets a column if it fits the budget.
struct Candidate {
    source: ColumnSource,
    name: String,
    json_path: Option<String>,
    builder: ColumnBuilder,
}

impl ColumnsBuilder {
    /// Enables field extraction for subsequent row groups.
    pub(crate) fn enable_fields(&mut self, options: FieldOptions) {
        self.options = Some(options);
    }

    pub(crate) fn add_row(&mut self, line: &[u8], metadata: LabelsRef<'_>) {
        self.group.add_metadata(metadata);
        if let Some(options) = &self.options {
            self.group.add_fields(line, options, &mut self.values);
        }
        self.group.rows += 1;
    }

    /// Finishes the row group and returns its column chunks. `data_bytes` is the compressed size of its lines and
    /// structured metadata. The caller must write the chunks `offset` bytes after the start of the `line` chunk.
    pub(crate) fn finish_row_group(
        &mut self,
        data_bytes: usize,
        offset: u64,
        compressor: &mut Compressor,
    ) -> Result<Vec<u8>> {
        let group = std::mem::take(&mut self.group);
        let (rows, lists_all_metadata) = (group.rows, !group.has_unlisted_metadata);
        let mut candidates = group.into_candidates();
        self.has_unlisted_metadata |= !lists_all_metadata;
        for candidate in candidates.iter().filter(|c| c.source == ColumnSource::Metadata) {
            self.add_metadata_name(&candidate.name);
        }
        // The budget is spent in this order: the format column, prioritized fields, structured metadata, and
        // then the other fields, smallest first. Those come last because unstructured lines can yield
        // hundreds of them.
        candidates.sort_by_cached_key(|c| {
            (
                c.source != ColumnSource::Format,
                c.builder.priority.unwrap_or(usize::MAX),
                c.source != ColumnSource::Metadata,
                c.builder.estimate_bytes(),
            )
        });

        let percent = self.options.as_ref().map_or(DEFAULT_COLUMN_BUDGET_PERCENT, |o| o.budget_percent);
        let budget = data_bytes * usize::from(percent) / 100 + rows + BASE_BUDGET_BYTES;
        // Prioritized fields have their own budget, so that a large one does not displace the small columns.
        let (mut prioritized_budget, mut other_budget) = (budget * 3 / 2, budget);
        let (mut part, mut chunks, mut count) = (vec![u8::from(lists_all_metadata)], Vec::new(), 0);
        put_varint(&mut part, offset);
        put_varint(&mut part, candidates.len() as u64);
        for Candidate { source, name, json_path, builder } in candidates {
            let remaining =
                if builder.priority.is_some() { &mut prioritized_budget } else { &mut other_budget };
            let may_fit = !builder.is_abandoned && !builder.indices.is_empty() && count < MAX_COLUMNS;
            let chunk =
                (may_fit && builder.min_bytes() <= *remaining).then(|| builder.encode(rows, compressor));
            let chunk =
                chunk.transpose()?.filter(|chunk| chunk.bytes.len() <= *remaining).unwrap_or_default();
            *remaining -= chunk.bytes.len();
            count += usize::from(!chunk.bytes.is_empty());
            chunks.extend_from_slice(&chunk.bytes);

            part.extend(STORED_SOURCES.iter().position(|stored| *stored == source).map(|code| code as u8));
            put_length_prefixed(&mut part, name.as_bytes());
            part.push(u8::from(json_path.is_some()));
            json_path.iter().for_each(|path| put_length_prefixed(&mut part, path.as_bytes()));
            for value in
                [chunk.bytes.len(), chunk.dictionary_len, chunk.uncompressed_len, builder.indices.len()]
            {
                put_varint(&mut part, value as u64);
            }
        }
        let mut compressed = Vec::new();
        put_compressed(&part, compressor, &mut compressed)?;
        self.parts.add(&compressed);
        Ok(chunks)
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

    /// Builds the directory and the footer metadata. `position` is the file offset for the all-null pages.
    pub(crate) fn finish(
        self,
        groups: &[RowGroupMeta],
        position: u64,
        compressor: &mut Compressor,
    ) -> Result<FinishedColumns> {
        let decode =
            |(part, group): (&[u8], &RowGroupMeta)| RowGroupColumns::decode(part, group.line_offset());
        let columns = self.parts.iter().zip(groups).map(decode).collect::<Result<Vec<_>>>()?;
        let new_column = |name: &str| FieldColumn { name: name.to_owned(), chunks: Vec::new() };
        let mut exposed: Vec<FieldColumn> =
            select_exposed_fields(&columns).into_iter().map(new_column).collect();
        let mut null_pages = Vec::new();
        for (group, columns) in groups.iter().zip(&columns) {
            for field in &mut exposed {
                if let Some(entry) =
                    columns.entry(ColumnSource::Field, &field.name).filter(|e| !e.range.is_empty())
                {
                    field.chunks.push(entry.to_field_chunk());
                    continue;
                }
                // Each chunk gets its own page of nulls: readers with vectored I/O reject overlapping chunks.
                let start = null_pages.len();
                let uncompressed_size =
                    chunk::write_null_page(group.num_rows as usize, compressor, &mut null_pages)?;
                field.chunks.push(FieldChunk {
                    dictionary_offset: None,
                    data_page_offset: position + start as u64,
                    compressed_size: (null_pages.len() - start) as u64,
                    uncompressed_size: uncompressed_size as u64,
                    non_null_count: 0,
                });
            }
        }
        Ok(FinishedColumns { directory: self.parts.finish(), exposed, null_pages })
    }
}

impl RowGroupBuilder {
    fn add_metadata(&mut self, metadata: LabelsRef<'_>) {
        for (position, (name, value)) in metadata.iter_bytes().enumerate() {
            let predicted =
                self.metadata_order.get(position).filter(|id| self.metadata_names.get(**id) == name);
            match predicted.copied().or_else(|| self.intern_metadata_name(position, name)) {
                Some(id) => self.metadata[id as usize].push(self.rows, value, &mut self.dictionary_bytes),
                None => self.has_unlisted_metadata = true,
            }
        }
    }

    fn intern_metadata_name(&mut self, position: usize, name: &[u8]) -> Option<u32> {
        let has_capacity = self.metadata.len() < MAX_METADATA_NAMES;
        let id =
            if has_capacity { self.metadata_names.intern(name) } else { self.metadata_names.find(name)? };
        self.metadata.resize_with(self.metadata_names.len(), ColumnBuilder::default);
        self.metadata_order.resize(self.metadata_order.len().max(position + 1), id);
        self.metadata_order[position] = id;
        Some(id)
    }

    fn add_fields(&mut self, line: &[u8], options: &FieldOptions, values: &mut FieldValues) {
        let reader = self.reader.get_or_insert_with(options.readers.0);
        let format = reader.read(line, values);
        self.formats.push(self.rows, &[format as u8], &mut 0);
        for field in &reader.fields()[self.fields.len()..] {
            let (priority, is_abandoned) =
                (options.priority(&field.name), options.excluded.contains(&field.name));
            self.fields.push(ColumnBuilder { priority, is_abandoned, ..ColumnBuilder::default() });
        }
        for (field, value) in values.iter() {
            let column = &mut self.fields[field as usize];
            column.push(self.rows, value, &mut self.dictionary_bytes);
            if column.is_abandoned {
                reader.skip(field);
            }
        }
    }

    fn into_candidates(mut self) -> Vec<Candidate> {
        for builder in self.metadata.iter_mut().chain(&mut self.fields) {
            builder.intern_pending(&mut self.dictionary_bytes);
        }
        let mut candidates = Vec::new();
        for (builder, id) in self.metadata.into_iter().zip(0..) {
            let name = String::from_utf8_lossy(self.metadata_names.get(id)).into_owned();
            candidates.push(Candidate { source: ColumnSource::Metadata, name, json_path: None, builder });
        }
        let Some(reader) = self.reader else { return candidates };
        let (source, name) = (ColumnSource::Format, String::new());
        candidates.push(Candidate { source, name, json_path: None, builder: self.formats });
        for (builder, field) in self.fields.into_iter().zip(reader.fields()) {
            // A field without values is normally left out, which tells queries that it is null. It is listed
            // if it has no `json_path`, as happens once it has held an object or an array: a query that looks
            // it up by path may find a value, and must therefore read the lines.
            if builder.is_abandoned || !builder.indices.is_empty() || field.json_path.is_none() {
                let (name, json_path) = (field.name.clone(), field.json_path.clone());
                candidates.push(Candidate { source: ColumnSource::Field, name, json_path, builder });
            }
        }
        candidates
    }
}

impl ColumnBuilder {
    /// Adds the value of `row`. `dictionary_bytes` tracks the memory of all dictionaries in the row group.
    #[inline]
    fn push(&mut self, row: usize, value: &[u8], dictionary_bytes: &mut usize) {
        if self.is_abandoned {
            return;
        }
        if self.validity.len() <= row / 64 {
            self.validity.resize(row / 64 + 1, 0);
        }
        self.validity[row / 64] |= 1 << (row % 64);
        if self.dictionary.len() < MIN_BATCHED_VALUES {
            return self.intern(value, dictionary_bytes);
        }
        if value.len() > MAX_BATCHED_VALUE_BYTES {
            self.intern_pending(dictionary_bytes);
            if !self.is_abandoned {
                self.intern(value, dictionary_bytes);
            }
            return;
        }
        let (bytes, ranges) = &mut self.pending;
        ranges.push(bytes.len()..bytes.len() + value.len());
        bytes.extend_from_slice(value);
        if ranges.len() == PREFETCH_BATCH {
            self.intern_pending(dictionary_bytes);
        }
    }

    fn intern_pending(&mut self, dictionary_bytes: &mut usize) {
        let (mut bytes, mut ranges) = std::mem::take(&mut self.pending);
        self.dictionary.prefetch(ranges.iter().map(|range| &bytes[range.clone()]));
        for range in ranges.drain(..) {
            self.intern(&bytes[range], dictionary_bytes);
            if self.is_abandoned {
                return;
            }
        }
        bytes.clear();
        self.pending = (bytes, ranges);
    }

    /// Appends the dictionary index of `value`, or abandons the column if the dictionary grows too large.
    #[inline]
    fn intern(&mut self, value: &[u8], dictionary_bytes: &mut usize) {
        let distinct = self.dictionary.len();
        let index = u16::try_from(self.dictionary.intern(value)).ok();
        self.indices.extend(index);
        if self.dictionary.len() == distinct {
            return;
        }
        self.value_bytes += value.len();
        *dictionary_bytes += value.len() + VALUE_OVERHEAD_BYTES;
        // More than three quarters of the values are distinct, and they are long.
        let is_id_like = distinct >= MIN_ID_LIKE_VALUES
            && 4 * distinct > 3 * self.indices.len()
            && self.value_bytes >= ID_LIKE_VALUE_BYTES * distinct;
        if index.is_none()
            || *dictionary_bytes > MAX_DICTIONARY_BYTES
            || (is_id_like && self.priority.is_none())
        {
            *dictionary_bytes -= self.value_bytes + VALUE_OVERHEAD_BYTES * self.dictionary.len();
            *self = Self { is_abandoned: true, ..Self::default() };
        }
    }

    /// Estimates the encoded size from the number of times that the value changes.
    fn estimate_bytes(&self) -> usize {
        let changes = self.indices.windows(2).filter(|pair| pair[0] != pair[1]).count();
        changes * self.dictionary.len().max(1).ilog2() as usize / 8 + self.value_bytes / 4
    }

    /// Returns a size that the encoded column is unlikely to fall below, which saves encoding hopeless columns.
    fn min_bytes(&self) -> usize {
        self.dictionary.len()
    }

    /// Encodes the column chunk. Sorting the dictionary makes it compress well.
    fn encode(&self, rows: usize, compressor: &mut Compressor) -> Result<EncodedChunk> {
        let (mut dictionary, mut new_indices) = (Vec::new(), vec![0; self.dictionary.len()]);
        for (value, old) in self.dictionary.sorted() {
            new_indices[old as usize] = dictionary.len() as u32;
            dictionary.push(value);
        }
        let indices: Vec<u32> = self.indices.iter().map(|old| new_indices[usize::from(*old)]).collect();
        chunk::write(&dictionary, rows, &self.validity, &indices, compressor)
    }
}
