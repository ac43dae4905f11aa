//! Chooses how many entries to request, so that the response stays within the server's size limit.
//!
//! Loki limits a response to 4 MiB by default, but a request can limit only the number of entries. A response
//! that is too large may only fail after a minute, so the page size is chosen cautiously:
//!
//! - A page has as many entries as fit in the *target* size, judging by the entries of the previous page.
//! - After a failure, the page size restarts from a safe value. It is then capped at a fraction of the failed
//!   size until the entries of the failed page have been read.
//! - The target is halved when a large page fails, and recovers slowly when large pages succeed.

use std::sync::atomic::{AtomicU64, Ordering};

/// This many lines of 256 KiB, the default `max_line_size`, fit in a response.
const SAFE_ENTRIES: u64 = 12;
/// A page repeats the last entry of the previous one, so it needs a second entry to make progress.
const MIN_ENTRIES: u64 = 2;
/// The upper bound on entries per page, unless the server reports a lower one.
pub(super) const MAX_ENTRIES: u64 = 50_000;
/// A page is at most this many times as long as the previous one, because later entries may be larger.
const GROWTH_FACTOR: u64 = 16;
/// Half of Loki's limit, because entry sizes vary.
const MAX_TARGET_BYTES: u64 = 2 << 20;
const MIN_TARGET_BYTES: u64 = 128 << 10;
/// After a response of at least half the target, the target grows by `1 / TARGET_RECOVERY_DIVISOR`.
const TARGET_RECOVERY_DIVISOR: u64 = 128;
/// After a failure, pages are capped at `1 / FAILURE_CAP_DIVISOR` of the failed page.
const FAILURE_CAP_DIVISOR: u64 = 4;

/// The response size to aim for. Shared by all queries to one server, whose limit is unknown.
#[derive(Debug)]
pub(super) struct TargetBytes(AtomicU64);

impl Default for TargetBytes {
    fn default() -> Self {
        Self(AtomicU64::new(MAX_TARGET_BYTES))
    }
}

impl TargetBytes {
    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Concurrent updates may overwrite each other, which only delays the adaptation.
    fn set(&self, bytes: u64) {
        self.0.store(bytes.clamp(MIN_TARGET_BYTES, MAX_TARGET_BYTES), Ordering::Relaxed);
    }
}

/// The page size of one query.
#[derive(Debug)]
pub(super) struct PageSize<'a> {
    target: &'a TargetBytes,
    entries: u64,
    /// The average size of an entry in the last response, or 0 if unknown.
    entry_bytes: u64,
    /// After a failure, the upper bound on `entries` until `entries_until_uncapped` more entries have been read.
    cap: u64,
    entries_until_uncapped: u64,
}

impl<'a> PageSize<'a> {
    /// Starts with a full page if the size of an entry is known, and otherwise with a safe one.
    pub(super) fn new(target: &'a TargetBytes, entry_bytes: Option<u64>) -> Self {
        let entries = entry_bytes.map_or(SAFE_ENTRIES, |bytes| target.get() / bytes.max(1));
        let entries = entries.clamp(MIN_ENTRIES, MAX_ENTRIES);
        Self {
            target,
            entries,
            entry_bytes: entry_bytes.unwrap_or(0),
            cap: MAX_ENTRIES,
            entries_until_uncapped: 0,
        }
    }

    pub(super) fn entries(&self) -> u64 {
        self.entries
    }

    /// Adapts to a response of `bytes` with `entries` entries.
    pub(super) fn record_response(&mut self, entries: u64, bytes: u64) {
        let target = self.target.get();
        if bytes >= target / 2 {
            self.target.set(target + target / TARGET_RECOVERY_DIVISOR);
        }

        self.entries_until_uncapped = self.entries_until_uncapped.saturating_sub(entries);
        if self.entries_until_uncapped == 0 {
            self.cap = MAX_ENTRIES;
        }

        if entries > 0 {
            self.entry_bytes = bytes.div_ceil(entries).max(1);
            let fitting = (target / self.entry_bytes).min(self.entries * GROWTH_FACTOR);
            self.entries = fitting.min(self.cap).max(MIN_ENTRIES);
        }
    }

    /// Shrinks after a request for `limit` entries failed. Returns `false` if it cannot be smaller.
    pub(super) fn record_failure(&mut self, limit: u64) -> bool {
        if limit <= MIN_ENTRIES {
            return false;
        }

        // If the page was expected to be under a quarter of the target, it must have had unusually large entries.
        // Otherwise the server's limit may be lower than assumed.
        let target = self.target.get();
        let expected_bytes = limit * self.entry_bytes;
        if expected_bytes >= target / 4 {
            self.target.set(target / 2);
        }

        self.cap = (limit / FAILURE_CAP_DIVISOR).max(MIN_ENTRIES);
        self.entries_until_uncapped = limit;
        self.entries = self.cap.min(SAFE_ENTRIES);
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reads entries of the given sizes. Returns the number of requests that succeeded and that failed.
    fn read_all(mut sizes: &[u64], max_response_bytes: u64) -> (u32, u32) {
        let target = TargetBytes::default();
        let mut page_size = PageSize::new(&target, None);
        let mut pages = 0;
        let mut failures = 0;
        while !sizes.is_empty() {
            let (page, rest) = sizes.split_at(sizes.len().min(page_size.entries() as usize));
            let bytes = page.iter().sum();
            if bytes > max_response_bytes {
                assert!(page_size.record_failure(page_size.entries()));
                failures += 1;
            } else {
                page_size.record_response(page.len() as u64, bytes);
                (sizes, pages) = (rest, pages + 1);
            }
        }
        (pages, failures)
    }

    #[test]
    fn never_exceeds_default_limit_with_uniform_lines() {
        for size in [100, 1000, 100_000, 256 << 10] {
            let (pages, failures) = read_all(&vec![size; (100 << 20) / size as usize], 4 << 20);
            assert!(failures == 0 && pages < 60, "{size}: {pages} {failures}");
        }
    }

    #[test]
    fn grows_again_after_burst_of_large_lines() {
        let sizes = [vec![1000; 10_000], vec![200_000; 100], vec![1000; 100_000]].concat();
        let (pages, failures) = read_all(&sizes, 4 << 20);
        assert!(failures <= 6 && pages < 400, "{pages} {failures}");
    }

    #[test]
    fn adapts_to_lower_limit() {
        let (pages, failures) = read_all(&[1000; 50_000], 1 << 19);
        assert!(failures <= 5 && pages < 300, "{pages} {failures}");
    }

    proptest! {
        #[test]
        fn gets_past_any_mix_of_sizes(runs in prop::collection::vec((6..=18u32, 1..300usize), 1..10)) {
            let sizes: Vec<_> = runs.into_iter().flat_map(|(log2, count)| vec![1 << log2; count]).collect();
            read_all(&sizes, 4 << 20);
        }
    }
}
