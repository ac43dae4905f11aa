//! String interning.

use std::hash::BuildHasher as _;

use foldhash::fast::RandomState;

/// The number of strings for which [`StringInterner::prefetch`] is most effective.
pub const PREFETCH_BATCH: usize = 64;
/// Strings of up to this length are stored in their hash table slot.
const MAX_INLINE_BYTES: usize = 16;
/// The initial length of the hash table.
const MIN_SLOTS: usize = 8;

/// Assigns dense IDs, starting at 0, to distinct byte strings. The total capacity is 4 GiB.
///
/// Lookups in a large table are dominated by CPU cache misses. The table therefore uses linear probing and stores
/// short strings inline, so that a lookup reads one cache line, which can be [prefetched](Self::prefetch).
#[derive(Clone, Debug, Default)]
pub struct StringInterner {
    bytes: Vec<u8>,
    /// The end offset of each string in `bytes`.
    ends: Vec<u32>,
    /// The hash table. Its length is zero or a power of two, and at most three quarters of it are occupied.
    slots: Vec<Slot>,
    hasher: RandomState,
}

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    key: Key,
    /// One plus the ID, or 0 if the slot is vacant.
    number: u32,
}

/// Identifies a string. Up to [`MAX_INLINE_BYTES`], `head` and `tail` hold its first and last bytes, so equal
/// keys imply equal strings. For a longer string, `head` is its hash. Packing makes a [`Slot`] 24 bytes instead
/// of 32.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C, packed(4))]
struct Key {
    head: u64,
    tail: u64,
    len: u32,
}

