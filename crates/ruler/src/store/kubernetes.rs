//! Rules in objects of Kubernetes, which are watched: `PrometheusRule`, `AlertingRule` and `RecordingRule`.
//!
//! Each object is a namespace of rules. What is wrong with one concerns no other.

mod language;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skald_kubernetes::{Change, Client, Metadata, Object, Selection, Watch};
use skald_model::{Result, TenantId};
use skald_runtime::Clock;

use super::{NamespaceRules, RuleStore};
use crate::rules::{RuleGroup, of_object};

/// A kind of objects.
struct ObjectKind {
    /// The version of its API.
    version: &'static str,
    /// The name of its lists.
    list: &'static str,
    name: &'static str,
    /// True if the status of its objects has conditions.
    has_conditions: bool,
    /// True if its objects may have rules for Prometheus.
    may_have_promql: bool,
}

static KINDS: [ObjectKind; 3] = [
    ObjectKind {
        version: "monitoring.coreos.com/v1",
        list: "prometheusrules",
        name: "PrometheusRule",
        has_conditions: false,
        may_have_promql: true,
    },
    ObjectKind {
        version: "loki.grafana.com/v1",
        list: "alertingrules",
        name: "AlertingRule",
        has_conditions: true,
        may_have_promql: false,
    },
    ObjectKind {
        version: "loki.grafana.com/v1",
        list: "recordingrules",
        name: "RecordingRule",
        has_conditions: true,
        may_have_promql: false,
    },
];

/// The annotation that names the tenant of an object.
const TENANT: &str = "skald/tenant";

/// The label and the value that declare all rules of an object to be LogQL.
const LOGQL_LABEL: (&str, &str) = ("rules", "logql");

/// The time between looks whether the cluster knows a kind of objects.
const KIND_LOOKED_FOR: Duration = Duration::from_secs(300);

/// Follows the rules in objects of Kubernetes.
pub struct KubernetesRules {
    client: Arc<Client>,
    clock: Arc<dyn Clock>,
    /// A selector for the labels of the objects.
    labels: String,
    /// The tenant of objects that do not name one.
    tenant: TenantId,
    objects: Mutex<BTreeMap<ObjectName, KnownObject>>,
}

/// The kind, the namespace and the name of an object.
type ObjectName = (&'static str, String, String);

#[derive(Clone, Debug, PartialEq)]
struct KnownObject {
    tenant: TenantId,
    rules: NamespaceRules,
}

/// An object with rules.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct RuleObject {
    metadata: Metadata,
    spec: Value,
    status: Value,
}

impl RuleObject {
    /// Removes the groups that are for Prometheus. Returns false if the object has no other.
    fn retain_log_groups(&mut self) -> bool {
        if self.metadata.labels.get(LOGQL_LABEL.0).is_some_and(|value| value == LOGQL_LABEL.1) {
            return true;
        }
        let Some(Value::Array(groups)) = self.spec.get_mut("groups") else { return false };
        groups.retain(language::has_log_query);
        !groups.is_empty()
    }
}

impl Object for RuleObject {
    fn metadata(&self) -> &Metadata {
        &self.metadata
    }
}

impl KubernetesRules {
    /// Prepares to follow the objects with labels that the selector `labels` matches.
    pub fn new(client: Client, clock: Arc<dyn Clock>, labels: &str, tenant: TenantId) -> Self {
        let (client, labels) = (Arc::new(client), labels.to_owned());
        Self { client, clock, labels, tenant, objects: Mutex::default() }
    }

    /// Follows all kinds of objects as long as it is polled. `changed` is told of each tenant whose rules have changed.
    pub(crate) async fn follow(&self, changed: impl Fn(&TenantId) + Sync) {
        let follows = KINDS.iter().map(|kind| self.follow_kind(kind, &changed));
        futures::future::join_all(follows).await;
    }

    async fn follow_kind(&self, kind: &'static ObjectKind, changed: &(impl Fn(&TenantId) + Sync)) {
        while !self.knows(kind).await {
            tokio::time::sleep(KIND_LOOKED_FOR).await;
        }
        let path = format!("/apis/{}/{}", kind.version, kind.list);
        let selection = Selection { path, labels: self.labels.clone(), fields: String::new() };
        let mut watch = Watch::<RuleObject>::new(self.client.clone(), selection);
        loop {
            let tenants = match watch.next().await {
                Change::All(objects) => {
                    let mut tenants = self.keep_only(kind, &objects);
                    for object in objects {
                        tenants.extend(self.apply(kind, object).await);
                    }
                    tenants
                }
                Change::Applied(object) => self.apply(kind, object).await,
                Change::Deleted(object) => {
                    let known = self.objects.lock().remove(&object_name(kind, &object));
                    known.into_iter().map(|known| known.tenant).collect()
                }
            };
            tenants.iter().for_each(changed);
        }
    }

