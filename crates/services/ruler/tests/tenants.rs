//! Isolation within one ruler: memory and scheduling between tenants, and label policies within a tenant.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use object_store::memory::InMemory;
use prometheus::Registry;
use serde_json::{Value, json};
use skald_cluster::{Ownership, Role};
use skald_model::{Kind, LabelPolicy, Labels, Limits, Result, TenantId, TimeRange, Timestamp};
use skald_rpc::rules::{GroupFilter, RuleFilter};
use skald_rpc::{Precondition, Rules as _};
use skald_ruler::store::BucketRuleStore;
use skald_ruler::{Config, Dependencies, QueryClient, Ruler, Sample};
use skald_runtime::{SystemClock, Tasks};

const SETTING: &str = "ruler.memory_budget";
/// Returns a series for each visible team.
const TEAMS: &str = r#"count_over_time({app="teams"}[1m])"#;
/// Returns 450 series.
const MANY: &str = r#"count_over_time({app="many"}[1m])"#;
/// Never returns.
const SLOW: &str = r#"count_over_time({app="slow"}[1m])"#;

#[derive(Default)]
pub(crate) struct MockQueryClient {
    slow_queries: AtomicUsize,
}

fn visible_teams(tenant: &TenantId, policy: &LabelPolicy) -> Vec<Labels> {
    let streams = ["team-a", "team-b"].map(|team| Labels::from_pairs([("team", team)]));
    streams.into_iter().filter(|labels| policy.allows(tenant, labels.as_ref())).collect()
}

#[async_trait]
impl QueryClient for MockQueryClient {
    async fn samples(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        query: &str,
        _: Timestamp,
        _: &str,
    ) -> Result<Vec<Sample>> {
        let series = match query {
            SLOW => {
                self.slow_queries.fetch_add(1, Ordering::SeqCst);
                std::future::pending().await
            }
            MANY => (0..450).map(|n| Labels::from_pairs([("n", n.to_string().as_str())])).collect(),
            _ => visible_teams(tenant, policy),
        };
        Ok(series.into_iter().map(|labels| Sample { labels, value: 1.0 }).collect())
    }

    async fn lines(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        _: &str,
        _: TimeRange,
        _: usize,
    ) -> Result<Vec<String>> {
        Ok(visible_teams(tenant, policy).iter().map(|labels| format!("line of {labels}")).collect())
    }
}

pub(crate) fn dependencies(store: &Arc<InMemory>, query_client: Arc<MockQueryClient>) -> Dependencies {
    Dependencies {
        feed: None,
        transport: None,
        accounts: None,
        ui: Default::default(),
        deletes: None,
        name: "ruler".to_owned(),
        clock: Arc::new(SystemClock),
        limits: Arc::new(Arc::new(Limits::default())),
        ownership: Ownership::sole_owner(Role::Ruler),
        query_client,
        rules: Arc::new(BucketRuleStore::new(store.clone())),
        kubernetes: None,
        state_storage: store.clone(),
    }
}

fn start_ruler(store: &Arc<InMemory>, query_client: Arc<MockQueryClient>) -> Arc<Ruler> {
    let dependencies = dependencies(store, query_client);
    let config = Config { memory_budget: 4 << 20, ..Config::default() };
    let tasks = Tasks::new();
    let ruler = Ruler::new(&config, dependencies, &tasks, &Registry::new()).unwrap();
    ruler.start(&tasks);
    ruler
}

/// A client of the rules API.
struct Caller {
    tenant: TenantId,
    policy: LabelPolicy,
}

impl Caller {
    fn for_tenant(tenant: &str) -> Self {
        Self { tenant: TenantId::new(tenant).unwrap(), policy: LabelPolicy::default() }
    }

    fn for_team(team: &str) -> Self {
        Self { policy: format!("t\t{{team=\"{team}\"}}").parse().unwrap(), ..Self::for_tenant("t") }
    }

    async fn set(&self, ruler: &Ruler, name: &str, rules: Value) -> Result<()> {
        let group = json!({ "name": name, "interval": "100ms", "policy": "", "rules": rules });
        ruler
            .set_group(&self.tenant, &self.policy, "ns", &group.to_string(), &Default::default())
            .await
            .map(drop)
    }

    async fn states(&self, ruler: &Ruler) -> String {
        ruler.group_states(&self.tenant, &self.policy, &RuleFilter::default()).await.unwrap()
    }

    /// Returns the state of the rules once it contains `text`.
    async fn wait_for(&self, ruler: &Ruler, text: &str) -> String {
        wait_until(text, async || self.states(ruler).await.contains(text)).await;
        self.states(ruler).await
    }
}

