//! Fault isolation for tenants whose table is unusable, for example because its Delta log is corrupt or was
//! written by another application.
//!
//! Such a tenant's records stay in the WAL, and its pushes are rejected. They could never be flushed, so they
//! would exhaust the memory budget that all tenants share.

use parking_lot::RwLock;
use rustc_hash::FxHashMap;
use skald_model::{Error, Kind, Result, TenantId};

/// The tenants whose table is unusable, with the cause.
#[derive(Debug, Default)]
pub(crate) struct UnusableTables(RwLock<FxHashMap<TenantId, UnusableTable>>);

#[derive(Debug)]
struct UnusableTable {
    reason: Error,
    /// Earliest receive time, in Unix seconds, of the records that replay left in the WAL. `None` if there
    /// are none.
    oldest_unreplayed: Option<i64>,
}

impl UnusableTables {
    /// Fails if the tenant's table is unusable.
    pub(crate) fn check(&self, tenant: &TenantId) -> Result<()> {
        match self.0.read().get(tenant) {
            None => Ok(()),
            Some(UnusableTable { reason, .. }) => Err(rejection(tenant, reason)),
        }
    }

    /// Fails if the tenant has WAL records that have not been replayed into memory.
    pub(crate) fn check_replayed(&self, tenant: &TenantId) -> Result<()> {
        match self.0.read().get(tenant) {
            Some(UnusableTable { reason, oldest_unreplayed: Some(_) }) => Err(rejection(tenant, reason)),
            _ => Ok(()),
        }
    }

    /// Marks the table as unusable because of `reason`, and tracks a record received in the Unix `second`
    /// that replay left in the WAL.
    pub(crate) fn mark_unreplayed(&self, tenant: &TenantId, reason: &Error, second: i64) {
        let mut tables = self.0.write();
        let table = tables
            .entry(tenant.clone())
            .or_insert_with(|| UnusableTable { reason: reason.clone(), oldest_unreplayed: None });

        if table.oldest_unreplayed.is_none_or(|oldest| second < oldest) {
            table.oldest_unreplayed = Some(second);
        }
    }

    /// Marks the table as usable again, after all of the tenant's records were replayed.
    pub(crate) fn mark_replayed(&self, tenant: &TenantId) {
        self.0.write().remove(tenant);
    }

    /// Returns the tenants that have unreplayed WAL records.
    pub(crate) fn unreplayed_tenants(&self) -> Vec<TenantId> {
        let tables = self.0.read();
        tables
            .iter()
            .filter(|(_, table)| table.oldest_unreplayed.is_some())
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Returns the earliest receive time of all unreplayed records, in Unix seconds.
    pub(crate) fn oldest_unreplayed_second(&self) -> Option<i64> {
        self.0.read().values().filter_map(|table| table.oldest_unreplayed).min()
    }

    /// Records the outcome of a flush. Only a permanent error (`Kind::Internal`) makes a table unusable; a
    /// transient store outage does not.
    pub(crate) fn record_flush(&self, tenant: &TenantId, outcome: std::result::Result<(), &Error>) {
        match outcome {
            Err(error) if error.kind == Kind::Internal => {
                let new = UnusableTable { reason: error.clone(), oldest_unreplayed: None };
                self.0.write().entry(tenant.clone()).or_insert(new);
            }
            Err(_) => {}
            // Avoid the write lock in the usual case that all tables are usable.
            Ok(()) if self.0.read().is_empty() => {}
            Ok(()) => {
                let mut tables = self.0.write();
                if tables.get(tenant).is_some_and(|unusable| unusable.oldest_unreplayed.is_none()) {
                    tables.remove(tenant);
                }
            }
        }
    }
}

fn rejection(tenant: &TenantId, reason: &Error) -> Error {
    Error::unavailable(format!("table of tenant {tenant} is unusable: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::tenant;

    #[test]
    fn rejects_only_affected_tenant_on_permanent_error() {
        let tables = UnusableTables::default();
        let id = tenant("t");
        tables.record_flush(&id, Err(&Error::unavailable("store is unreachable")));
        assert!(tables.check(&id).is_ok());
        tables.record_flush(&id, Err(&Error::internal("commit 7 is empty")));
        let error = tables.check(&id).unwrap_err();
        assert!(error.kind == Kind::Unavailable && error.message.contains("commit 7 is empty"), "{error}");
        assert!(tables.check(&tenant("u")).is_ok() && tables.check_replayed(&id).is_ok());
        tables.record_flush(&id, Ok(()));
        assert!(tables.check(&id).is_ok());
    }
}
