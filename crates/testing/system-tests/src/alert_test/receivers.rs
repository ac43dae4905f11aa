//! Alertmanager and Prometheus child processes, and a webhook that records Alertmanager's notifications.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result};
use serde_json::Value;
use skald_harness::process::KillOnDrop;
use skald_harness::server::free_port;

use super::path_string;

const ALERTMANAGER_BINARIES: [&str; 2] = ["prometheus-alertmanager", "alertmanager"];

/// The services that the ruler sends alerts and samples to. The processes are killed on drop.
pub(super) struct Receivers {
    /// The address of Alertmanager.
    pub(super) alertmanager: String,
    /// The address of Prometheus.
    pub(super) prometheus: String,
    processes: Vec<KillOnDrop>,
    notifications: Arc<Mutex<Vec<Value>>>,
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
        let notifications = Arc::new(Mutex::new(vec![]));
        let webhook = start_webhook(notifications.clone())?;

        // Notify quickly, and do not repeat a notification while the alert is unchanged.
        let routes = format!(
            "route: {{receiver: test, group_by: [alertname], group_wait: 1s, group_interval: 1s, repeat_interval: 1h}}\n\
             receivers: [{{name: test, webhook_configs: [{{url: 'http://{webhook}/'}}]}}]\n"
        );
        std::fs::write(directory.join("alertmanager.yaml"), routes)?;
        std::fs::write(directory.join("prometheus.yaml"), "global: {}\n")?;

        let mut receivers = Self {
            alertmanager: format!("127.0.0.1:{}", free_port()?),
            prometheus: format!("127.0.0.1:{}", free_port()?),
            processes: vec![],
            notifications,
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
        self.notifications.lock().expect("lock poisoned").clone()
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

/// Starts a webhook that appends notifications to `received`, and returns its address.
fn start_webhook(received: Arc<Mutex<Vec<Value>>>) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").context("failed to bind the webhook port")?;
    let address = listener.local_addr().context("failed to get the webhook address")?;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let received = received.clone();
            std::thread::spawn(move || serve_webhook(stream, &received));
        }
    });
    Ok(address)
}

/// Records the notifications posted on one webhook connection.
fn serve_webhook(stream: TcpStream, received: &Mutex<Vec<Value>>) {
    let Ok(mut writer) = stream.try_clone() else { return };
    let mut reader = BufReader::new(stream);
    loop {
        let mut line = String::new();
        let mut length = 0;
        // The headers end with an empty line, which is just CRLF.
        while reader.read_line(&mut line).is_ok_and(|read| read > 2) {
            if let Some((name, value)) = line.split_once(':')
                && name.eq_ignore_ascii_case("content-length")
            {
                length = value.trim().parse().unwrap_or(0);
            }
            line.clear();
        }

        let mut body = vec![0; length];
        if length == 0 || reader.read_exact(&mut body).is_err() {
            return;
        }
        if let Ok(notification) = serde_json::from_slice(&body) {
            received.lock().expect("lock poisoned").push(notification);
        }

        if writer.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").is_err() {
            return;
        }
    }
}
