//! String interning.

use std::hash::BuildHasher as _;

use hashbrown::{DefaultHashBuilder, HashTable};

/// Assigns dense IDs, starting at 0, to distinct byte strings.
///
/// Lookups in a large table are dominated by cache misses, so the strings are stored contiguously, and the table
/// alone identifies those of up to 16 bytes. The total capacity is 4 GiB.
#[derive(Clone, Debug, Default)]
pub struct StringInterner {
    bytes: Vec<u8>,
    ends: Vec<u32>,
    ids: HashTable<(Key, u32)>,
    hasher: DefaultHashBuilder,
}

/// The length of a string, and its first and last bytes. They cover a string of up to 16 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C, packed(4))]
struct Key {
    head: u64,
    tail: u64,
    len: u32,
}

impl Key {
    #[inline]
    fn new(value: &[u8]) -> Self {
        // The chunk size is inferred: 8 bytes in the first branch and 4 in the second. The chunks may
        // overlap.
        let (head, tail) = if let (Some(head), Some(tail)) = (value.first_chunk(), value.last_chunk()) {
            (u64::from_le_bytes(*head), u64::from_le_bytes(*tail))
        } else if let (Some(head), Some(tail)) = (value.first_chunk(), value.last_chunk()) {
            (u32::from_le_bytes(*head).into(), u32::from_le_bytes(*tail).into())
        } else {
            (value.iter().fold(0, |head, byte| head << 8 | u64::from(*byte)), 0)
        };
        Self { head, tail, len: value.len() as u32 }
    }

    /// Returns `true` if the key covers the whole string, so that equal keys imply equal strings.
    #[inline]
    fn is_exact(self) -> bool {
        self.len <= 16
    }

    #[inline]
    fn hash<'v>(self, hasher: &DefaultHashBuilder, value: impl FnOnce() -> &'v [u8]) -> u64 {
        if self.is_exact() {
            hasher.hash_one((self.head, self.tail, self.len))
        } else {
            hasher.hash_one(value())
        }
    }
}

impl StringInterner {
    /// Returns the approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.bytes.capacity() + size_of::<u32>() * self.ends.capacity() + self.ids.allocation_size()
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
        resolve(&self.bytes, &self.ends, id)
    }

    /// Returns the ID of `value`, if it is interned.
    #[inline]
    pub fn find(&self, value: &[u8]) -> Option<u32> {
        let key = Key::new(value);
        let is_match = |(found, id): &(Key, u32)| *found == key && (key.is_exact() || self.get(*id) == value);
        self.ids.find(key.hash(&self.hasher, || value), is_match).map(|(_, id)| *id)
    }

    /// Returns all strings with their IDs, in lexicographic order.
    pub fn sorted(&self) -> impl Iterator<Item = (&[u8], u32)> {
        // Comparing a prefix as an integer avoids most memory comparisons.
        let sort_key = |id: u32| {
            let (value, mut prefix) = (self.get(id), [0; 8]);
            prefix.iter_mut().zip(value).for_each(|(slot, byte)| *slot = *byte);
            (u64::from_be_bytes(prefix), id)
        };
        let mut keys: Vec<_> = (0..self.len() as u32).map(sort_key).collect();
        keys.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| self.get(a.1).cmp(self.get(b.1))));
        keys.into_iter().map(|(_, id)| (self.get(id), id))
    }

    /// Returns the ID of `value`, inserting it if necessary.
    #[inline]
    pub fn intern(&mut self, value: &[u8]) -> u32 {
        self.find(value).unwrap_or_else(|| self.insert(value))
    }

    fn insert(&mut self, value: &[u8]) -> u32 {
        let Self { bytes, ends, ids, hasher } = self;
        let entry = (Key::new(value), ends.len() as u32);
        bytes.extend_from_slice(value);
        ends.push(bytes.len() as u32);
        let hash = |(key, id): &(Key, u32)| key.hash(hasher, || resolve(bytes, ends, *id));
        ids.insert_unique(hash(&entry), entry, hash);
        entry.1
    }
}

#[inline]
fn resolve<'b>(bytes: &'b [u8], ends: &[u32], id: u32) -> &'b [u8] {
    let start = id.checked_sub(1).map_or(0, |previous| ends[previous as usize]);
    &bytes[start as usize..ends[id as usize] as usize]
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
        assert_eq!(interner.find(b"x9"), Some(901));
        assert_eq!(interner.get(901), b"x9");
        assert_eq!(interner.find(b""), None);
        assert_eq!((interner.intern(b""), interner.get(1000)), (1000, &b""[..]));
    }
}
