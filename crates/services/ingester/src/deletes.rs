//! Applies delete requests to memtables at flush time.
//!
//! A flush omits only the entries of final requests, which can no longer be canceled. Each block records its
//! delete generation.

use std::sync::Arc;
use std::time::Duration;

use skald_model::{Result, TenantId, TenantLimits, Verdict};
use skald_removal::{CompiledDelete, CompiledList, DeleteFilter, DeleteLists, FlushRules, RowRules};
use skald_runtime::Clock;

use crate::memtable::Memtable;
use crate::query::removals::{is_retained, stream_verdict};
use crate::wal::Lsn;

/// A read position that includes every WAL record. A flush, unlike a query, sees the whole memtable.
const ALL_RECORDS: Lsn = Lsn::MAX;

/// The delete requests, and the settings that determine which of them a flush applies.
#[derive(Clone)]
pub struct FlushDeletes {
    /// Delete requests of all tenants.
    pub lists: Arc<DeleteLists>,
    /// Provides each tenant's deletion mode.
    pub limits: Arc<dyn TenantLimits>,
    /// Used to check whether a request's cancel period has elapsed.
    pub clock: Arc<dyn Clock>,
    /// How long a delete request can be canceled.
    pub cancel_period: Duration,
}

impl FlushDeletes {
    /// Returns the delete rules for a flush that starts now, or `None` if the tenant never had a request.
    ///
    /// The request list comes from the cached table snapshot, which the flush refreshed after the memtable was
    /// sealed. A request that is missing from that snapshot is therefore newer than all entries of the
    /// memtable, so the memtable need not be split for it. The request is not lost either: the block's delete
    /// generation shows readers that they still have to apply it.
    pub(crate) async fn flush_rules(&self, tenant: &TenantId) -> Result<Option<FlushRules>> {
        let Some(compiled) = self.load(tenant).await? else { return Ok(None) };
        let limits = self.limits.for_tenant(tenant);
        Ok(Some(FlushRules::new(&compiled, &limits, self.clock.now(), self.cancel_period)))
    }

    /// Returns the *delete horizon*: the Unix second at which the newest of the requests that have been
    /// purged from the list was accepted, or 0 if none has been purged. Entries received up to that second
    /// may have been deleted by a request that is no longer on record.
    pub(crate) async fn delete_horizon(&self, tenant: &TenantId) -> Result<i64> {
        Ok(self.load(tenant).await?.map_or(0, |compiled| compiled.list.forgotten))
    }

    async fn load(&self, tenant: &TenantId) -> Result<Option<Arc<CompiledList>>> {
        let catalog = self.lists.catalog();
        let snapshot = match catalog.cached(tenant) {
            Some(cached) => cached,
            None => catalog.view(tenant).await?,
        };
        self.lists.for_snapshot(tenant, &snapshot).await
    }
}

/// Removes the entries that match final delete requests, and splits the remaining entries into parts that are
/// written as separate blocks.
///
/// A request applies only to entries received up to its acceptance time. If the memtable also has later
/// entries in the streams and time range of a pending request, they go to a separate part. A block thus never
/// mixes entries that the request covers with matching entries that arrived after it.
pub(crate) fn apply_deletes(memtable: &Arc<Memtable>, rules: Option<&FlushRules>) -> Vec<Arc<Memtable>> {
    let Some(rules) = rules else { return vec![memtable.clone()] };
    let remaining =
        if rules.applied.is_empty() { memtable.clone() } else { without_deleted(memtable, rules) };
    let Some(received) = remaining.received_range() else { return Vec::new() };

    let mut boundaries: Vec<i64> = rules
        .pending_between(received.min, received.max)
        .into_iter()
        .filter(|delete| has_entries_after(&remaining, delete))
        .map(|delete| delete.rule().accepted)
        .collect();
    boundaries.sort_unstable();
    boundaries.dedup();

    if boundaries.is_empty() {
        return vec![remaining];
    }
    split_by_receive_time(&remaining, &boundaries)
}

/// Splits `memtable` after each of `boundaries`, which are sorted Unix seconds. Omits empty parts.
fn split_by_receive_time(memtable: &Memtable, boundaries: &[i64]) -> Vec<Arc<Memtable>> {
    let mut parts = Vec::new();
    for index in 0..=boundaries.len() {
        // An entry's part is the number of boundaries that precede its receive time.
        let part = memtable.filter(|_, row| {
            let received = memtable.batches().received_second(row, ALL_RECORDS);
            boundaries.partition_point(|&boundary| boundary < received) == index
        });
        if part.entries() > 0 {
            parts.push(Arc::new(part));
        }
    }
    parts
}

fn without_deleted(memtable: &Arc<Memtable>, rules: &FlushRules) -> Arc<Memtable> {
    let verdicts: Vec<Verdict<RowRules>> =
        memtable.streams().iter().map(|stream| stream_verdict(&rules.applied, memtable, stream)).collect();
    if verdicts.iter().all(|verdict| *verdict == Verdict::Keep) {
        return memtable.clone();
    }

    let mut filter = DeleteFilter::new(rules.applied.clone());
    Arc::new(memtable.filter(|index, row| match &verdicts[index] {
        Verdict::Keep => true,
        Verdict::Drop => false,
        Verdict::Check(row_rules) => {
            is_retained(&mut filter, row_rules, memtable, &memtable.streams()[index], row, ALL_RECORDS)
        }
    }))
}

