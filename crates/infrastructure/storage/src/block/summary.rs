//! Block summaries: per-block statistics for pruning blocks without opening them.

use serde::{Deserialize, Serialize};
use skald_model::{Digest, MatchOp, Selector, TimeRange, Timestamp};

use super::label_summary::{LabelSummary, LabelSummaryBuilder};
use super::{BlockMeta, BlockTotals, Result, SectionDirectory};

/// The statistics of a block, as stored in the Delta log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockSummary {
    /// Number of rows.
    pub rows: u64,
    /// Uncompressed size of all lines in bytes.
    pub raw_bytes: u64,
    /// Size in bytes of all structured metadata in the packed label encoding.
    pub metadata_bytes: u64,
    /// Number of streams.
    pub streams: u32,
    /// Minimum timestamp, in nanoseconds since the Unix epoch.
    pub min_ts: Timestamp,
    /// Maximum timestamp, in nanoseconds since the Unix epoch.
    pub max_ts: Timestamp,
    /// File size in bytes.
    pub file_size: u64,
    /// File offset of the tail (indexes and Parquet footer), which suffices to open the block.
    pub tail_offset: u64,
    /// The locations of the indexes, so that a query can consult them without opening the block.
    #[serde(default, skip_serializing_if = "SectionDirectory::is_empty")]
    pub sections: SectionDirectory,
    /// The labels of the streams, within a size budget.
    pub label_values: LabelSummary,
    /// The count and hash sum of all rows, which do not depend on their order.
    pub digest: Digest,
    /// The fields that have a column in the Parquet schema.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<String>,
    /// CRC-32 of the whole file, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crc32: Option<u32>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(crate) fn is_zero(n: &u64) -> bool {
    *n == 0
}

impl BlockSummary {
    /// Reconstructs the summary of a block, except for its checksum.
    pub(crate) fn from_footer(meta: &BlockMeta) -> Result<Self> {
        let mut values = LabelSummaryBuilder::default();
        for ordinal in 0..meta.streams().len() as u32 {
            values.add(meta.streams().get(ordinal)?.labels.as_ref());
        }

        Ok(Self {
            file_size: meta.file_size(),
            tail_offset: meta.tail_offset(),
            sections: meta.sections().clone(),
            label_values: values.finish(),
            fields: meta.exposed_fields().to_vec(),
            ..Self::from_totals(meta.streams().totals())
        })
    }

    /// Returns a summary that has only the totals of the stream index.
    pub(super) fn from_totals(totals: &BlockTotals) -> Self {
        let BlockTotals { streams, rows, raw_bytes, metadata_bytes, min_ts, max_ts, digest } = *totals;
        Self { streams, rows, raw_bytes, metadata_bytes, min_ts, max_ts, digest, ..Self::default() }
    }

    /// Returns `true` if the block may contain rows in `range` from streams that match `selector`.
    pub fn may_contain(&self, selector: &Selector, range: TimeRange) -> bool {
        if self.rows == 0 || !range.overlaps(self.min_ts, self.max_ts) {
            return false;
        }

        selector.evaluate(|matcher| match self.label_values.values(&matcher.name) {
            Some(mut values) => values.any(|value| matcher.matches(value)),
            None => true,
        })
    }

    /// Returns `true` if the summary lists the values of all labels that `selector` reads.
    pub fn lists_labels(&self, selector: &Selector) -> bool {
        let labels = &self.label_values;
        labels.has_all_names()
            && labels.names().all(|name| !selector.reads(name) || labels.values(name).is_some())
    }

    /// Returns `true` if `selector` is guaranteed to match every stream of the block.
    pub fn matches_all(&self, selector: &Selector) -> bool {
        selector.evaluate(|matcher| match self.label_values.values(&matcher.name) {
            Some(mut values) => values.all(|value| matcher.matches(value)),
            None => matcher.op == MatchOp::Match && &*matcher.value == ".*",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use skald_model::{Labels, Matcher};

    fn arb_selector() -> impl Strategy<Value = Selector> {
        let op = [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Match, MatchOp::NotMatch];
        let value = ["", "1", "7", "1|2", ".*", ".+", "[0-7].*"];
        let names = prop::sample::select(vec!["pod", "app", "zone"]);
        let matcher = (names, prop::sample::select(op.to_vec()), prop::sample::select(value.to_vec()))
            .prop_map(|(name, op, value)| Matcher::new(name, op, value).unwrap());
        prop::collection::vec(matcher, 0..3).prop_map(Selector::new)
    }

    proptest! {
        /// Also holds if the summary omits the values of a label.
        #[test]
        fn never_prunes_matching_block(
            streams in prop::collection::vec((0..200u8, 0..3u8), 1..100), selector in arb_selector(),
        ) {
            let labels = |(pod, app): &(u8, u8)| {
                let app = if *app == 0 { String::new() } else { app.to_string() };
                Labels::from_pairs([("pod", pod.to_string().as_str()), ("app", &app)])
            };
            let streams: Vec<Labels> = streams.iter().map(labels).collect();
            let mut values = LabelSummaryBuilder::default();
            for s in streams.iter() { values.add(s.as_ref()); }
            let summary = BlockSummary { rows: 1, label_values: values.finish(), ..Default::default() };
            let matches = streams.iter().any(|s| selector.matches(s.as_ref()));
            prop_assert!(!matches || summary.may_contain(&selector, TimeRange::ALL));
            let all_match = streams.iter().all(|s| selector.matches(s.as_ref()));
            prop_assert!(all_match || !summary.matches_all(&selector));
        }
    }

    #[test]
    fn prunes_only_by_listed_values() {
        let mut values = LabelSummaryBuilder::default();
        for i in 0..500 {
            let pod = format!("p{i}");
            let path = format!("/var/log/{i}.log");
            let app = if i == 0 { "" } else { "web" };
            values.add(Labels::from_pairs([("pod", pod.as_str()), ("app", app), ("file", &path)]).as_ref());
        }
        let summary =
            BlockSummary { rows: 1, max_ts: 10, label_values: values.finish(), ..Default::default() };
        let may_contain = |name: &str, op, value: &str| {
            let matchers = vec![Matcher::new(name, op, value).unwrap()];
            summary.may_contain(&Selector::new(matchers), TimeRange::ALL)
        };
        assert!(may_contain("app", MatchOp::Equal, "web"));
        assert!(!may_contain("app", MatchOp::Equal, "db"));
        assert!(may_contain("app", MatchOp::NotEqual, "web"), "one stream has no app");
        assert!(may_contain("pod", MatchOp::Equal, "p7"));
        assert!(!may_contain("pod", MatchOp::Equal, "unknown"), "500 short values fit the budget");
        assert!(may_contain("file", MatchOp::Equal, "unknown"), "the longer values exceed the budget");
        assert!(!may_contain("zone", MatchOp::Equal, "a"));
        assert!(may_contain("zone", MatchOp::Equal, ""));
        assert!(!summary.may_contain(&Selector::default(), TimeRange::new(11, 20)));
    }

    #[test]
    fn round_trips_through_json() {
        let s = BlockSummary { digest: Digest { count: 1, sum: u128::MAX }, ..Default::default() };
        let json = serde_json::to_string(&s).unwrap();
        assert_eq!(serde_json::from_str::<BlockSummary>(&json).unwrap(), s);
    }
}
