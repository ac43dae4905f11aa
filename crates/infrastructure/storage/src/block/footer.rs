//! Writes the Parquet page index and footer.
//!
//! ```text
//! column indexes (min and max per page) · offset indexes (page locations) · FileMetaData · u32 length · magic
//! ```
//!
//! Field IDs and enum values are those of `parquet.thrift` in the Parquet format specification.
//!
//! The [fixed columns](super::writer) are followed by the [value columns](super::columns). The footer also
//! locates the sections, including the column directory.

mod field_ids;

use std::ops::Range;

use self::field_ids::{
    column_chunk, column_index, column_metadata, column_order, file_metadata, key_value, logical_type,
    offset_index, page_location, row_group, schema_element, statistics, time_unit, timestamp_type,
};
use super::format::{
    Column, Encoding, KEY_PAGES, KEY_SECTIONS, KEY_VERSION, MAGIC, PageIndexCrc, PhysicalType, READ_COLUMNS,
    VERSION,
};
use super::sections::SectionDirectory;
use super::thrift::Writer;

const PARQUET_VERSION: i32 = 2;
const BOUNDARY_UNORDERED: i32 = 0;
const CODEC_UNCOMPRESSED: i32 = 0;
const CODEC_ZSTD: i32 = 6;
const CREATED_BY: &str = concat!("skald version ", env!("CARGO_PKG_VERSION"));

/// An entry of the offset index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageLocation {
    /// File offset. While the row group is buffered, it is relative to the column's first data page.
    pub(crate) offset: u64,
    /// Compressed size in bytes, including the page header.
    pub(crate) size: u32,
    /// Index of the first row within the row group.
    pub(crate) first_row: u64,
}

/// Min and max statistics of a page or column chunk, `PLAIN`-encoded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bounds {
    pub(crate) min: Vec<u8>,
    pub(crate) max: Vec<u8>,
    /// `false` if the bounds were truncated and are not actual values.
    pub(crate) is_exact: bool,
}

impl Bounds {
    /// Returns the minimum of an `INT64` column.
    pub(crate) fn min_i64(&self) -> i64 {
        i64::from_le_bytes(self.min[..].try_into().unwrap_or_default())
    }

    /// Returns the maximum of an `INT64` column.
    pub(crate) fn max_i64(&self) -> i64 {
        i64::from_le_bytes(self.max[..].try_into().unwrap_or_default())
    }
}

/// Footer and page index metadata of a column chunk.
#[derive(Clone, Debug)]
pub(crate) struct ColumnChunkMeta {
    pub(crate) column: Column,
    pub(crate) num_values: u64,
    pub(crate) uncompressed_size: u64,
    pub(crate) compressed_size: u64,
    pub(crate) dictionary_offset: Option<u64>,
    pub(crate) pages: Vec<PageLocation>,
    /// Omitted for columns that are not useful for pruning.
    pub(crate) bounds: Option<ChunkBounds>,
}

/// The statistics of a column chunk and of each of its pages.
#[derive(Clone, Debug)]
pub(crate) struct ChunkBounds {
    pub(crate) chunk: Bounds,
    pub(crate) pages: Vec<Bounds>,
}

/// Footer and page index metadata of a row group.
#[derive(Clone, Debug)]
pub(crate) struct RowGroupMeta {
    pub(crate) num_rows: u64,
    pub(crate) chunks: Vec<ColumnChunkMeta>,
}

impl RowGroupMeta {
    /// Returns the file offset of its `line` chunk. The column directory stores offsets relative to it.
    pub(crate) fn line_offset(&self) -> u64 {
        self.chunks.get(Column::Line as usize).map_or(0, first_offset)
    }
}

/// Footer metadata of a value column. Only other engines read it; Skald uses the column directory.
#[derive(Clone, Debug)]
pub(crate) struct ValueColumn {
    pub(crate) name: String,
    /// One chunk per row group.
    pub(crate) chunks: Vec<ValueChunk>,
}

/// Metadata of a value column's chunk, which has a single data page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ValueChunk {
    /// `None` if all values are null.
    pub(crate) dictionary_offset: Option<u64>,
    pub(crate) data_page_offset: u64,
    /// Size of the dictionary page and the data page together.
    pub(crate) compressed_size: u64,
    pub(crate) uncompressed_size: u64,
    pub(crate) non_null_count: u64,
}

impl ValueChunk {
    fn data_page(&self) -> PageLocation {
        let end = self.dictionary_offset.unwrap_or(self.data_page_offset) + self.compressed_size;
        PageLocation {
            offset: self.data_page_offset,
            size: (end - self.data_page_offset) as u32,
            first_row: 0,
        }
    }
}

