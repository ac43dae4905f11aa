//! The kinds of commits: what each writes, and how it recognises that it is in the table already.

use std::sync::Arc;

use super::action::{Action, CommitInfo, Metadata, Protocol, Remove, Txn};
use super::entry::NewBlock;
use super::snapshot::{DELETES, NO_VERSION, RESETS, REWRITES, Snapshot};

const ENGINE: &str = concat!("skald/", env!("CARGO_PKG_VERSION"));

/// Adds what an ingester has flushed.
#[derive(Clone, Debug)]
pub struct FlushCommit {
    /// The blocks, one for each day that the flush touches. Their files lie in place.
    pub blocks: Vec<NewBlock>,
    /// The name of the writer, for example the ingester's id. Its flushes are counted by `app_version`.
    pub app_id: String,
    /// The number of this flush. It grows from flush to flush, also over restarts.
    pub app_version: i64,
}

/// Adds blocks that one of several replicas has written. Another replica may write the next ones, so there is no order of
/// flushes by which such a commit could be recognised; it is recognised by the names of its blocks.
#[derive(Clone, Debug)]
pub struct CopiesCommit {
    /// The blocks. Their files lie in place.
    pub blocks: Vec<NewBlock>,
    /// The name of the writer.
    pub app_id: String,
    /// The number up to which the table has everything that this ingester was given, whoever committed it, if the ingester
    /// knows it. It becomes the version of its application.
    pub covered: Option<i64>,
}

/// Replaces or removes blocks.
#[derive(Clone, Debug)]
pub struct RewriteCommit {
    /// The snapshot that the inputs were chosen from.
    pub base: Arc<Snapshot>,
    /// Paths of the blocks that go.
    pub removes: Vec<String>,
    /// The blocks that come in their place. Their files lie in place.
    pub adds: Vec<NewBlock>,
    /// True if entries are gone afterwards (retention, deletion), false if the same entries only lie in other blocks
    /// (compaction).
    pub data_change: bool,
    /// An application and its version, which the commit sets besides that of rewrites.
    pub note: Option<(String, i64)>,
}

/// Notes that more delete requests have been applied to blocks in which nothing had to go. Their files stay.
#[derive(Clone, Debug)]
pub struct AppliedCommit {
    /// The snapshot that the blocks were chosen from.
    pub base: Arc<Snapshot>,
    /// The blocks, as the table should know them.
    pub blocks: Vec<NewBlock>,
}

/// Makes a generation of the tenant's delete requests the one that counts.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeletesCommit {
    /// The generation that the new list was made from; 0 if there was none.
    pub(super) base: i64,
    /// The generation. Its list lies in place.
    pub(super) generation: i64,
}

/// Records a loss of data, and removes the blocks that a repair gives up.
#[derive(Clone, Debug)]
pub(super) struct LossCommit {
    pub(super) paths: Vec<String>,
    /// From [`new_fork_id`](super::snapshot::new_fork_id).
    pub(super) fork_id: String,
    /// The number of earlier versions whose entries the table still accounts for.
    pub(super) intact_versions: i64,
}

/// A commit that the table has.
#[derive(Clone, Debug)]
pub struct CommitReceipt {
    /// A version of the table that has it, and that this process has published.
    pub snapshot: Arc<Snapshot>,
    /// True if an earlier call had committed it, perhaps without learning of its success.
    pub already: bool,
}

/// The state of a commit, seen from a snapshot.
#[derive(Debug)]
pub(super) enum CommitState {
    /// The snapshot has it.
    Done,
    /// It can be written on top of the snapshot.
    Open,
    /// It can't be written any more, for this reason.
    Conflict(String),
}

/// A kind of commit.
pub(super) trait Commit {
    /// The blocks that it adds.
    fn adds(&self) -> &[NewBlock];

    /// The oldest version of the table from which the commit's state can be told.
    fn base_version(&self) -> i64 {
        NO_VERSION
    }

