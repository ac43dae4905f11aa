//! The work on one table: removals, merges, its log, its files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skald_model::{Error, Result, TenantId, TimeRange};
use skald_storage::block::BlockOptions;
use skald_storage::rewrite::{RewriteOptions, RewriteResult, rewrite};
use skald_storage::table::{
    self, AppliedCommit, BlockEntry, Depth, NO_VERSION, NewBlock, ObjectKind, RewriteCommit, Snapshot,
    date_text,
};
use tokio::time::Instant;

use crate::Compactor;
use crate::archive::DROPS_MAX;
use crate::plan::{Job, PlanSettings, Reason, plan};
use crate::removal::RemovalPlan;
use crate::status::look_at;

/// The number of rewrites in one pass that may lose against others.
const CONFLICTS_MAX: usize = 5;

/// The result of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// Nothing is left to do.
    Done,
    /// The time for the pass was over first.
    OutOfTime,
    /// The table belongs to another compactor now.
    NotOurs,
    /// The folder holds no table of Skald's, or an operator's copy of one.
    NoTable,
}

/// A rewrite that shall be made.
struct Task {
    reason: &'static str,
    runs: Vec<Vec<Arc<BlockEntry>>>,
    options: RewriteOptions,
}

impl Compactor {
    /// Asks the policy which entries have to go from a table.
    async fn removals(&self, tenant: &TenantId, snapshot: &Snapshot) -> Result<RemovalPlan> {
        let removals = self.parts.removals.plan(tenant, snapshot).await;
        let metrics = &self.metrics.removal;
        metrics.loaded(removals.is_ok());
        let removals = removals?;
        if removals.finished_requests > 0 {
            let done = metrics.requests_done.with_label_values(&[tenant.as_str()]);
            done.inc_by(removals.finished_requests as u64);
        }
        self.status.change(tenant, |s| {
            s.open_requests = removals.open_requests.len() as u64;
            s.oldest_request = removals.open_requests.iter().min().copied();
        });
        Ok(removals)
    }

    /// Counts rows that left `blocks` of a table, and the bytes of their lines.
    fn count_removed(&self, tenant: &TenantId, blocks: &[Arc<BlockEntry>], rows: u64, bytes: u64) {
        self.metrics.rows_removed.inc_by(rows);
        self.status.change(tenant, |s| s.rows_removed += rows);
        let metrics = &self.metrics.removal;
        metrics.lines.with_label_values(&[tenant.as_str()]).inc_by(rows);
        metrics.bytes.inc_by(bytes);
        for block in blocks {
            metrics.marked.with_label_values(&[&date_text(block.date)]).inc();
        }
    }

    /// Does all due work on a table, as long as there is time.
    pub(crate) async fn pass(&self, tenant: &TenantId, deadline: Instant) -> Result<Progress> {
        let catalog = &self.parts.catalog;
        let snapshot = match catalog.snapshot(tenant).await {
            Ok(snapshot) if snapshot.version != NO_VERSION => snapshot,
            Ok(_) | Err(table::Error::Foreign { .. }) => return Ok(Progress::NoTable),
            Err(error) => return Err(error.into()),
        };
        if catalog.is_copy(tenant).await? {
            tracing::debug!(%tenant, "skipping a copy of another tenant's table");
            return Ok(Progress::NoTable);
        }
        let mut removals = RemovalPlan::default();
        let compacted = Box::pin(self.compact(tenant, snapshot, &mut removals, deadline)).await;
        if matches!(compacted, Ok(Progress::NotOurs)) {
            return compacted;
        }
        // Each step runs even if an earlier one failed: on a full disk only vacuum can make progress.
        let maintained = catalog.maintain(tenant).await;
        let vacuumed = Box::pin(self.vacuum_if_due(tenant, &*removals.removal)).await;
        let progress = compacted?;
        maintained?;
        vacuumed.map(|()| progress)
    }

