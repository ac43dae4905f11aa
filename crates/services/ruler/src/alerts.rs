//! Alert state machine: pending, firing, resolved. Callers pass in the time, so it is deterministic.
//!
//! Annotations can quote log lines. After a *delete request* has removed log lines, the annotations that were
//! expanded earlier are therefore redacted.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::time::TimestampExt as _;
use skald_model::{Error, Labels, Timestamp};
use skald_notifications::predates_delete;

use crate::memory::alert_bytes;
use crate::rules::Pairs;

/// How long a resolved alert is retained and resent.
const RESOLVED_RETENTION: Duration = Duration::from_mins(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum AlertState {
    /// The query returns the series, but the `for` duration has not elapsed.
    Pending,
    /// The `for` duration has elapsed, so the alert is sent to Alertmanager.
    Firing,
    /// The query no longer returns the series. Resolved alerts are also sent.
    Resolved,
}

impl AlertState {
    /// Returns Prometheus' name for the state.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Firing => "firing",
            Self::Resolved => "inactive",
        }
    }
}

/// A series returned by an alerting rule's query, with the rule's templates expanded.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct AlertCandidate {
    /// The labels of the series.
    pub(crate) series: Labels,
    /// The labels of the alert.
    pub(crate) labels: Labels,
    pub(crate) annotations: Pairs,
    pub(crate) value: f64,
}

/// An alert and the timestamps of its state transitions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Alert {
    pub(crate) state: AlertState,
    pub(crate) annotations: Pairs,
    /// Serialized as a string, because JSON cannot represent NaN or infinity.
    #[serde(with = "crate::serde_helpers::float_as_string")]
    pub(crate) value: f64,
    /// The first evaluation that returned the series.
    pub(crate) active_at: Timestamp,
    /// The last evaluation that returned the series. The annotations were expanded at that time.
    #[serde(default, rename = "found_at")]
    pub(crate) last_seen_at: Timestamp,
    /// The creation time of the newest delete request that was in effect when the annotations were expanded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) known_delete: Option<Timestamp>,
    /// The evaluation at which the alert started firing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fired_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) resolved_at: Option<Timestamp>,
    /// The first evaluation that did not return the series. `keep_firing_for` is measured from here.
    #[serde(default, rename = "kept_since", skip_serializing_if = "Option::is_none")]
    pub(crate) keep_firing_since: Option<Timestamp>,
    /// Whether its notification has been put into the [outbox](skald_notifications::Outbox).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_queued: bool,
    /// When the alert was last sent to Alertmanager. This is not persisted, so after a restart, or when another ruler takes
    /// over the rule's group, the alert is resent immediately in case the last notification was lost.
    /// Alertmanager deduplicates it, since the labels and start time are unchanged.
    #[serde(skip)]
    pub(crate) sent_at: Option<Timestamp>,
}

/// Per-rule settings of the state machine.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AlertOptions {
    /// How long an alert stays pending before it fires (the rule's `for`).
    pub(crate) hold_duration: Duration,
    /// How long an alert keeps firing after its series disappears.
    pub(crate) keep_firing_for: Duration,
    /// Maximum number of pending and firing alerts; 0 means unlimited.
    pub(crate) limit: usize,
}

/// The part of an alert that changes on state transitions, but not when only its value changes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AlertSummary {
    labels: Labels,
    state: AlertState,
    active_at: Timestamp,
}

/// The alerts of one rule, keyed by label set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Alerts(#[serde(with = "crate::serde_helpers::label_keyed_map")] BTreeMap<Labels, Alert>);

impl Alerts {
    /// Advances the state machine with the result of the evaluation at `time`.
    ///
    /// # Errors
    /// Fails without changing any alert if two candidates have the same labels. Fails and clears all alerts
    /// if the limit is exceeded.
    pub(crate) fn update(
        &mut self,
        candidates: Vec<AlertCandidate>,
        options: &AlertOptions,
        time: Timestamp,
    ) -> Result<(), Error> {
        let mut by_labels = BTreeMap::new();
        for candidate in candidates {
            if by_labels.insert(candidate.labels.clone(), candidate).is_some() {
                return Err(Error::invalid(
                    "vector contains metrics with the same labelset after applying alert labels",
                ));
            }
        }

        // Update the alerts whose series has disappeared, and drop those that are no longer needed.
        self.0.retain(|labels, alert| by_labels.contains_key(labels) || alert.mark_absent(options, time));
        for (labels, AlertCandidate { annotations, value, .. }) in by_labels {
            if let Some(alert) = self.0.get_mut(&labels)
                && alert.is_active()
            {
                alert.mark_present(annotations, value, time);
            } else {
                self.0.insert(labels, Alert::new(annotations, value, time));
            }
        }
        for alert in self.0.values_mut() {
            alert.fire_if_held(options.hold_duration, time);
        }

        let active = self.active().count();
        if options.limit > 0 && active > options.limit {
            self.0.clear();
            return Err(Error::invalid(format!("exceeded limit of {} with {active} alerts", options.limit)));
        }
        Ok(())
    }

    /// Records the newest delete request that was committed before the evaluation at `time` began.
    pub(crate) fn set_known_delete(&mut self, created_at: Option<Timestamp>, time: Timestamp) {
        for alert in self.0.values_mut().filter(|alert| alert.last_seen_at == time) {
            alert.known_delete = created_at;
        }
    }