    /// The commit's state, seen from `snapshot`.
    fn state(&self, snapshot: &Snapshot) -> CommitState;

    /// The actions that bring it on top of `snapshot`. The first is the `commitInfo`.
    fn actions(&self, snapshot: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>>;
}

impl Commit for FlushCommit {
    fn adds(&self) -> &[NewBlock] {
        &self.blocks
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        match snapshot.txn(&self.app_id) {
            Some(committed) if committed >= self.app_version => CommitState::Done,
            _ => CommitState::Open,
        }
    }

    fn actions(&self, _: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        let mut actions = vec![Operation::Flush.info(now_ms)];
        add(&mut actions, &self.blocks, true, now_ms)?;
        actions.push(txn(&self.app_id, self.app_version, now_ms));
        Ok(actions)
    }
}

impl Commit for CopiesCommit {
    fn adds(&self) -> &[NewBlock] {
        &self.blocks
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        match self.blocks.iter().all(|block| snapshot.block(&block.path).is_some()) {
            true => CommitState::Done,
            false => CommitState::Open,
        }
    }

    fn actions(&self, snapshot: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        let mut actions = vec![Operation::Flush.info(now_ms)];
        let missing = self.blocks.iter().filter(|block| snapshot.block(&block.path).is_none());
        add(&mut actions, missing, true, now_ms)?;
        let covered = self.covered.filter(|c| snapshot.txn(&self.app_id).is_none_or(|known| known < *c));
        actions.extend(covered.map(|covered| txn(&self.app_id, covered, now_ms)));
        Ok(actions)
    }
}

impl Commit for RewriteCommit {
    fn adds(&self) -> &[NewBlock] {
        &self.adds
    }

    fn base_version(&self) -> i64 {
        self.base.version
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        let all_gone = self.removes.iter().all(|path| snapshot.block(path).is_none());
        let all_there = self.adds.iter().all(|block| snapshot.block(&block.path).is_some());
        if all_gone && all_there {
            return CommitState::Done;
        }
        state_of_open_rewrite(&self.base, snapshot, self.removes.iter())
    }

    fn actions(&self, snapshot: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        let operation = if self.data_change { Operation::Delete } else { Operation::Compact };
        let mut actions = vec![operation.info(now_ms)];
        let removed = self.removes.iter().filter_map(|path| snapshot.block(path));
        actions.extend(removed.map(|block| Action::Remove(block.remove(self.data_change, now_ms))));
        add(&mut actions, &self.adds, self.data_change, now_ms)?;
        actions.push(rewrite_txn(&self.base, now_ms));
        actions.extend(self.note.iter().map(|(app_id, version)| txn(app_id, *version, now_ms)));
        Ok(actions)
    }
}

impl Commit for AppliedCommit {
    fn adds(&self) -> &[NewBlock] {
        &self.blocks
    }

    fn base_version(&self) -> i64 {
        self.base.version
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        let is_known = |b: &NewBlock| snapshot.block(&b.path).is_some_and(|known| known.origin == b.origin);
        if self.blocks.iter().all(is_known) {
            return CommitState::Done;
        }
        state_of_open_rewrite(&self.base, snapshot, self.blocks.iter().map(|b| &b.path))
    }

    fn actions(&self, _: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        let mut actions = vec![Operation::Applied.info(now_ms)];
        // An `add` of a path that is there already replaces what the log says of the file.
        add(&mut actions, &self.blocks, false, now_ms)?;
        actions.push(rewrite_txn(&self.base, now_ms));
        Ok(actions)
    }
}

impl Commit for DeletesCommit {
    fn adds(&self) -> &[NewBlock] {
        &[]
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        match snapshot.txn(DELETES).unwrap_or(0) {
            known if known == self.generation => CommitState::Done,
            known if known == self.base => CommitState::Open,
            known => CommitState::Conflict(format!("its delete requests are at generation {known}")),
        }
    }