    /// Applies retention and deletes, and merges blocks. Leaves the last plan in `removals`.
    async fn compact(
        &self,
        tenant: &TenantId,
        mut snapshot: Arc<Snapshot>,
        removals: &mut RemovalPlan,
        deadline: Instant,
    ) -> Result<Progress> {
        let catalog = &self.parts.catalog;
        let mut deletes = None;
        let (mut conflicts, mut skipped, mut unchanged) = (0, BTreeSet::new(), BTreeSet::new());
        let mut failed = None;
        let progress = loop {
            if !self.parts.ownership.owns(tenant.as_str()) {
                break Progress::NotOurs;
            }
            // A merge has to know all requests of its snapshot: it must not bring together what came before one and what came
            // after it. A later request concerns all of the snapshot.
            if deletes.replace(snapshot.deletes()) != Some(snapshot.deletes()) {
                *removals = self.removals(tenant, &snapshot).await?;
            }
            self.deliver(tenant, &snapshot).await?;
            let mut dropped = gone(&snapshot, &removals.drop);
            dropped.retain(|path| !skipped.contains(path));
            let tasks = self.tasks(&snapshot, removals, &skipped, &unchanged);
            self.show(tenant, &snapshot, &tasks, dropped.len());
            if Instant::now() >= deadline {
                break if tasks.is_empty() && dropped.is_empty() {
                    Progress::Done
                } else {
                    Progress::OutOfTime
                };
            }
            let (inputs, outcome) = if !dropped.is_empty() {
                if self.parts.archive.is_some() {
                    dropped.truncate(DROPS_MAX);
                }
                (dropped.clone(), self.drop_blocks(tenant, &snapshot, removals, dropped).await)
            } else if let Some(task) = tasks.into_iter().next() {
                let inputs: Vec<String> = task.runs.iter().flatten().map(|b| b.path.clone()).collect();
                (inputs, self.carry_out(tenant, &snapshot, removals, task).await)
            } else {
                break Progress::Done;
            };
            match outcome {
                Ok(after) => {
                    unchanged.extend(inputs.into_iter().filter(|path| after.block(path).is_some()));
                    snapshot = after;
                    if self.has_disk_pressure() {
                        Box::pin(self.vacuum_if_due(tenant, &*removals.removal)).await?;
                    }
                }
                Err(table::Error::Conflict { reason, .. }) if conflicts < CONFLICTS_MAX => {
                    conflicts += 1;
                    self.metrics.conflicts.inc();
                    tracing::debug!(%tenant, reason, "another rewrite was faster; starting over");
                    snapshot = catalog.snapshot(tenant).await?;
                }
                // The work on the other blocks goes on.
                Err(error @ table::Error::Unreadable { .. }) => {
                    self.metrics.failures.inc();
                    tracing::error!(%tenant, %error, "a block can't be compacted; see `skald table check`");
                    catalog.count_corruption(ObjectKind::Block);
                    skipped.extend(Box::pin(self.find_corrupt(tenant, &snapshot, inputs)).await?);
                    failed = Some(error);
                }
                Err(error) => {
                    self.metrics.failures.inc();
                    return Err(error.into());
                }
            }
        };
        if progress == Progress::Done {
            self.keep_day_indexes(tenant, &snapshot, deadline).await;
        }
        failed.map_or(Ok(progress), |error| Err(error.into()))
    }

    /// Returns the inputs of a failed rewrite that are corrupt, so that the others can be retried; all of them if none is found.
    async fn find_corrupt(
        &self,
        tenant: &TenantId,
        snapshot: &Snapshot,
        inputs: Vec<String>,
    ) -> Result<Vec<String>> {
        let mut corrupt = Vec::new();
        for block in inputs.iter().filter_map(|path| snapshot.block(path)) {
            match self.parts.catalog.verify_block(tenant, block, Depth::Checksum).await {
                Err(table::Error::Unreadable { path, .. }) => corrupt.push(path),
                verified => drop(verified?),
            }
        }
        Ok(if corrupt.is_empty() { inputs } else { corrupt })
    }

    /// Returns the rewrites that are due, the most urgent first. It leaves out blocks that cannot be read, and those that
    /// lose no entry after all.
    fn tasks(
        &self,
        snapshot: &Snapshot,
        removals: &RemovalPlan,
        skipped: &BTreeSet<String>,
        unchanged: &BTreeSet<String>,
    ) -> Vec<Task> {
        let usable: Vec<Arc<BlockEntry>> =
            snapshot.blocks.iter().filter(|b| !skipped.contains(&b.path)).cloned().collect();
        let now = self.parts.clock.now().div_euclid(skald_model::time::SECOND);
        let plan_settings = self.plan_settings();
        // Each group keeps the order of the blocks.
        let mut groups: BTreeMap<Vec<u64>, Vec<Arc<BlockEntry>>> = BTreeMap::new();
        for block in &usable {
            groups.entry((removals.group)(block)).or_default().push(block.clone());
        }
        let mut jobs: Vec<Job> =
            groups.values().flat_map(|blocks| plan(blocks, now, &plan_settings)).collect();
        // A merge also removes entries that have to go. A block that is rewritten alone keeps its list of pushes, so it need
        // not wait until nobody needs the list.
        let due = removals.rewrite.iter().filter(|path| !unchanged.contains(*path));
        let due: BTreeSet<&str> = due.map(String::as_str).collect();
        if self.has_disk_pressure() {
            // One block at a time needs the least free space.
            jobs.retain(|job| job.inputs().all(|block| !due.contains(&*block.path)));
        }
        let merged: BTreeSet<&str> = jobs.iter().flat_map(Job::inputs).map(|b| b.path.as_str()).collect();
        let unmerged = usable.iter().filter(|b| !merged.contains(b.path.as_str()));
        let (shrinking, others): (Vec<_>, Vec<_>) = unmerged.partition(|b| due.contains(&*b.path));
        let mut tasks: Vec<Task> = shrinking.into_iter().map(|b| self.rewrite_alone(b, "removal")).collect();
        tasks.extend(jobs.into_iter().map(|job| self.merge(job)));
        let outdated = others.into_iter().rev().filter(|b| !b.summary.schema_order);
        tasks.extend(outdated.map(|b| self.rewrite_alone(b, "upgrade")));
        tasks
    }

