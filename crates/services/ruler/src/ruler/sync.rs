//! Keeps the loaded groups in step with the rule store. Every ruler loads all groups, but evaluates only those that
//! it *owns*. Ownership changes when rulers join or leave.
//!
//! A *sync* of a tenant reads its definitions, compiles those that changed, and starts or stops their evaluation.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use skald_model::{Error, Kind, Labels, Result, TenantId};
use skald_notifications::DEFAULT_CHANNEL;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{LoadedGroup, Ruler};
use crate::config::Config;
use crate::group::{Group, GroupDefaults, GroupId};
use crate::memory::{Reservation, TenantMemory};
use crate::query_client::Sample;
use crate::rules::subscription::{BUILT_IN_NAMESPACE, built_in_group};
use crate::rules::{GroupName, GroupsByName, RuleGroup};
use crate::state::{GroupState, STALE_NAN};
use crate::store::AsOf;

const SYNC_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_SYNCS: usize = 8;
/// A sync reads all groups of its tenant. The next one waits this many times as long as it took, up to [`MAX_SYNC_PAUSE`], so that
/// a series of uploads shares its syncs.
const SYNC_PAUSE_FACTOR: u32 = 20;
const MAX_SYNC_PAUSE: Duration = Duration::from_secs(1);

/// A tenant's groups, as definitions or compiled, and the errors in loading them so far.
#[derive(Default)]
struct RuleSet<T> {
    groups: GroupsByName<Arc<T>>,
    errors: Vec<anyhow::Error>,
}

struct FinishedSync {
    tenant: TenantId,
    /// Why the sync failed as a whole.
    error: Option<Error>,
}

impl Ruler {
    /// Syncs tenants concurrently, so that one whose rules are slow to compile does not delay the others.
    pub(super) async fn run_sync_loop(&self) {
        let mut members = self.context.ownership.subscribe();
        let permits = Semaphore::new(MAX_CONCURRENT_SYNCS);
        let mut syncs = FuturesUnordered::new();
        let mut syncing = BTreeSet::new();
        let mut due = BTreeMap::new();
        let mut next_poll = Instant::now();

        loop {
            let changed = std::mem::take(&mut *self.changed_tenants.lock());
            due.extend(changed.into_iter().map(|tenant| (tenant, AsOf::Now)));
            // Those that are already syncing stay due.
            for (tenant, as_of) in due.extract_if(.., |tenant, _| syncing.insert(tenant.clone())) {
                syncs.push(self.sync_and_report(tenant, as_of, &permits));
            }

            // Polling `syncs` drives the running syncs; its branch is disabled while there are none. The other
            // branches mark tenants as changed, or react to that, and the next iteration starts their syncs.
            let error = tokio::select! {
                biased;
                Some(FinishedSync { tenant, error }) = syncs.next() => {
                    syncing.remove(&tenant);
                    error
                }
                () = tokio::time::sleep_until(next_poll) => {
                    let result = self.schedule_all(&mut due).await;
                    next_poll = Instant::now() + self.config.poll_interval;
                    result.err()
                }
                Ok(()) = members.changed() => self.schedule_all(&mut due).await.err(),
                () = self.wake.notified() => None,
            };

            if let Some(error) = error {
                self.metrics.sync_failures.inc();
                tracing::warn!(%error, "failed to sync rules, keeping loaded groups");
                next_poll = next_poll.min(Instant::now() + SYNC_RETRY_DELAY);
            }
        }
    }

    /// Stops the groups of a deleted tenant, and erases their alerts and unsent samples. Does nothing if the tenant has
    /// rules: it has been created again, or they come from files or Kubernetes.
    ///
    /// # Errors
    /// Fails if the rule store or the disk fails.
    pub async fn erase_tenant(&self, tenant: &TenantId) -> Result<()> {
        if !self.rules.groups(tenant).await?.is_empty() {
            return Ok(());
        }

        self.tenants_with_runs.lock().remove(tenant);
        // The series of its rules get no stale markers, which would have their labels.
        self.reconcile(tenant, GroupsByName::new(), None);
        self.context.state_store.save(tenant, &[]).await?;
        let erased = self.context.writer.erase(tenant).await;
        erased.map_err(|error| Error::internal(format!("failed to delete the ruler's WAL: {error}")))
    }

