//! Volume aggregation: entry, byte and chunk counts per stream group and time step.
//!
//! A *chunk* is the part of a stream stored in one block or memtable. A chunk within a single step
//! is counted exactly. For a chunk that spans steps, only the first and last timestamps are known, so its
//! entries and bytes are prorated over that interval. The prorated parts sum to the chunk's totals.

use std::collections::BTreeMap;

use crate::error::{Error, Result};
use crate::labels::{Labels, LabelsRef};
use crate::time::{TimeRange, Timestamp};

/// Maximum number of (group, step) points in a result. Each uses about 40 bytes, excluding labels.
const MAX_POINTS: usize = 1 << 20;

/// Without `round_to_kib`, a block is prorated only if it has at least this many rows, whose timestamps would take
/// dozens of requests to read.
const MIN_PRORATED_ROWS: u64 = 1 << 20;
/// The time range must also be this many times as long as the block, which bounds the error.
const MIN_RANGE_TO_BLOCK_RATIO: u64 = 32;

const KIB: u64 = 1 << 10;

/// How streams are grouped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum VolumeGroups {
    /// One group per stream.
    #[default]
    Streams,
    /// Group by the values of these labels, which are sorted by name. A group has only these labels.
    Labels(Vec<String>),
    /// One group per label name, containing all streams with that label. An empty list selects all names. A
    /// group has the single label `name="name"`.
    Names(Vec<String>),
}

/// Parameters of a volume aggregation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct VolumeSpec {
    /// Step length in nanoseconds. 0 means a single unbounded step.
    pub step: i64,
    /// The timestamp at which step 0 starts.
    pub origin: Timestamp,
    /// How streams are grouped.
    pub groups: VolumeGroups,
    /// Rounds each chunk's bytes to the nearest KiB, like Loki's index.
    pub round_to_kib: bool,
    /// Whether to compute [`StepVolume::stored_bytes`], which takes longer than the other counts.
    pub stored: bool,
}

/// The volume of a group in one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepVolume {
    /// The step index; see [`VolumeSpec::step_index`].
    pub step: i64,
    /// Number of chunks that overlap the step.
    pub chunks: u64,
    /// Number of entries.
    pub entries: u64,
    /// Bytes of lines and structured metadata.
    pub bytes: u64,
    /// The entries' share of the size of their blocks. 0 without [`VolumeSpec::stored`].
    pub stored_bytes: u64,
    /// The part of `stored_bytes` that is an estimate for unflushed entries.
    pub estimated_bytes: u64,
}

impl StepVolume {
    fn merge(&mut self, other: &Self) {
        self.chunks += other.chunks;
        self.entries += other.entries;
        self.bytes += other.bytes;
        self.stored_bytes += other.stored_bytes;
        self.estimated_bytes += other.estimated_bytes;
    }
}

/// The volume of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupVolume {
    /// The group's labels; see [`VolumeGroups`].
    pub labels: Labels,
    /// Sorted by step index, without duplicates.
    pub steps: Vec<StepVolume>,
}

/// Statistics for the part of a stream stored in one block or memtable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    /// Timestamp of the oldest entry.
    pub min_ts: Timestamp,
    /// Timestamp of the newest entry.
    pub max_ts: Timestamp,
    /// Number of entries.
    pub entries: u64,
    /// Bytes of lines and structured metadata.
    pub bytes: u64,
    /// The chunk's share of the size of its block, or 0 if it was not computed.
    pub stored_bytes: u64,
}

impl Chunk {
    /// Returns the portion of `total` that falls into `range`, if it is spread evenly over the chunk.
    fn portion_in(&self, total: u64, range: TimeRange) -> u64 {
        // Subtracting cumulative portions makes the portions of adjacent ranges add up exactly, despite rounding.
        self.portion_before(total, range.end) - self.portion_before(total, range.start)
    }

    fn portion_before(&self, total: u64, end: Timestamp) -> u64 {
        let span = i128::from(self.max_ts) - i128::from(self.min_ts) + 1;
        let elapsed = i128::from(end) - i128::from(self.min_ts);
        u64::try_from(i128::from(total) * elapsed / span).unwrap_or(0)
    }
}

impl VolumeSpec {
    /// Returns the index of the step that contains `t`.
    pub fn step_index(&self, t: Timestamp) -> i64 {
        if self.step > 0 { t.saturating_sub(self.origin).div_euclid(self.step) } else { 0 }
    }

