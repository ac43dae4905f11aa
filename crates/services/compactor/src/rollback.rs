//! Rolls a table back to an earlier version by undoing rewrites.

use std::time::Duration;

use skald_model::{Error, Result, TenantId};
use skald_storage::table::{Catalog, NewBlock, RewriteCommit};

use crate::config::whole_seconds;
use crate::vacuum::load_state;

/// The outcome of a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RollbackOutcome {
    /// The new version of the table.
    pub version: i64,
    /// The number of blocks added back to the table.
    pub added: usize,
    /// The number of blocks removed from the table.
    pub removed: usize,
}

/// Undoes every rewrite (compaction, retention, deletion or rollback) committed after `version`. Entries
/// flushed since then are kept. The rollback is itself a rewrite, so it can be undone too.
///
/// `now` is in Unix seconds, and `delay` is `retention_delete_delay`. Vacuum deletes unreferenced
/// files after that delay. A rollback fails if it needs a file that is in the last eighth of its delay,
/// because vacuum might delete that file before the rollback commits.
///
/// # Errors
/// Fails if the Delta log or the files of `version` are no longer available, or if another rewrite commits
/// first. The table is unchanged in that case.
pub async fn roll_back(
    catalog: &Catalog,
    tenant: &TenantId,
    version: i64,
    now: i64,
    delay: Duration,
) -> Result<RollbackOutcome> {
    let base = catalog.snapshot(tenant).await?;
    if version < 0 || version > base.version {
        return Err(Error::invalid(format!(
            "invalid version for the table of tenant {tenant}: expected 0 to {}, got {version}",
            base.version
        )));
    }
    let target = catalog.without_rewrites_since(tenant, version).await?.ok_or_else(|| {
        Error::invalid(format!(
            "the Delta log of tenant {tenant} no longer contains version {version}: it is older than \
             table.log_retention, or precedes a restore or a deletion of the tenant"
        ))
    })?;

    let missing = target.blocks.iter().filter(|block| base.block(&block.path).is_none());
    let adds: Vec<_> = missing.map(|block| NewBlock::from(&**block)).collect();
    let surplus = base.blocks.iter().filter(|block| target.block(&block.path).is_none());
    let removes: Vec<_> = surplus.map(|block| block.path.clone()).collect();
    if adds.is_empty() && removes.is_empty() {
        return Ok(RollbackOutcome { version: base.version, added: 0, removed: 0 });
    }

    let files = catalog.data_files(tenant).await?;
    let vacuum_state = load_state(catalog, tenant).await?;
    let delay_seconds = whole_seconds(delay);
    let safe_seconds = delay_seconds - delay_seconds / 8;
    for NewBlock { path, .. } in &adds {
        if files.binary_search_by(|file| file.path.cmp(path)).is_err() {
            return Err(vacuumed_error(tenant, version, path, "has removed"));
        }
        if vacuum_state.marked_at(path).is_some_and(|marked_at| marked_at + safe_seconds <= now) {
            return Err(vacuumed_error(tenant, version, path, "is about to remove"));
        }
    }

    let added = adds.len();
    let removed = removes.len();
    let commit = RewriteCommit { base, removes, adds, data_change: true, extra_txn: None };
    let committed = catalog.commit_restore(tenant, &commit).await?;
    Ok(RollbackOutcome { version: committed.table.version, added, removed })
}

fn vacuumed_error(tenant: &TenantId, version: i64, path: &str, action: &str) -> Error {
    Error::invalid(format!(
        "version {version} of the table of tenant {tenant} needs {path}, which vacuum {action} \
         (compactor.retention_delete_delay)"
    ))
}
