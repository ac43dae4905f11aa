//! Block-level verdicts, computed from the block summaries in the Delta log.
//!
//! A *summary* holds a block's time range and label values. A *verdict* says whether retention and delete
//! requests keep all of the block's entries, drop all, or require a closer check.

use skald_model::removal::NEVER;
use skald_model::{MatchOp, Matcher, Selector, TimeRange, Timestamp, Verdict};
use skald_storage::block::BlockSummary;
use skald_storage::table::BlockEntry;

use crate::delete::CompiledDelete;
use crate::rules::RemovalRules;

impl RemovalRules {
    /// Returns the verdict for a block from its summary alone. [`Verdict::Check`] means that its streams must
    /// be checked individually.
    pub fn block_verdict(&self, block: &BlockEntry) -> Verdict {
        let summary = &block.summary;
        let (earliest, latest) = self.cutoff_bounds(summary);
        let exceeds_size_limit = summary.max_ts <= self.size_cutoff && self.size_cutoff != NEVER;
        if earliest > summary.max_ts || exceeds_size_limit {
            return Verdict::Drop;
        }
        let mut verdict = if latest > summary.min_ts { Verdict::Check(()) } else { Verdict::Keep };
        for delete in self.deletes.iter().filter(|d| d.is_due(block)) {
            let covers = delete.is_selector_only()
                && delete.rule.range.covers(summary.min_ts, summary.max_ts)
                && matches_all_streams(&delete.compiled.query.selector, summary);
            if covers {
                return Verdict::Drop;
            }
            verdict = Verdict::Check(());
        }
        verdict
    }

    /// Returns the minimum and maximum retention cutoff over the streams that the block may contain.
    pub(crate) fn cutoff_bounds(&self, summary: &BlockSummary) -> (Timestamp, Timestamp) {
        let (mut earliest, mut latest) = (Timestamp::MAX, Timestamp::MIN);
        let mut include = |cutoff: Timestamp| {
            earliest = earliest.min(cutoff);
            latest = latest.max(cutoff);
        };
        for (selector, cutoff) in &*self.cutoffs {
            if summary.may_contain(selector, TimeRange::ALL) {
                include(*cutoff);
            }
            if matches_all_streams(selector, summary) {
                // This rule matches every stream, so rules of lower precedence never apply.
                return (earliest, latest);
            }
        }
        include(self.default_cutoff);
        (earliest, latest)
    }

    /// Adds size-based retention: a block is dropped if the blocks newer than it total at least `max_bytes`.
    /// 0 means no limit.
    #[must_use]
    pub fn with_size_limit<'a>(
        mut self,
        blocks: impl Iterator<Item = &'a BlockEntry>,
        max_bytes: u64,
    ) -> Self {
        self.size_cutoff = size_cutoff(blocks, max_bytes);
        self
    }
}

/// Returns `max_ts` of the newest block that the size limit drops, or [`NEVER`] if it drops none.
fn size_cutoff<'a>(blocks: impl Iterator<Item = &'a BlockEntry>, max_bytes: u64) -> Timestamp {
    if max_bytes == 0 {
        return NEVER;
    }
    let mut blocks: Vec<(Timestamp, u64)> = blocks.map(|b| (b.summary.max_ts, b.size())).collect();
    blocks.sort_unstable_by_key(|(max_ts, _)| std::cmp::Reverse(*max_ts));
    let mut newer_bytes = 0u64;
    let mut oldest_kept = Timestamp::MAX;
    for (max_ts, size) in blocks {
        // Blocks with the same `max_ts` are kept or dropped together.
        if newer_bytes >= max_bytes && max_ts < oldest_kept {
            return max_ts;
        }
        newer_bytes = newer_bytes.saturating_add(size);
        oldest_kept = max_ts;
    }
    NEVER
}

impl CompiledDelete {
    /// Returns whether the request may match entries of the block and has not been applied to it yet. A block
    /// records the version (*generation*) of the request list up to which requests have been applied.
    pub fn is_due(&self, block: &BlockEntry) -> bool {
        block.origin.delete_generation < self.rule.generation && self.may_match_block(block)
    }

    /// Returns whether the request may match entries of the block, regardless of whether it has been applied.
    pub fn may_match_block(&self, block: &BlockEntry) -> bool {
        !self.is_quarantined
            && block.origin.min_received <= self.rule.accepted
            && block.summary.may_contain(&self.compiled.query.selector, self.rule.range)
    }
}

/// Returns whether the summary proves that `selector` matches every stream of the block.
fn matches_all_streams(selector: &Selector, summary: &BlockSummary) -> bool {
    let always_matches = |m: &Matcher| match summary.label_values.get(&*m.name) {
        Some(Some(values)) => values.iter().all(|v| m.matches(v)),
        // The summary omits the values of this label, so only a match-all regex is conclusive.
        Some(None) => matches!(m.op, MatchOp::Match) && matches!(&*m.value, ".*"),
        None => m.matches_empty(),
    };
    selector.evaluate(always_matches)
}

#[cfg(test)]
mod tests;
