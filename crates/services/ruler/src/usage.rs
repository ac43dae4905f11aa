//! Estimates what a tenant has stored, so that a series of uploads does not list all its groups for each of them.
//!
//! An estimate starts from a listing, and then counts each upload [`MARGIN`] times, as a new group. Only a listing can refuse a
//! group. Listings thus become more frequent as the tenant nears a limit, and each takes at most a sixteenth of the remaining room
//! on trust.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use skald_model::TenantId;
use tokio::time::Instant;

/// Allows for the uploads that other rulers take meanwhile.
const MARGIN: usize = 16;
/// How long after its listing an estimate is used.
const MAX_AGE: Duration = Duration::from_secs(10);

/// What the rule groups of a tenant count against its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) groups: usize,
    pub(crate) bytes: usize,
}

/// The estimates of the tenants that have recently uploaded a group.
#[derive(Default)]
pub(crate) struct UsageEstimates(Mutex<HashMap<TenantId, Estimate>>);

struct Estimate {
    usage: Usage,
    listed_at: Instant,
}

impl UsageEstimates {
    /// Counts the upload of a group of `bytes`. Returns the new estimate, or `None` without a recent listing.
    pub(crate) fn add(&self, tenant: &TenantId, bytes: usize) -> Option<Usage> {
        let mut estimates = self.0.lock();
        let estimate = estimates.get_mut(tenant).filter(|estimate| estimate.is_recent())?;
        estimate.usage.groups += MARGIN;
        estimate.usage.bytes = estimate.usage.bytes.saturating_add(MARGIN * bytes);
        Some(estimate.usage)
    }

    /// Starts the tenant's estimate anew, with the `usage` that a listing has shown.
    pub(crate) fn reset(&self, tenant: &TenantId, usage: Usage) {
        let mut estimates = self.0.lock();
        estimates.retain(|_, estimate| estimate.is_recent());
        estimates.insert(tenant.clone(), Estimate { usage, listed_at: Instant::now() });
    }
}

impl Estimate {
    fn is_recent(&self) -> bool {
        self.listed_at.elapsed() < MAX_AGE
    }
}
