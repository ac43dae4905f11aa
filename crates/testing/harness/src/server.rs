//! Starts a Skald server under test and sends HTTP requests to it.

use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine as _;
use serde_json::Value;

use crate::process::{Process, TIMEOUT};
use crate::push::Body;
use crate::workspace;

/// The launch configuration of a server. The port stays the same across restarts.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Path of the `skald` binary.
    pub binary: PathBuf,
    /// The HTTP listen address.
    pub host: String,
    /// The HTTP listen port.
    pub port: u16,
    /// A command prefix for starting the server, such as `ip netns exec NAME`. May be empty.
    pub launcher: Vec<String>,
    /// The directory that holds `data/`, `config.yaml` and `server.log`.
    pub directory: PathBuf,
    /// Additional environment variables.
    pub environment: Vec<(String, String)>,
}

impl Setup {
    /// Writes `config` (YAML) to `directory` and picks a free port. Does not start the server.
    pub fn new(binary: &Path, directory: &Path, config: &str) -> Result<Self> {
        workspace::create_dir(directory)?;
        std::fs::write(directory.join("config.yaml"), config).context("failed to write the configuration")?;
        Ok(Self {
            binary: binary.to_owned(),
            host: "127.0.0.1".to_owned(),
            port: free_port()?,
            launcher: Vec::new(),
            directory: directory.to_owned(),
            environment: Vec::new(),
        })
    }

    /// Returns the server's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Runs a CLI command that accesses the tables without a server, and returns its stdout.
    pub fn run_command(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(&self.binary);
        command.args(arguments).arg("--data").arg(self.data_dir());
        workspace::output(command.arg("--config.file").arg(self.directory.join("config.yaml")))
    }

    /// Runs `skald table check --rows`. Fails if a block is missing or corrupt, or if its rows do not match
    /// the Delta log.
    pub fn check_table(&self) -> Result<String> {
        self.run_command(&["table", "check", "--rows"]).context("table check failed")
    }

    /// Returns the log of all processes started with this setup.
    pub fn log(&self) -> Result<String> {
        std::fs::read_to_string(self.directory.join("server.log")).context("failed to read the log")
    }

    /// Returns the base URL of the HTTP API.
    pub fn base_url(&self) -> String {
        format!("http://{}:{}", self.host, self.port)
    }

    /// Returns a client that remains valid across restarts.
    pub fn client(&self) -> Client {
        Client::new(self.base_url())
    }

    /// Starts the process and returns without waiting for it to be ready.
    pub fn spawn(&self) -> Result<Process> {
        let mut command = match self.launcher.split_first() {
            Some((program, arguments)) => {
                let mut command = Command::new(program);
                command.args(arguments).arg(&self.binary);
                command
            }
            None => Command::new(&self.binary),
        };
        command.args(["serve", "--listen", &format!("{}:{}", self.host, self.port)]);
        command.arg("--data").arg(self.data_dir());
        command.arg("--config.file").arg(self.directory.join("config.yaml"));
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        Process::spawn(&mut command, &self.directory.join("server.log"))
    }

    /// Starts the process and waits until it is ready.
    pub fn start(&self) -> Result<Process> {
        let mut server = self.spawn()?;
        self.wait_ready(&mut server, TIMEOUT)?;
        Ok(server)
    }

    /// Waits until `/ready` returns 200.
    pub fn wait_ready(&self, server: &mut Process, timeout: Duration) -> Result<()> {
        let client = self.client();
        let is_ready = || client.get("/ready", &[]).is_ok_and(|response| response.status == 200);
        server.wait_for("readiness", timeout, |_| is_ready().then_some(()))
    }
}

/// Returns an unused port below Linux's ephemeral port range. Inside that range, a client connecting to a
/// stopped server could be assigned the server's port as its source port and block the restart.
pub fn free_port() -> Result<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    const PORTS: Range<u16> = 12_000..32_000;
    // Start at an offset derived from the PID and advance in strides, so that test processes with adjacent
    // PIDs probe different ports.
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

/// An HTTP response with any status.
#[derive(Debug, Default)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The body.
    pub body: Vec<u8>,
    /// The headers.
    pub headers: ureq::http::HeaderMap,
}

impl Response {
    /// Returns the first 400 bytes of the body, for error messages.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body[..self.body.len().min(400)]).trim_end().to_owned()
    }

    /// Parses the body as JSON. Fails if the status is not 200.
    pub fn json(&self) -> Result<Value> {
        ensure!(self.status == 200, "status {}: {}", self.status, self.text());
        serde_json::from_slice(&self.body).with_context(|| format!("invalid JSON: {}", self.text()))
    }
}

/// A blocking HTTP client. Methods that return a [`Response`] fail only on transport errors.
#[derive(Clone, Debug)]
pub struct Client {
    base_url: String,
    agent: ureq::Agent,
}