/// Appends the column indexes, offset indexes, footer, footer length and magic to `out`. `position` is the
/// file offset of `out[0]`.
pub(crate) fn write(
    out: &mut Vec<u8>,
    position: u64,
    groups: &[RowGroupMeta],
    values: &[ValueColumn],
    sections: &SectionDirectory,
) {
    let locations = write_page_indexes(out, position, groups);
    let offset_indexes = write_value_offset_indexes(out, position, groups.len(), values);
    let values = ValueColumnSet { columns: values, offset_indexes };

    let start = out.len();
    write_file_metadata(out, groups, &locations, &values, sections);
    out.extend_from_slice(&((out.len() - start) as u32).to_le_bytes());
    out.extend_from_slice(MAGIC);
}

/// The value columns, with the location of each offset index, by row group.
struct ValueColumnSet<'a> {
    columns: &'a [ValueColumn],
    offset_indexes: Vec<Vec<IndexLocation>>,
}

/// The locations of the two indexes of a column chunk.
struct PageIndexLocation {
    /// Empty if the chunk has no statistics.
    column_index: IndexLocation,
    offset_index: IndexLocation,
}

/// The byte range of a column index or an offset index in the file.
#[derive(Clone, Copy)]
struct IndexLocation {
    offset: i64,
    length: i32,
}

impl IndexLocation {
    /// Locates `range` of a buffer that starts at the file offset `position`.
    fn new(position: u64, range: Range<usize>) -> Self {
        Self { offset: (position + range.start as u64) as i64, length: range.len() as i32 }
    }
}

/// Appends all column indexes of the fixed columns, and then all their offset indexes.
fn write_page_indexes(out: &mut Vec<u8>, position: u64, groups: &[RowGroupMeta]) -> Vec<PageIndexLocation> {
    let chunks = groups.iter().flat_map(|group| &group.chunks);

    let mut column_indexes = Vec::new();
    for chunk in chunks.clone() {
        let start = out.len();
        if let Some(bounds) = &chunk.bounds {
            write_column_index(out, &bounds.pages);
        }
        column_indexes.push(IndexLocation::new(position, start..out.len()));
    }

    let mut locations = Vec::new();
    for (chunk, column_index) in chunks.zip(column_indexes) {
        let start = out.len();
        write_offset_index(out, &chunk.pages);
        let offset_index = IndexLocation::new(position, start..out.len());
        locations.push(PageIndexLocation { column_index, offset_index });
    }
    locations
}

/// Appends the offset indexes of the value columns. Returns their locations by row group.
fn write_value_offset_indexes(
    out: &mut Vec<u8>,
    position: u64,
    group_count: usize,
    columns: &[ValueColumn],
) -> Vec<Vec<IndexLocation>> {
    let mut groups = vec![Vec::new(); group_count];
    for (group, locations) in groups.iter_mut().enumerate() {
        for column in columns {
            let start = out.len();
            write_offset_index(out, &[column.chunks[group].data_page()]);
            locations.push(IndexLocation::new(position, start..out.len()));
        }
    }
    groups
}

/// Writes a `ColumnIndex`.
fn write_column_index(out: &mut Vec<u8>, pages: &[Bounds]) {
    Writer::write(out, |writer| {
        writer.false_list(column_index::NULL_PAGES, pages.len());
        writer.binary_list(column_index::MIN_VALUES, pages.iter().map(|page| &page.min[..]));
        writer.binary_list(column_index::MAX_VALUES, pages.iter().map(|page| &page.max[..]));
        // Values are only sorted within a stream.
        writer.i32(column_index::BOUNDARY_ORDER, BOUNDARY_UNORDERED);
    });
}

/// Writes an `OffsetIndex`, which is a list of `PageLocation`s.
fn write_offset_index(out: &mut Vec<u8>, pages: &[PageLocation]) {
    Writer::write(out, |writer| {
        writer.struct_list(offset_index::PAGE_LOCATIONS, pages.iter(), |writer, page| {
            writer.i64(page_location::OFFSET, page.offset as i64);
            writer.i32(page_location::COMPRESSED_PAGE_SIZE, page.size as i32);
            writer.i64(page_location::FIRST_ROW_INDEX, page.first_row as i64);
        });
    });
}

