//! Block metadata: the page locations and indexes that are parsed from the tail of the file.

use std::ops::Range;

use bytes::Bytes;
use parquet::DecodeResult;
use parquet::basic::Compression;
use parquet::file::metadata::{
    PageIndexPolicy, ParquetMetaData, ParquetMetaDataPushDecoder, ParquetMetaDataReader,
};
use parquet::file::page_index::column_index::ColumnIndexMetaData;
use skald_model::Timestamp;

use super::error::{Error, Result, corrupt};
use super::fetched::FetchedBytes;
use super::fields::FieldIndex;
use super::format::{
    Column, KEY_COUNTS, KEY_FIELDS, KEY_ID_HEAD, KEY_ID_SLICES, KEY_LEGACY_BLOOM_FILTER, KEY_LEGACY_FIELDS,
    KEY_LEGACY_ID_FILTER, KEY_LEGACY_METADATA_SETS, KEY_METADATA_SETS, KEY_METADATA_SIZES, KEY_MINUTES,
    KEY_PAGES, KEY_STREAMS, KEY_VERSION, KEY_WORDS, MAGIC, PageIndexCrc, Section, check_version,
};
use super::line_index::{IdFilter, IdFilterLocation, LegacyIdFilter, LineIndexKeys, PageProbe, WordIndex};
use super::metadata_sets::MetadataSets;
use super::minutes::MinuteIndex;
use super::row_groups::{RowGroupLayout, row_group_layouts};
use super::stream_index::StreamIndex;

/// Number of bytes to prefetch from the end of a file whose tail offset is unknown.
pub const TAIL_SIZE_HINT: u64 = 1 << 20;

/// The parsed footer, page index and index sections of a block. Immutable, so it can be shared and cached.
#[derive(Debug)]
pub struct BlockMeta {
    file_size: u64,
    tail_offset: u64,
    /// Length of the count index, which ends at `tail_offset`.
    count_index_bytes: u64,
    /// Locations of the ID filter's slices and header, if they precede the tail.
    id_sections: Option<(Section, Section)>,
    version: u32,
    streams: StreamIndex,
    /// `None` if absent or not loaded.
    id_filter: Option<IdFilter>,
    /// Per-page Bloom filters, which legacy blocks have instead of the ID filter.
    legacy_filter: Option<LegacyIdFilter>,
    word_index: Option<WordIndex>,
    metadata_sets: Option<MetadataSets>,
    minute_index: Option<MinuteIndex>,
    field_index: Option<FieldIndex>,
    pub(crate) pages: ColumnPages,
    pub(crate) row_groups: Vec<RowGroup>,
    /// Empty unless parsed with [`BlockMeta::parse_for_copy`].
    pub(crate) row_group_layouts: Vec<Option<RowGroupLayout>>,
}

/// Selects the optional sections to load.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LoadMode {
    /// Only the stream index and the page locations.
    Minimal,
    /// All indexes in the supplied tail.
    Query,
    /// The row group layouts, and all indexes unless the ID filter and word index exceed this many bytes.
    Copy(u64),
}

#[derive(Clone, Debug)]
pub(crate) struct RowGroup {
    pub(crate) first_row: u32,
    /// Byte range of the `nanos` dictionary page.
    pub(crate) nanos_dictionary: Range<u64>,
}

/// Page locations of the columns that queries read.
#[derive(Debug, Default)]
pub(crate) struct ColumnPages {
    pub(crate) timestamp: PageLocations,
    /// Min and max of each timestamp page, in microseconds.
    pub(crate) timestamp_bounds: Vec<(i64, i64)>,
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

