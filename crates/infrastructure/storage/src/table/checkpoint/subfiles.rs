//! The layout that lets a checkpoint be read and rewritten by day.
//!
//! ```text
//! "PAR1" · "SKALDDI2" · u32 length · directory (JSON) · subfile … · footer
//! ```
//!
//! Each *subfile* is a complete Parquet file. The first has the table's metadata and the files of small days. Each
//! of the others has the blocks or the tombstones of one day. The footer lists the row groups of all subfiles, so
//! other readers see one ordinary checkpoint. A checkpoint without large days is just its first subfile.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use parquet::errors::{ParquetError, Result as ParquetResult};
use parquet::file::metadata::{
    ParquetMetaData, ParquetMetaDataReader, ParquetMetaDataWriter, RowGroupMetaData,
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::read::corrupt;
use crate::checksum;
use crate::table::error::LogError;
use crate::table::state::StoredDay;

/// All subfiles of a checkpoint have one schema, so a new schema needs a new number here. A checkpoint with another number is
/// read as an ordinary one, and none of its subfiles is copied.
const MAGIC: &[u8] = b"PAR1SKALDDI2";

/// The location and content hash of a subfile.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(in crate::table) struct Subfile {
    /// The file offset. As stored, it counts from the end of the directory.
    offset: u64,
    length: u64,
    /// The hash of the content. It stays the same when a later checkpoint copies the subfile, so it is also a cache
    /// key.
    pub(in crate::table) hash: u64,
}

/// The subfiles of a checkpoint.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::table) struct Directory {
    pub(in crate::table) first: Subfile,
    pub(in crate::table) blocks: BTreeMap<i32, StoredDay>,
    pub(in crate::table) tombstones: BTreeMap<i32, StoredTombstones>,
}

/// The tombstones of one partition.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::table) struct StoredTombstones {
    #[serde(rename = "segment")]
    pub(in crate::table) subfile: Subfile,
    pub(super) count: u64,
    /// The oldest deletion timestamp, in Unix milliseconds.
    pub(super) oldest: i64,
}

impl Subfile {
    pub(in crate::table) fn byte_range(self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.length)
    }

    /// Returns `bytes` if they are this subfile.
    pub(in crate::table) fn verify(self, bytes: Bytes) -> Result<Bytes, LogError> {
        if xxh3_64(&bytes) == self.hash { Ok(bytes) } else { Err(corrupt("checksum mismatch")) }
    }

    /// Extracts and verifies the subfile. `file` is a checkpoint file, or a prefix of one.
    pub(in crate::table) fn slice(self, file: &Bytes) -> Result<Bytes, LogError> {
        let Range { start, end } = self.byte_range();
        if end > file.len() as u64 {
            return Err(corrupt("truncated"));
        }
        self.verify(file.slice(start as usize..end as usize))
    }
}

impl Directory {
    /// Locates the directory from the first bytes of a checkpoint. Returns `None` if it has no subfiles.
    pub(in crate::table) fn locate(file: &[u8]) -> Option<Range<usize>> {
        let length = file.strip_prefix(MAGIC)?.first_chunk()?;
        let start = MAGIC.len() + size_of::<u32>();
        Some(start..start + u32::from_le_bytes(*length) as usize)
    }

    /// Decodes the directory at the start of a checkpoint file, if it has one. Does not verify its checksum.
    pub(in crate::table) fn read(file: &[u8]) -> Result<Option<Self>, LogError> {
        let Some(range) = Self::locate(file) else { return Ok(None) };
        let json = file.get(range.clone()).ok_or_else(|| corrupt("truncated"))?;
        let mut directory: Self = serde_json::from_slice(json).map_err(corrupt)?;

        let blocks = directory.blocks.values_mut().map(|day| &mut day.subfile);
        let tombstones = directory.tombstones.values_mut().map(|day| &mut day.subfile);
        for subfile in blocks.chain(tombstones).chain([&mut directory.first]) {
            subfile.offset = subfile.offset.saturating_add(range.end as u64);
        }
        Ok(Some(directory))
    }
}

/// Fills in the checksums of a checkpoint: that of its directory, and that of the entire file.
pub(in crate::table) fn seal(file: &mut [u8], version: i64) {
    if let Some(directory) = Directory::locate(file) {
        checksum::seal(&mut file[directory], version);
    }
    checksum::seal(file, version);
}

/// Assembles a checkpoint from its subfiles.
#[derive(Default)]
pub(super) struct SubfileWriter {
    subfiles: Vec<Bytes>,
    length: u64,
}

impl SubfileWriter {
    pub(super) fn append(&mut self, bytes: Bytes) -> Subfile {
        let subfile = Subfile { offset: self.length, length: bytes.len() as u64, hash: xxh3_64(&bytes) };
        self.length += subfile.length;
        self.subfiles.push(bytes);
        subfile
    }

    pub(super) fn finish(self, directory: &Directory) -> ParquetResult<Bytes> {
        if let [only] = &self.subfiles[..] {
            return Ok(only.clone());
        }

        // Version 0 is a placeholder: `seal` recomputes the checksum with the real version.
        let json = checksum::to_json(directory, 0).map_err(|e| ParquetError::External(e.into()))?;
        let mut file = [MAGIC, &(json.len() as u32).to_le_bytes(), &json].concat();
        let footer = self.encode_footer(file.len())?;

        file.reserve_exact(self.length as usize + footer.len());
        for subfile in &self.subfiles {
            file.extend_from_slice(subfile);
        }
        file.extend_from_slice(&footer);
        Ok(file.into())
    }

    /// Encodes a footer with the row groups of all subfiles, the first of which is at the file offset `offset`.
    fn encode_footer(&self, mut offset: usize) -> ParquetResult<Vec<u8>> {
        let mut file_metadata = None;
        let mut row_groups = Vec::new();
        for subfile in &self.subfiles {
            let metadata = ParquetMetaDataReader::new().parse_and_finish(subfile)?;
            for group in metadata.row_groups().iter().filter(|group| group.num_rows() > 0) {
                row_groups.push(relocate(group, offset as i64)?);
            }
            file_metadata.get_or_insert_with(|| metadata.file_metadata().clone());
            offset += subfile.len();
        }

        let file_metadata = file_metadata.ok_or_else(|| ParquetError::General("no subfiles".into()))?;
        let mut footer = Vec::new();
        ParquetMetaDataWriter::new(&mut footer, &ParquetMetaData::new(file_metadata, row_groups)).finish()?;
        Ok(footer)
    }
}

/// Describes a row group of a subfile that starts at the file offset `base`.
fn relocate(group: &RowGroupMetaData, base: i64) -> ParquetResult<RowGroupMetaData> {
    let mut columns = Vec::with_capacity(group.num_columns());
    for column in group.columns() {
        let builder = column
            .clone()
            .into_builder()
            .set_data_page_offset(base + column.data_page_offset())
            .set_dictionary_page_offset(column.dictionary_page_offset().map(|offset| base + offset));
        columns.push(builder.build()?);
    }

    RowGroupMetaData::builder(group.schema_descr_ptr())
        .set_num_rows(group.num_rows())
        .set_total_byte_size(group.total_byte_size())
        .set_file_offset(base + group.file_offset().unwrap_or_default())
        .set_column_metadata(columns)
        .build()
}
