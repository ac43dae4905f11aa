//! Distributor metrics, named as in Loki.
//!
//! Clients can create tenants at will, so per-tenant counters are evicted to bound cardinality: when a tenant
//! has been idle for at least an hour, or when there are too many tenants. The counters restart at 0 if the
//! tenant pushes again.

use std::time::Duration;

use parking_lot::Mutex;
use prometheus::core::Collector as _;
use prometheus::{IntCounter, IntCounterVec, Registry};
use rustc_hash::FxHashSet;
use skald_ingestion_rules::{Applied, RuleSet};
use skald_model::time::TimestampExt;
use skald_model::{Push, TenantId, Timestamp};
use skald_rpc::DiscardReason;

use crate::rejections::RejectionsBuilder;
use crate::validate::entry_bytes;

/// Minimum idle time before a tenant's counters expire.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Maximum number of tenants with counters.
const MAX_TENANTS: usize = 10_000;

/// `reason` label values that apply to a whole push, in addition to [`DiscardReason`].
const RATE_LIMITED: &str = "rate_limited";
const BLOCKED: &str = "blocked_ingestion";

const RULE_LABELS: [&str; 3] = ["tenant", "rule", "action"];

pub(crate) struct Metrics {
    tenants: Mutex<TenantTracker>,
    counters: TenantCounters,
    pub(crate) replication: ReplicationMetrics,
}

skald_runtime::metrics! {
    /// The counters by tenant. An ingester in the same process shares the `loki_discarded_*` metrics.
    struct TenantCounters {
        /// Bytes of lines and structured metadata received, per tenant.
        bytes_received: IntCounterVec = "loki_distributor_bytes_received_total",
            labels: ["tenant", "retention_hours", "is_internal_stream", "policy", "format"];
        /// Lines received, per tenant.
        lines_received: IntCounterVec = "loki_distributor_lines_received_total",
            labels: ["tenant", "is_internal_stream", "policy"];
        /// Entries discarded, by reason.
        discarded_samples: IntCounterVec = "loki_discarded_samples_total", labels: ["reason", "tenant"],
            component: "distributor";
        /// Bytes of discarded entries, by reason.
        discarded_bytes: IntCounterVec = "loki_discarded_bytes_total", labels: ["reason", "tenant"],
            component: "distributor";
        /// Entries modified to fit the limits, by reason.
        mutated_samples: IntCounterVec = "loki_mutated_samples_total", labels: ["reason", "tenant"];
        /// Bytes removed from modified entries, by reason.
        mutated_bytes: IntCounterVec = "loki_mutated_bytes_total", labels: ["reason", "tenant"];
        /// Entries that an ingestion rule has masked or discarded.
        rule_entries: IntCounterVec = "skald_ingestion_rule_entries_total", labels: RULE_LABELS;
        /// Bytes of the text that an ingestion rule has masked, or of the lines that it has discarded.
        rule_bytes: IntCounterVec = "skald_ingestion_rule_bytes_total", labels: RULE_LABELS;
    }

    /// Metrics for replication to ingesters.
    #[derive(Clone)]
    pub(crate) struct ReplicationMetrics {
        /// Pushes that failed to replicate to enough ingesters.
        pub(crate) append_failures: IntCounter = "loki_distributor_ingester_append_failures_total";
        /// Hedged or retried requests to ingesters, sent because a replica was slow or failed.
        pub(crate) hedged_pushes: IntCounter = "skald_distributor_hedged_pushes_total";
        /// Write-through requests to ingesters, sent because no write quorum was available.
        pub(crate) write_through_pushes: IntCounter = "skald_distributor_write_through_total";
    }
}

/// Approximate LRU set of the tenants that have counters. When the young generation is full or an hour old,
/// it replaces the old generation, whose remaining tenants are evicted.
#[derive(Default)]
struct TenantTracker {
    young: FxHashSet<TenantId>,
    old: FxHashSet<TenantId>,
    rotated_at: Timestamp,
}

