//! The mergeable summary of a set of entries.

use crate::{Extent, Sample, ShapeTable};

/// What a scan learns about a set of entries. Summaries of disjoint sets merge in any order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Summary {
    /// The number and time span of the entries.
    pub extent: Extent,
    /// The shapes of the lines. Empty unless the query requested them.
    pub shapes: ShapeTable,
    /// A uniform sample of the entries. Empty unless the query requested it.
    pub sample: Sample,
}

impl Summary {
    /// Adds the summary of a disjoint set of entries.
    pub fn merge(&mut self, other: &Self) {
        self.extent.merge(other.extent);
        self.shapes.merge(&other.shapes);
        self.sample.merge(&other.sample);
    }

    /// Returns the estimated memory usage in bytes, in constant time.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.shapes.memory_bytes() + self.sample.memory_bytes()
    }

    /// Appends the wire format, which only processes of the same version exchange.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.extent.encode(out);
        self.shapes.encode(out);
        self.sample.encode(out);
    }

    /// Reads the output of [`Self::encode`] from the start of `input`. Returns `None` if it is malformed.
    pub fn decode(input: &mut &[u8]) -> Option<Self> {
        Some(Self {
            extent: Extent::decode(input)?,
            shapes: ShapeTable::decode(input)?,
            sample: Sample::decode(input)?,
        })
    }
}
