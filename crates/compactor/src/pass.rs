//! One pass over a table: retention and deletes, merges, Delta log maintenance, and vacuum.
//!
//! A pass takes one or more [turns](crate::turns). *Removals* are the deleted and expired entries, which a
//! [`RemovalPlan`] selects. A *run* is a sequence of blocks in stream order; see [`crate::plan::Run`].
//!
//! A tenant's delete requests are stored in a list, whose version number is its *generation*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::FutureExt as _;
use skald_model::{Error, Result, TenantId, TimeRange};
use skald_storage::block::BlockOptions;
use skald_storage::rewrite::{RewriteOptions, RewriteResult, rewrite};
use skald_storage::table::{
    self, BlockEntry, DeletesAppliedCommit, NO_VERSION, NewBlock, ObjectKind, RewriteCommit, Snapshot,
    VerifyDepth, format_date,
};
use tokio::time::Instant;

use crate::Compactor;
use crate::archive::MAX_DROPS_PER_COMMIT;
use crate::plan::{Job, PlanSettings, Reason, plan};
use crate::removal::RemovalPlan;
use crate::status::update_from_snapshot;

/// The maximum number of commit conflicts that one pass retries.
const MAX_CONFLICTS: usize = 5;

/// The result of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PassOutcome {
    /// No work is left.
    Done,
    /// The deadline passed with work left.
    OutOfTime,
    /// The tenant has moved to another compactor.
    NotOwned,
    /// The directory contains no Skald table, or only an operator's copy of one.
    NoTable,
}

/// The state that a pass keeps between its turns.
#[derive(Default)]
struct Pass {
    /// When the pass stops compacting, so that a backlog delays neither vacuum nor the next removal plan by
    /// more than `compaction_interval`. Set by the first turn.
    deadline: Option<Instant>,
    /// Whether a job has run. A pass runs one regardless of its deadline, so that it always makes progress.
    has_run_job: bool,
    /// The most recent removal plan.
    removals: RemovalPlan,
    /// The generation for which `removals` was planned.
    planned_generation: Option<u64>,
    conflicts: usize,
    /// The paths of unreadable blocks.
    skipped: BTreeSet<String>,
    /// The paths of blocks that turned out to have no entries to remove.
    unchanged: BTreeSet<String>,
    corruption: Option<table::Error>,
}

/// A planned rewrite: a merge, or the rewrite of a single block.
struct RewriteTask {
    /// The `reason` label of metrics and logs.
    reason: &'static str,
    runs: Vec<Vec<Arc<BlockEntry>>>,
    options: RewriteOptions,
}

impl Compactor {
    /// Gets the removal plan from the policy, and updates the delete request metrics and status.
    async fn plan_removals(&self, tenant: &TenantId, snapshot: &Snapshot) -> Result<RemovalPlan> {
        let removals = self.deps.removal_policy.plan(tenant, snapshot).await;
        let metrics = &self.metrics.removal;
        metrics.record_request_load(removals.is_ok());
        let removals = removals?;
        if removals.completed_requests > 0 {
            let processed = metrics.requests_processed.with_label_values(&[tenant.as_str()]);
            processed.inc_by(removals.completed_requests as u64);
        }
        self.status.update(tenant, |s| {
            s.pending_delete_requests = removals.pending_requests.len() as u64;
            s.oldest_delete_request = removals.pending_requests.iter().min().copied();
        });
        Ok(removals)
    }

    /// Records that `rows` rows with `bytes` bytes of lines were removed from `blocks`.
    fn record_removed_rows(&self, tenant: &TenantId, blocks: &[Arc<BlockEntry>], rows: u64, bytes: u64) {
        self.metrics.rows_removed.inc_by(rows);
        self.status.update(tenant, |s| s.rows_removed += rows);
        let metrics = &self.metrics.removal;
        metrics.lines_removed.with_label_values(&[tenant.as_str()]).inc_by(rows);
        metrics.bytes_removed.inc_by(bytes);
        for block in blocks {
            metrics.blocks_marked.with_label_values(&[&format_date(block.date)]).inc();
        }
    }

    /// Compacts a table until no work is left or `compaction_interval` has passed, then maintains its log and
    /// vacuums it.
    pub(crate) async fn run_pass(&self, tenant: &TenantId) -> Result<PassOutcome> {
        let mut pass = Pass::default();
        loop {
            let pass = &mut pass;
            // The future of a turn is large, so it is created only when it can start.
            let turn = self.turns.run(tenant, move |turn_end| self.run_turn(tenant, pass, turn_end).boxed());
            if let Some(outcome) = turn.await? {
                return Ok(outcome);
            }
        }
    }

