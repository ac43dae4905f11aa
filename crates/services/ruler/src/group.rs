//! Runtime representation of a rule group: its compiled rules, schedule and state.

mod context;
mod handover;
mod notify;
mod run;
mod subscribe;
mod watchdog;

use std::ops::DerefMut;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skald_model::{Error, Result, TenantId};
use skald_notifications::{Holder, Outbox};

use crate::compiled::CompiledRule;
use crate::memory::{Reservation, TenantMemory};
use crate::rules::RuleGroup;
use crate::rules::subscription::{BUILT_IN_NAMESPACE, INTERVAL};
use crate::schedule::Schedule;
use crate::state::GroupState;

pub(crate) use context::{GroupContext, GroupRunner};
pub(crate) use notify::notification_id;
use watchdog::Watchdog;

/// The longest interval that timestamps can express. A stored group may claim a longer one.
const MAX_INTERVAL: Duration = Duration::from_nanos(i64::MAX as u64);

/// Identifies a rule group across tenants and namespaces.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct GroupId {
    pub(crate) tenant: TenantId,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl GroupId {
    /// Returns a text that identifies the group. Schedules and the IDs of notifications derive from it, so it must not change.
    pub(crate) fn key(&self) -> String {
        if self.is_built_in() {
            return self.tenant.to_string();
        }
        format!("{}/{}/{}", self.tenant, self.namespace, self.name)
    }

    pub(crate) fn is_built_in(&self) -> bool {
        self.namespace == BUILT_IN_NAMESPACE
    }
}

/// Group settings from the ruler configuration and the tenant's limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GroupDefaults {
    pub(crate) interval: Duration,
    pub(crate) query_offset: Duration,
    /// Number of log lines attached to each alert.
    pub(crate) alert_lines: usize,
}

/// A compiled rule group and its evaluation state.
pub(crate) struct Group {
    pub(crate) id: GroupId,
    pub(crate) definition: Arc<RuleGroup>,
    pub(crate) defaults: GroupDefaults,
    pub(crate) rules: Vec<Arc<CompiledRule>>,
    pub(crate) schedule: Schedule,
    /// The effective interval and query offset.
    pub(crate) interval: Duration,
    pub(crate) query_offset: Duration,
    pub(crate) state: Mutex<GroupState>,
    watchdog: Mutex<Watchdog>,
    was_cut_off: AtomicBool,
    pub(crate) memory: Arc<TenantMemory>,
    /// The memory that is reserved for the definition and the compiled rules.
    reservation: Reservation,
    outbox_reservation: Reservation,
}

impl Group {
    /// Returns the key that decides which ruler evaluates the group.
    pub(crate) fn owner_key(&self) -> String {
        let mut subscriptions = self.rules.iter().filter_map(|rule| rule.subscription.as_ref());
        let required = subscriptions.find_map(|subscription| subscription.owner_key(&self.id.tenant));
        required.map_or_else(|| self.id.key(), str::to_owned)
    }

    /// Compiles `definition` and takes over the state and memory of the `previous` version of the group.
    ///
    /// # Errors
    /// Fails if a rule is invalid, or if the group exceeds the memory budget.
    pub(crate) fn new(
        id: GroupId,
        definition: Arc<RuleGroup>,
        defaults: GroupDefaults,
        previous: Option<&Self>,
        memory: Arc<TenantMemory>,
    ) -> Result<Self> {
        let reservation =
            previous.map_or_else(|| memory.definitions.reservation(), |old| old.reservation.clone());
        reservation.resize(definition.memory_bytes(&id.namespace))?;
        let outbox_reservation =
            previous.map_or_else(|| memory.state.reservation(), |old| old.outbox_reservation.clone());
        let state = previous.map_or_default(|old| old.state.lock().clone());

        let rules = CompiledRule::compile_group(&definition, defaults.alert_lines)
            .map_err(|error| Error::invalid(error.to_string()))?;
        let rules: Vec<_> = rules.into_iter().map(Arc::new).collect();

        let only_subscribes = !rules.is_empty() && rules.iter().all(|rule| rule.subscription.is_some());
        let interval = definition
            .interval
            .unwrap_or(if only_subscribes { defaults.interval.min(INTERVAL) } else { defaults.interval })
            .min(MAX_INTERVAL);
        let query_offset = definition.query_offset.unwrap_or(defaults.query_offset);
        let group = Self {
            schedule: Schedule::new(interval, &id.key()),
            state: Mutex::default(),
            watchdog: Mutex::default(),
            was_cut_off: AtomicBool::new(false),
            id,
            definition,
            defaults,
            rules,
            interval,
            query_offset,
            memory,
            reservation,
            outbox_reservation,
        };
        *group.state.lock() = group.adapt(state);
        Ok(group)
    }

    /// Returns the part of `state` that belongs to this version of the group.
    pub(crate) fn adapt(&self, mut state: GroupState) -> GroupState {
        state.outbox.set_scope(self.definition.scope());
        state.align_with(&self.rules)
    }

    /// Resumes from persisted `state`, as far as it fits in the memory budget.
    pub(crate) fn restore(&self, state: GroupState) {
        let mut current = self.state.lock();
        *current = self.adapt(state);
        current.outbox.charge(&|bytes| self.reserve(bytes));
        for rule in &mut current.rules {
            rule.charge(&self.memory.state);
        }
    }

    /// Returns the group's part of the tenant's [`TenantMemory::definitions`].
    pub(crate) fn definition_bytes(&self) -> usize {
        self.reservation.bytes()
    }

    /// Returns the group's part of the tenant's [`TenantMemory::state`].
    pub(crate) fn state_bytes(&self) -> usize {
        self.state.lock().rules.iter().flat_map(|rule| &rule.memory).map(Reservation::bytes).sum()
    }

    /// Returns the maximum number of alerts or series per rule; 0 means unlimited.
    pub(crate) fn limit(&self) -> usize {
        usize::try_from(self.definition.limit).unwrap_or(0)
    }

    /// Returns `true` if this group was compiled from the same definition and defaults.
    pub(crate) fn matches(&self, definition: &RuleGroup, defaults: &GroupDefaults) -> bool {
        *self.definition == *definition && self.defaults == *defaults
    }
}

impl Holder for Group {
    fn tenant(&self) -> &TenantId {
        &self.id.tenant
    }

    fn is_fallback(&self) -> bool {
        self.id.is_built_in()
    }

    fn outbox(&self) -> impl DerefMut<Target = Outbox> {
        MutexGuard::map(self.state.lock(), |state| &mut state.outbox)
    }

    fn reserve(&self, bytes: usize) -> bool {
        self.outbox_reservation.resize(bytes).is_ok()
    }
}

/// A group with a copy of its state, to be listed or persisted.
pub(crate) struct GroupSnapshot {
    pub(crate) group: Arc<Group>,
    pub(crate) state: GroupState,
}
