//! Finds the fields that get a column while a block is written.

use std::collections::BTreeSet;
use std::sync::Arc;

use skald_model::labels::put_varint;
use skald_model::{FieldReader, FieldReaders, LineForm, TextTable};

use super::choice::ColumnChoice;
use super::column::{self, ColumnPages};
use super::{GroupHead, ROWS_MAX, VALUES_MAX, shown_names};
use crate::block::error::Result;
use crate::block::footer::{FieldChunk, FieldColumn, WrittenRowGroup};
use crate::block::group_parts::GroupPartsBuilder;
use crate::block::page::{Compressor, put_compressed};
use crate::block::texts::put_text;

/// Most fields of a row group that are followed at a time, besides those that settings or queries name. Each takes two bytes a row
/// while the row group is written.
const FOLLOWED_MAX: usize = 64;
/// Most fields of a row group that are tried, also those that were given up.
const TRIED_FIELDS: usize = 1024;
/// Most names without a column that are listed.
const LEFT_OUT_MAX: usize = 256;
/// Longest value, and longest name.
const TEXT_MAX: usize = 256;
/// After so many values, a field whose values hardly repeat is given up. Ids are such fields; the line index finds them.
const TRIED_VALUES: usize = 4096;
/// The same for numbers, which people add up, compare and sort.
const TRIED_NUMBERS: usize = VALUES_MAX;

/// Bytes of memory for the different values of a row group, and for each beside its text.
const VALUES_BYTES_MAX: usize = 8 << 20;
const VALUE_BYTES: usize = 16;

/// How the fields of lines are found that get columns.
#[derive(Clone, Debug)]
pub struct FieldOptions {
    /// Makes readers of fields.
    pub readers: FieldReaders,
    /// The bytes that the columns may take, in percent of the compressed lines.
    pub percent: u8,
    /// The fields that come before others.
    pub first: Arc<[String]>,
    /// The fields that queries look at, the most used first. Their columns may take more.
    pub used: Arc<[String]>,
    /// The fields that never get a column.
    pub never: Arc<[String]>,
}

impl FieldOptions {
    /// Returns true if a setting or queries name the field.
    fn is_wanted(&self, name: &str) -> bool {
        self.first.iter().chain(self.used.iter()).any(|wanted| wanted == name)
    }
}

/// Collects what is known of the fields of a block.
#[derive(Default)]
pub(crate) struct FieldsBuilder {
    finder: Option<FieldFinder>,
    parts: GroupPartsBuilder,
}

/// Finds the fields of lines, and chooses those that get a column.
struct FieldFinder {
    reader: Box<dyn FieldReader>,
    options: FieldOptions,
    group: OpenGroup,
}

/// The fields of a complete block.
pub(crate) struct FinishedFields {
    pub(crate) index: Vec<u8>,
    /// The columns that other engines see, in the order of their names.
    pub(crate) shown: Vec<FieldColumn>,
    /// Pages without values, for row groups in which one of these fields has no column.
    pub(crate) pages: Vec<u8>,
}

/// The fields of the current row group.
#[derive(Default)]
struct OpenGroup {
    forms: Vec<u8>,
    fields: Vec<OpenField>,
    /// The names of the fields, with the same numbers.
    names: TextTable,
    /// Bytes of memory of all their values.
    value_bytes: usize,
    /// Names that lines have and that get no column.
    left_out: BTreeSet<Box<str>>,
    has_more_left_out: bool,
    /// The reader has forgotten the names that were left out, so that a name may look new and is not.
    has_forgotten: bool,
    /// The fields of the line at hand: number, and number of the value.
    line: Vec<(u32, u16)>,
    /// The fields that the last lines had, by their position. Lines that are made alike need no look-up.
    order: Vec<u32>,
}

/// A field whose values are being collected.
#[derive(Default)]
struct OpenField {
    name: Box<str>,
    values: TextTable,
    /// For each row up to the last one that has the field, the number of its value from 1 on, or 0 if it has none.
    numbers: Vec<u16>,
    present: usize,
    /// Bytes of memory of the values.
    bytes: usize,
    /// All values so far look like numbers.
    is_number: bool,
    is_given_up: bool,
}

impl OpenField {
    /// Returns the number of a value; `None` if the field is given up. `value_bytes` counts the memory of all values of the row
    /// group.
    fn number_of(&mut self, value: Option<&str>, value_bytes: &mut usize) -> Option<u16> {
        if self.is_given_up {
            return None;
        }
        let Some(value) = value else {
            self.give_up(value_bytes);
            return None;
        };
        if let Some(number) = self.values.find(value.as_bytes()) {
            return Some(number as u16 + 1);
        }
        self.is_number &= value.starts_with(|c: char| c.is_ascii_digit() || c == '-') && value.len() < 24;
        let most = if self.is_number { TRIED_NUMBERS } else { TRIED_VALUES };
        let hardly_repeats =
            !self.is_number && self.values.len() >= 256 && self.values.len() * 2 > self.present;
        let bytes = value.len() + VALUE_BYTES;
        let has_room = *value_bytes + bytes <= VALUES_BYTES_MAX;
        if self.values.len() >= most || hardly_repeats || value.len() > TEXT_MAX || !has_room {
            self.give_up(value_bytes);
            return None;
        }
        self.bytes += bytes;
        *value_bytes += bytes;
        Some(self.values.add(value.as_bytes()) as u16 + 1)
    }

