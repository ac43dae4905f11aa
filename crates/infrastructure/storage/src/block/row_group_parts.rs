//! Container format for sections that consist of one part per row group.
//!
//! ```text
//! u32 row group count · per row group: u32 part length · parts
//! ```

use std::ops::Range;

use bytes::Bytes;

use super::error::{Result, corrupt};

/// The size of the count, and of each length.
const WORD_BYTES: usize = size_of::<u32>();

/// Provides the encoded parts of a section, so that they can be decoded lazily.
#[derive(Debug)]
pub(crate) struct RowGroupParts {
    section: Bytes,
    ranges: Vec<Range<usize>>,
}

impl RowGroupParts {
    /// Parses the part lengths. `what` names the section in errors.
    pub(crate) fn open(section: Bytes, num_row_groups: usize, what: &'static str) -> Result<Self> {
        let (count, rest) =
            section.split_first_chunk::<WORD_BYTES>().ok_or_else(|| corrupt(what, "truncated"))?;
        if u32::from_le_bytes(*count) as usize != num_row_groups || rest.len() / WORD_BYTES < num_row_groups {
            return Err(corrupt(what, "row group count does not match the footer"));
        }

        let mut offset = WORD_BYTES + WORD_BYTES * num_row_groups;
        let mut ranges = Vec::with_capacity(num_row_groups);
        for length in rest.as_chunks::<WORD_BYTES>().0.iter().take(num_row_groups) {
            let range = offset..offset + u32::from_le_bytes(*length) as usize;
            offset = range.end;
            ranges.push(range);
        }

        if offset > section.len() {
            return Err(corrupt(what, "truncated"));
        }
        Ok(Self { section, ranges })
    }

    /// Iterates over the parts in row group order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.ranges.iter().map(|range| &self.section[range.clone()])
    }

    /// Returns the part of a row group.
    pub(crate) fn get(&self, group: usize) -> &[u8] {
        self.ranges.get(group).map_or(&[], |range| &self.section[range.clone()])
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.section.len() + self.ranges.capacity() * size_of::<Range<usize>>()
    }
}

/// Builds a [`RowGroupParts`] section.
#[derive(Debug, Default)]
pub(crate) struct RowGroupPartsBuilder {
    lengths: Vec<u32>,
    parts: Vec<u8>,
}

impl RowGroupPartsBuilder {
    /// Appends the part of the next row group.
    pub(crate) fn add(&mut self, part: &[u8]) {
        self.parts.extend_from_slice(part);
        self.lengths.push(part.len() as u32);
    }

    /// Iterates over the parts added so far.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.parts[..];
        self.lengths.iter().map(move |length| {
            let (part, after) = rest.split_at(*length as usize);
            rest = after;
            part
        })
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.parts.capacity() + self.lengths.capacity() * WORD_BYTES
    }

    /// Returns the encoded section.
    pub(crate) fn finish(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(WORD_BYTES + WORD_BYTES * self.lengths.len() + self.parts.len());
        out.extend_from_slice(&(self.lengths.len() as u32).to_le_bytes());
        for length in &self.lengths {
            out.extend_from_slice(&length.to_le_bytes());
        }
        out.extend_from_slice(&self.parts);
        out
    }
}
