//! The service that accepts, lists and cancels delete requests.
//!
//! Delete requests lie in the object store, so every process serves them by itself; nothing of this crosses the wire.

use async_trait::async_trait;
use skald_model::{Result, TenantId, Timestamp};

/// A delete request as a client makes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewDelete {
    /// The tenant whose entries are deleted.
    pub tenant: TenantId,
    /// A log query that selects the entries.
    pub query: String,
    /// The first nanosecond.
    pub start: Timestamp,
    /// The last nanosecond, inclusive.
    pub end: Timestamp,
}

/// The progress of a delete request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteProgress {
    /// No block has been rewritten for it yet.
    Received,
    /// So many percent of the blocks are done, below 100.
    Percent(u8),
    /// The entries are gone from all blocks.
    Processed,
}

/// A delete request and its progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteStatus {
    /// Name of the request.
    pub id: String,
    /// The first nanosecond.
    pub start: Timestamp,
    /// The last nanosecond, inclusive.
    pub end: Timestamp,
    /// The log query that selects the entries, as the client wrote it.
    pub query: String,
    /// The progress.
    pub progress: DeleteProgress,
    /// Time at which the request was accepted.
    pub created: Timestamp,
    /// True if the archive may hold matching entries. Delete requests do not apply to it.
    pub is_in_archive: bool,
}

/// Keeps the delete requests of tenants.
#[async_trait]
pub trait DeleteRequests: Send + Sync + 'static {
    /// Accepts a request and returns its name. Queries that begin later do not show its entries any more.
    /// `Kind::InvalidArgument` for a query that cannot select entries, `Kind::LimitExceeded` when too many requests are
    /// open.
    async fn add(&self, request: NewDelete) -> Result<String>;

    /// Returns the requests of a tenant, oldest first.
    async fn list(&self, tenant: &TenantId) -> Result<Vec<DeleteStatus>>;

    /// Cancels a request. `Kind::NotFound` if there is none of this name, `Kind::InvalidArgument` if it has been carried
    /// out. One that has been carried out in part is cancelled only with `force`.
    async fn cancel(&self, tenant: &TenantId, id: &str, force: bool) -> Result<()>;

    /// Returns the generation of the tenant's requests: a number that grows with each change of their list.
    async fn generation(&self, tenant: &TenantId) -> Result<u64>;

    /// Returns the time at which the tenant's newest request was accepted, in nanoseconds.
    async fn newest(&self, tenant: &TenantId) -> Result<Option<Timestamp>> {
        Ok(self.list(tenant).await?.iter().map(|request| request.created).max())
    }
}
