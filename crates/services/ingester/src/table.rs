//! The [`Table`] trait: the storage interface that the ingester flushes to.
//!
//! [`DeltaTable`](crate::delta::DeltaTable) is the production implementation. With replication, each commit
//! carries a push list. The table also records the tenant's flush [watermark](crate::wal).

use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{Result, TenantId};
use skald_storage::block::PushList;

use crate::memtable::Memtable;
use crate::push_lists::PushListCache;
use crate::wal::Lsn;

/// How much of this ingester's WAL a tenant's table contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableWatermark {
    /// The latest table version, or -1 if the table does not exist.
    pub version: i64,
    /// All of the tenant's records up to and including this LSN are flushed. `None` if no such LSN is known.
    pub flushed_lsn: Option<Lsn>,
}

/// The part of a sealed memtable that one commit writes. Without replication, it is the whole memtable. With
/// replication, a memtable can take several commits, because each stream becomes due according to this
/// ingester's position among the replicas of that stream.
#[derive(Clone, Debug)]
pub struct FlushPart {
    /// The entries to write.
    pub memtable: Arc<Memtable>,
    /// Hash of the part's streams and LSNs, used in block names. Stable across retries, and distinct from the
    /// other parts of the memtable.
    pub fingerprint: u64,
    /// A number in the block's file name. It increases whenever the commit has kept failing for
    /// `flush_abandon_after`, so that the ingester writes a new file instead of committing an old one that
    /// vacuum may delete as an orphan.
    pub attempt: u32,
    /// The push list that tells other replicas which pushes the part contains. `None` without replication.
    pub pushes: Option<PushList>,
    /// The blocks whose push lists had been read when the part was selected. The commit checks only other blocks
    /// for pushes that another replica has flushed in the meantime.
    pub(crate) known_lists: Arc<PushListCache>,
    /// The flush watermark after this part is committed.
    pub watermark: PartWatermark,
}

/// How committing a [`FlushPart`] affects the flush watermark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartWatermark {
    /// The part completes the oldest sealed memtable and advances the watermark to this LSN.
    Complete(Lsn),
    /// The watermark stays at this LSN, because other streams or an older memtable are still unflushed.
    Partial(Option<Lsn>),
}

/// The tenants' tables, as seen by one ingester.
#[async_trait]
pub trait Table: Send + Sync + 'static {
    /// Returns the tenant's flush watermark. It reflects all commits that completed before the call.
    async fn watermark(&self, tenant: &TenantId) -> Result<TableWatermark>;

    /// Adds to `lists` the uncached push lists of blocks with entries received in or after the Unix second
    /// `since`.
    ///
    /// Returns the watermark of a table version that contains all of these blocks, and all commits that
    /// completed before the call.
    async fn read_push_lists(
        &self,
        tenant: &TenantId,
        lists: &mut PushListCache,
        since: i64,
    ) -> Result<TableWatermark>;

    /// Writes and commits `part`. Returns a table version that contains it.
    ///
    /// # Errors
    /// The commit may have succeeded despite an error. Call [`Table::read_push_lists`] to find out.
    /// `Kind::SnapshotTooOld` means that another replica has just committed some of the pushes.
    async fn commit(&self, tenant: &TenantId, part: &FlushPart) -> Result<i64>;

    /// Returns `true` if the object store responds.
    async fn is_reachable(&self) -> bool {
        true
    }

    /// Returns the latest receive time, in Unix seconds, to which one of the tenant's delete requests applies,
    /// or 0 if it has none. It reflects all requests that were committed before the call.
    async fn delete_fence(&self, _tenant: &TenantId) -> Result<i64> {
        Ok(0)
    }

    /// Returns the Unix second in which the tenant's newest expired delete request was accepted, or 0 if none
    /// has expired.
    ///
    /// A request expires from the tenant's list some time after it is processed. WAL replay therefore cannot
    /// tell whether entries received up to that second have been deleted.
    async fn delete_horizon(&self, _tenant: &TenantId) -> Result<i64> {
        Ok(0)
    }
}
