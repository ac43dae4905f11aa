//! Decides who hears of a rule's alerts. All of them go to the tenant's Alertmanagers, and each to at most one channel.

use std::sync::Arc;

use skald_model::Labels;
use skald_notifications::{ChannelConfigs, DEFAULT_CHANNEL};

use crate::rules::Rule;

/// The label of a rule that names its channel.
const CHANNEL_LABEL: &str = "skald_channel";
/// An alert with this label set to `true` fires constantly, to show that rules are being evaluated.
pub(crate) const HEARTBEAT_LABEL: &str = "heartbeat";

const NO_RECEIVER: &str = "alerts reach nobody, because neither a default channel nor an Alertmanager is configured; \
                           set ruler.notify_url or ruler.alertmanager_url";

/// Where a tenant's alerts can go.
pub(crate) struct Receivers {
    pub(crate) channels: Arc<ChannelConfigs>,
    pub(crate) has_alertmanager: bool,
}

/// Where an alert goes, apart from the Alertmanagers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Channel(String),
    AlertmanagerOnly,
    /// It does not go where its rule means it to. This is the warning.
    Nowhere(String),
}

impl Receivers {
    /// Returns the route of the alert of `rule` that has `labels`.
    pub(crate) fn route(&self, rule: &Rule, labels: &Labels) -> Route {
        // A series can have any label, so log text could choose the channel of a rule that does not ask for that.
        let named = if rule.labels.contains_key(CHANNEL_LABEL) { labels.get(CHANNEL_LABEL) } else { None };
        self.route_to(rule, named)
    }

    /// Returns why the alerts of `rule` would reach nobody, as far as that is known before they fire.
    pub(crate) fn warning(&self, rule: &Rule) -> Option<String> {
        let named = rule.labels.get(CHANNEL_LABEL).map(String::as_str).filter(|name| !name.is_empty());
        let is_template = named.is_some_and(|name| name.contains("{{"));
        if !rule.is_alerting() || (is_template && !self.channels.is_empty()) {
            return None;
        }
        match self.route_to(rule, if is_template { None } else { named }) {
            Route::Nowhere(warning) => Some(warning),
            Route::Channel(_) | Route::AlertmanagerOnly => None,
        }
    }

    fn route_to(&self, rule: &Rule, named: Option<&str>) -> Route {
        let is_heartbeat = rule.labels.get(HEARTBEAT_LABEL).is_some_and(|value| value == "true");
        match named {
            Some(name) if self.channels.contains_key(name) => Route::Channel(name.to_owned()),
            Some(name) => {
                let outcome = if self.has_alertmanager { "only Alertmanager" } else { "nobody" };
                Route::Nowhere(format!(
                    "alerts reach {outcome}, because there is no channel {name:?} in ruler.channels"
                ))
            }
            None if self.channels.contains_key(DEFAULT_CHANNEL) && !is_heartbeat => {
                Route::Channel(DEFAULT_CHANNEL.to_owned())
            }
            None if self.has_alertmanager => Route::AlertmanagerOnly,
            None if is_heartbeat => Route::Nowhere(
                "a heartbeat reaches nobody without an Alertmanager; set ruler.alertmanager_url".to_owned(),
            ),
            None => Route::Nowhere(NO_RECEIVER.to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use skald_notifications::ChannelConfig;

    use super::*;

    fn receivers(channels: &[&str], has_alertmanager: bool) -> Receivers {
        let channels = channels.iter().map(|name| ((*name).to_owned(), ChannelConfig::default())).collect();
        Receivers { channels: Arc::new(channels), has_alertmanager }
    }

    fn rule(labels: &[(&str, &str)]) -> Rule {
        let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Rule { alert: "A".into(), labels, ..Rule::default() }
    }

    #[test]
    fn only_the_rule_chooses_the_channel() {
        let receivers = receivers(&["default", "ops"], false);
        let labels = Labels::from_pairs([(CHANNEL_LABEL, "ops")]);
        assert_eq!(receivers.route(&rule(&[]), &labels), Route::Channel("default".into()));
        assert_eq!(
            receivers.route(&rule(&[(CHANNEL_LABEL, "{{ $labels.team }}")]), &labels),
            Route::Channel("ops".into())
        );
    }

    #[test]
    fn warns_of_rules_that_miss_their_receiver() {
        let warns = |channels: &[&str], has_alertmanager, labels: &[(&str, &str)]| {
            receivers(channels, has_alertmanager).warning(&rule(labels)).is_some()
        };
        assert!(warns(&[], false, &[]) && warns(&["ops"], false, &[]));
        assert!(!warns(&[], true, &[]) && !warns(&["default"], false, &[]));
        assert!(warns(&["default"], true, &[(CHANNEL_LABEL, "ops")]));
        assert!(warns(&["default"], false, &[(HEARTBEAT_LABEL, "true")]));
    }
}
