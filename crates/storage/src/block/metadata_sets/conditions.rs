//! Predicate pushdown to metadata sets: evaluates label conditions once per set, so that filtering a row is a
//! lookup by set ID.

use std::ops::Range;

use skald_model::LabelCondition;

use super::{GroupSets, MAX_SETS, MetadataSets};

/// A subset of a scan plan's conditions, as a bitmask over their indexes.
pub(crate) type ConditionSet = u8;

/// Caches which sets of the current row group satisfy a plan's conditions.
#[derive(Debug, Default)]
pub(crate) struct SetConditions {
    group: Option<usize>,
    /// For each subset of conditions evaluated so far, the sets that satisfy all of them.
    cache: Vec<(ConditionSet, [bool; MAX_SETS + 1])>,
}

impl SetConditions {
    /// Invalidates the cache. Must be called before reading another block.
    pub(crate) fn reset(&mut self) {
        self.group = None;
    }

    /// Returns a table, indexed by set ID, of the current row group's sets that satisfy the `selected`
    /// conditions. Conditions on excluded names are ignored.
    ///
    /// Returns `None` if no condition is selected or the block has no sets.
    pub(crate) fn matching_sets(
        &mut self,
        section: Option<&MetadataSets>,
        sets: &GroupSets,
        conditions: &[LabelCondition],
        selected: ConditionSet,
    ) -> Option<&[bool; MAX_SETS + 1]> {
        let section = section.filter(|_| selected != 0)?;
        if self.group != sets.group() {
            self.group = sets.group();
            self.cache.clear();
        }
        let cached = self.cache.iter().position(|(conditions, _)| *conditions == selected);
        let index = cached.unwrap_or_else(|| {
            let mut matches = [false; MAX_SETS + 1];
            let group = sets.group().unwrap_or(usize::MAX);
            let is_applicable = |(i, c): &(usize, &LabelCondition)| {
                selected & (1 << i) != 0 && section.covers_name(group, c.name())
            };
            let applicable: Vec<_> =
                conditions.iter().enumerate().filter(is_applicable).map(|(_, c)| c).collect();
            for (slot, set) in matches.iter_mut().zip(sets.sets()) {
                *slot = applicable.iter().all(|c| c.matches(set.get(c.name()).unwrap_or_default()));
            }
            self.cache.push((selected, matches));
            self.cache.len() - 1
        });
        Some(&self.cache[index].1)
    }
}

impl GroupSets {
    /// Returns `true` if `matches` is set for the set ID of any of `rows`.
    pub(crate) fn any_row_matches(&self, rows: &Range<u32>, matches: &[bool; MAX_SETS + 1]) -> bool {
        match self.set_ids(rows) {
            [] => matches[0],
            set_ids => set_ids.iter().any(|id| matches[usize::from(*id)]),
        }
    }
}
