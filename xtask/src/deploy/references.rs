//! Manifest checks that schemas cannot express: names and label selectors resolve, and every pod has probes
//! and resource limits.

use serde_json::{Map, Value};

/// The fields that every container must set, as JSON pointers, each with the finding for its absence.
const REQUIRED_CONTAINER_FIELDS: [(&str, &str); 6] = [
    ("/readinessProbe", "no readiness probe"),
    ("/livenessProbe", "no liveness probe"),
    ("/resources/requests/cpu", "no CPU request"),
    ("/resources/requests/memory", "no memory request"),
    ("/resources/limits/memory", "no memory limit"),
    ("/securityContext/capabilities/drop", "does not drop capabilities"),
];

/// The objects of one rendering of the chart.
pub(super) struct Manifests {
    pub(super) objects: Vec<Value>,
}

/// A Deployment, a StatefulSet or a DaemonSet.
#[derive(Clone, Copy)]
pub(super) struct Workload<'a> {
    pub(super) object: &'a Value,
}

impl Manifests {
    pub(super) fn by_kind<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.objects.iter().filter(move |object| object["kind"] == kind)
    }

    /// Returns the objects that manage pods.
    pub(super) fn workloads(&self) -> impl Iterator<Item = Workload<'_>> {
        let all = ["Deployment", "StatefulSet", "DaemonSet"].into_iter().flat_map(|kind| self.by_kind(kind));
        all.map(|object| Workload { object })
    }

    /// Runs all checks and returns the problems found.
    pub(super) fn findings(&self) -> Vec<String> {
        let mut findings = Vec::new();
        for workload in self.workloads() {
            findings.extend(self.check_workload(workload));
        }
        for service in self.by_kind("Service") {
            findings.extend(self.check_service(service));
        }

        for (kind, pointer) in
            [("PodDisruptionBudget", "/spec/selector"), ("NetworkPolicy", "/spec/podSelector")]
        {
            for object in self.by_kind(kind) {
                if !self.workloads().any(|workload| workload.matches(object.pointer(pointer))) {
                    findings.push(format!("{}: selects no pod", title(object)));
                }
            }
        }

        for ingress in self.by_kind("Ingress") {
            for path in elements(&ingress["spec"]["rules"]).flat_map(|rule| elements(&rule["http"]["paths"]))
            {
                let service = path["backend"]["service"]["name"].as_str().unwrap_or_default();
                if !self.contains("Service", service) {
                    findings.push(format!("{}: missing Service {service}", title(ingress)));
                }
            }
        }

        findings.extend(self.check_images());
        findings
    }

    fn contains(&self, kind: &str, name: &str) -> bool {
        self.by_kind(kind).any(|object| object["metadata"]["name"] == name)
    }

    fn check_workload(&self, workload: Workload<'_>) -> Vec<String> {
        let mut findings = workload.check_pod_rules();
        if !workload.matches(workload.object.pointer("/spec/selector")) {
            findings.push("its selector does not match its pods".into());
        }
        for (kind, name) in workload.references() {
            if !self.contains(kind, name) {
                findings.push(format!("missing {kind} {name}"));
            }
        }

        let budgets = self.by_kind("PodDisruptionBudget");
        if budgets.filter(|budget| workload.matches(budget.pointer("/spec/selector"))).count() > 1 {
            findings.push("more than one PodDisruptionBudget, so no pod can be evicted".into());
        }
        findings.into_iter().map(|finding| format!("{}: {finding}", title(workload.object))).collect()
    }

    fn check_service(&self, service: &Value) -> Vec<String> {
        let selected = match service["spec"]["selector"].as_object() {
            Some(labels) => self.workloads().filter(|workload| workload.has_labels(labels)).collect(),
            None => Vec::new(),
        };

        let mut findings = Vec::new();
        if selected.is_empty() {
            findings.push(format!("{}: selects no pod", title(service)));
        }
        for port in elements(&service["spec"]["ports"]) {
            let target = &port["targetPort"];
            if !target.is_null() && selected.iter().any(|workload| !workload.has_port(target)) {
                findings.push(format!("{}: a pod has no port {target}", title(service)));
            }
        }
        findings
    }

    /// Returns a finding if the Skald containers use different images.
    fn check_images(&self) -> Option<String> {
        let containers = self.workloads().flat_map(Workload::containers);
        let skald = containers.filter(|container| container["name"] == "skald");
        let mut images: Vec<_> = skald.map(|container| &container["image"]).collect();
        images.dedup();
        (images.len() > 1).then(|| format!("inconsistent Skald images: {images:?}"))
    }
}

