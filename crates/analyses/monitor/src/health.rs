//! Whether the monitor keeps up, for `skald status`.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skald_model::{Error, TenantId};
use tokio::time::Instant;

/// The state of a [`Monitor`](crate::Monitor), as of its last poll.
#[derive(Clone, Debug, Default)]
pub struct Health(Arc<Mutex<(Duration, Option<Failure>)>>);

/// Something that the monitor has tried in vain, and will try again.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The tenant, unless it concerns all.
    pub tenant: Option<TenantId>,
    /// What it has tried, such as `find runs`.
    pub action: &'static str,
    /// The latest error.
    pub error: Error,
    /// For how long it has failed.
    pub since: Duration,
}

/// The failure of one piece of work, until that succeeds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trouble(Option<Box<Lasting>>);

#[derive(Clone, Debug)]
struct Lasting {
    action: &'static str,
    error: Error,
    started: Instant,
}

impl Health {
    /// Returns how long it is overdue with its oldest work.
    pub fn lag(&self) -> Duration {
        self.0.lock().0
    }

    /// Returns the oldest failure that still lasts.
    pub fn failure(&self) -> Option<Failure> {
        self.0.lock().1.clone()
    }

    pub(crate) fn set(&self, lag: Duration, failure: Option<Failure>) {
        *self.0.lock() = (lag, failure);
    }
}

impl Trouble {
    pub(crate) fn fail(&mut self, action: &'static str, error: Error) {
        let started = self.0.as_ref().map_or_else(Instant::now, |lasting| lasting.started);
        self.0 = Some(Box::new(Lasting { action, error, started }));
    }

    pub(crate) fn clear(&mut self) {
        self.0 = None;
    }

    pub(crate) fn to_failure(&self, tenant: Option<&TenantId>) -> Option<Failure> {
        let Lasting { action, error, started } = self.0.as_deref()?;
        Some(Failure { tenant: tenant.cloned(), action, error: error.clone(), since: started.elapsed() })
    }
}