impl Client {
    /// Creates a client for the server at `base_url`.
    pub fn new(base_url: String) -> Self {
        let config = ureq::Agent::config_builder().timeout_global(Some(TIMEOUT)).http_status_as_error(false);
        Self { base_url, agent: config.build().into() }
    }

    /// Returns the server's base URL.
    pub fn base_url(&self) -> &str {
        &self.base_url
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base_url)
    }

    /// Sends a GET with query parameters. Requests the `categorize-labels` encoding, which returns structured
    /// metadata apart from stream labels.
    pub fn get(&self, path: &str, parameters: &[(&str, &str)]) -> Result<Response> {
        let request = self.agent.get(self.url(path)).query_pairs(parameters.iter().copied());
        let request = request.header("X-Loki-Response-Encoding-Flags", "categorize-labels");
        read_response(path, request.call())
    }

    /// Sends a GET and parses the response as JSON.
    pub fn get_json(&self, path: &str) -> Result<Value> {
        let request = self.agent.get(self.url(path)).header("Accept", "application/json");
        read_response(path, request.call())?.json()
    }

    /// Returns the sum of all series of a metric, or 0 if the server does not export it.
    pub fn metric(&self, name: &str) -> Result<f64> {
        let body = self.get("/metrics", &[])?.body;
        let text = String::from_utf8_lossy(&body);
        let series = text.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
        let values = series.map(|line| line.rsplit(' ').next().unwrap_or_default().parse::<f64>());
        values.sum::<Result<f64, _>>().with_context(|| format!("{name} is not a number"))
    }

    /// Sends a GET as `tenant`.
    pub fn get_as(&self, tenant: &str, path: &str, parameters: &[(&str, &str)]) -> Result<Response> {
        let request = self.agent.get(self.url(path)).header("X-Scope-OrgID", tenant);
        read_response(path, request.query_pairs(parameters.iter().copied()).call())
    }

    /// Sends a GET with HTTP basic authentication.
    pub fn get_with_basic_auth(&self, user: &str, password: &str, path: &str) -> Result<Response> {
        let credentials = base64::prelude::BASE64_STANDARD.encode(format!("{user}:{password}"));
        let request = self.agent.get(self.url(path)).header("Authorization", format!("Basic {credentials}"));
        read_response(path, request.call())
    }

    /// Sends a POST with a body as `tenant`.
    pub fn post_as(&self, tenant: &str, path: &str, media_type: &str, body: &[u8]) -> Result<Response> {
        let request = self.agent.post(self.url(path)).header("X-Scope-OrgID", tenant);
        read_response(path, request.header("Content-Type", media_type).send(body))
    }

    /// Sends a POST with query parameters and no body as `tenant`.
    pub fn post_params_as(&self, tenant: &str, path: &str, parameters: &[(&str, &str)]) -> Result<Response> {
        let request = self.agent.post(self.url(path)).header("X-Scope-OrgID", tenant);
        read_response(path, request.query_pairs(parameters.iter().copied()).send_empty())
    }

    /// Sends a POST with query parameters and no body.
    pub fn post_params(&self, path: &str, parameters: &[(&str, &str)]) -> Result<Response> {
        let request = self.agent.post(self.url(path)).query_pairs(parameters.iter().copied());
        read_response(path, request.send_empty())
    }

    /// Sends a POST with a body.
    pub fn post(&self, path: &str, media_type: &str, body: &[u8]) -> Result<Response> {
        let request = self.agent.post(self.url(path)).header("Content-Type", media_type);
        read_response(path, request.send(body))
    }

    /// Sends an arbitrary request. `path` may include a query string.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&str>,
    ) -> Result<Response> {
        let request = ureq::http::Request::builder().method(method).uri(self.url(path));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        match body {
            Some(body) => read_response(path, self.agent.run(request.body(body)?)),
            None => read_response(path, self.agent.run(request.body(())?)),
        }
    }

    /// Sends a push request without retries. See [`Pusher`](crate::pusher::Pusher) for a retrying client.
    pub fn push(&self, body: &Body) -> Result<Response> {
        self.post("/loki/api/v1/push", body.media_type, &body.bytes)
    }

    /// Flushes all acknowledged entries to the table. Fails if the status is not 2xx.
    pub fn flush(&self) -> Result<()> {
        let response = self.post("/flush", "text/plain", b"")?;
        let status = response.status;
        ensure!((200..300).contains(&status), "POST /flush: status {status}: {}", response.text());
        Ok(())
    }
}

fn read_response(
    path: &str,
    result: Result<ureq::http::Response<ureq::Body>, ureq::Error>,
) -> Result<Response> {
    let mut response = result.with_context(|| format!("request to {path} failed"))?;
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    let body = response.body_mut().with_config().limit(1 << 30).read_to_vec();
    let body = body.with_context(|| format!("failed to read response from {path}"))?;
    Ok(Response { status, body, headers })
}
