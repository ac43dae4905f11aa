//! Registry of the ingesters that may hold unflushed entries, one object each at
//! `_skald/ingesters/<name>.json`.
//!
//! An ingester registers before it acknowledges a push, and deregisters only after it has flushed everything.
//! Queries can therefore detect a missing ingester even after it has left the ring.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::layout::Content;
use crate::store::{delete_if_exists, read_if_exists};

/// The result of an object store request.
pub type Result<T> = object_store::Result<T>;

/// Path prefix of the registrations. It is not a valid tenant ID.
const DIRECTORY: &str = Content::Ingesters.path();
const SUFFIX: &str = ".json";

/// A [`Registration::floor`] is at least this far in the past.
pub const MIN_FLOOR_AGE: Duration = Duration::from_hours(24);

/// An ingester that may hold unflushed entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The ingester's name.
    pub name: String,
    /// Availability zone; empty if zones are not used.
    #[serde(default)]
    pub zone: String,
    /// Time of the first registration, in nanoseconds since the Unix epoch.
    #[serde(default)]
    pub started_at: i64,
    /// Last known network address.
    #[serde(default)]
    pub address: String,
    /// The incarnation that registered: a random ID that the ingester records in its WAL directory at each
    /// start. Empty if unknown.
    #[serde(default)]
    pub incarnation: String,
    /// The lowest replication factor with which the ingester's unflushed entries were written, if known.
    #[serde(default)]
    pub written_factor: Option<usize>,
    /// Whether the replicas of each of those entries are in distinct zones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spans_zones: bool,
    /// Every entry that the ingester has acknowledged with a timestamp below this is in the table. The ingester removes
    /// the floor before it accepts such an entry, so a reader must not rely on a cached value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floor: Option<i64>,
}

impl Registration {
    /// Returns a placeholder that stands for the entries of this incarnation after its WAL was lost.
    ///
    /// The restarted ingester answers queries without those entries. It therefore registers this placeholder,
    /// which has no address, so that queries count one replica as missing until the other replicas have
    /// flushed.
    #[must_use]
    pub fn for_lost_wal(&self) -> Self {
        Self {
            name: skald_model::lost_wal::name(&self.name, &self.incarnation),
            address: String::new(),
            ..self.clone()
        }
    }
}

/// Reads and writes ingester registrations in the object store.
#[derive(Debug)]
pub struct Registry {
    store: Arc<dyn ObjectStore>,
    cache: Mutex<HashMap<Path, CachedRegistration>>,
}

/// The content of an object when it was last read.
#[derive(Debug)]
struct CachedRegistration {
    /// Changes whenever the object is written.
    version: String,
    registration: Registration,
}

impl Registry {
    /// Creates a registry backed by `store`.
    pub fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self { store, cache: Mutex::new(HashMap::new()) }
    }

    /// Durably stores `registration`, replacing any with the same name.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn register(&self, registration: &Registration) -> Result<()> {
        let bytes = serde_json::to_vec(registration)
            .map_err(|e| object_store::Error::Generic { store: "registry", source: e.into() })?;
        self.store.put(&path(&registration.name), bytes.into()).await?;
        Ok(())
    }

    /// Has all servers list the registry again.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn announce(&self) -> Result<()> {
        crate::announcements::announce(&self.store).await
    }

    /// Deletes the registration of `name`. Idempotent.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn deregister(&self, name: &str) -> Result<()> {
        delete_if_exists(&self.store, &path(name)).await
    }

    /// Returns the registration of `name`, if any.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn find(&self, name: &str) -> Result<Option<Registration>> {
        let bytes = read_if_exists(&self.store, &path(name)).await?;
        Ok(bytes.map(|bytes| parse(name, &bytes)))
    }

    /// Returns all registrations sorted by name. Costs one listing, plus one read per new or changed object.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn list(&self) -> Result<Vec<Registration>> {
        let objects: Vec<ObjectMeta> = self.store.list(Some(&Path::from(DIRECTORY))).try_collect().await?;
        let mut registrations = Vec::with_capacity(objects.len());
        for object in objects {
            registrations.extend(self.read_listed(&object).await?);
        }

        self.cache
            .lock()
            .retain(|location, _| registrations.iter().any(|listed| path(&listed.name) == *location));
        registrations.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(registrations)
    }

    /// Reads a listed object through the cache. Returns `None` if it is no registration, or has been deleted since.
    async fn read_listed(&self, object: &ObjectMeta) -> Result<Option<Registration>> {
        let Some(name) = object.location.filename().and_then(|name| name.strip_suffix(SUFFIX)) else {
            return Ok(None);
        };

        let version = format!("{:?} {:?} {}", object.e_tag, object.last_modified, object.size);
        if let Some(cached) = self.cache.lock().get(&object.location)
            && cached.version == version
        {
            return Ok(Some(cached.registration.clone()));
        }

        let Some(registration) = self.find(name).await? else { return Ok(None) };
        let cached = CachedRegistration { version, registration: registration.clone() };
        self.cache.lock().insert(object.location.clone(), cached);
        Ok(Some(registration))
    }
}

fn path(name: &str) -> Path {
    Path::from(format!("{DIRECTORY}/{name}{SUFFIX}"))
}

/// Parses a registration. A corrupt one yields just the name, because its ingester may still hold entries.
fn parse(name: &str, bytes: &[u8]) -> Registration {
    match serde_json::from_slice::<Registration>(bytes) {
        Ok(entry) if entry.name == name => entry,
        other => {
            tracing::warn!(name, error = ?other.err(), "corrupt ingester registration");
            Registration { name: name.to_owned(), ..Registration::default() }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use object_store::memory::InMemory;

    fn entry(name: &str, address: &str) -> Registration {
        Registration {
            name: name.into(),
            zone: "z".into(),
            started_at: 7,
            address: address.into(),
            incarnation: "i".into(),
            written_factor: Some(3),
            spans_zones: true,
            floor: Some(1),
        }
    }

    #[tokio::test]
    async fn lists_until_deregistered() {
        let registry = Registry::new(Arc::new(InMemory::new()));
        assert!(registry.list().await.unwrap().is_empty());
        registry.register(&entry("b", "1")).await.unwrap();
        registry.register(&entry("a.1", "1")).await.unwrap();
        assert_eq!(registry.list().await.unwrap(), [entry("a.1", "1"), entry("b", "1")]);
        registry.register(&entry("b", "22")).await.unwrap();
        assert_eq!(registry.list().await.unwrap()[1], entry("b", "22"));
        assert_eq!(registry.find("b").await.unwrap(), Some(entry("b", "22")));
        registry.deregister("b").await.unwrap();
        registry.deregister("b").await.unwrap();
        assert_eq!(registry.list().await.unwrap(), [entry("a.1", "1")]);
        assert_eq!(registry.find("b").await.unwrap(), None);
    }

    #[tokio::test]
    async fn lists_corrupt_registration() {
        let store = Arc::new(InMemory::new());
        store.put(&path("a"), "{".into()).await.unwrap();
        let listed = Registry::new(store).list().await.unwrap();
        assert_eq!(listed.iter().map(|r| r.name.as_str()).collect::<Vec<_>>(), ["a"]);
    }
}
