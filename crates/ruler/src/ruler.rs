//! Rule manager: syncs all tenants' rule groups from the rule store and evaluates those this ruler owns.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use object_store::ObjectStore;
use parking_lot::Mutex;
use prometheus::Registry;
use skald_cluster::Ownership;
use skald_model::{Kind, Result, TenantId, TenantLimits, Timestamp};
use skald_rpc::deletes::DeleteRequests;
use skald_runtime::pool::WorkPool;
use skald_runtime::{CancellationToken, Clock, FairQueue, Tasks};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use crate::config::Config;
use crate::evaluator::Evaluator;
use crate::group::{Group, GroupContext, GroupDefaults, GroupId, GroupsByName};
use crate::memory::Budget;
use crate::metrics::Metrics;
use crate::notifier::Notifier;
use crate::query_client::{QueryClient, Sample};
use crate::remote_write::RemoteWriter;
use crate::rules::RuleGroup;
use crate::schedule::nanos;
use crate::state::{GroupState, STALE_NAN};
use crate::state_store::{EXPIRY_INTERVAL, StateStore, StoredGroup};
use crate::store::{KubernetesRuleWatcher, MergedRuleStore, RuleStore};
use crate::template::ExternalConfig;

/// How often to check for group state that is due to be persisted.
const SAVE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often to check whether memory must be evicted.
const EVICTION_INTERVAL: Duration = Duration::from_millis(500);
const SYNC_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_SYNCS: usize = 8;
/// How long shutdown waits for cancelled evaluations to exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The name and the services that a [`Ruler`] needs.
pub struct Dependencies {
    /// The instance name. Must be unique among rulers and contain only `0-9A-Za-z._-`.
    pub name: String,
    /// The wall clock that drives evaluation schedules.
    pub clock: Arc<dyn Clock>,
    /// Per-tenant limits and overrides.
    pub limits: Arc<dyn TenantLimits>,
    /// Determines which rule groups this ruler evaluates.
    pub ownership: Ownership,
    /// Runs rule queries.
    pub query_client: Arc<dyn QueryClient>,
    /// The rule store.
    pub rules: Arc<dyn RuleStore>,
    /// Additional rules from Kubernetes objects, if enabled.
    pub kubernetes: Option<Arc<KubernetesRuleWatcher>>,
    /// The object store in which alert state is persisted.
    pub state_storage: Arc<dyn ObjectStore>,
    /// Source of delete requests. Annotations that predate a delete request are redacted.
    pub deletes: Option<Arc<dyn DeleteRequests>>,
}

/// Evaluates rule groups and serves the rules API. See the [crate documentation](crate) for its guarantees.
pub struct Ruler {
    pub(crate) config: Config,
    pub(crate) limits: Arc<dyn TenantLimits>,
    pub(crate) rules: Arc<dyn RuleStore>,
    pub(crate) state_store: Arc<StateStore>,
    pub(crate) tenants: Mutex<BTreeMap<TenantId, GroupsByName<LoadedGroup>>>,
    pub(crate) memory: Budget,
    pool: Arc<WorkPool>,
    kubernetes: Option<Arc<KubernetesRuleWatcher>>,
    ownership: Ownership,
    query_client: Arc<dyn QueryClient>,
    external: Arc<ExternalConfig>,
    context: GroupContext,
    metrics: Metrics,
    /// Tracked separately from other tasks, so that they stop before the final state is persisted.
    evaluations: Tasks,
    /// Tenants that are due for a sync.
    changed_tenants: Mutex<BTreeSet<TenantId>>,
    wake: Notify,
}

/// A loaded rule group, which this ruler may or may not own.
pub(crate) struct LoadedGroup {
    pub(crate) group: Arc<Group>,
    /// Cancels the evaluation task; `None` if another ruler owns the group.
    pub(crate) stop: Option<CancellationToken>,
}

