//! The identity of a cluster.

use std::fmt;

use xxhash_rust::xxh3::xxh3_64;

/// Identifies a cluster by the object store that its members share. Members with different IDs refuse each other's
/// gossip and calls, so two clusters stay apart when one reuses an address of the other.
///
/// A member has no ID if its credentials are read-only and no other member has prepared the store yet. All members accept it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterId(pub(crate) u64);

impl ClusterId {
    /// Derives the ID from the content of the object that names the cluster. Any content is valid.
    pub fn from_content(content: &[u8]) -> Self {
        Self(xxh3_64(content))
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        u64::from_str_radix(text, 16).ok().map(Self)
    }

    /// Returns `true` if both IDs are known, and differ.
    pub(crate) fn conflict(own: Option<Self>, other: Option<Self>) -> bool {
        own.zip(other).is_some_and(|(own, other)| own != other)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