    /// Returns the inclusive bounds of a timestamp page in nanoseconds. The upper bound is rounded up to the
    /// end of its microsecond.
    pub(crate) fn time_bounds(&self, page: usize) -> (Timestamp, Timestamp) {
        let (min, max) = self.timestamp_bounds[page];
        (min.saturating_mul(1000), max.saturating_mul(1000).saturating_add(999))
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

    /// Returns the subranges of `rows` in pages that pass `keep_page`, merging adjacent ones.
    pub(crate) fn filter_rows(
        &self,
        rows: &Range<u32>,
        keep_page: impl Fn(usize) -> bool,
    ) -> Vec<Range<u32>> {
        let mut out: Vec<Range<u32>> = Vec::new();
        if rows.is_empty() {
            return out;
        }
        let pages = self.page_for_row(rows.start)..=self.page_for_row(rows.end - 1);
        for page in pages.filter(|page| keep_page(*page)) {
            let page_rows = self.rows(page);
            let part = page_rows.start.max(rows.start)..page_rows.end.min(rows.end);
            match out.last_mut() {
                Some(last) if last.end == part.start => last.end = part.end,
                _ => out.push(part),
            }
        }
        out
    }

    fn memory_bytes(&self) -> usize {
        self.offsets.capacity() * 8 + (self.sizes.capacity() + self.rows.capacity()) * 4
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
        Self::read(&Tail::new(tail, file_size)?, LoadMode::Query).map_err(|e| match e {
            Error::NotFetched { start, .. } => Error::NeedTail { offset: start },
            other => other,
        })
    }

    /// Parses only what is needed to read rows. Skips the pruning indexes, which dominate a large tail.
    ///
    /// # Errors
    /// Returns [`Error::NotFetched`] with the next missing range. `fetched` may contain any ranges.
    pub fn parse_minimal(fetched: &FetchedBytes, file_size: u64) -> Result<Self> {
        Self::read(&Tail { fetched: fetched.clone(), file_size }, LoadMode::Minimal)
    }

    /// Parses the metadata needed to copy row groups, including all indexes. If the ID filter and word index
    /// exceed `max_filter_bytes`, skips the indexes like [`BlockMeta::parse_minimal`].
    pub fn parse_for_copy(fetched: &FetchedBytes, file_size: u64, max_filter_bytes: u64) -> Result<Self> {
        Self::read(&Tail { fetched: fetched.clone(), file_size }, LoadMode::Copy(max_filter_bytes))
    }

    fn read(tail: &Tail, mode: LoadMode) -> Result<Self> {
        let metadata = tail.footer()?;
        let footer_value = |key: &str| {
            let pairs = metadata.file_metadata().key_value_metadata()?;
            pairs.iter().find(|p| p.key == key).and_then(|p| p.value.as_deref())
        };
        let version = footer_value(KEY_VERSION).ok_or(Error::Foreign("footer has no format version"))?;
        let version = check_version(version)?;
        let streams_section = footer_value(KEY_STREAMS).ok_or(Error::Foreign("no stream index"))?;
        let streams_section = Section::parse(streams_section)?;
        let pages_crc = footer_value(KEY_PAGES)
            .ok_or_else(|| corrupt("footer", "missing page index checksum"))?
            .to_owned();
        let section = |key: &str| footer_value(key).map(Section::parse).transpose();
        let section_or_legacy =
            |key, legacy_key| section(if footer_value(key).is_some() { key } else { legacy_key });
        let id_sections = section(KEY_ID_SLICES)?.zip(section(KEY_ID_HEAD)?);
        let is_legacy = footer_value(KEY_LEGACY_ID_FILTER).is_none();
        let filter_section = section_or_legacy(KEY_LEGACY_ID_FILTER, KEY_LEGACY_BLOOM_FILTER)?;
        let words_section = section(KEY_WORDS)?;
        let sizes_section = section(KEY_METADATA_SIZES)?;
        let sets_section = section_or_legacy(KEY_METADATA_SETS, KEY_LEGACY_METADATA_SETS)?;
        let minutes_section = section(KEY_MINUTES)?;
        let fields_section = section_or_legacy(KEY_FIELDS, KEY_LEGACY_FIELDS)?;
        let counts_section = section(KEY_COUNTS)?;
        let sections = [
            Some(streams_section),
            filter_section,
            words_section,
            sizes_section,
            sets_section,
            minutes_section,
            fields_section,
        ];
        let tail_offset = sections.iter().flatten().map(|s| s.offset).min().unwrap_or(streams_section.offset);
        let filter_bytes = || {
            let ids = id_sections.iter().flat_map(|(slices, header)| [slices, header]);
            ids.chain(&filter_section).chain(&words_section).map(|s| s.length).sum::<u64>()
        };
        let load_indexes = match mode {
            LoadMode::Minimal => false,
            LoadMode::Query => true,
            LoadMode::Copy(max_filter_bytes) => filter_bytes() <= max_filter_bytes,
        };
        let load = |location: Option<Section>, what| {
            location.filter(|_| load_indexes).map(|location| tail.section(location, what)).transpose()
        };
        let mut streams = StreamIndex::open(tail.section(streams_section, "stream index")?)?;
        if let Some(location) = sizes_section {
            streams.set_metadata_sizes(tail.section(location, "metadata sizes")?)?;
        }
        let (mut id_filter, legacy_filter) = match load(filter_section, "id filter")? {
            Some(section) if is_legacy => (None, Some(LegacyIdFilter::open(section)?)),
            Some(section) => (Some(IdFilter::open_single_section(section)?), None),
            None => (None, None),
        };
        // Queries fetch the ID filter separately, and only when they search for an ID.
        if let Some((slices, header)) = id_sections
            && load_indexes
            && (mode != LoadMode::Query || tail.contains(slices))
        {
            id_filter = Some(tail.id_filter(slices, header)?);
        }
        let groups = metadata.num_row_groups();
        let word_index = load(words_section, "word index")?.map(|s| WordIndex::open(&s)).transpose()?;
        let metadata_sets =
            load(sets_section, "metadata sets")?.map(|s| MetadataSets::open(s, groups)).transpose()?;
        let minute_index =
            load(minutes_section, "minute index")?.map(|s| MinuteIndex::open(s, groups)).transpose()?;
        let metadata = tail.with_page_index(metadata)?;
        let (pages, row_groups) = read_page_locations(&metadata, tail_offset)?;
        if pages_crc.parse() != Ok(page_index_crc(&pages, &row_groups)) {
            return Err(corrupt("page index", "checksum mismatch"));
        }
        let rows = pages.timestamp.rows.last().copied().unwrap_or(0);
        let indexed_rows = streams.totals().rows;
        if u64::from(rows) != indexed_rows {
            let detail = format!("row count is {rows}, but the stream index has {indexed_rows}");
            return Err(corrupt("footer", detail));
        }
        let filter_pages =
            id_filter.as_ref().map(IdFilter::pages).or(legacy_filter.as_ref().map(LegacyIdFilter::pages));
        if filter_pages.is_some_and(|filter_pages| filter_pages != pages.line.len()) {
            return Err(corrupt("id filter", "page count does not match the page index"));
        }
        if word_index.as_ref().is_some_and(|w| w.pages() != pages.line.len()) {
            return Err(corrupt("word index", "page count does not match the page index"));
        }
        let line_offset =
            |g: &RowGroup| pages.line.offsets.get(pages.line.page_for_row(g.first_row)).copied().unwrap_or(0);
        let open_fields = |s| FieldIndex::open(s, row_groups.iter().map(line_offset).collect());
        let field_index = load(fields_section, "field index")?.map(open_fields).transpose()?;
        let row_group_layouts = match mode {
            LoadMode::Copy(_) => row_group_layouts(&metadata, field_index.as_ref(), tail_offset),
            _ => Vec::new(),
        };
        let is_before_tail =
            |location: &Section| location.offset.checked_add(location.length) == Some(tail_offset);
        Ok(Self {
            file_size: tail.file_size,
            tail_offset,
            count_index_bytes: counts_section.filter(is_before_tail).map_or(0, |location| location.length),
            id_sections,
            version,
            streams,
            id_filter,
            legacy_filter,
            word_index,
            metadata_sets,
            minute_index,
            field_index,
            pages,
            row_groups,
            row_group_layouts,
        })
    }

    /// Returns the file size in bytes.
    pub fn file_size(&self) -> u64 {
        self.file_size
    }

    /// Returns the file offset of the tail, which contains everything that [`BlockMeta::parse`] needs.
    pub fn tail_offset(&self) -> u64 {
        self.tail_offset
    }

    /// Returns the size in bytes of the count index, which ends at the tail offset, or 0 if there is none.
    pub fn count_index_bytes(&self) -> u64 {
        self.count_index_bytes
    }

    /// Returns the sizes in bytes of the ID filter's header and slices, which precede the count index, or
    /// zeros if there are none.
    pub fn id_filter_sizes(&self) -> (u64, u64) {
        self.id_sections.map_or((0, 0), |(slices, header)| (header.length, slices.length))
    }

    /// Returns the location of the ID filter, if it is stored before the tail.
    pub fn id_filter_location(&self) -> Option<IdFilterLocation> {
        self.id_sections.map(|(slices, header)| IdFilterLocation {
            slices: slices.byte_range(),
            header: header.byte_range(),
        })
    }

    /// Returns `true` if column chunks are stored in schema order.
    pub fn has_schema_order(&self) -> bool {
        self.pages.timestamp.offsets.first() <= self.pages.line.offsets.first()
    }

    /// Returns the format version.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Returns the stream index.
    pub fn streams(&self) -> &StreamIndex {
        &self.streams
    }

    /// Returns the ID filter, if present and loaded.
    pub fn id_filter(&self) -> Option<&IdFilter> {
        self.id_filter.as_ref()
    }

    /// Returns the size of a legacy ID filter, which is stored in the tail, or 0 if there is none.
    pub(crate) fn legacy_id_filter_bytes(&self) -> usize {
        let single_section =
            self.id_filter.as_ref().filter(|_| self.id_sections.is_none()).map(IdFilter::header_len);
        single_section.or(self.legacy_filter.as_ref().map(LegacyIdFilter::memory_bytes)).unwrap_or(0)
    }

    /// Returns the word index, if present and loaded.
    pub fn word_index(&self) -> Option<&WordIndex> {
        self.word_index.as_ref()
    }

    pub(crate) fn metadata_sets(&self) -> Option<&MetadataSets> {
        self.metadata_sets.as_ref()
    }

    pub(crate) fn minute_index(&self) -> Option<&MinuteIndex> {
        self.minute_index.as_ref()
    }

    /// Returns `true` if the field index is present and loaded.
    pub fn has_fields(&self) -> bool {
        self.field_index.is_some()
    }

    /// Returns each field that has a column, with the column's compressed size in bytes.
    pub fn field_columns(&self) -> Result<Vec<(&str, u64)>> {
        self.field_index.as_ref().map_or(Ok(Vec::new()), FieldIndex::column_sizes)
    }

    /// Returns the fields in the Parquet schema, which other engines can read.
    pub(crate) fn exposed_fields(&self) -> Result<Vec<String>> {
        self.field_index.as_ref().map_or(Ok(Vec::new()), FieldIndex::exposed_fields)
    }

    pub(crate) fn field_index(&self) -> Option<&FieldIndex> {
        self.field_index.as_ref()
    }

    /// Probes the line index for the pages that may contain lines matching `keys`. `ids` is the ID filter, if
    /// it was fetched separately.
    pub fn probe(&self, keys: &LineIndexKeys, ids: Option<&IdFilter>) -> PageProbe {
        match &self.legacy_filter {
            Some(legacy) => PageProbe::for_legacy_block(legacy, self.word_index.as_ref(), keys),
            None => PageProbe::new(ids.or(self.id_filter.as_ref()), self.word_index.as_ref(), keys),
        }
    }

    /// Probes the ID filter for the pages that may contain the structured metadata value `value`. Returns
    /// `None` if the filter cannot prune for it.
    pub(crate) fn probe_metadata(&self, value: &str, ids: Option<&IdFilter>) -> Option<PageProbe> {
        let (filter, keys) = (ids.or(self.id_filter.as_ref())?, LineIndexKeys::for_metadata_value(value));
        (!keys.is_empty()).then(|| PageProbe::new(Some(filter), None, &keys))
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> u32 {
        self.pages.timestamp.rows.last().copied().unwrap_or(0)
    }

    /// Returns `true` if any row has structured metadata.
    pub fn has_metadata(&self) -> bool {
        self.streams.totals().metadata_bytes > 0
    }

    /// Returns an upper bound on memory use in bytes, for cache accounting.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.pages.columns().iter().map(|p| p.memory_bytes()).sum::<usize>()
            + self.pages.timestamp_bounds.capacity() * 16
            + self.row_groups.capacity() * size_of::<RowGroup>()
            + self.streams.memory_bytes()
            + self.id_filter.as_ref().map_or(0, IdFilter::memory_bytes)
            + self.legacy_filter.as_ref().map_or(0, LegacyIdFilter::memory_bytes)
            + self.word_index.as_ref().map_or(0, WordIndex::memory_bytes)
            + self.metadata_sets.as_ref().map_or(0, MetadataSets::memory_bytes)
            + self.minute_index.as_ref().map_or(0, MinuteIndex::memory_bytes)
            + self.field_index.as_ref().map_or(0, FieldIndex::memory_bytes)
    }

    /// Returns all byte ranges that queries fetch: pages, the count index and the ID filter.
    pub(crate) fn page_ranges(&self) -> Vec<Range<u64>> {
        let pages =
            self.pages.columns().into_iter().flat_map(|p| (0..p.len()).map(|page| p.byte_range(page)));
        let counts =
            (self.count_index_bytes > 0).then(|| self.tail_offset - self.count_index_bytes..self.tail_offset);
        let ids = self.id_filter_location().map(|location| location.initial_read_range(true));
        let other_ranges = self.field_index.iter().flat_map(FieldIndex::all_column_ranges).chain(counts);
        let dictionaries = self.row_groups.iter().map(|g| g.nanos_dictionary.clone());
        pages.chain(dictionaries).chain(other_ranges).chain(ids).collect()
    }

    pub(crate) fn row_group_rows(&self, index: usize) -> Range<u32> {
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

/// Bounds-checked access to the fetched parts of a file's tail.
struct Tail {
    fetched: FetchedBytes,
    file_size: u64,
}

impl Tail {
    fn new(bytes: &Bytes, file_size: u64) -> Result<Self> {
        let len = bytes.len() as u64;
        if len > file_size || file_size < 12 {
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
        let (start, end) = (range.start, range.end);
        self.fetched.get_bytes(&range).ok_or(Error::NotFetched { start, end })
    }

    fn footer(&self) -> Result<ParquetMetaData> {
        if self.file_size < 12 {
            return Err(corrupt("file", format!("{} bytes is too short for a Parquet file", self.file_size)));
        }
        let end = self.slice(self.file_size - 8..self.file_size, "footer")?;
        if end[4..] != MAGIC[..] {
            return Err(corrupt("file", "missing Parquet magic at the end"));
        }
        let len = u64::from(u32::from_le_bytes([end[0], end[1], end[2], end[3]]));
        if len + 12 > self.file_size {
            return Err(corrupt("footer", format!("invalid length {len} for file size {}", self.file_size)));
        }
        let footer = self.slice(self.file_size - 8 - len..self.file_size - 8, "footer")?;
        Ok(ParquetMetaDataReader::decode_metadata(&footer)?)
    }

    fn contains(&self, location: Section) -> bool {
        self.fetched.contains(&location.byte_range())
    }

    /// Loads the ID filter with all of its slices.
    fn id_filter(&self, slices: Section, header: Section) -> Result<IdFilter> {
        let filter = IdFilter::open(self.section(header, "id filter header")?, header.offset)?;
        let mut slice_bytes = FetchedBytes::new();
        slice_bytes.insert(slices.offset, self.section(slices, "id filter slices")?);
        Ok(filter.with_slices(slice_bytes))
    }

    fn section(&self, location: Section, what: &'static str) -> Result<Bytes> {
        let end = location.offset.checked_add(location.length);
        let end = end.ok_or_else(|| corrupt(what, "end offset overflows"))?;
        let bytes = self.slice(location.offset..end, what)?;
        if crc32fast::hash(&bytes) != location.crc {
            return Err(corrupt(what, "checksum mismatch"));
        }
        Ok(bytes)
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

fn read_page_locations(metadata: &ParquetMetaData, tail_offset: u64) -> Result<(ColumnPages, Vec<RowGroup>)> {
    let (mut pages, mut row_groups, mut first_row) = (ColumnPages::default(), vec![], 0u32);
    if metadata.file_metadata().schema_descr().num_columns() < Column::ALL.len() {
        return Err(corrupt("footer", "schema has too few columns"));
    }
    for (i, group) in metadata.row_groups().iter().enumerate() {
        let offset_index = metadata.offset_index().and_then(|o| o.get(i));
        let locations = |c: Column| offset_index.and_then(|o| o.get(c as usize)).map(|o| o.page_locations());
        let rows = u32::try_from(group.num_rows()).ok().filter(|r| first_row.checked_add(*r).is_some());
        let rows = rows.ok_or_else(|| corrupt("footer", "row count exceeds the block limit"))?;
        let p = &mut pages;
        for (column, target) in [
            (Column::Timestamp, &mut p.timestamp),
            (Column::Nanos, &mut p.nanos),
            (Column::Line, &mut p.line),
            (Column::MetadataKey, &mut p.metadata_key),
            (Column::MetadataValue, &mut p.metadata_value),
        ] {
            let chunk = group.columns().get(column as usize);
            check_codec(column, chunk.map(|c| c.compression()))?;
            let found = locations(column).ok_or_else(|| corrupt("page index", "missing offset index"))?;
            for location in found {
                let size = u32::try_from(location.compressed_page_size).unwrap_or(0);
                let end = u64::try_from(location.offset).ok().and_then(|o| o.checked_add(u64::from(size)));
                let row = u32::try_from(location.first_row_index).ok().filter(|r| *r < rows);
                match (end, row) {
                    (Some(end), Some(row)) if size > 0 && end <= tail_offset => {
                        target.offsets.push(location.offset as u64);
                        target.sizes.push(size);
                        target.rows.push(first_row + row);
                    }
                    _ => return Err(corrupt("page index", "page location is out of bounds")),
                }
            }
        }
        let index = metadata.column_index().and_then(|c| c.get(i)).and_then(|c| c.first());
        let Some(ColumnIndexMetaData::INT64(index)) = index else {
            return Err(corrupt("page index", "missing timestamp column index"));
        };
        let bounds = index.min_values().iter().zip(index.max_values()).map(|(a, b)| (*a, *b));
        p.timestamp_bounds.extend(bounds);
        let nanos_dictionary = nanos_dictionary(group, &locations, tail_offset)?;
        row_groups.push(RowGroup { first_row, nanos_dictionary });
        first_row += rows;
    }
    finish_and_validate(&mut pages, first_row)?;
    Ok((pages, row_groups))
}

fn page_index_crc(pages: &ColumnPages, row_groups: &[RowGroup]) -> u32 {
    let mut crc = PageIndexCrc::default();
    for p in pages.columns() {
        let locations = p.offsets.iter().zip(&p.sizes).zip(&p.rows);
        locations.for_each(|((offset, size), row)| crc.add_page(*offset, *size, *row));
    }
    pages.timestamp_bounds.iter().for_each(|(min, max)| crc.add_values(&[*min as u64, *max as u64]));
    row_groups.iter().for_each(|g| crc.add_values(&[g.nanos_dictionary.start]));
    crc.finish()
}

/// Checks that `column` uses its fixed codec. Files rewritten by other engines were already rejected.
fn check_codec(column: Column, found: Option<Compression>) -> Result<()> {
    match found {
        Some(Compression::ZSTD(_)) if column.is_compressed() => Ok(()),
        Some(Compression::UNCOMPRESSED) if !column.is_compressed() => Ok(()),
        _ => Err(corrupt("footer", format!("unexpected codec {found:?} for column {column:?}"))),
    }
}

fn nanos_dictionary<'a>(
    group: &parquet::file::metadata::RowGroupMetaData,
    locations: &impl Fn(Column) -> Option<&'a Vec<parquet::file::page_index::offset_index::PageLocation>>,
    tail_offset: u64,
) -> Result<Range<u64>> {
    let start = group.columns().get(Column::Nanos as usize).and_then(|c| c.dictionary_page_offset());
    let end = locations(Column::Nanos).and_then(|pages| pages.first()).map(|page| page.offset);
    match (start.and_then(|s| u64::try_from(s).ok()), end.and_then(|e| u64::try_from(e).ok())) {
        (Some(start), Some(end)) if start < end && end <= tail_offset && end - start < 1 << 20 => {
            Ok(start..end)
        }
        other => Err(corrupt("footer", format!("invalid nanos dictionary page range {other:?}"))),
    }
}

/// Appends the total row count to each column. Checks that first rows increase from 0, and that columns that
/// are read together have the same page boundaries.
fn finish_and_validate(p: &mut ColumnPages, rows: u32) -> Result<()> {
    let columns = [&mut p.timestamp, &mut p.nanos, &mut p.line, &mut p.metadata_key, &mut p.metadata_value];
    for column in columns {
        column.rows.push(rows);
        let starts_at_zero = rows == 0 || column.rows[0] == 0;
        if !starts_at_zero || !column.rows.is_sorted_by(|a, b| a < b) {
            return Err(corrupt("page index", "pages are not in row order"));
        }
    }
    if p.timestamp.rows != p.nanos.rows || p.metadata_key.rows != p.metadata_value.rows {
        return Err(corrupt("page index", "page boundaries of paired columns differ"));
    }
    if p.timestamp_bounds.len() != p.timestamp.len() {
        return Err(corrupt("page index", "timestamp bounds do not match the page count"));
    }
    Ok(())
}
