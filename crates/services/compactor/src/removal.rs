//! The interface through which the compactor learns which entries are deleted or expired.

use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{Result, TenantId, Timestamp, Verdict};
use skald_storage::rewrite::{KeepAll, Removal};
use skald_storage::table::{BlockEntry, TableView};

skald_config::with_defaults! {
    /// The entries to remove, by retention or by delete requests, during one pass over a tenant's table. The default removes nothing.
    #[derive(Clone)]
    pub struct RemovalPlan {
        /// The filter that every rewrite applies, including merges.
        pub removal: Arc<dyn Removal> = Arc::new(KeepAll::default()),
        /// The paths of blocks to drop entirely. This needs only a commit.
        pub drop: Vec<String> = Vec::new(),
        /// The paths of blocks to rewrite even if no merge is due, because they may contain entries to remove.
        pub rewrite: Vec<String> = Vec::new(),
        /// Partitions blocks for merging: only blocks with equal keys may be merged. This separates blocks that
        /// were received before a pending delete request from those received after it.
        pub merge_key: Arc<MergeKeyFn> = Arc::new(|_| Vec::new()),
        /// Selects the entries to archive before a block is dropped or rewritten.
        pub archive_selector: Arc<ArchiveSelector> = Arc::new(|_| Verdict::Drop),
        /// The creation times of the delete requests that are not processed yet, in nanoseconds.
        pub pending_requests: Vec<Timestamp> = Vec::new(),
        /// The number of delete requests that were marked as processed since the last pass.
        pub completed_requests: usize = 0,
        /// Whether retention was in force when the plan was made.
        pub expires_entries: bool = false,
    }
}

/// Computes the merge key of a block.
pub type MergeKeyFn = dyn Fn(&BlockEntry) -> Vec<u64> + Send + Sync;

/// Selects the rows of a block to archive: all (`Keep`), none (`Drop`), or those that the [`Removal`] keeps
/// (`Check`).
pub type ArchiveSelector = dyn Fn(&BlockEntry) -> Verdict<Arc<dyn Removal>> + Send + Sync;

/// Selects the entries to remove from tables.
#[async_trait]
pub trait RemovalPolicy: Send + Sync + 'static {
    /// Plans the removals for a version of the tenant's table. Called before every pass.
    ///
    /// # Errors
    /// After an error the compactor rewrites nothing in this pass: it cannot tell which entries to keep.
    async fn plan(&self, tenant: &TenantId, table: &TableView) -> Result<RemovalPlan>;

    /// Returns `true` if `plan` may be applied to the table versions that were read before this call.
    ///
    /// # Errors
    /// Same as [`Self::plan`].
    async fn confirm(&self, _plan: &RemovalPlan) -> Result<bool> {
        Ok(true)
    }

    /// Returns only the [`RemovalPlan::removal`]. It must work on a full disk.
    ///
    /// # Errors
    /// Same as [`Self::plan`].
    async fn removal(&self, tenant: &TenantId, table: &TableView) -> Result<Arc<dyn Removal>> {
        Ok(self.plan(tenant, table).await?.removal)
    }

    /// Returns the time at which to evaluate expiry when the wall clock reads `now`.
    fn trusted_time(&self, now: Timestamp) -> Timestamp {
        now
    }
}
