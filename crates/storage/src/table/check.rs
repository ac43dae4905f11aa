//! Checks a table without changing it. The report is also the plan that `repair` carries out.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use skald_model::{Labels, StreamId, TenantId, Timestamp};

use super::catalog::Catalog;
use super::delete_lists::{DeleteListCodec, list_paths};
use super::entry::{BlockEntry, BlockOrigin};
use super::error::{Error, Result};
use super::files::DataFile;
use super::paths::{HEAD_FILE, date_of_path};
use super::snapshot::{NO_VERSION, Snapshot};
use super::tenant::LogScan;
use super::verify::{Depth, split_corruption};
use crate::block::{self, BlockMeta, BlockSummary};
use crate::rewrite::{KeepAll, Removal};

/// The result of a check.
#[derive(Clone, Debug)]
pub struct CheckReport {
    pub(super) log: LogScan,
    /// The generation of delete requests that the repaired table has.
    pub(super) deletes: u64,
    /// The fault of the current list of delete requests, if it has one.
    pub delete_list: Option<DeleteListFault>,
    /// Blocks of the table that are missing or corrupt.
    pub corrupt: Vec<CorruptBlock>,
    /// Intact blocks outside the table that hold entries which the table lacks.
    pub recoverable: Vec<Arc<BlockEntry>>,
    /// Blocks that a lost commit must have removed, because their rewrites are in the table.
    pub(super) superseded: Vec<String>,
    /// Corrupt blocks outside the table: path and reason.
    pub unreadable: Vec<(String, String)>,
    /// Blocks outside the table that vacuum will delete.
    pub obsolete: Vec<DataFile>,
}

/// A list of delete requests that is missing or corrupt.
#[derive(Clone, Debug)]
pub struct DeleteListFault {
    /// The path of the list, relative to the table.
    pub path: String,
    /// If both copies are lost, the newest intact generation (0 for none). Requests made after it are lost.
    pub reverts_to: Option<u64>,
    pub(super) replacement: Bytes,
}

/// A block of the table that is missing or corrupt.
#[derive(Clone, Debug)]
pub struct CorruptBlock {
    /// Its entry in the Delta log.
    pub block: Arc<BlockEntry>,
    /// The fault.
    pub reason: String,
    /// The action of a repair.
    pub remedy: Remedy,
}

/// How a repair handles a corrupt block.
#[derive(Clone, Debug, PartialEq)]
pub enum Remedy {
    /// All rows are intact. The block is rewritten from this description of its file.
    Rewrite(Arc<BlockEntry>),
    /// The recoverable blocks hold exactly its entries.
    Replace,
    /// The block is removed from the table. Holds its streams, if the footer is readable.
    GiveUp(Vec<Labels>),
}

impl CheckReport {
    /// Returns the table as far as its log is readable.
    pub fn snapshot(&self) -> &Snapshot {
        &self.log.snapshot
    }

    /// Describes each missing, corrupt or external file of the Delta log.
    pub fn log_faults(&self) -> &[String] {
        &self.log.faults
    }

    /// Returns the number of problems; 0 for a healthy table.
    pub fn problems(&self) -> usize {
        let files = self.corrupt.len() + self.recoverable.len() + self.unreadable.len();
        files + self.log.faults.len() + usize::from(self.delete_list.is_some())
    }

    fn intact_blocks(&self) -> Vec<Arc<BlockEntry>> {
        let corrupt = self.corrupt.iter().map(|corrupt| corrupt.block.path.clone());
        self.log.snapshot.without(corrupt.collect()).blocks.to_vec()
    }

    /// Digests add up, so equal sums prove that the recoverable blocks of a day hold the entries of its lost ones.
    fn mark_replaced(&mut self) {
        let is_lost = |corrupt: &CorruptBlock| matches!(corrupt.remedy, Remedy::GiveUp(_));
        let lost: Vec<_> = self.corrupt.iter().filter(|c| is_lost(c)).map(|c| c.block.clone()).collect();
        let found = self.recoverable.iter().filter(|block| lost.iter().any(|lost| lost.overlaps(block)));
        let found: Vec<_> = found.cloned().collect();
        let sum = |blocks: &[Arc<BlockEntry>], date| {
            blocks
                .iter()
                .filter(|b| b.date == date)
                .fold(0u128, |sum, b| sum.wrapping_add(b.summary.digest.sum))
        };
        for corrupt in self.corrupt.iter_mut().filter(|c| is_lost(c)) {
            if sum(&lost, corrupt.block.date) == sum(&found, corrupt.block.date) {
                corrupt.remedy = Remedy::Replace;
            }
        }
    }
}

