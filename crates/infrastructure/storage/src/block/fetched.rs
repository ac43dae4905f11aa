//! Fetched byte ranges of a block, and coalescing of range requests.

use std::ops::Range;

use bytes::Bytes;

use super::error::{Error, Result};

/// A sparse in-memory copy of a block file. Each page must be contained in a single inserted buffer.
#[derive(Clone, Debug, Default)]
pub struct FetchedBytes {
    /// Sorted by offset.
    buffers: Vec<Buffer>,
}

/// Consecutive bytes of the file.
#[derive(Clone, Debug)]
struct Buffer {
    offset: u64,
    bytes: Bytes,
}

impl FetchedBytes {
    /// Creates an empty instance.
    pub fn new() -> Self {
        Self::default()
    }

    /// Wraps a complete file.
    pub fn from_file(file: Bytes) -> Self {
        Self { buffers: vec![Buffer { offset: 0, bytes: file }] }
    }

    /// Adds `bytes`, which start at file offset `offset`.
    pub fn insert(&mut self, offset: u64, bytes: Bytes) {
        let index = self.buffers.partition_point(|buffer| buffer.offset < offset);
        self.buffers.insert(index, Buffer { offset, bytes });
    }

    /// Returns the total size of the buffers in bytes.
    pub fn len(&self) -> usize {
        self.buffers.iter().map(|buffer| buffer.bytes.len()).sum()
    }

    /// Returns `true` if there are no buffers.
    pub fn is_empty(&self) -> bool {
        self.buffers.is_empty()
    }

    /// Returns `true` if one buffer contains `range`.
    pub fn contains(&self, range: &Range<u64>) -> bool {
        self.find(range).is_some()
    }

    /// Returns the bytes in `range` of the file.
    ///
    /// # Errors
    /// Returns [`Error::NotFetched`] if no single buffer contains the range.
    pub fn get(&self, range: Range<u64>) -> Result<&[u8]> {
        let (_, slice) = self.find(&range).ok_or(Error::NotFetched { start: range.start, end: range.end })?;
        Ok(slice)
    }

    /// Like [`Self::get`], but returns a reference-counted slice that can outlive `self`.
    pub(crate) fn get_bytes(&self, range: &Range<u64>) -> Option<Bytes> {
        self.find(range).map(|(buffer, slice)| buffer.slice_ref(slice))
    }

    /// Returns a buffer that contains `range`, and that part of it.
    fn find(&self, range: &Range<u64>) -> Option<(&Bytes, &[u8])> {
        let index = self.buffers.partition_point(|buffer| buffer.offset <= range.start);
        // Buffers may overlap, so an earlier one may extend further than the nearest one.
        self.buffers[..index].iter().rev().find_map(|Buffer { offset, bytes }| {
            let end = range.end.checked_sub(*offset)?;
            Some((bytes, bytes.get((range.start - offset) as usize..end as usize)?))
        })
    }
}

/// Sorts page ranges and removes duplicates.
pub(crate) fn sort_and_dedup(mut pages: Vec<Range<u64>>) -> Vec<Range<u64>> {
    pages.sort_unstable_by_key(|page| (page.start, page.end));
    pages.dedup();
    pages
}

/// Coalesces sorted page ranges into fewer, larger requests. Pages at most `max_gap` bytes apart are merged
/// unless the request would exceed `max_bytes`. A page is never split.
pub(crate) fn coalesce(pages: &[Range<u64>], max_gap: u64, max_bytes: u64) -> Vec<Range<u64>> {
    let mut requests: Vec<Range<u64>> = Vec::new();
    for page in pages {
        match requests.last_mut() {
            Some(last) if should_merge(last, page, max_gap, max_bytes) => last.end = last.end.max(page.end),
            _ => requests.push(page.clone()),
        }
    }
    requests
}

fn should_merge(request: &Range<u64>, page: &Range<u64>, max_gap: u64, max_bytes: u64) -> bool {
    let overlaps = page.start < request.end;
    let is_near = page.start <= request.end.saturating_add(max_gap);
    overlaps || (is_near && page.end - request.start <= max_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_ranges_and_reports_gaps() {
        let mut fetched = FetchedBytes::new();
        fetched.insert(100, Bytes::from_static(b"0123456789"));
        fetched.insert(10, Bytes::from_static(b"abc"));
        assert_eq!(fetched.get(102..105).unwrap(), b"234");
        assert_eq!(fetched.get(10..13).unwrap(), b"abc");
        assert!(matches!(fetched.get(12..14), Err(Error::NotFetched { start: 12, end: 14 })));
        assert!(!fetched.contains(&(0..1)) && fetched.contains(&(100..110)));
        fetched.insert(103, Bytes::from_static(b"34"));
        assert_eq!(fetched.get(104..107).unwrap(), b"456", "should use the longer overlapping buffer");
    }

    #[test]
    fn coalesces_nearby_ranges() {
        let coalesced = |pages| coalesce(&sort_and_dedup(pages), 3, u64::MAX);
        assert_eq!(coalesced(vec![20..30, 0..5, 8..10, 25..28]), [0..10, 20..30]);
        assert_eq!(coalesced(vec![]), []);
    }
}
