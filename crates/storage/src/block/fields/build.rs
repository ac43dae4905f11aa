//! Extracts fields from lines and builds their columns while a block is written.

use std::collections::BTreeSet;
use std::sync::Arc;

use skald_model::varint::put_varint;
use skald_model::{FieldReader, FieldReaderFactory, LineFormat, StringInterner};

use super::budget::ColumnBudget;
use super::column::{self, EncodedChunk};
use super::{MAX_DICTIONARY_VALUES, MAX_ROWS, RowGroupHeader, select_exposed_fields};
use crate::block::codec::put_length_prefixed;
use crate::block::error::Result;
use crate::block::footer::{FieldChunk, FieldColumn, RowGroupMeta};
use crate::block::page::{Compressor, put_compressed};
use crate::block::row_group_parts::RowGroupPartsBuilder;

/// Maximum number of fields tracked at a time per row group. Preferred and queried fields may exceed it. Each
/// tracked field buffers two bytes per row.
const MAX_TRACKED_FIELDS: usize = 64;
/// Maximum number of fields considered per row group, including abandoned ones.
const MAX_CANDIDATE_FIELDS: usize = 1024;
/// Maximum number of excluded field names listed per row group.
const MAX_EXCLUDED_NAMES: usize = 256;
/// Maximum length in bytes of a field name or value.
const MAX_STRING_LEN: usize = 256;
/// A string field with more distinct values is abandoned. These are typically IDs, left to the line index.
const MAX_DISTINCT_STRINGS: usize = 4096;
/// Numeric fields get a higher limit, because queries aggregate, compare and sort them.
const MAX_DISTINCT_NUMBERS: usize = MAX_DICTIONARY_VALUES;

/// Memory budget for all dictionaries of a row group.
const MAX_DICTIONARY_BYTES: usize = 8 << 20;
const VALUE_OVERHEAD_BYTES: usize = 16;

/// Options for extracting fields and selecting those that get a column.
#[derive(Clone, Debug)]
pub struct FieldOptions {
    /// Creates the field parsers.
    pub readers: FieldReaderFactory,
    /// Size budget for the columns, as a percentage of the compressed lines.
    pub budget_percent: u8,
    /// Fields that are selected before all others.
    pub preferred: Arc<[String]>,
    /// Fields that queries reference, most used first. They have a separate, larger budget.
    pub queried: Arc<[String]>,
    /// Fields that never get a column.
    pub excluded: Arc<[String]>,
}

impl FieldOptions {
    fn is_prioritized(&self, name: &str) -> bool {
        self.preferred.iter().chain(self.queried.iter()).any(|field| field == name)
    }
}

/// Builds the field index and the field columns of a block.
#[derive(Default)]
pub(crate) struct FieldsBuilder {
    extractor: Option<FieldExtractor>,
    parts: RowGroupPartsBuilder,
}

/// Parses lines and selects the fields that get a column.
struct FieldExtractor {
    reader: Box<dyn FieldReader>,
    options: FieldOptions,
    group: RowGroupState,
}

/// The output of [`FieldsBuilder::finish`].
pub(crate) struct FinishedFields {
    pub(crate) index: Vec<u8>,
    /// The columns in the Parquet schema, sorted by name.
    pub(crate) exposed: Vec<FieldColumn>,
    /// All-null pages for the row groups in which an exposed field has no column.
    pub(crate) null_pages: Vec<u8>,
}

/// The fields collected for the current row group.
#[derive(Default)]
struct RowGroupState {
    formats: Vec<u8>,
    fields: Vec<ColumnBuilder>,
    /// Field names, indexed like `fields`.
    names: StringInterner,
    /// Memory used by the dictionaries of all fields.
    dictionary_bytes: usize,
    /// Fields that occur in lines but get no column.
    excluded_names: BTreeSet<Box<str>>,
    excluded_overflowed: bool,
    /// The reader was replaced and lost its list of rejected names, so a name that appears new may have been
    /// skipped in earlier rows.
    reader_was_reset: bool,
    /// For each field of the current line, its index into `fields` and its dictionary code.
    line_fields: Vec<(u32, u16)>,
    /// Indices into `fields`, by position in recent lines. Avoids hash lookups for lines of equal structure.
    field_order: Vec<u32>,
}

