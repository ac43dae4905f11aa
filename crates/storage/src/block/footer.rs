//! Writes the Parquet page index and footer.
//!
//! Numeric field IDs and enum values are those of `parquet.thrift` in the Parquet format specification.
//!
//! Every block has the same *fixed columns*. They are followed by *value columns*: metadata slots and parsed
//! fields. The footer also locates the *sections*, which are the indexes that Skald adds to the file.
//! One of them, the *column directory*, is Skald's own list of the value columns.

use super::format::{
    Column, Encoding, KEY_PAGES, KEY_SECTIONS, KEY_VERSION, MAGIC, PageIndexCrc, PhysicalType, READ_COLUMNS,
    VERSION,
};
use super::sections::SectionDirectory;
use super::thrift::{ElementType, ListWriter, Writer};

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

/// Footer and page index metadata of a column chunk.
#[derive(Clone, Debug)]
pub(crate) struct ColumnChunkMeta {
    pub(crate) column: Column,
    pub(crate) num_values: u64,
    pub(crate) uncompressed_size: u64,
    pub(crate) compressed_size: u64,
    pub(crate) dictionary_offset: Option<u64>,
    pub(crate) pages: Vec<PageLocation>,
    /// Statistics of the chunk and of each page. Omitted for columns that are not useful for pruning.
    pub(crate) bounds: Option<(Bounds, Vec<Bounds>)>,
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
    fn end(&self) -> u64 {
        self.dictionary_offset.unwrap_or(self.data_page_offset) + self.compressed_size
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
    let mut locations = Vec::new();
    let chunks = || groups.iter().flat_map(|g| &g.chunks);
    for chunk in chunks() {
        let start = out.len();
        if let Some((_, pages)) = &chunk.bounds {
            write_column_index(out, pages);
        }
        let column_index = index_location(position, start, out.len());
        locations.push(PageIndexLocation { column_index, offset_index: (0, 0) });
    }
    for (chunk, location) in chunks().zip(&mut locations) {
        let start = out.len();
        write_offset_index(out, &chunk.pages);
        location.offset_index = index_location(position, start, out.len());
    }
    let mut value_locations = Vec::with_capacity(groups.len());
    for group in 0..groups.len() {
        let locations = values.iter().map(|column| {
            let start = out.len();
            let chunk = &column.chunks[group];
            let size = (chunk.end() - chunk.data_page_offset) as u32;
            write_offset_index(out, &[PageLocation { offset: chunk.data_page_offset, size, first_row: 0 }]);
            index_location(position, start, out.len())
        });
        value_locations.push(locations.collect());
    }
    let start = out.len();
    let values = ValueColumnSet { columns: values, offset_indexes: value_locations };
    write_file_metadata(out, groups, &locations, &values, sections);
    out.extend_from_slice(&((out.len() - start) as u32).to_le_bytes());
    out.extend_from_slice(MAGIC);
}

/// The value columns, with the offset and length of each offset index, by row group.
struct ValueColumnSet<'a> {
    columns: &'a [ValueColumn],
    offset_indexes: Vec<Vec<(i64, i32)>>,
}

/// Offset and length of a column chunk's column index and offset index.
struct PageIndexLocation {
    column_index: (i64, i32),
    offset_index: (i64, i32),
}

fn index_location(position: u64, start: usize, end: usize) -> (i64, i32) {
    ((position + start as u64) as i64, (end - start) as i32)
}

/// Writes a `ColumnIndex`: 1 `null_pages`, 2 `min_values`, 3 `max_values`, 4 `boundary_order`.
fn write_column_index(out: &mut Vec<u8>, pages: &[Bounds]) {
    Writer::write(out, |w| {
        w.list(1, ElementType::Bool, pages.iter(), |i, _| i.bool(false));
        w.list(2, ElementType::Binary, pages.iter(), |i, p| i.binary(&p.min));
        w.list(3, ElementType::Binary, pages.iter(), |i, p| i.binary(&p.max));
        // `boundary_order` is `UNORDERED`, because values are only sorted within a stream.
        w.i32(4, 0);
    });
}

