//! Persists rule group state in the object store, one object per tenant and ruler:
//! `_skald/ruler/<tenant>/<ruler>.json`.
//!
//! The persisted state may lag. Every ruler evaluates a group at the same timestamps, so evaluations after
//! the persisted one are repeated with the same result.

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
use skald_storage::store::{delete_if_exists, put_object, read_if_exists};
use tokio::time::Instant;

use crate::memory::Reservation;
use crate::state::{GroupState, RuleState};

const STATE_PREFIX: &str = "_skald/ruler";

/// Maximum delay before state is persisted: after an alert transition, and after any other evaluation.
const CHANGE_SAVE_DELAY: Duration = Duration::from_secs(1);
const ROUTINE_SAVE_DELAY: Duration = Duration::from_secs(60);

/// State that has not been written for this long, in nanoseconds, belongs to a departed ruler and expires.
const STATE_TTL: i64 = 7 * 24 * 3600 * skald_model::time::SECOND;

/// How often [`StateStore::delete_expired`] runs.
pub(crate) const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

/// The persisted state of one rule group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct StoredGroup {
    pub(crate) namespace: String,
    pub(crate) group: String,
    pub(crate) state: GroupState,
}

/// Loads and saves group state, and tracks when each tenant's next save is due.
pub(crate) struct StateStore {
    store: Arc<dyn ObjectStore>,
    clock: Arc<dyn Clock>,
    ruler_name: String,
    deadlines: Mutex<HashMap<TenantId, Instant>>,
}

impl StateStore {
    pub(crate) fn new(store: Arc<dyn ObjectStore>, clock: Arc<dyn Clock>, ruler_name: String) -> Self {
        Self { store, clock, ruler_name, deadlines: Mutex::default() }
    }

    /// Schedules a prompt save, because one of the tenant's alerts or groups changed state.
    pub(crate) fn mark_changed(&self, tenant: &TenantId) {
        self.schedule_save(tenant, CHANGE_SAVE_DELAY);
    }

    /// Schedules a routine save after an evaluation without transitions.
    pub(crate) fn mark_evaluated(&self, tenant: &TenantId) {
        self.schedule_save(tenant, ROUTINE_SAVE_DELAY);
    }

    fn schedule_save(&self, tenant: &TenantId, within: Duration) {
        let deadline = Instant::now() + within;
        let mut deadlines = self.deadlines.lock();
        let earliest = deadlines.get(tenant).map_or(deadline, |existing| deadline.min(*existing));
        deadlines.insert(tenant.clone(), earliest);
    }

    /// Removes and returns the tenants whose save is due, or with `force`, scheduled at all.
    pub(crate) fn take_due(&self, force: bool) -> Vec<TenantId> {
        let now = Instant::now();
        let mut deadlines = self.deadlines.lock();
        deadlines.extract_if(|_, deadline| force || *deadline <= now).map(|(tenant, _)| tenant).collect()
    }

    /// Saves the state of the tenant's groups that this ruler owns. On failure, schedules another save.
    pub(crate) async fn save(&self, tenant: &TenantId, groups: &[StoredGroup]) -> Result<()> {
        let path = tenant_prefix(tenant).join(format!("{}.json", self.ruler_name));
        let json = serde_json::to_vec(groups).map_err(|e| Error::internal(e.to_string()))?;
        let result = if groups.is_empty() {
            delete_if_exists(&self.store, &path).await
        } else {
            put_object(&self.store, &path, &Bytes::from(json)).await
        };
        result.map_err(|e| {
            self.mark_evaluated(tenant);
            Error::unavailable(format!("failed to write ruler state to {path}: {e}"))
        })
    }

    /// Returns the newest state of each of the tenant's groups across all rulers, keyed by
    /// `(namespace, name)`. The result is charged to `memory`.
    ///
    /// # Errors
    /// Returns `Unavailable` if the store fails, and `LimitExceeded` if `memory` cannot grow.
    pub(crate) async fn load(
        &self,
        tenant: &TenantId,
        memory: &Reservation,
    ) -> Result<HashMap<(String, String), GroupState>> {
        let prefix = tenant_prefix(tenant);
        let read_error = |e: object_store::Error| {
            Error::unavailable(format!("failed to read ruler state from {prefix}: {e}"))
        };
        let objects: Vec<_> = self.store.list(Some(&prefix)).try_collect().await.map_err(read_error)?;
        let mut newest = HashMap::<(String, String), GroupState>::new();
        for object in objects.iter().filter(|object| !self.is_expired(object)) {
            // The charge for a rule's state includes copies that loaded state does not have.
            let loaded: usize =
                newest.values().flat_map(|state| &state.rules).map(RuleState::memory_bytes).sum();
            let bytes = loaded / 4 + 3 * object.size as usize;
            memory.grow_to(bytes).map_err(|error| Error::limit(error.message, CHANGE_SAVE_DELAY))?;
            let Some(json) = read_if_exists(&self.store, &object.location).await.map_err(read_error)? else {
                continue;
            };
            let groups: Vec<StoredGroup> = serde_json::from_slice(&json).unwrap_or_else(|error| {
                tracing::error!(%tenant, path = %object.location, %error, "corrupt ruler state, resetting its alerts");
                vec![]
            });
            for StoredGroup { namespace, group, state } in groups {
                let current = newest.entry((namespace, group)).or_default();
                if state.last_evaluation > current.last_evaluation {
                    *current = state;
                }
            }
        }
        Ok(newest)
    }

