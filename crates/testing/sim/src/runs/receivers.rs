//! The chats and the Alertmanager of the simulation. They record what they get, and may be slow, down or dead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use skald_model::time::{MINUTE, TimestampExt as _};
use skald_model::{TenantId, TimeRange, Timestamp};
use skald_ruler::{Config, Transport};

use super::program::{Fate, Program};
use crate::trace::trace_event;
use crate::{Cluster, rng};

/// The channel of the built-in rule.
pub(super) const DEFAULT: &str = "default";
/// Each of these names a subscription and its channel.
pub(super) const RUNS: &str = "runs";
pub(super) const LINES: &str = "lines";
pub(super) const RESTARTS: &str = "restarts";
/// It gets the notifications of all subscriptions.
pub(super) const ALERTMANAGER: &str = "(Alertmanager)";

/// How long the ruler waits for a response.
const TIMEOUT: Duration = Duration::from_secs(45);

/// How a receiver behaves, apart from outages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Health {
    Good,
    Slow,
    /// It refuses connections until this time.
    DownUntil(Timestamp),
    /// It never answers. Only such a receiver is not *healthy*.
    Dead,
}

pub(super) struct Receivers {
    cluster: Cluster,
    /// By channel.
    health: BTreeMap<&'static str, Health>,
    /// The channels that have an outage now.
    down: Mutex<Vec<&'static str>>,
    pub(super) deliveries: Mutex<Vec<Delivery>>,
    /// The number of notifications that were only counted, by channel and ID of the message.
    counted: Mutex<BTreeMap<(String, String), usize>>,
}

/// A notification that has reached a receiver.
pub(super) struct Delivery {
    pub(super) time: Timestamp,
    pub(super) channel: String,
    pub(super) rule: String,
    pub(super) id: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) summary: String,
    /// Its annotations, as JSON.
    pub(super) text: String,
    /// The timestamps of its lines, according to its link.
    pub(super) lines: Option<TimeRange>,
}

/// What a notification says about a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum News {
    Incident,
    /// The cause of an incident that was told without it.
    FollowUp,
    Correction,
    /// This many further incidents.
    Digest(usize),
}

impl Receivers {
    pub(super) fn generate(cluster: &Cluster, programs: &[Program], is_calm: bool) -> Self {
        let flood_end =
            programs.iter().filter(|program| program.fate == Fate::Floods).map(|program| program.end).max();
        let mut channels = vec![DEFAULT, RUNS, LINES, RESTARTS];
        if flood_end.is_some() || rng::chance(0.3) {
            channels.push(ALERTMANAGER);
        }

        let draw = |channel| match rng::below(100) {
            _ if is_calm => Health::Good,
            0..10 => Health::Slow,
            10..15 => Health::Dead,
            15..40 if channel == ALERTMANAGER => Health::Dead,
            _ => Health::Good,
        };
        let mut health: BTreeMap<_, _> = channels.into_iter().map(|name| (name, draw(name))).collect();
        if let Some(end) = flood_end {
            let [victim, other] = rng::pick(&[[LINES, ALERTMANAGER], [ALERTMANAGER, LINES]]);
            let return_time = end.plus(Duration::from_mins(2));
            health.insert(victim, rng::pick(&[Health::Dead, Health::DownUntil(return_time)]));
            health.insert(other, Health::Good);
        }
        trace_event!(cluster.0.trace, "receivers: {health:?}");

        Self {
            cluster: cluster.clone(),
            health,
            down: Mutex::default(),
            deliveries: Mutex::default(),
            counted: Mutex::default(),
        }
    }

    /// Returns the configuration of a ruler that has these receivers.
    pub(super) fn config(&self) -> Config {
        let mut config = Config::default();
        for &name in self.health.keys() {
            if name == ALERTMANAGER {
                config.alertmanager.alertmanager_url =
                    serde_json::from_value(json!("http://127.0.0.1:1")).expect("the URL is valid");
            } else {
                let channel = serde_json::from_value(json!({ "url": format!("http://127.0.0.1:1/{name}") }));
                config.channels.insert(name.to_owned(), channel.expect("the channel is valid"));
            }
        }
        config
    }

    /// Returns the tenant whose subscriptions lead to them. The other tenants reach only [`DEFAULT`].
    pub(super) fn tenant_with_rules(&self) -> &TenantId {
        &self.cluster.0.tenant
    }

    pub(super) fn has_alertmanager(&self) -> bool {
        self.health.contains_key(ALERTMANAGER)
    }

    /// Returns `true` if the receiver of `channel` exists, and answers in the end.
    pub(super) fn is_healthy(&self, channel: &str) -> bool {
        self.health.get(channel).is_some_and(|health| *health != Health::Dead)
    }

