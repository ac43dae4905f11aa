//! Pauses retention for a tenant whose retention overrides have disappeared.
//!
//! A file that is being rewritten, or whose generator failed, is often empty or truncated and yet valid. The
//! default period may be shorter than the missing override, and removing entries cannot be undone.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use skald_model::{Limits, TenantId};
use tokio::time::Instant;

use super::LimitOverrides;
use crate::warnings::RETENTION_LIMITS;

/// How long an override must be absent before the default applies.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// The retention overrides seen so far.
#[derive(Default)]
pub(super) struct RetentionGrace(BTreeMap<Override, Status>);

/// One of [`RETENTION_LIMITS`] for one tenant.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Override {
    tenant: TenantId,
    key: &'static str,
}

#[derive(Clone, Copy)]
enum Status {
    Present,
    Missing { grace_ends: Instant },
}

impl RetentionGrace {
    /// Records the current `overrides`. Returns until when retention is paused, by tenant.
    pub(super) fn update(
        &mut self,
        overrides: &BTreeMap<TenantId, LimitOverrides>,
        now: Instant,
    ) -> HashMap<TenantId, Instant> {
        // Every override counts as missing until it is found below.
        self.0.retain(|_, status| match *status {
            Status::Present => {
                *status = Status::Missing { grace_ends: now + GRACE_PERIOD };
                true
            }
            Status::Missing { grace_ends } => grace_ends > now,
        });

        for (tenant, limits) in overrides {
            for key in RETENTION_LIMITS.into_iter().filter(|key| limits.contains_key(*key)) {
                self.0.insert(Override { tenant: tenant.clone(), key }, Status::Present);
            }
        }

        let mut paused = HashMap::new();
        for (Override { tenant, key }, status) in &self.0 {
            let Status::Missing { grace_ends } = *status else { continue };
            tracing::warn!(
                %tenant,
                key,
                "a retention override was removed, so the tenant's retention is paused for an hour"
            );
            let until = paused.entry(tenant.clone()).or_insert(grace_ends);
            *until = grace_ends.max(*until);
        }
        paused
    }
}

/// Limits without retention, which apply for a while.
pub(super) struct Paused {
    limits: Arc<Limits>,
    until: Instant,
}

impl Paused {
    pub(super) fn new(limits: &Limits, until: Instant) -> Self {
        Self { limits: Arc::new(without_retention(limits)), until }
    }

    /// Returns the limits, unless the pause has ended.
    pub(super) fn limits(&self) -> Option<Arc<Limits>> {
        (Instant::now() < self.until).then(|| self.limits.clone())
    }
}

pub(super) fn without_retention(limits: &Limits) -> Limits {
    Limits { retention_period: 0, retention_bytes: 0, retention_stream: Vec::new(), ..limits.clone() }
}