impl Ruler {
    /// Creates a ruler, which is idle until [`Ruler::start`]. The notifier and remote write clients run on
    /// `tasks`.
    ///
    /// # Errors
    /// Fails if its metrics are already registered.
    pub fn new(
        config: &Config,
        deps: Dependencies,
        tasks: &Tasks,
        registry: &Registry,
    ) -> prometheus::Result<Arc<Self>> {
        let Dependencies {
            clock, limits, ownership, query_client, rules: store, kubernetes, deletes, ..
        } = deps;
        let rules: Arc<dyn RuleStore> = match &kubernetes {
            Some(kubernetes) => Arc::new(MergedRuleStore { store, kubernetes: kubernetes.clone() }),
            None => store,
        };
        let metrics = Metrics::new(registry)?;
        let external =
            Arc::new(ExternalConfig::new(config.external_labels.clone(), config.external_url.expose()));
        let state_store = Arc::new(StateStore::new(deps.state_storage, clock.clone(), deps.name));
        let memory = Budget::new(config.memory_budget);
        let writes = metrics.writes.clone();
        let writer = RemoteWriter::new(
            &config.wal,
            &config.remote_write,
            limits.clone(),
            tasks.clone(),
            writes,
            memory.clone(),
        );
        let counters = metrics.notifications.clone();
        let notifier = Notifier::new(
            config,
            external.clone(),
            clock.clone(),
            limits.clone(),
            tasks.clone(),
            counters,
            memory.clone(),
        );
        let context = GroupContext {
            clock,
            // The queue needs no bound, because each group has at most one query outstanding. Overcommit
            // keeps one tenant's slow queries from holding back the rules of the others.
            queue: FairQueue::new(usize::MAX, None).with_overcommit(),
            max_concurrent: config.max_concurrent,
            writer,
            notifier,
            state_store: state_store.clone(),
            deletes,
            outage_tolerance: nanos(config.for_outage_tolerance),
            resend_delay: nanos(config.resend_delay),
            grace_period: nanos(config.for_grace_period),
        };
        Ok(Arc::new(Self {
            config: config.clone(),
            limits,
            rules,
            state_store,
            tenants: Mutex::default(),
            memory,
            pool: Arc::new(WorkPool::new(0)),
            kubernetes,
            ownership,
            query_client,
            external,
            context,
            metrics,
            evaluations: Tasks::new(),
            changed_tenants: Mutex::default(),
            wake: Notify::new(),
        }))
    }

    /// Spawns the background tasks for rule sync, state persistence, eviction and remote write.
    pub fn start(self: &Arc<Self>, tasks: &Tasks) {
        self.context.writer.start();
        let ruler = self.clone();
        tasks.spawn("ruler", move |token| async move {
            tokio::select! {
                biased;
                () = token.cancelled() => {}
                () = ruler.run_sync_loop() => {}
            }
        });
        if let Some(kubernetes) = self.kubernetes.clone() {
            let ruler = self.clone();
            tasks.spawn("ruler-kubernetes", move |token| async move {
                tokio::select! {
                    biased;
                    () = token.cancelled() => {}
                    () = kubernetes.watch_all(|tenant| ruler.notify_rules_changed(tenant)) => {}
                }
            });
        }
        let ruler = self.clone();
        tasks.spawn_every("ruler-state", SAVE_CHECK_INTERVAL, move || {
            let ruler = ruler.clone();
            async move { ruler.save_state(false).await }
        });
        let ruler = self.clone();
        tasks.spawn_every("ruler-eviction", EVICTION_INTERVAL, move || {
            let ruler = ruler.clone();
            async move { ruler.evict() }
        });
        let state_store = self.state_store.clone();
        tasks
            .spawn_every("ruler-state-expiry", EXPIRY_INTERVAL, move || state_store.clone().delete_expired());
    }

    /// Returns `true` if the rules and alerts API is enabled.
    pub fn is_api_enabled(&self) -> bool {
        self.config.enable_api
    }

