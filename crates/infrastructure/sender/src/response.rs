//! Classifies the response to a push. Only a rejection by the log store itself is final.

use std::time::Duration;

use http::header::{CONTENT_TYPE, HeaderMap};
use skald_config::units::parse_bytes;
use skald_http_client::{Error, STATUS_INGESTION_BLOCKED, parse_error_body, retry_after};
use skald_model::push_report::PushReport;
use skald_runtime::format_error_chain;

/// Phrases of a 400 from a proxy or an HTTP library, which never saw the entries: Go, nginx, Skald's TLS
/// listener, Apache, and HAProxy.
const TRANSPORT_ERRORS: [&str; 7] = [
    "http request to an https server",
    "plain http request was sent to https port",
    "no required ssl certificate",
    "requires tls",
    "speaking plain http",
    "your browser sent",
    "400 bad request",
];

/// Phrases of Loki and gRPC for a request that is too large. They come with 400, 429 or 500.
const SIZE_ERRORS: [&str; 3] =
    ["message larger than max", "request body too large", "message size too large"];

/// Phrases of Loki and Skald for limits that apply to individual streams.
const STREAM_LIMITS: [&str; 3] =
    ["per stream rate limit exceeded", "active stream limit exceeded", "max streams exceeded"];

/// The classified result of one push request.
#[derive(Clone, Debug)]
pub struct PushResponse {
    /// The HTTP status, or `None` if there was no response.
    pub status: Option<u16>,
    pub(crate) verdict: Verdict,
    pub(crate) message: String,
    pub(crate) retry_after: Option<Duration>,
    ignored: Option<IgnoredEntries>,
}

/// What a response means for the batch.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Verdict {
    Stored,
    /// The server stored all entries except those in the report.
    Reported(PushReport),
    /// The server will never accept some of the entries, and has stored the others or will reject them too.
    Invalid,
    TooLarge,
    /// The failure is temporary, and the batch should be sent again.
    Retry(Scope, SizeHint),
}

/// What a temporary failure applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    Server,
    Tenant,
    /// Some streams of the batch. The response does not say which.
    Streams,
}

/// Whether a smaller batch might succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SizeHint {
    None,
    /// The connection broke or timed out. Proxies do that to large bodies, and so do slow links.
    Interrupted,
    /// A rate limit of this many bytes per second applies. Loki does not disclose the burst size, and a
    /// batch above it fails forever.
    Rate(u64),
}

impl SizeHint {
    /// Finds the rate in a server's message, as in `(limit: 4194304 bytes/sec)` or `(limit: 3.0 MB/sec)`.
    pub(crate) fn from_rate_limit(message: &str) -> Self {
        parse_rate(message).map_or(Self::None, Self::Rate)
    }
}

/// Loki's `total ignored: N out of M`, which describes only one stream of the batch.
#[derive(Clone, Copy, Debug)]
struct IgnoredEntries {
    count: u64,
    stream_entries: u64,
}

impl IgnoredEntries {
    fn parse(message: &str) -> Option<Self> {
        let (_, rest) = message.rsplit_once("total ignored: ")?;
        let (count, rest) = rest.split_once(" out of ")?;
        let stream_entries = rest.split(' ').next()?;
        Some(Self { count: count.parse().ok()?, stream_entries: stream_entries.parse().ok()? })
    }
}

impl PushResponse {
    /// Classifies an HTTP response.
    pub fn new(status: u16, headers: &HeaderMap, body: &[u8]) -> Self {
        let verdict = classify(status, headers, body);
        let message = match (&verdict, status) {
            (Verdict::Stored, _) => String::new(),
            // A success status without success. The range ends below 260, which Loki uses for blocked
            // ingestion.
            (_, 200..=259) => {
                format!("server returned {status} with a web page or an error, expected a push endpoint")
            }
            _ => format!("server returned {status}: {}", parse_error_body(body)),
        };

        let ignored = IgnoredEntries::parse(&message);
        Self { status: Some(status), verdict, message, retry_after: retry_after(headers), ignored }
    }

    /// Returns the result of a request that could not be made now, but should be retried.
    pub fn unavailable(message: String) -> Self {
        let verdict = Verdict::Retry(Scope::Server, SizeHint::None);
        Self { status: None, verdict, message, retry_after: None, ignored: None }
    }

    /// Returns the result of a request that can never be made.
    pub fn invalid(message: String) -> Self {
        Self { verdict: Verdict::Invalid, ..Self::unavailable(message) }
    }

    /// Returns the reason why the push failed, or `None` if all entries were stored.
    pub fn failure(&self) -> Option<&str> {
        (self.verdict != Verdict::Stored).then_some(&self.message)
    }

    pub(crate) fn from_error(error: &Error) -> Self {
        let is_interrupted = matches!(error, Error::IncompleteResponse { .. });
        let hint = if is_interrupted { SizeHint::Interrupted } else { SizeHint::None };
        Self { verdict: Verdict::Retry(Scope::Server, hint), ..Self::unavailable(format_error_chain(error)) }
    }

    /// Returns how many of the batch's `entries` Loki ignored. Loki reports the count for only one stream, so
    /// the result is `None` unless that stream is the entire batch.
    pub(crate) fn ignored_entries(&self, entries: u64) -> Option<u64> {
        let IgnoredEntries { count, stream_entries } = self.ignored?;
        (stream_entries == entries && count <= entries).then_some(count)
    }
}

