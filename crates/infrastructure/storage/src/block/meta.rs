//! Block metadata: the page locations and indexes that are parsed from the tail of the file.
//!
//! See [`super::format`] for the layout of the tail and the sections.
//!
//! The *stream index* maps labels to streams and their rows. The `timestamp` column has microseconds, and the
//! `nanos` column has the remaining nanoseconds.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use parquet::DecodeResult;
use parquet::basic::Compression;
use parquet::file::metadata::{
    PageIndexPolicy, ParquetMetaData, ParquetMetaDataPushDecoder, ParquetMetaDataReader, RowGroupMetaData,
};
use parquet::file::page_index::column_index::ColumnIndexMetaData;
use parquet::file::page_index::offset_index::{OffsetIndexMetaData, PageLocation};
use skald_model::{ColumnSource, TimeRange};

use super::columns::{ColumnDirectory, FIELD_PREFIX, RowGroupColumns};
use super::derived::DerivedColumns;
use super::error::{Error, Result, corrupt};
use super::fetched::FetchedBytes;
use super::format::{
    COLUMNS, Column, DERIVED, FIELD_ROLLUPS, KEY_PAGES, KEY_SECTIONS, KEY_VERSION, MAGIC, METADATA_SIZES,
    NANOS_PER_MICRO, PageIndexCrc, READ_COLUMNS, ROLLUP, STREAMS, TRAILER_BYTES, check_version,
};
use super::line_index::{LINE_INDEXES, LineIndexKeys, LoadedIndex, PageProbe, PageSet};
use super::row_groups::{RowGroupLayout, row_group_layouts};
use super::sections::{Section, SectionDirectory, SectionKind};
use super::stream_index::StreamIndex;

/// Number of bytes to prefetch from the end of a file whose tail offset is unknown.
pub const TAIL_SIZE_HINT: u64 = 1 << 20;
/// Even an empty file has the leading magic and the trailer.
const MIN_FILE_BYTES: u64 = MAGIC.len() as u64 + TRAILER_BYTES;
/// A larger dictionary page of the `nanos` column is corrupt.
const MAX_NANOS_DICTIONARY_BYTES: u64 = 1 << 20;

/// The parsed footer, page index and stream index of a block. Immutable, so it can be shared and cached.
#[derive(Debug)]
pub struct BlockMeta {
    file_size: u64,
    tail_offset: u64,
    sections: SectionDirectory,
    streams: StreamIndex,
    columns: ColumnDirectory,
    /// By row group.
    derived: Vec<DerivedColumns>,
    /// The fields in the Parquet schema, which other engines can read.
    exposed_fields: Vec<String>,
    /// Empty unless parsed with [`BlockMeta::parse_for_copy`].
    pub(crate) line_indexes: Vec<LoadedIndex>,
    /// How hard its lines are known to be compressed. The file does not say, but its level does.
    pub(crate) compression: super::Compression,
    pub(crate) pages: ColumnPages,
    pub(crate) row_groups: Vec<RowGroup>,
    /// Empty unless parsed with [`BlockMeta::parse_for_copy`].
    pub(crate) row_group_layouts: Vec<Option<RowGroupLayout>>,
}

/// Selects the optional sections to load.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LoadMode {
    /// Only the tail.
    Tail,
    /// Also the row group layouts, and the line indexes unless they exceed this many bytes.
    Copy(u64),
}

#[derive(Clone, Debug)]
pub(crate) struct RowGroup {
    pub(crate) first_row: u32,
    /// Byte range of the `nanos` dictionary page.
    pub(crate) nanos_dictionary: Range<u64>,
}

/// The inclusive bounds of the timestamps in a page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeBounds {
    pub(crate) min: i64,
    pub(crate) max: i64,
}

/// Page locations of the columns that queries read.
#[derive(Debug, Default)]
pub(crate) struct ColumnPages {
    pub(crate) timestamp: PageLocations,
    /// Min and max of each timestamp page, in microseconds.
    pub(crate) timestamp_bounds: Vec<TimeBounds>,
    pub(crate) nanos: PageLocations,
    pub(crate) line: PageLocations,
    pub(crate) metadata_key: PageLocations,
    pub(crate) metadata_value: PageLocations,
}

