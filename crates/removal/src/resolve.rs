//! The removal rules of a tenant at one version of its table.

use std::sync::Arc;

use skald_model::limits::DeletionMode;
use skald_model::{Error, Limits, Result, Retention, TenantId, TenantLimits, Timestamp};
use skald_storage::table::{Catalog, Snapshot};

use crate::clock_guard::ClockGuard;
use crate::lists::{CompiledList, DeleteLists};
use crate::rules::RemovalRules;

/// Puts the retention rules and the delete requests of tenants together.
#[derive(Clone)]
pub struct Resolver {
    clock_guard: Option<Arc<ClockGuard>>,
    lists: Arc<DeleteLists>,
    pub(crate) limits: Arc<dyn TenantLimits>,
    pub(crate) retention_enabled: bool,
    compiled: moka::sync::Cache<TenantId, CompiledLimits>,
}

/// The retention rules of a tenant, compiled.
#[derive(Clone)]
struct CompiledLimits {
    /// The limits that the rules are from.
    limits: Arc<Limits>,
    rules: Arc<Retention>,
}

/// The most tenants whose compiled rules are kept.
const COMPILED_MAX: u64 = 1024;

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resolver").field("retention_enabled", &self.retention_enabled).finish_non_exhaustive()
    }
}

impl Resolver {
    /// A resolver for the delete requests beside the tables of `catalog` and the retention rules in `limits`.
    pub fn new(catalog: Arc<Catalog>, limits: Arc<dyn TenantLimits>, retention_enabled: bool) -> Self {
        let lists = Arc::new(DeleteLists::new(catalog));
        Self {
            clock_guard: None,
            lists,
            limits,
            retention_enabled,
            compiled: moka::sync::Cache::new(COMPILED_MAX),
        }
    }

    /// Evaluates retention at the time that `guard` trusts.
    #[must_use]
    pub fn with_clock_guard(self, guard: Arc<ClockGuard>) -> Self {
        Self { clock_guard: Some(guard), ..self }
    }

    /// Returns the time by which retention is evaluated when the clock shows `now`.
    pub fn retention_time(&self, now: Timestamp) -> Timestamp {
        self.clock_guard.as_ref().map_or(now, |guard| guard.clamp(now))
    }

    /// The lists of delete requests.
    pub fn lists(&self) -> &Arc<DeleteLists> {
        &self.lists
    }

    /// Returns the rules for queries of `snapshot` at `now`.
    pub async fn at(&self, tenant: &TenantId, snapshot: &Snapshot, now: Timestamp) -> Result<RemovalRules> {
        let limits = self.limits.of(tenant);
        let loaded = match limits.deletion_mode {
            DeletionMode::Disabled => None,
            DeletionMode::FilterOnly | DeletionMode::FilterAndDelete => {
                self.lists.at(tenant, snapshot).await?
            }
        };
        let retention = self.retention(tenant, &limits)?;
        let sized = self.retention_enabled && limits.retention_bytes > 0;
        if loaded.is_none() && retention.is_empty() && !sized {
            return Ok(RemovalRules::default());
        }
        let CompiledList { list, deletes } = &*loaded.unwrap_or_default();
        let rules = RemovalRules::new(list.generation, deletes.clone(), &retention, self.retention_time(now));
        match sized {
            true => Ok(rules.with_size(snapshot.blocks.iter().map(|b| &**b), limits.retention_bytes)),
            false => Ok(rules),
        }
    }

    /// Returns the rules of retention by age at `now`, without a look at the table.
    pub fn expired(&self, tenant: &TenantId, now: Timestamp) -> Result<RemovalRules> {
        let retention = self.retention(tenant, &self.limits.of(tenant))?;
        Ok(RemovalRules::new(0, Arc::default(), &retention, self.retention_time(now)))
    }

    /// Returns the retention rules of a tenant; none if retention is off.
    pub fn retention(&self, tenant: &TenantId, limits: &Arc<Limits>) -> Result<Arc<Retention>> {
        if !self.retention_enabled || (limits.retention_period == 0 && limits.retention_stream.is_empty()) {
            return Ok(Arc::default());
        }
        if let Some(known) = self.compiled.get(tenant)
            && Arc::ptr_eq(&known.limits, limits)
        {
            return Ok(known.rules);
        }
        let rules = Retention::of(limits)
            .map_err(|e| Error::internal(format!("the limits of tenant {tenant} cannot be used: {e}")))?;
        let rules = Arc::new(rules);
        self.compiled.insert(tenant.clone(), CompiledLimits { limits: limits.clone(), rules: rules.clone() });
        Ok(rules)
    }
}
