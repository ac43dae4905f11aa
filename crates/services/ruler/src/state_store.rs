//! Persists rule group state in the object store, one object per tenant and ruler:
//! `_skald/ruler/<tenant>/<ruler>.json`. The extension is the format version, and the next one is `json2`.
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
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Error, Result, TenantId, Timestamp};
use skald_notifications::Receipts;
use skald_runtime::Clock;
use skald_storage::layout::Content;
use skald_storage::store::{delete_if_exists, put_object, read_if_exists};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::memory::{Budget, Reservation};
use crate::rules::GroupName;
use crate::state::{GroupState, RuleState};

const STATE_PREFIX: &str = Content::AlertState.path();

/// Maximum delay before state is persisted: after an alert transition, and after any other evaluation.
const CHANGE_SAVE_DELAY: Duration = Duration::from_secs(1);
pub(crate) const ROUTINE_SAVE_DELAY: Duration = Duration::from_secs(60);

/// How long [`StateStore::evaluations_by_others`] waits for the store, and reuses a success and a failure.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const LOOKUP_TTL: Duration = Duration::from_secs(1);
const FAILED_LOOKUP_TTL: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_LOOKUPS: usize = 4;
/// A lookup skips the state of rulers that have not saved for this long.
const LOOKUP_MAX_AGE: Duration = Duration::from_secs(3600);

/// State that has not been written for this long belongs to a departed ruler and expires.
const STATE_TTL: Duration = Duration::from_hours(7 * 24);

/// [`RuleState::memory_bytes`] allows for the copies that a running rule makes of its state. State that is only
/// loaded has fewer copies, so that size is divided by this factor.
const LOADED_STATE_DIVISOR: usize = 4;
/// The memory for reading and parsing an object, as a multiple of its size.
const PARSING_SIZE_FACTOR: usize = 3;

/// How often [`StateStore::delete_expired`] runs.
pub(crate) const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

/// The persisted state of one rule group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct StoredGroup {
    pub(crate) namespace: String,
    pub(crate) group: String,
    pub(crate) state: GroupState,
}

/// Returns the maximum delay before a group that has alerts is saved. Its saves tell other rulers that it is being
/// evaluated, so they must be as frequent as its notifications.
pub(crate) fn alert_save_delay(resend_period: Duration) -> Duration {
    resend_period.min(ROUTINE_SAVE_DELAY)
}

/// The time of the last saved evaluation of each group.
type Evaluations = Arc<HashMap<GroupName, Timestamp>>;

/// A result of [`StateStore::evaluations_by_others`].
#[derive(Default)]
struct Lookup {
    expires_at: Option<Instant>,
    evaluations: Option<Evaluations>,
}

/// Loads and saves group state, and tracks when each tenant's next save is due.
pub(crate) struct StateStore {
    store: Arc<dyn ObjectStore>,
    clock: Arc<dyn Clock>,
    ruler_name: String,
    memory: Budget,
    deadlines: Mutex<HashMap<TenantId, Instant>>,
    /// The groups of a tenant stall together, so they share a lookup.
    lookups: Mutex<HashMap<TenantId, Arc<tokio::sync::Mutex<Lookup>>>>,
    lookup_permits: Semaphore,
}

impl StateStore {
    pub(crate) fn new(
        store: Arc<dyn ObjectStore>,
        clock: Arc<dyn Clock>,
        ruler_name: String,
        memory: Budget,
    ) -> Self {
        Self {
            store,
            clock,
            ruler_name,
            memory,
            deadlines: Mutex::default(),
            lookups: Mutex::default(),
            lookup_permits: Semaphore::new(MAX_CONCURRENT_LOOKUPS),
        }
    }

    /// Returns the receipts of this ruler, which lie beside its state and expire with it.
    pub(crate) fn receipts(&self) -> Receipts {
        Receipts::new(self.store.clone(), self.clock.clone(), self.ruler_name.clone())
    }

    /// Returns an empty reservation for [`Self::load`].
    pub(crate) fn reservation(&self) -> Reservation {
        self.memory.account("saved alerts").reservation()
    }

    /// Schedules a prompt save, because one of the tenant's alerts or groups changed state.
    pub(crate) fn mark_changed(&self, tenant: &TenantId) {
        self.schedule_save(tenant, CHANGE_SAVE_DELAY);
    }

    /// Schedules a routine save after an evaluation without transitions.
    pub(crate) fn mark_evaluated(&self, tenant: &TenantId) {
        self.schedule_save(tenant, ROUTINE_SAVE_DELAY);
    }