/// Dictionary-encodes the values of one field.
#[derive(Default)]
struct ColumnBuilder {
    name: Box<str>,
    values: StringInterner,
    /// 1-based dictionary code of each row, or 0 for null. Trailing nulls are omitted.
    codes: Vec<u16>,
    non_null_count: usize,
    /// Memory used by the dictionary.
    bytes: usize,
    /// All values so far look numeric.
    is_numeric: bool,
    is_abandoned: bool,
}

impl ColumnBuilder {
    /// Returns the dictionary code of `value`, adding it if necessary, or `None` if the field is abandoned.
    /// `dictionary_bytes` tracks the memory of all dictionaries in the row group.
    fn intern(&mut self, value: Option<&str>, dictionary_bytes: &mut usize) -> Option<u16> {
        if self.is_abandoned {
            return None;
        }
        let Some(value) = value else {
            self.abandon(dictionary_bytes);
            return None;
        };
        if let Some(index) = self.values.find(value.as_bytes()) {
            return Some(index as u16 + 1);
        }
        self.is_numeric &= value.starts_with(|c: char| c.is_ascii_digit() || c == '-') && value.len() < 24;
        let max_values = if self.is_numeric { MAX_DISTINCT_NUMBERS } else { MAX_DISTINCT_STRINGS };
        let is_high_cardinality =
            !self.is_numeric && self.values.len() >= 256 && self.values.len() * 2 > self.non_null_count;
        let bytes = value.len() + VALUE_OVERHEAD_BYTES;
        let fits_budget = *dictionary_bytes + bytes <= MAX_DICTIONARY_BYTES;
        if self.values.len() >= max_values
            || is_high_cardinality
            || value.len() > MAX_STRING_LEN
            || !fits_budget
        {
            self.abandon(dictionary_bytes);
            return None;
        }
        self.bytes += bytes;
        *dictionary_bytes += bytes;
        Some(self.values.intern(value.as_bytes()) as u16 + 1)
    }

    /// Marks the field as getting no column and releases its memory.
    fn abandon(&mut self, dictionary_bytes: &mut usize) {
        *dictionary_bytes -= self.bytes;
        *self = Self { name: std::mem::take(&mut self.name), is_abandoned: true, ..Self::default() };
    }

    /// Encodes the column chunk. Sorting the dictionary makes it compress well; otherwise a large numeric
    /// dictionary would dominate the size.
    fn encode(&mut self, rows: usize, compressor: &mut Compressor) -> Result<EncodedChunk> {
        let mut values: Vec<(&[u8], u32)> =
            (0..self.values.len() as u32).map(|old| (self.values.get(old), old)).collect();
        values.sort_unstable();
        // Maps old codes to new codes. Null stays 0.
        let mut new_codes = vec![0; values.len() + 1];
        for ((_, old), new) in values.iter().zip(1u16..) {
            new_codes[*old as usize + 1] = new;
        }
        self.codes.resize(rows, 0);
        self.codes.iter_mut().for_each(|code| *code = new_codes[usize::from(*code)]);
        let values: Vec<&[u8]> = values.into_iter().map(|(value, _)| value).collect();
        column::write(&values, &self.codes, compressor)
    }
}

impl RowGroupState {
    /// Returns the index of the field, tracking it if it is new, or `None` if it is excluded.
    fn field_index(&mut self, position: usize, name: &str, options: &FieldOptions) -> Option<u32> {
        if let Some(field) = self.field_order.get(position)
            && self.names.get(*field) == name.as_bytes()
        {
            return Some(*field);
        }
        let field = match self.names.find(name.as_bytes()) {
            Some(field) => field,
            None => self.track(name, options)?,
        };
        match self.field_order.get_mut(position) {
            Some(last) => *last = field,
            None => self.field_order.push(field),
        }
        Some(field)
    }

