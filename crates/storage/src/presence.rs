//! Detects processes that claim the same identity on one store: two standalone servers, or two ingesters with
//! one name. Also tells commands whether any server uses the store.
//!
//! Each process refreshes a heartbeat object, `_skald/processes/<identity>/<incarnation>.alive`. The *identity*
//! is the name that must be unique. Only modification times set by the store are compared, so the clocks of the
//! processes do not matter.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, Result};
use tokio::time::Instant;

use crate::store::delete_if_exists;

const DIRECTORY: &str = "_skald/processes";
const SUFFIX: &str = ".alive";
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(30);
/// A heartbeat this much older than the process's own belongs to a dead process.
const EXPIRY: Duration = Duration::from_secs(75);

/// The heartbeat of one process.
#[derive(Debug)]
pub struct Presence {
    store: Arc<dyn ObjectStore>,
    directory: Path,
    path: Path,
    /// Earlier incarnations whose heartbeats are still to be deleted.
    predecessors: Vec<String>,
    last_refresh: Option<Instant>,
}

impl Presence {
    /// Creates the heartbeat of `incarnation`.
    ///
    /// `predecessors` are the incarnations that ran earlier on the same data volume. They are presumed dead,
    /// so the first poll deletes their heartbeats. If the volume is a clone and the original process still
    /// runs, that process writes its heartbeat again, and a later poll reports it.
    pub fn new(
        store: Arc<dyn ObjectStore>,
        identity: &str,
        incarnation: &str,
        predecessors: Vec<String>,
    ) -> Self {
        let directory = Path::from(DIRECTORY).join(identity);
        Self {
            store,
            path: directory.clone().join(format!("{incarnation}{SUFFIX}")),
            directory,
            predecessors,
            last_refresh: None,
        }
    }

    /// Refreshes the heartbeat if necessary, and returns the incarnations of the other live processes.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn poll(&mut self) -> Result<Vec<String>> {
        let mut objects = self.list().await?;
        let is_fresh = self.last_refresh.is_some_and(|at| at.elapsed() < HEARTBEAT_PERIOD);
        if !is_fresh || objects.iter().all(|object| object.location != self.path) {
            self.store.put(&self.path, "\n".into()).await?;
            self.last_refresh = Some(Instant::now());
            objects = self.list().await?;
        }

        let own = objects.iter().find(|object| object.location == self.path);
        let now = own.map_or(0, |own| own.last_modified.timestamp());
        let expired_before = now - EXPIRY.as_secs() as i64;

        let mut others = Vec::new();
        for object in objects.iter().filter(|object| object.location != self.path) {
            let Some(name) = object.location.filename().and_then(|name| name.strip_suffix(SUFFIX)) else {
                continue;
            };
            let is_predecessor = self.predecessors.iter().any(|predecessor| predecessor == name);
            if is_predecessor || object.last_modified.timestamp() < expired_before {
                delete_if_exists(&self.store, &object.location).await?;
            } else {
                others.push(name.to_owned());
            }
        }

        self.predecessors.clear();
        Ok(others)
    }

    /// Deletes the heartbeat.
    ///
    /// # Errors
    /// Fails if the store fails; the heartbeat then expires.
    pub async fn withdraw(self) -> Result<()> {
        delete_if_exists(&self.store, &self.path).await
    }

    async fn list(&self) -> Result<Vec<ObjectMeta>> {
        self.store.list(Some(&self.directory)).try_collect().await
    }
}

/// Returns the identity of each heartbeat in `store`. A process that was killed leaves its heartbeat behind.
///
/// # Errors
/// Fails if the store fails.
pub async fn identities(store: &dyn ObjectStore) -> Result<Vec<String>> {
    let heartbeats = list_all(store).await?;
    Ok(heartbeats.iter().filter_map(|object| parse_identity(&object.location)).collect())
}

fn parse_identity(heartbeat: &Path) -> Option<String> {
    let identity = heartbeat.parts().nth(DIRECTORY.split('/').count())?;
    Some(identity.as_ref().to_owned())
}

/// Returns the identities of the running processes, which call [`Presence::poll`] every `poll_interval`. Deletes all
/// heartbeats, and waits for two intervals, in which each running process writes its heartbeat again.
///
/// # Errors
/// Fails if the store fails.
pub async fn find_running(store: &dyn ObjectStore, poll_interval: Duration) -> Result<Vec<String>> {
    for object in list_all(store).await? {
        delete_if_exists(store, &object.location).await?;
    }
    tokio::time::sleep(poll_interval * 2).await;
    identities(store).await
}

async fn list_all(store: &dyn ObjectStore) -> Result<Vec<ObjectMeta>> {
    store.list(Some(&Path::from(DIRECTORY))).try_collect().await
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    #[tokio::test]
    async fn detects_running_clone_but_not_restart() {
        let store = Arc::new(InMemory::new());
        let mut original = Presence::new(store.clone(), "standalone", "a", Vec::new());
        assert!(original.poll().await.unwrap().is_empty());
        let mut clone = Presence::new(store, "standalone", "b", vec!["a".into()]);
        assert!(clone.poll().await.unwrap().is_empty());
        assert_eq!(original.poll().await.unwrap(), ["b"]);
        assert_eq!(clone.poll().await.unwrap(), ["a"]);
        clone.withdraw().await.unwrap();
        assert!(original.poll().await.unwrap().is_empty());
    }
}