/// Writes an `OffsetIndex`, which is a list of `PageLocation`s.
fn write_offset_index(out: &mut Vec<u8>, pages: &[PageLocation]) {
    Writer::write(out, |w| {
        w.list(1, ElementType::Struct, pages.iter(), |i, p| {
            i.structure(|w| {
                w.i64(1, p.offset as i64);
                w.i32(2, p.size as i32);
                w.i64(3, p.first_row as i64);
            });
        });
    });
}

/// Writes the `FileMetaData`: 1 `version`, 2 `schema`, 3 `num_rows`, 4 `row_groups`, 5 `key_value_metadata`,
/// 6 `created_by`, 7 `column_orders`.
fn write_file_metadata(
    out: &mut Vec<u8>,
    groups: &[RowGroupMeta],
    locations: &[PageIndexLocation],
    values: &ValueColumnSet<'_>,
    sections: &SectionDirectory,
) {
    let columns = values.columns.len();
    let pairs = [
        (KEY_VERSION, VERSION.to_string()),
        (KEY_PAGES, page_index_crc(groups).to_string()),
        (KEY_SECTIONS, sections.to_string()),
    ];
    let mut locations = locations.iter();
    Writer::write(out, |w| {
        w.i32(1, 2);
        w.list(2, ElementType::Struct, 0..SCHEMA.len() + columns, |i, n| match n {
            0 => write_schema_element(i, "schema", &group("schema", None, 6 + columns as i32)),
            _ if n < SCHEMA.len() => write_schema_element(i, SCHEMA[n].name, &SCHEMA[n]),
            _ => write_schema_element(i, &values.columns[n - SCHEMA.len()].name, &VALUE),
        });
        w.i64(3, groups.iter().map(|g| g.num_rows as i64).sum());
        w.list(4, ElementType::Struct, groups.iter().enumerate(), |i, (ordinal, g)| {
            i.structure(|w| write_row_group(w, ordinal, g, &mut locations, values));
        });
        w.list(5, ElementType::Struct, pairs.iter(), |i, (key, value)| {
            i.structure(|w| {
                w.binary(1, key.as_bytes());
                w.binary(2, value.as_bytes());
            });
        });
        w.binary(6, CREATED_BY.as_bytes());
        let column_order = |i: &mut ListWriter<'_>, _| i.structure(|w| w.structure(1, |_| {}));
        w.list(7, ElementType::Struct, 0..Column::ALL.len() + columns, column_order);
    });
}

/// Computes a checksum of the page locations and timestamp bounds that queries rely on, because Parquet has
/// no checksum for its page index. The reader computes it from the same values in the same order.
fn page_index_crc(groups: &[RowGroupMeta]) -> u32 {
    let mut crc = PageIndexCrc::default();
    let chunks = |column: Column| groups.iter().map(move |g| &g.chunks[column as usize]);
    for column in READ_COLUMNS {
        let mut group_first_row = 0;
        for (chunk, group) in chunks(column).zip(groups) {
            let pages = chunk.pages.iter();
            pages.for_each(|p| crc.add_page(p.offset, p.size, (group_first_row + p.first_row) as u32));
            group_first_row += group.num_rows;
        }
    }
    let read_u64 = |b: &[u8]| u64::from_le_bytes(b.try_into().unwrap_or_default());
    for bounds in chunks(Column::Timestamp).filter_map(|c| c.bounds.as_ref()) {
        bounds.1.iter().for_each(|b| crc.add_values(&[read_u64(&b.min), read_u64(&b.max)]));
    }
    for start in chunks(Column::Nanos).filter_map(|c| c.dictionary_offset) {
        crc.add_values(&[start]);
    }
    crc.finish()
}

