//! One pass over a table: retention and deletes, merges, Delta log maintenance, and vacuum.
//!
//! A pass has one *worker* per unit of parallelism. Each plans the [tasks] that are due, claims the first that
//! shares no block with a running one, and [executes](execute) it. Planning and each task take a [turn](crate::turns).
//!
//! A [`RemovalPlan`] selects the deleted and expired entries.
//!
//! One compactor *owns* the table. The others *assist* it with the *shared* tasks: large merges, which are assigned to
//! compactors by the path of their first input. The futures of tasks and of vacuum are large, and therefore boxed.

mod execute;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use skald_model::{Error, Result, TenantId, Verdict};
use skald_storage::table::{self, DaySummary, NO_VERSION, ObjectKind, TableView};
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;

pub(crate) use tasks::SettledDays;
use tasks::{Priority, Task};

use crate::Compactor;
use crate::removal::RemovalPlan;
use crate::status::update_totals;

/// How often a pass renews its deadline instead of leaving workers idle until the last task has finished.
const MAX_RENEWALS: usize = 4;
/// The maximum number of consecutive commit conflicts that one pass retries.
const MAX_CONFLICTS: usize = 5;

/// The result of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PassOutcome {
    /// No work is left.
    Done,
    /// No work is left for now, but the table had large merges, so more will be due soon.
    Busy,
    /// The deadline passed, or the removal plan became invalid, with work left.
    OutOfTime,
    /// The tenant has moved to another compactor.
    NotOwned,
    /// The directory contains no Skald table, or only an operator's copy of one.
    NoTable,
}

/// What a compactor does for a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Duty {
    /// Everything, except for the large merges that are assigned to other compactors.
    #[default]
    Owner,
    /// Only its share of the large merges.
    Assistant,
}

/// The state that the workers of a pass share.
#[derive(Default)]
struct Pass {
    duty: Duty,
    /// When the pass stops compacting, so that a backlog delays neither vacuum nor the next removal plan by
    /// more than `compaction_interval`. Set by the first task, so that a pass always makes progress.
    deadline: Option<Instant>,
    renewals: usize,
    /// Set once no further task may start.
    outcome: Option<Result<PassOutcome>>,
    /// Whether the directory is known to be the tenant's own table.
    has_table: bool,
    has_large_merges: bool,
    /// The most recent removal plan.
    removals: Arc<RemovalPlan>,
    /// The generation for which `removals` was planned.
    planned_generation: Option<u64>,
    /// What the running tasks have claimed.
    claims: BTreeSet<Claim>,
    conflicts: usize,
    /// The paths of unreadable blocks.
    skipped: BTreeSet<String>,
    /// The inputs of the tasks that have applied `removals`. Those still in the table had no entries to remove.
    processed: BTreeSet<String>,
    /// Set once writing a day index has failed. The pass then plans no further indexes.
    has_index_failure: bool,
    /// The error of the last unreadable block, which the pass reports after it has finished its other work.
    corruption: Option<table::Error>,
}

impl Pass {
    /// Returns `true` if stopping at the deadline would leave workers idle while large merges finish.
    fn may_renew(&self) -> bool {
        self.has_large_merges && !self.claims.is_empty() && self.renewals < MAX_RENEWALS
    }

    /// Lets the next task set a new deadline, with a new removal plan.
    fn renew(&mut self) {
        self.renewals += 1;
        self.deadline = None;
        self.planned_generation = None;
    }
}

/// Something that only one task at a time may use.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    Block(String),
    /// The indexes of a day.
    Indexes(i32),
    /// The table records only one manifest of archived files at a time.
    Archive,
}

/// A task, with the version and the removals for which it was planned.
struct ClaimedTask {
    task: Task,
    claims: Vec<Claim>,
    table: TableView,
    removals: Arc<RemovalPlan>,
}

/// What a worker does next.
enum Next {
    Run(Box<ClaimedTask>),
    /// More tasks may become due when a running one finishes.
    Wait,
    Stop(PassOutcome),
}

impl Compactor {
    /// Compacts a table until no work is left or `compaction_interval` has passed, then maintains its log and
    /// vacuums it.
    #[tracing::instrument(name = "compactor::pass", level = "debug", parent = None, skip_all, fields(%tenant))]
    pub(crate) async fn run_pass(&self, tenant: &TenantId, duty: Duty) -> Result<PassOutcome> {
        let pass = Mutex::new(Pass { duty, ..Pass::default() });
        let task_finished = Notify::new();
        // Each rewrite needs free space until its inputs are vacuumed.
        let workers = if self.has_disk_pressure() { 1 } else { self.config.parallelism() };
        join_all((0..workers).map(|_| self.work(tenant, &pass, &task_finished).boxed())).await;

        let mut pass = pass.into_inner();
        let outcome = pass.outcome.take().unwrap_or(Ok(PassOutcome::Done));
        if !pass.has_table || matches!(outcome, Ok(PassOutcome::NotOwned)) {
            return outcome;
        }

        // This runs even if compaction has failed: on a full disk only vacuum can make progress.
        let maintained = self.turns.run(tenant, || self.maintain(tenant, &pass).boxed()).await;
        let outcome = outcome?;
        match pass.corruption {
            Some(error) => Err(error.into()),
            None => maintained.map(|()| outcome),
        }
    }

