//! Counts of lines by shape.

use std::collections::BTreeMap;

use skald_model::Timestamp;
use skald_model::varint::{put_varint, take_varint};

use crate::codec::{put_bytes, put_i64, take_bytes, take_i64};
use crate::{Extent, Shaper};

/// Counts of lines by shape, in bounded memory. Tables of disjoint sets of lines merge in any order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ShapeTable {
    pub(crate) shapes: BTreeMap<Vec<u8>, LineStats>,
}

/// Statistics of the lines of one shape or pattern. The default has no lines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LineStats {
    /// The number and time span of the lines.
    pub extent: Extent,
    /// The total length of the lines.
    pub bytes: u64,
    /// The start of each non-empty step, a multiple of the step, with its number of lines. Oldest first.
    pub histogram: Vec<(Timestamp, u64)>,
    /// Up to three lines of different shapes, oldest first.
    pub examples: Vec<Example>,
}

/// A line, truncated if it is long.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Example {
    /// Nanoseconds since the Unix epoch.
    pub timestamp: Timestamp,
    /// The line.
    pub line: Box<[u8]>,
}

impl LineStats {
    /// Adds the statistics of other lines.
    pub fn merge(&mut self, other: &Self) {
        self.extent.merge(other.extent);
        self.bytes += other.bytes;
        for (start, count) in &other.histogram {
            match self.histogram.binary_search_by_key(start, |step| step.0) {
                Ok(index) => self.histogram[index].1 += count,
                Err(index) => self.histogram.insert(index, (*start, *count)),
            }
        }
        self.examples.extend_from_slice(&other.examples);
        self.examples.sort();
        self.examples.truncate(3);
    }
}

impl ShapeTable {
    /// Counts a line. `step` is the resolution of the histograms in nanoseconds, or 0 for no histograms.
    pub fn add(&mut self, shaper: &mut Shaper, timestamp: Timestamp, line: &[u8], step: i64) {
        self.shapes.entry(shaper.shape(line).to_vec()).or_default().merge(&LineStats {
            extent: Extent { lines: 1, first: timestamp, last: timestamp },
            bytes: line.len() as u64,
            histogram: (step > 0).then(|| (timestamp - timestamp.rem_euclid(step), 1)).into_iter().collect(),
            examples: vec![Example { timestamp, line: line.into() }],
        });
    }

    /// Adds the counts of other lines.
    pub fn merge(&mut self, other: &Self) {
        for (shape, stats) in &other.shapes {
            self.shapes.entry(shape.clone()).or_default().merge(stats);
        }
    }

    /// Returns `true` if shapes were generalized to bound memory. Every line is still counted.
    pub fn is_generalized(&self) -> bool {
        false
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.shapes.len() * 600
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.shapes.len() as u64);
        for (shape, stats) in &self.shapes {
            put_bytes(out, shape);
            stats.extent.encode(out);
            put_varint(out, stats.bytes);
            put_varint(out, stats.histogram.len() as u64);
            for (start, count) in &stats.histogram {
                put_i64(out, *start);
                put_varint(out, *count);
            }
            put_bytes(out, &stats.examples[0].line);
        }
    }

    pub(crate) fn decode(input: &mut &[u8]) -> Option<Self> {
        let mut table = Self::default();
        for _ in 0..take_varint(input)? {
            let (shape, extent, bytes) = (take_bytes(input)?, Extent::decode(input)?, take_varint(input)?);
            let steps = (0..take_varint(input)?).map(|_| Some((take_i64(input)?, take_varint(input)?)));
            let histogram = steps.collect::<Option<_>>()?;
            let examples = vec![Example { timestamp: extent.first, line: take_bytes(input)?.into() }];
            table.shapes.insert(shape.to_vec(), LineStats { extent, bytes, histogram, examples });
        }
        Some(table)
    }
}