/// Writes a `RowGroup`: 1 `columns`, 2 `total_byte_size`, 3 `num_rows`, 5 `file_offset`, 6
/// `total_compressed_size`, 7 `ordinal`. Each `ColumnChunk` has 2 the deprecated `file_offset`, 3
/// `meta_data`, and the offset and length of its offset index (4, 5) and column index (6, 7).
fn write_row_group<'a>(
    w: &mut Writer<'_>,
    ordinal: usize,
    group: &RowGroupMeta,
    locations: &mut impl Iterator<Item = &'a PageIndexLocation>,
    values: &ValueColumnSet<'_>,
) {
    let value_chunks = values.columns.iter().map(|column| &column.chunks[ordinal]);
    let sizes = group.chunks.iter().map(|c| (c.uncompressed_size, c.compressed_size));
    let sizes = sizes.chain(value_chunks.map(|c| (c.uncompressed_size, c.compressed_size)));
    let (uncompressed, compressed) = sizes.fold((0, 0), |sum, size| (sum.0 + size.0, sum.1 + size.1));
    let first = group.chunks.iter().map(first_offset).min().unwrap_or(0);
    let columns = group.chunks.len();
    w.list(1, ElementType::Struct, 0..columns + values.columns.len(), |i, index| {
        let Some(chunk) = group.chunks.get(index) else {
            let column = &values.columns[index - columns];
            let location = values.offset_indexes[ordinal][index - columns];
            return i.structure(|w| {
                write_value_chunk(w, &column.name, &column.chunks[ordinal], group.num_rows, location)
            });
        };
        let location = locations.next();
        i.structure(|w| {
            w.i64(2, 0);
            w.structure(3, |w| write_column_metadata(w, chunk));
            if let Some(p) = location {
                w.i64(4, p.offset_index.0);
                w.i32(5, p.offset_index.1);
                if p.column_index.1 > 0 {
                    w.i64(6, p.column_index.0);
                    w.i32(7, p.column_index.1);
                }
            }
        });
    });
    w.i64(2, uncompressed as i64);
    w.i64(3, group.num_rows as i64);
    w.i64(5, first as i64);
    w.i64(6, compressed as i64);
    w.i16(7, ordinal as i16);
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
    fn write(&self, w: &mut Writer<'_>) {
        w.i32(1, self.physical_type as i32);
        w.list(2, ElementType::I32, self.encodings.iter(), |i, e| i.i32(*e as i32));
        w.list(3, ElementType::Binary, self.path.iter(), |i, p| i.binary(p.as_bytes()));
        w.i32(4, self.codec);
        w.i64(5, self.num_values as i64);
        w.i64(6, self.uncompressed_size as i64);
        w.i64(7, self.compressed_size as i64);
        w.i64(9, self.data_page_offset as i64);
        if let Some(offset) = self.dictionary_offset {
            w.i64(11, offset as i64);
        }
    }
}

/// Writes a value column's `ColumnChunk` struct. `location` is the offset and length of its offset index.
fn write_value_chunk(w: &mut Writer<'_>, name: &str, chunk: &ValueChunk, rows: u64, location: (i64, i32)) {
    let encodings: &[Encoding] = match chunk.dictionary_offset {
        Some(_) => &[Encoding::Plain, Encoding::RleDictionary, Encoding::Rle],
        None => &[Encoding::Plain, Encoding::Rle],
    };
    w.i64(2, 0);
    w.structure(3, |w| {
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
        metadata.write(w);
        // `statistics.null_count`
        w.structure(12, |w| w.i64(3, (rows - chunk.non_null_count) as i64));
    });
    w.i64(4, location.0);
    w.i32(5, location.1);
}

fn first_offset(chunk: &ColumnChunkMeta) -> u64 {
    chunk.dictionary_offset.unwrap_or_else(|| chunk.pages.first().map_or(0, |p| p.offset))
}

