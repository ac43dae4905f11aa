//! Checks what the microservices cost to run: the price of their requests, and whether pushes stay in their zone.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::references::{Manifests, elements};

/// The most that the requests of a default installation may cost, in dollars a month.
const MAX_DOLLARS: f64 = 25.0;
/// AWS's list price of a core, per month.
const DOLLARS_PER_CORE: f64 = 29.5;
/// AWS's list price of a GB of memory, per month.
const DOLLARS_PER_GB: f64 = 3.25;
/// The usual number of zones in a region.
const ZONES: u32 = 3;

/// Returns the problems of the manifests in `file`, and prints the price of their requests.
pub(super) fn check(file: &str, manifests: &Manifests) -> Result<Vec<String>> {
    let dollars = reserved_dollars(manifests)?;
    println!("deploy-check: {file}: reserves ${dollars:.2} a month");

    let mut findings = Vec::new();
    if dollars > MAX_DOLLARS {
        findings.push(format!("its requests cost ${dollars:.2} a month, more than ${MAX_DOLLARS}"));
    }
    if let Err(error) = check_pushes(manifests) {
        findings.push(format!("pushes can leave their zone: {error:#}"));
    }
    Ok(findings.into_iter().map(|finding| format!("{file}: {finding}")).collect())
}

/// Returns the monthly price of the requests, without the pods that run on each node or to completion.
fn reserved_dollars(manifests: &Manifests) -> Result<f64> {
    let mut dollars = 0.0;
    for workload in manifests.by_kind("Deployment").chain(manifests.by_kind("StatefulSet")) {
        let pods = f64::from(min_replicas(manifests, workload)?);
        for container in elements(&workload["spec"]["template"]["spec"]["containers"]) {
            let requests = &container["resources"]["requests"];
            let cores = parse_quantity(&requests["cpu"])?;
            let gigabytes = parse_quantity(&requests["memory"])? / 1e9;
            dollars += pods * (cores * DOLLARS_PER_CORE + gigabytes * DOLLARS_PER_GB);
        }
    }
    Ok(dollars)
}

fn min_replicas(manifests: &Manifests, workload: &Value) -> Result<u32> {
    let name = &workload["metadata"]["name"];
    let mut autoscalers = manifests.by_kind("HorizontalPodAutoscaler").map(|object| &object["spec"]);
    let replicas = match autoscalers.find(|spec| spec["scaleTargetRef"]["name"] == *name) {
        Some(autoscaler) => &autoscaler["minReplicas"],
        None => &workload["spec"]["replicas"],
    };
    serde_json::from_value(replicas.clone()).with_context(|| format!("{name} has no number of replicas"))
}

/// Parses a Kubernetes quantity with one of the suffixes that the chart uses.
fn parse_quantity(quantity: &Value) -> Result<f64> {
    const FACTORS: [(&str, f64); 3] = [("m", 0.001), ("Mi", 1_048_576.0), ("Gi", 1_073_741_824.0)];

    let text = quantity.as_str().map_or_else(|| quantity.to_string(), str::to_owned);
    let scaled = FACTORS.iter().find_map(|&(suffix, factor)| Some((text.strip_suffix(suffix)?, factor)));
    let (number, factor) = scaled.unwrap_or((&text, 1.0));
    let number: f64 = number.parse().with_context(|| format!("unsupported quantity {quantity}"))?;
    Ok(number * factor)
}

/// Follows a push from the collector's URL to the pods that receive it.
fn check_pushes(manifests: &Manifests) -> Result<()> {
    let mut files = manifests.by_kind("ConfigMap").map(|map| &map["data"]["promtail.yaml"]);
    let file = files.find_map(Value::as_str).context("the collector has no configuration")?;
    let config: Value = skald_config::yaml::from_str(file)?;
    let client = &config["clients"][0];
    ensure!(client["headers"]["Connection"] == "Close", "the collector keeps its connections");

    let url = client["url"].as_str().context("the collector has no URL")?;
    let host = url.trim_start_matches("http://").split('.').next();
    let service = manifests.by_kind("Service").find(|service| service["metadata"]["name"].as_str() == host);
    let spec = &service.with_context(|| format!("{url} names no Service"))?["spec"];
    ensure!(spec["trafficDistribution"] == "PreferClose", "the Service of {url} prefers no zone");

    let selector = spec["selector"].as_object().context("the Service has no selector")?;
    let mut pods = 0;
    for workload in manifests.workloads().filter(|workload| workload.has_labels(selector)) {
        let mut arguments = workload.containers().flat_map(|container| elements(&container["args"]));
        ensure!(
            arguments.any(|word| word == "--target=distributor"),
            "{} is no distributor",
            workload.name()
        );
        pods += min_replicas(manifests, workload.object)?;
    }
    ensure!(pods >= ZONES, "{pods} distributors serve {ZONES} zones");
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn valid_objects() -> Vec<Value> {
        let container = json!({
            "args": ["--target=distributor"],
            "resources": {"requests": {"cpu": "100m", "memory": "1Gi"}},
        });
        let template = json!({"metadata": {"labels": {"app": "d"}}, "spec": {"containers": [container]}});
        let config = "clients: [{url: 'http://d.logging.svc:3100/push', headers: {Connection: Close}}]";
        vec![
            json!({"kind": "Deployment", "metadata": {"name": "d"}, "spec": {"template": template}}),
            json!({"kind": "HorizontalPodAutoscaler", "spec": {"scaleTargetRef": {"name": "d"}, "minReplicas": 3}}),
            json!({"kind": "Service", "metadata": {"name": "d"}, "spec": {
                "selector": {"app": "d"}, "trafficDistribution": "PreferClose"}}),
            json!({"kind": "ConfigMap", "data": {"promtail.yaml": config}}),
        ]
    }

    /// Replaces the value at `pointer` in the object `index` and returns the findings.
    #[track_caller]
    fn findings(index: usize, pointer: &str, value: Value) -> String {
        let mut objects = valid_objects();
        *objects[index].pointer_mut(pointer).unwrap() = value;
        check("file", &Manifests { objects }).unwrap().concat()
    }

    #[test]
    fn limits_price_of_requests() {
        assert_eq!(findings(1, "/spec/minReplicas", json!(3)), "");
        assert_eq!(
            findings(1, "/spec/minReplicas", json!(4)),
            "file: its requests cost $25.76 a month, more than $25"
        );
    }

    #[test]
    fn reports_pushes_that_can_leave_their_zone() {
        let target = "/spec/template/spec/containers/0/args/0";
        assert!(findings(0, target, json!("--target=query-frontend")).ends_with("is no distributor"));
        assert!(findings(1, "/spec/minReplicas", json!(2)).ends_with("2 distributors serve 3 zones"));
        assert!(findings(2, "/spec/trafficDistribution", Value::Null).ends_with("prefers no zone"));
        assert!(findings(2, "/metadata/name", json!("e")).ends_with("names no Service"));
        assert!(findings(3, "/data/promtail.yaml", json!("clients: [{}]")).ends_with("its connections"));
    }
}
