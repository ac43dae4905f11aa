//! The [`RemovalPolicy`] that applies retention and delete requests.
//!
//! The rules give a `Verdict` for each block: keep all of its entries, drop all of them, or check them
//! individually.

use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use skald_cache::Cache;
use skald_model::time::TimestampExt as _;
use skald_model::{Result, TenantId, TenantLimits, Timestamp, Verdict};
use skald_removal::{ClockGuard, EntrySource, Resolver, RewriteReason, RewriteRules};
use skald_runtime::Clock;
use skald_storage::block::BlockSummary;
use skald_storage::rewrite::Removal;
use skald_storage::table::{BlockEntry, Catalog, TableView};

use crate::archive::ExpiredRows;
use crate::removal::{ArchiveSelector, RemovalPlan, RemovalPolicy};

/// The maximum number of blocks cached as having no expired stream.
const EXPIRY_CACHE_CAPACITY: u64 = 100_000;
/// How long a block without an expired stream is not checked again.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Removes entries that have expired under a tenant's retention limits or that match a delete request.
pub struct RetentionAndDeletes {
    catalog: Arc<Catalog>,
    resolver: Resolver,
    clock: Arc<dyn Clock>,
    cancel_period: Duration,
    flush_drain_time: Duration,
    /// Per block path, the time at which its streams are next checked for expiry.
    next_expiry_check: Cache<(TenantId, String), Timestamp>,
    /// The time until which a day is assumed to have nothing to remove. The key is a hash of the day's blocks and
    /// rules, so a change to either causes a new check.
    clean_days: Cache<(TenantId, u64), Timestamp>,
}

/// The paths of the blocks that have entries to remove.
#[derive(Default)]
struct DueBlocks {
    drop: Vec<String>,
    rewrite: Vec<String>,
}

impl DueBlocks {
    fn count(&self) -> usize {
        self.drop.len() + self.rewrite.len()
    }
}

impl RetentionAndDeletes {
    /// Creates a policy from the retention rules in `limits` and the delete requests stored in `catalog`.
    ///
    /// An ingester may start a flush before it learns of a delete request, and so commit entries that the
    /// request matches. `flush_drain_time` bounds how long such a flush takes. After a request's cancel
    /// period has ended, the policy waits at least this long before it marks the request as processed.
    pub fn new(
        catalog: Arc<Catalog>,
        limits: Arc<dyn TenantLimits>,
        clock: Arc<dyn Clock>,
        config: &skald_removal::Config,
        flush_drain_time: Duration,
    ) -> Self {
        let recent_checks =
            skald_cache::Policy::new(EXPIRY_CACHE_CAPACITY).time_to_live(EXPIRY_CHECK_INTERVAL);
        Self {
            resolver: Resolver::new(catalog.clone(), limits, config.retention_enabled),
            catalog,
            clock,
            cancel_period: config.delete_request_cancel_period,
            flush_drain_time,
            next_expiry_check: Cache::new(recent_checks),
            clean_days: Cache::new(recent_checks),
        }
    }

    /// Evaluates retention at the time that `guard` allows, so that a jump of the wall clock does not expire
    /// entries early.
    #[must_use]
    pub fn with_clock_guard(self, guard: Arc<ClockGuard>) -> Self {
        Self { resolver: self.resolver.with_clock_guard(guard), ..self }
    }

    async fn rules(&self, tenant: &TenantId, table: &TableView, now: Timestamp) -> Result<RewriteRules> {
        self.resolver.rewrite_rules(tenant, table, now, self.cancel_period, self.flush_drain_time).await
    }

    /// Removes the requests that were processed long ago from the tenant's list, unless vacuum has quarantined a
    /// block. Such a block is not in the table, but may hold entries that the table lacks. A repair may add it to
    /// the table later, and the old requests must then still apply to it.
    async fn purge_old_requests(&self, tenant: &TenantId, table: &TableView, now: Timestamp) -> Result<()> {
        let lists = self.resolver.lists();
        let Some(loaded) = lists.for_snapshot(tenant, table).await? else { return Ok(()) };

        let has_old_requests = loaded.list.without_expired(now).is_some();
        if has_old_requests && !crate::vacuum::load_state(&self.catalog, tenant).await?.has_quarantined() {
            lists.expire(tenant, now).await?;
        }
        Ok(())
    }

    /// Checks the days that a rule may affect, except for those that were recently found to be clean.
    async fn find_due_blocks(
        &self,
        tenant: &TenantId,
        table: &TableView,
        rules: &RewriteRules,
    ) -> Result<DueBlocks> {
        let now = self.clock.now();
        let mut due = DueBlocks::default();
        for (date, summary) in table.day_summaries().await? {
            if !rules.applied.may_affect_day(date) {
                continue;
            }

            let mut hasher = DefaultHasher::new();
            hasher.write_u64(summary.fingerprint);
            rules.applied.hash_for_day(date, &mut hasher);
            let key = (tenant.clone(), hasher.finish());
            if self.clean_days.get(&key).is_some_and(|until| now < until) {
                continue;
            }

            let due_before = due.count();
            for block in table.day(date).await?.iter() {
                self.check_block(tenant, block, rules, &mut due).await;
            }
            if due.count() == due_before {
                self.clean_days.insert(key, now.plus(EXPIRY_CHECK_INTERVAL));
            }
        }
        Ok(due)
    }