    /// Continues a pass until `turn_end`. Returns `None` if the pass needs another turn.
    async fn run_turn(
        &self,
        tenant: &TenantId,
        pass: &mut Pass,
        turn_end: Instant,
    ) -> Result<Option<PassOutcome>> {
        let catalog = &self.deps.catalog;
        // The wait for a turn can be long, and only a current snapshot shows that a delete request is processed.
        let snapshot = match catalog.snapshot(tenant).await {
            Ok(snapshot) if snapshot.version != NO_VERSION => snapshot,
            // The table does not exist, or this version of Skald did not write it (`Foreign`).
            Ok(_) | Err(table::Error::Foreign { .. }) => return Ok(Some(PassOutcome::NoTable)),
            Err(error) => return Err(error.into()),
        };
        if pass.deadline.is_none() && catalog.is_copy(tenant).await? {
            tracing::debug!(%tenant, "skipping a copy of another tenant's table");
            return Ok(Some(PassOutcome::NoTable));
        }
        let compacted = Box::pin(self.compact(tenant, snapshot, pass, turn_end)).await;
        if matches!(compacted, Ok(None | Some(PassOutcome::NotOwned))) {
            return compacted;
        }
        // Each step runs even if an earlier one failed: on a full disk only vacuum can make progress.
        let maintained = catalog.maintain(tenant).await;
        let vacuumed = Box::pin(self.vacuum_if_due(tenant, &*pass.removals.removal)).await;
        let outcome = compacted?;
        maintained?;
        vacuumed.map(|()| outcome)
    }

