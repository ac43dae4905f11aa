//! Divides the blocks of a query among the queriers, by rendezvous hashing with bounded loads.
//!
//! Hashing alone sends a block to the querier that has it cached, but splits 16 blocks as unevenly as 6:6:3:1. A block
//! therefore goes to the first querier in its order of preference that stays near the mean load. The idea is from Mirrokni et al.,
//! "Consistent Hashing with Bounded Loads".

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use skald_cluster::View;
use skald_model::TenantId;
use skald_storage::table::BlockEntry;

use crate::queriers::Route;

/// The bound on a querier's bytes, in percent of the mean.
const MAX_LOAD_PERCENT: u64 = 110;

/// The blocks of one task. There is at least one.
pub(crate) struct Assignment<'a> {
    /// `None` if there is no choice.
    querier: Option<String>,
    pub(crate) blocks: Vec<&'a Arc<BlockEntry>>,
}

impl Assignment<'_> {
    pub(crate) fn route<'r>(&'r self, tenant: &'r TenantId) -> Route<'r> {
        Route { tenant, key: &self.blocks[0].path, querier: self.querier.as_deref() }
    }
}

/// Returns one assignment per block, in their order.
pub(crate) fn assign_blocks<'a>(
    view: &View,
    blocks: impl IntoIterator<Item = &'a Arc<BlockEntry>>,
) -> Vec<Assignment<'a>> {
    let mut assignments: Vec<_> =
        blocks.into_iter().map(|block| Assignment { querier: None, blocks: vec![block] }).collect();
    if view.queriers().len() > 1 {
        balance(view, assignments.iter_mut().collect());
    }
    assignments
}

/// Returns one assignment per querier that gets any of `blocks`. Preserves their order within each.
pub(crate) fn group_by_querier<'a>(
    view: &View,
    blocks: impl IntoIterator<Item = &'a Arc<BlockEntry>>,
) -> Vec<Assignment<'a>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for Assignment { querier, blocks } in assign_blocks(view, blocks) {
        groups.entry(querier).or_default().extend(blocks);
    }
    groups.into_iter().map(|(querier, blocks)| Assignment { querier, blocks }).collect()
}

fn balance(view: &View, mut assignments: Vec<&mut Assignment<'_>>) {
    let total: u64 = assignments.iter().map(|assignment| weight(assignment)).sum();
    let max_load = total * MAX_LOAD_PERCENT / 100 / view.queriers().len() as u64;
    let mut loads: BTreeMap<&str, u64> = view.queriers().iter().map(|querier| (&*querier.name, 0)).collect();

    // Small blocks come last, and fill the gaps.
    assignments.sort_by_key(|assignment| Reverse(weight(assignment)));
    for assignment in assignments {
        let bytes = weight(assignment);
        let preferred = view.queriers_by_preference(&assignment.blocks[0].path).into_iter();
        // All queriers within the bound tie, and the first of them wins.
        let Some(querier) = preferred.min_by_key(|querier| max_load.max(loads[&*querier.name] + bytes))
        else {
            return;
        };
        *loads.entry(&querier.name).or_default() += bytes;
        assignment.querier = Some(querier.name.clone());
    }
}

fn weight(assignment: &Assignment<'_>) -> u64 {
    assignment.blocks[0].summary.raw_bytes.max(1)
}
