//! Stores the saved searches of each tenant in one object, `_skald/searches/<tenant>/searches.json`.
//!
//! A change reads the object and replaces it conditionally, so changes to different searches do not undo each other.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use object_store::ObjectStore;
use object_store::path::Path;
use serde::{Deserialize, Serialize};
use skald_model::{Error, Kind, LabelPolicy, Result, TenantId, Timestamp};
use skald_rpc::searches::SavedSearch;
use skald_rpc::{Precondition, SavedSearches};
use skald_storage::checksum;
use skald_storage::layout::Content;
use skald_storage::store::{Observed, put_if_unchanged, read_for_update};
use tokio::sync::Semaphore;

const PREFIX: &str = Content::Searches.path();
/// The extension is the version of the format.
const FILE_NAME: &str = "searches.json";
/// The checksum functions take a file version. There is only one file.
const UNVERSIONED: i64 = 0;

const MAX_NAME_BYTES: usize = 200;
const MAX_VIEW_BYTES: usize = 16 << 10;
const MAX_SEARCHES: usize = 1000;
const MAX_FILE_BYTES: usize = 2 << 20;
const MAX_ATTEMPTS: usize = 20;
/// Bounds the memory of the files that are being read or changed.
const MAX_CONCURRENT_REQUESTS: usize = 8;

/// The saved searches in an object store.
pub struct SearchStore {
    store: Arc<dyn ObjectStore>,
    permits: Semaphore,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct File {
    searches: BTreeMap<String, Entry>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Entry {
    view: String,
    author: String,
    saved_at: Timestamp,
    /// The text form of the creator's label policy.
    policy: String,
}

impl SearchStore {
    /// Uses the directory `_skald` of `store`.
    pub fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self { store, permits: Semaphore::new(MAX_CONCURRENT_REQUESTS) }
    }

    /// Returns the tenants that have or had saved searches.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    pub async fn tenants(&self) -> Result<Vec<TenantId>> {
        let listing =
            self.store.list_with_delimiter(Some(&Path::from(PREFIX))).await.map_err(|e| unavailable(&e))?;
        let names = listing.common_prefixes.iter().filter_map(Path::filename);
        Ok(names
            .filter_map(|name| {
                TenantId::new(&percent_encoding::percent_decode_str(name).decode_utf8_lossy()).ok()
            })
            .collect())
    }

    /// Makes the tenant's searches in `backup` the same as here, and returns their number.
    ///
    /// # Errors
    /// Fails if a store is unavailable, or if the searches here are corrupt.
    pub async fn back_up(&self, tenant: &TenantId, backup: &Self) -> Result<usize> {
        let file = parse(tenant, self.read(tenant).await?.as_ref())?;
        let previous = backup.read(tenant).await?;
        let is_current = parse(tenant, previous.as_ref()).is_ok_and(|previous| previous == file);
        if !is_current && !backup.write(tenant, &file, previous.as_ref()).await? {
            return Err(Error::unavailable("another backup is writing to the same place"));
        }
        Ok(file.searches.len())
    }

    /// Adds those of the tenant's searches in `backup` whose names are free here, and returns their number.
    ///
    /// # Errors
    /// Fails if a store is unavailable, or if the searches in either are corrupt.
    pub async fn restore(&self, tenant: &TenantId, backup: &Self) -> Result<usize> {
        let backed_up = parse(tenant, backup.read(tenant).await?.as_ref())?;
        self.update(tenant, &|file| {
            let before = file.searches.len();
            for (name, entry) in &backed_up.searches {
                file.searches.entry(name.clone()).or_insert_with(|| entry.clone());
            }
            Ok(file.searches.len() - before)
        })
        .await
    }

    /// Applies `change` to the tenant's file, again and again until no other writer comes between.
    async fn update<T>(
        &self,
        tenant: &TenantId,
        change: &(dyn Fn(&mut File) -> Result<T> + Sync),
    ) -> Result<T> {
        let _permit = self.permits.acquire().await;
        for _ in 0..MAX_ATTEMPTS {
            let previous = self.read(tenant).await?;
            let mut file = parse(tenant, previous.as_ref())?;
            let result = change(&mut file)?;
            if self.write(tenant, &file, previous.as_ref()).await? {
                return Ok(result);
            }
        }
        Err(Error::unavailable("too many people are changing saved searches at once; try again"))
    }

