//! A Skald process under test, and the HTTP calls to it.

use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use base64::Engine as _;
use serde_json::Value;

use crate::process::{Process, TIMEOUT};
use crate::push::Body;
use crate::workspace;

/// Everything that is needed to start a server. The port stays the same over restarts.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The program.
    pub binary: PathBuf,
    /// The address that it listens on.
    pub host: String,
    /// The port that it listens on.
    pub port: u16,
    /// A program that starts the server, with its arguments. If this is empty, the server is started directly.
    pub entrance: Vec<String>,
    /// The directory of this server, with `data/`, `config.yaml` and `server.log`.
    pub directory: PathBuf,
    /// Further environment variables.
    pub environment: Vec<(String, String)>,
}

impl Setup {
    /// Prepares a server with `config` (YAML) in `directory`, on a free port.
    pub fn new(binary: &Path, directory: &Path, config: &str) -> Result<Self> {
        std::fs::create_dir_all(directory)
            .with_context(|| format!("failed to create {}", directory.display()))?;
        std::fs::write(directory.join("config.yaml"), config).context("failed to write the configuration")?;
        Ok(Self {
            binary: binary.to_owned(),
            host: "127.0.0.1".to_owned(),
            port: free_port()?,
            entrance: Vec::new(),
            directory: directory.to_owned(),
            environment: Vec::new(),
        })
    }

    /// Returns the server's data directory.
    pub fn data(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Runs a command that works on the tables without a server, and returns its output.
    pub fn command(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(&self.binary);
        command.args(arguments).arg("--data").arg(self.data());
        workspace::output(command.arg("--config.file").arg(self.directory.join("config.yaml")))
    }

    /// Checks the table. Fails if a block is missing or damaged, or if its rows differ from what the table log
    /// says.
    pub fn check_table(&self) -> Result<String> {
        self.command(&["table", "check", "--rows"]).context("the table is not in good order")
    }

    /// Returns the address of its API.
    pub fn base(&self) -> String {
        format!("http://{}:{}", self.host, self.port)
    }

    /// Returns a client, which keeps working over restarts.
    pub fn client(&self) -> Client {
        Client::new(self.base())
    }

    /// Starts the process and returns without waiting for it to be ready.
    pub fn spawn(&self) -> Result<Process> {
        let mut command = match self.entrance.split_first() {
            Some((program, arguments)) => {
                let mut command = Command::new(program);
                command.args(arguments).arg(&self.binary);
                command
            }
            None => Command::new(&self.binary),
        };
        command
            .arg("serve")
            .arg("--listen")
            .arg(format!("{}:{}", self.host, self.port))
            .arg("--data")
            .arg(self.data())
            .arg("--config.file")
            .arg(self.directory.join("config.yaml"))
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        Process::spawn(&mut command, &self.directory.join("server.log"))
    }

    /// Starts the process and waits until it is ready.
    pub fn start(&self) -> Result<Process> {
        let mut server = self.spawn()?;
        self.wait_ready(&mut server, TIMEOUT)?;
        Ok(server)
    }

    /// Waits until `/ready` answers 200.
    pub fn wait_ready(&self, server: &mut Process, timeout: Duration) -> Result<()> {
        let client = self.client();
        server
            .wait_for("readiness", timeout, |_| client.get("/ready", &[]).ok().filter(|a| a.status == 200))
            .map(drop)
    }
}

/// Returns a port that nobody listens on. It lies below the range from which Linux takes the ports of outgoing
/// connections. Otherwise a client that tries to reach a stopped server could be given this very port and occupy
/// it.
pub fn free_port() -> Result<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    const PORTS: Range<u16> = 12_000..32_000;
    let start = std::process::id() as u16 % PORTS.len() as u16;
    for _ in PORTS {
        let port =
            PORTS.start + start.wrapping_add(NEXT.fetch_add(7, Ordering::Relaxed)) % PORTS.len() as u16;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return Ok(port);
        }
    }
    bail!("no free port in {PORTS:?}")
}

/// An HTTP answer, whatever its status.
#[derive(Debug, Default)]
pub struct Answer {
    /// The status code.
    pub status: u16,
    /// The body.
    pub body: Vec<u8>,
    /// The headers.
    pub headers: ureq::http::HeaderMap,
}

impl Answer {
    /// Returns the beginning of the body, for messages.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body[..self.body.len().min(400)]).trim_end().to_owned()
    }

    /// Returns the body as JSON. Fails if the status is not 200.
    pub fn json(&self) -> Result<Value> {
        if self.status != 200 {
            bail!("status {}: {}", self.status, self.text());
        }
        serde_json::from_slice(&self.body).with_context(|| format!("not JSON: {}", self.text()))
    }
}

/// Calls a server. Its methods fail only if there was no complete answer; a status like 500 is not an error.
#[derive(Clone, Debug)]
pub struct Client {
    base: String,
    agent: ureq::Agent,
}

