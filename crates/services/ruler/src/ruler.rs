//! Rule manager: syncs all tenants' rule groups from the rule store and evaluates those this ruler owns.

mod conditions;
mod delivery;
mod refresh;
mod sync;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use object_store::ObjectStore;
use parking_lot::Mutex;
use prometheus::Registry;
use skald_cluster::Ownership;
use skald_model::time::TimestampExt as _;
use skald_model::{TenantId, TenantLimits, Timestamp};
use skald_monitor::Feed;
use skald_notifications::{ChannelConfigs, Channels, Dispatcher, Transport, WebUi};
use skald_rpc::deletes::DeleteRequests;
use skald_rpc::rules::Accounts;
use skald_runtime::pool::WorkPool;
use skald_runtime::{CancellationToken, Clock, FairQueue, Tasks};
use tokio::sync::{Notify, watch};

use self::delivery::Outboxes;
use crate::config::Config;
use crate::evaluator::Evaluator;
use crate::group::{Group, GroupContext, GroupId, GroupRunner, GroupSnapshot};
use crate::memory::Budget;
use crate::metrics::Metrics;
use crate::notifier::Notifier;
use crate::query_client::QueryClient;
use crate::remote_write::RemoteWriter;
use crate::rules::{GroupName, GroupsByName};
use crate::state::GroupState;
use crate::state_store::{EXPIRY_INTERVAL, StateStore, StoredGroup};
use crate::store::{AllRules, KubernetesRuleWatcher, RuleStore, limit_to_owner};
use crate::template::ExternalConfig;
use crate::usage::UsageEstimates;

/// How often to check for group state that is due to be persisted.
const SAVE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often to check whether memory must be evicted.
const EVICTION_INTERVAL: Duration = Duration::from_millis(500);
/// How often to check whether the owner of a group has lost access.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long shutdown waits for cancelled evaluations to exit, and for receivers to answer.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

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
    /// Finds and reads the entries of subscriptions.
    pub feed: Option<Arc<Feed>>,
    /// Takes the place of HTTP for the messages to channels.
    pub transport: Option<Transport>,
    /// The rule store.
    pub rules: Arc<dyn RuleStore>,
    /// Additional rules from Kubernetes objects, if enabled.
    pub kubernetes: Option<Arc<KubernetesRuleWatcher>>,
    /// The object store in which alert state is persisted.
    pub state_storage: Arc<dyn ObjectStore>,
    /// Source of delete requests. Annotations that predate a delete request are redacted.
    pub deletes: Option<Arc<dyn DeleteRequests>>,
    /// Tells what the owners of groups may read, if authentication is enabled.
    pub accounts: Option<Arc<dyn Accounts>>,
    /// The web UI of this process. The configuration may name another URL.
    pub ui: WebUi,
}

/// Evaluates rule groups and serves the rules API. See the [crate documentation](crate) for its guarantees.
pub struct Ruler {
    pub(crate) config: Config,
    pub(crate) limits: Arc<dyn TenantLimits>,
    pub(crate) rules: AllRules,
    pub(crate) tenants: Mutex<BTreeMap<TenantId, GroupsByName<LoadedGroup>>>,
    pub(crate) memory: Budget,
    pub(crate) usage: UsageEstimates,
    pool: Arc<WorkPool>,
    pub(crate) query_client: Arc<dyn QueryClient>,
    external: Arc<ExternalConfig>,
    pub(crate) context: GroupContext,
    metrics: Metrics,
    /// Tracked separately from other tasks, so that they stop before the final state is persisted.
    evaluations: Tasks,
    /// Tenants that are due for a sync.
    changed_tenants: Mutex<BTreeSet<TenantId>>,
    load_errors: conditions::LoadErrors,
    /// The tenants that get the built-in subscription.
    tenants_with_runs: Mutex<BTreeSet<TenantId>>,
    /// Set if a monitor of runs works beside this ruler.
    pub(crate) monitor: std::sync::OnceLock<skald_monitor::Health>,
    wake: Notify,
    /// Counts the changes through this ruler's API.
    pub(crate) edits: watch::Sender<u64>,
}

