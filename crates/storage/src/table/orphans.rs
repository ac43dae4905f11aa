//! Orphan detection: whether an unreferenced block contains entries that are missing from the table.
//!
//! An *orphan* is a block file that the Delta log does not reference. It results either from a crash between
//! upload and commit, or from a lost commit, and only its content distinguishes the two cases. An orphan is
//! *redundant* if the table is missing none of its entries. Vacuum deletes redundant orphans. It quarantines
//! the others, and a repair adds them to the table.

use std::sync::Arc;

use rustc_hash::FxHashMap;
use skald_model::time::epoch_day;
use skald_model::{EntryHash, StreamId, TenantId, Verdict};

use super::catalog::Catalog;
use super::entry::{BlockEntry, BlockOrigin, NewBlock};
use super::error::{Error, Result};
use super::files::DataFile;
use super::verify::split_corruption;
use crate::block::{self, BlockMeta, BlockSummary, StreamInfo, TAIL_SIZE_HINT};
use crate::rewrite::Removal;

/// Rows compared per pass over the blocks. Each row takes 17 bytes of memory.
const ROWS_PER_PASS: u64 = 2 << 20;

impl Catalog {
    /// Reconstructs the Delta log entry of a block from its file name and footer.
    ///
    /// # Errors
    /// [`Error::Unreadable`] if the file is not a valid Skald block; [`Error::Store`] if the store fails.
    pub async fn describe_file(&self, tenant: &TenantId, file: &DataFile) -> Result<BlockEntry> {
        let corrupt = |reason: String| Error::unreadable(tenant, &file.path, reason);
        let origin =
            BlockOrigin::from_path(&file.path).ok_or_else(|| corrupt("invalid block file name".into()))?;
        if file.size == 0 {
            return Err(corrupt("the file is empty".into()));
        }
        let meta = self
            .read_block_meta_uncached(tenant, &file.path, file.size, file.size.saturating_sub(TAIL_SIZE_HINT))
            .await?;
        let summary =
            meta.and_then(|meta| BlockSummary::from_footer(&meta)).map_err(|e| corrupt(e.to_string()))?;
        let entry = BlockEntry { path: file.path.clone(), date: epoch_day(summary.min_ts), summary, origin };
        NewBlock::from(&entry).validate().map_err(corrupt)?;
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
        let (meta, streams) = self.open_streams(tenant, orphan).await?;
        let verdict = |s: &StreamInfo| removal.verdict(&orphan.origin, s.labels.as_ref(), s.min_ts, s.max_ts);

        // Fast path: if the orphan has more rows of a stream than all overlapping blocks together, some of
        // those rows are missing from the table. This needs only the footers and decides most cases, which
        // keeps rebuilding a large table cheap.
        let retained = streams.iter().filter(|stream| matches!(verdict(stream), Verdict::Keep));
        let mut unmatched_rows: FxHashMap<StreamId, usize> =
            retained.map(|stream| (stream.id, stream.rows.len())).collect();
        let mut readable = Vec::new();
        for block in blocks.iter().filter(|block| block.overlaps(orphan)) {
            let Ok((_, streams)) = split_corruption(self.open_streams(tenant, block).await)? else {
                continue;
            };
            readable.push(block);
            for stream in streams {
                unmatched_rows
                    .entry(stream.id)
                    .and_modify(|rows| *rows = rows.saturating_sub(stream.rows.len()));
            }
        }
        if unmatched_rows.values().any(|rows| *rows > 0) {
            return Ok(false);
        }

        for pass in 0..orphan.summary.rows.div_ceil(ROWS_PER_PASS) {
            // `current` caches the verdict of the last row's stream.
            let mut keys = Vec::new();
            let mut current = (u32::MAX, Verdict::Keep);
            let collect = self.scan_rows(tenant, &orphan.path, &meta, None, |row, hash| {
                if u64::from(row.row) / ROWS_PER_PASS != pass {
                    return;
                }
                let stream = &streams[row.stream as usize];
                if current.0 != row.stream {
                    current = (row.stream, verdict(stream));
                }
                let is_retained = match &mut current.1 {
                    Verdict::Keep => true,
                    Verdict::Drop => false,
                    Verdict::Check(filter) => filter.keeps(row.timestamp, row.line, row.metadata),
                };
                keys.extend(is_retained.then(|| entry_key(stream, hash)));
            });
            collect.await?;
            if !Box::pin(self.contains_all_entries(tenant, &readable, keys)).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns true if each of `keys` is the [`entry_key`] of a row in `blocks`.
    async fn contains_all_entries(
        &self,
        tenant: &TenantId,
        blocks: &[&Arc<BlockEntry>],
        mut keys: Vec<u128>,
    ) -> Result<bool> {
        keys.sort_unstable();
        keys.dedup();
        let mut found = vec![false; keys.len()];
        for block in blocks {
            if !found.contains(&false) {
                break;
            }
            let (meta, streams) = self.open_streams(tenant, block).await?;
            let search = self.scan_rows(tenant, &block.path, &meta, None, |row, hash| {
                if let Ok(position) = keys.binary_search(&entry_key(&streams[row.stream as usize], hash)) {
                    found[position] = true;
                }
            });
            search.await?;
        }
        Ok(!found.contains(&false))
    }

    /// Reads the footer of a block and decodes all its streams.
    pub(super) async fn open_streams(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
    ) -> Result<(BlockMeta, Vec<StreamInfo>)> {
        let meta = self.open_for_scan(tenant, &block.path, block.size()).await?;
        let streams: block::Result<_> =
            (0..meta.streams().len() as u32).map(|n| meta.streams().get(n)).collect();
        Ok((meta, streams.map_err(|e| Error::unreadable(tenant, &block.path, e))?))
    }
}

/// Identifies an entry across streams. The entry hash alone does not cover the stream.
fn entry_key(stream: &StreamInfo, hash: EntryHash) -> u128 {
    hash.0 ^ u128::from(stream.id.0)
}
