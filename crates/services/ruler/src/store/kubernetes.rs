//! Watches Kubernetes custom resources that contain rules: `PrometheusRule`, `AlertingRule` and
//! `RecordingRule`.
//!
//! Each object is its own rule namespace, so an invalid object does not affect the others.

mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use skald_config::yaml::Node;
use skald_kubernetes::{Change, Metadata, Object, Selection, Watch, with_timeout};
use skald_model::time::TimestampExt as _;
use skald_model::{TenantId, Timestamp};
use skald_rpc::health::{Condition, Fault};
use skald_runtime::Clock;

use super::{NamespaceError, NamespaceRules};
use crate::config::{KubernetesConfig, Tenancy};
use crate::rules::{language, parse_spec};

/// A custom resource kind that contains rules.
struct ObjectKind {
    api_version: &'static str,
    /// The resource name in API paths.
    plural: &'static str,
    name: &'static str,
    /// Whether the kind supports `status.conditions`.
    has_conditions: bool,
    /// Whether its objects may also contain PromQL rules.
    may_have_promql: bool,
}

static KINDS: [ObjectKind; 3] = [
    ObjectKind {
        api_version: "monitoring.coreos.com/v1",
        plural: "prometheusrules",
        name: "PrometheusRule",
        has_conditions: false,
        may_have_promql: true,
    },
    ObjectKind {
        api_version: "loki.grafana.com/v1",
        plural: "alertingrules",
        name: "AlertingRule",
        has_conditions: true,
        may_have_promql: false,
    },
    ObjectKind {
        api_version: "loki.grafana.com/v1",
        plural: "recordingrules",
        name: "RecordingRule",
        has_conditions: true,
        may_have_promql: false,
    },
];

/// The annotation that sets an object's tenant, unless `spec.tenantID` does.
const TENANT_ANNOTATION: &str = "skald/tenant";

/// How often to check whether a missing CRD has been installed.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(300);

/// A kind whose objects are still unknown after this long cannot be read.
const LISTING_TIME: Duration = Duration::from_secs(60);

/// Watches Kubernetes objects and caches the rule groups that they contain.
pub struct KubernetesRuleWatcher {
    client: Client,
    clock: Arc<dyn Clock>,
    label_selector: String,
    tenancy: Tenancy,
    objects: Mutex<BTreeMap<ObjectKey, CachedObject>>,
    /// The kinds that may have objects but were never listed, and since when the watcher tries.
    unlisted: Mutex<BTreeMap<&'static str, Timestamp>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ObjectKey {
    kind: &'static str,
    namespace: String,
    name: String,
}

impl ObjectKey {
    fn new(kind: &ObjectKind, object: &RuleObject) -> Self {
        let Metadata { namespace, name, .. } = &object.metadata;
        Self { kind: kind.name, namespace: namespace.clone(), name: name.clone() }
    }

