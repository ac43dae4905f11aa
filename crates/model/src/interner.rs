//! String interning.

use std::hash::{BuildHasher as _, Hasher as _};

use hashbrown::{DefaultHashBuilder, HashTable};

/// Assigns dense IDs, starting at 0, to distinct byte strings.
///
/// The strings are stored contiguously, because lookups in a large table are dominated by cache misses. The
/// total capacity is 4 GiB.
#[derive(Clone, Debug, Default)]
pub struct StringInterner {
    bytes: Vec<u8>,
    ends: Vec<u32>,
    ids: HashTable<u32>,
    hasher: DefaultHashBuilder,
}

impl StringInterner {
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
        self.ids.find(hash(&self.hasher, value), |id| self.get(*id) == value).copied()
    }

    /// Returns the ID of `value`, inserting it if necessary.
    pub fn intern(&mut self, value: &[u8]) -> u32 {
        let Self { bytes, ends, ids, hasher } = self;
        let entry = ids.entry(
            hash(hasher, value),
            |id| resolve(bytes, ends, *id) == value,
            |id| hash(hasher, resolve(bytes, ends, *id)),
        );
        *entry
            .or_insert_with(|| {
                bytes.extend_from_slice(value);
                ends.push(bytes.len() as u32);
                ends.len() as u32 - 1
            })
            .get()
    }
}

#[inline]
fn resolve<'b>(bytes: &'b [u8], ends: &[u32], id: u32) -> &'b [u8] {
    let start = id.checked_sub(1).map_or(0, |previous| ends[previous as usize]);
    &bytes[start as usize..ends[id as usize] as usize]
}

#[inline]
fn hash(hasher: &DefaultHashBuilder, value: &[u8]) -> u64 {
    let mut hasher = hasher.build_hasher();
    hasher.write(value);
    hasher.finish()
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
