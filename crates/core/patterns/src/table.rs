//! Counts of lines by shape.
//!
//! A table that exceeds its memory limit is [generalized](crate::generalize). A *step* is one interval of a
//! histogram.

use rustc_hash::FxHashMap;
use skald_model::Timestamp;
use skald_model::varint::{put_length_prefixed, put_varint, take_length_prefixed, take_varint};

use crate::codec::{put_i64, take_i64};
use crate::generalize::{Rules, generalize};
use crate::shape::{MAX_SHAPE_BYTES, truncate};
use crate::{Extent, Shaper};

/// The default memory limit. A table that exceeds its limit is generalized down to half of the limit.
pub(crate) const MAX_BYTES: usize = if cfg!(test) { 256 << 10 } else { 16 << 20 };
/// A lower limit would leave no room for a few long histograms.
const MIN_LIMIT_BYTES: usize = MAX_BYTES / 16;
/// The estimated memory of a shape beside its text, example and histogram: its slot and three allocations.
const SHAPE_OVERHEAD_BYTES: usize = 224;
const STEP_BYTES: usize = size_of::<(Timestamp, u64)>();
const MAX_EXAMPLE_BYTES: usize = 1024;
const MAX_EXAMPLES: usize = 3;

/// Counts of lines by shape, in bounded memory. Tables of disjoint sets of lines merge in any order, with the
/// same result unless they are generalized.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ShapeTable {
    /// The keys are valid UTF-8. Generalized shapes contain wildcards.
    shapes: FxHashMap<Box<[u8]>, ShapeStats>,
    memory_bytes: usize,
    /// How far the limit is below [`MAX_BYTES`]. Storing the difference gives a default table the full limit.
    limit_reduction_bytes: usize,
    is_generalized: bool,
    /// Patterns from earlier generalizations. A new shape that matches one is counted under that pattern.
    rules: Rules,
}

/// Statistics of the lines of one shape.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ShapeStats {
    pub(crate) extent: Extent,
    bytes: u64,
    histogram: Vec<(Timestamp, u64)>,
    /// The start of the oldest line. Ties go to the line that sorts first, so that arrival order does not matter.
    example: Vec<u8>,
}

/// Statistics of the lines of a pattern. The default has no lines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LineStats {
    /// The number and time span of the lines.
    pub extent: Extent,
    /// The total length of the lines.
    pub bytes: u64,
    /// The start of each non-empty step, a multiple of the step, with its number of lines. Oldest first.
    pub histogram: Vec<(Timestamp, u64)>,
    /// Up to three lines, oldest first. Those from one table have different shapes.
    pub examples: Vec<Example>,
}

/// The lines of one shape in a [`ShapeTable`].
#[derive(Clone, Copy, Debug)]
pub struct CountedShape<'a> {
    /// The text that the lines share. Control characters stand for the rest.
    pub text: &'a str,
    /// The number and time span of the lines.
    pub extent: Extent,
    /// The total length of the lines.
    pub bytes: u64,
}

/// A line, truncated if it is long.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Example {
    /// Nanoseconds since the Unix epoch.
    pub timestamp: Timestamp,
    /// The line.
    pub line: Box<[u8]>,
}

impl ShapeTable {
    /// Counts a line. `step_nanos` is the resolution of the histograms, or 0 for no histograms.
    pub fn add(&mut self, shaper: &mut Shaper, timestamp: Timestamp, line: &[u8], step_nanos: i64) {
        self.update(shaper.shape(line), |stats| stats.add(timestamp, line, step_nanos));
        self.enforce_limit();
    }

    /// Lowers the memory at which the table is generalized, to no less than 1 MiB. The limit passes to the tables
    /// that this one is merged into, also in other processes.
    #[inline]
    pub fn lower_limit(&mut self, bytes: usize) {
        self.limit_reduction_bytes = MAX_BYTES - bytes.clamp(MIN_LIMIT_BYTES, self.limit_bytes());
    }