    /// Removes text that may quote log lines which a delete request, created at `created_at`, has deleted.
    ///
    /// This affects the alerts that were last seen before the request took effect. Resolved ones are dropped. In
    /// the others, each annotation is replaced by a placeholder, unless it equals its unexpanded template in
    /// `templates` and therefore contains only fixed text. `Timestamp::MAX` stands for an unknown time.
    pub(crate) fn redact(&mut self, templates: &Pairs, created_at: Timestamp) {
        self.0.retain(|_, alert| alert.is_active() || !alert.predates_delete(created_at));

        let placeholder = if created_at == Timestamp::MAX {
            "<hidden while delete requests cannot be read>"
        } else {
            "<redacted after a delete request>"
        };
        let stale = self.0.values_mut().filter(|alert| alert.predates_delete(created_at));
        for (name, annotation) in stale.flat_map(|alert| &mut alert.annotations) {
            if templates.get(name) != Some(annotation) {
                *annotation = placeholder.to_owned();
            }
        }
    }

    /// Moves a pending alert's start back to `since`, because its condition already held before the
    /// rule's first evaluation.
    pub(crate) fn backdate(
        &mut self,
        labels: &Labels,
        since: Timestamp,
        hold_duration: Duration,
        time: Timestamp,
    ) {
        let Some(alert) = self.0.get_mut(labels) else { return };
        if alert.state == AlertState::Pending {
            alert.active_at = alert.active_at.min(since);
            alert.fire_if_held(hold_duration, time);
        }
    }

    /// Returns the bytes that all alerts take from the ruler's memory budget.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.0.iter().map(|(labels, alert)| alert_bytes(labels, &alert.annotations)).sum()
    }

    /// Returns the pending and firing alerts.
    pub(crate) fn active(&self) -> impl Iterator<Item = (&Labels, &Alert)> {
        self.0.iter().filter(|(_, alert)| alert.is_active())
    }

    /// Returns the firing alerts that have no notification yet.
    pub(crate) fn unqueued(&mut self) -> impl Iterator<Item = (&Labels, &mut Alert)> {
        self.0.iter_mut().filter(|(_, alert)| alert.state == AlertState::Firing && !alert.is_queued)
    }

    /// Returns the alerts that are due for notification at `time`, and marks them as sent.
    pub(crate) fn take_due(&mut self, time: Timestamp, resend_delay: Duration) -> Vec<(Labels, Alert)> {
        self.take(time, &|alert| alert.is_due(time, resend_delay))
    }

    /// Returns the alerts that the evaluation at `time` has fired or resolved, and marks them as sent.
    pub(crate) fn take_changed(&mut self, time: Timestamp) -> Vec<(Labels, Alert)> {
        self.take(time, &|alert| alert.resolved_at.or(alert.fired_at) == Some(time))
    }

    fn take(&mut self, time: Timestamp, is_due: &dyn Fn(&Alert) -> bool) -> Vec<(Labels, Alert)> {
        let mut due = vec![];
        for (labels, alert) in &mut self.0 {
            if is_due(alert) {
                alert.sent_at = Some(time);
                due.push((labels.clone(), alert.clone()));
            }
        }
        due
    }

    /// Returns the rule's state: firing if any alert is, otherwise pending if any is, otherwise resolved.
    pub(crate) fn state(&self) -> AlertState {
        [AlertState::Firing, AlertState::Pending]
            .into_iter()
            .find(|state| self.0.values().any(|alert| alert.state == *state))
            .unwrap_or(AlertState::Resolved)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a value that differs after any state transition.
    pub(crate) fn summarize(&self) -> Vec<AlertSummary> {
        self.0
            .iter()
            .map(|(labels, alert)| AlertSummary {
                labels: labels.clone(),
                state: alert.state,
                active_at: alert.active_at,
            })
            .collect()
    }
}

impl Alert {
    fn new(annotations: Pairs, value: f64, time: Timestamp) -> Self {
        Self {
            state: AlertState::Pending,
            annotations,
            value,
            active_at: time,
            last_seen_at: time,
            known_delete: None,
            fired_at: None,
            resolved_at: None,
            keep_firing_since: None,
            is_queued: false,
            sent_at: None,
        }
    }

    fn fire_if_held(&mut self, hold_duration: Duration, time: Timestamp) {
        if self.state == AlertState::Pending && time >= self.active_at.plus(hold_duration) {
            self.state = AlertState::Firing;
            self.fired_at = Some(time);
        }
    }

    fn is_active(&self) -> bool {
        self.state != AlertState::Resolved
    }

    fn predates_delete(&self, created_at: Timestamp) -> bool {
        predates_delete(self.last_seen_at, self.known_delete, created_at)
    }

    /// Records that the query returned the series at `time`.
    fn mark_present(&mut self, annotations: Pairs, value: f64, time: Timestamp) {
        self.annotations = annotations;
        self.value = value;
        self.keep_firing_since = None;
        self.last_seen_at = time;
    }

    /// Records that the series was absent at `time`. Returns `false` if the alert can be dropped.
    fn mark_absent(&mut self, options: &AlertOptions, time: Timestamp) -> bool {
        match self.state {
            AlertState::Pending => false,
            AlertState::Firing => {
                let since = *self.keep_firing_since.get_or_insert(time);
                if time >= since.plus(options.keep_firing_for) {
                    self.state = AlertState::Resolved;
                    self.resolved_at = Some(time);
                }
                true
            }
            AlertState::Resolved => {
                self.resolved_at.is_some_and(|resolved_at| time.since(resolved_at) <= RESOLVED_RETENTION)
            }
        }
    }

    fn is_due(&self, time: Timestamp, resend_delay: Duration) -> bool {
        if self.state == AlertState::Pending {
            return false;
        }
        let Some(sent_at) = self.sent_at else { return true };

        let is_newly_resolved = self.resolved_at.is_some_and(|resolved_at| resolved_at > sent_at);
        is_newly_resolved || time.since(sent_at) > resend_delay
    }
}

#[cfg(test)]
mod tests;
