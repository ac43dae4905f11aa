//! Decodes the header and the page directory of the stream index.

use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;
use skald_model::{Digest, Timestamp};

use crate::block::codec::ByteReader;
use crate::block::error::{Result, corrupt};

use super::{BlockTotals, STREAMS_PER_PAGE, StreamIndex};

/// The byte ranges of an index page and its bloom filter within the section, and the page's statistics.
#[derive(Debug)]
pub(super) struct DirectoryEntry {
    pub(super) page: Range<usize>,
    pub(super) filter: Range<usize>,
    pub(super) first_row: u32,
    pub(super) min_ts: Timestamp,
    pub(super) max_ts: Timestamp,
}

/// Three `u32`s and two `i64`s; see the format in the parent module.
const DIRECTORY_ENTRY_LEN: usize = 28;

impl StreamIndex {
    /// Opens the section. The caller must have verified its checksum.
    pub(crate) fn open(section: Bytes) -> Result<Self> {
        let mut reader = ByteReader::new(&section, "stream index");
        let streams = reader.u32()?;
        let pages = reader.u32()? as usize;
        let totals = BlockTotals {
            streams,
            rows: reader.u64()?,
            raw_bytes: reader.u64()?,
            metadata_bytes: reader.u64()?,
            min_ts: reader.u64()? as i64,
            max_ts: reader.u64()? as i64,
            digest: Digest { count: reader.u64()?, sum: u128::from_le_bytes(reader.array()?) },
        };

        if pages != (streams as usize).div_ceil(STREAMS_PER_PAGE)
            || pages * DIRECTORY_ENTRY_LEN > reader.rest.len()
        {
            return Err(corrupt("stream index", format!("invalid page count {pages} for {streams} streams")));
        }
        let directory = read_directory(&mut reader, pages, section.len())?;

        let pages = std::iter::repeat_with(OnceLock::new).take(pages).collect();
        Ok(Self { section, totals, directory, pages, metadata_sizes: None })
    }
}

/// Reads the directory, and checks that the filters and pages take up the rest of the section.
fn read_directory(
    reader: &mut ByteReader<'_>,
    pages: usize,
    section_len: usize,
) -> Result<Vec<DirectoryEntry>> {
    let mut directory = Vec::with_capacity(pages);
    for _ in 0..pages {
        directory.push(DirectoryEntry {
            first_row: reader.u32()?,
            page: 0..reader.u32()? as usize,
            filter: 0..reader.u32()? as usize,
            min_ts: reader.u64()? as i64,
            max_ts: reader.u64()? as i64,
        });
    }

    // Only the lengths are stored. All filters precede all pages.
    let mut offset = section_len - reader.rest.len();
    for entry in &mut directory {
        entry.filter = offset..offset + entry.filter.len();
        offset = entry.filter.end;
    }
    for entry in &mut directory {
        entry.page = offset..offset + entry.page.len();
        offset = entry.page.end;
    }

    if offset != section_len {
        return Err(corrupt("stream index", format!("expected {offset} bytes, got {section_len}")));
    }
    Ok(directory)
}
