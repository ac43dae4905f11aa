//! Single-flight page loads: concurrent readers of a page, such as the panels of a dashboard, share one load.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use skald_runtime::CancellationToken;

use super::{Chunk, FileId, PageKey};

/// The pages that are currently being loaded.
#[derive(Debug, Default)]
pub(super) struct InflightLoads(Mutex<FxHashMap<PageKey, Arc<Load>>>);

/// One in-flight load of a set of pages.
#[derive(Debug, Default)]
pub(super) struct Load {
    /// The pages sorted by offset. Remains unset if the load fails or is cancelled.
    pages: OnceLock<Vec<Chunk>>,
    /// Cancelled when the load ends, whether or not it succeeded.
    done: CancellationToken,
}

/// A page that another reader is already loading.
pub(super) struct SharedLoad {
    pub(super) page: Range<u64>,
    pub(super) load: Arc<Load>,
}

/// Divides pages into those that the caller must load and those that it can wait for.
pub(super) struct Claim<'a> {
    pub(super) guard: LoadGuard<'a>,
    pub(super) shared: Vec<SharedLoad>,
}

/// The pages that the caller must load. Dropping the guard deregisters them and wakes all waiters.
#[derive(Debug)]
pub(super) struct LoadGuard<'a> {
    loads: &'a InflightLoads,
    load: Arc<Load>,
    file: FileId,
    pub(super) pages: Vec<Range<u64>>,
}

impl InflightLoads {
    /// Claims the pages that are not in flight yet.
    pub(super) fn claim(&self, file: FileId, pages: Vec<Range<u64>>) -> Claim<'_> {
        let mut guard = LoadGuard { loads: self, load: Arc::default(), file, pages: Vec::new() };
        let mut shared = Vec::new();

        let mut loads = self.0.lock();
        for page in pages {
            let key = PageKey { file, start: page.start };
            match loads.get(&key) {
                // Two of the caller's own ranges may have the same start, and the caller must not wait for itself.
                Some(load) if !Arc::ptr_eq(load, &guard.load) => {
                    shared.push(SharedLoad { page, load: load.clone() });
                }
                _ => {
                    loads.insert(key, guard.load.clone());
                    guard.pages.push(page);
                }
            }
        }
        Claim { guard, shared }
    }
}

impl Load {
    /// Waits for the load to finish. Returns `None` if it did not produce `page`.
    pub(super) async fn wait_for_page(&self, page: &Range<u64>) -> Option<Chunk> {
        self.done.cancelled().await;
        let pages = self.pages.get()?;
        let index = pages.binary_search_by_key(&page.start, |chunk| chunk.start).ok()?;
        let chunk = &pages[index];
        (chunk.end() >= page.end).then(|| chunk.clone())
    }
}

impl LoadGuard<'_> {
    /// Publishes the loaded pages to all waiters.
    pub(super) fn finish(self, pages: &[Chunk]) {
        let mut pages = pages.to_vec();
        pages.sort_unstable_by_key(|chunk| chunk.start);
        self.load.pages.set(pages).expect("only the guard sets the pages");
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
