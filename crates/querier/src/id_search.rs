//! Block pruning by ID filter, before blocks are opened.
//!
//! An ID lookup may span thousands of blocks, of which only one contains the ID. Each of the others costs a
//! read of its ID filter header, which is cached, and of 1–2 KiB of filter slices.

use futures::FutureExt as _;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use skald_model::{LabelCondition, Result, TenantId};
use skald_rpc::querier::BlockRef;
use skald_storage::block::{IdFilter, LineIndexKeys, PageProbe, PreparedPredicate};

use crate::Querier;
use crate::blocks::MAX_CONCURRENT_OPENS;

/// Up to this many probes (blocks × IDs) take tens of microseconds, so they run inline.
const MAX_INLINE_PROBES: usize = 8;

/// The IDs that a query searches for.
#[derive(Clone, Debug, Default)]
pub(crate) struct IdSearch {
    /// The keys of the predicate, followed by those of the metadata conditions. Keys without IDs are omitted.
    keys: Vec<LineIndexKeys>,
    id_count: usize,
}

/// A block and its ID filter, if the filter was read.
pub(crate) type ProbedBlock = (BlockRef, Option<IdFilter>);

impl IdSearch {
    pub(crate) fn new(predicate: &PreparedPredicate, conditions: &[LabelCondition]) -> Self {
        let condition_keys =
            conditions.iter().filter_map(|c| c.value()).map(LineIndexKeys::for_metadata_value);
        let all = std::iter::once(predicate.keys().clone()).chain(condition_keys);
        let keys: Vec<_> = all.filter(|keys| keys.id_count() > 0).collect();
        let id_count = keys.iter().map(LineIndexKeys::id_count).sum();
        Self { keys, id_count }
    }

    /// Returns the keys to probe ID filters with.
    pub(crate) fn keys(&self) -> &[LineIndexKeys] {
        &self.keys
    }

    pub(crate) fn id_count(&self) -> usize {
        self.id_count
    }
}

impl Querier {
    /// Partitions `blocks` into candidates, which may contain a line that matches `predicate`, and blocks
    /// that their ID filter prunes.
    pub(crate) async fn probe_ids(
        &self,
        tenant: &TenantId,
        search: &IdSearch,
        predicate: &PreparedPredicate,
        blocks: Vec<BlockRef>,
    ) -> Result<(Vec<ProbedBlock>, Vec<BlockRef>)> {
        if search.keys.is_empty() {
            return Ok((blocks.into_iter().map(|block| (block, None)).collect(), Vec::new()));
        }
        let mut reads = Vec::with_capacity(blocks.len());
        for block in &blocks {
            reads.push(self.blocks.id_filter(tenant, block, search.keys()).boxed());
        }
        let filters: Vec<_> =
            stream::iter(reads).buffered(MAX_CONCURRENT_OPENS as usize).try_collect().await?;
        let inline = blocks.len() * search.id_count <= MAX_INLINE_PROBES;
        let predicate = predicate.clone();
        let probe_all = move |_: &_| {
            let may_match = |(_, filter): &ProbedBlock| {
                let probe = PageProbe::new(filter.as_ref(), None, predicate.keys());
                probe.may_match_any()
            };
            let (candidates, pruned): (Vec<_>, Vec<_>) = blocks.into_iter().zip(filters).partition(may_match);
            Ok((candidates, pruned.into_iter().map(|(block, _)| block).collect()))
        };
        Ok(self.pool.run_inline_if(inline, tenant, probe_all).await?.0)
    }
}
