//! Row-level rules for a stream that is only partly removed.

use skald_model::{Chunk, TimeRange, Timestamp, Verdict};
use smallvec::SmallVec;

use crate::ranges::Ranges;

/// Determines which rows of one stream are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowRules {
    /// Rows outside these ranges are removed.
    pub(crate) kept_ranges: Ranges,
    /// The indexes of the delete requests that must be evaluated on each row.
    pub(crate) delete_indexes: SmallVec<u32, 2>,
}

impl RowRules {
    /// Returns the kept time range, if a single range fully determines which rows are kept. No per-row
    /// evaluation is needed then.
    pub fn range(&self) -> Option<TimeRange> {
        match &self.kept_ranges[..] {
            [range] if self.delete_indexes.is_empty() => Some(*range),
            _ => None,
        }
    }

    /// Returns the positions of the delete requests that must be evaluated on each row.
    pub fn deletes(&self) -> impl Iterator<Item = usize> {
        self.delete_indexes.iter().map(|index| *index as usize)
    }

    /// Returns `true` if a stream with rows in `min..=max` keeps all of them, given that only some of the
    /// [searchable deletes](crate::RemovalRules::searchable_deletes) `may_match` one.
    pub fn keeps_all(&self, min: Timestamp, max: Timestamp, may_match: impl Fn(usize) -> bool) -> bool {
        self.kept_ranges.iter().any(|range| range.covers(min, max)) && !self.deletes().any(may_match)
    }

    /// Returns the inclusive bounds of the rows that may be kept, for a stream whose last row is at `max`.
    pub fn bounds(&self, max: Timestamp) -> Option<(Timestamp, Timestamp)> {
        let first = self.kept_ranges.first()?;
        let last = self.kept_ranges.last()?;
        Some((first.start, last.end.saturating_sub(1).min(max)))
    }
}

/// Estimates what remains of `chunk` under `verdict` without reading rows, assuming that they are uniformly
/// distributed in time. Returns `None` if nothing remains.
pub fn estimate_remaining(verdict: &Verdict<RowRules>, chunk: Chunk) -> Option<Chunk> {
    let rules = match verdict {
        Verdict::Keep => return Some(chunk),
        Verdict::Drop => return None,
        Verdict::Check(rules) => rules,
    };
    let (min_ts, max_ts) = rules.bounds(chunk.max_ts)?;

    let kept_nanos: i128 =
        rules.kept_ranges.iter().map(|range| i128::from(range.end) - i128::from(range.start)).sum();
    let total_nanos = i128::from(chunk.max_ts) - i128::from(chunk.min_ts) + 1;
    let scale = |total: u64| u64::try_from(i128::from(total) * kept_nanos / total_nanos).unwrap_or(0);
    Some(Chunk {
        min_ts,
        max_ts,
        entries: scale(chunk.entries),
        bytes: scale(chunk.bytes),
        stored_bytes: scale(chunk.stored_bytes),
    })
}