    /// Starts tracking a field, or excludes it if a limit is reached.
    fn track(&mut self, name: &str, options: &FieldOptions) -> Option<u32> {
        let has_capacity = || {
            if self.reader_was_reset || self.fields.len() >= MAX_CANDIDATE_FIELDS {
                return false;
            }
            let tracked = self.fields.iter().filter(|field| !field.is_abandoned).count();
            tracked < MAX_TRACKED_FIELDS
        };
        if name.len() > MAX_STRING_LEN || !(options.is_prioritized(name) || has_capacity()) {
            self.exclude(name.into());
            return None;
        }
        self.fields.push(ColumnBuilder { name: name.into(), is_numeric: true, ..ColumnBuilder::default() });
        Some(self.names.intern(name.as_bytes()))
    }

    fn exclude(&mut self, name: Box<str>) {
        if self.excluded_names.len() < MAX_EXCLUDED_NAMES {
            self.excluded_names.insert(name);
        } else if !self.excluded_names.contains(&name) {
            self.excluded_overflowed = true;
        }
    }
}

impl FieldExtractor {
    fn add_row(&mut self, line: &[u8]) {
        let Self { reader, options, group } = self;
        if reader.is_full() {
            *reader = (options.readers.0)();
            group.reader_was_reset = true;
        }
        let row = group.formats.len();
        group.line_fields.clear();
        let mut position = 0;
        let format = reader.read(line, &mut |name, value| {
            let Some(field) = group.field_index(position, name, options) else { return false };
            position += 1;
            let code = group.fields[field as usize].intern(value, &mut group.dictionary_bytes);
            group.line_fields.extend(code.map(|code| (field, code)));
            code.is_some()
        });
        group.formats.push(format as u8);
        if !matches!(format, LineFormat::Json | LineFormat::Logfmt) {
            return;
        }
        for (field, code) in group.line_fields.drain(..) {
            let field = &mut group.fields[field as usize];
            // Skip fields that were abandoned later in the line. For duplicate names, the first value wins.
            if !field.is_abandoned && field.codes.len() <= row {
                field.codes.resize(row, 0);
                field.codes.push(code);
                field.non_null_count += 1;
            }
        }
    }

    /// Finishes the row group. Returns its index part, which is empty if no line has fields, and its column
    /// chunks. See [`FieldsBuilder::finish_row_group`] for the parameters.
    fn finish_row_group(
        &mut self,
        line_bytes: u64,
        offset: u64,
        compressor: &mut Compressor,
    ) -> Result<(Vec<u8>, Vec<u8>)> {
        let mut group = std::mem::take(&mut self.group);
        // Fields are selected independently for each row group.
        self.reader = (self.options.readers.0)();
        let rows = group.formats.len();
        let has_fields =
            |format: &u8| *format == LineFormat::Json as u8 || *format == LineFormat::Logfmt as u8;
        if rows > MAX_ROWS || !group.formats.iter().any(has_fields) {
            return Ok((Vec::new(), Vec::new()));
        }
        let mut columns = Vec::new();
        for mut field in std::mem::take(&mut group.fields) {
            if field.is_abandoned {
                group.exclude(field.name);
            } else if field.non_null_count > 0 {
                let pages = field.encode(rows, compressor)?;
                columns.push((field.name, field.non_null_count, pages));
            }
        }
        let mut budget = ColumnBudget::new(&self.options, line_bytes);
        columns.sort_by_key(|(name, _, pages)| budget.sort_key(name, pages.bytes.len()));
        let mut selected = Vec::new();
        for (name, non_null_count, pages) in columns {
            if budget.try_reserve(&name, pages.bytes.len()) {
                selected.push((name, non_null_count, pages));
            } else {
                group.exclude(name);
            }
        }

        let mut part = Vec::new();
        if group.formats.iter().all(|format| *format == group.formats[0]) {
            group.formats.truncate(1);
        }
        put_compressed(&group.formats, usize::MAX, compressor, &mut part)?;
        match (group.excluded_overflowed, group.excluded_names.len()) {
            (true, _) => put_varint(&mut part, 1),
            (false, 0) => put_varint(&mut part, 0),
            (false, count) => put_varint(&mut part, count as u64 + 1),
        }
        let listed = group.excluded_names.iter().filter(|_| !group.excluded_overflowed);
        listed.for_each(|name| put_length_prefixed(&mut part, name.as_bytes()));
        put_varint(&mut part, selected.len() as u64);
        let mut data = Vec::new();
        for (name, non_null_count, pages) in selected {
            put_length_prefixed(&mut part, name.as_bytes());
            put_varint(&mut part, offset + data.len() as u64);
            for value in [pages.dictionary_len, pages.bytes.len(), pages.uncompressed_len, non_null_count] {
                put_varint(&mut part, value as u64);
            }
            data.extend_from_slice(&pages.bytes);
        }
        Ok((part, data))
    }
}

