//! Hands a group's alerts to the notifier, and puts their notifications into its outbox.

use std::sync::Arc;
use std::time::Duration;

use skald_literals::units::format_float;
use skald_model::time::TimestampExt as _;
use skald_model::{Labels, TimeRange, Timestamp};
use skald_notifications::{Holder as _, LOSS_ANNOTATION, Notification, VIEW_ANNOTATION, without_own};
use skald_runtime::pool::MAX_INLINE_BYTES;
use url::form_urlencoded;
use xxhash_rust::xxh3::xxh3_128;

use super::{Group, GroupContext, GroupRunner};
use crate::alerts::Alert;
use crate::compiled::CompiledRule;
use crate::evaluator::Evaluator;
use crate::notifier::AlertUpdate;
use crate::routing::Route;
use crate::rules::Pairs;
use crate::serde_helpers::labels_to_pairs;
use crate::state::GroupState;

/// As with Prometheus, Alertmanager resolves a firing alert that is not sent again for this many resend periods.
const VALID_PERIODS: u32 = 4;

/// The cost of relabeling one alert, as the number of bytes that take as long to process.
const RELABELING_COST_BYTES: usize = 4096;

/// A view with a longer query would not fit in a URL.
const MAX_VIEW_BYTES: usize = 4096;

impl GroupRunner {
    /// Returns how often a firing alert is sent.
    pub(super) fn resend_period(&self) -> Duration {
        self.group.interval.max(self.context.resend_delay)
    }

    /// Queues `alerts` for the Alertmanagers. The firing ones are valid for [`VALID_PERIODS`] from `sent_at`.
    pub(super) async fn notify(&self, rule: &CompiledRule, alerts: Vec<(Labels, Alert)>, sent_at: Timestamp) {
        if is_muted(rule, sent_at) {
            return;
        }

        let valid_until = sent_at.plus(VALID_PERIODS * self.resend_period());
        let query = Arc::<str>::from(rule.display_query.as_str());
        let to_update = |(labels, alert): (Labels, Alert)| AlertUpdate {
            starts_at: starts_at(&alert),
            ends_at: alert.resolved_at.unwrap_or(valid_until),
            is_resolved: alert.resolved_at.is_some(),
            query: query.clone(),
            trigger_range: self.trigger_range(rule, &alert),
            link: alert
                .annotations
                .contains_key(VIEW_ANNOTATION)
                .then(|| self.context.channels.link(self.tenant(), &self.view(rule, &labels, &alert))),
            annotations: self.annotations(rule, alert),
            labels,
        };
        let updates: Vec<_> = alerts.into_iter().map(to_update).collect();

        // Each alert is relabeled, and gets a link that contains the query.
        let is_short = updates.len() * (RELABELING_COST_BYTES + query.len()) <= MAX_INLINE_BYTES;
        let notifier = self.context.notifier.clone();
        let tenant = self.tenant().clone();
        let sending = self.evaluator.pool.run_inline_if(is_short, self.tenant(), move |_| {
            notifier.send(&tenant, updates);
            Ok(())
        });
        if let Err(error) = sending.await {
            tracing::warn!(tenant = %self.tenant(), %error, "failed to enqueue alerts");
        }
    }

    /// Returns the annotations with which `alert` goes to the Alertmanagers.
    fn annotations(&self, rule: &CompiledRule, alert: Alert) -> Pairs {
        let times =
            self.group.times_read(rule, alert.active_at, alert.resolved_at.unwrap_or(alert.last_seen_at));
        let mut annotations = without_own(alert.annotations);
        if let Some(times) = times {
            self.context.warn_of_losses(&self.evaluator, times, &mut annotations);
        }
        annotations
    }

    /// Adds a notification for each alert of the rule at `index` that fires at `time`, has a channel, and has none yet.
    /// Returns `true` if there was one.
    pub(super) fn fill_outbox(&self, state: &mut GroupState, index: usize, time: Timestamp) -> bool {
        let rule = &self.group.rules[index];
        let alerts = &mut state.rules[index].alerts;
        if alerts.unqueued().next().is_none() || is_muted(rule, time) {
            return false;
        }

        let receivers = self.context.receivers(self.tenant());
        let mut notifications = Vec::new();
        for (labels, alert) in alerts.unqueued() {
            match receivers.route(&rule.rule, labels) {
                Route::Channel(channel) => {
                    alert.is_queued = true;
                    notifications.push(self.notification(rule, labels, alert, channel));
                }
                Route::AlertmanagerOnly => {}
                Route::Nowhere(warning) => {
                    if self.context.warning_throttle.record(self.tenant()).is_some() {
                        tracing::warn!(tenant = %self.tenant(), alert = rule.rule.alert, "{warning}");
                    }
                }
            }
        }

        let has_new = !notifications.is_empty();
        state.outbox.extend(notifications, &|bytes| self.group.reserve(bytes));
        has_new
    }

