//! The block file format: layout, columns, sections and footer keys.
//!
//! ```text
//! "PAR1"
//! row group 0: column chunks in schema order,       rows sorted by labels, stream ID, timestamp
//!              then field columns                   if field extraction is enabled and lines have fields
//! row group 1 …
//! push list                                         if one of several replicas wrote the block
//! all-null pages                                    for row groups without one of the schema's field columns
//! ID filter slices, ID filter header
//! count index                                       in compacted blocks
//! stream index                                      ← tail_offset
//! word index
//! metadata sizes, metadata sets                     if any row has structured metadata
//! minute index                                      unless rows are too sparse
//! field index                                       if lines have fields
//! column index, offset index, footer, footer length, "PAR1"
//! ```
//!
//! The *tail* extends from `tail_offset` to the end of the file. Opening a block reads it in one request.
//!
//! Plain Parquet readers see six fixed columns and one column for each of the most frequent fields. Skald
//! locates its own *sections* through the footer's key-value metadata (the `KEY_*` constants). A section's
//! location is `offset:length:crc32` in decimal. Pages carry the standard Parquet CRC.
//!
//! # Compatibility
//! All later builds can read version 1. A new section gets a new key, which older builds ignore.

use super::error::{Error, Result, corrupt};

/// The format version that this build writes.
pub const VERSION: u32 = 1;

/// Footer key for the format version.
pub const KEY_VERSION: &str = "skald.version";
/// Footer key for the location of the stream index.
pub const KEY_STREAMS: &str = "skald.streams";
/// Footer key for the location of the ID filter slices.
pub const KEY_ID_SLICES: &str = "skald.id_slices";
/// Footer key for the location of the ID filter header, which follows the slices.
pub const KEY_ID_HEAD: &str = "skald.id_head";
/// Legacy footer key for the location of an ID filter that is stored as a single section.
pub const KEY_LEGACY_ID_FILTER: &str = "skald.ids";
/// Legacy footer key for the location of an ID filter that consists of per-page Bloom filters.
pub const KEY_LEGACY_BLOOM_FILTER: &str = "skald.filter";
/// Footer key for the location of the word index.
pub const KEY_WORDS: &str = "skald.words";
/// Footer key for the location of the per-stream structured metadata sizes.
pub const KEY_METADATA_SIZES: &str = "skald.metadata";
/// Footer key for the location of the metadata sets.
pub const KEY_METADATA_SETS: &str = "skald.metadata_sets";
/// Legacy footer key for the metadata sets. Builds that look for it cannot read 4-bit set IDs.
pub const KEY_LEGACY_METADATA_SETS: &str = "skald.sets";
/// Footer key for the location of the minute index.
pub const KEY_MINUTES: &str = "skald.minutes";
/// Footer key for the location of the field index.
pub const KEY_FIELDS: &str = "skald.field_index";
/// Legacy footer key for the field index. Builds that look for it cannot read 4-bit dictionary indices.
pub const KEY_LEGACY_FIELDS: &str = "skald.fields";
/// Footer key for the location of the count index.
pub const KEY_COUNTS: &str = "skald.counts";
/// Footer key for the location of the push list.
pub const KEY_PUSHES: &str = "skald.pushes";

/// Footer key for the CRC-32 of the page locations and timestamp bounds. See `PageIndexCrc`.
pub const KEY_PAGES: &str = "skald.pages";

/// The magic bytes at the start and end of a Parquet file.
pub(crate) const MAGIC: &[u8; 4] = b"PAR1";

/// Maximum number of rows in a block. Row indices are `u32`.
pub(crate) const MAX_BLOCK_ROWS: u64 = u32::MAX as u64;
/// Maximum combined size of a row's line and structured metadata.
pub(crate) const MAX_ROW_BYTES: usize = 1 << 30;

/// The fixed leaf columns, in schema order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Column {
    /// Microseconds since the Unix epoch, rounded down.
    Timestamp,
    /// Nanoseconds within the microsecond, 0 to 999.
    Nanos,
    /// The stream ID, reinterpreted as `i64`.
    StreamId,
    /// The stream's labels as a JSON object.
    Labels,
    /// The log line.
    Line,
    /// Keys of the structured metadata map.
    MetadataKey,
    /// Values of the structured metadata map.
    MetadataValue,
}

impl Column {
    pub(crate) const ALL: [Column; 7] = [
        Column::Timestamp,
        Column::Nanos,
        Column::StreamId,
        Column::Labels,
        Column::Line,
        Column::MetadataKey,
        Column::MetadataValue,
    ];

