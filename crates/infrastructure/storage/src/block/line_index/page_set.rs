//! Bitset of the data pages of a block's `line` column, in which line indexes return their results.

use std::ops::{BitAnd, BitOr};

/// A bitset of line page indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageSet(Vec<u64>);

impl PageSet {
    pub(super) const EMPTY: Self = Self(Vec::new());

    /// Returns `true` if the set has no pages.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    /// Returns the number of pages.
    pub fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Returns `true` if the set has `page`.
    pub fn contains(&self, page: usize) -> bool {
        self.0.get(page / 64).is_some_and(|word| word >> (page % 64) & 1 == 1)
    }

    pub(super) fn insert(&mut self, page: usize) {
        if page / 64 >= self.0.len() {
            self.0.resize(page / 64 + 1, 0);
        }
        self.0[page / 64] |= 1 << (page % 64);
    }

    /// Appends the set as a bitmap of exactly `len` bytes, LSB first.
    pub(super) fn write_bitmap(&self, len: usize, out: &mut Vec<u8>) {
        let le_bytes = self.0.iter().flat_map(|word| word.to_le_bytes()).chain(std::iter::repeat(0));
        out.extend(le_bytes.take(len));
    }

    pub(super) fn from_bitmap(bitmap: &[u8]) -> Self {
        let mut words = Vec::with_capacity(bitmap.len().div_ceil(8));
        for chunk in bitmap.chunks(8) {
            let mut padded = [0; 8];
            padded[..chunk.len()].copy_from_slice(chunk);
            words.push(u64::from_le_bytes(padded));
        }
        Self(words)
    }
}

/// Set intersection.
impl BitAnd for PageSet {
    type Output = Self;

    fn bitand(mut self, other: Self) -> Self {
        self.0.truncate(other.0.len());
        for (word, other) in self.0.iter_mut().zip(&other.0) {
            *word &= other;
        }
        self
    }
}

/// Set union.
impl BitOr for PageSet {
    type Output = Self;

    fn bitor(mut self, other: Self) -> Self {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        for (word, other) in self.0.iter_mut().zip(&other.0) {
            *word |= other;
        }
        self
    }
}

impl Extend<usize> for PageSet {
    fn extend<T: IntoIterator<Item = usize>>(&mut self, pages: T) {
        for page in pages {
            self.insert(page);
        }
    }
}

impl FromIterator<usize> for PageSet {
    fn from_iter<T: IntoIterator<Item = usize>>(pages: T) -> Self {
        let mut set = Self::default();
        set.extend(pages);
        set
    }
}