    /// Deletes the state of departed rulers, because its annotations may quote since-deleted log lines.
    pub(crate) async fn delete_expired(self: Arc<Self>) {
        let delete = async {
            let objects: Vec<_> = self.store.list(Some(&Path::from(STATE_PREFIX))).try_collect().await?;
            for object in
                objects.iter().filter(|o| o.location.extension() == Some("json") && self.is_expired(o))
            {
                delete_if_exists(&self.store, &object.location).await?;
            }
            Ok::<_, object_store::Error>(())
        };
        if let Err(error) = delete.await {
            tracing::warn!(%error, "failed to delete expired ruler states");
        }
    }

    fn is_expired(&self, object: &ObjectMeta) -> bool {
        self.clock.now() - object.last_modified.timestamp_nanos_opt().unwrap_or(i64::MAX) > STATE_TTL
    }
}

fn tenant_prefix(tenant: &TenantId) -> Path {
    Path::from(STATE_PREFIX).join(tenant.as_str())
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;
    use skald_runtime::SystemClock;
    use skald_runtime::clock::ManualClock;

    use super::*;
    use crate::memory::Budget;

    fn memory() -> Reservation {
        Budget::new(1 << 20).account("saved alerts").reservation()
    }

    fn stored(group: &str, last_evaluation: i64) -> StoredGroup {
        let state = GroupState { last_evaluation: Some(last_evaluation), ..GroupState::default() };
        StoredGroup { namespace: "ns".into(), group: group.into(), state }
    }

    #[tokio::test]
    async fn loads_newest_state_across_rulers() {
        let store = Arc::new(InMemory::new());
        let tenant = TenantId::new("t").unwrap();
        let [a, b] =
            ["a", "b"].map(|name| StateStore::new(store.clone(), Arc::new(SystemClock), name.into()));
        a.save(&tenant, &[stored("x", 5), stored("y", 5)]).await.unwrap();
        b.save(&tenant, &[stored("x", 7), stored("y", 3)]).await.unwrap();
        let states = a.load(&tenant, &memory()).await.unwrap();
        let last_evaluation = |name: &str| states[&("ns".to_owned(), name.to_owned())].last_evaluation;
        assert_eq!((last_evaluation("x"), last_evaluation("y")), (Some(7), Some(5)));
        b.save(&tenant, &[]).await.unwrap();
        let states = a.load(&tenant, &memory()).await.unwrap();
        assert_eq!(states[&("ns".to_owned(), "x".to_owned())].last_evaluation, Some(5));
    }

    #[tokio::test]
    async fn expires_abandoned_state() {
        let store = Arc::new(InMemory::new());
        let tenant = TenantId::new("t").unwrap();
        let clock = ManualClock::new(SystemClock.now());
        let state_store = StateStore::new(store.clone(), Arc::new(clock.clone()), "a".into());
        state_store.save(&tenant, &[stored("x", 5)]).await.unwrap();
        assert_eq!(state_store.load(&tenant, &memory()).await.unwrap().len(), 1);
        clock.set(clock.now() + STATE_TTL + 3600 * skald_model::time::SECOND);
        assert!(state_store.load(&tenant, &memory()).await.unwrap().is_empty());
        Arc::new(state_store).delete_expired().await;
        assert!(store.list(None).try_collect::<Vec<_>>().await.unwrap().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn saves_transitions_sooner_than_evaluations() {
        let state_store = StateStore::new(Arc::new(InMemory::new()), Arc::new(SystemClock), "a".into());
        let [a, b] = ["a", "b"].map(|name| TenantId::new(name).unwrap());
        state_store.mark_evaluated(&a);
        state_store.mark_changed(&b);
        state_store.mark_evaluated(&b);
        assert!(state_store.take_due(false).is_empty());
        tokio::time::advance(CHANGE_SAVE_DELAY).await;
        assert_eq!(state_store.take_due(false), [b]);
        assert_eq!(state_store.take_due(true), [a]);
        assert!(state_store.take_due(true).is_empty());
    }
}