fn write_column_metadata(w: &mut Writer<'_>, chunk: &ColumnChunkMeta) {
    let c = chunk.column;
    let mut encodings = match c {
        Column::Timestamp => vec![Encoding::DeltaBinaryPacked],
        _ if c.has_dictionary() => vec![Encoding::Plain, Encoding::RleDictionary],
        _ => vec![Encoding::DeltaLengthByteArray],
    };
    encodings.push(Encoding::Rle);
    let metadata = ColumnMetaData {
        physical_type: c.physical_type(),
        encodings: &encodings,
        path: c.path(),
        codec: if c.is_compressed(VERSION) { CODEC_ZSTD } else { CODEC_UNCOMPRESSED },
        num_values: chunk.num_values,
        uncompressed_size: chunk.uncompressed_size,
        compressed_size: chunk.compressed_size,
        data_page_offset: chunk.pages.first().map_or(0, |p| p.offset),
        dictionary_offset: chunk.dictionary_offset,
    };
    metadata.write(w);
    // `statistics`: the null count, the maximum, the minimum, and whether each is exact.
    if let Some((bounds, _)) = &chunk.bounds {
        w.structure(12, |w| {
            w.i64(3, 0);
            w.binary(5, &bounds.max);
            w.binary(6, &bounds.min);
            w.bool(7, bounds.is_exact);
            w.bool(8, bounds.is_exact);
        });
    }
}

/// An element of the flattened schema.
struct SchemaElement {
    name: &'static str,
    /// Physical type of a leaf: 1 is `INT32`, 2 `INT64`, 6 `BYTE_ARRAY`.
    physical_type: Option<i32>,
    /// 0 is `REQUIRED`, 1 `OPTIONAL`, 2 `REPEATED`. `None` for the root.
    repetition: Option<i32>,
    num_children: Option<i32>,
    /// The deprecated `ConvertedType`, written alongside `LogicalType` for older readers. 0 is `UTF8`, 1
    /// `MAP`, 10 `TIMESTAMP_MICROS`.
    converted_type: Option<i32>,
    logical_type: Option<LogicalType>,
}

#[derive(Clone, Copy)]
enum LogicalType {
    String,
    Map,
    TimestampMicros,
}

const fn leaf(name: &'static str, physical_type: i32) -> SchemaElement {
    SchemaElement {
        name,
        physical_type: Some(physical_type),
        repetition: Some(0),
        num_children: None,
        converted_type: None,
        logical_type: None,
    }
}

const fn string(name: &'static str) -> SchemaElement {
    SchemaElement { converted_type: Some(0), logical_type: Some(LogicalType::String), ..leaf(name, 6) }
}

const fn group(name: &'static str, repetition: Option<i32>, num_children: i32) -> SchemaElement {
    SchemaElement { physical_type: None, repetition, num_children: Some(num_children), ..leaf(name, 0) }
}

/// Template for a value column: an optional string.
const VALUE: SchemaElement = SchemaElement { repetition: Some(1), ..string("column") };

/// The columns that every block has. Value columns follow them.
const SCHEMA: [SchemaElement; 10] = [
    group("schema", None, 6),
    SchemaElement {
        converted_type: Some(10),
        logical_type: Some(LogicalType::TimestampMicros),
        ..leaf("timestamp", 2)
    },
    leaf("nanos", 1),
    leaf("stream_id", 2),
    string("labels"),
    string("line"),
    SchemaElement {
        converted_type: Some(1),
        logical_type: Some(LogicalType::Map),
        ..group("metadata", Some(0), 1)
    },
    group("key_value", Some(2), 2),
    string("key"),
    string("value"),
];

fn write_schema_element(items: &mut ListWriter<'_>, name: &str, e: &SchemaElement) {
    items.structure(|w| {
        if let Some(v) = e.physical_type {
            w.i32(1, v);
        }
        if let Some(v) = e.repetition {
            w.i32(3, v);
        }
        w.binary(4, name.as_bytes());
        if let Some(v) = e.num_children {
            w.i32(5, v);
        }
        if let Some(v) = e.converted_type {
            w.i32(6, v);
        }
        match e.logical_type {
            Some(LogicalType::String) => w.structure(10, |w| w.structure(1, |_| {})),
            Some(LogicalType::Map) => w.structure(10, |w| w.structure(2, |_| {})),
            // `TIMESTAMP` with `isAdjustedToUTC` and the unit `MICROS`.
            Some(LogicalType::TimestampMicros) => w.structure(10, |w| {
                w.structure(8, |w| {
                    w.bool(1, true);
                    w.structure(2, |w| w.structure(2, |_| {}));
                });
            }),
            None => {}
        }
    });
}
