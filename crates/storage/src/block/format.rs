//! The format of a block on disk: columns, sections, names.
//!
//! ```text
//! "PAR1"
//! row group 0: the column chunks in schema order,                   rows sorted by labels, stream id, timestamp
//!              then the columns of fields                           if lines have fields, and the writer was told to find them
//! row group 1 …
//! list of pushes                                                    if one of several replicas wrote the block
//! pages without values                                              if a row group lacks the column of a field that others have
//! slices of the id filter, head of the id filter
//! count index                                                       in compacted blocks
//! stream index                                                      ← tail_offset
//! word index
//! metadata sizes, metadata sets                                     if any row has metadata
//! minute index                                                      unless rows lie too far apart
//! field index                                                       if lines have fields
//! column index, offset index, footer, its length, "PAR1"
//! ```
//!
//! Readers that know only Parquet see six columns, and one for each of the most frequent fields. Skald finds its sections through key-value pairs of the footer:
//! `skald.version`; `skald.pushes`, `skald.id_slices`, `skald.id_head`, `skald.streams`, `skald.words`, `skald.metadata`,
//! `skald.metadata_sets`, `skald.minutes`, `skald.counts` and `skald.field_index` as `offset:length:crc32` in decimal; and `skald.pages`, a
//! checksum of the places of pages. Pages have the checksums that Parquet knows. Version 1 is read by every later build; a new section gets a new key, which old builds do not look for.

use super::error::{Error, Result, corrupt};

/// Version of the format that this build writes.
pub const VERSION: u32 = 1;

/// Footer key: version of the format.
pub const KEY_VERSION: &str = "skald.version";
/// Footer key: place of the stream index.
pub const KEY_STREAMS: &str = "skald.streams";
/// Footer key: place of the slices of the id filter.
pub const KEY_ID_SLICES: &str = "skald.id_slices";
/// Footer key: place of the head of the id filter, which follows on the slices.
pub const KEY_ID_HEAD: &str = "skald.id_head";
/// Footer key: place of the id filter in blocks of older builds, which have it in one section.
pub const KEY_JOINED_IDS: &str = "skald.ids";
/// Footer key: place of the id filter in blocks of still older builds, which have Bloom filters.
pub const KEY_OLD_IDS: &str = "skald.filter";
/// Footer key: place of the word index.
pub const KEY_WORDS: &str = "skald.words";
/// Footer key: place of the sizes of the streams' metadata.
pub const KEY_METADATA: &str = "skald.metadata";
/// Footer key: place of the sets of metadata.
pub const KEY_SETS: &str = "skald.metadata_sets";
/// Footer key: the same in blocks of older builds, which do not understand two numbers in a byte.
pub const KEY_OLD_SETS: &str = "skald.sets";
/// Footer key: place of the minute index.
pub const KEY_MINUTES: &str = "skald.minutes";
/// Footer key: place of the field index.
pub const KEY_FIELDS: &str = "skald.field_index";
/// Footer key: the same in blocks of older builds, which do not understand columns with two values in a byte.
pub const KEY_OLD_FIELDS: &str = "skald.fields";
/// Footer key: place of the count index.
pub const KEY_COUNTS: &str = "skald.counts";
/// Footer key: place of the list of pushes.
pub const KEY_PUSHES: &str = "skald.pushes";

/// Footer key: checksum of the places of pages in the page index and the footer, see `PageTableCrc`.
pub const KEY_PAGES: &str = "skald.pages";

/// The first and the last four bytes of a Parquet file.
pub(crate) const MAGIC: &[u8; 4] = b"PAR1";

/// Most rows of a block: row numbers have 32 bits.
pub(crate) const BLOCK_ROWS: u64 = u32::MAX as u64;
/// Longest line or metadata of one row.
pub(crate) const ROW_BYTES: usize = 1 << 30;