    /// Returns true if the cluster has such objects.
    async fn knows(&self, kind: &ObjectKind) -> bool {
        let path = format!("/apis/{}", kind.version);
        match self.client.request::<Value>(Method::GET, &path, None::<&()>).await {
            Ok(answer) => {
                answer["resources"].as_array().into_iter().flatten().any(|r| r["name"] == kind.list)
            }
            Err(error) => {
                if error.status() != Some(StatusCode::NOT_FOUND) {
                    tracing::warn!(path, %error, "failed to ask Kubernetes for its kinds of objects");
                }
                false
            }
        }
    }

    /// Forgets the objects of a kind that are gone. Returns their tenants.
    fn keep_only(&self, kind: &'static ObjectKind, objects: &[RuleObject]) -> BTreeSet<TenantId> {
        let names: BTreeSet<_> = objects.iter().map(|object| object_name(kind, object)).collect();
        let mut known = self.objects.lock();
        let gone = known.extract_if(.., |name, _| name.0 == kind.name && !names.contains(name));
        gone.map(|(_, object)| object.tenant).collect()
    }

    /// Takes in an object. Returns the tenants whose rules have changed.
    async fn apply(&self, kind: &'static ObjectKind, mut object: RuleObject) -> BTreeSet<TenantId> {
        let name = object_name(kind, &object);
        if kind.may_have_promql && !object.retain_log_groups() {
            return self.objects.lock().remove(&name).into_iter().map(|known| known.tenant).collect();
        }
        let next = self.read(&object);
        let before = self.objects.lock().insert(name, next.clone());
        if before.as_ref() == Some(&next) {
            return BTreeSet::new();
        }
        let error = next.rules.as_ref().err();
        if kind.has_conditions {
            self.set_condition(kind, &object, error).await;
        }
        if let Some(error) = error {
            self.write_event(kind, &object.metadata, error).await;
        }
        before.into_iter().map(|before| before.tenant).chain([next.tenant]).collect()
    }

    fn read(&self, object: &RuleObject) -> KnownObject {
        let document = serde_yaml_ng::to_value(object).map_err(|e| e.to_string()).and_then(|o| of_object(&o));
        let annotated = object.metadata.annotations.get(TENANT).cloned();
        let named = document.as_ref().ok().and_then(|document| document.tenant.clone()).or(annotated);
        let (tenant, wrong) = match named.as_deref().map(TenantId::new) {
            None => (self.tenant.clone(), None),
            Some(Ok(tenant)) => (tenant, None),
            Some(Err(error)) => (self.tenant.clone(), Some(error.message)),
        };
        let rules = match (wrong, document) {
            (Some(error), _) | (None, Err(error)) => Err(error),
            (None, Ok(document)) => Ok(document.groups.into_iter().map(Arc::new).collect()),
        };
        KnownObject { tenant, rules }
    }
}

fn object_name(kind: &'static ObjectKind, object: &RuleObject) -> ObjectName {
    (kind.name, object.metadata.namespace.clone(), object.metadata.name.clone())
}

/// Rules of a store that people write to, and those of Kubernetes beside them.
pub(crate) struct WithKubernetes {
    pub(crate) store: Arc<dyn RuleStore>,
    pub(crate) kubernetes: Arc<KubernetesRules>,
}

#[async_trait]
impl RuleStore for WithKubernetes {
    async fn tenants(&self) -> Result<Vec<TenantId>> {
        let mut tenants = self.store.tenants().await?;
        tenants.extend(self.kubernetes.objects.lock().values().map(|object| object.tenant.clone()));
        Ok(tenants)
    }

    async fn groups(&self, tenant: &TenantId) -> Result<BTreeMap<String, NamespaceRules>> {
        let mut all = self.store.groups(tenant).await?;
        let objects = self.kubernetes.objects.lock();
        for ((_, namespace, name), object) in objects.iter().filter(|(_, object)| object.tenant == *tenant) {
            all.insert(format!("{namespace}/{name}"), object.rules.clone());
        }
        Ok(all)
    }