/// Writes the `FileMetaData`.
fn write_file_metadata(
    out: &mut Vec<u8>,
    groups: &[RowGroupMeta],
    locations: &[PageIndexLocation],
    values: &ValueColumnSet<'_>,
    sections: &SectionDirectory,
) {
    let pairs = [
        (KEY_VERSION, VERSION.to_string()),
        (KEY_PAGES, page_index_crc(groups).to_string()),
        (KEY_SECTIONS, sections.to_string()),
    ];
    let mut locations = locations.iter();

    Writer::write(out, |writer| {
        writer.i32(file_metadata::VERSION, PARQUET_VERSION);
        write_schema(writer, values.columns);
        writer.i64(file_metadata::NUM_ROWS, groups.iter().map(|group| group.num_rows as i64).sum());
        writer.struct_list(
            file_metadata::ROW_GROUPS,
            groups.iter().enumerate(),
            |writer, (ordinal, group)| {
                write_row_group(writer, ordinal, group, &mut locations, values);
            },
        );
        writer.struct_list(file_metadata::KEY_VALUE_METADATA, pairs.iter(), |writer, (key, value)| {
            writer.binary(key_value::KEY, key.as_bytes());
            writer.binary(key_value::VALUE, value.as_bytes());
        });
        writer.binary(file_metadata::CREATED_BY, CREATED_BY.as_bytes());

        // Each column has the order that its type defines.
        let columns = 0..Column::ALL.len() + values.columns.len();
        writer.struct_list(file_metadata::COLUMN_ORDERS, columns, |writer, _| {
            writer.structure(column_order::TYPE_ORDER, |_| {});
        });
    });
}

/// Computes a checksum of the page locations and timestamp bounds that queries rely on, because Parquet has
/// no checksum for its page index. The reader computes it from the same values in the same order.
fn page_index_crc(groups: &[RowGroupMeta]) -> u32 {
    let mut crc = PageIndexCrc::default();
    for column in READ_COLUMNS {
        let mut group_first_row = 0;
        for group in groups {
            for page in &group.chunks[column as usize].pages {
                crc.add_page(page.offset, page.size, (group_first_row + page.first_row) as u32);
            }
            group_first_row += group.num_rows;
        }
    }

    for group in groups {
        let Some(bounds) = &group.chunks[Column::Timestamp as usize].bounds else { continue };
        for page in &bounds.pages {
            crc.add_values(&[page.min_i64() as u64, page.max_i64() as u64]);
        }
    }

    for group in groups {
        if let Some(offset) = group.chunks[Column::Nanos as usize].dictionary_offset {
            crc.add_values(&[offset]);
        }
    }
    crc.finish()
}

/// Writes a `RowGroup`. `locations` covers the fixed column chunks of all row groups in order, and this call
/// consumes those of `group`.
fn write_row_group<'a>(
    writer: &mut Writer<'_>,
    ordinal: usize,
    group: &RowGroupMeta,
    locations: &mut impl Iterator<Item = &'a PageIndexLocation>,
    values: &ValueColumnSet<'_>,
) {
    let mut uncompressed: u64 = group.chunks.iter().map(|chunk| chunk.uncompressed_size).sum();
    let mut compressed: u64 = group.chunks.iter().map(|chunk| chunk.compressed_size).sum();
    for column in values.columns {
        uncompressed += column.chunks[ordinal].uncompressed_size;
        compressed += column.chunks[ordinal].compressed_size;
    }
    let first = group.chunks.iter().map(first_offset).min().unwrap_or(0);

    let fixed_count = group.chunks.len();
    writer.struct_list(row_group::COLUMNS, 0..fixed_count + values.columns.len(), |writer, index| {
        writer.i64(column_chunk::DEPRECATED_FILE_OFFSET, 0);
        if index < fixed_count {
            write_fixed_chunk(writer, &group.chunks[index], locations.next());
        } else {
            let column = &values.columns[index - fixed_count];
            let location = values.offset_indexes[ordinal][index - fixed_count];
            write_value_chunk(writer, &column.name, &column.chunks[ordinal], group.num_rows, location);
        }
    });

    writer.i64(row_group::TOTAL_BYTE_SIZE, uncompressed as i64);
    writer.i64(row_group::NUM_ROWS, group.num_rows as i64);
    writer.i64(row_group::FILE_OFFSET, first as i64);
    writer.i64(row_group::TOTAL_COMPRESSED_SIZE, compressed as i64);
    writer.i16(row_group::ORDINAL, ordinal as i16);
}

/// Writes the rest of a fixed column's `ColumnChunk`.
fn write_fixed_chunk(writer: &mut Writer<'_>, chunk: &ColumnChunkMeta, location: Option<&PageIndexLocation>) {
    writer.structure(column_chunk::META_DATA, |writer| write_column_metadata(writer, chunk));

    let Some(PageIndexLocation { column_index, offset_index }) = location else { return };
    writer.i64(column_chunk::OFFSET_INDEX_OFFSET, offset_index.offset);
    writer.i32(column_chunk::OFFSET_INDEX_LENGTH, offset_index.length);
    if column_index.length > 0 {
        writer.i64(column_chunk::COLUMN_INDEX_OFFSET, column_index.offset);
        writer.i32(column_chunk::COLUMN_INDEX_LENGTH, column_index.length);
    }
}