    /// Returns the exclusive end timestamp of step `index`.
    pub fn step_end(&self, index: i64) -> Timestamp {
        if self.step <= 0 {
            return Timestamp::MAX;
        }
        index.saturating_add(1).saturating_mul(self.step).saturating_add(self.origin)
    }

    /// Returns `true` if a query over `range` prorates the chunks of a block instead of counting their timestamps.
    /// The block has `rows` rows in the time range `span`.
    pub fn prorates_block(&self, range: TimeRange, rows: u64, span: TimeRange) -> bool {
        let is_small_part =
            span.end.abs_diff(span.start) <= range.end.abs_diff(range.start) / MIN_RANGE_TO_BLOCK_RATIO;
        self.round_to_kib || (rows >= MIN_PRORATED_ROWS && is_small_part)
    }

    fn round_bytes(&self, bytes: u64) -> u64 {
        if self.round_to_kib { bytes.saturating_add(KIB / 2) / KIB * KIB } else { bytes }
    }
}

/// Reserves the given number of additional bytes from a memory budget, or fails.
type Charge = Box<dyn Fn(usize) -> Result<()> + Send + Sync>;

/// Accumulates volumes by group and step.
pub struct VolumeCollector {
    spec: VolumeSpec,
    range: TimeRange,
    groups: BTreeMap<Labels, Vec<StepVolume>>,
    points: usize,
    charge: Charge,
}

impl VolumeCollector {
    /// Creates a collector for entries in `range`.
    pub fn new(spec: VolumeSpec, range: TimeRange) -> Self {
        Self { spec, range, groups: BTreeMap::new(), points: 0, charge: Box::new(|_| Ok(())) }
    }

    /// Calls `charge` with the size in bytes of each new group and point. Its errors are returned by the method
    /// that adds them.
    #[must_use]
    pub fn with_charge(self, charge: impl Fn(usize) -> Result<()> + Send + Sync + 'static) -> Self {
        Self { charge: Box::new(charge), ..self }
    }

    /// Returns the aggregation parameters.
    pub fn spec(&self) -> &VolumeSpec {
        &self.spec
    }

    /// Adds a chunk of the stream with `labels`, prorating its totals over the steps that it overlaps.
    ///
    /// # Errors
    /// Fails if the result exceeds 2^20 points.
    pub fn add_chunk(&mut self, labels: &Labels, chunk: &Chunk) -> Result<()> {
        let steps = self.prorate(chunk);
        self.add_steps(labels, &steps)
    }

    /// Adds exact per-step counts for a chunk of the stream with `labels`. With [`VolumeSpec::round_to_kib`],
    /// each step is rounded.
    ///
    /// # Errors
    /// Fails if the result exceeds 2^20 points.
    pub fn add_exact(&mut self, labels: &Labels, mut steps: Vec<StepVolume>) -> Result<()> {
        for step in &mut steps {
            step.bytes = self.spec.round_bytes(step.bytes);
        }
        self.add_steps(labels, &steps)
    }

    /// Merges a group from another collector with the same spec.
    ///
    /// # Errors
    /// Fails if the result exceeds 2^20 points.
    pub fn merge(&mut self, group: GroupVolume) -> Result<()> {
        self.add_to_group(group.labels, &group.steps)
    }

    /// Returns the groups, sorted by labels.
    pub fn finish(self) -> Vec<GroupVolume> {
        self.groups.into_iter().map(|(labels, steps)| GroupVolume { labels, steps }).collect()
    }

    fn add_steps(&mut self, labels: &Labels, steps: &[StepVolume]) -> Result<()> {
        if steps.is_empty() {
            return Ok(());
        }

        match &self.spec.groups {
            VolumeGroups::Streams => self.add_to_group(labels.clone(), steps),
            VolumeGroups::Labels(names) => {
                let group = Labels::from_pairs(labels.iter().filter(|(n, _)| contains_name(names, n)));
                self.add_to_group(group, steps)
            }
            VolumeGroups::Names(names) => {
                let present: Vec<Labels> = labels
                    .iter()
                    .filter(|(name, _)| names.is_empty() || contains_name(names, name))
                    .map(|(name, _)| Labels::from_pairs([(name, name)]))
                    .collect();
                present.into_iter().try_for_each(|group| self.add_to_group(group, steps))
            }
        }
    }

