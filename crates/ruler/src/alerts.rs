//! The life of alerts: pending, firing, resolved. Pure: the time is an argument.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde::{Deserialize, Serialize};
use skald_model::time::SECOND;
use skald_model::{Labels, Timestamp};

use crate::rules::Pairs;

/// Resolved alerts are kept, and sent, for this long.
const RESOLVED_KEPT: i64 = 15 * 60 * SECOND;

/// The state of an alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum AlertState {
    /// There is a result, but not for long enough.
    Pending,
    /// The alert is sent.
    Firing,
    /// There is no result any more. This is sent, too.
    Resolved,
}

impl AlertState {
    /// Returns the name that Prometheus has for the state.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Firing => "firing",
            Self::Resolved => "inactive",
        }
    }
}

/// A series for which an alerting rule found a result.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct AlertFinding {
    /// The labels of the series.
    pub(crate) series: Labels,
    /// The labels of the alert.
    pub(crate) labels: Labels,
    pub(crate) annotations: Pairs,
    pub(crate) value: f64,
}

/// An alert and its times.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Alert {
    pub(crate) state: AlertState,
    pub(crate) annotations: Pairs,
    /// As text, because JSON has no infinite numbers.
    #[serde(with = "crate::documents::number")]
    pub(crate) value: f64,
    /// The first evaluation with a result.
    pub(crate) active_at: Timestamp,
    /// The last evaluation with a result, from which the annotations stem.
    #[serde(default)]
    pub(crate) found_at: Timestamp,
    /// The evaluation at which the alert began to fire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fired_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) resolved_at: Option<Timestamp>,
    /// The first evaluation without a result, while `keep_firing_for` keeps the alert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) kept_since: Option<Timestamp>,
    /// The last time at which the alert was sent. It is not stored: whoever goes on sends at once, since the last post may not
    /// have arrived. Receivers know by the start that it is the same alert.
    #[serde(skip)]
    pub(crate) sent_at: Option<Timestamp>,
}

/// The bounds by which a rule's alerts change, in nanoseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AlertBounds {
    /// The time with a result after which an alert fires.
    pub(crate) hold: i64,
    /// The time without a result for which it goes on.
    pub(crate) keep_firing_for: i64,
    /// Most alerts that are pending or fire; 0 is no limit.
    pub(crate) limit: usize,
}

/// The alerts of a rule, by their labels.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Alerts(#[serde(with = "crate::documents::by_labels")] BTreeMap<Labels, Alert>);

impl Alerts {
    /// Takes in what an evaluation at `time` found.
    ///
    /// # Errors
    /// Fails if two findings have the same labels; then nothing has changed. Fails if there are too many alerts; then there are
    /// none any more.
    pub(crate) fn take_in(
        &mut self,
        findings: Vec<AlertFinding>,
        bounds: &AlertBounds,
        time: Timestamp,
    ) -> Result<(), String> {
        let mut found = BTreeMap::new();
        for finding in findings {
            if found.insert(finding.labels.clone(), finding).is_some() {
                return Err(
                    "vector contains metrics with the same labelset after applying alert labels".into()
                );
            }
        }
        self.0.retain(|labels, alert| found.contains_key(labels) || alert.miss(bounds, time));
        for (labels, AlertFinding { annotations, value, .. }) in found {
            match self.0.entry(labels) {
                Entry::Occupied(mut entry) if entry.get().is_active() => {
                    let alert = entry.get_mut();
                    (alert.annotations, alert.value, alert.kept_since) = (annotations, value, None);
                    alert.found_at = time;
                }
                Entry::Occupied(mut entry) => drop(entry.insert(Alert::new(annotations, value, time))),
                Entry::Vacant(entry) => drop(entry.insert(Alert::new(annotations, value, time))),
            }
        }
        for alert in self.0.values_mut() {
            if alert.state == AlertState::Pending && time - alert.active_at >= bounds.hold {
                (alert.state, alert.fired_at) = (AlertState::Firing, Some(time));
            }
        }
        let active = self.active().count();
        if bounds.limit > 0 && active > bounds.limit {
            self.0.clear();
            return Err(format!("exceeded limit of {} with {active} alerts", bounds.limit));
        }
        Ok(())
    }