    /// Returns the column's `path_in_schema`.
    pub(crate) fn path(self) -> &'static [&'static str] {
        match self {
            Column::Timestamp => &["timestamp"],
            Column::Nanos => &["nanos"],
            Column::StreamId => &["stream_id"],
            Column::Labels => &["labels"],
            Column::Line => &["line"],
            Column::MetadataKey => &["metadata", "key_value", "key"],
            Column::MetadataValue => &["metadata", "key_value", "value"],
        }
    }

    pub(crate) fn physical_type(self) -> PhysicalType {
        match self {
            Column::Timestamp | Column::StreamId => PhysicalType::Int64,
            Column::Nanos => PhysicalType::Int32,
            _ => PhysicalType::ByteArray,
        }
    }

    /// Returns `true` if the column's pages are compressed. Bit-packed integers do not compress further.
    pub(crate) fn is_compressed(self) -> bool {
        self.physical_type() == PhysicalType::ByteArray
    }

    /// Returns `true` if the column is dictionary-encoded.
    pub(crate) fn has_dictionary(self) -> bool {
        matches!(self, Column::Nanos | Column::StreamId | Column::Labels)
    }
}

/// Parquet physical types. Discriminants are the values in `parquet.thrift`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PhysicalType {
    Int32 = 1,
    Int64 = 2,
    ByteArray = 6,
}

/// The Parquet encodings that blocks use. Discriminants are the values in `parquet.thrift`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Plain = 0,
    Rle = 3,
    DeltaBinaryPacked = 5,
    DeltaLengthByteArray = 6,
    RleDictionary = 8,
}

/// Location and checksum of a section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Section {
    pub(crate) offset: u64,
    pub(crate) length: u64,
    pub(crate) crc: u32,
}

impl Section {
    /// Describes `bytes` written at file offset `offset`.
    pub(crate) fn new(bytes: &[u8], offset: u64) -> Self {
        Self { offset, length: bytes.len() as u64, crc: crc32fast::hash(bytes) }
    }

    pub(crate) fn byte_range(self) -> std::ops::Range<u64> {
        self.offset..self.offset.saturating_add(self.length)
    }

    /// Formats the section as `offset:length:crc32`.
    pub(crate) fn to_footer_value(self) -> String {
        format!("{}:{}:{}", self.offset, self.length, self.crc)
    }

    /// Parses the output of [`Section::to_footer_value`].
    pub(crate) fn parse(value: &str) -> Result<Self> {
        let mut parts = value.split(':').map(str::parse::<u64>);
        let mut next = || {
            parts
                .next()
                .and_then(|p| p.ok())
                .ok_or_else(|| corrupt("footer", format!("invalid section location {value:?}")))
        };
        let (offset, length, crc) = (next()?, next()?, next()?);
        let crc = u32::try_from(crc).map_err(|_| corrupt("footer", "section checksum exceeds 32 bits"))?;
        Ok(Self { offset, length, crc })
    }
}

/// The columns that queries read.
pub(crate) const READ_COLUMNS: [Column; 5] =
    [Column::Timestamp, Column::Nanos, Column::Line, Column::MetadataKey, Column::MetadataValue];

/// Checksum of the values that readers take from the page index and footer, which Parquet leaves unchecked.
///
/// It covers, in order: the offset, size and first row of each page of [`READ_COLUMNS`], the bounds of the
/// timestamp pages, and the offsets of the `nanos` dictionary pages.
#[derive(Default)]
pub(crate) struct PageIndexCrc(crc32fast::Hasher);

impl PageIndexCrc {
    pub(crate) fn add_page(&mut self, offset: u64, size: u32, first_row: u32) {
        self.add_values(&[offset, u64::from(size), u64::from(first_row)]);
    }

    pub(crate) fn add_values(&mut self, values: &[u64]) {
        values.iter().for_each(|v| self.0.update(&v.to_le_bytes()));
    }

    pub(crate) fn finish(self) -> u32 {
        self.0.finalize()
    }
}

/// Parses the format version and rejects unsupported ones.
pub(crate) fn check_version(value: &str) -> Result<u32> {
    let found = value.parse().map_err(|_| corrupt("footer", format!("invalid format version {value:?}")))?;
    if found == 0 || found > VERSION {
        return Err(Error::UnsupportedVersion { found, supported: VERSION });
    }
    Ok(found)
}