/// A loaded rule group, which this ruler may or may not own.
#[derive(Clone)]
pub(crate) struct LoadedGroup {
    pub(crate) group: Arc<Group>,
    /// Cancels the evaluation task; `None` if another ruler owns the group.
    stop: Option<CancellationToken>,
}

impl LoadedGroup {
    /// Returns `true` if this ruler evaluates the group.
    pub(crate) fn is_running(&self) -> bool {
        self.stop.is_some()
    }
}

impl Ruler {
    /// Lets the API and the [conditions](Self::conditions) report when the monitor of runs delays messages.
    pub fn report_monitor_health(&self, health: skald_monitor::Health) {
        self.monitor.get_or_init(|| health);
    }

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
        let metrics = Metrics::new(registry)?;
        let external =
            Arc::new(ExternalConfig::new(config.external_labels.clone(), config.external_url.expose()));
        let memory = Budget::new(config.memory_budget);
        let context = group_context(config, &deps, tasks, &metrics, &external, &memory);

        let Dependencies { limits, query_client, rules: store, kubernetes, accounts, .. } = deps;
        Ok(Arc::new(Self {
            config: config.clone(),
            limits,
            rules: AllRules { store, kubernetes, accounts },
            tenants: Mutex::default(),
            monitor: Default::default(),
            memory,
            usage: UsageEstimates::default(),
            // A concurrency of 0 means one job per core.
            pool: Arc::new(WorkPool::new(0)),
            query_client,
            external,
            context,
            metrics,
            evaluations: Tasks::new(),
            changed_tenants: Mutex::default(),
            load_errors: conditions::LoadErrors::default(),
            wake: Notify::new(),
            tenants_with_runs: Mutex::default(),
            edits: watch::Sender::new(0),
        }))
    }

    /// Spawns the background tasks for rule sync, state persistence, eviction, channels and remote write.
    pub fn start(self: &Arc<Self>, tasks: &Tasks) {
        self.context.writer.start();

        let ruler = self.clone();
        tasks.spawn_cancellable("ruler", async move { ruler.run_sync_loop().await });

        if let Some(kubernetes) = self.rules.kubernetes.clone() {
            let ruler = self.clone();
            tasks.spawn_cancellable("ruler-kubernetes", async move {
                kubernetes.watch_all(|tenant| ruler.notify_rules_changed(tenant)).await;
            });
        }

        let ruler = self.clone();
        tasks.spawn_every("ruler-state", SAVE_CHECK_INTERVAL, move || {
            let ruler = ruler.clone();
            async move { ruler.save_state(ruler.context.state_store.take_due()).await }
        });

        let ruler = self.clone();
        tasks.spawn_every("ruler-eviction", EVICTION_INTERVAL, move || {
            let ruler = ruler.clone();
            async move { ruler.evict() }
        });

        let ruler = self.clone();
        self.evaluations.spawn("ruler-channels", |stop| async move {
            let GroupContext { channels, clock, state_store, .. } = &ruler.context;
            Dispatcher::new(&Outboxes(&ruler), channels, &**clock, state_store.receipts(), stop).run().await;
        });

        if let Some(accounts) = self.rules.accounts.clone() {
            let ruler = self.clone();
            tasks.spawn_every("ruler-owners", OWNER_CHECK_INTERVAL, move || {
                ruler.check_owners(&*accounts);
                std::future::ready(())
            });
        }

        let state_store = self.context.state_store.clone();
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
        self.save_state(self.context.state_store.take_unsaved()).await;
    }

    /// Syncs the tenant's rules immediately instead of at the next poll.
    pub fn notify_rules_changed(&self, tenant: &TenantId) {
        self.changed_tenants.lock().insert(tenant.clone());
        self.wake.notify_one();
    }

    /// Has the tenant's default channel told of the incidents of its runs.
    pub fn notice_runs(&self, tenant: &TenantId) {
        if self.config.notify_runs && self.tenants_with_runs.lock().insert(tenant.clone()) {
            self.notify_rules_changed(tenant);
        }
    }

    /// Returns the number of changes through this ruler's API. When it grows, the other rulers must be told to sync.
    pub fn subscribe_to_edits(&self) -> watch::Receiver<u64> {
        self.edits.subscribe()
    }

    /// Syncs the tenants in which the owner of a group has lost or regained access.
    fn check_owners(&self, accounts: &dyn Accounts) {
        for (tenant, groups) in &*self.tenants.lock() {
            if groups
                .values()
                .any(|loaded| limit_to_owner(&loaded.group.definition, tenant, accounts).is_some())
            {
                self.notify_rules_changed(tenant);
            }
        }
    }

    /// Frees memory when the budget runs low, by shrinking its largest consumers to a common size (`level`).
    ///
    /// A tenant above that level loses its largest groups. Unloading a group releases its definition, its alerts and
    /// its running evaluation at once. The following sync reloads as much as fits.
    fn evict(&self) {
        let Some(level) = self.memory.eviction_level() else { return };
        self.context.notifier.evict(level);

        // With only one tenant, unloading groups would free memory that no other tenant needs.
        if !self.memory.is_shared() {
            return;
        }

        for (tenant, groups) in self.tenants.lock().iter_mut() {
            // A tenant's definitions and its state are budgeted separately, and each must fit within the level.
            for size in [Group::definition_bytes, Group::state_bytes] {
                for name in groups_over_level(groups, size, level) {
                    let Some(loaded) = groups.remove(&name) else { continue };
                    let GroupName { namespace, group } = name;
                    tracing::warn!(%tenant, namespace, group, "evicting rule group: ruler.memory_budget is short");
                    self.retire_group(&loaded);
                    self.notify_rules_changed(tenant);
                }
            }
        }
    }

    /// Stops a group that this ruler will not restart, and removes its metrics.
    fn retire_group(&self, loaded: &LoadedGroup) {
        if loaded.is_running() {
            self.stop_group(loaded);
            let id = &loaded.group.id;
            self.metrics.remove_group(&self.metric_label(id), id.tenant.as_str());
        }
    }

    /// Cancels a group's evaluation task, if it has one.
    fn stop_group(&self, loaded: &LoadedGroup) {
        if let Some(stop) = &loaded.stop {
            stop.cancel();
            self.context.state_store.mark_changed(&loaded.group.id.tenant);
        }
    }

    /// Spawns a group's evaluation task and returns its cancellation token.
    fn start_group(&self, group: Arc<Group>) -> CancellationToken {
        let tenant = &group.id.tenant;
        let evaluator = self.evaluator(&group);
        let label = self.metric_label(&group.id);
        let metrics = self.metrics.register_group(&label, tenant.as_str(), group.rules.len(), group.interval);
        let runner = GroupRunner { group, evaluator, context: self.context.clone(), metrics };

        let stop = CancellationToken::new();
        let stopped = stop.clone();
        self.evaluations.spawn(
            format!("ruler-group {}", runner.group.id.key()),
            move |shutdown| async move {
                tokio::select! {
                    biased;
                    () = shutdown.cancelled() => {}
                    () = stopped.cancelled() => {}
                    () = runner.run() => {}
                }
            },
        );
        stop
    }

    pub(crate) fn evaluator(&self, group: &Group) -> Evaluator {
        Evaluator {
            query_client: self.query_client.clone(),
            tenant: group.id.tenant.clone(),
            policy: group.definition.policy.clone(),
            external: self.external.clone(),
            pool: self.pool.clone(),
        }
    }

    /// Returns the `rule_group` label value in Loki's format: `<rule file path>;<group name>`.
    fn metric_label(&self, id: &GroupId) -> String {
        let namespace = percent_encoding::utf8_percent_encode(&id.namespace, PATH_SEGMENT);
        format!("{}/{}/{namespace};{}", self.config.rule_path.display(), id.tenant, id.name)
    }

    /// Redacts the alerts that were last seen before the tenant's newest delete request, because their
    /// annotations may quote log lines that are now deleted. Redacts all alerts if the delete requests cannot
    /// be read within `timeout`, and then returns `false`.
    pub(crate) async fn redact_alerts(
        &self,
        tenant: &TenantId,
        snapshots: &mut [GroupSnapshot],
        timeout: Duration,
    ) -> bool {
        let Some(deletes) = &self.context.deletes else { return true };
        if !snapshots.iter().any(|GroupSnapshot { state, .. }| state.has_alerts() || !state.outbox.is_empty())
        {
            return true;
        }

        let created_at = match tokio::time::timeout(timeout, deletes.latest_created_at(tenant)).await {
            Ok(Ok(Some(created_at))) => created_at,
            Ok(Ok(None)) => return true,
            Ok(Err(_)) | Err(_) => Timestamp::MAX,
        };

        for GroupSnapshot { group, state } in snapshots {
            state.outbox.redact(created_at);
            for (rule, state) in group.rules.iter().zip(&mut state.rules) {
                state.alerts.redact(&rule.rule.annotations, created_at);
            }
        }
        created_at != Timestamp::MAX
    }

    async fn save_state(&self, tenants: Vec<TenantId>) {
        for tenant in tenants {
            let mut snapshots = self.snapshot_groups(&tenant);
            let knows_deletes = self.redact_alerts(&tenant, &mut snapshots, Duration::MAX).await;
            // The next evaluation restores the text of an alert, but not that of a notification.
            if !knows_deletes
                && snapshots.iter().any(|snapshot| snapshot.state.outbox.pending().next().is_some())
            {
                self.context.state_store.mark_changed(&tenant);
                continue;
            }

            let to_stored = |GroupSnapshot { group, state }| StoredGroup {
                namespace: group.id.namespace.clone(),
                group: group.id.name.clone(),
                state,
            };
            let groups: Vec<_> = snapshots.into_iter().map(to_stored).collect();
            if let Err(error) = self.context.state_store.save(&tenant, &groups).await {
                tracing::warn!(%tenant, %error, "failed to persist alert state, will retry");
            }
        }
    }

    /// Returns the state of the running groups, and of those that were recently handed over. Their next owner may
    /// not have read it yet, or may not even have started.
    fn snapshot_groups(&self, tenant: &TenantId) -> Vec<GroupSnapshot> {
        let mut snapshots = vec![];
        for loaded in self.tenant_groups(tenant).into_values() {
            if !loaded.is_running() {
                if !self.was_evaluated_recently(&loaded.group) {
                    continue;
                }
                // A later save redacts this state after a delete request, and finally drops it. If this ruler
                // stops before then, the state expires like that of a ruler that crashed.
                self.context.state_store.mark_evaluated(tenant);
            }

            let state = loaded.group.state.lock().clone();
            snapshots.push(GroupSnapshot { group: loaded.group, state });
        }
        snapshots
    }

    /// Returns `true` if another ruler could still backfill from this ruler's last evaluation of `group`.
    fn was_evaluated_recently(&self, group: &Group) -> bool {
        let oldest = self.context.clock.now().minus(self.context.outage_tolerance).minus(group.interval);
        group.state.lock().last_evaluation >= Some(oldest)
    }

    /// Returns the groups with notifications that this ruler evaluates, of one tenant or of all.
    pub(crate) fn groups_with_notifications(&self, only: Option<&TenantId>) -> Vec<Arc<Group>> {
        self.own_groups(only, |state| !state.outbox.is_empty())
    }

    /// Returns the running groups that this ruler owns, of one tenant or of all, whose state is `wanted`.
    fn own_groups(&self, only: Option<&TenantId>, wanted: impl Fn(&GroupState) -> bool) -> Vec<Arc<Group>> {
        let tenants = self.tenants.lock();
        let selected = tenants.iter().filter(|(tenant, _)| only.is_none_or(|only| only == *tenant));

        let running = selected.flat_map(|(_, groups)| groups.values()).filter(|loaded| loaded.is_running());
        let groups = running.map(|loaded| &loaded.group).filter(|group| wanted(&group.state.lock()));
        groups.filter(|group| self.context.ownership.owns(&group.owner_key())).cloned().collect()
    }

    /// Returns a copy of the tenant's groups as of the last sync.
    pub(crate) fn tenant_groups(&self, tenant: &TenantId) -> GroupsByName<LoadedGroup> {
        self.tenants.lock().get(tenant).cloned().unwrap_or_default()
    }
}

