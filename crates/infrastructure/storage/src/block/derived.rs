//! *Derived columns*: approximations of a row group's timestamps and lines, which are far cheaper to read and suffice for
//! most counts. The [time column](times) has the second or minute of each row, and the [template column](templates) has its
//! line template. A row group gets either only where it pays.
//!
//! Their pages follow the value columns of the row group, but are not in the Parquet footer. One section locates them:
//!
//! ```text
//! one part per row group (see `row_group_parts`), of varints:
//!   offset from the `line` chunk · seconds per time unit · length of each page (times, templates, codes), or 0
//! ```

mod templates;
#[cfg(test)]
mod tests;
mod times;

use std::ops::Range;

use bytes::Bytes;
use skald_model::line_template::{TemplateColumn, WordSearch};
use skald_model::time::SECOND;
use skald_model::varint::{put_varint, take_varint};
use skald_model::{Timestamp, line_template};

pub(crate) use self::templates::PageTemplates;
use self::templates::TemplatesBuilder;
use self::times::TimesBuilder;
use super::error::{Error, Result, corrupt};
use super::fetched::FetchedBytes;
use super::format::Encoding;
use super::line_index::PageText;
use super::page::{self, Compressor, Decompressor, PageType};
use super::row_group_parts::{RowGroupParts, RowGroupPartsBuilder};

/// Which row groups get derived columns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Derive {
    /// Those in which they are small, compared with what they stand in for.
    #[default]
    WhereUseful,
    /// All of them, for tests with few rows.
    Always,
}

/// The locations of a row group's derived columns. The default has none.
#[derive(Clone, Debug, Default)]
pub struct DerivedColumns {
    unit_seconds: u16,
    /// The byte ranges of the pages, which are empty for a missing column.
    times: Range<u64>,
    templates: Range<u64>,
    codes: Range<u64>,
}

impl DerivedColumns {
    /// Decodes a checksum-verified section. `line_offsets` has the file offset of each row group's `line` chunk.
    pub(crate) fn read_section(section: Bytes, line_offsets: &[u64]) -> Result<Vec<Self>> {
        let parts = RowGroupParts::open(section, line_offsets.len(), "derived columns")?;
        parts
            .iter()
            .zip(line_offsets)
            .map(|(part, offset)| Self::parse(part, *offset).ok_or_else(malformed))
            .collect()
    }

    fn parse(mut part: &[u8], line_offset: u64) -> Option<Self> {
        let start = line_offset.checked_add(take_varint(&mut part)?)?;
        let unit_seconds = take_varint(&mut part)?.try_into().ok()?;
        let times = start..start.checked_add(take_varint(&mut part)?)?;
        let templates = times.end..times.end.checked_add(take_varint(&mut part)?)?;
        let codes = templates.end..templates.end.checked_add(take_varint(&mut part)?)?;
        Some(Self { unit_seconds, times, templates, codes })
    }

    fn encode(&self, line_offset: u64) -> Vec<u8> {
        let mut part = Vec::new();
        put_varint(&mut part, self.times.start.saturating_sub(line_offset));
        put_varint(&mut part, self.unit_seconds.into());
        for page in [&self.times, &self.templates, &self.codes] {
            put_varint(&mut part, page.end - page.start);
        }
        part
    }

    /// Returns the unit to which the time column rounds timestamps up, in nanoseconds, if there is such a column.
    pub fn time_unit(&self) -> Option<i64> {
        (self.unit_seconds > 0).then(|| i64::from(self.unit_seconds) * SECOND)
    }

    /// Returns the byte range of the time column, if there is one.
    pub fn time_range(&self) -> Option<Range<u64>> {
        self.time_unit().map(|_| self.times.clone())
    }

    /// Returns the byte range of the template column, if there is one.
    pub fn template_range(&self) -> Option<Range<u64>> {
        (!self.templates.is_empty()).then_some(self.templates.start..self.codes.end)
    }

    /// Returns the byte ranges of all pages, in file order.
    pub(crate) fn pages(&self) -> impl Iterator<Item = Range<u64>> {
        [&self.times, &self.templates, &self.codes].into_iter().filter(|page| !page.is_empty()).cloned()
    }

    /// Decodes the time column of a row group with `rows` rows. No time is later than `max`.
    pub(crate) fn read_times(
        &self,
        fetched: &FetchedBytes,
        rows: usize,
        max: Timestamp,
        decompressor: &mut Decompressor,
    ) -> Result<Vec<Timestamp>> {
        let runs = read_page(fetched, &self.times, decompressor)?;
        self.time_unit().and_then(|unit| times::decode(&runs, unit, rows, max)).ok_or_else(malformed)
    }

    /// Decodes the template column of a row group with `rows` rows.
    pub(crate) fn read_templates(
        &self,
        fetched: &FetchedBytes,
        rows: usize,
        decompressor: &mut Decompressor,
    ) -> Result<TemplateColumn> {
        let dictionary = read_page(fetched, &self.templates, decompressor)?;
        let codes = read_page(fetched, &self.codes, decompressor)?;
        templates::decode(dictionary, &codes, rows).ok_or_else(malformed)
    }
}

fn read_page(fetched: &FetchedBytes, range: &Range<u64>, decompressor: &mut Decompressor) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    decompressor.read_page(fetched.get(range.clone())?, &mut body)?;
    Ok(body)
}