    /// Stops all evaluations and persists their state.
    pub async fn stop(&self) {
        self.evaluations.shutdown(SHUTDOWN_TIMEOUT).await;
        self.save_state(true).await;
    }

    /// Syncs the tenant's rules immediately instead of at the next poll.
    pub(crate) fn notify_rules_changed(&self, tenant: &TenantId) {
        self.changed_tenants.lock().insert(tenant.clone());
        self.wake.notify_one();
    }

    /// Syncs tenants concurrently, so that one whose rules are slow to compile does not delay the others.
    async fn run_sync_loop(self: &Arc<Self>) {
        let mut members = self.ownership.subscribe();
        let permits = Semaphore::new(MAX_CONCURRENT_SYNCS);
        let mut syncs = FuturesUnordered::new();
        let mut syncing = BTreeSet::new();
        let mut next_poll = Instant::now();
        loop {
            // A tenant that changes during its sync stays in the set until that sync has finished.
            self.changed_tenants.lock().retain(|tenant| {
                let is_idle = syncing.insert(tenant.clone());
                if is_idle {
                    syncs.push(self.sync_and_report(tenant.clone(), &permits));
                }
                !is_idle
            });
            let result = tokio::select! {
                biased;
                Some((tenant, result)) = syncs.next() => {
                    syncing.remove(&tenant);
                    result
                }
                () = tokio::time::sleep_until(next_poll) => {
                    let result = self.schedule_all().await;
                    next_poll = Instant::now() + self.config.poll_interval;
                    result
                }
                Ok(()) = members.changed() => self.schedule_all().await,
                () = self.wake.notified() => Ok(()),
            };
            if let Err(error) = result {
                self.metrics.sync_failures.inc();
                tracing::warn!(%error, "failed to sync rules, keeping loaded groups");
                next_poll = next_poll.min(Instant::now() + SYNC_RETRY_DELAY);
            }
        }
    }

    /// Schedules a sync of every tenant that has stored rules or loaded groups.
    async fn schedule_all(&self) -> Result<()> {
        let mut tenants = self.rules.tenants().await?;
        tenants.extend(self.tenants.lock().keys().cloned());
        self.changed_tenants.lock().extend(tenants);
        Ok(())
    }

    /// Syncs one tenant once one of `permits` is free, and reports the groups that failed to load.
    async fn sync_and_report(
        self: &Arc<Self>,
        tenant: TenantId,
        permits: &Semaphore,
    ) -> (TenantId, Result<()>) {
        let _permit = permits.acquire().await;
        let result = self.sync_tenant(&tenant).await;
        let is_success = result.as_ref().is_ok_and(|errors| errors.is_empty());
        let gauge = self.metrics.last_reload_successful.with_label_values(&[tenant.as_str()]);
        gauge.set(i64::from(is_success));
        for error in result.iter().flatten() {
            tracing::warn!(%tenant, error, "failed to load rules, keeping previous version");
        }
        (tenant, result.map(drop))
    }