/// Page locations of one column across all row groups.
#[derive(Debug, Default)]
pub(crate) struct PageLocations {
    offsets: Vec<u64>,
    sizes: Vec<u32>,
    /// First row of each page, followed by the total row count.
    rows: Vec<u32>,
}

impl ColumnPages {
    /// Returns the columns in the order of `READ_COLUMNS`.
    fn columns(&self) -> [&PageLocations; 5] {
        [&self.timestamp, &self.nanos, &self.line, &self.metadata_key, &self.metadata_value]
    }

    fn columns_mut(&mut self) -> [&mut PageLocations; 5] {
        [
            &mut self.timestamp,
            &mut self.nanos,
            &mut self.line,
            &mut self.metadata_key,
            &mut self.metadata_value,
        ]
    }

    /// Returns the inclusive bounds of a timestamp page in nanoseconds. The upper bound is rounded up to the
    /// end of its microsecond.
    pub(crate) fn time_bounds(&self, page: usize) -> TimeBounds {
        let micros = self.timestamp_bounds[page];
        TimeBounds {
            min: micros.min.saturating_mul(NANOS_PER_MICRO),
            max: micros.max.saturating_mul(NANOS_PER_MICRO).saturating_add(NANOS_PER_MICRO - 1),
        }
    }

    /// Returns the subranges of `rows` whose timestamp pages overlap `range`.
    pub(crate) fn prune_by_time(&self, rows: &Range<u32>, range: TimeRange) -> Vec<Range<u32>> {
        self.timestamp.filter_rows(rows, |page| {
            let TimeBounds { min, max } = self.time_bounds(page);
            range.overlaps(min, max)
        })
    }
}

impl PageLocations {
    pub(crate) fn len(&self) -> usize {
        self.offsets.len()
    }

    /// Returns the byte range of a page in the file.
    pub(crate) fn byte_range(&self, page: usize) -> Range<u64> {
        let start = self.offsets[page];
        start..start + u64::from(self.sizes[page])
    }

    pub(crate) fn rows(&self, page: usize) -> Range<u32> {
        self.rows[page]..self.rows[page + 1]
    }

    /// Returns the index of the page that contains `row`.
    pub(crate) fn page_for_row(&self, row: u32) -> usize {
        self.rows.partition_point(|first| *first <= row) - 1
    }

    /// Returns the pages that contain `rows`, which must not be empty.
    pub(crate) fn pages_for_rows(&self, rows: &Range<u32>) -> RangeInclusive<usize> {
        self.page_for_row(rows.start)..=self.page_for_row(rows.end - 1)
    }

    /// Splits `rows` at page boundaries, and returns each part with its page.
    pub(crate) fn split(&self, rows: &Range<u32>) -> impl Iterator<Item = (usize, Range<u32>)> {
        let first = if rows.is_empty() { self.len() } else { self.page_for_row(rows.start) };
        let pages = (first..self.len()).take_while(|page| self.rows[*page] < rows.end);
        pages.map(|page| (page, self.rows[page].max(rows.start)..self.rows[page + 1].min(rows.end)))
    }

    /// Returns the subranges of `rows` in pages that pass `keep_page`, merging adjacent ones.
    pub(crate) fn filter_rows(
        &self,
        rows: &Range<u32>,
        keep_page: impl Fn(usize) -> bool,
    ) -> Vec<Range<u32>> {
        let mut out: Vec<Range<u32>> = Vec::new();
        for (_, part) in self.split(rows).filter(|(page, _)| keep_page(*page)) {
            match out.last_mut() {
                Some(last) if last.end == part.start => last.end = part.end,
                _ => out.push(part),
            }
        }
        out
    }

    /// Adds a page of the row group with `group_rows`. It must end before the tail.
    fn push(&mut self, location: &PageLocation, group_rows: &Range<u32>, tail_offset: u64) -> Result<()> {
        if let Ok(offset) = u64::try_from(location.offset)
            && let Ok(size) = u32::try_from(location.compressed_page_size)
            && let Ok(row) = u32::try_from(location.first_row_index)
            && size > 0
            && offset + u64::from(size) <= tail_offset
            && (row as usize) < group_rows.len()
        {
            self.offsets.push(offset);
            self.sizes.push(size);
            self.rows.push(group_rows.start + row);
            return Ok(());
        }
        Err(corrupt("page index", "page location is out of bounds"))
    }

