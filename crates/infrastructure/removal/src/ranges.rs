//! Subtraction of time ranges.

use skald_model::{TimeRange, Timestamp};
use smallvec::SmallVec;

/// A short list of time ranges.
pub(crate) type Ranges = SmallVec<TimeRange, 2>;

/// Returns `min..=max` minus the `removed` ranges, as sorted, disjoint ranges.
pub(crate) fn subtract(min: Timestamp, max: Timestamp, mut removed: Ranges) -> Ranges {
    removed.sort_unstable_by_key(|r| (r.start, r.end));
    // Range ends are exclusive, so `Timestamp::MAX` is never in a range.
    let end = max.saturating_add(1);

    let mut position = min;
    let mut remaining = Ranges::new();
    for range in removed {
        let gap_end = range.start.min(end);
        if position < gap_end {
            remaining.push(TimeRange::new(position, gap_end));
        }
        position = position.max(range.end);
    }

    if position < end {
        remaining.push(TimeRange::new(position, end));
    }
    remaining
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn subtract_matches_naive_model(
            min in 0i64..20, length in 0i64..20, removed in prop::collection::vec((0i64..40, 0i64..20), 0..5)
        ) {
            let removed: Ranges = removed.into_iter().map(|(s, l)| TimeRange::new(s, s + l)).collect();
            let found = subtract(min, min + length, removed.clone());
            for t in 0..60 {
                let expected = t >= min && t <= min + length && !removed.iter().any(|r| r.contains(t));
                prop_assert_eq!(found.iter().any(|r| r.contains(t)), expected, "{}", t);
            }
            prop_assert!(found.windows(2).all(|w| w[0].end <= w[1].start));
            prop_assert!(found.iter().all(|r| !r.is_empty()));
        }
    }
}