    async fn read(&self, tenant: &TenantId) -> Result<Option<Observed>> {
        read_for_update(&self.store, &path(tenant)).await.map_err(|e| unavailable(&e))
    }

    async fn write(&self, tenant: &TenantId, file: &File, previous: Option<&Observed>) -> Result<bool> {
        let bytes =
            checksum::to_json(file, UNVERSIONED).map_err(|error| Error::internal(error.to_string()))?;
        let has_grown = previous.is_none_or(|previous| bytes.len() > previous.bytes.len());
        if has_grown && (bytes.len() > MAX_FILE_BYTES || file.searches.len() > MAX_SEARCHES) {
            let limits = format!("{MAX_SEARCHES} saved searches of {} MiB together", MAX_FILE_BYTES >> 20);
            return Err(Error::invalid(format!("a tenant can have {limits}; delete some")));
        }
        put_if_unchanged(&self.store, &path(tenant), bytes, previous).await.map_err(|e| unavailable(&e))
    }
}

#[async_trait]
impl SavedSearches for SearchStore {
    async fn list(&self, tenant: &TenantId, policy: &LabelPolicy) -> Result<Vec<SavedSearch>> {
        let _permit = self.permits.acquire().await;
        let file = parse(tenant, self.read(tenant).await?.as_ref())?;

        // Few policies differ, and parsing one compiles its regular expressions.
        let mut visibility = BTreeMap::new();
        let mut searches = Vec::new();
        for (name, entry) in &file.searches {
            if *visibility.entry(&entry.policy).or_insert_with(|| entry.is_visible(tenant, policy)) {
                searches.push(entry.to_search(name));
            }
        }
        searches.sort_by_cached_key(|search| search.name.to_lowercase());
        Ok(searches)
    }

    async fn save(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        search: SavedSearch,
        expected: &Precondition,
    ) -> Result<String> {
        validate(&search)?;
        let SavedSearch { name, view, author, saved_at } = search;

        self.update(tenant, &|file| {
            let stored = file.searches.get(&name);
            if stored.is_some_and(|stored| !stored.is_visible(tenant, policy)) {
                let message =
                    format!("saved search {name:?} exists outside your label policy; use another name");
                return Err(Error::new(Kind::Blocked(403), message));
            }
            check_version(&name, stored, expected)?;

            let entry = Entry {
                view: view.clone(),
                author: author.clone(),
                // The time is the version, so it must differ even if clocks do.
                saved_at: stored.map_or(saved_at, |stored| saved_at.max(stored.saved_at.saturating_add(1))),
                policy: stored
                    .map_or_else(|| policy.for_tenant(tenant).to_string(), |stored| stored.policy.clone()),
            };
            let version = entry.to_search(&name).version();
            file.searches.insert(name.clone(), entry);
            Ok(version)
        })
        .await
    }

    async fn delete(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        name: &str,
        expected: &Precondition,
    ) -> Result<()> {
        self.update(tenant, &|file| {
            let stored = file.searches.remove(name).filter(|stored| stored.is_visible(tenant, policy));
            let stored = stored
                .ok_or_else(|| Error::new(Kind::NotFound, format!("there is no saved search {name:?}")))?;
            check_version(name, Some(&stored), expected)
        })
        .await
    }
}

impl Entry {
    fn is_visible(&self, tenant: &TenantId, policy: &LabelPolicy) -> bool {
        policy.contains(tenant, &self.policy.parse().unwrap_or_default())
    }

    fn to_search(&self, name: &str) -> SavedSearch {
        SavedSearch {
            name: name.to_owned(),
            view: self.view.clone(),
            author: self.author.clone(),
            saved_at: self.saved_at,
        }
    }
}

fn validate(SavedSearch { name, view, .. }: &SavedSearch) -> Result<()> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES || name.contains(char::is_control) {
        return Err(Error::invalid(format!(
            "invalid name: expected one line of 1 to {MAX_NAME_BYTES} bytes"
        )));
    }
    if view.len() > MAX_VIEW_BYTES {
        return Err(Error::invalid(format!(
            "the view has {} bytes; the limit is {MAX_VIEW_BYTES}",
            view.len()
        )));
    }
    Ok(())
}

