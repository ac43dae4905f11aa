//! Orphan detection: whether an unreferenced block contains entries that are missing from the table.
//!
//! An *orphan* is a block file that the Delta log does not reference. It results either from a crash between
//! upload and commit, or from a lost commit, and only its content distinguishes the two cases. An orphan is
//! *redundant* if the table is missing none of its entries. Vacuum deletes redundant orphans. It quarantines
//! the others, and a repair adds their missing entries to the table.

use std::sync::Arc;

use rustc_hash::FxHashMap;
use skald_model::time::epoch_day;
use skald_model::{EntryHash, StreamId, TenantId, Verdict};

use super::catalog::Catalog;
use super::entry::{BlockEntry, BlockOrigin, NewBlock};
use super::error::{Error, Result};
use super::files::DataFile;
use super::verify::{Checked, split_corruption};
use crate::block::{self, BlockMeta, BlockSummary, StreamInfo, TAIL_SIZE_HINT};
use crate::rewrite::{Removal, RowFilter};

/// Rows compared per pass over the blocks. Each row takes 17 bytes of memory.
pub(super) const ROWS_PER_PASS: u64 = 2 << 20;

/// The footer of a block, with all its streams decoded.
pub(super) struct OpenedBlock {
    pub(super) meta: BlockMeta,
    pub(super) streams: Vec<StreamInfo>,
}

impl Catalog {
    /// Reconstructs the Delta log entry of a block from its file name and footer.
    ///
    /// # Errors
    /// [`Error::Unreadable`] if the file is not a valid Skald block; [`Error::UnsupportedFormat`] if a later
    /// release wrote it; [`Error::Store`] if the store fails.
    pub async fn describe_file(&self, tenant: &TenantId, file: &DataFile) -> Result<BlockEntry> {
        let path = &file.path;
        let Some(origin) = BlockOrigin::from_path(path) else {
            return Err(Error::unreadable(tenant, path, "invalid block file name"));
        };
        if file.size == 0 {
            return Err(Error::unreadable(tenant, path, "the file is empty"));
        }

        let tail_offset = file.size.saturating_sub(TAIL_SIZE_HINT);
        let reader = self.reader().without_caches();
        let meta = self.read_block_meta_with(&reader, tenant, path, file.size, tail_offset).await?;
        if let Err(error @ block::Error::UnsupportedVersion { .. }) = &meta {
            return Err(Error::UnsupportedFormat {
                table: tenant.to_string(),
                reason: format!("{path}: {error}"),
            });
        }
        if let Err(block::Error::Outdated { .. }) = &meta {
            // Only a conversion tells whether the file is intact.
            Box::pin(self.convert_file(tenant, file, None)).await?;
            return Err(Error::Outdated { tenant: tenant.clone() });
        }
        let summary = meta.and_then(|meta| BlockSummary::from_footer(&meta));
        let summary = summary.map_err(|e| Error::unreadable(tenant, path, e))?;

        let entry = BlockEntry { path: path.clone(), date: epoch_day(summary.min_ts), summary, origin };
        NewBlock::from(&entry).validate().map_err(|e| Error::unreadable(tenant, path, e))?;
        Ok(entry)
    }