    fn add_to_group(&mut self, labels: Labels, steps: &[StepVolume]) -> Result<()> {
        let group_bytes = size_of::<GroupVolume>() + labels.packed().len();
        let existing = self.groups.entry(labels).or_insert_with(|| Vec::with_capacity(steps.len()));
        let before = existing.len();
        merge_steps(existing, steps);

        let new_points = existing.len() - before;
        if new_points > 0 {
            let new_group_bytes = if before == 0 { group_bytes } else { 0 };
            (self.charge)(new_group_bytes + new_points * size_of::<StepVolume>())?;
        }

        self.points += new_points;
        if self.points > MAX_POINTS {
            return Err(Error::over_limit(
                "volume points",
                format!(
                    "volume result has more than {MAX_POINTS} points; use a larger step, fewer labels, a narrower \
                 selector or a shorter time range"
                ),
            ));
        }
        Ok(())
    }

    /// Distributes a chunk's totals evenly over the steps that it overlaps.
    fn prorate(&self, chunk: &Chunk) -> Vec<StepVolume> {
        let bytes = self.spec.round_bytes(chunk.bytes);
        let overlap = self.range.intersect(&TimeRange::inclusive(chunk.min_ts, chunk.max_ts));

        let mut steps = Vec::new();
        let mut start = overlap.start;
        while start < overlap.end {
            let step = self.spec.step_index(start);
            let end = self.spec.step_end(step).min(overlap.end);
            let range = TimeRange::new(start, end);

            let part = StepVolume {
                step,
                chunks: 1,
                entries: chunk.portion_in(chunk.entries, range),
                bytes: chunk.portion_in(bytes, range),
                stored_bytes: chunk.portion_in(chunk.stored_bytes, range),
                estimated_bytes: 0,
            };
            // Empty parts are omitted, except that a query with a single step counts every overlapping chunk.
            if part.entries > 0 || part.bytes > 0 || self.spec.step <= 0 {
                steps.push(part);
            }
            start = end;
        }
        steps
    }
}

fn contains_name(names: &[String], name: &str) -> bool {
    names.iter().any(|n| n == name)
}

/// Merges `additional` into `existing`. Both are sorted by step index.
fn merge_steps(existing: &mut Vec<StepVolume>, additional: &[StepVolume]) {
    for new in additional {
        match existing.binary_search_by_key(&new.step, |s| s.step) {
            Ok(index) => existing[index].merge(new),
            Err(index) => existing.insert(index, *new),
        }
    }
}

