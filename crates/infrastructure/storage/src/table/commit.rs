//! Commit types: the actions that each one writes, its idempotency check, and its conflict detection.
//!
//! A commit is a file of *actions* in the Delta log. `add` and `remove` actions change the set of blocks. A `txn`
//! action stores a version number under an *application ID*. Skald uses these as named counters, for example to
//! recognize a flush that is already committed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::action::{Action, CommitInfo, Metadata, Remove, Txn};
use super::entry::NewBlock;
use super::paths::partition_date;
use super::snapshot::{DELETES_APP_ID, NO_VERSION, RESET_APP_ID, REWRITE_APP_ID, Snapshot, TableHeader};
use super::view::TableView;

const ENGINE: &str = concat!("skald/", env!("CARGO_PKG_VERSION"));

/// Values of Delta's `dataChange` flag, which tells whether an action changes the entries of the table.
const DATA_CHANGED: bool = true;
const DATA_UNCHANGED: bool = false;

/// Adds the blocks of an ingester flush. Idempotent by application ID and version.
#[derive(Clone, Debug)]
pub struct FlushCommit {
    /// One block per day covered by the flush. The files must already be uploaded.
    pub blocks: Vec<NewBlock>,
    /// The Delta application ID of the writer, for example the ingester's ID.
    pub app_id: String,
    /// The transaction version. Must increase with every flush, including across restarts.
    pub app_version: i64,
}

/// Adds blocks, idempotently by path. Used when no single writer orders the commits, for example when several
/// replicas flush parts of the same data.
#[derive(Clone, Debug)]
pub struct AppendCommit {
    /// The blocks to add. The files must already be uploaded.
    pub blocks: Vec<NewBlock>,
    /// The Delta application ID of the writer.
    pub app_id: String,
    /// The new transaction version of `app_id`, if any. For an ingester, this is the LSN up to which all its
    /// entries are committed, by any replica.
    pub app_version: Option<i64>,
}

/// Either kind of commit by which an ingester adds blocks.
#[derive(Clone, Debug)]
pub enum IngestCommit {
    /// Idempotent by transaction version.
    Flush(FlushCommit),
    /// Idempotent by path.
    Append(AppendCommit),
}

/// A commit that conflicts with every commit after the version `base`, if one is given.
pub(super) struct ConditionalCommit<'a> {
    pub(super) commit: &'a (dyn Commit + Sync),
    pub(super) base: Option<i64>,
}

/// Replaces or removes blocks.
#[derive(Clone, Debug)]
pub struct RewriteCommit {
    /// The snapshot from which the input blocks were selected.
    pub base: Arc<Snapshot>,
    /// The paths of the blocks to remove.
    pub removes: Vec<String>,
    /// The replacement blocks. The files must already be uploaded, and no other commit may add them.
    pub adds: Vec<NewBlock>,
    /// Delta's `dataChange` flag: true if entries are removed (retention, deletion), false if they only move
    /// to other blocks (compaction).
    pub data_change: bool,
    /// An additional `txn` action to commit atomically, as (application ID, version). The commit conflicts
    /// if that application's version has changed since `base`.
    pub extra_txn: Option<(String, i64)>,
}

/// A rewrite that undoes others. It depends on the entire table, so it conflicts with every concurrent rewrite.
pub(super) struct RestoreCommit<'a>(pub(super) &'a RewriteCommit);

/// A rewrite that also removes the field columns that no remaining block has from the schema. It depends on the entire
/// table, so it conflicts with every commit after its base, which must have all blocks.
pub(super) struct EraseCommit<'a>(pub(super) &'a RewriteCommit);

/// Records that more delete requests were applied to blocks and matched no entries. The files are unchanged.
#[derive(Clone, Debug)]
pub struct DeletesAppliedCommit {
    /// The snapshot from which the blocks were selected.
    pub base: Arc<Snapshot>,
    /// The blocks with their updated metadata.
    pub blocks: Vec<NewBlock>,
}

/// Activates a new generation (version) of the tenant's list of delete requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeletesCommit {
    /// The generation from which the new list was derived; 0 if there was none.
    pub(super) base: i64,
    /// The new generation. Its list must already be stored.
    pub(super) generation: i64,
}

/// Records data loss, and removes the blocks that a repair discards.
#[derive(Clone, Debug)]
pub(super) struct DataLossCommit {
    pub(super) paths: Vec<String>,
    /// A unique application ID from [`new_fork_id`](super::snapshot::new_fork_id). It marks the loss in the
    /// table's history, so that a later backup does not overwrite one that still has the lost entries.
    pub(super) fork_id: String,
    /// The number of table versions, counted from version 0, that the loss does not affect. A backup of one
    /// of these versions may still be overwritten.
    pub(super) intact_versions: i64,
}