    /// Frees the memory of a field that gets no column.
    fn give_up(&mut self, value_bytes: &mut usize) {
        *value_bytes -= self.bytes;
        *self = Self { name: std::mem::take(&mut self.name), is_given_up: true, ..Self::default() };
    }

    /// Returns the pages of the column. The values are sorted, because neighbours then compress well: many numbers would take more
    /// than all else.
    fn pages(&mut self, rows: usize, compressor: &mut Compressor) -> Result<ColumnPages> {
        let mut values: Vec<(&[u8], u32)> =
            (0..self.values.len() as u32).map(|old| (self.values.get(old), old)).collect();
        values.sort_unstable();
        // The new number of each old one; that of rows without a value stays 0.
        let mut new_numbers = vec![0; values.len() + 1];
        for ((_, old), new) in values.iter().zip(1u16..) {
            new_numbers[*old as usize + 1] = new;
        }
        self.numbers.resize(rows, 0);
        self.numbers.iter_mut().for_each(|number| *number = new_numbers[usize::from(*number)]);
        let values: Vec<&[u8]> = values.into_iter().map(|(value, _)| value).collect();
        column::write(&values, &self.numbers, compressor)
    }
}

impl OpenGroup {
    /// Returns the field with this name, if it is followed.
    fn field(&mut self, position: usize, name: &str, options: &FieldOptions) -> Option<u32> {
        if let Some(field) = self.order.get(position)
            && self.names.get(*field) == name.as_bytes()
        {
            return Some(*field);
        }
        let field = match self.names.find(name.as_bytes()) {
            Some(field) => field,
            None => self.follow(name, options)?,
        };
        match self.order.get_mut(position) {
            Some(last) => *last = field,
            None => self.order.push(field),
        }
        Some(field)
    }

    /// Adds a field, if there is room for it.
    fn follow(&mut self, name: &str, options: &FieldOptions) -> Option<u32> {
        let has_room = || {
            if self.has_forgotten || self.fields.len() >= TRIED_FIELDS {
                return false;
            }
            let followed = self.fields.iter().filter(|field| !field.is_given_up).count();
            followed < FOLLOWED_MAX
        };
        if name.len() > TEXT_MAX || !(options.is_wanted(name) || has_room()) {
            self.leave_out(name.into());
            return None;
        }
        self.fields.push(OpenField { name: name.into(), is_number: true, ..OpenField::default() });
        Some(self.names.add(name.as_bytes()))
    }

    fn leave_out(&mut self, name: Box<str>) {
        if self.left_out.len() < LEFT_OUT_MAX {
            self.left_out.insert(name);
        } else if !self.left_out.contains(&name) {
            self.has_more_left_out = true;
        }
    }
}

impl FieldFinder {
    /// Adds the line of the next row.
    fn row(&mut self, line: &[u8]) {
        let Self { reader, options, group } = self;
        if reader.is_full() {
            *reader = (options.readers.0)();
            group.has_forgotten = true;
        }
        let row = group.forms.len();
        group.line.clear();
        let mut position = 0;
        let form = reader.read(line, &mut |name, value| {
            let Some(field) = group.field(position, name, options) else { return false };
            position += 1;
            let number = group.fields[field as usize].number_of(value, &mut group.value_bytes);
            group.line.extend(number.map(|number| (field, number)));
            number.is_some()
        });
        group.forms.push(form as u8);
        if !matches!(form, LineForm::Json | LineForm::Logfmt) {
            return;
        }
        for (field, number) in group.line.drain(..) {
            let field = &mut group.fields[field as usize];
            // A field that was given up later in the line has no numbers any more. Of two with one name the first counts.
            if !field.is_given_up && field.numbers.len() <= row {
                field.numbers.resize(row, 0);
                field.numbers.push(number);
                field.present += 1;
            }
        }
    }

