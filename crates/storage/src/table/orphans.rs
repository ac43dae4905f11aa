//! Decides whether a block that the table does not reference holds entries that the table lacks.
//!
//! Such an orphan is left by a crash between upload and commit, or by a lost commit. Only its content tells which. Vacuum
//! deletes a redundant orphan and quarantines any other; repair adds the latter to the table.

use std::sync::Arc;

use rustc_hash::FxHashMap;
use skald_model::time::day_of;
use skald_model::{EntryHash, StreamId, TenantId, Verdict};

use super::catalog::Catalog;
use super::entry::{BlockEntry, BlockOrigin, NewBlock};
use super::error::{Error, Result};
use super::files::DataFile;
use super::verify::split_corruption;
use crate::block::{self, BlockMeta, BlockSummary, StreamInfo, TAIL_GUESS};
use crate::rewrite::Removal;

/// Rows that are compared in one pass over the blocks, at 17 bytes of memory each.
const ROWS_PER_PASS: u64 = 2 << 20;

impl Catalog {
    /// Reconstructs the log entry of a block from its name and footer.
    ///
    /// # Errors
    /// [`Error::Unreadable`] if the file is not a block of Skald's; [`Error::Store`] if the store fails.
    pub async fn describe_file(&self, tenant: &TenantId, file: &DataFile) -> Result<BlockEntry> {
        let corrupt = |reason: String| Error::unreadable(tenant, &file.path, reason);
        let origin =
            BlockOrigin::from_path(&file.path).ok_or_else(|| corrupt("not the name of a block".into()))?;
        if file.size == 0 {
            return Err(corrupt("the file is empty".into()));
        }
        let meta =
            self.read_stored_end(tenant, &file.path, file.size, file.size.saturating_sub(TAIL_GUESS)).await?;
        let summary =
            meta.and_then(|meta| BlockSummary::from_footer(&meta)).map_err(|e| corrupt(e.to_string()))?;
        let entry = BlockEntry { path: file.path.clone(), date: day_of(summary.min_ts), summary, origin };
        NewBlock::from(&entry).check().map_err(corrupt)?;
        Ok(entry)
    }

    /// Returns true if every entry of `orphan` is in one of `blocks` or is dropped by `removal`.
    ///
    /// # Errors
    /// [`Error::Unreadable`] if the orphan or a row that is compared with it is corrupt; [`Error::Store`] if the store fails.
    pub async fn is_redundant(
        &self,
        tenant: &TenantId,
        orphan: &BlockEntry,
        blocks: &[Arc<BlockEntry>],
        removal: &dyn Removal,
    ) -> Result<bool> {
        let (meta, streams) = self.open_streams(tenant, orphan).await?;
        let verdict = |s: &StreamInfo| removal.verdict(&orphan.origin, s.labels.as_ref(), s.min_ts, s.max_ts);

        // Row counts settle most cases from footers alone, which keeps the rebuild of a large table cheap.
        let kept = streams.iter().filter(|stream| matches!(verdict(stream), Verdict::Keep));
        let mut lacking: FxHashMap<StreamId, usize> =
            kept.map(|stream| (stream.id, stream.rows.len())).collect();
        let mut readable = Vec::new();
        for block in blocks.iter().filter(|block| block.overlaps(orphan)) {
            let Ok((_, streams)) = split_corruption(self.open_streams(tenant, block).await)? else {
                continue;
            };
            readable.push(block);
            for stream in streams {
                lacking.entry(stream.id).and_modify(|rows| *rows = rows.saturating_sub(stream.rows.len()));
            }
        }
        if lacking.values().any(|rows| *rows > 0) {
            return Ok(false);
        }

        for pass in 0..orphan.summary.rows.div_ceil(ROWS_PER_PASS) {
            let (mut wanted, mut current) = (Vec::new(), (u32::MAX, Verdict::Keep));
            let collect = self.scan_rows(tenant, &orphan.path, &meta, None, |row, hash| {
                if u64::from(row.row) / ROWS_PER_PASS != pass {
                    return;
                }
                let stream = &streams[row.stream as usize];
                if current.0 != row.stream {
                    current = (row.stream, verdict(stream));
                }
                let is_kept = match &mut current.1 {
                    Verdict::Keep => true,
                    Verdict::Drop => false,
                    Verdict::Check(test) => test.keeps(row.timestamp, row.line, row.metadata),
                };
                wanted.extend(is_kept.then(|| identity(stream, hash)));
            });
            collect.await?;
            if !Box::pin(self.contain_all(tenant, &readable, wanted)).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn contain_all(
        &self,
        tenant: &TenantId,
        blocks: &[&Arc<BlockEntry>],
        mut wanted: Vec<u128>,
    ) -> Result<bool> {
        wanted.sort_unstable();
        wanted.dedup();
        let mut found = vec![false; wanted.len()];
        for block in blocks {
            if !found.contains(&false) {
                break;
            }
            let (meta, streams) = self.open_streams(tenant, block).await?;
            let search = self.scan_rows(tenant, &block.path, &meta, None, |row, hash| {
                if let Ok(position) = wanted.binary_search(&identity(&streams[row.stream as usize], hash)) {
                    found[position] = true;
                }
            });
            search.await?;
        }
        Ok(!found.contains(&false))
    }

    /// Returns the footer of a block and all its streams.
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

fn identity(stream: &StreamInfo, hash: EntryHash) -> u128 {
    hash.0 ^ u128::from(stream.id.0)
}
