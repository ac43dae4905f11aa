//! Summaries of blocks, by which queries leave blocks out unopened.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skald_model::{Digest, LabelsRef, MatchOp, Selector, TimeRange, Timestamp};

use super::{BlockMeta, Result};

/// A summary has all values of a label name that has no more than so many.
pub const LABEL_VALUES: usize = 64;
/// It also has those of names with more values, up to this number, as long as they are short together: the names with the shortest
/// lists first. Names of pods are the usual case.
const LONG_LIST_VALUES: usize = 1024;
/// Bytes of the values in all such lists. Every process that reads the table keeps them in memory.
const LONG_LISTS_BYTES: usize = 16 << 10;

/// The description of a block in the table log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockSummary {
    /// Number of rows.
    pub rows: u64,
    /// Bytes of all lines.
    pub raw_bytes: u64,
    /// Bytes of all structured metadata, packed.
    pub metadata_bytes: u64,
    /// Number of streams.
    pub streams: u32,
    /// Earliest time, nanoseconds.
    pub min_ts: Timestamp,
    /// Latest time, nanoseconds.
    pub max_ts: Timestamp,
    /// Length of the file.
    pub file_size: u64,
    /// The position of the end of the block: reading from here on gives all that opening it takes. The count index and the id filter lie
    /// before it.
    pub tail_offset: u64,
    /// Length of the count index, which ends where the tail begins; 0 if there is none.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub counts_bytes: u64,
    /// Length of the head of the id filter, which ends where the count index begins; 0 if there is none.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub id_head_bytes: u64,
    /// Length of the slices of the id filter, which end where its head begins.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub id_slices_bytes: u64,
    /// For each label name its values in the block, or `None` if there are very many. The empty value stands for streams
    /// without the label. A name that is missing here is a label that no stream has.
    pub label_values: BTreeMap<String, Option<BTreeSet<String>>>,
    /// Digest of all rows.
    pub digest: Digest,
    /// The fields of lines that are columns for other engines.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<String>,
    /// CRC-32 of the whole file; `None` if the writer's checksum is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crc32: Option<u32>,
    /// True if column chunks are stored in schema order. Spark skips row groups of other blocks, so compaction rewrites them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub schema_order: bool,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it so")]
pub(crate) fn is_zero(n: &u64) -> bool {
    *n == 0
}

impl BlockSummary {
    /// Reconstructs the summary of a block, except for its checksum.
    pub(crate) fn from_footer(meta: &BlockMeta) -> Result<Self> {
        let totals = meta.streams().totals();
        let mut values = LabelValues::default();
        for ordinal in 0..meta.streams().len() as u32 {
            values.add(meta.streams().get(ordinal)?.labels.as_ref());
        }
        Ok(Self {
            rows: totals.rows,
            raw_bytes: totals.raw_bytes,
            metadata_bytes: totals.metadata_bytes,
            streams: totals.streams,
            min_ts: totals.min_ts,
            max_ts: totals.max_ts,
            file_size: meta.file_size(),
            tail_offset: meta.tail_offset(),
            counts_bytes: meta.counts_bytes(),
            id_head_bytes: meta.id_bytes().0,
            id_slices_bytes: meta.id_bytes().1,
            label_values: values.finish(),
            digest: totals.digest,
            fields: meta.shown_fields()?,
            crc32: None,
            schema_order: meta.has_schema_order(),
        })
    }

    /// Returns true if the block may have rows in `range` of streams that `selector` matches.
    pub fn may_hold(&self, selector: &Selector, range: TimeRange) -> bool {
        self.rows > 0
            && range.overlaps(self.min_ts, self.max_ts)
            && selector.matchers.iter().all(|m| match self.label_values.get(&*m.name) {
                Some(Some(values)) if m.op == MatchOp::Equal => values.contains(&*m.value),
                Some(Some(values)) => values.iter().any(|v| m.matches(v)),
                Some(None) => true,
                None => m.matches_empty(),
            })
    }

    /// Returns true if `selector` is known to match all streams of the block.
    pub fn matches_all(&self, selector: &Selector) -> bool {
        selector.matchers.iter().all(|m| match self.label_values.get(&*m.name) {
            Some(Some(values)) => values.iter().all(|v| m.matches(v)),
            Some(None) => false,
            None => m.matches_empty(),
        })
    }
}

/// Collects the values of labels over the streams of a block.
#[derive(Debug, Default)]
pub(crate) struct LabelValues {
    values: BTreeMap<String, Option<BTreeSet<String>>>,
    /// For each name, the number of streams that have it.
    counts: BTreeMap<String, u32>,
    streams: u32,
}

