//! Deduplication of entries across blocks. Duplicates can occur only where blocks contain the same stream
//! over overlapping time spans.

use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::{EntryHash, Labels, Timestamp};

/// Memory per identity in a hash table, including spare capacity.
const IDENTITY_BYTES: usize = 32;

/// An inclusive time range.
pub(crate) type Span = (Timestamp, Timestamp);

/// The time spans in which more than one block contains a stream. They are disjoint and sorted.
#[derive(Clone, Debug)]
pub(crate) struct Overlap(Arc<[Span]>);

impl Overlap {
    /// Computes the overlap from the stream's time span in each block that contains it.
    pub(crate) fn from_spans(mut spans: Vec<Span>) -> Self {
        spans.sort_unstable();
        let mut overlap: Vec<Span> = Vec::new();
        let mut max_end: Option<Timestamp> = None;
        for (min, max) in spans {
            if let Some(end) = max_end.filter(|end| min <= *end) {
                let end = end.min(max);
                match overlap.last_mut() {
                    Some(last) if min <= last.1 => last.1 = last.1.max(end),
                    _ => overlap.push((min, end)),
                }
            }
            max_end = max_end.max(Some(max));
        }
        Self(overlap.into())
    }

    /// Returns `true` if the span intersects the overlap, so that its block needs deduplication.
    pub(crate) fn intersects(&self, (min, max): Span) -> bool {
        let index = self.0.partition_point(|span| span.1 < min);
        self.0.get(index).is_some_and(|span| span.0 <= max)
    }

    fn contains(&self, timestamp: Timestamp) -> bool {
        self.intersects((timestamp, timestamp))
    }
}

/// Calls `f` with the indexes of every pair of overlapping spans, lower index first.
pub(crate) fn for_each_overlap(spans: &[Span], mut f: impl FnMut(usize, usize)) {
    let mut by_start: Vec<usize> = (0..spans.len()).collect();
    by_start.sort_unstable_by_key(|n| spans[*n].0);
    let mut active: Vec<usize> = Vec::new();
    for n in by_start {
        active.retain(|o| spans[*o].1 >= spans[n].0);
        active.iter().for_each(|o| f(n.min(*o), n.max(*o)));
        active.push(n);
    }
}

/// Identities of scanned entries that may also occur in another block, by stream labels.
#[derive(Debug, Default)]
pub(crate) struct SeenEntries {
    sets: FxHashMap<Labels, FxHashSet<EntryHash>>,
    count: usize,
}

/// Overlaps with other blocks, keyed by the stream's ordinal in its block.
pub(crate) type OverlapByStream = FxHashMap<u32, Overlap>;

impl SeenEntries {
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// Returns the estimated memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.count * IDENTITY_BYTES
    }

    /// Returns `false` if the entry is a duplicate. Only entries within `overlap` are hashed and recorded.
    pub(crate) fn insert(
        &mut self,
        overlap: Option<&Overlap>,
        labels: &Labels,
        timestamp: Timestamp,
        identity: impl FnOnce() -> EntryHash,
    ) -> bool {
        if !overlap.is_some_and(|o| o.contains(timestamp)) {
            return true;
        }
        let inserted = match self.sets.get_mut(labels) {
            Some(set) => set.insert(identity()),
            None => {
                self.sets.insert(labels.clone(), FxHashSet::from_iter([identity()]));
                true
            }
        };
        self.count += usize::from(inserted);
        inserted
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn adjacent_spans_overlap_at_shared_endpoint() {
        let overlap = Overlap::from_spans(vec![(0, 10), (10, 20), (21, 30)]);
        assert_eq!(&*overlap.0, &[(10, 10)]);
        assert!(overlap.intersects((0, 10)) && overlap.intersects((10, 20)) && !overlap.intersects((21, 30)));
    }

    #[test]
    fn deduplicates_only_within_overlap() {
        let overlap = Overlap::from_spans(vec![(0, 10), (8, 20)]);
        let labels = Labels::from_pairs([("a", "b")]);
        let mut seen = SeenEntries::default();
        let identity = |timestamp| move || EntryHash::new(timestamp, b"line", Labels::empty().as_ref());
        for timestamp in [5, 9] {
            assert!(seen.insert(Some(&overlap), &labels, timestamp, identity(timestamp)));
        }
        assert_eq!(seen.len(), 1);
        assert!(!seen.insert(Some(&overlap), &labels, 9, identity(9)));
        assert!(seen.insert(Some(&overlap), &labels, 15, identity(15)));
        assert!(seen.insert(None, &labels, 9, identity(9)));
        assert_eq!(seen.len(), 1);
    }

    proptest! {
        #[test]
        fn finds_all_overlapping_pairs(spans in prop::collection::vec((0i64..40, 0i64..10), 0..8)) {
            let spans: Vec<Span> = spans.into_iter().map(|(min, length)| (min, min + length)).collect();
            let mut found = Vec::new();
            for_each_overlap(&spans, |a, b| found.push((a, b)));
            found.sort_unstable();
            let pairs = (0..spans.len()).flat_map(|a| (a + 1..spans.len()).map(move |b| (a, b)));
            let overlap = |(a, b): &(usize, usize)| spans[*a].0 <= spans[*b].1 && spans[*b].0 <= spans[*a].1;
            prop_assert_eq!(found, pairs.filter(overlap).collect::<Vec<_>>());
        }

        #[test]
        fn overlap_contains_timestamps_covered_twice(spans in prop::collection::vec((0i64..40, 0i64..10), 0..8)) {
            let spans: Vec<Span> = spans.into_iter().map(|(min, length)| (min, min + length)).collect();
            let overlap = Overlap::from_spans(spans.clone());
            for t in 0..60 {
                let covering = spans.iter().filter(|s| s.0 <= t && t <= s.1).count();
                prop_assert_eq!(overlap.contains(t), covering > 1, "at {}", t);
            }
            for pair in overlap.0.windows(2) {
                prop_assert!(pair[0].1 < pair[1].0);
            }
        }
    }
}
