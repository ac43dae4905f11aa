//! The attacker's client for the server under test.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use skald_harness::clock;
use skald_harness::server::{Client, Response, Setup};

/// The attacker's tenant ID.
pub(super) const ATTACKER: &str = "attacker";

/// The server under attack.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) client: Client,
    /// Bound only if the attack's configuration enables gossip.
    pub(super) gossip: SocketAddr,
    setup: Setup,
}

impl Target {
    pub(super) fn new(setup: &Setup, gossip: u16) -> Self {
        let gossip = SocketAddr::from((Ipv4Addr::LOCALHOST, gossip));
        Self { client: setup.client(), gossip, setup: setup.clone() }
    }

    /// Opens a raw TCP connection, for requests that a normal client cannot send.
    pub(super) fn connect(&self) -> Result<TcpStream> {
        let stream = TcpStream::connect((&*self.setup.host, self.setup.port)).context("failed to connect")?;
        stream.set_read_timeout(Some(Duration::from_secs(60))).context("failed to set a timeout")?;
        Ok(stream)
    }

    /// Prepares a second, unmonitored server with a different configuration. Does not start it.
    pub(super) fn secondary_setup(&self, config: &str) -> Result<Setup> {
        Setup::new(&self.setup.binary, &self.setup.directory.join("further"), config)
    }

    /// Sends a request without a body. `headers` has the request line and all headers but `Connection`.
    pub(super) fn send_raw(&self, headers: &str) -> Result<Response> {
        let mut stream = self.connect()?;
        let request = format!("{}\r\nConnection: close\r\n\r\n", headers.trim_end().replace('\n', "\r\n"));
        stream.write_all(request.as_bytes()).context("failed to send")?;
        let mut text = String::new();
        stream.read_to_string(&mut text).context("failed to read the response")?;
        parse_response(&text)
    }

    /// Pushes entries to the stream `{app="x"}`, one second apart and ending just before now.
    pub(super) fn push(&self, lines: &[&str]) -> Result<()> {
        let start = clock::now() - lines.len() as i64 * 1_000_000_000;
        let entry =
            |(n, line): (i64, &&str)| serde_json::json!([(start + n * 1_000_000_000).to_string(), line]);
        let values: Vec<_> = (0..).zip(lines).map(entry).collect();
        let body = serde_json::json!({"streams": [{"stream": {"app": "x"}, "values": values}]}).to_string();
        let response =
            self.client.post_as(ATTACKER, "/loki/api/v1/push", "application/json", body.as_bytes())?;
        super::tenants::expect_204("valid push", &response)
    }

    /// Sends a query as a form-encoded POST, which allows longer queries than a URL.
    pub(super) fn post_query(&self, path: &str, name: &str, query: &str) -> Result<Response> {
        let escaped: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let body = format!("{name}={escaped}&since=1h");
        self.client.post_as(ATTACKER, path, "application/x-www-form-urlencoded", body.as_bytes())
    }

    /// Runs a range query over the last hour.
    pub(super) fn query(&self, query: &str) -> Result<Response> {
        self.client.get_as(ATTACKER, "/loki/api/v1/query_range", &[("query", query), ("since", "1h")])
    }
}

/// Parses the status and body of a raw HTTP response.
pub(super) fn parse_response(text: &str) -> Result<Response> {
    let status = text.split(' ').nth(1).and_then(|status| status.parse().ok());
    let status = status.context("response has no status code")?;
    let body = text.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    Ok(Response { status, body: body.into(), ..Response::default() })
}

/// Fails unless the response is a 4xx whose body contains `reason`, usually the name of the exceeded limit.
pub(super) fn expect_rejection(response: &Response, reason: &str) -> Result<()> {
    let text = response.text();
    if !(400..500).contains(&response.status) || !text.contains(reason) {
        bail!("expected a 4xx that mentions {reason:?}, got status {}: {text}", response.status);
    }
    Ok(())
}
