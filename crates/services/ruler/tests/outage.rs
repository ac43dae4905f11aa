//! While queries hang, the ruler keeps sending what is firing, counts what it does not evaluate, and serves its API.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use prometheus::Registry;
use serde_json::json;
use skald_cluster::{Ownership, Role};
use skald_model::{LabelPolicy, Labels, Limits, Result, TenantId, TimeRange, Timestamp};
use skald_rpc::Rules as _;
use skald_rpc::rules::{GroupFilter, RuleFilter};
use skald_ruler::store::BucketRuleStore;
use skald_ruler::{Config, Dependencies, QueryClient, Ruler, Sample};
use skald_runtime::{SystemClock, Tasks};
use tokio::sync::mpsc;

const HOUR: Duration = Duration::from_secs(3600);

#[derive(Default)]
struct Queries {
    hangs: AtomicBool,
}

#[async_trait]
impl QueryClient for Queries {
    async fn samples(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        _: &str,
        _: Timestamp,
        _: &str,
    ) -> Result<Vec<Sample>> {
        if self.hangs.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        Ok(vec![Sample { labels: Labels::empty(), value: 1.0 }])
    }

    async fn lines(
        &self,
        _: &TenantId,
        _: &LabelPolicy,
        _: &str,
        _: TimeRange,
        _: usize,
    ) -> Result<Vec<String>> {
        Ok(Vec::new())
    }
}

fn has_failures(registry: &Registry) -> bool {
    let families = registry.gather();
    let failures = families.iter().filter(|family| family.name().ends_with("rule_evaluation_failures_total"));
    failures.flat_map(|family| family.get_metric()).any(|metric| metric.get_counter().get_value() > 0.0)
}

#[tokio::test]
async fn outage_is_counted_and_ends_only_the_heartbeat() {
    let tasks = Tasks::new();
    let (sender, mut notifications) = mpsc::channel(1);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = Config { resend_delay: Duration::from_millis(200), ..Config::default() };
    config.alertmanager.alertmanager_url = format!("http://{}", listener.local_addr().unwrap()).into();
    let alertmanager =
        Router::new().fallback(move |body: String| async move { drop(sender.send(body).await) });
    tasks.spawn_cancellable("alertmanager", async { axum::serve(listener, alertmanager).await.unwrap() });

    let queries = Arc::new(Queries::default());
    let store = Arc::new(ThrottledStore::new(InMemory::new(), ThrottleConfig::default()));
    let dependencies = Dependencies {
        feed: None,
        transport: None,
        accounts: None,
        ui: Default::default(),
        deletes: None,
        name: "ruler".to_owned(),
        clock: Arc::new(SystemClock),
        limits: Arc::new(Arc::new(Limits::default())),
        ownership: Ownership::sole_owner(Role::Ruler),
        query_client: queries.clone(),
        rules: Arc::new(BucketRuleStore::new(store.clone())),
        kubernetes: None,
        state_storage: store.clone(),
    };
    let registry = Registry::new();
    let ruler = Ruler::new(&config, dependencies, &tasks, &registry).unwrap();
    ruler.start(&tasks);

    let tenant = TenantId::new("t").unwrap();
    let policy = LabelPolicy::default();
    let group = json!({"name": "jobs", "interval": "100ms", "rules": [
        {"alert": "JobFailed", "expr": "vector(1)"},
        {"alert": "Heartbeat", "expr": "vector(1)", "labels": {"heartbeat": "true"}},
    ]});
    ruler.set_group(&tenant, &policy, "ns", &group.to_string(), &Default::default()).await.unwrap();

    let outage = async {
        while !notifications.recv().await.unwrap().contains("Heartbeat") {}
        queries.hangs.store(true, Ordering::SeqCst);
        store.config_mut(|config| config.wait_list_per_call = HOUR);

        let mut without_heartbeat = 0;
        while without_heartbeat < 5 || !has_failures(&registry) {
            let has_heartbeat = notifications.recv().await.unwrap().contains("Heartbeat");
            without_heartbeat = if has_heartbeat { 0 } else { without_heartbeat + 1 };
        }
    };
    tokio::time::timeout(Duration::from_secs(60), outage).await.unwrap();

    assert!(ruler.groups(&tenant, &policy, &GroupFilter::default()).await.unwrap().contains("JobFailed"));
    assert!(
        ruler.group_states(&tenant, &policy, &RuleFilter::default()).await.unwrap().contains("no answer")
    );
}