async fn wait_until(what: &str, condition: impl AsyncFn() -> bool) {
    let poll = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(
        tokio::time::timeout(Duration::from_secs(60), poll).await.is_ok(),
        "timed out waiting for {what}"
    );
}

fn alert(expr: &str) -> Value {
    json!([{ "alert": "A", "expr": expr }])
}

#[tokio::test]
async fn rule_over_memory_budget_fails_alone() {
    let ruler = start_ruler(&Arc::default(), Arc::default());
    let large = r#"{{ printf "%50000s" $labels.n }}"#;
    let queries = r#"{{ query (printf "%500000s" $labels.n) | len }}"#;
    let rules = [
        json!({ "alert": "A", "expr": MANY, "annotations": { "a": large } }),
        json!({ "alert": "A", "expr": MANY, "labels": { "a": large } }),
        json!({ "alert": "A", "expr": MANY, "annotations": { "a": queries } }),
        json!({ "record": "r", "expr": MANY, "labels": { "a": "x".repeat(5000) } }),
        // Each evaluation fits, but resolved alerts accumulate.
        json!({ "alert": "A", "expr": TEAMS, "labels": { "time": "{{ now }}" }, "annotations": { "a": large } }),
    ];
    let greedy = Caller::for_tenant("greedy");
    let other = Caller::for_tenant("other");
    for (index, mut rule) in rules.into_iter().enumerate() {
        let name = format!("case{index}");
        let kind = if rule.get("alert").is_some() { "alert" } else { "record" };
        rule[kind] = name.as_str().into();
        greedy.set(&ruler, "g", json!([rule])).await.unwrap();
        greedy.wait_for(&ruler, &name).await;
        greedy.wait_for(&ruler, SETTING).await;
    }
    other.set(&ruler, "g", alert(TEAMS)).await.unwrap();
    other.wait_for(&ruler, "firing").await;
    greedy.set(&ruler, "g", alert(TEAMS)).await.unwrap();
    greedy.wait_for(&ruler, "\"name\":\"A\"").await;
    greedy.wait_for(&ruler, "\"health\":\"ok\"").await;
}

#[tokio::test]
async fn rejects_groups_over_memory_budget() {
    let ruler = start_ruler(&Arc::default(), Arc::default());
    let greedy = Caller::for_tenant("greedy");
    let other = Caller::for_tenant("other");
    let rules = |bytes: usize| json!([{ "record": "r", "expr": SLOW, "labels": { "a": "x".repeat(bytes) } }]);
    assert!(greedy.set(&ruler, "g", rules(1 << 20)).await.unwrap_err().message.contains(SETTING));
    greedy.set(&ruler, "first", rules(100_000)).await.unwrap();
    greedy.set(&ruler, "second", rules(100_000)).await.unwrap();
    assert!(greedy.set(&ruler, "third", rules(100_000)).await.unwrap_err().message.contains(SETTING));
    greedy.set(&ruler, "first", rules(10)).await.unwrap();
    other.set(&ruler, "g", rules(10_000)).await.unwrap();
}

/// Lets six tenants in turn store what fits of `greedy_rules`, a group for each. Then `small_rule` must fire.
async fn fires_after_greedy_tenants(greedy_rules: &[Value], small_rule: &Value) {
    let ruler = start_ruler(&Arc::default(), Arc::default());
    // Memory can be short until the next eviction, so requests are repeated.
    let fire = async |caller: &Caller, rule: &Value| {
        let is_firing = async || {
            caller.set(&ruler, "first", json!([rule])).await.is_ok()
                && caller.states(&ruler).await.contains("firing")
        };
        wait_until(caller.tenant.as_str(), is_firing).await;
    };
    for tenant in 0..6 {
        let greedy = Caller::for_tenant(&format!("greedy{tenant}"));
        fire(&greedy, &alert(TEAMS)[0]).await;
        for (index, rule) in greedy_rules.iter().enumerate() {
            let _ = greedy.set(&ruler, &format!("g{index}"), json!([rule])).await;
        }
        wait_until("evaluations", async || !greedy.states(&ruler).await.contains("unknown")).await;
    }
    fire(&Caller::for_tenant("small"), small_rule).await;
}

#[tokio::test]
async fn evicts_alerts_for_tenant_within_fair_share() {
    // Charged 16 times `bytes`. The fair share of 14 accounts is 273 KiB.
    let rule = |bytes: usize| {
        let annotation = format!("{{{{ printf \"%{bytes}s\" $labels.team }}}}");
        json!({ "alert": "A", "expr": TEAMS, "annotations": { "a": annotation } })
    };
    fires_after_greedy_tenants(&[60_000, 30_000, 15_000, 8000, 4000].map(rule), &rule(12_000)).await;
}

