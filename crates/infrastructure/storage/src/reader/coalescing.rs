//! Range coalescing: merges nearby pages into fewer requests.

use std::ops::Range;

use crate::block::coalesce;

/// Thresholds for merging page ranges, derived from the cost of a request to the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CoalescePolicy {
    /// Largest gap to read through: about the bytes that can be transferred for the cost of one more request.
    pub(super) max_gap_bytes: u64,
    /// Maximum size of a merged request. Beyond it, several concurrent requests are faster.
    pub(super) max_bytes: u64,
}

impl CoalescePolicy {
    /// For a local directory, where a request is one system call.
    pub(super) const DIRECTORY: Self = Self { max_gap_bytes: 4 << 10, max_bytes: u64::MAX };
    /// For a bucket, where a request is billed and costs about as much CPU time as receiving 256 KiB. One
    /// connection transfers 50 to 100 MB/s after the first byte.
    pub(super) const BUCKET: Self = Self { max_gap_bytes: 256 << 10, max_bytes: 4 << 20 };

    /// Returns the ranges to request for the sorted `pages`. No page is split across requests.
    pub(super) fn requests(&self, pages: &[Range<u64>]) -> Vec<Range<u64>> {
        coalesce(pages, self.max_gap_bytes, self.max_bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn coalesces_nearby_pages_up_to_max_size() {
        let policy = CoalescePolicy { max_gap_bytes: 5, max_bytes: 30 };
        assert_eq!(policy.requests(&[0..10, 10..20, 25..30, 36..40]), [0..30, 36..40]);
        assert_eq!(policy.requests(&[0..10, 10..20, 20..31, 31..35]), [0..20, 20..35]);
        assert_eq!(policy.requests(&[0..100, 100..110]), [0..100, 100..110], "large pages are not split");
        assert_eq!(policy.requests(&[]), []);
    }

    proptest! {
        #[test]
        fn requests_cover_pages_with_bounded_gaps(
            pages in proptest::collection::btree_set((0u64..400, 1u64..40), 0..20),
            max_gap_bytes in 0u64..30,
            max_bytes in 1u64..100,
        ) {
            let pages: Vec<Range<u64>> = pages.into_iter().map(|(start, length)| start..start + length).collect();
            let requests = CoalescePolicy { max_gap_bytes, max_bytes }.requests(&pages);
            for page in &pages {
                let covering = requests.iter().filter(|r| r.start <= page.start && page.end <= r.end);
                prop_assert_eq!(covering.count(), 1, "{:?} in {:?}", page, requests);
            }
            prop_assert!(requests.windows(2).all(|r| r[0].end <= r[1].start));
            for request in &requests {
                let is_requested = |offset: &u64| pages.iter().any(|p| p.contains(offset));
                let mut gap = 0;
                for offset in request.clone() {
                    gap = if is_requested(&offset) { 0 } else { gap + 1 };
                    prop_assert!(gap <= max_gap_bytes, "{:?} of {:?}", request, pages);
                }
            }
        }
    }
}
