//! Builds the field rollups from the value columns of each row group, whether that is written or copied.

use std::collections::BTreeSet;
use std::ops::Range;

use skald_model::line_template::{Mention, NameSearch, TemplateColumn};
use skald_model::time::MINUTE;
use skald_model::varint::put_length_prefixed;
use skald_model::{ColumnSource, DictionaryColumn, Labels, Timestamp};

use super::{ROLLUP_FIELDS, VALUE_NAME, field_refs};
use crate::block::page::{Compressor, Decompressor};
use crate::block::rollup::RollupBuilder;
use crate::block::{Derive, DerivedColumns, FetchedBytes, Result, RowGroupColumns};

/// If a field has more values in a row group, they all count as unknown. So does a longer value.
const MAX_VALUES: usize = 32;
const MAX_VALUE_BYTES: usize = 64;
/// Each rollup may take 1/2000 of the block's size.
const BLOCK_SIZE_DIVISOR: u64 = 2000;
const MENTIONS: usize = Mention::Other as usize + 1;

#[derive(Default)]
pub(crate) struct FieldRollupsBuilder {
    derive: Derive,
    /// Indexed like [`ROLLUP_FIELDS`].
    fields: [FieldBuilder; ROLLUP_FIELDS.len()],
    /// The stream that the next row starts.
    new_stream: Option<Labels>,
    /// The rows of the current row group.
    minutes: Vec<StreamMinute>,
    /// The columns of the current row group. They follow the rows that are written, and precede those that are copied.
    columns: Option<GroupColumns>,
}

#[derive(Default)]
struct FieldBuilder {
    rollup: RollupBuilder,
    has_values: bool,
}

/// The rows of one stream and minute.
struct StreamMinute {
    new_stream: Option<Labels>,
    first_timestamp: Timestamp,
    /// Inclusive.
    end: Timestamp,
    rows: Range<usize>,
}

struct GroupColumns {
    rows: usize,
    formats: Option<DictionaryColumn>,
    templates: Option<TemplateColumn>,
    /// Indexed like [`ROLLUP_FIELDS`].
    fields: Vec<GroupField>,
}

struct GroupField {
    values: Values,
    /// Has a bit for each of the [`field_refs`] that finds those values.
    lookups: u8,
}

/// The values of a field in a row group.
enum Values {
    Null,
    Unknown,
    Column(DictionaryColumn),
}

impl FieldRollupsBuilder {
    pub(crate) fn new(derive: Derive) -> Self {
        Self { derive, ..Self::default() }
    }

    pub(crate) fn begin_stream(&mut self, labels: &Labels) {
        self.new_stream = Some(labels.clone());
    }

    #[inline]
    pub(crate) fn add_row(&mut self, timestamp: Timestamp) {
        match self.minutes.last_mut() {
            Some(last) if timestamp <= last.end && self.new_stream.is_none() => last.rows.end += 1,
            last => {
                let row = last.map_or(0, |last| last.rows.end);
                self.minutes.push(StreamMinute {
                    new_stream: self.new_stream.take(),
                    first_timestamp: timestamp,
                    end: timestamp.saturating_add(timestamp.saturating_neg().rem_euclid(MINUTE)),
                    rows: row..row + 1,
                });
            }
        }
        self.count_complete_group();
    }

    /// Adds the `columns` of a row group of `rows` rows, whose chunks are in `fetched`.
    pub(crate) fn add_columns(
        &mut self,
        columns: &RowGroupColumns,
        derived: &DerivedColumns,
        fetched: &FetchedBytes,
        rows: usize,
    ) -> Result<()> {
        let mut decompressor = Decompressor::default();
        let templates = derived
            .template_range()
            .map(|_| derived.read_templates(fetched, rows, &mut decompressor))
            .transpose()?;
        let mut read = |source, name: &str| {
            let entry = columns.stored().find(|entry| entry.source == source && entry.name == name);
            entry.map(|entry| entry.read(fetched, rows, &mut decompressor)?.unpack()).transpose()
        };

        let mut group =
            GroupColumns { rows, formats: read(ColumnSource::Format, "")?, templates, fields: Vec::new() };
        for (name, builder) in ROLLUP_FIELDS.iter().zip(&mut self.fields) {
            let is_unavailable = field_refs(name).map(|field| columns.is_unavailable(&field));
            let values = match read(ColumnSource::Field, name)? {
                Some(column) if column.code_count() <= MAX_VALUES + 1 => Values::Column(column),
                None if !is_unavailable[0] => Values::Null,
                _ => Values::Unknown,
            };

            let lookups = is_unavailable
                .iter()
                .rev()
                .fold(0, |bits, is_unavailable| bits << 1 | u8::from(!is_unavailable));
            builder.has_values |= matches!(values, Values::Column(_));
            group.fields.push(GroupField { values, lookups });
        }

        self.columns = Some(group);
        self.count_complete_group();
        Ok(())
    }

    /// Counts the current row group, once both its rows and its columns are known.
    #[inline]
    fn count_complete_group(&mut self) {
        let rows = self.minutes.last().map_or(0, |last| last.rows.end);
        let Some(group) = self.columns.take_if(|group| group.rows == rows) else { return };

        for (field, builder) in self.fields.iter_mut().enumerate() {
            FieldRows::new(&group, field).count(&self.minutes, &mut builder.rollup);
        }
        self.minutes.clear();
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.fields.iter().map(|field| field.rollup.memory_bytes()).sum()
    }