    async fn group(&self, tenant: &TenantId, namespace: &str, name: &str) -> Result<Arc<RuleGroup>> {
        let of_object = self.groups(tenant).await?.remove(namespace).and_then(std::result::Result::ok);
        let found = of_object.into_iter().flatten().find(|group| group.name == name);
        match found {
            Some(group) => Ok(group),
            None => self.store.group(tenant, namespace, name).await,
        }
    }

    async fn set(&self, tenant: &TenantId, namespace: &str, group: &RuleGroup) -> Result<()> {
        self.store.set(tenant, namespace, group).await
    }

    async fn delete(&self, tenant: &TenantId, namespace: &str, group: Option<&str>) -> Result<()> {
        self.store.delete(tenant, namespace, group).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skald_kubernetes::test_server::TestServer;
    use skald_runtime::SystemClock;

    use super::*;
    use crate::store::FileRules;

    fn object(name: &str, expr: &str) -> Value {
        json!({
            "metadata": { "namespace": "logging", "name": name, "labels": { "rules": "logql" } },
            "spec": { "groups": [{ "name": "g", "rules": [{ "alert": "A", "expr": expr, "for": "5m" }] }] },
        })
    }

    async fn client(server: &TestServer) -> Client {
        let http = skald_push::HttpClient::of_settings(
            http::HeaderMap::new(),
            &skald_push::settings::TlsConfig { insecure_skip_verify: true, ..Default::default() },
            "",
            Duration::from_secs(60),
        );
        Client::new(server.url().parse().unwrap(), http.unwrap(), None)
    }

    #[tokio::test]
    async fn a_prometheus_rule_without_the_label_contributes_its_logql_groups() {
        let server = TestServer::start().await;
        let tenant = TenantId::new("fake").unwrap();
        let kubernetes = KubernetesRules::new(client(&server).await, Arc::new(SystemClock), "", tenant);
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
    async fn objects_come_change_and_go_and_a_wrong_one_is_told() {
        let server = TestServer::start().await;
        let kind = &KINDS[1];
        let api = format!("/apis/{}", kind.version);
        let good = "count_over_time({a=\"b\"}[5m]) > 0";
        server.apply(&api, kind.list, object("one", good));
        let tenant = TenantId::new("fake").unwrap();
        let kubernetes =
            KubernetesRules::new(client(&server).await, Arc::new(SystemClock), "", tenant.clone());
        let kubernetes = Arc::new(kubernetes);
        let store = Arc::new(FileRules::new("/none".into()));
        let rules = WithKubernetes { store, kubernetes: kubernetes.clone() };
        // The test moves the watch, so that it knows when a change was taken in.
        let selection = Selection { path: format!("{api}/{}", kind.list), ..Selection::default() };
        let mut watch = Watch::<RuleObject>::new(kubernetes.client.clone(), selection);
        let Change::All(objects) = watch.next().await else { panic!() };
        for object in objects {
            assert_eq!(kubernetes.apply(kind, object).await, [tenant.clone()].into());
        }
        assert_eq!(rules.tenants().await.unwrap(), std::slice::from_ref(&tenant));
        assert_eq!(rules.group(&tenant, "logging/one", "g").await.unwrap().rules[0].alert, "A");
        let condition = |name: &str| server.find(name)[0]["status"]["conditions"][0].clone();
        assert_eq!(condition("/one")["status"], "True");
        // That the status has changed does not matter.
        let Change::Applied(same) = watch.next().await else { panic!() };
        assert!(kubernetes.apply(kind, same).await.is_empty());

        server.apply(&api, kind.list, object("two", "up == 0"));
        let Change::Applied(wrong) = watch.next().await else { panic!() };
        kubernetes.apply(kind, wrong).await;
        let groups = rules.groups(&tenant).await.unwrap();
        assert!(groups["logging/one"].is_ok());
        let error = groups["logging/two"].as_ref().unwrap_err();
        assert!(error.starts_with("two: could not parse expression for alert 'A'"), "{error}");
        let events = server.find("/events/");
        assert_eq!(events[0]["message"], *error);
        let condition = condition("rules/two");
        assert_eq!((&condition["status"], &condition["message"]), (&json!("False"), &json!(error)));
        assert!(kubernetes.keep_only(kind, &[]).contains(&tenant));
        assert!(rules.groups(&tenant).await.unwrap().is_empty());
    }
}
