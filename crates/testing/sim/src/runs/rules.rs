//! The rules of the tenant: the subscriptions whose messages are checked, and rules that must not silence the built-in message.

use std::sync::Arc;

use object_store::memory::InMemory;
use serde_json::{Value, json};
use skald_model::TenantId;
use skald_model::label_text::parse_selector;
use skald_rpc::Precondition;
use skald_ruler::rules::{RuleGroup, parse_group};
use skald_ruler::store::{BucketRuleStore, RuleStore as _};

use super::program::{Fate, Program};
use super::receivers::{DEFAULT, LINES, RESTARTS, RUNS, Receivers};
use crate::trace::trace_event;
use crate::{Cluster, rng};

const INCIDENTS: &str = r#"{__event__="run"} |= "incident""#;
const COUNT: &str = r#"sum by (app) (count_over_time({__event__="run"} [10m]))"#;

/// Returns a bucket with the rules of this seed.
pub(super) async fn generate(
    cluster: &Cluster,
    receivers: &Receivers,
    programs: &[Program],
) -> Arc<InMemory> {
    let tenant = &cluster.0.tenant;
    let mut groups = vec![
        group(RUNS, "15s", &subscription(RUNS, INCIDENTS)),
        restricted(tenant, group(LINES, "15s", &subscription(LINES, r#"{service_name=~".+"} |= "ERROR""#))),
    ];
    if programs.iter().any(|program| program.fate == Fate::Retries) {
        let rule = subscription(RESTARTS, r#"{__event__="run"} | json event | event="interrupted""#);
        groups.push(group(RESTARTS, "15s", &rule));
    }
    if rng::chance(0.2) {
        groups.push(ordinary_rule(receivers));
    }
    if rng::chance(0.3) {
        groups.push(default_subscription(tenant));
    }

    let bucket = Arc::new(InMemory::new());
    let store = BucketRuleStore::new(bucket.clone());
    for group in &groups {
        let access = if group.policy.is_unrestricted() { "unrestricted" } else { "restricted" };
        trace_event!(cluster.0.trace, "rule: {} ({access})", group.name);
        store.set(tenant, "team", group, &Precondition::default()).await.expect("this store has no faults");
    }
    bucket
}

fn ordinary_rule(receivers: &Receivers) -> RuleGroup {
    if rng::chance(0.4) {
        return group("recording", "5m", &json!({ "record": "runs:events:count10m", "expr": COUNT }));
    }

    // A firing alert would go to the Alertmanager by real HTTP.
    let pending = if receivers.has_alertmanager() { "30d" } else { rng::pick(&["0s", "1h"]) };
    group("alerting", "5m", &json!({ "alert": "RunsChange", "expr": format!("{COUNT} > 0"), "for": pending }))
}

/// Returns a subscription that has the channel and the events of the built-in rule.
fn default_subscription(tenant: &TenantId) -> RuleGroup {
    let mut rule = subscription(DEFAULT, INCIDENTS);
    let group = match rng::below(3) {
        0 => group("frequent", "15s", &rule),
        1 => group("rare", "12h", &rule),
        _ => {
            rule["annotations"]["skald_muted_until"] = json!("2100-01-01T00:00:00Z");
            group("muted", "1m", &rule)
        }
    };
    if rng::chance(0.5) { restricted(tenant, group) } else { group }
}

pub(super) fn subscription(channel: &str, expr: &str) -> Value {
    json!({
        "alert": channel,
        "expr": expr,
        "labels": { "skald_channel": channel },
        "annotations": { "skald_subscription": "all" },
    })
}

pub(super) fn group(name: &str, interval: &str, rule: &Value) -> RuleGroup {
    parse_group(&json!({ "name": name, "interval": interval, "rules": [rule] }).to_string())
        .expect("the group is valid")
}

/// Hides Slurm's jobs from `group`.
fn restricted(tenant: &TenantId, mut group: RuleGroup) -> RuleGroup {
    group.policy.restrict(tenant, vec![parse_selector(r#"{job!="slurm"}"#).expect("the selector is valid")]);
    group
}
