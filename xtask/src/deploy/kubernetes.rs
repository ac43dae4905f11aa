//! Checks rendered manifests against the schemas of Kubernetes and our own rules.

use std::path::PathBuf;

use anyhow::{Context, Result};
use serde::Deserialize as _;
use serde_json::Value;
use skald_harness::python;

use super::Outcome;
use super::references::{Manifests, Workload};
use super::settings::{Process, Program};

/// The oldest version of Kubernetes that the manifests support. They are also checked against the newest version
/// that `kubernetes-validate` knows.
pub(super) const OLDEST_VERSION: &str = "1.30";
/// The group of kinds that the Prometheus Operator defines.
const CUSTOM_KINDS: &str = "apiVersion: monitoring.coreos.com/";

/// Checks manifests against our own rules and queues them for `schemas`. Returns the processes that they start.
pub(super) fn check_rendered(
    outcome: &mut Outcome,
    schemas: &mut Schemas,
    name: &str,
    text: &str,
) -> Result<Vec<Process>> {
    schemas.add(name, text)?;
    let manifests = Manifests::new(parse(text).with_context(|| name.to_owned())?);
    println!("deploy-check: {name}: {} objects", manifests.len());
    outcome.findings.extend(manifests.findings().into_iter().map(|finding| format!("{name}: {finding}")));
    Ok(processes(name, &manifests))
}

/// Manifests to compare with the schemas of Kubernetes, in one run of the slow tool that has them.
pub(super) struct Schemas {
    directory: tempfile::TempDir,
    files: Vec<PathBuf>,
    has_tool: bool,
}

impl Schemas {
    pub(super) fn new(outcome: &mut Outcome) -> Result<Self> {
        let has_tool = python::missing(&["kubernetes_validate"]).is_none();
        if !has_tool {
            outcome.skipped.push(
                "Python package kubernetes-validate: the manifests were not compared with schemas".into(),
            );
        }
        Ok(Self { directory: tempfile::tempdir()?, files: Vec::new(), has_tool })
    }

    /// Adds the objects of the kinds that Kubernetes itself has.
    fn add(&mut self, name: &str, text: &str) -> Result<()> {
        let file = self.directory.path().join(format!("{}.yaml", name.replace('/', "-")));
        let own: Vec<&str> = text.split("\n---").filter(|object| !object.contains(CUSTOM_KINDS)).collect();
        std::fs::write(&file, own.join("\n---"))
            .with_context(|| format!("failed to write {}", file.display()))?;
        self.files.push(file);
        Ok(())
    }

    /// Returns what does not fit the oldest and the newest schemas.
    pub(super) fn check(self) -> Result<Vec<String>> {
        let mut findings = Vec::new();
        for version in [&["-k", OLDEST_VERSION][..], &[]].into_iter().filter(|_| self.has_tool) {
            let mut command = python::command();
            command
                .args(["-m", "kubernetes_validate", "--strict", "--quiet"])
                .args(version)
                .args(&self.files);
            let output = command.output().with_context(|| format!("failed to start {command:?}"))?;
            let text = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&text);
            if !output.status.success() || !text.trim().is_empty() {
                findings.push(format!("manifests do not fit the schemas: {}", text.trim()));
            }
        }
        Ok(findings)
    }
}

/// Returns the objects of a YAML stream.
pub(super) fn parse(text: &str) -> Result<Vec<Value>> {
    let documents = serde_yaml_ng::Deserializer::from_str(text);
    let objects =
        documents.map(|document| Value::deserialize(document).context("a rendered manifest is not YAML"));
    objects.filter(|object| !matches!(object, Ok(Value::Null))).collect()
}

/// Returns the containers that run Skald or its collector, each with the files that it mounts.
fn processes(source: &str, manifests: &Manifests) -> Vec<Process> {
    let mut found = Vec::new();
    for workload in manifests.workloads() {
        for container in workload.containers() {
            let program = match container["name"].as_str() {
                Some("skald") => Program::Skald,
                Some("promtail") => Program::Collector,
                _ => continue,
            };
            let environment = container["env"].as_array().into_iter().flatten().filter_map(|variable| {
                // What Kubernetes fills in is an address or a name.
                let value = match variable.pointer("/valueFrom/fieldRef/fieldPath").and_then(Value::as_str) {
                    Some("status.podIP") => "192.0.2.1",
                    Some(_) => "pod-0",
                    None if variable.pointer("/valueFrom/resourceFieldRef").is_some() => "1GB",
                    None => variable["value"].as_str()?,
                };
                Some((variable["name"].as_str()?.to_owned(), value.to_owned()))
            });
            let arguments = container["args"].as_array().into_iter().flatten();
            found.push(Process {
                program,
                name: format!("{source}: {}", workload.name()),
                environment: environment.collect(),
                arguments: arguments.filter_map(|argument| Some(argument.as_str()?.to_owned())).collect(),
                files: mounted(manifests, workload, container),
            });
        }
    }
    found
}

/// Returns path and content of each file that a container gets from a ConfigMap or a Secret of the manifests.
fn mounted(manifests: &Manifests, workload: Workload<'_>, container: &Value) -> Vec<(String, String)> {
    let mut files = Vec::new();
    for mount in container["volumeMounts"].as_array().into_iter().flatten() {
        let volume =
            workload.volumes().find(|volume| volume["name"] == mount["name"]).unwrap_or(&Value::Null);
        let sources = [
            ("ConfigMap", &volume["configMap"]["name"], "data"),
            ("Secret", &volume["secret"]["secretName"], "stringData"),
        ];
        for (kind, name, field) in sources {
            let object = manifests.of_kind(kind).find(|object| object["metadata"]["name"] == *name);
            let data = object.and_then(|object| object[field].as_object()).into_iter().flatten();
            files.extend(data.filter_map(|(key, text)| {
                Some((format!("{}/{key}", mount["mountPath"].as_str()?), text.as_str()?.to_owned()))
            }));
        }
    }
    files
}
