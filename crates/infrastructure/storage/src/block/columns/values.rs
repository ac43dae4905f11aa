//! Dictionary-encodes the values of one column of a row group.

use std::ops::Range;

use skald_model::{PREFETCH_BATCH, StringInterner};

use super::Storage;
use super::chunk::{self, EncodedChunk};
use crate::block::error::Result;
use crate::block::page::Compressor;

/// Memory budget for all dictionaries of a row group.
const MAX_DICTIONARY_BYTES: usize = 16 << 20;
/// Estimated memory per dictionary value, in addition to its bytes.
const VALUE_OVERHEAD_BYTES: usize = 56;
/// A dictionary with this many values tends to miss the CPU cache, so further values are looked up in batches.
const MIN_BATCHED_VALUES: usize = 1024;
/// Longer values are looked up at once, because a batch does not count toward [`MAX_DICTIONARY_BYTES`].
const MAX_BATCHED_VALUE_BYTES: usize = 256;
/// Mostly distinct values of this average length are IDs, timestamps or messages. Their column would be as large
/// as their share of the lines, so it is abandoned early.
const ID_LIKE_VALUE_BYTES: usize = 16;
/// A column is considered to be ID-like only once it has this many distinct values, or [`MIN_ID_LIKE_BYTES`] of them.
const MIN_ID_LIKE_VALUES: usize = 512;
const MIN_ID_LIKE_BYTES: usize = 256 << 10;

#[derive(Default)]
pub(super) struct ColumnBuilder {
    dictionary: StringInterner,
    value_bytes: usize,
    /// The dictionary index of each non-null value.
    pub(super) indices: Vec<u16>,
    /// The values that follow those of `indices`.
    pending: PendingValues,
    /// One bit per row, set if it has a value. Trailing nulls are omitted.
    validity: Vec<u64>,
    pub(super) priority: Option<usize>,
    pub(super) storage: Storage,
    pub(super) is_abandoned: bool,
}

/// Values that await their lookup in a dictionary.
#[derive(Default)]
struct PendingValues {
    /// The concatenated values.
    bytes: Vec<u8>,
    ranges: Vec<Range<usize>>,
}

impl ColumnBuilder {
    pub(super) fn for_metadata(storage: Storage) -> Self {
        Self { storage, ..Self::default() }
    }

    pub(super) fn for_field(priority: Option<usize>, is_excluded: bool) -> Self {
        Self { priority, is_abandoned: is_excluded, ..Self::default() }
    }

    /// Adds the value of `row`. `dictionary_bytes` tracks the memory of all dictionaries in the row group.
    #[inline]
    pub(super) fn push(&mut self, row: usize, value: &[u8], dictionary_bytes: &mut usize) {
        if self.is_abandoned {
            return;
        }

        self.mark_valid(row);
        if self.dictionary.len() < MIN_BATCHED_VALUES {
            return self.intern(value, dictionary_bytes);
        }
        if value.len() > MAX_BATCHED_VALUE_BYTES {
            // The pending values go first, to keep the indices in row order.
            self.intern_pending(dictionary_bytes);
            if !self.is_abandoned {
                self.intern(value, dictionary_bytes);
            }
            return;
        }

        let PendingValues { bytes, ranges } = &mut self.pending;
        ranges.push(bytes.len()..bytes.len() + value.len());
        bytes.extend_from_slice(value);
        if ranges.len() == PREFETCH_BATCH {
            self.intern_pending(dictionary_bytes);
        }
    }

    /// Like [`Self::push`], for the value with this `index` in the dictionary.
    #[inline]
    pub(super) fn push_known(&mut self, row: usize, index: u16, dictionary_bytes: &mut usize) {
        if !self.pending.ranges.is_empty() {
            self.intern_pending(dictionary_bytes);
        }
        if !self.is_abandoned {
            self.mark_valid(row);
            self.indices.push(index);
        }
    }

    /// Returns the index of the last value in the dictionary, unless the column is abandoned.
    pub(super) fn last_index(&mut self, dictionary_bytes: &mut usize) -> Option<u16> {
        self.intern_pending(dictionary_bytes);
        self.indices.last().copied()
    }