    /// Syncs one tenant. Returns the errors of namespaces and groups that failed to load.
    async fn sync_tenant(self: &Arc<Self>, tenant: &TenantId) -> Result<Vec<String>> {
        let mut errors = vec![];
        let mut definitions = GroupsByName::<Arc<RuleGroup>>::new();
        if self.is_enabled(tenant) {
            for (namespace, groups) in self.rules.groups(tenant).await? {
                match groups {
                    Ok(groups) => definitions
                        .extend(groups.into_iter().map(|g| ((namespace.clone(), g.name.clone()), g))),
                    Err(error) => {
                        errors.push(error);
                        definitions.extend(self.loaded_definitions(tenant, &namespace));
                    }
                }
            }
        }
        let groups = self.compile(tenant, definitions, &mut errors).await?;
        let owns = |group: &Arc<Group>| self.ownership.owns(&group.id.key());
        let starts_new_group = {
            let tenants = self.tenants.lock();
            let loaded = tenants.get(tenant);
            groups.iter().any(|(name, group)| {
                owns(group) && loaded.and_then(|loaded| loaded.get(name)).is_none_or(|g| g.stop.is_none())
            })
        };
        // Another ruler may have owned these groups until now, so resume from the persisted state.
        let memory = self.memory.account("saved alerts").reservation();
        let states =
            if starts_new_group { self.state_store.load(tenant, &memory).await } else { Ok(HashMap::new()) };
        let states = match states {
            Err(error) if error.kind == Kind::LimitExceeded => {
                tracing::error!(%tenant, %error, "failed to load ruler state, resetting its alerts");
                HashMap::new()
            }
            states => states?,
        };
        let stale_series = self.reconcile(tenant, groups, states, owns);
        if !stale_series.is_empty() {
            let now = self.context.clock.now();
            let stale_series = stale_series.into_iter().map(|labels| Sample { labels, value: STALE_NAN });
            self.context.writer.append(tenant, stale_series.collect(), now).await;
        }
        Ok(errors)
    }

    fn loaded_definitions(&self, tenant: &TenantId, namespace: &str) -> GroupsByName<Arc<RuleGroup>> {
        let tenants = self.tenants.lock();
        let groups = tenants.get(tenant).into_iter().flatten().filter(|((ns, _), _)| ns == namespace);
        groups.map(|(name, loaded)| (name.clone(), loaded.group.definition.clone())).collect()
    }

    /// Compiles new and changed groups, and reuses unchanged ones. A group that fails keeps its previous version.
    async fn compile(
        &self,
        tenant: &TenantId,
        definitions: GroupsByName<Arc<RuleGroup>>,
        errors: &mut Vec<String>,
    ) -> Result<GroupsByName<Arc<Group>>> {
        let defaults = GroupDefaults {
            interval: nanos(self.config.evaluation_interval),
            query_offset: self.limits.for_tenant(tenant).ruler_evaluation_delay_duration,
            alert_lines: self.config.alert_lines,
        };
        let current: GroupsByName<Arc<Group>> = {
            let tenants = self.tenants.lock();
            let current = tenants.get(tenant).into_iter().flatten();
            current.map(|(name, loaded)| (name.clone(), loaded.group.clone())).collect()
        };
        let (tenant, memory) = (tenant.clone(), self.memory.tenant(tenant));
        let compile = move || {
            let mut groups = GroupsByName::new();
            let mut errors = vec![];
            for (name, definition) in definitions {
                let old = current.get(&name);
                if let Some(unchanged) = old.filter(|old| old.matches(&definition, &defaults)) {
                    groups.insert(name, unchanged.clone());
                    continue;
                }
                let (namespace, group) = name.clone();
                let id = GroupId { tenant: tenant.clone(), namespace, name: group };
                match Group::new(id, definition, defaults, old.map(Arc::as_ref), memory.clone()) {
                    Ok(group) => drop(groups.insert(name, Arc::new(group))),
                    Err(error) => {
                        errors.push(format!("group {} in namespace {}: {error}", name.1, name.0));
                        groups.extend(old.map(|old| (name, Arc::clone(old))));
                    }
                }
            }
            (groups, errors)
        };
        let (groups, compile_errors) = skald_runtime::blocking(compile)
            .await
            .map_err(|e| skald_model::Error::internal(format!("failed to compile rules: {e}")))?;
        errors.extend(compile_errors);
        Ok(groups)
    }

