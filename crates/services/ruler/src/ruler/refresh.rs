//! Brings the text of notifications up to date, just before they are sent.

use std::collections::{BTreeMap, BTreeSet};

use skald_model::time::TimestampExt as _;
use skald_model::{Result, TimeRange, Timestamp};
use skald_notifications::{
    Notification, Renderer, VIEW_ANNOTATION, is_retryable, predates_delete, without_own,
};

use super::Ruler;
use crate::alerts::AlertCandidate;
use crate::evaluator::RuleOutput;
use crate::group::{Group, notification_id};
use crate::serde_helpers::labels_to_pairs;

/// The evaluations that are repeated for one message. The notifications of further ones lose their text.
const MAX_EVALUATIONS: usize = 20;

/// Returns `notifications` of `group` as they may be sent now. `latest_delete` is when the tenant's newest delete request was created.
pub(super) async fn refresh(
    ruler: &Ruler,
    group: &Group,
    notifications: Vec<Notification>,
    latest_delete: Option<Timestamp>,
) -> Result<Vec<Notification>> {
    let (mut references, mut ready): (Vec<_>, Vec<_>) =
        notifications.into_iter().partition(|notification| notification.reference.is_some());
    if let Some(created_at) = latest_delete {
        expand_again(ruler, group, &mut ready, created_at).await;
    }

    let now = ruler.context.clock.now();
    references.sort_by_key(|notification| notification.reference.map(|reference| reference.last));
    // Its rule may only have been renamed, so any subscription that finds its lines can render it.
    let is_orphan =
        |notification: &Notification| group.rules.iter().all(|rule| rule.rule.alert != notification.rule);
    for rule in group.rules.iter().filter(|rule| !rule.is_suspended) {
        let Some(subscription) = &rule.subscription else { continue };
        let analyzer = ruler.context.feed()?.analyzer(&group.id.tenant, group.definition.policy.clone())?;
        let mut renderer = Renderer::new(analyzer, subscription);

        let is_own =
            |notification: &mut Notification| notification.rule == rule.rule.alert || is_orphan(notification);
        let own: Vec<_> = references.extract_if(.., is_own).collect();
        for notification in own {
            let Some(reference) = notification.reference else { continue };
            let mut notification = Notification {
                expanded_at: now,
                known_delete: latest_delete,
                view: String::new(),
                ..notification
            };
            match renderer.render(&mut notification, &reference).await {
                Ok(true) => {}
                Ok(false) => {
                    references.push(notification);
                    continue;
                }
                Err(error) if is_retryable(&error) => return Err(error),
                Err(error) => notification.annotate(
                    "summary",
                    format!("There are matches, but they cannot be read: {}", error.message),
                ),
            }
            notification.sanitize();
            group.state.lock().outbox.set_summary(&notification);
            ready.push(notification);
        }
    }

    let withdrawn = BTreeSet::from_iter(references.iter().flat_map(|gone| withdraw(group, gone, now)));
    ready.retain(|notification| !withdrawn.contains(&notification.id));

    let evaluator = ruler.evaluator(group);
    for notification in &mut ready {
        if let Some(range) = source_times(group, notification) {
            ruler.context.warn_of_losses(&evaluator, range, &mut notification.annotations);
        }
        notification.sanitize();
    }
    Ok(ready)
}

/// Returns the times of the lines that `notification` draws on, if any.
fn source_times(group: &Group, notification: &Notification) -> Option<TimeRange> {
    if let Some(reference) = notification.reference {
        return Some(notification.sources.unwrap_or(reference.times()));
    }

    let rule = group.rules.iter().find(|rule| rule.rule.alert == notification.rule)?;
    let active_at = notification.fired_at.minus(rule.hold_duration());
    group.times_read(rule, active_at, notification.expanded_at.max(notification.fired_at))
}

/// Takes back a notification whose entry is `gone`, and returns the IDs of all that this removes from the outbox.
fn withdraw(group: &Group, gone: &Notification, now: Timestamp) -> Vec<String> {
    let mut state = group.state.lock();
    let withdrawn = state.outbox.withdraw(gone);
    for (rule, state) in group.rules.iter().zip(&mut state.rules) {
        if rule.rule.alert == gone.rule
            && let Some(ledger) = &mut state.ledger
        {
            for reference in withdrawn.iter().filter_map(|notification| notification.reference) {
                ledger.withdraw(&reference, now);
            }
        }
    }
    withdrawn.into_iter().map(|notification| notification.id).collect()
}

/// Repeats the evaluations of the alerts that may quote what the request of `created_at` has deleted. An alert that no longer results,
/// or whose query fails, is sent without its text.
async fn expand_again(
    ruler: &Ruler,
    group: &Group,
    notifications: &mut [Notification],
    created_at: Timestamp,
) {
    let evaluator = ruler.evaluator(group);
    let mut evaluations = BTreeMap::<_, Vec<_>>::new();
    for notification in
        notifications.iter_mut().filter(|old| predates_delete(old.expanded_at, old.known_delete, created_at))
    {
        let view = notification.view.clone();
        notification.redact(created_at);
        evaluations
            .entry((notification.expanded_at, notification.rule.clone()))
            .or_default()
            .push((notification, view));
    }

    for ((time, name), mut redacted) in evaluations.into_iter().take(MAX_EVALUATIONS) {
        for rule in group.rules.iter().filter(|rule| rule.rule.alert == name) {
            let output = evaluator
                .evaluate(rule, time.minus(group.query_offset), group.memory.state.reservation())
                .await;
            let Ok(RuleOutput::Alerts(alerts)) = output else { continue };
            let fired_at = redacted[0].0.fired_at;

            for AlertCandidate { labels, annotations, .. } in alerts {
                let id = notification_id(group, rule, &labels, fired_at);
                if let Some((notification, view)) =
                    redacted.iter_mut().find(|(notification, _)| notification.id == id)
                {
                    // Unless the rule names a page, the link has only the labels.
                    notification.view = annotations.get(VIEW_ANNOTATION).unwrap_or(view).clone();
                    notification.labels = labels_to_pairs(&labels);
                    notification.annotations = without_own(annotations);
                }
            }
        }
    }
}
