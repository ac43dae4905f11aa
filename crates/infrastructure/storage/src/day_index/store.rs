//! Lists, reads and deletes the day indexes of a tenant.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use futures::future::try_join_all;
use object_store::ObjectStore as _;
use object_store::path::Path;
use skald_cache::{Cache, Policy};
use skald_model::TenantId;
use skald_runtime::memory::MemoryBudget;
use tokio::time::Instant;

use super::{DayIndex, DayIndexName};
use crate::block::FetchedBytes;
use crate::layout::Content;
use crate::store::{delete_if_exists, read_range_if_exists};
use crate::table::{Catalog, Error, ObjectKind, Result};

/// Path prefix of the indexes. It is not a valid tenant ID.
const DIRECTORY: &str = Content::DayIndexes.path();
/// The bytes that all reads of a process may have in flight.
const MAX_FETCH_BYTES: usize = 64 << 20;
/// Frees the headers of indexes that have been replaced, or have expired.
const HEADER_MAX_IDLE: Duration = Duration::from_hours(6);
/// Estimated memory of a cached listing, and of each object in it.
const LISTING_OVERHEAD_BYTES: usize = 256;
const LISTED_OBJECT_BYTES: usize = 64;

/// The listings and headers that a process has read.
#[derive(Debug)]
pub(crate) struct DayIndexCache {
    listings: Cache<TenantId, Arc<Listing>>,
    headers: Cache<(TenantId, DayIndexName), Arc<DayIndex>>,
    fetch_budget: MemoryBudget,
}

/// The indexes of a tenant at one point in time.
#[derive(Debug)]
pub struct Listing {
    /// The size of each object in bytes.
    sizes: BTreeMap<DayIndexName, u64>,
    listed_at: Instant,
}

impl Listing {
    /// Returns the names of all indexes, by ascending date and age.
    pub fn names(&self) -> impl DoubleEndedIterator<Item = DayIndexName> {
        self.sizes.keys().copied()
    }

    /// Returns the names of the indexes of one day, newest first.
    pub fn names_for_date(&self, date: i32) -> impl Iterator<Item = DayIndexName> {
        let day = DayIndexName::lower_bound(date)..DayIndexName::lower_bound(date + 1);
        self.sizes.range(day).rev().map(|(name, _)| *name)
    }

    fn memory_bytes(&self) -> usize {
        LISTING_OVERHEAD_BYTES + LISTED_OBJECT_BYTES * self.sizes.len()
    }
}

impl DayIndexCache {
    /// Creates a cache that uses a quarter of `capacity_bytes` for listings, and the rest for headers.
    pub(crate) fn new(capacity_bytes: u64) -> Self {
        let listings = Policy::new(capacity_bytes / 4);
        let headers = Policy::new(capacity_bytes / 4 * 3).lru().time_to_idle(HEADER_MAX_IDLE);
        Self {
            listings: Cache::weighted(listings, |listing: &Arc<Listing>| listing.memory_bytes()),
            headers: Cache::weighted(headers, |index: &Arc<DayIndex>| index.memory_bytes()),
            fetch_budget: MemoryBudget::new(MAX_FETCH_BYTES),
        }
    }
}

/// The day indexes of a tenant.
#[derive(Clone, Copy, Debug)]
pub struct DayIndexes<'a> {
    pub(super) catalog: &'a Catalog,
    pub(super) tenant: &'a TenantId,
}

impl<'a> DayIndexes<'a> {
    /// Creates a handle to the day indexes of `tenant`.
    pub fn new(catalog: &'a Catalog, tenant: &'a TenantId) -> Self {
        Self { catalog, tenant }
    }

    /// Lists the indexes. The changes of other processes within the last `max_age` may be missing.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn list(&self, max_age: Duration) -> Result<Arc<Listing>> {
        if let Some(listing) = self.cache().listings.get(self.tenant)
            && listing.listed_at.elapsed() < max_age
        {
            return Ok(listing);
        }