    async fn check_block(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        rules: &RewriteRules,
        due: &mut DueBlocks,
    ) {
        match rules.block_verdict(block) {
            Verdict::Keep => {}
            Verdict::Drop => due.drop.push(block.path.clone()),
            Verdict::Check(RewriteReason::Deletes) => due.rewrite.push(block.path.clone()),
            // If the block is unreadable, its rewrite reports the error without blocking other rewrites.
            Verdict::Check(RewriteReason::Expiry) => {
                if self.has_expired_stream(tenant, block, rules).await.unwrap_or(true) {
                    due.rewrite.push(block.path.clone());
                }
            }
        }
    }

    /// Returns whether at least one stream in the block has expired entirely.
    async fn has_expired_stream(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        rules: &RewriteRules,
    ) -> Result<bool> {
        let key = (tenant.clone(), block.path.clone());
        let now = self.clock.now();
        if self.next_expiry_check.get(&key).is_some_and(|until| now < until) {
            return Ok(false);
        }

        let expired = skald_removal::has_expired_stream(&self.catalog, tenant, block, &rules.applied).await?;
        if !expired {
            self.next_expiry_check.insert(key, now.plus(EXPIRY_CHECK_INTERVAL));
        }
        Ok(expired)
    }
}

#[async_trait]
impl RemovalPolicy for RetentionAndDeletes {
    fn trusted_time(&self, now: Timestamp) -> Timestamp {
        self.resolver.retention_time(now)
    }

    async fn confirm(&self, plan: &RemovalPlan) -> Result<bool> {
        if !plan.expires_entries {
            return Ok(true);
        }
        // The store may have become an archive.
        self.catalog.refresh_purpose().await?;
        Ok(self.resolver.expires_entries())
    }

    async fn removal(&self, tenant: &TenantId, table: &TableView) -> Result<Arc<dyn Removal>> {
        if self.resolver.expires_entries() {
            self.catalog.refresh_purpose().await?;
        }
        Ok(Arc::new(self.rules(tenant, table, self.clock.now()).await?.applied))
    }

    async fn plan(&self, tenant: &TenantId, table: &TableView) -> Result<RemovalPlan> {
        let now = self.clock.now();
        // Retention can end at any time but never begins, so this covers the rules below.
        let expires_entries = self.resolver.expires_entries();
        let rules = self.rules(tenant, table, now).await?;

        if !rules.completed.is_empty() {
            self.resolver.lists().mark_processed(tenant, &rules.completed, now).await?;
            tracing::info!(%tenant, requests = rules.completed.join(","), "delete requests processed");
        }
        self.purge_old_requests(tenant, table, self.trusted_time(now)).await?;

        let DueBlocks { drop, rewrite } = self.find_due_blocks(tenant, table, &rules).await?;
        let removal: Arc<dyn Removal> = Arc::new(rules.applied.clone());
        let rules = Arc::new(rules);
        Ok(RemovalPlan {
            archive_selector: archive_selector(rules.clone(), removal.clone()),
            removal,
            drop,
            rewrite,
            pending_requests: rules.unprocessed_times.clone(),
            completed_requests: rules.completed.len(),
            expires_entries,
            merge_key: Arc::new(move |b: &BlockEntry| rules.merge_key(b)),
        })
    }
}

/// Selects the entries to archive when rewrites apply `removal`. Entries that match a delete request are
/// never archived, even if the request can still be cancelled, because nothing is deleted from an archive.
fn archive_selector(rules: Arc<RewriteRules>, removal: Arc<dyn Removal>) -> Arc<ArchiveSelector> {
    let all_deletes = rules.all_deletes();
    let deletes: Arc<dyn Removal> = Arc::new(all_deletes.clone());
    let expired: Arc<dyn Removal> = Arc::new(ExpiredRows { deletes: deletes.clone(), removal });

    Arc::new(move |block| {
        let BlockSummary { min_ts, max_ts, .. } = block.summary;
        // The result says what the archive keeps, so a block that the table drops yields `Keep`.
        if rules.block_verdict(block) == Verdict::Drop {
            if all_deletes.may_affect(&EntrySource::from(&block.origin), min_ts, max_ts) {
                Verdict::Check(deletes.clone())
            } else {
                Verdict::Keep
            }
        } else if rules.may_expire(block) {
            Verdict::Check(expired.clone())
        } else {
            Verdict::Drop
        }
    })
}
