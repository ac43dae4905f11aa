//! `skald health`: a readiness probe for containers without a shell.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use http::HeaderValue;
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};
use skald_client::TlsFlags;
use skald_secret::SecretUrl;

use crate::config::env_var;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Succeeds if a GET request to `url` returns 200 or 204.
pub(crate) fn check(url: &SecretUrl, tls: &TlsFlags) -> Result<()> {
    request("GET", url, None, tls, TIMEOUT)
}

/// Sends a request without a body. Succeeds if the response is 200 or 204 and arrives within `timeout`.
pub(crate) fn request(
    method: &str,
    url: &SecretUrl,
    authorization: Option<&HeaderValue>,
    tls: &TlsFlags,
    timeout: Duration,
) -> Result<()> {
    let (rest, port, is_tls) = match url.expose().split_once("://") {
        Some(("http", rest)) => (rest, 80, false),
        Some(("https", rest)) => (rest, 443, true),
        _ => bail!("invalid URL {url}: expected http:// or https://"),
    };
    let (host, path) = rest.split_once('/').unwrap_or((rest, "ready"));
    let host_and_port = if host.contains(':') { host.to_owned() } else { format!("{host}:{port}") };
    let address = host_and_port
        .to_socket_addrs()
        .with_context(|| format!("failed to resolve the host of {url}"))?
        .next();
    let address = address.with_context(|| format!("no address found for {url}"))?;
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)
        .with_context(|| format!("failed to connect to {address}"))?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let mut request =
        format!("{method} /{path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n").into_bytes();
    if let Some(value) = authorization {
        request.extend([b"Authorization: ".as_slice(), value.as_bytes(), b"\r\n"].concat());
    }
    request.extend(b"\r\n");
    let response = if is_tls {
        send_request(wrap_tls(stream, &host_and_port, tls)?, &request)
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

fn send_request(mut stream: impl Read + Write, request: &[u8]) -> io::Result<String> {
    stream.write_all(request)?;
    let mut response = String::new();
    stream.take(64 << 10).read_to_string(&mut response)?;
    Ok(response)
}

fn wrap_tls(stream: TcpStream, host_and_port: &str, flags: &TlsFlags) -> Result<impl Read + Write + use<>> {
    let config = flags.config(env_var)?;
    let host = host_and_port.rsplit_once(':').map_or(host_and_port, |(host, _)| host);
    let name = ServerName::try_from(host.trim_start_matches('[').trim_end_matches(']').to_owned())
        .with_context(|| format!("invalid TLS server name {host}"))?;
    Ok(StreamOwned::new(ClientConnection::new(Arc::new(config), name)?, stream))
}