impl FieldsBuilder {
    /// Enables field extraction for subsequent rows.
    pub(crate) fn enable(&mut self, options: FieldOptions) {
        self.extractor =
            Some(FieldExtractor { reader: (options.readers.0)(), options, group: RowGroupState::default() });
    }

    pub(crate) fn add_row(&mut self, line: &[u8]) {
        if let Some(extractor) = &mut self.extractor {
            extractor.add_row(line);
        }
    }

    /// Finishes the row group and returns its field column chunks. `line_bytes` is the compressed size of the
    /// `line` chunk. The caller must write the chunks `offset` bytes after the start of that chunk.
    pub(crate) fn finish_row_group(
        &mut self,
        line_bytes: u64,
        offset: u64,
        compressor: &mut Compressor,
    ) -> Result<Vec<u8>> {
        let finished = self
            .extractor
            .as_mut()
            .map(|extractor| extractor.finish_row_group(line_bytes, offset, compressor));
        let (part, columns) = finished.transpose()?.unwrap_or_default();
        self.parts.add(&part);
        Ok(columns)
    }

    /// Adds the index part of a row group that is copied, with its columns, from another block.
    pub(crate) fn copy_row_group(&mut self, part: &[u8]) {
        self.parts.add(part);
    }

    /// Returns the approximate memory in bytes that is held until the block is finished.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.parts.memory_bytes()
    }

    /// Builds the index section and the footer metadata. `position` is the file offset for the all-null
    /// pages. Returns `None` if no line has fields.
    pub(crate) fn finish(
        self,
        groups: &[RowGroupMeta],
        position: u64,
        compressor: &mut Compressor,
    ) -> Result<Option<FinishedFields>> {
        if self.parts.is_empty() {
            return Ok(None);
        }
        let headers: Vec<Option<RowGroupHeader>> = self.parts.iter().map(RowGroupHeader::read).collect();
        let mut null_pages = Vec::new();
        let mut exposed: Vec<FieldColumn> = select_exposed_fields(headers.iter().flatten())
            .into_iter()
            .map(|name| FieldColumn { name, chunks: Vec::with_capacity(groups.len()) })
            .collect();
        for (group, header) in groups.iter().zip(&headers) {
            for field in &mut exposed {
                let column = header.as_ref().and_then(|header| header.column(&field.name));
                field.chunks.push(match column {
                    Some(column) => column.to_chunk(group.line_offset()),
                    // Each chunk gets its own page of nulls: readers with vectored I/O reject overlapping chunks.
                    None => {
                        let offset = position + null_pages.len() as u64;
                        let uncompressed_size =
                            column::write_null_page(group.num_rows as usize, compressor, &mut null_pages)?;
                        let compressed_size = position + null_pages.len() as u64 - offset;
                        FieldChunk {
                            dictionary_offset: None,
                            data_page_offset: offset,
                            compressed_size,
                            uncompressed_size: uncompressed_size as u64,
                            non_null_count: 0,
                        }
                    }
                });
            }
        }
        Ok(Some(FinishedFields { index: self.parts.finish(), exposed, null_pages }))
    }
}
