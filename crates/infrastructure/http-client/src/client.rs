//! HTTP client with retries.

use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, HeaderMap, HeaderValue};
use http::{Method, StatusCode};
use reqwest::ClientBuilder;
use reqwest::redirect::{Action, Attempt, Policy};
use rustls::ClientConfig;
use url::Url;

use crate::redaction::{Redaction, printable_host};
use crate::retry::{RetryPolicy, retry_after};

/// Maximum size of a decompressed response body. A page of query results is far smaller.
const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// Longer error messages from a server are truncated.
const MAX_ERROR_MESSAGE_BYTES: usize = 2000;

/// Timeout for establishing a connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// The `User-Agent` header of all requests.
pub const USER_AGENT: &str = concat!("skald/", env!("CARGO_PKG_VERSION"));

/// Loki's status code for blocked ingestion. It is in the 2xx range, so it must be checked explicitly.
pub const STATUS_INGESTION_BLOCKED: u16 = 260;

/// The default headers with which a request may be redirected to another server. Any other may be a credential, such as
/// `X-Api-Key`. `reqwest` itself removes `Authorization` from such a request.
const FORWARDABLE_HEADERS: [&str; 8] = [
    "accept-encoding",
    "authorization",
    "content-encoding",
    "content-type",
    "user-agent",
    "x-prometheus-remote-write-version",
    "x-scope-orgid",
    "x-skald-import",
];

/// A failed request. It contains none of the credentials of the request.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server returned an error status.
    #[error("{path}: server returned {status}: {message}")]
    Status {
        /// The request path.
        path: String,
        /// The response status.
        status: StatusCode,
        /// The error message from the response body.
        message: String,
        /// The delay from the `Retry-After` header.
        retry_after: Option<Duration>,
    },
    /// The connection could not be established.
    #[error("failed to connect to {server}")]
    Connect {
        /// The server's origin: scheme, host and port.
        server: String,
        /// The underlying error.
        source: reqwest::Error,
    },
    /// The connection failed or timed out before the response was complete.
    #[error("incomplete response from {server}")]
    IncompleteResponse {
        /// The server's origin: scheme, host and port.
        server: String,
        /// The underlying error.
        source: reqwest::Error,
    },
    /// The response is malformed or too large.
    #[error("{path}: {reason}")]
    InvalidResponse {
        /// The request path.
        path: String,
        /// Why the response is invalid.
        reason: String,
    },
}

impl Error {
    /// Returns the response status of an [`Error::Status`].
    pub fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Status { status, .. } => Some(*status),
            _ => None,
        }
    }

    /// Returns the delay from the `Retry-After` header, if any.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Status { retry_after, .. } => *retry_after,
            _ => None,
        }
    }
}

/// Settings that apply to all requests of an [`HttpClient`].
#[derive(Clone, Debug)]
pub struct HttpSettings {
    /// Default headers, such as the tenant and credentials.
    pub headers: HeaderMap,
    /// The trusted roots and the client certificate.
    pub tls: ClientConfig,
    /// Whether to send `Accept-Encoding: gzip`.
    pub accept_gzip: bool,
    /// Read timeout for the response headers and for each chunk of the body.
    pub timeout: Duration,
}

impl HttpSettings {
    fn apply_to(&self, builder: ClientBuilder) -> ClientBuilder {
        builder
            .user_agent(USER_AGENT)
            .default_headers(self.headers.clone())
            .tls_backend_preconfigured(self.tls.clone())
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(self.timeout)
            // The `Referer` header would disclose the URL to the target of a redirect.
            .referer(false)
    }
}

/// A request that can be retried.
#[derive(Clone, Debug)]
pub struct Request {
    /// The HTTP method.
    pub method: Method,
    /// The URL, including the query string.
    pub url: Url,
    /// Headers to send in addition to the default headers.
    pub headers: HeaderMap,
    /// The request body.
    pub body: Bytes,
}

