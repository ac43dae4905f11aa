//! The distributor service: the entry point of the write path.

use async_trait::async_trait;
use skald_model::{Push, Result, TenantId};

/// Validates pushes and replicates them to the ingesters.
#[async_trait]
pub trait Distributor: Send + Sync + 'static {
    /// Stores a push. `Ok` means that it is in the WAL of a quorum of ingesters or, if no quorum is
    /// available, committed to the tenant's table.
    ///
    /// # Errors
    /// If some entries are rejected, the rest are still stored and the error describes the rejection, like
    /// Loki's 400 and 429 responses. `Kind::Unavailable`, `Kind::LimitExceeded` and `Kind::Internal` are safe
    /// to retry, because duplicate entries are deduplicated.
    async fn push(&self, tenant: &TenantId, push: Push) -> Result<()>;
}