    /// Applies retention and deletes, merges blocks, and writes day indexes. Returns `None` if the turn ended
    /// with work left.
    async fn compact(
        &self,
        tenant: &TenantId,
        mut snapshot: Arc<Snapshot>,
        pass: &mut Pass,
        turn_end: Instant,
    ) -> Result<Option<PassOutcome>> {
        let catalog = &self.deps.catalog;
        let Pass {
            deadline,
            has_run_job,
            removals,
            planned_generation,
            conflicts,
            skipped,
            unchanged,
            corruption,
        } = pass;
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + self.config.compaction_interval);
        // Planning alone may use up the quantum, so each turn runs at least one job.
        let mut is_first_job = true;
        let outcome = loop {
            if !self.deps.ownership.owns(tenant.as_str()) {
                return Ok(Some(PassOutcome::NotOwned));
            }
            // A delete request applies only to entries that were received before it, so a merge must not mix
            // entries from before and after a request. The removal plan keeps them apart only for the
            // requests that it knows, so it is recomputed whenever the snapshot has a new generation. A
            // request that is newer than the snapshot is harmless, because all entries of the snapshot
            // precede it.
            let generation = snapshot.delete_generation();
            if planned_generation.replace(generation) != Some(generation) {
                *removals = self.plan_removals(tenant, &snapshot).await?;
            }
            self.publish_to_archive(tenant, &snapshot).await?;
            let mut dropped = existing_paths(&snapshot, &removals.drop);
            dropped.retain(|path| !skipped.contains(path));
            let tasks = self.plan_tasks(&snapshot, removals, skipped, unchanged);
            self.update_status(tenant, &snapshot, &tasks, dropped.len());
            if tasks.is_empty()
                && dropped.is_empty()
                && self.update_day_indexes(tenant, &snapshot, turn_end).await
            {
                break PassOutcome::Done;
            }
            if std::mem::replace(has_run_job, true) && Instant::now() >= deadline {
                break PassOutcome::OutOfTime;
            }
            if !std::mem::take(&mut is_first_job) && Instant::now() >= turn_end {
                return Ok(None);
            }
            let (inputs, result) = if !dropped.is_empty() {
                if self.deps.archive.is_some() {
                    dropped.truncate(MAX_DROPS_PER_COMMIT);
                }
                (dropped.clone(), self.drop_blocks(tenant, &snapshot, removals, dropped).await)
            } else if let Some(task) = tasks.into_iter().next() {
                let inputs: Vec<String> = task.runs.iter().flatten().map(|b| b.path.clone()).collect();
                (inputs, self.execute(tenant, &snapshot, removals, task).await)
            } else {
                // Only day indexes are left.
                return Ok(None);
            };
            match result {
                Ok(after) => {
                    // An input that is still in the table had no entries to remove.
                    unchanged.extend(inputs.into_iter().filter(|path| after.block(path).is_some()));
                    snapshot = after;
                    if self.has_disk_pressure() {
                        Box::pin(self.vacuum_if_due(tenant, &*removals.removal)).await?;
                    }
                }
                Err(table::Error::Conflict { reason, .. }) if *conflicts < MAX_CONFLICTS => {
                    *conflicts += 1;
                    self.metrics.conflicts.inc();
                    tracing::debug!(%tenant, reason, "commit conflict, retrying on a new snapshot");
                    snapshot = catalog.snapshot(tenant).await?;
                }
                // Skip the corrupt blocks and continue with the others.
                Err(error @ table::Error::Unreadable { .. }) => {
                    self.metrics.failures.inc();
                    tracing::error!(%tenant, %error, "failed to compact an unreadable block; see `skald table check`");
                    catalog.count_corruption(ObjectKind::Block);
                    skipped.extend(Box::pin(self.find_corrupt(tenant, &snapshot, inputs)).await?);
                    *corruption = Some(error);
                }
                Err(error) => {
                    self.metrics.failures.inc();
                    return Err(error.into());
                }
            }
        };
        corruption.take().map_or(Ok(Some(outcome)), |error| Err(error.into()))
    }

    /// Returns the corrupt inputs of a failed rewrite, so that the others can be retried. Returns all inputs
    /// if none fails verification.
    async fn find_corrupt(
        &self,
        tenant: &TenantId,
        snapshot: &Snapshot,
        inputs: Vec<String>,
    ) -> Result<Vec<String>> {
        let mut corrupt = Vec::new();
        for block in inputs.iter().filter_map(|path| snapshot.block(path)) {
            match self.deps.catalog.verify_block(tenant, block, VerifyDepth::Checksum).await {
                Err(table::Error::Unreadable { path, .. }) => corrupt.push(path),
                verified => drop(verified?),
            }
        }
        Ok(if corrupt.is_empty() { inputs } else { corrupt })
    }

    /// Returns the rewrites that are due, highest priority first. `skipped` blocks are unreadable and
    /// excluded. `unchanged` blocks turned out to have no entries to remove and are not checked again.
    fn plan_tasks(
        &self,
        snapshot: &Snapshot,
        removals: &RemovalPlan,
        skipped: &BTreeSet<String>,
        unchanged: &BTreeSet<String>,
    ) -> Vec<RewriteTask> {
        let usable: Vec<Arc<BlockEntry>> =
            snapshot.blocks.iter().filter(|b| !skipped.contains(&b.path)).cloned().collect();
        let now = self.deps.clock.now().div_euclid(skald_model::time::SECOND);
        let settings = self.plan_settings();
        // Only blocks with the same merge key may be merged. The key separates the blocks received before a
        // pending delete request from those received after it. Each group keeps the order of the blocks.
        let mut groups: BTreeMap<Vec<u64>, Vec<Arc<BlockEntry>>> = BTreeMap::new();
        for block in &usable {
            groups.entry((removals.merge_key)(block)).or_default().push(block.clone());
        }
        let mut jobs: Vec<_> = groups.values().flat_map(|blocks| plan(blocks, now, &settings)).collect();
        // A block with entries to remove is rewritten on its own, unless it is part of a merge, which removes
        // them too.
        let due = removals.rewrite.iter().filter(|path| !unchanged.contains(*path));
        let due: BTreeSet<&str> = due.map(String::as_str).collect();
        if self.has_disk_pressure() {
            // Rewriting one block at a time needs the least free space.
            jobs.retain(|job| job.inputs().all(|block| !due.contains(&*block.path)));
        }
        // Merges that remove entries go first, so that a backlog of other merges does not delay a delete.
        jobs.sort_by_cached_key(|job| job.inputs().all(|block| !due.contains(&*block.path)));
        let merged: BTreeSet<&str> = jobs.iter().flat_map(Job::inputs).map(|b| b.path.as_str()).collect();
        let unmerged = usable.iter().filter(|b| !merged.contains(b.path.as_str()));
        let (to_filter, others): (Vec<_>, Vec<_>) = unmerged.partition(|b| due.contains(&*b.path));
        let mut tasks: Vec<RewriteTask> =
            to_filter.into_iter().map(|b| self.single_block_task(b, "removal")).collect();
        tasks.extend(jobs.into_iter().map(|job| self.merge_task(job)));
        let outdated = others.into_iter().rev().filter(|b| b.summary.is_legacy());
        tasks.extend(outdated.map(|b| self.single_block_task(b, "upgrade")));
        tasks
    }

    fn plan_settings(&self) -> PlanSettings {
        let seconds = |d: std::time::Duration| i64::try_from(d.as_secs()).unwrap_or(i64::MAX / 4);
        let config = &self.config;
        PlanSettings {
            slice_nanos: i64::try_from(config.slice_duration.as_nanos()).unwrap_or(0),
            min_slice_bytes: config.min_block_bytes,
            target_bytes: config.target_block_bytes,
            min_blocks: config.min_blocks,
            max_runs: RewriteOptions::max_runs(self.rewrite_memory_bytes()).max(2),
            push_list_retention: seconds(self.deps.push_list_retention),
            close_after: seconds(config.close_after),
            late_after: seconds(config.late_after),
        }
    }

    fn merge_task(&self, job: Job) -> RewriteTask {
        let reason = match job.reason {
            Reason::Gather => "gather",
            Reason::Close => "close",
            Reason::Late => "late",
        };
        let options = RewriteOptions {
            block: BlockOptions::default(),
            fields: self.config.field_options(),
            target_bytes: job.target_bytes,
            memory_bytes: self.rewrite_memory_bytes(),
            range: TimeRange::ALL,
            slice: job.slice_nanos,
            level: job.level,
            run_position: None,
            writer: self.deps.name.clone(),
        };
        RewriteTask { reason, runs: job.runs, options }
    }

    /// Plans the rewrite of a single block, which keeps its position in its run.
    ///
    /// The block also keeps its *push list*, which tells other ingesters which pushes are already flushed. A
    /// merge discards that list and must therefore wait for `push_list_retention`, but this rewrite need not.
    fn single_block_task(&self, block: &Arc<BlockEntry>, reason: &'static str) -> RewriteTask {
        RewriteTask { reason, runs: vec![vec![block.clone()]], options: self.single_block_options(block) }
    }

    pub(crate) fn single_block_options(&self, block: &BlockEntry) -> RewriteOptions {
        let (fields, memory_bytes) = (self.config.field_options(), self.rewrite_memory_bytes());
        RewriteOptions::for_single_block(block, fields, memory_bytes, self.deps.name.clone())
    }

    /// Removes the blocks at the paths `removes` from the table, archiving their expired entries first.
    /// Returns the new snapshot.
    async fn drop_blocks(
        &self,
        tenant: &TenantId,
        snapshot: &Arc<Snapshot>,
        removals: &RemovalPlan,
        removes: Vec<String>,
    ) -> table::Result<Arc<Snapshot>> {
        let count = removes.len();
        let blocks: Vec<_> = removes.iter().filter_map(|p| snapshot.block(p).cloned()).collect();
        let extra_txn =
            self.stage_for_archive(tenant, snapshot, blocks.iter(), &*removals.archive_selector).await?;
        let rows: u64 = blocks.iter().map(|b| b.summary.rows).sum();
        let commit =
            RewriteCommit { base: snapshot.clone(), removes, adds: Vec::new(), data_change: true, extra_txn };
        let committed = self.deps.catalog.commit_rewrite(tenant, &commit).await?;
        self.metrics.blocks_dropped.inc_by(count as u64);
        let bytes = blocks.iter().map(|b| b.summary.raw_bytes).sum();
        self.record_removed_rows(tenant, &blocks, rows, bytes);
        tracing::info!(%tenant, blocks = count, rows, version = committed.snapshot.version, "removed blocks");
        Ok(committed.snapshot)
    }

    /// Fails if files uploaded since `started` are too old to be committed safely.
    pub(crate) fn check_commit_timeout(&self, tenant: &TenantId, started: Instant) -> table::Result<()> {
        let limit = self.config.commit_timeout();
        if started.elapsed() > limit {
            return Err(table::Error::RewriteTimeout { tenant: tenant.clone(), limit });
        }
        Ok(())
    }

    /// Executes and commits a rewrite. Returns the new snapshot.
    async fn execute(
        &self,
        tenant: &TenantId,
        snapshot: &Arc<Snapshot>,
        removals: &RemovalPlan,
        task: RewriteTask,
    ) -> table::Result<Arc<Snapshot>> {
        let catalog = &self.deps.catalog;
        let started = Instant::now();
        let RewriteTask { reason, runs, mut options } = task;
        if let Some(fields) = &mut options.fields {
            let queried = self.queried_fields(tenant).await;
            fields.queried = fields.queried.iter().chain(&*queried).cloned().collect();
        }
        let extra_txn = self
            .stage_for_archive(tenant, snapshot, runs.iter().flatten(), &*removals.archive_selector)
            .await?;
        let written = rewrite(catalog, tenant, &runs, &removals.removal, &options).await?;
        if let Err(timeout) = self.check_commit_timeout(tenant, started) {
            catalog.discard(tenant, &written.blocks).await;
            return Err(timeout);
        }
        if let Some(block) = written.unchanged {
            return self.commit_unchanged(tenant, snapshot, block, started).await;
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
            extra_txn,
        };
        let committed = match catalog.commit_rewrite(tenant, &commit).await {
            Ok(committed) => committed,
            Err(error) => {
                // Only a conflict proves that the commit is not in the Delta log and never will be.
                if matches!(error, table::Error::Conflict { .. }) {
                    catalog.discard(tenant, &written.blocks).await;
                }
                return Err(error);
            }
        };
        self.record_rewrite(tenant, reason, inputs().count(), &written);
        if removed > 0 {
            let blocks: Vec<_> = inputs().cloned().collect();
            self.record_removed_rows(tenant, &blocks, removed, removed_bytes);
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
            took = ?started.elapsed(),
            version = committed.snapshot.version,
            "compacted"
        );
        Ok(committed.snapshot)
    }

    /// Records that the current delete requests have been applied to a block that had no entries to remove.
    async fn commit_unchanged(
        &self,
        tenant: &TenantId,
        snapshot: &Arc<Snapshot>,
        block: NewBlock,
        started: Instant,
    ) -> table::Result<Arc<Snapshot>> {
        let (path, deletes) = (block.path.clone(), block.origin.delete_generation);
        let commit = DeletesAppliedCommit { base: snapshot.clone(), blocks: vec![block] };
        let committed = self.deps.catalog.commit_deletes_applied(tenant, &commit).await?;
        self.metrics.blocks_unchanged.inc();
        let took = started.elapsed();
        let version = committed.snapshot.version;
        tracing::info!(%tenant, path, deletes, ?took, version, "block has no entries to remove");
        Ok(committed.snapshot)
    }

    fn record_rewrite(&self, tenant: &TenantId, reason: &str, inputs: usize, written: &RewriteResult) {
        let metrics = &self.metrics;
        let bytes_written = written.blocks.iter().map(|b| b.summary.file_size).sum();
        metrics.rewrites.with_label_values(&[reason]).inc();
        metrics.blocks_read.inc_by(inputs as u64);
        metrics.blocks_written.inc_by(written.blocks.len() as u64);
        metrics.bytes_read.inc_by(written.bytes_read);
        metrics.bytes_written.inc_by(bytes_written);
        metrics.rows_written.inc_by(written.stats.rows_written);
        metrics.rows_copied.inc_by(written.stats.rows_copied);
        metrics.rows_deduplicated.inc_by(written.stats.duplicates);
        self.status.update(tenant, |s| {
            s.rewritten_bytes_read += written.bytes_read;
            s.rewritten_bytes_written += bytes_written;
        });
    }

    fn update_status(&self, tenant: &TenantId, snapshot: &Snapshot, tasks: &[RewriteTask], dropped: usize) {
        let is_merge = |t: &&RewriteTask| t.reason != "removal";
        self.status.update(tenant, |s| {
            update_from_snapshot(s, snapshot);
            let previous =
                std::mem::replace(&mut s.pending_merges, tasks.iter().filter(is_merge).count() as u64);
            // A pass can take minutes, so the gauge does not wait for its end.
            self.metrics.pending_merges.add(s.pending_merges as i64 - previous as i64);
            let blocks = tasks.iter().flat_map(|t| &t.runs).flatten();
            s.pending_bytes = blocks.map(|b| b.size()).sum();
            s.pending_removals = (tasks.len() as u64 - s.pending_merges) + dropped as u64;
        });
    }
}

/// Returns those of `paths` that `snapshot` still references.
fn existing_paths(snapshot: &Snapshot, paths: &[String]) -> Vec<String> {
    paths.iter().filter(|path| snapshot.block(path).is_some()).cloned().collect()
}

/// Wraps an object store error for `operation` on a tenant's table.
pub(crate) fn store_error(operation: &str, tenant: &TenantId, error: &object_store::Error) -> Error {
    Error::unavailable(format!("failed to {operation} of tenant {tenant}: {error}"))
}
