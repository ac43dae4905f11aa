//! Bitset of line pages.

use std::ops::{BitAnd, BitOr};

/// A bitset of line page indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PageSet(Vec<u64>);

impl PageSet {
    pub(super) fn all(pages: u32) -> Self {
        let mut set = Self(vec![u64::MAX; pages.div_ceil(64) as usize]);
        if let Some(last) = set.0.last_mut()
            && !pages.is_multiple_of(64)
        {
            *last = (1 << (pages % 64)) - 1;
        }
        set
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.len() * 8
    }

    pub(crate) fn contains(&self, page: usize) -> bool {
        self.0.get(page / 64).is_some_and(|w| w >> (page % 64) & 1 == 1)
    }

    pub(super) fn insert(&mut self, page: u32) {
        let word = page as usize / 64;
        if word >= self.0.len() {
            self.0.resize(word + 1, 0);
        }
        self.0[word] |= 1 << (page % 64);
    }

    pub(super) fn union_with(&mut self, other: &Self) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        self.0.iter_mut().zip(&other.0).for_each(|(a, b)| *a |= b);
    }

    pub(super) fn intersect_with(&mut self, other: &Self) {
        self.0.truncate(other.0.len());
        self.0.iter_mut().zip(&other.0).for_each(|(a, b)| *a &= b);
    }

    /// Appends the set as a bitmap of exactly `len` bytes, LSB first.
    pub(super) fn write_bitmap(&self, len: usize, out: &mut Vec<u8>) {
        let le_bytes = self.0.iter().flat_map(|w| w.to_le_bytes()).chain(std::iter::repeat(0));
        out.extend(le_bytes.take(len));
    }

    pub(super) fn from_bitmap(bitmap: &[u8]) -> Self {
        let word = |chunk: &[u8]| {
            let mut padded = [0; 8];
            padded[..chunk.len()].copy_from_slice(chunk);
            u64::from_le_bytes(padded)
        };
        Self(bitmap.chunks(8).map(word).collect())
    }
}

/// Set intersection.
impl BitAnd for PageSet {
    type Output = Self;

    fn bitand(mut self, other: Self) -> Self {
        self.intersect_with(&other);
        self
    }
}

/// Set union.
impl BitOr for PageSet {
    type Output = Self;

    fn bitor(mut self, other: Self) -> Self {
        self.union_with(&other);
        self
    }
}

impl FromIterator<usize> for PageSet {
    fn from_iter<T: IntoIterator<Item = usize>>(pages: T) -> Self {
        let mut set = Self::default();
        pages.into_iter().for_each(|page| set.insert(page as u32));
        set
    }
}
