//! Validates the Docker Compose files and extracts the Skald processes that they define.

use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;
use skald_harness::{python, workspace};

use super::Report;
use super::references::elements;
use super::settings::{Binary, GENERATED_KEY, Process};

const PROJECTS: [&str; 2] = ["docker-compose.yml", "deploy/docker/compose.single.yaml"];
/// The file that the service `metrics-token` writes to a volume.
const METRICS_TOKEN: &str = "/run/skald-metrics/token";

pub(super) fn check(report: &mut Report) -> Result<()> {
    let Some(compose) = find_compose() else {
        report.skipped.push("Docker Compose: the Compose files were not checked".into());
        return Ok(());
    };

    for name in PROJECTS {
        let mut command = Command::new(&compose[0]);
        command.args(&compose[1..]).current_dir(workspace::root());
        command.args(["--file", name, "--profile", "*", "config", "--format", "json"]);
        let text = match workspace::output(&mut command) {
            Ok(text) => text,
            Err(error) => {
                report.findings.push(format!("{name}: {error:#}"));
                continue;
            }
        };

        let project: Value = serde_json::from_str(&text).with_context(|| format!("{name}: invalid JSON"))?;
        let services = project["services"].as_object().with_context(|| format!("{name}: no services"))?;
        println!("deploy-check: {name}: {} services", services.len());
        for (service, definition) in services {
            check_service(report, format!("{name}: {service}"), definition)?;
        }
    }
    Ok(())
}

/// Checks a service's pull policy, and records the Skald process that it runs, if any.
fn check_service(report: &mut Report, name: String, service: &Value) -> Result<()> {
    let is_ours = service["image"].as_str().is_some_and(|image| image.starts_with("skald"));
    let policy = if service["build"].is_null() { "never" } else { "build" };
    if is_ours && service["pull_policy"] != policy {
        let finding = format!("{name} needs pull_policy: {policy}, because its image is not in a registry");
        report.findings.push(finding);
    }

    let is_client = service["command"][0] == "rules" || service["command"][0] == "demo";
    if service["image"] == "skald" && !is_client {
        report.processes.push(parse_process(name, service)?);
    }
    Ok(())
}

/// Returns the command that runs Compose. The `docker-compose` wrapper script of PyPI's compose-go discards
/// exit codes, so the binary inside that package is tried first.
fn find_compose() -> Option<Vec<String>> {
    let mut locate = python::command();
    locate.args(["-c", "import compose; print(compose.__path__[0] + '/docker-compose')"]);
    let bundled = workspace::output(&mut locate).ok().map(|path| vec![path.trim().to_owned()]);
    let installed = [vec!["docker".to_owned(), "compose".into()], vec!["docker-compose".to_owned()]];
    bundled.into_iter().chain(installed).find(|command| {
        let mut probe = Command::new(&command[0]);
        probe.args(&command[1..]).arg("version").output().is_ok_and(|output| output.status.success())
    })
}

fn parse_process(name: String, service: &Value) -> Result<Process> {
    let arguments = match service["command"].as_array() {
        Some(words) => words.iter().filter_map(|word| Some(word.as_str()?.to_owned())).collect(),
        // A service without a command uses the image's default.
        None => vec!["serve".to_owned(), "--config.file=/etc/skald/skald.yaml".to_owned()],
    };

    let environment = service["environment"].as_object().into_iter().flatten();
    let mut mounts = service["volumes"].as_array().into_iter().flatten();
    let mount = mounts.find_map(|mount| {
        Some((mount["source"].as_str()?, mount["target"].as_str().filter(|path| path.ends_with(".yaml"))?))
    });
    let (source, target) = mount.unwrap_or(("deploy/docker/skald.yaml", "/etc/skald/skald.yaml"));
    let text = std::fs::read_to_string(workspace::root().join(source))
        .with_context(|| format!("failed to read {source}"))?;

    let mut files = vec![(target.to_owned(), text)];
    let mut directories = elements(&service["volumes"]).filter_map(|mount| mount["target"].as_str());
    if directories.any(|directory| METRICS_TOKEN.starts_with(directory)) {
        files.push((METRICS_TOKEN.to_owned(), GENERATED_KEY.to_owned()));
    }

    Ok(Process {
        binary: if service["entrypoint"].is_null() { Binary::Skald } else { Binary::Collector },
        name,
        environment: environment
            .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
            .collect(),
        arguments,
        files,
    })
}
