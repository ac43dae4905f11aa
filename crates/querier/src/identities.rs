//! Collects entry identities from blocks, for deduplication.

use std::collections::HashSet;
use std::ops::ControlFlow;

use futures::stream::TryStreamExt;
use skald_model::{EntryHash, MetadataProjection, Result, Selector, StreamId};
use skald_rpc::querier::BlockRef;
use skald_rpc::tasks::{IdentitiesTask, MAX_IDENTITIES, check_identity_limit};
use skald_runtime::pool::Cancellation;
use skald_storage::block::{PreparedPredicate, ScanBuffers, ScanRequest, plan_scan, scan_pages};

use crate::Querier;
use crate::metric::PART_BYTES;
use crate::removals::RemainingStreams;

/// Returns the distinct identities of the task's entries, in no particular order.
pub(crate) async fn run(
    querier: &Querier,
    task: IdentitiesTask,
    blocks: &[BlockRef],
) -> Result<Vec<(StreamId, EntryHash)>> {
    let IdentitiesTask { tenant, range, streams, removals } = task;
    let rules = querier.rules.compile(&querier.pool, &tenant, removals.as_ref()).await?;
    let requested: HashSet<StreamId> = streams.into_iter().collect();
    let match_all = PreparedPredicate::all();
    let mut identities = HashSet::new();
    let mut opened = querier.blocks.open_all(&tenant, blocks);
    while let Some((block, source)) = opened.try_next().await? {
        let (_permit, _) = querier.open_block_limiter.acquire(&tenant).await?;
        let read_error = |e| block.read_error(&e);
        let index = block.meta.streams();
        let mut ordinals = Vec::new();
        for ordinal in index.select(&Selector::default(), range).map_err(read_error)? {
            if requested.contains(&index.id(ordinal).map_err(read_error)?) {
                ordinals.push(ordinal);
            }
        }
        let RemainingStreams { streams, range, mut delete_filter } =
            RemainingStreams::new(&rules, &block, &source, ordinals, range)?;
        let request = ScanRequest {
            streams: &streams,
            range,
            predicate: &match_all,
            conditions: &[],
            metadata: &MetadataProjection::All,
            ids: None,
        };
        let mut plan = plan_scan(&block.meta, &request).map_err(read_error)?;
        for part in plan.parts(&block.meta, PART_BYTES) {
            let pages = querier.blocks.fetch(&block, &plan.part_ranges(&block.meta, &part)).await?;
            let block = block.clone();
            let work = move |cancelled: &Cancellation| {
                cancelled.check()?;
                let index = block.meta.streams();
                let mut result = Ok(());
                let mut buffers = ScanBuffers::new();
                buffers.set_cancellation(cancelled);
                let scanned = scan_pages(&block.meta, &plan, &part, &pages.fetched, &mut buffers, |row| {
                    let mut collect_row = || {
                        if let Some(delete_filter) =
                            delete_filter.as_mut().filter(|s| s.applies_to(row.stream))
                            && !delete_filter.keeps(&index.get(row.stream)?.labels, &row)
                        {
                            return Ok(());
                        }
                        let id = index.id(row.stream)?;
                        identities.insert((id, EntryHash::new(row.timestamp, row.line, row.metadata)));
                        Ok(())
                    };
                    match collect_row() {
                        Ok(()) => ControlFlow::Continue(()),
                        Err(e) => {
                            result = Err(block.read_error(&e));
                            ControlFlow::Break(())
                        }
                    }
                });
                let _ = scanned.map_err(|e| block.read_error(&e))?;
                result.map(|()| (plan, identities, delete_filter))
            };
            ((plan, identities, delete_filter), _) = querier.pool.run_for(&tenant, work).await?;
            check_identity_limit(identities.len(), MAX_IDENTITIES)?;
        }
    }
    Ok(identities.into_iter().collect())
}
