//! `skald health`: a readiness probe for containers without a shell.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use http::HeaderValue;
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};
use skald_cli::{TlsFlags, with_scheme};
use skald_runtime::env_var;
use skald_secret::SecretUrl;
use url::{Position, Url};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The rest of a longer response is not read.
const MAX_RESPONSE_BYTES: u64 = 64 << 10;

#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Server URL, including any path prefix but without /ready. SKALD_ADDR does not apply.
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:3100")]
    addr: SecretUrl,
    /// Loki's flag, which takes the URL of the readiness endpoint itself.
    #[arg(long = "health.url", hide = true)]
    readiness_url: Option<SecretUrl>,
    #[command(flatten)]
    tls: TlsFlags,
}

/// Succeeds if the server's readiness endpoint returns 200 or 204.
pub(crate) fn run(args: &HealthArgs) -> Result<()> {
    let url = match &args.readiness_url {
        Some(url) => url.clone(),
        None => format!("{}/ready", with_scheme(&args.addr).expose().trim_end_matches('/')).into(),
    };
    request("GET", &url, None, &args.tls, TIMEOUT)
}

/// Sends a request without a body. Succeeds if the response is 200 or 204 and arrives within `timeout`.
pub(super) fn request(
    method: &str,
    url: &SecretUrl,
    authorization: Option<&HeaderValue>,
    tls: &TlsFlags,
    timeout: Duration,
) -> Result<()> {
    let Some(endpoint) = Url::parse(url.expose()).ok().filter(|url| matches!(url.scheme(), "http" | "https"))
    else {
        bail!("invalid URL {url}: expected http:// or https://");
    };
    let addresses =
        endpoint.socket_addrs(|| None).with_context(|| format!("failed to resolve the host of {url}"))?;
    let address = addresses.first().with_context(|| format!("no address found for {url}"))?;
    let stream = TcpStream::connect_timeout(address, TIMEOUT)
        .with_context(|| format!("failed to connect to {address}"))?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(TIMEOUT))?;

    let request = encode_request(method, &endpoint, authorization);
    let response = if endpoint.scheme() == "https" {
        send_request(wrap_tls(stream, endpoint.host_str().unwrap_or_default(), tls)?, &request)
    } else {
        send_request(stream, &request)
    };
    let response = response.with_context(|| format!("no response from {url}"))?;

    let (headers, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    let status_line = headers.lines().next().unwrap_or("(empty)");
    match headers.split_whitespace().nth(1) {
        Some("200" | "204") => Ok(()),
        _ => bail!("unexpected response from {url}: {status_line} {}", body.trim()),
    }
}

fn encode_request(method: &str, url: &Url, authorization: Option<&HeaderValue>) -> Vec<u8> {
    let authority = &url[Position::BeforeHost..Position::AfterPort];
    let path = if url.path() == "/" { "/ready" } else { &url[Position::BeforePath..Position::AfterQuery] };
    let mut request =
        format!("{method} {path} HTTP/1.1\r\nHost: {authority}\r\nConnection: close\r\n").into_bytes();
    if let Some(value) = authorization {
        request.extend([b"Authorization: ".as_slice(), value.as_bytes(), b"\r\n"].concat());
    }
    request.extend(b"\r\n");
    request
}

fn send_request(mut stream: impl Read + Write, request: &[u8]) -> io::Result<String> {
    stream.write_all(request)?;
    let mut response = String::new();
    match stream.take(MAX_RESPONSE_BYTES).read_to_string(&mut response) {
        // This is how a socket reports its timeout, as "Resource temporarily unavailable".
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(io::ErrorKind::TimedOut.into()),
        result => result.map(|_| response),
    }
}

fn wrap_tls(stream: TcpStream, host: &str, flags: &TlsFlags) -> Result<impl Read + Write + use<>> {
    let config = flags.config(env_var)?;
    let name = ServerName::try_from(host.trim_start_matches('[').trim_end_matches(']').to_owned())
        .with_context(|| format!("invalid TLS server name {host}"))?;
    Ok(StreamOwned::new(ClientConnection::new(Arc::new(config), name)?, stream))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_the_readiness_path_unless_there_is_another() {
        for (url, expected) in [
            ("http://localhost:3100", "GET /ready HTTP/1.1\r\nHost: localhost:3100\r\n"),
            ("https://[::1]/logs/ready", "GET /logs/ready HTTP/1.1\r\nHost: [::1]\r\n"),
        ] {
            assert!(
                encode_request("GET", &url.parse().unwrap(), None).starts_with(expected.as_bytes()),
                "{url}"
            );
        }
    }
}
