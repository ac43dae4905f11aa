//! The subscriptions of the simulation, their receiver, and the checks of what it gets.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use object_store::memory::InMemory;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skald_model::Timestamp;
use skald_model::label_text::parse_selector;
use skald_model::time::{MINUTE, SECOND};
use skald_rpc::Precondition;
use skald_ruler::store::{BucketRuleStore, RuleStore as _};
use skald_ruler::{Config, Transport};

use super::program::{Fate, Program, Shape};
use crate::trace::trace_event;
use crate::{Cluster, rng};

/// The text of the lines that get deleted.
pub(super) const SECRET: &str = "customer 77";
/// By the name of their channel. That for lines may not see Slurm's jobs.
const SUBSCRIPTIONS: [(&str, &str); 2] =
    [("runs", r#"{__event__="run"} |= "incident""#), ("lines", r#"{service_name=~".+"} |= "ERROR""#)];

#[derive(Default)]
pub(super) struct Receiver {
    pub(super) rules: Arc<InMemory>,
    pub(super) is_down: AtomicBool,
    /// When the lines with the secret were first deleted.
    pub(super) deleted_at: Mutex<Option<Timestamp>>,
    deliveries: Mutex<Vec<Delivery>>,
}

struct Delivery {
    time: Timestamp,
    channel: Value,
    alert: Value,
}

pub(super) fn config() -> Config {
    let channels = ["default", "runs", "lines"].map(|name| {
        (
            name.to_owned(),
            serde_json::from_value(json!({ "url": format!("http://127.0.0.1/{name}") }))
                .expect("the channel is valid"),
        )
    });
    Config { channels: channels.into(), ..Config::default() }
}

impl Receiver {
    pub(super) async fn subscribe(&self, cluster: &Cluster) {
        let tenant = &cluster.0.tenant;
        for (name, expr) in SUBSCRIPTIONS {
            let rule = json!({ "alert": name, "expr": expr, "labels": { "skald_channel": name }, "annotations": { "skald_subscription": "all" } });
            let mut group = skald_ruler::rules::parse_group(
                &json!({ "name": name, "interval": "15s", "rules": [rule] }).to_string(),
            )
            .expect("the group is valid");
            if name == "lines" {
                group.policy.restrict(
                    tenant,
                    vec![parse_selector(r#"{job!="slurm"}"#).expect("the selector is valid")],
                );
            }
            BucketRuleStore::new(self.rules.clone())
                .set(tenant, "team", &group, &Precondition::default())
                .await
                .expect("this store has no faults");
        }
    }

    pub(super) fn transport(self: Arc<Self>, cluster: Cluster) -> Transport {
        Arc::new(move |message| {
            let is_down = self.is_down.load(Ordering::Relaxed);
            // Now and then, only the response is lost.
            if !is_down || rng::chance(0.02) {
                for alert in message["alerts"].as_array().into_iter().flatten() {
                    trace_event!(
                        cluster.0.trace,
                        "tell {} {} {}",
                        message["channel"],
                        alert["id"],
                        alert["annotations"]
                    );
                    self.deliveries.lock().push(Delivery {
                        time: cluster.now(),
                        channel: message["channel"].clone(),
                        alert: alert.clone(),
                    });
                }
            }
            Box::pin(std::future::ready(!is_down))
        })
    }

    /// Returns what is wrong with the messages about `program`.
    pub(super) fn check(&self, program: &Program, is_calm: bool) -> Vec<String> {
        let deliveries = self.deliveries.lock();
        let to =
            |channel: &str| Vec::from_iter(deliveries.iter().filter(|delivery| delivery.channel == channel));

        let mut faults = Vec::from_iter(check_run(program, &to("runs"), is_calm).map(str::to_owned));
        if is_calm {
            faults.extend(
                check_run(program, &to("default"), is_calm).map(|fault| format!("without a rule, {fault}")),
            );
        }
        faults.extend(self.check_lines(program, &to("lines")));
        faults
    }

    fn check_lines(&self, program: &Program, deliveries: &[&Delivery]) -> Option<String> {
        let own: Vec<_> = deliveries
            .iter()
            .filter(|delivery| delivery.alert["labels"].to_string().contains(&program.name))
            .collect();
        if program.shape == Shape::SlurmJob
            && deliveries.iter().any(|delivery| delivery.alert["labels"]["service_name"] == "slurm")
        {
            return Some("a message has a line that its owner may not see".to_owned());
        }
        if program.fate != Fate::Serves || program.skew < -5 * MINUTE {
            return None;
        }

        let deleted_at = *self.deleted_at.lock();
        for (time, text) in &program.errors {
            let mut told =
                own.iter().filter(|delivery| delivery.alert["annotations"].to_string().contains(text));
            if let Some(deleted_at) = deleted_at
                && text.contains(SECRET)
            {
                // A message may be on its way meanwhile.
                let was_stored = program
                    .delivered_at
                    .lock()
                    .iter()
                    .any(|[until, at]| until >= time && *at < deleted_at - 10 * SECOND)
                    && time + program.skew < deleted_at - 10 * SECOND;
                if was_stored
                    && told.any(|delivery| {
                        delivery.time > deleted_at + 5 * SECOND
                            && delivery.newest_line() == Some(time + program.skew)
                    })
                {
                    return Some("a message has deleted text".to_owned());
                }
            } else if !told.any(|delivery| delivery.newest_line() >= Some(time + program.skew)) {
                return Some(format!("no message covers {text:?} at {time}"));
            }
        }
        None
    }
}

impl Delivery {
    fn newest_line(&self) -> Option<Timestamp> {
        Some(self.alert["link"].as_str()?.rsplit_once("to=")?.1.parse::<Timestamp>().ok()? - MINUTE)
    }
}

fn check_run(program: &Program, deliveries: &[&Delivery], is_calm: bool) -> Option<&'static str> {
    let own: Vec<_> = deliveries
        .iter()
        .filter(|delivery| delivery.alert["labels"]["run_key"].to_string().contains(&program.name))
        .collect();
    let with_status = |status: &str| {
        Vec::from_iter(own.iter().filter(|delivery| delivery.alert["labels"]["status"] == status))
    };

    let Some(incident) = program.lasting_incident() else {
        let is_corrected =
            own.is_empty() || !with_status("running").is_empty() || !with_status("succeeded").is_empty();
        return (!is_corrected).then_some("no message says that it went on");
    };
    let told = with_status(incident.status);
    let ids: BTreeSet<_> = told.iter().map(|delivery| delivery.alert["id"].as_str()).collect();

    if told.is_empty() {
        program.must_be_news().then_some("no message has its incident")
    } else if ids.len() > 1 && told.len() == own.len() {
        Some("a repeated message has another ID")
    } else if is_calm && (own.len() > 1 || told[0].time > incident.deadline + MINUTE) {
        Some("its message is repeated or late")
    } else {
        None
    }
}
