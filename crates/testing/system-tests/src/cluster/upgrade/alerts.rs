//! Alerts that must keep firing, with their original start times, while rulers are replaced.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use skald_harness::server::Client;

use super::eventually;

/// Several groups, so that each ruler is likely to own one.
const GROUPS: usize = 4;
const RULE: &str =
    r#"{alert: Logging, expr: 'sum(count_over_time({pusher="0", stream="0"}[1h])) > 0', for: 1s}"#;

/// The rulers, and their alerts as they first fired.
pub(super) struct Alerts {
    rulers: Vec<Client>,
    first: BTreeMap<String, Firing>,
}

/// The times of a firing rule, as the API reports them.
struct Firing {
    active_at: Value,
    evaluated_at: Value,
}

impl Alerts {
    /// Creates rules on the stream `{pusher="0", stream="0"}`, and waits until they fire.
    pub(super) fn create(rulers: Vec<Client>) -> Result<Self> {
        for group in 0..GROUPS {
            let body = format!("name: group-{group}\ninterval: 2s\nrules: [{RULE}]\n");
            let response =
                rulers[0].post("/loki/api/v1/rules/upgrade", "application/yaml", body.as_bytes())?;
            ensure!(response.status == 202, "failed to create a rule: {}", response.text());
        }

        let first = eventually(|| read_firing(&rulers))?;
        let alerts = Self { rulers, first };
        // After another evaluation, the state of the first one is stored.
        alerts.check()?;
        Ok(alerts)
    }

    /// Waits for the next successful evaluation of every rule, and checks that no alert has started anew.
    pub(super) fn check(&self) -> Result<()> {
        let before = eventually(|| read_firing(&self.rulers))?;
        let after = eventually(|| {
            let current = read_firing(&self.rulers)?;
            for (group, firing) in &current {
                ensure!(firing.evaluated_at != before[group].evaluated_at, "{group} is not evaluated");
            }
            Ok(current)
        })?;

        for (group, firing) in after {
            let first = &self.first[&group].active_at;
            ensure!(
                firing.active_at == *first,
                "the alert of {group} began at {first}, and again at {}",
                firing.active_at
            );
        }
        Ok(())
    }
}

/// Fails unless every rule is healthy and fires.
fn read_firing(rulers: &[Client]) -> Result<BTreeMap<String, Firing>> {
    let rules = read_rules(rulers)?;
    ensure!(rules.len() == GROUPS, "{} of {GROUPS} rule groups are loaded", rules.len());

    let mut firing = BTreeMap::new();
    for (group, rule) in rules {
        let active_at = rule["alerts"][0]["activeAt"].clone();
        let is_firing = rule["health"] == "ok" && rule["state"] == "firing" && active_at.is_string();
        ensure!(is_firing, "a rule does not fire: {rule}");

        let evaluated_at = rule["lastEvaluation"].clone();
        firing.insert(group, Firing { active_at, evaluated_at });
    }
    Ok(firing)
}

/// Returns the rule of each group as its owner reports it. Other rulers report its persisted state, which is older.
fn read_rules(rulers: &[Client]) -> Result<BTreeMap<String, Value>> {
    let mut rules = BTreeMap::<String, Value>::new();
    for ruler in rulers {
        let response = ruler.get_json("/prometheus/api/v1/rules?file=upgrade")?;
        for group in response["data"]["groups"].as_array().context("the response has no groups")? {
            let rule = &group["rules"][0];
            let newest = rules.entry(group["name"].to_string()).or_default();
            if rule["lastEvaluation"].as_str() > newest["lastEvaluation"].as_str() {
                *newest = rule.clone();
            }
        }
    }
    Ok(rules)
}