impl StringInterner {
    /// Returns the approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.bytes.capacity() + size_of::<u32>() * self.ends.capacity() + size_of_val(&self.slots[..])
    }

    /// Returns the number of interned strings.
    #[inline]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns `true` if no strings are interned.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Returns the string with this ID.
    ///
    /// # Panics
    /// Panics if `id` is out of range.
    #[inline]
    pub fn get(&self, id: u32) -> &[u8] {
        let start = id.checked_sub(1).map_or(0, |previous| self.ends[previous as usize]);
        &self.bytes[start as usize..self.ends[id as usize] as usize]
    }

    /// Iterates over the strings in the order of their IDs.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        (0..self.len() as u32).map(|id| self.get(id))
    }

    /// Returns all strings with their IDs, in lexicographic order.
    pub fn sorted(&self) -> impl Iterator<Item = (&[u8], u32)> {
        // Comparing a prefix as an integer avoids most memory comparisons.
        let mut keys: Vec<(u64, u32)> = self.iter().map(sortable_prefix).zip(0..).collect();
        keys.sort_unstable_by_key(|(prefix, _)| *prefix);
        for ties in keys.chunk_by_mut(|a, b| a.0 == b.0) {
            ties.sort_unstable_by_key(|(_, id)| self.get(*id));
        }
        keys.into_iter().map(|(_, id)| (self.get(id), id))
    }

    /// Returns the ID of `value`, if it is interned.
    #[inline]
    pub fn find(&self, value: &[u8]) -> Option<u32> {
        let key = self.key(value);
        let mut position = self.first_position(key);
        loop {
            // The search ends without a match if the table is empty or the slot is vacant.
            let slot = self.slots.get(position)?;
            let id = slot.number.checked_sub(1)?;
            if slot.key == key && (value.len() <= MAX_INLINE_BYTES || self.get(id) == value) {
                return Some(id);
            }
            position = (position + 1) & (self.slots.len() - 1);
        }
    }

    /// Returns the ID of `value`, inserting it if necessary.
    #[inline]
    pub fn intern(&mut self, value: &[u8]) -> u32 {
        self.find(value).unwrap_or_else(|| self.insert(value))
    }

    /// Loads the slots of the first [`PREFETCH_BATCH`] `values` into the CPU cache. The misses overlap, whereas those
    /// of successive lookups would each stall the CPU.
    pub fn prefetch<'v>(&self, values: impl Iterator<Item = &'v [u8]>) {
        let mut positions = [0; PREFETCH_BATCH];
        for (position, value) in positions.iter_mut().zip(values) {
            *position = self.first_position(self.key(value));
        }
        let slots = positions.iter().filter_map(|position| self.slots.get(*position));
        // `black_box` keeps the compiler from removing the reads. A slot may straddle two cache lines, so both
        // ends are read.
        std::hint::black_box(slots.fold(0, |all, slot| all ^ slot.key.head ^ u64::from(slot.number)));
    }

    fn insert(&mut self, value: &[u8]) -> u32 {
        self.bytes.extend_from_slice(value);
        self.ends.push(self.bytes.len() as u32);
        if 4 * self.len() > 3 * self.slots.len() {
            self.grow();
        }

        let number = self.len() as u32;
        self.occupy(Slot { key: self.key(value), number });
        number - 1
    }

    /// Doubles the hash table.
    fn grow(&mut self) {
        let len = (2 * self.slots.len()).max(MIN_SLOTS);
        let old_slots = std::mem::replace(&mut self.slots, vec![Slot::default(); len]);
        for slot in old_slots {
            if slot.number != 0 {
                self.occupy(slot);
            }
        }
    }

    /// Stores `slot` at the first vacant position of its probe sequence.
    fn occupy(&mut self, slot: Slot) {
        let mut position = self.first_position(slot.key);
        while self.slots[position].number != 0 {
            position = (position + 1) & (self.slots.len() - 1);
        }
        self.slots[position] = slot;
    }

    #[inline]
    fn key(&self, value: &[u8]) -> Key {
        let len = value.len() as u32;
        if value.len() > MAX_INLINE_BYTES {
            return Key { head: self.hasher.hash_one(value), tail: 0, len };
        }

        // The first and the last chunk cover the string. They may overlap.
        if let Some(head) = value.first_chunk::<8>()
            && let Some(tail) = value.last_chunk::<8>()
        {
            return Key { head: u64::from_le_bytes(*head), tail: u64::from_le_bytes(*tail), len };
        }
        if let Some(head) = value.first_chunk::<4>()
            && let Some(tail) = value.last_chunk::<4>()
        {
            return Key {
                head: u32::from_le_bytes(*head).into(),
                tail: u32::from_le_bytes(*tail).into(),
                len,
            };
        }

        let head = value.iter().fold(0, |head, byte| head << 8 | u64::from(*byte));
        Key { head, tail: 0, len }
    }

    /// Returns the position at which the probe sequence of `key` starts. It is out of range if the table is empty.
    #[inline]
    fn first_position(&self, key: Key) -> usize {
        self.hasher.hash_one((key.head, key.tail, key.len)) as usize & self.slots.len().wrapping_sub(1)
    }
}

/// Returns the first 8 bytes of `value`, padded with zeros, as an integer that sorts like them.
#[inline]
fn sortable_prefix(value: &[u8]) -> u64 {
    let mut prefix = [0; 8];
    for (slot, byte) in prefix.iter_mut().zip(value) {
        *slot = *byte;
    }
    u64::from_be_bytes(prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_strings_share_id() {
        let mut interner = StringInterner::default();
        let values: Vec<String> = (0..1000).map(|n| "x".repeat(n % 100) + &(n / 100).to_string()).collect();
        for _ in 0..2 {
            for (id, value) in values.iter().enumerate() {
                assert_eq!(interner.intern(value.as_bytes()), id as u32);
            }
        }
        assert_eq!(interner.len(), values.len());
        let mut sorted: Vec<_> = values.iter().map(String::as_bytes).zip(0..).collect();
        sorted.sort_unstable();
        assert_eq!(interner.sorted().collect::<Vec<_>>(), sorted);
        assert_eq!(interner.find(b"x9"), Some(901));
        assert_eq!(interner.get(901), b"x9");
        assert_eq!(interner.find(b""), None);
        assert_eq!((interner.intern(b""), interner.get(1000)), (1000, &b""[..]));
    }
}
