//! Tells whether this process reaches the object store. It watches the requests that are made anyway, and sends one of
//! its own only if those get no timely response.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skald_storage::store::instrumented::StoreMetrics;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::identity::StoredIdentity;

/// The store is probed once it has answered no request for this long.
const PROBE_AFTER: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The probe reads the cluster's identity, which is also verified at this interval.
const VERIFY_INTERVAL: Duration = Duration::from_secs(300);

pub(super) struct StoreMonitor {
    identity: StoredIdentity,
    requests: StoreMetrics,
    is_reachable: AtomicBool,
    probe_requested: Notify,
}

impl StoreMonitor {
    pub(super) fn new(identity: StoredIdentity, requests: StoreMetrics) -> Self {
        Self { identity, requests, is_reachable: AtomicBool::new(true), probe_requested: Notify::new() }
    }

    pub(super) fn is_reachable(&self) -> bool {
        self.is_reachable.load(Ordering::Relaxed)
    }

    /// Probes the store now. An idle process would otherwise be late to learn that it shares a peer's fault.
    pub(super) fn request_probe(&self) {
        self.probe_requested.notify_one();
    }

    /// Watches the store until the future is dropped.
    pub(super) async fn run(&self) {
        let mut last_probe = Instant::now();
        let mut checks = skald_cluster::prober::checks();
        loop {
            let is_requested = tokio::select! {
                () = self.probe_requested.notified() => true,
                _ = checks.tick() => false,
            };
            if is_requested
                || self.requests.unanswered_for() >= PROBE_AFTER
                || last_probe.elapsed() >= VERIFY_INTERVAL
            {
                last_probe = Instant::now();
                // The outcome counts like that of any other request.
                let _ = timeout(PROBE_TIMEOUT, self.identity.verify()).await;
                let is_reachable = self.requests.unanswered_for() < PROBE_AFTER;
                self.is_reachable.store(is_reachable, Ordering::Relaxed);
            } else {
                self.is_reachable.store(true, Ordering::Relaxed);
            }
        }
    }
}