    fn memory_bytes(&self) -> usize {
        self.offsets.capacity() * size_of::<u64>()
            + (self.sizes.capacity() + self.rows.capacity()) * size_of::<u32>()
    }
}

impl BlockMeta {
    /// Parses the metadata from `tail`, a suffix of a file of `file_size` bytes. It must start at or before
    /// the block's `tail_offset`.
    ///
    /// # Errors
    /// Returns [`Error::NeedTail`] with the required offset if `tail` is too short, [`Error::Foreign`] for a
    /// plain Parquet file, and [`Error::Corrupt`] if validation fails.
    pub fn parse(tail: &Bytes, file_size: u64) -> Result<Self> {
        Self::read(&Tail::new(tail, file_size)?, LoadMode::Tail).map_err(|e| match e {
            Error::NotFetched { start, .. } => Error::NeedTail { offset: start },
            other => other,
        })
    }

    /// Like [`Self::parse`], for a tail that is fetched piece by piece.
    ///
    /// # Errors
    /// Returns [`Error::NotFetched`] with the next missing range. `fetched` may contain any ranges.
    pub fn parse_fetched(fetched: &FetchedBytes, file_size: u64) -> Result<Self> {
        Self::read(&Tail { fetched: fetched.clone(), file_size }, LoadMode::Tail)
    }

    /// Parses the metadata needed to copy row groups, including the line indexes, unless they exceed
    /// `max_index_bytes`.
    ///
    /// # Errors
    /// Same as [`Self::parse_fetched`].
    pub fn parse_for_copy(fetched: &FetchedBytes, file_size: u64, max_index_bytes: u64) -> Result<Self> {
        Self::read(&Tail { fetched: fetched.clone(), file_size }, LoadMode::Copy(max_index_bytes))
    }

    fn read(tail: &Tail, mode: LoadMode) -> Result<Self> {
        let metadata = tail.footer()?;
        let version_text =
            footer_value(&metadata, KEY_VERSION).ok_or(Error::Foreign("footer has no format version"))?;
        check_version(version_text)?;
        let pages_crc = footer_value(&metadata, KEY_PAGES).and_then(|crc| crc.parse::<u32>().ok());
        let sections_text = footer_value(&metadata, KEY_SECTIONS).unwrap_or_default();
        let sections = SectionDirectory::from(Arc::from(sections_text));

        let streams_section = sections.get(STREAMS).ok_or_else(|| corrupt("footer", "no stream index"))?;
        let tail_offset = streams_section.offset;
        let mut streams = StreamIndex::open(tail.section(streams_section, STREAMS)?)?;
        if let Some(section) = sections.get(METADATA_SIZES) {
            streams.set_metadata_sizes(tail.section(section, METADATA_SIZES)?)?;
        }
        let columns_section =
            sections.get(COLUMNS).ok_or_else(|| corrupt("footer", "no column directory"))?;
        let columns = tail.section(columns_section, COLUMNS)?;

        let metadata = tail.with_page_index(metadata)?;
        let layout = PageLayout::read(&metadata, tail_offset)?;
        layout.verify(pages_crc, streams.totals().rows)?;

        let derived = match sections.get(DERIVED) {
            Some(section) => {
                DerivedColumns::read_section(tail.section(section, DERIVED)?, &layout.line_offsets())?
            }
            None => vec![DerivedColumns::default(); layout.row_groups.len()],
        };
        let mut meta = Self {
            derived,
            file_size: tail.file_size,
            tail_offset,
            sections,
            streams,
            columns: ColumnDirectory::open(columns, layout.line_offsets())?,
            exposed_fields: exposed_fields(&metadata),
            line_indexes: Vec::new(),
            compression: super::Compression::Fast,
            pages: layout.pages,
            row_groups: layout.row_groups,
            row_group_layouts: Vec::new(),
        };
        if let LoadMode::Copy(max_index_bytes) = mode {
            meta.load_for_copy(tail, &metadata, max_index_bytes)?;
        }
        Ok(meta)
    }

