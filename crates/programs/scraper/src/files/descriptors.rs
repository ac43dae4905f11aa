//! The process-wide budget of descriptors that stay open between polls.
//!
//! A file without a [`Permit`] is opened for each access, so an exhausted budget never stops reading.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::process::{Resource, getrlimit};

/// Idle files stay open only while at most this many permits are in use.
const MAX_IDLE_PERMITS: usize = 1_000;

#[derive(Debug)]
pub(super) struct DescriptorBudget {
    limit: usize,
    used: AtomicUsize,
}

/// Permission to keep one file open.
#[derive(Debug)]
pub(super) struct Permit(Arc<DescriptorBudget>);

impl DescriptorBudget {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, used: AtomicUsize::new(0) })
    }

    /// Creates a budget of half the process's descriptor limit.
    pub(super) fn for_process() -> Arc<Self> {
        let limit = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
        Self::new(limit.unwrap_or(usize::MAX) / 2)
    }

    pub(super) fn try_acquire(self: &Arc<Self>) -> Option<Permit> {
        let increment = |used: usize| (used < self.limit).then_some(used + 1);
        self.used.try_update(Ordering::Relaxed, Ordering::Relaxed, increment).ok()?;
        Some(Permit(self.clone()))
    }

    /// Returns `true` if idle files should give up their permits in favor of active ones.
    pub(super) fn is_scarce(&self) -> bool {
        self.used.load(Ordering::Relaxed) > MAX_IDLE_PERMITS.min(self.limit / 2)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.used.fetch_sub(1, Ordering::Relaxed);
    }
}
