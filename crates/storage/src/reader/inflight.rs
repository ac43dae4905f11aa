//! Single-flight page loads: concurrent readers of a page, such as the panels of a dashboard, share one load.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use skald_runtime::CancellationToken;

use super::{Chunks, FileId, PageKey, range_len};

/// The pages that are currently being loaded.
#[derive(Debug, Default)]
pub(super) struct InflightLoads(Mutex<FxHashMap<PageKey, Arc<Load>>>);

/// One in-flight load of a set of pages.
#[derive(Debug, Default)]
pub(super) struct Load {
    /// The pages sorted by offset. Remains unset if the load fails or is cancelled.
    pages: OnceLock<Chunks>,
    /// Cancelled when the load ends, whether or not it succeeded.
    done: CancellationToken,
}

/// Pages that other readers are already loading, each with its load.
pub(super) type SharedLoads = Vec<(Range<u64>, Arc<Load>)>;

/// The pages that the caller must load. Dropping the guard deregisters them and wakes all waiters.
#[derive(Debug)]
pub(super) struct LoadGuard<'a> {
    loads: &'a InflightLoads,
    load: Arc<Load>,
    file: FileId,
    pub(super) pages: Vec<Range<u64>>,
}

impl InflightLoads {
    /// Claims the pages that are not in flight yet. Returns the rest with the loads to wait for.
    pub(super) fn claim(&self, file: FileId, pages: Vec<Range<u64>>) -> (LoadGuard<'_>, SharedLoads) {
        let mut guard = LoadGuard { loads: self, load: Arc::default(), file, pages: Vec::new() };
        let mut shared = Vec::new();
        let mut loads = self.0.lock();
        for page in pages {
            let key = PageKey { file, start: page.start };
            match loads.get(&key) {
                Some(load) if !Arc::ptr_eq(load, &guard.load) => shared.push((page, load.clone())),
                _ => {
                    loads.insert(key, guard.load.clone());
                    guard.pages.push(page);
                }
            }
        }
        drop(loads);
        (guard, shared)
    }
}

impl Load {
    /// Waits for the load to finish. Returns `None` if it did not produce `page`.
    pub(super) async fn wait_for_page(&self, page: &Range<u64>) -> Option<Bytes> {
        self.done.cancelled().await;
        let pages = self.pages.get()?;
        let i = pages.binary_search_by_key(&page.start, |(start, _)| *start).ok()?;
        Some(pages[i].1.clone()).filter(|bytes| bytes.len() as u64 >= range_len(page))
    }
}

impl LoadGuard<'_> {
    /// Publishes the loaded pages to all waiters.
    pub(super) fn finish(self, pages: &Chunks) {
        let mut pages = pages.clone();
        pages.sort_unstable_by_key(|(start, _)| *start);
        // Cannot fail: this is the only writer.
        let _ = self.load.pages.set(pages);
    }
}

impl Drop for LoadGuard<'_> {
    fn drop(&mut self) {
        let mut loads = self.loads.0.lock();
        for page in &self.pages {
            loads.remove(&PageKey { file: self.file, start: page.start });
        }
        self.load.done.cancel();
    }
}
