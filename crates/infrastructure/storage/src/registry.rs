//! Registry of the ingesters that may hold unflushed entries, one object each at
//! `_skald/ingesters/<name>.json`.
//!
//! An ingester registers before it acknowledges a push, and deregisters only after it has flushed everything.
//! Queries can therefore detect a missing ingester even after it has left the ring.
//!
//! A *lost period* holds the timestamps of the entries that may have been lost with a write-ahead log (WAL), or with a commit.
//! It is an empty object in the same directory, `<start>_<end>.lost` in Unix seconds, so that it costs no request of its own.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skald_model::time::SECOND;
use skald_model::{TimeRange, Timestamp};

use crate::layout::Content;
use crate::store::{delete_if_exists, read_if_exists};

/// The result of an object store request.
pub type Result<T> = object_store::Result<T>;

/// Path prefix of the registrations. It is not a valid tenant ID.
const DIRECTORY: &str = Content::Ingesters.path();
const SUFFIX: &str = ".json";
const LOST_SUFFIX: &str = ".lost";
/// Beyond this number, the oldest lost periods are replaced by one that spans them.
const MAX_LOST_PERIODS: usize = 32;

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
    /// Identifies the same start in gossip. 0 if unknown.
    #[serde(default)]
    pub generation: u64,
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
    /// Returns the timestamps of the entries that may be lost with its WAL, if that was last written before `now`.
    pub fn lost_period(&self, now: Timestamp) -> TimeRange {
        TimeRange::new(self.floor.unwrap_or(0), now.saturating_add(SECOND))
    }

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

/// The content of the registry.
#[derive(Debug, Default)]
pub struct Listing {
    /// Sorted by name.
    pub registrations: Vec<Registration>,
    /// Sorted by their ends. One whose start is unknown starts at 0.
    pub lost_periods: Vec<TimeRange>,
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

    /// Records that the WAL of `registration` is gone, and was last written before `now`. Call it before that registration is
    /// removed or replaced.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn record_loss(&self, registration: &Registration, now: Timestamp) -> Result<()> {
        self.record_period(registration.lost_period(now)).await
    }

    /// Adds the lost periods of this registry to `target`.
    ///
    /// # Errors
    /// Fails if an object store fails.
    pub async fn copy_lost_periods(&self, target: &Self) -> Result<()> {
        for period in self.list_all().await?.lost_periods {
            target.record_period(period).await?;
        }
        Ok(())
    }

    /// Records a lost period, and announces it.
    pub(crate) async fn announce_loss(&self, period: TimeRange) -> Result<()> {
        self.record_period(period).await?;
        self.announce().await
    }

    async fn record_period(&self, period: TimeRange) -> Result<()> {
        self.store.put(&lost_path(period), "".into()).await?;

        let mut oldest = self.list_all().await?.lost_periods;
        oldest.truncate((oldest.len() + 1).saturating_sub(MAX_LOST_PERIODS));
        let [first, rest @ ..] = &oldest[..] else { return Ok(()) };
        let hull = rest.iter().fold(*first, |hull, period| hull.hull(period));
        // A period is deleted only after a wider one is written, so concurrent calls lose none.
        self.store.put(&lost_path(hull), "".into()).await?;
        for period in oldest.into_iter().filter(|period| *period != hull) {
            delete_if_exists(&self.store, &lost_path(period)).await?;
        }
        Ok(())
    }

    /// Returns the registrations of [`Self::list_all`].
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn list(&self) -> Result<Vec<Registration>> {
        Ok(self.list_all().await?.registrations)
    }

    /// Returns the registrations and the lost periods. Costs one listing, plus one read per new or changed registration, plus another
    /// listing if an ingester has started or left.
    ///
    /// # Errors
    /// Fails if the object store fails.
    pub async fn list_all(&self) -> Result<Listing> {
        // The record of a lost WAL is written before its registration is replaced or removed. A listing is not atomic, so it is only
        // sure to have that record if it began after that change was seen.
        let mut is_first = true;
        loop {
            let known = self.cached_incarnations();
            let objects = self.objects().await?;
            let mut registrations = Vec::with_capacity(objects.len());
            let mut has_vanished = false;
            for object in &objects {
                let Some(name) = object.location.filename().and_then(|name| name.strip_suffix(SUFFIX)) else {
                    continue;
                };
                let registration = self.read_listed(name, object).await?;
                has_vanished |= registration.is_none();
                registrations.extend(registration);
            }

            let listed: HashMap<_, _> =
                registrations.iter().map(|listed| (path(&listed.name), listed.incarnation.clone())).collect();
            self.cache.lock().retain(|location, _| listed.contains_key(location));
            if listed != known || (has_vanished && is_first) {
                is_first = false;
                continue;
            }

            registrations.sort_by(|a, b| a.name.cmp(&b.name));
            let mut lost_periods: Vec<_> = objects.iter().filter_map(parse_lost_period).collect();
            lost_periods.sort_by_key(|period| period.end);
            return Ok(Listing { registrations, lost_periods });
        }
    }

    fn cached_incarnations(&self) -> HashMap<Path, String> {
        let cache = self.cache.lock();
        cache.iter().map(|(path, cached)| (path.clone(), cached.registration.incarnation.clone())).collect()
    }

    async fn objects(&self) -> Result<Vec<ObjectMeta>> {
        self.store.list(Some(&Path::from(DIRECTORY))).try_collect().await
    }

    /// Reads the listed registration of `name` through the cache. Returns `None` if it has been deleted since.
    async fn read_listed(&self, name: &str, object: &ObjectMeta) -> Result<Option<Registration>> {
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

fn lost_path(period: TimeRange) -> Path {
    Path::from(format!("{DIRECTORY}/{}_{}{LOST_SUFFIX}", period.start / SECOND, period.end / SECOND))
}

fn parse_lost_period(object: &ObjectMeta) -> Option<TimeRange> {
    let (start, end) = object.location.filename()?.strip_suffix(LOST_SUFFIX)?.split_once('_')?;
    let parse = |seconds: &str| seconds.parse::<i64>().ok()?.checked_mul(SECOND);
    Some(TimeRange::new(parse(start)?, parse(end)?))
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
            generation: 1,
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
    async fn lost_periods_are_bounded_and_cover_every_loss() {
        let registry = Registry::new(Arc::new(InMemory::new()));
        let floors = (1..100).map(|n| n * 100 * SECOND + 1);
        for floor in floors.clone() {
            let lost = Registration { floor: Some(floor), ..entry("a", "1") };
            registry.record_loss(&lost, floor + SECOND).await.unwrap();
        }

        let Listing { registrations, lost_periods } = registry.list_all().await.unwrap();
        assert_eq!((registrations.len(), lost_periods.len()), (0, MAX_LOST_PERIODS));
        assert_eq!(lost_periods.last(), Some(&TimeRange::new(9900 * SECOND, 9902 * SECOND)));
        for floor in floors {
            assert!(lost_periods.iter().any(|period| period.covers(floor, floor + SECOND)), "{floor}");
        }
    }

    #[tokio::test]
    async fn lists_corrupt_registration() {
        let store = Arc::new(InMemory::new());
        store.put(&path("a"), "{".into()).await.unwrap();
        let listed = Registry::new(store).list().await.unwrap();
        assert_eq!(listed.iter().map(|r| r.name.as_str()).collect::<Vec<_>>(), ["a"]);
    }
}