    /// Schedules a sync of every tenant that has stored rules, loaded groups, or errors that its next sync may end.
    async fn schedule_all(&self, due: &mut BTreeMap<TenantId, AsOf>) -> Result<()> {
        let listing = self.rules.tenants().await;
        let mut errors = self.rules.store.misplaced();
        errors.extend(listing.as_ref().err().map(ToString::to_string));
        self.load_errors.set(None, &errors, self.context.clock.now());

        let mut tenants = listing?;
        tenants.extend(self.load_errors.tenants());
        tenants.extend(self.tenants.lock().keys().cloned());
        let has_channel =
            |tenant: &&TenantId| self.context.channels.for_tenant(tenant).contains_key(DEFAULT_CHANNEL);
        tenants.extend(self.tenants_with_runs.lock().iter().filter(has_channel).cloned());
        for tenant in tenants {
            due.entry(tenant).or_insert(AsOf::LastListing);
        }
        Ok(())
    }

    /// Syncs one tenant once one of `permits` is free, and reports the groups that failed to load.
    async fn sync_and_report(&self, tenant: TenantId, as_of: AsOf, permits: &Semaphore) -> FinishedSync {
        let permit = permits.acquire().await;
        let started = Instant::now();
        let result = self.sync_tenant(&tenant, as_of).await;
        drop(permit);

        let mut errors: Vec<_> = result.iter().flatten().map(ToString::to_string).collect();
        for error in &errors {
            tracing::warn!(%tenant, error, "failed to load rules, keeping previous version");
        }
        errors.extend(result.as_ref().err().map(ToString::to_string));

        let gauge = self.metrics.last_reload_successful.with_label_values(&[tenant.as_str()]);
        gauge.set(i64::from(errors.is_empty()));
        self.load_errors.set(Some(&tenant), &errors, self.context.clock.now());

        if result.is_ok() {
            tokio::time::sleep(MAX_SYNC_PAUSE.min(SYNC_PAUSE_FACTOR * started.elapsed())).await;
        }
        FinishedSync { tenant, error: result.err() }
    }

    /// Syncs one tenant. Returns the errors of namespaces and groups that failed to load.
    async fn sync_tenant(&self, tenant: &TenantId, as_of: AsOf) -> Result<Vec<anyhow::Error>> {
        // Its first save would drop the state of the built-in group, if the monitor has not named the tenant by then.
        if !self.tenants.lock().contains_key(tenant)
            && self.config.notify_runs
            && !self.context.channels.for_tenant(tenant).is_empty()
        {
            let states = self.load_persisted_states(tenant, &self.context.state_store.reservation()).await?;
            if states.keys().any(|name| name.namespace == BUILT_IN_NAMESPACE) {
                self.tenants_with_runs.lock().insert(tenant.clone());
            }
        }

        let definitions = self.read_definitions(tenant, as_of).await?;
        let RuleSet { groups, errors } = self.compile(tenant, definitions).await?;

        let memory = self.context.state_store.reservation();
        let states = if self.starts_any(tenant, &groups) {
            // Another ruler may have owned these groups until now.
            Some(self.load_persisted_states(tenant, &memory).await?)
        } else {
            None
        };

        let stale_series = self.reconcile(tenant, groups, states);
        if !stale_series.is_empty() {
            let markers = stale_series.into_iter().map(|labels| Sample { labels, value: STALE_NAN });
            self.context.writer.append(tenant, markers.collect(), self.context.clock.now()).await;
        }
        Ok(errors)
    }