impl LabelValues {
    /// Adds a stream's labels.
    pub(crate) fn add(&mut self, labels: LabelsRef<'_>) {
        self.streams += 1;
        for (name, value) in labels.iter() {
            if !self.values.contains_key(name) {
                self.values.insert(name.to_owned(), Some(BTreeSet::new()));
                self.counts.insert(name.to_owned(), 0);
            }
            if let Some(count) = self.counts.get_mut(name) {
                *count += 1;
            }
            let Some(slot) = self.values.get_mut(name) else { continue };
            let Some(set) = slot else { continue };
            if !set.contains(value) {
                set.insert(value.to_owned());
                if set.len() > LONG_LIST_VALUES {
                    *slot = None;
                }
            }
        }
    }

    /// The sets, with the empty value where streams lack the name.
    pub(crate) fn finish(mut self) -> BTreeMap<String, Option<BTreeSet<String>>> {
        for (name, slot) in &mut self.values {
            if let Some(set) = slot
                && self.counts.get(name).is_some_and(|n| *n < self.streams)
            {
                set.insert(String::new());
            }
        }
        let bytes = |values: &BTreeSet<String>| values.iter().map(String::len).sum::<usize>();
        let long = |values: &&mut Option<BTreeSet<String>>| {
            values.as_ref().is_some_and(|values| values.len() > LABEL_VALUES)
        };
        let mut long: Vec<_> = self.values.values_mut().filter(long).collect();
        long.sort_by_cached_key(|values| values.as_ref().map(bytes));
        let mut sum = 0;
        for values in long {
            sum += values.as_ref().map_or(0, bytes);
            if sum > LONG_LISTS_BYTES {
                *values = None;
            }
        }
        self.values
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use skald_model::{Labels, Matcher};

    fn selector() -> impl Strategy<Value = Selector> {
        let op = [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Match, MatchOp::NotMatch];
        let value = ["", "1", "7", "1|2", ".*", ".+", "[0-7].*"];
        let names = prop::sample::select(vec!["pod", "app", "zone"]);
        let matcher = (names, prop::sample::select(op.to_vec()), prop::sample::select(value.to_vec()))
            .prop_map(|(name, op, value)| Matcher::new(name, op, value).unwrap());
        prop::collection::vec(matcher, 0..3).prop_map(|matchers| Selector { matchers })
    }

    proptest! {
        /// This also holds if a block has more values than its summary.
        #[test]
        fn a_block_that_is_left_out_has_no_stream_that_matches(
            streams in prop::collection::vec((0..200u8, 0..3u8), 1..100), selector in selector(),
        ) {
            let labels = |(pod, app): &(u8, u8)| {
                let app = if *app == 0 { String::new() } else { app.to_string() };
                Labels::from_pairs([("pod", pod.to_string().as_str()), ("app", &app)])
            };
            let streams: Vec<Labels> = streams.iter().map(labels).collect();
            let mut values = LabelValues::default();
            streams.iter().for_each(|s| values.add(s.as_ref()));
            let summary = BlockSummary { rows: 1, label_values: values.finish(), ..Default::default() };
            let matches = streams.iter().any(|s| selector.matches(s.as_ref()));
            prop_assert!(!matches || summary.may_hold(&selector, TimeRange::ALL));
            let all_match = streams.iter().all(|s| selector.matches(s.as_ref()));
            prop_assert!(all_match || !summary.matches_all(&selector));
        }
    }

    #[test]
    fn small_sets_prune_and_large_ones_do_not() {
        let mut v = LabelValues::default();
        for i in 0..1000 {
            let (pod, path) = (format!("p{i}"), format!("/var/log/{i}.log"));
            let app = if i == 0 { "" } else { "web" };
            v.add(Labels::from_pairs([("pod", pod.as_str()), ("app", app), ("file", &path)]).as_ref());
        }
        let summary = BlockSummary { rows: 1, max_ts: 10, label_values: v.finish(), ..Default::default() };
        let holds = |name: &str, op, value: &str| {
            let matchers = vec![Matcher::new(name, op, value).unwrap()];
            summary.may_hold(&Selector { matchers }, TimeRange::ALL)
        };
        assert!(holds("app", MatchOp::Equal, "web"));
        assert!(!holds("app", MatchOp::Equal, "db"));
        assert!(holds("app", MatchOp::NotEqual, "web"), "one stream has no app");
        assert!(holds("pod", MatchOp::Equal, "p7"));
        assert!(!holds("pod", MatchOp::Equal, "unknown"), "a thousand short names are listed");
        assert!(holds("file", MatchOp::Equal, "unknown"), "there is no room for the longer ones");
        assert!(!holds("zone", MatchOp::Equal, "a"));
        assert!(holds("zone", MatchOp::Equal, ""));
        assert!(!summary.may_hold(&Selector::default(), TimeRange::new(11, 20)));
    }

    #[test]
    fn goes_through_json() {
        let s = BlockSummary { digest: Digest { count: 1, sum: u128::MAX }, ..Default::default() };
        let text = serde_json::to_string(&s).unwrap();
        assert_eq!(serde_json::from_str::<BlockSummary>(&text).unwrap(), s);
    }
}
