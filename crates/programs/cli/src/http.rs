//! HTTP client for the Loki API, with retries and exponential backoff.

use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use rustls::ClientConfig;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skald_http_client::{Error, HttpClient, HttpSettings, Request, RetryPolicy};
use skald_mcp::Reply;
use skald_runtime::Backoff;
use skald_secret::Secret;
use skald_sender::{EncodedBatch, PUSH_PATH, PushClient};
use url::Url;

use crate::connection::{Connection, CredentialFlags, Settings};
use crate::reporter::Reporter;

/// Request header that makes Skald accept entries of any age. Other servers ignore it.
pub(crate) const IMPORT_HEADER: &str = "x-skald-import";
const BACKOFF: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(30) };

/// Which failures are retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryMode {
    /// Send the request once.
    Never,
    /// Fail on the first connection error. Used by interactive commands.
    FailFast,
    /// Like [`RetryMode::FailFast`], but also fail on the first timeout, so that the caller can ask for less.
    ExceptTimeouts,
    /// Retry connection errors, so that a long-running command survives a server restart.
    WaitForServer,
}

/// The part of a JSON response that says why it is approximate or incomplete.
#[derive(Deserialize)]
struct Warnings {
    warnings: Vec<String>,
}

/// A Loki API client bound to one server and one set of credentials. Reports prolonged retries on stderr.
#[derive(Clone, Debug)]
pub struct Client {
    http: HttpClient,
    settings: Settings,
    tls: ClientConfig,
    reporter: Reporter,
}

impl Client {
    /// Creates a client. It connects lazily, on the first request.
    pub(crate) fn new(settings: Settings, reporter: Reporter) -> anyhow::Result<Self> {
        let tls = settings.tls.clone().into_config()?;
        let http = HttpClient::new(HttpSettings {
            headers: settings.headers.clone(),
            tls: tls.clone(),
            accept_gzip: settings.compress,
            timeout: settings.timeout,
        });
        let http = http.context("failed to set up the HTTP client")?.with_base_url(&settings.address);
        Ok(Self { http, settings, tls, reporter })
    }

    /// Creates a client for `tenant` of a server that the caller started, which takes `token`. Ignores the environment.
    ///
    /// # Errors
    /// Fails if `token` or `tenant` cannot be the value of a header.
    pub fn for_local_server(
        address: std::net::SocketAddr,
        token: &Secret,
        tenant: &str,
    ) -> anyhow::Result<Self> {
        let credentials = CredentialFlags { bearer_token: Some(token.clone()), ..CredentialFlags::default() };
        let tenant = Some(tenant.to_owned());
        let connection = Connection { tenant, credentials, ..Connection::for_local_server(address) };
        Self::new(connection.resolve(|_| None)?, Reporter::new(true))
    }

    /// Sends a GET request and returns the response body. Transient failures are retried.
    ///
    /// # Errors
    /// Returns an error if the server is unreachable, rejects the request, or still fails after all retries.
    pub async fn get(&self, path: &str, parameters: &[(&str, String)]) -> Result<Bytes, Error> {
        self.get_with_retries(path, parameters, RetryMode::FailFast).await
    }

    /// Returns `true` if the requests name a tenant.
    pub(crate) fn has_tenant(&self) -> bool {
        self.settings.headers.contains_key("x-scope-orgid")
    }

    /// Returns the tenant that the requests name.
    pub(crate) fn tenant(&self) -> Option<&str> {
        self.settings.headers.get("x-scope-orgid")?.to_str().ok()
    }

    /// Returns a new client with a copy of the settings, modified by `update`.
    pub(crate) fn with_settings(&self, update: impl FnOnce(&mut Settings)) -> anyhow::Result<Self> {
        let mut settings = self.settings.clone();
        update(&mut settings);
        Self::new(settings, self.reporter.clone())
    }

    /// Returns a client that marks its pushes with [`IMPORT_HEADER`]. Skald notifies nobody of entries that are `is_history`.
    pub(crate) fn for_imports(&self, is_history: bool) -> anyhow::Result<Self> {
        self.with_settings(|settings| {
            settings
                .headers
                .insert(IMPORT_HEADER, HeaderValue::from_static(if is_history { "true" } else { "live" }));
        })
    }

    /// Like [`Client::get`], but without retries.
    pub(crate) async fn get_once(&self, path: &str, parameters: &[(&str, String)]) -> Result<Bytes, Error> {
        self.get_with_retries(path, parameters, RetryMode::Never).await
    }

    /// Like [`Client::get`], but also retries if the server is unreachable.
    ///
    /// # Errors
    /// Returns an error if the server rejects the request, or still fails after all retries.
    pub async fn get_waiting_for_server(
        &self,
        path: &str,
        parameters: &[(&str, String)],
    ) -> Result<Bytes, Error> {
        self.get_with_retries(path, parameters, RetryMode::WaitForServer).await
    }

    /// Waits before the caller repeats a request that has failed `failures` times.
    ///
    /// # Errors
    /// Returns `error` if it is permanent or the retries are exhausted.
    pub(crate) async fn back_off(&self, failures: u32, error: Error) -> Result<(), Error> {
        self.wait_to_retry(RetryMode::WaitForServer, failures, error).await
    }

    async fn wait_to_retry(&self, mode: RetryMode, failures: u32, error: Error) -> Result<(), Error> {
        let Some(delay) = self.retry_policy(mode).next_delay(failures, &error) else {
            return Err(error);
        };
        self.reporter.on_retry(&error, delay);
        tokio::time::sleep(delay).await;
        Ok(())
    }