impl<'a> Workload<'a> {
    /// Returns the kind and name, for use in findings.
    pub(super) fn name(self) -> String {
        title(self.object)
    }

    pub(super) fn containers(self) -> impl Iterator<Item = &'a Value> {
        elements(&self.pod()["containers"])
    }

    fn pod(self) -> &'a Value {
        &self.object["spec"]["template"]["spec"]
    }

    pub(super) fn has_labels(self, wanted: &Map<String, Value>) -> bool {
        let labels = &self.object["spec"]["template"]["metadata"]["labels"];
        wanted.iter().all(|(name, value)| labels[name] == *value)
    }

    /// Returns `true` if `selector` matches the pods. Supports `matchLabels` and `In` expressions.
    fn matches(self, selector: Option<&Value>) -> bool {
        let Some(selector) = selector else { return false };
        let labels = selector["matchLabels"].as_object();
        let mut expressions = elements(&selector["matchExpressions"]);
        labels.is_none_or(|labels| self.has_labels(labels))
            && expressions.all(|expression| {
                let name = expression["key"].as_str().unwrap_or_default();
                let value = &self.object["spec"]["template"]["metadata"]["labels"][name];
                expression["values"].as_array().is_some_and(|values| values.contains(value))
            })
    }

    fn has_port(self, port: &Value) -> bool {
        let mut ports = self.containers().flat_map(|container| elements(&container["ports"]));
        ports.any(|candidate| candidate["name"] == *port || candidate["containerPort"] == *port)
    }

    /// Returns the kind and name of each object that this workload references.
    fn references(self) -> Vec<(&'static str, &'a str)> {
        let pod = self.pod();
        let mut found = vec![("ServiceAccount", &pod["serviceAccountName"])];
        if self.object["kind"] == "StatefulSet" {
            found.push(("Service", &self.object["spec"]["serviceName"]));
        }
        found.extend(self.volumes().map(|volume| ("ConfigMap", &volume["configMap"]["name"])));
        for source in self.containers().flat_map(|container| elements(&container["envFrom"])) {
            if source["secretRef"]["optional"] != true {
                found.push(("Secret", &source["secretRef"]["name"]));
            }
        }
        found.into_iter().filter_map(|(kind, name)| Some((kind, name.as_str()?))).collect()
    }

    pub(super) fn volumes(self) -> impl Iterator<Item = &'a Value> {
        elements(&self.pod()["volumes"])
    }

    /// Checks the project's rules for pods.
    fn check_pod_rules(self) -> Vec<String> {
        let mut findings = Vec::new();
        let claims = elements(&self.object["spec"]["volumeClaimTemplates"]).map(|claim| &claim["metadata"]);
        let volumes: Vec<&Value> = self.volumes().chain(claims).map(|volume| &volume["name"]).collect();
        for container in self.containers() {
            for (pointer, problem) in REQUIRED_CONTAINER_FIELDS {
                if container.pointer(pointer).is_none() {
                    findings.push(format!("container {}: {problem}", container["name"]));
                }
            }
            for mount in elements(&container["volumeMounts"]) {
                if !volumes.contains(&&mount["name"]) {
                    findings
                        .push(format!("container {}: missing volume {}", container["name"], mount["name"]));
                }
            }
        }
        findings
    }
}

