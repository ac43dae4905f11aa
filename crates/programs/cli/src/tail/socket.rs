//! WebSocket client for the tail endpoint, with keepalive pings.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _};
use http::{HeaderValue, header};
use rustls::pki_types::ServerName;
use skald_http_client::{CONNECT_TIMEOUT, USER_AGENT, is_retryable_status, parse_error_body, retry_after};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::handshake::client::{Request, Response};
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{self, Message};
use url::Url;

use crate::http::{Client, categorize_labels_header};

/// The client sends a ping after this much idle time, and disconnects after twice as much.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A retryable failure: the connection closed or could not be established.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub(super) struct Disconnect {
    reason: String,
    /// The delay from the server's `Retry-After` header.
    pub(super) retry_after: Option<Duration>,
    /// The server closed the connection normally, so the client can reconnect without backoff.
    pub(super) is_graceful: bool,
}

impl Disconnect {
    pub(super) fn new(reason: String) -> Self {
        Self { reason, retry_after: None, is_graceful: false }
    }
}

/// Returns the error for a response that refuses the upgrade. It is a [`Disconnect`] if a retry may succeed.
fn refusal(path: &str, response: &Response) -> anyhow::Error {
    let status = response.status();
    let text = parse_error_body(response.body().as_deref().unwrap_or_default());
    let reason = format!("{path}: server returned {status}: {text}");
    if !is_retryable_status(status) {
        return anyhow::Error::msg(reason);
    }
    Disconnect { retry_after: retry_after(response.headers()), ..Disconnect::new(reason) }.into()
}

trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

/// An open WebSocket connection.
pub(super) struct Socket {
    stream: WebSocketStream<Box<dyn Transport>>,
}

impl Socket {
    /// Connects and performs the WebSocket handshake. The error is a [`Disconnect`] if a retry may succeed.
    pub(super) async fn open(client: &Client, path: &str, parameters: &[(&str, String)]) -> Result<Self> {
        let mut url = client.url(path);
        url.query_pairs_mut().extend_pairs(parameters);
        let origin = format!("{}://{}", url.scheme(), skald_http_client::printable_host(&url));

        let Ok(connected) = timeout(CONNECT_TIMEOUT, connect(client, &url)).await else {
            let reason = format!("failed to connect to {origin} within {CONNECT_TIMEOUT:?}");
            bail!(Disconnect::new(reason));
        };
        let transport = connected
            .map_err(|error| Disconnect::new(format!("failed to connect to {origin}: {error:#}")))?;

        let request = upgrade_request(client, &url)?;
        let handshake = tokio_tungstenite::client_async(request, transport);
        let Ok(upgraded) = timeout(CONNECT_TIMEOUT, handshake).await else {
            let reason = format!("WebSocket handshake with {origin} timed out after {CONNECT_TIMEOUT:?}");
            bail!(Disconnect::new(reason));
        };

        match upgraded {
            Ok((stream, _)) => Ok(Self { stream }),
            Err(tungstenite::Error::Http(response)) => Err(refusal(path, &response)),
            Err(error) => {
                bail!(Disconnect::new(format!("WebSocket handshake with {origin} failed: {error}")))
            }
        }
    }

    /// Returns the payload of the next text or binary message.
    pub(super) async fn next_message(&mut self) -> Result<Bytes, Disconnect> {
        let mut ping_sent = false;
        loop {
            let message = match timeout(IDLE_TIMEOUT, self.stream.next()).await {
                Ok(Some(Ok(message))) => message,
                Ok(Some(Err(error))) => {
                    return Err(Disconnect::new(format!("connection error: {error}")));
                }
                Ok(None) => return Err(Disconnect::new("connection closed".into())),
                Err(_) if ping_sent => return Err(Disconnect::new("keepalive ping timed out".into())),
                Err(_) => {
                    ping_sent = true;
                    if let Err(error) = self.stream.send(Message::Ping(Bytes::new())).await {
                        return Err(Disconnect::new(format!("connection error: {error}")));
                    }
                    continue;
                }
            };

            match message {
                Message::Text(text) => return Ok(text.into()),
                Message::Binary(bytes) => return Ok(bytes),
                Message::Close(frame) => return Err(close_frame_to_disconnect(frame)),
                Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => ping_sent = false,
            }
        }
    }
}

fn upgrade_request(client: &Client, url: &Url) -> Result<Request> {
    let scheme = if url.scheme() == "https" { "wss" } else { "ws" };
    let address = url.as_str().replacen(url.scheme(), scheme, 1);
    let mut request = address.into_client_request().context("invalid WebSocket URL")?;

    let headers = request.headers_mut();
    headers.extend(client.settings().headers.clone());
    // Backfill queries send this header too. Their entries must look the same to be recognized as duplicates.
    headers.extend(categorize_labels_header());
    headers.insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
    Ok(request)
}

fn close_frame_to_disconnect(frame: Option<CloseFrame>) -> Disconnect {
    match frame {
        Some(CloseFrame { code: CloseCode::Normal | CloseCode::Away, reason }) => {
            let suffix = if reason.is_empty() { String::new() } else { format!(": {reason}") };
            let reason = format!("server closed the connection{suffix}");
            Disconnect { is_graceful: true, ..Disconnect::new(reason) }
        }
        Some(CloseFrame { code, reason }) => {
            Disconnect::new(format!("server closed the connection with code {code}: {reason}"))
        }
        None => Disconnect::new("server closed the connection".into()),
    }
}

async fn connect(client: &Client, url: &Url) -> Result<Box<dyn Transport>> {
    let host = url.host_str().context("server URL has no host")?;
    let port = url.port_or_known_default().context("server URL has no port")?;
    let unbracketed = host.trim_start_matches('[').trim_end_matches(']');

    let tcp = TcpStream::connect((unbracketed, port)).await?;
    tcp.set_nodelay(true)?;
    if url.scheme() != "https" {
        return Ok(Box::new(tcp));
    }

    let name = ServerName::try_from(unbracketed.to_owned()).context("invalid TLS server name")?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(client.tls().clone()));
    Ok(Box::new(connector.connect(name, tcp).await?))
}
