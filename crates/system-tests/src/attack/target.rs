//! The server as an attacker sees it.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use skald_harness::clock;
use skald_harness::server::{Answer, Client, Setup};

/// The tenant of the attacker.
pub(super) const ATTACKER: &str = "attacker";

/// A server that is attacked.
#[derive(Debug)]
pub(super) struct Target {
    client: Client,
    address: (String, u16),
    gossip: SocketAddr,
    setup: Setup,
}

impl Target {
    pub(super) fn new(setup: &Setup, gossip: u16) -> Self {
        let gossip = SocketAddr::from((Ipv4Addr::LOCALHOST, gossip));
        Self {
            client: setup.client(),
            address: (setup.host.clone(), setup.port),
            gossip,
            setup: setup.clone(),
        }
    }

    /// Returns a client for other calls than those below.
    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Opens a connection, for requests that no client would send.
    pub(super) fn connect(&self) -> Result<TcpStream> {
        let stream =
            TcpStream::connect((self.address.0.as_str(), self.address.1)).context("no connection")?;
        stream.set_read_timeout(Some(Duration::from_secs(60))).context("failed to set a timeout")?;
        Ok(stream)
    }

    /// Returns a further server with another configuration, not started yet. Nobody watches it.
    pub(super) fn further(&self, config: &str) -> Result<Setup> {
        Setup::new(&self.setup.binary, &self.setup.directory.join("further"), config)
    }

    /// Returns the address of its gossip, for attacks whose configuration makes it a member.
    pub(super) fn gossip(&self) -> SocketAddr {
        self.gossip
    }

    /// Sends a request as it stands, without a body, and returns the status. `head` has the method, the path and the headers
    /// except `Connection`.
    pub(super) fn send(&self, head: &str) -> Result<Answer> {
        let mut stream = self.connect()?;
        let request = format!("{}\r\nConnection: close\r\n\r\n", head.trim_end().replace('\n', "\r\n"));
        stream.write_all(request.as_bytes()).context("failed to send")?;
        let mut text = String::new();
        stream.read_to_string(&mut text).context("no complete answer")?;
        let status = text.split(' ').nth(1).and_then(|status| status.parse().ok());
        let body = text.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        Ok(Answer {
            status: status.context("an answer without a status")?,
            body: body.into(),
            ..Answer::default()
        })
    }

    /// Pushes entries of the stream `{app="x"}`, one second apart, the last of them now.
    pub(super) fn push(&self, lines: &[&str]) -> Result<()> {
        let start = clock::now() - lines.len() as i64 * 1_000_000_000;
        let values: Vec<_> = lines
            .iter()
            .enumerate()
            .map(|(index, line)| {
                serde_json::json!([(start + index as i64 * 1_000_000_000).to_string(), line])
            })
            .collect();
        let body = serde_json::json!({"streams": [{"stream": {"app": "x"}, "values": values}]}).to_string();
        let answer =
            self.client.post_as(ATTACKER, "/loki/api/v1/push", "application/json", body.as_bytes())?;
        match answer.status {
            204 => Ok(()),
            status => bail!("a normal push got status {status}: {}", answer.text()),
        }
    }

    /// Asks by a form, which has room for long queries.
    pub(super) fn post_query(&self, path: &str, name: &str, query: &str) -> Result<Answer> {
        let escaped: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let body = format!("{name}={escaped}&since=1h");
        self.client.post_as(ATTACKER, path, "application/x-www-form-urlencoded", body.as_bytes())
    }

    /// Asks a query over the last hour.
    pub(super) fn query(&self, query: &str) -> Result<Answer> {
        self.client.get_as(ATTACKER, "/loki/api/v1/query_range", &[("query", query), ("since", "1h")])
    }
}

/// Fails unless the answer is a refusal (4xx) that contains `reason`: the limit that was met.
pub(super) fn expect_refusal(answer: &Answer, reason: &str) -> Result<()> {
    let text = answer.text();
    if !(400..500).contains(&answer.status) || !text.contains(reason) {
        bail!("status {} instead of a refusal that names {reason:?}: {text}", answer.status);
    }
    Ok(())
}
