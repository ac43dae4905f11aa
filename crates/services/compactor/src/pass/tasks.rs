//! Plans the tasks of a pass, one day at a time.
//!
//! A day is *settled* if no task will become due until its blocks or its indexes change. A pass skips such a day
//! without loading it, so the cost of planning does not grow with the age of the table.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use skald_model::time::{duration, nanos};
use skald_model::{Result, TenantId};
use skald_storage::block::BlockOptions;
use skald_storage::day_index::DayIndexName;
use skald_storage::rewrite::RewriteOptions;
use skald_storage::table::{BlockEntry, DaySummary, TableView, partition_date};

use super::{Duty, Pass};
use crate::Compactor;
use crate::archive::MAX_DROPS_PER_COMMIT;
use crate::day_indexes::{IndexTask, IndexWork};
use crate::plan::{Job, PlanSettings, Reason, plan};
use crate::removal::RemovalPlan;

/// Planning skips the remaining days once it has this many tasks, which bounds the blocks that it holds.
const MAX_PLANNED_TASKS: usize = 1024;
/// A task with more input needs a full share of the memory budget.
const MAX_SMALL_TASK_BYTES: u64 = 8 << 20;
/// A task is also large if its input exceeds `target_block_bytes` divided by this, which matters for small targets.
const SMALL_TASK_DIVISOR: u64 = 16;
/// A time at which every delay has passed, in Unix seconds.
const FAR_FUTURE: i64 = i64::MAX / 2;

/// The smallest unit of work.
pub(super) enum Task {
    /// Removes entire blocks.
    Drop(Vec<Arc<BlockEntry>>),
    Rewrite(Box<RewriteTask>),
    Index(IndexTask),
}

/// A merge, or the rewrite of a single block.
pub(super) struct RewriteTask {
    pub(super) kind: RewriteKind,
    /// The input blocks, as the sorted runs to merge.
    pub(super) sorted_runs: Vec<Vec<Arc<BlockEntry>>>,
    pub(super) options: RewriteOptions,
    /// Whether an input has entries to remove.
    removes_entries: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RewriteKind {
    Removal,
    Merge(Reason),
}

/// The order in which tasks run. Removals go first, so that a backlog of merges does not delay a delete.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    Drop,
    Removal,
    RemovingMerge,
    Merge,
    Index,
}

impl RewriteKind {
    /// Returns the `reason` label of metrics and logs.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Removal => "removal",
            Self::Merge(Reason::Gather) => "gather",
            Self::Merge(Reason::Close) => "close",
            Self::Merge(Reason::Late) => "late",
        }
    }
}

impl Task {
    /// Returns the blocks that the task reads. There is at least one.
    pub(super) fn inputs(&self) -> Vec<&Arc<BlockEntry>> {
        match self {
            Self::Drop(blocks) | Self::Index(IndexTask { blocks, .. }) => blocks.iter().collect(),
            Self::Rewrite(rewrite) => rewrite.sorted_runs.iter().flatten().collect(),
        }
    }

    pub(super) fn paths(&self) -> Vec<String> {
        self.inputs().iter().map(|block| block.path.clone()).collect()
    }

    pub(super) fn input_bytes(&self) -> u64 {
        self.inputs().iter().map(|block| block.size()).sum()
    }

    pub(super) fn priority(&self) -> Priority {
        match self {
            Self::Drop(_) => Priority::Drop,
            Self::Rewrite(rewrite) => match rewrite.kind {
                RewriteKind::Removal => Priority::Removal,
                RewriteKind::Merge(_) if rewrite.removes_entries => Priority::RemovingMerge,
                RewriteKind::Merge(_) => Priority::Merge,
            },
            Self::Index(_) => Priority::Index,
        }
    }
}

/// The state in which a day was found to be settled.
#[derive(PartialEq, Eq)]
struct DayVersion {
    /// A hash of the day's blocks.
    fingerprint: u64,
    /// `None` if the indexes were not checked.
    indexes: Option<Vec<DayIndexName>>,
}

/// The settled days of each tenant.
#[derive(Default)]
pub(crate) struct SettledDays(Mutex<HashMap<TenantId, BTreeMap<i32, DayVersion>>>);

