//! Reports whether an object's rules were accepted, through status conditions and events that
//! `kubectl describe` shows.

use kube::api::{DynamicObject, ObjectMeta, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use skald_kubernetes::{Metadata, Selection, with_timeout};
use xxhash_rust::xxh3::xxh3_64;

use super::{KubernetesRuleWatcher, ObjectKind, RuleObject};
use crate::notifier::format_time;

const CONDITION_TYPE: &str = "RulesAccepted";

impl KubernetesRuleWatcher {
    /// Sets the `RulesAccepted` condition in the object's status, unless it is already up to date.
    pub(super) async fn set_condition(&self, kind: &ObjectKind, object: &RuleObject, error: Option<&str>) {
        let existing = object.status["conditions"].as_array().map_or_default(Vec::as_slice);
        let now = format_time(self.clock.now());
        let Some(conditions) = updated_conditions(existing, error, &now) else { return };

        let Metadata { namespace, name, .. } = &object.metadata;
        let selection = Selection::new(kind.api_version, kind.plural).in_namespace(namespace);
        let api = selection.dynamic_api(self.client.clone());
        let patch = Patch::Merge(json!({ "status": { "conditions": conditions } }));
        let result = with_timeout(api.patch_status(name, &PatchParams::default(), &patch)).await;

        // The object may have been deleted.
        if let Err(error) = result
            && error.status != Some(404)
        {
            tracing::warn!(namespace, name, %error, "failed to update status of rule object");
        }
    }

    /// Creates a warning event for an object with invalid rules.
    pub(super) async fn write_event(&self, kind: &ObjectKind, object: &Metadata, error: &str) {
        let Metadata { namespace, name, uid, resource_version, .. } = object;
        let now = format_time(self.clock.now());
        // A deterministic name deduplicates the event across rulers.
        let event_name = format!("{name}.{:016x}", xxh3_64(format!("{resource_version}{error}").as_bytes()));

        let data = json!({
            "involvedObject": {
                "apiVersion": kind.api_version, "kind": kind.name, "namespace": namespace, "name": name, "uid": uid,
                "resourceVersion": resource_version,
            },
            "reason": "RulesRefused",
            "message": error,
            "type": "Warning",
            "source": { "component": "skald-ruler" },
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        });
        let metadata = ObjectMeta { name: Some(event_name), ..ObjectMeta::default() };
        let event = DynamicObject { types: None, metadata, data };

        let api = Selection::new("v1", "events").in_namespace(namespace).dynamic_api(self.client.clone());
        let result = with_timeout(api.create(&PostParams::default(), &event)).await;
        // A conflict means that the event already exists.
        if let Err(error) = result
            && error.status != Some(409)
        {
            tracing::warn!(namespace, name, %error, "failed to create event for invalid rules");
        }
    }
}

/// Returns `existing` with the `RulesAccepted` condition updated; `None` if it is unchanged.
fn updated_conditions(existing: &[Value], error: Option<&str>, now: &str) -> Option<Vec<Value>> {
    let (status, reason, message) = match error {
        None => ("True", "RulesRead", "the rules are evaluated"),
        Some(error) => ("False", "RulesRefused", error),
    };

    let (ours, mut others): (Vec<_>, Vec<_>) =
        existing.iter().cloned().partition(|condition| condition["type"] == CONDITION_TYPE);
    let same_status = ours.iter().find(|condition| condition["status"] == status);
    if same_status.is_some_and(|condition| condition["message"] == message) {
        return None;
    }

    let since = same_status.map_or_else(|| json!(now), |condition| condition["lastTransitionTime"].clone());
    others.push(json!({
        "type": CONDITION_TYPE, "status": status, "reason": reason, "message": message, "lastTransitionTime": since,
    }));
    Some(others)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updates_condition_only_on_change() {
        let other = json!({ "type": "Other", "status": "True" });
        let accepted = updated_conditions(std::slice::from_ref(&other), None, "1").unwrap();
        assert_eq!((&accepted[0], &accepted[1]["lastTransitionTime"]), (&other, &json!("1")));
        assert_eq!(updated_conditions(&accepted, None, "2"), None);
        let rejected = updated_conditions(&accepted, Some("a"), "2").unwrap();
        let rejected_again = updated_conditions(&rejected, Some("b"), "3").unwrap();
        assert_eq!((rejected_again.len(), &rejected_again[1]["message"]), (2, &json!("b")));
        assert_eq!(rejected_again[1]["lastTransitionTime"], "2");
    }
}