fn classify(status: u16, headers: &HeaderMap, body: &[u8]) -> Verdict {
    // The status of blocked ingestion is configurable, so a report can have any status.
    if let Ok(report) = serde_json::from_slice(body) {
        return Verdict::Reported(report);
    }

    let body = Body::new(headers, body);
    match status {
        STATUS_INGESTION_BLOCKED => Verdict::Invalid,
        200..=299 if !body.is_web_page() && !body.has_error_field() => Verdict::Stored,
        413 => Verdict::TooLarge,
        400.. if body.mentions(&SIZE_ERRORS) => Verdict::TooLarge,
        // Loki answers with the status of a stream's last error, so throttling can also come with a 400.
        400 | 429 if body.mentions(&STREAM_LIMITS) => {
            Verdict::Retry(Scope::Streams, SizeHint::from_rate_limit(&body.text))
        }
        400 | 422 if !body.is_web_page() && !body.is_gateway_error() => Verdict::Invalid,
        429 => Verdict::Retry(Scope::Tenant, SizeHint::from_rate_limit(&body.text)),
        401 | 403 => Verdict::Retry(Scope::Tenant, SizeHint::None),
        _ => Verdict::Retry(Scope::Server, SizeHint::None),
    }
}

/// A response body. Gateways may replace the content type, so it is recognized by its content.
struct Body {
    /// Trimmed and in lowercase.
    text: String,
    json: Option<serde_json::Map<String, serde_json::Value>>,
    has_html_type: bool,
}

impl Body {
    fn new(headers: &HeaderMap, body: &[u8]) -> Self {
        let content_type = headers.get(CONTENT_TYPE);
        Self {
            text: String::from_utf8_lossy(body).trim().to_ascii_lowercase(),
            json: serde_json::from_slice(body).ok(),
            has_html_type: content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html")),
        }
    }

    fn is_web_page(&self) -> bool {
        if self.has_html_type {
            return self.text.starts_with('<');
        }
        self.text.starts_with("<!doctype") || self.text.starts_with("<html")
    }

    fn has_error_field(&self) -> bool {
        let error = self.json.as_ref().and_then(|object| object.get("error"));
        error.is_some_and(|error| !error.is_null())
    }

    /// Returns `true` if the error comes from a proxy. The log store always gives a specific reason in plain
    /// text.
    fn is_gateway_error(&self) -> bool {
        // The store quotes labels in braces, and a label value could contain any phrase.
        let is_transport_error = self.mentions(&TRANSPORT_ERRORS) && !self.text.contains('{');
        let is_unspecific = matches!(self.text.as_str(), "" | "bad request");
        is_transport_error || is_unspecific || self.json.is_some()
    }

    fn mentions(&self, phrases: &[&str]) -> bool {
        phrases.iter().any(|phrase| self.text.contains(phrase))
    }
}

fn parse_rate(message: &str) -> Option<u64> {
    let (_, rest) = message.split_once("(limit: ")?;
    let (rate, _) = rest.split_once("/sec)")?;
    parse_bytes(&rate.trim_end_matches("bytes").replace(' ', "")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: u16, body: &str) -> PushResponse {
        PushResponse::new(status, &HeaderMap::new(), body.as_bytes())
    }

    #[test]
    fn only_rejections_by_the_store_are_final() {
        let server = Verdict::Retry(Scope::Server, SizeHint::None);
        let tenant = Verdict::Retry(Scope::Tenant, SizeHint::None);
        for (status, body, expected) in [
            (204, "", Verdict::Stored),
            (200, "ok", Verdict::Stored),
            (400, "entry for stream '{}' has timestamp too old", Verdict::Invalid),
            (400, "stream '{}' has structured metadata too large", Verdict::Invalid),
            (422, "error at least one valid stream is required", Verdict::Invalid),
            (260, "ingestion blocked for user a", Verdict::Invalid),
            (413, "<html>413 Request Entity Too Large", Verdict::TooLarge),
            (500, "grpc: received message larger than max (5 vs. 4)", Verdict::TooLarge),
            (200, "\n<!DOCTYPE html><title>Sign in", server.clone()),
            (400, "<html><title>Blocked</title>", server.clone()),
            (400, "Client sent an HTTP request to an HTTPS server.", server.clone()),
            (400, "this port requires TLS; use https://", server.clone()),
            (400, "", server.clone()),
            (400, "Bad Request", server.clone()),
            (400, r#"{"error":"invalid_request"}"#, server.clone()),
            (200, r#"{"error":"login required"}"#, server.clone()),
            (302, "", server.clone()),
            (404, "", server.clone()),
            (405, "", server.clone()),
            (501, "", server),
            (401, "no org id", tenant.clone()),
            (403, "", tenant.clone()),
            (429, r#"{"message":"slow down"}"#, tenant),
            (
                429,
                "Ingestion rate limit exceeded for user a (limit: 4096 bytes/sec) while",
                Verdict::Retry(Scope::Tenant, SizeHint::Rate(4096)),
            ),
            (
                429,
                "reason: 'Per stream rate limit exceeded (limit: 3.0 MB/sec) while",
                Verdict::Retry(Scope::Streams, SizeHint::Rate(parse_bytes("3MB").unwrap())),
            ),
            (429, "Maximum active stream limit exceeded", Verdict::Retry(Scope::Streams, SizeHint::None)),
        ] {
            assert_eq!(response(status, body).verdict, expected, "{status} {body}");
        }
    }

    #[test]
    fn recognizes_report_without_content_type() {
        let report = PushReport { message: "too old".into(), invalid_entries: 1, ..PushReport::default() };
        let response = response(400, &serde_json::to_string(&report).unwrap());
        assert_eq!(response.verdict, Verdict::Reported(report));
        assert_eq!(response.message, "server returned 400: too old");
    }

    #[test]
    fn trusts_ignored_count_only_for_entire_batch() {
        let response = response(400, "user 'fake', total ignored: 3 out of 10 for stream: {}");
        assert_eq!([10, 11].map(|entries| response.ignored_entries(entries)), [Some(3), None]);
    }
}
