//! Persistence of delete requests: `<tenant>/_skald/deletes/<generation>.json`, each file a complete list.
//!
//! Updates use optimistic concurrency control. The writer creates the new list under an unused generation, then
//! commits that generation to the tenant's Delta log. If another list was committed in the meantime, it
//! retries. Every query takes a snapshot anyway and finds the current generation there, so a process reads each
//! list only once.
//!
//! A crash between the two steps leaves an unacknowledged list that never takes effect. No other process may
//! commit it later. Flushes and merges do not know about its new request, so they may put entries from before
//! and after the request into one block. The request would then also delete the entries that arrived after
//! it.

use std::sync::Arc;
use std::time::Duration;

use skald_cache::{Cache, Policy};
use skald_model::{Error, Result, TenantId, Timestamp};
use skald_runtime::Backoff;
use skald_storage::table::{self, Catalog, DeleteListCodec, TableHeader};

use crate::delete::CompiledDelete;
use crate::query_cache::CompiledQueryCache;
use crate::requests::{DeleteList, DeleteRequest};
use crate::rules::RemovalRules;

/// The maximum number of cached lists.
const CACHE_CAPACITY: u64 = 1024;
/// How many consecutive generations of a tenant's list are cached. Only running queries need a superseded one.
const CACHED_GENERATIONS: u64 = 4;
/// The maximum number of attempts for an update that conflicts with other processes.
const MAX_ATTEMPTS: u32 = 32;
const BACKOFF: Backoff = Backoff { min: Duration::from_millis(5), max: Duration::from_secs(1) };

/// Decodes and re-encodes delete lists for table checks and repairs.
///
/// `compile` returns the rules for the requests that are processed, or whose generation is at most `applied`.
/// `renumber` gives a list another generation, and replaces a missing or corrupt list with an empty one.
pub const DELETE_LIST_CODEC: DeleteListCodec = DeleteListCodec {
    compile: |bytes, applied| {
        let list = DeleteList::parse(bytes).ok()?;
        let requests = list.requests.iter().filter(|r| r.processed.is_some() || r.generation <= applied);
        let deletes = requests.filter_map(|r| CompiledDelete::compile(r.rule()).ok()).map(Arc::new).collect();
        Some(Arc::new(RemovalRules { deletes, ..RemovalRules::default() }))
    },
    renumber: |bytes, generation| {
        let mut list = bytes.and_then(|bytes| DeleteList::parse(bytes).ok()).unwrap_or_default();
        list.generation = generation;
        list.encode()
    },
};

/// Loads, caches and updates the delete lists of all tenants.
#[derive(Debug)]
pub struct DeleteLists {
    catalog: Arc<Catalog>,
    /// Each tenant's newest lists, by generation modulo [`CACHED_GENERATIONS`].
    cache: Cache<(TenantId, u64), Arc<CompiledList>>,
    queries: CompiledQueryCache,
    /// Serializes the updates of a tenant, so that they conflict only with those of other processes.
    update_locks: Cache<TenantId, Arc<tokio::sync::Mutex<()>>>,
}

/// A delete list with its requests compiled.
#[derive(Debug, Default)]
pub struct CompiledList {
    /// The list as stored.
    pub list: DeleteList,
    /// The compiled requests, in list order.
    pub deletes: Arc<[Arc<CompiledDelete>]>,
}

impl DeleteLists {
    /// Creates a handle to the delete lists of the tables in `catalog`.
    pub fn new(catalog: Arc<Catalog>) -> Self {
        Self {
            catalog,
            cache: Cache::new(Policy::new(CACHE_CAPACITY).lru()),
            queries: CompiledQueryCache::default(),
            update_locks: Cache::new(Policy::new(CACHE_CAPACITY)),
        }
    }

    /// Returns the counter of stored requests that are quarantined, for the caller to register.
    pub fn quarantined_counter(&self) -> &prometheus::IntCounterVec {
        self.queries.quarantined()
    }

    /// Returns the catalog of tables.
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    /// Returns the list that `snapshot` references, or `None` if the tenant has never had a request.
    ///
    /// # Errors
    /// Fails if the list is not cached and cannot be read or parsed.
    pub async fn for_snapshot(
        &self,
        tenant: &TenantId,
        snapshot: &TableHeader,
    ) -> Result<Option<Arc<CompiledList>>> {
        match snapshot.delete_generation() {
            0 => Ok(None),
            generation => self.load(tenant, generation).await.map(Some),
        }
    }