/// Creates the services that all rule groups share.
fn group_context(
    config: &Config,
    deps: &Dependencies,
    tasks: &Tasks,
    metrics: &Metrics,
    external: &Arc<ExternalConfig>,
    memory: &Budget,
) -> GroupContext {
    let Dependencies { clock, limits, .. } = deps;
    let state_store =
        StateStore::new(deps.state_storage.clone(), clock.clone(), deps.name.clone(), memory.clone());
    let writer = RemoteWriter::new(
        &config.wal,
        &config.remote_write,
        clock.clone(),
        limits.clone(),
        tasks.clone(),
        metrics.writes.clone(),
        memory.clone(),
    );
    let notifier = Notifier::new(
        config,
        external.clone(),
        clock.clone(),
        limits.clone(),
        tasks.clone(),
        metrics.notifications.clone(),
        memory.clone(),
    );

    let mut ui = deps.ui.clone();
    if let Some(url) = config.configured_ui_url() {
        ui.url = ExternalConfig::new(BTreeMap::new(), url.expose()).url;
    }
    let channels = Channels::new(
        channel_lookup(config, limits.clone()),
        ui,
        metrics.channels.clone(),
        deps.transport.clone(),
    );

    GroupContext {
        ownership: deps.ownership.clone(),
        clock: clock.clone(),
        limits: limits.clone(),
        // The queue needs no bound, because each group has at most one query outstanding. Overcommit
        // keeps one tenant's slow queries from holding back the rules of the others.
        queue: FairQueue::new(usize::MAX).with_overcommit(),
        max_concurrent: config.max_concurrent,
        writer,
        notifier,
        channels: Arc::new(channels),
        feed: deps.feed.clone(),
        warning_throttle: Arc::default(),
        state_store: Arc::new(state_store),
        deletes: deps.deletes.clone(),
        outage_tolerance: config.for_outage_tolerance,
        resend_delay: config.resend_delay,
        grace_period: config.for_grace_period,
    }
}

/// Returns a function for a tenant's own channels, or else those of all tenants.
fn channel_lookup(
    config: &Config,
    limits: Arc<dyn TenantLimits>,
) -> impl Fn(&TenantId) -> Arc<ChannelConfigs> + use<> {
    let defaults = Arc::new(config.all_channels());
    move |tenant| {
        let own = &limits.for_tenant(tenant).ruler_channels;
        if own.is_empty() {
            return defaults.clone();
        }
        // Limits are validated when they are loaded.
        Arc::new(crate::overrides::channels(own).unwrap_or_default())
    }
}

/// Returns the largest groups that must be removed for the total `size` of the rest to be at most `level`.
fn groups_over_level(
    groups: &GroupsByName<LoadedGroup>,
    size: fn(&Group) -> usize,
    level: usize,
) -> Vec<GroupName> {
    let mut by_size: Vec<_> = groups.iter().map(|(name, loaded)| (size(&loaded.group), name)).collect();
    by_size.sort_unstable();

    let mut total = 0;
    let mut excess = vec![];
    for (bytes, name) in by_size {
        total += bytes;
        if total > level {
            excess.push(name.clone());
        }
    }
    excess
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
