//! The retention rules and delete requests that rewrites of blocks apply.

use std::sync::Arc;
use std::time::Duration;

use skald_model::limits::DeletionMode;
use skald_model::time::DAY;
use skald_model::{LabelsRef, Result, TenantId, Timestamp, Verdict};
use skald_rpc::deletes::DeleteProgress;
use skald_storage::block::LineIndexKeys;
use skald_storage::rewrite::{Removal, RowTest};
use skald_storage::table::{BlockEntry, BlockOrigin, Snapshot};

use crate::delete::CompiledDelete;
use crate::flush::FlushRules;
use crate::requests::DeleteRequest;
use crate::resolve::Resolver;
use crate::rows::RowRules;
use crate::rules::RemovalRules;
use crate::service::{completed, progress};
use crate::sieve::{Entry, RowSieve};
use crate::source::EntrySource;

/// The rules of a tenant, for the rewrites of one pass over its table.
#[derive(Clone, Debug, Default)]
pub struct RewriteRules {
    /// The rules that rewrites apply: retention, and the delete requests that can no longer be cancelled.
    pub applied: RemovalRules,
    /// The other delete requests: they can still be cancelled, or the tenant wants only queries to apply them.
    pub pending: Vec<Arc<CompiledDelete>>,
    /// The ids of requests that are completely carried out.
    pub finished: Vec<String>,
    /// The times at which those requests were accepted that clients do not see as processed, in nanoseconds.
    pub open: Vec<Timestamp>,
}

/// Why a block has to be rewritten although no merge is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewriteReason {
    /// It may have entries that delete requests name.
    Deletes,
    /// One of its streams may have expired as a whole. Its summary cannot tell; its stream index does.
    Expiry,
}

impl RewriteRules {
    /// Returns the verdict on a block for which no merge is due.
    ///
    /// A stream whose entries expire stays in the block until its period has passed the newest entry of the block. So a block is
    /// rewritten no more often than there are retention rules. Queries do not show expired entries in the meantime.
    pub fn block(&self, block: &BlockEntry) -> Verdict<RewriteReason> {
        if self.applied.block(block) == Verdict::Drop {
            Verdict::Drop
        } else if self.applied.deletes.iter().any(|d| d.is_due(block)) {
            Verdict::Check(RewriteReason::Deletes)
        } else if self.applied.cutoffs_of(&block.summary).1 > block.summary.max_ts {
            Verdict::Check(RewriteReason::Expiry)
        } else {
            Verdict::Keep
        }
    }

    /// Returns all delete requests, without retention: those that rewrites apply and the others.
    pub fn all_deletes(&self) -> RemovalRules {
        let deletes = self.applied.deletes.iter().chain(&self.pending).cloned().collect();
        RemovalRules { generation: self.applied.generation, deletes, ..RemovalRules::default() }
    }

    /// Returns true if entries of the block may have expired.
    pub fn may_expire(&self, block: &BlockEntry) -> bool {
        self.applied.cutoffs_of(&block.summary).1 > block.summary.min_ts
    }

    /// Returns a key for merges: only blocks of a day with equal keys may be merged.
    ///
    /// The key says for each request that rewrites do not apply whether the block came before or after it. A block knows only when
    /// its first entry was received. If entries from before and from after a request lay in one block, queries would hide all of
    /// them.
    pub fn group(&self, block: &BlockEntry) -> Vec<u64> {
        let day = i64::from(block.date).saturating_mul(DAY);
        let of_the_day = |d: &&Arc<CompiledDelete>| d.rule().range.overlaps(day, day.saturating_add(DAY - 1));
        let place = |d: &Arc<CompiledDelete>| match d.rule() {
            rule if block.origin.deletes >= rule.generation => 0,
            rule if block.origin.received_min <= rule.accepted => 1,
            _ => 2,
        };
        self.pending.iter().filter(of_the_day).map(place).collect()
    }
}

impl Removal for RemovalRules {
    fn verdict(
        &self,
        origin: &BlockOrigin,
        labels: LabelsRef<'_>,
        min_ts: Timestamp,
        max_ts: Timestamp,
    ) -> Verdict<RowTest> {
        let rules = match self.stream(&EntrySource::from(origin), labels, min_ts, max_ts) {
            Verdict::Keep => return Verdict::Keep,
            Verdict::Drop => return Verdict::Drop,
            Verdict::Check(rules) => rules,
        };
        if let Some(range) = rules.range() {
            return Verdict::Check(RowTest::new(move |timestamp, _, _| range.contains(timestamp)));
        }
        let keys = self.keys_of_dropped(&rules, min_ts, max_ts);
        let (mut sieve, labels) = (RowSieve::new(self.clone()), labels.to_owned());
        let test = RowTest::new(move |timestamp, line, metadata| {
            sieve.keeps(&rules, &labels, Entry { timestamp, received: None, line, metadata })
        });
        Verdict::Check(test.with_keys_of_dropped(keys))
    }

