//! The block file format: layout, columns, sections and footer keys.
//!
//! ```text
//! "PAR1"
//! row group 0: column chunks in schema order,       rows sorted by labels, stream ID, timestamp
//!              then value and derived columns
//! row group 1 …
//! push list                                         if one of several replicas wrote the block
//! constant chunks                                   the names of the metadata slots, and all-null chunks
//! line indexes
//! rollup, field rollups
//! stream index                                      ← tail_offset
//! metadata sizes                                    if any row has structured metadata
//! column directory, directory of the derived columns
//! column index, offset index, footer, footer length, "PAR1"
//! ```
//!
//! The *tail* extends from `tail_offset` to the end of the file. Opening a block reads it in one request.
//!
//! Plain Parquet readers see six fixed columns, the metadata slots, and one column for each of the most
//! frequent fields. The *sections* are the byte ranges that Skald adds to the file, such as indexes. Skald locates
//! them through the [`SectionDirectory`](super::SectionDirectory). Pages carry the standard Parquet CRC.

use super::error::{Error, Result, corrupt};
use super::sections::SectionKind;

/// The format version that this build reads and writes.
pub const VERSION: u32 = 3;

/// Footer key for the format version.
pub const KEY_VERSION: &str = "skald.version";
/// Footer key for the section directory.
pub const KEY_SECTIONS: &str = "skald.sections";
/// Footer key for the CRC-32 of the page locations and timestamp bounds. See `PageIndexCrc`.
pub const KEY_PAGES: &str = "skald.pages";

/// The section of the stream index, which maps labels to streams and their rows.
pub const STREAMS: SectionKind = SectionKind { name: "streams", version: 1 };
/// The section of the per-stream structured metadata sizes.
pub const METADATA_SIZES: SectionKind = SectionKind { name: "metadata", version: 1 };
/// The section of the column directory, which locates the value columns: dictionary-encoded
/// structured metadata, and fields parsed from the lines.
pub const COLUMNS: SectionKind = SectionKind { name: "columns", version: 1 };
/// The section that locates the time column and the template column of each row group.
pub const DERIVED: SectionKind = SectionKind { name: "derived", version: 1 };
/// The section of the rollup: row counts and line bytes by time and low-cardinality labels.
pub const ROLLUP: SectionKind = SectionKind { name: "rollup", version: 1 };
/// The section of the field rollups: row counts by time, low-cardinality labels and one field.
pub const FIELD_ROLLUPS: SectionKind = SectionKind { name: "field_rollups", version: 1 };
/// The section of the push list, from which replicas learn which pushes the block contains.
pub const PUSHES: SectionKind = SectionKind { name: "pushes", version: 1 };

/// The magic bytes at the start and end of a Parquet file.
pub(crate) const MAGIC: &[u8; 4] = b"PAR1";
/// A file ends with the length of its footer and the magic, four bytes each.
pub(crate) const TRAILER_BYTES: u64 = 8;

/// Splits a timestamp into [`Column::Timestamp`] and [`Column::Nanos`].
pub(crate) const NANOS_PER_MICRO: i64 = 1000;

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

    /// Returns `true` if the column's pages are compressed. Stream IDs are hashes, which do not compress.
    pub(crate) fn is_compressed(self) -> bool {
        self != Column::StreamId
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
        for value in values {
            self.0.update(&value.to_le_bytes());
        }
    }

    pub(crate) fn finish(self) -> u32 {
        self.0.finalize()
    }
}

/// Parses the format version and rejects unsupported ones.
pub(crate) fn check_version(value: &str) -> Result<()> {
    let found = value.parse().map_err(|_| corrupt("footer", format!("invalid format version {value:?}")))?;
    if (1..VERSION).contains(&found) {
        return Err(Error::Outdated { found });
    }
    if found != VERSION {
        return Err(Error::UnsupportedVersion { found });
    }
    Ok(())
}
