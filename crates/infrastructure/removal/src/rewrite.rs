//! The retention rules and delete requests that block rewrites apply.
//!
//! A rewrite either merges blocks, or only removes entries.

use std::sync::Arc;
use std::time::Duration;

use skald_model::limits::DeletionMode;
use skald_model::removal::DeleteRule;
use skald_model::time::DAY;
use skald_model::{LabelsRef, Result, TenantId, Timestamp, Verdict};
use skald_rpc::deletes::DeleteProgress;
use skald_storage::block::LineIndexKeys;
use skald_storage::rewrite::{Removal, RowFilter};
use skald_storage::table::{BlockEntry, BlockOrigin, TableView};

use crate::delete::CompiledDelete;
use crate::delete_filter::{DeleteFilter, Entry};
use crate::flush::FlushRules;
use crate::resolve::Resolver;
use crate::rows::RowRules;
use crate::rules::RemovalRules;
use crate::service::{completed_ids, progress};
use crate::source::EntrySource;

/// A tenant's removal rules for one compaction pass over its table.
#[derive(Clone, Debug, Default)]
pub struct RewriteRules {
    /// The rules that rewrites apply: retention, and the delete requests that can no longer be cancelled.
    pub applied: RemovalRules,
    /// The other delete requests: they can still be cancelled, or the tenant's `deletion_mode` does not allow
    /// physical deletion.
    pub pending: Vec<Arc<CompiledDelete>>,
    /// The IDs of the requests that are fully applied and can be marked as processed.
    pub completed: Vec<String>,
    /// The creation times of the requests that clients do not see as processed yet, in nanoseconds.
    pub unprocessed_times: Vec<Timestamp>,
}

/// Why a block must be rewritten although no merge is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewriteReason {
    /// The block may contain entries that match a delete request.
    Deletes,
    /// One of the block's streams may have expired entirely. To confirm this, the caller must read the
    /// block's index of streams.
    Expiry,
}

/// How a block relates to a pending delete request; see [`RewriteRules::merge_key`].
#[derive(Clone, Copy)]
enum MergeClass {
    AlreadyApplied,
    ReceivedBefore,
    ReceivedAfter,
}

impl MergeClass {
    fn new(origin: &BlockOrigin, rule: &DeleteRule) -> Self {
        if origin.delete_generation >= rule.generation {
            Self::AlreadyApplied
        } else if origin.min_received <= rule.accepted {
            Self::ReceivedBefore
        } else {
            Self::ReceivedAfter
        }
    }
}

impl RewriteRules {
    /// Returns whether to keep, drop or rewrite a block for which no merge is due.
    ///
    /// Expired entries stay in a block until the stream's cutoff has passed the block's newest entry, so that
    /// the block is rewritten at most once per retention rule instead of every time that the cutoff advances.
    /// Queries hide the expired entries until then.
    pub fn block_verdict(&self, block: &BlockEntry) -> Verdict<RewriteReason> {
        if self.applied.block_verdict(block) == Verdict::Drop {
            Verdict::Drop
        } else if self.applied.deletes.iter().any(|d| d.is_due(block)) {
            Verdict::Check(RewriteReason::Deletes)
        } else if self.applied.cutoff_bounds(&block.summary).latest > block.summary.max_ts {
            Verdict::Check(RewriteReason::Expiry)
        } else {
            Verdict::Keep
        }
    }

    /// Returns rules with all delete requests, both applied and pending, and without retention.
    pub fn all_deletes(&self) -> RemovalRules {
        let deletes = self.applied.deletes.iter().chain(&self.pending).cloned().collect();
        RemovalRules { generation: self.applied.generation, deletes, ..RemovalRules::default() }
    }

    /// Returns whether the block may contain expired entries.
    pub fn may_expire(&self, block: &BlockEntry) -> bool {
        self.applied.cutoff_bounds(&block.summary).latest > block.summary.min_ts
    }

    /// Returns the merge key of a block. Only blocks of the same day with equal keys may be merged.
    ///
    /// A request only deletes entries that were received before it. A query decides this for a whole block,
    /// by the block's earliest receive time (`min_received`). If blocks from before and after a request were
    /// merged, the result would count as received before it, and queries would wrongly hide the later
    /// entries.
    ///
    /// The key therefore has one element for each pending request that overlaps the block's day. It tells whether
    /// the request has already been applied to the block, and otherwise whether the block was received before it.
    pub fn merge_key(&self, block: &BlockEntry) -> Vec<u64> {
        let day_start = i64::from(block.date).saturating_mul(DAY);
        let day_end = day_start.saturating_add(DAY - 1);
        self.pending
            .iter()
            .filter(|delete| delete.rule.range.overlaps(day_start, day_end))
            .map(|delete| MergeClass::new(&block.origin, &delete.rule) as u64)
            .collect()
    }
}

impl Removal for RemovalRules {
    fn verdict(
        &self,
        origin: &BlockOrigin,
        labels: LabelsRef<'_>,
        min_ts: Timestamp,
        max_ts: Timestamp,
    ) -> Verdict<RowFilter> {
        let rules = match self.stream_verdict(&EntrySource::from(origin), labels, min_ts, max_ts) {
            Verdict::Keep => return Verdict::Keep,
            Verdict::Drop => return Verdict::Drop,
            Verdict::Check(rules) => rules,
        };
        // If the rules only cut off the ends of the stream, the timestamp alone decides.
        if let Some(range) = rules.range() {
            return Verdict::Check(RowFilter::new(move |timestamp, _, _| range.contains(timestamp)));
        }

        let keys = self.removal_keys(&rules, min_ts, max_ts);
        let mut delete_filter = DeleteFilter::new(self.clone());
        let labels = labels.to_owned();
        let row_filter = RowFilter::new(move |timestamp, line, metadata| {
            delete_filter.keeps(&rules, &labels, Entry { timestamp, received: None, line, metadata })
        });
        Verdict::Check(row_filter.with_removal_keys(keys))
    }