    /// Encodes the rollups that are small for a block of `block_bytes`, which has the structured metadata `metadata_names`.
    pub(crate) fn finish(
        self,
        block_bytes: u64,
        metadata_names: &BTreeSet<String>,
        compressor: &mut Compressor,
    ) -> Result<Vec<u8>> {
        let max_bytes =
            if self.derive == Derive::Always { u64::MAX } else { block_bytes / BLOCK_SIZE_DIVISOR };
        let ignored_metadata = Vec::from_iter(metadata_names);

        let mut section = Vec::new();
        for (name, builder) in ROLLUP_FIELDS.iter().zip(self.fields).filter(|(_, builder)| builder.has_values)
        {
            let Some(encoded) = builder.rollup.finish_within(max_bytes, &ignored_metadata, compressor)?
            else {
                continue;
            };

            put_length_prefixed(&mut section, name.as_bytes());
            put_length_prefixed(&mut section, &encoded);
        }
        Ok(section)
    }
}

/// What the rollup of one field distinguishes in the rows of a row group.
struct FieldRows<'g> {
    /// `None` if the values are unknown.
    formats: Option<&'g DictionaryColumn>,
    values: Option<&'g DictionaryColumn>,
    templates: Option<&'g TemplateColumn>,
    /// Indexed by the code of a template.
    mentions: Vec<Mention>,
    lookups: u8,
}

impl<'g> FieldRows<'g> {
    fn new(group: &'g GroupColumns, field: usize) -> Self {
        let name = ROLLUP_FIELDS[field];
        let mut search = NameSearch::new(name.as_bytes(), name.rsplit('_').next().unwrap_or(name).as_bytes());
        let templates = group.templates.as_ref();

        let GroupField { values, lookups } = &group.fields[field];
        Self {
            lookups: *lookups,
            formats: if matches!(values, Values::Unknown) { None } else { group.formats.as_ref() },
            values: if let Values::Column(column) = values { Some(column) } else { None },
            templates,
            mentions: templates.map_or_default(|templates| search.find_all(templates)),
        }
    }

    /// Adds the rows to `rollup`.
    fn count(&self, minutes: &[StreamMinute], rollup: &mut RollupBuilder) {
        let cells = self.cells(minutes.last().map_or(0, |last| last.rows.end));
        let mut counts = vec![0; code_count(self.formats) * code_count(self.values) * MENTIONS];
        let mut metadata = vec![None; counts.len()];
        let mut first_rows = Vec::new();

        for minute in minutes {
            if let Some(labels) = &minute.new_stream {
                rollup.begin_stream(labels);
            }

            let mut row = minute.rows.start;
            for equal in cells[minute.rows.clone()].chunk_by(u32::eq) {
                let cell = equal[0] as usize;
                if counts[cell] == 0 {
                    first_rows.push((cell, row));
                }
                counts[cell] += equal.len() as u32;
                row += equal.len();
            }

            for (cell, row) in first_rows.drain(..) {
                let metadata = metadata[cell]
                    .get_or_insert_with(|| self.class_metadata(row).unwrap_or_else(Labels::empty));
                rollup.add_rows(
                    minute.first_timestamp,
                    std::mem::take(&mut counts[cell]),
                    Labels::as_ref(metadata),
                );
            }
        }
    }

    /// Returns the *cell* of each row: a number for its combination of a format, a value and a mention.
    fn cells(&self, rows: usize) -> Vec<u32> {
        let mut cells = vec![0; rows];
        for column in [self.formats, self.values].into_iter().flatten() {
            let count = column.code_count() as u32;
            for (cell, code) in cells.iter_mut().zip(&column.codes) {
                *cell = *cell * count + code;
            }
        }

        if let Some(templates) = self.templates
            && self.mentions.iter().any(|mention| *mention != Mention::None)
        {
            for (cell, mention) in cells.iter_mut().zip(templates.by_row(&self.mentions)) {
                *cell = *cell * MENTIONS as u32 + mention as u32;
            }
        }
        cells
    }

    fn mention(&self, row: usize) -> Mention {
        self.templates.map_or(Mention::Other, |templates| self.mentions[usize::from(templates.codes()[row])])
    }

    /// Returns `None` if the value of `row` counts as unknown.
    fn class_metadata(&self, row: usize) -> Option<Labels> {
        let mut encoded =
            vec![*self.formats?.get(row as u32)?.first()?, self.mention(row) as u8, self.lookups];
        match self.values.and_then(|values| values.get(row as u32)) {
            Some(value) if value.len() > MAX_VALUE_BYTES => return None,
            Some(value) => encoded.extend(b":".iter().chain(value)),
            None => {}
        }
        Some(Labels::from_pairs([(VALUE_NAME, str::from_utf8(&encoded).ok()?)]))
    }
}

/// A missing column is null in all rows.
fn code_count(column: Option<&DictionaryColumn>) -> usize {
    column.map_or(1, DictionaryColumn::code_count)
}
