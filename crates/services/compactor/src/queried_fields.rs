//! Cache of the fields that each tenant's queries use, as counted by the query frontends. Rewrites prefer
//! them for field columns.
//!
//! A field is a value that the `json` or `logfmt` stage extracts. With a column, queries read it without
//! parsing lines.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skald_model::TenantId;
use skald_storage::usage::UsageStore;
use tokio::time::Instant;

use crate::Compactor;

/// How often the counts are reloaded. Frontends write them at the same interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15 * 60);

#[derive(Default)]
pub(crate) struct QueriedFieldsCache(Mutex<HashMap<TenantId, CachedFields>>);

/// The queried fields of one tenant, most used first.
struct CachedFields {
    loaded_at: Instant,
    fields: Arc<[String]>,
}

impl QueriedFieldsCache {
    pub(crate) fn retain(&self, keep: impl Fn(&TenantId) -> bool) {
        self.0.lock().retain(|tenant, _| keep(tenant));
    }
}

impl Compactor {
    /// Returns the fields that the tenant's queries use, most used first. Returns none if loading fails, so
    /// that the merge can proceed.
    pub(crate) async fn queried_fields(&self, tenant: &TenantId) -> Arc<[String]> {
        if let Some(cached) = self.queried_fields.0.lock().get(tenant)
            && cached.loaded_at.elapsed() < REFRESH_INTERVAL
        {
            return cached.fields.clone();
        }

        let usage_store = UsageStore::for_fields(self.deps.catalog.store().clone());
        let fields: Arc<[String]> = match usage_store.load(tenant, self.now_seconds()).await {
            Ok(usage) => usage.into_iter().map(|(name, _)| name).collect(),
            Err(error) => {
                tracing::warn!(%tenant, %error, "failed to load field usage");
                return Arc::default();
            }
        };

        let cached = CachedFields { loaded_at: Instant::now(), fields: fields.clone() };
        self.queried_fields.0.lock().insert(tenant.clone(), cached);
        fields
    }
}