    /// Updates a tenant's list.
    ///
    /// `change` receives the latest list. It returns the next list, or `None` for no change.
    /// It is called again after a conflict, and must be idempotent: the list may already have its change.
    ///
    /// # Errors
    /// Fails if `change` or the object store fails, or if every attempt conflicts.
    pub async fn update(
        &self,
        tenant: &TenantId,
        mut change: impl FnMut(&CompiledList) -> Result<Option<DeleteList>>,
    ) -> Result<()> {
        let lock = self.update_locks.get_or_insert_with(tenant, Arc::default);
        let _guard = lock.lock().await;

        for conflicts in 0..MAX_ATTEMPTS {
            if conflicts > 0 {
                tokio::time::sleep(BACKOFF.delay(conflicts)).await;
            }

            let snapshot = self.catalog.view(tenant).await?;
            let loaded = self.for_snapshot(tenant, &snapshot).await?.unwrap_or_default();
            let Some(changed) = change(&loaded)? else { return Ok(()) };
            let Some(next) = self.create(tenant, changed).await? else { continue };

            match self.catalog.commit_deletes(tenant, loaded.list.generation, next.generation).await {
                Ok(_) => {
                    self.insert_cached(tenant, self.compile(tenant, next).await?);
                    return Ok(());
                }
                Err(table::Error::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }

        Err(Error::unavailable(format!(
            "failed to update the delete requests of tenant {tenant}: too many concurrent updates; nothing was changed, try again"
        )))
    }

    /// Purges requests that were processed long ago, because their queries may quote the deleted text.
    pub async fn expire(&self, tenant: &TenantId, now: Timestamp) -> Result<()> {
        self.update(tenant, |loaded| Ok(loaded.list.without_expired(now))).await
    }

    /// Marks the requests with `ids` as processed.
    pub async fn mark_processed(&self, tenant: &TenantId, ids: &[String], now: Timestamp) -> Result<()> {
        self.update(tenant, |loaded| Ok(loaded.list.with_processed(ids, now))).await
    }

    async fn load(&self, tenant: &TenantId, generation: u64) -> Result<Arc<CompiledList>> {
        if let Some(cached) = self.cache.get(&cache_key(tenant, generation))
            && cached.list.generation == generation
        {
            return Ok(cached);
        }

        let bytes = self.catalog.read_delete_list(tenant, generation).await?;
        let list = DeleteList::parse(&bytes).map_err(|e| {
            Error::internal(format!("invalid delete list of tenant {tenant}: {e}; see `skald table check`"))
        })?;
        let loaded = self.compile(tenant, list).await?;
        self.insert_cached(tenant, loaded.clone());
        Ok(loaded)
    }

    /// Compiles a list on a blocking thread, because it may have a thousand requests.
    async fn compile(&self, tenant: &TenantId, list: DeleteList) -> Result<Arc<CompiledList>> {
        let tenant = tenant.clone();
        let queries = self.queries.clone();
        let compile = move || {
            let deletes = queries.compile_list(&tenant, list.requests.iter().map(DeleteRequest::rule));
            Arc::new(CompiledList { list, deletes })
        };
        skald_runtime::blocking(compile)
            .await
            .map_err(|e| Error::internal(format!("failed to compile delete requests: {e}")))
    }

    fn insert_cached(&self, tenant: &TenantId, loaded: Arc<CompiledList>) {
        self.cache.insert(cache_key(tenant, loaded.list.generation), loaded);
    }

    /// Stores `list` under its own generation or, if that is taken, under the next one after all existing
    /// lists. Returns `None` if another process takes that one too.
    async fn create(&self, tenant: &TenantId, list: DeleteList) -> Result<Option<DeleteList>> {
        if self.put_if_absent(tenant, &list).await? {
            return Ok(Some(list));
        }

        let existing = self.catalog.delete_list_generations(tenant).await?;
        let highest = existing.into_keys().fold(list.generation, u64::max);
        let list = list.renumbered(highest + 1);
        Ok(self.put_if_absent(tenant, &list).await?.then_some(list))
    }

    /// Writes the list under its generation. Returns `false` if a different list has that generation.
    async fn put_if_absent(&self, tenant: &TenantId, list: &DeleteList) -> Result<bool> {
        Ok(self.catalog.create_delete_list(tenant, list.generation, &list.encode()).await?)
    }
}

fn cache_key(tenant: &TenantId, generation: u64) -> (TenantId, u64) {
    (tenant.clone(), generation % CACHED_GENERATIONS)
}

#[cfg(test)]
mod tests;
