//! Resolves the retention rules and delete requests of a tenant for a snapshot of its table.

use std::sync::Arc;

use skald_cache::{Cache, Policy};
use skald_model::limits::DeletionMode;
use skald_model::{Error, Limits, Result, Retention, TenantId, TenantLimits, Timestamp};
use skald_storage::table::{Catalog, TableView};

use crate::clock_guard::ClockGuard;
use crate::lists::{CompiledList, DeleteLists};
use crate::rules::RemovalRules;

/// Combines a tenant's retention limits and delete requests into [`RemovalRules`].
#[derive(Clone)]
pub struct Resolver {
    catalog: Arc<Catalog>,
    clock_guard: Option<Arc<ClockGuard>>,
    lists: Arc<DeleteLists>,
    pub(crate) limits: Arc<dyn TenantLimits>,
    retention_enabled: bool,
    retention_cache: Cache<TenantId, CachedRetention>,
}

#[derive(Clone)]
struct CachedRetention {
    /// The limits that `rules` were compiled from. The entry is stale once this `Arc` is replaced.
    limits: Arc<Limits>,
    rules: Arc<Retention>,
}

/// The maximum number of tenants whose compiled retention rules are cached.
const CACHE_CAPACITY: u64 = 1024;

impl Resolver {
    /// Creates a resolver for the delete requests in `catalog` and the retention rules in `limits`.
    pub fn new(catalog: Arc<Catalog>, limits: Arc<dyn TenantLimits>, retention_enabled: bool) -> Self {
        let lists = Arc::new(DeleteLists::new(catalog.clone()));
        let retention_cache = Cache::new(Policy::new(CACHE_CAPACITY));
        Self { catalog, clock_guard: None, lists, limits, retention_enabled, retention_cache }
    }

    /// Makes the resolver evaluate retention at the time that `guard` trusts. The guard ignores a wall clock
    /// that jumps far ahead, which would otherwise make entries expire early.
    #[must_use]
    pub fn with_clock_guard(self, guard: Arc<ClockGuard>) -> Self {
        Self { clock_guard: Some(guard), ..self }
    }

    /// Returns the time at which retention is evaluated when the wall clock reads `now`.
    pub fn retention_time(&self, now: Timestamp) -> Timestamp {
        self.clock_guard.as_ref().map_or(now, |guard| guard.clamp(now))
    }

    /// Returns `true` if retention is enabled, and the purpose of the store allowed it when that was last read.
    pub fn expires_entries(&self) -> bool {
        self.retention_enabled && self.catalog.allows_retention()
    }

    /// Returns the store of delete lists. Each tenant has one list, which holds its delete requests.
    pub fn lists(&self) -> &Arc<DeleteLists> {
        &self.lists
    }

    /// Returns the rules for queries of `table` at `now`.
    ///
    /// # Errors
    /// Fails if the delete list cannot be loaded, or if the retention rules are invalid.
    pub async fn query_rules(
        &self,
        tenant: &TenantId,
        table: &TableView,
        now: Timestamp,
    ) -> Result<RemovalRules> {
        let limits = self.limits.for_tenant(tenant);
        let loaded = match limits.deletion_mode {
            DeletionMode::Disabled => None,
            DeletionMode::FilterOnly | DeletionMode::FilterAndDelete => {
                self.lists.for_snapshot(tenant, table).await?
            }
        };

        if self.retention_enabled {
            Box::pin(self.catalog.refresh_purpose_for(tenant, table)).await?;
        }
        let retention = self.retention(tenant, &limits)?;
        let has_size_limit = self.expires_entries() && limits.retention_bytes > 0;
        if loaded.is_none() && retention.is_empty() && !has_size_limit {
            return Ok(RemovalRules::default());
        }

        let CompiledList { list, deletes } = &*loaded.unwrap_or_default();
        let rules = RemovalRules::new(list.generation, deletes.clone(), &retention, self.retention_time(now));
        if has_size_limit {
            rules.with_table_size_limit(table, limits.retention_bytes).await
        } else {
            Ok(rules)
        }
    }

    /// Returns only the age-based retention rules at `now`. Needs no snapshot.
    ///
    /// # Errors
    /// Fails if the retention rules are invalid.
    pub fn expiry_rules(&self, tenant: &TenantId, now: Timestamp) -> Result<RemovalRules> {
        let retention = self.retention(tenant, &self.limits.for_tenant(tenant))?;
        // There are no delete requests, so the version of the delete list is 0.
        Ok(RemovalRules::new(0, Arc::default(), &retention, self.retention_time(now)))
    }

    /// Returns the compiled retention rules of a tenant. They are empty unless [entries expire](Self::expires_entries).
    ///
    /// # Errors
    /// Fails if the retention rules are invalid.
    pub fn retention(&self, tenant: &TenantId, limits: &Arc<Limits>) -> Result<Arc<Retention>> {
        if !self.expires_entries() || (limits.retention_period == 0 && limits.retention_stream.is_empty()) {
            return Ok(Arc::default());
        }
        if let Some(cached) = self.retention_cache.get(tenant)
            && Arc::ptr_eq(&cached.limits, limits)
        {
            return Ok(cached.rules);
        }
        let rules = Retention::from_limits(limits)
            .map_err(|e| Error::internal(format!("invalid retention limits of tenant {tenant}: {e}")))?;
        let rules = Arc::new(rules);
        self.retention_cache
            .insert(tenant.clone(), CachedRetention { limits: limits.clone(), rules: rules.clone() });
        Ok(rules)
    }
}
