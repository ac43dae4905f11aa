//! Pages of blocks on the local disk, so that neither a restart nor a full memory makes a process fetch them again.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::FxHashSet;
use skald_runtime::Repeats;
use skald_runtime::memory::MemoryBudget;

use super::files::{CacheFiles, FoundPage};
use super::{FileId, PageKey};
use crate::cache::{CacheInstruments, CacheMetrics};

/// Most bytes that wait to be written. What comes while a slow disk has that many is not kept.
const UNWRITTEN_BYTES_MAX: usize = 64 << 20;

/// A cache of pages on the local disk. It reads and writes on threads that may block. Nobody waits for what it writes.
#[derive(Debug)]
pub(super) struct DiskCache {
    files: CacheFiles,
    unwritten: MemoryBudget,
    instruments: CacheInstruments,
    failures: Repeats,
}

impl DiskCache {
    /// Opens the cache in `directory`. Returns `None` if the directory can't be used: that costs only speed.
    pub(super) async fn open(directory: PathBuf, bytes_max: u64, metrics: &CacheMetrics) -> Option<Self> {
        let shown = directory.display().to_string();
        let opened = skald_runtime::blocking(move || CacheFiles::open(&directory, bytes_max)).await.ok()?;
        let files = opened.inspect_err(|error| {
            tracing::warn!(directory = shown, %error, "no cache on the disk; what memory can't keep is fetched again");
        });
        let (files, instruments) = (files.ok()?, metrics.instruments("disk"));
        instruments.bytes.set(files.bytes() as i64);
        let unwritten = MemoryBudget::new(UNWRITTEN_BYTES_MAX);
        Some(Self { files, unwritten, instruments, failures: Repeats::default() })
    }

    /// Returns the pages that begin at the given places and have the given lengths, as far as they are there.
    pub(super) async fn read(self: &Arc<Self>, wanted: &[(PageKey, u64)]) -> Vec<Option<Bytes>> {
        self.instruments.fetched.inc_by(wanted.len() as u64);
        let found: Vec<_> = wanted.iter().map(|(key, length)| self.files.find(key, *length)).collect();
        if found.iter().all(Option::is_none) {
            return vec![None; wanted.len()];
        }
        let cache = self.clone();
        let read = move || {
            let read = |page: Option<FoundPage>| {
                let page = page?;
                let bytes = cache.files.read(&page)?;
                Some((page.is_old.then(|| (page.key, bytes.clone())), bytes))
            };
            found.into_iter().map(read).collect::<Vec<_>>()
        };
        let Ok(read) = skald_runtime::blocking(read).await else { return vec![None; wanted.len()] };
        self.instruments.hits.inc_by(read.iter().flatten().count() as u64);
        // Pages that are still read get a place in a newer file.
        self.write(read.iter().flatten().filter_map(|(old, _)| old.clone()).collect());
        read.into_iter().map(|page| page.map(|(_, bytes)| bytes)).collect()
    }

    /// Writes pages later, unless too much waits already.
    pub(super) fn write(self: &Arc<Self>, pages: Vec<(PageKey, Bytes)>) {
        if !pages.is_empty() {
            self.write_later(pages.iter().map(|(_, page)| page.len()).sum(), move || pages);
        }
    }

    /// Writes later what `pages` returns, which has about so many bytes.
    pub(super) fn write_later(
        self: &Arc<Self>,
        bytes: usize,
        pages: impl FnOnce() -> Vec<(PageKey, Bytes)> + Send + 'static,
    ) {
        let Some(reservation) = self.unwritten.try_reserve(bytes) else { return };
        let cache = self.clone();
        let write = move || {
            let written = cache.files.write(&pages());
            if let Err(error) = written
                && let Some(failures) = cache.failures.count()
            {
                tracing::warn!(%error, failures, "failed to write to the cache on the disk");
            }
            cache.instruments.bytes.set(cache.files.bytes() as i64);
            // The lock on the directory must be free when the reservation ends, because others may wait for that.
            drop(cache);
            drop(reservation);
        };
        // It goes on by itself.
        drop(skald_runtime::blocking(write));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.bytes() == 0
    }

    /// Erases the pages of all files that are not `live`.
    pub(super) async fn erase_except(self: &Arc<Self>, live: FxHashSet<FileId>) {
        let cache = self.clone();
        if let Ok(Err(error)) = skald_runtime::blocking(move || cache.files.erase_except(&live)).await {
            tracing::warn!(%error, "failed to erase deleted blocks from the disk cache");
        }
    }

    /// Waits until everything is written.
    #[cfg(test)]
    pub(super) async fn settle(&self) {
        self.unwritten.reserve_at_most_all(usize::MAX).await;
    }
}
