//! JSON responses of the Prometheus-compatible rules and alerts API.

use serde::Serialize;
use skald_logql::{Dialect, parse_selector_with_budget};
use skald_model::time::TimestampExt as _;
use skald_model::{Error, Labels, Limits, Result, Selector, TimeRange, Timestamp};
use skald_notifications::{Notification, Outbox, Status};
use skald_regex::RegexBudget;
use skald_rpc::rules::{RuleFilter, RuleKind};

use crate::alerts::{Alert, Alerts};
use crate::compiled::CompiledRule;
use crate::group::{Group, GroupSnapshot};
use crate::notifier::format_time;
use crate::query_client::QueryClient;
use crate::routing::Receivers;
use crate::rules::{Pairs, Rule};
use crate::schedule::seconds;
use crate::serde_helpers::{labels_to_pairs, pairs_to_labels};
use crate::state::{GroupState, RuleState};

/// Go's zero time, which Prometheus reports before the first evaluation.
const NEVER: &str = "0001-01-01T00:00:00Z";
const MAX_LISTED_NOTIFICATIONS: usize = 500;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupResponse<'g> {
    name: &'g str,
    file: &'g str,
    rules: Vec<RuleResponse<'g>>,
    interval: f64,
    #[serde(skip_serializing_if = "is_zero")]
    query_offset: f64,
    limit: i64,
    last_evaluation: String,
    evaluation_time: f64,
    /// This and the following are Skald's extensions.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    loss_warnings: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<&'g str>,
}

#[derive(Serialize)]
pub(crate) struct NotificationsResponse<'g> {
    channels: Vec<&'g str>,
    has_alertmanager: bool,
    notifications: Vec<NotificationResponse<'g>>,
    total_notifications: usize,
    monitor_lag_seconds: Option<i64>,
}

#[derive(Serialize)]
struct NotificationResponse<'g> {
    id: &'g str,
    namespace: &'g str,
    group: &'g str,
    rule: &'g str,
    channel: &'g str,
    fired_at: String,
    count: u64,
    summary: String,
    view: &'g str,
    status: Status,
    error: &'g str,
    finished_at: Option<String>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum RuleResponse<'g> {
    #[serde(rename_all = "camelCase")]
    Alerting {
        state: &'static str,
        name: &'g str,
        query: &'g str,
        duration: f64,
        #[serde(skip_serializing_if = "is_zero")]
        keep_firing_for: f64,
        labels: &'g Pairs,
        annotations: &'g Pairs,
        #[serde(skip_serializing_if = "Option::is_none")]
        alerts: Option<Vec<AlertResponse<'g>>>,
        #[serde(flatten)]
        evaluation: Evaluation,
    },
    Recording {
        name: &'g str,
        query: &'g str,
        labels: &'g Pairs,
        #[serde(flatten)]
        evaluation: Evaluation,
    },
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AlertResponse<'g> {
    labels: Pairs,
    annotations: &'g Pairs,
    state: &'static str,
    active_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    keep_firing_since: Option<String>,
    value: String,
}

/// The last evaluation of a rule.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Evaluation {
    health: &'static str,
    last_error: String,
    #[serde(rename = "type")]
    kind: &'static str,
    last_evaluation: String,
    evaluation_time: f64,
}

impl Evaluation {
    fn new(rule: &Rule, state: &RuleState, outbox: &Outbox) -> Self {
        let last_error = match outbox.last_failure(rule.name()) {
            Some(Notification { channel, error, finished_at, .. }) if state.error.is_empty() => {
                let fate = if finished_at.is_some() { "was given up" } else { "is being retried" };
                format!("a notification for the receiver {channel} {fate}: {error}")
            }
            _ => state.error.clone(),
        };
        let health = if !last_error.is_empty() {
            "err"
        } else if state.evaluated_at.is_some() {
            "ok"
        } else {
            "unknown"
        };

        Self {
            health,
            last_error,
            kind: if rule.is_alerting() { "alerting" } else { "recording" },
            last_evaluation: time_or_never(state.evaluated_at),
            evaluation_time: state.duration_seconds,
        }
    }
}

fn is_zero(number: &f64) -> bool {
    *number == 0.0
}