    fn generation(&self) -> u64 {
        self.generation
    }
}

impl RemovalRules {
    /// Returns keys of which at least one passes every line that goes by `rules`, the verdict on a stream from `min` to `max`;
    /// `None` if nothing is known of those lines.
    pub(crate) fn keys_of_dropped(
        &self,
        rules: &RowRules,
        min: Timestamp,
        max: Timestamp,
    ) -> Option<Vec<Arc<LineIndexKeys>>> {
        let is_uncut = rules.times.iter().any(|range| range.start <= min && max < range.end);
        let keys = || rules.deletes.iter().map(|number| self.deletes[*number as usize].filter.keys.clone());
        (is_uncut && keys().all(|keys| !keys.is_empty())).then(|| keys().collect())
    }
}

impl Resolver {
    /// Returns the rules for rewrites of the table at `snapshot`, which must have been taken at `now` or later. Requests count as
    /// carried out once flushes that did not know them have had the time `settle` to end.
    pub async fn at_rewrite(
        &self,
        tenant: &TenantId,
        snapshot: &Snapshot,
        now: Timestamp,
        cancel_period: Duration,
        settle: Duration,
    ) -> Result<RewriteRules> {
        let limits = self.limits.of(tenant);
        let retention = self.retention(tenant, &limits)?;
        let (mut pending, mut deletes, mut generation) = (Vec::new(), Arc::default(), 0);
        let (mut finished, mut open) = (Vec::new(), Vec::new());
        if let Some(compiled) = self.lists().at(tenant, snapshot).await? {
            let flush = FlushRules::new(&compiled, &limits, now, cancel_period);
            (deletes, generation) = (flush.applied.deletes.clone(), flush.applied.generation);
            pending = flush.pending;
            let requests = compiled.list.requests.iter().zip(&*compiled.deletes);
            let is_open = |(r, d): &(&DeleteRequest, &Arc<CompiledDelete>)| {
                progress(r, d, snapshot, now, cancel_period) != DeleteProgress::Processed
            };
            open = requests.filter(is_open).map(|(request, _)| request.created).collect();
            if limits.deletion_mode == DeletionMode::FilterAndDelete {
                finished = completed(&compiled, snapshot, now, cancel_period, settle);
            }
        }
        let mut applied = RemovalRules::new(generation, deletes, &retention, self.retention_time(now));
        if self.retention_enabled {
            applied = applied.with_size(snapshot.blocks.iter().map(|b| &**b), limits.retention_bytes);
        }
        Ok(RewriteRules { applied, pending, finished, open })
    }
}

#[cfg(test)]
mod tests {
    use skald_model::TimeRange;
    use skald_model::removal::DeleteRule;
    use skald_storage::table::BlockOrigin;

    use super::*;

    fn block(received_min: i64, deletes: u64) -> BlockEntry {
        let origin = BlockOrigin { received_min, deletes, ..BlockOrigin::default() };
        BlockEntry {
            path: String::new(),
            date: 1,
            summary: skald_storage::block::BlockSummary::default(),
            origin,
        }
    }

    #[test]
    fn what_came_before_a_request_that_waits_stays_apart_from_what_came_after() {
        let delete = |generation, accepted, range| {
            let rule = DeleteRule { generation, accepted, range, query: r#"{app="a"}"#.into() };
            Arc::new(CompiledDelete::compile(rule).unwrap())
        };
        let pending = vec![delete(3, 100, TimeRange::ALL), delete(4, 200, TimeRange::new(0, DAY))];
        let rules = RewriteRules { pending, ..RewriteRules::default() };
        let group = |received_min, deletes| rules.group(&block(received_min, deletes));
        // The second request is about another day.
        assert_eq!(group(50, 0), group(100, 2));
        assert_eq!(group(101, 0), group(300, 0));
        assert_ne!(group(100, 0), group(101, 0));
        // Carried out before the tenant wanted requests to be obeyed only.
        assert_ne!(group(50, 3), group(50, 0));
        assert_eq!(group(0, 0), group(50, 0), "nobody knows when it came");
    }
}