    /// Returns true if every entry of `orphan` is in one of `blocks` or is dropped by `removal`.
    ///
    /// # Errors
    /// [`Error::Unreadable`] if the orphan or a block that it is compared with is corrupt; [`Error::Store`]
    /// if the store fails.
    pub async fn is_redundant(
        &self,
        tenant: &TenantId,
        orphan: &BlockEntry,
        blocks: &[Arc<BlockEntry>],
        removal: &dyn Removal,
    ) -> Result<bool> {
        let opened = self.open_streams(tenant, orphan).await?;

        // Fast path: if the orphan has more rows of a stream than all overlapping blocks together, some of
        // those rows are missing from the table. This needs only the footers and decides most cases, which
        // keeps rebuilding a large table cheap.
        let mut unmatched_rows: FxHashMap<StreamId, usize> = FxHashMap::default();
        for stream in &opened.streams {
            if matches!(stream_verdict(removal, orphan, stream), Verdict::Keep) {
                unmatched_rows.insert(stream.id, stream.rows.len());
            }
        }

        let mut readable = Vec::new();
        for block in blocks.iter().filter(|block| block.overlaps(orphan)) {
            let Checked::Intact(other) = split_corruption(self.open_streams(tenant, block).await)? else {
                continue;
            };
            readable.push(block);
            for stream in other.streams {
                if let Some(rows) = unmatched_rows.get_mut(&stream.id) {
                    *rows = rows.saturating_sub(stream.rows.len());
                }
            }
        }
        if unmatched_rows.values().any(|rows| *rows > 0) {
            return Ok(false);
        }

        // Slow path: compare the entries by hash, in passes over consecutive rows to bound the memory use.
        for pass in 0..orphan.summary.rows.div_ceil(ROWS_PER_PASS) {
            let mut keys = self.retained_keys(tenant, orphan, &opened, removal, pass).await?;
            for block in &readable {
                Box::pin(self.subtract_entries(tenant, block, &mut keys)).await?;
            }
            if !keys.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the [`entry_key`] of each row of one `pass` over `orphan` that `removal` retains, sorted and distinct.
    pub(super) async fn retained_keys(
        &self,
        tenant: &TenantId,
        orphan: &BlockEntry,
        opened: &OpenedBlock,
        removal: &dyn Removal,
        pass: u64,
    ) -> Result<Vec<u128>> {
        let mut keys = Vec::new();
        let mut current_stream = None;
        let mut verdict = Verdict::Keep;

        let scan = self.scan_rows(tenant, &orphan.path, &opened.meta, None, |row, hash| {
            if u64::from(row.row) / ROWS_PER_PASS != pass {
                return;
            }

            let stream = &opened.streams[row.stream as usize];
            if current_stream != Some(row.stream) {
                current_stream = Some(row.stream);
                verdict = stream_verdict(removal, orphan, stream);
            }

            let is_retained = match &mut verdict {
                Verdict::Keep => true,
                Verdict::Drop => false,
                Verdict::Check(filter) => filter.keeps(row.timestamp, row.line, row.metadata),
            };
            if is_retained {
                keys.push(entry_key(stream.id, hash));
            }
        });
        scan.await?;

        keys.sort_unstable();
        keys.dedup();
        Ok(keys)
    }

    /// Removes the [`entry_key`] of each row of `block` from the sorted `keys`. After an error they are unchanged.
    pub(super) async fn subtract_entries(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        keys: &mut Vec<u128>,
    ) -> Result<()> {
        if keys.is_empty() {
            return Ok(());
        }

        let mut found = vec![false; keys.len()];
        let OpenedBlock { meta, streams } = self.open_streams(tenant, block).await?;
        let search = self.scan_rows(tenant, &block.path, &meta, None, |row, hash| {
            if let Ok(position) = keys.binary_search(&entry_key(streams[row.stream as usize].id, hash)) {
                found[position] = true;
            }
        });
        search.await?;

        let mut found = found.into_iter();
        keys.retain(|_| found.next() == Some(false));
        Ok(())
    }

    /// Reads the footer of a block and decodes all its streams.
    pub(super) async fn open_streams(&self, tenant: &TenantId, block: &BlockEntry) -> Result<OpenedBlock> {
        // This reads only the sections that a scan needs, so that corrupt line indexes do not prevent one.
        let meta = self.read_footer(tenant, &block.path, block.size(), BlockMeta::parse_fetched).await?.meta;
        let streams = meta.streams().decode_all().map_err(|e| Error::unreadable(tenant, &block.path, e))?;
        Ok(OpenedBlock { meta, streams })
    }
}

fn stream_verdict(removal: &dyn Removal, block: &BlockEntry, stream: &StreamInfo) -> Verdict<RowFilter> {
    removal.verdict(&block.origin, stream.labels.as_ref(), stream.min_ts, stream.max_ts)
}

/// Identifies an entry across streams. The entry hash alone does not cover the stream.
pub(super) fn entry_key(stream: StreamId, hash: EntryHash) -> u128 {
    hash.0 ^ u128::from(stream.0)
}