/// Parses the selectors of a [`RuleFilter`]. An invalid one is `None`, and matches no rule.
///
/// # Errors
/// `InvalidArgument` if their regular expressions together exceed the budget.
pub(crate) fn parse_selectors(texts: &[String]) -> Result<Vec<Option<Selector>>> {
    let allow_empty = true;
    let mut budget = RegexBudget::for_inline();
    let mut selectors = Vec::new();
    for text in texts {
        match parse_selector_with_budget(text, Dialect::Extended, allow_empty, &mut budget) {
            Err(e) if budget.is_exceeded() => return Err(Error::invalid(format!("invalid match[]: {e}"))),
            parsed => selectors.push(parsed.ok()),
        }
    }
    Ok(selectors)
}

/// Renders a group with the rules that match `filter` and its parsed `selectors`; `None` if no rule matches.
pub(crate) fn group_response<'g>(
    group: &'g Group,
    state: &'g GroupState,
    filter: &RuleFilter,
    selectors: &[Option<Selector>],
    receivers: &Receivers,
    limits: &Limits,
    query_client: &dyn QueryClient,
) -> Option<GroupResponse<'g>> {
    if !is_allowed(&filter.groups, &group.id.name) || !is_allowed(&filter.namespaces, &group.id.namespace) {
        return None;
    }

    let rules: Vec<_> = group
        .rules
        .iter()
        .zip(&state.rules)
        .filter(|(rule, _)| matches_filter(&rule.rule, filter, selectors))
        .map(|(rule, own)| rule_response(rule, own, &state.outbox, filter))
        .collect();
    if rules.is_empty() {
        return None;
    }

    let evaluated_at = state.rules.iter().filter_map(|rule| rule.evaluated_at).max();
    let lookback = group.rules.iter().map(|rule| rule.lookback).max().unwrap_or_default();
    let loss_warnings = evaluated_at.map(|time| {
        let start = time.minus(group.interval).minus(group.query_offset).minus(lookback);
        query_client.loss_warnings(TimeRange::new(start, time), limits.creation_grace_period)
    });

    Some(GroupResponse {
        name: &group.id.name,
        file: &group.id.namespace,
        interval: seconds(group.interval),
        query_offset: seconds(group.query_offset),
        limit: group.definition.limit,
        last_evaluation: time_or_never(evaluated_at),
        evaluation_time: state.duration_seconds,
        rules,
        warning: group.rules.iter().find_map(|rule| {
            receivers.warning(&rule.rule).or_else(|| limits.levels_warning_for(&rule.rule.expr))
        }),
        loss_warnings: loss_warnings.unwrap_or_default(),
        owner: group.definition.owner.as_ref().map(|owner| owner.name.as_str()),
    })
}

/// Renders the notifications of `groups`: those that wait, and then the others, each the newest first.
pub(crate) fn notifications_response<'g>(
    groups: &'g [GroupSnapshot],
    receivers: &'g Receivers,
    monitor_lag_seconds: Option<i64>,
) -> NotificationsResponse<'g> {
    let mut all = Vec::new();
    for GroupSnapshot { group, state } in groups {
        all.extend(state.outbox.iter().map(|notification| (&group.id, notification)));
    }
    all.sort_by_key(|(_, notification)| {
        (notification.finished_at.is_some(), std::cmp::Reverse(notification.fired_at))
    });

    let listed =
        all.iter().take(MAX_LISTED_NOTIFICATIONS).map(|(group, notification)| NotificationResponse {
            id: &notification.id,
            namespace: &group.namespace,
            group: &group.name,
            rule: &notification.rule,
            channel: &notification.channel,
            fired_at: format_time(notification.fired_at),
            count: notification.count(),
            summary: notification.summary(),
            view: &notification.view,
            status: notification.status,
            error: &notification.error,
            finished_at: notification.finished_at.map(format_time),
        });
    NotificationsResponse {
        channels: receivers.channels.keys().map(String::as_str).collect(),
        has_alertmanager: receivers.has_alertmanager,
        notifications: listed.collect(),
        total_notifications: all.len(),
        monitor_lag_seconds,
    }
}