/// An HTTP client. Clones share the connection pool.
#[derive(Clone, Debug)]
pub struct HttpClient {
    /// For GET requests. Follows redirects with any status.
    reads: reqwest::Client,
    /// For other methods. Follows only 307 and 308: other redirects turn the request into a GET without a
    /// body, whose success would be mistaken for that of the write.
    writes: reqwest::Client,
    redaction: Arc<Redaction>,
}

impl HttpClient {
    /// Creates a client. It connects on the first request.
    ///
    /// # Errors
    /// Fails if the system proxy settings are invalid.
    pub fn new(settings: HttpSettings) -> Result<Self, reqwest::Error> {
        Self::with_proxy(settings, None)
    }

    /// Creates a client that sends all requests through `proxy`, if given.
    ///
    /// # Errors
    /// Fails if `proxy` or the system proxy settings are invalid.
    pub fn with_proxy(settings: HttpSettings, proxy: Option<&Url>) -> Result<Self, reqwest::Error> {
        let redaction = Redaction::new(&settings.headers, proxy);
        let Some(url) = proxy else { return Self::build(reqwest::Client::builder, settings, redaction) };

        let proxy = reqwest::Proxy::all(url.clone()).map_err(reqwest::Error::without_url)?;
        Self::build(|| reqwest::Client::builder().proxy(proxy.clone()), settings, redaction)
    }

    /// Creates a client that sends all requests to a Unix domain socket, regardless of the host in their URL.
    ///
    /// # Errors
    /// Fails if the settings are invalid.
    pub fn with_unix_socket(settings: HttpSettings, socket: &Path) -> Result<Self, reqwest::Error> {
        let redaction = Redaction::new(&settings.headers, None);
        Self::build(|| reqwest::Client::builder().unix_socket(socket), settings, redaction)
    }

    /// Declares that the caller builds request URLs by appending a public path and query to `base`, so that errors
    /// can show them. By default, any part of a request URL is treated as a possible credential.
    #[must_use]
    pub fn with_base_url(mut self, base: &Url) -> Self {
        Arc::make_mut(&mut self.redaction).base = Some(base.clone());
        self
    }

    fn build(
        builder: impl Fn() -> ClientBuilder,
        mut settings: HttpSettings,
        redaction: Redaction,
    ) -> Result<Self, reqwest::Error> {
        if settings.accept_gzip {
            settings.headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        }

        let has_secrets = settings.headers.keys().any(|name| !FORWARDABLE_HEADERS.contains(&name.as_str()));
        let any_status = Policy::custom(move |attempt| follow(attempt, has_secrets));
        let keep_body = Policy::custom(move |attempt| match attempt.status() {
            StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT => follow(attempt, has_secrets),
            _ => attempt.stop(),
        });
        Ok(Self {
            reads: settings.apply_to(builder()).redirect(any_status).build()?,
            writes: settings.apply_to(builder()).redirect(keep_body).build()?,
            redaction: Arc::new(redaction),
        })
    }

    /// Sends a request, retrying according to `policy`, and returns the body of the successful response.
    /// `on_retry` receives each retried error and the backoff delay.
    ///
    /// # Cancel safety
    /// If the future is dropped, the server may or may not have executed the request.
    ///
    /// # Errors
    /// Returns the last error if it is not retryable or the retries are exhausted.
    pub async fn fetch(
        &self,
        request: &Request,
        policy: &RetryPolicy,
        on_retry: impl Fn(&Error, Duration),
    ) -> Result<Bytes, Error> {
        let mut failures = 0;
        loop {
            let error = match self.fetch_once(request).await {
                Ok(body) => return Ok(body),
                Err(error) => error,
            };

            failures += 1;
            let Some(delay) = policy.next_delay(failures, &error) else { return Err(error) };
            on_retry(&error, delay);
            tokio::time::sleep(delay).await;
        }
    }

    /// Like [`Self::fetch`], without retries.
    ///
    /// # Errors
    /// Same as [`Self::fetch`].
    pub async fn fetch_once(&self, request: &Request) -> Result<Bytes, Error> {
        self.open(request).await?.into_bytes().await
    }