    /// Schedules a save for no later than `within` from now.
    pub(crate) fn schedule_save(&self, tenant: &TenantId, within: Duration) {
        let deadline = Instant::now() + within;
        let mut deadlines = self.deadlines.lock();
        let earliest = deadlines.get(tenant).map_or(deadline, |existing| deadline.min(*existing));
        deadlines.insert(tenant.clone(), earliest);
    }

    /// Removes and returns the tenants whose save is due.
    pub(crate) fn take_due(&self) -> Vec<TenantId> {
        let now = Instant::now();
        let mut deadlines = self.deadlines.lock();
        deadlines.extract_if(|_, deadline| *deadline <= now).map(|(tenant, _)| tenant).collect()
    }

    /// Removes and returns all tenants whose save is scheduled.
    pub(crate) fn take_unsaved(&self) -> Vec<TenantId> {
        self.deadlines.lock().drain().map(|(tenant, _)| tenant).collect()
    }

    /// Replaces the state that this ruler has saved for the tenant. On failure, schedules another save.
    pub(crate) async fn save(&self, tenant: &TenantId, groups: &[StoredGroup]) -> Result<()> {
        let path = self.own_path(tenant);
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

    /// Returns the newest state of each of the tenant's groups across all rulers. It is charged to `memory`.
    ///
    /// # Errors
    /// Returns `Unavailable` if the store fails, and `LimitExceeded` if `memory` cannot grow.
    pub(crate) async fn load(
        &self,
        tenant: &TenantId,
        memory: &Reservation,
    ) -> Result<HashMap<GroupName, GroupState>> {
        self.load_from(tenant, &|object| !self.is_expired(object), memory).await
    }

    /// Returns when other rulers last evaluated the tenant's groups, or `None` if the store does not say in time.
    pub(crate) async fn evaluations_by_others(&self, tenant: &TenantId) -> Option<Evaluations> {
        let lookup = self.lookups.lock().entry(tenant.clone()).or_default().clone();
        let mut lookup = lookup.lock().await;
        if lookup.expires_at > Some(Instant::now()) {
            return lookup.evaluations.clone();
        }

        let memory = self.reservation();
        let own_path = self.own_path(tenant);
        let oldest_second = self.clock.now().minus(LOOKUP_MAX_AGE) / SECOND;
        let is_rival = |object: &ObjectMeta| {
            object.location != own_path && object.last_modified.timestamp() >= oldest_second
        };
        let loading = async {
            let _permit = self.lookup_permits.acquire().await;
            self.load_from(tenant, &is_rival, &memory).await
        };
        let states = tokio::time::timeout(LOOKUP_TIMEOUT, loading).await.ok().and_then(Result::ok);
        let times = |states: HashMap<_, GroupState>| {
            states.into_iter().filter_map(|(name, state)| Some((name, state.last_evaluation?))).collect()
        };

        let evaluations = states.map(times).map(Arc::new);
        let ttl = if evaluations.is_some() { LOOKUP_TTL } else { FAILED_LOOKUP_TTL };
        *lookup = Lookup { expires_at: Some(Instant::now() + ttl), evaluations: evaluations.clone() };
        evaluations
    }

    fn own_path(&self, tenant: &TenantId) -> Path {
        tenant_prefix(tenant).join(format!("{}.json", self.ruler_name))
    }

    async fn load_from(
        &self,
        tenant: &TenantId,
        is_wanted: &(dyn Fn(&ObjectMeta) -> bool + Sync),
        memory: &Reservation,
    ) -> Result<HashMap<GroupName, GroupState>> {
        let listing = self.store.list(Some(&tenant_prefix(tenant)));
        let objects: Vec<_> = listing.try_collect().await.map_err(|error| read_error(tenant, &error))?;

        let mut newest = HashMap::<GroupName, GroupState>::new();
        for object in objects.iter().filter(|object| is_wanted(object)) {
            let loaded: usize =
                newest.values().flat_map(|state| &state.rules).map(RuleState::memory_bytes).sum();
            let bytes = loaded / LOADED_STATE_DIVISOR + PARSING_SIZE_FACTOR * object.size as usize;
            memory.grow_to(bytes).map_err(|error| Error::limit(error.message, CHANGE_SAVE_DELAY))?;

            for StoredGroup { namespace, group, state } in self.read_groups(tenant, &object.location).await? {
                let current = newest.entry(GroupName { namespace, group }).or_default();
                if state.last_evaluation > current.last_evaluation {
                    *current = state;
                }
            }
        }
        Ok(newest)
    }

    /// Reads the state of one ruler. A missing, corrupt or unsupported object has no groups.
    async fn read_groups(&self, tenant: &TenantId, path: &Path) -> Result<Vec<StoredGroup>> {
        if path.extension() != Some("json") {
            tracing::error!(%tenant, %path, "ignoring ruler state in an unsupported format");
            return Ok(vec![]);
        }

        let json = read_if_exists(&self.store, path).await.map_err(|error| read_error(tenant, &error))?;
        let Some(json) = json else { return Ok(vec![]) };

        Ok(serde_json::from_slice(&json).unwrap_or_else(|error| {
            tracing::error!(%tenant, %path, %error, "corrupt ruler state, resetting its alerts");
            vec![]
        }))
    }

    /// Deletes the state of departed rulers, because its annotations may quote since-deleted log lines.
    pub(crate) async fn delete_expired(self: Arc<Self>) {
        self.lookups.lock().clear();
        for content in [Content::AlertState, Content::Receipts] {
            if let Err(error) = self.try_delete_expired(content).await {
                tracing::warn!(%error, "failed to delete expired ruler states");
            }
        }
    }

    async fn try_delete_expired(&self, content: Content) -> object_store::Result<()> {
        let objects: Vec<_> = self.store.list(Some(&Path::from(content.path()))).try_collect().await?;
        for object in &objects {
            if object.location.extension() == Some("json") && self.is_expired(object) {
                delete_if_exists(&self.store, &object.location).await?;
            }
        }
        Ok(())
    }

    fn is_expired(&self, object: &ObjectMeta) -> bool {
        let modified_at = object.last_modified.timestamp_nanos_opt().unwrap_or(Timestamp::MAX);
        self.clock.now().since(modified_at) > STATE_TTL
    }
}

fn read_error(tenant: &TenantId, error: &object_store::Error) -> Error {
    Error::unavailable(format!("failed to read ruler state from {}: {error}", tenant_prefix(tenant)))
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
        let [a, b] = ["a", "b"]
            .map(|name| StateStore::new(store.clone(), Arc::new(SystemClock), name.into(), Budget::new(0)));
        a.save(&tenant, &[stored("x", 5), stored("y", 5)]).await.unwrap();
        b.save(&tenant, &[stored("x", 7), stored("y", 3)]).await.unwrap();
        let states = a.load(&tenant, &memory()).await.unwrap();
        let last_evaluation = |name: &str| states[&GroupName::new("ns", name)].last_evaluation;
        assert_eq!((last_evaluation("x"), last_evaluation("y")), (Some(7), Some(5)));
        b.save(&tenant, &[]).await.unwrap();
        let states = a.load(&tenant, &memory()).await.unwrap();
        assert_eq!(states[&GroupName::new("ns", "x")].last_evaluation, Some(5));
    }