    fn plan_settings(&self) -> PlanSettings {
        let seconds = |d: std::time::Duration| i64::try_from(d.as_secs()).unwrap_or(i64::MAX / 4);
        let config = &self.config;
        PlanSettings {
            slice: i64::try_from(config.slice_duration.as_nanos()).unwrap_or(0),
            slice_bytes_min: config.min_block_bytes,
            target_bytes: config.target_block_bytes,
            min_blocks: config.min_blocks,
            runs_max: RewriteOptions::runs_max(config.rewrite_bytes()).max(2),
            settle: seconds(self.parts.settle_after),
            close_after: seconds(config.close_after),
            late_after: seconds(config.late_after),
        }
    }

    fn merge(&self, job: Job) -> Task {
        let reason = match job.reason {
            Reason::Gather => "gather",
            Reason::Close => "close",
            Reason::Late => "late",
        };
        let options = RewriteOptions {
            block: BlockOptions::default(),
            fields: self.config.field_options(),
            target_bytes: job.target_bytes,
            memory_bytes: self.config.rewrite_bytes(),
            range: TimeRange::ALL,
            slice: job.slice,
            level: job.level,
            place: None,
            writer: self.parts.name.clone(),
        };
        Task { reason, runs: job.runs, options }
    }

    /// Returns the rewrite of a single block. The block keeps its place in its run, and its list of pushes.
    fn rewrite_alone(&self, block: &Arc<BlockEntry>, reason: &'static str) -> Task {
        let options = RewriteOptions::alone(
            block,
            self.config.field_options(),
            self.config.rewrite_bytes(),
            self.parts.name.clone(),
        );
        Task { reason, runs: vec![vec![block.clone()]], options }
    }

    async fn drop_blocks(
        &self,
        tenant: &TenantId,
        snapshot: &Arc<Snapshot>,
        removals: &RemovalPlan,
        removes: Vec<String>,
    ) -> table::Result<Arc<Snapshot>> {
        let count = removes.len();
        let gone: Vec<_> = removes.iter().filter_map(|p| snapshot.block(p).cloned()).collect();
        let note = self.stage(tenant, snapshot, gone.iter(), &*removals.archived).await?;
        let rows: u64 = gone.iter().map(|b| b.summary.rows).sum();
        let (base, adds) = (snapshot.clone(), Vec::new());
        let commit = RewriteCommit { base, removes, adds, data_change: true, note };
        let committed = self.parts.catalog.commit_rewrite(tenant, &commit).await?;
        self.metrics.blocks_dropped.inc_by(count as u64);
        let bytes = gone.iter().map(|b| b.summary.raw_bytes).sum();
        self.count_removed(tenant, &gone, rows, bytes);
        tracing::info!(%tenant, blocks = count, rows, version = committed.snapshot.version, "removed blocks");
        Ok(committed.snapshot)
    }

    /// Fails if files that were uploaded since `begun` must not be committed any more.
    pub(crate) fn check_time(&self, tenant: &TenantId, begun: Instant) -> table::Result<()> {
        let limit = self.config.commit_patience();
        match begun.elapsed() > limit {
            true => Err(table::Error::TooSlow { tenant: tenant.clone(), limit }),
            false => Ok(()),
        }
    }