    /// Sends a request once and returns the response, whatever its status.
    ///
    /// # Errors
    /// Fails if the server is unreachable or the connection breaks.
    pub async fn send(&self, request: &Request) -> Result<reqwest::Response, Error> {
        let Request { method, url, headers, body } = request.clone();
        let client = if method == Method::GET { &self.reads } else { &self.writes };
        let response = client.request(method, url).headers(headers).body(body).send().await;
        response.map_err(|error| transport_error(&request.url, error))
    }

    /// Removes the credentials of `request` from an error response, in case the server echoed them.
    pub fn redact(&self, request: &Request, response: String) -> String {
        self.redaction.message(request, response)
    }

    /// Sends a request without retrying, and returns as soon as the response headers arrive. The body may
    /// stream for hours.
    ///
    /// # Errors
    /// Fails if the server is unreachable or returns an error status.
    pub async fn open(&self, request: &Request) -> Result<HttpResponse, Error> {
        let inner = self.send(request).await?;
        let status = inner.status();
        let retry_after = retry_after(inner.headers());
        let response =
            HttpResponse { url: request.url.clone(), path: self.redaction.path(&request.url), inner };
        if status.is_success() && status.as_u16() != STATUS_INGESTION_BLOCKED {
            return Ok(response);
        }

        let path = response.path.clone();
        let body = response.into_bytes().await?;
        let message = self.redact(request, parse_error_body(&body));
        Err(Error::Status { path, status, message, retry_after })
    }
}

/// Follows a redirect, unless that would disclose secret headers to another server.
fn follow(attempt: Attempt<'_>, has_secrets: bool) -> Action {
    if has_secrets && !attempt.previous().iter().all(|url| is_same_server(url, attempt.url())) {
        let host = printable_host(attempt.url()).to_string();
        return attempt.error(format!(
            "refusing to send the configured headers to {host}; if you trust it, configure its URL"
        ));
    }
    Policy::default().redirect(attempt)
}

fn is_same_server(from: &Url, to: &Url) -> bool {
    let has_default_ports = from.port().is_none() && to.port().is_none();
    let is_upgrade = from.host() == to.host() && has_default_ports && to.scheme() == "https";
    is_upgrade || from.origin() == to.origin()
}

/// A response with a streaming body.
#[derive(Debug)]
pub struct HttpResponse {
    url: Url,
    /// The path for error messages.
    path: String,
    inner: reqwest::Response,
}

impl HttpResponse {
    /// Returns the headers of the response.
    pub fn headers(&self) -> &HeaderMap {
        self.inner.headers()
    }

    /// Returns the next chunk of the body, or `None` at its end. This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the connection closes before the body is complete.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        self.inner.chunk().await.map_err(|error| transport_error(&self.url, error))
    }

    /// Reads the entire body and decompresses it if it is gzip-encoded.
    ///
    /// # Errors
    /// Fails if the body is incomplete, exceeds 1 GiB or is invalid gzip.
    pub async fn into_bytes(mut self) -> Result<Bytes, Error> {
        let mut body = Vec::new();
        while let Some(chunk) = self.next_chunk().await? {
            if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(response_too_large(&self.path));
            }
            body.extend_from_slice(&chunk);
        }

        let is_gzip = self.inner.headers().get(CONTENT_ENCODING).is_some_and(|encoding| encoding == "gzip");
        if is_gzip { gunzip(&self.path, &body) } else { Ok(body.into()) }
    }
}

/// Classifies the failure of a request to `url`, and removes the URL from it.
pub fn transport_error(url: &Url, error: reqwest::Error) -> Error {
    let server = format!("{}://{}", url.scheme(), printable_host(url));
    // The URL may contain credentials.
    let source = error.without_url();
    if source.is_connect() {
        Error::Connect { server, source }
    } else {
        Error::IncompleteResponse { server, source }
    }
}

fn response_too_large(path: &str) -> Error {
    let reason = format!("response exceeds {MAX_RESPONSE_BYTES} bytes; request less data at a time");
    Error::InvalidResponse { path: path.to_owned(), reason }
}

