//! Hands a group's alerts to the notifier.

use std::sync::Arc;
use std::time::Duration;

use skald_model::time::TimestampExt as _;
use skald_model::{Labels, TimeRange, Timestamp};
use skald_runtime::pool::MAX_INLINE_BYTES;

use super::GroupRunner;
use crate::alerts::Alert;
use crate::compiled::CompiledRule;
use crate::notifier::Notification;

/// As with Prometheus, Alertmanager resolves a firing alert that is not sent again for this many resend periods.
const VALID_PERIODS: u32 = 4;

/// The cost of relabeling one notification, as the number of bytes that take as long to process.
const RELABELING_COST_BYTES: usize = 4096;

impl GroupRunner {
    /// Returns how often a firing alert is sent.
    pub(super) fn resend_period(&self) -> Duration {
        self.group.interval.max(self.context.resend_delay)
    }

    /// Queues `alerts` for delivery. The firing ones are valid for [`VALID_PERIODS`] from `sent_at`.
    pub(super) async fn notify(&self, rule: &CompiledRule, alerts: Vec<(Labels, Alert)>, sent_at: Timestamp) {
        let valid_until = sent_at.plus(VALID_PERIODS * self.resend_period());
        let query = Arc::<str>::from(rule.display_query.as_str());
        let notifications: Vec<_> = alerts
            .into_iter()
            .map(|(labels, alert)| Notification {
                labels,
                starts_at: starts_at(&alert),
                ends_at: alert.resolved_at.unwrap_or(valid_until),
                is_resolved: alert.resolved_at.is_some(),
                query: query.clone(),
                trigger_range: self.trigger_range(rule, &alert),
                annotations: alert.annotations,
            })
            .collect();

        // Each notification is relabeled, and gets a link that contains the query.
        let is_short = notifications.len() * (RELABELING_COST_BYTES + query.len()) <= MAX_INLINE_BYTES;
        let notifier = self.context.notifier.clone();
        let tenant = self.tenant().clone();
        let sending = self.evaluator.pool.run_inline_if(is_short, self.tenant(), move |_| {
            notifier.send(&tenant, notifications);
            Ok(())
        });
        if let Err(error) = sending.await {
            tracing::warn!(tenant = %self.tenant(), %error, "failed to enqueue alerts");
        }
    }

    /// Returns the time range of the lines that the rule read from the alert's first evaluation until it fired.
    fn trigger_range(&self, rule: &CompiledRule, alert: &Alert) -> Option<TimeRange> {
        let source = rule.line_source.as_ref()?;
        let first = source.range(self.query_time(alert.active_at));
        let last = source.range(self.query_time(starts_at(alert)));
        Some(first.hull(&last))
    }
}

fn starts_at(alert: &Alert) -> Timestamp {
    alert.fired_at.unwrap_or(alert.active_at)
}
