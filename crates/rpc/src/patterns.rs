//! Request and response types for log patterns.

use std::collections::BTreeMap;

use skald_model::{Selector, StreamId, TenantId, TimeRange, Timestamp};

/// A pattern request to an ingester.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PatternsTask {
    /// The tenant to query.
    pub tenant: TenantId,
    /// Only lines of matching streams are counted.
    pub selector: Selector,
    /// Only lines in this range are counted.
    pub range: TimeRange,
    /// The interval between samples, in nanoseconds.
    pub step: i64,
    /// Streams to skip, because another replica has counted more of their lines.
    pub exclude: Vec<StreamId>,
}

/// A pattern request to a query frontend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PatternsQuery {
    /// The tenant or tenants to query.
    pub tenant: TenantId,
    /// A LogQL query, of which only the selector is used. Metric queries have no patterns.
    pub query: String,
    /// Start of the range, in nanoseconds, inclusive.
    pub start: Timestamp,
    /// End of the range, in nanoseconds, exclusive.
    pub end: Timestamp,
    /// The interval between samples, in nanoseconds.
    pub step: i64,
}

/// A pattern and its line counts over time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PatternSeries {
    /// The pattern, in the syntax of LogQL's pattern filter.
    pub pattern: String,
    /// The log level of the lines; `unknown` if they have none.
    pub level: String,
    /// `(timestamp in seconds, line count)`, oldest first.
    pub samples: Vec<(i64, u64)>,
}

impl PatternSeries {
    /// The maximum number of patterns in a response. The most frequent ones are kept.
    pub const MAX_PATTERNS: usize = 1000;

    /// Sums the counts of several sources by pattern and level. Returns at most
    /// [`PatternSeries::MAX_PATTERNS`] series, most frequent first.
    pub fn merge_all(sources: impl IntoIterator<Item = PatternSeries>) -> Vec<PatternSeries> {
        let mut merged: BTreeMap<(String, String), BTreeMap<i64, u64>> = BTreeMap::new();
        for series in sources {
            let samples = merged.entry((series.pattern, series.level)).or_default();
            for (second, count) in series.samples {
                *samples.entry(second).or_default() += count;
            }
        }
        let series = |((pattern, level), samples): ((String, String), BTreeMap<i64, u64>)| PatternSeries {
            pattern,
            level,
            samples: samples.into_iter().collect(),
        };
        let mut merged: Vec<_> = merged.into_iter().map(series).collect();
        merged.sort_by_cached_key(|s| std::cmp::Reverse(s.samples.iter().map(|s| s.1).sum::<u64>()));
        merged.truncate(Self::MAX_PATTERNS);
        merged
    }
}
