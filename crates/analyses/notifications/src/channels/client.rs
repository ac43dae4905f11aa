//! Posts one message to one channel.

use std::time::Duration;

use anyhow::Context as _;
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use http::{HeaderMap, Method, StatusCode};
use skald_http_client::settings::parse_headers;
use skald_http_client::{HttpClient, Request, retry_after};
use url::Url;

use super::config::{ChannelConfig, ChannelFormat, parse_webhook_url};
use super::formats::{self, Payload};
use super::message::Message;
use super::slack;

/// Some receivers do their work before they respond, so each attempt that times out may be a duplicate.
const TIMEOUT: Duration = Duration::from_secs(45);
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const MAX_REASON_BYTES: usize = 300;
const MIN_SECRET_BYTES: usize = 4;

/// The client of one channel.
pub(super) struct Client {
    http: HttpClient,
    url: Url,
    format: ChannelFormat,
    template: Option<skald_gotext::Template>,
    secrets: Vec<String>,
}

/// Why a message was not delivered.
#[derive(Debug)]
pub(super) struct Failure {
    /// Every reader of the tenant may see this, so it has no part of the URL.
    pub(super) message: String,
    /// What the receiver has said. It may quote the message, so it is only for the operator.
    pub(super) reason: String,
    pub(super) remedy: Remedy,
}

/// What may get the notifications of a failed message delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remedy {
    /// Sending it again, not before the time that the receiver has asked for.
    Retry(Option<Duration>),
    /// Sending them as [suspects](super::suspects), because their size or the content of one may be the reason.
    Isolate,
    /// The receiver objects to the content of this one notification.
    None,
}

impl Remedy {
    pub(super) fn for_response(
        status: StatusCode,
        retry_after: Option<Duration>,
        notifications: usize,
    ) -> Self {
        let may_be_about_content = status.is_client_error() || status == StatusCode::INTERNAL_SERVER_ERROR;
        match status {
            StatusCode::PAYLOAD_TOO_LARGE if notifications > 1 => Self::Isolate,
            StatusCode::PAYLOAD_TOO_LARGE | StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY
                if notifications == 1 =>
            {
                Self::None
            }
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => Self::Retry(retry_after),
            _ if may_be_about_content && retry_after.is_none() => Self::Isolate,
            _ => Self::Retry(retry_after),
        }
    }
}

impl Failure {
    pub(super) fn transient(message: impl Into<String>) -> Self {
        Self { message: message.into(), reason: String::new(), remedy: Remedy::Retry(None) }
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
            // The deadline of `send` comes first, because it has the better message.
            http: HttpClient::from_settings(headers, &config.tls_config, &config.proxy_url, 2 * TIMEOUT)?,
            format: config.format.unwrap_or_else(|| ChannelFormat::for_url(&url)),
            template: (!config.template.is_empty())
                .then(|| formats::parse_template(config.template.expose()))
                .transpose()?,
            secrets: config
                .headers
                .values()
                .map(|value| value.expose().to_owned())
                .chain([url.to_string()])
                .collect(),
            url,
        })
    }

    pub(super) async fn send(&self, message: &Message) -> Result<(), Failure> {
        let Payload { mut headers, body } = self.payload(message)?;
        headers.insert(IDEMPOTENCY_KEY, HeaderValue::from_str(&message.id).expect("an ID is hexadecimal"));
        let request = Request { method: Method::POST, url: self.url.clone(), headers, body: body.into() };

        let response = tokio::time::timeout(TIMEOUT, self.post(&request, message.notifications.len())).await;
        response.unwrap_or_else(|_| Err(Failure::transient(format!("no response within {TIMEOUT:?}"))))
    }

    fn payload(&self, message: &Message) -> Result<Payload, Failure> {
        if let Some(template) = &self.template {
            return formats::templated(message, template).map_err(|error| Failure {
                message: "its template has failed".to_owned(),
                reason: error.to_string(),
                remedy: Remedy::Isolate,
            });
        }
        Ok(match self.format {
            ChannelFormat::Slack => slack::payload(message).into(),
            ChannelFormat::Teams => formats::teams(message).into(),
            ChannelFormat::Discord => formats::discord(message).into(),
            ChannelFormat::Mattermost => formats::mattermost(message).into(),
            ChannelFormat::Ntfy => formats::ntfy(message),
            ChannelFormat::Webhook => formats::webhook(message).into(),
        })
    }

    async fn post(&self, request: &Request, notifications: usize) -> Result<(), Failure> {
        let mut response = self.http.send(request).await.map_err(|error| transport_failure(&error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }

        let retry_after = retry_after(response.headers());
        let body = response.chunk().await.ok().flatten().unwrap_or_default();
        let reason = self.reason(&body);
        // Slack explains a refusal with a word such as `channel_is_archived`.
        let is_code = self.format == ChannelFormat::Slack
            && reason.contains('_')
            && reason.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        let code = if is_code { format!(" ({reason})") } else { String::new() };
        let remedy = Remedy::for_response(status, retry_after, notifications);
        Err(Failure { message: format!("the receiver returned {status}{code}"), reason, remedy })
    }

    /// Returns the beginning of a refusal, without the words of the URL and the headers, which it may echo.
    fn reason(&self, body: &[u8]) -> String {
        let mut text = String::from_utf8_lossy(&body[..body.len().min(4 * MAX_REASON_BYTES)]).into_owned();
        // An echo of the headers has credentials in other encodings.
        if ["idempotency-key", "basic "].iter().any(|sign| text.to_ascii_lowercase().contains(sign)) {
            return "an echo of the request".to_owned();
        }

        let words = self.secrets.iter().flat_map(|secret| secret.split(|c: char| !c.is_alphanumeric()));
        for word in words.filter(|word| word.len() >= MIN_SECRET_BYTES) {
            text = text.replace(word, "…");
        }
        text[..text.floor_char_boundary(MAX_REASON_BYTES)].trim().to_owned()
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
