//! Read-only integrity check of a table. The report also serves as the plan for `repair`.
//!
//! The log is *broken* if one of its commits is missing or cannot be applied. A block is *lost* if its rows can
//! no longer be read.
//!
//! The steps of a check are boxed, because their nested futures would otherwise be very large.

mod recovery;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use skald_model::{Digest, Labels, StreamId, TenantId, Timestamp};

pub use self::recovery::Recoverable;
use self::recovery::{LostBlock, TableBlocks};
use super::catalog::Catalog;
use super::delete_lists::{DeleteListCodec, list_paths};
use super::entry::{BlockEntry, BlockOrigin, write_name};
use super::error::{Error, Result};
use super::files::DataFile;
use super::orphans::OpenedBlock;
use super::paths::{HEAD_FILE, partition_date};
use super::snapshot::{NO_VERSION, Snapshot};
use super::tenant::LogScan;
use super::verify::{Checked, UnreadableFile, VerifyDepth, split_corruption};
use crate::block::{self, BlockMeta, BlockSummary};
use crate::checksum;
use crate::rewrite::{KeepAll, Removal, Union};

/// The result of [`Catalog::check`].
#[derive(Clone, Debug)]
pub struct CheckReport {
    pub(super) log: LogScan,
    /// The delete request generation of the repaired table.
    pub(super) delete_generation: u64,
    /// Set if the current delete request list is missing or corrupt.
    pub delete_list: Option<CorruptDeleteList>,
    /// Referenced blocks that are missing or corrupt.
    pub corrupt: Vec<CorruptBlock>,
    /// Intact unreferenced blocks with entries that are missing from the table.
    pub recoverable: Vec<Recoverable>,
    /// The unreferenced files that were read, and have nothing that the table needs.
    pub(super) needless: BTreeSet<String>,
    /// Blocks that a lost commit must have removed, because their rewritten versions are in the table.
    pub(super) superseded: Vec<String>,
    /// Corrupt unreferenced blocks.
    pub unreadable: Vec<UnreadableFile>,
    /// Unreferenced blocks that vacuum will delete.
    pub obsolete: Vec<DataFile>,
    /// The number of intact blocks that await the [migration](Catalog::migrate).
    pub outdated: usize,
}

/// A missing or corrupt delete request list.
#[derive(Clone, Debug)]
pub struct CorruptDeleteList {
    /// The path of the list, relative to the table.
    pub path: String,
    /// If both copies are lost, the latest intact generation (0 if none). Later requests are lost.
    pub reverts_to: Option<u64>,
    pub(super) replacement: Bytes,
}

/// A referenced block that is missing or corrupt.
#[derive(Clone, Debug)]
pub struct CorruptBlock {
    /// The block's entry in the Delta log.
    pub block: Arc<BlockEntry>,
    /// A description of the corruption.
    pub reason: String,
    /// How a repair would handle the block.
    pub remedy: Remedy,
}

/// How a repair handles a corrupt block.
#[derive(Clone, Debug, PartialEq)]
pub enum Remedy {
    /// All rows are intact. The block is rewritten using this entry, which is reconstructed from its footer.
    Rewrite(Arc<BlockEntry>),
    /// The recovered entries are exactly those of the block, and replace it.
    Replace,
    /// The block is removed and its entries are lost. Lists the affected streams if the footer is readable.
    Discard(Vec<Labels>),
}

impl CorruptBlock {
    /// Returns `true` if a repair would lose the block's entries.
    pub(super) fn is_lost(&self) -> bool {
        matches!(self.remedy, Remedy::Discard(_))
    }
}

impl CheckReport {
    /// Returns the table state reconstructed from the readable part of the Delta log.
    pub fn snapshot(&self) -> &Snapshot {
        &self.log.snapshot
    }

    /// Returns a description of each Delta log file that is missing, corrupt, or from another writer.
    pub fn log_errors(&self) -> &[String] {
        &self.log.errors
    }

    /// Returns the number of problems; 0 for a healthy table.
    pub fn problem_count(&self) -> usize {
        let files = self.corrupt.len() + self.recoverable.len() + self.unreadable.len();
        let delete_lists = if self.delete_list.is_some() { 1 } else { 0 };
        files + self.log.errors.len() + delete_lists
    }