fn matches_filter(rule: &Rule, filter: &RuleFilter, selectors: &[Option<Selector>]) -> bool {
    let kind = if rule.is_alerting() { RuleKind::Alerting } else { RuleKind::Recording };
    filter.kind.is_none_or(|expected| expected == kind)
        && is_allowed(&filter.names, rule.name())
        && matches_selectors(selectors, &rule.labels)
}

/// An empty list allows every name.
fn is_allowed(names: &[String], name: &str) -> bool {
    names.is_empty() || names.iter().any(|allowed| allowed == name)
}

fn rule_response<'g>(
    rule: &'g CompiledRule,
    state: &'g RuleState,
    outbox: &Outbox,
    filter: &RuleFilter,
) -> RuleResponse<'g> {
    let name = rule.rule.name();
    let query = rule.display_query.as_str();
    let labels = &rule.rule.labels;
    let evaluation = Evaluation::new(&rule.rule, state, outbox);
    if !rule.rule.is_alerting() {
        return RuleResponse::Recording { name, query, labels, evaluation };
    }

    RuleResponse::Alerting {
        state: if state.evaluated_at.is_none() { "unknown" } else { state.alerts.state().as_str() },
        name,
        query,
        duration: rule.hold_duration().as_secs_f64(),
        keep_firing_for: rule.rule.keep_firing_for.unwrap_or_default().as_secs_f64(),
        labels,
        annotations: &rule.rule.annotations,
        alerts: if filter.exclude_alerts { None } else { Some(alert_responses(&state.alerts)) },
        evaluation,
    }
}

/// Renders the pending and firing alerts.
pub(crate) fn alert_responses(alerts: &Alerts) -> Vec<AlertResponse<'_>> {
    alerts.active().map(|(labels, alert)| alert_response(labels, alert)).collect()
}

fn alert_response<'g>(labels: &Labels, alert: &'g Alert) -> AlertResponse<'g> {
    AlertResponse {
        labels: labels_to_pairs(labels),
        annotations: &alert.annotations,
        state: alert.state.as_str(),
        active_at: format_time(alert.active_at),
        keep_firing_since: alert.keep_firing_since.map(format_time),
        value: format_scientific(alert.value),
    }
}

/// Returns `true` if `selectors` is empty or any selector matches `labels`.
fn matches_selectors(selectors: &[Option<Selector>], labels: &Pairs) -> bool {
    let labels = pairs_to_labels(labels);
    selectors.is_empty() || selectors.iter().flatten().any(|selector| selector.matches(labels.as_ref()))
}

fn time_or_never(time: Option<Timestamp>) -> String {
    time.map_or_else(|| NEVER.to_owned(), format_time)
}

/// Formats a number in Go's scientific notation, such as `2e+00`.
fn format_scientific(value: f64) -> String {
    if !value.is_finite() {
        return skald_literals::units::format_float(value);
    }

    let text = format!("{value:e}");
    let (mantissa, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    match exponent.strip_prefix('-') {
        Some(digits) => format!("{mantissa}e-{digits:0>2}"),
        None => format!("{mantissa}e+{exponent:0>2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_scientific_notation_like_go() {
        for (value, text) in
            [(2.0, "2e+00"), (0.0, "0e+00"), (1_234_567_890.0, "1.23456789e+09"), (0.001, "1e-03")]
        {
            assert_eq!(format_scientific(value), text);
        }
        assert_eq!(format_scientific(f64::INFINITY), "+Inf");
    }

    #[test]
    fn selectors_match_rule_labels() {
        let labels = Pairs::from([("team".to_owned(), "a".to_owned())]);
        let check = |selectors: &[&str]| {
            let texts: Vec<_> = selectors.iter().map(|s| (*s).to_owned()).collect();
            matches_selectors(&parse_selectors(&texts).unwrap(), &labels)
        };
        assert!(check(&[]) && check(&["{team=\"a\"}"]) && check(&["{team=\"b\"}", "{team=~\".+\", x=\"\"}"]));
        assert!(!check(&["{team=\"b\"}"]) && !check(&["nonsense"]));
    }

    #[test]
    fn selectors_share_a_regex_budget() {
        let texts = vec![r"{team=~`\pL`}".to_owned(); 1000];
        assert!(parse_selectors(&texts[..1]).unwrap()[0].is_some());
        assert!(parse_selectors(&texts).is_err());
    }
}