    /// Makes a rewrite and commits it.
    async fn carry_out(
        &self,
        tenant: &TenantId,
        snapshot: &Arc<Snapshot>,
        removals: &RemovalPlan,
        task: Task,
    ) -> table::Result<Arc<Snapshot>> {
        let (catalog, begun) = (&self.parts.catalog, Instant::now());
        let Task { reason, runs, mut options } = task;
        if let Some(fields) = &mut options.fields {
            let queried = self.used_fields(tenant).await;
            fields.used = fields.used.iter().chain(&*queried).cloned().collect();
        }
        let note = self.stage(tenant, snapshot, runs.iter().flatten(), &*removals.archived).await?;
        let written = rewrite(catalog, tenant, &runs, &removals.removal, &options).await?;
        if let Err(slow) = self.check_time(tenant, begun) {
            catalog.discard(tenant, &written.blocks).await;
            return Err(slow);
        }
        if let Some(block) = written.unchanged {
            return self.applied(tenant, snapshot, block, begun).await;
        }
        let inputs = || runs.iter().flatten();
        let rows_before: u64 = inputs().map(|b| b.summary.rows).sum();
        let rows_after: u64 = written.blocks.iter().map(|b| b.summary.rows).sum();
        let removed = rows_before.saturating_sub(rows_after + written.stats.duplicates);
        let raw_before: u64 = inputs().map(|b| b.summary.raw_bytes).sum();
        let raw_after: u64 = written.blocks.iter().map(|b| b.summary.raw_bytes).sum();
        let removed_bytes = raw_before.saturating_sub(raw_after + written.stats.duplicate_bytes);
        let commit = RewriteCommit {
            base: snapshot.clone(),
            removes: inputs().map(|b| b.path.clone()).collect(),
            adds: written.blocks.clone(),
            data_change: removed > 0,
            note,
        };
        let committed = match catalog.commit_rewrite(tenant, &commit).await {
            Ok(committed) => committed,
            Err(error) => {
                // Only this error makes certain that the commit is not in the log and never will be.
                if matches!(error, table::Error::Conflict { .. }) {
                    catalog.discard(tenant, &written.blocks).await;
                }
                return Err(error);
            }
        };
        self.count(tenant, reason, inputs().count(), &written);
        if removed > 0 {
            let blocks: Vec<_> = inputs().cloned().collect();
            self.count_removed(tenant, &blocks, removed, removed_bytes);
        }
        let bytes_before: u64 = inputs().map(|b| b.size()).sum();
        let bytes_after: u64 = written.blocks.iter().map(|b| b.summary.file_size).sum();
        tracing::info!(
            %tenant,
            reason,
            blocks = inputs().count(),
            bytes = bytes_before,
            into = written.blocks.len(),
            into_bytes = bytes_after,
            rows = rows_after,
            copied = written.stats.rows_copied,
            duplicates = written.stats.duplicates,
            removed,
            took = ?begun.elapsed(),
            version = committed.snapshot.version,
            "compacted"
        );
        Ok(committed.snapshot)
    }

    /// Commits that a block loses no entry by the delete requests so far.
    async fn applied(
        &self,
        tenant: &TenantId,
        snapshot: &Arc<Snapshot>,
        block: NewBlock,
        begun: Instant,
    ) -> table::Result<Arc<Snapshot>> {
        let (path, deletes) = (block.path.clone(), block.origin.deletes);
        let commit = AppliedCommit { base: snapshot.clone(), blocks: vec![block] };
        let committed = self.parts.catalog.commit_applied(tenant, &commit).await?;
        self.metrics.blocks_unchanged.inc();
        let (took, version) = (begun.elapsed(), committed.snapshot.version);
        tracing::info!(%tenant, path, deletes, ?took, version, "nothing has to go of a block");
        Ok(committed.snapshot)
    }

    fn count(&self, tenant: &TenantId, reason: &str, inputs: usize, written: &RewriteResult) {
        let m = &self.metrics;
        let bytes_written = written.blocks.iter().map(|b| b.summary.file_size).sum();
        m.rewrites.with_label_values(&[reason]).inc();
        m.blocks_read.inc_by(inputs as u64);
        m.blocks_written.inc_by(written.blocks.len() as u64);
        m.bytes_read.inc_by(written.bytes_read);
        m.bytes_written.inc_by(bytes_written);
        m.rows_written.inc_by(written.stats.rows_written);
        m.rows_copied.inc_by(written.stats.rows_copied);
        m.duplicates.inc_by(written.stats.duplicates);
        self.status.change(tenant, |s| {
            s.rewritten_bytes_read += written.bytes_read;
            s.rewritten_bytes_written += bytes_written;
        });
    }

    fn show(&self, tenant: &TenantId, snapshot: &Snapshot, tasks: &[Task], dropped: usize) {
        let is_merge = |t: &&Task| t.reason != "removal";
        self.status.change(tenant, |s| {
            look_at(s, snapshot);
            s.pending_merges = tasks.iter().filter(is_merge).count() as u64;
            let blocks = tasks.iter().flat_map(|t| &t.runs).flatten();
            s.pending_bytes = blocks.map(|b| b.size()).sum();
            s.pending_removals = (tasks.len() as u64 - s.pending_merges) + dropped as u64;
        });
    }
}

/// Returns those of `paths` that the table still has.
fn gone(snapshot: &Snapshot, paths: &[String]) -> Vec<String> {
    paths.iter().filter(|path| snapshot.block(path).is_some()).cloned().collect()
}

/// Creates an error about the work on a table.
pub(crate) fn failed(what: &str, tenant: &TenantId, error: &object_store::Error) -> Error {
    Error::unavailable(format!("failed to {what} of tenant {tenant}: {error}"))
}
