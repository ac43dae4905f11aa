//! Keeps the groups of all tenants running: those that belong to this ruler, as their rules are now.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use object_store::ObjectStore;
use parking_lot::Mutex;
use prometheus::Registry;
use skald_cluster::Ownership;
use skald_model::{Result, TenantId, TenantLimits};
use skald_rpc::deletes::DeleteRequests;
use skald_runtime::{CancellationToken, Clock, FairQueue, Tasks};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::config::Config;
use crate::findings::Inquiry;
use crate::group::{Group, GroupDefaults, GroupName, GroupsByName, Surroundings};
use crate::metrics::Metrics;
use crate::notify::Notifier;
use crate::queries::{Queries, Sample};
use crate::rules::RuleGroup;
use crate::saver::{EXPIRE_EVERY, Saver, StoredGroup};
use crate::state::{GroupState, STALE};
use crate::store::{KubernetesRules, RuleStore, WithKubernetes};
use crate::template::Outside;
use crate::write::Writer;

/// The time between looks for states that have to be stored.
const SAVE_EVERY: Duration = Duration::from_millis(500);
/// The pause after a look for rules that failed.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// The longest time for the end of evaluations when the ruler stops.
const STOP_DEADLINE: Duration = Duration::from_secs(2);

/// The things that a ruler works with.
pub struct Dependencies {
    /// The name, unique among rulers, with the characters `0-9A-Za-z._-`.
    pub name: String,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The limits of tenants.
    pub limits: Arc<dyn TenantLimits>,
    /// Knows which groups belong to this ruler.
    pub ownership: Ownership,
    /// Answers the queries of rules.
    pub queries: Arc<dyn Queries>,
    /// The rules.
    pub rules: Arc<dyn RuleStore>,
    /// Rules in objects of Kubernetes, if they count.
    pub kubernetes: Option<Arc<KubernetesRules>>,
    /// The store that keeps the state of alerts.
    pub states: Arc<dyn ObjectStore>,
    /// The delete requests, after which annotations are redacted.
    pub deletes: Option<Arc<dyn DeleteRequests>>,
}

/// The ruler. See the documentation of the crate.
pub struct Ruler {
    pub(crate) config: Config,
    pub(crate) limits: Arc<dyn TenantLimits>,
    pub(crate) rules: Arc<dyn RuleStore>,
    pub(crate) saver: Arc<Saver>,
    pub(crate) tenants: Mutex<BTreeMap<TenantId, GroupsByName<RunningGroup>>>,
    kubernetes: Option<Arc<KubernetesRules>>,
    ownership: Ownership,
    queries: Arc<dyn Queries>,
    outside: Arc<Outside>,
    around: Surroundings,
    metrics: Metrics,
    /// Owns the evaluations, so that they end before the state is stored for the last time.
    evaluations: Tasks,
    /// The tenants whose rules have changed through the API.
    changed: Mutex<BTreeSet<TenantId>>,
    wake: Notify,
    deletes: Option<Arc<dyn DeleteRequests>>,
}

/// A group that this ruler knows.
pub(crate) struct RunningGroup {
    pub(crate) group: Arc<Group>,
    /// Ends the evaluation; `None` if another ruler evaluates the group.
    pub(crate) stop: Option<CancellationToken>,
}

impl Ruler {
    /// Creates a ruler, which does not work yet. Its receivers are served by `tasks`.
    ///
    /// # Errors
    /// Fails if its metrics are registered already.
    pub fn new(
        config: &Config,
        parts: Dependencies,
        tasks: &Tasks,
        registry: &Registry,
    ) -> prometheus::Result<Arc<Self>> {
        let Dependencies {
            name,
            clock,
            limits,
            ownership,
            queries,
            rules: store,
            kubernetes,
            states,
            deletes,
        } = parts;
        let rules: Arc<dyn RuleStore> = match &kubernetes {
            Some(kubernetes) => Arc::new(WithKubernetes { store, kubernetes: kubernetes.clone() }),
            None => store,
        };
        let metrics = Metrics::new(registry)?;
        let outside =
            Arc::new(Outside { labels: config.external_labels.clone(), url: config.external_url.clone() });
        let saver = Arc::new(Saver::new(states, clock.clone(), name));
        let writes = metrics.writes.clone();
        let writer = Writer::new(&config.wal, &config.remote_write, limits.clone(), tasks.clone(), writes);
        let notifications = metrics.notifications.clone();
        let (receivers, told_by) = (tasks.clone(), clock.clone());
        let notifier =
            Notifier::new(config, outside.clone(), told_by, limits.clone(), receivers, notifications);
        let around = Surroundings {
            clock,
            // Each group waits for one query at a time.
            queue: FairQueue::new(usize::MAX, None),
            max_concurrent: config.max_concurrent,
            writer,
            notifier,
            saver: saver.clone(),
            tolerance: nanos(config.for_outage_tolerance),
            resend_delay: nanos(config.resend_delay),
            grace: nanos(config.for_grace_period),
        };
        Ok(Arc::new(Self {
            config: config.clone(),
            limits,
            rules,
            saver,
            tenants: Mutex::default(),
            kubernetes,
            ownership,
            queries,
            outside,
            around,
            metrics,
            evaluations: Tasks::new(),
            changed: Mutex::default(),
            wake: Notify::new(),
            deletes,
        }))
    }

