//! Finds the receivers that do not get their messages, and the rules that fail or do not load.
//! It reads only memory, so it works without the object store.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use skald_model::time::TimestampExt as _;
use skald_model::{TenantId, Timestamp};
use skald_notifications::{Notification, Status};
use skald_rpc::health::{Condition, Fault};

use super::Ruler;

/// A refused message is not sent again, so a repair shows only with the next one. Without that, it counts for this long.
const REFUSAL_COUNTS_FOR: Duration = Duration::from_mins(15);

/// Why the last sync of each tenant has left rules out. The key `None` is for the listing of the tenants.
#[derive(Default)]
pub(super) struct LoadErrors(Mutex<BTreeMap<Option<TenantId>, Condition>>);

impl LoadErrors {
    /// Replaces the errors of `tenant`.
    pub(super) fn set(&self, tenant: Option<&TenantId>, errors: &[String], now: Timestamp) {
        let mut conditions = self.0.lock();
        let previous = conditions.remove(&tenant.cloned());
        let detail = match errors {
            [] => return,
            [only] => only.clone(),
            [first, ..] => format!("{} errors, of which the first is: {first}", errors.len()),
        };

        let condition = Condition {
            tenant: tenant.map(ToString::to_string),
            since: previous.map_or(Some(now), |previous| previous.since),
            ..Condition::new(Fault::RulesNotLoaded, detail)
        };
        conditions.insert(tenant.cloned(), condition);
    }

    pub(super) fn tenants(&self) -> Vec<TenantId> {
        self.0.lock().keys().flatten().cloned().collect()
    }
}

impl Ruler {
    /// Returns a condition for each channel, Alertmanager and remote write endpoint whose last request has failed, for each
    /// group with a failing rule, and for each tenant with rules that do not load.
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
        conditions.extend(self.context.writer.conditions());
        conditions.extend(self.load_errors.0.lock().values().cloned());
        conditions.extend(self.rules.kubernetes.iter().flat_map(|kubernetes| kubernetes.conditions(now)));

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