    #[tokio::test]
    async fn expires_abandoned_state() {
        let store = Arc::new(InMemory::new());
        let tenant = TenantId::new("t").unwrap();
        let clock = ManualClock::new(SystemClock.now());
        let state_store = StateStore::new(store.clone(), Arc::new(clock.clone()), "a".into(), Budget::new(0));
        state_store.save(&tenant, &[stored("x", 5)]).await.unwrap();
        assert_eq!(state_store.load(&tenant, &memory()).await.unwrap().len(), 1);
        clock.set(clock.now().plus(STATE_TTL) + 3600 * skald_model::time::SECOND);
        assert!(state_store.load(&tenant, &memory()).await.unwrap().is_empty());
        Arc::new(state_store).delete_expired().await;
        assert!(store.list(None).try_collect::<Vec<_>>().await.unwrap().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn saves_transitions_sooner_than_evaluations() {
        let state_store =
            StateStore::new(Arc::new(InMemory::new()), Arc::new(SystemClock), "a".into(), Budget::new(0));
        let [a, b] = ["a", "b"].map(|name| TenantId::new(name).unwrap());
        state_store.mark_evaluated(&a);
        state_store.mark_changed(&b);
        state_store.mark_evaluated(&b);
        assert!(state_store.take_due().is_empty());
        tokio::time::advance(CHANGE_SAVE_DELAY).await;
        assert_eq!(state_store.take_due(), [b]);
        assert_eq!(state_store.take_unsaved(), [a]);
        assert!(state_store.take_unsaved().is_empty());
    }
}
