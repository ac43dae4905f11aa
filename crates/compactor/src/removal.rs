//! The interface between the compactor and whoever decides which entries have to go.

use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{Result, TenantId, Timestamp, Verdict};
use skald_storage::rewrite::{KeepAll, Removal};
use skald_storage::table::{BlockEntry, Snapshot};

/// The entries that have to go from a tenant's table, for one pass over it.
#[derive(Clone)]
pub struct RemovalPlan {
    /// Decides about every row that is rewritten, for whatever reason.
    pub removal: Arc<dyn Removal>,
    /// The paths of blocks that go as a whole; a commit alone removes them.
    pub drop: Vec<String>,
    /// The paths of blocks that lose some of their entries; they are rewritten although no merge is due.
    pub rewrite: Vec<String>,
    /// Returns a key for a block; only blocks with equal keys may be merged.
    pub group: Arc<Group>,
    /// Decides which entries of a block the archive gets before the block is dropped or rewritten.
    pub archived: Arc<Archived>,
    /// The times at which the delete requests were accepted that are not carried out yet, in nanoseconds.
    pub open_requests: Vec<Timestamp>,
    /// The number of delete requests that are completely carried out since the last pass.
    pub finished_requests: usize,
}

/// Returns the key for merges of a block.
pub type Group = dyn Fn(&BlockEntry) -> Vec<u64> + Send + Sync;

/// Returns the verdict on a block for the archive: it gets all of the block, nothing, or the rows that the [`Removal`] keeps.
pub type Archived = dyn Fn(&BlockEntry) -> Verdict<Arc<dyn Removal>> + Send + Sync;

impl Default for RemovalPlan {
    /// Nothing goes.
    fn default() -> Self {
        Self {
            removal: Arc::new(KeepAll::default()),
            drop: Vec::new(),
            rewrite: Vec::new(),
            group: Arc::new(|_| Vec::new()),
            archived: Arc::new(|_| Verdict::Drop),
            open_requests: Vec::new(),
            finished_requests: 0,
        }
    }
}

impl std::fmt::Debug for RemovalPlan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut plan = f.debug_struct("RemovalPlan");
        plan.field("generation", &self.removal.generation());
        plan.field("drop", &self.drop).field("rewrite", &self.rewrite).finish_non_exhaustive()
    }
}

/// Decides which entries have to go from tables.
#[async_trait]
pub trait RemovalPolicy: Send + Sync + 'static {
    /// Returns the entries that have to go from the tenant's table as it is in `snapshot`. The compactor asks before every pass; after an
    /// error it rewrites nothing, because it does not know what may stay.
    async fn plan(&self, tenant: &TenantId, snapshot: &Snapshot) -> Result<RemovalPlan>;

    /// Returns the time by which data may expire when the clock shows `now`.
    fn trusted_time(&self, now: Timestamp) -> Timestamp {
        now
    }
}

/// A policy that removes nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeepEverything;

#[async_trait]
impl RemovalPolicy for KeepEverything {
    async fn plan(&self, _: &TenantId, _: &Snapshot) -> Result<RemovalPlan> {
        Ok(RemovalPlan::default())
    }
}
