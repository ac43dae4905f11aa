//! The delete requests of tenants in the store: `<tenant>/_skald/deletes/<generation>.json`, each with the whole list.
//!
//! A process creates the list under a number that nobody has taken. Then it commits that number to the tenant's table, unless
//! the table has got another list meanwhile: then it starts over. Each query takes a snapshot of the table anyway, and so it
//! learns whether the list has changed; a process reads each list once.
//!
//! A process that dies between the two steps leaves a list that nobody relies on, and that never counts. (If others told the
//! table of it later, its request would concern what came until then: nobody has kept that apart from what came before.)

use std::sync::Arc;

use skald_model::{Error, Result, TenantId, Timestamp};
use skald_storage::table::{self, Catalog, DeleteListCodec, Snapshot};

use crate::delete::CompiledDelete;
use crate::filters::DeleteFilters;
use crate::requests::{DeleteList, DeleteRequest};
use crate::rules::RemovalRules;

/// The most lists that a process keeps in memory.
const LISTS_MAX: u64 = 1024;
/// The tries of a change while other processes change the list, too.
const TRIES: usize = 16;

/// Interprets lists for checks and repairs of tables.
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

/// Reads and changes the lists of delete requests of all tenants.
#[derive(Debug)]
pub struct DeleteLists {
    catalog: Arc<Catalog>,
    known: moka::sync::Cache<(TenantId, u64), Arc<CompiledList>>,
    filters: DeleteFilters,
}

/// A list of delete requests with its requests compiled.
#[derive(Debug, Default)]
pub struct CompiledList {
    /// The list.
    pub list: DeleteList,
    /// The requests of the list, in the same order.
    pub deletes: Arc<[Arc<CompiledDelete>]>,
}

impl CompiledList {
    fn new(tenant: &TenantId, list: DeleteList, filters: &DeleteFilters) -> Self {
        let deletes = filters.of_list(tenant, list.requests.iter().map(DeleteRequest::rule));
        Self { deletes, list }
    }
}

impl DeleteLists {
    /// The lists beside the tables of `catalog`.
    pub fn new(catalog: Arc<Catalog>) -> Self {
        Self { catalog, known: moka::sync::Cache::new(LISTS_MAX), filters: DeleteFilters::default() }
    }

    /// Returns the counter of stored requests that cannot be used, so that the process can register it.
    pub fn set_aside(&self) -> &prometheus::IntCounterVec {
        self.filters.set_aside()
    }

    /// The tables.
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    /// Returns the list that counts at `snapshot`; `None` if there never was a request. Reads the store if the list has changed.
    pub async fn at(&self, tenant: &TenantId, snapshot: &Snapshot) -> Result<Option<Arc<CompiledList>>> {
        match snapshot.deletes() {
            0 => Ok(None),
            generation => self.load(tenant, generation).await.map(Some),
        }
    }

    /// Changes the list of a tenant and returns the value of `change`. `change` gets the newest list and the snapshot that the
    /// list belongs to, and returns the next list, or `None` to leave the list as it is. It is called again if another process
    /// was faster; its own change may be in the list then.
    pub async fn update<T>(
        &self,
        tenant: &TenantId,
        mut change: impl FnMut(&CompiledList, &Snapshot) -> Result<(Option<DeleteList>, T)>,
    ) -> Result<T> {
        for _ in 0..TRIES {
            let snapshot = self.catalog.snapshot(tenant).await?;
            let loaded = self.at(tenant, &snapshot).await?.unwrap_or_default();
            let (next, value) = change(&loaded, &snapshot)?;
            let Some(next) = next else { return Ok(value) };
            let Some(next) = self.create(tenant, next).await? else { continue };
            let (base, generation) = (loaded.list.generation, next.generation);
            match self.catalog.commit_deletes(tenant, base, generation).await {
                Ok(_) => {
                    self.keep(tenant, self.compile(tenant, next).await?);
                    return Ok(value);
                }
                Err(table::Error::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::unavailable(format!(
            "the delete requests of tenant {tenant} are changed by others all the time; nothing was changed, try again"
        )))
    }

    /// Drops the requests that were processed long ago. Their queries may quote the deleted text.
    pub async fn expire(&self, tenant: &TenantId, now: Timestamp) -> Result<()> {
        self.update(tenant, |loaded, _| Ok((loaded.list.without_expired(now), ()))).await
    }

    /// Marks requests as carried out.
    pub async fn mark_processed(&self, tenant: &TenantId, ids: &[String], now: Timestamp) -> Result<()> {
        self.update(tenant, |loaded, _| Ok((loaded.list.with_processed(ids, now), ()))).await
    }

    async fn load(&self, tenant: &TenantId, generation: u64) -> Result<Arc<CompiledList>> {
        let key = (tenant.clone(), generation);
        if let Some(known) = self.known.get(&key) {
            return Ok(known);
        }
        let bytes = self.catalog.read_delete_list(tenant, generation).await?;
        let list = DeleteList::parse(&bytes).map_err(|e| {
            Error::internal(format!(
                "the delete requests of tenant {tenant} cannot be used: {e}; see `skald table check`"
            ))
        })?;
        let loaded = self.compile(tenant, list).await?;
        self.keep(tenant, loaded.clone());
        Ok(loaded)
    }

    /// Compiles the requests of a list on a thread for heavy work: there may be a thousand.
    async fn compile(&self, tenant: &TenantId, list: DeleteList) -> Result<Arc<CompiledList>> {
        let (tenant, filters) = (tenant.clone(), self.filters.clone());
        let compile = move || Arc::new(CompiledList::new(&tenant, list, &filters));
        let compiled = skald_runtime::blocking(compile).await;
        compiled.map_err(|e| Error::internal(format!("delete requests could not be compiled: {e}")))
    }

    fn keep(&self, tenant: &TenantId, loaded: Arc<CompiledList>) {
        self.known.insert((tenant.clone(), loaded.list.generation), loaded);
    }

    /// Creates the list in the store, under its own number or the first one after all that are taken. Returns `None` if
    /// another process takes numbers at the same time.
    async fn create(&self, tenant: &TenantId, list: DeleteList) -> Result<Option<DeleteList>> {
        if self.put(tenant, &list).await? {
            return Ok(Some(list));
        }
        let highest =
            self.catalog.delete_list_generations(tenant).await?.into_keys().fold(list.generation, u64::max);
        let list = list.numbered(highest + 1);
        Ok(self.put(tenant, &list).await?.then_some(list))
    }

    /// Writes the list under its number. Returns false if another list has the number.
    async fn put(&self, tenant: &TenantId, list: &DeleteList) -> Result<bool> {
        Ok(self.catalog.create_delete_list(tenant, list.generation, &list.encode()).await?)
    }
}

#[cfg(test)]
mod tests;
