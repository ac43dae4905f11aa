//! Alertmanager and Prometheus child processes, and a webhook that records Alertmanager's notifications.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use serde_json::Value;
use skald_harness::process::KillOnDrop;
use skald_harness::server::free_port;

use super::path_string;
use crate::webhook::Webhook;

const ALERTMANAGER_BINARIES: [&str; 2] = ["prometheus-alertmanager", "alertmanager"];

/// The services that the ruler sends alerts and samples to. The processes are killed on drop.
pub(super) struct Receivers {
    /// The address of Alertmanager.
    pub(super) alertmanager: String,
    /// The address of Prometheus.
    pub(super) prometheus: String,
    processes: Vec<KillOnDrop>,
    webhook: Webhook,
}

/// Returns the name of a required binary that is not installed, if any.
pub(super) fn missing_binary() -> Option<&'static str> {
    if !ALERTMANAGER_BINARIES.into_iter().any(is_installed) {
        return Some("Alertmanager");
    }
    (!is_installed("prometheus")).then_some("Prometheus")
}

fn is_installed(program: &str) -> bool {
    Command::new(program).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok()
}

impl Receivers {
    /// Starts the receivers with their data in `directory`.
    pub(super) fn start(directory: &Path) -> Result<Self> {
        let webhook = Webhook::start()?;
        let url = &webhook.url;

        // Notify quickly, and do not repeat a notification while the alert is unchanged.
        let routes = format!(
            "route: {{receiver: test, group_by: [alertname], group_wait: 1s, group_interval: 1s, repeat_interval: 1h}}\n\
             receivers: [{{name: test, webhook_configs: [{{url: '{url}'}}]}}]\n"
        );
        std::fs::write(directory.join("alertmanager.yaml"), routes)?;
        std::fs::write(directory.join("prometheus.yaml"), "global: {}\n")?;

        let mut receivers = Self {
            alertmanager: format!("127.0.0.1:{}", free_port()?),
            prometheus: format!("127.0.0.1:{}", free_port()?),
            processes: vec![],
            webhook,
        };
        let alertmanager = [
            format!("--config.file={}", path_string(directory, "alertmanager.yaml")),
            format!("--storage.path={}", path_string(directory, "alertmanager")),
            format!("--web.listen-address={}", receivers.alertmanager),
            "--cluster.listen-address=".to_owned(),
        ];
        let prometheus = [
            format!("--config.file={}", path_string(directory, "prometheus.yaml")),
            format!("--storage.tsdb.path={}", path_string(directory, "prometheus")),
            format!("--web.listen-address={}", receivers.prometheus),
            "--web.enable-remote-write-receiver".to_owned(),
        ];

        receivers.spawn(&ALERTMANAGER_BINARIES, &alertmanager, directory)?;
        receivers.spawn(&["prometheus"], &prometheus, directory)?;
        Ok(receivers)
    }

    /// Returns the notifications received so far.
    pub(super) fn notifications(&self) -> Vec<Value> {
        self.webhook.state().accepted.clone()
    }

    /// Starts the first of `programs` that is installed.
    fn spawn(&mut self, programs: &[&str], arguments: &[String], directory: &Path) -> Result<()> {
        let log = File::create(directory.join(format!("{}.log", programs[0])))
            .context("failed to create the log file")?;
        let process = programs.iter().find_map(|program| try_spawn(program, arguments, &log).ok());
        self.processes.push(process.with_context(|| format!("failed to start {}", programs[0]))?);
        Ok(())
    }
}

fn try_spawn(program: &str, arguments: &[String], log: &File) -> std::io::Result<KillOnDrop> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
    command.spawn().map(KillOnDrop)
}