    /// Loads the line indexes and the row group layouts.
    fn load_for_copy(&mut self, tail: &Tail, metadata: &ParquetMetaData, max_index_bytes: u64) -> Result<()> {
        self.line_indexes = tail.line_indexes(&self.sections, max_index_bytes)?;
        if self.line_indexes.iter().any(|index| index.pages() != self.line_pages()) {
            return Err(corrupt("line index", "page count does not match the page index"));
        }

        self.row_group_layouts = row_group_layouts(metadata, &self.columns, &self.derived, self.tail_offset);
        Ok(())
    }

    /// Returns the file size in bytes.
    pub fn file_size(&self) -> u64 {
        self.file_size
    }

    /// Returns the file offset of the tail, which contains everything that [`BlockMeta::parse`] needs.
    pub fn tail_offset(&self) -> u64 {
        self.tail_offset
    }

    /// Returns the section directory.
    pub fn sections(&self) -> &SectionDirectory {
        &self.sections
    }

    /// Returns the stream index.
    pub fn streams(&self) -> &StreamIndex {
        &self.streams
    }

    /// Returns the structured metadata names and fields of a row group, and their columns.
    ///
    /// # Errors
    /// Fails if the column directory is corrupt.
    pub fn row_group_columns(&self, group: usize) -> Result<&RowGroupColumns> {
        self.columns.row_group(group)
    }

    /// Returns the locations of a row group's time column and template column.
    pub fn derived_columns(&self, group: usize) -> &DerivedColumns {
        &self.derived[group]
    }

    /// Returns the byte ranges of a row group's metadata slots. Returns nothing if the column directory is
    /// corrupt; decoding the rows then reports the error.
    pub(crate) fn slot_ranges(&self, group: usize) -> impl Iterator<Item = Range<u64>> {
        let slots = self.row_group_columns(group).map_or_default(RowGroupColumns::slots);
        slots.iter().map(|slot| slot.range.clone())
    }

    /// Returns `true` if the `metadata` map of a row group has any pair.
    pub(crate) fn uses_metadata_map(&self, group: usize) -> bool {
        self.row_group_columns(group).is_ok_and(RowGroupColumns::uses_metadata_map)
    }

    pub(crate) fn column_directory(&self) -> &ColumnDirectory {
        &self.columns
    }

    /// Returns each field that has a column, with the column's compressed size in bytes.
    ///
    /// # Errors
    /// Fails if the column directory is corrupt.
    pub fn field_columns(&self) -> Result<Vec<(&str, u64)>> {
        let mut sizes = BTreeMap::new();
        for group in 0..self.row_groups.len() {
            for entry in self.row_group_columns(group)?.stored().filter(|e| e.source == ColumnSource::Field) {
                *sizes.entry(entry.name.as_str()).or_default() += entry.range.end - entry.range.start;
            }
        }
        Ok(sizes.into_iter().collect())
    }

    pub(crate) fn exposed_fields(&self) -> &[String] {
        &self.exposed_fields
    }

    /// Returns the pages that may match `keys` according to the loaded line indexes, or `None` for all pages.
    pub(crate) fn probe(&self, keys: &LineIndexKeys) -> Option<PageSet> {
        let mut probe = PageProbe::new(keys);
        for index in &self.line_indexes {
            probe.apply(keys, index, &FetchedBytes::new());
        }
        probe.pages()
    }

    /// Returns the number of line pages.
    pub fn line_pages(&self) -> usize {
        self.pages.line.len()
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> u32 {
        self.pages.timestamp.rows.last().copied().unwrap_or(0)
    }

    /// Returns an upper bound on memory use in bytes, for cache accounting.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.pages.columns().iter().map(|column| column.memory_bytes()).sum::<usize>()
            + self.pages.timestamp_bounds.capacity() * size_of::<TimeBounds>()
            + self.row_groups.capacity() * size_of::<RowGroup>()
            + size_of_val(&self.derived[..])
            + self.streams.memory_bytes()
            + self.columns.memory_bytes()
    }