    /// Reads the tenant's groups from the store. An invalid namespace keeps its loaded definitions.
    async fn read_definitions(&self, tenant: &TenantId, as_of: AsOf) -> Result<RuleSet<RuleGroup>> {
        let mut definitions = RuleSet::default();
        if !self.is_enabled(tenant) {
            return Ok(definitions);
        }

        for (namespace, groups) in self.rules.groups_as_of(tenant, as_of).await? {
            let groups = groups.unwrap_or_else(|error| {
                definitions.errors.push(error.into());
                self.loaded_definitions(tenant, &namespace)
            });
            for group in groups {
                definitions.groups.insert(GroupName::new(&namespace, &group.name), group);
            }
        }

        if self.tenants_with_runs.lock().contains(tenant)
            && self.context.channels.for_tenant(tenant).contains_key(DEFAULT_CHANNEL)
        {
            let group = built_in_group();
            definitions.groups.insert(GroupName::new(BUILT_IN_NAMESPACE, &group.name), Arc::new(group));
        }
        Ok(definitions)
    }

    fn is_enabled(&self, tenant: &TenantId) -> bool {
        let Config { enabled_tenants, disabled_tenants, .. } = &self.config;
        let is_selected = enabled_tenants.is_empty() || is_listed(tenant, enabled_tenants);
        is_selected && !is_listed(tenant, disabled_tenants)
    }

    fn loaded_definitions(&self, tenant: &TenantId, namespace: &str) -> Vec<Arc<RuleGroup>> {
        let tenants = self.tenants.lock();
        let Some(groups) = tenants.get(tenant) else { return vec![] };
        groups
            .iter()
            .filter(|(name, _)| name.namespace == namespace)
            .map(|(_, loaded)| loaded.group.definition.clone())
            .collect()
    }

    async fn compile(&self, tenant: &TenantId, definitions: RuleSet<RuleGroup>) -> Result<RuleSet<Group>> {
        let defaults = GroupDefaults {
            interval: self.config.evaluation_interval,
            query_offset: self.limits.for_tenant(tenant).ruler_evaluation_delay_duration,
            alert_lines: self.config.alert_lines,
        };
        let compiler = Compiler {
            tenant: tenant.clone(),
            defaults,
            current: self.tenant_groups(tenant),
            memory: self.memory.tenant(tenant),
        };

        skald_runtime::blocking(move || compiler.compile(definitions))
            .await
            .map_err(|error| Error::internal(format!("failed to compile rules: {error}")))
    }

    /// Returns `true` if this ruler owns one of `groups` and does not evaluate it yet.
    fn starts_any(&self, tenant: &TenantId, groups: &GroupsByName<Arc<Group>>) -> bool {
        let tenants = self.tenants.lock();
        let current = tenants.get(tenant);
        groups.iter().any(|(name, group)| {
            let loaded = current.and_then(|current| current.get(name));
            self.owns(group) && !loaded.is_some_and(LoadedGroup::is_running)
        })
    }

    /// Loads the states to resume from, or none if they exceed the memory budget.
    async fn load_persisted_states(
        &self,
        tenant: &TenantId,
        memory: &Reservation,
    ) -> Result<HashMap<GroupName, GroupState>> {
        match self.context.state_store.load(tenant, memory).await {
            Err(error) if error.kind == Kind::LimitExceeded => {
                tracing::error!(%tenant, %error, "failed to load ruler state, resetting its alerts");
                Ok(HashMap::new())
            }
            result => result,
        }
    }

    /// Replaces the tenant's loaded groups with `groups`, starting and stopping evaluation tasks as needed.
    /// Returns the series that no rule writes anymore.
    ///
    /// Without the persisted `states`, no group is taken over. If ownership has changed since the caller decided not
    /// to load them, another sync follows.
    fn reconcile(
        &self,
        tenant: &TenantId,
        groups: GroupsByName<Arc<Group>>,
        mut states: Option<HashMap<GroupName, GroupState>>,
    ) -> Vec<Labels> {
        let mut tenants = self.tenants.lock();
        let mut previous = tenants.remove(tenant).unwrap_or_default();
        let mut next = GroupsByName::new();
        let mut stale_series = vec![];

        for (name, group) in groups {
            let loaded = match previous.remove(&name) {
                Some(running) if running.is_running() => {
                    self.replace_group(running, group, &mut stale_series)
                }
                _ => match &mut states {
                    Some(states) => self.load_group(group, states.remove(&name)),
                    None => LoadedGroup { group, stop: None },
                },
            };
            next.insert(name, loaded);
        }

        // The remaining groups were deleted, so all of their series end.
        for deleted in previous.values().filter(|loaded| loaded.is_running()) {
            self.retire_group(deleted);
            self.report_discarded(&deleted.group);
            stale_series.extend(deleted.group.state.lock().stale_series(None));
        }

        self.context.writer.set_active_series(tenant, count_active_series(&next));
        if !next.is_empty() {
            tenants.insert(tenant.clone(), next);
        }
        stale_series
    }