/// Compresses `parts`, each with its own entropy tables, and frames them like a Parquet page, which has a checksum.
fn encode_page(parts: &[&[u8]], compressor: &mut Compressor) -> Result<Vec<u8>> {
    let len = parts.iter().map(|part| part.len()).sum();
    let mut out = Vec::new();
    page::write(&mut out, PageType::Data, Encoding::Plain, 0, len, compressor.compress_parts(parts)?);
    Ok(out)
}

fn malformed() -> Error {
    corrupt("derived columns", "malformed")
}

/// Builds the derived columns of a block.
pub(crate) struct DerivedBuilder {
    derive: Derive,
    times: TimesBuilder,
    templates: TemplatesBuilder,
    parts: RowGroupPartsBuilder,
}

/// The place of a row group in the file, up to its derived columns.
pub(crate) struct WrittenRowGroup {
    pub(crate) bytes: Range<u64>,
    /// The `line` chunk.
    pub(crate) lines: Range<u64>,
}

impl DerivedBuilder {
    pub(crate) fn new(derive: Derive) -> Self {
        Self {
            derive,
            times: TimesBuilder::default(),
            templates: TemplatesBuilder::default(),
            parts: RowGroupPartsBuilder::default(),
        }
    }

    #[inline]
    pub(crate) fn add_timestamp(&mut self, timestamp: Timestamp) {
        self.times.push(timestamp);
    }

    /// Returns their templates, unless the row group has too many.
    pub(crate) fn add_lines(&mut self, page: &PageText<'_>) -> Option<PageTemplates<'_>> {
        self.templates.add_page(page)
    }

    /// Finishes the row group, and returns the pages that must follow it.
    pub(crate) fn finish_row_group(
        &mut self,
        group: &WrittenRowGroup,
        compressor: &mut Compressor,
    ) -> Result<Vec<u8>> {
        let time_column =
            std::mem::take(&mut self.times).finish(self.derive, compressor)?.unwrap_or_default();
        let template_column =
            std::mem::take(&mut self.templates).finish(self.derive, group, compressor)?.unwrap_or_default();

        let times = group.bytes.end..group.bytes.end + time_column.page.len() as u64;
        let templates = times.end..times.end + template_column.dictionary.len() as u64;
        let codes = templates.end..templates.end + template_column.codes.len() as u64;
        self.add_row_group(
            &DerivedColumns { unit_seconds: time_column.unit_seconds, times, templates, codes },
            group.lines.start,
        );
        Ok([time_column.page, template_column.dictionary, template_column.codes].concat())
    }

    /// Adds a row group to the section. `columns` and `line_offset` may be those of a block from which it is copied.
    pub(crate) fn add_row_group(&mut self, columns: &DerivedColumns, line_offset: u64) {
        self.parts.add(&columns.encode(line_offset));
    }

    /// Returns the columns of the last row group, whose `line` chunk is at `line_offset`.
    pub(crate) fn last_row_group(&self, line_offset: u64) -> Result<DerivedColumns> {
        self.parts
            .iter()
            .last()
            .and_then(|part| DerivedColumns::parse(part, line_offset))
            .ok_or_else(malformed)
    }

    /// Returns the section.
    pub(crate) fn finish(self) -> Vec<u8> {
        self.parts.finish()
    }
}

/// Compares the rows of a row group with its derived columns.
pub(crate) struct DerivedVerifier {
    time_unit: i64,
    times: Vec<Timestamp>,
    /// Indexed by the code of a row.
    templates: Vec<Vec<u8>>,
    codes: Vec<u16>,
}

impl DerivedVerifier {
    /// Decodes the columns of a row group with `rows` rows. `fetched` must contain their pages.
    pub(crate) fn new(columns: &DerivedColumns, rows: usize, fetched: &FetchedBytes) -> Result<Self> {
        let decompressor = &mut Decompressor::default();
        let times = columns
            .time_unit()
            .map(|_| columns.read_times(fetched, rows, Timestamp::MAX, decompressor))
            .transpose()?;
        let templates = columns
            .template_range()
            .map(|_| columns.read_templates(fetched, rows, decompressor))
            .transpose()?;
        Ok(Self {
            time_unit: columns.time_unit().unwrap_or(0),
            times: times.unwrap_or_default(),
            codes: templates.iter().flat_map(TemplateColumn::codes).copied().collect(),
            templates: templates
                .map_or_default(|column| column.map(&WordSearch::ALL, Vec::new(), <[u8]>::to_vec)),
        })
    }

    /// Fails if a `row` of the row group differs from the columns.
    pub(crate) fn verify_row(&self, row: u32, timestamp: Timestamp, line: &[u8]) -> Result<()> {
        let time = self.times.get(row as usize);
        let template = self.codes.get(row as usize).map(|code| &self.templates[usize::from(*code)]);
        if time.is_some_and(|time| !(0..self.time_unit).contains(&time.saturating_sub(timestamp)))
            || template.is_some_and(|template| !line_template::stands_for(template, line))
        {
            return Err(corrupt(
                "derived columns",
                format!("they do not match row {row} of their row group"),
            ));
        }
        Ok(())
    }
}