    /// Returns the byte ranges that queries fetch from a bucket, apart from the tail.
    pub(crate) fn page_ranges(&self) -> Vec<Range<u64>> {
        let mut ranges = Vec::new();
        for column in self.pages.columns() {
            ranges.extend((0..column.len()).map(|page| column.byte_range(page)));
        }
        ranges.extend(self.row_groups.iter().map(|group| group.nanos_dictionary.clone()));

        for group in 0..self.row_groups.len() {
            if let Ok(columns) = self.row_group_columns(group) {
                ranges.extend(columns.stored().map(|entry| entry.range.clone()));
            }
        }

        ranges.extend(
            self.derived
                .iter()
                .flat_map(|columns| [columns.time_range(), columns.template_range()])
                .flatten(),
        );
        for index in LINE_INDEXES.iter().filter_map(|kind| kind.locate(&self.sections)) {
            let is_remote = true;
            ranges.extend(index.initial_ranges(is_remote));
        }
        ranges.extend(
            [ROLLUP, FIELD_ROLLUPS]
                .into_iter()
                .filter_map(|kind| self.sections.get(kind))
                .map(Section::byte_range),
        );
        ranges
    }

    /// Returns the rows of a row group.
    pub fn row_group_rows(&self, index: usize) -> Range<u32> {
        let end = self.row_groups.get(index + 1).map_or(self.rows(), |next| next.first_row);
        self.row_groups[index].first_row..end
    }

    pub(crate) fn row_group_index(&self, row: u32) -> usize {
        self.row_groups.partition_point(|g| g.first_row <= row) - 1
    }

    pub(crate) fn row_group_for_row(&self, row: u32) -> &RowGroup {
        &self.row_groups[self.row_group_index(row)]
    }
}

/// Looks up `key` in the key-value metadata of the footer.
fn footer_value<'a>(metadata: &'a ParquetMetaData, key: &str) -> Option<&'a str> {
    let pairs = metadata.file_metadata().key_value_metadata()?;
    pairs.iter().find(|pair| pair.key == key)?.value.as_deref()
}

fn exposed_fields(metadata: &ParquetMetaData) -> Vec<String> {
    let columns = metadata.file_metadata().schema_descr().columns();
    columns.iter().filter_map(|column| column.name().strip_prefix(FIELD_PREFIX)).map(str::to_owned).collect()
}

/// Bounds-checked access to the fetched parts of a file's tail.
struct Tail {
    fetched: FetchedBytes,
    file_size: u64,
}

impl Tail {
    fn new(bytes: &Bytes, file_size: u64) -> Result<Self> {
        let len = bytes.len() as u64;
        if len > file_size || file_size < MIN_FILE_BYTES {
            return Err(corrupt("file", format!("invalid size {file_size} for a tail of {len} bytes")));
        }
        let mut fetched = FetchedBytes::new();
        fetched.insert(file_size - len, bytes.clone());
        Ok(Self { fetched, file_size })
    }

    fn slice(&self, range: Range<u64>, what: &'static str) -> Result<Bytes> {
        if range.start > range.end || range.end > self.file_size {
            return Err(corrupt(what, format!("invalid range {range:?} for file size {}", self.file_size)));
        }
        self.fetched.get_bytes(&range).ok_or(Error::NotFetched { start: range.start, end: range.end })
    }

    fn footer(&self) -> Result<ParquetMetaData> {
        if self.file_size < MIN_FILE_BYTES {
            return Err(corrupt("file", format!("{} bytes is too short for a Parquet file", self.file_size)));
        }

        let trailer_start = self.file_size - TRAILER_BYTES;
        let trailer = self.slice(trailer_start..self.file_size, "footer")?;
        if !trailer.ends_with(MAGIC) {
            return Err(corrupt("file", "missing Parquet magic at the end"));
        }

        let len = u64::from(u32::from_le_bytes([trailer[0], trailer[1], trailer[2], trailer[3]]));
        if len + MIN_FILE_BYTES > self.file_size {
            return Err(corrupt("footer", format!("invalid length {len} for file size {}", self.file_size)));
        }
        let footer = self.slice(trailer_start - len..trailer_start, "footer")?;
        Ok(ParquetMetaDataReader::decode_metadata(&footer)?)
    }