    /// Adds the counts of other lines.
    pub fn merge(&mut self, other: &Self) {
        self.lower_limit(other.limit_bytes());
        self.is_generalized |= other.is_generalized;
        for (shape, other) in &other.shapes {
            self.update(shape, |stats| stats.merge(other));
        }
        self.enforce_limit();
    }

    /// Returns `true` if shapes were generalized to bound memory. Every line is still counted.
    pub fn is_generalized(&self) -> bool {
        self.is_generalized
    }

    /// Returns the counts of all shapes, in an arbitrary order.
    pub fn counts(&self) -> impl Iterator<Item = CountedShape<'_>> {
        self.iter().map(|(text, stats)| CountedShape { text, extent: stats.extent, bytes: stats.bytes })
    }

    /// Returns the estimated memory usage in bytes.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Generalizes the table to about `target_bytes`, if it is larger.
    pub fn shrink_to(&mut self, target_bytes: usize) {
        // Generalizing can leave two shapes: the empty one and a lone wildcard. It cannot shrink their
        // histograms, whose size is bounded by the query's number of steps instead.
        if self.memory_bytes > target_bytes && self.shapes.len() > 2 {
            let mut rules = std::mem::take(&mut self.rules);
            generalize(self, &mut rules, target_bytes);
            self.rules = rules;
        }
    }

    /// Returns the shapes in an arbitrary order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &ShapeStats)> {
        self.shapes
            .iter()
            .map(|(shape, stats)| (str::from_utf8(shape).expect("a shape is valid UTF-8"), stats))
    }

    /// Counts the lines of `shape` under `general` instead.
    pub(crate) fn replace(&mut self, shape: &str, general: &str) {
        if let Some(removed) = self.shapes.remove(shape.as_bytes()) {
            self.is_generalized = true;
            self.memory_bytes -= SHAPE_OVERHEAD_BYTES + shape.len() + removed.heap_bytes();
            self.update(general.as_bytes(), |stats| stats.merge(&removed));
        }
    }

    /// Applies `change` to the statistics of `shape`, creating them if necessary, and accounts for their memory.
    #[inline]
    fn update(&mut self, shape: &[u8], change: impl FnOnce(&mut ShapeStats)) {
        let stats = match self.shapes.get_mut(shape) {
            Some(stats) => stats,
            None => {
                let shape = self.rules.apply(shape).unwrap_or(shape);
                self.shapes.entry(shape.into()).or_insert_with(|| {
                    self.memory_bytes += SHAPE_OVERHEAD_BYTES + shape.len();
                    ShapeStats::default()
                })
            }
        };

        self.memory_bytes -= stats.heap_bytes();
        change(stats);
        self.memory_bytes += stats.heap_bytes();
    }

    #[inline]
    fn enforce_limit(&mut self) {
        if self.memory_bytes > self.limit_bytes() {
            self.shrink_to(self.limit_bytes() / 2);
        }
    }

    #[inline]
    fn limit_bytes(&self) -> usize {
        MAX_BYTES - self.limit_reduction_bytes
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.is_generalized.into());
        put_varint(out, self.limit_bytes() as u64);
        put_varint(out, self.shapes.len() as u64);
        for (shape, stats) in &self.shapes {
            put_length_prefixed(out, shape);
            stats.encode(out);
        }
    }

    pub(crate) fn decode(input: &mut &[u8]) -> Option<Self> {
        let mut table = Self { is_generalized: take_varint(input)? != 0, ..Self::default() };
        table.lower_limit(usize::try_from(take_varint(input)?).ok()?);

        for _ in 0..take_varint(input)? {
            let shape = take_length_prefixed(input)?;
            if shape.len() > MAX_SHAPE_BYTES || str::from_utf8(shape).is_err() {
                return None;
            }
            let decoded = ShapeStats::decode(input)?;
            table.update(shape, |stats| *stats = decoded);
        }
        Some(table)
    }
}