    fn generation(&self) -> u64 {
        self.generation
    }
}

impl RemovalRules {
    /// Returns search keys such that every line that `rules` remove matches at least one of them. A rewrite
    /// looks the keys up in the block's line index, which tells which pages may contain a given text, and
    /// does not need to check the rows of the other pages.
    ///
    /// `rules` must be the row rules of a stream whose timestamps are in `min..=max`. Returns `None` if a
    /// line might be removed whatever its text.
    pub(crate) fn removal_keys(
        &self,
        rules: &RowRules,
        min: Timestamp,
        max: Timestamp,
    ) -> Option<Vec<Arc<LineIndexKeys>>> {
        if !rules.kept_ranges.iter().any(|range| range.covers(min, max)) {
            return None;
        }

        let keys = rules.delete_indexes.iter().map(|index| &self.deletes[*index as usize].compiled.keys);
        if keys.clone().any(|keys| keys.is_empty()) {
            return None;
        }
        Some(keys.cloned().collect())
    }
}

impl Resolver {
    /// Returns the rules for rewrites of `table`, a version that must have been read at `now` or
    /// later.
    ///
    /// An ingester may have started a flush without seeing a request, and then commits a block that still has
    /// matching entries. To let such flushes finish, a request is listed in `completed` no earlier than
    /// `flush_drain_time` after its cancel period has ended.
    ///
    /// # Errors
    /// Fails if the delete list cannot be loaded, or if the retention rules are invalid.
    pub async fn rewrite_rules(
        &self,
        tenant: &TenantId,
        table: &TableView,
        now: Timestamp,
        cancel_period: Duration,
        flush_drain_time: Duration,
    ) -> Result<RewriteRules> {
        let limits = self.limits.for_tenant(tenant);
        let retention = self.retention(tenant, &limits)?;

        let mut rules = RewriteRules::default();
        let mut deletes = Arc::default();
        let mut generation = 0;
        if let Some(compiled) = self.lists().for_snapshot(tenant, table).await? {
            // A rewrite splits the requests into applied and pending ones in the same way as a flush.
            let flush = FlushRules::new(&compiled, &limits, now, cancel_period);
            deletes = flush.applied.deletes;
            generation = flush.applied.generation;
            rules.pending = flush.pending;

            let progress = progress(&compiled, table, now, cancel_period).await?;
            let requests = compiled.list.requests.iter().zip(&progress);
            let unprocessed = requests.filter(|(_, progress)| **progress != DeleteProgress::Processed);
            rules.unprocessed_times = unprocessed.map(|(request, _)| request.created).collect();
            // A request and its companion count once.
            rules.unprocessed_times.dedup();
            if limits.deletion_mode == DeletionMode::FilterAndDelete {
                rules.completed = completed_ids(&compiled, &progress, now, cancel_period, flush_drain_time);
            }
        }

        let mut applied = RemovalRules::new(generation, deletes, &retention, self.retention_time(now));
        if self.expires_entries() {
            applied = applied.with_table_size_limit(table, limits.retention_bytes).await?;
        }
        Ok(RewriteRules { applied, ..rules })
    }
}

#[cfg(test)]
mod tests {
    use skald_model::TimeRange;
    use skald_model::removal::DeleteRule;

    use super::*;

    fn block(min_received: i64, delete_generation: u64) -> BlockEntry {
        let origin = BlockOrigin { min_received, delete_generation, ..BlockOrigin::default() };
        BlockEntry { path: String::new(), date: 1, summary: Default::default(), origin }
    }

    #[test]
    fn merge_key_separates_blocks_around_pending_request() {
        let delete = |generation, accepted, range| {
            let rule = DeleteRule { generation, accepted, range, query: r#"{app="a"}"#.into() };
            Arc::new(CompiledDelete::compile(rule).unwrap())
        };
        // The first request has generation 3 and was accepted in second 100. The second request covers only
        // day 0, so it does not affect the keys of the test's blocks, which are on day 1.
        let pending = vec![delete(3, 100, TimeRange::ALL), delete(4, 200, TimeRange::new(0, DAY))];
        let rules = RewriteRules { pending, ..RewriteRules::default() };
        let merge_key =
            |min_received, delete_generation| rules.merge_key(&block(min_received, delete_generation));
        // Two blocks from before the first request have the same key, as do two blocks from after it.
        assert_eq!(merge_key(50, 0), merge_key(100, 2));
        assert_eq!(merge_key(101, 0), merge_key(300, 0));
        assert_ne!(merge_key(100, 0), merge_key(101, 0));
        // A block can have a pending request applied if the tenant's `deletion_mode` changed to `filter-only`
        // after the rewrite. Such a block is not merged with one that has not been rewritten.
        assert_ne!(merge_key(50, 3), merge_key(50, 0));
        assert_eq!(merge_key(0, 0), merge_key(50, 0), "an unknown receive time counts as before the request");
    }
}