/// Makes an existing table protected, and states how long it keeps replaced files.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProtectCommit {
    pub(super) file_retention: Duration,
}

/// The result of a successful commit.
#[derive(Clone, Debug)]
pub struct CommitReceipt {
    /// A version that includes the commit. It is already published to this process's cache.
    pub table: TableView,
    /// True if an earlier call had already committed it, possibly without observing the success.
    pub already_committed: bool,
}

/// The state of a commit relative to a snapshot.
#[derive(Debug)]
pub(super) enum CommitState {
    /// The snapshot already includes the commit.
    Committed,
    /// The commit can be written on top of the snapshot.
    Pending,
    /// The commit conflicts with a concurrent commit, for the given reason.
    Conflict(String),
}

/// A change to a table that the commit loop can retry safely.
pub(super) trait Commit {
    /// Returns the blocks that the commit adds.
    fn adds(&self) -> &[NewBlock];

    /// Returns the oldest table version for which [`Self::state`] is meaningful.
    fn base_version(&self) -> i64 {
        NO_VERSION
    }

    /// Returns the days whose blocks [`Self::state`] and [`Self::actions`] need in their snapshot.
    fn dates(&self) -> Vec<i32> {
        self.adds().iter().map(|block| block.date).collect()
    }

    /// Checks whether the commit is included in `snapshot`, can be applied to it, or conflicts with it.
    fn state(&self, snapshot: &Snapshot) -> CommitState;

    /// Builds the actions to write on top of `snapshot`, starting with `commitInfo`.
    fn actions(&self, snapshot: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>>;
}

impl Commit for FlushCommit {
    fn adds(&self) -> &[NewBlock] {
        &self.blocks
    }

    fn dates(&self) -> Vec<i32> {
        // The transaction version alone tells whether the flush is committed, so no blocks need to be loaded.
        Vec::new()
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        match snapshot.txn(&self.app_id) {
            Some(committed) if committed >= self.app_version => CommitState::Committed,
            _ => CommitState::Pending,
        }
    }

    fn actions(&self, _: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        let mut actions = vec![Operation::Flush.commit_info(now_ms)];
        push_adds(&mut actions, &self.blocks, DATA_CHANGED, now_ms)?;
        actions.push(txn(&self.app_id, self.app_version, now_ms));
        Ok(actions)
    }
}

impl Commit for AppendCommit {
    fn adds(&self) -> &[NewBlock] {
        &self.blocks
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        let all_added = self.blocks.iter().all(|block| snapshot.block(&block.path).is_some());
        if all_added { CommitState::Committed } else { CommitState::Pending }
    }

    fn actions(&self, snapshot: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        let mut actions = vec![Operation::Flush.commit_info(now_ms)];
        let missing = self.blocks.iter().filter(|block| snapshot.block(&block.path).is_none());
        push_adds(&mut actions, missing, DATA_CHANGED, now_ms)?;

        if let Some(version) = self.app_version
            && snapshot.txn(&self.app_id).is_none_or(|current| current < version)
        {
            actions.push(txn(&self.app_id, version, now_ms));
        }
        Ok(actions)
    }
}

impl Commit for ConditionalCommit<'_> {
    fn adds(&self) -> &[NewBlock] {
        self.commit.adds()
    }

    fn dates(&self) -> Vec<i32> {
        self.commit.dates()
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        match self.commit.state(snapshot) {
            CommitState::Pending if self.base.is_some_and(|base| snapshot.version > base) => {
                CommitState::Conflict(format!("the table has advanced to version {}", snapshot.version))
            }
            state => state,
        }
    }

    fn actions(&self, snapshot: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        self.commit.actions(snapshot, now_ms)
    }
}

impl Commit for RewriteCommit {
    fn adds(&self) -> &[NewBlock] {
        &self.adds
    }

    fn dates(&self) -> Vec<i32> {
        let removed = self.removes.iter().filter_map(|path| partition_date(path));
        removed.chain(self.adds.iter().map(|block| block.date)).collect()
    }

    fn base_version(&self) -> i64 {
        self.base.version
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        let all_removed = self.removes.iter().all(|path| snapshot.block(path).is_none());

        // One output proves that the inputs were replaced by this commit. A later rewrite may have replaced the others.
        let is_added =
            self.adds.is_empty() || self.adds.iter().any(|block| snapshot.block(&block.path).is_some());
        if all_removed && is_added {
            return CommitState::Committed;
        }

        if let Some((app_id, _)) = &self.extra_txn
            && snapshot.txn(app_id) != self.base.txn(app_id)
        {
            return CommitState::Conflict(format!("a concurrent rewrite has advanced {app_id}"));
        }
        pending_rewrite_state(&self.base, snapshot, self.removes.iter())
    }

