//! Keeps the stored aggregates of the most used leaves current, so that a panel that was answered yesterday need not read a
//! day of new blocks.
//!
//! After each compaction interval, a *pass* aggregates the blocks that merges have written since. It runs the same tasks
//! as a query, but one at a time, and rests between them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skald_logql::{Expr, MetricQuery, parse_canonical};
use skald_model::time::{SECOND, epoch_day};
use skald_model::{Error, Kind, Result, TenantId, TimeRange, Verdict};
use skald_regex::RegexBudget;
use skald_removal::RemovalRules;
use skald_rpc::tasks::MetricTask;
use skald_runtime::CancellationToken;
use skald_storage::aggregates::AggregateStore;
use skald_storage::table::{DayBlocks, DaySummary, TableView};
use skald_storage::usage::UsageStore;
use tokio::time::{Instant, sleep};

use super::cached::CachedLeaf;
use crate::admission::is_blocked;
use crate::log_query::ArrivalOrder;
use crate::queriers::Route;
use crate::results_cache::ResultsCache;
use crate::usage::Subject;
use crate::{Freshness, Frontend, with_timeout};

/// A task is followed by a rest that is this many times as long, so refreshing takes a tenth of one core at most.
const REST_FACTOR: u32 = 9;
/// A pass ends after about this long, and the next begins with the most used leaves again.
const MAX_PASS_TIME: Duration = Duration::from_secs(15 * 60);
/// One query gives a leaf this score for four days, which covers a weekend.
const MIN_SCORE: f64 = 0.25;
/// Today and this many days before it are aggregated for every leaf. Older days are only for the leaves that have queried them.
const RECENT_DAYS: i32 = 1;
/// So is a day up to this old that has just received entries, and that nobody has queried yet.
const MAX_BACKFILL_DAYS: i32 = 31;

pub(crate) struct Refresher {
    frontend: Frontend,
    cache: Arc<ResultsCache>,
    /// Identifies the frontend in the store.
    name: String,
    usage: UsageStore,
}

/// The fingerprint of each day of a table when it was last refreshed.
type Refreshed = BTreeMap<i32, u64>;

/// A day with new blocks.
struct ChangedDay {
    date: i32,
    blocks: DayBlocks,
    /// The hashes of the leaves to refresh, or `None` for all.
    leaves: Option<BTreeSet<u128>>,
}

impl Refresher {
    pub(crate) fn new(frontend: Frontend, cache: Arc<ResultsCache>, name: &str) -> Self {
        let usage = UsageStore::for_leaves(frontend.catalog.store().clone());
        Self { frontend, cache, name: name.to_owned(), usage }
    }

    pub(crate) async fn run(self, token: CancellationToken) {
        let mut tables = BTreeMap::new();
        while token.run_until_cancelled(sleep(self.frontend.refresh_interval)).await.is_some() {
            if let Some(Err(error)) = token.run_until_cancelled(Box::pin(self.run_pass(&mut tables))).await {
                self.cache.report_failure("refresh", &error);
            }
        }
    }

    async fn run_pass(&self, tables: &mut BTreeMap<TenantId, Refreshed>) -> Result<()> {
        self.frontend.save_usage(Subject::Leaves, &self.name).await;
        let tenants = self.usage.tenants(self.now_seconds()).await.map_err(unavailable)?;
        tables.retain(|tenant, _| tenants.contains(tenant));

        let end = Instant::now() + MAX_PASS_TIME;
        for (tenant, remaining) in tenants.iter().zip((1..=tenants.len() as u32).rev()) {
            let deadline = Instant::now() + end.saturating_duration_since(Instant::now()) / remaining;
            if let Err(error) =
                self.refresh_table(tenant, tables.entry(tenant.clone()).or_default(), deadline).await
            {
                self.cache.report_failure("refresh", &error);
            }
        }
        Ok(())
    }

    #[tracing::instrument(name = "query_frontend::refresh", level = "debug", parent = None, skip_all, fields(%tenant))]
    async fn refresh_table(
        &self,
        tenant: &TenantId,
        refreshed: &mut Refreshed,
        deadline: Instant,
    ) -> Result<()> {
        let table = self.frontend.snapshot(tenant, Freshness::Latest).await?;
        let current = self.fingerprints(&table).await?;
        if refreshed.is_empty() {
            // Reading all stored aggregates after each restart would cost more than the few changes that this misses.
            let written = self.recently_written(&table);
            refreshed.extend(current.iter().filter(|(date, _)| !written.contains(date)));
        }

        let changed = self.changed_days(tenant, &table, &current, refreshed).await?;
        if !changed.is_empty() {
            let _write = self.cache.write_on_drop();
            let rules = self.frontend.query_rules(tenant, &table).await?;
            let leaves = self.usage.load(tenant, self.now_seconds()).await.map_err(unavailable)?;
            for (name, _) in leaves.into_iter().filter(|(_, score)| *score >= MIN_SCORE) {
                match self.refresh_leaf(tenant, name.into(), &changed, &rules, deadline).await {
                    Ok(()) if Instant::now() >= deadline => return Ok(()),
                    Err(error) if error.kind == Kind::Unavailable => return Err(error),
                    Err(error) if error.kind == Kind::Internal => {
                        self.cache.report_failure("refresh", &error);
                    }
                    // Those who run the query see its own errors.
                    Ok(()) | Err(_) => {}
                }
            }
        }
        *refreshed = current;
        Ok(())
    }

