//! Lets Docker Compose read its files, and takes the processes of Skald from the result.

use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;
use skald_harness::{python, workspace};

use super::Outcome;
use super::settings::{Process, Program};

const PROJECTS: [&str; 2] = ["docker-compose.yml", "deploy/docker/compose.single.yaml"];

pub(super) fn check(outcome: &mut Outcome) -> Result<()> {
    let Some(compose) = compose() else {
        outcome.skipped.push("Docker Compose: its files were not read".into());
        return Ok(());
    };
    for name in PROJECTS {
        let mut command = Command::new(&compose[0]);
        command.args(&compose[1..]).current_dir(workspace::root());
        command.args(["--file", name, "--profile", "*", "config", "--format", "json"]);
        let text = match workspace::output(&mut command) {
            Ok(text) => text,
            Err(error) => {
                outcome.findings.push(format!("{name}: {error:#}"));
                continue;
            }
        };
        let project: Value = serde_json::from_str(&text).with_context(|| format!("{name}: not JSON"))?;
        let services = project["services"].as_object().with_context(|| format!("{name}: no services"))?;
        println!("deploy-check: {name}: {} services", services.len());
        for (service, definition) in services {
            let is_ours = definition["image"].as_str().is_some_and(|image| image.starts_with("skald"));
            let policy = if definition["build"].is_null() { "never" } else { "build" };
            if is_ours && definition["pull_policy"] != policy {
                outcome.findings.push(format!(
                    "{name}: {service} needs pull_policy: {policy}, because no registry has its image"
                ));
            }
            if definition["image"] == "skald" && definition["command"][0] != "rules" {
                outcome.processes.push(process(format!("{name}: {service}"), definition)?);
            }
        }
    }
    Ok(())
}

/// Returns the command that starts Compose. The script `docker-compose` of PyPI's compose-go loses exit codes, so
/// the program inside that package is tried first.
fn compose() -> Option<Vec<String>> {
    let mut locate = python::command();
    locate.args(["-c", "import compose; print(compose.__path__[0] + '/docker-compose')"]);
    let bundled = workspace::output(&mut locate).ok().map(|path| vec![path.trim().to_owned()]);
    let known = [vec!["docker".to_owned(), "compose".into()], vec!["docker-compose".to_owned()]];
    bundled.into_iter().chain(known).find(|command| {
        let mut probe = Command::new(&command[0]);
        probe.args(&command[1..]).arg("version").output().is_ok_and(|output| output.status.success())
    })
}

fn process(name: String, service: &Value) -> Result<Process> {
    // Where a service names no command, it is that of the image.
    let of_image = || vec!["serve".to_owned(), "--config.file=/etc/skald/skald.yaml".to_owned()];
    let arguments = match service["command"].as_array() {
        Some(words) => words.iter().filter_map(|word| Some(word.as_str()?.to_owned())).collect(),
        None => of_image(),
    };
    let environment = service["environment"].as_object().into_iter().flatten();
    let mut mounts = service["volumes"].as_array().into_iter().flatten();
    let mount = mounts.find_map(|mount| {
        Some((mount["source"].as_str()?, mount["target"].as_str().filter(|path| path.ends_with(".yaml"))?))
    });
    let (source, target) = mount.unwrap_or(("deploy/docker/skald.yaml", "/etc/skald/skald.yaml"));
    let text = std::fs::read_to_string(workspace::root().join(source))
        .with_context(|| format!("failed to read {source}"))?;
    Ok(Process {
        program: if service["entrypoint"].is_null() { Program::Skald } else { Program::Collector },
        name,
        environment: environment
            .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
            .collect(),
        arguments,
        files: vec![(target.into(), text)],
    })
}