    /// Replaces the tenant's loaded groups with `groups`, starting and stopping evaluation tasks as needed.
    /// A group that starts on this ruler resumes from its persisted state in `states`. Returns the series
    /// that no rule writes anymore. The caller ends each of them with a Prometheus stale marker.
    fn reconcile(
        self: &Arc<Self>,
        tenant: &TenantId,
        groups: GroupsByName<Arc<Group>>,
        mut states: HashMap<(String, String), GroupState>,
        owns: impl Fn(&Arc<Group>) -> bool,
    ) -> Vec<skald_model::Labels> {
        let mut tenants = self.tenants.lock();
        let mut old = tenants.remove(tenant).unwrap_or_default();
        let mut next = GroupsByName::new();
        let mut stale_series = vec![];
        for (name, group) in groups {
            let is_owned = owns(&group);
            let loaded = old.remove(&name);
            let was_running = loaded.as_ref().is_some_and(|loaded| loaded.stop.is_some());
            if let Some(loaded) = loaded {
                if Arc::ptr_eq(&loaded.group, &group) && is_owned == was_running {
                    next.insert(name, loaded);
                    continue;
                }
                self.stop_group(&loaded, is_owned);
                if is_owned && was_running {
                    let old = loaded.group.state.lock().clone();
                    stale_series.extend(old.stale_series(Some(&group.state.lock())));
                }
            }
            if is_owned
                && !was_running
                && let Some(state) = states.remove(&name)
            {
                group.restore(state);
            }
            let stop = is_owned.then(|| self.start_group(group.clone()));
            next.insert(name, LoadedGroup { group, stop });
        }
        // The groups that remain in `old` are absent from `groups`, so all of their series end.
        for loaded in old.values().filter(|loaded| loaded.stop.is_some()) {
            self.stop_group(loaded, false);
            stale_series.extend(loaded.group.state.lock().stale_series(None));
        }
        let series = |loaded: &LoadedGroup| loaded.group.state.lock().series().count();
        let owned = next.values().filter(|loaded| loaded.stop.is_some());
        self.context.writer.set_active_series(tenant, owned.map(series).sum());
        if !next.is_empty() {
            tenants.insert(tenant.clone(), next);
        }
        stale_series
    }

    /// Shrinks the largest accounts if the memory budget is short of a fair share.
    ///
    /// A tenant loses its largest groups, because unloading one releases its definition, its alerts and its
    /// running evaluation, whatever its interval. The sync that follows loads as much of them as then fits.
    fn evict(&self) {
        let Some(level) = self.memory.eviction_level() else { return };
        self.context.notifier.evict(level);
        // A sole tenant would lose rules and alerts to free memory that no other tenant needs.
        if !self.memory.is_shared() {
            return;
        }
        let mut tenants = self.tenants.lock();
        for (tenant, groups) in &mut *tenants {
            for size in [Group::definition_bytes, Group::state_bytes] {
                let mut by_size: Vec<_> =
                    groups.iter().map(|(name, loaded)| (size(&loaded.group), name.clone())).collect();
                by_size.sort_unstable();
                let mut total = 0;
                for (bytes, name) in by_size {
                    total += bytes;
                    if total > level
                        && let Some(loaded) = groups.remove(&name)
                    {
                        let (namespace, group) = name;
                        tracing::warn!(%tenant, namespace, group, "evicting rule group: ruler.memory_budget is short");
                        self.stop_group(&loaded, false);
                        self.notify_rules_changed(tenant);
                    }
                }
            }
        }
    }

    /// Cancels a group's evaluation task. Its metrics are retained if `will_restart` is set.
    fn stop_group(&self, loaded: &LoadedGroup, will_restart: bool) {
        let Some(stop) = &loaded.stop else { return };
        stop.cancel();
        let group = &loaded.group;
        self.state_store.mark_changed(&group.id.tenant);
        if !will_restart {
            self.metrics.remove_group(&self.metric_label(&group.id), group.id.tenant.as_str());
        }
    }