    fn notification(
        &self,
        rule: &CompiledRule,
        labels: &Labels,
        alert: &Alert,
        channel: String,
    ) -> Notification {
        let fired_at = starts_at(alert);
        Notification {
            id: notification_id(&self.group, rule, labels, fired_at),
            rule: rule.rule.alert.clone(),
            channel,
            fired_at,
            value: format_float(alert.value),
            labels: labels_to_pairs(labels),
            annotations: without_own(alert.annotations.clone()),
            view: self.view(rule, labels, alert),
            expanded_at: alert.last_seen_at,
            known_delete: alert.known_delete,
            ..Notification::default()
        }
    }

    /// Returns the URL parameters of the page that the rule names, or else of the alert's lines. Unless the rule says
    /// otherwise, the page shows the time in which the alert began to fire.
    fn view(&self, rule: &CompiledRule, labels: &Labels, alert: &Alert) -> String {
        let named = alert.annotations.get(VIEW_ANNOTATION);
        let mut parameters: Vec<_> = match (named, &rule.line_source) {
            (Some(view), _) => form_urlencoded::parse(view.trim().as_bytes()).into_owned().collect(),
            (None, Some(source)) => vec![("query".to_owned(), source.query(&labels_of_lines(rule, labels)))],
            (None, None) => return String::new(),
        };

        let has_range = parameters.iter().any(|(name, _)| name == "from");
        if !has_range && let Some(range) = self.trigger_range(rule, alert) {
            parameters.extend([
                ("from".to_owned(), range.start.to_string()),
                ("to".to_owned(), range.end.to_string()),
            ]);
        }

        let view = form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish();
        if view.len() <= MAX_VIEW_BYTES { view } else { String::new() }
    }

    /// Returns the time range of the lines that the rule read from the alert's first evaluation until it fired.
    fn trigger_range(&self, rule: &CompiledRule, alert: &Alert) -> Option<TimeRange> {
        let source = rule.line_source.as_ref()?;
        let first = source.range(self.query_time(alert.active_at));
        let last = source.range(self.query_time(starts_at(alert)));
        Some(first.hull(&last))
    }
}

impl Group {
    /// Returns the times of the lines that the evaluations of `rule` from `first` to `last` read, if it reads any.
    pub(crate) fn times_read(
        &self,
        rule: &CompiledRule,
        first: Timestamp,
        last: Timestamp,
    ) -> Option<TimeRange> {
        let start = first.minus(self.query_offset).minus(rule.lookback);
        (!rule.lookback.is_zero()).then(|| TimeRange::inclusive(start, last.minus(self.query_offset)))
    }
}

impl GroupContext {
    /// Adds [`LOSS_ANNOTATION`] to `annotations` if entries in `range` may be lost.
    pub(crate) fn warn_of_losses(&self, evaluator: &Evaluator, range: TimeRange, annotations: &mut Pairs) {
        let grace_period = self.limits.for_tenant(&evaluator.tenant).creation_grace_period;
        let warnings = evaluator.query_client.loss_warnings(range, grace_period);
        if !warnings.is_empty() {
            annotations
                .insert(LOSS_ANNOTATION.to_owned(), format!("This may be wrong: {}", warnings.join("; ")));
        }
    }
}

pub(crate) fn notification_id(
    group: &Group,
    rule: &CompiledRule,
    labels: &Labels,
    fired_at: Timestamp,
) -> String {
    let identity = format!("{:?}", (group.id.key(), &rule.key, labels.to_string(), fired_at));
    format!("{:032x}", xxh3_128(identity.as_bytes()))
}

pub(super) fn is_muted(rule: &CompiledRule, time: Timestamp) -> bool {
    rule.rule.muted_until() > Some(time)
}

fn starts_at(alert: &Alert) -> Timestamp {
    alert.fired_at.unwrap_or(alert.active_at)
}

/// Returns those of an alert's `labels` that its lines certainly have.
fn labels_of_lines(rule: &CompiledRule, labels: &Labels) -> Labels {
    if rule.rule.expr.contains("label_replace") {
        return Labels::empty();
    }
    Labels::from_pairs(
        labels.iter().filter(|(name, _)| *name != "alertname" && !rule.rule.labels.contains_key(*name)),
    )
}