impl Catalog {
    /// Checks the Delta log, the delete requests, every block, and the unreferenced files of a tenant's table. Servers may run
    /// meanwhile. Returns `None` if the folder has no table.
    ///
    /// # Errors
    /// [`Error::Foreign`] if the table is not Skald's; [`Error::Store`] if the store fails.
    pub async fn check(
        &self,
        tenant: &TenantId,
        depth: Depth,
        codec: DeleteListCodec,
    ) -> Result<Option<CheckReport>> {
        // Listed first, so that the log references the files that are committed meanwhile.
        let mut files = self.data_files(tenant).await?;
        files.retain(|file| BlockOrigin::from_path(&file.path).is_some());
        let table = self.table(tenant);
        let mut log = table.scan_log().await?;
        // The folder may be the prefix of another installation, which has a `_skald` folder too, or hold copies of blocks.
        if log.snapshot.table_id().is_none()
            && self.file_size(tenant, HEAD_FILE).await?.is_none()
            && !Box::pin(self.has_own_block(tenant, &files)).await?
        {
            return Ok(None);
        }
        if log.snapshot.version == NO_VERSION {
            log.faults.push("all commits are missing".into());
            log.is_broken = true;
        }
        let mut report = CheckReport {
            deletes: log.snapshot.deletes(),
            corrupt: Box::pin(self.check_blocks(tenant, &log.snapshot, depth)).await?,
            log,
            delete_list: None,
            recoverable: Vec::new(),
            unreadable: Vec::new(),
            superseded: Vec::new(),
            obsolete: Vec::new(),
        };
        let removal = self.check_delete_list(tenant, &mut report, &files, codec).await?;
        Box::pin(self.check_orphans(tenant, &mut report, files, depth, &*removal)).await?;
        if report.log.is_broken {
            report.superseded = Box::pin(self.find_superseded(tenant, &report, &*removal)).await?;
        } else if report.problems() > 0 {
            // Flushes, compactions and vacuum that ran during the check are not faults.
            let LogScan { snapshot, tombstones, .. } = table.scan_log().await?;
            let is_unchanged = |path: &String| {
                snapshot.block(path).is_none() && tombstones.get(path) == report.log.tombstones.get(path)
            };
            report.corrupt.retain(|corrupt| snapshot.block(&corrupt.block.path).is_some());
            let is_needed = |path| !tombstones.contains_key(path) || !report.corrupt.is_empty();
            report.recoverable = report
                .recoverable
                .iter()
                .filter(|b| is_unchanged(&b.path) && is_needed(&b.path))
                .cloned()
                .collect();
        }
        report.mark_replaced();
        Ok(Some(report))
    }