    /// Removes what alerts found until `deleted_at` may quote of deleted lines: resolved alerts, and the annotations that differ
    /// from their `templates`.
    pub(crate) fn redact(&mut self, templates: &Pairs, deleted_at: Timestamp) {
        self.0.retain(|_, alert| alert.is_active() || alert.found_at > deleted_at);
        let stale = self.0.values_mut().filter(|alert| alert.found_at <= deleted_at);
        for (name, text) in stale.flat_map(|alert| &mut alert.annotations) {
            if templates.get(name) != Some(text) {
                *text = "<redacted after a delete request>".to_owned();
            }
        }
    }

    /// Lets a pending alert begin earlier, because there was a result for its series before anybody looked.
    pub(crate) fn backdate(&mut self, labels: &Labels, active_at: Timestamp, hold: i64, time: Timestamp) {
        let Some(alert) = self.0.get_mut(labels) else { return };
        if alert.state == AlertState::Pending {
            alert.active_at = alert.active_at.min(active_at);
            if time - alert.active_at >= hold {
                (alert.state, alert.fired_at) = (AlertState::Firing, Some(time));
            }
        }
    }

    /// Returns the alerts that are pending or fire.
    pub(crate) fn active(&self) -> impl Iterator<Item = (&Labels, &Alert)> {
        self.0.iter().filter(|(_, alert)| alert.is_active())
    }

    /// Returns the alerts that have to be sent at `time`, and remembers that they are.
    pub(crate) fn take_due(&mut self, time: Timestamp, resend_delay: i64) -> Vec<(Labels, Alert)> {
        let mut due = vec![];
        for (labels, alert) in &mut self.0 {
            if alert.is_due(time, resend_delay) {
                alert.sent_at = Some(time);
                due.push((labels.clone(), alert.clone()));
            }
        }
        due
    }

    /// Returns the state of the rule: that of its furthest alert.
    pub(crate) fn state(&self) -> AlertState {
        let states = || self.0.values().map(|alert| alert.state);
        [AlertState::Firing, AlertState::Pending]
            .into_iter()
            .find(|wanted| states().any(|state| state == *wanted))
            .unwrap_or(AlertState::Resolved)
    }

    /// Returns a text that changes when an alert begins, fires or ends, but not when only its value does.
    pub(crate) fn stages(&self) -> impl Iterator<Item = (&Labels, AlertState, Timestamp)> {
        self.0.iter().map(|(labels, alert)| (labels, alert.state, alert.active_at))
    }
}

impl Alert {
    fn new(annotations: Pairs, value: f64, time: Timestamp) -> Self {
        Self {
            state: AlertState::Pending,
            annotations,
            value,
            active_at: time,
            found_at: time,
            fired_at: None,
            resolved_at: None,
            kept_since: None,
            sent_at: None,
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.state != AlertState::Resolved
    }

    /// Notes that an evaluation found no result. Returns false if the alert can be forgotten.
    fn miss(&mut self, bounds: &AlertBounds, time: Timestamp) -> bool {
        match (self.state, self.resolved_at) {
            (AlertState::Pending, _) => false,
            (AlertState::Firing, _) => {
                let since = *self.kept_since.get_or_insert(time);
                if time - since >= bounds.keep_firing_for {
                    (self.state, self.resolved_at) = (AlertState::Resolved, Some(time));
                }
                true
            }
            (AlertState::Resolved, resolved_at) => {
                resolved_at.is_some_and(|resolved_at| time - resolved_at <= RESOLVED_KEPT)
            }
        }
    }

    fn is_due(&self, time: Timestamp, resend_delay: i64) -> bool {
        match (self.state, self.sent_at) {
            (AlertState::Pending, _) => false,
            (_, None) => true,
            (_, Some(sent_at)) => {
                self.resolved_at.is_some_and(|resolved_at| resolved_at > sent_at)
                    || time - sent_at > resend_delay
            }
        }
    }
}

#[cfg(test)]
mod tests;
