//! The per-table status that the compactor reports to operators.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use skald_model::TenantId;
use skald_rpc::compaction::TableStatus;
use skald_storage::table::Snapshot;

/// Updates the version and the size statistics of `status`.
pub(crate) fn update_from_snapshot(status: &mut TableStatus, snapshot: &Snapshot) {
    let blocks = || snapshot.blocks.iter();
    status.version = snapshot.version;
    status.blocks = blocks().count() as u64;
    status.blocks_flushed = blocks().filter(|b| b.origin.level == 0).count() as u64;
    status.bytes = blocks().map(|b| b.size()).sum();
    status.raw_bytes = blocks().map(|b| b.summary.raw_bytes).sum();
    status.rows = blocks().map(|b| b.summary.rows).sum();
    status.oldest_entry = blocks().map(|b| b.summary.min_ts).min();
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