    /// Spawns a group's evaluation task and returns its cancellation token.
    fn start_group(self: &Arc<Self>, group: Arc<Group>) -> CancellationToken {
        let stop = CancellationToken::new();
        let evaluator = Evaluator {
            query_client: self.query_client.clone(),
            tenant: group.id.tenant.clone(),
            policy: group.definition.policy.clone(),
            external: self.external.clone(),
            pool: self.pool.clone(),
        };
        let label = self.metric_label(&group.id);
        let tenant = group.id.tenant.as_str();
        let interval_seconds = group.interval as f64 / 1e9;
        let metrics = self.metrics.register_group(&label, tenant, group.rules.len(), interval_seconds);
        let context = self.context.clone();
        let stopped = stop.clone();
        self.evaluations.spawn(format!("ruler-group {}", group.id.key()), move |shutdown| async move {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {}
                () = stopped.cancelled() => {}
                () = group.run(&evaluator, &context, &metrics) => {}
            }
        });
        stop
    }

    /// Returns the `rule_group` label value in Loki's format: `<rule file path>;<group name>`.
    fn metric_label(&self, id: &GroupId) -> String {
        let namespace = percent_encoding::utf8_percent_encode(&id.namespace, PATH_SEGMENT);
        format!("{}/{}/{namespace};{}", self.config.rule_path.display(), id.tenant, id.name)
    }

    fn is_enabled(&self, tenant: &TenantId) -> bool {
        let contains_tenant = |list: &str| list.split(',').any(|name| name.trim() == tenant.as_str());
        let Config { enabled_tenants, disabled_tenants, .. } = &self.config;
        (enabled_tenants.is_empty() || contains_tenant(enabled_tenants)) && !contains_tenant(disabled_tenants)
    }

    /// Redacts the alerts that were last seen before the tenant's newest delete request, because their
    /// annotations may quote log lines that are now deleted. Redacts all alerts if the delete requests cannot
    /// be read within `timeout`.
    pub(crate) async fn redact_alerts(
        &self,
        tenant: &TenantId,
        mut groups: Vec<(Arc<Group>, GroupState)>,
        timeout: Duration,
    ) -> Vec<(Arc<Group>, GroupState)> {
        let has_alerts =
            |state: &GroupState| state.rules.iter().any(|r| r.alerts.state_summary().next().is_some());
        let has_alerts = groups.iter().any(|(_, state)| has_alerts(state));
        let Some(deletes) = self.context.deletes.as_ref().filter(|_| has_alerts) else { return groups };
        let latest_delete = match tokio::time::timeout(timeout, deletes.latest_created_at(tenant)).await {
            Ok(Ok(created_at)) => created_at,
            Ok(Err(_)) | Err(_) => Some(Timestamp::MAX),
        };

        if let Some(created_at) = latest_delete {
            for (group, state) in &mut groups {
                for (rule, state) in group.rules.iter().zip(&mut state.rules) {
                    state.alerts.redact(&rule.rule.annotations, created_at);
                }
            }
        }
        groups
    }

    /// Persists the state of tenants that are due. With `force`, persists all unsaved state.
    async fn save_state(&self, force: bool) {
        for tenant in self.state_store.take_due(force) {
            let groups: Vec<_> = {
                let tenants = self.tenants.lock();
                let loaded = tenants.get(&tenant).into_iter().flatten().filter(|(_, g)| g.stop.is_some());
                loaded.map(|(_, loaded)| (loaded.group.clone(), loaded.group.state.lock().clone())).collect()
            };
            let stored = |(group, state): (Arc<Group>, GroupState)| StoredGroup {
                namespace: group.id.namespace.clone(),
                group: group.id.name.clone(),
                state,
            };
            let groups: Vec<_> =
                self.redact_alerts(&tenant, groups, Duration::MAX).await.into_iter().map(stored).collect();
            if let Err(error) = self.state_store.save(&tenant, &groups).await {
                tracing::warn!(%tenant, %error, "failed to persist alert state, will retry");
            }
        }
    }
}

/// The characters that Go's `url.PathEscape` escapes.
const PATH_SEGMENT: &percent_encoding::AsciiSet = &percent_encoding::NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b'=')
    .remove(b':')
    .remove(b'@');
