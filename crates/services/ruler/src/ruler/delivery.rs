//! Lets the dispatcher of notifications work on the outboxes of the groups that this ruler evaluates.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skald_model::time::TimestampExt as _;
use skald_model::{Error, Result, TenantId};
use skald_notifications::{Batch, Host, Notification, Outcome};

use super::Ruler;
use super::refresh::refresh;
use crate::group::{Group, GroupId};
use crate::notifier::AlertUpdate;
use crate::serde_helpers::pairs_to_labels;

/// Longer than the default `group_interval` of Alertmanager.
const ALERT_DURATION: Duration = Duration::from_mins(10);
const DELETES_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps the trait, and with it the groups, out of the public interface of [`Ruler`].
pub(super) struct Outboxes<'r>(pub(super) &'r Ruler);

impl Host for Outboxes<'_> {
    type Holder = Group;

    fn holders(&self, only: Option<&TenantId>) -> Vec<Arc<Group>> {
        self.0.groups_with_notifications(only)
    }

    async fn refresh(&self, tenant: &TenantId, batches: Vec<Batch<Group>>) -> Result<Vec<Notification>> {
        let mut latest_delete = None;
        if let Some(deletes) = &self.0.context.deletes {
            let Ok(Ok(latest)) =
                tokio::time::timeout(DELETES_TIMEOUT, deletes.latest_created_at(tenant)).await
            else {
                return Err(Error::unavailable("waiting for the object store, to check for delete requests"));
            };
            latest_delete = latest;
        }

        let mut all = Vec::new();
        for Batch { holder, notifications } in batches {
            let refreshed = refresh(self.0, &holder, notifications, latest_delete).await;
            all.extend(refreshed.map_err(|error| {
                Error::unavailable(format!("waiting to read its lines: {}", error.message))
            })?);
        }
        Ok(all)
    }

    /// Sends each as an alert that soon resolves by itself.
    async fn send_alerts(&self, tenant: &TenantId, notifications: Vec<Notification>) -> anyhow::Result<()> {
        let context = &self.0.context;
        let to_alert = |notification: Notification| AlertUpdate {
            labels: pairs_to_labels(&notification.labels),
            annotations: notification.annotations,
            starts_at: notification.fired_at,
            ends_at: context.clock.now().plus(ALERT_DURATION),
            is_resolved: false,
            query: Arc::default(),
            trigger_range: None,
            link: Some(context.channels.link(tenant, &notification.view)),
        };
        context.notifier.deliver(tenant, notifications.into_iter().map(to_alert).collect()).await
    }

    /// The groups may have been edited during the request.
    fn record(&self, tenant: &TenantId, ids: &BTreeSet<String>, outcome: &Outcome<'_>) {
        let now = self.0.context.clock.now();
        let mut has_changed = false;
        for loaded in self.0.tenant_groups(tenant).values() {
            let mut state = loaded.group.state.lock();
            if matches!(outcome, Outcome::Refused(_)) {
                state.forget_kinds(ids);
            }
            has_changed |= state.outbox.record(ids, outcome, now);
        }
        if has_changed {
            self.0.context.state_store.mark_changed(tenant);
        }
    }
}

impl Ruler {
    /// Reports the notifications that were still waiting when their `group` was deleted or renamed.
    pub(super) fn report_discarded(&self, group: &Group) {
        let GroupId { tenant, name, .. } = &group.id;
        let mut notifications = 0;
        for waiting in group.state.lock().outbox.pending() {
            self.context.channels.count_dropped(tenant, &waiting.channel, waiting.count());
            notifications += waiting.count();
        }

        if notifications > 0 {
            tracing::warn!(%tenant, group = name, notifications, "discarding the notifications of a deleted or renamed group");
        }
    }
}
