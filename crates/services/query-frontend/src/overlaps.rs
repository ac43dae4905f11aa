//! Finds the blocks that may have entries in common. Such an entry counts in the block that arrived first.

use std::collections::HashMap;
use std::sync::Arc;

use skald_storage::table::BlockEntry;

use crate::log_query::arrival;

/// For each block by path, the earlier blocks that may share entries with it. Most blocks have none, and no key.
pub(crate) type EarlierBlocks = HashMap<String, Vec<Arc<BlockEntry>>>;

/// Finds the earlier `blocks` that overlap each wanted one in time, and that another flush or compaction wrote. Flushed blocks
/// can all overlap, so the result for all of them would be quadratic in size.
pub(crate) fn earlier_overlaps(
    blocks: &[&Arc<BlockEntry>],
    is_wanted: impl Fn(&BlockEntry) -> bool,
) -> EarlierBlocks {
    let mut by_start = blocks.to_vec();
    by_start.sort_by_key(|block| block.summary.min_ts);

    let mut overlaps = EarlierBlocks::new();
    // Sweep through time. `active` has the blocks that have not ended when the current block starts.
    let mut active: Vec<&Arc<BlockEntry>> = Vec::new();
    for block in by_start {
        active.retain(|other| other.overlaps(block));
        for other in &active {
            // The blocks of one sorted run share no entries. A flushed block has the ID 0.
            let is_same_compaction = block.origin.sorted_run != 0
                && block.origin.sorted_run == other.origin.sorted_run
                && block.origin.part != other.origin.part;
            let [earlier, later] =
                if arrival(block) < arrival(other) { [block, other] } else { [other, block] };
            if !is_same_compaction && is_wanted(later) {
                overlaps.entry(later.path.clone()).or_default().push(Arc::clone(earlier));
            }
        }
        active.push(block);
    }
    overlaps
}