    /// Starts the work, as tasks that end with the others.
    pub fn start(self: &Arc<Self>, tasks: &Tasks) {
        self.around.writer.start();
        let ruler = self.clone();
        tasks.spawn("ruler", move |token| async move {
            tokio::select! {
                biased;
                () = token.cancelled() => {}
                () = ruler.follow_rules() => {}
            }
        });
        if let Some(kubernetes) = self.kubernetes.clone() {
            let ruler = self.clone();
            tasks.spawn("ruler-kubernetes", move |token| async move {
                tokio::select! {
                    biased;
                    () = token.cancelled() => {}
                    () = kubernetes.follow(|tenant| ruler.rules_changed(tenant)) => {}
                }
            });
        }
        let ruler = self.clone();
        tasks.spawn_every("ruler-state", SAVE_EVERY, move || {
            let ruler = ruler.clone();
            async move { ruler.save(false).await }
        });
        let saver = self.saver.clone();
        tasks.spawn_every("ruler-state-expiry", EXPIRE_EVERY, move || saver.clone().delete_expired());
    }

    /// Returns true if clients may ask for rules and alerts.
    pub fn serves_api(&self) -> bool {
        self.config.enable_api
    }

    /// Ends the evaluations and stores their state.
    pub async fn stop(&self) {
        self.evaluations.shutdown(STOP_DEADLINE).await;
        self.save(true).await;
    }

    /// Takes up the changed rules of a tenant at once, instead of at the next look.
    pub(crate) fn rules_changed(&self, tenant: &TenantId) {
        self.changed.lock().insert(tenant.clone());
        self.wake.notify_one();
    }

    async fn follow_rules(self: &Arc<Self>) {
        let mut members = self.ownership.changes();
        loop {
            let pause = match self.take_up_all().await {
                Ok(()) => self.config.poll_interval,
                Err(error) => {
                    tracing::warn!(%error, "failed to look for rules; those that are known go on");
                    self.config.poll_interval.min(RETRY_AFTER)
                }
            };
            let next_look = Instant::now() + pause;
            loop {
                tokio::select! {
                    biased;
                    () = self.wake.notified() => {}
                    () = tokio::time::sleep_until(next_look) => break,
                    Ok(()) = members.changed() => break,
                }
                let changed = std::mem::take(&mut *self.changed.lock());
                if let Err(error) = self.take_up(changed).await {
                    tracing::warn!(%error, "failed to take up changed rules; they are taken up at the next look");
                }
            }
        }
    }

    /// Looks at the rules of all tenants once.
    async fn take_up_all(self: &Arc<Self>) -> Result<()> {
        let mut tenants: BTreeSet<_> = self.rules.tenants().await?.into_iter().collect();
        tenants.extend(self.tenants.lock().keys().cloned());
        self.take_up(tenants).await
    }

    /// Takes up the rules of some tenants, of each as far as it can.
    async fn take_up(self: &Arc<Self>, tenants: BTreeSet<TenantId>) -> Result<()> {
        let mut first_error = Ok(());
        for tenant in tenants {
            let outcome = self.take_up_tenant(&tenant).await;
            let is_good = outcome.as_ref().is_ok_and(|errors| errors.is_empty());
            self.metrics.config_good.with_label_values(&[tenant.as_str()]).set(i64::from(is_good));
            match outcome {
                Ok(errors) => errors.iter().for_each(|error| {
                    tracing::warn!(%tenant, error, "rules cannot be read; those that run in their place go on");
                }),
                // One tenant's rules may lie on a part of the store that fails.
                Err(error) if first_error.is_ok() => first_error = Err(error),
                Err(_) => {}
            }
        }
        first_error
    }