    /// Writes a checkpoint and vacuums, if they are due.
    async fn maintain(&self, tenant: &TenantId, pass: &Pass) -> Result<()> {
        if pass.duty == Duty::Assistant {
            return Ok(());
        }
        let checkpointed = self.deps.catalog.maintain(tenant).await;
        let vacuumed = Box::pin(self.vacuum_if_due(tenant)).await;
        checkpointed?;
        vacuumed
    }

    /// Runs tasks until the pass has an outcome.
    async fn work(&self, tenant: &TenantId, shared: &Mutex<Pass>, task_finished: &Notify) {
        loop {
            let mut pass = shared.lock().await;
            if pass.outcome.is_some() {
                return;
            }

            // The future of a turn is large, so it is created only when it can start.
            let planning = &mut *pass;
            match self.turns.run(tenant, move || self.next_task(tenant, planning).boxed()).await {
                Ok(Next::Run(claimed)) => {
                    drop(pass);
                    let result = self.run_task(tenant, &claimed).await;

                    let mut pass = shared.lock().await;
                    if let Err(error) = Box::pin(self.finish_task(tenant, &mut pass, &claimed, result)).await
                    {
                        pass.outcome = Some(Err(error));
                    }
                    task_finished.notify_waiters();
                }
                Ok(Next::Wait) => {
                    // Subscribe before unlocking, so that a task that finishes in between is not missed.
                    let finished = task_finished.notified();
                    drop(pass);
                    // Flushes add tasks too, so the timeout is a normal outcome.
                    let _ = tokio::time::timeout(self.config.busy_interval(), finished).await;
                }
                Ok(Next::Stop(outcome)) => pass.outcome = Some(Ok(outcome)),
                Err(error) => pass.outcome = Some(Err(error)),
            }
        }
    }

    /// Plans on the latest version of the table, and claims a task.
    async fn next_task(&self, tenant: &TenantId, pass: &mut Pass) -> Result<Next> {
        if self.duty(tenant) != Some(pass.duty) {
            return Ok(Next::Stop(PassOutcome::NotOwned));
        }

        let mut is_out_of_time = pass.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        if is_out_of_time && pass.may_renew() {
            self.maintain(tenant, pass).await?;
            pass.renew();
            is_out_of_time = false;
        }

        let Some(table) = self.open_table(tenant, pass).await? else {
            return Ok(Next::Stop(PassOutcome::NoTable));
        };
        let days = table.day_summaries().await?;
        if pass.duty == Duty::Assistant && !pass.has_large_merges {
            // Most tables have no shared task. Check that first, to save the cost of a removal plan.
            let tasks = self.plan_tasks(tenant, &table, &days, pass).await?;
            if !tasks.iter().any(|task| self.is_shared(task, &pass.removals)) {
                return Ok(Next::Stop(PassOutcome::Done));
            }
        }

        self.refresh_removals(tenant, &table, pass).await?;
        let tasks = self.plan_tasks(tenant, &table, &days, pass).await?;
        pass.has_large_merges |= tasks.iter().any(|task| self.is_shared(task, &pass.removals));
        if pass.duty == Duty::Owner {
            self.publish_to_archive(tenant, &table).await?;
            self.update_status(tenant, &table, &days, &tasks);
        }

        Ok(match self.choose_task(tasks, pass) {
            Some(_) if is_out_of_time => Next::Stop(PassOutcome::OutOfTime),
            Some(_) if !self.deps.removal_policy.confirm(&pass.removals).await? => {
                Next::Stop(PassOutcome::OutOfTime)
            }
            Some(task) => {
                let claims = self.claims(&task, &pass.removals);
                pass.claims.extend(claims.iter().cloned());
                pass.deadline.get_or_insert_with(|| Instant::now() + self.config.compaction_interval);
                Next::Run(Box::new(ClaimedTask { task, claims, table, removals: pass.removals.clone() }))
            }
            None if !pass.claims.is_empty() => Next::Wait,
            None if pass.has_large_merges => Next::Stop(PassOutcome::Busy),
            None => Next::Stop(PassOutcome::Done),
        })
    }