impl SettledDays {
    pub(crate) fn retain(&self, keep: impl Fn(&TenantId) -> bool) {
        self.0.lock().retain(|tenant, _| keep(tenant));
    }

    fn with<T>(&self, tenant: &TenantId, access: impl FnOnce(&mut BTreeMap<i32, DayVersion>) -> T) -> T {
        access(self.0.lock().entry(tenant.clone()).or_default())
    }
}

/// The blocks of one day that a [`RemovalPlan`] names, and that the pass has yet to process.
#[derive(Default)]
struct DueBlocks<'a> {
    drop: BTreeSet<&'a str>,
    rewrite: BTreeSet<&'a str>,
}

impl DueBlocks<'_> {
    /// Returns `true` if an input of `job` has entries to remove.
    fn affects(&self, job: &Job) -> bool {
        job.inputs().any(|block| self.rewrite.contains(&*block.path))
    }
}

fn due_blocks(pass: &Pass) -> BTreeMap<i32, DueBlocks<'_>> {
    let mut days: BTreeMap<i32, DueBlocks<'_>> = BTreeMap::new();
    for path in &pass.removals.drop {
        if !pass.processed.contains(path)
            && let Some(date) = partition_date(path)
        {
            days.entry(date).or_default().drop.insert(path);
        }
    }
    for path in &pass.removals.rewrite {
        if !pass.processed.contains(path)
            && let Some(date) = partition_date(path)
        {
            days.entry(date).or_default().rewrite.insert(path);
        }
    }
    days
}

impl Compactor {
    /// Returns the tasks that are due, by priority and then newest day first. `days` are the summaries of `table`.
    pub(super) async fn plan_tasks(
        &self,
        tenant: &TenantId,
        table: &TableView,
        days: &BTreeMap<i32, DaySummary>,
        pass: &Pass,
    ) -> Result<Vec<Task>> {
        let listing = match pass.duty {
            Duty::Owner if !pass.has_index_failure => self.list_day_indexes(tenant, days).await,
            _ => None,
        };
        self.settled_days.with(tenant, |settled| settled.retain(|date, _| days.contains_key(date)));

        let mut due_by_date = due_blocks(pass);
        // Days with removals go first, so that `MAX_PLANNED_TASKS` does not delay them. Otherwise, the newest go first.
        let mut dates: Vec<i32> = days.keys().rev().copied().collect();
        dates.sort_by_key(|date| !due_by_date.contains_key(date));

        let mut tasks = Vec::new();
        for date in dates {
            let due = due_by_date.remove(&date);
            let indexes = listing.as_ref().map(|listing| listing.names_for_date(date).collect());
            let version = DayVersion { fingerprint: days[&date].fingerprint, indexes };
            let is_settled = due.is_none()
                && self.settled_days.with(tenant, |settled| settled.get(&date) == Some(&version));
            if is_settled || tasks.len() >= MAX_PLANNED_TASKS {
                continue;
            }

            let all = table.day(date).await?;
            let usable: Vec<_> =
                all.iter().filter(|block| !pass.skipped.contains(&block.path)).cloned().collect();
            let day_tasks = self.plan_day(&usable, &due.unwrap_or_default(), &pass.removals);
            let rewritten: BTreeSet<String> = day_tasks.iter().flat_map(Task::paths).collect();
            tasks.extend(day_tasks);

            let index_work = match &listing {
                Some(listing) => self.plan_day_index(tenant, listing, date, &usable, &rewritten).await,
                None => IndexWork::None,
            };
            let is_idle = rewritten.is_empty() && usable.len() == all.len();
            match index_work {
                IndexWork::Due(task) => tasks.push(Task::Index(task)),
                IndexWork::None if is_idle && self.is_fully_merged(&all) => {
                    self.settled_days.with(tenant, |settled| settled.insert(date, version));
                }
                IndexWork::None | IndexWork::Later => {}
            }
        }

        tasks.sort_by_key(Task::priority);
        Ok(tasks)
    }

    /// Returns `true` if no merge of `blocks` will become due, however much time passes.
    fn is_fully_merged(&self, blocks: &[Arc<BlockEntry>]) -> bool {
        plan(blocks, FAR_FUTURE, &self.plan_settings()).is_empty()
    }