    /// Takes up the rules of a tenant. Returns what is wrong with some of them.
    async fn take_up_tenant(self: &Arc<Self>, tenant: &TenantId) -> Result<Vec<String>> {
        let mut errors = vec![];
        let mut definitions = GroupsByName::<Arc<RuleGroup>>::new();
        if self.is_enabled(tenant) {
            for (namespace, groups) in self.rules.groups(tenant).await? {
                match groups {
                    Ok(groups) => definitions
                        .extend(groups.into_iter().map(|g| ((namespace.clone(), g.name.clone()), g))),
                    Err(error) => {
                        errors.push(error);
                        definitions.extend(self.known_groups(tenant, &namespace));
                    }
                }
            }
        }
        let groups = self.compile(tenant, definitions, &mut errors).await?;
        let owns = |group: &Arc<Group>| self.ownership.owns(&group.name.key());
        let is_running = |running: &GroupsByName<RunningGroup>, group: &Arc<Group>| {
            let name = (group.name.namespace.clone(), group.name.name.clone());
            running.get(&name).is_some_and(|known| known.stop.is_some())
        };
        let starts_some = {
            let tenants = self.tenants.lock();
            let running = tenants.get(tenant);
            groups.values().any(|g| owns(g) && !running.is_some_and(|running| is_running(running, g)))
        };
        // Another ruler may have evaluated these groups until now.
        let states = if starts_some { self.saver.load(tenant).await? } else { HashMap::new() };
        let ended = self.replace(tenant, groups, states, owns);
        if !ended.is_empty() {
            let now = self.around.clock.now();
            let ended = ended.into_iter().map(|labels| Sample { labels, value: STALE });
            self.around.writer.append(tenant, &ended.collect::<Vec<_>>(), now).await;
        }
        Ok(errors)
    }

    /// Returns the groups of a namespace as they run.
    fn known_groups(&self, tenant: &TenantId, namespace: &str) -> GroupsByName<Arc<RuleGroup>> {
        let tenants = self.tenants.lock();
        let known = tenants.get(tenant).into_iter().flatten().filter(|((of, _), _)| of == namespace);
        known.map(|(name, running)| (name.clone(), running.group.definition.clone())).collect()
    }

    /// Compiles the groups that are new or have changed, and returns them with the others.
    async fn compile(
        &self,
        tenant: &TenantId,
        definitions: GroupsByName<Arc<RuleGroup>>,
        errors: &mut Vec<String>,
    ) -> Result<GroupsByName<Arc<Group>>> {
        let defaults = GroupDefaults {
            interval: nanos(self.config.evaluation_interval),
            query_offset: self.limits.of(tenant).ruler_evaluation_delay_duration,
            alert_lines: self.config.alert_lines,
        };
        let known: GroupsByName<Arc<Group>> = {
            let tenants = self.tenants.lock();
            let known = tenants.get(tenant).into_iter().flatten();
            known.map(|(name, running)| (name.clone(), running.group.clone())).collect()
        };
        let tenant = tenant.clone();
        let compile = move || {
            let (mut groups, mut errors) = (GroupsByName::new(), vec![]);
            for (name, definition) in definitions {
                let old = known.get(&name);
                if let Some(same) = old.filter(|old| old.is(&definition, &defaults)) {
                    groups.insert(name, same.clone());
                    continue;
                }
                let state = old.map_or_else(GroupState::default, |old| old.state.lock().clone());
                let (namespace, group) = name.clone();
                let full_name = GroupName { tenant: tenant.clone(), namespace, name: group };
                match Group::new(full_name, definition, defaults, state) {
                    Ok(group) => drop(groups.insert(name, Arc::new(group))),
                    Err(error) => errors.push(format!("group {} of {}: {error}", name.1, name.0)),
                }
            }
            (groups, errors)
        };
        let (groups, found) = skald_runtime::blocking(compile)
            .await
            .map_err(|e| skald_model::Error::internal(format!("rules could not be compiled: {e}")))?;
        errors.extend(found);
        Ok(groups)
    }

    /// Puts the groups in the place of those that run. Returns the series that no rule writes any more.
    fn replace(
        self: &Arc<Self>,
        tenant: &TenantId,
        groups: GroupsByName<Arc<Group>>,
        mut states: HashMap<(String, String), GroupState>,
        owns: impl Fn(&Arc<Group>) -> bool,
    ) -> Vec<skald_model::Labels> {
        let mut tenants = self.tenants.lock();
        let mut old = tenants.remove(tenant).unwrap_or_default();
        let (mut next, mut ended) = (GroupsByName::new(), vec![]);
        for (name, group) in groups {
            let is_owned = owns(&group);
            let running = old.remove(&name);
            let was_running = running.as_ref().is_some_and(|running| running.stop.is_some());
            if let Some(running) = running {
                if Arc::ptr_eq(&running.group, &group) && is_owned == was_running {
                    next.insert(name, running);
                    continue;
                }
                self.end(&running, is_owned);
                if is_owned && was_running {
                    let old = running.group.state.lock().clone();
                    ended.extend(old.series_without(Some(&group.state.lock())));
                }
            }
            if is_owned
                && !was_running
                && let Some(state) = states.remove(&name)
            {
                *group.state.lock() = state.adopted_by(&group.rules);
            }
            let stop = is_owned.then(|| self.evaluate(group.clone()));
            next.insert(name, RunningGroup { group, stop });
        }
        for running in old.values().filter(|running| running.stop.is_some()) {
            self.end(running, false);
            ended.extend(running.group.state.lock().series_without(None));
        }
        let series = |running: &RunningGroup| running.group.state.lock().series().count();
        let owned = next.values().filter(|running| running.stop.is_some());
        self.around.writer.set_series(tenant, owned.map(series).sum());
        if !next.is_empty() {
            tenants.insert(tenant.clone(), next);
        }
        ended
    }