/// The fields of Parquet's `ColumnMetaData` that fixed columns and value columns share.
struct ColumnMetaData<'a> {
    physical_type: PhysicalType,
    encodings: &'a [Encoding],
    path: &'a [&'a str],
    codec: i32,
    num_values: u64,
    uncompressed_size: u64,
    compressed_size: u64,
    data_page_offset: u64,
    dictionary_offset: Option<u64>,
}

impl ColumnMetaData<'_> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.i32(column_metadata::TYPE, self.physical_type as i32);
        writer.i32_list(column_metadata::ENCODINGS, self.encodings.iter().map(|encoding| *encoding as i32));
        writer.binary_list(column_metadata::PATH_IN_SCHEMA, self.path.iter().map(|part| part.as_bytes()));
        writer.i32(column_metadata::CODEC, self.codec);
        writer.i64(column_metadata::NUM_VALUES, self.num_values as i64);
        writer.i64(column_metadata::TOTAL_UNCOMPRESSED_SIZE, self.uncompressed_size as i64);
        writer.i64(column_metadata::TOTAL_COMPRESSED_SIZE, self.compressed_size as i64);
        writer.i64(column_metadata::DATA_PAGE_OFFSET, self.data_page_offset as i64);
        if let Some(offset) = self.dictionary_offset {
            writer.i64(column_metadata::DICTIONARY_PAGE_OFFSET, offset as i64);
        }
    }
}

/// Writes the rest of a value column's `ColumnChunk`. `location` is the offset and length of its offset index.
fn write_value_chunk(
    writer: &mut Writer<'_>,
    name: &str,
    chunk: &ValueChunk,
    rows: u64,
    location: IndexLocation,
) {
    let encodings: &[Encoding] = match chunk.dictionary_offset {
        Some(_) => &[Encoding::Plain, Encoding::RleDictionary, Encoding::Rle],
        None => &[Encoding::Plain, Encoding::Rle],
    };

    writer.structure(column_chunk::META_DATA, |writer| {
        let metadata = ColumnMetaData {
            physical_type: PhysicalType::ByteArray,
            encodings,
            path: &[name],
            codec: CODEC_ZSTD,
            num_values: rows,
            uncompressed_size: chunk.uncompressed_size,
            compressed_size: chunk.compressed_size,
            data_page_offset: chunk.data_page_offset,
            dictionary_offset: chunk.dictionary_offset,
        };
        metadata.write(writer);
        writer.structure(column_metadata::STATISTICS, |writer| {
            writer.i64(statistics::NULL_COUNT, (rows - chunk.non_null_count) as i64);
        });
    });
    writer.i64(column_chunk::OFFSET_INDEX_OFFSET, location.offset);
    writer.i32(column_chunk::OFFSET_INDEX_LENGTH, location.length);
}

fn first_offset(chunk: &ColumnChunkMeta) -> u64 {
    chunk.dictionary_offset.unwrap_or_else(|| chunk.pages.first().map_or(0, |p| p.offset))
}

fn write_column_metadata(writer: &mut Writer<'_>, chunk: &ColumnChunkMeta) {
    let column = chunk.column;
    let mut encodings = match column {
        Column::Timestamp => vec![Encoding::DeltaBinaryPacked],
        _ if column.has_dictionary() => vec![Encoding::Plain, Encoding::RleDictionary],
        _ => vec![Encoding::DeltaLengthByteArray],
    };
    encodings.push(Encoding::Rle);

    let metadata = ColumnMetaData {
        physical_type: column.physical_type(),
        encodings: &encodings,
        path: column.path(),
        codec: if column.is_compressed() { CODEC_ZSTD } else { CODEC_UNCOMPRESSED },
        num_values: chunk.num_values,
        uncompressed_size: chunk.uncompressed_size,
        compressed_size: chunk.compressed_size,
        data_page_offset: chunk.pages.first().map_or(0, |p| p.offset),
        dictionary_offset: chunk.dictionary_offset,
    };
    metadata.write(writer);

    if let Some(ChunkBounds { chunk: bounds, .. }) = &chunk.bounds {
        writer.structure(column_metadata::STATISTICS, |writer| {
            writer.i64(statistics::NULL_COUNT, 0);
            writer.binary(statistics::MAX_VALUE, &bounds.max);
            writer.binary(statistics::MIN_VALUE, &bounds.min);
            writer.bool(statistics::IS_MAX_VALUE_EXACT, bounds.is_exact);
            writer.bool(statistics::IS_MIN_VALUE_EXACT, bounds.is_exact);
        });
    }
}

