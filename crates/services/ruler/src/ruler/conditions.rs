//! Finds the receivers that do not get their messages, the rules that fail or do not load, and a monitor of runs that is behind.
//! It reads only memory, so it works without the object store.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use skald_config::units::format_duration;
use skald_model::time::TimestampExt as _;
use skald_model::{TenantId, Timestamp};
use skald_monitor::Failure;
use skald_notifications::{Notification, Status};
use skald_rpc::health::{Condition, Fault};

use super::Ruler;

/// A refused message is not sent again, so a repair shows only with the next one. Without that, it counts for this long.
const REFUSAL_COUNTS_FOR: Duration = Duration::from_mins(15);
/// The monitor of runs may be behind, and may fail, for this long. Both happen briefly whenever a member restarts.
const MAX_MONITOR_LAG: Duration = Duration::from_mins(2);
const MAX_MONITOR_FAILURE: Duration = Duration::from_mins(1);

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
    /// group with a failing rule, for each tenant with rules that do not load, and for a monitor of runs that is behind or failing.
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
        if let Some(health) = self.monitor.get() {
            conditions.extend(monitor_conditions(health.lag(), health.failure(), now));
        }

        for group in self.own_groups(None, |state| state.rules.iter().any(|rule| !rule.error.is_empty())) {
            // The error may quote the rule, which not every account of the tenant may read.
            let condition = Condition::new(Fault::RuleFailing, format!("group {}", group.id.name));
            conditions.push(Condition { tenant: Some(group.id.tenant.to_string()), ..condition });
        }
        conditions
    }
}

/// Only one tenant sees its failure, so the lag, which may be that of any, has a condition of its own.
fn monitor_conditions(lag: Duration, failure: Option<Failure>, now: Timestamp) -> Vec<Condition> {
    let mut conditions = Vec::new();
    if let Some(Failure { tenant, action, error, since }) = failure
        && since > MAX_MONITOR_FAILURE
    {
        conditions.push(Condition {
            tenant: tenant.map(|tenant| tenant.to_string()),
            since: Some(now.minus(since)),
            ..Condition::new(Fault::MonitorLagging, format!("it fails to {action}: {}", error.message))
        });
    }

    if lag > MAX_MONITOR_LAG {
        let detail = format!("its lag is {}", format_duration(Duration::from_secs(lag.as_secs())));
        conditions.push(Condition::new(Fault::MonitorLagging, detail));
    }
    conditions
}

/// Returns when `notification` last told anything about its channel. One that is being retried does so now.
fn last_attempt(notification: &Notification, now: Timestamp) -> Option<Timestamp> {
    match notification.finished_at {
        Some(finished_at) => (now.since(finished_at) < REFUSAL_COUNTS_FOR).then_some(finished_at),
        None => (!notification.error.is_empty()).then_some(now),
    }
}

#[cfg(test)]
mod tests {
    use skald_model::Error;
    use skald_model::time::SECOND;

    use super::*;

    #[test]
    fn reports_a_monitor_only_when_it_stays_behind_or_keeps_failing() {
        let conditions = |lag, failing| {
            let failure = Failure {
                tenant: Some(TenantId::new("a").unwrap()),
                action: "find runs",
                error: Error::unavailable("no querier"),
                since: Duration::from_secs(failing),
            };
            monitor_conditions(Duration::from_secs(lag), Some(failure), 100 * SECOND)
        };

        assert_eq!(conditions(120, 60), []);
        assert_eq!(conditions(180, 60), [Condition::new(Fault::MonitorLagging, "its lag is 3m")]);
        let detail = "it fails to find runs: no querier";
        assert_eq!(
            conditions(0, 61),
            [Condition::for_tenant(Fault::MonitorLagging, "a", detail, 39 * SECOND)]
        );
    }
}
