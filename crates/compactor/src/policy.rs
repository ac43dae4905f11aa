//! Retention and delete requests as a policy for the compactor.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use skald_model::{Result, TenantId, TenantLimits, Timestamp, Verdict};
use skald_removal::{ClockGuard, EntrySource, Resolver, RewriteReason, RewriteRules};
use skald_runtime::Clock;
use skald_storage::block::BlockSummary;
use skald_storage::rewrite::Removal;
use skald_storage::table::{BlockEntry, Catalog, Snapshot};

use crate::archive::Expired;
use crate::removal::{Archived, RemovalPlan, RemovalPolicy};

/// The most blocks of which the policy remembers that no stream has expired.
const LOOKED_AT_MAX: u64 = 100_000;

/// Removes what has expired by the limits of tenants, and what delete requests name.
pub struct RetentionAndDeletes {
    catalog: Arc<Catalog>,
    resolver: Resolver,
    clock: Arc<dyn Clock>,
    cancel_period: Duration,
    settle: Duration,
    /// For each block, by its path, the time until which its streams need not be looked at again.
    looked_at: moka::sync::Cache<(TenantId, String), Timestamp>,
}

impl RetentionAndDeletes {
    /// The policy of the retention rules in `limits` and the delete requests beside the tables of `catalog`. A request counts as
    /// carried out once flushes that did not know it have had the time `settle` to end.
    pub fn new(
        catalog: Arc<Catalog>,
        limits: Arc<dyn TenantLimits>,
        clock: Arc<dyn Clock>,
        config: &skald_removal::Config,
        settle: Duration,
    ) -> Self {
        Self {
            resolver: Resolver::new(catalog.clone(), limits, config.retention_enabled),
            catalog,
            clock,
            cancel_period: config.delete_request_cancel_period,
            settle,
            looked_at: moka::sync::Cache::new(LOOKED_AT_MAX),
        }
    }

    /// Evaluates retention at the time that `guard` trusts.
    #[must_use]
    pub fn with_clock_guard(self, guard: Arc<ClockGuard>) -> Self {
        Self { resolver: self.resolver.with_clock_guard(guard), ..self }
    }

    /// Returns true if all entries of any stream in the block have expired.
    async fn has_expired(&self, tenant: &TenantId, block: &BlockEntry, rules: &RewriteRules) -> Result<bool> {
        let key = (tenant.clone(), block.path.clone());
        let now = self.clock.now();
        if self.looked_at.get(&key).is_some_and(|until| now < until) {
            return Ok(false);
        }
        let expired = skald_removal::plan::has_expired(&self.catalog, tenant, block, &rules.applied).await?;
        if !expired {
            self.looked_at.insert(key, now.saturating_add(LOOK_AGAIN_AFTER));
        }
        Ok(expired)
    }
}

/// After a look at the streams of a block found none that has expired, the block is not read again for this long.
const LOOK_AGAIN_AFTER: i64 = 3600 * skald_model::time::SECOND;

#[async_trait]
impl RemovalPolicy for RetentionAndDeletes {
    fn trusted_time(&self, now: Timestamp) -> Timestamp {
        self.resolver.retention_time(now)
    }

    async fn plan(&self, tenant: &TenantId, snapshot: &Snapshot) -> Result<RemovalPlan> {
        let now = self.clock.now();
        let rules = self.resolver.at_rewrite(tenant, snapshot, now, self.cancel_period, self.settle).await?;
        if !rules.finished.is_empty() {
            self.resolver.lists().mark_processed(tenant, &rules.finished, now).await?;
            tracing::info!(%tenant, requests = rules.finished.join(","), "delete requests carried out");
        }
        let (lists, trusted_now) = (self.resolver.lists(), self.trusted_time(now));
        // A quarantined block may return to the table, and old requests must apply to it then.
        if lists
            .at(tenant, snapshot)
            .await?
            .is_some_and(|loaded| loaded.list.without_expired(trusted_now).is_some())
            && !crate::vacuum::marks(&self.catalog, tenant).await?.has_quarantined()
        {
            lists.expire(tenant, trusted_now).await?;
        }
        let (mut drop, mut rewrite) = (Vec::new(), Vec::new());
        for block in snapshot.blocks.iter() {
            let is_due = match rules.block(block) {
                Verdict::Keep => false,
                Verdict::Drop => {
                    drop.push(block.path.clone());
                    false
                }
                Verdict::Check(RewriteReason::Deletes) => true,
                // If the block cannot be read, its rewrite reports that without stopping the others.
                Verdict::Check(RewriteReason::Expiry) => {
                    self.has_expired(tenant, block, &rules).await.unwrap_or(true)
                }
            };
            if is_due {
                rewrite.push(block.path.clone());
            }
        }
        let removal: Arc<dyn Removal> = Arc::new(rules.applied.clone());
        let rules = Arc::new(rules);
        let archived = archived(rules.clone(), removal.clone());
        let (open_requests, finished_requests) = (rules.open.clone(), rules.finished.len());
        let group = Arc::new(move |b: &BlockEntry| rules.group(b));
        Ok(RemovalPlan { removal, drop, rewrite, group, archived, open_requests, finished_requests })
    }
}

/// Decides which entries of blocks the archive gets when rewrites apply `removal`. It never gets entries that a delete request
/// names, even if the request can still be cancelled, because nothing is deleted from an archive.
fn archived(rules: Arc<RewriteRules>, removal: Arc<dyn Removal>) -> Arc<Archived> {
    let all_deletes = rules.all_deletes();
    let deletes: Arc<dyn Removal> = Arc::new(all_deletes.clone());
    let expired: Arc<dyn Removal> = Arc::new(Expired { deletes: deletes.clone(), removal });
    Arc::new(move |block| {
        let BlockSummary { min_ts, max_ts, .. } = block.summary;
        if rules.block(block) == Verdict::Drop {
            match all_deletes.may_concern(&EntrySource::from(&block.origin), min_ts, max_ts) {
                false => Verdict::Keep,
                true => Verdict::Check(deletes.clone()),
            }
        } else if rules.may_expire(block) {
            Verdict::Check(expired.clone())
        } else {
            Verdict::Drop
        }
    })
}