impl ShapeStats {
    #[inline]
    fn add(&mut self, timestamp: Timestamp, line: &[u8], step_nanos: i64) {
        if timestamp <= self.extent.first {
            self.offer_example(timestamp, truncate(line, MAX_EXAMPLE_BYTES));
        }
        self.extent.add(timestamp);
        self.bytes = self.bytes.saturating_add(line.len() as u64);

        if step_nanos <= 0 {
            return;
        }
        if let Some((start, count)) = self.histogram.last_mut()
            && (*start..start.saturating_add(step_nanos)).contains(&timestamp)
        {
            *count += 1;
        } else {
            let start = timestamp.saturating_sub(timestamp.rem_euclid(step_nanos));
            add_steps(&mut self.histogram, &[(start, 1)]);
        }
    }

    fn merge(&mut self, other: &Self) {
        self.offer_example(other.extent.first, &other.example);
        self.extent.merge(other.extent);
        self.bytes = self.bytes.saturating_add(other.bytes);
        add_steps(&mut self.histogram, &other.histogram);
    }

    fn offer_example(&mut self, timestamp: Timestamp, line: &[u8]) {
        if self.extent.lines == 0 || (timestamp, line) < (self.extent.first, &self.example) {
            line.clone_into(&mut self.example);
        }
    }

    #[inline]
    fn heap_bytes(&self) -> usize {
        self.example.len() + self.histogram.len() * STEP_BYTES
    }

    fn encode(&self, out: &mut Vec<u8>) {
        self.extent.encode(out);
        put_varint(out, self.bytes);
        put_length_prefixed(out, &self.example);

        put_varint(out, self.histogram.len() as u64);
        for (start, count) in &self.histogram {
            put_i64(out, *start);
            put_varint(out, *count);
        }
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let extent = Extent::decode(input)?;
        let bytes = take_varint(input)?;
        let example = take_length_prefixed(input)?.to_vec();

        let mut histogram = Vec::new();
        for _ in 0..take_varint(input)? {
            let start = take_i64(input)?;
            let count = take_varint(input)?;
            histogram.push((start, count));
        }
        if !histogram.is_sorted_by(|(a, _), (b, _)| a < b) {
            return None;
        }
        Some(Self { extent, bytes, histogram, example })
    }
}

impl LineStats {
    /// Adds the statistics of other lines.
    pub fn merge(&mut self, other: &Self) {
        self.add_counts(other.extent, other.bytes, &other.histogram);
        self.examples.extend_from_slice(&other.examples);
        self.examples.sort();
        self.examples.dedup();
        self.examples.truncate(MAX_EXAMPLES);
    }

    pub(crate) fn from_shapes<'a>(shapes: impl Iterator<Item = &'a ShapeStats>) -> Self {
        let mut total = Self::default();
        let mut examples = Vec::new();
        for stats in shapes {
            total.add_counts(stats.extent, stats.bytes, &stats.histogram);
            examples.push((stats.extent.first, &stats.example[..]));
        }

        examples.sort_unstable();
        examples.dedup();
        let oldest = examples.into_iter().take(MAX_EXAMPLES);
        total.examples = oldest.map(|(timestamp, line)| Example { timestamp, line: line.into() }).collect();
        total
    }

    fn add_counts(&mut self, extent: Extent, bytes: u64, histogram: &[(Timestamp, u64)]) {
        self.extent.merge(extent);
        self.bytes = self.bytes.saturating_add(bytes);
        add_steps(&mut self.histogram, histogram);
    }
}

fn add_steps(histogram: &mut Vec<(Timestamp, u64)>, steps: &[(Timestamp, u64)]) {
    for (start, count) in steps {
        match histogram.binary_search_by_key(start, |(start, _)| *start) {
            Ok(index) => {
                let (_, total) = &mut histogram[index];
                *total = total.saturating_add(*count);
            }
            Err(index) => histogram.insert(index, (*start, *count)),
        }
    }
}