fn gunzip(path: &str, body: &[u8]) -> Result<Bytes, Error> {
    let mut decompressed = Vec::new();
    // Read one byte more than the limit, to detect a body that exceeds it.
    let mut reader = flate2::read::MultiGzDecoder::new(body).take(MAX_RESPONSE_BYTES as u64 + 1);
    reader.read_to_end(&mut decompressed).map_err(|error| Error::InvalidResponse {
        path: path.to_owned(),
        reason: format!("failed to decompress gzip response: {error}"),
    })?;

    if decompressed.len() > MAX_RESPONSE_BYTES {
        return Err(response_too_large(path));
    }
    Ok(decompressed.into())
}

/// Extracts the message from an error response body: plain text, or JSON with a `message` or `error` field.
/// Truncates it to about 2,000 bytes.
pub fn parse_error_body(body: &[u8]) -> String {
    let text = json_error_message(body).unwrap_or_else(|| String::from_utf8_lossy(body).trim().to_owned());
    if text.is_empty() {
        return "(no reason given)".into();
    }

    match text.char_indices().find(|(offset, _)| *offset >= MAX_ERROR_MESSAGE_BYTES) {
        Some((offset, _)) => format!("{}…", &text[..offset]),
        None => text,
    }
}

fn json_error_message(body: &[u8]) -> Option<String> {
    let json: serde_json::Value = serde_json::from_slice(body).ok()?;
    let message = json["message"].as_str().or(json["error"].as_str())?;
    Some(message.to_owned())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use axum::Router;
    use axum::routing::any;
    use skald_testkit::http::{scripted_router, serve};

    use super::*;
    use crate::test_client::{POLICY, client};

    async fn fetch(url: Url) -> Result<Bytes, Error> {
        let request = Request { method: Method::GET, url, headers: HeaderMap::new(), body: Bytes::new() };
        client().fetch(&request, &POLICY, |_, _| {}).await
    }

    #[tokio::test]
    async fn retries_transient_errors() {
        let (router, calls) = scripted_router(&[429, 503, 500]);
        assert_eq!(fetch(serve(router).await).await.unwrap(), "done");
        assert_eq!(calls.load(Ordering::SeqCst), 4);
    }

    #[tokio::test]
    async fn returns_server_error_after_last_retry() {
        let (router, calls) = scripted_router(&[429; 9]);
        let error = fetch(serve(router).await).await.unwrap_err();
        assert_eq!(error.to_string(), "/<secret>: server returned 429 Too Many Requests: not now");
        assert_eq!(calls.load(Ordering::SeqCst), 4);
    }

    #[tokio::test]
    async fn does_not_retry_permanent_error() {
        let (router, calls) = scripted_router(&[400]);
        let error = fetch(serve(router).await).await.unwrap_err();
        assert_eq!((error.status(), calls.load(Ordering::SeqCst)), (Some(StatusCode::BAD_REQUEST), 1));
    }

    #[tokio::test]
    async fn decompresses_gzip_response() {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        std::io::Write::write_all(&mut encoder, b"plain").unwrap();
        let body = encoder.finish().unwrap();
        let handler = any(move || async move { ([("Content-Encoding", "gzip")], body) });
        assert_eq!(fetch(serve(Router::new().route("/x", handler)).await).await.unwrap(), "plain");
    }

    #[tokio::test]
    async fn connect_error_names_server() {
        let error = fetch("http://127.0.0.1:1/x".parse().unwrap()).await.unwrap_err();
        assert_eq!(error.to_string(), "failed to connect to http://127.0.0.1:1");
    }

    #[test]
    fn extracts_and_truncates_error_message() {
        assert_eq!(parse_error_body(b"parse error\n"), "parse error");
        assert_eq!(parse_error_body(br#"{"message":"no","x":1}"#), "no");
        assert_eq!(parse_error_body(b""), "(no reason given)");
        assert!(parse_error_body("ä".repeat(5000).as_bytes()).len() < 2010);
    }
}
