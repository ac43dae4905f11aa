//! Disk page cache, which avoids refetching pages after a restart or an eviction from memory.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::FxHashSet;
use skald_runtime::LogThrottle;
use skald_runtime::memory::MemoryBudget;

use super::files::CacheFiles;
use super::{FileId, PageKey};
use crate::cache::{CacheInstruments, CacheMetrics};

/// Limit on queued writes. If a slow disk reaches it, further pages are not cached.
const MAX_PENDING_WRITE_BYTES: usize = 64 << 20;

/// Async front end of [`CacheFiles`]. I/O runs on blocking threads, and writes happen in the background.
#[derive(Debug)]
pub(super) struct DiskCache {
    files: CacheFiles,
    pending_writes: MemoryBudget,
    instruments: CacheInstruments,
    failures: LogThrottle,
}

impl DiskCache {
    /// Opens the cache in `directory`. Returns `None` if it is unusable, which affects only performance.
    pub(super) async fn open(directory: PathBuf, max_bytes: u64, metrics: &CacheMetrics) -> Option<Self> {
        let display_path = directory.display().to_string();
        let opened = skald_runtime::blocking(move || CacheFiles::open(&directory, max_bytes)).await.ok()?;
        let files = match opened {
            Ok(files) => files,
            Err(error) => {
                tracing::warn!(
                    directory = display_path,
                    %error,
                    "failed to open disk cache, continuing without it"
                );
                return None;
            }
        };

        let instruments = metrics.instruments("disk");
        instruments.bytes.set(files.bytes() as i64);
        let pending_writes = MemoryBudget::new(MAX_PENDING_WRITE_BYTES);
        Some(Self { files, pending_writes, instruments, failures: LogThrottle::default() })
    }

    /// Reads pages by key and length. Returns one element per lookup, `None` for a miss.
    pub(super) async fn read(self: &Arc<Self>, lookups: &[(PageKey, u64)]) -> Vec<Option<Bytes>> {
        self.instruments.fetched.inc_by(lookups.len() as u64);
        let found: Vec<_> = lookups.iter().map(|(key, length)| self.files.find(key, *length)).collect();
        if found.iter().all(Option::is_none) {
            return vec![None; lookups.len()];
        }

        let cache = self.clone();
        let read = move || {
            let pages = Vec::from_iter(found.iter().map(|page| cache.files.read(page.as_ref()?)));
            (found, pages)
        };
        let Ok((found, pages)) = skald_runtime::blocking(read).await else {
            return vec![None; lookups.len()];
        };
        self.instruments.hits.inc_by(pages.iter().flatten().count() as u64);

        // Promote pages that are close to eviction by appending them to the newest file.
        let hits = found.into_iter().zip(&pages).filter_map(|(page, bytes)| page.zip(bytes.clone()));
        let near_eviction = hits.filter(|(page, _)| page.is_near_eviction);
        self.write(near_eviction.map(|(page, bytes)| (page.key, bytes)).collect());
        pages
    }

    /// Writes pages in the background, or drops them if too many bytes are queued.
    pub(super) fn write(self: &Arc<Self>, pages: Vec<(PageKey, Bytes)>) {
        if !pages.is_empty() {
            self.spawn_write(pages.iter().map(|(_, page)| page.len()).sum(), move || pages);
        }
    }

    /// Like [`Self::write`], but calls `pages` on the blocking thread. `bytes` is the estimated size of its
    /// result.
    pub(super) fn spawn_write(
        self: &Arc<Self>,
        bytes: usize,
        pages: impl FnOnce() -> Vec<(PageKey, Bytes)> + Send + 'static,
    ) {
        let Some(reservation) = self.pending_writes.try_reserve(bytes) else { return };
        let cache = self.clone();
        let write = skald_runtime::blocking(move || {
            cache.write_blocking(&pages());
            // Drop the cache first: a caller that waits for the reservation expects the directory lock to be
            // free.
            drop(cache);
            drop(reservation);
        });

        // Dropping the handle detaches the write.
        drop(write);
    }

    fn write_blocking(&self, pages: &[(PageKey, Bytes)]) {
        if let Err(error) = self.files.write(pages)
            && let Some(failures) = self.failures.record()
        {
            tracing::warn!(%error, failures, "failed to write to disk cache");
        }
        self.instruments.bytes.set(self.files.bytes() as i64);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.bytes() == 0
    }

    /// Erases the pages of all blocks that are not in `live`.
    pub(super) async fn erase_except(self: &Arc<Self>, live: FxHashSet<FileId>) {
        let cache = self.clone();
        if let Ok(Err(error)) = skald_runtime::blocking(move || cache.files.erase_except(&live)).await {
            tracing::warn!(%error, "failed to erase deleted blocks from the disk cache");
        }
    }

    /// Waits for all pending writes.
    #[cfg(test)]
    pub(super) async fn flush(&self) {
        self.pending_writes.reserve_clamped(usize::MAX).await;
    }
}