    /// Pushes a batch, retrying transient failures.
    pub(crate) async fn push(&self, batch: &EncodedBatch) -> Result<(), Error> {
        self.push_client().push(batch, |error, delay| self.reporter.on_retry(error, delay)).await
    }

    /// Like [`Client::get`], but retries the failures that `mode` names.
    pub(crate) async fn get_with_retries(
        &self,
        path: &str,
        parameters: &[(&str, String)],
        mode: RetryMode,
    ) -> Result<Bytes, Error> {
        self.send(Method::GET, path, parameters, HeaderMap::new(), Bytes::new(), mode).await
    }

    /// Like [`Client::get`], but parses the response.
    pub(crate) async fn get_json<T: DeserializeOwned>(
        &self,
        path: &str,
        parameters: &[(&str, String)],
    ) -> anyhow::Result<T> {
        let body = self.get(path, parameters).await?;
        serde_json::from_slice(&body).with_context(|| format!("unexpected response from {path}"))
    }

    /// Sends a request with a body, and returns the response body.
    ///
    /// # Errors
    /// Same as [`Client::get`].
    pub async fn request(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Bytes, Error> {
        self.send(method, path, &[], HeaderMap::new(), body.into(), RetryMode::FailFast).await
    }

    /// Posts a URL-encoded `form`. Unlike a URL, a form stays out of the logs of proxies.
    pub(crate) async fn send_form(&self, path: &str, form: String, mode: RetryMode) -> Result<Reply, Error> {
        let content_type = HeaderValue::from_static("application/x-www-form-urlencoded");
        let headers = HeaderMap::from_iter([(http::header::CONTENT_TYPE, content_type)]);
        self.fetch(&Request { method: Method::POST, url: self.url(path), headers, body: form.into() }, mode)
            .await
    }

    /// Sends a request, prints the warnings of the response, and returns its body.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        parameters: &[(&str, String)],
        headers: HeaderMap,
        body: Bytes,
        mode: RetryMode,
    ) -> Result<Bytes, Error> {
        let mut url = self.url(path);
        if !parameters.is_empty() {
            url.query_pairs_mut().extend_pairs(parameters);
        }
        let body = self.fetch(&Request { method, url, headers, body }, mode).await?.body;
        if let Ok(Warnings { warnings }) = serde_json::from_slice(&body) {
            self.reporter.warn_all(&warnings);
        }
        Ok(body)
    }

    /// Sends `request`, retries it as `mode` says, and prints the warnings in the header of the response.
    pub(crate) async fn fetch(&self, request: &Request, mode: RetryMode) -> Result<Reply, Error> {
        let mut failures = 0;
        loop {
            let error = match self.fetch_once(request).await {
                Err(error) if mode != RetryMode::ExceptTimeouts || !is_timeout(&error) => error,
                result => return result,
            };

            failures += 1;
            self.wait_to_retry(mode, failures, error).await?;
        }
    }

    async fn fetch_once(&self, request: &Request) -> Result<Reply, Error> {
        let response = self.http.open(request).await?;
        let reply = Reply { headers: response.headers().clone(), body: response.into_bytes().await? };
        self.reporter.warn_all(&reply.warnings());
        Ok(reply)
    }

    /// Returns a client for the push endpoint. It retries if the server is unreachable.
    pub fn push_client(&self) -> PushClient {
        PushClient {
            http: self.http.clone(),
            url: self.url(PUSH_PATH),
            retry: self.retry_policy(RetryMode::WaitForServer),
        }
    }

    pub(crate) fn retry_policy(&self, mode: RetryMode) -> RetryPolicy {
        if mode == RetryMode::Never {
            return RetryPolicy::NO_RETRY;
        }
        let waits_for_server = mode == RetryMode::WaitForServer;
        RetryPolicy { max_retries: self.settings.retries, backoff: BACKOFF, waits_for_server }
    }

    /// Appends `path` to the server's base URL.
    pub(crate) fn url(&self, path: &str) -> Url {
        let mut url = self.settings.address.clone();
        let prefix = url.path().trim_end_matches('/').to_owned();
        url.set_path(&format!("{prefix}{path}"));
        url
    }

    /// Returns the connection settings.
    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the TLS configuration, for WebSocket connections.
    pub(crate) fn tls(&self) -> &ClientConfig {
        &self.tls
    }
}

/// Requests stream labels, structured metadata and parsed labels as separate objects. Servers that do not
/// support this header merge them.
pub(crate) fn categorize_labels_header() -> HeaderMap {
    HeaderMap::from_iter([(
        http::HeaderName::from_static("x-loki-response-encoding-flags"),
        HeaderValue::from_static("categorize-labels"),
    )])
}

/// Returns `true` if the server, a proxy or `--timeout` ended the request because it took too long.
pub(crate) fn is_timeout(error: &Error) -> bool {
    match error {
        Error::Status { status, .. } => *status == StatusCode::GATEWAY_TIMEOUT,
        Error::IncompleteResponse { source, .. } => source.is_timeout(),
        Error::Connect { .. } | Error::InvalidResponse { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_preserves_path_prefix() {
        for (address, expected) in [
            ("http://a:1", "http://a:1/x"),
            ("http://a:1/p", "http://a:1/p/x"),
            ("http://a:1/p/", "http://a:1/p/x"),
        ] {
            let args = Connection { addr: Some(address.into()), ..Connection::default() };
            let client = Client::new(args.resolve(|_| None).unwrap(), Reporter::new(true)).unwrap();
            assert_eq!(client.url("/x").as_str(), expected);
        }
    }
}
