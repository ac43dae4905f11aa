//! Posts one message to one channel.

use std::time::Duration;

use anyhow::Context as _;
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use http::{HeaderMap, Method, StatusCode};
use skald_http_client::settings::parse_headers;
use skald_http_client::{HttpClient, Request, retry_after};
use url::Url;

use super::config::{ChannelConfig, ChannelFormat, parse_webhook_url};
use super::message::Message;
use super::slack;

const TIMEOUT: Duration = Duration::from_secs(10);
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Slack explains a refusal with a word such as `channel_is_archived`, which has at most this length.
const MAX_REASON_BYTES: usize = 48;

/// The client of one channel.
pub(super) struct Client {
    http: HttpClient,
    url: Url,
    format: ChannelFormat,
}

/// Why a message was not delivered.
#[derive(Debug)]
pub(super) struct Failure {
    /// Every reader of the tenant may see this, so it has no part of the URL.
    pub(super) message: String,
    pub(super) remedy: Remedy,
}

/// What may get the notifications of a failed message delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remedy {
    /// Sending it again, not before the time that the receiver has asked for.
    Retry(Option<Duration>),
    /// Sending them in smaller messages.
    Split,
    /// The receiver objects to their content, so a retry would only hold up later ones.
    None,
}

impl Failure {
    pub(super) fn transient(message: impl Into<String>) -> Self {
        Self { message: message.into(), remedy: Remedy::Retry(None) }
    }
}

impl Client {
    /// Reads the files that `config` names.
    pub(super) async fn new(config: &ChannelConfig) -> Result<Self, Failure> {
        let config = config.clone();
        let created = skald_runtime::blocking(move || Self::create(&config)).await;
        created.map_err(anyhow::Error::from).flatten().map_err(|error| {
            tracing::error!(error = format!("{error:#}"), "failed to set up a channel");
            Failure::transient("its settings are invalid; the ruler's log says why")
        })
    }

    fn create(config: &ChannelConfig) -> anyhow::Result<Self> {
        let url = if config.url.is_empty() {
            let text = std::fs::read_to_string(&config.url_file);
            parse_webhook_url(&text.with_context(|| format!("url_file {}", config.url_file.display()))?)?
        } else {
            parse_webhook_url(config.url.expose())?
        };

        let mut headers =
            HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/json"))]);
        headers.extend(parse_headers(&config.headers)?);
        Ok(Self {
            http: HttpClient::from_settings(headers, &config.tls_config, &config.proxy_url, TIMEOUT)?,
            format: config.format.unwrap_or_else(|| ChannelFormat::for_url(&url)),
            url,
        })
    }

    pub(super) async fn send(&self, message: &Message) -> Result<(), Failure> {
        let payload = match self.format {
            ChannelFormat::Slack => slack::payload(message),
            ChannelFormat::Webhook => message.to_webhook_payload(),
        };
        let key = HeaderValue::from_str(&message.id).expect("an ID is hexadecimal");
        let request = Request {
            method: Method::POST,
            url: self.url.clone(),
            headers: HeaderMap::from_iter([(IDEMPOTENCY_KEY, key)]),
            body: payload.to_string().into(),
        };

        let response = tokio::time::timeout(TIMEOUT, self.post(&request, message.notifications.len())).await;
        response.unwrap_or_else(|_| Err(Failure::transient(format!("no response within {TIMEOUT:?}"))))
    }

    async fn post(&self, request: &Request, notifications: usize) -> Result<(), Failure> {
        let mut response = self.http.send(request).await.map_err(|error| transport_failure(&error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }

        let retry_after = retry_after(response.headers());
        let body = response.chunk().await.ok().flatten().unwrap_or_default();
        let reason = self.reason(&body).map(|reason| format!(" ({reason})")).unwrap_or_default();
        let remedy = match status {
            StatusCode::PAYLOAD_TOO_LARGE if notifications > 1 => Remedy::Split,
            StatusCode::PAYLOAD_TOO_LARGE | StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY => {
                Remedy::None
            }
            _ => Remedy::Retry(retry_after),
        };
        Err(Failure { message: format!("the receiver returned {status}{reason}"), remedy })
    }

    /// Returns the body of a refusal if it is one of Slack's words. Any other text could echo the request.
    fn reason<'a>(&self, body: &'a [u8]) -> Option<&'a str> {
        let word = str::from_utf8(body).ok()?.trim();
        let is_word =
            word.len() <= MAX_REASON_BYTES && word.bytes().all(|b| b.is_ascii_lowercase() || b == b'_');
        (is_word
            && word.contains('_')
            && self.format == ChannelFormat::Slack
            && !self.url.as_str().contains(word))
        .then_some(word)
    }
}

fn transport_failure(error: &skald_http_client::Error) -> Failure {
    // The error names the host, which is for the operator only.
    tracing::debug!(error = skald_runtime::format_error_chain(error), "failed to reach a channel");
    Failure::transient(match error {
        skald_http_client::Error::Connect { .. } => {
            "failed to connect: the receiver is down or unknown, or its certificate is not trusted"
        }
        _ => "the connection broke before the response",
    })
}