/// Returns the total length of the metadata's names and values, which is how it counts toward volume.
pub fn metadata_text_bytes(metadata: LabelsRef<'_>) -> u64 {
    metadata.iter_bytes().map(|(name, value)| (name.len() + value.len()) as u64).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        Labels::from_pairs(pairs.iter().copied())
    }

    fn collector(step: i64, groups: VolumeGroups, range: TimeRange) -> VolumeCollector {
        VolumeCollector::new(
            VolumeSpec { step, origin: 0, groups, round_to_kib: false, stored: false },
            range,
        )
    }

    #[test]
    fn prorates_only_large_blocks_of_long_queries() {
        let spec = VolumeSpec {
            step: 0,
            origin: 0,
            groups: VolumeGroups::Streams,
            round_to_kib: false,
            stored: false,
        };
        let span = TimeRange::new(0, 10);
        assert!(spec.prorates_block(TimeRange::new(5, 325), MIN_PRORATED_ROWS, span));
        assert!(!spec.prorates_block(TimeRange::new(5, 324), MIN_PRORATED_ROWS, span));
        assert!(!spec.prorates_block(TimeRange::ALL, MIN_PRORATED_ROWS - 1, span));
    }

    #[test]
    fn prorates_chunks_across_steps() {
        let mut c = collector(10, VolumeGroups::Streams, TimeRange::new(0, 30));
        let a = labels(&[("app", "a")]);
        c.add_chunk(&a, &Chunk { min_ts: 12, max_ts: 19, entries: 3, bytes: 100, ..Chunk::default() })
            .unwrap();
        c.add_chunk(&a, &Chunk { min_ts: 15, max_ts: 34, entries: 20, bytes: 200, ..Chunk::default() })
            .unwrap();
        let steps = vec![
            StepVolume { step: 1, chunks: 2, entries: 3 + 5, bytes: 100 + 50, ..StepVolume::default() },
            StepVolume { step: 2, chunks: 1, entries: 10, bytes: 100, ..StepVolume::default() },
        ];
        assert_eq!(c.finish(), [GroupVolume { labels: a, steps }]);
    }

    #[test]
    fn steps_start_at_the_origin() {
        let spec = VolumeSpec {
            step: 10,
            origin: 3,
            groups: VolumeGroups::Streams,
            round_to_kib: false,
            stored: false,
        };
        assert_eq!([2, 3, 12, 13].map(|t| spec.step_index(t)), [-1, 0, 0, 1]);
        assert_eq!([-1, 0].map(|index| spec.step_end(index)), [3, 13]);
    }

    #[test]
    fn groups_by_labels_or_names() {
        let chunk = Chunk { min_ts: 0, max_ts: 5, entries: 1, bytes: 10, ..Chunk::default() };
        let streams = [
            labels(&[("app", "a"), ("pod", "1")]),
            labels(&[("app", "a"), ("pod", "2")]),
            labels(&[("x", "y")]),
        ];
        let check = |groups: VolumeGroups, expected: &[(&str, u64)]| {
            let mut c = collector(0, groups, TimeRange::ALL);
            for s in streams.iter() {
                c.add_chunk(s, &chunk).unwrap();
            }
            let got: Vec<_> = c.finish().iter().map(|g| (g.labels.to_string(), g.steps[0].bytes)).collect();
            let expected: Vec<_> = expected.iter().map(|(l, b)| ((*l).to_owned(), *b)).collect();
            assert_eq!(got, expected);
        };
        check(VolumeGroups::Labels(vec!["app".into()]), &[("{}", 10), (r#"{app="a"}"#, 20)]);
        check(VolumeGroups::Names(vec!["app".into()]), &[(r#"{app="app"}"#, 20)]);
        let all = [(r#"{app="app"}"#, 20), (r#"{pod="pod"}"#, 20), (r#"{x="x"}"#, 10)];
        check(VolumeGroups::Names(vec![]), &all);
    }

    #[test]
    fn rounds_each_chunk_to_kib() {
        let spec = VolumeSpec {
            step: 0,
            origin: 0,
            groups: VolumeGroups::Streams,
            round_to_kib: true,
            stored: false,
        };
        let mut c = VolumeCollector::new(spec, TimeRange::ALL);
        for bytes in [511, 512, 2000] {
            c.add_chunk(
                &Labels::empty(),
                &Chunk { min_ts: 0, max_ts: 0, entries: 1, bytes, ..Chunk::default() },
            )
            .unwrap();
        }
        assert_eq!(c.finish()[0].steps[0].bytes, 1024 + 2048);
    }

    #[test]
    fn rejects_too_many_points() {
        let mut c = collector(1, VolumeGroups::Streams, TimeRange::ALL);
        let n = MAX_POINTS as i64;
        let chunk = Chunk { min_ts: 0, max_ts: n, entries: n as u64 + 1, bytes: 1, ..Chunk::default() };
        let error = c.add_chunk(&Labels::empty(), &chunk).unwrap_err();
        assert!(error.message.contains("larger step"), "{error}");
    }

    proptest! {
        #[test]
        fn prorated_parts_sum_to_total(
            start in -100i64..100, length in 0i64..100, step in 1i64..50, entries in 0u64..1000, bytes in 0u64..1000,
            split in -50i64..150,
        ) {
            let chunk = Chunk { min_ts: start, max_ts: start + length, entries, bytes, ..Chunk::default() };
            let total = |ranges: &[TimeRange]| {
                let mut sum = (0, 0);
                for range in ranges {
                    let mut c = collector(step, VolumeGroups::Streams, *range);
                    c.add_chunk(&Labels::empty(), &chunk).unwrap();
                    for s in c.finish().iter().flat_map(|g| &g.steps) {
                        prop_assert!(range.start < (s.step + 1) * step && s.step * step < range.end);
                        sum = (sum.0 + s.entries, sum.1 + s.bytes);
                    }
                }
                prop_assert_eq!(sum, (entries, bytes));
                Ok(())
            };
            total(&[TimeRange::new(-1000, 1000)])?;
            total(&[TimeRange::new(-1000, split), TimeRange::new(split, 1000)])?;
        }
    }
}
