//! An informer: a local store of Kubernetes objects of one kind, kept up to date by watches.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::select_all;
use skald_kubernetes::{Change, Metadata, Object, Watch};
use tokio::time::Instant;

/// Deleted objects stay in the store for this long, so that even very short-lived pods are discovered.
const DELETED_OBJECT_TTL: Duration = Duration::from_secs(2);

/// Watches objects of type `T` and stores the result `K` of applying `transform` to each.
pub(crate) struct Informer<T, K> {
    watches: Vec<Watch<T>>,
    transform: fn(&T) -> K,
    /// Keyed by watch index and [`object_key`].
    store: BTreeMap<(usize, String), StoreEntry<K>>,
}

struct StoreEntry<K> {
    value: K,
    /// When to evict the entry. `None` unless the object was deleted.
    expires_at: Option<Instant>,
}

impl<T: Object, K> Informer<T, K> {
    pub(crate) fn new(watches: Vec<Watch<T>>, transform: fn(&T) -> K) -> Self {
        Self { watches, transform, store: BTreeMap::new() }
    }

    /// Waits for a watch event or for an entry to expire, then updates the store. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        if self.watches.is_empty() {
            return std::future::pending().await;
        }

        // If no entry expires, the timer gets a placeholder deadline and its branch below is disabled.
        let next_expiry = self.store.values().filter_map(|entry| entry.expires_at).min();
        let expired = tokio::time::sleep_until(next_expiry.unwrap_or_else(Instant::now));
        // `select_all` needs `Unpin` futures, hence the boxes.
        let changes = self.watches.iter_mut().map(|watch| Box::pin(watch.next()));
        let change = tokio::select! {
            (change, watch_index, _) = select_all(changes) => Some((watch_index, change)),
            () = expired, if next_expiry.is_some() => None,
        };

        let now = Instant::now();
        if let Some((watch_index, change)) = change {
            self.apply(watch_index, change, now);
            while let Some(change) = self.watches[watch_index].next_ready() {
                self.apply(watch_index, change, now);
            }
        }
        self.store.retain(|_, entry| entry.expires_at.is_none_or(|expires_at| expires_at > now));
    }

    fn apply(&mut self, watch_index: usize, change: Change<T>, now: Instant) {
        let expires_at = Some(now + DELETED_OBJECT_TTL);
        match change {
            Change::All(objects) => {
                // Treat all objects of this watch as deleted. Those that still exist are inserted again.
                for (_, entry) in self.store.iter_mut().filter(|((index, _), _)| *index == watch_index) {
                    entry.expires_at = entry.expires_at.or(expires_at);
                }
                for object in &objects {
                    self.insert(watch_index, object, None);
                }
            }
            Change::Applied(object) => self.insert(watch_index, &object, None),
            Change::Deleted(object) => self.insert(watch_index, &object, expires_at),
        }
    }

    fn insert(&mut self, watch_index: usize, object: &T, expires_at: Option<Instant>) {
        let key = (watch_index, object_key(object.metadata()));
        self.store.insert(key, StoreEntry { value: (self.transform)(object), expires_at });
    }

    /// Iterates over the stored values, including those of recently deleted objects.
    pub(crate) fn values(&self) -> impl Iterator<Item = &K> {
        self.store.values().map(|entry| &entry.value)
    }
}

/// Returns an object's store key. It includes the UID, so a recreated object with the same name gets a new
/// key.
fn object_key(metadata: &Metadata) -> String {
    format!("{}/{}/{}", metadata.namespace, metadata.name, metadata.uid)
}
