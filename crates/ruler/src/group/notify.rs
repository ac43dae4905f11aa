//! Hands a group's alerts to the notifier.

use std::sync::Arc;

use skald_model::{Labels, Timestamp};
use skald_runtime::pool::{Cancellation, MAX_INLINE_BYTES};

use super::{Group, GroupContext};
use crate::alerts::Alert;
use crate::compiled::CompiledRule;
use crate::evaluator::Evaluator;
use crate::notifier::Notification;

impl Group {
    /// Returns how often a firing alert is sent, in nanoseconds.
    pub(super) fn resend_period(&self, context: &GroupContext) -> i64 {
        self.interval.max(context.resend_delay)
    }

    /// Queues `alerts` for delivery. As with Prometheus, Alertmanager resolves a firing one four resend periods
    /// after `sent_at`, unless it is sent again.
    pub(super) async fn notify(
        &self,
        rule: &CompiledRule,
        alerts: Vec<(Labels, Alert)>,
        sent_at: Timestamp,
        evaluator: &Evaluator,
        context: &GroupContext,
    ) {
        let ends_at = sent_at + 4 * self.resend_period(context);
        let query = Arc::<str>::from(rule.display_query.as_str());
        let notifications = alerts.into_iter().map(|(labels, alert)| Notification {
            labels,
            annotations: alert.annotations,
            starts_at: alert.fired_at.unwrap_or(alert.active_at),
            ends_at: alert.resolved_at.unwrap_or(ends_at),
            is_resolved: alert.resolved_at.is_some(),
            query: query.clone(),
            trigger_range: rule.line_source.as_ref().map(|source| {
                let range = |evaluated_at: Timestamp| source.range(evaluated_at - self.query_offset);
                range(alert.active_at).hull(&range(alert.fired_at.unwrap_or(alert.active_at)))
            }),
        });
        let notifications: Vec<_> = notifications.collect();

        // Each notification is relabeled, and gets a link that contains the query.
        let is_short = notifications.len() * (4096 + query.len()) <= MAX_INLINE_BYTES;
        let notifier = context.notifier.clone();
        let tenant = self.id.tenant.clone();
        let send = move |_: &Cancellation| {
            notifier.send(&tenant, notifications);
            Ok(())
        };
        if let Err(error) = evaluator.pool.run_inline_if(is_short, &self.id.tenant, send).await {
            tracing::warn!(tenant = %self.id.tenant, %error, "failed to enqueue alerts");
        }
    }
}
