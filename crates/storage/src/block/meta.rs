//! Reads the end of a block: the places of all pages, the stream index and the line index.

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
    Column, KEY_COUNTS, KEY_FIELDS, KEY_ID_HEAD, KEY_ID_SLICES, KEY_JOINED_IDS, KEY_METADATA, KEY_MINUTES,
    KEY_OLD_FIELDS, KEY_OLD_IDS, KEY_OLD_SETS, KEY_PAGES, KEY_SETS, KEY_STREAMS, KEY_VERSION, KEY_WORDS,
    MAGIC, PageTableCrc, Section, check_version,
};
use super::groups::{StoredGroup, stored_groups};
use super::line_index::{IdFilter, IdFilterPlace, LineIndexKeys, OldIdFilter, PageProbe, WordIndex};
use super::metadata_sets::MetadataSets;
use super::minutes::MinuteIndex;
use super::stream_index::StreamIndex;

/// Bytes to read from the end of a file about which nothing is known.
pub const TAIL_GUESS: u64 = 1 << 20;

/// Everything about a block except its rows. It never changes, so it can be shared and cached.
#[derive(Debug)]
pub struct BlockMeta {
    file_size: u64,
    tail_offset: u64,
    /// Length of the count index, which ends at `tail_offset`.
    counts_bytes: u64,
    /// The places of the id filter's slices and of its head, if they lie before the tail.
    ids_at: Option<(Section, Section)>,
    version: u32,
    streams: StreamIndex,
    /// The id filter, if it was read.
    filter: Option<IdFilter>,
    /// The id filter in the form of older builds.
    old_filter: Option<OldIdFilter>,
    words: Option<WordIndex>,
    sets: Option<MetadataSets>,
    minutes: Option<MinuteIndex>,
    fields: Option<FieldIndex>,
    pub(crate) pages: ColumnPages,
    pub(crate) groups: Vec<Group>,
    /// Empty unless the block was opened by [`BlockMeta::parse_for_copies`].
    pub(crate) stored_groups: Vec<Option<StoredGroup>>,
}

/// The parts at the end of a file that reading rows does not need.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExtraParts {
    Nothing,
    Filters,
    /// Filters of at most so many bytes, and the row groups as they are stored.
    Stored(u64),
}

/// A row group.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(crate) first_row: u32,
    /// The dictionary page of `nanos`.
    pub(crate) nanos_dictionary: Range<u64>,
}

/// The pages of the columns that are read.
#[derive(Debug, Default)]
pub(crate) struct ColumnPages {
    pub(crate) timestamp: Pages,
    /// The smallest and the largest microsecond of each timestamp page.
    pub(crate) micros: Vec<(i64, i64)>,
    pub(crate) nanos: Pages,
    pub(crate) line: Pages,
    pub(crate) metadata_key: Pages,
    pub(crate) metadata_value: Pages,
}

/// The pages of one column over the whole block.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    offsets: Vec<u64>,
    sizes: Vec<u32>,
    /// The first row of each page, then the number of rows.
    rows: Vec<u32>,
}

impl ColumnPages {
    /// Bounds for the times of the rows in a timestamp page. The last one includes all nanoseconds of its microsecond.
    pub(crate) fn times(&self, page: usize) -> (Timestamp, Timestamp) {
        let (min, max) = self.micros[page];
        (min.saturating_mul(1000), max.saturating_mul(1000).saturating_add(999))
    }
}

impl Pages {
    pub(crate) fn len(&self) -> usize {
        self.offsets.len()
    }

    /// The place of a page in the file.
    pub(crate) fn bytes(&self, page: usize) -> Range<u64> {
        let start = self.offsets[page];
        start..start + u64::from(self.sizes[page])
    }

    pub(crate) fn rows(&self, page: usize) -> Range<u32> {
        self.rows[page]..self.rows[page + 1]
    }

    /// The page that holds `row`.
    pub(crate) fn of_row(&self, row: u32) -> usize {
        self.rows.partition_point(|first| *first <= row) - 1
    }