    /// Returns the drops and rewrites that are due for the `blocks` of one day. No block is in two of them.
    fn plan_day(&self, blocks: &[Arc<BlockEntry>], due: &DueBlocks<'_>, removals: &RemovalPlan) -> Vec<Task> {
        let (dropped, usable): (Vec<_>, Vec<_>) =
            blocks.iter().cloned().partition(|block| due.drop.contains(&*block.path));
        let max_drops = if self.deps.archive.is_some() { MAX_DROPS_PER_COMMIT } else { usize::MAX };
        let mut tasks: Vec<Task> =
            dropped.chunks(max_drops).map(|blocks| Task::Drop(blocks.to_vec())).collect();

        let mut jobs = self.plan_merges(&usable, removals);
        if self.has_disk_pressure() {
            // Rewriting one block at a time needs the least free space.
            jobs.retain(|job| !due.affects(job));
        }

        // A merge also removes entries. Any other block is rewritten on its own.
        let merged: BTreeSet<&str> = jobs.iter().flat_map(Job::inputs).map(|b| b.path.as_str()).collect();
        for block in &usable {
            if due.rewrite.contains(&*block.path) && !merged.contains(&*block.path) {
                tasks.push(self.removal_task(block));
            }
        }

        for job in jobs {
            tasks.push(Task::Rewrite(Box::new(RewriteTask {
                kind: RewriteKind::Merge(job.reason),
                options: self.merge_options(&job),
                removes_entries: due.affects(&job),
                sorted_runs: crate::plan::split_at_time_gaps(&job.sorted_runs),
            })));
        }
        tasks
    }

    fn plan_merges(&self, blocks: &[Arc<BlockEntry>], removals: &RemovalPlan) -> Vec<Job> {
        // Only blocks with the same merge key may be merged. The key separates the blocks received before a
        // pending delete request from those received after it. Each group keeps the order of the blocks.
        let mut groups: BTreeMap<Vec<u64>, Vec<Arc<BlockEntry>>> = BTreeMap::new();
        for block in blocks {
            groups.entry((removals.merge_key)(block)).or_default().push(block.clone());
        }

        let now = self.now_seconds();
        let settings = self.plan_settings();
        groups.values().flat_map(|blocks| plan(blocks, now, &settings)).collect()
    }

    /// Returns `true` if `task` is *large*: it takes a share of the memory budget, and is worth sharing with peers.
    pub(super) fn is_large(&self, task: &Task) -> bool {
        task.input_bytes() > MAX_SMALL_TASK_BYTES.min(self.config.target_block_bytes / SMALL_TASK_DIVISOR)
    }

    fn plan_settings(&self) -> PlanSettings {
        let config = &self.config;
        PlanSettings {
            slice_nanos: nanos(config.slice_duration),
            min_slice_bytes: config.min_block_bytes,
            target_bytes: config.target_block_bytes,
            min_blocks: config.min_blocks,
            max_sorted_runs: RewriteOptions::max_sorted_runs(config.rewrite_memory_bytes()),
            close_after: config.close_after,
            late_after: config.late_after,
        }
    }

    fn merge_options(&self, job: &Job) -> RewriteOptions {
        RewriteOptions {
            block: BlockOptions { compression: job.compression, ..BlockOptions::default() },
            fields: self.config.field_options(),
            target_bytes: job.target_bytes,
            memory_bytes: self.config.rewrite_memory_bytes(),
            slice: duration(job.slice_nanos),
            level: job.level,
            is_lasting: job.is_lasting,
            sorted_run_position: None,
            keep_pushes_since: self
                .now_seconds()
                .saturating_sub_unsigned(self.deps.push_list_retention.as_secs()),
            writer: self.deps.name.clone(),
        }
    }

    /// Plans the rewrite of a single block, which keeps its position in its sorted run.
    fn removal_task(&self, block: &Arc<BlockEntry>) -> Task {
        Task::Rewrite(Box::new(RewriteTask {
            kind: RewriteKind::Removal,
            sorted_runs: vec![vec![block.clone()]],
            options: self.single_block_options(block),
            removes_entries: true,
        }))
    }

    pub(crate) fn single_block_options(&self, block: &BlockEntry) -> RewriteOptions {
        RewriteOptions::for_single_block(
            block,
            self.config.field_options(),
            self.config.rewrite_memory_bytes(),
            self.deps.name.clone(),
        )
    }
}