    /// Returns the fingerprint of each day. That of a recent day ignores its frequent flushes.
    async fn fingerprints(&self, table: &TableView) -> Result<Refreshed> {
        let mut days: Refreshed =
            table.day_summaries().await?.into_iter().map(|(date, day)| (date, day.fingerprint)).collect();
        for (date, fingerprint) in days.range_mut(self.first_recent_date()..) {
            let blocks = table.day(*date).await?;
            let compacted = blocks.iter().filter(|block| block.origin.level > 0);
            *fingerprint = DaySummary::fingerprint(compacted.map(|block| (&*block.path, block.size())));
        }
        Ok(days)
    }

    /// Returns the days whose fingerprints differ, newest first.
    async fn changed_days(
        &self,
        tenant: &TenantId,
        table: &TableView,
        current: &Refreshed,
        refreshed: &Refreshed,
    ) -> Result<Vec<ChangedDay>> {
        let store = AggregateStore::new(&self.frontend.catalog, tenant);
        let mut backfilled = self.recently_written(table);
        backfilled.retain(|date| *date >= epoch_day(self.frontend.clock.now()) - MAX_BACKFILL_DAYS);

        let mut changed = Vec::new();
        for (&date, fingerprint) in current.iter().rev() {
            if refreshed.get(&date) == Some(fingerprint) {
                continue;
            }

            let mut leaves: Option<BTreeSet<_>> = None;
            if date < self.first_recent_date() {
                let stored: BTreeSet<_> =
                    store.list_day(date).await?.iter().map(|object| object.name.leaf).collect();
                leaves = (!stored.is_empty() || !backfilled.contains(&date)).then_some(stored);
            }
            if !leaves.as_ref().is_some_and(BTreeSet::is_empty) {
                changed.push(ChangedDay { date, blocks: table.day(date).await?, leaves });
            }
        }
        Ok(changed)
    }

    async fn refresh_leaf(
        &self,
        tenant: &TenantId,
        name: Arc<str>,
        days: &[ChangedDay],
        rules: &RemovalRules,
        deadline: Instant,
    ) -> Result<()> {
        let frontend = &self.frontend;
        let limits = frontend.limits.for_tenant(tenant);
        for day in days {
            let Some(leaf) = self.compile(tenant, name.clone(), day.date).await? else { break };
            if day.leaves.as_ref().is_some_and(|leaves| !leaves.contains(&leaf.key.hash)) {
                continue;
            }

            let mut wanted: Vec<_> = day.blocks.iter().collect();
            wanted.retain(|block| {
                block.origin.level > 0
                    && block.summary.may_contain(&leaf.leaf.selector, TimeRange::ALL)
                    && rules.block_verdict(block) != Verdict::Drop
            });
            let mut blocks = leaf.look_up(&day.blocks, &wanted, rules, &ArrivalOrder::default()).await;
            blocks.retain(|block| leaf.plan_hit(block).is_none());

            for block in blocks {
                let block = Arc::new(block);
                let started = Instant::now();
                let route = Route { tenant, key: &block.entry.path, querier: None };
                let result = with_timeout(&limits, leaf.compute(frontend, &block, route)).await.map(drop);

                frontend.metrics.refresh_seconds.inc_by(started.elapsed().as_secs_f64());
                sleep(started.elapsed() * REST_FACTOR).await;
                if result.is_err() || Instant::now() >= deadline {
                    return result;
                }
            }
        }
        Ok(())
    }

    /// Compiles the leaf with this `name` for an instant query whose window is the day `date`.
    async fn compile(&self, tenant: &TenantId, name: Arc<str>, date: i32) -> Result<Option<Arc<CachedLeaf>>> {
        let end = TimeRange::for_day(date).end - 1;
        let task = MetricTask {
            tenant: tenant.clone(),
            query: name,
            summary: None,
            start: end,
            end,
            step: 0,
            max_bytes: u64::MAX,
            removals: None,
        };
        let mut budget = RegexBudget::new(self.frontend.memory.bounds().expression_bytes);
        let cache = self.cache.clone();
        let limits = self.frontend.limits.for_tenant(tenant);

        let compile = move |_: &_| {
            let expr = parse_canonical(&task.query, &mut budget)?;
            if is_blocked(&task.query, &expr, &limits.blocked_queries) {
                return Ok(None);
            }
            let Expr::Metric(expr) = expr else { return Ok(None) };
            Ok(MetricQuery::compile(&expr)?
                .leaves()
                .first()
                .and_then(|leaf| CachedLeaf::new(&cache, leaf, &task)))
        };
        self.frontend.compute(tenant, compile).await
    }

    /// Returns the days that have received entries during the recent days.
    fn recently_written(&self, table: &TableView) -> Vec<i32> {
        table.dates_received_since(TimeRange::for_day(self.first_recent_date()).start / SECOND)
    }

    fn first_recent_date(&self) -> i32 {
        epoch_day(self.frontend.clock.now()) - RECENT_DAYS
    }

    fn now_seconds(&self) -> i64 {
        self.frontend.clock.now().div_euclid(SECOND)
    }
}

fn unavailable(error: impl std::fmt::Display) -> Error {
    Error::unavailable(error.to_string())
}