/// Returns `true` if the memtable has an entry in the request's streams and time range that was received after
/// the request was accepted.
fn has_entries_after(memtable: &Memtable, delete: &CompiledDelete) -> bool {
    let rule = delete.rule();
    memtable
        .streams()
        .iter()
        .filter(|stream| delete.matches_stream(stream.labels.as_ref()))
        .flat_map(|stream| stream.rows.iter())
        .filter(|row| rule.range.contains(row.timestamp))
        .any(|row| memtable.batches().received_second(row, ALL_RECORDS) > rule.accepted)
}

#[cfg(test)]
mod tests {
    use skald_model::removal::{DeleteRule, RemovalSpec};
    use skald_model::{PushStamp, TimeRange};
    use skald_removal::RemovalRules;
    use skald_runtime::memory::MemoryBudget;

    use super::*;
    use crate::memtable::{BufferedBatch, Row};
    use crate::test_util::{TestEntry, batch, tenant};

    /// The Unix second of a push, and its entries by stream.
    type Push<'a> = (i64, &'a [(&'a str, &'a [TestEntry<'a>])]);

    fn memtable(pushes: &[Push<'_>]) -> Arc<Memtable> {
        let mut memtable = Memtable::new(true);
        for (i, (second, streams)) in pushes.iter().enumerate() {
            let reservation = MemoryBudget::new(1 << 20).try_reserve(1).unwrap();
            let pushed = batch(&tenant("t"), streams);
            let stamp = PushStamp::unnumbered(*second);
            memtable.insert(BufferedBatch::new(pushed, i as u64 + 1, stamp, reservation));
        }
        Arc::new(memtable)
    }

    /// Builds a request that was accepted at the Unix second `accepted` and covers the timestamps of all test
    /// entries.
    fn rule(generation: u64, accepted: i64, query: &str) -> DeleteRule {
        DeleteRule { generation, accepted, range: TimeRange::new(0, 100), query: query.into() }
    }

    /// Builds the rules for a flush from the final (`applied`) and the `pending` requests.
    fn flush_rules(applied: &[DeleteRule], pending: &[DeleteRule]) -> FlushRules {
        let spec = RemovalSpec { generation: 9, deletes: applied.to_vec(), ..RemovalSpec::default() };
        FlushRules {
            generation: 9,
            applied: RemovalRules::compile(&spec).unwrap(),
            pending: pending.iter().map(|r| Arc::new(CompiledDelete::compile(r.clone()).unwrap())).collect(),
        }
    }

    /// Returns the sorted lines of each part.
    fn lines(parts: &[Arc<Memtable>]) -> Vec<Vec<String>> {
        let line = |p: &Memtable, r: &Row| String::from_utf8(p.batches().line(r).to_vec()).unwrap();
        let part_lines = |p: &Arc<Memtable>| {
            let mut lines: Vec<_> =
                p.streams().iter().flat_map(|s| s.rows.iter().map(|r| line(p, r))).collect();
            lines.sort();
            lines
        };
        parts.iter().map(part_lines).collect()
    }

    const A: &[TestEntry<'static>] = &[(5, "a secret", ""), (6, "b", "")];
    const LATE: &[TestEntry<'static>] = &[(7, "late secret", "")];

    #[test]
    fn does_not_copy_memtable_without_matching_deletes() {
        let memtable = memtable(&[(10, &[("a", A)])]);
        let other_stream = flush_rules(&[rule(1, 50, r#"{app="b"}"#)], &[]);
        for rules in [None, Some(flush_rules(&[], &[])), Some(other_stream)] {
            let parts = apply_deletes(&memtable, rules.as_ref());
            assert!(parts.len() == 1 && Arc::ptr_eq(&parts[0], &memtable));
        }
    }

    #[test]
    fn final_deletes_remove_only_earlier_entries() {
        let memtable = memtable(&[(10, &[("a", A), ("b", A)]), (12, &[("a", LATE)])]);
        let parts =
            apply_deletes(&memtable, Some(&flush_rules(&[rule(1, 11, r#"{app="a"} |= "secret""#)], &[])));
        assert_eq!(lines(&parts), [["a secret", "b", "b", "late secret"]]);
        assert_eq!(parts[0].lsn_range(), memtable.lsn_range());
        assert_eq!(parts[0].received_range().map(|r| (r.min, r.max)), Some((10, 12)));
        let parts = apply_deletes(&memtable, Some(&flush_rules(&[rule(1, 12, "{}")], &[])));
        assert_eq!(parts.len(), 0, "all entries are deleted");
    }

    #[test]
    fn splits_memtable_at_cancellable_deletes() {
        let memtable =
            memtable(&[(10, &[("a", A)]), (12, &[("a", LATE), ("b", A)]), (14, &[("a", &[(8, "z", "")])])]);
        let query = r#"{app="a"} |= "secret""#;
        let rules = flush_rules(&[], &[rule(1, 11, query), rule(2, 12, query), rule(3, 99, query)]);
        let parts = apply_deletes(&memtable, Some(&rules));
        assert_eq!(lines(&parts), [vec!["a secret", "b"], vec!["a secret", "b", "late secret"], vec!["z"]]);
        let seconds: Vec<_> = parts.iter().map(|p| p.received_range().map(|r| (r.min, r.max))).collect();
        assert_eq!(seconds, [Some((10, 10)), Some((12, 12)), Some((14, 14))]);
        // The stream has no entries after the request, so no split is needed.
        assert_eq!(
            apply_deletes(&memtable, Some(&flush_rules(&[], &[rule(1, 12, r#"{app="b"}"#)]))).len(),
            1
        );
    }
}