    fn actions(&self, snapshot: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        let operation = if self.data_change { Operation::Delete } else { Operation::Compact };
        let mut actions = vec![operation.commit_info(now_ms)];
        for block in self.removes.iter().filter_map(|path| snapshot.block(path)) {
            actions.push(Action::Remove(block.to_remove_action(self.data_change, now_ms)));
        }
        push_adds(&mut actions, &self.adds, self.data_change, now_ms)?;

        actions.push(rewrite_txn(snapshot, now_ms));
        if let Some((app_id, version)) = &self.extra_txn {
            actions.push(txn(app_id, *version, now_ms));
        }
        Ok(actions)
    }
}

impl Commit for RestoreCommit<'_> {
    fn adds(&self) -> &[NewBlock] {
        self.0.adds()
    }

    fn dates(&self) -> Vec<i32> {
        self.0.dates()
    }

    fn base_version(&self) -> i64 {
        self.0.base_version()
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        let RewriteCommit { base, removes, adds, .. } = self.0;
        let all_removed = removes.iter().all(|path| snapshot.block(path).is_none());
        if all_removed && adds.iter().all(|block| snapshot.block(&block.path).is_some()) {
            return CommitState::Committed;
        }

        if snapshot.txn(REWRITE_APP_ID) != base.txn(REWRITE_APP_ID) {
            return CommitState::Conflict(format!(
                "table version {} includes a concurrent rewrite",
                snapshot.version
            ));
        }
        pending_rewrite_state(base, snapshot, removes.iter())
    }

    fn actions(&self, snapshot: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        self.0.actions(snapshot, now_ms)
    }
}

impl Commit for EraseCommit<'_> {
    fn adds(&self) -> &[NewBlock] {
        &[]
    }

    fn base_version(&self) -> i64 {
        self.0.base_version()
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        if snapshot.version == self.base_version() {
            return CommitState::Pending;
        }
        CommitState::Conflict(format!("the table has advanced to version {}", snapshot.version))
    }

    fn actions(&self, _: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        let RewriteCommit { base, removes, .. } = self.0;
        let removed: BTreeSet<&String> = removes.iter().collect();
        let remaining = base.blocks.iter().filter(|block| !removed.contains(&block.path));

        let mut actions = self.0.actions(base, now_ms)?;
        if let Some(metadata) = &base.metadata {
            let metadata = metadata.with_only_fields(remaining.flat_map(|block| &block.summary.fields))?;
            actions.insert(1, Action::MetaData(metadata));
        }
        Ok(actions)
    }
}

impl Commit for DeletesAppliedCommit {
    fn adds(&self) -> &[NewBlock] {
        &self.blocks
    }

    fn base_version(&self) -> i64 {
        self.base.version
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        if self.blocks.iter().all(|block| has_same_origin(snapshot, block)) {
            return CommitState::Committed;
        }
        pending_rewrite_state(&self.base, snapshot, self.blocks.iter().map(|b| &b.path))
    }

    fn actions(&self, snapshot: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        let mut actions = vec![Operation::DeletesApplied.commit_info(now_ms)];
        // An `add` for an existing path replaces that file's metadata.
        push_adds(&mut actions, &self.blocks, DATA_UNCHANGED, now_ms)?;
        actions.push(rewrite_txn(snapshot, now_ms));
        Ok(actions)
    }
}

/// Returns `true` if `snapshot` has the file of `block` with the same origin, which records the applied deletes.
fn has_same_origin(snapshot: &Snapshot, block: &NewBlock) -> bool {
    snapshot.block(&block.path).is_some_and(|current| current.origin == block.origin)
}

impl Commit for DeletesCommit {
    fn adds(&self) -> &[NewBlock] {
        &[]
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        match snapshot.txn(DELETES_APP_ID).unwrap_or(0) {
            current if current == self.generation => CommitState::Committed,
            current if current == self.base => CommitState::Pending,
            current => CommitState::Conflict(format!("delete requests are already at generation {current}")),
        }
    }

    fn actions(&self, _: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        Ok(vec![Operation::DeleteRequests.commit_info(now_ms), txn(DELETES_APP_ID, self.generation, now_ms)])
    }
}

impl Commit for DataLossCommit {
    fn adds(&self) -> &[NewBlock] {
        &[]
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        if snapshot.txn(&self.fork_id).is_some() { CommitState::Committed } else { CommitState::Pending }
    }

