//! The fields of structured lines as columns, so that queries can look at them without reading lines.
//!
//! A block has the fields of JSON and logfmt lines beside the lines, which stay what they were. Fields with few different
//! values, and numbers, are cheap; others are left out. The index tells for each row group the form of each line, which fields
//! have a column, and which names lines have besides. So a field that is not named is in no line.
//!
//! ```text
//! field index, a part for each row group (see `group_parts`):
//!       forms: u32 raw length · u32 stored length · zstd( the form of each row; one byte if all are the same )
//!       · varint names left out (0: none; otherwise their number + 1, and 1 if there are too many to list) · each: varint length, name
//!       · varint columns · each: varint length, name · varints place, length of the dictionary page, length, raw length, rows with a value
//! ```
//!
//! The columns themselves are Parquet's (see `column`). They lie in their row groups, behind the columns that every block has, and their
//! places count from the start of the row group. So a copy of a row group keeps them.

mod build;
mod check;
mod choice;
mod column;
mod group;
mod plan;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;
use skald_model::{FieldNeed, FieldNeeds, LineForm};

pub use build::FieldOptions;
pub(crate) use build::FieldsBuilder;
pub(crate) use check::FieldCheck;
pub(crate) use group::GroupFields;
pub use plan::FieldTest;

use super::error::{Error, Result, corrupt};
use super::footer::FieldChunk;
use super::group_parts::GroupParts;
use super::page::{Decompressor, take_compressed};
use super::texts::{take_name, take_varint};

/// Most different values of a column. With the rows of a row group there can't be more.
const VALUES_MAX: usize = u16::MAX as usize - 1;
/// Most rows of a row group with an index: each may have a set of its own.
const ROWS_MAX: usize = u16::MAX as usize + 1;
/// Most fields of a block that are columns for other engines, too. Each makes the footer longer with every row group.
const SHOWN_MAX: usize = 32;

fn damaged(detail: &str) -> Error {
    corrupt("field index", detail)
}

/// The field index of a block.
#[derive(Debug)]
pub(crate) struct FieldIndex {
    section: GroupParts,
    /// The place of each row group in the file.
    starts: Vec<u64>,
    heads: Vec<OnceLock<Option<GroupHead>>>,
}

/// The part of one row group.
#[derive(Debug)]
struct GroupHead {
    /// The raw length and the place of the compressed forms in the part.
    forms: (usize, Range<usize>),
    /// Names that lines have and that have no column; `None` if there are too many.
    left_out: Option<Vec<String>>,
    columns: Vec<ColumnPlace>,
}

/// A field that has a column.
#[derive(Debug)]
struct ColumnPlace {
    name: String,
    /// Its place, counted from the start of the row group.
    place: Range<u64>,
    dictionary_len: usize,
    raw_len: u64,
    /// The number of rows that have a value.
    present: u64,
}

impl ColumnPlace {
    fn read(rest: &mut &[u8]) -> Option<Self> {
        let name = take_name(rest)?;
        let [offset, dictionary_len, length, raw_len, present] = [(); 5].map(|()| take_varint(rest));
        let (offset, dictionary_len) = (offset?, usize::try_from(dictionary_len?).ok()?);
        let place = offset..offset.checked_add(length?)?;
        Some(Self { name, place, dictionary_len, raw_len: raw_len?, present: present? })
    }

    /// Returns the description for the footer of a block in which the row group begins at `start`.
    fn chunk(&self, start: u64) -> FieldChunk {
        let offset = start + self.place.start;
        FieldChunk {
            dictionary_offset: Some(offset),
            page_offset: offset + self.dictionary_len as u64,
            stored_bytes: self.place.end - self.place.start,
            raw_bytes: self.raw_len,
            present: self.present,
        }
    }
}

impl GroupHead {
    fn read(bytes: &[u8]) -> Option<Self> {
        let ((raw_len, stored), mut rest) = take_compressed(bytes)?;
        let end = bytes.len() - rest.len();
        let forms = (raw_len, end - stored.len()..end);
        let mut left_out = Some(Vec::new());
        match take_varint(&mut rest)? {
            0 => {}
            1 => left_out = None,
            more => {
                for _ in 1..more {
                    left_out.as_mut()?.push(take_name(&mut rest)?);
                }
            }
        }
        let mut columns = Vec::new();
        for _ in 0..take_varint(&mut rest)? {
            columns.push(ColumnPlace::read(&mut rest)?);
        }
        rest.is_empty().then_some(Self { forms, left_out, columns })
    }

    fn column(&self, name: &str) -> Option<&ColumnPlace> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Returns true if the head tells of each line whether it has the field.
    fn knows(&self, name: &str) -> bool {
        let is_left_out = |names: &Vec<String>| names.iter().any(|left_out| left_out == name);
        self.column(name).is_some() || self.left_out.as_ref().is_some_and(|names| !is_left_out(names))
    }
}

/// Returns the names of the fields that other engines see: those that most rows have. Of names that differ only in case, which SQL
/// takes for one, it is the most frequent.
fn shown_names<'h>(heads: impl Iterator<Item = &'h GroupHead>) -> Vec<String> {
    let mut rows: BTreeMap<&str, u64> = BTreeMap::new();
    for column in heads.flat_map(|head| &head.columns) {
        *rows.entry(&column.name).or_default() += column.present;
    }
    let mut names: Vec<(&str, u64)> = rows.into_iter().collect();
    names.sort_by_key(|(_, rows)| Reverse(*rows));
    let mut known = BTreeSet::new();
    names.retain(|(name, _)| known.insert(name.to_lowercase()));
    names.truncate(SHOWN_MAX);
    names.sort_unstable();
    names.into_iter().map(|(name, _)| name.to_owned()).collect()
}

