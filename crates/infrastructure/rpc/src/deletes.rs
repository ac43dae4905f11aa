//! The service that creates, lists and cancels delete requests.
//!
//! Delete requests are stored in the object store and every process serves them locally, so there is no gRPC
//! transport.

use async_trait::async_trait;
use skald_model::{Result, TenantId, Timestamp};

/// A delete request as submitted by a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewDeleteRequest {
    /// The tenant whose entries are deleted.
    pub tenant: TenantId,
    /// A log query that selects the entries.
    pub query: String,
    /// Start of the range, in nanoseconds, inclusive.
    pub start: Timestamp,
    /// End of the range, in nanoseconds, inclusive. `None` means the present, allowing for clocks that run ahead.
    pub end: Option<Timestamp>,
}

/// The progress of a delete request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteProgress {
    /// No block has been rewritten for it yet.
    Received,
    /// The percentage of blocks processed, below 100.
    Percent(u8),
    /// The entries have been removed from all blocks.
    Processed,
}

/// A delete request and its progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteStatus {
    /// The request ID.
    pub id: String,
    /// Start of the range, in nanoseconds, inclusive.
    pub start: Timestamp,
    /// End of the range, in nanoseconds, inclusive.
    pub end: Timestamp,
    /// The log query that selects the entries, as the client wrote it.
    pub query: String,
    /// How far the request has been applied.
    pub progress: DeleteProgress,
    /// When the request was accepted, in nanoseconds.
    pub created: Timestamp,
    /// Whether the archive, the second store that receives expired entries, may hold matching entries. Delete
    /// requests do not apply to the archive.
    pub is_in_archive: bool,
}

/// Manages the delete requests of all tenants.
#[async_trait]
pub trait DeleteRequests: Send + Sync + 'static {
    /// Stores a request and returns its ID. Queries that start afterwards omit the matching entries.
    ///
    /// # Errors
    /// `Kind::InvalidArgument` if the query cannot select entries, `Kind::LimitExceeded` if too many requests
    /// are pending.
    async fn add(&self, request: NewDeleteRequest) -> Result<String>;

    /// Returns the requests of a tenant, oldest first.
    async fn list(&self, tenant: &TenantId) -> Result<Vec<DeleteStatus>>;

    /// Cancels a request. A partially applied request is cancelled only with `force`.
    ///
    /// # Errors
    /// `Kind::NotFound` if the ID is unknown, `Kind::InvalidArgument` if the request was applied.
    async fn cancel(&self, tenant: &TenantId, id: &str, force: bool) -> Result<()>;

    /// Returns the tenant's delete generation, which increases whenever its list of requests changes.
    async fn generation(&self, tenant: &TenantId) -> Result<u64>;

    /// Returns when the tenant's latest request was accepted, in nanoseconds.
    async fn latest_created_at(&self, tenant: &TenantId) -> Result<Option<Timestamp>> {
        Ok(self.list(tenant).await?.iter().map(|request| request.created).max())
    }
}
