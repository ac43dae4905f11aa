//! Filter pushdown: prunes rows by their field columns before their lines are read.

use std::sync::Arc;

use skald_logql::FieldFilter;
use skald_model::{Error, Labels, QueryBounds, Result, TenantId};
use skald_runtime::pool::Cancellation;
use skald_storage::block::{ScanBuffers, ScanPlan};

use crate::Querier;
use crate::blocks::{Block, Pages};

/// A scan plan after the query's leading filters were evaluated on field columns.
pub(crate) struct PrunedPlan {
    pub(crate) plan: ScanPlan,
    /// Whether every remaining row matches those filters.
    pub(crate) all_rows_match: bool,
    /// Size of the fetched field columns.
    pub(crate) compressed_bytes: u64,
    /// Time spent waiting for a worker thread.
    pub(crate) queue_seconds: f64,
}

/// Fetches the field columns that `filter` needs and prunes the rows of `plan` that it rejects.
pub(crate) async fn prune_rows(
    querier: &Querier,
    tenant: &TenantId,
    block: &Arc<Block>,
    mut plan: ScanPlan,
    filter: FieldFilter,
) -> Result<PrunedPlan> {
    let pages = querier.blocks.fetch(block, &plan.field_ranges(&block.meta, filter.projection())).await?;
    let (compressed_bytes, block, bounds) = (pages.bytes_read, block.clone(), querier.memory.bounds());
    let step = move |cancelled: &Cancellation| {
        let all_rows_match = prune_by_field_columns(&mut plan, &filter, &block, &pages, bounds, cancelled)?;
        Ok((plan, all_rows_match))
    };
    let ((plan, all_rows_match), queue_seconds) = querier.pool.run_for(tenant, step).await?;
    Ok(PrunedPlan { plan, all_rows_match, compressed_bytes, queue_seconds })
}

/// Prunes rows by evaluating `filter` on field columns, without decompressing lines.
///
/// Returns `true` if every remaining row matches, and `false` if the caller must filter again.
fn prune_by_field_columns(
    plan: &mut ScanPlan,
    filter: &FieldFilter,
    block: &Block,
    pages: &Pages,
    bounds: QueryBounds,
    cancelled: &Cancellation,
) -> Result<bool> {
    let (mut task, mut buffers) = (filter.task(), ScanBuffers::new());
    task.set_bounds(bounds, cancelled);
    let mut labels: Option<(u32, Labels)> = None;
    let mut error: Option<Error> = None;
    let metadata = filter.required_metadata();
    let result = plan.prune_by_fields(
        &block.meta,
        filter.projection(),
        &metadata,
        &pages.fetched,
        &mut buffers,
        &mut |stream, metadata, fields| {
            if labels.as_ref().is_none_or(|(ordinal, _)| *ordinal != stream) {
                labels = Some((stream, block.meta.streams().get(stream)?.labels));
            }
            let Some((_, labels)) = labels.as_ref().filter(|_| error.is_none()) else { return Ok(None) };
            Ok(task.evaluate(labels, metadata, fields).unwrap_or_else(|e| {
                error = Some(e);
                None
            }))
        },
    );
    error.map_or(Ok(()), Err)?;
    result.map_err(|e| block.read_error(&e))
}