    /// Ends the evaluation of a group, which goes on in another form if `continues`.
    fn end(&self, running: &RunningGroup, continues: bool) {
        let Some(stop) = &running.stop else { return };
        stop.cancel();
        let group = &running.group;
        self.saver.changed(&group.name.tenant);
        if !continues {
            self.metrics.forget_group(&self.metric_name(&group.name), group.name.tenant.as_str());
        }
    }

    /// Evaluates a group until the token is cancelled.
    fn evaluate(self: &Arc<Self>, group: Arc<Group>) -> CancellationToken {
        let stop = CancellationToken::new();
        let inquiry = Inquiry {
            queries: self.queries.clone(),
            tenant: group.name.tenant.clone(),
            outside: self.outside.clone(),
        };
        let seconds = group.interval as f64 / 1e9;
        let name = self.metric_name(&group.name);
        let metrics = self.metrics.of_group(&name, group.name.tenant.as_str(), group.rules.len(), seconds);
        let (around, stopped) = (self.around.clone(), stop.clone());
        self.evaluations.spawn(format!("ruler-group {}", group.name.key()), move |end| async move {
            tokio::select! {
                biased;
                () = end.cancelled() => {}
                () = stopped.cancelled() => {}
                () = group.run(&inquiry, &around, &metrics) => {}
            }
        });
        stop
    }

    /// Returns the name of a group in metrics: that of the file in which Loki would keep its rules.
    fn metric_name(&self, name: &GroupName) -> String {
        let namespace = percent_encoding::utf8_percent_encode(&name.namespace, PATH_PART);
        format!("{}/{}/{namespace};{}", self.config.rule_path.display(), name.tenant, name.name)
    }

    fn is_enabled(&self, tenant: &TenantId) -> bool {
        let lists = |list: &str| list.split(',').any(|name| name.trim() == tenant.as_str());
        let Config { enabled_tenants, disabled_tenants, .. } = &self.config;
        (enabled_tenants.is_empty() || lists(enabled_tenants)) && !lists(disabled_tenants)
    }

    /// Redacts the alerts that were found before the tenant's newest delete request, or all if the requests cannot be read.
    pub(crate) async fn redacted(
        &self,
        tenant: &TenantId,
        mut groups: Vec<(Arc<Group>, GroupState)>,
    ) -> Vec<(Arc<Group>, GroupState)> {
        let has_alerts = groups
            .iter()
            .flat_map(|(_, state)| &state.rules)
            .any(|rule| rule.alerts.stages().next().is_some());
        let Some(deletes) = self.deletes.as_ref().filter(|_| has_alerts) else { return groups };
        if let Some(accepted) = deletes.newest(tenant).await.unwrap_or(Some(i64::MAX)) {
            // A request takes effect with its commit, shortly after its timestamp.
            let deleted_at = accepted.saturating_add(skald_model::time::SECOND);
            for (group, state) in &mut groups {
                for (rule, state) in group.rules.iter().zip(&mut state.rules) {
                    state.alerts.redact(&rule.rule.annotations, deleted_at);
                }
            }
        }
        groups
    }

    /// Stores the states that are due, or all that have changed.
    async fn save(&self, all: bool) {
        for tenant in self.saver.take_due(all) {
            let groups: Vec<_> = {
                let tenants = self.tenants.lock();
                let running = tenants.get(&tenant).into_iter().flatten().filter(|(_, g)| g.stop.is_some());
                running
                    .map(|(_, running)| (running.group.clone(), running.group.state.lock().clone()))
                    .collect()
            };
            let stored = |(group, state): (Arc<Group>, GroupState)| StoredGroup {
                namespace: group.name.namespace.clone(),
                group: group.name.name.clone(),
                state,
            };
            let groups: Vec<_> = self.redacted(&tenant, groups).await.into_iter().map(stored).collect();
            if let Err(error) = self.saver.save(&tenant, &groups).await {
                tracing::warn!(%tenant, %error, "the state of alerts is not stored; it is tried again");
            }
        }
    }
}

/// The characters that Go escapes in a part of a path.
const PATH_PART: &percent_encoding::AsciiSet = &percent_encoding::NON_ALPHANUMERIC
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

fn nanos(period: Duration) -> i64 {
    i64::try_from(period.as_nanos()).unwrap_or(i64::MAX)
}