    /// Ends the current row group, whose compressed lines have so many bytes. Returns its part of the index, which is empty if no
    /// line has fields, and the columns, which come `before` bytes after the start of its `line` chunk.
    fn finish_group(
        &mut self,
        line_bytes: u64,
        before: u64,
        compressor: &mut Compressor,
    ) -> Result<(Vec<u8>, Vec<u8>)> {
        let mut group = std::mem::take(&mut self.group);
        // Each row group has its own choice of fields.
        self.reader = (self.options.readers.0)();
        let rows = group.forms.len();
        let has_fields = |form: &u8| *form == LineForm::Json as u8 || *form == LineForm::Logfmt as u8;
        if rows > ROWS_MAX || !group.forms.iter().any(has_fields) {
            return Ok((Vec::new(), Vec::new()));
        }
        let mut columns = Vec::new();
        for mut field in std::mem::take(&mut group.fields) {
            if field.is_given_up {
                group.leave_out(field.name);
            } else if field.present > 0 {
                let pages = field.pages(rows, compressor)?;
                columns.push((field.name, field.present, pages));
            }
        }
        let mut choice = ColumnChoice::new(&self.options, line_bytes);
        columns.sort_by_key(|(name, _, pages)| choice.place(name, pages.bytes.len()));
        let mut chosen = Vec::new();
        for (name, present, pages) in columns {
            match choice.take(&name, pages.bytes.len()) {
                true => chosen.push((name, present, pages)),
                false => group.leave_out(name),
            }
        }

        let mut part = Vec::new();
        if group.forms.iter().all(|form| *form == group.forms[0]) {
            group.forms.truncate(1);
        }
        put_compressed(&group.forms, usize::MAX, compressor, &mut part)?;
        match (group.has_more_left_out, group.left_out.len()) {
            (true, _) => put_varint(&mut part, 1),
            (false, 0) => put_varint(&mut part, 0),
            (false, count) => put_varint(&mut part, count as u64 + 1),
        }
        let listed = group.left_out.iter().filter(|_| !group.has_more_left_out);
        listed.for_each(|name| put_text(&mut part, name.as_bytes()));
        put_varint(&mut part, chosen.len() as u64);
        let mut data = Vec::new();
        for (name, present, pages) in chosen {
            put_text(&mut part, name.as_bytes());
            put_varint(&mut part, before + data.len() as u64);
            for number in [pages.dictionary_len, pages.bytes.len(), pages.raw_len, present] {
                put_varint(&mut part, number as u64);
            }
            data.extend_from_slice(&pages.bytes);
        }
        Ok((part, data))
    }
}

impl FieldsBuilder {
    /// Finds the fields of the lines to come.
    pub(crate) fn find(&mut self, options: FieldOptions) {
        self.finder =
            Some(FieldFinder { reader: (options.readers.0)(), options, group: OpenGroup::default() });
    }

    /// Adds the line of the next row.
    pub(crate) fn row(&mut self, line: &[u8]) {
        if let Some(finder) = &mut self.finder {
            finder.row(line);
        }
    }

    /// Ends the current row group, whose compressed lines have `line_bytes`. Returns the columns, to be written `before` bytes after
    /// the start of its `line` chunk.
    pub(crate) fn finish_group(
        &mut self,
        line_bytes: u64,
        before: u64,
        compressor: &mut Compressor,
    ) -> Result<Vec<u8>> {
        let found = self.finder.as_mut().map(|finder| finder.finish_group(line_bytes, before, compressor));
        let (part, columns) = found.transpose()?.unwrap_or_default();
        self.parts.add(&part);
        Ok(columns)
    }

    /// Adds a row group that is copied with its columns, by its part of the other block's index.
    pub(crate) fn copy_group(&mut self, part: &[u8]) {
        self.parts.add(part);
    }

    /// Returns about how many bytes of memory the builder takes until the end of the block.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.parts.memory_bytes()
    }

    /// Completes the fields of a block with these row groups. `position` is the place for their last pages. Returns `None` if no line
    /// has fields.
    pub(crate) fn finish(
        self,
        groups: &[WrittenRowGroup],
        position: u64,
        compressor: &mut Compressor,
    ) -> Result<Option<FinishedFields>> {
        if self.parts.is_empty() {
            return Ok(None);
        }
        let heads: Vec<Option<GroupHead>> = self.parts.iter().map(GroupHead::read).collect();
        let mut pages = Vec::new();
        let mut shown: Vec<FieldColumn> = shown_names(heads.iter().flatten())
            .into_iter()
            .map(|name| FieldColumn { name, chunks: Vec::with_capacity(groups.len()) })
            .collect();
        for (group, head) in groups.iter().zip(&heads) {
            for field in &mut shown {
                let column = head.as_ref().and_then(|head| head.column(&field.name));
                field.chunks.push(match column {
                    Some(column) => column.chunk(group.line_offset()),
                    // Each chunk gets its own page of nulls: readers with vectored I/O reject overlapping chunks.
                    None => {
                        let offset = position + pages.len() as u64;
                        let raw = column::write_nothing(group.rows as usize, compressor, &mut pages)?;
                        let stored_bytes = position + pages.len() as u64 - offset;
                        FieldChunk {
                            dictionary_offset: None,
                            page_offset: offset,
                            stored_bytes,
                            raw_bytes: raw as u64,
                            present: 0,
                        }
                    }
                });
            }
        }
        Ok(Some(FinishedFields { index: self.parts.finish(), shown, pages }))
    }
}
