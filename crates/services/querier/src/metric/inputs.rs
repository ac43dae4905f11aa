//! The input blocks of an aggregation. An entry that occurs in several blocks is counted in the first of them.

use skald_model::TimeRange;
use skald_rpc::querier::BlockRef;

use crate::dedup::may_share_entries;

/// A block in the query's time range.
pub(super) struct BlockInput<'a> {
    pub(super) block: &'a BlockRef,
    /// The earlier blocks that may share entries with it.
    pub(super) earlier: Vec<&'a BlockRef>,
    /// Whether this task aggregates the block.
    is_own: bool,
}

/// Returns those of the task's `own` blocks that overlap `range`, in arrival order. Other tasks aggregate the `others`.
pub(super) fn block_inputs<'a>(
    own: &'a [BlockRef],
    others: &'a [BlockRef],
    range: TimeRange,
) -> Vec<BlockInput<'a>> {
    let mut inputs = Vec::new();
    for (index, block) in own.iter().chain(others).enumerate() {
        if range.overlaps(block.min_ts, block.max_ts) {
            inputs.push(BlockInput { block, earlier: Vec::new(), is_own: index < own.len() });
        }
    }
    inputs.sort_by_key(|input| input.block.arrival());

    let mut by_start: Vec<usize> = (0..inputs.len()).collect();
    by_start.sort_unstable_by_key(|index| inputs[*index].block.min_ts);

    // Sweep over the blocks by start time; `active` holds those that have not ended yet.
    let mut active: Vec<usize> = Vec::new();
    for current in by_start {
        active.retain(|other| inputs[*other].block.max_ts >= inputs[current].block.min_ts);
        for &other in &active {
            let earlier = inputs[current.min(other)].block;
            let later = &mut inputs[current.max(other)];
            if later.is_own && may_share_entries(earlier, later.block) {
                later.earlier.push(earlier);
            }
        }
        active.push(current);
    }

    inputs.retain(|input| input.is_own);
    inputs
}
