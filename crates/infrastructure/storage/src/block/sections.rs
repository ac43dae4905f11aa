//! The section directory, which locates the indexes and other data that Skald adds to a Parquet file.
//!
//! The directory is stored as text, both in the footer and in the Delta log:
//!
//! ```text
//! kind:version:offset:length:crc32[,…]
//! ```
//!
//! Readers ignore sections of unknown kinds and versions, so adding or changing an index needs no new block
//! format.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::error::{Error, Result, corrupt};
use super::fetched::FetchedBytes;

/// The name of a kind of section, and the version of its encoding that this build reads and writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SectionKind {
    /// The name, without `:` or `,`.
    pub name: &'static str,
    /// The version of the encoding.
    pub version: u32,
}

/// Location and checksum of a section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Section {
    /// File offset.
    pub offset: u64,
    /// Length in bytes.
    pub length: u64,
    /// CRC-32 of the bytes.
    pub crc: u32,
}

impl Section {
    /// Describes `bytes` written at file offset `offset`.
    pub(crate) fn new(bytes: &[u8], offset: u64) -> Self {
        Self { offset, length: bytes.len() as u64, crc: crc32fast::hash(bytes) }
    }

    /// Parses `offset:length:crc32`.
    fn parse(text: &str) -> Option<Self> {
        let (offset, rest) = text.split_once(':')?;
        let (length, crc) = rest.split_once(':')?;
        Some(Self { offset: offset.parse().ok()?, length: length.parse().ok()?, crc: crc.parse().ok()? })
    }

    /// Returns the section's byte range in the file.
    pub fn byte_range(self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.length)
    }

    /// Returns the section's bytes.
    ///
    /// # Errors
    /// Fails if the section was not fetched or does not match its checksum.
    pub fn read(self, kind: SectionKind, fetched: &FetchedBytes) -> Result<Bytes> {
        let Range { start, end } = self.byte_range();
        let bytes = fetched.get_bytes(&(start..end)).ok_or(Error::NotFetched { start, end })?;
        if crc32fast::hash(&bytes) != self.crc {
            return Err(corrupt(kind.name, "checksum mismatch"));
        }
        Ok(bytes)
    }
}

/// An entry of a [`SectionDirectory`]. Its kind may be unknown to this build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SectionEntry<'a> {
    /// The name of the kind of section.
    pub name: &'a str,
    /// The version of its encoding.
    pub version: u32,
    /// Its location.
    pub section: Section,
}

impl<'a> SectionEntry<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (name, rest) = text.split_once(':')?;
        let (version, location) = rest.split_once(':')?;
        Some(Self { name, version: version.parse().ok()?, section: Section::parse(location)? })
    }
}

/// The sections of a block. It is kept in its encoded form, which the Delta log and query tasks pass on unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SectionDirectory(Arc<str>);

impl SectionDirectory {
    pub(crate) fn new(sections: &[(SectionKind, Section)]) -> Self {
        let mut entries = Vec::with_capacity(sections.len());
        for (kind, Section { offset, length, crc }) in sections {
            entries.push(format!("{}:{}:{offset}:{length}:{crc}", kind.name, kind.version));
        }
        Self(entries.join(",").into())
    }

    /// Returns the section of this kind and version, if the block has one.
    pub fn get(&self, kind: SectionKind) -> Option<Section> {
        self.get_all(kind).next()
    }

    /// Iterates over the sections of this kind and version, in file order.
    pub(crate) fn get_all(&self, kind: SectionKind) -> impl Iterator<Item = Section> {
        self.iter()
            .filter(move |entry| entry.name == kind.name && entry.version == kind.version)
            .map(|entry| entry.section)
    }

    /// Returns the size of the heap allocation in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.0.len()
    }

    /// Iterates over the well-formed entries.
    pub fn iter(&self) -> impl Iterator<Item = SectionEntry<'_>> {
        self.0.split(',').filter_map(SectionEntry::parse)
    }

    /// Returns `true` if there are no sections.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<Arc<str>> for SectionDirectory {
    fn from(text: Arc<str>) -> Self {
        Self(text)
    }
}

impl From<SectionDirectory> for Arc<str> {
    fn from(directory: SectionDirectory) -> Self {
        directory.0
    }
}

impl fmt::Display for SectionDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