    /// Returns `true` if the recoverable blocks stem from fewer commits than were lost. The blocks of the other commits may be
    /// gone too.
    pub(super) fn may_lack_blocks(&self) -> bool {
        let writes: BTreeSet<_> =
            self.recoverable.iter().filter_map(|found| write_name(&found.block.path)).collect();
        (writes.len() as i64) < self.log.lost_commits
    }

    fn intact_blocks(&self) -> Vec<Arc<BlockEntry>> {
        let corrupt = self.corrupt.iter().map(|corrupt| corrupt.block.path.clone());
        self.log.snapshot.without_blocks(corrupt.collect()).blocks.to_vec()
    }

    /// Discards false positives caused by concurrent flushes, compactions and vacuum, given a `later` scan.
    fn discard_concurrent_changes(&mut self, later: &LogScan) {
        self.corrupt.retain(|corrupt| later.snapshot.block(&corrupt.block.path).is_some());

        self.recoverable.retain(|Recoverable { block, .. }| {
            let tombstone = later.tombstones.get(&block.path);
            let is_unchanged = later.snapshot.block(&block.path).is_none()
                && tombstone == self.log.tombstones.get(&block.path);
            // A file with a tombstone is only recovered to replace a corrupt block.
            let is_needed = tombstone.is_none() || !self.corrupt.is_empty();
            is_unchanged && is_needed
        });
    }

    /// Marks lost blocks as [`Remedy::Replace`] where possible. Digests are additive, so equal sums prove that the
    /// recovered entries are those of a lost block, or of all lost blocks of a day.
    fn mark_replaced(&mut self) {
        let lost: Vec<_> = self.lost().map(|corrupt| corrupt.block.clone()).collect();
        for corrupt in self.corrupt.iter_mut().filter(|corrupt| corrupt.is_lost()) {
            let block = &corrupt.block;
            let shares = self.recoverable.iter().filter_map(|found| found.shares.get(&block.path));

            let day: Vec<_> = lost.iter().filter(|lost| lost.date == block.date).collect();
            let found =
                self.recoverable.iter().filter(|found| day.iter().any(|lost| lost.overlaps(&found.block)));
            let is_day_complete = digest_sum(day.iter().map(|lost| &lost.summary.digest))
                == digest_sum(found.map(|found| &found.missing));

            if is_day_complete || digest_sum(shares) == block.summary.digest.sum {
                corrupt.remedy = Remedy::Replace;
            }
        }
    }

    fn is_provably_complete(&self) -> bool {
        let mut marked = self.clone();
        marked.mark_replaced();
        marked.lost().next().is_none()
    }

    fn lost(&self) -> impl Iterator<Item = &CorruptBlock> {
        self.corrupt.iter().filter(|corrupt| corrupt.is_lost())
    }
}

fn digest_sum<'a>(digests: impl Iterator<Item = &'a Digest>) -> u128 {
    digests.map(|digest| digest.sum).fold(0, u128::wrapping_add)
}