    fn actions(&self, _: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        let mut actions =
            vec![Operation::Delete.commit_info(now_ms), txn(&self.fork_id, self.intact_versions, now_ms)];
        for path in &self.paths {
            // A `remove` with timestamp 0 leaves no tombstone, so vacuum keeps the file if it reappears.
            actions.push(Action::Remove(Remove {
                path: path.clone(),
                deletion_timestamp: Some(0),
                data_change: true,
                ..Remove::default()
            }));
        }
        Ok(actions)
    }
}

impl ProtectCommit {
    /// Returns the metadata that the commit writes, or `None` if there is nothing to change.
    pub(super) fn change(self, table: &TableHeader) -> Option<Metadata> {
        let current = table.metadata.as_deref()?;
        Some(current.clone().protected(self.file_retention)).filter(|protected| protected != current)
    }
}

impl Commit for ProtectCommit {
    fn adds(&self) -> &[NewBlock] {
        &[]
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        if self.change(snapshot).is_some() { CommitState::Pending } else { CommitState::Committed }
    }

    fn actions(&self, snapshot: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        let mut actions = vec![Operation::Protect.commit_info(now_ms)];
        if let Some(metadata) = self.change(snapshot) {
            actions.extend([Action::Protocol(metadata.protocol()), Action::MetaData(metadata)]);
        }
        Ok(actions)
    }
}

/// Returns the actions of a reset commit, which makes readers load `version` from its checkpoint; see
/// [`RESET_APP_ID`].
pub(super) fn reset_actions(metadata: Metadata, version: i64, now_ms: i64) -> Vec<Action> {
    let protocol = Action::Protocol(metadata.protocol());
    let info = Operation::Reset.commit_info(now_ms);
    vec![info, protocol, Action::MetaData(metadata), txn(RESET_APP_ID, version, now_ms)]
}

/// Returns the state of a rewrite that was planned on `base` and is not committed yet. It conflicts if
/// one of its input blocks at `paths` has been removed or changed since.
fn pending_rewrite_state<'a>(
    base: &Snapshot,
    snapshot: &Snapshot,
    paths: impl Iterator<Item = &'a String>,
) -> CommitState {
    for path in paths {
        let Some(current) = snapshot.block(path) else {
            return CommitState::Conflict(format!("block {path} was removed"));
        };
        if base.block(path).is_some_and(|planned| planned.origin != current.origin) {
            return CommitState::Conflict(format!("block {path} was changed"));
        }
    }
    CommitState::Pending
}

/// Returns the `txn` action that marks the commit after `base` as a rewrite.
fn rewrite_txn(base: &Snapshot, now_ms: i64) -> Action {
    txn(REWRITE_APP_ID, base.txn(REWRITE_APP_ID).unwrap_or(0) + 1, now_ms)
}

pub(super) fn txn(app_id: &str, version: i64, now_ms: i64) -> Action {
    Action::Txn(Txn { app_id: app_id.to_owned(), version, last_updated: Some(now_ms) })
}

fn push_adds<'a>(
    actions: &mut Vec<Action>,
    blocks: impl IntoIterator<Item = &'a NewBlock>,
    data_change: bool,
    now_ms: i64,
) -> serde_json::Result<()> {
    for block in blocks {
        actions.push(Action::Add(block.to_add_action(data_change, now_ms)?));
    }
    Ok(())
}

/// The operation recorded in `commitInfo`. Informational only.
#[derive(Clone, Copy, Debug)]
enum Operation {
    /// Adds blocks.
    Flush,
    /// Replaces blocks with others that contain the same entries.
    Compact,
    /// Removes entries.
    Delete,
    /// Changes the tenant's delete requests without changing any block.
    DeleteRequests,
    /// Records that delete requests were applied to blocks and matched no entries.
    DeletesApplied,
    /// Replaces the state of the table with a checkpoint.
    Reset,
    /// Changes the protocol and the properties.
    Protect,
}

impl Operation {
    fn commit_info(self, now_ms: i64) -> Action {
        let (operation, parameters): (_, &[_]) = match self {
            Self::Flush => ("WRITE", &[("mode", "Append"), ("partitionBy", "[\"date\"]")]),
            Self::Compact => ("OPTIMIZE", &[("predicate", "[]")]),
            Self::Delete => ("DELETE", &[("predicate", "[]")]),
            Self::DeleteRequests => ("SKALD DELETE REQUESTS", &[]),
            Self::DeletesApplied => ("SKALD DELETES APPLIED", &[]),
            Self::Reset => ("SKALD RESET", &[]),
            Self::Protect => ("SET TBLPROPERTIES", &[]),
        };

        Action::CommitInfo(CommitInfo {
            timestamp: now_ms,
            operation,
            operation_parameters: parameters.iter().copied().collect(),
            is_blind_append: matches!(self, Self::Flush),
            engine_info: ENGINE,
            actions: 0,
            skald_checksum: crate::checksum::UNSEALED,
        })
    }
}