/// The leaf columns in the order of the schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Column {
    /// Microseconds since the Unix epoch, rounded down.
    Timestamp,
    /// The nanoseconds beyond the microsecond, 0 to 999.
    Nanos,
    /// The stream's id, its 64 bits as a signed number.
    StreamId,
    /// The stream's labels as a JSON object.
    Labels,
    /// The line.
    Line,
    /// Names of the structured metadata.
    MetadataKey,
    /// Values of the structured metadata.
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

    /// The path of the column's leaf in the schema.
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

    pub(crate) fn physical(self) -> Physical {
        match self {
            Column::Timestamp | Column::StreamId => Physical::Int64,
            Column::Nanos => Physical::Int32,
            _ => Physical::ByteArray,
        }
    }

    /// Returns true if pages of the column are compressed. Packed numbers do not shrink any further.
    pub(crate) fn is_compressed(self) -> bool {
        self.physical() == Physical::ByteArray
    }

    /// Returns true if the column's values are in a dictionary page.
    pub(crate) fn has_dictionary(self) -> bool {
        matches!(self, Column::Nanos | Column::StreamId | Column::Labels)
    }
}

/// Parquet's physical types, with their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Physical {
    Int32 = 1,
    Int64 = 2,
    ByteArray = 6,
}

/// Parquet's encodings that blocks use, with their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Plain = 0,
    Rle = 3,
    DeltaBinaryPacked = 5,
    DeltaLengthByteArray = 6,
    RleDictionary = 8,
}

/// The place of a section in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Section {
    pub(crate) offset: u64,
    pub(crate) length: u64,
    pub(crate) crc: u32,
}

impl Section {
    /// The section with these bytes at `offset`.
    pub(crate) fn of(bytes: &[u8], offset: u64) -> Self {
        Self { offset, length: bytes.len() as u64, crc: crc32fast::hash(bytes) }
    }

    /// Its place in the file.
    pub(crate) fn place(self) -> std::ops::Range<u64> {
        self.offset..self.offset.saturating_add(self.length)
    }

    /// The value under its key in the footer.
    pub(crate) fn to_text(self) -> String {
        format!("{}:{}:{}", self.offset, self.length, self.crc)
    }

    /// The inverse of [`Section::to_text`].
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut parts = text.split(':').map(str::parse::<u64>);
        let mut next = || {
            parts
                .next()
                .and_then(|p| p.ok())
                .ok_or_else(|| corrupt("footer", format!("{text:?} is not the place of a section")))
        };
        let (offset, length, crc) = (next()?, next()?, next()?);
        let crc = u32::try_from(crc).map_err(|_| corrupt("footer", "a checksum has more than 32 bits"))?;
        Ok(Self { offset, length, crc })
    }
}

/// The columns that queries read.
pub(crate) const READ_COLUMNS: [Column; 5] =
    [Column::Timestamp, Column::Nanos, Column::Line, Column::MetadataKey, Column::MetadataValue];

/// A checksum over everything that readers take from the page index and the footer, which have no checksums themselves.
/// It covers the place and the first row of each page of [`READ_COLUMNS`], then the bounds of the timestamp pages, then
/// the places of the dictionaries of `nanos`.
#[derive(Default)]
pub(crate) struct PageTableCrc(crc32fast::Hasher);

impl PageTableCrc {
    pub(crate) fn page(&mut self, offset: u64, size: u32, first_row: u32) {
        self.numbers(&[offset, u64::from(size), u64::from(first_row)]);
    }

    pub(crate) fn numbers(&mut self, all: &[u64]) {
        all.iter().for_each(|v| self.0.update(&v.to_le_bytes()));
    }

    pub(crate) fn finish(self) -> u32 {
        self.0.finalize()
    }
}

/// Refuses versions that this build does not know.
pub(crate) fn check_version(text: &str) -> Result<u32> {
    let found = text.parse().map_err(|_| corrupt("footer", format!("{text:?} is not a version")))?;
    if found == 0 || found > VERSION {
        return Err(Error::Version { found, known: VERSION });
    }
    Ok(found)
}