impl FieldIndex {
    /// Reads the index, whose checksum has been verified. `starts` has the place of each row group in the file.
    pub(crate) fn open(section: Bytes, starts: Vec<u64>) -> Result<Self> {
        let section = GroupParts::open(section, starts.len(), "field index")?;
        Ok(Self { section, heads: starts.iter().map(|_| OnceLock::new()).collect(), starts })
    }

    /// Returns what the index has of a row group, for a copy of it.
    pub(crate) fn part_bytes(&self, group: usize) -> &[u8] {
        self.section.get(group)
    }

    /// Returns the places in the file of the pages of a row group's columns, in the order of the file.
    pub(crate) fn pages(&self, group: usize) -> Result<Vec<Range<u64>>> {
        let columns = self.head(group)?.map_or(&[][..], |head| &head.columns);
        let pages = columns.iter().flat_map(|column| {
            let place = self.place(group, column);
            let data = place.start.saturating_add(column.dictionary_len as u64).min(place.end);
            [place.start..data, data..place.end]
        });
        Ok(pages.collect())
    }

    fn head(&self, group: usize) -> Result<Option<&GroupHead>> {
        let bytes = self.section.get(group);
        let Some(cell) = self.heads.get(group).filter(|_| !bytes.is_empty()) else { return Ok(None) };
        match cell.get_or_init(|| GroupHead::read(bytes)) {
            Some(head) => Ok(Some(head)),
            None => Err(damaged("a malformed part")),
        }
    }

    /// Returns the needed fields of which a row group can't tell which lines have them; `None` if nothing is known of it.
    pub(crate) fn unknown<'n>(
        &self,
        group: usize,
        needs: &'n FieldNeeds,
    ) -> Result<Option<Vec<&'n FieldNeed>>> {
        let Some(head) = self.head(group)? else { return Ok(None) };
        Ok(Some(needs.names.iter().filter(|need| !head.knows(&need.name)).collect()))
    }

    /// Returns the places in the file of the needed columns of a row group.
    pub(crate) fn places(&self, group: usize, needs: &FieldNeeds) -> Result<Vec<Range<u64>>> {
        let Some(head) = self.head(group)? else { return Ok(Vec::new()) };
        let columns = needs.names.iter().filter_map(|need| head.column(&need.name));
        Ok(columns.map(|column| self.place(group, column)).collect())
    }

    /// Returns the places in the file of all columns of a row group.
    pub(crate) fn columns_of(&self, group: usize) -> Result<Vec<Range<u64>>> {
        let columns = self.head(group)?.map_or(&[][..], |head| &head.columns);
        Ok(columns.iter().map(|column| self.place(group, column)).collect())
    }

    fn place(&self, group: usize, column: &ColumnPlace) -> Range<u64> {
        let place = |at: u64| self.starts[group].saturating_add(at);
        place(column.place.start)..place(column.place.end)
    }

    /// Reads the form of each row of a row group.
    pub(crate) fn read_forms(
        &self,
        group: usize,
        rows: usize,
        decompressor: &mut Decompressor,
        forms: &mut Vec<u8>,
    ) -> Result<()> {
        let head = self.head(group)?.ok_or_else(|| damaged("a row group has none"))?;
        let (raw_len, place) = &head.forms;
        decompressor.decompress(&self.section.get(group)[place.clone()], *raw_len, forms)?;
        if let [form] = forms[..] {
            forms.resize(rows, form);
        }
        let greatest = forms.iter().copied().fold(0, u8::max);
        let is_valid = forms.len() == rows && greatest <= LineForm::Unknown as u8;
        if is_valid { Ok(()) } else { Err(damaged("the forms do not fit the rows")) }
    }

    /// Returns the places in the file of all columns. What is damaged is noticed when it is read.
    pub(crate) fn all_places(&self) -> impl Iterator<Item = Range<u64>> {
        let head = |group| self.head(group).ok().flatten().map(|head| (group, head));
        let groups = (0..self.heads.len()).filter_map(head);
        groups.flat_map(move |(group, head)| head.columns.iter().map(move |column| self.place(group, column)))
    }

    /// Returns the names of the fields that other engines see.
    pub(crate) fn shown(&self) -> Result<Vec<String>> {
        let heads = (0..self.heads.len()).map(|group| self.head(group)).collect::<Result<Vec<_>>>()?;
        Ok(shown_names(heads.into_iter().flatten()))
    }

    /// Returns each field that has a column, with the bytes of its columns.
    pub(crate) fn columns(&self) -> Result<Vec<(&str, u64)>> {
        let mut sums: Vec<(&str, u64)> = Vec::new();
        for group in 0..self.heads.len() {
            for column in self.head(group)?.map_or(&[][..], |head| &head.columns) {
                let bytes = column.place.end - column.place.start;
                match sums.iter_mut().find(|(name, _)| *name == column.name) {
                    Some((_, sum)) => *sum += bytes,
                    None => sums.push((&column.name, bytes)),
                }
            }
        }
        Ok(sums)
    }

    /// Returns the bytes of the index and of the columns in the file.
    pub(crate) fn stored_bytes(&self) -> Result<(u64, u64)> {
        let columns = self.columns()?.iter().map(|(_, bytes)| bytes).sum();
        Ok((self.section.section_len() as u64, columns))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        // Heads that were read take about as much as their parts.
        let group = size_of::<OnceLock<Option<GroupHead>>>() + size_of::<u64>();
        2 * self.section.memory_bytes() + self.heads.capacity() * group
    }
}

#[cfg(test)]
mod tests;
