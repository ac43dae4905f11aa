//! Stores the state of groups beside the tables: one object for each tenant and ruler, `_skald/ruler/<tenant>/<ruler>.json`.
//!
//! It need not be the newest. A group is evaluated at the same times by every ruler, and evaluations since the last stored one
//! are done again with the same outcome.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skald_model::{Error, Result, TenantId};
use skald_runtime::Clock;
use skald_storage::store::{delete_if_there, put_whole, read_if_there};
use tokio::time::Instant;

use crate::state::GroupState;

const FOLDER: &str = "_skald/ruler";

/// The longest time after which the state is stored: soon if an alert began, fired or ended, later if time just went on.
const SOON: Duration = Duration::from_secs(1);
const LATER: Duration = Duration::from_secs(60);

/// A state that nobody has changed for so long, in nanoseconds, is that of a ruler that is gone, and goes, too.
const KEPT: i64 = 7 * 24 * 3600 * skald_model::time::SECOND;

/// The period of [`Saver::delete_expired`].
pub(crate) const EXPIRE_EVERY: Duration = Duration::from_secs(3600);

/// The stored state of a group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct StoredGroup {
    pub(crate) namespace: String,
    pub(crate) group: String,
    pub(crate) state: GroupState,
}

/// Knows which states have to be stored, and where they are.
pub(crate) struct Saver {
    store: Arc<dyn ObjectStore>,
    clock: Arc<dyn Clock>,
    /// The name of this ruler.
    name: String,
    due: Mutex<HashMap<TenantId, Instant>>,
}

impl Saver {
    pub(crate) fn new(store: Arc<dyn ObjectStore>, clock: Arc<dyn Clock>, name: String) -> Self {
        Self { store, clock, name, due: Mutex::default() }
    }

    /// Notes that an alert of a tenant began, fired or ended.
    pub(crate) fn changed(&self, tenant: &TenantId) {
        self.note(tenant, SOON);
    }

    /// Notes that a group of a tenant was evaluated.
    pub(crate) fn went_on(&self, tenant: &TenantId) {
        self.note(tenant, LATER);
    }

    fn note(&self, tenant: &TenantId, within: Duration) {
        let at = Instant::now() + within;
        let mut due = self.due.lock();
        let earliest = due.get(tenant).map_or(at, |earlier| at.min(*earlier));
        due.insert(tenant.clone(), earliest);
    }

    /// Takes the tenants whose state has to be stored now; with `all`, those whose state has to be stored at some time.
    pub(crate) fn take_due(&self, all: bool) -> Vec<TenantId> {
        let now = Instant::now();
        let mut due = self.due.lock();
        due.extract_if(|_, at| all || *at <= now).map(|(tenant, _)| tenant).collect()
    }

    /// Stores the states of a tenant's groups that this ruler evaluates.
    pub(crate) async fn save(&self, tenant: &TenantId, groups: &[StoredGroup]) -> Result<()> {
        let at = folder(tenant).join(format!("{}.json", self.name));
        let text = serde_json::to_vec(groups).map_err(|e| Error::internal(e.to_string()))?;
        let saved = match groups.is_empty() {
            true => delete_if_there(&self.store, &at).await,
            false => put_whole(&self.store, &at, &Bytes::from(text)).await,
        };
        saved.map_err(|e| {
            self.went_on(tenant);
            Error::unavailable(format!("failed to write the state of rules to {at}: {e}"))
        })
    }

    /// Returns the newest state of each of a tenant's groups, by namespace and name, whichever ruler stored it.
    pub(crate) async fn load(&self, tenant: &TenantId) -> Result<HashMap<(String, String), GroupState>> {
        let folder = folder(tenant);
        let failed = |e: object_store::Error| {
            Error::unavailable(format!("failed to read the state of rules in {folder}: {e}"))
        };
        let objects: Vec<ObjectMeta> = self.store.list(Some(&folder)).try_collect().await.map_err(failed)?;
        let mut newest = HashMap::<(String, String), GroupState>::new();
        for object in objects.iter().filter(|object| !self.is_expired(object)) {
            let Some(text) = read_if_there(&self.store, &object.location).await.map_err(failed)? else {
                continue;
            };
            let groups: Vec<StoredGroup> = serde_json::from_slice(&text).unwrap_or_else(|error| {
                tracing::error!(%tenant, at = %object.location, %error, "a stored state of rules is damaged; their alerts begin anew");
                vec![]
            });
            for StoredGroup { namespace, group, state } in groups {
                let known = newest.entry((namespace, group)).or_default();
                if state.evaluated > known.evaluated {
                    *known = state;
                }
            }
        }
        Ok(newest)
    }

