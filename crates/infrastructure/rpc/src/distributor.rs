//! The distributor service: the entry point of the write path.

use async_trait::async_trait;
use skald_model::{Push, Result, TenantId};

use crate::Rejections;

/// What a distributor has accepted from a tenant since its last report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The tenant.
    pub tenant: TenantId,
    /// The size of the lines and their structured metadata.
    pub bytes: u64,
}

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

    /// Counts what another distributor has accepted toward the tenants' rate limits, if this one enforces any.
    ///
    /// # Errors
    /// Fails if the distributor cannot be reached. A retry could count the bytes twice.
    async fn report_usage(&self, _report: &[Usage]) -> Result<()> {
        Ok(())
    }
}
