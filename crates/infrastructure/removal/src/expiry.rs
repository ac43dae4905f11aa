//! Finds expired streams in a block, from the per-stream statistics in its footer.

use skald_model::{Error, Result, TenantId};
use skald_storage::block;
use skald_storage::table::{BlockEntry, Catalog};

use crate::rules::RemovalRules;

/// Returns whether at least one stream in a block has expired entirely.
///
/// # Errors
/// Fails if the block's footer cannot be read.
pub async fn has_expired_stream(
    catalog: &Catalog,
    tenant: &TenantId,
    entry: &BlockEntry,
    rules: &RemovalRules,
) -> Result<bool> {
    let unreadable = |error| read_error(entry, &error);
    let meta = catalog.open_block(tenant, entry).await?.map_err(unreadable)?;

    let mut expired = false;
    for ordinal in 0..meta.streams().len() as u32 {
        let stream = meta.streams().get(ordinal).map_err(unreadable)?;
        expired |= stream.max_ts < rules.cutoff_for(stream.labels.as_ref());
    }
    Ok(expired)
}

pub(crate) fn read_error(entry: &BlockEntry, error: &block::Error) -> Error {
    Error::internal(format!("failed to read block {}: {error}", entry.path))
}
