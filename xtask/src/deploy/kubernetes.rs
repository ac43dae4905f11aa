//! Validates rendered manifests against the Kubernetes schemas and the rules in [`super::references`].

use std::path::PathBuf;

use anyhow::{Context, Result};
use serde::Deserialize as _;
use serde_json::Value;
use skald_config::yaml;
use skald_harness::python;

use super::references::{Manifests, Workload, elements};
use super::settings::{Binary, GENERATED_KEY, Process};
use super::{Report, pod_security};

/// The oldest Kubernetes version that the manifests support. They are also validated against the newest
/// version bundled with `kubernetes-validate`.
pub(super) const OLDEST_VERSION: &str = "1.30";
/// The API groups of the custom resources that the chart can render, for which there is no schema.
const CUSTOM_API_GROUPS: [&str; 3] =
    ["monitoring.coreos.com", "gateway.networking.k8s.io", "grafana.integreatly.org"];

/// Checks manifests against the project's rules and queues them for schema validation. Returns the processes
/// that they define.
pub(super) fn check_rendered(
    report: &mut Report,
    schemas: &mut SchemaValidator,
    name: &str,
    text: &str,
) -> Result<Vec<Process>> {
    schemas.add(name, text)?;
    let manifests = Manifests { objects: parse(text).with_context(|| name.to_owned())? };
    println!("deploy-check: {name}: {} objects", manifests.objects.len());

    let mut findings = manifests.findings();
    findings.extend(manifests.objects.iter().flat_map(pod_security::check));
    report.findings.extend(findings.into_iter().map(|finding| format!("{name}: {finding}")));
    Ok(processes(name, &manifests))
}

/// Collects manifests and validates them in one batch, because `kubernetes-validate` is slow to start.
pub(super) struct SchemaValidator {
    directory: tempfile::TempDir,
    files: Vec<PathBuf>,
    has_tool: bool,
}

impl SchemaValidator {
    pub(super) fn new(report: &mut Report) -> Result<Self> {
        let has_tool = python::import_error(&["kubernetes_validate"]).is_none();
        if !has_tool {
            report.skipped.push(
                "Python package kubernetes-validate: the manifests were not validated against schemas".into(),
            );
        }
        Ok(Self { directory: tempfile::tempdir()?, files: Vec::new(), has_tool })
    }

    /// Queues the objects in `text`, except for custom resources.
    fn add(&mut self, name: &str, text: &str) -> Result<()> {
        let file = self.directory.path().join(format!("{}.yaml", name.replace('/', "-")));
        let built_in: Vec<&str> = text.split("\n---").filter(|object| !has_custom_resource(object)).collect();
        std::fs::write(&file, built_in.join("\n---"))
            .with_context(|| format!("failed to write {}", file.display()))?;
        self.files.push(file);
        Ok(())
    }

    /// Returns the violations of the oldest and the newest schemas.
    pub(super) fn check(self) -> Result<Vec<String>> {
        if !self.has_tool {
            return Ok(Vec::new());
        }

        let mut findings = Vec::new();
        for version in [&["-k", OLDEST_VERSION][..], &[]] {
            let mut command = python::command();
            command.args(["-m", "kubernetes_validate", "--strict", "--quiet"]);
            command.args(version).args(&self.files);
            let output = command.output().with_context(|| format!("failed to start {command:?}"))?;

            let text = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&text);
            if !output.status.success() || !text.trim().is_empty() {
                findings.push(format!("schema validation failed: {}", text.trim()));
            }
        }
        Ok(findings)
    }
}

/// Returns `true` if applying the manifests in `text` requires a CRD.
pub(super) fn has_custom_resource(text: &str) -> bool {
    CUSTOM_API_GROUPS.iter().any(|group| text.contains(&format!("apiVersion: {group}/")))
}

/// Parses the objects of a multi-document YAML stream.
pub(super) fn parse(text: &str) -> Result<Vec<Value>> {
    let documents = yaml::documents(text, yaml::Options::default());
    let objects =
        documents.map(|document| Value::deserialize(&document?).context("failed to parse rendered manifest"));
    objects.filter(|object| !matches!(object, Ok(Value::Null))).collect()
}

/// Returns the containers that run Skald or its collector, each with the files that it mounts.
fn processes(source: &str, manifests: &Manifests) -> Vec<Process> {
    let mut found = Vec::new();
    for workload in manifests.workloads() {
        for container in workload.containers() {
            let binary = match container["name"].as_str() {
                Some("skald") => Binary::Skald,
                Some("promtail") => Binary::Collector,
                _ => continue,
            };

            let environment = elements(&container["env"]).filter_map(environment_variable);
            let arguments = elements(&container["args"]);
            found.push(Process {
                binary,
                name: format!("{source}: {}", workload.name()),
                environment: environment.collect(),
                arguments: arguments.filter_map(|argument| Some(argument.as_str()?.to_owned())).collect(),
                files: mounted_files(manifests, workload, container),
            });
        }
    }
    found
}

/// Returns the name and value of a container's variable, with a placeholder for a Downward API value.
fn environment_variable(variable: &Value) -> Option<(String, String)> {
    let value = match variable.pointer("/valueFrom/fieldRef/fieldPath").and_then(Value::as_str) {
        Some("status.podIP") => "192.0.2.1",
        Some(_) => "pod-0",
        None if variable.pointer("/valueFrom/resourceFieldRef").is_some() => "1GB",
        None => variable["value"].as_str()?,
    };
    Some((variable["name"].as_str()?.to_owned(), value.to_owned()))
}

/// Returns the path and content of each file that a container mounts from a rendered ConfigMap or Secret.
fn mounted_files(manifests: &Manifests, workload: Workload<'_>, container: &Value) -> Vec<(String, String)> {
    let mut files = Vec::new();
    for mount in elements(&container["volumeMounts"]) {
        let volume =
            workload.volumes().find(|volume| volume["name"] == mount["name"]).unwrap_or(&Value::Null);
        let sources = [
            ("ConfigMap", &volume["configMap"]["name"], "data"),
            ("Secret", &volume["secret"]["secretName"], "stringData"),
        ];
        for (kind, name, field) in sources {
            let object = manifests.by_kind(kind).find(|object| object["metadata"]["name"] == *name);
            let data = object.and_then(|object| object[field].as_object()).into_iter().flatten();
            files.extend(data.filter_map(|(key, text)| {
                Some((format!("{}/{key}", mount["mountPath"].as_str()?), text.as_str()?.to_owned()))
            }));
        }

        // The chart selects single keys only from the Secret that its Job fills.
        for path in elements(&volume["secret"]["items"]).filter_map(|item| item["path"].as_str()) {
            let directory = mount["mountPath"].as_str().unwrap_or_default();
            files.push((format!("{directory}/{path}"), GENERATED_KEY.to_owned()));
        }
    }
    files
}