fn check_version(name: &str, stored: Option<&Entry>, expected: &Precondition) -> Result<()> {
    let version = stored.map(|stored| stored.to_search(name).version());
    expected.check(&format!("saved search {name:?}"), version.as_deref())
}

fn path(tenant: &TenantId) -> Path {
    Path::from(PREFIX).join(tenant.as_str()).join(FILE_NAME)
}

fn parse(tenant: &TenantId, object: Option<&Observed>) -> Result<File> {
    let Some(object) = object else { return Ok(File::default()) };
    checksum::from_json(&object.bytes, UNVERSIONED).map_err(|error| {
        Error::internal(format!(
            "{} is corrupt: {error}; delete it, and restore it from a backup",
            path(tenant)
        ))
    })
}

fn unavailable(error: &object_store::Error) -> Error {
    Error::unavailable(format!("failed to access the saved searches: {error}"))
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    fn search(name: &str, view: &str) -> SavedSearch {
        SavedSearch { name: name.to_owned(), view: view.to_owned(), ..SavedSearch::default() }
    }

    fn tenant() -> TenantId {
        TenantId::new("t").unwrap()
    }

    #[tokio::test]
    async fn second_of_two_editors_is_refused() {
        let store = SearchStore::new(Arc::new(InMemory::new()));
        let tenant = tenant();
        let all = LabelPolicy::default();
        let seen = store.save(&tenant, &all, search("a", "1"), &Precondition::Absent).await.unwrap();
        let seen = Precondition::Version(seen);

        store.save(&tenant, &all, search("a", "2"), &seen).await.unwrap();
        for expected in [&seen, &Precondition::Absent] {
            let error = store.save(&tenant, &all, search("a", "3"), expected).await.unwrap_err();
            assert_eq!(error.kind, Kind::Blocked(412));
        }
        assert_eq!(store.delete(&tenant, &all, "a", &seen).await.unwrap_err().kind, Kind::Blocked(412));
        assert_eq!(store.list(&tenant, &all).await.unwrap()[0].view, "2");
    }

    #[tokio::test]
    async fn restricted_caller_sees_only_searches_within_its_policy() {
        let store = SearchStore::new(Arc::new(InMemory::new()));
        let tenant = tenant();
        let [all, team] = ["", "t\t{team=\"a\"}"].map(|policy| policy.parse::<LabelPolicy>().unwrap());
        let any = Precondition::None;
        store.save(&tenant, &all, search("hidden", ""), &any).await.unwrap();
        store.save(&tenant, &team, search("own", ""), &any).await.unwrap();

        assert_eq!(store.list(&tenant, &all).await.unwrap().len(), 2);
        assert_eq!(store.list(&tenant, &team).await.unwrap(), [search("own", "")]);
        assert_eq!(store.delete(&tenant, &team, "hidden", &any).await.unwrap_err().kind, Kind::NotFound);
        let error = store.save(&tenant, &team, search("hidden", "x"), &any).await.unwrap_err();
        assert_eq!(error.kind, Kind::Blocked(403));
    }

    #[tokio::test]
    async fn restore_adds_what_is_missing_and_keeps_the_rest() {
        let [live, backup] = [(); 2].map(|()| SearchStore::new(Arc::new(InMemory::new())));
        let tenant = tenant();
        let all = LabelPolicy::default();
        let any = Precondition::None;
        for name in ["a", "b"] {
            live.save(&tenant, &all, search(name, "old"), &any).await.unwrap();
        }
        assert_eq!(live.back_up(&tenant, &backup).await.unwrap(), 2);

        live.delete(&tenant, &all, "a", &any).await.unwrap();
        live.save(&tenant, &all, search("b", "new"), &any).await.unwrap();
        assert_eq!(live.restore(&tenant, &backup).await.unwrap(), 1);
        let views: Vec<_> =
            live.list(&tenant, &all).await.unwrap().into_iter().map(|search| search.view).collect();
        assert_eq!(views, ["old", "new"]);
    }
}