    /// The parts of `rows` that lie in pages for which `is_wanted` returns true. Parts that touch are joined.
    pub(crate) fn parts(&self, rows: &Range<u32>, is_wanted: impl Fn(usize) -> bool) -> Vec<Range<u32>> {
        let mut out: Vec<Range<u32>> = Vec::new();
        if rows.is_empty() {
            return out;
        }
        for page in (self.of_row(rows.start)..=self.of_row(rows.end - 1)).filter(|page| is_wanted(*page)) {
            let all = self.rows(page);
            let part = all.start.max(rows.start)..all.end.min(rows.end);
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
    /// Reads the end of a file of `file_size` bytes. `tail` must reach from the block's `tail_offset`, or before, to
    /// the end of the file; if it is shorter, [`Error::NeedTail`] tells from where on it is needed.
    pub fn parse(tail: &Bytes, file_size: u64) -> Result<Self> {
        Self::read(&Tail::new(tail, file_size)?, ExtraParts::Filters).map_err(|e| match e {
            Error::NotFetched { start, .. } => Error::NeedTail { offset: start },
            other => other,
        })
    }

    /// Reads only the parts that reading rows takes, without the filters, which are most of the end of a large block.
    /// `pieces` may be any parts of a file of `file_size` bytes. If one is missing, [`Error::NotFetched`] names it.
    pub fn parse_without_filters(pieces: &FetchedBytes, file_size: u64) -> Result<Self> {
        Self::read(&Tail { pieces: pieces.clone(), file_size }, ExtraParts::Nothing)
    }

    /// Reads the parts that copying row groups takes, with the filters. If these have more than `filters_max` bytes, it
    /// reads the same as [`BlockMeta::parse_without_filters`].
    pub fn parse_for_copies(pieces: &FetchedBytes, file_size: u64, filters_max: u64) -> Result<Self> {
        Self::read(&Tail { pieces: pieces.clone(), file_size }, ExtraParts::Stored(filters_max))
    }

    fn read(tail: &Tail, extra: ExtraParts) -> Result<Self> {
        let metadata = tail.footer()?;
        let pair = |key: &str| {
            let pairs = metadata.file_metadata().key_value_metadata()?;
            pairs.iter().find(|p| p.key == key).and_then(|p| p.value.as_deref())
        };
        let version = check_version(pair(KEY_VERSION).ok_or(Error::Foreign("no version in the footer"))?)?;
        let streams_at = pair(KEY_STREAMS).ok_or(Error::Foreign("no stream index"))?;
        let streams_at = Section::parse(streams_at)?;
        let pages_crc =
            pair(KEY_PAGES).ok_or_else(|| corrupt("footer", "no checksum of the pages"))?.to_owned();
        let place = |key: &str| pair(key).map(Section::parse).transpose();
        let new_or_old = |new, old| place(if pair(new).is_some() { new } else { old });
        let ids_at = place(KEY_ID_SLICES)?.zip(place(KEY_ID_HEAD)?);
        let is_old = pair(KEY_JOINED_IDS).is_none();
        let filter_at = new_or_old(KEY_JOINED_IDS, KEY_OLD_IDS)?;
        let words_at = place(KEY_WORDS)?;
        let metadata_at = place(KEY_METADATA)?;
        let sets_at = new_or_old(KEY_SETS, KEY_OLD_SETS)?;
        let minutes_at = place(KEY_MINUTES)?;
        let fields_at = new_or_old(KEY_FIELDS, KEY_OLD_FIELDS)?;
        let counts_at = place(KEY_COUNTS)?;
        let sections = [Some(streams_at), filter_at, words_at, metadata_at, sets_at, minutes_at, fields_at];
        let tail_offset = sections.iter().flatten().map(|s| s.offset).min().unwrap_or(streams_at.offset);
        let filters = || {
            let of_ids = ids_at.iter().flat_map(|(slices, head)| [slices, head]);
            of_ids.chain([&filter_at, &words_at].into_iter().flatten()).map(|s| s.length).sum::<u64>()
        };
        let with_filters = match extra {
            ExtraParts::Nothing => false,
            ExtraParts::Filters => true,
            ExtraParts::Stored(filters_max) => filters() <= filters_max,
        };
        let (filter_at, words_at) = if with_filters { (filter_at, words_at) } else { (None, None) };
        let mut streams = StreamIndex::open(tail.section(streams_at, "stream index")?)?;
        if let Some(at) = metadata_at {
            streams.set_metadata_sizes(tail.section(at, "metadata sizes")?)?;
        }
        let filter = filter_at.map(|at| tail.section(at, "id filter")).transpose()?;
        let (mut filter, old_filter) = match filter {
            Some(section) if is_old => (None, Some(OldIdFilter::open(section)?)),
            Some(section) => (Some(IdFilter::open_joined(section)?), None),
            None => (None, None),
        };
        // Queries read it apart, and only if they look for an id.
        if let Some((slices, head)) = ids_at
            && with_filters
            && (extra != ExtraParts::Filters || tail.has(slices))
        {
            filter = Some(tail.id_filter(slices, head)?);
        }
        let words = match words_at {
            Some(at) => Some(WordIndex::open(&tail.section(at, "word index")?)?),
            None => None,
        };
        let sets = match sets_at.filter(|_| with_filters) {
            Some(at) => {
                Some(MetadataSets::open(tail.section(at, "metadata sets")?, metadata.num_row_groups())?)
            }
            None => None,
        };
        let minutes = match minutes_at.filter(|_| with_filters) {
            Some(at) => {
                Some(MinuteIndex::open(tail.section(at, "minute index")?, metadata.num_row_groups())?)
            }
            None => None,
        };
        let metadata = tail.with_page_index(metadata)?;
        let (pages, groups) = read_pages(&metadata, tail_offset)?;
        if pages_crc.parse() != Ok(page_table_crc(&pages, &groups)) {
            return Err(corrupt("page index", "the checksum does not match"));
        }
        let rows = pages.timestamp.rows.last().copied().unwrap_or(0);
        if u64::from(rows) != streams.totals().rows {
            let told = streams.totals().rows;
            return Err(corrupt("footer", format!("{rows} rows, the stream index tells {told}")));
        }
        let filtered = filter.as_ref().map(IdFilter::pages).or(old_filter.as_ref().map(OldIdFilter::pages));
        if filtered.is_some_and(|filtered| filtered != pages.line.len()) {
            return Err(corrupt("id filter", "it covers other pages than the file has"));
        }
        if words.as_ref().is_some_and(|w| w.pages() != pages.line.len()) {
            return Err(corrupt("word index", "it covers other pages than the file has"));
        }
        let fields = match fields_at.filter(|_| with_filters) {
            Some(at) => {
                let start =
                    |group: &Group| pages.line.offsets.get(pages.line.of_row(group.first_row)).copied();
                let starts = groups.iter().map(|group| start(group).unwrap_or(0)).collect();
                Some(FieldIndex::open(tail.section(at, "field index")?, starts)?)
            }
            None => None,
        };
        let stored_groups = match extra {
            ExtraParts::Stored(_) => stored_groups(&metadata, fields.as_ref(), tail_offset),
            _ => Vec::new(),
        };
        let file_size = tail.file_size;
        let is_before_tail = |at: &Section| at.offset.checked_add(at.length) == Some(tail_offset);
        Ok(Self {
            file_size,
            tail_offset,
            counts_bytes: counts_at.filter(is_before_tail).map_or(0, |at| at.length),
            ids_at,
            version,
            streams,
            filter,
            old_filter,
            words,
            sets,
            minutes,
            fields,
            pages,
            groups,
            stored_groups,
        })
    }

    /// Length of the file.
    pub fn file_size(&self) -> u64 {
        self.file_size
    }

    /// The position at which the rows end and the tail begins.
    pub fn tail_offset(&self) -> u64 {
        self.tail_offset
    }

    /// Length of the count index, which ends where the tail begins; 0 if there is none.
    pub fn counts_bytes(&self) -> u64 {
        self.counts_bytes
    }

    /// Lengths of the head of the id filter and of its slices, which lie before the count index; 0 if there are none.
    pub fn id_bytes(&self) -> (u64, u64) {
        self.ids_at.map_or((0, 0), |(slices, head)| (head.length, slices.length))
    }

    /// The place of the id filter, if it lies before the tail.
    pub fn id_filter_place(&self) -> Option<IdFilterPlace> {
        self.ids_at.map(|(slices, head)| IdFilterPlace { slices: slices.place(), head: head.place() })
    }

    /// Returns true if column chunks are stored in schema order.
    pub fn has_schema_order(&self) -> bool {
        self.pages.timestamp.offsets.first() <= self.pages.line.offsets.first()
    }

    /// Version of the format.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// The streams of the block.
    pub fn streams(&self) -> &StreamIndex {
        &self.streams
    }

    /// The id filter, if the block has one that was read.
    pub fn filter(&self) -> Option<&IdFilter> {
        self.filter.as_ref()
    }

    /// Bytes of an id filter that lies in the tail, as in blocks of older builds.
    pub(crate) fn id_bytes_in_tail(&self) -> usize {
        let joined = self.filter.as_ref().filter(|_| self.ids_at.is_none()).map(IdFilter::head_len);
        joined.or(self.old_filter.as_ref().map(OldIdFilter::memory_bytes)).unwrap_or(0)
    }

    /// The word index, unless the block was written without.
    pub fn words(&self) -> Option<&WordIndex> {
        self.words.as_ref()
    }

    /// The sets of metadata, if the block has them and they were read.
    pub(crate) fn sets(&self) -> Option<&MetadataSets> {
        self.sets.as_ref()
    }

    /// The minute index, if the block has one and it was read.
    pub(crate) fn minutes(&self) -> Option<&MinuteIndex> {
        self.minutes.as_ref()
    }

    /// Returns true if the block knows fields of lines.
    pub fn has_fields(&self) -> bool {
        self.fields.is_some()
    }

    /// Returns the fields of lines that have columns, with the bytes that these take.
    pub fn field_columns(&self) -> Result<Vec<(&str, u64)>> {
        self.fields.as_ref().map_or(Ok(Vec::new()), FieldIndex::columns)
    }

    /// Returns the fields that are columns for other engines.
    pub(crate) fn shown_fields(&self) -> Result<Vec<String>> {
        self.fields.as_ref().map_or(Ok(Vec::new()), FieldIndex::shown)
    }

    /// The field index, if the block has one and it was read.
    pub(crate) fn fields(&self) -> Option<&FieldIndex> {
        self.fields.as_ref()
    }

    /// Tells which line pages may hold lines that pass the predicate of `keys`. `ids` is the id filter, if it was read apart.
    pub fn probe(&self, keys: &LineIndexKeys, ids: Option<&IdFilter>) -> PageProbe {
        match &self.old_filter {
            Some(old) => PageProbe::of_old_block(old, self.words.as_ref(), keys),
            None => PageProbe::new(ids.or(self.filter.as_ref()), self.words.as_ref(), keys),
        }
    }

    /// Tells which line pages may have rows with a value of structured metadata; `None` if the id filter can't tell.
    pub(crate) fn probe_metadata(&self, value: &str, ids: Option<&IdFilter>) -> Option<PageProbe> {
        let (filter, keys) = (ids.or(self.filter.as_ref())?, LineIndexKeys::of_metadata(value));
        (!keys.is_empty()).then(|| PageProbe::new(Some(filter), None, &keys))
    }

    /// Number of rows.
    pub fn rows(&self) -> u32 {
        self.pages.timestamp.rows.last().copied().unwrap_or(0)
    }

    /// Returns true if any row has structured metadata.
    pub fn has_metadata(&self) -> bool {
        self.streams.totals().metadata_bytes > 0
    }

    /// Bytes of memory that a cache has to count for this at most.
    pub fn memory_bytes(&self) -> usize {
        let p = &self.pages;
        let pages = [&p.timestamp, &p.nanos, &p.line, &p.metadata_key, &p.metadata_value];
        size_of::<Self>()
            + pages.iter().map(|p| p.memory_bytes()).sum::<usize>()
            + p.micros.capacity() * 16
            + self.groups.capacity() * size_of::<Group>()
            + self.streams.memory_bytes()
            + self.filter.as_ref().map_or(0, IdFilter::memory_bytes)
            + self.old_filter.as_ref().map_or(0, OldIdFilter::memory_bytes)
            + self.words.as_ref().map_or(0, WordIndex::memory_bytes)
            + self.sets.as_ref().map_or(0, MetadataSets::memory_bytes)
            + self.minutes.as_ref().map_or(0, MinuteIndex::memory_bytes)
            + self.fields.as_ref().map_or(0, FieldIndex::memory_bytes)
    }

    /// Returns the places of all pages that are read from a bucket, of the count index, and of the id filter.
    pub(crate) fn page_places(&self) -> Vec<Range<u64>> {
        let p = &self.pages;
        let columns = [&p.timestamp, &p.nanos, &p.line, &p.metadata_key, &p.metadata_value];
        let pages = columns.into_iter().flat_map(|pages| (0..pages.len()).map(|page| pages.bytes(page)));
        let counts = (self.counts_bytes > 0).then(|| self.tail_offset - self.counts_bytes..self.tail_offset);
        let ids = self.id_filter_place().map(|place| place.first_read(true));
        let fields = self.fields.iter().flat_map(FieldIndex::all_places).chain(counts);
        let dictionaries = self.groups.iter().map(|g| g.nanos_dictionary.clone());
        pages.chain(dictionaries).chain(fields).chain(ids).collect()
    }

    /// The rows of the row group with this number.
    pub(crate) fn rows_of_group(&self, number: usize) -> Range<u32> {
        let end = self.groups.get(number + 1).map_or(self.rows(), |next| next.first_row);
        self.groups[number].first_row..end
    }

    /// The number of the row group that holds `row`.
    pub(crate) fn number_of_group(&self, row: u32) -> usize {
        self.groups.partition_point(|g| g.first_row <= row) - 1
    }

    /// The row group that holds `row`.
    pub(crate) fn group_of_row(&self, row: u32) -> &Group {
        &self.groups[self.number_of_group(row)]
    }
}

/// The end of a file, or pieces of it.
struct Tail {
    pieces: FetchedBytes,
    file_size: u64,
}

impl Tail {
    fn new(bytes: &Bytes, file_size: u64) -> Result<Self> {
        let len = bytes.len() as u64;
        if len > file_size || file_size < 12 {
            return Err(corrupt("file", format!("a tail of {len} bytes of a file of {file_size}")));
        }
        let mut pieces = FetchedBytes::new();
        pieces.insert(file_size - len, bytes.clone());
        Ok(Self { pieces, file_size })
    }

    fn slice(&self, range: Range<u64>, what: &'static str) -> Result<Bytes> {
        if range.start > range.end || range.end > self.file_size {
            return Err(corrupt(what, format!("bytes {range:?} of a file of {}", self.file_size)));
        }
        let (start, end) = (range.start, range.end);
        self.pieces.bytes(&range).ok_or(Error::NotFetched { start, end })
    }

    fn footer(&self) -> Result<ParquetMetaData> {
        if self.file_size < 12 {
            return Err(corrupt("file", format!("{} bytes are too few for one", self.file_size)));
        }
        let end = self.slice(self.file_size - 8..self.file_size, "footer")?;
        if end[4..] != MAGIC[..] {
            return Err(corrupt("file", "it does not end as a Parquet file does"));
        }
        let len = u64::from(u32::from_le_bytes([end[0], end[1], end[2], end[3]]));
        if len + 12 > self.file_size {
            return Err(corrupt("footer", format!("{len} bytes in a file of {}", self.file_size)));
        }
        let footer = self.slice(self.file_size - 8 - len..self.file_size - 8, "footer")?;
        Ok(ParquetMetaDataReader::decode_metadata(&footer)?)
    }

    fn has(&self, at: Section) -> bool {
        self.pieces.has(&at.place())
    }

    /// Reads the whole id filter.
    fn id_filter(&self, slices: Section, head: Section) -> Result<IdFilter> {
        let filter = IdFilter::open(self.section(head, "head of the id filter")?, head.offset)?;
        let mut whole = FetchedBytes::new();
        whole.insert(slices.offset, self.section(slices, "slices of the id filter")?);
        Ok(filter.with_slices(whole))
    }

    fn section(&self, at: Section, what: &'static str) -> Result<Bytes> {
        let end = at.offset.checked_add(at.length).ok_or_else(|| corrupt(what, "it has no end"))?;
        let bytes = self.slice(at.offset..end, what)?;
        if crc32fast::hash(&bytes) != at.crc {
            return Err(corrupt(what, "the checksum does not match"));
        }
        Ok(bytes)
    }

    fn with_page_index(&self, metadata: ParquetMetaData) -> Result<ParquetMetaData> {
        let mut decoder = ParquetMetaDataPushDecoder::try_new_with_metadata(self.file_size, metadata)?
            .with_page_index_policy(PageIndexPolicy::Optional);
        // The decoder asks for one range. A second round would be a fault of the decoder.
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
        Err(corrupt("page index", "it can't be read"))
    }
}

fn read_pages(metadata: &ParquetMetaData, tail_offset: u64) -> Result<(ColumnPages, Vec<Group>)> {
    let (mut pages, mut groups, mut first_row) = (ColumnPages::default(), vec![], 0u32);
    if metadata.file_metadata().schema_descr().num_columns() < Column::ALL.len() {
        return Err(corrupt("footer", "other columns than a block has"));
    }
    for (i, group) in metadata.row_groups().iter().enumerate() {
        let offset_index = metadata.offset_index().and_then(|o| o.get(i));
        let locations = |c: Column| offset_index.and_then(|o| o.get(c as usize)).map(|o| o.page_locations());
        let rows = u32::try_from(group.num_rows()).ok().filter(|r| first_row.checked_add(*r).is_some());
        let rows = rows.ok_or_else(|| corrupt("footer", "more rows than a block can hold"))?;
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
            let found = locations(column).ok_or_else(|| corrupt("page index", "a column has none"))?;
            for l in found {
                let size = u32::try_from(l.compressed_page_size).unwrap_or(0);
                let end = u64::try_from(l.offset).ok().and_then(|o| o.checked_add(u64::from(size)));
                let row = u32::try_from(l.first_row_index).ok().filter(|r| *r < rows);
                match (end, row) {
                    (Some(end), Some(row)) if size > 0 && end <= tail_offset => {
                        target.offsets.push(l.offset as u64);
                        target.sizes.push(size);
                        target.rows.push(first_row + row);
                    }
                    _ => return Err(corrupt("page index", "a page lies outside of the file")),
                }
            }
        }
        let index = metadata.column_index().and_then(|c| c.get(i)).and_then(|c| c.first());
        let Some(ColumnIndexMetaData::INT64(index)) = index else {
            return Err(corrupt("page index", "no bounds of timestamps"));
        };
        let bounds = index.min_values().iter().zip(index.max_values()).map(|(a, b)| (*a, *b));
        p.micros.extend(bounds);
        groups.push(Group { first_row, nanos_dictionary: nanos_dictionary(group, &locations, tail_offset)? });
        first_row += rows;
    }
    seal(&mut pages, first_row)?;
    Ok((pages, groups))
}

fn page_table_crc(pages: &ColumnPages, groups: &[Group]) -> u32 {
    let mut crc = PageTableCrc::default();
    // In the order of `READ_COLUMNS`.
    for p in [&pages.timestamp, &pages.nanos, &pages.line, &pages.metadata_key, &pages.metadata_value] {
        let places = p.offsets.iter().zip(&p.sizes).zip(&p.rows);
        places.for_each(|((offset, size), row)| crc.page(*offset, *size, *row));
    }
    pages.micros.iter().for_each(|(min, max)| crc.numbers(&[*min as u64, *max as u64]));
    groups.iter().for_each(|g| crc.numbers(&[g.nanos_dictionary.start]));
    crc.finish()
}

/// Checks the codec of a column. Blocks use one codec. A file that another tool has rewritten has no sections, and is
/// refused before.
fn check_codec(column: Column, found: Option<Compression>) -> Result<()> {
    let expected = match found {
        Some(Compression::ZSTD(_)) => column.is_compressed(),
        Some(Compression::UNCOMPRESSED) => !column.is_compressed(),
        _ => false,
    };
    if expected { Ok(()) } else { Err(corrupt("footer", format!("codec {found:?} of column {column:?}"))) }
}

fn nanos_dictionary<'a>(
    group: &parquet::file::metadata::RowGroupMetaData,
    locations: &impl Fn(Column) -> Option<&'a Vec<parquet::file::page_index::offset_index::PageLocation>>,
    tail_offset: u64,
) -> Result<Range<u64>> {
    let start = group.columns().get(Column::Nanos as usize).and_then(|c| c.dictionary_page_offset());
    let end = locations(Column::Nanos).and_then(|l| l.first()).map(|l| l.offset);
    match (start.and_then(|s| u64::try_from(s).ok()), end.and_then(|e| u64::try_from(e).ok())) {
        (Some(start), Some(end)) if start < end && end <= tail_offset && end - start < 1 << 20 => {
            Ok(start..end)
        }
        other => Err(corrupt("footer", format!("the dictionary of nanos lies at {other:?}"))),
    }
}

/// Adds the ends, and checks that rows ascend and that columns that are read together have the same page borders.
fn seal(pages: &mut ColumnPages, rows: u32) -> Result<()> {
    let p = pages;
    let all = [&mut p.timestamp, &mut p.nanos, &mut p.line, &mut p.metadata_key, &mut p.metadata_value];
    for column in all {
        column.rows.push(rows);
        let begins = rows == 0 || column.rows[0] == 0;
        if !begins || !column.rows.is_sorted_by(|a, b| a < b) {
            return Err(corrupt("page index", "pages do not follow each other"));
        }
    }
    if p.timestamp.rows != p.nanos.rows || p.metadata_key.rows != p.metadata_value.rows {
        return Err(corrupt("page index", "two columns that belong together are cut differently"));
    }
    if p.micros.len() != p.timestamp.len() {
        return Err(corrupt("page index", "pages without bounds"));
    }
    Ok(())
}