    /// Returns `true` if the receiver of `channel` answers at once, apart from outages.
    pub(super) fn is_prompt(&self, channel: &str) -> bool {
        self.health.get(channel) == Some(&Health::Good)
    }

    /// Takes down one receiver, or all of them.
    pub(super) fn begin_outage(&self) {
        let all = Vec::from_iter(self.health.keys().copied());
        let down = if rng::chance(0.5) { vec![rng::pick(&all)] } else { all };
        trace_event!(self.cluster.0.trace, "receivers are down: {down:?}");
        *self.down.lock() = down;
    }

    pub(super) fn end_outage(&self) {
        trace_event!(self.cluster.0.trace, "receivers are back");
        self.down.lock().clear();
    }

    pub(super) fn transport(self: Arc<Self>) -> Transport {
        Arc::new(move |message| Box::pin(self.clone().receive(message)))
    }

    async fn receive(self: Arc<Self>, message: Value) -> bool {
        let channel = message["channel"].as_str().unwrap_or_default();
        let health = self.health[channel];
        if health == Health::Dead {
            tokio::time::sleep(TIMEOUT).await;
            return false;
        }

        let is_down = self.down.lock().contains(&channel)
            || matches!(health, Health::DownUntil(time) if self.cluster.now() < time);
        // Now and then, only the response is lost.
        if !is_down || rng::chance(0.02) {
            self.record(channel, &message);
        }
        if health == Health::Slow {
            tokio::time::sleep(rng::millis_between(5000, 40_000)).await;
        }
        !is_down
    }

    fn record(&self, channel: &str, message: &Value) {
        let string = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let alerts = message["alerts"].as_array().expect("a message has alerts");
        let count = message["count"].as_u64().expect("a message has a count") as usize;
        self.counted.lock().insert((channel.to_owned(), string(&message["id"])), count - alerts.len());

        for alert in alerts {
            let delivery = Delivery {
                time: self.cluster.now(),
                channel: channel.to_owned(),
                rule: string(&alert["name"]),
                id: string(&alert["id"]),
                labels: serde_json::from_value(alert["labels"].clone()).expect("labels are strings"),
                summary: string(&alert["annotations"]["summary"]),
                text: alert["annotations"].to_string(),
                lines: linked_lines(&string(&alert["link"])),
            };
            let Delivery { rule, id, text, .. } = &delivery;
            trace_event!(self.cluster.0.trace, "tell {channel} of {rule:?} {id} {text}");
            self.deliveries.lock().push(delivery);
        }
    }

    /// Returns how many notifications for `channel` were counted instead of being sent, as far as a backlog with room for `capacity`
    /// explains that.
    pub(super) fn overflow(&self, channel: &str, capacity: usize) -> usize {
        let counted = self.counted.lock();
        let counted: usize =
            counted.iter().filter(|((own, _), _)| own == channel).map(|(_, count)| count).sum();

        let deliveries = self.deliveries.lock();
        let own = deliveries.iter().filter(|delivery| delivery.channel == channel);
        let sent: BTreeSet<_> = own.map(|delivery| &delivery.id).collect();
        if sent.len() + counted > capacity { counted } else { 0 }
    }
}

impl Delivery {
    /// Returns an empty string if it has no such label.
    pub(super) fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }

    /// Reads the summary of a notification about a run.
    pub(super) fn news(&self) -> News {
        let count =
            self.summary.split_once(" more ").and_then(|(lead, _)| lead.rsplit(' ').next()?.parse().ok());
        let says = |phrases: &[&str]| phrases.iter().any(|phrase| self.summary.contains(phrase));
        if let Some(count) = count {
            News::Digest(count)
        } else if says(&["cause has arrived"]) {
            News::FollowUp
        } else if says(&[
            "has failed",
            "has diverged",
            "has stalled",
            "is lost",
            "keeps crashing",
            "cannot start",
        ]) {
            News::Incident
        } else {
            News::Correction
        }
    }

    /// Returns `true` if it summarizes late arrivals, among them those with `timestamp`.
    pub(super) fn summarizes(&self, timestamp: Timestamp) -> bool {
        self.label("late") == "true" && self.lines.is_some_and(|lines| lines.contains(timestamp))
    }

    pub(super) fn newest_line(&self) -> Option<Timestamp> {
        Some(self.lines?.end - 1)
    }
}

/// Returns the range that `link` shows, without the minute that it adds on each side.
fn linked_lines(link: &str) -> Option<TimeRange> {
    let parameter = |prefix: &str| {
        link.rsplit(['?', '&', '#']).find_map(|pair| pair.strip_prefix(prefix))?.parse::<Timestamp>().ok()
    };
    Some(TimeRange::inclusive(parameter("from=")? + MINUTE, parameter("to=")? - MINUTE))
}