    #[inline]
    fn mark_valid(&mut self, row: usize) {
        if self.validity.len() <= row / 64 {
            self.validity.resize(row / 64 + 1, 0);
        }
        self.validity[row / 64] |= 1 << (row % 64);
    }

    pub(super) fn intern_pending(&mut self, dictionary_bytes: &mut usize) {
        let PendingValues { mut bytes, mut ranges } = std::mem::take(&mut self.pending);
        self.dictionary.prefetch(ranges.iter().map(|range| &bytes[range.clone()]));
        for range in ranges.drain(..) {
            self.intern(&bytes[range], dictionary_bytes);
            if self.is_abandoned {
                return;
            }
        }

        bytes.clear();
        self.pending = PendingValues { bytes, ranges };
    }

    /// Appends the dictionary index of `value`.
    #[inline]
    fn intern(&mut self, value: &[u8], dictionary_bytes: &mut usize) {
        let distinct = self.dictionary.len();
        self.indices.push(self.dictionary.intern(value) as u16);
        if self.dictionary.len() > distinct {
            self.count_new_value(value, dictionary_bytes);
        }
    }

    /// Accounts for a new dictionary value. If the dictionary no longer pays off, a slot becomes partial, and a copy
    /// is abandoned.
    fn count_new_value(&mut self, value: &[u8], dictionary_bytes: &mut usize) {
        self.value_bytes += value.len();
        *dictionary_bytes += value.len() + VALUE_OVERHEAD_BYTES;

        if self.storage != Storage::Copy {
            if self.is_id_like() {
                self.storage = Storage::PartialSlot;
            }
        } else if *dictionary_bytes > MAX_DICTIONARY_BYTES || (self.is_id_like() && self.priority.is_none()) {
            *dictionary_bytes -= self.value_bytes + VALUE_OVERHEAD_BYTES * self.dictionary.len();
            *self = Self { is_abandoned: true, ..Self::default() };
        }
    }

    /// Returns `true` if more than three quarters of the values are distinct, and they are long.
    fn is_id_like(&self) -> bool {
        let distinct = self.dictionary.len();
        (distinct > MIN_ID_LIKE_VALUES || self.value_bytes > MIN_ID_LIKE_BYTES)
            && 4 * distinct > 3 * self.indices.len()
            && self.value_bytes >= ID_LIKE_VALUE_BYTES * distinct
    }

    /// Estimates the size of the column as a [`PackedColumn`](super::PackedColumn): the distinct values with 8 bytes of
    /// overhead each, and the bit-packed indices.
    pub(super) fn decompressed_bytes(&self) -> usize {
        let width = self.dictionary.len().next_power_of_two().ilog2() as usize;
        self.value_bytes + 8 * self.dictionary.len() + self.indices.len() * width / 8
    }

    /// Estimates the encoded size: one bit-packed index per change of value, plus the dictionary compressed to a quarter.
    pub(super) fn estimate_bytes(&self) -> usize {
        let changes = self.indices.windows(2).filter(|pair| pair[0] != pair[1]).count();
        changes * self.dictionary.len().max(1).ilog2() as usize / 8 + self.value_bytes / 4
    }

    /// Returns a likely lower bound on the encoded size, one byte per distinct value. Columns that cannot fit the
    /// budget are thereby rejected without being encoded.
    pub(super) fn min_bytes(&self) -> usize {
        self.dictionary.len()
    }

    /// Encodes the column chunk. Sorting the dictionary makes it compress well.
    pub(super) fn encode(&self, rows: usize, compressor: &mut Compressor) -> Result<EncodedChunk> {
        let mut dictionary = Vec::new();
        let mut new_indices = vec![0; self.dictionary.len()];
        for (value, old) in self.dictionary.sorted() {
            new_indices[old as usize] = dictionary.len() as u32;
            dictionary.push(value);
        }

        let indices: Vec<u32> = self.indices.iter().map(|old| new_indices[usize::from(*old)]).collect();
        chunk::write(&dictionary, rows, &self.validity, &indices, compressor)
    }
}
