//! Checks pods against the `restricted` Pod Security Standard:
//! <https://kubernetes.io/docs/concepts/security/pod-security-standards/>.
//!
//! The check is stricter where the chart has no use for what the standard allows: it rejects all sysctls, added
//! capabilities, and SELinux, AppArmor and Windows options.

use serde_json::Value;

use super::references::{elements, title};

const VOLUME_TYPES: [&str; 8] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

/// Fields that must be absent or false, at any depth of a pod spec.
const FORBIDDEN_FIELDS: [&str; 12] = [
    "hostNetwork",
    "hostPID",
    "hostIPC",
    "hostPort",
    // The target of a probe or a lifecycle hook.
    "host",
    "privileged",
    // Capabilities.
    "add",
    "procMount",
    "sysctls",
    "seLinuxOptions",
    "appArmorProfile",
    "windowsOptions",
];

/// Returns the violations of the pod that `object` defines, if any. The collector is exempt, because it reads the
/// files of its node.
pub(super) fn check(object: &Value) -> Vec<String> {
    let pod = object.pointer("/spec/template/spec").unwrap_or(&object["spec"]);
    let is_collector = object["metadata"]["labels"]["app.kubernetes.io/component"] == "collector";
    if pod["containers"].is_null() || is_collector {
        return Vec::new();
    }

    let mut violations = Vec::new();
    for field in FORBIDDEN_FIELDS {
        if sets_field(pod, field) {
            violations.push(format!("sets {field}"));
        }
    }
    for volume in elements(&pod["volumes"]) {
        if VOLUME_TYPES.iter().all(|kind| volume[kind].is_null()) {
            violations.push(format!("volume {} has a forbidden type", volume["name"]));
        }
    }
    for container in elements(&pod["initContainers"]).chain(elements(&pod["containers"])) {
        for problem in check_contexts(&pod["securityContext"], &container["securityContext"]) {
            violations.push(format!("container {} {problem}", container["name"]));
        }
    }

    violations.iter().map(|violation| format!("{} is not restricted: {violation}", title(object))).collect()
}

fn sets_field(value: &Value, field: &str) -> bool {
    match value {
        Value::Object(fields) => {
            fields.iter().any(|(name, value)| (name == field && value != false) || sets_field(value, field))
        }
        Value::Array(items) => items.iter().any(|item| sets_field(item, field)),
        _ => false,
    }
}

/// Checks a container's security context together with that of its pod.
fn check_contexts(pod: &Value, container: &Value) -> Vec<&'static str> {
    let contexts = [pod, container];
    let mut problems = Vec::new();

    let has_root_id = contexts.iter().any(|context| context["runAsUser"] == 0);
    if has_root_id || !is_set_to(contexts, "/runAsNonRoot", &[true.into()]) {
        problems.push("may run as root");
    }
    if !is_set_to(contexts, "/seccompProfile/type", &["RuntimeDefault".into(), "Localhost".into()]) {
        problems.push("has no seccomp profile");
    }
    if container["allowPrivilegeEscalation"] != false {
        problems.push("allows privilege escalation");
    }
    if !elements(&container["capabilities"]["drop"]).any(|capability| capability == "ALL") {
        problems.push("does not drop all capabilities");
    }
    problems
}

/// Returns `true` if at least one context has the field, and none has a value that is not allowed.
fn is_set_to(contexts: [&Value; 2], pointer: &str, allowed: &[Value]) -> bool {
    let values: Vec<_> = contexts.iter().filter_map(|context| context.pointer(pointer)).collect();
    !values.is_empty() && values.iter().all(|value| allowed.contains(value))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reports_each_violation() {
        let context = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
        let valid = json!({
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            "initContainers": [{"securityContext": context}],
            "containers": [{"securityContext": context}],
        });
        let cases = [
            ("", "hostPID", json!(true), "sets hostPID"),
            ("", "volumes", json!([{"hostPath": {}}]), "forbidden type"),
            ("/securityContext", "runAsUser", json!(0), "root"),
            ("/securityContext", "seccompProfile", json!({}), "seccomp"),
            ("/containers/0", "ports", json!([{"hostPort": 80}]), "sets hostPort"),
            ("/containers/0/securityContext", "runAsNonRoot", json!(false), "root"),
            ("/containers/0/securityContext", "capabilities", json!({}), "capabilities"),
            ("/initContainers/0/securityContext", "allowPrivilegeEscalation", json!(true), "escalation"),
        ];

        for (pointer, field, value, expected) in cases {
            let mut pod = valid.clone();
            pod.pointer_mut(pointer).unwrap()[field] = value;
            for object in [json!({"spec": pod}), json!({"spec": {"template": {"spec": pod}}})] {
                let findings = check(&object);
                // A fault in the pod's context is reported for each container.
                assert!(!findings.is_empty(), "{field}");
                assert!(findings.iter().all(|finding| finding.contains(expected)), "{field}: {findings:?}");
            }
        }
    }
}