impl Client {
    /// Creates a client for the server at an address.
    pub fn new(base: String) -> Self {
        let agent = ureq::Agent::config_builder()
            .timeout_global(Some(TIMEOUT))
            .http_status_as_error(false)
            .build()
            .into();
        Self { base, agent }
    }

    /// Returns the address of the server.
    pub fn base(&self) -> &str {
        &self.base
    }

    /// Sends a GET with query parameters.
    pub fn get(&self, path: &str, parameters: &[(&str, &str)]) -> Result<Answer> {
        let request = self
            .agent
            .get(format!("{}{path}", self.base))
            .header("X-Loki-Response-Encoding-Flags", "categorize-labels")
            .query_pairs(parameters.iter().copied());
        read(path, request.call())
    }

    /// Sends a GET and returns the answer as JSON.
    pub fn get_json(&self, path: &str) -> Result<Value> {
        let request = self.agent.get(format!("{}{path}", self.base)).header("Accept", "application/json");
        read(path, request.call())?.json()
    }

    /// Returns the value of a metric, summed over its labels; 0 if the server does not have it.
    pub fn metric(&self, name: &str) -> Result<f64> {
        let body = self.get("/metrics", &[])?.body;
        let text = String::from_utf8_lossy(&body);
        let series = text.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
        let values = series.map(|line| line.rsplit(' ').next().unwrap_or_default().parse::<f64>());
        values.sum::<Result<f64, _>>().with_context(|| format!("{name} is not a number"))
    }

    /// Sends a GET for a tenant.
    pub fn get_as(&self, tenant: &str, path: &str, parameters: &[(&str, &str)]) -> Result<Answer> {
        let request = self
            .agent
            .get(format!("{}{path}", self.base))
            .header("X-Scope-OrgID", tenant)
            .query_pairs(parameters.iter().copied());
        read(path, request.call())
    }

    /// Sends a GET as a user with a password.
    pub fn get_with_password(&self, user: &str, password: &str, path: &str) -> Result<Answer> {
        let credentials = base64::prelude::BASE64_STANDARD.encode(format!("{user}:{password}"));
        let request = self
            .agent
            .get(format!("{}{path}", self.base))
            .header("Authorization", format!("Basic {credentials}"));
        read(path, request.call())
    }

    /// Sends a POST for a tenant.
    pub fn post_as(&self, tenant: &str, path: &str, media_type: &str, body: &[u8]) -> Result<Answer> {
        let request = self
            .agent
            .post(format!("{}{path}", self.base))
            .header("X-Scope-OrgID", tenant)
            .header("Content-Type", media_type);
        read(path, request.send(body))
    }

    /// Sends a POST with query parameters and without a body, for a tenant.
    pub fn post_to(&self, tenant: &str, path: &str, parameters: &[(&str, &str)]) -> Result<Answer> {
        let request = self
            .agent
            .post(format!("{}{path}", self.base))
            .header("X-Scope-OrgID", tenant)
            .query_pairs(parameters.iter().copied());
        read(path, request.send_empty())
    }

    /// Sends a POST with query parameters and without a body.
    pub fn post_with(&self, path: &str, parameters: &[(&str, &str)]) -> Result<Answer> {
        let request = self.agent.post(format!("{}{path}", self.base)).query_pairs(parameters.iter().copied());
        read(path, request.send_empty())
    }

    /// Sends a POST with a body.
    pub fn post(&self, path: &str, media_type: &str, body: &[u8]) -> Result<Answer> {
        let request = self.agent.post(format!("{}{path}", self.base)).header("Content-Type", media_type);
        read(path, request.send(body))
    }

    /// Sends any request. `path` may have a query string.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&str>,
    ) -> Result<Answer> {
        let request = ureq::http::Request::builder().method(method).uri(format!("{}{path}", self.base));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        match body {
            Some(body) => read(path, self.agent.run(request.body(body)?)),
            None => read(path, self.agent.run(request.body(())?)),
        }
    }

    /// Sends one push. [`Pusher`](crate::pusher::Pusher) also retries.
    pub fn push(&self, body: &Body) -> Result<Answer> {
        self.post("/loki/api/v1/push", body.media_type, &body.bytes)
    }

    /// Flushes, so that everything acknowledged before is in the table. Fails if the server refuses.
    pub fn flush(&self) -> Result<()> {
        let answer = self.post("/flush", "text/plain", b"")?;
        match answer.status {
            200..300 => Ok(()),
            status => Err(anyhow!("POST /flush: status {status}: {}", answer.text())),
        }
    }
}

fn read(path: &str, result: Result<ureq::http::Response<ureq::Body>, ureq::Error>) -> Result<Answer> {
    let mut response = result.with_context(|| format!("no answer to {path}"))?;
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    let body = response
        .body_mut()
        .with_config()
        .limit(1 << 30)
        .read_to_vec()
        .with_context(|| format!("no complete answer to {path}"))?;
    Ok(Answer { status, body, headers })
}