    /// Loads a group that is not running here. If this ruler owns it, it resumes from its `persisted` state.
    fn load_group(&self, group: Arc<Group>, persisted: Option<GroupState>) -> LoadedGroup {
        if !self.owns(&group) {
            return LoadedGroup { group, stop: None };
        }

        if let Some(state) = persisted {
            group.restore(state);
        }
        LoadedGroup { stop: Some(self.start_group(group.clone())), group }
    }

    /// Hands a running group over to its new owner, or restarts it if it has changed.
    fn replace_group(
        &self,
        running: LoadedGroup,
        group: Arc<Group>,
        stale_series: &mut Vec<Labels>,
    ) -> LoadedGroup {
        if !self.owns(&group) {
            self.retire_group(&running);
            return LoadedGroup { group, stop: None };
        }
        if Arc::ptr_eq(&running.group, &group) {
            return running;
        }

        self.stop_group(&running);
        let old_state = running.group.state.lock().clone();
        stale_series.extend(old_state.stale_series(Some(&group.state.lock())));
        // Release the memory of removed rules before the new version needs its own.
        drop((old_state, running));

        LoadedGroup { stop: Some(self.start_group(group.clone())), group }
    }

    fn owns(&self, group: &Group) -> bool {
        self.context.ownership.owns(&group.owner_key())
    }
}

/// Compiles one tenant's groups on a blocking thread.
struct Compiler {
    tenant: TenantId,
    defaults: GroupDefaults,
    current: GroupsByName<LoadedGroup>,
    memory: Arc<TenantMemory>,
}

impl Compiler {
    /// Compiles new and changed groups, and reuses unchanged ones. A group that fails keeps its previous version.
    fn compile(self, definitions: RuleSet<RuleGroup>) -> RuleSet<Group> {
        let mut groups = GroupsByName::new();
        let mut errors = definitions.errors;

        for (name, definition) in definitions.groups {
            match self.compile_group(&name, definition) {
                Ok(group) => {
                    groups.insert(name, group);
                }
                Err(cause) => {
                    if let Some(previous) = self.current.get(&name) {
                        groups.insert(name.clone(), previous.group.clone());
                    }
                    errors.push(anyhow!("group {} in namespace {}: {cause}", name.group, name.namespace));
                }
            }
        }
        RuleSet { groups, errors }
    }

    fn compile_group(&self, name: &GroupName, definition: Arc<RuleGroup>) -> Result<Arc<Group>> {
        let previous = self.current.get(name).map(|loaded| &loaded.group);
        if let Some(previous) = previous
            && previous.matches(&definition, &self.defaults)
        {
            return Ok(previous.clone());
        }

        let id = GroupId {
            tenant: self.tenant.clone(),
            namespace: name.namespace.clone(),
            name: name.group.clone(),
        };
        Group::new(id, definition, self.defaults, previous.map(Arc::as_ref), self.memory.clone())
            .map(Arc::new)
    }
}

/// Returns `true` if the comma-separated `list` names `tenant`.
fn is_listed(tenant: &TenantId, list: &str) -> bool {
    list.split(',').any(|name| name.trim() == tenant.as_str())
}

fn count_active_series(groups: &GroupsByName<LoadedGroup>) -> usize {
    groups
        .values()
        .filter(|loaded| loaded.is_running())
        .map(|loaded| loaded.group.state.lock().series().count())
        .sum()
}
