//! Step alignment of per-block partial aggregates, which makes them cacheable across queries.
//!
//! A partial aggregate holds one value per series and [bucket](super::window). The buckets of a stored block
//! are numbered from the block's first step, and are renumbered when a query merges them. A query whose time
//! range has shifted by a whole number of steps therefore reuses the same aggregates.
//!
//! ```text
//! query step      0     1     2     3     4
//! query bucket   0 1   2 3   4 5   6 7   8 9
//! block bucket               0 1   2 3          bucket_offset = 4
//! ```

use skald_model::Timestamp;

use super::aggregate::PartialAggregate;
use super::plan::RangeLeaf;
use super::window::{BucketRange, Steps, first_step_after};

/// The bucket into which an instant query puts all entries.
const INSTANT_BUCKET: i64 = 1;

/// Maps the bucket indexes of a block's partial aggregate to those of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockAlignment {
    /// The steps at which to aggregate the block. Their windows cover every entry of the block that any step
    /// of the query needs. Queries with equal block steps can share the partial aggregate.
    pub steps: Steps,
    /// Whether the query needs every entry that `steps` aggregate.
    pub covers_block: bool,
    /// A bucket's index in the query minus its index in the block.
    bucket_offset: i64,
    query_buckets: BucketRange,
}

impl BlockAlignment {
    /// Converts a block's bucket index to the query's. Returns `false` if it is outside the query's range.
    fn remap_bucket(&self, bucket: &mut i64) -> bool {
        *bucket += self.bucket_offset;
        self.query_buckets.contains(*bucket)
    }
}

impl PartialAggregate {
    /// Merges a block's partial aggregate, whose buckets are numbered relative to the block so that queries
    /// can share it through the cache. Converts the indexes to this query's, and discards the buckets outside
    /// its range.
    pub fn merge_aligned(&mut self, mut block: PartialAggregate, alignment: &BlockAlignment) {
        for buckets in &mut block.buckets {
            buckets.0.retain(|(index, _)| alignment.remap_bucket(index));
        }
        self.merge(block);
    }
}

impl RangeLeaf {
    /// Aligns a block with timestamps in `min..=max` to the query's `steps`.
    ///
    /// Returns `None` if the window of an instant query cuts through the block, because no other query could
    /// reuse that partial aggregate.
    pub fn align_block(&self, steps: Steps, min: Timestamp, max: Timestamp) -> Option<BlockAlignment> {
        let windows = self.windows(steps);
        let time_range = windows.time_range();
        let covers_block = time_range.contains(min) && time_range.contains(max);

        let span = windows.span(min);
        if span.contains(max) {
            return Some(self.align_within_bucket(span.bucket, max, covers_block));
        }
        if steps.is_instant() {
            return None;
        }

        let first = self.step_index(steps, min);
        let last = self.step_index(steps, max);
        Some(BlockAlignment {
            steps: Steps::range(step_time(steps, first), step_time(steps, last), steps.step()),
            covers_block,
            // Each step has two buckets, because the start of a window can split the time between two steps.
            bucket_offset: 2 * first,
            query_buckets: windows.all_buckets(),
        })
    }

    /// Aligns a block that fits in one `bucket`, so that its aggregate does not depend on the query's steps. It is
    /// computed as an instant query whose window ends at `max`, the block's last entry.
    fn align_within_bucket(&self, bucket: Option<i64>, max: Timestamp, covers_block: bool) -> BlockAlignment {
        let steps = Steps::instant(max.saturating_add(self.offset_nanos));
        match bucket {
            Some(bucket) => BlockAlignment {
                steps,
                covers_block,
                bucket_offset: bucket - INSTANT_BUCKET,
                query_buckets: BucketRange { first: bucket, last: bucket },
            },
            // The block is outside all windows, possibly in a gap within the time range.
            None => BlockAlignment {
                steps,
                covers_block: false,
                bucket_offset: 0,
                query_buckets: BucketRange::EMPTY,
            },
        }
    }

    /// Returns the index of the first step whose window ends at or after `timestamp`. It is negative before the query.
    fn step_index(&self, steps: Steps, timestamp: Timestamp) -> i64 {
        let elapsed_nanos = timestamp.saturating_add(self.offset_nanos).saturating_sub(steps.start());
        first_step_after(elapsed_nanos, steps.step())
    }
}