    /// Returns true unless all `files` were written for other tenants, as their stream ids prove.
    async fn has_own_block(&self, tenant: &TenantId, files: &[DataFile]) -> Result<bool> {
        for file in files {
            let streams = async { self.open_streams(tenant, &self.describe_file(tenant, file).await?).await };
            let Ok((_, streams)) = split_corruption(streams.await)? else { return Ok(true) };
            if streams.first().is_none_or(|stream| stream.id == StreamId::of(tenant, stream.labels.as_ref()))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn check_blocks(
        &self,
        tenant: &TenantId,
        snapshot: &Snapshot,
        depth: Depth,
    ) -> Result<Vec<CorruptBlock>> {
        let (mut faults, mut runs) = (Vec::new(), BTreeMap::<u64, Vec<_>>::new());
        for block in snapshot.blocks.iter() {
            let verified = split_corruption(self.verify_block(tenant, block, depth).await)?;
            match verified.and_then(|meta| ends(&meta).map_err(|e| e.to_string())) {
                Ok(Some(ends)) if block.origin.run != 0 => {
                    runs.entry(block.origin.run).or_default().push((block, ends))
                }
                Ok(_) => {}
                Err(reason) => faults.push((block.clone(), reason)),
            }
        }
        faults.extend(runs.into_values().flat_map(overlaps));
        let mut corrupt = Vec::new();
        for (block, reason) in faults {
            let remedy = split_corruption(self.choose_remedy(tenant, &block).await)?;
            corrupt.push(CorruptBlock {
                block,
                reason,
                remedy: remedy.unwrap_or(Remedy::GiveUp(Vec::new())),
            });
        }
        Ok(corrupt)
    }

    async fn find_superseded(
        &self,
        tenant: &TenantId,
        report: &CheckReport,
        removal: &dyn Removal,
    ) -> Result<Vec<String>> {
        // Only blocks of a higher rank can vouch for a block, so no two vouch for each other.
        let rank = |block: &BlockEntry| (block.origin.deletes, block.origin.level, block.summary.rows);
        let (intact, mut superseded) = (report.intact_blocks(), Vec::new());
        for block in &intact {
            let may_be_rewrite = |other: &&Arc<BlockEntry>| {
                other.overlaps(block)
                    && rank(other) > rank(block)
                    && other.origin.received_min <= block.origin.received_min
            };
            let rewrites: Vec<_> =
                intact.iter().chain(&report.recoverable).filter(may_be_rewrite).cloned().collect();
            if !rewrites.is_empty()
                && split_corruption(self.is_redundant(tenant, block, &rewrites, removal).await)? == Ok(true)
            {
                superseded.push(block.path.clone());
            }
        }
        Ok(superseded)
    }

    async fn choose_remedy(&self, tenant: &TenantId, block: &BlockEntry) -> Result<Remedy> {
        let mut file = block.clone();
        // Without a checksum the log entry may be the corrupt part.
        let trusts_log = block.summary.crc32.is_some();
        if !trusts_log {
            file.summary.file_size = self.file_size(tenant, &block.path).await?.unwrap_or(0);
        }
        let (meta, streams) = self.open_streams(tenant, &file).await?;
        file.summary =
            BlockSummary::from_footer(&meta).map_err(|e| Error::unreadable(tenant, &block.path, e))?;
        file.summary.fields.clone_from(&block.summary.fields);
        let same_start = !trusts_log && file.summary.min_ts == block.summary.min_ts;
        if file.summary.digest != block.summary.digest && !same_start {
            return Ok(Remedy::GiveUp(Vec::new()));
        }
        Ok(match split_corruption(self.scan_rows(tenant, &block.path, &meta, None, |_, _| {}).await)? {
            Ok(()) => Remedy::Rewrite(Arc::new(file)),
            Err(_) => Remedy::GiveUp(streams.into_iter().map(|stream| stream.labels).collect()),
        })
    }

    /// Checks the current list of delete requests. Returns the requests that can no longer be cancelled.
    async fn check_delete_list(
        &self,
        tenant: &TenantId,
        report: &mut CheckReport,
        files: &[DataFile],
        codec: DeleteListCodec,
    ) -> Result<Arc<dyn Removal>> {
        let stored = self.delete_list_generations(tenant).await?;
        let named =
            files.iter().filter_map(|file| BlockOrigin::from_path(&file.path)).map(|origin| origin.deletes);
        let applied =
            named.chain(report.log.snapshot.blocks.iter().map(|b| b.origin.deletes)).max().unwrap_or(0);
        if report.log.is_broken {
            // A lost commit may have activated a newer list.
            report.deletes = stored.keys().copied().fold(report.deletes, u64::max);
        }
        let current = report.deletes;
        let [primary, _] = list_paths(current);
        let (mut removal, mut source): (Arc<dyn Removal>, _) = (Arc::new(KeepAll::default()), None);
        'search: for (&generation, _) in stored.range(..=current).rev() {
            for path in list_paths(generation) {
                let Some(list) = self.read_list_copy(tenant, &path, generation).await? else { continue };
                let Some(compiled) = (codec.compile)(&list, applied) else { continue };
                if path == primary {
                    return Ok(compiled);
                }
                (removal, source) = (compiled, Some((generation, list)));
                break 'search;
            }
        }
        if current > 0 {
            let (generation, list) = source.unzip();
            report.delete_list = Some(DeleteListFault {
                path: primary,
                reverts_to: Some(generation.unwrap_or(0)).filter(|generation| *generation != current),
                replacement: (codec.renumber)(list.as_deref(), current),
            });
        }
        Ok(removal)
    }

    /// Sorts the unreferenced files into recoverable, unreadable and obsolete ones.
    async fn check_orphans(
        &self,
        tenant: &TenantId,
        report: &mut CheckReport,
        mut files: Vec<DataFile>,
        depth: Depth,
        removal: &dyn Removal,
    ) -> Result<()> {
        files.retain(|file| report.log.snapshot.block(&file.path).is_none());
        // The outputs of a rewrite come before its inputs, which are then redundant.
        files.sort_by_cached_key(|file| {
            Reverse(BlockOrigin::from_path(&file.path).map(|o| (o.deletes, o.level, file.modified)))
        });
        let mut intact = report.intact_blocks();
        let mut lost = Vec::new();
        for corrupt in &report.corrupt {
            match &corrupt.remedy {
                Remedy::Rewrite(file) => intact.push(file.clone()),
                _ => lost.push(corrupt.block.clone()),
            }
        }
        for file in files {
            // The inputs of a compaction can stand in for its lost output.
            let is_removed = report.log.tombstones.contains_key(&file.path);
            let examine = async {
                if is_removed && !lost.iter().any(|lost| Some(lost.date) == date_of_path(&file.path)) {
                    return Ok(None);
                }
                let mut orphan = self.describe_file(tenant, &file).await?;
                if is_removed && !lost.iter().any(|lost| lost.overlaps(&orphan)) {
                    return Ok(None);
                }
                // The name may stem from a table with more generations; future requests must still apply.
                orphan.origin.deletes = orphan.origin.deletes.min(report.deletes);
                if split_corruption(Box::pin(self.is_redundant(tenant, &orphan, &intact, removal)).await)?
                    == Ok(true)
                {
                    return Ok(None);
                }
                self.verify_block(tenant, &orphan, depth).await?;
                Ok(Some(Arc::new(orphan)))
            };
            match split_corruption(Box::pin(examine).await)? {
                Ok(Some(orphan)) => {
                    intact.push(orphan.clone());
                    report.recoverable.push(orphan);
                }
                Err(reason) if !is_removed && self.file_size(tenant, &file.path).await?.is_some() => {
                    report.unreadable.push((file.path, reason))
                }
                _ => report.obsolete.push(file),
            }
        }
        Ok(())
    }
}

/// The first and the last stream of a block, with the time of its last row and of its first.
struct StreamEnds {
    first: (Labels, StreamId, Timestamp),
    last: (Labels, StreamId, Timestamp),
}

fn ends(meta: &BlockMeta) -> block::Result<Option<StreamEnds>> {
    let Some(last) = meta.streams().len().checked_sub(1) else { return Ok(None) };
    let (first, last) = (meta.streams().get(0)?, meta.streams().get(last as u32)?);
    Ok(Some(StreamEnds {
        first: (first.labels, first.id, first.min_ts),
        last: (last.labels, last.id, last.max_ts),
    }))
}

/// Blocks of one rewrite follow each other in the order of streams, within each slice of the day.
fn overlaps(mut blocks: Vec<(&Arc<BlockEntry>, StreamEnds)>) -> Vec<(Arc<BlockEntry>, String)> {
    blocks.sort_by(|a, b| (a.0.origin.part, &a.0.path).cmp(&(b.0.origin.part, &b.0.path)));
    let mut findings = Vec::new();
    for pair in blocks.windows(2) {
        let [(one, a), (other, b)] = pair else { continue };
        if one.overlaps(other) && one.origin.part != other.origin.part && a.last > b.first {
            let what = format!("it overlaps with {} of the same rewrite", one.path);
            findings.push((Arc::clone(other), what));
        }
    }
    findings
}