        let mut listing = Listing { sizes: BTreeMap::new(), listed_at: Instant::now() };
        let mut objects = self.catalog.store().list(Some(&self.directory()));
        while let Some(object) =
            objects.try_next().await.map_err(|e| self.store_error("list day indexes", e))?
        {
            let file_name = object.location.filename().unwrap_or_default();
            if let Some(name) = DayIndexName::parse(file_name) {
                listing.sizes.insert(name, object.size);
            }
        }

        let listing = Arc::new(listing);
        self.cache().listings.insert(self.tenant.clone(), listing.clone());
        Ok(listing)
    }

    /// Opens the listed indexes of a day, newest first. An index that is gone or corrupt is `None`.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn open_day(&self, listing: &Listing, date: i32) -> Result<Vec<Option<Arc<DayIndex>>>> {
        try_join_all(listing.names_for_date(date).map(|name| self.open(name, listing.sizes[&name]))).await
    }

    /// Reads the header of an index whose listed size is `size`. The ID filters are the last section, so they must
    /// end at `size`. Returns `None` if the index is gone or corrupt.
    async fn open(&self, name: DayIndexName, size: u64) -> Result<Option<Arc<DayIndex>>> {
        let key = (self.tenant.clone(), name);
        if let Some(index) = self.cache().headers.get(&key)
            && index.ids.end() == size
        {
            return Ok(Some(index));
        }

        let header = read_range_if_exists(self.catalog.store(), &self.path(name), 0..name.header_bytes).await;
        let header = header.map_err(|e| self.store_error("read a day index", e))?;
        // A range of an empty object cannot be read either. Such an object is discarded as corrupt below.
        if header.is_none() && size > 0 {
            self.invalidate_listing();
            return Ok(None);
        }

        match DayIndex::decode(name, &header.unwrap_or_default()) {
            Ok(index) if index.ids.end() == size => {
                let index = Arc::new(index);
                self.cache().headers.insert(key, index.clone());
                return Ok(Some(index));
            }
            Ok(_) => self.discard(name, "the object has the wrong size").await,
            Err(error) => self.discard(name, &error.to_string()).await,
        }
        Ok(None)
    }

    /// Reads byte ranges of an index through the page caches.
    ///
    /// # Errors
    /// Fails if the object store fails, or if the index is gone or truncated. The cached listing is then dropped.
    pub async fn fetch(&self, index: &DayIndex, ranges: Vec<Range<u64>>) -> Result<FetchedBytes> {
        match self.catalog.reader().read(&self.path(index.name), ranges, &self.cache().fetch_budget).await {
            Ok(pages) => Ok(pages.fetched),
            Err(error) => {
                self.invalidate_listing();
                Err(self.store_error("read a day index", error))
            }
        }
    }

    /// Reports a corrupt index and deletes it, which makes the compactor write a new one.
    pub async fn discard(&self, name: DayIndexName, reason: &str) {
        self.catalog.count_corruption(ObjectKind::DayIndex);
        tracing::warn!(
            tenant = %self.tenant,
            index = %name,
            reason,
            "deleting a corrupt day index, which the compactor will rebuild"
        );
        if let Err(error) = self.remove(name).await {
            tracing::warn!(
                tenant = %self.tenant,
                index = %name,
                %error,
                "failed to delete a corrupt day index"
            );
        }
    }

    /// Deletes an index if it exists.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn remove(&self, name: DayIndexName) -> Result<()> {
        self.cache().headers.invalidate(&(self.tenant.clone(), name));
        let result = delete_if_exists(self.catalog.store(), &self.path(name)).await;
        self.invalidate_listing();
        result.map_err(|e| self.store_error("delete a day index", e))
    }

    /// Returns the location of an index in the object store.
    pub fn path(&self, name: DayIndexName) -> Path {
        self.directory().join(name.to_string())
    }

    pub(super) fn invalidate_listing(&self) {
        self.cache().listings.invalidate(self.tenant);
    }

    pub(super) fn store_error(&self, operation: &'static str, source: object_store::Error) -> Error {
        Error::Store { operation, tenant: self.tenant.clone(), source: Arc::new(source) }
    }

    fn cache(&self) -> &DayIndexCache {
        &self.catalog.day_indexes
    }

    fn directory(&self) -> Path {
        Path::from(DIRECTORY).join(self.tenant.as_str())
    }
}
