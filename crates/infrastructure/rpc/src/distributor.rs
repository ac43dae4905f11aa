//! The distributor service: the entry point of the write path.

use async_trait::async_trait;
use skald_model::{Push, Result, TenantId};

use crate::Rejections;

/// Validates pushes and replicates them to the ingesters.
#[async_trait]
pub trait Distributor: Send + Sync + 'static {
    /// Stores a push, except for the entries in the returned [`Rejections`]. The others are in the WAL of a
    /// quorum of ingesters or, if no quorum is available, committed to the tenant's table.
    ///
    /// # Errors
    /// An error concerns the entire push, of which any part may have been stored. `Kind::Unavailable`,
    /// `Kind::LimitExceeded` and `Kind::Internal` are safe to retry, because duplicate entries are
    /// deduplicated.
    async fn push(&self, tenant: &TenantId, push: Push) -> Result<Rejections>;
}
