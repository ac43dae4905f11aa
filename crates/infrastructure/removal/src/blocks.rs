//! Block-level verdicts, computed from the block summaries in the Delta log.
//!
//! The verdict on a block is derived from its summary: its time range and label values.
//!
//! The retention [cutoff](crate::rules) can differ between streams.

use std::hash::{Hash as _, Hasher};

use skald_model::removal::NEVER;
use skald_model::{Result, TimeRange, Timestamp, Verdict};
use skald_storage::block::BlockSummary;
use skald_storage::table::{BlockEntry, TableView};

use crate::delete::CompiledDelete;
use crate::rules::RemovalRules;

/// The range of the retention cutoffs of the streams that a block may contain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CutoffBounds {
    pub(crate) earliest: Timestamp,
    pub(crate) latest: Timestamp,
}

impl CutoffBounds {
    const EMPTY: Self = Self { earliest: Timestamp::MAX, latest: Timestamp::MIN };

    fn including(self, cutoff: Timestamp) -> Self {
        Self { earliest: self.earliest.min(cutoff), latest: self.latest.max(cutoff) }
    }
}

impl RemovalRules {
    /// Returns the verdict for a block from its summary alone. [`Verdict::Check`] means that its streams must
    /// be checked individually.
    pub fn block_verdict(&self, block: &BlockEntry) -> Verdict {
        let summary = &block.summary;
        let CutoffBounds { earliest, latest } = self.cutoff_bounds(summary);
        let exceeds_size_limit = summary.max_ts <= self.size_cutoff && self.size_cutoff != NEVER;
        if earliest > summary.max_ts || exceeds_size_limit {
            return Verdict::Drop;
        }

        let mut verdict = if latest > summary.min_ts { Verdict::Check(()) } else { Verdict::Keep };
        for delete in self.deletes.iter().filter(|d| d.is_due(block)) {
            if delete.covers_block(summary) {
                return Verdict::Drop;
            }
            verdict = Verdict::Check(());
        }
        verdict
    }

    pub(crate) fn cutoff_bounds(&self, summary: &BlockSummary) -> CutoffBounds {
        let mut bounds = CutoffBounds::EMPTY;
        for (selector, cutoff) in &*self.cutoffs {
            if summary.may_contain(selector, TimeRange::ALL) {
                bounds = bounds.including(*cutoff);
            }
            if summary.matches_all(selector) {
                // This rule matches every stream, so rules of lower precedence never apply.
                return bounds;
            }
        }
        bounds.including(self.default_cutoff)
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

    /// Like [`Self::with_size_limit`] for all blocks of `table`. Loads only the days around the limit.
    pub(crate) async fn with_table_size_limit(self, table: &TableView, max_bytes: u64) -> Result<Self> {
        if max_bytes == 0 {
            return Ok(self);
        }

        let mut remaining_bytes = max_bytes;
        let mut days = table.day_summaries().await?.into_iter().rev();
        while let Some((date, day)) = days.next() {
            if day.bytes >= remaining_bytes {
                // The limit is reached within this day. If that takes all its blocks, the newest block to drop is in
                // the previous day, so load that day too.
                let previous = days.next().map(|(date, _)| date);
                let around = table.load(previous.into_iter().chain([date])).await?;
                return Ok(self.with_size_limit(around.blocks.iter().map(|block| &**block), remaining_bytes));
            }
            remaining_bytes -= day.bytes;
        }
        Ok(self)
    }

    /// Hashes everything that the verdicts for the blocks of a day depend on. Cutoffs are clamped to the day, so the
    /// hash stays the same while they advance outside of it.
    pub fn hash_for_day(&self, date: i32, hasher: &mut impl Hasher) {
        let day = TimeRange::for_day(date);
        let clamp = |cutoff: Timestamp| cutoff.clamp(day.start.saturating_sub(1), day.end);
        [self.default_cutoff, self.size_cutoff].map(clamp).hash(hasher);
        for (selector, cutoff) in &*self.cutoffs {
            (selector, clamp(*cutoff)).hash(hasher);
        }
        for delete in &*self.deletes {
            delete.rule.generation.hash(hasher);
        }
    }

    /// Returns whether any rule may remove entries of a day, given in days since the Unix epoch.
    pub fn may_affect_day(&self, date: i32) -> bool {
        let day = TimeRange::for_day(date);
        day.start <= self.latest_cutoff().max(self.size_cutoff)
            || self.deletes.iter().any(|delete| !delete.rule.range.intersect(&day).is_empty())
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
    /// Returns whether the request may match entries of the block and has not been applied to it yet.
    pub fn is_due(&self, block: &BlockEntry) -> bool {
        block.origin.delete_generation < self.rule.generation && self.may_match_block(block)
    }

    /// Returns whether the request may match entries of the block, regardless of whether it has been applied.
    pub fn may_match_block(&self, block: &BlockEntry) -> bool {
        !self.is_quarantined
            && block.origin.min_received <= self.rule.accepted
            && block.summary.may_contain(&self.compiled.query.selector, self.rule.range)
    }

    /// Returns whether the summary proves that the request matches every entry of the block.
    fn covers_block(&self, summary: &BlockSummary) -> bool {
        self.is_selector_only()
            && self.rule.range.covers(summary.min_ts, summary.max_ts)
            && summary.matches_all(&self.compiled.query.selector)
    }
}

#[cfg(test)]
mod tests;
