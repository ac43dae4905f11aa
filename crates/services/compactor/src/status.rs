//! The per-table status that the compactor reports to operators.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use skald_model::TenantId;
use skald_rpc::compaction::TableStatus;
use skald_storage::table::DaySummary;

/// Updates the size statistics of `status`.
pub(crate) fn update_totals(status: &mut TableStatus, days: &BTreeMap<i32, DaySummary>) {
    status.blocks = days.values().map(|day| day.blocks).sum();
    status.blocks_flushed = days.values().map(|day| day.flushed_blocks).sum();
    status.bytes = days.values().map(|day| day.bytes).sum();
    status.raw_bytes = days.values().map(|day| day.raw_bytes).sum();
    status.rows = days.values().map(|day| day.rows).sum();
    status.oldest_entry = days.values().map(|day| day.min_ts).min();
}

/// The status of each owned table.
#[derive(Debug, Default)]
pub(crate) struct StatusRegistry(Mutex<BTreeMap<TenantId, TableStatus>>);

impl StatusRegistry {
    pub(crate) fn all(&self) -> Vec<TableStatus> {
        self.0.lock().values().cloned().collect()
    }

    pub(crate) fn get(&self, tenant: &TenantId) -> TableStatus {
        self.0.lock().get(tenant).cloned().unwrap_or_default()
    }

    /// Updates the status of a tenant's table, creating it if necessary.
    pub(crate) fn update(&self, tenant: &TenantId, update: impl FnOnce(&mut TableStatus)) {
        let mut tables = self.0.lock();
        let status = tables
            .entry(tenant.clone())
            .or_insert_with(|| TableStatus { tenant: tenant.to_string(), ..TableStatus::default() });
        update(status);
    }

    /// Evicts the tenants for which `keep` returns `false`.
    pub(crate) fn retain(&self, keep: impl Fn(&TenantId) -> bool) {
        self.0.lock().retain(|tenant, _| keep(tenant));
    }
}