/// Iterates over an array. Any other value counts as empty.
pub(super) fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns the kind and name of an object, for use in findings.
pub(super) fn title(object: &Value) -> String {
    let kind = object["kind"].as_str().unwrap_or("?");
    let name = object["metadata"]["name"].as_str().unwrap_or("?");
    format!("{kind} {name}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn valid_objects() -> Vec<Value> {
        let container = json!({
            "name": "skald",
            "image": "skald:1",
            "ports": [{"name": "http", "containerPort": 3100}],
            "readinessProbe": {},
            "livenessProbe": {},
            "resources": {"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"memory": "1Gi"}},
            "securityContext": {"capabilities": {"drop": ["ALL"]}},
            "volumeMounts": [{"name": "data"}, {"name": "config"}],
        });
        let pod = json!({
            "serviceAccountName": "s",
            "containers": [container],
            "volumes": [{"name": "config", "configMap": {"name": "c"}}],
        });
        vec![
            json!({"kind": "ServiceAccount", "metadata": {"name": "s"}}),
            json!({"kind": "ConfigMap", "metadata": {"name": "c"}}),
            json!({"kind": "Service", "metadata": {"name": "i"}, "spec": {"selector": {"app": "i"}, "ports": [{"targetPort": "http"}]}}),
            json!({"kind": "StatefulSet", "metadata": {"name": "i"}, "spec": {
                "serviceName": "i",
                "selector": {"matchLabels": {"app": "i"}},
                "template": {"metadata": {"labels": {"app": "i"}}, "spec": pod},
                "volumeClaimTemplates": [{"metadata": {"name": "data"}}],
            }}),
            json!({"kind": "NetworkPolicy", "metadata": {"name": "n"}, "spec": {"podSelector": {
                "matchExpressions": [{"key": "app", "operator": "In", "values": ["i", "j"]}]}}}),
            json!({"kind": "PodDisruptionBudget", "metadata": {"name": "p"}, "spec": {"selector": {"matchLabels": {"app": "i"}}}}),
        ]
    }

    /// Replaces the value at `pointer` in the object `index` and returns the findings.
    #[track_caller]
    fn findings(index: usize, pointer: &str, value: Value) -> Vec<String> {
        let mut objects = valid_objects();
        *objects[index].pointer_mut(pointer).unwrap() = value;
        Manifests { objects }.findings()
    }

    #[test]
    fn accepts_valid_manifests() {
        assert_eq!(Manifests { objects: valid_objects() }.findings(), Vec::<String>::new());
    }

    #[test]
    fn reports_dangling_references() {
        assert_eq!(findings(0, "/metadata/name", json!("t")), ["StatefulSet i: missing ServiceAccount s"]);
        assert_eq!(findings(1, "/metadata/name", json!("d")), ["StatefulSet i: missing ConfigMap c"]);
        assert_eq!(findings(3, "/spec/serviceName", json!("x")), ["StatefulSet i: missing Service x"]);
        let volumes = "/spec/template/spec/volumes";
        assert_eq!(
            findings(3, volumes, json!([])),
            [r#"StatefulSet i: container "skald": missing volume "config""#]
        );
    }

    #[test]
    fn reports_selectors_without_matches() {
        assert_eq!(findings(2, "/spec/selector/app", json!("x")), ["Service i: selects no pod"]);
        assert_eq!(
            findings(2, "/spec/ports/0/targetPort", json!("x")),
            [r#"Service i: a pod has no port "x""#]
        );
        assert_eq!(
            findings(3, "/spec/selector/matchLabels/app", json!("x")),
            ["StatefulSet i: its selector does not match its pods"]
        );
        let values = "/spec/podSelector/matchExpressions/0/values";
        assert_eq!(findings(4, values, json!(["x"])), ["NetworkPolicy n: selects no pod"]);
        assert_eq!(
            findings(5, "/spec/selector/matchLabels/app", json!("x")),
            ["PodDisruptionBudget p: selects no pod"]
        );
    }

    #[test]
    fn requires_resources() {
        let container = "/spec/template/spec/containers/0";
        assert_eq!(
            findings(3, &format!("{container}/resources"), json!({})).len(),
            3,
            "CPU request, memory request and memory limit"
        );
    }
}
