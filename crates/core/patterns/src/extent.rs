//! The number and time span of a set of lines.

use skald_model::Timestamp;
use skald_model::varint::{put_varint, take_varint};

use crate::codec::{put_i64, take_i64};

/// The number and time span of a set of lines. The default is the empty set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The number of lines.
    pub lines: u64,
    /// The timestamp of the oldest line; the largest timestamp if there are no lines.
    pub first: Timestamp,
    /// The timestamp of the newest line; the smallest timestamp if there are no lines.
    pub last: Timestamp,
}

impl Default for Extent {
    fn default() -> Self {
        Self { lines: 0, first: Timestamp::MAX, last: Timestamp::MIN }
    }
}

impl Extent {
    /// Adds one line.
    #[inline]
    pub fn add(&mut self, timestamp: Timestamp) {
        self.merge(Self { lines: 1, first: timestamp, last: timestamp });
    }

    /// Adds a disjoint set of lines.
    #[inline]
    pub fn merge(&mut self, other: Self) {
        self.lines = self.lines.saturating_add(other.lines);
        self.first = self.first.min(other.first);
        self.last = self.last.max(other.last);
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        put_varint(out, self.lines);
        put_i64(out, self.first);
        put_i64(out, self.last);
    }

    pub(crate) fn decode(input: &mut &[u8]) -> Option<Self> {
        Some(Self { lines: take_varint(input)?, first: take_i64(input)?, last: take_i64(input)? })
    }
}
