//! Erases the entries of a deleted tenant from the ingester's disk.
//!
//! A flush omits them, because the tenant's delete list covers them. But WAL files hold the records of all tenants, so
//! the others are flushed early too.

use std::sync::Arc;
use std::time::Duration;

use skald_model::{Error, Result, TenantId};
use skald_runtime::blocking;

use crate::core::Core;
use crate::{flush, quarantine};

/// How long to wait for the WAL to start a new file, and for the pushes in the old one to reach their memtables.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_ATTEMPTS: u32 = 100;

/// See [`Ingester::erase_tenant`](crate::Ingester::erase_tenant).
pub(crate) async fn erase_tenant(
    core: &Arc<Core>,
    tenant: &TenantId,
    deleted_at: i64,
    fence: i64,
) -> Result<()> {
    if let Some(tenant) = core.get_tenant(tenant) {
        tenant.fence.raise(fence);
    }

    let wal_dir = core.config.wal.dir.clone();
    let id = tenant.clone();
    let removed = blocking(move || quarantine::remove_until(&wal_dir, &id, deleted_at)).await;
    let removed = removed.map_err(|e| Error::internal(e.to_string()))?;
    removed.map_err(|e| Error::internal(format!("failed to delete quarantined WAL records: {e}")))?;

    // A file is written for one flush interval, and stamps may be ahead by another.
    let last_shared_second = fence.saturating_add_unsigned(2 * core.config.flush_interval.as_secs());
    if core.oldest_stamp().is_some_and(|oldest| oldest > last_shared_second) {
        return Ok(());
    }

    // Without a WAL, this is the only step. It also waits for a running flush, which may not know of the deletion.
    flush::flush_now(core, core.get_tenant(tenant).into_iter().collect()).await?;
    delete_wal_files(core).await
}

/// Deletes the WAL files that have records now, after flushing the tenants that need them.
async fn delete_wal_files(core: &Arc<Core>) -> Result<()> {
    let Some(wal) = core.wal.get() else { return Ok(()) };
    let last = wal.files().last_with_records();
    wal.rotate();

    for _ in 0..MAX_ATTEMPTS {
        let Some(pinning) = wal.files().tenants_pinning_until(last) else { return Ok(()) };
        for tenant in &pinning {
            core.unusable_tables.check_replayed(tenant)?;
        }

        flush::flush_now(core, pinning.iter().filter_map(|id| core.get_tenant(id)).collect()).await?;
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Err(Error::unavailable("failed to delete the files of the write-ahead log"))
}