    fn actions(&self, _: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        Ok(vec![Operation::Requests.info(now_ms), txn(DELETES, self.generation, now_ms)])
    }
}

impl Commit for LossCommit {
    fn adds(&self) -> &[NewBlock] {
        &[]
    }

    fn state(&self, snapshot: &Snapshot) -> CommitState {
        if snapshot.txn(&self.fork_id).is_some() { CommitState::Done } else { CommitState::Open }
    }

    fn actions(&self, _: &Snapshot, now_ms: i64) -> serde_json::Result<Vec<Action>> {
        let mut actions =
            vec![Operation::Delete.info(now_ms), txn(&self.fork_id, self.intact_versions, now_ms)];
        // A removal at time 0 leaves no tombstone, so vacuum spares the file if it turns up again.
        let remove =
            |path| Remove { path, deletion_timestamp: Some(0), data_change: true, ..Remove::default() };
        actions.extend(self.paths.iter().cloned().map(remove).map(Action::Remove));
        Ok(actions)
    }
}

/// Returns the actions of a reset commit; see [`RESETS`].
pub(super) fn reset_actions(metadata: Metadata, version: i64, now_ms: i64) -> Vec<Action> {
    let protocol = Action::Protocol(Protocol::of_new_table());
    vec![Operation::Reset.info(now_ms), protocol, Action::MetaData(metadata), txn(RESETS, version, now_ms)]
}

/// The state of a rewrite that began on `base`, needs the blocks at `paths`, and is not done in `snapshot`.
fn state_of_open_rewrite<'a>(
    base: &Snapshot,
    snapshot: &Snapshot,
    mut paths: impl Iterator<Item = &'a String>,
) -> CommitState {
    if snapshot.txn(REWRITES) != base.txn(REWRITES) {
        return CommitState::Conflict(format!(
            "version {} of the table is another's rewrite",
            snapshot.version
        ));
    }
    match paths.find(|path| snapshot.block(path).is_none()) {
        Some(path) => CommitState::Conflict(format!("block {path} is gone")),
        None => CommitState::Open,
    }
}

/// Excludes all other rewrites that begin on `base`.
fn rewrite_txn(base: &Snapshot, now_ms: i64) -> Action {
    txn(REWRITES, base.txn(REWRITES).unwrap_or(0) + 1, now_ms)
}

pub(super) fn txn(app_id: &str, version: i64, now_ms: i64) -> Action {
    Action::Txn(Txn { app_id: app_id.to_owned(), version, last_updated: Some(now_ms) })
}

fn add<'a>(
    actions: &mut Vec<Action>,
    blocks: impl IntoIterator<Item = &'a NewBlock>,
    data_change: bool,
    now_ms: i64,
) -> serde_json::Result<()> {
    for block in blocks {
        actions.push(Action::Add(block.add(data_change, now_ms)?));
    }
    Ok(())
}

/// The operation that a commit names in its `commitInfo`. For people and tools; nothing depends on it.
#[derive(Clone, Copy, Debug)]
enum Operation {
    /// Adds blocks.
    Flush,
    /// Replaces blocks by others with the same entries.
    Compact,
    /// Takes entries out.
    Delete,
    /// Changes the tenant's delete requests, but no block.
    Requests,
    /// Notes that requests were applied to blocks in which nothing had to go.
    Applied,
    /// Replaces the state of the table with a checkpoint.
    Reset,
}

impl Operation {
    fn info(self, now_ms: i64) -> Action {
        let (operation, parameters): (_, &[_]) = match self {
            Self::Flush => ("WRITE", &[("mode", "Append"), ("partitionBy", "[\"date\"]")]),
            Self::Compact => ("OPTIMIZE", &[("predicate", "[]")]),
            Self::Delete => ("DELETE", &[("predicate", "[]")]),
            Self::Requests => ("SKALD DELETE REQUESTS", &[]),
            Self::Applied => ("SKALD DELETES APPLIED", &[]),
            Self::Reset => ("SKALD RESET", &[]),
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