#[tokio::test]
async fn evicts_groups_for_tenant_within_fair_share() {
    // Charged 8 times `bytes`.
    let rule = |bytes: usize| json!({ "alert": "A", "expr": format!("count_over_time({{app=\"{}\"}}[1m])", "x".repeat(bytes)) });
    fires_after_greedy_tenants(&[100_000, 60_000, 30_000, 15_000, 8000].map(rule), &rule(20_000)).await;
}

#[tokio::test]
async fn slow_rules_do_not_hold_back_other_tenant() {
    let queries = Arc::new(MockQueryClient::default());
    let ruler = start_ruler(&Arc::default(), queries.clone());
    for index in 0..10 {
        Caller::for_tenant("slow").set(&ruler, &format!("g{index}"), alert(SLOW)).await.unwrap();
    }
    let all_permits = Config::default().max_concurrent;
    wait_until("slow queries", async || queries.slow_queries.load(Ordering::SeqCst) == all_permits).await;
    let other = Caller::for_tenant("other");
    other.set(&ruler, "g", alert(TEAMS)).await.unwrap();
    other.wait_for(&ruler, "firing").await;
}

#[tokio::test]
async fn evaluates_group_under_stored_policy() {
    let store = Arc::default();
    let team = Caller::for_team("team-a");
    let admin = Caller::for_tenant("t");
    let annotations = json!({ "lines": "{{ samples 5 }}", "query": "{{ range query \"1\" }}got {{ .Labels.team }}{{ end }}" });
    let rules = json!([{ "alert": "A", "expr": TEAMS, "annotations": annotations }]);
    let first = start_ruler(&store, Arc::default());
    team.set(&first, "g", rules).await.unwrap();
    first.stop().await;

    let second = start_ruler(&store, Arc::default());
    let states = admin.wait_for(&second, "firing").await;
    assert!(
        states.contains("line of") && states.contains("got team-a") && !states.contains("team-b"),
        "{states}"
    );
}

#[tokio::test]
async fn group_keeps_policy_until_deleted() {
    let ruler = start_ruler(&Arc::default(), Arc::default());
    let team = Caller::for_team("team-a");
    let admin = Caller::for_tenant("t");
    team.set(&ruler, "g", alert(TEAMS)).await.unwrap();
    admin.set(&ruler, "g", json!([{ "alert": "Edited", "expr": TEAMS }])).await.unwrap();
    let states = team.wait_for(&ruler, "\"alertname\":\"Edited\"").await;
    assert!(states.contains("team-a") && !states.contains("team-b"), "{states}");

    ruler.delete(&admin.tenant, &admin.policy, "ns", Some("g"), &Precondition::None).await.unwrap();
    admin.set(&ruler, "g", alert(TEAMS)).await.unwrap();
    admin.wait_for(&ruler, "team-b").await;
}

#[tokio::test]
async fn hides_groups_outside_policy() {
    let ruler = start_ruler(&Arc::default(), Arc::default());
    let a = Caller::for_team("team-a");
    let b = Caller::for_team("team-b");
    let admin = Caller::for_tenant("t");
    for (caller, name) in [(&a, "of-alpha"), (&b, "of-b"), (&admin, "of-admin")] {
        caller.set(&ruler, name, alert(TEAMS)).await.unwrap();
    }
    wait_until("all alerts", async || admin.states(&ruler).await.matches("activeAt").count() == 4).await;
    let tenant = &a.tenant;
    let policy = &a.policy;
    let listed = ruler.groups(tenant, policy, &GroupFilter::default()).await.unwrap();
    let seen = [listed, a.states(&ruler).await, ruler.alerts(tenant, policy).await.unwrap()].concat();
    assert!(seen.contains("of-alpha") && seen.contains("team-a"), "{seen}");
    for hidden in ["of-b", "of-admin"] {
        assert!(!seen.contains(hidden) && !seen.contains("team-b"), "{seen}");
        assert_eq!(ruler.group(tenant, policy, "ns", hidden).await.unwrap_err().kind, Kind::NotFound);
        assert_eq!(
            ruler.delete(tenant, policy, "ns", Some(hidden), &Precondition::None).await.unwrap_err().kind,
            Kind::NotFound
        );
        assert_eq!(a.set(&ruler, hidden, alert(TEAMS)).await.unwrap_err().kind, Kind::Blocked(403));
    }
    ruler.delete(tenant, policy, "ns", None, &Precondition::None).await.unwrap();
    assert_eq!(
        ruler.delete(tenant, policy, "ns", None, &Precondition::None).await.unwrap_err().kind,
        Kind::NotFound
    );
    let remaining = ruler.groups(tenant, &admin.policy, &GroupFilter::default()).await.unwrap();
    assert!(
        !remaining.contains("of-alpha") && remaining.contains("of-b") && remaining.contains("of-admin"),
        "{remaining}"
    );
}