    /// Deletes the states of rulers that are gone. They may quote lines that have been deleted since.
    pub(crate) async fn delete_expired(self: Arc<Self>) {
        let delete = async {
            let objects: Vec<ObjectMeta> = self.store.list(Some(&Path::from(FOLDER))).try_collect().await?;
            for object in
                objects.iter().filter(|o| o.location.extension() == Some("json") && self.is_expired(o))
            {
                delete_if_there(&self.store, &object.location).await?;
            }
            Ok::<_, object_store::Error>(())
        };
        if let Err(error) = delete.await {
            tracing::warn!(%error, "failed to delete expired ruler states");
        }
    }

    fn is_expired(&self, object: &ObjectMeta) -> bool {
        self.clock.now() - object.last_modified.timestamp_nanos_opt().unwrap_or(i64::MAX) > KEPT
    }
}

fn folder(tenant: &TenantId) -> Path {
    Path::from(FOLDER).join(tenant.as_str())
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;
    use skald_runtime::SystemClock;
    use skald_runtime::clock::ManualClock;

    use super::*;

    fn stored(group: &str, evaluated: i64) -> StoredGroup {
        let state = GroupState { evaluated: Some(evaluated), ..GroupState::default() };
        StoredGroup { namespace: "ns".into(), group: group.into(), state }
    }

    #[tokio::test]
    async fn the_newest_state_of_all_rulers_counts() {
        let store = Arc::new(InMemory::new());
        let tenant = TenantId::new("t").unwrap();
        let [a, b] = ["a", "b"].map(|name| Saver::new(store.clone(), Arc::new(SystemClock), name.into()));
        a.save(&tenant, &[stored("x", 5), stored("y", 5)]).await.unwrap();
        b.save(&tenant, &[stored("x", 7), stored("y", 3)]).await.unwrap();
        let states = a.load(&tenant).await.unwrap();
        let evaluated = |name: &str| states[&("ns".to_owned(), name.to_owned())].evaluated;
        assert_eq!((evaluated("x"), evaluated("y")), (Some(7), Some(5)));
        b.save(&tenant, &[]).await.unwrap();
        assert_eq!(a.load(&tenant).await.unwrap()[&("ns".to_owned(), "x".to_owned())].evaluated, Some(5));
    }

    #[tokio::test]
    async fn the_state_of_a_ruler_that_is_gone_goes() {
        let store = Arc::new(InMemory::new());
        let tenant = TenantId::new("t").unwrap();
        let clock = ManualClock::new(SystemClock.now());
        let saver = Saver::new(store.clone(), Arc::new(clock.clone()), "a".into());
        saver.save(&tenant, &[stored("x", 5)]).await.unwrap();
        assert_eq!(saver.load(&tenant).await.unwrap().len(), 1);
        clock.set(clock.now() + KEPT + 3600 * skald_model::time::SECOND);
        assert!(saver.load(&tenant).await.unwrap().is_empty());
        Arc::new(saver).delete_expired().await;
        assert!(store.list(None).try_collect::<Vec<_>>().await.unwrap().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn changes_are_due_before_mere_evaluations() {
        let saver = Saver::new(Arc::new(InMemory::new()), Arc::new(SystemClock), "a".into());
        let [a, b] = ["a", "b"].map(|name| TenantId::new(name).unwrap());
        saver.went_on(&a);
        saver.changed(&b);
        saver.went_on(&b);
        assert!(saver.take_due(false).is_empty());
        tokio::time::advance(SOON).await;
        assert_eq!(saver.take_due(false), [b]);
        assert_eq!(saver.take_due(true), [a]);
        assert!(saver.take_due(true).is_empty());
    }
}