impl Catalog {
    /// Checks the Delta log, delete requests, blocks and unreferenced files of a tenant's table. Safe to run
    /// concurrently with servers. Returns `None` if the directory contains no table.
    ///
    /// `expiry` selects the entries that retention has removed. An orphan is not needed for those.
    ///
    /// # Errors
    /// [`Error::Foreign`] if Skald did not create the table; [`Error::UnsupportedFormat`] if a later release wrote
    /// one of its files; [`Error::Store`] if the store fails.
    pub fn check<'a>(
        &'a self,
        tenant: &'a TenantId,
        depth: VerifyDepth,
        codec: DeleteListCodec,
        expiry: &'a dyn Removal,
    ) -> BoxFuture<'a, Result<Option<CheckReport>>> {
        Box::pin(async move {
            // List files before reading the log, so that concurrently committed files do not look
            // unreferenced.
            let mut files = self.data_files(tenant).await?;
            files.retain(|file| BlockOrigin::from_path(&file.path).is_some());
            let table = self.table(tenant);
            let mut log = table.scan_log().await?;

            // Without a table ID, a head file or a block of this tenant, nothing shows that the directory
            // ever held a table. It may instead be the root of another installation, or contain blocks that
            // were copied from another tenant.
            if log.snapshot.table_id().is_none()
                && self.file_size(tenant, HEAD_FILE).await?.is_none()
                && !Box::pin(self.has_own_block(tenant, &files)).await?
            {
                return Ok(None);
            }
            if log.snapshot.version == NO_VERSION {
                log.errors.push("all commits are missing".into());
                log.is_broken = true;
            }

            let mut report = CheckReport {
                delete_generation: log.snapshot.delete_generation(),
                corrupt: Vec::new(),
                outdated: 0,
                log,
                delete_list: None,
                recoverable: Vec::new(),
                needless: BTreeSet::new(),
                unreadable: Vec::new(),
                superseded: Vec::new(),
                obsolete: Vec::new(),
            };
            Box::pin(self.check_blocks(tenant, &mut report, depth)).await?;
            let removal = self.check_delete_list(tenant, &mut report, &files, codec).await?;
            let mut report =
                Box::pin(self.plan_recovery(tenant, report, &files, depth, &*removal, expiry)).await?;

            if report.log.is_broken {
                report.superseded = Box::pin(self.find_superseded(tenant, &report, &*removal)).await?;
            } else if report.problem_count() > 0 {
                report.discard_concurrent_changes(&table.scan_log().await?);
            }
            report.mark_replaced();
            Ok(Some(report))
        })
    }

    /// Adds the unreferenced `files` to `report`.
    async fn plan_recovery(
        &self,
        tenant: &TenantId,
        report: CheckReport,
        files: &[DataFile],
        depth: VerifyDepth,
        deletes: &dyn Removal,
        expiry: &dyn Removal,
    ) -> Result<CheckReport> {
        let removed = Union(deletes, expiry);
        if !report.log.is_broken && report.corrupt.is_empty() {
            return self.check_orphans(tenant, report, files, depth, &removed).await;
        }

        // A damaged table gets back all that can be found, even if it has yet to be archived or the clock is wrong.
        let generous = self.check_orphans(tenant, report.clone(), files, depth, deletes).await?;
        if generous.is_provably_complete() || generous.recoverable.is_empty() || report.log.is_broken {
            return Ok(generous);
        }

        // The digests may prove that the expired entries had left before the loss.
        let strict = self.check_orphans(tenant, report, files, depth, &removed).await?;
        Ok(if strict.is_provably_complete() { strict } else { generous })
    }

    /// Returns false if the stream IDs prove that all `files` were written for other tenants.
    async fn has_own_block(&self, tenant: &TenantId, files: &[DataFile]) -> Result<bool> {
        for file in files {
            let opened = async { self.open_streams(tenant, &self.describe_file(tenant, file).await?).await };
            let Checked::Intact(block) = split_corruption(opened.await)? else { return Ok(true) };
            let Some(stream) = block.streams.first() else { return Ok(true) };
            if stream.id == StreamId::new(tenant, stream.labels.as_ref()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Verifies each block, and the order of the blocks that one rewrite wrote.
    async fn check_blocks(
        &self,
        tenant: &TenantId,
        report: &mut CheckReport,
        depth: VerifyDepth,
    ) -> Result<()> {
        let mut failures = Vec::new();
        let mut sorted_runs = BTreeMap::<u64, Vec<_>>::new();
        for block in report.log.snapshot.blocks.iter() {
            let verified = self.verify_block(tenant, block, depth).await;
            if matches!(verified, Err(Error::Outdated { .. })) {
                report.outdated += 1;
                continue;
            }
            let bounds = verified.and_then(|meta| {
                BlockBounds::read(block, &meta).map_err(|e| Error::unreadable(tenant, &block.path, e))
            });
            // The blocks of one rewrite share a sorted run ID. Flushed blocks have ID 0, and no order to check.
            match split_corruption(bounds)? {
                Checked::Intact(Some(bounds)) if block.origin.sorted_run != 0 => {
                    sorted_runs.entry(block.origin.sorted_run).or_default().push(bounds);
                }
                Checked::Intact(_) => {}
                Checked::Corrupt(reason) => failures.push(Failure { block: block.clone(), reason }),
            }
        }
        failures.extend(sorted_runs.into_values().flat_map(find_overlaps));

        for Failure { block, reason } in failures {
            let remedy = match split_corruption(self.choose_remedy(tenant, &block).await)? {
                Checked::Intact(remedy) => remedy,
                Checked::Corrupt(_) => Remedy::Discard(Vec::new()),
            };
            report.corrupt.push(CorruptBlock { block, reason, remedy });
        }
        Ok(())
    }

    /// Returns the paths of the blocks that a lost commit must have removed: blocks whose entries are all in
    /// blocks that may be their rewritten versions.
    async fn find_superseded(
        &self,
        tenant: &TenantId,
        report: &CheckReport,
        removal: &dyn Removal,
    ) -> Result<Vec<String>> {
        let intact = report.intact_blocks();
        let mut superseded = Vec::new();
        for block in &intact {
            let whole = report.recoverable.iter().filter(|found| found.selection.is_none());
            let others = intact.iter().chain(whole.map(|found| &found.block));
            let rewrites: Vec<_> = others.filter(|other| may_be_rewrite(other, block)).cloned().collect();
            if !rewrites.is_empty() && self.is_provably_redundant(tenant, block, &rewrites, removal).await? {
                superseded.push(block.path.clone());
            }
        }
        Ok(superseded)
    }

    /// Like [`Self::is_redundant`], but returns `false` if corruption prevents the comparison.
    async fn is_provably_redundant(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        others: &[Arc<BlockEntry>],
        removal: &dyn Removal,
    ) -> Result<bool> {
        let is_redundant = Box::pin(self.is_redundant(tenant, block, others, removal)).await;
        Ok(matches!(split_corruption(is_redundant)?, Checked::Intact(true)))
    }

    /// Chooses [`Remedy::Rewrite`] if the file is the block that the log describes and all its rows are
    /// readable, and [`Remedy::Discard`] otherwise.
    async fn choose_remedy(&self, tenant: &TenantId, block: &BlockEntry) -> Result<Remedy> {
        let mut file = block.clone();
        // A log entry that records no file checksum is not trusted, because the entry may be what is corrupt.
        // In that case, the size comes from the store, and the file counts as the same block if either its
        // digest or its first timestamp matches the entry.
        let is_log_trusted = block.summary.crc32.is_some();
        if !is_log_trusted {
            file.summary.file_size = self.file_size(tenant, &block.path).await?.unwrap_or(0);
        }

        let OpenedBlock { meta, streams } = self.open_streams(tenant, &file).await?;
        file.summary =
            BlockSummary::from_footer(&meta).map_err(|e| Error::unreadable(tenant, &block.path, e))?;
        file.summary.fields.clone_from(&block.summary.fields);

        let has_same_min_ts = !is_log_trusted && file.summary.min_ts == block.summary.min_ts;
        if file.summary.digest != block.summary.digest && !has_same_min_ts {
            return Ok(Remedy::Discard(Vec::new()));
        }

        // The rows are scanned only to learn whether they are readable.
        let scanned = self.scan_rows(tenant, &block.path, &meta, None, |_, _| {}).await;
        Ok(match split_corruption(scanned)? {
            Checked::Intact(()) => Remedy::Rewrite(Arc::new(file)),
            Checked::Corrupt(_) => Remedy::Discard(streams.into_iter().map(|stream| stream.labels).collect()),
        })
    }

    /// Checks the current delete request list. Returns a filter for requests that can no longer be canceled.
    async fn check_delete_list(
        &self,
        tenant: &TenantId,
        report: &mut CheckReport,
        files: &[DataFile],
        codec: DeleteListCodec,
    ) -> Result<Arc<dyn Removal>> {
        let stored = self.delete_list_generations(tenant).await?;
        let from_names =
            files.iter().filter_map(|f| Some(BlockOrigin::from_path(&f.path)?.delete_generation));
        let from_log = report.log.snapshot.blocks.iter().map(|b| b.origin.delete_generation);
        // The highest generation applied to any block. Requests up to it have already removed entries.
        let applied = from_names.chain(from_log).max().unwrap_or(0);

        if report.log.is_broken {
            // A lost commit may have activated a newer list.
            report.delete_generation = stored.keys().copied().fold(report.delete_generation, u64::max);
        }
        let current = report.delete_generation;
        // Each list is stored twice. If the primary copy is bad, the newest intact copy replaces it.
        let [primary, _] = list_paths(current);

        let generations = stored.range(..=current).rev().map(|(generation, _)| *generation).collect();
        let intact = self.find_intact_list(tenant, generations, applied, codec).await?;
        let is_primary_intact = intact.as_ref().is_some_and(|list| list.path == primary);
        if current > 0 && !is_primary_intact {
            let generation = intact.as_ref().map_or(0, |list| list.generation);
            let content = intact.as_ref().map(|list| &list.content[..]);
            report.delete_list = Some(CorruptDeleteList {
                path: primary,
                reverts_to: (generation != current).then_some(generation),
                replacement: (codec.renumber)(content, current),
            });
        }

        match intact {
            Some(list) => Ok(list.removal),
            None => Ok(Arc::new(KeepAll::default())),
        }
    }

    /// Returns the first copy of any of `generations` that can be read and compiled.
    async fn find_intact_list(
        &self,
        tenant: &TenantId,
        generations: Vec<u64>,
        applied: u64,
        codec: DeleteListCodec,
    ) -> Result<Option<IntactList>> {
        for generation in generations {
            for path in list_paths(generation) {
                let Some(content) = self.read_list_copy(tenant, &path, generation).await? else { continue };
                if let Some(removal) = (codec.compile)(&content, applied) {
                    return Ok(Some(IntactList { path, generation, content, removal }));
                }
                // The list is intact, so another build wrote it. Reverting it would bring deleted entries back.
                if checksum::is_sealed(&content, generation as i64) {
                    let reason = format!("{path}: unsupported format of delete requests");
                    return Err(Error::UnsupportedFormat { table: tenant.to_string(), reason });
                }
            }
        }
        Ok(None)
    }

    /// Classifies unreferenced files as recoverable, unreadable or obsolete.
    async fn check_orphans(
        &self,
        tenant: &TenantId,
        mut report: CheckReport,
        files: &[DataFile],
        depth: VerifyDepth,
        removal: &dyn Removal,
    ) -> Result<CheckReport> {
        let mut files = files.to_vec();
        files.retain(|file| report.log.snapshot.block(&file.path).is_none());
        // Examine the outputs of a rewrite first, so that its inputs are classified as redundant.
        files.sort_by_cached_key(|file| {
            let origin = BlockOrigin::from_path(&file.path);
            Reverse(origin.map(|origin| (origin.delete_generation, origin.level, file.modified)))
        });

        let mut blocks = TableBlocks::default();
        blocks.intact.extend(report.intact_blocks());
        for CorruptBlock { block, remedy, .. } in &report.corrupt {
            match remedy {
                Remedy::Rewrite(file) => blocks.intact.push(file.clone()),
                Remedy::Discard(streams) => {
                    let mut streams = streams.clone();
                    streams.sort();
                    blocks.lost.0.push(LostBlock { block: block.clone(), streams });
                }
                // This remedy is chosen later.
                Remedy::Replace => {}
            }
        }

        for file in files {
            let is_removed = report.log.tombstones.contains_key(&file.path);
            let examined =
                Box::pin(self.examine_orphan(tenant, &file, &report, &blocks, depth, removal)).await;
            match split_corruption(examined)? {
                Checked::Intact(Some(recoverable)) => {
                    blocks.add(&recoverable);
                    report.recoverable.push(recoverable);
                }
                Checked::Intact(None) => {
                    report.needless.insert(file.path.clone());
                    report.obsolete.push(file);
                }
                // Corruption is no problem if a commit has removed the file, or if it was deleted during the check.
                Checked::Corrupt(reason)
                    if !is_removed && self.file_size(tenant, &file.path).await?.is_some() =>
                {
                    report.unreadable.push(UnreadableFile { path: file.path, reason });
                }
                Checked::Corrupt(_) => report.obsolete.push(file),
            }
        }
        Ok(report)
    }

    /// Finds the entries of an unreferenced file that the table needs, if it has any.
    async fn examine_orphan(
        &self,
        tenant: &TenantId,
        file: &DataFile,
        report: &CheckReport,
        blocks: &TableBlocks,
        depth: VerifyDepth,
        removal: &dyn Removal,
    ) -> Result<Option<Recoverable>> {
        // A file that a commit has removed is normally obsolete. But if it overlaps a lost block, it may be an
        // input of the compaction that wrote that block, and can then replace it. Its other entries are either in the
        // table, or have left it on purpose.
        let lost = || blocks.lost.0.iter().map(|lost| &lost.block);
        let is_removed = report.log.tombstones.contains_key(&file.path);
        if is_removed && !lost().any(|lost| Some(lost.date) == partition_date(&file.path)) {
            return Ok(None);
        }
        let mut orphan = match self.describe_file(tenant, file).await {
            Err(Error::Outdated { .. }) if is_removed => return Ok(None),
            described => described?,
        };
        if is_removed && !lost().any(|lost| lost.overlaps(&orphan)) {
            return Ok(None);
        }

        // The file may come from a table with a higher generation, and would then appear to have this table's
        // next delete requests applied already. Clamp its generation to prevent that.
        orphan.origin.delete_generation = orphan.origin.delete_generation.min(report.delete_generation);
        let never_held_or_removed = Union(&blocks.lost, removal);
        let removal: &dyn Removal = if is_removed { &never_held_or_removed } else { removal };
        if self.is_provably_redundant(tenant, &orphan, &blocks.intact, removal).await? {
            return Ok(None);
        }

        self.verify_block(tenant, &orphan, depth).await?;
        if report.log.is_broken && !is_removed {
            // A lost commit has added the whole file, and has removed the blocks that it supersedes.
            return Ok(Some(Recoverable::whole(Arc::new(orphan))));
        }
        Box::pin(self.find_missing(tenant, Arc::new(orphan), blocks, removal)).await
    }
}

/// An intact copy of a delete request list.
struct IntactList {
    path: String,
    generation: u64,
    content: Bytes,
    removal: Arc<dyn Removal>,
}

/// A corrupt block whose remedy is still to be chosen.
struct Failure {
    block: Arc<BlockEntry>,
    reason: String,
}

/// Returns `true` if `other` may be an output of a rewrite of `block`.
fn may_be_rewrite(other: &BlockEntry, block: &BlockEntry) -> bool {
    other.overlaps(block)
        && precedence(other) > precedence(block)
        && other.origin.min_received <= block.origin.min_received
}

/// Only blocks of higher precedence can supersede a block, so two blocks never supersede each other.
fn precedence(block: &BlockEntry) -> impl Ord + use<> {
    (block.origin.delete_generation, block.origin.level, block.summary.rows)
}

/// The sort key of a row.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RowKey {
    labels: Labels,
    stream: StreamId,
    timestamp: Timestamp,
}

/// A block with the keys of its first and last rows.
struct BlockBounds {
    block: Arc<BlockEntry>,
    first: RowKey,
    last: RowKey,
}

impl BlockBounds {
    /// Returns `None` for an empty block.
    fn read(block: &Arc<BlockEntry>, meta: &BlockMeta) -> block::Result<Option<Self>> {
        let Some(last_ordinal) = meta.streams().len().checked_sub(1) else { return Ok(None) };
        let first = meta.streams().get(0)?;
        let last = meta.streams().get(last_ordinal as u32)?;

        Ok(Some(Self {
            block: block.clone(),
            first: RowKey { labels: first.labels, stream: first.id, timestamp: first.min_ts },
            last: RowKey { labels: last.labels, stream: last.id, timestamp: last.max_ts },
        }))
    }
}

/// Finds blocks that violate the ordering invariant: within a time slice, the blocks of one rewrite are
/// sorted by stream and disjoint.
fn find_overlaps(mut sorted_run: Vec<BlockBounds>) -> Vec<Failure> {
    sorted_run
        .sort_by(|a, b| (a.block.origin.part, &a.block.path).cmp(&(b.block.origin.part, &b.block.path)));

    let mut failures = Vec::new();
    for pair in sorted_run.windows(2) {
        let [previous, next] = pair else { continue };
        let must_be_ordered =
            previous.block.overlaps(&next.block) && previous.block.origin.part != next.block.origin.part;
        if must_be_ordered && previous.last > next.first {
            let reason = format!("overlaps block {} of the same rewrite", previous.block.path);
            failures.push(Failure { block: next.block.clone(), reason });
        }
    }
    failures
}