    fn section(&self, section: Section, kind: SectionKind) -> Result<Bytes> {
        // This call only checks that the section is within the file and was fetched.
        self.slice(section.byte_range(), kind.name)?;
        section.read(kind, &self.fetched)
    }

    /// Loads all line indexes with their data, or none if they exceed `max_bytes`.
    fn line_indexes(&self, sections: &SectionDirectory, max_bytes: u64) -> Result<Vec<LoadedIndex>> {
        let indexes: Vec<_> = LINE_INDEXES.iter().filter_map(|kind| kind.locate(sections)).collect();
        let ranges = super::sort_and_dedup(indexes.iter().flat_map(|index| index.full_ranges()).collect());
        if ranges.iter().map(|range| range.end - range.start).sum::<u64>() > max_bytes {
            return Ok(Vec::new());
        }

        // Adjacent ranges are checked as one, so that a `NotFetched` error makes the caller fetch them together.
        for range in super::coalesce(&ranges, 0, u64::MAX) {
            self.slice(range, "line index")?;
        }
        indexes.iter().map(|index| index.load(&self.fetched)).collect()
    }

    fn with_page_index(&self, metadata: ParquetMetaData) -> Result<ParquetMetaData> {
        let mut decoder = ParquetMetaDataPushDecoder::try_new_with_metadata(self.file_size, metadata)?
            .with_page_index_policy(PageIndexPolicy::Optional);

        // The decoder should request a single range. The bound guards against a decoder bug.
        for _ in 0..3 {
            match decoder.try_decode()? {
                DecodeResult::Data(metadata) => return Ok(metadata),
                DecodeResult::NeedsData(ranges) => {
                    let bytes = ranges.iter().map(|r| self.slice(r.clone(), "page index"));
                    let bytes = bytes.collect::<Result<Vec<_>>>()?;
                    decoder.push_ranges(ranges, bytes)?;
                }
                DecodeResult::Finished => break,
            }
        }
        Err(corrupt("page index", "decoder returned no metadata"))
    }
}

/// What queries need from the Parquet page index.
#[derive(Default)]
struct PageLayout {
    pages: ColumnPages,
    row_groups: Vec<RowGroup>,
    rows: u32,
}

impl PageLayout {
    fn read(metadata: &ParquetMetaData, tail_offset: u64) -> Result<Self> {
        if metadata.file_metadata().schema_descr().num_columns() < Column::ALL.len() {
            return Err(corrupt("footer", "schema has too few columns"));
        }

        let mut layout = Self::default();
        for ordinal in 0..metadata.num_row_groups() {
            layout.add_row_group(metadata, ordinal, tail_offset)?;
        }
        finish_and_validate(&mut layout.pages, layout.rows)?;
        Ok(layout)
    }

    fn add_row_group(&mut self, metadata: &ParquetMetaData, ordinal: usize, tail_offset: u64) -> Result<()> {
        let group = metadata.row_group(ordinal);
        let end_row = u32::try_from(group.num_rows()).ok().and_then(|rows| self.rows.checked_add(rows));
        let end_row = end_row.ok_or_else(|| corrupt("footer", "row count exceeds the block limit"))?;
        let rows = self.rows..end_row;

        let page_index = metadata.page_index_for_row_group(ordinal);
        for (column, pages) in READ_COLUMNS.into_iter().zip(self.pages.columns_mut()) {
            let chunk = group.columns().get(column as usize);
            check_codec(column, chunk.map(|chunk| chunk.compression()))?;
            let Some(index) = page_index.offset_index(column as usize) else {
                return Err(corrupt("page index", "missing offset index"));
            };
            for location in index.page_locations() {
                pages.push(location, &rows, tail_offset)?;
            }
        }

        let Some(ColumnIndexMetaData::INT64(timestamps)) = page_index.column_index(0) else {
            return Err(corrupt("page index", "missing timestamp column index"));
        };
        let bounds = timestamps.min_values().iter().zip(timestamps.max_values());
        self.pages.timestamp_bounds.extend(bounds.map(|(&min, &max)| TimeBounds { min, max }));

        let nanos_dictionary =
            nanos_dictionary(group, page_index.offset_index(Column::Nanos as usize), tail_offset)?;
        self.row_groups.push(RowGroup { first_row: rows.start, nanos_dictionary });
        self.rows = rows.end;
        Ok(())
    }