impl TenantTracker {
    /// Marks `tenant` as recently used. Returns the evicted tenants.
    fn touch(&mut self, tenant: &TenantId, now: Timestamp) -> Vec<TenantId> {
        let mut evicted = Vec::new();
        if self.young.len() >= MAX_TENANTS / 2 || now.since(self.rotated_at) > IDLE_TIMEOUT {
            self.rotated_at = now;
            let young = std::mem::take(&mut self.young);
            evicted = std::mem::replace(&mut self.old, young).into_iter().collect();
            evicted.retain(|tenant| !self.old.contains(tenant));
        }

        if !self.young.contains(tenant) {
            self.young.insert(tenant.clone());
        }
        evicted
    }
}

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let counters = TenantCounters::new(registry)?;
        Ok(Self { tenants: Mutex::default(), counters, replication: ReplicationMetrics::new(registry)? })
    }

    /// Marks `tenant` as active and removes the counters of evicted tenants. Call this before recording
    /// anything for the tenant.
    pub(crate) fn touch_tenant(&self, tenant: &TenantId, now: Timestamp) {
        let evicted = self.tenants.lock().touch(tenant, now);
        for tenant in &evicted {
            self.remove_counters(tenant.as_str());
        }
        if !evicted.is_empty() {
            self.remove_rule_counters(&evicted.iter().map(TenantId::as_str).collect());
        }
    }

    /// Finds the counters by their labels, because the rules that they belong to may be gone.
    fn remove_rule_counters(&self, tenants: &FxHashSet<&str>) {
        for metric in self.counters.rule_entries.collect().iter().flat_map(|family| family.get_metric()) {
            let value =
                |name| metric.get_label().iter().find(|pair| pair.name() == name).map(|pair| pair.value());
            let labels = RULE_LABELS.map(|name| value(name).unwrap_or_default());
            if tenants.contains(labels[0]) {
                let _ = self.counters.rule_entries.remove_label_values(&labels);
                let _ = self.counters.rule_bytes.remove_label_values(&labels);
            }
        }
    }

    fn remove_counters(&self, tenant: &str) {
        // Removal fails for counters that were never created, which is harmless.
        let _ = self.counters.bytes_received.remove_label_values(&[tenant, "", "false", "", "loki"]);
        let _ = self.counters.lines_received.remove_label_values(&[tenant, "false", ""]);
        for counters in [&self.counters.mutated_samples, &self.counters.mutated_bytes] {
            let _ = counters.remove_label_values(&[DiscardReason::LineTooLong.as_str(), tenant]);
        }

        let reasons = DiscardReason::ALL.iter().map(|reason| reason.as_str());
        for reason in reasons.chain([RATE_LIMITED, BLOCKED]) {
            for counters in [&self.counters.discarded_samples, &self.counters.discarded_bytes] {
                let _ = counters.remove_label_values(&[reason, tenant]);
            }
        }
    }

    pub(crate) fn record_received(&self, tenant: &TenantId, lines: u64, bytes: u64) {
        let tenant = tenant.as_str();
        // Loki's labels other than `tenant` have constant values.
        self.counters.bytes_received.with_label_values(&[tenant, "", "false", "", "loki"]).inc_by(bytes);
        self.counters.lines_received.with_label_values(&[tenant, "false", ""]).inc_by(lines);
    }

    /// Also creates the counters of the rules that have matched nothing, so that they show as 0.
    pub(crate) fn record_rules(&self, tenant: &TenantId, rules: &RuleSet, applied: &Applied) {
        for (rule, count) in rules.rules().iter().zip(&applied.counts) {
            let labels = [tenant.as_str(), &rule.name, rule.action.as_str()];
            self.counters.rule_entries.with_label_values(&labels).inc_by(count.entries);
            self.counters.rule_bytes.with_label_values(&labels).inc_by(count.bytes);
        }
    }

    pub(crate) fn record_rate_limited(&self, tenant: &TenantId, lines: u64, bytes: u64) {
        self.record_discarded(RATE_LIMITED, tenant, lines, bytes);
    }

    /// Records a push that was rejected because ingestion is blocked for the tenant.
    pub(crate) fn record_blocked(&self, tenant: &TenantId, push: &Push) {
        let refs = &push.entries.refs;
        let bytes = refs.iter().map(entry_bytes).sum();
        self.record_discarded(BLOCKED, tenant, refs.len() as u64, bytes);
    }

    /// Records the number of truncated lines and the total bytes removed from them.
    pub(crate) fn record_truncated(&self, tenant: &TenantId, lines: u64, bytes: u64) {
        if lines > 0 {
            let labels = [DiscardReason::LineTooLong.as_str(), tenant.as_str()];
            self.counters.mutated_samples.with_label_values(&labels).inc_by(lines);
            self.counters.mutated_bytes.with_label_values(&labels).inc_by(bytes);
        }
    }

    pub(crate) fn record_rejections(&self, tenant: &TenantId, rejections: &RejectionsBuilder) {
        for count in &rejections.counts {
            self.record_discarded(count.reason.as_str(), tenant, count.entries, count.bytes);
        }
    }

    fn record_discarded(&self, reason: &str, tenant: &TenantId, lines: u64, bytes: u64) {
        self.counters.discarded_samples.with_label_values(&[reason, tenant.as_str()]).inc_by(lines);
        self.counters.discarded_bytes.with_label_values(&[reason, tenant.as_str()]).inc_by(bytes);
    }
}

#[cfg(test)]
mod tests {
    use skald_model::time::nanos;

    use super::*;

    fn series_count(registry: &Registry) -> usize {
        registry.gather().iter().map(|family| family.get_metric().len()).sum()
    }

    #[test]
    fn evicts_counters_of_idle_tenants() {
        let registry = Registry::new();
        let metrics = Metrics::new(&registry).unwrap();
        let baseline = series_count(&registry);
        let push = |name: &str, now| {
            let tenant = TenantId::new(name).unwrap();
            metrics.touch_tenant(&tenant, now);
            metrics.record_received(&tenant, 1, 1);
            metrics.record_discarded(DiscardReason::TooFarInFuture.as_str(), &tenant, 1, 1);
            metrics.record_rate_limited(&tenant, 1, 1);
            metrics.record_truncated(&tenant, 1, 1);
        };
        push("a", 1);
        let per_tenant = series_count(&registry) - baseline;
        push("b", 1);
        for hour in 1..4 {
            push("a", hour * (nanos(IDLE_TIMEOUT) + 2));
        }
        assert_eq!(series_count(&registry), baseline + per_tenant, "idle tenant b should be evicted");
    }

    #[test]
    fn bounds_tracked_tenants() {
        let mut tenants = TenantTracker::default();
        let mut evicted = 0;
        for i in 0..2 * MAX_TENANTS {
            evicted += tenants.touch(&TenantId::new(&format!("t{i}")).unwrap(), 1).len();
            assert!(tenants.young.len() + tenants.old.len() <= MAX_TENANTS);
        }
        assert_eq!(evicted + tenants.young.len() + tenants.old.len(), 2 * MAX_TENANTS);
    }
}