/// An element of the flattened schema.
struct SchemaElement<'a> {
    name: &'a str,
    /// `None` for a group.
    physical_type: Option<PhysicalType>,
    /// `None` for the root.
    repetition: Option<Repetition>,
    num_children: Option<i32>,
    logical_type: Option<LogicalType>,
}

#[derive(Clone, Copy)]
enum Repetition {
    Required = 0,
    Optional = 1,
    Repeated = 2,
}

#[derive(Clone, Copy)]
enum LogicalType {
    String,
    Map,
    TimestampMicros,
}

impl LogicalType {
    /// Returns the deprecated `ConvertedType`, which is written alongside for older readers.
    fn converted_type(self) -> i32 {
        match self {
            Self::String => 0,
            Self::Map => 1,
            Self::TimestampMicros => 10,
        }
    }
}

const fn leaf(name: &str, physical_type: PhysicalType) -> SchemaElement<'_> {
    SchemaElement {
        name,
        physical_type: Some(physical_type),
        repetition: Some(Repetition::Required),
        num_children: None,
        logical_type: None,
    }
}

const fn string(name: &str) -> SchemaElement<'_> {
    SchemaElement { logical_type: Some(LogicalType::String), ..leaf(name, PhysicalType::ByteArray) }
}

const fn group(name: &str, repetition: Option<Repetition>, num_children: i32) -> SchemaElement<'_> {
    SchemaElement {
        name,
        physical_type: None,
        repetition,
        num_children: Some(num_children),
        logical_type: None,
    }
}

const fn optional_string(name: &str) -> SchemaElement<'_> {
    SchemaElement { repetition: Some(Repetition::Optional), ..string(name) }
}

/// The columns that every block has, flattened depth-first. Value columns follow them.
const FIXED_SCHEMA: [SchemaElement<'static>; 9] = [
    SchemaElement {
        logical_type: Some(LogicalType::TimestampMicros),
        ..leaf("timestamp", PhysicalType::Int64)
    },
    leaf("nanos", PhysicalType::Int32),
    leaf("stream_id", PhysicalType::Int64),
    string("labels"),
    string("line"),
    SchemaElement {
        logical_type: Some(LogicalType::Map),
        ..group("metadata", Some(Repetition::Required), 1)
    },
    group("key_value", Some(Repetition::Repeated), 2),
    string("key"),
    string("value"),
];

/// The elements of [`FIXED_SCHEMA`] that are children of the root.
const FIXED_TOP_LEVEL_COLUMNS: i32 = 6;

/// Writes the `schema` field of the `FileMetaData`.
fn write_schema(writer: &mut Writer<'_>, values: &[ValueColumn]) {
    let root = group("schema", None, FIXED_TOP_LEVEL_COLUMNS + values.len() as i32);
    let mut elements = vec![root];
    elements.extend(FIXED_SCHEMA);
    elements.extend(values.iter().map(|column| optional_string(&column.name)));
    writer.struct_list(file_metadata::SCHEMA, elements.iter(), write_schema_element);
}

fn write_schema_element(writer: &mut Writer<'_>, element: &SchemaElement<'_>) {
    if let Some(physical_type) = element.physical_type {
        writer.i32(schema_element::TYPE, physical_type as i32);
    }
    if let Some(repetition) = element.repetition {
        writer.i32(schema_element::REPETITION_TYPE, repetition as i32);
    }
    writer.binary(schema_element::NAME, element.name.as_bytes());
    if let Some(num_children) = element.num_children {
        writer.i32(schema_element::NUM_CHILDREN, num_children);
    }
    if let Some(logical) = element.logical_type {
        writer.i32(schema_element::CONVERTED_TYPE, logical.converted_type());
        writer.structure(schema_element::LOGICAL_TYPE, |writer| write_logical_type(writer, logical));
    }
}

fn write_logical_type(writer: &mut Writer<'_>, logical: LogicalType) {
    match logical {
        LogicalType::String => writer.structure(logical_type::STRING, |_| {}),
        LogicalType::Map => writer.structure(logical_type::MAP, |_| {}),
        LogicalType::TimestampMicros => writer.structure(logical_type::TIMESTAMP, |writer| {
            writer.bool(timestamp_type::IS_ADJUSTED_TO_UTC, true);
            writer.structure(timestamp_type::UNIT, |unit| unit.structure(time_unit::MICROS, |_| {}));
        }),
    }
}