    /// Compares the layout with the checksum in the footer, and with the row count of the stream index.
    fn verify(&self, expected_crc: Option<u32>, indexed_rows: u64) -> Result<()> {
        if expected_crc != Some(self.crc()) {
            return Err(corrupt("page index", "checksum mismatch"));
        }
        if u64::from(self.rows) != indexed_rows {
            let detail = format!("row count is {}, but the stream index has {indexed_rows}", self.rows);
            return Err(corrupt("footer", detail));
        }
        Ok(())
    }

    fn crc(&self) -> u32 {
        let mut crc = PageIndexCrc::default();
        for column in self.pages.columns() {
            for page in 0..column.len() {
                crc.add_page(column.offsets[page], column.sizes[page], column.rows[page]);
            }
        }
        for bounds in &self.pages.timestamp_bounds {
            crc.add_values(&[bounds.min as u64, bounds.max as u64]);
        }
        for group in &self.row_groups {
            crc.add_values(&[group.nanos_dictionary.start]);
        }
        crc.finish()
    }

    /// Returns the file offset of each row group's `line` chunk.
    fn line_offsets(&self) -> Vec<u64> {
        let lines = &self.pages.line;
        let first_pages = self.row_groups.iter().map(|group| lines.page_for_row(group.first_row));
        first_pages.map(|page| lines.offsets.get(page).copied().unwrap_or(0)).collect()
    }
}

/// Checks that `column` uses its fixed codec. Files rewritten by other engines were already rejected.
fn check_codec(column: Column, found: Option<Compression>) -> Result<()> {
    match found {
        Some(Compression::ZSTD(_)) if column.is_compressed() => Ok(()),
        Some(Compression::UNCOMPRESSED) if !column.is_compressed() => Ok(()),
        _ => Err(corrupt("footer", format!("unexpected codec {found:?} for column {column:?}"))),
    }
}

/// Returns the byte range of the `nanos` dictionary page, which ends at the column's first data page.
fn nanos_dictionary(
    group: &RowGroupMetaData,
    offset_index: Option<&OffsetIndexMetaData>,
    tail_offset: u64,
) -> Result<Range<u64>> {
    let chunk = group.columns().get(Column::Nanos as usize);
    let start = chunk.and_then(|chunk| u64::try_from(chunk.dictionary_page_offset()?).ok());
    let first_page = offset_index.and_then(|index| index.page_locations().first());
    let end = first_page.and_then(|page| u64::try_from(page.offset).ok());

    match (start, end) {
        (Some(start), Some(end))
            if start < end && end <= tail_offset && end - start < MAX_NANOS_DICTIONARY_BYTES =>
        {
            Ok(start..end)
        }
        other => Err(corrupt("footer", format!("invalid nanos dictionary page range {other:?}"))),
    }
}

/// Appends the total row count to each column. Checks that first rows increase from 0, and that columns that
/// are read together have the same page boundaries.
fn finish_and_validate(pages: &mut ColumnPages, rows: u32) -> Result<()> {
    for column in pages.columns_mut() {
        column.rows.push(rows);
        let starts_at_zero = rows == 0 || column.rows[0] == 0;
        if !starts_at_zero || !column.rows.is_sorted_by(|a, b| a < b) {
            return Err(corrupt("page index", "pages are not in row order"));
        }
    }

    if pages.timestamp.rows != pages.nanos.rows || pages.metadata_key.rows != pages.metadata_value.rows {
        return Err(corrupt("page index", "page boundaries of paired columns differ"));
    }
    if pages.timestamp_bounds.len() != pages.timestamp.len() {
        return Err(corrupt("page index", "timestamp bounds do not match the page count"));
    }
    Ok(())
}