/// Like [`Steps::at`], for an index that may be negative.
fn step_time(steps: Steps, index: i64) -> Timestamp {
    steps.start().saturating_add(index.saturating_mul(steps.step()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;
    use skald_model::{Labels, LabelsRef};

    use super::*;
    use crate::ast::Expr;
    use crate::metric::{MetricQuery, QueryLimits};

    const SECOND: i64 = 1_000_000_000;

    /// Aggregates `entries`, given as (timestamp in seconds, stream number).
    fn aggregate(leaf: &Arc<RangeLeaf>, steps: Steps, entries: &[(i64, u8)]) -> PartialAggregate {
        let mut observer = leaf.observer(steps).unwrap();
        for (time, stream) in entries {
            let stream = Labels::from_pairs([("app", stream.to_string().as_str())]);
            observer.observe(time * SECOND, b"line", &stream, LabelsRef::EMPTY).unwrap();
        }
        observer.finish()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1000))]

        #[test]
        fn aligned_block_aggregate_matches_direct_aggregation(
            mut entries in prop::collection::vec((0i64..60, 0u8..3), 1..30),
            (interval, offset) in (1i64..40, -20i64..20),
            queries in prop::collection::vec((-20i64..80, 0usize..12), 1..4),
            (step, phase) in (0i64..15, 0i64..15),
        ) {
            entries.sort_unstable();
            let offset = if offset == 0 { String::new() } else { format!(" offset {offset}s") };
            let text = format!("sum by (app) (count_over_time({{a=\"b\"}}[{interval}s]{offset}))");
            let Expr::Metric(expr) = crate::parse(&text).unwrap() else { panic!("{text}") };
            let query = MetricQuery::compile(&expr).unwrap();
            let leaf = &query.leaves()[0];
            let (min, max) = (entries[0].0 * SECOND, entries[entries.len() - 1].0 * SECOND);
            let mut cache: Vec<(Steps, PartialAggregate)> = vec![];
            for (start, count) in queries {
                let start = if step == 0 { start } else { start.div_euclid(step) * step + phase };
                let end = start + count as i64 * step;
                let steps = Steps::range(start * SECOND, end * SECOND, step * SECOND);
                let Some(alignment) = leaf.align_block(steps, min, max) else {
                    prop_assert!(steps.is_instant());
                    continue;
                };
                let time_range = leaf.time_range(steps);
                let all_in_range = entries.iter().all(|(t, _)| time_range.contains(t * SECOND));
                // A block in a gap between two windows is in the time range, but is not covered.
                let span = leaf.windows(steps).span(min);
                let is_in_gap = span.contains(max) && span.bucket.is_none();
                prop_assert_eq!(alignment.covers_block, all_in_range && !is_in_gap);
                // Queries with equal block steps share the cached partial aggregate.
                let block_partial = match cache.iter().find(|(steps, _)| *steps == alignment.steps) {
                    Some((_, block_partial)) => block_partial.clone(),
                    None => aggregate(leaf, alignment.steps, &entries),
                };
                cache.push((alignment.steps, block_partial.clone()));
                let mut merged = leaf.empty_aggregate();
                merged.merge_aligned(block_partial, &alignment);
                let expected = aggregate(leaf, steps, &entries);
                prop_assert_eq!(merged.series_count(), expected.buckets.iter().filter(|b| !b.0.is_empty()).count());
                let limits = QueryLimits { max_series: 0 };
                let value = |partial| query.evaluate(&[partial], steps, limits).unwrap();
                prop_assert_eq!(value(merged), value(expected));
            }
        }
    }

    #[test]
    fn step_shifted_ranges_share_block_steps() {
        let Expr::Metric(expr) = crate::parse(r#"rate({a="b"}[5m])"#).unwrap() else {
            panic!("expected a metric query")
        };
        let leaf = MetricQuery::compile(&expr).unwrap().leaves()[0].clone();
        let align =
            |steps| leaf.align_block(steps, 1000 * SECOND, 2000 * SECOND).map(|p| (p.steps, p.covers_block));
        let range = |start: i64, end: i64| align(Steps::range(start * SECOND, end * SECOND, 60 * SECOND));
        let first = range(600, 3000);
        assert!(first.is_some_and(|(_, covers_block)| covers_block));
        assert_eq!(first, range(660, 3060));
        assert_eq!(first.map(|p| p.0), range(1800, 4200).map(|p| p.0), "partial overlap");
        assert_ne!(first.map(|p| p.0), range(601, 3001).map(|p| p.0), "shifted by a fraction of a step");
        // An instant query can share an aggregate only if its window contains the entire block.
        assert_eq!(align(Steps::instant(2000 * SECOND)), None);
        let align_instant =
            |at: i64| leaf.align_block(Steps::instant(at * SECOND), 1000 * SECOND, 1100 * SECOND);
        assert_eq!(align_instant(1100).map(|p| p.steps), align_instant(1290).map(|p| p.steps));
    }
}
