//! Order-independent digests of sets of entries.
//!
//! Two sources, such as replicas of a stream, can compare their digests to learn whether they hold the same
//! entries without exchanging them.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::labels::LabelsRef;
use crate::time::Timestamp;

/// The XXH3-128 hash of timestamp, line and structured metadata. Identifies an entry within its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryHash(pub u128);

impl EntryHash {
    /// Hashes an entry.
    ///
    /// Line and metadata are hashed separately in one shot each. For typical lines this is twice as fast as a
    /// streaming hasher, and it keeps the boundary between line and metadata unambiguous.
    pub fn new(timestamp: Timestamp, line: &[u8], metadata: LabelsRef<'_>) -> Self {
        let mut parts = [0; 40];
        parts[..8].copy_from_slice(&timestamp.to_le_bytes());
        parts[8..24].copy_from_slice(&xxh3_128(line).to_le_bytes());
        if metadata.is_empty() {
            return EntryHash(xxh3_128(&parts[..24]));
        }
        parts[24..].copy_from_slice(&xxh3_128(metadata.packed()).to_le_bytes());
        EntryHash(xxh3_128(&parts))
    }
}

/// An order-independent digest of a set of entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// Number of entries.
    pub count: u64,
    /// Sum of the entry hashes, modulo 2^128.
    pub sum: u128,
}

impl Digest {
    /// Adds one entry.
    pub fn add(&mut self, hash: EntryHash) {
        self.count += 1;
        self.sum = self.sum.wrapping_add(hash.0);
    }

    /// Removes the entries of a subset.
    pub fn subtract(&mut self, subset: &Digest) {
        self.count = self.count.wrapping_sub(subset.count);
        self.sum = self.sum.wrapping_sub(subset.sum);
    }

    /// Adds the entries of a disjoint set.
    pub fn merge(&mut self, other: &Digest) {
        self.count += other.count;
        self.sum = self.sum.wrapping_add(other.sum);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn digest_is_independent_of_order_and_split(lines in proptest::collection::vec(".{0,8}", 0..20), split in 0usize..20) {
            let hashes: Vec<_> = lines.iter().enumerate()
                .map(|(i, l)| EntryHash::new(i as i64, l.as_bytes(), LabelsRef::EMPTY)).collect();
            let mut all = Digest::default();
            for h in hashes.iter() { all.add(*h); }
            let (mut a, mut b) = (Digest::default(), Digest::default());
            let split = split.min(hashes.len());
            hashes[split..].iter().rev().for_each(|h| a.add(*h));
            hashes[..split].iter().for_each(|h| b.add(*h));
            let before_merge = a;
            a.merge(&b);
            prop_assert_eq!(a, all);
            a.subtract(&b);
            prop_assert_eq!(a, before_merge);
        }
    }

    #[test]
    fn hash_covers_timestamp_line_and_metadata() {
        let m = crate::Labels::from_pairs([("a", "b")]);
        let base = EntryHash::new(1, b"x", LabelsRef::EMPTY);
        assert_ne!(base, EntryHash::new(2, b"x", LabelsRef::EMPTY));
        assert_ne!(base, EntryHash::new(1, b"y", LabelsRef::EMPTY));
        assert_ne!(base, EntryHash::new(1, b"x", m.as_ref()));
    }
}
