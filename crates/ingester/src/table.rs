//! The interface to the tables that an ingester writes to.

use std::sync::Arc;

use async_trait::async_trait;
use skald_model::{Result, TenantId};
use skald_removal::CompiledDelete;
use skald_storage::block::PushList;

use crate::push_lists::PushLists;
use crate::segment::Segment;
use crate::wal::Lsn;

/// Which records of an ingester's log a table has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableCoverage {
    /// The newest version of the table; −1 while there is no table.
    pub version: i64,
    /// The table has all of the tenant's records up to this one.
    pub covered: Option<Lsn>,
}

/// A part of a sealed segment on its way to the table: all of it where one ingester keeps each entry.
#[derive(Clone, Debug)]
pub struct FlushPart {
    /// The entries of the part.
    pub segment: Arc<Segment>,
    /// A number made of the part's streams and records: equal for equal parts, different for others of one segment.
    pub name: u64,
    /// The number of file names that were given up before, because the part could not be committed for too long.
    pub attempt: u32,
    /// The pushes that the block lists for other replicas. `None` if there are none.
    pub pushes: Option<PushList>,
    /// The records that the table covers once it has this part.
    pub coverage: PartCoverage,
}

/// The records of the log that a table covers once it has a part of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartCoverage {
    /// All records up to this one, those of the part included.
    Complete(Lsn),
    /// All records up to this one, as before. Other streams of the segment are not in the table yet.
    Partial(Option<Lsn>),
}

/// The tables that segments are flushed to.
#[async_trait]
pub trait Table: Send + Sync + 'static {
    /// Returns the coverage of the tenant's table, at least as new as when this was called.
    async fn coverage(&self, tenant: &TenantId) -> Result<TableCoverage>;

    /// Adds to `lists` the lists that it lacks, of blocks with entries received in second `since` or later. Returns the
    /// coverage of a version that has all of these blocks, at least as new as when this was called.
    async fn read_lists(&self, tenant: &TenantId, lists: &mut PushLists, since: i64)
    -> Result<TableCoverage>;

    /// Writes a part of a segment and commits it. Returns a version that has it.
    ///
    /// After an error the commit may have taken place all the same. [`Table::read_lists`] tells.
    async fn commit(&self, tenant: &TenantId, part: &FlushPart) -> Result<i64>;

    /// Returns the delete requests that queries of the tenant apply.
    async fn delete_requests(&self, _tenant: &TenantId) -> Result<Arc<[Arc<CompiledDelete>]>> {
        Ok(Arc::default())
    }

    /// Returns true if the store of the tables answers.
    async fn is_reachable(&self) -> bool {
        true
    }

    /// Returns the second of the newest delete request of the tenant that is no longer remembered; 0 when none was
    /// forgotten. Entries received until then may have been deleted without anybody knowing.
    async fn forgotten(&self, _tenant: &TenantId) -> Result<i64> {
        Ok(0)
    }
}