    /// Returns the rule namespace of the object. Kubernetes names are unique only within a kind.
    fn rule_namespace(&self) -> String {
        let Self { kind, namespace, name } = self;
        match *kind {
            "PrometheusRule" => format!("{namespace}/{name}"),
            _ => format!("{namespace}/{name}/{kind}"),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
struct CachedObject {
    tenant: TenantId,
    rules: NamespaceRules,
}

/// A Kubernetes object of one of the [`KINDS`].
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RuleObject {
    metadata: Metadata,
    spec: Value,
    status: Value,
}

impl RuleObject {
    /// Removes PromQL groups. Returns `false` if no LogQL group remains.
    fn retain_log_groups(&mut self) -> bool {
        if self.metadata.labels.get(language::LABEL).is_some_and(|value| value == language::LOGQL) {
            return true;
        }
        let Some(Value::Array(groups)) = self.spec.get_mut("groups") else { return false };
        groups.retain(language::has_log_query);
        !groups.is_empty()
    }

    fn parse_rules(&self) -> NamespaceRules {
        let groups =
            parse_spec(&self.metadata.name, &Node::from_json(&self.spec)).map_err(NamespaceError::new)?;
        Ok(groups.into_iter().map(Arc::new).collect())
    }
}

impl Object for RuleObject {
    fn metadata(&self) -> &Metadata {
        &self.metadata
    }
}

impl KubernetesRuleWatcher {
    /// Creates a watcher for the objects that `config` selects. `default_tenant` stands for its `tenant`.
    ///
    /// # Errors
    /// Fails if `config.namespaces` is invalid.
    pub fn new(
        client: Client,
        clock: Arc<dyn Clock>,
        config: &KubernetesConfig,
        default_tenant: TenantId,
        has_accounts: bool,
    ) -> anyhow::Result<Self> {
        // With accounts, nobody reads logs without a grant, and creating an object in some namespace is none.
        let only_namespace = has_accounts.then(|| client.default_namespace());
        let tenancy = Tenancy::new(default_tenant, &config.namespaces, only_namespace)?;
        let label_selector = config.rule_selector.clone();
        Ok(Self {
            client,
            clock,
            label_selector,
            tenancy,
            objects: Mutex::default(),
            unlisted: Mutex::default(),
        })
    }

    /// Watches all kinds until the future is dropped. Calls `on_change` for each tenant whose rules change.
    pub(crate) async fn watch_all(&self, on_change: impl Fn(&TenantId) + Sync) {
        let watches = KINDS.iter().map(|kind| self.watch_kind(kind, &on_change));
        futures::future::join_all(watches).await;
    }

    async fn watch_kind(&self, kind: &'static ObjectKind, on_change: &(impl Fn(&TenantId) + Sync)) {
        while !self.is_kind_served(kind).await {
            tokio::time::sleep(DISCOVERY_INTERVAL).await;
        }

        let labels = self.label_selector.clone();
        let selection = Selection { labels, ..Selection::new(kind.api_version, kind.plural) };
        let mut watch = Watch::<RuleObject>::new(self.client.clone(), &selection);

        loop {
            let tenants = match watch.next().await {
                Change::All(objects) => {
                    self.unlisted.lock().remove(kind.plural);
                    let mut tenants = self.evict_deleted(kind, &objects);
                    for object in objects {
                        tenants.extend(self.apply(kind, object).await);
                    }
                    tenants
                }
                Change::Applied(object) => self.apply(kind, object).await,
                Change::Deleted(object) => self.evict(&ObjectKey::new(kind, &object)),
            };
            tenants.iter().for_each(on_change);
        }
    }

    /// Returns `true` if the API server serves `kind`, that is, if its CRD is installed.
    async fn is_kind_served(&self, kind: &ObjectKind) -> bool {
        self.unlisted.lock().entry(kind.plural).or_insert(self.clock.now());
        let is_served = match with_timeout(self.client.list_api_group_resources(kind.api_version)).await {
            Ok(response) => response.resources.iter().any(|resource| resource.name == kind.plural),
            Err(error) if error.status == Some(404) => false,
            Err(error) => {
                tracing::warn!(api_version = kind.api_version, %error, "failed to discover Kubernetes API resources");
                return false;
            }
        };

        if !is_served {
            self.unlisted.lock().remove(kind.plural);
        }
        is_served
    }

    /// Returns a condition for each kind whose objects cannot be read, as without a permission.
    pub(crate) fn conditions(&self, now: Timestamp) -> Vec<Condition> {
        let mut conditions = Vec::new();
        for (plural, since) in
            self.unlisted.lock().iter().filter(|(_, since)| now.since(**since) > LISTING_TIME)
        {
            let detail =
                format!("the ruler cannot list the Kubernetes resource {plural}, and its log says why");
            conditions
                .push(Condition { since: Some(*since), ..Condition::new(Fault::RulesNotLoaded, detail) });
        }
        conditions
    }

    /// Evicts cached objects of `kind` that the full listing `objects` lacks. Returns their tenants.
    fn evict_deleted(&self, kind: &'static ObjectKind, objects: &[RuleObject]) -> BTreeSet<TenantId> {
        let keys: BTreeSet<_> = objects.iter().map(|object| ObjectKey::new(kind, object)).collect();
        let mut cached = self.objects.lock();
        let evicted = cached.extract_if(.., |key, _| key.kind == kind.name && !keys.contains(key));
        evicted.map(|(_, object)| object.tenant).collect()
    }

    /// Evicts one object. Returns its tenant, if it was cached.
    fn evict(&self, key: &ObjectKey) -> BTreeSet<TenantId> {
        self.objects.lock().remove(key).into_iter().map(|cached| cached.tenant).collect()
    }

    /// Handles a created or updated object and reports its status. Returns the tenants whose rules changed.
    async fn apply(&self, kind: &'static ObjectKind, mut object: RuleObject) -> BTreeSet<TenantId> {
        let key = ObjectKey::new(kind, &object);
        if kind.may_have_promql && !object.retain_log_groups() {
            return self.evict(&key);
        }

        let next = self.parse(&object);
        let previous = self.objects.lock().insert(key, next.clone());
        if previous.as_ref() == Some(&next) {
            return BTreeSet::new();
        }

        let error = next.rules.as_ref().err().map(|error| error.message.as_str());
        if kind.has_conditions {
            self.set_condition(kind, &object, error).await;
        }
        if let Some(error) = error {
            self.write_event(kind, &object.metadata, error).await;
        }

        previous.into_iter().map(|previous| previous.tenant).chain([next.tenant]).collect()
    }

    fn parse(&self, object: &RuleObject) -> CachedObject {
        match self.tenant(object) {
            Ok(tenant) => CachedObject { tenant, rules: object.parse_rules() },
            Err(error) => CachedObject { tenant: self.tenancy.default_tenant().clone(), rules: Err(error) },
        }
    }

    /// Returns the object's tenant without parsing its rules, because an invalid object must stay with its tenant.
    fn tenant(&self, object: &RuleObject) -> Result<TenantId, NamespaceError> {
        let annotated = object.metadata.annotations.get(TENANT_ANNOTATION).map(String::as_str);
        let declared = object.spec["tenantID"].as_str().or(annotated);
        self.tenancy.resolve(&object.metadata.namespace, declared).map_err(NamespaceError::new)
    }

    /// Returns the tenant of each object.
    pub(super) fn tenants(&self) -> Vec<TenantId> {
        self.objects.lock().values().map(|object| object.tenant.clone()).collect()
    }

    /// Returns the rule namespace and the rules of each object of `tenant`.
    pub(super) fn namespaces(&self, tenant: &TenantId) -> Vec<(String, NamespaceRules)> {
        let objects = self.objects.lock();
        let own = objects.iter().filter(|(_, object)| object.tenant == *tenant);
        own.map(|(key, object)| (key.rule_namespace(), object.rules.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skald_runtime::SystemClock;
    use skald_testkit::kubernetes::TestServer;

    use super::*;
    use crate::store::{AllRules, LocalRuleStore};

    /// Returns a watcher whose default tenant is `fake`, and that lets the namespace `logging` use the tenant `team`.
    fn watcher(server: &TestServer) -> KubernetesRuleWatcher {
        let client = kube::Config::new(server.url().parse().unwrap()).try_into().unwrap();
        let namespaces = [("team".to_owned(), vec!["logging".to_owned()])].into();
        let config = KubernetesConfig { namespaces, ..KubernetesConfig::default() };
        let tenant = TenantId::new("fake").unwrap();
        KubernetesRuleWatcher::new(client, Arc::new(SystemClock), &config, tenant, false).unwrap()
    }

    fn object(name: &str, expr: &str) -> Value {
        json!({
            "metadata": { "namespace": "logging", "name": name, "labels": { "rules": "logql" } },
            "spec": { "groups": [{ "name": "g", "rules": [{ "alert": "A", "expr": expr, "for": "5m" }] }] },
        })
    }

    #[tokio::test]
    async fn loads_logql_groups_of_unlabeled_prometheus_rule() {
        let server = TestServer::start().await;
        let kubernetes = watcher(&server);
        let groups_after = async |exprs: &[&str]| {
            let group = |expr| json!({ "name": expr, "rules": [{ "alert": "A", "expr": expr }] });
            let groups: Vec<_> = exprs.iter().map(group).collect();
            let object =
                json!({ "metadata": { "namespace": "n", "name": "a" }, "spec": { "groups": groups } });
            kubernetes.apply(&KINDS[0], serde_json::from_value(object).unwrap()).await;
            kubernetes.objects.lock().values().next().map(|object| object.rules.as_ref().unwrap().len())
        };
        assert_eq!(groups_after(&["up == 0", r#"rate({a="b"} |= "c" [5m]) > 1"#]).await, Some(1));
        assert_eq!(groups_after(&["up == 0", "vector(1)"]).await, None);
    }

    #[tokio::test]
    async fn reports_a_kind_that_it_cannot_list() {
        let server = TestServer::start().await;
        let mut kubernetes = watcher(&server);
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        kubernetes.client =
            kube::Config::new(format!("http://{closed}").parse().unwrap()).try_into().unwrap();

        let started = SystemClock.now();
        assert!(!kubernetes.is_kind_served(&KINDS[0]).await);
        assert_eq!(kubernetes.conditions(started).len(), 0);
        assert_eq!(kubernetes.conditions(Timestamp::MAX).len(), 1);
    }

    #[tokio::test]
    async fn invalid_objects_keep_their_tenant_and_their_own_namespace() {
        let server = TestServer::start().await;
        let kubernetes = watcher(&server);
        let mut invalid = object("one", "up == 0");
        invalid["spec"]["tenantID"] = json!("team");
        for kind in &KINDS {
            kubernetes.apply(kind, serde_json::from_value(invalid.clone()).unwrap()).await;
        }
        let store = Arc::new(LocalRuleStore::new("/none".into(), None));
        let rules = AllRules { store, kubernetes: Some(Arc::new(kubernetes)), accounts: None };
        assert_eq!(rules.groups(&TenantId::new("team").unwrap()).await.unwrap().len(), KINDS.len());
    }

    #[tokio::test]
    async fn refuses_a_tenant_that_is_not_configured_for_the_namespace() {
        let server = TestServer::start().await;
        let kubernetes = watcher(&server);
        let mut annotated = object("one", "count_over_time({a=\"b\"}[5m]) > 0");
        annotated["metadata"]["namespace"] = json!("web");
        let mut with_id = annotated.clone();
        annotated["metadata"]["annotations"] = json!({ TENANT_ANNOTATION: "team" });
        with_id["spec"]["tenantID"] = json!("team");

        kubernetes.apply(&KINDS[0], serde_json::from_value(annotated).unwrap()).await;
        kubernetes.apply(&KINDS[1], serde_json::from_value(with_id).unwrap()).await;
        assert!(kubernetes.namespaces(&TenantId::new("team").unwrap()).is_empty());
        let reported = kubernetes.namespaces(&TenantId::new("fake").unwrap());
        assert_eq!(Vec::from_iter(reported.iter().map(|(_, rules)| rules.is_err())), [true, true]);
        let message = server.find("/events/")[0]["message"].to_string();
        assert!(message.contains("ruler.kubernetes.namespaces"), "{message}");
    }

    #[tokio::test]
    async fn tracks_object_lifecycle_and_reports_invalid_rules() {
        let server = TestServer::start().await;
        let kind = &KINDS[1];
        let api = format!("/apis/{}", kind.api_version);
        let valid_expr = "count_over_time({a=\"b\"}[5m]) > 0";
        server.apply(&api, kind.plural, object("one", valid_expr));
        let tenant = TenantId::new("fake").unwrap();
        let kubernetes = Arc::new(watcher(&server));
        let store = Arc::new(LocalRuleStore::new("/none".into(), None));
        let rules = AllRules { store, kubernetes: Some(kubernetes.clone()), accounts: None };
        // Drive the watch manually, so that each change is applied before it is asserted on.
        let selection = Selection::new(kind.api_version, kind.plural);
        let mut watch = Watch::<RuleObject>::new(kubernetes.client.clone(), &selection);
        let Change::All(objects) = watch.next().await else { panic!() };
        for object in objects {
            assert_eq!(kubernetes.apply(kind, object).await, [tenant.clone()].into());
        }
        assert_eq!(rules.tenants().await.unwrap(), std::slice::from_ref(&tenant));
        assert_eq!(rules.group(&tenant, "logging/one/AlertingRule", "g").await.unwrap().rules[0].alert, "A");
        let condition = |name: &str| server.find(name)[0]["status"]["conditions"][0].clone();
        assert_eq!(condition("/one")["status"], "True");
        // A status-only update does not change any rules.
        let Change::Applied(unchanged) = watch.next().await else { panic!() };
        assert!(kubernetes.apply(kind, unchanged).await.is_empty());

        server.apply(&api, kind.plural, object("two", "up == 0"));
        let Change::Applied(invalid) = watch.next().await else { panic!() };
        kubernetes.apply(kind, invalid).await;
        let groups = rules.groups(&tenant).await.unwrap();
        assert!(groups["logging/one/AlertingRule"].is_ok());
        let error = &groups["logging/two/AlertingRule"].as_ref().unwrap_err().message;
        assert!(error.starts_with("two: could not parse expression for alert 'A'"), "{error}");
        let events = server.find("/events/");
        assert_eq!(events[0]["message"], *error);
        let condition = condition("rules/two");
        assert_eq!((&condition["status"], &condition["message"]), (&json!("False"), &json!(error)));
        assert!(kubernetes.evict_deleted(kind, &[]).contains(&tenant));
        assert!(rules.groups(&tenant).await.unwrap().is_empty());
    }
}