    /// Plans the removals again if the table has a new generation.
    ///
    /// A delete request applies only to entries that were received before it, so a merge must not mix entries
    /// from before and after a request. The removal plan keeps them apart only for the requests that it knows.
    /// A request that is newer than `table` is harmless, because all entries of that version precede it.
    async fn refresh_removals(&self, tenant: &TenantId, table: &TableView, pass: &mut Pass) -> Result<()> {
        let generation = Some(table.delete_generation());
        if pass.planned_generation != generation {
            pass.planned_generation = generation;
            pass.removals = Arc::new(self.plan_removals(tenant, table).await?);
            pass.processed.clear();
        }
        Ok(())
    }

    /// Returns the latest version, or `None` if the directory is not the tenant's own Skald table.
    async fn open_table(&self, tenant: &TenantId, pass: &mut Pass) -> Result<Option<TableView>> {
        let catalog = &self.deps.catalog;
        let table = match catalog.view(tenant).await {
            Ok(table) if table.version != NO_VERSION => table,
            // The table does not exist, or another application wrote it.
            Ok(_) | Err(table::Error::Foreign { .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        };

        if !pass.has_table && catalog.is_copy(tenant).await? {
            tracing::debug!(%tenant, "skipping a copy of another tenant's table");
            return Ok(None);
        }
        pass.has_table = true;
        Ok(Some(table))
    }

    /// Returns the first unclaimed task that is assigned to this compactor, or else one that it can steal.
    fn choose_task(&self, tasks: Vec<Task>, pass: &Pass) -> Option<Task> {
        let mut assigned_to_peers = Vec::new();
        for task in tasks {
            if self.claims(&task, &pass.removals).iter().any(|claim| pass.claims.contains(claim)) {
                continue;
            }
            if !self.is_shared(&task, &pass.removals) {
                if pass.duty == Duty::Owner {
                    return Some(task);
                }
            } else if self.deps.ownership.owns(&task.inputs()[0].path) {
                // All compactors agree on a merge's first input, even if some have yet to see its last.
                return Some(task);
            } else {
                assigned_to_peers.push(task);
            }
        }

        // The owner takes over an overdue task. Its peer may be failing, or may plan differently because it has found
        // a corrupt block.
        if pass.duty == Duty::Owner
            && let Some(position) = assigned_to_peers.iter().position(|task| self.is_overdue(task))
        {
            return Some(assigned_to_peers.swap_remove(position));
        }

        self.steal_task(assigned_to_peers)
    }

    /// Picks one of the last tasks of the peers, if they have a backlog. If a peer runs the same task, the only cost
    /// is a commit conflict.
    fn steal_task(&self, assigned_to_peers: Vec<Task>) -> Option<Task> {
        // The peers work from the front. Leave each of their workers its current task and its next one.
        let peers = self.deps.ownership.peers();
        let within_reach = 2 * peers * self.config.parallelism();
        let stealable = assigned_to_peers.len().saturating_sub(within_reach).min(peers);

        // A random choice makes it less likely that idle compactors steal the same task. The remainder is `None` if
        // no task is stealable.
        let from_back = skald_runtime::random().checked_rem(stealable as u64)?;
        assigned_to_peers.into_iter().nth_back(from_back as usize)
    }

    /// Returns `true` if a peer has left `task` undone for half of the commit timeout. The first call for a task
    /// starts its timer.
    fn is_overdue(&self, task: &Task) -> bool {
        let since = self.awaited_merges.get_or_insert_with(&task.inputs()[0].path, Instant::now);
        since.elapsed() > self.config.commit_timeout() / 2
    }

    /// Returns `true` if any compactor may run `task`, and not just the owner of the table.
    fn is_shared(&self, task: &Task, removals: &RemovalPlan) -> bool {
        task.priority() == Priority::Merge && self.is_large(task) && !self.may_archive(task, removals)
    }

    /// Returns `true` if `task` may copy expired entries to the archive. `Drop` means that the archive takes none.
    fn may_archive(&self, task: &Task, removals: &RemovalPlan) -> bool {
        self.deps.archive.is_some()
            && task.inputs().iter().any(|block| !matches!((removals.archive_selector)(block), Verdict::Drop))
    }

    fn claims(&self, task: &Task, removals: &RemovalPlan) -> Vec<Claim> {
        if let Task::Index(index) = task {
            return vec![Claim::Indexes(index.date)];
        }

        let mut claims: Vec<_> = task.paths().into_iter().map(Claim::Block).collect();
        if self.may_archive(task, removals) {
            claims.push(Claim::Archive);
        }
        claims
    }

    /// Waits for memory and a turn, and runs a task. The outer error means that the turn timed out.
    async fn run_task(&self, tenant: &TenantId, claimed: &ClaimedTask) -> Result<table::Result<()>> {
        let ClaimedTask { task, table, removals, .. } = claimed;
        let reads_blocks = task.priority() != Priority::Drop || self.may_archive(task, removals);
        // The semaphore is never closed.
        let _memory =
            if self.is_large(task) && reads_blocks { self.large_tasks.acquire().await.ok() } else { None };
        self.turns.run(tenant, || self.execute(tenant, table, removals, task).map(Ok).boxed()).await
    }

    /// Releases the claims of a task and records its result. Fails if the pass must stop.
    async fn finish_task(
        &self,
        tenant: &TenantId,
        pass: &mut Pass,
        claimed: &ClaimedTask,
        result: Result<table::Result<()>>,
    ) -> Result<()> {
        self.set_vacuum_idle_time(tenant, Duration::ZERO);
        for claim in &claimed.claims {
            pass.claims.remove(claim);
        }

        match (result?, &claimed.task) {
            (Ok(()), Task::Index(_)) => {}
            (Ok(()), task) => {
                pass.conflicts = 0;
                // If the removal plan was replaced while the task ran, the new plan must still check the inputs.
                if Arc::ptr_eq(&pass.removals, &claimed.removals) {
                    pass.processed.extend(task.paths());
                }
                if self.has_disk_pressure() && pass.duty == Duty::Owner {
                    self.vacuum_if_due(tenant).await?;
                }
            }
            (Err(table::Error::Conflict { reason, .. }), _) if pass.conflicts < MAX_CONFLICTS => {
                pass.conflicts += 1;
                tracing::debug!(%tenant, reason, "commit conflict, retrying on a new snapshot");
            }
            // Without an index, queries are only slower, so the pass continues.
            (Err(error), Task::Index(_)) => {
                self.metrics.failures.inc();
                tracing::warn!(%tenant, %error, "failed to write a day index");
                if let table::Error::Unreadable { path, .. } = error {
                    pass.skipped.insert(path);
                } else {
                    pass.has_index_failure = true;
                }
            }
            // Skip the corrupt blocks and continue with the others.
            (Err(error @ table::Error::Unreadable { .. }), task) => {
                self.metrics.failures.inc();
                tracing::error!(%tenant, %error, "failed to compact an unreadable block; see `skald table check`");
                self.deps.catalog.count_corruption(ObjectKind::Block);

                let corrupt = self.turns.run(tenant, || self.find_corrupt(tenant, task).boxed()).await?;
                pass.skipped.extend(corrupt);
                pass.corruption = Some(error);
            }
            (Err(error), _) => {
                self.metrics.failures.inc();
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Gets the removal plan from the policy, and updates the delete request metrics and status.
    async fn plan_removals(&self, tenant: &TenantId, table: &TableView) -> Result<RemovalPlan> {
        let removals = self.deps.removal_policy.plan(tenant, table).await;
        let metrics = &self.metrics.removal;
        metrics.record_request_load(removals.is_ok());
        let removals = removals?;

        if removals.completed_requests > 0 {
            let processed = metrics.requests_processed.with_label_values(&[tenant.as_str()]);
            processed.inc_by(removals.completed_requests as u64);
        }
        self.status.update(tenant, |status| {
            status.pending_delete_requests = removals.pending_requests.len() as u64;
            status.oldest_delete_request = removals.pending_requests.iter().min().copied();
        });
        Ok(removals)
    }

    fn update_status(
        &self,
        tenant: &TenantId,
        table: &TableView,
        days: &BTreeMap<i32, DaySummary>,
        tasks: &[Task],
    ) {
        let rewrites = tasks.iter().filter(|task| matches!(task, Task::Rewrite(_)));
        let removals = tasks.iter().filter(|task| task.priority() <= Priority::Removal);
        let merges = rewrites.clone().filter(|task| task.priority() > Priority::Removal).count() as u64;

        self.status.update(tenant, |status| {
            status.version = table.version;
            update_totals(status, days);
            // A pass can take minutes, so the gauge does not wait for its end.
            self.metrics.pending_merges.add(merges as i64 - status.pending_merges as i64);
            status.pending_merges = merges;
            status.pending_bytes = rewrites.map(Task::input_bytes).sum();
            status.pending_removals = removals.map(|task| task.inputs().len() as u64).sum();
        });
    }
}

/// Wraps an object store error for `operation` on a tenant's table.
pub(crate) fn store_error(operation: &str, tenant: &TenantId, error: &object_store::Error) -> Error {
    Error::unavailable(format!("failed to {operation} of tenant {tenant}: {error}"))
}
