//! Finds the receivers that do not get their messages, and the rules that fail. It reads only memory, so it works without the object store.

use std::collections::BTreeMap;
use std::time::Duration;

use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_rpc::health::{Condition, Fault};

use super::Ruler;
use crate::outbox::{Notification, Status};

/// A refused message is not sent again, so a repair shows only with the next one. Without that, it counts for this long.
const REFUSAL_COUNTS_FOR: Duration = Duration::from_mins(15);

impl Ruler {
    /// Returns a condition for each channel and each Alertmanager whose last message has failed, and for each group with a failing rule.
    pub fn conditions(&self) -> Vec<Condition> {
        let now = self.context.clock.now();
        let mut latest = BTreeMap::new();
        for group in self.groups_with_notifications(None) {
            for notification in group.state.lock().outbox.iter() {
                let Some(attempted_at) = last_attempt(notification, now) else { continue };
                let Notification { channel, status, error, fired_at, .. } = notification;

                let tenant = group.id.tenant.as_str();
                let condition = (*status != Status::Sent).then(|| {
                    let detail = format!("channel {channel}: {error}");
                    Condition::for_tenant(Fault::ReceiverFailing, tenant, detail, *fired_at)
                });
                let known =
                    latest.entry((tenant.to_owned(), channel.clone())).or_insert((Timestamp::MIN, None));
                if attempted_at > known.0 {
                    *known = (attempted_at, condition);
                }
            }
        }

        let mut conditions = self.context.notifier.conditions();
        conditions.extend(latest.into_values().filter_map(|(_, condition)| condition));

        for group in self.own_groups(None, |state| state.rules.iter().any(|rule| !rule.error.is_empty())) {
            // The error may quote the rule, which not every account of the tenant may read.
            let condition = Condition::new(Fault::RuleFailing, format!("group {}", group.id.name));
            conditions.push(Condition { tenant: Some(group.id.tenant.to_string()), ..condition });
        }
        conditions
    }
}

/// Returns when `notification` last told anything about its channel. One that is being retried does so now.
fn last_attempt(notification: &Notification, now: Timestamp) -> Option<Timestamp> {
    match notification.finished_at {
        Some(finished_at) => (now.since(finished_at) < REFUSAL_COUNTS_FOR).then_some(finished_at),
        None => (!notification.error.is_empty()).then_some(now),
    }
}
